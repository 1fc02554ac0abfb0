//! Blobs: bytes of any size, each in a file named by its BLAKE3.
//!
//! ```text
//! ab/HEX        a blob; `ab` are the first two digits of its name
//! ab/HEX.tree   the hashes by which its groups are checked one by one, if it has several; rebuilt when missing
//! part/         blobs that are arriving from other nodes; kept, so that they go on after a restart
//! tmp/N         being written; cleared when the store is opened
//! damaged/      blobs that no longer had their hash when they were read, kept to look for the cause
//! ```
//!
//! Always true:
//! - a file under `ab/` was complete and synced before it got its name, so a crash leaves whole blobs or none;
//! - when a call that stores returns, the blob survives a power cut;
//! - any number of threads may store and read at once, also the same blob;
//! - the first failure of the disk itself (unreadable, read-only) is reported through [`Blobs::on_failure`]; a full disk is not a failure:
//!   blobs that do not fit are refused until there is room again.
//!
//! Elsewhere: the lock of [`Rocks`](crate::Rocks) ensures that only one process uses the directory: open that first. `arriving` receives
//! blobs in groups, `source` sends them, `tree` has the hashes of both. The users decide which blobs are worth keeping.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::{Mutex, MutexGuard};
use swarm_protocol::Hash;

use crate::CrashPoint;
use crate::arriving::{self, Arriving};
use crate::checked::Checked;
use crate::source::Source;
use crate::space::{self, NoRoom, Space};
use crate::tree::{self, Outboard, TreeHasher};

/// Executable, since tasks get a link to the file as an input, and some inputs are programs.
pub(crate) const BLOB_MODE: u32 = 0o755;
/// Files are copied and checked in pieces of this size: BLAKE3 is fastest from some 100 KiB on.
const PIECE_BYTES: usize = 128 << 10;

/// Files that are written before the first of them is synced. Each stays open until then, and a process may have only 1,024 open.
const UNNAMED_MAX: usize = 64;

/// A directory of blobs. A clone is another handle to the same one.
#[derive(Clone, Debug)]
pub struct Blobs(Arc<Directory>);

struct Directory {
    root: PathBuf,
    temp_number: AtomicU64,
    /// Locked while a file is named or removed, so that only the damaged file itself is moved aside.
    naming: Mutex<()>,
    /// Blobs that are arriving, which other nodes can already fetch.
    arriving: Mutex<BTreeMap<Hash, Weak<arriving::Shared>>>,
    checked: Checked,
    space: Space,
    failed: AtomicBool,
    on_failure: OnceLock<OnFailure>,
}

/// Called at the first failure of the disk.
type OnFailure = Box<dyn Fn(String) + Send + Sync>;

impl fmt::Debug for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Blobs").field(&self.root).finish()
    }
}

/// Why a blob was not stored or read.
#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    /// It is not in this store.
    #[error("{hash} is not on this node")]
    Missing {
        /// The blob.
        hash: Hash,
    },
    /// Its bytes on the disk have changed. It was moved aside, and is missing now.
    #[error("{hash} was damaged on the disk; it must be fetched again")]
    Damaged {
        /// The blob.
        hash: Hash,
    },
    /// The given bytes are not part of the blob. Nothing was stored.
    #[error("the given bytes are not part of {hash}")]
    WrongPart {
        /// The blob.
        hash: Hash,
    },
    /// More bytes than the caller accepts. Nothing was stored or read.
    #[error("it is longer than the {max} bytes allowed")]
    TooLong {
        /// Bytes allowed.
        max: u64,
    },
    /// There is no room for it. Nothing was stored.
    #[error("there is no room for more blobs")]
    NoRoom {
        /// What is full.
        #[source]
        why: NoRoom,
    },
    /// The disk.
    #[error("{step} `{path}`")]
    Io {
        /// What was being done.
        step: &'static str,
        /// To which file or directory.
        path: PathBuf,
        /// What the operating system says.
        source: io::Error,
    },
}

