//! Tests of `--reuse`, of seeds, and of what `swarm retry --failed` keeps.

use std::fs;

use crate::support::{TestDir, TestNode, eventually, machine_has_sandbox};

/// Each task of `convert` prints a new random number, which shows whether it ran.
const PIPELINE: &str = r#"
name = "films"
[task.convert]
command = ["sh", "-c", "cat /in/film /in/ref > out; cat /proc/sys/kernel/random/uuid"]
each = { files = "films/*" }
inputs.film = { item = true }
inputs.ref = { file = "ref" }
outputs = ["out"]
[task.measure]
command = ["sh", "-c", "cat /in/converted/* | cksum"]
each = { files = "films/*" }
needs = [{ task = "convert", same = ["item"] }]
inputs.converted = { from = "convert", path = "out", as = "film" }
[task.report]
command = ["sh", "-c", "cat /in/sums/*"]
inputs.sums = { from = "measure", path = "stdout", as = "{{ index }}" }
"#;

#[test]
fn only_affected_tasks_run_from_any_node_and_outlive_the_earlier_job() {
    let (first, second) = (TestDir::closed(), TestDir::closed());
    if !machine_has_sandbox() {
        return;
    }
    let _first_node = TestNode::start(&first);
    let invitation = first.succeed(&["invite", "-o", "id"]).stdout;
    let _second_node = TestNode::start_with(&second, &["--bootstrap", invitation.trim()]);
    for dir in [&first, &second] {
        fs::create_dir(dir.path("films")).unwrap();
        for name in ["a", "b", "c"] {
            dir.write(&format!("films/{name}"), &name.repeat(300_000));
        }
        dir.write("ref", "reference");
        dir.write("job.toml", PIPELINE);
    }
    let earlier = first.succeed(&["submit", "job.toml", "--wait"]).stdout;
    let numbers = output_of(&first, "convert");
    eventually("the second node lists the finished job", || {
        second.succeed(&["ls"]).stdout.contains("done")
    });

    second.write("films/b", "changed");
    let expected = "convert: 2 of 3 reused; 1 changed (films/b)\n\
                    measure: 2 of 3 reused; 1 changed (films/b)\n\
                    report: runs again: it needs measure[1]\n";
    let planned = second.succeed(&["plan", "job.toml", "--reuse"]);
    assert!(planned.stdout.ends_with(expected), "{planned:?}");
    let submitted = second.succeed(&["submit", "job.toml", "--reuse", "--wait"]);
    assert!(submitted.stderr.contains(expected), "{submitted:?}");
    let is_reused = numbers
        .iter()
        .zip(output_of(&second, "convert"))
        .map(|(old, new)| *old == new);
    assert!(is_reused.eq([true, false, true]));
    let report = output_of(&second, "report");

    first.succeed(&["rm", earlier.trim(), "--force"]);
    let submitted = second.succeed(&["submit", "job.toml", "--reuse", "--wait"]);
    assert!(
        submitted.stderr.contains("report: 1 of 1 reused"),
        "{submitted:?}"
    );
    assert_eq!(output_of(&second, "report"), report);
    second.succeed(&["get", "@last/convert[0]", "--to", "got"]);

    second.succeed(&["submit", "job.toml", "--name", "fresh", "--wait"]);
    assert_eq!(output_of(&second, "report"), report);

    second.write("ref", "another reference");
    let planned = second.succeed(&["plan", "job.toml", "--reuse"]);
    assert!(
        planned
            .stdout
            .contains("3 to run again (input `ref` differs from films-"),
        "{planned:?}"
    );
}

#[test]
fn tasks_see_only_the_context_variables_that_they_name() {
    let dir = TestDir::closed();
    if !machine_has_sandbox() {
        return;
    }
    let _node = TestNode::start(&dir);
    dir.write("script", "echo $SWARM_JOB");
    dir.write(
        "job.toml",
        r#"
        name = "context"
        reuse = true
        [task.unnamed]
        command = ["sh", "-c", "env | grep -c -e _JOB= -e _INDEX= -e _SEED || true"]
        each = { items = ["a"] }
        [task.named]
        command = ["sh", "/in/script"]
        inputs.script = { file = "script" }
        "#,
    );
    dir.succeed(&["submit", "job.toml", "--wait"]);
    assert_eq!(output_of(&dir, "unnamed"), ["0"]);
    let again = dir.succeed(&["submit", "job.toml", "--wait"]);
    assert!(again.stderr.contains("unnamed: 1 of 1 reused"), "{again:?}");
    assert!(
        again
            .stderr
            .contains("named: runs again: it names SWARM_JOB"),
        "{again:?}"
    );
    assert_eq!(output_of(&dir, "named")[0].len(), 64);
}

#[test]
fn tasks_with_side_effects_must_opt_in() {
    let dir = TestDir::closed();
    if !machine_has_sandbox() {
        return;
    }
    let _node = TestNode::start_with(&dir, &["--allow-network"]);
    let task = "command = ['true']\nnetwork = true";
    dir.write(
        "job.toml",
        &format!("name = 'net'\n[task.send]\n{task}\n[task.download]\n{task}\nreuse = true"),
    );
    dir.succeed(&["submit", "job.toml", "--wait"]);
    let again = dir.succeed(&["submit", "job.toml", "--reuse", "--wait"]);
    assert!(
        again
            .stderr
            .contains("send: runs again: it may have side effects"),
        "{again:?}"
    );
    assert!(
        again.stderr.contains("download: 1 of 1 reused"),
        "{again:?}"
    );
}

