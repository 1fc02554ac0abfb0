//! Reads the changes in the undo logs of release 0.2.0.
//!
//! That release logged a move as two records: the placement of an inode at its new path, and the removal or
//! replacement of its former path. Whichever came second stands for the rename.

use std::collections::HashMap;

use serde::Deserialize;
use swarm_protocol::Hash;
use swarm_protocol::workspace::{FileTime, WorkspacePath};

use super::log::{LogEntry, NewVersion, Original, RecordedChange, TaskResultId, UndoRecord};
use crate::files::attributes::FileAttributes;
use crate::files::tree::{FileStatus, LocalFileKind};

#[derive(Clone, Debug, Deserialize)]
pub(in crate::files) enum LegacyChange {
    Placed {
        new: FileStatus,
        old: Option<LegacyOriginal>,
        content: Option<Hash>,
    },
    Removed(LegacyOriginal),
    RemovedShared,
    ChangedShared,
    CreatedDirectory,
    RemovedDirectory {
        mode: u32,
        attributes: Option<FileAttributes>,
    },
    MovedDirectory {
        from: WorkspacePath,
        inode: u64,
    },
    Appended {
        old: FileStatus,
        staged: WorkspacePath,
    },
    Overwritten {
        old: LegacyOriginal,
        staged: WorkspacePath,
        content: Option<Hash>,
    },
    Journaled(LegacyOriginal),
    Metadata {
        old: FileStatus,
        mode: Option<u32>,
        modified: Option<FileTime>,
    },
}

#[derive(Clone, Debug, Deserialize)]
pub(in crate::files) struct LegacyOriginal {
    status: FileStatus,
    fate: LegacyFate,
}

#[derive(Clone, Debug, Deserialize)]
enum LegacyFate {
    Kept(WorkspacePath),
    /// By way of this temporary link.
    Moved(WorkspacePath),
    #[serde(alias = "LeftInPlace")]
    NotKept,
}

/// Converts the changes of one log, in their order.
pub(in crate::files) struct LegacyConverter {
    /// The files that tasks have moved, by their inodes.
    moves: HashMap<(TaskResultId, u64), MoveProgress>,
}

#[derive(Clone)]
enum MoveProgress {
    NotBegun,
    /// The file has lost its former path, and has this temporary link.
    InTransit(WorkspacePath),
    /// The file is about to get this path.
    Placed(WorkspacePath),
}

impl LegacyConverter {
    pub(in crate::files) fn new(entries: &[LogEntry]) -> Self {
        let moved_inode = |entry: &LogEntry| {
            let UndoRecord::Change { task, change, .. } = &entry.record else {
                return None;
            };
            let (LegacyChange::Removed(old) | LegacyChange::Placed { old: Some(old), .. }) =
                &**change
            else {
                return None;
            };
            matches!(old.fate, LegacyFate::Moved(_)).then_some((*task, old.status.inode))
        };
        let inodes = entries.iter().filter_map(moved_inode);
        Self {
            moves: inodes.map(|it| (it, MoveProgress::NotBegun)).collect(),
        }
    }

    /// Returns the steps for one change at `path`.
    pub(in crate::files) fn convert(
        &mut self,
        task: TaskResultId,
        path: &WorkspacePath,
        change: LegacyChange,
    ) -> Vec<RecordedChange> {
        let changed = |old, new| RecordedChange::Changed { old, new };
        let overwritten = |old: LegacyOriginal, staged, content| {
            let status = old.status;
            let old = match old.fate {
                LegacyFate::Kept(at) => Original::Copied { status, at },
                _ => Original::NotKept(status),
            };
            changed(old, NewVersion::Overwritten { staged, content })
        };
        let shared = |is_lost| changed(Original::Shared { is_lost }, NewVersion::Absent);
        vec![match change {
            LegacyChange::Placed { new, old, content } => {
                let old = old.map_or(Original::Absent, |old| self.convert_original(task, old));
                return self.convert_placement(task, path, old, new, content);
            }
            LegacyChange::Removed(old) => {
                changed(self.convert_original(task, old), NewVersion::Absent)
            }
            LegacyChange::RemovedShared => shared(true),
            LegacyChange::ChangedShared => shared(false),
            LegacyChange::CreatedDirectory => changed(Original::Absent, NewVersion::EmptyDirectory),
            LegacyChange::RemovedDirectory { mode, attributes } => changed(
                Original::EmptyDirectory { mode, attributes },
                NewVersion::Absent,
            ),
            LegacyChange::MovedDirectory { from, inode } => RecordedChange::Moved {
                from,
                status: directory_status(inode),
            },
            LegacyChange::Appended { old, staged } => RecordedChange::Appended { old, staged },
            LegacyChange::Overwritten {
                old,
                staged,
                content,
            } => overwritten(old, Some(staged), content),
            LegacyChange::Journaled(old) => overwritten(old, None, None),
            LegacyChange::Metadata {
                old,
                mode,
                modified,
            } => RecordedChange::Metadata {
                old,
                mode,
                modified,
            },
        }]
    }

    fn convert_original(&mut self, task: TaskResultId, old: LegacyOriginal) -> Original {
        let status = old.status;
        let at = match old.fate {
            LegacyFate::NotKept => return Original::NotKept(status),
            LegacyFate::Kept(at) => at,
            LegacyFate::Moved(link) => match self.moves.get(&(task, status.inode)) {
                Some(MoveProgress::Placed(path)) => path.clone(),
                _ => {
                    let progress = MoveProgress::InTransit(link.clone());
                    self.moves.insert((task, status.inode), progress);
                    link
                }
            },
        };
        Original::Kept { status, at }
    }

    fn convert_placement(
        &mut self,
        task: TaskResultId,
        path: &WorkspacePath,
        old: Original,
        status: FileStatus,
        content: Option<Hash>,
    ) -> Vec<RecordedChange> {
        let key = (task, status.inode);
        let arrival = match self.moves.get(&key).filter(|_| content.is_none()).cloned() {
            Some(MoveProgress::InTransit(from)) => Some(RecordedChange::Moved { from, status }),
            Some(MoveProgress::NotBegun) => None,
            // A resumed delivery has logged it again.
            Some(MoveProgress::Placed(first)) if first == *path => None,
            Some(MoveProgress::Placed(_)) | None => {
                let new = NewVersion::Placed { status, content };
                return vec![RecordedChange::Changed { old, new }];
            }
        };
        self.moves.insert(key, MoveProgress::Placed(path.clone()));
        let new = NewVersion::Absent;
        let removal =
            (!matches!(old, Original::Absent)).then_some(RecordedChange::Changed { old, new });
        removal.into_iter().chain(arrival).collect()
    }
}

/// An undo recognizes a moved directory by its inode alone.
fn directory_status(inode: u64) -> FileStatus {
    FileStatus {
        kind: LocalFileKind::Directory,
        inode,
        len: 0,
        modified: FileTime::default(),
        mode: 0,
        links: 1,
        disk_bytes: 0,
        owner: None,
    }
}
