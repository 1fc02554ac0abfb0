//! The node's cache of unpacked layers and merged roots.
//!
//! Invariants:
//! - A directory in [`LAYERS_DIRECTORY`] is complete, even after a crash: it is synced before it is
//!   moved there, and moved away before it is deleted.
//! - Everything else, including merged roots, is in [`SCRATCH_DIRECTORY`], which is emptied when
//!   the cache is opened.
//! - A layer or root is evicted only while the cache holds the sole reference to it.
//! - A thread never waits for another's work while it holds a claim, so there is no deadlock.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, io, panic, thread};

use parking_lot::{Condvar, Mutex};
use swarm_protocol::Hash;
use swarm_protocol::workspace::WorkspacePath;
use tempfile::TempDir;

use crate::error::{LayerMergeError, LayerUnpackError};
use crate::index::USAGE_FILE;
use crate::merge::merge_into;
use crate::quota::{DiskQuota, DiskReservation};
use crate::tree::MountPointKind;
use crate::unpack::LayerUnpacker;

/// Has a directory for each layer, named by its hash. The suffix is the version of their format.
const LAYERS_DIRECTORY: &str = "unpacked-v2";
const SCRATCH_DIRECTORY: &str = "scratch";
/// Maximum number of merged roots, unless more are in use. Each costs a link to every file.
const MERGED_ROOTS_MAX: usize = 16;
/// How often a call that waits for another call's layer checks for cancellation.
const CANCELLATION_INTERVAL: Duration = Duration::from_millis(100);

/// The configuration of a [`LayerCache`].
pub struct LayerCacheOptions {
    /// Created if it is missing. Only one cache may use it at a time.
    pub directory: PathBuf,
    /// Beyond this size, unused layers and roots are evicted, least recently used first.
    pub bytes_max: u64,
    /// The memory that the list of files may take while layers are merged.
    pub memory_bytes_max: u64,
    /// Creates the empty reservation for one layer or merged root.
    pub new_quota: Box<dyn Fn() -> Box<dyn DiskQuota> + Send + Sync>,
}

/// Unpacks each layer once, and merges layers into root file systems. Layers survive a restart.
///
/// All methods block.
pub struct LayerCache {
    options: LayerCacheOptions,
    state: Mutex<CacheState>,
    claim_released: Condvar,
    /// Held until an evicted entry's space is free, so that no other thread concludes meanwhile
    /// that there is none to be had. Locked before `state`.
    eviction: Mutex<()>,
    /// Held while a merged tree is in memory, since the limits bound the size of only one. Locked
    /// before `eviction`.
    merging: Mutex<()>,
}

/// A layer in the cache. It is not evicted while a reference to it exists.
#[derive(Debug)]
pub struct UnpackedLayer {
    hash: Hash,
    directory: PathBuf,
    bytes: u64,
    _quota: Box<dyn DiskQuota>,
}

/// A directory with the files of several layers. Neither it nor its layers are evicted while a
/// reference to it exists.
#[derive(Debug)]
pub struct MergedRoot {
    key: Hash,
    directory: TempDir,
    bytes: u64,
    _quota: Box<dyn DiskQuota>,
    layers: Vec<Arc<UnpackedLayer>>,
}

#[derive(Default)]
struct CacheState {
    layers: BTreeMap<Hash, CacheEntry<UnpackedLayer>>,
    /// By [`root_key`].
    roots: BTreeMap<Hash, CacheEntry<MergedRoot>>,
    /// The keys of the layers and roots that are being written.
    claimed: BTreeSet<Hash>,
}

struct CacheEntry<T> {
    value: Arc<T>,
    bytes: u64,
    last_used: Instant,
}

/// The exclusive right to write some layers or a root.
struct WriteClaim<'a> {
    cache: &'a LayerCache,
    keys: Vec<Hash>,
}

/// A layer that is complete, but not yet synced.
struct StagedLayer<'a> {
    hash: Hash,
    directory: TempDir,
    reservation: DiskReservation<'a>,
}

