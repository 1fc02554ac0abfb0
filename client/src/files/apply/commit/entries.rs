//! The steps that change directory entries: they rename temporary files into place, move the user's
//! files, and remove them.
//!
//! Invariant: a moved file loses its former name in the rename that gives it the new one. With both
//! names after an interruption, the user would take one for a copy, and overwrite both. Its temporary
//! link only stands in if another file has taken the former name, as in a swap.
//!
//! No call destroys what is at one of the user's paths, because an editor may save between a check
//! and the next call, and no lock keeps it out. The file is exchanged or renamed away, examined,
//! and put back if it is not the expected one. Without `RENAME_EXCHANGE`, a replacement still has
//! that race.

use std::collections::HashMap;
use std::io;

use swarm_protocol::workspace::{WorkspacePath, is_trash_name};

use super::{CommitTarget, StepRunner};
use crate::files::apply::ApplyError;
use crate::files::apply::layout::conflict_suffix;
use crate::files::apply::open_files::{find_file_open_for_writing, is_open_for_writing};
use crate::files::apply::problem::{ConflictCause, ConflictResolution, ProblemKind};
use crate::files::apply::staging::discard;
use crate::files::apply::steps::{PlacementStep, RemovalStep, TaskPlan};
use crate::files::trash::roots::check_has_no_mount;
use crate::files::trash::{KeepError, ObsoleteFile};
use crate::files::tree::{ConcurrentChangeError, FileStatus, as_std_path};

/// The files that a plan takes from their paths, and that live on through a temporary link.
#[derive(Default)]
pub(super) struct PlannedMoves<'a> {
    links_by_source: HashMap<&'a WorkspacePath, &'a WorkspacePath>,
    sources_by_link: HashMap<&'a WorkspacePath, (&'a WorkspacePath, FileStatus)>,
}

impl<'a> PlannedMoves<'a> {
    pub(super) fn of(plan: &'a TaskPlan) -> Self {
        let mut moves = Self::default();
        let sources = HashMap::<_, _>::from_iter(
            plan.link_sources
                .iter()
                .map(|(link, source)| (link, source)),
        );
        let obsolete = HashMap::<_, _>::from_iter(plan.obsolete_files());
        for step in plan.all_placements().filter(|it| !it.replaces_itself()) {
            // Any further name of the file is an ordinary hard link.
            if let Some(&source) = sources.get(&step.staged)
                && let Some(file) = obsolete.get(source)
                && !moves.links_by_source.contains_key(source)
            {
                moves.links_by_source.insert(source, &step.staged);
                moves
                    .sources_by_link
                    .insert(&step.staged, (source, file.status));
            }
        }
        moves
    }

    pub(super) fn is_moved(&self, source: &WorkspacePath) -> bool {
        self.links_by_source.contains_key(source)
    }
}

impl<'a> StepRunner<'a> {
    pub(super) fn place(&mut self, step: &PlacementStep) -> Result<(), ApplyError> {
        // Once one file is replaced, a temporary hard link may be all that is left of it.
        self.rollback.is_irreversible |= step.replaces.is_some();
        match self.try_place(step) {
            // The second attempt sees the user's file, and reports the conflict.
            Err(ApplyError::File { source, .. })
                if ConcurrentChangeError::is_in(&source)
                    || source.kind() == io::ErrorKind::AlreadyExists =>
            {
                self.try_place(step)?;
            }
            placed => placed?,
        }
        self.rollback.is_irreversible = true;
        Ok(())
    }

