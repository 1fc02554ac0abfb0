//! Captures the workspace of a job of function calls, and uploads what the node lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use swarm_api::display::{format_bytes, pluralize};
use swarm_api::{ApiError, ErrorCode, format_error_chain};
use swarm_client::delivery::{ProjectRecord, resolve_without};
use swarm_client::environment::blob_reference;
use swarm_client::frontend::{ANNOUNCED_BYTES_MIN, Frontend};
use swarm_client::library_error;
use swarm_client::submit::blob_to_upload;
use swarm_client::upload::{FileGrowthPolicy, find_missing, upload};
use swarm_jobfile::{BlobContentSource, LocalBlobToUpload};
use swarm_protocol::{Hash, codec};
use swarm_workspace::capture::{
    CallCaptureError, CallWorkspace, CallerContext, CaptureError, CaptureProgress, CaptureSession,
    CapturedBlob, PathValue,
};

use super::{BlockingNodeClient, ByteString};
use crate::run::node_dir_pattern;

/// How often a workspace is captured if its files change before they have been uploaded.
const CAPTURE_ATTEMPTS_MAX: u32 = 3;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CaptureCallsRequest {
    working_directory: ByteString,
    variables: Vec<(ByteString, ByteString)>,
    umask: Option<u32>,
    /// The strings of the function, and of each task's calls.
    common: CallStrings,
    tasks: Vec<CallStrings>,
    include: Vec<ByteString>,
    exclude: Vec<String>,
    without: Vec<ByteString>,
    /// The key under which the files that the calls have needed are remembered.
    #[serde(alias = "name")]
    needs_key: String,
    shared_directories: Vec<PathBuf>,
    #[serde(default)]
    network: bool,
    #[serde(default)]
    reuse: bool,
    #[serde(default)]
    is_new_pool: bool,
    #[serde(default)]
    in_place: bool,
    /// Set if the caller uses the result only if it equals that of a running job.
    #[serde(default)]
    skips_upload: bool,
}

/// The [`PathValue`]s of some calls.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct CallStrings {
    arguments: Vec<ByteString>,
    mentions: Vec<ByteString>,
    search_directories: Vec<ByteString>,
    modules: Vec<ByteString>,
}

#[derive(Serialize)]
pub(super) struct CaptureCallsResponse {
    /// The value of the job file key `workspace`.
    workspace: WorkspaceKeyValue,
    /// Whether the workspace suits any number of such tasks.
    are_tasks_alike: bool,
    partial_search_directories: Vec<ByteString>,
    /// Why tasks lack each of these variables.
    withheld: BTreeMap<String, String>,
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct WorkspaceKeyValue {
    manifest: String,
    tasks: String,
    blobs: Vec<String>,
}

/// Handles [`CaptureCallsRequest`]s.
pub(super) struct WorkspaceUploader<'a> {
    node: &'a BlockingNodeClient,
    session: CaptureSession,
}

impl<'a> WorkspaceUploader<'a> {
    pub(super) fn new(node: &'a BlockingNodeClient) -> Self {
        Self {
            node,
            session: CaptureSession::new(std::os::unix::process::parent_id()),
        }
    }

    pub(super) fn capture(
        &mut self,
        mut request: CaptureCallsRequest,
    ) -> Result<(CaptureCallsResponse, Arc<CallWorkspace>), ApiError> {
        let tasks = std::mem::take(&mut request.tasks).into_iter();
        let tasks = Vec::from_iter(tasks.map(CallStrings::into_values));
        let (in_place, skips_upload) = (request.in_place, request.skips_upload);
        let mut context = request.into_context()?;
        let node_dir = self.node.client.data_dir();
        let node_files = node_dir_pattern(node_dir, &context.working_directory);
        context.excludes.extend(node_files);
        let mut attempts = 1;
        loop {
            match self.capture_once(context.clone(), tasks.clone(), in_place, skips_upload) {
                Err(error) if error.code == ErrorCode::Integrity => {
                    if attempts == CAPTURE_ATTEMPTS_MAX {
                        return Err(error.hint("if calls do not need it, add it to `exclude`"));
                    }
                    attempts += 1;
                }
                result => return result,
            }
        }
    }

