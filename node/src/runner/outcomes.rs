//! Buffers outcomes, sorted by task index, until they are reported to the core.
//!
//! Invariant: adjacent tasks with equal outcomes are merged into one range.

use std::time::{Duration, Instant};

use swarm_protocol::{Outcome, TaskIndexRange};

use crate::recent_runs::TaskTimelineInterval;

/// The run-length encoded outcomes of some tasks of one lease.
#[derive(Debug, Default)]
pub(super) struct RunLengthEncodedOutcomes {
    pub(super) ranges: Vec<(TaskIndexRange, Outcome)>,
    /// Total slot time spent on these tasks.
    pub(super) busy: Duration,
    /// When each of the tasks ran.
    pub(super) runs: Vec<TaskTimelineInterval>,
}

impl RunLengthEncodedOutcomes {
    /// The same outcome for several ranges.
    pub(super) fn uniform(ranges: &[TaskIndexRange], outcome: &Outcome) -> Self {
        Self {
            ranges: ranges
                .iter()
                .map(|range| (*range, outcome.clone()))
                .collect(),
            ..Self::default()
        }
    }

    /// Adds the outcome of one task, which occupied a slot for `busy`.
    pub(super) fn push(&mut self, index: u32, outcome: Outcome, busy: Duration) {
        TaskTimelineInterval::single(index, outcome.status.is_success(), Instant::now(), busy)
            .append_to(&mut self.runs);
        let position = self
            .ranges
            .partition_point(|(range, _)| range.first < index);
        self.ranges.insert(
            position,
            (
                TaskIndexRange {
                    first: index,
                    count: 1,
                },
                outcome,
            ),
        );
        self.merge_with_previous(position + 1);
        self.merge_with_previous(position);
        self.busy += busy;
    }

    /// Merges the range at `position` into its predecessor if they are adjacent and have equal
    /// outcomes.
    fn merge_with_previous(&mut self, position: usize) {
        let Some([(previous_range, previous_outcome), (range, outcome)]) = position
            .checked_sub(1)
            .and_then(|from| self.ranges.get_mut(from..=position))
        else {
            return;
        };
        if previous_range.end() == range.first && previous_outcome == outcome {
            previous_range.count += range.count;
            self.ranges.remove(position);
        }
    }
}

#[cfg(test)]
mod tests {
    use swarm_protocol::AttemptStatus;

    use super::*;

    #[test]
    fn adjacent_equal_outcomes_merge_in_any_order() {
        let mut outcomes = RunLengthEncodedOutcomes::default();
        for index in (0..100).step_by(2).chain((1..100).step_by(2).rev()) {
            outcomes.push(
                index,
                Outcome::without_output(AttemptStatus::Exited(i32::from(index == 40))),
                Duration::from_millis(1),
            );
        }
        let ranges: Vec<_> = outcomes
            .ranges
            .iter()
            .map(|(range, _)| (range.first, range.count))
            .collect();
        assert_eq!(ranges, [(0, 40), (40, 1), (41, 59)]);
        assert_eq!(outcomes.busy, Duration::from_millis(100));
    }
}
