//! `swarm logs`: prints the output of tasks in task order, unmodified unless `--prefix` or `--tail`
//! is given. With `--follow`, output is streamed from wherever the tasks run: byte by byte for one
//! task, line by line for several.
//!
//! Invariants:
//! - Every byte is printed once. Attempts of a task produce the same output, so after a lost
//!   attempt, printing resumes at the same offset.
//! - A lost output is reported, and the others are still printed.

mod items;
mod line_formatter;
mod printed_tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal, Write};
use std::ops::Range;

use futures::future::try_join_all;
use futures::{StreamExt, stream};
use swarm_api::view::{
    InlineOrBlobOutput, JobDetail, LOG_CHUNK_BYTES_MAX, LogChunkResponse, TaskEndState,
    TaskRangeListEntry,
};
use swarm_api::{ApiError, ErrorCode, JsonLinesReader, RemoteNodeClient};
use swarm_client::SwarmClient;
use swarm_client::selector::{JobOrTaskSelector, TaskSelection, stage_at, task_name};
use swarm_protocol::{CapturedOutputContent, InputSource, JobSpec, UpstreamOutputSelector};

use crate::args::{self, GlobalArgs};
use crate::generations::fetch_generations;
use crate::missing_outputs::UnretrievedTaskOutputs;
use crate::output::{CliOutputFormat, sanitize};
use crate::stdio::{StdoutWriter, check_stdout_write, write_stderr};
use crate::terminal_filter::ControlCharFilter;
use crate::wait::{WaitDisplayMode, detached_error, interruptible, wait_until_finished};
use items::INLINE_LOG_BYTES_MAX;
pub(super) use items::{LOGS_SCHEMA, TaskStdoutAndStderr};
use line_formatter::TaskOutputLineFormatter;
use printed_tasks::PrintedTasks;

/// The index of standard error among a task's output streams. Standard output is 0.
const STDERR: usize = 1;
/// Maximum number of tasks per stage to follow concurrently.
const FOLLOWED_TASKS_MAX: usize = 16;
/// Number of task ranges (consecutive tasks with the same result) whose output is prefetched
/// concurrently. Detecting that no node has an output takes 30 seconds, and many may be lost
/// together.
const PREFETCH_MAX: usize = 32;

/// Runs `swarm logs`.
pub(super) async fn logs(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &args::LogsArgs,
) -> Result<(), ApiError> {
    let target = JobOrTaskSelector::parse(&args.target)?;
    let job = client.job(&target.job).await?;
    if global.output != CliOutputFormat::Table && (args.prefix || args.tail.is_some()) {
        let message = "--prefix and --tail apply only to text output: JSON includes each task's name and full output";
        return Err(ApiError::new(ErrorCode::Usage, message)
            .hint(format!("use `swarm logs {} -o jsonl` instead", args.target)));
    }
    let mut printer = TaskLogPrinter::new(TaskOutputPrintOptions::from_args(args, global.output));
    printer.begin_items()?;
    if args.follow {
        let detached = detached_error(&args.target).hint(format!(
            "run `swarm logs {} --follow` to reattach",
            args.target
        ));
        let followed = wait_until_finished(
            client,
            &job.item.job,
            false,
            None,
            WaitDisplayMode::Follow(&mut printer, &target),
        );
        interruptible(false, followed, detached).await?;
    } else {
        printer.print_target(client, &job, &target).await?;
    }
    printer.end_items()?;
    if printer.any_failed && !(args.follow || args.stdout || args.stderr || args.failed) {
        stderr_line!(
            "hint: run `swarm logs {} --failed` to see the standard error of failed tasks",
            args.target
        );
    }
    printer.ensure_complete()
}

