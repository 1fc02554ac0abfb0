//! Treats the jobs of a run as one: finds them, and marks the end of a run whose input was streamed.
//!
//! See also: [`RunPart`] describes the labels that tie those jobs together.

use swarm_api::display::short_id;
use swarm_api::view::{JobListEntry, RunInputState, RunParts, run_digits};
use swarm_protocol::limits::STDOUT_BYTES_MAX;
use swarm_protocol::workspace::{CONTINUES_LABEL, PART_LABEL, RunPart, RunPartKind};
use swarm_protocol::{Hash, JobId, JobSummary, Program, TaskArray, TaskIndexRange, codec};

use crate::core::clock::rfc3339;
use crate::handle::{NodeHandle, SubmissionOptions, UserRequestError};
use crate::worker_pools::POOL_LABEL;

/// The jobs of one run, newest first. Never empty.
pub(crate) struct RunJobs(pub(crate) Vec<JobSummary>);

/// A job's own entry in the list of jobs.
pub(crate) fn job_item(summary: &JobSummary) -> JobListEntry {
    let status = &summary.status;
    let counts = summary.status.counts();
    JobListEntry {
        id: short_id(&summary.name, summary.job),
        job: summary.job.to_hex(),
        name: summary.name.clone(),
        state: status.state(),
        tasks: status.tasks(),
        done: counts.done.into(),
        failed: counts.failed.into(),
        cancelled: counts.cancelled.into(),
        submitted: rfc3339(summary.submitted_unix_ms),
        submitter: summary.submitter.to_hex(),
        labels: summary.labels.clone(),
        priority: summary.priority,
        size_bytes: None,
    }
}

/// The digits of the short id of a job's run.
pub(crate) fn run_of(job: &JobSummary) -> String {
    run_digits(&job.job.to_hex(), &job.labels).to_owned()
}

/// The name of the Python executor that has submitted a job, if one has.
pub(crate) fn pool_name(job: &JobSummary) -> Option<&String> {
    job.labels.get(POOL_LABEL)
}

/// Whether a job is known to belong to a run with other jobs.
pub(crate) fn has_siblings(job: &JobSummary) -> bool {
    job.labels.contains_key(PART_LABEL) || job.labels.contains_key(CONTINUES_LABEL)
}

impl NodeHandle {
    /// Lists the jobs of the run to which `job` belongs.
    pub(crate) async fn run_jobs(&self, job: &JobSummary) -> Result<RunJobs, UserRequestError> {
        let is_first = |it: &JobSummary| !it.labels.contains_key(CONTINUES_LABEL);
        self.run_jobs_until(job, is_first).await
    }

    /// Lists `job`, and the jobs of its run that are newer.
    pub(crate) async fn newer_run_jobs(
        &self,
        job: &JobSummary,
    ) -> Result<RunJobs, UserRequestError> {
        self.run_jobs_until(job, |it| it.job == job.job).await
    }

    async fn run_jobs_until(
        &self,
        job: &JobSummary,
        is_oldest: impl Fn(&JobSummary) -> bool,
    ) -> Result<RunJobs, UserRequestError> {
        let mut jobs = Vec::new();
        if has_siblings(job) {
            let run = run_of(job);
            let is_member = |it: &JobSummary| it.name == job.name && run_of(it) == run;
            jobs = self.jobs_until(is_member, is_oldest).await?;
        }
        if jobs.iter().all(|it| it.job != job.job) {
            jobs.push(job.clone());
            jobs.sort_by_key(JobSummary::sort_key);
        }
        Ok(RunJobs(jobs))
    }

    /// Cancels the unfinished jobs of a run, and tells its submitter not to add any.
    pub(crate) async fn cancel_run(&self, run: &RunJobs) -> Result<(), UserRequestError> {
        self.end_run(run, RunPartKind::CutMarker).await?;
        for job in run.0.iter().filter(|it| !it.status.state().is_terminal()) {
            self.cancel(job.job).await?;
        }
        Ok(())
    }

    /// Lists the jobs of a Python executor, newest first.
    pub(crate) async fn pool_jobs(
        &self,
        pool: &String,
    ) -> Result<Vec<JobSummary>, UserRequestError> {
        self.jobs_until(|it| pool_name(it) == Some(pool), |_| false)
            .await
    }

    /// Cancels the unfinished jobs of a Python executor, which may submit more.
    pub(crate) async fn cancel_pool(&self, pool: &String) -> Result<(), UserRequestError> {
        self.cancel_run(&RunJobs(self.pool_jobs(pool).await?)).await
    }

    /// Submits a marker of this `kind`, unless the run has an end.
    pub(crate) async fn end_run(
        &self,
        run: &RunJobs,
        kind: RunPartKind,
    ) -> Result<(), UserRequestError> {
        let (RunInputState::Open, Some((latest, part))) = (run.input(), run.latest_part()) else {
            return Ok(());
        };
        let (mut spec, _) = self.job(latest).await?;
        let number = part.number.saturating_add(1);
        let labels = &mut spec.options.labels;
        labels.extend([RunPart { number, kind }.to_label()]);
        labels.insert(CONTINUES_LABEL.to_owned(), run_of(&run.0[0]));
        spec.options.reused_results = None;
        spec.blobs = self.put_blob(codec::encode(&Vec::<Hash>::new())).await?;
        // A job needs a task, but one that is skipped needs no node.
        for stage in &mut spec.stages {
            (stage.count, stage.elements) = (1, TaskArray::One);
            // Only a stage with a workspace may have a higher limit.
            stage.limits.stdout_bytes_max = stage.limits.stdout_bytes_max.min(STDOUT_BYTES_MAX);
            stage.options.skip = vec![TaskIndexRange { first: 0, count: 1 }];
            if let Program::Process(process) = &mut stage.program {
                (process.workspace, process.in_place) = (None, None);
                process.environment = Default::default();
            }
        }
        self.submit_spec(spec, SubmissionOptions::default())
            .await
            .map(drop)
    }
}

impl RunJobs {
    pub(crate) fn entries(&self) -> Vec<JobListEntry> {
        self.0.iter().map(job_item).collect()
    }

    /// Returns `None` if only a marker is left.
    pub(crate) fn parts(&self) -> Option<RunParts> {
        RunParts::new(self.entries())
    }

    fn input(&self) -> RunInputState {
        let parts = self.0.iter().map(|it| RunPart::of(&it.labels));
        let states = parts.map(|part| part.map_or(RunInputState::Complete, |it| it.kind.into()));
        states.max().unwrap_or(RunInputState::Complete)
    }

    /// A job of the part with the highest number.
    fn latest_part(&self) -> Option<(JobId, RunPart)> {
        let parts = self
            .0
            .iter()
            .filter_map(|it| Some((it.job, RunPart::of(&it.labels)?)));
        parts.max_by_key(|(_, part)| part.number)
    }
}
