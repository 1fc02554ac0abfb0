//! Nodes that cannot start some tasks, for example because a program is not installed.

use std::cell::Cell;

use swarm_protocol::{AttemptStatus, JobState, NodeId, Outcome};

use crate::harness::{TestCluster, finish_all, id, status, submit_with};

/// Runs a job of 100 tasks on seven nodes, of which only those selected by `can_start` accept them.
/// Returns the job's final state and the number of rejections.
fn run(can_start: impl Fn(NodeId) -> bool) -> (JobState, u32) {
    let mut cluster = TestCluster::new(7);
    // Each arbiter learns of rejections separately, so the job has only one.
    let job = submit_with(&mut cluster, 0, |spec| spec.stages[0].shard_tasks = 100);
    let rejected = Cell::new(0);
    finish_all(&mut cluster, |node| {
        if can_start(node) {
            return Outcome::without_output(AttemptStatus::Exited(0));
        }
        rejected.set(rejected.get() + 1);
        Outcome::without_output(AttemptStatus::Rejected("it is not installed".into()))
    });
    (
        status(&mut cluster, 0, job).unwrap().state(),
        rejected.get(),
    )
}

#[test]
fn tasks_run_on_the_only_node_that_can_start_them() {
    let (state, rejected) = run(|node| node == id(6));
    assert_eq!(state, JobState::Done);
    assert_eq!(rejected, 6, "every other node should reject exactly once");
}

#[test]
fn job_fails_if_no_node_can_start_its_tasks() {
    let (state, rejected) = run(|_| false);
    assert_eq!(state, JobState::Failed);
    assert!(rejected > 7, "every node should have tried");
}
