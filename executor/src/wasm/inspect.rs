//! Summarizes a module without compiling it, to show users what it requires.

use wasmparser::types::{EntityType, Types};
use wasmparser::{Parser, Payload, Validator, WasmFeatures};

use super::limits::MEMORY_PAGE_BYTES;
use crate::wasm::component;
use crate::wasm::validate::{self, InvalidWasmModuleError, is_supported_import, sanitize_name};

/// The maximum number of imports, and of exports, that are listed.
const LISTED_MAX: usize = 4096;
const INTERFACE_KIND: &str = "interface";

/// A summary of a WebAssembly module's imports, exports and sizes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WasmModuleInfo {
    /// The module's imports, in declaration order.
    pub imports: Vec<WasmImport>,
    /// The name and kind of each export, in declaration order.
    pub exports: Vec<(String, &'static str)>,
    /// The initial and maximum memory size in bytes, or `None` if the module has no memory.
    pub memory: Option<(u64, Option<u64>)>,
    /// The number of functions that the module defines.
    pub functions: u32,
    /// The size of the code section.
    pub code_bytes: u64,
    /// The size of the data section.
    pub data_bytes: u64,
    /// The reason why the module cannot run as a task, if any.
    pub validation_error: Option<InvalidWasmModuleError>,
}

/// An import of a WebAssembly module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WasmImport {
    /// The namespace that the item is imported from.
    pub module: String,
    /// The item's name within the namespace.
    pub name: String,
    /// The kind of item: function, memory, table, global or tag, or for a component, interface.
    pub kind: &'static str,
    /// Whether the sandbox provides this import.
    pub is_supported: bool,
}

impl std::fmt::Display for WasmImport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let separator = if self.kind == INTERFACE_KIND {
            '/'
        } else {
            '.'
        };
        write!(f, "{} {}{separator}{}", self.kind, self.module, self.name)
    }
}

impl WasmModuleInfo {
    /// Inspects a module, even one that cannot run as a task.
    pub fn inspect(bytes: &[u8]) -> Result<Self, InvalidWasmModuleError> {
        validate::check_header(bytes)?;
        let types = Validator::new_with_features(WasmFeatures::all()).validate_all(bytes)?;
        if Parser::is_component(bytes) {
            return Self::inspect_component(bytes, &types);
        }
        let types = types.as_ref();
        let imports = types.core_imports().into_iter().flatten().take(LISTED_MAX);
        let exports = types.core_exports().into_iter().flatten().take(LISTED_MAX);
        let mut inspection = Self {
            imports: imports
                .map(|(module, name, kind)| describe_import(module, name, &kind))
                .collect(),
            exports: exports
                .map(|(name, kind)| (sanitize_name(name), kind_of(&kind)))
                .collect(),
            memory: (types.memory_count() > 0).then(|| {
                let memory = types.memory_at(0);
                let bytes = |pages: u64| pages.saturating_mul(MEMORY_PAGE_BYTES);
                (bytes(memory.initial), memory.maximum.map(bytes))
            }),
            functions: 0,
            code_bytes: 0,
            data_bytes: 0,
            validation_error: validate::check(bytes, Some("_start")).err(),
        };
        inspection.measure_sections(bytes)?;
        Ok(inspection)
    }

    fn inspect_component(bytes: &[u8], types: &Types) -> Result<Self, InvalidWasmModuleError> {
        let found = component::interfaces(bytes, types)?;
        let describe = |name: &&str| {
            let (package, interface) = name.split_once('/').unwrap_or((name, ""));
            WasmImport {
                module: sanitize_name(package),
                name: sanitize_name(interface),
                kind: INTERFACE_KIND,
                is_supported: component::is_supported_import(name),
            }
        };
        let exports = found.exports.iter().take(LISTED_MAX);
        let mut inspection = Self {
            imports: found
                .imports
                .iter()
                .take(LISTED_MAX)
                .map(describe)
                .collect(),
            exports: exports
                .map(|it| (sanitize_name(it), INTERFACE_KIND))
                .collect(),
            memory: Some((found.memory_bytes, None)),
            functions: 0,
            code_bytes: 0,
            data_bytes: 0,
            validation_error: validate::check(bytes, Some("_start")).err(),
        };
        inspection.measure_sections(bytes)?;
        Ok(inspection)
    }

