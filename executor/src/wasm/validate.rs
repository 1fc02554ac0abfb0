//! Validates that a WebAssembly module can run as a task. Each error is a single sentence.
//!
//! Validation does not compile anything, so it is cheap enough for the CLI.

use swarm_protocol::format_size;
use swarm_protocol::limits::MODULE_BYTES_MAX;
use wasmparser::types::{EntityType, TypesRef};
use wasmparser::{Parser, Validator, WasmFeatures};

use super::limits::{MEMORY_PAGE_BYTES, TABLE_ELEMENTS_MAX, TABLES_MAX};
use crate::wasm::component;

/// The only namespace that modules may import from: WASI preview 1.
pub(crate) const WASI_MODULE: &str = "wasi_snapshot_preview1";

/// The functions of WASI preview 1 (from its witx definition), sorted.
const WASI_FUNCTIONS: &str = "\
    args_get args_sizes_get clock_res_get clock_time_get environ_get environ_sizes_get fd_advise fd_allocate \
    fd_close fd_datasync fd_fdstat_get fd_fdstat_set_flags fd_fdstat_set_rights fd_filestat_get fd_filestat_set_size \
    fd_filestat_set_times fd_pread fd_prestat_dir_name fd_prestat_get fd_pwrite fd_read fd_readdir fd_renumber \
    fd_seek fd_sync fd_tell fd_write path_create_directory path_filestat_get path_filestat_set_times path_link \
    path_open path_readlink path_remove_directory path_rename path_symlink path_unlink_file poll_oneoff proc_exit \
    proc_raise random_get sched_yield sock_accept sock_recv sock_send sock_shutdown";

/// The reason why a file cannot run as a WebAssembly task.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidWasmModuleError {
    /// The file is empty.
    #[error("this is not a WebAssembly module: it is empty")]
    Empty,
    /// The file does not start with the WebAssembly magic number.
    #[error("this is not a WebAssembly module (it begins with {0})")]
    NotWasm(String),
    /// The file is in the WebAssembly text format.
    #[error(
        "this is WebAssembly text, not a module; convert it first, for example with `wat2wasm`"
    )]
    Text,
    /// The component is not a command, but perhaps a library or an HTTP handler.
    #[error("the component is not a command: it does not export `wasi:cli/run` of WASI 0.2")]
    NotCommand,
    /// The component imports an interface that the sandbox does not provide.
    #[error("the component imports `{0}`, which is not supported; it may import only WASI 0.2")]
    UnknownInterface(String),
    /// The job names an entry function of a component.
    #[error("a component has no `entry`: it runs from `wasi:cli/run`")]
    ComponentEntry,
    /// The module is truncated, corrupt or otherwise malformed.
    #[error("the module is malformed: {0}")]
    Malformed(String),
    /// The module uses an unsupported proposal: shared, 64-bit or multiple memories, GC structs and
    /// arrays, or legacy (pre-2024) exceptions.
    #[error("the module uses an unsupported WebAssembly feature: {0}")]
    Unsupported(String),
    /// The module is larger than [`MODULE_BYTES_MAX`].
    #[error(
        "the module is {}, which exceeds the size limit of {}",
        format_size(*.0),
        format_size(MODULE_BYTES_MAX)
    )]
    TooLarge(u64),
    /// The module has an import that the sandbox does not provide.
    #[error(
        "the module imports `{module}.{name}`, which is not supported; \
         tasks may import only WASI preview 1"
    )]
    UnknownImport {
        /// The import's namespace.
        module: String,
        /// The import's name.
        name: String,
    },
    /// The module imports a WASI preview 1 function with the wrong signature.
    #[error("failed to link the module: {0}")]
    Link(String),
    /// The module does not export the entry function.
    #[error("the module does not export a function `{0}`")]
    NoEntry(String),
    /// The entry function has parameters or results.
    #[error("the exported function `{0}` must take no parameters and return nothing")]
    EntryType(String),
    /// The module does not export its memory, which WASI needs to exchange data.
    #[error("the module does not export its memory as `memory`")]
    NoMemory,
    /// The module exceeds the limit on the number or size of tables.
    #[error(
        "the module has {count} tables of up to {elements} elements; \
         the limit is {TABLES_MAX} tables of {TABLE_ELEMENTS_MAX} elements"
    )]
    TableLimit {
        /// The number of tables declared.
        count: u32,
        /// The initial number of elements in the largest table.
        elements: u64,
    },
    /// Compilation failed.
    #[error("failed to compile the module: {0}")]
    Compile(String),
}

impl From<wasmparser::BinaryReaderError> for InvalidWasmModuleError {
    fn from(error: wasmparser::BinaryReaderError) -> Self {
        Self::Malformed(error.to_string())
    }
}

/// The allowed features: WebAssembly 2.0 with tail calls, extended constants, deterministic relaxed
/// SIMD, exceptions, and the atomic instructions of threads. [`engine`](crate::wasm::engine) is set
/// up to compile just these.
fn features() -> WasmFeatures {
    WasmFeatures::WASM2
        | WasmFeatures::TAIL_CALL
        | WasmFeatures::EXTENDED_CONST
        | WasmFeatures::RELAXED_SIMD
        | WasmFeatures::EXCEPTIONS
        | WasmFeatures::THREADS
        | WasmFeatures::COMPONENT_MODEL
}

