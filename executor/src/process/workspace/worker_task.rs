//! Runs one task of a persistent worker in a workspace.
//!
//! The worker outlives its tasks, and may remember what it has read or keep files open. So it is
//! restarted whenever that could make a later task differ silently:
//! - after it has used something that was not sent, or before it gets what it has missed;
//! - before a new pool's task that has another version of a file, or lacks a cache in scratch space;
//! - if results may be reused, after it has used the input of a single task;
//! - if it can write to a result through a memory mapping, which raises no event;
//! - if it has a file open that the node has replaced, to which its writes would be lost.
//!
//! A worker that has run startup code may ask for a [reset](RESET_RESPONSE) before its task.

use std::sync::Arc;

use swarm_protocol::AttemptStatus;
use swarm_protocol::workspace::{
    AccessLog, EntryKind, FileContent, FileTime, WorkspaceEntry, WorkspacePath, WorkspaceTask,
    WorkspaceViolation, WriteScope,
};

use super::open_files::{has_data_in_shared_memory, has_deleted_file, has_writable_mapping};
use super::run::{CommandLog, is_result_of_command, now};
use super::sandbox::{WORKER_DIRECTORY, worker_command};
use super::scan::{has_valid_changes, scan};
use super::tree::WorkspaceState;
use super::{ChangeArchive, WorkspaceDefinition, WorkspaceError, WorkspaceTaskRunner};
use crate::process::environment::fail_if_program_missing;
use crate::process::persistent_worker::task_request;
use crate::task::{CapturedStreamSize, FinishedTask, TaskInvocation};

/// The response with which a worker has its changes to results reverted, and then gets the same task
/// again. It keeps running, and must itself reopen the files that were replaced.
const RESET_RESPONSE: AttemptStatus = AttemptStatus::Exited(-1);
/// By how many paths the access log of a worker may grow, since each of its results repeats them.
const LOG_GROWTH_MAX: usize = 10_000;
/// Maximum number of files whose versions are remembered for one worker.
const OBSERVED_PATHS_MAX: usize = 100_000;

impl WorkspaceState {
    fn has_long_log(&self) -> bool {
        let lengths = self.tree.recorder.as_ref().zip(self.initial_log_len);
        lengths.is_some_and(|(recorder, initial)| recorder.path_count() > initial + LOG_GROWTH_MAX)
            || self.observed_entries.len() > OBSERVED_PATHS_MAX
    }

    /// Whether the worker may remember something that `task` of `next` must not depend on.
    fn has_stale_state(&mut self, next: &Arc<WorkspaceDefinition>, task: &WorkspaceTask) -> bool {
        let manifest = &next.manifest;
        let is_changed = |path: &WorkspacePath| {
            self.observed_entries.get(path).is_some_and(|observed| {
                manifest.describes(task, path)
                    && !is_same_version(observed.as_ref(), manifest.entry(task, path))
            })
        };
        let is_next_pool = manifest.is_new_pool && !Arc::ptr_eq(&self.tree.definition, next);
        (manifest.is_reusable && self.tree.has_used_own_input())
            || task.entries.keys().any(is_changed)
            || (is_next_pool
                && (self.observed_entries.keys().any(is_changed) || self.tree.has_cache_file()))
    }
}

