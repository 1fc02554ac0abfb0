//! Retries a finished job with its original or a new spec, either entirely or only the tasks that
//! did not succeed or have changed.
//!
//! Invariants of a partial retry:
//! - Reused results and their blobs belong to the new job, so it does not depend on the old one.
//! - A result is reused only if the task's item is unchanged and the results of all its
//!   dependencies are reused too.
//!
//! See also: `reused_results` reads the reused results; `swarm_protocol` skips their tasks.

use std::collections::{BTreeMap, BTreeSet};

use swarm_api::view::JobRetryScope;
use swarm_jobfile::LIST_BYTES_MAX;
use swarm_protocol::lattice::{Segment, Span, TerminalTaskState};
use swarm_protocol::{
    BlobBundle, BundleUsage, DataRelease, Hash, JobId, JobSpec, JobStatus, Outcome,
    OutcomeReportingNode, ShardId, StageSpec, TaskDependency, TaskIndexRange, codec,
};

use crate::blobs::BLOB_LIST_BYTES_MAX;
use crate::core::reused_results::{REUSED_RESULTS_BYTES_MAX, ReusedResults};
use crate::handle::bundling::{RetriedJobBlobs, SubmissionBlobGuard};
use crate::handle::index_map::NewToOldTaskIndexMap;
use crate::handle::{NodeHandle, SubmissionOptions, UserRequestError};

/// The results of a stage's previous run that are candidates for reuse.
#[derive(Debug, Default)]
struct ReusableTaskResults {
    results: Segment,
    /// Maps the stage's tasks to their indexes in the previous job.
    index_map: NewToOldTaskIndexMap,
}

impl ReusableTaskResults {
    /// Excludes results produced by distrusted nodes from reuse. If that drops any in a stage whose
    /// tasks can spawn further tasks, all tasks that spawned some are rerun too, because the
    /// spawned tasks run together in shared follow-up jobs.
    fn drop_results_of(
        &mut self,
        stage: &StageSpec,
        is_distrusted: impl Fn(&OutcomeReportingNode) -> bool,
    ) {
        let count_before = self.results.len();
        self.results.retain(|span| {
            !outcome_of(span)
                .and_then(|it| it.producer.as_deref())
                .is_some_and(&is_distrusted)
        });
        if stage.options.dynamic && self.results.len() < count_before {
            let spawned_tasks = |outcome: &Outcome| {
                outcome
                    .outputs
                    .iter()
                    .any(|file| stage.is_tasks_file(&file.path))
            };
            self.results
                .retain(|span| !outcome_of(span).is_some_and(spawned_tasks));
        }
    }
}

/// The finished job that is being retried.
#[derive(Clone, Copy)]
struct PreviousJob<'a> {
    job: JobId,
    spec: &'a JobSpec,
    status: &'a JobStatus,
    release: DataRelease,
}

/// An error retrying a job.
#[derive(Debug, thiserror::Error)]
pub enum RetryJobError {
    /// A command that the retry depends on failed.
    #[error(transparent)]
    Command(#[from] UserRequestError),
    /// The job has no stage with this name.
    #[error("the job has no task `{0}`")]
    UnknownStage(String),
    /// The job did not record which nodes produced its results.
    #[error(
        "the job does not allow volunteers, so the nodes that produced its results are not recorded"
    )]
    ProducersNotRecorded,
    /// The job has not finished.
    #[error("the job is still running")]
    StillRunning,
    /// Every task succeeded, so there is nothing to retry.
    #[error("nothing to retry: all tasks succeeded and no items have changed")]
    NothingFailed,
    /// The job's inputs were released, and no new spec provides them.
    #[error("the job's inputs were released to free disk space")]
    InputsReleased,
    /// Results of this stage would be reused, but were released.
    #[error("the results of `{0}` cannot be reused: they were released to free disk space")]
    ResultsReleased(String),
    /// The results to reuse exceed the size limit.
    #[error(
        "the results to reuse exceed {REUSED_RESULTS_BYTES_MAX} bytes; submit the whole job again"
    )]
    ResultsTooLarge,
}

