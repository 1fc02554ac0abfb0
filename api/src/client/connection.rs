//! Connects to a node's Unix socket, and detects an unresponsive node during long requests.

use std::error::Error;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use axum_core::body::Body;
use http::{Method, Request, header};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;

use super::socket;
use crate::error::{ApiError, ErrorCode, format_error_chain};

/// How often the client checks that the node is still responsive while a request is pending.
pub(crate) const LIVENESS_CHECK_INTERVAL: Duration =
    Duration::from_millis(if cfg!(test) { 100 } else { 3_000 });
/// How long the node may take to respond to a liveness check. Allows for an overloaded machine.
const LIVENESS_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before reconnecting when the socket's listen backlog is full.
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) async fn connect(data_dir: &Path) -> Result<SendRequest<Body>, ApiError> {
    let stream = loop {
        match socket::connect(data_dir).await {
            // The listen backlog is full because the node is not accepting connections.
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                tokio::time::sleep(CONNECT_RETRY_DELAY).await
            }
            connected => break connected.map_err(|error| connect_error(data_dir, &error))?,
        }
    };
    let handshake = http1::handshake(TokioIo::new(stream)).await;
    let (sender, connection) =
        handshake.map_err(|error| connection_lost_error(data_dir, &error))?;
    // A connection error is also delivered to each pending request, so it can be dropped here.
    tokio::spawn(async { drop(connection.await) });
    Ok(sender)
}

/// Awaits `future` for as long as the node passes liveness checks. There is no timeout, because a
/// job may run for days and a blob may arrive over a slow link.
pub(super) async fn with_liveness_check<T>(
    data_dir: &Path,
    future: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    tokio::select! {
        biased;
        result = future => result,
        error = wait_until_unresponsive(data_dir) => Err(error),
    }
}

/// Polls the node periodically and returns once it stops responding.
async fn wait_until_unresponsive(data_dir: &Path) -> ApiError {
    loop {
        tokio::time::sleep(LIVENESS_CHECK_INTERVAL).await;
        let probe = async {
            // Any response, even a 404, shows that the node is alive.
            let response = connect(data_dir)
                .await?
                .send_request(build_request(Method::GET, "/v1", "", Body::empty())?)
                .await;
            response
                .map(drop)
                .map_err(|error| connection_lost_error(data_dir, &error))
        };
        match tokio::time::timeout(LIVENESS_CHECK_TIMEOUT, probe).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return error,
            Err(_) => return unresponsive_error(data_dir),
        }
    }
}

/// Builds a request. An empty `content_type` omits the header.
pub(super) fn build_request(
    method: Method,
    path: &str,
    content_type: &str,
    body: Body,
) -> Result<Request<Body>, ApiError> {
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, "swarm");
    let request = if content_type.is_empty() {
        request
    } else {
        request.header(header::CONTENT_TYPE, content_type)
    };
    request.body(body).map_err(|error| {
        ApiError::with_cause(ErrorCode::Bug, "failed to build the HTTP request", &error)
    })
}

fn connect_error(data_dir: &Path, error: &std::io::Error) -> ApiError {
    use ErrorKind::{ConnectionRefused, NotADirectory, NotFound, PermissionDenied};
    let dir = data_dir.display();
    match error.kind() {
        NotFound | ConnectionRefused => ApiError::new(
            ErrorCode::Unreachable,
            format!(
                "no node is running at {dir}; start one with `swarm start`, or select a data directory with `--node DIR`"
            ),
        )
        .hint(format!("run `swarm start --data {dir}` to start a node")),
        PermissionDenied => ApiError::new(ErrorCode::NotAllowed, format!("the node at {dir} belongs to another user"))
            .hint(format!("run this command as the owner of {dir}, or run `swarm start` to start your own node")),
        NotADirectory => ApiError::new(ErrorCode::Unreachable, format!("`{dir}` is not a directory; expected a node's data directory"))
            .hint("pass the data directory that `swarm start` printed to `--node`"),
        _ => ApiError::with_cause(ErrorCode::Unreachable, &format!("failed to connect to the node at {dir}"), error),
    }
}

pub(super) fn unresponsive_error(data_dir: &Path) -> ApiError {
    if let Some(url) = socket::remote_node_of(data_dir) {
        return ApiError::new(
            ErrorCode::Unreachable,
            format!("the node at {url} is not responding"),
        )
        .hint(format!("check that `ssh {url}` works"));
    }
    let dir = data_dir.display();
    let message = format!(
        "the node at {dir} is not responding: it is suspended, or its machine is overloaded"
    );
    ApiError::new(ErrorCode::Unreachable, message)
        .hint("if the node was suspended with Ctrl-Z, run `pkill -CONT swarm` to resume it")
}

pub(super) fn connection_lost_error(data_dir: &Path, error: &(dyn Error + 'static)) -> ApiError {
    let message = format!(
        "the connection to the node at {} was lost: {}",
        socket::remote_node_of(data_dir).unwrap_or_else(|| data_dir.display().to_string()),
        format_error_chain(error)
    );
    ApiError::new(ErrorCode::Unreachable, message).hint("run `swarm status` to check the node")
}

pub(super) fn invalid_response_error(error: &serde_json::Error) -> ApiError {
    ApiError::with_cause(ErrorCode::Bug, "failed to parse the node's response", error)
        .hint("run `swarm version` to check that the client and the node have the same version")
}
