//! Content-addressed blob storage: each blob is a file named by its BLAKE3 hash.
//!
//! ```text
//! ab/HEX        a blob; `ab` is the first two hex digits of its hash
//! ab/HEX.tree   the hash tree of a blob with several chunk groups; rebuilt when missing
//! part/         partial downloads, kept so that they resume after a restart
//! tmp/N         files being written; cleared when the store is opened
//! damaged/      blobs that failed hash verification, quarantined for diagnosis
//! ```
//!
//! Invariants:
//! - A file is complete and synced before it is renamed into `ab/`, so a crash never leaves a
//!   truncated blob.
//! - Once a call that stores a blob returns, the blob survives a power loss.
//! - Any number of threads may store and read concurrently, even the same blob.
//! - The first disk failure (I/O error, read-only file system) is reported through
//!   [`BlobStore::on_failure`]. A full disk is not a failure: blobs that do not fit are rejected
//!   until space is freed.
//!
//! See also: the lock of [`RocksStore`](crate::RocksStore) ensures that only one process uses the
//! directory, so open that first. `partial` receives blobs in chunk groups, `source` serves them,
//! and `tree` has the hash trees for both. Callers decide which blobs to retain, with `guard` and
//! `sweep`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt as _};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread;

use parking_lot::{Mutex, MutexGuard};
use swarm_protocol::Hash;
use swarm_transfer::SKETCHED_BYTES_MIN;

use crate::CrashPoint;
use crate::file_system_sync::FileSystemSync;
use crate::guard::{BlobGuard, BlobGuardTable};
use crate::partial::{self, PartialBlob};
use crate::similar::SimilarityIndex;
use crate::source::VerifiedBlobReader;
use crate::space::{DiskBudget, DiskQuota, DiskSpaceManager, FileSystemSpace, OutOfSpace};
use crate::tree::{self, BlobMerkleTreeHasher, Outboard};
use crate::verification_cache::BlobVerificationCache;
use crate::writeback::write_back_early;

/// Blob files are executable because they are hard-linked into tasks as inputs, and some inputs are
/// programs.
pub(crate) const BLOB_MODE: u32 = 0o755;
/// The buffer size for copying and hashing files. BLAKE3 reaches full speed at about 100 KiB.
const CHUNK_BYTES: usize = 128 << 10;

/// How many temporary files are written before they are synced together. Each stays open until
/// then, and a process may be limited to 1,024 file descriptors.
const PENDING_FILES_MAX: usize = 64;
/// The number of blobs from which the whole file system is synced instead of each file. That also
/// writes the data of other programs, which a few blobs should not have to wait for.
const SHARED_SYNC_BLOBS_MIN: usize = 16;
/// How many files or directories of one call are synced at the same time.
const CONCURRENT_SYNCS_MAX: usize = 8;

/// A content-addressed store of blobs in one directory. Clones are handles to the same store.
#[derive(Clone, Debug)]
pub struct BlobStore {
    inner: Arc<BlobStoreInner>,
    /// Receives every blob that is written or claimed through this handle.
    attached_guard: Option<BlobGuard>,
}

struct BlobStoreInner {
    root: PathBuf,
    temp_number: AtomicU64,
    /// Held while a blob file is renamed or removed, so that quarantining a corrupt file never
    /// moves a good replacement.
    rename_lock: Mutex<()>,
    /// Downloads in progress, whose received chunk groups other nodes can already fetch.
    partial_blobs: Mutex<BTreeMap<Hash, Weak<partial::PartialBlobInner>>>,
    verification_cache: BlobVerificationCache,
    similarity_index: SimilarityIndex,
    guards: BlobGuardTable,
    space: DiskQuota,
    failed: AtomicBool,
    on_failure: OnceLock<DiskFailureCallback>,
}

/// Called with a description of the first disk failure.
type DiskFailureCallback = Box<dyn Fn(String) + Send + Sync>;

impl fmt::Debug for BlobStoreInner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BlobStore").field(&self.root).finish()
    }
}

