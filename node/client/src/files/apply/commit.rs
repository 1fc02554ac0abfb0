//! Carries out plans.
//!
//! Invariants:
//! - Every step is idempotent, so an interrupted plan is finished by running all of it again.
//! - A step checks that its path is as the plan found it, since the user may have changed it in the
//!   meantime. A conflict is recorded before it is resolved.
//! - A task's files are in place and durable before any of its removals, and after a problem there
//!   are no more removals.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use swarm_protocol::workspace::{FileTime, WorkspacePath, is_cache_name};

use super::error::duplicate;
use super::journal::{JournalRecord, ResultKey};
use super::layout::{appended_suffix, as_std_path, conflict_suffix};
use super::overwrite::OverwriteStep;
use super::problem::{ConflictCause, ConflictResolution, ProblemKind};
use super::staging::COPY_BUFFER_BYTES;
use super::version::PathClaim;
use super::{AppliedChanges, ApplyError, ApplyProblem, ChangeApplier, interruption_point};
use crate::files::tree::{FileStatus, LocalFileKind};

const SETGID: u32 = 0o2000;

/// The steps that apply one result, in the order in which they run. All paths are local.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct TaskPlan {
    pub(super) key: ResultKey,
    /// First, because they need disk space and can be undone.
    pub(super) appends: Vec<AppendStep>,
    pub(super) preparations: Vec<PreparationStep>,
    pub(super) placements: Vec<PlacementStep>,
    #[serde(default)]
    pub(super) overwrites: Vec<OverwriteStep>,
    /// Children come before their parents.
    pub(super) removals: Vec<RemovalStep>,
    /// Files that take the place of removed directories.
    pub(super) late_placements: Vec<PlacementStep>,
    /// Parents come before their children, and are processed after them.
    pub(super) metadata: Vec<MetadataStep>,
    pub(super) claims: Vec<(WorkspacePath, PathClaim)>,
    pub(super) problems: Vec<ApplyProblem>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct AppendStep {
    pub(super) staged: WorkspacePath,
    pub(super) path: WorkspacePath,
    /// The file before the append.
    pub(super) original: FileStatus,
}

/// Makes room for files.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum PreparationStep {
    CreateDirectory {
        path: WorkspacePath,
        mode: u32,
    },
    /// Removes a file in whose place the task created a directory.
    Evict(RemovalStep),
}

/// Renames a temporary file to its path.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PlacementStep {
    pub(super) staged: WorkspacePath,
    /// The temporary file's inode, by which it is recognized after the rename.
    pub(super) inode: u64,
    pub(super) path: WorkspacePath,
    pub(super) replaces: Option<ObsoleteFile>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RemovalStep {
    pub(super) path: WorkspacePath,
    pub(super) file: ObsoleteFile,
}

/// A local file that may be replaced or removed.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct ObsoleteFile {
    pub(super) status: FileStatus,
    pub(super) needs_trash: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct MetadataStep {
    pub(super) path: WorkspacePath,
    /// The file that is meant, or `None` for a directory that the plan creates.
    pub(super) inode: Option<u64>,
    pub(super) mode: Option<u32>,
    pub(super) modified: Option<FileTime>,
}

/// What the first attempt at a plan has done so far.
#[derive(Default)]
struct UndoLog<'a> {
    /// Each append, with the number of bytes written.
    appends: Vec<(&'a AppendStep, u64)>,
    directories: Vec<&'a WorkspacePath>,
    is_irreversible: bool,
}

type ApplyOutcome = Result<AppliedChanges, ApplyError>;

impl TaskPlan {
    pub(super) const fn new(key: ResultKey) -> Self {
        Self {
            key,
            appends: Vec::new(),
            preparations: Vec::new(),
            placements: Vec::new(),
            overwrites: Vec::new(),
            removals: Vec::new(),
            late_placements: Vec::new(),
            metadata: Vec::new(),
            claims: Vec::new(),
            problems: Vec::new(),
        }
    }

    pub(super) fn staged_files(&self) -> impl Iterator<Item = &WorkspacePath> {
        let placements = self.placements.iter().chain(&self.late_placements);
        placements
            .map(|step| &step.staged)
            .chain(self.copied_files())
    }

