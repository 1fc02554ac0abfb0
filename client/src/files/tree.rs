//! File system calls that never follow a symbolic link, in any component of a path.
//!
//! Every path is resolved from `/`, one directory descriptor at a time.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, RenameFlags, Timespec, Timestamps};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use swarm_protocol::workspace::{FileTime, WorkspacePath};

use super::attributes::{FileAttributes, FileOwner};
use super::compound::journals_of;

/// The longest file name that common file systems accept, in bytes.
pub(super) const NAME_BYTES_MAX: usize = 255;

/// Maximum number of cached directory descriptors, well below macOS's default limit of 256.
const OPEN_DIRECTORIES_MAX: usize = 64;
/// Maximum number of files that are synced one by one. Beyond that, syncing their whole file system
/// is cheaper, although it also waits for the writes of other programs.
const SEPARATE_SYNCS_MAX: usize = 16;
/// Size of the buffer through which content is streamed.
pub(super) const COPY_BUFFER_BYTES: usize = 64 << 10;
/// The mode bit by which a directory passes its group on to new entries.
pub(super) const SETGID: u32 = 0o2000;
/// The `statfs(2)` types of the file systems that may invent inode numbers and change times.
const EMULATED_FILE_SYSTEMS: [u32; 6] = [
    0x0000_4d44, // FAT
    0x2011_bab0, // exFAT
    0x6573_5546, // FUSE
    0xff53_4d42, // CIFS
    0xfe53_4d42, // SMB2
    0x0102_1997, // 9P
];
/// How a directory is opened in order to resolve names. `O_PATH` needs no read permission.
#[cfg(target_os = "linux")]
const SEARCH_ACCESS: OFlags = OFlags::PATH;
#[cfg(not(target_os = "linux"))]
const SEARCH_ACCESS: OFlags = OFlags::RDONLY;

#[derive(Clone, Debug, Default)]
pub(super) struct FileTree {
    directories: HashMap<WorkspacePath, Arc<OwnedFd>>,
}

/// The payload of the I/O error of [`FileTree::rename_examined`] and its siblings.
#[derive(Debug, thiserror::Error)]
#[error("another program has just changed it")]
pub(super) struct ConcurrentChangeError;

impl ConcurrentChangeError {
    pub(super) fn is_in(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|it| it.is::<Self>())
    }
}

/// The metadata of a local file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileStatus {
    pub(super) kind: LocalFileKind,
    pub(super) inode: u64,
    pub(super) len: u64,
    pub(super) modified: FileTime,
    pub(super) mode: u32,
    /// The number of hard links.
    pub(super) links: u64,
    /// The disk usage, which for a sparse file is less than `len`.
    pub(super) disk_bytes: u64,
    /// `None` in older logs.
    pub(super) owner: Option<FileOwner>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum LocalFileKind {
    Regular,
    Directory,
    Symlink,
    Special,
}

/// Files and directories whose changes are not yet durable.
#[derive(Default)]
pub(super) struct PendingSyncs {
    /// Up to [`SEPARATE_SYNCS_MAX`] files.
    files: Vec<File>,
    /// One of the other files for each device.
    file_systems: BTreeMap<u64, File>,
}

