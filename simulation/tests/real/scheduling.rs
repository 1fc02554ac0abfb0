//! Scheduling tests on real nodes: per-task dependencies between stages, fairness between
//! submitters, and retries after a failure. The assertions use the tasks' inputs and outputs and
//! the nodes' event logs.

use std::fmt::Write as _;
use std::fs;
use std::time::{Duration, Instant};

use swarm_api::view::{StageTaskRange, StateChangeEventView};
use swarm_protocol::JobState;
use swarm_simulation::cluster::{DEADLINE, LocalCluster, NodeProcess, find_swarm, wait_until};
use tempfile::TempDir;

/// How long a job may take. Generous, because the machine may be compiling at the same time.
const JOB_DEADLINE: Duration = Duration::from_secs(600);
const NODES: usize = 3;
const STAGES: usize = 5;
const ELEMENTS: u32 = 1_000;
/// Tolerance for event timestamps: between two writes, a node merges the events of adjacent tasks
/// and keeps the first timestamp.
const EVENT_MERGE_WINDOW: Duration = Duration::from_millis(200);

/// Each task reads the output of the matching task in the previous stage, appends a character, and
/// writes the result.
#[test]
fn per_task_dependencies_pipeline_through_five_stages() {
    let swarm = SchedulingFixture::start();
    swarm.write("begin.wasm", &wat::parse_str(FIRST_STAGE_WAT).unwrap());
    swarm.write("pass.wasm", &wat::parse_str(APPEND_WAT).unwrap());
    let mut text = "name = \"flow\"\n".to_owned();
    let array = format!("matrix = {{ element = \"0..{ELEMENTS}\" }}\noutputs = [\"made\"]");
    writeln!(text, "[task.s0]\nwasm = \"begin.wasm\"\n{array}").unwrap();
    for stage in 1..STAGES {
        let before = stage - 1;
        writeln!(text, "[task.s{stage}]\nwasm = \"pass.wasm\"\n{array}").unwrap();
        writeln!(
            text,
            "needs = [{{ task = \"s{before}\", same = [\"element\"] }}]"
        )
        .unwrap();
        writeln!(
            text,
            "inputs.made = {{ from = \"s{before}\", path = \"made\", as = \"it\" }}"
        )
        .unwrap();
    }
    let job = swarm.submit(0, "flow", &text);
    swarm.wait_until_finished(0, &job);

    let shown = swarm.cluster.node(1).show_tasks(&job).unwrap();
    assert_eq!(
        (shown.job.state, shown.job.done),
        (JobState::Done, STAGES as u64 * u64::from(ELEMENTS))
    );
    assert_eq!((shown.missing(), shown.duplicates()), (0, 0));
    let last = String::from_utf8(
        swarm
            .cluster
            .node(2)
            .cli(&["logs", &format!("{job}/s4")])
            .unwrap()
            .stdout,
    )
    .unwrap();
    assert_eq!(last, ".++++\n".repeat(ELEMENTS as usize));

    let events = swarm.events(&job);
    let second = TaskEventTimes::granted(&events, 1)
        .all()
        .into_iter()
        .min()
        .unwrap();
    let behind = TaskEventTimes::done(&events, 0)
        .all()
        .iter()
        .filter(|at| **at > second + EVENT_MERGE_WINDOW)
        .count();
    println!(
        "{behind} of {ELEMENTS} elements were still in their first stage when another began its second"
    );
    assert!(
        behind > 0,
        "the second stage waited for the whole first stage"
    );
    assert_eq!(swarm.cluster.panics(), 0);
}

/// Measures the wait in completed tasks rather than seconds, because the machine may be busy.
#[test]
fn small_job_overtakes_large_job_of_another_submitter() {
    let swarm = SchedulingFixture::start();
    let big = swarm.submit_cpu_bound(0, "big", 100_000);
    wait_until("the big job to make progress", DEADLINE, || {
        Ok((swarm.done_count(&big)? > 0).then_some(()))
    })
    .unwrap();
    let small = swarm.submit_cpu_bound(1, "small", 10);
    swarm.wait_until_finished(1, &small);
    let done = swarm.done_count(&big).unwrap();
    println!("the small job finished after {done} of the big job's 100,000 tasks");
    assert!(
        done < 50_000,
        "the small job waited for {done} tasks of another submitter"
    );
    swarm
        .cluster
        .node(0)
        .cli(&["cancel", &big])
        .unwrap()
        .ensure_success()
        .unwrap();
}

