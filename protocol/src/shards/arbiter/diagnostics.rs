//! Builds a replica's report on why a shard's tasks are waiting. Queries never modify state.

use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use super::Arbiter;
use super::claim_queue::FairShareGroupKey;
use crate::jobs::JobTable;
use crate::lattice::{Segment, TerminalTaskState};
use crate::shards::{LocalShardReplica, ShardTable};
use crate::swarm::NodeContext;
use crate::types::TaskIndexSet;
use crate::wait_reports::{
    ActiveLeaseSummary, ArbiterTaskWaitReport, ITEMS_MAX, JobAheadInQueue, ShardDiagnosticsReport,
    TaskInBackoff, TaskIndexSetSummary, WorkerLoad,
};
use crate::{CapturedOutputContent, NodeId, ShardId, TaskIndexRange};

/// Maximum number of workers in one response, about 10 KiB.
const WORKERS_MAX: usize = 128;
/// Maximum number of lease duration samples kept per shard.
const SAMPLES_MAX: usize = 64;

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
    fn median(&self) -> Option<Duration> {
        let mut sorted: Vec<_> = self.0.iter().copied().collect();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied()
    }
}

impl ShardTable {
    pub(crate) fn shard_report(
        &self,
        cx: &NodeContext,
        jobs: &JobTable,
        id: ShardId,
        tasks: TaskIndexRange,
    ) -> Option<ShardDiagnosticsReport> {
        let shard = self.shard(id)?;
        let granting = shard
            .arbiter
            .as_deref()
            .filter(|arbiter| !arbiter.is_preparing());
        let silent = shard
            .replicas
            .iter()
            .copied()
            .filter(|node| !cx.is_reachable(*node));
        Some(ShardDiagnosticsReport {
            reporter: cx.me(),
            shard: id,
            unreachable: silent.collect(),
            counts: shard.counts(),
            failures: failures(shard, tasks),
            arbiter: granting.map(|arbiter| self.arbiter_report(cx, jobs, id, arbiter, tasks)),
        })
    }

    fn arbiter_report(
        &self,
        cx: &NodeContext,
        jobs: &JobTable,
        id: ShardId,
        arbiter: &Arbiter,
        tasks: TaskIndexRange,
    ) -> ArbiterTaskWaitReport {
        let now = cx.now;
        let summary =
            |set: &TaskIndexSet| TaskIndexSetSummary::from_set(&set.intersection(&[tasks]));
        let pending = arbiter.pending.intersection(&[tasks]);
        let blocked = || {
            arbiter
                .blocked
                .iter()
                .filter(|(task, _)| tasks.contains(**task))
        };
        let delays = arbiter
            .delayed
            .iter()
            .filter(|(_, task)| tasks.contains(*task))
            .map(|(until, task)| TaskInBackoff {
                task: *task,
                wait_ms: ms(until.since(now)),
                stderr: arbiter
                    .last_stderr
                    .get(task)
                    .cloned()
                    .unwrap_or(CapturedOutputContent::EMPTY),
            });
        let leases = arbiter.leases.values().map(|lease| ActiveLeaseSummary {
            worker: lease.worker,
            tasks: summary(&lease.tasks),
            since_ms: ms(now.since(lease.since)),
        });
        // Collect the tasks whose outcome a worker has reported, but whose outputs are still being
        // copied to this node.
        let reported = self
            .reports_awaiting_blobs()
            .filter(|report| report.lease.shard == id);
        let reported: TaskIndexSet = reported
            .flat_map(|report| &report.outcomes)
            .map(|(range, _)| *range)
            .collect();
        // A retry avoids the node on which the task last failed. Report that as a reason for
        // waiting only if this task is the only pending one.
        let only = pending.tasks().next().filter(|_| pending.count() == 1);
        let failed = only.and_then(|task| arbiter.avoid.get(&task)).copied();
        let rejected = self.scheduler.rejected_by.iter();
        let rejected = rejected.filter(|((job, stage, _), _)| (*job, *stage) == (id.job, id.stage));
        let avoids = rejected
            .map(|((.., node), until)| (*node, *until))
            .chain(failed)
            .filter(|(_, until)| *until > now);
        ArbiterTaskWaitReport {
            epoch: arbiter.epoch,
            needs: jobs
                .get(id.job)
                .map(|job| job.unmet_dependencies(id.stage))
                .unwrap_or_default(),
            pending: TaskIndexSetSummary::from_set(&pending),
            waiting_ms: arbiter.waiting_since.map(|since| ms(now.since(since))),
            delays: delays.take(ITEMS_MAX).collect(),
            blocked: TaskIndexSetSummary::from_set(
                &blocked()
                    .map(|(task, _)| TaskIndexRange::one(*task))
                    .collect(),
            ),
            blocked_by: blocked().next().map(|(_, needed)| *needed),
            leases: leases
                .filter(|lease| lease.tasks.tasks > 0)
                .take(ITEMS_MAX)
                .collect(),
            recording: summary(&reported).tasks + summary(&arbiter.unreplicated_tasks()).tasks,
            lacks_majority: cx.is_isolated() && self.scheduler.buffered_shards.contains(&id),
            avoids: avoids
                .take(ITEMS_MAX)
                .map(|(node, until)| (node, ms(until.since(now))))
                .collect(),
            held_back: self
                .scheduler
                .holds
                .keys()
                .copied()
                .take(ITEMS_MAX)
                .collect(),
            at_parallel_limit: self.is_throttled(jobs, id.job),
            ahead: self.job_ahead_of(cx, jobs, id),
            workers: self.worker_loads(cx),
        }
    }

