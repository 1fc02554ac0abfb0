//! BLAKE3 hash trees, which let each chunk group of [`GROUP_BYTES`] be verified on its own against
//! the blob's hash.
//!
//! Invariants: a tree has the correct length for its blob, but its hashes are untrusted, so readers
//! verify them from the root hash down. A blob with a single chunk group needs no tree.
//!
//! See also: `bao-tree` defines the formats of trees and encoded chunk groups; `blobs` stores the
//! trees.

use std::io;
use std::ops::Range;

use bao_tree::io::outboard::PreOrderMemOutboard;
use bao_tree::io::sync::{self, DecodeResponseIter, encode_ranges_validated, truncate_ranges};
use bao_tree::io::{BaoContentItem, EncodeError};
use bao_tree::iter::ResponseIterRef;
use bao_tree::{BaoTree, BlockSize, ChunkNum, ChunkRanges};
use blake3::hazmat::{
    ChainingValue, HasherExt, Mode, merge_subtrees_non_root, merge_subtrees_root,
};
use swarm_protocol::Hash;
use swarm_transfer::GROUP_BYTES;

/// [`GROUP_BYTES`] as the base-2 logarithm of a number of 1 KiB BLAKE3 chunks.
const GROUP_BLOCK_SIZE: BlockSize = BlockSize::from_chunk_log(8);
const GROUP_CHUNKS: u64 = GROUP_BYTES / 1024;

/// The hash tree of one blob, held in memory.
pub(crate) type Outboard = PreOrderMemOutboard<Vec<u8>>;

/// A half-open range of chunk group indexes within a blob.
pub type GroupRange = Range<u32>;

/// Returns the number of chunk groups in a blob of `len` bytes. An empty blob has one empty group.
pub fn group_count(len: u64) -> u32 {
    u32::try_from(len.div_ceil(GROUP_BYTES).max(1)).unwrap_or(u32::MAX)
}

/// Returns the encoded size of these chunk groups, including their proof, for a blob of `len`
/// bytes.
pub fn encoded_bytes(len: u64, groups: &GroupRange) -> usize {
    let ranges = chunk_ranges(len, groups);
    ResponseIterRef::new(geometry(len), truncate_ranges(&ranges, len))
        .map(|item| item.size())
        .sum()
}

/// The reason why chunk groups could not be encoded with a valid proof.
pub(crate) enum MerkleProofError {
    /// The hash tree does not match the blob's hash.
    CorruptTree,
    /// The data does not match the blob's hash.
    CorruptData,
    Io(io::Error),
}

impl From<EncodeError> for MerkleProofError {
    fn from(error: EncodeError) -> Self {
        match error {
            EncodeError::ParentHashMismatch(_) => Self::CorruptTree,
            EncodeError::Io(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
                Self::Io(error)
            }
            _ => Self::CorruptData,
        }
    }
}

/// Encodes chunk groups with their proofs, verifying them in the process.
pub(crate) fn encode(
    tree: &impl sync::Outboard,
    data: &impl sync::ReadAt,
    groups: &GroupRange,
) -> Result<Vec<u8>, MerkleProofError> {
    let len = tree.tree().size();
    let mut encoded = Vec::with_capacity(encoded_bytes(len, groups));
    encode_ranges_validated(data, tree, &chunk_ranges(len, groups), &mut encoded)?;
    Ok(encoded)
}

/// Decodes the output of [`encode`] and verifies it against the blob's hash. Returns `None` if the
/// input is corrupt, truncated or has trailing bytes.
pub(crate) fn decode(
    hash: Hash,
    len: u64,
    groups: &GroupRange,
    mut encoded: &[u8],
) -> Option<Vec<BaoContentItem>> {
    let ranges = chunk_ranges(len, groups);
    let proven = DecodeResponseIter::new(to_blake3(hash), geometry(len), &mut encoded, &ranges)
        .collect::<Result<_, _>>()
        .ok()?;
    encoded.is_empty().then_some(proven)
}

pub(crate) fn geometry(len: u64) -> BaoTree {
    BaoTree::new(len, GROUP_BLOCK_SIZE)
}

/// Converts chunk groups to BLAKE3 chunk ranges. The range is unbounded if it includes the blob's
/// last group, which proves the length.
pub(crate) fn chunk_ranges(len: u64, groups: &GroupRange) -> ChunkRanges {
    let first_chunk = |group: u32| ChunkNum(u64::from(group) * GROUP_CHUNKS);
    if groups.end >= group_count(len) {
        ChunkRanges::from(first_chunk(groups.start)..)
    } else {
        ChunkRanges::from(first_chunk(groups.start)..first_chunk(groups.end))
    }
}

