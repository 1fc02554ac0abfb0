//! Turns lists of files into layers: compressed tar archives in the user's cache.
//!
//! Invariant: a layer's hash depends only on its own entries, and not on who packs it, when, or
//! with which other layers.
//!
//! See also: `archive` defines the format, `stamp` recognizes unchanged layers, and `cache` stores
//! them.

mod archive;
mod cache;
mod stamp;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;
use std::{fs, io, panic, thread};

use swarm_protocol::BlobRef;

use self::cache::PackCache;
use self::stamp::LayerStamp;
use crate::PackedLayer;

/// The size above which the least recently used layers are deleted from the cache.
const PACK_CACHE_BYTES_MAX: u64 = 10 << 30;

/// The files of a layer that has not been packed yet.
#[derive(Clone, Debug, Default)]
pub struct LayerContents {
    /// Identifies the layer in messages. It does not affect the hash.
    pub name: String,
    /// By absolute path, with no symbolic link among its parents. Parent directories are implied.
    pub entries: BTreeMap<PathBuf, LayerEntry>,
}

/// What a layer has at one path.
#[derive(Clone, Debug)]
pub enum LayerEntry {
    /// A copy of this file, symbolic link or directory. A directory's content is not included.
    Local(PathBuf),
    /// A generated file, with its permission bits.
    File { content: Vec<u8>, mode: u32 },
    /// A symbolic link with this target.
    Symlink(PathBuf),
}

/// The progress of [`LayerPacker::pack`]. Sizes are those of the files before compression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PackProgress {
    /// The layers that are not cached. Reported first, and only if there are any.
    Planned { layers: usize, bytes: u64 },
    /// This many more bytes have been packed since the previous report.
    Packed { bytes: u64 },
}

/// Packs layers into a cache directory, which several processes may use at once.
#[derive(Debug)]
pub struct LayerPacker {
    cache: PackCache,
}

/// Why layers could not be packed.
#[derive(Debug, thiserror::Error)]
pub enum LayerPackError {
    #[error("cannot read `{path}`")]
    Read { path: PathBuf, source: io::Error },
    #[error("`{path}` changed while it was being packed")]
    Changed { path: PathBuf },
    #[error("cannot ship `{path}`, which is not a file, directory or symbolic link")]
    SpecialFile { path: PathBuf },
    #[error("cannot ship `{path}`, because a name that starts with `.wh.` marks a deleted file")]
    Whiteout { path: PathBuf },
    #[error("cannot ship `{path}`, which is not an absolute path without `..`")]
    InvalidPath { path: PathBuf },
    #[error("cannot ship `{path}`, because `{parent}` is not a directory")]
    ParentNotDirectory { path: PathBuf, parent: PathBuf },
    #[error("cannot write to the layer cache `{directory}`")]
    Cache {
        directory: PathBuf,
        source: io::Error,
    },
}

impl LayerPacker {
    /// Uses the subdirectory `layers` of `cache_directory`, which is created on first use.
    pub fn new(cache_directory: &Path) -> Self {
        Self {
            cache: PackCache::new(cache_directory.join("layers")),
        }
    }

    /// The total size of the layers' files. Files that cannot be accessed count as empty, and hard
    /// links within a layer count once.
    pub fn unpacked_bytes(&self, layers: &[LayerContents]) -> u64 {
        layers.iter().map(LayerContents::unpacked_bytes).sum()
    }

