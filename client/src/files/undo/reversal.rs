//! Decides how one step is reversed, by comparing its path with what the log says.
//!
//! A path is in one of three states:
//! - as before the step, which was never made or has been undone. Nothing is to do;
//! - as the step has left it, also if the delivery or an undo was interrupted. The step is reversed;
//! - changed since. It is left alone, unless the undo is forced.

use std::collections::HashSet;
use std::io;

use swarm_protocol::Hash;
use swarm_protocol::workspace::{FileTime, WorkspacePath};
use swarm_workspace::selector::is_reserved_name;

use super::operations::UndoOperation;
use super::steps::{LoggedStep, is_in_trash};
use super::view::{FileView, ViewedFile};
use crate::files::attributes::FileAttributes;
use crate::files::trash::log::{NewVersion, Original, RecordState, RecordedChange};
use crate::files::tree::{FileStatus, LocalFileKind};

/// Why a step is not reversed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SkipReason {
    /// The file at this path is not as the run has left it.
    Changed(WorkspacePath),
    /// Nothing is at this path, where the run has left a file or a directory.
    Missing(WorkspacePath),
    NotInTrash,
    InSharedDirectory,
    OpenForWriting,
    /// It goes only together with a step at this path, which is not reversed.
    DependsOn(WorkspacePath),
    /// The original at this path cannot return, and the step may have all that is left of it.
    MayBeLastCopy(WorkspacePath),
    /// It has created a directory that other files still need.
    NotEmpty,
    Failed(String),
}

/// Chooses the operations that reverse one step.
pub(super) struct StepReverser<'a> {
    pub step: &'a LoggedStep,
    pub view: &'a mut FileView,
    pub is_forced: bool,
    /// The offsets of the steps whose files have been hashed and found intact.
    pub verified: &'a mut HashSet<u64>,
}

pub(super) type Reversal = Result<Vec<UndoOperation>, SkipReason>;

impl From<io::Error> for SkipReason {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

impl StepReverser<'_> {
    pub(super) fn reverse(mut self) -> Reversal {
        let current = self.view.get(&self.step.path)?;
        match &self.step.change {
            RecordedChange::Changed { old, new } => self.reverse_change(current, old, new),
            RecordedChange::Moved { from, status } => self.move_back(current, from, status),
            RecordedChange::Appended { old, staged } => self.cut_off(current, old, staged),
            RecordedChange::Metadata {
                old,
                mode,
                modified,
            } => self.reset_metadata(current, old, *mode, *modified),
        }
    }

    fn reverse_change(
        &mut self,
        current: Option<ViewedFile>,
        old: &Original,
        new: &NewVersion,
    ) -> Reversal {
        match old {
            Original::Absent if matches!(new, NewVersion::EmptyDirectory) => {
                self.remove_directory(current)
            }
            Original::Absent => self.vacate(current, new),
            Original::Kept { status, at } => self.bring_back(current, new, status, at),
            Original::Copied { status, at } => self.copy_back(current, new, status, at),
            Original::EmptyDirectory { mode, attributes } => {
                self.create_directory(current, *mode, attributes.clone())
            }
            Original::NotKept(status) => self.accept_if_untouched(current, status),
            Original::Shared { .. } => Err(SkipReason::InSharedDirectory),
        }
    }

    /// Takes away whatever is at the step's path, if that is the `new` version.
    fn vacate(&mut self, current: Option<ViewedFile>, new: &NewVersion) -> Reversal {
        let Some(current) = current else {
            return Ok(Vec::new());
        };
        let is_as_left = self.is_as_left(&current, new);
        self.check_may_change(&current, is_as_left)?;
        Ok(vec![displace(&self.step.path, current.status)])
    }

    fn bring_back(
        &mut self,
        current: Option<ViewedFile>,
        new: &NewVersion,
        old: &FileStatus,
        at: &WorkspacePath,
    ) -> Reversal {
        let kept = self.view.get(at)?.map(|it| it.status);
        if let Some(current) = current.as_ref().filter(|it| is_same_file(&it.status, old)) {
            return Ok(remove_second_name(at, kept, &current.status));
        }
        let kept = match kept {
            Some(kept) if is_in_trash(at) || self.is_forced || is_alike(&kept, old) => kept,
            Some(_) => return Err(SkipReason::Changed(at.clone())),
            None if is_in_trash(at) => return Err(SkipReason::NotInTrash),
            None => return Err(SkipReason::Missing(at.clone())),
        };
        let mut operations = self.vacate(current, new)?;
        operations.push(self.rename(at, kept, &self.step.path)?);
        Ok(operations)
    }

