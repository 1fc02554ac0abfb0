//! Applies the changes of single tasks, for `swarm get` and the SDKs.
//!
//! Invariants:
//! - The node that ran a task is not trusted: its changes are validated like those of `swarm run`.
//! - A journal for each job and destination ensures that they are applied once.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use serde::Serialize;
use swarm_api::display::{pluralize, sanitize};
use swarm_api::view::{InlineOrBlobOutput, JobDetail, TaskEndState};
use swarm_api::{ApiError, ErrorCode, Remedy};
use swarm_protocol::Hash;
use swarm_protocol::workspace::CONTINUES_LABEL;
use swarm_protocol::workspace::{
    EntryKind, FileChangeKind, FileContent, WorkspaceEntry, WorkspaceManifest, WorkspacePath,
    WorkspaceReport, WorkspaceTask, WorkspaceViolation,
};
use swarm_workspace::capture::{MissChecker, MissHandling, MissedPath};

use super::WorkspaceJob;
use super::fetch::{below, fetch_decoded, fetch_workspace, invalid_workspace};
use super::misses::{UNCHECKED_WARNING, describe_miss, remedy_for, submission_time};
use super::originals::OriginalFileCache;
use super::problems::violation_remedy;
use super::project_record::{NEEDS_KEY_LABEL, ProjectRecord};
use super::scratch::ScratchDirectories;
use super::state::{LocalRunState, trash_directory};
use crate::SwarmClient;
use crate::error::library_error;
use crate::files::apply::{
    ApplyOptions, ApplyProblem, ChangeApplier, Destination, TaskChanges, changes_files, is_append,
    is_appended,
};
use crate::files::trash::{DeliveredJob, RunTrash, SharedTrash};
use crate::follow::{
    FinishedTask, FollowMode, FollowOptions, ResultDownloader, TaskConsumer, TaskId,
    TaskResultReader, WantedResults, consume_tasks,
};
use crate::frontend::{Notice, NoticeLevel};
use crate::selector::{JobOrTaskSelector, stage_at, task_name};
use crate::tree::JobTree;

/// Maximum number of misses that are reported for a task.
const DESCRIBED_MISSES_MAX: usize = 20;
/// An SDK gives this the same value for all helpers of one process.
const HELPER_RUN_VARIABLE: &str = "SWARM_HELPER_RUN";

/// The calls of a process have no summary, so each directory is named when it is first used.
static SCRATCH_DIRECTORIES: Mutex<ScratchDirectories> = Mutex::new(ScratchDirectories::new());

/// Applies the changes of one job's tasks to one destination, whose journal it keeps locked.
pub struct TaskChangeWriter {
    client: SwarmClient,
    downloader: Arc<ResultDownloader>,
    workspace: JobWorkspace,
    /// Opened for the first task with changes, since many jobs of calls have none.
    applier: Option<ChangeApplier>,
    options: ApplyOptions,
    /// Set for calls whose files go to their original paths.
    checker: Option<(MissChecker, ProjectRecord)>,
    has_warned: bool,
}

enum JobWorkspace {
    Commands(Box<WorkspaceJob>, OriginalFileCache),
    /// The files of calls are packed, so their originals cannot be downloaded. A single task
    /// describes all.
    Calls(Arc<WorkspaceManifest>, Vec<WorkspaceTask>),
}

/// The changes of a finished task, as the API describes them.
pub struct TaskResultChanges<'a> {
    pub task: TaskId,
    pub archive: &'a InlineOrBlobOutput,
    pub holders: &'a [String],
    pub is_success: bool,
}

/// A way in which the files after a task differ from those after a local run.
#[derive(Debug, Serialize)]
pub struct DeliveryProblem {
    pub kind: DeliveryProblemKind,
    /// For a problem with a delivered file, its path for the user.
    pub path: Option<String>,
    /// For a violation, what the task did, without a subject. Otherwise a sentence.
    pub message: String,
    pub remedy: Option<Remedy>,
}

