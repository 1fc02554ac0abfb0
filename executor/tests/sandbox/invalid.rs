//! Invalid modules, and their error messages.

use swarm_executor::{InvalidWasmModuleError, WasmEngine};
use swarm_protocol::limits::MODULE_BYTES_MAX;

use crate::{ENGINE, compile_and_load, wasm};

fn validation_error(bytes: &[u8]) -> String {
    WasmEngine::validate(bytes, "_start")
        .unwrap_err()
        .to_string()
}

fn wat_validation_error(text: &str) -> String {
    let bytes = wat::parse_str(text).unwrap();
    let error = validation_error(&bytes);
    // Compiling must fail with the same error as validation. The exception is a missing entry
    // function, which compilation does not check, since each task can choose its own.
    if !error.contains("function `_start`") {
        assert_eq!(
            compile_and_load(&ENGINE, &bytes).unwrap_err().to_string(),
            error
        );
    }
    error
}

#[test]
fn valid_module_is_accepted() {
    WasmEngine::validate(&wasm("echo"), "_start").unwrap();
    WasmEngine::validate(&wasm("unusual_entry"), "work").unwrap();
}

#[test]
fn non_wasm_error_shows_the_first_bytes() {
    assert_eq!(
        validation_error(b"#!/bin/sh\necho"),
        r##"this is not a WebAssembly module (it begins with "#!/bin/sh\nec")"##
    );
    assert_eq!(
        validation_error(b"\x7fELF\x02\x01"),
        "this is not a WebAssembly module (it begins with 7f 45 4c 46 02 01)"
    );
    assert_eq!(
        validation_error(b""),
        "this is not a WebAssembly module: it is empty"
    );
}

#[test]
fn text_and_components_that_are_no_commands_get_a_hint() {
    assert!(validation_error(b"  (module (func))").contains("WebAssembly text"));
    assert!(wat_validation_error("(component)").contains("not a command"));
}

#[test]
fn truncated_module_is_rejected() {
    let bytes = wasm("returns");
    for len in 0..bytes.len() {
        WasmEngine::validate(&bytes[..len], "_start").unwrap_err();
    }
    assert!(validation_error(&bytes[..bytes.len() - 3]).starts_with("the module is malformed"));
}

#[test]
fn oversized_module_is_rejected() {
    let bytes = vec![0; MODULE_BYTES_MAX as usize + 1];
    assert_eq!(
        WasmEngine::validate(&bytes, "_start"),
        Err(InvalidWasmModuleError::TooLarge(MODULE_BYTES_MAX + 1))
    );
}

#[test]
fn error_names_the_unknown_import() {
    let error = wat_validation_error(
        r#"(module (import "env" "foo" (func)) (memory (export "memory") 1) (func (export "_start")))"#,
    );
    let expected = "the module imports `env.foo`, which is not supported; tasks may import only WASI preview 1";
    assert_eq!(error, expected);
}

#[test]
fn import_with_wrong_signature_fails_to_link() {
    let text = r#"(module (import "wasi_snapshot_preview1" "proc_exit" (func (param i64)))
        (memory (export "memory") 1) (func (export "_start")))"#;
    let bytes = wat::parse_str(text).unwrap();
    let error = compile_and_load(&ENGINE, &bytes).unwrap_err();
    assert!(matches!(error, InvalidWasmModuleError::Link(_)), "{error}");
}

#[test]
fn entry_must_be_exported_and_take_no_parameters() {
    let error = wat_validation_error(r#"(module (memory (export "memory") 1))"#);
    assert_eq!(error, "the module does not export a function `_start`");
    let error = wat_validation_error(
        r#"(module (memory (export "memory") 1) (func (export "_start") (param i32)))"#,
    );
    assert_eq!(
        error,
        "the exported function `_start` must take no parameters and return nothing"
    );
}

#[test]
fn memory_must_be_exported() {
    let error = wat_validation_error(r#"(module (func (export "_start")))"#);
    assert_eq!(error, "the module does not export its memory as `memory`");
}

#[test]
fn oversized_tables_are_rejected_with_the_limit() {
    for (tables, found) in [
        ("(table 100001 funcref)".into(), "1 tables of up to 100001"),
        ("(table 1 funcref)".repeat(9), "9 tables of up to 1"),
    ] {
        let error = wat_validation_error(&format!(
            r#"(module (memory (export "memory") 1) {tables} (func (export "_start")))"#
        ));
        assert_eq!(
            error,
            format!("the module has {found} elements; the limit is 8 tables of 100000 elements")
        );
    }
}

#[test]
fn shared_64_bit_and_multiple_memories_are_unsupported() {
    for text in [
        r#"(module (memory (export "memory") 1 2 shared) (func (export "_start")))"#,
        r#"(module (memory (export "memory") i64 1) (func (export "_start")))"#,
        r#"(module (memory (export "memory") 1) (memory 1) (func (export "_start")))"#,
    ] {
        let error = wat_validation_error(text);
        assert!(
            error.starts_with("the module uses an unsupported WebAssembly feature: "),
            "{error}"
        );
    }
}

#[test]
fn validator_and_compiler_accept_the_same_features() {
    for (inside, is_supported) in [
        ("(func (drop (i32.extend8_s (i32.const 1))))", true),
        (
            "(func (memory.fill (i32.const 0) (i32.const 0) (i32.const 1)))",
            true,
        ),
        ("(func (result i32 i32) (i32.const 1) (i32.const 2))", true),
        ("(func $f (return_call $f))", true),
        (
            "(table 1 funcref) (func (drop (table.grow (ref.null func) (i32.const 1))))",
            true,
        ),
        ("(global i32 (i32.add (i32.const 1) (i32.const 2)))", true),
        (
            "(func (param v128) (drop (i32x4.relaxed_trunc_f32x4_s (local.get 0))))",
            true,
        ),
        ("(func (drop (i32.atomic.load (i32.const 0))))", true),
        ("(table 1 externref)", true),
        ("(tag (param i32))", true),
        ("(type (struct (field i32)))", false),
        (
            "(type $t (func)) (func (param (ref null $t)) (call_ref $t (local.get 0)))",
            false,
        ),
        (
            "(func (drop (i64.add128 (i64.const 0) (i64.const 0) (i64.const 0) (i64.const 0))) drop)",
            false,
        ),
    ] {
        let text =
            format!(r#"(module (memory (export "memory") 1) (func (export "_start")) {inside})"#);
        let bytes = wat::parse_str(&text).unwrap();
        let error = WasmEngine::validate(&bytes, "_start");
        let prepared = compile_and_load(&ENGINE, &bytes);
        assert_eq!(
            (error.is_ok(), prepared.is_ok()),
            (is_supported, is_supported),
            "{inside}: {error:?} {prepared:?}"
        );
    }
}
