//! Retries a finished job with its original or a new spec, either entirely or only the tasks that
//! did not succeed or have changed.
//!
//! Invariant: a partial retry keeps a result only if the task's item is unchanged, and the results
//! of all its dependencies are kept too. Other changes are reported.
//!
//! Action keys are not compared, since they cover the program: correcting a script that failed on
//! three items would rerun all of them. Results of the older script therefore stay beside the new
//! ones.
//!
//! See also: `reuse` matches the tasks of the two jobs.

use std::collections::BTreeSet;

use swarm_api::display::{short_hex, short_id};
use swarm_api::view::{JobRetryScope, OutdatedResults, SubmitResponse, run_digits};
use swarm_protocol::admission::Roster;
use swarm_protocol::lattice::Span;
use swarm_protocol::workspace::{CONTINUES_LABEL, ContinuationRequest, PART_LABEL};
use swarm_protocol::{
    BlobBundle, BundleUsage, Checkpoint, DataRelease, Hash, JobId, JobSpec, JobStatus,
    NativeCommandProgram, Outcome, OutcomeReportingNode, Program, StageSpec,
};

use crate::blobs::BLOB_LIST_BYTES_MAX;
use crate::blocking::blocking;
use crate::handle::bundling::{RetriedJobBlobs, SubmissionBlobGuard};
use crate::handle::reuse::{JobTasks, MatchPolicy, StageTasks, differences};
use crate::handle::{IdempotencyKey, NodeHandle, SubmissionOptions, UserRequestError};

/// The job that retries another, or the original job if there was nothing to run.
#[derive(Debug)]
pub(crate) struct RetriedJob {
    /// The job's id.
    pub(crate) job: JobId,
    /// The job's spec, without the fields that signing fills in.
    pub(crate) spec: JobSpec,
    /// The kept results that were made with other settings than those of the new spec.
    pub(crate) outdated: Vec<OutdatedResults>,
}

/// An error retrying a job.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RetryJobError {
    /// A command that the retry depends on failed.
    #[error(transparent)]
    Command(#[from] UserRequestError),
    /// The job has no stage with this name.
    #[error("the job has no task `{0}`")]
    UnknownStage(String),
    /// The tasks of this stage must not be repeated just to compare their results.
    #[error("`{0}` may have side effects, so it is not run again")]
    SideEffects(String),
    /// The proof of the job's directory is removed when the job ends.
    #[error("a job that ran in place cannot be retried")]
    RanInPlace,
    /// The job has not finished.
    #[error("the job is still running")]
    StillRunning,
    /// Only a job with a workspace can be continued.
    #[error("the job has no workspace")]
    NoWorkspace,
    /// Every task succeeded, so there is nothing to retry.
    #[error("nothing to retry: all tasks succeeded and no items have changed")]
    NothingFailed,
    /// The job's inputs were released, and no new spec provides them.
    #[error("the job's inputs were released to free disk space")]
    InputsReleased,
    /// Results of this stage would be reused, but were released.
    #[error("the results of `{0}` cannot be reused: they were released to free disk space")]
    ResultsReleased(String),
}

