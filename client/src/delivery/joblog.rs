//! `--joblog`: one line of tab-separated values for each command, in GNU parallel's format.

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Read as _, Write};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::workspace::{
    CommandReport, FileTime, JobLogTarget, WorkspaceCommand, WorkspaceReport,
};
use swarm_protocol::{AttemptStatus, Hash};

use crate::files::apply::{ApplyError, ChangeApplier, ClientOutputFile};
use crate::files::destination::resolve_destination;
use crate::frontend::{OutputSink, OutputStream};

const HEADER: &str = "Seq\tHost\tStarttime\tJobRuntime\tSend\tReceive\tExitval\tSignal\tCommand\n";
/// The path that means standard output.
const STDOUT_PATH: &str = "-";

/// An open job log.
pub(super) struct JobLogWriter {
    path: PathBuf,
    destination: JobLogDestination,
    /// Set if an undo reverses the writes.
    logged_file: Option<ClientOutputFile>,
    /// Has all that has been written.
    content: blake3::Hasher,
}

enum JobLogDestination {
    /// The lines go among the output of the tasks.
    Stream(OutputStream),
    File(BufWriter<File>),
}

impl JobLogWriter {
    /// Opens the log. A relative path starts at `working_directory`. The `applier` keeps what it replaces.
    pub(super) fn open(
        target: &JobLogTarget,
        working_directory: &Path,
        applier: &mut ChangeApplier,
        sink: &mut dyn OutputSink,
    ) -> Result<Self, ApiError> {
        let (mut logged_file, mut start) = (None, if target.append { "" } else { HEADER });
        let destination = match target.path.to_str() {
            Some(STDOUT_PATH | "/dev/stdout" | "/dev/fd/1") => {
                JobLogDestination::Stream(OutputStream::Stdout)
            }
            Some("/dev/stderr" | "/dev/fd/2") => JobLogDestination::Stream(OutputStream::Stderr),
            _ => {
                let path = working_directory.join(&target.path);
                let to_error = |error: io::Error| write_error(&target.path, &error);
                check_destination(&path, target.append).map_err(to_error)?;
                if !is_descriptor(&path) {
                    logged_file = applier
                        .before_writing_output(&path, target.append)
                        .map_err(|error| to_error(io::Error::other(error)))?;
                }
                if target.is_resumed {
                    start = start_of_resumed_log(&path).map_err(to_error)?;
                }
                let file = open_file(&path, target.append).map_err(to_error)?;
                JobLogDestination::File(BufWriter::new(file))
            }
        };
        let mut log = Self {
            path: target.path.clone(),
            destination,
            logged_file,
            content: blake3::Hasher::new(),
        };
        log.write(start.as_bytes(), sink)?;
        log.flush()?;
        Ok(log)
    }

    /// Adds a line for each command that a task ran on `host`. The commands of a task that has no
    /// report, or whose result is invalid, are logged as failed.
    pub(super) fn add_task(
        &mut self,
        task: &[WorkspaceCommand],
        report: Option<&WorkspaceReport>,
        host: &str,
        sink: &mut dyn OutputSink,
    ) -> Result<(), ApiError> {
        let unreported = CommandReport {
            status: AttemptStatus::Lost,
            stdout_len: 0,
            stderr_len: 0,
            start_ms: 0,
            run_ms: 0,
            slot_number: 1,
        };
        let mut commands =
            report.map_or_else(|| vec![unreported; task.len()], |it| it.commands.clone());
        if report.is_some_and(|report| !report.violations.is_empty()) {
            for command in commands.iter_mut().filter(|it| it.status.is_success()) {
                command.status = AttemptStatus::WorkspaceViolation(String::new());
            }
        }
        let started = report.map(|report| report.started).unwrap_or_default();
        for (command, report) in task.iter().zip(&commands) {
            let line = format_line(command, report, host, started);
            self.write(&line, sink)?;
        }
        Ok(())
    }

    pub(super) fn flush(&mut self) -> Result<(), ApiError> {
        let flushed = match &mut self.destination {
            JobLogDestination::File(file) => file.flush(),
            JobLogDestination::Stream(_) => Ok(()),
        };
        flushed.map_err(|error| write_error(&self.path, &error))
    }

    /// Closes a log that has been flushed, and tells an undo that it is complete.
    pub(super) fn close(self, applier: &mut ChangeApplier) -> Result<(), ApplyError> {
        drop(self.destination);
        let content = Hash::from_bytes(*self.content.finalize().as_bytes());
        self.logged_file
            .map_or(Ok(()), |file| applier.after_writing_output(&file, content))
    }

    fn write(&mut self, line: &[u8], sink: &mut dyn OutputSink) -> Result<(), ApiError> {
        self.content.update(line);
        let written = match &mut self.destination {
            JobLogDestination::File(file) => file.write_all(line),
            JobLogDestination::Stream(stream) => sink.write(*stream, line),
        };
        written.map_err(|error| write_error(&self.path, &error))
    }
}

/// Checks the job log of a job that is about to be submitted from the current directory.
///
/// # Errors
///
/// If its directory is missing, or it would replace a file that is not a job log.
pub fn check_job_log(target: &JobLogTarget) -> Result<(), ApiError> {
    if target.path == Path::new(STDOUT_PATH) {
        return Ok(());
    }
    let check = || {
        let path = std::path::absolute(&target.path)?;
        path.parent().map(Path::metadata).transpose()?;
        check_destination(&path, target.append)
    };
    check().map_err(|error| write_error(&target.path, &error))
}

