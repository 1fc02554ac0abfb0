//! The thread that applies finished tasks in batches, prints their output and reports their
//! problems.
//!
//! Invariant: each task is counted as delivered or cancelled at most once, so the rest is what a
//! later `swarm attach` still has to deliver.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use swarm_api::display::{pluralize, sanitize, short_hex};
use swarm_api::view::TaskEndState;
use swarm_api::{ApiError, format_error_chain};
use swarm_protocol::AttemptStatus;
use swarm_protocol::workspace::{
    HaltCondition, HaltTiming, SoftwareAccess, WorkspacePath, WorkspaceReport,
};
use swarm_workspace::capture::{MissChecker, MissHandling, MissedPath, RunChanges, TaskMisses};
use tokio::sync::{Notify, mpsc, oneshot};

use super::joblog::JobLogWriter;
use super::misses::{CONTINUATION_WARNING, UNCHECKED_WARNING, describe_miss, remedy_for};
use super::ordering::{ApplyQueue, ApplyTurn, PrintQueue};
use super::originals::OriginalFileCache;
use super::part_results::PartResults;
use super::problems::{
    Advice, ProblemLog, command_name, explain_violations, status_advice, task_name, unsent_path,
};
use super::received_task::ReceivedTask;
use super::running_tasks::missing_program;
use super::scratch::ScratchDirectories;
use super::software_record::SoftwareRecord;
use super::{PartQueue, WorkspaceJob};
use crate::files::apply::{ApplySummary, ChangeApplier, needs_task_order};
use crate::follow::ResultDownloader;
use crate::follow::{BATCH_EVENTS_MAX, FinishedTask, LiveOutput, TaskEvent, TaskResultReader};
use crate::frontend::{Notice, NoticeLevel};
use crate::printing::{OutputDefect, TaskOutputPrinter};

/// Maximum number of tasks that are applied together, and that keep prefetched bytes in memory
/// while they wait for other tasks.
const BATCH_TASKS_MAX: usize = BATCH_EVENTS_MAX;

/// Maximum number of warnings about files that are newer than the job.
const CHECK_WARNINGS_MAX: usize = 10;

/// The state that the worker shares with the session while it runs.
#[derive(Default)]
pub(super) struct WorkerSignals {
    /// Notified when the `--halt` condition is met.
    pub halted: Notify,
    /// Set to make the worker return after its current batch.
    pub is_stopped: AtomicBool,
    /// Notified after each batch, and whenever the run gains or loses a part.
    pub progressed: Notify,
    pub printed_count: AtomicUsize,
    pub has_problems: AtomicBool,
}

/// What the session asks of the worker. A part is known by its first position.
pub(super) enum WorkerRequest {
    /// The results of a part's next job follow.
    Begin(Box<PartResults>),
    Event(usize, TaskEvent),
    /// Hands a part back once all of its earlier events are handled.
    Take(usize, oneshot::Sender<Box<PartResults>>),
    /// No further job follows for a part.
    Settle(Box<PartResults>, UnresolvedMisses),
    Finish,
}

/// The session's end of the requests.
pub(super) struct WorkerHandle(mpsc::Sender<WorkerRequest>);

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
    pub scratch: ScratchDirectories,
}

/// What becomes of the withheld results when no job follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UnresolvedMisses {
    Fail,
    Accept,
    /// The job was stopped, so the tasks count as unfinished.
    Drop,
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
    parts: BTreeMap<usize, Box<PartResults>>,
    /// Set if later parts are captured meanwhile.
    run_changes: Option<Arc<RunChanges>>,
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
    /// What the delivered tasks have used, if later jobs may reuse their results.
    used_software: BTreeSet<SoftwareAccess>,
    first_job: Arc<WorkspaceJob>,
    /// The warnings that have been printed about checks.
    warnings: HashSet<String>,
    /// Whether the user sees the output, and can be asked.
    is_watched: bool,
}

/// How a user recovers from a problem, which depends on whether the job outlives the command.
pub(super) struct RecoveryHints {
    pub rerun: String,
    pub redeliver: String,
    /// Computes the results again that no reachable node has.
    pub recompute: String,
    pub downloader: Arc<ResultDownloader>,
}

impl RecoveryHints {
    fn for_undelivered_result(&self) -> String {
        match self.downloader.has_missed_blob() {
            true => self.recompute.clone(),
            false => self.redeliver.clone(),
        }
    }
}