    /// The temporary files that are copied rather than renamed, and outlast their steps.
    fn copied_files(&self) -> impl Iterator<Item = &WorkspacePath> {
        let appended = self.appends.iter().map(|step| &step.staged);
        appended.chain(self.overwrites.iter().map(|step| &step.staged))
    }

    /// The paths that the plan changes or claims.
    pub(super) fn paths(&self) -> impl Iterator<Item = &WorkspacePath> {
        let claimed = self.claims.iter().map(|(path, _)| path);
        let metadata = self.metadata.iter().map(|step| &step.path);
        self.created_paths().chain(claimed).chain(metadata)
    }

    fn created_paths(&self) -> impl Iterator<Item = &WorkspacePath> {
        let prepared = self.preparations.iter().map(|step| match step {
            PreparationStep::CreateDirectory { path, .. }
            | PreparationStep::Evict(RemovalStep { path, .. }) => path,
        });
        let placements = self.placements.iter().chain(&self.late_placements);
        prepared.chain(placements.map(|step| &step.path))
    }
}

impl ChangeApplier {
    /// Carries out new plans that touch different paths.
    pub(super) fn commit(&mut self, plans: &[TaskPlan]) -> Vec<ApplyOutcome> {
        let mut states: Vec<_> = plans.iter().map(|_| Ok(())).collect();
        fail_all(&mut states, self.syncs.sync());
        advance(plans, &mut states, |plan| {
            let record = JournalRecord::Planned(Box::new(plan.clone()));
            self.journal.record(record)
        });
        let changes_files = |plan: &TaskPlan| plan.paths().next().is_some();
        if plans.iter().any(changes_files) {
            fail_all(&mut states, self.journal.sync());
        }
        for (plan, state) in plans.iter().zip(&states) {
            if state.is_err() {
                self.roll_back(plan, &UndoLog::default());
            }
        }
        advance(plans, &mut states, |plan| {
            let mut undo = UndoLog::default();
            let written = self.write_files(plan, &mut undo);
            if written.is_err() && !undo.is_irreversible {
                self.roll_back(plan, &undo);
            }
            written
        });
        fail_all(&mut states, self.sync_directories(plans));
        let finish = |(plan, state): (_, Result<(), _>)| state.and_then(|()| self.finish(plan));
        plans.iter().zip(states).map(finish).collect()
    }

    /// Finishes a plan that was interrupted, or that failed when it could no longer be undone.
    pub(super) fn resume(&mut self, plan: &TaskPlan) -> ApplyOutcome {
        // The user may have deleted the temporary link that was to preserve a replaced file.
        let mut plan = plan.clone();
        let replaced = plan.placements.iter_mut().flat_map(|it| &mut it.replaces);
        replaced.for_each(|file| file.needs_trash = true);
        for step in &mut plan.preparations {
            if let PreparationStep::Evict(removal) = step {
                removal.file.needs_trash = true;
            }
        }
        self.write_files(&plan, &mut UndoLog::default())?;
        let synced = self.sync_directories(std::slice::from_ref(&plan));
        synced.map_err(ApplyError::Sync)?;
        self.finish(&plan)
    }

