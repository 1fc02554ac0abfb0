//! Keeps a worker from holding tasks that it cannot start, and tells arbiters how busy it is.
//!
//! Invariants:
//! - A worker keeps no more of a grant than it can start, plus one batch of tasks known to be short.
//! - Tasks that have not started by their lease's deadline are released. Only the executor knows
//!   which those are, so no task is granted again while it may still start here.
//! - A redundant speculative attempt gives way to any first attempt.
//!
//! See also: the arbiter's `loads` stores the reports.
//!
//! Source: decision 0192.

use core::time::Duration;

use super::{HeldLease, Worker, arbiters_with_work};
use crate::jobs::JobTable;
use crate::message::Grant;
use crate::planted::PlantedBug;
use crate::shards::ShardTable;
use crate::swarm::NodeContext;
use crate::types::TaskFootprint;
use crate::{
    JobId, LeaseId, LoadReport, NodeId, NodeRecord, ShardId, StageSpec, TaskIndexRange, Time,
};

/// Bounds on how long granted tasks may wait for a slot. Within them, they may wait twice as long
/// as expected. A batch is at most a second of work.
const QUEUE_WAIT_MIN: Duration = Duration::from_millis(500);
const QUEUE_WAIT_MAX: Duration = Duration::from_millis(1500);
/// Tasks that were requested early to fetch their inputs may wait this many times the lead time
/// longer.
const QUEUE_WAIT_LEAD_FACTOR: u32 = 3;
/// How often a lease is checked after its deadline. The executor queues a task again if it has run
/// out of memory.
const QUEUE_RECHECK_INTERVAL: Duration = Duration::from_secs(2);

impl HeldLease {
    /// Whether the lease's one task may wait for several slots, a GPU or scarce memory. It would
    /// lose its turn to smaller tasks if it were released.
    fn is_one_large_task(&self, node_slots: u32) -> bool {
        let is_large = self.footprint.concurrency_on(node_slots) < node_slots;
        (is_large || !self.resources.is_empty()) && self.running.count() == 1
    }

    fn reserved_bytes(&self) -> u64 {
        let tasks = u64::from(self.tasks_with_slots());
        tasks.saturating_mul(self.footprint.memory_bytes)
    }
}

impl Worker {
    /// Returns the load for a heartbeat; `None` if there is nothing to say but that the node is idle.
    pub(crate) fn load_report(
        &self,
        cx: &NodeContext,
        jobs: &JobTable,
        shards: &ShardTable,
    ) -> Option<LoadReport> {
        let mut report = self.current_load(cx);
        if self.parked.is_empty() && arbiters_with_work(cx, jobs, shards).is_empty() {
            let (occupied, _) = self.total_usage();
            report.idle_slots = cx.record().slots.saturating_sub(occupied);
        }
        (report != LoadReport::idle(cx.record().slots)).then_some(report)
    }

    /// The load of a worker that is looking for first attempts, and so has no idle slots.
    pub(super) fn current_load(&self, cx: &NodeContext) -> LoadReport {
        let slots = cx.record().slots;
        let busy_slots = self.held_slots().min(slots);
        let active = || self.first_attempts().filter(|(_, it)| it.slots_taken() > 0);
        let mut stages = active().map(|(lease, _)| (lease.shard.job, lease.shard.stage));
        let first_stage = stages.next();
        let work = self.work_left(cx.now, slots).filter(|_| busy_slots > 0);
        LoadReport {
            free_slots: self.free_slots(cx),
            busy_slots,
            speculative_slots: self.total_usage().0 - self.held_slots(),
            idle_slots: 0,
            reserved_bytes: self.reserved_bytes(),
            free_in_ms: work.map(|work| (work / busy_slots).as_millis() as u64),
            only_stage: first_stage.filter(|first| stages.all(|stage| stage == *first)),
            timings: self.rates.recent_timings(cx.now),
        }
    }

    /// Estimates the slot time that the first attempts still need; `None` if a duration is unknown.
    fn work_left(&self, now: Time, slots: u32) -> Option<Duration> {
        let has_queue = self.held_slots() > slots;
        let mut work = Duration::ZERO;
        for (started, held) in self.first_attempts() {
            if held.slots_taken() == 0 {
                continue;
            }
            let mean = self.rates.mean_duration(started.shard)?;
            // Without a queue, the tasks started with their lease. The more overdue they are, the
            // longer they are likely to go on.
            let elapsed = now.since(held.started_at + held.input_wait);
            let per_task = if has_queue {
                mean
            } else {
                mean.abs_diff(elapsed)
            };
            work = work.saturating_add(per_task.saturating_mul(held.slots_taken()));
        }
        Some(work)
    }

