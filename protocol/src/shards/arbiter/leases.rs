//! Leases: renewal, release, resumption under another arbiter, and expiry.
//!
//! Invariants:
//! - A lease that is not renewed expires. Its tasks are charged a lost attempt and may be granted
//!   again. The charge is refunded if the worker returns with the tasks.
//! - If the tasks have side effects, a silent worker's lease lasts a minute longer (`silence`).
//! - While bytes keep arriving from the worker, its lease is extended and an expiry is not charged.
//! - Time during which this node is stalled does not count towards a lease's expiry.
//!
//! The charge comes first and the refund later, because a task that crashes its nodes would crash
//! them all before any was known to be dead. Longer leases would also ride out stalls and outages,
//! but would delay the recovery from every real failure.
//!
//! See also: `worker` holds leases; `stragglers` and `resumption` create a second lease for a task;
//! `volunteers` restricts the leases of untrusted nodes.

use core::time::Duration;

use super::grants::GrantKind;
use super::group_commit::LeaseTaskOutcomes;
use super::loads::ReleasedLease;
use super::records::PendingAcks;
use super::silence::SIDE_EFFECT_HOLD;
use super::{Arbiter, replication_targets};
use crate::jobs::JobTable;
use crate::lattice::{AttemptId, FailedTaskAttempt, TaskState};
use crate::message::LeaseProgress;
use crate::planted::PlantedBug;
use crate::shards::{LocalShardReplica, ShardTable};
use crate::swarm::NodeContext;
use crate::types::TaskIndexSet;
use crate::{
    AttemptStatus, HEARTBEAT_INTERVAL, LeaseId, Message, NodeId, NodeStateChange, Outcome, Purity,
    ShardId, TaskIndexRange, Time,
};

/// How long a lease lasts without renewal: five heartbeats. Only frozen or unreachable workers hit
/// this limit, since a dead worker's connection closes.
const LEASE_TTL: Duration = Duration::from_millis(2500);
/// The remaining lease time after the connection to a worker closes. It is enough to reconnect,
/// which takes about 10 ms if the process is still running.
const LEASE_TTL_UNLINKED: Duration = Duration::from_millis(250);
/// A heartbeat tick that is later than this shows that the node was stalled. A shorter delay uses
/// up only one of a lease's five heartbeats.
const STALL_THRESHOLD: Duration = HEARTBEAT_INTERVAL;
/// A task that crashes its node is assumed to do so within this time. A node that is lost later was
/// probably just powered off, like a closed laptop.
const CRASH_BLAME_WINDOW: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct Lease {
    pub(super) worker: NodeId,
    /// Tasks that were granted and have no reported outcome yet.
    pub(super) tasks: TaskIndexSet,
    /// The time of the grant or of the latest report.
    pub(super) since: Time,
    expires: Time,
    /// For a volunteer's lease, the hard deadline after which its tasks are reassigned regardless
    /// of renewals.
    pub(super) deadline: Option<Time>,
    /// The last renewal; `None` before the first.
    pub(super) renewed: Option<Time>,
    /// The earlier lease whose running attempts this one took over, after that lease expired or its
    /// arbiter was replaced.
    pub(super) continues: Option<LeaseId>,
    /// The id under which those attempts were started.
    pub(super) started_as: Option<AttemptId>,
    /// Whether the tasks were granted while they ran on another node.
    pub(super) is_speculative: bool,
    granted: Time,
    /// How long the attempts had already run under earlier leases when this lease was granted.
    earlier_run_time: Duration,
}

/// The state that a new lease inherits when it takes over the running attempts of an earlier lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct InheritedLeaseState {
    pub(super) lease: LeaseId,
    /// See [`Lease::started_as`].
    pub(super) started_as: AttemptId,
    /// See [`Lease::deadline`].
    pub(super) deadline: Option<Time>,
    /// How long the earlier lease's attempts have run.
    pub(super) run_time: Duration,
}

impl Lease {
    /// How long the lease's attempts have run, assuming that the worker was not suspended since the
    /// grant.
    pub(super) fn run_time(&self, now: Time) -> Duration {
        self.earlier_run_time
            .saturating_add(now.since(self.granted))
    }

