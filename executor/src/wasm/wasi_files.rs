//! Overrides the WASI preview 1 functions that could leak host details or fill the disk through
//! `/in` and `/out`. Directory listings and file attributes are the same on every machine, and
//! written bytes and created files count against quotas.
//!
//! Invariants:
//! - Listings are sorted by name, timestamps are always 0, and inode numbers are assigned in the
//!   order in which the guest sees files.
//! - A guest is aborted if the disk cannot store what it writes. It never sees that error, because
//!   it could ignore it and succeed with incomplete files.
//!
//! A task's working directory is separate from `/in` and `/out`. Inputs are hard links to blobs, so
//! one writable directory for everything would need an overlay file system or copies.

use std::future::Future;

use wasmtime::{AsContextMut as _, Caller, Linker};
use wasmtime_wasi::p1::WasiP1Ctx;
use wasmtime_wasi::p1::types::Filetype;
use wasmtime_wasi::p1::wasi_snapshot_preview1::{self as wasi, WasiSnapshotPreview1 as _};
use wasmtime_wasi::runtime::in_tokio;
use wiggle::GuestMemory;

use super::limits::GuestAbortReason;
use crate::wasm::deterministic::{guest_slice, memory_and_state};
use crate::wasm::guest::WasmGuestHostState;
use crate::wasm::validate::WASI_MODULE;

/// The initial size of the buffer for a directory listing. It is doubled until the listing fits.
const LISTING_BYTES: u32 = 64 * 1024;
/// The maximum size of a directory listing: half a million files with 100-character names.
const LISTING_BYTES_MAX: u32 = 64 * 1024 * 1024;

/// WASI's `oflags::creat`, which creates the file if it does not exist.
const OFLAGS_CREAT: i32 = 1;
const FILESTAT_BYTES: usize = 64;
const SUCCESS: i32 = 0;
const ERRNO_FAULT: i32 = 21;
/// What wasmtime reports for host errors that it does not know, such as an exceeded disk quota.
const ERRNO_IO: i32 = 29;
const ERRNO_NOMEM: i32 = 48;
const ERRNO_NOSPC: i32 = 51;
/// A WASI `ciovec` is the address and the length of a buffer, with 4 bytes each.
const IOVEC_BYTES: u32 = 8;

/// The guest addresses of a write call's arguments.
#[derive(Clone, Copy)]
struct WriteArguments {
    /// The array of buffers, and its length.
    iovs: i32,
    len: i32,
    /// Where the call stores the number of bytes written.
    out: i32,
}

impl WriteArguments {
    /// The number of bytes that the call must write: wasmtime writes only the first buffer that is
    /// not empty.
    fn requested_bytes(self, memory: &mut [u8]) -> u32 {
        let array_bytes = (self.len as u32).saturating_mul(IOVEC_BYTES);
        let array = guest_slice(memory, self.iovs as u32, array_bytes).unwrap_or_default();
        array
            .chunks_exact(IOVEC_BYTES as usize)
            .filter_map(|iovec| iovec.last_chunk().copied().map(u32::from_le_bytes))
            .find(|bytes| *bytes > 0)
            .unwrap_or(0)
    }

    /// The number of bytes that a successful call has written.
    fn written_bytes(self, memory: &mut [u8]) -> u32 {
        let count = guest_slice(memory, self.out as u32, 4);
        let count = count.and_then(|bytes| bytes.first_chunk().copied());
        count.map_or(0, u32::from_le_bytes)
    }
}

/// Wraps wasmtime's WASI functions with a hook that runs after each successful call.
macro_rules! wrap {
    ($linker:expr, $($name:ident($($arg:ident: $type:ty),*) then $hook:expr;)*) => {$(
        let wrapped = |mut caller: Caller<'_, WasmGuestHostState>, $($arg: $type),*| -> wasmtime::Result<i32> {
            let fuel = caller.as_context_mut().hostcall_fuel();
            let (memory, guest) = memory_and_state(&mut caller)?;
            guest.wasi.set_hostcall_fuel(fuel);
            let errno = block_on(wasi::$name(&mut guest.wasi, &mut GuestMemory::Unshared(memory), $($arg),*))?;
            if errno == ERRNO_NOSPC {
                return Err(GuestAbortReason::DiskFull.into());
            }
            if errno == SUCCESS {
                $hook(memory, guest)?;
            }
            Ok(errno)
        };
        $linker.func_wrap(WASI_MODULE, stringify!($name), wrapped)?;
    )*};
}

