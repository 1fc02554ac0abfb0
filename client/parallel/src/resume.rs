//! `--resume`, `--resume-failed` and `--retry-failed`: what the job log of an earlier run says.
//!
//! As in GNU parallel, a command is known by its sequence number, so the items must keep their order.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::path::Path;

use rangemap::RangeSet;
use serde_bytes::ByteBuf;
use swarm_protocol::workspace::CommandPart;

use crate::{ExpandError, ExpandedCommand, ParallelArgs};

/// The number of columns in a job log. The last one is the command, which may contain tabs.
const COLUMN_COUNT: usize = 9;

/// Recognizes the commands that need not run again.
#[derive(Default)]
pub(crate) struct FinishedCommands {
    sequences: RangeSet<u64>,
    /// Set if there is no job log, and the files of `--results` tell.
    checks_results: bool,
}

struct JobLogEntry<'a> {
    sequence: u64,
    is_success: bool,
    /// With NUL for each line break.
    command: &'a [u8],
}

impl FinishedCommands {
    pub(crate) fn load(args: &ParallelArgs) -> Result<Self, ExpandError> {
        let mut finished = Self::default();
        match args.output().joblog {
            _ if !args.resumes() => {}
            Some(log) => read_job_log(&log.path, |entry| {
                let range = entry.sequence..entry.sequence + 1;
                match entry.is_success || !args.resume_failed {
                    true => finished.sequences.insert(range),
                    false => finished.sequences.remove(range),
                }
            })?,
            None if args.results.is_some() => finished.checks_results = true,
            None => {
                return Err(ExpandError::Requires {
                    option: "--resume",
                    requirement: "`--joblog` or `--results`",
                });
            }
        }
        Ok(finished)
    }

    /// `stdout_file` is where `--results` saves the command's output.
    pub(crate) fn contains(&self, sequence: u64, stdout_file: Option<&Path>) -> bool {
        self.sequences.contains(&sequence)
            || (self.checks_results && stdout_file.is_some_and(Path::exists))
    }
}

/// The commands whose latest entry in the job log is a failure.
pub(crate) fn failed_commands(args: &ParallelArgs) -> Result<Vec<ExpandedCommand>, ExpandError> {
    let path = args.output().joblog.map(|it| it.path).unwrap_or_default();
    path.metadata().map_err(read_error(&path))?;
    let mut failed = BTreeMap::new();
    read_job_log(&path, |entry| match entry.is_success {
        true => drop(failed.remove(&entry.sequence)),
        false => drop(failed.insert(entry.sequence, entry.command.to_vec())),
    })?;
    let to_command = |(sequence, line): (u64, Vec<u8>)| {
        let line = line.into_iter().map(|it| if it == 0 { b'\n' } else { it });
        ExpandedCommand {
            sequence,
            line: vec![CommandPart::Text(ByteBuf::from(Vec::from_iter(line)))],
            ..ExpandedCommand::default()
        }
    };
    Ok(failed.into_iter().map(to_command).collect())
}

/// A log that does not exist has no entries.
fn read_job_log(path: &Path, mut on_entry: impl FnMut(JobLogEntry<'_>)) -> Result<(), ExpandError> {
    let mut reader = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => BufReader::new(opened.map_err(read_error(path))?),
    };
    let mut line = Vec::new();
    for number in 1.. {
        line.clear();
        reader
            .read_until(b'\n', &mut line)
            .map_err(read_error(path))?;
        // A run that was killed may have left half a line.
        let Some(text) = line.strip_suffix(b"\n") else {
            break;
        };
        match parse_entry(text.strip_suffix(b"\r").unwrap_or(text)) {
            Some(entry) => on_entry(entry),
            // Such a line is followed by others once the run has been resumed.
            None if number > 1 || text.starts_with(b"Seq\t") => {}
            None => {
                return Err(ExpandError::InvalidJobLog(path.to_owned()));
            }
        }
    }
    Ok(())
}

fn parse_entry(line: &[u8]) -> Option<JobLogEntry<'_>> {
    let columns = Vec::from_iter(line.splitn(COLUMN_COUNT, |it| *it == b'\t'));
    let [sequence, _, _, _, _, _, exit_value, signal, command] = columns[..] else {
        return None;
    };
    let sequence: u32 = str::from_utf8(sequence).ok()?.parse().ok()?;
    Some(JobLogEntry {
        sequence: sequence.into(),
        is_success: exit_value == b"0" && signal == b"0",
        command,
    })
}

fn read_error(path: &Path) -> impl Fn(io::Error) -> ExpandError {
    |source| ExpandError::Read {
        input: format!("the job log `{}`", path.display()),
        source,
    }
}
