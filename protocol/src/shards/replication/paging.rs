//! Paging of task state: only a summary of a finished shard stays in memory, and its facts are read
//! from disk on demand.
//!
//! Invariants:
//! - Every fact is persisted before its shard is paged out, so losing a summary in a crash only
//!   slows down the next start.
//! - A message that needs paged-out facts is queued until they are read, then handled normally.
//!   Beyond [`WAITING_MAX`] queued messages, further ones are dropped and their senders retry.
//!
//! The summary has counts, a digest, and blob hashes with their holders. That is enough to compare
//! replicas, report progress and collect garbage without a read.
//!
//! See also: `storage` defines the keys; the caller performs the reads
//! ([`Effects::read`](crate::Effects::read)).

use core::ops::Bound;
use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::storage::{initial_state, parse_shard_key, shard_key};
use crate::codec::{self, DecodeError};
use crate::jobs::JobTable;
use crate::lattice::{FinishedTaskCounts, Segment, ShardTaskStates, estimated_segment_size};
use crate::shards::arbiter::Arbiter;
use crate::shards::{LocalShardReplica, ShardTable};
use crate::swarm::NodeContext;
use crate::{Hash, Message, NodeId, Query, ShardId, StoreWrite, Table};

/// Fixed memory overhead of a loaded shard and its arbiter, expressed in encoded bytes.
const LOADED_BYTES_MIN: usize = 2 << 10;
/// Maximum number of shards read from disk concurrently. Each may take about 20 MB of memory.
const CONCURRENT_READS_MAX: usize = 4;
/// Maximum number of messages queued for paged-out shards. Each is at most 256 KiB, and usually a
/// few bytes.
const WAITING_MAX: usize = 256;
/// Maximum number of shards considered for paging out after one event.
const PAGE_OUT_CANDIDATES_MAX: usize = 16;
/// Size limit of a stored summary, enough for a full shard with 1,000 output files per task.
const SUMMARY_BYTES_MAX: usize = 256 << 20;

/// A shard's task state, either in memory or paged out.
#[derive(Debug)]
pub(crate) enum PageableShardState {
    /// The complete task state is in memory.
    Loaded(ShardTaskStates),
    /// The task state is on disk, and only a summary is in memory.
    PagedOut(PagedOutShardSummary),
}

/// The part of a paged-out shard that stays in memory.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PagedOutShardSummary {
    counts: FinishedTaskCounts,
    digest: Hash,
    /// The number of segments on disk.
    segments: u64,
    /// For each of the shard's results, the set of nodes that hold its blobs, with duplicate sets
    /// removed.
    holders: BTreeSet<BTreeSet<NodeId>>,
}

/// Tracks the shards that can be paged out, and the messages waiting for shards to be paged in.
#[derive(Debug, Default)]
pub(crate) struct ShardDiskPagingState {
    /// Encoded size of all loaded segments, in bytes. Their actual memory use is two to three times
    /// as much.
    loaded_bytes: usize,
    /// Finished shards that are still in memory.
    finished: BTreeSet<ShardId>,
    /// The shard that was paged out last. The next round starts after it.
    last: Option<ShardId>,
    reading: BTreeSet<ShardId>,
    /// Queued messages in arrival order, each with the paged-out shard that it needs. An entry
    /// without a message only loads the shard.
    waiting: VecDeque<(ShardId, Option<(NodeId, Message)>)>,
}

impl PageableShardState {
    pub(crate) const fn counts(&self) -> FinishedTaskCounts {
        match self {
            Self::Loaded(state) => state.counts(),
            Self::PagedOut(summary) => summary.counts,
        }
    }

    pub(crate) fn digest(&self) -> Hash {
        match self {
            Self::Loaded(state) => state.digest(),
            Self::PagedOut(summary) => summary.digest,
        }
    }
}

impl LocalShardReplica {
    /// The shard's task state; `None` while it is paged out.
    pub(crate) const fn state(&self) -> Option<&ShardTaskStates> {
        match &self.facts {
            PageableShardState::Loaded(state) => Some(state),
            PageableShardState::PagedOut(_) => None,
        }
    }

