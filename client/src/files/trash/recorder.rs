//! Changes the user's files for a delivery or a download, in such a way that an undo can reverse it.
//!
//! Invariants:
//! - A change is logged before it is made, so a killed process leaves none that is unknown.
//! - An original that exists nowhere else is given up only if the user has turned the trash off.
//! - An interrupted change may be repeated.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use swarm_api::display::pluralize;
use swarm_protocol::Hash;
use swarm_protocol::workspace::{FileTime, WorkspacePath};

use super::budget::Eviction;
use super::log::{DirectoryState, NewVersion, Original, RecordState, RecordedChange, UndoRecord};
use super::roots::{self, TrashSection};
use super::{DeliveryRecord, KeepError, SharedTrash, TaskResultId};
use crate::files::attributes::FileAttributes;
use crate::files::tree::{ConcurrentChangeError, FileStatus, FileTree, as_std_path, contains_at};

/// The part of a run's trash that belongs to one delivery.
pub(in crate::files) struct UndoRecorder {
    trash: SharedTrash,
    delivery: DeliveryRecord,
    /// Logged with the first other record.
    unlogged_destination: Option<CreatedDirectories>,
    warnings: Vec<String>,
    has_lost_originals: bool,
}

/// A local file that may be replaced or removed.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::files) struct ObsoleteFile {
    pub status: FileStatus,
    /// Whether its content was not sent.
    pub is_only_copy: bool,
}

/// A temporary file, and the path that it is meant for.
#[derive(Clone, Copy)]
pub(in crate::files) struct NewFile<'a> {
    pub staged: &'a WorkspacePath,
    pub path: &'a WorkspacePath,
    /// By which an undo tells the file from a later edit. `None` for a link.
    pub content: Option<Hash>,
}

/// The directories that are created for a destination, before its run has a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::files) struct CreatedDirectories {
    /// The directory around them, as it was before.
    parent: Option<DirectoryState>,
    /// The outermost one is first.
    paths: Vec<WorkspacePath>,
}

impl CreatedDirectories {
    /// Returns `None` if the `destination` exists. No link may be on its path.
    pub(in crate::files) fn before_creating(destination: &WorkspacePath) -> Option<Self> {
        let is_missing = |path: &WorkspacePath| as_std_path(path).symlink_metadata().is_err();
        let mut paths = Vec::from_iter(destination.ancestors().take_while(is_missing));
        paths.reverse();
        let parent = DirectoryState::examine(&mut FileTree::default(), &paths.first()?.parent()?);
        Some(Self {
            parent: parent.ok().flatten(),
            paths,
        })
    }
}

/// The course of a delivery.
impl UndoRecorder {
    pub(in crate::files) const fn new(trash: SharedTrash, delivery: DeliveryRecord) -> Self {
        Self {
            trash,
            delivery,
            unlogged_destination: None,
            warnings: Vec::new(),
            has_lost_originals: false,
        }
    }

    /// Returns a recorder for the log of another process if that has delivered last from the same journal. An undo
    /// can follow a task's moves only if they are all in one log.
    pub(in crate::files) fn for_interrupted_run(&self) -> Option<Self> {
        let trash = self
            .trash
            .lock()
            .find_interrupted_run(&self.delivery.journal)?;
        Some(Self::new(
            Arc::new(Mutex::new(trash)),
            self.delivery.clone(),
        ))
    }

    /// Makes a destination that was created in advance a change of the run, if that has any other.
    pub(in crate::files) fn adopt_destination(&mut self, created: CreatedDirectories) {
        self.unlogged_destination = Some(created);
    }

    /// A path beside `path` whose file an undo takes for a temporary one of this delivery.
    pub(in crate::files) fn temporary_path(
        &self,
        path: &WorkspacePath,
        name: &str,
    ) -> io::Result<WorkspacePath> {
        let name = format!("{}{name}", self.delivery.staging_prefix);
        let directory = path.parent().unwrap_or_else(WorkspacePath::root);
        directory.join(name.as_bytes()).map_err(io::Error::other)
    }

    /// Deletes the expired runs once a day, and returns whether that was now.
    pub(in crate::files) fn remove_expired(&self) -> bool {
        roots::remove_expired(&self.trash.lock().main_root)
    }

    /// Starts a series of changes.
    pub(in crate::files) fn begin_batch(&mut self) {
        self.trash.lock().begin_batch();
    }

