//! A shard's arbiter: the replica that grants its tasks as epoch-fenced leases and replicates their
//! outcomes. This module holds the arbiter's state and its per-event and per-tick work.
//!
//! Invariants:
//! - A grant carries an epoch that this node and every reachable replica have promised.
//! - An outcome is acknowledged to its worker only once `min(2, live nodes)` nodes have synced it.
//! - A report without a matching lease changes nothing.
//!
//! A shard passes through `takeover` → `grants` → `leases` → `reports` → `group_commit` →
//! `records`. `holding` and `stragglers` keep slow nodes from delaying a job, based on `loads`.
//! `checkpoints` records the progress of running tasks,
//! `termination` ends tasks without a report, and `diagnostics` reports why tasks are
//! waiting. Leases are not persisted: workers offer theirs to the next arbiter (`resumption`).
//!
//! See also: `replication` stores facts and promises; `worker` holds the leases.

mod checkpoints;
mod claim_queue;
mod claims;
mod concurrency;
mod dependencies;
mod diagnostics;
mod fallback;
mod grants;
mod group_commit;
mod holding;
mod leases;
mod loads;
mod records;
mod reports;
mod resumption;
mod silence;
mod stragglers;
mod takeover;
mod termination;
mod volunteers;

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use self::claim_queue::FairShareShardQueue;
use self::concurrency::JobConcurrencyQuotas;
use self::dependencies::FinishedTasksByStage;
use self::diagnostics::LeaseReportIntervals;
use self::grants::WorkRequest;
use self::group_commit::ReportedOutcomeBuffer;
use self::holding::HeldBackWorkers;
use self::leases::Lease;
use self::loads::WorkerLoadTable;
use self::records::UnconfirmedTaskUpdates;
use self::silence::UnresponsivePeerTracker;
use self::stragglers::SpeculativeAttemptTracker;
use super::{LocalShardReplica, ShardTable};
use crate::jobs::JobTable;
use crate::lattice::Span;
use crate::placement::PlacementKey;
use crate::swarm::NodeContext;
use crate::types::TaskIndexSet;
use crate::{CapturedOutputContent, Epoch, JobId, LeaseId, NodeId, ShardId, TaskIndexRange, Time};

pub(crate) use self::concurrency::QuotaRequest;
pub(crate) use self::grants::{SHARED_BATCH_MS, batch_ms};
pub(crate) use self::group_commit::LeaseTaskOutcomes;

/// Retry interval for unanswered requests to a replica.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long a request for work stays valid; workers repeat it sooner.
const WORK_REQUEST_TTL: Duration = Duration::from_millis(1500);

/// Scheduling state shared by all arbiters on this node: waiting workers, and reported or claimable
/// tasks.
#[derive(Debug, Default)]
pub(crate) struct SharedArbiterState {
    /// The pending work request of each waiting worker.
    pub(crate) work_requests: BTreeMap<NodeId, WorkRequest>,
    /// Shards that have buffered outcomes.
    buffered_shards: BTreeSet<ShardId>,
    grants_changed: bool,
    /// The number of tasks left grantable after the last round of grants.
    claimable: u32,
    queue: FairShareShardQueue,
    /// Finished tasks whose outcome was just replicated, and which the arbiters of dependent tasks
    /// have not been told about yet.
    finished_to_announce: FinishedTasksByStage,
    /// This node's state for dividing each job's concurrency limit among the job's arbiters.
    quotas: JobConcurrencyQuotas,
    /// Nodes that could not start tasks of a stage, and until when other nodes are preferred for
    /// that stage.
    rejected_by: BTreeMap<(JobId, u16, NodeId), Time>,
    /// Volunteers that overran a lease deadline, and until when they get no tasks.
    penalized_volunteers: BTreeMap<NodeId, Time>,
    silent_peers: UnresponsivePeerTracker,
    loads: WorkerLoadTable,
    holds: HeldBackWorkers,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) enum ArbiterPhase {
    /// Waiting for the other replicas to promise the new epoch.
    Preparing {
        waiting: BTreeSet<NodeId>,
        retry_at: Time,
        had_predecessor: bool,
    },
    /// After a takeover, granting nothing while workers resume the previous arbiter's leases. The
    /// wait ends at `until`, or as late as `for_silent_until` if an unresponsive node may still be
    /// running tasks with side effects.
    Grace { until: Time, for_silent_until: Time },
    #[default]
    Granting,
}

