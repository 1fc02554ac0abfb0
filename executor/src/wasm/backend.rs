//! The backend for WebAssembly modules: sends a batch to a wasm host in one message.
//!
//! Invariant: after an error or a timeout the host is dead, so [`WasmHostHandle::is_alive`] tells
//! its owner to replace it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use swarm_protocol::AttemptStatus;

use super::exit::WasmHostExit;
use super::host::{WasmHostHandle, is_timeout};
use super::message::{WasmHostRequest, WasmHostResponse, WasmProgram};
use crate::backend::{
    Backend, BatchProgressListener, StoppableProcess, TaskBatchExecutionError, TaskDirectories,
    TaskResult,
};
use crate::task::{FinishedTask, TaskInvocation};

/// Extra time beyond a task's timeout that its wasm host has to respond before it is killed.
const RESPONSE_GRACE: Duration = Duration::from_secs(10);

/// Runs tasks of one module in a wasm host.
pub struct WasmBackend<'a> {
    host: &'a mut WasmHostHandle,
    program: WasmProgram,
}

impl<'a> WasmBackend<'a> {
    /// Creates a backend for `program`, whose code must be readable in the directories of `host`.
    pub const fn new(host: &'a mut WasmHostHandle, program: WasmProgram) -> Self {
        Self { host, program }
    }

    fn exchange(
        &mut self,
        tasks: Vec<TaskInvocation>,
        progress: &mut dyn BatchProgressListener,
    ) -> io::Result<Vec<TaskResult>> {
        let mut remaining = tasks.len();
        let timeout = Duration::from_millis(self.program.run_ms_max) + RESPONSE_GRACE;
        self.host
            .set_memory_limit(self.program.limits.memory_bytes_max);
        self.host
            .send_request(&WasmHostRequest::Run(self.program.clone(), tasks))?;
        loop {
            if remaining == 1 {
                progress.on_live_output(self.host.live_output());
            }
            match self.host.receive_response(timeout)? {
                WasmHostResponse::BatchResults {
                    finished,
                    is_last: true,
                } if finished.len() == remaining => {
                    return Ok(self.results(finished));
                }
                WasmHostResponse::BatchResults {
                    finished,
                    is_last: false,
                } if finished.len() < remaining => {
                    progress.on_long_task(self.results(finished));
                    remaining = 1;
                }
                WasmHostResponse::TimedOut => {
                    self.host.process().stop();
                    let captured = self
                        .host
                        .measure_captured(self.program.limits.stdout_bytes_max);
                    return Ok(self.results(vec![FinishedTask {
                        status: AttemptStatus::TimedOut,
                        captured,
                    }]));
                }
                // The child process reported a number of results that does not match the tasks sent
                // to it, so treat the response as a protocol violation.
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    }

    fn results(&mut self, finished: Vec<FinishedTask>) -> Vec<TaskResult> {
        let is_trap = |it: &FinishedTask| matches!(it.status, AttemptStatus::Trapped(_));
        self.host.has_trapped |= finished.iter().any(is_trap);
        finished
            .into_iter()
            .map(|finished| TaskResult {
                output: self.host.take_captured(finished.captured),
                finished,
                changes: None,
                discarded_files: Vec::new(),
                usage: None,
            })
            .collect()
    }
}

impl Backend for WasmBackend<'_> {
    fn directories(&self) -> TaskDirectories<'_> {
        self.host.directories()
    }

    fn cancel_handle(&self) -> Arc<dyn StoppableProcess> {
        self.host.process().clone()
    }

    fn run(
        &mut self,
        tasks: Vec<TaskInvocation>,
        progress: &mut dyn BatchProgressListener,
    ) -> Result<Vec<TaskResult>, TaskBatchExecutionError> {
        self.exchange(tasks, progress).map_err(|error| {
            if is_request_unread(&error) {
                return match self.host.process().kill_and_wait() {
                    WasmHostExit::Stopped => TaskBatchExecutionError::Cancelled,
                    died => TaskBatchExecutionError::ExitedWhileIdle(died),
                };
            }
            let timed_out = is_timeout(&error);
            match self.host.terminate() {
                WasmHostExit::Stopped => TaskBatchExecutionError::Cancelled,
                WasmHostExit::Died { .. } if timed_out => TaskBatchExecutionError::Unresponsive,
                died => TaskBatchExecutionError::Crashed(died),
            }
        })
    }
}

/// Whether the host closed its socket before it had read the whole request. A host that dies later
/// causes an end of file instead.
///
/// [`WasmHostHandle::is_alive`] cannot rule this out: a killed process has no exit status until its
/// last thread is gone.
fn is_request_unread(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset
    )
}
