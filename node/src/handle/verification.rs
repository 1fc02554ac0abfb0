//! Runs some tasks of a finished job again on trusted nodes, for `swarm verify`.
//!
//! Invariant: a task gets the same inputs and the same seed as in the original job, even if those
//! inputs are results that a volunteer has falsified. A difference is thus due to the task's node.

use std::collections::BTreeSet;

use swarm_protocol::lattice::Segment;
use swarm_protocol::workspace::{CONTINUES_LABEL, PART_LABEL};
use swarm_protocol::{JobId, JobSpec, Program, Purity, TaskIndexRange};

use crate::handle::bundling::{RetriedJobBlobs, SubmissionBlobGuard};
use crate::handle::retry::{RetryJobError, ensure_inputs_exist, ensure_results_exist};
use crate::handle::reuse::coalesce;
use crate::handle::{NodeHandle, SubmissionOptions};

/// The name of the jobs that repeat tasks.
const JOB_NAME: &str = "verify";
/// How long they are kept, so that a user can look at a difference.
const RETENTION_MS: u64 = 24 * 3600 * 1000;

impl NodeHandle {
    /// Submits a job that runs only `tasks` of the stage at `position`, without volunteers.
    pub(crate) async fn repeat_tasks(
        &self,
        job: JobId,
        position: u16,
        tasks: &BTreeSet<u32>,
    ) -> Result<(JobId, JobSpec), RetryJobError> {
        let (old, status) = self.job(job).await?;
        if !status.state().is_terminal() {
            return Err(RetryJobError::StillRunning);
        }
        let stage = old.stages.get(usize::from(position)).filter(|stage| {
            stage.program != Program::Expand && tasks.last().is_some_and(|last| *last < stage.count)
        });
        let stage = stage.ok_or_else(|| RetryJobError::UnknownStage(position.to_string()))?;
        if stage.purity() == Purity::SideEffects {
            return Err(RetryJobError::SideEffects(stage.name.clone()));
        }
        let release = self.job_release(job, &status).await?;
        ensure_inputs_exist(&old, release)?;

        let mut needed = self.load_finished_job(job, &old, &status).await?;
        for (upstream, results) in (0..).zip(&mut needed.stages) {
            if !stage.needs.contains(&upstream) {
                results.replace_results(Segment::new());
            }
        }
        ensure_results_exist(&needed, &old, release)?;

        let mut new = old.clone();
        new.name = JOB_NAME.to_owned();
        new.options
            .labels
            .retain(|name, _| name != PART_LABEL && name != CONTINUES_LABEL);
        new.description = Some(format!(
            "Repeats tasks of `{}` in job {}",
            stage.name,
            job.to_hex()
        ));
        new.failures_max = Some(u32::MAX);
        new.options.volunteers = false;
        new.options.seed = Some(old.seed(job));
        new.options.retention_ms = RETENTION_MS;
        new.stages.truncate(usize::from(position) + 1);

        let mut guard = SubmissionBlobGuard::new(self);
        let mut blobs = RetriedJobBlobs {
            listed: self.inherited_blobs(&old).await?,
            sources: BTreeSet::from([old.submitter]),
            ..RetriedJobBlobs::default()
        };
        self.skip_tasks_with_results(&mut new, &needed, &mut blobs, &mut guard)
            .await?;
        // The other tasks are skipped even if they have no result.
        for (index, stage) in (0..).zip(&mut new.stages) {
            let skipped =
                (0..stage.count).filter(|task| index != position || !tasks.contains(task));
            stage.options.skip = coalesce(skipped.map(|first| TaskIndexRange { first, count: 1 }));
        }
        self.bundle_retried_job(&mut new, blobs, &guard).await?;
        let submitted = self
            .sign_and_submit(new.clone(), SubmissionOptions::default())
            .await?;
        Ok((submitted.job, new))
    }
}