    /// Makes the records of the batch durable, and brings the trash within its limits.
    pub(in crate::files) fn end_batch(&mut self) {
        if let Err(error) = self.trash.lock().sync_log() {
            let warning = format!("the undo log may not survive a power failure: {error}");
            self.warnings.push(warning);
        }
        let evicted = self.trash.lock().enforce_limits();
        self.warn_about_evictions(&evicted);
    }

    /// Fails unless the trash has room for originals of `bytes` from the directory of `path`.
    pub(in crate::files) fn check_room(
        &mut self,
        path: &WorkspacePath,
        bytes: u64,
    ) -> Result<(), KeepError> {
        let mut trash = self.trash.lock();
        if !trash.keeps_originals || bytes == 0 {
            return Ok(());
        }
        let root = trash.open_root(path).map_err(KeepError::Unusable)?;
        root.budget.check_room(bytes)
    }

    /// Frees space in the trash if the disk of `directory` has less than `bytes` available, and that makes them fit.
    /// Of this run, only originals that the swarm has are given up.
    pub(in crate::files) fn give_way(&mut self, directory: &WorkspacePath, bytes: u64) {
        let evicted = self.trash.lock().give_way(as_std_path(directory), bytes);
        self.warn_about_evictions(&evicted);
    }

    /// Returns the messages for the user since the last call.
    pub(in crate::files) fn take_warnings(&mut self) -> Vec<String> {
        std::mem::take(&mut self.warnings)
    }

    /// Whether an original is missing from the trash.
    pub(in crate::files) const fn has_lost_originals(&self) -> bool {
        self.has_lost_originals
    }

    fn warn_about_evictions(&mut self, evicted: &[Eviction]) {
        let count_runs = |kind| {
            let count = evicted.iter().filter(|it| **it == kind).count() as u64;
            (count > 0).then(|| pluralize(count, "earlier run"))
        };
        self.warnings
            .extend(count_runs(Eviction::UndoneResults).map(|runs| {
                format!("the trash is full, so the undone results of {runs} were deleted")
            }));
        self.warnings.extend(count_runs(Eviction::Originals).map(|runs| {
            format!("the trash is full, so the originals of {runs} were deleted; `swarm undo` cannot restore them")
        }));
        if evicted.contains(&Eviction::OwnOriginals) {
            self.warn_about_loss(
                "the disk is full, so the originals so far were deleted from the trash",
            );
        }
    }

    fn warn_about_loss(&mut self, cause: &str) {
        if !std::mem::replace(&mut self.has_lost_originals, true) {
            self.warnings
                .push(format!("{cause}; `swarm undo` cannot restore them"));
        }
    }
}

/// Changes that the recorder makes.
impl UndoRecorder {
    /// Renames a temporary file to a vacant path.
    pub(in crate::files) fn create(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        new: NewFile<'_>,
    ) -> io::Result<()> {
        let change = RecordedChange::Changed {
            old: Original::Absent,
            new: placed_version(tree, new)?,
        };
        let offset = self.log_step(tree, task, new.path, change)?;
        tree.rename(new.staged, new.path)
            .inspect_err(|_| self.withdraw(offset))
    }

    /// Renames a temporary file over an original. That goes to the trash, unless the task has moved it, and it lives
    /// on as the temporary `link`.
    pub(in crate::files) fn replace(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        new: NewFile<'_>,
        old: ObsoleteFile,
        link: Option<&WorkspacePath>,
    ) -> Result<(), KeepError> {
        let (path, status) = (new.path, &old.status);
        let kept = self.choose_location(tree, task, path, old, link)?;
        let change = RecordedChange::Changed {
            old: kept_original(old, kept.clone()),
            new: placed_version(tree, new).map_err(KeepError::Change)?,
        };
        let offset = self
            .log_step(tree, task, path, change)
            .map_err(KeepError::Log)?;
        // A hard link leaves no moment in which readers find no file.
        if let Some(kept) = &kept
            && !is_link_to(tree, kept, status)
            && tree.link_examined(path, status, kept).is_err()
        {
            self.take_away(tree, path, old, Some(kept))
                .inspect_err(|_| self.withdraw(offset))?;
        }
        let replaced = tree.replace_examined(new.staged, path, status);
        if replaced.as_ref().is_err_and(ConcurrentChangeError::is_in) {
            self.withdraw(offset);
        }
        replaced.map_err(KeepError::Change)
    }

