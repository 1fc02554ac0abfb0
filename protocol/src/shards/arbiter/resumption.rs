//! Resumption: a trusted worker offers the attempts of a lease that expired, or that an earlier arbiter granted.
//!
//! Always true:
//! - a live attempt of an open task continues, even if the task was granted again meanwhile. The first success is recorded;
//! - where only one attempt may run, the one with less run time is stopped, and only for one whose worker is known to be alive;
//! - a repeated offer gets the same answer.
//!
//! Elsewhere: the offer is made by `worker`; offers of volunteers, whose run time is never believed, are `volunteers`.
//!
//! Source: decision 0137.

use core::time::Duration;

use super::Arbiter;
use super::grants::attempts_of;
use super::leases::{Continuation, Lease};
use crate::jobs::Jobs;
use crate::message::{Grant, LeaseProgress};
use crate::planted::PlantedBug;
use crate::shards::Shards;
use crate::swarm::Context;
use crate::types::TaskSet;
use crate::{LeaseId, Message, NodeId, Range, ShardId, Time};

/// A worker that renewed its lease this recently is known to be alive: two heartbeats.
const RENEWED_WITHIN: Duration = Duration::from_secs(1);

impl Shards {
    /// Answers a trusted worker's [`Message::Resume`] with a grant of the tasks that it is to continue.
    pub(super) fn on_trusted_resume(
        &mut self,
        cx: &mut Context,
        jobs: &Jobs,
        worker: NodeId,
        old: LeaseId,
        tasks: &[Range],
        progress: &LeaseProgress,
    ) {
        self.take_back_charges(cx, jobs, worker, old, tasks);
        if let Some(grant) = self.earlier_continuation(worker, old) {
            // The worker cannot name this lease in its heartbeats before it has the grant.
            self.renew(cx, worker, &[grant.lease]);
            return cx.send(worker, Message::Grant(grant));
        }
        let Some(shard) = self.shard_mut(old.shard) else { return };
        let is_exclusive = !shard.stage().allows_speculation() || jobs.is_limited(old.shard.job);
        let open = shard.open_tasks().common(tasks);
        let running = open.common(&progress.running);
        // An attempt that has failed is only of use if its task has no other.
        let live: Vec<_> = running.ranges().chain(open.common(&progress.succeeded).ranges()).collect();
        let Some(arbiter) = shard.arbiter.as_deref_mut() else { return };

        let run_time = Duration::from_millis(progress.run_ms);
        let exclusive: Vec<_> = running.ranges().filter(|_| is_exclusive).collect();
        let Some(outrun) = arbiter.tasks_further_along(cx, worker, &exclusive, run_time) else {
            return; // the worker asks again, and its attempts run on meanwhile
        };
        arbiter.end_lease_of(worker, old);
        arbiter.release_from_other_leases(worker, &live);
        arbiter.recall_from_volunteers(cx, old.shard, tasks);
        arbiter.stop_waiting_for(tasks, &live);

        let mut continued = arbiter.pending.take(tasks);
        let mut contested: TaskSet = live.into_iter().collect();
        continued.ranges().chain(outrun.ranges()).for_each(|range| contested.remove(range));
        if !cx.has_bug(PlantedBug::StopsReturningAttempts) {
            let displaced: Vec<_> = contested.common(&exclusive).ranges().collect();
            arbiter.recall_tasks(cx, old.shard, &displaced);
            arbiter.second_grants.note_granted(&contested);
            continued.extend(contested.ranges());
        }
        self.send_grant(cx, old.shard, worker, continued, Some(Continuation { lease: old, until: None, run_time }));
        self.granting.grants_changed = true;
    }

    /// The grant that has already continued this lease. It may have been lost, or may still be on its way.
    fn earlier_continuation(&self, worker: NodeId, old: LeaseId) -> Option<Grant> {
        let shard = self.shard(old.shard)?;
        let arbiter = shard.arbiter.as_deref()?;
        let continues_it = |lease: &Lease| lease.worker == worker && lease.continues == Some(old);
        let (&number, lease) = arbiter.leases.iter().find(|(_, lease)| continues_it(lease))?;
        let id = LeaseId { shard: old.shard, epoch: arbiter.epoch, number };
        Some(Grant { lease: id, continues: Some(old), tasks: attempts_of(shard, &lease.tasks) })
    }
}

impl Arbiter {
    /// Those of `tasks` that another trusted worker has run for at least `run_time`. `None` while it is not known whether such a
    /// worker is alive: its lease is soon renewed, or expires.
    fn tasks_further_along(
        &self,
        cx: &Context,
        worker: NodeId,
        tasks: &[Range],
        run_time: Duration,
    ) -> Option<TaskSet> {
        let is_rival = |lease: &&Lease| lease.worker != worker && cx.is_trusted(lease.worker);
        let is_ahead = |lease: &&Lease| lease.run_time(cx.now) >= run_time || cx.has_bug(PlantedBug::IgnoresRunTime);
        let is_recent = |at: Time| cx.now.since(at) <= RENEWED_WITHIN;
        let mut further_along = TaskSet::default();
        for lease in self.leases.values().filter(is_rival).filter(is_ahead) {
            let shared = lease.tasks.common(tasks);
            if !shared.is_empty() && !lease.renewed.is_some_and(is_recent) {
                return None;
            }
            further_along.extend(shared.ranges());
        }
        Some(further_along)
    }

    /// A worker runs one attempt of a task at a time. So another lease that it has here for one of these tasks is a former id of the
    /// same attempt, or a grant that it gives back.
    fn release_from_other_leases(&mut self, worker: NodeId, tasks: &[Range]) {
        let mut released = TaskSet::default();
        for lease in self.leases.values_mut().filter(|lease| lease.worker == worker) {
            released.extend(lease.tasks.take(tasks).ranges());
        }
        self.leases.retain(|_, lease| !lease.tasks.is_empty());
        self.free(&released);
    }

    /// Makes tasks pending that a worker has started already. They need not wait for other stages, even if this arbiter has not heard
    /// of their end, and the `live` ones need not back off.
    fn stop_waiting_for(&mut self, started: &[Range], live: &[Range]) {
        for range in started {
            let unblocked = self.blocked.extract_if(range.indexes(), |_, _| true);
            self.pending.extend(unblocked.map(|(task, _)| Range::one(task)));
        }
        let live: TaskSet = live.iter().copied().collect();
        let backing_off = self.delayed.extract_if(.., |(_, task)| live.contains(*task));
        self.pending.extend(backing_off.map(|(_, task)| Range::one(task)));
    }

    /// Stops the attempts of these tasks. Nothing is charged, and the tasks do not become pending.
    fn recall_tasks(&mut self, cx: &mut Context, shard: ShardId, tasks: &[Range]) {
        for (worker, lease, tasks) in self.take_leased(shard, tasks) {
            cx.send(worker, Message::Recall { lease, tasks });
        }
    }
}
