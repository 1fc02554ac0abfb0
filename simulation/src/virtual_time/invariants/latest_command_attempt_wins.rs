//! Invariant: runs of a native command may produce different results, so the latest attempt wins.
//! While no node is lost or partitioned and links deliver all messages in order, the result
//! returned for a task never changes. Otherwise two arbiters may each record a run; once the swarm
//! settles, every node returns the latest attempt that was ever returned, or a later one.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use swarm_protocol::lattice::{AttemptId, TerminalTaskState};
use swarm_protocol::{NodeId, Outcome, Query, QueryResponse, ShardId};

use super::Invariant;
use crate::virtual_time::history::{SimObservation, SimObservationHistory, task_indexes};

/// The attempt named in a query response. Later attempts sort first.
type ReportedAttempt = Option<Reverse<AttemptId>>;

#[derive(Default)]
pub(super) struct LatestAttemptWinsInvariant {
    /// For each task, the first node that returned a result and the latest attempt returned so far.
    reported: BTreeMap<(ShardId, u32), (NodeId, ReportedAttempt)>,
}

impl LatestAttemptWinsInvariant {
    fn on_done(
        &mut self,
        history: &SimObservationHistory,
        node: NodeId,
        task: (ShardId, u32),
        outcome: &Outcome,
    ) -> Result<(), String> {
        if outcome.attempt.is_none() {
            return Err(format!(
                "task {task:?}: {node:?} returned {outcome:?} without an attempt ID"
            ));
        }
        let (first, reported) = self.reported.entry(task).or_insert((node, outcome.attempt));
        let may_change = if history.settled {
            outcome.attempt <= *reported
        } else {
            // A node that has yet to join runs its jobs alone, as in a partition.
            let submitted = history.jobs[&task.0.job].submitted;
            let is_early = history.full_mesh_at.is_some_and(|at| submitted < at);
            history.disrupted || history.unreliable_links || is_early
        };
        if *reported != outcome.attempt && !may_change {
            return Err(format!(
                "task {task:?}: {first:?} returned attempt {reported:?}, then {node:?} returned {:?}",
                outcome.attempt
            ));
        }
        *reported = outcome.attempt.min(*reported);
        Ok(())
    }
}

impl Invariant for LatestAttemptWinsInvariant {
    fn name(&self) -> &'static str {
        "latest_command_attempt_wins"
    }

    fn check(
        &mut self,
        history: &SimObservationHistory,
        observation: &SimObservation<'_>,
    ) -> Result<(), String> {
        let SimObservation::QueryAnswered {
            node,
            query: Query::Shard { shard, .. },
            response: QueryResponse::Shard { segment, .. },
            ..
        } = observation
        else {
            return Ok(());
        };
        if !history
            .jobs
            .get(&shard.job)
            .is_some_and(|job| job.runs_command(shard.stage))
        {
            return Ok(());
        }
        for span in segment.iter() {
            let Some(TerminalTaskState::Done(results)) = &span.state.terminal else {
                continue;
            };
            for task in task_indexes(span.range) {
                self.on_done(history, *node, (*shard, task), results.outcome())?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use swarm_protocol::lattice::Span;

    use super::super::test_history::{InvariantTestFixture, TestJob};
    use super::*;

    /// A successful result of task 0, produced under lease `number`.
    fn done(job: &TestJob, number: u64) -> Span {
        job.done_with(
            0,
            Outcome {
                attempt: Some(Reverse(job.lease(1, number).into())),
                ..job.outcome(0)
            },
        )
    }

    fn reported(job: &TestJob) -> InvariantTestFixture<LatestAttemptWinsInvariant> {
        InvariantTestFixture::new(LatestAttemptWinsInvariant::default())
            .with_job(job)
            .answers_shard(1, job.shard(), &[done(job, 2)])
    }

    #[test]
    fn result_is_stable_without_disruptions() {
        let job = TestJob::with_commands(1);
        reported(&job)
            .answers_shard(2, job.shard(), &[done(&job, 2)])
            .assert_holds();
        reported(&job)
            .answers_shard(2, job.shard(), &[done(&job, 1)])
            .assert_violation("then");
        reported(&job)
            .answers_shard(2, job.shard(), &[job.done(0)])
            .assert_violation("without an attempt ID");
    }

    #[test]
    fn delays_excuse_only_a_job_from_before_all_nodes_were_linked() {
        let job = TestJob::with_commands(1);
        let changes_if_linked_after = |seconds| {
            reported(&job)
                .after_secs(seconds)
                .observe(&SimObservation::FullyLinkedWithDelays)
                .answers_shard(2, job.shard(), &[done(&job, 3)])
        };
        changes_if_linked_after(10).assert_holds();
        changes_if_linked_after(0).assert_violation("then");
    }

    #[test]
    fn latest_attempt_wins_after_partition() {
        let job = TestJob::with_commands(1);
        let healed = || {
            reported(&job)
                .observe(&SimObservation::Disrupted)
                .observe(&SimObservation::Settled)
        };
        healed()
            .answers_shard(2, job.shard(), &[done(&job, 3)])
            .assert_holds();
        healed()
            .answers_shard(2, job.shard(), &[done(&job, 1)])
            .assert_violation("then");
    }
}