/// Selects which task output to print and how to format it.
#[derive(Clone, Debug, Default)]
pub(super) struct TaskOutputPrintOptions {
    /// Whether to print plain text or machine-readable items.
    format: CliOutputFormat,
    /// Print the tasks' standard output.
    pub(super) stdout: bool,
    /// Stages whose standard output is omitted because other tasks consume it.
    piped_stages: BTreeSet<u16>,
    /// Print the tasks' standard error.
    pub(super) stderr: bool,
    /// Write the tasks' standard error to this process's standard error instead of its standard
    /// output.
    pub(super) separate_stderr: bool,
    failed_only: bool,
    /// Report the status of failed tasks on standard error.
    report_failures: bool,
    prefix: bool,
    tail: Option<usize>,
    /// Pass control characters through, even to a terminal.
    raw: bool,
}

impl TaskOutputPrintOptions {
    fn from_args(args: &args::LogsArgs, format: CliOutputFormat) -> Self {
        let use_default_streams = !args.stdout && !args.stderr && format != CliOutputFormat::Id;
        Self {
            format,
            stdout: args.stdout || use_default_streams,
            piped_stages: BTreeSet::new(),
            stderr: args.stderr
                || (use_default_streams && (args.failed || format != CliOutputFormat::Table)),
            separate_stderr: false,
            failed_only: args.failed,
            report_failures: true,
            prefix: args.prefix,
            tail: args.tail,
            raw: args.raw,
        }
    }

    /// Options that print only standard output.
    pub(super) fn stdout_only() -> Self {
        Self {
            stdout: true,
            ..Self::default()
        }
    }

    /// Options that forward both output streams, as if the tasks had run locally.
    pub(super) fn passthrough() -> Self {
        Self {
            stdout: true,
            stderr: true,
            separate_stderr: true,
            ..Self::default()
        }
    }

    /// Omits standard output that other tasks consume, as a shell pipeline does.
    pub(super) fn without_piped_stdout(self, spec: &JobSpec) -> Self {
        let inputs = spec.stages.iter().flat_map(|stage| &stage.inputs);
        let piped = inputs.filter_map(|input| match &input.source {
            InputSource::From {
                stage,
                output: UpstreamOutputSelector::Stdout,
                ..
            } => Some(*stage),
            _ => None,
        });
        Self {
            piped_stages: piped.collect(),
            ..self
        }
    }

    /// Returns whether the given output stream of a stage is printed.
    fn includes(&self, stage: u16, output: usize) -> bool {
        if output == STDERR {
            self.stderr
        } else {
            self.stdout && !self.piped_stages.contains(&stage)
        }
    }

    /// Returns whether output can be streamed from running tasks. `--tail` and `--failed` need the
    /// task to finish first.
    const fn is_live(&self) -> bool {
        self.tail.is_none() && !self.failed_only && matches!(self.format, CliOutputFormat::Table)
    }

    /// Returns a line formatter for the task if `--prefix` or `--tail` needs one.
    fn line_formatter(&self, task: &str) -> Option<TaskOutputLineFormatter> {
        (self.prefix || self.tail.is_some())
            .then(|| TaskOutputLineFormatter::new(self.prefix, self.tail, task))
    }
}

/// Prints task output, tracking progress so that nothing is printed twice.
pub(super) struct TaskLogPrinter {
    options: TaskOutputPrintOptions,
    out: io::BufWriter<StdoutWriter>,
    /// Control-character filters for standard output and standard error, if they are terminals.
    filters: [Option<ControlCharFilter>; 2],
    /// The tasks already printed, by job id.
    printed: BTreeMap<String, PrintedTasks>,
    /// For each running task, the bytes of standard output and standard error already printed.
    live_offsets: BTreeMap<(u16, u32), [u64; 2]>,
    /// For each running task, the node it was last seen running on.
    live_nodes: BTreeMap<(u16, u32), String>,
    any_failed: bool,
    /// Whether a JSON item has been printed, so that the next one needs a comma.
    any_item: bool,
    lost: UnretrievedTaskOutputs,
    /// The truncation notice of the first printed task whose output or files were truncated.
    first_truncated: Option<String>,
}

/// A range of tasks with the same result, the subranges of it that remain to be printed, and the
/// results of prefetching its standard output and standard error.
type PrefetchedRun = (
    TaskRangeListEntry,
    Vec<Range<u32>>,
    [Result<(), ApiError>; 2],
);

