//! Persistent workers: programs that are started once and then run one task after another.
//!
//! Invariants:
//! - A worker receives its next task only after it has responded to the current one.
//! - If a worker exits, only its current task is affected.
//! - A worker serves all stages that would start it identically, also across jobs.
//! - A worker is suspended between tasks.
//!
//! See also: `runner::idle_workers` in the daemon holds a worker and its reservation until the next
//! lease.
//!
//! Layout of the sandbox:
//!
//! ```text
//! /in            the shared inputs of all tasks
//! /out/TASK      a task's directory, for its outputs; the path is sent as a line on standard input
//! /out/TASK/in   that task's inputs
//! ```
//!
//! In a workspace, these paths are below [`WORKER_DIRECTORY`](super::WORKER_DIRECTORY).
//!
//! The worker responds with the task's exit code, as a line on file descriptor 3.

use std::convert::identity;
use std::fs::{self, File};
use std::io::{self, PipeReader, Read as _, Write as _, pipe};
use std::os::fd::AsFd as _;
use std::process::{ChildStdin, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use rustix::io::ioctl_fionread;
use swarm_protocol::AttemptStatus;

use super::attempt::{
    NativeCommandAttempt, OutputPipeCopier, ProcessLimits, UsageBaseline, capture_output,
    checkpointed_pipes,
};
use super::capture_directory::CaptureDirectory;
use super::network::NetworkMonitor;
use super::processes::{SandboxCommand, SandboxProcesses, poll_readable};
use super::suspension::{LIMIT_CHECK_INTERVAL, ProcessSuspendMethod};
use super::trace::AccessRecorder;
use super::workspace::WorkspaceState;
use super::{AttemptDirs, SandboxedProgram};
use crate::scratch::ScratchDir;
use crate::task::{FinishedTask, TaskInvocation};
use crate::wasm::isolate_abstract_sockets;

/// Maximum length of a persistent worker's response line.
const RESPONSE_BYTES_MAX: usize = 64;
/// A shorter task takes little longer than the check of its limits, so several share one.
const SHORT_TASK_TIME_MAX: Duration = Duration::from_millis(20);

/// A long-lived program that runs many tasks, together with its directories.
pub struct PersistentWorker {
    running: Option<PersistentWorkerProcess>,
    /// Set if the worker runs in a workspace, once that has been created.
    pub(super) workspace: Option<WorkspaceState>,
    /// Set if the latest process may not try to use the network, also after it has exited.
    pub(super) network: Option<Arc<NetworkMonitor>>,
    /// Set if the latest process runs in place in a sandbox.
    pub(super) hidden_path_guard: Option<Arc<AccessRecorder>>,
    /// That of the previous task, for the next one.
    pub(super) spare_capture: Option<CaptureDirectory>,
    pub(crate) dirs: Arc<AttemptDirs>,
    _shared_inputs: Option<ScratchDir>,
    _scratch_dir: ScratchDir,
    /// Held so that the program's layers are not evicted while the worker uses them.
    _program: SandboxedProgram,
}

struct PersistentWorkerProcess {
    processes: SandboxProcesses,
    task_pipe: ChildStdin,
    responses: PipeReader,
    output_pipes: [File; 2],
    /// `Some` while the worker is suspended between tasks.
    suspension: Option<ProcessSuspendMethod>,
    /// Number of tasks that the worker has responded to.
    tasks_completed: u32,
    /// Set while the usage of short tasks is unmeasured: when the first of them began. Their CPU time
    /// counts for the next task that is measured.
    unchecked_since: Option<(Instant, UsageBaseline)>,
    /// Keeps the spawning thread alive until dropped. The kernel kills the sandbox when that thread
    /// exits.
    _thread_guard: Sender<()>,
}

impl PersistentWorker {
    /// Creates the worker's directories. The program is started once the first task is ready.
    pub fn new(
        scratch_dir: ScratchDir,
        shared_inputs: Option<ScratchDir>,
        program: SandboxedProgram,
    ) -> io::Result<Self> {
        let tasks = scratch_dir.path().join("tasks");
        fs::create_dir(&tasks)?;
        let dirs = AttemptDirs::create(
            scratch_dir.path(),
            shared_inputs.as_ref().map(|dir| dir.path().to_owned()),
            None,
        )?;
        let dirs = Arc::new(AttemptDirs {
            tasks: Some(tasks),
            ..dirs
        });
        Ok(Self {
            running: None,
            workspace: None,
            network: None,
            hidden_path_guard: None,
            spare_capture: None,
            dirs,
            _shared_inputs: shared_inputs,
            _scratch_dir: scratch_dir,
            _program: program,
        })
    }

    /// Whether the program has started and not exited.
    pub fn is_running(&self) -> bool {
        let has_exited = |process: &PersistentWorkerProcess| {
            poll_readable(&[process.processes.bwrap_pidfd()], Some(Duration::ZERO)).unwrap_or(true)
        };
        self.running
            .as_ref()
            .is_some_and(|process| !has_exited(process))
    }

    /// Whether the worker runs in a workspace.
    pub const fn has_workspace(&self) -> bool {
        self.workspace.is_some()
    }

    /// Whether the worker is suspended with SIGSTOP, which it can undo, and so must be polled.
    pub const fn needs_polling(&self) -> bool {
        matches!(
            self.running,
            Some(PersistentWorkerProcess {
                suspension: Some(ProcessSuspendMethod::Stopped { .. }),
                ..
            })
        )
    }

    /// Whether the worker has run since its last task despite being suspended.
    pub fn has_escaped_suspension(&self) -> bool {
        let Some(PersistentWorkerProcess {
            suspension: Some(suspension),
            processes,
            ..
        }) = &self.running
        else {
            return false;
        };
        suspension.is_broken(processes)
    }

    /// The PID of the sandbox's init process, if the program has started.
    pub(super) fn init_pid(&self) -> Option<u32> {
        Some(self.running.as_ref()?.processes.init_pid())
    }

    /// Kills the program.
    pub(super) fn stop(&mut self) {
        self.running = None;
    }

    /// Starts the program.
    pub(crate) fn start(&mut self, mut sandboxed: SandboxCommand) -> io::Result<()> {
        let (responses, response_writer) = pipe()?;
        sandboxed.set_response_fd(response_writer)?;
        sandboxed
            .command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let (result_sender, result_receiver) = channel();
        let (thread_guard, guard_dropped) = channel();
        thread::Builder::new()
            .name("persistent".into())
            .spawn(move || {
                // Child processes inherit this thread's restrictions.
                isolate_abstract_sockets();
                if result_sender.send(sandboxed.start()).is_ok() {
                    let _dropped = guard_dropped.recv();
                }
            })?;
        let mut processes = result_receiver.recv().map_err(io::Error::other)??;
        let output_pipes = processes.take_output_pipes();
        let task_pipe = processes.bwrap.stdin.take().expect("stdin is piped");
        self.network = processes.network.take();
        processes.release_start_gate();
        self.running = Some(PersistentWorkerProcess {
            processes,
            task_pipe,
            responses,
            output_pipes,
            suspension: None,
            tasks_completed: 0,
            unchecked_since: None,
            _thread_guard: thread_guard,
        });
        Ok(())
    }

    /// Writes `request` to the worker's standard input and waits for the response. Returns `None`
    /// if the worker exited after an earlier task without reading this one; the task can then be
    /// sent to a restarted worker.
    pub(crate) fn run_task(
        &mut self,
        request: &[u8],
        attempt: &NativeCommandAttempt,
        capture_files: &[Arc<File>; 2],
        limits: &ProcessLimits<'_>,
    ) -> io::Result<Option<FinishedTask>> {
        let Some(mut running) = self.running.take() else {
            return Err(io::ErrorKind::BrokenPipe.into());
        };
        let (unchecked_since, baseline) = running
            .unchecked_since
            .unwrap_or_else(|| (Instant::now(), UsageBaseline::measure(&running.processes)));
        attempt.set_baseline(baseline);
        if let Some(suspension) = running.suspension.take() {
            suspension.resume(&running.processes);
        }
        let [stdout, stderr] = running.output_pipes.each_ref().map(File::try_clone);
        let mut sinks = OutputPipeCopier::pair([stdout?, stderr?], capture_files, limits)?;
        let PersistentWorkerProcess {
            processes,
            task_pipe,
            responses,
            tasks_completed,
            ..
        } = &mut running;
        let processes = &*processes;
        let output_pipes = checkpointed_pipes(&sinks, limits)?;
        let started_at = Instant::now();
        let mut is_sent = false;
        let exchange = || {
            is_sent = task_pipe.write_all(request).is_ok();
            if let Err(status) = capture_output(
                &[processes.bwrap_pidfd(), responses.as_fd()],
                &mut sinks,
                limits,
            )? {
                return Ok(Err(status));
            }
            match read_response(responses)? {
                Some(code) => Ok(Ok(Some(code))),
                // The worker closed the response pipe without responding, so it is about to exit.
                // Keep capturing its output until it has.
                None => Ok(
                    capture_output(&[processes.bwrap_pidfd()], &mut sinks, limits)?.map(|()| None),
                ),
            }
        };
        let response = attempt
            .supervise(
                processes,
                started_at,
                limits,
                output_pipes.as_ref(),
                exchange,
            )?
            .and_then(identity);
        let mut forced_status = response.clone().err();
        if let Ok(Some(code)) = response
            && !processes.has_received_external_sigterm()
        {
            // Check the limits now: a short task finishes before the first periodic check, and
            // leaked memory and files accumulate across tasks.
            let skips_check = limits.may_defer_check
                && started_at.elapsed() < SHORT_TASK_TIME_MAX
                && unchecked_since.elapsed() < LIMIT_CHECK_INTERVAL;
            let suspension = ProcessSuspendMethod::suspend(processes, || match skips_check {
                true => Ok(()),
                false => limits.check(attempt, processes, *tasks_completed),
            });
            let mut drain_output = || sinks.iter_mut().try_for_each(OutputPipeCopier::drain);
            let suspension = match suspension {
                Ok(Some(ProcessSuspendMethod::Frozen)) => drain_output().map(|()| suspension)?,
                // The worker was not frozen by a cgroup, so it may still run and block reads from
                // its pipes. Read its remaining output with the limits enforced, so that it is
                // killed in that case.
                Ok(_) => attempt
                    .supervise(processes, started_at, limits, None, drain_output)?
                    .and(suspension),
                Err(_) => suspension,
            };
            match suspension {
                Ok(suspension) => {
                    let tasks_completed = running.tasks_completed.wrapping_add(1);
                    // A worker that cannot be suspended is killed here, and the next task starts a
                    // new one.
                    self.running = suspension.is_some().then_some(PersistentWorkerProcess {
                        suspension,
                        tasks_completed,
                        unchecked_since: skips_check.then_some((unchecked_since, baseline)),
                        ..running
                    });
                    let captured = sinks.map(|sink| sink.captured);
                    return Ok(Some(FinishedTask {
                        status: AttemptStatus::Exited(code),
                        captured,
                    }));
                }
                Err(status) => forced_status = Some(status),
            }
        }
        let mut finished = attempt.finish(&mut running.processes, sinks, forced_status, limits)?;
        // Detect a worker that exited without reading this task, for example because it was already
        // exiting when it was suspended after the previous one. The task can then go to a new
        // worker.
        let is_unread = !is_sent || ioctl_fionread(&running.task_pipe)? > 0;
        if running.tasks_completed > 0
            && is_unread
            && matches!(finished.status, AttemptStatus::Exited(_))
        {
            return Ok(None);
        }
        if finished.status == AttemptStatus::Exited(0) {
            finished.status = AttemptStatus::NoResponse;
        }
        Ok(Some(finished))
    }
}

/// The line that tells a worker its next task. `root` is the parent of its `/out`.
pub(super) fn task_request(root: &str, task: &TaskInvocation) -> io::Result<Vec<u8>> {
    let name = task.out_dir.as_deref().and_then(|path| path.to_str());
    let name = name.ok_or(io::ErrorKind::NotFound)?;
    Ok(format!("{root}/out/{name}\n").into_bytes())
}

/// Reads a task's exit code from a persistent worker. Returns `None` if the worker has exited.
fn read_response(responses: &mut PipeReader) -> io::Result<Option<i32>> {
    let mut line = Vec::new();
    while poll_readable(&[responses.as_fd()], Some(Duration::ZERO))?
        && line.len() < RESPONSE_BYTES_MAX
    {
        let mut byte = [0];
        match responses.read(&mut byte)? {
            0 => return Ok(None),
            _ if byte == *b"\n" => break,
            _ => line.extend(byte),
        }
    }
    // A non-numeric response counts as a failure.
    let text = String::from_utf8_lossy(&line);
    Ok((!line.is_empty()).then(|| text.trim().parse().unwrap_or(1)))
}
