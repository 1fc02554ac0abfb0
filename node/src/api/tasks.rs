//! Streams the tasks of a job as JSON Lines, generated while the client reads them.

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::Deserialize;
use swarm_api::view::{
    ITEM_LABELS_SCHEMA, ListResponse, TaskEndState, TaskItemLabel, TaskRangeListEntry,
};
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::lattice::Span;
use swarm_protocol::{
    DataRelease, Event, JobId, JobSpec, JobStatus, ShardId, StageSpec, TaskIndexRange,
};
use tokio::sync::watch;

use super::convert;
use super::errors::to_api_error;
use super::jobs::{find_job, poll_timeout, resolve_job_id, wait_for_job};
use super::routes::{ApiRoutes, JSON_LINES};
use super::state::{ApiResult, ApiState};
use super::streaming::{StreamAborted, StreamingResponseSender};
use crate::handle::elements::{LABELLED_TASKS_MAX, LabelSelection};
use crate::handle::follow::FinishedTaskFollower;
use crate::handle::{NodeHandle, UserRequestError};

/// Size of a response chunk: large enough for few system calls, small enough to use little memory.
const CHUNK_BYTES: usize = 128 << 10;

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .get(
            "/v1/jobs/{id}/tasks",
            "Stream a job's tasks in order, one `TaskRangeListEntry` per line",
            tasks,
        )
        .media_types(&[], &[JSON_LINES])
        .get(
            "/v1/jobs/{id}/items",
            "Get the items or matrix values of some tasks",
            item_labels,
        )
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ListTasksQueryParams {
    stage: Option<u16>,
    #[serde(default)]
    from: u32,
    /// Return only tasks that finished in this state.
    state: Option<TaskEndState>,
    #[serde(default)]
    wait_ms: u64,
    /// Instead of the current states, stream each task once when it finishes, until all have.
    #[serde(default)]
    follow: bool,
    /// The request comes from the client that submitted the job as attached. With `follow`, the
    /// inputs of successful tasks are no longer replicated once the tasks have been sent.
    #[serde(default)]
    attached: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ItemLabelsQueryParams {
    /// The index of the stage.
    #[serde(default)]
    stage: u16,
    /// Comma-separated positions of up to 1,000 tasks in the stage.
    #[serde(default)]
    tasks: String,
    /// In place of `tasks`, select the first 1,000 whose item contains this text, in any case.
    contains: Option<String>,
}

/// Builds the lines of one response.
struct TaskListBuilder<'a> {
    handle: &'a NodeHandle,
    job: JobId,
    spec: &'a JobSpec,
    status: &'a JobStatus,
    query: &'a ListTasksQueryParams,
    /// Looked up for the first result that has a blob, which spares most small jobs a query.
    release: Option<DataRelease>,
}

async fn item_labels(
    State(api): State<ApiState>,
    Path(id): Path<String>,
    Query(query): Query<ItemLabelsQueryParams>,
) -> ApiResult<Json<ListResponse<TaskItemLabel>>> {
    let tasks: Option<Vec<u32>> = query.tasks.split(',').map(|it| it.parse().ok()).collect();
    let selection = match (query.contains, tasks) {
        (Some(text), _) => LabelSelection::Containing(text.to_lowercase()),
        (None, Some(tasks)) if tasks.len() <= LABELLED_TASKS_MAX => LabelSelection::Tasks(tasks),
        (None, _) => {
            let message = format!("`tasks` must be a list of up to {LABELLED_TASKS_MAX} numbers");
            return Err(ApiError::new(ErrorCode::Usage, message));
        }
    };
    let (_, spec, _) = find_job(&api.handle, &id).await?;
    let Some(stage) = spec.stages.get(usize::from(query.stage)) else {
        let message = format!("{id} has no stage {}", query.stage);
        return Err(ApiError::new(ErrorCode::NotFound, message));
    };
    let labels = api
        .handle
        .task_labels(stage, spec.submitter, selection)
        .await;
    let labels = labels.map_err(to_api_error)?.into_iter();
    let items = labels.map(|(task, label)| TaskItemLabel { task, label });
    Ok(Json(ListResponse::new(ITEM_LABELS_SCHEMA, items.collect())))
}

