//! Makes a run reversible: logs each change to the user's files, and keeps the originals.
//!
//! Invariants:
//! - A change is logged before it is made, so a killed process leaves none that is unknown.
//! - An original is kept by a rename or a hard link on its own mount. Only one that is overwritten
//!   in place, has other hard links, lives on as a backup, or is on another disk of a pool, is copied.
//! - Older runs give way to newer ones, and all give way to the user's need for disk space.
//!
//! See also: `roots` has the directories, `budget` their limit, and `files::undo` reads the log.

pub(super) mod budget;
pub(super) mod log;
pub(super) mod neighbors;
pub(super) mod roots;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_api::display::format_bytes;
use swarm_protocol::workspace::{TRASH_NAME_PREFIX, WorkspacePath};
use swarm_protocol::{Hash, codec};
use swarm_workspace::selector::{FileSelector, IGNORE_FILE_NAME, is_ignore_file, is_reserved_name};
use walkdir::WalkDir;

use self::budget::{Eviction, TrashBudget};
pub use self::log::DeliveredJob;
use self::log::{
    DeliveryRecord, DirectoryState, LogEntry, LoggedInput, RecordedChange, TaskResultId, UndoLog,
    UndoRecord,
};
use self::neighbors::NeighborStamps;
use self::roots::{
    DiskSpace, MountId, RunDirectory, SENT_DIRECTORY, UNDONE_DIRECTORY, UNSENT_DIRECTORY,
};
pub use self::roots::{TrashUsage, empty, measure};
use super::apply::with_suffix;
use super::tree::{FileStatus, FileTree, as_std_path, to_workspace_path};

/// The trash of a run that has several deliveries, such as the jobs of one Python process.
pub type SharedTrash = Arc<Mutex<RunTrash>>;

/// The undo log and the kept originals of one run. Nothing is created before the first change.
#[derive(Debug)]
pub struct RunTrash {
    main_root: PathBuf,
    /// The name of the run's directory in each root.
    name: String,
    keeps_originals: bool,
    /// Whether the run consists of the jobs that one process receives, rather than of one job.
    is_for_process: bool,
    log: Option<UndoLog>,
    has_lost_log: bool,
    /// The delivery to which the following changes belong, unless the log has it already.
    unlogged_delivery: Option<DeliveryRecord>,
    /// The destinations that are logged with the next record.
    unlogged_destinations: Vec<CreatedDirectories>,
    logged_deliveries: HashSet<(String, WorkspacePath)>,
    logged_directories: HashSet<WorkspacePath>,
    /// Whether the log has changed in this batch.
    has_unsynced_records: bool,
    /// The mounts of the directories that this batch has kept files from.
    mounts: HashMap<WorkspacePath, MountId>,
    /// The result of [`find_related_ignore_files`] for each directory whose rules this batch has changed.
    related_ignore_files: HashMap<WorkspacePath, Vec<(WorkspacePath, Hash)>>,
    open_roots: Vec<OpenRoot>,
    /// For the device of each open root.
    budgets: HashMap<u64, TrashBudget>,
    /// The devices and inodes of the files with several names that the budgets count already.
    counted_inodes: HashSet<(u64, u64)>,
    /// The bytes that have been [reserved](Self::reserve) in this batch and not yet used, by task and device.
    reservations: HashMap<(TaskResultId, u64), u64>,
}

/// The directories that are created for a destination, before its run has a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CreatedDirectories {
    /// The directory around them, as it was before.
    parent: Option<DirectoryState>,
    /// The outermost one is first.
    paths: Vec<WorkspacePath>,
}

impl CreatedDirectories {
    /// Returns `None` if the `destination` exists. No link may be on its path.
    pub(super) fn before_creating(destination: &WorkspacePath) -> Option<Self> {
        let is_missing = |path: &WorkspacePath| as_std_path(path).symlink_metadata().is_err();
        let mut paths = Vec::from_iter(destination.ancestors().take_while(is_missing));
        paths.reverse();
        let parent = paths.first()?.parent()?;
        let parent = examine_directory(&mut FileTree::default(), &parent);
        Some(Self {
            parent: parent.ok().flatten(),
            paths,
        })
    }
}

