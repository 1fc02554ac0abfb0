//! Tells the user whether a job still depends on this machine, and waits until it does not.
//!
//! Invariant: while a job is followed, only a lack of disk space prints a message. Other progress
//! appears in the progress bar, so that standard error stays that of the tasks.

use std::convert::Infallible;
use std::time::Duration;

use swarm_api::ApiError;
use swarm_api::display::format_bytes;
use swarm_api::view::{JobDataStatus, NodeListEntry, NodeState, SubmitResponse};
use tokio::time::{Instant, sleep, timeout};

use crate::SwarmClient;
use crate::frontend::{Notice, NoticeLevel, OutputStream};

/// How often progress is requested while a person watches.
pub const REDRAW_INTERVAL: Duration = Duration::from_millis(400);
/// Timeout for one request for a job's replication status. The next poll retries.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Without a terminal, how long a wait for replication lasts before it is first mentioned.
const FIRST_LINE_DELAY: Duration = Duration::from_secs(3);
/// Without a terminal, the interval between further progress lines.
const LINE_INTERVAL: Duration = Duration::from_secs(15);
const FREE_SPACE_HINT: &str =
    "run `swarm df` to see the disk usage, and `swarm prune` to remove finished jobs";

/// Polls the replication of an attached job until it is acknowledged and has a replica.
#[derive(Debug)]
pub struct ReplicationMonitor {
    /// The job's full id, until the job is replicated.
    pending_job: Option<String>,
    status: Option<JobDataStatus>,
    has_warned: bool,
}

impl ReplicationMonitor {
    pub fn new(job: &str, is_acknowledged: bool) -> Self {
        Self {
            pending_job: (!is_acknowledged).then(|| job.to_owned()),
            status: None,
            has_warned: false,
        }
    }

    /// Turns to another job of the same run.
    pub(crate) fn watch(&mut self, job: &str, is_acknowledged: bool) {
        self.pending_job = (!is_acknowledged).then(|| job.to_owned());
    }

    /// Updates the status. Warns the first time that disk space is missing.
    pub async fn poll(&mut self, client: &SwarmClient) {
        let Some(job) = &self.pending_job else { return };
        let Some(status) = fetch_status(client, job).await else {
            return;
        };
        self.status = Some(status);
        if status.acknowledged && status.has_replica {
            self.pending_job = None;
        } else if status.missing_bytes > 0 && !std::mem::replace(&mut self.has_warned, true) {
            let cause = describe_missing_space(&status);
            let text = format!("{cause}; keep this machine on until the job finishes");
            let warning = Notice::new(NoticeLevel::Warning, text).hint(FREE_SPACE_HINT);
            client.frontend.notify(warning);
        }
    }

    /// The text for the progress bar. A job that was acknowledged at once has none.
    pub fn summary(&self) -> Option<String> {
        self.status.map(|status| match status.acknowledged {
            true if status.has_replica => "replicated".to_owned(),
            true => "not replicated".to_owned(),
            false => describe_progress(&status),
        })
    }
}

/// Detaches from a job, and shows the progress until the job is acknowledged. There is no time
/// limit while data is being copied.
///
/// # Errors
///
/// Fails if the other nodes are unreachable, or lack the disk space. The job keeps running.
async fn wait_for_acknowledgement(client: &SwarmClient, job: &str) -> Result<(), ApiError> {
    tokio::select! {
        acknowledged = client.detach(job) => acknowledged,
        never = show_progress(client, job) => match never {},
    }
}

/// Waits for the acknowledgement of the `jobs` of a run that the user has detached from, until `interrupt`
/// completes. Warns if the run still depends on this machine.
pub async fn replicate_before_leaving(
    client: &SwarmClient,
    id: &str,
    jobs: &[String],
    interrupt: impl Future,
) {
    let Some(latest) = jobs.last() else { return };
    let wait_for_all = async {
        for job in jobs {
            wait_for_acknowledgement(client, job).await?;
        }
        Ok::<_, ApiError>(())
    };
    let cause = tokio::select! {
        acknowledged = wait_for_all => match acknowledged {
            Ok(()) => return warn_if_alone(client, latest).await,
            Err(error) => error.message,
        },
        _ = interrupt => format!("`swarm show {id}` shows when it is"),
    };
    client.frontend.warn(format!(
        "keep this machine on, because the job is not replicated: {cause}"
    ));
}

