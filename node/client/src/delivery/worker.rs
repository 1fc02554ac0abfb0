//! The thread that applies finished tasks in batches, prints their output and reports their
//! problems.
//!
//! Invariant: each task is counted as delivered or cancelled at most once, so the rest is what a
//! later `swarm attach` still has to deliver.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use swarm_api::display::{sanitize, short_hex};
use swarm_api::view::TaskEndState;
use swarm_api::{ApiError, format_error_chain};
use swarm_protocol::workspace::{HaltCondition, HaltTiming, WorkspaceReport};
use swarm_protocol::{AttemptStatus, Hash};
use tokio::sync::{Notify, mpsc};

use super::WorkspaceJob;
use super::joblog::JobLogWriter;
use super::ordering::{ApplyQueue, ApplyTurn, PrintQueue};
use super::originals::OriginalFileCache;
use super::problems::{
    Advice, ProblemLog, command_name, explain_violations, status_advice, task_name,
};
use crate::files::apply::{ApplySummary, ChangeApplier, TaskChanges, needs_task_order};
use crate::follow::{BATCH_EVENTS_MAX, FinishedTask, LiveOutput, TaskEvent, TaskResultReader};
use crate::frontend::{Notice, NoticeLevel};
use crate::printing::{OutputDefect, TaskOutputPrinter};

/// Maximum number of tasks that are applied together, and that keep prefetched bytes in memory
/// while they wait for other tasks.
const BATCH_TASKS_MAX: usize = BATCH_EVENTS_MAX;

/// The state that the worker shares with the session while it runs.
#[derive(Default)]
pub(super) struct WorkerSignals {
    /// Notified when the `--halt` condition is met.
    pub halted: Notify,
    /// Set to make the worker return after its current batch.
    pub is_stopped: AtomicBool,
}

/// Why the worker could not continue.
pub(super) enum WorkerError {
    Stdout(io::Error),
    JobLog(ApiError),
}

/// What the worker has done.
#[derive(Default)]
pub(super) struct DeliveryTally {
    /// The number of tasks whose results were applied and printed, including failed tasks.
    pub delivered: usize,
    /// The number of commands that those tasks ran.
    pub commands: usize,
    /// The ids of the nodes that ran them.
    pub nodes: HashSet<String>,
    pub is_halted: bool,
    /// The number of results that were accepted after the halt condition was met.
    pub after_halt: u64,
    pub problems: ProblemLog,
}

/// The result of the worker's thread.
pub(super) struct WorkerOutcome {
    pub tally: DeliveryTally,
    pub files: ApplySummary,
    pub error: Option<WorkerError>,
}

/// The names of the hosts for a job log, by node id.
pub(super) type NodeNames = HashMap<String, String>;

/// Delivers the tasks that it receives.
pub(super) struct DeliveryWorker {
    job: Arc<WorkspaceJob>,
    applier: ChangeApplier,
    originals: OriginalFileCache,
    printer: TaskOutputPrinter,
    joblog: Option<(JobLogWriter, NodeNames)>,
    signals: Arc<WorkerSignals>,
    /// The hints for a task that the swarm could not run, and for a result that did not arrive.
    hints: RecoveryHints,
    halt: Option<(HaltTiming, HaltCondition)>,
    /// The numbers of commands that have succeeded and failed, for `halt`.
    succeeded: u32,
    failed: u32,
    to_apply: ApplyQueue<ReceivedTask>,
    to_print: PrintQueue<ReceivedTask>,
    tally: DeliveryTally,
}

/// How a user recovers from a problem, which depends on whether the job outlives the command.
pub(super) struct RecoveryHints {
    pub rerun: String,
    pub redeliver: String,
}

struct ReceivedTask {
    position: usize,
    result: Box<FinishedTask>,
    /// The header of the change archive, if the task has one that could be read.
    report: Option<WorkspaceReport>,
}

impl From<io::Error> for WorkerError {
    fn from(error: io::Error) -> Self {
        Self::Stdout(error)
    }
}

