//! What the handlers of all routes share.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_api::ApiError;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::blob_names::BlobNameStore;
use super::token_store::TokenStore;
use crate::handle::NodeHandle;

#[derive(Clone)]
pub(super) struct ApiState {
    pub(super) handle: NodeHandle,
    /// Set to `true` when a drain has completed and the process should exit.
    pub(super) drained: watch::Sender<bool>,
    pub(super) tokens: TokenStore,
    pub(super) blob_names: BlobNameStore,
    pub(super) job_counts: JobStateCountCache,
    /// The dashboard's URL for a browser on this machine.
    pub(super) dashboard: Option<String>,
}

/// The result of an API handler.
pub(super) type ApiResult<T> = Result<T, ApiError>;

/// Caches the number of jobs in each state. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct JobStateCountCache(pub(super) Arc<Mutex<Option<CachedJobCounts>>>);

/// The expiry time of a cache entry, and the job counts by state.
type CachedJobCounts = (Instant, BTreeMap<String, i64>);
