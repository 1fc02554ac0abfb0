//! Applies the changes of one task of a persistent worker.
//!
//! Invariants:
//! - The node that ran the task is not trusted: its changes are validated like those of `swarm run`.
//! - A journal for each job and destination ensures that they are applied once.

use std::collections::{BTreeSet, VecDeque};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use swarm_api::view::{InlineOrBlobOutput, JobDetail, parse_hash};
use swarm_api::{ApiError, ErrorCode};
use swarm_client::files::apply::{ApplyProblem, ChangeApplier, Destination, TaskChanges};
use swarm_client::library_error;
use swarm_protocol::Hash;
use swarm_protocol::workspace::{
    EntryKind, FileChangeKind, FileContent, WorkspaceEntry, WorkspaceManifest, WorkspacePath,
    WorkspaceReport, WorkspaceTask, WorkspaceViolation,
};
use swarm_workspace::capture::CallWorkspace;

use super::{BlockingNodeClient, ByteString, send_message};
use crate::attach::{below, fetch_decoded, invalid_workspace};
use crate::delivery::{LocalRunState, ResultDownloader, TaskResultReader};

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
    /// The files that the task opened only for appending, by its own account.
    appended: Vec<ByteString>,
    /// Set if another process submitted the job: this process's working directory, which receives
    /// the files.
    attached_in: Option<ByteString>,
}

#[derive(Serialize)]
pub(super) struct DeliverResponse {
    problems: Vec<DeliveryProblem>,
}

/// A way in which the task's result differs from a local call's. The SDK knows the remedy.
#[derive(Serialize)]
struct DeliveryProblem {
    kind: DeliveryProblemKind,
    /// For a violation, relative to the working directory if it is inside it.
    path: Option<String>,
    message: String,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum DeliveryProblemKind {
    NotSent,
    ForbiddenWrite,
    OtherViolation,
    Conflict,
    NotApplied,
}

/// Handles [`DeliverRequest`]s.
pub(super) struct ChangeDeliverer<'a> {
    node: &'a BlockingNodeClient,
    /// Most recently used first, like `jobs`.
    manifests: VecDeque<(Hash, Arc<WorkspaceManifest>)>,
    jobs: VecDeque<OpenJob>,
    has_removed_expired_state: bool,
}

struct OpenJob {
    id: String,
    attached_in: Option<ByteString>,
    manifest: Arc<WorkspaceManifest>,
    tasks: Vec<WorkspaceTask>,
    applier: ChangeApplier,
}

impl<'a> ChangeDeliverer<'a> {
    pub(super) const fn new(node: &'a BlockingNodeClient) -> Self {
        Self {
            node,
            manifests: VecDeque::new(),
            jobs: VecDeque::new(),
            has_removed_expired_state: false,
        }
    }

    /// Spares the download of a manifest that a job is about to use.
    pub(super) fn remember_manifest(&mut self, workspace: &CallWorkspace) {
        let hash = workspace.manifest_hash;
        self.manifests.retain(|(known, _)| *known != hash);
        (self.manifests).push_front((hash, Arc::clone(&workspace.manifest)));
        self.manifests.truncate(RECENT_JOBS_MAX);
    }

    pub(super) fn close_journals(&mut self) {
        self.jobs.clear();
    }

    pub(super) fn deliver(
        &mut self,
        request: &DeliverRequest,
    ) -> Result<DeliverResponse, ApiError> {
        // The same journal may be open for another directory, and could not be locked twice.
        self.jobs
            .retain(|job| job.id != request.job || job.attached_in == request.attached_in);
        let position = self.jobs.iter().position(|job| job.id == request.job);
        let mut job = match position.and_then(|position| self.jobs.remove(position)) {
            Some(job) => job,
            None => self.open_job(request)?,
        };
        let archive = TaskResultReader::new(
            ResultDownloader::new(&self.node.client),
            request.changes.content()?,
            request.holders.as_slice().into(),
        );
        let problems = job.apply(request, archive);
        self.jobs.push_front(job);
        self.jobs.truncate(RECENT_JOBS_MAX);
        problems.map(|problems| DeliverResponse { problems })
    }

    fn open_job(&mut self, request: &DeliverRequest) -> Result<OpenJob, ApiError> {
        let BlockingNodeClient { client, runtime } = self.node;
        let detail = runtime.block_on(client.job(&request.job))?;
        let (manifest, tasks) = runtime.block_on(self.fetch_workspace(&detail))?;
        let destination = match &request.attached_in {
            Some(directory) => below(Path::new(&directory.0))?,
            None => Destination::InPlace,
        };
        // A process that attaches in the job's own directory continues the submitter's delivery.
        let destination = match destination {
            Destination::Below(directory) if is_same_path(&directory, &manifest) => {
                Destination::InPlace
            }
            other => other,
        };
        let options = LocalRunState::with_key(detail.item.job)?.apply_options(destination);
        let applier = match std::mem::replace(&mut self.has_removed_expired_state, true) {
            true => ChangeApplier::open_without_expiry(Arc::clone(&manifest), &options),
            false => ChangeApplier::open(Arc::clone(&manifest), options),
        };
        Ok(OpenJob {
            id: request.job.clone(),
            attached_in: request.attached_in.clone(),
            manifest,
            tasks,
            applier: applier.map_err(|error| library_error(ErrorCode::Failed, &error, None))?,
        })
    }

