//! A cached view of the submitter's file system, which resolves paths the way the kernel does.
//!
//! Invariants:
//! - Each path is examined once, so all tasks see the same state.
//! - Every [`WorkspacePath`] here is physical: only its last component may be a symbolic link.

use std::collections::HashMap;
use std::fs::{self, Metadata};
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::rc::Rc;
use std::time::UNIX_EPOCH;

use rustix::fs::{Dir, OFlags};
use rustix::process::{Flock, FlockType, fcntl_getlk};
use swarm_protocol::workspace::{
    DirectoryListing, EntryKind, FileContent, FileTime, InodeStatus, WorkspaceEntry, WorkspacePath,
    is_cache_name,
};

use super::stamps::{FileStamp, ObservedPaths, PathObservation};
use crate::quiet_open::{open_quietly, open_without_access_time};
pub(super) use crate::selector::local_path;
use crate::selector::{CACHE_TAG_NAME, ENVIRONMENT_MARKERS, SYMLINKS_MAX, is_version_control_name};

/// Directories whose content describes the machine or the process that looks at it.
const KERNEL_DIRECTORIES: [&[u8]; 3] = [b"dev", b"proc", b"sys"];

/// What is at a path.
pub(super) struct LocalFile {
    /// A placeholder, a partial directory or a symbolic link.
    pub entry: WorkspaceEntry,
    pub file_type: fs::FileType,
    pub stamp: FileStamp,
}

/// Where a path leads.
pub(super) struct ResolvedPath {
    pub path: WorkspacePath,
    /// What is there, which is never a symbolic link. `None` for a [kernel path](is_kernel_path).
    pub file: Option<Rc<LocalFile>>,
    /// The symbolic links on the way, and the directories that were left through `..`.
    pub detours: Vec<WorkspacePath>,
    /// The symbolic link that the path itself names, if it is one.
    pub link: Option<WorkspacePath>,
}

/// Directories whose content is treated specially.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DirectoryKind {
    Ordinary,
    Cache,
    VersionControl,
    /// A Python virtual environment or a conda prefix.
    VirtualEnvironment,
}

/// The names in a directory, sorted.
pub(super) type DirectoryNames = Rc<[Vec<u8>]>;

pub(super) type PathPredicate = Rc<dyn Fn(&WorkspacePath) -> bool>;

#[derive(Default)]
pub(super) struct LocalFileSystem {
    /// The paths that appear not to exist.
    hidden_paths: Option<PathPredicate>,
    files: HashMap<WorkspacePath, Option<Rc<LocalFile>>>,
    listings: HashMap<WorkspacePath, DirectoryNames>,
    /// The same names with `.` and `..`, in the file system's order and separated by slashes.
    listing_orders: HashMap<WorkspacePath, Vec<u8>>,
    kinds: HashMap<WorkspacePath, DirectoryKind>,
}

impl LocalFileSystem {
    pub(super) fn hiding(hidden_paths: Option<PathPredicate>) -> Self {
        Self {
            hidden_paths,
            ..Self::default()
        }
    }

    /// Returns `None` if nothing is at the path, or if the user cannot reach it.
    pub(super) fn file(&mut self, path: &WorkspacePath) -> Option<Rc<LocalFile>> {
        if let Some(known) = self.files.get(path) {
            return known.clone();
        }
        let file = LocalFile::examine(local_path(path)).map(Rc::new);
        let file = file.filter(|_| {
            !self
                .hidden_paths
                .as_ref()
                .is_some_and(|is_hidden| is_hidden(path))
        });
        self.files.insert(path.clone(), file.clone());
        file
    }

    /// Returns `None` if the directory cannot be read.
    pub(super) fn names(&mut self, directory: &WorkspacePath) -> Option<DirectoryNames> {
        self.names_up_to(directory, usize::MAX)
    }

