//! Speculative execution: an idle slot runs a second attempt of a task that it is expected to
//! finish before the first does.
//!
//! Invariants:
//! - A task has at most one speculative attempt, and never on the node that already runs it. It
//!   gets another only if a worker gave one of its attempts back.
//! - A stage that does not allow speculation gets no speculative attempts, and neither do
//!   volunteers, whose outcomes could race those of trusted nodes.
//! - The first success is recorded and the other attempt is recalled. Failures are handled in
//!   `reports`.
//!
//! See also: `loads` has the estimates; `worker::load` stops a speculative attempt when a first
//! attempt needs its slot.
//!
//! Source: LATE (Zaharia et al., OSDI 2008). Tasks report no progress here, so the time that one
//! has left is estimated from other tasks.

use std::collections::BTreeMap;

use super::Arbiter;
use super::grants::GrantKind;
use super::leases::Lease;
use super::loads::StageDurationModel;
use crate::jobs::JobTable;
use crate::lattice::{RetryBudgetKind, Span};
use crate::planted::PlantedBug;
use crate::shards::{LocalShardReplica, ShardTable};
use crate::swarm::NodeContext;
use crate::types::TaskIndexSet;
use crate::{LeaseId, Message, NodeId, ShardId, TaskIndexRange};

/// Minimum run time of a straggler, in seconds.
const RUN_SECS_MIN: f64 = 1.0;
/// How many seconds sooner a second attempt must be expected to finish.
const GAIN_SECS_MIN: f64 = 0.25;
/// An attempt that has outlasted the mean is expected to take this many times its run time so far,
/// the median if durations have a heavy tail (Harchol-Balter and Downey, TOCS 1997).
const OVERDUE_FACTOR: f64 = 2.0;
/// An attempt that has run this many times as long as any other suggests that its node is slow,
/// whatever speed it advertises.
const OUTLIER_FACTOR: f64 = 2.0;
/// The number of tasks that must have finished on other nodes before an attempt can be an outlier.
const OUTLIER_SAMPLES_MIN: u64 = 3;

/// The speculative attempts of one shard.
#[derive(Debug, Default)]
pub(super) struct SpeculativeAttemptTracker {
    /// Tasks that were granted a second time.
    granted: TaskIndexSet,
    /// Tasks of which an attempt was given back since they were last granted a second time.
    released: TaskIndexSet,
    /// The number of speculative attempts that only the job's concurrency limit prevents.
    pub(super) throttled: u32,
}

impl SpeculativeAttemptTracker {
    /// Records that these tasks may have more than one running attempt.
    pub(super) fn mark_granted(&mut self, tasks: &TaskIndexSet) {
        tasks.ranges().for_each(|range| self.released.remove(range));
        self.granted.extend(tasks.ranges());
    }

    pub(super) fn mark_released(&mut self, tasks: &TaskIndexSet) {
        self.released.extend(tasks.ranges());
    }

    pub(super) fn remove(&mut self, range: TaskIndexRange) {
        self.released.remove(range);
        self.granted.remove(range);
    }

    fn allows_another(&self, task: u32) -> bool {
        !self.granted.contains(task) || self.released.contains(task)
    }
}

/// The tasks of one lease that may get a second attempt. Times are in seconds on `worker`.
struct StragglerCandidate {
    shard: ShardId,
    worker: NodeId,
    tasks: TaskIndexSet,
    elapsed: f64,
    /// The expected duration, including `elapsed`.
    expected: f64,
    /// The longest that any attempt on another node would have taken, or has run so far; `None`
    /// while too few have finished.
    longest_other: Option<f64>,
}

impl StragglerCandidate {
    fn time_left(&self) -> f64 {
        self.expected - self.elapsed
    }

    /// Whether to run a task again on a node that is `speedup` times as fast, and needs `transfer`
    /// seconds to fetch its inputs.
    fn is_worth_repeating(&self, speedup: f64, transfer: f64) -> bool {
        let time_there = transfer + self.expected / speedup;
        let is_outlier = self.longest_other.is_some_and(|longest| {
            self.elapsed > OUTLIER_FACTOR * longest.max(transfer + longest / speedup)
        });
        time_there + GAIN_SECS_MIN < self.time_left() || is_outlier
    }
}

