//! Applies the changes of tasks to the user's files.
//!
//! A result passes through three steps, each of which hands a value to the next:
//!
//! 1. `validate` checks that it is well-formed and within the task's scope. `policy` and `in_use` may
//!    still refuse the `ValidatedResult` as a whole.
//! 2. `plan` stages its content, compares it with the local files, and makes a `TaskPlan`.
//! 3. `commit` records that in the `journal`, and runs its idempotent steps.
//!
//! Invariants:
//! - A file is replaced or removed only if it is unchanged since submission. Otherwise both versions
//!   are kept.
//! - Every change is in the run's undo log, and every original in its trash, as far as that has room.
//! - No symbolic link is followed on the way to a changed path.
//! - Nothing replaces [`Destination::Below`], sets its mode or is written beside it.
//! - A result is applied exactly once, wherever the process is killed.

mod client_output;
mod clock;
mod commit;
mod error;
mod headers;
mod in_use;
mod inputs;
mod journal;
mod layout;
mod open_files;
mod plan;
mod policy;
mod problem;
mod staging;
mod stale_reads;
mod steps;
#[cfg(test)]
mod tests;
mod validate;
mod variables;
mod version;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use swarm_protocol::Hash;
use swarm_protocol::workspace::{
    AccessKinds, EntryKind, FileChange, FileChangeKind, FileContent, FileTime, WorkspaceManifest,
    WorkspacePath, WorkspaceReport, WorkspaceTask,
};
use swarm_workspace::selector::is_ignore_file;

pub use self::client_output::ClientOutputFile;
use self::clock::{NodeClockCheck, TaskClock};
pub use self::commit::finish_commits;
use self::commit::{ApplyOutcome, CommitTarget};
pub use self::error::ApplyError;
use self::inputs::InputMonitor;
pub(super) use self::journal::mark_undone;
use self::journal::{Journal, ResultKey};
use self::layout::DestinationLayout;
pub(super) use self::open_files::{has_open_companion, is_open_for_writing, truncate_if_unchanged};
pub use self::problem::ApplyProblem;
use self::staging::{FileStager, StagingArea};
use self::steps::TaskPlan;
use self::validate::{AcceptedChange, ValidatedResult};
use self::variables::WithheldVariableMonitor;
use self::version::FileVersion;
use super::compound::database_companions;
use super::destination::DestinationDirectory;
use super::protected::ProtectedPaths;
use super::trash::{DeliveredJob, DeliveryRecord, SharedTrash, UndoRecorder};
pub(super) use super::tree::with_suffix;
use super::tree::{FileTree, PendingSyncs, as_std_path, to_workspace_path};

/// Where results are delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    /// At their absolute paths, on the submitting machine.
    InPlace,
    /// Below a directory, which stands for the working directory and is created if necessary. Other
    /// paths go into [a subdirectory](ApplySummary::outside).
    Below(DestinationDirectory),
}

/// The settings of a [`ChangeApplier`].
#[derive(Clone, Debug)]
pub struct ApplyOptions {
    pub destination: Destination,
    /// The run's journal: a file that is created with its parents, and locked while it is open. It
    /// keeps a separate history for each destination.
    pub journal: PathBuf,
    pub trash: SharedTrash,
    pub job: DeliveredJob,
    /// Whether to apply the results again if they were undone.
    pub redo: bool,
    /// When the job was submitted. Without it, all times are translated from the node's clock.
    pub submitted_at: Option<SystemTime>,
}

/// The result of one task.
pub struct TaskChanges<'a> {
    pub task_index: u32,
    pub task: &'a WorkspaceTask,
    /// The hash of the change archive.
    pub archive: Hash,
    pub report: &'a WorkspaceReport,
    /// The rest of the archive after [`WorkspaceReport::read_header`]. It is read to its end before anything is
    /// changed, so it may verify the hash there.
    pub content: Box<dyn Read + Send + 'a>,
    /// Whether the task has succeeded, after which its other results are not applied.
    pub is_success: bool,
    /// Whether the result was taken over from an earlier job, instead of being computed again.
    pub is_reused: bool,
    /// A directory in the working directory that receives all of the task's files (`--on-all`).
    /// Nothing outside it is changed.
    pub subdirectory: Option<String>,
    /// Local copies of the blobs that [`ChangeApplier::missing_originals`] asked for.
    pub originals: BTreeMap<Hash, PathBuf>,
}

/// How the application of one result ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppliedChanges {
    /// Conflicts and refused changes, each of which makes the run fail.
    pub problems: Vec<ApplyProblem>,
}

