//! Runs one batch on any backend: takes tasks of a lease, renders and stages them, runs them, and
//! collects and reports their outcomes.
//!
//! Invariant: when a wasm host crashes, the task that caused it is identified. The tasks that were
//! in flight are rerun one at a time, and a task that crashes two hosts on its own fails.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use swarm_executor::{
    Backend, BatchProgressListener, CaptureFileRegion, CheckpointOptions, MemoryReservation as _,
    StoppableProcess, TaskBatchExecutionError, TaskResult,
};
use swarm_protocol::{AttemptStatus, FreezerState, InputFile, Outcome};
use swarm_store::BlobStore;

use super::metrics::TaskAttemptCounters;
use super::reservations::TaskResourceReservation;
use super::server::{RouterConnector, ServerSession};
use super::slots::{AbortSignal, WorkRequest};
use super::stage::{
    AttemptCheckpoints, LeaseCheckpoints, OutOfMemoryAction, PreparedStage, SpawnError, TaskFiles,
};
use super::tasks::{DequeuedTask, LeasedTaskQueue};
use crate::live_logs::{LiveLogRegistrationGuard, LiveTaskOutputRegistry};

/// A task fails once this many wasm host processes have crashed while running it alone. A single
/// crash may have another cause.
const HOST_CRASHES_MAX: u8 = 2;
/// A task fails once this many wasm hosts have exited before reading it. Such an exit is not the
/// task's fault, but a node on which no host survives must not retry forever.
const IDLE_HOST_EXITS_MAX: u8 = 10;
/// Limit on reruns of a task after the disk was full. Space may have been freed, but less than the
/// task needs.
const DISK_FULL_RETRIES_MAX: u8 = 3;

/// The resources of the slot that runs a batch.
#[derive(Clone, Copy)]
pub(super) struct BatchSlotResources<'a> {
    pub(super) slot: usize,
    pub(super) reservation: &'a TaskResourceReservation,
    pub(super) abort: &'a AbortSignal,
    pub(super) live_logs: &'a LiveTaskOutputRegistry,
    pub(super) metrics: &'a TaskAttemptCounters,
}

/// Runs one batch of tasks from a lease. Tasks that are still unreported on drop, including after a
/// panic, are requeued.
pub(super) struct TaskBatchRunner<'a> {
    stage: &'a PreparedStage,
    tasks: &'a LeasedTaskQueue,
    /// Guards the outputs until the lease has reported them.
    blobs: &'a BlobStore,
    context: BatchSlotResources<'a>,
    lease_checkpoints: Option<&'a Arc<LeaseCheckpoints>>,
    router: Option<&'a RouterConnector>,
    shared_objects: Option<&'a RouterConnector>,
    /// Set while the batch's only task serves calls.
    server: Option<ServerSession>,
    /// The checkpoints of the batch's only task.
    checkpoints: Option<Arc<AttemptCheckpoints>>,
    /// Cancels this batch of tasks. Set when the tasks are dequeued; the lease's task queue keeps a
    /// clone with each running task, so that it can stop the task.
    cancel_handle: Option<Arc<dyn StoppableProcess>>,
    /// Unfinished tasks, in the order in which the backend runs them.
    in_flight: VecDeque<(DequeuedTask, TaskFiles)>,
    unreported: VecDeque<UnreportedTaskOutcome>,
    /// Keeps the output of the running task in the live logs.
    live_output: Option<LiveLogRegistrationGuard<'a>>,
    /// When the batch started or the backend last delivered results.
    last_response: Instant,
}

struct UnreportedTaskOutcome {
    task: DequeuedTask,
    outcome: Outcome,
    /// How long the task occupied the slot.
    busy: Duration,
}

/// The cancel handle of a task that never starts.
struct NoopCancelHandle;

impl StoppableProcess for NoopCancelHandle {
    fn stop(&self) {}

    fn set_freezer_state(&self, _: FreezerState) {}
}

