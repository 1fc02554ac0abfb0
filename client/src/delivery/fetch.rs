//! Reads a job's workspace from the swarm, to deliver a job that another process has submitted.
//!
//! Invariant: the job's description is untrusted. Results go to its original paths only if a local
//! record shows that this user submitted it from this machine.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use swarm_api::view::{JobDetail, RunInputState, RunParts, WorkspaceBlobHashes, parse_hash};
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::workspace::CONTINUES_LABEL;
use swarm_protocol::workspace::{WORKSPACE_BLOB_BYTES_MAX, WorkspaceManifest, WorkspacePath};
use swarm_protocol::{Hash, codec};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::misses::submission_time;
use super::problems::task_name;
use super::state::{LocalRunState, was_submitted_here};
use super::{
    DeliveryRole, DeliverySession, PartJob, PartQueue, RUN_TASKS_MAX, UserInterrupt, WorkspaceJob,
};
use crate::SwarmClient;
use crate::files::apply::Destination;
use crate::files::destination::create_destination;
use crate::follow::read_bounded;
use crate::tree::expired_parts_error;

/// The next part is fetched once no more tasks than this are left, which bounds the memory.
const UNFINISHED_TASKS_MAX: usize = 8192;
/// How long a run that has no end and nothing to do is given to gain a part.
const NEXT_PART_WAIT: Duration = Duration::from_secs(2);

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
    directory: Option<&Path>,
    without: &BTreeSet<WorkspacePath>,
    interrupts: &mut mpsc::Receiver<UserInterrupt>,
) -> Result<(), ApiError> {
    let run = match detail.item.part() {
        Some(_) => Some(client.run_parts(&detail.item.job, false).await?),
        None => None,
    };
    let id = &run.as_ref().map_or(&detail.item, |it| &it.run).id;
    let detail = match &run {
        Some(run) => &client.job(&run.run.job).await?,
        None => detail,
    };
    let local_node = client.status().await?.node;
    let (first, are_inputs_released) = fetch_part(client, detail, id).await?;
    let is_owner = claim_part(&first, detail, &local_node)?;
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
        first_part_id: &detail.item.id,
        full_id: &detail.item.job,
        first_id: detail.item.labels.get(CONTINUES_LABEL).map(String::as_str),
        are_inputs_released,
        without,
        role: if is_owner {
            DeliveryRole::Owner
        } else {
            DeliveryRole::Observer
        },
    };
    let first_job = Arc::clone(&first.job);
    let parts = PartQueue::new(first, None);
    let is_in_place = destination == Destination::InPlace;
    let add_later_parts = async {
        let Some(run) = run.clone() else {
            return Ok(());
        };
        let fetcher = PartFetcher {
            client,
            parts: &parts,
            id,
            run_key: first_job.run_key(),
            owner_node: is_owner.then_some(&local_node),
        };
        fetcher.add_all(run, is_in_place).await
    };
    session
        .deliver(&parts, add_later_parts, destination, interrupts)
        .await
}

/// Adds the later parts of a run that another process has submitted.
struct PartFetcher<'a> {
    client: &'a SwarmClient,
    parts: &'a PartQueue,
    /// The run's short id.
    id: &'a str,
    run_key: Hash,
    /// The local node, if this user has submitted the run from this machine.
    owner_node: Option<&'a String>,
}