impl Arbiter {
    /// Whether any task was granted a second time.
    pub(super) fn has_speculative_attempts(&self) -> bool {
        !self.speculation.granted.is_empty()
    }

    /// Whether every task of a speculative lease also runs under another lease.
    fn is_redundant(&self, lease: &Lease) -> bool {
        let runs_elsewhere = |task| {
            let mut others = self.leases.values();
            others.any(|other| other.worker != lease.worker && other.tasks.contains(task))
        };
        lease.is_speculative && lease.tasks.tasks().all(runs_elsewhere)
    }

    /// Removes finished tasks from all leases, and returns those that other workers are still
    /// running.
    fn take_finished_from_leases(
        &mut self,
        shard: ShardId,
        segment: &[Span],
    ) -> Vec<(NodeId, LeaseId, Vec<TaskIndexRange>)> {
        let ended: Vec<_> = segment
            .iter()
            .filter(|span| span.state.terminal.is_some())
            .map(|span| span.range)
            .collect();
        self.take_leased(shard, &ended)
    }

    /// Removes tasks from all leases; returns them by worker and lease.
    pub(super) fn take_leased(
        &mut self,
        shard: ShardId,
        taken: &[TaskIndexRange],
    ) -> Vec<(NodeId, LeaseId, Vec<TaskIndexRange>)> {
        let mut recalled = Vec::new();
        for (&number, lease) in &mut self.leases {
            let tasks: Vec<_> = lease.tasks.take(taken).ranges().collect();
            if !tasks.is_empty() {
                recalled.push((
                    lease.worker,
                    LeaseId {
                        shard,
                        epoch: self.epoch,
                        number,
                    },
                    tasks,
                ));
            }
        }
        self.leases.retain(|_, lease| !lease.tasks.is_empty());
        recalled
    }
}

impl LocalShardReplica {
    /// Whether the history of a running task permits a second attempt.
    fn may_repeat(&self, task: u32) -> bool {
        let state = self.state().and_then(|state| state.get(task));
        // Both attempts may crash their nodes, so the budget for lost nodes must allow for that.
        let lost = state.map_or(0, |it| it.attempts_charged(RetryBudgetKind::Lost));
        // A second attempt might run in the environment in which the task has already failed.
        lost < usize::from(self.stage().retry.lost_max) && !self.needs_reference_node(task)
    }
}

impl ShardTable {
    /// Gives second attempts of stragglers to idle workers, the fastest first. Called every
    /// heartbeat.
    pub(super) fn grant_speculative_attempts(&mut self, cx: &mut NodeContext, jobs: &JobTable) {
        for id in self.active.clone() {
            if self
                .arbiter(id)
                .is_some_and(|it| it.speculation.throttled > 0)
                && let Some(arbiter) = self.arbiter_mut(id)
            {
                arbiter.speculation.throttled = 0;
            }
        }
        let loads = self.scheduler.loads.dependable(cx);
        let idle = loads.filter(|(_, load)| load.report.idle_slots > 0);
        let mut idle: Vec<NodeId> = idle.map(|(node, _)| node).collect();
        if idle.is_empty() {
            return;
        }
        // The tasks to which busy slots will turn first.
        let mut waiting = cx.links().backlog() + u64::from(self.backlog(cx, jobs));
        for mut straggler in self.straggler_candidates(cx, jobs) {
            let model = self.scheduler.loads.durations(cx, straggler.shard);
            let speedup = |node: &NodeId| model.speedup(*node, straggler.worker);
            idle.sort_by(|a, b| speedup(b).total_cmp(&speedup(a)));
            for worker in &idle {
                self.repeat_on(cx, jobs, &mut straggler, *worker, &mut waiting);
            }
        }
    }

