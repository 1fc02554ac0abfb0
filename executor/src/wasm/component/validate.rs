//! Checks, without compiling, that a component is a command whose imports the sandbox provides.

use wasmparser::component_types::{ComponentAnyTypeId, ComponentEntityType};
use wasmparser::types::Types;
use wasmparser::{Parser, Payload};

use crate::wasm::limits::MEMORY_PAGE_BYTES;
use crate::wasm::validate::{InvalidWasmModuleError, sanitize_name};

const WASI_PACKAGES: [&str; 7] = [
    "cli",
    "clocks",
    "filesystem",
    "http",
    "io",
    "random",
    "sockets",
];

/// The names of a component's own imports and exports, and the memory of the modules in it.
#[derive(Default)]
pub(crate) struct ComponentInterfaces<'a> {
    /// Without those that are only types.
    pub(crate) imports: Vec<&'a str>,
    pub(crate) exports: Vec<&'a str>,
    pub(crate) memory_bytes: u64,
}

/// Checks a component that is well-formed. Returns its initial memory size in bytes.
pub(crate) fn check(
    bytes: &[u8],
    types: &Types,
    entry: Option<&str>,
) -> Result<u64, InvalidWasmModuleError> {
    let found = interfaces(bytes, types)?;
    if let Some(name) = found.imports.iter().find(|it| !is_supported_import(it)) {
        return Err(InvalidWasmModuleError::UnknownInterface(sanitize_name(
            name,
        )));
    }
    if !found
        .exports
        .iter()
        .any(|it| it.starts_with("wasi:cli/run@0.2."))
    {
        return Err(InvalidWasmModuleError::NotCommand);
    }
    match entry {
        None | Some("_start") => Ok(found.memory_bytes),
        Some(_) => Err(InvalidWasmModuleError::ComponentEntry),
    }
}

pub(crate) fn is_supported_import(name: &str) -> bool {
    let parts = name.strip_prefix("wasi:").and_then(|it| it.split_once('/'));
    parts.is_some_and(|(package, rest)| WASI_PACKAGES.contains(&package) && rest.contains("@0.2."))
}

pub(crate) fn interfaces<'a>(
    bytes: &'a [u8],
    types: &Types,
) -> Result<ComponentInterfaces<'a>, InvalidWasmModuleError> {
    let mut found = ComponentInterfaces::default();
    let mut depth = 0;
    for payload in Parser::new(0).parse_all(bytes) {
        match payload? {
            Payload::Version { .. } => depth += 1,
            Payload::End(_) => depth -= 1,
            Payload::ComponentImportSection(imports) if depth == 1 => {
                for import in imports {
                    let name = import?.name.name;
                    let item = types.component_item_for_import(name);
                    if item.is_none_or(|it| needs_definition(it.ty, types)) {
                        found.imports.push(name);
                    }
                }
            }
            Payload::ComponentExportSection(exports) if depth == 1 => {
                for export in exports {
                    found.exports.push(export?.name.name);
                }
            }
            Payload::MemorySection(memories) => {
                for memory in memories {
                    let bytes = memory?.initial.saturating_mul(MEMORY_PAGE_BYTES);
                    found.memory_bytes = found.memory_bytes.saturating_add(bytes);
                }
            }
            _ => {}
        }
    }
    Ok(found)
}

/// Whether the host must provide something for an import. Types other than resources are only declared.
fn needs_definition(import: ComponentEntityType, types: &Types) -> bool {
    match import {
        ComponentEntityType::Type { created, .. } => {
            matches!(created, ComponentAnyTypeId::Resource(_))
        }
        ComponentEntityType::Instance(id) => types[id]
            .exports
            .values()
            .any(|it| needs_definition(it.ty, types)),
        _ => true,
    }
}
