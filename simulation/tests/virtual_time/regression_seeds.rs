//! Seeds that once violated an invariant.
//!
//! Do not add to these. Any change of the protocol can make a seed miss the situation that it was
//! recorded for, and nothing shows that. A scripted scenario or a planted bug can be seen to fail.

use swarm_simulation::{FaultKind, FaultKindSet, SimAdmissionAndAttackMode, SimScenario};

use crate::support::assert_invariants_hold;

/// Regression: nine reconnections in twelve seconds each doubled the backoff of a repair that lacked
/// space, and the next attempt came after eight minutes.
#[test]
fn burst_of_failed_repairs_does_not_delay_the_next() {
    assert_holds(9_700_000_824, 3);
}

/// Regression: the only node that could take a second copy was silent for a moment, without losing
/// its link, and no repair followed.
#[test]
fn repair_waits_for_briefly_silent_node() {
    assert_holds(9_700_000_729, 3);
}

/// Regression: a node crashed between syncing a release and announcing it, and the simulator took
/// its later deletion for a violation.
#[test]
fn release_that_was_synced_before_a_crash_counts() {
    assert_holds(9_700_000_690, 4);
}

/// Regression: a coordinator lost its disk, took a job for new, and then learned that it was a
/// holder itself. Nobody verified that.
#[test]
fn coordinator_verifies_holders_that_it_learns_late() {
    assert_holds(9_800_000_596, 3);
}

/// Regression: while the copy of an output waited for a full node, both of its holders lost their
/// disks. The result was recorded although no node had the output.
#[test]
fn holders_that_reconnect_during_a_copy_are_verified() {
    assert_holds(9_800_001_736, 7);
}

/// Regression: a detachment was acknowledged although no other node had room for a result.
#[test]
fn detachment_needs_a_second_copy_of_each_result() {
    assert_holds(9_800_002_049, 4);
    assert_holds(9_800_004_660, 3);
}

/// Regression: a holder that had lost its disk fell silent during its verification. Its link
/// survived, so it never reconnected and was not asked again.
#[test]
fn silent_holder_is_verified_later() {
    assert_holds_open_and_closed(&SimScenario {
        slow_links: true,
        ..recorded_scenario(9_900_003_601, 7)
    });
}

/// Regression: a task's last failure was not recorded, because a report of it from an earlier epoch
/// was still waiting for a copy. That report was then dropped, and the job never finished.
#[test]
fn report_from_earlier_epoch_does_not_hide_a_failure() {
    assert_holds(9_910_001_515, 6);
}

/// Regression: an arbiter woke from a long suspension, and rejected an attempt as if no node had had
/// room for its output all that time.
#[test]
fn suspension_does_not_count_as_waiting_for_space() {
    assert_holds(9_910_003_581, 3);
}

/// Regression: an isolated arbiter held back a result while its holders lost their disks. They were
/// verified before the result was recorded, so its blob was never repaired.
#[test]
fn holders_of_withheld_result_are_verified() {
    assert_holds(71, 6);
}

/// Regression: the messages about a release were lost, and the node that had made it held nothing
/// more of the job, so it never repeated them.
#[test]
fn release_spreads_from_node_without_references() {
    assert_holds(201, 9);
}

/// Regression: an arbiter without room for the inputs of its own tasks gave them back, and granted
/// them to itself again before any other node could ask.
#[test]
fn tasks_leave_a_node_without_room_for_their_inputs() {
    assert_holds(193, 4);
}

/// A shard finished while its new arbiter was waiting for promises, so a worker's outcomes were
/// never acknowledged, and their outputs never freed.
#[test]
fn outcomes_are_acknowledged_if_the_shard_finishes_during_a_takeover() {
    assert_invariants_hold([SimScenario::new(9_920_006_029, 5)]);
}

/// A node without room for a task's inputs releases it. Waiting for a checkpoint then outlasted the
/// node's backoff, so it claimed the task again for ever.
#[test]
fn task_that_a_full_node_releases_runs_elsewhere() {
    assert_invariants_hold([SimScenario {
        checkpoints: true,
        ..SimScenario::new(9_930_001_364, 6)
    }]);
}

/// An arbiter recorded a result after its worker had lost its disk, and after another replica had
/// taken over the repairs. Neither of them verified the worker's copy.
#[test]
fn holders_are_verified_if_a_former_replica_records_their_results() {
    assert_invariants_hold([SimScenario::new(9_001_607, 8)]);
}

/// An arbiter without a job's blobs learned that the job had finished, and kept its tasks queued.
#[test]
fn tasks_leave_the_queue_when_their_job_finishes_elsewhere() {
    assert_invariants_hold([SimScenario::new(12_300_152, 6)]);
}

/// A slow arbiter's grant to itself expired before it started, and a checker took the lost attempt for
/// one without a grant.
#[test]
fn own_grant_may_expire_before_it_starts() {
    assert_invariants_hold([SimScenario::new(14_140_010, 7)]);
}

/// Runs a seed in both an open and a closed swarm, because a seed reproduces its bug only in the
/// mode in which it was found.
fn assert_holds(seed: u64, nodes: usize) {
    assert_holds_open_and_closed(&recorded_scenario(seed, nodes));
}

fn assert_holds_open_and_closed(scenario: &SimScenario) {
    let modes = [
        SimAdmissionAndAttackMode::Open,
        SimAdmissionAndAttackMode::Closed,
    ];
    assert_invariants_hold(modes.map(|mode| SimScenario {
        mode,
        ..scenario.clone()
    }));
}

/// The scenario of a regression seed, without the faults that were added after it was found.
fn recorded_scenario(seed: u64, nodes: usize) -> SimScenario {
    SimScenario {
        faults: FaultKindSet::all().without(FaultKind::OwnerPause),
        ..SimScenario::new(seed, nodes)
    }
}
