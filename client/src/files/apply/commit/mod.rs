//! Carries out plans.
//!
//! Invariants:
//! - Every step is idempotent, so an interrupted plan is finished by running all of it again.
//! - A step checks that its path is as the plan found it, since the user may have changed it in the
//!   meantime. A conflict is recorded before it is resolved.
//! - A task's files are in place and durable before any of its removals. After a problem, nothing is
//!   removed and no move begins, except that a journal goes with its database.
//!
//! Elsewhere: `entries` renames and removes files, `in_place` writes into them, and `databases` keeps
//! journals with their databases. The [`UndoRecorder`] logs each change and keeps its original.

mod databases;
mod entries;
mod in_place;

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use parking_lot::RwLock;
use rustix::fs::OFlags;
use swarm_protocol::workspace::{WorkspaceManifest, WorkspacePath};

use self::entries::PlannedMoves;
use super::error::duplicate;
use super::journal::{Journal, JournalRecord};
use super::layout::DestinationLayout;
use super::problem::ProblemKind;
use super::staging::discard;
use super::steps::{AppendStep, MetadataStep, PreparationStep, TaskPlan};
use super::{AppliedChanges, ApplyError, ApplySummary};
use crate::files::compound::database_of_journal;
use crate::files::trash::{NewFile, TaskResultId, UndoRecorder};
use crate::files::tree::{FileStatus, FileTree, LocalFileKind, PendingSyncs, SETGID};

/// Is shared by the commits of this process, and taken for good when that exits.
static COMMIT_LOCK: RwLock<()> = RwLock::new(());

/// What commits change.
pub(super) struct CommitTarget<'a> {
    pub(super) manifest: &'a WorkspaceManifest,
    pub(super) layout: &'a DestinationLayout,
    pub(super) tree: &'a mut FileTree,
    pub(super) journal: &'a mut Journal,
    pub(super) recorder: &'a mut UndoRecorder,
    pub(super) syncs: &'a mut PendingSyncs,
    pub(super) summary: &'a mut ApplySummary,
}

/// Runs the steps of one plan.
struct StepRunner<'a> {
    target: CommitTarget<'a>,
    plan: &'a TaskPlan,
    id: TaskResultId,
    moves: PlannedMoves<'a>,
    rollback: RollbackLog<'a>,
}

/// What an attempt at a plan has done so far.
#[derive(Default)]
struct RollbackLog<'a> {
    /// Each append, with the number of bytes written.
    appends: Vec<(&'a AppendStep, u64)>,
    directories: Vec<&'a WorkspacePath>,
    is_irreversible: bool,
}

pub(super) type ApplyOutcome = Result<AppliedChanges, ApplyError>;

/// Waits for the results that are half applied, and blocks all others. For a process that is about to
/// exit. Returns whether they were finished within `timeout`.
pub fn finish_commits(timeout: Duration) -> bool {
    COMMIT_LOCK
        .try_write_for(timeout)
        .map(std::mem::forget)
        .is_some()
}

