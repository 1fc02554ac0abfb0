//! Tests function calls on a real node. The same binary acts as the caller, as a second caller that
//! gets killed, and as the worker.
#![expect(clippy::unwrap_used, reason = "test code")]

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use swarm_sdk::task::GatherError;
use swarm_sdk::{CallError, Swarm, task};

const CALLS: u64 = 10_000;

#[derive(Debug, PartialEq, thiserror::Error, Serialize, Deserialize)]
enum OddNumberTestError {
    #[error("{0} is odd")]
    Odd(u64),
    #[error(transparent)]
    Gather(#[from] GatherError),
}

#[task(retry = 2, memory = "256MiB", resources = { slots = 1 })]
fn half(x: u64) -> Result<u64, OddNumberTestError> {
    std::thread::sleep(Duration::from_micros(100));
    if x.is_multiple_of(2) {
        Ok(x / 2)
    } else {
        Err(OddNumberTestError::Odd(x))
    }
}

#[task(memory = "256MiB", retry = { max = 0, on = ["trap"] }, limits.outputs = 3_000_000_000)]
fn fail(name: String, number: i32) -> Result<(), OddNumberTestError> {
    panic!("no such name as {name}, number {number}");
}

#[task(dynamic = true)]
fn count_down(from: u32) -> Result<u32, OddNumberTestError> {
    if from > 0 {
        task::spawn(count_down, (from - 1,));
    }
    Ok(from)
}

/// Lists the numbers of a range by splitting it recursively.
#[task(dynamic = true)]
fn list(start: u32, end: u32) -> Result<Vec<u32>, String> {
    if end - start < 2 {
        return Ok((start..end).collect());
    }
    let split = start + (end - start).div_ceil(3);
    let (left, right) = task::gather((
        task::call(list, (start, split)),
        task::call(list, (split, end)),
    ))?;
    Ok([left?, right?].concat())
}

#[task(dynamic = true)]
fn quarter(x: u64) -> Result<u64, OddNumberTestError> {
    let halved = task::gather(task::call(half, (x,)))??;
    task::gather(task::call(half, (halved,)))?
}

#[task]
fn crash_at_zero(x: u32) -> Result<(), String> {
    if x == 0 {
        std::process::exit(70);
    }
    Ok(())
}

/// Returns the errors of a crashing and of a panicking child.
#[task(dynamic = true, retry = 0)]
fn observe_failures(siblings: u32) -> Result<Vec<GatherError>, GatherError> {
    let calls = (0..=siblings)
        .rev()
        .map(|x| task::call(crash_at_zero, (x,)));
    let crash = task::gather(calls.collect::<Vec<_>>()).unwrap_err();
    let panic = task::gather(task::call(fail, ("bert".into(), 1))).unwrap_err();
    Ok(vec![crash, panic])
}

/// Gathers a different call each time, and ignores the error.
#[task(dynamic = true)]
fn halve_the_time(fallback: u64) -> Result<u64, String> {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64;
    let halved = task::gather(task::call(half, (now & !1,)));
    Ok(halved.map_or(fallback, Result::unwrap))
}

#[task(dynamic = true)]
fn spawn_then_gather(x: u64) -> Result<u64, OddNumberTestError> {
    task::spawn(quarter, (2 * x,));
    task::gather(task::call(quarter, (x,)))?
}

#[task]
fn static_quarter(x: u64) -> Result<u64, OddNumberTestError> {
    quarter(x)
}

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.contains(&"--list".to_owned()) {
        return list_tests(&args);
    }
    if args == ["begins"] {
        let batch = Swarm::connect()
            .unwrap()
            .spawn_all(half, (0..CALLS).map(|x| (2 * x,)))
            .unwrap();
        std::io::stdout()
            .write_all(format!("{}\n", batch.id()).as_bytes())
            .unwrap();
        std::thread::sleep(Duration::from_secs(600));
    }
    let program = std::env::current_exe().unwrap();
    let swarm_bin_dir = program.ancestors().find(|dir| dir.join("swarm").is_file());
    match swarm_bin_dir {
        // Re-execute with the `swarm` binary on the `PATH`, so that child processes can find it.
        Some(dir) if !args.contains(&"found".to_owned()) => reexec_with_path(dir, &program),
        _ => run_tests(&program),
    }
}

/// Tells cargo-nextest that this program is one test, which is not ignored.
fn list_tests(args: &[String]) {
    if !args.contains(&"--ignored".to_owned()) {
        std::io::stdout().write_all(b"functions: test\n").unwrap();
    }
}

fn reexec_with_path(dir: &Path, program: &Path) {
    let path = std::env::join_paths(
        [dir.to_owned()]
            .into_iter()
            .chain(std::env::split_paths(&std::env::var_os("PATH").unwrap())),
    );
    let status = Command::new(program)
        .arg("found")
        .env("PATH", path.unwrap())
        // A local node must ignore this.
        .env("SWARM_BOOTSTRAP", "not an address")
        .status()
        .unwrap();
    std::process::exit(status.code().unwrap_or(1));
}