impl DeliveryWorker {
    pub(super) fn new(
        job: Arc<WorkspaceJob>,
        applier: ChangeApplier,
        originals: OriginalFileCache,
        joblog: Option<(JobLogWriter, NodeNames)>,
        printer: TaskOutputPrinter,
        signals: Arc<WorkerSignals>,
        hints: RecoveryHints,
    ) -> Self {
        Self {
            applier,
            originals,
            printer,
            joblog,
            signals,
            hints,
            halt: job.plan.halt.map(|policy| (policy.when, policy.condition)),
            succeeded: 0,
            failed: 0,
            to_apply: ApplyQueue::new(job.position_count()),
            to_print: PrintQueue::new(job.plan.output.keep_order),
            tally: DeliveryTally::default(),
            job,
        }
    }

    /// Handles events until [`TaskEvent::End`], or until it is stopped. Blocks. `is_watched` means that a summary follows.
    pub(super) fn run(
        mut self,
        events: mpsc::Receiver<TaskEvent>,
        is_watched: bool,
    ) -> WorkerOutcome {
        let error = self.handle_events(events).err();
        // Without a message to follow, standard error must stay exactly as the tasks wrote it.
        let has_problems =
            self.tally.problems.failure_count + self.tally.problems.problem_count > 0;
        if has_problems || is_watched {
            let _already_reported = self.printer.sink.end_line();
        }
        self.tally.problems.has_missing_library = self.printer.has_missing_library;
        WorkerOutcome {
            tally: self.tally,
            files: self.applier.summary().clone(),
            error,
        }
    }

    fn handle_events(&mut self, mut events: mpsc::Receiver<TaskEvent>) -> Result<(), WorkerError> {
        let mut batch = Vec::new();
        let mut has_ended = false;
        while !has_ended
            && events.blocking_recv_many(&mut batch, BATCH_TASKS_MAX) > 0
            && !self.is_stopped()
        {
            for event in batch.drain(..) {
                match event {
                    TaskEvent::Finished(result) => self.on_finished(result)?,
                    TaskEvent::Live(output) => self.on_live_output(&output)?,
                    TaskEvent::Generation(_) => {}
                    TaskEvent::End => has_ended = true,
                }
            }
            if has_ended {
                self.to_apply.close();
                self.to_print.close();
            }
            self.apply_ready()?;
            self.print_ready()?;
        }
        Ok(())
    }

    fn is_stopped(&self) -> bool {
        self.signals.is_stopped.load(Ordering::Relaxed)
    }

    /// Whether later results count as killed by `--halt now`.
    fn is_halted_now(&self) -> bool {
        self.tally.is_halted && matches!(self.halt, Some((HaltTiming::Now, _)))
    }

    fn on_live_output(&mut self, output: &LiveOutput) -> Result<(), WorkerError> {
        let Some(position) = self.job.position(output.task) else {
            return Ok(());
        };
        if !self.to_print.is_turn_of(position) {
            // The earlier tasks have arrived in the same batch.
            self.apply_ready()?;
            self.print_ready()?;
        }
        if self.to_print.is_turn_of(position) && !self.is_halted_now() {
            self.job.print_live(&mut self.printer, position, output)?;
        }
        Ok(())
    }

    fn on_finished(&mut self, mut result: Box<FinishedTask>) -> io::Result<()> {
        let Some(position) = self.job.position(result.id) else {
            return Ok(());
        };
        if self.is_halted_now() {
            result.state = TaskEndState::Cancelled;
        }
        let report = self.read_report(position, &mut result)?;
        let turn = match report.as_ref().filter(|report| !report.changes.is_empty()) {
            Some(report) if needs_task_order(self.job.task(position), report) => {
                ApplyTurn::AfterEarlierTasks
            }
            _ => ApplyTurn::Immediately,
        };
        let mut task = ReceivedTask {
            position,
            result,
            report,
        };
        self.count_toward_halt(&task);
        if self.to_apply.held_count() > BATCH_TASKS_MAX && turn != ApplyTurn::Immediately {
            task.result.release_memory();
        }
        self.to_apply.push(position, turn, task);
        Ok(())
    }

