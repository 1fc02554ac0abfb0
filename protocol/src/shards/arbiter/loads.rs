//! What arbiters know about workers: how busy they are, and how long a stage's tasks take on them.
//!
//! Invariants:
//! - Only the timings of trusted nodes are kept.
//! - An advertised speed makes a node at most [`SPEED_RATIO_MAX`] times as fast as another.
//!
//! All estimates are seconds in floating point, so that no report can cause an overflow.
//!
//! See also: `worker::load` builds the reports; `holding` and `stragglers` act on them.

use core::time::Duration;
use std::collections::BTreeMap;

use super::leases::Lease;
use crate::jobs::JobTable;
use crate::message::RATES_MAX;
use crate::shards::ShardTable;
use crate::swarm::NodeContext;
use crate::types::TaskFootprint;
use crate::{JobId, LoadReport, NodeId, NodeRecord, ShardId, StageTiming, Time};

/// Limits the harm of a wrong advertised speed. A desktop core is about ten times as fast as one of
/// a Raspberry Pi.
const SPEED_RATIO_MAX: f64 = 16.0;
/// How long a worker's free slots are doubted after it has given back tasks that it seemed to have
/// room for. It may lack disk space or the inputs.
const FAILED_START_COOLDOWN: Duration = Duration::from_secs(5);
/// How long a worker gets no speculative attempts after it has given one back: long enough to try
/// the next node. It may lack a GPU, or another arbiter may have been quicker.
const SPECULATION_COOLDOWN: Duration = Duration::from_millis(1200);
/// A lease that is given back sooner was only surplus to another grant.
const FAILED_START_TIME_MIN: Duration = Duration::from_millis(400);

/// The latest load of one worker.
#[derive(Debug)]
pub(super) struct KnownLoad {
    /// The worker's report, adjusted for the tasks that this node has granted since.
    pub(super) report: LoadReport,
    received: Time,
    /// When the number of free slots last changed.
    pub(super) changed: Time,
    /// When the worker last gave back a whole lease after keeping it for a while.
    failed_to_start: Option<Time>,
    /// When the worker last gave back a speculative attempt.
    declined_speculation: Option<Time>,
}

impl KnownLoad {
    /// Whether the worker has just shown that it cannot use the slots that it reports as free.
    pub(super) fn has_failed_to_start(&self, now: Time) -> bool {
        self.failed_to_start
            .is_some_and(|at| now.since(at) < FAILED_START_COOLDOWN)
    }

    /// How many attempts with this footprint the worker could start speculatively.
    pub(super) fn idle_capacity(
        &self,
        now: Time,
        footprint: TaskFootprint,
        node: &NodeRecord,
    ) -> u32 {
        if self
            .declined_speculation
            .is_some_and(|at| now.since(at) < SPECULATION_COOLDOWN)
        {
            return 0;
        }
        (self.report.idle_slots / footprint.slots)
            .min(footprint.concurrency_max)
            .min(self.report.tasks_in_free_memory(footprint, node))
    }

    /// The mean number of seconds until a busy slot is free, if the worker knew it.
    pub(super) fn free_in(&self, now: Time) -> Option<f64> {
        let reported = self.report.free_in_ms? as f64 / 1e3;
        Some((reported - now.since(self.received).as_secs_f64()).max(0.0))
    }
}

/// A lease after its worker has released tasks of it.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReleasedLease {
    worker: NodeId,
    is_speculative: bool,
    is_empty: bool,
    age: Duration,
}

impl ReleasedLease {
    pub(super) fn new(lease: &Lease, now: Time) -> Self {
        Self {
            worker: lease.worker,
            is_speculative: lease.is_speculative,
            is_empty: lease.tasks.is_empty(),
            age: lease.run_time(now),
        }
    }
}

/// The loads of this node and its linked peers, and their timings of unfinished stages.
#[derive(Debug, Default)]
pub(super) struct WorkerLoadTable {
    loads: BTreeMap<NodeId, KnownLoad>,
    timings: BTreeMap<(JobId, u16), BTreeMap<NodeId, StageTiming>>,
}