/// Measures in seconds how much a large job delays a small one. Needs an otherwise idle machine.
#[test]
#[ignore = "measures time: see docs/performance.md"]
fn ten_tasks_take_two_seconds_beside_a_hundred_thousand() {
    const EXTRA_LATENCY_MAX: Duration = Duration::from_secs(2);
    let swarm = SchedulingFixture::start();
    let time = || {
        let began = Instant::now();
        let job = swarm.submit_cpu_bound(1, "small", 10);
        swarm
            .cluster
            .node(1)
            .cli(&["wait", &job])
            .unwrap()
            .ensure_success()
            .unwrap();
        began.elapsed()
    };
    let alone: Vec<_> = (0..5).map(|_| time()).collect();
    let big = swarm.submit_cpu_bound(0, "big", 100_000);
    wait_until("the big job to make progress", DEADLINE, || {
        Ok((swarm.done_count(&big)? > 0).then_some(()))
    })
    .unwrap();
    let beside: Vec<_> = (0..10).map(|_| time()).collect();
    println!("alone: {alone:.2?}; beside 100,000: {beside:.2?}");
    assert!(swarm.done_count(&big).unwrap() < 100_000);
    assert!(beside.iter().max().unwrap() < &(*alone.iter().min().unwrap() + EXTRA_LATENCY_MAX));
}

#[test]
fn retry_failed_reruns_only_the_failed_tasks() {
    const INVALID_INPUTS: [u32; 3] = [3, 500, 999];
    let swarm = SchedulingFixture::start();
    swarm.write("strict.wasm", &wat::parse_str(COPY_NONEMPTY_WAT).unwrap());
    fs::create_dir(swarm.files.path().join("in")).unwrap();
    let input = |index: u32| format!("in/{index:04}.txt");
    for index in 0..ELEMENTS {
        swarm.write(
            &input(index),
            if INVALID_INPUTS.contains(&index) {
                b""
            } else {
                b"fine\n"
            },
        );
    }
    let task = "wasm = \"strict.wasm\"\neach = { files = \"in/*.txt\" }\nstdin = { item = true }\n";
    let failed = swarm.submit(
        0,
        "mended",
        &format!("name = \"mended\"\nmax_failures = 5\n[task.copy]\n{task}"),
    );
    swarm.wait_until_finished(0, &failed);
    let shown = swarm.cluster.node(0).show(&failed).unwrap();
    assert_eq!((shown.done, shown.failed), (997, 3));

    INVALID_INPUTS
        .iter()
        .for_each(|index| swarm.write(&input(*index), b"mended\n"));
    let file = swarm.files.path().join("mended.toml");
    let retry = [
        "retry",
        &failed,
        "--failed",
        file.to_str().unwrap(),
        "-o",
        "id",
    ];
    let retry = String::from_utf8(
        swarm
            .cluster
            .node(2)
            .cli(&retry)
            .unwrap()
            .ensure_success()
            .unwrap()
            .stdout,
    )
    .unwrap();
    let retry = retry.trim();
    swarm.wait_until_finished(1, retry);
    let shown = swarm.cluster.node(1).show(retry).unwrap();
    assert_eq!((shown.state, shown.done), (JobState::Done, 1_000));
    let granted = TaskEventTimes::granted(&swarm.events(retry), 0);
    let ran: Vec<u32> = (0..ELEMENTS)
        .filter(|index| granted.first[*index as usize].is_some())
        .collect();
    assert_eq!(ran, INVALID_INPUTS);
}

/// A cluster with one slot per node, and a directory for job files.
struct SchedulingFixture {
    cluster: LocalCluster,
    files: TempDir,
}

impl SchedulingFixture {
    fn start() -> Self {
        let mut cluster = LocalCluster::start(
            &find_swarm(None).expect("the `swarm` binary is built"),
            NODES,
            1,
        )
        .unwrap();
        cluster.wait_members(NODES, DEADLINE).unwrap();
        let swarm = Self {
            cluster,
            files: tempfile::tempdir().unwrap(),
        };
        swarm.write("burn.wasm", &wat::parse_str(BURN_WAT).unwrap());
        swarm
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        fs::write(self.files.path().join(name), bytes).unwrap();
    }

