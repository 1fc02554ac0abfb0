//! Tests where the data of jobs is stored, and how its space comes back.

use std::fs;
use std::io::Read;
use std::process::Command;

use serde_json::Value;

use crate::support::{CommandOutput, TestDir, TestNode, eventually};

/// The size of an input or result that is too large to be stored with its job.
const LARGE_BYTES: u64 = 3 << 20;

/// A closed swarm whose nodes are named `node-0`, `node-1` and so on.
struct TestSwarm {
    /// Before `dirs`, so that the nodes stop first.
    nodes: Vec<TestNode>,
    dirs: Vec<TestDir>,
}

#[test]
fn removed_and_pruned_jobs_leave_every_node() {
    let mut swarm = TestSwarm::start(&[&["--disk", "100MiB"][..]; 3]);
    let dir = &swarm.dirs[0];
    let input = write_large_file(dir, "input.bin");
    let job = |name: &str, module: &str| {
        format!("name = \"{name}\"\n[task.main]\nwasm = \"{module}.wasm\"\n")
    };
    let large = job("large", "sleeper") + "inputs.x = { file = \"input.bin\" }\n";
    succeed(dir.swarm(&["submit", "-"]).stdin(&large).finish());

    let nodes = json(dir, &["df"]);
    let holds_input = |node: &&Value| node["input_bytes"].as_u64() >= Some(LARGE_BYTES);
    let holders = nodes["items"]
        .as_array()
        .unwrap()
        .iter()
        .filter(holds_input);
    assert_eq!(
        holders.filter(|node| node["name"] != "node-0").count(),
        2,
        "{nodes}"
    );
    let size = json(dir, &["ls"])["items"][0]["size_bytes"].as_u64();
    assert!(size >= Some(2 * LARGE_BYTES), "{size:?}");
    assert!(
        run(dir, &["df", "--jobs", "-o", "id"])
            .stdout
            .starts_with("large-")
    );

    let refused = dir.swarm(&["rm", "large"]).finish();
    assert!(
        refused.code == 2 && refused.stderr.contains("--force"),
        "{refused:?}"
    );
    assert!(
        run(&swarm.dirs[1], &["rm", "--force", "large"])
            .stdout
            .starts_with("large-")
    );
    for dir in &swarm.dirs {
        assert_eq!(job_names(dir), [""; 0]);
        eventually("the input is deleted", || !has_blob(dir, &input));
    }

    let kept = format!("keep = \"7d\"\n{}", job("kept", "hello"));
    for text in [job("good", "hello"), job("bad", "seven"), kept] {
        dir.swarm(&["submit", "-", "--wait"]).stdin(&text).finish();
    }
    run(dir, &["prune", "--dry-run"]);
    run(dir, &["prune", "--older-than", "1h", "--yes"]);
    let unconfirmed = dir.swarm(&["prune"]).finish();
    assert!(
        unconfirmed.code == 2 && unconfirmed.stderr.contains("2 jobs"),
        "{unconfirmed:?}"
    );
    assert_eq!(job_names(dir), ["kept", "bad", "good"]);
    run(dir, &["prune", "--state", "failed", "--yes"]);
    assert_eq!(job_names(dir), ["kept", "good"]);

    drop(swarm.nodes.pop());
    let pruned = json(dir, &["prune", "--yes"]);
    assert_eq!(pruned["unconfirmed_nodes"][0], "node-2", "{pruned}");
    assert_eq!(job_names(dir), ["kept"]);
}

#[test]
fn lack_of_space_refuses_a_detached_job_and_warns_an_attached_one() {
    let tiny = &["--disk", "2MiB", "--slots", "0"][..];
    let swarm = TestSwarm::start(&[&["--disk", "100MiB"], tiny, tiny]);
    let dir = &swarm.dirs[0];
    eventually("all nodes have reported their space", || {
        let nodes = json(dir, &["df"]);
        nodes["items"]
            .as_array()
            .unwrap()
            .iter()
            .all(|node| node["disk"].is_object())
    });
    write_large_file(dir, "input.bin");
    let job = "name = \"large\"\n[task.main]\nwasm = \"hello.wasm\"\ninputs.x = { file = \"input.bin\" }\n";

    let refused = dir.swarm(&["submit", "-"]).stdin(job).finish();
    assert_eq!(
        (refused.code, refused.stdout.as_str()),
        (1, ""),
        "{refused:?}"
    );
    assert!(
        refused.stderr.contains("MiB") && refused.stderr.contains("swarm df"),
        "{refused:?}"
    );
    assert_eq!(job_names(dir), [""; 0]);

    let attached = run(
        dir,
        &["module", "run", "--include", "input.bin", "spin.wasm"],
    );
    assert!(
        attached.stderr.contains("keep this machine on"),
        "{attached:?}"
    );
}

