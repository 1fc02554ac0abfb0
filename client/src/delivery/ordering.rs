//! The order in which finished tasks are applied and printed. Tasks are identified by position.

use std::collections::BTreeMap;

use rangemap::RangeSet;

/// When a task's changes may be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ApplyTurn {
    Immediately,
    /// After the earlier tasks, because it appends to a file.
    AfterEarlierTasks,
}

/// Holds finished tasks back until it is their turn to be applied.
pub(super) struct ApplyQueue<T> {
    arrived: RangeSet<usize>,
    first_missing: usize,
    ready: BTreeMap<usize, T>,
    after_earlier: BTreeMap<usize, T>,
}

/// Holds applied tasks back until it is their turn to be printed.
pub(super) struct PrintQueue<T> {
    keeps_order: bool,
    /// With `keeps_order`, the position of the next task to print.
    next: usize,
    waiting: BTreeMap<usize, T>,
}

impl<T> ApplyQueue<T> {
    pub(super) fn new(first_position: usize) -> Self {
        Self {
            arrived: RangeSet::new(),
            first_missing: first_position,
            ready: BTreeMap::new(),
            after_earlier: BTreeMap::new(),
        }
    }

    pub(super) fn push(&mut self, position: usize, turn: ApplyTurn, task: T) {
        self.arrived.insert(position..position + 1);
        if let Some(range) = self.arrived.get(&self.first_missing) {
            self.first_missing = range.end;
        }
        let queue = match turn {
            ApplyTurn::Immediately => &mut self.ready,
            ApplyTurn::AfterEarlierTasks => &mut self.after_earlier,
        };
        queue.insert(position, task);
    }

    /// The number of tasks that wait for others.
    pub(super) fn held_count(&self) -> usize {
        self.after_earlier.len()
    }

    /// Stops waiting for the tasks that have not arrived.
    pub(super) const fn close(&mut self) {
        self.first_missing = usize::MAX;
    }

    /// Removes the tasks whose turn has come, in the order in which to apply them.
    pub(super) fn take_ready(&mut self) -> Vec<T> {
        let still_held = self.after_earlier.split_off(&self.first_missing);
        self.ready
            .extend(std::mem::replace(&mut self.after_earlier, still_held));
        std::mem::take(&mut self.ready).into_values().collect()
    }
}

impl<T> PrintQueue<T> {
    pub(super) const fn new(keeps_order: bool, first_position: usize) -> Self {
        Self {
            keeps_order,
            next: first_position,
            waiting: BTreeMap::new(),
        }
    }

    pub(super) fn push(&mut self, position: usize, task: T) {
        self.waiting.insert(position, task);
    }

    pub(super) fn held_count(&self) -> usize {
        self.waiting.len()
    }

    /// Returns whether output of this task can be printed now without breaking the order.
    pub(super) const fn is_turn_of(&self, position: usize) -> bool {
        !self.keeps_order || position == self.next
    }

    /// Stops waiting for the tasks that have not arrived.
    pub(super) const fn close(&mut self) {
        self.keeps_order = false;
    }

    /// Removes the next task to print, if its turn has come.
    pub(super) fn pop(&mut self) -> Option<T> {
        let (&position, _) = self.waiting.first_key_value()?;
        if !self.is_turn_of(position) {
            return None;
        }
        self.next = position + 1;
        self.waiting.remove(&position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appending_task_waits_for_earlier_tasks_only() {
        let mut queue = ApplyQueue::new(0);
        queue.push(1, ApplyTurn::AfterEarlierTasks, "b");
        queue.push(2, ApplyTurn::Immediately, "c");
        assert_eq!(queue.take_ready(), ["c"]);
        queue.push(0, ApplyTurn::Immediately, "a");
        assert_eq!(queue.take_ready(), ["a", "b"]);
    }

    #[test]
    fn closing_releases_tasks_behind_a_missing_one() {
        let mut queue = ApplyQueue::new(0);
        queue.push(1, ApplyTurn::AfterEarlierTasks, "b");
        assert!(queue.take_ready().is_empty());
        queue.close();
        assert_eq!(queue.take_ready(), ["b"]);
    }

    #[test]
    fn output_waits_for_earlier_tasks_only_if_the_order_is_kept() {
        let mut unordered = PrintQueue::new(false, 0);
        unordered.push(1, "b");
        assert_eq!(unordered.pop(), Some("b"));

        let mut ordered = PrintQueue::new(true, 0);
        ordered.push(1, "b");
        assert_eq!(ordered.pop(), None);
        ordered.push(0, "a");
        assert_eq!(
            [ordered.pop(), ordered.pop(), ordered.pop()],
            [Some("a"), Some("b"), None]
        );
    }
}
