//! Tracks which tasks `swarm logs` has printed, so that each is printed once.

use std::collections::BTreeMap;
use std::ops::Range;

use rangemap::RangeSet;
use swarm_client::selector::TaskSelection;

/// The indexes of the tasks already printed, by stage.
#[derive(Debug, Default)]
pub(super) struct PrintedTasks(BTreeMap<u16, RangeSet<u32>>);

impl PrintedTasks {
    /// Marks tasks of a stage as printed and returns the ranges that were not marked before.
    pub(super) fn insert(&mut self, stage: u16, tasks: Range<u32>) -> Vec<Range<u32>> {
        let printed = self.0.entry(stage).or_default();
        let new = printed.gaps(&tasks).collect();
        if !tasks.is_empty() {
            printed.insert(tasks);
        }
        new
    }

    /// Returns the first task of a selection that has not been printed.
    pub(super) fn first_unprinted(&self, selection: &TaskSelection) -> u32 {
        let printed = self
            .0
            .get(&selection.stage)
            .and_then(|printed| printed.get(&selection.tasks.start));
        printed.map_or(selection.tasks.start, |printed| printed.end)
    }

    pub(super) fn count(&self, stage: u16) -> u32 {
        self.0
            .get(&stage)
            .into_iter()
            .flat_map(RangeSet::iter)
            .map(|range| range.end - range.start)
            .sum()
    }

    pub(super) fn contains(&self, stage: u16, task: u32) -> bool {
        self.0
            .get(&stage)
            .is_some_and(|printed| printed.contains(&task))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(
        clippy::single_range_in_vec_init,
        reason = "the test compares lists of ranges"
    )]
    fn insert_returns_only_unprinted_ranges() {
        let mut printed = PrintedTasks::default();
        assert_eq!(printed.insert(0, 3..5), [3..5]);
        assert_eq!(printed.insert(0, 8..9), [8..9]);
        assert_eq!(printed.insert(0, 0..10), [0..3, 5..8, 9..10]);
        assert_eq!(printed.insert(0, 0..10), []);
        let first_gap = |start| {
            printed.first_unprinted(&TaskSelection {
                stage: 0,
                tasks: start..20,
            })
        };
        assert_eq!(
            (printed.count(0), first_gap(0), first_gap(12)),
            (10, 10, 12)
        );
    }
}
