//! The ways in which a user stops a submission or a delivery: signals, and the `d` key.
//!
//! Invariants:
//! - A submission that Ctrl-C has interrupted leaves no running job, or says that it may have.
//! - The terminal's mode is changed and its input read only while this process is in the
//!   foreground, and the mode is restored when the process exits.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, IsTerminal, Write as _};
use std::os::fd::AsFd;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::select_all;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::FileType;
use rustix::termios::{
    self, LocalModes, OptionalActions, QueueSelector, SpecialCodeIndex, Termios,
};
use swarm_api::{ApiError, ErrorCode};
use swarm_client::SwarmClient;
use swarm_client::delivery::UserInterrupt;
use swarm_protocol::JobState;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::exit::{SignalDelegation, is_ignored};

const DETACH_KEY: u8 = b'd';
/// How often the thread that reads keys checks whether it is still needed.
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long an interrupted submission waits for the swarm to confirm the cancellation.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(15);

/// The terminal's original mode, while it is changed.
static ORIGINAL_MODE: Mutex<Option<Termios>> = Mutex::new(None);

/// Locked while a thread reads from the terminal.
static KEYBOARD: Mutex<()> = Mutex::new(());

/// Receives interrupts in place of the default signal handling, until it is dropped.
pub(crate) struct InterruptListener {
    pub(crate) interrupts: mpsc::Receiver<UserInterrupt>,
    _delegation: SignalDelegation,
}

/// Awaits `submission`. On Ctrl-C, cancels whatever job it has requested from `client`.
pub(crate) async fn cancel_on_interrupt<T>(
    client: &SwarmClient,
    submission: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    cancel_on_signals(client, &[SignalKind::interrupt()], submission).await
}

/// Like [`cancel_on_interrupt`], for any of `kinds`, which must not be empty.
pub(crate) async fn cancel_on_signals<T>(
    client: &SwarmClient,
    kinds: &[SignalKind],
    submission: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    // The signal ends the process, and with it the node.
    if client.is_embedded {
        return submission.await;
    }
    let signals = kinds.iter().map(|kind| signal(*kind));
    let mut signals = signals
        .collect::<io::Result<Vec<_>>>()
        .map_err(|it| listen_error(&it))?;
    let _delegation = SignalDelegation::of(kinds);
    let finished = tokio::select! {
        result = submission => Some(result),
        () = next_signal(&mut signals) => None,
    };
    // A signal that arrives together with the response has no other listener yet.
    if let Some(result) = finished
        && next_signal(&mut signals).now_or_never().is_none()
    {
        return result;
    }
    let cancelled = tokio::select! {
        cancelled = timeout(CANCEL_TIMEOUT, client.cancel_latest_submission()) => cancelled.ok(),
        () = next_signal(&mut signals) => None,
    };
    let error =
        |outcome: &str| ApiError::new(ErrorCode::Detached, format!("interrupted; {outcome}"));
    Err(match cancelled {
        Some(Ok(None)) => {
            error("nothing was submitted").hint("run the command again to submit the job")
        }
        Some(Ok(Some(job))) => error(match job.item.state {
            JobState::Done | JobState::Failed => "the job had already finished",
            _ => "the job was cancelled",
        })
        .hint(format!(
            "run `swarm show {}` to see which tasks have run",
            job.item.id
        )),
        Some(Err(_)) | None => error("the cancellation is not confirmed, so the job may still run")
            .hint("run `swarm ls` to find it, and `swarm cancel JOB` to stop it"),
    })
}

async fn next_signal(signals: &mut [Signal]) {
    select_all(signals.iter_mut().map(|it| Box::pin(it.recv()))).await;
}

fn listen_error(error: &io::Error) -> ApiError {
    ApiError::with_cause(ErrorCode::Failed, "cannot listen for signals", error)
}

/// Restores the terminal's mode, if it was changed.
pub(crate) fn restore_terminal() {
    if let Some(mode) = ORIGINAL_MODE.lock().take().filter(|_| is_in_foreground()) {
        let _terminal_is_gone = termios::tcsetattr(io::stdin(), OptionalActions::Now, &mode);
    }
}

/// Prints a question, and reads a line from the terminal. Returns `None` unless somebody is there.
pub(crate) fn read_answer(question: &str) -> Option<String> {
    // Standard input may have had the items.
    let terminal = File::open("/dev/tty").ok()?;
    if !io::stderr().is_terminal() || !is_in_foreground_of(&terminal) {
        return None;
    }
    let _keyboard = KEYBOARD.lock();
    let had_single_keys = ORIGINAL_MODE.lock().is_some();
    restore_terminal();
    // What was typed before the question is no answer to it.
    termios::tcflush(&terminal, QueueSelector::IFlush).ok()?;
    io::stderr().write_all(question.as_bytes()).ok()?;
    let mut answer = String::new();
    let len = BufReader::new(terminal).read_line(&mut answer);
    if had_single_keys {
        let _closing_the_terminal_detaches_too = enable_single_keys();
    }
    len.is_ok_and(|len| len > 0).then_some(answer)
}