#[derive(Debug, Default)]
pub(crate) struct Arbiter {
    pub(crate) epoch: Epoch,
    phase: ArbiterPhase,
    /// Tasks that can be granted: not finished, leased, reported, backing off or blocked.
    pending: TaskIndexSet,
    /// Maps each blocked task to the stage and index of the task that it is waiting for.
    blocked: BTreeMap<u32, (u16, u32)>,
    /// Tasks in retry back-off, ordered by when the back-off ends.
    delayed: BTreeSet<(Time, u32)>,
    /// Maps a task to the node on which it last failed, and until when that node is avoided.
    avoid: BTreeMap<u32, (NodeId, Time)>,
    leases: BTreeMap<u64, Lease>,
    lease_durations: LeaseReportIntervals,
    speculation: SpeculativeAttemptTracker,
    /// Whether a task was granted to a worker that seemed too slow, in order to measure it.
    has_probed: bool,
    /// Since when tasks have been pending without any grant.
    waiting_since: Option<Time>,
    /// When the shard's tasks first became grantable.
    runnable_since: Option<Time>,
    /// When a preferred node last claimed tasks.
    preferred_at: Option<Time>,
    /// Outcomes that workers have reported, buffered until they are persisted and replicated
    /// together.
    buffered: ReportedOutcomeBuffer,
    pending_records: BTreeMap<u64, UnconfirmedTaskUpdates>,
    /// Standard error of the latest failed attempt of some tasks, for display to users.
    last_stderr: BTreeMap<u32, CapturedOutputContent>,
    last_lease: u64,
    last_record_number: u64,
}

impl Arbiter {
    /// Creates an arbiter whose lease numbers and replication sequence numbers start at `numbers`.
    /// The start is random to avoid collisions, because a node may reuse an epoch after data loss.
    fn new(epoch: Epoch, phase: ArbiterPhase, numbers: u64) -> Self {
        Self {
            epoch,
            phase,
            last_lease: numbers,
            last_record_number: numbers,
            ..Self::default()
        }
    }

    /// Removes the tasks that have finished in `segment` from all queues, so that they are not
    /// granted again.
    pub(super) fn dequeue_finished(&mut self, segment: &[Span]) {
        for range in segment
            .iter()
            .filter(|span| span.state.terminal.is_some())
            .map(|span| span.range)
        {
            self.pending.remove(range);
            self.speculation.remove(range);
            if !self.blocked.is_empty() {
                self.blocked.retain(|task, _| !range.contains(*task));
            }
            if !self.delayed.is_empty() {
                self.delayed.retain(|(_, task)| !range.contains(*task));
            }
        }
    }

    /// The workers that run tasks of the shard now.
    pub(crate) fn workers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.leases.values().map(|lease| lease.worker)
    }

    /// Tasks leased now, with their workers.
    pub(crate) fn leased(&self) -> Vec<(TaskIndexRange, NodeId)> {
        let leases = self.leases.values();
        leases
            .flat_map(|lease| lease.tasks.ranges().map(|range| (range, lease.worker)))
            .collect()
    }

    /// How many tasks are leased, to all workers or to one.
    fn count_leased(&self, to: Option<NodeId>) -> u32 {
        let leases = self
            .leases
            .values()
            .filter(|lease| to.is_none_or(|to| lease.worker == to));
        leases.map(|lease| lease.tasks.count()).sum()
    }

    /// Whether all reported outcomes are sufficiently replicated.
    pub(super) fn has_recorded_all(&self) -> bool {
        self.pending_records.is_empty() && self.buffered.tasks().next().is_none()
    }

    /// Whether the arbiter is still waiting for the replicas to promise its epoch, and so must not
    /// grant tasks or replicate outcomes.
    const fn is_preparing(&self) -> bool {
        matches!(self.phase, ArbiterPhase::Preparing { .. })
    }

    /// Whether the arbiter has timers that may fire soon. One whose tasks only wait for workers is
    /// checked less often.
    fn is_active(&self) -> bool {
        self.phase != ArbiterPhase::Granting
            || !(self.delayed.is_empty()
                && self.leases.is_empty()
                && self.pending_records.is_empty())
    }
}

impl ShardTable {
    /// Returns the local arbiter of the lease's shard if its epoch matches the lease.
    fn arbiter_of(&mut self, lease: LeaseId) -> Option<&mut Arbiter> {
        self.arbiter_mut(lease.shard)
            .filter(|arbiter| arbiter.epoch == lease.epoch)
    }

