//! Tracks the tasks of one lease: queued, running, or finished but not yet reported.
//!
//! Invariants:
//! - A task is taken only once, unless it is requeued.
//! - A stopped task is not started, has its process killed if it is running, and produces no
//!   outcome.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_executor::StoppableProcess;
use swarm_protocol::{AttemptStatus, FreezerState, Outcome, TaskIndexRange};

use super::outcomes::RunLengthEncodedOutcomes;

/// The task queue and pending outcomes of one lease, shared by its slots.
pub(super) struct LeasedTaskQueue {
    ranges: Vec<TaskIndexRange>,
    state: Mutex<LeaseTaskQueueState>,
}

struct LeaseTaskQueueState {
    /// Tasks that have not started, with their number of previous attempts.
    queued: VecDeque<(TaskIndexRange, u16)>,
    /// Tasks to rerun before the queued ones, each in a batch of its own.
    isolated: VecDeque<DequeuedTask>,
    /// Running tasks with their processes.
    running: Vec<(DequeuedTask, Arc<dyn StoppableProcess>)>,
    stopped: Vec<TaskIndexRange>,
    /// Tasks that cannot run here for now, and were not released yet.
    given_back: Vec<TaskIndexRange>,
    /// Whether the tasks were stopped in order to continue on another node.
    is_migrating: bool,
    /// Whether the tasks have been offered to slots, rather than being prepared.
    is_dispatched: bool,
    freezer_state: FreezerState,
    /// Outcomes that were not reported yet.
    unreported: RunLengthEncodedOutcomes,
}

/// A task that a slot has taken from its lease's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DequeuedTask {
    /// The task's index in its stage.
    pub(super) index: u32,
    /// The number of previous attempts.
    pub(super) attempts: u16,
    /// How many wasm hosts crashed while running only this task.
    pub(super) host_crashes: u8,
    /// How many wasm hosts exited before they had read this task.
    pub(super) idle_host_exits: u8,
    /// How often the task was rerun because the disk was full.
    pub(super) disk_full_retries: u8,
}

impl LeasedTaskQueue {
    /// Creates the queue from task ranges, each paired with its number of previous attempts.
    pub(super) fn new(tasks: &[(TaskIndexRange, u16)]) -> Self {
        let queued = tasks.iter().copied().collect();
        let isolated = VecDeque::new();
        let running = Vec::new();
        let stopped = Vec::new();
        let state = LeaseTaskQueueState {
            queued,
            isolated,
            running,
            stopped,
            given_back: Vec::new(),
            is_migrating: false,
            is_dispatched: false,
            freezer_state: FreezerState::Thawed,
            unreported: RunLengthEncodedOutcomes::default(),
        };
        Self {
            ranges: tasks.iter().map(|(range, _)| *range).collect(),
            state: Mutex::new(state),
        }
    }

    /// All task ranges of the lease.
    pub(super) fn ranges(&self) -> &[TaskIndexRange] {
        &self.ranges
    }

    /// Whether no task is left to take.
    pub(super) fn is_drained(&self) -> bool {
        let state = self.state.lock();
        let is_stopped = |index| contains(&state.stopped, index);
        state.isolated.iter().all(|task| is_stopped(task.index))
            && state
                .queued
                .iter()
                .all(|(range, _)| range.indexes().all(is_stopped))
    }

    /// Dequeues up to `max` tasks to run in `process`. Returns an empty list if none is queued.
    pub(super) fn take(
        &self,
        max: usize,
        process: &Arc<dyn StoppableProcess>,
    ) -> Vec<DequeuedTask> {
        let mut state = self.state.lock();
        let taken = match state.next_isolated() {
            Some(task) => vec![task],
            None => std::iter::from_fn(|| state.next()).take(max).collect(),
        };
        // A wasm host may have been frozen just as its previous task finished.
        process.set_freezer_state(state.freezer_state);
        let running = |task: &DequeuedTask| (*task, Arc::clone(process));
        state.running.extend(taken.iter().map(running));
        taken
    }

    /// Lets a running task continue in another `process`. Returns whether it may do more work, which
    /// it may not if it is stopped or frozen.
    pub(super) fn continue_in(
        &self,
        task: &DequeuedTask,
        process: &Arc<dyn StoppableProcess>,
    ) -> bool {
        let mut state = self.state.lock();
        state.remove_running(task);
        state.running.push((*task, Arc::clone(process)));
        state.freezer_state == FreezerState::Thawed && !contains(&state.stopped, task.index)
    }

