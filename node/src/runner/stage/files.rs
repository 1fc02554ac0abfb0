//! Resolves the input files of a stage and its tasks: submitted files, item files, and outputs of
//! upstream stages.
//!
//! Invariant: outputs of an upstream stage are used only after all the required tasks of that stage
//! have finished.
//!
//! See also: `runner::inputs` builds the directory that a task sees.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::{StreamExt, stream};
use swarm_jobfile::{
    JobParams, RenderError, TemplateVariables, UPSTREAM_FILES_MAX, render, render_output_path,
    selects_output, task_variables,
};
use swarm_protocol::lattice::{Span, TerminalTaskState};
use swarm_protocol::output_packs::LocatedOutputFile;
use swarm_protocol::{
    CapturedOutputContent, ConsumedResults, Hash, InputFile, InputFileSource, InputSource,
    InputStagingMode, InputTreeFile, InvalidRelativePathError, LeasedTaskBatch, NodeId, Outcome,
    RelativePath, ShardId, StageSpec, StdinSource, TaskArrayParameter, TaskDependency,
    TaskIndexRange, UpstreamOutputSelector,
};

use super::fetching::{CONCURRENT_REQUESTS_MAX, RequiredBlobs};
use super::packs::RequiredInputs;
use super::{PreparedStage, StagePrepareError, StagePreparer};
use crate::blobs::{BlobSources, PagedList, ReadListError};
use crate::blocking::blocking;
use crate::core::reused_results::{REUSED_RESULTS_BYTES_MAX, ReusedResults, apply_reused_results};
use crate::runner::inputs::StageInputFiles;

/// An upstream output has no valid path as an input. The path depends on the upstream task's item.
#[derive(Clone, Debug, thiserror::Error)]
pub(in crate::runner) enum InvalidInputName {
    #[error("cannot render the template for an input name")]
    Render(#[from] RenderError),
    #[error(transparent)]
    Path(#[from] InvalidRelativePathError),
}

/// A declared output of an upstream stage, and where it appears among the inputs.
#[derive(Clone, Copy)]
struct UpstreamOutput<'a> {
    stage: u16,
    /// The items of that stage, if it has a list.
    items: Option<&'a PagedList<TaskArrayParameter>>,
    output: &'a UpstreamOutputSelector,
    /// The file name template, rendered with the upstream task's variables.
    name: Option<&'a str>,
    input_dir: &'a RelativePath,
    workdir: InputStagingMode,
}

/// The result that consecutive upstream tasks share.
struct UpstreamResult<'a> {
    outcome: &'a Outcome,
    /// Empty if only the standard output is read.
    files: Vec<LocatedOutputFile>,
    holders: Vec<NodeId>,
}

impl UpstreamOutput<'_> {
    /// The input files that one upstream task contributes. Adds their content to `required`.
    fn links(
        self,
        result: &UpstreamResult<'_>,
        variables: &TemplateVariables,
        required: &mut RequiredInputs,
    ) -> Result<Vec<InputFile>, InvalidInputName> {
        let destination = match self.name {
            None => self.input_dir.clone(),
            Some(name) => self.input_dir.join(&render(name, variables)?)?,
        };
        let link = |(inner, content): (&str, InputFileSource)| {
            let path = if inner.is_empty() {
                destination.clone()
            } else {
                destination.join(inner)?
            };
            Ok::<_, InvalidInputName>(InputFile {
                path,
                content,
                workdir: self.workdir,
            })
        };
        let UpstreamOutputSelector::Files(path) = self.output else {
            if let Some(hash) = result.outcome.stdout.blob() {
                required.blobs.add(hash, &result.holders);
            }
            return Ok(vec![link(("", captured_stdout(result.outcome)))?]);
        };
        let selector = render_output_path(path, variables)?;
        let mut links = Vec::new();
        // The output may be missing if it is not required.
        for output in &result.files {
            let path = &*output.file.path;
            if selects_output(&selector, path) {
                required.add_output(output, &result.holders);
                let inner = path.strip_prefix(&*selector).unwrap_or(path);
                let content = InputFileSource::Blob(output.file.hash);
                links.push(link((inner.trim_start_matches('/'), content))?);
            }
        }
        Ok(links)
    }
}

