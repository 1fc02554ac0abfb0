//! Ways in which a delivered result differs from what the task did.
//!
//! Problems are stored in the journal, so their paths are already formatted for the user.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A conflict or a refused change. The message does not name the task that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyProblem {
    pub(super) path: String,
    pub(super) kind: ProblemKind,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ProblemKind {
    /// The worker reported a change that is not allowed, so none of its changes were applied.
    Refused(Refusal),
    Conflict(ConflictCause, ConflictResolution),
    /// The task moved, linked or changed a file that is not available here.
    MissingOriginal {
        source: String,
    },
    /// A removal, or the move to the trash, failed with this message.
    NotRemoved(String),
    /// The directory was not removed, because the trash of its mount is in it.
    HoldsTrash,
    /// Moving a cache directory failed with this message.
    NotMoved(String),
    /// The task removed a file to which a local process writes, so none of its changes were applied.
    OpenForWriting,
    /// The task rewrote a file that a local process has locked, so none of its changes were applied.
    Locked,
    /// The task changed a database or its journal, without the current state of the other one, which
    /// has this path. None of the task's changes were applied.
    DatabaseChanged(String),
    /// The task has relied on a file that another task has changed.
    StaleRead,
    /// This many removals, starting with the path, were skipped because of another problem.
    RemovalsSkipped(usize),
    /// Something deleted the temporary file of an interrupted delivery.
    StagedFileLost,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ConflictCause {
    ChangedLocally,
    MissingLocally,
    UnknownLocalFile,
    /// The file was not sent, so it cannot be compared on another machine.
    Unverifiable,
    OtherTask,
    /// The task has relied on the content of a file to which another task has appended.
    UsedAsShared,
    NotADirectory,
    NotEmpty,
    TrashFailed,
    ReceivesResults,
    NotWritable,
    /// It is the journal of a database with a conflict.
    DatabaseStays,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ConflictResolution {
    KeptAs(String),
    AppendedBytesKeptAs(String),
    Recreated,
    NotRemoved,
    /// The file that was to take its place, which has this path.
    NotMoved(String),
    MetadataNotSet,
    NothingApplied,
}

/// Why a reported change is not allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(super) enum Refusal {
    #[error("the list of changes is not sorted, or has the path twice")]
    Unsorted,
    #[error("it is outside the working directory and not named in the command")]
    OutOfScope,
    #[error("it refers to a file that the task did not have")]
    UnknownEntry,
    #[error("its parent is not a directory of the task")]
    InvalidParent,
    #[error("its name, mode, time or link target is invalid")]
    Malformed,
    #[error("the task's result is incomplete")]
    DiscardedResult,
    #[error("its path in the destination would be too long or ambiguous")]
    Unmappable,
    #[error("it would remove or replace the directory that receives the results")]
    ReplacesDestination,
    #[error("it is one of git's hooks or its configuration, and the command does not name it")]
    #[serde(alias = "GitHook")]
    GitFile,
    #[error("it decides which files are sent, and the command does not name it")]
    IgnoreFile,
    #[error("later jobs would send a file under that name which stays on this machine now")]
    ExposesWithheldFile,
    #[error("a `.swarmignore` that applies to it is invalid or unreadable")]
    InvalidIgnoreFile,
    #[error("swarm keeps its trash, its journals, its cache or a node's data there")]
    ReservedPath,
    /// A reason in the journal of another release.
    #[error("another version of swarm has not allowed it")]
    #[serde(other)]
    Unknown,
}

impl ApplyProblem {
    /// The affected path, formatted for the user.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// The same problem, as the reason for leaving out a whole result.
    pub(super) fn with_nothing_applied(self) -> Self {
        let (path, cause) = match self.kind {
            ProblemKind::Conflict(cause, _) => (self.path, cause),
            ProblemKind::MissingOriginal { source } => (source, ConflictCause::ChangedLocally),
            ProblemKind::StaleRead => (self.path, ConflictCause::OtherTask),
            _ => return self,
        };
        Self {
            path,
            kind: ProblemKind::Conflict(cause, ConflictResolution::NothingApplied),
        }
    }

    /// Whether the user or another task has changed the same path.
    pub const fn is_conflict(&self) -> bool {
        matches!(
            self.kind,
            ProblemKind::Conflict(..)
                | ProblemKind::OpenForWriting
                | ProblemKind::Locked
                | ProblemKind::DatabaseChanged(_)
                | ProblemKind::StaleRead
        )
    }

    /// What the user can do about the problem.
    pub fn hint(&self) -> Option<String> {
        let hint = match &self.kind {
            ProblemKind::Refused(Refusal::Unmappable) => "attach on the submitting machine",
            ProblemKind::Refused(Refusal::ReplacesDestination) => {
                "use a command that leaves its working directory in place"
            }
            ProblemKind::Refused(Refusal::GitFile | Refusal::IgnoreFile) => {
                "if the change is intended, pass the path to the task as an argument"
            }
            ProblemKind::Refused(Refusal::InvalidIgnoreFile) => {
                "repair that file, and run the command again"
            }
            ProblemKind::Refused(Refusal::ExposesWithheldFile) => {
                "if that is intended, pass the file that is moved or linked to the task as an item"
            }
            ProblemKind::Refused(Refusal::ReservedPath) => "have the task use another name",
            ProblemKind::Refused(Refusal::Unknown) => "run the command again",
            ProblemKind::DatabaseChanged(_) => {
                "let a program open the database and close it, which merges its journal, and run the command again"
            }
            ProblemKind::OpenForWriting | ProblemKind::Locked => {
                "stop the program that uses the file and run the command again, or get the task's files with `swarm attach --to DIR`"
            }
            ProblemKind::Refused(_) => {
                "the node that ran the task is faulty or malicious; exclude it with `--where`"
            }
            ProblemKind::Conflict(ConflictCause::OtherTask | ConflictCause::UsedAsShared, _)
            | ProblemKind::StaleRead => {
                "give each task its own files, for example with `{}` or `{#}`, or use `-j1` or a shared directory; run `swarm undo` first, because other tasks' changes were applied"
            }
            ProblemKind::Conflict(_, ConflictResolution::NothingApplied) => {
                "run the command again, or get the task's files with `swarm attach --to DIR`"
            }
            ProblemKind::Conflict(_, ConflictResolution::KeptAs(_)) => {
                "compare the two versions and keep the one you want"
            }
            ProblemKind::Conflict(_, ConflictResolution::AppendedBytesKeptAs(_)) => {
                "append those bytes to the file yourself"
            }
            ProblemKind::Conflict(..) | ProblemKind::NotRemoved(_) | ProblemKind::NotMoved(_) => {
                "check the path, and make the change yourself if you still want it"
            }
            ProblemKind::HoldsTrash => {
                "once you no longer need to undo any run, run `swarm prune --trash`, and remove it"
            }
            ProblemKind::MissingOriginal { .. } => {
                "attach on the submitting machine, or restore the file and run the command again"
            }
            ProblemKind::StagedFileLost => "run `swarm attach --to DIR` to get the file again",
            ProblemKind::RemovalsSkipped(_) => return None,
        };
        Some(hint.to_owned())
    }
}

impl fmt::Display for ApplyProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = &self.path;
        match &self.kind {
            ProblemKind::Refused(refusal) => write!(
                f,
                "the change to `{path}` was refused, and with it all of the task's: {refusal}"
            ),
            ProblemKind::Conflict(cause, resolution) => {
                write!(f, "conflict: `{path}` {cause}; {resolution}")
            }
            ProblemKind::MissingOriginal { source } => write!(
                f,
                "`{path}` was not delivered, because the submitted `{source}` is not available here"
            ),
            ProblemKind::NotRemoved(cause) => write!(f, "cannot remove `{path}`: {cause}"),
            ProblemKind::HoldsTrash => write!(
                f,
                "cannot remove `{path}`: it holds swarm's trash, without which `swarm undo` cannot restore your files"
            ),
            ProblemKind::NotMoved(cause) => write!(f, "cannot move `{path}`: {cause}"),
            ProblemKind::OpenForWriting => write!(
                f,
                "conflict: the task removed `{path}`, which a program here has open for writing; none of its changes were applied"
            ),
            ProblemKind::Locked => write!(
                f,
                "conflict: the task changed `{path}`, which a program here has locked; none of its changes were applied"
            ),
            ProblemKind::DatabaseChanged(companion) => write!(
                f,
                "conflict: the task changed `{path}` without the current `{companion}`, which would corrupt a database; none of its changes were applied"
            ),
            ProblemKind::StaleRead => write!(
                f,
                "conflict: the task used `{path}` without seeing what another task did to it"
            ),
            ProblemKind::RemovalsSkipped(1) => {
                write!(f, "`{path}` was kept, although the task removed it")
            }
            ProblemKind::RemovalsSkipped(count) => write!(
                f,
                "{count} paths that the task removed were kept, including `{path}`"
            ),
            ProblemKind::StagedFileLost => write!(
                f,
                "the task's `{path}` was moved or deleted while the delivery was interrupted"
            ),
        }
    }
}