    /// Removes and returns all tasks that have not started.
    pub(super) fn take_queued(&self) -> Vec<TaskIndexRange> {
        let mut state = self.state.lock();
        let isolated = std::mem::take(&mut state.isolated)
            .into_iter()
            .map(|task| TaskIndexRange {
                first: task.index,
                count: 1,
            });
        isolated
            .chain(
                std::mem::take(&mut state.queued)
                    .into_iter()
                    .map(|(range, _)| range),
            )
            .collect()
    }

    /// Records that the tasks are prepared, and only wait for slots or other resources.
    pub(super) fn mark_dispatched(&self) {
        self.state.lock().is_dispatched = true;
    }

    /// Removes and returns the tasks that wait for a slot, but not those that are being prepared.
    /// Tasks that have run before, until they were out of memory, are included only with
    /// `include_reruns`.
    pub(super) fn take_waiting(&self, include_reruns: bool) -> Vec<TaskIndexRange> {
        let mut state = self.state.lock();
        if !state.is_dispatched {
            return Vec::new();
        }
        let mut tasks = Vec::from_iter(state.queued.drain(..).map(|(range, _)| range));
        if include_reruns {
            tasks.extend(state.isolated.drain(..).map(|task| TaskIndexRange {
                first: task.index,
                count: 1,
            }));
        }
        tasks
    }

    /// Returns the queued tasks of a lease that has not started any, with their previous attempts.
    pub(super) fn queued(&self) -> Vec<(TaskIndexRange, u16)> {
        self.state.lock().queued.iter().copied().collect()
    }

    /// Removes and returns the selected tasks of a lease that has not started any. They count as
    /// stopped.
    pub(super) fn withdraw(&self, is_selected: impl Fn(u32) -> bool) -> Vec<TaskIndexRange> {
        let mut state = self.state.lock();
        let mut withdrawn = Vec::new();
        for (range, attempts) in std::mem::take(&mut state.queued) {
            let indexes = Vec::from_iter(range.indexes());
            for run in indexes.chunk_by(|a, b| is_selected(*a) == is_selected(*b)) {
                let part = TaskIndexRange {
                    first: run[0],
                    count: run[run.len() - 1] - run[0] + 1,
                };
                match is_selected(part.first) {
                    true => withdrawn.push(part),
                    false => state.queued.push_back((part, attempts)),
                }
            }
        }
        state.stopped.extend_from_slice(&withdrawn);
        withdrawn
    }

    /// Records the outcome of a task that occupied a slot for `busy`.
    pub(super) fn finish(&self, task: &DequeuedTask, outcome: Outcome, busy: Duration) {
        let mut state = self.state.lock();
        state.remove_running(task);
        if outcome.status != AttemptStatus::Cancelled && !contains(&state.stopped, task.index) {
            state.unreported.push(task.index, outcome, busy);
        }
    }

    /// Requeues tasks that were taken but not started. Those stopped in the meantime are dropped.
    pub(super) fn requeue(&self, tasks: impl DoubleEndedIterator<Item = DequeuedTask>) {
        let mut state = self.state.lock();
        for task in tasks.rev() {
            state.remove_running(&task);
            if !contains(&state.stopped, task.index) {
                state.queued.push_front((
                    TaskIndexRange {
                        first: task.index,
                        count: 1,
                    },
                    task.attempts,
                ));
            }
        }
    }

    /// Requeues all unfinished tasks that were dequeued to run in `process`.
    pub(super) fn requeue_unfinished(&self, process: &Arc<dyn StoppableProcess>) {
        let state = self.state.lock();
        let of_process = state
            .running
            .iter()
            .filter(|(_, other)| Arc::ptr_eq(other, process));
        let unfinished: Vec<DequeuedTask> = of_process.map(|(task, _)| *task).collect();
        drop(state);
        self.requeue(unfinished.into_iter());
    }

    /// Requeues a task to run in a batch of its own.
    pub(super) fn requeue_isolated(&self, task: DequeuedTask) {
        let mut state = self.state.lock();
        state.remove_running(&task);
        if !contains(&state.stopped, task.index) {
            state.isolated.push_back(task);
        }
    }

