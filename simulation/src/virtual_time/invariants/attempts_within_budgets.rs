//! Invariant: a task's attempts stay within each retry budget: `retry.max` retries after task
//! failures, `retry.lost_max` after lost nodes, and a limit on attempts that nodes rejected.
//!
//! Each side of a network partition may spend a full budget, so the precise rules are:
//! - The attempts that start and end in one epoch exceed a budget by at most one. The allowance
//!   applies again each time the arbiter loses its state, because it may then reuse an epoch.
//! - A node that has reported a task as finished, or its budget as exhausted, never grants the task
//!   again.
//! - Attempts that their worker resumed or released count against no budget, since a node may
//!   withdraw such a charge first.
//! - An attempt that was recorded under several ids counts once, and not as lost if its real failure
//!   is known.
//! - After the swarm settles, a task is reported as exhausted only if a budget is used up or its
//!   failure is not retryable.

use std::collections::{BTreeMap, BTreeSet};

use swarm_protocol::lattice::{AttemptId, RetryBudgetKind, Span, TaskState, TerminalTaskState};
use swarm_protocol::message::Grant;
use swarm_protocol::{
    AttemptStatus, Epoch, Message, NodeId, Query, QueryResponse, RetryPolicy, ShardId,
};

use super::Invariant;
use crate::virtual_time::history::{
    SimObservation, SimObservationHistory, segment_in_message, task_indexes,
};

/// A task's failed attempts, by the ids under which they were recorded.
type ChargedAttempts = BTreeMap<AttemptId, AttemptCharge>;

/// What a failed attempt counts against.
#[derive(Clone, Copy, Debug)]
struct AttemptCharge {
    budget: RetryBudgetKind,
    /// The node that ran the attempt.
    node: NodeId,
    /// The id under which the attempt was started. All its ids count as one attempt.
    started_as: AttemptId,
}

const BUDGETS: [RetryBudgetKind; 3] = [
    RetryBudgetKind::Lost,
    RetryBudgetKind::Rejected,
    RetryBudgetKind::Failed,
];

#[derive(Default)]
pub(super) struct RetryBudgetInvariant {
    /// Each task's failed attempts, as reported by any node.
    reported_by_any: BTreeMap<(ShardId, u32), ChargedAttempts>,
    /// What each node has itself reported about each shard.
    reported_by_node: BTreeMap<(NodeId, ShardId), ObservedShardAttempts>,
    /// How often each node lost its state, for example to a disk wipe. Nodes are identified by the
    /// tie-breaker value in the epochs that they create.
    state_losses: BTreeMap<u64, usize>,
    /// Attempts that their worker resumed or released, and that therefore count against no retry
    /// budget.
    uncharged: BTreeSet<(ShardId, u32, AttemptId)>,
    /// The lease under which each node last started a task.
    started: BTreeMap<(NodeId, ShardId, u32), AttemptId>,
}

#[derive(Default)]
struct ObservedShardAttempts {
    attempts: BTreeMap<u32, ChargedAttempts>,
    finished: BTreeSet<u32>,
}

impl RetryBudgetInvariant {
    fn on_segment(
        &mut self,
        history: &SimObservationHistory,
        shard: ShardId,
        segment: &[Span],
    ) -> Result<(), String> {
        for span in segment
            .iter()
            .filter(|span| !span.state.failures.is_empty())
        {
            let Some(retry) = retry_policy(history, shard) else {
                continue;
            };
            for task in task_indexes(span.range) {
                let attempts = self.reported_by_any.entry((shard, task)).or_default();
                merge_attempts(attempts, &span.state);
                check_per_epoch_budgets(
                    retry,
                    &charged_attempts(attempts, &self.uncharged, shard, task),
                    &self.state_losses,
                )
                .map_err(|reason| format!("task {task} of {shard:?}: {reason}"))?;
            }
        }
        Ok(())
    }

    fn record_reported_state(&mut self, node: NodeId, shard: ShardId, segment: &[Span]) {
        let reported = self.reported_by_node.entry((node, shard)).or_default();
        for span in segment {
            if span.state.terminal.is_some() {
                reported.finished.extend(task_indexes(span.range));
            }
            if !span.state.failures.is_empty() {
                task_indexes(span.range).for_each(|task| {
                    merge_attempts(reported.attempts.entry(task).or_default(), &span.state);
                });
            }
        }
    }

