//! Finds or plans the local directory that receives a task's files.
//!
//! If something else is in a directory's place, such as a symbolic link, the task's files go into a
//! new directory beside it.

use std::io;

use swarm_protocol::workspace::{WorkspaceEntry, WorkspacePath};
use swarm_workspace::capture::is_download_directory;

use super::{PathVerdict, TaskPlanner, permitted_mode};
use crate::files::apply::ApplyError;
use crate::files::apply::layout::conflict_suffix;
use crate::files::apply::problem::{ConflictCause, ConflictResolution};
use crate::files::apply::staging::FilePlace;
use crate::files::apply::steps::{MetadataStep, PreparationStep, RemovalStep};
use crate::files::apply::validate::AcceptedChange;
use crate::files::apply::version::{ClaimedEffect, FileVersion};
use crate::files::tree::{FileStatus, SETGID};

/// Where the children of a directory go.
#[derive(Clone)]
pub(super) struct DirectoryPlace {
    path: WorkspacePath,
    /// The directory itself if it exists, and otherwise the nearest ancestor that does.
    existing: WorkspacePath,
}

impl TaskPlanner<'_> {
    pub(super) fn plan_directory(&mut self, change: &AcceptedChange<'_>) -> Result<(), ApplyError> {
        let place = self.place(&change.target)?;
        self.add_directory(&change.target, place, Some(change))
    }

    /// Plans to move a cache. Elsewhere than in place, there is none.
    pub(super) fn plan_cache_move(
        &mut self,
        change: &AcceptedChange<'_>,
        source: &WorkspacePath,
    ) -> Result<(), ApplyError> {
        if !self.result.is_redirected() {
            let (from, path) = (source.clone(), self.place(&change.target)?.path);
            self.plan
                .preparations
                .push(PreparationStep::MoveCache { from, path });
        }
        Ok(())
    }

    /// Plans a change to a directory that receives the results, of which only the time may be set.
    pub(super) fn plan_protected_directory(&mut self, accepted: &AcceptedChange<'_>) {
        let (change, path) = (accepted.change, &accepted.target);
        let entry = self.result.entry(&change.path);
        if entry.is_none_or(|entry| entry.mode != change.mode) {
            let cause = ConflictCause::ReceivesResults;
            self.report_conflict(path, cause, ConflictResolution::MetadataNotSet);
        } else if !self.clock.is_during_task(change.modified) {
            self.plan.metadata.push(MetadataStep {
                path: path.clone(),
                inode: None,
                mode: None,
                modified: Some(change.modified),
            });
        }
    }

    /// Finds the place for `target`, and plans any missing directories above it.
    pub(super) fn place(&mut self, target: &WorkspacePath) -> Result<FilePlace, ApplyError> {
        let mut missing = Vec::new();
        for ancestor in target.ancestors().skip(1) {
            if self.directories.contains_key(&ancestor) {
                break;
            }
            if self.status(&ancestor)?.is_some_and(|it| it.is_directory()) {
                let (path, existing) = (ancestor.clone(), ancestor.clone());
                let place = DirectoryPlace { path, existing };
                self.directories.insert(ancestor, place);
                break;
            }
            // Creating the destination again would stage or divert files beside it.
            if self.result.layout.root() == Some(&ancestor) {
                return Err(ApplyError::at(&ancestor)(io::ErrorKind::NotFound.into()));
            }
            missing.push(ancestor);
        }
        for directory in missing.iter().rev() {
            let place = self.place_in_parent(directory)?;
            self.add_directory(directory, place, None)?;
        }
        self.place_in_parent(target)
    }

    fn place_in_parent(&mut self, target: &WorkspacePath) -> Result<FilePlace, ApplyError> {
        let at = ApplyError::at(target);
        let parent = target.parent().and_then(|it| self.directories.get(&it));
        let (parent, name) = parent
            .cloned()
            .zip(target.file_name())
            .ok_or_else(|| at(io::ErrorKind::NotFound.into()))?;
        let path = parent.path.join(name);
        let path = path.map_err(|error| at(io::Error::other(error)))?;
        let has_new_parent = parent.path != parent.existing;
        Ok(FilePlace {
            status: if has_new_parent {
                None
            } else {
                self.status(&path)?
            },
            path,
            staging_directory: parent.existing,
            has_new_parent,
        })
    }

    /// Plans a directory that the task created with `change`, or that is only needed as a parent.
    fn add_directory(
        &mut self,
        target: &WorkspacePath,
        place: FilePlace,
        change: Option<&AcceptedChange<'_>>,
    ) -> Result<(), ApplyError> {
        let created = ClaimedEffect::Wrote(FileVersion::Directory);
        if let Some(status) = place.status.filter(FileStatus::is_directory) {
            if let Some(change) = change {
                self.plan_metadata_of_shared_directory(change, &place.path, &status);
            }
            let (path, existing) = (place.path.clone(), place.path);
            let place = DirectoryPlace { path, existing };
            self.directories.insert(target.clone(), place);
            return Ok(());
        }
        let path = self.make_room_for_directory(&place, change)?;
        let mode = change.map(|it| permitted_mode(it.change, true));
        self.plan
            .preparations
            .push(PreparationStep::CreateDirectory {
                path: path.clone(),
                // The directory must be writable until its files are in place.
                mode: mode.map_or(0o777, |mode| mode | 0o700),
            });
        if let Some(change) = change {
            self.plan.metadata.push(MetadataStep {
                path: path.clone(),
                inode: None,
                mode,
                modified: Some(self.clock.local_time(change.change.modified)),
            });
            self.claim(&path, created);
        }
        let existing = place.staging_directory;
        let place = DirectoryPlace { path, existing };
        self.directories.insert(target.clone(), place);
        Ok(())
    }

    /// Gives a directory that an earlier task has created too the mode and time that this one has chosen.
    fn plan_metadata_of_shared_directory(
        &mut self,
        change: &AcceptedChange<'_>,
        path: &WorkspacePath,
        status: &FileStatus,
    ) {
        let created = ClaimedEffect::Wrote(FileVersion::Directory);
        let mode = permitted_mode(change.change, true) | (status.mode & SETGID);
        let default_mode = (0o777 & !self.result.manifest.umask) | (status.mode & SETGID);
        let mode = Some(mode).filter(|it| *it != default_mode && *it != status.mode);
        let modified = Some(change.change.modified).filter(|it| !self.clock.is_during_task(*it));
        if (mode.is_some() || modified.is_some())
            && self
                .earlier_claim(path)
                .is_some_and(|it| it.effect == created)
        {
            self.plan.metadata.push(MetadataStep {
                path: path.clone(),
                inode: Some(status.inode),
                mode,
                modified,
            });
        }
    }

    /// Returns the path at which a directory can be created.
    fn make_room_for_directory(
        &mut self,
        place: &FilePlace,
        change: Option<&AcceptedChange<'_>>,
    ) -> Result<WorkspacePath, ApplyError> {
        let path = place.path.clone();
        if place.status.is_none() {
            if change.is_none() && !place.has_new_parent {
                self.report_if_removed(&path);
            }
            return Ok(path);
        }
        let baseline = change.and_then(|it| it.baseline);
        match self.judge(&path, place.status, baseline)? {
            PathVerdict::Obsolete(file) if change.is_some() => {
                // This removal cannot wait until the task's files are in place.
                let path = path.clone();
                let step = PreparationStep::Evict(RemovalStep { path, file });
                self.plan.preparations.push(step);
            }
            _ => {
                let diverted = self.unused_path(&path, &conflict_suffix(self.result.task_index))?;
                let resolution = ConflictResolution::KeptAs(self.result.layout.display(&diverted));
                self.report_conflict(&path, ConflictCause::NotADirectory, resolution);
                return Ok(diverted);
            }
        }
        Ok(path)
    }

    /// Reports a directory that the task wrote into, and that the user or another task removed.
    fn report_if_removed(&mut self, path: &WorkspacePath) {
        let entry = self.result.entry(path);
        let entry = entry.filter(|entry| !is_download_directory(entry));
        let cause = match self.earlier_claim(path) {
            Some(claim) if claim.task_index == self.result.task_index => return,
            Some(claim) if claim.effect == ClaimedEffect::Removed => ConflictCause::OtherTask,
            _ if self.is_in_place() && entry.is_some_and(WorkspaceEntry::is_directory) => {
                ConflictCause::MissingLocally
            }
            _ => return,
        };
        self.report_conflict(path, cause, ConflictResolution::Recreated);
    }
}