impl NodeHandle {
    /// Retries a finished job, with a new `spec` if one is given.
    pub async fn retry(
        &self,
        job: JobId,
        spec: Option<JobSpec>,
        scope: &JobRetryScope,
    ) -> Result<(JobId, JobSpec), RetryJobError> {
        let (old, status) = self.job(job).await?;
        if !status.state().is_terminal() {
            return Err(RetryJobError::StillRunning);
        }
        let has_new_spec = spec.is_some();
        let release = self.job_release(job, &status).await?;
        let is_released_input = |bundle: &BlobBundle| {
            bundle.usage != BundleUsage::ReusedResults && release.includes_bundle(bundle)
        };
        if !has_new_spec && old.options.bundles.iter().any(is_released_input) {
            return Err(RetryJobError::InputsReleased);
        }
        let mut blobs = RetriedJobBlobs {
            listed: match &spec {
                Some(new) => {
                    self.decode_blob(new.blobs, &[], BLOB_LIST_BYTES_MAX)
                        .await?
                }
                None => self.inherited_blobs(&old).await?,
            },
            reused: BTreeSet::new(),
            sources: BTreeSet::from([old.submitter]),
        };
        let mut guard = SubmissionBlobGuard::new(self);
        if let Some(new) = &spec {
            guard.add_uploads(blobs.listed.iter().copied().chain([new.blobs]));
        }
        let mut new = spec.unwrap_or_else(|| old.clone());
        // Forget which results the old job reused from an earlier one. Whether they can be reused
        // again is decided as for any other result.
        new.options.reused_results = None;
        new.stages
            .iter_mut()
            .for_each(|stage| stage.options.skip.clear());
        let reused = match scope {
            JobRetryScope::Stage(stage) if new.stages.iter().all(|it| it.name != *stage) => {
                return Err(RetryJobError::UnknownStage(stage.clone()));
            }
            JobRetryScope::All => Ok(()),
            JobRetryScope::ProducedBy(_) if !old.options.volunteers => {
                return Err(RetryJobError::ProducersNotRecorded);
            }
            partial => {
                let previous = PreviousJob {
                    job,
                    spec: &old,
                    status: &status,
                    release,
                };
                self.reuse_results(previous, &mut new, partial, &mut blobs)
                    .await
            }
        };
        match reused {
            // Not an error: a job that is retried nightly for new items should succeed when there
            // are none.
            Err(RetryJobError::NothingFailed) if has_new_spec => return Ok((job, old)),
            reused => reused?,
        }
        guard.add_uploads(new.options.reused_results);
        self.bundle_retried_job(&mut new, blobs, &guard).await?;
        let submitted = self.sign_and_submit(new.clone(), SubmissionOptions::default());
        Ok((submitted.await?.job, new))
    }

