//! The host-side state of a running guest: its WASI context, output quotas, virtual clock, RNG and
//! memory limit.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::{io, process};

use parking_lot::Mutex;
use wasmtime_wasi::cli::InputFile;
use wasmtime_wasi::p1::WasiP1Ctx;
use wasmtime_wasi::p2::bindings::sync::filesystem::types::DirectoryEntry;
use wasmtime_wasi::p2::pipe::MemoryInputPipe;
use wasmtime_wasi::{FsPerms, WasiCtxBuilder, WasiCtxView, WasiView};

use super::limits::{GuestAbortReason, TABLE_ELEMENTS_MAX, TABLES_MAX};
use crate::task::{TaskInvocation, TaskStdin};
use crate::task_directory::remove_tree;
use crate::wasm::capture::GuestOutputStream;
use crate::wasm::deterministic::DeterministicGuestClock;
use crate::wasm::message::WasmProgram;
use crate::wasm::quota::FileQuota;

/// The host-side state of one guest, held in its `wasmtime::Store`.
pub(crate) struct WasmGuestHostState {
    pub(crate) wasi: WasiP1Ctx,
    pub(crate) clock: DeterministicGuestClock,
    /// The guest's random byte stream, determined by the task's seed.
    pub(crate) random: blake3::OutputReader,
    /// Shared with a component's streams.
    pub(crate) quota: Arc<Mutex<FileQuota>>,
    /// The deadlines of a component's timers, by their handles.
    pub(crate) timers: BTreeMap<u32, u64>,
    /// The entries that remain of a component's directory listings, last first, by their handles.
    pub(crate) listings: BTreeMap<u32, Vec<DirectoryEntry>>,
    pub(crate) has_tried_network: bool,
    /// Maps the host inode numbers of the files seen so far to the guest's inode numbers.
    inodes: BTreeMap<u64, u64>,
    /// The combined size of linear memory and the exception heap, which counts against
    /// `memory_bytes_max`.
    memory_bytes: u64,
    pub(crate) memory_bytes_max: u64,
    _root_dir: Option<GuestRootDir>,
}