impl TaskLogPrinter {
    pub(super) fn new(options: TaskOutputPrintOptions) -> Self {
        let terminals = [io::stdout().is_terminal(), io::stderr().is_terminal()];
        let filters =
            terminals.map(|terminal| (terminal && !options.raw).then(ControlCharFilter::default));
        let out = io::BufWriter::new(StdoutWriter);
        let (printed, live_offsets, live_nodes, lost) = Default::default();
        Self {
            options,
            out,
            filters,
            printed,
            live_offsets,
            live_nodes,
            any_failed: false,
            any_item: false,
            lost,
            first_truncated: None,
        }
    }

    /// Fails if any output was lost or truncated.
    pub(super) fn ensure_complete(&self) -> Result<(), ApiError> {
        self.lost.ensure_none()?;
        let Some(truncated) = &self.first_truncated else {
            return Ok(());
        };
        let hint =
            "write long output to a file, and pack large numbers of files or links into an archive";
        Err(ApiError::new(
            ErrorCode::Failed,
            format!("the result is incomplete: {truncated}"),
        )
        .hint(hint))
    }

    /// Prints the finished tasks of a selection, in task order.
    pub(super) async fn print(
        &mut self,
        client: &SwarmClient,
        job: &JobDetail,
        selection: &TaskSelection,
    ) -> Result<(), ApiError> {
        let printed = self.printed.entry(job.item.job.clone()).or_default();
        let from = printed.first_unprinted(selection);
        let mut runs = client
            .tasks(&job.item.job, Some(selection.stage), from)
            .await?;
        loop {
            let printed = self.printed.entry(job.item.job.clone()).or_default();
            let next = next_runs(&mut runs, printed, selection, self.options.failed_only).await?;
            if next.is_empty() {
                return Ok(());
            }
            let is_text = self.options.format == CliOutputFormat::Table;
            let wanted = [self.options.stdout, self.options.stderr];
            let len_max = if is_text {
                u64::MAX
            } else {
                INLINE_LOG_BYTES_MAX
            };
            let ready = next
                .into_iter()
                .map(|(run, tasks)| prefetch_output(client, wanted, len_max, run, tasks));
            let mut ready = stream::iter(ready).buffered(PREFETCH_MAX);
            while let Some((run, tasks, prefetched)) = ready.next().await {
                for tasks in tasks {
                    match is_text {
                        true => {
                            self.print_run(client, job, &run, tasks, &prefetched)
                                .await?
                        }
                        false => {
                            self.print_items(client, job, &run, tasks, &prefetched)
                                .await?
                        }
                    }
                }
            }
        }
    }

    async fn print_target(
        &mut self,
        client: &SwarmClient,
        job: &JobDetail,
        target: &JobOrTaskSelector,
    ) -> Result<(), ApiError> {
        for job in &fetch_generations(client, job, target).await? {
            for selection in &target.select(job)? {
                self.print(client, job, selection).await?;
            }
        }
        Ok(())
    }

    /// Prints all finished tasks of a job that have not been printed yet, in task order.
    pub(super) async fn print_all(
        &mut self,
        client: &SwarmClient,
        job: &JobDetail,
    ) -> Result<(), ApiError> {
        self.print_target(client, job, &JobOrTaskSelector::parse(&job.item.job)?)
            .await?;
        self.flush()
    }

    /// Prints the tasks that finished since the last call, stage by stage.
    pub(super) async fn print_newly_finished(
        &mut self,
        client: &SwarmClient,
        job: &JobDetail,
        selections: &[TaskSelection],
    ) -> Result<(), ApiError> {
        for selection in selections {
            let stage = stage_at(job, selection.stage)?;
            let finished = stage.done + stage.failed + stage.cancelled;
            if self
                .printed
                .get(&job.item.job)
                .is_none_or(|printed| printed.count(selection.stage) < finished)
            {
                self.print(client, job, selection).await?;
            }
        }
        self.flush()
    }

