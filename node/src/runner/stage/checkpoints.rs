//! The checkpoints of a lease's tasks: chooses the one from which an attempt starts, and hands new
//! ones to the core.
//!
//! Invariants:
//! - An attempt starts from the available checkpoint with the most run time.
//! - A task that fails at once from a checkpoint is rerun once from the previous one, free of charge.
//! - An attempt has at most one periodic checkpoint that is not recorded yet.
//!
//! See also: `swarm_executor` takes and restores the snapshots; `swarm_protocol` replicates them.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_executor::{CheckpointOptions, CheckpointStore};
use swarm_protocol::{
    AttemptStatus, Checkpoint, CheckpointPolicy, CheckpointSet, LeasedTaskBatch, RelativePath,
    ShardId,
};
use swarm_store::BlobGuard;
use tokio::runtime::Handle;

use super::fetching::RequiredBlobs;
use super::{StagePrepareError, StagePreparer};
use crate::blobs::BlobSources;
use crate::core::clock::unix_ms;
use crate::core::commands::ProtocolCoreCommandError;
use crate::core::reused_results::ReusedResults;
use crate::runner::tasks::{DequeuedTask, LeasedTaskQueue};

/// A failure sooner than this after a restart, and before the next checkpoint, is blamed on the
/// checkpoint.
const IMMEDIATE_FAILURE_TIME: Duration = Duration::from_secs(60);
/// How long an attempt that has ended without success waits for its last checkpoint to be recorded.
pub(crate) const LAST_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(300);
/// How often a slot that waits for a checkpoint checks whether its task was stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What the slots that run a lease's tasks share about their checkpoints.
pub(in crate::runner) struct LeaseCheckpoints {
    stages: StagePreparer,
    runtime: Handle,
    shard: ShardId,
    policy: CheckpointPolicy,
    sources: BlobSources,
    queue: Arc<LeasedTaskQueue>,
    tasks: Mutex<BTreeMap<u32, TaskCheckpoints>>,
}

#[derive(Default)]
struct TaskCheckpoints {
    /// In ascending order of run time.
    candidates: Vec<Checkpoint>,
    has_fallen_back: bool,
}

/// The checkpoints of one attempt.
pub(in crate::runner) struct AttemptCheckpoints {
    lease: Arc<LeaseCheckpoints>,
    task: DequeuedTask,
    /// The checkpoint from which the attempt starts, and the guard of its blob.
    restored: Option<(Checkpoint, BlobGuard)>,
    started_at: Instant,
    has_saved: AtomicBool,
    recording: Arc<RecordingState>,
}

#[derive(Default)]
struct RecordingState {
    /// The number of checkpoints that the core has not answered.
    pending: AtomicUsize,
    /// Whether the core accepts no checkpoints of the task, for example on a volunteer.
    is_refused: AtomicBool,
}

impl StagePreparer {
    /// Collects the checkpoints of a batch's tasks: those of its grant, and those that a retry has
    /// inherited. Returns `None` if the stage has none.
    pub(in crate::runner) async fn lease_checkpoints(
        &self,
        batch: &LeasedTaskBatch,
        queue: &Arc<LeasedTaskQueue>,
    ) -> Option<Arc<LeaseCheckpoints>> {
        let shard = batch.lease.shard;
        let stage = batch.spec.stages.get(usize::from(shard.stage))?;
        let policy = stage.options.checkpoint.clone()?;
        let inherited = self
            .inherited_checkpoints(batch)
            .await
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot read the checkpoints of the retried job");
                Vec::new()
            });

        let mut tasks = BTreeMap::<u32, TaskCheckpoints>::new();
        for (task, checkpoints) in batch.checkpoints.clone().into_iter().chain(inherited) {
            let candidates = &mut tasks.entry(task).or_default().candidates;
            candidates.extend_from_slice(checkpoints.as_slice());
            candidates.sort_unstable();
        }
        Some(Arc::new(LeaseCheckpoints {
            stages: self.clone(),
            runtime: Handle::current(),
            shard,
            policy,
            sources: batch.into(),
            queue: Arc::clone(queue),
            tasks: Mutex::new(tasks),
        }))
    }

    async fn inherited_checkpoints(
        &self,
        batch: &LeasedTaskBatch,
    ) -> Result<Vec<(u32, CheckpointSet)>, StagePrepareError> {
        let Some(list) = batch.spec.options.reused_results else {
            return Ok(Vec::new());
        };
        let reused: ReusedResults = self.fetch_list(list, &batch.into()).await?;
        let segments = reused
            .into_iter()
            .filter(|(stage, _)| *stage == batch.lease.shard.stage);
        let spans = segments.flat_map(|(_, segment)| segment);
        let checkpointed = spans.filter(|span| !span.state.checkpoints.is_empty());
        Ok(checkpointed
            .map(|span| (span.range.first, span.state.checkpoints))
            .collect())
    }
}

