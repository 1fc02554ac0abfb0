//! The arbiter of a shard: it grants tasks as leases with epochs, and records their outcomes on enough nodes. Here: its data,
//! which nodes store its records, and its work in every event and tick.
//!
//! Always true:
//! - a grant carries an epoch that this node and every reachable custodian have promised;
//! - an outcome is acknowledged to its worker only when `min(2, live nodes)` nodes have synced it;
//! - a report without a lease here changes nothing.
//!
//! The order of a shard's life: `takeover` → `grants` → `leases` → `reports` → `gathering` → `records`; `endings` has the tasks
//! that end without a report, `waits` says why others have not ended. Leases are not persisted: workers offer theirs to the next
//! arbiter (`resumption`).
//!
//! Elsewhere: facts and promises are `custody`; the other side of leases is `worker`.

mod claim_queue;
mod claims;
mod endings;
mod gathering;
mod grants;
mod leases;
mod needs;
mod parallel;
mod records;
mod reports;
mod resumption;
mod silence;
mod stragglers;
mod takeover;
mod volunteers;
mod waits;

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use self::claim_queue::ClaimQueue;
use self::gathering::GatheredReports;
use self::grants::WorkRequest;
use self::leases::Lease;
use self::needs::EndedToTell;
use self::parallel::Shares;
use self::records::Recording;
use self::silence::SilentPeers;
use self::stragglers::{Pace, SecondGrants};
use super::{Shard, Shards};
use crate::jobs::Jobs;
use crate::lattice::Span;
use crate::placement::Key;
use crate::swarm::Context;
use crate::types::TaskSet;
use crate::{Content, Epoch, JobId, LeaseId, NodeId, Range, ShardId, Time};

pub(crate) use self::gathering::LeaseOutcomes;
pub(crate) use self::grants::{SHARED_BATCH_MS, batch_ms};
pub(crate) use self::parallel::ShareRequest;

/// Interval between repeats of an unanswered request to a custodian.
const REPEAT: Duration = Duration::from_millis(500);
/// How long a request for work stays valid; workers repeat it sooner.
const WANT_TTL: Duration = Duration::from_millis(1500);

/// The common data of all arbiters on this node: waiting workers, and reported or claimable tasks.
#[derive(Debug, Default)]
pub(crate) struct Granting {
    /// Workers that wait for work, by node.
    pub(crate) wants: BTreeMap<NodeId, WorkRequest>,
    /// Shards whose outcomes are gathered.
    gathered: BTreeSet<ShardId>,
    grants_changed: bool,
    /// Tasks that could be granted at the last round of grants.
    claimable: u32,
    queue: ClaimQueue,
    /// Newly recorded tasks that other tasks need.
    ended_to_tell: EndedToTell,
    /// The parallel limits of jobs.
    shares: Shares,
    /// Nodes that could not begin tasks of a stage, and until when they get none while others may have them.
    rejected_by: BTreeMap<(JobId, u16, NodeId), Time>,
    /// Volunteers that kept tasks for too long, and until when they get none.
    resting: BTreeMap<NodeId, Time>,
    silent_peers: SilentPeers,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Waiting for promises.
    Preparing { waiting: BTreeSet<NodeId>, repeat: Time, seen_before: bool },
    /// Waiting for workers that hold leases of an earlier arbiter: until the first time, and for silent ones until the second.
    Grace { until: Time, for_silent_until: Time },
    #[default]
    Granting,
}

#[derive(Debug, Default)]
pub(crate) struct Arbiter {
    pub(crate) epoch: Epoch,
    phase: Phase,
    /// Tasks that can be granted: not ended, leased, reported, backing off or blocked.
    pending: TaskSet,
    /// Tasks that need another task, with its stage and index.
    blocked: BTreeMap<u32, (u16, u32)>,
    /// Tasks that back off, and until when.
    delayed: BTreeSet<(Time, u32)>,
    /// Task → the node on which it failed, and until when that node does not get it.
    avoid: BTreeMap<u32, (NodeId, Time)>,
    leases: BTreeMap<u64, Lease>,
    pace: Pace,
    second_grants: SecondGrants,
    /// Since when tasks wait and none was granted.
    waiting_since: Option<Time>,
    /// Since when any task could be granted.
    able_since: Option<Time>,
    /// When a preferred node last took tasks.
    preferred_at: Option<Time>,
    /// Outcomes that are reported and not yet recorded.
    gathered: GatheredReports,
    recordings: BTreeMap<u64, Recording>,
    /// Standard error of the last failed attempts of some tasks, for users.
    last_stderr: BTreeMap<u32, Content>,
    last_lease: u64,
    last_recording: u64,
}

impl Arbiter {
    /// Leases and records are numbered from `numbers`, which is random: after a loss of data, an arbiter may reuse an epoch.
    fn new(epoch: Epoch, phase: Phase, numbers: u64) -> Self {
        Self { epoch, phase, last_lease: numbers, last_recording: numbers, ..Self::default() }
    }

