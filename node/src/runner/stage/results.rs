//! Sizes the batches of a prepared stage, and turns the result or the error of a task into its
//! outcome.
//!
//! Invariant: a failure caused by this node's disk being full or broken does not count against the
//! task.

use std::io::{self, Read};
use std::sync::atomic::Ordering;
use std::time::Duration;

use swarm_api::format_error_chain;
use swarm_executor::InPlaceStartError;
use swarm_executor::{CaptureFileRegion, FinishedTask, TaskResult, WorkspaceError};
use swarm_jobfile::{render_output_path, selects_output, task_variables};
use swarm_protocol::output_packs::PACKS_PROTOCOL_VERSION;
use swarm_protocol::{
    AttemptStatus, CapturedOutputContent, INLINE_BYTES_MAX, InputSource, Outcome,
    UpstreamOutputSelector, encode_discarded_files, format_size,
};
use swarm_store::{BlobStore, OutOfSpace, is_disk_full};

use super::spawn_error::SpawnError;
use super::{
    PreparedStage, StageExecutable, TaskFiles, expansion, report_disk_errors, working_directory,
};
use crate::blobs::ReadListError;
use crate::runner::inputs::TaskInputSetupError;
use crate::runner::outputs::{
    self, CancellableReader, CollectionLimits, OutputStorageError, format_names,
};
use crate::runner::space::{shortage_behind, wait_for_room};
use crate::runner::tasks::DequeuedTask;

/// Target total run time of the tasks in one wasm host request: a few hundred times the request's
/// overhead.
const BATCH_TARGET_NS: u64 = 4_000_000;
/// Limit on the tasks in one wasm host request.
const BATCH_TASKS_MAX: usize = 256;
/// Size of the test write after a task failure, which detects whether the disk was the cause.
const PROBE_BYTES: usize = 64 * 1024;

impl SpawnError {
    /// Whether the task's definition is at fault, so that it would fail the same way on every node.
    const fn is_invalid_task(&self) -> bool {
        matches!(
            self,
            Self::Render(_)
                | Self::List(ReadListError::Decode(_))
                | Self::Argument { .. }
                | Self::Variable { .. }
                | Self::InputName(_)
                | Self::InPlaceStart(InPlaceStartError::AlreadyStarted)
                | Self::OutputName(_)
                | Self::Workspace(WorkspaceError::Invalid(_) | WorkspaceError::LengthMismatch(_))
                | Self::Input(TaskInputSetupError::Path(_) | TaskInputSetupError::Duplicate(_))
        )
    }
}

impl PreparedStage {
    /// How many tasks to send to a wasm host in one request: as many as should take a few
    /// milliseconds in total.
    pub(in crate::runner) fn batch_size(&self) -> usize {
        if matches!(self.executable, StageExecutable::Process(_)) {
            // Starting a process, or suspending a persistent one, costs more than batching could
            // save.
            return 1;
        }
        match self.task_duration_ns.load(Ordering::Relaxed) {
            0 => 1,
            duration_ns => usize::try_from(BATCH_TARGET_NS / duration_ns)
                .unwrap_or(usize::MAX)
                .clamp(1, BATCH_TASKS_MAX),
        }
    }

    /// Updates the estimated task duration with a new sample.
    pub(in crate::runner) fn record_task_duration(&self, duration: Duration) {
        let duration = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let estimate = self.task_duration_ns.load(Ordering::Relaxed);
        // The estimate rises immediately but decays gradually.
        self.task_duration_ns
            .store(duration.max(estimate / 4 * 3).max(1), Ordering::Relaxed);
    }

    /// Drops the per-task inputs of a task that will not be rerun.
    pub(in crate::runner) fn remove_task_inputs(&self, task: &DequeuedTask) {
        self.per_task_inputs.lock().remove(&task.index);
        self.per_task_consumed.lock().remove(&task.index);
    }

