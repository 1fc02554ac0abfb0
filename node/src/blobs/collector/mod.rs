//! Garbage collection, scrubbing and pinning of the blobs on this node.
//!
//! Invariants:
//! - A blob is retained if the core requires it, a user has pinned it, it is guarded, or it was
//!   uploaded within the grace period for a job that is yet to be submitted.
//! - Any other blob may be removed at any time. One that no job references goes after the grace
//!   period, or when a job is released or removed. The cached inputs of existing jobs go only when
//!   space is short.
//!
//! See also: the core (`swarm_protocol`) decides which blobs are in use; `pass` marks and sweeps;
//! `eviction` makes room for writes; `usage` tells the core how full the disk is.

mod eviction;
mod pass;
mod uploads;
mod usage;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use futures::{StreamExt, stream};
use parking_lot::Mutex as SyncMutex;
use swarm_api::format_error_chain;
use swarm_api::view::GcReport;
use swarm_protocol::codec::DecodeError;
use swarm_protocol::{Hash, JobId, NodeId, StoreWrite, Table};
use swarm_store::{BlobError, BlobStore, StoredBlobMetadata};
use tokio::sync::{Mutex, Notify, mpsc};

pub(crate) use self::eviction::DiskSpaceEvictor;
use self::pass::{CollectionPass, RemovalReason};
use self::uploads::UnsubmittedUploads;
use crate::blobs::{BlobFetcher, BlobUnavailable};
use crate::blocking::blocking;
use crate::core::commands::{ProtocolCoreCommandError, ProtocolCoreHandle};
use crate::core::storage::{AsyncRecordStoreHandle, StorageReadError, StoreCommitError};
use crate::network::BlobPinHandoverRequest;
use crate::supervisor::ServiceError;

/// How long an upload is protected, and an unreferenced blob is kept if there is room: far longer
/// than the time between uploading inputs and submitting the job.
pub(crate) const GRACE: Duration = Duration::from_secs(3600);
/// The shortest garbage collection grace period that a user may configure.
pub(crate) const GRACE_MIN: Duration = Duration::from_secs(1);
/// The interval between garbage collections. Each collection lists all blobs.
const COLLECT_INTERVAL: Duration = Duration::from_secs(600);
/// The shortest pause between two collections for released jobs, so that a stream of expiring jobs
/// shares them.
const RELEASE_PAUSE_MIN: Duration = Duration::from_secs(1);
/// That pause is at least this many times as long as the last collection took.
const RELEASE_PAUSE_FACTOR: u32 = 50;
/// The default interval between scrubs (integrity checks) of all blobs, and the delay before the
/// first.
pub(crate) const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The shortest scrub interval that a user may configure.
pub const SCRUB_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The scrub rate. It verifies a terabyte in six days, using half a percent of a CPU core.
const SCRUB_BYTES_PER_SECOND: u64 = 2 << 20;
/// How many blobs are fetched concurrently when taking over the pins of a leaving node.
const PIN_HANDOFF_CONCURRENCY: usize = 8;
/// The minimum pause between scrubbing two blobs.
const SCRUB_PAUSE_MIN: Duration = Duration::from_millis(10);

