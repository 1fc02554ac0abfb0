//! What the node tells an attempt about its checkpoints.

use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use swarm_protocol::RelativePath;

/// How one attempt of a command is checkpointed.
#[derive(Clone)]
pub struct CheckpointOptions {
    /// The path whose change triggers a checkpoint, relative to the working directory. `None` is
    /// that directory itself.
    pub path: Option<RelativePath>,
    /// The minimum time between two checkpoints.
    pub interval: Duration,
    /// The size limit of a snapshot, in bytes. The attempt fails if it exceeds it.
    pub bytes_max: u64,
    /// A file with the snapshot from which the attempt starts.
    pub restore_from: Option<PathBuf>,
    /// Receives the snapshots.
    pub store: Arc<dyn CheckpointStore>,
}

impl fmt::Debug for CheckpointOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CheckpointOptions")
            .field("path", &self.path)
            .field("restore_from", &self.restore_from)
            .finish_non_exhaustive()
    }
}

/// Keeps the snapshots of one attempt.
pub trait CheckpointStore: Send + Sync {
    /// Whether it has finished with the previous snapshot. Until then, no periodic one is taken.
    fn is_ready(&self) -> bool;

    /// Whether the attempt was stopped in order to continue on another node.
    fn is_migrating(&self) -> bool;

    /// Stores a snapshot of `len` bytes, taken after the attempt has run for `run_time`. The command
    /// is frozen meanwhile.
    ///
    /// # Errors
    ///
    /// The command continues after an error, and a later snapshot is tried.
    fn save(&self, snapshot: &mut dyn Read, len: u64, run_time: Duration) -> io::Result<()>;
}