    fn read_report(
        &mut self,
        position: usize,
        result: &mut FinishedTask,
    ) -> io::Result<Option<WorkspaceReport>> {
        let cause = match (&mut result.archive, result.state) {
            (_, TaskEndState::Cancelled) | (None, TaskEndState::Failed) => return Ok(None),
            (None, TaskEndState::Done) => "the node returned none".to_owned(),
            (Some(archive), _) => match read_header(archive) {
                Ok(report) => return Ok(Some(report)),
                Err(cause) => cause,
            },
        };
        let cause = format!(": cannot read the list of its changes: {cause}");
        self.report_problem(
            position,
            &cause,
            Some(Advice::Hint(self.hints.redeliver.clone())),
        )?;
        Ok(None)
    }

    fn count_toward_halt(&mut self, task: &ReceivedTask) {
        let Some((_, condition)) = self.halt else {
            return;
        };
        let (succeeded, failed) = task.count_commands();
        self.succeeded = self.succeeded.saturating_add(succeeded);
        self.failed = self.failed.saturating_add(failed);
        self.tally.after_halt += u64::from(self.tally.is_halted && succeeded + failed > 0);
        if !self.tally.is_halted && condition.is_met(self.succeeded, self.failed) {
            self.tally.is_halted = true;
            self.signals.halted.notify_one();
        }
    }

    fn apply_ready(&mut self) -> io::Result<()> {
        let mut ready = self.to_apply.take_ready().into_iter().peekable();
        while ready.peek().is_some() && !self.is_stopped() {
            let mut batch: Vec<ReceivedTask> = ready.by_ref().take(BATCH_TASKS_MAX).collect();
            self.apply(&mut batch)?;
            for mut task in batch {
                task.result.archive = None;
                task.report
                    .iter_mut()
                    .for_each(|report| report.changes = Vec::new());
                if self.to_print.held_count() > BATCH_TASKS_MAX {
                    task.result.release_memory();
                }
                self.to_print.push(task.position, task);
            }
        }
        Ok(())
    }

    fn apply(&mut self, batch: &mut [ReceivedTask]) -> io::Result<()> {
        let job = Arc::clone(&self.job);
        for task in batch.iter() {
            if let Some(report) = task.report.as_ref().filter(|it| it.changes.is_empty()) {
                self.applier.check_inputs(job.task(task.position), report);
            }
        }
        let mut changes = Vec::new();
        for mut task in batch.iter_mut().filter_map(|task| task.changes(&job)) {
            match self.fetch_originals(&task) {
                Ok(originals) => {
                    task.originals = originals;
                    changes.push(task);
                }
                Err(error) => {
                    let cause = format!(": cannot download a file that it builds on: {error}");
                    let hint = self.hints.redeliver.clone();
                    self.report_problem(
                        task.task_index as usize,
                        &cause,
                        Some(Advice::Hint(hint)),
                    )?;
                }
            }
        }
        let positions: Vec<usize> = changes.iter().map(|it| it.task_index as usize).collect();
        let results = match changes.is_empty() {
            true => Vec::new(),
            false => self.applier.apply(changes),
        };
        self.originals.clear();
        for warning in self.applier.take_warnings() {
            self.printer
                .notify(Notice::new(NoticeLevel::Warning, sanitize(&warning)))?;
        }
        for (position, result) in positions.into_iter().zip(results) {
            match result {
                Ok(applied) => {
                    for problem in applied.problems {
                        self.report_problem(
                            position,
                            &format!(": {problem}"),
                            problem.hint().map(Advice::Hint),
                        )?;
                    }
                }
                Err(error) => {
                    let hint = error.hint().unwrap_or_else(|| self.hints.redeliver.clone());
                    let cause = format!(": {}", format_error_chain(&error));
                    self.report_problem(position, &cause, Some(Advice::Hint(hint)))?;
                }
            }
        }
        Ok(())
    }

