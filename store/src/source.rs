//! Reads a blob one chunk group at a time to serve it to other nodes, even while it is still being
//! downloaded.
//!
//! Invariant: each chunk group is verified against the blob's hash just before it is returned. A
//! corrupt blob is quarantined; a corrupt hash tree is rebuilt.

use std::fs::File;
use std::sync::Arc;

use fixedbitset::FixedBitSet;
use swarm_protocol::Hash;
use swarm_transfer::GROUP_BYTES;

use crate::blobs::{BlobError, BlobStore};
use crate::guard::BlobGuard;
use crate::partial::PartialBlobInner;
use crate::tree::{self, GroupRange, MerkleProofError, Outboard, group_count};

/// A blob opened for verified reading. It is guarded, and stays readable even if its file is
/// renamed.
#[derive(Debug)]
pub struct VerifiedBlobReader {
    blobs: BlobStore,
    kind: BlobReaderKind,
}

#[derive(Debug)]
enum BlobReaderKind {
    Complete {
        hash: Hash,
        len: u64,
        file: File,
        tree: Outboard,
        _guard: BlobGuard,
    },
    Partial(Arc<PartialBlobInner>),
}

impl VerifiedBlobReader {
    pub(crate) fn open_complete(blobs: &BlobStore, hash: Hash) -> Result<Self, BlobError> {
        let guard = blobs.guard([hash]);
        let (file, len) = blobs.open_with_len(hash)?;
        if len == 0 && hash != Hash::of(&[]) {
            return Err(blobs.quarantine(hash, &file)); // an empty file has no chunk group whose proof could fail
        }
        let tree = blobs.load_tree(hash, &file, len)?;
        Ok(Self {
            blobs: blobs.clone(),
            kind: BlobReaderKind::Complete {
                hash,
                len,
                file,
                tree,
                _guard: guard,
            },
        })
    }

    pub(crate) fn from_partial(blobs: &BlobStore, shared: Arc<PartialBlobInner>) -> Self {
        Self {
            blobs: blobs.clone(),
            kind: BlobReaderKind::Partial(shared),
        }
    }

    /// Returns the length of the complete blob in bytes.
    pub fn len(&self) -> u64 {
        match &self.kind {
            BlobReaderKind::Complete { len, .. } => *len,
            BlobReaderKind::Partial(shared) => shared.len(),
        }
    }

    /// Returns whether the complete blob has length zero.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the chunk groups received so far, or `None` if the blob was complete when opened.
    pub fn present_groups(&self) -> Option<FixedBitSet> {
        match &self.kind {
            BlobReaderKind::Complete { .. } => None,
            BlobReaderKind::Partial(shared) => Some(shared.present_groups()),
        }
    }

    /// Encodes chunk groups with their hash proofs, so that the receiving node can verify them.
    pub fn encode(&mut self, groups: &GroupRange) -> Result<Vec<u8>, BlobError> {
        let (hash, len, file, tree) = match &mut self.kind {
            BlobReaderKind::Partial(shared) => return shared.encode(groups),
            BlobReaderKind::Complete {
                hash,
                len,
                file,
                tree,
                ..
            } => (*hash, *len, file, tree),
        };
        let mut encoded = tree::encode(tree, file, groups);
        if matches!(encoded, Err(MerkleProofError::CorruptTree)) {
            *tree = self.blobs.rebuild_tree(hash, file, len)?;
            encoded = tree::encode(tree, file, groups);
        }
        encoded.map_err(|error| match error {
            MerkleProofError::Io(error) => {
                self.blobs.io_failure("read", &self.blobs.path(hash), error)
            }
            MerkleProofError::CorruptTree | MerkleProofError::CorruptData => {
                self.blobs.quarantine(hash, file)
            }
        })
    }

    /// Reads and verifies one chunk group.
    pub fn read(&mut self, group: u32) -> Result<Vec<u8>, BlobError> {
        let begin = u64::from(group) * GROUP_BYTES;
        let bytes = usize::try_from(self.len().saturating_sub(begin).min(GROUP_BYTES)).unwrap_or(0);
        let mut encoded = self.encode(&(group..group + 1))?;
        // In the encoding, the data follows the proof.
        Ok(encoded.split_off(encoded.len() - bytes))
    }

    /// Returns the number of chunk groups in the blob.
    pub fn group_count(&self) -> u32 {
        group_count(self.len())
    }
}
