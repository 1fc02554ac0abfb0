//! Supervises one attempt of a native command, from its start until all its processes have exited.
//!
//! Invariants:
//! - An attempt ends when the command exits, exceeds a limit, or is cancelled.
//! - Output that exceeds its limit is truncated in the middle.
//! - The thread that kills the command neither uses its pipes nor measures its resource usage,
//!   since the command can stall both. See [`NativeCommandAttempt::supervise`].

use std::convert::{Infallible, identity};
use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::FileExt as _;
use std::panic::resume_unwind;
use std::path::Path;
use std::process::{ChildStdin, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use swarm_protocol::limits::OUTPUTS_BYTES_MAX;
use swarm_protocol::{AttemptLimits, AttemptStatus, FreezerState, ResourceUsage};

use super::AttemptDirs;
use super::checkpoint::{AttemptCheckpointing, CHECKPOINT_POLL_INTERVAL, RunningCommand};
use super::options::MemoryReservation;
use super::processes::{SandboxCommand, SandboxProcesses, poll_readable};
use super::suspension::{CommandFreezer, LIMIT_CHECK_INTERVAL};
use super::usage::{self, DeletedOpenFileBytes};
use crate::backend::StoppableProcess;
use crate::task::{CapturedStreamSize, FinishedTask};
use crate::wasm::isolate_abstract_sockets;

/// Disk usage is slower to measure than memory, so it is measured only once per this many checks.
const CHECKS_PER_FILE_SCAN: u32 = 10;
/// Time between SIGTERM and SIGKILL, in which a command can save its work.
const SIGTERM_GRACE: Duration = Duration::from_secs(5);
/// Buffer size for reading a command's stdout and stderr.
const READ_BYTES: usize = 64 * 1024;
/// The exit code of a command that was killed by SIGKILL.
const SIGKILL_EXIT_CODE: i32 = 128 + libc::SIGKILL;
/// Number of reads that suffices to drain a pipe of the maximum size.
const PIPE_DRAIN_READS: usize = 17;
/// Replaces the middle of truncated output.
const TRUNCATION_MARKER: &str = "\n[...]\n";
/// How long a workspace's sandbox may take to start, whatever the time limit of its commands.
const STARTUP_TIME_MAX: Duration = Duration::from_secs(60);

/// The resource limits of one command attempt.
#[derive(Clone, Copy)]
pub(crate) struct ProcessLimits<'a> {
    pub(crate) run_max: Duration,
    pub(crate) memory_bytes_max: u64,
    /// Set if the task declares no memory limit: the share of the node's memory that is reserved
    /// for it, which is raised as its usage grows.
    pub(crate) reservation: Option<&'a dyn MemoryReservation>,
    /// Size limit for each of stdout and stderr.
    pub(crate) captured_bytes_max: u64,
    /// Size limit for the files in `/out`. As for WebAssembly tasks, the total written, including
    /// temporary files, may be four times this amount.
    pub(crate) outputs_bytes_max: u64,
    /// Whether the files are measured while the command runs. If not, only the free disk space
    /// limits them.
    pub(crate) measures_files: bool,
    /// Whether a short task may end without a check, which a later one makes up for.
    pub(crate) may_defer_check: bool,
    pub(crate) dirs: &'a AttemptDirs,
    /// Returns whether the disk still has free space.
    pub(crate) has_disk_space: &'a (dyn Fn() -> bool + Sync),
    /// Free disk space before the attempt started.
    pub(crate) initial_free_bytes: u64,
    /// Set if the command is checkpointed while it runs.
    pub(super) checkpointing: Option<AttemptCheckpointing<'a>>,
}

impl<'a> ProcessLimits<'a> {
    /// Limits for a brief invocation of a program, such as `--version`.
    pub(super) fn for_probe(dirs: &'a AttemptDirs) -> Self {
        let run_max = Duration::from_secs(1);
        let memory_bytes_max = 1 << 30;
        let captured_bytes_max = 4096;
        let outputs_bytes_max = 4096;
        let initial_free_bytes = usage::free_disk_bytes(&dirs.outputs);
        Self {
            run_max,
            memory_bytes_max,
            reservation: None,
            captured_bytes_max,
            outputs_bytes_max,
            measures_files: true,
            may_defer_check: false,
            dirs,
            has_disk_space: &|| true,
            initial_free_bytes,
            checkpointing: None,
        }
    }