/// Why a guest could not be set up.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WasmGuestSetupError {
    #[error("failed to open `{0}` for the guest")]
    Dir(&'static str),
    #[error("failed to read the task's standard input: {0}")]
    Stdin(#[from] io::Error),
}

/// Another name of a working directory. Go matches preopened directories as string prefixes, so in `/`
/// its `output.txt` would be `/out/put.txt`.
const WORKING_DIR_ALIAS: &str = "/.work";

impl WasmGuestHostState {
    /// Creates the state for one task. If `opens_files` is set, the guest gets a private directory
    /// as `/`.
    pub(crate) fn new(
        program: &WasmProgram,
        task: TaskInvocation,
        [stdout, stderr]: [&GuestOutputStream; 2],
        opens_files: bool,
    ) -> Result<Self, WasmGuestSetupError> {
        let mut wasi = WasiCtxBuilder::new();
        // Blocking is fine, because this thread only runs the guest.
        wasi.allow_blocking_current_thread(true)
            .args(&task.args)
            .envs(&task.env);
        if opens_files {
            // Without `PWD`, Go programs would use the first preopened directory as their working
            // directory.
            wasi.env(
                "PWD",
                task.working_dir.as_ref().map_or("/", |_| WORKING_DIR_ALIAS),
            );
        }
        match task.stdin {
            TaskStdin::Text(text) => wasi.stdin(MemoryInputPipe::new(text)),
            TaskStdin::File(path) => wasi.stdin(InputFile::new(File::open(path)?)),
        };
        wasi.stdout(stdout.clone()).stderr(stderr.clone());
        preopen(&mut wasi, task.in_dir.as_deref(), "/in", FsPerms::ReadOnly)?;
        preopen(
            &mut wasi,
            task.out_dir.as_deref(),
            "/out",
            FsPerms::ReadWrite,
        )?;
        let root_dir = (opens_files && task.working_dir.is_none())
            .then(GuestRootDir::new)
            .transpose()
            .map_err(|_| WasmGuestSetupError::Dir("/"))?;
        let working_dir = task.working_dir.as_deref();
        let root = working_dir.or(root_dir.as_ref().map(|it| &*it.0));
        preopen(&mut wasi, root, "/", FsPerms::ReadWrite)?;
        preopen(
            &mut wasi,
            working_dir,
            WORKING_DIR_ALIAS,
            FsPerms::ReadWrite,
        )?;
        Ok(Self {
            wasi: wasi.build_p1(),
            clock: DeterministicGuestClock::new(task.clock_start_unix_s),
            random: blake3::Hasher::new()
                .update(task.seed.as_bytes())
                .finalize_xof(),
            quota: Arc::new(Mutex::new(FileQuota::new(program))),
            timers: BTreeMap::new(),
            listings: BTreeMap::new(),
            has_tried_network: false,
            inodes: BTreeMap::new(),
            memory_bytes: 0,
            memory_bytes_max: program.limits.memory_bytes_max,
            _root_dir: root_dir,
        })
    }

    /// Maps a host inode number to the guest's: 1 for the first file that the guest saw, 2 for the
    /// second, and so on.
    pub(crate) fn inode(&mut self, host: u64) -> u64 {
        let next = self.inodes.len() as u64 + 1;
        *self.inodes.entry(host).or_insert(next)
    }
}

/// The directory that a guest sees as `/`. It contains only `tmp`, which many programs need, and
/// `out`, so that a task without declared outputs can write there too. It lives in the wasm host's
/// working directory and is removed on drop. The path is relative, because a wasm host that has
/// dropped its capabilities may be unable to traverse the absolute path.
struct GuestRootDir(PathBuf);

impl GuestRootDir {
    fn new() -> io::Result<Self> {
        static NEXT_ID: AtomicU32 = AtomicU32::new(0);
        let name = format!(
            "home-{}-{}",
            process::id(),
            NEXT_ID.fetch_add(1, Ordering::Relaxed)
        );
        fs::create_dir(&name)?;
        let root_dir = Self(name.into());
        fs::create_dir(root_dir.0.join("tmp"))?;
        fs::create_dir(root_dir.0.join("out"))?;
        Ok(root_dir)
    }
}

impl Drop for GuestRootDir {
    fn drop(&mut self) {
        // Anything left behind is removed together with the wasm host's directory.
        let _ignored = remove_tree(&self.0);
    }
}

fn preopen(
    builder: &mut WasiCtxBuilder,
    dir: Option<&Path>,
    name: &'static str,
    perms: FsPerms,
) -> Result<(), WasmGuestSetupError> {
    let Some(dir) = dir else { return Ok(()) };
    builder
        .preopened_dir(dir, name, perms)
        .map(drop)
        .map_err(|_| WasmGuestSetupError::Dir(name))
}

impl WasiView for WasmGuestHostState {
    fn ctx(&mut self) -> WasiCtxView<'_> {
        self.wasi.ctx()
    }
}

impl wasmtime::ResourceLimiter for WasmGuestHostState {
    /// Aborts a guest that exceeds its memory limit instead of failing `memory.grow`, so that the
    /// status says "out of memory" however the guest's allocator would have handled the failure.
    fn memory_growing(
        &mut self,
        current: usize,
        desired: usize,
        maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        if maximum.is_some_and(|maximum| desired > maximum) {
            return Ok(false);
        }
        self.memory_bytes = self
            .memory_bytes
            .saturating_sub(current as u64)
            .saturating_add(desired as u64);
        if self.memory_bytes > self.memory_bytes_max {
            Err(GuestAbortReason::OutOfMemory.into())
        } else {
            Ok(true)
        }
    }

    fn table_growing(
        &mut self,
        _: usize,
        desired: usize,
        _: Option<usize>,
    ) -> wasmtime::Result<bool> {
        if desired > TABLE_ELEMENTS_MAX {
            return Err(GuestAbortReason::TableTooLarge.into());
        }
        Ok(true)
    }

    fn tables(&self) -> usize {
        TABLES_MAX
    }
}