    fn submit(&self, node: usize, name: &str, text: &str) -> String {
        let file = format!("{name}.toml");
        self.write(&file, text.as_bytes());
        self.cluster
            .node(node)
            .submit(&self.files.path().join(file))
            .unwrap()
    }

    /// Submits a job whose tasks each burn about a millisecond of CPU time.
    fn submit_cpu_bound(&self, node: usize, name: &str, tasks: u32) -> String {
        let text = format!(
            "name = \"{name}\"\n[task.burn]\nwasm = \"burn.wasm\"\narray = \"0..{tasks}\"\n"
        );
        self.submit(node, name, &text)
    }

    fn done_count(&self, job: &str) -> Result<u64, swarm_simulation::cluster::TestClusterError> {
        Ok(self.cluster.node(2).show(job)?.done)
    }

    fn wait_until_finished(&self, node: usize, job: &str) {
        let poll = || {
            Ok(self
                .cluster
                .node(node)
                .show(job)?
                .is_finished()
                .then_some(()))
        };
        wait_until(
            &format!("job {job} to finish on node {node}"),
            JOB_DEADLINE,
            poll,
        )
        .unwrap();
    }

    /// Returns all nodes' events for a finished job. Nodes write events in batches, so this waits
    /// until each has logged the job's end.
    fn events(&self, job: &str) -> Vec<StateChangeEventView> {
        let poll = || {
            let events = self.fetch_events(job);
            let finished = events
                .iter()
                .filter(|event| event.kind == "job_finished")
                .count();
            Ok((finished >= NODES).then_some(events))
        };
        wait_until("every node to log the end of the job", DEADLINE, poll).unwrap()
    }

    fn fetch_events(&self, job: &str) -> Vec<StateChangeEventView> {
        let events_of = |node: &NodeProcess| {
            let stdout = node
                .cli(&["events", "--job", job, "-o", "jsonl"])
                .unwrap()
                .ensure_success()
                .unwrap()
                .stdout;
            let lines = String::from_utf8(stdout).unwrap();
            lines
                .lines()
                .map(|line| serde_json::from_str::<StateChangeEventView>(line).unwrap())
                .collect::<Vec<_>>()
        };
        let events: Vec<_> = self.cluster.nodes().iter().flat_map(events_of).collect();
        assert!(
            events.iter().all(|event| event.kind != "gap"),
            "the job has more events than the nodes retain"
        );
        events
    }
}

/// When one kind of event occurred for each task of a stage.
struct TaskEventTimes {
    /// The time of each task's first event, or `None` if it had none.
    first: Vec<Option<jiff::Timestamp>>,
}

impl TaskEventTimes {
    /// Collects when each task of `stage` was granted.
    fn granted(events: &[StateChangeEventView], stage: u16) -> Self {
        Self::collect(events, stage, |event, _| event.kind == "tasks_granted")
    }

    /// Collects when any node first learned that each task of `stage` had succeeded.
    fn done(events: &[StateChangeEventView], stage: u16) -> Self {
        Self::collect(events, stage, |_, span| {
            span.change.as_deref() == Some("tasks_done")
        })
    }

    fn collect(
        events: &[StateChangeEventView],
        stage: u16,
        is_wanted: impl Fn(&StateChangeEventView, &StageTaskRange) -> bool,
    ) -> Self {
        let mut first = vec![None; ELEMENTS as usize];
        for event in events.iter().filter(|event| event.stage == Some(stage)) {
            let when: jiff::Timestamp = event.at.parse().unwrap();
            for span in event.tasks.iter().filter(|span| is_wanted(event, span)) {
                let times = &mut first[span.first as usize..(span.first + span.count) as usize];
                times
                    .iter_mut()
                    .for_each(|at| *at = Some(at.map_or(when, |before| when.min(before))));
            }
        }
        Self { first }
    }

    /// Returns the time of each task's first event. Panics if a task had none.
    fn all(&self) -> Vec<jiff::Timestamp> {
        self.first
            .iter()
            .map(|at| at.expect("the job is done"))
            .collect()
    }
}

