//! Invariant: an attempt on a trusted node survives a gap (a period in which the node is
//! unreachable). It is stopped only if its task has finished, its job was stopped, or an attempt
//! with more run time is alive.
//!
//! Every stop that the node did not choose itself is checked, whatever its cause, and so is every
//! discarded success. Precisely:
//! - Another attempt justifies a stop only if a single attempt may run at a time: with side
//!   effects, `max_parallel` or `speculate = false`.
//! - An arbiter learns run times from messages, so message delay counts against the attempt they
//!   describe. Workers must report their run time accurately.
//! - For the same reason, an attempt counts as alive until the last message that renews it has
//!   arrived.
//! - A speculative attempt may be stopped to make room for other tasks.
//! - A draining node may discard a success that no arbiter accepts.
//! - Frozen time is not run time. A frozen attempt may also be stopped if its node drains, needs the
//!   slot on battery, or has resumed the lease without it while it was paused.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_protocol::message::{Grant, LeaseProgress};
use swarm_protocol::{
    FreezerState, JobId, LeaseId, Message, NodeId, ShardId, TaskIndexRange, Time,
};

use super::Invariant;
use crate::virtual_time::history::{
    JobHistory, SimObservation, SimObservationHistory, task_indexes,
};

/// Allowed timing error. Covers the drift between two clocks during the longest run, and how long
/// an arbiter relies on a lease renewal.
const TOLERANCE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct AttemptSurvivesDisconnectInvariant {
    /// The attempts of each task, oldest first.
    attempts: BTreeMap<(ShardId, u32), Vec<AttemptExpectedToSurvive>>,
    /// When each new lease was granted to another node.
    granted: BTreeMap<LeaseId, Time>,
    /// When an arbiter last received a renewal of each lease from its worker.
    renewed: BTreeMap<(NodeId, LeaseId), Time>,
    stopped_jobs: BTreeSet<JobId>,
    draining: BTreeSet<NodeId>,
    untrusted: BTreeSet<NodeId>,
    /// Node IDs that two machines may share, so their attempts cannot be told apart.
    ambiguous: BTreeSet<NodeId>,
    has_frozen: bool,
}

struct AttemptExpectedToSurvive {
    node: NodeId,
    /// The lease under which the attempt started, followed by the leases that continued it.
    leases: Vec<LeaseId>,
    accepted_at: Time,
    /// The earliest start time that an arbiter may assume for the attempt. `latest_start` is the
    /// latest.
    earliest_start: Time,
    latest_start: Time,
    has_succeeded: bool,
    frozen_since: Option<Time>,
    /// Whether its node may stop the attempt because of a pause, or because it is speculative.
    is_dispensable: bool,
    /// When the attempt failed, was stopped or released, or its node went down.
    ended_at: Option<Time>,
}

impl AttemptSurvivesDisconnectInvariant {
    /// Calls `visit` for each attempt of `tasks` on `node`.
    fn for_each_attempt(
        &mut self,
        node: NodeId,
        shard: ShardId,
        tasks: &[TaskIndexRange],
        mut visit: impl FnMut(&mut AttemptExpectedToSurvive),
    ) {
        for task in tasks.iter().flat_map(|range| task_indexes(*range)) {
            let attempts = self.attempts.get_mut(&(shard, task)).into_iter().flatten();
            attempts
                .filter(|attempt| attempt.node == node)
                .for_each(&mut visit);
        }
    }

    fn on_accepted(
        &mut self,
        now: Time,
        node: NodeId,
        lease: LeaseId,
        tasks: &[(TaskIndexRange, u16)],
        is_speculative: bool,
    ) {
        self.mark_frozen_dispensable(|_, attempt| attempt.node == node);
        let earliest_start = self.granted.get(&lease).copied().unwrap_or(now);
        for task in tasks.iter().flat_map(|(range, _)| task_indexes(*range)) {
            self.attempts
                .entry((lease.shard, task))
                .or_default()
                .push(AttemptExpectedToSurvive {
                    node,
                    leases: vec![lease],
                    accepted_at: now,
                    earliest_start,
                    latest_start: now,
                    has_succeeded: false,
                    frozen_since: None,
                    is_dispensable: is_speculative,
                    ended_at: None,
                });
        }
    }

    fn mark_frozen_dispensable(
        &mut self,
        is_selected: impl Fn(&(ShardId, u32), &AttemptExpectedToSurvive) -> bool,
    ) {
        if !self.has_frozen {
            return;
        }
        for (task, attempts) in &mut self.attempts {
            for attempt in attempts.iter_mut().filter(|it| it.frozen_since.is_some()) {
                attempt.is_dispensable |= is_selected(task, attempt);
            }
        }
    }

