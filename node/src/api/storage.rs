//! API routes for the data of jobs: replication, delivery, disk usage and removal.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use schemars::JsonSchema;
use serde::Deserialize;
use swarm_api::display::{short_hex, short_id, variant_name};
use swarm_api::view::{
    self, JobDataStatus, JobDiskUsageEntry, JobListEntry, JobRemovalReport, ListResponse,
    NodeDiskUsageEntry, NodeListEntry, NodeState, PRUNE_JOBS_MAX, PruneJobsRequest,
};
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::{DataRelease, JobCompletion, JobId, JobState, JobSummary};
use tokio::time::timeout;

use super::errors::to_api_error;
use super::jobs::{has_label, job_lookup_error, resolve_job_id};
use super::nodes::{member_items, with_unseen_nodes};
use super::routes::ApiRoutes;
use super::state::{ApiResult, ApiState};
use crate::core::clock::{rfc3339, unix_ms};
use crate::handle::NodeHandle;
use crate::handle::job_data::HeldBytes;
use crate::handle::parts::{pool_name, run_of};
use crate::handle::removal::{JobGenerationChain, STOP_TIMEOUT};

/// How long a listing waits for the sizes of its jobs, which an unresponsive node delays.
const SIZES_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .get(
            "/v1/jobs/{id}/data",
            "Get how far a job's inputs are replicated, and which of its data was released",
            job_data,
        )
        .post(
            "/v1/jobs/{id}/detach",
            "Stop following an attached job, and wait until the job is acknowledged",
            detach,
        )
        .post(
            "/v1/jobs/{id}/delivered",
            "Report that all results of a succeeded job are stored, so that the swarm may delete them",
            delivered,
        )
        .delete(
            "/v1/jobs/{id}",
            "Remove a finished job and its later generations from all nodes",
            remove,
        )
        .post(
            "/v1/prune",
            "Remove the finished jobs that match a filter and do not set `keep`",
            prune,
        )
        .get(
            "/v1/disk-usage/nodes",
            "List the disk usage of the nodes",
            node_disk_usage,
        )
        .get(
            "/v1/disk-usage/jobs",
            "List the jobs that take disk space, largest first",
            job_disk_usage,
        )
}

async fn job_data(
    State(api): State<ApiState>,
    Path(id): Path<String>,
) -> ApiResult<Json<JobDataStatus>> {
    let job = resolve_job_id(&api.handle, &id).await?;
    let report = api.handle.job_data(job).await;
    let report = report.map_err(|error| job_lookup_error(&api.handle, &id, error))?;
    Ok(Json(JobDataStatus {
        acknowledged: report.is_replicated,
        has_replica: report.has_replica,
        input_bytes: report.input_bytes,
        replicated_bytes: report.replicated_bytes,
        missing_bytes: report.missing_bytes,
        delivered: report.completion >= JobCompletion::Delivered,
        inputs_released: report.release >= DataRelease::Inputs,
        results_released: report.release >= DataRelease::Results,
    }))
}

async fn detach(State(api): State<ApiState>, Path(id): Path<String>) -> ApiResult<StatusCode> {
    let job = resolve_job_id(&api.handle, &id).await?;
    let detached = api.handle.detach(job).await;
    detached.map_err(|error| job_lookup_error(&api.handle, &id, error))?;
    Ok(StatusCode::NO_CONTENT)
}

