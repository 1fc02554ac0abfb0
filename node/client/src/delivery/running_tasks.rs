//! Finds the misses of tasks that are still running, so that a long task does not fail at its end.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use swarm_api::view::SubmitResponse;
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::workspace::{AccessLog, WorkspaceReport};
use swarm_protocol::{CapturedOutputContent, codec};
use swarm_workspace::capture::MissChecker;
use tokio::time::{Instant, sleep};

use super::WorkspaceJob;
use super::misses::{MissDecision, MissResolver, MissesByTask, describe_miss, remedy_for};
use super::problems::task_name;
use crate::SwarmClient;
use crate::blocking::blocking;
use crate::follow::{ResultDownloader, TaskId, TaskResultReader};

/// How many running tasks are asked for their logs at once.
pub(super) const POLLED_TASKS_MAX: usize = 32;
/// How long `swarm run --detach` waits for the misses of a task.
const DETACH_WAIT: Duration = Duration::from_secs(2);
const DETACH_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns what some running tasks of the job `id` have missed so far. A task whose node does not
/// answer is checked when it finishes.
pub(super) async fn find_running_misses(
    client: &SwarmClient,
    job: &WorkspaceJob,
    id: &str,
    checker: &mut MissChecker,
    tasks: &[TaskId],
) -> MissesByTask {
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
    let logs = join_all(tasks.iter().copied().map(fetch))
        .await
        .into_iter()
        .flatten();
    let misses = logs.map(|(position, log)| {
        (
            position,
            checker.check_running(&job.manifest, job.task(position), &log),
        )
    });
    misses.filter(|(_, missed)| !missed.is_empty()).collect()
}

/// Waits briefly for what a detached job's first task misses, since nobody will be there to send it
/// later. Returns the latest job of the run.
///
/// # Errors
///
/// Cancels the job and fails if the task needs something that may not be sent.
pub async fn check_before_detaching(
    client: &SwarmClient,
    mut job: Arc<WorkspaceJob>,
    mut submitted: SubmitResponse,
) -> Result<SubmitResponse, ApiError> {
    if job.plan.has_side_effects {
        return Ok(submitted);
    }
    let mut resolver = MissResolver::new(client, &job, &BTreeSet::new(), SystemTime::now())?;
    loop {
        let mut checker = resolver.checker(&job)?;
        let mut misses = wait_for_first_task(client, &job, &submitted.job, &mut checker).await?;
        if misses.is_empty() {
            return Ok(submitted);
        }
        let decision = resolver.decide(&job, &mut misses).await?;
        if decision == MissDecision::Accept {
            return Ok(submitted);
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
    }
}

async fn wait_for_first_task(
    client: &SwarmClient,
    job: &WorkspaceJob,
    id: &str,
    checker: &mut MissChecker,
) -> Result<MissesByTask, ApiError> {
    let deadline = Instant::now() + DETACH_WAIT;
    while Instant::now() < deadline {
        sleep(DETACH_POLL_INTERVAL).await;
        if let Some((position, report)) = first_report(client, job, id).await? {
            let missed = checker
                .check(&job.manifest, job.task(position), &report)
                .missed;
            return Ok(MissesByTask::from_iter(
                (!missed.is_empty()).then_some((position, missed)),
            ));
        }
    }
    // By now a running task has shown more than its first miss.
    let running = client
        .running(id, 0, 0)
        .await?
        .items
        .into_iter()
        .take(POLLED_TASKS_MAX);
    let running = Vec::from_iter(running.map(|it| TaskId {
        stage: 0,
        index: it.task,
    }));
    Ok(find_running_misses(client, job, id, checker, &running).await)
}

/// The report of the first task that has finished. Empty if it has none.
async fn first_report(
    client: &SwarmClient,
    job: &WorkspaceJob,
    id: &str,
) -> Result<Option<(usize, WorkspaceReport)>, ApiError> {
    let mut entries = client.tasks(id, Some(0), 0).await?;
    while let Some(entry) = entries.next().await? {
        let first = job.position(TaskId {
            stage: 0,
            index: entry.indexes().start,
        });
        let Some(position) = first.filter(|_| entry.state.is_some()) else {
            continue;
        };
        let Some(changes) = &entry.changes else {
            return Ok(Some((position, WorkspaceReport::default())));
        };
        let mut archive = TaskResultReader::new(
            ResultDownloader::new(client),
            changes.content()?,
            entry.holders.as_slice().into(),
        );
        // `swarm attach` reports an archive that cannot be read.
        let report =
            blocking(move || WorkspaceReport::read_header(&mut archive).unwrap_or_default());
        return Ok(Some((position, report.await)));
    }
    Ok(None)
}