impl LeaseCheckpoints {
    /// Fetches the best checkpoint of a task. Blocks until it has one, none is left, or the task
    /// `is_cancelled`.
    pub(in crate::runner) fn start_attempt(
        self: &Arc<Self>,
        task: DequeuedTask,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Arc<AttemptCheckpoints> {
        let mut restored = None;
        while let Some(checkpoint) = self.best_candidate(task.index).filter(|_| !is_cancelled()) {
            let (shard, run_ms) = (self.shard, checkpoint.run_ms);
            match self.fetch(&checkpoint, is_cancelled) {
                Ok(guard) => {
                    tracing::info!(
                        ?shard,
                        task = task.index,
                        run_ms,
                        "restarting a task from its checkpoint"
                    );
                    restored = Some((checkpoint, guard));
                    break;
                }
                Err(_) if is_cancelled() => break,
                Err(error) => {
                    tracing::warn!(
                        ?shard,
                        task = task.index,
                        run_ms,
                        error,
                        "skipping a checkpoint that is not available"
                    );
                    self.discard(task.index, &checkpoint);
                }
            }
        }
        Arc::new(AttemptCheckpoints {
            lease: Arc::clone(self),
            task,
            restored,
            started_at: Instant::now(),
            has_saved: AtomicBool::new(false),
            recording: Arc::default(),
        })
    }

    fn best_candidate(&self, task: u32) -> Option<Checkpoint> {
        self.tasks.lock().get(&task)?.candidates.last().cloned()
    }

    fn discard(&self, task: u32, checkpoint: &Checkpoint) {
        let mut tasks = self.tasks.lock();
        tasks
            .entry(task)
            .or_default()
            .candidates
            .retain(|it| it.hash != checkpoint.hash);
    }

    fn fetch(
        &self,
        checkpoint: &Checkpoint,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<BlobGuard, String> {
        let guard = self.stages.blobs.guard([]);
        let (stages, sources) = (self.stages.with_guard(&guard), self.sources.clone());
        let mut required = RequiredBlobs::default();
        required.add(checkpoint.hash, &checkpoint.holders);

        let (sender, receiver) = mpsc::channel();
        let fetch = self.runtime.spawn(async move {
            let _cancelled = sender.send(stages.fetch_verified(required, &sources).await);
        });
        loop {
            match receiver.recv_timeout(POLL_INTERVAL) {
                Ok(Ok(())) => return Ok(guard),
                Ok(Err(error)) => return Err(swarm_api::format_error_chain(&error)),
                Err(mpsc::RecvTimeoutError::Timeout) if !is_cancelled() => {}
                Err(error) => {
                    fetch.abort();
                    return Err(error.to_string());
                }
            }
        }
    }
}

impl AttemptCheckpoints {
    /// The options for the backend, given the task's rendered checkpoint path.
    pub(in crate::runner) fn options(
        self: &Arc<Self>,
        path: Option<RelativePath>,
    ) -> CheckpointOptions {
        let LeaseCheckpoints { stages, policy, .. } = &*self.lease;
        CheckpointOptions {
            path,
            interval: Duration::from_millis(policy.interval_ms),
            bytes_max: policy.bytes_max,
            restore_from: self
                .restored
                .as_ref()
                .map(|(it, _)| stages.blobs.path(it.hash)),
            store: self.clone(),
        }
    }

    /// Returns whether the task is to run again from its previous checkpoint, because the attempt's
    /// failure suggests that its own is damaged.
    pub(in crate::runner) fn fall_back(&self, status: &AttemptStatus) -> bool {
        let is_suspicious = matches!(
            status,
            AttemptStatus::Exited(1..)
                | AttemptStatus::InvalidOutput(_)
                | AttemptStatus::Rejected(_)
        );
        let is_immediate = self.started_at.elapsed() < IMMEDIATE_FAILURE_TIME
            && !self.has_saved.load(Ordering::Relaxed);
        let Some((restored, _)) = self
            .restored
            .as_ref()
            .filter(|_| is_suspicious && is_immediate)
        else {
            return false;
        };

        let (shard, task) = (self.lease.shard, self.task.index);
        if std::mem::replace(
            &mut self
                .lease
                .tasks
                .lock()
                .entry(task)
                .or_default()
                .has_fallen_back,
            true,
        ) {
            return false;
        }
        tracing::warn!(?shard, task, %status, "a task failed at once from its checkpoint; falling back to the previous one");
        self.lease.discard(task, restored);
        true
    }

    /// Blocks until the attempt's checkpoints are recorded, so that the next attempt gets them.
    pub(in crate::runner) fn wait_until_recorded(&self, is_cancelled: &dyn Fn() -> bool) {
        let deadline = Instant::now() + LAST_CHECKPOINT_TIMEOUT;
        while self.recording.pending.load(Ordering::Acquire) > 0
            && (self.is_migrating() || !is_cancelled())
        {
            if Instant::now() >= deadline {
                return tracing::warn!(shard = ?self.lease.shard, task = self.task.index, "the last checkpoint of a task was not replicated in time");
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl CheckpointStore for AttemptCheckpoints {
    fn is_ready(&self) -> bool {
        let RecordingState {
            pending,
            is_refused,
        } = &*self.recording;
        pending.load(Ordering::Acquire) == 0 && !is_refused.load(Ordering::Relaxed)
    }

    fn is_migrating(&self) -> bool {
        self.lease.queue.is_migrating()
    }

    fn save(&self, snapshot: &mut dyn Read, len: u64, run_time: Duration) -> io::Result<()> {
        let LeaseCheckpoints {
            stages,
            runtime,
            shard,
            tasks,
            ..
        } = &*self.lease;
        let guard = stages.blobs.guard([]);
        let blobs = stages.blobs.with_guard(&guard);
        blobs.make_room(len).map_err(io::Error::other)?;
        let (hash, len) = blobs
            .put_from(snapshot, &stages.in_dir)
            .map_err(io::Error::other)?;

        let restored_ms = self.restored.as_ref().map_or(0, |(it, _)| it.run_ms);
        let checkpoint = Checkpoint {
            run_ms: restored_ms
                .saturating_add(u64::try_from(run_time.as_millis()).unwrap_or(u64::MAX)),
            attempt: self.task.attempts,
            hash,
            len,
            taken_unix_ms: unix_ms(),
            holders: Vec::new(),
        };
        // For a rerun on this node, such as one with more memory.
        let candidates = self.restored.iter().map(|(it, _)| it).chain([&checkpoint]);
        tasks.lock().entry(self.task.index).or_default().candidates = candidates.cloned().collect();
        self.has_saved.store(true, Ordering::Relaxed);

        let recording = Arc::clone(&self.recording);
        recording.pending.fetch_add(1, Ordering::AcqRel);
        let recorded = (stages.services.record_checkpoint)((*shard, self.task.index, checkpoint));
        runtime.spawn(async move {
            if let Err(error) = recorded.await {
                tracing::debug!(%error, "a checkpoint was not recorded");
                let is_refused = matches!(error, ProtocolCoreCommandError::Refused(_));
                recording.is_refused.store(is_refused, Ordering::Relaxed);
            }
            recording.pending.fetch_sub(1, Ordering::AcqRel);
            drop(guard);
        });
        Ok(())
    }
}
