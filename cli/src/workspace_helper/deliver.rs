//! Applies the changes of one task of a persistent worker, and keeps the journals of recent jobs open.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use swarm_api::ApiError;
use swarm_api::view::InlineOrBlobOutput;
use swarm_client::delivery::{DeliveryProblem, TaskChangeWriter, TaskResultChanges, below};
use swarm_client::files::apply::Destination;
use swarm_client::follow::TaskId;
use swarm_protocol::Hash;
use swarm_protocol::workspace::WorkspaceManifest;
use swarm_workspace::capture::CallWorkspace;

use super::{BlockingNodeClient, ByteString};

/// Maximum number of jobs whose journals are open, and of manifests that are remembered.
const RECENT_JOBS_MAX: usize = 16;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DeliverRequest {
    job: String,
    /// The task's index in the first stage.
    task: u32,
    /// These two are fields of the task's record in the API.
    changes: InlineOrBlobOutput,
    holders: Vec<String>,
    is_success: bool,
    /// Set if another process submitted the job: this process's working directory, which receives
    /// the files.
    attached_in: Option<ByteString>,
}

#[derive(Serialize)]
pub(super) struct DeliverResponse {
    problems: Vec<DeliveryProblem>,
}

/// Handles [`DeliverRequest`]s.
pub(super) struct ChangeDeliverer<'a> {
    node: &'a BlockingNodeClient,
    /// Most recently used first, like `jobs`.
    manifests: VecDeque<(Hash, Arc<WorkspaceManifest>)>,
    jobs: VecDeque<OpenJob>,
}

struct OpenJob {
    id: String,
    attached_in: Option<ByteString>,
    writer: TaskChangeWriter,
}

impl<'a> ChangeDeliverer<'a> {
    pub(super) const fn new(node: &'a BlockingNodeClient) -> Self {
        Self {
            node,
            manifests: VecDeque::new(),
            jobs: VecDeque::new(),
        }
    }

    /// Spares the download of a manifest that a job is about to use.
    pub(super) fn remember_manifest(&mut self, workspace: &CallWorkspace) {
        let hash = workspace.manifest_hash;
        self.manifests.retain(|(known, _)| *known != hash);
        self.manifests
            .push_front((hash, Arc::clone(&workspace.manifest)));
        self.manifests.truncate(RECENT_JOBS_MAX);
    }

    pub(super) fn close_journals(&mut self) {
        self.jobs.clear();
    }

    pub(super) fn deliver(
        &mut self,
        request: &DeliverRequest,
    ) -> Result<DeliverResponse, ApiError> {
        let problems = self.with_writer(request, TaskChangeWriter::apply)?;
        Ok(DeliverResponse { problems })
    }

    pub(super) fn list_appends(
        &mut self,
        request: &DeliverRequest,
    ) -> Result<Vec<ByteString>, ApiError> {
        let paths = self.with_writer(request, |writer, changes| writer.appended_paths(changes))?;
        Ok(paths
            .iter()
            .map(|it| ByteString(OsStr::from_bytes(it.as_bytes()).to_owned()))
            .collect())
    }

    pub(super) fn has_missed_so_far(&mut self, request: &DeliverRequest) -> Result<bool, ApiError> {
        self.with_writer(request, TaskChangeWriter::has_missed_so_far)
    }

    fn with_writer<T>(
        &mut self,
        request: &DeliverRequest,
        operation: impl FnOnce(&mut TaskChangeWriter, &TaskResultChanges<'_>) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        // The same journal may be open for another directory, and could not be locked twice.
        self.jobs
            .retain(|job| job.id != request.job || job.attached_in == request.attached_in);
        let position = self.jobs.iter().position(|job| job.id == request.job);
        let mut job = match position.and_then(|position| self.jobs.remove(position)) {
            Some(job) => job,
            None => self.open_job(request)?,
        };
        let result = operation(
            &mut job.writer,
            &TaskResultChanges {
                task: TaskId {
                    stage: 0,
                    index: request.task,
                },
                archive: &request.changes,
                holders: &request.holders,
                is_success: request.is_success,
            },
        );
        self.jobs.push_front(job);
        self.jobs.truncate(RECENT_JOBS_MAX);
        result
    }

    fn open_job(&self, request: &DeliverRequest) -> Result<OpenJob, ApiError> {
        let BlockingNodeClient { client, runtime } = self.node;
        let detail = runtime.block_on(client.job(&request.job))?;
        let blobs = detail.stages.first().and_then(|it| it.workspace.as_ref());
        let is_of_job = |hash: &Hash| blobs.is_some_and(|it| it.manifest == hash.to_hex());
        let known = self.manifests.iter().find(|(hash, _)| is_of_job(hash));
        let known = known.map(|(_, manifest)| Arc::clone(manifest));
        let writer = TaskChangeWriter::open(client, &detail, known, |manifest| {
            choose_destination(request.attached_in.as_ref(), manifest)
        });
        Ok(OpenJob {
            id: request.job.clone(),
            attached_in: request.attached_in.clone(),
            writer: runtime.block_on(writer)?,
        })
    }
}

fn choose_destination(
    attached_in: Option<&ByteString>,
    manifest: &WorkspaceManifest,
) -> Result<Destination, ApiError> {
    let Some(directory) = attached_in else {
        return Ok(Destination::InPlace);
    };
    Ok(match below(Path::new(&directory.0))? {
        // A process that attaches in the job's own directory continues the submitter's delivery.
        Destination::Below(directory)
            if directory.path.as_os_str().as_bytes() == manifest.working_directory.as_bytes() =>
        {
            Destination::InPlace
        }
        other => other,
    })
}
