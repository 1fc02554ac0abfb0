//! How the library reaches the user. It never touches a terminal or a standard stream itself.

use std::io;
use std::path::Path;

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

    /// Shows the progress of transferring `files` files of `bytes` bytes, until the value is dropped.
    fn start_transfer(&self, files: usize, bytes: u64) -> Box<dyn TransferProgress>;

    /// Shows the progress of a job, with the state of its replication if that is of interest.
    fn show_job_progress(&self, job: &JobDetail, replication: Option<&str>);

    /// Removes what [`Self::show_job_progress`] has shown.
    fn clear_job_progress(&self);

    /// Creates a private directory in `parent`, or else among the system's temporary files. It must
    /// be removed when the process exits, even if the value is never dropped.
    fn create_temporary_directory(
        &self,
        prefix: &str,
        parent: Option<&Path>,
    ) -> io::Result<TempDir>;
}

/// A message for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    pub level: NoticeLevel,
    pub text: String,
    /// The suggested next step. May be empty.
    pub hint: String,
}

/// How serious a [`Notice`] is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoticeLevel {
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
