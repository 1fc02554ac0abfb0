//! Waits for a job until it finishes, a deadline passes, or the user presses Ctrl-C.

use std::time::Duration;

use swarm_api::display::{self, variant_name};
use swarm_api::view::{JobDetail, JobListEntry, JobStatusExplanation, SubmitResponse};
use swarm_api::{ApiError, ErrorCode, RemoteNodeClient};
use swarm_client::SwarmClient;
use swarm_client::replication::REDRAW_INTERVAL;
use swarm_client::replication::{ReplicationMonitor, replicate_before_leaving};
use swarm_client::selector::JobOrTaskSelector;
use swarm_protocol::JobState;
use tokio::time::{Instant, timeout};

use super::delivery::attach_hint;
use super::excluded_nodes::PlacementNoteTracker;
use super::generations::fetch_generations;
use super::logs::TaskLogPrinter;
use super::output::{format_short_duration, format_task_counts, sanitize};
use super::progress::JobProgressDisplay;
use super::stall_monitor::StalledJobMonitor;

/// Maximum number of failure reasons to list.
const REASONS_MAX: usize = 5;
/// Timeout for asking the node why a job failed.
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// What to display while waiting for a job.
pub(super) enum WaitDisplayMode<'a> {
    /// Show the job's progress on standard error.
    Progress,
    /// Stream the output of the selected tasks.
    Follow(&'a mut TaskLogPrinter, &'a JobOrTaskSelector),
}

/// The deadline set by `swarm wait --timeout`.
#[derive(Clone, Copy)]
pub(super) struct WaitDeadline {
    timeout: Duration,
    expires_at: Instant,
}

impl WaitDeadline {
    /// Creates a deadline that expires `timeout` from now.
    pub(super) fn after(timeout: Duration) -> Self {
        Self {
            timeout,
            expires_at: Instant::now() + timeout,
        }
    }

    fn remaining(&self) -> Duration {
        self.expires_at.saturating_duration_since(Instant::now())
    }
}

/// Waits until a job finishes, reporting why if it stalls. `embedded` means that the job runs on an
/// embedded node, which other commands cannot reach.
pub(super) async fn wait_until_finished(
    client: &SwarmClient,
    id: &str,
    embedded: bool,
    deadline: Option<WaitDeadline>,
    display: WaitDisplayMode<'_>,
) -> Result<JobDetail, ApiError> {
    poll_until_finished(client, id, embedded, deadline, display, None).await
}

/// Like [`wait_until_finished`], for a job that this process submitted as attached.
pub(super) async fn wait_attached(
    client: &SwarmClient,
    submitted: &SubmitResponse,
    embedded: bool,
    display: WaitDisplayMode<'_>,
) -> Result<JobDetail, ApiError> {
    let replication = ReplicationMonitor::new(&submitted.job, submitted.acknowledged);
    poll_until_finished(
        client,
        &submitted.job,
        embedded,
        None,
        display,
        Some(replication),
    )
    .await
}