    fn copy_back(
        &mut self,
        current: Option<ViewedFile>,
        new: &NewVersion,
        old: &FileStatus,
        copy: &WorkspacePath,
    ) -> Reversal {
        let Some(kept) = self.view.get(copy)? else {
            return self.accept_if_untouched(current, old);
        };
        let path = &self.step.path;
        let mut operations = match current {
            Some(current) if current.status.kind == LocalFileKind::Regular => {
                let is_started = self.step.state == RecordState::Started;
                // A task may keep a file's size and time.
                let is_alike = is_alike(&current.status, old);
                let is_start_of_original =
                    (is_alike || is_started) && self.view.ends_with_start_of(&current, 0, copy);
                let is_as_left = is_start_of_original || self.is_as_left(&current, new);
                if is_alike && is_start_of_original {
                    if self.step.staged().is_none() && !is_started {
                        return Ok(Vec::new());
                    }
                    Vec::new()
                } else {
                    self.check_may_change(&current, is_as_left)?;
                    let (path, status, copy) = (path.clone(), current.status, copy.clone());
                    vec![UndoOperation::Rewrite { path, status, copy }]
                }
            }
            other => {
                let mut operations = self.vacate(other, new)?;
                operations.push(self.rename(copy, kept.status, path)?);
                operations
            }
        };
        operations.push(self.set_metadata(Some(old.mode), Some(old.modified)));
        Ok(operations)
    }

    /// For a step whose original is not in the trash.
    fn accept_if_untouched(&self, current: Option<ViewedFile>, old: &FileStatus) -> Reversal {
        match current.is_some_and(|it| is_same_file(&it.status, old)) && self.step.written.is_none()
        {
            true => Ok(Vec::new()),
            false => Err(SkipReason::NotInTrash),
        }
    }

    fn move_back(
        &mut self,
        current: Option<ViewedFile>,
        from: &WorkspacePath,
        moved: &FileStatus,
    ) -> Reversal {
        let path = &self.step.path;
        let occupant = self.view.get(from)?;
        if let Some(occupant) = occupant
            .as_ref()
            .filter(|it| is_same_file(&it.status, moved))
        {
            return Ok(remove_second_name(
                path,
                current.map(|it| it.status),
                &occupant.status,
            ));
        }
        let current = current.ok_or_else(|| SkipReason::Missing(path.clone()))?;
        if !self.is_forced && !is_alike(&current.status, moved) {
            return Err(SkipReason::Changed(path.clone()));
        }
        let mut operations = Vec::new();
        if let Some(occupant) = occupant {
            if !self.is_forced {
                return Err(SkipReason::Changed(from.clone()));
            }
            self.check_may_change(&occupant, true)?;
            operations.push(displace(from, occupant.status));
        }
        operations.push(self.rename(path, current.status, from)?);
        Ok(operations)
    }

    fn cut_off(
        &mut self,
        current: Option<ViewedFile>,
        old: &FileStatus,
        staged: &WorkspacePath,
    ) -> Reversal {
        let path = self.step.path.clone();
        let current = current.ok_or_else(|| SkipReason::Missing(path.clone()))?;
        let (status, len) = (current.status, old.len);
        if is_alike(&status, old) {
            return Ok(Vec::new());
        }
        let is_as_left = match self.step.written {
            _ if self.step.state == RecordState::Started && status.len == len => true,
            Some(written) => is_alike(&status, &written),
            None => self.view.ends_with_start_of(&current, len, staged),
        };
        // In another file, the former length means nothing.
        if !is_as_left && (status.inode != old.inode || status.len < len) {
            return Err(SkipReason::Changed(path));
        }
        self.check_may_change(&current, is_as_left)?;
        Ok(vec![
            UndoOperation::Truncate { path, status, len },
            // An edit may have changed the first part too.
            self.set_metadata(None, is_as_left.then_some(old.modified)),
        ])
    }

    fn reset_metadata(
        &self,
        current: Option<ViewedFile>,
        old: &FileStatus,
        mode: Option<u32>,
        modified: Option<FileTime>,
    ) -> Reversal {
        let Some(ViewedFile { status, .. }) = current else {
            return Ok(Vec::new());
        };
        // Directories get their times when all their entries are back.
        let has_same_content = status.is_directory()
            || (status.len == old.len
                && [Some(old.modified), modified].contains(&Some(status.modified)));
        let has_same_mode = mode.is_none_or(|mode| [old.mode, mode].contains(&status.mode));
        if status.kind != old.kind || !(self.is_forced || (has_same_content && has_same_mode)) {
            return Err(SkipReason::Changed(self.step.path.clone()));
        }
        let modified = modified.filter(|_| has_same_content && !status.is_directory());
        Ok(vec![self.set_metadata(
            mode.and(Some(old.mode)),
            modified.and(Some(old.modified)),
        )])
    }

