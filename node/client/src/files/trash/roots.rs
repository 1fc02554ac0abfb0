//! The trash directories of a user.
//!
//! A *root* has one directory for each run. The main root is in the user's state directory. Files on
//! another mount cannot be renamed to it, so they go to `.swarm-trash-UID` in the outermost writable
//! directory of their mount, much as the freedesktop.org trash specification has it. The main root
//! has a symbolic link to each such root.
//!
//! Invariant: only directories with a [trash name](is_trash_name) are ever deleted.

use std::collections::{HashMap, HashSet};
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

use super::log::LOG_NAME;
use crate::files::tree::{FileTree, to_workspace_path};

/// How long a run's files are kept after its last change.
const TRASH_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// The minimum time between two checks for expired runs.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// An empty file in the main root whose time is that of the last such check.
const LAST_EXPIRY_NAME: &str = "last-expiry";
/// The trash holds at most the size of a file system divided by this.
const FILE_SYSTEM_SHARE_DIVISOR: u64 = 10;
/// The subdirectory of a run's directory for files whose content the swarm has too.
pub(super) const SENT_DIRECTORY: &str = "sent";
/// The subdirectory for files that may exist nowhere else.
pub(super) const UNSENT_DIRECTORY: &str = "unsent";
/// The subdirectory for what an undo has taken away, which running the job again would bring back.
pub(in crate::files) const UNDONE_DIRECTORY: &str = "undone";
/// The subdirectory for the temporary links to files that are being moved, which may be their only
/// names. It is neither counted nor evicted.
pub(in crate::files) const MOVING_DIRECTORY: &str = "moving";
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

/// The files of a run that are evicted together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::files) enum TrashSection {
    Undone,
    Originals,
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

/// Deletes the runs that have reached the [`expiry_age`]. Failures are ignored, since a later run tries again.
pub(super) fn remove_expired(main_root: &Path) {
    if let Some(age) = expiry_age(main_root) {
        let _ = empty(main_root, age, false);
    }
    if time_since_expiry(main_root).is_none_or(|it| it >= EXPIRY_INTERVAL) {
        let marker = open_without_following(&main_root.join(LAST_EXPIRY_NAME), OVERWRITE);
        let _ = marker.and_then(|it| it.set_times(both_times(SystemTime::now())));
    }
}

/// The age at which a run is due for deletion now, if any is. It must have been expired at the previous
/// check too, so that setting the clock, as on a machine without a battery, deletes nothing at once.
pub(super) fn expiry_age(main_root: &Path) -> Option<Duration> {
    let elapsed = time_since_expiry(main_root).filter(|it| *it >= EXPIRY_INTERVAL)?;
    Some(TRASH_RETENTION.saturating_add(elapsed))
}

fn time_since_expiry(main_root: &Path) -> Option<Duration> {
    let marker = fs::metadata(main_root.join(LAST_EXPIRY_NAME)).ok()?;
    marker.modified().ok()?.elapsed().ok()
}

/// Deletes the files and undo logs of the runs that were last used at least `age` ago, or with
/// `is_dry_run` only counts them. Returns what each root has lost.
///
/// # Errors
///
/// Returns the first error, after it has tried all runs. It is one if a run is kept because it has the
/// only name of a file that was being moved.
pub fn empty(main_root: &Path, age: Duration, is_dry_run: bool) -> io::Result<Vec<TrashUsage>> {
    let mut removed = Vec::new();
    let roots = all_roots(main_root);
    let is_old = |run: &RunDirectory| run.last_use.elapsed().unwrap_or_default() >= age;
    // A run's originals on all mounts last as long as its latest change on any.
    let recent_runs = roots.iter().flat_map(|it| list_runs(it));
    let recent_names: HashSet<_> = recent_runs
        .filter(|run| !is_old(run))
        .filter_map(|run| run.path.file_name().map(ToOwned::to_owned))
        .collect();
    let expired_runs = |root: &PathBuf| {
        let mut runs = list_runs(root);
        runs.retain(|run| {
            is_old(run)
                && !run
                    .path
                    .file_name()
                    .is_some_and(|it| recent_names.contains(it))
        });
        runs
    };
    let interrupted = Vec::from_iter(
        roots
            .iter()
            .flat_map(expired_runs)
            .filter(|run| run.has_stranded_file(&roots)),
    );
    let mut result = interrupted
        .first()
        .map_or(Ok(()), |run| Err(run.stranded_file_error()));
    for directory in roots {
        let mut runs = expired_runs(&directory);
        runs.retain(|run| {
            interrupted
                .iter()
                .all(|it| it.path.file_name() != run.path.file_name())
        });
        if runs.is_empty() {
            continue;
        }
        let bytes = runs.iter().map(RunDirectory::size).sum();
        for run in runs.iter().filter(|_| !is_dry_run) {
            result = result.and(run.remove_unless_locked(main_root));
        }
        if !is_dry_run && directory != main_root && remove_root_if_empty(&directory).is_ok() {
            let _dangling_links_are_harmless = fs::remove_file(link_to(main_root, &directory));
        }
        removed.push(TrashUsage {
            directory,
            runs: runs.len() as u64,
            bytes,
        });
    }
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
    forget_sizes(run_directory);
    let marker = open_without_following(&run_directory.join(LAST_USE_NAME), OVERWRITE)?;
    marker.set_times(both_times(SystemTime::now()))
}

