//! Replaces the functions of `wasi:filesystem` that could leak host details or fill the disk.
//!
//! The invariants are those of `wasi_files`, which does the same for modules.

use std::fs::File;
use std::sync::Arc;

use rustix::fs::{OFlags, fcntl_getfl};
use wasmtime::component::{LinkerInstance, Resource};
use wasmtime_wasi::WasiView as _;
use wasmtime_wasi::filesystem::{Descriptor, WasiFilesystemCtxView, WasiFilesystemView as _};
use wasmtime_wasi::p2::bindings::clocks::wall_clock::Datetime;
use wasmtime_wasi::p2::bindings::sync::filesystem::types::{
    DescriptorFlags, DescriptorStat, DirectoryEntry, DirectoryEntryStream, ErrorCode, Host as _,
    HostDescriptor as _, HostDirectoryEntryStream as _, MetadataHashValue, NewTimestamp, OpenFlags,
    PathFlags,
};
use wasmtime_wasi::p2::{DynInputStream, DynOutputStream, FsResult};

use super::file_streams::{FileReader, FileWriter};
use super::{Guest, GuestLinker, interface};
use crate::wasm::guest::WasmGuestHostState;
use crate::wasm::limits::GuestAbortReason;

type Fd = Resource<Descriptor>;
type Listing = Resource<DirectoryEntryStream>;
type Types<'a> = LinkerInstance<'a, WasmGuestHostState>;
/// What the guest gets, unless it is aborted.
type Reply<T> = wasmtime::Result<Result<T, ErrorCode>>;

/// Defines methods of `descriptor` whose bodies return a [`Reply`].
macro_rules! methods {
    ($types:expr, $guest:ident, $($name:literal($($arg:tt: $type:ty),*) => $body:expr;)*) => {$(
        $types.func_wrap(
            concat!("[method]descriptor.", $name),
            |mut store: Guest<'_>, ($($arg,)*): ($($type,)*)| {
                let $guest = store.data_mut();
                Ok(($body?,))
            },
        )?;
    )*};
}

pub(super) fn add_to_linker(linker: &mut GuestLinker) -> wasmtime::Result<()> {
    let mut types = interface(linker, "filesystem/types")?;
    add_content(&mut types)?;
    add_creation(&mut types)?;
    add_metadata(&mut types)
}

fn add_content(types: &mut Types<'_>) -> wasmtime::Result<()> {
    methods!(types, guest,
        "read-via-stream"(fd: Fd, position: u64) => read_stream(guest, &fd, position);
        "write-via-stream"(fd: Fd, position: u64) => write_stream(guest, &fd, Some(position));
        "append-via-stream"(fd: Fd) => write_stream(guest, &fd, None);
        "write"(fd: Fd, bytes: Vec<u8>, position: u64) => write(guest, &fd, &bytes, position);
        "set-size"(fd: Fd, size: u64) => set_size(guest, fd, size);
        "sync"(fd: Fd) => run(guest, |it| it.sync(fd));
        "sync-data"(fd: Fd) => run(guest, |it| it.sync_data(fd));
    );
    Ok(())
}

fn add_creation(types: &mut Types<'_>) -> wasmtime::Result<()> {
    methods!(types, guest,
        "open-at"(fd: Fd, lookup: PathFlags, path: String, open: OpenFlags, flags: DescriptorFlags) =>
            create(guest, open.contains(OpenFlags::CREATE), |it| it.open_at(fd, lookup, path, open, flags));
        "create-directory-at"(fd: Fd, path: String) =>
            create(guest, true, |it| it.create_directory_at(fd, path));
        "symlink-at"(fd: Fd, target: String, path: String) =>
            create(guest, true, |it| it.symlink_at(fd, target, path));
        "link-at"(old_fd: Fd, lookup: PathFlags, old: String, fd: Fd, path: String) =>
            create(guest, true, |it| it.link_at(old_fd, lookup, old, fd, path));
        "rename-at"(old_fd: Fd, old: String, fd: Fd, path: String) =>
            run(guest, |it| it.rename_at(old_fd, old, fd, path));
    );
    Ok(())
}

fn add_metadata(types: &mut Types<'_>) -> wasmtime::Result<()> {
    methods!(types, guest,
        "stat"(fd: Fd) => run(guest, |it| it.stat(fd).map(normalize));
        "stat-at"(fd: Fd, lookup: PathFlags, path: String) =>
            run(guest, |it| it.stat_at(fd, lookup, path).map(normalize));
        "set-times"(fd: Fd, _: NewTimestamp, _: NewTimestamp) => run(guest, |it| it.stat(fd).map(drop));
        "set-times-at"(fd: Fd, lookup: PathFlags, path: String, _: NewTimestamp, _: NewTimestamp) =>
            run(guest, |it| it.stat_at(fd, lookup, path).map(drop));
        "metadata-hash"(fd: Fd) => identify(guest, |it| it.metadata_hash(fd));
        "metadata-hash-at"(fd: Fd, lookup: PathFlags, path: String) =>
            identify(guest, |it| it.metadata_hash_at(fd, lookup, path));
        "read-directory"(fd: Fd) => list(guest, fd);
    );
    types.func_wrap(
        "[method]directory-entry-stream.read-directory-entry",
        |mut store: Guest<'_>, (listing,): (Listing,)| {
            let entries = store.data_mut().listings.get_mut(&listing.rep());
            Ok((Ok::<_, ErrorCode>(entries.and_then(Vec::pop)),))
        },
    )
}

