//! Starts a node that outlives this process and its terminal, without a service manager.

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use swarm_api::ssh::leave_terminal;
use swarm_api::view::NodeStatus;
use swarm_api::{ApiError, ErrorCode, RemoteNodeClient};
use tokio::process::Command;
use tokio::time::{Instant, sleep};

/// How long a node may take to open its data directory and test its sandbox.
const START_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs `command`, a `swarm start` for `data_dir`, with its output in `log`. Waits until it is ready.
pub(crate) async fn start_detached(
    mut command: Command,
    data_dir: &Path,
    log: &Path,
) -> Result<NodeStatus, ApiError> {
    let mut spawn = || {
        log.parent().map(fs::create_dir_all).transpose()?;
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(log)?;
        command
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file);
        leave_terminal(&mut command);
        command.spawn()
    };
    let mut node = spawn().map_err(|error| {
        ApiError::with_cause(ErrorCode::Failed, "cannot start the node", &error)
    })?;
    let failure = async || {
        node.try_wait().ok()??;
        Some(fs::read_to_string(log).unwrap_or_default())
    };
    let ready = wait_until_ready(data_dir, failure).await;
    ready.inspect_err(|_| drop(node.start_kill()))
}

/// Waits until the node in `data_dir` answers and knows its addresses. `log_if_exited` returns the
/// node's output once it has exited.
pub(crate) async fn wait_until_ready(
    data_dir: &Path,
    mut log_if_exited: impl AsyncFnMut() -> Option<String>,
) -> Result<NodeStatus, ApiError> {
    let client = RemoteNodeClient::new(data_dir);
    let deadline = Instant::now() + START_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(log) = log_if_exited().await {
            return Err(startup_error(&log));
        }
        match client.status().await {
            Ok(status) if !status.addresses.is_empty() => return Ok(status),
            _ => sleep(POLL_INTERVAL).await,
        }
    }
    let message = format!(
        "the node did not start within {} s",
        START_TIMEOUT.as_secs()
    );
    Err(ApiError::new(ErrorCode::TimedOut, message))
}

/// Recovers the error of `swarm start` from its output.
fn startup_error(log: &str) -> ApiError {
    let last_with = |prefix| log.lines().rev().find_map(|line| line.strip_prefix(prefix));
    let cause = last_with("error: ")
        .or(log.lines().last())
        .unwrap_or("it printed nothing");
    ApiError::new(
        ErrorCode::Failed,
        format!("the node did not start: {cause}"),
    )
    .hint(last_with("hint: ").unwrap_or_default())
}