    fn try_place(&mut self, step: &PlacementStep) -> Result<(), ApplyError> {
        let PlacementStep { staged, path, .. } = step;
        let at = ApplyError::at(path);
        let current = self.status(path)?;
        let is_placed = current.is_some_and(|it| it.inode == step.inode);
        let moved = self.moves.sources_by_link.get(staged).copied();
        let Some(new) = self.status(staged)? else {
            let is_abandoned_move = moved.is_some() && self.has_problems();
            return match is_placed || is_abandoned_move {
                true => Ok(()),
                false => self.report_lost(path),
            };
        };
        let tree = &mut *self.target.tree;
        let is_original = step
            .replaces
            .is_some_and(|it| new.is_unchanged_since(&it.status));
        // It is another link to the placed file, or an interrupted exchange has left the original there.
        if is_original || (is_placed && new.inode == step.inode) {
            return tree.remove_file(staged).map_err(at);
        }
        if is_placed && tree.has_stable_inodes(path) {
            // The exchange has displaced a save instead, which goes back.
            tree.exchange(staged, path).map_err(|it| at(it.into()))?;
            return self.try_place(step);
        }
        let obstacle = match (current, step.replaces) {
            (None, _) => Ok(None),
            (Some(status), Some(file)) if status.is_unchanged_since(&file.status) => {
                Ok(Some(ObsoleteFile { status, ..file }))
            }
            (Some(status), _) if status.is_directory() => Err(ConflictCause::NotEmpty),
            (Some(_), _) => Err(ConflictCause::ChangedLocally),
        };
        if let Some((source, planned)) = moved {
            return self.move_file(step, source, &planned, obstacle);
        }
        let conflict = match obstacle {
            Ok(None) => self.create(staged, path).map(|()| None)?,
            Ok(Some(old)) => {
                let (new, link) = (
                    self.new_file(staged, path),
                    self.link_of_moved(path, &old.status),
                );
                let CommitTarget {
                    recorder,
                    tree,
                    summary,
                    ..
                } = &mut self.target;
                let conflict =
                    trash_conflict(path, recorder.replace(tree, self.id, new, old, link))?;
                summary.files_replaced += u64::from(conflict.is_none());
                conflict
            }
            Err(cause) => Some(cause),
        };
        self.target.summary.files_written += 1;
        conflict.map_or(Ok(()), |cause| self.keep_beside(staged, path, cause))
    }

    /// Gives the user's file at `source` its new name, at which there may be an `obstacle`.
    fn move_file(
        &mut self,
        step: &PlacementStep,
        source: &WorkspacePath,
        planned: &FileStatus,
        obstacle: Result<Option<ObsoleteFile>, ConflictCause>,
    ) -> Result<(), ApplyError> {
        let PlacementStep { staged, path, .. } = step;
        let unmoved = self.status(source)?.filter(|it| it.inode == planned.inode);
        // Once its destination has made way, a move is finished in any case.
        let has_begun = step.replaces.is_some() && matches!(obstacle, Ok(None));
        if let Some(status) = unmoved.filter(|_| !has_begun) {
            if !status.is_unchanged_since(planned) {
                let cause = "it has changed since the job".to_owned();
                self.report(source, ProblemKind::NotMoved(cause))?;
            }
            if self.has_problems() {
                discard(self.target.tree, [staged]);
                return Ok(());
            }
        }
        let conflict = match obstacle {
            Ok(None) => None,
            Ok(Some(old)) => {
                let conflict = trash_conflict(path, self.take_away(path, old))?;
                self.target.summary.files_replaced += u64::from(conflict.is_none());
                conflict
            }
            Err(cause) => Some(cause),
        };
        let destination = match conflict {
            None => path.clone(),
            // The user may delete a conflict copy, so an original becomes one only if it has no other name.
            Some(cause) if unmoved.is_some() => {
                let resolution = ConflictResolution::NotMoved(self.target.layout.display(source));
                self.report(path, ProblemKind::Conflict(cause, resolution))?;
                discard(self.target.tree, [staged]);
                return Ok(());
            }
            Some(cause) => self.report_conflict_copy(path, cause)?,
        };
        let from = unmoved.map_or(staged, |_| source);
        let status = self.status(from)?.unwrap_or(*planned);
        let CommitTarget {
            recorder,
            tree,
            summary,
            ..
        } = &mut self.target;
        let renamed = recorder.rename(tree, self.id, from, &status, &destination);
        renamed.map_err(ApplyError::at(source))?;
        summary.files_written += 1;
        if unmoved.is_some() {
            summary.files_removed += 1;
            discard(tree, [staged]);
        }
        Ok(())
    }