    /// The same limits, for starting a sandbox rather than running a command in it.
    pub(super) const fn with_startup_timeout(self) -> Self {
        Self {
            run_max: STARTUP_TIME_MAX,
            ..self
        }
    }

    /// The limits for an attempt of a task.
    pub(crate) fn for_task(
        limits: &AttemptLimits,
        run_max: Duration,
        dirs: &'a AttemptDirs,
        has_disk_space: &'a (dyn Fn() -> bool + Sync),
    ) -> Self {
        Self {
            run_max,
            memory_bytes_max: limits.memory_bytes_max,
            captured_bytes_max: limits.stdout_bytes_max,
            outputs_bytes_max: limits.outputs_bytes_max,
            // Unless the job has lowered `limits.outputs`, only the disk limits the files.
            measures_files: limits.outputs_bytes_max < OUTPUTS_BYTES_MAX,
            has_disk_space,
            ..Self::for_probe(dirs)
        }
    }

    /// Checks the running attempt against its resource limits. If it exceeds one, the error is the
    /// status to terminate it with. Disk usage is measured only on every tenth check.
    pub(super) fn check(
        &self,
        attempt: &NativeCommandAttempt,
        processes: &SandboxProcesses,
        check_count: u32,
    ) -> Result<(), AttemptStatus> {
        self.check_processes(attempt, processes)?;
        if check_count.is_multiple_of(CHECKS_PER_FILE_SCAN) {
            self.check_files(attempt, processes)
        } else {
            Ok(())
        }
    }

    /// Checks the number of processes, their memory, and the free space of the disk.
    fn check_processes(
        &self,
        attempt: &NativeCommandAttempt,
        processes: &SandboxProcesses,
    ) -> Result<(), AttemptStatus> {
        let pids = usage::sandbox_pids(processes.init_pid())?;
        attempt.update_cpu_time(&pids);
        processes.lower_first_session(&pids);
        let in_cgroup = processes.memory_bytes(self.memory_bytes_max);
        self.check_memory(
            attempt,
            in_cgroup.unwrap_or_else(|| usage::memory_bytes(&pids, 0, self.reserved_bytes())),
        )?;
        if !(self.has_disk_space)() {
            return Err(usage::disk_full_status(
                self.writable_dirs(),
                DeletedOpenFileBytes::measure(&pids)?.disk,
                self.initial_free_bytes,
            ));
        }
        Ok(())
    }

    /// Checks the size of the command's files, including those in memory.
    fn check_files(
        &self,
        attempt: &NativeCommandAttempt,
        processes: &SandboxProcesses,
    ) -> Result<(), AttemptStatus> {
        let pids = usage::sandbox_pids(processes.init_pid())?;
        processes.lower_sessions(&pids);
        let unlinked = DeletedOpenFileBytes::measure(&pids)?;
        let is_counted_by_cgroup = processes.memory_bytes(u64::MAX).is_some();
        if unlinked.memory > 0 && !is_counted_by_cgroup {
            self.check_memory(
                attempt,
                usage::memory_bytes(&pids, unlinked.memory, self.reserved_bytes()),
            )?;
        }
        if self.measures_files {
            self.check_written(unlinked.disk)?;
        }
        Ok(())
    }

    fn check_memory(
        &self,
        attempt: &NativeCommandAttempt,
        used_bytes: u64,
    ) -> Result<(), AttemptStatus> {
        attempt
            .memory_bytes
            .fetch_max(used_bytes, Ordering::Relaxed);
        let fits = used_bytes <= self.reserved_bytes()
            || self
                .reservation
                .is_some_and(|reservation| reservation.grow(used_bytes));
        if fits {
            Ok(())
        } else {
            Err(AttemptStatus::OutOfMemory)
        }
    }

    fn reserved_bytes(&self) -> u64 {
        self.reservation
            .map_or(self.memory_bytes_max, MemoryReservation::bytes)
    }

    /// Checks the disk usage of the writable directories plus `unlinked_bytes` in deleted files.
    fn check_written(&self, unlinked_bytes: u64) -> Result<(), AttemptStatus> {
        let stub_records = self.dirs.missing_programs_file().metadata();
        usage::check_disk_usage(
            self.writable_dirs(),
            unlinked_bytes + stub_records.map_or(0, |metadata| metadata.len()),
            self.outputs_bytes_max,
        )
    }