    fn fetch_originals(
        &mut self,
        changes: &TaskChanges<'_>,
    ) -> io::Result<BTreeMap<Hash, PathBuf>> {
        if self.applier.is_applied(changes.task_index, changes.archive) {
            return Ok(BTreeMap::new());
        }
        let missing = self.applier.missing_originals(changes.task, changes.report);
        self.originals
            .fetch(&self.job, changes.task_index as usize, missing)
    }

    fn print_ready(&mut self) -> Result<(), WorkerError> {
        while !self.is_stopped()
            && let Some(task) = self.to_print.pop()
        {
            if task.result.state != TaskEndState::Cancelled {
                self.print(task)?;
            }
        }
        self.printer.sink.flush()?;
        match &mut self.joblog {
            Some((joblog, _)) => joblog.flush().map_err(WorkerError::JobLog),
            None => Ok(()),
        }
    }

    fn print(&mut self, mut task: ReceivedTask) -> Result<(), WorkerError> {
        let position = task.position;
        let commands = task
            .report
            .as_ref()
            .map_or(&[][..], |report| &report.commands);
        match self
            .job
            .print_finished(&mut self.printer, position, &mut task.result, commands)?
        {
            Some(OutputDefect::Unavailable(error)) => {
                let cause = format!(": cannot download its output: {error}");
                self.report_problem(
                    position,
                    &cause,
                    Some(Advice::Hint(self.hints.redeliver.clone())),
                )?;
            }
            // A discarded result has no output, and an error of its own.
            Some(OutputDefect::OtherAttemptStreamed) if !task.is_discarded() => {
                let cause =
                    "was restarted, so the output of its first attempt precedes its full output";
                let hint =
                    "omit `--line-buffer` and `--ungroup`, and redirect the output to a file";
                self.report_problem(position, cause, Some(Advice::Hint(hint.to_owned())))?;
            }
            Some(OutputDefect::OtherAttemptStreamed) | None => {}
        }
        self.report_failures(&task)?;
        self.add_to_joblog(&task).map_err(WorkerError::JobLog)?;
        let (succeeded, failed) = task.count_commands();
        self.tally.delivered += 1;
        self.tally.commands += succeeded as usize + failed as usize;
        self.tally.problems.failure_count += u64::from(failed);
        self.tally.nodes.extend(task.result.node().cloned());
        Ok(())
    }

    fn report_failures(
        &mut self,
        ReceivedTask {
            position,
            result,
            report,
        }: &ReceivedTask,
    ) -> io::Result<()> {
        let (job, position) = (Arc::clone(&self.job), *position);
        let directory = &job.manifest.working_directory;
        let commands = &job.task(position).commands;
        let mut is_explained = false;
        if let Some(report) = report {
            if report.is_restarted {
                let text = format!(
                    "{} was restarted from a checkpoint, so output from before it may be repeated, and a file that the command truncates has only what it wrote afterwards",
                    task_name(&job, position)
                );
                self.printer
                    .notify(Notice::new(NoticeLevel::Warning, text))?;
            }
            for (cause, advice) in explain_violations(&report.violations, directory) {
                self.report_problem(position, &cause, Some(advice))?;
                is_explained = true;
            }
            for (command, report) in commands.iter().zip(&report.commands) {
                match &report.status {
                    status if status.is_success() => continue,
                    AttemptStatus::Exited(code) => {
                        self.tally.problems.add_exit(&job, position, command, *code)
                    }
                    AttemptStatus::WorkspaceViolation(_) if is_explained => {}
                    status => {
                        let subject = command_name(&job, position, command);
                        self.report(
                            &subject,
                            &format!("failed: {status}"),
                            status_advice(status),
                        )?;
                    }
                }
                is_explained = true;
            }
            if report.commands.len() < commands.len() && !self.tally.is_halted {
                let cause = format!(
                    "was the last to run, and {} were skipped",
                    commands.len() - report.commands.len()
                );
                self.report_problem(position, &cause, None)?;
            }
        }
        if result.state == TaskEndState::Failed && !is_explained {
            let cause = format!("failed: {}", result.entry.status);
            let remedy = result.entry.remedy.clone();
            let advice =
                remedy.map_or_else(|| Advice::Hint(self.hints.rerun.clone()), Advice::Remedy);
            self.report_problem(position, &cause, Some(advice))?;
        }
        if let Some(truncation) = &result.entry.truncation {
            self.report_problem(position, &format!(": {truncation}"), None)?;
        }
        Ok(())
    }

