//! How much more a guest may write to files, which keeps it from filling the disk while it runs.

use super::limits::{FILE_BYTES_FACTOR, FILES_CREATED_MAX, GuestAbortReason};
use crate::wasm::disk_reserve::MinFreeDiskSpaceEnforcer;
use crate::wasm::message::WasmProgram;

/// The disk space that creating a file or writing a single byte can consume.
const BLOCK_BYTES: u64 = 4096;

pub(crate) struct FileQuota {
    bytes_left: u64,
    files_left: u32,
    disk_reserve: MinFreeDiskSpaceEnforcer,
}

impl FileQuota {
    pub(crate) fn new(program: &WasmProgram) -> Self {
        Self {
            bytes_left: program
                .limits
                .outputs_bytes_max
                .saturating_mul(FILE_BYTES_FACTOR),
            files_left: FILES_CREATED_MAX,
            disk_reserve: MinFreeDiskSpaceEnforcer::new(program.reserve_bytes),
        }
    }

    /// Accounts for a call that writes some bytes, and makes a file grow by `growth`.
    ///
    /// Holes in sparse files count as written, because one byte in a hole allocates a whole block.
    /// Counting allocated blocks instead would make the task's status depend on the file system.
    pub(crate) fn charge_write(
        &mut self,
        written: u64,
        growth: u64,
    ) -> Result<(), GuestAbortReason> {
        let left = self.bytes_left.checked_sub(written.max(growth));
        self.bytes_left = left.ok_or(GuestAbortReason::WriteLimitExceeded)?;
        self.disk_reserve.charge(written.max(BLOCK_BYTES))
    }

    /// Accounts for a new file, directory or link, each of which uses an inode.
    pub(crate) fn charge_file(&mut self) -> Result<(), GuestAbortReason> {
        let left = self.files_left.checked_sub(1);
        self.files_left = left.ok_or(GuestAbortReason::TooManyFiles)?;
        self.disk_reserve.charge(BLOCK_BYTES)
    }
}
