//! The shards stored on this node, and the schedule for checking them.
//!
//! `replication` stores their task state, and `arbiter` decides which node may run their tasks.
//! Both are implemented as methods of [`ShardTable`], each with its own fields.
//!
//! Invariants: idle shards, of which there may be thousands, are checked round-robin a few at a
//! time, so that the cost of a heartbeat does not grow with the queue. A timeout in such a shard
//! can therefore fire one round late: about a second per thousand shards.
//!
//! See also: `swarm::placement` selects a shard's replicas.

mod arbiter;
mod replication;

use core::ops::Bound;
use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use self::arbiter::SharedArbiterState;
use self::replication::{NodeReplicationState, PageableShardState};
use crate::lattice::{FinishedTaskCounts, ShardTaskStates};
use crate::swarm::{NodeContext, ReconnectionMark};
use crate::types::{NodeSet, TaskIndexSet};
use crate::{Hash, JobId, JobSpec, NodeId, ShardId, StageSpec, TaskIndexRange, Time};

pub(crate) use self::arbiter::{
    Arbiter, LeaseTaskOutcomes, QuotaRequest, SHARED_BATCH_MS, batch_ms,
};
pub use self::replication::{decode_segment_record, shard_key};

/// Maximum number of shards per message, about 200 KiB of digests.
const SHARDS_PER_MESSAGE: usize = 1500;
/// Number of idle shards checked per heartbeat, so a thousand shards take two seconds.
const IDLE_CHECKS_PER_HEARTBEAT: usize = 256;

#[derive(Debug)]
pub(crate) struct LocalShardReplica {
    pub(crate) id: ShardId,
    pub(crate) spec: Arc<JobSpec>,
    /// The arrival sequence number of the shard's job.
    arrival: u64,
    pub(crate) range: TaskIndexRange,
    /// Whether attempts of the shard's tasks [may give different results](JobSpec::may_vary).
    pub(crate) may_vary: bool,
    facts: PageableShardState,
    /// Estimated size of the shard's task state in bytes, tracked while that state is in memory.
    loaded_bytes: usize,
    /// Whether the shard's summary is stored on disk.
    is_summarised: bool,
    /// The shard's replicas in rank order, starting with the preferred arbiter.
    pub(crate) replicas: Vec<NodeId>,
    /// The number of segments (batches of task state updates) stored on disk for this shard. They
    /// are numbered from zero.
    segments: u64,
    digest: Option<Hash>,
    /// Nodes whose copy of the shard is known to equal this one.
    in_sync_peers: NodeSet,
    /// Nodes that have received all of this node's task state for the shard, and may have more.
    /// That suffices for this node to leave, whereas the copies of a busy shard may never match
    /// exactly.
    handed_over_to: NodeSet,
    /// Receipt numbers of the unacknowledged handover messages to each node.
    pending_handovers: BTreeMap<NodeId, BTreeSet<u64>>,
    /// Whether any of the shard's results refers to a blob.
    pub(crate) has_blobs: bool,
    /// Holders of the shard's outputs that reconnected after this mark have not been verified.
    holders_verified_at: ReconnectionMark,
    /// The local arbiter. Boxed, since most shards have none on this node.
    pub(crate) arbiter: Option<Box<Arbiter>>,
    /// The end of the takeover back-off that starts when another arbiter deposes this one.
    backoff_until: Time,
    /// The last takeover back-off. It doubles while two nodes that cannot reach each other keep
    /// deposing one another.
    backoff: Duration,
}

impl LocalShardReplica {
    pub(crate) fn stage(&self) -> &StageSpec {
        &self.spec.stages[usize::from(self.id.stage)] // the index was validated when the shard was created
    }

    /// Whether volunteers may run the shard's tasks.
    pub(crate) fn allows_volunteers(&self) -> bool {
        self.spec.allows_volunteers(self.stage())
    }

    /// Counts of the shard's finished tasks.
    pub(crate) const fn counts(&self) -> FinishedTaskCounts {
        self.facts.counts()
    }

    pub(crate) const fn is_finished(&self) -> bool {
        self.counts().finished() >= self.range.count
    }

    /// Whether every task has finished and all outcomes are replicated.
    pub(crate) fn is_finished_and_replicated(&self) -> bool {
        self.replicated_counts().finished() >= self.range.count
    }

    fn digest(&mut self) -> Hash {
        *self.digest.get_or_insert_with(|| self.facts.digest())
    }

    /// Returns the finished tasks whose outcome is not yet replicated.
    pub(crate) fn unreplicated_tasks(&self) -> TaskIndexSet {
        self.arbiter
            .as_deref()
            .map(Arbiter::unreplicated_tasks)
            .unwrap_or_default()
    }

    pub(crate) fn is_task_finished(&self, task: u32) -> bool {
        self.state()
            .map_or_else(|| self.is_finished(), |state| state.is_finished(task))
    }

    fn unfinished_tasks(&self) -> TaskIndexSet {
        if self.is_finished() {
            return TaskIndexSet::default();
        }
        let mut open = TaskIndexSet::from_iter([self.range]);
        let states = self.state().into_iter().flat_map(ShardTaskStates::states);
        states
            .filter(|(_, state)| state.terminal.is_some())
            .for_each(|(range, _)| open.remove(range));
        open
    }
}

