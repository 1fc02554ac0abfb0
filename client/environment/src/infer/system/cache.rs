//! Results about the installed system, kept in the user's cache directory.
//!
//! Invariant: the cache only saves time. An entry that cannot be read or written is computed again.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fmt::Debug;
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{env, fs};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use swarm_protocol::{BlobRef, Hash, codec};
use swarm_workspace::state::is_expiring_name;

use super::PackedSystem;
use crate::LayerPacker;
use crate::infer::paths::FileSystemRoot;

/// Maximum number of entries. The oldest are removed first.
const ENTRIES_MAX: usize = 256;

pub(super) struct ResultCache {
    directory: PathBuf,
}

/// A [`PackedSystem`], with what tells whether it is still valid.
#[derive(Serialize, Deserialize)]
pub(super) struct CachedClosure {
    unpacked_bytes: u64,
    layers: Option<Vec<BlobRef>>,
    warnings: Vec<String>,
    /// Separated by NUL, since there may be many thousands and they need not be UTF-8.
    #[serde(with = "serde_bytes")]
    watched_paths: Vec<u8>,
    stamp: Hash,
}

impl ResultCache {
    pub(super) fn new(cache_directory: &Path) -> Self {
        let directory = cache_directory.join("system");
        Self { directory }
    }

    pub(super) fn read<T: DeserializeOwned>(&self, key: &impl Debug) -> Option<T> {
        let bytes = fs::read(self.entry_path(key)).ok()?;
        codec::decode(&bytes, bytes.len()).ok()
    }

    pub(super) fn write(&self, key: &impl Debug, value: &impl Serialize) {
        let write = || -> io::Result<()> {
            fs::create_dir_all(&self.directory)?;
            let mut file = tempfile::NamedTempFile::new_in(&self.directory)?;
            file.write_all(&codec::encode(value))?;
            file.persist(self.entry_path(key))?;
            self.remove_oldest()
        };
        write().ok();
    }

    fn remove_oldest(&self) -> io::Result<()> {
        let mut entries: Vec<_> = fs::read_dir(&self.directory)?.flatten().collect();
        entries.retain(|it| is_expiring_name(it.file_name().as_bytes()));
        entries.sort_by_cached_key(|entry| entry.metadata().and_then(|it| it.modified()).ok());
        let mut oldest = entries.iter().rev().skip(ENTRIES_MAX);
        oldest.try_for_each(|entry| fs::remove_file(entry.path()))
    }

    /// Entries are specific to this build of the program, whose rules and formats they reflect.
    fn entry_path(&self, key: &impl Debug) -> PathBuf {
        let build_time = env::current_exe().and_then(|it| it.metadata()?.modified());
        let description = format!("{build_time:?} {key:?}");
        let name = blake3::hash(description.as_bytes()).to_hex();
        self.directory.join(name.as_str())
    }
}

impl CachedClosure {
    pub(super) fn new(system: &PackedSystem, watched: &BTreeSet<PathBuf>, stamp: Hash) -> Self {
        let paths = Vec::from_iter(watched.iter().map(|it| it.as_os_str().as_bytes()));
        let layers = system.layers.as_ref();
        Self {
            unpacked_bytes: system.unpacked_bytes,
            layers: layers.map(|it| it.iter().map(|layer| layer.blob).collect()),
            warnings: system.warnings.clone(),
            watched_paths: paths.join(&0),
            stamp,
        }
    }

    /// `None` if the system has changed, or if layers are needed that are not in the cache.
    pub(super) fn validate(
        self,
        root: &FileSystemRoot,
        unpacked_bytes_max: u64,
        packer: &LayerPacker,
    ) -> Option<PackedSystem> {
        let paths = self.watched_paths.split(|byte| *byte == 0);
        if stamp(root, paths.map(OsStr::from_bytes)) != self.stamp {
            return None;
        }
        let layers = if self.unpacked_bytes <= unpacked_bytes_max {
            let layers = self
                .layers?
                .into_iter()
                .map(|blob| packer.cached_layer(blob));
            Some(layers.collect::<Option<_>>()?)
        } else {
            None
        };
        Some(PackedSystem {
            unpacked_bytes: self.unpacked_bytes,
            layers,
            warnings: self.warnings,
        })
    }
}

/// A hash that changes when any of the paths is created, removed or modified.
pub(super) fn stamp(root: &FileSystemRoot, paths: impl IntoIterator<Item: AsRef<Path>>) -> Hash {
    let mut bytes = Vec::new();
    for path in paths {
        let path = path.as_ref();
        match root.metadata(path) {
            // Containers recreate links such as `/lib` at every start.
            Some(metadata) if metadata.is_symlink() => {
                let target = fs::read_link(root.local(path)).unwrap_or_default();
                bytes.extend(target.as_os_str().as_bytes());
            }
            Some(metadata) => {
                let [inode, len] = [metadata.ino(), metadata.len()].map(u64::cast_signed);
                let fields = [inode, len, metadata.ctime(), metadata.ctime_nsec()];
                bytes.extend(fields.into_iter().flat_map(i64::to_le_bytes));
            }
            None => {}
        }
        bytes.push(0);
    }
    Hash::of(&bytes)
}
