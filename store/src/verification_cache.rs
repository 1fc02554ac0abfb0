//! Caches recent hash verifications of large blobs, so that each job does not have to wait for
//! gigabytes to be read again.
//!
//! Invariant: a file whose modification time has changed is verified again. Corruption that leaves
//! the modification time unchanged, such as bit rot, is detected once the cache entry expires.

use std::collections::HashMap;
use std::fs::{File, Metadata};
use std::io;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use swarm_protocol::Hash;

use crate::blobs::{BlobError, BlobStore};

/// Smaller blobs are not cached, since verifying them takes less than a millisecond.
const CACHED_BYTES_MIN: u64 = 1 << 20;
const CACHE_TTL: Duration = Duration::from_mins(10);

/// For each recently verified blob, the time of verification and the file's modification time.
#[derive(Debug, Default)]
pub(crate) struct BlobVerificationCache(Mutex<HashMap<Hash, (Instant, SystemTime)>>);

impl BlobVerificationCache {
    /// Updates a blob file's modification time without invalidating its cache entry.
    pub(crate) fn touch(&self, hash: Hash, file: &File) -> io::Result<()> {
        let before = file.metadata()?.modified()?;
        let mut entries = self.0.lock();
        file.set_modified(SystemTime::now())?;
        if let Some((_, modified)) = entries
            .get_mut(&hash)
            .filter(|(_, modified)| *modified == before)
        {
            *modified = file.metadata()?.modified()?;
        }
        Ok(())
    }

    /// Notes a file whose content was verified while it was written.
    pub(crate) fn record_write(&self, hash: Hash, written: &Metadata) {
        if written.len() >= CACHED_BYTES_MIN
            && let Ok(modified) = written.modified()
        {
            self.insert(hash, modified);
        }
    }

    fn is_valid(&self, hash: Hash, modified: SystemTime) -> bool {
        let entries = self.0.lock();
        entries
            .get(&hash)
            .is_some_and(|(verified_at, cached_mtime)| {
                verified_at.elapsed() < CACHE_TTL && *cached_mtime == modified
            })
    }

    fn insert(&self, hash: Hash, modified: SystemTime) {
        let mut entries = self.0.lock();
        if entries.len() == entries.capacity() {
            entries.retain(|_, (verified_at, _)| verified_at.elapsed() < CACHE_TTL);
        }
        entries.insert(hash, (Instant::now(), modified));
    }
}

impl BlobStore {
    /// Like [`verify`](Self::verify), but skips large blobs that were verified or stored in the last ten
    /// minutes.
    pub fn verify_cached(&self, hash: Hash) -> Result<u64, BlobError> {
        let (file, len) = self.open_with_len(hash)?;
        if len < CACHED_BYTES_MIN {
            return self.verify(hash);
        }
        let modified = file.metadata().and_then(|metadata| metadata.modified());
        let modified =
            modified.map_err(|error| self.io_failure("stat", &self.path(hash), error))?;
        if !self.verification_cache().is_valid(hash, modified) {
            self.verify(hash)?;
            self.verification_cache().insert(hash, modified);
        }
        Ok(len)
    }
}