/// The category of a [`DeliveryProblem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum DeliveryProblemKind {
    /// The task did something that its workspace cannot reproduce.
    Violation,
    /// The task was stopped before it could move a file out of a shared directory.
    LeftSharedDirectory,
    /// The user or another task has changed the same path.
    Conflict,
    NotApplied,
    /// The task has missed files that later jobs of the same name get. Nothing of it was applied.
    Resolved,
    /// The task has missed files that are not sent unasked. Nothing of it was applied.
    Missed,
}

/// Applies the tasks of one generation for [`download_changes`].
struct ChangeDownloader {
    writer: TaskChangeWriter,
    problem_count: u64,
}

/// Writes the files that the selected tasks have changed so far below `directory`, which stands for
/// their working directory. Returns the number of files that were written.
pub(crate) async fn download_changes(
    client: &SwarmClient,
    tree: &JobTree,
    selector: &JobOrTaskSelector,
    directory: &Path,
) -> Result<u64, ApiError> {
    tree.select(selector)?;
    let options = FollowOptions {
        mode: FollowMode::Snapshot,
        live: None,
        wanted: WantedResults {
            streams: [false; 2],
            changes: true,
            ..WantedResults::OUTPUT
        },
    };
    let (mut files_written, mut problem_count) = (0, 0);
    for job in tree
        .generations()
        .iter()
        .filter(|job| selector.select(job).is_ok())
    {
        if client.job_data(&job.item.job).await?.results_released {
            return Err(ApiError::results_released(&tree.first().item.id));
        }
        let writer = TaskChangeWriter::open(client, job, None, |_| below(directory)).await?;
        let downloader = ChangeDownloader {
            writer,
            problem_count,
        };
        let generation = JobTree::new(job.clone());
        let downloader = consume_tasks(client, &generation, selector, &options, downloader).await?;
        files_written += downloader
            .writer
            .applier
            .map_or(0, |it| it.summary().files_written);
        problem_count = downloader.problem_count;
    }
    if problem_count > 0 {
        let message = format!(
            "the files are incomplete, because of {}",
            pluralize(problem_count, "error")
        );
        return Err(ApiError::new(ErrorCode::Failed, message));
    }
    Ok(files_written)
}

impl TaskChangeWriter {
    /// Reads a job's workspace, for the destination that `choose_destination` returns.
    /// A `known_manifest` of a job of calls spares its download.
    ///
    /// # Errors
    ///
    /// Fails if the job has no valid workspace.
    pub async fn open(
        client: &SwarmClient,
        detail: &JobDetail,
        known_manifest: Option<Arc<WorkspaceManifest>>,
        choose_destination: impl FnOnce(&WorkspaceManifest) -> Result<Destination, ApiError>,
    ) -> Result<Self, ApiError> {
        let downloader = ResultDownloader::new(client);
        // Only the process that has captured a workspace knows its manifest.
        let is_own_job = known_manifest.is_some();
        let (workspace, state) = match detail.workspace() {
            Some(blobs) => {
                let job = fetch_workspace(client, detail, blobs).await?;
                let state = LocalRunState::open(&job)?;
                let (frontend, parent) = (Arc::clone(&client.frontend), state.directory.clone());
                let originals =
                    OriginalFileCache::new(frontend, Arc::clone(&downloader), parent, false);
                (JobWorkspace::Commands(Box::new(job), originals), state)
            }
            None => (
                JobWorkspace::fetch_calls(client, detail, known_manifest).await?,
                LocalRunState::with_key(detail.item.job.clone())?,
            ),
        };
        let manifest = Arc::clone(workspace.manifest());
        let job = DeliveredJob {
            id: detail.item.id.clone(),
            full_id: detail.item.job.clone(),
            first_id: detail.item.labels.get(CONTINUES_LABEL).cloned(),
        };
        let trash = match workspace {
            JobWorkspace::Commands(..) => None,
            JobWorkspace::Calls(..) => Some(trash_of_process()?),
        };
        let options = ApplyOptions {
            redo: client.redoes_undone_runs,
            submitted_at: Some(submission_time(detail)?),
            ..state.apply_options(choose_destination(&manifest)?, job, trash)
        };
        let checker = match (&workspace, &options.destination) {
            (JobWorkspace::Calls(_, tasks), Destination::InPlace) => {
                let label = detail.item.labels.get(NEEDS_KEY_LABEL);
                let needs_key = label.unwrap_or(&detail.item.name);
                let record = ProjectRecord::of_workspace(&manifest.working_directory, needs_key)?;
                let checker =
                    MissChecker::new(&manifest, tasks, record.adjustments(&manifest.without));
                let mut checker =
                    checker.map_err(|error| library_error(ErrorCode::Invalid, &error, None))?;
                // A running program may have created a file for its calls at any time.
                checker.submitted_at =
                    (!is_own_job).then(|| submission_time(detail)).transpose()?;
                Some((checker, record))
            }
            _ => None,
        };
        Ok(Self {
            client: client.clone(),
            downloader,
            workspace,
            applier: None,
            options,
            checker,
            has_warned: false,
        })
    }