    fn on_freezer_decided(&mut self, now: Time, node: NodeId, lease: LeaseId, state: FreezerState) {
        self.has_frozen = true;
        let of_shard = self
            .attempts
            .range_mut((lease.shard, 0)..=(lease.shard, u32::MAX));
        for attempt in of_shard
            .flat_map(|(_, attempts)| attempts)
            .filter(|it| it.node == node && it.leases[0] == lease)
        {
            match (state, attempt.frozen_since.take()) {
                (FreezerState::Frozen, since) => attempt.frozen_since = since.or(Some(now)),
                (FreezerState::Thawed, since) => {
                    let frozen_for = now.since(since.unwrap_or(now));
                    attempt.accepted_at = attempt.accepted_at + frozen_for;
                    attempt.latest_start = attempt.latest_start.max(attempt.accepted_at);
                }
            }
        }
    }

    fn on_grant(&mut self, now: Time, worker: NodeId, grant: &Grant) {
        let Some(earlier) = grant.continues else {
            self.granted.insert(grant.lease, now);
            return;
        };
        let tasks: Vec<_> = grant.tasks.iter().map(|(range, _)| *range).collect();
        self.for_each_attempt(worker, earlier.shard, &tasks, |attempt| {
            if attempt.leases.contains(&earlier) {
                attempt.leases.push(grant.lease);
            }
        });
    }

    /// Checks that a worker which asks to resume a lease reports its run time accurately, and links
    /// the lease to its attempts. The checker may not have seen the lease before, because a node
    /// sends no message when it grants a lease to itself.
    fn on_resume_sent(
        &mut self,
        now: Time,
        node: NodeId,
        lease: LeaseId,
        progress: &LeaseProgress,
    ) -> Result<(), String> {
        self.mark_frozen_dispensable(|(shard, task), attempt| {
            let is_offered = progress
                .running
                .iter()
                .any(|it| it.indexes().contains(task));
            attempt.node == node && *shard == lease.shard && !is_offered
        });
        let stated = Duration::from_millis(progress.run_ms);
        for task in progress
            .running
            .iter()
            .flat_map(|range| task_indexes(*range))
        {
            let attempts = self
                .attempts
                .get_mut(&(lease.shard, task))
                .into_iter()
                .flatten();
            let Some(attempt) = attempts.rev().find(|attempt| attempt.node == node) else {
                continue;
            };
            if !attempt.leases.contains(&lease) {
                attempt.leases.push(lease);
            }
            let actual = attempt
                .frozen_since
                .unwrap_or(now)
                .since(attempt.accepted_at);
            if stated.abs_diff(actual) > TOLERANCE && !self.ambiguous.contains(&node) {
                return Err(format!(
                    "{node:?} reports {stated:?} of run time for {lease:?}, but ran for {actual:?}"
                ));
            }
        }
        Ok(())
    }

    fn on_resume_received(
        &mut self,
        now: Time,
        from: NodeId,
        lease: LeaseId,
        progress: &LeaseProgress,
    ) {
        self.renewed.insert((from, lease), now);
        let assumed_start = Time::from_micros(
            now.as_micros()
                .saturating_sub(progress.run_ms.saturating_mul(1000)),
        );
        self.for_each_attempt(from, lease.shard, &progress.running, |attempt| {
            if attempt.leases.contains(&lease) {
                attempt.latest_start = attempt.latest_start.max(assumed_start);
            }
        });
    }

    fn mark_ended(&mut self, now: Time, node: NodeId, lease: LeaseId, tasks: &[TaskIndexRange]) {
        self.for_each_attempt(node, lease.shard, tasks, |attempt| {
            if attempt.leases[0] == lease {
                attempt.ended_at.get_or_insert(now);
            }
        });
    }