    fn on_grant(
        &self,
        history: &SimObservationHistory,
        node: NodeId,
        grant: &Grant,
    ) -> Result<(), String> {
        let shard = grant.lease.shard;
        let (Some(reported), Some(retry)) = (
            self.reported_by_node.get(&(node, shard)),
            retry_policy(history, shard),
        ) else {
            return Ok(());
        };
        for task in grant
            .tasks
            .iter()
            .flat_map(|(range, _)| task_indexes(*range))
        {
            let known = reported
                .attempts
                .get(&task)
                .map(|known| charged_attempts(known, &self.uncharged, shard, task));
            if reported.finished.contains(&task) {
                return Err(format!(
                    "{node:?} grants task {task} of {shard:?} after reporting it as finished"
                ));
            }
            // Another attempt may have used up the budget while this one was running.
            let continues_uncharged = |attempts: &ChargedAttempts| {
                (grant.continues).is_some_and(|old| !attempts.contains_key(&old.into()))
            };
            let is_over_budget =
                |it: &ChargedAttempts| is_exhausted(retry, it) && !continues_uncharged(it);
            if let Some(attempts) = known.filter(is_over_budget) {
                return Err(format!(
                    "{node:?} grants task {task} of {shard:?} although attempts {attempts:?} exhausted {retry:?}"
                ));
            }
        }
        Ok(())
    }
}

/// Returns the attempts of a task that count, or may count, against a retry budget.
fn charged_attempts(
    known: &ChargedAttempts,
    uncharged: &BTreeSet<(ShardId, u32, AttemptId)>,
    shard: ShardId,
    task: u32,
) -> ChargedAttempts {
    let is_charged = |attempt: &AttemptId| !uncharged.contains(&(shard, task, *attempt));
    let has_ended = |started_as: AttemptId| {
        known.values().any(|charge| {
            charge.started_as == started_as
                && matches!(
                    charge.budget,
                    RetryBudgetKind::Failed | RetryBudgetKind::Rejected
                )
        })
    };
    known
        .iter()
        .filter(|(attempt, _)| is_charged(attempt))
        .filter(|(_, charge)| {
            charge.budget != RetryBudgetKind::Lost || !has_ended(charge.started_as)
        })
        .map(|(attempt, charge)| (*attempt, *charge))
        .collect()
}

fn retry_policy(history: &SimObservationHistory, shard: ShardId) -> Option<&RetryPolicy> {
    Some(
        &history
            .jobs
            .get(&shard.job)?
            .spec
            .stages
            .get(usize::from(shard.stage))?
            .retry,
    )
}

/// Merges a task's failed attempts from `state` into `known`. An attempt that was exempted from the
/// retry budgets stays exempt even if other nodes still count it, and an attempt's real failure
/// status replaces "lost with its node".
fn merge_attempts(known: &mut ChargedAttempts, state: &TaskState) {
    for (attempt, charged) in attempts_of(state) {
        let known = known.entry(attempt).or_insert(charged);
        if known.budget == RetryBudgetKind::Lost || charged.budget == RetryBudgetKind::Free {
            *known = charged;
        }
    }
}

fn attempts_of(state: &TaskState) -> impl Iterator<Item = (AttemptId, AttemptCharge)> + '_ {
    state.failures.iter().map(|(attempt, failure)| {
        let charge = AttemptCharge {
            budget: RetryBudgetKind::for_status(&failure.status),
            node: failure.node,
            started_as: failure.started_as.unwrap_or(*attempt),
        };
        (*attempt, charge)
    })
}

/// Counts the failed attempts that use up this retry budget. The first time that each node refuses
/// to run the task is not counted.
fn count_charged<'a>(
    attempts: impl Iterator<Item = &'a AttemptCharge>,
    budget: RetryBudgetKind,
) -> usize {
    let nodes: BTreeMap<AttemptId, NodeId> = attempts
        .filter(|charge| charge.budget == budget)
        .map(|charge| (charge.started_as, charge.node))
        .collect();
    let uncharged = if budget == RetryBudgetKind::Rejected {
        nodes.values().collect::<BTreeSet<_>>().len()
    } else {
        0
    };
    nodes.len() - uncharged
}

fn is_exhausted(retry: &RetryPolicy, attempts: &ChargedAttempts) -> bool {
    BUDGETS
        .into_iter()
        .any(|budget| count_charged(attempts.values(), budget) > budget.max(retry))
}

fn check_per_epoch_budgets(
    retry: &RetryPolicy,
    attempts: &ChargedAttempts,
    state_losses: &BTreeMap<u64, usize>,
) -> Result<(), String> {
    let epochs: BTreeSet<_> = attempts.values().map(|it| it.started_as.epoch).collect();
    for epoch in epochs {
        let epoch_uses = 1 + state_losses.get(&epoch.tiebreaker).copied().unwrap_or(0);
        for budget in BUDGETS {
            let of_epoch: ChargedAttempts = attempts
                .iter()
                .filter(|(id, it)| id.epoch == epoch && it.started_as.epoch == epoch)
                .map(|(it, at)| (*it, *at))
                .collect();
            let spent = count_charged(of_epoch.values(), budget);
            if spent > (budget.max(retry) + 1) * epoch_uses {
                return Err(format!(
                    "{spent} attempts charged to {budget:?} in {epoch:?} exceed {retry:?}: {of_epoch:?}"
                ));
            }
        }
    }
    Ok(())
}

