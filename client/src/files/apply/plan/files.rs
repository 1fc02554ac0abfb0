//! Plans how the content that a task has written reaches its path: by a rename, an overwrite or an append.

use std::io::Read;

use swarm_protocol::workspace::{
    AccessKinds, EntryKind, FileChange, FileChangeKind, FileTime, WorkspaceEntry, WorkspacePath,
};

use super::git_index::is_only_refreshed;
use super::{PathVerdict, TaskPlanner, permitted_mode};
use crate::files::apply::layout::{appended_suffix, conflict_suffix};
use crate::files::apply::open_files::{has_own_attributes, is_shared};
use crate::files::apply::problem::{ConflictCause, ConflictResolution};
use crate::files::apply::staging::{FilePlace, StagedFile, StagedMetadata, discard};
use crate::files::apply::steps::{
    AppendStep, MetadataStep, OverwriteStep, PlacementStep, RemovalStep,
};
use crate::files::apply::validate::AcceptedChange;
use crate::files::apply::version::{ClaimedEffect, FileVersion, starts_with};
use crate::files::apply::{ApplyError, is_appended};
use crate::files::compound::journal_of_index;
use crate::files::trash::ObsoleteFile;
use crate::files::tree::{FileStatus, LocalFileKind};

impl TaskPlanner<'_> {
    pub(super) fn plan_write(
        &mut self,
        accepted: &AcceptedChange<'_>,
        content: &mut dyn Read,
    ) -> Result<(), ApplyError> {
        let (result, change) = (self.result, accepted.change);
        let place = self.place(&accepted.target)?;
        let entry = result.entry(&change.path);
        let was_empty = entry.is_none_or(|it| matches!(it.kind, EntryKind::File { len: 0, .. }));
        let is_append = was_empty && is_appended(result.task, result.report, &change.path);
        if is_append && let Some(original) = self.appendable(&place, accepted.baseline)? {
            return self.append_in_place(accepted, &place, original, content);
        }
        let mut metadata = self.metadata_of(change);
        let existing = place.status.filter(|it| it.kind == LocalFileKind::Regular);
        // Like a local write, one that leaves the mode alone does not undo the user's `chmod`.
        if let Some(status) = existing
            && accepted.baseline.is_some_and(|it| it.mode == change.mode)
        {
            metadata.mode = status.mode & 0o777;
        }
        let mode = metadata.mode;
        let overwrites = existing.is_some() && self.should_overwrite(change, &place.path);
        if overwrites {
            metadata.mode |= 0o400;
        }
        let staged = self.stage(&place, content, metadata)?;
        if existing.is_some() && is_only_refreshed(self.stager.tree, &place.path, &staged.path) {
            discard(self.stager.tree, [&staged.path]);
            return Ok(());
        }
        let effect = match is_append {
            true => ClaimedEffect::Appended {
                len: staged.status.len,
            },
            false => ClaimedEffect::Wrote(staged.version.clone()),
        };
        self.deliver(accepted, &place, staged, effect)?;
        // After a conflict, there is no step that replaces the file.
        let is_replacement = |step: &mut PlacementStep| {
            overwrites && step.path == place.path && step.replaces.is_some()
        };
        if let Some(step) = self.plan.placements.pop_if(is_replacement)
            && let Some(original) = step.replaces
        {
            self.plan.overwrites.push(OverwriteStep {
                staged: step.staged,
                path: step.path,
                original,
                mode,
                modified: self.time_after_writing_into(&original.status, change.modified),
            });
        }
        Ok(())
    }

    /// Whether the task wrote into a file whose other users would miss a replacement, or whose attributes
    /// it would lose. Otherwise a rename is better, because it is atomic.
    fn should_overwrite(&mut self, change: &FileChange, path: &WorkspacePath) -> bool {
        matches!(
            change.kind,
            FileChangeKind::Write {
                keeps_inode: true,
                ..
            }
        ) && !self.result.is_redirected()
            && !self.linked.contains_key(path)
            && (is_shared(self.stager.tree, path) || has_own_attributes(path))
    }

    pub(super) fn plan_append(
        &mut self,
        change: &AcceptedChange<'_>,
        content: &mut dyn Read,
    ) -> Result<(), ApplyError> {
        let place = self.place(&change.target)?;
        let has_subdirectory = self.result.subdirectory.is_some();
        if !has_subdirectory && let Some(original) = self.appendable(&place, change.baseline)? {
            return self.append_in_place(change, &place, original, content);
        }
        let claim = self.earlier_claim(&place.path);
        let is_absent_elsewhere = place.status.is_none() && claim.is_none() && !self.is_in_place();
        if (has_subdirectory || is_absent_elsewhere)
            && let Some(original) = self.find_original(&change.change.path)?
        {
            let file = self.open(&original).map_err(ApplyError::at(&place.path))?;
            let staged = self.stage(
                &place,
                &mut file.chain(content),
                self.metadata_of(change.change),
            )?;
            let effect = match has_subdirectory {
                true => ClaimedEffect::Wrote(staged.version.clone()),
                false => ClaimedEffect::Appended {
                    len: staged.status.len,
                },
            };
            return self.deliver(change, &place, staged, effect).map(drop);
        }
        let cause = match (claim.map(|claim| claim.effect), place.status) {
            (Some(ClaimedEffect::Wrote(_) | ClaimedEffect::Removed), _) => ConflictCause::OtherTask,
            (_, None) => ConflictCause::MissingLocally,
            (_, Some(_)) => ConflictCause::ChangedLocally,
        };
        self.keep_appended_bytes(change, &place, content, cause)
    }

    /// Returns the file at `place` if nothing but appends have changed it since submission.
    fn appendable(
        &mut self,
        place: &FilePlace,
        baseline: Option<&WorkspaceEntry>,
    ) -> Result<Option<FileStatus>, ApplyError> {
        let Some(status) = place.status.filter(|it| it.kind == LocalFileKind::Regular) else {
            return Ok(None);
        };
        let path = &place.path;
        let has_appends = match self.earlier_claim(path).map(|claim| claim.effect) {
            // Hashing a long log again for each task would take quadratic time.
            Some(ClaimedEffect::Appended { len }) if status.len == len => return Ok(Some(status)),
            Some(ClaimedEffect::Appended { len }) if status.len > len => true,
            None | Some(ClaimedEffect::Touched { .. }) => false,
            Some(_) => return Ok(None),
        };
        let may_have_grown = has_appends || self.is_in_place();
        let is_intact = match baseline.map(FileVersion::of) {
            None => has_appends,
            Some(FileVersion::Hashed { len, hash }) => {
                (may_have_grown || status.len == len)
                    && starts_with(self.stager.tree, path, len, hash)
                        .map_err(ApplyError::at(path))?
            }
            Some(FileVersion::Stamped { len, .. }) => may_have_grown && status.len >= len,
            Some(FileVersion::Symlink(_) | FileVersion::Directory) => false,
        };
        Ok(is_intact.then_some(status))
    }

    /// Appends, unless the task has relied on the file's content and would have seen more.
    fn append_in_place(
        &mut self,
        accepted: &AcceptedChange<'_>,
        place: &FilePlace,
        original: FileStatus,
        content: &mut dyn Read,
    ) -> Result<(), ApplyError> {
        if self.stale_reads.contains(&place.path) {
            return self.keep_appended_bytes(accepted, place, content, ConflictCause::UsedAsShared);
        }
        let change = accepted.change;
        let metadata = StagedMetadata {
            mode: original.mode & 0o666 | 0o400,
            modified: self.clock.local_end,
            is_sparse: false,
        };
        let staged = self.stage(place, content, metadata)?;
        let len = original.len + staged.status.len;
        self.claim(&place.path, ClaimedEffect::Appended { len });
        self.plan.appends.push(AppendStep {
            staged: staged.path,
            path: place.path.clone(),
            original,
        });
        let has_new_mode = accepted
            .baseline
            .is_some_and(|entry| entry.mode != change.mode);
        self.plan.metadata.push(MetadataStep {
            path: place.path.clone(),
            inode: Some(original.inode),
            mode: has_new_mode.then(|| permitted_mode(change, false)),
            modified: self.time_after_writing_into(&original, change.modified),
        });
        Ok(())
    }

    fn keep_appended_bytes(
        &mut self,
        change: &AcceptedChange<'_>,
        place: &FilePlace,
        content: &mut dyn Read,
        cause: ConflictCause,
    ) -> Result<(), ApplyError> {
        let staged = self.stage(place, content, self.metadata_of(change.change))?;
        let kept = self.unused_path(&place.path, &appended_suffix(self.result.task_index))?;
        let resolution = ConflictResolution::AppendedBytesKeptAs(self.result.layout.display(&kept));
        self.report_conflict(&place.path, cause, resolution);
        self.plan.placements.push(placement(staged, kept));
        Ok(())
    }

    /// The time to give an existing file after writing into it. `None` keeps the time of the delivery,
    /// which would make the file newer than the task's other results, if it has any.
    fn time_after_writing_into(&self, file: &FileStatus, modified: FileTime) -> Option<FileTime> {
        if !self.clock.is_during_task(modified) {
            return Some(modified);
        }
        let has_other_changes = self.result.changes.len() > 1;
        // Only its owner can set the time of a file.
        let is_owned = file.owner?.uid == rustix::process::geteuid().as_raw();
        (has_other_changes && is_owned).then(|| self.clock.local_time(modified).max(file.modified))
    }

    /// Plans to move a staged file into place, and returns the path that it will have.
    pub(super) fn deliver(
        &mut self,
        change: &AcceptedChange<'_>,
        place: &FilePlace,
        staged: StagedFile,
        effect: ClaimedEffect,
    ) -> Result<WorkspacePath, ApplyError> {
        let path = &place.path;
        let verdict = self.judge_place(change, place)?;
        if let Some(status) = place.status
            && matches!(effect, ClaimedEffect::Wrote(_))
            && self.may_adopt(change, &staged, &verdict)
            && self.is_identical(&staged, path, &status)?
        {
            discard(self.stager.tree, [&staged.path]);
            self.adopted.insert(status.inode);
            // The local file may be one that other tasks append to.
            let earlier = self.earlier_claim(path);
            if earlier.is_none_or(|claim| !matches!(claim.effect, ClaimedEffect::Appended { .. })) {
                self.claim(path, effect);
            }
            return Ok(path.clone());
        }
        let mut step = placement(staged, path.clone());
        match verdict {
            PathVerdict::Vacant => self.plan.placements.push(step),
            PathVerdict::Obsolete(file) if file.status.is_directory() => {
                let path = path.clone();
                self.plan.removals.push(RemovalStep { path, file });
                self.plan.late_placements.push(step);
            }
            PathVerdict::Obsolete(file) => {
                step.replaces = Some(file);
                self.plan.placements.push(step);
            }
            PathVerdict::Conflict(cause) => {
                let kept = self.unused_path(path, &conflict_suffix(self.result.task_index))?;
                let resolution = ConflictResolution::KeptAs(self.result.layout.display(&kept));
                self.report_conflict(path, cause, resolution);
                step.path = kept.clone();
                self.plan.placements.push(step);
                return Ok(kept);
            }
        }
        self.claim(path, effect);
        Ok(path.clone())
    }

    pub(super) fn judge_place(
        &mut self,
        change: &AcceptedChange<'_>,
        place: &FilePlace,
    ) -> Result<PathVerdict, ApplyError> {
        let baseline = change.baseline.filter(|_| !place.has_new_parent);
        self.judge(&place.path, place.status, baseline)
    }

    /// Whether an identical local file can stand in for the task's.
    fn may_adopt(
        &self,
        change: &AcceptedChange<'_>,
        staged: &StagedFile,
        verdict: &PathVerdict,
    ) -> bool {
        let is_move = matches!(&change.change.kind, FileChangeKind::Link { source } if self.result.changes_content(source));
        match verdict {
            // Two tasks that each increment a counter write the same.
            PathVerdict::Conflict(_) if self.has_read(change) => false,
            // `mv -n` and `mv --backup` would have kept both of the user's files.
            PathVerdict::Conflict(cause) => {
                !is_move || (*cause != ConflictCause::OtherTask && self.result.is_redirected())
            }
            // A new time would make the later steps of a pipeline run again. But the task's file is
            // separate from the original's other names.
            PathVerdict::Obsolete(ObsoleteFile { status, .. }) => {
                self.result.is_reused
                    && status.links == 1
                    && !self.link_sources.contains(&change.change.path)
                    && status.inode != staged.status.inode
                    && status.mode == staged.status.mode
            }
            PathVerdict::Vacant => false,
        }
    }

    /// Whether a task has read the file that it changes in place. A new one counts if the task has
    /// locked it, and it is more than a lock file.
    fn has_read(
        &self,
        AcceptedChange {
            change, baseline, ..
        }: &AcceptedChange<'_>,
    ) -> bool {
        let kinds = self.result.access_kinds(&change.path);
        let is_shared =
            baseline.is_some() || (kinds.contains(AccessKinds::MUTEX) && change.content_len() > 0);
        // Every reader of a database builds the index of its write-ahead log.
        let is_index = journal_of_index(&change.path).is_some();
        self.is_in_place() && is_shared && !is_index && kinds.contains(AccessKinds::READ)
    }

    fn is_identical(
        &mut self,
        staged: &StagedFile,
        path: &WorkspacePath,
        status: &FileStatus,
    ) -> Result<bool, ApplyError> {
        match staged.version {
            // Equal sizes and times do not make two files equal.
            FileVersion::Stamped { .. } => Ok(status.inode == staged.status.inode),
            _ => self.matches(&staged.version, path, status),
        }
    }

    fn metadata_of(&self, change: &FileChange) -> StagedMetadata {
        StagedMetadata {
            mode: permitted_mode(change, false),
            modified: self.clock.local_time(change.modified),
            is_sparse: matches!(
                change.kind,
                FileChangeKind::Write {
                    is_sparse: true,
                    ..
                }
            ),
        }
    }

    /// Writes all of `content` to a temporary file, whose hash the plan keeps.
    pub(super) fn stage(
        &mut self,
        place: &FilePlace,
        content: &mut dyn Read,
        metadata: StagedMetadata,
    ) -> Result<StagedFile, ApplyError> {
        let staged = self.stager.write(place, content, metadata)?;
        if let FileVersion::Hashed { hash, .. } = staged.version {
            self.plan.content_hashes.insert(staged.path.clone(), hash);
        }
        Ok(staged)
    }
}

fn placement(staged: StagedFile, path: WorkspacePath) -> PlacementStep {
    PlacementStep {
        staged: staged.path,
        inode: staged.status.inode,
        path,
        replaces: None,
    }
}
