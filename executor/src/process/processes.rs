//! Starts, signals and kills the processes of a sandbox. The kernel kills them all when the
//! sandbox's init process exits.
//!
//! Invariants:
//! - A command does not start before the node holds a pidfd for the sandbox's init process.
//! - No process remains when [`SandboxProcesses::kill_and_wait`] returns.
//!
//! `--die-with-parent` is not enough, since a command can undo it where a user's processes may
//! trace each other. Ubuntu's policy for bubblewrap forbids a second sandbox around the first.

use std::fs::{self, File};
use std::io::{self, PipeReader, PipeWriter, Read as _, Seek as _, Write as _, pipe};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{MemfdFlags, Mode, memfd_create};
use rustix::io::{Errno, FdFlags, fcntl_dupfd_cloexec, fcntl_setfd};
use rustix::process::{
    Pid, PidfdFlags, Resource, Rlimit, Signal, WaitId, WaitIdOptions, getpid, kill_process,
    kill_process_group, pidfd_open, pidfd_send_signal, prlimit, set_child_subreaper,
    set_parent_process_death_signal, setsid, waitid,
};
use serde::Deserialize;
use swarm_protocol::{EnvName, EnvValue};

use super::cgroup::Cgroup;
use super::first_pid::randomize_first_pid;
use super::network::NetworkMonitor;
use super::seccomp::SetuidPolicy;
use super::trace::{AccessRecorder, SandboxTracer};
use super::{THREADS_MAX, seccomp, usage};
use crate::priority::{self, TaskPriority};
use crate::spawning::spawn;

/// Limit on rounds of SIGSTOP. Several may be needed because processes can fork in the meantime.
const PAUSE_ROUNDS_MAX: usize = 20;
/// Limit on rounds of SIGKILL without a sandbox. Processes can fork in the meantime.
const KILL_ROUNDS_MAX: usize = 1000;
/// How long the sandbox's init process may take to exit before the others are killed individually.
const KILL_OTHERS_AFTER: Duration = Duration::from_millis(100);
/// The file descriptor on which a persistent worker reports that a task has finished.
const RESPONSE_FD: i32 = 3;

/// A bubblewrap command line under construction.
pub(crate) struct SandboxCommand {
    pub(super) command: Command,
    pub(super) priority: TaskPriority,
    /// Set to trace the command.
    pub(super) recorder: Option<Arc<AccessRecorder>>,
    /// Whether attempts to reach the network are detected.
    pub(super) forbids_network: bool,
    /// `None` if the command is a supervisor that runs without a sandbox.
    bubblewrap: Option<BubblewrapChannels>,
    start_gate: PipeWriter,
}

/// What the node exchanges with bubblewrap while it creates a sandbox.
struct BubblewrapChannels {
    set_id_bits: SetuidPolicy,
    /// Receives the seccomp filter.
    filter: File,
    info: PipeReader,
}

/// The JSON that bubblewrap writes to `--info-fd`.
#[derive(Deserialize)]
struct BwrapInfo {
    #[serde(rename = "child-pid")]
    child_pid: i32,
}

pub(super) struct SandboxProcesses {
    /// The bubblewrap process outside the sandbox. It exits with the command's exit status.
    pub(super) bwrap: Child,
    pub(super) network: Option<Arc<NetworkMonitor>>,
    /// If not, one supervisor process is both `bwrap` and the init process.
    is_sandboxed: bool,
    bwrap_pidfd: OwnedFd,
    init_pid: Pid,
    init_pidfd: OwnedFd,
    /// Closing this pipe lets the command start.
    start_gate: Option<PipeWriter>,
    cgroup: Option<Cgroup>,
    tracer: Option<SandboxTracer>,
    priority: TaskPriority,
    /// Whether the command's session has its final priority.
    is_session_lowered: AtomicBool,
}

impl SandboxCommand {
    /// Creates a bubblewrap command that inherits neither the node's terminal nor its environment.
    pub(super) fn new(mut command: Command, set_id_bits: SetuidPolicy) -> io::Result<Self> {
        let ((info, info_writer), (gate_reader, start_gate)) = (pipe()?, pipe()?);
        command.env_clear();
        let filter = File::from(memfd_create("filter", MemfdFlags::CLOEXEC)?);
        let child_fds = [
            dup_to_high_fd(info_writer)?,
            dup_to_high_fd(gate_reader)?,
            dup_to_high_fd(&filter)?,
        ];
        for (option, file) in ["--info-fd", "--block-fd", "--seccomp"]
            .into_iter()
            .zip(&child_fds)
        {
            command.args([option, &file.as_raw_fd().to_string()]);
        }
        inherit_only(&mut command, child_fds);
        Ok(Self {
            command,
            priority: TaskPriority::Normal,
            recorder: None,
            forbids_network: false,
            bubblewrap: Some(BubblewrapChannels {
                set_id_bits,
                filter,
                info,
            }),
            start_gate,
        })
    }

