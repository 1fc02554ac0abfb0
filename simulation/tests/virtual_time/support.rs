//! Runs many scenarios on all CPUs.

use swarm_simulation::{SimFaultAndEventCounts, SimScenario, sweep};

/// Runs the scenarios, and returns how often each fault and event occurred in all of them.
pub(crate) fn assert_invariants_hold(
    scenarios: impl IntoIterator<Item = SimScenario>,
) -> SimFaultAndEventCounts {
    let scenarios: Vec<_> = scenarios.into_iter().collect();
    let mut counts = SimFaultAndEventCounts::default();
    let mut failures = Vec::new();
    sweep(&scenarios, threads(), |report| {
        counts.merge(&report.counts);
        if let Some(violation) = report.violation {
            let command = report.scenario.replay_command();
            failures.push(format!("{violation}\n  reproduce with: {command}"));
        }
        true
    });
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    counts
}

pub(crate) fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, |threads| threads.get())
}