    fn remove_directory(&mut self, current: Option<ViewedFile>) -> Reversal {
        let path = self.step.path.clone();
        let Some(directory) = current.filter(|it| it.status.is_directory()) else {
            return Ok(Vec::new());
        };
        let entries = self.view.list(&path, &directory)?;
        if !entries
            .iter()
            .all(|(it, status)| is_temporary(it) && !status.is_directory())
        {
            return Err(SkipReason::NotEmpty);
        }
        let temporary_files = entries.iter().map(|(it, status)| displace(it, *status));
        Ok(temporary_files
            .chain([UndoOperation::RemoveDirectory { path }])
            .collect())
    }

    fn create_directory(
        &mut self,
        current: Option<ViewedFile>,
        mode: u32,
        attributes: Option<FileAttributes>,
    ) -> Reversal {
        let mut operations = match current {
            Some(current) if current.status.is_directory() => match self.step.state {
                RecordState::Started => Vec::new(),
                _ => return Ok(Vec::new()),
            },
            other => self.vacate(other, &NewVersion::Absent)?,
        };
        let path = self.step.path.clone();
        self.check_has_parent(&path)?;
        operations.push(UndoOperation::CreateDirectory {
            path,
            mode,
            attributes,
        });
        Ok(operations)
    }

    fn is_as_left(&mut self, current: &ViewedFile, new: &NewVersion) -> bool {
        let (left, content) = match (new, self.step.written) {
            (NewVersion::Placed { status, content }, _) => (*status, content),
            (NewVersion::Overwritten { content, .. }, Some(written)) => (written, content),
            (
                NewVersion::Overwritten {
                    staged: Some(staged),
                    ..
                },
                None,
            ) => {
                return self.view.ends_with_start_of(current, 0, staged);
            }
            _ => return false,
        };
        // An interrupted undo may have made the file writable.
        let has_same_mode =
            current.status.mode == left.mode || self.step.state == RecordState::Started;
        is_alike(&current.status, &left)
            && has_same_mode
            && content.is_none_or(|it| self.has_content(current, it))
    }

    /// Some editors keep a file's time. One that cannot be read passes.
    fn has_content(&mut self, current: &ViewedFile, content: Hash) -> bool {
        let offset = self.step.offset;
        let is_intact = self.verified.contains(&offset)
            || self.view.hash(current).is_none_or(|it| it == content);
        self.verified.extend(is_intact.then_some(offset));
        is_intact
    }

    fn check_may_change(
        &mut self,
        current: &ViewedFile,
        is_as_left: bool,
    ) -> Result<(), SkipReason> {
        // The program's next writes would go to the trash, or into the original.
        if self.view.is_open_for_writing(current) {
            return Err(SkipReason::OpenForWriting);
        }
        match is_as_left || self.is_forced {
            true => Ok(()),
            false => Err(SkipReason::Changed(self.step.path.clone())),
        }
    }

    fn check_has_parent(&mut self, path: &WorkspacePath) -> Result<(), SkipReason> {
        let parent = path.parent().unwrap_or_else(WorkspacePath::root);
        match self.view.get(&parent)? {
            Some(it) if it.status.is_directory() => Ok(()),
            _ => Err(SkipReason::Missing(parent)),
        }
    }

    fn rename(
        &mut self,
        from: &WorkspacePath,
        status: FileStatus,
        to: &WorkspacePath,
    ) -> Result<UndoOperation, SkipReason> {
        self.check_has_parent(to)?;
        let (from, to) = (from.clone(), to.clone());
        Ok(UndoOperation::Rename { from, status, to })
    }

    fn set_metadata(&self, mode: Option<u32>, modified: Option<FileTime>) -> UndoOperation {
        let path = self.step.path.clone();
        UndoOperation::SetMetadata {
            path,
            mode,
            modified,
        }
    }
}

pub(super) fn displace(path: &WorkspacePath, status: FileStatus) -> UndoOperation {
    let path = path.clone();
    UndoOperation::Displace { path, status }
}

/// Whether a path has the name of one of swarm's temporary files.
pub(super) fn is_temporary(path: &WorkspacePath) -> bool {
    path.file_name().is_some_and(is_reserved_name)
}

/// An interrupted step may have given an `original` that is still in place a second name at `path`.
fn remove_second_name(
    path: &WorkspacePath,
    status: Option<FileStatus>,
    original: &FileStatus,
) -> Vec<UndoOperation> {
    let link = status.filter(|it| it.inode == original.inode && !it.is_directory());
    Vec::from_iter(link.map(|it| displace(path, it)))
}

/// Whether nothing has been written to a file. Some file systems do not keep its inode number from one mount to the
/// next, and the size and time of a directory say nothing about the files below it.
fn is_alike(current: &FileStatus, logged: &FileStatus) -> bool {
    current.kind == logged.kind
        && (current.is_directory()
            || (current.len, current.modified) == (logged.len, logged.modified))
}

fn is_same_file(current: &FileStatus, logged: &FileStatus) -> bool {
    current.inode == logged.inode && is_alike(current, logged)
}
