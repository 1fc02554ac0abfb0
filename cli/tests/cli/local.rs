//! Tests commands that work without a running node.

use crate::support::TestDir;

#[test]
fn invalid_job_file_is_rejected_with_its_location() {
    let dir = TestDir::new();
    for (text, reason) in [
        (
            "name = \"a\"\nnmae = 1\n[task.x]\nwasm = \"hello.wasm\"\n",
            "nmae",
        ),
        ("name = \"a\"\n[task.x]\nwasm = 7\n", "wasm"),
        (
            "name = \"a\"\n[task.x]\nwasm = \"hello.wasm\"\nneeds = [\"y\"]\n[task.y]\nwasm = \"hello.wasm\"\nneeds = [\"x\"]\n",
            "x",
        ),
        (
            "name = \"a\"\n[task.x]\nwasm = \"nowhere.wasm\"\n",
            "nowhere.wasm",
        ),
        (
            "name = \"a\"\n[task.x]\nwasm = \"hello.wasm\"\narray = \"5..5\"\n",
            "5..5",
        ),
        ("name = \"a\"\n", "task"),
        ("name = ", "line"),
        (
            "name = \"a\"\n[task.x]\nwasm = \"text.wasm\"\n",
            "text.wasm",
        ),
        (
            "name = \"a\"\n[task.x]\nwasm = \"truncated.wasm\"\n",
            "truncated.wasm",
        ),
        ("name = \"a\"\n[task.x]\nwasm = \"alien.wasm\"\n", "alien"),
        (
            "name = \"a\"\n[task.x]\nwasm = \"huge.wasm\"\n",
            "huge.wasm",
        ),
    ] {
        dir.write("bad.toml", text);
        let rejected = dir.swarm(&["validate", "bad.toml"]).finish();
        assert_eq!(rejected.code, 10, "{text}\n{rejected:?}");
        assert!(
            rejected.stderr.contains(reason) || reason == "line",
            "{text}\n{}",
            rejected.stderr
        );
        assert!(
            rejected.stderr.contains("bad.toml:") || rejected.stderr.contains("bad.toml`"),
            "{}",
            rejected.stderr
        );
        assert!(
            !rejected.stderr.contains("panicked") && !rejected.stderr.contains("backtrace"),
            "{}",
            rejected.stderr
        );
    }
}

#[test]
fn job_with_ten_million_tasks_validates() {
    let dir = TestDir::new();
    dir.write(
        "sweep.toml",
        "name = \"sweep\"\n[task.x]\nwasm = \"hello.wasm\"\narray = \"0..10000000\"\n",
    );
    let valid = dir
        .swarm(&["validate", "-o", "json", "sweep.toml"])
        .finish();
    assert_eq!(valid.code, 0, "{valid:?}");
    assert_eq!(valid.json()["items"][0]["tasks"], 10_000_000);
}

#[test]
fn commands_suggest_starting_a_node_if_none_is_running() {
    let dir = TestDir::new();
    dir.write(
        "hello.toml",
        "name = \"hello\"\n[task.hello]\nwasm = \"hello.wasm\"\n",
    );
    for line in [
        &["ls"][..],
        &["status"],
        &["nodes"],
        &["submit", "hello.toml"],
        &["logs", "@last"],
        &["drain"],
    ] {
        let rejected = dir.swarm(line).finish();
        assert_eq!(rejected.code, 6, "{line:?} {rejected:?}");
        let expected = format!(
            "no node is running at {}; start one with `swarm start`",
            dir.data_dir().display()
        );
        assert!(rejected.stderr.contains(&expected), "{}", rejected.stderr);
        assert_eq!(rejected.stdout, "", "{line:?}");
    }
}

#[test]
fn invalid_arguments_are_usage_errors() {
    let dir = TestDir::new();
    let rejected = dir.swarm(&["start", "--bootstrap", "nonsense"]).finish();
    assert_eq!(rejected.code, 2, "{rejected:?}");
    assert!(
        rejected.stderr.contains("nonsense") && rejected.stderr.contains("swarm invite"),
        "{}",
        rejected.stderr
    );
    for line in [
        &["submit"][..],
        &["fly"],
        &["wait", "x", "--timeout", "soon"],
        &["start", "--slots", "many"],
        &["ls", "-o", "x"],
    ] {
        assert_eq!(dir.swarm(line).finish().code, 2, "{line:?}");
    }
}

#[test]
fn unwritable_data_directory_error_includes_the_path() {
    let dir = TestDir::new();
    dir.write("file", "in the way");
    let data = dir.path("file").join("data");
    let rejected = dir
        .swarm(&["start", "--data", data.to_str().unwrap()])
        .finish();
    assert_eq!(rejected.code, 1, "{rejected:?}");
    assert!(
        rejected.stderr.contains(data.to_str().unwrap()),
        "{}",
        rejected.stderr
    );
}

#[test]
fn local_run_reports_module_output_and_exit_status() {
    let dir = TestDir::new();
    let hello = dir
        .swarm(&["module", "run", "--local", "hello.wasm"])
        .finish();
    assert_eq!(
        (hello.code, hello.stdout.as_str()),
        (0, "hello\n"),
        "{hello:?}"
    );
    let seven = dir
        .swarm(&["module", "run", "--local", "seven.wasm"])
        .finish();
    assert_eq!(seven.code, 3, "{seven:?}");
    assert!(seven.stderr.contains("exited 7"), "{}", seven.stderr);
}

#[test]
fn each_line_runs_one_task_per_line_with_ordered_output() {
    let dir = TestDir::new();
    dir.write("lines.txt", "one\ntwo\nthree\n");
    let line = [
        "module",
        "run",
        "--local",
        "echo.wasm",
        "--each-line",
        "lines.txt",
        "--",
        "{{ item }}",
    ];
    let echoed = dir.swarm(&line).finish();
    assert_eq!(
        (echoed.code, echoed.stdout.as_str()),
        (0, "one\ntwo\nthree\n"),
        "{echoed:?}"
    );
}

#[test]
fn local_job_prints_stdout_and_saves_outputs() {
    let dir = TestDir::new();
    let job = "name = \"files\"\n[task.make]\nwasm = \"file.wasm\"\narray = \"0..3\"\noutputs = [\"made.txt\"]\n\
               [task.say]\nwasm = \"hello.wasm\"\nneeds = [\"make\"]\n";
    let made = dir
        .swarm(&["submit", "--local", "--get", "got", "-"])
        .stdin(job)
        .finish();
    assert_eq!(
        (made.code, made.stdout.as_str()),
        (0, "hello\n"),
        "{made:?}"
    );
    for index in 0..3 {
        assert_eq!(dir.read(&format!("got/make/{index}/made.txt")), "made\n");
    }
}
