//! Tests unusual input: odd file names, symlinks, labels, and jobs that no node can run.

use std::fs;
use std::os::unix::fs::symlink;

use crate::support::{DEADLINE, TestDir, TestNode, eventually};

/// A job whose only task requires a node with the label `gpu`.
const GPU_ONLY_JOB: &str = "name = \"picky\"\n[task.x]\nwasm = \"hello.wasm\"\nwhere = { require = [\"label.gpu exists\"] }\n";

#[test]
fn run_accepts_unusual_input_file_names() {
    let dir = TestDir::new();
    for (file, typed) in [
        ("12:30.txt", "12:30.txt:in/1"),
        ("-x.txt", "-x.txt:in/1"),
        ("it's \"it\".txt", "it's \"it\".txt:in/1"),
        ("gru\u{308}n", "gr\u{fc}n:in/1"),
    ] {
        dir.write(file, &format!("{file}\n"));
        let output = dir
            .swarm(&["module", "run", "--local", "cat.wasm", "--include", typed])
            .finish();
        assert_eq!(
            (output.code, output.stdout),
            (0, format!("{file}\n")),
            "{typed}: {}",
            output.stderr
        );
    }
    let output = dir.swarm(&["validate", "-x.txt"]).finish();
    assert!(
        output.code == 2 && output.stderr.contains("use '-- -x'"),
        "{output:?}"
    );
}

#[test]
fn job_file_paths_expand_tilde() {
    let dir = TestDir::new();
    fs::create_dir_all(dir.path("anna/model")).unwrap();
    dir.write("anna/model/a.txt", "weights\n");
    let inputs = "{ 1 = { file = \"~/model/a.txt\" }, 2 = { dir = \"~/model\" }, 3 = { glob = \"~/model/*\" } }";
    dir.write(
        "job.toml",
        &format!("name = \"home\"\n[task.x]\nwasm = \"cat.wasm\"\ninputs = {inputs}\n"),
    );
    let checked = dir
        .swarm_with_env(
            &["validate", "job.toml"],
            &[("HOME", dir.path("anna").to_str().unwrap())],
        )
        .finish();
    assert_eq!(checked.code, 0, "{checked:?}");
}

#[test]
fn command_outputs_are_downloaded_next_to_their_inputs() {
    let dir = TestDir::closed();
    // Inside the working directory, each run would list the workspaces of all earlier ones.
    let data_dir = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(data_dir.path(), dir.data_dir()).unwrap();
    let _node = TestNode::wait_until_ready(
        dir.swarm(&["start", "--listen", "/ip4/127.0.0.1/tcp/0", "--slots", "2"]),
        &dir,
    );
    if !dir.has_command_sandbox() {
        return;
    }
    fs::create_dir_all(dir.path("films")).unwrap();
    for film in ["a b", "c"] {
        dir.write(&format!("films/{film}.mov"), film);
    }
    let ran = dir
        .swarm(&[
            "run",
            "cp",
            "{}",
            "{.}.bak",
            ":::",
            "films/a b.mov",
            "films/c.mov",
        ])
        .finish();
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(
        (dir.read("films/a b.bak"), dir.read("films/c.bak")),
        ("a b".into(), "c".into())
    );
    assert_eq!(
        dir.shell("printf 'b\\na\\n' | swarm run --once --stdin - sort")
            .finish()
            .stdout,
        "a\nb\n"
    );
    assert_eq!(
        dir.shell("ls films/*.mov | swarm run -k wc -c")
            .finish()
            .stdout,
        "3 films/a b.mov\n1 films/c.mov\n"
    );
    assert_eq!(
        dir.shell("swarm run grep -v b {} ::: films/*.mov")
            .finish()
            .stdout,
        "c\n",
        "`-v` should be passed to the program"
    );
    for _ in 0..2 {
        let ran = dir
            .swarm(&["run", "--once", "sort", "-o", "sorted.txt", "films/c.mov"])
            .finish();
        assert_eq!(
            ran.code, 0,
            "should succeed even if the output exists: {ran:?}"
        );
    }
    dir.write("films/c.bak", "from an earlier run");
    let ran = dir
        .swarm(&["run", "cp", "{}", "{.}.bak", ":::", "films/c.mov"])
        .finish();
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(dir.read("films/c.bak"), "c");
    let ran = dir
        .swarm(&["run", "cat", "{}", ":::", "films/c.mov", "films/none.mov"])
        .finish();
    assert!(ran.code == 3 && ran.stderr.contains("none.mov"), "{ran:?}");

    dir.write("top.txt", "a");
    assert_eq!(
        dir.swarm(&["run", "sed", "-i", "s/a/b/", "{}", ":::", "top.txt"])
            .finish()
            .code,
        0
    );
    assert_eq!(
        dir.read("top.txt"),
        "b",
        "a program may change its file in place"
    );

    fs::create_dir(dir.path("thumbs")).unwrap();
    let ran = dir
        .swarm(&[
            "run",
            "cp",
            "{1}",
            "thumbs/{2}-{1/}",
            ":::",
            "films/c.mov",
            ":::",
            "x",
            "y",
        ])
        .finish();
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(
        [dir.read("thumbs/x-c.mov"), dir.read("thumbs/y-c.mov")],
        ["c", "c"]
    );
    assert_eq!(
        dir.shell("swarm run 'cat {}/* > {}.all' ::: films")
            .finish()
            .code,
        0
    );
    assert!(dir.read("films.all").ends_with("cc"));
}

