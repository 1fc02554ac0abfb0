//! Keeps blocking work off the async threads.

use std::{panic, thread};

use swarm_api::{ApiError, ErrorCode};

/// Runs a closure on tokio's blocking thread pool, and propagates its panic.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) => panic::resume_unwind(error.into_panic()),
    }
}

/// Waits for async work from synchronous code, such as the job file reader. The caller may be on a
/// runtime's only thread, so the work gets a thread and a runtime of its own.
pub fn block_on_thread<T: Send>(
    work: impl AsyncFnOnce() -> Result<T, ApiError> + Send,
) -> Result<T, ApiError> {
    let run = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build().map_err(|error| {
            ApiError::with_cause(ErrorCode::Failed, "cannot start a thread", &error)
        })?;
        runtime.block_on(work())
    };
    let joined = thread::scope(|scope| scope.spawn(run).join());
    joined.unwrap_or_else(|panic| panic::resume_unwind(panic))
}
