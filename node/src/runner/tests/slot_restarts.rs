//! Slots that are killed or panic while they run WebAssembly tasks. The tests for native processes
//! are in `commands`.

use std::path::PathBuf;
use std::sync::atomic::Ordering;

use rustix::process::{Pid, test_kill_process};
use swarm_executor::OfferedCommands;
use swarm_protocol::{AttemptStatus, Outcome, OutputFileSpec, StageSpec, StdinSource, TaskArray};

use super::{SLOTS, TestNode, tasks};
use crate::live_logs::LiveTaskOutputRegistry;
use crate::runner::GenericResources;

#[tokio::test]
async fn killed_slot_restarts_and_runs_its_wasm_task_again() {
    let mut node = TestNode::start();
    let mut stage = StageSpec {
        count: 40,
        elements: TaskArray::Numbers { start: 0 },
        ..node.stage("waits_for_removal")
    };
    stage.stdin = StdinSource::Text("{{ 'wait' if item == 20 else '' }}".into());
    stage.outputs.push(OutputFileSpec {
        required: false,
        ..OutputFileSpec::required("unused")
    });
    let batch = node.batch(vec![stage]);
    node.work.run(batch.clone());
    node.outcomes_of(batch.lease, 39).await;

    // Kill the slots twice to check that this does not count as a wasm host crash, two of which
    // would fail the task.
    for _ in 0..2 {
        node.wait_until(|_| node.waiting_task().is_some()).await;
        let interrupted = node.waiting_task().unwrap();
        node.kill_slots_and_await_restart().await;
        // Wait until the processes have been reaped, since even a zombie would still accept
        // signals.
        node.wait_until(|_| {
            test_kill_process(interrupted.host).is_err() && !interrupted.marker.exists()
        })
        .await;
    }

    node.wait_until(|_| node.waiting_task().is_some()).await;
    std::fs::remove_dir(node.waiting_task().unwrap().marker).unwrap();
    assert_eq!(
        node.outcomes_of(batch.lease, 1).await,
        [(
            tasks(20, 1),
            Outcome::without_output(AttemptStatus::Exited(0))
        )]
    );
    assert_eq!(
        node.work.wasm_host_counts().crashed.load(Ordering::Relaxed),
        0
    );

    let endless = StageSpec {
        count: 10,
        elements: TaskArray::Numbers { start: 0 },
        ..node.stage("loops")
    };
    node.work.run(node.batch(vec![endless]));
    node.wait_until(|work| work.slots_busy() == SLOTS).await;
}

#[tokio::test]
async fn task_that_makes_every_slot_panic_is_released() {
    // A live log table sized for zero slots makes every slot panic right after it has started a
    // task.
    let mut node = TestNode::with_live_logs(
        OfferedCommands::default(),
        GenericResources::default(),
        LiveTaskOutputRegistry::new(0),
    );
    let outcomes = node.run(node.stage("loops")).await;
    assert_eq!(
        outcomes,
        [(tasks(0, 1), Outcome::without_output(AttemptStatus::Lost))]
    );
    assert_eq!(node.work.slots_busy(), 0);
    assert_eq!(node.work.0.slots.actors().len(), SLOTS);
    // Only the spare wasm host remains.
    node.wait_until(|work| work.wasm_host_counts().running.load(Ordering::Relaxed) == 1)
        .await;
}

/// A running task of the guest `waits_for_removal`.
struct BlockedTaskFixture {
    host: Pid,
    /// The task finishes when this directory is removed.
    marker: PathBuf,
}

impl TestNode {
    /// Kills the actors of all slots, and waits until each has been replaced.
    pub(super) async fn kill_slots_and_await_restart(&self) {
        let killed = self.work.0.slots.actors();
        assert_eq!(killed.len(), SLOTS);
        killed.iter().for_each(ractor::ActorCell::kill);
        self.wait_until(|work| {
            work.0
                .slots
                .actors()
                .iter()
                .filter(|actor| !killed.contains(actor))
                .count()
                == SLOTS
        })
        .await;
    }

    fn waiting_task(&self) -> Option<BlockedTaskFixture> {
        self.wasm_host_processes()
            .into_iter()
            .find_map(|(host, dir)| {
                let mut markers = std::fs::read_dir(dir)
                    .ok()?
                    .flatten()
                    .map(|entry| entry.path().join("waits"));
                Some(BlockedTaskFixture {
                    host,
                    marker: markers.find(|marker| marker.exists())?,
                })
            })
    }
}
