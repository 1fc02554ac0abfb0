//! Prints the recorded output of any job's tasks, and optionally that of running ones.
//!
//! Invariant: a lost output is reported, and the others are still printed.

use swarm_api::ApiError;
use swarm_api::display::sanitize;
use swarm_api::view::{JobDetail, TaskEndState};
use swarm_protocol::{InputSource, JobSpec, UpstreamOutputSelector};

use super::{LineFormatter, OutputDefect, StreamFormatters, TaskOutputPrinter};
use crate::SwarmClient;
use crate::error::output_error;
use crate::follow::{
    FinishedTask, FollowMode, FollowOptions, LiveOptions, LiveOutput, TaskConsumer, TaskId,
    WantedResults, consume_tasks, download_error,
};
use crate::frontend::{Notice, NoticeLevel, OutputSink, OutputStream};
use crate::selector::{JobOrTaskSelector, stage_at, task_name};
use crate::tree::JobTree;
use crate::unretrieved::UnretrievedTaskOutputs;

/// Which output to print, and how.
#[derive(Clone, Debug)]
pub struct LogOptions {
    pub wanted: WantedResults,
    /// Where the tasks' standard error goes.
    pub stderr_destination: OutputStream,
    /// Whether the status of each failed task is reported.
    pub reports_failures: bool,
    /// Whether each line starts with the task's name.
    pub prefix: bool,
    /// Print only this many last lines of each stream.
    pub tail: Option<usize>,
}

/// What [`print_logs`] has seen.
pub struct LogSummary {
    pub has_failed_tasks: bool,
    pub unretrieved: UnretrievedTaskOutputs,
}

struct LogPrinter {
    options: LogOptions,
    printer: TaskOutputPrinter,
    summary: LogSummary,
    /// Consecutive failed tasks with the same status, which share one message.
    failures: Option<FailureRun>,
}

struct FailureRun {
    first_name: String,
    count: u64,
    status: String,
}

impl LogOptions {
    /// Options that forward both streams, as if the tasks had run locally.
    pub const PASSTHROUGH: Self = Self {
        wanted: WantedResults::OUTPUT,
        stderr_destination: OutputStream::Stderr,
        reports_failures: false,
        prefix: false,
        tail: None,
    };

    /// Omits standard output that other tasks consume, as a shell pipeline does.
    #[must_use]
    pub fn without_piped_stdout(mut self, spec: &JobSpec) -> Self {
        let inputs = spec.stages.iter().flat_map(|stage| &stage.inputs);
        let piped = inputs.filter_map(|input| match &input.source {
            InputSource::From {
                stage,
                output: UpstreamOutputSelector::Stdout,
                ..
            } => Some(*stage),
            _ => None,
        });
        self.wanted.piped_stages = piped.collect();
        self
    }
}

/// Prints the output of the selected tasks to `sink`. Unless `mode` is a snapshot, running tasks are
/// streamed: byte by byte if nothing else can get in between, otherwise line by line.
///
/// # Errors
///
/// As for [`consume_tasks`], and if the output cannot be written. Output that is lost or truncated
/// is only recorded in the summary.
pub async fn print_logs(
    client: &SwarmClient,
    tree: &JobTree,
    selector: &JobOrTaskSelector,
    mode: FollowMode,
    options: LogOptions,
    sink: Box<dyn OutputSink>,
) -> Result<LogSummary, ApiError> {
    let is_single_task =
        matches!(&tree.select(selector)?[..], [(_, only)] if only.tasks.len() == 1);
    // A tail and a task's failure are known only at its end.
    let is_live =
        mode != FollowMode::Snapshot && options.tail.is_none() && !options.wanted.failed_only;
    let merges_streams =
        options.wanted.streams == [true; 2] && options.stderr_destination == OutputStream::Stdout;
    let follow = FollowOptions {
        mode,
        live: is_live.then_some(LiveOptions {
            by_line: !is_single_task || merges_streams,
            in_order: false,
        }),
        wanted: options.wanted.clone(),
    };
    let printer = LogPrinter {
        options,
        printer: TaskOutputPrinter::new(&client.frontend, sink),
        summary: LogSummary {
            has_failed_tasks: false,
            unretrieved: UnretrievedTaskOutputs::new(&client.frontend),
        },
        failures: None,
    };
    let printer = consume_tasks(client, tree, selector, &follow, printer).await?;
    Ok(printer.summary)
}

