//! A partially downloaded blob, whose chunk groups arrive from other nodes in any order.
//!
//! ```text
//! part/HEX        the blob's data, written in place; preallocated to the full length
//! part/HEX.tree   the part of the blob's hash tree received so far
//! ```
//!
//! Invariants: a chunk group is verified against the blob's hash before it is written, and again
//! after a restart. A blob is moved out of this directory only when it is complete and synced.
//!
//! See also: the node crate decides which chunk groups to fetch from which peer.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bao_tree::io::outboard::PreOrderOutboard;
use bao_tree::io::sync::OutboardMut;
use bao_tree::io::{BaoContentItem, Leaf, Parent};
use fixedbitset::FixedBitSet;
use parking_lot::RwLock;
use rustix::fs::FallocateFlags;
use swarm_protocol::Hash;

use crate::blobs::{BLOB_MODE, BlobError, BlobStore, is_disk_full};
use crate::guard::BlobGuard;
use crate::tree::{self, GroupRange, MerkleProofError};
use crate::writeback::write_back_early;

/// The subdirectory of the blob store that holds partial blobs.
pub(crate) const PARTIAL_DIR: &str = "part";
/// Partial blobs that were not modified for this long are removed when the store is opened.
const PARTIAL_AGE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// A blob that is being downloaded. If it is dropped unfinished, the download can be resumed later.
#[derive(Clone, Debug)]
pub struct PartialBlob(Arc<PartialBlobInner>);

/// The state of a partial blob, shared with readers that serve it to other nodes during the
/// download.
#[derive(Debug)]
pub(crate) struct PartialBlobInner {
    blobs: BlobStore,
    hash: Hash,
    len: u64,
    /// Read-only, because readers may keep it open after the blob is finished.
    data: File,
    /// Closed before the blob enters the store: executing a file that is open for writing fails
    /// with `ETXTBSY`.
    writer: RwLock<Option<File>>,
    state: RwLock<PartialBlobState>,
    _guard: BlobGuard,
}

#[derive(Debug)]
struct PartialBlobState {
    tree: PreOrderOutboard<File>,
    present: FixedBitSet,
}

/// Returns the full length of a partially downloaded blob, if there is one with this hash.
pub(crate) fn partial_len(blobs: &BlobStore, hash: Hash) -> Option<u64> {
    fs::metadata(data_path(blobs, hash))
        .ok()
        .map(|data| data.len())
}

/// Removes a partial blob, if it exists, and releases its reserved disk space.
pub(crate) fn discard(blobs: &BlobStore, hash: Hash) {
    for path in [data_path(blobs, hash), tree_path(blobs, hash)] {
        if let Ok(file) = fs::metadata(&path)
            && fs::remove_file(&path).is_ok()
        {
            blobs.release_space(file.len());
        }
    }
}

/// Removes partial blobs whose download was abandoned long ago.
pub(crate) fn remove_stale(dir: &Path) {
    let Ok(entries) = fs::read_dir(dir) else {
        return;
    };
    for entry in entries.flatten() {
        let age = entry
            .metadata()
            .and_then(|it| it.modified())
            .ok()
            .and_then(|time| time.elapsed().ok());
        if age.is_some_and(|age| age > PARTIAL_AGE_MAX) {
            remove(&entry.path());
        }
    }
}

fn data_path(blobs: &BlobStore, hash: Hash) -> PathBuf {
    blobs.root().join(PARTIAL_DIR).join(hash.to_hex())
}

fn tree_path(blobs: &BlobStore, hash: Hash) -> PathBuf {
    blobs
        .root()
        .join(PARTIAL_DIR)
        .join(format!("{}.tree", hash.to_hex()))
}

fn remove(path: &Path) {
    if let Err(error) = fs::remove_file(path) {
        tracing::debug!(%error, "failed to remove {}", path.display());
    }
}