    /// Returns, for each of the shard's results, the set of nodes that hold its blobs, with
    /// duplicate sets removed.
    pub(super) fn holder_sets(&self) -> BTreeSet<BTreeSet<NodeId>> {
        match &self.facts {
            PageableShardState::Loaded(state) => state
                .states()
                .map(|(_, state)| state.holders())
                .filter(|holders| !holders.is_empty())
                .collect(),
            PageableShardState::PagedOut(summary) => summary.holders.clone(),
        }
    }
}

impl ShardTable {
    /// Accounts for the memory of facts that were loaded into a shard.
    pub(super) fn add_loaded_bytes(&mut self, id: ShardId, bytes: usize) {
        let Some(shard) = self.shards.get_mut(&id) else {
            return;
        };
        let bytes = bytes
            + if shard.loaded_bytes == 0 {
                LOADED_BYTES_MIN
            } else {
                0
            };
        shard.loaded_bytes += bytes;
        self.replication.paging.loaded_bytes += bytes;
        if shard.is_finished() && shard.state().is_some() {
            self.replication.paging.finished.insert(id);
        }
    }

    pub(super) fn clear_paging_state(&mut self, id: ShardId) {
        let bytes = self
            .shards
            .get_mut(&id)
            .map_or(0, |shard| core::mem::take(&mut shard.loaded_bytes));
        self.replication.paging.loaded_bytes -= bytes;
        self.replication.paging.finished.remove(&id);
        self.replication.paging.reading.remove(&id);
        self.replication
            .paging
            .waiting
            .retain(|(shard, _)| *shard != id);
    }

    // ---- paging out

    /// Pages out finished shards in round-robin order while task state exceeds its memory budget.
    /// Called at the end of every event.
    pub(crate) fn page_out_if_needed(&mut self, cx: &mut NodeContext) {
        let max = self.replication.facts_bytes_max;
        let ShardDiskPagingState {
            loaded_bytes,
            finished,
            last,
            ..
        } = &self.replication.paging;
        if *loaded_bytes <= max {
            return;
        }
        let after = last.map_or(Bound::Unbounded, Bound::Excluded);
        let next: Vec<_> = finished
            .range((after, Bound::Unbounded))
            .chain(finished)
            .take(PAGE_OUT_CANDIDATES_MAX)
            .copied()
            .collect();
        for id in next {
            if self.replication.paging.loaded_bytes > max && self.is_quiescent(id) {
                self.page_out(cx, id);
            }
        }
    }

    /// Whether the shard has finished and has nothing left to record, report or fetch.
    fn is_quiescent(&self, id: ShardId) -> bool {
        let Some(shard) = self
            .shard(id)
            .filter(|shard| shard.state().is_some() && shard.is_finished())
        else {
            return false;
        };
        let has_recorded_all = shard
            .arbiter
            .as_deref()
            .is_none_or(Arbiter::has_recorded_all);
        has_recorded_all && !self.replication.progress_due.contains(&id) && !self.awaits_blobs(id)
    }

    fn page_out(&mut self, cx: &mut NodeContext, id: ShardId) {
        let Some(shard) = self.shard_mut(id) else {
            return;
        };
        let summary = PagedOutShardSummary {
            counts: shard.counts(),
            digest: shard.digest(),
            segments: shard.segments,
            holders: shard.holder_sets(),
        };
        if !core::mem::replace(&mut shard.is_summarised, true) {
            cx.deferred_writes.push(StoreWrite::put(
                Table::Summaries,
                shard_key(id),
                codec::encode(&summary),
            ));
        }
        shard.facts = PageableShardState::PagedOut(summary);
        shard.arbiter = None; // a finished shard needs no arbiter
        self.clear_paging_state(id);
        self.replication.paging.last = Some(id);
    }

    /// Restores a paged-out shard from its summary, without loading its segments.
    pub(crate) fn restore_summary(
        &mut self,
        cx: &NodeContext,
        jobs: &JobTable,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), DecodeError> {
        let id = parse_shard_key(key)?;
        let summary: PagedOutShardSummary = codec::decode(value, SUMMARY_BYTES_MAX)?;
        let Some(shard) = self.ensure_shard(cx, jobs, id) else {
            return Ok(());
        };
        shard.segments = summary.segments;
        shard.has_blobs = !summary.holders.is_empty();
        shard.facts = PageableShardState::PagedOut(summary);
        shard.is_summarised = true;
        self.close_if_finished(id);
        Ok(())
    }