/// Deletes the cached sizes of a run's directory, whose files change.
pub(super) fn forget_sizes(run_directory: &Path) {
    for section in TrashSection::IN_EVICTION_ORDER {
        let _usually_absent = fs::remove_file(run_directory.join(section.size_file_name()));
    }
}

/// Some FUSE file systems ignore a request for only the modification time.
fn both_times(time: SystemTime) -> fs::FileTimes {
    fs::FileTimes::new().set_accessed(time).set_modified(time)
}

/// A root may have come with a cloned repository, and have links to the user's files.
fn open_without_following(path: &Path, flags: OFlags) -> io::Result<File> {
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
    let mut linked_inodes = std::collections::HashSet::new();
    let files =
        metadata.filter(|it| !it.is_dir() && (it.nlink() == 1 || linked_inodes.insert(it.ino())));
    files.map(|it| it.blocks().saturating_mul(512)).sum()
}

impl RunDirectory {
    /// Whether a file in [`MOVING_DIRECTORY`] may have no name outside the `roots`.
    fn has_stranded_file(&self, roots: &[PathBuf]) -> bool {
        let directory = self.path.join(MOVING_DIRECTORY).canonicalize();
        let entries = match directory.and_then(fs::read_dir) {
            Ok(entries) => entries,
            Err(error) => return error.kind() != io::ErrorKind::NotFound,
        };
        let mut tree = FileTree::default();
        let count_links = |entry: io::Result<fs::DirEntry>| {
            let entry = entry.ok()?;
            let file = entry.metadata().ok()?;
            let count = tree.link_count(&to_workspace_path(&entry.path()).ok()?)?;
            (count > 1).then_some(((file.dev(), file.ino()), count))
        };
        let Some(mut other_names) = entries.map(count_links).collect::<Option<HashMap<_, _>>>()
        else {
            return true;
        };
        let mut trashed = roots
            .iter()
            .flat_map(walkdir::WalkDir::new)
            .flatten()
            .flat_map(|it| it.metadata());
        !other_names.is_empty()
            && trashed.any(|file| {
                other_names
                    .get_mut(&(file.dev(), file.ino()))
                    .is_some_and(|count| {
                        *count = count.saturating_sub(1);
                        *count == 0
                    })
            })
    }

    fn stranded_file_error(&self) -> io::Error {
        let directory = self.path.join(MOVING_DIRECTORY);
        io::Error::other(format!(
            "`{}` has files that an interrupted command was moving; repeat `swarm undo`, or move them away",
            directory.display()
        ))
    }

    /// Keeps an undo of the run from starting until the returned log is closed. Fails if one is under way.
    pub(super) fn lock(&self, main_root: &Path) -> io::Result<Option<File>> {
        let name = self.path.file_name().unwrap_or_default();
        let log = open_without_following(&main_root.join(name).join(LOG_NAME), OFlags::RDWR);
        if matches!(
            log.as_ref().map(File::try_lock),
            Ok(Err(TryLockError::WouldBlock))
        ) {
            return Err(io::Error::other("another process is undoing a run"));
        }
        Ok(log.ok())
    }

    /// An undo may strand a file at any moment.
    fn remove_unless_locked(&self, main_root: &Path) -> io::Result<()> {
        let log = self.lock(main_root)?;
        let roots = all_roots(main_root);
        let name = self.path.file_name().unwrap_or_default();
        for root in &roots {
            let run = Self {
                path: root.join(name),
                last_use: self.last_use,
            };
            if run.has_stranded_file(&roots) {
                return Err(run.stranded_file_error());
            }
        }
        // NFS cannot remove a directory while one of its files is open.
        remove_tree(&self.path).or_else(|_| {
            drop(log);
            remove_tree(&self.path)
        })
    }

