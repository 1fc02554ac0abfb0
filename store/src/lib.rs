//! Persistent storage of a node: small records in a [`Store`], large content-addressed data in a
//! [`BlobStore`].
//!
//! Invariants: acknowledged data survives a process crash and a power loss, and data is verified
//! when it is read.
//!
//! See also: `swarm_protocol` decides what to store.
#![deny(unsafe_code)]

mod blobs;
mod commit_marker;
mod contract;
mod crash_point;
mod file_system_sync;
mod guard;
mod layout;
mod memory;
mod partial;
mod reservation;
mod rocks;
mod similar;
mod source;
mod space;
mod sweep;
mod tree;
mod verification_cache;
mod wal_tail;
mod writeback;
mod writer;

pub use blobs::{BlobError, BlobStore, BlobWriter, is_disk_full};
pub use contract::{StorageEngineError, Store, StoreError};
pub use crash_point::{CRASH_POINT_VARIABLE, CrashPoint};
pub use guard::BlobGuard;
pub use layout::FORMAT_VERSION;
pub use memory::MemoryStore;
pub use partial::PartialBlob;
pub use reservation::DiskReservation;
pub use rocks::{RocksStore, StoreOpenError};
pub use source::VerifiedBlobReader;
pub use space::{DiskBudget, DiskSpaceManager, FileSystemSpace, OutOfSpace};
pub use swarm_transfer::GROUP_BYTES;
pub use sweep::{BlobSweep, StoredBlobMetadata, SweepOutcome};
pub use tree::{GroupRange, encoded_bytes, group_count};
pub use writer::{
    CommitCallback, DiskFullCallback, StoreWriteEnqueueError, StoreWriter, WRITER_QUEUE_MAX,
};