impl WorkerLoadTable {
    pub(super) fn get(&self, node: NodeId) -> Option<&KnownLoad> {
        self.loads.get(&node)
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        self.loads.remove(&node);
    }

    /// Iterates over the trusted workers whose reports are current.
    pub(super) fn dependable<'a>(
        &'a self,
        cx: &'a NodeContext,
    ) -> impl Iterator<Item = (NodeId, &'a KnownLoad)> {
        let loads = self.loads.iter().map(|(node, load)| (*node, load));
        loads.filter(|(node, _)| {
            cx.is_trusted(*node) && (*node == cx.me() || cx.is_responsive(*node))
        })
    }

    /// Accounts for first attempts that were just granted, until the worker's next report does.
    pub(super) fn on_granted(
        &mut self,
        cx: &NodeContext,
        worker: NodeId,
        shard: ShardId,
        footprint: TaskFootprint,
        tasks: u32,
    ) {
        let duration = self.durations(cx, shard).mean_on(worker);
        let Some(load) = self.loads.get_mut(&worker) else {
            return;
        };
        let slots = tasks.saturating_mul(footprint.slots);
        let was_busy = f64::from(load.report.busy_slots);
        let earlier_work = load.free_in(cx.now).map(|time| time * was_busy);
        let earlier_work = earlier_work.or((was_busy == 0.0).then_some(0.0));
        let report = &mut load.report;
        let stage = Some((shard.job, shard.stage));
        report.only_stage = stage.filter(|_| report.busy_slots == 0 || report.only_stage == stage);
        let filled = slots.min(report.free_slots);
        report.free_slots -= filled;
        report.busy_slots = report.busy_slots.saturating_add(filled);
        report.idle_slots = 0;
        let started = u64::from(filled / footprint.slots);
        let reserved = started.saturating_mul(footprint.memory_bytes);
        report.reserved_bytes = report.reserved_bytes.saturating_add(reserved);
        report.free_in_ms = earlier_work.zip(duration).map(|(earlier, duration)| {
            let work = earlier + duration * f64::from(slots);
            (work * 1e3 / f64::from(report.busy_slots.max(1))) as u64
        });
        load.received = cx.now;
        load.changed = cx.now;
    }

    /// Notes why a worker may not be as free as it reports, given a lease of which it has released
    /// tasks.
    pub(super) fn on_released(&mut self, now: Time, lease: ReleasedLease) {
        let Some(load) = self.loads.get_mut(&lease.worker) else {
            return;
        };
        if lease.is_speculative {
            load.declined_speculation = Some(now);
        } else if lease.is_empty && lease.age >= FAILED_START_TIME_MIN {
            load.failed_to_start = Some(now);
        }
    }

    /// Accounts for speculative attempts that were just granted.
    pub(super) fn occupy_idle_slots(&mut self, worker: NodeId, slots: u32) {
        if let Some(load) = self.loads.get_mut(&worker) {
            let report = &mut load.report;
            report.idle_slots = report.idle_slots.saturating_sub(slots);
            report.speculative_slots = report.speculative_slots.saturating_add(slots);
        }
    }

    /// Returns the estimator for the stage of a shard.
    pub(super) fn durations<'a>(
        &'a self,
        cx: &'a NodeContext,
        shard: ShardId,
    ) -> StageDurationModel<'a> {
        static NO_TIMINGS: BTreeMap<NodeId, StageTiming> = BTreeMap::new();
        let timings = self.timings.get(&(shard.job, shard.stage));
        StageDurationModel {
            cx,
            timings: timings.unwrap_or(&NO_TIMINGS),
        }
    }
}

/// Estimates how long the tasks of one stage take on any node.
#[derive(Clone, Copy)]
pub(super) struct StageDurationModel<'a> {
    cx: &'a NodeContext,
    timings: &'a BTreeMap<NodeId, StageTiming>,
}

