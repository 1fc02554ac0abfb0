//! The supervisor of the slots: assigns queued requests to idle slots, and restarts slots that were
//! killed or have panicked.
//!
//! Invariant: the request of a slot that died is queued again only after the slot's processes are
//! gone and its tasks are back in the lease.
//!
//! Interrupted tasks are not reported as lost at once, which would count towards `retry.lost_max`
//! although this node can still run them. They run again with the same attempt number.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use ractor::{Actor, ActorId, ActorProcessingErr, ActorRef, SpawnErr, SupervisionEvent};
use swarm_api::format_error_chain;
use swarm_executor::WasmHostHandle;
use tokio::sync::OwnedSemaphorePermit;

use super::actor::SlotActor;
use super::thread::TaskSlotThreadConfig;
use super::{SharedTaskSlotState, WorkRequest};

/// How many slots may die while they work on one request. The request is then dropped, since it may
/// be the cause, and its lease releases the remaining tasks to other nodes.
const INTERRUPTIONS_MAX: u8 = 3;

pub(super) struct SlotSupervisor;

pub(super) struct SlotSupervisorArguments {
    pub(super) count: usize,
    pub(super) first_host: WasmHostHandle,
    pub(super) shared: Arc<SharedTaskSlotState>,
}

pub(super) enum SlotSupervisorMessage {
    /// A request for the next idle slot. The permit counts it against the queue capacity.
    Enqueue {
        request: WorkRequest,
        permit: OwnedSemaphorePermit,
    },
    /// A slot has started, or has finished its request.
    Idle { slot: usize, actor: ActorId },
}

pub(super) struct SlotSupervisorState {
    shared: Arc<SharedTaskSlotState>,
    slots: Vec<SupervisedSlot>,
    /// The numbers of the idle slots. The lowest is used first, so that consecutive leases of a job
    /// reuse the same warm wasm host.
    idle: BTreeSet<usize>,
    queue: VecDeque<SlotWorkRequest>,
}

struct SupervisedSlot {
    actor: ActorRef<Arc<WorkRequest>>,
    thread_lock: Arc<Mutex<()>>,
    running: Option<SlotWorkRequest>,
    /// The work request that this slot's previous actor was serving when it died. It waits here
    /// until the replacement actor is idle.
    interrupted: Option<SlotWorkRequest>,
}

/// A work request that is queued or assigned to a slot. Its lease stays open while this value
/// exists, even during a slot restart.
struct SlotWorkRequest {
    request: Arc<WorkRequest>,
    interruptions: u8,
    queue_permit: Option<OwnedSemaphorePermit>,
}

impl Actor for SlotSupervisor {
    type Msg = SlotSupervisorMessage;
    type State = SlotSupervisorState;
    type Arguments = SlotSupervisorArguments;

    async fn pre_start(
        &self,
        myself: ActorRef<SlotSupervisorMessage>,
        SlotSupervisorArguments {
            count,
            first_host,
            shared,
        }: SlotSupervisorArguments,
    ) -> Result<SlotSupervisorState, ActorProcessingErr> {
        let mut first_host = Some(first_host);
        let mut slots = Vec::new();
        for number in 0..count {
            let thread_lock = Arc::default();
            let config = TaskSlotThreadConfig {
                number,
                wasm_host: first_host.take(),
                shared: Arc::clone(&shared),
                thread_lock: Arc::clone(&thread_lock),
            };
            let actor = spawn_slot(&myself, config).await?;
            slots.push(SupervisedSlot {
                actor,
                thread_lock,
                running: None,
                interrupted: None,
            });
        }
        Ok(SlotSupervisorState {
            shared,
            slots,
            idle: BTreeSet::new(),
            queue: VecDeque::new(),
        })
    }

    async fn handle(
        &self,
        _: ActorRef<SlotSupervisorMessage>,
        message: SlotSupervisorMessage,
        state: &mut SlotSupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            SlotSupervisorMessage::Enqueue { request, permit } => {
                state.queue.push_back(SlotWorkRequest {
                    request: Arc::new(request),
                    interruptions: 0,
                    queue_permit: Some(permit),
                });
            }
            SlotSupervisorMessage::Idle { slot, actor } => state.on_idle(slot, actor),
        }
        state.dispatch();
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<SlotSupervisorMessage>,
        event: SupervisionEvent,
        state: &mut SlotSupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        match event {
            SupervisionEvent::ActorFailed(actor, error) => {
                state
                    .restart(&myself, actor.get_id(), &error.to_string())
                    .await?;
            }
            SupervisionEvent::ActorTerminated(actor, last_state, reason) => {
                // ractor hands over the state of a killed actor, and the slot's processes run until
                // that is dropped.
                drop(last_state);
                state
                    .restart(
                        &myself,
                        actor.get_id(),
                        reason.as_deref().unwrap_or("stopped"),
                    )
                    .await?;
            }
            _ => {}
        }
        Ok(())
    }
}

impl SlotSupervisorState {
    fn on_idle(&mut self, number: usize, actor: ActorId) {
        let slot = &mut self.slots[number];
        // Ignore an idle message from an actor that has died and been replaced. This can happen
        // because ractor delivers supervision events ahead of ordinary messages.
        if slot.actor.get_id() != actor {
            return;
        }
        slot.running = None;
        if let Some(mut assignment) = slot.interrupted.take() {
            assignment.interruptions += 1;
            if assignment.interruptions < INTERRUPTIONS_MAX {
                self.queue.push_front(assignment);
            }
        }
        self.idle.insert(number);
    }

    fn dispatch(&mut self) {
        while let Some(&number) = self.idle.first()
            && let Some(mut assignment) = self.queue.pop_front()
        {
            self.idle.remove(&number);
            assignment.queue_permit.take();
            let slot = &mut self.slots[number];
            // If the actor has just died, its supervision event follows and the request counts as
            // interrupted.
            let _died = slot.actor.send_message(Arc::clone(&assignment.request));
            slot.running = Some(assignment);
        }
    }

    async fn restart(
        &mut self,
        myself: &ActorRef<SlotSupervisorMessage>,
        actor: ActorId,
        reason: &str,
    ) -> Result<(), SpawnErr> {
        let Some(number) = self
            .slots
            .iter()
            .position(|slot| slot.actor.get_id() == actor)
        else {
            return Ok(());
        };
        tracing::error!(slot = number, reason, "a slot died; restarting it");
        self.idle.remove(&number);
        let slot = &mut self.slots[number];
        if let Some(assignment) = slot.running.take() {
            slot.interrupted = Some(assignment);
        }
        let config = TaskSlotThreadConfig {
            number,
            wasm_host: None,
            shared: Arc::clone(&self.shared),
            thread_lock: Arc::clone(&slot.thread_lock),
        };
        slot.actor = spawn_slot(myself, config).await?;
        Ok(())
    }
}

async fn spawn_slot(
    supervisor: &ActorRef<SlotSupervisorMessage>,
    config: TaskSlotThreadConfig,
) -> Result<ActorRef<Arc<WorkRequest>>, SpawnErr> {
    let number = config.number;
    let slot = SlotActor {
        number,
        supervisor: supervisor.clone(),
    };
    let (actor, _task) = Actor::spawn_linked(None, slot, config, supervisor.get_cell())
        .await
        .inspect_err(|error| {
            tracing::error!(
                slot = number,
                error = format_error_chain(error),
                "cannot start a slot"
            )
        })?;
    Ok(actor)
}