impl StagePreparer {
    pub(super) async fn prepare_inputs(
        &self,
        batch: &LeasedTaskBatch,
        stage: &StageSpec,
    ) -> Result<(StageInputFiles, Option<ConsumedResults>), StagePrepareError> {
        let mut consumed = Vec::new();
        let mut links = Vec::new();
        let mut items = Vec::new();
        let mut has_per_task_inputs = false;
        let mut required = RequiredInputs::default();
        for input in &stage.inputs {
            let workdir = input.workdir;
            let destination = || input.path.parse::<RelativePath>();
            match &input.source {
                InputSource::File(hash) => links.push(InputFile {
                    path: destination()?,
                    content: InputFileSource::Blob(*hash),
                    workdir,
                }),
                InputSource::Tree(hash) => links.extend(
                    self.tree_links(&destination()?, *hash, workdir, &batch.into())
                        .await?,
                ),
                InputSource::Item => items.push(input.clone()),
                InputSource::From {
                    stage: upstream, ..
                } if !stage.needs_entire_stage(*upstream) => has_per_task_inputs = true,
                InputSource::From {
                    stage: upstream,
                    output,
                    name,
                } => {
                    let upstream_items = self.load_upstream_items(batch, *upstream).await?;
                    let source = UpstreamOutput {
                        stage: *upstream,
                        items: upstream_items.as_ref(),
                        output,
                        name: name.as_deref(),
                        input_dir: &destination()?,
                        workdir,
                    };
                    let whole = TaskIndexRange {
                        first: 0,
                        count: u32::MAX,
                    };
                    links.extend(
                        self.upstream_links(batch, source, &[whole], &mut required, &mut consumed)
                            .await?,
                    );
                }
            }
        }
        for link in &links {
            if let InputFileSource::Blob(hash) = link.content {
                required.blobs.add(hash, &[]);
            }
        }
        self.fetch_inputs(required, &batch.into()).await?;
        if stage.inputs.is_empty() {
            return Ok((StageInputFiles::None, None));
        }
        let blobs = self.blobs.clone();
        let in_dir = self.in_dir.clone();
        let files = blocking(move || {
            StageInputFiles::new(links.into(), items, has_per_task_inputs, &blobs, &in_dir)
        });
        Ok((files.await?, consumed.into_iter().sum()))
    }

    async fn tree_links(
        &self,
        input_dir: &RelativePath,
        list: Hash,
        workdir: InputStagingMode,
        sources: &BlobSources,
    ) -> Result<Vec<InputFile>, StagePrepareError> {
        let files: Vec<InputTreeFile> = self.fetch_list(list, sources).await?;
        let link = |file: InputTreeFile| {
            Ok(InputFile {
                path: input_dir.join(&file.path)?,
                content: InputFileSource::Blob(file.hash),
                workdir,
            })
        };
        files.into_iter().map(link).collect()
    }

    async fn load_upstream_items(
        &self,
        batch: &LeasedTaskBatch,
        position: u16,
    ) -> Result<Option<PagedList<TaskArrayParameter>>, StagePrepareError> {
        let stage = batch.spec.stages.get(usize::from(position));
        let stage = stage.ok_or(StagePrepareError::NoStage(position))?;
        self.load_items(stage, &batch.into()).await
    }