    /// Like [`Self::names`], but stops reading and returns `None` after `count_max` names.
    pub(super) fn names_up_to(
        &mut self,
        directory: &WorkspacePath,
        count_max: usize,
    ) -> Option<DirectoryNames> {
        if let Some(names) = self.listings.get(directory) {
            return (names.len() <= count_max).then(|| names.clone());
        }
        // Take the stamp first, so that a change during the listing makes it outdated.
        self.file(directory);
        let opened = open_without_access_time(local_path(directory), OFlags::DIRECTORY);
        let mut names = Vec::new();
        for child in opened.and_then(Dir::new).ok()? {
            // `.` and `..` do not count.
            if names.len() == count_max.saturating_add(2) {
                return None;
            }
            let name = child.ok()?.file_name().to_bytes().to_vec();
            let hidden_paths = self.hidden_paths.as_ref();
            if !hidden_paths
                .is_some_and(|is_hidden| directory.join(&name).is_ok_and(|it| is_hidden(&it)))
            {
                names.push(name);
            }
        }
        let order = names.join(&b'/');
        names.retain(|name| name != b"." && name != b"..");
        if names.len() > count_max {
            return None;
        }
        self.listing_orders.insert(directory.clone(), order);
        names.sort_unstable();
        let names = DirectoryNames::from(names);
        self.listings.insert(directory.clone(), names.clone());
        Some(names)
    }

    /// The names in a directory that has been read, with `.` and `..`, in the file system's order.
    pub(super) fn names_as_listed(
        &self,
        directory: &WorkspacePath,
    ) -> Option<impl Iterator<Item = &[u8]>> {
        let order = self.listing_orders.get(directory)?;
        Some(order.split(|byte| *byte == b'/'))
    }

    /// Whether the names in a directory have been read.
    pub(super) fn is_listed(&self, directory: &WorkspacePath) -> bool {
        self.listings.contains_key(directory)
    }

    pub(super) fn into_observed_paths(self) -> ObservedPaths {
        let observe = |(path, file): (&WorkspacePath, &Option<Rc<LocalFile>>)| {
            let observation = match file {
                None => PathObservation::Absent,
                Some(file) if file.file_type.is_dir() && !self.is_listed(path) => {
                    PathObservation::UnlistedDirectory(file.stamp)
                }
                Some(file) => PathObservation::Stamped(file.stamp),
            };
            (local_path(path).to_owned(), observation)
        };
        let files = self.files.iter().filter(|(path, _)| !is_kernel_path(path));
        ObservedPaths(files.map(observe).collect())
    }

    pub(super) fn directory_kind(&mut self, directory: &WorkspacePath) -> DirectoryKind {
        if let Some(kind) = self.kinds.get(directory) {
            return *kind;
        }
        let name = directory.file_name().unwrap_or_default();
        let has = |child| local_path(directory).join(child).exists();
        let kind = if is_version_control_name(name) {
            DirectoryKind::VersionControl
        } else if ENVIRONMENT_MARKERS.into_iter().any(has) {
            // Before caches, because uv puts a `CACHEDIR.TAG` into its environments.
            DirectoryKind::VirtualEnvironment
        } else if is_cache_name(name) || (name.starts_with(b".") && has(CACHE_TAG_NAME)) {
            DirectoryKind::Cache
        } else {
            DirectoryKind::Ordinary
        };
        self.kinds.insert(directory.clone(), kind);
        kind
    }

    /// The innermost directory of this kind that contains `path`.
    pub(super) fn enclosing(
        &mut self,
        path: &WorkspacePath,
        kind: DirectoryKind,
    ) -> Option<WorkspacePath> {
        let mut ancestors = path.ancestors().skip(1);
        ancestors.find(|ancestor| self.directory_kind(ancestor) == kind)
    }

