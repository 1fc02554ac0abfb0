//! The blob transfer protocol: one session per blob, on the stream that carried the blob request.
//!
//! ```text
//! downloader   8-byte requests: first group, group count;
//!                  or option flags, 0: set the options of later requests and query availability
//! source       header: status; suggested sources (a count, then 32 bytes each);
//!                  if found, the length (8 bytes) and the available groups
//!              one response per request, in order: either the available groups,
//!                  or a status, newly suggested sources and the groups' data
//! ```
//!
//! Integers are big-endian. A chunk group is 256 KiB. Each response includes the hashes that prove
//! its groups, in `bao-tree` format, so a downloader can use several sources at once without
//! trusting them.
//!
//! The options ([`ChunkRequestOptions`]) allow the source to decline a request, with a status but
//! no data, and to compress the data.
//!
//! Invariants:
//! - Data is verified against its hash before it is stored or sent.
//! - A stalled peer times out (`activity`).
//! - At most [`UPLOADS_MAX`] uploads of each kind run at once, shared fairly among peers. Later
//!   downloaders are referred to earlier ones immediately, so a popular blob spreads along a tree.
//!
//! `download` and `uploads` implement the two sides, `downloaders` remembers what was sent to whom,
//! `batch` transfers many small blobs at once, `outline` lets a downloader reuse similar blobs,
//! `limits` enforces bandwidth limits, and `priority` makes background transfers yield.
//!
//! See also: `crate::blobs` decides which groups to fetch from which node.

mod batch;
mod download;
mod downloaders;
mod limits;
mod outline;
mod priority;
mod uploads;

use fixedbitset::FixedBitSet;
use swarm_protocol::BlobFetchPriority;

pub(crate) use batch::BATCH_BLOBS_MAX;
pub(super) use batch::{BatchRequest, request_batch, serve_batch};
pub(crate) use download::{ChunkResponse, DownloadSession};
pub(super) use limits::BandwidthLimiter;
pub use limits::BandwidthLimits;
pub(super) use outline::{request_outline, serve_outline};
pub(crate) use priority::{TRICKLE_INTERVAL, YIELD_INTERVAL};
pub(super) use uploads::{BlobUploader, serve};

use super::commands::OPEN_TIMEOUT;

/// The limit on concurrent single-blob uploads, of which one peer gets at most twelve. Six would
/// saturate the connection, but slow peers must not block others.
const UPLOADS_MAX: usize = 48;
/// The limit on concurrent sources per fetch; more would only share this node's bandwidth. It also
/// limits concurrent uploads of one blob: with fewer, a few downloaders could take all permits and
/// make the others wait.
pub(crate) const SOURCES_MAX: usize = 4;
/// The maximum number of chunk groups per request. They are buffered in memory, and lost if the
/// stream breaks.
pub(crate) const REQUEST_GROUPS_MAX: u32 = 4;
/// The maximum number of alternative sources that one response can suggest.
const SUGGESTED_SOURCES_MAX: usize = 16;

const FOUND: u8 = 0;
const NOT_FOUND: u8 = 1;
const BUSY: u8 = 2;

/// Availability tag: the source has the whole blob. [`AVAILABLE_PARTIAL`] is instead followed by
/// one bit per chunk group.
const AVAILABLE_ALL: u8 = 0;
const AVAILABLE_PARTIAL: u8 = 1;

/// Response status: the requested chunk groups follow. [`GROUPS_MISSING`] means that the source
/// does not have them.
const GROUPS_FOLLOW: u8 = 0;
const GROUPS_MISSING: u8 = 1;
/// Response status: the request has background priority, and the source's uplink is in use.
const GROUPS_DEFERRED: u8 = 2;
/// Response status: the source has recently sent these chunk groups to the nodes that it suggests.
const GROUPS_WITHHELD: u8 = 3;
/// Response status: the groups follow as a Zstandard frame, after its length (4 bytes).
const GROUPS_COMPRESSED: u8 = 4;

/// The flags of [`ChunkRequestOptions`].
const OPTION_BACKGROUND: u32 = 1;
const OPTION_MAY_WITHHOLD: u32 = 2;
const OPTION_MAY_COMPRESS: u32 = 4;

/// A sentinel index that requests the last chunk group, which proves the blob's length.
const LAST_GROUP: u32 = u32::MAX;

