//! Invariant: a job expires only after it has been finished for its whole retention period, unless
//! a user removes it or an earlier generation of it.
//!
//! The retention client checks at the end of a run that expired jobs leave no data behind.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_protocol::JobId;

use super::Invariant;
use crate::virtual_time::history::{JobHistory, SimObservation, SimObservationHistory};

/// A node's clock runs fast by at most one part in this many.
const CLOCK_DRIFT_DIVISOR: u32 = 1000;

#[derive(Default)]
pub(super) struct OnlyFinishedJobsExpireInvariant {
    expired: BTreeSet<JobId>,
}

/// Whether the job may have been stopped, in which case it can expire with unfinished tasks.
fn may_stop(job: &JobHistory) -> bool {
    job.cancel_requested || job.scripted_failure_count() > 0 || job.may_fail_due_to_nodes()
}

fn is_removal_requested(history: &SimObservationHistory, job: &JobHistory) -> bool {
    let origin = job.spec.options.origin.as_ref();
    let parent = origin.and_then(|origin| history.jobs.get(&origin.parent));
    job.data.is_removal_requested || parent.is_some_and(|it| is_removal_requested(history, it))
}

impl Invariant for OnlyFinishedJobsExpireInvariant {
    fn name(&self) -> &'static str {
        "only_finished_jobs_expire"
    }

    fn check(
        &mut self,
        history: &SimObservationHistory,
        observation: &SimObservation<'_>,
    ) -> Result<(), String> {
        let SimObservation::Expired { job: id, .. } = observation else {
            return Ok(());
        };
        let Some(job) = history.jobs.get(id).filter(|_| self.expired.insert(*id)) else {
            return Ok(());
        };
        if is_removal_requested(history, job) {
            return Ok(());
        }
        let retention = Duration::from_millis(job.spec.options.retention_ms);
        match job.finished_at {
            None if may_stop(job) => Ok(()),
            None => Err(format!("job {id:?} expired before it finished")),
            Some(at) if history.now.since(at) + retention / CLOCK_DRIFT_DIVISOR < retention => {
                Err(format!(
                    "job {id:?} finished at {at} and expired before its retention period of {retention:?} had passed"
                ))
            }
            Some(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_history::{InvariantTestFixture, TestJob, id, record};
    use super::*;

    fn expires(
        history: InvariantTestFixture<OnlyFinishedJobsExpireInvariant>,
        job: &TestJob,
    ) -> InvariantTestFixture<OnlyFinishedJobsExpireInvariant> {
        history.observe(&SimObservation::Expired {
            node: id(1),
            job: job.id,
        })
    }

    #[test]
    fn detects_premature_expiry() {
        let job = TestJob::with_retention(1, Duration::from_secs(60));
        let history =
            || InvariantTestFixture::new(OnlyFinishedJobsExpireInvariant::default()).with_job(&job);
        let finished = || history().sends(1, 2, &record(job.shard(), 1, job.done(0)));
        expires(history(), &job).assert_violation("before it finished");
        expires(finished().after_secs(50), &job).assert_violation("expired before");
        expires(finished().after_secs(60), &job).assert_holds();
    }
}
