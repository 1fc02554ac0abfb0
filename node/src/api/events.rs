//! Streams a node's events with back-pressure, as JSON Lines or, if the client accepts them, as
//! server-sent events.
//!
//! Invariant: a client that passes its last sequence number receives all later events, or first an
//! event of kind `gap`. Sequence numbers double as server-sent event ids, so browsers resume
//! automatically after a disconnect.

use std::convert::Infallible;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, header};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures::{Stream, StreamExt, stream};
use schemars::JsonSchema;
use serde::Deserialize;
use swarm_api::view::StateChangeEventView;

use super::jobs::resolve_job_id;
use super::routes::{ApiRoutes, EVENT_STREAM, JSON_LINES};
use super::state::{ApiResult, ApiState};
use super::tasks::append_json_line;
use crate::core::event;
use crate::core::event_log::EventLog;

/// Maximum number of events in one response chunk.
const CHUNK_EVENTS_MAX: usize = 1024;

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .get(
            "/v1/events",
            "Stream the job, task and node events that this node has observed",
            events,
        )
        .media_types(&[], &[JSON_LINES, EVENT_STREAM])
        .get(
            "/v1/jobs/{id}/events",
            "Stream the events of one job",
            job_events,
        )
        .media_types(&[], &[JSON_LINES, EVENT_STREAM])
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct EventStreamQueryParams {
    /// Return only events after this sequence number. Equivalent to the `Last-Event-ID` header.
    since: Option<u64>,
    /// Start with this many of the newest events instead of the oldest one. Ignored if `since` is
    /// given.
    last: Option<usize>,
    /// Return only events of this job.
    job: Option<String>,
    /// Keep streaming new events until the client disconnects. Always on for server-sent events.
    #[serde(default)]
    follow: bool,
}

async fn events(
    State(api): State<ApiState>,
    headers: HeaderMap,
    Query(query): Query<EventStreamQueryParams>,
) -> ApiResult<Response> {
    let job = match &query.job {
        Some(id) => Some(resolve_job_id(&api.handle, id).await?.to_hex()),
        None => None,
    };
    let events = api.handle.events;
    let header = |name| headers.get(name)?.to_str().ok();
    // A reconnecting browser repeats its request and puts the id of its last event in this header.
    let last_event_id = header("last-event-id").and_then(|id| id.parse().ok());
    let since = last_event_id
        .or(query.since)
        .or_else(|| events.tail_cursor(query.last?));
    if header("accept").is_some_and(|accepts| accepts.contains(EVENT_STREAM)) {
        let items = events_after(events, since, job, true).flat_map(stream::iter);
        let sent = items.map(|item| Event::default().id(item.seq.to_string()).json_data(item));
        // Send periodic keep-alive comments, since proxies close connections that are idle for a
        // minute.
        return Ok(Sse::new(sent)
            .keep_alive(KeepAlive::default())
            .into_response());
    }
    let chunks = events_after(events, since, job, query.follow).map(|items| {
        let mut chunk = Vec::new();
        items
            .iter()
            .for_each(|item| append_json_line(&mut chunk, item));
        Ok::<_, Infallible>(chunk)
    });
    let headers = [
        (header::CONTENT_TYPE, JSON_LINES),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    Ok((headers, Body::from_stream(chunks)).into_response())
}

async fn job_events(
    api: State<ApiState>,
    Path(id): Path<String>,
    headers: HeaderMap,
    Query(query): Query<EventStreamQueryParams>,
) -> ApiResult<Response> {
    events(
        api,
        headers,
        Query(EventStreamQueryParams {
            job: Some(id),
            ..query
        }),
    )
    .await
}

/// Streams the events after sequence number `since`, optionally filtered by job. With `follow`,
/// waits for new events.
fn events_after(
    events: EventLog,
    since: Option<u64>,
    job: Option<String>,
    follow: bool,
) -> impl Stream<Item = Vec<StateChangeEventView>> + Send {
    let changes = events.subscribe();
    stream::unfold(
        (events, since, job, changes),
        move |(events, mut cursor, job, mut changes)| async move {
            loop {
                changes.mark_unchanged();
                let read = events.read_after(cursor, CHUNK_EVENTS_MAX);
                let gap = read.gap.map(event::gap);
                let is_caught_up = read.events.is_empty();
                let matches_job = |event: &StateChangeEventView| job.is_none() || event.job == job;
                let items: Vec<_> = gap
                    .into_iter()
                    .chain(read.events.into_iter().filter(matches_job))
                    .collect();
                cursor = Some(read.cursor);
                if !items.is_empty() {
                    return Some((items, (events, cursor, job, changes)));
                }
                if is_caught_up && (!follow || changes.changed().await.is_err()) {
                    return None;
                }
            }
        },
    )
}
