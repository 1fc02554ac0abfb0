//! Formats the output of tasks: splits it by command, and adds command lines and prefixes.
//!
//! Invariants:
//! - Every byte of a result is printed once, whatever lengths the task's report claims.
//! - If live output turns out to be from another attempt than the result, the result is printed in
//!   full and the difference is reported.

use std::borrow::Cow;
use std::collections::HashMap;
use std::io::{self, Read};
use std::sync::Arc;

use swarm_api::display::sanitize;
use swarm_protocol::workspace::OutputGrouping;
use swarm_protocol::workspace::{CommandReport, WorkspaceCommand};

use super::WorkspaceJob;
use super::console::{OutputStream, TaskOutputConsole};
use super::results::FinishedTask;

/// Size of the buffer through which output is copied.
const BUFFER_BYTES: usize = 128 << 10;
/// What glibc and musl print when a shared library is missing.
const MISSING_LIBRARY_MESSAGES: [&str; 2] = [
    "cannot open shared object file",
    "Error loading shared library",
];

/// Prints the output of a job's tasks.
pub(super) struct TaskOutputPrinter {
    job: Arc<WorkspaceJob>,
    pub console: TaskOutputConsole,
    /// The tasks that have printed live output, by position.
    streamed: HashMap<usize, StreamedOutput>,
    buffer: Vec<u8>,
    /// Whether standard error has mentioned a missing shared library.
    pub has_missing_library: bool,
}

/// Why the printed output of a task is not the output in its result.
pub(super) enum OutputDefect {
    /// Downloading the output failed.
    Unavailable(io::Error),
    /// Output of another attempt was printed before it.
    OtherAttemptStreamed,
}

/// What has been printed of a running task's two streams.
struct StreamedOutput {
    hashers: [blake3::Hasher; 2],
    prefixers: [LinePrefixer; 2],
}

/// Adds a prefix to each line of a stream.
#[derive(Clone, Debug)]
struct LinePrefixer {
    prefix: Vec<u8>,
    /// GNU parallel also repeats a tag after a carriage return.
    splits_at_carriage_return: bool,
    /// Whether an unfinished last line gets a newline.
    ends_last_line: bool,
    is_line_open: bool,
}

impl TaskOutputPrinter {
    pub(super) fn new(job: Arc<WorkspaceJob>, console: TaskOutputConsole) -> Self {
        Self {
            job,
            console,
            streamed: HashMap::new(),
            buffer: vec![0; BUFFER_BYTES],
            has_missing_library: false,
        }
    }

    /// Prints the next bytes of a running task.
    pub(super) fn print_live(
        &mut self,
        position: usize,
        stream: OutputStream,
        bytes: &[u8],
    ) -> io::Result<()> {
        let mut streamed = match self.streamed.remove(&position) {
            Some(streamed) => streamed,
            None => {
                let job = Arc::clone(&self.job);
                // A line that is printed and has a slot number is not streamed.
                let prefixers = self.begin_command(position, &job.task(position).commands[0], 1)?;
                StreamedOutput {
                    hashers: Default::default(),
                    prefixers,
                }
            }
        };
        streamed.hashers[stream as usize].update(bytes);
        self.has_missing_library |= mentions_missing_library(stream, bytes);
        self.console
            .write(stream, &streamed.prefixers[stream as usize].feed(bytes))?;
        self.streamed.insert(position, streamed);
        Ok(())
    }

    /// Prints what has not been streamed of a finished task's output.
    ///
    /// # Errors
    ///
    /// Fails if standard output cannot be written.
    pub(super) fn print_finished(
        &mut self,
        task: &mut FinishedTask,
        reports: &[CommandReport],
    ) -> io::Result<Option<OutputDefect>> {
        if let Some(streamed) = self.streamed.remove(&task.position) {
            return self.print_remainder(task, streamed);
        }
        let job = Arc::clone(&self.job);
        let commands = &job.task(task.position).commands;
        // A task without a report may still have output, which then counts as the first command's.
        let has_output = task.output.iter().any(|reader| reader.len() > 0);
        let count = reports.len().max(has_output.into()).min(commands.len());
        for (index, command) in commands[..count].iter().enumerate() {
            let report = reports.get(index);
            let slot_number = report.map_or(1, |report| report.slot_number);
            let lens = match report {
                Some(report) if index + 1 < count => [report.stdout_len, report.stderr_len],
                _ => [u64::MAX; 2],
            };
            let prefixers = self.begin_command(task.position, command, slot_number)?;
            for (stream, prefixer) in OutputStream::BOTH.into_iter().zip(prefixers) {
                let mut part = task.output[stream as usize]
                    .by_ref()
                    .take(lens[stream as usize]);
                if let Some(defect) = self.copy(&mut part, stream, prefixer)? {
                    return Ok(Some(defect));
                }
            }
        }
        Ok(None)
    }

    fn print_remainder(
        &mut self,
        task: &mut FinishedTask,
        streamed: StreamedOutput,
    ) -> io::Result<Option<OutputDefect>> {
        let mut defect = None;
        for (stream, prefixer) in OutputStream::BOTH.into_iter().zip(streamed.prefixers) {
            let reader = &mut task.output[stream as usize];
            match skip_streamed(reader, &streamed.hashers[stream as usize]) {
                Ok(true) => {}
                Ok(false) => {
                    reader.rewind();
                    defect = Some(OutputDefect::OtherAttemptStreamed);
                }
                Err(error) => return Ok(Some(OutputDefect::Unavailable(error))),
            }
            defect = self.copy(reader, stream, prefixer)?.or(defect);
        }
        Ok(defect)
    }

