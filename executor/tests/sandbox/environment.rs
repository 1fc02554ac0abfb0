//! Tests that a guest's environment is isolated and identical in every run.

use std::{fs, thread};

use swarm_executor::{WasmCompileOptions, WasmEngine};
use swarm_protocol::AttemptStatus;

use crate::{TestTaskSpec, compile_and_load, run_module};

#[test]
fn stdin_is_passed_to_the_guest() {
    let finished = TestTaskSpec {
        stdin: "one\ntwo\n",
        ..TestTaskSpec::new("echo")
    }
    .execute();
    assert_eq!(finished.status, AttemptStatus::Exited(0));
    assert_eq!(finished.stdout, b"one\ntwo\n");
}

#[test]
fn first_argument_is_the_program_name() {
    let finished = TestTaskSpec {
        args: &["--x", "3 4"],
        ..TestTaskSpec::new("prints_args")
    }
    .execute();
    assert_eq!(finished.stdout, b"prints_args\0--x\x003 4\0");
}

#[test]
fn host_environment_variables_are_not_inherited() {
    let finished = TestTaskSpec {
        env: &[("LEVEL", "warn"), ("SWARM_INDEX", "3")],
        ..TestTaskSpec::new("prints_environ")
    }
    .execute();
    assert_eq!(finished.stdout, b"LEVEL=warn\0SWARM_INDEX=3\0");
}

#[test]
fn guest_can_read_inputs() {
    let input = tempfile::tempdir().unwrap();
    fs::write(input.path().join("data.txt"), "from outside").unwrap();
    let finished = TestTaskSpec {
        in_dir: Some(input.path()),
        ..TestTaskSpec::new("reads_in")
    }
    .execute();
    assert_eq!(finished.stdout, b"from outside");
}

#[test]
fn guest_can_write_outputs() {
    let out = tempfile::tempdir().unwrap();
    let finished = TestTaskSpec {
        out_dir: Some(out.path()),
        ..TestTaskSpec::new("writes_out")
    }
    .execute();
    assert_eq!(finished.status, AttemptStatus::Exited(0));
    assert_eq!(fs::read(out.path().join("data.txt")).unwrap(), b"hello");
}

#[test]
fn inputs_are_read_only() {
    let dir = tempfile::tempdir().unwrap();
    let [input, out] = ["in", "out"].map(|name| dir.path().join(name));
    fs::create_dir(&input).unwrap();
    fs::create_dir(&out).unwrap();
    fs::write(input.join("data.txt"), "from outside").unwrap();
    for guest in ["changes_in", "links_in_to_out"] {
        let finished = TestTaskSpec {
            in_dir: Some(&input),
            out_dir: Some(&out),
            ..TestTaskSpec::new(guest)
        }
        .execute();
        assert!(
            matches!(finished.status, AttemptStatus::Exited(code) if code != 0),
            "{guest}: {:?}",
            finished.status
        );
    }
    assert_eq!(fs::read(input.join("data.txt")).unwrap(), b"from outside");
    assert!(!out.join("data.txt").exists());
}

#[test]
fn guest_cannot_escape_the_input_directory() {
    let dir = tempfile::tempdir().unwrap();
    let input = dir.path().join("in");
    fs::create_dir(&input).unwrap();
    fs::write(dir.path().join("secret.txt"), "secret").unwrap();
    let finished = TestTaskSpec {
        in_dir: Some(&input),
        ..TestTaskSpec::new("escapes_in")
    }
    .execute();
    assert!(
        matches!(finished.status, AttemptStatus::Exited(code) if code != 0),
        "{:?}",
        finished.status
    );
}

#[test]
fn guest_gets_a_fresh_root_directory_with_tmp() {
    let run = || TestTaskSpec::new("keeps_notes").execute();
    // The guest creates `tmp/a.txt` and fails if the file already exists.
    assert_eq!(
        [run().status, run().status],
        [AttemptStatus::Exited(0), AttemptStatus::Exited(0)]
    );
    let listed = TestTaskSpec::new("lists_in").execute();
    assert_eq!(
        listed.status,
        AttemptStatus::Exited(8),
        "a guest that cannot open files gets no root directory"
    );
}