impl From<io::Error> for WorkerError {
    fn from(error: io::Error) -> Self {
        Self::Stdout(error)
    }
}

impl WorkerHandle {
    pub(super) fn new() -> (Self, mpsc::Receiver<WorkerRequest>) {
        let (sender, requests) = mpsc::channel(BATCH_EVENTS_MAX);
        (Self(sender), requests)
    }

    pub(super) async fn send(&self, request: WorkerRequest) {
        let _outcome_says_why_it_ended = self.0.send(request).await;
    }

    /// Returns `None` if the worker has ended.
    pub(super) async fn take(&self, first_position: usize) -> Option<Box<PartResults>> {
        let (sender, part) = oneshot::channel();
        self.send(WorkerRequest::Take(first_position, sender)).await;
        part.await.ok()
    }

    /// Completes once the worker takes no more requests.
    pub(super) async fn ended(&self) {
        self.0.closed().await;
    }
}

impl DeliveryWorker {
    pub(super) fn new(
        parts: &PartQueue,
        applier: ChangeApplier,
        originals: OriginalFileCache,
        joblog: Option<(JobLogWriter, NodeNames)>,
        printer: TaskOutputPrinter,
        hints: RecoveryHints,
    ) -> Self {
        let plan = &parts.first.plan;
        Self {
            parts: BTreeMap::new(),
            run_changes: parts.changes.clone(),
            warnings: HashSet::new(),
            used_software: BTreeSet::new(),
            first_job: Arc::clone(&parts.first),
            is_watched: printer.is_watched(),
            applier,
            originals,
            printer,
            joblog,
            signals: Arc::clone(&parts.signals),
            hints,
            halt: plan.halt.map(|policy| (policy.when, policy.condition)),
            succeeded: 0,
            failed: 0,
            to_apply: ApplyQueue::new(plan.first_position),
            to_print: PrintQueue::new(plan.output.keep_order, plan.first_position),
            tally: DeliveryTally::default(),
        }
    }

    /// Handles requests until [`WorkerRequest::Finish`], or until it is stopped. Blocks.
    pub(super) fn run(mut self, requests: mpsc::Receiver<WorkerRequest>) -> WorkerOutcome {
        let handled = self.handle_all(requests);
        let error = handled.and_then(|()| self.deliver_remainder()).err();
        self.finish(error)
    }

    fn handle_all(
        &mut self,
        mut requests: mpsc::Receiver<WorkerRequest>,
    ) -> Result<(), WorkerError> {
        let mut batch = Vec::new();
        while requests.blocking_recv_many(&mut batch, BATCH_TASKS_MAX) > 0 && !self.is_stopped() {
            for request in batch.drain(..) {
                match request {
                    WorkerRequest::Begin(part) => self.begin(part)?,
                    WorkerRequest::Event(part, event) => self.on_event(part, event)?,
                    WorkerRequest::Take(part, sender) => {
                        // A continuation reads the user's files, and prints messages.
                        self.deliver_ready()?;
                        let _session_has_stopped =
                            self.parts.remove(&part).map(|it| sender.send(it));
                    }
                    WorkerRequest::Settle(mut part, unresolved) => {
                        self.settle(&mut part, unresolved)?
                    }
                    WorkerRequest::Finish => return Ok(()),
                }
            }
            self.deliver_ready()?;
        }
        Ok(())
    }

    /// Without the record, a later run only reuses less.
    fn watch_used_software(&mut self) {
        let WorkspaceJob { manifest, plan, .. } = &*self.first_job;
        let Some(history) = &manifest.software_history else {
            return;
        };
        let used = std::mem::take(&mut self.used_software);
        let record = SoftwareRecord::open(&manifest.working_directory, &plan.needs_key);
        if let Err(error) = record.and_then(|it| it.watch(history, used)) {
            let _nobody_reads_warnings = self
                .printer
                .notify(Notice::new(NoticeLevel::Warning, error.to_string()));
        }
    }

