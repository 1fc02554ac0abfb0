//! Tests how the CLI handles closed pipes, a full disk, a closed terminal, signals and conflicting
//! files.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::process::Command;

use rustix::process::Signal;

use crate::support::{DEADLINE, TestDir, TestNode, eventually, signal};

/// Runs `swarm` with a closed pipe as standard output, and returns its exit code and standard
/// error.
fn run_with_closed_stdout(dir: &TestDir, args: &[&str]) -> (Option<i32>, String) {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = Command::new(env!("CARGO_BIN_EXE_swarm"));
    let output = command
        .args(args)
        .env("SWARM_NODE", dir.data_dir())
        .stdout(writer)
        .output()
        .unwrap();
    (
        output.status.code(),
        String::from_utf8(output.stderr).unwrap(),
    )
}

#[test]
fn node_survives_unwritable_log() {
    let dir = TestDir::new();
    let start = "swarm start -vv --slots 1 --listen /ip4/127.0.0.1/tcp/0";
    for log in ["2>&1 >&3 | true) 3>&1", "2>/dev/full)", "2>&-)"] {
        let node = TestNode::wait_until_ready(dir.shell(&format!("({start} {log}")), &dir);
        assert_eq!(
            dir.swarm(&["status", "-o", "id"]).finish().stdout.trim(),
            node.id,
            "{log}"
        );
        assert_eq!(dir.swarm(&["drain"]).finish().code, 0, "{log}");
        node.assert_clean_exit();
    }
    let node_with_full_stdout = dir.shell(&format!("{start} >/dev/full"));
    eventually("the node runs although its stdout is unwritable", || {
        dir.swarm(&["status"]).finish().code == 0
    });
    assert_eq!(dir.swarm(&["drain"]).finish().code, 0);
    assert_eq!(node_with_full_stdout.finish().code, 0);
}

#[test]
fn node_survives_sighup() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    node.signal(Signal::HUP);
    assert_eq!(dir.swarm(&["status"]).finish().code, 0);
    node.stop_gracefully();
}

#[test]
fn full_stdout_is_an_error_but_broken_pipe_is_silent() {
    let dir = TestDir::new();
    for line in ["swarm schema job", "swarm man", "swarm completions bash"] {
        let full = dir.shell(&format!("{line} >/dev/full")).finish();
        assert!(
            full.code == 1 && full.stderr.contains("cannot write to standard output"),
            "{line}: {full:?}"
        );
        let args: Vec<&str> = line.split(' ').skip(1).collect();
        assert_eq!(
            run_with_closed_stdout(&dir, &args),
            (Some(141), String::new()),
            "{line}"
        );
    }
    assert_eq!(
        dir.shell("swarm ls 2>/dev/full").finish().code,
        6,
        "the exit code must survive an unwritable stderr"
    );
}

#[test]
fn embedded_swarm_removes_temporary_files_on_exit_and_signals() {
    let dir = TestDir::new();
    let temporary = dir.path("tmp");
    fs::create_dir(&temporary).unwrap();
    let leftover_count = || fs::read_dir(&temporary).unwrap().count();
    let run = |guest: &str| {
        // Reset signal dispositions, because the command would inherit any signals that the test
        // runner ignores.
        let mut command = Command::new("env");
        command.args([
            "--default-signal",
            env!("CARGO_BIN_EXE_swarm"),
            "module",
            "run",
            "--local",
            guest,
        ]);
        command.env("TMPDIR", &temporary);
        dir.run(command)
    };
    let start = || {
        let started = run("loop.wasm");
        eventually("the temporary directory is created", || {
            leftover_count() > 0
        });
        started
    };
    for (signal_kind, code) in [
        (Signal::INT, 130),
        (Signal::TERM, 143),
        (Signal::HUP, 129),
        (Signal::QUIT, 131),
    ] {
        let started = start();
        let created = fs::read_dir(&temporary).unwrap().next().unwrap().unwrap();
        assert_eq!(created.metadata().unwrap().mode() & 0o777, 0o700);
        signal(&started.child, signal_kind);
        let output = started.finish();
        assert_eq!(
            (output.code, output.stderr.as_str(), leftover_count()),
            (code, "", 0)
        );
    }
    assert_eq!(run("hello.wasm").finish().stdout, "hello\n");
    assert_eq!(leftover_count(), 0);
}

#[test]
fn existing_files_are_not_overwritten_without_force() {
    let dir = TestDir::new();
    let run = |args: &[&str]| {
        let line = ["module", "run", "--local", "file.wasm", "--out", "made.txt"];
        dir.swarm(&[&line[..], &["--get", "got"], args].concat())
            .finish()
    };
    let made = "got/main/made.txt";
    fs::create_dir_all(dir.path("got/main")).unwrap();
    dir.write("precious.txt", "months of work");
    for kind in ["a file", "a link", "a second name"] {
        match kind {
            "a file" => dir.write(made, "months of work"),
            "a link" => symlink(dir.path("precious.txt"), dir.path(made)).unwrap(),
            _ => fs::hard_link(dir.path("precious.txt"), dir.path(made)).unwrap(),
        }
        let rejected = run(&[]);
        assert!(
            rejected.code == 2 && rejected.stderr.contains("made.txt` already exists"),
            "{kind}: {rejected:?}"
        );
        assert_eq!(dir.read(made), "months of work", "{kind}");
        assert_eq!(run(&["--force"]).code, 0, "{kind}");
        assert_eq!(
            (dir.read(made), dir.read("precious.txt")),
            ("made\n".into(), "months of work".into())
        );
        fs::remove_file(dir.path(made)).unwrap();
    }
}

