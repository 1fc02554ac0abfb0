//! Makes room for a write that does not fit, while the writing thread waits.
//!
//! Space is freed in this order, and each step is taken only if the earlier ones did not suffice:
//!
//! 1. unreferenced blobs, including those that only idle prepared stages still guard;
//! 2. cached inputs of existing jobs;
//! 3. unused layers and idle persistent workers;
//! 4. the data of finished jobs, which the core releases on all nodes. This leaves unreferenced
//!    blobs, so the steps are repeated.
//!
//! Invariant: making room never waits for a write to the blob store, which would wait for room.

use std::sync::{Arc, mpsc as sync_mpsc};
use std::time::Duration;

use swarm_api::format_error_chain;
use swarm_protocol::{ClientNotification, Event};
use swarm_store::{BlobError, BlobStore, DiskSpaceManager};
use tokio::sync::{Mutex, Notify, mpsc};
use tokio::time::Instant;

use super::pass::{CollectionPass, RemovalReason};
use super::{BlobGarbageCollector, BlobMaintenanceError};
use crate::blocking::blocking;
use crate::supervisor::ServiceError;

/// How long a write waits for room. Listing a million blobs takes a few seconds.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Eviction also frees this fraction of the capacity, up to [`HEADROOM_BYTES_MAX`], so that not
/// every chunk of a write lists all blobs.
const HEADROOM_DIVISOR: u64 = 16;
const HEADROOM_BYTES_MAX: u64 = 1 << 30;
/// After an eviction has failed, the next waits this many times as long as that one took.
const FAILURE_PAUSE_FACTOR: u32 = 4;

/// The service that evicts data when the blob store is full. Cheap to clone.
#[derive(Clone)]
pub(crate) struct DiskSpaceEvictor {
    collector: BlobGarbageCollector,
    /// Unbounded, since each request blocks a thread.
    requests: Arc<Mutex<mpsc::UnboundedReceiver<RoomRequest>>>,
}

struct RoomRequest {
    bytes: u64,
    has_room: sync_mpsc::Sender<bool>,
}

/// The blob store's connection to the collector's services.
struct EvictorHandle {
    requests: mpsc::UnboundedSender<RoomRequest>,
    usage_changed: Arc<Notify>,
}

/// How much space an eviction has to free.
#[derive(Clone)]
struct EvictionGoal {
    blobs: BlobStore,
    needed_bytes: u64,
    /// The needed bytes with headroom.
    wanted_bytes: u64,
}

impl DiskSpaceEvictor {
    /// Registers with the collector's blob store. From then on, the service must run.
    pub(crate) fn new(collector: BlobGarbageCollector) -> Self {
        let (sender, requests) = mpsc::unbounded_channel();
        collector.blobs.set_space_manager(EvictorHandle {
            requests: sender,
            usage_changed: Arc::clone(&collector.usage_changed),
        });
        Self {
            collector,
            requests: Arc::new(Mutex::new(requests)),
        }
    }

    /// Serves the blob store's requests for room.
    pub(crate) async fn run(self) -> Result<(), ServiceError> {
        let mut queue = self.requests.lock().await;
        let mut requests = Vec::new();
        while queue.recv_many(&mut requests, usize::MAX).await > 0 {
            let started_at = Instant::now();
            // Once there is no room for one request, there is none for the larger ones.
            requests.sort_by_key(|request| request.bytes);
            let mut has_room = true;
            for request in requests.drain(..) {
                has_room = has_room && self.make_room(request.bytes).await;
                let _timed_out = request.has_room.send(has_room);
            }
            if !has_room {
                tokio::time::sleep(started_at.elapsed() * FAILURE_PAUSE_FACTOR).await;
            }
        }
        Ok(())
    }

    async fn make_room(&self, bytes: u64) -> bool {
        let blobs = self.collector.blobs.clone();
        let goal = blocking(move || EvictionGoal::new(blobs, bytes)).await;
        let error = match self.evict(&goal).await {
            Ok(has_room) => return has_room,
            Err(error) => error,
        };
        tracing::warn!(error = format_error_chain(&error), "cannot free disk space");
        if matches!(error, BlobMaintenanceError::MissingLists(_)) {
            // That collection fetches the lists.
            self.collector.collection_due.notify_one();
        }
        false
    }

    /// Frees space until the goal is met or nothing is left to free. Returns whether it is met.
    async fn evict(&self, goal: &EvictionGoal) -> Result<bool, BlobMaintenanceError> {
        while !goal.is_met() {
            let mut pass = self.collector.begin_pass(self.collector.grace).await?;
            let (caches, local_goal) = (Arc::clone(&self.collector.caches), goal.clone());
            let is_exhausted = blocking(move || {
                let goal = local_goal;
                goal.remove_blobs(&mut pass, RemovalReason::Unreferenced)?;
                // This pass would spare the blobs that the stages have guarded.
                if goal.is_met() || caches.evict_idle_stages() {
                    return Ok(false);
                }
                goal.remove_blobs(&mut pass, RemovalReason::Cached)?;
                while !goal.is_met() && caches.evict_layer_or_worker() {}
                Ok::<_, BlobError>(!goal.is_met())
            });
            if is_exhausted.await? && self.release_jobs(goal.missing_bytes()).await? == 0 {
                return Ok(goal.is_met());
            }
        }
        Ok(true)
    }

    /// Asks the core to release `bytes` of finished jobs. Returns how many it has released.
    async fn release_jobs(&self, bytes: u64) -> Result<u64, BlobMaintenanceError> {
        let released = |notice| match notice {
            ClientNotification::SpaceReleased { bytes, .. } => Some(bytes),
            _ => None,
        };
        let release = |token| Event::ReleaseSpace { token, bytes };
        Ok(self.collector.commands.command(release, released).await?)
    }
}

impl EvictionGoal {
    fn new(blobs: BlobStore, needed_bytes: u64) -> Self {
        let headroom = HEADROOM_BYTES_MAX.min(blobs.capacity_bytes() / HEADROOM_DIVISOR);
        Self {
            blobs,
            needed_bytes,
            wanted_bytes: needed_bytes.saturating_add(headroom),
        }
    }

    fn is_met(&self) -> bool {
        self.blobs.check_space(self.needed_bytes).is_ok()
    }

    /// The bytes that are missing for the goal with its headroom. At least 1, since it may be
    /// inodes that are missing.
    fn missing_bytes(&self) -> u64 {
        let wanted_total = self.blobs.used_bytes().saturating_add(self.wanted_bytes);
        let missing = wanted_total.saturating_sub(self.blobs.capacity_bytes());
        missing.max(1)
    }

    fn remove_blobs(
        &self,
        pass: &mut CollectionPass,
        reason: RemovalReason,
    ) -> Result<(), BlobError> {
        let mut is_short = true;
        pass.remove_if(|blob| {
            let is_candidate = is_short && blob.reason == reason;
            if is_candidate {
                is_short = self.blobs.check_space(self.wanted_bytes).is_err();
            }
            is_candidate && is_short
        })
    }
}

impl DiskSpaceManager for EvictorHandle {
    fn reclaim(&self, bytes: u64) -> bool {
        // Other files may have filled the disk since it was last measured.
        self.usage_changed.notify_one();
        let (has_room, response) = sync_mpsc::channel();
        self.requests.send(RoomRequest { bytes, has_room }).is_ok()
            && response.recv_timeout(EVICTION_TIMEOUT) == Ok(true)
    }

    fn on_usage_changed(&self) {
        self.usage_changed.notify_one();
    }
}
