//! Tests that common workflows either produce correct, complete results or fail with an error.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use crate::support::{CommandOutput, DEADLINE, TestDir, TestNode, eventually};

/// Exit code of a job that no node can run.
const NEVER_RUNNABLE: i32 = 9;

#[test]
fn retry_runs_tasks_added_to_an_array() {
    let Some((dir, _node)) = start_command_node(&[]) else {
        return;
    };
    let square = "echo $(({{ item }} * {{ item }}))";
    let fails_once = format!("test {{{{ item }}}} != 1 && {square}");
    for first_script in [square, &fails_once] {
        let printed = output_after_retry(
            &dir,
            [(first_script, "array = '0..3'"), (square, "array = '0..6'")],
        );
        assert_eq!(printed, ["0", "1", "4", "9", "16", "25"], "{first_script}");
    }
    let shifted = output_after_retry(
        &dir,
        [(square, "array = '0..3'"), (square, "array = '2..5'")],
    );
    assert_eq!(shifted, ["4", "9", "16"]);
}

#[test]
fn duplicate_items_do_not_share_a_result() {
    let Some((dir, _node)) = start_command_node(&[]) else {
        return;
    };
    let script = "echo {{ item }}$SWARM_SEED_HEX";
    let lists = [
        "each.items = ['a', 'b', 'a']",
        "each.items = ['b', 'a', 'a', 'a', 'b']",
    ];
    let printed = output_after_retry(&dir, lists.map(|list| (script, list)));
    assert_eq!(
        printed.iter().map(|line| &line[..1]).collect::<String>(),
        "baaab"
    );
    assert_eq!(BTreeSet::from_iter(&printed).len(), 5, "{printed:?}");
}

#[test]
fn retry_reruns_task_that_uses_its_index_when_the_index_changes() {
    let Some((dir, _node)) = start_command_node(&[]) else {
        return;
    };
    let lists = ["each.items = ['b']", "each.items = ['a', 'b']"];
    assert_eq!(
        output_after_retry(
            &dir,
            lists.map(|list| ("echo $SWARM_ITEM$SWARM_INDEX", list))
        ),
        ["a0", "b1"]
    );
}

#[test]
fn command_exists_condition_is_enforced() {
    let Some((dir, _node)) = start_command_node(&[]) else {
        return;
    };
    let submit = |program: &str| {
        dir.write(
            "job.toml",
            &job_file(
                "echo ran",
                &format!("where.require = ['command.{program} exists']"),
            ),
        );
        dir.swarm(&["submit", "job.toml", "--follow"]).finish()
    };
    assert_eq!(submit("sort").code, 0);
    assert_fails(
        &submit("no-such-program"),
        NEVER_RUNNABLE,
        "lacks `no-such-program`",
    );
}

#[test]
fn shell_pipeline_is_rejected_if_a_program_is_missing() {
    let Some((dir, _node)) = start_command_node(&[]) else {
        return;
    };
    let ran = dir
        .swarm(&["run", "echo {} | missing-filter | wc -l", ":::", "a", "b"])
        .finish();
    assert_fails(&ran, NEVER_RUNNABLE, "lacks `missing-filter`");
    assert_eq!(ran.stdout, "");
    let ran = dir
        .swarm(&["run", "--on-all", "echo $(missing-source)"])
        .finish();
    assert_fails(&ran, NEVER_RUNNABLE, "lacks `missing-source`");
}

#[test]
fn shell_pipeline_is_placed_on_the_node_with_its_programs() {
    let Some((dir_a, _anna)) = start_command_node(&[]) else {
        return;
    };
    // The second node runs in its own mount namespace, with an extra program in `/usr/local/bin`.
    let dir_b = TestDir::closed();
    fs::create_dir(dir_b.path("bin")).unwrap();
    dir_b.write("bin/split-words", "#!/bin/sh\necho \"$1\" | tr - '\\n'\n");
    fs::set_permissions(
        dir_b.path("bin/split-words"),
        fs::Permissions::from_mode(0o755),
    )
    .unwrap();
    let with_program = |args: &[&str]| {
        let mut command = Command::new("unshare");
        command
            .args([
                "--mount",
                "sh",
                "-c",
                r#"mount --bind bin /usr/local/bin && exec "$@""#,
                "sh",
            ])
            .args(args);
        dir_b.run(command)
    };
    if with_program(&["true"]).finish().code != 0 {
        return swarm_test_support::skip_missing_prerequisite(
            "this user cannot create a mount namespace",
        );
    }
    let invitation = dir_a.swarm(&["invite", "-o", "id"]).finish().stdout;
    let start = [
        "start",
        "--listen",
        "/ip4/127.0.0.1/tcp/0",
        "--slots",
        "1",
        "--bootstrap",
        invitation.trim(),
    ];
    let _ben = TestNode::wait_until_ready(
        with_program(&[&[env!("CARGO_BIN_EXE_swarm")], &start[..]].concat()),
        &dir_b,
    );
    eventually("both nodes offer commands", || {
        dir_a
            .swarm(&["nodes", "-o", "json"])
            .finish()
            .stdout
            .matches("command.any")
            .count()
            == 2
    });
    let ran = dir_a
        .swarm(&[&["run", "split-words {} | wc -l", ":::"][..], &["a-b-c"; 8]].concat())
        .finish();
    assert_eq!(
        (ran.code, ran.stdout.as_str()),
        (0, "3\n".repeat(8).as_str()),
        "{ran:?}"
    );
}