    /// Prints a command's line for `-t` and `-v`, and returns the prefixers for its two streams.
    fn begin_command(
        &mut self,
        position: usize,
        command: &WorkspaceCommand,
        slot_number: usize,
    ) -> io::Result<[LinePrefixer; 2]> {
        let options = &self.job.plan.output;
        // As in GNU parallel, ungrouped output has no tags.
        let tag = self
            .job
            .label(command)
            .and_then(|label| label.tag.as_deref())
            .filter(|_| !matches!(options.grouping, OutputGrouping::Ungrouped));
        let mut prefixer = LinePrefixer::new(self.job.machine(position), tag.map(Vec::as_slice));
        let line = || [command.render(slot_number), vec![b'\n']].concat();
        if options.trace {
            self.console.write(OutputStream::Stderr, &line())?;
        }
        if options.verbose {
            self.console
                .write(OutputStream::Stdout, &prefixer.feed(&line()))?;
        }
        Ok([prefixer.clone(), prefixer])
    }

    fn copy(
        &mut self,
        reader: &mut impl Read,
        stream: OutputStream,
        mut prefixer: LinePrefixer,
    ) -> io::Result<Option<OutputDefect>> {
        let defect = loop {
            match reader.read(&mut self.buffer) {
                Ok(0) => break None,
                Ok(len) => {
                    let bytes = &self.buffer[..len];
                    self.has_missing_library |= mentions_missing_library(stream, bytes);
                    self.console.write(stream, &prefixer.feed(bytes))?;
                }
                Err(error) => break Some(OutputDefect::Unavailable(error)),
            }
        };
        self.console.write(stream, prefixer.finish())?;
        Ok(defect)
    }
}

fn mentions_missing_library(stream: OutputStream, bytes: &[u8]) -> bool {
    matches!(stream, OutputStream::Stderr) && {
        let text = String::from_utf8_lossy(bytes);
        MISSING_LIBRARY_MESSAGES.iter().any(|it| text.contains(it))
    }
}

/// Reads as many bytes as were streamed, and returns whether they are the same.
fn skip_streamed(reader: &mut impl Read, streamed: &blake3::Hasher) -> io::Result<bool> {
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(reader.take(streamed.count()))?;
    Ok(hasher.finalize() == streamed.finalize())
}

impl LinePrefixer {
    fn new(machine: Option<&str>, tag: Option<&[u8]>) -> Self {
        let machine_prefix = machine.map(|name| format!("{} | ", sanitize(name)));
        let mut prefix = machine_prefix.unwrap_or_default().into_bytes();
        if let Some(tag) = tag {
            prefix.extend_from_slice(tag);
            prefix.push(b'\t');
        }
        Self {
            prefix,
            splits_at_carriage_return: tag.is_some(),
            ends_last_line: machine.is_some(),
            is_line_open: false,
        }
    }

    fn feed<'a>(&mut self, chunk: &'a [u8]) -> Cow<'a, [u8]> {
        if self.prefix.is_empty() {
            return Cow::Borrowed(chunk);
        }
        let splits_at_carriage_return = self.splits_at_carriage_return;
        let ends_line = |byte: &u8| *byte == b'\n' || (splits_at_carriage_return && *byte == b'\r');
        let mut prefixed = Vec::with_capacity(chunk.len() + self.prefix.len());
        for part in chunk.split_inclusive(ends_line) {
            if !self.is_line_open {
                prefixed.extend_from_slice(&self.prefix);
            }
            prefixed.extend_from_slice(part);
            self.is_line_open = !part.last().is_some_and(ends_line);
        }
        Cow::Owned(prefixed)
    }

    /// Returns what to print at the end of the stream.
    const fn finish(&self) -> &'static [u8] {
        if self.ends_last_line && self.is_line_open {
            b"\n"
        } else {
            b""
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefixed(mut prefixer: LinePrefixer, chunks: &[&str]) -> String {
        let mut all = Vec::new();
        for chunk in chunks {
            all.extend_from_slice(&prefixer.feed(chunk.as_bytes()));
        }
        all.extend_from_slice(prefixer.finish());
        String::from_utf8(all).unwrap()
    }

    #[test]
    fn streamed_output_is_skipped_only_if_the_result_starts_with_it() {
        let mut streamed = blake3::Hasher::new();
        streamed.update(b"pid 12\n");
        let mut result = &b"pid 12\ndone\n"[..];
        assert!(skip_streamed(&mut result, &streamed).unwrap());
        assert_eq!(result, b"done\n");
        for other_attempt in ["pid 34\ndone\n", "pid 1"] {
            assert!(!skip_streamed(&mut other_attempt.as_bytes(), &streamed).unwrap());
        }
    }

    #[test]
    fn tag_starts_each_line_wherever_the_chunks_end() {
        let tagged = |chunks| prefixed(LinePrefixer::new(None, Some(b"T")), chunks);
        assert_eq!(
            tagged(&["a", "b\n", "", "\nc\rd"]),
            "T\tab\nT\t\nT\tc\rT\td"
        );
        assert_eq!(tagged(&[]), "");
    }

    #[test]
    fn lines_of_two_machines_never_run_together() {
        let prefixer = LinePrefixer::new(Some("anna"), None);
        assert_eq!(prefixed(prefixer, &["a\r\nb"]), "anna | a\r\nanna | b\n");
    }

    #[test]
    fn output_without_a_prefix_is_unchanged() {
        assert_eq!(
            prefixed(LinePrefixer::new(None, None), &["a\r", "\0b"]),
            "a\r\0b"
        );
    }
}
