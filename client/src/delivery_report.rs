//! Reports to the swarm that all results of a job were written, so that it may delete its copies.
//!
//! Invariant: only a job that had succeeded before its results were read is reported, and only if
//! none of them was skipped or lost.

use std::time::Duration;

use swarm_api::view::{JobDetail, JobStageSummary};
use swarm_protocol::JobState;
use tokio::time::timeout;

use crate::SwarmClient;
use crate::tree::JobTree;

/// How long a command waits for the swarm to record a delivery.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Reports all generations, provided that all had succeeded when `tree` was fetched. Call this once
/// every result is written.
pub async fn report_tree_delivered(client: &SwarmClient, tree: &JobTree) {
    if tree.summary().state == JobState::Done {
        for generation in tree.generations() {
            report_delivered(client, &generation.item.job).await;
        }
    }
}

/// Reports a job and its continuations, given in order. One that has failed or was cancelled for its
/// misses cannot be reported, and expires as such jobs do.
pub(crate) async fn report_continued_job_delivered(client: &SwarmClient, jobs: &[String]) {
    let Some((last, earlier)) = jobs.split_last() else {
        return;
    };
    for job in earlier {
        let _fails_unless_it_succeeded =
            timeout(REPORT_TIMEOUT, client.report_delivered(job)).await;
    }
    report_delivered(client, last).await;
}

/// Whether a job's output files are all of its results. The result of a final stage without output
/// files is what its tasks print.
pub fn has_only_file_results(job: &JobDetail) -> bool {
    let is_covered = |stage: &JobStageSummary| stage.intermediate || !stage.outputs.is_empty();
    job.stages.iter().all(is_covered)
}

/// Reports one job. A failure is only a warning, because the user has the results.
pub async fn report_delivered(client: &SwarmClient, job: &str) {
    let cause = match timeout(REPORT_TIMEOUT, client.report_delivered(job)).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.message,
        Err(_) => "the swarm did not respond in time".to_owned(),
    };
    client.frontend.warn(format!(
        "the delivery was not recorded, so the swarm keeps its copies of the results: {cause}"
    ));
}
