//! Commands that are checkpointed while they run, and restarted from their checkpoints.
//!
//! Everything is derived from node and task numbers, which leaves a seed's random choices unchanged.
//!
//! See also: the invariant `checkpoints_are_kept`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_protocol::{
    Checkpoint, CheckpointPolicy, CheckpointSet, Event, Hash, JobSpec, LeaseId, LeasedTaskBatch,
    NodeId, Time, codec,
};

use crate::virtual_time::clients::{PendingSimClientRequest, SimStageSpec, simulated_process};
use crate::virtual_time::faults::INSTALLED_VERSION;
use crate::virtual_time::garbage_collection::CacheRetention;
use crate::virtual_time::history::SimObservation;
use crate::virtual_time::tasks::SimAttempt;
use crate::virtual_time::world::{SimEvent, SimWorld};

const INTERVAL: Duration = Duration::from_millis(150);
/// The sizes of checkpoints, in bytes: below and above that from which copies are made one by one.
const SIZES: [u64; 2] = [4_000, 300_000];
/// Stages with more tasks are too short to be checkpointed.
const STAGE_TASKS_MAX: u32 = 12;
/// The range of run times of a checkpointed task, in microseconds.
const RUN_US: (u64, u64) = (1_000_000, 4_000_000);

/// The checkpoints of the attempts in one process.
#[derive(Default)]
pub(crate) struct SimCheckpointer {
    /// For each leased task: its number of earlier attempts, and the checkpoints that its grant
    /// named.
    granted: BTreeMap<SimAttempt, (u16, CheckpointSet)>,
    /// The attempts whose latest checkpoint the core has not confirmed.
    unconfirmed: BTreeSet<SimAttempt>,
}

/// A running attempt that is due for a checkpoint.
#[derive(Clone, Copy)]
pub(crate) struct DueCheckpoint {
    /// The attempt's sequence number in its node's slots.
    number: u64,
    /// The run time of the checkpoint from which it started.
    restored: Duration,
    started_at: Time,
}

/// Turns the small stages of a job into long commands with checkpoints.
pub(crate) fn plan_checkpoints(plans: &mut [SimStageSpec]) {
    let is_suitable = |plan: &&mut SimStageSpec| {
        plan.count <= STAGE_TASKS_MAX
            && plan.script.hangs_per_mille + plan.script.crashes_per_mille == 0
    };
    for plan in plans.iter_mut().filter(is_suitable) {
        plan.process.get_or_insert_with(simulated_process);
        plan.script.run_us = RUN_US;
        plan.options.checkpoint = Some(CheckpointPolicy::new("state".into()));
    }
}

/// Raises a job's version if it has checkpoints.
pub(crate) fn require_version_for_checkpoints(spec: &mut JobSpec) {
    if spec.stages.iter().any(|it| it.options.checkpoint.is_some()) {
        spec.version = spec.version.max(INSTALLED_VERSION);
    }
}

impl SimCheckpointer {
    pub(crate) fn on_batch(&mut self, batch: &LeasedTaskBatch) {
        let stage = &batch.spec.stages[usize::from(batch.lease.shard.stage)];
        let ranges = batch
            .tasks
            .iter()
            .filter(|_| stage.options.checkpoint.is_some());
        for (range, attempts) in ranges {
            for task in range.indexes() {
                let checkpoints = batch.checkpoints.get(&task).cloned().unwrap_or_default();
                let attempt = SimAttempt {
                    lease: batch.lease,
                    task,
                };
                self.granted.insert(attempt, (*attempts, checkpoints));
            }
        }
    }
}