/// Checks that no task failed permanently while it still had retries left. Only valid for the
/// queries at the end of the run, when the responding node knows all attempts of a task.
fn check_exhausted_tasks(
    history: &SimObservationHistory,
    shard: ShardId,
    segment: &[Span],
) -> Result<(), String> {
    let Some(retry) = retry_policy(history, shard) else {
        return Ok(());
    };
    for Span { range, state } in segment {
        let Some(TerminalTaskState::Exhausted(results)) = &state.terminal else {
            continue;
        };
        // Reconstruct how the attempts counted when the task ran out of retries. Attempts that
        // counted as lost then may since have been exempted from the retry budget, or have had
        // their real status reported.
        let were_lost = results.outcome().status == AttemptStatus::Lost;
        let as_charged = |mut charge: AttemptCharge| {
            if were_lost || charge.budget == RetryBudgetKind::Free {
                charge.budget = RetryBudgetKind::Lost;
            }
            charge
        };
        let attempts = attempts_of(state)
            .map(|(attempt, charge)| (attempt, as_charged(charge)))
            .collect();
        // A task whose dependency failed is marked as permanently failed without using any retries.
        // `finished_tasks_were_executed` checks that case.
        if matches!(results.outcome().status, AttemptStatus::Rejected(_)) {
            continue;
        }
        if retry.allows(&results.outcome().status) && !is_exhausted(retry, &attempts) {
            return Err(format!(
                "tasks {range:?} of {shard:?} were marked as exhausted after only {attempts:?}, under {retry:?}"
            ));
        }
    }
    Ok(())
}

