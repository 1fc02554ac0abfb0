//! Tests of leases whose inputs are unavailable or do not fit, and of the guards on their blobs.

use swarm_protocol::{
    AttemptStatus, BlobRef, Event, Hash, InputSource, StageSpec, StdinSource, TaskArray,
    TaskArrayParameter, TaskIndexRange, TaskParameterFiles, codec,
};
use swarm_store::{DiskBudget, SweepOutcome};
use tokio::time::timeout;

use super::{DEADLINE, RemoteBlob, TestNode, input, rejection, tasks};
use crate::blobs::collector::ExecutionCaches as _;

const BUDGET_BYTES: u64 = 1_000_000;

#[tokio::test]
async fn lease_is_released_while_its_input_is_on_an_offline_node() {
    let mut node = TestNode::start();
    let hash = Hash::of(b"elsewhere");
    node.add_remote_blob(hash, RemoteBlob::Offline);

    node.work.run(node.batch(vec![reading(&node, &[hash])]));

    assert_eq!(next_release(&mut node).await, [tasks(0, 1)]);
}

#[tokio::test]
async fn lease_is_released_while_the_disk_has_no_room_for_its_input() {
    let mut node = node_with_budget();
    node.blobs.put(&vec![0; 600_000]).unwrap();
    let stage = reading(&node, &[remote_file(&node, 1, 600_000)]);

    node.work.run(node.batch(vec![stage]));

    assert_eq!(next_release(&mut node).await, [tasks(0, 1)]);
}

#[tokio::test]
async fn lease_keeps_only_the_tasks_whose_inputs_fit() {
    let mut node = node_with_budget();
    let files = [1, 2].map(|byte| remote_file(&node, byte, 600_000));
    let batch = node.batch(vec![reading(&node, &files)]);

    node.work.run(batch.clone());

    assert_eq!(next_release(&mut node).await, [tasks(1, 1)]);
    let outcomes = node.outcomes_of(batch.lease, 1).await;
    assert_eq!(outcomes[0].0, tasks(0, 1));
    assert_eq!(outcomes[0].1.status, AttemptStatus::Exited(0));
}

#[tokio::test]
async fn task_is_rejected_if_its_inputs_can_never_fit_together() {
    let mut node = node_with_budget();
    let shared_input = InputSource::File(remote_file(&node, 1, 600_000));
    let stage = StageSpec {
        inputs: vec![input("shared", shared_input)],
        ..reading(&node, &[remote_file(&node, 2, 600_000)])
    };

    let outcomes = node.run(stage).await;

    assert_eq!(
        rejection(&outcomes[0].1),
        "the task's inputs do not fit: 1.1 MiB are needed, but this node stores at most 0.9 MiB \
         (swarm start --disk)"
    );
}

#[tokio::test]
async fn inputs_are_guarded_while_their_lease_runs_and_their_stage_is_prepared() {
    let node = TestNode::start();
    let [item, shared] = [1, 2].map(|byte| remote_file(&node, byte, 100));
    let stage = StageSpec {
        program: node.stage("loops").program,
        inputs: vec![input("shared", InputSource::File(shared))],
        ..reading(&node, &[item])
    };
    let is_removed = |hash| node.blobs.begin_sweep().remove(hash).unwrap() == SweepOutcome::Removed;

    node.work.run(node.batch(vec![stage]));
    node.wait_until(|work| work.slots_busy() == 1).await;
    assert!(!node.work.evict_idle_stages() && !is_removed(item) && !is_removed(shared));

    node.work.stop_all();
    node.wait_until(|_| is_removed(item)).await;
    assert!(!is_removed(shared));
    node.wait_until(|work| work.evict_idle_stages()).await;
    assert!(is_removed(shared));
}

fn node_with_budget() -> TestNode {
    let node = TestNode::start();
    node.blobs.set_budget(DiskBudget::Bytes(BUDGET_BYTES));
    node
}

/// Makes a file of `len` times `byte` available from another node.
fn remote_file(node: &TestNode, byte: u8, len: usize) -> Hash {
    let content = vec![byte; len];
    let hash = Hash::of(&content);
    node.add_remote_blob(hash, RemoteBlob::Available(content));
    hash
}

/// A stage with a task for each file, which is its standard input.
fn reading(node: &TestNode, files: &[Hash]) -> StageSpec {
    let item = |hash: &Hash| TaskArrayParameter {
        text: "file".into(),
        source: TaskParameterFiles::File(BlobRef {
            hash: *hash,
            len: 0,
        }),
    };
    let items = Vec::from_iter(files.iter().map(item));
    StageSpec {
        count: items.len().try_into().unwrap(),
        elements: TaskArray::List(node.blobs.put(&codec::encode(&items)).unwrap()),
        stdin: StdinSource::Item,
        ..node.stage("returns")
    }
}

async fn next_release(node: &mut TestNode) -> Vec<TaskIndexRange> {
    loop {
        match timeout(DEADLINE, node.events.recv()).await.unwrap() {
            Some(Event::Released { tasks, .. }) => return tasks,
            Some(Event::WaitingForInputs { .. }) => {}
            other => panic!("{other:?}"),
        }
    }
}