impl SimWorld {
    /// Starts checkpointing an attempt. Returns how much run time its checkpoint saves it.
    pub(crate) fn restore_checkpoint(
        &mut self,
        node: usize,
        number: u64,
        attempt: SimAttempt,
    ) -> Duration {
        let process = self.machines[node].process.as_ref();
        let Some((_, checkpoints)) = process.and_then(|it| it.checkpointer.granted.get(&attempt))
        else {
            return Duration::ZERO;
        };
        let is_available = |checkpoint: &&Checkpoint| {
            let mut sources = 0..self.machines.len();
            self.machines[node].blobs.contains(&checkpoint.hash)
                || sources.any(|source| self.can_download(node, source, &checkpoint.hash))
        };
        let restored = checkpoints.as_slice().iter().find(is_available);
        let restored = Duration::from_millis(restored.map_or(0, |it| it.run_ms));
        if !restored.is_zero() {
            self.counts.increment("checkpoint restored");
        }

        let due = DueCheckpoint {
            number,
            restored,
            started_at: self.now(),
        };
        let boot = self.machines[node].boot;
        self.schedule_after(INTERVAL, SimEvent::Checkpoint { node, boot, due });
        restored
    }

    /// Takes a checkpoint, unless the previous one is still being replicated. Frozen attempts take
    /// them too, as a real one does when its node is paused.
    pub(crate) fn on_checkpoint_due(&mut self, node: usize, boot: u64, due: DueCheckpoint) {
        let is_current = self.is_current_boot(node, boot);
        let Some(process) = self.machines[node].process.as_mut().filter(|_| is_current) else {
            return;
        };
        let Some(attempt) = process.slots.running_attempt(due.number) else {
            return;
        };
        let earlier_attempts = process.checkpointer.granted[&attempt].0;
        let is_ready = process.checkpointer.unconfirmed.insert(attempt);
        if !process.slots.is_frozen(due.number) {
            self.schedule_after(INTERVAL, SimEvent::Checkpoint { node, boot, due });
        }
        if !is_ready {
            return;
        }

        let run_time = due.restored + self.now().since(due.started_at);
        let run_ms = run_time.as_millis() as u64;
        let checkpoint = Checkpoint {
            run_ms,
            attempt: earlier_attempts,
            hash: snapshot_hash(self.machines[node].id, attempt.lease, attempt.task, run_ms),
            len: SIZES[attempt.task as usize % SIZES.len()],
            taken_unix_ms: 0,
            holders: Vec::new(),
        };
        self.blob_sizes.insert(checkpoint.hash, checkpoint.len);
        self.store_blobs(node, [checkpoint.hash]);
        self.counts.increment("checkpoint taken");
        self.trace_node(node, format_args!("saves {attempt:?} as {checkpoint:?}"));

        let (shard, task) = (attempt.lease.shard, attempt.task);
        self.observe(&SimObservation::CheckpointTaken {
            shard,
            task,
            checkpoint: &checkpoint,
        });
        let token = self
            .clients
            .register_request(node, PendingSimClientRequest::Checkpoint(attempt));
        self.deliver_event(
            node,
            boot,
            Event::CheckpointTaken {
                token,
                shard,
                task,
                checkpoint,
            },
        );
    }

    pub(crate) fn on_checkpoint_confirmed(&mut self, node: usize, attempt: SimAttempt) {
        if let Some(process) = &mut self.machines[node].process {
            process.checkpointer.unconfirmed.remove(&attempt);
        }
    }

    /// Describes a checkpoint that a node keeps, although it knows that the job has succeeded.
    pub(crate) fn find_obsolete_checkpoint(&self) -> Option<String> {
        let taken = &self.auditor.history().checkpoints.taken;
        let nodes = (0..self.machines.len())
            .filter(|node| !taken.is_empty() && self.may_hold_replicas(*node));
        nodes.into_iter().find_map(|node| {
            let core = &self.machines[node].process.as_ref()?.core;
            let has_succeeded = |job| {
                let status = core.job_status(job);
                status.is_some_and(|it| u64::from(it.counts().done) == it.tasks())
            };
            let in_use = self.blobs_in_use(node, CacheRetention::Keep);
            let is_obsolete = |blob: &&Hash| {
                taken
                    .get(*blob)
                    .is_some_and(|(shard, _)| has_succeeded(shard.job))
            };
            let blob = in_use.iter().find(is_obsolete)?;
            Some(format!(
                "n{node} still keeps the checkpoint {blob} of a job that has succeeded"
            ))
        })
    }
}

fn snapshot_hash(node: NodeId, lease: LeaseId, task: u32, run_ms: u64) -> Hash {
    Hash::of(&codec::encode(&(node, lease, task, run_ms)))
}
