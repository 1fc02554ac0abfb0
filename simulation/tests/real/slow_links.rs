//! Tests that throttled links only slow down file transfers and cause no failures. Needs network
//! namespaces, `tc` and permission to mount a tmpfs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use swarm_api::view::StateChangeEventView;
use swarm_simulation::cluster::{
    DEADLINE, LocalCluster, NodeProcess, TestClusterError, find_swarm, wait_until,
};
use swarm_test_support::TmpfsMount;

/// The bandwidth of each node's link, in Mbit/s. Jobs are submitted at the first node.
const MEGABITS: [u32; 3] = [20, 20, 4];
/// Enough simultaneous transfers to queue several seconds of data on the slow link, if nothing
/// limits them.
const JOBS: usize = 6;
const FILES_PER_JOB: usize = 5;
const FILE_BYTES: usize = 2_000_000;
/// How many bytes the slow node must receive during the test: about a minute of its bandwidth.
const RECEIVED_BYTES: u64 = 25_000_000;
/// Several times the expected transfer time, because the machine may be compiling at the same time.
const BUSY_DEADLINE: Duration = Duration::from_secs(300);
/// The size of each node's disk: several times all inputs and outputs.
const DISK_SIZE: &str = "1g";
/// Includes the lines about expired leases, failed attempts and the state of peers.
const LOG_FILTER: &str = "warn,libp2p_kad=error,swarm_daemon::core::activity_log=info";
const JOB_FILE: &str = r#"name = "films"
[task.convert]
command = ["sh", "-c", "sleep 2; head -c 1000000 /dev/urandom > out"]
each = { files = "*.mov" }
inputs.film = { item = true }
"#;

#[test]
fn saturated_slow_link_is_not_mistaken_for_node_failure() {
    let program = find_swarm(None).unwrap();
    let mut cluster = match LocalCluster::throttled(&program, &MEGABITS, 1) {
        Err(TestClusterError::NetworkSetup { stderr, .. }) => {
            return swarm_test_support::skip_missing_prerequisite(format!(
                "no throttled links: {stderr}"
            ));
        }
        created => created.unwrap(),
    };
    // Keep the nodes' data in memory. A node sends no heartbeats while it waits for a disk sync,
    // so its peers would rightly give up on it if other tests kept a shared disk busy.
    let mut disks = Vec::new();
    for _ in MEGABITS {
        let node = cluster.add();
        node.set_env("SWARM_ALLOW_COMMANDS", "any");
        node.set_env("SWARM_LOG", LOG_FILTER);
        let Some(disk) = TmpfsMount::new(&node.dir(), DISK_SIZE) else {
            return;
        };
        disks.push(disk);
    }
    cluster.start_all().unwrap();
    cluster.wait_members(MEGABITS.len(), DEADLINE).unwrap();
    let files = tempfile::tempdir().unwrap();

    // A submission returns only when the slow node has all its files, which takes minutes.
    let submit = |number: usize| {
        let job_file = write_job(&files.path().join(number.to_string()));
        let mut command = Command::new(&program);
        command
            .arg("--node")
            .arg(cluster.node(0).dir())
            .arg("submit")
            .arg(job_file);
        command
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap()
    };
    let submissions: Vec<_> = (0..JOBS).map(submit).collect();
    let slow_link_was_busy = || {
        let has_enough = cluster.node(2).status()?.transfers.received_bytes >= RECEIVED_BYTES;
        Ok((has_enough
            && events_of(cluster.node(0))
                .iter()
                .any(|event| reports(event, "tasks_done")))
        .then_some(()))
    };
    let waited = wait_until(
        "task results and a minute of transfers on the slow link",
        BUSY_DEADLINE,
        slow_link_was_busy,
    );
    for mut submission in submissions {
        submission.kill().unwrap();
        submission.wait().unwrap();
    }
    waited.unwrap();

    for node in cluster.nodes() {
        let failures = failures_seen_by(node);
        assert!(
            failures.is_empty(),
            "node {} saw failures:\n{}\n\n{}",
            node.number(),
            failures.join("\n"),
            logs_of(&cluster)
        );
    }
    assert_eq!(cluster.panics(), 0);
}

/// Returns the events and log lines in which `node` reports a failed peer or attempt.
///
/// An attempt may end as `unreachable`, which uses no retry, if its grant is delayed on the way to
/// the worker (decision 0134). Only the log has the status of an attempt.
fn failures_seen_by(node: &NodeProcess) -> Vec<String> {
    let events = events_of(node);
    assert!(
        events.iter().any(|event| reports(event, "node_alive")),
        "{events:?}"
    );
    let log = node.stderr();
    let (excused, charged): (Vec<_>, Vec<_>) = log
        .lines()
        .filter(|line| line.contains("attempt failed"))
        .partition(|line| line.contains(r#"status="unreachable""#));
    let is_failure = |event: &&StateChangeEventView| {
        ["node_suspect", "node_down", "gap"].contains(&event.kind.as_str())
            || (reports(event, "attempts_failed") && excused.is_empty())
    };
    events
        .iter()
        .filter(is_failure)
        .map(|event| serde_json::to_string(event).unwrap())
        .chain(charged.into_iter().map(str::to_owned))
        .collect()
}

fn events_of(node: &NodeProcess) -> Vec<StateChangeEventView> {
    let stdout = node
        .cli(&["events", "--since", "0", "-o", "jsonl"])
        .unwrap()
        .ensure_success()
        .unwrap()
        .stdout;
    serde_json::Deserializer::from_slice(&stdout)
        .into_iter()
        .map(Result::unwrap)
        .collect()
}

/// Whether `change` is the event's kind, or one of the task state changes in it.
fn reports(event: &StateChangeEventView, change: &str) -> bool {
    let mut task_changes = event.tasks.iter().flat_map(|range| &range.change);
    event.kind == change || task_changes.any(|it| it == change)
}

fn logs_of(cluster: &LocalCluster) -> String {
    let log_of = |node: &NodeProcess| {
        format!(
            "log of node {} ({}):\n{}\n",
            node.number(),
            node.id(),
            node.stderr()
        )
    };
    cluster.nodes().iter().map(log_of).collect()
}

/// Writes a job file and its random input files into a new directory.
fn write_job(directory: &Path) -> PathBuf {
    fs::create_dir(directory).unwrap();
    for number in 0..FILES_PER_JOB {
        let mut bytes = vec![0; FILE_BYTES];
        fastrand::fill(&mut bytes);
        fs::write(directory.join(format!("{number}.mov")), bytes).unwrap();
    }
    let job_file = directory.join("job.toml");
    fs::write(&job_file, JOB_FILE).unwrap();
    job_file
}
