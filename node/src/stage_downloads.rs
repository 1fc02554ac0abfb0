//! The downloads that tasks on this node wait for, so that their users can be told.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use swarm_protocol::reasons::{DownloadContent, DownloadProgress};
use swarm_protocol::{Hash, JobId};
use swarm_store::BlobStore;

use crate::blocking::blocking;

/// Identifies a stage by its job and its index.
pub(crate) type StageKey = (JobId, u16);

/// The running downloads of all stages. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct StageDownloads {
    running: Arc<Mutex<BTreeMap<u64, Arc<StageDownload>>>>,
    next_id: Arc<AtomicU64>,
}

/// Blobs that a stage waits for.
#[derive(Debug)]
pub(crate) struct StageDownload {
    pub(crate) stage: StageKey,
    pub(crate) content: DownloadContent,
    pub(crate) hashes: Vec<Hash>,
    /// Unless it is known in advance, a blob's length is learned when its download starts.
    pub(crate) total_bytes: Option<u64>,
    pub(crate) blobs: BlobStore,
}

/// Lists a download until it is dropped.
pub(crate) struct DownloadRegistration<'a>(&'a StageDownloads, u64);

impl StageDownloads {
    pub(crate) fn register(&self, download: StageDownload) -> DownloadRegistration<'_> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.running.lock().insert(id, Arc::new(download));
        DownloadRegistration(self, id)
    }

    /// The progress of the oldest download that a stage still waits for.
    pub(crate) async fn progress(&self, stage: StageKey) -> Option<DownloadProgress> {
        let running = Vec::from_iter(
            self.running
                .lock()
                .values()
                .filter(|it| it.stage == stage)
                .cloned(),
        );
        blocking(move || running.iter().find_map(|it| it.progress())).await
    }
}

impl StageDownload {
    /// Software and modules are also waited for once they have arrived, until they are unpacked or compiled. Blocks.
    fn progress(&self) -> Option<DownloadProgress> {
        let (mut received_bytes, mut known_total) = (0, Some(0));
        for hash in &self.hashes {
            let received = self.blobs.received_bytes(*hash);
            received_bytes += received.map_or(0, |(bytes, _)| bytes);
            known_total = known_total
                .zip(received)
                .map(|(total, (_, len))| total + len);
        }
        let total_bytes = self.total_bytes.or(known_total);
        let has_arrived = total_bytes == Some(received_bytes);
        let is_waiting = match self.content {
            DownloadContent::Software => true,
            DownloadContent::Inputs => !has_arrived,
            DownloadContent::CompiledModule => has_arrived,
        };
        is_waiting.then_some(DownloadProgress {
            content: self.content,
            received_bytes,
            total_bytes,
        })
    }
}

impl Drop for DownloadRegistration<'_> {
    fn drop(&mut self) {
        self.0.running.lock().remove(&self.1);
    }
}
