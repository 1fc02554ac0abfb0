//! Keeps guests from using up the free disk space that the node reserves.

use super::limits::GuestAbortReason;

/// The number of bytes that a guest may write between two free-space checks. Each check is a system
/// call, and this is small compared with any reserve.
const CHECK_INTERVAL_BYTES: u64 = 64 * 1024;

/// Enforces a minimum of free space on the file system of the wasm host's working directory.
pub(crate) struct MinFreeDiskSpaceEnforcer {
    reserve_bytes: u64,
    bytes_until_check: u64,
}

impl MinFreeDiskSpaceEnforcer {
    /// Creates a check that keeps `reserve_bytes` of disk space free.
    pub(crate) fn new(reserve_bytes: u64) -> Self {
        Self {
            reserve_bytes,
            bytes_until_check: CHECK_INTERVAL_BYTES,
        }
    }

    /// Accounts for bytes written by a guest. Fails if they would cut into the reserved free space.
    pub(crate) fn charge(&mut self, bytes: u64) -> Result<(), GuestAbortReason> {
        if let Some(remaining) = self.bytes_until_check.checked_sub(bytes) {
            self.bytes_until_check = remaining;
            return Ok(());
        }
        self.bytes_until_check = CHECK_INTERVAL_BYTES;
        // If the free space cannot be determined, the reserve is not enforced.
        let free_bytes = rustix::fs::statvfs(".")
            .map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        if free_bytes >= self.reserve_bytes.saturating_add(bytes) {
            Ok(())
        } else {
            Err(GuestAbortReason::DiskFull)
        }
    }
}