    /// Resolves one declared output of the given upstream tasks to input files, adds their
    /// blobs to `required`, and adds their results to `consumed`.
    async fn upstream_links(
        &self,
        batch: &LeasedTaskBatch,
        source: UpstreamOutput<'_>,
        tasks: &[TaskIndexRange],
        required: &mut RequiredInputs,
        consumed: &mut Vec<ConsumedResults>,
    ) -> Result<Vec<InputFile>, StagePrepareError> {
        let UpstreamOutput {
            stage: position,
            output,
            ..
        } = source;
        let stage = batch
            .spec
            .stages
            .get(usize::from(position))
            .ok_or(StagePrepareError::NoStage(position))?;
        let whole = TaskIndexRange {
            first: 0,
            count: stage.count,
        };
        let tasks: Vec<TaskIndexRange> = tasks
            .iter()
            .filter_map(|range| range.intersection(whole))
            .collect();
        let count = tasks
            .iter()
            .fold(0u32, |sum, range| sum.saturating_add(range.count));
        if count > UPSTREAM_FILES_MAX {
            return Err(StagePrepareError::TooManyFiles {
                stage: stage.name.clone(),
                count,
            });
        }
        let params = JobParams::new(batch.spec.options.params.clone());
        let mut links = Vec::new();
        let mut known = 0;
        let spans = self.query_results(batch, position, stage, &tasks).await?;
        let read = spans
            .iter()
            .filter_map(|(part, span)| Some((span.range.intersection(*part)?, &span.state)));
        consumed.extend(ConsumedResults::of(&batch.spec, position, read));
        for (part, span) in spans {
            let Some(TerminalTaskState::Done(results)) = &span.state.terminal else {
                continue;
            };
            let Some(done) = span.range.intersection(part) else {
                continue;
            };
            known += done.count;
            let (outcome, holders) = (results.outcome(), Vec::from_iter(results.holders()));
            let files = match output {
                UpstreamOutputSelector::Stdout => Vec::new(),
                UpstreamOutputSelector::Files(_) if outcome.lacks_surplus_files() => {
                    return Err(StagePrepareError::DroppedFiles(stage.name.clone()));
                }
                UpstreamOutputSelector::Files(_) => {
                    self.list_outputs(outcome, &holders, &batch.into()).await?
                }
            };
            let result = UpstreamResult {
                outcome,
                files,
                holders,
            };
            for index in done.indexes() {
                let item = source.items.map_or(Ok(None), |items| items.get(index))?;
                let variables = task_variables(stage, index, item.as_deref()).with_params(&params);
                links.extend(source.links(&result, &variables, required)?);
            }
        }
        if known < count && !tolerates_failures_of(batch, position) {
            let path = match output {
                UpstreamOutputSelector::Stdout => "stdout".to_owned(),
                UpstreamOutputSelector::Files(path) => path.clone(),
            };
            return Err(StagePrepareError::Incomplete {
                stage: stage.name.clone(),
                path,
                known,
                count,
            });
        }
        Ok(links)
    }

    /// Queries the results of the given tasks of a stage, which must all have finished. Each span
    /// is paired with the task range that it was queried for.
    pub(super) async fn query_results(
        &self,
        batch: &LeasedTaskBatch,
        position: u16,
        stage: &StageSpec,
        tasks: &[TaskIndexRange],
    ) -> Result<Vec<(TaskIndexRange, Span)>, StagePrepareError> {
        let job = batch.lease.shard.job;
        let parts: Vec<_> = tasks
            .iter()
            .flat_map(|range| split_by_shard(stage, *range))
            .collect();
        let parts = parts.into_iter().map(|(number, part)| {
            let spans = (self.services.query_shard)((
                ShardId {
                    job,
                    stage: position,
                    number,
                },
                part,
            ));
            async move { spans.await.map(|spans| (part, spans)) }
        });
        let mut responses = stream::iter(parts).buffered(CONCURRENT_REQUESTS_MAX);
        let mut parts = Vec::new();
        let mut encoded_bytes = 0;
        while let Some(response) = responses.next().await {
            let (part, spans) = response.map_err(StagePrepareError::Query)?;
            encoded_bytes += spans.iter().map(Span::estimated_size).sum::<usize>();
            self.list_memory_limit()
                .check_results(encoded_bytes as u64)?;
            parts.push((part, spans));
        }
        let reused = match batch
            .spec
            .options
            .reused_results
            .filter(|_| !stage.options.skip.is_empty())
        {
            Some(hash) => {
                self.fetch_decoded(hash, REUSED_RESULTS_BYTES_MAX, &batch.into())
                    .await?
            }
            None => ReusedResults::new(),
        };
        let mut all = Vec::new();
        for (part, spans) in parts {
            let spans = if reused.is_empty() {
                spans
            } else {
                apply_reused_results(stage, position, part, spans, &reused)
            };
            all.extend(spans.into_iter().map(|span| (part, span)));
        }
        Ok(all)
    }

