//! Identifier types. `Debug` prints an abbreviated form for logs, and `Display` the full value.

use core::cmp::Ordering;
use core::fmt;
use core::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::STAGE_TASKS_MAX;

/// The largest accepted increase of a counter raised by peers (epochs, incarnations). They normally
/// advance by one, so a larger jump is a bug or an attack that could exhaust the counter.
pub(crate) const COUNTER_JUMP_MAX: u64 = 1 << 32;

/// Defines a 32-byte newtype that is encoded as one CBOR byte string (33 to 34 bytes) rather than
/// an array of 32 numbers.
macro_rules! bytes32 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
        pub struct $name(#[serde(with = "serde_bytes")] [u8; 32]);

        impl $name {
            pub const fn from_bytes(bytes: [u8; 32]) -> Self {
                Self(bytes)
            }

            pub const fn as_bytes(&self) -> &[u8; 32] {
                &self.0
            }

            /// Formats the value as 64 hexadecimal digits.
            pub fn to_hex(&self) -> String {
                blake3::Hash::from_bytes(self.0).to_hex().to_string()
            }

            /// Parses 64 hexadecimal digits.
            pub fn from_hex(hex: &str) -> Result<Self, ParseIdError> {
                blake3::Hash::from_hex(hex).map(|hash| Self(*hash.as_bytes())).map_err(|_| ParseIdError)
            }
        }

        impl Ord for $name {
            #[inline]
            fn cmp(&self, other: &Self) -> Ordering {
                big_endian_words(self.0).cmp(&big_endian_words(other.0))
            }
        }

        impl PartialOrd for $name {
            #[inline]
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.to_hex()[..8])
            }
        }
    };
}

/// Converts an id to numbers that sort like its bytes. Ids are the keys of most maps, and comparing
/// the bytes would call `memcmp` for every key.
#[inline]
const fn big_endian_words(bytes: [u8; 32]) -> (u128, u128) {
    // Methods such as `as_chunks` would be calls with checks in a development build.
    let [high @ .., _, _, _, _, _, _, _, _, _, _, _, _, _, _, _, _] = bytes;
    let [_, _, _, _, _, _, _, _, _, _, _, _, _, _, _, _, low @ ..] = bytes;
    (u128::from_be_bytes(high), u128::from_be_bytes(low))
}

/// The text is not 64 hexadecimal digits (for a [`struct@Hash`]: after `blake3:`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected 64 hexadecimal digits")]
pub struct ParseIdError;

bytes32! {
    /// The BLAKE3 hash that identifies a blob. Displayed as `blake3:HEX`.
    Hash
}

impl Hash {
    /// Hashes `bytes` with BLAKE3.
    pub fn of(bytes: &[u8]) -> Self {
        Self(*blake3::hash(bytes).as_bytes())
    }
}

impl fmt::Display for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "blake3:{}", self.to_hex())
    }
}

impl FromStr for Hash {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        Self::from_hex(text.strip_prefix("blake3:").ok_or(ParseIdError)?)
    }
}

bytes32! {
    /// A node's identity: its Ed25519 public key, from which libp2p's `PeerId` is derived.
    NodeId
}

impl NodeId {
    /// The bytes of the libp2p `PeerId` of this key: an identity multihash around the
    /// protobuf-encoded public key (libp2p peer-ids spec: `00 24` multihash, `08 01` key type
    /// ed25519, `12 20` 32 bytes of data).
    pub fn peer_id_bytes(&self) -> [u8; 38] {
        let mut bytes = [0; 38];
        bytes[..6].copy_from_slice(&[0x00, 0x24, 0x08, 0x01, 0x12, 0x20]);
        bytes[6..].copy_from_slice(&self.0);
        bytes
    }

    /// The inverse of [`Self::peer_id_bytes`]; `None` when the peer has a key of another kind.
    pub fn from_peer_id_bytes(bytes: &[u8]) -> Option<Self> {
        let key = bytes.strip_prefix(&[0x00, 0x24, 0x08, 0x01, 0x12, 0x20])?;
        Some(Self(key.try_into().ok()?))
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_hex())
    }
}

bytes32! {
    /// A job's identity: the BLAKE3 hash of its canonically encoded [`JobSpec`](crate::JobSpec).
    JobId
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_hex())
    }
}