    /// Whether the program imports a function with which it could open a file.
    pub fn may_open_files(&self) -> bool {
        let opens = |it: &WasmImport| it.name == "path_open" || it.module == "wasi:filesystem";
        self.imports.iter().any(opens)
    }

    /// Whether the program imports a function with which it could read standard input.
    pub fn may_read_stdin(&self) -> bool {
        let reads = |it: &WasmImport| it.name == "fd_read" || it.name.starts_with("stdin@");
        self.imports.iter().any(reads)
    }

    fn measure_sections(&mut self, bytes: &[u8]) -> Result<(), wasmparser::BinaryReaderError> {
        for payload in Parser::new(0).parse_all(bytes) {
            match payload? {
                Payload::CodeSectionStart { count, size, .. } => {
                    self.functions = self.functions.saturating_add(count);
                    self.code_bytes += u64::from(size);
                }
                Payload::DataSection(data) => self.data_bytes += data.range().len() as u64,
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the namespaces of the imports that the sandbox does not provide.
    pub fn unsupported_namespaces(&self) -> Vec<&str> {
        let mut namespaces: Vec<_> = self
            .imports
            .iter()
            .filter(|import| !import.is_supported)
            .map(|import| import.module.as_str())
            .collect();
        namespaces.sort_unstable();
        namespaces.dedup();
        namespaces
    }
}

fn describe_import(module: &str, name: &str, kind: &EntityType) -> WasmImport {
    let kind = kind_of(kind);
    WasmImport {
        module: sanitize_name(module),
        name: sanitize_name(name),
        kind,
        is_supported: kind == "function" && is_supported_import(module, name),
    }
}

const fn kind_of(kind: &EntityType) -> &'static str {
    match kind {
        EntityType::Func(_) | EntityType::FuncExact(_) => "function",
        EntityType::Table(_) => "table",
        EntityType::Memory(_) => "memory",
        EntityType::Global(_) => "global",
        EntityType::Tag(_) => "tag",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_imports_exports_and_sizes() {
        let wat = r#"(module
            (import "wasi_snapshot_preview1" "proc_exit" (func (param i32)))
            (import "gpu" "draw" (func))
            (memory (export "memory") 2 16)
            (data (i32.const 0) "four")
            (func (export "_start")))"#;
        let inspection = WasmModuleInfo::inspect(&wat::parse_str(wat).unwrap()).unwrap();
        let imports: Vec<_> = inspection
            .imports
            .iter()
            .map(|it| (it.name.as_str(), it.kind, it.is_supported))
            .collect();
        assert_eq!(
            imports,
            [("proc_exit", "function", true), ("draw", "function", false)]
        );
        assert_eq!(
            inspection.exports,
            [
                ("memory".to_owned(), "memory"),
                ("_start".to_owned(), "function")
            ]
        );
        assert_eq!(inspection.memory, Some((128 << 10, Some(1 << 20))));
        assert_eq!(
            (inspection.functions, inspection.unsupported_namespaces()),
            (1, vec!["gpu"])
        );
        assert!(matches!(
            inspection.validation_error,
            Some(InvalidWasmModuleError::UnknownImport { .. })
        ));
        assert!(inspection.data_bytes >= 4 && inspection.code_bytes > 0);
    }

    #[test]
    fn rejects_non_wasm_input() {
        assert_eq!(
            WasmModuleInfo::inspect(b""),
            Err(InvalidWasmModuleError::Empty)
        );
        assert!(matches!(
            WasmModuleInfo::inspect(b"#!/bin/sh"),
            Err(InvalidWasmModuleError::NotWasm(_))
        ));
    }
}
