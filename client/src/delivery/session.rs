//! Supervises one delivery: starts the worker, has each part of the run delivered, and cancels the run or
//! detaches from it when there is a reason to.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use swarm_api::ApiError;
use swarm_api::ErrorCode;
use swarm_api::display::shell_word;
use swarm_protocol::JobState;
use swarm_protocol::workspace::{HaltTiming, WorkspacePath};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::part::deliver_part;
use super::part_queue::{ActivePart, Detachment, PartQueue};
use super::worker::{WorkerHandle, WorkerRequest};
use crate::SwarmClient;
use crate::delivery_report::report_continued_job_delivered;
use crate::files::apply::Destination;
use crate::follow::{
    JobMonitor, LiveOptions, ResultDownloader, WaitOptions, consumer_panicked, spawn_consumer,
};
use crate::frontend::{Frontend, Notice, NoticeLevel, OutputStream};
use crate::in_place::remove_proof;
use crate::replication::{REDRAW_INTERVAL, replicate_before_leaving};

/// How long to wait for the swarm to confirm a cancellation.
pub(super) const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long after SIGTERM the node may take to say whether the job is replicated.
const SHUTDOWN_REPLICATION_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a second Ctrl-C waits for a cancellation that is not confirmed yet.
const LAST_CANCEL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the end of a delivery waits to learn which nodes were left out.
const PLACEMENT_NOTE_TIMEOUT: Duration = Duration::from_secs(2);
/// How many parts wait for the end of their run before they are reported as delivered. An endless run
/// must let the swarm forget the others.
const UNREPORTED_PARTS_MAX: usize = 256;
const CONCURRENT_REPORTS_MAX: usize = 16;

/// The relation between this process and a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryRole {
    /// `swarm run`.
    Submitter,
    /// `swarm run` with a node in this process, which ends with the command.
    EmbeddedSubmitter,
    /// `swarm attach` by the user and on the machine that submitted the job.
    Owner,
    /// `swarm attach` elsewhere, which cancels the job only as its `--halt` policy says.
    Observer,
}

/// What the user asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserInterrupt {
    /// SIGINT.
    Terminate,
    /// SIGTERM, which is usually not about the job: the machine shuts down, or the session ends.
    Shutdown,
    /// SIGHUP.
    Hangup,
    /// The key that detaches from the job.
    DetachKey,
}

/// The user's interrupts, which never end.
struct InterruptReceiver<'a>(&'a mut mpsc::Receiver<UserInterrupt>);

/// One delivery of a run.
#[derive(Clone, Copy)]
pub struct DeliverySession<'a> {
    pub client: &'a SwarmClient,
    /// The short id that stands for the run in messages.
    pub id: &'a str,
    /// The short and the full id of the first part's job.
    pub first_part_id: &'a str,
    pub full_id: &'a str,
    /// If that job is a continuation, the digits of the first job's short id.
    pub first_id: Option<&'a str>,
    pub role: DeliveryRole,
    /// Whether the swarm has deleted the job's inputs to free disk space.
    pub are_inputs_released: bool,
    /// Paths that tasks need not find, besides those that the job says.
    pub without: &'a BTreeSet<WorkspacePath>,
}

/// Why a session stops following its run before the end.
#[derive(Clone)]
pub(super) enum StopCause {
    Cancelled,
    Detached(Detachment),
    Halted(HaltTiming),
    /// The job of a part has ended without a result for each task.
    Incomplete,
    /// No node can run the remaining tasks, for this reason.
    Unrunnable(String),
    Disconnected(ApiError),
    Failed(ApiError),
    /// The worker has an error to report.
    WorkerEnded,
}

/// A session whose worker is running.
pub(super) struct RunningSession<'a> {
    pub(super) session: &'a DeliverySession<'a>,
    pub(super) parts: &'a PartQueue,
    /// The command that resumes this delivery.
    pub(super) attach_command: &'a str,
    pub(super) downloader: Arc<ResultDownloader>,
    pub(super) frontend: &'a dyn Frontend,
    pub(super) live: Option<LiveOptions>,
    pub(super) worker: WorkerHandle,
    /// Whether the parts so far may not cover all of the input.
    pub(super) has_more_input: Cell<bool>,
    stop_cause: watch::Sender<Option<StopCause>>,
    /// Whether the session has detached because of [`UserInterrupt::Shutdown`].
    is_shutting_down: Cell<bool>,
    has_warned_of_cancellation: Cell<bool>,
    /// The jobs of each part that has ended, until they are reported as delivered.
    unreported: RefCell<VecDeque<Vec<String>>>,
}

