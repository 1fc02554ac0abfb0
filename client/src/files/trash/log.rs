//! The undo log: every change that a run makes to the user's files, recorded before it is made.
//!
//! The file is [`MAGIC`] followed by records, each a [`RecordState`] byte and a frame. Undoing
//! changes only the state bytes, so it needs no disk space.
//!
//! Several processes may append to one log, as the helpers of a Python program do. Each locks it for
//! one record, and an undo for its whole duration.

use std::fs::File;
use std::io::{self, BufReader, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use swarm_protocol::workspace::{FileTime, WorkspacePath};
use swarm_protocol::{Hash, codec};
use swarm_workspace::selector::is_reserved_name;

use super::legacy::LegacyChange;
use crate::files::attributes::FileAttributes;
use crate::files::frame;
use crate::files::tree::{FileStatus, FileTree, interruption_point, to_workspace_path};

const MAGIC: &[u8; 16] = b"swarm undo log 1";
/// The log's name in a run's directory.
pub(in crate::files) const LOG_NAME: &str = "undo.log";

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::files) enum UndoRecord {
    /// The run delivers this job.
    Delivery(DeliveryRecord),
    /// A directory before the run first changed it or its entries.
    Directory(DirectoryState),
    /// A change that may or may not have been made.
    Step {
        task: TaskResultId,
        path: WorkspacePath,
        change: Box<RecordedChange>,
    },
    /// The file at `path` after the latest append or overwrite was completed.
    Written {
        path: WorkspacePath,
        status: FileStatus,
    },
    /// What release 0.2.0 wrote instead of a [`Self::Step`].
    #[serde(skip_serializing)]
    Change {
        task: TaskResultId,
        path: WorkspacePath,
        change: Box<LegacyChange>,
    },
    /// Written by release 0.2.0, and ignored.
    #[serde(skip_serializing, alias = "Inputs", alias = "BatchEnd")]
    Obsolete(serde::de::IgnoredAny),
}

/// What a step does to its path.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::files) enum RecordedChange {
    /// The entry was created, replaced or removed.
    Changed { old: Original, new: NewVersion },
    /// The file or directory with this `status` was renamed to the path.
    Moved {
        from: WorkspacePath,
        status: FileStatus,
    },
    /// The content of the temporary file `staged` was appended. For the client's own output, it does not exist.
    Appended {
        old: FileStatus,
        staged: WorkspacePath,
    },
    /// The given mode and time were set.
    Metadata {
        old: FileStatus,
        mode: Option<u32>,
        modified: Option<FileTime>,
    },
}

/// What was at a path, and where it has gone. The trash may have been emptied since.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::files) enum Original {
    Absent,
    /// It is now `at` a path in the trash or, if the task has moved it, at a temporary link. A moved file has no
    /// link in the trash, because tools such as `gzip` refuse a file with several.
    Kept {
        status: FileStatus,
        at: WorkspacePath,
    },
    /// The file has stayed at its path, and a copy is `at` a path in the trash.
    Copied {
        status: FileStatus,
        at: WorkspacePath,
    },
    EmptyDirectory {
        mode: u32,
        /// `None` if the directory was not readable.
        attributes: Option<FileAttributes>,
    },
    NotKept(FileStatus),
    /// The task itself has changed a shared directory, where there is no trash.
    Shared {
        is_lost: bool,
    },
}

/// What a step leaves at its path.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::files) enum NewVersion {
    Absent,
    EmptyDirectory,
    /// A file or a symbolic link was renamed to the path.
    Placed {
        status: FileStatus,
        /// `None` for a link.
        content: Option<Hash>,
    },
    /// The file was truncated, and the content of the temporary file `staged` appended. Without one, the client or a
    /// database program writes to it.
    Overwritten {
        staged: Option<WorkspacePath>,
        content: Option<Hash>,
    },
}

/// What an undo needs to give a directory its former time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::files) struct DirectoryState {
    pub path: WorkspacePath,
    pub modified: FileTime,
    /// The hash of its names, apart from those of the trash and of temporary files. `None` if the directory may be
    /// written but not listed.
    pub names: Option<Hash>,
}

/// One job of a run, and its destination.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::files) struct DeliveryRecord {
    pub job: DeliveredJob,
    /// The working directory, or the directory that stands for it.
    pub directory: WorkspacePath,
    /// The current directory of the command that has made the delivery, unless that is `/`, as for
    /// the helper of a Python program.
    pub started_in: Option<WorkspacePath>,
    /// A time before the delivery's first change.
    pub started_at: Option<FileTime>,
    pub journal: WorkspacePath,
    /// Starts the names of the delivery's temporary files.
    pub staging_prefix: String,
}

/// The ids by which `swarm undo` finds a job without asking a node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeliveredJob {
    /// As `NAME-xxxxxxxxxxxx`.
    pub id: String,
    /// As 64 hexadecimal digits.
    pub full_id: String,
    /// For a continuation, the digits of the first job's short id, which the user knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_id: Option<String>,
}

/// Tells the changes of one task's result from those of all others in the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(in crate::files) struct TaskResultId(u64);

/// How far a record has been undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::files) enum RecordState {
    Pending = 0,
    /// An undo has begun to change the file's content, or to create the directory.
    Started = 1,
    Undone = 2,
}

/// A record, and its place in the log.
#[derive(Debug)]
pub(in crate::files) struct LogEntry {
    pub offset: u64,
    pub state: RecordState,
    pub record: UndoRecord,
}

