//! Tests for every status with which a guest can finish.

use std::path::Path;

use swarm_protocol::AttemptStatus;
use swarm_test_support::TmpfsMount;

use crate::{ENGINE, MIB, TestTaskSpec, compile_and_load, run_module};

#[test]
fn returning_from_entry_exits_with_0() {
    let finished = TestTaskSpec::new("returns").execute();
    assert_eq!(finished.status, AttemptStatus::Exited(0));
    assert!(finished.status.is_success());
}

#[test]
fn exit_code_is_preserved() {
    assert_eq!(
        TestTaskSpec::new("exits_7").execute().status,
        AttemptStatus::Exited(7)
    );
    assert_eq!(
        TestTaskSpec::new("exits_200").execute().status,
        AttemptStatus::Exited(200)
    );
}

#[test]
fn reactor_is_initialized_before_entry_is_called() {
    let finished = TestTaskSpec {
        entry: "work",
        ..TestTaskSpec::new("unusual_entry")
    }
    .execute();
    assert_eq!(finished.status, AttemptStatus::Exited(9));
}

#[test]
fn missing_entry_is_rejected() {
    let finished = TestTaskSpec::new("unusual_entry").execute();
    assert_eq!(
        finished.status,
        AttemptStatus::Rejected("the module does not export a function `_start`".into())
    );
}

#[test]
fn trap_message_has_no_addresses() {
    let unreachable = AttemptStatus::Trapped("wasm `unreachable` instruction executed".into());
    assert_eq!(TestTaskSpec::new("traps").execute().status, unreachable);
    let out_of_bounds = AttemptStatus::Trapped("out of bounds memory access".into());
    assert_eq!(
        TestTaskSpec::new("reads_out_of_bounds").execute().status,
        out_of_bounds
    );
}

#[test]
fn infinite_recursion_traps() {
    assert_eq!(
        TestTaskSpec::new("recurses").execute().status,
        AttemptStatus::Trapped("call stack exhausted: exceeded the stack limit of 1MiB".into())
    );
}

#[test]
fn unbounded_table_growth_traps_and_names_the_limit() {
    let text = r#"(module (memory (export "memory") 1) (table 1 funcref)
        (func (export "_start") (loop (drop (table.grow (ref.null func) (i32.const 1000))) (br 0))))"#;
    let bytes = wat::parse_str(text).unwrap();
    let finished = run_module(&compile_and_load(&ENGINE, &bytes).unwrap(), "returns");
    let message = "a table grew beyond the limit of 100000 elements";
    assert_eq!(finished.status, AttemptStatus::Trapped(message.into()));
}

#[test]
fn infinite_loop_runs_out_of_fuel() {
    let mut run = TestTaskSpec::new("loops");
    run.limits.fuel_max = Some(100_000);
    assert_eq!(run.execute_with_fuel().status, AttemptStatus::OutOfFuel);
}

#[test]
fn unbounded_allocation_is_out_of_memory() {
    assert_eq!(
        TestTaskSpec::new("allocates").execute().status,
        AttemptStatus::OutOfMemory
    );
}

#[test]
fn initial_memory_above_limit_is_out_of_memory() {
    assert_eq!(
        TestTaskSpec::new("begins_large").execute().status,
        AttemptStatus::OutOfMemory
    );
}

#[test]
fn excess_output_is_truncated_without_stopping_the_guest() {
    for (guest, truncated) in [
        ("floods_stdout", [true, false]),
        ("floods_stderr", [false, true]),
    ] {
        let mut run = TestTaskSpec::new(guest);
        (run.limits.stdout_bytes_max, run.limits.fuel_max) = (10_000, Some(100_000));
        let finished = run.execute_with_fuel();
        assert_eq!(finished.status, AttemptStatus::OutOfFuel);
        assert_eq!(finished.stdout.len() + finished.stderr.len(), 10_000);
        assert_eq!(finished.truncated, truncated);
    }
}

#[test]
fn exceeding_the_write_limit_aborts_the_guest() {
    let out = tempfile::tempdir().unwrap();
    let finished = TestTaskSpec {
        out_dir: Some(out.path()),
        ..TestTaskSpec::new("fills_out")
    }
    .execute();
    let message = "more than 4 times limits.outputs = \"1MiB\" was written to files";
    assert_eq!(
        finished.status,
        AttemptStatus::OutputTooLarge(message.into())
    );
    assert!(out.path().join("data.txt").metadata().unwrap().len() <= 5 * MIB);
}

#[test]
fn file_renumbered_to_stderr_counts_against_the_write_limit() {
    let renumbers =
        "(drop (call $renumber (local.get $file) (i32.const 2))) (local.set $file (i32.const 2))";
    let writes = "(i32.store (i32.const 4) (i32.const 4096))
        (drop (call $write (local.get $file) (i32.const 0) (i32.const 1) (i32.const 8)))";
    assert!(matches!(
        status_after_2000_writes(renumbers, writes),
        AttemptStatus::OutputTooLarge(_)
    ));
    assert_eq!(
        status_after_2000_writes("(local.set $file (i32.const 2))", writes),
        AttemptStatus::Exited(0)
    );
}