impl FileTree {
    /// Returns `None` if nothing is at `path`, or can be: an ancestor is not a directory, or a name too long.
    pub(super) fn status(&mut self, path: &WorkspacePath) -> io::Result<Option<FileStatus>> {
        let status = self.resolve(path).and_then(|(parent, name)| {
            let stat = fs::statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
            let mut status = FileStatus::from_stat(&stat);
            if status.links > 1 && !status.is_directory() {
                status.links = current_link_count(parent, name).unwrap_or(status.links);
            }
            Ok(status)
        });
        match status {
            Ok(status) => Ok(Some(status)),
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::NAMETOOLONG) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn has_inode(&mut self, path: &WorkspacePath, inode: u64) -> bool {
        self.status(path)
            .is_ok_and(|it| it.is_some_and(|it| it.inode == inode))
    }

    /// The number of a file's hard links, if it is certain enough to delete one of them.
    pub(super) fn link_count(&mut self, path: &WorkspacePath) -> Option<u64> {
        let (parent, name) = self.resolve(path).ok()?;
        current_link_count(parent, name)
    }

    /// Opens an existing file or directory. Does not block on a FIFO.
    pub(super) fn open(&mut self, path: &WorkspacePath, access: OFlags) -> io::Result<File> {
        let (parent, name) = self.resolve(path)?;
        let flags = access | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(fs::openat(parent, name, flags, Mode::empty())?.into())
    }

    /// Creates a new file that only the user can read.
    pub(super) fn create(&mut self, path: &WorkspacePath) -> io::Result<File> {
        let (parent, name) = self.resolve_for_change(path)?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        Ok(fs::openat(parent, name, flags, Mode::RUSR | Mode::WUSR)?.into())
    }

    /// Opens a file for reading and writing. A new one gets the permissions that the umask allows.
    pub(super) fn open_or_create(&mut self, path: &WorkspacePath) -> io::Result<File> {
        let (parent, name) = self.resolve_for_change(path)?;
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(fs::openat(parent, name, flags, Mode::from_raw_mode(0o666))?.into())
    }

    /// Opens a file for appending. Makes a read-only one writable for a moment, as a task must have done.
    pub(super) fn open_for_overwrite(
        &mut self,
        path: &WorkspacePath,
        status: &FileStatus,
    ) -> io::Result<File> {
        let access = OFlags::WRONLY | OFlags::APPEND;
        match self.open(path, access) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                self.set_mode(path, status.mode | 0o200)?;
                let opened = self.open(path, access);
                self.set_mode(path, status.mode)?;
                opened
            }
            result => result,
        }
    }

    /// Copies the rest of `source` to a file with the mode and time of `status`, and waits until that is
    /// on disk. The file system may share the blocks. After an error, there is no file.
    pub(super) fn copy_to(
        &mut self,
        source: &mut File,
        path: &WorkspacePath,
        status: &FileStatus,
    ) -> io::Result<()> {
        let _left_by_an_interrupted_copy = self.remove_file(path);
        let mut file = self.create(path)?;
        let mut copy = || {
            copy_with_holes(source, &mut file)?;
            FileAttributes::read(source)?.apply(&file)?;
            self.set_mode(path, status.mode | 0o400)?;
            self.set_modified(path, status.modified)?;
            file.sync_all()
        };
        copy().inspect_err(|_| drop(self.remove_file(path)))
    }

    pub(super) fn create_directory(&mut self, path: &WorkspacePath, mode: u32) -> io::Result<()> {
        let (parent, name) = self.resolve_for_change(path)?;
        Ok(fs::mkdirat(parent, name, Mode::from_raw_mode(mode as _))?)
    }

    pub(super) fn symlink(&mut self, target: &[u8], path: &WorkspacePath) -> io::Result<()> {
        let (parent, name) = self.resolve_for_change(path)?;
        Ok(fs::symlinkat(target, parent, name)?)
    }

    pub(super) fn hard_link(&mut self, from: &WorkspacePath, to: &WorkspacePath) -> io::Result<()> {
        let (old_parent, old) = self.resolve(from)?;
        let (new_parent, new) = self.resolve_for_change(to)?;
        let flags = AtFlags::empty();
        Ok(fs::linkat(old_parent, old, new_parent, new, flags)?)
    }

    pub(super) fn read_link(&mut self, path: &WorkspacePath) -> io::Result<Vec<u8>> {
        let (parent, name) = self.resolve(path)?;
        Ok(fs::readlinkat(parent, name, Vec::new())?.into_bytes())
    }

    /// The names in a directory.
    pub(super) fn list(&mut self, path: &WorkspacePath) -> io::Result<Vec<Vec<u8>>> {
        let mut names = Vec::new();
        for entry in fs::Dir::new(self.open(path, OFlags::DIRECTORY)?)? {
            names.push(entry?.file_name().to_bytes().to_vec());
        }
        names.retain(|name| name != b"." && name != b"..");
        Ok(names)
    }

    /// Like [`Self::rename`], unless `from` is no longer the `examined` file.
    ///
    /// No system call makes a change depend on which file is at a path. So this one and the following
    /// look at the file that they have displaced, and put it back if an editor has just saved it.
    pub(super) fn rename_examined(
        &mut self,
        from: &WorkspacePath,
        examined: &FileStatus,
        to: &WorkspacePath,
    ) -> io::Result<()> {
        self.check_unchanged(from, examined)?;
        self.rename(from, to)?;
        if self.has_displaced_other_file(to, examined) {
            // If that fails, a newer save has taken the path.
            let _ = self.rename(to, from);
            return Err(io::Error::other(ConcurrentChangeError));
        }
        Ok(())
    }

    /// Renames the temporary file `from` over the `examined` one at `to`, which may be gone already.
    /// An interruption can leave that file at `from`.
    pub(super) fn replace_examined(
        &mut self,
        from: &WorkspacePath,
        to: &WorkspacePath,
        examined: &FileStatus,
    ) -> io::Result<()> {
        self.check_unchanged(to, examined)?;
        match self.exchange(from, to) {
            Ok(()) if self.has_displaced_other_file(from, examined) => {
                self.exchange(from, to)?;
                Err(io::Error::other(ConcurrentChangeError))
            }
            // Some FUSE file systems ignore the flag.
            Ok(()) => self.remove_file(from).or_else(|error| match error.kind() {
                io::ErrorKind::NotFound => Ok(()),
                _ => Err(error),
            }),
            Err(Errno::NOENT) => self.rename(from, to),
            // Network file systems do not support the flag.
            Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => {
                self.check_unchanged(to, examined)?;
                let (old_parent, old) = self.resolve(from)?;
                let (new_parent, new) = self.resolve(to)?;
                Ok(fs::renameat(old_parent, old, new_parent, new)?)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Gives the `examined` file at `from` another name.
    pub(super) fn link_examined(
        &mut self,
        from: &WorkspacePath,
        examined: &FileStatus,
        to: &WorkspacePath,
    ) -> io::Result<()> {
        self.check_unchanged(from, examined)?;
        self.hard_link(from, to)?;
        if self.has_displaced_other_file(to, examined) {
            self.remove_file(to)?;
            return Err(io::Error::other(ConcurrentChangeError));
        }
        Ok(())
    }

    /// Fails if there is another file than the `examined` one at `path`.
    pub(super) fn check_unchanged(
        &mut self,
        path: &WorkspacePath,
        examined: &FileStatus,
    ) -> io::Result<()> {
        match self.status(path)? {
            Some(current) if !current.is_unchanged_since(examined) => {
                Err(io::Error::other(ConcurrentChangeError))
            }
            _ => Ok(()),
        }
    }

    /// On some file systems, a rename changes the inode number of a file or the time of a directory.
    fn has_displaced_other_file(&mut self, path: &WorkspacePath, examined: &FileStatus) -> bool {
        let Ok(Some(displaced)) = self.status(path) else {
            return false;
        };
        displaced.kind != examined.kind
            || (!displaced.is_directory()
                && (displaced.len, displaced.modified) != (examined.len, examined.modified))
    }

    /// Swaps two entries atomically.
    pub(super) fn exchange(
        &mut self,
        first: &WorkspacePath,
        second: &WorkspacePath,
    ) -> Result<(), Errno> {
        let (first_parent, first) = self.resolve(first)?;
        let (second_parent, second) = self.resolve_for_change(second)?;
        let flags = RenameFlags::EXCHANGE;
        fs::renameat_with(first_parent, first, second_parent, second, flags)
    }

    /// Renames a file, unless `to` exists.
    pub(super) fn rename(&mut self, from: &WorkspacePath, to: &WorkspacePath) -> io::Result<()> {
        let (old_parent, old) = self.resolve(from)?;
        let (new_parent, new) = self.resolve_for_change(to)?;
        match fs::renameat_with(&old_parent, old, &new_parent, new, RenameFlags::NOREPLACE) {
            // Network file systems do not support the flag.
            Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => match self.status(to)? {
                None => Ok(fs::renameat(old_parent, old, new_parent, new)?),
                Some(_) => Err(Errno::EXIST.into()),
            },
            result => Ok(result?),
        }
    }

    pub(super) fn remove_file(&mut self, path: &WorkspacePath) -> io::Result<()> {
        let (parent, name) = self.resolve_for_change(path)?;
        Ok(fs::unlinkat(parent, name, AtFlags::empty())?)
    }

    pub(super) fn remove_directory(&mut self, path: &WorkspacePath) -> io::Result<()> {
        let (parent, name) = self.resolve_for_change(path)?;
        self.directories.remove(path);
        Ok(fs::unlinkat(parent, name, AtFlags::REMOVEDIR)?)
    }

    /// Sets the permission bits. Linux cannot do this without following a symbolic link, so the
    /// caller must have checked that `path` is not one.
    pub(super) fn set_mode(&mut self, path: &WorkspacePath, mode: u32) -> io::Result<()> {
        let (parent, name) = self.resolve_for_change(path)?;
        let mode = Mode::from_raw_mode(mode as _);
        Ok(fs::chmodat(parent, name, mode, AtFlags::empty())?)
    }

    pub(super) fn set_modified(&mut self, path: &WorkspacePath, time: FileTime) -> io::Result<()> {
        let (parent, name) = self.resolve_for_change(path)?;
        let flags = AtFlags::SYMLINK_NOFOLLOW;
        // With `UTIME_OMIT`, some FUSE file systems report success and set neither time.
        let current = fs::statat(&parent, name, flags)?;
        let times = Timestamps {
            last_access: Timespec {
                tv_sec: current.st_atime as _,
                tv_nsec: current.st_atime_nsec as _,
            },
            last_modification: Timespec {
                tv_sec: time.seconds,
                tv_nsec: time.nanoseconds.into(),
            },
        };
        Ok(fs::utimensat(parent, name, &times, flags)?)
    }

    /// The first of `PATH{suffix}`, `PATH{suffix}.2`, ... that does not exist.
    pub(super) fn unused_path(
        &mut self,
        path: &WorkspacePath,
        suffix: &str,
    ) -> io::Result<WorkspacePath> {
        let mut candidate = with_suffix(path, suffix)?;
        let mut number = 1_u64;
        // A task may have planted a journal for the name that a database is about to get.
        let has_journal = |it: &WorkspacePath| {
            !suffix.is_empty() && journals_of(it).iter().any(|it| as_std_path(it).exists())
        };
        while self.status(&candidate)?.is_some() || has_journal(&candidate) {
            number += 1;
            candidate = with_suffix(path, &format!("{suffix}.{number}"))?;
        }
        Ok(candidate)
    }

    /// The device number of the nearest existing directory around `path`.
    pub(super) fn device_around(&mut self, path: &WorkspacePath) -> Option<u64> {
        let directory = path
            .ancestors()
            .skip(1)
            .find_map(|it| self.directory(&it).ok())?;
        Some(fs::fstat(directory).ok()?.st_dev as _)
    }

    /// Whether the file system of `path` is known to keep inode numbers from one mount to the next.
    pub(super) fn has_stable_inodes(&mut self, path: &WorkspacePath) -> bool {
        let statistics = self
            .resolve(path)
            .and_then(|(parent, _)| fs::fstatfs(parent));
        cfg!(target_os = "linux")
            && statistics.is_ok_and(|it| !EMULATED_FILE_SYSTEMS.contains(&(it.f_type as u32)))
    }

    /// Closes the cached descriptors, which is necessary after a directory was renamed.
    pub(super) fn forget_directories(&mut self) {
        self.directories.clear();
    }

    fn resolve_for_change<'a>(
        &mut self,
        path: &'a WorkspacePath,
    ) -> Result<(Arc<OwnedFd>, &'a [u8]), Errno> {
        interruption_point();
        self.resolve(path)
    }

    /// The directory that contains `path`, and the name within it.
    pub(super) fn resolve<'a>(
        &mut self,
        path: &'a WorkspacePath,
    ) -> Result<(Arc<OwnedFd>, &'a [u8]), Errno> {
        let parent = path.parent().unwrap_or_else(WorkspacePath::root);
        Ok((self.directory(&parent)?, path.file_name().unwrap_or(b".")))
    }

    /// Opens a directory, and keeps it open.
    pub(super) fn directory(&mut self, path: &WorkspacePath) -> Result<Arc<OwnedFd>, Errno> {
        let flags = SEARCH_ACCESS | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut unopened = Vec::new();
        let mut current = None;
        for ancestor in path.ancestors() {
            current = self.directories.get(&ancestor).cloned();
            if current.is_some() {
                break;
            }
            unopened.push(ancestor);
        }
        for ancestor in unopened.into_iter().rev() {
            let opened = Arc::new(match (current, ancestor.file_name()) {
                (Some(parent), Some(name)) => fs::openat(parent, name, flags, Mode::empty())?,
                _ => fs::open("/", flags, Mode::empty())?,
            });
            if self.directories.len() >= OPEN_DIRECTORIES_MAX {
                self.directories.clear();
            }
            self.directories.insert(ancestor, Arc::clone(&opened));
            current = Some(opened);
        }
        current.ok_or(Errno::NOENT)
    }
}

