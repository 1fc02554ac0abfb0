//! Invariant: a slow link is not mistaken for a dead node. An arbiter does not count an expired
//! lease against `retry.lost_max` while heartbeats or other bytes from the worker still arrive on
//! the link over which the lease was granted.
//!
//! Tasks that the worker has already reported are exempt: the worker may report them as lost
//! itself, or fail to deliver their outputs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_protocol::lattice::{AttemptId, Span};
use swarm_protocol::{AttemptStatus, Message, NodeId, ShardId, Time};

use super::Invariant;
use crate::virtual_time::history::{SimObservation, SimObservationHistory, task_indexes};

/// A connection counts as active if bytes arrived within this time. Well below the protocol's own
/// limit, because node clocks may drift.
const ACTIVITY_WINDOW: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct BusyWorkerNotLostInvariant {
    /// The leases being watched: the link between arbiter and worker has stayed up since the grant,
    /// and their attempts have not been counted as lost.
    leases: BTreeMap<(ShardId, AttemptId), LeaseWithUnreportedTasks>,
    /// When bytes last arrived, keyed by (receiver, sender).
    last_received: BTreeMap<(NodeId, NodeId), Time>,
}

struct LeaseWithUnreportedTasks {
    arbiter: NodeId,
    worker: NodeId,
    unreported: BTreeSet<u32>,
}

impl BusyWorkerNotLostInvariant {
    /// Stops watching the tasks that `segment` marks as lost, and returns each with its arbiter and
    /// worker.
    fn take_charged(&mut self, shard: ShardId, segment: &[Span]) -> Vec<(u32, NodeId, NodeId)> {
        let mut charged = Vec::new();
        for span in segment {
            for (attempt, _) in span
                .state
                .failures
                .iter()
                .filter(|(_, failure)| failure.status == AttemptStatus::Lost)
            {
                let Some(lease) = self.leases.get_mut(&(shard, *attempt)) else {
                    continue;
                };
                let tasks = task_indexes(span.range).filter(|task| lease.unreported.remove(task));
                charged.extend(tasks.map(|task| (task, lease.arbiter, lease.worker)));
            }
        }
        charged
    }

    fn on_record(
        &mut self,
        now: Time,
        node: NodeId,
        shard: ShardId,
        segment: &[Span],
    ) -> Result<(), String> {
        for (task, arbiter, worker) in self.take_charged(shard, segment) {
            let silence = self
                .last_received
                .get(&(arbiter, worker))
                .map(|at| now.since(*at));
            if let Some(silence) =
                silence.filter(|silence| node == arbiter && *silence < ACTIVITY_WINDOW)
            {
                return Err(format!(
                    "{arbiter:?} charges task {task} of {shard:?} as lost only {silence:?} after receiving bytes from {worker:?}"
                ));
            }
        }
        Ok(())
    }
}

impl Invariant for BusyWorkerNotLostInvariant {
    fn name(&self) -> &'static str {
        "busy_workers_are_not_charged"
    }

    fn check(
        &mut self,
        history: &SimObservationHistory,
        observation: &SimObservation<'_>,
    ) -> Result<(), String> {
        match observation {
            SimObservation::SendDecided {
                node,
                to,
                message: Message::Grant(grant),
            } => {
                let unreported = grant
                    .tasks
                    .iter()
                    .flat_map(|(range, _)| task_indexes(*range))
                    .collect();
                let lease = LeaseWithUnreportedTasks {
                    arbiter: *node,
                    worker: *to,
                    unreported,
                };
                self.leases
                    .insert((grant.lease.shard, grant.lease.into()), lease);
            }
            SimObservation::Received {
                message: Message::Report { lease, outcomes },
                ..
            } => {
                if let Some(watched) = self.leases.get_mut(&(lease.shard, (*lease).into())) {
                    let reported = outcomes.iter().flat_map(|(range, _)| task_indexes(*range));
                    reported.for_each(|task| _ = watched.unreported.remove(&task));
                }
            }
            SimObservation::BytesReceived { node, from }
            | SimObservation::Received {
                node,
                from,
                message: Message::Heartbeat(_),
            } => {
                self.last_received.insert((*node, *from), history.now);
            }
            SimObservation::LinkChanged { node, peer } => {
                self.leases
                    .retain(|_, lease| (lease.arbiter, lease.worker) != (*node, *peer));
            }
            // The node lost its state, or another machine with its own links took over its
            // identity, so stop watching the leases that involve it.
            SimObservation::StateLost { node } => self
                .leases
                .retain(|_, lease| lease.arbiter != *node && lease.worker != *node),
            SimObservation::SendDecided {
                node,
                message: Message::Record { shard, segment, .. },
                ..
            } => {
                return self.on_record(history.now, *node, *shard, segment);
            }
            // An attempt that is counted as lost is checked only at the moment of the arbiter's
            // decision. Stop watching it now, so that a later send or resend of the same update is
            // not checked again.
            SimObservation::RecordCreated { shard, segment, .. } => {
                _ = self.take_charged(*shard, segment)
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use swarm_protocol::Outcome;

    use super::super::test_history::{
        InvariantTestFixture, TestJob, failure, grant, id, record, report,
    };
    use super::*;

    const BYTES_RECEIVED: SimObservation<'_> = SimObservation::BytesReceived {
        node: id(1),
        from: id(3),
    };

    fn granted(job: &TestJob) -> InvariantTestFixture<BusyWorkerNotLostInvariant> {
        InvariantTestFixture::new(BusyWorkerNotLostInvariant::default())
            .with_job(job)
            .sends(1, 3, &grant(job.lease(1, 1), 0))
            .after_secs(3)
    }

    fn failure_record(job: &TestJob, status: AttemptStatus) -> Message {
        record(job.shard(), 1, failure(0, job.lease(1, 1), 3, status))
    }

    #[test]
    fn detects_lost_charge_while_bytes_arrive() {
        let job = TestJob::new(1);
        let lost = failure_record(&job, AttemptStatus::Lost);
        granted(&job)
            .observe(&BYTES_RECEIVED)
            .sends(1, 2, &lost)
            .assert_violation("after receiving bytes from");
        granted(&job)
            .observe(&BYTES_RECEIVED)
            .sends(1, 2, &failure_record(&job, AttemptStatus::Unreachable))
            .assert_holds();
        granted(&job)
            .observe(&BYTES_RECEIVED)
            .after_secs(2)
            .sends(1, 2, &lost)
            .observe(&BYTES_RECEIVED)
            .sends(1, 2, &lost)
            .assert_holds();
    }

    #[test]
    fn accepts_lost_charge_after_reconnect_or_report() {
        let job = TestJob::new(1);
        let lost = failure_record(&job, AttemptStatus::Lost);
        let relinked = SimObservation::LinkChanged {
            node: id(1),
            peer: id(3),
        };
        granted(&job)
            .observe(&relinked)
            .observe(&BYTES_RECEIVED)
            .sends(1, 2, &lost)
            .assert_holds();
        let reported = report(
            job.lease(1, 1),
            0,
            Outcome::without_output(AttemptStatus::Lost),
        );
        granted(&job)
            .receives(1, 3, &reported)
            .observe(&BYTES_RECEIVED)
            .sends(1, 2, &lost)
            .assert_holds();
    }
}
