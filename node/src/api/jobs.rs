//! API routes for listing, showing, explaining, cancelling and retrying jobs.
//!
//! See also: `tasks` for a job's tasks.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Duration;

use axum::Json;
use axum::body::Bytes;
use axum::extract::rejection::BytesRejection;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::Deserialize;
use swarm_api::display::{short_id, variant_name};
use swarm_api::view::{
    self, JobDetail, JobListEntry, JobRetryScope, JobStatusExplanation, ListResponse,
    RepeatTasksRequest, StageReuse, SubmitResponse,
};
use swarm_api::{ApiError, ErrorCode, LAST_JOB_ALIAS, UNKNOWN_JOB_PREFIX, is_id_of, resolve_job};
use swarm_protocol::reasons::TasksToExplain;
use swarm_protocol::workspace::{CONTINUES_LABEL, RunPart};
use swarm_protocol::{
    JOB_SPEC_BYTES_MAX, JobFileText, JobId, JobSpec, JobState, JobStatus, JobSummary,
    MemberLivenessState, TaskIndexRange, UserRequestRejection, codec,
};

use super::admission::resolve_current_or_removed;
use super::caller::ClientIdentity;
use super::convert;
use super::errors::to_api_error;
use super::parts::fold_pools;
use super::parts::{find_summary, fold_runs, wait_for_run};
use super::routes::ApiRoutes;
use super::state::{ApiResult, ApiState};
use super::storage::add_sizes;
use super::submit::idempotency_key;
use crate::core::clock::unix_ms;
use crate::core::commands::ProtocolCoreCommandError;
use crate::handle::parts::{has_siblings, job_item, pool_name};
use crate::handle::results::JOBS_LISTED_MAX;
use crate::handle::retry::{RetriedJob, RetryJobError};
use crate::handle::{IdempotencyKey, NodeHandle, UserRequestError};
use crate::worker_pools::POOL_LABEL;

/// Size limit of a job file returned by `/v1/jobs/{id}/spec`.
const SOURCE_BYTES_MAX: u64 = 4 << 20;
/// Longest time that a request may long-poll for a job to finish. Clients that wait longer repeat
/// the request.
const JOB_WAIT_MAX: Duration = Duration::from_secs(60);

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .get("/v1/jobs", "List jobs, newest first; an entry includes the job's dynamic tasks and later parts", list_jobs)
        .get(
            "/v1/jobs/{id}",
            "Get a job and its stages; with `wait_ms`, wait for the job to finish",
            job,
        )
        .get(
            "/v1/jobs/{id}/spec",
            "Get the original job file",
            get_job_source,
        )
        .media_types(&[], &["text/plain"])
        .get(
            "/v1/jobs/{id}/explain",
            "Explain why a job or some of its tasks are not done",
            explain,
        )
        .post("/v1/jobs/{id}/cancel", "Cancel a job", cancel)
        .post(
            "/v1/submissions/{key}/cancel",
            "Cancel the job that was submitted with an `Idempotency-Key`, or refuse it if it has yet to arrive",
            cancel_submission,
        )
        .post(
            "/v1/jobs/{id}/retry",
            "Retry a finished job, either entirely or only its unsuccessful tasks",
            retry,
        )
        .post("/v1/jobs/{id}/continue", "Run tasks of a finished job again, with the files that they have missed", continue_job)
        .post("/v1/jobs/{id}/repeat", "Run some tasks of a finished job again on trusted nodes, with the same inputs and seeds", repeat_tasks).post(
            "/v1/reuse",
            "Say which tasks of a compiled job (CBOR) would be reused",
            plan_reuse,
        )
}

/// Filters and pagination for the job list.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct JobListQueryParams {
    /// Maximum number of jobs to return, newest first. Defaults to all.
    limit: Option<usize>,
    /// Pagination cursor: return the jobs listed after this job.
    after: Option<String>,
    /// Return only jobs in one of these comma-separated states.
    #[serde(default)]
    state: String,
    /// Return only jobs whose id contains this string, in any case.
    #[serde(default)]
    name: String,
    /// Return only jobs with all of these labels, one per line: `team=art`, or `team` for any
    /// value.
    #[serde(default)]
    label: String,
    /// Include each job's `size_bytes`, which takes a request to every node.
    #[serde(default)]
    sizes: bool,
}