    /// The attempt status to record for the lease's tasks if the worker is lost now.
    pub(super) fn status_if_lost(&self, now: Time) -> AttemptStatus {
        if now.since(self.since) < CRASH_BLAME_WINDOW {
            AttemptStatus::Lost
        } else {
            AttemptStatus::Unreachable
        }
    }

    /// The time of the last renewal, or of the grant if there was none.
    fn last_confirmed(&self) -> Time {
        self.renewed.unwrap_or(self.granted)
    }

    /// Whether the lease's TTL has passed, unless the worker is still sending other data behind
    /// which its renewal may be queued.
    fn has_expired(&self, cx: &NodeContext) -> bool {
        cx.now >= self.expires && !cx.may_be_delayed(self.worker, self.last_confirmed(), LEASE_TTL)
    }

    /// The attempt status to record if the lease expires now. The worker counts as unreachable
    /// rather than lost, which does not use up a retry, if data is still arriving from it, or if it
    /// is paused and its release went missing.
    fn status_if_expired(&self, cx: &NodeContext, submitter: Option<NodeId>) -> AttemptStatus {
        let pause = cx
            .record_of(self.worker)
            .zip(submitter)
            .and_then(|(record, submitter)| record.pause_for(submitter));
        let is_paused = pause.is_some() && !cx.has_bug(PlantedBug::ChargesPauses);
        if is_paused || cx.makes_progress(self.worker, self.last_confirmed()) {
            AttemptStatus::Unreachable
        } else {
            self.status_if_lost(cx.now)
        }
    }
}

impl Arbiter {
    pub(super) fn create_lease(
        &mut self,
        worker: NodeId,
        tasks: TaskIndexSet,
        now: Time,
        deadline: Option<Time>,
        kind: GrantKind,
    ) -> u64 {
        let continues = kind.inherited();
        self.last_lease += 1;
        if tasks.is_empty() {
            return self.last_lease; // a response to `Resume` that continues no tasks
        }
        let lease = Lease {
            worker,
            tasks,
            since: now,
            expires: now + LEASE_TTL,
            deadline,
            renewed: None,
            continues: continues.map(|earlier| earlier.lease),
            started_as: continues.map(|earlier| earlier.started_as),
            is_speculative: matches!(kind, GrantKind::Speculative),
            granted: now,
            earlier_run_time: continues.map_or(Duration::ZERO, |earlier| earlier.run_time),
        };
        self.leases.insert(self.last_lease, lease);
        self.last_lease
    }

    /// Removes and returns a lease if `worker` holds it. Its tasks become pending again.
    pub(super) fn remove_lease_of(&mut self, worker: NodeId, id: LeaseId) -> Option<Lease> {
        self.leases
            .get(&id.number)
            .filter(|lease| lease.worker == worker && id.epoch == self.epoch)?;
        let lease = self.leases.remove(&id.number)?;
        self.requeue(&lease.tasks);
        Some(lease)
    }

    /// Makes tasks pending again, except those that another node is also running.
    pub(super) fn requeue(&mut self, tasks: &TaskIndexSet) {
        self.pending.extend(tasks.ranges());
        if self.has_speculative_attempts() {
            let leased = self.leases.values().flat_map(|lease| lease.tasks.ranges());
            leased.for_each(|range| self.pending.remove(range));
        }
    }
}

impl ShardTable {
    /// Renews the leases listed in a worker's heartbeat. If a listed lease is no longer valid, the
    /// worker is told so with [`Message::Fenced`].
    pub(crate) fn renew_leases(&mut self, cx: &mut NodeContext, from: NodeId, leases: &[LeaseId]) {
        for &id in leases {
            let lease = self
                .arbiter_of(id)
                .and_then(|arbiter| arbiter.leases.get_mut(&id.number));
            match lease.filter(|lease| lease.worker == from) {
                Some(lease) => {
                    lease.expires = cx.now + LEASE_TTL;
                    lease.renewed = Some(cx.now);
                }
                None => cx.send(from, Message::Fenced(id)),
            }
        }
    }