impl PartialBlob {
    pub(crate) fn open(blobs: &BlobStore, hash: Hash, len: u64) -> Result<Self, BlobError> {
        let shape = tree::geometry(len);
        let guard = blobs.guard([hash]);
        let is_new = {
            // A sweep may have been removing the files before the guard existed.
            let _rename_guard = blobs.lock_renames();
            partial_len(blobs, hash) != Some(len)
        };
        if is_new {
            discard(blobs, hash);
            create_files(blobs, hash, len)?;
        }
        let path = data_path(blobs, hash);
        let writer = open_with_len(blobs, &path, len)?;
        let data = File::open(&path).map_err(|error| blobs.io_failure("open", &path, error))?;
        let hashes = open_with_len(blobs, &tree_path(blobs, hash), shape.outboard_size())?;
        let tree = PreOrderOutboard {
            root: tree::to_blake3(hash),
            tree: shape,
            data: hashes,
        };
        let mut present = FixedBitSet::with_capacity(tree::group_count(len) as usize);
        for group in (0..tree::group_count(len)).filter(|_| !is_new) {
            match tree::encode(&tree, &data, &(group..group + 1)) {
                Ok(_) => present.insert(group as usize),
                Err(MerkleProofError::Io(error)) => {
                    return Err(blobs.io_failure("read", &data_path(blobs, hash), error));
                }
                Err(MerkleProofError::CorruptTree | MerkleProofError::CorruptData) => {}
            }
        }
        Ok(Self(Arc::new(PartialBlobInner {
            blobs: blobs.clone(),
            hash,
            len,
            data,
            writer: RwLock::new(Some(writer)),
            state: RwLock::new(PartialBlobState { tree, present }),
            _guard: guard,
        })))
    }

    pub(crate) fn shared(&self) -> Weak<PartialBlobInner> {
        Arc::downgrade(&self.0)
    }

    pub(crate) fn store(&self) -> &BlobStore {
        &self.0.blobs
    }

    /// Returns the hash of the complete blob.
    pub fn hash(&self) -> Hash {
        self.0.hash
    }

    /// Returns the length of the complete blob in bytes.
    pub fn len(&self) -> u64 {
        self.0.len
    }

    /// Returns whether the complete blob has length zero.
    pub fn is_empty(&self) -> bool {
        self.0.len == 0
    }

    /// Returns the set of chunk groups that have been received and verified.
    pub fn present_groups(&self) -> FixedBitSet {
        self.0.present_groups()
    }

    /// Returns whether `encoded`, as produced by
    /// [`VerifiedBlobReader::encode`](crate::VerifiedBlobReader::encode), is a valid proof of these
    /// chunk groups. Stores nothing.
    pub fn verify_proof(hash: Hash, len: u64, groups: &GroupRange, encoded: &[u8]) -> bool {
        tree::decode(hash, len, groups, encoded).is_some()
    }

    /// Verifies and stores chunk groups produced by
    /// [`VerifiedBlobReader::encode`](crate::VerifiedBlobReader::encode).
    pub fn write_groups(&self, groups: &GroupRange, encoded: &[u8]) -> Result<(), BlobError> {
        self.0.write_groups(groups, encoded)
    }

    /// Moves the blob into the store. Call this once all chunk groups are present.
    pub fn finish(self) -> Result<(), BlobError> {
        let PartialBlobInner {
            blobs,
            hash,
            writer,
            ..
        } = &*self.0;
        let partial_path = data_path(blobs, *hash);
        blobs.rename_tree(&tree_path(blobs, *hash), *hash)?;
        if let Some(writer) = writer.write().take() {
            blobs.sync(&writer, &partial_path)?;
        }
        blobs.rename(&partial_path, *hash)?;
        blobs.sync_prefix_dir(*hash)
    }
}

