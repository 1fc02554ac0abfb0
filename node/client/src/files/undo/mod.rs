//! `swarm undo`: reverses the changes in a run's undo log, last first. Needs no node.
//!
//! Invariants:
//! - A path that has changed since the run is left alone and reported.
//! - What an undo removes goes to the trash, or on a full disk to a temporary directory.
//! - If an original of a task is gone or cannot go back, the task's new files stay: they may be all
//!   that is left.
//! - An interrupted undo is finished by repeating it.

mod revert;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use swarm_api::LAST_JOB_ALIAS;
use swarm_api::display::sanitize;
use swarm_protocol::workspace::{FileTime, WorkspacePath};

use self::revert::RunReverter;
use super::apply::{ApplyError, mark_undone};
use super::trash::log::{
    DeliveryRecord, LOG_NAME, LogEntry, OriginalFate, RecordedChange, UndoLog, UndoRecord,
    entries_since_undo,
};
use super::trash::roots::{find_displaced_run, find_orphaned_root, list_runs};
use super::trash::{DeliveredJob, RunTrash};
use super::tree::{FileStatus, as_std_path, to_workspace_path};

/// The fewest digits that identify a job.
const ID_DIGITS_MIN: usize = 6;
/// How long an undo waits for a delivery to end. The helper of a Python program keeps its journals
/// locked for a moment after the last result.
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Which run to undo.
#[derive(Debug)]
pub struct UndoRequest<'a> {
    /// The `trash` in the user's state directory.
    pub trash: &'a Path,
    /// A job of the run, by its id or its name. `None` for the latest run that has changed
    /// files in `directory`.
    pub job: Option<&'a str>,
    /// The canonical current directory, to which the report's paths are relative.
    pub directory: &'a Path,
    /// Whether to only report what would happen.
    pub is_dry_run: bool,
    /// Whether to restore an original even if its path has changed, or the run's file may still be
    /// needed. What is there is then kept beside it.
    pub is_forced: bool,
}

/// What an undo has done.
#[derive(Debug, Default)]
pub struct UndoReport {
    /// The short ids of the run's jobs, in order. Only a Python process has several.
    pub jobs: Vec<String>,
    /// Whether an earlier undo had left nothing to do.
    pub was_undone: bool,
    /// With `was_undone`, the latest run in the same directory that can still be undone.
    pub earlier_job: Option<String>,
    /// What has become of each file and cache.
    pub actions: BTreeMap<String, UndoAction>,
    /// A sentence for each change that was not reversed.
    pub skipped: Vec<String>,
    /// Whether a [forced](UndoRequest::is_forced) undo may get the original of one of those out of the trash.
    pub has_held_back_original: bool,
    pub warnings: Vec<String>,
    /// The directories that have received the files of the run, one for each mount.
    pub trash_directories: BTreeSet<String>,
}

/// What an undo does to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UndoAction {
    Restored,
    Removed,
    /// It leaves this path, and is restored at its former one.
    MovedBack,
}

/// Why an undo has not begun or not finished.
#[derive(Debug, thiserror::Error)]
pub enum UndoError {
    #[error("there is nothing to undo: no recent run has changed files in this directory")]
    NoRunHere {
        /// A trash around the directory that has runs whose logs are gone, as after the end of a container.
        orphaned_trash: Option<PathBuf>,
        /// The latest job that has changed files, and its directory.
        latest: Option<(String, PathBuf)>,
    },
    #[error("there is nothing to undo: `{0}` has not recently changed files on this machine")]
    UnknownJob(String),
    #[error(
        "`{LAST_JOB_ALIAS}` cannot be undone, because the last job need not be the last one that changed files"
    )]
    LastJobAlias,
    #[error("another process is still delivering or undoing {0}")]
    Busy(String),
    #[error("cannot use the undo log `{}`", path.display())]
    Log { path: PathBuf, source: io::Error },
    #[error("cannot record that the job is undone")]
    Journal(#[source] ApplyError),
}

/// The log of one run.
struct LoggedRun {
    directory: PathBuf,
    log: UndoLog,
    entries: Vec<LogEntry>,
}