/// What a [`ChangeApplier`] has done since it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApplySummary {
    /// Files and symbolic links that were created, replaced or appended to.
    pub files_written: u64,
    /// Those of them that existed before.
    pub files_replaced: u64,
    /// Files and symbolic links that were removed.
    pub files_removed: u64,
    /// Removals that were not applied because the task has a [`TaskChanges::subdirectory`].
    pub removals_ignored: u64,
    /// Whether an original is missing from the trash.
    pub has_lost_originals: bool,
    /// The directory that received paths outside the working directory, if there were any.
    pub outside: Option<PathBuf>,
}

/// Delivers the results of one run. All calls block.
pub struct ChangeApplier {
    manifest: Arc<WorkspaceManifest>,
    /// Those of the manifest. Any of them may be a link to a file in another directory.
    ignore_files: Vec<WorkspacePath>,
    layout: DestinationLayout,
    journal: Journal,
    tree: FileTree,
    staging: StagingArea,
    syncs: PendingSyncs,
    recorder: UndoRecorder,
    /// The short id of the job.
    job_id: String,
    node_clock: Option<NodeClockCheck>,
    inputs: InputMonitor,
    variables: WithheldVariableMonitor,
    has_reported_header: bool,
    warnings: Vec<String>,
    summary: ApplySummary,
}

/// The state of one call of [`ChangeApplier::apply`].
struct ResultBatch {
    /// By position in the batch.
    outcomes: BTreeMap<usize, ApplyOutcome>,
    group: CommitGroup,
    protected: ProtectedPaths,
}

/// Planned tasks that touch different paths, and can therefore share their syncs.
#[derive(Default)]
struct CommitGroup {
    /// The position of each plan's task in the batch.
    positions: Vec<usize>,
    plans: Vec<TaskPlan>,
    paths: BTreeSet<WorkspacePath>,
}

impl ChangeApplier {
    /// Locks the journal, finishes an interrupted application, and now and then removes expired trash
    /// directories and journals.
    pub fn open(
        manifest: Arc<WorkspaceManifest>,
        options: ApplyOptions,
    ) -> Result<Self, ApplyError> {
        let layout = DestinationLayout::new(&manifest.working_directory, &options.destination)?;
        let journal = Journal::open(&options.journal, layout.root(), options.redo)?;
        let staging = StagingArea::new(journal.id());
        let journal_path = to_workspace_path(&journal.path).map_err(ApplyError::UndoLog)?;
        let job_id = options.job.id.clone();
        let delivery = DeliveryRecord::new(
            options.job,
            layout.directory().clone(),
            journal_path,
            staging.prefix.clone(),
        );
        let mut recorder = UndoRecorder::new(options.trash, delivery);
        if let Destination::Below(DestinationDirectory {
            created: Some(created),
            ..
        }) = options.destination
        {
            recorder.adopt_destination(created);
        }
        let mut applier = Self {
            node_clock: options
                .submitted_at
                .map(|time| NodeClockCheck::new(&manifest, time)),
            ignore_files: ignore_files_of(&manifest),
            manifest,
            layout,
            journal,
            tree: FileTree::default(),
            staging,
            syncs: PendingSyncs::default(),
            recorder,
            job_id,
            inputs: InputMonitor::default(),
            variables: WithheldVariableMonitor::default(),
            has_reported_header: false,
            warnings: Vec::new(),
            summary: ApplySummary::default(),
        };
        applier.finish_interrupted_plans()?;
        if applier.recorder.remove_expired() {
            journal::remove_expired(&options.journal);
        }
        Ok(applier)
    }

    /// Takes the workspace of another job of the run. `job_id` is the short id of its part.
    pub fn continue_with(&mut self, manifest: &Arc<WorkspaceManifest>, job_id: &str) {
        job_id.clone_into(&mut self.job_id);
        if !Arc::ptr_eq(&self.manifest, manifest) {
            self.ignore_files = ignore_files_of(manifest);
            self.inputs.forget_common_edits();
            self.manifest = Arc::clone(manifest);
        }
    }

    /// Whether a result of this run has changed a local path, or something below it.
    pub fn has_delivered(&self, path: &WorkspacePath) -> bool {
        self.journal.has_claim_within(path)
    }

    /// Whether this result has been applied, with or without problems.
    pub fn is_applied(&self, task_index: u32, archive: Hash) -> bool {
        self.journal.applied(task_index, archive).next().is_some()
    }