    /// Returns a job's metadata and inputs, without what describes its own bundles and
    /// reused results.
    async fn inherited_blobs(&self, old: &JobSpec) -> Result<BTreeSet<Hash>, UserRequestError> {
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

    async fn reuse_results(
        &self,
        previous: PreviousJob<'_>,
        new: &mut JobSpec,
        scope: &JobRetryScope,
        blobs: &mut RetriedJobBlobs,
    ) -> Result<(), RetryJobError> {
        let PreviousJob {
            job,
            spec: old,
            status,
            release,
        } = previous;
        let mut done = BTreeMap::new();
        let is_forced =
            |stage: &StageSpec| matches!(scope, JobRetryScope::Stage(name) if *name == stage.name);
        for (position, stage) in (0..)
            .zip(&new.stages)
            .filter(|(_, stage)| !is_forced(stage))
        {
            let mut candidates = self.reuse_candidates(job, old, status, stage).await?;
            if let JobRetryScope::ProducedBy(node) = scope {
                candidates.drop_results_of(stage, |producer| producer.node == *node);
            }
            if !new.options.volunteers {
                candidates.drop_results_of(stage, |producer| producer.is_volunteer);
            }
            if new.stages != old.stages {
                candidates.results.retain(|span| !is_truncated(span)); // a task of the new spec may read the truncated output
            }
            done.insert(position, candidates);
        }
        let skips = skippable_tasks(old, new, &done);
        let mut reused = ReusedResults::new();
        for (position, skip) in &skips {
            let name = &new.stages[usize::from(*position)].name;
            let old_stage = old.stages.iter().find(|stage| stage.name == *name);
            let segment: Segment = done[position]
                .results
                .iter()
                .flat_map(|span| clip_span(span, skip))
                .collect();
            for span in &segment {
                let Some(TerminalTaskState::Done(results)) = &span.state.terminal else {
                    continue;
                };
                let outputs = old_stage
                    .into_iter()
                    .flat_map(|it| it.output_blobs(results.outcome()));
                for output in outputs {
                    if release.includes_output(output.is_intermediate) {
                        return Err(RetryJobError::ResultsReleased(name.clone()));
                    }
                    blobs.reused.insert(output.hash);
                }
                blobs.sources.extend(results.holders());
            }
            reused.push((*position, segment));
        }
        let skipped: u64 = skips
            .values()
            .flatten()
            .map(|range| u64::from(range.count))
            .sum();
        if skipped == new.tasks() {
            return Err(RetryJobError::NothingFailed);
        }
        for (position, skip) in skips {
            new.stages[usize::from(position)].options.skip = skip;
        }
        let bytes = codec::encode(&reused);
        if bytes.len() > REUSED_RESULTS_BYTES_MAX {
            return Err(RetryJobError::ResultsTooLarge);
        }
        let reused_list = self.put_blob(bytes).await?;
        new.options.reused_results = Some(reused_list);
        blobs.listed.insert(reused_list);
        Ok(())
    }

    /// Returns the old job's results that a stage of the retry may reuse: those of tasks with the
    /// same input element (array number, matrix values or list item) and the same declared outputs.
    async fn reuse_candidates(
        &self,
        job: JobId,
        old: &JobSpec,
        status: &JobStatus,
        stage: &StageSpec,
    ) -> Result<ReusableTaskResults, UserRequestError> {
        let old_stage = (0..)
            .zip(&old.stages)
            .find(|(_, old_stage)| old_stage.name == stage.name);
        let Some((position, old_stage)) =
            old_stage.filter(|(_, old_stage)| have_same_outputs(old_stage, stage))
        else {
            return Ok(ReusableTaskResults::default());
        };
        let old_elements = self
            .load_elements(old_stage, old.submitter, LIST_BYTES_MAX)
            .await?;
        let new_elements = self
            .load_elements(stage, old.submitter, LIST_BYTES_MAX)
            .await?;
        let index_map = NewToOldTaskIndexMap::between(&old_elements, &new_elements, stage);
        let results = index_map.remap(&self.successful_spans(job, old, status, position).await?);
        Ok(ReusableTaskResults { results, index_map })
    }

    /// Returns the spans of a stage's successful tasks.
    async fn successful_spans(
        &self,
        job: JobId,
        spec: &JobSpec,
        status: &JobStatus,
        position: u16,
    ) -> Result<Segment, UserRequestError> {
        let stage = &spec.stages[usize::from(position)];
        let mut done = Segment::new();
        for number in 0..stage.shards() {
            let tasks = stage.shard_range(number);
            let known = self
                .shard_spans(
                    spec,
                    status,
                    ShardId {
                        job,
                        stage: position,
                        number,
                    },
                )
                .await?;
            let spans = known
                .iter()
                .filter(|span| matches!(span.state.terminal, Some(TerminalTaskState::Done(_))));
            done.extend(
                spans
                    .flat_map(|span| clip_span(span, &[tasks]))
                    .map(|mut span| {
                        // Failed attempts belong to the old job and are not carried over.
                        span.state.failures.clear();
                        span
                    }),
            );
        }
        Ok(done)
    }
}

/// Whether two stages declare the same outputs.
fn have_same_outputs(old: &StageSpec, new: &StageSpec) -> bool {
    old.outputs
        .iter()
        .map(|output| &output.path)
        .eq(new.outputs.iter().map(|output| &output.path))
}

/// Returns a span's outcome if its tasks succeeded.
fn outcome_of(span: &Span) -> Option<&Outcome> {
    let Some(TerminalTaskState::Done(results)) = &span.state.terminal else {
        return None;
    };
    Some(results.outcome())
}

/// Returns whether a task's captured output was truncated.
fn is_truncated(span: &Span) -> bool {
    outcome_of(span).is_some_and(|outcome| outcome.truncated != [false; 2])
}

/// Computes, for each stage, the tasks that a retry need not rerun: those that succeeded before,
/// still depend on the same tasks, and depend on no task that is rerun.
fn skippable_tasks(
    old: &JobSpec,
    new: &JobSpec,
    done: &BTreeMap<u16, ReusableTaskResults>,
) -> BTreeMap<u16, Vec<TaskIndexRange>> {
    let mut skips: BTreeMap<u16, Vec<TaskIndexRange>> = BTreeMap::new();
    for (position, stage) in (0..).zip(&new.stages) {
        let old_stage = old
            .stages
            .iter()
            .find(|old_stage| old_stage.name == stage.name);
        let (Some(old_stage), Some(candidates)) = (old_stage, done.get(&position)) else {
            continue;
        };
        let old_needs = StageDependencies::new(old, old_stage);
        let new_needs = StageDependencies::new(new, stage);
        // Maps task ranges of the upstream stage `name` to their indexes in the old job. Returns
        // `None` if any of those tasks will be rerun.
        let old_ranges_if_skipped = |name: &str, ranges: &[TaskIndexRange]| {
            let at = new.stages.iter().position(|it| it.name == name)? as u16;
            let skip = skips.get(&at)?;
            let index_map = &done.get(&at)?.index_map;
            let old_ranges = ranges.iter().map(|range| {
                index_map
                    .old_ranges(*range)
                    .filter(|_| contains(skip, range))
            });
            Some(coalesce(
                old_ranges
                    .collect::<Option<Vec<_>>>()?
                    .into_iter()
                    .flatten(),
            ))
        };
        let is_skippable = |task: &u32| {
            let Some(old_ranges) = candidates.index_map.old_ranges(TaskIndexRange {
                first: *task,
                count: 1,
            }) else {
                return false;
            };
            let needed = new_needs.tasks(*task);
            let previously_needed = old_needs.tasks(old_ranges[0].first);
            needed.len() == previously_needed.len()
                && needed.iter().all(|(name, ranges)| {
                    old_ranges_if_skipped(name, ranges).as_ref() == previously_needed.get(name)
                })
        };
        let skippable = candidates
            .results
            .iter()
            .flat_map(|span| span.range.indexes())
            .filter(is_skippable);
        let skip = coalesce(skippable.map(|first| TaskIndexRange { first, count: 1 }));
        if !skip.is_empty() {
            skips.insert(position, skip);
        }
    }
    skips
}

/// The dependencies of a stage's tasks.
struct StageDependencies<'a> {
    spec: &'a JobSpec,
    stage: &'a StageSpec,
    edges: Vec<TaskDependency>,
}

