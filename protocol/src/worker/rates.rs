//! Measures task durations on this node by stage, to size its work requests.
//!
//! Invariants:
//! - A stage that has never run on this node starts with one task per slot.
//! - A batch has at most a few times as many tasks as were measured, in case the first ones were
//!   unusually short.
//!
//! With one rate per node, a worker that had run tasks of 1 ms would take many tasks of 1 s, and
//! hold them while other nodes are idle.
//!
//! See also: `worker` decides when to request work; `arbiter` decides how much to grant.

use core::time::Duration;
use std::collections::VecDeque;

use crate::message::{RATES_MAX, StageThroughput};
use crate::{JobId, ShardId, StageTiming, Time};

/// Maximum weight of past tasks in the moving average, so that it adapts when a stage's tasks get
/// slower.
const AVERAGE_WINDOW_TASKS: u64 = 256;
/// A worker requests at most this many times as many tasks of a stage as it has timed so far,
/// because a few quick tasks say little about the others.
const BATCH_GROWTH_FACTOR: u64 = 4;
/// Maximum number of stages whose task durations are tracked.
const STAGES_MAX: usize = 32;
/// The number of reports that must agree, within [`STEADY_SPREAD_MAX`], for durations to be steady.
const STEADY_REPORTS: usize = 8;
const STEADY_SPREAD_MAX: f64 = 1.5;
/// Fewer tasks than this may agree by chance.
const STEADY_TASKS_MIN: u64 = 3;
/// How long a stage's timing is reported after its last change: for a few heartbeats.
const TIMING_REPORT_PERIOD: Duration = Duration::from_secs(3);

#[derive(Debug)]
struct StageTaskDurationEstimate {
    stage: (JobId, u16),
    /// Mean duration of one task in one slot, in nanoseconds.
    mean_ns: u64,
    /// The number of tasks on which the mean is based. Zero after it has proved wrong.
    seen: u64,
    /// The number of tasks that were ever measured.
    finished: u64,
    longest_ns: u64,
    /// The mean task durations of the latest reports.
    recent_ns: VecDeque<u64>,
    measured_at: Time,
    /// How long recent leases waited for their inputs.
    input_wait: Duration,
}

impl StageTaskDurationEstimate {
    const fn new(stage: (JobId, u16)) -> Self {
        Self {
            stage,
            mean_ns: 0,
            seen: 0,
            finished: 0,
            longest_ns: 0,
            recent_ns: VecDeque::new(),
            measured_at: Time::ZERO,
            input_wait: Duration::ZERO,
        }
    }

    fn record(&mut self, now: Time, finished: u64, busy_ns: u64) {
        let weight = self.seen.min(AVERAGE_WINDOW_TASKS);
        let total_ns = self.mean_ns.saturating_mul(weight).saturating_add(busy_ns);
        self.mean_ns = (total_ns / (weight + finished)).max(1);
        self.seen = self.seen.saturating_add(finished);
        self.finished = self.finished.saturating_add(finished);
        self.longest_ns = self.longest_ns.max(busy_ns / finished);
        self.recent_ns.push_front(busy_ns / finished);
        self.recent_ns.truncate(STEADY_REPORTS);
        self.measured_at = now;
    }

    fn timing(&self) -> StageTiming {
        let samples = || self.recent_ns.iter().copied().chain([self.mean_ns]);
        let shortest = samples().min().unwrap_or(0) as f64;
        let longest = samples().max().unwrap_or(0) as f64;
        let (job, stage) = self.stage;
        StageTiming {
            job,
            stage,
            finished: self.finished,
            mean_us: self.mean_ns.div_ceil(1000),
            longest_us: self.longest_ns.div_ceil(1000),
            is_steady: self.finished >= STEADY_TASKS_MIN && longest <= STEADY_SPREAD_MAX * shortest,
        }
    }
}

/// Task duration estimates for the stages that ran on this node, most recent first.
#[derive(Debug, Default)]
pub(crate) struct TaskDurationEstimator {
    stages: VecDeque<StageTaskDurationEstimate>,
}

impl TaskDurationEstimator {
    /// Records finished tasks of a shard, with the total slot time that they took.
    pub(crate) fn record(&mut self, now: Time, shard: ShardId, finished: u32, busy: Duration) {
        let finished = u64::from(finished);
        let busy_ns = u64::try_from(busy.as_nanos()).unwrap_or(u64::MAX);
        if finished == 0 || busy_ns == 0 {
            return;
        }
        let stage = (shard.job, shard.stage);
        let at = self.stages.iter().position(|it| it.stage == stage);
        let known = at.and_then(|at| self.stages.remove(at));
        let mut estimate = known.unwrap_or_else(|| StageTaskDurationEstimate::new(stage));
        estimate.record(now, finished, busy_ns);
        self.stages.push_front(estimate);
        self.stages.truncate(STAGES_MAX);
    }

    /// Treats the duration of a stage's tasks as unknown, because they turned out longer than their
    /// mean. Batches then grow again from one task per slot.
    pub(crate) fn forget_mean(&mut self, shard: ShardId) {
        let stage = (shard.job, shard.stage);
        if let Some(known) = self.stages.iter_mut().find(|it| it.stage == stage) {
            known.seen = 0;
        }
    }

    /// The timings of the stages of which tasks have just finished.
    pub(crate) fn recent_timings(&self, now: Time) -> Vec<StageTiming> {
        let latest = self.stages.iter().take(RATES_MAX);
        let recent = latest.filter(|it| now.since(it.measured_at) < TIMING_REPORT_PERIOD);
        recent.map(StageTaskDurationEstimate::timing).collect()
    }

