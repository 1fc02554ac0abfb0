//! The thread on which a slot does its blocking work: reserving resources, and running batch after
//! batch.
//!
//! It is a dedicated thread, because tasks run for hours and a node may have more slots than tokio
//! has blocking threads. No process is spawned from it, so wasm hosts and persistent workers do not
//! receive their parent-death signal when it exits.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::{io, thread};

use parking_lot::Mutex;
use swarm_api::format_error_chain;
use swarm_executor::{PersistentWorker, WasmHostError, WasmHostHandle};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::{AbortSignal, SharedTaskSlotState, WorkRequest};
use crate::runner::batch::{BatchSlotResources, TaskBatchRunner};
use crate::runner::reservations::TaskResourceReservation;
use crate::runner::stage::StageExecutable;

/// The configuration with which a slot is started or restarted.
pub(super) struct TaskSlotThreadConfig {
    pub(super) number: usize,
    pub(super) wasm_host: Option<WasmHostHandle>,
    pub(super) shared: Arc<SharedTaskSlotState>,
    /// Held by the slot's thread for its lifetime, so that a restarted slot waits until its
    /// predecessor has cleaned up.
    pub(super) thread_lock: Arc<Mutex<()>>,
}

/// The handle of a slot's thread. Dropping it does not block: the thread cancels its batch, kills
/// its processes and exits.
pub(super) struct TaskSlotThread {
    requests: mpsc::Sender<Arc<WorkRequest>>,
    idle: UnboundedReceiver<()>,
    abort: Arc<AbortSignal>,
}

/// A slot's thread exited while its actor was still running.
#[derive(Debug, thiserror::Error)]
#[error("the slot's thread panicked")]
pub(super) struct SlotThreadPanicError;

impl TaskSlotThread {
    pub(super) fn spawn(
        TaskSlotThreadConfig {
            number,
            wasm_host,
            shared,
            thread_lock,
        }: TaskSlotThreadConfig,
    ) -> io::Result<Self> {
        let (requests, request_receiver) = mpsc::channel();
        let (idle_sender, idle) = unbounded_channel();
        let abort = Arc::new(AbortSignal::default());
        let runner = SlotThreadState {
            number,
            wasm_host,
            shared,
            abort: Arc::clone(&abort),
        };
        thread::Builder::new()
            .name(format!("slot-{number}"))
            .spawn(move || {
                let _exclusive = thread_lock.lock();
                runner.serve(&request_receiver, &idle_sender);
            })?;
        Ok(Self {
            requests,
            idle,
            abort,
        })
    }

    pub(super) fn submit(&self, request: Arc<WorkRequest>) -> Result<(), SlotThreadPanicError> {
        self.requests
            .send(request)
            .map_err(|_| SlotThreadPanicError)
    }

    /// Waits until the thread has started, or has finished the submitted request.
    pub(super) async fn wait_until_idle(&mut self) -> Result<(), SlotThreadPanicError> {
        self.idle.recv().await.ok_or(SlotThreadPanicError)
    }
}

impl Drop for TaskSlotThread {
    fn drop(&mut self) {
        self.abort.raise();
    }
}

/// The state owned by a slot's thread.
struct SlotThreadState {
    number: usize,
    /// The slot's wasm host, reused across the batches and leases that may share it.
    wasm_host: Option<WasmHostHandle>,
    shared: Arc<SharedTaskSlotState>,
    abort: Arc<AbortSignal>,
}

impl SlotThreadState {
    fn serve(mut self, requests: &mpsc::Receiver<Arc<WorkRequest>>, idle: &UnboundedSender<()>) {
        while idle.send(()).is_ok()
            && let Ok(request) = requests.recv()
        {
            if let Err(error) = self.serve_request(&request) {
                // The lease reports tasks that no slot takes as lost.
                tracing::error!(
                    error = format_error_chain(&error),
                    "cannot run tasks: failed to start a wasm host"
                );
            }
        }
    }

    /// Runs batches until the lease has no task left, or the slot is aborted.
    fn serve_request(&mut self, request: &WorkRequest) -> Result<(), WasmHostError> {
        let shared = Arc::clone(&self.shared);
        // Reserve again for each batch, since the stage's memory estimate may have changed.
        while self.should_continue(request)
            && let Some((_slots, reservation)) = self
                .abort
                .block_on(shared.resources.acquire(&request.stage))
        {
            let _busy = SlotBusyGuard::new(&shared.busy_count);
            self.run_batch(request, &reservation)?;
            // A persistent worker keeps its reservation for the whole lease: two jobs that need the
            // same GPU would otherwise evict each other after every task.
            while reservation.has_worker_matching(PersistentWorker::is_running)
                && self.should_continue(request)
            {
                self.run_batch(request, &reservation)?;
            }
            if let Some(key) = request
                .stage
                .worker_key()
                .filter(|_| reservation.has_worker_matching(PersistentWorker::is_running))
            {
                let pool = request.stage.worker_pool();
                shared.resources.park(key, pool, reservation);
            }
        }
        Ok(())
    }

    fn should_continue(&self, request: &WorkRequest) -> bool {
        !request.tasks.is_drained() && !self.abort.is_raised()
    }

    /// Chooses the backend for the stage's program, and runs one batch on it, or all that a server gets.
    fn run_batch(
        &mut self,
        request: &WorkRequest,
        reservation: &TaskResourceReservation,
    ) -> Result<(), WasmHostError> {
        let SharedTaskSlotState {
            wasm_hosts,
            live_logs,
            metrics,
            ..
        } = &*self.shared;
        let context = BatchSlotResources {
            slot: self.number,
            reservation,
            abort: &self.abort,
            live_logs,
            metrics,
        };
        let mut batch = TaskBatchRunner::new(request, context);
        let mut persistent_worker = reservation.worker.lock();
        loop {
            let backend = match request.stage.executable() {
                StageExecutable::Module(module) => {
                    let host = wasm_hosts
                        .for_tenant(module.tenant(&request.stage), self.wasm_host.take())?;
                    module.backend(&request.stage, self.wasm_host.insert(host))
                }
                StageExecutable::Process(process) => {
                    process.backend(&request.stage, reservation, &mut persistent_worker)
                }
            };
            if let Err(error) = backend.map(|backend| batch.run(backend)) {
                batch.fail_next_task(&error);
            }
            if !batch.is_serving() {
                break;
            }
        }
        // Drop the wasm host if it has died. That removes its directories and frees disk space
        // before `report`, which may wait for free space.
        self.wasm_host.take_if(|host| !host.is_alive());
        persistent_worker.take_if(|worker| !worker.is_running());
        batch.report();
        Ok(())
    }
}

/// Counts a slot as busy until it is dropped, also by a panic.
struct SlotBusyGuard<'a>(&'a AtomicUsize);

impl<'a> SlotBusyGuard<'a> {
    fn new(busy_count: &'a AtomicUsize) -> Self {
        busy_count.fetch_add(1, Ordering::Relaxed);
        Self(busy_count)
    }
}

impl Drop for SlotBusyGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
