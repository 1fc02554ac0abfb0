//! Manages wasm hosts, the child processes that run guests and compile modules.
//!
//! ```text
//! scratch/in/host-…/ read-only for one host: links to inputs, modules and compiled code
//! scratch/host-…/    that host's working directory: its guests' stdout, stderr and outputs
//! ```
//!
//! Invariants:
//! - A spare host is started before it is needed.
//! - A host that has exited is never reused, and its directories are removed.
//! - A host runs tasks of only one [`WasmHostTenant`], since a guest that escaped the WebAssembly
//!   sandbox could read the inputs of the next.
//!
//! See also: `wasm_host` is the code that runs inside the child process.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, Resource, Signal, kill_process};
use swarm_protocol::{FreezerState, Hash, JobId};

use super::exit::WasmHostExit;
use super::message::{WasmHostKernelProtections, WasmHostRequest, WasmHostResponse, receive, send};
use super::wasm_host::{CAPTURE_FILES, run_wasm_host};
use crate::backend::{StoppableProcess, TaskDirectories};
use crate::links::relative_to_host_dir;
use crate::priority::{self, TaskPriority};
use crate::scratch::ScratchDir;
use crate::spawning::spawn;
use crate::task::{CaptureFileRegion, CapturedStreamSize};

/// The environment variable that tells a re-executed copy of this program to act as a wasm host (a
/// child process that runs WebAssembly). Its value is the directory that the host may read. A
/// program that ignored the variable would start another node, and so spawn itself recursively.
const WASM_HOST_VARIABLE: &str = "SWARM_WORKER";
/// The environment variable that tells a wasm host to lower its priority.
const LOW_PRIORITY_VARIABLE: &str = "SWARM_WORKER_LOW_PRIORITY";
/// The environment variable that tells a wasm host to compile, and with how many threads.
const COMPILER_THREADS_VARIABLE: &str = "SWARM_WORKER_COMPILER_THREADS";
/// The read timeout of a wasm host's socket, at which the node looks after a busy host.
const RESPONSE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for a wasm host to report that it is ready, generous enough for a busy machine.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before pre-starting the next idle wasm host process, unless one is requested sooner.
/// Starting and stopping a process takes longer than a short job, and would otherwise compete with
/// that job for CPU.
const SPARE_START_DELAY: Duration = Duration::from_millis(10);
/// Size limit for a wasm host's response: a few thousand task results, each with a failure reason.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// How much of an exited host's stderr is read: a line or two.
const STDERR_BYTES_MAX: u64 = 4096;
/// Memory that a wasm host needs on top of its task's limit, for the runtime and host calls.
const HOST_OVERHEAD_BYTES: u64 = 128 << 20;

/// Error starting a wasm host process.
#[derive(Debug, thiserror::Error)]
pub enum WasmHostError {
    /// The process could not be spawned.
    #[error("cannot start the wasm host `{}`", .command.to_string_lossy())]
    Start {
        /// The program that was to be executed.
        command: OsString,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The process exited during startup.
    #[error(
        "the wasm host exited during startup: {0}. A program that embeds a node must call \
         `run_wasm_host_if_requested()` first in `main`"
    )]
    ExitedEarly(String),
    /// The current process was itself started as a wasm host.
    #[error("cannot start a node in a process that was launched as a wasm host")]
    InsideWasmHost,
    /// A directory or thread for wasm hosts could not be created.
    #[error("cannot set up a wasm host")]
    Prepare(#[from] io::Error),
}

/// If a node launched this process as a wasm host, runs the host and exits. A program that embeds a
/// node must call this first in `main`.
pub fn run_wasm_host_if_requested() {
    let Some(readable_dir) = std::env::var_os(WASM_HOST_VARIABLE) else {
        return;
    };
    if std::env::var_os(LOW_PRIORITY_VARIABLE).is_some() {
        // The node lowers the priority of the new session.
        let _already_a_leader = rustix::process::setsid();
        priority::lower_process(None);
    }
    let threads = std::env::var(COMPILER_THREADS_VARIABLE).ok();
    let threads = threads.and_then(|it| it.parse().ok());
    std::process::exit(match run_wasm_host(readable_dir.as_ref(), threads) {
        Ok(()) => 0,
        Err(error) => {
            // The node reads this message from the host's stderr.
            let _best_effort = writeln!(io::stderr(), "{error}");
            1
        }
    })
}

