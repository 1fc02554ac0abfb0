//! Reuse: at submission, takes the results of unchanged tasks from earlier jobs.
//!
//! Invariants:
//! - Reused results and their blobs belong to the new job, so it does not depend on an earlier one.
//! - An earlier job or a blob that cannot be read is a miss, never an error.
//! - A volunteer's result is reused only in a job that allows volunteers.
//!
//! `tasks` computes keys, `matching` compares them, and `explanation` describes the misses. `retry`
//! uses the same code with a weaker key. `workspace` handles the stages without declared inputs.
//!
//! Keys are recomputed from specs and item lists, and never stored. A swarm-wide cache by key would
//! cost a message per task, need its own replication and expiry, and have no earlier job with which
//! to explain a miss.

mod explanation;
mod matching;
mod tasks;
#[cfg(test)]
mod tests;
mod workspace;

use std::collections::BTreeSet;
use std::time::Duration;

use rangemap::RangeSet;
use swarm_api::format_error_chain;
use swarm_api::view::{SCANNED_FILE_BYTES_MAX, StageReuse, scanned_files};
use swarm_protocol::lattice::{
    RecordedOutcomes, Segment, ShardTaskStates, Span, TaskState, TerminalTaskState,
};
use swarm_protocol::{
    Checkpoint, CheckpointSet, ContextVariables, Hash, JobId, JobSpec, JobStatus, JobSummary,
    JobVerificationError, NodeId, ShardId, StageSpec, StaleOutcomeFinder, StdinSource, TaskArray,
    TaskIndexRange, codec,
};
use swarm_store::BlobStore;
use tokio::time::timeout;

pub(super) use self::explanation::differences;
use self::explanation::{exclusion, explain};
pub(super) use self::matching::MatchPolicy;
pub(super) use self::tasks::{JobTasks, StageTasks};
use super::error::REUSE_TASKS_MAX;
use super::retry::may_reuse_results_of;
use crate::blobs::BLOB_LIST_BYTES_MAX;
use crate::blocking::blocking;
use crate::core::reused_results::{REUSED_RESULTS_BYTES_MAX, ReusedResults, has_reused_result};
use crate::handle::bundling::{RetriedJobBlobs, SubmissionBlobGuard};
use crate::handle::{NodeHandle, UserRequestError};

/// How many of the newest finished jobs with the same name are searched for the tasks of a workspace.
const SEARCHED_JOBS_MAX: usize = 200;
/// With how many earlier jobs the new one is compared.
const COMPARED_JOBS_MAX: usize = 8;
/// An earlier job whose results take longer to read is a miss.
const EARLIER_JOB_TIMEOUT: Duration = Duration::from_secs(60);

impl NodeHandle {
    /// Says which tasks of a job would be reused, and why the others would run. The job's item lists
    /// and its [`scanned_files`] must be on this node.
    pub(crate) async fn plan_reuse(
        &self,
        mut spec: JobSpec,
    ) -> Result<Vec<StageReuse>, UserRequestError> {
        self.select_context_variables(&mut spec).await;
        Ok(self.find_results(&spec).await?.1)
    }

    /// Makes a new job skip the tasks whose results can be reused, and bundles its blobs.
    pub(super) async fn reuse_and_bundle(
        &self,
        spec: &mut JobSpec,
        guard: &mut SubmissionBlobGuard,
    ) -> Result<Vec<StageReuse>, UserRequestError> {
        self.select_context_variables(spec).await;
        if !spec.stages.iter().any(|stage| spec.reuses(stage)) && !spec.options.reuse {
            self.bundle_new_job(spec, guard).await?;
            return Ok(Vec::new());
        }
        let listed: BTreeSet<Hash> = self
            .decode_blob(spec.blobs, &[], BLOB_LIST_BYTES_MAX)
            .await?;
        guard.add_uploads(listed.iter().copied().chain([spec.blobs]));
        let (found, explanation) = self.find_results(spec).await?;
        let mut blobs = RetriedJobBlobs {
            listed,
            ..RetriedJobBlobs::default()
        };
        self.skip_tasks_with_results(spec, &found, &mut blobs, guard)
            .await?;
        self.bundle_retried_job(spec, blobs, guard).await?;
        Ok(explanation)
    }