impl FileStatus {
    pub(super) fn from_stat(stat: &fs::Stat) -> Self {
        let mode: u32 = stat.st_mode as _;
        Self {
            kind: match FileType::from_raw_mode(stat.st_mode) {
                FileType::RegularFile => LocalFileKind::Regular,
                FileType::Directory => LocalFileKind::Directory,
                FileType::Symlink => LocalFileKind::Symlink,
                _ => LocalFileKind::Special,
            },
            inode: stat.st_ino as _,
            len: stat.st_size as _,
            modified: FileTime {
                seconds: stat.st_mtime as _,
                nanoseconds: stat.st_mtime_nsec as _,
            },
            mode: mode & 0o7777,
            links: stat.st_nlink as _,
            disk_bytes: (stat.st_blocks as u64).saturating_mul(512),
            owner: Some(FileOwner {
                uid: stat.st_uid,
                gid: stat.st_gid,
            }),
        }
    }

    pub(super) fn is_directory(&self) -> bool {
        self.kind == LocalFileKind::Directory
    }

    /// Whether this is the same file as `earlier`, and has not been written to since.
    pub(super) fn is_unchanged_since(&self, earlier: &Self) -> bool {
        let identity = |it: &Self| (it.kind, it.inode, it.len, it.modified);
        identity(self) == identity(earlier)
    }
}