    async fn print_run(
        &mut self,
        client: &SwarmClient,
        job: &JobDetail,
        run: &TaskRangeListEntry,
        tasks: Range<u32>,
        prefetched: &[Result<(), ApiError>; 2],
    ) -> Result<(), ApiError> {
        let stage = stage_at(job, run.stage)?;
        let names = match tasks.len() {
            1 => task_name(stage, tasks.start),
            several => format!("{} and {} more", task_name(stage, tasks.start), several - 1),
        };
        for task in tasks {
            let name = task_name(stage, task);
            let seen = self
                .live_offsets
                .remove(&(run.stage, task))
                .unwrap_or_default();
            for (output, prefetched) in prefetched.iter().enumerate() {
                if !self.options.includes(run.stage, output) {
                    continue;
                }
                if is_released(run, [&run.stdout, &run.stderr][output]) {
                    self.lost.record_release(&name);
                    continue;
                }
                let printed = match prefetched {
                    Ok(()) => {
                        self.print_remainder(client, &name, run, output, seen[output])
                            .await
                    }
                    Err(error) => Err(error.clone()),
                };
                if printed.is_err() {
                    self.flush()?; // so that the error follows the task's output
                }
                self.lost.skip_if_lost(&name, printed)?;
            }
            if let Some(truncation) = &run.truncation {
                let note = format!("{}: {}", sanitize(&name), sanitize(truncation));
                self.print_notice(&note)?;
                self.first_truncated.get_or_insert(note);
            }
        }
        if self.options.report_failures && run.state == Some(TaskEndState::Failed) {
            self.any_failed = true;
            self.print_notice(&format!("{}: {}", sanitize(&names), sanitize(&run.status)))?;
        }
        Ok(())
    }

    /// Prints new output from running tasks. Returns whether there was any.
    pub(super) async fn print_live(
        &mut self,
        client: &SwarmClient,
        job: &JobDetail,
        selections: &[TaskSelection],
    ) -> Result<bool, ApiError> {
        let mut any = false;
        if self.options.is_live() {
            let is_single_task = matches!(selections, [only] if only.tasks.len() == 1);
            for selection in selections {
                any |= self
                    .print_log_chunks(client, job, selection, is_single_task)
                    .await?;
            }
            self.flush()?;
        }
        Ok(any)
    }

    async fn print_log_chunks(
        &mut self,
        client: &SwarmClient,
        job: &JobDetail,
        selection: &TaskSelection,
        is_single_task: bool,
    ) -> Result<bool, ApiError> {
        let id = &job.item.job;
        let stage = stage_at(job, selection.stage)?;
        let tasks = if is_single_task {
            vec![selection.tasks.start]
        } else {
            self.running_tasks(client, id, selection).await?
        };
        let requests = tasks
            .into_iter()
            .filter(|task| !self.is_printed(id, selection.stage, *task))
            .map(|task| {
                let [stdout, stderr] = self
                    .live_offsets
                    .get(&(selection.stage, task))
                    .copied()
                    .unwrap_or_default();
                async move {
                    Ok::<_, ApiError>((
                        task,
                        client
                            .log_chunk(id, selection.stage, task, stdout, stderr)
                            .await?,
                    ))
                }
            });
        let mut any = false;
        for (
            task,
            LogChunkResponse {
                node,
                stdout,
                stderr,
                ..
            },
        ) in try_join_all(requests.collect::<Vec<_>>()).await?
        {
            let name = task_name(stage, task);
            if self.detect_restart((selection.stage, task), node) {
                self.print_notice(&format!("{}: restarted on another node", sanitize(&name)))?;
                continue;
            }
            for (output, bytes) in [stdout, stderr].iter().enumerate() {
                let CapturedOutputContent::Inline(bytes) = bytes.content()? else {
                    continue;
                };
                let mut lines = self.options.line_formatter(&name);
                let ready = if is_single_task && lines.is_none() {
                    &bytes[..]
                } else {
                    complete_lines(&bytes)
                };
                if self.options.includes(selection.stage, output) && !ready.is_empty() {
                    self.write_chunk(lines.as_mut(), ready, output)?;
                    self.finish_lines(lines, output)?;
                    self.live_offsets
                        .entry((selection.stage, task))
                        .or_default()[output] += ready.len() as u64;
                    any = true;
                }
            }
        }
        Ok(any)
    }

