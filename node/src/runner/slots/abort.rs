//! Interrupts the blocking work of a slot whose actor has died.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use swarm_executor::StoppableProcess;
use tokio_util::sync::CancellationToken;

/// A signal that aborts the work on a slot's thread. The slot's actor raises it at most once, and
/// the thread observes it.
#[derive(Default)]
pub(in crate::runner) struct AbortSignal {
    token: CancellationToken,
    /// Cancels the latest batch. Weak, so that it does not keep a process alive.
    cancel_handle: Mutex<Option<Weak<dyn StoppableProcess>>>,
}

impl AbortSignal {
    /// Arranges for a batch to be cancelled when the signal is raised, or now if it has been.
    pub(in crate::runner) fn register(&self, cancel_handle: &Arc<dyn StoppableProcess>) {
        // Store the handle before checking the signal. `raise` sets the signal before reading the
        // handle, so in a race at least one of the two cancels the batch.
        *self.cancel_handle.lock() = Some(Arc::downgrade(cancel_handle));
        if self.is_raised() {
            cancel_handle.stop();
        }
    }

    pub(in crate::runner) fn is_raised(&self) -> bool {
        self.token.is_cancelled()
    }

    /// Cancels the running batch without waiting for its processes to exit.
    pub(super) fn raise(&self) {
        self.token.cancel();
        if let Some(cancel_handle) = self.cancel_handle.lock().as_ref().and_then(Weak::upgrade) {
            cancel_handle.stop();
        }
    }

    /// Blocks the thread on `future`. Returns `None` if the signal is raised first.
    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        futures::executor::block_on(self.token.run_until_cancelled(future))
    }
}