/// Warns if a job was acknowledged although none of the swarm's other permanent nodes has it.
pub async fn warn_if_alone(client: &SwarmClient, job: &str) {
    let Ok(nodes) = client.nodes().await else {
        return;
    };
    let is_permanent_member =
        |node: &&NodeListEntry| node.state != NodeState::Left && node.is_permanent();
    let others = nodes
        .items
        .iter()
        .filter(is_permanent_member)
        .count()
        .saturating_sub(1);
    if others == 0 {
        return;
    }
    // The list cannot tell: a node that has just failed is still shown as alive.
    let data = client.job_data(job).await;
    if data.is_ok_and(|data| data.has_replica || !data.acknowledged) {
        return;
    }
    let reason = match client.status().await {
        Ok(status) if status.removed => "this machine was removed from the swarm".to_owned(),
        _ => format!("no other node is reachable ({others} known)"),
    };
    client.frontend.warn(format!(
        "{reason}, so the job is stored only on this machine"
    ));
}

/// Completes a submission that the node answered before the job was acknowledged.
pub async fn complete_submission(
    client: &SwarmClient,
    mut submitted: SubmitResponse,
) -> Result<SubmitResponse, ApiError> {
    if !submitted.acknowledged {
        let acknowledged = wait_for_acknowledgement(client, &submitted.job).await;
        acknowledged.map_err(|error| ApiError {
            message: format!("{} is not replicated: {}", submitted.id, error.message),
            ..error
        })?;
        submitted.acknowledged = true;
    }
    Ok(submitted)
}

async fn show_progress(client: &SwarmClient, job: &str) -> Infallible {
    let mut bar = None;
    let mut next_line = Instant::now() + FIRST_LINE_DELAY;
    loop {
        sleep(REDRAW_INTERVAL).await;
        let Some(status) = fetch_status(client, job).await else {
            continue;
        };
        if status.acknowledged {
            // Only the results so far still lack copies, and their progress is not reported.
            bar = None;
            if Instant::now() >= next_line {
                next_line = Instant::now() + LINE_INTERVAL;
                client
                    .frontend
                    .info("replicating results; keep this machine on");
            }
        } else if client.frontend.is_interactive(OutputStream::Stderr) {
            let bar =
                bar.get_or_insert_with(|| client.frontend.start_transfer(1, status.input_bytes));
            bar.describe("replicating the inputs");
            bar.set_position(status.replicated_bytes);
        } else if Instant::now() >= next_line {
            next_line = Instant::now() + LINE_INTERVAL;
            client.frontend.info(format!(
                "{}; keep this machine on",
                describe_progress(&status)
            ));
        }
    }
}

/// Returns `None` on any error, because the status is only advisory.
async fn fetch_status(client: &SwarmClient, job: &str) -> Option<JobDataStatus> {
    let response = timeout(STATUS_TIMEOUT, client.job_data(job)).await;
    response.ok()?.ok()
}

/// Describes unfinished replication, as in `replicating inputs: 1.0MiB of 4.0MiB`.
pub fn describe_progress(status: &JobDataStatus) -> String {
    format!(
        "replicating inputs: {} of {}",
        format_bytes(status.replicated_bytes),
        format_bytes(status.input_bytes)
    )
}

pub fn describe_missing_space(status: &JobDataStatus) -> String {
    format!(
        "the other nodes lack {} of disk space to replicate the job's {} of inputs",
        format_bytes(status.missing_bytes),
        format_bytes(status.input_bytes)
    )
}
