//! The actor of one slot. It owns the slot's thread, and through that the slot's processes.
//!
//! ractor's `kill` takes effect at the next await point and skips `post_stop`. The actor therefore
//! only awaits, and all cleanup happens by dropping its state, the [`TaskSlotThread`].

use std::sync::Arc;

use ractor::{Actor, ActorProcessingErr, ActorRef};

use super::WorkRequest;
use super::supervisor::SlotSupervisorMessage;
use super::thread::{TaskSlotThread, TaskSlotThreadConfig};

/// Receives one [`WorkRequest`] at a time, and notifies the supervisor whenever it can take the
/// next.
pub(super) struct SlotActor {
    pub(super) number: usize,
    pub(super) supervisor: ActorRef<SlotSupervisorMessage>,
}

impl Actor for SlotActor {
    type Msg = Arc<WorkRequest>;
    type State = TaskSlotThread;
    type Arguments = TaskSlotThreadConfig;

    async fn pre_start(
        &self,
        _: ActorRef<Arc<WorkRequest>>,
        config: TaskSlotThreadConfig,
    ) -> Result<TaskSlotThread, ActorProcessingErr> {
        Ok(TaskSlotThread::spawn(config)?)
    }

    async fn post_start(
        &self,
        myself: ActorRef<Arc<WorkRequest>>,
        thread: &mut TaskSlotThread,
    ) -> Result<(), ActorProcessingErr> {
        self.report_when_idle(&myself, thread).await
    }

    async fn handle(
        &self,
        myself: ActorRef<Arc<WorkRequest>>,
        request: Arc<WorkRequest>,
        thread: &mut TaskSlotThread,
    ) -> Result<(), ActorProcessingErr> {
        thread.submit(request)?;
        self.report_when_idle(&myself, thread).await
    }
}

impl SlotActor {
    async fn report_when_idle(
        &self,
        myself: &ActorRef<Arc<WorkRequest>>,
        thread: &mut TaskSlotThread,
    ) -> Result<(), ActorProcessingErr> {
        thread.wait_until_idle().await?;
        // A supervisor that has stopped also kills this actor.
        let _stopped = self.supervisor.send_message(SlotSupervisorMessage::Idle {
            slot: self.number,
            actor: myself.get_id(),
        });
        Ok(())
    }
}