#[test]
fn directory_listing_is_independent_of_creation_order() {
    let listings = [
        ["data.txt", "zebra", "apple"],
        ["apple", "data.txt", "zebra"],
    ]
    .map(|names| {
        let input = tempfile::tempdir().unwrap();
        for name in names {
            fs::write(input.path().join(name), name).unwrap();
        }
        let finished = TestTaskSpec {
            in_dir: Some(input.path()),
            ..TestTaskSpec::new("lists_in")
        }
        .execute();
        assert_eq!(finished.status, AttemptStatus::Exited(0));
        finished.stdout
    });
    assert_eq!(listings[0], listings[1]);
    // Skip the entries for `.` and `..`, which are 25 and 26 bytes long.
    assert_eq!(&listings[0][25 + 26 + 24..][..5], b"apple");
}

#[test]
fn setting_file_times_has_no_effect() {
    let input = tempfile::tempdir().unwrap();
    fs::write(input.path().join("data.txt"), "").unwrap();
    let time = || {
        fs::metadata(input.path().join("data.txt"))
            .unwrap()
            .modified()
            .unwrap()
    };
    let before = time();
    let no_such_file = TestTaskSpec {
        in_dir: Some(input.path()),
        ..TestTaskSpec::new("touches_in")
    }
    .execute()
    .status;
    assert_eq!((no_such_file, time()), (AttemptStatus::Exited(44), before));
}

#[test]
fn clocks_and_random_numbers_are_deterministic() {
    let one = TestTaskSpec::new("tells_its_world").execute();
    let two = TestTaskSpec::new("tells_its_world").execute();
    assert_eq!(one.status, AttemptStatus::Exited(0));
    assert_eq!(one.stdout, two.stdout);
}

#[test]
fn seed_affects_random_numbers_but_not_clocks() {
    let one = TestTaskSpec::new("tells_its_world").execute().stdout;
    let two = TestTaskSpec {
        seed: [1; 32],
        ..TestTaskSpec::new("tells_its_world")
    }
    .execute()
    .stdout;
    assert_eq!(one[..32], two[..32]);
    assert_ne!(one[32..96], two[32..96]);
}

#[test]
fn clock_starts_at_the_date_of_the_task() {
    for (start, expected) in [(None, 946_684_800), (Some(1_800_000_000), 1_800_000_000)] {
        let task = TestTaskSpec {
            clock_start_unix_s: start,
            ..TestTaskSpec::new("tells_its_world")
        };
        let nanoseconds = u64::from_le_bytes(*task.execute().stdout.first_chunk().unwrap());
        assert_eq!(nanoseconds / 1_000_000_000, expected);
    }
}

#[test]
fn virtual_time_advances_and_sleep_returns_immediately() {
    let stdout = TestTaskSpec::new("tells_its_world").execute().stdout;
    let time = |number: usize| u64::from_le_bytes(stdout[number * 8..][..8].try_into().unwrap());
    assert!(time(0) < time(1));
    assert!(time(2) < time(3));
    assert!(time(12) >= time(3) + 9_000_000_000_000_000_000);
}

#[test]
fn memory_does_not_leak_between_runs() {
    for _ in 0..20 {
        assert_eq!(
            TestTaskSpec::new("remembers").execute().status,
            AttemptStatus::Exited(0)
        );
    }
}

#[test]
fn guests_run_concurrently_on_two_threads() {
    thread::scope(|scope| {
        for stdin in ["left", "right"] {
            scope.spawn(move || {
                for _ in 0..200 {
                    assert_eq!(
                        TestTaskSpec {
                            stdin,
                            ..TestTaskSpec::new("echo")
                        }
                        .execute()
                        .stdout,
                        stdin.as_bytes()
                    );
                    assert_eq!(
                        TestTaskSpec::new("remembers").execute().status,
                        AttemptStatus::Exited(0)
                    );
                }
            });
        }
    });
}

#[test]
fn nans_are_canonicalized_on_request() {
    // The guest adds 0 to a NaN with a payload, which CPUs preserve, and exits with the payload.
    let text = r#"(module (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
        (memory (export "memory") 1)
        (func (export "_start")
            (call $exit (i32.and (i32.const 0xff)
                (i32.reinterpret_f32 (f32.add (f32.load (i32.const 0)) (f32.const 0))))))
        (data (i32.const 0) "\07\00\c0\7f"))"#;
    let bytes = wat::parse_str(text).unwrap();
    let exit = |canonical_nans| {
        let codegen = WasmCompileOptions {
            canonical_nans,
            ..WasmCompileOptions::default()
        };
        run_module(
            &compile_and_load(&WasmEngine::new(codegen).unwrap(), &bytes).unwrap(),
            "nan",
        )
        .status
    };
    assert_eq!(
        [exit(false), exit(true)],
        [AttemptStatus::Exited(7), AttemptStatus::Exited(0)]
    );
}
