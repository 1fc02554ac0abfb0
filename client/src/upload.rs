//! Uploads the blobs of a job that the node is missing.
//!
//! Invariants:
//! - The upload fails unless every stored blob has the hash that the job references.
//! - No byte is sent before its file has been hashed again, since a path may lead to another file by now.
//! - Small blobs are batched, because each request costs the node an fsync.

use std::fs::File;
use std::io::{self, Read, Seek as _};
use std::path::Path;
use std::sync::Arc;

use axum::body::Body;
use futures::{StreamExt, TryStreamExt, stream};
use serde_bytes::ByteBuf;
use swarm_api::remote_node_of;
use swarm_api::view::{BATCH_BLOBS_MAX, BATCH_CONTENT_BYTES_MAX};
use swarm_api::{ApiError, ErrorCode, RemoteNodeClient, hash_mismatch_error};
use swarm_jobfile::{BlobContentSource, LocalBlobToUpload};
use swarm_protocol::Hash;
use swarm_workspace::capture::open_quietly;
use tokio::io::AsyncReadExt as _;
use tokio_util::io::ReaderStream;

use crate::SwarmClient;
use crate::blocking::blocking;
use crate::frontend::TransferProgress;

/// Maximum number of concurrent upload requests, so that one batch transfers while the node syncs
/// another.
const REQUESTS_MAX: usize = 4;
/// How often a request is repeated if the connection to a node on another machine drops.
const REMOTE_REPEATS_MAX: u32 = 8;
/// Maximum total size of the blobs in one presence query, because the node reads them before it
/// responds.
const QUERY_BYTES_MAX: u64 = 256 << 20;
/// Read buffer size for uploads: large enough for few system calls, small enough for little memory.
const CHUNK_BYTES: usize = 256 << 10;

/// What happens if a file was appended to after it was hashed.
#[derive(Clone, Copy, Debug)]
pub enum FileGrowthPolicy {
    /// The upload fails, because the job may have been submitted with an incomplete input.
    Fail,
    /// The bytes that were hashed are uploaded. A workspace has files that the user did not choose,
    /// such as the log that this command's own messages go to.
    UploadPrefix,
}

impl FileGrowthPolicy {
    /// How many bytes to read of a file that had `len`. One more makes the hash check fail.
    const fn read_limit(self, len: u64) -> u64 {
        match self {
            Self::Fail => len + 1,
            Self::UploadPrefix => len,
        }
    }
}

/// Returns those of `blobs` that the node lacks.
pub async fn find_missing<'a>(
    client: &RemoteNodeClient,
    blobs: &'a [LocalBlobToUpload],
) -> Result<Vec<&'a LocalBlobToUpload>, ApiError> {
    let all: Vec<&LocalBlobToUpload> = blobs.iter().collect();
    let mut to_upload = Vec::new();
    for batch in split_into_batches(&all, QUERY_BYTES_MAX) {
        let hashes: Vec<_> = batch.iter().map(|blob| blob.hash).collect();
        let missing = client.missing_blobs(&hashes).await?;
        to_upload.extend(
            batch
                .iter()
                .copied()
                .filter(|blob| missing.contains(&blob.hash)),
        );
    }
    Ok(to_upload)
}

/// Uploads the blobs that [`find_missing`] returned.
pub async fn upload(
    client: &SwarmClient,
    to_upload: &[&LocalBlobToUpload],
    growth: FileGrowthPolicy,
) -> Result<(), ApiError> {
    let progress = Arc::from(
        client
            .frontend
            .start_transfer(to_upload.len(), to_upload.iter().map(|blob| blob.len).sum()),
    );
    let requests = split_into_batches(to_upload, BATCH_CONTENT_BYTES_MAX as u64).into_iter();
    let requests =
        stream::iter(requests.map(|batch| upload_batch(client, batch, growth, &progress)));
    requests.buffer_unordered(REQUESTS_MAX).try_collect().await
}

/// Splits blobs, in order, into batches of at most `bytes_max`. A larger blob gets a batch of its
/// own.
fn split_into_batches<'list, 'blob>(
    mut blobs: &'list [&'blob LocalBlobToUpload],
    bytes_max: u64,
) -> Vec<&'list [&'blob LocalBlobToUpload]> {
    let mut batches = Vec::new();
    while !blobs.is_empty() {
        let mut bytes = 0;
        let fits = |blob: &&&LocalBlobToUpload| {
            bytes += blob.len;
            bytes <= bytes_max
        };
        let count = blobs.iter().take(BATCH_BLOBS_MAX).take_while(fits).count();
        let (batch, rest) = blobs.split_at(count.max(1));
        batches.push(batch);
        blobs = rest;
    }
    batches
}

async fn upload_batch(
    client: &RemoteNodeClient,
    blobs: &[&LocalBlobToUpload],
    growth: FileGrowthPolicy,
    progress: &Arc<dyn TransferProgress>,
) -> Result<(), ApiError> {
    let mut repeats = 0..REMOTE_REPEATS_MAX;
    loop {
        let uploaded = match blobs {
            [blob] => upload_single(client, blob, growth, progress).await,
            several => upload_multiple(client, several, growth, progress).await,
        };
        let is_dropped = uploaded
            .as_ref()
            .is_err_and(|it| it.code == ErrorCode::Unreachable)
            && remote_node_of(client.data_dir()).is_some();
        if !is_dropped || repeats.next().is_none() {
            break uploaded?;
        }
    }
    blobs.iter().for_each(|_| progress.file_done());
    Ok(())
}