    /// The job whose tasks would be granted before those of this shard now.
    fn job_ahead_of(
        &self,
        cx: &NodeContext,
        jobs: &JobTable,
        id: ShardId,
    ) -> Option<JobAheadInQueue> {
        let queue = &self.scheduler.queue;
        let mine = queue.rank_of(id)?;
        // Tasks that no node can run delay no other tasks.
        let can_run = |group: &&FairShareGroupKey| {
            cx.workers(group.submitter, group.needs.allows_volunteers)
                .any(|record| group.needs.are_met_by(record))
        };
        let mut others =
            queue.in_grant_order(queue.groups().map(|(group, _)| group).filter(can_run));
        let (other, _) = others.find(|(other, _)| other.job != id.job)?;
        let job = other.job;
        let first = queue.rank_of(other).filter(|first| *first <= mine)?;
        let tasks: u64 = queue.stages_of(job).map(|(_, pending)| pending).sum();
        Some(JobAheadInQueue {
            job,
            name: jobs
                .get(job)
                .map(|job| job.spec.name.clone())
                .unwrap_or_default(),
            priority: first.0.0,
            tasks: u32::try_from(tasks).unwrap_or(u32::MAX),
        })
    }

    /// The tasks that each worker runs for this node's arbiters, and when one of them is likely to
    /// end.
    fn worker_loads(&self, cx: &NodeContext) -> Vec<WorkerLoad> {
        let mut loads: BTreeMap<NodeId, WorkerLoad> = BTreeMap::new();
        for arbiter in self
            .unfinished
            .iter()
            .filter_map(|(_, id)| self.arbiter(*id))
        {
            let usual = arbiter.lease_durations.median();
            for lease in arbiter.leases.values() {
                let left = usual.map(|usual| ms(usual.saturating_sub(cx.now.since(lease.since))));
                let none = WorkerLoad {
                    node: lease.worker,
                    tasks: 0,
                    free_in_ms: None,
                };
                let load = loads.entry(lease.worker).or_insert(none);
                load.tasks = load.tasks.saturating_add(lease.tasks.count());
                load.free_in_ms = load.free_in_ms.into_iter().chain(left).min();
            }
        }
        loads.into_values().take(WORKERS_MAX).collect()
    }
}

fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Returns a bounded list of the permanently failed tasks, followed by unfinished tasks that have a
/// failed attempt.
fn failures(shard: &LocalShardReplica, tasks: TaskIndexRange) -> Segment {
    let from_first = || {
        shard
            .state()
            .into_iter()
            .flat_map(|state| state.spans_from(tasks.first))
    };
    let spans = || from_first().take_while(|span| span.range.first < tasks.end());
    let ended =
        spans().filter(|span| matches!(span.state.terminal, Some(TerminalTaskState::Exhausted(_))));
    let open =
        spans().filter(|span| span.state.terminal.is_none() && !span.state.failures.is_empty());
    ended.chain(open).take(ITEMS_MAX).collect()
}