impl LayerCache {
    /// Opens the cache, and reserves the space of the layers in it. Those that do not fit are
    /// deleted.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be created, read or cleaned up.
    pub fn open(mut options: LayerCacheOptions) -> io::Result<Self> {
        options.directory = std::path::absolute(&options.directory)?;
        let cache = Self {
            options,
            state: Mutex::default(),
            claim_released: Condvar::new(),
            eviction: Mutex::default(),
            merging: Mutex::default(),
        };
        if cache.scratch_directory().try_exists()? {
            fs::remove_dir_all(cache.scratch_directory())?;
        }
        for directory in [cache.scratch_directory(), cache.layers_directory()] {
            fs::create_dir_all(&directory)?;
            // Layers may contain world-writable files, which other users must not reach.
            fs::set_permissions(&directory, Permissions::from_mode(0o700))?;
        }
        cache.load_layers()?;
        cache.enforce_limits();
        Ok(cache)
    }

    /// Returns a layer if it is already unpacked.
    pub fn get(&self, hash: Hash) -> Option<Arc<UnpackedLayer>> {
        let layer = self.state.lock().layers.get_mut(&hash)?.acquire();
        // This only affects the order of eviction after a restart, so a failure is harmless.
        let _ = File::open(layer.directory.join(USAGE_FILE))
            .and_then(|file| file.set_modified(SystemTime::now()));
        Some(layer)
    }

    /// Returns the layers in the order of `archives`, unpacking those that are not in the cache. A
    /// layer that another call is unpacking is awaited. The caller has verified the hashes.
    ///
    /// # Errors
    ///
    /// Fails if an archive is invalid, if the quota is exhausted even after evicting everything
    /// unused, or once `is_cancelled` returns `true`. No partial layer remains.
    pub fn unpack(
        &self,
        archives: &[(Hash, PathBuf)],
        is_cancelled: &(dyn Fn() -> bool + Sync),
    ) -> Result<Vec<Arc<UnpackedLayer>>, LayerUnpackError> {
        let mut missing: BTreeMap<_, _> = archives.iter().map(|(hash, it)| (*hash, it)).collect();
        let mut found = BTreeMap::new();
        loop {
            found.extend(missing.keys().filter_map(|it| Some((*it, self.get(*it)?))));
            missing.retain(|hash, _| !found.contains_key(hash));
            if missing.is_empty() {
                self.enforce_limits();
                let layers = archives.iter().map(|(hash, _)| Arc::clone(&found[hash]));
                return Ok(layers.collect());
            }
            if is_cancelled() {
                return Err(LayerUnpackError::Cancelled);
            }
            if let Some(claim) = self.claim_or_wait(missing.keys().copied()) {
                let claimed = claim.keys.iter().map(|hash| (*hash, &**missing[hash]));
                let staged = self.stage_layers(claimed.collect(), is_cancelled)?;
                found.extend(self.publish_layers(staged)?);
            }
        }
    }

    /// Merges layers, given from the bottom up, or returns the root of an earlier call with the
    /// same arguments.
    ///
    /// Afterwards each mount point is a directory or regular file whose parents are directories.
    /// Anything else at those paths is replaced.
    ///
    /// # Errors
    ///
    /// Fails if a layer does not fit on those below it, if the list of files does not fit in memory,
    /// or if the quota is exhausted even after evicting everything unused. No partial root remains.
    pub fn merge(
        &self,
        layers: &[Arc<UnpackedLayer>],
        mount_points: &BTreeMap<WorkspacePath, MountPointKind>,
    ) -> Result<Arc<MergedRoot>, LayerMergeError> {
        let key = root_key(layers, mount_points);
        let claim = loop {
            if let Some(entry) = self.state.lock().roots.get_mut(&key) {
                return Ok(entry.acquire());
            }
            if let Some(claim) = self.claim_or_wait([key].into_iter()) {
                break claim;
            }
        };
        let mut reservation = self.new_reservation();
        let directory = self.new_scratch_directory()?;
        let merging = self.merging.lock();
        let merged = merge_into(
            directory.path(),
            layers,
            mount_points,
            &mut reservation,
            self.options.memory_bytes_max,
        );
        drop(merging);
        if let Err(LayerMergeError::Damaged { layer, .. }) = &merged {
            self.discard_damaged(*layer, layers);
        }
        merged?;
        let root = Arc::new(MergedRoot {
            key,
            directory,
            bytes: reservation.bytes,
            _quota: reservation.quota,
            layers: layers.to_vec(),
        });
        let entry = CacheEntry::new(Arc::clone(&root), reservation.bytes);
        self.state.lock().roots.insert(key, entry);
        drop(claim);
        self.enforce_limits();
        Ok(root)
    }

