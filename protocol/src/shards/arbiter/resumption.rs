//! Lease resumption: a trusted worker offers the attempts of a lease that expired or that an
//! earlier arbiter granted.
//!
//! Invariants:
//! - A live attempt of an unfinished task continues, even if the task was granted again meanwhile.
//!   The first success is recorded.
//! - If only one attempt may run, the one with less run time is stopped, and only in favour of a
//!   worker known to be alive.
//! - A repeated offer gets the same response.
//!
//! Both attempts continue where that is allowed, because the newer one may be on a faster machine,
//! and the returning worker may disconnect again. Run time is only a proxy for progress: it
//! includes fetching inputs and waiting for a slot.
//!
//! See also: `worker` makes the offer; `volunteers` handles offers from volunteers, whose reported
//! run time is not trusted.

use core::time::Duration;
use std::collections::BTreeMap;

use super::Arbiter;
use super::grants::{GrantKind, attempts_of};
use super::leases::{InheritedLeaseState, Lease};
use crate::jobs::JobTable;
use crate::message::{Grant, LeaseProgress};
use crate::planted::PlantedBug;
use crate::shards::ShardTable;
use crate::swarm::NodeContext;
use crate::types::TaskIndexSet;
use crate::{LeaseId, Message, NodeId, ShardId, TaskIndexRange, Time};

/// A worker that renewed its lease this recently is known to be alive: two heartbeats.
const LIVENESS_WINDOW: Duration = Duration::from_secs(1);

impl ShardTable {
    /// Answers a trusted worker's [`Message::Resume`] with a grant of the tasks that it is to
    /// continue.
    pub(super) fn on_trusted_resume(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        worker: NodeId,
        old: LeaseId,
        tasks: &[TaskIndexRange],
        progress: &LeaseProgress,
    ) {
        self.refund_lost_attempts(cx, jobs, worker, old, tasks);
        if let Some(grant) = self.earlier_continuation(worker, old) {
            // The worker cannot list this lease in its heartbeats until it receives the grant, so
            // renew it here.
            self.renew_leases(cx, worker, &[grant.lease]);
            return cx.send(worker, Message::Grant(grant));
        }
        let Some(shard) = self.shard_mut(old.shard) else {
            return;
        };
        let is_exclusive =
            !shard.stage().allows_speculation() || jobs.has_concurrency_limit(old.shard.job);
        let open = shard.unfinished_tasks().intersection(tasks);
        let running = open.intersection(&progress.running);
        // Only running or succeeded attempts may continue alongside another attempt of the same
        // task. A failed one is taken into the new lease only if its task has no other attempt.
        let live: Vec<_> = running
            .ranges()
            .chain(open.intersection(&progress.succeeded).ranges())
            .collect();
        let Some(arbiter) = shard.arbiter.as_deref_mut() else {
            return;
        };

        let run_time = Duration::from_millis(progress.run_ms);
        let exclusive: Vec<_> = running.ranges().filter(|_| is_exclusive).collect();
        let Some(outrun) = arbiter.tasks_further_along(cx, worker, &exclusive, run_time) else {
            return; // the worker retries, and its attempts keep running meanwhile
        };
        arbiter.remove_lease_of(worker, old);
        arbiter.release_from_other_leases(worker, &live);
        arbiter.recall_from_volunteers(cx, old.shard, tasks);
        arbiter.unblock_started(tasks, &live);

        let mut continued = arbiter.pending.take(tasks);
        let mut contested: TaskIndexSet = live.into_iter().collect();
        continued
            .ranges()
            .chain(outrun.ranges())
            .for_each(|range| contested.remove(range));
        if !cx.has_bug(PlantedBug::StopsReturningAttempts) {
            let displaced: Vec<_> = contested.intersection(&exclusive).ranges().collect();
            arbiter.recall_tasks(cx, old.shard, &displaced);
            arbiter.speculation.mark_granted(&contested);
            continued.extend(contested.ranges());
        }
        self.send_grant(
            cx,
            old.shard,
            worker,
            continued,
            GrantKind::Continued(InheritedLeaseState {
                lease: old,
                started_as: progress.started_as.unwrap_or(old.into()),
                deadline: None,
                run_time,
            }),
        );
        self.scheduler.grants_changed = true;
    }