    /// Hides from the tasks of each reusable stage the context variables that it does not name.
    pub(super) async fn select_context_variables(&self, spec: &mut JobSpec) {
        for position in 0..spec.stages.len() {
            let stage = &spec.stages[position];
            let mut named = None;
            if exclusion(spec, stage).is_none() {
                let (store, stage) = (self.blobs.clone(), stage.clone());
                named = Some(blocking(move || named_context_variables(&store, &stage)).await);
            }
            spec.stages[position].options.context = named;
        }
    }

    async fn find_results(
        &self,
        spec: &JobSpec,
    ) -> Result<(JobTasks, Vec<StageReuse>), UserRequestError> {
        if spec.tasks() > REUSE_TASKS_MAX {
            return Err(UserRequestError::TooManyTasksToReuse);
        }
        let mut new = self.load_new_job(spec, self.node()).await?;
        let is_candidate = |job: &JobSummary| {
            job.name == spec.name
                && job.status.state().is_terminal()
                && job.status.tasks() <= REUSE_TASKS_MAX
        };
        let mut newest = None;
        let mut wanted = self.open_task_identities(&new, self.node()).await?;
        let searched = wanted
            .as_ref()
            .map_or(COMPARED_JOBS_MAX, |_| SEARCHED_JOBS_MAX);
        let (mut compared_count, mut searched_tasks) = (0, 0);
        for candidate in self.jobs_after(None, searched, is_candidate).await? {
            // The newest job is compared in any case, since it explains why tasks run.
            if let Some(wanted) = wanted.as_ref().filter(|_| newest.is_some()) {
                searched_tasks += candidate.status.tasks();
                if compared_count == COMPARED_JOBS_MAX || searched_tasks > REUSE_TASKS_MAX {
                    break;
                }
                let search = timeout(
                    EARLIER_JOB_TIMEOUT,
                    self.has_any_task(candidate.job, wanted),
                );
                if !matches!(search.await, Ok(Ok(true))) {
                    continue;
                }
            }
            compared_count += 1;
            let earlier = match timeout(
                EARLIER_JOB_TIMEOUT,
                self.load_available_results(candidate.job, spec),
            )
            .await
            {
                Ok(Ok(earlier)) => earlier,
                failed => {
                    let error = failed
                        .ok()
                        .and_then(Result::err)
                        .map(|it| format_error_chain(&it));
                    tracing::warn!(job = ?candidate.job, error, "cannot read an earlier job's results for reuse");
                    continue;
                }
            };
            let (mut matched, earlier) = self.take_workspace_results((new, earlier)).await;
            let (matched, earlier) = blocking(move || {
                matched.take_results(&earlier, MatchPolicy::Reuse, |stage| {
                    stage.options.context.is_some() && stage.program.workspace().is_none()
                });
                (matched, earlier)
            })
            .await;
            new = matched;
            newest.get_or_insert(earlier);
            let mut stages = new.spec.stages.iter().zip(&new.stages);
            if stages.all(|(stage, tasks)| {
                stage.options.context.is_none() || tasks.results.counts().done == stage.count
            }) {
                break;
            }
            wanted = self.open_task_identities(&new, self.node()).await?;
        }
        Ok(blocking(move || {
            let explanation = explain(&new, newest.as_ref());
            (new, explanation)
        })
        .await)
    }

    /// Loads the items of a job that is not signed yet.
    pub(super) async fn load_new_job(
        &self,
        spec: &JobSpec,
        holder: NodeId,
    ) -> Result<JobTasks, UserRequestError> {
        // The keys index stages by the numbers in the spec.
        spec.check().map_err(JobVerificationError::from)?;
        self.load_items(JobId::from_bytes([0; 32]), spec, holder)
            .await
    }

    async fn load_items(
        &self,
        job: JobId,
        spec: &JobSpec,
        holder: NodeId,
    ) -> Result<JobTasks, UserRequestError> {
        let mut stages = Vec::new();
        for stage in &spec.stages {
            let items = self.load_item_list(stage, holder).await?;
            stages.push(StageTasks {
                items,
                ..StageTasks::default()
            });
        }
        Ok(JobTasks {
            job,
            spec: spec.clone(),
            stages,
        })
    }

