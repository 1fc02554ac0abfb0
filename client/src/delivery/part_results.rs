//! What has become of the tasks of one part. The worker owns this while the part's job runs, and lends it
//! to the session in between.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use swarm_workspace::capture::MissChecker;

use super::WorkspaceJob;
use super::misses::MissesByTask;
use super::received_task::ReceivedTask;
use crate::follow::TaskId;
use crate::selector::TaskSelection;

/// The numbers of a part's results, which other threads read.
#[derive(Default)]
pub(super) struct PartCounters {
    /// How many tasks of the current job have been accepted.
    pub(super) accepted: AtomicUsize,
    /// How many have missed something that another attempt could have.
    pub(super) missed: AtomicUsize,
    /// These two include the part's earlier jobs.
    pub(super) succeeded: AtomicUsize,
    pub(super) failed: AtomicUsize,
}

pub(super) struct PartResults {
    /// The part's current job.
    pub(super) job: Arc<WorkspaceJob>,
    /// The short id of the job with which the delivery of this part began.
    pub(super) id: Arc<str>,
    /// Set on the submitting machine.
    pub(super) checker: Option<MissChecker>,
    pub(super) counters: Arc<PartCounters>,
    /// By position within the part.
    states: Vec<TaskDeliveryState>,
    /// The results that do not count, until their misses are resolved.
    pub(super) withheld: BTreeMap<usize, ReceivedTask>,
    pub(super) misses: MissesByTask,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TaskDeliveryState {
    Pending,
    Succeeded,
    /// It runs again in a continuation, like any unsuccessful task, but that result is ignored.
    Failed,
}

impl PartResults {
    pub(super) fn new(job: Arc<WorkspaceJob>, id: &str, counters: Arc<PartCounters>) -> Self {
        Self {
            states: vec![TaskDeliveryState::Pending; job.position_count()],
            job,
            id: id.into(),
            checker: None,
            counters,
            withheld: BTreeMap::new(),
            misses: MissesByTask::new(),
        }
    }

    /// The tasks that the next job runs.
    pub(super) fn unsuccessful_tasks(&self) -> Vec<TaskSelection> {
        self.job
            .select(|position| self.state(position) != TaskDeliveryState::Succeeded)
    }

    /// Adds what tasks had missed when they were cancelled.
    pub(super) fn add_misses_of_stopped_tasks(&mut self, misses: MissesByTask) {
        for (position, missed) in misses {
            if self.state(position) == TaskDeliveryState::Pending {
                self.misses.entry(position).or_insert(missed);
            }
        }
    }

    /// Whether every task has a result, even if that is withheld.
    pub(super) fn has_all_results(&self) -> bool {
        !self.job.positions().any(|it| self.is_pending(it))
    }

    /// Returns `None` for a task that has a result, or that the job does not have.
    pub(super) fn pending_position(&self, task: TaskId) -> Option<usize> {
        self.job.position(task).filter(|it| self.is_pending(*it))
    }

    /// Records a task's final result.
    pub(super) fn finish(&mut self, position: usize, is_success: bool) {
        let (state, counter) = match is_success {
            true => (TaskDeliveryState::Succeeded, &self.counters.succeeded),
            false => (TaskDeliveryState::Failed, &self.counters.failed),
        };
        counter.fetch_add(1, Ordering::Relaxed);
        self.states[position - self.job.plan.first_position] = state;
    }

    fn is_pending(&self, position: usize) -> bool {
        self.state(position) == TaskDeliveryState::Pending && !self.withheld.contains_key(&position)
    }

    fn state(&self, position: usize) -> TaskDeliveryState {
        self.states[position - self.job.plan.first_position]
    }
}
