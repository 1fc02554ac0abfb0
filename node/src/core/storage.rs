//! The node's on-disk record store, and the watchers that stop the process when the disk fails.
//!
//! Invariants: a commit that has returned is durable. After the first failure nothing more is
//! written and the process stops, because the state of the disk is unknown. A full disk is not a
//! failure: commits wait for free space.
//!
//! See also: `swarm_store::Writer` implements group commit on its own thread; the core decides what
//! is written.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_api::format_error_chain;
use swarm_protocol::lattice::Segment;
use swarm_protocol::{JobId, ShardId, StoreWrite, Table, decode_segment_record, shard_key};
use swarm_store::{
    BlobStore, CommitCallback, DiskFullCallback, RocksStore, Store, StoreError, StoreOpenError,
    StoreWriteEnqueueError, StoreWriter,
};
use tokio::sync::{oneshot, watch};

use crate::blocking::blocking;
use crate::supervisor::ServiceError;

/// A stored record: table, key and value.
pub(crate) type StoredRecord = (Table, Vec<u8>, Vec<u8>);

/// The reason why the record store could not be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecordStoreOpenError {
    #[error(transparent)]
    Open(#[from] StoreOpenError),
    #[error("failed to spawn the storage writer thread")]
    Thread(#[source] std::io::Error),
}

/// The reason why records could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StorageReadError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the store is closed")]
    Closed,
    #[error("the stored {0:?} cannot be decoded by this version of swarm")]
    Unreadable(ShardId),
}

/// The reason why a batch could not be committed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreCommitError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Writer(#[from] StoreWriteEnqueueError),
    #[error("the storage writer exited without confirming the commit")]
    WriterExited,
}

/// An async handle to the node's record store, which also tracks write failures. Cheap to clone.
#[derive(Clone)]
pub(crate) struct AsyncRecordStoreHandle {
    // Locked only to queue a batch, which never blocks. `None` once the store is closed.
    writer: Arc<Mutex<Option<StoreWriter>>>,
    failed: watch::Sender<Option<StoreError>>,
    disk_full: watch::Sender<Option<String>>,
}

/// A batch that has been queued for the disk but may not be durable yet.
pub(crate) struct PendingDiskCommit(oneshot::Receiver<Result<(), StoreError>>);

impl PendingDiskCommit {
    /// Waits until the batch is durable. Cancel-safe.
    pub(crate) async fn wait(&mut self) -> Result<(), StoreCommitError> {
        Ok((&mut self.0)
            .await
            .map_err(|_| StoreCommitError::WriterExited)??)
    }
}

impl RecordStoreOpenError {
    /// Returns whether the error indicates data corruption.
    pub(crate) const fn is_corruption(&self) -> bool {
        matches!(self, Self::Open(error) if error.is_corruption())
    }
}

impl StorageReadError {
    /// Returns whether the error indicates data corruption.
    pub(crate) const fn is_corruption(&self) -> bool {
        matches!(self, Self::Store(error) if error.is_corruption())
    }
}

impl AsyncRecordStoreHandle {
    /// Opens the record store in `dir`. Blocks the calling thread.
    pub(crate) fn open(dir: &Path) -> Result<Self, RecordStoreOpenError> {
        Self::start(RocksStore::open(dir)?)
    }

    /// Creates an in-memory store for tests.
    #[cfg(test)]
    pub(crate) fn in_memory() -> Self {
        Self::start(swarm_store::MemoryStore::new()).expect("the writer thread can be spawned")
    }

    fn start(store: impl Store + 'static) -> Result<Self, RecordStoreOpenError> {
        let disk_full = watch::Sender::new(None);
        let writer = StoreWriter::start(store, disk_full_callback(disk_full.clone()))
            .map_err(RecordStoreOpenError::Thread)?;
        Ok(Self {
            writer: Arc::new(Mutex::new(Some(writer))),
            failed: watch::Sender::new(None),
            disk_full,
        })
    }

    /// Returns a receiver that holds the error message while commits are paused by a full disk, and
    /// `None` otherwise.
    pub(crate) fn subscribe_disk_full(&self) -> watch::Receiver<Option<String>> {
        self.disk_full.subscribe()
    }

    /// Writes a batch and waits until it is durable.
    pub(crate) async fn commit(&self, batch: Vec<StoreWrite>) -> Result<(), StoreCommitError> {
        self.enqueue(batch)?.wait().await
    }

