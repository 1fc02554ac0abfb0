//! Runs leases. Each has a tokio task that fetches its blobs, runs its tasks, and reports their
//! outcomes.
//!
//! Invariants:
//! - Outcomes are reported every [`REPORT_INTERVAL`] and when a slot becomes idle, and all are
//!   reported before the tokio task exits.
//! - Tasks that no slot took, and all tasks of a lease that panicked, are reported as lost so that
//!   they run elsewhere.
//! - Tasks that cannot start yet are released, which costs them no attempt.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use swarm_protocol::{
    AttemptStatus, Event, FreezerState, LeaseId, LeasedTaskBatch, Outcome, StageSpec,
    TaskIndexRange,
};
use swarm_store::BlobGuard;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::timeout;
use tracing::Instrument as _;

use super::TaskRunner;
use super::outcomes::RunLengthEncodedOutcomes;
use super::server::RouterConnector;
use super::slots::WorkRequest;
use super::stage::{LeasePrepareFailure, LeasePrepareFailureKind, PreparedStage};
use super::tasks::LeasedTaskQueue;
use crate::call_routers::{ROUTER_LABEL, SHARED_OBJECTS_LABEL};
use crate::core::activity_log::lease_span;

/// Interval between outcome reports while a lease runs. Reports are batched because each one also
/// wakes other nodes.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// How long the report for a slot that has become idle waits for the lease's other slots, which
/// finish at about the same time if the tasks are short.
const IDLE_SLOT_REPORT_DELAY: Duration = Duration::from_millis(2);

/// If preparing a lease (fetching inputs, compiling) takes longer than this, the node requests
/// other tasks for its slots in the meantime. Such a request takes much less time than this.
const SLOW_PREPARE_THRESHOLD: Duration = Duration::from_millis(500);

/// The average time for which a lease that cannot start yet keeps its slots before it is released.
/// The node may be granted the same tasks again at once.
const RELEASE_PAUSE: Duration = Duration::from_secs(1);

/// A handle for stopping a running lease.
pub(super) struct LeaseStopHandle {
    tasks: Arc<LeasedTaskQueue>,
    has_checkpoints: bool,
    /// Whether a task that was interrupted here may start again elsewhere, just to save time.
    may_repeat_tasks: bool,
    abort_handle: AbortHandle,
}

impl TaskRunner {
    /// Starts running the tasks of a batch. Their outcomes are delivered as
    /// [`Event::TasksFinished`].
    pub(crate) fn run(&self, batch: LeasedTaskBatch) {
        let id = batch.lease;
        let tasks = Arc::new(LeasedTaskQueue::new(&batch.tasks));
        let stage = batch.spec.stages.get(usize::from(id.shard.stage));
        let has_checkpoints = stage.is_some_and(|it| it.options.checkpoint.is_some());
        let may_repeat_tasks = stage.is_some_and(StageSpec::allows_speculation);
        let runner = self.clone();
        let lease = LeasedBatchRunner {
            batch,
            tasks: Arc::clone(&tasks),
            runner: self.clone(),
        };
        let run = tokio::spawn(async move { lease.run().await }.instrument(lease_span(id)));
        self.0.leases.lock().insert(
            id,
            LeaseStopHandle {
                tasks: Arc::clone(&tasks),
                has_checkpoints,
                may_repeat_tasks,
                abort_handle: run.abort_handle(),
            },
        );
        tokio::spawn(async move {
            let has_panicked = run.await.is_err_and(|error| error.is_panic());
            runner.remove_lease(id, &tasks);
            if has_panicked {
                tracing::error!(lease = ?id, "lease runner panicked; reporting its tasks as lost");
                tasks.stop(tasks.ranges());
                runner
                    .report_outcomes(
                        id,
                        RunLengthEncodedOutcomes::uniform(
                            tasks.ranges(),
                            &Outcome::without_output(AttemptStatus::Lost),
                        ),
                    )
                    .await;
            }
        });
    }

    /// Cancels these tasks of a lease, whether queued or running. They produce no outcome.
    pub(crate) fn stop(&self, lease: LeaseId, tasks: &[TaskIndexRange]) {
        let leases = self.0.leases.lock();
        let Some(running) = leases.get(&lease) else {
            return;
        };
        running.tasks.stop(tasks);
        if running.tasks.all_stopped() {
            // The lease may be waiting for blobs that are no longer needed. Slots that still run
            // its tasks discard their outcomes.
            running.abort_handle.abort();
        }
    }