    fn capture_once(
        &mut self,
        context: CallerContext,
        tasks: Vec<BTreeSet<PathValue>>,
        in_place: bool,
        skips_upload: bool,
    ) -> Result<(CaptureCallsResponse, Arc<CallWorkspace>), ApiError> {
        let frontend = &*self.node.client.frontend;
        let on_progress = |progress| announce_large_files(frontend, progress);
        let captured = match in_place {
            true => CaptureSession::capture_in_place(&context),
            false => self.session.capture(context, tasks, &on_progress),
        };
        let (workspace, tasks) = captured.map_err(|error| capture_error(&error))?;
        let are_tasks_alike = tasks.len() == 1;
        let tasks = CapturedBlob::in_memory(codec::encode(&tasks));
        let blobs = workspace.blobs.iter().map(Arc::as_ref);
        if !skips_upload {
            let all = blobs.clone().chain([&tasks]);
            self.upload_missing(&all.map(|it| (it.hash, it)).collect())?;
        }
        let partial_directories = workspace.partial_search_directories.iter().cloned();
        let withheld = workspace.withheld.iter();
        let response = CaptureCallsResponse {
            workspace: WorkspaceKeyValue {
                manifest: blob_reference(workspace.manifest_hash),
                tasks: blob_reference(tasks.hash),
                blobs: blobs.map(|blob| blob_reference(blob.hash)).collect(),
            },
            are_tasks_alike,
            partial_search_directories: partial_directories.map(ByteString).collect(),
            withheld: withheld
                .map(|(name, why)| (name.clone(), why.to_string()))
                .collect(),
            warnings: workspace.warnings.clone(),
        };
        Ok((response, workspace))
    }

    /// Asks the node each time, since it may have removed blobs or been replaced.
    fn upload_missing(&self, blobs: &BTreeMap<Hash, &CapturedBlob>) -> Result<(), ApiError> {
        // The query needs no content, and copying the packs would take longer than the rest.
        let without_content = |blob: &&CapturedBlob| LocalBlobToUpload {
            hash: blob.hash,
            len: blob.len,
            location: BlobContentSource::Memory(Vec::new()),
        };
        let queried = Vec::from_iter(blobs.values().map(without_content));
        let client = &self.node.client;
        self.node.runtime.block_on(async {
            let missing = find_missing(client, &queried).await?;
            if missing.is_empty() {
                return Ok(());
            }
            let missing = missing.iter().map(|it| blobs[&it.hash].clone());
            let missing = Vec::from_iter(missing.map(blob_to_upload));
            upload(
                client,
                &Vec::from_iter(&missing),
                FileGrowthPolicy::UploadPrefix,
            )
            .await
        })
    }
}

impl CaptureCallsRequest {
    fn into_context(self) -> Result<CallerContext, ApiError> {
        let variables = self.variables.into_iter();
        let working_directory = PathBuf::from(self.working_directory.0);
        let without = Vec::from_iter(self.without.into_iter().map(|it| it.0.into()));
        let without = resolve_without(&working_directory, &without)?;
        Ok(CallerContext {
            adjustments: ProjectRecord::open(&working_directory, &self.needs_key)?
                .adjustments(&without),
            working_directory,
            variables: variables.map(|(name, value)| (name.0, value.0)).collect(),
            umask: self.umask,
            common_values: self.common.into_values(),
            includes: self.include.into_iter().map(|it| it.0.into()).collect(),
            excludes: self.exclude,
            shared_directories: self.shared_directories,
            has_network: self.network,
            reuse: self.reuse,
            is_new_pool: self.is_new_pool,
        })
    }
}

impl CallStrings {
    fn into_values(self) -> BTreeSet<PathValue> {
        let values = |texts: Vec<ByteString>, kind: fn(_) -> PathValue| {
            texts.into_iter().map(move |text| kind(text.0))
        };
        values(self.arguments, PathValue::Argument)
            .chain(values(self.mentions, PathValue::Mention))
            .chain(values(self.modules, PathValue::Mention))
            .chain(values(self.search_directories, PathValue::SearchDirectory))
            .collect()
    }
}

fn announce_large_files(frontend: &dyn Frontend, progress: CaptureProgress) {
    if let CaptureProgress::Planned { files, bytes } = progress
        && bytes > ANNOUNCED_BYTES_MIN
    {
        let (files, bytes) = (pluralize(files, "file"), format_bytes(bytes));
        frontend.info(format!("sending {files} of {bytes}"));
    }
}

fn capture_error(error: &CallCaptureError) -> ApiError {
    match error {
        CallCaptureError::Files(error @ CaptureError::Pipe(_)) => {
            swarm_client::capture_error(error).hint("use a regular file")
        }
        // A file that shrinks while it is hashed may be intact at the next attempt.
        CallCaptureError::Files(error @ CaptureError::Read { .. }) => ApiError {
            code: ErrorCode::Integrity,
            ..swarm_client::capture_error(error)
        },
        CallCaptureError::Files(error) => swarm_client::capture_error(error),
        CallCaptureError::InPlace(error) => {
            ApiError::new(ErrorCode::Invalid, format_error_chain(error))
        }
        CallCaptureError::Environment(error) => {
            library_error(ErrorCode::Invalid, error, error.hint())
        }
    }
}