async fn poll_until_finished(
    client: &SwarmClient,
    id: &str,
    embedded: bool,
    deadline: Option<WaitDeadline>,
    mut display: WaitDisplayMode<'_>,
    mut replication: Option<ReplicationMonitor>,
) -> Result<JobDetail, ApiError> {
    let mut progress_bar = JobProgressDisplay::new();
    let mut stall_monitor = StalledJobMonitor::new(embedded);
    let mut placement_notes = PlacementNoteTracker::default();
    let mut id = id.to_owned();
    let mut first = None;
    // The node responds as soon as the job finishes, so the poll interval only delays progress
    // updates.
    let (mut poll_interval, is_whole) = match &display {
        WaitDisplayMode::Progress => (progress_bar.update_interval(), true),
        WaitDisplayMode::Follow(_, target) => (Duration::ZERO, target.is_whole_job()),
    };
    loop {
        let left = deadline.map_or(poll_interval, |deadline| deadline.remaining());
        let wait = left.min(poll_interval).min(stall_monitor.time_until_poll());
        let job = match &mut replication {
            Some(monitor) => {
                monitor.poll(client).await;
                progress_bar.set_replication(monitor.summary());
                client.wait_attached(&id, wait.as_millis()).await?
            }
            None => client.wait_for_job(&id, wait.as_millis()).await?,
        };
        if let Some(note) = placement_notes.update(&job.exclusions) {
            progress_bar.print_message(&note);
        }
        match &mut display {
            WaitDisplayMode::Progress => progress_bar.update(&job),
            WaitDisplayMode::Follow(printer, target) => {
                let selections = &target.select(&job)?;
                printer
                    .print_newly_finished(client, &job, selections)
                    .await?;
                // A task that just produced output will probably produce more, so poll again
                // immediately.
                let has_output = !job.item.state.is_terminal()
                    && printer.print_live(client, &job, selections).await?;
                poll_interval = if has_output {
                    Duration::ZERO
                } else {
                    REDRAW_INTERVAL
                };
            }
        }
        if job.item.state.is_terminal() {
            let next = job.next_generation.clone().filter(|_| is_whole);
            let first = first.get_or_insert(job);
            let Some(next) = next else {
                return Ok(first.clone());
            };
            id = next;
            continue;
        }
        let expired = deadline.filter(|deadline| deadline.remaining().is_zero());
        if let Some(stall_report) = stall_monitor
            .poll(client, &job.item, expired.is_some())
            .await
        {
            if stall_monitor.is_unschedulable() {
                let hint = match embedded {
                    true => "remove `--local` to run the job on one of the nodes that `swarm nodes` lists".to_owned(),
                    false => format!(
                        "install the program on a machine and run `swarm wait {0}`, or run `swarm cancel {0}`",
                        job.item.id
                    ),
                };
                return Err(ApiError::new(ErrorCode::NeverRunnable, stall_report).hint(hint));
            }
            progress_bar.print_message(&stall_report);
        }
        if let Some(deadline) = expired {
            return Err(timeout_error(&job.item, deadline.timeout));
        }
    }
}

fn timeout_error(item: &JobListEntry, waited: Duration) -> ApiError {
    let message = format!(
        "{} is not finished after {}: {}; it is still running",
        item.id,
        format_short_duration(waited),
        format_task_counts(item)
    );
    ApiError::new(ErrorCode::TimedOut, message).hint(format!(
        "run `swarm explain {0}` to see why, or `swarm wait {0}` to keep waiting",
        item.id
    ))
}

/// Awaits `work`, or fails with `interrupted` on Ctrl-C. With an embedded node, Ctrl-C exits the
/// process instead.
pub(super) async fn interruptible<T>(
    embedded: bool,
    work: impl Future<Output = Result<T, ApiError>>,
    interrupted: ApiError,
) -> Result<T, ApiError> {
    if embedded {
        return work.await;
    }
    tokio::select! {
        result = work => result,
        _ = tokio::signal::ctrl_c() => Err(interrupted),
    }
}

/// Awaits a job submission, aborting on Ctrl-C.
pub(super) async fn abort_on_interrupt<T>(
    embedded: bool,
    work: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    let stopped = ApiError::new(
        ErrorCode::Detached,
        "interrupted before the job was acknowledged",
    )
    .hint("run `swarm ls` to list the jobs");
    interruptible(embedded, work, stopped).await
}

/// Awaits `work`, detaching on Ctrl-C. The job keeps running unless its node is embedded.
pub(super) async fn detach_on_interrupt<T>(
    id: &str,
    embedded: bool,
    work: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    let reattach = format!("run `swarm wait {id}` to reattach");
    let result = interruptible(embedded, work, detached_error(id).hint(reattach)).await;
    result.map_err(|failure| match failure.code {
        ErrorCode::Unreachable if !embedded => {
            failure.hint(format!("the job continues; run `swarm wait {id}` on another machine, or here once the node is back"))
        }
        _ => failure,
    })
}