#[test]
fn seed_repeats_the_random_numbers_of_a_run() {
    let dir = TestDir::closed();
    if !machine_has_sandbox() {
        return;
    }
    let _node = TestNode::start(&dir);
    let run = |seed: &str| {
        dir.write("job.toml", &format!("name = 'dice'\n{seed}\n[task.t]\ncommand = ['sh', '-c', 'echo $SWARM_SEED']\narray = '0..2'"));
        dir.succeed(&["submit", "job.toml", "--wait"]);
        output_of(&dir, "t")
    };
    let unseeded = run("");
    let shown = dir.succeed(&["show", "@last", "-o", "json"]).json();
    assert_ne!(run(""), unseeded);
    assert_eq!(run(&format!("seed = {}", shown["seed"])), unseeded);
    let seeded = run("seed = 42");
    assert_ne!(seeded[0], seeded[1]);
    assert_eq!(run("seed = 42"), seeded);
    assert_ne!(run("seed = 43"), seeded);
}

#[test]
fn retry_names_the_changes_that_its_kept_results_predate() {
    let dir = TestDir::closed();
    if !machine_has_sandbox() {
        return;
    }
    let _node = TestNode::start(&dir);
    dir.write("table", "old");
    dir.write(
        "job.toml",
        r#"
        name = "scale"
        params.factor = { type = "int", default = 1 }
        [task.t]
        command = ["sh", "-c", "cat /in/table; echo; test {{ item }} -lt {{ params.factor }}"]
        array = "0..2"
        inputs.table = { file = "table" }
        "#,
    );
    assert_eq!(
        dir.swarm(&["submit", "job.toml", "--wait"]).finish().code,
        3
    );
    dir.write("table", "new");
    let retried = dir.succeed(&[
        "retry", "@last", "--failed", "job.toml", "--set", "factor=2", "--wait",
    ]);
    let warning =
        "keeping 1 result of `t` from before the change of parameter `factor`, input `table`";
    assert!(retried.stderr.contains(warning), "{retried:?}");
    assert_eq!(output_of(&dir, "t"), ["old", "new"]);

    // The kept result must not pass for one of the new settings.
    dir.succeed(&[
        "submit", "job.toml", "--set", "factor=2", "--reuse", "--wait",
    ]);
    assert_eq!(output_of(&dir, "t"), ["new", "new"]);
}

#[test]
fn retry_accepts_any_number_of_scattered_changes() {
    const LINES: usize = 36_000;
    let dir = TestDir::new();
    let _node = TestNode::start(&dir);
    fs::write(
        dir.path("empty.wasm"),
        wat::parse_str(r#"(module (memory (export "memory") 1) (func (export "_start")))"#)
            .unwrap(),
    )
    .unwrap();
    dir.write(
        "job.toml",
        "name = 'lines'\n[task.t]\nwasm = 'empty.wasm'\neach = { lines = 'lines' }",
    );
    let write_lines = |suffix: &str| {
        let line = |number: usize| format!("{number}{}\n", suffix.repeat(number % 2));
        dir.write("lines", &String::from_iter((0..LINES).map(line)));
    };
    write_lines("");
    dir.succeed(&["submit", "job.toml"]);
    wait_for_large_job(&dir);
    write_lines("x");
    let retried = dir.succeed(&["retry", "@last", "--failed", "job.toml", "-o", "json"]);
    assert_eq!(retried.json()["reused_tasks"], LINES / 2);
    wait_for_large_job(&dir);
}

/// Waits until the last job has succeeded. The deadline applies to its progress, because a busy
/// machine may take several times as long for all of it.
fn wait_for_large_job(dir: &TestDir) {
    let show = || dir.succeed(&["show", "@last", "-o", "json"]).json();
    let mut job = show();
    while job["state"] != "done" {
        let previous = job.clone();
        eventually("the job makes progress", || {
            job = show();
            job["state"] == "done" || job["done"] != previous["done"]
        });
    }
}

/// The lines that a stage of the last job has printed, in task order.
fn output_of(dir: &TestDir, stage: &str) -> Vec<String> {
    let logs = dir.succeed(&["logs", &format!("@last/{stage}")]);
    logs.stdout.lines().map(str::to_owned).collect()
}

#[test]
fn result_of_a_job_without_reuse_is_not_reused_for_another_seed() {
    let dir = TestDir::closed();
    let _node = TestNode::start(&dir);
    if !dir.has_command_sandbox() {
        return;
    }
    // `env` reads `SWARM_SEED`, although the stage does not name it.
    for (new_seed, is_reused) in [(1, true), (2, false)] {
        let write_job = |seed| {
            dir.write(
                "job.toml",
                &format!("name = 'j{new_seed}'\nseed = {seed}\n[task.t]\ncommand = ['env']"),
            );
        };
        write_job(1);
        dir.succeed(&["submit", "job.toml", "--wait"]);
        write_job(new_seed);
        let again = dir.succeed(&["submit", "job.toml", "--wait", "--reuse"]);
        assert_eq!(
            again.stderr.contains("t: 1 of 1 reused"),
            is_reused,
            "{again:?}"
        );
    }
}