/// Starts a wasm host to find out which OS sandboxing features apply to it.
pub fn probe_protections(
    command: Vec<OsString>,
) -> Result<WasmHostKernelProtections, WasmHostError> {
    let dir = tempfile::tempdir()?;
    Ok(
        WasmHostProcessPool::start(command, dir.path(), TaskPriority::Normal)?
            .take()?
            .protections,
    )
}

/// Whose tasks a wasm host runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WasmHostTenant {
    pub job: JobId,
    /// Equal for the jobs that may share a host, until a guest traps in it.
    pub sharing_key: Option<Hash>,
}

type StartedHost = Result<WasmHostHandle, WasmHostError>;

/// Supplies wasm host processes, keeping one spare started in advance.
pub struct WasmHostProcessPool {
    ready: Mutex<Receiver<StartedHost>>,
    /// Asks for a host that compiles with this many threads.
    compiler_requests: Sender<(usize, Sender<StartedHost>)>,
    /// Signals that a host is needed now, skipping [`SPARE_START_DELAY`].
    demand: SyncSender<()>,
    /// Wasm host processes that cannot be reused, such as those of earlier jobs. Killing them is
    /// deferred until the next spare process is started.
    retired: Arc<Mutex<Vec<WasmHostHandle>>>,
    counts: Arc<WasmHostProcessCounts>,
}

/// Counters for the node's wasm host processes.
#[derive(Debug, Default)]
pub struct WasmHostProcessCounts {
    /// The number of live hosts, including the spare.
    pub running: AtomicUsize,
    /// The number of hosts that exited unexpectedly while busy, since the node started.
    pub crashed: AtomicUsize,
}

impl WasmHostProcessPool {
    /// Starts the thread that spawns wasm hosts with this command line.
    pub fn start(
        command: Vec<OsString>,
        scratch: &Path,
        priority: TaskPriority,
    ) -> Result<Self, WasmHostError> {
        if std::env::var_os(WASM_HOST_VARIABLE).is_some() {
            return Err(WasmHostError::InsideWasmHost);
        }
        fs::create_dir_all(scratch.join(INPUTS_DIR))?;
        // A rendezvous channel: the spare host waits in `send` until it is taken.
        let (supply, ready) = sync_channel(0);
        let (demand, demanded) = sync_channel(1);
        let (compiler_requests, requested_compilers) = channel();
        let pool = Self {
            ready: Mutex::new(ready),
            compiler_requests,
            demand,
            retired: Arc::default(),
            counts: Arc::default(),
        };
        let scratch = scratch.to_owned();
        let retired = Arc::clone(&pool.retired);
        let counts = Arc::clone(&pool.counts);
        let start =
            move |threads| WasmHostHandle::start(&command, &scratch, priority, threads, &counts);
        let start_compiler = start.clone();
        let supply_compilers = move || {
            for (threads, reply) in requested_compilers {
                let _no_longer_wanted = reply.send(start_compiler(Some(threads)));
            }
        };
        let supply_spares = move || {
            loop {
                let spare = start(None);
                let to_kill = std::mem::take(&mut *retired.lock());
                drop(to_kill);
                if supply.send(spare).is_err() {
                    return;
                }
                let _demanded_or_timed_out = demanded.recv_timeout(SPARE_START_DELAY);
            }
        };
        // Spawn hosts from long-lived threads, because they die with the thread that started them.
        thread::Builder::new()
            .name("wasm-host-pool".into())
            .spawn(supply_spares)?;
        thread::Builder::new()
            .name("wasm-compilers".into())
            .spawn(supply_compilers)?;
        Ok(pool)
    }

    /// Returns a wasm host process for tasks of `tenant`. Reuses the caller's `previous` one if it is
    /// alive and may run them, and otherwise takes a fresh one.
    pub fn for_tenant(
        &self,
        tenant: WasmHostTenant,
        previous: Option<WasmHostHandle>,
    ) -> Result<WasmHostHandle, WasmHostError> {
        let host = match previous {
            Some(host) if host.may_serve(tenant) && host.is_alive() => host,
            unusable => {
                self.retired.lock().extend(unusable);
                self.take()?
            }
        };
        // A host that has run two modules of one job serves no other job.
        let sharing_key = tenant
            .sharing_key
            .filter(|key| host.tenant.is_none_or(|it| it.sharing_key == Some(*key)));
        Ok(WasmHostHandle {
            tenant: Some(WasmHostTenant {
                sharing_key,
                ..tenant
            }),
            ..host
        })
    }

