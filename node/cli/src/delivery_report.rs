//! Reports to the swarm that all results of a job were written, so that it may delete its copies.
//!
//! Invariant: only a job that had succeeded before its results were read is reported, and only if
//! none of them was skipped or lost.

use std::time::Duration;

use swarm_api::view::{JobDetail, JobStageSummary};
use swarm_api::{ApiError, RemoteNodeClient};
use swarm_client::SwarmClient;
use swarm_client::selector::JobOrTaskSelector;
use swarm_protocol::JobState;
use tokio::time::timeout;

use crate::generations::fetch_generations;

/// How long a command waits for the swarm to record a delivery.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The generations of a job to report as delivered. Empty unless all of them have succeeded.
#[derive(Debug, Default)]
pub(crate) struct PendingDeliveryReport {
    /// Full ids.
    jobs: Vec<String>,
}

impl PendingDeliveryReport {
    /// Call this before reading the job's results, unless all generations had finished by then.
    pub(crate) async fn prepare(client: &SwarmClient, job: &JobDetail) -> Result<Self, ApiError> {
        let whole_job = JobOrTaskSelector::parse(&job.item.job)?;
        let generations = fetch_generations(client, job, &whole_job).await?;
        if generations.iter().any(|it| it.item.state != JobState::Done) {
            return Ok(Self::default());
        }
        let jobs = generations.into_iter().map(|it| it.item.job).collect();
        Ok(Self { jobs })
    }

    /// Call this once every result is written.
    pub(crate) async fn send(self, client: &SwarmClient) {
        for job in &self.jobs {
            report_delivered(client, job).await;
        }
    }
}

/// Whether a job's output files are all of its results. The result of a final stage without output
/// files is what its tasks print.
pub(crate) fn has_only_file_results(job: &JobDetail) -> bool {
    let is_covered = |stage: &JobStageSummary| stage.intermediate || !stage.outputs.is_empty();
    job.stages.iter().all(is_covered)
}

/// Reports one job. A failure is only a warning, because the user has the results.
pub(crate) async fn report_delivered(client: &SwarmClient, job: &str) {
    let cause = match timeout(REPORT_TIMEOUT, client.report_delivered(job)).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.message,
        Err(_) => "the swarm did not respond in time".to_owned(),
    };
    stderr_line!(
        "warning: the delivery was not recorded, so the swarm keeps its copies of the results: {cause}"
    );
}