impl JobListQueryParams {
    /// Whether to list a job which, with its later generations, is in `state`.
    fn matches(&self, job: &JobSummary, id: &str, state: JobState) -> bool {
        let mut states = self.state.split(',');
        (self.state.is_empty() || states.any(|wanted| wanted == variant_name(&state)))
            && id.to_lowercase().contains(&self.name.to_lowercase())
            && self.label.lines().all(|label| has_label(job, label))
    }
}

/// Whether a job matches a label selector: `team=art`, or `team` for any value.
pub(super) fn has_label(job: &JobSummary, selector: &str) -> bool {
    match selector.split_once('=') {
        Some((name, value)) => job.labels.get(name).is_some_and(|known| known == value),
        None => job.labels.contains_key(selector),
    }
}

async fn list_jobs(
    State(api): State<ApiState>,
    Query(query): Query<JobListQueryParams>,
) -> ApiResult<Json<ListResponse<JobListEntry>>> {
    let cursor = match &query.after {
        Some(id) => Some(find_job(&api.handle, id).await?)
            .map(|(job, spec, _)| (Reverse(spec.submitted_unix_ms), job)),
        None => None,
    };
    let limit = query.limit.unwrap_or(usize::MAX).min(JOBS_LISTED_MAX);
    // The later jobs of a run, and later generations, sort before the first. So the first page is right as
    // it is, unless it has one.
    let is_folded =
        |job: &JobSummary| job.parent.is_some() || has_siblings(job) || pool_name(job).is_some();
    let is_relevant = |job: &JobSummary| {
        is_folded(job) || query.matches(job, &short_id(&job.name, job.job), job.status.state())
    };
    let first_page = api.handle.jobs_after(None, limit, is_relevant).await;
    let mut jobs = first_page.map_err(to_api_error)?;
    if cursor.is_some() || jobs.iter().any(is_folded) {
        jobs = api.handle.jobs().await.map_err(to_api_error)?;
    }
    let mut entries: Vec<JobListEntry> = jobs.iter().map(job_item).collect();
    if query.sizes {
        add_sizes(&api.handle, &mut entries).await;
    }
    let mut lines = fold_runs(fold_generations(&jobs, entries));
    if !query
        .label
        .lines()
        .any(|it| it.split('=').next() == Some(POOL_LABEL))
    {
        lines = fold_pools(lines);
    }
    let items = lines
        .into_iter()
        .filter(|(job, entry)| {
            Some(job.sort_key()) > cursor && query.matches(job, &entry.id, entry.state)
        })
        .map(|(_, entry)| entry)
        .take(limit)
        .collect();
    Ok(Json(ListResponse::new(view::JOBS_SCHEMA, items)))
}

/// Adds the entry of each later generation to that of the job that the user submitted. `jobs` are
/// newest first, and `entries` has one for each. A generation whose parent has expired is kept.
fn fold_generations(
    jobs: &[JobSummary],
    entries: Vec<JobListEntry>,
) -> impl Iterator<Item = (&JobSummary, JobListEntry)> {
    let mut trees: Vec<(&JobSummary, JobListEntry)> = Vec::new();
    let mut tree_of_job: HashMap<JobId, usize> = HashMap::new();
    for (job, entry) in jobs.iter().zip(entries).rev() {
        match job
            .parent
            .and_then(|parent| tree_of_job.get(&parent).copied())
        {
            Some(tree) => {
                trees[tree].1.add_generation(&entry);
                tree_of_job.insert(job.job, tree);
            }
            None => {
                tree_of_job.insert(job.job, trees.len());
                trees.push((job, entry));
            }
        }
    }
    trees.into_iter().rev()
}

