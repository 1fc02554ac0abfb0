//! Snapshots the CLI's error messages for common user errors. Each message should give the
//! cause after `error: ` and the next step after `hint: `.

use std::fmt::Write as _;
use std::fs;
use std::net::TcpListener;

use crate::support::{CommandOutput, TestDir, TestNode, eventually};

/// User errors that can be tested without a running node, as (description, command line).
const ERRORS_WITHOUT_NODE: [(&str, &str); 32] = [
    ("no node was started", "swarm ls"),
    ("misspelled subcommand", "swarm sumbit job.toml"),
    ("no file was given", "swarm submit"),
    ("job file not found", "swarm submit jbo.toml --local"),
    (
        "a directory instead of a file",
        "swarm submit folder --local",
    ),
    (
        "a module instead of a job file",
        "swarm submit hello.wasm --local",
    ),
    (
        "a job file instead of a module",
        "swarm run job.toml --local",
    ),
    ("a key is misspelled", "swarm validate key.toml"),
    (
        "module path in the job file not found",
        "swarm validate lost.toml",
    ),
    (
        "a text file instead of a module",
        "swarm module run text.wasm --local",
    ),
    ("a module instead of a command", "swarm run hello.wasm"),
    ("unknown parameter", "swarm validate job.toml --set sise=3"),
    ("a duration without a unit", "swarm wait @last --timeout 90"),
    (
        "an address without a port",
        "swarm start --bootstrap 192.0.2.7",
    ),
    (
        "an invitation with a typo",
        "swarm start --bootstrap K7Q2M-9XH4T-PC3VD-0RW8N-ZE5JA@192.0.2.7:7919",
    ),
    (
        "a typo in the configuration file",
        "swarm --config slip.toml ls",
    ),
    ("two letters swapped", "swarm statsu"),
    (
        "a file instead of the data directory",
        "swarm ls --node job.toml",
    ),
    (
        "a file instead of a new data directory",
        "swarm start --data job.toml",
    ),
    ("memory without a unit", "swarm start --memory 5"),
    ("a swarm without a name", "swarm start --swarm ''"),
    ("a word instead of a number", "swarm ls --limit many"),
    (
        "more slots than a node can have",
        "swarm start --slots 5000",
    ),
    (
        "a priority out of range",
        "swarm submit job.toml --priority 1000",
    ),
    ("an empty job file", "swarm validate empty.toml"),
    (
        "invalid job name",
        "swarm submit job.toml --local --name My_Job",
    ),
    (
        "reversed range",
        "swarm module run hello.wasm --local --range 5..1",
    ),
    (
        "invalid memory size",
        "swarm module run hello.wasm --local --memory lots",
    ),
    (
        "input file not found",
        "swarm module run hello.wasm --local --include nosuch.txt",
    ),
    (
        "an item without an array",
        "swarm module run echo.wasm --local -- '{{ item }}'",
    ),
    (
        "a component that is no command",
        "swarm module run component.wasm --local",
    ),
    ("man page directory is a file", "swarm man job.toml"),
];

