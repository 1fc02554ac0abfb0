//! Tells the core how full the blob store is, so that other nodes know how much it can take.
//!
//! Invariant: an idle node does not measure, unless other files on its disk limit its capacity.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use swarm_api::format_error_chain;
use swarm_protocol::{DiskUsage, Event};
use swarm_store::BlobStore;

use super::BlobGarbageCollector;
use crate::blocking::blocking;
use crate::supervisor::ServiceError;

/// The shortest interval between two reports, and the interval of measuring a full disk or
/// layers that are in use.
const REPORT_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The interval of measuring a disk that has less room than the budget allows.
const LIMITED_DISK_POLL_INTERVAL: Duration = Duration::from_secs(30);

impl BlobGarbageCollector {
    /// Reports the disk usage to the core, now and whenever it changes.
    pub(crate) async fn report_usage(self) -> Result<(), ServiceError> {
        let mut reported = None;
        loop {
            let (blobs, caches) = (self.blobs.clone(), Arc::clone(&self.caches));
            let unmanaged_bytes = self.unmanaged_bytes.load(Ordering::Relaxed);
            let (usage, poll_interval) =
                blocking(move || measure(&blobs, unmanaged_bytes, caches.active_layer_bytes()))
                    .await;
            if reported.replace(usage) != Some(usage) {
                self.commands.send(Event::DiskMeasured(usage)).await?;
            }
            tokio::time::sleep(REPORT_INTERVAL_MIN).await;
            let changed = self.usage_changed.notified();
            if self.have_pins_changed.swap(false, Ordering::Relaxed) {
                self.measure_unmanaged().await;
            } else if let Some(interval) = poll_interval {
                let remaining = interval - REPORT_INTERVAL_MIN;
                let _timed_out = tokio::time::timeout(remaining, changed).await;
            } else {
                changed.await;
            }
        }
    }

    /// Every pass measures the unmanaged bytes; this one removes nothing.
    async fn measure_unmanaged(&self) {
        if let Err(error) = self.begin_pass(self.grace).await {
            let error = format_error_chain(&error);
            tracing::debug!(error, "cannot measure the pinned blobs");
        }
    }
}

/// Returns the usage, and how soon it may be outdated without any write to the store.
fn measure(
    blobs: &BlobStore,
    unmanaged_blob_bytes: u64,
    layer_bytes: u64,
) -> (DiskUsage, Option<Duration>) {
    let used_bytes = blobs.used_bytes();
    let usage = DiskUsage {
        capacity_bytes: blobs.capacity_bytes(),
        used_bytes,
        unmanaged_bytes: (unmanaged_blob_bytes + layer_bytes).min(used_bytes),
        layer_bytes: layer_bytes.min(used_bytes),
        is_exhausted: blobs.check_space(DiskUsage::USEFUL_BYTES_MIN).is_err(),
    };
    // Layers fall out of use without any write.
    let poll_interval = if layer_bytes == 0 && blobs.disk_has_space(DiskUsage::USEFUL_BYTES_MIN) {
        blobs
            .is_limited_by_disk()
            .then_some(LIMITED_DISK_POLL_INTERVAL)
    } else {
        Some(REPORT_INTERVAL_MIN)
    };
    (usage, poll_interval)
}