    // ---- accepting grants

    /// How many tasks of a grant to keep. A worker that asks two arbiters may get two grants for the
    /// same slots, and a speculative grant is based on a report that may be out of date.
    pub(super) fn acceptable_tasks(
        &self,
        cx: &NodeContext,
        grant: &Grant,
        stage: &StageSpec,
    ) -> u32 {
        let shard = grant.lease.shard;
        let Some(footprint) = self.footprint_of(cx, shard, stage) else {
            return u32::MAX; // the executor rejects the tasks, and says why
        };
        if grant.is_speculative {
            return self.spare_capacity(cx, footprint);
        }
        if cx.has_bug(PlantedBug::RequestsUnusableSlots) {
            return u32::MAX;
        }
        let slots = cx.record().slots;
        let by_slots = slots.saturating_sub(self.busy_slots(slots)) / footprint.slots;
        let by_memory = self.current_load(cx).memory_limit_for(
            (shard.job, shard.stage),
            footprint,
            cx.record(),
        );
        if by_memory == Some(0) {
            return 0;
        }
        let at_once = by_slots.min(by_memory.unwrap_or(u32::MAX)).max(1);
        let queued = self.rates.mean_duration(shard).map_or(0, |mean| {
            let per_slot = QUEUE_WAIT_MAX.div_duration_f64(mean);
            (per_slot * f64::from(footprint.concurrency_on(slots))) as u32
        });
        at_once.saturating_add(queued)
    }

    /// How many more tasks fit beside all that run here, including speculative attempts.
    fn spare_capacity(&self, cx: &NodeContext, footprint: TaskFootprint) -> u32 {
        let (slots, bytes) = self.total_usage();
        let by_slots = cx.record().slots.saturating_sub(slots) / footprint.slots;
        let free_bytes = cx.record().memory_bytes.saturating_sub(bytes);
        by_slots.min(footprint.count_within(free_bytes))
    }

    /// The slots and bytes of memory that all leases occupy or wait for.
    fn total_usage(&self) -> (u32, u64) {
        let held = || self.held.values();
        (
            held().map(HeldLease::slots_taken).sum(),
            held()
                .map(HeldLease::reserved_bytes)
                .fold(0, u64::saturating_add),
        )
    }

    /// Stops redundant attempts, the youngest first, until the first attempts of lease `started`
    /// need not wait for them.
    pub(super) fn preempt_for(&mut self, cx: &mut NodeContext, started: LeaseId) {
        let Some(held) = self.held.get(&started) else {
            return;
        };
        let needs_resources = !held.resources.is_empty();
        loop {
            let (slots, bytes) = self.total_usage();
            let is_full = slots > cx.record().slots || bytes > cx.record().memory_bytes;
            let is_in_the_way = |held: &HeldLease| {
                let competes = is_full || (needs_resources && !held.resources.is_empty());
                held.is_redundant && !held.running.is_empty() && competes
            };
            let victims = self.held.iter().filter(|(_, held)| is_in_the_way(held));
            let Some((&victim, held)) = victims.max_by_key(|(_, held)| held.started_at) else {
                return;
            };
            let last = held.running.tasks().last().map(TaskIndexRange::one);
            self.release_running(cx, victim, last.into_iter().collect());
        }
    }

    /// Handles the list in an arbiter's heartbeat. A speculative lease that is missing from it has
    /// the only attempt of a task, and is no longer given up.
    pub(crate) fn on_redundant_leases(&mut self, arbiter: NodeId, redundant: &[LeaseId]) {
        for held in self.held.values_mut().filter(|it| it.arbiter == arbiter) {
            held.is_redundant &= redundant.contains(&held.current);
        }
    }

    // ---- releasing queued tasks

    /// Sets the time by which the tasks of lease `started` must have left the queue.
    pub(super) fn set_queue_deadline(&mut self, cx: &NodeContext, started: LeaseId) {
        let slots = cx.record().slots;
        let drain_time = |(lease, held): (&LeaseId, &HeldLease)| {
            let mean = self.rates.mean_duration(lease.shard).unwrap_or_default();
            mean.saturating_mul(held.running.count()) / held.footprint.concurrency_on(slots)
        };
        let drain_times = self.first_attempts().map(drain_time);
        let expected = drain_times.fold(Duration::ZERO, Duration::saturating_add);
        let wait = expected
            .saturating_mul(2)
            .clamp(QUEUE_WAIT_MIN, QUEUE_WAIT_MAX)
            + self.lead_time() * QUEUE_WAIT_LEAD_FACTOR;
        if let Some(held) = self.held.get_mut(&started) {
            held.queue_deadline = cx.now + wait;
            held.is_overdue = false;
        }
    }