    /// Takes a file, a symbolic link or a whole directory away. See [`Self::replace`] for the `link`.
    pub(in crate::files) fn remove(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        path: &WorkspacePath,
        old: ObsoleteFile,
        link: Option<&WorkspacePath>,
    ) -> Result<(), KeepError> {
        let kept = self.choose_location(tree, task, path, old, link)?;
        let change = RecordedChange::Changed {
            old: kept_original(old, kept.clone()),
            new: NewVersion::Absent,
        };
        let offset = self
            .log_step(tree, task, path, change)
            .map_err(KeepError::Log)?;
        self.take_away(tree, path, old, kept.as_ref())
            .inspect_err(|_| self.withdraw(offset))
    }

    /// Moves one of the user's files or directories, which has `status`, to a vacant path.
    pub(in crate::files) fn rename(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        from: &WorkspacePath,
        status: &FileStatus,
        to: &WorkspacePath,
    ) -> io::Result<()> {
        self.log_parent(tree, from)?;
        let change = RecordedChange::Moved {
            from: from.clone(),
            status: *status,
        };
        let offset = self.log_step(tree, task, to, change)?;
        let renamed = tree.rename_examined(from, status, to);
        if status.is_directory() {
            tree.forget_directories();
        }
        renamed.inspect_err(|_| self.withdraw(offset))
    }

    pub(in crate::files) fn create_directory(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        path: &WorkspacePath,
        mode: u32,
    ) -> io::Result<()> {
        let offset = self.before_new_directory(tree, task, path)?;
        tree.create_directory(path, mode)
            .inspect_err(|_| self.withdraw(offset))
    }

    /// Removes an empty directory, which has `status`.
    pub(in crate::files) fn remove_directory(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        path: &WorkspacePath,
        status: &FileStatus,
    ) -> io::Result<()> {
        self.before_staging(tree, path)?;
        let directory = tree.open(path, OFlags::DIRECTORY);
        let old = Original::EmptyDirectory {
            mode: status.mode,
            attributes: directory.and_then(|it| FileAttributes::read(&it)).ok(),
        };
        let new = NewVersion::Absent;
        let offset = self.log_step(tree, task, path, RecordedChange::Changed { old, new })?;
        tree.remove_directory(path)
            .inspect_err(|_| self.withdraw(offset))
    }

    /// Sets the mode and the time of an entry that has the status `old`. A symbolic link must get no mode.
    pub(in crate::files) fn set_metadata(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        path: &WorkspacePath,
        old: &FileStatus,
        mode: Option<u32>,
        modified: Option<FileTime>,
    ) -> io::Result<()> {
        if mode.is_none() && modified.is_none() {
            return Ok(());
        }
        if old.is_directory() {
            self.before_staging(tree, path)?;
        }
        let (old, path) = (*old, path.clone());
        let change = Box::new(RecordedChange::Metadata {
            old,
            mode,
            modified,
        });
        self.append(&UndoRecord::Step {
            task,
            path: path.clone(),
            change,
        })?;
        modified.map_or(Ok(()), |time| tree.set_modified(&path, time))?;
        mode.map_or(Ok(()), |mode| tree.set_mode(&path, mode))
    }

    /// Where an original will be once it has lost its path. `None` if it is given up.
    fn choose_location(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        path: &WorkspacePath,
        old: ObsoleteFile,
        link: Option<&WorkspacePath>,
    ) -> Result<Option<WorkspacePath>, KeepError> {
        // The user may have deleted the link while the delivery was interrupted.
        match link.filter(|it| is_link_to(tree, it, &old.status)) {
            Some(link) => Ok(Some(link.clone())),
            None => self.allot(task, path, old),
        }
    }

    fn allot(
        &mut self,
        task: TaskResultId,
        path: &WorkspacePath,
        old: ObsoleteFile,
    ) -> Result<Option<WorkspacePath>, KeepError> {
        if !self.trash.lock().keeps_originals {
            self.has_lost_originals = true;
            return Ok(None);
        }
        let section = match old.is_only_copy {
            true => TrashSection::Unsent,
            false => TrashSection::Sent,
        };
        let allotted = self.trash.lock().allot(task, path, &old.status, section);
        allotted
            .map(Some)
            .or_else(|cause| self.give_up(path, old, cause).map(|()| None))
    }