/// A WASI module that writes a dot after about ten milliseconds, so that the first stage lasts a
/// few seconds.
const FIRST_STAGE_WAT: &str = r#"(module
  (import "wasi_snapshot_preview1" "path_open" (func $open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
  (memory (export "memory") 1)
  (data (i32.const 0) "\40\00\00\00\01\00\00\00")
  (data (i32.const 64) ".made")
  (func $try (param $error i32) (if (local.get $error) (then (unreachable))))
  (func (export "_start") (local $left i32) (local $state i64)
    (local.set $left (i32.const 7500000))
    (loop $step
      (local.set $state
        (i64.add (i64.mul (local.get $state) (i64.const 6364136223846793005)) (i64.const 1442695040888963407)))
      (br_if $step (local.tee $left (i32.sub (local.get $left) (i32.const 1)))))
    (i64.store (i32.const 24) (local.get $state))
    (call $try (call $open (i32.const 3) (i32.const 0) (i32.const 65) (i32.const 4)
      (i32.const 1) (i64.const 64) (i64.const 0) (i32.const 0) (i32.const 16)))
    (call $try (call $write (i32.load (i32.const 16)) (i32.const 0) (i32.const 1) (i32.const 8)))))"#;

/// A WASI module that appends `+` to the previous stage's output, then writes and prints the
/// result. Traps if that output is missing.
const APPEND_WAT: &str = r#"(module
  (import "wasi_snapshot_preview1" "path_open" (func $open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_read" (func $read (param i32 i32 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
  (memory (export "memory") 1)
  (data (i32.const 0) "\00\04\00\00\40\00\00\00")
  (data (i32.const 64) "made/it")
  (func $try (param $error i32) (if (local.get $error) (then (unreachable))))
  (func (export "_start") (local $len i32)
    (call $try (call $open (i32.const 3) (i32.const 0) (i32.const 64) (i32.const 7)
      (i32.const 0) (i64.const 2) (i64.const 0) (i32.const 0) (i32.const 16)))
    (call $try (call $open (i32.const 4) (i32.const 0) (i32.const 64) (i32.const 4)
      (i32.const 1) (i64.const 64) (i64.const 0) (i32.const 0) (i32.const 20)))
    (call $try (call $read (i32.load (i32.const 16)) (i32.const 0) (i32.const 1) (i32.const 8)))
    (local.set $len (i32.load (i32.const 8)))
    (i32.store8 (i32.add (i32.const 1024) (local.get $len)) (i32.const 43))
    (i32.store8 (i32.add (i32.const 1025) (local.get $len)) (i32.const 10))
    (i32.store (i32.const 4) (i32.add (local.get $len) (i32.const 1)))
    (call $try (call $write (i32.load (i32.const 20)) (i32.const 0) (i32.const 1) (i32.const 8)))
    (i32.store (i32.const 4) (i32.add (local.get $len) (i32.const 2)))
    (call $try (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 8)))))"#;

/// A WASI module that copies stdin to stdout, and fails if stdin is empty.
const COPY_NONEMPTY_WAT: &str = r#"(module
  (import "wasi_snapshot_preview1" "fd_read" (func $read (param i32 i32 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
  (memory (export "memory") 1)
  (data (i32.const 0) "\40\00\00\00\00\04\00\00")
  (func (export "_start")
    (drop (call $read (i32.const 0) (i32.const 0) (i32.const 1) (i32.const 8)))
    (if (i32.eqz (i32.load (i32.const 8))) (then (call $exit (i32.const 65))))
    (i32.store (i32.const 4) (i32.load (i32.const 8)))
    (drop (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 8)))))"#;

/// A module that burns about a millisecond on one 2026 CPU core.
const BURN_WAT: &str = r#"(module
  (memory (export "memory") 1)
  (func (export "_start") (local $left i32) (local $state i64)
    (local.set $left (i32.const 750000))
    (loop $step
      (local.set $state
        (i64.add (i64.mul (local.get $state) (i64.const 6364136223846793005)) (i64.const 1442695040888963407)))
      (br_if $step (local.tee $left (i32.sub (local.get $left) (i32.const 1)))))
    (i64.store (i32.const 24) (local.get $state))))"#;