    fn on_dropped(
        &self,
        history: &SimObservationHistory,
        node: NodeId,
        lease: LeaseId,
        tasks: &[TaskIndexRange],
    ) -> Result<(), String> {
        let shard = lease.shard;
        let is_exempt = self.untrusted.contains(&node) || self.ambiguous.contains(&node);
        let Some(job) = history.jobs.get(&shard.job) else {
            return Ok(());
        };
        if is_exempt || self.stopped_jobs.contains(&shard.job) {
            return Ok(());
        }
        let tasks = tasks.iter().flat_map(|range| task_indexes(*range));
        for task in tasks.filter(|task| !job.is_task_finished(shard.stage, *task)) {
            let Some(attempts) = self.attempts.get(&(shard, task)) else {
                continue;
            };
            let is_stopped = |it: &&AttemptExpectedToSurvive| {
                it.node == node && it.leases[0] == lease && it.ended_at.is_none()
            };
            let Some(stopped) = attempts.iter().find(is_stopped) else {
                continue;
            };
            let is_discarded_by_drain = (stopped.has_succeeded || stopped.frozen_since.is_some())
                && self.draining.contains(&node);
            let is_superseded = is_exclusive(job, shard.stage)
                && attempts
                    .iter()
                    .any(|other| self.supersedes(history.now, other, stopped));
            if !(is_discarded_by_drain || is_superseded || stopped.is_dispensable) {
                let run_time = history.now.since(stopped.accepted_at);
                return Err(format!(
                    "{node:?} stops task {task} of {lease:?} after {run_time:?} without a reason"
                ));
            }
        }
        Ok(())
    }

    /// Whether the attempt `other` justifies stopping the attempt `stopped`: the scheduling node
    /// (arbiter) may have seen both alive at once, with `other` having run longer.
    fn supersedes(
        &self,
        now: Time,
        other: &AttemptExpectedToSurvive,
        stopped: &AttemptExpectedToSurvive,
    ) -> bool {
        let renewals = other
            .leases
            .iter()
            .filter_map(|lease| self.renewed.get(&(other.node, *lease)).copied());
        let alive_until = other.ended_at.map(|ended| renewals.fold(ended, Time::max));
        let was_alive = alive_until.is_none_or(|until| until + TOLERANCE >= stopped.earliest_start);
        let frozen_for = now.since(stopped.frozen_since.unwrap_or(now));
        other.node != stopped.node
            && !self.untrusted.contains(&other.node)
            && (was_alive || self.ambiguous.contains(&other.node))
            && other.earliest_start <= stopped.latest_start + frozen_for + TOLERANCE
    }
}

/// Whether a task of this stage may have only one attempt at a time.
fn is_exclusive(job: &JobHistory, stage: u16) -> bool {
    let stage = job.spec.stages.get(usize::from(stage));
    job.spec.options.parallel_max.is_some()
        || stage.is_some_and(|stage| !stage.allows_speculation())
}