/// The chunk groups of a blob that a node has. `None` means all of them.
pub(crate) type AvailableGroups = Option<FixedBitSet>;

/// How a source may answer a request for chunk groups. By default it sends them as they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChunkRequestOptions {
    /// The source defers a background request while it uploads to an immediate one.
    pub(crate) priority: BlobFetchPriority,
    /// Whether the source should withhold groups that it has recently sent to other nodes.
    pub(crate) may_withhold: bool,
    /// Whether the source may answer with [`GROUPS_COMPRESSED`].
    pub(crate) may_compress: bool,
}

impl Default for ChunkRequestOptions {
    fn default() -> Self {
        Self::from_flags(0)
    }
}

impl ChunkRequestOptions {
    /// Ignores unknown flags.
    const fn from_flags(flags: u32) -> Self {
        Self {
            priority: match flags & OPTION_BACKGROUND {
                0 => BlobFetchPriority::Immediate,
                _ => BlobFetchPriority::Background,
            },
            may_withhold: flags & OPTION_MAY_WITHHOLD != 0,
            may_compress: flags & OPTION_MAY_COMPRESS != 0,
        }
    }

    const fn to_flags(self) -> u32 {
        let priority = match self.priority {
            BlobFetchPriority::Immediate => 0,
            BlobFetchPriority::Background => OPTION_BACKGROUND,
        };
        priority
            | (self.may_withhold as u32 * OPTION_MAY_WITHHOLD)
            | (self.may_compress as u32 * OPTION_MAY_COMPRESS)
    }
}

/// An error in a blob transfer or another request to a peer. Data that was already verified is
/// kept.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerTransferError {
    /// The peer cannot be reached.
    #[error("the peer is not connected")]
    NotConnected,
    /// Opening a stream neither succeeded nor failed in time, because the dial or the peer hangs.
    #[error("opening a stream to the peer timed out after {OPEN_TIMEOUT:?}")]
    OpenTimeout,
    #[error("the peer does not have the requested data")]
    NotFound,
    /// The peer has an older version.
    #[error("the peer does not know the request")]
    UnknownRequest,
    /// The peer is at its upload limit. Try the suggested sources, or retry later.
    #[error("the peer is busy")]
    Busy {
        /// Other nodes that may have the blob, according to the peer.
        suggested_sources: Vec<swarm_protocol::NodeId>,
    },
    /// The peer's data does not match the hash, or its response is malformed.
    #[error("the peer sent corrupt data")]
    Corrupt,
    /// The peer sent more data than was requested, or claimed an impossible blob length.
    #[error("the peer sent more than was requested")]
    Oversized,
    /// The peer advertised chunk groups that it could not send.
    #[error("the peer lacks a part that it claimed to have")]
    MissingGroups,
    /// The peer sent nothing at all for several seconds, or nothing on this stream for longer.
    #[error("the transfer stalled")]
    Timeout,
    #[error("I/O error on the stream to the peer")]
    Stream(#[source] std::io::Error),
}

/// Returns the size in bytes of a bitmap with one bit per chunk group.
fn bitmap_bytes(groups: u32) -> usize {
    groups.div_ceil(8) as usize
}

fn to_bits(available: &FixedBitSet) -> Vec<u8> {
    let mut bits = vec![0; available.len().div_ceil(8)];
    available
        .ones()
        .for_each(|group| bits[group / 8] |= 1 << (group % 8));
    bits
}

fn from_bits(bits: &[u8], groups: u32) -> FixedBitSet {
    let mut available = FixedBitSet::with_capacity(groups as usize);
    let set = (0..groups as usize).filter(|group| {
        bits.get(group / 8)
            .is_some_and(|byte| byte >> (group % 8) & 1 == 1)
    });
    set.for_each(|group| available.insert(group));
    available
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bitmap_round_trips_and_ignores_padding_bits() {
        let mut available = FixedBitSet::with_capacity(11);
        [0, 7, 8, 10]
            .into_iter()
            .for_each(|group| available.insert(group));
        let mut bits = to_bits(&available);
        assert_eq!(bits.len(), bitmap_bytes(11));
        bits[1] |= 0xf0;
        assert_eq!(from_bits(&bits, 11), available);
    }
}
