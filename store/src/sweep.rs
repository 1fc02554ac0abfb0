//! Garbage collection primitives: listing blobs and removing unused ones.
//!
//! Invariant: a sweep never removes a blob that is guarded, or that was guarded, written or claimed
//! since the sweep began, however they interleave, because removals, writes and claims hold the
//! rename lock. This does not depend on file times or the clock.
//!
//! See also: callers decide which blobs are still needed.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::SystemTime;

use swarm_protocol::Hash;

use crate::blobs::{BlobError, BlobStore};
use crate::guard::SweepId;
use crate::partial::{self, PARTIAL_DIR};

/// The metadata of a blob in the local store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredBlobMetadata {
    pub hash: Hash,
    /// The blob's length in bytes.
    pub len: u64,
    /// When the blob was written, or last marked as needed with [`BlobStore::claim`]. Garbage
    /// collection removes the least recently used blobs first.
    pub claimed: SystemTime,
}

/// One round of garbage collection. Begin it before determining which blobs are referenced, so that
/// it spares those that come into use afterwards.
#[derive(Debug)]
pub struct BlobSweep {
    blobs: BlobStore,
    id: SweepId,
}

/// What a sweep did with a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SweepOutcome {
    /// The blob is no longer stored.
    Removed,
    /// The blob is guarded, or was used since the sweep began.
    Spared,
}

impl BlobStore {
    /// Marks a blob as recently used, and returns whether it exists. The running sweeps spare it;
    /// only a [guard](Self::guard) protects it from later ones.
    pub fn claim(&self, hash: Hash) -> bool {
        let _rename_guard = self.lock_renames();
        let path = self.path(hash);
        let written =
            File::open(&path).and_then(|file| self.verification_cache().touch(hash, &file));
        match &written {
            Ok(()) => self.record_use(hash),
            Err(error) => self.report_io_error("claim", &path, error),
        }
        written.is_ok()
    }

    /// Lists all stored blobs, sorted by hash. Blobs that are added or removed concurrently may or
    /// may not be included.
    pub fn list(&self) -> Result<Vec<StoredBlobMetadata>, BlobError> {
        let mut stored = Vec::new();
        for byte in 0..=u8::MAX {
            stored.extend(list_directory(&self.root().join(format!("{byte:02x}")))?);
        }
        stored.sort_unstable_by_key(|blob| blob.hash);
        Ok(stored)
    }

    /// Lists the running and the interrupted downloads, with their full lengths.
    pub fn list_partial(&self) -> Result<Vec<StoredBlobMetadata>, BlobError> {
        list_directory(&self.root().join(PARTIAL_DIR))
    }

    /// Begins a round of garbage collection.
    pub fn begin_sweep(&self) -> BlobSweep {
        BlobSweep {
            blobs: self.clone(),
            id: self.guards().begin_sweep(),
        }
    }
}

impl BlobSweep {
    /// Removes a blob, unless it is guarded or was used since the sweep began.
    pub fn remove(&self, hash: Hash) -> Result<SweepOutcome, BlobError> {
        let path = self.blobs.path(hash);
        // Freeing the blocks of a large file is slow. While the file is open, that is deferred
        // until after the lock has been released.
        let _open_file = File::open(&path);
        let _rename_guard = self.blobs.lock_renames();
        if self.blobs.guards().is_protected(self.id, hash) {
            return Ok(SweepOutcome::Spared);
        }
        for file in [path, self.blobs.tree_path(hash)] {
            self.blobs.release_space(remove_file(&file)?);
        }
        Ok(SweepOutcome::Removed)
    }

    /// Removes an interrupted download, unless it is being resumed.
    pub fn remove_partial(&self, hash: Hash) -> SweepOutcome {
        let _rename_guard = self.blobs.lock_renames();
        if self.blobs.guards().is_protected(self.id, hash) {
            return SweepOutcome::Spared;
        }
        partial::discard(&self.blobs, hash);
        SweepOutcome::Removed
    }
}

impl Drop for BlobSweep {
    fn drop(&mut self) {
        self.blobs.guards().end_sweep(self.id);
    }
}

/// Removes a file and returns its length, which is 0 if it does not exist.
fn remove_file(path: &Path) -> Result<u64, BlobError> {
    let removed = fs::metadata(path).and_then(|file| fs::remove_file(path).map(|()| file.len()));
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        removed => removed.map_err(|source| BlobError::Io {
            operation: "remove",
            path: path.into(),
            source,
        }),
    }
}

/// Lists the files in `dir` that are named by a hash.
fn list_directory(dir: &Path) -> Result<Vec<StoredBlobMetadata>, BlobError> {
    let failed = |source| BlobError::Io {
        operation: "list",
        path: dir.into(),
        source,
    };
    let mut stored = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name();
        if let Some(hash) = name.to_str().and_then(|name| Hash::from_hex(name).ok()) {
            let metadata = entry.metadata();
            stored.extend(metadata.and_then(|metadata| describe(hash, &metadata)).ok());
        }
    }
    Ok(stored)
}

fn describe(hash: Hash, metadata: &fs::Metadata) -> io::Result<StoredBlobMetadata> {
    Ok(StoredBlobMetadata {
        hash,
        len: metadata.len(),
        claimed: metadata.modified()?,
    })
}