    /// Deletes the merged roots that have been unused for `idle_for`, and whatever exceeds
    /// [`LayerCacheOptions::bytes_max`]. With [`Duration::ZERO`], also deletes all unused layers.
    ///
    /// A root counts as used when it is returned, and when a call of this method finds it in use.
    pub fn evict_unused(&self, idle_for: Duration) {
        let mut state = self.state.lock();
        let in_use = state.roots.values_mut().filter(|it| !it.is_unused());
        in_use.for_each(|entry| entry.last_used = Instant::now());
        let idle_roots = state.roots.extract_if(.., |_, entry| {
            entry.is_unused() && entry.last_used.elapsed() >= idle_for
        });
        let idle_roots: Vec<_> = idle_roots.collect();
        drop(state);
        drop(idle_roots);
        while idle_for.is_zero() && self.evict_oldest() {}
        self.enforce_limits();
    }

    /// Deletes the least recently used layer or root. Returns `false` if all are in use.
    pub fn evict_oldest(&self) -> bool {
        let _eviction = self.eviction.lock();
        let mut state = self.state.lock();
        let oldest = [oldest_unused(&state.layers), oldest_unused(&state.roots)];
        let Some((_, key)) = oldest.into_iter().flatten().min() else {
            return false;
        };
        let root = state.roots.remove(&key);
        let layer = self.take_layer(&mut state, key);
        // Deleting is slow, and must not delay lookups.
        drop(state);
        drop((root, layer));
        true
    }

    fn load_layers(&self) -> io::Result<()> {
        let mut stored = Vec::new();
        for entry in fs::read_dir(self.layers_directory())? {
            let directory = entry?.path();
            match read_usage(&directory) {
                Some((hash, bytes, last_used)) => stored.push((hash, bytes, last_used, directory)),
                None => drop(self.move_to_scratch(&directory)?),
            }
        }
        // The most recently used layers get the quota first.
        stored.sort_by_key(|(_, _, last_used, _)| Reverse(*last_used));
        let mut kept = Vec::new();
        for (hash, bytes, _, directory) in stored {
            let mut quota = (self.options.new_quota)();
            match quota.grow_to(bytes) {
                Ok(()) => kept.push((UnpackedLayer::new(hash, directory, bytes, quota), bytes)),
                Err(_) => drop(self.move_to_scratch(&directory)?),
            }
        }
        let mut state = self.state.lock();
        for (layer, bytes) in kept.into_iter().rev() {
            state
                .layers
                .insert(layer.hash, CacheEntry::new(layer, bytes));
        }
        Ok(())
    }