    /// Packs the layers that are not cached, and returns all of them in the given order. Their
    /// files stay in the cache for at least an hour.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable, changes while it is read or cannot be represented in a layer,
    /// or if the cache cannot be written.
    pub fn pack(
        &self,
        layers: &[LayerContents],
        on_progress: &(dyn Fn(PackProgress) + Sync),
    ) -> Result<Vec<PackedLayer>, LayerPackError> {
        let lookups = map_on_two_threads(layers, |layer| {
            let stamp = LayerStamp::of(layer)?;
            Ok((layer, stamp, self.cache.get(stamp.key)))
        })?;
        let uncached = lookups.iter().filter(|(_, _, cached)| cached.is_none());
        let uncached_sizes: Vec<u64> = uncached.map(|(_, stamp, _)| stamp.file_bytes).collect();
        if uncached_sizes.is_empty() {
            return Ok(lookups.into_iter().filter_map(|it| it.2).collect());
        }

        on_progress(PackProgress::Planned {
            layers: uncached_sizes.len(),
            bytes: uncached_sizes.iter().sum(),
        });
        let packed = map_on_two_threads(&lookups, |(layer, stamp, cached)| match cached {
            Some(cached) => Ok(cached.clone()),
            None => self.pack_layer(layer, stamp, on_progress),
        })?;
        self.cache.evict(PACK_CACHE_BYTES_MAX, SystemTime::now());
        Ok(packed)
    }

    /// A layer that was packed earlier, if it is still cached. It then stays for at least an hour.
    pub(crate) fn cached_layer(&self, blob: BlobRef) -> Option<PackedLayer> {
        self.cache.get_archive(blob)
    }

    fn pack_layer(
        &self,
        layer: &LayerContents,
        stamp: &LayerStamp,
        on_progress: &(dyn Fn(PackProgress) + Sync),
    ) -> Result<PackedLayer, LayerPackError> {
        let cache_error = |source| LayerPackError::Cache {
            directory: self.cache.directory().to_owned(),
            source,
        };
        let mut file = self.cache.new_file().map_err(cache_error)?;
        let blob = archive::write_layer(layer, file.as_file_mut(), on_progress, &cache_error)?;
        let packed = self.cache.insert(file, blob).map_err(cache_error)?;
        let is_unchanged = || LayerStamp::of(layer).is_ok_and(|after| after.key == stamp.key);
        if stamp.is_reliable && is_unchanged() {
            self.cache.set_key(stamp.key, blob);
        }
        Ok(packed)
    }
}

impl LayerContents {
    fn unpacked_bytes(&self) -> u64 {
        let mut linked_files = HashSet::new();
        let mut is_new =
            |it: &Metadata| it.nlink() < 2 || linked_files.insert((it.dev(), it.ino()));
        let entry_bytes = |entry: &LayerEntry| match entry {
            LayerEntry::Local(path) => match fs::symlink_metadata(path) {
                Ok(metadata) if metadata.is_file() && is_new(&metadata) => metadata.len(),
                _ => 0,
            },
            LayerEntry::File { content, .. } => content.len() as u64,
            LayerEntry::Symlink(_) => 0,
        };
        self.entries.values().map(entry_bytes).sum()
    }
}

impl LayerPackError {
    /// What the user can do about it.
    pub fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Read { .. } => "check that the file exists and that you may read it",
            Self::Changed { .. } => "try again when nothing is writing to the file",
            Self::SpecialFile { .. } | Self::Whiteout { .. } => "move the file elsewhere",
            Self::Cache { .. } => "free some space, or set `XDG_CACHE_HOME` to another directory",
            Self::InvalidPath { .. } | Self::ParentNotDirectory { .. } => return None,
        };
        Some(hint.to_owned())
    }

    fn reading(path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::Read {
            path: path.to_owned(),
            source,
        }
    }
}

/// Maps `items` in order, and starts no further item after an error.
fn map_on_two_threads<'a, T: Sync, R: Send>(
    items: &'a [T],
    operation: impl Fn(&'a T) -> Result<R, LayerPackError> + Sync,
) -> Result<Vec<R>, LayerPackError> {
    let next_index = AtomicUsize::new(0);
    let work = || {
        let mut results = Vec::new();
        loop {
            let index = next_index.fetch_add(1, Ordering::Relaxed);
            let Some(item) = items.get(index) else {
                return results;
            };
            let result = operation(item);
            if result.is_err() {
                next_index.store(items.len(), Ordering::Relaxed);
            }
            results.push((index, result));
        }
    };
    let mut results = thread::scope(|scope| {
        let other_thread = scope.spawn(work);
        let mut results = work();
        let other_results = other_thread.join();
        results.extend(other_results.unwrap_or_else(|payload| panic::resume_unwind(payload)));
        results
    });
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}
