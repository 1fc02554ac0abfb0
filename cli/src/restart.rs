//! Starts a node while the previous node in the same data directory may still be shutting down.

use std::path::Path;
use std::time::Duration;

use swarm_api::RemoteNodeClient;
use swarm_api::view::NodeState;
use swarm_daemon::{DataDirLockHolder, NodeRuntime, NodeRuntimeOptions, NodeStartError};
use tokio::time::{Instant, sleep};

/// Extra time, beyond the drain timeout, for the previous node to close its store.
const STORE_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between attempts to lock the data directory.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Starts a node, first waiting for any node that is shutting down to release the data directory.
pub(super) async fn start_when_unlocked(
    options: NodeRuntimeOptions,
) -> Result<NodeRuntime, NodeStartError> {
    let deadline = Instant::now() + options.drain_timeout + STORE_CLOSE_TIMEOUT;
    let mut notified = false;
    loop {
        match NodeRuntime::start(options.clone()).await {
            Err(NodeStartError::Locked { dir })
                if Instant::now() < deadline && is_shutting_down(&dir).await =>
            {
                if !std::mem::replace(&mut notified, true) {
                    stderr_line!(
                        "another node is still using `{}`; waiting for it to exit",
                        dir.display()
                    );
                }
                sleep(LOCK_RETRY_INTERVAL).await;
            }
            started => return started,
        }
    }
}

/// Returns whether the node in a data directory is shutting down. An unresponsive node counts,
/// since it has closed its API or not yet opened it.
async fn is_shutting_down(data: &Path) -> bool {
    if DataDirLockHolder::of(data).is_some_and(|holder| !holder.is_running_here()) {
        return false;
    }
    let client = RemoteNodeClient::new(data);
    let Ok((status, nodes)) = tokio::try_join!(client.status(), client.nodes()) else {
        return true;
    };
    nodes.items.iter().any(|node| {
        node.id == status.node && matches!(node.state, NodeState::Draining | NodeState::Left)
    })
}