/// Like [`detach_on_interrupt`], for a job that this process submitted as attached. After Ctrl-C,
/// waits until the job is replicated, or until another Ctrl-C.
pub(super) async fn replicate_on_interrupt<T>(
    client: &SwarmClient,
    submitted: &SubmitResponse,
    embedded: bool,
    work: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    let SubmitResponse { id, job, .. } = submitted;
    let result = detach_on_interrupt(id, embedded, work).await;
    match result {
        Err(error) if error.code == ErrorCode::Detached => {
            replicate_before_leaving(client, id, job, tokio::signal::ctrl_c()).await;
            Err(error)
        }
        Err(error) if error.code == ErrorCode::Unreachable && !submitted.acknowledged => {
            Err(error.hint(format!(
                "the job may need files that only this node has; run `swarm wait {id}` once it is back"
            )))
        }
        result => result,
    }
}

/// Builds the message for a user who detached from a job with Ctrl-C.
pub(super) fn detached_error(id: &str) -> ApiError {
    ApiError::new(ErrorCode::Detached, format!("detached: {id} keeps running"))
}

/// Returns `job` with task counts summed over all of its generations: the jobs that run its
/// successive rounds of dynamically added tasks.
fn sum_generations(job: &JobListEntry, all: &[JobDetail]) -> JobListEntry {
    let sum = |of: fn(&JobListEntry) -> u64| all.iter().map(|job| of(&job.item)).sum();
    let tasks = sum(|job| job.tasks);
    let done = sum(|job| job.done);
    JobListEntry {
        tasks,
        done,
        failed: sum(|job| job.failed),
        cancelled: sum(|job| job.cancelled),
        ..job.clone()
    }
}

/// Prints a summary of a finished job, across all generations. Fails unless every task succeeded.
pub(super) async fn report_job_result(
    client: &SwarmClient,
    job: &JobDetail,
    embedded: bool,
) -> Result<(), ApiError> {
    let attach = job.workspace().map(|_| attach_hint(&job.item.id));
    report_job_result_with_hint(client, job, |explanation| {
        if embedded {
            String::new()
        } else {
            attach.as_ref().unwrap_or(&explanation.hint).clone()
        }
    })
    .await?;
    if let Some(hint) = attach {
        stderr_line!("hint: {hint}");
    }
    Ok(())
}

/// Like [`report_job_result`], with the caller's own hint for a failed job.
pub(super) async fn report_job_result_with_hint(
    client: &SwarmClient,
    job: &JobDetail,
    hint: impl FnOnce(&JobStatusExplanation) -> String,
) -> Result<(), ApiError> {
    let all = fetch_generations(client, job, &JobOrTaskSelector::parse(&job.item.job)?).await?;
    let failed = all
        .iter()
        .map(|job| &job.item)
        .find(|item| item.state != JobState::Done);
    let item = &sum_generations(failed.unwrap_or(&job.item), &all);
    let summary = format!(
        "{} {}: {}",
        item.id,
        variant_name(&item.state),
        format_task_counts(item)
    );
    if item.state == JobState::Done {
        stderr_line!("{summary}");
        return Ok(());
    }
    // The job is reported as failed even if the node cannot explain why in time.
    let explained = timeout(EXPLAIN_TIMEOUT, client.explain(&item.job, None)).await;
    let Ok(Ok(explanation)) = explained else {
        return Err(ApiError::new(ErrorCode::JobFailed, summary)
            .hint(format!("run `swarm explain {}` to see why", item.id)));
    };
    let reasons = &explanation.reasons;
    let named = reasons
        .iter()
        .take(REASONS_MAX)
        .map(|reason| format!("  {}", sanitize(&reason.text)));
    let more = reasons.len().saturating_sub(REASONS_MAX);
    let more =
        (more > 0).then(|| format!("  and {}", display::pluralize(more as u64, "other reason")));
    let lines: Vec<String> = [summary].into_iter().chain(named).chain(more).collect();
    Err(ApiError::new(ErrorCode::JobFailed, lines.join("\n")).hint(hint(&explanation)))
}
