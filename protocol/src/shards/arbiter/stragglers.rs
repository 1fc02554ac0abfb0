//! Speculative execution: near the end of a shard, unusually slow tasks are granted a second time.
//!
//! Invariants:
//! - A task gets at most one speculative attempt per arbiter term, and never on the node that
//!   already runs it.
//! - A stage that does not allow speculation gets no speculative attempts.
//! - The first success is recorded and the other attempt is recalled. Failures are handled in
//!   `reports`.
//!
//! See also: `grants` issues the speculative attempts that this module offers.
//!
//! Source: backup tasks of MapReduce (Dean and Ghemawat, 2004 §3.6).

use core::time::Duration;
use std::collections::VecDeque;

use super::{Arbiter, ArbiterPhase};
use crate::lattice::{RetryBudgetKind, Span};
use crate::shards::{PageableShardState, ShardTable};
use crate::swarm::NodeContext;
use crate::types::TaskIndexSet;
use crate::{LeaseId, Message, NodeId, ShardId, TaskIndexRange};

/// Maximum number of lease duration samples kept per shard.
const SAMPLES_MAX: usize = 64;
/// Minimum number of lease duration samples before any task counts as a straggler.
const SAMPLES_MIN: usize = 3;
/// Minimum run time before a task counts as a straggler.
const STRAGGLER_RUN_TIME_MIN: Duration = Duration::from_secs(1);
/// Speculation starts when 1/20 of a shard's tasks, or a single task, remain.
const TAIL_DIVISOR: u32 = 20;

/// Durations between grant and first report, or between two reports, of the leases of a shard.
#[derive(Debug, Default)]
pub(super) struct LeaseReportIntervals(VecDeque<Duration>);

impl LeaseReportIntervals {
    pub(super) fn push(&mut self, duration: Duration) {
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(duration);
    }

    /// The median lease duration; `None` before the first report.
    pub(super) fn median(&self) -> Option<Duration> {
        let mut sorted: Vec<_> = self.0.iter().copied().collect();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied()
    }

    /// Twice the median lease duration; `None` while there are too few samples. A high percentile
    /// would be set by the slow node itself.
    fn straggler_threshold(&self) -> Option<Duration> {
        let median = self.median().filter(|_| self.0.len() >= SAMPLES_MIN)?;
        Some((median * 2).max(STRAGGLER_RUN_TIME_MIN))
    }
}

/// The speculative attempts of one shard.
#[derive(Debug, Default)]
pub(super) struct SpeculativeAttemptTracker {
    /// Tasks that may be granted a second time.
    pub(super) offered: TaskIndexSet,
    /// Tasks that were granted a second time.
    granted: TaskIndexSet,
}

impl SpeculativeAttemptTracker {
    /// Records that these tasks may have more than one running attempt.
    pub(super) fn mark_granted(&mut self, tasks: &TaskIndexSet) {
        tasks.ranges().for_each(|range| self.offered.remove(range));
        self.granted.extend(tasks.ranges());
    }

    pub(super) fn remove(&mut self, range: TaskIndexRange) {
        self.offered.remove(range);
        self.granted.remove(range);
    }
}

impl Arbiter {
    /// Whether any task was granted a second time.
    pub(super) fn has_speculative_attempts(&self) -> bool {
        !self.speculation.granted.is_empty()
    }

    /// Takes up to `count` tasks that run on other nodes and may be granted to `worker`
    /// speculatively.
    pub(super) fn take_speculative_tasks(&mut self, worker: NodeId, count: u32) -> TaskIndexSet {
        let runs_there = |task| {
            self.leases
                .values()
                .any(|it| it.worker == worker && it.tasks.contains(task))
        };
        let others = self
            .speculation
            .offered
            .tasks()
            .filter(|task| !runs_there(*task));
        let taken: TaskIndexSet = others
            .take(count as usize)
            .map(TaskIndexRange::one)
            .collect();
        self.speculation.mark_granted(&taken);
        taken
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

impl ShardTable {
    /// Offers the tasks of slow leases for speculative execution once few of the shard's tasks
    /// remain. Called every tick for each unfinished shard.
    pub(super) fn find_stragglers(&mut self, cx: &NodeContext, id: ShardId) {
        let Some(shard) = self.shard_mut(id).filter(|_| !cx.links().is_empty()) else {
            return;
        };
        if !shard.stage().allows_speculation() {
            return;
        }
        let left = shard.range.count.saturating_sub(shard.counts().finished());
        // Both attempts may crash their nodes, so the task's budget for lost nodes must allow for
        // that.
        let lost_max = usize::from(shard.stage().retry.lost_max);
        let (PageableShardState::Loaded(state), Some(arbiter)) = (&shard.facts, &mut shard.arbiter)
        else {
            return;
        };
        let may_be_lost = |task: &u32| {
            state
                .get(*task)
                .map_or(0, |state| state.attempts_charged(RetryBudgetKind::Lost))
                < lost_max
        };
        // A second attempt might run in the environment in which the task has already failed.
        let is_reserved = |task: &u32| {
            state
                .get(*task)
                .is_some_and(|state| state.environment_failure().is_some())
        };
        let nothing_waits =
            arbiter.pending.is_empty() && arbiter.delayed.is_empty() && arbiter.blocked.is_empty();
        let is_tail = left <= (shard.range.count / TAIL_DIVISOR).max(1)
            && arbiter.phase == ArbiterPhase::Granting
            && nothing_waits;
        let Some(slow) = arbiter
            .lease_durations
            .straggler_threshold()
            .filter(|_| is_tail)
        else {
            return;
        };
        let SpeculativeAttemptTracker { offered, granted } = &mut arbiter.speculation;
        let before = offered.count();
        for lease in arbiter
            .leases
            .values()
            .filter(|lease| cx.now.since(lease.since) > slow)
        {
            let fresh = lease
                .tasks
                .tasks()
                .filter(|task| !granted.contains(*task) && !is_reserved(task))
                .filter(may_be_lost);
            offered.extend(fresh.map(TaskIndexRange::one));
        }
        self.scheduler.grants_changed |= offered.count() > before;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn straggler_threshold_needs_minimum_samples() {
        let mut durations = LeaseReportIntervals::default();
        durations.push(Duration::from_millis(900));
        durations.push(Duration::from_millis(900));
        assert_eq!(durations.straggler_threshold(), None);
        durations.push(Duration::from_millis(900));
        assert_eq!(
            durations.straggler_threshold(),
            Some(Duration::from_millis(1800))
        );
    }

    #[test]
    fn slow_node_does_not_raise_straggler_threshold() {
        let mut durations = LeaseReportIntervals::default();
        (0..40).for_each(|_| durations.push(Duration::from_millis(10)));
        (0..20).for_each(|_| durations.push(Duration::from_secs(60)));
        assert_eq!(
            durations.straggler_threshold(),
            Some(STRAGGLER_RUN_TIME_MIN)
        );
    }
}