impl TaskConsumer for LogPrinter {
    fn on_finished(&mut self, job: &JobDetail, mut task: FinishedTask) -> Result<(), ApiError> {
        let name = task_name(stage_at(job, task.id.stage)?, task.id.index);
        let is_failed = task.state == TaskEndState::Failed;
        let continues_failures = |run: &FailureRun| is_failed && run.status == task.entry.status;
        if !self.failures.as_ref().is_none_or(continues_failures) {
            self.report_failures()?;
        }
        self.print(&name, &mut task)?;
        if let Some(truncation) = &task.entry.truncation {
            let text = sanitize(&format!("{name}: {truncation}"));
            self.notify(NoticeLevel::Info, text.clone())?;
            self.summary.unretrieved.record_truncation(text);
        }
        self.summary.has_failed_tasks |= is_failed;
        if is_failed && self.options.reports_failures {
            let run = self.failures.get_or_insert_with(|| FailureRun {
                first_name: name,
                count: 0,
                status: task.entry.status.clone(),
            });
            run.count += 1;
            if task.id.index + 1 == task.entry.indexes().end {
                self.report_failures()?;
            }
        }
        Ok(())
    }

    fn on_live_output(&mut self, job: &JobDetail, output: &LiveOutput) -> Result<(), ApiError> {
        let task = output.task;
        if !self.printer.is_streaming(task) {
            let name = task_name(stage_at(job, task.stage)?, task.index);
            self.printer
                .start_streaming(task, self.formatters(task, &name));
        }
        self.printer.print_live(output).map_err(output_error)
    }

    fn flush(&mut self) -> Result<(), ApiError> {
        self.printer.sink.flush().map_err(output_error)
    }

    fn finish(&mut self) -> Result<(), ApiError> {
        self.report_failures()
    }
}

impl LogPrinter {
    fn print(&mut self, name: &str, task: &mut FinishedTask) -> Result<(), ApiError> {
        let printed = if self.printer.is_streaming(task.id) {
            self.printer.print_remainder(task)
        } else {
            let mut formatters = self.formatters(task.id, name);
            for stream in OutputStream::BOTH {
                if task.is_released(stream) && formatters[stream as usize].take().is_some() {
                    self.summary.unretrieved.record_release(name);
                }
            }
            self.printer.print_part(task, [u64::MAX; 2], formatters)
        };
        match printed.map_err(output_error)? {
            None => Ok(()),
            Some(OutputDefect::OtherAttemptStreamed) => {
                let text = format!(
                    "{name} was restarted, so output of an earlier attempt precedes its full output"
                );
                self.notify(NoticeLevel::Warning, text)
            }
            Some(OutputDefect::Unavailable(error)) => {
                self.printer.sink.end_line().map_err(output_error)?;
                let lost = Err::<(), _>(download_error(error));
                self.summary.unretrieved.skip_if_lost(name, lost).map(drop)
            }
        }
    }

    fn formatters(&self, task: TaskId, name: &str) -> StreamFormatters {
        let options = &self.options;
        OutputStream::BOTH.map(|stream| {
            let destination = match stream {
                OutputStream::Stdout => stream,
                OutputStream::Stderr => options.stderr_destination,
            };
            options.wanted.includes(task.stage, stream).then(|| {
                LineFormatter::new(destination)
                    .with_name(options.prefix.then_some(name))
                    .with_tail(options.tail)
            })
        })
    }

    fn report_failures(&mut self) -> Result<(), ApiError> {
        let Some(FailureRun {
            first_name,
            count,
            status,
        }) = self.failures.take()
        else {
            return Ok(());
        };
        let text = match count {
            1 => format!("{first_name}: {status}"),
            _ => format!("{first_name} and {} more: {status}", count - 1),
        };
        self.notify(NoticeLevel::Info, sanitize(&text))
    }

    fn notify(&mut self, level: NoticeLevel, text: String) -> Result<(), ApiError> {
        self.printer
            .notify(Notice::new(level, text))
            .map_err(output_error)
    }
}