impl PendingSyncs {
    pub(super) fn add(&mut self, file: File) -> io::Result<()> {
        if self.files.len() < SEPARATE_SYNCS_MAX {
            self.files.push(file);
        } else if cfg!(target_os = "linux") {
            let device = file.metadata()?.dev();
            self.file_systems.entry(device).or_insert(file);
        } else {
            sync_file(&file)?;
        }
        Ok(())
    }

    /// Drops the files that have been deleted. Those that stand for a file system are emptied.
    pub(super) fn close_deleted(&mut self) {
        let is_deleted = |file: &File| file.metadata().is_ok_and(|it| it.nlink() == 0);
        self.files.retain(|file| !is_deleted(file));
        for file in self.file_systems.values().filter(|file| is_deleted(file)) {
            let _ = file.set_len(0);
        }
    }

    /// Waits until everything that was added is on disk.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        let pending = std::mem::take(self);
        #[cfg(target_os = "linux")]
        pending.file_systems.values().try_for_each(fs::syncfs)?;
        for file in &pending.files {
            if !pending.file_systems.contains_key(&file.metadata()?.dev()) {
                sync_file(file)?;
            }
        }
        Ok(())
    }
}

/// FUSE and network file systems cache the count for each name, so that `stat` still includes a
/// link that has just been removed. `None` if the system cannot bypass that cache.
#[cfg(target_os = "linux")]
fn current_link_count(directory: impl AsFd, name: &[u8]) -> Option<u64> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_FORCE_SYNC;
    let status = fs::statx(directory, name, flags, fs::StatxFlags::NLINK).ok()?;
    Some(status.stx_nlink.into())
}

