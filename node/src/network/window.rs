//! The send window of a link, which limits the blob data in flight to a peer so that it does not
//! delay control messages.
//!
//! Blobs and control messages share one connection, and a message waits for everything written
//! before it. The sender therefore puts probes on the control stream, which the peer echoes. An
//! echo shows that the data before its probe has arrived, and how long a control message takes. The
//! window adapts to that delay, as in FAST TCP (Jin, Wei, Low, 2004).
//!
//! Invariants:
//! - The window is between [`WINDOW_BYTES_MIN`] and [`WINDOW_BYTES_MAX`].
//! - Uploads are served in FIFO order.
//! - Uploads never wait on a peer that has never echoed, such as one running an older version, or
//!   on a closed link.
//!
//! A second connection for blobs would need its own hole punch or relay circuit, and would still
//! fill the router's queue. `TCP_NOTSENT_LOWAT` limits only the socket's queue, not those in Yamux,
//! relays and routers.
//!
//! The window yields to other programs that keep a queue full. The minimum round-trip time is kept
//! for the life of a link, so uploads are slow after the route has become much longer.
//!
//! See also: `link` sends probes and echoes; `blobs::limits` enforces user-configured bandwidth
//! limits.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The queueing delay that uploads may cause, on top of the time to send [`WINDOW_BYTES_MIN`]: a
/// fifth of the heartbeat interval.
const DELAY_TARGET: Duration = Duration::from_millis(100);
/// The smallest window. It is also added to every estimate, so that transfers which share a
/// bottleneck converge to equal shares.
const WINDOW_BYTES_MIN: u64 = 64 << 10;
/// The initial send window, large enough to send one 256 KiB chunk group without waiting for a
/// round trip.
const WINDOW_BYTES_INITIAL: u64 = 256 << 10;
/// The largest window: 1 Gbit/s at a round trip of 250 ms.
const WINDOW_BYTES_MAX: u64 = 32 << 20;
/// The number of probes sent per window of data, so that the window reopens before the connection
/// goes idle.
const PROBES_PER_WINDOW: u64 = 4;
/// On a link with this rate, as Gigabit Ethernet has, compression would hold up a slow CPU.
const FAST_BYTES_PER_SECOND: f64 = 60e6;
/// The rate is measured over this much data, which is more than a burst.
const RATE_SAMPLE_BYTES: u64 = 2 << 20;

/// Delay-based flow control for the blob data sent to one peer.
#[derive(Debug)]
pub(super) struct BlobSendWindow {
    state: Mutex<SendWindowState>,
    /// Held by the upload that is next in line. Tokio's mutex is fair, so uploads are served in
    /// FIFO order.
    turn: tokio::sync::Mutex<()>,
    opened: Notify,
}

/// The state of a send window. Positions are offsets in the blob data sent since the link was
/// opened.
#[derive(Debug)]
struct SendWindowState {
    size: u64,
    sent: u64,
    /// The byte offset at which the last probe was sent.
    probed: u64,
    /// The byte offset of the last probe that the peer has echoed.
    delivered: u64,
    /// The probes that have not been echoed yet, oldest first.
    probes: VecDeque<RttProbe>,
    /// The minimum observed round-trip time. `None` before the first echo and after the link has
    /// closed.
    base_rtt: Option<Duration>,
    /// The probe from which the next rate is measured: its position, and when it was sent.
    rate_sample_start: (u64, Instant),
    is_fast: bool,
}

#[derive(Debug)]
struct RttProbe {
    position: u64,
    /// The number of bytes that were in flight when the probe was sent.
    in_flight: u64,
    sent_at: Instant,
}

impl BlobSendWindow {
    /// Creates the send window for a new link. The caller must send one probe immediately.
    pub(super) fn new() -> Self {
        Self {
            state: Mutex::new(SendWindowState::new(Instant::now())),
            turn: Default::default(),
            opened: Notify::new(),
        }
    }

    /// Waits until some of `wanted` bytes may be written, and returns how many. Calls `send_probe`
    /// whenever a probe is due.
    pub(super) async fn reserve(&self, wanted: usize, send_probe: impl Fn()) -> usize {
        let _turn = self.turn.lock().await;
        loop {
            if self.state.lock().begin_probe(Instant::now()) {
                send_probe();
            }
            if let Some(allowed) = self.state.lock().reserve(wanted) {
                return allowed;
            }
            self.opened.notified().await;
        }
    }

    /// Whether the link has ever delivered [`FAST_BYTES_PER_SECOND`].
    pub(super) fn is_fast(&self) -> bool {
        self.state.lock().is_fast
    }

    /// The peer echoed the oldest probe.
    pub(super) fn on_echo(&self) {
        self.state.lock().on_echo(Instant::now());
        self.opened.notify_one();
    }

    /// Disables flow control and wakes waiting uploads, because a closed link delivers no more
    /// echoes.
    pub(super) fn close(&self) {
        self.state.lock().base_rtt = None;
        self.opened.notify_one();
    }
}

impl SendWindowState {
    fn new(now: Instant) -> Self {
        let probes = VecDeque::from([RttProbe {
            position: 0,
            in_flight: 0,
            sent_at: now,
        }]);
        Self {
            size: WINDOW_BYTES_INITIAL,
            sent: 0,
            probed: 0,
            delivered: 0,
            probes,
            base_rtt: None,
            rate_sample_start: (0, now),
            is_fast: false,
        }
    }

    const fn in_flight(&self) -> u64 {
        self.sent - self.delivered
    }

