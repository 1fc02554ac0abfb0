//! Scripted scenarios for the placement and repair of blobs.

use std::time::Duration;

use swarm_simulation::{
    DataTrafficOptions, ScriptedFaultSimulation, SimTaskOutputKind, SimTaskScript,
    simulate_data_traffic,
};

const MIB: u64 = 1 << 20;

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Tasks that run for `time` and write a file of 300 kB.
fn writing_files(time: Duration) -> SimTaskScript {
    SimTaskScript {
        output: SimTaskOutputKind::UniqueFile,
        output_bytes: (300_000, 300_000),
        ..SimTaskScript::running_for(time)
    }
}

#[test]
fn job_larger_than_any_disk_survives_its_submitter_and_any_other_node() {
    for other in 1..9 {
        let mut swarm = ScriptedFaultSimulation::from_seed(other as u64)
            .with_nodes(9)
            .with_slots(1)
            .with_disks(1..9, 40 * MIB)
            .started();
        let job = swarm.submit_with_inputs(0, 60, 2 * MIB, writing_files(secs(10)));
        swarm.destroy(0);
        swarm.destroy(other);
        swarm.run_to_end(job);
        assert_eq!(swarm.failed_task_count(job), 0);
        swarm.heal_and_settle().unwrap();
    }
}

#[test]
fn every_disk_may_be_lost_if_one_goes_at_a_time() {
    let mut swarm = ScriptedFaultSimulation::from_seed(3)
        .with_slots(1)
        .started();
    let job = swarm.submit_with_inputs(0, 60, MIB, writing_files(secs(10)));
    for node in 0..5 {
        swarm.wipe_disk(node);
        swarm.advance(secs(25));
    }
    swarm.run_to_end(job);
    assert_eq!(swarm.failed_task_count(job), 0);
    swarm.heal_and_settle().unwrap();
}

#[test]
fn holder_without_room_for_its_lost_inputs_no_longer_counts() {
    lose_a_node_after_another_has_shrunk(|swarm| swarm.submit_parked(0, 20, MIB));
}

#[test]
fn holder_without_room_for_its_lost_outputs_no_longer_counts() {
    lose_a_node_after_another_has_shrunk(|swarm| {
        let job = swarm.submit(0, 40, writing_files(secs(1)));
        swarm.run_to_end(job);
    });
}

fn lose_a_node_after_another_has_shrunk(submit: impl Fn(&mut ScriptedFaultSimulation)) {
    for (shrunk, lost) in [(1, 2), (2, 3), (3, 4), (4, 1)] {
        let mut swarm = ScriptedFaultSimulation::from_seed(7).started();
        submit(&mut swarm);
        swarm.advance(secs(10));
        swarm.replace_disk(shrunk, MIB / 4);
        swarm.advance(secs(60));
        swarm.destroy(lost);
        swarm.heal_and_settle().unwrap();
    }
}

#[test]
fn silent_holder_is_replaced_only_after_the_repair_delay() {
    let mut swarm = ScriptedFaultSimulation::from_seed(4)
        .with_repair_delay(secs(60))
        .started();
    swarm.submit_parked(0, 20, MIB);
    swarm.advance(secs(5));
    let transfers = |it: &ScriptedFaultSimulation| it.counts().event_count("blob transferred");
    assert_eq!(transfers(&swarm), 2 * 20);

    for node in 1..5 {
        swarm.isolate_for(node, secs(20));
        swarm.advance(secs(40));
    }
    assert_eq!(transfers(&swarm), 2 * 20);

    swarm.crash(2);
    swarm.run_until(|it| transfers(it) > 2 * 20);
    swarm.heal_and_settle().unwrap();
}

#[test]
fn tasks_wait_free_of_charge_for_the_only_node_with_their_inputs() {
    let mut swarm = ScriptedFaultSimulation::from_seed(5).started();
    let job = swarm.submit_attached(1, 20, 10 * MIB, writing_files(secs(1)));
    swarm.crash(1);
    swarm.advance(secs(100));
    swarm.query_status(0, job);
    swarm.advance(secs(5));
    assert!(!swarm.is_finished(job));

    swarm.restart(1);
    swarm.run_to_end(job);
    assert_eq!(swarm.failed_task_count(job), 0);
}

#[test]
fn returning_node_is_a_replica_only_if_it_stores_the_inputs() {
    for (capacity_bytes, has_room) in [(4 * MIB, false), (400 * MIB, true)] {
        let mut swarm = ScriptedFaultSimulation::from_seed(6)
            .with_nodes(2)
            .with_disks(1..2, capacity_bytes)
            .started();
        swarm.crash(1);
        swarm.advance(secs(30));
        let job = swarm.submit_with_inputs(0, 2, 10 * MIB, writing_files(secs(100)));
        assert!(!swarm.query_has_replica(0, job));

        swarm.restart(1);
        swarm.advance(secs(30));
        for node in 0..2 {
            assert_eq!(swarm.query_has_replica(node, job), has_room);
        }
    }
}

#[test]
fn submitter_sends_few_inputs_twice_in_a_sparse_swarm() {
    let report = simulate_data_traffic(&DataTrafficOptions {
        nodes: 40,
        tasks: 200,
        input_mb: 10,
        output_mb: 5,
        task_secs: 2,
        mbit: 1000,
        seed: 0,
    })
    .unwrap();
    let sent_bytes = report.submitter.blob_bytes_sent;
    // A worker may be granted a task whose input is still on its way to another node.
    assert!(sent_bytes <= report.input_bytes * 12 / 10, "{report}");
    let others = report.other_nodes.iter();
    let stored_bytes: u64 = others.map(|node| node.blob_bytes_stored).sum();
    let job_bytes = report.input_bytes + report.output_bytes;
    assert!(stored_bytes <= job_bytes * 22 / 10, "{report}");
}
