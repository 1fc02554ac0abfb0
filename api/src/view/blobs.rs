//! API request and response types for blobs: availability, retention and garbage collection.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Schema id of [`BlobAvailability`].
pub const BLOB_SCHEMA: &str = "swarm.blob/1";

/// A blob's availability on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BlobAvailability {
    /// The blob's BLAKE3 hash (64 hex digits).
    pub hash: String,
    /// The blob's local state.
    pub state: BlobPresence,
    /// The blob's size in bytes, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub len_bytes: Option<u64>,
}

/// How much of a blob a node has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum BlobPresence {
    /// The node has the whole blob.
    Here,
    /// The node has received a part of it.
    Arriving,
    /// The node has none of it.
    Missing,
}

/// Schema id of a list of [`BlobInfo`] for uploaded blobs.
pub const STORED_SCHEMA: &str = "swarm.stored/1";
/// Schema id of a list of [`BlobInfo`] for fully verified blobs.
pub const VERIFIED_SCHEMA: &str = "swarm.verified/1";

/// The hash and size of a stored blob.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BlobInfo {
    /// The blob's BLAKE3 hash (64 hex digits).
    pub hash: String,
    /// The blob's size in bytes.
    pub len_bytes: u64,
}

/// A list of blob hashes: the blobs to check in a request, or the missing ones in a response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BlobHashes {
    /// BLAKE3 hashes (64 hex digits each).
    pub blobs: Vec<String>,
}

/// Schema id of a list of [`BlobListEntry`].
pub const BLOBS_SCHEMA: &str = "swarm.blobs/1";

/// A blob stored on a node, and why it is retained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BlobListEntry {
    /// The blob's BLAKE3 hash (64 hex digits).
    pub hash: String,
    /// The file name under which it was pinned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The blob's size in bytes.
    pub len_bytes: u64,
    /// Whether a user has pinned the blob.
    pub pinned: bool,
    /// Whether a job or a published module on this node references the blob.
    pub used: bool,
    /// When the blob was written or last used.
    pub claimed: String,
}

/// Schema of [`GcReport`].
pub const COLLECTED_SCHEMA: &str = "swarm.collected/1";

/// The result of a blob garbage collection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GcReport {
    /// The number of blobs removed.
    pub removed: u64,
    /// The total size of the removed blobs, in bytes.
    pub removed_bytes: u64,
    /// The number of blobs retained.
    pub kept: u64,
}

/// Maximum number of blobs that one request may query or upload.
pub const BATCH_BLOBS_MAX: usize = 1024;
/// Limit on the total size of the blobs in one batch upload.
pub const BATCH_CONTENT_BYTES_MAX: usize = 4 << 20;