    /// Starts a wasm host that compiles with up to this many threads.
    pub fn take_compiler(&self, threads: usize) -> Result<WasmHostHandle, WasmHostError> {
        let cpus = thread::available_parallelism().map_or(1, usize::from);
        let (reply, started) = channel();
        let _exited = self.compiler_requests.send((threads.clamp(1, cpus), reply));
        started
            .recv()
            .map_err(io::Error::other)??
            .wait_until_ready()
    }

    /// Takes a fresh wasm host that has not served any request.
    pub fn take(&self) -> Result<WasmHostHandle, WasmHostError> {
        let next = || -> Result<WasmHostHandle, WasmHostError> {
            let ready = self.ready.lock();
            if let Ok(spare) = ready.try_recv() {
                return spare;
            }
            let _already_demanded = self.demand.try_send(());
            ready.recv().unwrap_or_else(|_| {
                Err(io::Error::other("the thread that spawns wasm hosts has exited").into())
            })
        };
        match next()?.wait_until_ready() {
            // The spare host may have been killed while idle, so try once more.
            Err(_) => next()?.wait_until_ready(),
            ready => ready,
        }
    }

    pub fn counts(&self) -> &Arc<WasmHostProcessCounts> {
        &self.counts
    }
}

/// A handle to one wasm host: a child process that runs or compiles WebAssembly modules.
pub struct WasmHostHandle {
    process: Arc<WasmHostProcess>,
    socket: UnixStream,
    /// The files that capture the guests' stdout and stderr.
    capture_files: [Arc<File>; 2],
    /// For the stdout and stderr capture files, the number of bytes that belong to finished tasks,
    /// which is where the next task's output starts.
    consumed: [u64; 2],
    memory_bytes: u64,
    protections: WasmHostKernelProtections,
    /// Set once the host has been given tasks.
    tenant: Option<WasmHostTenant>,
    /// Whether a guest has ended with a trap, as an attempt to escape might.
    pub(super) has_trapped: bool,
    dir: ScratchDir,
    /// The directory that the host can read but not modify.
    readable_dir: ScratchDir,
}

impl WasmHostHandle {
    fn start(
        command: &[OsString],
        scratch: &Path,
        priority: TaskPriority,
        compiler_threads: Option<usize>,
        counts: &Arc<WasmHostProcessCounts>,
    ) -> Result<Self, WasmHostError> {
        let dir = ScratchDir::new("host-", scratch)?;
        let readable_dir = ScratchDir::new("host-", &scratch.join(INPUTS_DIR))?;
        let create = |name| {
            File::options()
                .read(true)
                .write(true)
                .create_new(true)
                .open(dir.path().join(name))
        };
        let [stdout, stderr] = CAPTURE_FILES.map(create);
        let capture_files = [Arc::new(stdout?), Arc::new(stderr?)];
        let (socket, child_socket) = UnixStream::pair()?;
        socket.set_read_timeout(Some(RESPONSE_POLL_INTERVAL))?;
        let (program, args) = command
            .split_first()
            .ok_or_else(|| io::Error::other("the wasm host command line is empty"))?;
        let mut host = Command::new(program);
        host.arg0("swarm")
            .args(args)
            .env_clear()
            .env(
                WASM_HOST_VARIABLE,
                relative_to_host_dir(dir.path(), readable_dir.path()),
            )
            .current_dir(dir.path())
            .stdin(OwnedFd::from(child_socket))
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        if priority == TaskPriority::Low {
            host.env(LOW_PRIORITY_VARIABLE, "");
        }
        host.envs(compiler_threads.map(|it| (COMPILER_THREADS_VARIABLE, it.to_string())));
        let child = spawn(&mut host).map_err(|source| WasmHostError::Start {
            command: program.clone(),
            source,
        })?;
        let process = Arc::new(WasmHostProcess::new(child, priority, counts));
        let protections = WasmHostKernelProtections::default();
        Ok(Self {
            process,
            socket,
            capture_files,
            consumed: [0; 2],
            memory_bytes: 0,
            protections,
            tenant: None,
            has_trapped: false,
            dir,
            readable_dir,
        })
    }

    fn may_serve(&self, next: WasmHostTenant) -> bool {
        self.tenant.is_none_or(|served| {
            let is_shared = served.sharing_key.is_some() && served.sharing_key == next.sharing_key;
            served.job == next.job || (is_shared && !self.has_trapped)
        })
    }