    /// Returns the leases that have run for a while, those expected to finish last first.
    fn straggler_candidates(&self, cx: &NodeContext, jobs: &JobTable) -> Vec<StragglerCandidate> {
        let may_speculate = |id: &ShardId| {
            let arbiter = self.granting_arbiter(cx, jobs, *id)?;
            let shard = self.shard(*id)?;
            let left = shard.range.count.saturating_sub(shard.counts().finished());
            let waits_for_end =
                cx.has_bug(PlantedBug::IgnoresSpeeds) && left > (shard.range.count / 20).max(1);
            let is_allowed =
                shard.stage().allows_speculation() || cx.has_bug(PlantedBug::RepeatsSideEffects);
            (is_allowed && !waits_for_end).then_some((shard, arbiter))
        };
        let shards: Vec<_> = self.active.iter().filter_map(may_speculate).collect();
        // The run time of the oldest lease of each stage and trusted worker.
        let mut oldest: BTreeMap<_, BTreeMap<NodeId, f64>> = BTreeMap::new();
        for (shard, arbiter) in &shards {
            let of_stage = oldest.entry((shard.id.job, shard.id.stage)).or_default();
            for lease in arbiter
                .leases
                .values()
                .filter(|it| cx.is_trusted(it.worker))
            {
                let elapsed = of_stage.entry(lease.worker).or_default();
                *elapsed = elapsed.max(lease.run_time(cx.now).as_secs_f64());
            }
        }
        let mut candidates = Vec::new();
        for (shard, arbiter) in shards {
            let model = self.scheduler.loads.durations(cx, shard.id);
            let oldest = &oldest[&(shard.id.job, shard.id.stage)];
            let of_lease = |lease| straggler_candidate(cx, (shard, arbiter), lease, model, oldest);
            candidates.extend(arbiter.leases.values().filter_map(of_lease));
        }
        candidates.sort_by(|a, b| b.time_left().total_cmp(&a.time_left()));
        candidates
    }

    /// Grants `worker` as many of a straggler's tasks as it has idle slots for, if that is worth it.
    ///
    /// A task gets only one second attempt, so it is left to a faster slot that is busy but would
    /// still finish it sooner. It then adds to `waiting`, the tasks that such slots have before them.
    fn repeat_on(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        straggler: &mut StragglerCandidate,
        worker: NodeId,
        waiting: &mut u64,
    ) {
        let id = straggler.shard;
        let Some((shard, record)) = self.shard(id).zip(cx.record_of(worker)) else {
            return;
        };
        let loads = &self.scheduler.loads;
        let speedup = loads.durations(cx, id).speedup(worker, straggler.worker);
        let is_promising = worker != straggler.worker
            && !straggler.tasks.is_empty()
            && straggler.is_worth_repeating(speedup, 0.0);
        if !is_promising || !self.is_candidate(cx, jobs, shard, worker) {
            return;
        }
        let Some((footprint, load)) = shard.stage().footprint_on(record).zip(loads.get(worker))
        else {
            return;
        };
        let count = load.idle_capacity(cx.now, footprint, record);
        if count == 0 {
            return;
        }
        let faster = self.faster_capacity(cx, jobs, shard, worker, cx.now, Some(straggler.worker));
        let spare =
            usize::try_from(faster.when_done.saturating_sub(*waiting)).unwrap_or(usize::MAX);
        for task in Vec::from_iter(straggler.tasks.tasks().take(spare)) {
            straggler.tasks.remove(TaskIndexRange::one(task));
            *waiting += 1;
        }
        let is_worth_it = |task: &u32| {
            let transfer = jobs.input_transfer_secs(id, *task, worker);
            straggler.is_worth_repeating(speedup, transfer)
        };
        let wanted = straggler.tasks.tasks().take(count as usize);
        let mut wanted: Vec<_> = wanted.filter(is_worth_it).collect();
        let quota = jobs
            .has_concurrency_limit(id.job)
            .then(|| self.quota_left(id.job) as usize);
        let throttled = wanted.split_off(wanted.len().min(quota.unwrap_or(usize::MAX)));
        if wanted.is_empty() && throttled.is_empty() {
            return;
        }
        for task in wanted.iter().chain(&throttled) {
            straggler.tasks.remove(TaskIndexRange::one(*task));
        }
        let tasks: TaskIndexSet = wanted.into_iter().map(TaskIndexRange::one).collect();
        let Some(arbiter) = self.arbiter_mut(id) else {
            return;
        };
        arbiter.speculation.throttled += throttled.len() as u32;
        arbiter.speculation.mark_granted(&tasks);
        if !tasks.is_empty() {
            let slots = tasks.count() * footprint.slots;
            self.scheduler.loads.occupy_idle_slots(worker, slots);
            self.send_grant(cx, id, worker, tasks, GrantKind::Speculative);
        }
    }

