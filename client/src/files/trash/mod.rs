//! Makes a run reversible: logs each change to the user's files, and keeps the originals.
//!
//! This file owns the directories and the log of one run.
//!
//! Invariants:
//! - A file reaches the trash by a rename or a hard link on its own mount. Only one that is overwritten in place is
//!   copied.
//! - Older runs give way to newer ones, and all give way to the user's need for disk space.
//! - A run looks at other runs once a day, and when the trash is full.
//!
//! See also: deliveries make their changes through `recorder`. `roots` has the directories of all runs, `budget` their
//! limit, and `files::undo` reads the `log`.

mod budget;
pub(super) mod legacy;
pub(super) mod log;
mod recorder;
pub(super) mod roots;

use std::collections::HashSet;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_api::display::format_bytes;
use swarm_protocol::workspace::{TRASH_NAME_PREFIX, WorkspacePath, is_trash_name};
use swarm_protocol::{Hash, codec};

use self::budget::{Eviction, TrashBudget};
pub use self::log::DeliveredJob;
pub(super) use self::log::{DeliveryRecord, TaskResultId};
use self::log::{LogEntry, UndoLog, UndoRecord};
pub(super) use self::recorder::{CreatedDirectories, NewFile, ObsoleteFile, UndoRecorder};
use self::roots::{DiskSpace, MountId, RunDirectory, TrashSection};
pub use self::roots::{TrashUsage, empty, measure};
use super::apply::with_suffix;
use super::tree::{FileStatus, as_std_path, to_workspace_path};

/// The trash of a run that has several deliveries, such as the jobs of one Python process.
pub type SharedTrash = Arc<Mutex<RunTrash>>;

/// The undo log and the kept originals of one run. Nothing is created before the first change.
#[derive(Debug)]
pub struct RunTrash {
    main_root: PathBuf,
    /// The name of the run's directory in each root.
    name: String,
    keeps_originals: bool,
    log: Option<UndoLog>,
    /// The job and the journal of each.
    logged_deliveries: HashSet<(String, WorkspacePath)>,
    logged_directories: HashSet<WorkspacePath>,
    /// Whether the log has changed in this batch.
    has_unsynced_records: bool,
    open_roots: Vec<OpenRoot>,
}

/// A root that the run has found or created.
#[derive(Debug)]
struct OpenRoot {
    mount: MountId,
    path: PathBuf,
    budget: TrashBudget,
}

/// Why a file was not replaced or removed.
#[derive(Debug, thiserror::Error)]
pub(super) enum KeepError {
    #[error(
        "the trash is limited to {} here: a tenth of the disk, and at most its free space",
        format_bytes(*.0)
    )]
    NoRoom(u64),
    #[error("the trash is unusable: {0}")]
    Unusable(io::Error),
    #[error("cannot write the undo log: {0}")]
    Log(io::Error),
    /// The file cannot leave its path, or the new one cannot take it.
    #[error(transparent)]
    Change(io::Error),
}

impl KeepError {
    /// Keeps the kind of the cause, which tells a full disk from other failures.
    pub(super) fn into_io(self) -> io::Error {
        match self {
            Self::Change(cause) => cause,
            Self::Unusable(ref cause) | Self::Log(ref cause) => io::Error::new(cause.kind(), self),
            Self::NoRoom(_) => io::Error::other(self),
        }
    }
}

impl RunTrash {
    /// Returns the trash of the run that `run_id` identifies, in hexadecimal digits. Unless it
    /// `keeps_originals`, changes are only logged.
    pub fn shared(main_root: PathBuf, run_id: &str, keeps_originals: bool) -> SharedTrash {
        let name = format!("{TRASH_NAME_PREFIX}{}", &run_id[..run_id.len().min(16)]);
        Arc::new(Mutex::new(Self::new(main_root, name, keeps_originals)))
    }

    /// Returns the trash for all calls that a process receives, through any of its helpers.
    pub(crate) fn shared_by_process(main_root: PathBuf, process_id: &str) -> SharedTrash {
        Self::shared(main_root, &Hash::of(process_id.as_bytes()).to_hex(), true)
    }

    pub(super) fn new(main_root: PathBuf, name: String, keeps_originals: bool) -> Self {
        Self {
            main_root,
            name,
            keeps_originals,
            log: None,
            logged_deliveries: HashSet::new(),
            logged_directories: HashSet::new(),
            has_unsynced_records: false,
            open_roots: Vec::new(),
        }
    }

    /// The directory of the run's undo log.
    pub(super) fn run_directory(&self) -> PathBuf {
        self.main_root.join(&self.name)
    }

    /// Returns the trash of another run if that has delivered last from `journal`.
    fn find_interrupted_run(&self, journal: &WorkspacePath) -> Option<Self> {
        let has_delivered = |run: &RunDirectory| {
            let entries = UndoLog::open(&run.path).map(|(_, entries)| entries);
            let mut deliveries = entries.iter().flatten().filter_map(LogEntry::delivery);
            deliveries.any(|it| it.journal == *journal)
        };
        let runs = roots::list_runs(&self.main_root);
        let name = runs
            .iter()
            .rfind(|run| has_delivered(run))?
            .name()
            .to_str()?;
        (name != self.name).then(|| {
            Self::new(
                self.main_root.clone(),
                name.to_owned(),
                self.keeps_originals,
            )
        })
    }

    /// Between two batches, the user may have emptied the trash, or undone what a Python program has done so far.
    fn begin_batch(&mut self) {
        if self.log.as_ref().is_some_and(UndoLog::is_outdated) {
            *self = Self::new(
                self.main_root.clone(),
                self.name.clone(),
                self.keeps_originals,
            );
        }
    }