    fn write_files<'a>(
        &mut self,
        plan: &'a TaskPlan,
        undo: &mut UndoLog<'a>,
    ) -> Result<(), ApplyError> {
        for step in &plan.appends {
            self.append(&plan.key, step, undo)?;
        }
        for step in &plan.preparations {
            self.prepare(&plan.key, step, undo)?;
        }
        for step in &plan.placements {
            // Once one file is replaced, a temporary hard link may be all that is left of it.
            undo.is_irreversible |= step.replaces.is_some_and(|file| file.needs_trash);
            self.place(&plan.key, step)?;
            undo.is_irreversible = true;
        }
        for step in &plan.overwrites {
            undo.is_irreversible = true;
            let OverwriteStep { staged, path, .. } = step;
            let at = ApplyError::at(path);
            if self.tree.status(staged).map_err(&at)?.is_none() {
                self.report_lost(&plan.key, path)?;
                continue;
            }
            if let Some(cause) = self.overwrite(step).map_err(&at)? {
                self.keep_beside(&plan.key, staged, path, cause)?;
            }
            self.summary.files_written += 1;
        }
        Ok(())
    }

    fn finish(&mut self, plan: &TaskPlan) -> ApplyOutcome {
        self.remove_files(plan)?;
        for step in &plan.late_placements {
            self.place(&plan.key, step)?;
        }
        for step in plan.metadata.iter().rev() {
            let result = self.set_metadata(step);
            result.map_err(ApplyError::at(&step.path))?;
        }
        let problems = self.journal.problems(&plan.key).to_vec();
        let record = JournalRecord::Finished(plan.key.clone());
        self.journal.record(record)?;
        self.discard(plan.copied_files());
        Ok(AppliedChanges { problems })
    }

    /// Undoes a plan. If that fails, the plan stays unfinished and keeps its temporary files.
    fn roll_back(&mut self, plan: &TaskPlan, undo: &UndoLog<'_>) {
        for (step, written) in &undo.appends {
            let truncated = self.tree.open(&step.path, OFlags::WRONLY).and_then(|file| {
                if file.metadata()?.len() != step.original.len + written {
                    return Err(io::Error::other("another program appended to the file"));
                }
                file.set_len(step.original.len)?;
                self.tree.set_modified(&step.path, step.original.modified)
            });
            if truncated.is_err() {
                return;
            }
        }
        for directory in undo.directories.iter().rev() {
            let _ = self.tree.remove_directory(directory);
        }
        let is_recorded = self.journal.unfinished_plan(&plan.key).is_some();
        let record = JournalRecord::RolledBack(plan.key.clone());
        if !is_recorded || self.journal.record(record).is_ok() {
            self.discard(plan.staged_files());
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

    fn append<'a>(
        &mut self,
        key: &ResultKey,
        step: &'a AppendStep,
        undo: &mut UndoLog<'a>,
    ) -> Result<(), ApplyError> {
        let at = ApplyError::at(&step.path);
        if self.tree.status(&step.staged).map_err(&at)?.is_none() {
            return self.report_lost(key, &step.path);
        }
        if self.append_remainder(step, undo).map_err(&at)? {
            self.summary.files_written += 1;
            return Ok(());
        }
        undo.is_irreversible = true;
        let suffix = appended_suffix(key.task_index);
        let kept = self.tree.unused_path(&step.path, &suffix).map_err(&at)?;
        let resolution = ConflictResolution::AppendedBytesKeptAs(self.layout.display(&kept));
        let conflict = ProblemKind::Conflict(ConflictCause::ChangedLocally, resolution);
        self.report(key, &step.path, conflict)?;
        self.tree.rename(&step.staged, &kept).map_err(&at)
    }

    /// Appends the staged bytes that the file does not have yet. Returns `false` if it has others.
    fn append_remainder<'a>(
        &mut self,
        step: &'a AppendStep,
        undo: &mut UndoLog<'a>,
    ) -> io::Result<bool> {
        let original = &step.original;
        let is_intact = |it: &FileStatus| it.inode == original.inode && it.len >= original.len;
        let Some(status) = self.tree.status(&step.path)?.filter(is_intact) else {
            return Ok(false);
        };
        let mut staged = self.tree.open(&step.staged, OFlags::RDONLY)?;
        let mut file = self.tree.open(&step.path, OFlags::RDWR | OFlags::APPEND)?;
        let present = (status.len - original.len).min(staged.metadata()?.len());
        if !contains_at(&file, original.len, &staged, present)? {
            return Ok(false);
        }
        staged.seek(SeekFrom::Start(present))?;
        let mut written = 0;
        let result = append_counting(&mut staged, &mut file, &mut written);
        undo.appends.push((step, written));
        result?;
        self.syncs.add(file)?;
        Ok(true)
    }

    fn prepare<'a>(
        &mut self,
        key: &ResultKey,
        step: &'a PreparationStep,
        undo: &mut UndoLog<'a>,
    ) -> Result<(), ApplyError> {
        match step {
            PreparationStep::CreateDirectory { path, mode } => {
                let at = ApplyError::at(path);
                let status = self.tree.status(path).map_err(&at)?;
                if !status.is_some_and(|it| it.is_directory()) {
                    self.tree.create_directory(path, *mode).map_err(&at)?;
                    undo.directories.push(path);
                }
            }
            PreparationStep::Evict(removal) => {
                let path = &removal.path;
                let status = self.tree.status(path).map_err(ApplyError::at(path))?;
                if status.is_some_and(|it| !it.is_directory()) {
                    match self.remove(removal) {
                        Ok(()) => undo.is_irreversible = true,
                        Err(problem) => self.report(key, path, problem)?,
                    }
                }
            }
        }
        Ok(())
    }

    fn place(&mut self, key: &ResultKey, step: &PlacementStep) -> Result<(), ApplyError> {
        let PlacementStep { staged, path, .. } = step;
        let at = ApplyError::at(path);
        let current = self.tree.status(path).map_err(&at)?;
        let is_placed = current.is_some_and(|it| it.inode == step.inode);
        if self.tree.status(staged).map_err(&at)?.is_none() {
            return if is_placed {
                Ok(())
            } else {
                self.report_lost(key, path)
            };
        }
        let conflict = match (current, step.replaces) {
            (None, _) => self.tree.rename(staged, path).map(|()| None),
            // Renaming one hard link of a file to another does nothing.
            _ if is_placed => self.tree.remove_file(staged).map(|()| None),
            (Some(status), Some(file)) if status.is_unchanged_since(&file.status) => {
                if !file.needs_trash {
                    self.tree.replace(staged, path).map(|()| None)
                } else if self.move_to_trash(path, &status).is_ok() {
                    self.tree.rename(staged, path).map(|()| None)
                } else {
                    Ok(Some(ConflictCause::TrashFailed))
                }
            }
            (Some(status), _) if status.is_directory() => Ok(Some(ConflictCause::NotEmpty)),
            (Some(_), _) => Ok(Some(ConflictCause::ChangedLocally)),
        };
        if let Some(cause) = conflict.map_err(&at)? {
            self.keep_beside(key, staged, path, cause)?;
        }
        self.summary.files_written += 1;
        Ok(())
    }

    /// Reports a conflict at `path`, and gives the task's version a name beside it.
    fn keep_beside(
        &mut self,
        key: &ResultKey,
        staged: &WorkspacePath,
        path: &WorkspacePath,
        cause: ConflictCause,
    ) -> Result<(), ApplyError> {
        let at = ApplyError::at(path);
        let suffix = conflict_suffix(key.task_index);
        let kept = self.tree.unused_path(path, &suffix).map_err(&at)?;
        let resolution = ConflictResolution::KeptAs(self.layout.display(&kept));
        self.report(key, path, ProblemKind::Conflict(cause, resolution))?;
        self.tree.rename(staged, &kept).map_err(&at)
    }

    fn remove_files(&mut self, plan: &TaskPlan) -> Result<(), ApplyError> {
        for (index, step) in plan.removals.iter().enumerate() {
            if !self.journal.problems(&plan.key).is_empty() {
                let skipped = ProblemKind::RemovalsSkipped(plan.removals.len() - index);
                return self.report(&plan.key, &step.path, skipped);
            }
            if let Err(problem) = self.remove(step) {
                self.report(&plan.key, &step.path, problem)?;
            }
        }
        Ok(())
    }

    fn remove(&mut self, step: &RemovalStep) -> Result<(), ProblemKind> {
        let RemovalStep { path, file } = step;
        let failed = |error: io::Error| match error.kind() {
            io::ErrorKind::DirectoryNotEmpty => {
                ProblemKind::Conflict(ConflictCause::NotEmpty, ConflictResolution::NotRemoved)
            }
            _ => ProblemKind::NotRemoved(error.to_string()),
        };
        let Some(status) = self.tree.status(path).map_err(failed)? else {
            return Ok(());
        };
        if file.status.is_directory() {
            // A file may already have taken the directory's place.
            if status.is_directory() {
                self.remove_directory(path).map_err(failed)?;
            }
            return Ok(());
        }
        if !status.is_unchanged_since(&file.status) {
            let cause = ConflictCause::ChangedLocally;
            return Err(ProblemKind::Conflict(cause, ConflictResolution::NotRemoved));
        }
        if file.needs_trash {
            let moved = self.move_to_trash(path, &status);
            moved.map_err(|it| ProblemKind::NotRemoved(format!("the trash is unusable: {it}")))?;
        } else {
            self.tree.remove_file(path).map_err(failed)?;
        }
        self.summary.files_removed += 1;
        Ok(())
    }

    /// Removes a directory that is empty except for caches, which tasks do not see.
    fn remove_directory(&mut self, path: &WorkspacePath) -> io::Result<()> {
        let not_empty = match self.tree.remove_directory(path) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => error,
            result => return result,
        };
        let mut caches = Vec::new();
        for name in self.tree.list(path)? {
            let child = path.join(&name).map_err(io::Error::other)?;
            let is_tagged = self.layout.is_in_place() && self.manifest.caches.contains(&child);
            let next_claim = self.journal.claims().range(&child..).next();
            let has_results = next_claim.is_some_and(|(it, _)| it.starts_with(&child));
            let is_directory = self
                .tree
                .status(&child)?
                .is_some_and(|it| it.is_directory());
            if !(is_cache_name(&name) || is_tagged) || has_results || !is_directory {
                return Err(not_empty);
            }
            caches.push(child);
        }
        for cache in &caches {
            fs::remove_dir_all(as_std_path(cache))?;
        }
        self.tree.forget_directories();
        self.tree.remove_directory(path)
    }

    fn move_to_trash(&mut self, path: &WorkspacePath, status: &FileStatus) -> io::Result<()> {
        self.trash.store(&mut self.tree, path, status)?;
        self.summary.trash = Some(self.trash.directory().to_owned());
        Ok(())
    }

    fn set_metadata(&mut self, step: &MetadataStep) -> io::Result<()> {
        let is_meant = |it: &FileStatus| step.inode.map_or(it.is_directory(), |n| n == it.inode);
        let Some(status) = self.tree.status(&step.path)?.filter(is_meant) else {
            return Ok(());
        };
        if let Some(modified) = step.modified {
            self.tree.set_modified(&step.path, modified)?;
        }
        // A new directory inherits this bit from parents that the task may not have seen.
        let inherited = step.inode.map_or(status.mode & SETGID, |_| 0);
        match step.mode.map(|mode| mode | inherited) {
            Some(mode) if mode != status.mode && status.kind != LocalFileKind::Symlink => {
                self.tree.set_mode(&step.path, mode)
            }
            _ => Ok(()),
        }
    }

    /// Reports a missing temporary file, unless an earlier attempt moved it because of a conflict.
    fn report_lost(&mut self, key: &ResultKey, path: &WorkspacePath) -> Result<(), ApplyError> {
        let shown = self.layout.display(path);
        if self.journal.problems(key).iter().any(|it| it.path == shown) {
            return Ok(());
        }
        self.report(key, path, ProblemKind::StagedFileLost)
    }

    fn report(
        &mut self,
        key: &ResultKey,
        path: &WorkspacePath,
        kind: ProblemKind,
    ) -> Result<(), ApplyError> {
        let problem = self.layout.problem(path, kind);
        if self.journal.problems(key).last() == Some(&problem) {
            return Ok(());
        }
        let record = JournalRecord::Problem(key.clone(), problem);
        self.journal.record(record)
    }
}

