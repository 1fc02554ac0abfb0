//! Shard replication: persists, fences, compares and repairs the task state of the shards on this
//! node.
//!
//! Invariants:
//! - Facts only grow (`lattice`), and are synced to disk before this node announces that it has
//!   them.
//! - An epoch promise is synced before it is sent, and no record of a lower epoch is accepted
//!   afterwards.
//! - A former replica retains its copy.
//!
//! Submodules: `storage` (local shards), `facts` (merging), `promises` (requests from arbiters),
//! `outputs` (replication and repair of result blobs), `blobs` (fetching them), `anti_entropy` (comparison and handover), `paging` (paged-out shards)
//! and `progress` (reports to job replicas).
//!
//! See also: `arbiter` grants the tasks.

mod anti_entropy;
mod blobs;
mod facts;
mod outputs;
mod paging;
mod progress;
mod promises;
mod storage;

use std::collections::{BTreeMap, BTreeSet};

use self::blobs::ResultsAwaitingBlobs;
use self::outputs::OutputReplication;
use self::paging::ShardDiskPagingState;
use crate::lattice::Segment;
use crate::{Epoch, ShardId, Time};

pub(crate) use self::paging::PageableShardState;
pub(crate) use self::promises::send_prepares;
pub use self::storage::{decode_segment_record, shard_key};

/// Replication state shared by all shards on this node.
#[derive(Debug, Default)]
pub(crate) struct NodeReplicationState {
    /// Memory budget for task state, in encoded bytes.
    pub(crate) facts_bytes_max: usize,
    pub(crate) promises: BTreeMap<ShardId, Epoch>,
    /// When each shard's promised epoch was last raised by an unusually large step.
    last_epoch_jumps: BTreeMap<ShardId, Time>,
    /// Results whose blobs are being fetched, by the number of the fetch.
    pub(crate) pending_fetches: BTreeMap<u64, ResultsAwaitingBlobs>,
    /// Results whose blobs could not be fetched. They are retried in the next anti-entropy round.
    fetches_failed: Vec<(ShardId, Segment)>,
    paging: ShardDiskPagingState,
    pub(crate) outputs: OutputReplication,
    pub(crate) last_receipt: u64,
    /// Shards that have finished or have failed tasks, whose progress is reported to the job's
    /// replicas immediately.
    pub(super) progress_urgent: BTreeSet<ShardId>,
    /// Shards whose task state changed after they had finished. No arbiter reports their progress
    /// any more, so each replica that receives such a change does.
    progress_late: BTreeSet<ShardId>,
    progress_due: BTreeSet<ShardId>,
    next_digest: Time,
}