    /// Loads a finished job with the results of its successful tasks.
    pub(super) async fn load_finished_job(
        &self,
        job: JobId,
        spec: &JobSpec,
        status: &JobStatus,
    ) -> Result<JobTasks, UserRequestError> {
        let mut loaded = self.load_items(job, spec, spec.submitter).await?;
        let reused = self.reused_results(spec).await?;
        let mut encoded_bytes = 0;
        let mut finder = StaleOutcomeFinder::default();
        for ((position, stage), tasks) in (0..).zip(&spec.stages).zip(&mut loaded.stages) {
            for number in 0..stage.shards() {
                let shard = ShardId {
                    job,
                    stage: position,
                    number,
                };
                let mut spans = self.shard_spans_with(spec, status, shard, &reused).await?;
                encoded_bytes += spans.iter().map(Span::estimated_size).sum::<usize>();
                self.list_memory_limit.check_results(encoded_bytes as u64)?;
                tasks.add_checkpoints(&spans);
                if stage.program.workspace().is_some() {
                    tasks.add_failures(&spans);
                }
                spans.retain_mut(|span| {
                    // Failed attempts belong to the earlier job.
                    span.state.failures.clear();
                    let range = span.range.intersection(stage.shard_range(number));
                    span.range = range.unwrap_or(span.range);
                    range.is_some()
                        && matches!(span.state.terminal, Some(TerminalTaskState::Done(_)))
                });
                finder.add(spec, position, &spans);
                tasks.results.join(&spans);
            }
            let inherited = reused.iter().filter(|(index, _)| *index == position);
            inherited.for_each(|(_, segment)| tasks.add_checkpoints(segment));
            let results = &tasks.results;
            tasks
                .checkpoints
                .retain(|task, _| !results.is_finished(*task));
        }
        loaded.drop_stale_results(&finder);
        Ok(loaded)
    }

    /// Loads the results of an earlier job that `new` may trust, and whose blobs still exist.
    async fn load_available_results(
        &self,
        job: JobId,
        new: &JobSpec,
    ) -> Result<JobTasks, UserRequestError> {
        let (spec, status) = self.job(job).await?;
        let mut earlier = self.load_finished_job(job, &spec, &status).await?;
        let (blobs, sources) = earlier.result_blobs();
        let holders = self
            .fetcher
            .locate_available(Vec::from_iter(blobs), &Vec::from_iter(sources))
            .await;
        let admission = self.admission();
        let to_available = |span: Span| {
            let results = span
                .state
                .results()
                .filter(|results| !results.is_disputed())?;
            let outcome = results.outcome();
            let producer = outcome.producer.as_deref();
            let is_trusted =
                producer.is_none_or(|it| may_reuse_results_of(it, new, admission.roster()));
            let holders: Option<Vec<_>> = outcome.blobs().map(|hash| holders.get(&hash)).collect();
            let located =
                RecordedOutcomes::one(outcome.clone(), holders?.into_iter().flatten().copied());
            is_trusted.then(|| Span {
                range: span.range,
                state: TaskState::from_terminal(TerminalTaskState::Done(located)),
            })
        };
        for (stage, tasks) in spec.stages.iter().zip(&mut earlier.stages) {
            // The results that the earlier job has itself taken over match only as much of its
            // context as it has compared.
            let has_same_context = spec.options.seed == new.options.seed
                && new
                    .stages
                    .iter()
                    .any(|it| it.name == stage.name && it.options.context == stage.options.context);
            let may_trust_reused = has_same_context && !stage.options.has_outdated_results;
            let available = tasks
                .results
                .spans()
                .filter(|span| may_trust_reused || !has_reused_result(stage, span.range));
            tasks.replace_results(available.filter_map(to_available).collect());
        }
        Ok(earlier)
    }

    /// Stores the results and checkpoints in `found`, and marks the tasks with results as skipped in `spec`.
    pub(super) async fn skip_tasks_with_results(
        &self,
        spec: &mut JobSpec,
        found: &JobTasks,
        blobs: &mut RetriedJobBlobs,
        guard: &mut SubmissionBlobGuard,
    ) -> Result<(), UserRequestError> {
        let mut reused = ReusedResults::new();
        for ((position, stage), tasks) in (0..).zip(&mut spec.stages).zip(&found.stages) {
            stage.options.skip = coalesce(tasks.results.states().map(|(range, _)| range));
            let segment: Segment = tasks
                .results
                .spans()
                .chain(tasks.checkpoint_spans())
                .collect();
            if !segment.is_empty() {
                reused.push((position, segment));
            }
        }
        spec.options.reused_results = None;
        if reused.is_empty() {
            return Ok(());
        }
        let (mut hashes, mut holders) = found.result_blobs();
        for checkpoint in found.checkpoints() {
            hashes.insert(checkpoint.hash);
            holders.extend(&checkpoint.holders);
        }
        blobs.reused.append(&mut hashes);
        blobs.sources.append(&mut holders);
        let bytes = blocking(move || codec::encode(&reused)).await;
        if bytes.len() > REUSED_RESULTS_BYTES_MAX {
            return Err(UserRequestError::ReusedResultsTooLarge);
        }
        let list = self.put_blob(bytes).await?;
        guard.add_uploads([list]);
        blobs.listed.insert(list);
        spec.options.reused_results = Some(list);
        Ok(())
    }
}

