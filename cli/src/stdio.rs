//! Standard output and standard error. All writes go through this module, because `println!` and
//! `eprintln!` panic on write errors.
//!
//! Invariants:
//! - No write panics.
//! - A failed write to standard output is an error. For a closed pipe, no message is printed.
//! - A failed write to standard error is ignored.

use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::time::Duration;
use std::{fmt, thread};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use swarm_api::display::sanitize_multiline;
use swarm_api::{ApiError, ErrorCode};

use super::logging::json;

/// The exit code when standard output is a closed pipe. Matches what a shell reports for a process
/// killed by SIGPIPE.
pub(super) const BROKEN_PIPE_EXIT_CODE: u8 = 128 + 13;
/// Capacity of a node's log queue. Further lines are dropped and counted.
const QUEUED_LINES_MAX: usize = 4096;
/// How long to wait for queued log lines to be written when the node exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The non-blocking log queue, which is set only when this process runs a node.
static LOG_QUEUE: OnceLock<LossyLogLineQueue> = OnceLock::new();
/// Set when the process is exiting, after which writes to standard error are dropped.
static STDERR_CLOSED: AtomicBool = AtomicBool::new(false);
/// Set when the reader of standard output has gone.
static STDOUT_CLOSED: AtomicBool = AtomicBool::new(false);
/// Set when every line on standard error has to be a JSON object.
static IS_JSON: AtomicBool = AtomicBool::new(false);

/// Like `eprintln!`, but never panics.
macro_rules! stderr_line {
    ($($text:tt)*) => { $crate::stdio::write_line(format_args!($($text)*)) };
}

/// Writes a line to standard error. Many messages quote peers and tasks, so control characters are
/// replaced centrally here.
pub(super) fn write_line(text: fmt::Arguments<'_>) {
    write_stderr(format_line(text).as_bytes());
}

fn format_line(text: fmt::Arguments<'_>) -> String {
    if is_stderr_json() {
        json::encode_message(&text.to_string())
    } else {
        sanitize_multiline(&format!("{text}\n"))
    }
}

/// From now on, messages are written as lines of the JSON log.
pub(super) fn use_json_on_stderr() {
    IS_JSON.store(true, Ordering::Relaxed);
}

pub(super) fn is_stderr_json() -> bool {
    IS_JSON.load(Ordering::Relaxed)
}

/// Writes raw bytes to standard error, through the log queue if there is one.
pub(super) fn write_stderr(bytes: &[u8]) {
    match LOG_QUEUE.get() {
        _ if STDERR_CLOSED.load(Ordering::Relaxed) => {}
        Some(log) => log.push(bytes.to_vec()),
        // There is nowhere to report a failed write to standard error.
        None => drop(write_all(io::stderr(), bytes)),
    }
}

/// Makes writes to standard error non-blocking, so that a stalled reader (Ctrl-S, a paused `less`,
/// a hung connection) cannot block the node.
pub(super) fn make_stderr_nonblocking() -> io::Result<()> {
    let log = LossyLogLineQueue::start(|line| drop(write_all(io::stderr(), line)))?;
    LOG_QUEUE.get_or_init(|| log);
    Ok(())
}

/// Stops accepting writes to standard error and briefly waits for queued lines to be written.
pub(super) fn close_stderr() {
    STDERR_CLOSED.store(true, Ordering::Relaxed);
    LOG_QUEUE
        .get()
        .into_iter()
        .for_each(LossyLogLineQueue::flush);
}

/// A [`Write`] adapter for standard error, for use by libraries.
pub(super) struct StderrWriter;

