//! The wasm host: the child process that runs guests or compiles a module. The node spawns it with
//! a socket as standard input and a private working directory, and exchanges requests and responses
//! over that socket.
//!
//! Invariants: one task runs at a time, and no other task is held up by one that turns out to be
//! slow. The process exits when the socket closes or a task times out. Timeouts are not checked in
//! the compiled code, because that would slow it down, by a quarter for CPython.

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, Barrier, Mutex, MutexGuard, PoisonError};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use swarm_protocol::{AttemptStatus, Hash};

use super::limits::WASM_STACK_BYTES_MAX;
use crate::task::{FinishedTask, TaskInvocation};
use crate::wasm::codegen::WasmCompileOptions;
use crate::wasm::engine::WasmEngine;
use crate::wasm::message::{WasmHostRequest, WasmHostResponse, WasmProgram, receive, send};
use crate::wasm::run::CompiledModule;
use crate::wasm::{confine, memory};

/// The files in a wasm host's directory that capture standard output and standard error. The node
/// creates them, and truncates them between requests.
pub(crate) const CAPTURE_FILES: [&str; 2] = ["stdout", "stderr"];
/// The stack size of the thread that runs guests. It holds both guest and host frames, and the
/// compiler uses all of it.
const STACK_BYTES: usize = 8 * WASM_STACK_BYTES_MAX;
/// How often the watchdog checks the running guest's elapsed time.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(20);
/// A gap of this length between two checks of the watchdog means that the process was frozen.
const FROZEN_GAP_MIN: Duration = Duration::from_millis(500);
/// Once a batch of tasks has run for this long, its unstarted tasks are handed back to the node, so
/// that they need not wait behind a slow task.
const SLOW_BATCH_THRESHOLD: Duration = Duration::from_millis(20);
/// The capacity of the cache of loaded modules, which is enough for a few concurrent stages.
const CACHED_MODULES_MAX: usize = 8;

/// Runs the wasm host until the node closes the socket. The process can write only in its working
/// directory, and read only there and below `read_only_dir`. It needs `compiler_threads` to compile.
pub(crate) fn run_wasm_host(
    read_only_dir: &Path,
    compiler_threads: Option<usize>,
) -> io::Result<()> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    // Open `/proc/self/pagemap` now, before Landlock denies access to it.
    memory::supports_pagemap_scan();
    let open = |name| OpenOptions::new().append(true).open(name).map(Arc::new);
    let [stdout, stderr] = CAPTURE_FILES.map(open);
    let capture_files = [stdout?, stderr?];
    let has_landlock = confine::drop_privileges(read_only_dir);
    let watchdog = WasmWatchdog::start()?;
    if let Some(count) = compiler_threads {
        start_compiler_threads(count)?;
    }
    let serve = move || {
        let protections = confine::apply_seccomp(has_landlock);
        send(&socket, &WasmHostResponse::Ready(protections))?;
        // Ignore a failure here: creating the engine is tried again when a module is loaded, and
        // the error is reported then.
        let default_engine = WasmEngine::new(WasmCompileOptions::default()).ok();
        WasmHost {
            socket,
            watchdog,
            capture_files,
            default_engine,
            modules: VecDeque::new(),
        }
        .serve_requests()
    };
    let host_thread = thread::Builder::new()
        .name("wasm-host".into())
        .stack_size(STACK_BYTES)
        .spawn(serve)?;
    host_thread
        .join()
        .unwrap_or_else(|_| Err(io::Error::other("the wasm host panicked")))
}

/// Starts the threads on which wasmtime compiles, and waits for them, since seccomp would deny that later.
fn start_compiler_threads(count: usize) -> io::Result<()> {
    let pool = rayon::ThreadPoolBuilder::new()
        .num_threads(count)
        .stack_size(STACK_BYTES);
    pool.build_global().map_err(io::Error::other)?;
    rayon::broadcast(|_| ());
    Ok(())
}

struct WasmHost {
    socket: UnixStream,
    watchdog: WasmWatchdog,
    capture_files: [Arc<File>; 2],
    /// The engine for the default codegen options. It is created while the wasm host is still an
    /// idle spare, so that the first task does not wait for it.
    default_engine: Option<WasmEngine>,
    /// An LRU cache of loaded modules, most recently used first.
    modules: VecDeque<(Hash, CompiledModule)>,
}

