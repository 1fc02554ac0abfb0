//! `swarm get --to s3://BUCKET/PREFIX`: streams a job's outputs from the node into a bucket, with
//! the same paths as in a directory.
//!
//! Invariants:
//! - Nothing is uploaded unless the credentials work and no existing object is in the way.
//! - An object appears only after all of its bytes are verified.
//! - The rules for existing files and for files from volunteers are those for a directory.

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::BlobRef;
use swarm_remote::{ExistingObject, RemoteClient, TransferFailure, UploadError};
use tokio_util::io::StreamReader;

use super::{
    CONCURRENT_DOWNLOADS_MAX, DownloadRequest, DownloadedOutputFile, OutputFileToDownload,
    conflicting_paths, list_outputs,
};
use crate::SwarmClient;
use crate::error::library_error;
use crate::frontend::TransferProgress;
use crate::remote::remote_client;
use crate::tree::JobTree;
use crate::unretrieved::UnretrievedTaskOutputs;

/// Maximum number of concurrent uploads, each of which keeps a few parts in memory.
const CONCURRENT_UPLOADS_MAX: usize = 4;

struct OutputUploader<'a> {
    node: &'a SwarmClient,
    remote: RemoteClient,
    /// The destination, without a final `/`.
    prefix: &'a str,
    replace: bool,
}

/// Uploads the selected outputs below `prefix`.
pub(super) async fn upload_outputs(
    node: &SwarmClient,
    tree: &JobTree,
    request: &DownloadRequest<'_>,
    prefix: &str,
    lost: &mut UnretrievedTaskOutputs,
) -> Result<Vec<DownloadedOutputFile>, ApiError> {
    let uploader = OutputUploader {
        node,
        remote: remote_client(&node.frontend)?,
        prefix: prefix.trim_end_matches('/'),
        replace: request.replace,
    };
    let check = uploader.remote.check_upload(uploader.prefix);
    check.await.map_err(upload_error)?;
    let files = list_outputs(node, tree, request.selector, request.include, lost).await?;
    let planned = uploader.plan(&files, lost).await?;
    uploader.upload_files(&planned, lost).await
}

impl OutputUploader<'_> {
    /// Returns the acceptable files, each with what it would replace.
    async fn plan<'a>(
        &self,
        files: &'a [OutputFileToDownload],
        lost: &mut UnretrievedTaskOutputs,
    ) -> Result<Vec<(&'a OutputFileToDownload, ExistingObject)>, ApiError> {
        let conflicting = conflicting_paths(files);
        let comparisons = stream::iter(files.iter().map(|file| self.compare(file)));
        let comparisons = comparisons.buffered(CONCURRENT_DOWNLOADS_MAX);
        let existing: Vec<_> = comparisons.try_collect().await?;
        let mut planned = BTreeMap::new();
        for (file, existing) in files.iter().zip(existing) {
            let is_occupied = existing == ExistingObject::Other;
            let rejection = file
                .rejection(&conflicting)
                .or((file.source.is_volunteer && is_occupied)
                    .then_some("in conflict with an existing object"));
            if let Some(reason) = rejection {
                lost.reject(&self.url(file), reason);
                continue;
            }
            let earlier = planned.insert(&file.path, (file, existing));
            if earlier.is_some_and(|(earlier, _)| earlier.hash != file.hash) {
                let message = format!("several tasks wrote different files to `{}`", file.path);
                return Err(ApiError::new(ErrorCode::Usage, message)
                    .hint("upload one task at a time, as in `swarm get JOB/STAGE[0] --to URL`"));
            }
            if is_occupied && !self.replace {
                let url = self.url(file);
                let message = format!("`{url}` already exists, and may have different contents");
                return Err(ApiError::new(ErrorCode::Usage, message)
                    .hint("choose another prefix, or add `--force`"));
            }
        }
        Ok(planned.into_values().collect())
    }

    async fn compare(&self, file: &OutputFileToDownload) -> Result<ExistingObject, ApiError> {
        match self.remote.compare(blob(file), &self.url(file)).await {
            // Credentials for a drop box may permit nothing but writing.
            Err(error) if error.cause.is_denial() && self.replace => Ok(ExistingObject::Other),
            Err(error) if error.cause.is_denial() => {
                let message = format!(
                    "access was denied when checking whether `{}` exists",
                    error.url
                );
                Err(ApiError::new(ErrorCode::NotAllowed, message)
                    .hint("add `--force` to upload without checking"))
            }
            existing => existing.map_err(upload_error),
        }
    }

    async fn upload_files(
        &self,
        planned: &[(&OutputFileToDownload, ExistingObject)],
        lost: &mut UnretrievedTaskOutputs,
    ) -> Result<Vec<DownloadedOutputFile>, ApiError> {
        let total_bytes = planned.iter().map(|(file, _)| file.len).sum();
        let transfer = &*self
            .node
            .frontend
            .start_transfer(planned.len(), total_bytes);
        let uploads = planned.iter().map(|&(file, existing)| async move {
            (file, self.upload_file(file, existing, transfer).await)
        });
        let mut uploads = stream::iter(uploads).buffer_unordered(CONCURRENT_UPLOADS_MAX);
        let mut items = Vec::new();
        while let Some((file, uploaded)) = uploads.next().await {
            let fetched = lost.skip_if_lost(&file.path, uploaded)?;
            items.extend(fetched.map(|fetched| file.report_entry(fetched)));
            transfer.file_done();
        }
        items.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(items)
    }

    /// Returns `false` if the object was already up to date.
    async fn upload_file(
        &self,
        file: &OutputFileToDownload,
        existing: ExistingObject,
        transfer: &dyn TransferProgress,
    ) -> Result<bool, ApiError> {
        if existing == ExistingObject::Identical {
            transfer.skip(file.len);
            return Ok(false);
        }
        // The reader fails at its end if the hash differs, which aborts the upload.
        let reader = file.open(self.node).await?;
        let chunks = stream::try_unfold(reader, |mut reader| async move {
            let chunk = reader.next().await.map_err(io::Error::other)?;
            transfer.advance(chunk.as_ref().map_or(0, |it| it.len() as u64));
            io::Result::Ok(chunk.map(|chunk| (chunk, reader)))
        });
        let content = pin!(StreamReader::new(chunks.fuse()));
        let uploaded = self
            .remote
            .upload(content, blob(file), &self.url(file))
            .await;
        uploaded.map(|()| true).map_err(upload_error)
    }

    fn url(&self, file: &OutputFileToDownload) -> String {
        format!("{}/{}", self.prefix, file.path)
    }
}

const fn blob(file: &OutputFileToDownload) -> BlobRef {
    BlobRef {
        hash: file.hash,
        len: file.len,
    }
}

/// Restores the node's error if that was the cause. The bucket's errors never have the codes that
/// mean a lost output.
fn upload_error(error: UploadError) -> ApiError {
    if let TransferFailure::Content(cause) = &error.cause
        && let Some(from_node) = cause.get_ref().and_then(|it| it.downcast_ref::<ApiError>())
    {
        return from_node.clone();
    }
    let code = match error.cause {
        TransferFailure::InvalidUrl(_) => ErrorCode::Usage,
        _ if error.cause.is_denial() => ErrorCode::NotAllowed,
        _ => ErrorCode::Failed,
    };
    library_error(code, &error, error.hint())
}
