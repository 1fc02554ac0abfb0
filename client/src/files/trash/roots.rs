//! The trash directories of a user.
//!
//! A *root* has one directory for each run. The main root is in the user's state directory. Files on
//! another mount cannot be renamed to it, so they go to `.swarm-trash-UID` in the outermost writable
//! directory of their mount, much as the freedesktop.org trash specification has it. The main root
//! has a symbolic link to each such root.
//!
//! Invariant: only directories with a [trash name](is_trash_name) are ever deleted.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::{Mode, OFlags};
use rustix::process::geteuid;
use swarm_protocol::Hash;
use swarm_protocol::workspace::{TRASH_NAME_PREFIX, is_trash_name};

use super::budget::forget_usage;
use super::log::LOG_NAME;

/// How long a run's files are kept after its last change.
const TRASH_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// The minimum time between two checks for expired runs.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// An empty file in the main root whose time is that of the last such check.
const LAST_EXPIRY_NAME: &str = "last-expiry";
/// The trash holds at most the size of a file system divided by this.
const FILE_SYSTEM_SHARE_DIVISOR: u64 = 10;
/// An empty file whose time is that of the run's last change.
const LAST_USE_NAME: &str = "last-use";
/// The directory of the main root with the links to the others.
const LINKS_DIRECTORY: &str = "other-mounts";
/// Marks the file beside such a link that has the time of the directory in which its root is being created.
const SAVED_TIME_EXTENSION: &str = "time";
const GIT_IGNORE_NAME: &str = ".gitignore";
const OVERWRITE: OFlags = OFlags::WRONLY.union(OFlags::CREATE).union(OFlags::TRUNC);

/// How much one of the user's trash directories holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrashUsage {
    pub directory: PathBuf,
    /// The number of runs that have files or an undo log in it.
    pub runs: u64,
    /// The disk usage of their files.
    pub bytes: u64,
}

/// The directory of one run in one root.
#[derive(Clone, Debug)]
pub(in crate::files) struct RunDirectory {
    pub path: PathBuf,
    pub last_use: SystemTime,
}

/// A subdirectory of a run's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::files) enum TrashSection {
    /// What an undo has taken away.
    Undone,
    /// Originals whose content the swarm has too.
    Sent,
    /// Originals that may exist nowhere else.
    Unsent,
}

/// The space of a file system, in bytes.
pub(in crate::files) struct DiskSpace {
    total: u64,
    pub(in crate::files) available: u64,
}

/// Identifies a mount. Renaming works only within one, even if two show the same file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct MountId(u64, u64);

/// Measures the roots that hold anything. `main_root` is the `trash` in the state directory.
pub fn measure(main_root: &Path) -> Vec<TrashUsage> {
    let usages = all_roots(main_root).into_iter().map(|directory| {
        let runs = list_runs(&directory);
        TrashUsage {
            directory,
            runs: runs.len() as u64,
            bytes: runs.iter().map(RunDirectory::size).sum(),
        }
    });
    usages.filter(|usage| usage.runs > 0).collect()
}

/// Deletes the expired runs, unless that was done within the last day. Returns whether it was due. Failures are
/// ignored, since a later run tries again.
pub(super) fn remove_expired(main_root: &Path) -> bool {
    let marker = main_root.join(LAST_EXPIRY_NAME);
    let last_expiry = fs::metadata(&marker).and_then(|it| it.modified());
    match last_expiry.ok().and_then(|it| it.elapsed().ok()) {
        Some(elapsed) if elapsed < EXPIRY_INTERVAL => return false,
        // A run must have been expired at the previous check too, so that setting the clock, as on a machine
        // without a battery, deletes nothing at once.
        Some(elapsed) => drop(empty(main_root, TRASH_RETENTION + elapsed, false)),
        None => {}
    }
    let _checked_again_by_the_next_run = create_private(main_root).and_then(|()| touch(&marker));
    true
}