/// An error from storing or reading a blob.
#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    /// The blob is not in this store.
    #[error("{hash} is not on this node")]
    Missing { hash: Hash },
    /// The blob's file failed hash verification. It was quarantined, so the blob is now missing.
    #[error("{hash} was corrupt on disk; it must be fetched again")]
    Corrupt { hash: Hash },
    /// The received data does not verify against the blob's hash. Nothing was stored.
    #[error("received data failed verification against {hash}")]
    InvalidProof { hash: Hash },
    /// The blob exceeds the caller's size limit. Nothing was stored or read.
    #[error("the blob exceeds the size limit of {max} bytes")]
    TooLarge {
        /// The size limit in bytes.
        max: u64,
    },
    /// The blob does not fit on the disk or in the storage budget. Nothing was stored.
    #[error("not enough space for more blobs")]
    OutOfSpace {
        #[from]
        cause: OutOfSpace,
    },
    /// A file system operation failed.
    #[error("failed to {operation} `{path}`")]
    Io {
        /// The operation that failed, as a verb such as "read".
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

impl BlobStore {
    /// Opens the blob store in `root`, creating it if needed, and removes temporary files left by
    /// the previous process.
    pub fn open(root: &Path) -> Result<Self, BlobError> {
        let temp = root.join("tmp");
        match fs::remove_dir_all(&temp) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(io_error("clear", &temp, error));
            }
            _ => {}
        }
        fs::create_dir_all(root).map_err(|error| io_error("create", root, error))?;
        let prefixes = (0..=u8::MAX).map(|byte| format!("{byte:02x}"));
        for name in prefixes.chain(["tmp".into(), "damaged".into(), partial::PARTIAL_DIR.into()]) {
            let dir = root.join(name);
            // Not `create_dir_all`, which would recreate a root directory that was removed
            // concurrently.
            if let Err(error) = fs::create_dir(&dir)
                && !dir.is_dir()
            {
                return Err(io_error("create", &dir, error));
            }
        }
        sync_dir(root)?;
        sync_dir(&root.join(".."))?; // persists the directory entry of `root`, which may be new
        partial::remove_stale(&root.join(partial::PARTIAL_DIR));
        let used =
            directory_size(root).map_err(|error| io_error("measure the size of", root, error))?;
        let inner = Arc::new(BlobStoreInner {
            root: root.into(),
            temp_number: AtomicU64::new(0),
            rename_lock: Mutex::default(),
            partial_blobs: Mutex::default(),
            verification_cache: BlobVerificationCache::default(),
            similarity_index: SimilarityIndex::default(),
            guards: BlobGuardTable::default(),
            space: DiskQuota::new(root, used),
            failed: AtomicBool::new(false),
            on_failure: OnceLock::new(),
        });
        Ok(Self {
            inner,
            attached_guard: None,
        })
    }

    /// Returns a guard that keeps these blobs from being removed.
    pub fn guard(&self, hashes: impl IntoIterator<Item = Hash>) -> BlobGuard {
        let guard = self.inner.guards.new_guard();
        guard.add(hashes);
        guard
    }

    /// Returns a handle that adds every blob that is written or claimed through it to `guard`. This
    /// protects a blob whose hash is not known beforehand. The handle keeps the guard alive.
    #[must_use]
    pub fn with_guard(&self, guard: &BlobGuard) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
            attached_guard: Some(guard.clone()),
        }
    }

    /// Adds blobs to the guard of a handle from [`Self::with_guard`], before they are stored.
    pub fn extend_guard(&self, hashes: impl IntoIterator<Item = Hash>) {
        if let Some(guard) = &self.attached_guard {
            guard.add(hashes);
        }
    }

    /// Registers a callback for the first disk failure. Only the first registration takes effect.
    pub fn on_failure(&self, callback: impl Fn(String) + Send + Sync + 'static) {
        let _already_set = self.inner.on_failure.set(Box::new(callback));
    }

    /// Registers who makes room when a write does not fit. Only the first registration takes
    /// effect.
    pub fn set_space_manager(&self, manager: impl DiskSpaceManager + 'static) {
        self.inner.space.set_manager(Box::new(manager));
    }

    /// Limits the total size of all blobs and [reservations](crate::DiskReservation).
    pub fn set_budget(&self, budget: DiskBudget) {
        self.inner.space.set_budget(budget);
    }

    /// Sets how many bytes of the disk to keep free for other files.
    pub fn set_reserve(&self, bytes: u64) {
        self.inner.space.set_reserve(bytes);
    }

    /// Returns how many bytes of the disk are kept free for other files.
    pub fn reserve(&self) -> u64 {
        self.inner.space.reserve()
    }

    /// Returns whether `bytes` fit on the disk without using the space that is kept free for the
    /// database. For callers that write other files to the same disk.
    pub fn disk_has_space(&self, bytes: u64) -> bool {
        self.inner.space.check_disk(bytes).is_ok()
    }

    /// Returns the total size of all blobs and reservations in bytes.
    pub fn used_bytes(&self) -> u64 {
        self.inner.space.used()
    }

    /// Returns `bytes` to the storage budget.
    pub fn release_space(&self, bytes: u64) {
        self.inner.space.release(bytes);
    }

    /// Returns the [used bytes](Self::used_bytes) at which new blobs are rejected, by the budget or
    /// because the disk is full.
    pub fn capacity_bytes(&self) -> u64 {
        self.inner.space.capacity()
    }

    /// Returns whether other files on the disk leave less space than the budget allows. The
    /// capacity can then change at any time.
    pub fn is_limited_by_disk(&self) -> bool {
        self.inner.space.is_limited_by_disk()
    }

    /// Returns the reason if hardly any new blob fits, or if one that was rejected within the last
    /// minute still does not.
    pub fn out_of_space(&self) -> Option<OutOfSpace> {
        self.inner.space.shortage()
    }

    /// Checks that `bytes` more fit without freeing anything.
    pub fn check_space(&self, bytes: u64) -> Result<(), OutOfSpace> {
        self.inner.space.check(bytes)
    }

    /// Fails with [`OutOfSpace::Capacity`] if `bytes` would not fit even if the store were empty.
    pub fn check_capacity(&self, bytes: u64) -> Result<(), OutOfSpace> {
        match self.check_space(bytes) {
            Err(cause @ OutOfSpace::Capacity { .. }) => Err(cause),
            _ => Ok(()),
        }
    }

    /// Has the [space manager](Self::set_space_manager) make room for `bytes` more, unless they fit
    /// already. Writes do this by themselves, but only chunk by chunk. The room is not reserved.
    pub fn make_room(&self, bytes: u64) -> Result<(), OutOfSpace> {
        self.inner.space.make_room(bytes)
    }

    /// Charges `bytes` to the storage budget, for a file that already has `written` bytes. The
    /// caller must [release](Self::release_space) them if they are not stored.
    pub(crate) fn reserve_space(&self, written: u64, bytes: u64) -> Result<(), BlobError> {
        Ok(self.inner.space.allocate(written, bytes)?)
    }

    /// Returns the root directory of the blob store.
    pub fn root(&self) -> &Path {
        &self.inner.root
    }

    /// Returns whether a disk failure has been observed.
    pub fn has_failed(&self) -> bool {
        self.inner.failed.load(Ordering::Relaxed)
    }

    /// Marks the disk as failed and invokes the failure callback, if `error` indicates a disk
    /// failure.
    pub fn report_io_error(&self, operation: &str, path: &Path, error: &io::Error) {
        if is_disk_failure(error) && !self.inner.failed.swap(true, Ordering::Relaxed) {
            let message = format!("{operation} `{}`: {error}", path.display());
            if let Some(callback) = self.inner.on_failure.get() {
                callback(message);
            }
        }
    }

    /// Stores a blob and returns its hash.
    pub fn put(&self, bytes: &[u8]) -> Result<Hash, BlobError> {
        Ok(self.put_all([bytes])?.remove(0))
    }

    /// Stores several blobs and returns their hashes in the same order. Many blobs share two syncs
    /// if the file system allows. After an error, any subset of the blobs may have been stored.
    pub fn put_all<'a>(
        &self,
        blobs: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<Vec<Hash>, BlobError> {
        let blobs = Vec::from_iter(blobs);
        if blobs.len() >= SHARED_SYNC_BLOBS_MIN
            && let Some(file_system) = FileSystemSync::open(&self.inner.root)
            && let Some(hashes) = self.put_with_shared_syncs(&blobs, &file_system)?
        {
            return Ok(hashes);
        }
        self.put_with_own_syncs(&blobs)
    }

    /// Syncs the whole file system, once for the content and once for the names.
    ///
    /// Returns `None` if a sync fails, since that may be due to any file of any program. Writing the
    /// blobs again shows whether they are affected.
    fn put_with_shared_syncs(
        &self,
        blobs: &[&[u8]],
        file_system: &FileSystemSync,
    ) -> Result<Option<Vec<Hash>>, BlobError> {
        let mut hashes = Vec::new();
        let mut written = Vec::new();
        for bytes in blobs {
            let (hash, temp) = self.write_temp(bytes)?;
            hashes.push(hash);
            written.extend(temp.map(|temp| (hash, temp.path)));
        }
        CrashPoint::BlobUnsynced.hit();
        if !written.is_empty() && file_system.sync().is_err() {
            return Ok(None);
        }
        CrashPoint::BlobUnnamed.hit();
        for (hash, temp) in written {
            self.persist(temp, hash)?;
        }
        CrashPoint::BlobNamed.hit();
        if file_system.sync().is_err() {
            return Ok(None);
        }
        CrashPoint::BlobDurable.hit();
        Ok(Some(hashes))
    }

    /// Syncs each file, and each of their directories once.
    fn put_with_own_syncs(&self, blobs: &[&[u8]]) -> Result<Vec<Hash>, BlobError> {
        let mut hashes = Vec::new();
        let mut written = Vec::with_capacity(PENDING_FILES_MAX);
        for bytes in blobs {
            let (hash, temp) = self.write_temp(bytes)?;
            hashes.push(hash);
            written.extend(temp.map(|temp| (hash, temp)));
            if written.len() == PENDING_FILES_MAX {
                self.persist_all(&mut written)?;
            }
        }
        self.persist_all(&mut written)?;
        let directories: BTreeSet<_> = hashes.iter().map(|hash| self.prefix_dir(*hash)).collect();
        sync_concurrently(&Vec::from_iter(directories), |dir| self.sync_dir(dir))?;
        Ok(hashes)
    }

    /// Syncs the temporary files and renames them into place.
    fn persist_all(&self, written: &mut Vec<(Hash, TempFile)>) -> Result<(), BlobError> {
        sync_concurrently(written, |(_, temp)| {
            self.sync(&temp.file, &temp.path.location)
        })?;
        written
            .drain(..)
            .try_for_each(|(hash, temp)| self.persist(temp.path, hash))
    }

    /// Stores the contents of a reader, and returns the blob's hash and length. `path` identifies
    /// the reader in errors.
    pub fn put_from(&self, mut source: impl Read, path: &Path) -> Result<(Hash, u64), BlobError> {
        let mut writer = self.writer(u64::MAX)?;
        for_each_chunk(
            &mut source,
            |error| self.io_failure("read", path, error),
            |chunk| writer.write(chunk),
        )?;
        writer.finish()
    }

    /// Creates a writer that streams a new blob of at most `len_max` bytes into the store.
    pub fn writer(&self, len_max: u64) -> Result<BlobWriter, BlobError> {
        Ok(BlobWriter {
            blobs: self.clone(),
            temp: self.create_temp()?,
            hasher: BlobMerkleTreeHasher::new(),
            len: 0,
            len_max,
        })
    }

    /// Starts or resumes the download of a blob of `len` bytes. Chunk groups that are already on
    /// disk are verified again.
    pub fn open_partial(&self, hash: Hash, len: u64) -> Result<PartialBlob, BlobError> {
        let partial = PartialBlob::open(self, hash, len)?;
        let mut partial_blobs = self.inner.partial_blobs.lock();
        partial_blobs.retain(|_, partial| partial.strong_count() > 0);
        partial_blobs.insert(hash, partial.shared());
        Ok(partial)
    }

    /// Removes a partial blob and releases the disk space reserved for its full length.
    pub fn discard_incomplete(&self, hash: Hash) {
        partial::discard(self, hash);
    }

    /// Returns the full length in bytes of a partially downloaded blob.
    pub fn partial_len(&self, hash: Hash) -> Option<u64> {
        partial::partial_len(self, hash)
    }

    /// Returns how many bytes of a stored or arriving blob are here, and its full length.
    pub fn received_bytes(&self, hash: Hash) -> Option<(u64, u64)> {
        let arriving = self
            .inner
            .partial_blobs
            .lock()
            .get(&hash)
            .and_then(Weak::upgrade);
        match arriving {
            Some(partial) => Some(partial.received_bytes()),
            None => self.len(hash).ok().map(|len| (len, len)),
        }
    }

    /// Opens a complete or partial blob for serving its chunk groups.
    pub fn source(&self, hash: Hash) -> Result<VerifiedBlobReader, BlobError> {
        match VerifiedBlobReader::open_complete(self, hash) {
            Err(BlobError::Missing { .. }) => {}
            other => return other,
        }
        let partial = self
            .inner
            .partial_blobs
            .lock()
            .get(&hash)
            .and_then(Weak::upgrade);
        partial
            .map(|partial| VerifiedBlobReader::from_partial(self, partial))
            .ok_or(BlobError::Missing { hash })
    }

    /// Returns whether the blob is stored. Its contents are not verified until they are read.
    pub fn contains(&self, hash: Hash) -> bool {
        self.path(hash).is_file()
    }

    /// Returns the blob's length in bytes.
    pub fn len(&self, hash: Hash) -> Result<u64, BlobError> {
        self.open_with_len(hash).map(|(_, len)| len)
    }

    /// Reads a blob of at most `max` bytes into memory and verifies its hash.
    pub fn read(&self, hash: Hash, max: u64) -> Result<Vec<u8>, BlobError> {
        let (mut file, len) = self.open_with_len(hash)?;
        if len > max {
            return Err(BlobError::TooLarge { max });
        }
        let mut bytes = Vec::with_capacity(usize::try_from(len).unwrap_or(0));
        file.read_to_end(&mut bytes)
            .map_err(|error| self.io_failure("read", &self.path(hash), error))?;
        if Hash::of(&bytes) == hash {
            Ok(bytes)
        } else {
            Err(self.quarantine(hash, &file))
        }
    }

    /// Verifies a blob of any size against its hash, and returns its length in bytes.
    pub fn verify(&self, hash: Hash) -> Result<u64, BlobError> {
        let (mut file, _) = self.open_with_len(hash)?;
        let mut hasher = blake3::Hasher::new();
        let failed = |error| self.io_failure("read", &self.path(hash), error);
        let len = for_each_chunk(&mut file, failed, |chunk| {
            hasher.update(chunk);
            Ok(())
        })?;
        let found = Hash::from_bytes(*hasher.finalize().as_bytes());
        if found == hash {
            Ok(len)
        } else {
            Err(self.quarantine(hash, &file))
        }
    }

    /// Loads a blob's hash tree, or rebuilds it if it is missing. The caller must verify the tree's
    /// hashes when using them.
    pub(crate) fn load_tree(
        &self,
        hash: Hash,
        file: &File,
        len: u64,
    ) -> Result<Outboard, BlobError> {
        let mut tree = tree::zeroed(hash, len);
        match fs::read(self.tree_path(hash)) {
            Ok(stored) if stored.len() == tree.data.len() => tree.data = stored,
            _ if tree.data.is_empty() => {}
            _ => tree = self.rebuild_tree(hash, file, len)?,
        }
        Ok(tree)
    }

    /// Rebuilds and saves a blob's hash tree by hashing the entire blob.
    pub(crate) fn rebuild_tree(
        &self,
        hash: Hash,
        file: &File,
        len: u64,
    ) -> Result<Outboard, BlobError> {
        let failed = |error| self.io_failure("read", &self.path(hash), error);
        let mut reopened = File::open(self.path(hash)).map_err(failed)?;
        let mut hasher = BlobMerkleTreeHasher::new();
        for_each_chunk(&mut reopened, failed, |chunk| {
            hasher.update(chunk);
            Ok(())
        })?;
        let (found, tree_bytes) = hasher.finish();
        if found != hash {
            return Err(self.quarantine(hash, file));
        }
        self.save_tree(hash, &tree_bytes)?;
        Ok(Outboard {
            data: tree_bytes,
            ..tree::zeroed(hash, len)
        })
    }

    /// Returns the path of a blob's file, which may not exist and is **not verified**. Use it after
    /// [`verify`](Self::verify), or with a reader that verifies the contents. Never write to it.
    pub fn path(&self, hash: Hash) -> PathBuf {
        self.prefix_dir(hash).join(hash.to_hex())
    }

    pub(crate) fn tree_path(&self, hash: Hash) -> PathBuf {
        self.prefix_dir(hash)
            .join(format!("{}.tree", hash.to_hex()))
    }

    fn prefix_dir(&self, hash: Hash) -> PathBuf {
        self.inner.root.join(&hash.to_hex()[..2])
    }

    pub(crate) fn sync_prefix_dir(&self, hash: Hash) -> Result<(), BlobError> {
        self.sync_dir(&self.prefix_dir(hash))
    }

    /// Syncs a blob directory, which makes renames into it durable.
    fn sync_dir(&self, dir: &Path) -> Result<(), BlobError> {
        CrashPoint::BlobNamed.hit();
        let synced = File::open(dir).and_then(|dir| dir.sync_all());
        synced.map_err(|error| self.io_failure("sync", dir, error))?;
        CrashPoint::BlobDurable.hit();
        Ok(())
    }

    /// Converts an I/O error into a [`BlobError`], and records it if it indicates a disk failure.
    pub(crate) fn io_failure(
        &self,
        operation: &'static str,
        path: &Path,
        source: io::Error,
    ) -> BlobError {
        if is_disk_full(&source) {
            let disk = FileSystemSpace::of(&self.inner.root);
            let cause = disk.map_or(OutOfSpace::Disk { free: 0 }, FileSystemSpace::shortage);
            return cause.into();
        }
        self.report_io_error(operation, path, &source);
        io_error(operation, path, source)
    }

    /// Writes a blob to a temporary file. Returns no file if the blob is already stored.
    fn write_temp(&self, bytes: &[u8]) -> Result<(Hash, Option<TempFile>), BlobError> {
        let (hash, tree) = BlobMerkleTreeHasher::from_bytes(bytes).finish();
        // An existing blob needs no sync: it was synced before it was renamed into place.
        if fs::read(self.path(hash)).is_ok_and(|stored| stored == bytes) && self.claim(hash) {
            return Ok((hash, None));
        }
        let mut temp = self.create_temp()?;
        temp.write(bytes)?;
        self.save_tree(hash, &tree)?;
        Ok((hash, Some(temp)))
    }

    /// Saves a hash tree without syncing, since it can be rebuilt from the blob.
    fn save_tree(&self, hash: Hash, tree: &[u8]) -> Result<(), BlobError> {
        if tree.is_empty() {
            return Ok(());
        }
        let mut temp = self.create_temp()?;
        temp.write(tree)?;
        self.rename_tree(&temp.path.location, hash)?;
        temp.path.mark_persisted();
        Ok(())
    }

    /// Renames a hash tree into place, replacing an existing one.
    pub(crate) fn rename_tree(&self, from: &Path, hash: Hash) -> Result<(), BlobError> {
        let _rename_guard = self.lock_renames();
        self.replace_file(from, &self.tree_path(hash))
    }

    /// Syncs a file before it is renamed into place.
    pub(crate) fn sync(&self, written: &File, path: &Path) -> Result<(), BlobError> {
        CrashPoint::BlobUnsynced.hit();
        written
            .sync_all()
            .map_err(|error| self.io_failure("sync", path, error))?;
        CrashPoint::BlobUnnamed.hit();
        Ok(())
    }

    fn persist(&self, synced: TempPath, hash: Hash) -> Result<(), BlobError> {
        self.rename(&synced.location, hash)?;
        synced.mark_persisted();
        Ok(())
    }

    /// Renames a verified and synced file into place; the rename is durable once the directory is synced. An
    /// existing file of the same blob, whether identical or corrupt, is replaced.
    pub(crate) fn rename(&self, from: &Path, hash: Hash) -> Result<(), BlobError> {
        let rename_guard = self.lock_renames();
        self.record_use(hash);
        let written = fs::metadata(from);
        self.replace_file(from, &self.path(hash))?;
        if let Ok(written) = written {
            self.verification_cache().record_write(hash, &written);
            drop(rename_guard);
            if written.len() >= SKETCHED_BYTES_MIN {
                self.index(hash);
            }
        }
        Ok(())
    }

    fn replace_file(&self, from: &Path, to: &Path) -> Result<(), BlobError> {
        let replaced = fs::metadata(to).map_or(0, |replaced| replaced.len());
        fs::rename(from, to).map_err(|error| self.io_failure("rename to", to, error))?;
        self.release_space(replaced);
        Ok(())
    }

    /// Protects a blob from the running sweeps, and with this handle's guard. The caller holds the
    /// rename lock.
    pub(crate) fn record_use(&self, hash: Hash) {
        self.inner.guards.record_use(hash);
        self.extend_guard([hash]);
    }

    pub(crate) fn guards(&self) -> &BlobGuardTable {
        &self.inner.guards
    }

    fn create_temp(&self) -> Result<TempFile, BlobError> {
        // Even an empty file needs an inode.
        self.make_room(0)?;
        let number = self.inner.temp_number.fetch_add(1, Ordering::Relaxed);
        let path = self.inner.root.join("tmp").join(number.to_string());
        let file = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(BLOB_MODE)
            .open(&path);
        let file = file.map_err(|error| self.io_failure("create", &path, error))?;
        let path = TempPath {
            blobs: self.clone(),
            location: path,
            reserved_bytes: 0,
        };
        Ok(TempFile { file, path })
    }

    /// Opens a blob's file, and returns it with its length in bytes. The content is **not
    /// verified**.
    pub fn open_with_len(&self, hash: Hash) -> Result<(File, u64), BlobError> {
        let path = self.path(hash);
        let file = File::open(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => BlobError::Missing { hash },
            _ => self.io_failure("open", &path, error),
        })?;
        let len = file
            .metadata()
            .map_err(|error| self.io_failure("stat", &path, error))?
            .len();
        Ok((file, len))
    }

    /// Quarantines a corrupt blob file, unless a good copy has replaced it in the meantime.
    pub(crate) fn quarantine(&self, hash: Hash, found: &File) -> BlobError {
        let path = self.path(hash);
        let quarantine_path = self.inner.root.join("damaged").join(hash.to_hex());
        let _rename_guard = self.lock_renames();
        if is_same_file(found, &path).unwrap_or(false) {
            CrashPoint::DamagedFound.hit();
            match fs::rename(&path, &quarantine_path) {
                Ok(()) => {
                    tracing::error!(%hash, "a blob was corrupt on disk and moved to {}", quarantine_path.display())
                }
                Err(error) => return self.io_failure("quarantine the corrupt blob", &path, error),
            }
            CrashPoint::DamagedAside.hit();
        }
        BlobError::Corrupt { hash }
    }

    pub(crate) fn verification_cache(&self) -> &BlobVerificationCache {
        &self.inner.verification_cache
    }

    pub(crate) fn similarity_index(&self) -> &SimilarityIndex {
        &self.inner.similarity_index
    }

    pub(crate) fn lock_renames(&self) -> MutexGuard<'_, ()> {
        self.inner.rename_lock.lock()
    }
}

