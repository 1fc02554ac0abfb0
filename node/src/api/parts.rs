//! API routes for the parts of a run whose input was streamed.

use std::collections::HashMap;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query, State};
use schemars::JsonSchema;
use serde::Deserialize;
use swarm_api::view::{JobDetail, JobListEntry, RunParts};
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::workspace::RunPartKind;
use swarm_protocol::{JobId, JobSummary};
use tokio::time::{Instant, sleep_until};

use super::convert;
use super::errors::to_api_error;
use super::jobs::find_job;
use super::routes::ApiRoutes;
use super::state::{ApiResult, ApiState};
use super::storage::add_sizes;
use crate::handle::NodeHandle;
use crate::handle::parts::{pool_name, run_of};

/// How often a request that waits for a run looks for a new part.
const NEW_PART_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .get(
            "/v1/jobs/{id}/parts",
            "List the jobs that are the parts of a run of `swarm run`",
            list_parts,
        )
        .post(
            "/v1/jobs/{id}/end",
            "Record that no part follows this one",
            end_run,
        )
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct PartsQueryParams {
    /// Consider only this job and the newer ones, which is faster for a long run.
    #[serde(default)]
    newer: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct EndRunQueryParams {
    /// The run was stopped before the end of its input.
    #[serde(default)]
    cut: bool,
}

async fn list_parts(
    State(api): State<ApiState>,
    Path(id): Path<String>,
    Query(query): Query<PartsQueryParams>,
) -> ApiResult<Json<RunParts>> {
    let job = find_summary(&api.handle, &id).await?;
    let run = match query.newer {
        true => api.handle.newer_run_jobs(&job).await,
        false => api.handle.run_jobs(&job).await,
    };
    combine(run.map_err(to_api_error)?.entries(), &id).map(Json)
}

async fn end_run(
    State(api): State<ApiState>,
    Path(id): Path<String>,
    Query(query): Query<EndRunQueryParams>,
) -> ApiResult<Json<()>> {
    let job = find_summary(&api.handle, &id).await?;
    let run = api
        .handle
        .newer_run_jobs(&job)
        .await
        .map_err(to_api_error)?;
    let kind = match query.cut {
        true => RunPartKind::CutMarker,
        false => RunPartKind::EndMarker,
    };
    api.handle
        .end_run(&run, kind)
        .await
        .map(Json)
        .map_err(to_api_error)
}

pub(super) async fn find_summary(handle: &NodeHandle, id: &str) -> ApiResult<JobSummary> {
    let (job, spec, status) = find_job(handle, id).await?;
    Ok(JobSummary::new(job, &spec, status))
}

/// Waits up to `timeout` for the run of `job` to finish. Returns its first part, with the entry of the whole.
pub(super) async fn wait_for_run(
    handle: &NodeHandle,
    job: &JobSummary,
    timeout: Duration,
    has_sizes: bool,
) -> ApiResult<JobDetail> {
    let deadline = Instant::now() + timeout;
    loop {
        let run = handle.run_jobs(job).await.map_err(to_api_error)?;
        let mut entries = run.entries();
        if has_sizes {
            add_sizes(handle, &mut entries).await;
        }
        let item = combine(entries, &run_of(job))?.run;
        if item.is_finished() || Instant::now() >= deadline {
            let (first, spec, status) = find_job(handle, &item.job).await?;
            let detail = convert::job_detail(handle, first, &spec, &status);
            return Ok(JobDetail { item, ..detail });
        }
        let left = deadline.saturating_duration_since(Instant::now());
        match run.0.iter().find(|it| !it.status.state().is_terminal()) {
            Some(part) => drop(
                handle
                    .wait_for_job(part.job, left)
                    .await
                    .map_err(to_api_error)?,
            ),
            None => sleep_until(deadline.min(Instant::now() + NEW_PART_POLL_INTERVAL)).await,
        }
    }
}

/// Replaces the jobs of each run with its first part, which gets the entry of the whole. `jobs` are newest
/// first, as is the result.
pub(super) fn fold_runs<'a>(
    jobs: impl Iterator<Item = (&'a JobSummary, JobListEntry)>,
) -> Vec<(&'a JobSummary, JobListEntry)> {
    let mut runs = HashMap::<_, (Vec<_>, Vec<_>)>::new();
    for (job, entry) in jobs {
        let (summaries, entries) = runs.entry((&job.name, run_of(job))).or_default();
        summaries.push(job);
        entries.push(entry);
    }
    let fold = |(summaries, entries): (Vec<&'a JobSummary>, _)| {
        let entry = RunParts::new(entries)?.run;
        let first = JobId::from_hex(&entry.job).ok()?;
        Some((summaries.into_iter().find(|it| it.job == first)?, entry))
    };
    let mut folded = Vec::from_iter(runs.into_values().filter_map(fold));
    folded.sort_by_key(|(job, _)| job.sort_key());
    folded
}

/// Replaces the jobs of each Python executor with one, which gets their state and their counts. That is
/// the oldest in this state, so that its id leads to what is running or has failed. `jobs` are newest
/// first, as is the result.
pub(super) fn fold_pools(
    jobs: Vec<(&JobSummary, JobListEntry)>,
) -> Vec<(&JobSummary, JobListEntry)> {
    let mut folded = Vec::new();
    let mut pools = HashMap::<_, Vec<_>>::new();
    for (job, entry) in jobs {
        match pool_name(job) {
            Some(pool) => pools.entry(pool).or_default().push((job, entry)),
            None => folded.push((job, entry)),
        }
    }
    for mut members in pools.into_values() {
        members.sort_by_key(|(_, it)| (!it.is_finished(), it.failed > 0));
        if let Some((job, mut entry)) = members.pop() {
            members.iter().for_each(|(_, it)| entry.add_generation(it));
            folded.push((job, entry));
        }
    }
    folded.sort_by_key(|(job, _)| job.sort_key());
    folded
}

fn combine(entries: Vec<JobListEntry>, id: &str) -> ApiResult<RunParts> {
    RunParts::new(entries).ok_or_else(|| {
        ApiError::new(
            ErrorCode::NotFound,
            format!("all parts of `{id}` have expired"),
        )
        .hint("run `swarm ls` to list the jobs")
    })
}
