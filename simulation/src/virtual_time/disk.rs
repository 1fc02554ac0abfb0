//! A simulated disk: the in-memory store, in which a crash loses unsynced writes.
//!
//! Invariants:
//! - Synced batches survive every crash, unless the `forgetful-disk` bug is planted.
//! - A batch that is being written during a crash survives either completely or not at all, at
//!   random.

use swarm_protocol::lattice::Segment;
use swarm_protocol::{JobId, ShardId, StoreWrite, Table, shard_key};
use swarm_store::{MemoryStore, Store, StoreError};

use crate::virtual_time::segment_cache::DecodedSegmentCache;

/// The tables that the protocol core reads at startup.
const STARTUP_TABLES: [Table; 10] = [
    Table::Meta,
    Table::Peers,
    Table::Jobs,
    Table::Promises,
    Table::Segments,
    Table::Summaries,
    Table::Modules,
    Table::Roster,
    Table::Expired,
    Table::Uses,
];

/// A stored record as (table, key, value).
pub(crate) type DiskRecord = (Table, Vec<u8>, Vec<u8>);

/// The simulated record store of one node.
#[derive(Default)]
pub(crate) struct SimDisk {
    memory: MemoryStore,
    /// Set only for the `forgetful-disk` bug: the contents that the disk reverts to on a crash.
    after_crash: Option<MemoryStore>,
}

impl SimDisk {
    /// A faulty disk that acknowledges syncs but loses all of its data on a crash.
    pub(crate) fn forgetful() -> Self {
        Self {
            after_crash: Some(MemoryStore::new()),
            ..Self::default()
        }
    }

    /// Writes a batch, which becomes durable with the next sync.
    pub(crate) fn write(&mut self, batch: &[StoreWrite]) {
        self.memory
            .commit_unsynced(batch)
            .expect("unsynced writes to the in-memory store cannot fail");
    }

    /// Makes all written batches durable. After an error, their state is unknown.
    pub(crate) fn sync(&mut self) -> Result<(), StoreError> {
        self.memory.commit(&[])
    }

    /// The number of unsynced batches, which a crash could lose.
    pub(crate) fn unsynced_batches(&self) -> usize {
        self.memory.unsynced()
    }

    /// Simulates a crash in which only the first `survivors` unsynced batches survive.
    pub(crate) fn crash(&mut self, survivors: usize) {
        self.memory.crash_torn(survivors);
        if let Some(after_crash) = &self.after_crash {
            self.memory.clone_from(after_crash);
        }
    }

    /// Returns an empty disk with the same planted bug, if any.
    pub(crate) fn empty_like(&self) -> Self {
        Self {
            memory: MemoryStore::new(),
            after_crash: self.after_crash.as_ref().map(|_| MemoryStore::new()),
        }
    }

    /// Returns a copy of the disk that contains only synced data.
    pub(crate) fn synced_copy(&self) -> Self {
        Self {
            memory: self.memory.synced_copy(),
            after_crash: self.after_crash.clone(),
        }
    }

    /// Sets whether syncs fail because the disk is full.
    pub(crate) fn set_full(&mut self, full: bool) {
        self.memory.set_full(full);
    }

    /// Sets whether reads fail.
    pub(crate) fn set_unreadable(&mut self, unreadable: bool) {
        self.memory.set_unreadable(unreadable);
    }

    /// Whether the disk already stores this write's value under its key.
    pub(crate) fn contains(&self, write: &StoreWrite) -> bool {
        self.memory
            .get(write.table, &write.key)
            .is_ok_and(|value| value == write.value)
    }

    /// Reads all segments (batches of task state updates) that are stored for a shard.
    pub(crate) fn segments(
        &self,
        shard: ShardId,
        cache: &mut DecodedSegmentCache,
    ) -> Result<Vec<Segment>, StoreError> {
        let mut segments = Vec::new();
        let mut collect = |key: &[u8], value: &[u8]| {
            let batch = cache.decode(Table::Segments, key, value);
            segments.extend(batch.map(|batch| batch.segment.clone()));
        };
        self.memory
            .scan(Table::Segments, &shard_key(shard), &mut collect)?;
        Ok(segments)
    }

    pub(crate) fn job(&self, job: JobId) -> Result<Option<Vec<u8>>, StoreError> {
        self.memory.get(Table::Jobs, job.as_bytes())
    }

    /// Returns all records that the protocol core reads at startup.
    pub(crate) fn startup_records(&self) -> Result<Vec<DiskRecord>, StoreError> {
        let mut records = Vec::new();
        for table in STARTUP_TABLES {
            let mut collect =
                |key: &[u8], value: &[u8]| records.push((table, key.to_vec(), value.to_vec()));
            self.memory.scan(table, &[], &mut collect)?;
        }
        Ok(records)
    }
}
