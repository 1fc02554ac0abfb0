//! Decides when a streamed run submits its next part, and with how many commands.
//!
//! Parts grow, so that the first results come at once and a long run has few jobs. A part is submitted
//! by the number of tasks that are left, not of parts, so that a slow task holds up no others.
//!
//! Invariant: with `-j N`, the parts together cannot run more than N tasks.

use std::time::Duration;

use swarm_client::delivery::PartQueue;
use tokio::time::{Instant, sleep_until};

/// The most commands in a part. An input that ends at once with no more than this is a single job.
pub(super) const PART_COMMANDS_MAX: usize = 8192;
const FIRST_PART_COMMANDS: usize = 64;
const GROWTH_FACTOR: usize = 4;
/// How many tasks may wait to be printed, as they do with `-k` behind a slow one.
const UNPRINTED_TASKS_MAX: usize = 4 * PART_COMMANDS_MAX;
/// How long `-j` waits for all tasks to finish, before it fills the free slots with small parts.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(1);

pub(super) struct PartPacer {
    total_slots: usize,
    /// The limit of `-j`.
    limit: Option<usize>,
    delay: Option<Duration>,
    /// The most commands in the next part.
    size: usize,
    latest_size: usize,
    submitted_at: Instant,
    /// When the room was last determined.
    checked_at: Instant,
    /// Since when the parts have used only some of the `limit`.
    draining_since: Option<Instant>,
}

impl PartPacer {
    pub(super) fn new(total_slots: u32, limit: Option<u32>, delay: Option<Duration>) -> Self {
        // A command that had to wait for a slot could start together with the next one.
        let delay_limit = delay.map(|_| total_slots);
        Self {
            total_slots: total_slots as usize,
            limit: limit
                .into_iter()
                .chain(delay_limit)
                .min()
                .map(|it| it as usize),
            delay,
            size: if delay.is_some() {
                1
            } else {
                FIRST_PART_COMMANDS
            },
            latest_size: 0,
            submitted_at: Instant::now(),
            checked_at: Instant::now(),
            draining_since: None,
        }
    }

    pub(super) const fn has_limit(&self) -> bool {
        self.limit.is_some()
    }

    pub(super) const fn has_delay(&self) -> bool {
        self.delay.is_some()
    }

    /// The size of a part that need not share the limit with others.
    pub(super) fn part_size(&self, ready_count: usize, has_ended: bool) -> usize {
        match has_ended && !self.has_delay() {
            true => ready_count,
            false => ready_count.min(self.size),
        }
    }

    /// How many of the ready commands to submit now, if any.
    pub(super) fn room(
        &mut self,
        parts: &PartQueue,
        ready_count: usize,
        has_ended: bool,
    ) -> Option<usize> {
        self.checked_at = Instant::now();
        let load = parts.load();
        let is_due = self
            .delay
            .is_none_or(|it| self.submitted_at.elapsed() >= it);
        if ready_count == 0 || !is_due || load.unprinted > UNPRINTED_TASKS_MAX {
            return None;
        }
        let size = self.part_size(ready_count, has_ended);
        let Some(limit) = self.limit else {
            // The remaining tasks have to last until the next part has been captured.
            let reserve = (2 * self.total_slots).max(self.latest_size / GROWTH_FACTOR);
            return (has_ended || load.unfinished <= reserve).then_some(size);
        };
        // A job keeps its limit to the end, so a large part needs all of it.
        match limit.saturating_sub(parts.running_max(limit)) {
            0 => None,
            free if free == limit => {
                self.draining_since = None;
                Some(size)
            }
            free if size <= free => Some(size),
            free => {
                let since = self.draining_since.get_or_insert_with(Instant::now);
                (since.elapsed() >= DRAIN_TIME_MAX).then_some(free)
            }
        }
    }

    /// Completes when there may be room although no task has finished.
    pub(super) async fn timer(&self) {
        let delay_end = self.delay.and_then(|it| self.submitted_at.checked_add(it));
        let drain_end = self.draining_since.map(|it| it + DRAIN_TIME_MAX);
        let deadlines = [delay_end, drain_end].into_iter().flatten();
        match deadlines.filter(|it| *it > self.checked_at).min() {
            Some(deadline) => sleep_until(deadline).await,
            None => std::future::pending().await,
        }
    }

    pub(super) fn on_submitted(&mut self, size: usize) {
        if size >= self.size && !self.has_delay() {
            self.size = (self.size * GROWTH_FACTOR).min(PART_COMMANDS_MAX);
        }
        (self.latest_size, self.submitted_at) = (size, Instant::now());
    }
}
