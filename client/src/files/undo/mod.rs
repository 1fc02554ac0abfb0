//! `swarm undo`: reverses the changes in a run's undo log, last first. Needs no node.
//!
//! Invariants:
//! - A file is restored only if it is still as the run has left it, unless the undo is forced. A database with its
//!   journals, or a repository, counts as one file.
//! - Nothing is deleted. What an undo displaces goes to the trash.
//! - If an original of a task cannot return, the task's new files stay: they may be all that is left of it.
//! - An interrupted undo is finished by repeating it.
//!
//! `runs` finds the log, and `steps` reads it. `revert` goes through the steps: `holds` and `units` say which must
//! stay, `reversal` chooses the `operations` for each other one, and `view` simulates those.

mod holds;
mod operations;
mod report;
mod reversal;
mod revert;
mod runs;
mod steps;
#[cfg(test)]
mod tests;
mod units;
mod view;

use std::collections::BTreeSet;
use std::fs::TryLockError;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use swarm_api::LAST_JOB_ALIAS;
use swarm_api::display::sanitize;

pub use self::report::{UndoAction, UndoReport};
use self::runs::{LoggedRun, find_run, latest_pending_job, other_deliveries};
use super::apply::{ApplyError, mark_undone};
use super::trash::DeliveryRecord;
use super::tree::as_std_path;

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
    /// Whether to undo a change even if its file has changed since the run. That file then goes to the trash.
    pub is_forced: bool,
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
        if other.steps.is_empty() && other.is_idle() {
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
    let report = LoggedRun::read(&run.directory)?.revert(request)?;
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
