//! How task execution deals with a full disk: waiting for room, and giving up its caches.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::thread;
use std::time::{Duration, Instant};

use swarm_layers::MergedRoot;
use swarm_protocol::JobId;
use swarm_store::{BlobError, BlobStore, OutOfSpace, is_disk_full};

use super::TaskRunner;
use super::worker_key::workspace_worker_key;
use crate::blobs::collector::ExecutionCaches;

/// How long a task that has run waits for disk space. Another node may have space, but would have to
/// run it again.
const DISK_SPACE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a waiting task tries to make room.
const DISK_SPACE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Makes room for `bytes` in the blob store. If there is none to be had, waits a limited time for
/// other tasks to finish and for their results to be replicated. Blocks.
pub(super) fn wait_for_room(
    blobs: &BlobStore,
    bytes: u64,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<(), BlobError> {
    let deadline = Instant::now() + DISK_SPACE_TIMEOUT;
    loop {
        let Err(cause) = blobs.make_room(bytes) else {
            return Ok(());
        };
        let can_fit = !matches!(cause, OutOfSpace::Capacity { .. });
        if !can_fit || Instant::now() >= deadline || is_cancelled() {
            return Err(cause.into());
        }
        thread::sleep(DISK_SPACE_POLL_INTERVAL);
    }
}

/// The lack of space that caused an error, if any.
pub(super) fn shortage_behind(error: &(dyn Error + 'static)) -> Option<OutOfSpace> {
    let mut causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.find_map(|cause| {
        let is_full = cause.downcast_ref().is_some_and(is_disk_full);
        let from_file_system = is_full.then_some(OutOfSpace::Disk { free: 0 });
        cause.downcast_ref().copied().or(from_file_system)
    })
}

impl ExecutionCaches for TaskRunner {
    fn active_layer_bytes(&self) -> u64 {
        let stages = self.0.stages.prepared.in_use();
        let roots = stages.iter().filter_map(|stage| stage.merged_root());
        let distinct: BTreeMap<_, _> = roots.flat_map(MergedRoot::disk_usage).collect();
        distinct.values().sum()
    }

    fn evict_jobs(&self, jobs: &BTreeSet<JobId>) {
        let stages = &self.0.stages;
        let evicted = stages
            .prepared
            .take_unused_if(|(job, _), _| jobs.contains(job));
        for stage in evicted {
            // The sandbox of a workspace has copies of the job's files.
            let key = workspace_worker_key(stage.job(), stage.position());
            while stages.resource_pool.idle_workers.take(key).is_some() {}
        }
    }

    fn evict_idle_stages(&self) -> bool {
        let evicted = self.0.stages.prepared.take_unused(Duration::ZERO);
        !evicted.is_empty()
    }

    fn evict_layer_or_worker(&self) -> bool {
        let stages = &self.0.stages;
        stages.layers.evict_oldest() || stages.resource_pool.idle_workers.evict_oldest()
    }
}