/// User errors tested against a node that has run `hello` twice, `files`, and the failing job
/// `bad`.
const ERRORS_WITH_NODE: [(&str, &str); 30] = [
    (
        "a second node in the same directory",
        "swarm start --listen /ip4/127.0.0.1/tcp/0",
    ),
    ("unknown job", "swarm logs nope"),
    ("ambiguous job name", "swarm show hello"),
    ("a stage that is misspelled", "swarm logs BAD/mian"),
    ("task index out of range", "swarm logs 'BAD/main[7]'"),
    ("brackets that were not closed", "swarm logs 'BAD/main[7'"),
    ("waiting for a job that failed", "swarm wait BAD"),
    ("the outputs of a job without any", "swarm get BAD"),
    (
        "output conflicts with an existing file",
        "swarm get FILES taken",
    ),
    ("output directory is a file", "swarm get FILES job.toml"),
    (
        "a pattern that matches no output",
        "swarm get FILES none --include '*.png'",
    ),
    (
        "task index in a single-task stage",
        "swarm logs 'FILES/make[1]'",
    ),
    ("neither a job nor a node", "swarm show carl"),
    (
        "blob destination is a directory",
        "swarm blob get $(swarm blob put hello.wasm) folder",
    ),
    (
        "blob destination directory not found",
        "swarm blob get $(swarm blob put hello.wasm) nowhere/hello.wasm",
    ),
    ("uploading a directory as a blob", "swarm blob put folder"),
    ("module file not found", "swarm module inspect hallo.wasm"),
    ("a variable that is not set", "swarm logs \"$NOTHING\""),
    ("file to upload not found", "swarm blob put hallo.wasm"),
    (
        "retrying a job without failed tasks",
        "swarm retry FILES --failed",
    ),
    ("publishing without a manifest", "swarm module publish"),
    (
        "a module that nobody published",
        "swarm module run sh.example.loudify@1",
    ),
    (
        "a job for a module that nobody published",
        "swarm submit named.toml",
    ),
    ("truncated blob hash", "swarm blob get blake3:0123"),
    ("unknown blob", "swarm blob get NOBLOB out"),
    (
        "unsatisfiable placement constraint",
        "swarm plan never.toml",
    ),
    ("more memory than any node has", "swarm plan vast.toml"),
    ("unknown node", "swarm drain carl"),
    (
        "a module with unsupported imports",
        "swarm module run alien.wasm",
    ),
    ("a task that fails", "swarm module run seven.wasm"),
];

/// Asserts that a failed command reports `error: ` and makes suggestions only in a final `hint: `
/// line, with commands in backticks.
fn assert_follows_error_convention(line: &str, stderr: &str) {
    let context = format!("$ {line}\n{stderr}");
    assert!(
        stderr.lines().any(|text| text.starts_with("error: ")),
        "{context}"
    );
    for text in stderr.lines() {
        assert!(
            !text.starts_with("swarm ") && !text.contains("   # "),
            "bare command: {context}"
        );
        if let Some(hint) = text.strip_prefix("hint: ") {
            let mut prose = hint.split('`').step_by(2);
            assert!(
                !hint.starts_with("swarm ") && !prose.any(|part| part.contains("--")),
                "command without backticks: {context}"
            );
        }
    }
    // A notice before the error may have a hint of its own.
    let from_error = stderr
        .lines()
        .skip_while(|text| !text.starts_with("error: "));
    for hint in from_error.filter(|text| text.starts_with("hint: ")) {
        assert_eq!(stderr.lines().last(), Some(hint), "{context}");
    }
}

/// Checks a failed command against the error convention and formats it for the snapshot.
fn check_case(
    description: &str,
    line: &str,
    output: &CommandOutput,
    redactions: &[(String, &str)],
) -> String {
    if output.code != 0 {
        assert_follows_error_convention(line, &output.stderr);
    }
    let mut text = format!("## {description}\n$ {line}\n");
    let mut stderr = output.stderr.clone();
    for (found, placeholder) in redactions {
        stderr = stderr.replace(found, placeholder);
    }
    write!(text, "{}[exit {}]\n\n", stderr, output.code).unwrap();
    text
}

fn write_fixtures(dir: &TestDir) {
    dir.write("job.toml", "name = \"hello\"\n[params]\nsize = { type = \"int\", default = 3 }\n[task.main]\nwasm = \"hello.wasm\"\narray = \"0..{{ params.size }}\"\n");
    dir.write(
        "key.toml",
        "name = \"hello\"\n[task.main]\nwasm = \"hello.wasm\"\ntimeuot = \"5m\"\n",
    );
    dir.write(
        "lost.toml",
        "name = \"hello\"\n[task.main]\nwasm = \"target/hello.wasm\"\n",
    );
    dir.write("empty.toml", "");
    fs::write(dir.path("component.wasm"), b"\0asm\x0d\0\x01\0").unwrap();
    dir.write("hello.c", "int main(void) { return 0; }\n");
    dir.write("slip.toml", "slots = 4\nmemroy = \"4GiB\"\n");
    dir.write(
        "bad.toml",
        "name = \"bad\"\nmax_failures = 3\n[task.main]\nwasm = \"seven.wasm\"\narray = \"0..3\"\n",
    );
    dir.write(
        "files.toml",
        "name = \"files\"\n[task.make]\nwasm = \"file.wasm\"\noutputs = [\"made.txt\"]\n",
    );
    dir.write(
        "never.toml",
        "name = \"never\"\n[task.main]\nwasm = \"hello.wasm\"\nwhere = { require = [\"label.gpu exists\"] }\n",
    );
    dir.write(
        "named.toml",
        "name = \"named\"\n[task.main]\nwasm = \"sh.example.loudify@1\"\n",
    );
    dir.write(
        "vast.toml",
        "name = \"vast\"\n[task.main]\nwasm = \"hello.wasm\"\nresources = { memory = \"3GiB\" }\n",
    );
    fs::create_dir_all(dir.path("folder")).unwrap();
    fs::create_dir_all(dir.path("taken/make")).unwrap();
    dir.write("taken/make/made.txt", "something else\n");
}

