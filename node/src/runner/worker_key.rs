//! Identifies the persistent workers that a task may use.

use swarm_protocol::{Hash, JobId, codec};

/// A hash of a persistent worker process's startup configuration and of the user it runs for. Tasks
/// with the same key may share a worker.
pub(super) type WorkerKey = Hash;

/// The key of the sandboxes that run a stage's command lines. No other stage shares them.
pub(super) fn workspace_worker_key(job: JobId, stage: u16) -> WorkerKey {
    Hash::of(&codec::encode(&(job, stage)))
}