    /// Freezes or thaws the running tasks of a lease. Freezing gives up its other tasks, and notifies
    /// the protocol core with [`Event::Released`].
    pub(crate) fn set_freezer_state(&self, lease: LeaseId, state: FreezerState) {
        let leases = self.0.leases.lock();
        let Some(running) = leases.get(&lease) else {
            return;
        };
        running.tasks.set_freezer_state(state);
        if state == FreezerState::Frozen {
            let tasks = running.tasks.take_queued();
            tokio::spawn((self.0.services.send_event)(Event::Released {
                lease,
                tasks,
            }));
        }
    }

    /// Whether any task runs and is not frozen.
    pub(crate) fn has_active_task(&self) -> bool {
        let leases = self.0.leases.lock();
        leases.values().any(|lease| lease.tasks.has_active_task())
    }

    /// Whether a task with checkpoints is running, or waiting for its last one to be recorded.
    pub(crate) fn has_checkpointed_task(&self) -> bool {
        let leases = self.0.leases.lock();
        leases
            .values()
            .any(|lease| lease.has_checkpoints && lease.tasks.has_running_task())
    }

    /// Stops every task of every lease.
    pub(crate) fn stop_all(&self) {
        for running in self.0.leases.lock().values() {
            running.tasks.stop(running.tasks.ranges());
            running.abort_handle.abort();
        }
    }

    /// Gives up the tasks of a lease that wait for a slot, so that they can run elsewhere, and
    /// notifies the protocol core with [`Event::Released`] if there are any.
    pub(crate) fn release_queued(&self, lease: LeaseId) {
        let leases = self.0.leases.lock();
        let tasks = leases
            .get(&lease)
            .map(|it| it.tasks.take_waiting(it.may_repeat_tasks));
        if let Some(tasks) = tasks.filter(|tasks| !tasks.is_empty()) {
            let released = Event::Released { lease, tasks };
            tokio::spawn((self.0.services.send_event)(released));
        }
    }

    /// Gives up and returns the leased tasks that have not started, and with `include_running` also
    /// stops and returns the running ones. Outcomes of finished tasks are still reported.
    pub(crate) fn release_tasks(
        &self,
        include_running: bool,
    ) -> Vec<(LeaseId, Vec<TaskIndexRange>)> {
        let release = |(id, running): (&LeaseId, &LeaseStopHandle)| {
            let queued = running.tasks.take_queued();
            let released = if include_running {
                running.tasks.ranges().to_vec()
            } else {
                queued
            };
            if include_running {
                running.tasks.stop_for_migration();
            }
            (!released.is_empty()).then_some((*id, released))
        };
        self.0.leases.lock().iter().filter_map(release).collect()
    }

    fn remove_lease(&self, id: LeaseId, tasks: &Arc<LeasedTaskQueue>) {
        let mut leases = self.0.leases.lock();
        // Remove the entry only if it is still this one: a lease with the same id may have been
        // granted again in the meantime, with a different task set.
        if leases
            .get(&id)
            .is_some_and(|running| Arc::ptr_eq(&running.tasks, tasks))
        {
            leases.remove(&id);
        }
    }

    async fn report_outcomes(
        &self,
        lease: LeaseId,
        RunLengthEncodedOutcomes {
            ranges: outcomes,
            busy,
            runs,
        }: RunLengthEncodedOutcomes,
    ) {
        if !outcomes.is_empty() {
            self.0.runs.add((lease.shard.job, lease.shard.stage), runs);
            (self.0.services.send_event)(Event::TasksFinished {
                lease,
                outcomes,
                busy,
            })
            .await;
        }
    }
}

/// Drives one granted batch of tasks from preparation to the final report.
struct LeasedBatchRunner {
    batch: LeasedTaskBatch,
    tasks: Arc<LeasedTaskQueue>,
    runner: TaskRunner,
}

impl LeasedBatchRunner {
    async fn run(&self) {
        if self.batch.is_expansion() {
            return self.run_expansion().await;
        }
        match self.prepare().await {
            Ok((stage, guard)) => self.run_tasks(stage, &guard).await,
            Err(failure) => self.on_prepare_failed(failure).await,
        }
        self.finish_queued(AttemptStatus::Lost).await;
    }