    /// The sent files that a result builds on, and of which there is no intact local copy. The
    /// caller downloads them for [`TaskChanges::originals`].
    pub fn missing_originals(&self, result: &TaskChanges<'_>) -> Vec<(WorkspacePath, Hash)> {
        let TaskChanges { task, report, .. } = result;
        if self.is_applied(result.task_index, result.archive) {
            return Vec::new();
        }
        let mut tree = FileTree::default();
        let mut missing = BTreeMap::new();
        let mut hashed = BTreeSet::new();
        for change in &report.changes {
            let path = match &change.kind {
                FileChangeKind::Link { source } => source,
                FileChangeKind::Append { .. } | FileChangeKind::Metadata => &change.path,
                _ => continue,
            };
            let Some(&EntryKind::File {
                len,
                content: FileContent::Sent(hash),
            }) = self.manifest.entry(task, path).map(|entry| &entry.kind)
            else {
                continue;
            };
            let Ok(local) = self.layout.locate(path) else {
                continue;
            };
            let is_link = matches!(change.kind, FileChangeKind::Link { .. });
            if is_link && !hashed.insert(path) {
                continue;
            }
            let is_missing = match tree.status(&local) {
                Ok(Some(status)) if is_link => {
                    let version = FileVersion::Hashed { len, hash };
                    !version.matches(&mut tree, &local, &status).unwrap_or(false)
                }
                Ok(Some(_)) => false,
                Ok(None) | Err(_) => is_link || !self.layout.is_in_place(),
            };
            if is_missing {
                missing.insert(path.clone(), hash);
            }
        }
        missing.into_iter().collect()
    }

    /// Applies results in order, and returns one outcome for each. They share their syncs, so a
    /// batch is cheaper than separate calls.
    ///
    /// A result that was already applied yields its recorded problems. After an error, the result
    /// does not count as applied and may be passed again.
    pub fn apply(
        &mut self,
        results: Vec<TaskChanges<'_>>,
    ) -> Vec<Result<AppliedChanges, ApplyError>> {
        // The user may have moved directories since the last call.
        self.tree.forget_directories();
        self.recorder.begin_batch();
        let mut batch = ResultBatch {
            outcomes: BTreeMap::new(),
            group: CommitGroup::default(),
            protected: ProtectedPaths::new(self.layout.directory()),
        };
        for path in &self.ignore_files {
            batch.protected.examine_around(path);
        }
        for (position, result) in results.into_iter().enumerate() {
            let mut planned = batch.group.plans.iter();
            if planned.any(|it| it.key.task_index == result.task_index) {
                self.commit_group(&mut batch);
            }
            let outcome = match self.earlier_outcome(&result) {
                Some(outcome) => outcome,
                None => match self.plan(result, &mut batch) {
                    Ok(plan) => {
                        batch.group.push(position, plan);
                        continue;
                    }
                    Err(error) => Err(error),
                },
            };
            batch.outcomes.insert(position, outcome);
        }
        self.commit_group(&mut batch);
        self.end_batch();
        batch.outcomes.into_values().collect()
    }

    /// Warns about the files that a command has read, if they mention withheld variables. For a result
    /// without changes, also if they were edited meanwhile, as [`Self::apply`] does for the others.
    pub fn check_reads(&mut self, task: &WorkspaceTask, report: &WorkspaceReport) {
        if self.layout.is_in_place() {
            self.warnings
                .extend(self.variables.check(&self.manifest, task, report));
        }
        if !changes_files(report) {
            self.check_inputs(task, report);
        }
    }

    /// Returns the messages for the user since the last call. They do not make the run fail.
    pub fn take_warnings(&mut self) -> Vec<String> {
        self.warnings.extend(self.recorder.take_warnings());
        std::mem::take(&mut self.warnings)
    }

    /// What has been done since [`Self::open`].
    pub const fn summary(&self) -> &ApplySummary {
        &self.summary
    }

    fn finish_interrupted_plans(&mut self) -> Result<(), ApplyError> {
        // A temporary file would keep a plan from removing its directory.
        self.staging
            .remove_abandoned_files(&mut self.tree, &mut self.journal)?;
        let plans = self.journal.unfinished_plans();
        if plans.is_empty() {
            return Ok(());
        }
        // All steps of a plan belong in one undo log.
        let interrupted = self.recorder.for_interrupted_run();
        let own_recorder = interrupted.map(|it| std::mem::replace(&mut self.recorder, it));
        self.recorder.begin_batch();
        for plan in plans {
            let _reported_when_its_result_is_applied = self.commit_target().resume(&plan);
        }
        self.end_batch();
        if let Some(recorder) = own_recorder {
            self.warnings.extend(self.recorder.take_warnings());
            self.recorder = recorder;
        }
        self.staging
            .remove_abandoned_files(&mut self.tree, &mut self.journal)
    }