    /// Returns whether a task has restarted on another node. If so, resets its offsets so that its
    /// output is printed from the start.
    fn detect_restart(&mut self, task: (u16, u32), node: Option<String>) -> bool {
        let Some(node) = node else { return false };
        let before = self.live_nodes.insert(task, node.clone());
        let restarted =
            before.is_some_and(|before| before != node) && self.live_offsets.contains_key(&task);
        if restarted {
            self.live_offsets.remove(&task);
        }
        restarted
    }

    async fn running_tasks(
        &self,
        client: &SwarmClient,
        id: &str,
        selection: &TaskSelection,
    ) -> Result<Vec<u32>, ApiError> {
        let from = self
            .printed
            .get(id)
            .map_or(selection.tasks.start, |printed| {
                printed.first_unprinted(selection)
            });
        if from >= selection.tasks.end {
            return Ok(Vec::new());
        }
        let running = client.running(id, selection.stage, from).await?;
        let mut tasks: Vec<u32> = running.items.iter().map(|item| item.task).collect();
        tasks.retain(|task| {
            selection.tasks.contains(task) && !self.is_printed(id, selection.stage, *task)
        });
        tasks.dedup();
        tasks.truncate(FOLLOWED_TASKS_MAX);
        Ok(tasks)
    }

    fn is_printed(&self, id: &str, stage: u16, task: u32) -> bool {
        self.printed
            .get(id)
            .is_some_and(|printed| printed.contains(stage, task))
    }

    /// Flushes task output, then prints a notice on standard error.
    fn print_notice(&mut self, text: &str) -> Result<(), ApiError> {
        self.flush()?;
        stderr_line!("{text}");
        Ok(())
    }

    /// Prints the part of a finished task's output that was not already streamed.
    async fn print_remainder(
        &mut self,
        client: &SwarmClient,
        task: &str,
        run: &TaskRangeListEntry,
        output: usize,
        seen: u64,
    ) -> Result<(), ApiError> {
        let content = [&run.stdout, &run.stderr][output].content()?;
        let mut lines = self.options.line_formatter(task);
        let mut skip = seen;
        if content.len() < seen {
            self.print_notice(&format!(
                "{}: the task was rerun and printed less than is shown above",
                sanitize(task)
            ))?;
        }
        match content {
            CapturedOutputContent::Inline(bytes) => {
                self.write_chunk(lines.as_mut(), skip_bytes(&bytes, &mut skip), output)?
            }
            CapturedOutputContent::Blob { hash, .. } => {
                let mut blob = client.blob(hash, &run.holders).await?;
                while let Some(chunk) = blob.next().await? {
                    self.write_chunk(lines.as_mut(), skip_bytes(&chunk, &mut skip), output)?;
                }
            }
        }
        self.finish_lines(lines, output)
    }

    fn write_chunk(
        &mut self,
        lines: Option<&mut TaskOutputLineFormatter>,
        chunk: &[u8],
        output: usize,
    ) -> Result<(), ApiError> {
        match lines {
            Some(lines) => self.write(&lines.feed(chunk), output),
            None => self.write(chunk, output),
        }
    }

    /// Prints an unterminated last line and any lines buffered for `--tail`.
    fn finish_lines(
        &mut self,
        lines: Option<TaskOutputLineFormatter>,
        output: usize,
    ) -> Result<(), ApiError> {
        lines.map_or(Ok(()), |lines| self.write(&lines.finish(), output))
    }

    fn write(&mut self, bytes: &[u8], output: usize) -> Result<(), ApiError> {
        let to_stderr = output == STDERR && self.options.separate_stderr;
        let shown = self.filters[usize::from(to_stderr)]
            .as_mut()
            .map(|screen| screen.feed(bytes));
        let bytes = shown.as_deref().map_or(bytes, str::as_bytes);
        if to_stderr {
            write_stderr(bytes);
            return Ok(());
        }
        check_stdout_write(self.out.write_all(bytes))
    }

