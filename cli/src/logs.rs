//! `swarm logs`: prints the output of tasks as text, or as one JSON item for each.

use std::io::{BufWriter, Read as _, Write as _};

use schemars::JsonSchema;
use serde::Serialize;
use swarm_api::view::{InlineOrBlobOutput, JobDetail, TaskEndState};
use swarm_api::{ApiError, ErrorCode};
use swarm_client::follow::{
    FinishedTask, FollowMode, FollowOptions, TaskConsumer, WantedResults, consume_tasks,
    download_error,
};
use swarm_client::frontend::OutputStream;
use swarm_client::printing::{LogOptions, print_logs};
use swarm_client::selector::{JobOrTaskSelector, stage_at, task_name};
use swarm_client::tree::JobTree;
use swarm_client::unretrieved::UnretrievedTaskOutputs;
use swarm_client::{SwarmClient, detached_error};
use swarm_protocol::CapturedOutputContent;

use crate::args::{GlobalArgs, LogsArgs};
use crate::output::{CliOutputFormat, json_line};
use crate::stdio::{StdoutWriter, check_stdout_write};
use crate::terminal;
use crate::wait::interruptible;

/// Schema name for a list of [`TaskStdoutAndStderr`].
pub(crate) const LOGS_SCHEMA: &str = "swarm.logs/1";
/// Longer output is referenced by hash instead of inlined, because each JSON line is built in
/// memory.
const INLINE_LOG_BYTES_MAX: u64 = 16 << 20;

/// The captured output of one task.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct TaskStdoutAndStderr {
    /// The task name, as `stage` or `stage[3]`.
    task: String,
    /// The name of the task's stage.
    stage: String,
    /// The task's index within its stage.
    index: u32,
    /// The task's final state.
    state: TaskEndState,
    /// A human-readable description of the task's status.
    status: String,
    /// A description of the output that was truncated; absent if nothing was.
    #[serde(skip_serializing_if = "Option::is_none")]
    truncation: Option<String>,
    /// Standard output, unless only standard error was requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    stdout: Option<InlineOrBlobOutput>,
    /// Standard error, unless only standard output was requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    stderr: Option<InlineOrBlobOutput>,
}

/// Prints an item for each task as it arrives, so memory use does not grow with the job.
struct LogItemWriter {
    format: CliOutputFormat,
    wanted: WantedResults,
    stdout: BufWriter<StdoutWriter>,
    has_items: bool,
    unretrieved: UnretrievedTaskOutputs,
}

/// Runs `swarm logs`.
pub(super) async fn logs(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &LogsArgs,
) -> Result<(), ApiError> {
    let target = &args.target;
    let selector = JobOrTaskSelector::parse(target)?;
    let tree = JobTree::fetch(client, &selector.job).await?;
    let mode = match args.follow {
        true => FollowMode::UntilFinished { is_attached: false },
        false => FollowMode::Snapshot,
    };
    let printed = async {
        match global.output {
            CliOutputFormat::Table => print_text(client, args, &tree, &selector, mode).await,
            format => print_items(client, args, &tree, &selector, mode, format).await,
        }
    };
    if !args.follow {
        return printed.await;
    }
    let reattach = format!("run `swarm logs {target} --follow` to reattach");
    interruptible(false, printed, detached_error(target).hint(reattach)).await
}

async fn print_text(
    client: &SwarmClient,
    args: &LogsArgs,
    tree: &JobTree,
    selector: &JobOrTaskSelector,
    mode: FollowMode,
) -> Result<(), ApiError> {
    let options = LogOptions {
        wanted: wanted_results(args, [true, args.failed]),
        stderr_destination: OutputStream::Stdout,
        reports_failures: true,
        prefix: args.prefix,
        tail: args.tail,
    };
    let sink = terminal::open_output(args.raw);
    let summary = print_logs(client, tree, selector, mode, options, sink).await?;
    if summary.has_failed_tasks && !(args.follow || args.stdout || args.stderr || args.failed) {
        stderr_line!(
            "hint: run `swarm logs {} --failed` to see the standard error of failed tasks",
            args.target
        );
    }
    summary.unretrieved.ensure_none()
}

