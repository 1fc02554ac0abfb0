//! Invariant: a task is charged no more attempts on a node than that node was granted. Resuming an
//! attempt gives it a new id, but does not make it a new attempt.

use std::collections::{BTreeMap, BTreeSet};

use swarm_protocol::lattice::{AttemptId, RetryBudgetKind, Span, TaskState};
use swarm_protocol::{
    AttemptStatus, Epoch, LeaseId, Message, NodeId, Query, QueryResponse, ShardId, TaskIndexRange,
};

use super::Invariant;
use crate::virtual_time::history::{SimObservation, SimObservationHistory, task_indexes};

const CHARGED_BUDGETS: [RetryBudgetKind; 3] = [
    RetryBudgetKind::Lost,
    RetryBudgetKind::Rejected,
    RetryBudgetKind::Failed,
];

#[derive(Default)]
pub(super) struct AttemptsChargedOnceInvariant {
    /// The leases that began an attempt, for each shard, task and worker.
    granted: BTreeMap<(ShardId, u32, NodeId), BTreeSet<AttemptId>>,
}

impl AttemptsChargedOnceInvariant {
    fn on_grant(&mut self, worker: NodeId, lease: LeaseId, tasks: &[(TaskIndexRange, u16)]) {
        for task in tasks.iter().flat_map(|(range, _)| task_indexes(*range)) {
            let leases = self.granted.entry((lease.shard, task, worker));
            leases.or_default().insert(lease.into());
        }
    }

    fn check_span(&self, shard: ShardId, span: &Span) -> Result<(), String> {
        let failures = span.state.failures.values();
        let workers: BTreeSet<_> = failures.map(|failure| failure.node).collect();
        for worker in workers {
            let mut state = span.state.clone();
            state.failures.retain(|_, failure| failure.node == worker);
            let charged: usize = CHARGED_BUDGETS
                .into_iter()
                .map(|budget| state.attempts_charged(budget))
                .sum();
            for task in task_indexes(span.range) {
                let observed = self.granted.get(&(shard, task, worker));
                let mut leases: BTreeSet<_> = observed.into_iter().flatten().copied().collect();
                leases.extend(own_lost_grants(&state, worker));
                if charged > leases.len() {
                    return Err(format!(
                        "task {task} of {shard:?} is charged {:?}, but {worker:?} was granted only {leases:?}",
                        state.failures
                    ));
                }
            }
        }
        Ok(())
    }
}

/// The lost attempts that `worker` granted to itself, and that continued no other. The simulator
/// sees such a grant only when it starts, but it can expire first, while its job is read from disk.
fn own_lost_grants(state: &TaskState, worker: NodeId) -> impl Iterator<Item = AttemptId> {
    let own_tiebreaker = Epoch::NONE.next(worker).tiebreaker;
    state
        .failures
        .iter()
        .filter(move |(attempt, failure)| {
            attempt.epoch.tiebreaker == own_tiebreaker
                && failure.status == AttemptStatus::Lost
                && failure.started_as.is_none()
        })
        .map(|(attempt, _)| *attempt)
}

impl Invariant for AttemptsChargedOnceInvariant {
    fn name(&self) -> &'static str {
        "attempts_are_charged_once"
    }

    fn check(
        &mut self,
        _: &SimObservationHistory,
        observation: &SimObservation<'_>,
    ) -> Result<(), String> {
        match observation {
            SimObservation::SendDecided {
                to,
                message: Message::Grant(grant),
                ..
            } if grant.continues.is_none() => self.on_grant(*to, grant.lease, &grant.tasks),
            // An arbiter's grants to itself are not sent.
            SimObservation::Accepted {
                node, lease, tasks, ..
            } => self.on_grant(*node, *lease, tasks),
            // Only a node's whole state of a task shows the facts that different nodes recorded.
            SimObservation::QueryAnswered {
                query: Query::Shard { shard, .. },
                response: QueryResponse::Shard { segment, .. },
                ..
            } => {
                for span in segment {
                    self.check_span(*shard, span)?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}
