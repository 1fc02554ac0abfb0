//! Compiles WebAssembly modules and loads the compiled code.
//!
//! Invariants: every loaded module has been validated, compiled on this machine and linked.

use std::fs;
use std::path::Path;

use wasmtime::component::Component;
use wasmtime::{Module, Precompiled};

use crate::wasm::codegen::WasmCompileOptions;
use crate::wasm::component::LinkedComponent;
use crate::wasm::guest::WasmGuestHostState;
use crate::wasm::run::{CompiledModule, LinkedProgram};
use crate::wasm::validate::{self, InvalidWasmModuleError};
use crate::wasm::{data_segments, deterministic, wasi_files};

/// The wasmtime engine or linker could not be created.
#[derive(Debug, thiserror::Error)]
#[error("failed to set up the WebAssembly engine")]
pub struct WasmEngineInitError(#[source] pub(crate) Box<dyn std::error::Error + Send + Sync>);

/// A wasmtime engine and linker, configured for one [`WasmCompileOptions`].
pub struct WasmEngine {
    engine: wasmtime::Engine,
    linker: wasmtime::Linker<WasmGuestHostState>,
}

impl WasmEngine {
    /// Creates an engine that compiles with the given options.
    pub fn new(codegen: WasmCompileOptions) -> Result<Self, WasmEngineInitError> {
        let setup = |error: wasmtime::Error| WasmEngineInitError(error.into());
        let engine = wasmtime::Engine::new(&codegen.wasmtime_config()).map_err(setup)?;
        let linker = build_linker(&engine).map_err(setup)?;
        Ok(Self { engine, linker })
    }

    /// Checks, without compiling, that a module can run as a task from the exported function
    /// `entry`. Returns its initial memory size in bytes.
    pub fn validate(bytes: &[u8], entry: &str) -> Result<u64, InvalidWasmModuleError> {
        validate::check(bytes, Some(entry))
    }

    /// Whether a file starts as a component does, and not as a core module.
    pub fn is_component(bytes: &[u8]) -> bool {
        wasmparser::Parser::is_component(bytes)
    }

    /// Compiles a module and returns the serialized machine code, for [`Self::load`].
    pub fn compile(&self, bytes: &[u8]) -> Result<Vec<u8>, InvalidWasmModuleError> {
        validate::check(bytes, None)?;
        let compile = |error: wasmtime::Error| InvalidWasmModuleError::Compile(error_chain(&error));
        let link = |error: wasmtime::Error| InvalidWasmModuleError::Link(error_chain(&error));
        if Self::is_component(bytes) {
            let component = Component::from_binary(&self.engine, bytes).map_err(compile)?;
            LinkedComponent::new(&component).map_err(link)?;
            return component.serialize().map_err(compile);
        }
        let merged = data_segments::merge_segments(bytes);
        let module = Module::from_binary(&self.engine, merged.as_deref().unwrap_or(bytes))
            .map_err(compile)?;
        self.linker.instantiate_pre(&module).map_err(link)?;
        module.serialize().map_err(compile)
    }

    /// Loads code that [`Self::compile`] produced on this machine. The file must not be modified
    /// afterwards.
    pub fn load(&self, code: &Path) -> Result<CompiledModule, InvalidWasmModuleError> {
        let linked = self.deserialize_and_link(code);
        linked
            .map(CompiledModule)
            .map_err(|error| InvalidWasmModuleError::Compile(error_chain(&error)))
    }

    #[expect(unsafe_code, reason = "wasmtime trusts compiled code")]
    fn deserialize_and_link(&self, code: &Path) -> wasmtime::Result<LinkedProgram> {
        let engine = &self.engine;
        // Some file systems forbid executable mappings, so both kinds fall back to copying the code.
        if wasmtime::Engine::detect_precompiled_file(code)? == Some(Precompiled::Component) {
            // SAFETY: the file comes from the node's own compiler, and no guest can write to it.
            let component = unsafe {
                Component::deserialize_file(engine, code)
                    .or_else(|_| Component::deserialize(engine, fs::read(code)?))
            };
            return LinkedComponent::new(&component?).map(LinkedProgram::Component);
        }
        // SAFETY: as for a component.
        let module = unsafe {
            Module::deserialize_file(engine, code)
                .or_else(|_| Module::deserialize(engine, fs::read(code)?))
        };
        self.linker
            .instantiate_pre(&module?)
            .map(LinkedProgram::Module)
    }
}

/// Formats an error and its causes on one line.
pub(crate) fn error_chain(error: &wasmtime::Error) -> String {
    format!("{error:#}").replace('\n', " ")
}

fn build_linker(
    engine: &wasmtime::Engine,
) -> wasmtime::Result<wasmtime::Linker<WasmGuestHostState>> {
    let mut linker = wasmtime::Linker::new(engine);
    wasmtime_wasi::p1::add_to_linker_sync(&mut linker, |guest: &mut WasmGuestHostState| {
        &mut guest.wasi
    })?;
    linker.allow_shadowing(true);
    deterministic::add_to_linker(&mut linker)?;
    wasi_files::add_to_linker(&mut linker)?;
    Ok(linker)
}