    /// Iterates over the job and worker of every lease.
    pub(crate) fn workers(&self) -> impl Iterator<Item = (JobId, NodeId)> {
        let arbiters = self
            .active
            .iter()
            .filter_map(|id| Some((id.job, self.arbiter(*id)?)));
        arbiters.flat_map(|(job, arbiter)| arbiter.workers().map(move |worker| (job, worker)))
    }

    // ---- per-event and per-tick work

    /// Runs the arbiters' follow-up work at the end of an event. Returns whether a round of grants
    /// left tasks unclaimed.
    pub(crate) fn after_event(&mut self, cx: &mut NodeContext, jobs: &JobTable) -> bool {
        if core::mem::take(&mut self.review_due) {
            self.review_arbitration(cx, jobs);
        }
        self.recount_claims(cx, jobs);
        let any_left = core::mem::take(&mut self.scheduler.grants_changed)
            && self.serve_work_requests(cx, jobs);
        if !self.scheduler.finished_to_announce.is_empty() {
            self.announce_finished_tasks(cx, jobs);
        }
        if !self.replication.progress_urgent.is_empty() {
            self.flush_progress(cx, jobs);
        }
        any_left
    }

    pub(crate) fn every_heartbeat(&mut self, cx: &mut NodeContext, jobs: &JobTable) {
        self.scheduler.silent_peers.update(cx);
        self.remove_obsolete_timings();
        self.grant_speculative_attempts(cx, jobs);
        self.request_quotas(cx, jobs);
        self.maintain_outputs(cx, jobs);
    }

    pub(crate) fn every_tick(&mut self, cx: &mut NodeContext, jobs: &JobTable) {
        let mut to_check = core::mem::take(&mut self.checks_due);
        to_check.extend(&self.active);
        for id in to_check {
            if self.shard(id).is_none_or(LocalShardReplica::is_finished) {
                continue;
            }
            self.retry_prepare(cx, id);
            self.advance_phase(cx, jobs, id);
            self.requeue_after_back_off(cx, id);
            self.expire_leases(cx, jobs, id);
            self.enforce_queue_timeout(cx, jobs, id);
            self.enforce_total_timeout(cx, jobs, id);
        }
        // Tasks may become claimable with time, or after a lost lease.
        self.scheduler.grants_changed |= self.scheduler.queue.pending() > 0;
        self.retry_records(cx, jobs);
        self.scheduler
            .work_requests
            .retain(|_, request| cx.now.since(request.at) < WORK_REQUEST_TTL);
        self.scheduler
            .rejected_by
            .retain(|_, until| *until > cx.now);
        self.scheduler
            .penalized_volunteers
            .retain(|_, until| *until > cx.now);
        let has_tasks = self.scheduler.queue.pending() > 0;
        self.scheduler
            .holds
            .retain(|_, hold| has_tasks && !hold.has_expired(cx.now));
        self.send_digests_if_due(cx);
    }

    /// Rechecks whether enough replicas have promised an epoch or confirmed a write, after a
    /// replica became reachable or unreachable, which changes how many are needed.
    pub(crate) fn on_arbiter_link_change(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        peer: NodeId,
    ) {
        let concerned = self
            .shards
            .values()
            .filter(|it| it.arbiter.is_some() && it.replicas.contains(&peer));
        for id in concerned.map(|shard| shard.id).collect::<Vec<_>>() {
            self.retry_prepare(cx, id);
            self.advance_phase(cx, jobs, id);
            self.acknowledge_replicated(cx, jobs, id);
        }
    }
}

fn reachable_replicas(cx: &NodeContext, shard: &LocalShardReplica) -> BTreeSet<NodeId> {
    shard
        .replicas
        .iter()
        .copied()
        .filter(|node| *node != cx.me() && cx.is_reachable(*node))
        .collect()
}

/// Returns the other nodes that should store a shard's facts: its replicas, with unreachable ones
/// replaced by the next nearest nodes. These hand the facts over during anti-entropy (hinted
/// handoff: DeCandia et al., "Dynamo", 2007 §4.6).
fn replication_targets(cx: &NodeContext, shard: &LocalShardReplica) -> BTreeSet<NodeId> {
    let mut receivers = reachable_replicas(cx, shard);
    let others = shard
        .replicas
        .iter()
        .filter(|node| **node != cx.me())
        .count();
    if receivers.len() < others {
        let is_fallback = |node: &NodeId| {
            *node != cx.me() && !shard.replicas.contains(node) && cx.is_reachable(*node)
        };
        let nearest = cx
            .replica_ring()
            .nearest(PlacementKey::of_shard(shard.id))
            .filter(is_fallback);
        receivers.extend(nearest.take(others - receivers.len()));
    }
    receivers
}