    pub(super) fn move_cache(
        &mut self,
        from: &WorkspacePath,
        path: &WorkspacePath,
    ) -> Result<(), ApplyError> {
        let Some(status) = self.status(from)?.filter(FileStatus::is_directory) else {
            return Ok(());
        };
        let CommitTarget { recorder, tree, .. } = &mut self.target;
        let moved = recorder.rename(tree, self.id, from, &status, path);
        tree.forget_directories();
        match moved {
            Err(error) if self.target.manifest.caches.contains(from) => {
                self.report(from, ProblemKind::NotMoved(error.to_string()))
            }
            // A cache without a tag is rebuilt when it is missing, and is removed with its directory.
            _ => Ok(()),
        }
    }

    /// Renames a temporary file to a path at which there is nothing.
    pub(super) fn create(
        &mut self,
        staged: &WorkspacePath,
        path: &WorkspacePath,
    ) -> Result<(), ApplyError> {
        let new = self.new_file(staged, path);
        let CommitTarget { recorder, tree, .. } = &mut self.target;
        recorder
            .create(tree, self.id, new)
            .map_err(ApplyError::at(path))
    }

    /// Reports a conflict at `path`, and gives the task's version a name beside it.
    pub(super) fn keep_beside(
        &mut self,
        staged: &WorkspacePath,
        path: &WorkspacePath,
        cause: ConflictCause,
    ) -> Result<(), ApplyError> {
        let kept = self.report_conflict_copy(path, cause)?;
        self.create(staged, &kept)
    }

    /// Reports a conflict at `path`, and returns the name for the task's version.
    fn report_conflict_copy(
        &mut self,
        path: &WorkspacePath,
        cause: ConflictCause,
    ) -> Result<WorkspacePath, ApplyError> {
        let suffix = conflict_suffix(self.plan.key.task_index);
        let kept = self.target.tree.unused_path(path, &suffix);
        let kept = kept.map_err(ApplyError::at(path))?;
        let resolution = ConflictResolution::KeptAs(self.target.layout.display(&kept));
        self.report(path, ProblemKind::Conflict(cause, resolution))?;
        Ok(kept)
    }

    pub(super) fn remove_files(&mut self) -> Result<(), ApplyError> {
        let mut skipped = Vec::new();
        for step in &self.plan.removals {
            if !self.has_problems() {
                self.remove(step)?;
            } else if !matches!(self.status(&step.path), Ok(None)) {
                skipped.push(&step.path);
            }
        }
        match skipped.first() {
            Some(first) => self.report(first, ProblemKind::RemovalsSkipped(skipped.len())),
            None => Ok(()),
        }
    }

    /// Removes a file or a directory, or reports why it stays.
    pub(super) fn remove(
        &mut self,
        RemovalStep { path, file }: &RemovalStep,
    ) -> Result<(), ApplyError> {
        let removed = match self.target.tree.status(path) {
            Err(error) => Err(not_removed(error)),
            Ok(Some(status)) if !file.status.is_directory() => self.remove_file(path, status, file),
            Ok(Some(status)) if status.is_directory() => self.remove_directory(path, status),
            // A file may already have taken the directory's place.
            Ok(_) => Ok(()),
        };
        match removed {
            Ok(()) => Ok(()),
            Err(RemovalError::Problem(problem)) => self.report(path, problem),
            Err(RemovalError::UndoLog(error)) => Err(ApplyError::UndoLog(error)),
        }
    }

    fn remove_file(
        &mut self,
        path: &WorkspacePath,
        status: FileStatus,
        file: &ObsoleteFile,
    ) -> Result<(), RemovalError> {
        if !status.is_unchanged_since(&file.status) {
            return Err(removal_conflict(ConflictCause::ChangedLocally));
        }
        // A move that had to copy the file would send the program's next writes to the trash.
        if self.link_of_moved(path, &status).is_none()
            && is_open_for_writing(self.target.tree, path)
        {
            return Err(not_removed("a program has it open for writing"));
        }
        self.take_away(path, ObsoleteFile { status, ..*file })?;
        self.target.summary.files_removed += 1;
        Ok(())
    }