    async fn fetch_workspace(
        &self,
        detail: &JobDetail,
    ) -> Result<(Arc<WorkspaceManifest>, Vec<WorkspaceTask>), ApiError> {
        let client = &self.node.client;
        let blobs = detail.stages.first().and_then(|it| it.workspace.as_ref());
        let blobs = blobs.ok_or_else(|| {
            let message = format!("{} has no workspace", detail.item.id);
            ApiError::new(ErrorCode::Invalid, message)
        })?;
        let invalid = |error| invalid_workspace(detail, &error);
        let hash = parse_hash(&blobs.manifest)?;
        let manifest = match self.manifests.iter().find(|(known, _)| *known == hash) {
            Some((_, manifest)) => Arc::clone(manifest),
            None => {
                let manifest: WorkspaceManifest =
                    fetch_decoded(client, detail, &blobs.manifest).await?;
                manifest.check().map_err(invalid)?;
                Arc::new(manifest)
            }
        };
        let tasks: Vec<WorkspaceTask> = fetch_decoded(client, detail, &blobs.tasks).await?;
        let checked = tasks.iter().try_for_each(|task| manifest.check_task(task));
        checked.map_err(invalid)?;
        Ok((manifest, tasks))
    }
}

impl OpenJob {
    fn apply(
        &mut self,
        request: &DeliverRequest,
        mut archive: TaskResultReader,
    ) -> Result<Vec<DeliveryProblem>, ApiError> {
        let task_index = request.task;
        let failed = |error: &(dyn std::error::Error + 'static)| {
            library_error(ErrorCode::Failed, error, None)
        };
        let task = match &self.tasks[..] {
            [common] => Some(common),
            tasks => tasks.get(task_index as usize),
        };
        let task = task.ok_or_else(|| {
            let message = format!("the workspace of {} has no task {task_index}", self.id);
            ApiError::new(ErrorCode::Invalid, message)
        })?;
        let report = WorkspaceReport::read_header(&mut archive).map_err(|error| failed(&error))?;
        let directory = &self.manifest.working_directory;
        let violations = report.violations.iter();
        let mut problems =
            Vec::from_iter(violations.map(|it| DeliveryProblem::of_violation(it, directory)));
        if report.changes.is_empty() {
            // The archive's hash is verified at its end.
            io::copy(&mut archive, &mut io::sink()).map_err(|error| failed(&error))?;
            return Ok(problems);
        }
        let mut task = task.clone();
        allow_appends(&self.manifest, &mut task, &report, &request.appended);
        let before = self.applier.summary();
        let changes = TaskChanges {
            task_index,
            task: &task,
            archive: archive.hash(),
            report: &report,
            content: Box::new(archive),
            subdirectory: None,
            // Packed files are no blobs. The applier reports an original that it misses.
            originals: Default::default(),
        };
        for applied in self.applier.apply(vec![changes]) {
            let applied = applied.map_err(|error| failed(&error))?;
            problems.extend(applied.problems.iter().map(DeliveryProblem::from));
        }
        if let (None, Some(outside)) = (before.outside, self.applier.summary().outside) {
            let outside = outside.display();
            send_message(format!(
                "files from outside the job's working directory are in `{outside}`"
            ));
        }
        Ok(problems)
    }
}

impl DeliveryProblem {
    fn of_violation(violation: &WorkspaceViolation, directory: &WorkspacePath) -> Self {
        let (kind, path) = match violation {
            WorkspaceViolation::ReadPlaceholder { path, .. }
            | WorkspaceViolation::ListedPartialDirectory(path) => {
                (DeliveryProblemKind::NotSent, Some(path))
            }
            WorkspaceViolation::ForbiddenWrite(path) => {
                (DeliveryProblemKind::ForbiddenWrite, Some(path))
            }
            WorkspaceViolation::SpecialFile(_)
            | WorkspaceViolation::NetworkAttempt
            | WorkspaceViolation::BackgroundProcesses => {
                (DeliveryProblemKind::OtherViolation, None)
            }
        };
        Self {
            kind,
            path: path.map(|path| path.display_from(directory)),
            message: violation.describe(directory),
        }
    }
}

impl From<&ApplyProblem> for DeliveryProblem {
    fn from(problem: &ApplyProblem) -> Self {
        Self {
            kind: match problem.is_conflict() {
                true => DeliveryProblemKind::Conflict,
                false => DeliveryProblemKind::NotApplied,
            },
            path: Some(problem.path().to_owned()),
            message: problem.to_string(),
        }
    }
}

/// Lets a task add to the new files that it opened for appending, which tasks of other jobs may have
/// created in the meantime.
fn allow_appends(
    manifest: &WorkspaceManifest,
    task: &mut WorkspaceTask,
    report: &WorkspaceReport,
    paths: &[ByteString],
) {
    let paths = BTreeSet::from_iter(paths.iter().map(|it| it.0.as_bytes()));
    for change in &report.changes {
        let is_write = matches!(change.kind, FileChangeKind::Write { .. });
        if !is_write || !paths.contains(change.path.as_bytes()) {
            continue;
        }
        task.appended.insert(change.path.clone());
        let local = Path::new(OsStr::from_bytes(change.path.as_bytes()));
        // Whatever the file has now is a continuation of an empty one.
        if manifest.entry(task, &change.path).is_none() && local.is_file() {
            let content = FileContent::Sent(Hash::of(b""));
            let empty = WorkspaceEntry {
                kind: EntryKind::File { len: 0, content },
                mode: change.mode,
                modified: change.modified,
            };
            task.entries.insert(change.path.clone(), empty);
        }
    }
}

fn is_same_path(directory: &Path, manifest: &WorkspaceManifest) -> bool {
    directory.as_os_str().as_bytes() == manifest.working_directory.as_bytes()
}
