//! Group commit: one thread writes all queued batches to the store together, with a single sync if
//! any of them needs it.
//!
//! Invariants:
//! - Batches are committed in the order in which they were queued.
//! - Each batch's callback runs exactly once: when the batch is durable, or just written if it
//!   needs no sync.
//! - After the first error, nothing more is written.
//! - A full disk is not an error: the batch is retried until there is space, and later batches
//!   wait.
//! - Batches that need no sync never take the queue's room from those that do.
//!
//! Exiting on a full disk would only restart the process on the same disk. While commits wait, the
//! node sends nothing to its peers, which take over its work.
//!
//! See also: [`Store`] describes how the caller must handle a failed commit.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender, TrySendError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::Mutex;
use swarm_protocol::StoreWrite;

use crate::{Store, StoreError};

/// How many batches that need no sync may be queued. The queue has room for as many others. A sync
/// takes up to 10 ms, so a full queue means that the disk has stalled.
pub const WRITER_QUEUE_MAX: usize = 256;
/// Once a group commit reaches this many bytes, no more queued batches are merged into it. This
/// keeps the write-ahead log record and its in-memory copy small.
const GROUP_BYTES_MAX: usize = 4 << 20;

/// The interval between commit attempts while the disk is full.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Called with the error when the writer pauses on a full disk, and with `None` when it resumes.
/// Like [`CommitCallback`], it must not block.
pub type DiskFullCallback = Box<dyn Fn(Option<&StoreError>) + Send>;

/// Called with the result of one write batch. It runs on the writer thread, so it must not block or
/// panic.
pub type CommitCallback = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// A handle to the thread that writes to the store. Dropping it blocks until all queued batches
/// have completed and the store is closed, but does not wait for a full disk to be freed. Do not
/// drop it in a tokio task.
pub struct StoreWriter {
    store: Arc<Mutex<dyn Store>>,
    queue: Option<SyncSender<QueuedStoreWriteBatch>>,
    /// The number of batches that need no sync, and are queued or being written.
    unsynced_batches: Arc<AtomicUsize>,
    /// Set on shutdown, so that the writer thread stops waiting for disk space.
    closing: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

/// The batch was not queued, and its callback will not be called.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreWriteEnqueueError {
    /// The queue already holds [`WRITER_QUEUE_MAX`] unsynced batches, or twice as many in total.
    #[error(
        "the write queue is full ({WRITER_QUEUE_MAX} unsynced batches, or twice as many in total)"
    )]
    Full,
    /// The writer thread has exited because a callback panicked.
    #[error("the store's writer thread has stopped")]
    Stopped,
}

struct QueuedStoreWriteBatch {
    batch: Vec<StoreWrite>,
    synced: bool,
    done: CommitCallback,
}

impl StoreWriter {
    /// Spawns the writer thread for `store`.
    pub fn start(store: impl Store + 'static, on_disk_full: DiskFullCallback) -> io::Result<Self> {
        let (queue, receiver) = mpsc::sync_channel(2 * WRITER_QUEUE_MAX);
        let store = Arc::new(Mutex::new(store));
        let closing = Arc::new(AtomicBool::new(false));
        let mut writer_thread = StoreWriterThreadState {
            store: store.clone(),
            on_disk_full,
            closing: Arc::clone(&closing),
            stopped: false,
        };
        let thread = thread::Builder::new()
            .name("store".into())
            .spawn(move || writer_thread.serve(&receiver))?;
        Ok(Self {
            store,
            queue: Some(queue),
            unsynced_batches: Arc::default(),
            closing,
            thread: Some(thread),
        })
    }

    /// Returns the store for reading. Its mutex is held during commits, so lock it only on a
    /// blocking thread.
    pub fn store(&self) -> Arc<Mutex<dyn Store>> {
        Arc::clone(&self.store)
    }

    /// Queues a batch for a durable commit. Never blocks, so it may be called from a tokio task.
    pub fn write(
        &self,
        batch: Vec<StoreWrite>,
        done: CommitCallback,
    ) -> Result<(), StoreWriteEnqueueError> {
        self.enqueue(batch, true, done)
    }

