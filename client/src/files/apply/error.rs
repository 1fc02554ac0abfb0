//! Errors that keep a result from being applied. Conflicts are not errors: see `problem`.

use std::io;
use std::path::PathBuf;

use swarm_protocol::workspace::WorkspacePath;

/// Why a result was not applied. It can be applied later.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error("another process is already delivering this job's results")]
    Locked { journal: PathBuf },
    #[error("the job's changes were undone, so they are not applied again")]
    Undone,
    #[error("cannot write the undo log in the state directory")]
    UndoLog(#[source] io::Error),
    #[error("cannot use the delivery journal `{}`", path.display())]
    Journal { path: PathBuf, source: io::Error },
    #[error("cannot deliver to `{}`", path.display())]
    Destination { path: PathBuf, source: io::Error },
    #[error("cannot read the task's changes")]
    ReadArchive(#[source] io::Error),
    #[error("the size of the task's change archive does not match its list of files")]
    ArchiveLength,
    #[error("cannot deliver `{path}`")]
    File {
        path: WorkspacePath,
        source: io::Error,
    },
    #[error("the database journal `{journal}` has changed while the delivery was interrupted")]
    DatabaseInUse { journal: WorkspacePath },
    #[error("cannot write the task's files to disk")]
    Sync(#[source] io::Error),
}

impl ApplyError {
    /// What the user can do about the error.
    pub fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Locked { .. } => "wait for the other `swarm run` or `swarm attach`, or stop it",
            Self::Undone => "add `--redo` to `swarm attach` to apply them anyway",
            Self::DatabaseInUse { .. } => {
                "let a program open the database and close it, which merges its journal, and run `swarm attach`"
            }
            Self::ReadArchive(_) => "run `swarm attach` to try again",
            Self::ArchiveLength => "the node that ran the task is faulty; run the command again",
            Self::Journal { source, .. }
            | Self::Destination { source, .. }
            | Self::File { source, .. }
            | Self::UndoLog(source)
            | Self::Sync(source) => match source.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    "free some disk space, then run `swarm attach` to deliver the rest"
                }
                _ => "fix the cause and run `swarm attach`, or deliver elsewhere with `--to DIR`",
            },
        };
        Some(hint.to_owned())
    }

    /// Returns a function that attributes an I/O error to `path`.
    pub(super) fn at(path: &WorkspacePath) -> impl Fn(io::Error) -> Self + '_ {
        |source| Self::File {
            path: path.clone(),
            source,
        }
    }
}

/// Copies an error that affects several tasks.
pub(super) fn duplicate(error: &io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(code) => io::Error::from_raw_os_error(code),
        None => io::Error::new(error.kind(), error.to_string()),
    }
}