/// Runs all checks on a module, including the check of `entry` if given. Returns the initial memory
/// size in bytes.
pub(crate) fn check(bytes: &[u8], entry: Option<&str>) -> Result<u64, InvalidWasmModuleError> {
    let types = parse(bytes)?;
    if Parser::is_component(bytes) {
        return component::check(bytes, &types, entry);
    }
    check_imports(types.as_ref())?;
    check_tables(types.as_ref())?;
    let declared = check_memory(types.as_ref())?;
    entry.map_or(Ok(()), |entry| check_entry(types.as_ref(), entry))?;
    Ok(declared)
}

fn parse(bytes: &[u8]) -> Result<wasmparser::types::Types, InvalidWasmModuleError> {
    let len = bytes.len() as u64;
    if len > MODULE_BYTES_MAX {
        return Err(InvalidWasmModuleError::TooLarge(len));
    }
    check_header(bytes)?;
    Validator::new_with_features(features())
        .validate_all(bytes)
        .map_err(|error| {
            // A module that validates with all proposals enabled uses an unsupported feature.
            // Otherwise it is malformed.
            match Validator::new_with_features(WasmFeatures::all()).validate_all(bytes) {
                Ok(_) => InvalidWasmModuleError::Unsupported(error.to_string()),
                Err(error) => InvalidWasmModuleError::Malformed(error.to_string()),
            }
        })
}

pub(crate) fn check_header(bytes: &[u8]) -> Result<(), InvalidWasmModuleError> {
    if Parser::is_core_wasm(bytes) || Parser::is_component(bytes) {
        return Ok(());
    }
    if bytes.is_empty() {
        return Err(InvalidWasmModuleError::Empty);
    }
    if bytes.starts_with(b"\0asm") {
        return Err(InvalidWasmModuleError::Malformed(
            "the version field is unknown or truncated".into(),
        ));
    }
    if bytes.trim_ascii_start().starts_with(b"(module")
        || bytes.trim_ascii_start().starts_with(b"(component")
    {
        return Err(InvalidWasmModuleError::Text);
    }
    Err(InvalidWasmModuleError::NotWasm(format_prefix(bytes)))
}

/// Formats the first few bytes of a file, as a quoted string if they are text and as hex otherwise.
fn format_prefix(bytes: &[u8]) -> String {
    let head = &bytes[..bytes.len().min(12)];
    let printable = head
        .iter()
        .all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace());
    match str::from_utf8(head) {
        Ok(text) if printable => format!("{text:?}"),
        _ => head
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<Vec<_>>()
            .join(" "),
    }
}

fn check_imports(types: TypesRef<'_>) -> Result<(), InvalidWasmModuleError> {
    for (module, name, _) in types.core_imports().into_iter().flatten() {
        if !is_supported_import(module, name) {
            return Err(InvalidWasmModuleError::UnknownImport {
                module: sanitize_name(module),
                name: sanitize_name(name),
            });
        }
    }
    Ok(())
}

/// Returns whether the sandbox provides this function import.
pub(crate) fn is_supported_import(module: &str, name: &str) -> bool {
    module == WASI_MODULE && WASI_FUNCTIONS.split(' ').any(|supported| supported == name)
}

fn check_tables(types: TypesRef<'_>) -> Result<(), InvalidWasmModuleError> {
    let count = types.table_count();
    let elements = (0..count)
        .map(|table| types.table_at(table).initial)
        .max()
        .unwrap_or(0);
    let fits = count as usize <= TABLES_MAX && elements <= TABLE_ELEMENTS_MAX as u64;
    if fits {
        Ok(())
    } else {
        Err(InvalidWasmModuleError::TableLimit { count, elements })
    }
}

fn check_memory(types: TypesRef<'_>) -> Result<u64, InvalidWasmModuleError> {
    match types
        .core_exports()
        .into_iter()
        .flatten()
        .find(|(name, _)| *name == "memory")
    {
        Some((_, EntityType::Memory(memory))) if memory.shared => {
            Err(InvalidWasmModuleError::Unsupported("shared memory".into()))
        }
        Some((_, EntityType::Memory(memory))) => {
            Ok(memory.initial.saturating_mul(MEMORY_PAGE_BYTES))
        }
        _ => Err(InvalidWasmModuleError::NoMemory),
    }
}

fn check_entry(types: TypesRef<'_>, entry: &str) -> Result<(), InvalidWasmModuleError> {
    match types
        .core_exports()
        .into_iter()
        .flatten()
        .find(|(name, _)| *name == entry)
    {
        Some((_, EntityType::Func(id) | EntityType::FuncExact(id))) => {
            let function = types[id].unwrap_func();
            let is_nullary = function.params().is_empty() && function.results().is_empty();
            if is_nullary {
                Ok(())
            } else {
                Err(InvalidWasmModuleError::EntryType(sanitize_name(entry)))
            }
        }
        _ => Err(InvalidWasmModuleError::NoEntry(sanitize_name(entry))),
    }
}

/// Truncates an untrusted name and escapes its control characters.
pub(crate) fn sanitize_name(name: &str) -> String {
    name.chars().take(80).flat_map(char::escape_debug).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supported_imports_match_the_linker() {
        let engine = wasmtime::Engine::default();
        let mut linker = wasmtime::Linker::<wasmtime_wasi::p1::WasiP1Ctx>::new(&engine);
        wasmtime_wasi::p1::add_to_linker_sync(&mut linker, |wasi| wasi).unwrap();
        let mut store =
            wasmtime::Store::new(&engine, wasmtime_wasi::WasiCtxBuilder::new().build_p1());
        let mut linked: Vec<_> = linker
            .iter(&mut store)
            .map(|(_, name, _)| name.to_owned())
            .collect();
        linked.sort();
        assert_eq!(linked.join(" "), WASI_FUNCTIONS);
    }
}