impl WorkspaceTaskRunner<'_> {
    /// Returns the task's status, and its change archive unless there is nothing to report.
    pub(super) fn run_worker_task(
        &mut self,
        task: &Arc<WorkspaceTask>,
        invocation: &TaskInvocation,
    ) -> Result<(FinishedTask, Option<ChangeArchive>), WorkspaceError> {
        if let Some(earlier) = &mut self.worker.workspace
            && (earlier.has_long_log()
                || earlier.tree.supplies_missed_path(self.definition, task)
                || earlier.has_stale_state(self.definition, task))
        {
            earlier.tree.discard_caches();
            self.worker.stop();
        }
        let (mut state, replaced) = self.prepare_workspace(task)?;
        if let Some(log) = state.tree.live_access_log() {
            (self.on_live_accesses)(log);
        }
        let is_replaced = |path: &_| replaced.contains_ancestor_of(path);
        if let Some(init_pid) = self.worker.init_pid()
            && !replaced.is_empty()
            && has_deleted_file(init_pid, &is_replaced)
        {
            self.stop_worker_between_tasks(&mut state)?;
        }
        let started = self.file_time_now()?;
        let mut finished = self.send_to_worker(invocation, &mut state)?;
        if finished.status == RESET_RESPONSE && self.worker.is_running() {
            state = self.revert_changes(state, task, started)?;
            finished = self.send_to_worker(invocation, &mut state)?;
        }
        if let Some(status) = state.tree.take_unsupported_status() {
            return Ok((FinishedTask { status, ..finished }, None));
        }
        // A worker that exits without responding has ended as a local one could.
        let status = finished.status.clone();
        if !is_result_of_command(&status) && status != AttemptStatus::NoResponse {
            return Ok((finished, None));
        }
        let uses_shared_memory = self
            .worker
            .init_pid()
            .is_some_and(has_data_in_shared_memory);
        let is_result = |path: &_| state.tree.write_scope(path, false) != WriteScope::Scratch;
        if let Some(init_pid) = self.worker.init_pid()
            && has_writable_mapping(init_pid, &is_result)
        {
            self.worker.stop();
        }
        let recorder = state.tree.recorder.as_ref();
        state.initial_log_len = state.initial_log_len.or(recorder.map(|it| it.path_count()));
        if self.definition.manifest.is_new_pool {
            state.observed_entries.extend(state.tree.observed_entries());
        }
        let mut log = CommandLog {
            has_failed: !status.is_success(),
            shared_memory_directory: WorkspacePath::new("/dev/shm")
                .ok()
                .filter(|_| uses_shared_memory),
            ..CommandLog::default()
        };
        if self.take_network_attempt()? {
            log.violations.insert(WorkspaceViolation::NetworkAttempt);
        }
        log.violations.extend(state.tree.take_tracer_violation());
        let (mut report, root) = self.scan_changes(state, log, started)?;
        if report.changes.is_empty() && report.violations.is_empty() {
            let is_of_interest = |log: &AccessLog| {
                self.definition.manifest.is_reusable || *log != AccessLog::default()
            };
            if !report.accesses.as_ref().is_some_and(is_of_interest) {
                return Ok((finished, None));
            }
            // Most tasks of a worker then have the same archive, which is stored and checked once.
            (report.started, report.finished) = Default::default();
        }
        if !report.violations.is_empty() {
            self.worker.stop();
            finished.captured[0] = CapturedStreamSize::default();
        }
        let status = self.violation_status(&report).unwrap_or(status);
        let (status, archive) = self.archive(status, report, root)?;
        Ok((FinishedTask { status, ..finished }, archive))
    }

    /// Restores the files of a task that continues. After a violation, nothing is restored, so that
    /// the final scan finds it again.
    fn revert_changes(
        &mut self,
        mut state: WorkspaceState,
        task: &Arc<WorkspaceTask>,
        started: FileTime,
    ) -> Result<WorkspaceState, WorkspaceError> {
        let is_cancelled = || self.attempt.is_stopped();
        if !has_valid_changes(&mut state.tree, started..=now(), &is_cancelled)? {
            return Ok(state);
        }
        if !scan(&mut state.tree, started..=now(), true, None, &is_cancelled)?.is_reusable {
            return Err(WorkspaceError::Irreversible);
        }
        state.tree.continues_task = true;
        self.worker.workspace = Some(state);
        let (state, _reopened_by_worker) = self.prepare_workspace(task)?;
        Ok(state)
    }

    fn stop_worker_between_tasks(
        &mut self,
        state: &mut WorkspaceState,
    ) -> Result<(), WorkspaceError> {
        self.worker.stop();
        // Closing the worker's other files has raised events, although nothing has changed.
        Ok(state.tree.discard_events()?)
    }

    fn send_to_worker(
        &mut self,
        invocation: &TaskInvocation,
        state: &mut WorkspaceState,
    ) -> Result<FinishedTask, WorkspaceError> {
        let request = task_request(WORKER_DIRECTORY, invocation)?;
        let mut finished = None;
        if self.worker.is_running() {
            finished = self.send(&request)?;
        }
        if finished.is_none() {
            // A surviving process could replace the mount points that the new command relies on.
            self.worker.stop();
            state.initial_log_len = None;
            state.observed_entries.clear();
            state.tree.recorder.iter().for_each(|it| it.clear());
            let (tree, dirs) = (&mut state.tree, &self.worker.dirs);
            let command = worker_command(tree, dirs, self.options, self.blobs, invocation)?;
            self.worker.start(command)?;
            finished = self.send(&request)?;
        }
        let finished = finished.expect("a new worker has no earlier task");
        Ok(fail_if_program_missing(finished, &self.worker.dirs)?)
    }
}

/// Whether two entries stand for the same file, although only one may have its content.
fn is_same_version(first: Option<&WorkspaceEntry>, second: Option<&WorkspaceEntry>) -> bool {
    let Some((first, second)) = first.zip(second) else {
        return first.is_none() && second.is_none();
    };
    match (&first.kind, &second.kind) {
        // The time of a directory follows its entries.
        (EntryKind::Directory(_), EntryKind::Directory(_)) => first.modified == second.modified,
        (
            EntryKind::File { len, content },
            EntryKind::File {
                len: second_len,
                content: second_content,
            },
        ) if [content, second_content].contains(&&FileContent::Placeholder) => {
            len == second_len && first.modified == second.modified
        }
        (first, second) => first == second,
    }
}
