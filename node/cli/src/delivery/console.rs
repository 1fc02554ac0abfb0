//! Shares the terminal between the output of tasks, messages and the progress bar.
//!
//! Invariant: the bar is drawn only while the cursor is at the start of a line, because it would
//! overwrite an unfinished line of output.

use std::io::{self, BufWriter, IsTerminal, Write};
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_api::view::JobDetail;

use crate::progress::JobProgressDisplay;
use crate::stdio::{StdoutWriter, write_stderr};
use crate::terminal_filter::ControlCharFilter;

/// One of a task's two output streams. Also an index into arrays of both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OutputStream {
    Stdout,
    Stderr,
}

/// The progress display, which is updated on one thread and hidden on another. Cheap to clone.
#[derive(Clone)]
pub(super) struct SharedProgressDisplay(Arc<Mutex<ProgressState>>);

struct ProgressState {
    display: Option<JobProgressDisplay>,
    is_hidden: bool,
}

/// Writes the output of tasks to standard output and standard error.
pub(super) struct TaskOutputConsole {
    stdout: BufWriter<StdoutWriter>,
    /// A filter for each stream that is a terminal.
    filters: [Option<ControlCharFilter>; 2],
    /// Whether the last line on the terminal, or else on standard error, has no newline yet.
    is_line_open: bool,
    progress: SharedProgressDisplay,
}

impl OutputStream {
    pub(super) const BOTH: [Self; 2] = [Self::Stdout, Self::Stderr];
}

impl SharedProgressDisplay {
    pub(super) fn new(is_enabled: bool) -> Self {
        let display = is_enabled.then(JobProgressDisplay::new);
        Self(Arc::new(Mutex::new(ProgressState {
            display,
            is_hidden: false,
        })))
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.0.lock().display.is_some()
    }

    pub(super) fn update(&self, job: &JobDetail) {
        if let ProgressState {
            display: Some(display),
            is_hidden: false,
        } = &mut *self.0.lock()
        {
            display.update(job);
        }
    }

    pub(super) fn set_replication(&self, text: Option<String>) {
        if let Some(display) = &mut self.0.lock().display {
            display.set_replication(text);
        }
    }

    /// Prints a line on standard error in place of the bar, which returns with the next update.
    pub(super) fn print_message(&self, text: &str) {
        let mut state = self.0.lock();
        state.display.iter_mut().for_each(JobProgressDisplay::clear);
        stderr_line!("{text}");
    }

    /// Removes the bar for good.
    pub(super) fn close(&self) {
        self.0.lock().display = None;
    }

    fn set_hidden(&self, is_hidden: bool) {
        let mut state = self.0.lock();
        if is_hidden {
            state.display.iter_mut().for_each(JobProgressDisplay::clear);
        }
        state.is_hidden = is_hidden;
    }
}

impl TaskOutputConsole {
    pub(super) fn new(progress: SharedProgressDisplay) -> Self {
        let terminals = [io::stdout().is_terminal(), io::stderr().is_terminal()];
        Self {
            stdout: BufWriter::new(StdoutWriter),
            filters: terminals.map(|is_terminal| is_terminal.then(ControlCharFilter::default)),
            is_line_open: false,
            progress,
        }
    }

    /// Writes bytes unchanged, except that control characters are replaced on a terminal.
    pub(super) fn write(&mut self, stream: OutputStream, bytes: &[u8]) -> io::Result<()> {
        let filtered = self.filters[stream as usize]
            .as_mut()
            .map(|filter| filter.feed(bytes));
        let bytes = filtered.as_deref().map_or(bytes, str::as_bytes);
        let Some(&last) = bytes.last() else {
            return Ok(());
        };
        if filtered.is_some() || stream == OutputStream::Stderr {
            self.progress.set_hidden(true);
            self.is_line_open = last != b'\n';
        }
        match stream {
            OutputStream::Stdout => self.stdout.write_all(bytes),
            OutputStream::Stderr => self.stdout.flush().map(|()| write_stderr(bytes)),
        }
    }

    /// Prints a message on a line of its own, after the output so far.
    pub(super) fn print_message(&mut self, text: &str) -> io::Result<()> {
        self.end_line()?;
        self.progress.print_message(text);
        Ok(())
    }

    /// Flushes the output, and ends an unfinished line so that a message can follow.
    pub(super) fn end_line(&mut self) -> io::Result<()> {
        self.stdout.flush()?;
        if std::mem::take(&mut self.is_line_open) {
            write_stderr(b"\n");
        }
        Ok(())
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.stdout.flush()?;
        self.progress.set_hidden(self.is_line_open);
        Ok(())
    }
}