    /// Extends all leases by `delay`, the time by which this node's heartbeat tick is late, for
    /// example because of a slow disk sync. The node could not process renewals during that time,
    /// not even its own, and its grants may not have been sent.
    pub(crate) fn extend_leases_after_stall(&mut self, now: Time, delay: Duration) {
        if delay <= STALL_THRESHOLD {
            return;
        }
        let arbiters = self
            .shards
            .values_mut()
            .filter_map(|shard| shard.arbiter.as_deref_mut());
        for lease in arbiters.flat_map(|arbiter| arbiter.leases.values_mut()) {
            // The lease may have been granted or renewed between the stall and this tick.
            lease.expires = (lease.expires + delay).min(now + LEASE_TTL);
        }
    }

    /// The link to a peer is about to be removed.
    pub(crate) fn on_link_closing(&mut self, cx: &NodeContext, peer: NodeId) {
        self.scheduler.silent_peers.on_link_closing(cx, peer);
    }

    /// Shortens the leases of a worker whose connection has closed.
    pub(crate) fn on_worker_unlinked(&mut self, cx: &mut NodeContext, worker: NodeId) {
        let expires = cx.now + LEASE_TTL_UNLINKED;
        self.scheduler.work_requests.remove(&worker);
        self.scheduler.loads.remove(worker);
        let arbiters = self
            .shards
            .values_mut()
            .filter_map(|shard| shard.arbiter.as_deref_mut());
        let leases = arbiters.flat_map(|arbiter| arbiter.leases.values_mut());
        for lease in leases.filter(|lease| lease.worker == worker) {
            lease.expires = lease.expires.min(expires);
            cx.wake_at(expires, "lease");
        }
    }

    pub(crate) fn on_release(
        &mut self,
        cx: &mut NodeContext,
        from: NodeId,
        id: LeaseId,
        tasks: &[TaskIndexRange],
        are_frozen: bool,
    ) {
        let Some(arbiter) = self.arbiter_of(id) else {
            return;
        };
        let Some(lease) = arbiter
            .leases
            .get_mut(&id.number)
            .filter(|lease| lease.worker == from)
        else {
            return;
        };
        let released = lease.tasks.take(tasks);
        let run_time = lease.run_time(cx.now);
        let released_lease = ReleasedLease::new(lease, cx.now);
        // After a takeover, either of two attempts may be the speculative one.
        arbiter.speculation.mark_released(&released);
        if lease.tasks.is_empty() {
            arbiter.leases.remove(&id.number);
        }
        arbiter.requeue(&released);
        self.scheduler.loads.on_released(cx.now, released_lease);
        // Any other delay would let a worker that cannot run the tasks claim them again.
        if are_frozen {
            self.await_last_checkpoints(cx, id.shard, &released, run_time);
        }
        self.scheduler.grants_changed = true;
    }

    pub(crate) fn on_resume(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        from: NodeId,
        old: LeaseId,
        tasks: Vec<TaskIndexRange>,
        progress: &LeaseProgress,
    ) {
        // An arbiter whose shard finished while it waited for promises never starts granting.
        let is_finished = self
            .shard(old.shard)
            .is_some_and(LocalShardReplica::is_finished);
        let arbiter = self
            .arbiter(old.shard)
            .filter(|arbiter| !(is_finished && arbiter.is_preparing()));
        let Some(arbiter) = arbiter else {
            // This node is not the shard's arbiter, but may acknowledge the worker's tasks if the
            // shard has finished and another replica, if there is one, is known to have the same
            // state.
            let is_known = |shard: &LocalShardReplica| {
                !shard.in_sync_peers.is_empty() || replication_targets(cx, shard).is_empty()
            };
            if self
                .shard(old.shard)
                .is_some_and(|shard| shard.is_finished() && is_known(shard))
            {
                cx.send(from, Message::Ack { lease: old, tasks });
            } else {
                self.schedule_anti_entropy(cx.now); // the worker retries
            }
            return;
        };
        if arbiter.is_preparing() {
            return; // the worker retries
        }
        if cx.is_trusted(from) || cx.has_bug(PlantedBug::ResumesAnyTask) {
            self.on_trusted_resume(cx, jobs, from, old, &tasks, progress);
        } else {
            self.on_volunteer_resume(cx, jobs, from, old, &tasks, progress);
        }
    }