    fn writable_dirs(&self) -> [&Path; 2] {
        [&self.dirs.outputs, &self.dirs.temporary]
    }
}

/// The counters at the start of an attempt, so that only later increases count for it. A persistent
/// worker may already have run other tasks.
#[derive(Clone, Copy)]
pub(super) struct UsageBaseline {
    cpu_ms: u64,
    oom_kills: u64,
}

impl UsageBaseline {
    pub(super) fn measure(processes: &SandboxProcesses) -> Self {
        let pids = usage::sandbox_pids(processes.init_pid());
        Self {
            cpu_ms: pids.map_or(0, |pids| usage::cpu_ms(&pids)),
            oom_kills: usage::oom_kill_count(),
        }
    }
}

/// One attempt of a native command. Another thread may cancel or freeze it at any time by setting a
/// flag that the supervisor polls.
#[derive(Default)]
pub struct NativeCommandAttempt {
    is_stopped: AtomicBool,
    is_frozen: AtomicBool,
    /// For how long the processes were frozen, in milliseconds.
    frozen_ms: AtomicU64,
    /// Peak memory usage measured so far.
    memory_bytes: AtomicU64,
    cpu_ms: AtomicU64,
    /// See [`UsageBaseline`].
    cpu_ms_before: AtomicU64,
    oom_kills_before: AtomicU64,
}

impl StoppableProcess for NativeCommandAttempt {
    fn stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
    }

    fn set_freezer_state(&self, state: FreezerState) {
        self.is_frozen
            .store(state == FreezerState::Frozen, Ordering::Release);
    }
}

impl NativeCommandAttempt {
    /// Peak measured memory usage of the command's processes.
    fn memory_bytes(&self) -> u64 {
        self.memory_bytes.load(Ordering::Relaxed)
    }

    /// The attempt's total resource usage, given its wall-clock time.
    pub(super) fn resource_usage(&self, run: Duration) -> ResourceUsage {
        let elapsed_ms = u64::try_from(run.as_millis()).unwrap_or(u64::MAX);
        let run_ms = elapsed_ms.saturating_sub(self.frozen_ms.load(Ordering::Relaxed));
        ResourceUsage {
            run_ms,
            cpu_ms: self.cpu_ms.load(Ordering::Relaxed),
            memory_bytes: self.memory_bytes(),
        }
    }

    /// Runs a sandboxed command to completion, feeding it `stdin` and capturing its stdout and
    /// stderr in the given files.
    pub(crate) fn run(
        &self,
        command: SandboxCommand,
        stdin: Option<File>,
        capture_files: &[Arc<File>; 2],
        limits: &ProcessLimits<'_>,
    ) -> io::Result<FinishedTask> {
        let run = || {
            // Use a dedicated thread: child processes inherit its restrictions, and the sandbox
            // dies with the thread that started it.
            isolate_abstract_sockets();
            self.run_on_current_thread(command, stdin, capture_files, limits)
        };
        thread::scope(|scope| {
            scope
                .spawn(run)
                .join()
                .unwrap_or_else(|panic| resume_unwind(panic))
        })
    }

    fn run_on_current_thread(
        &self,
        mut sandboxed: SandboxCommand,
        stdin: Option<File>,
        capture_files: &[Arc<File>; 2],
        limits: &ProcessLimits<'_>,
    ) -> io::Result<FinishedTask> {
        // Pass stdin as a pipe, because the command could reopen a file for writing.
        let input = if stdin.is_some() {
            Stdio::piped()
        } else {
            Stdio::null()
        };
        sandboxed
            .command
            .stdin(input)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let processes = sandboxed.start()?;
        thread::scope(|scope| {
            let mut processes = processes; // dropped before the stdin thread is joined
            if let (Some(from), Some(to)) = (stdin, processes.bwrap.stdin.take()) {
                scope.spawn(move || feed_stdin(from, to));
            }
            let mut sinks =
                OutputPipeCopier::pair(processes.take_output_pipes(), capture_files, limits)?;
            self.set_baseline(UsageBaseline::measure(&processes));
            processes.release_start_gate();
            let output_pipes = checkpointed_pipes(&sinks, limits)?;
            let capture = || capture_output(&[processes.bwrap_pidfd()], &mut sinks, limits);
            let forced_status = self
                .supervise(
                    &processes,
                    Instant::now(),
                    limits,
                    output_pipes.as_ref(),
                    capture,
                )?
                .and_then(identity)
                .err();
            let finished = self.finish(&mut processes, sinks, forced_status, limits)?;
            match &processes.network {
                Some(network) => network.fail_if_attempted(finished),
                None => Ok(finished),
            }
        })
    }

