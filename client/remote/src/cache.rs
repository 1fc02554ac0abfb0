//! The user's cache of downloads, which any number of processes may use at once.
//!
//! ```text
//! blobs/HEX      a file, named after its SHA-256 digest
//! records/HEX    a fact in JSON, such as a URL's ETag; its modification time is its last use
//! partial/       files that are being written
//! ```
//!
//! Invariants:
//! - blobs and records appear by renaming, so they are never seen half-written;
//! - a blob counts only while its size and modification time match its record;
//! - any file may be missing, which only costs a download.

use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use swarm_protocol::{BlobRef, Hash};
use tempfile::NamedTempFile;

use crate::digest::Sha256Digest;
use crate::error::TransferFailure;

/// Files that were used this recently are never evicted, because a process may be about to read
/// them.
const IN_USE_PERIOD: Duration = Duration::from_secs(6 * 60 * 60);
/// How long an unused record, and so an unused blob, is kept in a cache that is not full.
const RECORD_LIFETIME: Duration = Duration::from_secs(90 * 24 * 60 * 60);
/// Eviction lists the whole cache, so a process repeats it only after adding this much.
const EVICTION_INTERVAL_BYTES: u64 = 1 << 30;
/// Starts the names in `partial`. No task can give a file such a name.
const PARTIAL_PREFIX: &str = ".swarm-tmp-";
const COPY_BUFFER_BYTES: usize = 256 << 10;

/// A downloaded file in the cache directory. It must not be modified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteFile {
    pub blob: BlobRef,
    pub file: PathBuf,
}

#[derive(Clone, Debug)]
pub(crate) struct CachedBlob {
    pub(crate) digest: Sha256Digest,
    pub(crate) content: RemoteFile,
}

pub(crate) struct DownloadCache {
    directory: PathBuf,
    bytes_max: u64,
    opened_at: SystemTime,
    bytes_since_eviction: AtomicU64,
}

/// A blob that is being written. Dropping it deletes the file.
pub(crate) struct BlobWriter<'a> {
    cache: &'a DownloadCache,
    file: NamedTempFile,
    sha256: Sha256,
    blake3: blake3::Hasher,
    len: u64,
}

#[derive(Serialize, Deserialize)]
struct BlobRecord {
    blob: BlobRef,
    modified: (i64, i64),
}

impl DownloadCache {
    /// Does not touch the disk.
    pub(crate) fn new(directory: PathBuf, bytes_max: u64) -> Self {
        Self {
            directory,
            bytes_max,
            opened_at: SystemTime::now(),
            bytes_since_eviction: AtomicU64::new(EVICTION_INTERVAL_BYTES),
        }
    }

    pub(crate) fn blob(&self, digest: Sha256Digest) -> Option<CachedBlob> {
        let record: BlobRecord = self.record(&digest.to_string())?;
        let file = self.blob_path(digest);
        let metadata = fs::metadata(&file).ok()?;
        let is_intact = metadata.len() == record.blob.len && modified(&metadata) == record.modified;
        let blob = record.blob;
        is_intact.then_some(CachedBlob {
            digest,
            content: RemoteFile { blob, file },
        })
    }

    pub(crate) fn writer(&self) -> Result<BlobWriter<'_>, TransferFailure> {
        Ok(BlobWriter {
            cache: self,
            file: self.partial_file().map_err(|it| self.failure(it))?,
            sha256: Sha256::new(),
            blake3: blake3::Hasher::new(),
            len: 0,
        })
    }

    /// Reads a record and marks it as used.
    pub(crate) fn record<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        let mut file = File::open(self.record_path(key)).ok()?;
        let mut json = Vec::new();
        file.read_to_end(&mut json).ok()?;
        // A read-only cache is still useful.
        let _ = file.set_modified(SystemTime::now());
        serde_json::from_slice(&json).ok()
    }

    pub(crate) fn set_record(
        &self,
        key: &str,
        record: &impl Serialize,
    ) -> Result<(), TransferFailure> {
        let write = || {
            let mut file = self.partial_file()?;
            file.write_all(&serde_json::to_vec(record)?)?;
            file.persist(self.record_path(key))?;
            Ok(())
        };
        write().map_err(|error| self.failure(error))
    }

    fn partial_file(&self) -> io::Result<NamedTempFile> {
        for name in ["blobs", "records", "partial"] {
            // Downloads may have needed the user's credentials.
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(self.directory.join(name))?;
        }
        NamedTempFile::with_prefix_in(PARTIAL_PREFIX, self.directory.join("partial"))
    }

    fn blob_path(&self, digest: Sha256Digest) -> PathBuf {
        self.directory.join("blobs").join(digest.hex())
    }

    /// Keys are hashed because they may be long or contain secrets.
    fn record_path(&self, key: &str) -> PathBuf {
        let name = Sha256Digest::of(key.as_bytes()).hex();
        self.directory.join("records").join(name)
    }

    fn failure(&self, source: io::Error) -> TransferFailure {
        TransferFailure::Cache {
            directory: self.directory.clone(),
            source,
        }
    }

    fn on_added(&self, bytes: u64) {
        let earlier = self
            .bytes_since_eviction
            .fetch_add(bytes, Ordering::Relaxed);
        if earlier.saturating_add(bytes) >= EVICTION_INTERVAL_BYTES {
            self.bytes_since_eviction.store(0, Ordering::Relaxed);
            self.evict();
        }
    }

    /// Failures are ignored: another process may be evicting too, and the next attempt follows with
    /// the next download.
    fn evict(&self) {
        let in_use_since = self.opened_at - IN_USE_PERIOD;
        let expired_before = self.opened_at - RECORD_LIFETIME;
        for (name, cutoff) in [("partial", in_use_since), ("records", expired_before)] {
            for (path, metadata) in list(&self.directory.join(name)) {
                if last_change(&metadata) < cutoff {
                    let _ = fs::remove_file(path);
                }
            }
        }
        let mut blobs: Vec<_> = list(&self.directory.join("blobs"))
            .map(|(path, metadata)| (self.last_use(&path, &metadata), metadata.len(), path))
            .collect();
        blobs.sort();
        let mut total_bytes: u64 = blobs.iter().map(|(_, bytes, _)| bytes).sum();
        for (last_use, bytes, path) in blobs {
            let is_displaced = total_bytes > self.bytes_max && last_use < in_use_since;
            if (is_displaced || last_use < expired_before) && fs::remove_file(path).is_ok() {
                total_bytes -= bytes;
            }
        }
    }

    fn last_use(&self, blob: &Path, metadata: &Metadata) -> SystemTime {
        let record = blob
            .file_name()
            .and_then(|name| Sha256Digest::from_hex(name.to_str()?))
            .and_then(|digest| fs::metadata(self.record_path(&digest.to_string())).ok());
        last_change(record.as_ref().unwrap_or(metadata))
    }
}