fn run_tests(program: &Path) {
    let swarm = Swarm::local().unwrap();
    results_and_errors_keep_their_types(&swarm);
    panic_message_includes_arguments(&swarm);
    crash_leaves_one_outcome_per_call(&swarm);
    calls_can_spawn_calls(&swarm);
    calls_outlive_their_caller(&swarm, program);
    recursion_returns_results_in_order(&swarm);
    error_of_a_child_keeps_its_type(&swarm);
    crash_and_panic_of_a_child_reach_the_parent(&swarm);
    replay_that_asks_for_other_calls_fails(&swarm);
    replayed_call_spawns_once(&swarm);
    gather_requires_a_dynamic_task(&swarm);
}

fn crash_leaves_one_outcome_per_call(swarm: &Swarm) {
    // Enough calls for several in each task, and a shorter last task.
    let count = 10_007;
    let arguments = (0..count).map(|position| (u32::from(position != 0 && position != count - 1),));
    let batch = swarm.spawn_all(crash_at_zero, arguments).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let outcomes = runtime.block_on(batch.outcomes()).unwrap();
    assert_eq!(outcomes.len(), count);
    assert!(outcomes[0].is_err() && outcomes[count / 2].is_ok() && outcomes[count - 1].is_err());
}

fn results_and_errors_keep_their_types(swarm: &Swarm) {
    assert_eq!(swarm.map(half, [(8,), (2,), (0,)]).unwrap(), [4, 1, 0]);
    assert_eq!(swarm.on_this_node().call(half, (6,)).unwrap(), 3);
    assert!(matches!(
        swarm.call(half, (7,)),
        Err(CallError::Failed(OddNumberTestError::Odd(7)))
    ));
    assert_eq!(
        half(7),
        Err(OddNumberTestError::Odd(7)),
        "a task can also be called directly"
    );
}

fn panic_message_includes_arguments(swarm: &Swarm) {
    let Err(CallError::Panicked(text)) = swarm.call(fail, ("anna".into(), 3)) else {
        panic!("expected the call to panic")
    };
    assert_eq!(
        text,
        "no such name as anna, number 3\nIt was called with [\"anna\",3]"
    );
}

fn calls_can_spawn_calls(swarm: &Swarm) {
    assert_eq!(swarm.map(count_down, [(5,)]).unwrap(), [5, 4, 3, 2, 1, 0]);
}

fn calls_outlive_their_caller(swarm: &Swarm, program: &Path) {
    let mut caller = Command::new(program);
    let mut caller = caller
        .arg("begins")
        .env("SWARM_NODE", swarm.data_dir())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let id = BufReader::new(caller.stdout.take().unwrap())
        .lines()
        .next()
        .unwrap()
        .unwrap();
    caller.kill().unwrap();
    caller.wait().unwrap();
    let halves = swarm.calls::<u64, OddNumberTestError>(id).wait().unwrap();
    assert_eq!(halves, (0..CALLS).collect::<Vec<_>>());
}

fn recursion_returns_results_in_order(swarm: &Swarm) {
    let expected: [Vec<u32>; 3] = [(0..12).collect(), vec![5], vec![7, 8]];
    assert_eq!(
        swarm.map(list, [(0, 12), (5, 6), (7, 9)]).unwrap(),
        expected
    );
    assert_eq!(list(0, 12).unwrap(), expected[0], "also in a direct call");
}

fn error_of_a_child_keeps_its_type(swarm: &Swarm) {
    assert!(matches!(
        swarm.call(quarter, (6,)),
        Err(CallError::Failed(OddNumberTestError::Odd(3)))
    ));
}

fn crash_and_panic_of_a_child_reach_the_parent(swarm: &Swarm) {
    let errors = swarm.call(observe_failures, (2,)).unwrap();
    let [GatherError::Aborted(crash), GatherError::Panicked(panic)] = &errors[..] else {
        panic!("unexpected errors: {errors:?}")
    };
    let expected = "`functions::crash_at_zero` with [0] did not return";
    assert!(
        crash.starts_with(expected) && crash.contains("70"),
        "{crash}"
    );
    assert!(panic.starts_with("no such name as bert"), "{panic}");
}

fn replay_that_asks_for_other_calls_fails(swarm: &Swarm) {
    let Err(CallError::Nondeterministic(text)) = swarm.call(halve_the_time, (0,)) else {
        panic!("expected the replay to be rejected")
    };
    assert!(
        text.contains("`gather` 1 asked for `functions::half`"),
        "{text}"
    );
}

fn replayed_call_spawns_once(swarm: &Swarm) {
    assert_eq!(swarm.map(spawn_then_gather, [(8,)]).unwrap(), [2, 4]);
}

fn gather_requires_a_dynamic_task(swarm: &Swarm) {
    let error = swarm.call(static_quarter, (8,)).unwrap_err().to_string();
    assert!(
        error.contains("requires #[task(dynamic = true)]"),
        "{error}"
    );
}