/// Overrides the file system functions in a linker that already defines WASI preview 1.
pub(crate) fn add_to_linker(linker: &mut Linker<WasmGuestHostState>) -> wasmtime::Result<()> {
    linker.func_wrap(WASI_MODULE, "fd_readdir", fd_readdir)?;
    linker.func_wrap(WASI_MODULE, "fd_filestat_set_times", fd_filestat_set_times)?;
    linker.func_wrap(
        WASI_MODULE,
        "path_filestat_set_times",
        path_filestat_set_times,
    )?;
    linker.func_wrap(WASI_MODULE, "fd_write", fd_write)?;
    linker.func_wrap(WASI_MODULE, "fd_pwrite", fd_pwrite)?;
    linker.func_wrap(WASI_MODULE, "fd_filestat_set_size", fd_filestat_set_size)?;
    wrap!(linker,
        fd_filestat_get(fd: i32, out: i32) then normalize_stat(out);
        path_filestat_get(fd: i32, lookup: i32, path: i32, len: i32, out: i32)
            then normalize_stat(out);
        path_open(fd: i32, lookup: i32, path: i32, len: i32, oflags: i32,
            rights: i64, inherited: i64, flags: i32, out: i32)
            then count_created(oflags & OFLAGS_CREAT != 0);
        path_create_directory(fd: i32, path: i32, len: i32) then count_created(true);
        path_symlink(target: i32, target_len: i32, fd: i32, path: i32, len: i32)
            then count_created(true);
        path_link(old_fd: i32, lookup: i32, old: i32, old_len: i32, fd: i32, path: i32, len: i32)
            then count_created(true);
        path_rename(old_fd: i32, old: i32, old_len: i32, fd: i32, path: i32, len: i32)
            then count_created(false);
        fd_sync(fd: i32) then count_created(false);
        fd_datasync(fd: i32) then count_created(false);
    );
    Ok(())
}

/// Runs one of wasmtime's async WASI functions. File access is blocking, so the future is ready
/// immediately.
fn block_on<T>(future: impl Future<Output = wasmtime::Result<T>>) -> wasmtime::Result<T> {
    in_tokio(future)
}

fn fd_write(
    caller: Caller<'_, WasmGuestHostState>,
    fd: i32,
    iovs: i32,
    len: i32,
    out: i32,
) -> wasmtime::Result<i32> {
    count_written(
        caller,
        fd,
        Some(WriteArguments { iovs, len, out }),
        |wasi, memory| block_on(wasi::fd_write(wasi, memory, fd, iovs, len, out)),
    )
}

fn fd_pwrite(
    caller: Caller<'_, WasmGuestHostState>,
    fd: i32,
    iovs: i32,
    len: i32,
    at: i64,
    out: i32,
) -> wasmtime::Result<i32> {
    count_written(
        caller,
        fd,
        Some(WriteArguments { iovs, len, out }),
        |wasi, memory| block_on(wasi::fd_pwrite(wasi, memory, fd, iovs, len, at, out)),
    )
}

fn fd_filestat_set_size(
    caller: Caller<'_, WasmGuestHostState>,
    fd: i32,
    size: i64,
) -> wasmtime::Result<i32> {
    count_written(caller, fd, None, |wasi, memory| {
        block_on(wasi::fd_filestat_set_size(wasi, memory, fd, size))
    })
}

