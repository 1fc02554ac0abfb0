//! Support for dynamic tasks, which running tasks add to their job. Each round of them is submitted
//! as a follow-up job (a generation), and the CLI presents the whole chain as one job.

use swarm_api::view::JobDetail;
use swarm_api::{ApiError, RemoteNodeClient};
use swarm_client::SwarmClient;
use swarm_client::selector::JobOrTaskSelector;

/// Fetches a job and the follow-up jobs (generations) that run the tasks it added at run time. If
/// `target` names a stage or task, returns only the generation that contains it.
pub(super) async fn fetch_generations(
    client: &SwarmClient,
    job: &JobDetail,
    target: &JobOrTaskSelector,
) -> Result<Vec<JobDetail>, ApiError> {
    let mut all = vec![job.clone()];
    while let Some(last) = all.last()
        && let Some(next) = last.next_generation.clone()
        && (target.is_whole_job() || target.select(last).is_err())
    {
        if !target.is_whole_job() {
            all.clear();
        }
        all.push(client.job(&next).await?);
    }
    Ok(all)
}