/// Streams a blob into the store sequentially. Dropping the writer before it finishes discards the
/// data.
#[derive(Debug)]
pub struct BlobWriter {
    blobs: BlobStore,
    temp: TempFile,
    hasher: BlobMerkleTreeHasher,
    len: u64,
    len_max: u64,
}

impl BlobWriter {
    /// Appends a chunk to the blob.
    pub fn write(&mut self, chunk: &[u8]) -> Result<(), BlobError> {
        let start = self.len;
        self.len = self.len.saturating_add(chunk.len() as u64);
        if self.len > self.len_max {
            return Err(BlobError::TooLarge { max: self.len_max });
        }
        self.hasher.update(chunk);
        self.temp.write(chunk)?;
        write_back_early(&self.temp.file, start..self.len);
        Ok(())
    }

    /// Stores the blob, and returns its hash and length.
    pub fn finish(self) -> Result<(Hash, u64), BlobError> {
        let Self {
            blobs,
            temp,
            hasher,
            len,
            ..
        } = self;
        let (hash, tree) = hasher.finish();
        blobs.save_tree(hash, &tree)?;
        blobs.sync(&temp.file, &temp.path.location)?;
        blobs.persist(temp.path, hash)?;
        blobs.sync_prefix_dir(hash)?;
        Ok((hash, len))
    }
}