/// A job has taken a file or directory from its path, and has not been undone.
struct LoggedRemoval {
    job: String,
    time: FileTime,
}

/// Undoes a run. Blocks.
///
/// # Errors
///
/// Fails if there is no such run, or it is still being delivered. What cannot be restored is in
/// [`UndoReport::skipped`] instead.
pub fn undo(request: &UndoRequest<'_>) -> Result<UndoReport, UndoError> {
    let started = Instant::now();
    loop {
        match undo_if_idle(request) {
            Err(UndoError::Busy(_)) if started.elapsed() < BUSY_TIMEOUT => {
                std::thread::sleep(BUSY_POLL_INTERVAL);
            }
            result => return result,
        }
    }
}

/// Returns the one of the `trashes` that has the latest run which a request could mean.
pub fn find_trash<'a>(request: &UndoRequest<'_>, trashes: &'a [PathBuf]) -> Option<&'a Path> {
    let rank = |trash: &PathBuf| {
        let request = UndoRequest {
            trash,
            is_dry_run: true,
            ..*request
        };
        let written_at = |log: &Path| log.metadata().and_then(|it| it.modified()).ok();
        // A run that cannot be undone now must not give way to an older one.
        match find_run(&request) {
            Ok(run) => {
                let is_wanted = request.job.is_none() || run.has_pending_changes();
                Some((is_wanted, written_at(&run.log.path)))
            }
            Err(UndoError::Log { path, .. }) => Some((true, written_at(&path))),
            Err(UndoError::Busy(_)) => Some((true, Some(SystemTime::now()))),
            Err(_) => None,
        }
    };
    let ranked = trashes.iter().filter_map(|it| Some((rank(it)?, it)));
    ranked.max().map(|(_, trash)| trash.as_path())
}

fn undo_if_idle(request: &UndoRequest<'_>) -> Result<UndoReport, UndoError> {
    let mut selected = find_run(request)?;
    let (mut others, without_changes): (Vec<_>, Vec<_>) =
        other_deliveries(&selected, request.trash)
            .into_iter()
            .partition(LoggedRun::has_pending_changes);
    if request.job.is_some()
        && !selected.is_for(request.directory)
        && let Some(here) = others.iter_mut().find(|it| it.is_for(request.directory))
    {
        std::mem::swap(&mut selected, here);
    }
    let mut report = undo_log(&selected, request)?;
    // A process that was killed before its first change has only left temporary files.
    for other in without_changes.iter().filter(|_| !report.was_undone) {
        if !other.entries.iter().any(LogEntry::is_change) && other.is_idle() {
            other.revert(request)?;
        }
    }
    report_other_deliveries(&selected, &others, request, &mut report);
    if report.was_undone {
        report.earlier_job = latest_pending_job(request);
    }
    Ok(report)
}

/// Names the changes of the same jobs that remain in `others`, after `selected` has been undone.
fn report_other_deliveries(
    selected: &LoggedRun,
    others: &[LoggedRun],
    request: &UndoRequest<'_>,
    report: &mut UndoReport,
) {
    let journals = BTreeSet::from_iter(selected.deliveries().map(|it| &it.journal));
    for other in others {
        if let Some(DeliveryRecord { job, .. }) =
            other.deliveries().find(|it| journals.contains(&it.journal))
        {
            report.skipped.push(format!(
                "another process has delivered a part of the job; `swarm undo {}` undoes that process's run too",
                job.id
            ));
        } else if let Some(delivery) = other.deliveries().last().filter(|_| request.job.is_some()) {
            report.warnings.push(format!(
                "the job was also delivered to `{}`; run `swarm undo {}` there to undo that too",
                delivery.directory, delivery.job.id
            ));
        }
    }
}

/// The other logs of the jobs of `run`.
fn other_deliveries(run: &LoggedRun, trash: &Path) -> Vec<LoggedRun> {
    let jobs = BTreeSet::from_iter(run.deliveries().map(|it| &it.job.full_id));
    let directories = runs_newest_first(trash).into_iter();
    directories
        .filter(|it| *it != run.directory)
        .flat_map(|it| LoggedRun::read(&it))
        .filter(|other| other.deliveries().any(|it| jobs.contains(&it.job.full_id)))
        .collect()
}