    const fn probe_interval(&self) -> u64 {
        self.size / PROBES_PER_WINDOW
    }

    /// Records a round-trip probe if enough data was sent since the last one, and returns whether
    /// the caller must send it. This ensures that a full send window always has a probe in flight
    /// whose echo will reopen it.
    fn begin_probe(&mut self, now: Instant) -> bool {
        let is_due = self.sent - self.probed >= self.probe_interval();
        if is_due {
            self.probed = self.sent;
            self.probes.push_back(RttProbe {
                position: self.sent,
                in_flight: self.in_flight(),
                sent_at: now,
            });
        }
        is_due
    }

    /// How many of `wanted` bytes may be written now; `None` if the window is full.
    fn reserve(&mut self, wanted: usize) -> Option<usize> {
        if self.base_rtt.is_none() {
            return Some(wanted);
        }
        if self.in_flight() >= self.size {
            return None;
        }
        let allowed = self.probe_interval().min(wanted as u64);
        self.sent += allowed;
        Some(allowed as usize)
    }

    fn on_echo(&mut self, now: Instant) {
        let Some(probe) = self.probes.pop_front() else {
            return;
        };
        let rtt = now
            .duration_since(probe.sent_at)
            .max(Duration::from_micros(1));
        let base_rtt = self.base_rtt.map_or(rtt, |shortest| shortest.min(rtt));
        self.base_rtt = Some(base_rtt);
        self.delivered = probe.position;
        self.sample_rate(&probe, now);

        let target_rtt = base_rtt + DELAY_TARGET;
        let delivered_within_target =
            (probe.in_flight as f64 * target_rtt.div_duration_f64(rtt)) as u64;
        let estimate = delivered_within_target.saturating_add(WINDOW_BYTES_MIN);
        let size = if rtt <= target_rtt {
            // The window grows only if it is being used, and at most doubles per round trip.
            self.size.max(estimate.min(2 * probe.in_flight))
        } else {
            // Shrink by at most half, since a single late echo may be due to a busy CPU.
            estimate.max(self.size / 2)
        };
        self.size = size.min(WINDOW_BYTES_MAX);
    }

    /// A sample lasts from the sending of its first byte to the echo for its last. Pauses and
    /// delayed echoes therefore only make a link seem slower than it is.
    fn sample_rate(&mut self, echoed: &RttProbe, now: Instant) {
        let (position, sent_at) = self.rate_sample_start;
        let bytes = echoed.position - position;
        if bytes >= RATE_SAMPLE_BYTES.max(2 * echoed.in_flight) {
            self.is_fast |= bytes as f64 >= FAST_BYTES_PER_SECOND * (now - sent_at).as_secs_f64();
            self.rate_sample_start = (echoed.position, echoed.sent_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn uploads_fill_a_link_of_any_speed_and_keep_its_queue_short() {
        for (megabits, rtt_ms) in [(2, 1), (4, 1), (4, 200), (20, 20), (1000, 1), (1000, 100)] {
            let bytes_per_second = f64::from(megabits) * 125_000.0;
            let (throughput, delay, is_fast) =
                simulate_upload(bytes_per_second, Duration::from_millis(rtt_ms));
            assert_eq!(is_fast, megabits == 1000, "{megabits} Mbit/s, {rtt_ms} ms");
            assert!(
                throughput > 0.9 * bytes_per_second,
                "{megabits} Mbit/s, {rtt_ms} ms: {throughput} bytes a second"
            );
            assert!(
                delay < SECOND * 2 / 3,
                "{megabits} Mbit/s, {rtt_ms} ms: messages wait for {delay:?}"
            );
        }
    }

    #[test]
    fn a_peer_that_never_echoed_is_not_waited_for() {
        let mut window = SendWindowState::new(Instant::now());
        assert_eq!(
            [window.reserve(1 << 30), window.reserve(1 << 30)],
            [Some(1 << 30); 2]
        );
        assert!(!window.begin_probe(Instant::now()));
    }

    #[test]
    fn unsolicited_echo_does_not_open_the_window() {
        let now = Instant::now();
        let mut window = SendWindowState::new(now);
        window.on_echo(now);
        while window.reserve(1 << 20).is_some() {}
        window.on_echo(now);
        assert_eq!(window.reserve(1), None);
    }

    /// Simulates a 20 s upload into an unbounded queue. Returns the throughput in bytes per second,
    /// the longest queueing delay after the first 5 s, and whether the link counts as fast.
    fn simulate_upload(bytes_per_second: f64, rtt: Duration) -> (f64, Duration, bool) {
        let started_at = Instant::now();
        let mut window = SendWindowState::new(started_at);
        let mut echoes = VecDeque::from([started_at + rtt]);
        let mut queue_empty_at = started_at;
        let mut delay_max = Duration::ZERO;
        while let Some(now) = echoes
            .pop_front()
            .filter(|at| *at < started_at + 20 * SECOND)
        {
            window.on_echo(now);
            queue_empty_at = queue_empty_at.max(now);
            loop {
                if window.begin_probe(now) {
                    echoes.push_back(queue_empty_at + rtt);
                }
                let Some(bytes) = window.reserve(1 << 20) else {
                    break;
                };
                queue_empty_at += Duration::from_secs_f64(bytes as f64 / bytes_per_second);
            }
            if now > started_at + 5 * SECOND {
                delay_max = delay_max.max(queue_empty_at - now);
            }
        }
        (window.delivered as f64 / 20.0, delay_max, window.is_fast)
    }
}
