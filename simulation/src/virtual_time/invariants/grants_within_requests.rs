//! Invariant: a worker is granted no more than it requested. An arbiter grants at most one batch
//! per work request. A batch is the worker's free slots or, if larger, the number of tasks of a
//! stage that it claims to finish in the requested time. A batch may be split between stages.
//! Leases continued under a new arbiter do not count as new work, and speculative ones are not
//! requested.
//!
//! A work request replaces the previous one, unless the arbiter answers the previous one earlier in
//! the same event loop turn.

use std::collections::BTreeMap;

use swarm_protocol::message::{Grant, StageThroughput};
use swarm_protocol::{JobId, Message, NodeId, ShardId, Time};

use super::Invariant;
use crate::virtual_time::history::{SimObservation, SimObservationHistory, task_indexes};

/// The most work, in milliseconds, granted at once to a worker that gets more tasks than it has
/// slots.
const BATCH_MS_MAX: u64 = 1000;
/// The most tasks in one batch, however fast the worker is.
const BATCH_TASKS_MAX: u64 = 4096;
/// Fixed-point scale for the work that a worker may still be granted: this many units equal one
/// batch of tasks, the most that one work request allows.
const UNITS_PER_BATCH: u64 = 1 << 20;

#[derive(Default)]
pub(super) struct GrantsWithinRequestsInvariant {
    credits: BTreeMap<(NodeId, NodeId), RemainingTaskGrantAllowance>,
}

/// How much one arbiter may still grant to one worker.
#[derive(Default)]
struct RemainingTaskGrantAllowance {
    /// The remaining credit, in fractions of a batch (see `UNITS_PER_BATCH`).
    units: u64,
    /// When the arbiter received the last work request.
    requested_at: Time,
    /// The highest slot count among the work requests that may still be answered.
    slots: u32,
    batches: Vec<MaxGrantableStageTasks>,
    last_request: (u32, Vec<MaxGrantableStageTasks>),
}

/// How many tasks of one stage a worker can finish in the time that it requests work for.
#[derive(Clone, Copy)]
struct MaxGrantableStageTasks {
    stage: (JobId, u16),
    tasks: u64,
}

impl MaxGrantableStageTasks {
    fn from_rate(rate: &StageThroughput, batch_ms: u16) -> Self {
        let tasks = (u64::from(rate.rate) * u64::from(batch_ms).min(BATCH_MS_MAX) + 500) / 1000;
        Self {
            stage: (rate.job, rate.stage),
            tasks,
        }
    }
}

impl RemainingTaskGrantAllowance {
    /// Returns the number of tasks in one batch for the stage of `shard`.
    fn batch_size(&self, shard: ShardId) -> u64 {
        let of_stage = self
            .batches
            .iter()
            .filter(|it| it.stage == (shard.job, shard.stage));
        let tasks = of_stage.map(|it| it.tasks).max().unwrap_or(0);
        u64::from(self.slots.max(1)).max(tasks).min(BATCH_TASKS_MAX)
    }
}

impl GrantsWithinRequestsInvariant {
    fn on_work_request(
        &mut self,
        now: Time,
        between: (NodeId, NodeId),
        slots: u32,
        batches: Vec<MaxGrantableStageTasks>,
    ) {
        let credit = self.credits.entry(between).or_default();
        if credit.requested_at != now {
            credit.units = credit.units.min(UNITS_PER_BATCH);
            (credit.slots, credit.batches) = std::mem::take(&mut credit.last_request);
        }
        credit.units += UNITS_PER_BATCH;
        credit.requested_at = now;
        credit.slots = credit.slots.max(slots);
        credit.batches.extend(&batches);
        credit.last_request = (slots, batches);
    }

    fn on_grant(&mut self, arbiter: NodeId, worker: NodeId, grant: &Grant) -> Result<(), String> {
        let tasks: u64 = grant
            .tasks
            .iter()
            .map(|(range, _)| task_indexes(*range).len() as u64)
            .sum();
        let credit = self.credits.entry((arbiter, worker)).or_default();
        let batch = credit.batch_size(grant.lease.shard);
        let Some(remaining_units) = credit.units.checked_sub(tasks * UNITS_PER_BATCH / batch)
        else {
            let allowed = credit.units * batch / UNITS_PER_BATCH;
            return Err(format!(
                "{arbiter:?} grants {tasks} tasks to {worker:?}, which requested only {allowed} more"
            ));
        };
        credit.units = remaining_units;
        Ok(())
    }
}