/// A root that the run has found or created.
#[derive(Debug)]
struct OpenRoot {
    mount: MountId,
    path: PathBuf,
    /// Whether the run's directories have been prepared in this batch.
    is_in_use: bool,
}

/// Why a file goes to the trash.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TrashPurpose {
    /// An original whose content the swarm has.
    SentOriginal,
    /// An original that may exist nowhere else.
    UnsentOriginal,
    /// An undo has to put the file somewhere, so the limits do not apply.
    Undo,
    /// A temporary link to an original that an undo moves back. It needs no space.
    MovedOriginal,
}

/// Why a file has no place in the trash.
#[derive(Debug, thiserror::Error)]
pub(super) enum KeepError {
    #[error("it has been edited since it was copied to the trash")]
    Edited,
    #[error("the trash is turned off")]
    Disabled,
    #[error(
        "the trash is limited to {} here: a tenth of the disk, and at most its free space",
        format_bytes(*.0)
    )]
    NoRoom(u64),
    #[error("the trash is unusable: {0}")]
    Io(#[from] io::Error),
    /// The file cannot leave its directory.
    #[error(transparent)]
    Remove(io::Error),
}

impl KeepError {
    /// Keeps the kind of the cause, which tells a full disk from other failures.
    pub(super) fn into_io(self) -> io::Error {
        match &self {
            Self::Io(cause) | Self::Remove(cause) => io::Error::new(cause.kind(), self),
            _ => io::Error::other(self),
        }
    }
}

impl RunTrash {
    /// Returns the trash of the run that `run_id` identifies, in hexadecimal digits. Unless it
    /// `keeps_originals`, changes are only logged.
    pub fn shared(main_root: PathBuf, run_id: &str, keeps_originals: bool) -> SharedTrash {
        Arc::new(Mutex::new(Self::for_run(
            main_root,
            run_id,
            keeps_originals,
        )))
    }

    /// Like [`Self::shared`], for a single delivery.
    pub(super) fn for_run(main_root: PathBuf, run_id: &str, keeps_originals: bool) -> Self {
        let name = format!("{TRASH_NAME_PREFIX}{}", &run_id[..run_id.len().min(16)]);
        Self::new(main_root, name, keeps_originals)
    }

    /// Returns the trash for all calls that a process receives, through any of its helpers.
    pub(crate) fn shared_by_process(main_root: PathBuf, process_id: &str) -> SharedTrash {
        let trash = Self::shared(main_root, &Hash::of(process_id.as_bytes()).to_hex(), true);
        trash.lock().is_for_process = true;
        trash
    }

    /// Returns the trash of another run if that has delivered last from `journal`. An undo can follow
    /// a task's moves only if they are all in one log.
    pub(super) fn find_interrupted_run(&self, journal: &WorkspacePath) -> Option<SharedTrash> {
        let with_start = |run: RunDirectory| {
            let (_, entries) = UndoLog::open(&run.path).ok()?;
            let mut deliveries = entries.iter().filter_map(LogEntry::delivery);
            Some((
                deliveries.rfind(|it| it.journal == *journal)?.started_at,
                run,
            ))
        };
        let runs = roots::list_runs(&self.main_root).into_iter();
        let (_, latest) = runs
            .filter_map(with_start)
            .max_by_key(|(started_at, _)| *started_at)?;
        let name = latest.path.file_name()?.to_str()?.to_owned();
        (name != self.name).then(|| {
            let trash = Self::new(self.main_root.clone(), name, self.keeps_originals);
            Arc::new(Mutex::new(trash))
        })
    }

    pub(super) fn new(main_root: PathBuf, name: String, keeps_originals: bool) -> Self {
        Self {
            main_root,
            name,
            keeps_originals,
            is_for_process: false,
            log: None,
            has_lost_log: false,
            unlogged_delivery: None,
            unlogged_destinations: Vec::new(),
            logged_deliveries: HashSet::new(),
            logged_directories: HashSet::new(),
            has_unsynced_records: false,
            mounts: HashMap::new(),
            related_ignore_files: HashMap::new(),
            open_roots: Vec::new(),
            budgets: HashMap::new(),
            counted_inodes: HashSet::new(),
            reservations: HashMap::new(),
        }
    }

    pub(crate) fn main_root(&self) -> &Path {
        &self.main_root
    }

