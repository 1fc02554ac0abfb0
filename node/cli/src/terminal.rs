//! The client library's front end for a terminal, or for redirected standard streams.

use std::fs::Permissions;
use std::io::{self, IsTerminal as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use indicatif::WeakProgressBar;
use parking_lot::Mutex;
use swarm_api::view::JobDetail;
use swarm_client::frontend::{Frontend, Notice, NoticeLevel, OutputStream, TransferProgress};
use tempfile::TempDir;

use crate::exit::make_temporary;
use crate::progress::{JobProgressDisplay, TransferProgressBar};

/// A process has one standard error, and so one set of progress bars.
static TERMINAL: LazyLock<Arc<TerminalFrontend>> = LazyLock::new(Arc::default);

#[derive(Default)]
struct TerminalFrontend {
    job_progress: Mutex<JobProgressState>,
    latest_transfer: Mutex<WeakProgressBar>,
}

#[derive(Default)]
struct JobProgressState {
    display: Option<JobProgressDisplay>,
}

/// Returns the front end of this process.
pub(crate) fn frontend() -> Arc<dyn Frontend> {
    TERMINAL.clone()
}

impl Frontend for TerminalFrontend {
    fn notify(&self, notice: Notice) {
        let prefix = match notice.level {
            NoticeLevel::Info => "",
            NoticeLevel::Warning => "warning: ",
            NoticeLevel::Error => "error: ",
        };
        let hint = match notice.hint.as_str() {
            "" => String::new(),
            hint => format!("\nhint: {hint}"),
        };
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

    fn start_transfer(&self, files: usize, bytes: u64) -> Box<dyn TransferProgress> {
        let bar = TransferProgressBar::new(files, bytes);
        *self.latest_transfer.lock() = bar.downgrade();
        Box::new(bar)
    }

    fn show_job_progress(&self, job: &JobDetail, replication: Option<&str>) {
        let mut state = self.job_progress.lock();
        let display = state.display.get_or_insert_with(JobProgressDisplay::new);
        display.set_replication(replication.map(str::to_owned));
        display.update(job);
    }

    fn clear_job_progress(&self) {
        self.job_progress.lock().display = None;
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
