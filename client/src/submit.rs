//! Uploads a job's blobs, and submits it.

use std::time::Duration;

use swarm_api::ApiError;
use swarm_api::view::SubmitResponse;
use swarm_jobfile::{BlobContentSource, JobReadyToSign, LocalBlobToUpload};
use swarm_workspace::capture::{CapturedBlob, CapturedBlobSource};

use crate::SwarmClient;
use crate::environment::{BuiltEnvironment, upload_job_blobs};
use crate::replication::complete_submission;
use crate::upload::FileGrowthPolicy;

/// If replication takes longer than this, the command shows its progress.
const REPLICATION_PROGRESS_DELAY: Duration = Duration::from_millis(500);

/// When a submission returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubmissionMode {
    /// Once the job can run. This process follows it and writes its results.
    Attached,
    /// Once the job is acknowledged, and so no longer depends on this machine.
    Detached,
}

/// Uploads the blobs that the node is missing, then submits the job.
pub async fn upload_and_submit(
    client: &SwarmClient,
    plan: &JobReadyToSign,
    environments: &[BuiltEnvironment],
    mode: SubmissionMode,
) -> Result<SubmitResponse, ApiError> {
    let mut stages = plan.spec.stages.iter();
    let growth = if stages.any(|stage| stage.program.workspace().is_some()) {
        FileGrowthPolicy::UploadPrefix
    } else {
        FileGrowthPolicy::Fail
    };
    upload_job_blobs(client, &plan.blobs, growth, environments).await?;
    let key = client.new_submission_key();
    match mode {
        SubmissionMode::Attached => client.submit_attached(&plan.spec, key).await,
        SubmissionMode::Detached => {
            let submitted = client
                .submit_within(&plan.spec, REPLICATION_PROGRESS_DELAY, key)
                .await?;
            complete_submission(client, submitted).await
        }
    }
}

/// Describes a captured file or value for the upload.
pub fn blob_to_upload(blob: CapturedBlob) -> LocalBlobToUpload {
    LocalBlobToUpload {
        hash: blob.hash,
        len: blob.len,
        location: match blob.source {
            CapturedBlobSource::File(path) => BlobContentSource::File(path),
            CapturedBlobSource::Memory(bytes) => BlobContentSource::Memory(bytes),
        },
    }
}