    /// Queues a batch that needs no sync, so a crash may lose it. Never blocks.
    pub fn write_unsynced(
        &self,
        batch: Vec<StoreWrite>,
        done: CommitCallback,
    ) -> Result<(), StoreWriteEnqueueError> {
        let earlier_batches = self.unsynced_batches.fetch_add(1, Ordering::Relaxed);
        let unsynced_batches = Arc::clone(&self.unsynced_batches);
        let done = Box::new(move |result| {
            unsynced_batches.fetch_sub(1, Ordering::Relaxed);
            done(result);
        });
        let queued = if earlier_batches < WRITER_QUEUE_MAX {
            self.enqueue(batch, false, done)
        } else {
            Err(StoreWriteEnqueueError::Full)
        };
        if queued.is_err() {
            self.unsynced_batches.fetch_sub(1, Ordering::Relaxed);
        }
        queued
    }

    fn enqueue(
        &self,
        batch: Vec<StoreWrite>,
        synced: bool,
        done: CommitCallback,
    ) -> Result<(), StoreWriteEnqueueError> {
        let queue = self.queue.as_ref().ok_or(StoreWriteEnqueueError::Stopped)?;
        queue
            .try_send(QueuedStoreWriteBatch {
                batch,
                synced,
                done,
            })
            .map_err(|error| match error {
                TrySendError::Full(_) => StoreWriteEnqueueError::Full,
                TrySendError::Disconnected(_) => StoreWriteEnqueueError::Stopped,
            })
    }
}

impl Drop for StoreWriter {
    fn drop(&mut self) {
        self.closing.store(true, Ordering::Relaxed);
        self.queue = None; // the thread exits once it has drained the queue
        let Some(thread) = self.thread.take() else {
            return;
        };
        if thread.join().is_err() {
            tracing::error!("the store's writer thread panicked");
        }
    }
}

/// The state owned by the writer thread.
struct StoreWriterThreadState {
    store: Arc<Mutex<dyn Store>>,
    on_disk_full: DiskFullCallback,
    closing: Arc<AtomicBool>,
    /// Whether an earlier commit failed.
    stopped: bool,
}

impl StoreWriterThreadState {
    fn serve(&mut self, receiver: &Receiver<QueuedStoreWriteBatch>) {
        while let Ok(first) = receiver.recv() {
            let group = collect_group(first, receiver);
            let result = if self.stopped {
                Err(StoreError::Stopped)
            } else {
                self.commit(&group)
            };
            self.stopped |= result.is_err();
            for done in group.callbacks {
                done(result.clone());
            }
        }
    }

    /// Commits a group of batches, retrying while the disk is full.
    fn commit(&mut self, group: &GroupCommitBatch) -> Result<(), StoreError> {
        let mut is_paused = false;
        loop {
            let result = self.try_commit(group);
            match &result {
                Err(error @ StoreError::DiskFull { .. })
                    if !self.closing.load(Ordering::Relaxed) =>
                {
                    if !is_paused {
                        (self.on_disk_full)(Some(error));
                    }
                    is_paused = true;
                    thread::sleep(DISK_FULL_RETRY_INTERVAL);
                }
                _ => {
                    if is_paused {
                        (self.on_disk_full)(None);
                    }
                    return result;
                }
            }
        }
    }

    fn try_commit(&mut self, group: &GroupCommitBatch) -> Result<(), StoreError> {
        match group.synced {
            true => self.store.lock().commit(&group.batch),
            false => self.store.lock().commit_unsynced(&group.batch),
        }
    }
}

/// Batches merged into one write, which is synced if any of them requires it.
struct GroupCommitBatch {
    batch: Vec<StoreWrite>,
    synced: bool,
    callbacks: Vec<CommitCallback>,
}

/// Merges `first` with the batches queued behind it, up to the size limit.
fn collect_group(
    first: QueuedStoreWriteBatch,
    receiver: &Receiver<QueuedStoreWriteBatch>,
) -> GroupCommitBatch {
    let mut group = GroupCommitBatch {
        batch: first.batch,
        synced: first.synced,
        callbacks: vec![first.done],
    };
    let mut bytes = batch_bytes(&group.batch);
    while bytes < GROUP_BYTES_MAX {
        let Ok(next) = receiver.try_recv() else { break };
        bytes += batch_bytes(&next.batch);
        group.batch.extend(next.batch);
        group.synced |= next.synced;
        group.callbacks.push(next.done);
    }
    group
}

fn batch_bytes(batch: &[StoreWrite]) -> usize {
    batch
        .iter()
        .map(|write| write.key.len() + write.value.as_ref().map_or(0, Vec::len))
        .sum()
}