    /// Queues a batch for writing. Batches are committed in the order in which they are queued.
    pub(crate) fn enqueue(
        &self,
        batch: Vec<StoreWrite>,
    ) -> Result<PendingDiskCommit, StoreCommitError> {
        let (done, durable) = oneshot::channel();
        self.write(batch, StoreWriter::write, move |result| {
            // The waiting caller may have been dropped.
            let _ignored = done.send(result);
        })?;
        Ok(PendingDiskCommit(durable))
    }

    /// Queues writes without an fsync, so they become durable only with the next commit. Use this
    /// for data that helps after a restart but is safe to lose.
    pub(crate) fn write_unsynced(
        &self,
        batch: Vec<StoreWrite>,
    ) -> Result<(), StoreWriteEnqueueError> {
        self.write(batch, StoreWriter::write_unsynced, |_| {})
    }

    /// Reads the stored entries from which the protocol core is rebuilt. If a shard has a stored
    /// summary, its detailed task results (segments) are left on disk.
    pub(crate) async fn records(&self) -> Result<Vec<StoredRecord>, StorageReadError> {
        let store = self.store()?;
        Ok(blocking(move || core_records(&*store.lock())).await?)
    }

    /// Reads all records of one table.
    pub(crate) async fn table(&self, table: Table) -> Result<Vec<StoredRecord>, StorageReadError> {
        let store = self.store()?;
        Ok(blocking(move || scan(&*store.lock(), &[table])).await?)
    }

    /// Writes the queued batches and closes the store, even if other clones exist. Blocks the
    /// calling thread.
    pub(crate) fn close(&self) {
        let writer = self.writer.lock().take();
        drop(writer);
    }

    /// Completes with an error once a commit has failed, after which the process must stop.
    pub(crate) async fn wait_for_failure(self) -> Result<(), ServiceError> {
        let mut failed = self.failed.subscribe();
        let failure = failed.wait_for(Option::is_some).await?.clone();
        Err(failure
            .expect("`wait_for` only returns once the value is set")
            .into())
    }

    fn write(
        &self,
        batch: Vec<StoreWrite>,
        write_fn: impl FnOnce(
            &StoreWriter,
            Vec<StoreWrite>,
            CommitCallback,
        ) -> Result<(), StoreWriteEnqueueError>,
        done: impl FnOnce(Result<(), StoreError>) + Send + 'static,
    ) -> Result<(), StoreWriteEnqueueError> {
        let failed = self.failed.clone();
        let done = Box::new(move |result: Result<(), StoreError>| {
            if let Err(error) = &result {
                failed.send_if_modified(|first| {
                    first.is_none() && first.replace(error.clone()).is_none()
                });
            }
            done(result);
        });
        write_fn(
            self.writer
                .lock()
                .as_ref()
                .ok_or(StoreWriteEnqueueError::Stopped)?,
            batch,
            done,
        )
    }

    /// Reads all stored segments of a shard.
    pub(crate) async fn segments(&self, shard: ShardId) -> Result<Vec<Segment>, StorageReadError> {
        let store = self.store()?;
        blocking(move || segments(&*store.lock(), shard)).await
    }

    /// Reads the encoded record of a job.
    pub(crate) async fn job(&self, job: JobId) -> Result<Option<Vec<u8>>, StorageReadError> {
        let store = self.store()?;
        Ok(blocking(move || store.lock().get(Table::Jobs, job.as_bytes())).await?)
    }

    fn store(&self) -> Result<Arc<Mutex<dyn Store>>, StorageReadError> {
        self.writer
            .lock()
            .as_ref()
            .map(StoreWriter::store)
            .ok_or(StorageReadError::Closed)
    }
}

/// Returns a callback that logs and publishes when the disk fills up and when space is available
/// again.
fn disk_full_callback(disk_full: watch::Sender<Option<String>>) -> DiskFullCallback {
    Box::new(move |cause| {
        match cause {
            Some(error) => tracing::error!(
                error = format_error_chain(error),
                "disk full; writes are paused"
            ),
            None => tracing::info!("disk space is available again; writes are resumed"),
        }
        disk_full.send_replace(cause.map(ToString::to_string));
    })
}

