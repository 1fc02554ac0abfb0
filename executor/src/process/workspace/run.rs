//! Runs one task in a workspace, and reports what it did.
//!
//! See also: `worker_task`, for the tasks of a persistent worker.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use parking_lot::Mutex;
use swarm_protocol::workspace::{
    CommandReport, FileTime, InvalidWorkspace, WorkspaceCommand, WorkspacePath, WorkspaceReport,
    WorkspaceTask, WorkspaceViolation,
};
use swarm_protocol::{AttemptStatus, EnvName, EnvValue, format_size};

use super::checkpoints::WorkspaceChanges;
use super::launcher::LauncherShell;
use super::root::{EntryStatus, WorkspaceRoot};
use super::sandbox::{STDIN_MOUNT, launcher_command};
use super::scan::scan;
use super::slot_numbers::SlotNumber;
use super::tree::{ReplacedPaths, WorkspaceState, WorkspaceTree};
use super::{
    BlobLocator, ChangeArchive, LiveAccessLog, WorkspaceDefinition, WorkspaceError,
    WorkspaceProgram,
};
use crate::process::PersistentWorker;
use crate::process::attempt::{NativeCommandAttempt, ProcessLimits};
use crate::process::checkpoint::{AttemptCheckpointing, Checkpointer, SnapshotReader};
use crate::process::environment::fail_if_program_missing;
use crate::process::options::ProcessBackendOptions;
use crate::task::{CapturedStreamSize, FinishedTask, TaskInvocation};
use crate::{CheckpointOptions, link_temporarily};

/// What the launcher adds to the exit status if it had to kill background processes.
const BACKGROUND_PROCESSES_FLAG: i32 = 256;
/// What it adds if it has deleted files in `/dev/shm`.
const SHARED_MEMORY_FLAG: i32 = 512;
/// How much of a failed sandbox's standard error is quoted in the error.
const STARTUP_MESSAGE_BYTES_MAX: usize = 1024;

/// Runs one task.
pub(in crate::process) struct WorkspaceTaskRunner<'a> {
    pub(in crate::process) definition: &'a Arc<WorkspaceDefinition>,
    pub(in crate::process) worker: &'a mut PersistentWorker,
    pub(in crate::process) options: &'a ProcessBackendOptions<'a>,
    pub(in crate::process) limits: ProcessLimits<'a>,
    pub(in crate::process) attempt: &'a NativeCommandAttempt,
    pub(in crate::process) blobs: &'a BlobLocator<'a>,
    pub(in crate::process) task_variables: &'a [(EnvName, EnvValue)],
    /// Receives standard output and standard error. Both files are empty.
    pub(in crate::process) output: &'a [Arc<File>; 2],
    pub(in crate::process) on_live_accesses: &'a mut dyn FnMut(LiveAccessLog),
    /// Set once the workspace of a task with checkpoints is prepared.
    pub(in crate::process) checkpointer: Option<Checkpointer>,
}

/// The commands of a task that have run.
#[derive(Default)]
pub(super) struct CommandLog {
    pub(super) reports: Vec<CommandReport>,
    pub(super) violations: BTreeSet<WorkspaceViolation>,
    /// Whether a persistent worker has failed the task.
    pub(super) has_failed: bool,
    /// Set if a command has left files there.
    pub(super) shared_memory_directory: Option<WorkspacePath>,
}

