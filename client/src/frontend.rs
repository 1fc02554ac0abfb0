//! How the library reaches the user. It never touches a terminal or a standard stream itself.

use std::io;
use std::path::Path;

use serde::Serialize;
use swarm_api::Remedy;
use swarm_api::view::JobDetail;
use tempfile::TempDir;

/// The size of files above which a message announces that they are read.
pub const ANNOUNCED_BYTES_MIN: u64 = 100_000_000;

/// What a program that uses this library provides: the command line, or an SDK's helper.
///
/// Text may come from peers and tasks, so an implementation must neutralize control characters.
pub trait Frontend: Send + Sync {
    /// Shows a message.
    fn notify(&self, notice: Notice);

    /// Whether a person watches this stream, so that progress is worth frequent requests.
    fn is_interactive(&self, stream: OutputStream) -> bool;

    /// Asks the user a question, and returns the line that they type. `None` if nobody can answer.
    /// Blocks.
    fn ask(&self, _question: &str) -> Option<String> {
        None
    }

    /// Shows the progress of transferring `files` files of `bytes` bytes, until the value is dropped.
    fn start_transfer(&self, files: usize, bytes: u64) -> Box<dyn TransferProgress>;

    /// Shows the progress of a job, with a download or a replication that it waits for.
    fn show_job_progress(&self, job: &JobDetail, transfer: Option<&str>);

    /// Removes what [`Self::show_job_progress`] has shown.
    fn clear_job_progress(&self);

    /// Opens the destination of the tasks' output.
    fn open_output(&self) -> Box<dyn OutputSink>;

    /// Creates a private directory in `parent`, or else among the system's temporary files. It must
    /// be removed when the process exits, even if the value is never dropped.
    fn create_temporary_directory(
        &self,
        prefix: &str,
        parent: Option<&Path>,
    ) -> io::Result<TempDir>;
}

/// Receives the output of tasks. Its methods may block for as long as the reader takes.
pub trait OutputSink: Send {
    /// Writes bytes, possibly to a buffer.
    fn write(&mut self, stream: OutputStream, bytes: &[u8]) -> io::Result<()>;
    /// Writes what is buffered.
    fn flush(&mut self) -> io::Result<()>;
    /// Flushes, and ends an unfinished line so that a [`Notice`] can follow.
    fn end_line(&mut self) -> io::Result<()>;
}

/// A message for the user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Notice {
    pub level: NoticeLevel,
    pub text: String,
    /// A change to the job's settings that would help.
    pub remedy: Option<Remedy>,
    /// The suggested next step. May be empty.
    pub hint: String,
}

/// How serious a [`Notice`] is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum NoticeLevel {
    /// Says what takes long, and may be left out where nobody watches.
    Progress,
    Info,
    Warning,
    /// The operation continues, but will fail in the end.
    Error,
}

/// One of a task's two output streams. Also an index into arrays of both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputStream {
    Stdout,
    Stderr,
}

/// The progress of hashing, packing, uploading or downloading. All amounts are bytes.
pub trait TransferProgress: Send + Sync {
    /// Says what is being done.
    fn describe(&self, activity: &str);
    /// Raises the total.
    fn add_work(&self, len: u64);
    /// Counts what has been transferred.
    fn advance(&self, len: u64);
    /// Counts what needs no transfer, and so says nothing about the rate.
    fn skip(&self, len: u64);
    /// Replaces the count of what has been transferred.
    fn set_position(&self, len: u64);
    /// Counts a completed file.
    fn file_done(&self);
}

impl dyn Frontend + '_ {
    /// Shows a plain message.
    pub fn info(&self, text: impl Into<String>) {
        self.notify(Notice::new(NoticeLevel::Info, text));
    }

    /// Says what takes long.
    pub fn progress(&self, text: impl Into<String>) {
        self.notify(Notice::new(NoticeLevel::Progress, text));
    }

    /// Shows a warning.
    pub fn warn(&self, text: impl Into<String>) {
        self.notify(Notice::new(NoticeLevel::Warning, text));
    }
}

impl Notice {
    /// Creates a notice without a hint.
    pub fn new(level: NoticeLevel, text: impl Into<String>) -> Self {
        Self {
            level,
            text: text.into(),
            remedy: None,
            hint: String::new(),
        }
    }

    /// Adds the suggested next step.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = hint.into();
        self
    }
}

impl OutputStream {
    pub const BOTH: [Self; 2] = [Self::Stdout, Self::Stderr];
}

/// A front end for tests that show nothing but messages.
#[cfg(test)]
pub(crate) struct SilentFrontend;

#[cfg(test)]
impl SilentFrontend {
    pub(crate) fn shared() -> std::sync::Arc<dyn Frontend> {
        std::sync::Arc::new(Self)
    }
}

#[cfg(test)]
impl Frontend for SilentFrontend {
    fn notify(&self, _: Notice) {}

    fn is_interactive(&self, _: OutputStream) -> bool {
        false
    }

    fn start_transfer(&self, _: usize, _: u64) -> Box<dyn TransferProgress> {
        unreachable!("the test transfers nothing")
    }

    fn show_job_progress(&self, _: &JobDetail, _: Option<&str>) {}

    fn clear_job_progress(&self) {}

    fn open_output(&self) -> Box<dyn OutputSink> {
        unreachable!("the test prints nothing")
    }

    fn create_temporary_directory(&self, _: &str, _: Option<&Path>) -> io::Result<TempDir> {
        TempDir::new()
    }
}
