//! Slots: supervised actors, each of which runs the tasks of one lease at a time.
//!
//! ```text
//! lease ── WorkRequest ──▶ SlotSupervisor ──▶ SlotActor ──▶ TaskSlotThread ── batches ──▶ backend
//!                          queues, restarts   one per slot  owns the slot's processes
//! ```
//!
//! Invariants:
//! - an actor gets one message per lease, never one per task or batch, and does no blocking work;
//! - when an actor dies, its processes are killed and its unfinished tasks return to their lease
//!   without an outcome;
//! - actors are unnamed, because ractor's registry is shared by all nodes of a process.

mod abort;
mod actor;
mod supervisor;
mod thread;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use ractor::{ActorRef, ActorRuntime, SpawnErr};
use swarm_executor::{WasmHostHandle, WasmHostProcessPool};
use swarm_store::BlobStore;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

pub(super) use self::abort::AbortSignal;
use self::supervisor::{SlotSupervisor, SlotSupervisorArguments, SlotSupervisorMessage};
use super::metrics::TaskAttemptCounters;
use super::reservations::ResourcePool;
use super::server::RouterConnector;
use super::stage::{LeaseCheckpoints, PreparedStage};
use super::tasks::LeasedTaskQueue;
use crate::live_logs::LiveTaskOutputRegistry;

/// Capacity of the slot request queue. Leases wait while it is full.
const QUEUE_MAX: usize = 64;

/// A request for one slot to run the tasks of a lease until none is left.
pub(super) struct WorkRequest {
    pub(super) stage: Arc<PreparedStage>,
    pub(super) tasks: Arc<LeasedTaskQueue>,
    /// The blob store, with the lease's guard.
    pub(super) blobs: BlobStore,
    /// Set if the stage's tasks are checkpointed.
    pub(super) checkpoints: Option<Arc<LeaseCheckpoints>>,
    /// Set if the tasks serve calls.
    pub(super) router: Option<Arc<RouterConnector>>,
    /// Set if the calls use objects of their caller.
    pub(super) shared_objects: Option<Arc<RouterConnector>>,
    /// Receives a message when the request is dropped, and closes when all of the lease's are.
    pub(super) done: mpsc::Sender<()>,
}

impl Drop for WorkRequest {
    fn drop(&mut self) {
        let _already_notified = self.done.try_send(());
    }
}

/// The handle of a node's slots. Dropping it kills them.
pub(super) struct ExecutionSlotPool {
    supervisor: ActorRef<SlotSupervisorMessage>,
    /// Bounds the supervisor's queue, since its mailbox is unbounded.
    queue_capacity: Arc<Semaphore>,
    shared: Arc<SharedTaskSlotState>,
}

/// The state shared by all slots of a node.
struct SharedTaskSlotState {
    wasm_hosts: Arc<WasmHostProcessPool>,
    resources: Arc<ResourcePool>,
    live_logs: LiveTaskOutputRegistry,
    metrics: TaskAttemptCounters,
    busy_count: AtomicUsize,
}

/// The supervisor of the slots has stopped, so the node can run no more tasks.
#[derive(Debug, thiserror::Error)]
#[error("the slot supervisor has stopped")]
pub(super) struct SlotPoolStoppedError;

impl ExecutionSlotPool {
    /// Starts `count` slots on the current tokio runtime. The first one gets `first_host`.
    pub(super) fn start(
        count: usize,
        first_host: WasmHostHandle,
        wasm_hosts: Arc<WasmHostProcessPool>,
        resources: Arc<ResourcePool>,
        live_logs: LiveTaskOutputRegistry,
    ) -> Result<Self, SpawnErr> {
        let shared = Arc::new(SharedTaskSlotState {
            wasm_hosts,
            resources,
            live_logs,
            metrics: TaskAttemptCounters::new(),
            busy_count: AtomicUsize::new(0),
        });
        let arguments = SlotSupervisorArguments {
            count,
            first_host,
            shared: Arc::clone(&shared),
        };
        let (supervisor, _startup) = ActorRuntime::spawn_instant(None, SlotSupervisor, arguments)?;
        Ok(Self {
            supervisor,
            queue_capacity: Arc::new(Semaphore::new(QUEUE_MAX)),
            shared,
        })
    }

    /// The number of slots that are running tasks.
    pub(super) fn busy(&self) -> usize {
        self.shared.busy_count.load(Ordering::Relaxed)
    }

    pub(super) fn metrics(&self) -> &TaskAttemptCounters {
        &self.shared.metrics
    }

    /// Queues a request for one slot; waits while the queue is full.
    pub(super) async fn enqueue(&self, request: WorkRequest) {
        let permit = Arc::clone(&self.queue_capacity)
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        self.send(request, permit);
    }

    /// Queues a request for one slot, or drops it if the queue is full.
    pub(super) fn try_enqueue(&self, request: WorkRequest) {
        if let Ok(permit) = Arc::clone(&self.queue_capacity).try_acquire_owned() {
            self.send(request, permit);
        }
    }

    /// Waits until the supervisor has given up, which happens only if a slot cannot be started.
    pub(super) async fn stopped(&self) -> SlotPoolStoppedError {
        self.supervisor
            .wait(None)
            .await
            .expect("there is no timeout");
        SlotPoolStoppedError
    }

    /// The actors of the slots that are running now.
    #[cfg(test)]
    pub(super) fn actors(&self) -> Vec<ractor::ActorCell> {
        self.supervisor.get_children()
    }

    fn send(&self, request: WorkRequest, permit: OwnedSemaphorePermit) {
        // If the supervisor has stopped, the request is dropped, and the lease gives up its tasks
        // so that they run elsewhere.
        let _stopped = self
            .supervisor
            .send_message(SlotSupervisorMessage::Enqueue { request, permit });
    }
}

impl Drop for ExecutionSlotPool {
    fn drop(&mut self) {
        self.supervisor.kill();
    }
}
