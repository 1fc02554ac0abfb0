//! Tests what happens to a node's tasks and data when it drains.

use std::time::Instant;

use crate::support::{DEADLINE, TestDir, TestNode, eventually};

#[test]
fn node_prints_its_addresses_and_exits_on_sigterm_or_drain() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    assert_eq!(node.id.len(), 64);
    assert!(
        node.listen.iter().all(|address| address.contains("/p2p/")),
        "{:?}",
        node.listen
    );
    assert!(!node.listen.is_empty());
    node.signal(rustix::process::Signal::TERM);
    node.assert_clean_exit();
    assert_eq!(dir.swarm(&["status"]).finish().code, 6);

    let again = TestNode::start(&dir);
    assert_eq!(dir.swarm(&["drain"]).finish().code, 0);
    again.assert_clean_exit();
}

/// A remotely drained node finishes its running tasks and hands off the rest.
#[test]
fn draining_node_finishes_running_tasks_without_duplicates() {
    let dir_a = TestDir::new();
    let dir_b = TestDir::new();
    let first = TestNode::start(&dir_a);
    let args = [
        "start",
        "--listen",
        "/ip4/127.0.0.1/tcp/0",
        "--slots",
        "2",
        "--name",
        "ben",
        "--bootstrap",
    ];
    let second = TestNode::wait_until_ready(
        dir_b.swarm(&[&args[..], &[&first.listen[0]]].concat()),
        &dir_b,
    );
    eventually("two nodes are alive", || {
        dir_a.swarm(&["status", "-o", "json"]).finish().json()["alive"] == 2
    });
    let job = "name = \"spin\"\n[task.x]\nwasm = \"spin.wasm\"\narray = \"0..24\"\n";
    let id = dir_a
        .swarm(&["submit", "-"])
        .stdin(job)
        .finish()
        .stdout
        .trim()
        .to_owned();
    eventually("ben is running tasks", || {
        dir_b.swarm(&["status", "-o", "json"]).finish().json()["slots_busy"] != 0
    });
    let drained = dir_a.swarm(&["drain", "ben", "-o", "json"]).finish();
    assert_eq!(
        (drained.code, &drained.json()["name"]),
        (0, &"ben".into()),
        "{drained:?}"
    );
    let exited = second.process.finish();
    assert!(
        exited.code == 0 && exited.stderr.contains("leaving"),
        "{exited:?}"
    );
    assert!(!exited.stderr.contains("handoff timed out"), "{exited:?}");
    let waited = dir_a.swarm(&["wait", &id]).finish();
    assert_eq!(waited.code, 0, "{waited:?}");
    let shown = dir_a
        .swarm(&["show", &id, "--tasks", "-o", "json"])
        .finish()
        .json();
    let outcomes = shown["outcomes"].as_array().unwrap();
    assert!(
        outcomes.len() == 24 && outcomes.iter().all(|it| it["attempts"] == 1),
        "{shown}"
    );
}

#[test]
fn simultaneous_shutdown_does_not_deadlock_or_lose_jobs() {
    let dir_a = TestDir::new();
    let dir_b = TestDir::new();
    let first = TestNode::start(&dir_a);
    let second = TestNode::join(&dir_b, &first.listen[0]);
    eventually("two nodes are alive", || {
        dir_a.swarm(&["status", "-o", "json"]).finish().json()["alive"] == 2
    });
    let job = "name = \"files\"\n[task.make]\nwasm = \"file.wasm\"\noutputs = [\"made.txt\"]\n";
    let done = dir_a
        .swarm(&["submit", "--wait", "-o", "id", "-"])
        .stdin(job)
        .finish();
    let both = [first, second];
    both.iter()
        .for_each(|node| node.signal(rustix::process::Signal::TERM));
    let exited = both.map(|node| node.process.finish());
    assert!(
        exited
            .iter()
            .all(|it| it.code == 0 && !it.stderr.contains("handoff timed out")),
        "{exited:?}"
    );
    assert!(
        exited
            .iter()
            .any(|it| it.stderr.contains("no other node remains")),
        "{exited:?}"
    );

    let _first = TestNode::start(&dir_a);
    let shown = dir_a
        .swarm(&["show", done.stdout.trim(), "-o", "json"])
        .finish();
    assert_eq!(shown.json()["state"], "done", "{shown:?}");
}

#[test]
fn submitting_to_an_isolated_node_warns() {
    let dir_a = TestDir::new();
    let dir_b = TestDir::new();
    let other = TestNode::start(&dir_b);
    let _node = TestNode::join(&dir_a, &other.listen[0]);
    eventually("two nodes are alive", || {
        dir_a.swarm(&["status", "-o", "json"]).finish().json()["alive"] == 2
    });
    let submit = || {
        dir_a
            .swarm(&["submit", "-"])
            .stdin("name = \"hello\"\n[task.hello]\nwasm = \"hello.wasm\"\n")
            .finish()
    };
    assert!(!submit().stderr.contains("only on this machine"));
    // For some seconds after this, the peer is still listed as alive.
    other.signal(rustix::process::Signal::KILL);
    other.process.finish();
    let warned = submit();
    assert!(
        warned.code == 0 && warned.stderr.contains("only on this machine"),
        "{warned:?}"
    );
}