/// How the supervision of a run has ended.
struct RunEnd {
    cause: Option<StopCause>,
    input_error: Option<ApiError>,
}

impl InterruptReceiver<'_> {
    async fn next(&mut self) -> UserInterrupt {
        match self.0.recv().await {
            Some(interrupt) => interrupt,
            None => std::future::pending().await,
        }
    }

    /// Waits for an interrupt that asks the process to exit.
    async fn wait_for_abort(&mut self) {
        while !matches!(
            self.next().await,
            UserInterrupt::Terminate | UserInterrupt::Shutdown
        ) {}
    }
}

impl DeliverySession<'_> {
    /// Follows a run to its end, delivers its results to `destination`, and prints the summary.
    /// `add_later_parts` adds the rest of the run to `parts`, and completes at the end of the input.
    ///
    /// [`UserInterrupt::Terminate`] cancels the run, as does [`UserInterrupt::Shutdown`] if it has side
    /// effects. The other `interrupts` detach from it.
    ///
    /// # Errors
    ///
    /// Fails unless every task succeeded and was delivered, or a `--halt` policy for successes was
    /// met. After a second interrupt it returns at once, and the process must then exit.
    pub async fn deliver(
        &self,
        parts: &PartQueue,
        add_later_parts: impl Future<Output = Result<(), ApiError>>,
        destination: Destination,
        interrupts: &mut mpsc::Receiver<UserInterrupt>,
    ) -> Result<(), ApiError> {
        self.client.forget_submission();
        let interrupts = InterruptReceiver(interrupts);
        let result = self
            .deliver_parts(parts, add_later_parts, destination, interrupts)
            .await;
        if let Some(proof) = &parts.first.plan.in_place
            && (result.is_ok() || !self.may_start_tasks().await)
        {
            remove_proof(proof);
        }
        result
    }

    /// Whether the run may go on after this session.
    async fn may_start_tasks(&self) -> bool {
        let parts = timeout(
            LAST_CANCEL_TIMEOUT,
            self.client.run_parts(self.full_id, false),
        )
        .await;
        let has_stopped = matches!(parts, Ok(Ok(parts)) if parts.run.state != JobState::Running);
        !has_stopped && self.role != DeliveryRole::EmbeddedSubmitter
    }

    async fn deliver_parts(
        &self,
        parts: &PartQueue,
        add_later_parts: impl Future<Output = Result<(), ApiError>>,
        destination: Destination,
        mut interrupts: InterruptReceiver<'_>,
    ) -> Result<(), ApiError> {
        let attach_command = match &destination {
            Destination::InPlace => format!("swarm attach {}", self.id),
            Destination::Below(directory) => format!(
                "swarm attach {} --to {}",
                self.id,
                shell_word(&directory.path.to_string_lossy())
            ),
        };
        let (handle, requests) = WorkerHandle::new();
        let run = RunningSession {
            session: self,
            parts,
            attach_command: &attach_command,
            downloader: ResultDownloader::new(self.client),
            frontend: &*self.client.frontend,
            live: parts.first.live_options(&*self.client.frontend),
            worker: handle,
            has_more_input: Cell::new(parts.first.plan.is_open),
            stop_cause: watch::Sender::new(None),
            is_shutting_down: Cell::new(false),
            has_warned_of_cancellation: Cell::new(false),
            unreported: RefCell::default(),
        };
        let worker = match self
            .create_worker(parts, destination, &attach_command, &run.downloader)
            .await
        {
            Ok(worker) => worker,
            Err(error) => {
                // The user will correct the cause and run the command again.
                if self.role == DeliveryRole::Submitter {
                    run.cancel_run(CANCEL_TIMEOUT).await;
                }
                return Err(error);
            }
        };
        let outcome = spawn_consumer(move || worker.run(requests))?;
        let RunEnd { cause, input_error } = run.supervise(add_later_parts, &mut interrupts).await?;
        let finish = async {
            run.worker.send(WorkerRequest::Finish).await;
            outcome.await.map_err(|_| consumer_panicked())
        };
        let outcome = tokio::select! {
            outcome = finish => outcome?,
            error = run.abort_on_interrupt(&mut interrupts) => return Err(error),
        };
        if matches!(cause, Some(StopCause::Detached(_))) && self.role == DeliveryRole::Submitter {
            run.replicate_before_leaving(&mut interrupts).await;
        }
        let is_complete = cause.is_none() && run.has_delivered_everything(&outcome);
        run.conclude(cause, input_error, outcome).await?;
        if is_complete {
            run.report_delivered(0).await;
        }
        Ok(())
    }

    /// Whether this process has submitted the job.
    pub(super) const fn is_attached(&self) -> bool {
        matches!(
            self.role,
            DeliveryRole::Submitter | DeliveryRole::EmbeddedSubmitter
        )
    }
}