    /// Whether the log of a job's earlier deliveries is gone, or has expired and is about to be deleted.
    /// Each process that receives calls starts a log of its own, so it cannot tell.
    pub(super) fn lacks_earlier_log(&self) -> bool {
        let expiry_age = roots::expiry_age(&self.main_root).unwrap_or(Duration::MAX);
        let is_live_log = |run: &RunDirectory| {
            run.path.ends_with(&self.name)
                && run.last_use.elapsed().unwrap_or_default() < expiry_age
        };
        !self.is_for_process && !roots::list_runs(&self.main_root).iter().any(is_live_log)
    }

    /// See [`budget::enforce_limits`].
    pub(super) fn enforce_limits(&self) -> Vec<Eviction> {
        budget::enforce_limits(&self.main_root, &self.name)
    }

    /// How many names each file with several hard links has in the trash of other runs, by device
    /// and inode.
    pub(super) fn count_links_of_other_runs(&self) -> HashMap<(u64, u64), u64> {
        let roots = roots::all_roots(&self.main_root);
        let runs = roots.iter().flat_map(|root| roots::list_runs(root));
        let entries = runs
            .filter(|run| !run.path.ends_with(&self.name))
            .flat_map(|run| WalkDir::new(run.path));
        let mut counts = HashMap::new();
        for metadata in entries.flatten().flat_map(|entry| entry.metadata()) {
            if !metadata.is_dir() && metadata.nlink() > 1 {
                *counts.entry((metadata.dev(), metadata.ino())).or_default() += 1;
            }
        }
        counts
    }

    /// Has the run measured anew, since an undo takes its originals away.
    pub(super) fn forget_sizes(&self) {
        for root in roots::all_roots(&self.main_root) {
            roots::forget_sizes(&root.join(&self.name));
        }
    }

    /// The run's subdirectory with this `name` in each root in which it has files.
    pub(super) fn directories(&self, name: &str) -> impl Iterator<Item = PathBuf> {
        roots::all_roots(&self.main_root)
            .into_iter()
            .map(move |root| root.join(&self.name).join(name))
            .filter(|it| {
                it.read_dir()
                    .is_ok_and(|mut entries| entries.next().is_some())
            })
    }

    /// Starts a series of changes. Since the last one, the trash may have been emptied.
    pub(super) fn begin_batch(&mut self, delivery: &DeliveryRecord) {
        if self.log.take_if(|log| log.is_deleted()).is_some() {
            self.has_lost_log = true;
            self.logged_deliveries.clear();
            self.logged_directories.clear();
            self.open_roots.clear();
            self.budgets.clear();
            self.counted_inodes.clear();
        }
        // A Python program goes on after an undo.
        if self
            .log
            .take_if(|log| log.is_last_change_undone())
            .is_some()
        {
            self.logged_deliveries.clear();
            self.logged_directories.clear();
            self.budgets.clear();
            self.counted_inodes.clear();
        }
        let key = (delivery.job.full_id.clone(), delivery.journal.clone());
        self.unlogged_delivery = (!self.logged_deliveries.contains(&key)).then(|| DeliveryRecord {
            follows_deleted_log: delivery.follows_deleted_log || self.has_lost_log,
            ..delivery.clone()
        });
        self.related_ignore_files.clear();
        self.mounts.clear();
        self.reservations.clear();
        self.budgets.retain(|_, budget| !budget.is_stale());
        self.budgets.values_mut().for_each(TrashBudget::begin_batch);
        self.open_roots.retain_mut(|root| {
            root.is_in_use = false;
            self.budgets.contains_key(&root.mount.device())
        });
    }

    /// The sections of other runs that have been deleted since the last call.
    pub(super) fn take_evicted(&mut self) -> Vec<Eviction> {
        self.budgets
            .values_mut()
            .flat_map(|it| std::mem::take(&mut it.evicted))
            .collect()
    }

    /// Brings the trash within its limits, and makes the records of the batch durable.
    pub(super) fn end_batch(&mut self) -> io::Result<()> {
        self.reservations.clear();
        self.budgets.values_mut().for_each(TrashBudget::end_batch);
        match (
            &mut self.log,
            std::mem::take(&mut self.has_unsynced_records),
        ) {
            (Some(log), true) => {
                let time = FileStatus::from_stat(&rustix::fs::fstat(&log.file)?).modified;
                let appended = log.append(&UndoRecord::BatchEnd(time));
                log.file.sync_data().and(appended)
            }
            _ => Ok(()),
        }
    }