impl JobTasks {
    pub(super) fn checkpoints(&self) -> impl Iterator<Item = &Checkpoint> {
        let sets = self
            .stages
            .iter()
            .flat_map(|stage| stage.checkpoints.values());
        sets.flat_map(CheckpointSet::as_slice)
    }

    /// The blobs of all results, and the nodes that are recorded as their holders.
    pub(super) fn result_blobs(&self) -> (BTreeSet<Hash>, BTreeSet<NodeId>) {
        let (mut blobs, mut holders) = (BTreeSet::new(), BTreeSet::new());
        let states = self.stages.iter().flat_map(|stage| stage.results.states());
        for results in states.filter_map(|(_, state)| state.results()) {
            blobs.extend(results.outcome().blobs());
            holders.extend(results.holders());
        }
        (blobs, holders)
    }
}

impl StageTasks {
    pub(in crate::handle) fn drop_results_in(
        &mut self,
        ranges: impl IntoIterator<Item = TaskIndexRange>,
    ) {
        let ranges = ranges.into_iter().map(|range| range.indexes());
        let dropped: RangeSet<u32> = ranges.filter(|it| !it.is_empty()).collect();
        if dropped.is_empty() {
            return;
        }
        let mut kept = Vec::new();
        for span in self.results.spans() {
            kept.extend(dropped.gaps(&span.range.indexes()).map(|gap| Span {
                range: gap.into(),
                state: span.state.clone(),
            }));
        }
        self.replace_results(kept);
    }

    fn add_checkpoints(&mut self, spans: &[Span]) {
        for span in spans.iter().filter(|it| !it.state.checkpoints.is_empty()) {
            let known = self.checkpoints.entry(span.range.first).or_default();
            known.join(&span.state.checkpoints);
        }
    }

    fn add_failures(&mut self, spans: &[Span]) {
        for span in spans {
            if let Some(TerminalTaskState::Exhausted(outcomes)) = &span.state.terminal {
                self.failures.push(outcomes.clone());
            }
        }
    }

    fn checkpoint_spans(&self) -> impl Iterator<Item = Span> + '_ {
        self.checkpoints.iter().map(|(task, checkpoints)| Span {
            range: TaskIndexRange {
                first: *task,
                count: 1,
            },
            state: TaskState {
                checkpoints: checkpoints.clone(),
                ..TaskState::default()
            },
        })
    }

    pub(super) fn replace_results(&mut self, spans: Segment) {
        self.results = ShardTaskStates::default();
        self.results.join(&spans);
    }
}

/// Finds the context variables whose names occur in a stage's templates or its small files. Blocks.
fn named_context_variables(store: &BlobStore, stage: &StageSpec) -> ContextVariables {
    let is_small = |hash: &Hash| {
        store
            .len(*hash)
            .is_ok_and(|len| len <= SCANNED_FILE_BYTES_MAX)
    };
    let files = scanned_files(stage)
        .filter(is_small)
        .filter_map(|hash| store.read(hash, SCANNED_FILE_BYTES_MAX).ok());
    let mut texts: Vec<String> = files
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
        .collect();
    texts.extend(stage.args.iter().cloned());
    texts.extend(stage.env.iter().map(|(_, value)| value.clone()));
    if let StdinSource::Text(text) = &stage.stdin {
        texts.push(text.clone());
    }
    let names = |variable: &str| texts.iter().any(|text| text.contains(variable));
    // The index of an array's task says no more than its number does.
    let is_array = matches!(stage.elements, TaskArray::One | TaskArray::Numbers { .. });
    ContextVariables {
        job: names("SWARM_JOB"),
        index: is_array || names("SWARM_INDEX"),
        seed: names("SWARM_SEED"),
    }
}

/// Merges adjacent ranges, preserving their order.
pub(super) fn coalesce(ranges: impl Iterator<Item = TaskIndexRange>) -> Vec<TaskIndexRange> {
    let mut merged: Vec<TaskIndexRange> = Vec::new();
    for range in ranges {
        match merged.last_mut() {
            Some(last) if last.end() == range.first => last.count += range.count,
            _ => merged.push(range),
        }
    }
    merged
}