impl NodeHandle {
    /// Retries a finished job, with a new `spec` if one is given.
    pub(crate) async fn retry(
        &self,
        job: JobId,
        spec: Option<JobSpec>,
        scope: &JobRetryScope,
        key: Option<IdempotencyKey>,
    ) -> Result<RetriedJob, RetryJobError> {
        let (old, status) = self.job(job).await?;
        if !status.state().is_terminal() {
            return Err(RetryJobError::StillRunning);
        }
        if old.runs_in_place() {
            return Err(RetryJobError::RanInPlace);
        }
        let has_new_spec = spec.is_some();
        let release = self.job_release(job, &status).await?;
        let mut guard = SubmissionBlobGuard::new(self);
        let mut blobs = RetriedJobBlobs {
            sources: BTreeSet::from([old.submitter]),
            ..RetriedJobBlobs::default()
        };
        let mut new = match spec {
            Some(mut new) => {
                blobs.listed = self
                    .decode_blob(new.blobs, &[], BLOB_LIST_BYTES_MAX)
                    .await?;
                guard.add_uploads(blobs.listed.iter().copied().chain([new.blobs]));
                self.select_context_variables(&mut new).await;
                new
            }
            None => {
                ensure_inputs_exist(&old, release)?;
                blobs.listed = self.inherited_blobs(&old).await?;
                old.clone()
            }
        };
        // Forget which results the old job reused from an earlier one. Whether they can be reused
        // again is decided as for any other result.
        new.options.reused_results = None;
        // The retry of a part replaces it in its run.
        let run = run_digits(&job.to_hex(), &old.options.labels).to_owned();
        match new.options.labels.contains_key(PART_LABEL) {
            true => new.options.labels.insert(CONTINUES_LABEL.to_owned(), run),
            false => new.options.labels.remove(CONTINUES_LABEL),
        };
        new.stages
            .iter_mut()
            .for_each(|stage| stage.options.skip.clear());

        let mut outdated = Vec::new();
        match scope {
            JobRetryScope::Stage(stage) if new.stages.iter().all(|it| it.name != *stage) => {
                return Err(RetryJobError::UnknownStage(stage.clone()));
            }
            JobRetryScope::All => {}
            partial => {
                let kept = self
                    .results_to_keep(job, &old, &status, &new, partial)
                    .await?;
                ensure_results_exist(&kept, &old, release)?;
                outdated = outdated_results(&kept, &old);
                let kept_count: u64 = kept
                    .stages
                    .iter()
                    .map(|it| u64::from(it.results.counts().done))
                    .sum();
                if kept_count == new.tasks() {
                    // Not an error with a new spec: a job that is retried nightly for new items
                    // should succeed when there are none.
                    let unchanged = RetriedJob {
                        job,
                        spec: old,
                        outdated,
                    };
                    return has_new_spec
                        .then_some(unchanged)
                        .ok_or(RetryJobError::NothingFailed);
                }
                // Later jobs must not take these results for those of the new definition.
                for stage in &mut new.stages {
                    stage.options.has_outdated_results =
                        has_outdated_results(stage, &old, &outdated);
                }
                self.skip_tasks_with_results(&mut new, &kept, &mut blobs, &mut guard)
                    .await?;
            }
        }
        self.bundle_retried_job(&mut new, blobs, &guard).await?;
        let options = SubmissionOptions {
            key,
            ..SubmissionOptions::default()
        };
        let submission = self.sign_and_submit(new.clone(), options);
        let submitted = self.submit_once(options, submission).await?;
        Ok(RetriedJob {
            job: submitted.job,
            spec: new,
            outdated,
        })
    }

    /// Submits the continuation of a finished job whose tasks have missed files.
    pub(crate) async fn continue_job(
        &self,
        job: JobId,
        request: ContinuationRequest,
        key: Option<IdempotencyKey>,
    ) -> Result<SubmitResponse, RetryJobError> {
        let (old, status) = self.job(job).await?;
        if !status.state().is_terminal() {
            return Err(RetryJobError::StillRunning);
        }
        let release = self.job_release(job, &status).await?;
        ensure_inputs_exist(&old, release)?;
        let workspace = request.workspace;
        let mut uploads: Vec<Hash> = self
            .decode_blob(request.files, &[], BLOB_LIST_BYTES_MAX)
            .await?;
        uploads.extend([workspace.manifest, workspace.tasks, workspace.delivery]);
        let mut guard = SubmissionBlobGuard::new(self);
        guard.add_uploads(uploads.iter().copied().chain([request.files]));
        let mut blobs = RetriedJobBlobs {
            listed: self.inherited_blobs(&old).await?,
            sources: BTreeSet::from([old.submitter]),
            ..RetriedJobBlobs::default()
        };
        let mut new = old.clone();
        let first = short_hex(&job.to_hex()).to_owned();
        new.options
            .labels
            .entry(CONTINUES_LABEL.to_owned())
            .or_insert(first);
        for stage in &mut new.stages {
            let Program::Process(NativeCommandProgram {
                workspace: Some(replaced),
                environment,
                ..
            }) = &mut stage.program
            else {
                return Err(RetryJobError::NoWorkspace);
            };
            for obsolete in [replaced.manifest, replaced.tasks, replaced.delivery] {
                blobs.listed.remove(&obsolete);
            }
            **replaced = workspace;
            if let Some(extended) = &request.environment {
                environment.clone_from(extended);
            }
        }
        blobs.listed.extend(uploads);

        let mut kept = self.load_finished_job(job, &old, &status).await?;
        for (position, tasks) in (0..).zip(&mut kept.stages) {
            let invalid = request
                .invalid
                .iter()
                .filter(|(stage, _)| *stage == position);
            tasks.drop_results_in(invalid.map(|(_, range)| *range));
            // A checkpoint may have been taken after the task missed a file.
            tasks.checkpoints.clear();
        }
        ensure_results_exist(&kept, &old, release)?;
        self.skip_tasks_with_results(&mut new, &kept, &mut blobs, &mut guard)
            .await?;
        self.bundle_retried_job(&mut new, blobs, &guard).await?;
        let options = SubmissionOptions {
            key,
            is_attached: request.is_attached,
            ..SubmissionOptions::default()
        };
        let submission = self.sign_and_submit(new, options);
        let submitted = self.submit_once(options, submission).await?;
        Ok(SubmitResponse {
            id: short_id(&old.name, submitted.job),
            job: submitted.job.to_hex(),
            reused_tasks: kept
                .stages
                .iter()
                .map(|it| u64::from(it.results.counts().done))
                .sum(),
            reuse: Vec::new(),
            outdated: Vec::new(),
            acknowledged: submitted.is_acknowledged,
        })
    }