    /// Makes the records so far durable, ahead of the end of the batch.
    pub(super) fn sync_log(&self) -> io::Result<()> {
        self.log.as_ref().map_or(Ok(()), |log| log.file.sync_data())
    }

    /// Logs a directory before the run first changes its time.
    pub(super) fn log_directory(
        &mut self,
        tree: &mut FileTree,
        path: &WorkspacePath,
    ) -> io::Result<()> {
        if self.logged_directories.contains(path) {
            return Ok(());
        }
        if let Some(state) = examine_directory(tree, path)? {
            self.append(&UndoRecord::Directory(state))?;
        }
        self.logged_directories.insert(path.clone());
        Ok(())
    }

    /// Makes a destination that was created in advance a change of the run, if that has any other.
    pub(super) fn adopt_destination(&mut self, created: CreatedDirectories) {
        self.unlogged_destinations.push(created);
    }

    /// Logs a change that is about to be made.
    pub(super) fn log_change(
        &mut self,
        tree: &mut FileTree,
        task: TaskResultId,
        path: &WorkspacePath,
        change: RecordedChange,
    ) -> io::Result<()> {
        let parent = path.parent();
        let changed_directories = match &change {
            RecordedChange::Metadata { old, .. } => {
                [old.is_directory().then(|| path.clone()), None]
            }
            RecordedChange::Appended { .. }
            | RecordedChange::Overwritten { .. }
            | RecordedChange::Journaled(_)
            | RecordedChange::RemovedShared
            | RecordedChange::ChangedShared => [None, None],
            RecordedChange::RemovedDirectory { .. } => [parent, Some(path.clone())],
            RecordedChange::MovedDirectory { from, .. } => [parent, from.parent()],
            _ => [parent, None],
        };
        for directory in changed_directories.iter().flatten() {
            self.log_directory(tree, directory)?;
        }
        let related_ignore_files = match path.parent().filter(|_| is_ignore_file(path)) {
            Some(directory) => self
                .related_ignore_files
                .entry(directory)
                .or_insert_with_key(find_related_ignore_files)
                .clone(),
            None => Vec::new(),
        };
        self.append(&UndoRecord::Change {
            related_ignore_files,
            neighbors: NeighborStamps::of(path),
            task,
            path: path.clone(),
            change: Box::new(change),
        })
    }

    /// Notes that the change which has just been logged has failed.
    pub(super) fn withdraw_last_change(&mut self, task: TaskResultId) -> io::Result<()> {
        self.log
            .as_mut()
            .map_or(Ok(()), |log| log.withdraw_last_change(task))
    }

    /// Logs what a task's files were made from.
    pub(super) fn log_inputs(
        &mut self,
        task: TaskResultId,
        inputs: Vec<LoggedInput>,
    ) -> io::Result<()> {
        self.append(&UndoRecord::Inputs { task, inputs })
    }

    /// Logs the state in which an append or an overwrite has left a file.
    pub(super) fn log_written(
        &mut self,
        path: &WorkspacePath,
        status: FileStatus,
    ) -> io::Result<()> {
        let path = path.clone();
        self.append(&UndoRecord::Written { path, status })
    }