async fn tasks(
    State(api): State<ApiState>,
    Path(id): Path<String>,
    Query(query): Query<ListTasksQueryParams>,
) -> ApiResult<Response> {
    let job = resolve_job_id(&api.handle, &id).await?;
    let attached_client = query.attached.then(|| api.handle.attached_jobs.attach(job));
    let completion = api.handle.job_completions.subscribe(job);
    let (spec, status) = wait_for_job(&api.handle, &id, job, poll_timeout(query.wait_ms)).await?;
    let body = StreamingResponseSender::body(|sender| async move {
        let _attached_client = attached_client;
        let mut builder = TaskListBuilder {
            handle: &api.handle,
            job,
            spec: &spec,
            status: &status,
            query: &query,
            release: None,
        };
        let mut chunk = Vec::new();
        let sent = match query.follow {
            true => {
                builder
                    .send_as_they_finish(completion, &mut chunk, &sender)
                    .await
            }
            false => builder.send_current_states(&mut chunk, &sender).await,
        };
        // The HTTP status has already been sent, so report an error as the last line.
        match sent {
            Ok(()) => {}
            Err(Some(error)) => append_json_line(&mut chunk, &to_api_error(error)),
            Err(None) => return Err(None),
        }
        sender.send(chunk).await
    });
    Ok(([(header::CONTENT_TYPE, JSON_LINES)], body).into_response())
}

impl TaskListBuilder<'_> {
    async fn send_current_states(
        &mut self,
        chunk: &mut Vec<u8>,
        sender: &StreamingResponseSender,
    ) -> Result<(), StreamAborted> {
        for shard in self.shards() {
            let spans = self
                .handle
                .shard_spans(self.spec, self.status, shard)
                .await?;
            self.append_spans(shard.stage, spans, chunk, sender).await?;
        }
        Ok(())
    }

    async fn send_as_they_finish(
        &mut self,
        completion: watch::Receiver<bool>,
        chunk: &mut Vec<u8>,
        sender: &StreamingResponseSender,
    ) -> Result<(), StreamAborted> {
        let (handle, job, status) = (self.handle, self.job, self.status.clone());
        let mut follower =
            FinishedTaskFollower::new(handle, job, self.spec, status, completion, self.shards());
        while !sender.is_closed()
            && let Some((stage, spans)) = follower.next().await?
        {
            let tasks = self.append_spans(stage, spans, chunk, sender).await?;
            if !chunk.is_empty() {
                sender.send(std::mem::take(chunk)).await?;
            }
            let options = &self.spec.options;
            let saves_copies =
                self.query.attached && options.attached && !options.bundles.is_empty();
            if saves_copies && !tasks.is_empty() {
                let delivered = handle
                    .commands
                    .send(Event::TasksDelivered { job, stage, tasks });
                delivered.await.map_err(UserRequestError::from)?;
            }
        }
        Ok(())
    }

    fn shards(&self) -> Vec<ShardId> {
        let all = self.spec.shards(self.job);
        all.filter(|shard| self.query.includes_shard(self.spec, *shard))
            .collect()
    }

    /// Appends a line for each span that matches the query, and sends `chunk` whenever it is full.
    /// Returns the successful tasks among those lines.
    async fn append_spans(
        &mut self,
        position: u16,
        spans: Vec<Span>,
        chunk: &mut Vec<u8>,
        sender: &StreamingResponseSender,
    ) -> Result<Vec<TaskIndexRange>, StreamAborted> {
        let stage = &self.spec.stages[usize::from(position)];
        let mut succeeded = Vec::new();
        for span in spans {
            if self.release.is_none() && has_blobs(&span) {
                self.release = Some(self.handle.job_release(self.job, self.status).await?);
            }
            let release = self.release.unwrap_or_default();
            let Some(line) = self.query.filter_span(position, stage, span, release) else {
                continue;
            };
            append_json_line(chunk, &line);
            if line.state == Some(TaskEndState::Done) {
                succeeded.push(line.indexes().into());
            }
            if chunk.len() >= CHUNK_BYTES {
                sender.send(std::mem::take(chunk)).await?;
            }
        }
        Ok(succeeded)
    }
}

fn has_blobs(span: &Span) -> bool {
    let results = span.state.results();
    results.is_some_and(|results| results.outcome().blobs().next().is_some())
}

impl ListTasksQueryParams {
    fn includes_shard(&self, spec: &JobSpec, shard: ShardId) -> bool {
        let stage = &spec.stages[usize::from(shard.stage)];
        self.stage.is_none_or(|stage| stage == shard.stage)
            && stage.shard_range(shard.number).end() > self.from
    }

    /// Builds one line of the response from those tasks of `span` (consecutive tasks with the same
    /// state) that match the query.
    fn filter_span(
        &self,
        position: u16,
        stage: &StageSpec,
        mut span: Span,
        release: DataRelease,
    ) -> Option<TaskRangeListEntry> {
        let first = span.range.first.max(self.from);
        span.range.count = span.range.end().saturating_sub(first);
        span.range.first = first;
        let line = (span.range.count > 0)
            .then(|| convert::task_range_item(position, stage, &span, release));
        line.filter(|line| self.state.is_none() || line.state == self.state)
    }
}

pub(super) fn append_json_line(chunk: &mut Vec<u8>, line: &impl serde::Serialize) {
    serde_json::to_writer(&mut *chunk, line)
        .expect("serializing an API type into a Vec cannot fail");
    chunk.push(b'\n');
}