impl PartFetcher<'_> {
    /// Fails at the end unless the parts cover all of the input. In place, expired parts were delivered before.
    async fn add_all(&self, mut run: RunParts, is_in_place: bool) -> Result<(), ApiError> {
        let mut latest = (
            run.run.part().map(|it| it.number),
            Arc::clone(&self.parts.first),
        );
        loop {
            let mut has_grown = false;
            for item in &run.items {
                let number = item.part().map(|it| it.number);
                if number > latest.0 {
                    self.wait_for_load(UNFINISHED_TASKS_MAX).await;
                    (latest, has_grown) = ((number, self.add(&item.job).await?), true);
                }
            }
            if run.input != RunInputState::Open {
                break;
            }
            // If the submitter is still at work, it has submitted more by the time that these are done.
            self.wait_for_load(0).await;
            if !has_grown {
                sleep(NEXT_PART_WAIT).await;
            }
            let previous = std::mem::replace(
                &mut run,
                self.client
                    .run_parts(&self.parts.latest_id(), false)
                    .await?,
            );
            if !has_grown && (run.run.tasks, run.input) == (previous.run.tasks, previous.input) {
                break;
            }
        }
        if run.missing_parts > 0 && !is_in_place {
            return Err(expired_parts_error(self.id));
        }
        match run.input {
            RunInputState::Complete => Ok(()),
            RunInputState::Open | RunInputState::Cut => Err(unread_input_error(&latest.1)),
        }
    }

    async fn wait_for_load(&self, unfinished_max: usize) {
        loop {
            let progress = self.parts.progress();
            if self.parts.load().unfinished <= unfinished_max {
                return;
            }
            progress.await;
        }
    }

    async fn add(&self, full_id: &str) -> Result<Arc<WorkspaceJob>, ApiError> {
        let detail = self.client.job(full_id).await?;
        let (part, _) = fetch_part(self.client, &detail, self.id).await?;
        // Any node can give a job the labels of a part.
        let is_trusted = match self.owner_node {
            Some(node) => claim_part(&part, &detail, node)?,
            None => true,
        };
        let (first, job) = (&self.parts.first, Arc::clone(&part.job));
        let is_in_order =
            job.plan.first_position >= first.plan.first_position + self.parts.totals().tasks;
        let is_same_run = job.run_key() == self.run_key
            && job.manifest.working_directory == first.manifest.working_directory;
        if !(is_trusted && is_in_order && is_same_run) {
            let message = format!(
                "{} claims to be a part of {}, but is not",
                detail.item.id, self.id
            );
            return Err(ApiError::new(ErrorCode::Invalid, message));
        }
        self.parts.add(part);
        Ok(job)
    }
}

/// The error for a run whose input was not read to its end. `last_part` has the last item that was.
pub fn unread_input_error(last_part: &WorkspaceJob) -> ApiError {
    let last = task_name(last_part, last_part.positions().end - 1);
    ApiError::new(
        ErrorCode::Failed,
        format!("the input after {last} was not submitted"),
    )
    .hint("run the command again for the remaining items")
}

/// Downloads the workspace of a job in the run `id`. Also returns whether its inputs were released.
async fn fetch_part(
    client: &SwarmClient,
    detail: &JobDetail,
    id: &str,
) -> Result<(PartJob, bool), ApiError> {
    let data = client.job_data(&detail.item.job).await?;
    if data.results_released {
        return Err(ApiError::results_released(id));
    }
    let blobs = detail.workspace().ok_or_else(|| {
        ApiError::new(
            ErrorCode::Invalid,
            format!("{} has no commands", detail.item.id),
        )
    })?;
    let part = PartJob {
        job: Arc::new(fetch_workspace(client, detail, blobs).await?),
        id: detail.item.id.clone(),
        full_id: detail.item.job.clone(),
        // Whether the submitter must stay on is its own client's concern.
        is_acknowledged: true,
        submitted_at: submission_time(detail)?,
    };
    Ok((part, data.inputs_released))
}

/// Returns whether this user has submitted a job from this machine.
fn claim_part(part: &PartJob, detail: &JobDetail, local_node: &str) -> Result<bool, ApiError> {
    let is_owner = was_submitted_here(&part.job, local_node == detail.item.submitter)?;
    if is_owner && !LocalRunState::open(&part.job)?.claim_for_job(&part.id, &part.full_id)? {
        check_repeated_in_project(&part.id, &part.job.manifest.working_directory)?;
    }
    Ok(is_owner)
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
    let has_valid_positions = job.plan.first_position <= RUN_TASKS_MAX;
    if job.tasks.is_empty() || !has_matching_stages || !has_valid_positions {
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