    /// The outcome of a result that needs no new plan.
    fn earlier_outcome(&mut self, result: &TaskChanges<'_>) -> Option<ApplyOutcome> {
        let key = ResultKey::of(result);
        // After a partition, a task has a result from each side. Only `swarm retry` replaces a success.
        let success = self.journal.success_of(&key);
        let success = success.filter(|it| result.is_reused || it.job == self.job_id);
        let applied = self.journal.problems_if_applied(&key);
        if let Some(problems) = applied.or(success.map(|it| &it.problems[..])) {
            let problems = problems.to_vec();
            return Some(Ok(AppliedChanges { problems }));
        }
        let plan = self.journal.unfinished_plan(&key)?;
        Some(self.commit_target().resume(&plan))
    }

    /// Reads a result to its end and plans it. A refused result has a plan without steps.
    fn plan(
        &mut self,
        mut changes: TaskChanges<'_>,
        batch: &mut ResultBatch,
    ) -> Result<TaskPlan, ApplyError> {
        let mut content = std::mem::replace(&mut changes.content, Box::new(io::empty()));
        let (manifest, layout) = (Arc::clone(&self.manifest), self.layout.clone());
        let key = ResultKey::of(&changes);
        let validated = ValidatedResult::new(&manifest, &layout, &changes).and_then(|result| {
            if batch.group.affects(&result) {
                self.commit_group(batch);
            }
            policy::check(&result, &mut batch.protected, self.journal.claims())?;
            in_use::check(&result, &mut self.tree, self.journal.claims())?;
            Ok(result)
        });
        let result = match validated {
            Ok(result) => result,
            Err(refusal) => {
                // A refusal is final, so it must not be the effect of a corrupted download.
                io::copy(&mut content, &mut io::sink()).map_err(ApplyError::ReadArchive)?;
                return Ok(TaskPlan::new(key, vec![refusal]));
            }
        };
        let (now, log) = (
            self.journal.file_time_now()?,
            result.report.accesses.as_ref(),
        );
        let empty_plan = TaskPlan {
            succeeded_in: changes.is_success.then(|| self.job_id.clone()),
            planned_at: Some(now),
            removed_shared_file: log.and_then(|it| it.removed_shared_file.clone()),
            changed_shared_path: log.and_then(|it| it.changed_shared_path.clone()),
            ..TaskPlan::new(key, Vec::new())
        };
        let clock = self.clock_of(&result, now);
        let plan = plan::plan(empty_plan, &result, &mut content, clock, self.stager())?;
        self.summarize(&result, &plan);
        Ok(plan)
    }

    fn clock_of(&mut self, result: &ValidatedResult<'_>, now: FileTime) -> TaskClock {
        // Build tools must see that the results are older than an input that was edited.
        let edited = self.check_inputs(result.task, result.report);
        let latest_end = edited.map_or(now, |time| {
            let seconds = time.seconds.saturating_sub(1);
            now.min(FileTime { seconds, ..time })
        });
        let check = self.node_clock.as_ref().filter(|_| !result.is_reused);
        TaskClock::new(result.task, result.report, latest_end, check)
    }

    /// Warns about the edited inputs of a task, and returns the earliest of their modification times.
    fn check_inputs(&mut self, task: &WorkspaceTask, report: &WorkspaceReport) -> Option<FileTime> {
        if !self.layout.is_in_place() {
            return None;
        }
        let claims = self.journal.claims();
        let edits = self
            .inputs
            .find_edits(&mut self.tree, claims, &self.manifest, task, report);
        let directory = &self.manifest.working_directory;
        self.warnings.extend(
            edits
                .iter()
                .filter_map(|it| self.inputs.warning(it, directory)),
        );
        edits.iter().map(|it| it.modified).min()
    }

    /// Notes what the user has to know about a planned result.
    fn summarize(&mut self, result: &ValidatedResult<'_>, plan: &TaskPlan) {
        for AcceptedChange { change, .. } in result.accepted() {
            if change.kind == FileChangeKind::Remove {
                self.summary.removals_ignored += u64::from(result.subdirectory.is_some());
            } else if let Some(outside) = self
                .layout
                .outside_directory(&change.path, result.subdirectory)
            {
                self.summary.outside = Some(as_std_path(&outside).to_owned());
            }
        }
        if !self.has_reported_header
            && let Some(path) = headers::find_repeated_header(&mut self.tree, result, plan)
        {
            self.has_reported_header = true;
            self.warnings.push(format!(
                "several tasks found `{}` empty and began it with the same line or byte order mark; if that is a header, write it before the job",
                self.layout.display(path)
            ));
        }
    }