/// Outputs must not overwrite existing files, but must be saved somewhere, because an embedded
/// swarm deletes them on exit.
#[test]
fn conflicting_outputs_are_saved_to_a_fallback_directory() {
    let dir = TestDir::new();
    fs::create_dir_all(dir.path("got/make")).unwrap();
    dir.write("got/make/made.txt", "mine");
    dir.write(
        "job.toml",
        "name = \"files\"\n[task.make]\nwasm = \"file.wasm\"\noutputs = [\"made.txt\"]\n",
    );
    let conflict = dir
        .swarm(&["submit", "job.toml", "--local", "--get", "got"])
        .finish();
    assert_eq!(
        (conflict.code, dir.read("got/make/made.txt")),
        (2, "mine".into()),
        "{conflict:?}"
    );
    let fallback_dir = conflict
        .stderr
        .lines()
        .find(|line| line.starts_with("files-"))
        .unwrap();
    assert_eq!(
        dir.read(&format!("{fallback_dir}/make/made.txt")),
        "made\n",
        "{conflict:?}"
    );
    assert_eq!(
        dir.swarm(&["submit", "job.toml", "--local", "--get", "got", "--force"])
            .finish()
            .code,
        0
    );
    assert_eq!(dir.read("got/make/made.txt"), "made\n");
}

#[test]
fn data_directory_must_be_private_and_dedicated() {
    let dir = TestDir::new();
    fs::create_dir_all(dir.path("home/scratch")).unwrap();
    dir.write("home/scratch/thesis.tex", "months of work");
    for line in [
        &["start", "--data", "home"][..],
        &["doctor", "--data", "home"],
    ] {
        let rejected = dir.swarm(line).finish();
        let combined_output = rejected.stdout.clone() + &rejected.stderr;
        assert!(
            rejected.code == 1 && combined_output.contains("is not the data directory of a node"),
            "{rejected:?}"
        );
        assert_eq!(dir.read("home/scratch/thesis.tex"), "months of work");
    }
    fs::create_dir(dir.data_dir()).unwrap();
    fs::set_permissions(dir.data_dir(), fs::Permissions::from_mode(0o755)).unwrap();
    TestNode::start(&dir).stop_gracefully();
    assert_eq!(fs::metadata(dir.data_dir()).unwrap().mode() & 0o777, 0o700);
    if rustix::process::geteuid().is_root() {
        std::os::unix::fs::chown(dir.data_dir(), Some(1), None).unwrap();
        let rejected = dir.swarm(&["start"]).finish();
        assert!(
            rejected.code == 1 && rejected.stderr.contains("belongs to the user with id 1"),
            "{rejected:?}"
        );
    } else {
        swarm_test_support::skip_missing_prerequisite(
            "only root can give the directory to another user",
        );
    }
}

#[test]
fn piped_stdin_is_forwarded_to_tasks() {
    let dir = TestDir::new();
    dir.write("in.txt", "from a file\n");
    let run = |args: &[&str]| {
        dir.swarm(&[&["module", "run", "--local", "strict.wasm"], args].concat())
            .stdin("piped\n")
            .finish()
    };
    assert_eq!(run(&[]).stdout, "piped\n");
    assert_eq!(
        run(&["--stdin", "-", "--range", "0..2"]).stdout,
        "piped\npiped\n"
    );
    assert_eq!(run(&["--stdin", "in.txt"]).stdout, "from a file\n");
    let lines = dir.swarm(&[
        "module",
        "run",
        "--local",
        "echo.wasm",
        "--each-line",
        "-",
        "--",
        "{{ item }}",
    ]);
    assert_eq!(lines.stdin("one\ntwo\n").finish().stdout, "one\ntwo\n");
    dir.write("two.txt", "first\nsecond\n");
    let looped = dir
        .shell("while read line; do swarm module run --local strict.wasm; done <two.txt")
        .finish();
    assert_eq!(
        (looped.stdout.as_str(), looped.code),
        ("second\n", 3),
        "the second iteration should find stdin exhausted: {looped:?}"
    );
    assert_eq!(
        dir.shell("swarm module run --local strict.wasm <in.txt")
            .finish()
            .stdout,
        "from a file\n"
    );
    assert_eq!(
        dir.shell("swarm module run --local strict.wasm </dev/null")
            .finish()
            .code,
        3,
        "the guest should see empty stdin"
    );
    // Standard input stays open, but `swarm run` must not wait for EOF, because this module cannot
    // read it.
    let hello = dir.swarm(&["module", "run", "--local", "hello.wasm"]);
    assert_eq!(
        hello
            .stdout
            .as_ref()
            .unwrap()
            .recv_timeout(DEADLINE)
            .unwrap(),
        "hello\n"
    );
    assert_eq!(hello.finish().code, 0);
}