async fn delivered(State(api): State<ApiState>, Path(id): Path<String>) -> ApiResult<StatusCode> {
    let job = resolve_job_id(&api.handle, &id).await?;
    let recorded = api.handle.record_delivery(job).await;
    match recorded.map_err(|error| job_lookup_error(&api.handle, &id, error))? {
        JobState::Done => Ok(StatusCode::NO_CONTENT),
        state => {
            let message = format!(
                "only a job that has succeeded can be delivered, but the state of {id} is `{}`",
                variant_name(&state)
            );
            Err(ApiError::new(ErrorCode::Usage, message))
        }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RemoveJobQueryParams {
    /// Cancel the job first if it has not finished.
    #[serde(default)]
    force: bool,
    /// Remove only this job, and not the other jobs of its Python pool.
    #[serde(default)]
    part: bool,
}

async fn remove(
    State(api): State<ApiState>,
    Path(id): Path<String>,
    Query(query): Query<RemoveJobQueryParams>,
) -> ApiResult<Json<JobRemovalReport>> {
    let handle = &api.handle;
    let lookup_error = |error| job_lookup_error(handle, &id, error);
    let job = resolve_job_id(handle, &id).await?;
    let mut chain = handle.generations(job).await.map_err(lookup_error)?;
    if query.part && pool_name(&chain.first).is_some() {
        chain.jobs = vec![job];
        chain.state = chain.first.status.state();
    }
    if query.force {
        chain = handle.stop_generations(chain).await.map_err(lookup_error)?;
    }
    let id = short_id(&chain.first.name, chain.first.job);
    match chain.state.is_terminal() {
        true => remove_chains(handle, &[chain], false).await.map(Json),
        false if query.force => {
            let seconds = STOP_TIMEOUT.as_secs();
            let message = format!("{id} was cancelled, but did not stop within {seconds} s");
            Err(ApiError::new(ErrorCode::TimedOut, message)
                .hint(format!("run `swarm wait {id}`, then `swarm rm {id}`")))
        }
        false => Err(
            ApiError::new(ErrorCode::Usage, format!("{id} is still running")).hint(format!(
                "run `swarm rm --force {id}` to cancel and remove it"
            )),
        ),
    }
}

async fn prune(
    State(api): State<ApiState>,
    Json(request): Json<PruneJobsRequest>,
) -> ApiResult<Json<JobRemovalReport>> {
    let handle = &api.handle;
    handle.require_trusted().map_err(to_api_error)?;
    let named = check_prune_request(&request)?;
    let jobs = handle.jobs().await.map_err(to_api_error)?;
    let now_unix_ms = unix_ms();
    let is_named = |job: &&JobSummary| named.as_ref().is_some_and(|it| it.contains(&job.job));
    let run_of = |job: &JobSummary| pool_name(job).cloned().unwrap_or_else(|| run_of(job));
    let named_runs = HashSet::<_>::from_iter(jobs.iter().filter(is_named).map(run_of));
    let mut runs = HashSet::new();
    // The newest job of a run stands for all.
    let is_candidate = |job: &&JobSummary| {
        runs.insert(run_of(job))
            && job.status.state().is_terminal()
            && now_unix_ms.saturating_sub(job.submitted_unix_ms) >= request.older_than_ms
            && request.labels.iter().all(|label| has_label(job, label))
            && (named.is_none() || named_runs.contains(&run_of(job)))
    };
    let candidates = jobs.iter().filter(is_candidate).map(|job| job.job);
    let chains = handle.generations_of_all(candidates.collect()).await;
    let mut chains = chains.map_err(to_api_error)?;
    // A later generation goes with its parent, or not at all.
    let known: HashSet<JobId> = jobs.iter().map(|job| job.job).collect();
    chains.retain(|chain| {
        chain
            .first
            .parent
            .is_none_or(|parent| !known.contains(&parent))
            && chain.state.is_terminal()
            && (request.states.is_empty() || request.states.contains(&chain.state))
    });
    let kept = chains.extract_if(.., |chain| chain.has_explicit_retention);
    let kept = kept
        .map(|chain| short_id(&chain.first.name, chain.first.job))
        .collect();
    let report = remove_chains(handle, &chains, request.dry_run).await?;
    Ok(Json(JobRemovalReport { kept, ..report }))
}

/// Returns the jobs to which the request is restricted, if it is.
fn check_prune_request(request: &PruneJobsRequest) -> ApiResult<Option<HashSet<JobId>>> {
    let invalid = |message: String| ApiError::new(ErrorCode::Usage, message);
    if let Some(state) = request.states.iter().find(|state| !state.is_terminal()) {
        return Err(invalid(format!(
            "{} jobs cannot be pruned",
            variant_name(state)
        )));
    }
    let Some(jobs) = &request.jobs else {
        return Ok(None);
    };
    if jobs.len() > PRUNE_JOBS_MAX {
        return Err(invalid(format!(
            "`jobs` exceeds the limit of {PRUNE_JOBS_MAX} ids"
        )));
    }
    let parse = |id: &String| {
        JobId::from_hex(id)
            .map_err(|_| invalid(format!("`{}` is not a full job id", id.escape_debug())))
    };
    jobs.iter().map(parse).collect::<ApiResult<_>>().map(Some)
}

async fn remove_chains(
    handle: &NodeHandle,
    chains: &[JobGenerationChain],
    dry_run: bool,
) -> ApiResult<JobRemovalReport> {
    let mut report = JobRemovalReport {
        dry_run,
        ..JobRemovalReport::default()
    };
    if chains.is_empty() {
        return Ok(report);
    }
    let sizes = job_sizes(handle).await?;
    let item = |chain: &JobGenerationChain| {
        let held = chain.jobs.iter().filter_map(|job| sizes.get(job).copied());
        JobDiskUsageEntry {
            state: chain.state,
            ..job_usage_item(
                &chain.first,
                held.fold(HeldBytes::default(), HeldBytes::plus),
            )
        }
    };
    report.items = chains.iter().map(item).collect();
    if !dry_run {
        let unconfirmed = handle.remove_jobs(chains).await.map_err(to_api_error)?;
        report.unconfirmed_nodes = node_names(handle, unconfirmed.iter().map(|it| it.to_hex()));
    }
    Ok(report)
}

fn node_names(handle: &NodeHandle, ids: impl Iterator<Item = String>) -> Vec<String> {
    let nodes = all_nodes(handle);
    let name = |id: String| {
        let node = nodes
            .iter()
            .find(|node| node.id == id && !node.name.is_empty());
        node.map_or_else(|| short_hex(&id).to_owned(), |node| node.name.clone())
    };
    ids.map(name).collect::<BTreeSet<_>>().into_iter().collect()
}

fn all_nodes(handle: &NodeHandle) -> Vec<NodeListEntry> {
    with_unseen_nodes(handle, member_items(handle, |_| true))
}

async fn node_disk_usage(
    State(api): State<ApiState>,
) -> ApiResult<Json<ListResponse<NodeDiskUsageEntry>>> {
    api.handle.require_trusted().map_err(to_api_error)?;
    api.handle.wait_until_listed().await;
    let usage = api.handle.disk_usage().await.map_err(to_api_error)?;
    let by_node = HeldBytes::grouped(&usage, |entry| entry.node.to_hex());
    let item = |node: NodeListEntry| {
        let is_reachable = matches!(node.state, NodeState::Alive | NodeState::Draining);
        let held = by_node.get(&node.id).copied();
        let held = held.or_else(|| is_reachable.then(HeldBytes::default));
        NodeDiskUsageEntry {
            node: node.id,
            name: node.name,
            state: node.state,
            disk: node.disk,
            input_bytes: held.map(|held| held.inputs),
            result_bytes: held.map(|held| held.results),
        }
    };
    let nodes = all_nodes(&api.handle).into_iter();
    let items = nodes
        .filter(|node| node.state != NodeState::Left)
        .map(item)
        .collect();
    Ok(Json(ListResponse::new(view::NODE_DISK_USAGE_SCHEMA, items)))
}

async fn job_disk_usage(
    State(api): State<ApiState>,
) -> ApiResult<Json<ListResponse<JobDiskUsageEntry>>> {
    api.handle.require_trusted().map_err(to_api_error)?;
    let sizes = job_sizes(&api.handle).await?;
    let jobs = api.handle.jobs().await.map_err(to_api_error)?;
    let item = |job: &JobSummary| Some(job_usage_item(job, *sizes.get(&job.job)?));
    let mut items: Vec<JobDiskUsageEntry> = jobs.iter().filter_map(item).collect();
    items.retain(|item| item.total_bytes() > 0);
    items.sort_by_key(|item| Reverse(item.total_bytes()));
    Ok(Json(ListResponse::new(view::JOB_DISK_USAGE_SCHEMA, items)))
}

/// Sets the size of each job, unless the nodes do not respond within [`SIZES_TIMEOUT`].
pub(super) async fn add_sizes(handle: &NodeHandle, jobs: &mut [JobListEntry]) {
    if jobs.is_empty() {
        return;
    }
    let Ok(Ok(sizes)) = timeout(SIZES_TIMEOUT, job_sizes(handle)).await else {
        return;
    };
    for job in jobs {
        let held = JobId::from_hex(&job.job).ok().and_then(|id| sizes.get(&id));
        job.size_bytes = Some(held.map_or(0, |held| held.total()));
    }
}

async fn job_sizes(handle: &NodeHandle) -> ApiResult<BTreeMap<JobId, HeldBytes>> {
    let usage = handle.disk_usage().await.map_err(to_api_error)?;
    Ok(HeldBytes::grouped(&usage, |entry| entry.job))
}

fn job_usage_item(job: &JobSummary, held: HeldBytes) -> JobDiskUsageEntry {
    JobDiskUsageEntry {
        id: short_id(&job.name, job.job),
        job: job.job.to_hex(),
        state: job.status.state(),
        submitted: rfc3339(job.submitted_unix_ms),
        input_bytes: held.inputs,
        result_bytes: held.results,
    }
}