/// Runs a call that modifies a file, and aborts a guest that writes far more than its output limit,
/// before it can fill the disk. `write` is `None` for a call that only resizes the file.
fn count_written(
    mut caller: Caller<'_, WasmGuestHostState>,
    fd: i32,
    write: Option<WriteArguments>,
    modify: impl FnOnce(&mut WasiP1Ctx, &mut GuestMemory<'_>) -> wasmtime::Result<i32>,
) -> wasmtime::Result<i32> {
    let fuel = caller.as_context_mut().hostcall_fuel();
    let (memory, guest) = memory_and_state(&mut caller)?;
    guest.wasi.set_hostcall_fuel(fuel);
    let size_before = file_size(&mut guest.wasi, fd);
    let requested = write.map_or(0, |write| write.requested_bytes(memory));
    let errno = modify(&mut guest.wasi, &mut GuestMemory::Unshared(memory))?;
    let Some(size_before) = size_before else {
        return Ok(errno);
    };
    let written = write
        .filter(|_| errno == SUCCESS)
        .map_or(0, |write| write.written_bytes(memory));
    let is_short_write = errno == SUCCESS && written < requested;
    let written = u64::from(written);
    let growth = file_size(&mut guest.wasi, fd)
        .unwrap_or(0)
        .saturating_sub(size_before);
    guest.quota.lock().charge_write(written, growth)?;
    if is_short_write || matches!(errno, ERRNO_NOSPC | ERRNO_IO) {
        return Err(GuestAbortReason::DiskFull.into());
    }
    Ok(errno)
}

/// Returns the size of the file behind a descriptor, or `None` for a standard stream, which has its
/// own limit. The descriptor number cannot be trusted, since a guest can renumber a file to 1 or 2.
fn file_size(wasi: &mut WasiP1Ctx, fd: i32) -> Option<u64> {
    match in_tokio(wasi.fd_filestat_get(&mut GuestMemory::Unshared(&mut []), fd.into())) {
        Ok(stat) => (stat.filetype == Filetype::RegularFile).then_some(stat.size),
        Err(_) => Some(0), // so that the written bytes still count
    }
}

/// Returns a hook that aborts a guest that creates too many files, since each one uses an inode.
fn count_created(
    is_new: bool,
) -> impl FnOnce(&mut [u8], &mut WasmGuestHostState) -> Result<(), GuestAbortReason> {
    move |_, guest| match is_new {
        true => guest.quota.lock().charge_file(),
        false => Ok(()),
    }
}

/// Returns a hook that replaces the inode, link count and timestamps of a `filestat` with
/// deterministic values. The struct has 8 bytes each for device, inode, type, link count, size and
/// three timestamps.
fn normalize_stat(
    out: i32,
) -> impl FnOnce(&mut [u8], &mut WasmGuestHostState) -> Result<(), GuestAbortReason> {
    move |memory, guest| {
        let Some(stat) = guest_slice(memory, out as u32, FILESTAT_BYTES as u32) else {
            return Ok(());
        };
        let inode = stat[8..16]
            .first_chunk()
            .map_or(0, |bytes| u64::from_le_bytes(*bytes));
        stat[8..16].copy_from_slice(&guest.inode(inode).to_le_bytes());
        stat[24..32].copy_from_slice(&1u64.to_le_bytes());
        stat[40..].fill(0);
        Ok(())
    }
}

/// Implements the WASI call that sets file timestamps. Guests always see timestamps of 0, so it
/// only checks that the file exists; a `touch`-like program relies on that error to create the
/// file.
fn fd_filestat_set_times(
    caller: Caller<'_, WasmGuestHostState>,
    fd: i32,
    _: i64,
    _: i64,
    _: i32,
) -> wasmtime::Result<i32> {
    probe_file(caller, |wasi, memory| {
        block_on(wasi::fd_filestat_get(wasi, memory, fd, 0))
    })
}

#[expect(
    clippy::too_many_arguments,
    reason = "the signature is defined by WASI"
)]
fn path_filestat_set_times(
    caller: Caller<'_, WasmGuestHostState>,
    fd: i32,
    lookup_flags: i32,
    path: i32,
    len: i32,
    _: i64,
    _: i64,
    _: i32,
) -> wasmtime::Result<i32> {
    probe_file(caller, |wasi, memory| {
        block_on(wasi::path_filestat_get(
            wasi,
            memory,
            fd,
            lookup_flags,
            path,
            len,
            0,
        ))
    })
}