    /// Creates the command of a supervisor that stands in for the sandbox's init process. It adopts
    /// orphans, and gets SIGCONT when the node dies, which also wakes it if it is stopped. Returns the
    /// number of the descriptor that it must read to its end before it starts anything.
    #[expect(
        unsafe_code,
        reason = "the standard library cannot set these attributes"
    )]
    pub(super) fn without_sandbox(mut command: Command) -> io::Result<(Self, i32)> {
        let (gate_reader, start_gate) = pipe()?;
        let gate_reader = dup_to_high_fd(gate_reader)?;
        let gate_number = gate_reader.as_raw_fd();
        command.env_clear();
        inherit_only(&mut command, [gate_reader]);
        let supervise = || {
            set_child_subreaper(Some(getpid()))?;
            Ok(set_parent_process_death_signal(Some(Signal::CONT))?)
        };
        // SAFETY: the closure only makes system calls, as required between `fork` and `exec`.
        unsafe { command.pre_exec(supervise) };
        let unsandboxed = Self {
            command,
            priority: TaskPriority::Normal,
            recorder: None,
            forbids_network: false,
            bubblewrap: None,
            start_gate,
        };
        Ok((unsandboxed, gate_number))
    }

    /// Sets environment variables through bubblewrap's `--args`, which keeps them out of the
    /// process list.
    pub(super) fn set_env(&mut self, variables: &[(EnvName, EnvValue)]) -> io::Result<()> {
        if self.bubblewrap.is_none() {
            let pairs = variables
                .iter()
                .map(|(name, value)| (name.as_str(), value.as_str()));
            self.command.envs(pairs);
            return Ok(());
        }
        let mut file = File::from(memfd_create("arguments", MemfdFlags::CLOEXEC)?);
        for (name, value) in variables {
            // NUL separates bubblewrap's options here. Neither type can hold one, so a value cannot
            // add an option.
            write!(file, "--setenv\0{}\0{}\0", name.as_str(), value.as_str())?;
        }
        file.rewind()?;
        self.pass_descriptor("--args", file)
    }

    /// Adds an option whose argument is the descriptor of this file, which bubblewrap closes before
    /// it starts the command.
    #[expect(
        unsafe_code,
        reason = "the standard library passes only stdin, stdout and stderr"
    )]
    pub(super) fn pass_descriptor(&mut self, option: &str, file: impl AsFd) -> io::Result<()> {
        let file = dup_to_high_fd(file)?;
        self.command.args([option, &file.as_raw_fd().to_string()]);
        // SAFETY: the closure makes one system call, which is allowed between `fork` and `exec`.
        unsafe {
            self.command
                .pre_exec(move || Ok(fcntl_setfd(&file, FdFlags::empty())?))
        };
        Ok(())
    }

    /// Passes this file to the command as descriptor 3.
    #[expect(
        unsafe_code,
        reason = "the standard library passes only stdin, stdout and stderr"
    )]
    pub(super) fn set_response_fd(&mut self, file: impl AsFd) -> io::Result<()> {
        let file = dup_to_high_fd(file)?;
        // SAFETY: `dup2` is async-signal-safe, so it is allowed between `fork` and `exec`.
        let redirect = move || match unsafe { libc::dup2(file.as_raw_fd(), RESPONSE_FD) } {
            RESPONSE_FD => Ok(()),
            _ => Err(io::Error::last_os_error()),
        };
        // SAFETY: the closure only calls `dup2`.
        unsafe { self.command.pre_exec(redirect) };
        Ok(())
    }

    /// Sets the command's file mode creation mask, which it inherits through bubblewrap.
    #[expect(
        unsafe_code,
        reason = "the standard library cannot set a child's umask"
    )]
    pub(super) fn set_umask(&mut self, mask: u32) {
        let set = move || {
            rustix::process::umask(Mode::from_bits_truncate(mask));
            Ok(())
        };
        // SAFETY: the closure makes one system call, which is allowed between `fork` and `exec`.
        unsafe { self.command.pre_exec(set) };
    }

    /// Creates the sandbox. The command blocks until `release_start_gate` is called.
    pub(super) fn start(self) -> io::Result<SandboxProcesses> {
        let Self {
            mut command,
            priority,
            recorder,
            forbids_network,
            mut bubblewrap,
            start_gate,
        } = self;
        if let Some(BubblewrapChannels {
            set_id_bits,
            filter,
            ..
        }) = &mut bubblewrap
        {
            filter.write_all(&seccomp::build_filter(*set_id_bits, recorder.is_some()))?;
            filter.rewind()?;
        }
        let is_sandboxed = bubblewrap.is_some();
        let bwrap = spawn(&mut command)?;
        drop(command); // closes the child's ends of the pipes
        let attached = match bubblewrap {
            Some(channels) => attach(&bwrap, channels.info),
            None => attach_supervisor(&bwrap),
        };
        let (init_pid, init_pidfd, bwrap_pidfd, cgroup) = match attached {
            Ok(attached) => attached,
            Err(error) => return Err(abort_startup(bwrap, error)),
        };
        let observe = || {
            let init = init_pid.as_raw_nonzero().get().unsigned_abs();
            let network = forbids_network.then(|| NetworkMonitor::open(init, recorder.clone()));
            let tracer = recorder.map(|it| SandboxTracer::attach(init_pid, it));
            Ok((network.transpose()?.map(Arc::new), tracer.transpose()?))
        };
        let (network, tracer) = match observe() {
            Ok(observers) => observers,
            Err(error) => return Err(abort_startup(bwrap, error)),
        };
        if priority == TaskPriority::Low {
            priority::lower_process(Some(init_pid));
            cgroup.iter().for_each(Cgroup::lower_weights);
        }
        Ok(SandboxProcesses {
            bwrap,
            is_sandboxed,
            bwrap_pidfd,
            init_pid,
            init_pidfd,
            start_gate: Some(start_gate),
            cgroup,
            tracer,
            network,
            priority,
            is_session_lowered: AtomicBool::new(false),
        })
    }
}

