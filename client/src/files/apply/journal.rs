//! The record of a run's delivery, from which another process can continue it.
//!
//! The file is [`MAGIC`] followed by records, each with a length and a checksum. It is only
//! appended to, and an incomplete last record is discarded.
//!
//! Invariant: the state in memory is what replaying the file would give.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufReader};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustix::fs::FlockOperation;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use swarm_protocol::Hash;
use swarm_protocol::workspace::{FileTime, WorkspacePath};

use super::steps::TaskPlan;
use super::version::PathClaims;
use super::{ApplyError, ApplyProblem, TaskChanges};
use crate::files::frame::{self, read_up_to};
use crate::files::tree::{FileStatus, interruption_point};

const MAGIC: &[u8; 16] = b"swarm journal 1\n";
/// How long an unused journal is kept. Without it, attaching would repeat the tasks' appends, so
/// this is much longer than jobs are usually kept.
const JOURNAL_RETENTION: Duration = Duration::from_secs(90 * 24 * 60 * 60);

/// Identifies one result of one task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct ResultKey {
    pub(super) task_index: u32,
    pub(super) archive: Hash,
    pub(super) subdirectory: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum JournalRecord {
    /// The following records concern this destination. `None` means in place.
    Opened(Option<WorkspacePath>),
    /// Temporary files may be in this directory.
    Staging(WorkspacePath),
    /// No temporary files are left.
    Swept,
    /// The plan's files are staged and synced, and its steps may have begun.
    Planned(Box<TaskPlan>),
    /// A step of an unfinished plan ran into a problem.
    Problem(ResultKey, ApplyProblem),
    /// An unfinished plan has logged the original of this file, and may have begun to write into it.
    Overwriting(ResultKey, WorkspacePath),
    /// The plan's steps were undone.
    RolledBack(ResultKey),
    Finished(ResultKey),
    /// This record and the next two are only in the journals of release 0.2.0, and have no effect.
    FormerRules(WorkspacePath, String),
    LossWarning(String),
    WarningsShown,
}

/// The latest successful result of a task that has been applied.
pub(super) struct AppliedSuccess {
    /// The short id of its job. Retries share the journal of the original job.
    pub(super) job: String,
    pub(super) problems: Vec<ApplyProblem>,
}

pub(super) struct Journal {
    pub(super) path: PathBuf,
    file: File,
    /// The end of the last complete record.
    len: u64,
    id: String,
    unfinished: BTreeMap<ResultKey, (Arc<TaskPlan>, Vec<ApplyProblem>)>,
    finished: BTreeMap<ResultKey, Vec<ApplyProblem>>,
    /// By task index and subdirectory.
    successes: BTreeMap<(u32, Option<String>), AppliedSuccess>,
    overwriting: BTreeSet<(ResultKey, WorkspacePath)>,
    claims: PathClaims,
    staging_directories: BTreeSet<WorkspacePath>,
}

impl ResultKey {
    pub(super) fn of(result: &TaskChanges<'_>) -> Self {
        Self {
            task_index: result.task_index,
            archive: result.archive,
            subdirectory: result.subdirectory.clone(),
        }
    }
}

impl Journal {
    /// Locks the journal and loads the history of one destination. With `redo`, a run that was undone
    /// starts without a history.
    pub(super) fn open(
        path: &Path,
        root: Option<&WorkspacePath>,
        redo: bool,
    ) -> Result<Self, ApplyError> {
        let to_error = |source| ApplyError::Journal {
            path: path.to_owned(),
            source,
        };
        let file = create_file(path).map_err(to_error)?;
        lock(&file, path)?;
        match (undone_path(path), redo) {
            (undone, _) if !undone.exists() => {}
            (undone, true) => fs::remove_file(undone).map_err(to_error)?,
            (_, false) => return Err(ApplyError::Undone),
        }
        let root_bytes = root.map_or(&[][..], WorkspacePath::as_bytes);
        let canonical = fs::canonicalize(path).map_err(to_error)?;
        let identity = Hash::of(&[canonical.as_os_str().as_bytes(), b"\0", root_bytes].concat());
        let mut journal = Self {
            path: canonical,
            file,
            len: MAGIC.len() as u64,
            id: identity.to_hex()[..12].to_owned(),
            unfinished: BTreeMap::new(),
            finished: BTreeMap::new(),
            successes: BTreeMap::new(),
            overwriting: BTreeSet::new(),
            claims: BTreeMap::new(),
            staging_directories: BTreeSet::new(),
        };
        journal.replay(root).map_err(to_error)?;
        journal.record(JournalRecord::Opened(root.cloned()))?;
        Ok(journal)
    }