impl Invariant for AttemptSurvivesDisconnectInvariant {
    fn name(&self) -> &'static str {
        "attempts_survive_gaps"
    }

    fn check(
        &mut self,
        history: &SimObservationHistory,
        observation: &SimObservation<'_>,
    ) -> Result<(), String> {
        let now = history.now;
        match *observation {
            SimObservation::Accepted {
                node,
                lease,
                tasks,
                is_speculative,
            } => self.on_accepted(now, node, lease, tasks, is_speculative),
            SimObservation::SendDecided {
                to,
                message: Message::Grant(grant),
                ..
            } => self.on_grant(now, to, grant),
            SimObservation::SendDecided {
                node,
                message: Message::Resume {
                    lease, progress, ..
                },
                ..
            } => {
                self.on_resume_sent(now, node, *lease, progress)?;
            }
            SimObservation::Received {
                from,
                message: Message::Resume {
                    lease, progress, ..
                },
                ..
            } => {
                self.on_resume_received(now, from, *lease, progress);
            }
            SimObservation::Received {
                from,
                message: Message::Heartbeat(heartbeat),
                ..
            } => {
                self.renewed
                    .extend(heartbeat.leases.iter().map(|lease| ((from, *lease), now)));
            }
            SimObservation::AttemptFinished {
                node,
                lease,
                task,
                outcome,
            } if outcome.status.is_success() => {
                let task = [TaskIndexRange {
                    first: task,
                    count: 1,
                }];
                self.for_each_attempt(node, lease.shard, &task, |it| {
                    it.has_succeeded |= it.leases[0] == lease
                });
            }
            SimObservation::AttemptFinished {
                node, lease, task, ..
            } => self.mark_ended(
                now,
                node,
                lease,
                &[TaskIndexRange {
                    first: task,
                    count: 1,
                }],
            ),
            SimObservation::Released { node, lease, tasks }
            | SimObservation::Declined { node, lease, tasks } => {
                self.mark_ended(now, node, lease, tasks);
            }
            SimObservation::Dropped { node, lease, tasks } => {
                self.on_dropped(history, node, lease, tasks)?;
                self.mark_ended(now, node, lease, tasks);
            }
            SimObservation::FreezerDecided {
                node, lease, state, ..
            } => self.on_freezer_decided(now, node, lease, state),
            SimObservation::Down { node } => {
                self.draining.remove(&node);
                for attempt in self
                    .attempts
                    .values_mut()
                    .flatten()
                    .filter(|attempt| attempt.node == node)
                {
                    attempt.ended_at.get_or_insert(now);
                }
            }
            SimObservation::Stopped { job } | SimObservation::Expired { job, .. } => {
                self.stopped_jobs.insert(job);
            }
            SimObservation::Draining { node } => drop(self.draining.insert(node)),
            SimObservation::SimAttackerNode { node, .. } | SimObservation::Removed { node } => {
                self.untrusted.insert(node);
            }
            SimObservation::StateLost { node } => drop(self.ambiguous.insert(node)),
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_history::{InvariantTestFixture, TestJob, id, record, single_task};
    use super::*;

    /// A history in which task 0 starts on node 1 and, ten seconds later, also on node 2.
    fn two_attempts(job: &TestJob) -> InvariantTestFixture<AttemptSurvivesDisconnectInvariant> {
        let accepts = |history: InvariantTestFixture<AttemptSurvivesDisconnectInvariant>,
                       node: u8| {
            history.observe(&SimObservation::Accepted {
                node: id(node),
                lease: job.lease(3, node.into()),
                tasks: &[(single_task(0), 0)],
                is_speculative: false,
            })
        };
        accepts(
            accepts(
                InvariantTestFixture::new(AttemptSurvivesDisconnectInvariant::default())
                    .with_job(job),
                1,
            )
            .after_secs(10),
            2,
        )
        .after_secs(5)
    }

    fn stops(
        history: InvariantTestFixture<AttemptSurvivesDisconnectInvariant>,
        job: &TestJob,
        node: u8,
    ) -> InvariantTestFixture<AttemptSurvivesDisconnectInvariant> {
        history.observe(&SimObservation::Dropped {
            node: id(node),
            lease: job.lease(3, node.into()),
            tasks: &[single_task(0)],
        })
    }

    #[test]
    fn attempt_may_stop_only_after_task_finishes_or_job_stops() {
        let job = TestJob::new(1);
        stops(two_attempts(&job), &job, 1).assert_violation("without a reason");
        stops(two_attempts(&job), &job, 2).assert_violation("without a reason");
        stops(
            two_attempts(&job).sends(3, 2, &record(job.shard(), 3, job.done(0))),
            &job,
            1,
        )
        .assert_holds();
        stops(
            two_attempts(&job).observe(&SimObservation::Stopped { job: job.id }),
            &job,
            1,
        )
        .assert_holds();
    }

    #[test]
    fn exclusive_task_may_stop_only_the_younger_attempt() {
        let job = TestJob::with_parallel_limit(1, 1);
        stops(two_attempts(&job), &job, 2).assert_holds();
        stops(two_attempts(&job), &job, 1).assert_violation("after 15s");
    }

    #[test]
    fn dead_attempt_does_not_justify_a_stop() {
        let job = TestJob::with_parallel_limit(1, 1);
        let history = two_attempts(&job)
            .observe(&SimObservation::Down { node: id(1) })
            .observe(&SimObservation::Down { node: id(2) })
            .after_secs(5);
        let third = SimObservation::Accepted {
            node: id(4),
            lease: job.lease(3, 4),
            tasks: &[(single_task(0), 0)],
            is_speculative: false,
        };
        stops(history.observe(&third), &job, 4).assert_violation("without a reason");
    }

    #[test]
    fn detects_discarded_success() {
        let job = TestJob::new(1);
        stops(
            two_attempts(&job).runs(1, job.lease(3, 1), 0, &job.outcome(0)),
            &job,
            1,
        )
        .assert_violation("without a reason");
    }

    #[test]
    fn detects_misreported_run_time() {
        let job = TestJob::new(1);
        let resume = |run_ms| {
            let progress = LeaseProgress {
                run_ms,
                running: vec![single_task(0)],
                succeeded: Vec::new(),
                started_as: None,
            };
            Message::Resume {
                lease: job.lease(3, 1),
                tasks: vec![single_task(0)],
                progress,
            }
        };
        two_attempts(&job)
            .sends(1, 3, &resume(15_000))
            .assert_holds();
        two_attempts(&job)
            .sends(1, 3, &resume(0))
            .assert_violation("of run time");
    }
}