/// Duplicates a file to a descriptor number of at least 10, which has no conventional meaning.
fn dup_to_high_fd(file: impl AsFd) -> io::Result<OwnedFd> {
    Ok(fcntl_dupfd_cloexec(file, 10)?)
}

/// Waits for bubblewrap to create the sandbox's init process, applies its limits, and opens pidfds
/// for both processes.
fn attach(
    bwrap: &Child,
    mut info: PipeReader,
) -> io::Result<(Pid, OwnedFd, OwnedFd, Option<Cgroup>)> {
    let mut json = Vec::new();
    info.read_to_end(&mut json)?;
    let BwrapInfo { child_pid } = serde_json::from_slice(&json)?;
    let init_pid = Pid::from_raw(child_pid).ok_or(io::ErrorKind::InvalidData)?;
    // Children inherit these rlimits. They are set from outside, because a job's environment
    // variables could prevent a program inside the sandbox from setting them.
    for (resource, limit) in [(Resource::Nproc, THREADS_MAX.into()), (Resource::Core, 0)] {
        prlimit(
            Some(init_pid),
            resource,
            Rlimit {
                current: Some(limit),
                maximum: Some(limit),
            },
        )?;
    }
    match randomize_first_pid(init_pid) {
        // Otherwise bubblewrap has failed, which is reported with its message.
        Err(error) if error.raw_os_error() != Some(libc::ENOMEM) => {
            static WARNING: Once = Once::new();
            WARNING.call_once(|| {
                tracing::warn!(%error, "the commands of different sandboxes may get the same process ids");
            });
        }
        _ => {}
    }
    let open = |process| pidfd_open(process, PidfdFlags::empty());
    Ok((
        init_pid,
        open(init_pid)?,
        open(Pid::from_child(bwrap))?,
        Cgroup::for_process(init_pid)?,
    ))
}

/// Like [`attach`], for a supervisor. It gets no limit on threads, which outside a user namespace
/// would count all those of the node's user.
fn attach_supervisor(supervisor: &Child) -> io::Result<(Pid, OwnedFd, OwnedFd, Option<Cgroup>)> {
    let pid = Pid::from_child(supervisor);
    let open = || pidfd_open(pid, PidfdFlags::empty());
    Ok((
        pid,
        open()?,
        open()?,
        Cgroup::for_process(pid).ok().flatten(),
    ))
}

