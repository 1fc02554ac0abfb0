//! Wakes requests that are waiting for a job to finish, as soon as this node learns that it has.
//!
//! Invariants: a completion that the core announces after [`JobCompletionWaiters::subscribe`] is
//! never missed. The core announces completions only for jobs that this node is a replica of; for
//! other jobs, the request polls.
//!
//! See also: `handle::results` does the polling and queries the job's final state.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_protocol::JobId;
use tokio::sync::watch;

/// Once this many jobs are tracked, those that no longer have a waiter are pruned.
const TRACKED_JOBS_MAX: usize = 1024;

/// The requests that are waiting for jobs to finish. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct JobCompletionWaiters(Arc<Mutex<HashMap<JobId, watch::Sender<bool>>>>);

impl JobCompletionWaiters {
    /// Returns a receiver whose value becomes `true` when the core announces that the job has
    /// finished.
    pub(crate) fn subscribe(&self, job: JobId) -> watch::Receiver<bool> {
        let mut jobs = self.0.lock();
        if jobs.len() >= TRACKED_JOBS_MAX {
            jobs.retain(|_, finished| !finished.is_closed());
        }
        jobs.entry(job).or_default().subscribe()
    }

    /// Wakes all requests that are waiting for this job.
    pub(crate) fn notify_finished(&self, job: JobId) {
        if let Some(finished) = self.0.lock().remove(&job) {
            finished.send_replace(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn all_waiters_are_notified_when_the_job_finishes() {
        let waiters = JobCompletionWaiters::default();
        let job = JobId::from_bytes([1; 32]);
        let mut first = waiters.subscribe(job);
        let mut second = waiters.subscribe(job);
        waiters.notify_finished(JobId::from_bytes([2; 32]));
        assert!(!*first.borrow());
        waiters.notify_finished(job);
        assert!(
            *first.wait_for(|finished| *finished).await.unwrap()
                && *second.wait_for(|finished| *finished).await.unwrap()
        );
    }

    #[test]
    fn dropped_waiters_are_pruned() {
        let waiters = JobCompletionWaiters::default();
        for number in 0..2 * TRACKED_JOBS_MAX {
            let mut id = [0; 32];
            id[..8].copy_from_slice(&number.to_be_bytes());
            drop(waiters.subscribe(JobId::from_bytes(id)));
        }
        assert!(waiters.0.lock().len() <= TRACKED_JOBS_MAX);
    }
}