    /// Takes an original away from `path`. After an error, it is still there.
    fn take_away(
        &mut self,
        tree: &mut FileTree,
        path: &WorkspacePath,
        old: ObsoleteFile,
        kept: Option<&WorkspacePath>,
    ) -> Result<(), KeepError> {
        let status = &old.status;
        // Renaming one link of a file to another does nothing.
        if let Some(kept) = kept.filter(|it| !is_link_to(tree, it, status)) {
            let renamed = tree.rename_examined(path, status, kept);
            if status.is_directory() {
                tree.forget_directories();
            }
            match renamed {
                Ok(()) => return Ok(()),
                Err(error)
                    if error.kind() == io::ErrorKind::PermissionDenied
                        || ConcurrentChangeError::is_in(&error) =>
                {
                    return Err(KeepError::Change(error));
                }
                Err(error) => self.give_up(path, old, KeepError::Unusable(error))?,
            }
        }
        let removed = match status.is_directory() {
            true => std::fs::remove_dir_all(as_std_path(path)),
            false => tree
                .check_unchanged(path, status)
                .and_then(|()| tree.remove_file(path)),
        };
        removed.map_err(KeepError::Change)
    }

    /// Accepts that an original is not kept, unless it exists nowhere else.
    fn give_up(
        &mut self,
        path: &WorkspacePath,
        old: ObsoleteFile,
        cause: KeepError,
    ) -> Result<(), KeepError> {
        if old.is_only_copy {
            return Err(cause);
        }
        let path = path.display_from(&self.delivery.directory);
        self.warn_about_loss(&format!(
            "the original `{path}` and possibly others are not kept, because {cause}"
        ));
        Ok(())
    }
}

/// Changes that the caller makes.
impl UndoRecorder {
    /// Logs a directory before the run first changes its time. An undo removes the temporary files in it.
    pub(in crate::files) fn before_staging(
        &mut self,
        tree: &mut FileTree,
        directory: &WorkspacePath,
    ) -> io::Result<()> {
        if self.trash.lock().logged_directories.contains(directory) {
            return Ok(());
        }
        if let Some(state) = DirectoryState::examine(tree, directory)? {
            self.append(&UndoRecord::Directory(state))?;
        }
        self.trash
            .lock()
            .logged_directories
            .insert(directory.clone());
        Ok(())
    }

    /// Returns the offset of the record.
    pub(in crate::files) fn before_new_directory(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        path: &WorkspacePath,
    ) -> io::Result<u64> {
        self.log_step(tree, task, path, DIRECTORY_CREATION)
    }

    /// The temporary file `staged` must stay until [`Self::after_write`], since an undo recognizes a half-written file
    /// by it.
    pub(in crate::files) fn before_append(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        path: &WorkspacePath,
        old: &FileStatus,
        staged: &WorkspacePath,
    ) -> io::Result<()> {
        let change = RecordedChange::Appended {
            old: *old,
            staged: staged.clone(),
        };
        self.log_step(tree, task, path, change).map(drop)
    }

    /// Copies the original to the trash. See [`Self::before_append`] for the temporary file.
    pub(in crate::files) fn before_overwrite(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        NewFile {
            staged,
            path,
            content,
        }: NewFile<'_>,
        old: ObsoleteFile,
    ) -> Result<(), KeepError> {
        let staged = Some(staged.clone());
        self.copy_original(
            tree,
            task,
            path,
            old,
            NewVersion::Overwritten { staged, content },
        )
    }

    /// Copies a file to the trash that something else than a temporary file will change. That is the case for a
    /// database that gets a task's journal, which even a query merges into it.
    pub(in crate::files) fn keep_snapshot(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        path: &WorkspacePath,
        old: ObsoleteFile,
    ) -> Result<(), KeepError> {
        let (staged, content) = (None, None);
        self.copy_original(
            tree,
            task,
            path,
            old,
            NewVersion::Overwritten { staged, content },
        )
    }

    /// Logs the state in which an append or an overwrite has left a file.
    pub(in crate::files) fn after_write(
        &mut self,
        tree: &mut FileTree,
        path: &WorkspacePath,
    ) -> io::Result<()> {
        let Some(status) = tree.status(path)? else {
            return Ok(());
        };
        let path = path.clone();
        self.append(&UndoRecord::Written { path, status }).map(drop)
    }