    fn finish(mut self, error: Option<WorkerError>) -> WorkerOutcome {
        self.watch_used_software();
        if let Some((joblog, _)) = self.joblog.take()
            && let Err(error) = joblog.close(&mut self.applier)
        {
            let cause = format_error_chain(&error);
            let text = format!("`swarm undo` may take the job log for edited: {cause}");
            let _standard_error_is_closed =
                self.printer.notify(Notice::new(NoticeLevel::Warning, text));
        }
        // Without a message to follow, standard error must stay exactly as the tasks wrote it.
        let has_problems =
            self.tally.problems.failure_count + self.tally.problems.problem_count > 0;
        if has_problems || self.is_watched || self.tally.scratch.describe().is_some() {
            let _already_reported = self.printer.sink.end_line();
        }
        self.tally.problems.has_missing_library = self.printer.has_missing_library;
        WorkerOutcome {
            tally: self.tally,
            files: self.applier.summary().clone(),
            error,
        }
    }

    /// Delivers the tasks that still wait for others.
    fn deliver_remainder(&mut self) -> Result<(), WorkerError> {
        self.to_apply.close();
        self.to_print.close();
        self.deliver_ready()
    }

    fn deliver_ready(&mut self) -> Result<(), WorkerError> {
        self.apply_ready()?;
        self.print_ready()?;
        let (signals, tally) = (&self.signals, &self.tally);
        let has_problems = tally.problems.problem_count > 0;
        signals.has_problems.store(has_problems, Ordering::Relaxed);
        signals
            .printed_count
            .store(tally.delivered, Ordering::Relaxed);
        signals.progressed.notify_waiters();
        Ok(())
    }

    /// Forgets the results that a part's new job replaces.
    fn begin(&mut self, mut part: Box<PartResults>) -> io::Result<()> {
        part.withheld.clear();
        for position in std::mem::take(&mut part.misses).into_keys() {
            if self.printer.prints_to_terminal() {
                self.printer.forget_streamed(part.job.id_in_run(position))?;
            }
        }
        self.parts.insert(part.job.plan.first_position, part);
        Ok(())
    }

    fn settle(&mut self, part: &mut PartResults, unresolved: UnresolvedMisses) -> io::Result<()> {
        match unresolved {
            UnresolvedMisses::Fail => self.fail_missed_tasks(part)?,
            UnresolvedMisses::Accept => {
                for task in std::mem::take(&mut part.withheld).into_values() {
                    self.accept(part, task);
                }
            }
            UnresolvedMisses::Drop => {}
        }
        Ok(())
    }

    fn fail_missed_tasks(&mut self, part: &mut PartResults) -> io::Result<()> {
        let misses = std::mem::take(&mut part.misses);
        let (problems, all) = (&mut self.tally.problems, misses.values().flatten());
        problems.has_remembered_miss |=
            all.clone().any(|it| it.handling == MissHandling::Automatic);
        if let (Some(checker), None) = (&mut part.checker, &problems.miss_remedy) {
            problems.miss_remedy = remedy_for(checker, all, &part.job.manifest.working_directory);
        }
        for (position, missed) in misses {
            match part.withheld.remove(&position) {
                Some(mut task) => {
                    task.discard(missed);
                    self.accept(part, task);
                }
                None => {
                    self.tally.problems.failure_count += 1;
                    self.report_misses(&part.job, position, &missed)?;
                }
            }
        }
        Ok(())
    }

    fn on_event(&mut self, first_position: usize, event: TaskEvent) -> Result<(), WorkerError> {
        let Some(mut part) = self.parts.remove(&first_position) else {
            return Ok(());
        };
        match event {
            TaskEvent::Finished(result) => self.on_finished(&mut part, result)?,
            TaskEvent::Live(output) => self.on_live_output(&part, output)?,
            TaskEvent::Generation(_) => {}
        }
        self.parts.insert(first_position, part);
        Ok(())
    }

    fn is_stopped(&self) -> bool {
        self.signals.is_stopped.load(Ordering::Relaxed)
    }

    /// Whether later results count as killed by `--halt now`.
    fn is_halted_now(&self) -> bool {
        self.tally.is_halted && matches!(self.halt, Some((HaltTiming::Now, _)))
    }

    fn on_live_output(
        &mut self,
        part: &PartResults,
        mut output: LiveOutput,
    ) -> Result<(), WorkerError> {
        let Some(position) = part.pending_position(output.task) else {
            return Ok(());
        };
        if !self.to_print.is_turn_of(position) {
            // The earlier tasks have arrived in the same batch.
            self.deliver_ready()?;
        }
        if self.to_print.is_turn_of(position) && !self.is_halted_now() {
            output.task = part.job.id_in_run(position);
            part.job.print_live(&mut self.printer, position, &output)?;
        }
        Ok(())
    }

