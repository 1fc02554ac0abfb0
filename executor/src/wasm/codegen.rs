//! Optional code generation features. Each one slows the guest down, so it is enabled only for
//! tasks that need it.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use swarm_protocol::{Hash, WasmModuleProgram};

use super::limits::WASM_STACK_BYTES_MAX;
use crate::wasm::memory::GuestMemoryCreator;

/// Options that control how a WebAssembly module is compiled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WasmCompileOptions {
    /// Whether the compiled code meters fuel.
    pub fuel: bool,
    /// Whether NaNs are canonicalized, so that floating-point results are bit-identical on every
    /// CPU.
    pub canonical_nans: bool,
}

impl WasmCompileOptions {
    /// The features that a module's settings require.
    pub const fn for_stage(module: &WasmModuleProgram) -> Self {
        Self {
            fuel: module.fuel_max.is_some(),
            canonical_nans: module.canonical_nans,
        }
    }

    /// Returns the cache key of a module's compiled code: a hash of the module, these options, the
    /// CPU and the crate version.
    pub fn cache_key(self, module: Hash) -> Hash {
        let mut settings = DefaultHasher::new();
        if let Ok(engine) = wasmtime::Engine::new(&self.wasmtime_config()) {
            engine.precompile_compatibility_hash().hash(&mut settings);
        }
        let settings = settings.finish().to_le_bytes();
        Hash::of(
            &[
                module.as_bytes(),
                &settings[..],
                env!("CARGO_PKG_VERSION").as_bytes(),
            ]
            .concat(),
        )
    }

    /// Builds the wasmtime configuration for these options.
    pub(crate) fn wasmtime_config(self) -> wasmtime::Config {
        let mut config = wasmtime::Config::new();
        config
            .with_host_memory(Arc::new(GuestMemoryCreator))
            // A copy-on-write memory image would be mapped and unmapped for every guest, so data
            // segments are copied instead.
            .memory_init_cow(false)
            .memory_may_move(false)
            .strategy(wasmtime::Strategy::Cranelift)
            .consume_fuel(self.fuel)
            .max_wasm_stack(WASM_STACK_BYTES_MAX)
            .cranelift_nan_canonicalization(self.canonical_nans)
            // Relaxed SIMD must give the same results on every machine.
            .relaxed_simd_deterministic(true)
            .wasm_relaxed_simd(true)
            .wasm_tail_call(true)
            .wasm_exceptions(true)
            .wasm_memory64(false)
            .wasm_multi_memory(false)
            .wasm_component_model(true)
            .shared_memory(false)
            // Only stack traces need these, and unregistering unwind tables is slow.
            .native_unwind_info(false)
            .generate_address_map(false)
            .wasm_backtrace_max_frames(None);
        config
    }
}
