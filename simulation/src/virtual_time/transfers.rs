//! Blob transfers, like the daemon's fetcher: the fetches that a core requests, and the inputs of
//! leases.
//!
//! Invariants:
//! - A blob comes from a machine that has it and is reachable until the transfer ends.
//! - A blob is downloaded only if it fits on the disk.
//! - Tasks whose inputs are unavailable are released, which must not cost them an attempt.
//!
//! See also: `bandwidth` decides how long a transfer takes; `disk_space` makes room for it.

use std::time::Duration;

use swarm_protocol::{
    BlobFetchRequest, BundleUsage, Event, Hash, JobSpec, LeaseId, NodeId, TaskIndexRange, Time,
    WantedBlobs,
};

use crate::virtual_time::history::SimObservation;
use crate::virtual_time::world::{SimEvent, SimWorld};

/// The longest time between two checks of a download.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A download fails after this long without a source, or without room on the disk.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// A fetch that a core has requested and that has not ended.
pub(crate) struct SimBlobFetch {
    number: u64,
    wanted: Vec<Hash>,
    /// The node whose uplink is spared.
    origin: Option<NodeId>,
    /// When the fetch began or last had a transfer running.
    progressed_at: Time,
}

/// The state of a download of one or several blobs. The greatest state of the blobs is that of the
/// download.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DownloadProgress {
    Complete,
    /// No source is reachable, or the disk is full.
    Stalled,
    TransferringUntil(Time),
}

impl DownloadProgress {
    /// When to check an incomplete download again, and its time of last progress. `None` if it has
    /// been stalled for too long.
    fn next_check(self, now: Time, progressed_at: Time) -> Option<(Time, Time)> {
        match self {
            Self::TransferringUntil(end) => Some((end.min(now + POLL_INTERVAL), now)),
            _ if now.since(progressed_at) >= STALL_TIMEOUT => None,
            _ => Some((now + POLL_INTERVAL, progressed_at)),
        }
    }
}

impl SimWorld {
    /// Returns the hash of a blob list, followed by the hashes that it contains.
    pub(crate) fn expand_blob_list(&self, list: Hash) -> Vec<Hash> {
        let entries = self.blob_lists.get(&list).into_iter().flatten();
        std::iter::once(list).chain(entries.copied()).collect()
    }

    pub(crate) fn start_fetch(&mut self, node: usize, request: BlobFetchRequest) {
        let number = request.number;
        let wanted = match request.wanted {
            WantedBlobs::Blobs(blobs) => blobs,
            // A forged outcome names blobs that do not exist, so their lengths need no check.
            WantedBlobs::WithLengths(blobs) => blobs.into_iter().map(|(hash, _)| hash).collect(),
            WantedBlobs::JobBlobs(list) => self.expand_blob_list(list),
        };
        self.trace_node(node, format_args!("fetches {wanted:?} (number {number})"));
        let fetch = SimBlobFetch {
            number,
            wanted,
            origin: request.origin,
            progressed_at: self.now(),
        };
        if let Some(process) = &mut self.machines[node].process {
            process.fetches.insert(number, fetch.wanted.clone());
        }
        let boot = self.machines[node].boot;
        let wait = self.network.draw_latency() * 2;
        self.schedule_after(wait, SimEvent::Fetch { node, boot, fetch });
    }

    /// Makes a fetch download no further blobs.
    pub(crate) fn end_fetch(&mut self, node: usize, number: u64) {
        if let Some(process) = &mut self.machines[node].process {
            process.fetches.remove(&number);
        }
    }

    pub(crate) fn on_fetch(&mut self, node: usize, boot: u64, mut fetch: SimBlobFetch) {
        let process = self.machines[node].process.as_ref();
        let is_running = process.is_some_and(|it| it.fetches.contains_key(&fetch.number));
        if !is_running || !self.is_current_boot(node, boot) {
            return;
        }
        let progress = self.download_blobs(node, &fetch.wanted, fetch.origin);
        let complete = progress == DownloadProgress::Complete;
        let next_check = progress.next_check(self.now(), fetch.progressed_at);
        if let Some((at, progressed_at)) = next_check.filter(|_| !complete) {
            fetch.progressed_at = progressed_at;
            return self
                .queue
                .schedule(at, SimEvent::Fetch { node, boot, fetch });
        }
        let fetch = fetch.number;
        self.end_fetch(node, fetch);
        self.trace_node(node, format_args!("fetched (number {fetch}): {complete}"));
        self.counts
            .increment(if complete { "fetch" } else { "fetch failed" });
        if !complete {
            let node = self.machines[node].id;
            self.observe(&SimObservation::FetchFailed { node });
        }
        self.deliver_event(node, boot, Event::Fetched { fetch, complete });
    }