/// Deletes the files and undo logs of the runs that were last used at least `age` ago, or with
/// `is_dry_run` only counts them. Returns what each root has lost.
///
/// # Errors
///
/// Returns the first error, after it has tried all runs.
pub fn empty(main_root: &Path, age: Duration, is_dry_run: bool) -> io::Result<Vec<TrashUsage>> {
    let roots = all_roots(main_root);
    // A run's originals on all mounts last as long as its latest change on any.
    let runs = roots.iter().flat_map(|it| list_runs(it));
    let recent = runs.filter(|run| run.last_use.elapsed().unwrap_or_default() < age);
    let recent_names = HashSet::<_>::from_iter(recent.map(|run| run.name().to_owned()));
    let (mut removed, mut result) = (Vec::new(), Ok(()));
    for directory in roots {
        let mut runs = list_runs(&directory);
        runs.retain(|run| !recent_names.contains(run.name()));
        let bytes = runs.iter().map(RunDirectory::size).sum();
        if !is_dry_run {
            for run in &runs {
                result = result.and(run.remove(main_root));
            }
            forget_usage(&directory);
            if directory != main_root && remove_root_if_empty(&directory).is_ok() {
                let _dangling_links_are_harmless = fs::remove_file(link_to(main_root, &directory));
            }
        }
        removed.push(TrashUsage {
            directory,
            runs: runs.len() as u64,
            bytes,
        });
    }
    removed.retain(|usage| usage.runs > 0);
    result.map(|()| removed)
}

/// The runs in a root, oldest first.
pub(in crate::files) fn list_runs(root: &Path) -> Vec<RunDirectory> {
    let entries = fs::read_dir(root).into_iter().flatten().flatten();
    let mut runs: Vec<_> = entries
        .filter(|entry| is_trash_name(entry.file_name().as_bytes()))
        .filter(|entry| entry.file_type().is_ok_and(|it| it.is_dir()))
        .filter_map(|entry| {
            let path = entry.path();
            let marker = fs::metadata(path.join(LAST_USE_NAME));
            let last_use = marker.or_else(|_| entry.metadata()).ok()?.modified().ok()?;
            Some(RunDirectory { path, last_use })
        })
        .collect();
    runs.sort_by_key(|run| run.last_use);
    runs
}

/// Finds or creates the root to which the entries of `directory` can be renamed.
pub(super) fn root_for(main_root: &Path, directory: &Path) -> io::Result<PathBuf> {
    let mount = MountId::of(directory)?;
    create_private(main_root)?;
    let main_root = main_root.canonicalize()?;
    if MountId::of(&main_root)? == mount {
        return Ok(main_root);
    }
    let is_on_mount = |path: &&Path| MountId::of(path).is_ok_and(|it| it == mount);
    let mut candidates: Vec<_> = directory.ancestors().take_while(is_on_mount).collect();
    // The owner of a directory can replace what is in it, so other users' directories are tried last.
    let trusted_owners = [0, geteuid().as_raw()];
    candidates.sort_by_cached_key(|path| {
        fs::metadata(path).is_ok_and(|it| trusted_owners.contains(&it.uid()))
    });
    create_private(&main_root.join(LINKS_DIRECTORY))?;
    let mut result = Err(io::ErrorKind::NotFound.into());
    for parent in candidates.into_iter().rev() {
        result = result.or_else(|_| create_root_in(parent, &main_root));
    }
    let root = result?;
    match std::os::unix::fs::symlink(&root, link_to(&main_root, &root)) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(root),
    }
}

/// Creates a run's directory if it is missing, and notes that it is about to change.
pub(super) fn begin_use(run_directory: &Path) -> io::Result<()> {
    create_private(run_directory)?;
    touch(&run_directory.join(LAST_USE_NAME))
}

fn touch(marker: &Path) -> io::Result<()> {
    open_without_following(marker, OVERWRITE)?.set_times(both_times(SystemTime::now()))
}

/// Some FUSE file systems ignore a request for only the modification time.
fn both_times(time: SystemTime) -> fs::FileTimes {
    fs::FileTimes::new().set_accessed(time).set_modified(time)
}

/// A root may have come with a cloned repository, and have links to the user's files.
pub(super) fn open_without_following(path: &Path, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)?.into())
}

pub(super) fn create_private(directory: &Path) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
}

/// The disk usage of a file, or of a directory with everything in it.
pub(super) fn disk_usage(path: &Path) -> u64 {
    let entries = walkdir::WalkDir::new(path).follow_root_links(false);
    let metadata = entries.into_iter().flatten().flat_map(|it| it.metadata());
    let mut linked_inodes = HashSet::new();
    let files =
        metadata.filter(|it| !it.is_dir() && (it.nlink() == 1 || linked_inodes.insert(it.ino())));
    files.map(|it| it.blocks().saturating_mul(512)).sum()
}

impl RunDirectory {
    /// The same in all roots.
    pub(in crate::files) fn name(&self) -> &OsStr {
        self.path.file_name().unwrap_or_default()
    }

