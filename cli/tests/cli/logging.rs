//! A node's default log, as text and as JSON.

use std::time::Instant;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::{DEADLINE, TestDir, TestNode};

/// One task succeeds; the other exits with code 7 in both of its attempts.
const JOB: &str = r#"
name = "mixed"
[task.bad]
wasm = "seven.wasm"
retry = 1
[task.good]
wasm = "hello.wasm"
"#;

/// Reads the node's log into `log` up to the next line that contains `message`.
fn wait_for(node: &TestNode, log: &mut Vec<String>, message: &str) {
    let deadline = Instant::now() + DEADLINE;
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let line = node
            .process
            .stderr
            .as_ref()
            .unwrap()
            .recv_timeout(remaining);
        let line = line.unwrap_or_else(|_| panic!("`{message}` is not logged after {log:#?}"));
        log.push(line.clone());
        if line.contains(message) {
            return;
        }
    }
}

/// Runs [`JOB`] on a new node, checks the order of its messages, and stops the node. Returns the
/// whole log.
fn log_of_job(flags: &[&str]) -> Vec<String> {
    let dir = TestDir::new();
    dir.write("job.toml", JOB);
    let node = TestNode::start_with(&dir, flags);
    let mut log = Vec::new();
    wait_for(&node, &mut log, "node started");
    let submitted = dir.swarm(&["submit", "job.toml", "--wait"]).finish();
    assert_eq!(submitted.code, 3, "{submitted:?}");
    for message in [
        "job submitted",
        "running tasks",
        "attempt failed",
        "retrying tasks",
        "attempt failed",
        "job finished",
    ] {
        wait_for(&node, &mut log, message);
    }
    node.signal(Signal::TERM);
    wait_for(&node, &mut log, "node stopping");
    log.extend(node.process.finish().stderr.lines().map(str::to_owned));
    log
}

#[test]
fn text_log_follows_a_job_with_a_retried_task() {
    let log = log_of_job(&[]);
    let failures: Vec<_> = log
        .iter()
        .filter(|line| line.contains("attempt failed"))
        .collect();
    assert_eq!(failures.len(), 2, "{log:#?}");
    for part in [
        "job{id=",
        "lease{id=",
        r#"stage="bad" task=0"#,
        r#"reason="exited 7" will_retry=true"#,
    ] {
        assert!(failures[0].contains(part), "{part}: {}", failures[0]);
    }
    let summary = r#"job finished name="mixed" state="failed" tasks=2 done=1 failed=1 cancelled=0 duration_ms="#;
    assert!(log.iter().any(|line| line.contains(summary)), "{log:#?}");
}

#[test]
fn json_log_follows_a_job_and_has_only_objects() {
    let log = log_of_job(&["--log-format", "json"]);
    let parse = |line: &String| {
        serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"))
    };
    let lines: Vec<Value> = log.iter().map(parse).collect();
    assert!(
        lines
            .iter()
            .all(|line| line["timestamp"].is_string() && line["message"].is_string()),
        "{log:#?}"
    );
    let with_message = |message: &str| {
        lines
            .iter()
            .filter(|line| line["message"] == message)
            .collect::<Vec<_>>()
    };

    let job = &with_message("job submitted")[0]["spans"]["job"]["id"];
    assert!(job.is_string());
    let failures = with_message("attempt failed");
    assert_eq!(failures.len(), 2, "{log:#?}");
    for (failure, will_retry) in failures.into_iter().zip([true, false]) {
        assert_eq!(&failure["spans"]["job"]["id"], job);
        assert!(failure["spans"]["lease"]["id"].is_string());
        let fields = ["stage", "task", "status", "reason", "will_retry"]
            .map(|name| &failure["fields"][name]);
        assert_eq!(
            json!(fields),
            json!(["bad", 0, "exited", "exited 7", will_retry])
        );
    }
    let finished = with_message("job finished")[0];
    let fields = ["state", "tasks", "done", "failed"].map(|name| &finished["fields"][name]);
    assert_eq!(json!(fields), json!(["failed", 2, 1, 1]));
}

#[test]
fn peer_is_logged_by_name_when_it_joins_and_leaves() {
    let first_dir = TestDir::new();
    let second_dir = TestDir::new();
    let first = TestNode::start(&first_dir);
    let second = TestNode::start_with(
        &second_dir,
        &["--name", "ben", "--bootstrap", &first.listen[0]],
    );
    let mut log = Vec::new();
    wait_for(&first, &mut log, r#"peer joined name="ben""#);
    second.stop_gracefully();
    wait_for(&first, &mut log, r#"peer leaving name="ben""#);
}
