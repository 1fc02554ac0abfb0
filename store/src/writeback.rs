//! Lets the disk write a large blob while the rest arrives. Otherwise all of it would wait for the
//! final sync, and the two times would add up.

use std::fs::File;
use std::ops::Range;

/// How much is handed to the disk at once. A smaller blob is left to its sync.
const WRITEBACK_BYTES: u64 = 8 << 20;

/// Starts writing all of a file's changes, whenever `written` has reached another multiple of
/// [`WRITEBACK_BYTES`]. Makes nothing durable, and leaves errors to the sync.
pub(crate) fn write_back_early(file: &File, written: Range<u64>) {
    if written.start / WRITEBACK_BYTES != written.end / WRITEBACK_BYTES {
        start_writeback(file);
    }
}

#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "rustix lacks `sync_file_range`")]
fn start_writeback(file: &File) {
    use std::os::fd::AsRawFd as _;

    // SAFETY: the descriptor is open, and the call takes no pointers.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}

#[cfg(not(target_os = "linux"))]
fn start_writeback(_file: &File) {}
