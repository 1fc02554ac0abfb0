//! Makes the transfer of a blob smaller: compresses its parts, and finds those that a similar blob
//! on the receiving node already has.
//!
//! Invariants:
//! - Nothing here decides whether data is right. The store verifies every byte against its hash.
//! - The memory and time that a peer's input takes depend only on lengths that the caller knows.
//!
//! This crate needs neither RocksDB nor libp2p, so that it can be fuzzed.
#![forbid(unsafe_code)]

mod compression;
mod outline;
mod rolling_hash;
mod search;
mod sketch;

pub use compression::{compress, decompress};
pub use outline::BlobOutline;
pub use search::GroupSearch;
pub use sketch::{BlobSketch, SKETCHED_BYTES_MIN};

/// The size of a chunk group, the unit in which blobs are requested, verified and stored. A group
/// adds 64 bytes to the hash tree and takes about 0.1 ms to verify.
pub const GROUP_BYTES: u64 = 256 << 10;

#[cfg(test)]
fn random_bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fastrand::Rng::with_seed(seed).fill(&mut bytes);
    bytes
}
