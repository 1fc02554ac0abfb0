//! Suspends a persistent worker between tasks, and any command while its node is paused.
//!
//! Invariant: a worker was within its limits when it was suspended, and the cgroup freezer keeps it
//! there. Without a freezer the worker receives SIGSTOP, which it can undo, so the caller must poll
//! [`ProcessSuspendMethod::is_broken`].

use std::time::{Duration, Instant};
use std::{fs, thread};

use procfs_core::process::Stat;
use swarm_protocol::{AttemptStatus, FreezerState};

use super::cgroup::Cgroup;
use super::proc_file::read_proc_file;
use super::processes::SandboxProcesses;
use super::usage;

/// Interval between checks of a command's resource limits.
pub const LIMIT_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How long freezing may take. Each process has to be scheduled once, and to leave its current
/// system call.
const FREEZE_TIME_MAX: Duration = Duration::from_secs(5);
/// Initial interval for polling the cgroup freezer. It is short because it adds latency to every
/// task of a persistent worker.
const FREEZE_POLL_MIN: Duration = Duration::from_micros(100);
/// CPU time that processes may still accrue after SIGSTOP: signal delivery takes a moment, and the
/// kernel accounts in 10 ms ticks.
const STOPPED_CPU_MS_MAX: u64 = 20;

/// How the processes of a persistent worker are suspended.
pub(super) enum ProcessSuspendMethod {
    /// Frozen by the cgroup freezer.
    Frozen,
    /// Stopped by SIGSTOP, with the PIDs and CPU time at that moment.
    Stopped { process_ids: Vec<u32>, cpu_ms: u64 },
}

impl ProcessSuspendMethod {
    /// Suspends the processes, checking their limits during and after suspension. Returns `None` if
    /// they cannot be suspended.
    pub(super) fn suspend(
        processes: &SandboxProcesses,
        check_limits: impl Fn() -> Result<(), AttemptStatus>,
    ) -> Result<Option<Self>, AttemptStatus> {
        if let Some(cgroup) = processes.cgroup()
            && cgroup.freeze()
        {
            return Ok(wait_until_frozen(cgroup, check_limits)?.then_some(Self::Frozen));
        }
        let is_stopped = processes.pause();
        let process_ids = usage::sandbox_pids(processes.init_pid())?;
        let cpu_ms = usage::cpu_ms(&process_ids);
        check_limits()?;
        Ok(is_stopped.then_some(Self::Stopped {
            process_ids,
            cpu_ms,
        }))
    }

    /// Resumes the suspended processes.
    pub(super) fn resume(self, processes: &SandboxProcesses) {
        match self {
            Self::Frozen => processes.cgroup().into_iter().for_each(Cgroup::thaw),
            Self::Stopped { .. } => processes.resume(),
        }
    }

    /// Whether the processes have run although they were suspended.
    pub(super) fn is_broken(&self, processes: &SandboxProcesses) -> bool {
        let Self::Stopped {
            process_ids,
            cpu_ms,
        } = self
        else {
            return false;
        };
        let Ok(current) = usage::sandbox_pids(processes.init_pid()) else {
            return true;
        };
        current != *process_ids || usage::cpu_ms(&current) > cpu_ms + STOPPED_CPU_MS_MAX
    }
}

/// Keeps a running command frozen on request, and measures for how long.
#[derive(Default)]
pub(super) struct CommandFreezer {
    frozen_since: Option<Instant>,
    /// The duration of the freezes that have ended.
    earlier: Duration,
}

impl CommandFreezer {
    /// Freezes or thaws the processes. Call it periodically, since they can undo a SIGSTOP.
    pub(super) fn apply(&mut self, processes: &SandboxProcesses, state: FreezerState) {
        match state {
            FreezerState::Frozen => {
                if !processes.cgroup().is_some_and(Cgroup::freeze) {
                    processes.pause();
                }
                self.frozen_since.get_or_insert_with(Instant::now);
            }
            FreezerState::Thawed => {
                if let Some(since) = self.frozen_since.take() {
                    self.earlier += since.elapsed();
                    processes.cgroup().into_iter().for_each(Cgroup::thaw);
                    processes.resume();
                }
            }
        }
    }

    pub(super) const fn is_frozen(&self) -> bool {
        self.frozen_since.is_some()
    }

    pub(super) fn frozen_time(&self) -> Duration {
        self.earlier
            + self
                .frozen_since
                .map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// Whether no thread of the processes can run.
pub(super) fn is_suspended(processes: &SandboxProcesses) -> bool {
    let is_stopped = |pid: &u32| {
        let threads = fs::read_dir(format!("/proc/{pid}/task"))
            .into_iter()
            .flatten()
            .flatten();
        threads
            .filter_map(|thread| read_proc_file::<Stat>(thread.path().join("stat")))
            .all(|stat| matches!(stat.state, 'T' | 't' | 'Z' | 'X'))
    };
    let are_all_stopped = || {
        processes.cgroup().is_some_and(Cgroup::is_frozen)
            || usage::sandbox_pids(processes.init_pid())
                .is_ok_and(|pids| pids.iter().all(is_stopped))
    };
    // A thread that the tracer resumes still makes its system call.
    are_all_stopped() && !processes.is_tracer_busy() && are_all_stopped()
}

/// Returns whether the cgroup froze before the timeout.
fn wait_until_frozen(
    cgroup: &Cgroup,
    check_limits: impl Fn() -> Result<(), AttemptStatus>,
) -> Result<bool, AttemptStatus> {
    let started_at = Instant::now();
    let mut delay = FREEZE_POLL_MIN;
    loop {
        let is_frozen = cgroup.is_frozen();
        check_limits()?;
        if is_frozen || started_at.elapsed() > FREEZE_TIME_MAX {
            return Ok(is_frozen);
        }
        thread::sleep(delay);
        delay = (delay * 2).min(LIMIT_CHECK_INTERVAL);
    }
}
