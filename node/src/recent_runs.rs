//! The in-memory history of tasks that recently ran on this node, for the timeline view.
//!
//! Invariants: consecutive short tasks of one stage are merged into one run, so a million of them
//! use no more memory than a few long ones. The oldest runs are evicted first, and nothing is
//! persisted.
//!
//! Times are not part of outcomes, which must be equal whichever node ran the task, and storing
//! them would add a write per task.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use swarm_api::view::TaskTimelineEntry;
use swarm_protocol::JobId;

/// The capacity of the run history: half an hour of eight slots with tasks of a few seconds, in
/// less than a megabyte.
const RUNS_MAX: usize = 8 << 10;
/// The maximum number of runs in one response, which is more than fit on a screen.
const RESPONSE_RUNS_MAX: usize = 2 << 10;
/// Two timeline intervals are merged into one if their average task durations and the pause between
/// them are all below this threshold.
const MERGE_THRESHOLD: Duration = Duration::from_millis(50);
/// How many of the latest timeline intervals are searched for one of the same stage to merge with,
/// since the intervals of concurrent stages interleave.
const MERGE_WINDOW: usize = 4;

/// An interval on the timeline: one or more tasks of a stage that this node ran back to back or
/// concurrently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TaskTimelineInterval {
    /// The lowest task index.
    pub(crate) first: u32,
    /// The highest task index.
    pub(crate) last: u32,
    pub(crate) tasks: u32,
    /// The number of failed tasks.
    pub(crate) failed: u32,
    pub(crate) started_at: Instant,
    pub(crate) ended_at: Instant,
    /// The total slot time spent on the tasks, which can exceed the run's wall-clock duration.
    pub(crate) busy: Duration,
}

impl TaskTimelineInterval {
    /// Creates a run for a single task that finished at `ended_at` after occupying a slot for
    /// `busy`.
    pub(crate) fn single(task: u32, succeeded: bool, ended_at: Instant, busy: Duration) -> Self {
        let started_at = ended_at.checked_sub(busy).unwrap_or(ended_at);
        let failed = u32::from(!succeeded);
        Self {
            first: task,
            last: task,
            tasks: 1,
            failed,
            started_at,
            ended_at,
            busy,
        }
    }

    /// Merges a later run into this one, if the average task durations and the gap are all below
    /// `threshold`. Returns whether it merged.
    pub(crate) fn try_merge(&mut self, next: &Self, threshold: Duration) -> bool {
        let is_short = |run: &Self| run.busy < threshold * run.tasks;
        if !is_short(self)
            || !is_short(next)
            || next.started_at.saturating_duration_since(self.ended_at) >= threshold
        {
            return false;
        }
        (self.first, self.last) = (self.first.min(next.first), self.last.max(next.last));
        (self.tasks, self.failed) = (
            self.tasks.saturating_add(next.tasks),
            self.failed.saturating_add(next.failed),
        );
        (self.started_at, self.ended_at) = (
            self.started_at.min(next.started_at),
            self.ended_at.max(next.ended_at),
        );
        self.busy += next.busy;
        true
    }

    /// Appends this run to `runs`, or merges it into the last entry.
    pub(crate) fn append_to(self, runs: &mut Vec<Self>) {
        if !runs
            .last_mut()
            .is_some_and(|last| last.try_merge(&self, MERGE_THRESHOLD))
        {
            runs.push(self);
        }
    }
}

/// Identifies a stage by job and stage index.
type StageKey = (JobId, u16);

/// The bounded history of a node's recent task runs. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecentTaskHistory(Arc<Mutex<VecDeque<(StageKey, TaskTimelineInterval)>>>);

/// A query for the runs on a node's timeline.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TaskTimelineQuery {
    /// Restricts the query to one job.
    pub(crate) job: Option<JobId>,
    /// Only runs that ended within this many milliseconds.
    pub(crate) within_ms: u64,
    /// The timeline's resolution: shorter runs are merged.
    pub(crate) step_ms: u64,
}

impl RecentTaskHistory {
    /// Records runs of one stage, which must be in chronological order.
    pub(crate) fn add(&self, stage: StageKey, runs: Vec<TaskTimelineInterval>) {
        let mut known = self.0.lock();
        runs.into_iter()
            .for_each(|run| merge_or_push(&mut known, stage, run, MERGE_THRESHOLD));
        let excess = known.len().saturating_sub(RUNS_MAX);
        known.drain(..excess);
    }