/// Runs one of wasmtime's functions, and aborts the guest if the disk is full.
fn run<T>(
    guest: &mut WasmGuestHostState,
    call: impl FnOnce(&mut WasiFilesystemCtxView<'_>) -> FsResult<T>,
) -> Reply<T> {
    let mut files = guest.filesystem();
    match call(&mut files).map_err(|error| files.convert_error_code(error)) {
        Ok(value) => Ok(Ok(value)),
        Err(Ok(ErrorCode::InsufficientSpace | ErrorCode::Quota)) => {
            Err(GuestAbortReason::DiskFull.into())
        }
        Err(code) => code.map(Err),
    }
}

fn create<T>(
    guest: &mut WasmGuestHostState,
    is_new: bool,
    call: impl FnOnce(&mut WasiFilesystemCtxView<'_>) -> FsResult<T>,
) -> Reply<T> {
    let reply = run(guest, call)?;
    if is_new && reply.is_ok() {
        guest.quota.lock().charge_file()?;
    }
    Ok(reply)
}

/// Returns the file of a descriptor, unless it was opened only for the `opposite` access.
fn open_file(guest: &mut WasmGuestHostState, fd: &Fd, opposite: OFlags) -> Reply<Arc<File>> {
    let Descriptor::File(opened) = guest.ctx().table.get(fd)? else {
        return Ok(Err(ErrorCode::IsDirectory));
    };
    Ok(
        match fcntl_getfl(&opened.file)? & OFlags::RWMODE == opposite {
            true => Err(ErrorCode::BadDescriptor),
            false => Ok(Arc::clone(&opened.file)),
        },
    )
}

fn writer(guest: &mut WasmGuestHostState, fd: &Fd, position: Option<u64>) -> Reply<FileWriter> {
    Ok(
        open_file(guest, fd, OFlags::RDONLY)?.map(|file| FileWriter {
            file,
            position,
            quota: Arc::clone(&guest.quota),
        }),
    )
}

fn read_stream(
    guest: &mut WasmGuestHostState,
    fd: &Fd,
    position: u64,
) -> Reply<Resource<DynInputStream>> {
    let file = open_file(guest, fd, OFlags::WRONLY)?;
    push(
        guest,
        file.map(|file| Box::new(FileReader { file, position }) as _),
    )
}

fn write_stream(
    guest: &mut WasmGuestHostState,
    fd: &Fd,
    position: Option<u64>,
) -> Reply<Resource<DynOutputStream>> {
    let writer = writer(guest, fd, position)?;
    push(guest, writer.map(|it| Box::new(it) as _))
}

fn push<T: Send + 'static>(
    guest: &mut WasmGuestHostState,
    stream: Result<T, ErrorCode>,
) -> Reply<Resource<T>> {
    Ok(match stream {
        Ok(stream) => Ok(guest.ctx().table.push(stream)?),
        Err(code) => Err(code),
    })
}

fn write(guest: &mut WasmGuestHostState, fd: &Fd, bytes: &[u8], position: u64) -> Reply<u64> {
    let mut writer = writer(guest, fd, Some(position))?;
    if let Ok(writer) = &mut writer {
        writer.write_all(bytes)?;
    }
    Ok(writer.map(|_| bytes.len() as u64))
}

fn set_size(guest: &mut WasmGuestHostState, fd: Fd, size: u64) -> Reply<()> {
    if let Ok(file) = open_file(guest, &fd, OFlags::RDONLY)? {
        let growth = size.saturating_sub(file.metadata()?.len());
        guest.quota.lock().charge_write(0, growth)?;
    }
    run(guest, |it| it.set_size(fd, size))
}

const fn normalize(stat: DescriptorStat) -> DescriptorStat {
    const EPOCH: Option<Datetime> = Some(Datetime {
        seconds: 0,
        nanoseconds: 0,
    });
    DescriptorStat {
        link_count: 1,
        data_access_timestamp: EPOCH,
        data_modification_timestamp: EPOCH,
        status_change_timestamp: EPOCH,
        ..stat
    }
}

/// Replaces the hash of a file's device and inode with the guest's number for that file.
fn identify(
    guest: &mut WasmGuestHostState,
    call: impl FnOnce(&mut WasiFilesystemCtxView<'_>) -> FsResult<MetadataHashValue>,
) -> Reply<MetadataHashValue> {
    Ok(run(guest, call)?.map(|hash| MetadataHashValue {
        lower: guest.inode(hash.lower),
        upper: 0,
    }))
}

/// Reads a whole directory, so that the guest gets its entries sorted by name.
fn list(guest: &mut WasmGuestHostState, fd: Fd) -> Reply<Listing> {
    let mut entries = Vec::<DirectoryEntry>::new();
    let listing = run(guest, |files| {
        let listing = files.read_directory(fd)?;
        while let Some(entry) = files.read_directory_entry(Listing::new_borrow(listing.rep()))? {
            entries.push(entry);
        }
        Ok(listing)
    })?;
    if let Ok(listing) = &listing {
        entries.sort_by(|one, other| other.name.cmp(&one.name));
        guest.listings.insert(listing.rep(), entries);
    }
    Ok(listing)
}
