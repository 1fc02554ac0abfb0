//! Shards kept here: the data of each, and which are to be checked.
//!
//! `custody` keeps the facts about their tasks, `arbiter` decides which node may run them. Both are methods of [`Shards`], each
//! with fields of its own.
//!
//! Always true: thousands of idle shards are checked in turn, a few at a time (decision 0022).
//!
//! Elsewhere: which nodes are custodians is `swarm::placement`.

mod arbiter;
mod custody;

use core::ops::Bound;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use self::arbiter::Granting;
use self::custody::{Custody, Facts};
use crate::lattice::{Counts, ShardState};
use crate::swarm::Context;
use crate::types::{NodeSet, TaskSet};
use crate::{Hash, JobId, JobSpec, NodeId, Range, ShardId, StageSpec, Time};

pub(crate) use self::arbiter::{Arbiter, LeaseOutcomes, SHARED_BATCH_MS, ShareRequest, batch_ms};
pub use self::custody::{recorded_in, shard_key};

/// Shards in one message: about 200 KiB of digests.
const SHARDS_PER_MESSAGE: usize = 1500;
/// Idle shards checked in each heartbeat: a thousand take two seconds.
const LOOKS_AT_ONCE: usize = 256;

#[derive(Debug)]
pub(crate) struct Shard {
    pub(crate) id: ShardId,
    pub(crate) spec: Arc<JobSpec>,
    /// The order in which its job arrived here.
    arrival: u64,
    pub(crate) range: Range,
    facts: Facts,
    /// Estimated size of its segments on the disk, in bytes, while its facts are in memory.
    weight: usize,
    /// Whether the disk has its summary.
    is_summarised: bool,
    /// In rank order, the first arbiter first.
    pub(crate) custodians: Vec<NodeId>,
    /// Segments of it on the disk, numbered from zero.
    segments: u64,
    digest: Option<Hash>,
    /// Nodes whose copy equals this one.
    confirmed: NodeSet,
    /// Nodes that were sent all facts of this one. That is enough for a node that leaves, though the copies of a busy shard
    /// differ.
    given: NodeSet,
    /// Hand-over messages to such nodes that are not acknowledged yet.
    giving: BTreeMap<NodeId, BTreeSet<u64>>,
    /// Whether any result here names a blob.
    pub(crate) has_blobs: bool,
    /// Boxed, since most shards have none here.
    pub(crate) arbiter: Option<Box<Arbiter>>,
    /// Back-off after another arbiter deposed this one: it does not try again until then.
    quiet_until: Time,
    /// Length of the last back-off. It doubles while two nodes that do not see each other depose one another in turn.
    quiet: Duration,
}

impl Shard {
    pub(crate) fn stage(&self) -> &StageSpec {
        &self.spec.stages[usize::from(self.id.stage)] // looked up when the shard was made
    }

    /// Whether volunteers may run its tasks.
    pub(crate) fn allows_volunteers(&self) -> bool {
        self.spec.allows_volunteers(self.stage())
    }

    /// Ended tasks.
    pub(crate) const fn counts(&self) -> Counts {
        self.facts.counts()
    }

    pub(crate) const fn is_over(&self) -> bool {
        self.counts().ended() >= self.range.count
    }

    /// Whether every task has ended, and their outcomes have a second copy.
    pub(crate) fn is_settled(&self) -> bool {
        self.settled_counts().ended() >= self.range.count
    }

    fn digest(&mut self) -> Hash {
        *self.digest.get_or_insert_with(|| self.facts.digest())
    }

    /// Ended tasks whose outcome has no second copy yet.
    pub(crate) fn unconfirmed_tasks(&self) -> TaskSet {
        self.arbiter.as_deref().map(Arbiter::unconfirmed_tasks).unwrap_or_default()
    }

    /// Whether this task has ended.
    pub(crate) fn has_ended(&self, task: u32) -> bool {
        self.state().map_or_else(|| self.is_over(), |state| state.has_ended(task))
    }

    /// Tasks that have not ended.
    fn open_tasks(&self) -> TaskSet {
        if self.is_over() {
            return TaskSet::default();
        }
        let mut open = TaskSet::from_iter([self.range]);
        let states = self.state().into_iter().flat_map(ShardState::states);
        states.filter(|(_, state)| state.end.is_some()).for_each(|(range, _)| open.remove(range));
        open
    }
}

