//! The core's writes to the durable key-value store.
//!
//! See also: `store::Store` defines the durability guarantees.

use super::named_enum;

named_enum! {
    /// A table of the store.
    Table,

    /// `format` → the storage format version; `incarnation` → the local node's incarnation.
    Meta = "meta",
    /// Node id → last known addresses, to dial after a restart.
    Peers = "peers",
    /// Job id → the signed spec and whether the job was stopped.
    Jobs = "jobs",
    /// Shard → the highest arbiter epoch that this replica has promised to follow, which fences off
    /// older arbiters.
    Promises = "promises",
    /// Shard, sequence number → one update to the states of the shard's tasks (a segment).
    Segments = "segments",
    /// Shard → the summary of a finished shard, loaded at startup instead of its segments.
    Summaries = "summaries",
    /// Hash of a fact about a named module → the fact, signed.
    Modules = "modules",
    /// Signer and subject node → a signed statement that admits or removes that node. Also holds
    /// the local node's own proof of admission and its invitations.
    Roster = "roster",
    /// Id of an expired job → a sequence number in order of expiry, so that the oldest of these
    /// tombstones can be dropped first.
    Expired = "expired",
    /// Job id, blob hash, the blob's role → its size: this node holds the blob for that job.
    Uses = "uses",
    /// Blob hash → empty value: the user has pinned the blob on this node. Not used by the core.
    Pins = "pins",
    /// Ring buffer position → a batch of events for event stream subscribers. Not used by the core.
    Events = "events",
}

/// One change to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreWrite {
    pub table: Table,
    /// The key; keys sort as bytes.
    pub key: Vec<u8>,
    /// The new value; `None` removes the key.
    pub value: Option<Vec<u8>>,
}

impl StoreWrite {
    /// Sets a key.
    pub fn put(table: Table, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Self {
        Self {
            table,
            key: key.into(),
            value: Some(value.into()),
        }
    }

    /// Removes a key.
    pub fn remove(table: Table, key: impl Into<Vec<u8>>) -> Self {
        Self {
            table,
            key: key.into(),
            value: None,
        }
    }
}