impl Blobs {
    /// Opens the blobs in `root`, creates it if it is missing, and removes unfinished files of the last process.
    pub fn open(root: &Path) -> Result<Self, BlobError> {
        let temp = root.join("tmp");
        match fs::remove_dir_all(&temp) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_error("clear", &temp, error)),
            _ => {}
        }
        fs::create_dir_all(root).map_err(|error| io_error("create", root, error))?;
        let prefixes = (0..=u8::MAX).map(|byte| format!("{byte:02x}"));
        for name in prefixes.chain(["tmp".into(), "damaged".into(), arriving::DIR.into()]) {
            let dir = root.join(name);
            // Without its parents, so that a root that is removed meanwhile is not created again.
            if let Err(error) = fs::create_dir(&dir)
                && !dir.is_dir()
            {
                return Err(io_error("create", &dir, error));
            }
        }
        sync_dir(root)?;
        sync_dir(&root.join(".."))?; // the name of `root` itself, which may be new
        arriving::clear_old(&root.join(arriving::DIR));
        Ok(Self(Arc::new(Directory {
            root: root.into(),
            temp_number: AtomicU64::new(0),
            naming: Mutex::default(),
            arriving: Mutex::default(),
            checked: Checked::default(),
            space: Space::new(),
            failed: AtomicBool::new(false),
            on_failure: OnceLock::new(),
        })))
    }

    /// Sets the function that gets a message when the disk fails for the first time. Only the first call has an effect.
    pub fn on_failure(&self, tell: impl Fn(String) + Send + Sync + 'static) {
        let _first_stays = self.0.on_failure.set(Box::new(tell));
    }

    /// Limits the blobs to this many bytes in all, and counts those that are here.
    pub fn set_budget(&self, budget: u64) -> Result<(), BlobError> {
        let used = bytes_below(&self.0.root).map_err(|error| self.failed("measure", &self.0.root, error))?;
        self.0.space.set(budget, used);
        Ok(())
    }

    /// Leaves this many bytes of the disk free for other files.
    pub fn set_reserve(&self, bytes: u64) {
        self.0.space.set_reserve(bytes);
    }

    /// Bytes of the disk that are left free.
    pub fn reserve(&self) -> u64 {
        self.0.space.reserve_of(&self.0.root)
    }

    /// Whether the disk has room for this many bytes besides the reserve. For callers that write other files there.
    pub fn disk_has_room(&self, bytes: u64) -> bool {
        self.0.space.look_at_disk(&self.0.root, bytes).is_ok()
    }

    /// Total size of the blobs, if there is a budget.
    pub fn used(&self) -> u64 {
        self.0.space.used()
    }

    /// Notes that this many bytes were removed.
    pub fn freed(&self, bytes: u64) {
        self.0.space.give_back(bytes);
    }

    /// Why new blobs are refused now, if they are.
    pub fn no_room(&self) -> Option<NoRoom> {
        self.0.space.look(&self.0.root, PIECE_BYTES as u64).err()
    }

    /// Reserves room for this many bytes, to be [given back](Self::freed) if they are not stored.
    pub(crate) fn take_room(&self, bytes: u64) -> Result<(), BlobError> {
        self.0.space.take(&self.0.root, bytes).map_err(|why| BlobError::NoRoom { why })
    }

    /// The directory.
    pub fn root(&self) -> &Path {
        &self.0.root
    }

    /// Whether the disk has failed.
    pub fn has_failed(&self) -> bool {
        self.0.failed.load(Ordering::Relaxed)
    }

    /// Notes an error from any caller, if it means that the blobs' disk has failed.
    pub fn note(&self, step: &str, path: &Path, error: &io::Error) {
        if is_failure(error) && !self.0.failed.swap(true, Ordering::Relaxed) {
            let sentence = format!("{step} `{}`: {error}", path.display());
            if let Some(tell) = self.0.on_failure.get() {
                tell(sentence);
            }
        }
    }

    /// Stores some bytes.
    pub fn put(&self, bytes: &[u8]) -> Result<Hash, BlobError> {
        Ok(self.put_all([bytes])?.remove(0))
    }

    /// Stores several blobs, and returns their hashes in the same order. Each directory is synced once for all of them. After an error, any
    /// of them may be stored.
    pub fn put_all<'a>(&self, blobs: impl IntoIterator<Item = &'a [u8]>) -> Result<Vec<Hash>, BlobError> {
        let (mut hashes, mut written) = (Vec::new(), Vec::with_capacity(UNNAMED_MAX));
        for bytes in blobs {
            let (hash, temp) = self.write(bytes)?;
            hashes.push(hash);
            written.extend(temp.map(|temp| (hash, temp)));
            if written.len() == UNNAMED_MAX {
                self.name_all(&mut written)?;
            }
        }
        self.name_all(&mut written)?;
        let directories: BTreeSet<_> = hashes.iter().map(|hash| self.prefix(*hash)).collect();
        directories.iter().try_for_each(|dir| self.sync_dir(dir))?;
        Ok(hashes)
    }

    /// Syncs the written files and gives them their names. The first sync also writes the file system's journal for all of them.
    fn name_all(&self, written: &mut Vec<(Hash, Temp)>) -> Result<(), BlobError> {
        written.iter().try_for_each(|(_, temp)| self.sync(&temp.file, &temp.path))?;
        written.drain(..).try_for_each(|(hash, temp)| self.name(temp, hash))
    }

    /// Stores the bytes of a reader, and returns their hash and length. Errors name `path` as the source.
    pub fn put_from(&self, mut source: impl Read, path: &Path) -> Result<(Hash, u64), BlobError> {
        let mut receiver = self.receiver(u64::MAX)?;
        each_piece(&mut source, |error| self.failed("read", path, error), |piece| receiver.write(piece))?;
        receiver.finish()
    }

    /// Begins to store a blob that arrives in pieces, in order, of at most `len_max` bytes.
    pub fn receiver(&self, len_max: u64) -> Result<Receiver, BlobError> {
        Ok(Receiver { blobs: self.clone(), temp: self.temp()?, hasher: TreeHasher::new(), len: 0, len_max })
    }

    /// Begins or continues to store a blob of `len` bytes whose groups arrive in any order. Reads the groups that are here already.
    pub fn arriving(&self, hash: Hash, len: u64) -> Result<Arriving, BlobError> {
        let arriving = Arriving::open(self, hash, len)?;
        let mut known = self.0.arriving.lock();
        known.retain(|_, arriving| arriving.strong_count() > 0);
        known.insert(hash, arriving.shared());
        Ok(arriving)
    }

    /// Removes an incomplete blob, and frees the room that was reserved for all of it.
    pub fn discard_incomplete(&self, hash: Hash) {
        arriving::discard(self, hash);
    }

    /// The length in bytes of an incomplete blob.
    pub fn begun(&self, hash: Hash) -> Option<u64> {
        arriving::begun(self, hash)
    }

    /// Opens a blob to send its groups, complete or still arriving.
    pub fn source(&self, hash: Hash) -> Result<Source, BlobError> {
        match Source::whole(self, hash) {
            Err(BlobError::Missing { .. }) => {}
            other => return other,
        }
        let arriving = self.0.arriving.lock().get(&hash).and_then(Weak::upgrade);
        arriving.map(|arriving| Source::arriving(self, arriving)).ok_or(BlobError::Missing { hash })
    }

    /// Whether the blob is here. Its bytes are verified when they are read.
    pub fn contains(&self, hash: Hash) -> bool {
        self.path(hash).is_file()
    }

    /// The blob's length in bytes.
    pub fn len(&self, hash: Hash) -> Result<u64, BlobError> {
        self.open_with_len(hash).map(|(_, len)| len)
    }

    /// All bytes of a blob of at most `max`, verified.
    pub fn read(&self, hash: Hash, max: u64) -> Result<Vec<u8>, BlobError> {
        let (mut file, len) = self.open_with_len(hash)?;
        if len > max {
            return Err(BlobError::TooLong { max });
        }
        let mut bytes = Vec::with_capacity(usize::try_from(len).unwrap_or(0));
        file.read_to_end(&mut bytes).map_err(|error| self.failed("read", &self.path(hash), error))?;
        if Hash::of(&bytes) == hash { Ok(bytes) } else { Err(self.damaged(hash, &file)) }
    }

    /// Reads a blob of any length and checks it against its name, and returns its length in bytes.
    pub fn verify(&self, hash: Hash) -> Result<u64, BlobError> {
        let (mut file, _) = self.open_with_len(hash)?;
        let mut hasher = blake3::Hasher::new();
        let failed = |error| self.failed("read", &self.path(hash), error);
        let len = each_piece(&mut file, failed, |piece| {
            hasher.update(piece);
            Ok(())
        })?;
        let found = Hash::from_bytes(*hasher.finalize().as_bytes());
        if found == hash { Ok(len) } else { Err(self.damaged(hash, &file)) }
    }

    /// The stored tree of a blob, or a rebuilt one. Its hashes must be checked when they are used.
    pub(crate) fn tree(&self, hash: Hash, file: &File, len: u64) -> Result<Outboard, BlobError> {
        let mut tree = tree::unknown(hash, len);
        match fs::read(self.tree_path(hash)) {
            Ok(stored) if stored.len() == tree.data.len() => tree.data = stored,
            _ if tree.data.is_empty() => {}
            _ => tree = self.make_tree(hash, file, len)?,
        }
        Ok(tree)
    }

    /// Reads the whole blob for its tree.
    pub(crate) fn make_tree(&self, hash: Hash, file: &File, len: u64) -> Result<Outboard, BlobError> {
        let failed = |error| self.failed("read", &self.path(hash), error);
        let mut again = File::open(self.path(hash)).map_err(failed)?;
        let mut hasher = TreeHasher::new();
        each_piece(&mut again, failed, |piece| {
            hasher.update(piece);
            Ok(())
        })?;
        let (found, made) = hasher.finish();
        if found != hash {
            return Err(self.damaged(hash, file));
        }
        self.keep_tree(hash, &made)?;
        Ok(Outboard { data: made, ..tree::unknown(hash, len) })
    }

    /// The path of a blob, whether it is here or not, **not verified**: for use after [`verify`](Self::verify), or for a reader that verifies
    /// the bytes. Never write to it.
    pub fn path(&self, hash: Hash) -> PathBuf {
        self.prefix(hash).join(hash.to_hex())
    }

    pub(crate) fn tree_path(&self, hash: Hash) -> PathBuf {
        self.prefix(hash).join(format!("{}.tree", hash.to_hex()))
    }

    fn prefix(&self, hash: Hash) -> PathBuf {
        self.0.root.join(&hash.to_hex()[..2])
    }

    pub(crate) fn sync_prefix(&self, hash: Hash) -> Result<(), BlobError> {
        self.sync_dir(&self.prefix(hash))
    }

    /// Makes the names in a directory of blobs durable.
    fn sync_dir(&self, dir: &Path) -> Result<(), BlobError> {
        CrashPoint::BlobNamed.pass();
        let synced = File::open(dir).and_then(|dir| dir.sync_all());
        synced.map_err(|error| self.failed("sync", dir, error))?;
        CrashPoint::BlobDurable.pass();
        Ok(())
    }

    /// An error of the disk, noted.
    pub(crate) fn failed(&self, step: &'static str, path: &Path, source: io::Error) -> BlobError {
        if is_full(&source) {
            let free = space::left(&self.0.root).map_or(0, |(free, _)| free);
            return BlobError::NoRoom { why: NoRoom::Disk { free } };
        }
        self.note(step, path, &source);
        io_error(step, path, source)
    }

    /// Writes the bytes of a blob to a temporary file; `None` if the blob is here already.
    fn write(&self, bytes: &[u8]) -> Result<(Hash, Option<Temp>), BlobError> {
        let (hash, tree) = TreeHasher::of(bytes).finish();
        // An existing blob was synced before it got its name.
        if fs::read(self.path(hash)).is_ok_and(|stored| stored == bytes) && self.claim(hash) {
            return Ok((hash, None));
        }
        let mut temp = self.temp()?;
        temp.write(bytes)?;
        self.keep_tree(hash, &tree)?;
        Ok((hash, Some(temp)))
    }

    /// Stores a tree without a sync, since it can be rebuilt from the blob.
    fn keep_tree(&self, hash: Hash, tree: &[u8]) -> Result<(), BlobError> {
        if tree.is_empty() {
            return Ok(());
        }
        let mut temp = self.temp()?;
        temp.write(tree)?;
        let path = self.tree_path(hash);
        fs::rename(&temp.path, &path).map_err(|error| self.failed("name", &path, error))?;
        temp.kept();
        Ok(())
    }

    /// Makes a file durable before it gets its name.
    pub(crate) fn sync(&self, written: &File, at: &Path) -> Result<(), BlobError> {
        CrashPoint::BlobUnsynced.pass();
        written.sync_all().map_err(|error| self.failed("sync", at, error))?;
        CrashPoint::BlobUnnamed.pass();
        Ok(())
    }

    fn name(&self, synced: Temp, hash: Hash) -> Result<(), BlobError> {
        self.rename(&synced.path, hash)?;
        synced.kept();
        Ok(())
    }

    /// Gives a synced file its name, durable once the directory is synced. A second writer of the same blob replaces equal
    /// bytes, or damaged ones.
    pub(crate) fn rename(&self, from: &Path, hash: Hash) -> Result<(), BlobError> {
        let path = self.path(hash);
        let _naming = self.naming();
        let replaced = fs::metadata(&path).map_or(0, |replaced| replaced.len());
        fs::rename(from, &path).map_err(|error| self.failed("name", &path, error))?;
        self.freed(replaced);
        Ok(())
    }

    fn temp(&self) -> Result<Temp, BlobError> {
        let number = self.0.temp_number.fetch_add(1, Ordering::Relaxed);
        let path = self.0.root.join("tmp").join(number.to_string());
        let file = File::options().read(true).write(true).create_new(true).mode(BLOB_MODE).open(&path);
        let file = file.map_err(|error| self.failed("create", &path, error))?;
        Ok(Temp { blobs: self.clone(), file, path, bytes: 0 })
    }

    pub(crate) fn open_with_len(&self, hash: Hash) -> Result<(File, u64), BlobError> {
        let path = self.path(hash);
        let file = File::open(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => BlobError::Missing { hash },
            _ => self.failed("open", &path, error),
        })?;
        let len = file.metadata().map_err(|error| self.failed("measure", &path, error))?.len();
        Ok((file, len))
    }

    /// Moves a damaged file aside, unless a good copy has replaced it meanwhile.
    pub(crate) fn damaged(&self, hash: Hash, found: &File) -> BlobError {
        let path = self.path(hash);
        let aside = self.0.root.join("damaged").join(hash.to_hex());
        let _naming = self.naming();
        if is_at(found, &path).unwrap_or(false) {
            CrashPoint::DamagedFound.pass();
            match fs::rename(&path, &aside) {
                Ok(()) => tracing::error!(%hash, "a blob was damaged on the disk and moved to {}", aside.display()),
                Err(error) => return self.failed("move aside the damaged", &path, error),
            }
            CrashPoint::DamagedAside.pass();
        }
        BlobError::Damaged { hash }
    }

    pub(crate) fn checked(&self) -> &Checked {
        &self.0.checked
    }

    pub(crate) fn naming(&self) -> MutexGuard<'_, ()> {
        self.0.naming.lock()
    }
}