/// All shards stored on this node, with the sets of those that need checking.
#[derive(Debug, Default)]
pub(crate) struct ShardTable {
    shards: BTreeMap<ShardId, LocalShardReplica>,
    /// Shards with unfinished tasks, in job arrival order.
    pub(crate) unfinished: BTreeSet<(u64, ShardId)>,
    /// Shards modified during this event, which are recounted at its end.
    dirty: BTreeSet<ShardId>,
    /// Shards with running timers, which are checked every tick.
    active: BTreeSet<ShardId>,
    /// Inactive shards to check at the next tick.
    checks_due: BTreeSet<ShardId>,
    /// Where the round-robin check of unfinished shards last stopped.
    check_cursor: Option<(u64, ShardId)>,
    /// Shards that may need a different arbiter. `review_all` extends this to every shard.
    review: BTreeSet<ShardId>,
    review_all: bool,
    /// Whether to review arbiter assignments at the end of this event.
    review_due: bool,
    pub(crate) replication: NodeReplicationState,
    pub(crate) scheduler: SharedArbiterState,
}

impl ShardTable {
    pub(crate) fn new(facts_bytes_max: usize) -> Self {
        let mut shards = Self::default();
        shards.replication.facts_bytes_max = facts_bytes_max;
        shards
    }

    pub(crate) fn shard(&self, id: ShardId) -> Option<&LocalShardReplica> {
        self.shards.get(&id)
    }

    /// Returns a shard for modification, and marks it to be recounted at the end of the event.
    fn shard_mut(&mut self, id: ShardId) -> Option<&mut LocalShardReplica> {
        let shard = self.shards.get_mut(&id)?;
        self.dirty.insert(id);
        Some(shard)
    }

    /// Replaces the job spec that a job's shards share with its reduced copy (the outline), after
    /// the full job was paged out to disk.
    pub(crate) fn replace_spec_with_outline(&mut self, job: JobId, outline: &Arc<JobSpec>) {
        self.shards
            .range_mut(shard_id_range(job))
            .for_each(|(_, shard)| shard.spec = outline.clone());
    }

    /// Returns a shard's arbiter state if this node is its arbiter.
    pub(crate) fn arbiter(&self, id: ShardId) -> Option<&Arbiter> {
        self.shard(id)?.arbiter.as_deref()
    }

    fn arbiter_mut(&mut self, id: ShardId) -> Option<&mut Arbiter> {
        self.shard_mut(id)?.arbiter.as_deref_mut()
    }

    /// Returns the stage spec of a local shard.
    fn stage_of(&self, id: ShardId) -> Option<&StageSpec> {
        self.shard(id).map(LocalShardReplica::stage)
    }

    /// All shards stored on this node.
    pub(crate) const fn stored(&self) -> &BTreeMap<ShardId, LocalShardReplica> {
        &self.shards
    }

    /// Returns the shards of a job that have unfinished tasks.
    fn unfinished_shards_of(&self, job: JobId) -> Vec<ShardId> {
        self.shards
            .range(shard_id_range(job))
            .filter(|(_, shard)| !shard.is_finished())
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the digest of this node's task state for a shard, or `None` if it does not store the
    /// shard.
    pub(crate) fn shard_digest(&self, shard: ShardId) -> Option<Hash> {
        self.shard(shard).map(|kept| kept.facts.digest())
    }

    /// Whether this node's task state for a shard includes everything that `other` has.
    pub(crate) fn has_all_facts_of(&self, other: &Self, shard: ShardId) -> bool {
        let Some(theirs) = other.shard(shard) else {
            return true;
        };
        let Some(mine) = self.shard(shard) else {
            return theirs.segments == 0;
        };
        let covers = mine
            .state()
            .zip(theirs.state())
            .is_some_and(|(mine, theirs)| mine.covers(theirs));
        covers || mine.facts.digest() == theirs.facts.digest()
    }

    /// Returns the jobs that have an unfinished shard replicated on this node.
    pub(crate) fn jobs_with_unfinished_shards(&self, cx: &NodeContext) -> BTreeSet<JobId> {
        let me = cx.me();
        let is_open =
            |shard: &LocalShardReplica| !shard.is_finished() && shard.replicas.contains(&me);
        self.shards
            .values()
            .filter(|shard| is_open(shard))
            .map(|shard| shard.id.job)
            .collect()
    }

    // ---- which shards to check

    /// Schedules a check, at the end of the event, of whether the shard needs a different arbiter.
    fn schedule_review(&mut self, id: ShardId) {
        self.review.insert(id);
        self.review_due = true;
    }

    /// Schedules a check of every shard's arbiter assignment.
    pub(crate) fn schedule_full_review(&mut self) {
        self.review_all = true;
        self.review_due = true;
    }

    /// Called every heartbeat: schedules checks of the next idle shards in turn.
    pub(crate) fn check_next_shards(&mut self) {
        let after = self.check_cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let next: Vec<_> = self
            .unfinished
            .range((after, Bound::Unbounded))
            .take(IDLE_CHECKS_PER_HEARTBEAT)
            .copied()
            .collect();
        self.check_cursor = next
            .last()
            .copied()
            .filter(|_| next.len() == IDLE_CHECKS_PER_HEARTBEAT);
        self.checks_due.extend(next.iter().map(|(_, id)| *id));
        self.review.extend(next.iter().map(|(_, id)| *id));
        self.review_due = true;
    }
}

/// The range of ids that covers all shards of a job.
const fn shard_id_range(job: JobId) -> core::ops::RangeInclusive<ShardId> {
    ShardId {
        job,
        stage: 0,
        number: 0,
    }..=ShardId {
        job,
        stage: u16::MAX,
        number: u32::MAX,
    }
}