/// A temporary file that is open for writing.
#[derive(Debug)]
struct TempFile {
    file: File,
    path: TempPath,
}

/// The name of a temporary file, which is removed on drop unless it was renamed into place.
#[derive(Debug)]
struct TempPath {
    blobs: BlobStore,
    location: PathBuf,
    /// The bytes charged to the storage budget for this file.
    reserved_bytes: u64,
}

impl TempFile {
    fn write(&mut self, chunk: &[u8]) -> Result<(), BlobError> {
        let TempPath {
            blobs,
            location,
            reserved_bytes,
        } = &mut self.path;
        blobs.reserve_space(*reserved_bytes, chunk.len() as u64)?;
        *reserved_bytes += chunk.len() as u64;
        self.file
            .write_all(chunk)
            .map_err(|error| blobs.io_failure("write", location, error))
    }
}

impl TempPath {
    /// Consumes a temporary file that was renamed into place, without returning its bytes to the
    /// storage budget as dropping it would.
    fn mark_persisted(mut self) {
        self.reserved_bytes = 0;
    }
}

impl Drop for TempPath {
    fn drop(&mut self) {
        // Errors are ignored: a renamed file no longer exists here, and the next `open` removes any
        // leftover.
        let _ = fs::remove_file(&self.location);
        self.blobs.release_space(self.reserved_bytes);
    }
}