    /// Waits a limited time for free disk space. Returns whether space is available and the task
    /// was not stopped.
    pub(in crate::runner) fn wait_for_disk_space(&self, is_stopped: impl Fn() -> bool) -> bool {
        wait_for_room(&self.blobs, PROBE_BYTES as u64, &is_stopped).is_ok() && !is_stopped()
    }

    /// Stores a finished task's results through `blobs`, which guards them, and builds its outcome.
    pub(in crate::runner) fn collect_outcome(
        &self,
        index: u32,
        result: TaskResult,
        files: TaskFiles,
        blobs: &BlobStore,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Outcome {
        let usage = result.usage.map(Box::new);
        let outcome = self
            .try_collect_outcome(index, result, files, blobs, is_cancelled)
            .unwrap_or_else(|error| {
                let status = self.status_for_error(&error);
                Outcome::without_output(match is_cancelled() {
                    true => AttemptStatus::Cancelled,
                    false => status,
                })
            });
        Outcome { usage, ..outcome }
    }

    /// Maps an error to the attempt's status. After a disk failure the attempt is cancelled: the
    /// node is about to stop, and the task runs elsewhere or after the restart.
    pub(in crate::runner) fn status_for_error(&self, error: &SpawnError) -> AttemptStatus {
        report_disk_errors(&self.blobs, error);
        let is_short_of_space =
            shortage_behind(error).is_some_and(|it| !matches!(it, OutOfSpace::Capacity { .. }));
        match error {
            _ if self.blobs.has_failed() => AttemptStatus::Cancelled,
            // A full disk is not the task's fault, and another node may have free space.
            _ if is_short_of_space => AttemptStatus::Lost,
            // Report an invalid task as failed, not as rejected by this node: a rejected task would
            // be retried on every node, and each of them would then avoid the stage's other tasks.
            error if error.is_invalid_task() => {
                AttemptStatus::InvalidTask(format_error_chain(error))
            }
            error => AttemptStatus::Rejected(format_error_chain(error)),
        }
    }

    /// Probes the disk with a test write, and returns the attempt's status if a full or broken disk
    /// may have caused its failure.
    fn disk_failure_status(&self) -> Option<AttemptStatus> {
        let probe =
            || io::Write::write_all(&mut tempfile::tempfile_in(&self.in_dir)?, &[0; PROBE_BYTES]);
        if !self.blobs.disk_has_space(PROBE_BYTES as u64) {
            return Some(AttemptStatus::Lost);
        }
        match probe() {
            Err(error) if is_disk_full(&error) => return Some(AttemptStatus::Lost),
            Err(error) => self
                .blobs
                .report_io_error("write below", &self.in_dir, &error),
            Ok(()) => {}
        }
        self.blobs.has_failed().then_some(AttemptStatus::Cancelled)
    }

    fn try_collect_outcome(
        &self,
        index: u32,
        result: TaskResult,
        mut files: TaskFiles,
        blobs: &BlobStore,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Outcome, SpawnError> {
        let spec = self.spec();
        let FinishedTask {
            mut status,
            captured: summaries,
        } = result.finished;
        if let AttemptStatus::Exited(code) = status
            && spec.options.ok_exits.contains(&code)
        {
            status = AttemptStatus::Accepted(code);
        }
        if status.is_success() && summaries[0].is_truncated {
            status = self.truncation_status().unwrap_or(status);
        }
        // The failure may have been caused by a full disk, so probe it while the outputs still
        // exist. Skip this for a task that exceeded its output limit: it filled the disk itself,
        // and would do so on the next node too.
        if !status.is_success()
            && !matches!(status, AttemptStatus::OutputTooLarge(_))
            && let Some(status) = self.disk_failure_status()
        {
            return Ok(Outcome::without_output(status));
        }
        // A persistent worker that reports a task as failed has still finished it, so the task's
        // outputs are complete.
        let is_finished = status.is_success()
            || (self.worker_key().is_some() && matches!(status, AttemptStatus::Exited(_)));
        if !status.is_success() {
            files
                .outputs
                .iter_mut()
                .for_each(|output| output.required = false);
        }
        let mut notes = match files
            .out_dir
            .as_ref()
            .filter(|_| is_finished && spec.has_working_directory())
        {
            Some(dir) => working_directory::finish(dir.path(), &files.added_inputs)
                .map_err(SpawnError::FileTransfer)?,
            None => String::new(),
        };
        let mut collection = match files.out_dir.filter(|_| is_finished) {
            Some(dir) => {
                let limits = CollectionLimits {
                    bytes_max: spec.limits.outputs_bytes_max,
                    file_list: self.file_list_limit,
                    obstacle_to_packing: &|| self.obstacle_to_packing(),
                };
                let collection = outputs::collect(
                    dir.path(),
                    &files.outputs,
                    &files.added_inputs,
                    &limits,
                    blobs,
                    is_cancelled,
                )?;
                match collection {
                    Ok(collected) if spec.has_inline_results() => {
                        collected.with_inline_result(dir.path())?
                    }
                    other => other,
                }
            }
            None => Ok(Default::default()),
        };
        if let Ok(collected) = &collection
            && spec.options.dynamic
            && let Err(limit) = expansion::check_task(&collected.files, &self.blobs)
                .map_err(OutputStorageError::Store)?
        {
            collection = Err(AttemptStatus::OutputTooLarge(limit.to_string()));
        }
        if let Ok(collected) = &collection
            && status.is_success()
            && let Some(status) = self.omission_status(index, &collected.omitted)?
        {
            collection = Err(status);
        }
        let (mut status, collected) = match collection {
            Ok(collected) => (status, collected),
            Err(status) => (status, Default::default()),
        };
        let skipped = collected.skipped();
        let outputs_omitted = u32::try_from(skipped.len()).unwrap_or(u32::MAX);
        notes += &skipped_files_note(skipped);
        let mut inline_result = collected.inline_result;
        match &mut status {
            _ if result.discarded_files.is_empty() => {}
            AttemptStatus::InvalidOutput(reason) => {
                let names = format_names(result.discarded_files);
                *reason += &format!("; the command left {names} outside /out");
            }
            // An arbiter refuses this field from a volunteer.
            status if status.is_success() && !self.spec.options.volunteers => {
                inline_result = encode_discarded_files(result.discarded_files);
            }
            _ => {}
        }
        let [stdout, stderr] = result.output;
        let stdout = self.store_captured(stdout, "", blobs, is_cancelled)?;
        let stderr = self.store_captured(stderr, &notes, blobs, is_cancelled)?;
        let changes = result
            .changes
            .map(|archive| self.store_content(archive.total_len(), archive, blobs, is_cancelled))
            .transpose()?;
        let truncated = summaries.map(|summary| summary.is_truncated);
        Ok(Outcome {
            stdout,
            stderr,
            outputs: collected.files,
            truncated,
            outputs_omitted,
            changes: changes.map(Box::new),
            inline_result: inline_result
                .map(CapturedOutputContent::Inline)
                .map(Box::new),
            ..Outcome::without_output(status)
        })
    }

    /// The status of a task whose standard output was truncated, unless the job has asked for that
    /// and no other task reads it.
    fn truncation_status(&self) -> Option<AttemptStatus> {
        let limits = &self.spec().limits;
        let limit = format_size(limits.stdout_bytes_max);
        let is_piped = self.spec.is_stdout_read(self.position);
        let reason = match (limits.truncates_stdout(), is_piped) {
            (true, false) => return None,
            (true, true) => {
                format!("stdout exceeded limits.stdout = \"{limit}\" and is read by another task")
            }
            (false, true) => format!("stdout exceeded the limit of {limit}; write it to a file"),
            (false, false) => format!(
                "stdout exceeded the limit of {limit}; write it to a file, or set a lower \
                 limits.stdout to truncate it"
            ),
        };
        Some(AttemptStatus::OutputTooLarge(reason))
    }

    /// The status of a task if another would get its outputs without one of the `omitted` files.
    fn omission_status(
        &self,
        index: u32,
        omitted: &[String],
    ) -> Result<Option<AttemptStatus>, SpawnError> {
        if omitted.is_empty() {
            return Ok(None);
        }
        let item = self.item(index)?;
        let variables =
            task_variables(self.spec(), index, item.as_deref()).with_params(&self.params);
        // A template that does not render fails the task that reads it.
        let selectors = Vec::from_iter(self.outputs_read_by_others().filter_map(|it| match it {
            UpstreamOutputSelector::Files(path) => render_output_path(path, &variables).ok(),
            UpstreamOutputSelector::Stdout => None,
        }));
        let is_read = |path: &&String| selectors.iter().any(|it| selects_output(it, path));
        let missed = Vec::from_iter(omitted.iter().filter(is_read).cloned());
        Ok((!missed.is_empty()).then(|| {
            AttemptStatus::InvalidOutput(format!(
                "another task would miss {}, since only regular files with portable names are \
                 kept; put links and such names into an archive, or leave them out of `outputs`",
                format_names(missed)
            ))
        }))
    }

    /// What the inputs of other stages take from this stage's tasks.
    fn outputs_read_by_others(&self) -> impl Iterator<Item = &UpstreamOutputSelector> {
        let inputs = self.spec.stages.iter().flat_map(|stage| &stage.inputs);
        inputs.filter_map(|input| match &input.source {
            InputSource::From { stage, output, .. } if *stage == self.position => Some(output),
            _ => None,
        })
    }

    /// See [`CollectionLimits::obstacle_to_packing`].
    fn obstacle_to_packing(&self) -> Option<String> {
        if self.spec.options.volunteers {
            return Some("in a job that allows volunteers".to_owned());
        }
        let name = (self.find_outdated_node)(PACKS_PROTOCOL_VERSION)?;
        Some(format!("until the node `{name}` is upgraded or removed"))
    }

    /// Stores a task's captured stdout or stderr, inline or as a blob, with `note` appended.
    fn store_captured(
        &self,
        mut captured: CaptureFileRegion,
        note: &str,
        blobs: &BlobStore,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<CapturedOutputContent, SpawnError> {
        // The wasm host is not trusted to enforce the limit.
        captured.len = captured.len.min(self.spec().limits.stdout_bytes_max);
        let len = captured.len + note.len() as u64;
        self.store_content(len, captured.chain(note.as_bytes()), blobs, is_cancelled)
    }

    /// Stores `len` bytes, inline or as a blob.
    fn store_content(
        &self,
        len: u64,
        mut content: impl Read,
        blobs: &BlobStore,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<CapturedOutputContent, SpawnError> {
        if len > INLINE_BYTES_MAX as u64 {
            let reader = CancellableReader {
                source: content,
                is_cancelled,
            };
            let (hash, len) = wait_for_room(blobs, len, is_cancelled)
                .and_then(|()| blobs.put_from(reader, &self.in_dir))
                .map_err(SpawnError::StoreCapturedOutput)?;
            return Ok(CapturedOutputContent::Blob { hash, len });
        }
        let mut bytes = Vec::new();
        if len > 0 {
            content
                .read_to_end(&mut bytes)
                .map_err(SpawnError::FileTransfer)?;
        }
        Ok(CapturedOutputContent::Inline(bytes))
    }
}

/// A line for the task's standard error that names these files; empty if there is none.
fn skipped_files_note(paths: Vec<String>) -> String {
    match paths.is_empty() {
        true => String::new(),
        false => format!("swarm: skipped output files: {}\n", format_names(paths)),
    }
}