    fn wait_until_ready(mut self) -> Result<Self, WasmHostError> {
        match self.receive_response(STARTUP_TIMEOUT) {
            // The host may have exited after sending this response.
            Ok(WasmHostResponse::Ready(protections)) if self.is_alive() => {
                self.protections = protections;
                Ok(self)
            }
            Ok(WasmHostResponse::Ready(_)) | Err(_) => Err(WasmHostError::ExitedEarly(
                self.process.kill_and_wait().to_string(),
            )),
            Ok(_) => Err(WasmHostError::ExitedEarly(
                "unexpected response instead of the ready message".into(),
            )),
        }
    }

    /// The process handle, through which another thread can stop the host.
    pub fn process(&self) -> &Arc<WasmHostProcess> {
        &self.process
    }

    /// Whether the process can run more tasks: it has neither exited nor been stopped.
    pub fn is_alive(&self) -> bool {
        !self.process.is_stopped.load(Ordering::Relaxed)
            && matches!(self.process.child.lock().try_wait(), Ok(None))
    }

    /// The host's working directory and readable directory.
    pub fn directories(&self) -> TaskDirectories<'_> {
        TaskDirectories {
            dir: self.dir.path(),
            readable_dir: self.readable_dir.path(),
            persistent_outputs: None,
        }
    }

    /// Limits the host's memory to `bytes` plus its fixed overhead.
    pub(super) fn set_memory_limit(&mut self, bytes: u64) {
        if self.memory_bytes != bytes {
            self.process
                .limit(Resource::Data, bytes.saturating_add(HOST_OVERHEAD_BYTES));
            self.memory_bytes = bytes;
        }
    }

    /// Empties the files that capture the tasks' stdout and stderr, then sends a request to the
    /// wasm host process.
    pub(super) fn send_request(&mut self, request: &WasmHostRequest) -> io::Result<()> {
        for (file, consumed) in self
            .capture_files
            .iter()
            .zip(&mut self.consumed)
            .filter(|(_, consumed)| **consumed > 0)
        {
            file.set_len(0)?;
            *consumed = 0;
        }
        self.process.lower_session();
        send(&self.socket, request)
    }

    /// Waits up to `timeout` for the host's next response, not counting the time for which it is
    /// frozen.
    pub(super) fn receive_response(&self, timeout: Duration) -> io::Result<WasmHostResponse> {
        let reader = ResponseReader {
            host: self,
            time_left: timeout,
        };
        receive(reader, RESPONSE_BYTES_MAX)
    }

    /// Takes the captured stdout and stderr of the next finished task.
    pub(super) fn take_captured(
        &mut self,
        summaries: [CapturedStreamSize; 2],
    ) -> [CaptureFileRegion; 2] {
        let mut regions = self.live_output();
        for ((region, consumed), summary) in
            regions.iter_mut().zip(&mut self.consumed).zip(summaries)
        {
            region.len = summary.len;
            *consumed = consumed.saturating_add(summary.len);
        }
        regions
    }

    /// Measures the captured output of a killed task, marking it as truncated if it reached
    /// `bytes_max`.
    pub(super) fn measure_captured(&self, bytes_max: u64) -> [CapturedStreamSize; 2] {
        [0, 1].map(|stream| {
            let len = self.capture_files[stream]
                .metadata()
                .map_or(0, |file| file.len())
                .saturating_sub(self.consumed[stream]);
            CapturedStreamSize {
                len,
                is_truncated: len >= bytes_max,
            }
        })
    }

    /// The stdout and stderr that the running task has written so far.
    pub(super) fn live_output(&self) -> [CaptureFileRegion; 2] {
        [0, 1].map(|stream| CaptureFileRegion {
            file: Arc::clone(&self.capture_files[stream]),
            offset: self.consumed[stream],
            len: u64::MAX,
        })
    }

    /// Kills the host if it is still running, and returns how it exited.
    pub(super) fn terminate(&self) -> WasmHostExit {
        let exit = self.process.kill_and_wait();
        if matches!(exit, WasmHostExit::Died { .. }) {
            self.process.counts.crashed.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(%exit, "wasm host exited unexpectedly");
        }
        exit
    }
}

/// Reads one response from a wasm host's socket.
struct ResponseReader<'a> {
    host: &'a WasmHostHandle,
    time_left: Duration,
}