/// A blob that arrives in pieces, in order. If it is dropped unfinished, nothing remains.
#[derive(Debug)]
pub struct Receiver {
    blobs: Blobs,
    temp: Temp,
    hasher: TreeHasher,
    len: u64,
    len_max: u64,
}

impl Receiver {
    /// Takes the next piece.
    pub fn write(&mut self, piece: &[u8]) -> Result<(), BlobError> {
        self.len = self.len.saturating_add(piece.len() as u64);
        if self.len > self.len_max {
            return Err(BlobError::TooLong { max: self.len_max });
        }
        self.hasher.update(piece);
        self.temp.write(piece)
    }

    /// Stores the blob, and returns its hash and length.
    pub fn finish(self) -> Result<(Hash, u64), BlobError> {
        let Self { blobs, temp, hasher, len, .. } = self;
        let (hash, tree) = hasher.finish();
        blobs.keep_tree(hash, &tree)?;
        blobs.sync(&temp.file, &temp.path)?;
        blobs.name(temp, hash)?;
        blobs.sync_prefix(hash)?;
        Ok((hash, len))
    }
}

/// A temporary file; removed unless it gets its name.
#[derive(Debug)]
struct Temp {
    blobs: Blobs,
    file: File,
    path: PathBuf,
    /// Bytes of disk space that are reserved for it.
    bytes: u64,
}