impl InterruptListener {
    pub(crate) fn start() -> Result<Self, ApiError> {
        Self::listen().map_err(|error| listen_error(&error))
    }

    fn listen() -> io::Result<Self> {
        let (sender, interrupts) = mpsc::channel(1);
        for (kind, interrupt) in [
            (SignalKind::interrupt(), UserInterrupt::Terminate),
            (SignalKind::terminate(), UserInterrupt::Shutdown),
            (SignalKind::hangup(), UserInterrupt::Hangup),
        ] {
            if is_ignored(kind) {
                continue;
            }
            let (mut signal, sender) = (signal(kind)?, sender.clone());
            tokio::spawn(async move {
                while signal.recv().await.is_some() && sender.send(interrupt).await.is_ok() {}
            });
        }
        let listener = Self {
            interrupts,
            _delegation: SignalDelegation::start()?,
        };
        // Without the key, a user can still detach by closing the terminal.
        if owns_keyboard() && enable_single_keys().is_ok() {
            std::thread::Builder::new()
                .name("keys".into())
                .spawn(move || read_keys(&sender))?;
        }
        Ok(listener)
    }
}

impl Drop for InterruptListener {
    fn drop(&mut self) {
        restore_terminal();
    }
}

/// Returns whether keys are meant for this process. In a pipeline, they may be for a pager.
fn owns_keyboard() -> bool {
    let stdout_type =
        rustix::fs::fstat(io::stdout()).map(|stat| FileType::from_raw_mode(stat.st_mode));
    let is_piped = matches!(stdout_type, Ok(FileType::Fifo | FileType::Socket));
    !is_piped && io::stderr().is_terminal() && is_in_foreground()
}

fn is_in_foreground() -> bool {
    is_in_foreground_of(io::stdin())
}

#[expect(
    unsafe_code,
    reason = "rustix assumes that the group is not 0, as it is outside this PID namespace"
)]
fn is_in_foreground_of(terminal: impl AsFd) -> bool {
    // SAFETY: the call has no arguments and cannot fail.
    let own_group = unsafe { libc::getpgrp() };
    termios::tcgetpgrp(terminal).is_ok_and(|group| group.as_raw_nonzero().get() == own_group)
}

/// Makes the terminal pass on each key at once, without echoing it.
fn enable_single_keys() -> io::Result<()> {
    let mut original = ORIGINAL_MODE.lock();
    let mut mode = original.insert(termios::tcgetattr(io::stdin())?).clone();
    mode.local_modes
        .remove(LocalModes::ICANON | LocalModes::ECHO);
    mode.special_codes[SpecialCodeIndex::VMIN] = 1;
    mode.special_codes[SpecialCodeIndex::VTIME] = 0;
    Ok(termios::tcsetattr(
        io::stdin(),
        OptionalActions::Now,
        &mode,
    )?)
}

fn read_keys(sender: &mpsc::Sender<UserInterrupt>) {
    let stdin = io::stdin();
    let timeout = Timespec::try_from(KEY_POLL_INTERVAL).ok();
    while !sender.is_closed() {
        let polled = poll(&mut [PollFd::new(&stdin, PollFlags::IN)], timeout.as_ref());
        if !matches!(polled, Ok(1..)) || sender.is_closed() {
            continue;
        }
        // After Ctrl-Z and `bg`, reading would stop the process.
        if !is_in_foreground() {
            std::thread::sleep(KEY_POLL_INTERVAL);
            continue;
        }
        let keyboard = KEYBOARD.lock();
        // A question may have taken the input in the meantime.
        if rustix::io::ioctl_fionread(&stdin) == Ok(0) {
            drop(keyboard);
            std::thread::sleep(KEY_POLL_INTERVAL);
            continue;
        }
        // A key arrives alone, unlike the letters of pasted text.
        let mut input = [0; 64];
        match rustix::io::read(&stdin, &mut input) {
            Ok(0) => return,
            Ok(len) if input[..len].trim_ascii_end() == [DETACH_KEY] => {
                let _already_interrupted = sender.try_send(UserInterrupt::DetachKey);
            }
            Ok(_) | Err(rustix::io::Errno::INTR | rustix::io::Errno::AGAIN) => {}
            Err(_) => return,
        }
    }
}