/// Kills a partially started sandbox, which would otherwise wait forever. Returns bubblewrap's
/// error message if there is one, or else `error`.
fn abort_startup(mut bwrap: Child, error: io::Error) -> io::Error {
    let _already_exited = kill_process_group(Pid::from_child(&bwrap), Signal::KILL);
    let _already_exited = bwrap.wait();
    let mut message = String::new();
    let _unread = bwrap
        .stderr
        .take()
        .map(|mut stderr| stderr.read_to_string(&mut message));
    if message.is_empty() {
        error
    } else {
        io::Error::other(message.trim().to_owned())
    }
}

/// Configures a command to run in a new session and to inherit only these files besides its
/// standard streams.
#[expect(
    unsafe_code,
    reason = "the standard library passes only stdin, stdout and stderr"
)]
fn inherit_only<const COUNT: usize>(command: &mut Command, files: [OwnedFd; COUNT]) {
    let prepare = move || {
        setsid()?;
        // SAFETY: the descriptors are only marked close-on-exec, and bubblewrap uses none of this
        // process's other files.
        let _older_than_5_11 = unsafe {
            libc::syscall(
                libc::SYS_close_range,
                3,
                u32::MAX,
                libc::CLOSE_RANGE_CLOEXEC,
            )
        };
        // Make the sandbox the OOM killer's first choice. Child processes inherit the score.
        let _missing = fs::write("/proc/self/oom_score_adj", "1000");
        files
            .iter()
            .try_for_each(|file| fcntl_setfd(file, FdFlags::empty()))
            .map_err(io::Error::from)
    };
    // SAFETY: the closure only makes system calls, as required between `fork` and `exec`.
    unsafe { command.pre_exec(prepare) };
}

impl SandboxProcesses {
    /// Takes the command's stdout and stderr pipes.
    pub(super) fn take_output_pipes(&mut self) -> [File; 2] {
        let stdout = self.bwrap.stdout.take().map(OwnedFd::from);
        let stderr = self.bwrap.stderr.take().map(OwnedFd::from);
        [stdout, stderr].map(|output| {
            File::from(output.expect("stdout and stderr are piped and taken only once"))
        })
    }

    /// The PID of the sandbox's init process.
    pub(super) fn init_pid(&self) -> u32 {
        self.init_pid.as_raw_nonzero().get().unsigned_abs()
    }

    /// The sandbox's memory usage in bytes, if its cgroup accounts for memory. See
    /// [`Cgroup::memory_bytes`].
    pub(super) fn memory_bytes(&self, limit_bytes: u64) -> Option<u64> {
        self.cgroup.as_ref()?.memory_bytes(limit_bytes)
    }

    /// Whether a process may be stopped only until the tracer has looked at it.
    pub(super) fn is_tracer_busy(&self) -> bool {
        self.tracer.as_ref().is_some_and(|it| !it.is_idle())
    }

    /// Whether a traced process has received a SIGTERM from outside the sandbox, as at a shutdown. Its
    /// exit status then says nothing, because a program may trap the signal and stop early.
    pub(super) fn has_received_external_sigterm(&self) -> bool {
        let tracer = self.tracer.as_ref();
        tracer.is_some_and(SandboxTracer::has_seen_external_sigterm)
    }

    /// The sandbox's cgroup, if the node can create cgroups.
    pub(super) const fn cgroup(&self) -> Option<&Cgroup> {
        self.cgroup.as_ref()
    }

    /// Lowers the priority of the command's session, which exists only once the command runs. Cheap
    /// after it has succeeded.
    pub(super) fn lower_first_session(&self, pids: &[u32]) {
        let has_started = pids.len() > 1;
        if has_started && !self.is_session_lowered.load(Ordering::Relaxed) {
            self.lower_sessions(pids);
        }
    }

    /// Lowers the priority of all sessions of these processes, if the command has a low priority.
    pub(super) fn lower_sessions(&self, pids: &[u32]) {
        let is_lowered = self.priority == TaskPriority::Normal
            || pids.iter().all(|pid| priority::lower_session(*pid));
        self.is_session_lowered
            .store(is_lowered && pids.len() > 1, Ordering::Relaxed);
    }

    /// Sends SIGSTOP to all processes and returns whether that succeeded. A process can undo this
    /// with a timer that sends SIGCONT.
    pub(super) fn pause(&self) -> bool {
        let mut before = Vec::new();
        for _ in 0..PAUSE_ROUNDS_MAX {
            match usage::sandbox_pids(self.init_pid()) {
                Ok(pids) if pids == before => return true,
                Ok(pids) => before = pids,
                Err(_) => return false,
            }
            signal(&before, Signal::STOP);
        }
        false
    }

