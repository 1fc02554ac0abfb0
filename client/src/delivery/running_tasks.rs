//! Finds the misses of tasks that are still running, so that a long task does not fail at its end.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use swarm_api::view::{SubmitResponse, TaskRangeListEntry};
use swarm_api::{ApiError, ErrorCode, Remedy};
use swarm_protocol::workspace::{AccessLog, WorkspaceReport};
use swarm_protocol::{CapturedOutputContent, codec};
use swarm_workspace::capture::{MissChecker, MissedPath};
use tokio::time::{Instant, sleep};

use super::WorkspaceJob;
use super::misses::{MissDecision, MissResolver, MissesByTask, describe_miss, remedy_for};
use super::problems::task_name;
use crate::SwarmClient;
use crate::blocking::blocking;
use crate::follow::{ResultDownloader, TaskId, TaskResultReader};

/// How many running tasks are asked for their logs at once.
pub(super) const POLLED_TASKS_MAX: usize = 32;
/// How long `swarm run --detach` waits for a node to take a task.
const START_WAIT: Duration = Duration::from_secs(3);
/// How long it waits for a node to fetch the task's files and software.
const PREPARATION_WAIT: Duration = Duration::from_secs(600);
const DETACH_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a task runs before its log is read. By then it has shown more than its first miss.
const RUNNING_LOG_INTERVAL: Duration = Duration::from_secs(2);

/// A detached job after its check.
pub struct DetachCheck {
    /// The latest job of the run.
    pub job: Arc<WorkspaceJob>,
    pub submitted: SubmitResponse,
    /// Whether a task has been seen to run without a miss.
    pub is_checked: bool,
}

/// Returns what some running tasks of the job `id` have missed so far. A task whose node does not
/// answer is checked when it finishes.
pub(super) async fn find_running_misses(
    client: &SwarmClient,
    job: &WorkspaceJob,
    id: &str,
    checker: &mut MissChecker,
    tasks: &[TaskId],
) -> MissesByTask {
    check_logs(job, checker, running_logs(client, job, id, tasks).await)
}

/// Stays with a detached job until a task has finished without a miss, or the first tasks have run for
/// `duration` without one. Sends what they miss meanwhile, since nobody will be there to do so later.
///
/// # Errors
///
/// Cancels the job and fails if a task needs something that may not be sent.
pub async fn check_before_detaching(
    client: &SwarmClient,
    mut job: Arc<WorkspaceJob>,
    mut submitted: SubmitResponse,
    duration: Duration,
) -> Result<DetachCheck, ApiError> {
    let mut resolver = MissResolver::new(client, &job, &BTreeSet::new(), SystemTime::now())?;
    let is_checked = loop {
        let mut checker = resolver.checker(&job)?;
        let watch = watch_first_tasks(client, &job, &submitted.job, &mut checker, duration);
        let Some(mut misses) = watch.await? else {
            break false;
        };
        if misses.is_empty() {
            break true;
        }
        let decision = resolver.decide(&job, &mut misses).await?;
        if decision == MissDecision::Accept {
            break true;
        }
        client.cancel(&submitted.job).await?;
        if let (MissDecision::Fail, Some((position, missed))) = (decision, misses.first_key_value())
        {
            let directory = &job.manifest.working_directory;
            let (name, cause) = (
                task_name(&job, *position),
                describe_miss(&missed[0], directory),
            );
            let error = ApiError::new(
                ErrorCode::JobFailed,
                format!("{name} {cause}; the job was cancelled"),
            );
            return Err(error.remedy(remedy_for(
                &mut checker,
                misses.values().flatten(),
                directory,
            )));
        }
        let continuation = resolver
            .continue_job(&job, &submitted.job, &job.selections(), false)
            .await?;
        job = continuation.job;
        submitted.job = continuation.submitted.job;
    };
    Ok(DetachCheck {
        job,
        submitted,
        is_checked,
    })
}

/// The program that a task has started and lacked, if the next attempt can have it.
pub(super) fn missing_program(
    checker: &mut MissChecker,
    entry: &TaskRangeListEntry,
) -> Option<MissedPath> {
    match &entry.remedy {
        Some(Remedy::ShipProgram(name)) => checker.check_missing_program(name),
        _ => None,
    }
}

