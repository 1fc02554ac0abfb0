//! The parts of a run that are being delivered, and how many of their tasks are left.
//!
//! Whoever submits or fetches the parts adds them here, and waits here until there is room for more.
//! A run whose input was read at once has a single part.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use swarm_api::ApiError;
use swarm_workspace::capture::RunChanges;
use tokio::sync::{Mutex, Notify};

use super::WorkspaceJob;
use super::misses::wait_until_ended;
use super::part_results::PartCounters;
use super::state::PartJob;
use super::worker::WorkerSignals;
use crate::SwarmClient;

/// The parts of one run.
pub struct PartQueue {
    /// The first part's workspace, whose plan says how all output is printed.
    pub(super) first: Arc<WorkspaceJob>,
    pub(super) started_at: SystemTime,
    pub(super) signals: Arc<WorkerSignals>,
    /// Set while this process submits further parts.
    pub(super) changes: Option<Arc<RunChanges>>,
    /// By their first position.
    active: RefCell<BTreeMap<usize, Rc<ActivePart>>>,
    unstarted: RefCell<VecDeque<(Rc<ActivePart>, PartJob)>>,
    pub(super) added: Notify,
    totals: Cell<RunTotals>,
    /// The full id of the latest part's first job.
    latest_id: RefCell<String>,
    detachment: Cell<Option<Detachment>>,
    submission: Mutex<()>,
}

/// A part whose delivery has not ended.
pub(super) struct ActivePart {
    pub(super) first_position: usize,
    task_count: usize,
    pub(super) counters: Arc<PartCounters>,
    /// The full ids of its job and of that job's continuations.
    pub(super) job_ids: RefCell<Vec<String>>,
    pub(super) is_acknowledged: Cell<bool>,
    /// Whether its latest job has ended, or the swarm has confirmed its cancellation.
    pub(super) is_stopped: Cell<bool>,
}

/// The numbers of tasks in all parts so far.
#[derive(Clone, Copy, Default)]
pub(super) struct RunTotals {
    pub(super) tasks: usize,
    pub(super) commands: usize,
    /// These two count only the parts whose delivery has ended.
    succeeded: usize,
    failed: usize,
}

/// How much of a run is unfinished.
#[derive(Clone, Copy, Debug)]
pub struct RunLoad {
    /// The tasks without a result.
    pub unfinished: usize,
    /// The tasks whose output has not been printed.
    pub unprinted: usize,
}

/// Why the user stops following a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detachment {
    Requested,
    /// By a signal, which may also have killed the program that writes the input.
    Signalled,
}

impl PartQueue {
    /// Starts with the first part. `changes` receives what the results change.
    pub fn new(first: PartJob, changes: Option<Arc<RunChanges>>) -> Self {
        let queue = Self {
            first: Arc::clone(&first.job),
            started_at: first.submitted_at,
            signals: Arc::default(),
            changes,
            active: RefCell::default(),
            unstarted: RefCell::default(),
            added: Notify::new(),
            totals: Cell::default(),
            latest_id: RefCell::default(),
            detachment: Cell::new(None),
            submission: Mutex::new(()),
        };
        queue.add(first);
        queue
    }

    /// Has a further part delivered.
    pub fn add(&self, part: PartJob) {
        let active = Rc::new(ActivePart {
            first_position: part.job.plan.first_position,
            task_count: part.job.position_count(),
            counters: Arc::default(),
            job_ids: RefCell::new(vec![part.full_id.clone()]),
            is_acknowledged: Cell::new(part.is_acknowledged),
            is_stopped: Cell::new(false),
        });
        self.totals.update(|totals| RunTotals {
            tasks: totals.tasks + active.task_count,
            commands: totals.commands + part.job.command_count(),
            ..totals
        });
        self.latest_id.replace(part.full_id.clone());
        self.active
            .borrow_mut()
            .insert(active.first_position, Rc::clone(&active));
        self.unstarted.borrow_mut().push_back((active, part));
        self.added.notify_one();
        self.signals.progressed.notify_waiters();
    }

