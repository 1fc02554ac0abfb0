//! Runs the guests both as modules and as components, which the official adapter makes of them.

use std::fs;

use swarm_executor::{WasmCompileOptions, WasmEngine, WasmModuleInfo};
use swarm_protocol::AttemptStatus;
use wasi_preview1_component_adapter_provider::{
    WASI_SNAPSHOT_PREVIEW1_ADAPTER_NAME, WASI_SNAPSHOT_PREVIEW1_COMMAND_ADAPTER,
};
use wit_component::ComponentEncoder;

use crate::{CapturedGuestOutput, ENGINE, TestTaskSpec, compile_and_load, run_module, wasm};

/// The end of a component, which exports its core function `run`.
const RUN_EXPORT: &str = r#"
    (func $run (result (result)) (canon lift (core func $main "run")))
    (instance $cli (export "run" (func $run)))
    (export "wasi:cli/run@0.2.0" (instance $cli))"#;

#[test]
fn streams_and_arguments_are_those_of_a_module() {
    assert_same_outcome(&["echo", "prints_args", "returns", "remembers"], |_| {});
}

#[test]
fn traps_and_memory_limits_are_those_of_a_module() {
    assert_same_outcome(&["traps", "recurses", "allocates", "begins_large"], |_| {});
}

#[test]
fn fuel_and_output_limits_are_those_of_a_module() {
    assert_same_outcome(&["loops", "floods_stdout"], |task| {
        (task.limits.stdout_bytes_max, task.limits.fuel_max) = (10_000, Some(1_000_000));
    });
}

#[test]
fn write_limits_are_those_of_a_module() {
    assert_same_outcome(&["writes_out", "fills_out"], |_| {});
    assert_same_outcome(&["fills_out"], |task| task.reserve_bytes = u64::MAX);
}

#[test]
fn inputs_are_readable_but_confined() {
    let dir = tempfile::tempdir().unwrap();
    let input = dir.path().join("in");
    fs::create_dir(&input).unwrap();
    fs::write(input.join("data.txt"), "from outside").unwrap();
    fs::write(dir.path().join("secret.txt"), "secret").unwrap();
    let run = |guest| {
        run_component(&TestTaskSpec {
            in_dir: Some(&input),
            ..TestTaskSpec::new(guest)
        })
    };
    assert_eq!(run("reads_in").stdout, b"from outside");
    for guest in ["changes_in", "escapes_in"] {
        assert_eq!(run(guest).status, AttemptStatus::Exited(1), "{guest}");
    }
    assert_eq!(fs::read(input.join("data.txt")).unwrap(), b"from outside");
}

#[test]
fn listings_and_attributes_are_the_same_on_every_machine() {
    let listings = [
        ["data.txt", "zebra", "apple"],
        ["apple", "data.txt", "zebra"],
    ]
    .map(|names| {
        let input = tempfile::tempdir().unwrap();
        for name in names {
            fs::write(input.path().join(name), name).unwrap();
        }
        let task = TestTaskSpec {
            in_dir: Some(input.path()),
            ..TestTaskSpec::new("lists_in")
        };
        run_component(&task).stdout
    });
    assert_eq!(listings[0], listings[1]);
    assert_eq!(&listings[0][25 + 26 + 24..][..5], b"apple");
}

#[test]
fn clocks_and_random_numbers_are_those_of_a_module() {
    assert_same_outcome(&["tells_its_world"], |task| {
        task.clock_start_unix_s = Some(1 << 31)
    });
}

#[test]
fn socket_is_denied_and_named_if_the_task_fails() {
    let finished = run_text(
        r#"(import "wasi:sockets/tcp@0.2.0" (instance $tcp (export "tcp-socket" (type (sub resource)))))
        (alias export $tcp "tcp-socket" (type $socket))
        (import "wasi:sockets/tcp-create-socket@0.2.0" (instance $sockets
            (alias outer 1 $socket (type $outer))
            (export "tcp-socket" (type $socket (eq $outer)))
            (type $families (enum "ipv4" "ipv6"))
            (export "ip-address-family" (type $family (eq $families)))
            (type $codes (enum "unknown" "access-denied"))
            (export "error-code" (type $code (eq $codes)))
            (export "create-tcp-socket"
                (func (param "address-family" $family) (result (result (own $socket) (error $code)))))))
        (core module $memory (memory (export "memory") 1))
        (core instance $memory (instantiate $memory))
        (alias core export $memory "memory" (core memory $linear))
        (core func $create (canon lower (func $sockets "create-tcp-socket") (memory $linear)))
        (core module $main
            (import "host" "create" (func $create (param i32 i32)))
            (import "host" "memory" (memory 1))
            (func (export "run") (result i32)
                (call $create (i32.const 0) (i32.const 0))
                (i32.load8_u (i32.const 0))))
        (core instance $main (instantiate $main
            (with "host" (instance (export "create" (func $create)) (export "memory" (memory $linear))))))"#,
    );
    assert_eq!(finished.status, AttemptStatus::Exited(1));
    assert!(
        String::from_utf8(finished.stderr)
            .unwrap()
            .contains("network")
    );
}