    /// Downloads and applies a task's changes, unless that has been done before. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the changes cannot be read or written. They can then be applied again.
    pub fn apply(
        &mut self,
        changes: &TaskResultChanges<'_>,
    ) -> Result<Vec<DeliveryProblem>, ApiError> {
        self.apply_archive(
            changes.task,
            self.open_archive(changes)?,
            changes.is_success,
            false,
        )
    }

    /// The files to which a task claims to have appended, at the paths that it saw. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the changes cannot be read.
    pub fn appended_paths(
        &self,
        changes: &TaskResultChanges<'_>,
    ) -> Result<Vec<WorkspacePath>, ApiError> {
        let report = WorkspaceReport::read_header(&mut self.open_archive(changes)?)
            .map_err(|error| library_error(ErrorCode::Failed, &error, None))?;
        let task = self.workspace.task(changes.task);
        let appends = report
            .changes
            .iter()
            .filter(|change| task.is_some_and(|(_, task)| is_append(task, &report, change)));
        Ok(appends.map(|it| it.path.clone()).collect())
    }

    /// Whether the access log of a task that is still running shows a miss. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read.
    pub fn has_missed_so_far(&mut self, changes: &TaskResultChanges<'_>) -> Result<bool, ApiError> {
        let report = WorkspaceReport::read_header(&mut self.open_archive(changes)?)
            .map_err(|error| library_error(ErrorCode::Failed, &error, None))?;
        let (Some((checker, _)), Some((_, task)), Some(log)) = (
            &mut self.checker,
            self.workspace.task(changes.task),
            &report.accesses,
        ) else {
            return Ok(false);
        };
        Ok(!checker
            .check_running(self.workspace.manifest(), task, log)
            .is_empty())
    }

    fn open_archive(&self, changes: &TaskResultChanges<'_>) -> Result<TaskResultReader, ApiError> {
        Ok(TaskResultReader::new(
            Arc::clone(&self.downloader),
            changes.archive.content()?,
            changes.holders.into(),
        ))
    }

    /// Returns the problems of a task that has missed files, and remembers those that may be sent.
    fn check(
        &mut self,
        task: &WorkspaceTask,
        report: &WorkspaceReport,
    ) -> Result<Vec<DeliveryProblem>, ApiError> {
        let manifest = self.workspace.manifest();
        let Some((checker, record)) = &mut self.checker else {
            if MissChecker::needs_check(manifest, task, report)
                && !std::mem::replace(&mut self.has_warned, true)
            {
                self.client.frontend.warn(UNCHECKED_WARNING);
            }
            return Ok(Vec::new());
        };
        let mut missed = checker.check(manifest, task, report).missed;
        if missed.is_empty() {
            return Ok(Vec::new());
        }
        // Other jobs of the process may have added to the record.
        checker.adjustments = record.adjustments(&manifest.without);
        checker.plan_additions(&mut Vec::from_iter(&mut missed));
        record.save(&checker.adjustments, &[])?;
        let directory = &manifest.working_directory;
        let remedy = remedy_for(checker, missed.iter(), directory);
        let describe = |miss: &MissedPath| DeliveryProblem {
            kind: match miss.handling {
                MissHandling::Automatic => DeliveryProblemKind::Resolved,
                _ => DeliveryProblemKind::Missed,
            },
            path: None,
            message: describe_miss(miss, directory),
            remedy: remedy.clone(),
        };
        missed.sort_by_key(|it| it.handling != MissHandling::Automatic);
        Ok(missed
            .iter()
            .take(DESCRIBED_MISSES_MAX)
            .map(describe)
            .collect())
    }