    pub(super) fn flush(&mut self) -> Result<(), ApiError> {
        check_stdout_write(self.out.flush())
    }
}

/// Reads up to [`PREFETCH_MAX`] ranges of finished tasks from `runs`. Returns each with its
/// subranges that had not been printed yet, and marks those as printed.
async fn next_runs(
    runs: &mut JsonLinesReader<TaskRangeListEntry>,
    printed: &mut PrintedTasks,
    selection: &TaskSelection,
    failed_only: bool,
) -> Result<Vec<(TaskRangeListEntry, Vec<Range<u32>>)>, ApiError> {
    let mut next = Vec::new();
    while next.len() < PREFETCH_MAX
        && let Some(run) = runs.next().await?
        && run.first < selection.tasks.end
    {
        let new = if run.state.is_some() {
            printed.insert(selection.stage, selection.intersect(&run))
        } else {
            Vec::new()
        };
        if !new.is_empty() && (run.state == Some(TaskEndState::Failed) || !failed_only) {
            next.push((run, new));
        }
    }
    Ok(next)
}

/// Asks the node to fetch the blobs that hold a task range's standard output and standard error, as
/// selected by `wanted`, skipping any longer than `len_max`.
async fn prefetch_output(
    client: &SwarmClient,
    wanted: [bool; 2],
    len_max: u64,
    run: TaskRangeListEntry,
    tasks: Vec<Range<u32>>,
) -> PrefetchedRun {
    let hold = async |wanted: bool, bytes: &InlineOrBlobOutput| match bytes.content() {
        Ok(CapturedOutputContent::Blob { hash, len })
            if wanted && len <= len_max && !is_released(&run, bytes) =>
        {
            client.fetch_blob(hash, &run.holders).await
        }
        other => other.map(drop),
    };
    let (stdout, stderr) =
        futures::join!(hold(wanted[0], &run.stdout), hold(wanted[1], &run.stderr));
    (run, tasks, [stdout, stderr])
}

/// Whether one of a task's output streams is a blob that the swarm has released.
fn is_released(run: &TaskRangeListEntry, output: &InlineOrBlobOutput) -> bool {
    matches!(output.content(), Ok(CapturedOutputContent::Blob { hash, .. }) if run.released.contains(&hash.to_hex()))
}

/// Drops up to `skip` leading bytes of a chunk, and decrements `skip` by the number dropped.
fn skip_bytes<'a>(chunk: &'a [u8], skip: &mut u64) -> &'a [u8] {
    let skipped = usize::try_from(*skip)
        .unwrap_or(usize::MAX)
        .min(chunk.len());
    *skip -= skipped as u64;
    &chunk[skipped..]
}

/// Returns the complete lines in `bytes`. A maximum-size chunk without a newline is returned whole,
/// because its line may never end.
fn complete_lines(bytes: &[u8]) -> &[u8] {
    let end = bytes
        .iter()
        .rposition(|byte| *byte == b'\n')
        .map_or(0, |last| last + 1);
    if end == 0 && bytes.len() >= LOG_CHUNK_BYTES_MAX {
        bytes
    } else {
        &bytes[..end]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streamed_output_is_not_printed_again() {
        let mut skip = 5;
        assert_eq!(
            [
                skip_bytes(b"abc", &mut skip),
                skip_bytes(b"defg", &mut skip),
                skip_bytes(b"h", &mut skip)
            ],
            [&b""[..], b"fg", b"h"]
        );
        assert_eq!(
            [complete_lines(b"a\nb\nc"), complete_lines(b"abc")],
            [&b"a\nb\n"[..], b""]
        );
        let endless = vec![b'x'; LOG_CHUNK_BYTES_MAX];
        assert_eq!(complete_lines(&endless).len(), LOG_CHUNK_BYTES_MAX);
    }
}