    /// Keeps an undo of the run from starting until the returned log is closed. Fails if one is under way.
    pub(super) fn lock(&self, main_root: &Path) -> io::Result<Option<File>> {
        let path = main_root.join(self.name()).join(LOG_NAME);
        let log = open_without_following(&path, OFlags::RDWR).ok();
        match log.as_ref().map(File::try_lock) {
            Some(Err(TryLockError::WouldBlock)) => {
                Err(io::Error::other("another process is undoing a run"))
            }
            _ => Ok(log),
        }
    }

    fn remove(&self, main_root: &Path) -> io::Result<()> {
        let log = self.lock(main_root)?;
        // NFS cannot remove a directory while one of its files is open.
        remove_tree(&self.path).or_else(|_| {
            drop(log);
            remove_tree(&self.path)
        })
    }

    /// The disk usage of the run's files, without its log.
    fn size(&self) -> u64 {
        TrashSection::usage(&TrashSection::ALL, &self.path)
    }
}

impl TrashSection {
    const ALL: [Self; 3] = [Self::Undone, Self::Sent, Self::Unsent];

    pub(super) const fn directory_name(self) -> &'static str {
        match self {
            Self::Undone => "undone",
            Self::Sent => "sent",
            Self::Unsent => "unsent",
        }
    }

    /// The disk usage of some sections of a run's directory.
    pub(super) fn usage(sections: &[Self], run_directory: &Path) -> u64 {
        let directories = sections
            .iter()
            .map(|it| run_directory.join(it.directory_name()));
        directories.map(|it| disk_usage(&it)).sum()
    }
}

impl DiskSpace {
    pub(in crate::files) fn of(path: &Path) -> io::Result<Self> {
        let statistics = rustix::fs::statvfs(path)?;
        let to_bytes = |blocks: u64| blocks.saturating_mul(statistics.f_frsize);
        Ok(match statistics.f_blocks {
            // Some file systems do not know their size.
            0 => Self {
                total: u64::MAX,
                available: u64::MAX,
            },
            blocks => Self {
                total: to_bytes(blocks),
                available: to_bytes(statistics.f_bavail),
            },
        })
    }

    /// How much the trash may hold: a share of the file system, and no more than is free there once `freed_bytes`
    /// have been deleted.
    pub(super) fn trash_limit(&self, freed_bytes: u64) -> u64 {
        let available = self.available.saturating_add(freed_bytes);
        available.min(self.total / FILE_SYSTEM_SHARE_DIVISOR)
    }
}

impl MountId {
    pub(super) fn of(directory: &Path) -> io::Result<Self> {
        Ok(Self(
            fs::metadata(directory)?.dev(),
            mount_number(directory),
        ))
    }
}

/// Zero before Linux 5.8, where only the device tells mounts apart.
#[cfg(target_os = "linux")]
fn mount_number(directory: &Path) -> u64 {
    use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

    let status = statx(CWD, directory, AtFlags::empty(), StatxFlags::MNT_ID);
    status.map_or(0, |status| status.stx_mnt_id)
}

#[cfg(not(target_os = "linux"))]
const fn mount_number(_directory: &Path) -> u64 {
    0
}

pub(super) fn all_roots(main_root: &Path) -> Vec<PathBuf> {
    let links = fs::read_dir(main_root.join(LINKS_DIRECTORY));
    let links = links.into_iter().flatten().flatten();
    let others = links.flat_map(|link| fs::read_link(link.path()));
    let others = others.filter(|root| check_root(root).is_ok());
    [main_root.to_owned()].into_iter().chain(others).collect()
}

/// A root around `directory` that has runs, but is unknown to the `main_root`.
pub(in crate::files) fn find_orphaned_root(main_root: &Path, directory: &Path) -> Option<PathBuf> {
    let known_roots = all_roots(main_root);
    let mut roots = directory.ancestors().map(root_in);
    roots.find(|root| !known_roots.contains(root) && !list_runs(root).is_empty())
}

fn root_in(parent: &Path) -> PathBuf {
    parent.join(format!(".{TRASH_NAME_PREFIX}{}", geteuid().as_raw()))
}

fn link_to(main_root: &Path, root: &Path) -> PathBuf {
    let name = Hash::of(root.as_os_str().as_bytes()).to_hex();
    main_root.join(LINKS_DIRECTORY).join(&name[..16])
}