    /// Follows `text` from the directory `base`. Missing components are taken as directories that a
    /// task may create. Returns `None` for text that cannot be a path, for a loop of links, and if
    /// a link leads to a file where a directory is needed.
    pub(super) fn resolve(&mut self, base: &WorkspacePath, text: &[u8]) -> Option<ResolvedPath> {
        let mut resolved = ResolvedPath {
            path: base.clone(),
            file: None,
            detours: Vec::new(),
            link: None,
        };
        let mut pending = Vec::new();
        let mut links = 0;
        push_components(text, &mut resolved.path, &mut pending);
        while let Some(name) = pending.pop() {
            if name == b".." {
                resolved.detours.push(resolved.path.clone());
                resolved.path = resolved.path.parent().unwrap_or_else(WorkspacePath::root);
                continue;
            }
            let child = resolved.path.join(&name).ok()?;
            let file = self.file(&child).filter(|_| !is_kernel_path(&child));
            let Some(EntryKind::Symlink(target)) = file.as_ref().map(|it| &it.entry.kind) else {
                // A link to a file must not open the directory around it, as `LINK/..` would.
                let is_file = file.is_some_and(|it| !it.file_type.is_dir());
                if is_file && links > 0 && !pending.is_empty() {
                    return None;
                }
                resolved.path = child;
                continue;
            };
            links += 1;
            if links > SYMLINKS_MAX {
                return None;
            }
            if pending.is_empty() {
                resolved.link.get_or_insert_with(|| child.clone());
            }
            resolved.detours.push(child);
            push_components(target, &mut resolved.path, &mut pending);
        }
        if !is_kernel_path(&resolved.path) {
            resolved.file = self.file(&resolved.path);
        }
        (!text.is_empty()).then_some(resolved)
    }

    /// The symbolic links on the way to a path, each with what it leads to.
    pub(super) fn links_of(
        &mut self,
        resolved: &ResolvedPath,
    ) -> Vec<(WorkspacePath, WorkspacePath)> {
        let follow = |detour: &WorkspacePath| {
            self.file(detour).filter(|it| it.file_type.is_symlink())?;
            Some((detour.clone(), self.follow(detour)?.path))
        };
        resolved.detours.iter().filter_map(follow).collect()
    }

    /// Follows the symbolic links in `path`. Even one from a workspace may lead through some, since a task
    /// can replace a directory.
    pub(super) fn follow(&mut self, path: &WorkspacePath) -> Option<ResolvedPath> {
        let path = Some(path).filter(|it| !it.is_root())?;
        self.resolve(&WorkspacePath::root(), path.as_bytes())
    }
}

impl LocalFile {
    fn examine(path: &Path) -> Option<Self> {
        let metadata = fs::symlink_metadata(path).ok()?;
        let kind = if metadata.is_dir() {
            EntryKind::Directory(DirectoryListing::Partial)
        } else if metadata.is_symlink() {
            EntryKind::Symlink(fs::read_link(path).ok()?.into_os_string().into_vec().into())
        } else {
            EntryKind::File {
                len: if metadata.is_file() {
                    metadata.len()
                } else {
                    0
                },
                content: FileContent::Placeholder,
            }
        };
        Some(Self {
            entry: entry_with_metadata(kind, &metadata),
            file_type: metadata.file_type(),
            stamp: FileStamp::from(&metadata),
        })
    }

    /// The size in bytes of a regular file, and zero for anything else.
    pub(super) fn len(&self) -> u64 {
        match self.entry.kind {
            EntryKind::File { len, .. } => len,
            EntryKind::Directory(_) | EntryKind::Symlink(_) => 0,
        }
    }

    pub(super) fn is_executable(&self) -> bool {
        self.file_type.is_file() && self.entry.mode & 0o111 != 0
    }
}

impl ResolvedPath {
    pub(super) fn is_file(&self) -> bool {
        self.file.as_ref().is_some_and(|it| it.file_type.is_file())
    }

    pub(super) fn is_directory(&self) -> bool {
        self.file.as_ref().is_some_and(|it| it.file_type.is_dir())
    }

    /// Whether this is a socket, FIFO or device.
    pub(super) fn is_special_file(&self) -> bool {
        self.file.is_some() && !self.is_file() && !self.is_directory()
    }