/// Calls `sync` for several items at a time, so that they wait for the disk together.
fn sync_concurrently<T: Sync>(
    items: &[T],
    sync: impl Fn(&T) -> Result<(), BlobError> + Sync,
) -> Result<(), BlobError> {
    let sync_all = |part: &[T]| part.iter().try_for_each(&sync);
    let mut parts = items.chunks(items.len().div_ceil(CONCURRENT_SYNCS_MAX).max(1));
    let own_part = parts.next().unwrap_or_default();
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for part in parts {
            match thread::Builder::new().spawn_scoped(scope, move || sync_all(part)) {
                Ok(thread) => threads.push(thread),
                Err(_) => sync_all(part)?,
            }
        }
        sync_all(own_part)?;
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

/// Passes each chunk of `source` to `visit`, and returns the total length in bytes.
fn for_each_chunk(
    source: &mut impl Read,
    map_error: impl Fn(io::Error) -> BlobError,
    mut visit: impl FnMut(&[u8]) -> Result<(), BlobError>,
) -> Result<u64, BlobError> {
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut len = 0;
    loop {
        match source.read(&mut chunk) {
            Ok(0) => return Ok(len),
            Ok(read) => {
                visit(&chunk[..read])?;
                len += read as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(map_error(error)),
        }
    }
}

/// Returns whether `path` still refers to the same inode as the open `file`.
fn is_same_file(file: &File, path: &Path) -> io::Result<bool> {
    let open = file.metadata()?;
    let named = fs::metadata(path)?;
    Ok((open.dev(), open.ino()) == (named.dev(), named.ino()))
}

fn sync_dir(dir: &Path) -> Result<(), BlobError> {
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(|error| io_error("sync", dir, error))
}

fn io_error(operation: &'static str, path: &Path, source: io::Error) -> BlobError {
    BlobError::Io {
        operation,
        path: path.into(),
        source,
    }
}

/// Returns whether the error means a full disk or an exceeded quota, so that the write may succeed
/// later.
pub fn is_disk_full(error: &io::Error) -> bool {
    [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded].contains(&error.kind())
}

/// Returns the total size of all files under a directory, recursively.
fn directory_size(dir: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match entry.metadata() {
            Ok(found) if found.is_dir() => bytes += directory_size(&entry.path())?,
            Ok(found) => bytes += found.len(),
            // The entry was removed concurrently.
            Err(_) => {}
        }
    }
    Ok(bytes)
}

/// Returns whether the error means a failed disk, so that later reads and writes will fail too. A
/// full disk or too many open files do not count.
fn is_disk_failure(error: &io::Error) -> bool {
    /// `EIO` and `EUCLEAN`, for which the standard library has no `ErrorKind`.
    const DISK_FAILURE_ERRNOS: [i32; 2] = [5, 117];
    let kinds = [
        io::ErrorKind::ReadOnlyFilesystem,
        io::ErrorKind::FileTooLarge,
    ];
    kinds.contains(&error.kind())
        || error
            .raw_os_error()
            .is_some_and(|code| DISK_FAILURE_ERRNOS.contains(&code))
}
