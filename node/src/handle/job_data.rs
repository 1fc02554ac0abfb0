//! The state of a job's data in the swarm: its size, its delivery and its release.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_protocol::{
    DataRelease, Event, JobDataReport, JobDiskUsage, JobId, JobState, JobStatus, Query,
    QueryResponse, UserRequestRejection,
};
use tokio::time::{Instant, sleep};

use crate::core::commands::ProtocolCoreCommandError;
use crate::handle::{NodeHandle, UserRequestError};

/// How long a job's status may lag behind the results that a client has already received.
const STATUS_LAG_MAX: Duration = Duration::from_secs(5);
/// The first pause while waiting for that status. It doubles with each poll.
const STATUS_POLL_INTERVAL_MIN: Duration = Duration::from_millis(2);

/// The bytes that some nodes hold for some jobs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HeldBytes {
    pub(crate) inputs: u64,
    pub(crate) results: u64,
}

impl HeldBytes {
    /// Sums up `usage` for each value of `key`.
    pub(crate) fn grouped<K: Ord>(
        usage: &[JobDiskUsage],
        key: impl Fn(&JobDiskUsage) -> K,
    ) -> BTreeMap<K, Self> {
        let mut totals = BTreeMap::<K, Self>::new();
        for entry in usage {
            let total = totals.entry(key(entry)).or_default();
            *total = total.plus(Self {
                inputs: entry.input_bytes,
                results: entry.result_bytes,
            });
        }
        totals
    }

    pub(crate) const fn plus(self, other: Self) -> Self {
        Self {
            inputs: self.inputs.saturating_add(other.inputs),
            results: self.results.saturating_add(other.results),
        }
    }

    pub(crate) const fn total(self) -> u64 {
        self.inputs.saturating_add(self.results)
    }
}

impl NodeHandle {
    /// Returns how far a job's data is replicated, and which of it was released.
    pub(crate) async fn job_data(&self, job: JobId) -> Result<JobDataReport, UserRequestError> {
        match self.commands.query(Query::JobData(job)).await? {
            QueryResponse::JobData(report) => Ok(report),
            _ => Err(ProtocolCoreCommandError::from(UserRequestRejection::Unknown).into()),
        }
    }

    /// Returns which of a job's data was released, which is none unless it has succeeded.
    pub(crate) async fn job_release(
        &self,
        job: JobId,
        status: &JobStatus,
    ) -> Result<DataRelease, UserRequestError> {
        if status.state() != JobState::Done {
            return Ok(DataRelease::Nothing);
        }
        Ok(self.job_data(job).await?.release)
    }

    /// Returns what each reachable node holds for each job.
    pub(crate) async fn disk_usage(&self) -> Result<Vec<JobDiskUsage>, UserRequestError> {
        match self.commands.query(Query::DiskUsage).await? {
            QueryResponse::DiskUsage(usage) => Ok(usage),
            _ => Err(ProtocolCoreCommandError::TimedOut.into()),
        }
    }

    /// Records that a client has written all results of a job, if the job has succeeded. Returns
    /// the job's state.
    pub(crate) async fn record_delivery(&self, job: JobId) -> Result<JobState, UserRequestError> {
        let deadline = Instant::now() + STATUS_LAG_MAX;
        let mut pause = STATUS_POLL_INTERVAL_MIN;
        let state = loop {
            let state = self.commands.job(job).await?.1.state();
            if state != JobState::Running || Instant::now() + pause > deadline {
                break state;
            }
            sleep(pause).await;
            pause *= 2;
        };
        if state == JobState::Done {
            let delivered = |token| Event::ResultsDelivered { token, job };
            self.commands.execute(delivered).await?;
            self.attached_jobs.forget(job);
        }
        Ok(state)
    }
}