async fn upload_single(
    client: &RemoteNodeClient,
    blob: &LocalBlobToUpload,
    growth: FileGrowthPolicy,
    progress: &Arc<dyn TransferProgress>,
) -> Result<(), ApiError> {
    match &blob.location {
        BlobContentSource::Memory(bytes) => {
            client
                .put_blob(blob.hash, Body::from(bytes.clone()))
                .await?;
            progress.advance(blob.len);
            Ok(())
        }
        BlobContentSource::File(path) => {
            let (source, expected) = (path.clone(), blob.clone());
            let file = blocking(move || open_verified(&source, &expected, growth)).await?;
            let file = tokio::fs::File::from_std(file);
            let chunks =
                ReaderStream::with_capacity(file.take(growth.read_limit(blob.len)), CHUNK_BYTES);
            let counted = Arc::clone(progress);
            let chunks = chunks.inspect_ok(move |chunk| counted.advance(chunk.len() as u64));
            let put = client.put_blob(blob.hash, Body::from_stream(chunks)).await;
            put.map_err(|failure| {
                if failure.code == ErrorCode::Integrity {
                    file_changed_error(path)
                } else {
                    failure
                }
            })
        }
    }
}

async fn upload_multiple(
    client: &RemoteNodeClient,
    blobs: &[&LocalBlobToUpload],
    growth: FileGrowthPolicy,
    progress: &Arc<dyn TransferProgress>,
) -> Result<(), ApiError> {
    let sources: Vec<LocalBlobToUpload> = blobs.iter().copied().cloned().collect();
    let bytes = blocking(move || {
        sources
            .into_iter()
            .map(|blob| read_blob(blob, growth))
            .collect::<Result<Vec<_>, _>>()
    })
    .await?;
    let stored = client.put_batch(&bytes).await?;
    progress.advance(bytes.iter().map(|bytes| bytes.len() as u64).sum());
    let mut hashes = blobs.iter().map(|blob| blob.hash).zip(stored);
    match hashes.find(|(expected, stored)| expected != stored) {
        Some((expected, stored)) => Err(hash_mismatch_error(expected, stored)),
        None => Ok(()),
    }
}

/// Reads a blob into memory.
fn read_blob(blob: LocalBlobToUpload, growth: FileGrowthPolicy) -> Result<ByteBuf, ApiError> {
    let path = match blob.location {
        BlobContentSource::Memory(bytes) => return Ok(ByteBuf::from(bytes)),
        BlobContentSource::File(path) => path,
    };
    let mut bytes = Vec::with_capacity(usize::try_from(blob.len).unwrap_or(0) + 1);
    let limit = growth.read_limit(blob.len);
    let read = open_quietly(&path).and_then(|file| file.take(limit).read_to_end(&mut bytes));
    read.map_err(|error| read_error(&path, &error))?;
    match Hash::of(&bytes) == blob.hash {
        true => Ok(ByteBuf::from(bytes)),
        false => Err(file_changed_error(&path)),
    }
}

/// Opens a file at its start, if it still has the content of `blob`.
fn open_verified(
    path: &Path,
    blob: &LocalBlobToUpload,
    growth: FileGrowthPolicy,
) -> Result<File, ApiError> {
    let mut hasher = blake3::Hasher::new();
    let mut open = || {
        let mut file = open_quietly(path)?;
        hasher.update_reader((&file).take(growth.read_limit(blob.len)))?;
        file.rewind().map(|()| file)
    };
    let file = open().map_err(|error| read_error(path, &error))?;
    match hasher.finalize().as_bytes() == blob.hash.as_bytes() {
        true => Ok(file),
        false => Err(file_changed_error(path)),
    }
}

fn read_error(path: &Path, error: &io::Error) -> ApiError {
    ApiError::with_cause(
        ErrorCode::Invalid,
        &format!("cannot read `{}`", path.display()),
        error,
    )
}

/// Builds the error for a file that changed between hashing and uploading.
fn file_changed_error(path: &Path) -> ApiError {
    let message = format!("`{}` changed while it was being read", path.display());
    ApiError::new(ErrorCode::Integrity, message).hint("submit the job again")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_with_other_content_is_not_read_for_an_upload() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let blob = LocalBlobToUpload {
            hash: Hash::of(b"public"),
            len: 6,
            location: BlobContentSource::File(file.path().into()),
        };
        for (content, growth, is_read) in [
            ("secret", FileGrowthPolicy::UploadPrefix, false),
            ("public log", FileGrowthPolicy::Fail, false),
            ("public log", FileGrowthPolicy::UploadPrefix, true),
        ] {
            std::fs::write(file.path(), content).unwrap();
            assert_eq!(read_blob(blob.clone(), growth).is_ok(), is_read);
            assert_eq!(open_verified(file.path(), &blob, growth).is_ok(), is_read);
        }
    }

    #[test]
    fn small_blobs_are_batched_and_large_ones_sent_alone() {
        let blob = |len| LocalBlobToUpload {
            hash: Hash::of(b""),
            len,
            location: BlobContentSource::File("x".into()),
        };
        let blobs = [blob(3), blob(4), blob(3), blob(20), blob(1), blob(0)];
        let all: Vec<_> = blobs.iter().collect();
        let lens: Vec<Vec<u64>> = split_into_batches(&all, 8)
            .iter()
            .map(|it| it.iter().map(|blob| blob.len).collect())
            .collect();
        assert_eq!(lens, [vec![3, 4], vec![3], vec![20], vec![1, 0]]);
        let many = vec![blob(0); BATCH_BLOBS_MAX + 1];
        let all: Vec<_> = many.iter().collect();
        assert_eq!(
            split_into_batches(&all, 8)
                .iter()
                .map(|it| it.len())
                .collect::<Vec<_>>(),
            [BATCH_BLOBS_MAX, 1]
        );
    }
}
