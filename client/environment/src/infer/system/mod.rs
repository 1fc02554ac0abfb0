//! The part of an environment that comes from the system directories, such as `/usr`.
//!
//! Finding it takes about a second, so results are cached on disk.
//!
//! Invariant: a cached result is used only while the system's fingerprint, and the metadata of
//! every shipped file that no package owns, are unchanged.

mod cache;
mod closure;
mod dpkg;
mod packages;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use self::cache::{CachedClosure, ResultCache};
pub(super) use self::closure::{BASE_PROGRAMS, SystemClosure};
use self::dpkg::PackageDatabase;
use super::InferenceError;
use super::paths::FileSystemRoot;
use crate::{LayerPacker, PackProgress, PackedLayer};

/// What a job needs of the system. No path has a symbolic link among its parents.
#[derive(Clone, Debug, Default)]
pub(super) struct SystemNeeds {
    /// Programs and the links to them, which come with their plug-ins and data.
    pub programs: BTreeSet<PathBuf>,
    /// Libraries, links and other files, which come with their packages.
    pub files: BTreeSet<PathBuf>,
    /// The names of small programs that others run if they are installed.
    pub helpers: BTreeSet<&'static str>,
    /// Directories that the user named.
    pub directories: BTreeSet<PathBuf>,
    /// The directories in which every program that is not shipped gets a stub.
    pub search_directories: BTreeSet<PathBuf>,
    /// The languages for messages, such as `de` and `de_AT`.
    pub languages: BTreeSet<String>,
    /// Whether Python comes with the installed packages, and not just its standard library.
    pub has_python_packages: bool,
}

/// The software that is installed on this machine.
pub(super) struct InstalledSystem<'a> {
    root: FileSystemRoot,
    fingerprint: &'a str,
    cache: ResultCache,
}

/// The result of [`InstalledSystem::pack`].
pub(super) struct PackedSystem {
    pub unpacked_bytes: u64,
    /// `None` if they would be too large.
    pub layers: Option<Vec<PackedLayer>>,
    pub warnings: Vec<String>,
}

impl SystemNeeds {
    fn names_explicitly(&self, path: &Path) -> bool {
        let is_named = self.programs.contains(path) || self.files.contains(path);
        is_named || self.directories.iter().any(|it| path.starts_with(it))
    }
}

impl<'a> InstalledSystem<'a> {
    pub(super) fn new(root: FileSystemRoot, fingerprint: &'a str, cache_directory: &Path) -> Self {
        Self {
            root,
            fingerprint,
            cache: ResultCache::new(cache_directory),
        }
    }

    /// Packs a root file system, unless it has more than `unpacked_bytes_max`.
    pub(super) fn pack(
        &self,
        needs: &SystemNeeds,
        config_paths: &[PathBuf],
        unpacked_bytes_max: u64,
        packer: &LayerPacker,
        on_progress: &(dyn Fn(PackProgress) + Sync),
    ) -> Result<PackedSystem, InferenceError> {
        let key = (self.fingerprint, needs, config_paths);
        let cached = self.cache.read::<CachedClosure>(&key);
        let cached = cached.and_then(|it| it.validate(&self.root, unpacked_bytes_max, packer));
        if let Some(system) = cached {
            return Ok(system);
        }
        let closure = SystemClosure::collect(&self.root, config_paths, needs)?;
        // Taken before packing, so that a change in the meantime invalidates the entry.
        let stamp = cache::stamp(&self.root, &closure.watched_paths);
        let unpacked_bytes = packer.unpacked_bytes(&closure.layers);
        let is_allowed = unpacked_bytes <= unpacked_bytes_max;
        let layers = is_allowed.then(|| packer.pack(&closure.layers, on_progress));
        let system = PackedSystem {
            unpacked_bytes,
            layers: layers.transpose()?,
            warnings: closure.warnings,
        };
        let entry = CachedClosure::new(&system, &closure.watched_paths, stamp);
        self.cache.write(&key, &entry);
        Ok(system)
    }

    /// The versions of the packages that own the given programs, by the same names.
    pub(super) fn versions(
        &self,
        programs: &BTreeMap<String, PathBuf>,
    ) -> Result<BTreeMap<String, String>, InferenceError> {
        let key = (self.fingerprint, programs);
        if let Some(versions) = self.cache.read(&key) {
            return Ok(versions);
        }
        let database = PackageDatabase::read(&self.root)?;
        let version = |(name, file): (&String, &PathBuf)| {
            let owner = *database.owners(file).first()?;
            Some((name.clone(), database.packages[owner].version.clone()))
        };
        let versions = programs.iter().filter_map(version).collect();
        self.cache.write(&key, &versions);
        Ok(versions)
    }
}