    /// Records how long a lease waited for its inputs. The estimate rises at once and decays slowly,
    /// because a lease whose inputs happen to be local says little about the next. A stage's first
    /// lease is ignored, since it also waits for what all tasks share.
    pub(crate) fn record_input_wait(&mut self, shard: ShardId, wait: Duration) {
        let stage = (shard.job, shard.stage);
        if let Some(known) = self.stages.iter_mut().find(|it| it.stage == stage) {
            known.input_wait = wait.max(known.input_wait / 2);
        }
    }

    /// How long the next lease of the shard's stage is expected to wait for its inputs.
    pub(crate) fn input_wait(&self, shard: ShardId) -> Duration {
        let stage = (shard.job, shard.stage);
        let known = self.stages.iter().find(|it| it.stage == stage);
        known.map_or(Duration::ZERO, |it| it.input_wait)
    }

    /// Mean duration of one task of the shard's stage in one slot; `None` if it is unknown.
    pub(crate) fn mean_duration(&self, shard: ShardId) -> Option<Duration> {
        let known = self
            .stages
            .iter()
            .find(|it| it.stage == (shard.job, shard.stage) && it.seen > 0);
        known.map(|it| Duration::from_nanos(it.mean_ns))
    }

    /// This node's throughput for recently run stages, in tasks per second across all `slots`, from
    /// which an arbiter sizes a grant of `batch_ms` of work. Capped for stages with few measured
    /// tasks.
    pub(crate) fn for_arbiter(&self, slots: u32, batch_ms: u16) -> Vec<StageThroughput> {
        let rate = |it: &StageTaskDurationEstimate| {
            let tasks_per_second = u64::from(slots).saturating_mul(1_000_000_000) / it.mean_ns;
            tasks_per_second
                .min(
                    it.seen
                        .saturating_mul(BATCH_GROWTH_FACTOR * 1000 / u64::from(batch_ms)),
                )
                .max(1)
        };
        let rate_of = |it: &StageTaskDurationEstimate| {
            let (job, stage) = it.stage;
            StageThroughput {
                job,
                stage,
                rate: u32::try_from(rate(it)).unwrap_or(u32::MAX),
            }
        };
        self.stages.iter().take(RATES_MAX).map(rate_of).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BATCH_MS: u16 = 200;

    fn shard(stage: u16) -> ShardId {
        ShardId {
            job: JobId::from_bytes([1; 32]),
            stage,
            number: 0,
        }
    }

    #[test]
    fn batch_is_capped_at_four_times_the_measured_tasks() {
        let mut rates = TaskDurationEstimator::default();
        rates.record(Time::ZERO, shard(0), 2, Duration::from_micros(10));
        assert_eq!(
            rates.for_arbiter(2, BATCH_MS)[0].rate,
            40,
            "eight tasks per batch"
        );
        rates.record(Time::ZERO, shard(0), 100_000, Duration::from_millis(500));
        assert_eq!(
            rates.for_arbiter(2, BATCH_MS)[0].rate,
            400_000,
            "5 µs a task, two at a time"
        );
    }

    #[test]
    fn each_stage_has_its_own_rate() {
        let mut rates = TaskDurationEstimator::default();
        rates.record(Time::ZERO, shard(0), 1000, Duration::from_millis(1));
        rates.record(Time::ZERO, shard(1), 10, Duration::from_secs(1));
        let sent = rates.for_arbiter(1, BATCH_MS);
        assert_eq!((sent[0].stage, sent[0].rate), (1, 10));
        assert_eq!(
            rates.mean_duration(shard(0)),
            Some(Duration::from_micros(1))
        );
        assert_eq!(rates.mean_duration(shard(2)), None);
    }

    #[test]
    fn mean_adapts_to_slower_tasks() {
        let mut rates = TaskDurationEstimator::default();
        rates.record(Time::ZERO, shard(0), 1_000_000, Duration::from_secs(1));
        rates.record(Time::ZERO, shard(0), 256, Duration::from_secs(256));
        assert!(rates.mean_duration(shard(0)) > Some(Duration::from_millis(400)));
    }

    #[test]
    fn forgotten_mean_restarts_from_one_task_per_slot() {
        let mut rates = TaskDurationEstimator::default();
        rates.record(Time::ZERO, shard(0), 300, Duration::from_secs(3));
        rates.forget_mean(shard(0));
        assert_eq!(rates.mean_duration(shard(0)), None);
        assert_eq!(rates.for_arbiter(8, BATCH_MS)[0].rate, 1);
        rates.record(Time::ZERO, shard(0), 1, Duration::from_secs(3));
        assert_eq!(rates.mean_duration(shard(0)), Some(Duration::from_secs(3)));
    }

    #[test]
    fn timing_is_steady_only_if_several_tasks_agree() {
        let is_steady_after = |millis: &[u64]| {
            let mut rates = TaskDurationEstimator::default();
            for duration in millis {
                rates.record(Time::ZERO, shard(0), 1, Duration::from_millis(*duration));
            }
            rates.recent_timings(Time::ZERO)[0].is_steady
        };
        assert!(is_steady_after(&[100, 110, 120]));
        assert!(!is_steady_after(&[100, 110]));
        assert!(!is_steady_after(&[100, 110, 300]));
    }

    #[test]
    fn zero_duration_samples_are_ignored() {
        let mut rates = TaskDurationEstimator::default();
        rates.record(Time::ZERO, shard(0), 10, Duration::ZERO);
        assert_eq!(rates.for_arbiter(1, BATCH_MS), []);
    }
}