    pub(super) fn set_baseline(&self, baseline: UsageBaseline) {
        self.cpu_ms_before.store(baseline.cpu_ms, Ordering::Relaxed);
        self.oom_kills_before
            .store(baseline.oom_kills, Ordering::Relaxed);
    }

    /// Updates the attempt's CPU time from these processes.
    fn update_cpu_time(&self, pids: &[u32]) {
        let cpu_ms = usage::cpu_ms(pids).saturating_sub(self.cpu_ms_before.load(Ordering::Relaxed));
        self.cpu_ms.fetch_max(cpu_ms, Ordering::Relaxed);
    }

    /// Kills the remaining processes, drains their output, and determines the attempt's status.
    pub(super) fn finish(
        &self,
        processes: &mut SandboxProcesses,
        mut sinks: [OutputPipeCopier<'_>; 2],
        forced_status: Option<AttemptStatus>,
        limits: &ProcessLimits<'_>,
    ) -> io::Result<FinishedTask> {
        let exit_status = processes.kill_and_wait()?;
        let drained = sinks.iter_mut().try_for_each(OutputPipeCopier::drain);
        let status = match forced_status.or(drained
            .err()
            .map(|_| usage::disk_full_status(limits.writable_dirs(), 0, limits.initial_free_bytes)))
        {
            _ if self.is_stopped() => AttemptStatus::Cancelled,
            Some(status) => status,
            None if processes.has_received_external_sigterm() => AttemptStatus::Lost,
            None if !exit_status.success() && !(limits.has_disk_space)() => {
                usage::disk_full_status(limits.writable_dirs(), 0, limits.initial_free_bytes)
            }
            None if exit_status
                .code()
                .is_some_and(|code| self.was_killed_by_oom_killer(code)) =>
            {
                AttemptStatus::Lost
            }
            None => attempt_status(exit_status),
        };
        Ok(FinishedTask {
            status,
            captured: sinks.map(|sink| sink.captured),
        })
    }

    /// Runs `use_pipes` on another thread and enforces the limits until it returns. If the command
    /// is cancelled or exceeds a limit, it is killed and its status is returned as the inner error.
    /// The timeout counts from `started_at`. Checkpoints are taken only if `output_pipes` are given.
    ///
    /// A command can block any call on its pipes for as long as it lives, even a non-blocking one:
    /// it can open them from the other side through `/proc/self/fd`, and hold their lock with
    /// `splice`.
    pub(super) fn supervise<T: Send>(
        &self,
        processes: &SandboxProcesses,
        started_at: Instant,
        limits: &ProcessLimits<'_>,
        output_pipes: Option<&[File; 2]>,
        use_pipes: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<Result<T, AttemptStatus>> {
        let supervised = thread::scope(|scope| {
            let (events, received) = channel();
            let done = ThreadExitNotifier(events.clone());
            let pipes = thread::Builder::new()
                .name("command-pipes".into())
                .spawn_scoped(scope, move || {
                    let _reported_on_return = done;
                    use_pipes()
                })?;
            // Holds one channel sender per limit-checking thread. Dropping a sender stops its
            // thread.
            let mut monitors = Vec::new();
            let start_monitors = || {
                let check_processes = || limits.check_processes(self, processes);
                monitors.push(spawn_monitor(
                    scope,
                    LIMIT_CHECK_INTERVAL,
                    check_processes,
                    events.clone(),
                )?);
                let check_files = || limits.check_files(self, processes);
                monitors.push(spawn_monitor(
                    scope,
                    LIMIT_CHECK_INTERVAL * CHECKS_PER_FILE_SCAN,
                    check_files,
                    events.clone(),
                )?);
                if let Some((checkpointing, output_pipes)) = limits.checkpointing.zip(output_pipes)
                {
                    let freezer_events = events.clone();
                    let poll = move || {
                        let is_paused = self.is_frozen.load(Ordering::Acquire);
                        let command = RunningCommand {
                            processes,
                            output_pipes,
                            is_paused,
                        };
                        checkpointing.poll(&command, || SnapshotFreeze::request(&freezer_events))
                    };
                    monitors.push(spawn_monitor(
                        scope,
                        CHECKPOINT_POLL_INTERVAL,
                        poll,
                        events.clone(),
                    )?);
                }
                Ok(())
            };
            let mut freezer = CommandFreezer::default();
            let enforced = self.enforce_limits(
                processes,
                started_at,
                limits,
                &received,
                &mut freezer,
                start_monitors,
            );
            let frozen_ms = u64::try_from(freezer.frozen_time().as_millis()).unwrap_or(u64::MAX);
            self.frozen_ms.fetch_add(frozen_ms, Ordering::Relaxed);
            drop(monitors);
            match enforced {
                Err(_) => processes.kill()?,
                // A persistent worker may have responded just before it was frozen.
                Ok(()) => freezer.apply(processes, FreezerState::Thawed),
            }
            let result = pipes.join().unwrap_or_else(|panic| resume_unwind(panic));
            enforced.map_or_else(|status| Ok(Err(status)), |()| result.map(Ok))
        });
        // On error, kill the processes first: they could hold the kernel's pipe locks, which would
        // block the caller when it closes the pipes.
        supervised.or_else(|error| processes.kill().and(Err(error)))
    }

    /// Waits until the command finishes or exceeds a limit. On cancellation or timeout it first
    /// receives SIGTERM, unless it is frozen. Monitor threads are started only for a command that
    /// outlasts the first check interval.
    fn enforce_limits(
        &self,
        processes: &SandboxProcesses,
        started_at: Instant,
        limits: &ProcessLimits<'_>,
        events: &Receiver<SupervisionEvent>,
        freezer: &mut CommandFreezer,
        start_monitors: impl FnOnce() -> io::Result<()>,
    ) -> Result<(), AttemptStatus> {
        let mut start_monitors = Some(start_monitors);
        let mut delay = LIMIT_CHECK_INTERVAL.min(limits.run_max);
        let mut sigterm_sent_at: Option<Instant> = None;
        let mut is_taking_snapshot = false;
        loop {
            // Read the freezer state first: a lease's tasks are stopped before its others are thawed.
            let is_paused = self.is_frozen.load(Ordering::Acquire);
            let must_freeze = (is_paused || is_taking_snapshot) && sigterm_sent_at.is_none();
            if self.is_stopped() && freezer.is_frozen() && !is_taking_snapshot {
                return Err(AttemptStatus::Cancelled);
            }
            let state = if must_freeze {
                FreezerState::Frozen
            } else {
                FreezerState::Thawed
            };
            freezer.apply(processes, state);
            match events.recv_timeout(delay) {
                Ok(SupervisionEvent::Exceeded(status)) => return Err(status),
                Ok(SupervisionEvent::SnapshotRequested(confirmation)) => {
                    is_taking_snapshot = sigterm_sent_at.is_none();
                    if is_taking_snapshot {
                        freezer.apply(processes, FreezerState::Frozen);
                        let _no_longer_awaited = confirmation.send(());
                    }
                }
                Ok(SupervisionEvent::SnapshotFinished) => {
                    is_taking_snapshot = false;
                    if !self.is_frozen.load(Ordering::Acquire) {
                        freezer.apply(processes, FreezerState::Thawed);
                    }
                }
                Ok(SupervisionEvent::Done) | Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => delay = LIMIT_CHECK_INTERVAL,
            }
            if let Some(Err(error)) = start_monitors.take().map(|start| start()) {
                tracing::warn!(%error, "cannot start a thread to monitor a command");
                return Err(AttemptStatus::Lost);
            }
            let run_time = started_at.elapsed().saturating_sub(freezer.frozen_time());
            match sigterm_sent_at {
                Some(since) if since.elapsed() >= SIGTERM_GRACE => break,
                None if freezer.is_frozen() => {}
                None if run_time >= limits.run_max || self.is_stopped() => {
                    processes.send_sigterm();
                    sigterm_sent_at = Some(Instant::now());
                }
                _ => {}
            }
        }
        if sigterm_sent_at.is_some() {
            Err(AttemptStatus::TimedOut)
        } else {
            Ok(())
        }
    }

    /// Whether the kernel ended a command that was within its own limit. Other processes exhausted
    /// the memory then, so the attempt counts as lost, not as failed.
    pub(super) fn was_killed_by_oom_killer(&self, exit_code: i32) -> bool {
        exit_code == SIGKILL_EXIT_CODE
            && usage::oom_kill_count() > self.oom_kills_before.load(Ordering::Relaxed)
    }

    /// Whether the attempt was cancelled.
    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Acquire)
    }
}