impl Temp {
    fn write(&mut self, piece: &[u8]) -> Result<(), BlobError> {
        self.blobs.take_room(piece.len() as u64)?;
        self.bytes += piece.len() as u64;
        self.file.write_all(piece).map_err(|error| self.blobs.failed("write", &self.path, error))
    }

    /// It has its name now.
    fn kept(mut self) {
        self.bytes = 0;
    }
}

impl Drop for Temp {
    fn drop(&mut self) {
        // It does not exist any more if it got its name; if it cannot be removed now, the next `open` removes it.
        let _ = fs::remove_file(&self.path);
        self.blobs.freed(self.bytes);
    }
}

/// Reads a file piece by piece, and returns its length in bytes.
fn each_piece(
    source: &mut impl Read,
    failed: impl Fn(io::Error) -> BlobError,
    mut show: impl FnMut(&[u8]) -> Result<(), BlobError>,
) -> Result<u64, BlobError> {
    let mut piece = vec![0; PIECE_BYTES];
    let mut len = 0;
    loop {
        match source.read(&mut piece) {
            Ok(0) => return Ok(len),
            Ok(read) => {
                show(&piece[..read])?;
                len += read as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(failed(error)),
        }
    }
}

/// Whether this open file is still the one at the path.
fn is_at(file: &File, path: &Path) -> io::Result<bool> {
    let (open, named) = (file.metadata()?, fs::metadata(path)?);
    Ok((open.dev(), open.ino()) == (named.dev(), named.ino()))
}

fn sync_dir(dir: &Path) -> Result<(), BlobError> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(|error| io_error("sync", dir, error))
}

fn io_error(step: &'static str, path: &Path, source: io::Error) -> BlobError {
    BlobError::Io { step, path: path.into(), source }
}

/// Whether the disk is full, so that the write may succeed later.
pub fn is_full(error: &io::Error) -> bool {
    [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded].contains(&error.kind())
}

/// Bytes of all files below a directory.
fn bytes_below(dir: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match entry.metadata() {
            Ok(found) if found.is_dir() => bytes += bytes_below(&entry.path())?,
            Ok(found) => bytes += found.len(),
            // Removed meanwhile.
            Err(_) => {}
        }
    }
    Ok(bytes)
}

/// Whether the disk has failed, so that the next write or read will fail, too. A full disk, or too many open files, do not count.
fn is_failure(error: &io::Error) -> bool {
    /// Input or output error; "structure needs cleaning". The standard library has no names for them.
    const BROKEN: [i32; 2] = [5, 117];
    let kinds = [io::ErrorKind::ReadOnlyFilesystem, io::ErrorKind::FileTooLarge];
    kinds.contains(&error.kind()) || error.raw_os_error().is_some_and(|code| BROKEN.contains(&code))
}
