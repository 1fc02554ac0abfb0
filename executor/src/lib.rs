//! Runs prepared tasks in a sandbox. The caller renders templates, stages inputs and collects
//! outputs; this crate knows nothing about leases, blobs or the network.
//!
//! There are two implementations of [`Backend`]:
//! - [`WasmBackend`] runs WebAssembly modules in a separate process, the wasm host;
//! - [`ProcessBackend`] runs native programs under bubblewrap, one process per task, as a
//!   persistent worker, or in a workspace.
//!
//! All functions block, and none needs an async runtime.
//!
//! See also: the runner in `swarm-daemon` drives the backends.

mod backend;
mod links;
mod priority;
mod process;
mod scratch;
mod spawning;
mod task;
mod task_directory;
mod wasm;

pub use backend::{
    Backend, BatchProgressListener, ProcessStopGuard, StoppableProcess, TaskBatchExecutionError,
    TaskDirectories, TaskResult,
};
pub use links::{link_temporarily, relative_to_host_dir};
pub use priority::TaskPriority;
pub use process::{
    AllowCommandsFlag, BUBBLEWRAP_BUNDLE_DIRECTORY, BUBBLEWRAP_BUNDLE_LOADER,
    BUBBLEWRAP_BUNDLE_PROGRAM, BlobLocator, ChangeArchive, CheckpointOptions, CheckpointStore,
    EnvironmentSetupError, FileListCounter, FileListLimit, FileListTooLarge, InPlaceDirectory,
    InPlaceRefusal, InPlaceRequest, InPlaceStartError, LIMIT_CHECK_INTERVAL, LiveAccessLog,
    MemoryReservation, NativeCommandAttempt, OfferedCommands, PackIndex, ParseAllowCommandsError,
    PersistentWorker, ProcessBackend, ProcessBackendOptions, ProcessReuseMode, SandboxHostMount,
    SandboxUnavailable, SandboxedProgram, TASK_INPUTS_MOUNT, WORKER_DIRECTORY, WorkspaceDefinition,
    WorkspaceError, WorkspaceProgram, find_installed_bubblewrap, has_memory_cgroup, probe_sandbox,
};
pub use scratch::ScratchDir;
pub use task::{CaptureFileRegion, CapturedStreamSize, FinishedTask, TaskInvocation, TaskStdin};
pub use task_directory::{entry_names, open_entry, remove_tree};
pub use wasm::{
    COMPILE_CPU_TIME_MAX, CompileOutcome, CompiledModule, INPUTS_DIR, InvalidWasmModuleError,
    WASM_STACK_BYTES_MAX, WasmBackend, WasmBaselineBenchmarkError, WasmBenchmarkBaseline,
    WasmCompileLimits, WasmCompileOptions, WasmEngine, WasmEngineInitError, WasmHostError,
    WasmHostExit, WasmHostHandle, WasmHostKernelProtections, WasmHostProcess,
    WasmHostProcessCounts, WasmHostProcessPool, WasmHostTenant, WasmImport, WasmModuleInfo,
    WasmProgram, isolate_abstract_sockets, probe_protections, run_wasm_host_if_requested,
};