impl CommitTarget<'_> {
    /// Carries out new plans that touch different paths.
    pub(super) fn commit(&mut self, plans: &[TaskPlan]) -> Vec<ApplyOutcome> {
        let _committing = COMMIT_LOCK.read();
        let mut states: Vec<_> = plans.iter().map(|_| Ok(())).collect();
        fail_all(&mut states, self.syncs.sync());
        for (plan, state) in plans.iter().zip(&mut states).filter(|(_, it)| it.is_ok()) {
            *state = self
                .journal
                .record(JournalRecord::Planned(Box::new(plan.clone())));
        }
        if plans.iter().any(|plan| plan.paths().next().is_some()) {
            fail_all(&mut states, self.journal.sync());
        }
        for (plan, state) in plans.iter().zip(&mut states) {
            let mut runner = self.runner(plan);
            if state.is_ok() {
                *state = runner.write_files();
            }
            if state.is_err() && !runner.rollback.is_irreversible {
                runner.roll_back();
            }
        }
        fail_all(&mut states, self.sync_directories(plans));
        let finish =
            |(plan, state): (_, Result<(), _>)| state.and_then(|()| self.runner(plan).finish());
        plans.iter().zip(states).map(finish).collect()
    }

    /// Finishes a plan that was interrupted, or that failed when it could no longer be undone.
    pub(super) fn resume(&mut self, plan: &TaskPlan) -> ApplyOutcome {
        let _committing = COMMIT_LOCK.read();
        databases::check_are_unused(self.tree, plan)?;
        self.runner(plan).write_files()?;
        let synced = self.sync_directories(std::slice::from_ref(plan));
        synced.map_err(ApplyError::Sync)?;
        self.runner(plan).finish()
    }

    fn runner<'a>(&'a mut self, plan: &'a TaskPlan) -> StepRunner<'a> {
        StepRunner {
            // With the time, a result that is applied again replaces nothing in the trash.
            id: TaskResultId::of(&(self.journal.id(), &plan.key, plan.planned_at)),
            target: CommitTarget {
                manifest: self.manifest,
                layout: self.layout,
                tree: self.tree,
                journal: self.journal,
                recorder: self.recorder,
                syncs: self.syncs,
                summary: self.summary,
            },
            plan,
            moves: PlannedMoves::of(plan),
            rollback: RollbackLog::default(),
        }
    }

    fn sync_directories(&mut self, plans: &[TaskPlan]) -> io::Result<()> {
        let created = plans.iter().flat_map(TaskPlan::created_paths);
        let directories: BTreeSet<_> = created.filter_map(WorkspacePath::parent).collect();
        for directory in directories {
            // The directory may be write-only, or belong to a plan that was rolled back.
            if let Ok(opened) = self.tree.open(&directory, OFlags::DIRECTORY) {
                self.syncs.add(opened)?;
            }
        }
        self.syncs.sync()
    }
}

impl<'a> StepRunner<'a> {
    fn write_files(&mut self) -> Result<(), ApplyError> {
        let plan = self.plan;
        self.keep_journaled_databases()?;
        plan.appends.iter().try_for_each(|step| self.append(step))?;
        plan.preparations
            .iter()
            .try_for_each(|step| self.prepare(step))?;
        // After an interruption, a query would apply the task's journal to the user's version of its database.
        let placements = plan.placements.iter();
        let (journals, others): (Vec<_>, Vec<_>) =
            placements.partition(|it| database_of_journal(&it.path).is_some());
        others.into_iter().try_for_each(|step| self.place(step))?;
        plan.overwrites
            .iter()
            .try_for_each(|step| self.overwrite(step))?;
        journals
            .into_iter()
            .try_for_each(|step| self.place_journal(step))
    }

    fn finish(mut self) -> ApplyOutcome {
        let plan = self.plan;
        // The node is not trusted with paths, but an undo changes nothing at these.
        let removed = plan.removed_shared_file.as_ref();
        if let Some(path) = removed.or(plan.changed_shared_path.as_ref()) {
            let recorded =
                self.target
                    .recorder
                    .record_shared_change(self.id, path, removed.is_some());
            recorded.map_err(ApplyError::UndoLog)?;
        }
        self.remove_outdated_journals()?;
        self.remove_files()?;
        plan.late_placements
            .iter()
            .try_for_each(|step| self.place(step))?;
        plan.metadata
            .iter()
            .rev()
            .try_for_each(|step| self.set_metadata(step))?;
        let CommitTarget { journal, tree, .. } = self.target;
        let problems = journal.problems(&plan.key).to_vec();
        journal.record(JournalRecord::Finished(plan.key.clone()))?;
        if plan.writes_in_place().next().is_some() {
            // Otherwise the plan could be resumed after a power loss, and miss these files.
            journal.sync().map_err(ApplyError::Sync)?;
        }
        discard(tree, plan.writes_in_place().map(|(staged, _)| staged));
        Ok(AppliedChanges { problems })
    }

    /// Undoes the plan. If that fails, the plan stays unfinished and keeps its temporary files.
    fn roll_back(self) {
        let CommitTarget { journal, tree, .. } = self.target;
        for (step, written) in self.rollback.appends {
            let truncated = tree.open(&step.path, OFlags::WRONLY).and_then(|file| {
                if file.metadata()?.len() != step.original.len + written {
                    return Err(io::Error::other("another program appended to the file"));
                }
                file.set_len(step.original.len)?;
                tree.set_modified(&step.path, step.original.modified)
            });
            if truncated.is_err() {
                return;
            }
        }
        for directory in self.rollback.directories.iter().rev() {
            let _may_have_gained_entries = tree.remove_directory(directory);
        }
        let is_recorded = journal.unfinished_plan(&self.plan.key).is_some();
        if !is_recorded
            || journal
                .record(JournalRecord::RolledBack(self.plan.key.clone()))
                .is_ok()
        {
            discard(tree, self.plan.staged_files());
        }
    }

