//! `swarm stop`: drains the local node, and waits until its data directory is free.

use std::path::Path;
use std::time::Duration;

use swarm_api::{ApiError, ErrorCode};
use swarm_client::SwarmClient;
use swarm_daemon::is_data_dir_locked;
use tokio::time::{Instant, sleep};

use super::args::StopNodeArgs;
use super::wait::interruptible;

/// How long a drained node may take to close its store.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `swarm stop`. It is not an error if no node is running.
pub(super) async fn stop(client: &SwarmClient, args: &StopNodeArgs) -> Result<(), ApiError> {
    let data = match client.status().await {
        Ok(status) => status.data,
        Err(failure)
            if failure.code == ErrorCode::Unreachable && !is_data_dir_locked(client.data_dir()) =>
        {
            stderr_line!("no node is running at {}", client.data_dir().display());
            return Ok(());
        }
        Err(failure) => return Err(failure),
    };
    let stopped = async {
        let drained = client.drain(None, args.drain_timeout).await?;
        wait_until_unlocked(Path::new(&data)).await?;
        Ok(drained)
    };
    let detached = ApiError::new(
        ErrorCode::Detached,
        "the node keeps stopping in the background",
    );
    match interruptible(false, stopped, detached).await?.handed_over {
        Some(false) => stderr_line!(
            "stopped before all data was handed over; jobs that were reported as replicated are safe, and the rest returns with `swarm start`"
        ),
        _ => stderr_line!("stopped"),
    }
    Ok(())
}

pub(crate) async fn wait_until_unlocked(data: &Path) -> Result<(), ApiError> {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    while is_data_dir_locked(data) {
        if Instant::now() >= deadline {
            let message = format!(
                "the node has left, but has not exited within {} s",
                EXIT_TIMEOUT.as_secs()
            );
            return Err(ApiError::new(ErrorCode::TimedOut, message).hint("check the node's log"));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