impl<'a> StageDependencies<'a> {
    fn new(spec: &'a JobSpec, stage: &'a StageSpec) -> Self {
        Self {
            spec,
            stage,
            edges: TaskDependency::for_stage(spec, stage),
        }
    }

    /// Returns the tasks that `task` depends on, by stage name.
    fn tasks(&self, task: u32) -> BTreeMap<&'a str, Vec<TaskIndexRange>> {
        let stage = |at: u16| &self.spec.stages[usize::from(at)];
        let whole = self
            .stage
            .needs
            .iter()
            .filter(|need| self.stage.needs_entire_stage(**need));
        let whole = whole.map(|need| {
            (
                stage(*need),
                vec![TaskIndexRange {
                    first: 0,
                    count: stage(*need).count,
                }],
            )
        });
        let partial = self
            .edges
            .iter()
            .map(|edge| (stage(edge.stage), edge.upstream_tasks(task)));
        whole
            .chain(partial)
            .map(|(stage, tasks)| (stage.name.as_str(), coalesce(tasks.into_iter())))
            .collect()
    }
}

/// Returns whether `range` lies within one of `ranges`, which must be sorted and non-adjacent.
fn contains(ranges: &[TaskIndexRange], range: &TaskIndexRange) -> bool {
    let at = ranges.partition_point(|known| known.end() < range.end());
    range.count == 0
        || ranges
            .get(at)
            .is_some_and(|known| known.first <= range.first)
}

/// Merges adjacent ranges, preserving their order.
fn coalesce(ranges: impl Iterator<Item = TaskIndexRange>) -> Vec<TaskIndexRange> {
    let mut merged: Vec<TaskIndexRange> = Vec::new();
    for range in ranges {
        match merged.last_mut() {
            Some(last) if last.end() == range.first => last.count += range.count,
            _ => merged.push(range),
        }
    }
    merged
}