    /// Returns a job's metadata and inputs, without what describes its own bundles and
    /// reused results.
    pub(super) async fn inherited_blobs(
        &self,
        old: &JobSpec,
    ) -> Result<BTreeSet<Hash>, UserRequestError> {
        let sources = [old.submitter];
        let read_list = |list| self.decode_blob(list, &sources, BLOB_LIST_BYTES_MAX);
        let mut listed: BTreeSet<Hash> = read_list(old.blobs).await?;
        let bundles = &old.options.bundles;
        let lists: Vec<Hash> = bundles.iter().map(|bundle| bundle.list).collect();
        for obsolete in lists.iter().chain(&old.options.reused_results) {
            listed.remove(obsolete);
        }
        self.fetcher.ensure(lists, &sources).await?;
        for bundle in bundles {
            if bundle.usage != BundleUsage::ReusedResults {
                listed.append(&mut read_list(bundle.list).await?);
            }
        }
        Ok(listed)
    }

    async fn results_to_keep(
        &self,
        job: JobId,
        old: &JobSpec,
        status: &JobStatus,
        new: &JobSpec,
        scope: &JobRetryScope,
    ) -> Result<JobTasks, UserRequestError> {
        let mut earlier = self.load_finished_job(job, old, status).await?;
        let admission = self.admission();
        let is_distrusted = |producer: &OutcomeReportingNode| {
            *scope == JobRetryScope::ProducedBy(producer.node)
                || !may_reuse_results_of(producer, new, admission.roster())
        };
        let has_changed = new.stages != old.stages;
        for (stage, tasks) in old.stages.iter().zip(&mut earlier.stages) {
            drop_results_of(tasks, stage, is_distrusted);
            if has_changed {
                // A task of the new spec may read the truncated output.
                retain_results(tasks, Outcome::is_uncut);
            }
        }
        if *scope == JobRetryScope::Missing {
            self.drop_missing_results(&mut earlier).await;
        }
        let mut kept = self.load_new_job(new, old.submitter).await?;
        let scope = scope.clone();
        let mut kept = blocking(move || { let is_forced = |stage: &StageSpec| matches!(&scope, JobRetryScope::Stage(name) if *name == stage.name);
            kept.take_results(&earlier, MatchPolicy::Retry, |stage| !is_forced(stage));
            kept.take_checkpoints(&earlier, |stage| !is_forced(stage));
            kept }).await;
        self.drop_lost_checkpoints(&mut kept).await;
        Ok(kept)
    }

    /// Leaves out the results of which a blob is on no reachable node.
    async fn drop_missing_results(&self, tasks: &mut JobTasks) {
        let (blobs, sources) = tasks.result_blobs();
        let available = self
            .fetcher
            .locate_available(Vec::from_iter(blobs), &Vec::from_iter(sources))
            .await;
        for stage in &mut tasks.stages {
            retain_results(stage, |outcome| {
                outcome.blobs().all(|hash| available.contains_key(&hash))
            });
        }
    }

