//! Holding back: a slow worker gets no task that faster slots would finish sooner.
//!
//! The test is whether faster slots can finish *all* waiting tasks in the time that the slow worker
//! needs for one. It therefore fails until a job nears its end, and passes at once for a small job.
//!
//! Invariants:
//! - Tasks are held back only for trusted, eligible nodes that keep claiming tasks.
//! - A worker waits no longer than it is expected to need for a task, once that is known.
//! - Placement preferences take precedence.
//!
//! See also: `loads` has the estimates; `stragglers` corrects a wrong decision, if the task may run
//! twice.
//!
//! Source: decision 0192.

use core::time::Duration;
use std::collections::BTreeMap;

use super::WORK_REQUEST_TTL;
use super::loads::{KnownLoad, StageDurationModel};
use crate::jobs::JobTable;
use crate::planted::PlantedBug;
use crate::shards::{LocalShardReplica, ShardTable};
use crate::swarm::NodeContext;
use crate::{NodeId, ShardId, Time};

/// Another slot must be expected to finish a task this many times as soon, since speeds are inexact.
const ADVANTAGE_MIN: f64 = 1.05;
/// Tasks that take the slow worker fewer seconds than this are not worth holding back.
const HELD_TASK_SECS_MIN: f64 = 0.2;
/// While durations are unknown, a faster node is waited for only if it needs at most this many seconds
/// longer to fetch the inputs.
const ASSUMED_GAIN_SECS: f64 = 10.0;
/// A faster node that leaves its free slots unused for this long is not waited for. It may lack the
/// inputs or a GPU.
const CLAIM_TIMEOUT: Duration = Duration::from_millis(1500);
/// The time in which other arbiters' heartbeats show the tasks that they have just granted. Until
/// then, those tasks may count both as waiting and as running.
const BACKLOG_SETTLE_TIME: Duration = Duration::from_millis(600);
/// After this long, one task that may run twice goes to a worker that has none of the stage's tasks
/// measured. Otherwise nothing could refute a wrong advertised speed.
const PROBE_AFTER: Duration = Duration::from_secs(10);

/// The workers from which tasks are being held back.
pub(super) type HeldBackWorkers = BTreeMap<NodeId, HoldState>;

#[derive(Clone, Copy, Debug)]
pub(super) struct HoldState {
    since: Time,
    /// When tasks were last held back.
    renewed: Time,
    /// Since when the worker is needed, if the backlogs of other arbiters can be believed.
    needed_since: Option<Time>,
}

impl HoldState {
    /// Whether the worker has stopped asking, or the tasks are gone.
    pub(super) fn has_expired(&self, now: Time) -> bool {
        now.since(self.renewed) > WORK_REQUEST_TTL
    }
}

/// Whether a worker may have tasks of a stage now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HoldDecision {
    Grant,
    /// Grant a single task, to measure the worker.
    Probe,
    Hold,
}

/// The tasks that faster slots can take on while a slow slot would run one.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FasterCapacity {
    /// The tasks that they can start now.
    at_once: u64,
    /// The tasks that they are expected to finish.
    expected: u64,
    /// The tasks that those which run an attempt of any kind now are expected to finish after it.
    pub(super) when_done: u64,
    /// The tasks that they could finish if none of them were busy.
    upper_bound: u64,
}

impl ShardTable {
    /// Decides whether `worker` gets tasks of a shard, given that this node has `claimable` tasks of
    /// all stages for it.
    pub(super) fn decide_hold(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        id: ShardId,
        worker: NodeId,
        claimable: u64,
    ) -> HoldDecision {
        let now = cx.now;
        let known = self.scheduler.holds.get(&worker).copied();
        let mut hold = known.unwrap_or(HoldState {
            since: now,
            renewed: now,
            needed_since: None,
        });
        let decision = self.evaluate_hold(cx, jobs, id, worker, claimable, &mut hold);
        if decision == HoldDecision::Hold {
            hold.renewed = now;
            self.scheduler.holds.insert(worker, hold);
            if let Some(since) = hold.needed_since {
                cx.set_alarm_if_earlier("hold", since + BACKLOG_SETTLE_TIME);
            }
        }
        decision
    }

    fn evaluate_hold(
        &self,
        cx: &NodeContext,
        jobs: &JobTable,
        id: ShardId,
        worker: NodeId,
        claimable: u64,
        hold: &mut HoldState,
    ) -> HoldDecision {
        let has_no_preference =
            |shard: &&LocalShardReplica| shard.stage().options.placement.has_no_preference();
        let Some(shard) = self.shard(id).filter(has_no_preference) else {
            return HoldDecision::Grant;
        };
        let model = self.scheduler.loads.durations(cx, id);
        let waited = cx.now.since(hold.since);
        let is_pointless = |duration: f64| duration < HELD_TASK_SECS_MIN.max(waited.as_secs_f64());
        if model.mean_on(worker).is_some_and(is_pointless) || cx.has_bug(PlantedBug::IgnoresSpeeds)
        {
            return HoldDecision::Grant;
        }
        let capacity = self.faster_capacity(cx, jobs, shard, worker, hold.since, None);
        let is_limit_filled = jobs.has_concurrency_limit(id.job)
            && capacity.at_once >= self.quota_left(id.job).into();
        let everywhere = claimable + cx.links().backlog();
        let is_needed = !is_limit_filled && everywhere > capacity.expected;
        hold.needed_since = is_needed.then(|| hold.needed_since.unwrap_or(cx.now));
        if let Some(since) = hold.needed_since {
            let is_certain = claimable > capacity.expected || everywhere > capacity.upper_bound;
            if is_certain || cx.now.since(since) >= BACKLOG_SETTLE_TIME {
                return HoldDecision::Grant;
            }
        }
        let is_unprobed = shard.arbiter.as_deref().is_some_and(|it| !it.has_probed);
        let may_probe = shard.stage().allows_speculation()
            && cx.is_trusted(worker)
            && !model.is_measured_on(worker);
        if may_probe && is_unprobed && waited >= PROBE_AFTER {
            return HoldDecision::Probe;
        }
        HoldDecision::Hold
    }

