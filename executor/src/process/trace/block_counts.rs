//! Gives placeholders the disk usage of the files that they stand for.
//!
//! A placeholder is a hole, so `du` would take it for empty. The log cannot tell which fields of a
//! status a program uses, so the tracer corrects the result of the call.
//!
//! Source: decision 0210.

use std::io;
use std::mem::offset_of;

use super::observer::{StoppedCall, write_memory};
use super::syscalls::{StatusBuffer, SyscallWidth};

/// The unit of `st_blocks`.
const SECTOR_BYTES: u64 = 512;
/// The usual unit of allocation.
const BLOCK_BYTES: u64 = 4096;
/// The offset of `stx_blocks`, which is the same on all architectures.
const STATX_BLOCKS_OFFSET: u64 = 48;

/// What to write into a thread's memory once its call has succeeded.
pub(super) struct BlockCountCorrection {
    address: u64,
    sectors: u64,
}

impl BlockCountCorrection {
    /// The correction for a placeholder of `len` bytes. `None` for the older calls of a 32-bit
    /// program, which glibc has not used since 2.33.
    pub(super) fn new(call: &StoppedCall, buffer: StatusBuffer, len: u64) -> Option<Self> {
        let (position, offset) = match (buffer, call.width) {
            (StatusBuffer::Statx(position), _) => (position, STATX_BLOCKS_OFFSET),
            (StatusBuffer::Stat(position), SyscallWidth::Native) => {
                (position, offset_of!(libc::stat, st_blocks) as u64)
            }
            (StatusBuffer::Stat(_), SyscallWidth::Compat32) => return None,
        };
        Some(Self {
            address: call.arguments[position].wrapping_add(offset),
            sectors: len.div_ceil(BLOCK_BYTES) * (BLOCK_BYTES / SECTOR_BYTES),
        })
    }

    pub(super) fn apply(&self, thread: i32) -> io::Result<()> {
        write_memory(thread, self.address, &self.sectors.to_ne_bytes())
    }
}