impl<'a> TaskBatchRunner<'a> {
    pub(super) fn new(request: &'a WorkRequest, context: BatchSlotResources<'a>) -> Self {
        Self {
            stage: &request.stage,
            tasks: &request.tasks,
            blobs: &request.blobs,
            context,
            lease_checkpoints: request.checkpoints.as_ref(),
            router: request.router.as_deref(),
            shared_objects: request.shared_objects.as_deref(),
            server: None,
            checkpoints: None,
            cancel_handle: None,
            in_flight: VecDeque::new(),
            unreported: VecDeque::new(),
            live_output: None,
            last_response: Instant::now(),
        }
    }

    /// Runs the next tasks of the lease and collects their outcomes. [`Self::report`] must follow, once
    /// this has been repeated for as long as it [is serving](Self::is_serving).
    pub(super) fn run(&mut self, mut backend: Box<dyn Backend + '_>) {
        let cancel_handle = backend.cancel_handle();
        self.context.abort.register(&cancel_handle);
        let mut invocations = Vec::new();
        for (task, calls) in self.take_tasks(cancel_handle) {
            let staged = self
                .stage
                .render(&task, self.context.slot)
                .and_then(|mut action| {
                    action.inputs.task_links.extend(calls);
                    self.stage.stage_action(action, backend.directories())
                });
            let started = staged.and_then(|mut staged| {
                if let Some(router) = self.shared_objects {
                    let (logs, key) = (
                        self.context.live_logs.clone(),
                        self.stage.task_key(task.index),
                    );
                    let read_log = Arc::new(move || logs.accesses(key));
                    staged.1.listen_for_calls(router, task.index, read_log)?;
                }
                self.stage.record_in_place_start(task.index)?;
                Ok((staged, self.start_checkpoints(task)?))
            });
            match started {
                Ok(((mut invocation, files), checkpoints)) => {
                    invocation.checkpoints = checkpoints.map(Box::new);
                    invocations.push(invocation);
                    self.in_flight.push_back((task, files));
                }
                Err(error) => self.finish_without_output(
                    task,
                    self.stage.status_for_error(&error),
                    Duration::ZERO,
                ),
            }
        }
        if invocations.is_empty() {
            return;
        }
        match backend.run(invocations, self) {
            Ok(results) => self.collect(results),
            Err(error) => self.on_run_error(error),
        }
    }

    /// Whether the task waits for another batch of calls.
    pub(super) const fn is_serving(&self) -> bool {
        self.server.is_some()
    }

    /// Returns the tasks to run in `process`. A server comes with its next batch of calls.
    fn take_tasks(
        &mut self,
        process: Arc<dyn StoppableProcess>,
    ) -> Vec<(DequeuedTask, Option<InputFile>)> {
        let process = &*self.cancel_handle.insert(process);
        let server = match self.server.take() {
            Some(server) => server,
            None => {
                self.last_response = Instant::now();
                let tasks = self.tasks.take(self.stage.batch_size(), process);
                let router = self.router.zip(tasks.first());
                match router.and_then(|(router, task)| router.connect(*task)) {
                    Some(server) => server,
                    None => return tasks.into_iter().map(|task| (task, None)).collect(),
                }
            }
        };
        let task = server.task;
        let may_continue = self.tasks.continue_in(&task, process);
        let Some(calls) = may_continue.then(|| server.next_batch()).flatten() else {
            self.finish_server(task);
            return Vec::new();
        };
        self.server = Some(server);
        vec![(task, Some(calls))]
    }

    /// Sends a result to the task's router, and returns whether that was possible.
    fn stream_result(&mut self, result: &TaskResult, files: &TaskFiles) -> bool {
        let server = self.server.take().filter(ServerSession::is_connected);
        let Some((result, server)) =
            server.and_then(|it| Some((files.to_streamed_result(result)?, it)))
        else {
            return false;
        };
        match server.send(result) {
            true => self.server = Some(server),
            false => self.finish_server(server.task),
        }
        true
    }

    fn finish_server(&mut self, task: DequeuedTask) {
        self.finish_without_output(task, AttemptStatus::Exited(0), self.last_response.elapsed());
    }

    /// Fetches the checkpoint from which a task restarts, if its stage has checkpoints.
    fn start_checkpoints(
        &mut self,
        task: DequeuedTask,
    ) -> Result<Option<CheckpointOptions>, SpawnError> {
        let Some(lease) = self.lease_checkpoints else {
            return Ok(None);
        };
        let path = self.stage.checkpoint_path(task.index)?;
        let attempt = lease.start_attempt(task, &|| self.is_cancelled(&task));
        Ok(Some(self.checkpoints.insert(attempt).options(path)))
    }