    /// Sums the capacity of the nodes that are faster than `worker`, which has waited `since`, apart
    /// from the node `except`.
    pub(super) fn faster_capacity(
        &self,
        cx: &NodeContext,
        jobs: &JobTable,
        shard: &LocalShardReplica,
        worker: NodeId,
        since: Time,
        except: Option<NodeId>,
    ) -> FasterCapacity {
        let model = self.scheduler.loads.durations(cx, shard.id);
        let next_task = shard
            .arbiter
            .iter()
            .find_map(|it| it.pending.tasks().next());
        let transfer_to =
            |node| next_task.map_or(0.0, |task| jobs.input_transfer_secs(shard.id, task, node));
        let mut total = FasterCapacity::default();
        for (node, load) in self.scheduler.loads.dependable(cx) {
            let speedup = model.speedup(node, worker) / ADVANTAGE_MIN;
            if speedup < 1.0 || Some(node) == except || !self.is_candidate(cx, jobs, shard, node) {
                continue;
            }
            let gain = model.mean_on(worker).map(|mean| mean - mean / speedup);
            if transfer_to(node) - transfer_to(worker) > gain.unwrap_or(ASSUMED_GAIN_SECS) {
                continue;
            }
            let capacity = node_capacity(cx, shard, model, (node, load), speedup);
            let unused_for = cx.now.since(load.changed.max(since));
            let is_claiming = unused_for < CLAIM_TIMEOUT && !load.has_failed_to_start(cx.now);
            if capacity.at_once == 0 || is_claiming {
                total.at_once = total.at_once.saturating_add(capacity.at_once);
                total.expected = total.expected.saturating_add(capacity.expected);
                total.when_done = total.when_done.saturating_add(capacity.when_done);
                total.upper_bound = total.upper_bound.saturating_add(capacity.upper_bound);
            }
        }
        total
    }

    /// Whether a trusted node accepts a shard's tasks, and nothing speaks against giving it some.
    pub(super) fn is_candidate(
        &self,
        cx: &NodeContext,
        jobs: &JobTable,
        shard: &LocalShardReplica,
        node: NodeId,
    ) -> bool {
        let accepts = cx.record_of(node).is_some_and(|record| {
            let is_paused = record.pause_for(shard.spec.submitter).is_some();
            !record.draining && !is_paused && shard.stage().fits(record)
        });
        let mut avoided = shard.arbiter.iter().flat_map(|it| it.avoid.values());
        accepts
            && !avoided.any(|(avoided, until)| *avoided == node && *until > cx.now)
            && !self.has_rejected(shard.id, node)
            && !self.is_reserved_for_others(cx, jobs, shard, node)
    }
}

/// The capacity of one node, each of whose slots can run `speedup` tasks in the time available.
fn node_capacity(
    cx: &NodeContext,
    shard: &LocalShardReplica,
    model: StageDurationModel<'_>,
    (node, load): (NodeId, &KnownLoad),
    speedup: f64,
) -> FasterCapacity {
    let stage = (shard.id.job, shard.id.stage);
    let Some(record) = cx.record_of(node) else {
        return FasterCapacity::default();
    };
    let Some(footprint) = shard.stage().footprint_on(record) else {
        return FasterCapacity::default();
    };
    let concurrency = footprint.concurrency_on(record.slots);
    let busy = (load.report.busy_slots / footprint.slots).min(concurrency);
    let free = (load.report.free_slots / footprint.slots)
        .min(concurrency - busy)
        .min(load.report.tasks_in_free_memory(footprint, record));
    let speculating = (load.report.speculative_slots / footprint.slots).min(free);
    // How much of the time the busy slots need for what they have, in tasks of this stage.
    let occupied = match load.free_in(cx.now).zip(model.mean_on(node)) {
        Some((free_in, duration)) => free_in / duration,
        None if load.report.only_stage == Some(stage) => 1.0,
        None => speedup,
    };
    // Casts round down, and turn negative numbers into zero.
    let (per_free_slot, per_busy_slot) = (speedup as u32, (speedup - occupied) as u32);
    let tasks = |slots: u32, per_slot: u32| u64::from(slots) * u64::from(per_slot);
    FasterCapacity {
        at_once: free.into(),
        expected: tasks(free, per_free_slot) + tasks(busy, per_busy_slot),
        when_done: tasks(busy, per_busy_slot) + tasks(speculating, per_free_slot.saturating_sub(1)),
        upper_bound: tasks(free + busy, per_free_slot),
    }
}
