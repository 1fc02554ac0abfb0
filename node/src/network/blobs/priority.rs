//! Makes background transfers yield to immediate ones, in one direction of this node's connection.
//!
//! Invariants:
//! - An immediate transfer never waits here.
//! - An immediate transfer holds back others only while it moves data.
//! - A background transfer gets a turn at least every [`TRICKLE_INTERVAL`].
//!
//! See also: decision 0170.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use swarm_protocol::BlobFetchPriority;
use tokio::time::{Instant, sleep};

/// How long a background transfer yields before it moves one response anyway. This is far below
/// every transfer timeout, and costs each transfer about 1% of a 100 Mbit/s link.
pub(crate) const TRICKLE_INTERVAL: Duration = Duration::from_secs(4);
/// How often a background transfer that has yielded tries again.
pub(crate) const YIELD_INTERVAL: Duration = Duration::from_millis(50);
/// An immediate transfer at this rate or above holds back background transfers continuously. A
/// slower one is probably limited by its peer, and holds them back for a proportional share of the
/// time.
const EXCLUSIVE_BYTES_PER_SECOND: f64 = 256.0 * 1024.0;
/// How long an immediate transfer holds back others after its last data. This bridges the round
/// trip between two responses.
const HOLD_MAX: Duration = Duration::from_millis(300);

/// The immediate transfers in one direction.
#[derive(Debug, Default)]
pub(super) struct ImmediateTraffic {
    next_id: AtomicU64,
    /// Until when each transfer holds back background transfers.
    holds: Mutex<HashMap<u64, Instant>>,
}

/// One transfer's access to the connection. Dropping it ends its hold on other transfers.
#[derive(Debug)]
pub(super) struct TransferPriorityGate {
    traffic: Arc<ImmediateTraffic>,
    id: u64,
    last_data_at: Option<Instant>,
}

impl ImmediateTraffic {
    pub(super) fn new_gate(self: &Arc<Self>) -> TransferPriorityGate {
        TransferPriorityGate {
            traffic: Arc::clone(self),
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            last_data_at: None,
        }
    }

    /// Returns whether an immediate transfer is moving data.
    pub(super) fn is_active(&self, now: Instant) -> bool {
        self.holds.lock().values().any(|until| *until > now)
    }

    /// Waits until no immediate transfer is moving data, but at most for [`TRICKLE_INTERVAL`].
    pub(super) async fn wait_for_pause(&self) {
        let started_at = Instant::now();
        while self.is_active(Instant::now()) && started_at.elapsed() < TRICKLE_INTERVAL {
            sleep(YIELD_INTERVAL).await;
        }
    }
}

impl TransferPriorityGate {
    /// Returns whether the transfer must not start another response now. Its first response never
    /// yields, so that a fetch learns the blob's length and can serve others.
    pub(super) fn must_yield(&self, priority: BlobFetchPriority, now: Instant) -> bool {
        let had_recent_turn = self
            .last_data_at
            .is_some_and(|at| now < at + TRICKLE_INTERVAL);
        priority == BlobFetchPriority::Background && had_recent_turn && self.traffic.is_active(now)
    }

    /// Records that the transfer has moved blob data.
    pub(super) fn record_data(&mut self, priority: BlobFetchPriority, bytes: usize, now: Instant) {
        self.last_data_at = Some(now);
        if priority == BlobFetchPriority::Immediate {
            let earned = Duration::from_secs_f64(bytes as f64 / EXCLUSIVE_BYTES_PER_SECOND);
            let mut holds = self.traffic.holds.lock();
            let until = holds.entry(self.id).or_insert(now);
            *until = (now.max(*until) + earned).min(now + HOLD_MAX);
        }
    }
}

impl Drop for TransferPriorityGate {
    fn drop(&mut self) {
        self.traffic.holds.lock().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use BlobFetchPriority::{Background, Immediate};

    use super::*;

    const MEGABYTE: usize = 1 << 20;

    #[test]
    fn background_transfer_yields_but_keeps_a_trickle() {
        let traffic = Arc::new(ImmediateTraffic::default());
        let (mut input, mut copy) = (traffic.new_gate(), traffic.new_gate());
        let now = Instant::now();
        input.record_data(Immediate, MEGABYTE, now);
        assert!(!copy.must_yield(Background, now), "the first response");
        copy.record_data(Background, MEGABYTE, now);
        assert!(copy.must_yield(Background, now));
        assert!(!copy.must_yield(Immediate, now), "after a promotion");

        let later = now + TRICKLE_INTERVAL;
        input.record_data(Immediate, MEGABYTE, later);
        assert!(!copy.must_yield(Background, later));
        copy.record_data(Background, MEGABYTE, later);
        assert!(copy.must_yield(Background, later));
        drop(input);
        assert!(!copy.must_yield(Background, later));
    }

    #[test]
    fn stalled_or_slow_immediate_transfer_does_not_hold_back_others() {
        let traffic = Arc::new(ImmediateTraffic::default());
        let mut input = traffic.new_gate();
        let now = Instant::now();
        assert!(!traffic.is_active(now));
        input.record_data(Immediate, 100 * MEGABYTE, now);
        assert!(traffic.is_active(now));

        let later = now + HOLD_MAX;
        assert!(!traffic.is_active(later));
        input.record_data(Immediate, 1000, later);
        assert!(!traffic.is_active(later + HOLD_MAX / 10));
    }
}
