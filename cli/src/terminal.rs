//! The client library's front end for a terminal, or for redirected standard streams.

use std::fs::Permissions;
use std::io::{self, BufWriter, IsTerminal as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use indicatif::WeakProgressBar;
use parking_lot::Mutex;
use swarm_api::view::JobDetail;
use swarm_client::frontend::{
    Frontend, Notice, NoticeLevel, OutputSink, OutputStream, TransferProgress,
};
use tempfile::TempDir;

use crate::exit::make_temporary;
use crate::hints;
use crate::progress::{JobProgressDisplay, TransferProgressBar};
use crate::stdio::{StdoutWriter, write_stderr};
use crate::terminal_filter::ControlCharFilter;

/// A process has one standard error, and so one set of progress bars.
static TERMINAL: LazyLock<Arc<TerminalFrontend>> = LazyLock::new(Arc::default);

#[derive(Default)]
struct TerminalFrontend {
    job_progress: Mutex<JobProgressState>,
    latest_transfer: Mutex<WeakProgressBar>,
    hides_progress: AtomicBool,
}

#[derive(Default)]
struct JobProgressState {
    display: Option<JobProgressDisplay>,
    /// Set while the last line of output is unfinished, because the bar would overwrite it.
    is_hidden: bool,
}

/// Writes the output of tasks to standard output and standard error.
struct TerminalOutput {
    stdout: BufWriter<StdoutWriter>,
    /// A filter for each stream that is a terminal.
    filters: [Option<ControlCharFilter>; 2],
    /// Whether the last line on the terminal, or else on standard error, has no newline yet.
    is_line_open: bool,
}

/// Returns the front end of this process.
pub(crate) fn frontend() -> Arc<dyn Frontend> {
    TERMINAL.clone()
}

/// Leaves out notes about progress unless standard error is a terminal. Tasks write to it too, so a
/// note would change the result of `2>&1 | grep`.
pub(crate) fn show_progress_only_on_terminal() {
    let is_hidden = !TERMINAL.is_interactive(OutputStream::Stderr);
    TERMINAL.hides_progress.store(is_hidden, Ordering::Relaxed);
}

/// Opens the standard streams for the output of tasks. Unless it `is_raw`, control characters are
/// replaced on a terminal.
pub(crate) fn open_output(is_raw: bool) -> Box<dyn OutputSink> {
    let is_filtered = |stream| !is_raw && TERMINAL.is_interactive(stream);
    Box::new(TerminalOutput {
        stdout: BufWriter::new(StdoutWriter),
        filters: OutputStream::BOTH.map(|it| is_filtered(it).then(ControlCharFilter::default)),
        is_line_open: false,
    })
}

impl TerminalFrontend {
    fn set_job_progress_hidden(&self, is_hidden: bool) {
        let mut state = self.job_progress.lock();
        if let Some(display) = state.display.as_mut().filter(|_| is_hidden) {
            display.clear();
        }
        state.is_hidden = is_hidden;
    }
}

impl OutputSink for TerminalOutput {
    fn write(&mut self, stream: OutputStream, bytes: &[u8]) -> io::Result<()> {
        let filtered = self.filters[stream as usize]
            .as_mut()
            .map(|filter| filter.feed(bytes));
        let bytes = filtered.as_deref().map_or(bytes, str::as_bytes);
        let Some(&last) = bytes.last() else {
            return Ok(());
        };
        if filtered.is_some() || stream == OutputStream::Stderr {
            TERMINAL.set_job_progress_hidden(true);
            self.is_line_open = last != b'\n';
        }
        match stream {
            OutputStream::Stdout => self.stdout.write_all(bytes),
            OutputStream::Stderr => self.stdout.flush().map(|()| write_stderr(bytes)),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stdout.flush()?;
        TERMINAL.set_job_progress_hidden(self.is_line_open);
        Ok(())
    }

    fn end_line(&mut self) -> io::Result<()> {
        self.stdout.flush()?;
        if std::mem::take(&mut self.is_line_open) {
            write_stderr(b"\n");
        }
        Ok(())
    }
}

impl Frontend for TerminalFrontend {
    fn notify(&self, notice: Notice) {
        let prefix = match notice.level {
            NoticeLevel::Progress if self.hides_progress.load(Ordering::Relaxed) => return,
            NoticeLevel::Progress | NoticeLevel::Info => "",
            NoticeLevel::Warning => "warning: ",
            NoticeLevel::Error => "error: ",
        };
        let hint = hints::render(notice.remedy.as_ref(), &notice.hint);
        let print = || stderr_line!("{prefix}{}{hint}", notice.text);
        // The job's bar returns with the next update.
        let mut job_progress = self.job_progress.lock();
        if let Some(display) = &mut job_progress.display {
            display.clear();
        }
        match self.latest_transfer.lock().upgrade() {
            Some(bar) => bar.suspend(print),
            None => print(),
        }
    }

    fn is_interactive(&self, stream: OutputStream) -> bool {
        match stream {
            OutputStream::Stdout => io::stdout().is_terminal(),
            OutputStream::Stderr => io::stderr().is_terminal(),
        }
    }

    fn ask(&self, question: &str) -> Option<String> {
        self.clear_job_progress();
        crate::interrupts::read_answer(question)
    }

    fn start_transfer(&self, files: usize, bytes: u64) -> Box<dyn TransferProgress> {
        let bar = TransferProgressBar::new(files, bytes);
        *self.latest_transfer.lock() = bar.downgrade();
        Box::new(bar)
    }

    fn show_job_progress(&self, job: &JobDetail, transfer: Option<&str>) {
        let mut state = self.job_progress.lock();
        if state.is_hidden {
            return;
        }
        let display = state.display.get_or_insert_with(JobProgressDisplay::new);
        display.update(job, transfer);
    }

    fn clear_job_progress(&self) {
        self.job_progress.lock().display = None;
    }

    fn open_output(&self) -> Box<dyn OutputSink> {
        open_output(false)
    }

    fn create_temporary_directory(
        &self,
        prefix: &str,
        parent: Option<&Path>,
    ) -> io::Result<TempDir> {
        let parent = parent.map_or_else(std::env::temp_dir, Path::to_owned);
        let mut builder = tempfile::Builder::new();
        builder
            .prefix(prefix)
            .permissions(Permissions::from_mode(0o700));
        make_temporary(|| builder.tempdir_in(parent))
    }
}