fn undo_log(run: &LoggedRun, request: &UndoRequest<'_>) -> Result<UndoReport, UndoError> {
    let mut jobs: Vec<String> = run.deliveries().map(|it| it.job.id.clone()).collect();
    jobs.dedup();
    let name = jobs.last().cloned().unwrap_or_default();
    // Some network file systems lack locks.
    if matches!(run.log.file.try_lock(), Err(TryLockError::WouldBlock)) || run.is_downloading() {
        return Err(UndoError::Busy(name));
    }
    let was_undone = !run.has_pending_changes();
    if !was_undone && !request.is_dry_run {
        let journals: Vec<_> = run
            .deliveries()
            .map(|it| as_std_path(&it.journal))
            .collect();
        mark_undone(&journals).map_err(|error| match error {
            ApplyError::Locked { .. } => UndoError::Busy(name),
            error => UndoError::Journal(error),
        })?;
    }
    // Until the journals were marked, a delivery could add records.
    let current = LoggedRun::read(&run.directory)?;
    let mut report = current.revert(request)?;
    let mut deliveries = entries_since_undo(&current.entries)
        .iter()
        .filter_map(LogEntry::delivery);
    if deliveries.any(|it| it.follows_deleted_log) {
        report.skipped.push(
            "cannot undo the run's earlier changes, because the trash was emptied after them"
                .to_owned(),
        );
    }
    let run_name = run.directory.file_name().unwrap_or_default();
    if !report.skipped.is_empty()
        && let Some(originals) = find_displaced_run(request.trash, run_name, request.directory)
    {
        report.warnings.push(format!(
            "the run's originals are in `{}`, which has moved since; they can be restored once the directories \
             around it have their former names",
            originals.display()
        ));
    }
    Ok(UndoReport {
        jobs,
        was_undone,
        ..report
    })
}

impl UndoError {
    /// What the user can do about the error.
    pub fn hint(&self) -> Option<String> {
        match self {
            Self::NoRunHere {
                orphaned_trash: Some(trash),
                ..
            } => Some(format!(
                "`{}` has the originals of runs whose records are gone; copy them back by hand",
                sanitize(&trash.to_string_lossy())
            )),
            Self::NoRunHere { latest, .. } => latest.as_ref().map(|(job, directory)| {
                let directory = sanitize(&directory.to_string_lossy());
                format!("`swarm undo {job}` undoes the latest run, which was in `{directory}`")
            }),
            Self::UnknownJob(_) => {
                Some("run `swarm undo` where the results were delivered, within 7 days".to_owned())
            }
            Self::LastJobAlias => {
                Some("run `swarm undo` in the job's directory, or give the job's id".to_owned())
            }
            Self::Busy(_) => Some("wait for that process to exit, or stop it".to_owned()),
            Self::Log { .. } | Self::Journal(_) => None,
        }
    }
}

fn find_run(request: &UndoRequest<'_>) -> Result<LoggedRun, UndoError> {
    // The last job may have changed no files, and only a node knows which one it is.
    if request.job == Some(LAST_JOB_ALIAS) {
        return Err(UndoError::LastJobAlias);
    }
    // A name may look like the id of another job.
    let is_known_id = request.job.is_some_and(|reference| {
        let directories = runs_newest_first(request.trash).into_iter();
        let mut runs = directories.flat_map(|it| LoggedRun::read(&it));
        runs.any(|run| run.deliveries().any(|it| is_id_of(reference, &it.job)))
    });
    let is_wanted = |run: &LoggedRun, delivery: &DeliveryRecord| match request.job {
        Some(reference) if is_known_id => is_id_of(reference, &delivery.job),
        Some(reference) => reference == name_of(&delivery.job),
        None => run.belongs_to(delivery, request.directory),
    };
    let mut latest = None;
    let mut first_match: Option<(String, LoggedRun)> = None;
    for directory in runs_newest_first(request.trash) {
        let run = LoggedRun::read(&directory)?;
        let wanted_job = run
            .deliveries()
            .find(|it| is_wanted(&run, it))
            .map(|it| it.job.full_id.clone());
        match (wanted_job, &first_match) {
            (Some(_), _) if !run.entries.iter().any(LogEntry::is_change) => {
                // It has at most left temporary files, and must not hide the run before it.
                if !run.is_idle() {
                    let job = run.deliveries().last().map(|it| it.job.id.clone());
                    return Err(UndoError::Busy(job.unwrap_or_default()));
                }
                run.revert(request)?;
                continue;
            }
            (Some(job), None) if request.job.is_some() && !run.has_pending_changes() => {
                // The job may have been delivered to another directory too.
                first_match = Some((job, run));
                continue;
            }
            (Some(_), None) => return Ok(run),
            (Some(job), Some((first, _))) if job == *first && run.has_pending_changes() => {
                return Ok(run);
            }
            _ => {}
        }
        let describe = |it: &DeliveryRecord| (it.job.id.clone(), as_std_path(&it.directory).into());
        latest = latest.or_else(|| run.deliveries().last().map(describe));
    }
    first_match
        .map(|(_, run)| run)
        .ok_or_else(|| match request.job {
            Some(reference) => UndoError::UnknownJob(sanitize(reference)),
            None => UndoError::NoRunHere {
                latest,
                orphaned_trash: find_orphaned_root(request.trash, request.directory),
            },
        })
}