#[test]
fn outputs_with_unusual_names_are_downloaded() {
    let dir = TestDir::new();
    let names = ["12:30 it's.csv", "-x", "gru\u{308}n?", "\\\"a\\\" b"];
    let table = |(index, name): (usize, &&str)| {
        format!(
            "[task.t{index}]\nwasm = \"named.wasm\"\nargs = [\"{name}\"]\noutputs = [\"{name}\"]\n"
        )
    };
    let job = format!(
        "name = \"names\"\n{}",
        names.iter().enumerate().map(table).collect::<String>()
    );
    let made = dir
        .swarm(&["submit", "--local", "--get", "got", "-"])
        .stdin(&job)
        .finish();
    assert_eq!(made.code, 0, "{made:?}");
    for (index, name) in names.iter().enumerate() {
        assert_eq!(
            dir.read(&format!("got/t{index}/{}", name.replace('\\', ""))),
            "made\n"
        );
    }
}

#[test]
fn outputs_named_after_items_share_one_directory() {
    let dir = TestDir::new();
    fs::create_dir(dir.path("in")).unwrap();
    ["cat.txt", "dog.txt"]
        .iter()
        .for_each(|name| dir.write(&format!("in/{name}"), name));
    let job = "name = \"named\"\n[task.make]\nwasm = \"named.wasm\"\neach = { files = \"in/*.txt\" }\n\
               args = [\"{{ item.stem }}.out\"]\noutputs = [\"{{ item.stem }}.out\"]\n\
               [task.see]\nwasm = \"cat.wasm\"\n\
               inputs.in = { from = \"make\", path = \"{{ item.stem }}.out\", as = \"{{ index }}\" }\n";
    let made = dir
        .swarm(&["submit", "--local", "--get", "got", "-"])
        .stdin(job)
        .finish();
    assert_eq!((made.code, made.stdout.as_str()), (0, "made\n"), "{made:?}");
    assert_eq!(
        ["cat", "dog"].map(|name| dir.read(&format!("got/make/{name}.out"))),
        ["made\n", "made\n"]
    );
}

#[test]
fn stdout_is_piped_to_downstream_tasks() {
    let dir = TestDir::new();
    let job = "name = \"pipe\"\n[task.say]\nwasm = \"echo.wasm\"\narray = \"8..11\"\nargs = [\"{{ item }}\"]\n\
               [task.join]\nwasm = \"strict.wasm\"\nstdin = { from = \"say\" }\n\
               [task.last]\nwasm = \"cat.wasm\"\ninputs.in = { from = \"join\", path = \"stdout\", as = \"1\" }\n";
    let done = dir.swarm(&["submit", "--local", "-"]).stdin(job).finish();
    assert_eq!(
        (done.code, done.stdout.as_str()),
        (0, "8\n9\n10\n"),
        "{done:?}"
    );
    let limited_job = job.replace("args", "limits = { stdout = 1 }\nargs");
    let failed = dir
        .swarm(&["submit", "--local", "-"])
        .stdin(&limited_job)
        .finish();
    assert!(
        failed.code == 3
            && failed
                .stderr
                .contains("stdout exceeded limits.stdout = \"1B\" and is read by another task"),
        "{failed:?}"
    );
}