async fn print_items(
    client: &SwarmClient,
    args: &LogsArgs,
    tree: &JobTree,
    selector: &JobOrTaskSelector,
    mode: FollowMode,
    format: CliOutputFormat,
) -> Result<(), ApiError> {
    if args.prefix || args.tail.is_some() {
        let message = "--prefix and --tail apply only to text output: JSON includes each task's name and full output";
        return Err(ApiError::new(ErrorCode::Usage, message)
            .hint(format!("use `swarm logs {} -o jsonl` instead", args.target)));
    }
    let wanted = WantedResults {
        stream_bytes_max: INLINE_LOG_BYTES_MAX,
        ..wanted_results(args, [format != CliOutputFormat::Id; 2])
    };
    let writer = LogItemWriter {
        format,
        wanted: wanted.clone(),
        stdout: BufWriter::new(StdoutWriter),
        has_items: false,
        unretrieved: UnretrievedTaskOutputs::new(&client.frontend),
    };
    let options = FollowOptions {
        mode,
        live: None,
        wanted,
    };
    let mut writer = consume_tasks(client, tree, selector, &options, writer).await?;
    if format == CliOutputFormat::Json {
        let start = if writer.has_items {
            ""
        } else {
            &json_list_start()
        };
        writer.write(&format!("{start}]}}\n"))?;
        writer.flush()?;
    }
    writer.unretrieved.ensure_none()
}

/// `default_streams` apply unless `--stdout` or `--stderr` is given.
fn wanted_results(args: &LogsArgs, default_streams: [bool; 2]) -> WantedResults {
    WantedResults {
        streams: match args.stdout || args.stderr {
            true => [args.stdout, args.stderr],
            false => default_streams,
        },
        failed_only: args.failed,
        ..WantedResults::OUTPUT
    }
}

fn json_list_start() -> String {
    format!(r#"{{"schema":"{LOGS_SCHEMA}","items":["#)
}

impl TaskConsumer for LogItemWriter {
    fn on_finished(&mut self, job: &JobDetail, mut task: FinishedTask) -> Result<(), ApiError> {
        let stage = stage_at(job, task.id.stage)?;
        let name = task_name(stage, task.id.index);
        if self.format == CliOutputFormat::Id {
            return self.write(&format!("{name}\n"));
        }
        if let Some(truncation) = &task.entry.truncation {
            self.unretrieved
                .record_truncation(format!("{name}: {truncation}"));
        }
        let line = json_line(&TaskStdoutAndStderr {
            stdout: self.inline_output(&name, &mut task, OutputStream::Stdout)?,
            stderr: self.inline_output(&name, &mut task, OutputStream::Stderr)?,
            task: name,
            stage: stage.name.clone(),
            index: stage.first_index.saturating_add(task.id.index),
            state: task.state,
            status: task.entry.status.clone(),
            truncation: task.entry.truncation.clone(),
        })?;
        match (self.format, std::mem::replace(&mut self.has_items, true)) {
            (CliOutputFormat::Json, false) => self.write(&(json_list_start() + line.trim_end())),
            (CliOutputFormat::Json, true) => self.write(&format!(",{}", line.trim_end())),
            _ => self.write(&line),
        }
    }

    fn flush(&mut self) -> Result<(), ApiError> {
        check_stdout_write(self.stdout.flush())
    }
}

impl LogItemWriter {
    /// Returns a stream if it is wanted: inline, unless it is too large, released or lost.
    fn inline_output(
        &mut self,
        name: &str,
        task: &mut FinishedTask,
        stream: OutputStream,
    ) -> Result<Option<InlineOrBlobOutput>, ApiError> {
        if !self.wanted.includes(task.id.stage, stream) {
            return Ok(None);
        }
        let recorded = [&task.entry.stdout, &task.entry.stderr][stream as usize].clone();
        if task.is_released(stream) {
            self.unretrieved.record_release(name);
            return Ok(Some(recorded));
        }
        if recorded.content()?.len() > INLINE_LOG_BYTES_MAX {
            return Ok(Some(recorded));
        }
        let mut bytes = Vec::new();
        let read = task.output[stream as usize].read_to_end(&mut bytes);
        Ok(Some(
            match self
                .unretrieved
                .skip_if_lost(name, read.map_err(download_error))?
            {
                Some(_) => InlineOrBlobOutput::from_content(&CapturedOutputContent::Inline(bytes)),
                None => recorded,
            },
        ))
    }

    fn write(&mut self, text: &str) -> Result<(), ApiError> {
        check_stdout_write(self.stdout.write_all(text.as_bytes()))
    }
}