    pub fn load(&self) -> RunLoad {
        let active = self.active.borrow();
        let unfinished = active
            .values()
            .map(|it| it.task_count - it.succeeded() - it.failed());
        RunLoad {
            unfinished: unfinished.sum(),
            unprinted: self.totals.get().tasks - self.signals.printed_count.load(Ordering::Relaxed),
        }
    }

    /// How many tasks may be running if each part runs at most `limit`. A continuation repeats failed ones.
    pub fn running_max(&self, limit: usize) -> usize {
        let active = self.active.borrow();
        active
            .values()
            .map(|it| limit.min(it.task_count - it.succeeded()))
            .sum()
    }

    /// Completes once the load or the detachment may have changed since this call.
    pub fn progress(&self) -> impl Future<Output = ()> + '_ {
        self.signals.progressed.notified()
    }

    /// Set once no more results are delivered, and the rest of the input is to be submitted.
    pub fn detachment(&self) -> Option<Detachment> {
        self.detachment.get()
    }

    /// The full id of a job of the latest part.
    pub fn latest_id(&self) -> String {
        self.latest_id.borrow().clone()
    }

    /// After a detachment, waits for all parts to end. Returns how many tasks have succeeded and failed.
    ///
    /// # Errors
    ///
    /// Fails if the node is unreachable.
    pub async fn wait_for_parts(&self, client: &SwarmClient) -> Result<(u64, u64), ApiError> {
        let RunTotals {
            succeeded, failed, ..
        } = self.totals.get();
        let (mut succeeded, mut failed) = (succeeded as u64, failed as u64);
        for part in self.active_parts() {
            let job = wait_until_ended(client, &part.latest_id(), true)
                .await?
                .item;
            (succeeded, failed) = (succeeded + job.done, failed + job.failed);
        }
        Ok((succeeded, failed))
    }

    /// Awaits a submission while no other is under way, so that an interrupt knows which to withdraw.
    pub async fn submit_exclusively<T>(
        &self,
        client: &SwarmClient,
        submission: impl Future<Output = T>,
    ) -> T {
        let _turn = self.submission.lock().await;
        let submitted = submission.await;
        client.forget_submission();
        submitted
    }

    pub(super) fn detach(&self, detachment: Detachment) {
        self.detachment.set(Some(detachment));
        self.signals.progressed.notify_waiters();
    }

    pub(super) fn take_unstarted(&self) -> Option<(Rc<ActivePart>, PartJob)> {
        self.unstarted.borrow_mut().pop_front()
    }

    /// In order.
    pub(super) fn active_parts(&self) -> Vec<Rc<ActivePart>> {
        self.active.borrow().values().cloned().collect()
    }

    /// Forgets a part whose job has ended.
    pub(super) fn retire(&self, part: &ActivePart) {
        self.active.borrow_mut().remove(&part.first_position);
        self.totals.update(|totals| RunTotals {
            succeeded: totals.succeeded + part.succeeded(),
            failed: totals.failed + part.failed(),
            ..totals
        });
        self.signals.progressed.notify_waiters();
    }

    pub(super) fn totals(&self) -> RunTotals {
        self.totals.get()
    }

    /// The numbers of all, succeeded and failed tasks in the other parts.
    pub(super) fn tasks_outside(&self, part: &ActivePart) -> [u64; 3] {
        let RunTotals {
            tasks,
            mut succeeded,
            mut failed,
            ..
        } = self.totals.get();
        let active = self.active.borrow();
        for other in active
            .values()
            .filter(|it| it.first_position != part.first_position)
        {
            (succeeded, failed) = (succeeded + other.succeeded(), failed + other.failed());
        }
        [tasks - part.task_count, succeeded, failed].map(|it| it as u64)
    }
}

impl ActivePart {
    pub(super) fn latest_id(&self) -> String {
        self.job_ids.borrow().last().cloned().unwrap_or_default()
    }

    fn succeeded(&self) -> usize {
        self.counters.succeeded.load(Ordering::Relaxed)
    }

    fn failed(&self) -> usize {
        self.counters.failed.load(Ordering::Relaxed)
    }
}