impl fmt::Display for ConflictCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ChangedLocally => "has changed since the job was submitted",
            Self::MissingLocally => "no longer exists here",
            Self::UnknownLocalFile => "exists here, but the task did not have it",
            Self::Unverifiable => "was not sent, so it may differ from the submitter's",
            Self::OtherTask => "was also changed by another task",
            Self::UsedAsShared => "has grown, but the task read it without seeing that",
            Self::NotADirectory => "is not a directory here",
            Self::NotEmpty => "contains files that the task did not have",
            Self::DatabaseStays => "belongs to a database that was not replaced",
            Self::TrashFailed => {
                "cannot be kept in the trash, and may have content that was not sent"
            }
            Self::NotWritable => "cannot be opened for writing",
            Self::ReceivesResults => "receives the results",
        })
    }
}

impl fmt::Display for ConflictResolution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::KeptAs(path) => write!(f, "the task's version is `{path}`"),
            Self::AppendedBytesKeptAs(path) => write!(f, "what the task appended is in `{path}`"),
            Self::NothingApplied => f.write_str(
                "none of the task's changes were applied, because it also renames files or changes a database",
            ),
            Self::Recreated => f.write_str("it was created again"),
            Self::NotRemoved => f.write_str("it was not removed"),
            Self::NotMoved(source) => write!(f, "`{source}` was not moved there"),
            Self::MetadataNotSet => f.write_str("its mode and time were not changed"),
        }
    }
}