#[test]
fn errors_without_a_node_match_snapshot() {
    let dir = TestDir::new();
    write_fixtures(&dir);
    let redactions = [(
        dir.path("")
            .display()
            .to_string()
            .trim_end_matches('/')
            .to_owned(),
        "DIR",
    )];
    let mut all = String::new();
    for (description, line) in ERRORS_WITHOUT_NODE {
        all.push_str(&check_case(
            description,
            line,
            &dir.shell(line).finish(),
            &redactions,
        ));
    }
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    let line = format!("swarm start --listen /ip4/127.0.0.1/tcp/{port}");
    let redactions = [redactions[0].clone(), (port.to_string(), "PORT")];
    let output = dir.shell(&line).finish();
    all.push_str(&check_case(
        "port already in use",
        &line.replace(&port.to_string(), "PORT"),
        &output,
        &redactions,
    ));
    insta::assert_snapshot!("alone", all);
}

#[test]
fn errors_with_a_node_match_snapshot() {
    let dir = TestDir::new();
    write_fixtures(&dir);
    let node = TestNode::start_with(
        &dir,
        &["--slots", "2", "--memory", "1GiB", "--name", "anna"],
    );
    let run = |file: &str, code| {
        let output = dir.swarm(&["submit", file, "--wait"]).finish();
        assert_eq!(output.code, code, "{output:?}");
        output.stdout.trim().to_owned()
    };
    let hello = [run("job.toml", 0), run("job.toml", 0)];
    let bad = run("bad.toml", 3);
    let files = run("files.toml", 0);
    let unknown_blob = format!("blake3:{}", "0".repeat(64));
    let mut redactions = vec![
        (
            dir.path("")
                .display()
                .to_string()
                .trim_end_matches('/')
                .to_owned(),
            "DIR",
        ),
        (hello[0].clone(), "HELLO"),
        (hello[1].clone(), "HELLO"),
        (bad.clone(), "BAD"),
        (files.clone(), "FILES"),
        (unknown_blob.clone(), "NOBLOB"),
        (node.id.clone(), "NODE"),
    ];
    let mut all = String::new();
    for (description, line) in ERRORS_WITH_NODE {
        let typed = line
            .replace("BAD", &bad)
            .replace("FILES", &files)
            .replace("NOBLOB", &unknown_blob);
        let output = dir.shell(&typed).finish();
        if line.starts_with("swarm module run seven") {
            redactions.push((
                dir.swarm(&["ls", "-o", "id", "--limit", "1"])
                    .finish()
                    .stdout
                    .trim()
                    .to_owned(),
                "SEVEN",
            ));
        }
        all.push_str(&check_case(description, line, &output, &redactions));
    }
    let waits = dir.swarm(&["submit", "never.toml"]).finish();
    let never = waits.stdout.trim();
    redactions.push((never.to_owned(), "NEVER"));
    eventually("`explain` reports why the job is pending", || {
        dir.swarm(&["explain", never])
            .finish()
            .stdout
            .contains("label.gpu")
    });
    let output = dir.swarm(&["wait", never, "--timeout", "1s"]).finish();
    all.push_str(&check_case(
        "waiting for an unschedulable job",
        "swarm wait NEVER --timeout 1s",
        &output,
        &redactions,
    ));
    insta::assert_snapshot!("with_a_node", all);
}