    /// If the worker's `old` lease was already replaced in response to an earlier `Resume`, returns
    /// that grant so that it can be resent. It may have been lost or still be in flight.
    fn earlier_continuation(&self, worker: NodeId, old: LeaseId) -> Option<Grant> {
        let shard = self.shard(old.shard)?;
        let arbiter = shard.arbiter.as_deref()?;
        let continues_it = |lease: &Lease| lease.worker == worker && lease.continues == Some(old);
        let (&number, lease) = arbiter
            .leases
            .iter()
            .find(|(_, lease)| continues_it(lease))?;
        let id = LeaseId {
            shard: old.shard,
            epoch: arbiter.epoch,
            number,
        };
        Some(Grant {
            lease: id,
            continues: Some(old),
            tasks: attempts_of(shard, &lease.tasks),
            checkpoints: BTreeMap::new(),
            is_speculative: false,
        })
    }
}

impl Arbiter {
    /// Returns those of `tasks` that another trusted worker has run for at least `run_time`.
    /// Returns `None` while that worker's liveness is unknown; its lease will soon be renewed or
    /// expire.
    fn tasks_further_along(
        &self,
        cx: &NodeContext,
        worker: NodeId,
        tasks: &[TaskIndexRange],
        run_time: Duration,
    ) -> Option<TaskIndexSet> {
        let is_rival = |lease: &&Lease| lease.worker != worker && cx.is_trusted(lease.worker);
        let is_ahead = |lease: &&Lease| {
            lease.run_time(cx.now) >= run_time || cx.has_bug(PlantedBug::IgnoresRunTime)
        };
        let is_recent = |at: Time| cx.now.since(at) <= LIVENESS_WINDOW;
        let mut further_along = TaskIndexSet::default();
        for lease in self.leases.values().filter(is_rival).filter(is_ahead) {
            let shared = lease.tasks.intersection(tasks);
            if !shared.is_empty() && !lease.renewed.is_some_and(is_recent) {
                return None;
            }
            further_along.extend(shared.ranges());
        }
        Some(further_along)
    }

    /// Removes `tasks`, which the worker is resuming, from its other leases. A worker runs only one
    /// attempt of a task at a time, so such a lease either covered the same attempt earlier or is a
    /// duplicate grant that the worker will give back.
    fn release_from_other_leases(&mut self, worker: NodeId, tasks: &[TaskIndexRange]) {
        let mut released = TaskIndexSet::default();
        for lease in self
            .leases
            .values_mut()
            .filter(|lease| lease.worker == worker)
        {
            released.extend(lease.tasks.take(tasks).ranges());
        }
        self.leases.retain(|_, lease| !lease.tasks.is_empty());
        self.requeue(&released);
    }

    /// Moves tasks that a resuming worker has already started to the pending set, so that they can
    /// be leased to it again. Having started, they must have their dependencies met even if this
    /// arbiter has not heard so. Those in `live` (running or succeeded) also skip their retry
    /// back-off.
    fn unblock_started(&mut self, started: &[TaskIndexRange], live: &[TaskIndexRange]) {
        for range in started {
            let unblocked = self.blocked.extract_if(range.indexes(), |_, _| true);
            self.pending
                .extend(unblocked.map(|(task, _)| TaskIndexRange::one(task)));
        }
        let live: TaskIndexSet = live.iter().copied().collect();
        let backing_off = self
            .delayed
            .extract_if(.., |(_, task)| live.contains(*task));
        self.pending
            .extend(backing_off.map(|(_, task)| TaskIndexRange::one(task)));
    }

    /// Tells workers to stop their attempts of these tasks. This uses no retry, and the tasks are
    /// not requeued.
    fn recall_tasks(&mut self, cx: &mut NodeContext, shard: ShardId, tasks: &[TaskIndexRange]) {
        for (worker, lease, tasks) in self.take_leased(shard, tasks) {
            cx.send(worker, Message::Recall { lease, tasks });
        }
    }
}
