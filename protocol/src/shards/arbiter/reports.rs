//! Turns the outcomes that workers report into facts, and schedules retries.
//!
//! Invariants:
//! - An outcome is recorded only after its blobs have been replicated (`replication::outputs`).
//! - A failed attempt is charged to the task's retry budget at most once.
//! - A failure does not end a task while a trusted node holds a lease on another attempt of it.
//!
//! A speculative attempt that runs out of memory on a small machine must not stop the healthy one.
//! If the retry budget does not cover such a failure, it is not recorded, and the other attempt
//! decides.
//!
//! A node that cannot start a task fails at once, so it is always free and would use up every
//! task's retries. Its first rejection of a task is therefore free, and the stage avoids it for a
//! while.
//!
//! See also: `group_commit` buffers the outcomes; `records` persists and replicates them;
//! `fallback` excuses failures in shipped environments.

use core::cmp::Reverse;
use core::time::Duration;
use std::collections::BTreeSet;

use super::group_commit::LeaseTaskOutcomes;
use super::records::PendingAcks;
use super::volunteers::{sanitize_volunteer_outcome, volunteer_lease_duration};
use crate::jobs::JobTable;
use crate::lattice::{
    AttemptId, FailedTaskAttempt, RecordedOutcomes, RetryBudgetKind, Segment, ShardTaskStates,
    Span, TaskState, TerminalTaskState,
};
use crate::planted::PlantedBug;
use crate::shards::{LocalShardReplica, ShardTable};
use crate::swarm::NodeContext;
use crate::types::TaskIndexSet;
use crate::{
    AttemptStatus, LeaseId, Message, NodeId, Outcome, OutcomeReportingNode, RetryPolicy, ShardId,
    StageSpec, TaskIndexRange,
};

/// How long a retry avoids the node on which the task failed, so that other nodes can claim it
/// first.
const FAILED_NODE_COOLDOWN: Duration = Duration::from_secs(2);
/// How long a stage avoids a node that could not start its tasks, provided that others can take
/// them. It is long because the cause is rarely fixed quickly.
const REJECTING_NODE_COOLDOWN: Duration = Duration::from_secs(60);
/// The same for tasks that run in place. Whether a node may use a directory does not change by
/// itself, and asking it again would use up the retries of a task that is queued for long.
const IN_PLACE_REJECTION_COOLDOWN: Duration = Duration::from_hours(24);
/// Maximum number of tasks per shard whose latest standard error is retained, at most 32 KiB in
/// total.
const LAST_STDERR_MAX: usize = 32;
/// Limit on the estimated size of the task state that one worker report may create, in bytes. An
/// outcome for a range of tasks can be copied for each of them, so a short message could take
/// gigabytes. Tasks beyond the limit stay leased until the worker repeats its report.
const REPORT_FACTS_BYTES_MAX: usize = 8 << 20;

