//! Measures node startup time, and the time of a job that starts its own node with `--local`.

use std::time::{Duration, Instant};
use std::{fs, thread};

use super::api::BenchClient;
use super::{BenchError, BenchResultRow, BenchmarkSession, time_command};
use crate::real::cluster::{
    DEADLINE, LocalCluster, NodeProcess, TestClusterError, check_interrupted,
};

/// The smallest example module.
const HELLO: &[u8] = include_bytes!("../../../../examples/hello/hello.wasm");
const HELLO_FILE: &str = include_str!("../../../../examples/hello/job.toml");
/// How often a starting node is polled for readiness.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

pub(super) fn measure(bench: &mut BenchmarkSession) -> Result<(), BenchError> {
    let rounds = bench.rounds(5);
    let mut first_starts = Vec::new();
    let mut restarts = Vec::new();
    for _ in 0..rounds {
        let mut cluster = LocalCluster::empty(&bench.program, 1)?;
        first_starts.push(time_startup(cluster.add())?);
        cluster.node_mut(0).stop()?;
        restarts.push(time_startup(cluster.node_mut(0))?);
    }
    bench.add(BenchResultRow::median_duration(
        "start",
        "`swarm start` until ready, with an empty data directory",
        &first_starts,
    ));
    bench.add(BenchResultRow::median_duration(
        "start",
        "`swarm start` until ready, with an existing data directory",
        &restarts,
    ));
    measure_local_submit(bench, 2 * rounds)
}

fn time_startup(node: &mut NodeProcess) -> Result<Duration, BenchError> {
    let started_at = Instant::now();
    node.launch()?;
    while node.poll_ready()?.is_none() || BenchClient::open(node).is_err() {
        check_interrupted()?;
        if started_at.elapsed() > DEADLINE {
            let condition = "a node to start".into();
            let last = node.stderr_tail();
            return Err(TestClusterError::Timeout {
                condition,
                waited: DEADLINE,
                last,
            }
            .into());
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(started_at.elapsed())
}

fn measure_local_submit(bench: &mut BenchmarkSession, rounds: usize) -> Result<(), BenchError> {
    let dir = tempfile::tempdir().map_err(BenchError::io(
        "create a directory in",
        std::env::temp_dir(),
    ))?;
    let wasm = dir.path().join("hello.wasm");
    let file = dir.path().join("job.toml");
    fs::write(&wasm, HELLO).map_err(BenchError::io("write", &wasm))?;
    fs::write(&file, HELLO_FILE).map_err(BenchError::io("write", &file))?;
    let args = ["submit", &file.to_string_lossy(), "--local", "--wait"];
    // The first run fills the caches.
    time_command(&bench.program, &args)?;
    let times = (0..rounds)
        .map(|_| time_command(&bench.program, &args))
        .collect::<Result<Vec<_>, _>>()?;
    bench.add(BenchResultRow::median_duration(
        "start",
        "`swarm submit hello --local --wait`, warm caches",
        &times,
    ));
    Ok(())
}
