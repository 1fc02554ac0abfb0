//! Prints the output of tasks, for every command that shows it.
//!
//! Invariants:
//! - Every byte of a result is printed once.
//! - If live output turns out to be from another attempt than the result, the result is printed in
//!   full and the difference is reported.
//!
//! See also: `logs` and `delivery::commands` decide what to print, and in which format.

mod lines;
mod logs;

use std::collections::HashMap;
use std::io::{self, Read};
use std::sync::Arc;

pub(crate) use self::lines::LineFormatter;
pub use self::logs::{LogOptions, LogSummary, print_logs};
use crate::follow::{FinishedTask, LiveOutput, TaskId};
use crate::frontend::{Frontend, Notice, OutputSink, OutputStream};

/// Size of the buffer through which output is copied.
const BUFFER_BYTES: usize = 128 << 10;
/// What glibc and musl print when a shared library is missing.
const MISSING_LIBRARY_MESSAGES: [&str; 2] = [
    "cannot open shared object file",
    "Error loading shared library",
];

/// Prints the output of tasks. Its methods fail if the output cannot be written.
pub(crate) struct TaskOutputPrinter {
    frontend: Arc<dyn Frontend>,
    pub sink: Box<dyn OutputSink>,
    /// The unfinished tasks that have printed live output.
    streamed: HashMap<TaskId, StreamedOutput>,
    buffer: Vec<u8>,
    /// Whether standard error has mentioned a missing shared library.
    pub has_missing_library: bool,
}

/// The formatters of a task's two streams. A stream without one is not printed.
pub(crate) type StreamFormatters = [Option<LineFormatter>; 2];

/// Why the printed output of a task is not the output in its result.
pub(crate) enum OutputDefect {
    /// Downloading the output failed.
    Unavailable(io::Error),
    /// Output of another attempt was printed before it.
    OtherAttemptStreamed,
}

/// What has been printed of a running task's two streams.
struct StreamedOutput {
    hashers: [blake3::Hasher; 2],
    formatters: StreamFormatters,
}

impl TaskOutputPrinter {
    pub(crate) fn new(frontend: &Arc<dyn Frontend>, sink: Box<dyn OutputSink>) -> Self {
        Self {
            frontend: Arc::clone(frontend),
            sink,
            streamed: HashMap::new(),
            buffer: vec![0; BUFFER_BYTES],
            has_missing_library: false,
        }
    }

    /// Shows a message on a line of its own, after the output so far.
    pub(crate) fn notify(&mut self, notice: Notice) -> io::Result<()> {
        self.sink.end_line()?;
        self.frontend.notify(notice);
        Ok(())
    }

    /// Whether a person sees the messages.
    pub(crate) fn is_watched(&self) -> bool {
        self.frontend.is_interactive(OutputStream::Stderr)
    }

    /// Whether streamed output is only looked at, so that it need not be that of the final result.
    pub(crate) fn prints_to_terminal(&self) -> bool {
        self.frontend.is_interactive(OutputStream::Stdout)
    }

    pub(crate) fn is_streaming(&self, task: TaskId) -> bool {
        self.streamed.contains_key(&task)
    }

    /// Lets another attempt of a task print its output from the start.
    pub(crate) fn forget_streamed(&mut self, task: TaskId) -> io::Result<()> {
        match self.streamed.remove(&task) {
            Some(_) => self.sink.end_line(),
            None => Ok(()),
        }
    }

    /// Sets the format of a running task's output. Its result is then printed with
    /// [`Self::print_remainder`].
    pub(crate) fn start_streaming(&mut self, task: TaskId, formatters: StreamFormatters) {
        let hashers = Default::default();
        self.streamed.insert(
            task,
            StreamedOutput {
                hashers,
                formatters,
            },
        );
    }

    /// Prints the next bytes of a task that is streaming.
    pub(crate) fn print_live(&mut self, output: &LiveOutput) -> io::Result<()> {
        let LiveOutput {
            task,
            stream,
            bytes,
        } = output;
        let Some(streamed) = self.streamed.get_mut(task) else {
            return Ok(());
        };
        let Some(formatter) = &mut streamed.formatters[*stream as usize] else {
            return Ok(());
        };
        streamed.hashers[*stream as usize].update(bytes);
        self.has_missing_library |= mentions_missing_library(*stream, bytes);
        formatter.write(&mut *self.sink, bytes)
    }

    /// Prints what has not been streamed of a finished task's output.
    pub(crate) fn print_remainder(
        &mut self,
        task: &mut FinishedTask,
    ) -> io::Result<Option<OutputDefect>> {
        let Some(streamed) = self.streamed.remove(&task.id) else {
            return Ok(None);
        };
        let mut defect = None;
        for (stream, formatter) in OutputStream::BOTH.into_iter().zip(streamed.formatters) {
            let Some(mut formatter) = formatter else {
                continue;
            };
            let reader = &mut task.output[stream as usize];
            match skip_streamed(reader, &streamed.hashers[stream as usize]) {
                Ok(true) => {}
                Ok(false) => {
                    reader.rewind();
                    formatter.end_line(&mut *self.sink)?;
                    defect = Some(OutputDefect::OtherAttemptStreamed);
                }
                Err(error) => return Ok(Some(OutputDefect::Unavailable(error))),
            }
            defect = self.copy(reader, stream, formatter)?.or(defect);
        }
        Ok(defect)
    }

    /// Prints up to `lens` further bytes of a finished task's two streams.
    pub(crate) fn print_part(
        &mut self,
        task: &mut FinishedTask,
        lens: [u64; 2],
        formatters: StreamFormatters,
    ) -> io::Result<Option<OutputDefect>> {
        let mut defect = None;
        for (stream, formatter) in OutputStream::BOTH.into_iter().zip(formatters) {
            let Some(formatter) = formatter else { continue };
            let mut part = task.output[stream as usize]
                .by_ref()
                .take(lens[stream as usize]);
            defect = defect.or(self.copy(&mut part, stream, formatter)?);
        }
        Ok(defect)
    }

    fn copy(
        &mut self,
        reader: &mut impl Read,
        stream: OutputStream,
        mut formatter: LineFormatter,
    ) -> io::Result<Option<OutputDefect>> {
        let defect = loop {
            match reader.read(&mut self.buffer) {
                Ok(0) => break None,
                Ok(len) => {
                    let bytes = &self.buffer[..len];
                    self.has_missing_library |= mentions_missing_library(stream, bytes);
                    formatter.write(&mut *self.sink, bytes)?;
                }
                Err(error) => break Some(OutputDefect::Unavailable(error)),
            }
        };
        formatter.finish(&mut *self.sink)?;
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

#[cfg(test)]
mod tests {
    use super::*;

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
}