/// Returns a receiver for the first disk failure of the blob store.
pub(crate) fn subscribe_blob_failure(blobs: &BlobStore) -> watch::Receiver<Option<String>> {
    let (failed, receiver) = watch::channel(None);
    blobs.on_failure(move |message| {
        failed.send_replace(Some(message));
    });
    receiver
}

/// Completes with an error once the blob store's disk has failed, after which the process must
/// stop.
pub(crate) async fn wait_for_blob_failure(
    mut failed: watch::Receiver<Option<String>>,
) -> Result<(), ServiceError> {
    let message = failed.wait_for(Option::is_some).await?.clone();
    Err(message
        .expect("`wait_for` only returns once the value is set")
        .into())
}

fn core_records(store: &dyn Store) -> Result<Vec<StoredRecord>, StoreError> {
    let is_loaded_separately =
        |table: &Table| matches!(table, Table::Pins | Table::Events | Table::Segments);
    let tables: Vec<_> = Table::ALL
        .into_iter()
        .filter(|table| !is_loaded_separately(table))
        .collect();
    let mut records = scan(store, &tables)?;
    let summaries = records
        .iter()
        .filter(|(table, ..)| *table == Table::Summaries);
    let shards: BTreeSet<_> = summaries.map(|(_, shard, _)| shard.clone()).collect();
    let mut keep =
        |key: &[u8], value: &[u8]| records.push((Table::Segments, key.to_vec(), value.to_vec()));
    store.scan_excluding(Table::Segments, &shards, &mut keep)?;
    Ok(records)
}

fn segments(store: &dyn Store, shard: ShardId) -> Result<Vec<Segment>, StorageReadError> {
    let mut segments = Vec::new();
    let mut keep = |key: &[u8], value: &[u8]| {
        segments.push(decode_segment_record(Table::Segments, key, value))
    };
    store.scan(Table::Segments, &shard_key(shard), &mut keep)?;
    let read = segments.into_iter().map(|read| {
        read.map(|(_, segment)| segment)
            .ok_or(StorageReadError::Unreadable(shard))
    });
    read.collect()
}

fn scan(store: &dyn Store, tables: &[Table]) -> Result<Vec<StoredRecord>, StoreError> {
    let mut records = Vec::new();
    for &table in tables {
        store.scan(table, &[], &mut |key, value| {
            records.push((table, key.to_vec(), value.to_vec()))
        })?;
    }
    Ok(records)
}

#[cfg(test)]
mod tests {
    use swarm_store::MemoryStore;

    use super::*;

    #[tokio::test]
    async fn commits_are_readable_until_the_store_is_closed() {
        let storage = AsyncRecordStoreHandle::start(MemoryStore::new()).unwrap();
        storage
            .commit(vec![
                StoreWrite::put(Table::Jobs, b"a", b"1"),
                StoreWrite::put(Table::Pins, b"b", b"2"),
            ])
            .await
            .unwrap();
        assert_eq!(
            storage.records().await.unwrap(),
            [(Table::Jobs, b"a".to_vec(), b"1".to_vec())]
        );
        assert_eq!(
            storage.table(Table::Pins).await.unwrap(),
            [(Table::Pins, b"b".to_vec(), b"2".to_vec())]
        );
        let closing = storage.clone();
        blocking(move || closing.close()).await;
        assert!(matches!(
            storage.commit(Vec::new()).await,
            Err(StoreCommitError::Writer(StoreWriteEnqueueError::Stopped))
        ));
        assert!(matches!(
            storage.records().await,
            Err(StorageReadError::Closed)
        ));
    }

    #[tokio::test]
    async fn disk_failure_is_reported_and_permanent() {
        let storage = AsyncRecordStoreHandle::start(MemoryStore::failing_after(1)).unwrap();
        storage
            .commit(vec![StoreWrite::put(Table::Jobs, b"a", b"1")])
            .await
            .unwrap();
        let watched = tokio::spawn(storage.clone().wait_for_failure());
        assert!(matches!(
            storage.commit(Vec::new()).await,
            Err(StoreCommitError::Store(StoreError::Commit { .. }))
        ));
        assert!(matches!(
            storage.commit(Vec::new()).await,
            Err(StoreCommitError::Store(StoreError::Stopped))
        ));
        let failure = watched.await.unwrap().unwrap_err();
        assert_eq!(failure.to_string(), "failed to commit the write batch");
    }
}
