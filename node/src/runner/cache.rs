//! On-disk cache of compiled WebAssembly code, so that a restart does not recompile.
//!
//! Invariants:
//! - A cache file is either complete and correctly named, or detected as corrupt. It ends with a
//!   BLAKE3 hash of its content, keyed by the cache key, and is renamed into place last.
//! - Only the node's user can have written the cache: the directory is private, and neither peers
//!   nor guests write to it.
//!
//! An unusable cache only costs time, so errors are logged and otherwise ignored.

use std::fs::{self, File};
use std::io::ErrorKind::NotFound;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use swarm_executor::link_temporarily;
use swarm_protocol::Hash;
use swarm_store::BlobStore;
use tempfile::TempPath;

/// Precedes the hash in a cache file's trailer, and identifies the file format and version.
const MAGIC: &[u8; 8] = b"swarmcw3";
/// Ends the name of each file of the cache. The user may have put others in its directory.
const FILE_SUFFIX: &str = ".cwasm";
/// Size of a cache file's trailer: the magic number and a BLAKE3 hash.
const TRAILER_BYTES: u64 = MAGIC.len() as u64 + 32;

/// A size-limited directory of compiled code with LRU eviction.
pub(super) struct CompiledCodeCache {
    dir: PathBuf,
    bytes_max: u64,
    /// Used to check free disk space.
    blobs: BlobStore,
}

impl CompiledCodeCache {
    /// Opens the cache directory, creating it with mode 0700 if needed. Evicts the oldest entries
    /// if the cache exceeds `bytes_max`.
    pub(super) fn open(dir: PathBuf, bytes_max: u64, blobs: BlobStore) -> io::Result<Self> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&dir)?;
        let cache = Self {
            dir,
            bytes_max,
            blobs,
        };
        cache.evict_for(0)?;
        Ok(cache)
    }

    /// Hard-links the cached code for this key into `in_dir`. Returns `None` if the entry is
    /// missing or corrupt.
    pub(super) fn find(&self, key: Hash, in_dir: &Path) -> Option<TempPath> {
        let path = self.path(key);
        let found = link_temporarily(&path, in_dir).ok()?;
        match is_intact(key, &found) {
            Ok(true) => {}
            Ok(false) => {
                tracing::warn!(path = %path.display(), "cached code is corrupt; recompiling");
                return None;
            }
            Err(_) => return None,
        }
        // Update the mtime for LRU eviction. If that fails, the entry is merely evicted earlier.
        let _best_effort = File::open(&path).and_then(|file| file.set_modified(SystemTime::now()));
        Some(found)
    }

    /// Stores compiled code, evicting the least recently used entries as needed.
    pub(super) fn save(&self, key: Hash, code: &Path) {
        if let Err(error) = self.try_save(key, code) {
            tracing::warn!(dir = %self.dir.display(), %error, "failed to cache compiled code");
        }
    }

    fn try_save(&self, key: Hash, code: &Path) -> io::Result<()> {
        let len = fs::metadata(code)?.len();
        if len > self.bytes_max {
            return Err(io::Error::other(format!(
                "code size of {len} bytes exceeds the cache limit of {}",
                self.bytes_max
            )));
        }
        self.evict_for(len)?;
        if !self.blobs.disk_has_space(len) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut file = tempfile::NamedTempFile::with_suffix_in(FILE_SUFFIX, &self.dir)?;
        let hash = keyed_hasher(key)
            .update_reader(File::open(code)?)?
            .finalize();
        io::copy(&mut File::open(code)?, &mut file)?;
        file.write_all(MAGIC)?;
        file.write_all(hash.as_bytes())?;
        file.persist(self.path(key)).map_err(|error| error.error)?;
        Ok(())
    }

    fn evict_for(&self, needed_bytes: u64) -> io::Result<()> {
        let mut files = self.files()?;
        files.sort();
        let mut used: u64 = files.iter().map(|(_, len, _)| len).sum();
        for (_, len, path) in files {
            if used.saturating_add(needed_bytes) <= self.bytes_max {
                break;
            }
            // Another process sharing the cache may have removed the file already.
            fs::remove_file(path).or_else(|error| {
                if error.kind() == NotFound {
                    Ok(())
                } else {
                    Err(error)
                }
            })?;
            used -= len;
        }
        Ok(())
    }

    fn files(&self) -> io::Result<Vec<(SystemTime, u64, PathBuf)>> {
        let entries = fs::read_dir(&self.dir)?.flatten();
        let entries = entries.filter(|it| it.file_name().to_string_lossy().ends_with(FILE_SUFFIX));
        let described = entries.filter_map(|entry| {
            let metadata = entry.metadata().ok().filter(fs::Metadata::is_file)?;
            Some((metadata.modified().ok()?, metadata.len(), entry.path()))
        });
        Ok(described.collect())
    }

    fn path(&self, key: Hash) -> PathBuf {
        self.dir.join(format!("{}{FILE_SUFFIX}", key.to_hex()))
    }
}