    /// Logs that a task has itself changed a shared directory, so that an undo can say so.
    pub(in crate::files) fn record_shared_change(
        &mut self,
        task: TaskResultId,
        path: &WorkspacePath,
        has_removed: bool,
    ) -> io::Result<()> {
        let change = Box::new(RecordedChange::Changed {
            old: Original::Shared {
                is_lost: has_removed,
            },
            new: NewVersion::Absent,
        });
        let path = path.clone();
        self.append(&UndoRecord::Step { task, path, change })
            .map(drop)
    }

    fn copy_original(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        path: &WorkspacePath,
        old: ObsoleteFile,
        new: NewVersion,
    ) -> Result<(), KeepError> {
        let status = old.status;
        let mut original = Original::NotKept(status);
        if let Some(at) = self.allot(task, path, old)? {
            match self.copy_to_trash(tree, path, &status, &at) {
                Ok(()) => original = Original::Copied { status, at },
                Err(error) if ConcurrentChangeError::is_in(&error) => {
                    return Err(KeepError::Change(error));
                }
                Err(error) => self.give_up(path, old, KeepError::Unusable(error))?,
            }
        }
        let change = RecordedChange::Changed { old: original, new };
        self.log_step(tree, task, path, change)
            .map(drop)
            .map_err(KeepError::Log)
    }

    /// Never replaces the complete copy of an interrupted step, which may be the only one by now.
    fn copy_to_trash(
        &mut self,
        tree: &mut FileTree,
        path: &WorkspacePath,
        status: &FileStatus,
        copy: &WorkspacePath,
    ) -> io::Result<()> {
        let mut source = tree.open(path, OFlags::RDONLY)?;
        // A copy gets its time last.
        let is_complete = |it: FileStatus| (it.len, it.modified) == (status.len, status.modified);
        if !tree.status(copy)?.is_some_and(is_complete) {
            if let Some(directory) = path.parent() {
                self.give_way(&directory, status.disk_bytes);
            }
            return tree.copy_to(&mut source, copy, status);
        }
        let copy = tree.open(copy, OFlags::RDONLY)?;
        match contains_at(&source, 0, &copy, status.len)? {
            true => copy.sync_all(),
            false => Err(io::Error::other(ConcurrentChangeError)),
        }
    }

    /// Logs a change that is about to be made, and returns the offset of its record.
    fn log_step(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        path: &WorkspacePath,
        change: RecordedChange,
    ) -> io::Result<u64> {
        self.log_parent(tree, path)?;
        let (path, change) = (path.clone(), Box::new(change));
        self.append(&UndoRecord::Step { task, path, change })
    }

    fn log_parent(&mut self, tree: &mut FileTree, path: &WorkspacePath) -> io::Result<()> {
        path.parent()
            .map_or(Ok(()), |it| self.before_staging(tree, &it))
    }

    /// Notes that a logged change has failed. An undo would otherwise take the file at its path for a later edit.
    fn withdraw(&self, offset: u64) {
        if let Some(log) = &self.trash.lock().log {
            let _an_undo_warns_at_worst = log.set_state(offset, RecordState::Undone);
        }
    }

    fn append(&mut self, record: &UndoRecord) -> io::Result<u64> {
        if let Some(CreatedDirectories { parent, paths }) = self.unlogged_destination.take() {
            let creations = paths.into_iter().map(|path| UndoRecord::Step {
                task: TaskResultId::CLIENT,
                path,
                change: Box::new(DIRECTORY_CREATION),
            });
            for record in parent
                .map(UndoRecord::Directory)
                .into_iter()
                .chain(creations)
            {
                self.append(&record)?;
            }
        }
        self.trash.lock().append(&self.delivery, record)
    }
}

const DIRECTORY_CREATION: RecordedChange = RecordedChange::Changed {
    old: Original::Absent,
    new: NewVersion::EmptyDirectory,
};

fn placed_version(tree: &mut FileTree, new: NewFile<'_>) -> io::Result<NewVersion> {
    Ok(NewVersion::Placed {
        status: tree.status(new.staged)?.ok_or(io::ErrorKind::NotFound)?,
        content: new.content,
    })
}

fn kept_original(
    ObsoleteFile { status, .. }: ObsoleteFile,
    kept: Option<WorkspacePath>,
) -> Original {
    kept.map_or(Original::NotKept(status), |at| Original::Kept {
        status,
        at,
    })
}

/// Whether `path` is a name of the file that has `status`.
fn is_link_to(tree: &mut FileTree, path: &WorkspacePath, status: &FileStatus) -> bool {
    tree.status(path)
        .is_ok_and(|it| it.is_some_and(|it| it.inode == status.inode))
}
