//! Watches a job as a whole: shows its progress, its replication and the nodes that are left out, and
//! says why it does not progress.

use std::time::Duration;

use swarm_api::display::{format_short_duration, format_task_counts, sanitize};
use swarm_api::view::{JobDetail, JobListEntry, RunParts, run_digits};
use swarm_api::{ApiError, ErrorCode};
use tokio::time::{Instant, sleep};

use super::NEXT_PART_POLL_INTERVAL;
use super::stall::StalledJobMonitor;
use crate::SwarmClient;
use crate::frontend::OutputStream;
use crate::replication::{REDRAW_INTERVAL, ReplicationMonitor};
use crate::tree::{JobTree, OPEN_RUN_REASON};

/// How often progress is requested while nobody watches.
const UNWATCHED_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// How often a run is found without work before the user is told.
const QUIET_IDLE_POLLS: u32 = 5;

/// How to wait for a job.
#[derive(Clone, Copy, Debug)]
pub struct WaitOptions {
    /// Whether this process has submitted the job as attached.
    pub is_attached: bool,
    /// Whether the job is known to be replicated. Otherwise its replication is watched too.
    pub is_acknowledged: bool,
    pub shows_progress: bool,
    pub deadline: Option<WaitDeadline>,
}

/// When to stop waiting for a job.
#[derive(Clone, Copy, Debug)]
pub struct WaitDeadline {
    timeout: Duration,
    expires_at: Instant,
}

impl WaitDeadline {
    /// Creates a deadline that expires `timeout` from now.
    pub fn after(timeout: Duration) -> Self {
        Self {
            timeout,
            expires_at: Instant::now() + timeout,
        }
    }

    fn remaining(&self) -> Duration {
        self.expires_at.saturating_duration_since(Instant::now())
    }
}

/// Polls one job, or its generations in turn. Dropping it removes the progress display.
pub(crate) struct JobMonitor<'a> {
    client: &'a SwarmClient,
    options: WaitOptions,
    replication: ReplicationMonitor,
    placement_note: Option<String>,
    is_downloading: bool,
    pub(crate) stalls: StalledJobMonitor,
    /// The numbers of all, succeeded and failed tasks in the other parts of the job's run.
    pub(crate) other_tasks: [u64; 3],
}

impl Default for WaitOptions {
    fn default() -> Self {
        Self {
            is_attached: false,
            is_acknowledged: true,
            shows_progress: true,
            deadline: None,
        }
    }
}

/// Waits until a job and all of its generations have finished, whether or not they succeed.
///
/// # Errors
///
/// Fails if the deadline passes, the node is unreachable, or no node can run the job.
pub async fn wait_until_finished(
    client: &SwarmClient,
    id: &str,
    options: WaitOptions,
) -> Result<JobTree, ApiError> {
    let mut monitor = JobMonitor::new(client, id, options);
    let first = monitor.wait_for_generation(id).await?;
    if first.item.part().is_some() {
        monitor.wait_for_parts(id).await?;
        return JobTree::starting_at(client, first).await;
    }
    let mut tree = JobTree::new(first);
    while let Some(next) = &tree.last().next_generation {
        let next = monitor.wait_for_generation(next).await?;
        tree.push(next);
    }
    Ok(tree)
}

impl<'a> JobMonitor<'a> {
    pub(crate) fn new(client: &'a SwarmClient, id: &str, options: WaitOptions) -> Self {
        Self {
            client,
            options,
            replication: ReplicationMonitor::new(id, options.is_acknowledged),
            placement_note: None,
            is_downloading: false,
            stalls: StalledJobMonitor::new(client.is_embedded),
            other_tasks: [0; 3],
        }
    }

    /// Watches the replication of another job of the same run.
    pub(crate) fn watch_replication(&mut self, job: &str, is_acknowledged: bool) {
        self.replication.watch(job, is_acknowledged);
    }

