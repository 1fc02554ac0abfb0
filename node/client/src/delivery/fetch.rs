//! Reads a job's workspace from the swarm, to deliver a job that another process has submitted.
//!
//! Invariant: the job's description is untrusted. Results go to its original paths only if a local
//! record shows that this user submitted it from this machine.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use swarm_api::view::{JobDetail, WorkspaceBlobHashes, parse_hash};
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::codec;
use swarm_protocol::workspace::CONTINUES_LABEL;
use swarm_protocol::workspace::{WORKSPACE_BLOB_BYTES_MAX, WorkspaceManifest, WorkspacePath};
use tokio::sync::mpsc;

use super::misses::submission_time;
use super::state::{LocalRunState, was_submitted_here};
use super::{DeliveryRole, DeliverySession, UserInterrupt, WorkspaceJob};
use crate::SwarmClient;
use crate::files::apply::Destination;
use crate::files::destination::create_destination;
use crate::follow::read_bounded;

/// Follows a job of `swarm run`, and delivers its results below `directory`. Without one, they go to
/// their original paths if this user has submitted the job here, and otherwise below the current
/// directory. Results count although their tasks did not find the paths `without`.
///
/// # Errors
///
/// As for [`DeliverySession::deliver`], and if the workspace is invalid or has been released.
pub async fn attach_to_commands(
    client: &SwarmClient,
    detail: &JobDetail,
    blobs: &WorkspaceBlobHashes,
    directory: Option<&Path>,
    without: &BTreeSet<WorkspacePath>,
    interrupts: &mut mpsc::Receiver<UserInterrupt>,
) -> Result<(), ApiError> {
    let id = &detail.item.id;
    let data = client.job_data(&detail.item.job).await?;
    if data.results_released {
        return Err(ApiError::results_released(id));
    }
    let job = fetch_workspace(client, detail, blobs).await?;
    let is_local_node_submitter = client.status().await?.node == detail.item.submitter;
    let is_owner = was_submitted_here(&job, is_local_node_submitter)?;
    if is_owner && !LocalRunState::open(&job)?.claim_for_job(id, &detail.item.job)? {
        check_repeated_in_project(id, &job.manifest.working_directory)?;
    }
    let destination = match directory {
        Some(directory) => below(directory)?,
        None if is_owner => Destination::InPlace,
        None => {
            client.frontend.info(format!(
                "{id} was submitted elsewhere, so its files go below the current directory"
            ));
            below(Path::new("."))?
        }
    };
    let session = DeliverySession {
        client,
        id,
        full_id: &detail.item.job,
        first_id: detail.item.labels.get(CONTINUES_LABEL).map(String::as_str),
        // Whether the submitter must stay on is its own client's concern.
        is_acknowledged: true,
        are_inputs_released: data.inputs_released,
        submitted_at: submission_time(detail)?,
        without,
        role: if is_owner {
            DeliveryRole::Owner
        } else {
            DeliveryRole::Observer
        },
    };
    session
        .deliver(Arc::new(job), destination, interrupts)
        .await
}

/// Fails unless the user is where the run that a job repeats was started. A node could otherwise pass off
/// the workspace of another project as that job's, and so change and read the files there.
fn check_repeated_in_project(id: &str, working_directory: &WorkspacePath) -> Result<(), ApiError> {
    let directory = Path::new(OsStr::from_bytes(working_directory.as_bytes()));
    if std::env::current_dir().is_ok_and(|it| it.starts_with(directory)) {
        return Ok(());
    }
    let message = format!("{id} repeats an earlier job in `{working_directory}`");
    Err(ApiError::new(ErrorCode::Usage, message).hint("if you expect that, attach to it there"))
}

/// Creates a destination directory. Its path is canonical, because it names the journal.
pub fn below(directory: &Path) -> Result<Destination, ApiError> {
    if directory.to_str().is_some_and(swarm_remote::is_url) {
        let message =
            "the changes to a workspace can be delivered only to a directory, not to a URL";
        return Err(ApiError::new(ErrorCode::Usage, message)
            .hint("name a directory, and upload it with a tool such as `aws s3 sync`"));
    }
    let created = create_destination(directory);
    created.map(Destination::Below).map_err(|error| {
        let context = format!("cannot create the directory `{}`", directory.display());
        ApiError::with_cause(ErrorCode::Failed, &context, &error).hint("choose another destination")
    })
}

pub(super) async fn fetch_workspace(
    client: &SwarmClient,
    detail: &JobDetail,
    blobs: &WorkspaceBlobHashes,
) -> Result<WorkspaceJob, ApiError> {
    let (manifest, tasks, plan) = tokio::try_join!(
        fetch_decoded::<WorkspaceManifest>(client, detail, &blobs.manifest),
        fetch_decoded(client, detail, &blobs.tasks),
        fetch_decoded(
            client,
            detail,
            blobs.delivery.as_deref().unwrap_or_default()
        ),
    )?;
    let job = WorkspaceJob {
        manifest: Arc::new(manifest),
        tasks,
        plan,
    };
    let manifest = &job.manifest;
    let checked = manifest.check().and_then(|()| {
        job.tasks
            .iter()
            .try_for_each(|task| manifest.check_task(task))
    });
    checked.map_err(|error| invalid_workspace(detail, &error))?;
    let mut stages = detail.stages.iter();
    let has_matching_stages = stages.len() == job.stage_count()
        && stages.all(|stage| {
            stage.tasks as usize == job.tasks.len() && stage.workspace.as_ref() == Some(blobs)
        });
    if job.tasks.is_empty() || !has_matching_stages {
        let message = format!(
            "the workspace of {} does not match its tasks",
            detail.item.id
        );
        return Err(ApiError::new(ErrorCode::Invalid, message));
    }
    Ok(job)
}

/// Downloads and decodes one of the blobs that describe a job's workspace.
pub(crate) async fn fetch_decoded<T: DeserializeOwned>(
    client: &SwarmClient,
    detail: &JobDetail,
    hash: &str,
) -> Result<T, ApiError> {
    let holders = std::slice::from_ref(&detail.item.submitter);
    let bytes = read_bounded(client, parse_hash(hash)?, holders, WORKSPACE_BLOB_BYTES_MAX).await?;
    codec::decode(&bytes, WORKSPACE_BLOB_BYTES_MAX)
        .map_err(|error| invalid_workspace(detail, &error))
}

pub(crate) fn invalid_workspace(
    detail: &JobDetail,
    error: &(dyn std::error::Error + 'static),
) -> ApiError {
    let context = format!("the workspace of {} is invalid", detail.item.id);
    ApiError::with_cause(ErrorCode::Invalid, &context, error)
        .hint("run `swarm version` to check that this client is as new as the submitter's")
}
