//! The directory of packed layers.
//!
//! An archive is named `HASH-LENGTH.tar.zst`, and its modification time is that of its last use.
//! `KEY.key` is a symbolic link to the archive for a stamp's key.
//!
//! Invariants:
//! - both appear atomically, so processes need no lock;
//! - any file may be deleted or truncated between uses, which only causes a miss.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use swarm_protocol::{BlobRef, Hash};
use swarm_workspace::selector::STAGING_PREFIX;
use tempfile::NamedTempFile;

use crate::PackedLayer;

/// How long an archive is safe from eviction after a use, because it may be being uploaded.
const EVICTION_GRACE: Duration = Duration::from_hours(1);
/// A use is recorded only if the previous record is older than this, so that hits write nothing.
const LAST_USE_RESOLUTION: Duration = Duration::from_mins(10);
const ARCHIVE_SUFFIX: &str = ".tar.zst";

#[derive(Debug)]
pub(super) struct PackCache {
    directory: PathBuf,
}

impl PackCache {
    pub(super) const fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// The intact archive for a key, which is marked as used.
    pub(super) fn get(&self, key: Hash) -> Option<PackedLayer> {
        let name = fs::read_link(self.key_path(key)).ok()?;
        self.get_archive(parse_archive_name(name.to_str()?)?)
    }

    /// The intact archive with this content, which is marked as used.
    pub(super) fn get_archive(&self, blob: BlobRef) -> Option<PackedLayer> {
        let file = self.directory.join(archive_name(blob));
        let metadata = fs::metadata(&file).ok()?;
        if metadata.len() != blob.len {
            return None;
        }
        let idle_for = metadata.modified().ok()?.elapsed().unwrap_or_default();
        if idle_for > LAST_USE_RESOLUTION {
            let archive = File::open(&file).ok()?;
            archive.set_modified(SystemTime::now()).ok()?;
        }
        Some(PackedLayer { blob, file })
    }

    /// A file for [`Self::insert`] that only the user can read.
    pub(super) fn new_file(&self) -> io::Result<NamedTempFile> {
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700);
        builder.create(&self.directory)?;
        NamedTempFile::with_prefix_in(STAGING_PREFIX, &self.directory)
    }

    /// Stores an archive. It is not synced: a crash leaves it too short, which `get` detects.
    pub(super) fn insert(&self, archive: NamedTempFile, blob: BlobRef) -> io::Result<PackedLayer> {
        let file = self.directory.join(archive_name(blob));
        archive.persist(&file)?;
        Ok(PackedLayer { blob, file })
    }

    /// Points a key at an archive. A failure, as when another process does the same, at worst
    /// causes a miss.
    pub(super) fn set_key(&self, key: Hash, blob: BlobRef) {
        let link = self.key_path(key);
        let _ = fs::remove_file(&link);
        let _ = symlink(archive_name(blob), link);
    }

    /// Deletes the least recently used archives beyond `bytes_max`, their keys, and the temporary
    /// files of killed processes. What cannot be deleted is left for the next call.
    pub(super) fn evict(&self, bytes_max: u64, now: SystemTime) {
        // A task may have moved one of the user's files here, but not under such a name.
        let is_own =
            |name: &str| name.starts_with(STAGING_PREFIX) || parse_archive_name(name).is_some();
        let mut keys = Vec::new();
        let mut files = Vec::new();
        let entries = fs::read_dir(&self.directory).into_iter().flatten();
        for entry in entries.flatten() {
            if entry.file_type().is_ok_and(|it| it.is_symlink()) {
                keys.push(entry.path());
            } else if is_own(&entry.file_name().to_string_lossy())
                && let Ok(metadata) = entry.metadata()
            {
                let last_use = metadata.modified().unwrap_or(now);
                files.push((last_use, metadata.len(), entry.path()));
            }
        }

        files.sort();
        let mut total_bytes: u64 = files.iter().map(|(_, bytes, _)| bytes).sum();
        let mut has_evicted = false;
        for (last_use, bytes, path) in files {
            let idle_for = now.duration_since(last_use).unwrap_or_default();
            let is_protected = idle_for <= EVICTION_GRACE + LAST_USE_RESOLUTION;
            let is_archive = path.to_string_lossy().ends_with(ARCHIVE_SUFFIX);
            let is_unwanted = total_bytes > bytes_max || !is_archive;
            if is_unwanted && !is_protected && fs::remove_file(path).is_ok() {
                total_bytes -= bytes;
                has_evicted = true;
            }
        }
        if has_evicted {
            for dangling_key in keys.iter().filter(|key| !key.exists()) {
                let _ = fs::remove_file(dangling_key);
            }
        }
    }

    fn key_path(&self, key: Hash) -> PathBuf {
        self.directory.join(format!("{}.key", key.to_hex()))
    }
}

fn archive_name(blob: BlobRef) -> String {
    format!("{}-{}{ARCHIVE_SUFFIX}", blob.hash.to_hex(), blob.len)
}

fn parse_archive_name(name: &str) -> Option<BlobRef> {
    let (hash, len) = name.strip_suffix(ARCHIVE_SUFFIX)?.split_once('-')?;
    Some(BlobRef {
        hash: Hash::from_hex(hash).ok()?,
        len: len.parse().ok()?,
    })
}