    // ---- paging in

    /// Queues a message that needs paged-out facts until they are read. Returns the part of the
    /// message that can be handled now.
    pub(crate) fn queue_if_paged_out(
        &mut self,
        cx: &mut NodeContext,
        from: NodeId,
        message: Message,
    ) -> Option<Message> {
        if let Message::Prepare(shards) = message {
            let (paged_out, others): (Vec<_>, _) = shards
                .into_iter()
                .partition(|(id, _)| self.is_paged_out(*id));
            let any = !paged_out.is_empty();
            paged_out.into_iter().for_each(|it| {
                self.request_page_in(cx, it.0, Some((from, Message::Prepare(vec![it]))))
            });
            return (!any || !others.is_empty()).then_some(Message::Prepare(others));
        }
        match shard_needed(&message).filter(|id| self.is_paged_out(*id)) {
            Some(id) => {
                self.request_page_in(cx, id, Some((from, message)));
                None
            }
            None => Some(message),
        }
    }

    pub(super) fn is_paged_out(&self, id: ShardId) -> bool {
        self.shard(id).is_some_and(|shard| shard.state().is_none())
    }

    /// Requests a shard's facts from disk, and queues `message` until they arrive.
    pub(super) fn request_page_in(
        &mut self,
        cx: &mut NodeContext,
        id: ShardId,
        message: Option<(NodeId, Message)>,
    ) {
        let waiting = &mut self.replication.paging.waiting;
        let entry = (id, message);
        if waiting.len() < WAITING_MAX && !waiting.contains(&entry) {
            waiting.push_back(entry);
        }
        self.start_reads(cx);
    }

    fn start_reads(&mut self, cx: &mut NodeContext) {
        let ShardDiskPagingState {
            reading, waiting, ..
        } = &mut self.replication.paging;
        for (id, _) in waiting.iter() {
            if reading.len() < CONCURRENT_READS_MAX && reading.insert(*id) {
                cx.effects.read.push(*id);
            }
        }
    }

    /// Loads a shard's facts from the segments that were read, and returns the messages queued for
    /// it; `None` if the read is no longer needed.
    pub(crate) fn finish_page_in(
        &mut self,
        id: ShardId,
        segments: Vec<Segment>,
    ) -> Option<Vec<(NodeId, Message)>> {
        if !self.replication.paging.reading.remove(&id) {
            return None; // the shard's job has expired
        }
        if let Some(shard) = self.shard_mut(id).filter(|shard| shard.state().is_none()) {
            let mut state = initial_state(shard.stage(), shard.range);
            segments.iter().for_each(|segment| _ = state.join(segment));
            shard.facts = PageableShardState::Loaded(state);
            self.add_loaded_bytes(
                id,
                segments
                    .iter()
                    .map(|segment| estimated_segment_size(segment))
                    .sum(),
            );
        }
        let (now, later) = core::mem::take(&mut self.replication.paging.waiting)
            .into_iter()
            .partition(|(of, _)| *of == id);
        self.replication.paging.waiting = later;
        Some(
            VecDeque::into_iter(now)
                .filter_map(|(_, message)| message)
                .collect(),
        )
    }

    /// Repairs a paged-in shard's blobs if needed, and starts the next read. Called after its
    /// queued messages were handled.
    pub(crate) fn after_page_in(&mut self, cx: &mut NodeContext, jobs: &JobTable, id: ShardId) {
        self.repair_if_due(cx, jobs, id);
        self.start_reads(cx);
    }
}

/// Returns the shard whose task state must be in memory to handle this message. `None` also for
/// messages that list several shards, whose handlers check each shard themselves.
const fn shard_needed(message: &Message) -> Option<ShardId> {
    match message {
        Message::Merge { shard, .. }
        | Message::Record { shard, .. }
        | Message::TasksRequest(shard)
        | Message::CheckpointReport { shard, .. }
        | Message::CheckpointsRequest { shard, .. }
        | Message::Query {
            query: Query::Shard { shard, .. } | Query::ExplainShard { shard, .. },
            ..
        } => Some(*shard),
        _ => None,
    }
}