    /// Whether some first attempts must wait for a slot, for memory or for a generic resource.
    fn has_queue(&self, node: &NodeRecord) -> bool {
        let mut leases = self.first_attempts();
        self.held_slots() > node.slots
            || self.reserved_bytes() > node.memory_bytes
            || leases.any(|(_, held)| held.running.count() > held.footprint.concurrency_max)
    }

    /// Asks the executor for the unstarted tasks of the leases whose deadline has passed. Called
    /// every tick.
    pub(super) fn release_overdue_tasks(&mut self, cx: &mut NodeContext) {
        let keeps_tasks = match self.held_slots() > cx.record().slots {
            true => cx.has_bug(PlantedBug::KeepsQueuedTasks),
            false => cx.has_bug(PlantedBug::RequestsUnusableSlots),
        };
        if cx.links().is_empty() || !self.has_queue(cx.record()) || keeps_tasks {
            return;
        }
        for (started, held) in &mut self.held {
            let may_release = !held.running.is_empty()
                && !held.awaits_inputs
                && held.resume.is_none()
                && !held.is_one_large_task(cx.record().slots);
            if may_release && cx.now >= held.queue_deadline {
                held.queue_deadline = cx.now + QUEUE_RECHECK_INTERVAL;
                held.is_overdue = true;
                cx.effects.release_unstarted.push(*started);
            } else if may_release {
                cx.set_alarm_if_earlier("queue", held.queue_deadline);
            }
        }
    }

    // ---- memory

    /// The memory that the first attempts have reserved or wait for.
    fn reserved_bytes(&self) -> u64 {
        let started = self.first_attempts().filter(|(_, it)| !it.awaits_inputs);
        let reserved = started.map(|(_, held)| held.reserved_bytes());
        reserved.fold(0, u64::saturating_add)
    }

    /// What an attempt of a shard's stage occupies here, by all that is known.
    pub(super) fn footprint_of(
        &self,
        cx: &NodeContext,
        shard: ShardId,
        stage: &StageSpec,
    ) -> Option<TaskFootprint> {
        let footprint = stage.footprint_on(cx.record())?;
        let raised = self.raised_reservations.get(&(shard.job, shard.stage));
        Some(raised.map_or(footprint, |bytes| {
            footprint.with_memory(*bytes, cx.record())
        }))
    }

    /// Records that the executor now reserves `bytes` for each attempt of a lease's stage.
    pub(crate) fn on_reservation_raised(&mut self, cx: &NodeContext, started: LeaseId, bytes: u64) {
        let stage = (started.shard.job, started.shard.stage);
        self.raised_reservations.insert(stage, bytes);
        for (lease, held) in &mut self.held {
            if (lease.shard.job, lease.shard.stage) == stage {
                held.footprint = held.footprint.with_memory(bytes, cx.record());
            }
        }
        self.pending_requests.clear();
        self.work_request_due = true;
    }

    /// The stages of which no further task fits in memory, although arbiters would think so.
    pub(super) fn stages_without_memory(&self, node: &NodeRecord) -> Vec<(JobId, u16)> {
        let lacks_memory = |bytes: u64| {
            let reserved = self.reserved_bytes();
            reserved > 0 && reserved.saturating_add(bytes) > node.memory_bytes
        };
        let runs = |stage: (JobId, u16)| {
            let mut leases = self.first_attempts();
            leases
                .any(|(it, held)| (it.shard.job, it.shard.stage) == stage && held.slots_taken() > 0)
        };
        let raised = self.raised_reservations.iter();
        let full = raised.filter(|(stage, bytes)| lacks_memory(**bytes) && runs(**stage));
        full.map(|(stage, _)| *stage).collect()
    }

    /// Forgets the raised reservations of jobs that have ended.
    pub(super) fn remove_obsolete_reservations(&mut self, jobs: &JobTable) {
        self.raised_reservations.retain(|(job, _), _| {
            let job = jobs.get(*job);
            job.is_some_and(|job| !job.status().state().is_terminal())
        });
    }
}