    pub(super) fn is_fifo(&self) -> bool {
        self.file.as_ref().is_some_and(|it| it.file_type.is_fifo())
    }

    /// The paths that a task needs in order to follow this one, besides their ancestors.
    pub(super) fn route(&self) -> impl Iterator<Item = WorkspacePath> + '_ {
        self.detours.iter().chain([&self.path]).cloned()
    }
}

/// Whether a path was removed, as opposed to being out of the user's reach.
pub(super) fn is_gone(path: &WorkspacePath) -> bool {
    fs::symlink_metadata(local_path(path)).is_err_and(|it| it.kind() == io::ErrorKind::NotFound)
}

/// Whether a process holds a lock that conflicts with a shared or exclusive one. A record lock counts only
/// if it covers the first byte, unlike those that SQLite takes for each transaction.
pub(super) fn is_lock_contended(path: &WorkspacePath, is_exclusive: bool) -> bool {
    let local = local_path(path);
    // Opening a FIFO or a device can block, or have effects.
    let is_lockable = !is_kernel_path(path) && (local.is_file() || local.is_dir());
    let would_block = |attempt| matches!(attempt, Err(fs::TryLockError::WouldBlock));
    let first_byte = Flock {
        length: 1,
        ..Flock::from(match is_exclusive {
            true => FlockType::WriteLock,
            false => FlockType::ReadLock,
        })
    };
    is_lockable
        && fs::File::open(local).is_ok_and(|file| {
            // On NFS, the other tests take a record lock, which this one would find.
            matches!(fcntl_getlk(&file, &first_byte), Ok(Some(_)))
                || would_block(file.try_lock_shared())
                || (is_exclusive && would_block(file.try_lock()))
        })
}

/// Whether the path is in `/dev`, `/proc` or `/sys`.
pub(super) fn is_kernel_path(path: &WorkspacePath) -> bool {
    let first = path.components().next();
    first.is_some_and(|name| KERNEL_DIRECTORIES.contains(&name))
}

/// Reads a whole file like [`open_quietly`].
pub(crate) fn read_quietly(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    open_quietly(path)?.read_to_end(&mut content)?;
    Ok(content)
}

pub(super) fn entry_with_metadata(kind: EntryKind, metadata: &Metadata) -> WorkspaceEntry {
    let nanoseconds = |seconds: i64, fraction| {
        seconds
            .saturating_mul(1_000_000_000)
            .saturating_add(fraction)
    };
    let born = metadata
        .created()
        .ok()
        .and_then(|it| it.duration_since(UNIX_EPOCH).ok());
    WorkspaceEntry {
        kind,
        mode: metadata.mode() & 0o7777,
        modified: FileTime {
            seconds: metadata.mtime(),
            nanoseconds: u32::try_from(metadata.mtime_nsec()).unwrap_or_default(),
        },
        status: Some(InodeStatus {
            accessed_ns: nanoseconds(metadata.atime(), metadata.atime_nsec()),
            changed_ns: nanoseconds(metadata.ctime(), metadata.ctime_nsec()),
            born_ns: born.and_then(|it| it.as_nanos().try_into().ok()),
            link_count: metadata.nlink().try_into().unwrap_or(u32::MAX),
        }),
    }
}

/// The sorted `names` that start with `prefix`.
pub(super) fn names_with_prefix<'a>(names: &'a [Vec<u8>], prefix: &[u8]) -> &'a [Vec<u8>] {
    let rest = &names[names.partition_point(|name| name.as_slice() < prefix)..];
    &rest[..rest.partition_point(|name| name.starts_with(prefix))]
}

/// Makes the components of `text` the next ones to follow from `position`.
fn push_components(text: &[u8], position: &mut WorkspacePath, pending: &mut Vec<Vec<u8>>) {
    if text.starts_with(b"/") {
        *position = WorkspacePath::root();
    }
    let names = text.rsplit(|byte| *byte == b'/');
    let names = names.filter(|name| !matches!(*name, b"" | b"."));
    pending.extend(names.map(<[u8]>::to_vec));
}
