//! The WebAssembly sandbox. Modules are compiled and run in wasm hosts, which are child processes
//! of the node.
//!
//! Invariants:
//! - A guest sees only its arguments, environment, standard input, `/in`, `/out`, a virtual clock
//!   and seeded random numbers, so two runs of one task produce identical output. NaN bit patterns
//!   may differ between CPUs unless [`WasmCompileOptions::canonical_nans`] is set.
//! - Every run terminates, at the latest by its time, memory, stack, file or fuel limit.
//! - Only code that was compiled on this machine is executed.
//!
//! `backend`, `compile` and `host` run in the node and control wasm hosts; `message` is the
//! protocol between the two sides; `wasm_host` is the main loop of a wasm host.

mod backend;
mod baseline;
mod capture;
mod codegen;
mod compile;
mod component;
mod confine;
mod data_segments;
mod deterministic;
mod disk_reserve;
mod engine;
mod exit;
mod guest;
mod host;
mod inspect;
mod limits;
mod memory;
mod message;
mod quota;
mod run;
mod validate;
mod wasi_files;
mod wasm_host;

pub use backend::WasmBackend;
pub use baseline::{WasmBaselineBenchmarkError, WasmBenchmarkBaseline};
pub use codegen::WasmCompileOptions;
pub use compile::{COMPILE_CPU_TIME_MAX, CompileOutcome, WasmCompileLimits};
pub use confine::isolate_abstract_sockets;
pub use engine::{WasmEngine, WasmEngineInitError};
pub use exit::WasmHostExit;
pub use host::{
    INPUTS_DIR, WasmHostError, WasmHostHandle, WasmHostProcess, WasmHostProcessCounts,
    WasmHostProcessPool, WasmHostTenant, probe_protections, run_wasm_host_if_requested,
};
pub use inspect::{WasmImport, WasmModuleInfo};
pub use limits::WASM_STACK_BYTES_MAX;
pub use message::{WasmHostKernelProtections, WasmProgram};
pub use run::CompiledModule;
pub use validate::InvalidWasmModuleError;
