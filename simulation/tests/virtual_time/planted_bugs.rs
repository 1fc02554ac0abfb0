//! Checks that the simulator finds every deliberately injected bug. Otherwise its passing runs
//! would prove nothing.
//!
//! Searching for all bugs takes minutes, so `planted_bugs.txt` records a seed for each. A change of
//! the protocol can make a seed miss its bug. The test then searches for another and updates the
//! file, which should be committed with the change.

use std::collections::BTreeMap;
use std::fs;

use swarm_simulation::InjectedBugKind;

use crate::support::threads;

/// Each bug must be found within this many seeds.
const SEEDS: u64 = 2000;
const RECORDED_SEEDS_PATH: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/virtual_time/planted_bugs.txt"
);

#[test]
fn every_planted_bug_is_found() {
    let recorded = read_recorded_seeds();
    let mut found = BTreeMap::new();
    let mut missed = Vec::new();
    for bug in InjectedBugKind::all() {
        match find_seed(*bug, recorded.get(bug.name()).copied()) {
            Some(seed) => _ = found.insert(bug.name().to_owned(), seed),
            None => missed.push(bug.name()),
        }
    }
    assert!(missed.is_empty(), "not found in {SEEDS} seeds: {missed:?}");
    if found != recorded {
        write_recorded_seeds(&found);
        println!("updated {RECORDED_SEEDS_PATH}; commit it, so that the next run need not search");
    }
}

/// Returns the recorded seed if it still finds the bug, and otherwise the first that does.
fn find_seed(bug: InjectedBugKind, recorded: Option<u64>) -> Option<u64> {
    if recorded.is_some_and(|seed| bug.is_found_by(seed)) {
        return recorded;
    }
    let report = bug.search(0..SEEDS, threads())?;
    Some(report.scenario.seed)
}

/// Reads lines of the form `BUG SEED`.
fn read_recorded_seeds() -> BTreeMap<String, u64> {
    let text = fs::read_to_string(RECORDED_SEEDS_PATH).unwrap();
    text.lines()
        .map(|line| line.split_once(' ').unwrap())
        .map(|(bug, seed)| (bug.to_owned(), seed.parse().unwrap()))
        .collect()
}

fn write_recorded_seeds(seeds: &BTreeMap<String, u64>) {
    let lines = seeds.iter().map(|(bug, seed)| format!("{bug} {seed}\n"));
    fs::write(RECORDED_SEEDS_PATH, lines.collect::<String>()).unwrap();
}