fn latest_pending_job(request: &UndoRequest<'_>) -> Option<String> {
    let directories = runs_newest_first(request.trash).into_iter();
    let runs = directories.flat_map(|directory| LoggedRun::read(&directory));
    runs.filter(LoggedRun::has_pending_changes).find_map(|run| {
        let mut deliveries = run.deliveries();
        let delivery = deliveries.find(|it| run.belongs_to(it, request.directory))?;
        Some(delivery.job.id.clone())
    })
}

/// The directories of the runs, by the time of their last delivery.
fn runs_newest_first(trash: &Path) -> Vec<PathBuf> {
    let delivered_at = |directory: &Path| directory.join(LOG_NAME).metadata()?.modified();
    let runs = list_runs(trash).into_iter();
    let mut runs: Vec<(SystemTime, PathBuf)> = runs
        .filter_map(|run| Some((delivered_at(&run.path).ok()?, run.path)))
        .collect();
    runs.sort_unstable_by(|a, b| b.cmp(a));
    runs.into_iter().map(|(_, directory)| directory).collect()
}

fn name_of(job: &DeliveredJob) -> &str {
    job.id.rsplit_once('-').map_or("", |(name, _)| name)
}

/// Whether `reference` is enough of the job's id, with or without its name.
fn is_id_of(reference: &str, job: &DeliveredJob) -> bool {
    let after_name = reference
        .strip_prefix(name_of(job))
        .and_then(|it| it.strip_prefix('-'));
    let digits = after_name.unwrap_or(reference);
    let is_first_id =
        |id: &str| id.starts_with(digits) || (id.len() >= ID_DIGITS_MIN && digits.starts_with(id));
    digits.len() >= ID_DIGITS_MIN
        && (job.full_id.starts_with(digits) || job.first_id.as_deref().is_some_and(is_first_id))
}

impl LoggedRun {
    fn read(directory: &Path) -> Result<Self, UndoError> {
        let (log, entries) = UndoLog::open(directory).map_err(|source| UndoError::Log {
            path: directory.join(LOG_NAME),
            source,
        })?;
        Ok(Self {
            directory: directory.to_owned(),
            log,
            entries,
        })
    }

    fn deliveries(&self) -> impl Iterator<Item = &DeliveryRecord> {
        self.entries.iter().filter_map(LogEntry::delivery)
    }

    /// Whether a delivery was started in `directory`, or [has changed it](Self::has_changed).
    fn belongs_to(&self, delivery: &DeliveryRecord, directory: &Path) -> bool {
        delivery.started_in.as_ref().map(as_std_path) == Some(directory)
            || self.has_changed(delivery, directory)
    }

    /// Whether a delivery was made to `directory`, or has reached into it from outside. Those to its
    /// subdirectories do not count, or all would in the home directory.
    fn has_changed(&self, delivery: &DeliveryRecord, directory: &Path) -> bool {
        let destination = as_std_path(&delivery.directory);
        let is_change_inside = |entry: &LogEntry| matches!(&entry.record, UndoRecord::Change { path, .. } if as_std_path(path).starts_with(directory));
        match destination.starts_with(directory) {
            true => destination == directory,
            false => self.entries.iter().any(is_change_inside),
        }
    }

