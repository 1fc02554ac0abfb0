//! The interface between a node's runner and the sandboxes.
//!
//! For each batch, the runner creates a [`Backend`], stages the tasks' files in its
//! [`TaskDirectories`], calls [`Backend::run`], collects the outputs, and drops the backend.
//! Processes that outlive a batch (a wasm host, a persistent worker) belong to the caller, and the
//! backend borrows them.
//!
//! A backend gets staged tasks rather than actions, which name their inputs by hash, so it needs no
//! blob store. It owns no process, because idle workers move between slots with their memory and
//! GPUs, for which only the runner accounts.

use std::io;
use std::path::Path;
use std::sync::Arc;

use swarm_protocol::{FreezerState, ResourceUsage};

use crate::process::{ChangeArchive, WorkspaceError};
use crate::task::{CaptureFileRegion, FinishedTask, TaskInvocation};
use crate::wasm::WasmHostExit;

/// Runs one batch of tasks of one program. Outputs can be collected until the backend is dropped.
pub trait Backend {
    /// Where the files of the tasks must be staged.
    fn directories(&self) -> TaskDirectories<'_>;

    /// A handle with which another thread cancels the batch, before or during [`run`](Self::run).
    fn cancel_handle(&self) -> Arc<dyn StoppableProcess>;

    /// Runs `tasks` in order, blocking the calling thread. Call it at most once.
    ///
    /// Returns the results that `progress` has not received, in order. A backend may stop after any
    /// task; tasks without a result have not started.
    ///
    /// # Errors
    ///
    /// A failing task is a result, not an error. After an error, it is unknown which of the
    /// remaining tasks have started.
    fn run(
        &mut self,
        tasks: Vec<TaskInvocation>,
        progress: &mut dyn BatchProgressListener,
    ) -> Result<Vec<TaskResult>, TaskBatchExecutionError>;
}

/// Receives events while a batch runs.
pub trait BatchProgressListener {
    /// Called when only one task of the batch remains. `output` holds the files from which its
    /// standard output and standard error can be read while it runs.
    fn on_live_output(&mut self, output: [CaptureFileRegion; 2]);

    /// Called after [`Self::on_live_output`] if the task is traced.
    fn on_live_accesses(&mut self, _log: crate::LiveAccessLog) {}

    /// Called when the running task is slow, with the results of the tasks that finished before it.
    /// The slow task keeps running; the tasks after it will not be started, so the caller can run
    /// them elsewhere.
    fn on_long_task(&mut self, finished: Vec<TaskResult>);
}

/// The directories in which a backend expects the files of its tasks.
#[derive(Clone, Copy, Debug)]
pub struct TaskDirectories<'a> {
    /// The parent of the output directories. Paths in a [`TaskInvocation`] are relative to it.
    pub dir: &'a Path,
    /// The directory under which the task's inputs must be located.
    pub readable_dir: &'a Path,
    /// For a persistent worker (one process that serves many tasks), the host directory that it
    /// sees as `/out`. The caller must move a task's output directory there after preparing it.
    pub persistent_outputs: Option<&'a Path>,
}

/// The status, captured output and resource usage of a finished task.
#[derive(Debug)]
pub struct TaskResult {
    /// The status, and how much output was captured.
    pub finished: FinishedTask,
    /// The captured standard output and standard error.
    pub output: [CaptureFileRegion; 2],
    /// What the task changed, if it ran in a workspace.
    pub changes: Option<ChangeArchive>,
    /// Files that a command without a workspace has left outside `/out`, and that may be results.
    pub discarded_files: Vec<String>,
    /// The resources that the task used, if the backend measures them.
    pub usage: Option<ResourceUsage>,
}

/// Why a backend has no results for the remaining tasks of a batch.
#[derive(Debug, thiserror::Error)]
pub enum TaskBatchExecutionError {
    /// The batch was cancelled through [`Backend::cancel_handle`].
    #[error("the batch was cancelled")]
    Cancelled,
    /// The process that ran the batch did not respond within a task's time limit, and was killed.
    #[error("the wasm host did not respond")]
    Unresponsive,
    /// The child process that ran the batch died or sent an invalid response. Any of the tasks
    /// without a result may have caused this.
    #[error("the wasm host crashed: {0}")]
    Crashed(WasmHostExit),
    /// The child process died before it had read the batch, so none of the tasks has started.
    #[error("the wasm host exited while idle: {0}")]
    ExitedWhileIdle(WasmHostExit),
    /// This machine could not start or supervise the sandbox.
    #[error(transparent)]
    Sandbox(#[from] io::Error),
    /// This machine could not provide the task's workspace.
    #[error(transparent)]
    Workspace(WorkspaceError),
}

/// A process that runs tasks and that another thread can stop or freeze.
pub trait StoppableProcess: Send + Sync {
    /// Stops the process immediately.
    fn stop(&self);

    /// Freezes or thaws the process, without waiting. Frozen time does not count towards a task's
    /// time limit. Cheap if the state does not change.
    fn set_freezer_state(&self, state: FreezerState);
}

/// Stops a process on drop, for example when the future that waits for it is cancelled.
pub struct ProcessStopGuard<T: StoppableProcess>(pub Arc<T>);

impl<T: StoppableProcess> Drop for ProcessStopGuard<T> {
    fn drop(&mut self) {
        self.0.stop();
    }
}