#[cfg(not(target_os = "linux"))]
fn current_link_count(directory: impl AsFd, name: &[u8]) -> Option<u64> {
    let stat = fs::statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
    let is_local = fs::fstatfs(&directory).ok()?.f_flags & libc::MNT_LOCAL as u32 != 0;
    is_local.then_some(stat.st_nlink.into())
}

pub(super) fn as_std_path(path: &WorkspacePath) -> &Path {
    Path::new(OsStr::from_bytes(path.as_bytes()))
}

pub(super) fn to_workspace_path(path: &Path) -> io::Result<WorkspacePath> {
    WorkspacePath::new(path.as_os_str().as_bytes()).map_err(io::Error::other)
}

/// Copies the rest of `source` to an empty file, which gets the same holes and so takes no more space.
fn copy_with_holes(source: &mut File, copy: &mut File) -> io::Result<()> {
    let metadata = source.metadata()?;
    if metadata.blocks().saturating_mul(512) >= metadata.len() {
        return io::copy(source, copy).map(drop);
    }
    let start = source.stream_position()?;
    let mut position = start;
    loop {
        let data_start = match fs::seek(&*source, fs::SeekFrom::Data(position)) {
            Ok(offset) => offset,
            Err(Errno::NXIO) => return copy.set_len(metadata.len().max(position) - start),
            // The file system does not tell where its holes are.
            Err(_) => {
                source.seek(SeekFrom::Start(position))?;
                return io::copy(source, copy).map(drop);
            }
        };
        let data_end = fs::seek(&*source, fs::SeekFrom::Hole(data_start))?;
        source.seek(SeekFrom::Start(data_start))?;
        copy.seek(SeekFrom::Start(data_start - start))?;
        let len = data_end.saturating_sub(data_start).max(1);
        io::copy(&mut (&*source).take(len), copy)?;
        position = data_start + len;
    }
}