    /// Admits the file at `path`, and returns its future path in the trash. That is the same
    /// whenever the same task changes the same file, so a repeated step finds it.
    pub(super) fn allot(
        &mut self,
        task: TaskResultId,
        path: &WorkspacePath,
        status: &FileStatus,
        purpose: TrashPurpose,
    ) -> Result<WorkspacePath, KeepError> {
        if !self.keeps_originals {
            return Err(KeepError::Disabled);
        }
        let name = self.name.clone();
        let (root, _) = self.open_root(&path.parent().unwrap_or_else(WorkspacePath::root))?;
        let device = root.mount.device();
        let run_directory = root.path.join(name);
        if !root.is_in_use {
            roots::begin_use(&run_directory)?;
            root.is_in_use = true;
        }
        let is_from_undo = matches!(purpose, TrashPurpose::Undo | TrashPurpose::MovedOriginal);
        let directory = run_directory.join(match purpose {
            TrashPurpose::UnsentOriginal => UNSENT_DIRECTORY,
            TrashPurpose::MovedOriginal => roots::MOVING_DIRECTORY,
            TrashPurpose::SentOriginal => SENT_DIRECTORY,
            TrashPurpose::Undo => UNDONE_DIRECTORY,
        });
        // What an undo takes away may have the size and time of the original.
        let identity = (
            task,
            path,
            status.inode,
            status.len,
            status.modified,
            is_from_undo,
        );
        let unique = Hash::of(&codec::encode(&identity)).to_hex();
        let name = path.file_name().unwrap_or_default();
        let kept = to_workspace_path(&directory)?.join(name);
        let kept = with_suffix(
            &kept.map_err(io::Error::other)?,
            &format!(".{}", &unique[..16]),
        )?;
        // What an interrupted step has put there has been measured with the rest of the run.
        let is_counted = [&kept, &spare_copy_path(&kept)?]
            .iter()
            .any(|it| as_std_path(it).symlink_metadata().is_ok());
        let linked_inode =
            (status.links > 1 && !status.is_directory()).then_some((device, status.inode));
        let has_counted_name = linked_inode.is_some_and(|it| self.counted_inodes.contains(&it));
        if !is_from_undo && !is_counted && !has_counted_name {
            let bytes = match status.is_directory() {
                true => roots::disk_usage(as_std_path(path)),
                false => status.disk_bytes,
            };
            self.admit(task, device, bytes)?;
            self.counted_inodes.extend(linked_inode);
        }
        // Another process may have evicted the directory at any time.
        roots::create_private(&directory)?;
        Ok(kept)
    }

    /// Counts `bytes` against what the task has reserved on a device, and the rest against its budget.
    fn admit(&mut self, task: TaskResultId, device: u64, bytes: u64) -> Result<(), KeepError> {
        let budget = self.budgets.get_mut(&device);
        let budget = budget.ok_or(io::Error::from(io::ErrorKind::NotFound))?;
        let Some(reserved) = self.reservations.get_mut(&(task, device)) else {
            return budget.admit(bytes);
        };
        let covered = bytes.min(*reserved);
        budget.admit(bytes - covered)?;
        budget.use_reservation(covered);
        *reserved -= covered;
        Ok(())
    }

    /// Sets room aside for originals of `bytes` from the directory of `path`, which only this `task` can use
    /// until the batch ends. Fails if there is none.
    pub(super) fn reserve(
        &mut self,
        task: TaskResultId,
        path: &WorkspacePath,
        bytes: u64,
    ) -> Result<(), KeepError> {
        if !self.keeps_originals || bytes == 0 {
            return Ok(());
        }
        let (root, budget) = self.open_root(&path.parent().unwrap_or_else(WorkspacePath::root))?;
        let device = root.mount.device();
        budget.reserve(bytes)?;
        *self.reservations.entry((task, device)).or_default() += bytes;
        Ok(())
    }

    /// Has older runs give way to a copy of the file at `path`, which has been [allotted](Self::allot).
    pub(super) fn before_copy(&mut self, path: &WorkspacePath, status: &FileStatus) {
        let directory = path.parent().unwrap_or_else(WorkspacePath::root);
        if let Ok((_, budget)) = self.open_root(&directory) {
            budget.before_copy(status.disk_bytes);
        }
    }

    /// Frees space in the trash if the disk of `directory` has less than `bytes` available, and
    /// that makes them fit. Of this run, only originals that the swarm has are given up. Returns whether
    /// any were.
    pub(super) fn give_way(&mut self, directory: &WorkspacePath, bytes: u64) -> bool {
        let missing_bytes = || {
            DiskSpace::of(as_std_path(directory)).map_or(0, |it| bytes.saturating_sub(it.available))
        };
        missing_bytes() > 0
            && self
                .open_root(directory)
                .is_ok_and(|(_, budget)| budget.give_way(missing_bytes))
    }

