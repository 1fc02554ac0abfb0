//! Tests that job and node names resolve unambiguously, that commands time out, and that terminal
//! output is safe.

use crate::support::{TestDir, TestNode, eventually};

/// Submits a job that runs until it is cancelled, and returns its ID.
fn submit_endless_job(dir: &TestDir, name: &str) -> String {
    let job = format!("name = \"{name}\"\n[task.x]\nwasm = \"loop.wasm\"\ntimeout = \"10m\"\n");
    dir.swarm(&["submit", "-"])
        .stdin(&job)
        .finish()
        .stdout
        .trim()
        .to_owned()
}

fn job_state(dir: &TestDir, id: &str) -> String {
    dir.swarm(&["show", id, "-o", "json"]).finish().json()["state"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

#[test]
fn cancel_and_drain_require_an_exact_unambiguous_name() {
    let dir = TestDir::new();
    let node = TestNode::start_with(&dir, &["--name", "worker-3"]);
    let ids =
        ["train-10", "train-10", "sweep", "sweep-1"].map(|name| submit_endless_job(&dir, name));
    for line in [
        // Prefixes of an existing job name or ID must not match.
        ["cancel", "train-1"],
        ["cancel", &ids[0][..12]],
        // Ambiguous: two jobs have this name.
        ["cancel", "train-10"],
        ["drain", "3"],
        ["drain", &node.id[..5]],
        ["drain", "worker"],
    ] {
        let rejected = dir.swarm(&line).finish();
        assert_eq!(rejected.code, 5, "{line:?}: {rejected:?}");
    }
    assert_eq!(ids.each_ref().map(|id| job_state(&dir, id)), ["running"; 4]);
    assert_eq!(
        dir.swarm(&["show", "sweep", "-o", "id"])
            .finish()
            .stdout
            .trim(),
        ids[2]
    );
    assert_eq!(
        dir.swarm(&["show", "@last", "-o", "id"])
            .finish()
            .stdout
            .trim(),
        ids[3]
    );

    // The unknown job is reported, and the other jobs are still cancelled.
    let cancelled = dir
        .swarm(&["cancel", &ids[0], "sweep", "nope", "sweep-1"])
        .finish();
    assert_eq!(cancelled.code, 5, "{cancelled:?}");
    assert!(
        cancelled.stderr.contains("there is no job `nope`"),
        "{cancelled:?}"
    );
    eventually("all but one are cancelled", || {
        ids.each_ref().map(|id| job_state(&dir, id))
            == ["cancelled", "running", "cancelled", "cancelled"]
    });
    assert_eq!(
        dir.swarm(&["cancel", "train-10"]).finish().code,
        5,
        "the name is still ambiguous"
    );
    assert_eq!(
        dir.swarm(&["wait", "nope", &ids[0], "--timeout", "1s"])
            .finish()
            .code,
        3
    );
}

#[test]
fn blob_commands_continue_after_an_invalid_argument() {
    let dir = TestDir::new();
    let _node = TestNode::start(&dir);
    let put = dir
        .swarm(&["blob", "put", "hello.wasm", "nowhere.wasm", "echo.wasm"])
        .finish();
    assert_eq!((put.code, put.stdout.lines().count()), (1, 2), "{put:?}");
    let blobs: Vec<&str> = put.stdout.lines().collect();
    for command in ["pin", "unpin"] {
        let done = dir.swarm(&["blob", command, "nope", blobs[1]]).finish();
        assert!(
            done.code == 2 && done.stderr.contains("invalid blob hash `nope`"),
            "{done:?}"
        );
    }
    assert_eq!(
        dir.swarm(&["blob", "unpin", blobs[1]]).finish().code,
        5,
        "the blob should already be unpinned"
    );
    let stat = dir
        .swarm(&["blob", "stat", blobs[0], "nope", blobs[1], "-o", "json"])
        .finish();
    assert_eq!(
        (stat.code, stat.json()["items"].as_array().unwrap().len()),
        (2, 2),
        "{stat:?}"
    );
}

#[test]
fn last_job_alias_survives_restart() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    assert_eq!(dir.swarm(&["show", "@last"]).finish().code, 5);
    (0..4).for_each(|_| drop(submit_endless_job(&dir, "same")));
    let last = submit_endless_job(&dir, "same");
    node.signal(rustix::process::Signal::KILL);
    drop(node);
    let _node = TestNode::start(&dir);
    assert_eq!(
        dir.swarm(&["show", "@last", "-o", "id"])
            .finish()
            .stdout
            .trim(),
        last
    );
}

#[test]
fn commands_to_a_suspended_node_time_out_with_a_hint() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    let id = submit_endless_job(&dir, "endless");
    node.signal(rustix::process::Signal::STOP);
    let lines: [&[&str]; 6] = [
        &["ls"],
        &["cancel", &id],
        &["logs", &id, "--follow"],
        &["events", "--follow"],
        &["wait", &id],
        &["wait", &id, "--timeout", "200ms"],
    ];
    let running = lines.map(|line| (dir.swarm(line), line));
    for (running, line) in running {
        let finished = running.finish();
        assert_eq!(finished.code, 6, "{line:?}: {finished:?}");
        let expected = format!("the node at {} is not responding", dir.data_dir().display());
        assert!(
            finished.stderr.contains(&expected)
                && finished.stderr.contains("run `pkill -CONT swarm`"),
            "{line:?}: {finished:?}"
        );
    }
    let doctor = dir.swarm(&["doctor"]).finish();
    assert!(
        doctor.code == 1 && doctor.stdout.contains("it is suspended"),
        "{doctor:?}"
    );
    node.signal(rustix::process::Signal::CONT);
    assert_eq!(dir.swarm(&["cancel", &id]).finish().code, 0);
}

#[test]
fn terminal_output_keeps_full_ids_and_strips_guest_escapes() {
    let dir = TestDir::new();
    let node = TestNode::start_with(&dir, &["--name", "节点"]);
    let name = "n".repeat(63);
    let job = format!(
        "name = \"{name}\"\n[task.x]\nwasm = \"echo.wasm\"\nargs = [\"\\u001B[2J\\tcleared\\u0007\"]\n"
    );
    let done = dir.swarm(&["submit", "--wait", "-"]).stdin(&job).finish();
    assert_eq!(done.code, 0, "{done:?}");
    let nodes = dir.swarm_on_terminal(&["nodes"], 80);
    let address = node.listen[0].split("/p2p/").next().unwrap();
    assert!(
        nodes.contains(&node.id[..12]) && nodes.contains(address) && nodes.contains("节点"),
        "{nodes}"
    );
    let jobs = dir.swarm_on_terminal(&["ls"], 80);
    assert!(jobs.contains(done.stdout.trim()), "{jobs}");
    assert_eq!(
        dir.swarm_on_terminal(&["logs", "@last"], 80),
        "\u{fffd}[2J\tcleared\u{fffd}\n"
    );
    assert_eq!(
        dir.swarm_on_terminal(&["logs", "@last", "--raw"], 80),
        "\u{1b}[2J\tcleared\u{7}\n"
    );
    assert_eq!(
        dir.swarm(&["logs", "@last"]).finish().stdout,
        "\u{1b}[2J\tcleared\u{7}\n",
        "piped output must be unmodified"
    );
}