    /// Takes back the lost attempts that were counted against tasks when their worker's lease
    /// expired, now that the worker has returned with them. Network outages thus do not exhaust a
    /// running task's retry budget.
    pub(crate) fn refund_lost_attempts(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        from: NodeId,
        lease: LeaseId,
        tasks: &[TaskIndexRange],
    ) {
        let attempt = AttemptId::from(lease);
        let is_lost = |failure: &FailedTaskAttempt| {
            failure.node == from && failure.status == AttemptStatus::Lost
        };
        let Some(state) = self.shard(lease.shard).and_then(LocalShardReplica::state) else {
            return;
        };
        // Iterate over the stored state rather than over `tasks`, since a peer may list any number
        // of tasks.
        let is_charged = |state: &TaskState| {
            state.terminal.is_none() && state.failures.get(&attempt).is_some_and(is_lost)
        };
        let charged = state
            .states()
            .filter(|(_, state)| is_charged(state))
            .map(|(range, _)| range);
        let charged = charged.collect::<TaskIndexSet>().intersection(tasks);
        let free = TaskState::failed(
            attempt,
            FailedTaskAttempt {
                node: from,
                status: AttemptStatus::Unreachable,
                started_as: None,
            },
        );
        if !charged.is_empty()
            && self.merge_facts(cx, jobs, lease.shard, free.into_segment(charged.ranges()))
        {
            self.schedule_anti_entropy(cx.now);
        }
    }

    /// Whether an expired lease is kept, because its worker may still be running tasks with side
    /// effects.
    fn awaits_silent_worker(&self, cx: &NodeContext, id: ShardId, lease: &Lease) -> bool {
        self.stage_of(id)
            .is_some_and(|stage| stage.purity() == Purity::SideEffects)
            && cx.now < lease.expires + SIDE_EFFECT_HOLD
            && self.scheduler.silent_peers.contains(cx, lease.worker)
    }

    pub(super) fn expire_leases(&mut self, cx: &mut NodeContext, jobs: &JobTable, id: ShardId) {
        if cx.has_bug(PlantedBug::KeepsDeadLeases) {
            return;
        }
        let leases = self
            .arbiter(id)
            .into_iter()
            .flat_map(|arbiter| &arbiter.leases);
        let leases = leases.filter(|(_, lease)| !self.awaits_silent_worker(cx, id, lease));
        let lost: Vec<_> = leases
            .filter(|(_, lease)| lease.has_expired(cx))
            .map(|(number, _)| *number)
            .collect();
        for number in lost {
            // The worker is gone: its tasks are charged a lost attempt and are pending again.
            let Some(arbiter) = self.arbiter_mut(id) else {
                return;
            };
            let Some(lease) = arbiter.leases.remove(&number) else {
                continue;
            };
            let lease_id = LeaseId {
                shard: id,
                epoch: arbiter.epoch,
                number,
            };
            cx.effects
                .state_changes
                .push(NodeStateChange::LeaseExpired {
                    lease: lease_id,
                    worker: lease.worker,
                });
            let submitter = jobs.get(id.job).map(|job| job.spec.submitter);
            let outcome = Outcome::without_output(lease.status_if_expired(cx, submitter));
            let outcomes = lease
                .tasks
                .ranges()
                .map(|range| (range, outcome.clone()))
                .collect();
            let mut report = LeaseTaskOutcomes::new(lease.worker, lease_id, outcomes);
            if !cx.has_bug(PlantedBug::ChargesResumedAttemptsTwice) {
                report.started_as = lease.started_as;
            }
            let facts = self.outcomes_to_facts(cx, jobs, report);
            self.record_facts(cx, jobs, id, facts, PendingAcks::new());
        }
        self.expire_overdue_volunteer_leases(cx, jobs, id);
    }
}