    /// The root for the entries of `directory`.
    fn open_root(
        &mut self,
        directory: &WorkspacePath,
    ) -> io::Result<(&mut OpenRoot, &mut TrashBudget)> {
        // An undo restores files to directories that it has yet to create.
        let existing = || {
            let mut ancestors = as_std_path(directory).ancestors();
            ancestors.find(|it| it.is_dir()).unwrap_or(Path::new("/"))
        };
        let mount = match self.mounts.get(directory) {
            Some(mount) => *mount,
            None => MountId::of(existing())?,
        };
        self.mounts.insert(directory.clone(), mount);
        let known = self
            .open_roots
            .iter()
            .position(|it| it.serves(mount, directory));
        if known.is_none() {
            let path = roots::root_for(&self.main_root, existing())?;
            let on_device = budget::roots_by_device(&self.main_root).remove(&mount.device());
            let on_device = on_device.unwrap_or_else(|| vec![path.clone()]);
            self.budgets
                .entry(mount.device())
                .and_modify(|budget| budget.set_roots(on_device.clone()))
                .or_insert_with(|| TrashBudget::measure(&self.main_root, on_device, &self.name));
            self.open_roots.push(OpenRoot {
                mount,
                path,
                is_in_use: false,
            });
        }
        let position = known.unwrap_or(self.open_roots.len() - 1);
        let budget = self.budgets.get_mut(&mount.device());
        Ok((
            &mut self.open_roots[position],
            budget.ok_or(io::ErrorKind::NotFound)?,
        ))
    }

    /// The user's state directory, which has the trash.
    pub(super) fn state_directory(&self) -> &Path {
        self.main_root.parent().unwrap_or(&self.main_root)
    }

    /// The directory of the run's undo log.
    pub(super) fn run_directory(&self) -> PathBuf {
        self.main_root.join(&self.name)
    }

    fn append(&mut self, record: &UndoRecord) -> io::Result<()> {
        let directory = self.run_directory();
        if !self.has_unsynced_records {
            roots::begin_use(&directory)?;
        }
        let log = match &mut self.log {
            Some(log) => log,
            none => {
                let (log, entries) = UndoLog::open(&directory)?;
                if let Some(delivery) = &mut self.unlogged_delivery {
                    delivery.follows_undo = is_undone(&entries);
                }
                none.insert(log)
            }
        };
        self.has_unsynced_records = true;
        if let Some(delivery) = &self.unlogged_delivery {
            log.append(&UndoRecord::Delivery(delivery.clone()))?;
            let key = (delivery.job.full_id.clone(), delivery.journal.clone());
            self.logged_deliveries.insert(key);
            self.unlogged_delivery = None;
        }
        for CreatedDirectories { parent, paths } in self.unlogged_destinations.drain(..) {
            if let Some(parent) = parent
                && self.logged_directories.insert(parent.path.clone())
            {
                log.append(&UndoRecord::Directory(parent))?;
            }
            for path in paths {
                log.append(&UndoRecord::Change {
                    task: TaskResultId::CLIENT,
                    path,
                    change: Box::new(RecordedChange::CreatedDirectory),
                    related_ignore_files: Vec::new(),
                    neighbors: NeighborStamps::default(),
                })?;
            }
        }
        log.append(record)
    }
}

impl OpenRoot {
    /// A root among the user's files takes none from beside its own directory, which the user may empty.
    fn serves(&self, mount: MountId, directory: &WorkspacePath) -> bool {
        let is_main_root = !self
            .path
            .file_name()
            .is_some_and(|it| is_reserved_name(it.as_bytes()));
        let is_above = self
            .path
            .parent()
            .is_some_and(|it| as_std_path(directory).starts_with(it));
        self.mount == mount && (is_main_root || is_above)
    }
}

/// Returns `None` for a directory that is missing.
fn examine_directory(
    tree: &mut FileTree,
    path: &WorkspacePath,
) -> io::Result<Option<DirectoryState>> {
    let Some(status) = tree.status(path)? else {
        return Ok(None);
    };
    Ok(Some(DirectoryState {
        path: path.clone(),
        modified: status.modified,
        names: hash_names(tree, path).ok(),
        inode: Some(status.inode),
        is_mount_point: roots::is_mount_point(as_std_path(path)),
    }))
}

/// Whether a log has changes since its last complete undo, and these have been undone too.
fn is_undone(entries: &[LogEntry]) -> bool {
    let entries = log::entries_since_undo(entries);
    entries.iter().any(LogEntry::is_change) && !entries.iter().any(LogEntry::is_pending_change)
}