    /// Returns the newest runs that match the query, ordered by end time.
    pub(crate) fn query(&self, query: &TaskTimelineQuery) -> Vec<TaskTimelineEntry> {
        let now = Instant::now();
        let step = Duration::from_millis(query.step_ms);
        let is_match = |(key, run): &&(StageKey, TaskTimelineInterval)| {
            query.job.is_none_or(|job| job == key.0)
                && ms(now.saturating_duration_since(run.ended_at)) <= query.within_ms
        };
        let mut matching = VecDeque::new();
        for (key, run) in self.0.lock().iter().filter(is_match) {
            merge_or_push(&mut matching, *key, run.clone(), step);
        }
        let excess = matching.len().saturating_sub(RESPONSE_RUNS_MAX);
        matching.drain(..excess).for_each(drop);
        matching
            .iter()
            .map(|(key, run)| run_item(*key, run, now))
            .collect()
    }
}

/// Appends a run, or merges it into the most recent run of the same stage.
fn merge_or_push(
    runs: &mut VecDeque<(StageKey, TaskTimelineInterval)>,
    stage: StageKey,
    run: TaskTimelineInterval,
    threshold: Duration,
) {
    let mut same_stage = runs
        .iter_mut()
        .rev()
        .take(MERGE_WINDOW)
        .filter(|(key, _)| *key == stage);
    if !same_stage
        .next()
        .is_some_and(|(_, last)| last.try_merge(&run, threshold))
    {
        runs.push_back((stage, run));
    }
}

fn run_item((job, stage): StageKey, run: &TaskTimelineInterval, now: Instant) -> TaskTimelineEntry {
    let TaskTimelineInterval {
        first,
        last,
        tasks,
        failed,
        started_at,
        ended_at,
        busy,
    } = *run;
    let ago_ms = ms(now.saturating_duration_since(started_at));
    let duration_ms = Some(ms(ended_at.saturating_duration_since(started_at)));
    TaskTimelineEntry {
        job,
        stage,
        first,
        last,
        tasks,
        failed,
        ago_ms,
        duration_ms,
        busy_ms: ms(busy),
    }
}

/// Creates the timeline entry for a task that has been running for `elapsed`.
pub(crate) fn running_item(
    (job, stage, task): (JobId, u16, u32),
    since: Duration,
) -> TaskTimelineEntry {
    let run = TaskTimelineInterval::single(task, true, Instant::now(), since);
    TaskTimelineEntry {
        duration_ms: None,
        ..run_item((job, stage), &run, run.ended_at)
    }
}

fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAGE: StageKey = (JobId::from_bytes([1; 32]), 0);

    fn timeline_query(step_ms: u64) -> TaskTimelineQuery {
        TaskTimelineQuery {
            job: Some(STAGE.0),
            within_ms: 60_000,
            step_ms,
        }
    }

    #[test]
    fn short_tasks_are_merged_and_long_tasks_stay_separate() {
        let runs = RecentTaskHistory::default();
        let mut short = Vec::new();
        let begin = Instant::now();
        let busy = Duration::from_micros(20);
        (0..10_000).for_each(|task| {
            TaskTimelineInterval::single(task, task != 7, begin + busy * task, busy)
                .append_to(&mut short)
        });
        runs.add(STAGE, short);
        runs.add(
            STAGE,
            vec![TaskTimelineInterval::single(
                10_000,
                true,
                begin,
                Duration::from_secs(3),
            )],
        );
        runs.add(
            (JobId::from_bytes([2; 32]), 0),
            vec![TaskTimelineInterval::single(
                0,
                true,
                begin,
                Duration::from_secs(3),
            )],
        );
        let items = runs.query(&timeline_query(0));
        let tasks: Vec<_> = items
            .iter()
            .map(|run| (run.first, run.last, run.tasks, run.failed))
            .collect();
        assert_eq!(tasks, [(0, 9_999, 10_000, 1), (10_000, 10_000, 1, 0)]);
        assert_eq!(items[1].duration_ms, Some(3_000));
        assert_eq!(
            runs.query(&timeline_query(60_000)).len(),
            1,
            "the runs are merged at a coarse resolution"
        );
    }

    #[test]
    fn oldest_runs_are_evicted() {
        let runs = RecentTaskHistory::default();
        (0..20_000).for_each(|task| {
            runs.add(
                STAGE,
                vec![TaskTimelineInterval::single(
                    task,
                    true,
                    Instant::now(),
                    Duration::from_secs(1),
                )],
            )
        });
        assert_eq!(runs.0.lock().len(), RUNS_MAX);
        let items = runs.query(&timeline_query(0));
        assert_eq!(
            (items.len(), items.last().unwrap().last),
            (RESPONSE_RUNS_MAX, 19_999)
        );
    }
}
