//! Tracks when bytes last arrived from each peer, on any connection or stream.
//!
//! On a slow connection, a heartbeat or response may be queued behind other data. The bytes that
//! arrive in the meantime show that the peer is alive (decision 0134).
//!
//! Invariants: only admitted peers have an entry, and it is dropped with their last connection and
//! stream.
//!
//! See also: `transport` reports reads and `link` reports heartbeats; the core decides what they
//! mean for leases and membership.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use libp2p::PeerId;
use parking_lot::Mutex;
use swarm_protocol::HEARTBEAT_DELAY_MAX;
use tokio::time::{Instant, timeout_at};

/// How long a peer may send nothing at all while a transfer waits for it.
pub(super) const STALL_MAX: Duration = Duration::from_secs(5);

/// Tracks when data last arrived from each connected peer.
#[derive(Clone, Debug, Default)]
pub(super) struct PeerActivityTracker(Arc<Mutex<HashMap<PeerId, Weak<PeerLastHeardTimes>>>>);

/// When data and heartbeats last arrived from one peer.
#[derive(Debug, Default)]
pub(super) struct PeerLastHeardTimes(Mutex<PeerLastReceiveTimes>);

#[derive(Debug, Default)]
struct PeerLastReceiveTimes {
    bytes: Option<Instant>,
    heartbeat: Option<Instant>,
    /// Whether bytes have arrived that the core has not yet been told about as a sign of life,
    /// either by a heartbeat or through [`PeerLastHeardTimes::take_unreported`].
    is_unreported: bool,
}

impl PeerActivityTracker {
    /// Returns a peer's activity record, which all its connections and streams share.
    pub(super) fn for_peer(&self, peer: PeerId) -> Arc<PeerLastHeardTimes> {
        let mut peers = self.0.lock();
        if let Some(known) = peers.get(&peer).and_then(Weak::upgrade) {
            return known;
        }
        peers.retain(|_, activity| activity.strong_count() > 0);
        let activity = Arc::default();
        peers.insert(peer, Arc::downgrade(&activity));
        activity
    }
}

impl PeerLastHeardTimes {
    pub(super) fn on_bytes(&self) {
        let mut arrivals = self.0.lock();
        arrivals.bytes = Some(Instant::now());
        arrivals.is_unreported = true;
    }

    /// Records a heartbeat. The core receives the heartbeat itself, so earlier bytes no longer need
    /// to be reported as a sign of life.
    pub(super) fn on_heartbeat(&self) {
        let mut arrivals = self.0.lock();
        arrivals.heartbeat = Some(Instant::now());
        arrivals.is_unreported = false;
    }

    /// Returns whether bytes arrived since both the peer's last heartbeat and the previous call,
    /// and clears that flag.
    pub(super) fn take_unreported(&self) -> bool {
        std::mem::take(&mut self.0.lock().is_unreported)
    }

    /// Whether bytes arrived within [`STALL_MAX`], and a heartbeat within [`HEARTBEAT_DELAY_MAX`].
    pub(super) fn is_alive(&self) -> bool {
        let arrivals = self.0.lock();
        let is_within =
            |arrival: Option<Instant>, limit| arrival.is_some_and(|at| at.elapsed() < limit);
        is_within(arrivals.bytes, STALL_MAX) && is_within(arrivals.heartbeat, HEARTBEAT_DELAY_MAX)
    }

    /// Runs one I/O step of a transfer. Returns `None` if the peer sends nothing for [`STALL_MAX`],
    /// or the step takes longer than [`HEARTBEAT_DELAY_MAX`].
    pub(super) async fn unless_stalled<T>(&self, step: impl Future<Output = T>) -> Option<T> {
        let started_at = Instant::now();
        let mut step = pin!(step);
        loop {
            if let Ok(result) = timeout_at(self.stalls_at(started_at), &mut step).await {
                return Some(result);
            }
            if Instant::now() >= self.stalls_at(started_at) {
                return None;
            }
        }
    }

    /// Returns the time at which an I/O step counts as stalled unless more bytes arrive.
    fn stalls_at(&self, started_at: Instant) -> Instant {
        let silent_since = self
            .0
            .lock()
            .bytes
            .map_or(started_at, |at| at.max(started_at));
        (silent_since + STALL_MAX).min(started_at + HEARTBEAT_DELAY_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_bytes_postpone_a_stall_up_to_a_limit() {
        let activity = PeerLastHeardTimes::default();
        let started_at = Instant::now();
        assert_eq!(activity.stalls_at(started_at), started_at + STALL_MAX);
        for (bytes_after, stalls_after) in [(4, 9), (20, 25), (29, 30), (100, 30)] {
            activity.0.lock().bytes = Some(started_at + Duration::from_secs(bytes_after));
            assert_eq!(
                activity.stalls_at(started_at),
                started_at + Duration::from_secs(stalls_after)
            );
        }
    }

    #[test]
    fn bytes_are_reported_once_unless_a_heartbeat_follows_them() {
        let activity = PeerLastHeardTimes::default();
        activity.on_bytes();
        assert_eq!(
            (activity.take_unreported(), activity.take_unreported()),
            (true, false)
        );
        activity.on_bytes();
        activity.on_heartbeat();
        assert!(!activity.take_unreported());
    }
}