    /// Claims those keys that are neither cached nor claimed. If all are claimed, waits briefly for
    /// a change.
    fn claim_or_wait(&self, keys: impl Iterator<Item = Hash>) -> Option<WriteClaim<'_>> {
        let mut state = self.state.lock();
        let (cached, mut keys): (Vec<_>, Vec<_>) =
            keys.partition(|key| state.layers.contains_key(key) || state.roots.contains_key(key));
        if !cached.is_empty() {
            // The caller takes them first, or making room for the others could evict them.
            return None;
        }
        keys.retain(|key| state.claimed.insert(*key));
        if keys.is_empty() {
            self.claim_released
                .wait_for(&mut state, CANCELLATION_INTERVAL);
            return None;
        }
        Some(WriteClaim { cache: self, keys })
    }

    /// Unpacks archives on up to two threads, which leaves other cores to running tasks.
    fn stage_layers(
        &self,
        archives: Vec<(Hash, &Path)>,
        is_cancelled: &(dyn Fn() -> bool + Sync),
    ) -> Result<Vec<StagedLayer<'_>>, LayerUnpackError> {
        let has_several = archives.len() > 1;
        let queue = Mutex::new(archives);
        let next_archive = || queue.lock().pop();
        let first_error = Mutex::new(None);
        let should_stop = || first_error.lock().is_some() || is_cancelled();
        let work = || {
            let mut staged = Vec::new();
            while let Some((hash, archive)) = next_archive() {
                match self.stage_layer(hash, archive, &should_stop) {
                    Ok(layer) => staged.push(layer),
                    Err(error) => {
                        first_error.lock().get_or_insert(error);
                        break;
                    }
                }
            }
            staged
        };
        let staged = thread::scope(|scope| {
            // If no thread can be started, this one does all the work.
            let second = has_several.then(|| thread::Builder::new().spawn_scoped(scope, work));
            let mut staged = work();
            if let Some(Ok(second)) = second {
                staged.extend(second.join().unwrap_or_else(|it| panic::resume_unwind(it)));
            }
            staged
        });
        first_error.into_inner().map_or(Ok(staged), Err)
    }

    fn stage_layer(
        &self,
        hash: Hash,
        archive: &Path,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<StagedLayer<'_>, LayerUnpackError> {
        let mut staged = StagedLayer {
            hash,
            directory: self.new_scratch_directory()?,
            reservation: self.new_reservation(),
        };
        let unpacker = LayerUnpacker {
            layer: hash,
            directory: staged.directory.path(),
            reservation: &mut staged.reservation,
            is_cancelled,
        };
        unpacker.unpack(archive)?;
        Ok(staged)
    }

    fn publish_layers(
        &self,
        staged_layers: Vec<StagedLayer<'_>>,
    ) -> io::Result<BTreeMap<Hash, Arc<UnpackedLayer>>> {
        sync_file_system(&self.options.directory)?;
        let mut published = BTreeMap::new();
        for mut staged in staged_layers {
            let directory = self.layers_directory().join(staged.hash.to_hex());
            if directory.try_exists()? {
                // An eviction failed to remove it.
                self.move_to_scratch(&directory)?;
            }
            fs::rename(staged.directory.path(), &directory)?;
            staged.directory.disable_cleanup(true);
            let DiskReservation { quota, bytes, .. } = staged.reservation;
            let layer = UnpackedLayer::new(staged.hash, directory, bytes, quota);
            let entry = CacheEntry::new(Arc::clone(&layer), bytes);
            self.state.lock().layers.insert(staged.hash, entry);
            published.insert(staged.hash, layer);
        }
        Ok(published)
    }

    fn enforce_limits(&self) {
        while let Some(root) = self.take_excess_root() {
            drop(root);
        }
        let is_too_large = || self.state.lock().bytes() > self.options.bytes_max;
        while is_too_large() && self.evict_oldest() {}
    }

    fn take_excess_root(&self) -> Option<CacheEntry<MergedRoot>> {
        let mut state = self.state.lock();
        if state.roots.len() <= MERGED_ROOTS_MAX {
            return None;
        }
        let (_, key) = oldest_unused(&state.roots)?;
        state.roots.remove(&key)
    }

    /// Removes a layer that is in use, unless it has been unpacked again since.
    fn discard_damaged(&self, hash: Hash, used_layers: &[Arc<UnpackedLayer>]) {
        let mut state = self.state.lock();
        let is_current = |entry: &CacheEntry<UnpackedLayer>| {
            used_layers.iter().any(|it| Arc::ptr_eq(it, &entry.value))
        };
        if state.layers.get(&hash).is_some_and(is_current) {
            let layer = self.take_layer(&mut state, hash);
            drop(state);
            drop(layer);
        }
    }

    /// Removes a layer from the cache. Dropping the result deletes its files and then releases its
    /// quota.
    fn take_layer(
        &self,
        state: &mut CacheState,
        hash: Hash,
    ) -> Option<(Option<TempDir>, Arc<UnpackedLayer>)> {
        let layer = state.layers.remove(&hash)?.value;
        match self.move_to_scratch(&layer.directory) {
            Ok(moved) => Some((moved, layer)),
            Err(error) => {
                tracing::warn!(layer = %hash, %error, "cannot delete an unpacked layer");
                None
            }
        }
    }

    /// Moves a layer's directory out of [`LAYERS_DIRECTORY`]. Dropping the result deletes it.
    fn move_to_scratch(&self, directory: &Path) -> io::Result<Option<TempDir>> {
        let moved = self.new_scratch_directory().and_then(|holder| {
            fs::rename(directory, holder.path().join("evicted"))?;
            Ok(holder)
        });
        if moved.is_err() && directory.try_exists()? {
            // Moving needs space, which a full disk lacks. Without its usage file, a partly deleted
            // layer is not loaded again.
            let _ = fs::remove_file(directory.join(USAGE_FILE));
            fs::remove_dir_all(directory)?;
        }
        Ok(moved.ok())
    }

    fn new_reservation(&self) -> DiskReservation<'_> {
        DiskReservation {
            quota: (self.options.new_quota)(),
            bytes: 0,
            evict: Box::new(|| self.evict_oldest()),
        }
    }

    fn new_scratch_directory(&self) -> io::Result<TempDir> {
        TempDir::with_prefix_in("", self.scratch_directory())
    }

    fn layers_directory(&self) -> PathBuf {
        self.options.directory.join(LAYERS_DIRECTORY)
    }

    fn scratch_directory(&self) -> PathBuf {
        self.options.directory.join(SCRATCH_DIRECTORY)
    }
}