/// Returns what the first tasks have missed, or `None` if none has started.
async fn watch_first_tasks(
    client: &SwarmClient,
    job: &WorkspaceJob,
    id: &str,
    checker: &mut MissChecker,
    duration: Duration,
) -> Result<Option<MissesByTask>, ApiError> {
    let waiting_since = Instant::now();
    let (mut polled_at, mut running_since) = (waiting_since, None);
    let mut is_announced = false;
    loop {
        sleep(DETACH_POLL_INTERVAL).await;
        if let Some(misses) = check_first_finished_task(client, job, id, checker).await? {
            return Ok(Some(misses));
        }
        if polled_at.elapsed() < RUNNING_LOG_INTERVAL.min(duration) {
            continue;
        }
        let running = client.running(id, 0, 0).await?.items.into_iter();
        let running = Vec::from_iter(running.take(POLLED_TASKS_MAX).map(|it| TaskId {
            stage: 0,
            index: it.task,
        }));
        let logs = running_logs(client, job, id, &running).await;
        let patience = match running.is_empty() {
            true => START_WAIT.min(duration),
            false => PREPARATION_WAIT,
        };
        if !logs.is_empty() {
            let since = *running_since.get_or_insert(polled_at);
            let misses = check_logs(job, checker, logs);
            if !misses.is_empty() || since.elapsed() >= duration {
                return Ok(Some(misses));
            }
        } else if waiting_since.elapsed() >= patience {
            return Ok(running_since.map(|_| MissesByTask::new()));
        }
        if !std::mem::replace(&mut is_announced, true) {
            let seconds = duration.as_secs();
            client.frontend.progress(format!(
                "checking for {seconds}s that the first tasks have the files they need"
            ));
        }
        polled_at = Instant::now();
    }
}

async fn running_logs(
    client: &SwarmClient,
    job: &WorkspaceJob,
    id: &str,
    tasks: &[TaskId],
) -> Vec<(usize, AccessLog)> {
    let fetch = |task: TaskId| async move {
        let response = client
            .live_accesses(id, task.stage, task.index)
            .await
            .ok()?;
        let CapturedOutputContent::Inline(bytes) = response.log?.content().ok()? else {
            return None;
        };
        Some((
            job.position(task)?,
            codec::decode::<AccessLog>(&bytes, bytes.len()).ok()?,
        ))
    };
    let logs = join_all(tasks.iter().copied().map(fetch)).await;
    logs.into_iter().flatten().collect()
}

fn check_logs(
    job: &WorkspaceJob,
    checker: &mut MissChecker,
    logs: Vec<(usize, AccessLog)>,
) -> MissesByTask {
    let misses = logs.into_iter().map(|(position, log)| {
        let missed = checker.check_running(&job.manifest, job.task(position), &log);
        (position, missed)
    });
    misses.filter(|(_, missed)| !missed.is_empty()).collect()
}

/// Returns `None` if no task has finished.
async fn check_first_finished_task(
    client: &SwarmClient,
    job: &WorkspaceJob,
    id: &str,
    checker: &mut MissChecker,
) -> Result<Option<MissesByTask>, ApiError> {
    let mut entries = client.tasks(id, Some(0), 0).await?;
    while let Some(entry) = entries.next().await? {
        let first = job.position(TaskId {
            stage: 0,
            index: entry.indexes().start,
        });
        let Some(position) = first.filter(|_| entry.state.is_some()) else {
            continue;
        };
        let mut missed = Vec::from_iter(missing_program(checker, &entry));
        if let Some(changes) = &entry.changes {
            let holders = entry.holders.as_slice().into();
            let mut archive =
                TaskResultReader::new(ResultDownloader::new(client), changes.content()?, holders);
            // `swarm attach` reports an archive that cannot be read.
            let report =
                blocking(move || WorkspaceReport::read_header(&mut archive).unwrap_or_default());
            let report = report.await;
            missed.extend(
                checker
                    .check(&job.manifest, job.task(position), &report)
                    .missed,
            );
        }
        let of_task = (!missed.is_empty()).then_some((position, missed));
        return Ok(Some(MissesByTask::from_iter(of_task)));
    }
    Ok(None)
}