#[derive(Debug)]
pub(in crate::files) struct UndoLog {
    pub path: PathBuf,
    pub file: File,
    /// The end of the last complete record.
    len: u64,
    /// The offset of the last step that this process has appended.
    last_step: Option<u64>,
}

impl DirectoryState {
    /// Returns `None` for a directory that is missing.
    pub(in crate::files) fn examine(
        tree: &mut FileTree,
        path: &WorkspacePath,
    ) -> io::Result<Option<Self>> {
        let Some(status) = tree.status(path)? else {
            return Ok(None);
        };
        let names = tree.list(path).ok().map(|mut names| {
            names.retain(|name| !is_reserved_name(name));
            names.sort_unstable();
            Hash::of(&names.join(&b'/'))
        });
        Ok(Some(Self {
            path: path.clone(),
            modified: status.modified,
            names,
        }))
    }
}

impl DeliveryRecord {
    /// Describes a delivery that this process starts now.
    pub(in crate::files) fn new(
        job: DeliveredJob,
        directory: WorkspacePath,
        journal: WorkspacePath,
        staging_prefix: String,
    ) -> Self {
        let current_directory = std::env::current_dir().and_then(|it| to_workspace_path(&it));
        let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        Self {
            job,
            directory,
            started_in: current_directory.ok().filter(|it| !it.is_root()),
            started_at: Some(FileTime {
                seconds: since_epoch.as_secs().cast_signed(),
                nanoseconds: since_epoch.subsec_nanos(),
            }),
            journal,
            staging_prefix,
        }
    }
}

impl TaskResultId {
    /// Stands for the client, whose own changes belong to no task.
    pub(in crate::files) const CLIENT: Self = Self(0);

    pub(in crate::files) fn of(identity: &impl Serialize) -> Self {
        let hash = Hash::of(&codec::encode(identity));
        Self(u64::from_be_bytes(std::array::from_fn(|index| {
            hash.as_bytes()[index]
        })))
    }
}

impl LogEntry {
    pub(in crate::files) const fn delivery(&self) -> Option<&DeliveryRecord> {
        match &self.record {
            UndoRecord::Delivery(delivery) => Some(delivery),
            _ => None,
        }
    }
}

impl UndoLog {
    /// Opens the log in a run's directory, creating it if necessary, and reads its records.
    pub(in crate::files) fn open(run_directory: &Path) -> io::Result<(Self, Vec<LogEntry>)> {
        let path = run_directory.join(LOG_NAME);
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false);
        let file = options.mode(0o600).open(&path)?;
        let magic = frame::read_up_to(&mut &file, MAGIC.len() as u64)?;
        if !MAGIC.starts_with(&magic) {
            return Err(io::Error::other("the undo log has an unknown format"));
        }
        let mut log = Self {
            path,
            file,
            len: MAGIC.len() as u64,
            last_step: None,
        };
        let entries = log.read_new_entries()?;
        Ok((log, entries))
    }

    /// Reads the complete records after those that are known.
    fn read_new_entries(&mut self) -> io::Result<Vec<LogEntry>> {
        let mut entries = Vec::new();
        if self.file.metadata()?.len() <= self.len {
            return Ok(entries);
        }
        let mut reader = BufReader::new(&self.file);
        reader.seek(SeekFrom::Start(self.len))?;
        while let [state] = frame::read_up_to(&mut reader, 1)?[..]
            && let Some((record, frame_len)) = frame::read(&mut reader)?
        {
            let state = match state {
                0 => RecordState::Pending,
                1 => RecordState::Started,
                _ => RecordState::Undone,
            };
            entries.push(LogEntry {
                offset: self.len,
                state,
                record,
            });
            self.len += 1 + frame_len;
        }
        Ok(entries)
    }

    /// Whether the file has been deleted since it was opened, or the last step of this process undone.
    pub(super) fn is_outdated(&self) -> bool {
        let is_undone = |offset| {
            let mut state = [0];
            let read = self.file.read_exact_at(&mut state, offset);
            read.is_ok() && state == [RecordState::Undone as u8]
        };
        self.file.metadata().is_ok_and(|it| it.nlink() == 0)
            || self.last_step.is_some_and(is_undone)
    }

    /// Adds a record, which survives the process but is durable only after the file is synced. Returns its offset.
    pub(super) fn append(&mut self, record: &UndoRecord) -> io::Result<u64> {
        interruption_point();
        let bytes = [&[RecordState::Pending as u8][..], &frame::encode(record)].concat();
        // Some network file systems lack locks.
        let is_locked = self.file.lock().is_ok();
        let written = self.write_at_end(&bytes);
        if is_locked {
            self.file.unlock()?;
        }
        written?;
        let offset = self.len;
        if matches!(record, UndoRecord::Step { .. }) {
            self.last_step = Some(offset);
        }
        self.len += bytes.len() as u64;
        Ok(offset)
    }

    /// The next record overwrites what a failed write leaves.
    fn write_at_end(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.read_new_entries()?;
        // Readers must not need disk space, so they do not write this.
        if self.len == MAGIC.len() as u64 {
            self.file.write_all_at(MAGIC, 0)?;
        }
        self.file.write_all_at(bytes, self.len)
    }

    pub(in crate::files) fn set_state(&self, offset: u64, state: RecordState) -> io::Result<()> {
        interruption_point();
        self.file.write_all_at(&[state as u8], offset)
    }
}