    /// Fetches the per-task inputs of a batch: the outputs of the upstream tasks that each task
    /// depends on.
    pub(super) async fn fetch_per_task_inputs(
        &self,
        stage: &PreparedStage,
        batch: &LeasedTaskBatch,
    ) -> Result<(), StagePrepareError> {
        let spec = stage.spec();
        let edges = TaskDependency::for_stage(&batch.spec, spec);
        let mut per_task: BTreeMap<u32, Result<Vec<InputFile>, InvalidInputName>> = BTreeMap::new();
        let mut consumed: BTreeMap<u32, Vec<ConsumedResults>> = BTreeMap::new();
        let mut required = RequiredInputs::default();
        for input in &spec.inputs {
            let InputSource::From {
                stage: upstream,
                output,
                name,
            } = &input.source
            else {
                continue;
            };
            let Some(edge) = edges.iter().find(|edge| edge.stage == *upstream) else {
                continue;
            };
            let input_dir = input.path.parse()?;
            let upstream_items = self.load_upstream_items(batch, *upstream).await?;
            for task in batch.tasks.iter().flat_map(|(range, _)| range.indexes()) {
                let source = UpstreamOutput {
                    stage: *upstream,
                    items: upstream_items.as_ref(),
                    output,
                    name: name.as_deref(),
                    input_dir: &input_dir,
                    workdir: input.workdir,
                };
                let entry = per_task.entry(task).or_insert_with(|| Ok(Vec::new()));
                let (tasks, consumed) =
                    (edge.upstream_tasks(task), consumed.entry(task).or_default());
                match self
                    .upstream_links(batch, source, &tasks, &mut required, consumed)
                    .await
                {
                    Ok(links) => entry
                        .iter_mut()
                        .for_each(|known| known.extend_from_slice(&links)),
                    // An invalid input file name fails only the task that needs the file, not all
                    // tasks of the lease.
                    Err(StagePrepareError::InputName(error)) => *entry = Err(error),
                    Err(error) => return Err(error),
                }
            }
        }
        if per_task.is_empty() {
            return Ok(());
        }
        self.fetch_inputs(required, &batch.into()).await?;
        stage.per_task_inputs.lock().append(&mut per_task);
        stage.per_task_consumed.lock().append(&mut consumed);
        Ok(())
    }

    /// Fetches the submitted files that only the tasks of this batch need.
    pub(super) async fn fetch_submitted_files(
        &self,
        stage: &Arc<PreparedStage>,
        batch: &LeasedTaskBatch,
    ) -> Result<(), StagePrepareError> {
        if stage.items_with_files().is_none() && stage.workspace().is_none() {
            return Ok(());
        }
        let stage = Arc::clone(stage);
        let ranges = Vec::from_iter(batch.tasks.iter().map(|(range, _)| *range));
        let required = blocking(move || {
            let mut required = RequiredBlobs::default();
            for index in ranges.into_iter().flat_map(|range| range.indexes()) {
                for hash in stage.submitted_files_of(index)? {
                    required.add(hash, &[]);
                }
            }
            Ok::<_, ReadListError>(required)
        });
        self.fetch_verified(required.await?, &batch.into()).await
    }
}

impl PreparedStage {
    /// The varying results of other tasks that are among a task's inputs.
    pub(in crate::runner) fn consumed_by(&self, task: u32) -> Option<ConsumedResults> {
        let per_task = self.per_task_consumed.lock();
        let own = per_task.get(&task).into_iter().flatten();
        own.copied().chain(self.consumed).sum()
    }

    /// The blobs of a task's item, and of its own files in the workspace.
    pub(super) fn submitted_files_of(&self, task: u32) -> Result<Vec<Hash>, ReadListError> {
        let mut files = Vec::new();
        if let Some(items) = self.items_with_files() {
            files.extend(items.get(task)?.iter().flat_map(|item| item.blobs()));
        }
        if let Some(workspace) = self.workspace() {
            files.extend(workspace.blobs_of(task)?);
        }
        Ok(files)
    }

    /// The stage's items, if its tasks use their files.
    fn items_with_files(&self) -> Option<&PagedList<TaskArrayParameter>> {
        let uses_item_files = self.spec().stdin == StdinSource::Item
            || matches!(self.inputs, StageInputFiles::PerTask { .. });
        self.items.as_ref().filter(|_| uses_item_files)
    }
}

fn captured_stdout(outcome: &Outcome) -> InputFileSource {
    match &outcome.stdout {
        CapturedOutputContent::Inline(bytes) => InputFileSource::Inline(bytes.clone()),
        CapturedOutputContent::Blob { hash, .. } => InputFileSource::Blob(*hash),
    }
}

/// Whether the batch's stage runs even if tasks of the upstream stage at `position` failed.
fn tolerates_failures_of(batch: &LeasedTaskBatch, position: u16) -> bool {
    let stage = batch.spec.stages.get(usize::from(batch.lease.shard.stage));
    stage.is_some_and(|stage| stage.options.needs_finished.contains(&position))
}

/// Splits a task range at shard boundaries, and pairs each part with its shard number.
fn split_by_shard(stage: &StageSpec, range: TaskIndexRange) -> Vec<(u32, TaskIndexRange)> {
    let shard = stage.shard_tasks.max(1);
    let numbers = range.first / shard..range.end().div_ceil(shard);
    numbers
        .filter_map(|number| Some((number, range.intersection(stage.shard_range(number))?)))
        .collect()
}
