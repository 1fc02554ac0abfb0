//! The connection through which every operation reaches the node and the user.

use std::hash::{BuildHasher as _, RandomState};
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_api::view::JobDetail;
use swarm_api::{ApiError, RemoteNodeClient};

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
    /// The key of the latest request for a job, by this client or a clone.
    submission_key: Arc<Mutex<Option<u128>>>,
}

impl SwarmClient {
    /// Creates a client for the node with this data directory. Connects with the first request.
    pub fn new(data_dir: &Path, frontend: Arc<dyn Frontend>) -> Self {
        Self {
            node: RemoteNodeClient::new(data_dir),
            frontend,
            is_embedded: false,
            redoes_undone_runs: false,
            submission_key: Arc::default(),
        }
    }

    /// Returns the key for a request that creates a job, and remembers it for
    /// [`Self::cancel_latest_submission`].
    pub fn new_submission_key(&self) -> u128 {
        // The operating system seeds the hasher, so simultaneous commands get different keys.
        let [high, low] = [0, 1].map(|half| u128::from(RandomState::new().hash_one(half)));
        *self.submission_key.lock().insert((high << 64) | low)
    }

    /// Makes [`Self::cancel_latest_submission`] leave the jobs so far alone.
    pub(crate) fn forget_submission(&self) {
        *self.submission_key.lock() = None;
    }

    /// Cancels the job that was requested last, even if the node has not responded yet. Returns
    /// `None` if there is no such job, and never will be.
    pub async fn cancel_latest_submission(&self) -> Result<Option<JobDetail>, ApiError> {
        let key = *self.submission_key.lock();
        match key {
            Some(key) => self.node.cancel_submission(key).await,
            None => Ok(None),
        }
    }
}

impl Clone for SwarmClient {
    fn clone(&self) -> Self {
        Self {
            is_embedded: self.is_embedded,
            redoes_undone_runs: self.redoes_undone_runs,
            submission_key: Arc::clone(&self.submission_key),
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