/// Fails if the log would replace a file that is no job log, or reach one through a link, which a task
/// may have planted.
fn check_destination(path: &Path, appends: bool) -> io::Result<()> {
    if let Some(directory) = path.parent().filter(|it| it.is_dir())
        && !is_descriptor(path)
    {
        resolve_destination(directory)?;
    }
    let Ok(entry) = path.symlink_metadata() else {
        return Ok(());
    };
    let is_behind_link = entry.len() > 0 && path.ancestors().any(Path::is_symlink);
    let is_link = is_behind_link || (entry.is_file() && entry.nlink() > 1);
    let is_stream = is_descriptor(path) || path.metadata().is_ok_and(|it| !it.is_file());
    if is_stream || is_job_log(path) {
        Ok(())
    } else if is_link {
        Err(io::Error::other(
            "it leads through a link to a file that is not a job log",
        ))
    } else if entry.len() > 0 && !appends {
        Err(io::Error::other(
            "it would replace a file that is not a job log",
        ))
    } else {
        Ok(())
    }
}

fn open_file(path: &Path, appends: bool) -> io::Result<File> {
    // On Linux, opening a descriptor's path opens its file anew, and can truncate it.
    let appends = appends || is_descriptor(path);
    OpenOptions::new()
        .create(true)
        .write(true)
        // Another program may add lines too.
        .custom_flags(libc::O_APPEND)
        .truncate(!appends)
        .open(path)
}

/// What a log needs before further entries. A run that was killed may have left half a line.
fn start_of_resumed_log(path: &Path) -> io::Result<&'static str> {
    let Some(last_offset) = path.metadata().map_or(0, |it| it.len()).checked_sub(1) else {
        return Ok(HEADER);
    };
    let mut last = [0];
    File::open(path)?.read_exact_at(&mut last, last_offset)?;
    Ok(if last == *b"\n" { "" } else { "\n" })
}

fn is_descriptor(path: &Path) -> bool {
    ["/dev/stdout", "/dev/stderr", "/dev/fd"]
        .iter()
        .any(|it| path.starts_with(it))
}

fn is_job_log(path: &Path) -> bool {
    let mut start = [0; HEADER.len()];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut start));
    read.is_ok() && start == HEADER.as_bytes()
}

fn format_line(
    command: &WorkspaceCommand,
    report: &CommandReport,
    host: &str,
    task_started: FileTime,
) -> Vec<u8> {
    let seconds = |ms: u64| format!("{}.{:03}", ms / 1000, ms % 1000);
    let start_ms = u64::try_from(task_started.seconds)
        .unwrap_or_default()
        .saturating_mul(1000)
        .saturating_add(u64::from(task_started.nanoseconds / 1_000_000))
        .saturating_add(report.start_ms);
    let (exit_value, signal) = match report.status {
        AttemptStatus::Exited(code) | AttemptStatus::Accepted(code) => (code, 0),
        AttemptStatus::TimedOut => (-1, libc::SIGTERM),
        AttemptStatus::OutOfMemory => (-1, libc::SIGKILL),
        _ => (-1, 0),
    };
    let columns = format!(
        "{}\t{host}\t{}\t{:>10}\t{}\t{}\t{exit_value}\t{signal}\t",
        command.sequence,
        seconds(start_ms),
        seconds(report.run_ms),
        command.stdin.map_or(0, |stdin| stdin.len),
        report.stdout_len,
    );
    // NUL stands for a newline, so that each command stays on one line.
    let line = command.render(report.slot_number).into_iter();
    let line = line.map(|byte| if byte == b'\n' { 0 } else { byte });
    columns.bytes().chain(line).chain([b'\n']).collect()
}

fn write_error(path: &Path, error: &io::Error) -> ApiError {
    let context = format!("cannot write the job log `{}`", path.display());
    ApiError::with_cause(ErrorCode::Failed, &context, error).hint("choose another `--joblog`")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::delivery::WorkspaceJob;

    fn line_for(item: &str, status: AttemptStatus) -> String {
        let report = CommandReport {
            status,
            stdout_len: 2,
            stderr_len: 9,
            start_ms: 900,
            run_ms: 47,
            slot_number: 1,
        };
        let started = FileTime {
            seconds: 1_700_000_000,
            nanoseconds: 105_000_000,
        };
        let job = WorkspaceJob::echoing(&[item]);
        String::from_utf8(format_line(
            &job.tasks[0].commands[0],
            &report,
            "anna",
            started,
        ))
        .unwrap()
    }

    #[test]
    fn log_does_not_replace_another_file_through_a_link() {
        let dir = tempfile::TempDir::with_prefix("visible").unwrap();
        let path = |name: &str| dir.path().join(name);
        std::fs::create_dir(path("documents")).unwrap();
        std::fs::write(path("documents/tax"), "return").unwrap();
        std::fs::write(path("documents/log"), HEADER).unwrap();
        std::os::unix::fs::symlink("documents", path("logs")).unwrap();
        std::os::unix::fs::symlink("documents/tax", path("alias")).unwrap();

        let is_accepted = |name| check_destination(&path(name), true).is_ok();
        assert_eq!(["alias", "logs/tax"].map(is_accepted), [false; 2]);
        assert_eq!(["logs/log", "logs/new"].map(is_accepted), [true; 2]);
    }

    #[test]
    fn line_has_the_columns_of_the_header() {
        assert_eq!(
            line_for("a", AttemptStatus::Exited(3)),
            "1\tanna\t1700000001.005\t     0.047\t0\t2\t3\t0\techo a\n"
        );
    }

    #[test]
    fn timed_out_command_with_two_lines_takes_one_line() {
        assert!(line_for("a\nb", AttemptStatus::TimedOut).ends_with("\t-1\t15\techo a\0b\n"));
    }
}
