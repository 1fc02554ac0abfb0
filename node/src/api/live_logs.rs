//! `/v1/jobs/{id}/running` and `/v1/jobs/{id}/live-output`: the currently running tasks and their
//! live output.
//!
//! See also: `/v1/jobs/{id}/tasks`, where a finished task's output is part of its result.

use axum::Json;
use axum::extract::{Path, Query, State};
use schemars::JsonSchema;
use serde::Deserialize;
use swarm_api::view::{
    self, InlineOrBlobOutput, ListResponse, LiveAccessesResponse, LogChunkResponse, RunningTask,
};
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::{CapturedOutputContent, JobId, JobSpec, ShardId};

use super::errors::to_api_error;
use super::jobs::find_job;
use super::routes::ApiRoutes;
use super::state::{ApiResult, ApiState};
use crate::live_logs::TaskOutputChunkRequest;

/// Maximum number of running tasks in one response: more than a person can follow.
const RUNNING_TASKS_MAX: usize = 64;
/// Maximum number of shards queried for running tasks in one request.
const QUERIED_SHARDS_MAX: usize = 16;

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .get(
            "/v1/jobs/{id}/running",
            "List a stage's first running tasks and their nodes",
            running,
        )
        .get(
            "/v1/jobs/{id}/live-output",
            "Get a running task's output after the given offsets",
            log_chunk,
        )
        .get(
            "/v1/jobs/{id}/live-accesses",
            "Get the paths that a running task may have missed",
            live_accesses,
        )
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RunningTasksQuery {
    stage: u16,
    /// Index of the first task to consider.
    #[serde(default)]
    from: u32,
}

/// Lists the first tasks of a stage that are currently leased to a node.
async fn running(
    State(api): State<ApiState>,
    Path(id): Path<String>,
    Query(query): Query<RunningTasksQuery>,
) -> ApiResult<Json<ListResponse<RunningTask>>> {
    let (job, spec, _) = find_job(&api.handle, &id).await?;
    let stage = spec
        .stages
        .get(usize::from(query.stage))
        .ok_or_else(unknown_task_error)?;
    let first = query.from / stage.shard_tasks.max(1);
    let shards = spec
        .shards(job)
        .filter(|shard| shard.stage == query.stage && shard.number >= first);
    let mut items = Vec::new();
    for shard in shards.take(QUERIED_SHARDS_MAX) {
        for (tasks, node) in api.handle.leases(shard).await.map_err(to_api_error)? {
            let tasks = tasks.indexes().filter(|task| *task >= query.from);
            items.extend(tasks.take(RUNNING_TASKS_MAX).map(|task| RunningTask {
                task,
                node: node.to_hex(),
            }));
        }
        if items.len() >= RUNNING_TASKS_MAX {
            break;
        }
    }
    items.sort_by_key(|item| item.task);
    items.truncate(RUNNING_TASKS_MAX);
    Ok(Json(ListResponse::new(view::RUNNING_SCHEMA, items)))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct TaskOutputChunkParams {
    stage: u16,
    task: u32,
    /// Number of bytes of standard output that the client has already received.
    #[serde(default)]
    stdout: u64,
    #[serde(default)]
    stderr: u64,
}

/// Long-polls a running task's output: responds as soon as there is new output, or after half a
/// second.
async fn log_chunk(
    State(api): State<ApiState>,
    Path(id): Path<String>,
    Query(query): Query<TaskOutputChunkParams>,
) -> ApiResult<Json<LogChunkResponse>> {
    let (job, spec, _) = find_job(&api.handle, &id).await?;
    let shard = shard_of(job, &spec, query.stage, query.task).ok_or_else(unknown_task_error)?;
    let request = TaskOutputChunkRequest {
        task: (job, query.stage, query.task),
        seen: [query.stdout, query.stderr],
    };
    let chunk = api
        .handle
        .log_chunk(shard, &request)
        .await
        .map_err(to_api_error)?;
    let runs = chunk.is_some();
    let node = chunk.as_ref().map(|(node, _)| node.to_hex());
    let [stdout, stderr] = chunk
        .map(|(_, streams)| streams)
        .unwrap_or_default()
        .map(|bytes| InlineOrBlobOutput::from_content(&CapturedOutputContent::Inline(bytes)));
    Ok(Json(LogChunkResponse {
        runs,
        node,
        stdout,
        stderr,
    }))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct LiveAccessesQuery {
    stage: u16,
    task: u32,
}

async fn live_accesses(
    State(api): State<ApiState>,
    Path(id): Path<String>,
    Query(query): Query<LiveAccessesQuery>,
) -> ApiResult<Json<LiveAccessesResponse>> {
    let (job, spec, _) = find_job(&api.handle, &id).await?;
    let shard = shard_of(job, &spec, query.stage, query.task).ok_or_else(unknown_task_error)?;
    let log = api
        .handle
        .live_accesses(shard, query.task)
        .await
        .map_err(to_api_error)?;
    let log = log.map(|log| CapturedOutputContent::Inline(swarm_protocol::codec::encode(&log)));
    Ok(Json(LiveAccessesResponse {
        log: log.as_ref().map(InlineOrBlobOutput::from_content),
    }))
}

fn shard_of(job: JobId, spec: &JobSpec, stage: u16, task: u32) -> Option<ShardId> {
    let known = spec
        .stages
        .get(usize::from(stage))
        .filter(|known| task < known.count)?;
    Some(ShardId {
        job,
        stage,
        number: task / known.shard_tasks.max(1),
    })
}

fn unknown_task_error() -> ApiError {
    ApiError::new(ErrorCode::NotFound, "the job has no such task")
}