/// A draining node does not rely on a newly connected peer to keep the only copy of a task's
/// output, so the handoff of that output stays unconfirmed. The drain must complete anyway.
#[test]
fn drain_succeeds_despite_unconfirmed_handoff() {
    let dir_a = TestDir::new();
    let dir_b = TestDir::new();
    let first = TestNode::start_with(&dir_b, &["--name", "ben"]);
    let _second = TestNode::join(&dir_a, &first.listen[0]);
    eventually("two nodes are alive", || {
        dir_a.swarm(&["status", "-o", "json"]).finish().json()["alive"] == 2
    });
    let job = "name = \"files\"\n[task.make]\nwasm = \"file.wasm\"\noutputs = [\"made.txt\"]\n";
    assert_eq!(
        dir_a
            .swarm(&["submit", "--wait", "-"])
            .stdin(job)
            .finish()
            .code,
        0
    );
    let drained = dir_a.swarm(&["drain", "ben"]).finish();
    assert_eq!(drained.code, 0, "{drained:?}");
    first.assert_clean_exit();
}

#[test]
fn drain_hands_off_pinned_blobs_or_reports_them() {
    let dir_a = TestDir::new();
    let dir_b = TestDir::new();
    let first = TestNode::start_with(&dir_b, &["--name", "ben"]);
    let last = TestNode::join(&dir_a, &first.listen[0]);
    for dir in [&dir_a, &dir_b] {
        eventually("two nodes are alive", || {
            dir.swarm(&["status", "-o", "json"]).finish().json()["alive"] == 2
        });
    }
    let hashes: Vec<String> = ["weights", "words"]
        .iter()
        .map(|text| {
            dir_b.write("model", &text.repeat(100_000));
            let hash = dir_b
                .swarm(&["blob", "put", "model"])
                .finish()
                .stdout
                .trim()
                .to_owned();
            assert_eq!(dir_b.swarm(&["blob", "pin", &hash]).finish().code, 0);
            hash
        })
        .collect();
    let drained = dir_a.swarm(&["drain", "ben"]).finish();
    assert_eq!(drained.code, 0, "{drained:?}");
    first.assert_clean_exit();
    let stored = dir_a.swarm(&["blob", "ls", "-o", "json"]).finish().json();
    let pinned = stored["items"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|item| item["pinned"] == true);
    assert_eq!(pinned.count(), 2, "{stored}");
    assert_eq!(
        dir_a.swarm(&["blob", "get", &hashes[1]]).finish().stdout,
        "words".repeat(100_000)
    );

    let alone = dir_a.swarm(&["drain"]).finish();
    assert_eq!(alone.code, 7, "{alone:?}");
    assert!(
        hashes.iter().all(|hash| alone.stderr.contains(hash)),
        "{alone:?}"
    );
    last.assert_clean_exit();
}

/// A task that outlasts the drain timeout moves to another node without counting as a failed
/// attempt.
#[test]
fn drain_timeout_releases_unfinished_tasks() {
    let dir_a = TestDir::new();
    let dir_b = TestDir::new();
    let first = TestNode::start(&dir_a);
    let args = [
        "start",
        "--listen",
        "/ip4/127.0.0.1/tcp/0",
        "--slots",
        "2",
        "--name",
        "ben",
        "--bootstrap",
    ];
    let extra_args = ["--drain-timeout", "4s", "--label", "zone=b"];
    let second = TestNode::wait_until_ready(
        dir_b.swarm(&[&args[..], &[&first.listen[0]], &extra_args[..]].concat()),
        &dir_b,
    );
    eventually("two nodes are alive", || {
        dir_a.swarm(&["status", "-o", "json"]).finish().json()["alive"] == 2
    });
    let job = "name = \"endless\"\n[task.x]\nwasm = \"loop.wasm\"\ntimeout = \"10m\"\nretry = 0\n\
               where = { prefer = [\"label.zone = b\"] }\n";
    let id = dir_a
        .swarm(&["submit", "-"])
        .stdin(job)
        .finish()
        .stdout
        .trim()
        .to_owned();
    eventually("ben is running the task", || {
        dir_b.swarm(&["status", "-o", "json"]).finish().json()["slots_busy"] == 1
    });
    let signalled_at = Instant::now();
    second.signal(rustix::process::Signal::TERM);
    let exited = second.process.finish();
    assert_eq!(exited.code, 0, "{exited:?}");
    assert!(
        signalled_at.elapsed() < DEADLINE / 2,
        "the node should exit without waiting for the task"
    );
    eventually("the remaining node is running the task", || {
        dir_a.swarm(&["status", "-o", "json"]).finish().json()["slots_busy"] == 1
    });
    let shown = dir_a
        .swarm(&["show", &id, "--tasks", "-o", "json"])
        .finish()
        .json();
    assert_eq!(
        (&shown["state"], &shown["outcomes"][0]["attempts"]),
        (&"running".into(), &0.into()),
        "{shown}"
    );
    assert_eq!(dir_a.swarm(&["cancel", &id]).finish().code, 0);
}