#[test]
fn only_a_complete_delivery_lets_a_full_node_release_results() {
    let swarm = TestSwarm::start(&[&["--disk", "24MiB"]]);
    let dir = &swarm.dirs[0];
    if !dir.has_command_sandbox() {
        return;
    }
    write_large_file(dir, "input.bin");
    for name in ["partial", "fetched"] {
        let job = format!(
            "name = \"{name}\"\n[task.main]\nship = \"never\"\noutputs = [\"a\", \"b\"]\n\
             inputs.x = {{ file = \"input.bin\" }}\n\
             command = [\"sh\", \"-c\", \"head -c {LARGE_BYTES} /dev/urandom > a; seq 9999 | tee b\"]\n"
        );
        succeed(dir.swarm(&["submit", "-", "--wait"]).stdin(&job).finish());
    }
    run(dir, &["get", "partial", "partial", "--include", "b"]);
    run(dir, &["get", "fetched", "fetched"]);
    let data = |job| json(dir, &["show", job])["data"].clone();
    assert_eq!(
        [&data("partial")["delivered"], &data("fetched")["delivered"]],
        [false, true]
    );

    for round in 0..6 {
        write_large_file(dir, "input.bin");
        let name = format!("round-{round}");
        let command = "tr a b < input.bin > output.bin";
        let done = run(
            dir,
            &["run", "--once", "--ship", "never", "--name", &name, command],
        );
        assert!(!done.stderr.contains("warning"), "{done:?}");
    }

    for args in [
        ["get", "fetched"],
        ["logs", "fetched"],
        ["retry", "fetched"],
        ["attach", "round-0"],
    ] {
        let refused = dir.swarm(&args).finish();
        assert!(
            refused.code == 5 && refused.stderr.contains("released"),
            "{refused:?}"
        );
    }
    run(dir, &["get", "partial", "partial"]);
    assert_eq!(
        fs::metadata(dir.path("partial/main/a")).unwrap().len(),
        LARGE_BYTES
    );
}

#[test]
fn run_above_the_data_directory_does_not_list_earlier_sandboxes() {
    let swarm = TestSwarm::start(&[&[]]);
    let dir = &swarm.dirs[0];
    if !dir.has_command_sandbox() {
        return;
    }
    for _ in 0..2 {
        run(dir, &["run", "--once", "--ship", "never", "true"]);
    }
    // The sandbox of the second run is kept for more tasks.
    let nested = Command::new("find")
        .arg(dir.data_dir().join("scratch"))
        .args(["-mindepth", "2", "-name", "persistent-*"])
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&nested.stdout), "");
}