impl StageDurationModel<'_> {
    /// How many times as fast as `other` a slot of `node` runs the stage's tasks: as measured if
    /// both have steady timings, otherwise as advertised.
    pub(super) fn speedup(&self, node: NodeId, other: NodeId) -> f64 {
        let measured = |node| {
            let timing = self.timings.get(&node).filter(|it| it.is_steady)?;
            Some(timing.mean_us.max(1) as f64)
        };
        if let Some((own, others)) = measured(node).zip(measured(other)) {
            return others / own;
        }
        let advertised = |node| self.cx.record_of(node)?.speed;
        let speeds = advertised(node).zip(advertised(other));
        let ratio = speeds.map_or(1.0, |(own, others)| own.relative_to(others));
        ratio.clamp(1.0 / SPEED_RATIO_MAX, SPEED_RATIO_MAX)
    }

    pub(super) fn is_measured_on(&self, node: NodeId) -> bool {
        self.timings.contains_key(&node)
    }

    /// The number of tasks that have been measured on other nodes than `node`.
    pub(super) fn finished_elsewhere(&self, node: NodeId) -> u64 {
        let others = self.timings.iter().filter(|(source, _)| **source != node);
        let counts = others.map(|(_, timing)| timing.finished);
        counts.fold(0, u64::saturating_add)
    }

    /// The mean duration on `node` in seconds: its own, or else derived from that of the node with
    /// the most measurements.
    pub(super) fn mean_on(&self, node: NodeId) -> Option<f64> {
        let own = self.timings.get_key_value(&node);
        let (source, timing) =
            own.or_else(|| self.timings.iter().max_by_key(|(_, it)| it.finished))?;
        Some(timing.mean_us as f64 / 1e6 * self.speedup(*source, node))
    }

    /// How many seconds the longest task that has finished on another node would take on `node`. Its
    /// own do not count, since it may be the slow one.
    pub(super) fn longest_elsewhere(&self, node: NodeId) -> f64 {
        let scaled = |(source, timing): (&NodeId, &StageTiming)| {
            timing.longest_us as f64 / 1e6 * self.speedup(*source, node)
        };
        self.timings
            .iter()
            .filter(|(source, _)| **source != node)
            .map(scaled)
            .fold(0.0, f64::max)
    }
}

impl ShardTable {
    /// Stores the load that came with a heartbeat or a work request; `None` stands for an idle node.
    pub(crate) fn on_load_report(
        &mut self,
        cx: &NodeContext,
        jobs: &JobTable,
        from: NodeId,
        report: Option<LoadReport>,
    ) {
        // A node that advertises no speed runs an older version, which reports no load either.
        let Some(record) = cx.record_of(from).filter(|it| it.speed.is_some()) else {
            return;
        };
        let mut report = report.unwrap_or_else(|| LoadReport::idle(record.slots));
        report.free_slots = report.free_slots.min(record.slots);
        report.busy_slots = report.busy_slots.min(record.slots);
        report.idle_slots = report.idle_slots.min(report.free_slots);
        let table = &mut self.scheduler.loads;
        let is_known = |timing: &StageTiming| {
            let job = jobs.get(timing.job);
            job.is_some_and(|job| usize::from(timing.stage) < job.spec.stages.len())
        };
        let timings = core::mem::take(&mut report.timings).into_iter();
        for timing in timings.take(RATES_MAX).filter(is_known) {
            if cx.is_trusted(from) {
                let of_stage = table.timings.entry((timing.job, timing.stage));
                of_stage.or_default().insert(from, timing);
            }
        }
        let known = table.get(from);
        let unchanged = known.filter(|known| known.report.free_slots == report.free_slots);
        let load = KnownLoad {
            changed: unchanged.map_or(cx.now, |known| known.changed),
            received: cx.now,
            failed_to_start: known.and_then(|known| known.failed_to_start),
            declined_speculation: known.and_then(|known| known.declined_speculation),
            report,
        };
        table.loads.insert(from, load);
        self.scheduler.grants_changed |= !self.scheduler.holds.is_empty();
    }

    /// Forgets the timings of jobs of which this node has no unfinished shard.
    pub(super) fn remove_obsolete_timings(&mut self) {
        let mut timings = core::mem::take(&mut self.scheduler.loads.timings);
        timings.retain(|(job, _), _| !self.unfinished_shards_of(*job).is_empty());
        self.scheduler.loads.timings = timings;
    }
}