pub(crate) fn to_blake3(hash: Hash) -> blake3::Hash {
    blake3::Hash::from_bytes(*hash.as_bytes())
}

/// Returns a zero-filled hash tree of the right size for a blob.
pub(crate) fn zeroed(hash: Hash, len: u64) -> Outboard {
    let tree = geometry(len);
    let bytes = usize::try_from(tree.outboard_size()).unwrap_or(usize::MAX);
    Outboard {
        root: to_blake3(hash),
        tree,
        data: vec![0; bytes],
    }
}

/// The size of a parent node in the hash tree: two child hashes.
const PAIR_BYTES: usize = 64;

/// Computes a blob's hash and hash tree incrementally.
#[derive(Debug)]
pub(crate) struct BlobMerkleTreeHasher {
    /// The hashes of the completed chunk groups.
    completed: Vec<ChainingValue>,
    group: blake3::Hasher,
    /// The number of bytes hashed in the current chunk group.
    filled: u64,
}

impl BlobMerkleTreeHasher {
    pub(crate) fn new() -> Self {
        Self {
            completed: Vec::new(),
            group: blake3::Hasher::new(),
            filled: 0,
        }
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Self {
        let mut hasher = Self::new();
        hasher.update(bytes);
        hasher
    }

    pub(crate) fn update(&mut self, mut input: &[u8]) {
        while !input.is_empty() {
            // Finalize the hash of a full chunk group only when more input arrives: if it turns out
            // to be the blob's only group, it must be finalized as the BLAKE3 root instead.
            if self.filled == GROUP_BYTES {
                self.close_group();
            }
            let remaining = usize::try_from(GROUP_BYTES - self.filled).unwrap_or(usize::MAX);
            let (head, rest) = input.split_at(remaining.min(input.len()));
            self.group.update(head);
            self.filled += head.len() as u64;
            input = rest;
        }
    }

    fn close_group(&mut self) {
        self.completed.push(self.group.finalize_non_root());
        self.group = blake3::Hasher::new();
        self.group
            .set_input_offset(self.completed.len() as u64 * GROUP_BYTES);
        self.filled = 0;
    }

    /// Returns the blob's hash and hash tree. The tree is empty if there is only one chunk group.
    pub(crate) fn finish(mut self) -> (Hash, Vec<u8>) {
        if self.completed.is_empty() {
            return (
                Hash::from_bytes(*self.group.finalize().as_bytes()),
                Vec::new(),
            );
        }
        self.completed.push(self.group.finalize_non_root());
        let mut tree = Vec::with_capacity(PAIR_BYTES * (self.completed.len() - 1));
        let (left, right) = children(&self.completed, &mut tree);
        (
            Hash::from_bytes(*merge_subtrees_root(&left, &right, Mode::Hash).as_bytes()),
            tree,
        )
    }
}

/// Appends the subtree over `groups` to `tree` in pre-order, and returns the hashes of its root's
/// two children.
fn children(groups: &[ChainingValue], tree: &mut Vec<u8>) -> (ChainingValue, ChainingValue) {
    // As in BLAKE3, the left subtree gets the largest power of two that leaves the right subtree
    // non-empty.
    let (left, right) = groups.split_at(1 << (groups.len() - 1).ilog2());
    let at = tree.len();
    tree.extend([0; PAIR_BYTES]);
    let left = subtree(left, tree);
    let right = subtree(right, tree);
    tree[at..at + 32].copy_from_slice(&left);
    tree[at + 32..at + PAIR_BYTES].copy_from_slice(&right);
    (left, right)
}

fn subtree(groups: &[ChainingValue], tree: &mut Vec<u8>) -> ChainingValue {
    if let [only] = groups {
        return *only;
    }
    let (left, right) = children(groups, tree);
    merge_subtrees_non_root(&left, &right, Mode::Hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_and_trees_match_blake3_and_bao() {
        let group = GROUP_BYTES as usize;
        for len in [
            0,
            1,
            group - 1,
            group,
            group + 1,
            2 * group,
            2 * group + 1,
            5 * group + 7,
            8 * group,
        ] {
            let bytes: Vec<u8> = (0..len).map(|at| (at % 253) as u8).collect();
            let mut hasher = BlobMerkleTreeHasher::new();
            bytes.chunks(100_001).for_each(|chunk| hasher.update(chunk));
            let expected = Outboard::create(&bytes, GROUP_BLOCK_SIZE);
            assert_eq!(
                hasher.finish(),
                (Hash::of(&bytes), expected.data),
                "{len} bytes"
            );
            assert_eq!(group_count(len as u64) as u64, expected.tree.blocks());
        }
    }
}