    fn on_finished(
        &mut self,
        part: &mut PartResults,
        mut result: Box<FinishedTask>,
    ) -> io::Result<()> {
        let is_cancelled = result.state == TaskEndState::Cancelled || self.is_halted_now();
        let Some(position) = part.pending_position(result.id).filter(|_| !is_cancelled) else {
            return Ok(());
        };
        result.id = part.job.id_in_run(position);
        let report = self.read_report(&part.job, position, &mut result)?;
        let mut task = ReceivedTask {
            job: Arc::clone(&part.job),
            part_id: Arc::clone(&part.id),
            position,
            result,
            report,
            missed: Vec::new(),
        };
        let missed = self.check(part.checker.as_mut(), &task)?;
        if missed.is_empty() {
            part.counters.accepted.fetch_add(1, Ordering::Relaxed);
            self.accept(part, task);
            return Ok(());
        }
        if missed.iter().any(|it| is_resolvable(it, self.is_watched)) {
            part.counters.missed.fetch_add(1, Ordering::Relaxed);
        }
        task.result.release_memory();
        part.withheld.insert(position, task);
        part.misses.insert(position, missed);
        Ok(())
    }

    /// Returns what a task has missed, and warns about what cannot be checked.
    fn check(
        &mut self,
        checker: Option<&mut MissChecker>,
        task: &ReceivedTask,
    ) -> io::Result<Vec<MissedPath>> {
        let job = &task.job;
        let (Some(report), Some(archive)) = (&task.report, &task.result.archive) else {
            let program = checker.and_then(|it| missing_program(it, &task.result.entry));
            return Ok(Vec::from_iter(program));
        };
        let (manifest, definition) = (&job.manifest, job.task(task.position));
        let Some(checker) = checker else {
            if report.violations.iter().any(|it| unsent_path(it).is_some()) {
                self.warn_once(CONTINUATION_WARNING.to_owned())?;
            } else if MissChecker::needs_check(manifest, definition, report) {
                self.warn_once(UNCHECKED_WARNING.to_owned())?;
            }
            return Ok(Vec::new());
        };
        if self
            .applier
            .is_applied(task.position as u32, archive.hash())
        {
            return Ok(Vec::new());
        }
        let TaskMisses {
            mut missed,
            newer,
            tolerated,
        } = checker.check(manifest, definition, report);
        // An earlier part may have created it, which no task is to see.
        missed.retain(|it| {
            it.is_entry
                || !self
                    .run_changes
                    .as_ref()
                    .is_some_and(|run| run.has_created(&it.path))
        });
        let show =
            |path: &WorkspacePath| format!("`{}`", path.display_from(&manifest.working_directory));
        for path in &newer {
            if !self.applier.has_delivered(path) {
                self.warn_once(format!("{} was created or replaced after the job was submitted, so the results are those without it", show(path)))?;
            }
        }
        let problems = &mut self.tally.problems;
        let has_failure = report.commands.iter().any(|it| !it.status.is_success());
        if missed.is_empty() && has_failure && problems.tolerated.is_empty() {
            let mut seen = HashSet::new();
            problems.tolerated = tolerated
                .iter()
                .filter(|it| seen.insert(*it))
                .map(show)
                .collect();
        }
        Ok(missed)
    }

    fn warn_once(&mut self, text: String) -> io::Result<()> {
        if self.warnings.len() < CHECK_WARNINGS_MAX && self.warnings.insert(text.clone()) {
            self.printer
                .notify(Notice::new(NoticeLevel::Warning, text))?;
        }
        Ok(())
    }

    /// Queues a task's final result.
    fn accept(&mut self, part: &mut PartResults, mut task: ReceivedTask) {
        let position = task.position;
        part.finish(position, task.result.state == TaskEndState::Done);
        let turn = match task
            .report
            .as_ref()
            .filter(|report| !report.changes.is_empty())
        {
            Some(report) if needs_task_order(task.job.task(position), report) => {
                ApplyTurn::AfterEarlierTasks
            }
            _ => ApplyTurn::Immediately,
        };
        self.count_toward_halt(&task);
        if self.to_apply.held_count() > BATCH_TASKS_MAX && turn != ApplyTurn::Immediately {
            task.result.release_memory();
        }
        self.to_apply.push(position, turn, task);
    }