    fn is_for(&self, directory: &Path) -> bool {
        self.deliveries().any(|it| self.has_changed(it, directory))
    }

    /// Whether no process is delivering the run.
    fn is_idle(&self) -> bool {
        let mut journals = self.deliveries().map(|it| as_std_path(&it.journal));
        !self.is_downloading() && !journals.any(is_locked)
    }

    fn is_downloading(&self) -> bool {
        is_locked(&self.directory)
    }

    fn has_pending_changes(&self) -> bool {
        self.entries.iter().any(LogEntry::is_pending_change)
    }

    /// The paths at which undoing another run would bring a file or directory back. The changes of two
    /// runs interleave if one is retried, or is that of a Python program.
    fn removals_by_other_runs(&self, trash: &Path) -> HashMap<WorkspacePath, LoggedRemoval> {
        let started_at = self.deliveries().next().and_then(|it| it.started_at);
        let mut removals = HashMap::<_, LoggedRemoval>::new();
        let directories = runs_newest_first(trash).into_iter();
        for run in directories
            .filter(|it| *it != self.directory)
            .flat_map(|it| Self::read(&it))
        {
            let (Ok(mut time), Some(delivery)) = (run.last_written_at(), run.deliveries().last())
            else {
                continue;
            };
            if Some(time) < started_at {
                break;
            }
            for entry in run.entries.iter().rev() {
                if let UndoRecord::BatchEnd(end) = entry.record {
                    time = end;
                }
                if let Some(path) = restorable_path(entry)
                    && removals.get(path).is_none_or(|it| it.time < time)
                {
                    let job = delivery.job.id.clone();
                    removals.insert(path.clone(), LoggedRemoval { job, time });
                }
            }
        }
        removals
    }

    fn last_written_at(&self) -> io::Result<FileTime> {
        Ok(FileStatus::from_stat(&rustix::fs::fstat(&self.log.file)?).modified)
    }

    fn revert(&self, request: &UndoRequest<'_>) -> Result<UndoReport, UndoError> {
        let name = self.directory.file_name().unwrap_or_default();
        let name = name.to_string_lossy().into_owned();
        let trash = RunTrash::new(request.trash.to_owned(), name, true);
        let base = to_workspace_path(request.directory).unwrap_or_else(|_| WorkspacePath::root());
        let revert = || {
            let delivered_at = self.log.file.metadata()?.modified()?;
            let entries = entries_since_undo(&self.entries);
            let other_removals = self.removals_by_other_runs(request.trash);
            let reverter = RunReverter::new(
                &self.log,
                entries,
                other_removals,
                trash,
                base,
                request.is_dry_run,
            );
            let report = reverter.run(request.is_forced)?;
            // The run keeps its place among the others. An interrupted undo leaves it the latest.
            self.log.file.set_modified(delivered_at)?;
            Ok(report)
        };
        revert().map_err(|source| UndoError::Log {
            path: self.log.path.clone(),
            source,
        })
    }
}

fn is_locked(path: &Path) -> bool {
    File::open(path).is_ok_and(|it| matches!(it.try_lock(), Err(TryLockError::WouldBlock)))
}

/// The path from which a change has taken something that an undo can still bring back.
fn restorable_path(entry: &LogEntry) -> Option<&WorkspacePath> {
    let UndoRecord::Change { path, change, .. } = &entry.record else {
        return None;
    };
    match &**change {
        _ if !entry.is_pending_change() => None,
        RecordedChange::Removed(old)
        | RecordedChange::Placed { old: Some(old), .. }
        | RecordedChange::Overwritten { old, .. }
            if matches!(old.fate, OriginalFate::Kept(_) | OriginalFate::Moved(_)) =>
        {
            Some(path)
        }
        RecordedChange::RemovedDirectory { .. } => Some(path),
        RecordedChange::MovedDirectory { from, .. } => Some(from),
        _ => None,
    }
}
