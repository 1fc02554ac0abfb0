//! Disk space reservations for files other than blobs, such as unpacked archives. They are charged
//! to the blob store's budget.
//!
//! Invariant: reserved bytes count as used until the reservation is dropped.

use crate::{BlobError, BlobStore};

/// A part of the disk budget, released on drop.
#[derive(Debug)]
pub struct DiskReservation {
    blobs: BlobStore,
    bytes: u64,
}

impl DiskReservation {
    /// Creates an empty reservation against the budget of `blobs`.
    pub const fn new(blobs: BlobStore) -> Self {
        Self { blobs, bytes: 0 }
    }

    /// Grows the reservation to at least this many bytes.
    ///
    /// # Errors
    ///
    /// Returns [`BlobError::OutOfSpace`] if the additional bytes do not fit in the budget or on the
    /// disk. The reservation is then unchanged.
    pub fn grow_to(&mut self, bytes: u64) -> Result<(), BlobError> {
        if bytes > self.bytes {
            self.blobs.reserve_space(self.bytes, bytes - self.bytes)?;
            self.bytes = bytes;
        }
        Ok(())
    }
}

impl Drop for DiskReservation {
    fn drop(&mut self) {
        self.blobs.release_space(self.bytes);
    }
}