impl ShardTable {
    pub(crate) fn on_report(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        mut report: LeaseTaskOutcomes,
    ) {
        let now = cx.now;
        let from = report.from;
        let id = report.lease;
        if cx.has_bug(PlantedBug::TakesFencedReports) && self.arbiter(id.shard).is_some() {
            return self.record_reports(cx, jobs, id.shard, vec![report]);
        }
        let volunteer_stage = self.stage_of(id.shard).filter(|_| !cx.is_trusted(from));
        if let Some(stage) = volunteer_stage {
            report
                .outcomes
                .iter_mut()
                .for_each(|(_, outcome)| sanitize_volunteer_outcome(stage, outcome));
        }
        let time_to_deliver = volunteer_stage.map(volunteer_lease_duration);
        let runs_command = self.stage_of(id.shard).is_some_and(StageSpec::runs_command);
        let producer = OutcomeReportingNode {
            node: from,
            is_volunteer: !cx.is_trusted(from),
        };
        let contested = if cx.is_trusted(from) {
            Vec::new()
        } else {
            self.contested_trusted_tasks(cx, id.shard)
        };
        let Some(arbiter) = self.arbiter_of(id) else {
            return cx.send(from, Message::Fenced(id));
        };
        if !contested.is_empty() {
            // If a trusted node is also running a task, only its outcome counts, not the
            // volunteer's.
            arbiter.recall_from_volunteers(cx, id.shard, &contested);
        }
        let Some(lease) = arbiter
            .leases
            .get_mut(&id.number)
            .filter(|lease| lease.worker == from)
        else {
            // An unknown lease is not necessarily stale: it is also removed once all of its tasks
            // are reported. Do not fence the worker while those outcomes await blobs or
            // replication.
            let waits =
                arbiter.is_recording(id) || arbiter.buffered.leases().any(|(_, lease)| lease == id);
            if !waits
                && !self
                    .reports_awaiting_blobs()
                    .any(|report| report.lease == id)
            {
                cx.send(from, Message::Fenced(id));
            }
            return;
        };
        report.started_as = lease.started_as;
        let mut bytes_left = REPORT_FACTS_BYTES_MAX;
        for (range, mut outcome) in core::mem::take(&mut report.outcomes) {
            if matches!(
                outcome.status,
                AttemptStatus::Lost | AttemptStatus::Unreachable
            ) {
                outcome.status = lease.status_if_lost(now);
            }
            if matches!(outcome.status, AttemptStatus::EnvironmentFailure(_)) {
                let reason = "the node reported a status that only an arbiter may assign";
                outcome.status = AttemptStatus::Rejected(reason.into());
            }
            outcome.usage = outcome.usage.filter(|_| runs_command);
            outcome.producer = Some(Box::new(producer));
            let tasks_max =
                u32::try_from(bytes_left / outcome.estimated_size()).unwrap_or(u32::MAX);
            let accepted = lease.tasks.take(&[TaskIndexRange {
                count: range.count.min(tasks_max),
                ..range
            }]);
            bytes_left -= accepted.count() as usize * outcome.estimated_size();
            report
                .outcomes
                .extend(accepted.ranges().map(|range| (range, outcome.clone())));
        }
        arbiter
            .lease_durations
            .push(now.since(core::mem::replace(&mut lease.since, now)));
        if lease.tasks.is_empty() {
            arbiter.leases.remove(&id.number);
        }
        if report.outcomes.is_empty() {
        } else if report.blobs().next().is_none() {
            self.buffer_report(cx, jobs, report);
        } else if cx.has_bug(PlantedBug::SkipsOutputs) {
            report.holders = BTreeSet::from([from, cx.me()]);
            self.buffer_report(cx, jobs, report);
        } else if let Some(time) = time_to_deliver {
            self.await_volunteer_blobs(cx, report, now + time);
        } else {
            self.replicate_outputs(cx, report, None);
        }
    }

    /// Continues processing a report once its blobs are replicated. If they could not be, its
    /// attempts end with the status in `failure` instead.
    pub(in crate::shards) fn on_outputs_replicated(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        mut report: LeaseTaskOutcomes,
        failure: Option<AttemptStatus>,
    ) {
        if self.arbiter_of(report.lease).is_none() || jobs.is_stopped(cx, report.lease.shard.job) {
            return; // the worker retains the outcomes and offers them to the next arbiter
        }
        if let Some(status) = failure {
            for (_, outcome) in &mut report.outcomes {
                *outcome = Outcome::without_output(status.clone());
            }
        }
        self.buffer_report(cx, jobs, report);
    }

    /// Records reported outcomes of a shard. Each worker gets an acknowledgement once they are
    /// replicated.
    pub(super) fn record_reports(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        id: ShardId,
        reports: Vec<LeaseTaskOutcomes>,
    ) {
        let mut segment = Segment::new();
        let mut acks = PendingAcks::new();
        let needs_verification = reports.iter().any(|it| it.has_unverified_holder(cx));
        for report in reports {
            let tasks = report.outcomes.iter().map(|(range, _)| *range);
            acks.entry((report.from, report.lease))
                .or_default()
                .extend(tasks);
            segment.extend(self.outcomes_to_facts(cx, jobs, report));
        }
        self.record_facts(cx, jobs, id, segment, acks);
        // The check that followed the holder's reconnection did not see these results.
        if needs_verification {
            self.schedule_holder_verification(id);
        }
    }