    /// Gives up a task that this node cannot finish for now, and with it those that wait.
    pub(super) fn give_back(&self, task: DequeuedTask) {
        self.requeue_isolated(task);
        let tasks = self.take_queued();
        self.state.lock().given_back.extend(tasks);
    }

    /// Takes the tasks that were given back since the last call.
    pub(super) fn take_given_back(&self) -> Vec<TaskIndexRange> {
        std::mem::take(&mut self.state.lock().given_back)
    }

    /// Takes the outcomes recorded since the last call.
    pub(super) fn take_outcomes(&self) -> RunLengthEncodedOutcomes {
        std::mem::take(&mut self.state.lock().unreported)
    }

    /// Stops these tasks and discards their future outcomes.
    pub(super) fn stop(&self, tasks: &[TaskIndexRange]) {
        let mut state = self.state.lock();
        state.stopped.extend_from_slice(tasks);
        state
            .running
            .iter()
            .filter(|(task, _)| contains(tasks, task.index))
            .for_each(|(_, process)| process.stop());
    }

    /// Stops all tasks so that they continue on another node.
    pub(super) fn stop_for_migration(&self) {
        self.state.lock().is_migrating = true;
        self.stop(&self.ranges);
    }

    pub(super) fn is_migrating(&self) -> bool {
        self.state.lock().is_migrating
    }

    /// Freezes or thaws the running tasks, and those that are rerun meanwhile.
    pub(super) fn set_freezer_state(&self, freezer_state: FreezerState) {
        let mut state = self.state.lock();
        state.freezer_state = freezer_state;
        for (_, process) in &state.running {
            process.set_freezer_state(freezer_state);
        }
    }

    /// Whether a slot has taken a task and not finished with it.
    pub(super) fn has_running_task(&self) -> bool {
        !self.state.lock().running.is_empty()
    }

    /// Whether any task runs and is not frozen.
    pub(super) fn has_active_task(&self) -> bool {
        let state = self.state.lock();
        state.freezer_state == FreezerState::Thawed && !state.running.is_empty()
    }

    /// Whether this task was stopped.
    pub(super) fn is_stopped(&self, task: &DequeuedTask) -> bool {
        contains(&self.state.lock().stopped, task.index)
    }

    /// Whether every task was stopped.
    pub(super) fn all_stopped(&self) -> bool {
        let state = self.state.lock();
        self.ranges
            .iter()
            .flat_map(TaskIndexRange::indexes)
            .all(|index| contains(&state.stopped, index))
    }
}

impl LeaseTaskQueueState {
    fn remove_running(&mut self, task: &DequeuedTask) {
        self.running
            .retain(|(running, _)| running.index != task.index);
    }

    fn next_isolated(&mut self) -> Option<DequeuedTask> {
        std::iter::from_fn(|| self.isolated.pop_front())
            .find(|task| !contains(&self.stopped, task.index))
    }

    /// The next task that is not stopped.
    fn next(&mut self) -> Option<DequeuedTask> {
        while let Some((range, attempts)) = self.queued.front_mut() {
            let next = DequeuedTask {
                index: range.first,
                attempts: *attempts,
                host_crashes: 0,
                idle_host_exits: 0,
                disk_full_retries: 0,
            };
            *range = TaskIndexRange {
                first: range.first + 1,
                count: range.count - 1,
            };
            if range.count == 0 {
                self.queued.pop_front();
            }
            if !contains(&self.stopped, next.index) {
                return Some(next);
            }
        }
        None
    }
}

fn contains(ranges: &[TaskIndexRange], index: u32) -> bool {
    ranges.iter().any(|range| range.indexes().contains(&index))
}

#[cfg(test)]
mod tests {
    use std::iter;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    /// A stand-in for a task's process that only records whether it was stopped.
    #[derive(Default)]
    struct FakeProcess(AtomicBool);

    impl StoppableProcess for FakeProcess {
        fn set_freezer_state(&self, _: FreezerState) {}

