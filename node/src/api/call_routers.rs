//! `/v1/call-routers`: one request whose body and response carry a client's batches and their
//! results, for as long as it stays open.

use std::collections::BTreeMap;
use std::io;

use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use swarm_api::view::InlineOrBlobOutput;
use swarm_protocol::CapturedOutputContent;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use super::routes::{ApiRoutes, JSON_LINES};
use super::state::ApiState;
use crate::call_routers::{BATCH_BYTES_MAX, CallRouter, RouterEvent, StreamNumber};

/// Size limit of a request's line, which has a batch in hexadecimal.
const LINE_BYTES_MAX: usize = 2 * BATCH_BYTES_MAX + 1024;

/// A line of the request.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RouterCommand {
    stream: StreamNumber,
    /// In hexadecimal. Without it, the stream is closed.
    batch: Option<String>,
}

/// A line of the response.
#[derive(Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
enum RouterEventView {
    /// The first line, with the value of the label for the client's jobs.
    Ready {
        router: String,
    },
    Opened {
        stream: StreamNumber,
        job: String,
        task: u32,
    },
    Finished {
        stream: StreamNumber,
        exit_code: i32,
        outputs: BTreeMap<String, InlineOrBlobOutput>,
        stdout: InlineOrBlobOutput,
        stderr: InlineOrBlobOutput,
        #[serde(skip_serializing_if = "Option::is_none")]
        changes: Option<InlineOrBlobOutput>,
        is_last: bool,
    },
    Closed {
        stream: StreamNumber,
    },
}

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .post(
            "/v1/call-routers",
            "Stream batches of calls to running tasks; internal to the Python SDK",
            open_router,
        )
        .media_types(&[JSON_LINES], &[JSON_LINES])
}

async fn open_router(State(api): State<ApiState>, commands: Body) -> Response {
    let (router, events) = api.handle.network.call_routers().open();
    let ready = RouterEventView::Ready {
        router: router.id().to_hex(),
    };
    tokio::spawn(async move {
        if let Err(error) = run_commands(&router, commands).await {
            tracing::debug!(%error, "closed a call router");
        }
    });
    let events = ReceiverStream::new(events).map(|(stream, event)| to_view(stream, event));
    let lines = stream::iter([ready]).chain(events);
    let lines = lines.map(|event| serde_json::to_string(&event).map(|line| line + "\n"));
    let headers = [(header::CONTENT_TYPE, JSON_LINES)];
    (headers, Body::from_stream(lines)).into_response()
}

async fn run_commands(router: &CallRouter, commands: Body) -> io::Result<()> {
    let bytes = StreamReader::new(commands.into_data_stream().map_err(io::Error::other));
    let mut lines = FramedRead::new(bytes, LinesCodec::new_with_max_length(LINE_BYTES_MAX));
    while let Some(line) = lines.try_next().await.map_err(io::Error::other)? {
        let RouterCommand { stream, batch } = serde_json::from_str(&line)?;
        let batch = batch.map(hex::decode).transpose();
        router.send(stream, batch.map_err(io::Error::other)?);
    }
    Ok(())
}

fn to_view(stream: StreamNumber, event: RouterEvent) -> RouterEventView {
    let inline = |bytes: ByteBuf| {
        InlineOrBlobOutput::from_content(&CapturedOutputContent::Inline(bytes.into_vec()))
    };
    match event {
        RouterEvent::Opened(greeting) => RouterEventView::Opened {
            stream,
            job: greeting.job.to_hex(),
            task: greeting.task,
        },
        RouterEvent::Finished(result) => RouterEventView::Finished {
            stream,
            exit_code: result.exit_code,
            outputs: BTreeMap::from_iter(
                (result.outputs.into_iter()).map(|(path, bytes)| (path, inline(bytes))),
            ),
            stdout: inline(result.stdout),
            stderr: inline(result.stderr),
            changes: result.changes.map(inline),
            is_last: result.is_last,
        },
        RouterEvent::Closed => RouterEventView::Closed { stream },
    }
}
