//! Tracks the clients of attached jobs, and detaches a job whose client has gone.
//!
//! An attached job has fewer copies of its data, because its client receives the results. A client
//! counts as present while it has a request open, and for [`DETACH_DELAY`] afterwards.
//!
//! Invariant: an attached job without a client is detached, unless its results were delivered. After
//! a restart of the node, the core does that by itself.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_protocol::JobId;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::core::commands::{ProtocolCoreCommandError, ProtocolCoreHandle};

/// How long an attached job may be without a client. Covers the pauses between a client's requests.
const DETACH_DELAY: Duration = Duration::from_secs(10);

/// The attached jobs that were submitted to this node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct AttachedJobRegistry {
    /// For each job, the number of requests so far. Every open request holds a receiver.
    jobs: Arc<Mutex<HashMap<JobId, watch::Sender<u64>>>>,
}

/// Marks the client of an attached job as present until it is dropped.
pub(crate) struct AttachedClientGuard {
    _open_request: watch::Receiver<u64>,
}

impl AttachedJobRegistry {
    /// Starts to watch a job that is being submitted.
    pub(super) fn register(&self, job: JobId, core: &ProtocolCoreHandle) -> AttachedClientGuard {
        let (requests, submission) = watch::channel(0);
        self.jobs.lock().insert(job, requests.clone());
        tokio::spawn(self.clone().watch(job, requests, core.clone()));
        AttachedClientGuard {
            _open_request: submission,
        }
    }

    /// Records a request by the client of a job. Returns `None` unless the job is attached here.
    pub(crate) fn attach(&self, job: JobId) -> Option<AttachedClientGuard> {
        let jobs = self.jobs.lock();
        let requests = jobs.get(&job)?;
        requests.send_modify(|count| *count += 1);
        Some(AttachedClientGuard {
            _open_request: requests.subscribe(),
        })
    }

    /// Stops watching a job, and returns whether it was watched.
    pub(super) fn forget(&self, job: JobId) -> bool {
        self.jobs.lock().remove(&job).is_some()
    }

    async fn watch(self, job: JobId, requests: watch::Sender<u64>, core: ProtocolCoreHandle) {
        wait_until_abandoned(&requests, DETACH_DELAY).await;
        if !self.forget(job) {
            return;
        }
        // After any other outcome, the core has recorded the detachment or does not know the job.
        while let Err(ProtocolCoreCommandError::DiskFull(_)) = core.detach(job).await {
            sleep(DETACH_DELAY).await;
        }
    }
}

/// Completes once no request has been open for `delay`.
async fn wait_until_abandoned(requests: &watch::Sender<u64>, delay: Duration) {
    loop {
        requests.closed().await;
        let count = *requests.borrow();
        sleep(delay).await;
        if *requests.borrow() == count && requests.is_closed() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn job_is_abandoned_only_after_its_last_request_has_ended() {
        let delay = Duration::from_millis(1);
        let (registry, job) = (AttachedJobRegistry::default(), JobId::from_bytes([1; 32]));
        assert!(registry.attach(job).is_none());
        let requests = watch::Sender::new(0);
        registry.jobs.lock().insert(job, requests.clone());

        let mut abandoned = pin!(wait_until_abandoned(&requests, delay));
        let request = registry.attach(job);
        assert!(timeout(20 * delay, &mut abandoned).await.is_err());
        drop(request);
        abandoned.await;
    }
}