    /// A short name that differs between runs and destinations.
    pub(super) fn id(&self) -> &str {
        &self.id
    }

    /// Appends a record, which survives the process but is durable only after [`Self::sync`].
    pub(super) fn record(&mut self, record: JournalRecord) -> Result<(), ApplyError> {
        interruption_point();
        let frame = frame::encode(&record);
        // The next record overwrites what a failed write leaves.
        let written = self.file.write_all_at(&frame, self.len);
        written.map_err(|source| self.error(source))?;
        self.len += frame.len() as u64;
        self.update(record);
        Ok(())
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// The time that a file would get if it were written now, which lags behind the system's clock.
    pub(super) fn file_time_now(&self) -> Result<FileTime, ApplyError> {
        // Rewriting the first byte makes the kernel stamp the file.
        let stamped = self.file.write_all_at(&MAGIC[..1], 0);
        let stat = stamped.and_then(|()| Ok(rustix::fs::fstat(&self.file)?));
        let stamp = FileStatus::from_stat(&stat.map_err(|it| self.error(it))?).modified;
        // A file server's clock may be ahead of ours, or far behind.
        let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let system = FileTime {
            seconds: since_epoch.as_secs() as i64,
            nanoseconds: since_epoch.subsec_nanos(),
        };
        let is_plausible = stamp <= system && system.seconds - stamp.seconds <= 1;
        Ok(if is_plausible { stamp } else { system })
    }

    /// The problems of each finished application of an archive.
    pub(super) fn applied(
        &self,
        task_index: u32,
        archive: Hash,
    ) -> impl Iterator<Item = &Vec<ApplyProblem>> {
        let first = ResultKey {
            task_index,
            archive,
            subdirectory: None,
        };
        self.finished
            .range(first..)
            .take_while(move |(key, _)| key.task_index == task_index && key.archive == archive)
            .map(|(_, problems)| problems)
    }

    pub(super) fn problems_if_applied(&self, key: &ResultKey) -> Option<&[ApplyProblem]> {
        self.finished.get(key).map(Vec::as_slice)
    }

    /// The applied success of the task to which a result belongs.
    pub(super) fn success_of(&self, key: &ResultKey) -> Option<&AppliedSuccess> {
        self.successes
            .get(&(key.task_index, key.subdirectory.clone()))
    }

    /// The problems so far of an unfinished plan.
    pub(super) fn problems(&self, key: &ResultKey) -> &[ApplyProblem] {
        self.unfinished.get(key).map_or(&[], |(_, it)| it)
    }

    pub(super) fn has_begun_overwrite(&self, key: &ResultKey, path: &WorkspacePath) -> bool {
        self.overwriting.contains(&(key.clone(), path.clone()))
    }

    pub(super) fn unfinished_plan(&self, key: &ResultKey) -> Option<Arc<TaskPlan>> {
        self.unfinished.get(key).map(|(plan, _)| Arc::clone(plan))
    }

    pub(super) fn unfinished_plans(&self) -> Vec<Arc<TaskPlan>> {
        let plans = self.unfinished.values();
        plans.map(|(plan, _)| Arc::clone(plan)).collect()
    }

    pub(super) const fn claims(&self) -> &PathClaims {
        &self.claims
    }

    /// Whether a result has changed a local path, or something below it.
    pub(super) fn has_claim_within(&self, path: &WorkspacePath) -> bool {
        let next_claim = self.claims.range(path..).next();
        next_claim.is_some_and(|(it, _)| it.starts_with(path))
    }

    pub(super) const fn staging_directories(&self) -> &BTreeSet<WorkspacePath> {
        &self.staging_directories
    }

    fn replay(&mut self, root: Option<&WorkspacePath>) -> io::Result<()> {
        let mut reader = BufReader::new(self.file.try_clone()?);
        let magic = read_up_to(&mut reader, MAGIC.len() as u64)?;
        if !MAGIC.starts_with(&magic) {
            return Err(io::Error::other("the file has an unknown format"));
        }
        if magic.len() < MAGIC.len() {
            return self.file.write_all_at(MAGIC, 0);
        }
        let mut is_relevant = false;
        while let Some((record, len)) = frame::read(&mut reader)? {
            self.len += len;
            match record {
                JournalRecord::Opened(destination) => is_relevant = destination.as_ref() == root,
                record if is_relevant => self.update(record),
                _ => {}
            }
        }
        self.file.set_len(self.len)
    }

    fn update(&mut self, record: JournalRecord) {
        match record {
            JournalRecord::Opened(_)
            | JournalRecord::FormerRules(..)
            | JournalRecord::LossWarning(_)
            | JournalRecord::WarningsShown => {}
            JournalRecord::Staging(directory) => drop(self.staging_directories.insert(directory)),
            JournalRecord::Swept => self.staging_directories.clear(),
            JournalRecord::Planned(plan) => {
                let (key, problems) = (plan.key.clone(), plan.problems.clone());
                self.unfinished.insert(key, (plan.into(), problems));
            }
            JournalRecord::Problem(key, problem) => {
                if let Some((_, problems)) = self.unfinished.get_mut(&key) {
                    problems.push(problem);
                }
            }
            JournalRecord::Overwriting(key, path) => drop(self.overwriting.insert((key, path))),
            JournalRecord::RolledBack(key) => drop(self.unfinished.remove(&key)),
            JournalRecord::Finished(key) => {
                if let Some((plan, problems)) = self.unfinished.remove(&key) {
                    self.claims.extend(plan.claims.iter().cloned());
                    if let Some(job) = plan.succeeded_in.clone() {
                        let success = AppliedSuccess {
                            job,
                            problems: problems.clone(),
                        };
                        self.successes
                            .insert((key.task_index, key.subdirectory.clone()), success);
                    }
                    self.finished.insert(key, problems);
                }
            }
        }
    }

    fn error(&self, source: io::Error) -> ApplyError {
        let path = self.path.clone();
        ApplyError::Journal { path, source }
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        // Closing is not enough while a forked child still has the descriptor.
        let _ = rustix::fs::flock(&self.file, FlockOperation::Unlock);
    }
}

/// Keeps later deliveries from applying these journals' results again. Renaming needs no disk space.
///
/// # Errors
///
/// Changes nothing if one of them is being delivered.
pub(in crate::files) fn mark_undone(journals: &[&Path]) -> Result<(), ApplyError> {
    for is_check in [true, false] {
        for path in journals {
            let to_error = |source| ApplyError::Journal {
                path: path.into(),
                source,
            };
            let file = match File::open(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened.map_err(to_error)?,
            };
            lock(&file, path)?;
            if !is_check && !undone_path(path).exists() {
                interruption_point();
                fs::rename(path, undone_path(path)).map_err(to_error)?;
            }
        }
    }
    Ok(())
}

fn undone_path(journal: &Path) -> PathBuf {
    journal.with_extension("undone")
}

fn lock(file: &File, path: &Path) -> Result<(), ApplyError> {
    let path = path.to_owned();
    match rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(()),
        Err(Errno::WOULDBLOCK) => Err(ApplyError::Locked { journal: path }),
        Err(error) => Err(ApplyError::Journal {
            path,
            source: error.into(),
        }),
    }
}

/// Removes the journals beside `path` that were last used more than [`JOURNAL_RETENTION`] ago.
/// Failures are ignored, since the next run tries again.
pub(super) fn remove_expired(path: &Path) {
    let Some(Ok(siblings)) = path.parent().map(fs::read_dir) else {
        return;
    };
    let is_expired = |entry: &fs::DirEntry| -> io::Result<bool> {
        let metadata = entry.metadata()?;
        let age = metadata.modified()?.elapsed().unwrap_or_default();
        if !metadata.is_file() || age < JOURNAL_RETENTION {
            return Ok(false);
        }
        let mut file = File::open(entry.path())?;
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(read_up_to(&mut file, MAGIC.len() as u64)? == MAGIC)
    };
    for entry in siblings.flatten() {
        if is_expired(&entry).unwrap_or(false) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

fn create_file(path: &Path) -> io::Result<File> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false);
    options.mode(0o600).open(path)
}