/// An error from garbage collection, scrubbing or pinning.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BlobMaintenanceError {
    #[error("cannot query the blobs in use")]
    Core(#[from] ProtocolCoreCommandError),
    /// Lists of blobs that this node holds are missing or were corrupt.
    #[error("{} blob lists of jobs are missing on this node", .0.len())]
    MissingLists(BTreeSet<Hash>),
    /// A job's blob list is missing locally and could not be fetched.
    #[error("a job's blob list is missing on this node")]
    List(#[from] BlobUnavailable),
    /// A blob to pin cannot be fetched.
    #[error(transparent)]
    PinFetch(BlobUnavailable),
    /// A job's blob list cannot be decoded.
    #[error("cannot decode the blob list {hash}")]
    Decode { hash: Hash, source: DecodeError },
    /// The local blob store failed.
    #[error(transparent)]
    Blobs(#[from] BlobError),
    #[error("cannot read the pins")]
    Pins(#[from] StorageReadError),
    #[error("cannot store the pin")]
    Pin(#[from] StoreCommitError),
}

/// A locally stored blob, with the reasons why it is retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RetainedBlob {
    pub blob: StoredBlobMetadata,
    /// Whether a user has pinned the blob.
    pub pinned: bool,
    /// Whether a job or published module references the blob.
    pub used: bool,
}

/// Blob scrubbing statistics since the node started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BlobScrubStats {
    /// The number of completed scrubs of the whole blob store.
    pub rounds: u64,
    /// The number of corrupt blobs found.
    pub damaged: u64,
    /// The number of corrupt blobs that were repaired by fetching them again.
    pub repaired: u64,
    /// Corrupt blobs that this node needs and that no reachable node has. Each scrub retries
    /// fetching them.
    pub lost: BTreeSet<Hash>,
}

/// The caches of task execution that take disk space or guard blobs. All methods block.
pub(crate) trait ExecutionCaches: Send + Sync {
    /// Returns the disk space of the unpacked layers that leases use, which cannot be evicted.
    fn active_layer_bytes(&self) -> u64;

    /// Drops what was prepared for these jobs, unless a lease uses it.
    fn evict_jobs(&self, jobs: &BTreeSet<JobId>);

    /// Drops the prepared stages that no lease uses. Returns whether there were any.
    fn evict_idle_stages(&self) -> bool;

    /// Deletes the least recently used layer, or else stops an idle worker, which may hold on to
    /// layers. Returns whether there was either.
    fn evict_layer_or_worker(&self) -> bool;
}

/// Garbage-collects, scrubs and pins the blobs of this node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct BlobGarbageCollector {
    blobs: BlobStore,
    storage: AsyncRecordStoreHandle,
    commands: ProtocolCoreHandle,
    fetcher: BlobFetcher,
    grace: Duration,
    scrub_interval: Duration,
    scrub_stats: Arc<SyncMutex<BlobScrubStats>>,
    /// Set once this node is leaving the swarm and no longer takes over pins from other nodes.
    is_leaving: Arc<AtomicBool>,
    caches: Arc<dyn ExecutionCaches>,
    uploads: Arc<SyncMutex<UnsubmittedUploads>>,
    /// The jobs that were released or removed, and whose caches may still exist.
    released_jobs: Arc<SyncMutex<BTreeSet<JobId>>>,
    /// Held while the data of released jobs is deleted, so that a second caller does not return
    /// before the jobs that the first has taken are gone.
    release_lock: Arc<Mutex<()>>,
    /// Held during a pass, so that no other removes a blob list that it is about to read.
    pass_lock: Arc<Mutex<()>>,
    /// Notified when the next collection should not wait for its interval.
    collection_due: Arc<Notify>,
    /// The blobs' part of [`DiskUsage::unmanaged_bytes`](swarm_protocol::DiskUsage), as of the last
    /// pass.
    unmanaged_bytes: Arc<AtomicU64>,
    /// Whether `unmanaged_bytes` should be measured again.
    have_pins_changed: Arc<AtomicBool>,
    /// Notified when the disk usage may have changed.
    usage_changed: Arc<Notify>,
}

/// Timing settings for blob garbage collection and scrubbing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlobGcConfig {
    /// How long an unused blob is retained.
    pub(crate) grace: Duration,
    /// The interval between integrity checks of all blobs.
    pub(crate) scrub_interval: Duration,
}

impl BlobGarbageCollector {
    pub(crate) fn new(
        blobs: BlobStore,
        storage: AsyncRecordStoreHandle,
        commands: ProtocolCoreHandle,
        fetcher: BlobFetcher,
        caches: Arc<dyn ExecutionCaches>,
        BlobGcConfig {
            grace,
            scrub_interval,
        }: BlobGcConfig,
    ) -> Self {
        Self {
            blobs,
            storage,
            commands,
            fetcher,
            grace,
            scrub_interval,
            caches,
            scrub_stats: Arc::default(),
            is_leaving: Arc::default(),
            uploads: Arc::default(),
            released_jobs: Arc::default(),
            release_lock: Arc::default(),
            pass_lock: Arc::default(),
            collection_due: Arc::default(),
            unmanaged_bytes: Arc::default(),
            have_pins_changed: Arc::new(AtomicBool::new(true)),
            usage_changed: Arc::default(),
        }
    }

    pub(crate) fn scrub_stats(&self) -> BlobScrubStats {
        self.scrub_stats.lock().clone()
    }