    fn open_applier(&self) -> Result<ChangeApplier, ApiError> {
        let manifest = Arc::clone(self.workspace.manifest());
        ChangeApplier::open(manifest, self.options.clone())
            .map_err(|error| library_error(ErrorCode::Failed, &error, error.hint()))
    }

    fn apply_archive(
        &mut self,
        id: TaskId,
        mut archive: TaskResultReader,
        is_success: bool,
        is_reused: bool,
    ) -> Result<Vec<DeliveryProblem>, ApiError> {
        let failed = |error: &(dyn std::error::Error + 'static)| {
            library_error(ErrorCode::Failed, error, None)
        };
        let (position, task) = self.workspace.task(id).ok_or_else(|| {
            ApiError::new(
                ErrorCode::Invalid,
                format!("the job's workspace has no task {}", id.index),
            )
        })?;
        let mut task = task.clone();
        let manifest = Arc::clone(self.workspace.manifest());
        let report = WorkspaceReport::read_header(&mut archive).map_err(|error| failed(&error))?;
        if self.applier.is_none() && changes_files(&report) {
            self.applier = Some(self.open_applier()?);
            self.show_warnings();
        }
        if !self
            .applier
            .as_ref()
            .is_some_and(|it| it.is_applied(position as u32, archive.hash()))
        {
            let misses = self.check(&task, &report)?;
            if !misses.is_empty() {
                return Ok(misses);
            }
        }
        self.mention_scratch_directories(&report);
        let violations = report.violations.iter();
        let mut problems = Vec::from_iter(
            violations.map(|it| DeliveryProblem::of_violation(it, &manifest.working_directory)),
        );
        let Some(applier) = self.applier.as_mut().filter(|_| changes_files(&report)) else {
            // The archive's hash is verified at its end.
            io::copy(&mut archive, &mut io::sink()).map_err(|error| failed(&error))?;
            return Ok(problems);
        };
        if self.checker.is_some() {
            allow_appends(&manifest, &mut task, &report);
        }
        let had_outside_files = applier.summary().outside.is_some();
        let mut changes = TaskChanges {
            task_index: position as u32,
            task: &task,
            archive: archive.hash(),
            report: &report,
            content: Box::new(archive),
            is_success,
            is_reused,
            subdirectory: None,
            originals: BTreeMap::new(),
        };
        if let JobWorkspace::Commands(job, cache) = &mut self.workspace {
            changes.subdirectory = job.machine(position).map(str::to_owned);
            cache.clear();
            let fetched = cache.fetch(job, position, applier.missing_originals(&changes));
            changes.originals = fetched.map_err(|error| failed(&error))?;
        }
        let applied: Result<Vec<_>, _> = applier.apply(vec![changes]).into_iter().collect();
        if let (false, Some(outside)) = (had_outside_files, &applier.summary().outside) {
            let outside = outside.display();
            let text = format!("files from outside the job's working directory are in `{outside}`");
            self.client.frontend.info(text);
        }
        // A delivery that has failed may have emptied the trash first.
        self.show_warnings();
        for applied in applied.map_err(|error| failed(&error))? {
            problems.extend(applied.problems.iter().map(DeliveryProblem::from));
        }
        Ok(problems)
    }

    fn mention_scratch_directories(&self, report: &WorkspaceReport) {
        let mut directories = SCRATCH_DIRECTORIES.lock();
        if directories.add(self.workspace.manifest(), report)
            && let Some(text) = directories.describe()
        {
            self.client.frontend.info(text);
        }
    }

    fn show_warnings(&mut self) {
        for warning in self
            .applier
            .iter_mut()
            .flat_map(ChangeApplier::take_warnings)
        {
            self.client.frontend.warn(sanitize(&warning));
        }
    }
}

