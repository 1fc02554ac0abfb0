//! Invariant: inputs and intermediates are released only after every task of their job has
//! succeeded, results only after a client has also received them, and nothing of a job whose user
//! chose how long to keep it.

use swarm_protocol::DataRelease;

use super::Invariant;
use crate::virtual_time::history::{SimObservation, SimObservationHistory};

pub(super) struct OnlyUnneededDataIsReleasedInvariant;

impl Invariant for OnlyUnneededDataIsReleasedInvariant {
    fn name(&self) -> &'static str {
        "only_unneeded_data_is_released"
    }

    fn check(
        &mut self,
        history: &SimObservationHistory,
        observation: &SimObservation<'_>,
    ) -> Result<(), String> {
        let SimObservation::DataReleased {
            node,
            job: id,
            release,
        } = observation
        else {
            return Ok(());
        };
        let Some(job) = history.jobs.get(id) else {
            return Ok(());
        };
        let mut stages = 0..job.spec.stages.len() as u16;
        let objection = if job.spec.options.has_explicit_retention || job.is_short_lived() {
            "sets its retention period"
        } else if !stages.all(|stage| job.stage_succeeded(stage)) {
            "has not succeeded"
        } else if *release == DataRelease::Results && !job.data.is_delivered {
            "was not delivered"
        } else {
            return Ok(());
        };
        Err(format!(
            "{node:?} releases {release:?} of {id:?}, which {objection}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::test_history::{InvariantTestFixture, TestJob};
    use super::*;

    fn succeeded(job: &TestJob) -> InvariantTestFixture<OnlyUnneededDataIsReleasedInvariant> {
        InvariantTestFixture::new(OnlyUnneededDataIsReleasedInvariant)
            .with_job(job)
            .runs(2, job.lease(1, 1), 0, &job.outcome(0))
    }

    #[test]
    fn inputs_are_released_only_after_success() {
        let (one_task, two_tasks) = (TestJob::new(1), TestJob::new(2));
        succeeded(&one_task)
            .releases(1, &one_task, DataRelease::Inputs)
            .assert_holds();
        succeeded(&two_tasks)
            .releases(1, &two_tasks, DataRelease::Inputs)
            .assert_violation("has not succeeded");
    }

    #[test]
    fn results_are_released_only_after_delivery() {
        let job = TestJob::new(1);
        succeeded(&job)
            .releases(1, &job, DataRelease::Results)
            .assert_violation("not delivered");
        succeeded(&job)
            .observe(&SimObservation::ResultsDelivered { job: job.id })
            .releases(1, &job, DataRelease::Results)
            .assert_holds();
    }

    #[test]
    fn nothing_is_released_with_an_explicit_retention() {
        let job = TestJob::with_retention(1, Duration::from_secs(60));
        succeeded(&job)
            .releases(1, &job, DataRelease::Inputs)
            .assert_violation("retention period");
    }
}
