//! Randomized fault injection on swarms of several sizes, in every mode of the simulator.

use std::ops::Range;

use swarm_simulation::{
    FaultKindSet, InjectedBugKind, SimAdmissionAndAttackMode, SimRunReport, SimScenario,
    SimTraceRecordingMode, run, shrink,
};

use crate::support::assert_invariants_hold;

/// The seeds of each mode that `make test` runs. Seed 0 is not among them, because a sweep runs it
/// twice with a full trace.
const QUICK_SEEDS: Range<u64> = 1..2;
/// The seeds of each mode that `make test-full` runs.
const FULL_SEEDS: Range<u64> = 0..40;
/// How many seeds to run so that every kind of fault occurs.
const COVERAGE_SEEDS: u64 = 200;
/// One of this many seeds must fail with a planted bug, and shrink well.
const SHRINK_SEEDS: u64 = 120;

#[test]
fn invariants_hold_in_every_mode() {
    assert_invariants_hold(QUICK_SEEDS.flat_map(every_mode));
}

#[test]
fn invariants_hold_in_every_mode_for_more_seeds() {
    let seeds = FULL_SEEDS.filter(|seed| !QUICK_SEEDS.contains(seed));
    assert_invariants_hold(seeds.flat_map(every_mode));
}

#[test]
fn invariants_hold_for_larger_swarms_and_jobs() {
    assert_invariants_hold((0..5).map(|seed| SimScenario {
        tasks: 2000,
        ..SimScenario::new(seed, 12)
    }));
}

#[test]
fn every_fault_kind_occurs_without_violations() {
    let counts = assert_invariants_hold((0..COVERAGE_SEEDS).map(|seed| SimScenario::new(seed, 5)));
    for fault in FaultKindSet::all().iter() {
        assert!(
            counts.fault_count(fault) > 0,
            "fault {fault:?} never occurred in {COVERAGE_SEEDS} runs"
        );
    }
    let events = [
        "job acknowledged",
        "job cancelled",
        "task run",
        "job with bundles",
        "job refused for lack of space",
        "job detached",
        "job delivered",
        "job removed",
        "caches evicted",
        "inputs released",
        "results released",
        "lease given back for lack of inputs",
    ];
    for event in events {
        assert!(
            counts.event_count(event) > 0,
            "event `{event}` never occurred in {COVERAGE_SEEDS} runs"
        );
    }
}

#[test]
fn same_seed_produces_same_trace() {
    assert_traces_repeat(0..1);
}

#[test]
fn same_seed_produces_same_trace_for_more_seeds() {
    assert_traces_repeat(1..5);
}

fn assert_traces_repeat(seeds: Range<u64>) {
    for seed in seeds {
        let scenario = SimScenario::new(seed, 4);
        let first = run(&scenario, SimTraceRecordingMode::HashText);
        let second = run(&scenario, SimTraceRecordingMode::HashText);
        assert_eq!(first.trace_hash, second.trace_hash, "seed {seed}");
        assert_ne!(
            first.trace_hash,
            run(
                &SimScenario::new(seed + 100, 4),
                SimTraceRecordingMode::HashText
            )
            .trace_hash,
            "seed {seed}"
        );
    }
}

/// Shrinking a failing scenario yields a smaller one that violates the same invariant.
#[test]
fn failing_run_is_shrunk() {
    let bug = Some(InjectedBugKind::ForgetfulDisk);
    let mut failed = (0..SHRINK_SEEDS)
        .map(|seed| SimScenario {
            bug,
            ..SimScenario::new(seed, 3)
        })
        .map(|scenario| run(&scenario, SimTraceRecordingMode::HashTimes))
        .filter(|report| report.violation.is_some());
    // Not every failure survives with fewer tasks, because their number changes the whole run.
    let shrinks_well = |run: &SimRunReport| {
        let smallest = shrink(&run.scenario, |_| {}).unwrap();
        assert_eq!(
            smallest.violation.unwrap().invariant,
            run.violation.as_ref().unwrap().invariant
        );
        let (before, after) = (&run.scenario, &smallest.scenario);
        assert!(after.effective_fault_phase_secs() <= before.effective_fault_phase_secs());
        after.tasks < before.tasks
            && after.faults.iter().count() * 4 <= before.faults.iter().count()
    };
    assert!(failed.any(|report| shrinks_well(&report)));
}

/// The scenarios of one seed: several swarm sizes, and each optional mode.
fn every_mode(seed: u64) -> [SimScenario; 13] {
    let with_nodes = |nodes| SimScenario::new(seed, nodes);
    [
        with_nodes(1),
        with_nodes(2),
        with_nodes(3),
        with_nodes(7),
        SimScenario {
            mode: SimAdmissionAndAttackMode::Open,
            ..with_nodes(5)
        },
        SimScenario {
            mode: SimAdmissionAndAttackMode::OpenWithHostileMember,
            faults: FaultKindSet::none(),
            ..with_nodes(4)
        },
        SimScenario {
            mode: SimAdmissionAndAttackMode::ClosedWithUntrustedNode,
            ..with_nodes(5)
        },
        SimScenario {
            upgrades: true,
            ..with_nodes(5)
        },
        SimScenario {
            slow_links: true,
            ..with_nodes(5)
        },
        SimScenario {
            checkpoints: true,
            ..with_nodes(4)
        },
        SimScenario {
            environments: true,
            ..with_nodes(5)
        },
        SimScenario {
            dynamic_tasks: true,
            ..with_nodes(5)
        },
        SimScenario {
            temporary_nodes: true,
            ..with_nodes(5)
        },
    ]
}