    fn add_to_joblog(
        &mut self,
        ReceivedTask {
            position,
            result,
            report,
        }: &ReceivedTask,
    ) -> Result<(), ApiError> {
        let Some((joblog, names)) = &mut self.joblog else {
            return Ok(());
        };
        let host = match result.node() {
            Some(node) => names
                .get(node)
                .map_or_else(|| short_hex(node), String::as_str),
            None => ":",
        };
        joblog.add_task(
            self.job.task(*position),
            report.as_ref(),
            host,
            &mut *self.printer.sink,
        )
    }

    fn report_problem(
        &mut self,
        position: usize,
        cause: &str,
        advice: Option<Advice>,
    ) -> io::Result<()> {
        self.report(&task_name(&self.job, position), cause, advice)
    }

    fn report(&mut self, subject: &str, cause: &str, advice: Option<Advice>) -> io::Result<()> {
        match self.tally.problems.add(subject, cause, advice) {
            Some(message) => self.printer.notify(message),
            None => Ok(()),
        }
    }
}

impl ReceivedTask {
    /// Returns `None` if there is nothing to apply.
    fn changes<'a>(&'a mut self, job: &'a WorkspaceJob) -> Option<TaskChanges<'a>> {
        let report = self
            .report
            .as_ref()
            .filter(|report| !report.changes.is_empty())?;
        let archive = self.result.archive.as_mut()?;
        let position = self.position;
        Some(TaskChanges {
            task_index: position as u32,
            task: job.task(position),
            archive: archive.hash(),
            report,
            content: Box::new(archive),
            is_success: self.result.state == TaskEndState::Done,
            is_reused: self.result.entry.reused,
            subdirectory: job.machine(position).map(str::to_owned),
            originals: BTreeMap::new(),
        })
    }

    fn is_discarded(&self) -> bool {
        self.report
            .as_ref()
            .is_none_or(|report| !report.violations.is_empty())
    }

    /// Returns how many of the task's commands succeeded and failed. A task that failed as a whole
    /// counts as at least one failure.
    fn count_commands(&self) -> (u32, u32) {
        let commands = self
            .report
            .as_ref()
            .map_or(&[][..], |report| &report.commands);
        let total = commands.len() as u32;
        let succeeded = commands
            .iter()
            .filter(|command| command.status.is_success())
            .count() as u32;
        match self.result.state {
            TaskEndState::Cancelled => (0, 0),
            TaskEndState::Failed if self.is_discarded() => (0, total.max(1)),
            TaskEndState::Failed if succeeded == total => (total.saturating_sub(1), 1),
            TaskEndState::Failed | TaskEndState::Done => (succeeded, total - succeeded),
        }
    }
}

/// Reads the report at the start of an archive. If no content follows, also verifies the archive.
fn read_header(archive: &mut TaskResultReader) -> Result<WorkspaceReport, String> {
    let report =
        WorkspaceReport::read_header(archive).map_err(|error| format_error_chain(&error))?;
    if report.changes.is_empty() {
        io::copy(archive, &mut io::sink()).map_err(|error| error.to_string())?;
    }
    // The task may wait long for its turn, and a batch must not hold a connection for each task.
    archive.disconnect();
    Ok(report)
}