impl PartialBlobInner {
    /// Roughly the bytes that have been verified, and the full length.
    pub(crate) fn received_bytes(&self) -> (u64, u64) {
        let group_count = self.present_groups().count_ones(..) as u64;
        ((group_count * crate::GROUP_BYTES).min(self.len), self.len)
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    pub(crate) fn present_groups(&self) -> FixedBitSet {
        self.state.read().present.clone()
    }

    /// Encodes chunk groups with their proof. Fails if any of them has not been received.
    pub(crate) fn encode(&self, groups: &GroupRange) -> Result<Vec<u8>, BlobError> {
        let state = self.state.read();
        if !state
            .present
            .contains_all_in_range(groups.start as usize..groups.end as usize)
        {
            return Err(BlobError::Missing { hash: self.hash });
        }
        tree::encode(&state.tree, &self.data, groups).map_err(|error| match error {
            MerkleProofError::Io(error) => self.io_failure("read", error),
            MerkleProofError::CorruptTree | MerkleProofError::CorruptData => {
                BlobError::Missing { hash: self.hash }
            }
        })
    }

    fn write_groups(&self, groups: &GroupRange, encoded: &[u8]) -> Result<(), BlobError> {
        let proven = tree::decode(self.hash, self.len, groups, encoded);
        let proven = proven.ok_or(BlobError::InvalidProof { hash: self.hash })?;
        let mut parents = Vec::new();
        let mut leaves = Vec::new();
        proven.into_iter().for_each(|item| match item {
            BaoContentItem::Parent(parent) => parents.push(parent),
            BaoContentItem::Leaf(leaf) => leaves.push(leaf),
        });
        let writer = self.writer.read();
        let Some(file) = writer.as_ref() else {
            return Ok(()); // a late duplicate: the blob is finished
        };
        for Leaf { offset, data } in leaves {
            file.write_all_at(&data, offset)
                .map_err(|error| self.io_failure("write", error))?;
            write_back_early(file, offset..offset + data.len() as u64);
        }
        let mut state = self.state.write();
        for Parent { node, pair } in parents {
            state
                .tree
                .save(node, &pair)
                .map_err(|error| self.io_failure("write", error))?;
        }
        state
            .present
            .insert_range(groups.start as usize..groups.end as usize);
        Ok(())
    }

    fn io_failure(&self, step: &'static str, error: io::Error) -> BlobError {
        self.blobs
            .io_failure(step, &data_path(&self.blobs, self.hash), error)
    }
}

/// Creates the files of a download and charges them to the budget, or leaves nothing behind.
fn create_files(blobs: &BlobStore, hash: Hash, len: u64) -> Result<(), BlobError> {
    let tree_len = tree::geometry(len).outboard_size();
    let total_len = len.saturating_add(tree_len);
    blobs.reserve_space(0, total_len)?;
    let (data_path, tree_path) = (data_path(blobs, hash), tree_path(blobs, hash));
    let created = open_with_len(blobs, &tree_path, tree_len)
        .and_then(|_| open_with_len(blobs, &data_path, len))
        .and_then(|data| preallocate(blobs, &data_path, &data, len));
    if created.is_err() {
        // A failed `fallocate` keeps the blocks that it did allocate.
        remove(&data_path);
        remove(&tree_path);
        blobs.release_space(total_len);
    }
    created
}

/// Preallocates a new file, which makes writes a third cheaper and keeps them from running out of
/// space. Does nothing if the file system lacks support.
fn preallocate(blobs: &BlobStore, path: &Path, file: &File, len: u64) -> Result<(), BlobError> {
    match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, len).map_err(io::Error::from) {
        Err(error) if is_disk_full(&error) => Err(blobs.io_failure("preallocate", path, error)),
        _ => Ok(()),
    }
}

/// Opens or creates a file of exactly `len` bytes. An existing file of another length is cleared.
fn open_with_len(blobs: &BlobStore, path: &Path, len: u64) -> Result<File, BlobError> {
    let open = || {
        let mut options = OpenOptions::new();
        let file = options
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(BLOB_MODE)
            .open(path)?;
        if file.metadata()?.len() != len {
            file.set_len(0)?;
            file.set_len(len)?;
        }
        Ok(file)
    };
    open().map_err(|error| blobs.io_failure("open", path, error))
}