#[test]
fn http_may_be_imported_but_not_used() {
    let finished = run_text(
        r#"(import "wasi:io/poll@0.2.0" (instance $poll (export "pollable" (type (sub resource)))))
        (alias export $poll "pollable" (type $pollable))
        (import "wasi:http/types@0.2.0" (instance $http
            (alias outer 1 $pollable (type $outer))
            (export "pollable" (type (eq $outer)))
            (export "fields" (type $fields (sub resource)))
            (export "[constructor]fields" (func (result (own $fields))))))
        (core func $fields (canon lower (func $http "[constructor]fields")))
        (core module $main
            (import "http" "fields" (func $fields (result i32)))
            (func (export "run") (result i32) (call $fields)))
        (core instance $main (instantiate $main (with "http" (instance (export "fields" (func $fields))))))"#,
    );
    assert!(
        matches!(&finished.status, AttemptStatus::Trapped(it) if it.contains("network")),
        "{finished:?}"
    );
}

#[test]
fn imports_of_types_need_no_support() {
    let finished = run_text(
        r#"(import "my:app/types" (instance (type $kinds (enum "a" "b")) (export "kind" (type (eq $kinds)))))
        (type $point (record (field "x" u32)))
        (import "point" (type (eq $point)))
        (core module $main (func (export "run") (result i32) (i32.const 0)))
        (core instance $main (instantiate $main))"#,
    );
    assert_eq!(finished.status, AttemptStatus::Exited(0));
}

#[test]
fn unknown_interface_and_entry_are_refused() {
    let foreign =
        wat::parse_str(r#"(component (import "my:gpu/draw" (instance (export "line" (func)))))"#)
            .unwrap();
    let inspection = WasmModuleInfo::inspect(&foreign).unwrap();
    assert_eq!(inspection.unsupported_namespaces(), ["my:gpu"]);
    assert!(
        inspection
            .validation_error
            .unwrap()
            .to_string()
            .contains("`my:gpu/draw`")
    );

    let echo = component("echo");
    assert!(WasmModuleInfo::inspect(&echo).unwrap().may_read_stdin());
    WasmEngine::validate(&echo, "_start").unwrap();
    assert!(
        WasmEngine::validate(&echo, "work")
            .unwrap_err()
            .to_string()
            .contains("`entry`")
    );
}

/// Checks that each guest has the same status, output and file in both forms.
fn assert_same_outcome(guests: &[&str], adjust: impl Fn(&mut TestTaskSpec<'_>)) {
    for guest in guests {
        let [module, component] = [wasm(guest), component(guest)].map(|bytes| {
            let out = tempfile::tempdir().unwrap();
            let mut task = TestTaskSpec {
                args: &["--x", "3 4"],
                stdin: "one\ntwo\n",
                out_dir: Some(out.path()),
                ..TestTaskSpec::new(guest)
            };
            adjust(&mut task);
            let finished = run(&task, &bytes);
            let file = fs::read(out.path().join("data.txt")).ok();
            let file = file.filter(|_| finished.status.is_success());
            (finished.status, finished.stdout, finished.truncated, file)
        });
        assert_eq!(component, module, "{guest}");
    }
}

fn run_component(task: &TestTaskSpec<'_>) -> CapturedGuestOutput {
    run(task, &component(task.guest))
}

fn run(task: &TestTaskSpec<'_>, bytes: &[u8]) -> CapturedGuestOutput {
    // The shared engine also enters the directory in which guests get their root.
    let _ = &*ENGINE;
    let engine = WasmEngine::new(WasmCompileOptions {
        fuel: task.limits.fuel_max.is_some(),
        ..WasmCompileOptions::default()
    });
    task.run(&compile_and_load(&engine.unwrap(), bytes).unwrap())
}

fn run_text(body: &str) -> CapturedGuestOutput {
    let bytes = wat::parse_str(format!("(component {body} {RUN_EXPORT})")).unwrap();
    run_module(&compile_and_load(&ENGINE, &bytes).unwrap(), "text")
}

fn component(guest: &str) -> Vec<u8> {
    ComponentEncoder::default()
        .realloc_via_memory_grow(true)
        .module(&wasm(guest))
        .unwrap()
        .adapter(
            WASI_SNAPSHOT_PREVIEW1_ADAPTER_NAME,
            WASI_SNAPSHOT_PREVIEW1_COMMAND_ADAPTER,
        )
        .unwrap()
        .encode()
        .unwrap()
}
