//! Limits the fraction of the core's time that untrusted peers can consume, however expensive their
//! messages are to handle.
//!
//! This is the generic cell rate algorithm (ITU-T I.371), with a message's measured processing time
//! as its size.

use std::time::Duration;

use tokio::time::Instant;

/// The wall-clock time charged per unit of processing time. A factor of 2 caps usage at 50%.
const COST_FACTOR: u32 = 2;
/// The burst allowance: messages are handled until the debt exceeds this, so that a burst of
/// ordinary messages is not dropped.
const DEBT_MAX: Duration = Duration::from_millis(500);

/// A budget of processing time that refills as wall-clock time passes.
pub(crate) struct ProcessingTimeLimiter {
    /// The time at which all usage so far is paid off (GCRA's theoretical arrival time).
    repaid_at: Instant,
}

impl ProcessingTimeLimiter {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { repaid_at: now }
    }

    /// Returns whether the budget is currently exhausted.
    pub(crate) fn is_exhausted(&self, now: Instant) -> bool {
        self.repaid_at > now + DEBT_MAX
    }

    /// Charges the budget for work that started at `started_at` and took `used`.
    pub(crate) fn charge(&mut self, started_at: Instant, used: Duration) {
        self.repaid_at = self.repaid_at.max(started_at) + used * COST_FACTOR;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_flood_is_capped_at_half_of_the_time() {
        for cost in [Duration::from_micros(500), Duration::from_secs(2)] {
            let start = Instant::now();
            let mut budget = ProcessingTimeLimiter::new(start);
            let mut now = start;
            let mut used = Duration::ZERO;
            while now - start < Duration::from_secs(100) {
                if !budget.is_exhausted(now) {
                    budget.charge(now, cost);
                    used += cost;
                }
                now += cost;
            }
            assert!((49..=52).contains(&used.as_secs()), "{cost:?}: {used:?}");
        }
    }
}