    fn commit_group(&mut self, batch: &mut ResultBatch) {
        let group = std::mem::take(&mut batch.group);
        let committed = self.commit_target().commit(&group.plans);
        batch
            .outcomes
            .extend(group.positions.into_iter().zip(committed));
    }

    fn end_batch(&mut self) {
        self.recorder.end_batch();
        self.summary.has_lost_originals |= self.recorder.has_lost_originals();
    }

    const fn stager(&mut self) -> FileStager<'_> {
        FileStager {
            area: &mut self.staging,
            tree: &mut self.tree,
            journal: &mut self.journal,
            recorder: &mut self.recorder,
            syncs: &mut self.syncs,
            paths: Vec::new(),
        }
    }

    fn commit_target(&mut self) -> CommitTarget<'_> {
        CommitTarget {
            manifest: &self.manifest,
            layout: &self.layout,
            tree: &mut self.tree,
            journal: &mut self.journal,
            recorder: &mut self.recorder,
            syncs: &mut self.syncs,
            summary: &mut self.summary,
        }
    }
}

impl CommitGroup {
    fn push(&mut self, position: usize, plan: TaskPlan) {
        self.paths.extend(plan.paths().cloned());
        self.positions.push(position);
        self.plans.push(plan);
    }

    /// Whether planning `result` needs to see the effects of one of the plans.
    fn affects(&self, result: &ValidatedResult<'_>) -> bool {
        let overlaps = |AcceptedChange { change, target, .. }: &AcceptedChange<'_>| {
            let source = match &change.kind {
                FileChangeKind::Link { source } | FileChangeKind::MovedCache { source } => {
                    result.layout.locate(source).ok()
                }
                _ => None,
            };
            let needs_children = change.kind != FileChangeKind::CreateDirectory;
            source
                .iter()
                .chain([target])
                .any(|it| self.touches(it, needs_children))
                || database_companions(target)
                    .iter()
                    .any(|it| self.paths.contains(it))
        };
        !self.plans.is_empty()
            && (result.accepted().any(overlaps)
                || stale_reads::decisive_reads(result)
                    .iter()
                    .any(|(path, _)| self.paths.contains(path)))
    }

    /// Whether a plan changes `path`, a directory above it or, optionally, a path below it.
    fn touches(&self, path: &WorkspacePath, including_children: bool) -> bool {
        let next = self.paths.range(path..).next();
        (including_children && next.is_some_and(|next| next.starts_with(path)))
            || path.ancestors().any(|it| self.paths.contains(&it))
    }
}

fn ignore_files_of(manifest: &WorkspaceManifest) -> Vec<WorkspacePath> {
    let paths = manifest.entries.keys();
    paths.filter(|it| is_ignore_file(it)).cloned().collect()
}

/// Whether a result has to be applied, if only so that the undo log knows of a change in a shared directory.
pub(crate) fn changes_files(report: &WorkspaceReport) -> bool {
    let changes_shared_directory = report
        .accesses
        .as_ref()
        .is_some_and(|it| it.removed_shared_file.is_some() || it.changed_shared_path.is_some());
    !report.changes.is_empty() || (report.violations.is_empty() && changes_shared_directory)
}

/// Whether a result appends to a file, so that it must be applied after those of all earlier tasks.
pub fn needs_task_order(task: &WorkspaceTask, report: &WorkspaceReport) -> bool {
    report.changes.iter().any(|it| is_append(task, report, it))
}

/// Whether one of a report's changes adds to the end of a file, which may be a new one.
pub fn is_append(task: &WorkspaceTask, report: &WorkspaceReport, change: &FileChange) -> bool {
    match change.kind {
        FileChangeKind::Append { .. } => true,
        FileChangeKind::Write { .. } => is_appended(task, report, &change.path),
        _ => false,
    }
}

/// Whether a task has only appended to a file that was empty or absent, so that its content is an
/// addition to that of other tasks. Without an access log, only the command line tells.
pub fn is_appended(task: &WorkspaceTask, report: &WorkspaceReport, path: &WorkspacePath) -> bool {
    let Some(kinds) = report.accesses.as_ref().map(|log| log.kinds(path)) else {
        return task.appended.contains(path);
    };
    kinds.contains(AccessKinds::APPENDED)
        && !kinds.intersects(AccessKinds::WRITTEN | AccessKinds::REMOVED | AccessKinds::MOVED)
}