    /// Runs the built-in expansion task, which submits the tasks that this job added dynamically as
    /// a new job, and prints the new job's id.
    async fn run_expansion(&self) {
        let guard = self.runner.0.stages.blobs.guard([]);
        let stages = self.runner.0.stages.with_guard(&guard);
        match stages.submit_next_generation(&self.batch).await {
            Ok(outcome) => {
                self.report_outcomes(RunLengthEncodedOutcomes::uniform(
                    &self.tasks.take_queued(),
                    &outcome,
                ))
                .await;
            }
            Err(error) => {
                let failure = stages.classify_failure(error, guard.hashes(), &self.batch);
                self.on_prepare_failed(failure.await).await;
            }
        }
    }

    /// Prepares the lease's stage. If that is slow, notifies the core so that the node takes other
    /// tasks in the meantime.
    async fn prepare(&self) -> Result<(Arc<PreparedStage>, BlobGuard), LeasePrepareFailure> {
        let lease = self.batch.lease;
        let mut prepare = pin!(self.prepare_viable_tasks());
        if let Ok(prepared) = timeout(SLOW_PREPARE_THRESHOLD, &mut prepare).await {
            return prepared;
        }
        (self.runner.0.services.send_event)(Event::WaitingForInputs {
            lease,
            is_waiting: true,
        })
        .await;
        let prepared = prepare.await;
        (self.runner.0.services.send_event)(Event::WaitingForInputs {
            lease,
            is_waiting: false,
        })
        .await;
        prepared
    }

    /// Prepares the lease, giving up those tasks whose inputs keep the others from starting.
    /// Returns the stage, and the guard of the remaining tasks' inputs.
    async fn prepare_viable_tasks(
        &self,
    ) -> Result<(Arc<PreparedStage>, BlobGuard), LeasePrepareFailure> {
        let stages = &self.runner.0.stages;
        let mut batch = Cow::Borrowed(&self.batch);
        loop {
            let guard = stages.blobs.guard([]);
            let failure = match stages.prepare(&batch, &guard).await {
                Ok(stage) => return Ok((stage, guard)),
                Err(failure) => failure,
            };
            match failure.kind {
                LeasePrepareFailureKind::TooManyInputs => {
                    let indexes = batch.tasks.iter().flat_map(|(range, _)| range.indexes());
                    let indexes = Vec::from_iter(indexes);
                    let later_half = BTreeSet::from_iter(&indexes[indexes.len() / 2..]);
                    let released = self.tasks.withdraw(|task| later_half.contains(&task));
                    self.release(released).await;
                }
                LeasePrepareFailureKind::MissingInputOf(tasks) => {
                    let rejected = self.tasks.withdraw(|task| tasks.contains(&task));
                    self.reject(&rejected, failure.reason).await;
                }
                _ => return Err(failure),
            }
            batch.to_mut().tasks = self.tasks.queued();
        }
    }

    /// Dispatches the tasks to slots, and reports outcomes until the last slot is done. Their
    /// outputs are added to `guard`.
    async fn run_tasks(&self, stage: Arc<PreparedStage>, guard: &BlobGuard) {
        let tasks = self
            .tasks
            .ranges()
            .iter()
            .map(|range| range.count as usize)
            .sum();
        let slots = self.runner.0.stages.max_concurrency(&stage).min(tasks);
        let checkpoints = self
            .runner
            .0
            .stages
            .lease_checkpoints(&self.batch, &self.tasks)
            .await;
        self.tasks.mark_dispatched();
        let connect = &self.runner.0.services.connect_to_router;
        let [router, shared_objects] = [ROUTER_LABEL, SHARED_OBJECTS_LABEL]
            .map(|label| RouterConnector::new(&self.batch, label, connect).map(Arc::new));
        let (done_guard, mut slots_done) = mpsc::channel(1);
        let work_request = |done| WorkRequest {
            stage: Arc::clone(&stage),
            tasks: Arc::clone(&self.tasks),
            blobs: self.runner.0.stages.blobs.with_guard(guard),
            checkpoints: checkpoints.clone(),
            router: router.clone(),
            shared_objects: shared_objects.clone(),
            done,
        };
        for _ in 0..slots {
            self.runner
                .0
                .slots
                .enqueue(work_request(done_guard.clone()))
                .await;
        }
        let weak_guard = done_guard.downgrade();
        drop(done_guard);
        let mut reserved_bytes = stage.reserved_bytes();
        while let Some(trigger) = next_report_trigger(&mut slots_done).await {
            self.report_reservation(&stage, &mut reserved_bytes).await;
            self.report_progress().await;
            if trigger == ReportTrigger::IdleSlot {
                // A slot that gave up on the lease would otherwise be asked again at once.
                continue;
            }
            // Request another slot if tasks are queued again: a slot that hits a slow task requeues
            // the rest of its batch, possibly after the lease's other slots have finished.
            if !self.tasks.is_drained() && slots_done.sender_strong_count() < slots {
                weak_guard.upgrade().into_iter().for_each(|done_guard| {
                    self.runner.0.slots.try_enqueue(work_request(done_guard))
                });
            }
        }
        self.report_reservation(&stage, &mut reserved_bytes).await;
        self.report_progress().await;
    }