impl WasmHost {
    fn serve_requests(mut self) -> io::Result<()> {
        // WASI uses the current tokio runtime. Without one, it would start a multi-threaded
        // runtime.
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        let _entered = runtime.enter();
        loop {
            match receive(&self.socket, u32::MAX as usize) {
                Ok(WasmHostRequest::Compile {
                    module,
                    codegen,
                    code,
                }) => {
                    send(
                        &self.socket,
                        &WasmHostResponse::Compiled(compile(&module, codegen, &code)),
                    )?;
                }
                Ok(WasmHostRequest::Run(program, tasks)) => self.run_batch(program, tasks)?,
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    fn run_batch(&mut self, program: WasmProgram, tasks: Vec<TaskInvocation>) -> io::Result<()> {
        let module = self.cached_module(&program);
        let batch = Arc::new(WasmBatch::new(
            self.socket.try_clone()?,
            tasks,
            Duration::from_millis(program.run_ms_max),
        ));
        self.watchdog.watch(Some(Arc::clone(&batch)));
        while let Some(task) = batch.start_next() {
            batch.finish(match &module {
                Ok(module) => module.run(&program, task, &self.capture_files),
                Err(error) => FinishedTask {
                    status: AttemptStatus::Rejected(error.clone()),
                    captured: Default::default(),
                },
            });
        }
        self.watchdog.watch(None);
        batch.report(&mut batch.state(), true)
    }

    fn cached_module(&mut self, program: &WasmProgram) -> Result<CompiledModule, String> {
        let found = self
            .modules
            .iter()
            .position(|(key, _)| *key == program.cache_key);
        let loaded = match found.and_then(|at| self.modules.remove(at)) {
            Some((_, loaded)) => loaded,
            None => self.load(program)?,
        };
        self.modules.push_front((program.cache_key, loaded.clone()));
        self.modules.truncate(CACHED_MODULES_MAX);
        Ok(loaded)
    }

    fn load(&self, program: &WasmProgram) -> Result<CompiledModule, String> {
        let loaded = match &self.default_engine {
            Some(engine) if program.codegen == WasmCompileOptions::default() => {
                engine.load(&program.code)
            }
            _ => WasmEngine::new(program.codegen)
                .map_err(|error| error.to_string())?
                .load(&program.code),
        };
        loaded.map_err(|error| error.to_string())
    }
}

fn compile(module: &Path, codegen: WasmCompileOptions, code: &Path) -> Result<(), String> {
    let bytes = fs::read(module).map_err(|error| format!("failed to read the module: {error}"))?;
    let engine = WasmEngine::new(codegen).map_err(|error| error.to_string())?;
    let compiled = engine.compile(&bytes).map_err(|error| error.to_string())?;
    fs::write(code, compiled).map_err(|error| format!("failed to write the compiled code: {error}"))
}

/// The tasks of one `Run` request, shared between the thread that runs them and the watchdog.
struct WasmBatch {
    socket: UnixStream,
    started_at: Instant,
    timeout: Duration,
    state: Mutex<WasmBatchState>,
}

#[derive(Default)]
struct WasmBatchState {
    /// The start time of the running task, if there is one, plus the time for which it was frozen.
    running_since: Option<Instant>,
    /// When the watchdog last checked the batch.
    checked_at: Option<Instant>,
    queued: VecDeque<TaskInvocation>,
    /// Finished tasks that have not been reported yet.
    finished: Vec<FinishedTask>,
}

impl WasmBatch {
    fn new(socket: UnixStream, tasks: Vec<TaskInvocation>, timeout: Duration) -> Self {
        let state = WasmBatchState {
            queued: tasks.into(),
            ..WasmBatchState::default()
        };
        Self {
            socket,
            started_at: Instant::now(),
            timeout,
            state: Mutex::new(state),
        }
    }

    fn start_next(&self) -> Option<TaskInvocation> {
        let mut state = self.state();
        let next = state.queued.pop_front()?;
        state.running_since = Some(Instant::now());
        Some(next)
    }

    fn finish(&self, finished: FinishedTask) {
        let mut state = self.state();
        state.running_since = None;
        state.finished.push(finished);
    }

    /// Called periodically by the watchdog thread. Exits the process if the running task has timed
    /// out, and reports early results if the batch is slow. A task that finishes concurrently
    /// blocks on the state lock, so it is reported only once.
    fn check_progress(&self) {
        let mut state = self.state();
        let now = Instant::now();
        let checked_at = state.checked_at.replace(now);
        let Some(mut since) = state.running_since else {
            return;
        };
        let gap = now.duration_since(checked_at.map_or(since, |it| it.max(since)));
        if gap >= FROZEN_GAP_MIN {
            since += gap;
            state.running_since = Some(since);
        }
        let is_timed_out = now.duration_since(since) >= self.timeout;
        let has_others = !(state.queued.is_empty() && state.finished.is_empty());
        let must_report =
            has_others && (is_timed_out || self.started_at.elapsed() >= SLOW_BATCH_THRESHOLD);
        let reported = if must_report {
            self.report(&mut state, false)
        } else {
            Ok(())
        };
        if is_timed_out {
            // If this response is lost, the node still notices that the process has exited.
            let _ignored = send(&self.socket, &WasmHostResponse::TimedOut);
        }
        if is_timed_out || reported.is_err() {
            std::process::exit(0);
        }
    }

    /// Reports the finished tasks, and returns the unstarted ones to the node.
    fn report(&self, state: &mut WasmBatchState, is_last: bool) -> io::Result<()> {
        state.queued.clear();
        send(
            &self.socket,
            &WasmHostResponse::BatchResults {
                finished: std::mem::take(&mut state.finished),
                is_last,
            },
        )
    }

    fn state(&self) -> MutexGuard<'_, WasmBatchState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The thread that enforces task timeouts. It is parked while no batch is running.
struct WasmWatchdog {
    batch: Arc<Mutex<Option<Arc<WasmBatch>>>>,
    thread: Thread,
}

impl WasmWatchdog {
    fn start() -> io::Result<Self> {
        let batch = Arc::<Mutex<Option<Arc<WasmBatch>>>>::default();
        let running = Arc::clone(&batch);
        // Wait until the thread is running: thread startup needs system calls that seccomp denies
        // later.
        let barrier = Arc::new(Barrier::new(2));
        let thread_barrier = Arc::clone(&barrier);
        let tick = move || {
            thread_barrier.wait();
            loop {
                let batch = running
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .clone();
                let Some(batch) = batch else {
                    thread::park();
                    continue;
                };
                thread::sleep(WATCHDOG_INTERVAL);
                batch.check_progress();
            }
        };
        let thread = thread::Builder::new()
            .name("watchdog".into())
            .spawn(tick)?
            .thread()
            .clone();
        barrier.wait();
        Ok(Self { batch, thread })
    }

    fn watch(&self, batch: Option<Arc<WasmBatch>>) {
        *self.batch.lock().unwrap_or_else(PoisonError::into_inner) = batch;
        self.thread.unpark();
    }
}