#[test]
fn stored_blobs_reach_retries_and_generations_without_passing_through_the_submitter() {
    let worker = &["--disk", "100MiB"][..];
    let swarm = TestSwarm::start(&[
        worker,
        worker,
        worker,
        &["--disk", "100MiB", "--slots", "0"],
    ]);
    let (dir, submitter) = (&swarm.dirs[0], &swarm.dirs[3]);
    if !dir.has_command_sandbox() {
        return;
    }
    let input = write_large_file(dir, "input.bin");
    run(dir, &["blob", "put", "input.bin"]);
    let task = |name: &str, script: &str| {
        format!("[task.{name}]\nship = \"never\"\ncommand = [\"sh\", \"-c\", \"{script}\"]\n")
    };
    let stored_input = format!("inputs.x = {{ blob = \"{input}\" }}\n");

    let spawn = task(
        "main",
        "wc -c < /in/x; [ {{ item }} = last ] || echo last > tasks.jsonl",
    );
    let dynamic =
        format!("name = \"grow\"\n{spawn}{stored_input}each.items = [\"first\"]\ndynamic = true\n");
    succeed(
        submitter
            .swarm(&["submit", "-", "--wait"])
            .stdin(&dynamic)
            .finish(),
    );
    assert_eq!(
        run(submitter, &["logs", "grow"]).stdout,
        format!("{LARGE_BYTES}\n").repeat(2)
    );
    assert!(!has_blob(submitter, &input));

    let (make, count) = (
        task("make", "tr a b < /in/x > y"),
        task("count", "cat /in/y/* | wc -c"),
    );
    let chain = format!(
        "name = \"chain\"\n{make}{stored_input}outputs = [\"y\"]\n\
         {count}inputs.y = {{ from = \"make\", path = \"y\" }}\n"
    );
    let original = succeed(
        submitter
            .swarm(&["submit", "-", "--wait"])
            .stdin(&chain)
            .finish(),
    );
    let original = original.stdout.trim();
    let retried = json(
        submitter,
        &["retry", &format!("{original}/count"), "--wait"],
    );
    assert_eq!(retried["reused_tasks"], 1);
    assert_eq!(
        run(submitter, &["logs", "@last/count"]).stdout,
        format!("{LARGE_BYTES}\n")
    );
    let received = &json(submitter, &["status"])["transfers"]["received_bytes"];
    assert!(received.as_u64() < Some(LARGE_BYTES), "{received}");

    run(submitter, &["rm", original, "grow"]);
    assert_eq!(job_names(submitter), ["chain"]);
    run(submitter, &["get", "@last/make", "reused"]);
    assert_eq!(
        fs::metadata(submitter.path("reused/make/y")).unwrap().len(),
        LARGE_BYTES
    );
}

impl TestSwarm {
    /// Starts a node for each list of flags, and waits until all know each other.
    fn start(flags: &[&[&str]]) -> Self {
        let dirs: Vec<TestDir> = flags.iter().map(|_| TestDir::closed()).collect();
        let mut nodes = Vec::new();
        for (number, (dir, flags)) in dirs.iter().zip(flags).enumerate() {
            let name = format!("node-{number}");
            let mut args = [&["--name", &name], *flags].concat();
            let invitation = (number > 0).then(|| run(&dirs[0], &["invite", "-o", "id"]).stdout);
            args.extend(invitation.iter().flat_map(|it| ["--bootstrap", it.trim()]));
            nodes.push(TestNode::start_with(dir, &args));
        }
        for dir in &dirs {
            eventually("all nodes are alive", || {
                json(dir, &["status"])["alive"] == dirs.len()
            });
        }
        Self { nodes, dirs }
    }
}

/// Writes [`LARGE_BYTES`] random bytes, and returns their hash as `blake3:HEX`.
fn write_large_file(dir: &TestDir, name: &str) -> String {
    let mut bytes = Vec::new();
    let random = fs::File::open("/dev/urandom").unwrap();
    random.take(LARGE_BYTES).read_to_end(&mut bytes).unwrap();
    fs::write(dir.path(name), &bytes).unwrap();
    format!("blake3:{}", blake3::hash(&bytes))
}

fn has_blob(dir: &TestDir, blob: &str) -> bool {
    run(dir, &["blob", "ls", "-o", "id"])
        .stdout
        .contains(blob.trim_start_matches("blake3:"))
}

/// The names of all jobs, newest first.
fn job_names(dir: &TestDir) -> Vec<String> {
    let ids = run(dir, &["ls", "-o", "id"]).stdout;
    let name = |id: &str| id.rsplit_once('-').unwrap().0.to_owned();
    ids.lines().map(name).collect()
}

fn json(dir: &TestDir, args: &[&str]) -> Value {
    run(dir, &[args, &["-o", "json"]].concat()).json()
}

#[track_caller]
fn run(dir: &TestDir, args: &[&str]) -> CommandOutput {
    succeed(dir.swarm(args).finish())
}

#[track_caller]
fn succeed(output: CommandOutput) -> CommandOutput {
    assert_eq!(output.code, 0, "{output:?}");
    output
}