    /// Converts reported outcomes into task state updates for replication, and schedules retries of
    /// failed tasks.
    pub(super) fn outcomes_to_facts(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        mut report: LeaseTaskOutcomes,
    ) -> Segment {
        let from = report.from;
        let id = report.lease;
        let outcomes = core::mem::take(&mut report.outcomes);
        let mut segment = Segment::new();
        let running_elsewhere: TaskIndexSet = self
            .contested_trusted_tasks(cx, id.shard)
            .into_iter()
            .collect();
        let may_vary = self.shard(id.shard).is_some_and(|shard| shard.may_vary);
        let rank = may_vary.then(|| Reverse(rank_of(cx, id)));
        for (range, mut outcome) in outcomes {
            self.draw_findings(cx, jobs, id.shard, from, range, &outcome.status);
            if outcome.status.is_success() {
                outcome.attempt = rank;
                segment.extend(self.success_facts(cx, from, id, range, outcome, &report.holders));
            } else {
                for task in range.indexes() {
                    let excuse = self.excuse_failure(cx, jobs, id.shard, from, task, &outcome);
                    let excused = excuse.map(|status| Outcome {
                        status,
                        ..outcome.clone()
                    });
                    segment.extend(self.failure_fact(
                        cx,
                        &report,
                        task,
                        excused.as_ref().unwrap_or(&outcome),
                        &running_elsewhere,
                    ));
                }
            }
        }
        segment
    }

    /// Converts successful attempts into task state updates. Runs of a non-deterministic program
    /// may differ, so an arbiter keeps only the first success, tagged with its rank; if
    /// several arbiters each kept one, the highest wins on merge. A volunteer's success is
    /// likewise ignored if the task has already succeeded.
    fn success_facts(
        &self,
        cx: &NodeContext,
        node: NodeId,
        id: LeaseId,
        range: TaskIndexRange,
        outcome: Outcome,
        holders: &BTreeSet<NodeId>,
    ) -> Segment {
        let mut tasks = TaskIndexSet::from_iter([range]);
        let first_counts = self
            .shard(id.shard)
            .filter(|shard| shard.may_vary || !cx.is_trusted(node));
        for (range, state) in first_counts
            .and_then(LocalShardReplica::state)
            .into_iter()
            .flat_map(ShardTaskStates::states)
        {
            if matches!(state.terminal, Some(TerminalTaskState::Done(_))) {
                tasks.remove(range);
            }
        }
        TaskState::from_terminal(TerminalTaskState::Done(RecordedOutcomes::one(
            outcome,
            holders.iter().copied(),
        )))
        .into_segment(tasks.ranges())
    }