    /// Returns the job once it has finished or an update is due, and shows the news.
    pub(crate) async fn refresh(&mut self, id: &str) -> Result<JobDetail, ApiError> {
        let (client, options) = (self.client, self.options);
        self.replication.poll(client).await;
        let is_watched =
            options.shows_progress && client.frontend.is_interactive(OutputStream::Stderr);
        let interval = if is_watched {
            REDRAW_INTERVAL
        } else {
            UNWATCHED_POLL_INTERVAL
        };
        let until_stall_check = self.stalls.time_until_poll().max(REDRAW_INTERVAL);
        let until_deadline = options.deadline.map_or(interval, |it| it.remaining());
        let wait_ms = interval
            .min(until_stall_check)
            .min(until_deadline)
            .as_millis();
        let mut job = match options.is_attached {
            true => client.wait_attached(id, wait_ms).await?,
            false => client.wait_for_job(id, wait_ms).await?,
        };
        self.print_placement_note(&job);
        job.item.id = format!(
            "{}-{}",
            job.item.name,
            run_digits(&job.item.job, &job.item.labels)
        );
        // A job's only task has no output to disturb while it waits for a download.
        let is_downloading =
            options.is_attached && job.item.tasks == 1 && self.stalls.download().is_some();
        if std::mem::replace(&mut self.is_downloading, is_downloading) && !is_downloading {
            client.frontend.clear_job_progress();
        }
        if options.shows_progress
            || (is_downloading && client.frontend.is_interactive(OutputStream::Stderr))
        {
            let mut whole = job.clone();
            let JobListEntry {
                tasks,
                done,
                failed,
                ..
            } = &mut whole.item;
            for (count, other) in [tasks, done, failed].into_iter().zip(self.other_tasks) {
                *count += other;
            }
            let download = self.stalls.download().map(str::to_owned);
            let transfer = download.or_else(|| self.replication.summary());
            client
                .frontend
                .show_job_progress(&whole, transfer.as_deref());
        }
        Ok(job)
    }

    /// Names the nodes that are left out, if that is news.
    pub(crate) fn print_placement_note(&mut self, job: &JobDetail) {
        let Some(note) = &job.exclusions.placement_note else {
            return;
        };
        if self.placement_note.replace(note.clone()).as_ref() != Some(note) {
            self.client
                .frontend
                .info(format!("note: {}", sanitize(note)));
        }
    }

    /// Waits until the run of the job `id` has an end, and all of its parts have finished.
    async fn wait_for_parts(&mut self, id: &str) -> Result<(), ApiError> {
        let mut idle_polls = 0;
        loop {
            let RunParts { run, items, .. } = self.client.run_parts(id, false).await?;
            if run.is_finished() {
                return Ok(());
            }
            if let Some(part) = items.iter().find(|it| !it.is_finished()) {
                self.other_tasks = [
                    run.tasks - part.tasks,
                    run.done - part.done,
                    run.failed - part.failed,
                ];
                self.wait_for_generation(&part.job).await?;
                continue;
            }
            if let Some(deadline) = self.options.deadline.filter(|it| it.remaining().is_zero()) {
                return Err(timeout_error(&run, deadline.timeout));
            }
            idle_polls += 1;
            if idle_polls == QUIET_IDLE_POLLS {
                self.client
                    .frontend
                    .info(format!("{} is waiting: {OPEN_RUN_REASON}", run.id));
            }
            sleep(NEXT_PART_POLL_INTERVAL).await;
        }
    }

    async fn wait_for_generation(&mut self, id: &str) -> Result<JobDetail, ApiError> {
        loop {
            let job = self.refresh(id).await?;
            if job.item.is_finished() {
                return Ok(job);
            }
            let expired = self.options.deadline.filter(|it| it.remaining().is_zero());
            if let Some(report) = self
                .stalls
                .poll(self.client, &job.item, expired.is_some())
                .await
            {
                if self.stalls.is_unschedulable() {
                    return Err(self.unschedulable_error(&job.item, report));
                }
                self.client.frontend.info(report);
            }
            if let Some(deadline) = expired {
                return Err(timeout_error(&job.item, deadline.timeout));
            }
        }
    }

    fn unschedulable_error(&self, job: &JobListEntry, report: String) -> ApiError {
        let hint = match self.client.is_embedded {
            true => "remove `--local` to run the job on one of the nodes that `swarm nodes` lists"
                .to_owned(),
            false => format!(
                "install the program on a machine and run `swarm wait {0}`, or run `swarm cancel {0}`",
                job.id
            ),
        };
        ApiError::new(ErrorCode::NeverRunnable, report).hint(hint)
    }
}

impl Drop for JobMonitor<'_> {
    fn drop(&mut self) {
        self.client.frontend.clear_job_progress();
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