    /// Makes the records so far durable.
    fn sync_log(&mut self) -> io::Result<()> {
        match (&self.log, std::mem::take(&mut self.has_unsynced_records)) {
            (Some(log), true) => log.file.sync_data(),
            _ => Ok(()),
        }
    }

    /// Adds a record of a `delivery` to the log, and returns its offset.
    fn append(&mut self, delivery: &DeliveryRecord, record: &UndoRecord) -> io::Result<u64> {
        let directory = self.run_directory();
        if !self.has_unsynced_records {
            roots::begin_use(&directory)?;
        }
        let log = match &mut self.log {
            Some(log) => log,
            none => none.insert(UndoLog::open(&directory)?.0),
        };
        self.has_unsynced_records = true;
        let key = (delivery.job.full_id.clone(), delivery.journal.clone());
        if !self.logged_deliveries.contains(&key) {
            log.append(&UndoRecord::Delivery(delivery.clone()))?;
            self.logged_deliveries.insert(key);
        }
        log.append(record)
    }

    /// Admits the file at `path`, and returns its future path in the trash. That is the same whenever the same task
    /// changes the same file, so a repeated step finds it. An undo has to put its files somewhere, so no limit applies
    /// to those.
    pub(super) fn allot(
        &mut self,
        task: TaskResultId,
        path: &WorkspacePath,
        status: &FileStatus,
        section: TrashSection,
    ) -> Result<WorkspacePath, KeepError> {
        let subdirectory = Path::new(&self.name).join(section.directory_name());
        let root = self.open_root(path).map_err(KeepError::Unusable)?;
        let directory = root.path.join(subdirectory);
        let kept = path_in_trash(&directory, task, path, status).map_err(KeepError::Unusable)?;
        if as_std_path(&kept).symlink_metadata().is_err() {
            let bytes = match status.is_directory() {
                true => roots::disk_usage(as_std_path(path)),
                false => status.disk_bytes,
            };
            if section != TrashSection::Undone {
                root.budget.check_room(bytes)?;
            }
            root.budget.add(section, bytes);
        }
        // Another process may have evicted the directory at any time.
        roots::create_private(&directory).map_err(KeepError::Unusable)?;
        Ok(kept)
    }

    /// Has older runs give way to what this one has added.
    fn enforce_limits(&mut self) -> Vec<Eviction> {
        let roots = self.open_roots.iter_mut();
        roots.flat_map(|it| it.budget.enforce_limit()).collect()
    }

    /// Counts what an undo has added, for which nothing gives way yet. Returns the directories with the run's undone
    /// files.
    pub(super) fn finish_undo(&mut self) -> Vec<PathBuf> {
        for root in &mut self.open_roots {
            let _measured_by_a_later_run = roots::begin_use(&root.path.join(&self.name));
            root.budget.update_estimate();
        }
        let subdirectory = Path::new(&self.name).join(TrashSection::Undone.directory_name());
        let roots = roots::all_roots(&self.main_root).into_iter();
        let has_files = |it: &PathBuf| it.read_dir().is_ok_and(|mut it| it.next().is_some());
        roots
            .map(|it| it.join(&subdirectory))
            .filter(has_files)
            .collect()
    }

    /// Frees space in the trash if the disk of `directory` has less than `bytes` available, and that makes them fit.
    fn give_way(&mut self, directory: &Path, bytes: u64) -> Vec<Eviction> {
        let missing_bytes =
            || DiskSpace::of(directory).map_or(0, |it| bytes.saturating_sub(it.available));
        if missing_bytes() == 0 {
            return Vec::new();
        }
        let root = self.open_root_for_entries(directory);
        root.map_or_else(|_| Vec::new(), |it| it.budget.give_way(missing_bytes))
    }

    /// The root to which `path` can be renamed.
    fn open_root(&mut self, path: &WorkspacePath) -> io::Result<&mut OpenRoot> {
        self.open_root_for_entries(as_std_path(path).parent().unwrap_or(Path::new("/")))
    }

    fn open_root_for_entries(&mut self, directory: &Path) -> io::Result<&mut OpenRoot> {
        let mount = MountId::of(directory)?;
        let known = self
            .open_roots
            .iter()
            .position(|it| it.serves(mount, directory));
        let position = known.unwrap_or(self.open_roots.len());
        if known.is_none() {
            let path = roots::root_for(&self.main_root, directory)?;
            let budget = TrashBudget::new(&self.main_root, &path, &self.name);
            self.open_roots.push(OpenRoot {
                mount,
                path,
                budget,
            });
        }
        Ok(&mut self.open_roots[position])
    }
}

impl OpenRoot {
    /// A root among the user's files takes none from beside its own directory, which the user may empty.
    fn serves(&self, mount: MountId, directory: &Path) -> bool {
        let is_main_root = !self
            .path
            .file_name()
            .is_some_and(|it| is_trash_name(it.as_bytes()));
        let is_above = self
            .path
            .parent()
            .is_some_and(|it| directory.starts_with(it));
        self.mount == mount && (is_main_root || is_above)
    }
}

/// The file's own name in `directory`, with a suffix that tells it from other files and versions.
fn path_in_trash(
    directory: &Path,
    task: TaskResultId,
    path: &WorkspacePath,
    status: &FileStatus,
) -> io::Result<WorkspacePath> {
    let identity = (task, path, status.inode, status.len, status.modified);
    let unique = Hash::of(&codec::encode(&identity)).to_hex();
    let kept = to_workspace_path(directory)?.join(path.file_name().unwrap_or_default());
    with_suffix(
        &kept.map_err(io::Error::other)?,
        &format!(".{}", &unique[..16]),
    )
}
