//! One pass of mark and sweep: finds out which stored blobs are dispensable, and removes some.
//!
//! Invariants:
//! - A blob is never removed if the core requires it, a user has pinned it, or it is guarded or was
//!   uploaded for a job that is yet to be submitted.
//! - The sweep begins first, then the uploads are read, then the core is asked. Protection passes
//!   from a guard to an upload to the core in the same order, and the core handles events in the
//!   order in which they are sent, so a pass cannot miss a blob that changes hands.
//! - If the core does not respond, or a list of required blobs is unreadable, nothing is removed.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use swarm_api::view::GcReport;
use swarm_protocol::{BlobsInUse, ClientNotification, Event, Hash, codec};
use swarm_store::{BlobError, BlobStore, BlobSweep, StoredBlobMetadata, SweepOutcome};
use tokio::sync::OwnedMutexGuard;

use super::{BlobGarbageCollector, BlobMaintenanceError};
use crate::blobs::BLOB_LIST_BYTES_MAX;
use crate::blocking::blocking;

/// The blobs that jobs and published modules reference, whether or not they are stored.
pub(super) struct MarkedBlobs {
    /// The blobs that this node must keep.
    pub(super) required: HashSet<Hash>,
    /// The inputs of existing jobs that other nodes hold.
    pub(super) cached: HashSet<Hash>,
    /// The required blobs whose size the core does not know.
    unmanaged: HashSet<Hash>,
}

/// Why a blob may be removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RemovalReason {
    Unreferenced,
    /// A job references the blob, but can fetch it again.
    Cached,
}

/// A stored blob or an interrupted download that this node does not have to keep.
#[derive(Clone, Copy, Debug)]
pub(super) struct DispensableBlob {
    pub(super) blob: StoredBlobMetadata,
    pub(super) reason: RemovalReason,
    is_partial: bool,
}

/// The dispensable blobs at one moment, and the sweep that removes them. Its methods block.
pub(super) struct CollectionPass {
    sweep: BlobSweep,
    _exclusive: OwnedMutexGuard<()>,
    /// Least recently used first.
    dispensable: Vec<DispensableBlob>,
    unmanaged_bytes: u64,
    pub(super) report: GcReport,
    /// Whether a blob that was to be removed turned out to be in use.
    pub(super) has_spared_blobs: bool,
}

impl BlobGarbageCollector {
    /// Begins a pass that spares the uploads of the last `upload_age_max`.
    pub(super) async fn begin_pass(
        &self,
        upload_age_max: Duration,
    ) -> Result<CollectionPass, BlobMaintenanceError> {
        let exclusive = Arc::clone(&self.pass_lock).lock_owned().await;
        let sweep = self.blobs.begin_sweep();
        let uploads = self.recent_uploads(upload_age_max);
        let mut marked = self.ask_core().await?;
        marked.required.extend(uploads);
        let pins = self.pins().await?;
        marked.required.extend(&pins);
        marked.unmanaged.extend(pins);
        let blobs = self.blobs.clone();
        let pass = blocking(move || CollectionPass::new(&blobs, sweep, &marked, exclusive)).await?;
        if self
            .unmanaged_bytes
            .swap(pass.unmanaged_bytes, Ordering::Relaxed)
            != pass.unmanaged_bytes
        {
            self.usage_changed.notify_one();
        }
        Ok(pass)
    }

    /// Returns the blobs that are in use.
    pub(super) async fn mark(&self) -> Result<MarkedBlobs, BlobMaintenanceError> {
        let _exclusive = self.pass_lock.lock().await;
        self.ask_core().await
    }

    async fn ask_core(&self) -> Result<MarkedBlobs, BlobMaintenanceError> {
        let marked = |notice| match notice {
            ClientNotification::BlobsMarked { in_use, .. } => Some(in_use),
            _ => None,
        };
        let mark = |token| Event::MarkBlobs { token };
        let in_use = self.commands.command(mark, marked).await?;
        let blobs = self.blobs.clone();
        blocking(move || MarkedBlobs::resolve(&blobs, in_use)).await
    }