    /// Protects blobs that a client has uploaded or found present, until their job is
    /// [submitted](Self::on_submitted) or the grace period ends. The caller still guards them.
    pub(crate) fn on_uploaded(&self, hashes: &[Hash]) {
        let now = Instant::now();
        let mut uploads = self.uploads.lock();
        hashes.iter().for_each(|hash| uploads.add(*hash, now));
    }

    /// Ends the protection of one upload of each blob. Call this once per submission, after the core
    /// has accepted or refused it.
    pub(crate) fn on_submitted(&self, hashes: &[Hash]) {
        let mut uploads = self.uploads.lock();
        hashes.iter().for_each(|hash| uploads.remove(*hash));
    }

    /// Schedules the deletion of what a released, removed or expired job has left on this node.
    pub(crate) fn on_job_released(&self, job: JobId) {
        self.released_jobs.lock().insert(job);
        self.schedule_collection();
    }

    /// Schedules the deletion of all unreferenced blobs, regardless of their age.
    pub(crate) fn schedule_collection(&self) {
        self.collection_due.notify_one();
    }

    /// Runs garbage collection periodically, and when jobs are released. Never returns.
    pub(crate) async fn run(self) -> Result<(), ServiceError> {
        let mut periodic_at = tokio::time::Instant::now() + COLLECT_INTERVAL;
        loop {
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(periodic_at) => {
                    log_collection(self.collect(None).await);
                    periodic_at = tokio::time::Instant::now() + COLLECT_INTERVAL;
                }
                () = self.collection_due.notified() => {
                    // The stopped tasks of a removed job need a moment to drop their guards.
                    if self.free_released_and_pause().await {
                        self.free_released_and_pause().await;
                    }
                }
            }
        }
    }

    /// Returns whether some unreferenced blobs were still in use.
    async fn free_released_and_pause(&self) -> bool {
        let started_at = Instant::now();
        let pass = self.remove_unreferenced().await;
        let has_spared_blobs = pass.as_ref().is_ok_and(|pass| pass.has_spared_blobs);
        log_collection(pass.map(|pass| pass.report));
        let pause = started_at.elapsed() * RELEASE_PAUSE_FACTOR;
        tokio::time::sleep(pause.clamp(RELEASE_PAUSE_MIN, COLLECT_INTERVAL)).await;
        has_spared_blobs
    }

    /// Scrubs all blobs periodically. Never returns.
    pub(crate) async fn scrub(self) -> Result<(), ServiceError> {
        loop {
            tokio::time::sleep(self.scrub_interval).await;
            if let Err(error) = self.scrub_once(SCRUB_BYTES_PER_SECOND).await {
                tracing::warn!(error = format_error_chain(&error), "blob scrub failed");
            }
        }
    }

    /// Removes unused blobs that are older than the grace period. `grace` overrides the node's
    /// configured period.
    pub(crate) async fn collect(
        &self,
        grace: Option<Duration>,
    ) -> Result<GcReport, BlobMaintenanceError> {
        let grace = grace.unwrap_or(self.grace);
        let cutoff = SystemTime::now()
            .checked_sub(grace)
            .unwrap_or(SystemTime::UNIX_EPOCH);
        let mut pass = self.with_lists(|| self.begin_pass(grace)).await?;
        blocking(move || {
            pass.remove_if(|it| {
                it.reason == RemovalReason::Unreferenced && it.blob.claimed < cutoff
            })?;
            Ok(pass.report)
        })
        .await
    }

    /// Deletes what released, removed and expired jobs have left on this node, along with any other
    /// unreferenced blobs, regardless of their age.
    pub(crate) async fn free_released(&self) -> Result<(), BlobMaintenanceError> {
        self.remove_unreferenced().await.map(drop)
    }

    async fn remove_unreferenced(&self) -> Result<CollectionPass, BlobMaintenanceError> {
        let _exclusive = self.release_lock.lock().await;
        let jobs = std::mem::take(&mut *self.released_jobs.lock());
        let caches = Arc::clone(&self.caches);
        blocking(move || caches.evict_jobs(&jobs)).await;
        let mut pass = self.with_lists(|| self.begin_pass(self.grace)).await?;
        blocking(move || {
            pass.remove_if(|it| it.reason == RemovalReason::Unreferenced)?;
            Ok(pass)
        })
        .await
    }

    /// Runs an operation that marks blobs. If it misses blob lists, fetches them and runs it again.
    async fn with_lists<T, F: Future<Output = Result<T, BlobMaintenanceError>>>(
        &self,
        operation: impl Fn() -> F,
    ) -> Result<T, BlobMaintenanceError> {
        let lists = match operation().await {
            Err(BlobMaintenanceError::MissingLists(lists)) => lists,
            result => return result,
        };
        self.fetcher.ensure(Vec::from_iter(lists), &[]).await?;
        operation().await
    }

    /// Lists all blobs stored on this node.
    pub(crate) async fn list(&self) -> Result<Vec<RetainedBlob>, BlobMaintenanceError> {
        let marked = self.with_lists(|| self.mark()).await?;
        let pins = self.pins().await?;
        let blobs = self.blobs.clone();
        let stored = blocking(move || blobs.list()).await?;
        let kept = |blob: StoredBlobMetadata| {
            let pinned = pins.contains(&blob.hash);
            let used = marked.required.contains(&blob.hash) || marked.cached.contains(&blob.hash);
            RetainedBlob { blob, pinned, used }
        };
        Ok(stored.into_iter().map(kept).collect())
    }

    /// Fetches a blob and pins it, so that it is retained even if no job references it.
    pub(crate) async fn pin(&self, hash: Hash) -> Result<(), BlobMaintenanceError> {
        let was_pinned = self.pins().await?.contains(&hash);
        // The pin is stored first, so that the blob is not collected right after its arrival.
        self.storage
            .commit(vec![StoreWrite::put(
                Table::Pins,
                *hash.as_bytes(),
                Vec::new(),
            )])
            .await?;
        let fetched = self.fetcher.ensure(vec![hash], &[]).await;
        if fetched.is_err() && !was_pinned {
            self.unpin(hash).await?;
        }
        self.on_pins_changed();
        fetched.map_err(BlobMaintenanceError::PinFetch)
    }

    /// Unpins a blob. Returns whether it was pinned.
    pub(crate) async fn unpin(&self, hash: Hash) -> Result<bool, BlobMaintenanceError> {
        let was_pinned = self.pins().await?.contains(&hash);
        self.storage
            .commit(vec![StoreWrite::remove(Table::Pins, *hash.as_bytes())])
            .await?;
        self.on_pins_changed();
        Ok(was_pinned)
    }

    /// Stops taking over pins from other nodes, and returns the local pinned blobs that this node
    /// must hand off before it leaves.
    pub(crate) async fn begin_pin_handoff(&self) -> Result<BTreeSet<Hash>, BlobMaintenanceError> {
        self.is_leaving.store(true, Ordering::Release);
        self.pinned().await
    }

    /// Returns the pinned blobs that are present locally.
    pub(crate) async fn pinned(&self) -> Result<BTreeSet<Hash>, BlobMaintenanceError> {
        let mut pins = self.pins().await?;
        let blobs = self.blobs.clone();
        Ok(blocking(move || {
            pins.retain(|hash| blobs.contains(*hash));
            pins
        })
        .await)
    }

    /// Serves the pin handoff requests of nodes that are leaving the swarm.
    pub(crate) async fn serve_pin_requests(
        self,
        requests: Arc<Mutex<mpsc::Receiver<BlobPinHandoverRequest>>>,
    ) -> Result<(), ServiceError> {
        let mut requests = requests.lock().await;
        while let Some(request) = requests.recv().await {
            let this = self.clone();
            tokio::spawn(async move {
                let pinned = this.handle_pin_request(&request).await;
                match pinned {
                    // The requester may have disconnected.
                    Ok(pinned) => _ = request.reply.send(pinned),
                    Err(error) => {
                        tracing::warn!(
                            error = format_error_chain(&error),
                            "failed to take over the pins of another node"
                        )
                    }
                }
            });
        }
        Ok(())
    }

    /// Returns, for each requested blob, whether it is stored and pinned locally. If the request
    /// says so, fetches and pins the blobs first.
    async fn handle_pin_request(
        &self,
        BlobPinHandoverRequest {
            requester,
            blobs,
            keep,
            ..
        }: &BlobPinHandoverRequest,
    ) -> Result<Vec<bool>, BlobMaintenanceError> {
        if *keep {
            self.take_over_pins(blobs, *requester).await?;
        }
        let pinned = self.pinned().await?;
        // If this node has started to leave the swarm meanwhile, report no blob as pinned, so that
        // the requester hands its pins to another node.
        let is_staying = !self.is_leaving.load(Ordering::Acquire);
        Ok(blobs
            .iter()
            .map(|hash| is_staying && pinned.contains(hash))
            .collect())
    }

    async fn take_over_pins(
        &self,
        blobs: &[Hash],
        from: NodeId,
    ) -> Result<(), BlobMaintenanceError> {
        let known = self.pins().await?;
        let new: Vec<Hash> = blobs
            .iter()
            .filter(|hash| !known.contains(hash))
            .copied()
            .collect();
        // Store the pins first, so that the blobs are not garbage-collected right after they
        // arrive.
        self.storage
            .commit(
                new.iter()
                    .map(|hash| StoreWrite::put(Table::Pins, *hash.as_bytes(), Vec::new()))
                    .collect(),
            )
            .await?;
        // Fetch each blob separately, so that one that does not fit on the disk does not fail the
        // others.
        let from = [from];
        let each = new
            .clone()
            .into_iter()
            .map(|hash| self.fetcher.ensure(vec![hash], &from));
        let fetched = stream::iter(each).buffer_unordered(PIN_HANDOFF_CONCURRENCY);
        fetched
            .for_each(async |fetched| {
                tracing::debug!(?fetched, "finished fetching a pinned blob for handoff")
            })
            .await;
        self.on_pins_changed();
        let present = self.pinned().await?;
        let missing = new.iter().filter(|hash| !present.contains(hash));
        Ok(self
            .storage
            .commit(
                missing
                    .map(|hash| StoreWrite::remove(Table::Pins, *hash.as_bytes()))
                    .collect(),
            )
            .await?)
    }

    fn on_pins_changed(&self) {
        self.have_pins_changed.store(true, Ordering::Relaxed);
        self.usage_changed.notify_one();
    }

    async fn pins(&self) -> Result<BTreeSet<Hash>, BlobMaintenanceError> {
        let records = self.storage.table(Table::Pins).await?;
        let pin = |(_, key, _): (Table, Vec<u8>, Vec<u8>)| {
            Some(Hash::from_bytes(key.as_slice().try_into().ok()?))
        };
        Ok(records.into_iter().filter_map(pin).collect())
    }

    /// Verifies every blob. A corrupt blob is moved aside, and fetched again if it is in use.
    async fn scrub_once(&self, bytes_per_second: u64) -> Result<(), BlobMaintenanceError> {
        let lost = self.scrub_stats.lock().lost.clone();
        for hash in lost {
            self.repair(hash).await?;
        }
        let blobs = self.blobs.clone();
        for StoredBlobMetadata { hash, len, .. } in blocking(move || blobs.list()).await? {
            let blobs = self.blobs.clone();
            if let Err(BlobError::Corrupt { .. }) = blocking(move || blobs.verify(hash)).await {
                self.scrub_stats.lock().damaged += 1;
                self.repair(hash).await?;
            }
            let pause = Duration::from_secs_f64(len as f64 / bytes_per_second as f64);
            tokio::time::sleep(pause.max(SCRUB_PAUSE_MIN)).await;
        }
        self.scrub_stats.lock().rounds += 1;
        Ok(())
    }

    async fn repair(&self, hash: Hash) -> Result<(), BlobMaintenanceError> {
        let marked = self.with_lists(|| self.mark()).await?;
        if !marked.required.contains(&hash) && !self.pins().await?.contains(&hash) {
            self.scrub_stats.lock().lost.remove(&hash);
            return Ok(());
        }
        let repaired = self.fetcher.ensure(vec![hash], &[]).await;
        let mut state = self.scrub_stats.lock();
        match repaired {
            Ok(()) => {
                tracing::warn!(%hash, "a blob was corrupt on disk and has been fetched again");
                state.repaired += 1;
                state.lost.remove(&hash);
            }
            Err(error) => {
                tracing::error!(%hash, %error, "a blob is corrupt on disk and is lost unless a node with a copy reconnects");
                state.lost.insert(hash);
            }
        }
        Ok(())
    }
}

fn log_collection(result: Result<GcReport, BlobMaintenanceError>) {
    match result {
        Ok(GcReport { removed: 0, .. }) => {}
        Ok(collected) => tracing::info!(?collected, "collected blobs"),
        Err(error) => tracing::warn!(
            error = format_error_chain(&error),
            "blob garbage collection failed"
        ),
    }
}