/// Whether `file` has the first `len` bytes of `expected` at `offset`.
pub(super) fn contains_at(file: &File, offset: u64, expected: &File, len: u64) -> io::Result<bool> {
    for start in (0..len).step_by(COPY_BUFFER_BYTES) {
        let chunk_len = (len - start).min(COPY_BUFFER_BYTES as u64) as usize;
        let (mut actual, mut wanted) = (vec![0; chunk_len], vec![0; chunk_len]);
        file.read_exact_at(&mut actual, offset + start)?;
        expected.read_exact_at(&mut wanted, start)?;
        if actual != wanted {
            return Ok(false);
        }
    }
    Ok(true)
}

fn sync_file(file: &File) -> io::Result<()> {
    match fs::fsync(file) {
        // Some network file systems cannot sync a directory.
        Err(Errno::INVAL | Errno::NOTSUP) => Ok(()),
        result => Ok(result?),
    }
}

/// Marks a state in which the process may be killed. Tests stop at each of them in turn.
pub(super) fn interruption_point() {
    #[cfg(test)]
    super::fixture::interrupt_if_due();
}

/// The sibling of `path` whose name ends with `suffix`, shortened to [`NAME_BYTES_MAX`].
pub(in crate::files) fn with_suffix(
    path: &WorkspacePath,
    suffix: &str,
) -> io::Result<WorkspacePath> {
    let name = path.file_name().unwrap_or_default();
    let mut len = name.len().min(NAME_BYTES_MAX - suffix.len());
    // Some file systems refuse a name that ends within a UTF-8 sequence, which has up to 4 bytes.
    let len_min = len.saturating_sub(3);
    while len > len_min && name.get(len).is_some_and(|byte| byte & 0xc0 == 0x80) {
        len -= 1;
    }
    let parent = path.parent().unwrap_or_else(WorkspacePath::root);
    let sibling = parent.join(&[&name[..len], suffix.as_bytes()].concat());
    sibling.map_err(io::Error::other)
}
