//! Checkpoints of a running command: snapshots of its files and output, from which it can be
//! restarted on any machine.
//!
//! Invariants:
//! - A snapshot is taken while no process of the command runs, so it is a state in which the command
//!   could have been killed.
//! - A command that has done something which invalidates its result gets no snapshot, since a
//!   restart would hide that.
//!
//! `trigger` decides when to take a snapshot, `directories` finds the changes of a one-shot command,
//! and `snapshot` writes and restores them. A workspace finds its changes itself.
//!
//! Snapshots of memory, as with CRIU, need root and do not move between unlike machines. A snapshot
//! has everything that the task has written, and not only the named path, or a restarted task would
//! lose what it has appended so far. Each one is a full copy.

mod directories;
mod options;
mod snapshot;
mod trigger;

use std::fs::File;
use std::io::{self};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_protocol::workspace::WorkspacePath;
use swarm_protocol::{AttemptStatus, format_size};

pub(super) use self::directories::AttemptDirectoryChanges;
pub use self::options::{CheckpointOptions, CheckpointStore};
pub(super) use self::snapshot::SnapshotReader;
use self::trigger::CheckpointTrigger;
use super::processes::{SandboxProcesses, poll_readable};
use super::suspension::is_suspended;
use super::{ChangeArchive, usage};

/// How often the checkpoint path is examined.
pub(super) const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the processes may take to freeze, and their output to be captured. After that they are
/// thawed, and the snapshot is tried again later.
const SETTLE_TIME_MAX: Duration = Duration::from_secs(2);
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Why a snapshot cannot be taken.
#[derive(Debug, thiserror::Error)]
pub(super) enum SnapshotError {
    #[error("the checkpoint takes {}, but `checkpoint.max_size` is {}", format_size(*.len), format_size(*.len_max))]
    TooLarge { len: u64, len_max: u64 },
    #[error("the task has used something that it was not given")]
    InvalidResult,
    #[error(transparent)]
    Workspace(#[from] super::WorkspaceError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Stores one archive for each of a command's writable directories.
pub(super) type SaveChanges<'a> = dyn FnMut(Vec<ChangeArchive>) -> Result<(), SnapshotError> + 'a;

/// Finds what a command has changed since it started.
pub(super) trait SnapshotSource: Sync {
    /// Passes the changes to `save`. No process of the command runs meanwhile.
    fn save_changes(&self, save: &mut SaveChanges<'_>) -> Result<(), SnapshotError>;
}

/// Takes the checkpoints of one attempt.
pub(super) struct Checkpointer {
    options: CheckpointOptions,
    trigger: Mutex<CheckpointTrigger>,
    /// The capture files of standard output and standard error.
    output: [Arc<File>; 2],
    /// Whether each of them was truncated. Locked while output is copied to them.
    pub(super) truncated: Mutex<[bool; 2]>,
}

/// A checkpointer with the files that it saves.
#[derive(Clone, Copy)]
pub(super) struct AttemptCheckpointing<'a> {
    pub(super) checkpointer: &'a Checkpointer,
    pub(super) source: &'a dyn SnapshotSource,
}

/// A running command, as far as a snapshot concerns it.
pub(super) struct RunningCommand<'a> {
    pub(super) processes: &'a SandboxProcesses,
    pub(super) output_pipes: &'a [File; 2],
    /// Whether its node is paused.
    pub(super) is_paused: bool,
}

impl Checkpointer {
    /// Creates a checkpointer for a command that has not started. Its working directory is below
    /// the host directory `root`.
    pub(super) fn new(
        options: &CheckpointOptions,
        root: &Path,
        working_directory: &WorkspacePath,
        output: &[Arc<File>; 2],
        truncated: [bool; 2],
    ) -> Self {
        let below = options
            .path
            .iter()
            .flat_map(|path| path.as_str().split('/'));
        let names = working_directory
            .components()
            .chain(below.map(str::as_bytes));
        let trigger =
            CheckpointTrigger::new(root, names.map(Vec::from).collect(), options.interval);
        Self {
            options: options.clone(),
            trigger: Mutex::new(trigger),
            output: output.clone(),
            truncated: Mutex::new(truncated),
        }
    }
}

impl AttemptCheckpointing<'_> {
    /// Takes a checkpoint if one is due. `freeze` asks for the command to be frozen until its result
    /// is dropped, and returns `None` if the command is ending. The error is the status with which
    /// the attempt fails.
    pub(super) fn poll<Guard>(
        self,
        command: &RunningCommand<'_>,
        freeze: impl FnOnce() -> Option<Guard>,
    ) -> Result<(), AttemptStatus> {
        let Checkpointer {
            options, trigger, ..
        } = self.checkpointer;
        let init_pid = command.processes.init_pid();

        let mut trigger = trigger.lock();
        trigger.update(command.is_paused);
        let is_due = if command.is_paused {
            trigger.has_unsaved_change()
        } else {
            options.store.is_ready()
                && trigger.is_due(|| usage::sandbox_pids(init_pid).unwrap_or_default())
        };
        if !is_due {
            return Ok(());
        }

        let started_at = Instant::now();
        let Some(_frozen) = freeze() else {
            return Ok(());
        };
        let Some(truncated) = self.wait_until_settled(command) else {
            trigger.postpone(started_at.elapsed());
            return Ok(());
        };
        // The command may have begun to write its next state just before it was frozen.
        trigger.update(true);
        if !command.is_paused
            && !trigger.is_due(|| usage::sandbox_pids(init_pid).unwrap_or_default())
        {
            return Ok(());
        }

        let saved = self.save(truncated, trigger.run_time());
        trigger.record_snapshot(started_at.elapsed(), saved.is_ok());
        match saved {
            Err(error @ SnapshotError::TooLarge { .. }) => {
                Err(AttemptStatus::OutputTooLarge(error.to_string()))
            }
            saved => {
                log_failure(saved);
                Ok(())
            }
        }
    }

