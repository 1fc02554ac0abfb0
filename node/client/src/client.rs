//! The connection through which every operation reaches the node and the user.

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use swarm_api::RemoteNodeClient;

use crate::frontend::Frontend;

/// A client of one node. Dereferences to the node's plain API.
pub struct SwarmClient {
    node: RemoteNodeClient,
    pub frontend: Arc<dyn Frontend>,
    /// Whether the node runs inside this process. Its jobs then end with the process, and no other
    /// command can reach them.
    pub is_embedded: bool,
    /// Whether a delivery applies results again that `swarm undo` has reversed.
    pub redoes_undone_runs: bool,
}

impl SwarmClient {
    /// Creates a client for the node with this data directory. Connects with the first request.
    pub fn new(data_dir: &Path, frontend: Arc<dyn Frontend>) -> Self {
        Self {
            node: RemoteNodeClient::new(data_dir),
            frontend,
            is_embedded: false,
            redoes_undone_runs: false,
        }
    }
}

impl Clone for SwarmClient {
    fn clone(&self) -> Self {
        Self {
            is_embedded: self.is_embedded,
            redoes_undone_runs: self.redoes_undone_runs,
            ..Self::new(self.data_dir(), Arc::clone(&self.frontend))
        }
    }
}

impl Deref for SwarmClient {
    type Target = RemoteNodeClient;

    fn deref(&self) -> &RemoteNodeClient {
        &self.node
    }
}
