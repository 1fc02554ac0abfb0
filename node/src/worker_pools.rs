//! The worker pools whose clients are still running.
//!
//! A job names its pool with the label [`POOL_LABEL`]. The persistent workers that have last served
//! such a job do not expire while a client renews the pool. They are still evicted for resources.
//!
//! Invariant: this is soft state. A lost renewal can only make an idle worker expire.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_protocol::{Hash, JobSpec};
use tokio::time::Instant;

/// The label whose value is the name of a job's worker pool.
pub(crate) const POOL_LABEL: &str = "worker-pool";
/// How long a renewal lasts.
const RENEWAL_TTL: Duration = Duration::from_secs(60);
/// Maximum number of pools that are renewed at once. The workers of any more expire as usual.
const POOLS_MAX: usize = 10_000;

/// The hash of a pool's name.
pub(crate) type WorkerPoolId = Hash;

/// When each pool was last renewed. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct WorkerPoolRenewals(Arc<Mutex<HashMap<WorkerPoolId, Instant>>>);

impl WorkerPoolRenewals {
    pub(crate) fn renew(&self, pool: WorkerPoolId) {
        let mut renewals = self.0.lock();
        renewals.retain(|_, renewed_at| renewed_at.elapsed() < RENEWAL_TTL);
        if renewals.len() < POOLS_MAX || renewals.contains_key(&pool) {
            renewals.insert(pool, Instant::now());
        }
    }

    pub(crate) fn is_renewed(&self, pool: WorkerPoolId) -> bool {
        let renewed_at = self.0.lock().get(&pool).copied();
        renewed_at.is_some_and(|it| it.elapsed() < RENEWAL_TTL)
    }
}

pub(crate) fn pool_id(name: &str) -> WorkerPoolId {
    Hash::of(name.as_bytes())
}

pub(crate) fn pool_of(job: &JobSpec) -> Option<WorkerPoolId> {
    job.options.labels.get(POOL_LABEL).map(|name| pool_id(name))
}