    /// Removes a cache, or a directory that is empty except for caches, which may be newer than the job.
    fn remove_directory(
        &mut self,
        path: &WorkspacePath,
        status: FileStatus,
    ) -> Result<(), RemovalError> {
        if self.cache_status(path).is_some() {
            return self.remove_cache(path, status);
        }
        let mut caches = Vec::new();
        // A directory that cannot be listed can still be removed if it is empty.
        for name in self.target.tree.list(path).unwrap_or_default() {
            if is_trash_name(&name) {
                return Err(RemovalError::Problem(ProblemKind::HoldsTrash));
            }
            let cache = path
                .join(&name)
                .ok()
                .and_then(|it| Some((self.cache_status(&it)?, it)));
            caches.push(cache.ok_or_else(|| removal_conflict(ConflictCause::NotEmpty))?);
        }
        for (status, cache) in caches {
            self.remove_cache(&cache, status)?;
        }
        let CommitTarget { recorder, tree, .. } = &mut self.target;
        let removed = recorder.remove_directory(tree, self.id, path, &status);
        removed.map_err(|error| match error.kind() {
            io::ErrorKind::DirectoryNotEmpty => removal_conflict(ConflictCause::NotEmpty),
            _ => not_removed(error),
        })
    }

    fn remove_cache(
        &mut self,
        path: &WorkspacePath,
        status: FileStatus,
    ) -> Result<(), RemovalError> {
        check_has_no_mount(as_std_path(path)).map_err(not_removed)?;
        if let Some(file) = find_file_open_for_writing(path) {
            let file = self.target.layout.display(&file);
            return Err(not_removed(format!(
                "a program has `{file}` open for writing"
            )));
        }
        // Nobody has looked at the contents, which an earlier task may have moved there.
        let removed = self.take_away(
            path,
            ObsoleteFile {
                status,
                is_only_copy: true,
            },
        );
        self.target.tree.forget_directories();
        Ok(removed?)
    }

    /// Returns `None` unless `path` is a cache directory without results.
    fn cache_status(&mut self, path: &WorkspacePath) -> Option<FileStatus> {
        let is_cache =
            self.target.manifest.is_cache(path) && !self.target.journal.has_claim_within(path);
        self.status(path)
            .ok()?
            .filter(|it| is_cache && it.is_directory())
    }

    /// Moves a file to the trash, unless it is on its way to another name.
    fn take_away(&mut self, path: &WorkspacePath, old: ObsoleteFile) -> Result<(), KeepError> {
        let link = self.link_of_moved(path, &old.status);
        let CommitTarget { recorder, tree, .. } = &mut self.target;
        recorder.remove(tree, self.id, path, old, link)
    }

    /// The temporary link of a file that the plan moves. The user may have deleted it during an interruption.
    fn link_of_moved(
        &mut self,
        path: &WorkspacePath,
        status: &FileStatus,
    ) -> Option<&'a WorkspacePath> {
        let link = *self.moves.links_by_source.get(path)?;
        self.target
            .tree
            .has_inode(link, status.inode)
            .then_some(link)
    }
}

/// Why a file or a directory was not removed.
enum RemovalError {
    Problem(ProblemKind),
    UndoLog(io::Error),
}

impl From<KeepError> for RemovalError {
    fn from(error: KeepError) -> Self {
        match error {
            KeepError::Log(error) => Self::UndoLog(error),
            error => not_removed(error.into_io()),
        }
    }
}

fn not_removed(cause: impl std::fmt::Display) -> RemovalError {
    RemovalError::Problem(ProblemKind::NotRemoved(cause.to_string()))
}

const fn removal_conflict(cause: ConflictCause) -> RemovalError {
    RemovalError::Problem(ProblemKind::Conflict(cause, ConflictResolution::NotRemoved))
}

/// The conflict if the file at `path` has to stay, because the trash cannot keep it.
pub(super) fn trash_conflict(
    path: &WorkspacePath,
    kept: Result<(), KeepError>,
) -> Result<Option<ConflictCause>, ApplyError> {
    match kept {
        Ok(()) => Ok(None),
        Err(KeepError::NoRoom(_) | KeepError::Unusable(_)) => Ok(Some(ConflictCause::TrashFailed)),
        Err(KeepError::Log(error)) => Err(ApplyError::UndoLog(error)),
        Err(KeepError::Change(error)) => Err(ApplyError::at(path)(error)),
    }
}