    fn read_report(
        &mut self,
        job: &WorkspaceJob,
        position: usize,
        result: &mut FinishedTask,
    ) -> io::Result<Option<WorkspaceReport>> {
        let cause = match (&mut result.archive, result.state) {
            (None, TaskEndState::Failed | TaskEndState::Cancelled) => return Ok(None),
            (None, TaskEndState::Done) => "the node returned none".to_owned(),
            (Some(archive), _) => match read_header(archive) {
                Ok(report) => return Ok(Some(report)),
                Err(cause) => cause,
            },
        };
        let cause = format!(": cannot read the list of its changes: {cause}");
        self.report_problem(
            job,
            position,
            &cause,
            Some(Advice::Hint(self.hints.for_undelivered_result())),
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
            for of_one_job in batch.chunk_by_mut(|a, b| Arc::ptr_eq(&a.job, &b.job)) {
                self.apply(of_one_job)?;
            }
            for mut task in batch {
                task.result.archive = None;
                task.report
                    .iter_mut()
                    .for_each(|report| (report.changes, report.accesses) = (Vec::new(), None));
                if self.to_print.held_count() > BATCH_TASKS_MAX {
                    task.result.release_memory();
                }
                self.to_print.push(task.position, task);
            }
        }
        Ok(())
    }

