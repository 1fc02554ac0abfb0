//! The steps of a run, as an undo reads them from its log.

use std::collections::HashMap;

use swarm_protocol::workspace::{FileTime, WorkspacePath, is_trash_name};

use crate::files::trash::TaskResultId;
use crate::files::trash::legacy::LegacyConverter;
use crate::files::trash::log::{
    LogEntry, NewVersion, Original, RecordState, RecordedChange, UndoRecord,
};
use crate::files::tree::FileStatus;

/// One change that a delivery has logged, and may or may not have made.
#[derive(Debug)]
pub(super) struct LoggedStep {
    /// The place of its record. One record of release 0.2.0 may have two steps.
    pub offset: u64,
    pub state: RecordState,
    pub task: TaskResultId,
    pub path: WorkspacePath,
    pub change: RecordedChange,
    /// The file after an append or an overwrite, if that was completed.
    pub written: Option<FileStatus>,
    /// When its delivery began.
    pub started_at: Option<FileTime>,
}

/// Returns the steps in the order in which they were logged.
pub(super) fn read_steps(entries: &[LogEntry]) -> Vec<LoggedStep> {
    let mut converter = LegacyConverter::new(entries);
    let mut steps: Vec<LoggedStep> = Vec::new();
    let mut unfinished_writes = HashMap::<_, usize>::new();
    let mut started_at = None;
    for entry in entries {
        let (task, path, changes) = match &entry.record {
            UndoRecord::Step { task, path, change } => (*task, path, vec![(**change).clone()]),
            UndoRecord::Change { task, path, change } => (
                *task,
                path,
                converter.convert(*task, path, (**change).clone()),
            ),
            UndoRecord::Written { path, status } => {
                if let Some(index) = unfinished_writes.remove(path) {
                    steps[index].written = Some(*status);
                }
                continue;
            }
            UndoRecord::Delivery(delivery) => {
                started_at = delivery.started_at;
                continue;
            }
            UndoRecord::Directory(_) | UndoRecord::Obsolete(_) => continue,
        };
        for change in changes {
            if let RecordedChange::Appended { .. }
            | RecordedChange::Changed {
                new: NewVersion::Overwritten { .. },
                ..
            } = change
            {
                unfinished_writes.insert(path, steps.len());
            }
            steps.push(LoggedStep {
                offset: entry.offset,
                state: entry.state,
                task,
                path: path.clone(),
                change,
                written: None,
                started_at,
            });
        }
    }
    steps
}

impl LoggedStep {
    pub(super) fn is_pending(&self) -> bool {
        self.state != RecordState::Undone
    }

    /// Its path, and the other path of a move.
    pub(super) fn paths(&self) -> impl Iterator<Item = &WorkspacePath> {
        let other = match &self.change {
            RecordedChange::Moved { from, .. } => Some(from),
            RecordedChange::Changed {
                old: Original::Kept { at, .. },
                ..
            } => Some(at),
            _ => None,
        };
        std::iter::once(&self.path).chain(other.filter(|it| !is_in_trash(it)))
    }

    /// Where the trash has, or has had, what the step has taken away.
    pub(super) fn original_in_trash(&self) -> Option<&WorkspacePath> {
        match &self.change {
            RecordedChange::Changed {
                old: Original::Kept { at, .. } | Original::Copied { at, .. },
                ..
            } => Some(at).filter(|it| is_in_trash(it)),
            _ => None,
        }
    }

    /// The temporary file by which a half-written file is recognized.
    pub(super) const fn staged(&self) -> Option<&WorkspacePath> {
        match &self.change {
            RecordedChange::Appended { staged, .. } => Some(staged),
            RecordedChange::Changed {
                new: NewVersion::Overwritten { staged, .. },
                ..
            } => staged.as_ref(),
            _ => None,
        }
    }

    /// Whether it takes content of the user away from its path.
    pub(super) const fn has_original(&self) -> bool {
        match &self.change {
            RecordedChange::Changed { old, .. } => !matches!(
                old,
                Original::Absent
                    | Original::EmptyDirectory { .. }
                    | Original::Shared { is_lost: false }
            ),
            RecordedChange::Moved { .. } => true,
            RecordedChange::Appended { .. } | RecordedChange::Metadata { .. } => false,
        }
    }

    /// Whether it only adds content, which may have been made from an original.
    pub(super) const fn is_addition(&self) -> bool {
        matches!(
            self.change,
            RecordedChange::Appended { .. }
                | RecordedChange::Changed {
                    old: Original::Absent,
                    new: NewVersion::Placed { .. }
                }
        )
    }
}

pub(super) fn is_in_trash(path: &WorkspacePath) -> bool {
    path.components().any(is_trash_name)
}