    /// Fails the next task of the lease, because no backend could be created for it.
    /// [`Self::report`] must follow.
    pub(super) fn fail_next_task(&mut self, error: &SpawnError) {
        let served = self.server.as_ref().map(|server| server.task);
        if let Some(task) = served.or_else(|| {
            let process = self.cancel_handle.insert(Arc::new(NoopCancelHandle));
            self.tasks.take(1, process).pop()
        }) {
            self.finish_without_output(task, self.stage.status_for_error(error), Duration::ZERO);
        }
    }

    /// Hands the collected outcomes to the lease. This may wait for disk space, so the tasks' files
    /// should be removed first.
    pub(super) fn report(&mut self) {
        while let Some(finished) = self.unreported.pop_front() {
            self.report_task(finished);
        }
    }

    /// Stores the outputs of the oldest in-flight tasks, one per result, and queues their outcomes.
    fn collect(&mut self, results: Vec<TaskResult>) {
        self.live_output = None;
        let first = self.unreported.len();
        let count = u32::try_from(results.len().max(1)).unwrap_or(u32::MAX);
        for result in results {
            let Some((task, files)) = self.in_flight.pop_front() else {
                break;
            };
            if self.stream_result(&result, &files) {
                continue;
            }
            let outcome =
                self.stage
                    .collect_outcome(task.index, result, files, self.blobs, &|| {
                        self.is_cancelled(&task)
                    });
            self.unreported.push_back(UnreportedTaskOutcome {
                task,
                outcome,
                busy: Duration::ZERO,
            });
        }
        let busy = self.last_response.elapsed() / count;
        self.unreported
            .range_mut(first..)
            .for_each(|finished| finished.busy = busy);
        self.stage.record_task_duration(busy);
    }

    /// Requeues or fails the tasks that were in flight when the backend failed.
    fn on_run_error(&mut self, error: TaskBatchExecutionError) {
        self.live_output = None;
        self.server = None;
        let busy = self.last_response.elapsed();
        match error {
            // Dropping the batch returns the tasks to the lease.
            TaskBatchExecutionError::Cancelled => {}
            TaskBatchExecutionError::Sandbox(error) => self.finish_all(
                &self.stage.status_for_error(&SpawnError::Command(error)),
                busy,
            ),
            TaskBatchExecutionError::Workspace(error) => {
                self.finish_all(&self.stage.status_for_error(&error.into()), busy);
            }
            TaskBatchExecutionError::Unresponsive
            | TaskBatchExecutionError::Crashed(_)
            | TaskBatchExecutionError::ExitedWhileIdle(_)
                if self.in_flight.len() > 1 =>
            {
                self.in_flight
                    .drain(..)
                    .for_each(|(task, _)| self.tasks.requeue_isolated(task));
            }
            TaskBatchExecutionError::Unresponsive => {
                self.finish_all(&AttemptStatus::TimedOut, busy)
            }
            TaskBatchExecutionError::Crashed(exit) => {
                let Some((mut task, _)) = self.in_flight.pop_front() else {
                    return;
                };
                task.host_crashes += 1;
                if task.host_crashes < HOST_CRASHES_MAX {
                    return self.tasks.requeue_isolated(task);
                }
                let reason =
                    format!("the task crashed {HOST_CRASHES_MAX} wasm hosts; last exit: {exit}");
                self.finish_without_output(task, AttemptStatus::HostCrashed(reason), busy);
            }
            TaskBatchExecutionError::ExitedWhileIdle(exit) => {
                tracing::warn!(%exit, "wasm host exited while idle");
                let Some((mut task, _)) = self.in_flight.pop_front() else {
                    return;
                };
                task.idle_host_exits += 1;
                if task.idle_host_exits < IDLE_HOST_EXITS_MAX {
                    return self.tasks.requeue_isolated(task);
                }
                let reason = format!(
                    "{IDLE_HOST_EXITS_MAX} wasm hosts exited before starting the task; \
                     last exit: {exit}"
                );
                self.finish_without_output(task, AttemptStatus::HostCrashed(reason), busy);
            }
        }
    }

