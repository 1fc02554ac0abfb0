//! Runs the command lines of `swarm run`, or a persistent worker, in a copy of the submitter's
//! directory.
//!
//! Creating a sandbox costs more than many commands do, and the tasks of a job trust each other. So
//! each slot keeps one sandbox per job, as a [`PersistentWorker`](super::PersistentWorker) whose
//! program is a `launcher` script. A job's own persistent worker keeps its sandbox across jobs, and
//! its files are updated in between.
//!
//! Invariants:
//! - A command line sees none of the files or processes of earlier tasks. A persistent worker keeps
//!   its processes and its scratch space.
//! - A task that used something that was not sent has no changes and no standard output.
//!
//! `run` drives a task, with `worker_task` for a persistent worker, using the other modules:
//! - `definition` holds what all slots share, and `sandbox` builds the bubblewrap command.
//! - `tree` creates and restores the files, through `root` and `packs`.
//! - `access_log`, `placeholders`, `modifications` and `open_files` observe the task.
//! - `in_place` replaces all of that for a task that runs in the submitter's own directory.
//! - `scan` finds its changes, and `archive` streams them. `checkpoints` does both while it runs.

mod access_log;
mod archive;
mod checkpoints;
mod command_variables;
mod definition;
mod in_place;
mod inotify;
mod launcher;
mod modifications;
mod open_files;
mod packs;
mod placeholders;
mod root;
mod run;
mod sandbox;
mod scan;
mod slot_numbers;
mod tree;
mod worker_task;

use std::io;
use std::path::PathBuf;

use swarm_protocol::Hash;
use swarm_protocol::workspace::{InvalidWorkspace, InvalidWorkspacePath, WorkspacePath};

use super::FileListTooLarge;

pub use self::access_log::LiveAccessLog;
pub use self::archive::ChangeArchive;
pub use self::definition::{WorkspaceDefinition, WorkspaceProgram};
pub use self::packs::PackIndex;
pub(super) use self::root::{EntryStatus, ExistingFileWrite, WorkspaceRoot, descriptor_path};
pub(super) use self::run::WorkspaceTaskRunner;
pub use self::sandbox::WORKER_DIRECTORY;
pub(super) use self::tree::WorkspaceState;

/// Returns the path of a blob on this node, after verifying its content.
pub type BlobLocator<'a> = dyn Fn(Hash) -> io::Result<PathBuf> + 'a;

/// Why a node cannot run a task in a workspace.
#[derive(Debug, thiserror::Error)]
pub enum WorkspaceError {
    #[error(transparent)]
    Invalid(#[from] InvalidWorkspace),
    #[error("`{0}` must be a directory on this node")]
    NotADirectory(WorkspacePath),
    #[error("the content of `{0}` does not have the declared size")]
    LengthMismatch(WorkspacePath),
    #[error("the command names `{0}`, which does not exist on this node")]
    MissingSystemFile(WorkspacePath),
    #[error(
        "`{0}` on this node differs from the submitting machine's; \
         check that the shared directory is mounted"
    )]
    SharedPathMismatch(WorkspacePath),
    #[error("the task needs your `{0}`, but the image has a directory of its own there")]
    HiddenByEnvironment(WorkspacePath),
    #[error("cannot watch the workspace; raise the sysctl fs.inotify.max_user_instances")]
    InotifyInstance(#[source] io::Error),
    #[error("cannot watch the workspace; raise the sysctl fs.inotify.max_user_watches")]
    InotifyWatches,
    #[error(
        "cannot tell which files the task has read; raise the sysctl fs.inotify.max_queued_events"
    )]
    InotifyOverflow,
    #[error("the sandbox did not start: {0}")]
    Startup(String),
    #[error("the task was cancelled")]
    Cancelled,
    #[error(transparent)]
    TooManyFiles(#[from] FileListTooLarge),
    /// A persistent worker has asked for a reset after replacing a directory with a mount point, or
    /// inotify has lost events.
    #[error("cannot revert the changes that the worker's startup has made to the workspace")]
    Irreversible,
    #[error("the task created a file whose path cannot be delivered")]
    OutputPath(#[source] InvalidWorkspacePath),
    #[error("cannot access the workspace's files")]
    Io(#[from] io::Error),
}