impl Write for StderrWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        write_stderr(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// An unbuffered [`Write`] adapter for standard output.
pub(super) struct StdoutWriter;

impl Write for StdoutWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = write_all(io::stdout(), bytes);
        if written
            .as_ref()
            .is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
        {
            STDOUT_CLOSED.store(true, Ordering::Relaxed);
        }
        written.map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes text to standard output.
pub(super) fn print(text: &str) -> Result<(), ApiError> {
    print_bytes(text.as_bytes())
}

/// Writes bytes to standard output. On a terminal they are sanitized, because they often come from
/// other nodes or from tasks.
pub(super) fn print_bytes(bytes: &[u8]) -> Result<(), ApiError> {
    check_stdout_write(match io::stdout().is_terminal() {
        true => {
            StdoutWriter.write_all(sanitize_multiline(&String::from_utf8_lossy(bytes)).as_bytes())
        }
        false => StdoutWriter.write_all(bytes),
    })
}

/// Converts the result of a write to standard output.
pub(super) fn check_stdout_write(result: io::Result<()>) -> Result<(), ApiError> {
    result.map_err(|error| {
        ApiError::with_cause(ErrorCode::Failed, "cannot write to standard output", &error)
    })
}

/// Whether a write has found that standard output is a closed pipe.
pub(super) fn is_stdout_closed() -> bool {
    STDOUT_CLOSED.load(Ordering::Relaxed)
}

fn write_all(fd: impl AsFd, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match rustix::io::write(&fd, bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => bytes = &bytes[written..],
            Err(Errno::INTR) => {}
            // Another process that shares this terminal or pipe has made it non-blocking.
            Err(Errno::AGAIN) => _ = poll(&mut [PollFd::new(&fd, PollFlags::OUT)], None),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// A bounded queue of log lines that drops lines instead of blocking on a slow reader.
struct LossyLogLineQueue {
    lines: SyncSender<LogWriterMessage>,
    /// Lines dropped since the last one that was queued.
    dropped: AtomicU64,
}

enum LogWriterMessage {
    Line(Vec<u8>),
    /// A flush marker. The sender is dropped once all earlier lines are written.
    Flush(mpsc::Sender<()>),
}

impl LossyLogLineQueue {
    /// Starts a thread that calls `write` for each line.
    fn start(write: impl Fn(&[u8]) + Send + 'static) -> io::Result<Self> {
        let (lines, receiver) = mpsc::sync_channel(QUEUED_LINES_MAX);
        thread::Builder::new().name("log".into()).spawn(move || {
            for entry in receiver {
                match entry {
                    LogWriterMessage::Line(line) => write(&line),
                    LogWriterMessage::Flush(end) => drop(end),
                }
            }
        })?;
        Ok(Self {
            lines,
            dropped: AtomicU64::new(0),
        })
    }

    fn push(&self, mut line: Vec<u8>) {
        let dropped = self.dropped.swap(0, Ordering::Relaxed);
        if dropped > 0 {
            let note = format_line(format_args!(
                "{dropped} log lines dropped: the log reader is too slow"
            ));
            line.splice(..0, note.into_bytes());
        }
        if self.lines.try_send(LogWriterMessage::Line(line)).is_err() {
            self.dropped.fetch_add(dropped + 1, Ordering::Relaxed);
        }
    }

    fn flush(&self) {
        let (end, flushed) = mpsc::channel();
        if self.lines.try_send(LogWriterMessage::Flush(end)).is_ok() {
            // Nothing is sent on this channel, so this returns on disconnection or timeout.
            let _closed = flushed.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_reader_never_blocks_and_dropped_lines_are_counted() {
        let (stall, resume) = mpsc::channel::<()>();
        let (read, reads) = mpsc::channel();
        let log = LossyLogLineQueue::start(move |line| {
            let _closed = resume.recv();
            read.send(String::from_utf8(line.to_vec()).unwrap())
                .unwrap();
        });
        let log = log.unwrap();
        (0..2 * QUEUED_LINES_MAX).for_each(|_| log.push(b"line\n".to_vec()));
        drop(stall);
        let mut all: String = reads.iter().take(QUEUED_LINES_MAX).collect();
        log.push(b"last\n".to_vec());
        while !all.ends_with("last\n") {
            all.push_str(&reads.recv().unwrap());
        }
        let count = |line: &str| {
            line.split(' ')
                .next()
                .and_then(|word| word.parse().ok())
                .unwrap_or(1)
        };
        assert_eq!(
            all.lines().map(count).sum::<usize>(),
            2 * QUEUED_LINES_MAX + 1,
            "each line is read or counted"
        );
    }

    #[test]
    fn full_disk_and_closed_pipe_return_errors() {
        let full = std::fs::OpenOptions::new()
            .write(true)
            .open("/dev/full")
            .unwrap();
        assert_eq!(
            write_all(&full, b"data").unwrap_err().kind(),
            io::ErrorKind::StorageFull
        );
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        assert_eq!(
            write_all(&writer, b"data").unwrap_err().kind(),
            io::ErrorKind::BrokenPipe
        );
    }
}