    /// Leaves out the checkpoints that no node has, and updates the holders of the others.
    async fn drop_lost_checkpoints(&self, tasks: &mut JobTasks) {
        let blobs = Vec::from_iter(tasks.checkpoints().map(|it| it.hash));
        if blobs.is_empty() {
            return;
        }
        let sources = BTreeSet::from_iter(tasks.checkpoints().flat_map(|it| it.holders.clone()));
        let holders = self
            .fetcher
            .locate_available(blobs, &Vec::from_iter(sources))
            .await;
        let locate = |checkpoint: &Checkpoint| {
            let holders = holders.get(&checkpoint.hash)?.to_vec();
            Some(Checkpoint {
                holders,
                ..checkpoint.clone()
            })
        };
        for stage in &mut tasks.stages {
            stage.checkpoints.retain(|_, set| {
                *set = Vec::from_iter(set.as_slice().iter().filter_map(locate)).into();
                !set.is_empty()
            });
        }
    }
}

pub(super) fn ensure_inputs_exist(
    spec: &JobSpec,
    release: DataRelease,
) -> Result<(), RetryJobError> {
    let is_released = |bundle: &BlobBundle| {
        bundle.usage != BundleUsage::ReusedResults && release.includes_bundle(bundle)
    };
    match spec.options.bundles.iter().any(is_released) {
        true => Err(RetryJobError::InputsReleased),
        false => Ok(()),
    }
}

/// Checks that `old`, from which the results in `kept` come, has not released their blobs.
pub(super) fn ensure_results_exist(
    kept: &JobTasks,
    old: &JobSpec,
    release: DataRelease,
) -> Result<(), RetryJobError> {
    for (stage, tasks) in kept.spec.stages.iter().zip(&kept.stages) {
        let Some(old_stage) = old.stages.iter().find(|it| it.name == stage.name) else {
            continue;
        };
        let results = tasks
            .results
            .states()
            .filter_map(|(_, state)| state.results());
        let mut outputs = results.flat_map(|it| old_stage.output_blobs(it.outcome()));
        if outputs.any(|output| release.includes_output(output.is_intermediate)) {
            return Err(RetryJobError::ResultsReleased(stage.name.clone()));
        }
    }
    Ok(())
}

fn outdated_results(kept: &JobTasks, old: &JobSpec) -> Vec<OutdatedResults> {
    let describe = |(stage, tasks): (&StageSpec, &StageTasks)| {
        let old_stage = old.stages.iter().find(|it| it.name == stage.name)?;
        let changes = differences(&kept.spec, stage, old, old_stage);
        let tasks = tasks.results.counts().done;
        (tasks > 0 && !changes.is_empty()).then(|| OutdatedResults {
            stage: stage.name.clone(),
            tasks,
            changes,
        })
    };
    kept.spec
        .stages
        .iter()
        .zip(&kept.stages)
        .filter_map(describe)
        .collect()
}

fn has_outdated_results(stage: &StageSpec, old: &JobSpec, outdated: &[OutdatedResults]) -> bool {
    let had_some = old
        .stages
        .iter()
        .any(|it| it.name == stage.name && it.options.has_outdated_results);
    had_some || outdated.iter().any(|it| it.stage == stage.name)
}

/// Whether `job` may take over a result of `producer`. A machine that was removed may have been
/// stolen, or caught falsifying results.
pub(super) fn may_reuse_results_of(
    producer: &OutcomeReportingNode,
    job: &JobSpec,
    roster: &Roster,
) -> bool {
    !roster.is_removed(producer.node) && (job.options.volunteers || !producer.is_volunteer)
}

/// Drops the results of distrusted nodes. If there are any in a stage whose tasks can spawn further
/// tasks, all tasks that spawned some are rerun too, because the spawned tasks run together in
/// shared follow-up jobs.
pub(super) fn drop_results_of(
    tasks: &mut StageTasks,
    stage: &StageSpec,
    is_distrusted: impl Fn(&OutcomeReportingNode) -> bool,
) {
    let count_before = tasks.results.counts().done;
    retain_results(tasks, |outcome| {
        !outcome.producer.as_deref().is_some_and(&is_distrusted)
    });
    if stage.options.dynamic && tasks.results.counts().done < count_before {
        retain_results(tasks, |outcome| {
            !outcome
                .outputs
                .iter()
                .any(|file| stage.is_tasks_file(&file.path))
        });
    }
}

fn retain_results(tasks: &mut StageTasks, is_kept: impl Fn(&Outcome) -> bool) {
    let is_kept = |span: &Span| span.state.results().is_some_and(|it| is_kept(it.outcome()));
    tasks.replace_results(tasks.results.spans().filter(is_kept).collect());
}