/// Runs the next phase of each plan that has not failed.
fn advance(
    plans: &[TaskPlan],
    states: &mut [Result<(), ApplyError>],
    mut phase: impl FnMut(&TaskPlan) -> Result<(), ApplyError>,
) {
    for (plan, state) in plans.iter().zip(states) {
        if state.is_ok() {
            *state = phase(plan);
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

/// Whether `file` has the first `len` bytes of `expected` at `offset`.
pub(super) fn contains_at(file: &File, offset: u64, expected: &File, len: u64) -> io::Result<bool> {
    for start in (0..len).step_by(COPY_BUFFER_BYTES) {
        let chunk_len = (len - start).min(COPY_BUFFER_BYTES as u64) as usize;
        let (mut actual, mut wanted) = (vec![0; chunk_len], vec![0; chunk_len]);
        file.read_exact_at(&mut actual, offset + start)?;
        expected.read_exact_at(&mut wanted, start)?;
        if actual != wanted {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Like [`io::copy`], but counts the bytes written even if it fails.
pub(super) fn append_counting(
    source: &mut File,
    file: &mut File,
    written: &mut u64,
) -> io::Result<()> {
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    loop {
        let len = source.read(&mut buffer)?;
        if len == 0 {
            return Ok(());
        }
        let mut rest = &buffer[..len];
        while !rest.is_empty() {
            let accepted = file.write(rest)?;
            if accepted == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            *written += accepted as u64;
            rest = &rest[accepted..];
            interruption_point();
        }
    }
}