/// All shards that are kept here, and those to check.
#[derive(Debug, Default)]
pub(crate) struct Shards {
    shards: BTreeMap<ShardId, Shard>,
    /// Shards with open tasks, in order of the arrival of their jobs.
    pub(crate) open: BTreeSet<(u64, ShardId)>,
    /// Shards that this event has changed: counted again at its end.
    touched: BTreeSet<ShardId>,
    /// Shards that time alone may change soon: checked every tick.
    active: BTreeSet<ShardId>,
    /// Other shards that are checked with the next tick.
    looks: BTreeSet<ShardId>,
    /// Where the last round of checks of all open shards stopped.
    looked: Option<(u64, ShardId)>,
    /// Shards that may need another arbiter, and whether that may be true of all.
    review: BTreeSet<ShardId>,
    review_all: bool,
    /// Whether to find that out at the end of this event.
    review_due: bool,
    pub(crate) custody: Custody,
    pub(crate) granting: Granting,
}

impl Shards {
    pub(crate) fn new(facts_bytes_max: usize) -> Self {
        let mut shards = Self::default();
        shards.custody.facts_bytes_max = facts_bytes_max;
        shards
    }

    /// A shard that is kept here.
    pub(crate) fn shard(&self, id: ShardId) -> Option<&Shard> {
        self.shards.get(&id)
    }

    /// The same, for changes: the shard is counted again at the end of the event.
    fn shard_mut(&mut self, id: ShardId) -> Option<&mut Shard> {
        let shard = self.shards.get_mut(&id)?;
        self.touched.insert(id);
        Some(shard)
    }

    /// The record of a job was shelved.
    pub(crate) fn take_outline(&mut self, job: JobId, outline: &Arc<JobSpec>) {
        self.shards.range_mut(all_of(job)).for_each(|(_, shard)| shard.spec = outline.clone());
    }

    /// The arbiter of a shard, if it is here.
    pub(crate) fn arbiter(&self, id: ShardId) -> Option<&Arbiter> {
        self.shard(id)?.arbiter.as_deref()
    }

    fn arbiter_mut(&mut self, id: ShardId) -> Option<&mut Arbiter> {
        self.shard_mut(id)?.arbiter.as_deref_mut()
    }

    /// The stage of a shard that is kept here.
    fn stage_of(&self, id: ShardId) -> Option<&StageSpec> {
        self.shard(id).map(Shard::stage)
    }

    /// All shards.
    pub(crate) const fn kept(&self) -> &BTreeMap<ShardId, Shard> {
        &self.shards
    }

    /// The shards of a job that have open tasks.
    fn open_of(&self, job: JobId) -> Vec<ShardId> {
        self.shards.range(all_of(job)).filter(|(_, shard)| !shard.is_over()).map(|(id, _)| *id).collect()
    }

    /// Digest of all facts that this node has about a shard; `None` when it does not keep the shard.
    pub(crate) fn shard_digest(&self, shard: ShardId) -> Option<Hash> {
        self.shard(shard).map(|kept| kept.facts.digest())
    }

    /// Whether this node has all facts about a shard that the other has.
    pub(crate) fn knows_all_of(&self, other: &Self, shard: ShardId) -> bool {
        let Some(theirs) = other.shard(shard) else { return true };
        let Some(mine) = self.shard(shard) else { return theirs.segments == 0 };
        let covers = mine.state().zip(theirs.state()).is_some_and(|(mine, theirs)| mine.covers(theirs));
        covers || mine.facts.digest() == theirs.facts.digest()
    }

    /// Jobs with an open shard that this node keeps.
    pub(crate) fn jobs_kept_open(&self, cx: &Context) -> BTreeSet<JobId> {
        let me = cx.me();
        let is_open = |shard: &Shard| !shard.is_over() && shard.custodians.contains(&me);
        self.shards.values().filter(|shard| is_open(shard)).map(|shard| shard.id.job).collect()
    }

    // ---- which shards to check

    /// The shard may need another arbiter: checked at the end of the event.
    fn review(&mut self, id: ShardId) {
        self.review.insert(id);
        self.review_due = true;
    }

    /// The same for all shards.
    pub(crate) fn review_all(&mut self) {
        self.review_all = true;
        self.review_due = true;
    }

    /// Called every heartbeat: schedules checks of the next idle shards in turn.
    pub(crate) fn check_next_shards(&mut self) {
        let after = self.looked.map_or(Bound::Unbounded, Bound::Excluded);
        let next: Vec<_> = self.open.range((after, Bound::Unbounded)).take(LOOKS_AT_ONCE).copied().collect();
        self.looked = next.last().copied().filter(|_| next.len() == LOOKS_AT_ONCE);
        self.looks.extend(next.iter().map(|(_, id)| *id));
        self.review.extend(next.iter().map(|(_, id)| *id));
        self.review_due = true;
    }
}

/// The range of a job's shards in the order of ids.
const fn all_of(job: JobId) -> core::ops::RangeInclusive<ShardId> {
    ShardId { job, stage: 0, number: 0 }..=ShardId { job, stage: u16::MAX, number: u32::MAX }
}