    async fn report_progress(&self) {
        self.report_outcomes(self.tasks.take_outcomes()).await;
        let given_back = self.tasks.take_given_back();
        if !given_back.is_empty() {
            self.release(given_back).await;
        }
    }

    /// Tells the core if the stage's attempts now reserve more than `known_bytes`, so that it
    /// requests fewer of them.
    async fn report_reservation(&self, stage: &PreparedStage, known_bytes: &mut u64) {
        let (lease, bytes) = (self.batch.lease, stage.reserved_bytes());
        if bytes > std::mem::replace(known_bytes, bytes) {
            (self.runner.0.services.send_event)(Event::ReservationRaised { lease, bytes }).await;
        }
    }

    async fn on_prepare_failed(&self, LeasePrepareFailure { kind, reason }: LeasePrepareFailure) {
        let lease = self.batch.lease;
        let is_temporary = match kind {
            LeasePrepareFailureKind::Temporary => true,
            // Running tasks may have the space, since their layers cannot be evicted.
            LeasePrepareFailureKind::LayersDoNotFit => self.runner.slots_busy() > 0,
            _ => false,
        };
        if self.runner.0.stages.disk_failed() {
            // The node is about to stop. Unreported tasks run elsewhere or after the restart.
            tracing::warn!(?lease, %reason, "cannot prepare lease: disk failure");
            self.tasks.take_queued();
        } else if is_temporary {
            tracing::warn!(?lease, %reason, "cannot prepare lease yet; releasing its tasks");
            // The core then leaves the stage to other nodes for a while.
            let is_waiting = true;
            (self.runner.0.services.send_event)(Event::WaitingForInputs { lease, is_waiting })
                .await;
            // The jitter separates leases that take the disk space from each other.
            tokio::time::sleep(RELEASE_PAUSE.mul_f32(0.5 + fastrand::f32())).await;
            self.release(self.tasks.take_queued()).await;
        } else {
            self.reject(&self.tasks.take_queued(), reason).await;
        }
    }

    /// Returns tasks to their arbiter, which charges no attempt.
    async fn release(&self, tasks: Vec<TaskIndexRange>) {
        let lease = self.batch.lease;
        (self.runner.0.services.send_event)(Event::Released { lease, tasks }).await;
    }

    async fn reject(&self, tasks: &[TaskIndexRange], reason: String) {
        let lease = self.batch.lease;
        tracing::warn!(?lease, %reason, "cannot prepare lease; rejecting its tasks");
        let outcome = Outcome::without_output(AttemptStatus::Rejected(reason));
        self.report_outcomes(RunLengthEncodedOutcomes::uniform(tasks, &outcome))
            .await;
    }

    /// Reports all tasks that no slot has taken with the given status.
    async fn finish_queued(&self, status: AttemptStatus) {
        self.report_outcomes(RunLengthEncodedOutcomes::uniform(
            &self.tasks.take_queued(),
            &Outcome::without_output(status),
        ))
        .await;
    }

    async fn report_outcomes(&self, outcomes: RunLengthEncodedOutcomes) {
        self.runner
            .report_outcomes(self.batch.lease, outcomes)
            .await;
    }
}

/// Why the outcomes of a running lease are reported.
#[derive(PartialEq, Eq)]
enum ReportTrigger {
    Interval,
    /// The core requests tasks for an idle slot only once it knows of the finished ones.
    IdleSlot,
}

/// Waits until it is time for a report. Returns `None` once all of the lease's slots are done.
async fn next_report_trigger(slots_done: &mut mpsc::Receiver<()>) -> Option<ReportTrigger> {
    let Ok(slot_done) = timeout(REPORT_INTERVAL, slots_done.recv()).await else {
        return Some(ReportTrigger::Interval);
    };
    slot_done?;
    let all_done = async { while slots_done.recv().await.is_some() {} };
    let are_others_busy = timeout(IDLE_SLOT_REPORT_DELAY, all_done).await.is_err();
    are_others_busy.then_some(ReportTrigger::IdleSlot)
}
