//! Tests that a native command's attempt survives when its node is temporarily unreachable (a gap),
//! or when it is much slower than the other tasks.
//!
//! The long gaps take three minutes, so they run only with `--ignored --test-threads 7`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant, SystemTime};

use rustix::process::{Pid, Signal, kill_process};
use swarm_protocol::JobState;
use swarm_simulation::cluster::{DEADLINE, LocalCluster, NodeProcess, find_swarm, wait_until};

const NAMES: [&str; 3] = ["desk", "server", "laptop"];
const DESK: usize = 0;
const LAPTOP: usize = 2;
/// The number of single-task jobs: enough that the node that becomes unreachable (the "laptop")
/// schedules some of them itself, but not all.
const JOBS: usize = 8;
const SLOTS: usize = JOBS + 1;

/// Distinct `sleep` durations, by which the test finds the processes of each task. An attempt
/// succeeds when the test kills its `sleep`.
const SURVIVING_SLEEPS: [u32; JOBS] = [3601, 3602, 3603, 3604, 3605, 3606, 3607, 3608];
const SUPERSEDED_SLEEP: u32 = 3700;
const BLOCKER_SLEEPS: [u32; 2] = [3801, 3802];

#[derive(Clone, Copy, PartialEq, Eq)]
enum NodeOutageKind {
    /// The node's process gets SIGSTOP, while its tasks keep running.
    Stopped,
    /// All packets to and from the node are dropped.
    Partitioned,
}

#[test]
fn tasks_survive_5_second_sigstop() {
    assert_attempts_survive(NodeOutageKind::Stopped, Duration::from_secs(5));
}

#[test]
#[ignore = "a long gap"]
fn tasks_survive_25_second_sigstop() {
    assert_attempts_survive(NodeOutageKind::Stopped, Duration::from_secs(25));
}

#[test]
#[ignore = "a long gap"]
fn tasks_survive_150_second_sigstop() {
    assert_attempts_survive(NodeOutageKind::Stopped, Duration::from_secs(150));
}

#[test]
#[ignore = "a long gap"]
fn tasks_survive_5_second_partition() {
    assert_attempts_survive(NodeOutageKind::Partitioned, Duration::from_secs(5));
}

#[test]
#[ignore = "a long gap"]
fn tasks_survive_25_second_partition() {
    assert_attempts_survive(NodeOutageKind::Partitioned, Duration::from_secs(25));
}

#[test]
#[ignore = "a long gap"]
fn tasks_survive_150_second_partition() {
    assert_attempts_survive(NodeOutageKind::Partitioned, Duration::from_secs(150));
}

/// Like `ffmpeg`, the command fails if its output already exists, so a speculative second attempt
/// would fail.
#[test]
fn slow_command_with_shared_directory_starts_only_once() {
    let shared = tempfile::tempdir().unwrap();
    fs::set_permissions(shared.path(), fs::Permissions::from_mode(0o777)).unwrap();
    let path = shared.path().display();
    let mut cluster = LocalCluster::empty(&find_swarm(None).unwrap(), 1).unwrap();
    for _ in 0..2 {
        let node = cluster.add();
        node.set_env("SWARM_ALLOW_COMMANDS", "any");
        node.set_env("SWARM_ALLOW_FOLDER", format!("{path}:rw"));
    }
    cluster.start_all().unwrap();
    cluster.wait_members(2, DEADLINE).unwrap();

    let script =
        format!("cd {path}; echo $0 >> starts; mkdir film-$0 || exit 1; [ $0 != 7 ] || sleep 12");
    let keys = format!(
        "command = ['sh', '-c', '{script}', '{{{{ index }}}}']\narray = '0..8'\nfolders = ['{path}']"
    );
    let job = submit(cluster.node(0), &keys);

    assert_succeeds(cluster.node(0), &job);
    let starts = fs::read_to_string(shared.path().join("starts")).unwrap();
    assert_eq!(starts.lines().count(), 8, "{starts}");
}

fn assert_attempts_survive(gap: NodeOutageKind, length: Duration) {
    let cluster = start(gap);
    let desk = cluster.node(DESK);
    let laptop = cluster.node(LAPTOP);
    let (others, only_laptop) = cluster.nodes().split_at(LAPTOP);

    // Fill the slots of the other nodes first, so that every task starts on the laptop.
    for (seconds, name) in BLOCKER_SLEEPS.into_iter().zip(NAMES) {
        submit(
            desk,
            &format!(
                "{}\nresources.slots = {SLOTS}\nwhere.require = ['node = {name}']",
                sleep_task(seconds)
            ),
        );
    }
    let occupying = wait_for_attempts(others, &BLOCKER_SLEEPS);
    let surviving_jobs = SURVIVING_SLEEPS.map(|seconds| submit(desk, &sleep_task(seconds)));
    let superseded_job = submit(desk, &sleep_task(SUPERSEDED_SLEEP));
    let first_attempts = wait_for_attempts(only_laptop, &SURVIVING_SLEEPS);
    wait_for_attempts(only_laptop, &[SUPERSEDED_SLEEP]);
    finish_attempts(&occupying);

    let began = Instant::now();
    let began_unix = SystemTime::UNIX_EPOCH.elapsed().unwrap();
    match gap {
        NodeOutageKind::Stopped => laptop.pause().unwrap(),
        NodeOutageKind::Partitioned => cluster.partition(&[LAPTOP]).unwrap(),
    }
    wait_for_attempts(others, &SURVIVING_SLEEPS);
    finish_attempts(&wait_for_attempts(others, &[SUPERSEDED_SLEEP]));
    assert_succeeds(desk, &superseded_job);
    std::thread::sleep(length.saturating_sub(began.elapsed()));
    match gap {
        NodeOutageKind::Stopped => laptop.resume().unwrap(),
        NodeOutageKind::Partitioned => cluster.heal().unwrap(),
    }

    wait_until_stopped(only_laptop, &[SUPERSEDED_SLEEP]);
    assert_eq!(
        find_attempts(only_laptop, &SURVIVING_SLEEPS),
        first_attempts,
        "the laptop's attempts were stopped"
    );
    finish_attempts(&first_attempts);
    for node in cluster.nodes() {
        let delivered = surviving_jobs
            .iter()
            .filter(|job| winning_attempt_start(node, job) < began_unix)
            .count();
        assert_eq!(
            delivered,
            JOBS,
            "results of first attempts, according to node {}",
            node.number()
        );
        assert!(
            winning_attempt_start(node, &superseded_job) > began_unix,
            "according to node {}",
            node.number()
        );
    }
    wait_until_stopped(others, &SURVIVING_SLEEPS);
    assert_eq!(cluster.panics(), 0);
}