    /// Tasks that ended elsewhere are not granted any more.
    pub(super) fn forget_ended(&mut self, segment: &[Span]) {
        for range in segment.iter().filter(|span| span.state.end.is_some()).map(|span| span.range) {
            self.pending.remove(range);
            self.second_grants.forget(range);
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
    pub(crate) fn leased(&self) -> Vec<(Range, NodeId)> {
        let leases = self.leases.values();
        leases.flat_map(|lease| lease.tasks.ranges().map(|range| (range, lease.worker))).collect()
    }

    /// How many tasks are leased, to all workers or to one.
    fn count_leased(&self, to: Option<NodeId>) -> u32 {
        let leases = self.leases.values().filter(|lease| to.is_none_or(|to| lease.worker == to));
        leases.map(|lease| lease.tasks.count()).sum()
    }

    /// Whether all reported outcomes are on enough disks.
    pub(super) fn has_recorded_all(&self) -> bool {
        self.recordings.is_empty() && self.gathered.tasks().next().is_none()
    }

    /// Whether it waits for promises: nothing may be granted or recorded.
    const fn is_preparing(&self) -> bool {
        matches!(self.phase, Phase::Preparing { .. })
    }

    /// Whether time alone may change its state soon. An arbiter whose tasks only wait for workers is checked less often.
    fn is_active(&self) -> bool {
        self.phase != Phase::Granting
            || !(self.delayed.is_empty() && self.leases.is_empty() && self.recordings.is_empty())
    }
}

impl Shards {
    /// The arbiter here, if it works under this lease's epoch.
    fn arbiter_of(&mut self, lease: LeaseId) -> Option<&mut Arbiter> {
        self.arbiter_mut(lease.shard).filter(|arbiter| arbiter.epoch == lease.epoch)
    }

    /// Jobs with leased tasks, and the workers.
    pub(crate) fn workers(&self) -> impl Iterator<Item = (JobId, NodeId)> {
        let arbiters = self.active.iter().filter_map(|id| Some((id.job, self.arbiter(*id)?)));
        arbiters.flat_map(|(job, arbiter)| arbiter.workers().map(move |worker| (job, worker)))
    }

    // ---- at every event and every tick

    /// At the end of every event: handles its consequences. True if tasks were granted, and some are left.
    pub(crate) fn after_event(&mut self, cx: &mut Context, jobs: &Jobs) -> bool {
        if core::mem::take(&mut self.review_due) {
            self.review_arbitration(cx, jobs);
        }
        self.recount_claims(cx, jobs);
        let any_left = core::mem::take(&mut self.granting.grants_changed) && self.grant_wants(cx, jobs);
        if !self.granting.ended_to_tell.is_empty() {
            self.send_ended_tasks(cx, jobs);
        }
        if !self.custody.progress_urgent.is_empty() {
            self.tell_progress(cx, jobs);
        }
        any_left
    }

    pub(crate) fn every_heartbeat(&mut self, cx: &mut Context, jobs: &Jobs) {
        self.granting.silent_peers.update(cx);
        self.request_shares(cx, jobs);
        self.repair_due_blobs(cx);
    }

    pub(crate) fn every_tick(&mut self, cx: &mut Context, jobs: &Jobs) {
        let mut looks = core::mem::take(&mut self.looks);
        looks.extend(&self.active);
        for id in looks {
            if self.shard(id).is_none_or(Shard::is_over) {
                continue;
            }
            self.repeat_prepare(cx, id);
            self.advance(cx, jobs, id);
            self.end_back_off(cx, id);
            self.end_leases(cx, jobs, id);
            self.find_stragglers(cx, id);
            self.end_by_queue_timeout(cx, jobs, id);
            self.end_by_total_timeout(cx, jobs, id);
        }
        // Tasks may become claimable with time, or after a lost lease.
        self.granting.grants_changed |= self.granting.queue.pending() > 0;
        self.repeat_records(cx, jobs);
        self.granting.wants.retain(|_, want| cx.now.since(want.at) < WANT_TTL);
        self.granting.rejected_by.retain(|_, until| *until > cx.now);
        self.granting.resting.retain(|_, until| *until > cx.now);
        self.send_digests_if_due(cx);
    }

    /// A custodian became reachable or unreachable: fewer or more copies may be enough.
    pub(crate) fn on_arbiter_link_change(&mut self, cx: &mut Context, jobs: &Jobs, peer: NodeId) {
        let concerned = self.shards.values().filter(|it| it.arbiter.is_some() && it.custodians.contains(&peer));
        for id in concerned.map(|shard| shard.id).collect::<Vec<_>>() {
            self.repeat_prepare(cx, id);
            self.advance(cx, jobs, id);
            self.finish_recordings(cx, jobs, id);
        }
    }
}

fn other_custodians(cx: &Context, shard: &Shard) -> BTreeSet<NodeId> {
    shard.custodians.iter().copied().filter(|node| *node != cx.me() && cx.reaches(*node)).collect()
}

/// The other nodes that are to store the facts of this shard: its custodians, and in place of unreachable ones the next nearest
/// nodes, which hand the facts over when digests are compared (hinted handoff: DeCandia et al., "Dynamo", 2007 §4.6).
fn record_receivers(cx: &Context, shard: &Shard) -> BTreeSet<NodeId> {
    let mut receivers = other_custodians(cx, shard);
    let others = shard.custodians.iter().filter(|node| **node != cx.me()).count();
    if receivers.len() < others {
        let stands_in = |node: &NodeId| *node != cx.me() && !shard.custodians.contains(node) && cx.reaches(*node);
        let nearest = cx.view().nearest(Key::of_shard(shard.id)).filter(stands_in);
        receivers.extend(nearest.take(others - receivers.len()));
    }
    receivers
}