    /// Applies some tasks of one job.
    fn apply(&mut self, batch: &mut [ReceivedTask]) -> io::Result<()> {
        let job = &Arc::clone(&batch[0].job);
        self.applier.continue_with(&job.manifest, &batch[0].part_id);
        for task in batch.iter_mut() {
            if let Some(report) = &mut task.report {
                let software = report.accesses.as_mut().and_then(|it| it.software.take());
                self.used_software.extend(software.into_iter().flatten());
                self.applier.check_reads(job.task(task.position), report);
                self.tally.scratch.add(&job.manifest, report);
                if let Some(changes) = &self.run_changes {
                    changes.record(&job.manifest, job.task(task.position), &report.changes);
                }
            }
        }
        let mut changes = Vec::new();
        for mut task in batch.iter_mut().filter_map(ReceivedTask::changes) {
            let missing = self.applier.missing_originals(&task);
            match self.originals.fetch(job, task.task_index as usize, missing) {
                Ok(originals) => {
                    task.originals = originals;
                    changes.push(task);
                }
                Err(error) => {
                    let cause = format!(": cannot download a file that it builds on: {error}");
                    let hint = self.hints.for_undelivered_result();
                    self.report_problem(
                        job,
                        task.task_index as usize,
                        &cause,
                        Some(Advice::Hint(hint)),
                    )?;
                }
            }
        }
        let positions: Vec<usize> = changes.iter().map(|it| it.task_index as usize).collect();
        let results = Some(changes)
            .filter(|it| !it.is_empty())
            .map_or_else(Vec::new, |it| self.applier.apply(it));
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
                            job,
                            position,
                            &format!(": {problem}"),
                            problem.hint().map(Advice::Hint),
                        )?;
                    }
                }
                Err(error) => {
                    let hint = error
                        .hint()
                        .unwrap_or_else(|| self.hints.for_undelivered_result());
                    let cause = format!(": {}", format_error_chain(&error));
                    self.report_problem(job, position, &cause, Some(Advice::Hint(hint)))?;
                }
            }
        }
        Ok(())
    }

    fn print_ready(&mut self) -> Result<(), WorkerError> {
        while !self.is_stopped()
            && let Some(task) = self.to_print.pop()
        {
            self.print(task)?;
        }
        self.printer.sink.flush()?;
        match &mut self.joblog {
            Some((joblog, _)) => joblog.flush().map_err(WorkerError::JobLog),
            None => Ok(()),
        }
    }

    fn print(&mut self, mut task: ReceivedTask) -> Result<(), WorkerError> {
        let (job, position) = (&Arc::clone(&task.job), task.position);
        let commands = task
            .report
            .as_ref()
            .map_or(&[][..], |report| &report.commands);
        match job.print_finished(&mut self.printer, position, &mut task.result, commands)? {
            Some(OutputDefect::Unavailable(error)) => {
                let cause = format!(": cannot download its output: {error}");
                self.report_problem(
                    job,
                    position,
                    &cause,
                    Some(Advice::Hint(self.hints.for_undelivered_result())),
                )?;
            }
            // A discarded result has no output, and an error of its own.
            Some(OutputDefect::OtherAttemptStreamed) if !task.is_discarded() => {
                let cause =
                    "was restarted, so the output of its first attempt precedes its full output";
                let hint =
                    "omit `--line-buffer` and `--ungroup`, and redirect the output to a file";
                self.report_problem(job, position, cause, Some(Advice::Hint(hint.to_owned())))?;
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
            job,
            position,
            result,
            report,
            missed,
            ..
        }: &ReceivedTask,
    ) -> io::Result<()> {
        let position = *position;
        let directory = &job.manifest.working_directory;
        let commands = &job.task(position).commands;
        let mut is_explained = !missed.is_empty();
        self.report_misses(job, position, missed)?;
        if let Some(report) = report {
            if report.is_restarted {
                let text = format!(
                    "{} was restarted from a checkpoint, so output from before it may be repeated, and a file that the command truncates has only what it wrote afterwards",
                    task_name(job, position)
                );
                self.printer
                    .notify(Notice::new(NoticeLevel::Warning, text))?;
            }
            let mut violations = report.violations.clone();
            violations.retain(|it| missed.is_empty() || unsent_path(it).is_none());
            for (cause, advice) in explain_violations(&violations, directory) {
                self.report_problem(job, position, &cause, Some(advice))?;
                is_explained = true;
            }
            for (command, report) in commands.iter().zip(&report.commands) {
                match &report.status {
                    status if status.is_success() => continue,
                    AttemptStatus::Exited(code) => {
                        self.tally.problems.add_exit(job, position, command, *code)
                    }
                    AttemptStatus::WorkspaceViolation(_) if is_explained => {}
                    status => {
                        let subject = command_name(job, position, command);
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
                self.report_problem(job, position, &cause, None)?;
            }
        }
        if result.state == TaskEndState::Failed && !is_explained {
            let cause = format!("failed: {}", result.entry.status);
            let remedy = result.entry.remedy.clone();
            let advice =
                remedy.map_or_else(|| Advice::Hint(self.hints.rerun.clone()), Advice::Remedy);
            self.report_problem(job, position, &cause, Some(advice))?;
        }
        if let Some(truncation) = &result.entry.truncation {
            self.report_problem(job, position, &format!(": {truncation}"), None)?;
        }
        Ok(())
    }

    /// The closing error has the remedy for all misses.
    fn report_misses(
        &mut self,
        job: &WorkspaceJob,
        position: usize,
        missed: &[MissedPath],
    ) -> io::Result<()> {
        // Those that the user has to decide on come first.
        let first = missed
            .iter()
            .min_by_key(|it| it.handling == MissHandling::Automatic);
        let Some(first) = first else { return Ok(()) };
        let mut cause = describe_miss(first, &job.manifest.working_directory);
        if missed.len() > 1 {
            cause += &format!(", and {}", pluralize(missed.len() as u64 - 1, "other path"));
        }
        let advice = (first.handling == MissHandling::Locked).then(|| {
            Advice::Hint("run the command again when that process has released the lock".to_owned())
        });
        self.report_problem(job, position, &cause, advice)
    }

    fn add_to_joblog(
        &mut self,
        ReceivedTask {
            job,
            position,
            result,
            report,
            ..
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
            &job.shown_commands(*position),
            report.as_ref(),
            host,
            &mut *self.printer.sink,
        )
    }

    fn report_problem(
        &mut self,
        job: &WorkspaceJob,
        position: usize,
        cause: &str,
        advice: Option<Advice>,
    ) -> io::Result<()> {
        self.report(&task_name(job, position), cause, advice)
    }

    fn report(&mut self, subject: &str, cause: &str, advice: Option<Advice>) -> io::Result<()> {
        match self.tally.problems.add(subject, cause, advice) {
            Some(message) => self.printer.notify(message),
            None => Ok(()),
        }
    }
}

/// Whether another attempt may have what a task has missed.
pub(super) fn is_resolvable(miss: &MissedPath, can_ask: bool) -> bool {
    miss.handling == MissHandling::Automatic
        || (can_ask && miss.handling == MissHandling::NeedsConsent)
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