    /// Sends SIGCONT to all processes.
    pub(super) fn resume(&self) {
        signal(
            &usage::sandbox_pids(self.init_pid()).unwrap_or_default(),
            Signal::CONT,
        );
    }

    /// Sends SIGTERM to all processes except bubblewrap, whose exit would kill the others
    /// immediately.
    pub(super) fn send_sigterm(&self) {
        let is_program = |process: &u32| {
            fs::read_to_string(format!("/proc/{process}/comm")).is_ok_and(|name| name != "bwrap\n")
        };
        let pids = usage::sandbox_pids(self.init_pid()).unwrap_or_default();
        signal(
            &pids.into_iter().filter(is_program).collect::<Vec<_>>(),
            Signal::TERM,
        );
    }

    /// A pidfd that becomes readable when the command has exited.
    pub(super) fn bwrap_pidfd(&self) -> BorrowedFd<'_> {
        self.bwrap_pidfd.as_fd()
    }

    /// Lets the command start executing.
    pub(super) fn release_start_gate(&mut self) {
        self.start_gate = None;
    }

    /// Kills all processes, and waits until they are gone.
    pub(super) fn kill(&self) -> io::Result<()> {
        let has_exited = |timeout| poll_readable(&[self.init_pidfd.as_fd()], Some(timeout));
        if !self.is_sandboxed && !has_exited(Duration::ZERO)? {
            self.kill_descendants();
        }
        // Fails only if the process has already exited.
        let _already_exited = pidfd_send_signal(&self.init_pidfd, Signal::KILL);
        // The kernel kills the sandbox's other processes only after its init process has closed its
        // files, and they can block that by holding a pipe's lock. So if init does not exit
        // promptly, kill them directly. After that, only an unresponsive disk can delay this loop,
        // in which case the task's slot stays busy.
        while !has_exited(KILL_OTHERS_AFTER)? {
            let pids = usage::process_tree(self.init_pid(), THREADS_MAX as usize);
            // Once init has exited, its PID may have been reused.
            if !has_exited(Duration::ZERO)? {
                signal(&pids, Signal::KILL);
            }
        }
        Ok(())
    }

    /// Without a PID namespace, processes outlive their supervisor. It is stopped meanwhile, so that
    /// it reaps none of them, whose ids then cannot be reused.
    fn kill_descendants(&self) {
        let _already_exited = pidfd_send_signal(&self.init_pidfd, Signal::STOP);
        let mut killed = Vec::new();
        for _ in 0..KILL_ROUNDS_MAX {
            let descendants = usage::process_tree(self.init_pid(), usize::MAX).split_off(1);
            if descendants == killed {
                return;
            }
            signal(&descendants, Signal::KILL);
            killed = descendants;
        }
    }

    /// Kills all processes, reaps them, and returns the command's exit status.
    pub(super) fn kill_and_wait(&mut self) -> io::Result<ExitStatus> {
        self.kill()?;
        let status = self.bwrap.wait();
        // If the node is PID 1 of a container, the sandbox's init process is reparented to it and
        // must be reaped.
        let _inherited_by_another = waitid(
            WaitId::PidFd(self.init_pidfd.as_fd()),
            WaitIdOptions::EXITED,
        );
        status
    }
}

fn signal(processes: &[u32], signal: Signal) {
    for process in processes
        .iter()
        .filter_map(|process| Pid::from_raw(i32::try_from(*process).ok()?))
    {
        // Fails only if the process has already exited.
        let _already_exited = kill_process(process, signal);
    }
}

impl Drop for SandboxProcesses {
    fn drop(&mut self) {
        let _already_exited = self.kill_and_wait();
    }
}

/// Waits until one of the descriptors is readable or closed, or the timeout expires. Returns
/// whether one is ready.
pub(super) fn poll_readable(
    files: &[BorrowedFd<'_>],
    timeout: Option<Duration>,
) -> io::Result<bool> {
    let mut fds: Vec<_> = files
        .iter()
        .map(|file| PollFd::from_borrowed_fd(*file, PollFlags::IN))
        .collect();
    let timeout = timeout
        .map(Timespec::try_from)
        .transpose()
        .map_err(io::Error::other)?;
    match poll(&mut fds, timeout.as_ref()) {
        Err(Errno::INTR) => Ok(false),
        ready => Ok(ready? > 0),
    }
}
