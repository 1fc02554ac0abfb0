//! Streams the captured output of a job's tasks, concatenated in task order. With `follow`, the
//! stream continues until the tasks finish.
//!
//! See also: `live_logs` for polling one running task, and `tasks` for task results.

use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::Deserialize;
use swarm_api::ApiError;
use swarm_api::display::short_id;
use swarm_protocol::lattice::{Span, TerminalTaskState};
use swarm_protocol::{CapturedOutputContent, JobId, JobSpec, JobStatus, ShardId};

use super::errors::to_api_error;
use super::jobs::find_job;
use super::routes::ApiRoutes;
use super::state::{ApiResult, ApiState};
use super::streaming::{StreamAborted, StreamingResponseSender};
use crate::handle::NodeHandle;
use crate::live_logs::TaskOutputChunkRequest;

/// How often to poll a task that is not running yet.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .get(
            "/v1/jobs/{id}/logs",
            "Stream the output of a job's tasks in task order; `follow` includes running tasks",
            logs,
        )
        .media_types(&[], &["text/plain"])
}

#[derive(Clone, Copy, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct TaskLogsQueryParams {
    /// Return only the output of the stage at this index.
    stage: Option<u16>,
    /// Return only the output of the task with this index.
    task: Option<u32>,
    /// Return standard error instead of standard output.
    #[serde(default)]
    stderr: bool,
    /// Skip this many bytes of each task's output.
    #[serde(default)]
    offset: u64,
    /// Keep streaming until the tasks finish.
    #[serde(default)]
    follow: bool,
}

async fn logs(
    State(api): State<ApiState>,
    Path(id): Path<String>,
    Query(query): Query<TaskLogsQueryParams>,
) -> ApiResult<Response> {
    let (job, spec, status) = find_job(&api.handle, &id).await?;
    check_not_released(&api.handle, job, &spec, &status, query).await?;
    let body = StreamingResponseSender::body(|sender| {
        TaskOutputStreamer {
            handle: api.handle,
            job,
            spec,
            query,
            sender,
        }
        .send_all()
    });
    let headers = [
        (header::CONTENT_TYPE, "text/plain; charset=utf-8"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    Ok((headers, body).into_response())
}

/// Fails if any of the requested output was released. Short output is inline, and remains.
async fn check_not_released(
    handle: &NodeHandle,
    job: JobId,
    spec: &JobSpec,
    status: &JobStatus,
    query: TaskLogsQueryParams,
) -> ApiResult<()> {
    let release = handle
        .job_release(job, status)
        .await
        .map_err(to_api_error)?;
    let needs_blob = |span: &Span| {
        let outcome = span.state.results().map(|results| results.outcome());
        let content = outcome.map(|it| if query.stderr { &it.stderr } else { &it.stdout });
        query
            .task
            .is_none_or(|task| span.range.indexes().contains(&task))
            && matches!(content, Some(CapturedOutputContent::Blob { .. }))
    };
    for shard in spec.shards(job) {
        let stage = &spec.stages[usize::from(shard.stage)];
        let is_intermediate = !query.stderr && stage.options.intermediates.stdout;
        let is_selected = query.stage.is_none_or(|stage| stage == shard.stage);
        if !(is_selected && release.includes_output(is_intermediate)) {
            continue;
        }
        let spans = handle.shard_spans(spec, status, shard).await;
        if spans.map_err(to_api_error)?.iter().any(needs_blob) {
            let subject = format!("{}/{}", short_id(&spec.name, job), stage.name);
            return Err(ApiError::results_released(&subject));
        }
    }
    Ok(())
}

/// Streams the captured output of tasks to one client.
struct TaskOutputStreamer {
    handle: NodeHandle,
    job: JobId,
    spec: JobSpec,
    query: TaskLogsQueryParams,
    sender: StreamingResponseSender,
}

impl TaskOutputStreamer {
    async fn send_all(self) -> Result<(), StreamAborted> {
        let is_selected =
            |shard: &ShardId| self.query.stage.is_none_or(|stage| stage == shard.stage);
        for shard in self.spec.shards(self.job).filter(is_selected) {
            self.send_shard(shard).await?;
        }
        Ok(())
    }

    async fn send_shard(&self, shard: ShardId) -> Result<(), StreamAborted> {
        let tasks = self.spec.stages[usize::from(shard.stage)]
            .shard_range(shard.number)
            .indexes();
        let tasks = tasks.filter(|index| self.query.task.is_none_or(|task| task == *index));
        let mut cached_spans = None;
        for task in tasks {
            let mut spans = match cached_spans.take() {
                Some(spans) => spans,
                None => self.fetch_spans(shard).await?,
            };
            let mut offsets = [self.query.offset; 2];
            while self.query.follow && terminal_state(&spans, task).is_none() {
                self.send_live_output(shard, task, &mut offsets).await?;
                spans = self.fetch_spans(shard).await?;
            }
            if let Some(end) = terminal_state(&spans, task) {
                self.send_final_output(end, offsets).await?;
            }
            cached_spans = Some(spans);
        }
        Ok(())
    }

    async fn fetch_spans(&self, shard: ShardId) -> Result<Vec<Span>, StreamAborted> {
        let (_, status) = self.handle.job(self.job).await?;
        Ok(self.handle.shard_spans(&self.spec, &status, shard).await?)
    }

    /// Sends a running task's output after `offsets` and advances them. Sleeps briefly if the task
    /// is not running.
    async fn send_live_output(
        &self,
        shard: ShardId,
        task: u32,
        offsets: &mut [u64; 2],
    ) -> Result<(), StreamAborted> {
        let request = TaskOutputChunkRequest {
            task: (self.job, shard.stage, task),
            seen: *offsets,
        };
        let Some((_, chunk)) = self.handle.log_chunk(shard, &request).await? else {
            tokio::time::sleep(POLL_INTERVAL).await;
            return if self.sender.is_closed() {
                Err(None)
            } else {
                Ok(())
            };
        };
        for (offsets, bytes) in offsets.iter_mut().zip(&chunk) {
            *offsets += bytes.len() as u64;
        }
        let [stdout, stderr] = chunk;
        let output = if self.query.stderr { stderr } else { stdout };
        self.sender.send(output).await
    }

    /// Sends the rest of a finished task's output, starting at the given offsets.
    async fn send_final_output(
        &self,
        end: &TerminalTaskState,
        [stdout, stderr]: [u64; 2],
    ) -> Result<(), StreamAborted> {
        let (TerminalTaskState::Done(results) | TerminalTaskState::Exhausted(results)) = end else {
            return Ok(());
        };
        let outcome = results.outcome();
        let (content, offset) = if self.query.stderr {
            (&outcome.stderr, stderr)
        } else {
            (&outcome.stdout, stdout)
        };
        match content {
            CapturedOutputContent::Inline(bytes) => {
                let offset = bytes
                    .len()
                    .min(usize::try_from(offset).unwrap_or(usize::MAX));
                self.sender.send(bytes[offset..].to_vec()).await
            }
            CapturedOutputContent::Blob { hash, .. } => {
                self.sender
                    .send_blob(&self.handle, *hash, results.holders().collect(), offset)
                    .await
            }
        }
    }
}

/// Returns a task's terminal state, or `None` if it has not finished.
fn terminal_state(spans: &[Span], task: u32) -> Option<&TerminalTaskState> {
    spans
        .iter()
        .find(|span| span.range.indexes().contains(&task))?
        .state
        .terminal
        .as_ref()
}
