//! The core's writes to the store: small durable facts, as keys and values in named tables.
//!
//! Elsewhere: what "durable" means is the contract of `store::Store`.

use super::named;

named! {
    /// A table of the store.
    Table,

    /// `format` → the stored format's version; `incarnation` → this node's.
    Meta = "meta",
    /// Node id → last known addresses, to dial after a restart.
    Peers = "peers",
    /// Job id → signed spec and whether it was stopped.
    Jobs = "jobs",
    /// Shard → highest epoch promised.
    Promises = "promises",
    /// Shard, sequence number → a batch of facts.
    Segments = "segments",
    /// Shard → summary of a finished shard, which replaces its segments at the start.
    Summaries = "summaries",
    /// Hash of a fact about a named module → the fact, signed.
    Modules = "modules",
    /// Node id → what it may do; and this node's own pass and invitations.
    Roster = "roster",
    /// Job id → its number in the order of expiry.
    Expired = "expired",
    /// Job id, blob → nothing: this node is counted as a holder of the blob.
    Uses = "uses",
    /// Blob → nothing: its user wants this node to keep it. Not the core's.
    Pins = "pins",
    /// Position in a ring → a batch of events for programs that follow this node. Not used by the core.
    Events = "events",
}

/// One change to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// Where.
    pub table: Table,
    /// The key; keys sort as bytes.
    pub key: Vec<u8>,
    /// The new value; `None` removes the key.
    pub value: Option<Vec<u8>>,
}

impl Write {
    /// Sets a key.
    pub fn put(table: Table, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Self {
        Self { table, key: key.into(), value: Some(value.into()) }
    }

    /// Removes a key.
    pub fn remove(table: Table, key: impl Into<Vec<u8>>) -> Self {
        Self { table, key: key.into(), value: None }
    }
}
