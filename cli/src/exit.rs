//! Process exit, including the removal of the command's temporary files.
//!
//! Invariant: once a process has created a temporary file, it exits through [`exit_process`], even
//! on a signal. Only SIGKILL or a power failure leaves files behind.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{io, thread};

use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};

use super::interrupts::restore_terminal;
use super::stdio;
use swarm_client::files::apply::finish_commits;
use swarm_executor::remove_tree;

/// Signals that terminate the process: SIGHUP, SIGINT, SIGQUIT and SIGTERM.
const TERMINATION_SIGNALS: [SignalKind; 4] = [
    SignalKind::hangup(),
    SignalKind::interrupt(),
    SignalKind::quit(),
    SignalKind::terminate(),
];
/// By shell convention, a process killed by a signal exits with this plus the signal number.
const SIGNAL_EXIT_BASE: i32 = 128;
/// How often to try removing a temporary directory, for two seconds in total. Removal can fail
/// while a node running in this process is still writing to it.
const REMOVAL_ATTEMPTS_MAX: usize = 100;
const REMOVAL_RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long an exit waits so as not to leave the user's files half moved.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Temporary files and directories to remove on exit.
static TEMPORARY_PATHS: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());
/// Set once the handlers for [`TERMINATION_SIGNALS`] are installed.
static ARE_SIGNALS_WATCHED: AtomicBool = AtomicBool::new(false);
/// The signals of each [`SignalDelegation`] that exists.
static DELEGATED_SIGNALS: parking_lot::Mutex<Vec<SignalKind>> = parking_lot::Mutex::new(Vec::new());

/// While this exists, the command handles some signals itself. The others still exit through
/// [`exit_process`].
pub(super) struct SignalDelegation(Vec<SignalKind>);

impl SignalDelegation {
    /// Delegates SIGHUP, SIGINT and SIGTERM.
    pub(super) fn start() -> io::Result<Self> {
        let delegation = Self::of(&[
            SignalKind::hangup(),
            SignalKind::interrupt(),
            SignalKind::terminate(),
        ]);
        watch_signals()?;
        Ok(delegation)
    }

    pub(super) fn of(kinds: &[SignalKind]) -> Self {
        DELEGATED_SIGNALS.lock().extend(kinds);
        Self(kinds.to_vec())
    }
}

impl Drop for SignalDelegation {
    fn drop(&mut self) {
        let mut delegated = DELEGATED_SIGNALS.lock();
        for kind in &self.0 {
            if let Some(position) = delegated.iter().position(|it| it == kind) {
                delegated.swap_remove(position);
            }
        }
    }
}

fn lock_temporary_paths() -> MutexGuard<'static, Vec<PathBuf>> {
    TEMPORARY_PATHS
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
}

/// Creates a file or directory with `make` and registers it for removal on exit.
pub(super) fn make_temporary<T: AsRef<Path>>(
    make: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    // Hold the lock so that a signal cannot exit the process before the new path is registered.
    let mut paths = lock_temporary_paths();
    watch_signals()?;
    let created = make()?;
    paths.push(created.as_ref().into());
    Ok(created)
}

/// Removes temporary files and exits without running destructors. Commands have flushed and
/// released everything by now, and freeing RocksDB's tables is slow.
#[expect(
    unsafe_code,
    reason = "the standard library cannot exit without running `atexit` handlers"
)]
pub(super) fn exit_process(code: u8) -> ! {
    // The lock is never released, so only one thread can exit the process.
    let paths = lock_temporary_paths();
    restore_terminal();
    if !finish_commits(COMMIT_TIMEOUT) {
        stderr_line!("warning: a task's changes to your files are only half applied");
        stderr_line!("hint: before you use them, run `swarm attach @last` or `swarm undo`");
    }
    stdio::close_stderr();
    paths.iter().for_each(|path| remove_with_retries(path));
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(code.into()) }
}

/// Removes a file or directory tree, retrying in case other threads are still writing to it.
fn remove_with_retries(path: &Path) {
    for _ in 0..REMOVAL_ATTEMPTS_MAX {
        let _retried_on_error = remove_tree(path);
        if !path.exists() {
            return;
        }
        thread::sleep(REMOVAL_RETRY_DELAY);
    }
}

/// Installs signal handlers that clean up and exit. They run on a dedicated thread, because the
/// other threads may be blocked writing to a slow reader.
fn watch_signals() -> io::Result<()> {
    if ARE_SIGNALS_WATCHED.swap(true, Ordering::SeqCst) {
        return Ok(());
    }
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("signals")
        .enable_io()
        .build()?;
    // Leaked, because the runtime must live until the process exits.
    let runtime: &Runtime = Box::leak(Box::new(runtime));
    let _guard = runtime.enter();
    for kind in TERMINATION_SIGNALS
        .into_iter()
        .filter(|kind| !is_ignored(*kind))
    {
        let mut signal = signal(kind)?;
        runtime.spawn(async move {
            signal.recv().await;
            while is_delegated(kind) {
                signal.recv().await;
            }
            exit_process(u8::try_from(SIGNAL_EXIT_BASE + kind.as_raw_value()).unwrap_or(u8::MAX))
        });
    }
    Ok(())
}

fn is_delegated(kind: SignalKind) -> bool {
    DELEGATED_SIGNALS.lock().contains(&kind)
}

/// Returns whether the process inherited `SIG_IGN` for a signal, as under `nohup`.
#[expect(
    unsafe_code,
    reason = "there is no safe API to query a signal's disposition"
)]
pub(super) fn is_ignored(kind: SignalKind) -> bool {
    // SAFETY: with a null new action, `sigaction` only reads the current one into `action`, and all
    // zeros is a valid `sigaction` value.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        let status = libc::sigaction(kind.as_raw_value(), std::ptr::null(), &mut action);
        status == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}