    /// Downloads the inputs of a lease's waiting tasks, and queues the tasks once they are local.
    pub(crate) fn on_prepare(
        &mut self,
        node: usize,
        boot: u64,
        lease: LeaseId,
        progressed_at: Time,
    ) {
        let process = self.machines[node].process.as_ref();
        let Some(process) = process.filter(|_| self.is_current_boot(node, boot)) else {
            return;
        };
        let tasks = process.slots.tasks_awaiting_blobs(lease);
        let Some((spec, _)) = self.jobs.get(&lease.shard.job) else {
            return;
        };
        let progress = if tasks.is_empty() {
            DownloadProgress::Complete
        } else {
            let inputs = self.inputs_of_tasks(spec, lease.shard.stage, &tasks);
            self.download_blobs(node, &inputs, Some(spec.submitter))
        };
        let is_waiting = progress != DownloadProgress::Complete;
        self.deliver_event(node, boot, Event::WaitingForInputs { lease, is_waiting });
        if !is_waiting {
            if let Some(process) = &mut self.machines[node].process {
                process.slots.mark_ready(lease);
            }
            return self.fill_slots(node);
        }
        let Some((at, progressed_at)) = progress.next_check(self.now(), progressed_at) else {
            return self.release_tasks_without_inputs(node, lease);
        };
        let retry = SimEvent::Prepare {
            node,
            boot,
            lease,
            progressed_at,
        };
        self.queue.schedule(at, retry);
    }

    fn inputs_of_tasks(&self, spec: &JobSpec, stage: u16, tasks: &[TaskIndexRange]) -> Vec<Hash> {
        let is_needed = |usage: BundleUsage| {
            let is_own = |range: &TaskIndexRange| usage.tasks_within(stage, *range).is_some();
            usage == BundleUsage::Shared || tasks.iter().any(is_own)
        };
        let bundles = spec.options.bundles.iter().filter(|it| is_needed(it.usage));
        let mut inputs = self.expand_blob_list(spec.blobs);
        for bundle in bundles {
            let blobs = self.blob_lists.get(&bundle.list).into_iter().flatten();
            inputs.extend(blobs.filter(|blob| self.is_input_of(blob, stage, tasks)));
        }
        inputs
    }

    fn release_tasks_without_inputs(&mut self, node: usize, lease: LeaseId) {
        let Some(process) = &mut self.machines[node].process else {
            return;
        };
        let tasks = process.slots.tasks_awaiting_blobs(lease);
        process.slots.stop(lease, &tasks);
        self.counts.increment("lease given back for lack of inputs");
        self.release_tasks(node, lease, tasks);
        let (boot, is_waiting) = (self.machines[node].boot, false);
        self.deliver_event(node, boot, Event::WaitingForInputs { lease, is_waiting });
    }

    /// Starts or continues the download of blobs. Those that are already local get their garbage
    /// collection grace period restarted, like the newly downloaded ones.
    pub(crate) fn download_blobs(
        &mut self,
        node: usize,
        wanted: &[Hash],
        origin: Option<NodeId>,
    ) -> DownloadProgress {
        let is_local = |blob: &Hash| self.machines[node].blobs.contains(blob);
        let (local, missing): (Vec<_>, Vec<_>) = wanted.iter().copied().partition(is_local);
        self.store_blobs(node, local);
        let missing_bytes = missing.iter().map(|blob| self.blob_size(blob)).sum();
        let mut free_bytes = self.make_room(node, missing_bytes);
        let mut progress = DownloadProgress::Complete;
        for blob in missing {
            let Some(free_after) = free_bytes.checked_sub(self.blob_size(&blob)) else {
                self.counts.increment("download stalled by a full disk");
                progress = progress.max(DownloadProgress::Stalled);
                continue;
            };
            free_bytes = free_after;
            let blob_progress = self.transfer_blob(node, blob, origin);
            if blob_progress == DownloadProgress::Complete {
                self.store_blobs(node, [blob]);
            }
            progress = progress.max(blob_progress);
        }
        progress
    }

    /// Whether `node` can get a blob from `source` now.
    pub(crate) fn can_download(&self, node: usize, source: usize, blob: &Hash) -> bool {
        self.machines[source].blobs.contains(blob)
            && self.machines[source].is_responsive()
            && !self.is_excluded(source)
            && self.network.can_connect(node, source)
    }
}