fn start(gap: NodeOutageKind) -> LocalCluster {
    let program = find_swarm(None).unwrap();
    let mut cluster = LocalCluster::empty(&program, SLOTS).unwrap();
    if gap == NodeOutageKind::Partitioned {
        cluster.isolate(NAMES.len()).unwrap();
    }
    for name in NAMES {
        let node = cluster.add();
        node.set_env("SWARM_NAME", name);
        node.set_env("SWARM_ALLOW_COMMANDS", "any");
    }
    cluster.start_all().unwrap();
    cluster.wait_members(3, DEADLINE).unwrap();
    cluster
}

/// Returns the job file keys of a task that prints its start time in Unix nanoseconds and then
/// sleeps. `retry.lost_max` is high because leases of healthy nodes also expire on an overloaded
/// machine.
fn sleep_task(seconds: u32) -> String {
    format!(
        "command = ['sh', '-c', 'date +%s%N; sleep {seconds}; true']\nresources.memory = '32MiB'\nretry.lost_max = 100"
    )
}

fn submit(node: &NodeProcess, task_keys: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("job.toml");
    fs::write(&file, format!("name = 'gaps'\n[task.only]\n{task_keys}\n")).unwrap();
    node.submit(&file).unwrap()
}

fn assert_succeeds(node: &NodeProcess, job: &str) {
    let poll = || Ok(Some(node.show(job)?).filter(|shown| shown.is_finished()));
    let shown = wait_until(
        &format!("job {job} to finish on node {}", node.number()),
        DEADLINE,
        poll,
    )
    .unwrap();
    let explanation = || String::from_utf8(node.cli(&["explain", job]).unwrap().stdout).unwrap();
    assert_eq!(
        shown.state,
        JobState::Done,
        "on node {}: {}",
        node.number(),
        explanation()
    );
}

/// Returns the Unix time at which the attempt that produced the job's result started.
fn winning_attempt_start(node: &NodeProcess, job: &str) -> Duration {
    assert_succeeds(node, job);
    let stdout = wait_until("the output", DEADLINE, || node.logs(job).map(Some)).unwrap();
    Duration::from_nanos(String::from_utf8(stdout).unwrap().trim().parse().unwrap())
}

/// Finds the `sleep` processes under `nodes` that have one of `arguments`. Maps each process ID to
/// its argument.
fn find_attempts(nodes: &[NodeProcess], arguments: &[u32]) -> BTreeMap<i32, u32> {
    let with_argument = |pid: i32| {
        let command_line = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        let seconds = command_line
            .strip_prefix("sleep\0")?
            .trim_end_matches('\0')
            .parse()
            .ok()?;
        arguments.contains(&seconds).then_some((pid, seconds))
    };
    nodes
        .iter()
        .flat_map(|node| node.descendants().unwrap())
        .filter_map(with_argument)
        .collect()
}

/// Waits until every task in `arguments` has a running attempt on one of `nodes`.
fn wait_for_attempts(nodes: &[NodeProcess], arguments: &[u32]) -> BTreeMap<i32, u32> {
    let has_all = |found: &BTreeMap<i32, u32>| {
        arguments
            .iter()
            .all(|wanted| found.values().any(|it| it == wanted))
    };
    let poll = || Ok(Some(find_attempts(nodes, arguments)).filter(has_all));
    wait_until(&format!("attempts of {arguments:?}"), DEADLINE, poll).unwrap()
}

fn wait_until_stopped(nodes: &[NodeProcess], arguments: &[u32]) {
    let poll = || Ok(find_attempts(nodes, arguments).is_empty().then_some(()));
    wait_until(
        &format!("the attempts of {arguments:?} to stop"),
        DEADLINE,
        poll,
    )
    .unwrap();
}

fn finish_attempts(attempts: &BTreeMap<i32, u32>) {
    for pid in attempts.keys() {
        // The process may already be gone, because another attempt of its task has succeeded.
        let _ended = kill_process(Pid::from_raw(*pid).unwrap(), Signal::KILL);
    }
}
