//! Tests of scheduling on a fast node and a slow one.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_protocol::{
    Event, JobId, JobSpec, LeasedTaskBatch, Message, NodeSpeed, PauseReason,
    TaskResourceRequirements,
};

use crate::harness::{TestCluster, id, submit_with};

const SLOW: u8 = 0;
const FAST: u8 = 1;
const FAST_SLOTS: u32 = 2;

#[test]
fn fast_node_gets_a_single_task_whoever_arbitrates() {
    for nonce in 0..8 {
        let mut cluster = slow_node();
        add_fast_node(&mut cluster);
        let job = submit_tasks(&mut cluster, 1, |spec| spec.nonce = nonce);

        assert_eq!(running(&cluster, FAST, job).len(), 1);
        assert!(running(&cluster, SLOW, job).is_empty());
    }
}

#[test]
fn fast_node_that_claims_nothing_is_not_waited_for() {
    // A node's requests to itself cannot be dropped, so look for a job that the slow one arbitrates.
    let ran_on_slow_node = (0..8).any(|nonce| {
        let mut cluster = slow_node();
        add_fast_node(&mut cluster);
        cluster.drop_filter =
            |message| matches!(message, Message::WorkRequest { slots, .. } if *slots == FAST_SLOTS);
        let job = submit_tasks(&mut cluster, 1, |spec| spec.nonce = nonce);
        let [on_slow, on_fast] = [SLOW, FAST].map(|node| running(&cluster, node, job).len());
        assert_eq!(on_slow + on_fast, 1);
        on_slow == 1
    });
    assert!(ran_on_slow_node);
}

#[test]
fn fast_node_whose_memory_is_taken_is_not_waited_for() {
    let mut cluster = slow_node();
    cluster.memory_bytes = 1 << 30;
    add_fast_node(&mut cluster);
    let first = submit_tasks(&mut cluster, 1, |spec| {
        spec.stages[0].resources = TaskResourceRequirements::with_memory(1 << 30);
    });
    assert_eq!(running_task_count(&cluster, FAST, first), 1);

    let second = submit_tasks(&mut cluster, 2, |spec| spec.nonce = 1);
    assert_eq!(running_task_count(&cluster, SLOW, second), 1);
}

#[test]
fn second_attempt_goes_elsewhere_if_the_fastest_node_gives_it_back() {
    const MEDIUM: u8 = 2;
    // For some of these jobs, the node that joins last takes over as the arbiter.
    for nonce in 0..16 {
        let (mut cluster, job) = straggler_and_fast_node(|spec| spec.nonce = nonce);
        cluster.speed = NodeSpeed::from_factor(4.0);
        cluster.add(MEDIUM, BTreeMap::new());
        cluster.advance(Duration::from_secs(15));
        // A new arbiter does not know that the attempt was speculative, and offers it once more.
        for _ in 0..2 {
            if let Some(batch) = running(&cluster, FAST, job).first() {
                let (lease, tasks) = (batch.lease, vec![batch.tasks[0].0]);
                cluster.handle(id(FAST), Event::Released { lease, tasks });
                cluster.advance(Duration::from_secs(1));
            }
        }

        assert_eq!(running_task_count(&cluster, MEDIUM, job), 1);
    }
}

#[test]
fn fast_node_that_joins_repeats_a_running_task() {
    let (cluster, job) = straggler_and_fast_node(|_| ());

    assert_eq!(running(&cluster, SLOW, job).len(), 1);
    assert!(running(&cluster, FAST, job)[0].is_speculative);
}

#[test]
fn task_is_not_repeated_if_its_job_forbids_that() {
    let forbid: [fn(&mut JobSpec); 3] = [
        |spec| spec.stages[0].options.no_speculation = true,
        |spec| spec.options.parallel_max = Some(1),
        |spec| spec.stages[0].retry.lost_max = 0,
    ];
    for change in forbid {
        let (cluster, job) = straggler_and_fast_node(change);
        assert_eq!(running(&cluster, SLOW, job).len(), 1);
        assert!(running(&cluster, FAST, job).is_empty());
    }
}

#[test]
fn task_is_repeated_within_the_parallel_limit() {
    let (cluster, job) = straggler_and_fast_node(|spec| spec.options.parallel_max = Some(2));
    assert_eq!(running(&cluster, FAST, job).len(), 1);
}

#[test]
fn second_attempt_gives_way_to_another_job() {
    let (mut cluster, first) = straggler_and_fast_node(|_| ());
    let second = submit_tasks(&mut cluster, FAST_SLOTS, |spec| spec.nonce = 1);

    assert_eq!(running_task_count(&cluster, FAST, second), FAST_SLOTS);
    assert!(running(&cluster, FAST, first).is_empty());
    assert_eq!(running(&cluster, SLOW, first).len(), 1);
}

#[test]
fn second_attempt_keeps_its_slot_once_it_is_the_only_one() {
    let (mut cluster, first) = straggler_and_fast_node(|_| ());
    let pause = Some(PauseReason::Hours);
    cluster.handle(id(SLOW), Event::PauseChanged(pause));
    cluster.advance(Duration::from_secs(1));
    let second = submit_tasks(&mut cluster, FAST_SLOTS, |spec| spec.nonce = 1);

    assert!(running(&cluster, FAST, first)[0].is_speculative);
    assert_eq!(running_task_count(&cluster, FAST, second), FAST_SLOTS - 1);
}

fn slow_node() -> TestCluster {
    TestCluster::with_slots(1, 1)
}

fn add_fast_node(cluster: &mut TestCluster) {
    cluster.speed = NodeSpeed::from_factor(8.0);
    cluster.slots = FAST_SLOTS;
    cluster.add(FAST, BTreeMap::new());
}

/// Starts a task on the slow node, and then adds the fast one.
fn straggler_and_fast_node(change: impl FnOnce(&mut JobSpec)) -> (TestCluster, JobId) {
    let mut cluster = slow_node();
    let job = submit_tasks(&mut cluster, 1, change);
    add_fast_node(&mut cluster);
    cluster.advance(Duration::from_secs(15));
    (cluster, job)
}

fn submit_tasks(cluster: &mut TestCluster, count: u32, change: impl FnOnce(&mut JobSpec)) -> JobId {
    let job = submit_with(cluster, SLOW, |spec| {
        spec.stages[0].count = count;
        change(spec);
    });
    cluster.advance(Duration::from_millis(2400));
    job
}

fn running(cluster: &TestCluster, number: u8, job: JobId) -> Vec<&LeasedTaskBatch> {
    let node = &cluster.cores[&id(number)];
    let of_job = node.batches.iter().filter(|it| it.lease.shard.job == job);
    of_job
        .filter(|it| !node.finished.contains(&it.lease))
        .collect()
}

fn running_task_count(cluster: &TestCluster, number: u8, job: JobId) -> u32 {
    let batches = running(cluster, number, job);
    let ranges = batches.iter().flat_map(|batch| &batch.tasks);
    ranges.map(|(range, _)| range.count).sum()
}