impl Invariant for GrantsWithinRequestsInvariant {
    fn name(&self) -> &'static str {
        "grants_within_requests"
    }

    fn check(
        &mut self,
        history: &SimObservationHistory,
        observation: &SimObservation<'_>,
    ) -> Result<(), String> {
        match observation {
            SimObservation::Received {
                node,
                from,
                message:
                    Message::WorkRequest {
                        slots,
                        rates,
                        batch_ms,
                        ..
                    },
            } => {
                let batches = rates
                    .iter()
                    .map(|rate| MaxGrantableStageTasks::from_rate(rate, *batch_ms))
                    .collect();
                self.on_work_request(history.now, (*node, *from), *slots, batches);
                Ok(())
            }
            SimObservation::SendDecided {
                node,
                to,
                message: Message::Grant(grant),
            } if grant.continues.is_none() && !grant.is_speculative => {
                self.on_grant(*node, *to, grant)
            }
            // The arbiter lost its state or was replaced by a machine with the same ID, so it is
            // unknown which work requests it has received. Allow it the maximum amount of grants.
            SimObservation::StateLost { node } => {
                let credits = self
                    .credits
                    .iter_mut()
                    .filter(|((arbiter, _), _)| arbiter == node);
                credits.for_each(|(_, credit)| credit.units = BATCH_TASKS_MAX * UNITS_PER_BATCH);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use swarm_protocol::LeaseId;

    use super::super::test_history::{InvariantTestFixture, TestJob, grant};
    use super::*;

    fn after_work_request(
        job: &TestJob,
        rate: u32,
    ) -> InvariantTestFixture<GrantsWithinRequestsInvariant> {
        let rates = vec![StageThroughput {
            job: job.id,
            stage: 0,
            rate,
        }];
        InvariantTestFixture::new(GrantsWithinRequestsInvariant::default())
            .with_job(job)
            .after_secs(1)
            .delivers(
                3,
                1,
                &Message::WorkRequest {
                    slots: 1,
                    rates,
                    batch_ms: 200,
                    in_use: Default::default(),
                    load: None,
                },
            )
    }

    #[test]
    fn accepts_one_task_per_slot() {
        let job = TestJob::new(3);
        after_work_request(&job, 0)
            .sends(1, 3, &grant(job.lease(1, 1), 0))
            .assert_holds();
    }

    #[test]
    fn detects_second_task_for_one_slot() {
        let job = TestJob::new(3);
        let granted = after_work_request(&job, 0).sends(1, 3, &grant(job.lease(1, 1), 0));
        granted
            .sends(1, 3, &grant(job.lease(1, 2), 1))
            .assert_violation("requested only 0 more");
    }

    #[test]
    fn fast_worker_gets_at_most_one_batch() {
        let job = TestJob::new(3);
        let fast = |tasks| {
            let granted = |history: InvariantTestFixture<GrantsWithinRequestsInvariant>, task| {
                history.sends(1, 3, &grant(job.lease(1, u64::from(task)), task))
            };
            (0..tasks).fold(after_work_request(&job, 50), granted)
        };
        fast(10).assert_holds();
        fast(11).assert_violation("requested only 0 more");
    }

    #[test]
    fn stages_share_one_batch() {
        let job = TestJob::two_stages(10);
        let first = |history: InvariantTestFixture<GrantsWithinRequestsInvariant>, task| {
            history.sends(1, 3, &grant(job.lease(1, u64::from(task)), task))
        };
        let half = || (0..5).fold(after_work_request(&job, 50), first);
        let shard = ShardId {
            stage: 1,
            ..job.shard()
        };
        half()
            .sends(
                1,
                3,
                &grant(
                    LeaseId {
                        shard,
                        ..job.lease(1, 9)
                    },
                    0,
                ),
            )
            .assert_violation("requested only 0 more");
    }

    #[test]
    fn work_requests_do_not_accumulate() {
        let job = TestJob::new(3);
        let requests = |history: InvariantTestFixture<GrantsWithinRequestsInvariant>, _| {
            history.after_secs(1).delivers(
                3,
                1,
                &Message::WorkRequest {
                    slots: 1,
                    rates: vec![],
                    batch_ms: 200,
                    in_use: Default::default(),
                    load: None,
                },
            )
        };
        let granted = |history: InvariantTestFixture<GrantsWithinRequestsInvariant>, task| {
            history.sends(1, 3, &grant(job.lease(1, u64::from(task)), task))
        };
        (0..3)
            .fold((0..9).fold(after_work_request(&job, 0), requests), granted)
            .assert_violation("requested only 0 more");
    }

    #[test]
    fn detects_unrequested_grant() {
        let job = TestJob::new(1);
        InvariantTestFixture::new(GrantsWithinRequestsInvariant::default())
            .with_job(&job)
            .sends(1, 3, &grant(job.lease(1, 1), 0))
            .assert_violation("requested only 0 more");
    }
}