/// Checks that a file exists by running a WASI `filestat` call and keeping only its errno. The call
/// needs an output buffer, so it borrows address 0 of guest memory, whose contents are restored
/// afterwards.
fn probe_file(
    mut caller: Caller<'_, WasmGuestHostState>,
    get: impl FnOnce(&mut WasiP1Ctx, &mut GuestMemory<'_>) -> wasmtime::Result<i32>,
) -> wasmtime::Result<i32> {
    let fuel = caller.as_context_mut().hostcall_fuel();
    let (memory, guest) = memory_and_state(&mut caller)?;
    guest.wasi.set_hostcall_fuel(fuel);
    let Some(saved) = memory.first_chunk::<FILESTAT_BYTES>().copied() else {
        return Ok(ERRNO_FAULT);
    };
    let errno = get(&mut guest.wasi, &mut GuestMemory::Unshared(memory))?;
    memory[..FILESTAT_BYTES].copy_from_slice(&saved);
    Ok(errno)
}

/// Lists a directory sorted by name, starting at entry number `cookie`.
fn fd_readdir(
    mut caller: Caller<'_, WasmGuestHostState>,
    fd: i32,
    buffer: u32,
    len: u32,
    cookie: i64,
    out: u32,
) -> wasmtime::Result<i32> {
    let (memory, guest) = memory_and_state(&mut caller)?;
    let listing = match read_listing(&mut guest.wasi, fd)? {
        Ok(listing) => listing,
        Err(errno) => return Ok(errno),
    };
    let mut entries = WasiDirent::parse_all(&listing);
    entries.sort_by(|one, other| (one.sort_rank(), one.name).cmp(&(other.sort_rank(), other.name)));
    let Some(target) = guest_slice(memory, buffer, len) else {
        return Ok(ERRNO_FAULT);
    };
    let first = usize::try_from(cookie).unwrap_or(usize::MAX);
    let mut used = 0;
    for (number, entry) in entries.iter().enumerate() {
        let inode = guest.inode(entry.inode);
        if number >= first && used < target.len() {
            used += copy_truncated(&mut target[used..], &entry.encode(number as u64 + 1, inode));
        }
    }
    let Some(target) = guest_slice(memory, out, 4) else {
        return Ok(ERRNO_FAULT);
    };
    target.copy_from_slice(&(used as u32).to_le_bytes());
    Ok(SUCCESS)
}

/// Copies as much of `bytes` as fits. WASI allows the last directory entry to be truncated, and the
/// guest then calls again.
fn copy_truncated(target: &mut [u8], bytes: &[u8]) -> usize {
    let len = target.len().min(bytes.len());
    target[..len].copy_from_slice(&bytes[..len]);
    len
}

/// Reads a whole directory listing by calling wasmtime's `fd_readdir` on a host buffer that stands
/// in for guest memory. The buffer receives the listing's length, followed by the entries.
fn read_listing(wasi: &mut WasiP1Ctx, fd: i32) -> wasmtime::Result<Result<Vec<u8>, i32>> {
    const HEADER_BYTES: u32 = 8;
    let mut capacity = LISTING_BYTES;
    while capacity <= LISTING_BYTES_MAX {
        let mut bytes = vec![0; (HEADER_BYTES + capacity) as usize];
        let mut memory = GuestMemory::Unshared(&mut bytes);
        let errno = block_on(wasi::fd_readdir(
            wasi,
            &mut memory,
            fd,
            HEADER_BYTES as i32,
            capacity as i32,
            0,
            0,
        ))?;
        if errno != SUCCESS {
            return Ok(Err(errno));
        }
        let used = u32::from_le_bytes(
            *bytes
                .first_chunk()
                .expect("the buffer starts with an 8-byte header"),
        );
        if used < capacity {
            bytes.truncate((HEADER_BYTES + used) as usize);
            return Ok(Ok(bytes.split_off(HEADER_BYTES as usize)));
        }
        capacity *= 2;
    }
    Ok(Err(ERRNO_NOMEM))
}

/// A WASI `dirent`: next cookie (8 bytes), inode (8), name length (4), file type (1) and padding
/// (3), followed by the name.
struct WasiDirent<'a> {
    inode: u64,
    kind: u8,
    name: &'a [u8],
}

impl<'a> WasiDirent<'a> {
    const HEADER_BYTES: usize = 24;

    fn parse_all(mut listing: &'a [u8]) -> Vec<Self> {
        let mut entries = Vec::new();
        while let Some((head, rest)) = listing.split_at_checked(Self::HEADER_BYTES) {
            let inode = u64::from_le_bytes(
                *head[8..]
                    .first_chunk()
                    .expect("a dirent header is 24 bytes long"),
            );
            let len = u32::from_le_bytes(
                *head[16..]
                    .first_chunk()
                    .expect("a dirent header is 24 bytes long"),
            );
            let Some((name, rest)) = rest.split_at_checked(len as usize) else {
                break;
            };
            entries.push(Self {
                inode,
                kind: head[20],
                name,
            });
            listing = rest;
        }
        entries
    }

    /// Returns a sort key that puts `.` and `..` first.
    fn sort_rank(&self) -> u8 {
        match self.name {
            b"." => 0,
            b".." => 1,
            _ => 2,
        }
    }

    fn encode(&self, next: u64, inode: u64) -> Vec<u8> {
        let len = self.name.len() as u32;
        let kind = [self.kind, 0, 0, 0];
        [
            &next.to_le_bytes(),
            &inode.to_le_bytes(),
            &len.to_le_bytes()[..],
            &kind,
            self.name,
        ]
        .concat()
    }
}
