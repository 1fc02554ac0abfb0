//! Removes, creates and moves directories, and gives them their former times at the end.

use std::collections::HashSet;
use std::io;

use rustix::fs::OFlags;
use swarm_protocol::Hash;
use swarm_protocol::workspace::WorkspacePath;

use super::{PendingChange, RunReverter, SkipReason, StepResult};
use crate::files::attributes::{FileAttributes, has_user_attributes};
use crate::files::trash::log::{
    DirectoryState, RecordState, RecordedChange, TaskResultId, UndoRecord,
};
use crate::files::trash::roots::is_mount_point;
use crate::files::trash::{hash_names, hash_stamps};
use crate::files::tree::{FileStatus, PendingSyncs, as_std_path};
use crate::files::undo::UndoAction;

impl RunReverter<'_> {
    /// An empty mount point would look as if the run's files had been removed.
    pub(super) fn skip_unmounted_disks(&mut self, changes: &[PendingChange<'_>]) {
        for entry in self.entries {
            if let UndoRecord::Directory(DirectoryState { path, inode, is_mount_point: true, .. }) = &entry.record
                && !is_mount_point(as_std_path(path))
                // Outside a container, the same directory is no mount point.
                && self.status(path).is_ok_and(|it| it.is_some_and(|it| Some(it.inode) != *inode))
                && changes.iter().any(|it| it.path.starts_with(path))
                && !self.skipped_directories.contains(path)
            {
                self.skipped_directories.push(path.clone());
                self.report.skipped.push(format!(
                    "cannot undo the changes in `{path}` while it is not mounted"
                ));
            }
        }
    }

    pub(super) fn remove_directory(
        &mut self,
        change: &PendingChange<'_>,
        current: Option<FileStatus>,
    ) -> StepResult {
        if !current.is_some_and(|it| it.is_directory()) {
            return self.check_will_not_return(change);
        }
        let path = change.path;
        self.discard_temporary_files(path)?;
        let mut is_empty = true;
        for name in self.tree.list(path)? {
            let child = path.join(&name).map_err(io::Error::other)?;
            if self.blocked_paths.contains(&child) {
                return Err(SkipReason::Consequence);
            }
            is_empty &= self.status(&child)?.is_none();
        }
        if !is_empty {
            return Err(SkipReason::NotEmpty);
        }
        // No delivery sets those, and a directory does not go to the trash.
        if has_user_attributes(as_std_path(path)) {
            return Err(SkipReason::Changed);
        }
        if !self.simulate(path, None) {
            self.tree.remove_directory(path)?;
        }
        Ok(())
    }

    pub(super) fn create_directory(
        &mut self,
        change: &PendingChange<'_>,
        current: Option<FileStatus>,
        mode: u32,
        attributes: Option<&FileAttributes>,
    ) -> StepResult {
        let path = change.path;
        match current {
            Some(current) if !current.is_directory() => return Err(SkipReason::Occupied),
            // The user has created it again, or it was never removed.
            Some(current) if change.entry.state == RecordState::Pending => {
                if current.mode != mode && !self.is_simulated(path) {
                    let path = path.display_from(&self.base);
                    self.report.warnings.push(format!("the directory `{path}` keeps its later mode {:o}; before the job it had {mode:o}", current.mode));
                }
                let directory = self.tree.open(path, OFlags::DIRECTORY);
                let later = directory.and_then(|it| FileAttributes::read(&it)).ok();
                if later
                    .zip(attributes)
                    .is_some_and(|(later, former)| later != *former)
                {
                    let path = path.display_from(&self.base);
                    self.report.warnings.push(format!(
                        "the directory `{path}` keeps its later owner, ACL and extended attributes"
                    ));
                }
                return Ok(());
            }
            _ => {}
        }
        if self.is_dry_run() {
            // Any directory will do as a stand-in.
            let stand_in = self.tree.status(&WorkspacePath::root())?;
            self.simulate(path, stand_in.map(|it| FileStatus { mode, ..it }));
            return Ok(());
        }
        if current.is_none() {
            self.log
                .set_state(change.entry.offset, RecordState::Started)?;
            self.tree.create_directory(path, 0o700)?;
        }
        if let Some(attributes) = attributes {
            // A failure must not keep the directory's files from coming back.
            let directory = self
                .tree
                .set_mode(path, 0o700)
                .and_then(|()| self.tree.open(path, OFlags::DIRECTORY));
            if let Err(error) = directory.and_then(|it| attributes.apply(&it)) {
                let path = path.display_from(&self.base);
                self.report.skipped.push(format!(
                    "`{path}` is back without its ACL or extended attributes: {error}"
                ));
            }
            self.report_other_owner(path, attributes.owner)?;
        } else {
            let path = path.display_from(&self.base);
            self.report.warnings.push(format!("`{path}` was not readable, so it is back without any ACL or extended attributes that it had"));
        }
        Ok(self.restore_mode(path, mode)?)
    }

    pub(super) fn move_directory(
        &mut self,
        path: &WorkspacePath,
        current: Option<FileStatus>,
        from: &WorkspacePath,
        inode: u64,
        stamps: Option<Hash>,
        is_excluded: bool,
    ) -> StepResult {
        if self.status(from)?.is_some_and(|it| it.inode == inode) && hash_stamps(from) == stamps {
            return Ok(());
        }
        if current.is_none_or(|it| it.inode != inode) {
            return Err(current.map_or(SkipReason::Missing, |_| SkipReason::Changed));
        }
        if self
            .unguarded_directories
            .iter()
            .any(|it| from.starts_with(it))
        {
            return Err(SkipReason::MissingIgnoreFile);
        }
        // A newer file could enter the project, and a newer link could lead elsewhere.
        if stamps.is_none() || hash_stamps(path) != stamps {
            return Err(SkipReason::Changed);
        }
        // If the run itself has moved these files out of sight, undoing that is no surprise.
        let is_intended = is_excluded || self.selector.is_within_credential(path);
        if !is_intended && self.tree_loses_exclusion(path, from)? {
            return Err(SkipReason::NoLongerExcluded);
        }
        self.note(from, UndoAction::Restored);
        if !self.simulate(path, None) {
            self.tree.rename(path, from)?;
            self.tree.forget_directories();
        }
        Ok(())
    }

    /// They may be on another disk than the log, which says that their changes are undone.
    pub(super) fn sync_changed_entries(&mut self) -> io::Result<()> {
        let mut syncs = PendingSyncs::default();
        for entry in self.entries {
            if let UndoRecord::Directory(DirectoryState { path, .. }) = &entry.record
                && let Ok(directory) = self.tree.open(path, OFlags::DIRECTORY)
            {
                syncs.add(directory)?;
            }
            if let UndoRecord::Change { path, change, .. } = &entry.record
                && matches!(
                    **change,
                    RecordedChange::Metadata { .. }
                        | RecordedChange::Appended { .. }
                        | RecordedChange::Overwritten { .. }
                )
                && let Ok(file) = self.tree.open(path, OFlags::RDONLY)
            {
                syncs.add(file)?;
            }
        }
        syncs.sync()
    }

    /// Gives each directory that has its former entries again its former time.
    ///
    /// Returns the log offsets of the directories for which that has failed.
    pub(super) fn restore_directories(&mut self) -> HashSet<u64> {
        let mut failed = HashSet::new();
        for entry in self.entries.iter().rev() {
            let UndoRecord::Directory(DirectoryState {
                path,
                modified,
                names,
                ..
            }) = &entry.record
            else {
                continue;
            };
            // The directory may be gone, or belong to another user.
            let _ = self.discard_temporary_files(path);
            let has_other_time = self
                .tree
                .status(path)
                .is_ok_and(|it| it.is_some_and(|it| it.modified != *modified));
            if entry.state == RecordState::Undone || !has_other_time {
                continue;
            }
            let restored = match hash_names(&mut self.tree, path) {
                Ok(current) if Some(current) == *names => self.tree.set_modified(path, *modified),
                Ok(_) if names.is_some() => Ok(()),
                _ => Err(io::Error::other(
                    "it could not be listed, and may have other entries",
                )),
            };
            if let Err(error) = restored {
                let path = path.display_from(&self.base);
                self.report.warnings.push(format!(
                    "cannot restore the modification time of the directory `{path}`: {error}"
                ));
                failed.insert(entry.offset);
            }
        }
        failed
    }

    /// Keeps a repeated undo from setting the times again, after that of an earlier run has restored older ones.
    pub(super) fn mark_directories_restored(&self, failed: &HashSet<u64>) -> io::Result<()> {
        for entry in self.entries.iter().rev() {
            if matches!(entry.record, UndoRecord::Directory(_))
                && entry.state != RecordState::Undone
                && !failed.contains(&entry.offset)
            {
                self.log.set_state(entry.offset, RecordState::Undone)?;
            }
        }
        Ok(())
    }

    /// Removes what an interrupted delivery has left in a directory.
    fn discard_temporary_files(&mut self, directory: &WorkspacePath) -> io::Result<()> {
        for name in self.tree.list(directory)? {
            let prefix = str::from_utf8(&name)
                .ok()
                .and_then(|name| name.get(..=name.rfind('-')?));
            if prefix.is_some_and(|it| self.index.staging_prefixes.contains(it))
                && let Ok(path) = directory.join(&name)
                && let Some(status) = self.status(&path)?
            {
                self.discard(TaskResultId::CLIENT, &path, &status)?;
            }
        }
        Ok(())
    }
}