    fn recent_uploads(&self, age_max: Duration) -> Vec<Hash> {
        let now = Instant::now();
        let mut uploads = self.uploads.lock();
        uploads.expire(now, self.grace);
        uploads.recent(now, age_max)
    }
}

impl MarkedBlobs {
    /// Replaces the blob lists by their entries. A list that this node does not have protects
    /// nothing, but it must have those whose blobs it holds.
    fn resolve(blobs: &BlobStore, in_use: BlobsInUse) -> Result<Self, BlobMaintenanceError> {
        let mut required = HashSet::from_iter(in_use.blobs);
        let mut unmanaged = HashSet::new();
        let mut missing_lists = BTreeSet::new();
        for list in in_use.held_lists.union(&in_use.lists) {
            let entries = read_list(blobs, *list)?;
            if entries.is_none() && in_use.held_lists.contains(list) {
                missing_lists.insert(*list);
            }
            let listed = entries.iter().flatten().chain([list]);
            if in_use.job_lists.contains(list) {
                unmanaged.extend(listed.clone());
            }
            required.extend(listed);
        }
        if !missing_lists.is_empty() {
            return Err(BlobMaintenanceError::MissingLists(missing_lists));
        }
        let mut cached = HashSet::new();
        for list in in_use.cached_lists {
            cached.insert(list);
            cached.extend(read_list(blobs, list)?.into_iter().flatten());
        }
        Ok(Self {
            required,
            cached,
            unmanaged,
        })
    }
}

impl CollectionPass {
    fn new(
        blobs: &BlobStore,
        sweep: BlobSweep,
        marked: &MarkedBlobs,
        exclusive: OwnedMutexGuard<()>,
    ) -> Result<Self, BlobError> {
        let complete = blobs.list()?.into_iter().map(|blob| (blob, false));
        let partial = blobs.list_partial()?.into_iter().map(|blob| (blob, true));
        let mut report = GcReport::default();
        let mut dispensable = Vec::new();
        let mut unmanaged_bytes = 0;
        for (blob, is_partial) in complete.chain(partial) {
            report.kept += 1;
            if marked.unmanaged.contains(&blob.hash) {
                unmanaged_bytes += blob.len;
            }
            let is_required = marked.required.contains(&blob.hash);
            if is_required && !is_partial {
                continue;
            }
            let reason = match is_required || marked.cached.contains(&blob.hash) {
                true => RemovalReason::Cached,
                false => RemovalReason::Unreferenced,
            };
            dispensable.push(DispensableBlob {
                blob,
                reason,
                is_partial,
            });
        }
        dispensable.sort_by_key(|it| it.blob.claimed);
        Ok(Self {
            sweep,
            _exclusive: exclusive,
            dispensable,
            unmanaged_bytes,
            report,
            has_spared_blobs: false,
        })
    }

    /// Offers each dispensable blob to `should_remove`, least recently used first.
    pub(super) fn remove_if(
        &mut self,
        mut should_remove: impl FnMut(&DispensableBlob) -> bool,
    ) -> Result<(), BlobError> {
        for selected in self.dispensable.extract_if(.., |it| should_remove(it)) {
            let outcome = match selected.is_partial {
                true => self.sweep.remove_partial(selected.blob.hash),
                false => self.sweep.remove(selected.blob.hash)?,
            };
            if outcome == SweepOutcome::Spared {
                self.has_spared_blobs = true;
                continue;
            }
            self.report.kept -= 1;
            self.report.removed += 1;
            self.report.removed_bytes += selected.blob.len;
        }
        Ok(())
    }
}

/// Returns the entries of a blob list, or `None` if it is missing or was corrupt.
fn read_list(blobs: &BlobStore, hash: Hash) -> Result<Option<Vec<Hash>>, BlobMaintenanceError> {
    let bytes = match blobs.read(hash, BLOB_LIST_BYTES_MAX as u64) {
        Err(BlobError::Missing { .. } | BlobError::Corrupt { .. }) => return Ok(None),
        read => read?,
    };
    codec::decode(&bytes, BLOB_LIST_BYTES_MAX)
        .map(Some)
        .map_err(|source| BlobMaintenanceError::Decode { hash, source })
}