impl Invariant for RetryBudgetInvariant {
    fn name(&self) -> &'static str {
        "attempts_within_budgets"
    }

    fn check(
        &mut self,
        history: &SimObservationHistory,
        observation: &SimObservation<'_>,
    ) -> Result<(), String> {
        match observation {
            SimObservation::Sent {
                node,
                message: Message::Grant(grant),
                ..
            } => self.on_grant(history, *node, grant),
            SimObservation::Started {
                node, lease, task, ..
            } => {
                self.started
                    .insert((*node, lease.shard, *task), AttemptId::from(*lease));
                Ok(())
            }
            SimObservation::Sent {
                node,
                message:
                    Message::Resume { lease, tasks, .. } | Message::Release { lease, tasks, .. },
                ..
            } => {
                for task in tasks.iter().flat_map(|range| task_indexes(*range)) {
                    // The attempt has changed its id unobserved if its node was briefly the arbiter.
                    let started = self.started.get(&(*node, lease.shard, task)).copied();
                    let ids = started.into_iter().chain([AttemptId::from(*lease)]);
                    self.uncharged.extend(ids.map(|id| (lease.shard, task, id)));
                }
                Ok(())
            }
            // An arbiter takes tasks back from its own worker without a message. If it crashes before
            // that is on disk, it charges them when it restarts.
            SimObservation::Dropped { node, lease, tasks }
                if lease.epoch.tiebreaker == Epoch::NONE.next(*node).tiebreaker =>
            {
                let tasks = tasks.iter().flat_map(|range| task_indexes(*range));
                let attempt = AttemptId::from(*lease);
                self.uncharged
                    .extend(tasks.map(|task| (lease.shard, task, attempt)));
                Ok(())
            }
            SimObservation::Sent { node, message, .. } => {
                let Some((shard, segment)) = segment_in_message(message) else {
                    return Ok(());
                };
                self.record_reported_state(*node, shard, segment);
                self.on_segment(history, shard, segment)
            }
            SimObservation::QueryAnswered {
                query: Query::Shard { shard, .. },
                response: QueryResponse::Shard { segment, .. },
                ..
            } => {
                self.on_segment(history, *shard, segment)?;
                if history.settled {
                    check_exhausted_tasks(history, *shard, segment)
                } else {
                    Ok(())
                }
            }
            SimObservation::StateLost { node } => {
                self.reported_by_node.retain(|(other, _), _| other != node);
                *self
                    .state_losses
                    .entry(Epoch::NONE.next(*node).tiebreaker)
                    .or_default() += 1;
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_history::{
        InvariantTestFixture, TestJob, exhausted, failure, grant, id, record,
    };
    use swarm_protocol::TaskIndexRange;

    use super::*;

    fn trapped() -> AttemptStatus {
        AttemptStatus::Trapped("unreachable".into())
    }

    /// A history in which node 1 recorded `traps` trapped attempts of task 0.
    fn after_traps(job: &TestJob, traps: u64) -> InvariantTestFixture<RetryBudgetInvariant> {
        (1..=traps).fold(
            InvariantTestFixture::new(RetryBudgetInvariant::default()).with_job(job),
            |history, number| {
                history.sends(
                    1,
                    2,
                    &record(
                        job.shard(),
                        1,
                        failure(0, job.lease(1, number), 3, trapped()),
                    ),
                )
            },
        )
    }

    #[test]
    fn accepts_retry_within_budget() {
        let job = TestJob::trapping(1);
        after_traps(&job, 1)
            .sends(1, 3, &grant(job.lease(1, 2), 0))
            .assert_holds();
    }

    #[test]
    fn detects_grant_beyond_budget() {
        let job = TestJob::trapping(1);
        after_traps(&job, 2)
            .sends(1, 3, &grant(job.lease(1, 3), 0))
            .assert_violation("grants task 0");
    }

    #[test]
    fn detects_too_many_failures_in_one_epoch() {
        after_traps(&TestJob::trapping(1), 3).assert_violation("3 attempts charged to Failed");
    }

    #[test]
    fn resumed_attempt_is_not_charged() {
        let job = TestJob::trapping(1);
        let lost = |number| {
            record(
                job.shard(),
                1,
                failure(0, job.lease(1, number), 3, AttemptStatus::Lost),
            )
        };
        let history = || {
            (1..=2).fold(
                InvariantTestFixture::new(RetryBudgetInvariant::default()).with_job(&job),
                |history, number| history.sends(1, 2, &lost(number)),
            )
        };
        let next_grant = grant(job.lease(1, 9), 0);
        history()
            .sends(1, 3, &next_grant)
            .assert_violation("grants task 0");
        let tasks = vec![TaskIndexRange { first: 0, count: 1 }];
        let resume = Message::Resume {
            lease: job.lease(1, 1),
            tasks,
            progress: Default::default(),
        };
        history()
            .sends(3, 1, &resume)
            .sends(1, 3, &next_grant)
            .assert_holds();
    }

    #[test]
    fn node_may_grant_again_after_losing_its_state() {
        let job = TestJob::trapping(1);
        let history = after_traps(&job, 2).observe(&SimObservation::StateLost { node: id(1) });
        history
            .sends(1, 3, &grant(job.lease(1, 3), 0))
            .assert_holds();
    }

    #[test]
    fn detects_grant_of_finished_task() {
        let job = TestJob::new(1);
        let history = InvariantTestFixture::new(RetryBudgetInvariant::default())
            .with_job(&job)
            .sends(1, 2, &record(job.shard(), 1, job.done(0)));
        history
            .sends(1, 3, &grant(job.lease(1, 2), 0))
            .assert_violation("reporting it as finished");
    }

    #[test]
    fn detects_premature_exhaustion_after_settling() {
        let job = TestJob::trapping(1);
        let early = [exhausted(0, job.lease(1, 1), 3, trapped())];
        let history = || InvariantTestFixture::new(RetryBudgetInvariant::default()).with_job(&job);
        history()
            .answers_shard(1, job.shard(), &early)
            .assert_holds();
        history()
            .observe(&SimObservation::Settled)
            .answers_shard(1, job.shard(), &early)
            .assert_violation("marked as exhausted");
    }

    #[test]
    fn accepts_status_learned_after_task_was_exhausted_as_lost() {
        let job = TestJob::trapping(1);
        let rejected = AttemptStatus::Rejected("it is not installed".into());
        let mut span = exhausted(0, job.lease(1, 1), 3, AttemptStatus::Lost);
        span.state
            .failures
            .extend(failure(0, job.lease(1, 2), 3, rejected).state.failures);
        InvariantTestFixture::new(RetryBudgetInvariant::default())
            .with_job(&job)
            .observe(&SimObservation::Settled)
            .answers_shard(1, job.shard(), &[span])
            .assert_holds();
    }

    #[test]
    fn accepts_exhaustion_after_budget_is_spent() {
        let job = TestJob::trapping(1);
        let mut span = exhausted(0, job.lease(1, 1), 3, trapped());
        span.state
            .failures
            .extend(failure(0, job.lease(1, 2), 3, trapped()).state.failures);
        InvariantTestFixture::new(RetryBudgetInvariant::default())
            .with_job(&job)
            .observe(&SimObservation::Settled)
            .answers_shard(1, job.shard(), &[span])
            .assert_holds();
    }
}