    /// Converts a failed attempt into a task state update. The task is retried if its retry policy
    /// allows. Otherwise it fails permanently, unless `running_elsewhere` shows that another
    /// attempt of it is still running.
    fn failure_fact(
        &mut self,
        cx: &mut NodeContext,
        report: &LeaseTaskOutcomes,
        task: u32,
        outcome: &Outcome,
        running_elsewhere: &TaskIndexSet,
    ) -> Option<Span> {
        let node = report.from;
        let id = report.lease;
        let budget = RetryBudgetKind::for_status(&outcome.status);
        let is_in_place = self.shard(id.shard)?.stage().program.in_place().is_some();
        let retry_immediately = match budget {
            RetryBudgetKind::Free | RetryBudgetKind::Lost => true,
            // The node could not start the task, but another node may be able to.
            RetryBudgetKind::Rejected => {
                let stage = (id.shard.job, id.shard.stage, node);
                let cooldown = if is_in_place {
                    IN_PLACE_REJECTION_COOLDOWN
                } else {
                    REJECTING_NODE_COOLDOWN
                };
                self.scheduler.rejected_by.insert(stage, cx.now + cooldown);
                self.has_untried_worker(cx, id.shard)
            }
            RetryBudgetKind::Failed => false,
        };
        let is_hopeless = is_in_place
            && budget == RetryBudgetKind::Rejected
            && self.have_all_rejected(cx, id.shard);
        let extra_retries = match budget {
            RetryBudgetKind::Lost => usize::from(cx.has_bug(PlantedBug::RetriesLostOnceMore)),
            RetryBudgetKind::Free | RetryBudgetKind::Rejected => 0,
            RetryBudgetKind::Failed => usize::from(cx.has_bug(PlantedBug::RetriesOnceMore)),
        };
        let jitter = cx.rng.u64(0..=250);
        let shard = self
            .shard_mut(id.shard)
            .filter(|shard| !shard.is_task_finished(task))?;
        let failure = FailedTaskAttempt {
            node,
            status: outcome.status.clone(),
            started_as: report.started_as,
        };
        let mut state = TaskState::failed(AttemptId::from(id), failure);
        // The worker may already have reported this attempt after a restart.
        let mut known = shard
            .state()
            .and_then(|state| state.get(task))
            .cloned()
            .unwrap_or_default();
        known.join(&state);
        // A task's list of failed attempts is bounded, and attempts that use no retry can fill it.
        // Treat the retry budget as spent then, since further failures could not be counted and the
        // task would be retried forever.
        let is_uncounted = known.is_at_failure_limit() && !matches!(budget, RetryBudgetKind::Free);
        let spent = if is_uncounted || is_hopeless {
            usize::MAX
        } else {
            known.attempts_charged(budget)
        };
        let retry = &shard.spec.stages[usize::from(id.shard.stage)].retry;
        if retry.allows(&outcome.status) && spent <= budget.max(retry) + extra_retries {
            let until = cx.now
                + Duration::from_millis(if retry_immediately {
                    0
                } else {
                    back_off_ms(retry, spent, jitter)
                });
            let arbiter = shard.arbiter.as_deref_mut()?;
            // The task becomes grantable again after the back-off, preferably to other nodes.
            if !arbiter.has_speculative_attempts()
                || !arbiter
                    .leases
                    .values()
                    .any(|lease| lease.tasks.contains(task))
            {
                arbiter.delayed.insert((until, task));
            }
            arbiter
                .avoid
                .insert(task, (node, until + FAILED_NODE_COOLDOWN));
            arbiter.last_stderr.insert(task, outcome.stderr.clone());
            if arbiter.last_stderr.len() > LAST_STDERR_MAX {
                arbiter.last_stderr.pop_first();
            }
            cx.wake_at(until, "back-off");
        } else if running_elsewhere.contains(task) {
            // The task is out of retries, but another attempt is still running. Do not record this
            // failure, since any arbiter would then fail the task (`fail_over_budget`). A lost
            // attempt is recorded as `Unreachable`, which uses no retry, because its node would
            // otherwise report it as lost after a restart.
            let uncharged = (budget == RetryBudgetKind::Lost).then_some(FailedTaskAttempt {
                node,
                status: AttemptStatus::Unreachable,
                started_as: report.started_as,
            })?;
            state = TaskState::failed(AttemptId::from(id), uncharged);
        } else {
            state.terminal = Some(TerminalTaskState::Exhausted(RecordedOutcomes::one(
                outcome.clone(),
                report.holders.iter().copied(),
            )));
        }
        Some(Span {
            range: TaskIndexRange::one(task),
            state,
        })
    }

    pub(super) fn requeue_after_back_off(&mut self, cx: &NodeContext, id: ShardId) {
        let Some(arbiter) = self.arbiter_mut(id) else {
            return;
        };
        let mut any = false;
        while let Some((_, task)) = arbiter
            .delayed
            .first()
            .copied()
            .filter(|(until, _)| *until <= cx.now)
        {
            arbiter.delayed.pop_first();
            arbiter.pending.insert(TaskIndexRange::one(task));
            any = true;
        }
        self.scheduler.grants_changed |= any;
    }
}

/// The rank of a success that this node records now for a lease.
fn rank_of(cx: &NodeContext, lease: LeaseId) -> AttemptId {
    let mut reach = cx.reach();
    if cx.has_bug(PlantedBug::IgnoresMajority) {
        reach.reachable = reach.total;
    }
    AttemptId::from(lease).ranked(reach)
}

/// The back-off before the next attempt after `failures` failures. `jitter`, in thousandths,
/// spreads out simultaneous retries.
fn back_off_ms(retry: &RetryPolicy, failures: usize, jitter: u64) -> u64 {
    let doublings = u32::try_from(failures.saturating_sub(1).min(20)).unwrap_or(20);
    let wait = retry
        .backoff_ms
        .saturating_mul(1 << doublings)
        .min(retry.backoff_ms_max);
    wait + wait * jitter / 1000
}