impl RunningSession<'_> {
    /// Has the parts delivered until all have ended, or there is a cause to stop. Fails after a second interrupt.
    async fn supervise(
        &self,
        add_later_parts: impl Future<Output = Result<(), ApiError>>,
        interrupts: &mut InterruptReceiver<'_>,
    ) -> Result<RunEnd, ApiError> {
        let mut monitor = self.create_monitor();
        let mut deliveries = FuturesUnordered::new();
        let mut add_later_parts = Box::pin(add_later_parts);
        let mut input = None;
        let mut watch = Box::pin(self.watch_parts(&mut monitor));
        let cause = loop {
            while let Some((part, job)) = self.parts.take_unstarted() {
                deliveries.push(deliver_part(self, part, job));
            }
            if deliveries.is_empty() && input.is_some() {
                break None;
            }
            tokio::select! {
                biased;
                cause = self.wait_for_interrupt(interrupts) => break Some(cause),
                () = self.parts.signals.halted.notified() => {
                    let policy = self.parts.first.plan.halt;
                    break Some(StopCause::Halted(policy.map_or(HaltTiming::Now, |it| it.when)));
                }
                () = self.worker.ended() => break Some(StopCause::WorkerEnded),
                added = &mut add_later_parts, if input.is_none() => {
                    self.has_more_input.set(added.is_err());
                    input = Some(added);
                }
                Some(ended) = deliveries.next() => if let Err(cause) = ended { break Some(cause) },
                () = self.parts.added.notified() => {}
                reason = &mut watch => break Some(StopCause::Unrunnable(reason)),
            }
        };
        drop(watch);
        self.frontend.clear_job_progress();
        self.stop(cause.clone());
        let wind_down = async {
            while let Some((part, job)) = self.parts.take_unstarted() {
                deliveries.push(deliver_part(self, part, job));
            }
            let pending = input.is_none().then_some(add_later_parts);
            let (_, added) = tokio::join!(deliveries.count(), self.stop_adding_parts(pending));
            input = input.take().or(added);
            self.close_run().await;
            // A short job ends before the first poll could report the nodes that are left out.
            let latest = self
                .unreported
                .borrow()
                .back()
                .and_then(|it| it.last().cloned());
            let latest = latest.unwrap_or_else(|| self.parts.latest_id());
            if matches!(
                cause,
                None | Some(StopCause::Halted(_) | StopCause::Incomplete)
            ) && let Ok(Ok(job)) =
                timeout(PLACEMENT_NOTE_TIMEOUT, self.session.client.job(&latest)).await
            {
                monitor.print_placement_note(&job);
            }
        };
        tokio::select! {
            () = wind_down => {}
            error = self.abort_on_interrupt(interrupts) => return Err(error),
        }
        let input_error = input.and_then(Result::err);
        Ok(RunEnd { cause, input_error })
    }

    /// Tells the parts and the worker why the run stops, if it does.
    fn stop(&self, cause: Option<StopCause>) {
        match cause {
            Some(StopCause::Detached(_) | StopCause::Disconnected(_)) => {
                self.downloader.stop_waiting_for_node();
                self.parts.signals.is_stopped.store(true, Ordering::Relaxed);
            }
            Some(StopCause::Cancelled) if self.frontend.is_interactive(OutputStream::Stderr) => {
                self.frontend
                    .info("cancelling; press Ctrl-C again to quit at once");
            }
            _ => {}
        }
        self.stop_cause.send_replace(cause);
    }

    pub(super) fn stop_cause(&self) -> Option<StopCause> {
        self.stop_cause.borrow().clone()
    }

    /// Completes once the run stops.
    pub(super) async fn stopped(&self) -> StopCause {
        let mut changes = self.stop_cause.subscribe();
        loop {
            if let Some(cause) = self.stop_cause() {
                return cause;
            }
            let _sender_outlives_this = changes.changed().await;
        }
    }

    /// Lets a submitter that detaches submit the rest of its input, and abandons the input otherwise.
    async fn stop_adding_parts(
        &self,
        pending: Option<impl Future<Output = Result<(), ApiError>>>,
    ) -> Option<Result<(), ApiError>> {
        let (Some(StopCause::Detached(detachment)), DeliveryRole::Submitter, Some(pending)) =
            (self.stop_cause(), self.session.role, pending)
        else {
            return None;
        };
        self.parts.detach(detachment);
        let added = pending.await;
        self.has_more_input.set(added.is_err());
        Some(added)
    }

    /// Leaves no job running that a stopped run should not have, and no run waiting for parts in vain.
    async fn close_run(&self) {
        let DeliverySession { client, role, .. } = *self.session;
        match self.stop_cause() {
            Some(StopCause::Disconnected(_)) => {}
            None | Some(StopCause::Detached(_) | StopCause::WorkerEnded) => {
                if self.has_more_input.get() && role == DeliveryRole::Submitter {
                    let latest = self.parts.latest_id();
                    let _shown_as_running_otherwise =
                        timeout(CANCEL_TIMEOUT, client.end_run(&latest, true)).await;
                }
            }
            Some(_) => self.cancel_run(CANCEL_TIMEOUT).await,
        }
    }

    /// Forgets a part whose results have all arrived.
    pub(super) async fn retire(&self, part: &ActivePart) {
        self.parts.retire(part);
        self.unreported.borrow_mut().push_back(part.job_ids.take());
        // Until every earlier task has been printed, the results of any later part may still be waiting.
        let signals = &self.parts.signals;
        let printed_count = signals.printed_count.load(Ordering::Relaxed);
        let is_oldest = self
            .parts
            .active_parts()
            .iter()
            .all(|it| it.first_position > part.first_position);
        let is_written = is_oldest && printed_count >= part.first_position;
        if is_written && !signals.has_problems.load(Ordering::Relaxed) {
            self.report_delivered(UNREPORTED_PARTS_MAX).await;
        }
    }

    /// Tells the swarm that it may delete all but the latest `kept_count` parts.
    async fn report_delivered(&self, kept_count: usize) {
        let count = self.unreported.borrow().len().saturating_sub(kept_count);
        let parts = Vec::from_iter(self.unreported.borrow_mut().drain(..count));
        if self.session.role != DeliveryRole::EmbeddedSubmitter {
            let client = self.session.client;
            let reports =
                futures::stream::iter(&parts).map(|it| report_continued_job_delivered(client, it));
            reports
                .buffer_unordered(CONCURRENT_REPORTS_MAX)
                .count()
                .await;
        }
    }

    async fn replicate_before_leaving(&self, interrupts: &mut InterruptReceiver<'_>) {
        let give_up = async {
            tokio::select! {
                () = interrupts.wait_for_abort() => {}
                () = sleep(SHUTDOWN_REPLICATION_TIMEOUT), if self.is_shutting_down.get() => {}
            }
        };
        let jobs = Vec::from_iter(self.parts.active_parts().iter().map(|it| it.latest_id()));
        replicate_before_leaving(self.session.client, self.session.id, &jobs, give_up).await;
    }

    async fn wait_for_interrupt(&self, interrupts: &mut InterruptReceiver<'_>) -> StopCause {
        loop {
            match (interrupts.next().await, self.session.role) {
                (UserInterrupt::DetachKey, DeliveryRole::EmbeddedSubmitter) => self.frontend.info(
                    "cannot detach, because the job runs on a node inside this command\n\
                     hint: start a node with `swarm start` before `swarm run`",
                ),
                (_, DeliveryRole::EmbeddedSubmitter) => return StopCause::Cancelled,
                (UserInterrupt::Terminate, DeliveryRole::Submitter | DeliveryRole::Owner) => {
                    return StopCause::Cancelled;
                }
                (UserInterrupt::Shutdown, DeliveryRole::Submitter | DeliveryRole::Owner)
                    if self.parts.first.plan.has_side_effects =>
                {
                    return StopCause::Cancelled;
                }
                (UserInterrupt::Shutdown, _) => {
                    self.is_shutting_down.set(true);
                    return StopCause::Detached(Detachment::Signalled);
                }
                (UserInterrupt::DetachKey, _) => return StopCause::Detached(Detachment::Requested),
                _ => return StopCause::Detached(Detachment::Signalled),
            }
        }
    }

    fn create_monitor(&self) -> JobMonitor<'_> {
        let is_watched = self.frontend.is_interactive(OutputStream::Stderr);
        let wait = WaitOptions {
            is_attached: self.session.is_attached(),
            // Streamed output has unfinished lines, and shows the progress by itself.
            shows_progress: self.parts.first.plan.output.progress
                || (is_watched && self.live.is_none()),
            ..WaitOptions::default()
        };
        JobMonitor::new(self.session.client, self.session.full_id, wait)
    }

    /// Updates the progress display and reports why the oldest part waits. Returns the reason if no node
    /// can run the rest of it and this session may cancel it.
    async fn watch_parts(&self, monitor: &mut JobMonitor<'_>) -> String {
        let DeliverySession { client, role, .. } = *self.session;
        let mut was_unrunnable = false;
        let mut watched_id = String::new();
        loop {
            let progress = self.parts.progress();
            let mut running = self.parts.active_parts().into_iter();
            let Some(part) = running.find(|it| !it.is_stopped.get()) else {
                let _looks_again_anyway = timeout(REDRAW_INTERVAL, progress).await;
                continue;
            };
            if watched_id != part.latest_id() {
                watched_id = part.latest_id();
                monitor.watch_replication(&watched_id, part.is_acknowledged.get());
            }
            monitor.other_tasks = self.parts.tasks_outside(&part);
            // The follower deals with an unreachable node.
            let job = monitor.refresh(&watched_id).await;
            let Some(job) = job.ok().filter(|it| !it.item.is_finished()) else {
                sleep(REDRAW_INTERVAL).await;
                continue;
            };
            let stalls = &mut monitor.stalls;
            if !(was_unrunnable || stalls.time_until_poll().is_zero()) {
                continue;
            }
            let report = stalls.poll(client, &job.item, true).await;
            let reason = stalls
                .take_unrunnable_reason()
                .filter(|_| role != DeliveryRole::Observer);
            // A single report may predate news about the nodes, so it takes two in a row.
            match (
                std::mem::replace(&mut was_unrunnable, reason.is_some()),
                reason,
                report,
            ) {
                (true, Some(reason), _) => return reason,
                (_, None, Some(report)) if stalls.is_blocked() => self.frontend.info(report),
                (_, None, Some(report)) => self.frontend.progress(report),
                _ => {}
            }
        }
    }

    /// Cancels whatever the run has submitted, or is just submitting.
    pub(super) async fn cancel_run(&self, limit: Duration) {
        let DeliverySession {
            client, full_id, ..
        } = *self.session;
        let parts = self.parts.active_parts();
        let running = parts.iter().filter(|it| !it.is_stopped.get());
        let cancel_the_rest = async {
            client.cancel_latest_submission().await?;
            client.forget_submission();
            // This reaches the parts that this process has not seen, and ends the run.
            if self.has_more_input.get() {
                client.cancel(full_id).await?;
            }
            Ok::<_, ApiError>(())
        };
        let (_, rest) = tokio::join!(
            join_all(running.map(|it| self.cancel_part(it, limit))),
            timeout(limit, cancel_the_rest)
        );
        if !matches!(rest, Ok(Ok(()))) {
            self.warn_of_unconfirmed_cancellation();
        }
    }

    pub(super) async fn cancel_part(&self, part: &ActivePart, limit: Duration) {
        match timeout(limit, self.session.client.cancel_part(&part.latest_id())).await {
            Ok(Ok(_)) => part.is_stopped.set(true),
            Ok(Err(_)) | Err(_) => self.warn_of_unconfirmed_cancellation(),
        }
    }

    fn warn_of_unconfirmed_cancellation(&self) {
        let DeliverySession { id, role, .. } = *self.session;
        if role != DeliveryRole::EmbeddedSubmitter && !self.has_warned_of_cancellation.replace(true)
        {
            let text = "the cancellation is not confirmed, so the job may still be running";
            let warning = Notice::new(NoticeLevel::Warning, text);
            self.frontend
                .notify(warning.hint(format!("run `swarm cancel {id}`")));
        }
    }

    /// Returns the error for Ctrl-C, without waiting for the worker. The journal lets the next
    /// delivery complete or undo what the worker was doing.
    async fn abort_on_interrupt(&self, interrupts: &mut InterruptReceiver<'_>) -> ApiError {
        interrupts.wait_for_abort().await;
        match self.stop_cause() {
            None
            | Some(StopCause::Detached(_) | StopCause::Disconnected(_) | StopCause::WorkerEnded) => {
                if self.has_more_input.get() && self.session.role == DeliveryRole::Submitter {
                    self.frontend
                        .warn("the rest of the input was not submitted");
                    let _shown_as_running_otherwise =
                        timeout(LAST_CANCEL_TIMEOUT, self.close_run()).await;
                }
                self.detached_error()
            }
            Some(_) => {
                self.cancel_run(LAST_CANCEL_TIMEOUT).await;
                ApiError::new(ErrorCode::Detached, "interrupted").hint(self.rerun_hint())
            }
        }
    }
}