impl JobWorkspace {
    async fn fetch_calls(
        client: &SwarmClient,
        detail: &JobDetail,
        known_manifest: Option<Arc<WorkspaceManifest>>,
    ) -> Result<Self, ApiError> {
        let blobs = detail.stages.first().and_then(|it| it.workspace.as_ref());
        let blobs = blobs.ok_or_else(|| {
            ApiError::new(
                ErrorCode::Invalid,
                format!("{} has no workspace", detail.item.id),
            )
        })?;
        let invalid = |error| invalid_workspace(detail, &error);
        let manifest = match known_manifest {
            Some(manifest) => manifest,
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
        Ok(Self::Calls(manifest, tasks))
    }

    const fn manifest(&self) -> &Arc<WorkspaceManifest> {
        match self {
            Self::Commands(job, _) => &job.manifest,
            Self::Calls(manifest, _) => manifest,
        }
    }

    /// Returns a task with its position in the journal.
    fn task(&self, id: TaskId) -> Option<(usize, &WorkspaceTask)> {
        let index = id.index as usize;
        match self {
            Self::Commands(job, _) => job.position(id).map(|it| (it, job.task(it))),
            Self::Calls(_, tasks) if tasks.len() == 1 => Some((index, &tasks[0])),
            Self::Calls(_, tasks) => Some((index, tasks.get(index)?)),
        }
    }
}

impl TaskConsumer for ChangeDownloader {
    fn on_finished(&mut self, job: &JobDetail, task: FinishedTask) -> Result<(), ApiError> {
        let Some(archive) = task
            .archive
            .filter(|_| task.state != TaskEndState::Cancelled)
        else {
            return Ok(());
        };
        let name = task_name(stage_at(job, task.id.stage)?, task.id.index);
        let is_success = task.state == TaskEndState::Done;
        for problem in self
            .writer
            .apply_archive(task.id, archive, is_success, task.entry.reused)?
        {
            self.problem_count += 1;
            let error = Notice::new(
                NoticeLevel::Error,
                sanitize(&format!("{name}: {}", problem.message)),
            );
            self.writer.client.frontend.notify(Notice {
                remedy: problem.remedy,
                ..error
            });
        }
        Ok(())
    }
}

impl DeliveryProblem {
    fn of_violation(violation: &WorkspaceViolation, directory: &WorkspacePath) -> Self {
        Self {
            kind: match violation {
                WorkspaceViolation::LeftSharedDirectory(_) => {
                    DeliveryProblemKind::LeftSharedDirectory
                }
                _ => DeliveryProblemKind::Violation,
            },
            path: None,
            message: violation.describe(directory),
            remedy: violation_remedy(violation, directory),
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
            remedy: None,
        }
    }
}

/// All jobs of calls that one process delivers are one run, which is undone as a whole.
fn trash_of_process() -> Result<SharedTrash, ApiError> {
    static TRASH: OnceLock<SharedTrash> = OnceLock::new();

    let directory = trash_directory()?;
    let trash = TRASH.get_or_init(|| {
        // The standard library seeds each hasher from the operating system's random source.
        let random_id = || RandomState::new().hash_one(std::process::id()).to_string();
        let process_id = std::env::var(HELPER_RUN_VARIABLE).unwrap_or_else(|_| random_id());
        RunTrash::shared_by_process(directory, &process_id)
    });
    Ok(Arc::clone(trash))
}

/// Lets a task add to the new files that it opened for appending, which tasks of other jobs may have
/// created in the meantime.
fn allow_appends(manifest: &WorkspaceManifest, task: &mut WorkspaceTask, report: &WorkspaceReport) {
    for change in &report.changes {
        let is_write = matches!(change.kind, FileChangeKind::Write { .. });
        if !is_write || !is_appended(task, report, &change.path) {
            continue;
        }
        let local = Path::new(OsStr::from_bytes(change.path.as_bytes()));
        // Whatever the file has now is a continuation of an empty one.
        if manifest.entry(task, &change.path).is_none() && local.is_file() {
            let content = FileContent::Sent(Hash::of(b""));
            let empty = WorkspaceEntry {
                kind: EntryKind::File { len: 0, content },
                mode: change.mode,
                modified: change.modified,
                status: None,
            };
            task.entries.insert(change.path.clone(), empty);
        }
    }
}
