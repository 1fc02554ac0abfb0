//! Submits the parts of a run that come after its first.

use std::sync::Arc;
use std::time::{Instant, SystemTime};

use swarm_api::{ApiError, ErrorCode};
use swarm_jobfile::JobReadyToSign;
use tokio::time::sleep;

use super::state::{claim_submission, record_submission};
use super::{PartJob, WorkspaceJob};
use crate::SwarmClient;
use crate::environment::{BuiltEnvironment, upload_job_blobs};
use crate::follow::{RECONNECT_INTERVAL, RECONNECT_TIMEOUT};
use crate::upload::FileGrowthPolicy;

/// Submits a later part of a run that this process follows. Waits for a node that restarts.
pub async fn submit_part(
    client: &SwarmClient,
    plan: &JobReadyToSign,
    environment: &BuiltEnvironment,
    job: Arc<WorkspaceJob>,
) -> Result<PartJob, ApiError> {
    let submitted_at = SystemTime::now();
    let key = client.new_submission_key();
    let environments = std::slice::from_ref(environment);
    let submit = async || {
        upload_job_blobs(
            client,
            &plan.blobs,
            FileGrowthPolicy::UploadPrefix,
            environments,
        )
        .await?;
        client.submit_attached(&plan.spec, key).await
    };
    record_submission(&job)?;
    let mut failing_since = None;
    let submitted = loop {
        match submit().await {
            Err(error)
                if error.code == ErrorCode::Unreachable
                    && failing_since.get_or_insert_with(Instant::now).elapsed()
                        < RECONNECT_TIMEOUT =>
            {
                sleep(RECONNECT_INTERVAL).await;
            }
            result => break result?,
        }
    };
    let part = PartJob {
        job,
        id: submitted.id,
        full_id: submitted.job,
        is_acknowledged: submitted.acknowledged,
        submitted_at,
    };
    claim_submission(&part)?;
    Ok(part)
}