fn body_error(error: &BytesRejection) -> ApiError {
    let too_long = error.status() == StatusCode::PAYLOAD_TOO_LARGE;
    let limit = format!("the job exceeds {JOB_SPEC_BYTES_MAX} bytes; move long lists into files");
    ApiError::new(
        ErrorCode::Invalid,
        if too_long {
            limit
        } else {
            format!("failed to read the job: {error}")
        },
    )
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct JobWaitQueryParams {
    /// Wait up to this many milliseconds (at most 60,000) for the job to finish.
    #[serde(default)]
    wait_ms: u64,
    /// The request comes from the client that submitted the job as attached.
    #[serde(default)]
    attached: bool,
    /// Include `size_bytes`, which takes a request to every node.
    #[serde(default)]
    sizes: bool,
}

async fn job(
    State(api): State<ApiState>,
    Path(id): Path<String>,
    Query(query): Query<JobWaitQueryParams>,
) -> ApiResult<Json<JobDetail>> {
    let job = resolve_job_id(&api.handle, &id).await?;
    let _attached_client = query.attached.then(|| api.handle.attached_jobs.attach(job));
    let timeout = poll_timeout(query.wait_ms);
    // Only a full id means a single part.
    if JobId::from_hex(&id).is_err() {
        let summary = find_summary(&api.handle, &job.to_hex()).await?;
        if RunPart::of(&summary.labels).is_some() {
            return wait_for_run(&api.handle, &summary, timeout, query.sizes)
                .await
                .map(Json);
        }
    }
    let (spec, status) = wait_for_job(&api.handle, &id, job, timeout).await?;
    let mut detail = convert::job_detail(&api.handle, job, &spec, &status);
    detail.next_generation = api
        .handle
        .next_generation(job, &spec, &status)
        .await
        .map_err(to_api_error)?
        .map(|next| next.to_hex());
    if query.sizes {
        add_sizes(&api.handle, std::slice::from_mut(&mut detail.item)).await;
    }
    Ok(Json(detail))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct CancelQueryParams {
    /// Cancel only this job, and not the other parts of its run.
    #[serde(default)]
    part: bool,
}

async fn cancel(
    State(api): State<ApiState>,
    Path(id): Path<String>,
    Query(query): Query<CancelQueryParams>,
) -> ApiResult<Json<JobDetail>> {
    let (mut job, mut spec, mut status) = find_job(&api.handle, &id).await?;
    if !query.part && RunPart::of(&spec.options.labels).is_some() {
        let summary = JobSummary::new(job, &spec, status);
        let run = api.handle.run_jobs(&summary).await.map_err(to_api_error)?;
        api.handle.cancel_run(&run).await.map_err(to_api_error)?;
        return wait_for_run(&api.handle, &summary, Duration::ZERO, false)
            .await
            .map(Json);
    }
    if !query.part
        && let Some(pool) = spec.options.labels.get(POOL_LABEL)
    {
        api.handle.cancel_pool(pool).await.map_err(to_api_error)?;
    }
    while let Some(next) = api
        .handle
        .next_generation(job, &spec, &status)
        .await
        .map_err(to_api_error)?
    {
        (job, (spec, status)) = (next, api.handle.job(next).await.map_err(to_api_error)?);
    }
    // A finished job whose tasks can add further tasks may be about to submit those as a follow-up
    // job. It can still be cancelled, which prevents that.
    if status.state().is_terminal() && !spec.has_dynamic_tasks() {
        return Ok(Json(convert::job_detail(&api.handle, job, &spec, &status)));
    }
    api.handle.cancel(job).await.map_err(to_api_error)?;
    let (spec, status) = api.handle.job(job).await.map_err(to_api_error)?;
    Ok(Json(convert::job_detail(&api.handle, job, &spec, &status)))
}

/// Responds with `null` if the key has no job.
async fn cancel_submission(
    State(api): State<ApiState>,
    Path(key): Path<String>,
) -> ApiResult<Json<Option<JobDetail>>> {
    let withdrawn = api.handle.withdraw_submission(key.as_bytes()).await;
    let Some(job) = withdrawn.map_err(to_api_error)? else {
        return Ok(Json(None));
    };
    let Json(detail) = cancel(
        State(api),
        Path(job.to_hex()),
        Query(CancelQueryParams { part: true }),
    )
    .await?;
    Ok(Json(Some(detail)))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ExplainJobQueryParams {
    /// Explain only the stage at this index.
    stage: Option<u16>,
    /// Index of the first task to explain.
    #[serde(default)]
    first: u32,
    /// Number of tasks to explain.
    #[serde(default)]
    count: u32,
}

/// Explains why the job, or the selected tasks, are not done.
async fn explain(
    State(api): State<ApiState>,
    Path(id): Path<String>,
    Query(query): Query<ExplainJobQueryParams>,
) -> ApiResult<Json<JobStatusExplanation>> {
    let job = resolve_job_id(&api.handle, &id).await?;
    let tasks = TaskIndexRange {
        first: query.first,
        count: query.count,
    };
    let target = query.stage.map(|stage| TasksToExplain { stage, tasks });
    let report = api
        .handle
        .explain(job, target)
        .await
        .map_err(|error| job_lookup_error(&api.handle, &id, error))?;
    Ok(Json(convert::explanation(job, &report, unix_ms())))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RetryJobQueryParams {
    /// Rerun only tasks that did not succeed or whose item has changed.
    #[serde(default)]
    failed: bool,
    /// Like `failed`, but also rerun the tasks whose results no reachable node has.
    #[serde(default)]
    missing: bool,
    /// Like `failed`, but also rerun all tasks of this stage.
    task: Option<String>,
    /// Like `failed`, but also rerun the tasks whose results came from this node (name or id). The
    /// node may have been removed.
    produced_by: Option<String>,
}

/// Retries a job. The optional body is a new job spec, whose blobs must already be on this node.
async fn retry(
    State(api): State<ApiState>,
    Path(id): Path<String>,
    Query(query): Query<RetryJobQueryParams>,
    ClientIdentity(client): ClientIdentity,
    headers: HeaderMap,
    body: Result<Bytes, BytesRejection>,
) -> ApiResult<Json<SubmitResponse>> {
    let body = body.map_err(|error| body_error(&error))?;
    let unreadable =
        |error| ApiError::with_cause(ErrorCode::Invalid, "failed to decode the job", &error);
    let mut spec: Option<JobSpec> = (!body.is_empty())
        .then(|| codec::decode(&body, JOB_SPEC_BYTES_MAX).map_err(unreadable))
        .transpose()?;
    // Attribute a retry with a new spec to the requesting client. Without a new spec, it stays
    // attributed to the client that submitted the original job.
    if let Some(spec) = &mut spec {
        spec.options.client = Some(client);
    }
    let (mut old_job, mut old, mut status) = find_job(&api.handle, &id).await?;
    let old_id = short_id(&old.name, old_job);
    let scope = match (query.task, query.produced_by) {
        (Some(_), Some(_)) => {
            return Err(ApiError::new(
                ErrorCode::Usage,
                "specify either a task or a node to retry, not both",
            ));
        }
        (Some(task), None) => JobRetryScope::Stage(task),
        (None, Some(node)) => {
            JobRetryScope::ProducedBy(resolve_current_or_removed(&api.handle, &node)?.0)
        }
        (None, None) if query.missing => JobRetryScope::Missing,
        (None, None) if query.failed => JobRetryScope::FailedOrChanged,
        (None, None) => JobRetryScope::All,
    };
    // The id stands for all generations, of which the first unsuccessful one is retried.
    let has_new_spec = spec.is_some();
    while scope == JobRetryScope::FailedOrChanged && status.state() == JobState::Done {
        let next = api.handle.next_generation(old_job, &old, &status).await;
        let Some(next) = next.map_err(to_api_error)? else {
            break;
        };
        if has_new_spec {
            let later = api.handle.generations(next).await.map_err(to_api_error)?;
            ensure_dynamic_tasks_succeeded(later.state, &old_id)?;
            break;
        }
        (old_job, (old, status)) = (next, api.handle.job(next).await.map_err(to_api_error)?);
    }
    let request = (old_job, format!("{scope:?}"), &spec);
    let key = idempotency_key(&headers)?.map(|text| IdempotencyKey::new(text.as_bytes(), &request));
    let RetriedJob {
        job,
        spec,
        outdated,
    } = api
        .handle
        .retry(old_job, spec, &scope, key)
        .await
        .map_err(|error| retry_api_error(error, &old_id))?;
    let skipped = spec
        .stages
        .iter()
        .flat_map(|stage| &stage.options.skip)
        .map(|range| u64::from(range.count));
    // If there is nothing to rerun, the original job is returned and all of its results count as
    // reused.
    let reused_tasks = if job == old_job {
        spec.tasks()
    } else {
        skipped.sum()
    };
    Ok(Json(SubmitResponse {
        id: short_id(&spec.name, job),
        job: job.to_hex(),
        reused_tasks,
        reuse: Vec::new(),
        outdated,
        acknowledged: true,
    }))
}

/// Continues a job. The body is a `ContinuationRequest` in CBOR.
async fn continue_job(
    State(api): State<ApiState>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Result<Bytes, BytesRejection>,
) -> ApiResult<Json<SubmitResponse>> {
    let body = body.map_err(|error| body_error(&error))?;
    let request = codec::decode(&body, body.len()).map_err(|error| {
        ApiError::with_cause(ErrorCode::Invalid, "failed to decode the request", &error)
    })?;
    let (job, spec, _) = find_job(&api.handle, &id).await?;
    let key = idempotency_key(&headers)?;
    let key = key.map(|text| IdempotencyKey::new(text.as_bytes(), &(job, &request)));
    let continued = api.handle.continue_job(job, request, key).await;
    continued
        .map(Json)
        .map_err(|error| retry_api_error(error, &short_id(&spec.name, job)))
}

/// A new job file describes only the first generation, so it cannot repair a later one.
fn ensure_dynamic_tasks_succeeded(state: JobState, id: &str) -> ApiResult<()> {
    if !state.is_terminal() {
        return Err(retry_api_error(RetryJobError::StillRunning, id));
    }
    if state == JobState::Done {
        return Ok(());
    }
    let message = format!("{id}: dynamic tasks have failed, and cannot take a new job file");
    Err(ApiError::new(ErrorCode::Usage, message).hint(format!(
        "run `swarm retry {id} --failed` without the file, or `swarm retry {id} FILE` to rerun all tasks"
    )))
}

async fn repeat_tasks(
    State(api): State<ApiState>,
    Path(id): Path<String>,
    Json(request): Json<RepeatTasksRequest>,
) -> ApiResult<Json<SubmitResponse>> {
    let (old_job, old, _) = find_job(&api.handle, &id).await?;
    let repeated = api
        .handle
        .repeat_tasks(old_job, request.stage, &request.tasks)
        .await;
    let (job, spec) =
        repeated.map_err(|error| retry_api_error(error, &short_id(&old.name, old_job)))?;
    Ok(Json(SubmitResponse {
        id: short_id(&spec.name, job),
        job: job.to_hex(),
        reused_tasks: 0,
        reuse: Vec::new(),
        outdated: Vec::new(),
        acknowledged: true,
    }))
}

async fn plan_reuse(
    State(api): State<ApiState>,
    body: Result<Bytes, BytesRejection>,
) -> ApiResult<Json<ListResponse<StageReuse>>> {
    let body = body.map_err(|error| body_error(&error))?;
    let spec = codec::decode(&body, JOB_SPEC_BYTES_MAX).map_err(|error| {
        ApiError::with_cause(ErrorCode::Invalid, "failed to decode the job", &error)
    })?;
    let stages = api.handle.plan_reuse(spec).await.map_err(to_api_error)?;
    Ok(Json(ListResponse::new(view::REUSE_SCHEMA, stages)))
}

fn retry_api_error(error: RetryJobError, id: &str) -> ApiError {
    let text = format!("{id}: {error}");
    match error {
        RetryJobError::Command(error) => to_api_error(error),
        RetryJobError::UnknownStage(_) => ApiError::new(ErrorCode::NotFound, text)
            .hint(format!("run `swarm show {id}` to see the job")),
        RetryJobError::NoWorkspace => ApiError::new(ErrorCode::Usage, text),
        RetryJobError::RanInPlace => ApiError::new(ErrorCode::NotAllowed, text)
            .hint("run the command again for the items that need it"),
        RetryJobError::SideEffects(_) => ApiError::new(ErrorCode::NotAllowed, text),
        RetryJobError::StillRunning => ApiError::new(ErrorCode::Usage, text)
            .hint(format!("run `swarm wait {id}` to wait for the job")),
        RetryJobError::NothingFailed => ApiError::new(ErrorCode::Usage, text).hint(format!(
            "run `swarm retry {id}` to rerun all tasks, or `swarm retry {id}/TASK` for one"
        )),
        RetryJobError::InputsReleased => ApiError::new(ErrorCode::NotFound, text).hint(format!(
            "run `swarm retry {id} FILE` with the job file, or repeat the `swarm run` command"
        )),
        RetryJobError::ResultsReleased(_) => ApiError::new(ErrorCode::NotFound, text)
            .hint(format!("run `swarm retry {id} FILE` to rerun all tasks")),
    }
}

async fn get_job_source(
    State(api): State<ApiState>,
    Path(id): Path<String>,
) -> ApiResult<Response> {
    let (_, spec, _) = find_job(&api.handle, &id).await?;
    let not_found = || {
        ApiError::new(
            ErrorCode::NotFound,
            "the job was not created from a job file",
        )
    };
    let bytes = match spec.source.ok_or_else(not_found)? {
        JobFileText::Text(text) => text.into_bytes(),
        JobFileText::Blob(hash) => api
            .handle
            .read_blob(hash, &[spec.submitter], SOURCE_BYTES_MAX)
            .await
            .map_err(to_api_error)?,
    };
    Ok(([(header::CONTENT_TYPE, "text/plain; charset=utf-8")], bytes).into_response())
}

/// Resolves a job reference and loads the job's spec and status.
pub(super) async fn find_job(
    handle: &NodeHandle,
    id: &str,
) -> ApiResult<(JobId, JobSpec, JobStatus)> {
    let job = resolve_job_id(handle, id).await?;
    let (spec, status) = handle
        .job(job)
        .await
        .map_err(|error| job_lookup_error(handle, id, error))?;
    Ok((job, spec, status))
}

/// Waits up to `timeout` for a job to finish, then returns its spec and current status.
pub(super) async fn wait_for_job(
    handle: &NodeHandle,
    id: &str,
    job: JobId,
    timeout: Duration,
) -> ApiResult<(JobSpec, JobStatus)> {
    handle
        .wait_for_job(job, timeout)
        .await
        .map_err(|error| job_lookup_error(handle, id, error))
}

pub(super) fn poll_timeout(wait_ms: u64) -> Duration {
    Duration::from_millis(wait_ms).min(JOB_WAIT_MAX)
}

pub(super) async fn resolve_job_id(handle: &NodeHandle, id: &str) -> ApiResult<JobId> {
    handle.require_trusted().map_err(to_api_error)?;
    if id == LAST_JOB_ALIAS {
        let not_found = || {
            ApiError::new(
                ErrorCode::NotFound,
                "no job has been submitted through this node",
            )
            .hint("run `swarm ls` to list the jobs")
        };
        return handle.submissions.last().ok_or_else(not_found);
    }
    if let Ok(job) = JobId::from_hex(id) {
        return Ok(job);
    }
    // Fast path: the id usually belongs to a recent job, so the full list is not needed.
    let known = handle
        .jobs_after(None, 1, |job| is_id_of(id, job) || continues(id, job))
        .await
        .map_err(to_api_error)?;
    match known.first() {
        Some(job) => Ok(job.job),
        None => resolve_job(id, &handle.jobs().await.map_err(to_api_error)?),
    }
}

/// Whether `id` is the short id of the first job of the run that `job` continues.
fn continues(id: &str, job: &JobSummary) -> bool {
    let digits = id
        .strip_prefix(&job.name)
        .and_then(|it| it.strip_prefix('-'));
    digits.is_some() && digits == job.labels.get(CONTINUES_LABEL).map(String::as_str)
}

/// Converts a job lookup error. If the job is unknown and this node is isolated, the message
/// mentions that, since an isolated node knows few jobs.
pub(super) fn job_lookup_error(handle: &NodeHandle, id: &str, error: UserRequestError) -> ApiError {
    if !matches!(
        error,
        UserRequestError::Core(ProtocolCoreCommandError::Refused(
            UserRequestRejection::Unknown
        ))
    ) {
        return to_api_error(error);
    }
    let members = handle.members();
    let alive = members
        .iter()
        .filter(|member| member.state == MemberLivenessState::Alive)
        .count();
    let message = format!("{UNKNOWN_JOB_PREFIX}{id}`");
    if members.len() > 1 && alive <= 1 {
        let others = members.len() - 1;
        let message = format!("{message}; this node cannot reach any of its {others} known peers");
        return ApiError::new(ErrorCode::NotFound, message)
            .hint("run `swarm nodes` to check the nodes");
    }
    ApiError::new(ErrorCode::NotFound, message).hint("run `swarm ls` to list the jobs")
}