    /// Takes a last checkpoint of a command that was interrupted, and whose processes have exited.
    pub(super) fn finish(self, status: &AttemptStatus) {
        let Checkpointer {
            options,
            trigger,
            truncated,
            ..
        } = self.checkpointer;
        let may_continue = match status {
            AttemptStatus::TimedOut => true,
            AttemptStatus::Cancelled => options.store.is_migrating(),
            _ => false,
        };
        let mut trigger = trigger.lock();
        trigger.update(false);
        if may_continue && trigger.has_unsaved_change() {
            let truncated = *truncated.lock();
            log_failure(self.save(truncated, trigger.run_time()));
        }
    }

    /// Waits until the processes are frozen, and all that they have printed is in the capture files.
    /// Returns whether those are truncated.
    fn wait_until_settled(self, command: &RunningCommand<'_>) -> Option<[bool; 2]> {
        let deadline = Instant::now() + SETTLE_TIME_MAX;
        let pipes = command.output_pipes.each_ref().map(File::as_fd);
        while Instant::now() < deadline {
            if is_suspended(command.processes) {
                let truncated = self.checkpointer.truncated.try_lock_until(deadline)?;
                if !poll_readable(&pipes, Some(Duration::ZERO)).ok()? {
                    return Some(*truncated);
                }
            }
            thread::sleep(SETTLE_POLL_INTERVAL);
        }
        None
    }

    fn save(self, truncated: [bool; 2], run_time: Duration) -> Result<(), SnapshotError> {
        let Checkpointer {
            options, output, ..
        } = self.checkpointer;
        self.source.save_changes(&mut |archives| {
            let (mut snapshot, len) = snapshot::encode(output, truncated, archives)?;
            if len > options.bytes_max {
                let len_max = options.bytes_max;
                return Err(SnapshotError::TooLarge { len, len_max });
            }
            Ok(options.store.save(&mut snapshot, len, run_time)?)
        })
    }
}

fn log_failure(saved: Result<(), SnapshotError>) {
    if let Err(error) = saved {
        tracing::warn!(%error, "cannot take a checkpoint");
    }
}
