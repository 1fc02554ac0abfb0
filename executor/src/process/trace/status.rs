//! Gives the results of `stat`, `fstat` and `statx` the values of the submitter's files.
//!
//! A node can set neither the change and birth times nor the link count of its copies, and a
//! placeholder is a hole that `du` would take for empty. So the tracer corrects the result of the
//! call.
//!
//! `fstat` is corrected too, although it follows nearly every `open`, because programs such as git
//! compare its result with that of `stat`. Hard links have the right count but remain separate
//! files, and a placeholder's block count ignores holes and compression.

use std::io;
use std::mem::offset_of;

use swarm_protocol::workspace::InodeStatus;

use super::originals::{InodeStamp, OriginalEntries};
use super::stopped_call::{StoppedCall, read_memory, write_memory};
use super::syscalls::{StatusBuffer, SyscallWidth};

/// The unit of `st_blocks`.
const SECTOR_BYTES: u64 = 512;
/// The usual unit of allocation.
const BLOCK_BYTES: u64 = 4096;
const NANOSECONDS_PER_SECOND: i64 = 1_000_000_000;
/// The bit of `stx_mask` that tells whether there is a birth time.
const STATX_BTIME: u16 = 0x800;

const STAT: StatusLayout = StatusLayout {
    len: size_of::<libc::stat>(),
    link_count: offset_of!(libc::stat, st_nlink),
    blocks: offset_of!(libc::stat, st_blocks),
    accessed: offset_of!(libc::stat, st_atime),
    changed: offset_of!(libc::stat, st_ctime),
    born: None,
};
/// The same on all architectures.
const STATX: StatusLayout = StatusLayout {
    len: 112,
    link_count: 16,
    blocks: 48,
    accessed: 64,
    changed: 96,
    born: Some(80),
};

/// What to write into a thread's memory once its call has succeeded.
pub(super) struct StatusCorrection {
    address: u64,
    layout: &'static StatusLayout,
    status: Option<InodeStatus>,
    /// Set if the task has read the file, so that the node's access time is the right one.
    pub(super) keeps_access_time: bool,
    placeholder_len: Option<u64>,
}

/// The offsets of fields in a structure. All supported machines are little-endian, so a value can be
/// written to the start of a wider field.
struct StatusLayout {
    /// How many bytes contain all of the fields.
    len: usize,
    link_count: usize,
    blocks: usize,
    accessed: usize,
    changed: usize,
    born: Option<usize>,
}

impl StatusCorrection {
    /// `None` if the node's values are right, and for the older calls of a 32-bit program, which
    /// glibc has not used since 2.33.
    pub(super) fn new(
        call: &StoppedCall,
        buffer: StatusBuffer,
        stamp: InodeStamp,
        originals: &OriginalEntries,
    ) -> Option<Self> {
        let (position, layout) = match (buffer, call.width) {
            (StatusBuffer::Statx(position), _) => (position, &STATX),
            (StatusBuffer::Stat(position), SyscallWidth::Native) => (position, &STAT),
            (StatusBuffer::Stat(_), SyscallWidth::Compat32) => return None,
        };
        let status = originals.status(&stamp);
        let is_placeholder = originals.is_placeholder(&stamp);
        (status.is_some() || is_placeholder).then(|| Self {
            address: call.arguments[position],
            layout,
            status,
            keeps_access_time: false,
            placeholder_len: is_placeholder.then_some(stamp.len),
        })
    }

    pub(super) fn apply(&self, thread: i32) -> io::Result<()> {
        let layout = self.layout;
        let mut bytes = vec![0; layout.len];
        read_memory(thread, self.address, &mut bytes)?;
        if let Some(len) = self.placeholder_len {
            let sectors = len.div_ceil(BLOCK_BYTES) * (BLOCK_BYTES / SECTOR_BYTES);
            put(&mut bytes, layout.blocks, &sectors.to_le_bytes());
        }
        if let Some(status) = self.status {
            put(
                &mut bytes,
                layout.link_count,
                &status.link_count.to_le_bytes(),
            );
            put_time(&mut bytes, layout.changed, status.changed_ns);
            if !self.keeps_access_time {
                put_time(&mut bytes, layout.accessed, status.accessed_ns);
            }
            if let Some(offset) = layout.born {
                put_time(&mut bytes, offset, status.born_ns.unwrap_or(0));
                let others = u16::from_le_bytes([bytes[0], bytes[1]]) & !STATX_BTIME;
                let mask = others | status.born_ns.map_or(0, |_| STATX_BTIME);
                put(&mut bytes, 0, &mask.to_le_bytes());
            }
        }
        write_memory(thread, self.address, &bytes)
    }
}

/// In both structures, the nanoseconds follow eight bytes of seconds.
fn put_time(bytes: &mut [u8], offset: usize, time_ns: i64) {
    let seconds = time_ns.div_euclid(NANOSECONDS_PER_SECOND);
    let nanoseconds = time_ns.rem_euclid(NANOSECONDS_PER_SECOND) as u32;
    put(bytes, offset, &seconds.to_le_bytes());
    put(bytes, offset + size_of::<i64>(), &nanoseconds.to_le_bytes());
}

fn put(bytes: &mut [u8], offset: usize, value: &[u8]) {
    bytes[offset..offset + value.len()].copy_from_slice(value);
}
