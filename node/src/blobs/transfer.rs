//! Moves the chunk groups of one blob from its sources to the disk, with one session per source.
//!
//! Invariants:
//! - A session requests only what `plan` assigns to it, at the current priority of the blob's
//!   requesters.
//! - A session ends when the blob is complete, or with an error.
//!
//! See also: `fetch` opens the sessions and decides when the fetch has failed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_protocol::{BlobFetchPriority, NodeId};
use swarm_store::{BlobError, GroupRange, PartialBlob};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::plan::{ChunkDownloadTracker, SessionId};
use super::requesters::BlobRequesters;
use crate::blocking::blocking;
use crate::network::{
    ChunkRequestOptions, ChunkResponse, DownloadSession, PeerTransferError, YIELD_INTERVAL,
};

/// The smallest number of pipelined requests per source: the next response is prepared while one is
/// being received.
const REQUESTS_MIN: usize = 2;
/// The largest number, which fills the largest send window.
const REQUESTS_MAX: usize = 32;
/// A source is asked for as much as it has sent within this time. That fills a link with a shorter
/// round trip, and keeps a slow source from holding back what others could send.
const PIPELINE_DURATION: Duration = Duration::from_millis(250);
/// The initial and maximum interval at which a session with nothing to request checks again, and
/// polls a partial source for new chunk groups.
const IDLE_BACKOFF: [Duration; 2] = [Duration::from_millis(2), Duration::from_millis(50)];

/// The state shared by all download sessions of one blob.
pub(super) struct SharedBlobDownloadState {
    pub(super) arriving: PartialBlob,
    pub(super) plan: Mutex<ChunkDownloadTracker>,
    /// Notified when a chunk group has arrived, a source was suggested, or a disk write has failed.
    pub(super) changed: Notify,
    /// An error from the local disk, which aborts the fetch.
    pub(super) disk_error: Mutex<Option<BlobError>>,
    /// Additional source nodes suggested by the current sources.
    pub(super) suggested_sources: Mutex<Vec<NodeId>>,
    requesters: Arc<BlobRequesters>,
}

/// When the latest responses of a source arrived, oldest first.
#[derive(Default)]
struct RecentResponses(VecDeque<Instant>);

impl SharedBlobDownloadState {
    pub(super) fn new(arriving: PartialBlob, requesters: Arc<BlobRequesters>) -> Self {
        let plan = ChunkDownloadTracker::new(arriving.present_groups(), fastrand::usize(..));
        Self {
            arriving,
            plan: Mutex::new(plan),
            changed: Notify::new(),
            disk_error: Mutex::default(),
            suggested_sources: Mutex::default(),
            requesters,
        }
    }

    /// Downloads chunk groups from one source until the blob is complete.
    pub(super) async fn download_from(
        self: Arc<Self>,
        session_id: SessionId,
        mut session: DownloadSession,
    ) -> Result<(), PeerTransferError> {
        let mut idle_backoff = IDLE_BACKOFF[0];
        let mut deferred_until = Instant::now();
        let mut recent = RecentResponses::default();
        loop {
            let priority = self.requesters.priority();
            let priority = priority.unwrap_or(BlobFetchPriority::Background);
            if Instant::now() >= deferred_until && !session.must_yield(priority) {
                let depth = recent.pipeline_depth(priority, Instant::now());
                self.send_requests(session_id, &mut session, priority, depth)
                    .await?;
            }
            if session.pending_requests() > 0 {
                let started_at = Instant::now();
                let response = self.receive(session_id, &mut session).await?;
                let now = Instant::now();
                match response {
                    ChunkResponse::Data(groups, encoded) => {
                        idle_backoff = IDLE_BACKOFF[0];
                        recent.record(now);
                        self.plan
                            .lock()
                            .record_response_time(session_id, now - started_at);
                        let this = Arc::clone(&self);
                        blocking(move || this.store_groups(&groups, &encoded)).await?;
                    }
                    ChunkResponse::Deferred(groups) => {
                        deferred_until = now + YIELD_INTERVAL;
                        self.plan.lock().record_deferred(session_id, &groups, now);
                    }
                    ChunkResponse::Withheld(groups) => {
                        self.plan.lock().record_withheld(session_id, groups, now);
                    }
                }
            } else if self.plan.lock().is_complete() {
                return session.close().await;
            } else {
                sleep(idle_backoff).await;
                idle_backoff = (idle_backoff * 2).min(IDLE_BACKOFF[1]);
                self.refresh_availability(session_id, &mut session).await?;
            }
        }
    }