impl BlobWriter<'_> {
    /// Blocks, but only for as long as it takes to hash the bytes and copy them to the page cache.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), TransferFailure> {
        self.sha256.update(bytes);
        self.blake3.update(bytes);
        self.len += bytes.len() as u64;
        let written = self.file.as_file_mut().write_all(bytes);
        written.map_err(|error| self.cache.failure(error))
    }

    /// Appends everything from `reader`, whose errors `on_read_error` converts.
    pub(crate) fn copy_from<E: From<TransferFailure>>(
        &mut self,
        mut reader: impl Read,
        on_read_error: impl FnOnce(io::Error) -> E,
    ) -> Result<(), E> {
        let mut buffer = vec![0; COPY_BUFFER_BYTES];
        loop {
            match reader.read(&mut buffer) {
                Ok(0) => return Ok(()),
                Ok(count) => self.write(&buffer[..count])?,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(on_read_error(error)),
            }
        }
    }

    pub(crate) const fn len(&self) -> u64 {
        self.len
    }

    pub(crate) fn digest(&self) -> Sha256Digest {
        Sha256Digest::finish(self.sha256.clone())
    }

    pub(crate) fn commit(self) -> Result<CachedBlob, TransferFailure> {
        let (cache, digest) = (self.cache, self.digest());
        if let Some(existing) = cache.blob(digest) {
            return Ok(existing);
        }
        let blob = BlobRef {
            hash: Hash::from_bytes(self.blake3.finalize().into()),
            len: self.len,
        };
        let file = cache.blob_path(digest);
        let persist = || self.file.persist(&file)?.metadata();
        let modified = modified(&persist().map_err(|error| cache.failure(error))?);
        cache.set_record(&digest.to_string(), &BlobRecord { blob, modified })?;
        cache.on_added(blob.len);
        Ok(CachedBlob {
            digest,
            content: RemoteFile { blob, file },
        })
    }
}

/// Lists the files that the cache has created. Any other may be the user's.
fn list(directory: &Path) -> impl Iterator<Item = (PathBuf, Metadata)> + use<> {
    let is_own =
        |name: &str| name.starts_with(PARTIAL_PREFIX) || Sha256Digest::from_hex(name).is_some();
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter(move |entry| entry.file_name().to_str().is_some_and(is_own))
        .filter_map(|entry| Some((entry.path(), entry.metadata().ok()?)))
}

fn modified(metadata: &Metadata) -> (i64, i64) {
    (metadata.mtime(), metadata.mtime_nsec())
}

fn last_change(metadata: &Metadata) -> SystemTime {
    metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_evicts_the_least_recently_used_blobs() {
        let directory = tempfile::tempdir().unwrap();
        let open = || DownloadCache::new(directory.path().to_owned(), 10);
        let cache = open();
        let [oldest, older] = [b"1111", b"2222"].map(|content| add(&cache, content));
        for (blob, periods) in [(&oldest, 3), (&older, 2)] {
            let record = File::open(cache.record_path(&blob.digest.to_string())).unwrap();
            let last_use = SystemTime::now() - IN_USE_PERIOD * periods;
            record.set_modified(last_use).unwrap();
        }

        let newest = add(&open(), b"3333");

        assert!(cache.blob(oldest.digest).is_none());
        assert!(cache.blob(older.digest).is_some() && cache.blob(newest.digest).is_some());
    }

    #[test]
    fn blobs_in_use_outlast_the_size_limit() {
        let directory = tempfile::tempdir().unwrap();
        let open = || DownloadCache::new(directory.path().to_owned(), 1);
        let blobs = [b"1111", b"2222"].map(|content| add(&open(), content));
        assert!(blobs.iter().all(|blob| open().blob(blob.digest).is_some()));
    }

    #[test]
    fn a_modified_blob_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let cache = DownloadCache::new(directory.path().to_owned(), 100);
        let blob = add(&cache, b"original");
        fs::write(&blob.content.file, "edited").unwrap();
        assert!(cache.blob(blob.digest).is_none());

        let restored = add(&cache, b"original").content;
        assert_eq!(fs::read(restored.file).unwrap(), b"original");
        assert_eq!(restored.blob.hash, Hash::of(b"original"));
    }

    fn add(cache: &DownloadCache, content: &[u8]) -> CachedBlob {
        let mut writer = cache.writer().unwrap();
        writer.write(content).unwrap();
        writer.commit().unwrap()
    }
}