impl Read for ResponseReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let process = &self.host.process;
        loop {
            match (&self.host.socket).read(buffer) {
                Err(error) if is_timeout(&error) && !self.time_left.is_zero() => {}
                result => return result,
            }
            if !process.is_frozen.load(Ordering::Relaxed) {
                self.time_left = self.time_left.saturating_sub(RESPONSE_POLL_INTERVAL);
            }
            // A host has no session of its own before it is ready, and no job either.
            if self.host.tenant.is_some() {
                process.lower_session();
            }
        }
    }
}

/// Whether a read has timed out, which different systems report differently.
pub(super) fn is_timeout(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
    )
}

/// The child process of a wasm host, killed on drop.
pub struct WasmHostProcess {
    child: Mutex<Child>,
    is_stopped: AtomicBool,
    is_frozen: AtomicBool,
    /// Whether the priority of the host's session has yet to be lowered.
    must_lower_session: AtomicBool,
    counts: Arc<WasmHostProcessCounts>,
}

impl WasmHostProcess {
    fn new(child: Child, priority: TaskPriority, counts: &Arc<WasmHostProcessCounts>) -> Self {
        counts.running.fetch_add(1, Ordering::Relaxed);
        Self {
            child: Mutex::new(child),
            is_stopped: AtomicBool::new(false),
            is_frozen: AtomicBool::new(false),
            must_lower_session: AtomicBool::new(priority == TaskPriority::Low),
            counts: Arc::clone(counts),
        }
    }

    fn lower_session(&self) {
        if self.must_lower_session.load(Ordering::Relaxed)
            && priority::lower_session(self.child.lock().id())
        {
            self.must_lower_session.store(false, Ordering::Relaxed);
        }
    }

    /// Does nothing: only Linux lets one process set another's resource limits.
    #[cfg(not(target_os = "linux"))]
    pub(super) fn limit(&self, _resource: Resource, _value: u64) {}

    /// Sets a resource limit that the process cannot raise.
    #[cfg(target_os = "linux")]
    pub(super) fn limit(&self, resource: Resource, value: u64) {
        use rustix::process::{Rlimit, getrlimit, prlimit};

        let maximum = getrlimit(resource).maximum;
        let limit = Rlimit {
            current: Some(maximum.map_or(value, |maximum| maximum.min(value))),
            maximum,
        };
        let pid = i32::try_from(self.child.lock().id())
            .ok()
            .and_then(Pid::from_raw);
        if let Err(error) = prlimit(pid, resource, limit) {
            tracing::debug!(%error, ?resource, "failed to set a resource limit on the wasm host");
        }
    }

    /// Kills the process if it is still running, reaps it, and returns how it exited.
    pub(super) fn kill_and_wait(&self) -> WasmHostExit {
        let mut child = self.child.lock();
        let _already_exited = child.kill();
        let status = child.wait().unwrap_or_else(|_| ExitStatus::from_raw(0));
        let mut message = Vec::new();
        if let Some(stderr) = &mut child.stderr {
            // No other process holds this pipe open, so the read cannot block forever.
            let _read = stderr.take(STDERR_BYTES_MAX).read_to_end(&mut message);
        }
        if self.is_stopped.load(Ordering::Relaxed) {
            return WasmHostExit::Stopped;
        }
        let mut message = String::from_utf8_lossy(&message)
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        if message.contains("(os error 1)") {
            message +=
                "; if a system call was refused, the kernel's log has its number (journalctl -k)";
        }
        WasmHostExit::Died {
            signal: status.signal(),
            message,
        }
    }
}

impl StoppableProcess for WasmHostProcess {
    fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        // Fails only if the process has already exited.
        let _already_exited = self.child.lock().kill();
    }

    fn set_freezer_state(&self, state: FreezerState) {
        let must_freeze = state == FreezerState::Frozen;
        if self.is_frozen.swap(must_freeze, Ordering::Relaxed) == must_freeze {
            return;
        }
        let signal = if must_freeze {
            Signal::STOP
        } else {
            Signal::CONT
        };
        let mut child = self.child.lock();
        // The id of a process that was reaped may belong to another.
        if matches!(child.try_wait(), Ok(None)) {
            let _already_exited = kill_process(Pid::from_child(&child), signal);
        }
    }
}

impl Drop for WasmHostProcess {
    fn drop(&mut self) {
        self.kill_and_wait();
        self.counts.running.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The subdirectory of the scratch directory that holds each wasm host's readable directory.
pub const INPUTS_DIR: &str = "in";