/// Identifies a shard: a contiguous range of one stage's tasks, and the unit of replication.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ShardId {
    pub job: JobId,
    /// Index of the stage in [`JobSpec::stages`](crate::JobSpec::stages).
    pub stage: u16,
    /// Zero-based index of the shard within the stage.
    pub number: u32,
}

impl fmt::Debug for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}/{}.{}", self.job, self.stage, self.number)
    }
}

/// The task indexes `first .. first + count` within one stage. Decoding rejects empty and
/// out-of-bounds ranges.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "UncheckedTaskIndexRange")]
pub struct TaskIndexRange {
    /// Zero-based index of the first task within the stage.
    pub first: u32,
    pub count: u32,
}

/// A decoded range that was not checked yet.
#[derive(Deserialize)]
struct UncheckedTaskIndexRange {
    first: u32,
    count: u32,
}

impl TryFrom<UncheckedTaskIndexRange> for TaskIndexRange {
    type Error = &'static str;

    fn try_from(
        UncheckedTaskIndexRange { first, count }: UncheckedTaskIndexRange,
    ) -> Result<Self, Self::Error> {
        match first.checked_add(count) {
            Some(end) if count > 0 && end <= STAGE_TASKS_MAX => Ok(Self { first, count }),
            _ => Err("task range is empty or out of bounds"),
        }
    }
}

impl From<core::ops::Range<u32>> for TaskIndexRange {
    fn from(indexes: core::ops::Range<u32>) -> Self {
        Self {
            first: indexes.start,
            count: indexes.end - indexes.start,
        }
    }
}

impl TaskIndexRange {
    pub(crate) const fn one(task: u32) -> Self {
        Self {
            first: task,
            count: 1,
        }
    }

    /// The overlap of two ranges, or `None` if they are disjoint.
    pub fn intersection(&self, other: Self) -> Option<Self> {
        let first = self.first.max(other.first);
        let end = self.end().min(other.end());
        (first < end).then(|| Self::from(first..end))
    }

    /// Merges adjacent ranges that have equal values.
    pub(crate) fn coalesce<T: PartialEq>(
        parts: impl IntoIterator<Item = (Self, T)>,
    ) -> Vec<(Self, T)> {
        let mut joined: Vec<(Self, T)> = Vec::new();
        for (range, value) in parts.into_iter().filter(|(range, _)| range.count > 0) {
            match joined.last_mut() {
                Some((before, same)) if *same == value && before.end() == range.first => {
                    before.count += range.count
                }
                _ => joined.push((range, value)),
            }
        }
        joined
    }

    pub fn contains(&self, task: u32) -> bool {
        self.indexes().contains(&task)
    }

    /// One past the last index; saturating, because users may request any range.
    pub const fn end(&self) -> u32 {
        self.first.saturating_add(self.count)
    }

    pub fn indexes(&self) -> core::ops::Range<u32> {
        self.first..self.end()
    }
}

impl fmt::Debug for TaskIndexRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}+{}]", self.first, self.count)
    }
}

/// The term of a shard's arbiter. Increases monotonically and fences off earlier arbiters.
/// `tiebreaker` orders arbiters that chose the same counter.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Epoch {
    /// One more than the highest counter known to the new arbiter.
    pub counter: u64,
    /// The first 8 bytes of the arbiter's id.
    pub tiebreaker: u64,
}

impl Epoch {
    /// The epoch of a shard that has never had an arbiter.
    pub const NONE: Self = Self {
        counter: 0,
        tiebreaker: 0,
    };

    /// The epoch with which `arbiter` supersedes `self`.
    pub fn next(self, arbiter: NodeId) -> Self {
        let tiebreaker = arbiter
            .0
            .first_chunk::<8>()
            .map_or(0, |head| u64::from_be_bytes(*head));
        Self {
            counter: self.counter.saturating_add(1),
            tiebreaker,
        }
    }
}

impl fmt::Debug for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "e{}.{:x}", self.counter, self.tiebreaker >> 48)
    }
}

/// Identifies a lease, the time-limited right to run some tasks of a shard. Unique, because each
/// epoch has one arbiter, which numbers its leases.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LeaseId {
    /// The shard whose tasks are leased.
    pub shard: ShardId,
    /// The epoch in which the lease was granted.
    pub epoch: Epoch,
    /// The arbiter's sequence number for the lease.
    pub number: u64,
}

impl fmt::Debug for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}:{:?}#{}", self.shard, self.epoch, self.number)
    }
}