fn keyed_hasher(key: Hash) -> blake3::Hasher {
    blake3::Hasher::new_keyed(key.as_bytes())
}

/// Whether a cache file is complete and was written for this key, on which its hash depends.
fn is_intact(key: Hash, file: &Path) -> io::Result<bool> {
    let file = File::open(file)?;
    let Some(len) = file.metadata()?.len().checked_sub(TRAILER_BYTES) else {
        return Ok(false);
    };
    let hash = keyed_hasher(key)
        .update_reader((&file).take(len))?
        .finalize();
    let mut trailer = Vec::new();
    (&file).read_to_end(&mut trailer)?;
    Ok(trailer
        .strip_prefix(MAGIC)
        .is_some_and(|found| found == hash.as_bytes()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Creates a cache with one entry per key, oldest first.
    fn cache(dir: &Path, bytes_max: u64, names: &[Hash]) -> CompiledCodeCache {
        let cache = CompiledCodeCache::open(
            dir.join("cache"),
            bytes_max,
            BlobStore::open(&dir.join("blobs")).unwrap(),
        )
        .unwrap();
        let code = dir.join("code");
        fs::write(&code, "code").unwrap();
        for (age, key) in names.iter().enumerate() {
            cache.save(*key, &code);
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(age as u64);
            File::open(cache.path(*key))
                .unwrap()
                .set_modified(time)
                .unwrap();
        }
        cache
    }

    fn names() -> [Hash; 3] {
        ["a", "b", "c"].map(|key| Hash::of(key.as_bytes()))
    }

    #[test]
    fn least_recently_used_entry_is_evicted() {
        let dir = tempfile::tempdir().unwrap();
        let all = cache(dir.path(), 1000, &names());
        assert!(
            all.find(names()[0], dir.path()).is_some(),
            "a lookup marks the entry as used"
        );
        // Reopening with a limit one byte below the total size evicts only the least recently used
        // entry.
        let notes = dir.path().join("cache/notes");
        fs::write(&notes, [0; 1000]).unwrap();
        let less = cache(dir.path(), 3 * (4 + TRAILER_BYTES) - 1, &[]);
        assert!(notes.exists());
        assert_eq!(
            names().map(|key| less.find(key, dir.path()).is_some()),
            [true, false, true]
        );
    }

    #[test]
    fn corrupt_or_misnamed_entry_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let cache = cache(dir.path(), 1000, &names());
        let [a, b, c] = names();
        let whole = fs::read(cache.path(a)).unwrap();
        fs::copy(cache.path(b), cache.path(c)).unwrap();
        assert!(cache.find(b, dir.path()).is_some() && cache.find(c, dir.path()).is_none());
        for corrupt in [&whole[..whole.len() - 1], &whole[1..], &whole[..20], b""] {
            fs::write(cache.path(a), corrupt).unwrap();
            assert!(cache.find(a, dir.path()).is_none());
        }
    }
}