/// An event sent to the thread that enforces an attempt's limits.
enum SupervisionEvent {
    /// The command has exited, or the persistent worker has responded.
    Done,
    /// The command exceeded a limit and must be terminated with this status.
    Exceeded(AttemptStatus),
    /// The command is to be frozen for a snapshot, unless it is being terminated. The sender is told
    /// once that has begun.
    SnapshotRequested(Sender<()>),
    SnapshotFinished,
}

/// Keeps a command frozen until it is dropped.
struct SnapshotFreeze<'a>(&'a Sender<SupervisionEvent>);

impl<'a> SnapshotFreeze<'a> {
    /// Returns `None` if the command has ended or is being terminated.
    fn request(events: &'a Sender<SupervisionEvent>) -> Option<Self> {
        let (confirmation, confirmed) = channel();
        events
            .send(SupervisionEvent::SnapshotRequested(confirmation))
            .ok()?;
        confirmed.recv().ok().map(|()| Self(events))
    }
}

impl Drop for SnapshotFreeze<'_> {
    fn drop(&mut self) {
        let _already_ended = self.0.send(SupervisionEvent::SnapshotFinished);
    }
}

/// Duplicates the output pipes of a command that is checkpointed, so that a snapshot can wait until
/// they are empty.
pub(super) fn checkpointed_pipes(
    [stdout, stderr]: &[OutputPipeCopier<'_>; 2],
    limits: &ProcessLimits<'_>,
) -> io::Result<Option<[File; 2]>> {
    let duplicate = |_| Ok([stdout.pipe.try_clone()?, stderr.pipe.try_clone()?]);
    limits.checkpointing.map(duplicate).transpose()
}

/// Reports [`SupervisionEvent::Done`] when its thread returns or panics.
struct ThreadExitNotifier(Sender<SupervisionEvent>);

impl Drop for ThreadExitNotifier {
    fn drop(&mut self) {
        let _no_longer_awaited = self.0.send(SupervisionEvent::Done);
    }
}

/// Spawns a thread that runs `check` immediately and then once per `period`, until it fails or the
/// returned sender is dropped.
fn spawn_monitor<'scope>(
    scope: &'scope Scope<'scope, '_>,
    period: Duration,
    check: impl Fn() -> Result<(), AttemptStatus> + Send + 'scope,
    events: Sender<SupervisionEvent>,
) -> io::Result<Sender<Infallible>> {
    let (keep_running, stopped) = channel();
    thread::Builder::new()
        .name("command-monitor".into())
        .spawn_scoped(scope, move || {
            loop {
                if let Err(status) = check() {
                    let _no_longer_awaited = events.send(SupervisionEvent::Exceeded(status));
                    return;
                }
                if stopped.recv_timeout(period) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        })?;
    Ok(keep_running)
}

/// Captures a command's stdout and stderr until one of the descriptors in `until` is readable.
/// Returns the attempt's status as the inner error if the disk is full.
pub(super) fn capture_output(
    until: &[BorrowedFd<'_>],
    sinks: &mut [OutputPipeCopier<'_>; 2],
    limits: &ProcessLimits<'_>,
) -> io::Result<Result<(), AttemptStatus>> {
    loop {
        let open = sinks
            .iter()
            .filter(|sink| sink.is_open)
            .map(|sink| sink.pipe.as_fd());
        poll_readable(&open.chain(until.iter().copied()).collect::<Vec<_>>(), None)?;
        if sinks
            .iter_mut()
            .try_for_each(OutputPipeCopier::read_available)
            .is_err()
        {
            return Ok(Err(usage::disk_full_status(
                limits.writable_dirs(),
                0,
                limits.initial_free_bytes,
            )));
        }
        if poll_readable(until, Some(Duration::ZERO))? {
            return Ok(Ok(()));
        }
    }
}

/// Converts the exit status of bubblewrap. As in a shell, a command killed by a signal has exit
/// code 128 plus the signal number.
fn attempt_status(status: ExitStatus) -> AttemptStatus {
    status
        .code()
        .map_or(AttemptStatus::Lost, AttemptStatus::Exited)
}

/// Copies a file to a command's stdin. The command need not read all of it.
fn feed_stdin(mut from: File, mut to: ChildStdin) {
    let _unread = io::copy(&mut from, &mut to);
}

/// Copies a command's stdout or stderr pipe to a size-limited capture file.
pub(super) struct OutputPipeCopier<'a> {
    pipe: File,
    file: &'a File,
    bytes_max: u64,
    pub(super) captured: CapturedStreamSize,
    is_open: bool,
    /// 0 for standard output, and 1 for standard error.
    stream: usize,
    /// For a command that is checkpointed, the lock that keeps a snapshot from missing output.
    truncated: Option<&'a Mutex<[bool; 2]>>,
}

impl<'a> OutputPipeCopier<'a> {
    /// Creates the sinks for a command's stdout and stderr, which append to `files`.
    pub(super) fn pair(
        [stdout, stderr]: [File; 2],
        files: &'a [Arc<File>; 2],
        limits: &ProcessLimits<'a>,
    ) -> io::Result<[Self; 2]> {
        let [out, err] = files;
        let bytes_max = limits.captured_bytes_max;
        let truncated = limits.checkpointing.map(|it| &it.checkpointer.truncated);
        let sink = |stream: usize, pipe, file: &'a File| {
            let captured = CapturedStreamSize {
                len: file.metadata()?.len(),
                is_truncated: truncated.is_some_and(|it| it.lock()[stream]),
            };
            io::Result::Ok(Self {
                pipe,
                file,
                bytes_max,
                captured,
                is_open: true,
                stream,
                truncated,
            })
        };
        Ok([sink(0, stdout, out)?, sink(1, stderr, err)?])
    }

    /// Copies the data available in the pipe to the capture file. This blocks only if a malicious
    /// command holds the pipe's kernel lock.
    fn read_available(&mut self) -> io::Result<()> {
        if !self.is_readable()? {
            return Ok(());
        }
        self.exclusively(Self::copy_chunk)
    }

    fn is_readable(&self) -> io::Result<bool> {
        Ok(self.is_open && poll_readable(&[self.pipe.as_fd()], Some(Duration::ZERO))?)
    }

    /// Changes the capture file under the lock, so that a snapshot sees all of the change or none.
    fn exclusively(&mut self, change: fn(&mut Self) -> io::Result<()>) -> io::Result<()> {
        let truncated = self.truncated.map(Mutex::lock);
        let result = change(self);
        if let Some(mut truncated) = truncated {
            truncated[self.stream] = self.captured.is_truncated;
        }
        result
    }

    fn copy_chunk(&mut self) -> io::Result<()> {
        let mut bytes = [0; READ_BYTES];
        let read = self.pipe.read(&mut bytes)?;
        self.is_open = read > 0;
        self.file.write_all_at(&bytes[..read], self.captured.len)?;
        self.captured.len += read as u64;
        // Let the capture file grow to twice the limit before cutting out its middle, because each
        // cut has to copy the tail of the file.
        if self.captured.len / 2 > self.bytes_max {
            self.truncate_middle()
        } else {
            Ok(())
        }
    }

    /// Drains the pipe after the command has finished. Does not wait for EOF, because a process
    /// outside the sandbox may hold the pipe open forever.
    pub(super) fn drain(&mut self) -> io::Result<()> {
        for _ in 0..PIPE_DRAIN_READS {
            if !self.is_readable()? {
                break;
            }
            self.exclusively(Self::copy_chunk)?;
        }
        self.exclusively(Self::truncate_middle)
    }

    /// Truncates the captured output to its head and tail, half of the limit each. The tail usually
    /// explains a failure.
    fn truncate_middle(&mut self) -> io::Result<()> {
        let half = self.bytes_max / 2;
        if self.captured.len <= self.bytes_max {
            return Ok(());
        }
        let (from, to) = (self.captured.len - half, self.bytes_max - half);
        let mut chunk = [0; READ_BYTES];
        for offset in (0..half).step_by(READ_BYTES) {
            let chunk = &mut chunk[..(half - offset).min(READ_BYTES as u64) as usize];
            self.file.read_exact_at(chunk, from + offset)?;
            self.file.write_all_at(chunk, to + offset)?;
        }
        if half >= TRUNCATION_MARKER.len() as u64 {
            self.file.write_all_at(TRUNCATION_MARKER.as_bytes(), to)?;
        }
        self.file.set_len(self.bytes_max)?;
        self.captured = CapturedStreamSize {
            len: self.bytes_max,
            is_truncated: true,
        };
        Ok(())
    }
}
