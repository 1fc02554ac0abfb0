//! Disk space for files that are not blobs, such as unpacked archives, charged to the same budget.
//!
//! Always true: reserved bytes count as used until the reservation is dropped.

use crate::{BlobError, Blobs};

/// A part of the disk budget, released on drop.
#[derive(Debug)]
pub struct DiskReservation {
    blobs: Blobs,
    bytes: u64,
}

impl DiskReservation {
    /// An empty reservation in the budget of these blobs.
    pub const fn new(blobs: Blobs) -> Self {
        Self { blobs, bytes: 0 }
    }

    /// Grows the reservation to at least this many bytes.
    ///
    /// # Errors
    ///
    /// [`BlobError::NoRoom`] if the budget or the disk lacks the additional bytes. The reservation is then unchanged.
    pub fn grow_to(&mut self, bytes: u64) -> Result<(), BlobError> {
        if bytes > self.bytes {
            self.blobs.take_room(bytes - self.bytes)?;
            self.bytes = bytes;
        }
        Ok(())
    }
}

impl Drop for DiskReservation {
    fn drop(&mut self) {
        self.blobs.freed(self.bytes);
    }
}