impl fmt::Debug for LayerCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LayerCache")
            .field("directory", &self.options.directory)
            .finish_non_exhaustive()
    }
}

impl UnpackedLayer {
    /// The hash of the layer's archive.
    pub const fn hash(&self) -> Hash {
        self.hash
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    fn new(hash: Hash, directory: PathBuf, bytes: u64, quota: Box<dyn DiskQuota>) -> Arc<Self> {
        Arc::new(Self {
            hash,
            directory,
            bytes,
            _quota: quota,
        })
    }
}

impl MergedRoot {
    /// The absolute path of the root. It must only be mounted read-only, because its files are
    /// shared with other roots. Its symbolic links are untrusted and must not be followed on the
    /// host.
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// The disk space in bytes of the root itself and of each of its layers, with keys that
    /// identify what several roots share.
    pub fn disk_usage(&self) -> impl Iterator<Item = (Hash, u64)> {
        let layers = self.layers.iter().map(|layer| (layer.hash, layer.bytes));
        layers.chain([(self.key, self.bytes)])
    }
}

impl CacheState {
    fn bytes(&self) -> u64 {
        let layers = self.layers.values().map(|entry| entry.bytes);
        let roots = self.roots.values().map(|entry| entry.bytes);
        layers.chain(roots).fold(0, u64::saturating_add)
    }
}

impl<T> CacheEntry<T> {
    fn new(value: Arc<T>, bytes: u64) -> Self {
        Self {
            value,
            bytes,
            last_used: Instant::now(),
        }
    }

    fn acquire(&mut self) -> Arc<T> {
        self.last_used = Instant::now();
        Arc::clone(&self.value)
    }

    fn is_unused(&self) -> bool {
        Arc::strong_count(&self.value) == 1
    }
}

impl Drop for WriteClaim<'_> {
    fn drop(&mut self) {
        let mut state = self.cache.state.lock();
        for key in &self.keys {
            state.claimed.remove(key);
        }
        self.cache.claim_released.notify_all();
    }
}

fn oldest_unused<T>(entries: &BTreeMap<Hash, CacheEntry<T>>) -> Option<(Instant, Hash)> {
    let unused = entries.iter().filter(|(_, entry)| entry.is_unused());
    unused.map(|(key, entry)| (entry.last_used, *key)).min()
}

/// Identifies the arguments of a merge. The key is derived, so it cannot equal a layer's hash.
fn root_key(
    layers: &[Arc<UnpackedLayer>],
    mount_points: &BTreeMap<WorkspacePath, MountPointKind>,
) -> Hash {
    let mut hasher = blake3::Hasher::new_derive_key("swarm merged root");
    hasher.update(&layers.len().to_le_bytes());
    for layer in layers {
        hasher.update(layer.hash.as_bytes());
    }
    for (path, kind) in mount_points {
        hasher.update(path.as_bytes()).update(&[0, *kind as u8]);
    }
    Hash::from_bytes(hasher.finalize().into())
}

/// The hash, size in bytes and last use of a stored layer. `None` if the directory is not a layer.
fn read_usage(directory: &Path) -> Option<(Hash, u64, SystemTime)> {
    let hash = Hash::from_hex(directory.file_name()?.to_str()?).ok()?;
    let file = File::open(directory.join(USAGE_FILE)).ok()?;
    let bytes = io::read_to_string(&file).ok()?.parse().ok()?;
    Some((hash, bytes, file.metadata().ok()?.modified().ok()?))
}

/// One sync for all layers is much faster than one for each of their files.
fn sync_file_system(directory: &Path) -> io::Result<()> {
    let directory = File::open(directory)?;
    #[cfg(target_os = "linux")]
    return Ok(rustix::fs::syncfs(directory)?);
    #[cfg(not(target_os = "linux"))]
    {
        rustix::fs::sync();
        directory.sync_all()
    }
}
