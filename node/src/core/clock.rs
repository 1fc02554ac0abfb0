//! The monotonic clock that drives the protocol core, in microseconds since the node started.
//!
//! This module also reads and formats wall-clock time.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use swarm_protocol::Time;

/// Converts between `Instant` and the protocol core's [`Time`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProtocolTimeConverter(Instant);

impl ProtocolTimeConverter {
    /// Starts a clock at [`Time::ZERO`].
    pub(crate) fn start() -> Self {
        Self(Instant::now())
    }

    pub(crate) fn now(&self) -> Time {
        Time::ZERO + self.0.elapsed()
    }

    /// Returns the instant at which [`Self::now`] reaches `time`, which may be in the past.
    pub(crate) fn instant(&self, time: Time) -> tokio::time::Instant {
        (self.0 + time.since(Time::ZERO)).into()
    }
}

/// Returns the wall-clock time in Unix milliseconds, for display, or 0 if the clock is set before
/// 1970.
pub(crate) fn unix_ms() -> u64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Formats Unix milliseconds as RFC 3339 in UTC. An out-of-range time is shown as the Unix epoch.
pub(crate) fn rfc3339(unix_ms: u64) -> String {
    let timestamp = i64::try_from(unix_ms)
        .ok()
        .and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    timestamp.unwrap_or(jiff::Timestamp::UNIX_EPOCH).to_string()
}