/// The ignore files in the directories above and below `directory`, with their hashes.
fn find_related_ignore_files(directory: &WorkspacePath) -> Vec<(WorkspacePath, Hash)> {
    let outer = directory
        .ancestors()
        .skip(1)
        .flat_map(|it| it.join(IGNORE_FILE_NAME.as_bytes()));
    let inner = WalkDir::new(as_std_path(directory))
        .into_iter()
        .filter_entry(|it| !is_reserved_name(it.file_name().as_bytes()))
        .flatten()
        .filter(|it| it.depth() > 1 && it.file_name() == IGNORE_FILE_NAME)
        .flat_map(|it| to_workspace_path(it.path()));
    outer
        .chain(inner)
        .filter_map(|path| hash_ignore_file(&path).map(|hash| (path, hash)))
        .collect()
}

/// Hashes the content of an ignore file, unless there is no readable regular file behind `path`.
pub(super) fn hash_ignore_file(path: &WorkspacePath) -> Option<Hash> {
    let path = Some(as_std_path(path)).filter(|it| it.is_file())?;
    let file = std::fs::File::open(path).ok()?;
    let hash = blake3::Hasher::new().update_reader(file).ok()?.finalize();
    Some(Hash::from_bytes(*hash.as_bytes()))
}

/// Whether the original that is `kept` at this path in the trash had not been sent.
pub(super) fn is_unsent_original(kept: &WorkspacePath) -> bool {
    let section = as_std_path(kept).parent();
    section.is_some_and(|it| it.ends_with(UNSENT_DIRECTORY))
}

/// The path of the copy of an original that has other hard links, beside the link that is `kept`.
pub(super) fn spare_copy_path(kept: &WorkspacePath) -> io::Result<WorkspacePath> {
    // The suffix may replace the end of a long name, which makes that unique.
    let unique = Hash::of(kept.as_bytes()).to_hex();
    with_suffix(kept, &format!(".copy-{}", &unique[..16]))
}

/// Hashes the names in a directory, apart from those of the trash and of temporary files.
pub(super) fn hash_names(tree: &mut FileTree, directory: &WorkspacePath) -> io::Result<Hash> {
    let mut names = tree.list(directory)?;
    names.retain(|name| !is_reserved_name(name));
    names.sort_unstable();
    Ok(Hash::of(&names.join(&b'/')))
}

/// Short hashes of those paths in the directory at `location` that the ignore files around `path` would exclude there.
pub(super) fn hash_excluded_entries(
    location: &WorkspacePath,
    path: &WorkspacePath,
) -> BTreeSet<u64> {
    let mut selector = FileSelector::without_project();
    let hash_if_excluded = |entry: walkdir::DirEntry| {
        let relative = entry.path().strip_prefix(as_std_path(location)).ok()?;
        let entry_path = to_workspace_path(&as_std_path(path).join(relative)).ok()?;
        let anchors = selector
            .excluding_directories(&entry_path, entry.file_type().is_dir())
            .ok()?;
        let hash = Hash::of(entry_path.as_bytes());
        let short_hash = u64::from_be_bytes(*hash.as_bytes().first_chunk()?);
        anchors
            .iter()
            .any(|it| !it.starts_with(path))
            .then_some(short_hash)
    };
    let entries = WalkDir::new(as_std_path(location)).min_depth(1);
    entries
        .into_iter()
        .flatten()
        .filter_map(hash_if_excluded)
        .collect()
}

/// Hashes the relative paths, sizes and times of the files below a directory, with the exceptions
/// of [`hash_names`]. Returns `None` if some of them cannot be examined.
pub(super) fn hash_stamps(directory: &WorkspacePath) -> Option<Hash> {
    let root = as_std_path(directory);
    let entries = WalkDir::new(root).sort_by_file_name().into_iter();
    let mut hasher = blake3::Hasher::new();
    for entry in entries.filter_entry(|it| !is_reserved_name(it.file_name().as_bytes())) {
        let entry = entry.ok()?;
        let metadata = entry.metadata().ok()?;
        if !metadata.is_dir() {
            let path = entry.path().strip_prefix(root).ok()?.as_os_str();
            let stamp = (
                path,
                metadata.len(),
                metadata.mtime(),
                metadata.mtime_nsec(),
            );
            hasher.update(&codec::encode(&stamp));
        }
    }
    Some(Hash::from_bytes(*hasher.finalize().as_bytes()))
}
