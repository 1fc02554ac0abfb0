//! Finds the run that the user means among the logs in the trash.

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use swarm_api::LAST_JOB_ALIAS;
use swarm_api::display::sanitize;

use super::revert::revert;
use super::steps::{LoggedStep, read_steps};
use super::{UndoError, UndoReport, UndoRequest};
use crate::files::trash::log::{LOG_NAME, LogEntry, UndoLog};
use crate::files::trash::roots::{find_orphaned_root, list_runs};
use crate::files::trash::{DeliveredJob, DeliveryRecord};
use crate::files::tree::as_std_path;

/// The fewest digits that identify a job.
const ID_DIGITS_MIN: usize = 6;

/// The log of one run.
pub(super) struct LoggedRun {
    pub directory: PathBuf,
    pub log: UndoLog,
    pub entries: Vec<LogEntry>,
    pub steps: Vec<LoggedStep>,
}

pub(super) fn find_run(request: &UndoRequest<'_>) -> Result<LoggedRun, UndoError> {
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
            (Some(_), _) if run.steps.is_empty() => {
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

pub(super) fn latest_pending_job(request: &UndoRequest<'_>) -> Option<String> {
    let directories = runs_newest_first(request.trash).into_iter();
    let runs = directories.flat_map(|directory| LoggedRun::read(&directory));
    runs.filter(LoggedRun::has_pending_changes).find_map(|run| {
        let mut deliveries = run.deliveries();
        let delivery = deliveries.find(|it| run.belongs_to(it, request.directory))?;
        Some(delivery.job.id.clone())
    })
}

/// The other logs of the jobs of `run`.
pub(super) fn other_deliveries(run: &LoggedRun, trash: &Path) -> Vec<LoggedRun> {
    let jobs = BTreeSet::from_iter(run.deliveries().map(|it| &it.job.full_id));
    let directories = runs_newest_first(trash).into_iter();
    directories
        .filter(|it| *it != run.directory)
        .flat_map(|it| LoggedRun::read(&it))
        .filter(|other| other.deliveries().any(|it| jobs.contains(&it.job.full_id)))
        .collect()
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
    pub(super) fn read(directory: &Path) -> Result<Self, UndoError> {
        let (log, entries) = UndoLog::open(directory).map_err(|source| UndoError::Log {
            path: directory.join(LOG_NAME),
            source,
        })?;
        Ok(Self {
            directory: directory.to_owned(),
            log,
            steps: read_steps(&entries),
            entries,
        })
    }

    pub(super) fn deliveries(&self) -> impl Iterator<Item = &DeliveryRecord> {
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
        let is_change_inside = |step: &LoggedStep| {
            step.paths()
                .any(|it| as_std_path(it).starts_with(directory))
        };
        match destination.starts_with(directory) {
            true => destination == directory,
            false => self.steps.iter().any(is_change_inside),
        }
    }

    pub(super) fn is_for(&self, directory: &Path) -> bool {
        self.deliveries().any(|it| self.has_changed(it, directory))
    }

    /// Whether no process is delivering the run.
    pub(super) fn is_idle(&self) -> bool {
        let mut journals = self.deliveries().map(|it| as_std_path(&it.journal));
        !self.is_downloading() && !journals.any(is_locked)
    }

    pub(super) fn is_downloading(&self) -> bool {
        is_locked(&self.directory)
    }

    pub(super) fn has_pending_changes(&self) -> bool {
        self.steps.iter().any(LoggedStep::is_pending)
    }

    /// The name of its directory in each root of the trash.
    pub(super) fn name(&self) -> String {
        let name = self.directory.file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    }

    pub(super) fn revert(&self, request: &UndoRequest<'_>) -> Result<UndoReport, UndoError> {
        revert(self, request).map_err(|source| UndoError::Log {
            path: self.log.path.clone(),
            source,
        })
    }
}

fn is_locked(path: &Path) -> bool {
    File::open(path).is_ok_and(|it| matches!(it.try_lock(), Err(TryLockError::WouldBlock)))
}