/// Returns the parts of a span that lie within the given ranges.
fn clip_span(span: &Span, within: &[TaskIndexRange]) -> Segment {
    let parts = within
        .iter()
        .filter_map(|range| span.range.intersection(*range));
    parts
        .map(|range| Span {
            range,
            state: span.state.clone(),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use swarm_protocol::lattice::{RecordedOutcomes, TaskState};
    use swarm_protocol::{
        AttemptStatus, JobOptions, NodeId, OutputFile, PerTaskDependencySpec, StageOptions,
        TaskArray,
    };

    use super::*;

    fn stage(name: &str, count: u32, needs: Vec<u16>, same: bool) -> StageSpec {
        let needs_same = needs
            .iter()
            .filter(|_| same)
            .map(|need| PerTaskDependencySpec {
                stage: *need,
                names: vec!["index".into()],
            });
        let options = StageOptions {
            needs_per_task: needs_same.collect(),
            ..StageOptions::default()
        };
        StageSpec {
            count,
            elements: TaskArray::Numbers { start: 0 },
            needs,
            options,
            ..StageSpec::plain(name, Hash::of(b""))
        }
    }

    fn spec(stages: Vec<StageSpec>) -> JobSpec {
        JobSpec {
            version: swarm_protocol::PROTOCOL_VERSION,
            name: "job".into(),
            description: None,
            submitter: NodeId::from_bytes([0; 32]),
            submitted_unix_ms: 0,
            nonce: 0,
            source: None,
            blobs: Hash::of(b""),
            failures_max: Some(0),
            stages,
            options: JobOptions::default(),
        }
    }

    /// Builds successful results for tasks whose indexes are unchanged.
    fn done(ranges: &[(u32, u32)]) -> ReusableTaskResults {
        let state = TaskState::from_terminal(TerminalTaskState::Done(RecordedOutcomes::one(
            Outcome::without_output(AttemptStatus::Exited(0)),
            [],
        )));
        let span = |(first, count): &(u32, u32)| Span {
            range: TaskIndexRange {
                first: *first,
                count: *count,
            },
            state: state.clone(),
        };
        ReusableTaskResults {
            results: ranges.iter().map(span).collect(),
            index_map: (0..10).map(|task| (task, task)).collect(),
        }
    }

    #[test]
    fn dependents_of_rerun_tasks_are_rerun() {
        let spec = spec(vec![
            stage("a", 10, vec![], false),
            stage("b", 1, vec![0], false),
            stage("c", 10, vec![0], true),
        ]);
        let ended = BTreeMap::from([
            (0, done(&[(0, 3), (4, 6)])),
            (1, done(&[(0, 1)])),
            (2, done(&[(0, 2), (2, 8)])),
        ]);
        let rest = vec![
            TaskIndexRange { first: 0, count: 3 },
            TaskIndexRange { first: 4, count: 6 },
        ];
        assert_eq!(
            skippable_tasks(&spec, &spec, &ended),
            BTreeMap::from([(0, rest.clone()), (2, rest)])
        );
        let whole = BTreeMap::from([(0, done(&[(0, 10)])), (1, done(&[(0, 1)]))]);
        assert_eq!(skippable_tasks(&spec, &spec, &whole).len(), 2);
    }

    #[test]
    fn spawning_tasks_are_rerun_when_distrusted_results_are_dropped() {
        let span = |task: u32, is_volunteer: bool, spawns_tasks: bool| {
            let tasks_file = OutputFile {
                path: swarm_protocol::DYNAMIC_TASKS_FILE.parse().unwrap(),
                hash: Hash::of(b"x"),
                len: 1,
                is_executable: false,
            };
            let outcome = Outcome {
                producer: Some(Box::new(OutcomeReportingNode {
                    node: NodeId::from_bytes([0; 32]),
                    is_volunteer,
                })),
                outputs: spawns_tasks.then_some(tasks_file).into_iter().collect(),
                ..Outcome::without_output(AttemptStatus::Exited(0))
            };
            Span {
                range: TaskIndexRange {
                    first: task,
                    count: 1,
                },
                state: TaskState::from_terminal(TerminalTaskState::Done(RecordedOutcomes::one(
                    outcome,
                    [],
                ))),
            }
        };
        let mut dynamic = stage("crawl", 3, vec![], false);
        dynamic.options.dynamic = true;
        let kept = |results: Segment| {
            let mut usable = ReusableTaskResults {
                results,
                ..ReusableTaskResults::default()
            };
            usable.drop_results_of(&dynamic, |producer| producer.is_volunteer);
            usable
                .results
                .iter()
                .map(|span| span.range.first)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            kept(vec![
                span(0, false, true),
                span(1, true, false),
                span(2, false, false)
            ]),
            [2]
        );
        assert_eq!(
            kept(vec![span(0, false, true), span(2, false, false)]),
            [0, 2]
        );
    }

    #[test]
    fn aggregate_task_is_rerun_when_its_dependencies_shrink() {
        let job = |count| {
            spec(vec![
                stage("a", count, vec![], false),
                stage("sum", 1, vec![0], false),
                stage("c", count, vec![0], true),
            ])
        };
        let ended = BTreeMap::from([
            (0, done(&[(0, 9)])),
            (1, done(&[(0, 1)])),
            (2, done(&[(0, 9)])),
        ]);
        assert_eq!(
            skippable_tasks(&job(10), &job(9), &ended)
                .into_keys()
                .collect::<Vec<_>>(),
            [0, 2]
        );
    }
}
