//! Pausing: a node that yields to its owner freezes its tasks and releases their leases.
//!
//! Invariants:
//! - A paused node starts no task, except on battery for its own jobs.
//! - A frozen task is thawed only after an arbiter has granted it again.
//! - Frozen time is not run time.
//!
//! A pause may last seconds or days. Keeping the leases would stall a job, and stopping the tasks
//! would discard hours of work. Thawing at once could run two attempts of a task with side effects
//! together. A frozen task keeps its memory and its slot.
//!
//! See also: the arbiter's `resumption` answers the offer of frozen tasks like that of a worker
//! which returns after a gap.

use super::{HeldLease, Worker};
use crate::jobs::JobTable;
use crate::planted::PlantedBug;
use crate::swarm::NodeContext;
use crate::types::TaskIndexSet;
use crate::{FreezerState, LeaseId, Message, NodeId, PauseReason, Time};

/// The tasks of a lease that were running when their node was paused. No arbiter counts them as
/// leased.
#[derive(Debug, Default)]
pub(super) struct FrozenTasks {
    pub(super) tasks: TaskIndexSet,
    /// When the tasks were frozen; `None` once they are thawed.
    pub(super) since: Option<Time>,
    /// Whether the pause has ended, so that the worker offers the tasks to their arbiter.
    pub(super) is_offered: bool,
}

impl FrozenTasks {
    pub(super) fn offered(&self) -> Option<&TaskIndexSet> {
        self.is_offered.then_some(&self.tasks)
    }
}

impl HeldLease {
    /// Whether the lease has nothing but frozen tasks, and so needs no arbiter until the pause ends.
    pub(super) fn is_dormant(&self) -> bool {
        let has_other_tasks = !(self.running.is_empty() && self.outcomes.is_empty());
        !has_other_tasks && !self.frozen.is_offered
    }

    fn freeze(&mut self, cx: &mut NodeContext, started: LeaseId) {
        self.frozen.is_offered = false;
        if self.running.is_empty() {
            return;
        }
        let running = core::mem::take(&mut self.running);
        if !cx.has_bug(PlantedBug::ChargesPauses) {
            let release = Message::Release {
                lease: self.current,
                tasks: running.ranges().collect(),
                are_frozen: true,
            };
            cx.send(self.arbiter, release);
        }
        self.frozen.tasks = running;
        self.frozen.since = Some(cx.now);
        cx.effects.freezer.push((started, FreezerState::Frozen));
    }

    fn offer_frozen_tasks(&mut self, cx: &mut NodeContext, started: LeaseId) {
        if self.frozen.tasks.is_empty() || self.frozen.is_offered {
            return;
        }
        self.frozen.is_offered = true;
        self.start_arbiter_search(cx);
        if cx.has_bug(PlantedBug::ThawsWithoutLease) {
            self.thaw_offered_tasks(cx, started);
        }
    }

    /// Continues the offered tasks. The caller has dropped those that were not granted again.
    pub(super) fn thaw_offered_tasks(&mut self, cx: &mut NodeContext, started: LeaseId) {
        if !self.frozen.is_offered {
            return;
        }
        let FrozenTasks { tasks, since, .. } = core::mem::take(&mut self.frozen);
        self.started_at = self.started_at + cx.now.since(since.unwrap_or(cx.now));
        if !tasks.is_empty() {
            self.running = tasks;
            cx.effects.freezer.push((started, FreezerState::Thawed));
        }
    }
}

impl Worker {
    pub(crate) fn on_pause_changed(&mut self, cx: &mut NodeContext, pause: Option<PauseReason>) {
        if cx.record().pause == pause {
            return;
        }
        cx.update_own_record(|me| me.pause = pause);
        for (&started, held) in &mut self.held {
            match cx.record().pause_for(held.submitter) {
                Some(_) => held.freeze(cx, started),
                None => held.offer_frozen_tasks(cx, started),
            }
        }
        // Written at once: an owner may switch off the machine right after pausing it.
        cx.effects.write_unsynced.push(self.running_tasks_write());
        self.pending_requests.clear();
        self.work_request_due = true;
    }

    /// Stops the frozen tasks that can never be thawed, which frees their memory.
    pub(super) fn drop_obsolete_frozen_tasks(&mut self, cx: &mut NodeContext, jobs: &JobTable) {
        let is_draining = cx.record().draining;
        self.drop_frozen_tasks(cx, |started, _| {
            let job = jobs.get(started.shard.job);
            is_draining || job.is_none_or(|job| job.status().state().is_terminal())
        });
    }

    /// Stops the frozen tasks of other submitters. They occupy the slots that a node on battery
    /// needs for a job of its own.
    pub(super) fn evict_frozen_tasks(&mut self, cx: &mut NodeContext) {
        self.drop_frozen_tasks(cx, |_, held| !held.frozen.is_offered);
    }

    fn drop_frozen_tasks(
        &mut self,
        cx: &mut NodeContext,
        is_selected: impl Fn(LeaseId, &HeldLease) -> bool,
    ) {
        let selected: Vec<_> = self
            .held
            .iter()
            .filter(|(started, held)| !held.frozen.tasks.is_empty() && is_selected(**started, held))
            .map(|(started, held)| (*started, held.frozen.tasks.ranges().collect()))
            .collect();
        for (started, tasks) in selected {
            self.drop_tasks(cx, started, tasks);
        }
    }
}

/// Whether this node may start tasks of the jobs that were submitted on `submitter`.
pub(super) fn accepts_jobs_of(cx: &NodeContext, submitter: NodeId) -> bool {
    cx.record().pause_for(submitter).is_none() || cx.has_bug(PlantedBug::WorksWhilePaused)
}

/// Whether this node may start any task at all.
pub(super) fn accepts_work(cx: &NodeContext) -> bool {
    !cx.record().draining && accepts_jobs_of(cx, cx.me())
}
