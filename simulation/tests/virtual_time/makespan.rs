//! Checks how long jobs take on unlike machines. The times are virtual, and so the same everywhere.

use std::time::Duration;

use swarm_simulation::{
    FleetMachine, MakespanComparison, MakespanSummary, MakespanWorkload, NodeCountRange,
    map_in_order, measure_makespan,
};

use crate::support::threads;

const FAST: FleetMachine = FleetMachine::new(4, 1.0);
const PI: FleetMachine = FleetMachine::new(4, 0.125);
/// Each case runs in this many swarms, which differ in their arbiters and in who asks first.
const SEEDS: u64 = 5;

#[test]
fn slow_machine_does_not_delay_a_small_job() {
    for count in [1, 8, 24, 40] {
        for has_side_effects in [false, true] {
            assert_near_reference(&MakespanWorkload {
                has_side_effects,
                ..workload(&[PI, FAST, FAST], &[(count, 2000)])
            });
        }
    }
}

#[test]
fn slow_machine_shortens_a_large_job() {
    let machines = [FAST, FleetMachine::new(8, 0.25)];
    assert_near_reference(&workload(&machines, &[(300, 1000)]));
}

#[test]
fn long_tasks_among_short_ones_are_spread() {
    let machines = [FleetMachine::new(2, 1.0); 3];
    assert_near_reference(&workload(&machines, &[(150, 10), (12, 3000), (450, 10)]));
    assert_near_reference(&workload(&machines, &[(300, 10), (12, 3000)]));
}

#[test]
fn large_machine_takes_no_more_than_its_slots() {
    let machines = [FleetMachine::new(64, 1.0), FAST, FAST];
    assert_near_reference(&workload(&machines, &[(72, 5000)]));
}

#[test]
fn machine_takes_no_more_than_fits_in_its_memory() {
    for is_memory_predictable in [true, false] {
        let cramped = FleetMachine {
            tasks_in_memory: 4,
            is_memory_predictable,
            ..FleetMachine::new(32, 1.0)
        };
        assert_near_reference(&workload(&[cramped, FAST, FAST], &[(24, 8000)]));
    }
}

#[test]
fn task_that_is_long_everywhere_runs_once() {
    let workload = workload(&[FAST, FAST, FAST], &[(100, 10), (6, 30_000)]);
    for seed in 0..SEEDS {
        let measured = measure_makespan(seed, &workload).unwrap();
        assert!(measured.lost_share() < 0.1, "seed {seed}: {measured:?}");
    }
}

/// The liar would need 2,000 s for one task.
#[test]
fn machine_that_overstates_its_speed_cannot_stall_a_job() {
    let liar = FleetMachine {
        advertised_speed: 100.0,
        ..FleetMachine::new(4, 0.001)
    };
    for count in [8, 24, 200] {
        let workload = workload(&[FAST, FAST, liar], &[(count, 2000)]);
        let limit = 2 * workload.reference_makespan() + Duration::from_secs(25);
        assert_within(&workload, limit);
    }
}

#[test]
fn overloaded_machine_is_relieved_after_it_has_finished_a_task() {
    let overloaded = FleetMachine {
        advertised_speed: 1.0,
        ..FleetMachine::new(1, 0.125)
    };
    let workload = workload(&[FAST, overloaded], &[(41, 2000)]);
    assert_near_reference(&workload);
}

#[test]
fn finished_attempts_correct_a_wrong_speed() {
    let modest = FleetMachine {
        advertised_speed: 0.1,
        ..FAST
    };
    assert_near_reference(&workload(&[FAST, modest], &[(80, 2000)]));
    let boastful = FleetMachine {
        advertised_speed: 1.0,
        ..PI
    };
    assert_near_reference(&MakespanWorkload {
        has_side_effects: true,
        ..workload(&[FAST, boastful], &[(44, 2000)])
    });
}

#[test]
fn generated_jobs_meet_the_bounds() {
    let summary = compare_generated(0..20, "2..=6");
    let outliers = Vec::from_iter(summary.outliers().map(ToString::to_string));
    assert!(outliers.is_empty(), "{}", outliers.join("\n"));
}

#[test]
fn generated_jobs_meet_the_bounds_in_larger_fleets() {
    let summary = compare_generated(0..100, "2..=12");
    assert!(summary.passed(), "{summary}");
}

/// A job of groups of tasks, each given as a count and a duration in milliseconds.
fn workload(machines: &[FleetMachine], tasks: &[(usize, u64)]) -> MakespanWorkload {
    let durations = tasks
        .iter()
        .flat_map(|&(count, millis)| vec![Duration::from_millis(millis); count]);
    MakespanWorkload {
        machines: machines.to_vec(),
        round_trip: Duration::from_millis(2),
        durations: durations.collect(),
        has_side_effects: false,
    }
}

fn assert_near_reference(workload: &MakespanWorkload) {
    let limit = workload.reference_makespan().mul_f64(1.25) + Duration::from_secs(1);
    assert_within(workload, limit);
}

fn assert_within(workload: &MakespanWorkload, limit: Duration) {
    for seed in 0..SEEDS {
        let makespan = measure_makespan(seed, workload).unwrap().makespan;
        assert!(
            makespan <= limit,
            "seed {seed} took {makespan:.1?} instead of {limit:.1?} for {workload}"
        );
    }
}

fn compare_generated(seeds: std::ops::Range<u64>, nodes: &str) -> MakespanSummary {
    let nodes: NodeCountRange = nodes.parse().unwrap();
    let compare = |&seed: &u64| MakespanComparison::run(seed, nodes.for_seed(seed));
    let mut summary = MakespanSummary::default();
    map_in_order(&Vec::from_iter(seeds), threads(), compare, |run| {
        summary.runs.push(run.unwrap());
        true
    });
    summary
}