#[test]
fn long_output_is_not_truncated() {
    let Some((dir, _node)) = start_command_node(&[]) else {
        return;
    };
    let numbers: String = (1..=400_000).map(|number| format!("{number}\n")).collect();
    let ran = dir
        .swarm(&["run", "--once", "seq 400000; seq 400000 >&2"])
        .finish();
    assert_eq!(ran.code, 0, "{:?}", ran.stderr.lines().last());
    assert!(ran.stdout == numbers && ran.stderr.contains(&numbers));
}

#[test]
fn no_output_file_is_dropped() {
    let Some((dir, _node)) = start_command_node(&[]) else {
        return;
    };
    let line = "for n in $(seq 1050); do : > piece$n; done; touch same SAME";
    let ran = dir.swarm(&["run", "--once", line]).finish();
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!((1..=1050).all(|number| dir.path(&format!("piece{number}")).exists()));
    assert!(dir.path("same").exists() && dir.path("SAME").exists());
}

#[test]
fn short_job_overtakes_tasks_waiting_for_a_gpu() {
    let Some((dir, _node)) = start_command_node(&["--resource", "gpu=1"]) else {
        return;
    };
    dir.write(
        "train.toml",
        &job_file(
            "echo started; sleep 1000",
            "array = '0..6'\nresources.gpu = 1",
        ),
    );
    let training = dir
        .swarm(&["submit", "train.toml", "-o", "id"])
        .finish()
        .stdout;
    let log = dir.swarm(&["logs", training.trim(), "--follow"]);
    assert_eq!(
        log.stdout.as_ref().unwrap().recv_timeout(DEADLINE).unwrap(),
        "started\n"
    );
    assert_eq!(
        dir.swarm(&["run", "--once", "echo", "passed"])
            .finish()
            .stdout,
        "passed\n"
    );
    let explanation = dir
        .swarm(&["explain", training.trim(), "-o", "json"])
        .finish()
        .stdout;
    assert!(explanation.contains("\"busy\""), "{explanation}");
    assert_eq!(dir.swarm(&["cancel", training.trim()]).finish().code, 0);
}

/// Starts a two-slot node that runs native commands. Skips the test and returns `None` if no
/// sandbox is available.
fn start_command_node(flags: &[&str]) -> Option<(TestDir, TestNode)> {
    let dir = TestDir::closed();
    let node = TestNode::start_with(&dir, &[&["--slots", "2"], flags].concat());
    if !dir.has_command_sandbox() {
        return None;
    }
    Some((dir, node))
}

fn job_file(script: &str, keys: &str) -> String {
    format!("name = 'job'\n[task.main]\ncommand = ['sh', '-c', '{script}']\n{keys}\n")
}

/// Runs the first version of a job (a script and its fan-out keys), retries it with the second
/// version, and returns the retry's output lines.
fn output_after_retry(dir: &TestDir, versions: [(&str, &str); 2]) -> Vec<String> {
    let [first, second] = versions.map(|(script, elements)| job_file(script, elements));
    dir.write("job.toml", &first);
    let old = dir
        .swarm(&["submit", "job.toml", "--wait", "-o", "id"])
        .finish()
        .stdout;
    dir.write("job.toml", &second);
    let retried = dir
        .swarm(&[
            "retry",
            old.trim(),
            "--failed",
            "job.toml",
            "--wait",
            "-o",
            "id",
        ])
        .finish();
    assert_eq!(retried.code, 0, "{retried:?}");
    dir.swarm(&["logs", retried.stdout.trim()])
        .finish()
        .stdout
        .lines()
        .map(str::to_owned)
        .collect()
}

#[track_caller]
fn assert_fails(finished: &CommandOutput, code: i32, message: &str) {
    // Show only the final error, since the output before it may be a mebibyte long.
    let error = finished
        .stderr
        .rfind("error")
        .map_or("", |start| &finished.stderr[start..]);
    assert!(
        finished.code == code && finished.stderr.contains(message),
        "exit code {}: {error}",
        finished.code
    );
}