        fn stop(&self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    fn fake_process() -> Arc<dyn StoppableProcess> {
        Arc::new(FakeProcess::default())
    }

    fn range(first: u32, count: u32) -> TaskIndexRange {
        TaskIndexRange { first, count }
    }

    fn take(tasks: &LeasedTaskQueue, process: &Arc<dyn StoppableProcess>) -> Option<DequeuedTask> {
        tasks.take(1, process).pop()
    }

    fn finish(tasks: &LeasedTaskQueue, task: &DequeuedTask) {
        tasks.finish(
            task,
            Outcome::without_output(AttemptStatus::Exited(0)),
            Duration::ZERO,
        );
    }

    #[test]
    fn only_tasks_that_wait_for_a_slot_are_given_up() {
        let tasks = LeasedTaskQueue::new(&[(range(0, 4), 0)]);
        assert_eq!(tasks.take_waiting(true), [], "the lease is being prepared");

        tasks.mark_dispatched();
        let process = fake_process();
        let _running = take(&tasks, &process).unwrap();
        tasks.requeue_isolated(take(&tasks, &process).unwrap());
        assert_eq!(tasks.take_waiting(false), [range(2, 2)]);
        assert_eq!(tasks.take_waiting(true), [range(1, 1)]);
    }

    #[test]
    fn every_task_is_taken_once_with_its_attempts() {
        let tasks = LeasedTaskQueue::new(&[(range(5, 3), 0), (range(900, 2), 3)]);
        let process = fake_process();
        let taken =
            iter::from_fn(|| Some(tasks.take(2, &process)).filter(|taken| !taken.is_empty()));
        let taken: Vec<_> = taken
            .flatten()
            .map(|task| (task.index, task.attempts))
            .collect();
        assert_eq!(taken, [(5, 0), (6, 0), (7, 0), (900, 3), (901, 3)]);
    }

    #[test]
    fn queued_tasks_are_released_only_once() {
        let tasks = LeasedTaskQueue::new(&[(range(5, 300), 0), (range(900, 2), 3)]);
        let process = fake_process();
        assert_eq!(take(&tasks, &process).map(|task| task.index), Some(5));
        assert_eq!(tasks.take_queued(), [range(6, 299), range(900, 2)]);
        assert!(take(&tasks, &process).is_none() && tasks.take_queued().is_empty());
    }

    #[test]
    fn stopped_task_is_skipped_or_killed_and_has_no_outcome() {
        let tasks = LeasedTaskQueue::new(&[(range(0, 4), 0)]);
        let fakes: [Arc<FakeProcess>; 2] = Default::default();
        let processes = fakes.clone().map(|fake| fake as Arc<dyn StoppableProcess>);
        let running = processes
            .each_ref()
            .map(|process| take(&tasks, process).unwrap());
        tasks.stop(&[range(1, 2)]);
        assert_eq!(
            fakes.map(|fake| fake.0.load(Ordering::Relaxed)),
            [false, true]
        );
        let last = take(&tasks, &processes[0]).unwrap();
        running
            .iter()
            .chain([&last])
            .for_each(|task| finish(&tasks, task));
        let unreported: Vec<_> = tasks
            .take_outcomes()
            .ranges
            .iter()
            .map(|(range, _)| *range)
            .collect();
        assert_eq!(
            (last.index, unreported),
            (3, vec![range(0, 1), range(3, 1)])
        );
        tasks.requeue([running[1]].into_iter());
        tasks.requeue_isolated(running[1]);
        assert!(
            tasks.take_queued().is_empty(),
            "a stopped task must not be reported as lost"
        );
    }

    #[test]
    fn requeued_tasks_are_taken_again_and_isolated_ones_alone() {
        let tasks = LeasedTaskQueue::new(&[(range(0, 6), 2)]);
        let process = fake_process();
        let taken = tasks.take(4, &process);
        tasks.requeue_isolated(DequeuedTask {
            host_crashes: 1,
            ..taken[1]
        });
        tasks.requeue(taken[2..].iter().copied());
        let again: Vec<_> = iter::repeat_with(|| tasks.take(9, &process))
            .take(2)
            .collect();
        assert_eq!(
            again[0],
            [DequeuedTask {
                index: 1,
                attempts: 2,
                host_crashes: 1,
                idle_host_exits: 0,
                disk_full_retries: 0
            }]
        );
        assert_eq!(
            again[1].iter().map(|task| task.index).collect::<Vec<_>>(),
            [2, 3, 4, 5]
        );
    }
}