fn remove_root_if_empty(root: &Path) -> io::Result<()> {
    if list_runs(root).is_empty() {
        let _usually_present = fs::remove_file(root.join(GIT_IGNORE_NAME));
    }
    fs::remove_dir(root)
}

fn create_root_in(parent: &Path, main_root: &Path) -> io::Result<PathBuf> {
    let root = root_in(parent);
    // The trash is no change to the user's directory, even if the process is killed after creating it.
    let saved_time = link_to(main_root, &root).with_extension(SAVED_TIME_EXTENSION);
    let mut modified = fs::metadata(parent)?.modified()?;
    let existing = fs::symlink_metadata(&root).and_then(|it| it.modified());
    let must_restore_time = match (existing, fs::metadata(&saved_time)) {
        (Err(_), _) => {
            rustix::fs::access(parent, rustix::fs::Access::WRITE_OK)?;
            let _needs_disk_space =
                File::create(&saved_time).and_then(|it| it.set_modified(modified));
            create_private(&root)?;
            true
        }
        (Ok(created), Ok(saved)) if modified <= created => {
            modified = saved.modified()?;
            true
        }
        (Ok(_), _) => false,
    };
    if must_restore_time {
        let _needs_ownership = File::open(parent).and_then(|it| it.set_times(both_times(modified)));
    }
    let _usually_absent = fs::remove_file(saved_time);
    check_root(&root)?;
    rustix::fs::access(&root, rustix::fs::Access::WRITE_OK)?;
    // In a container, the mount is often a repository. The disk may have been full the last time.
    let ignore_file = root.join(GIT_IGNORE_NAME);
    if !ignore_file.symlink_metadata().is_ok_and(|it| it.len() > 0) {
        let _needs_disk_space =
            open_without_following(&ignore_file, OVERWRITE).and_then(|mut it| it.write_all(b"*\n"));
    }
    Ok(root)
}

/// Refuses a root that another user has planted in a shared directory, or can write to. One whose mode a
/// recursive `chmod` has changed is made private again.
fn check_root(root: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(root)?;
    let is_writable_by_others = |metadata: &fs::Metadata| metadata.mode() & 0o022 != 0;
    let is_own = metadata.is_dir() && metadata.uid() == geteuid().as_raw();
    if is_own && is_writable_by_others(&metadata) {
        let _may_be_ignored = fs::set_permissions(root, fs::Permissions::from_mode(0o700));
    }
    let metadata = fs::symlink_metadata(root)?;
    let is_private = is_own && !is_writable_by_others(&metadata);
    // Some file systems give all files the same owner or mode, which a new private file then has too.
    let is_like_own_file = || {
        let own = tempfile::tempfile_in(root).and_then(|it| it.metadata());
        own.is_ok_and(|own| {
            own.uid() == metadata.uid()
                && (is_writable_by_others(&own) || !is_writable_by_others(&metadata))
        })
    };
    match metadata.is_dir() && (is_private || is_like_own_file()) {
        true => Ok(()),
        false => Err(io::Error::other(
            "another user controls the trash directory",
        )),
    }
}

/// Fails if a directory below `path` is a mount point, whose files are not the trash's to delete.
pub(in crate::files) fn check_has_no_mount(path: &Path) -> io::Result<()> {
    let entries = walkdir::WalkDir::new(path)
        .follow_root_links(false)
        .min_depth(1)
        .into_iter()
        .flatten();
    let mut directories = entries.filter(|it| it.file_type().is_dir());
    match directories.find(|it| is_mount_point(it.path())) {
        Some(mount) => Err(io::Error::other(format!(
            "`{}` is a mount point",
            mount.path().display()
        ))),
        None => Ok(()),
    }
}

pub(in crate::files) fn is_mount_point(directory: &Path) -> bool {
    let mounts = [directory, directory.parent().unwrap_or(directory)].map(MountId::of);
    matches!(mounts, [Ok(inner), Ok(outer)] if inner != outer)
}

/// Like [`fs::remove_dir_all`], but also for caches with read-only directories, such as Go's.
pub(super) fn remove_tree(path: &Path) -> io::Result<()> {
    check_has_no_mount(path)?;
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            let entries = walkdir::WalkDir::new(path).follow_root_links(false);
            for directory in entries
                .into_iter()
                .flatten()
                .filter(|it| it.file_type().is_dir())
            {
                fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o700))?;
            }
            check_has_no_mount(path)?;
            fs::remove_dir_all(path)
        }
        result => result,
    }
}