    /// The speculative leases of `worker` that it may give up without losing a task's only attempt.
    pub(crate) fn redundant_leases_of(&self, worker: NodeId) -> Vec<LeaseId> {
        let mut redundant = Vec::new();
        for &shard in &self.active {
            let arbiter = self.arbiter(shard);
            let Some(arbiter) = arbiter.filter(|it| it.has_speculative_attempts()) else {
                continue;
            };
            let leases = arbiter.leases.iter();
            let leases = leases.filter(|(_, it)| it.worker == worker && arbiter.is_redundant(it));
            redundant.extend(leases.map(|(&number, _)| LeaseId {
                shard,
                epoch: arbiter.epoch,
                number,
            }));
        }
        redundant
    }

    /// Recalls leased tasks that `segment` marks as finished, so that their workers can stop them.
    pub(crate) fn recall_finished(&mut self, cx: &mut NodeContext, id: ShardId, segment: &[Span]) {
        let recalled = self
            .arbiter_mut(id)
            .map(|arbiter| arbiter.take_finished_from_leases(id, segment))
            .unwrap_or_default();
        self.scheduler.grants_changed |= !recalled.is_empty(); // this frees quota under a concurrency limit
        for (worker, lease, tasks) in recalled {
            cx.send(worker, Message::Recall { lease, tasks });
        }
    }
}

/// Estimates when a lease will finish. `oldest` has the longest current run time of the stage on
/// each trusted worker, in seconds.
fn straggler_candidate(
    cx: &NodeContext,
    (shard, arbiter): (&LocalShardReplica, &Arbiter),
    lease: &Lease,
    model: StageDurationModel<'_>,
    oldest: &BTreeMap<NodeId, f64>,
) -> Option<StragglerCandidate> {
    let worker = lease.worker;
    let elapsed = lease.run_time(cx.now).as_secs_f64();
    if elapsed < RUN_SECS_MIN {
        return None;
    }
    let may_repeat =
        |task: &u32| arbiter.speculation.allows_another(*task) && shard.may_repeat(*task);
    let tasks = lease.tasks.tasks().filter(may_repeat);
    let mean = model.mean_on(worker).filter(|mean| *mean > elapsed);
    // A task that is long everywhere is not a straggler.
    let running_elsewhere = oldest.iter().filter(|(other, _)| **other != worker);
    let longest_other = running_elsewhere
        .map(|(other, elapsed)| elapsed * model.speedup(*other, worker))
        .fold(model.longest_elsewhere(worker), f64::max);
    Some(StragglerCandidate {
        shard: shard.id,
        worker,
        tasks: tasks.map(TaskIndexRange::one).collect(),
        elapsed,
        expected: mean.unwrap_or(OVERDUE_FACTOR * elapsed),
        longest_other: (model.finished_elsewhere(worker) >= OUTLIER_SAMPLES_MIN)
            .then_some(longest_other),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::JobId;

    fn straggler(elapsed: f64, expected: f64, longest_other: Option<f64>) -> StragglerCandidate {
        StragglerCandidate {
            shard: ShardId {
                job: JobId::from_bytes([1; 32]),
                stage: 0,
                number: 0,
            },
            worker: NodeId::from_bytes([2; 32]),
            tasks: TaskIndexSet::default(),
            elapsed,
            expected,
            longest_other,
        }
    }

    #[test]
    fn faster_node_repeats_a_task_only_if_it_would_finish_first() {
        assert!(straggler(2.0, 16.0, None).is_worth_repeating(8.0, 0.0));
        assert!(!straggler(15.0, 16.0, None).is_worth_repeating(8.0, 0.0));
    }

    #[test]
    fn fetching_the_inputs_counts() {
        assert!(!straggler(2.0, 16.0, None).is_worth_repeating(8.0, 20.0));
        assert!(!straggler(10.0, 20.0, Some(1.0)).is_worth_repeating(1.0, 20.0));
    }

    #[test]
    fn equally_fast_node_repeats_only_outliers() {
        assert!(straggler(10.0, 20.0, Some(1.0)).is_worth_repeating(1.0, 0.0));
        assert!(!straggler(10.0, 20.0, Some(9.0)).is_worth_repeating(1.0, 0.0));
        assert!(!straggler(10.0, 20.0, None).is_worth_repeating(1.0, 0.0));
    }
}