#[test]
fn broken_symlinks_in_input_directory_are_skipped() {
    let dir = TestDir::new();
    fs::create_dir_all(dir.path("in/run-7")).unwrap();
    dir.write("in/run-7/1", "seven\n");
    symlink("run-7", dir.path("in/latest")).unwrap();
    symlink("latest/1", dir.path("in/1")).unwrap();
    symlink("gone", dir.path("in/.#lock")).unwrap();
    dir.write("in/run-7/2.tmp", "");
    let line = [
        "module",
        "run",
        "--local",
        "cat.wasm",
        "--include",
        "in",
        "--exclude",
        "*.tmp",
    ];
    let output = dir.swarm(&line).finish();
    assert_eq!(
        (output.code, output.stdout.as_str()),
        (0, "seven\n"),
        "{output:?}"
    );
    assert!(
        output
            .stderr
            .contains("warning: `in/.#lock` is a broken symlink and was skipped\n"),
        "{output:?}"
    );
    dir.write(
        "job.toml",
        "name = \"j\"\n[task.x]\nwasm = \"hello.wasm\"\ninputs.d = { dir = \"in\" }\n",
    );
    let valid = dir.swarm(&["validate", "job.toml", "-o", "json"]).finish();
    assert_eq!(
        (valid.code, &valid.json()["items"][0]["left_out"][0]),
        (0, &"`in/.#lock` is a broken symlink".into())
    );
}

#[test]
fn validate_reports_all_errors() {
    let dir = TestDir::new();
    dir.write("bad.toml", "name = \"a\"\n[task.x]\nwasm = \"gone.wasm\"\ntimeuot = \"5m\"\n[task.y]\nwasm = \"hello.wasm\"\nentry = \"main\"\n");
    let rejected = dir.swarm(&["validate", "bad.toml", "-o", "json"]).finish();
    let output = rejected.json()["items"][0]["errors"].clone();
    let lines: Vec<_> = output
        .as_array()
        .unwrap()
        .iter()
        .map(|error| error["line"].as_u64().unwrap())
        .collect();
    assert_eq!((rejected.code, lines), (10, vec![3, 4, 6]), "{rejected:?}");
    let submitted = dir.swarm(&["submit", "bad.toml", "--local"]).finish();
    assert_eq!((submitted.code, submitted.stderr), (10, rejected.stderr));
}

#[test]
fn labels_are_validated_alike_in_flags_and_job_files() {
    let dir = TestDir::new();
    let long = format!("{}=a", "x".repeat(64));
    dir.write(
        "job.toml",
        &format!(
            "name = \"j\"\nlabels = {{ {} = \"a\" }}\n[task.x]\nwasm = \"hello.wasm\"\n",
            &long[..64]
        ),
    );
    let rule = "must be 1 to 63 characters without `=`, its value up to 255";
    assert!(
        dir.swarm(&["validate", "job.toml"])
            .finish()
            .stderr
            .contains(rule)
    );
    for line in [
        &["start", "--label", &long][..],
        &["submit", "job.toml", "--label", &long],
        &["ls", "--label", &long],
    ] {
        let rejected = dir.swarm(line).finish();
        assert!(
            rejected.code == 2 && rejected.stderr.contains(rule),
            "{rejected:?}"
        );
    }
}

#[test]
fn waiting_for_unschedulable_job_prints_the_reason() {
    let dir = TestDir::new();
    dir.write("picky.toml", GPU_ONLY_JOB);
    let never = dir.swarm(&["submit", "picky.toml", "--local"]).finish();
    assert!(
        never.code == 9
            && never
                .stderr
                .contains("no node satisfies `label.gpu exists`"),
        "{never:?}"
    );

    let first = TestNode::start(&dir);
    let waiting = dir.swarm(&["submit", "picky.toml", "--wait"]);
    let warning = waiting
        .stderr
        .as_ref()
        .unwrap()
        .recv_timeout(DEADLINE)
        .unwrap();
    assert!(
        warning.starts_with("picky-")
            && warning.contains(" is waiting: x: no node satisfies `label.gpu exists`"),
        "{warning}"
    );
    let next = waiting
        .stderr
        .as_ref()
        .unwrap()
        .recv_timeout(DEADLINE)
        .unwrap();
    assert_eq!(next, "hint: run `swarm nodes` to check the nodes\n");

    // The job runs once a node with the required label joins.
    let other_dir = TestDir::new();
    let args = [
        "--slots",
        "1",
        "--label",
        "gpu=a",
        "--bootstrap",
        &first.listen[0],
    ];
    let _second = TestNode::start_with(&other_dir, &args);
    eventually("the job has succeeded", || {
        dir.swarm(&["ls", "--state", "done", "-o", "id"])
            .finish()
            .stdout
            .starts_with("picky-")
    });
    assert_eq!(waiting.finish().code, 0);
}