    async fn send_requests(
        &self,
        session_id: SessionId,
        session: &mut DownloadSession,
        priority: BlobFetchPriority,
        depth: usize,
    ) -> Result<(), PeerTransferError> {
        while session.pending_requests() < depth {
            let claimed = self.plan.lock().next_request(session_id, Instant::now());
            let Some(groups) = claimed else { break };
            let options = ChunkRequestOptions {
                priority,
                may_withhold: self.plan.lock().may_withhold(session_id),
                may_compress: true,
            };
            session.request_groups(groups, options).await?;
        }
        Ok(())
    }

    /// Receives the next response, and passes on the availability and suggestions in it.
    async fn receive(
        &self,
        session_id: SessionId,
        session: &mut DownloadSession,
    ) -> Result<ChunkResponse, PeerTransferError> {
        self.plan.lock().record_waiting(session_id, Instant::now());
        let response = session.receive().await?;
        let available = session.available().clone();
        self.plan.lock().set_available(session_id, available);
        let suggested = session.take_suggested_sources();
        if !suggested.is_empty() {
            self.suggested_sources.lock().extend(suggested);
            self.changed.notify_one();
        }
        Ok(response)
    }

    /// Refreshes the set of chunk groups that a partial source has.
    async fn refresh_availability(
        &self,
        session_id: SessionId,
        session: &mut DownloadSession,
    ) -> Result<(), PeerTransferError> {
        if session.available().is_some() {
            session.refresh().await?;
            let available = session.available().clone();
            self.plan.lock().set_available(session_id, available);
        }
        Ok(())
    }

    /// Verifies received chunk groups and writes them to disk.
    fn store_groups(&self, groups: &GroupRange, encoded: &[u8]) -> Result<(), PeerTransferError> {
        let added = self.arriving.write_groups(groups, encoded);
        match added {
            Ok(()) => self.plan.lock().mark_received(groups),
            Err(BlobError::InvalidProof { .. }) => return Err(PeerTransferError::Corrupt),
            Err(error) => *self.disk_error.lock() = Some(error),
        }
        self.changed.notify_one();
        Ok(())
    }
}

impl RecentResponses {
    fn record(&mut self, now: Instant) {
        if self.0.len() == REQUESTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(now);
    }

    /// How many requests may be pending.
    fn pipeline_depth(&self, priority: BlobFetchPriority, now: Instant) -> usize {
        // What has been requested cannot yield to this node's urgent downloads any more.
        if priority == BlobFetchPriority::Background {
            return REQUESTS_MIN;
        }
        let is_recent = |at: &&Instant| now.duration_since(**at) < PIPELINE_DURATION;
        self.0.iter().filter(is_recent).count().max(REQUESTS_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The depth after `rounds` round trips, in each of which all pending requests are answered.
    fn depth_after(rounds: u32, round_trip: Duration, priority: BlobFetchPriority) -> usize {
        let mut recent = RecentResponses::default();
        let mut now = Instant::now();
        for _ in 0..rounds {
            let depth = recent.pipeline_depth(priority, now);
            now += round_trip;
            (0..depth).for_each(|_| recent.record(now));
        }
        recent.pipeline_depth(priority, now)
    }

    #[test]
    fn pipeline_grows_until_it_fills_a_long_link() {
        let depth = depth_after(6, Duration::from_millis(50), BlobFetchPriority::Immediate);
        assert_eq!(depth, REQUESTS_MAX);
    }

    #[test]
    fn pipeline_stays_short_for_slow_sources_and_background_fetches() {
        let slow = depth_after(20, Duration::from_secs(1), BlobFetchPriority::Immediate);
        let background = depth_after(20, Duration::from_millis(1), BlobFetchPriority::Background);
        assert_eq!((slow, background), (REQUESTS_MIN, REQUESTS_MIN));
    }
}