#[test]
fn sparse_file_holes_count_against_the_write_limit() {
    let writes_at = "(drop (call $pwrite (local.get $file) (i32.const 0) (i32.const 1) (local.get $at) (i32.const 8)))";
    let writes = "(drop (call $write (local.get $file) (i32.const 0) (i32.const 1) (i32.const 8)))";
    let seeks = format!(
        "(drop (call $seek (local.get $file) (local.get $at) (i32.const 0) (i32.const 24))) {writes}"
    );
    let extends = "(drop (call $set_size (local.get $file) (i64.const 8192000)))";
    for (setup, write) in [("", writes_at), ("", &seeks), (extends, writes_at)] {
        assert!(
            matches!(
                status_after_2000_writes(setup, write),
                AttemptStatus::OutputTooLarge(_)
            ),
            "{setup} {write}"
        );
    }
    assert_eq!(
        status_after_2000_writes("", writes),
        AttemptStatus::Exited(0),
        "small writes are not rounded up"
    );
}

/// Runs a guest that creates `$file`, runs `setup`, and repeats `write` with `$at` advancing
/// by 4096. Address 0 has an `iovec` of one byte.
fn status_after_2000_writes(setup: &str, write: &str) -> AttemptStatus {
    let out = tempfile::tempdir().unwrap();
    status_after_2000_writes_in(out.path(), setup, write)
}

fn status_after_2000_writes_in(out: &Path, setup: &str, write: &str) -> AttemptStatus {
    let text = format!(
        r#"(module
        (import "wasi_snapshot_preview1" "path_open" (func $open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "fd_renumber" (func $renumber (param i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "fd_pwrite" (func $pwrite (param i32 i32 i32 i64 i32) (result i32)))
        (import "wasi_snapshot_preview1" "fd_seek" (func $seek (param i32 i64 i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "fd_filestat_set_size" (func $set_size (param i32 i64) (result i32)))
        (memory (export "memory") 1)
        (data (i32.const 4) "\01")
        (data (i32.const 64) "data")
        (func (export "_start") (local $file i32) (local $at i64)
            (if (call $open (i32.const 3) (i32.const 0) (i32.const 64) (i32.const 4)
                (i32.const 1) (i64.const 64) (i64.const 0) (i32.const 0) (i32.const 16)) (then unreachable))
            (local.set $file (i32.load (i32.const 16)))
            {setup}
            (loop $more
                {write}
                (local.set $at (i64.add (local.get $at) (i64.const 4096)))
                (br_if $more (i64.lt_u (local.get $at) (i64.const 8192000))))))"#
    );
    let module = compile_and_load(&ENGINE, &wat::parse_str(text).unwrap()).unwrap();
    TestTaskSpec {
        out_dir: Some(out),
        ..TestTaskSpec::new("writes")
    }
    .run(&module)
    .status
}

#[test]
fn full_disk_reports_the_attempt_as_lost() {
    let out = tempfile::tempdir().unwrap();
    let finished = TestTaskSpec {
        out_dir: Some(out.path()),
        reserve_bytes: u64::MAX,
        ..TestTaskSpec::new("fills_out")
    }
    .execute();
    assert_eq!(finished.status, AttemptStatus::Lost);
    assert!(out.path().join("data.txt").metadata().unwrap().len() < MIB);
    let mut run = TestTaskSpec {
        reserve_bytes: u64::MAX,
        ..TestTaskSpec::new("floods_stdout")
    };
    (run.limits.stdout_bytes_max, run.limits.fuel_max) = (10 * MIB, Some(1_000_000_000));
    assert_eq!(run.execute_with_fuel().status, AttemptStatus::Lost);
}

#[test]
fn guest_that_ignores_a_failed_or_short_write_does_not_succeed() {
    let write = |bytes: u32| {
        format!(
            "(i32.store (i32.const 4) (i32.const {bytes}))
            (drop (call $write (local.get $file) (i32.const 0) (i32.const 1) (i32.const 8)))"
        )
    };
    let failed_write = write(32 << 10) + &write(1);
    let short_write = write(64 << 10);
    for writes in [failed_write, short_write] {
        let dir = tempfile::tempdir().unwrap();
        let Some(disk) = TmpfsMount::new(dir.path(), "32k") else {
            return;
        };
        let status = status_after_2000_writes_in(disk.path(), &writes, "");
        assert_eq!(status, AttemptStatus::Lost, "{writes}");
    }
}

#[test]
fn guest_is_not_blamed_for_a_disk_without_inodes() {
    let dir = tempfile::tempdir().unwrap();
    let Some(disk) = TmpfsMount::new(dir.path(), "32k") else {
        return;
    };
    disk.limit_inodes(1);
    let task = TestTaskSpec {
        out_dir: Some(disk.path()),
        ..TestTaskSpec::new("writes_out")
    };
    assert_eq!(task.execute().status, AttemptStatus::Lost);
}

#[test]
fn creating_too_many_files_aborts_the_guest() {
    // Use tmpfs if possible, since deleting this many directories from a disk takes minutes.
    let memory = Path::new("/dev/shm");
    let out = if memory.is_dir() {
        tempfile::tempdir_in(memory)
    } else {
        tempfile::tempdir()
    }
    .unwrap();
    let finished = TestTaskSpec {
        out_dir: Some(out.path()),
        ..TestTaskSpec::new("makes_folders")
    }
    .execute();
    assert_eq!(
        finished.status,
        AttemptStatus::OutputTooLarge("more than 100000 files and directories were created".into())
    );
}