    fn prepare(&mut self, step: &'a PreparationStep) -> Result<(), ApplyError> {
        self.rollback.is_irreversible |= !matches!(step, PreparationStep::CreateDirectory { .. });
        match step {
            PreparationStep::CreateDirectory { path, mode } => {
                if !self.status(path)?.is_some_and(|it| it.is_directory()) {
                    let CommitTarget { recorder, tree, .. } = &mut self.target;
                    let created = recorder.create_directory(tree, self.id, path, *mode);
                    created.map_err(ApplyError::at(path))?;
                    self.rollback.directories.push(path);
                }
                Ok(())
            }
            PreparationStep::MoveCache { from, path } => self.move_cache(from, path),
            PreparationStep::MakeWritable(step) => self.set_metadata(step),
            PreparationStep::Evict(step) => match self.status(&step.path)? {
                Some(status) if !status.is_directory() => self.remove(step),
                _ => Ok(()),
            },
        }
    }

    fn set_metadata(&mut self, step: &MetadataStep) -> Result<(), ApplyError> {
        let is_meant = |it: &FileStatus| step.inode.map_or(it.is_directory(), |n| n == it.inode);
        let Some(old) = self.status(&step.path)?.filter(is_meant) else {
            return Ok(());
        };
        // A new directory inherits this bit from parents that the task may not have seen.
        let inherited = step.inode.map_or(old.mode & SETGID, |_| 0);
        let mode = step.mode.map(|mode| mode | inherited);
        let mode = mode.filter(|mode| *mode != old.mode && old.kind != LocalFileKind::Symlink);
        if mode.is_none() && step.modified.is_none() {
            return Ok(());
        }
        let CommitTarget { recorder, tree, .. } = &mut self.target;
        let set = recorder.set_metadata(tree, self.id, &step.path, &old, mode, step.modified);
        set.map_err(ApplyError::at(&step.path))
    }

    /// Reports a missing temporary file, unless an earlier attempt moved it because of a conflict.
    fn report_lost(&mut self, path: &WorkspacePath) -> Result<(), ApplyError> {
        match self.has_problem_at(path) {
            true => Ok(()),
            false => self.report(path, ProblemKind::StagedFileLost),
        }
    }

    fn report(&mut self, path: &WorkspacePath, kind: ProblemKind) -> Result<(), ApplyError> {
        let (key, problem) = (&self.plan.key, self.target.layout.problem(path, kind));
        if self.target.journal.problems(key).last() == Some(&problem) {
            return Ok(());
        }
        self.target
            .journal
            .record(JournalRecord::Problem(key.clone(), problem))
    }

    fn has_problems(&self) -> bool {
        !self.target.journal.problems(&self.plan.key).is_empty()
    }

    fn has_problem_at(&self, path: &WorkspacePath) -> bool {
        let shown = self.target.layout.display(path);
        let problems = self.target.journal.problems(&self.plan.key);
        problems.iter().any(|it| it.path == shown)
    }

    fn status(&mut self, path: &WorkspacePath) -> Result<Option<FileStatus>, ApplyError> {
        self.target.tree.status(path).map_err(ApplyError::at(path))
    }

    fn new_file<'b>(&self, staged: &'b WorkspacePath, path: &'b WorkspacePath) -> NewFile<'b> {
        let content = self.plan.content_hashes.get(staged).copied();
        NewFile {
            staged,
            path,
            content,
        }
    }
}

/// Fails every plan if the sync that they share has failed.
fn fail_all(states: &mut [Result<(), ApplyError>], synced: io::Result<()>) {
    if let Err(error) = synced {
        for state in states.iter_mut().filter(|state| state.is_ok()) {
            *state = Err(ApplyError::Sync(duplicate(&error)));
        }
    }
}