    /// The disk usage of the run's files, without its log.
    fn size(&self) -> u64 {
        let sizes = TrashSection::IN_EVICTION_ORDER.map(|it| self.section_size(it));
        sizes.iter().sum()
    }

    pub(super) fn section_size(&self, section: TrashSection) -> u64 {
        let cache = self.path.join(section.size_file_name());
        let cached = open_without_following(&cache, OFlags::RDONLY).and_then(io::read_to_string);
        let cached = cached.ok();
        cached.and_then(|it| it.parse().ok()).unwrap_or_else(|| {
            let directories = section.subdirectories().iter();
            let size: u64 = directories.map(|it| disk_usage(&self.path.join(it))).sum();
            // An empty section needs no scan, and its cache would take up a block.
            if size > 0 {
                let file = open_without_following(&cache, OVERWRITE);
                let _scanned_again_next_time = file.and_then(|mut it| write!(it, "{size}"));
            }
            size
        })
    }

    /// Deletes files of the run. Its log stays, so that an undo can say what is missing.
    pub(super) fn evict(&self, subdirectories: &[&str]) {
        for name in subdirectories {
            let _retried_by_the_next_run = remove_tree(&self.path.join(name));
        }
        forget_sizes(&self.path);
    }
}

impl TrashSection {
    pub(super) const IN_EVICTION_ORDER: [Self; 2] = [Self::Undone, Self::Originals];

    pub(super) const fn subdirectories(self) -> &'static [&'static str] {
        match self {
            Self::Undone => &[UNDONE_DIRECTORY],
            Self::Originals => &[SENT_DIRECTORY, UNSENT_DIRECTORY],
        }
    }

    pub(super) const fn eviction_marker_name(self) -> &'static str {
        match self {
            Self::Undone => "evicted-undone",
            Self::Originals => "evicted",
        }
    }

    /// The file with the section's disk usage in bytes, which spares a scan.
    const fn size_file_name(self) -> &'static str {
        match self {
            Self::Undone => "size-undone",
            Self::Originals => "size",
        }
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

    /// How much the trash may hold: a share of the file system, and no more than is still free there.
    pub(super) fn trash_limit(&self) -> u64 {
        self.trash_limit_after_freeing(0)
    }

    pub(super) fn trash_limit_after_freeing(&self, bytes: u64) -> u64 {
        let available = self.available.saturating_add(bytes);
        available.min(self.trash_share())
    }

    /// How much the trash may hold however much is free.
    pub(super) const fn trash_share(&self) -> u64 {
        self.total / FILE_SYSTEM_SHARE_DIVISOR
    }
}

impl MountId {
    pub(super) const fn device(self) -> u64 {
        self.0
    }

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

/// The directory of a run in a root around `directory` that has moved since it was created, together with
/// its parent. The paths in the run's log do not lead there.
pub(in crate::files) fn find_displaced_run(
    main_root: &Path,
    run_name: &OsStr,
    directory: &Path,
) -> Option<PathBuf> {
    let known_roots = all_roots(main_root);
    let roots = directory.ancestors().map(root_in);
    roots
        .filter(|root| !known_roots.contains(root))
        .map(|root| root.join(run_name))
        .find(|run| run.is_dir())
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
    let is_private = is_own
        && (metadata.mode() & 0o077 == 0
            || make_private(root).is_ok()
            || !is_writable_by_others(&metadata));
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

/// Closes one of the user's roots to others, unless they have put something among its runs or their sections.
fn make_private(root: &Path) -> io::Result<()> {
    let directory = open_without_following(root, OFlags::RDONLY | OFlags::DIRECTORY)?;
    let former = directory.metadata()?.permissions();
    directory.set_permissions(fs::Permissions::from_mode(0o700))?;
    let is_own = |entry: walkdir::Result<walkdir::DirEntry>| {
        let metadata = entry.and_then(|it| it.metadata());
        metadata.is_ok_and(|it| it.uid() == geteuid().as_raw())
    };
    let mut entries = walkdir::WalkDir::new(root).max_depth(2).into_iter();
    // Some file systems ignore modes.
    if directory.metadata()?.mode() & 0o077 == 0 && entries.all(is_own) {
        return Ok(());
    }
    directory.set_permissions(former)?;
    Err(io::ErrorKind::PermissionDenied.into())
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
fn remove_tree(path: &Path) -> io::Result<()> {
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
