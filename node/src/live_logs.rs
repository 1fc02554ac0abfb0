//! Live logs: the start time and output so far of the tasks running on this node, for users who
//! follow them.
//!
//! Invariants: a task is registered only while it runs. No output is stored here; reads copy from
//! the task's capture files. The output of a finished task is part of its result.
//!
//! See also: `runner` creates the capture files and the sandbox writes them, up to a limit; `network`
//! queries other nodes.

use std::io::Read as _;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use swarm_api::view::{LOG_CHUNK_BYTES_MAX, TaskTimelineEntry};
use swarm_executor::{CaptureFileRegion, LiveAccessLog};
use swarm_protocol::JobId;
use swarm_protocol::workspace::AccessLog;
use tokio::time::Instant;

use crate::recent_runs::{RecentTaskHistory, TaskTimelineQuery, running_item};
use crate::stage_downloads::StageDownloads;

/// The long-poll timeout for new output. Following a silent task costs two requests per second.
const LONG_POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a long poll checks for new output. Short enough that users do not notice the delay.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Identifies a task by job, stage index and task index.
pub(crate) type TaskKey = (JobId, u16, u32);

/// A request for the next chunk of a running task's output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TaskOutputChunkRequest {
    pub task: TaskKey,
    /// The number of bytes of standard output and standard error that the client already has.
    pub seen: [u64; 2],
}

/// New bytes of a task's standard output and standard error, in that order.
pub(crate) type LogChunk = [Vec<u8>; 2];

/// The registry of this node's running tasks and their live output, with one entry per slot. Cheap
/// to clone.
#[derive(Clone, Debug)]
pub(crate) struct LiveTaskOutputRegistry(Arc<[LiveLogSlot]>, RecentTaskHistory, StageDownloads);

/// The task that a slot is running, if any.
type LiveLogSlot = Mutex<Option<LiveLogEntry>>;

#[derive(Debug)]
struct LiveLogEntry {
    task: TaskKey,
    /// Standard output and standard error.
    captured: [CaptureFileRegion; 2],
    accesses: Option<LiveAccessLog>,
    started: Instant,
}

impl LiveTaskOutputRegistry {
    /// Creates an empty registry for `slots` slots.
    pub(crate) fn new(slots: usize) -> Self {
        Self(
            (0..slots).map(|_| LiveLogSlot::default()).collect(),
            RecentTaskHistory::default(),
            StageDownloads::default(),
        )
    }

    /// Registers the task that a slot is running, until the returned guard is dropped.
    pub(crate) fn register(
        &self,
        slot: usize,
        task: TaskKey,
        captured: [CaptureFileRegion; 2],
    ) -> LiveLogRegistrationGuard<'_> {
        let entry = &self.0[slot];
        *entry.lock() = Some(LiveLogEntry {
            task,
            captured,
            accesses: None,
            started: Instant::now(),
        });
        LiveLogRegistrationGuard(entry)
    }

    /// Waits for new output from a task, and returns an empty chunk on timeout. Returns `None` if
    /// the task is not running on this node.
    pub(crate) async fn next_chunk(&self, request: &TaskOutputChunkRequest) -> Option<LogChunk> {
        let deadline = Instant::now() + LONG_POLL_TIMEOUT;
        loop {
            let chunk = self.read_chunk(request)?;
            if chunk.iter().any(|bytes| !bytes.is_empty()) || Instant::now() >= deadline {
                return Some(chunk);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns what a task may have missed so far, if it is traced and running on this node.
    pub(crate) fn accesses(&self, task: TaskKey) -> Option<AccessLog> {
        let log = self.0.iter().find_map(|slot| {
            let slot = slot.lock();
            slot.as_ref()
                .filter(|entry| entry.task == task)?
                .accesses
                .clone()
        });
        log.map(|log| log.read())
    }

    /// Returns the history of recently finished tasks on this node.
    pub(crate) fn history(&self) -> &RecentTaskHistory {
        &self.1
    }

    /// Returns the downloads that tasks wait for before they run.
    pub(crate) fn downloads(&self) -> &StageDownloads {
        &self.2
    }

    /// Returns timeline entries for the recently finished and running tasks on this node.
    pub(crate) fn timeline(&self, request: &TaskTimelineQuery) -> Vec<TaskTimelineEntry> {
        let running = self.0.iter().filter_map(|entry| {
            entry
                .lock()
                .as_ref()
                .map(|entry| (entry.task, entry.started.elapsed()))
        });
        let running =
            running.filter(|((job, ..), _)| request.job.is_none_or(|wanted| wanted == *job));
        self.1
            .query(request)
            .into_iter()
            .chain(running.map(|(task, since)| running_item(task, since)))
            .collect()
    }

    fn read_chunk(
        &self,
        TaskOutputChunkRequest { task, seen }: &TaskOutputChunkRequest,
    ) -> Option<LogChunk> {
        self.0.iter().find_map(|entry| {
            // Read while holding the lock: once the task is unregistered, other tasks write to the
            // same file.
            let guard = entry.lock();
            let captured = &guard.as_ref().filter(|entry| entry.task == *task)?.captured;
            Some([0, 1].map(|stream| read_after(&captured[stream], seen[stream])))
        })
    }
}

/// Reads up to one chunk of a region, skipping the first `seen` bytes.
fn read_after(region: &CaptureFileRegion, seen: u64) -> Vec<u8> {
    let region = CaptureFileRegion {
        offset: region.offset.saturating_add(seen),
        ..region.clone()
    };
    let mut bytes = Vec::new();
    // If the read fails, the client retries or gets the bytes from the task's result.
    let _read = region
        .take(LOG_CHUNK_BYTES_MAX as u64)
        .read_to_end(&mut bytes);
    bytes
}

/// Unregisters a task from [`LiveTaskOutputRegistry`] when dropped.
pub(crate) struct LiveLogRegistrationGuard<'a>(&'a LiveLogSlot);

impl LiveLogRegistrationGuard<'_> {
    pub(crate) fn add_accesses(&self, log: LiveAccessLog) {
        if let Some(entry) = &mut *self.0.lock() {
            entry.accesses = Some(log);
        }
    }
}

impl Drop for LiveLogRegistrationGuard<'_> {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    #[tokio::test]
    async fn output_is_readable_only_while_the_task_is_registered() {
        let live_logs = LiveTaskOutputRegistry::new(2);
        let task = (JobId::from_bytes([1; 32]), 0, 7);
        let request = TaskOutputChunkRequest { task, seen: [0, 0] };
        assert_eq!(live_logs.next_chunk(&request).await, None);
        let file = Arc::new(tempfile::tempfile().unwrap());
        file.write_all_at(b"another's, mine", 0).unwrap();
        let guard = live_logs.register(
            1,
            task,
            [11, 15].map(|offset| CaptureFileRegion {
                file: Arc::clone(&file),
                offset,
                len: u64::MAX,
            }),
        );
        assert_eq!(
            live_logs.next_chunk(&request).await,
            Some([b"mine".to_vec(), vec![]])
        );
        assert_eq!(
            live_logs
                .next_chunk(&TaskOutputChunkRequest {
                    seen: [2, 9],
                    ..request
                })
                .await,
            Some([b"ne".to_vec(), vec![]])
        );
        assert_eq!(
            live_logs
                .next_chunk(&TaskOutputChunkRequest {
                    task: (task.0, 0, 8),
                    ..request
                })
                .await,
            None
        );
        drop(guard);
        assert_eq!(live_logs.next_chunk(&request).await, None);
    }
}