impl WorkspaceTaskRunner<'_> {
    /// Returns the task's status, and its change archive unless it was cut short by its node.
    pub(in crate::process) fn run(
        mut self,
        invocation: &TaskInvocation,
    ) -> Result<(FinishedTask, Option<ChangeArchive>), WorkspaceError> {
        let task = invocation.workspace_task.as_ref();
        let task = task.ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))?;
        let task = self.definition.adapt_task(task)?;
        let in_place = self.options.program.in_place.as_deref();
        if let Some(directory) = in_place {
            return self.run_in_place(directory, &task, invocation);
        }
        let result = match self.definition.program() {
            WorkspaceProgram::Shell => {
                self.run_command_lines(&task, invocation.checkpoints.as_deref())
            }
            WorkspaceProgram::PersistentWorker => self.run_worker_task(&task, invocation),
        };
        // Unless the scan has accounted for every change, the next task needs a new workspace.
        if self.worker.workspace.is_none() {
            self.worker.stop();
        }
        let status = match result {
            Err(_) if self.attempt.is_stopped() => AttemptStatus::Cancelled,
            Err(error @ WorkspaceError::Irreversible) => {
                AttemptStatus::InvalidOutput(error.to_string())
            }
            Err(error @ WorkspaceError::TooManyFiles(_)) => {
                AttemptStatus::OutputTooLarge(error.to_string())
            }
            Err(WorkspaceError::OutputPath(error)) => {
                AttemptStatus::InvalidOutput(format!("cannot deliver a file of the task: {error}"))
            }
            result => return result,
        };
        Ok((self.finished_with(status)?, None))
    }

    fn run_command_lines(
        &mut self,
        task: &Arc<WorkspaceTask>,
        checkpoints: Option<&CheckpointOptions>,
    ) -> Result<(FinishedTask, Option<ChangeArchive>), WorkspaceError> {
        if task.commands.is_empty() {
            return Err(InvalidWorkspace::Command.into());
        }
        let checkpoints = checkpoints.filter(|_| task.commands.len() == 1);
        let is_restarted = checkpoints.is_some_and(|it| it.restore_from.is_some());
        if is_restarted {
            // A process could replace the paths that are being restored with symbolic links.
            self.worker.stop();
        }
        let (mut state, _replaced) = self.prepare_workspace(task)?;
        state
            .tree
            .live_access_log()
            .into_iter()
            .for_each(&mut *self.on_live_accesses);
        let started = self.file_time_now()?;
        if let Some(options) = checkpoints {
            self.checkpointer = Some(self.start_checkpoints(options, &mut state)?);
        }
        let log = self.run_commands(task, |runner, command, slot_number, log| {
            runner.run_command(command, slot_number, &mut state, log)
        })?;
        if let Some(status) = log.interruption() {
            if matches!(
                status,
                AttemptStatus::MissingProgram(_) | AttemptStatus::WorkspaceViolation(_)
            ) {
                self.output[0].set_len(0)?;
            }
            return Ok((self.finished_with(status.clone())?, None));
        }
        let failure = log.first_failure();
        let (mut report, root) = self.scan_changes(state, log, started)?;
        report.is_restarted = is_restarted;
        let status = self.violation_status(&report).or(failure);
        let status = status.unwrap_or(AttemptStatus::Exited(0));
        let (status, archive) = self.archive(status, report, root)?;
        Ok((self.finished_with(status)?, archive))
    }

    /// Restores the task's snapshot, if it has one.
    fn start_checkpoints(
        &self,
        options: &CheckpointOptions,
        state: &mut WorkspaceState,
    ) -> io::Result<Checkpointer> {
        if let Some(path) = &options.restore_from {
            let mut snapshot = SnapshotReader::open(path, self.output)?;
            super::checkpoints::restore(&mut state.tree, &mut snapshot)?;
        }
        let root = &self.worker.dirs.temporary;
        let working_directory = &self.definition.manifest.working_directory;
        Ok(Checkpointer::new(
            options,
            root,
            working_directory,
            self.output,
            [false; 2],
        ))
    }

    /// Takes the worker's workspace or creates one, and gives it the files of `task`.
    pub(super) fn prepare_workspace(
        &mut self,
        task: &Arc<WorkspaceTask>,
    ) -> Result<(WorkspaceState, ReplacedPaths), WorkspaceError> {
        let mut state = match self.worker.workspace.take() {
            Some(state) => state,
            None => WorkspaceState {
                tree: WorkspaceTree::create(
                    Arc::clone(self.definition),
                    &self.worker.dirs.temporary,
                )?,
                initial_log_len: None,
                observed_entries: HashMap::new(),
            },
        };
        // Locating a blob may verify it, and a pack is needed once for each of its members.
        let located = RefCell::new(HashMap::new());
        // A manifest can list one large blob any number of times.
        let locate_while_allowed = |hash| {
            if self.attempt.is_stopped() {
                return Err(io::ErrorKind::Interrupted.into());
            }
            if !(self.limits.has_disk_space)() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let known = located.borrow().get(&hash).cloned();
            let path = known.map_or_else(|| (self.blobs)(hash), Ok)?;
            located.borrow_mut().insert(hash, path.clone());
            Ok(path)
        };
        state.tree.switch_to(self.definition);
        let replaced = state.tree.prepare(task, &locate_while_allowed)?;
        Ok((state, replaced))
    }

    /// A time at or before that of any file which the task writes. File times come from a coarse
    /// clock, which may lag behind `SystemTime`.
    pub(super) fn file_time_now(&self) -> io::Result<FileTime> {
        Ok(EntryStatus::from(&self.output[0].metadata()?).modified)
    }

    /// Finds what the task did, and returns the workspace to the worker if it can be used again.
    pub(super) fn scan_changes(
        &mut self,
        mut state: WorkspaceState,
        mut log: CommandLog,
        started: FileTime,
    ) -> Result<(WorkspaceReport, WorkspaceRoot), WorkspaceError> {
        let finished = now();
        if let Some(recorder) = &state.tree.recorder {
            recorder.check_file_list_limit()?;
        }
        let is_cancelled = || self.attempt.is_stopped();
        let has_output = self.output[0].metadata()?.len() > 0;
        let scanned = scan(
            &mut state.tree,
            started..=finished,
            has_output,
            log.shared_memory_directory.as_ref(),
            &is_cancelled,
        )?;
        log.violations.extend(scanned.violations);
        let discarded = state.tree.find_discarded_result();
        log.violations
            .extend(discarded.map(WorkspaceViolation::ForbiddenWrite));
        let root = state.tree.root.try_clone()?;
        let has_failed = log.has_failed || log.reports.iter().any(|it| !it.status.is_success());
        let mut accesses = state.tree.access_log(&scanned.changes, has_failed);
        if let Some(accesses) = &mut accesses {
            accesses
                .scratch_directories
                .extend(log.shared_memory_directory);
        }
        if accesses.as_ref().is_some_and(|it| it.is_incomplete) {
            log.violations
                .insert(WorkspaceViolation::IncompleteAccessLog);
        }
        self.worker.workspace = scanned.is_reusable.then_some(state);
        let mut report = WorkspaceReport {
            commands: log.reports,
            changes: scanned.changes,
            violations: log.violations.into_iter().collect(),
            is_restarted: false,
            started,
            finished,
            accesses,
        };
        if !report.violations.is_empty() {
            self.output[0].set_len(0)?;
            report.changes.clear();
            report.commands.iter_mut().for_each(|it| it.stdout_len = 0);
        }
        Ok((report, root))
    }

    /// Returns the archive with `status`, or another status if the archive is too large.
    pub(super) fn archive(
        &self,
        status: AttemptStatus,
        report: WorkspaceReport,
        root: WorkspaceRoot,
    ) -> Result<(AttemptStatus, Option<ChangeArchive>), WorkspaceError> {
        let archive = ChangeArchive::new(report, root)?;
        let bytes_max = self.options.limits.outputs_bytes_max;
        if archive.total_len() > bytes_max {
            let reason = format!("the task's files exceed {}", format_size(bytes_max));
            return Ok((AttemptStatus::OutputTooLarge(reason), None));
        }
        Ok((status, Some(archive)))
    }

    /// Runs a task's commands with `run_once`, which gets each with its slot number.
    pub(super) fn run_commands(
        &mut self,
        task: &WorkspaceTask,
        mut run_once: impl FnMut(
            &mut Self,
            &WorkspaceCommand,
            usize,
            &mut CommandLog,
        ) -> Result<AttemptStatus, WorkspaceError>,
    ) -> Result<CommandLog, WorkspaceError> {
        let definition = self.definition;
        let slot_number = SlotNumber::take(definition.run_id);
        let task_started_at = Instant::now();
        let mut log = CommandLog::default();
        let (mut succeeded, mut failed) = (0, 0);
        // Restored output belongs to the first command.
        let mut offsets = [0; 2];
        for command in &task.commands {
            let started_at = Instant::now();
            let status = self.run_with_retries(offsets, |runner| {
                run_once(runner, command, slot_number.value, &mut log)
            })?;
            let lengths = self.output_lengths()?;
            if status.is_success() {
                succeeded += 1;
            } else {
                failed += 1;
            }
            log.reports.push(CommandReport {
                status,
                stdout_len: lengths[0].saturating_sub(offsets[0]),
                stderr_len: lengths[1].saturating_sub(offsets[1]),
                start_ms: millis_between(task_started_at, started_at),
                run_ms: millis_between(started_at, Instant::now()),
                slot_number: slot_number.value,
            });
            offsets = lengths;
            let halt = definition.manifest.halt;
            if log.interruption().is_some() || halt.is_some_and(|it| it.is_met(succeeded, failed)) {
                break;
            }
        }
        Ok(log)
    }

    /// `offsets` are where the command's output starts in the capture files.
    fn run_with_retries(
        &mut self,
        offsets: [u64; 2],
        mut run_once: impl FnMut(&mut Self) -> Result<AttemptStatus, WorkspaceError>,
    ) -> Result<AttemptStatus, WorkspaceError> {
        let mut attempts = 1;
        loop {
            let status = run_once(self)?;
            let is_failure = !status.is_success() && is_result_of_command(&status);
            if !is_failure || attempts >= self.definition.manifest.attempts_max {
                return Ok(status);
            }
            attempts += 1;
            for (file, offset) in self.output.iter().zip(offsets) {
                file.set_len(offset)?;
            }
        }
    }

    fn run_command(
        &mut self,
        command: &WorkspaceCommand,
        slot_number: usize,
        state: &mut WorkspaceState,
        log: &mut CommandLog,
    ) -> Result<AttemptStatus, WorkspaceError> {
        if self.attempt.is_stopped() {
            return Ok(AttemptStatus::Cancelled);
        }
        let stdin_file = match (command.stdin, &self.worker.dirs.tasks) {
            (Some(blob), Some(directory)) => {
                Some(link_temporarily(&(self.blobs)(blob.hash)?, directory)?)
            }
            _ => None,
        };
        let stdin_name = stdin_file.as_ref().and_then(|path| path.file_name());
        let stdin_path = stdin_name.map(|name| Path::new(STDIN_MOUNT).join(name));
        let line = command.render(slot_number);
        let request = LauncherShell::of(self.options.program).encode_request(
            &self.command_variables(command, slot_number),
            stdin_path.as_deref(),
            &line,
        );
        let mut finished = None;
        if self.worker.is_running() {
            finished = self.send_command(&request, state)?;
        }
        if finished.is_none() {
            self.start_launcher(state)?;
            finished = self.send_command(&request, state)?;
        }
        if let Some(status) = state.tree.take_unsupported_status() {
            return Ok(status);
        }
        let mut finished =
            finished.ok_or_else(|| WorkspaceError::Startup("the shell exited early".to_owned()))?;
        if let AttemptStatus::Exited(code) = &mut finished.status
            && *code >= SHARED_MEMORY_FLAG
        {
            *code -= SHARED_MEMORY_FLAG;
            log.shared_memory_directory = WorkspacePath::new("/dev/shm").ok();
        }
        let finished = fail_if_program_missing(finished, &self.worker.dirs)?;
        if let Some(status) = self.truncation_status(&finished) {
            return Ok(status);
        }
        if self.take_network_attempt()? {
            log.violations.insert(WorkspaceViolation::NetworkAttempt);
        }
        log.violations.extend(state.tree.take_tracer_violation());
        Ok(match finished.status {
            AttemptStatus::Exited(code) if code >= BACKGROUND_PROCESSES_FLAG => {
                log.violations
                    .insert(WorkspaceViolation::BackgroundProcesses);
                AttemptStatus::Exited(code - BACKGROUND_PROCESSES_FLAG)
            }
            AttemptStatus::Exited(code) if self.attempt.was_killed_by_oom_killer(code) => {
                AttemptStatus::Lost
            }
            status => status,
        })
    }

    /// The status of a command that has printed more than is kept.
    pub(super) fn truncation_status(&self, finished: &FinishedTask) -> Option<AttemptStatus> {
        finished
            .captured
            .iter()
            .find(|stream| stream.is_truncated)?;
        let limit = format_size(self.options.limits.stdout_bytes_max);
        let reason = format!("the command's output exceeds {limit}");
        Some(AttemptStatus::OutputTooLarge(reason))
    }

    /// Starts the sandbox and runs an empty command in it, so that a sandbox that does not work is
    /// not mistaken for a failing command.
    fn start_launcher(&mut self, state: &mut WorkspaceState) -> Result<(), WorkspaceError> {
        // A surviving process could replace the mount points that the new command relies on.
        self.worker.stop();
        let command =
            launcher_command(&mut state.tree, &self.worker.dirs, self.options, self.blobs)?;
        self.worker.start(command)?;
        let offsets = self.output_lengths()?;
        let limits = self.limits.with_startup_timeout();
        let request = LauncherShell::of(self.options.program).encode_request(&[], None, b"");
        let finished = self
            .worker
            .run_task(&request, self.attempt, self.output, &limits)?;
        let mut message = vec![0; STARTUP_MESSAGE_BYTES_MAX];
        let message_len = self.output[1].read_at(&mut message, offsets[1])?;
        for (file, offset) in self.output.iter().zip(offsets) {
            file.set_len(offset)?;
        }
        if self.worker.is_running() {
            return Ok(());
        }
        let message = String::from_utf8_lossy(&message[..message_len]);
        Err(WorkspaceError::Startup(match finished {
            Some(finished) if message.is_empty() => finished.status.to_string(),
            _ => message.trim().to_owned(),
        }))
    }

    /// Returns `None` if the program had exited before it read the request.
    pub(super) fn send(&mut self, request: &[u8]) -> io::Result<Option<FinishedTask>> {
        self.worker
            .run_task(request, self.attempt, self.output, &self.limits)
    }

    /// Like [`Self::send`], and takes checkpoints if the task has any.
    fn send_command(
        &mut self,
        request: &[u8],
        state: &mut WorkspaceState,
    ) -> io::Result<Option<FinishedTask>> {
        let Some(checkpointer) = &self.checkpointer else {
            return self.send(request);
        };
        let dirs = Arc::clone(&self.worker.dirs);
        let source = WorkspaceChanges {
            tree: Mutex::new(&mut state.tree),
            dirs: &dirs,
            network: self.worker.network.clone(),
        };
        let checkpointing = AttemptCheckpointing {
            checkpointer,
            source: &source,
        };
        let limits = ProcessLimits {
            checkpointing: Some(checkpointing),
            ..self.limits
        };
        let finished = self
            .worker
            .run_task(request, self.attempt, self.output, &limits)?;
        if let Some(finished) = &finished {
            checkpointing.finish(&finished.status);
        }
        Ok(finished)
    }

    /// Whether the latest command or call has tried to use the network, and may not.
    pub(super) fn take_network_attempt(&self) -> io::Result<bool> {
        self.worker
            .network
            .as_ref()
            .map_or(Ok(false), |it| it.take_attempt())
    }

    pub(super) fn violation_status(&self, report: &WorkspaceReport) -> Option<AttemptStatus> {
        let working_directory = &self.definition.manifest.working_directory;
        let description = report.violations.first()?.describe(working_directory);
        Some(AttemptStatus::WorkspaceViolation(description))
    }

    pub(super) fn finished_with(&self, status: AttemptStatus) -> io::Result<FinishedTask> {
        let captured = self.output_lengths()?.map(|len| CapturedStreamSize {
            len,
            is_truncated: false,
        });
        Ok(FinishedTask { status, captured })
    }

    fn output_lengths(&self) -> io::Result<[u64; 2]> {
        let [stdout, stderr] = self.output;
        Ok([stdout.metadata()?.len(), stderr.metadata()?.len()])
    }
}

impl CommandLog {
    /// The status of the first command that has not succeeded.
    pub(super) fn first_failure(&self) -> Option<AttemptStatus> {
        let mut statuses = self.reports.iter().map(|command| &command.status);
        statuses.find(|status| !status.is_success()).cloned()
    }

    /// The status of the last command, if the node ended it for a reason that invalidates the task.
    pub(super) fn interruption(&self) -> Option<&AttemptStatus> {
        let status = &self.reports.last()?.status;
        (!is_result_of_command(status)).then_some(status)
    }
}

/// Whether a local run could have ended the same way.
pub(super) const fn is_result_of_command(status: &AttemptStatus) -> bool {
    matches!(status, AttemptStatus::Exited(_) | AttemptStatus::TimedOut)
}

fn millis_between(earlier: Instant, later: Instant) -> u64 {
    u64::try_from(later.duration_since(earlier).as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn now() -> FileTime {
    let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    FileTime {
        seconds: i64::try_from(since_epoch.as_secs()).unwrap_or(i64::MAX),
        nanoseconds: since_epoch.subsec_nanos(),
    }
}