    fn finish_all(&mut self, status: &AttemptStatus, busy: Duration) {
        while let Some((task, _)) = self.in_flight.pop_front() {
            self.finish_without_output(task, status.clone(), busy);
        }
    }

    fn finish_without_output(&mut self, task: DequeuedTask, status: AttemptStatus, busy: Duration) {
        self.server = None;
        self.unreported.push_back(UnreportedTaskOutcome {
            task,
            outcome: Outcome::without_output(status),
            busy,
        });
    }

    /// Reports the outcome of a task, unless the task is to run again on this node.
    fn report_task(
        &self,
        UnreportedTaskOutcome {
            mut task,
            mut outcome,
            busy,
        }: UnreportedTaskOutcome,
    ) {
        if let Some(checkpoints) = self
            .checkpoints
            .as_ref()
            .filter(|_| !outcome.status.is_success())
        {
            if checkpoints.fall_back(&outcome.status) {
                return self.tasks.requeue_isolated(task);
            }
            checkpoints.wait_until_recorded(&|| self.is_cancelled(&task));
        }
        match outcome.status {
            AttemptStatus::Cancelled if self.context.abort.is_raised() => {
                return self.tasks.requeue([task].into_iter());
            }
            // A full disk is not the task's fault. It runs elsewhere, or when there is room again.
            AttemptStatus::Lost if !self.stage.wait_for_disk_space(|| self.is_cancelled(&task)) => {
                return self.tasks.give_back(task);
            }
            // The disk has some room, but the task may never fit in it.
            AttemptStatus::Lost if task.disk_full_retries < DISK_FULL_RETRIES_MAX => {
                task.disk_full_retries += 1;
                return self.tasks.requeue_isolated(task);
            }
            AttemptStatus::OutOfMemory => {
                let used_bytes = outcome.usage.as_ref().map_or(0, |usage| usage.memory_bytes);
                match self
                    .stage
                    .on_out_of_memory(used_bytes, self.context.reservation.bytes())
                {
                    OutOfMemoryAction::Retry => return self.tasks.requeue_isolated(task),
                    OutOfMemoryAction::Reject(reason) => {
                        outcome = Outcome {
                            usage: outcome.usage,
                            ..Outcome::without_output(AttemptStatus::Rejected(reason))
                        }
                    }
                    OutOfMemoryAction::Fail => {}
                }
            }
            _ => {}
        }
        if outcome.status.is_success() {
            outcome.consumed = self.stage.consumed_by(task.index).map(Box::new);
        }
        self.stage.remove_task_inputs(&task);
        self.context.metrics.record_attempt(&outcome.status, busy);
        self.tasks.finish(&task, outcome, busy);
    }

    fn is_cancelled(&self, task: &DequeuedTask) -> bool {
        self.tasks.is_stopped(task) || self.context.abort.is_raised()
    }
}

impl BatchProgressListener for TaskBatchRunner<'_> {
    fn on_live_accesses(&mut self, log: swarm_executor::LiveAccessLog) {
        if let Some(registration) = &self.live_output {
            registration.add_accesses(log);
        }
    }

    fn on_live_output(&mut self, output: [CaptureFileRegion; 2]) {
        let Some((task, _)) = self.in_flight.front() else {
            return;
        };
        let BatchSlotResources {
            live_logs, slot, ..
        } = self.context;
        // Unregister the previous task's live output first. Dropping its guard after the new
        // registration would clear the new entry.
        self.live_output = None;
        self.live_output = Some(live_logs.register(slot, self.stage.task_key(task.index), output));
    }

    fn on_long_task(&mut self, finished: Vec<TaskResult>) {
        self.collect(finished);
        self.report();
        self.last_response = Instant::now();
        // The first task turned out to be slow; requeue the others so that they do not wait for it.
        self.tasks
            .requeue(self.in_flight.drain(1..).map(|(task, _)| task));
    }
}

impl Drop for TaskBatchRunner<'_> {
    fn drop(&mut self) {
        if let Some(cancel_handle) = &self.cancel_handle {
            self.tasks.requeue_unfinished(cancel_handle);
        }
    }
}
