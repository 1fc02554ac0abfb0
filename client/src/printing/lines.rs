//! Formats one stream of one task: prefixes its lines, keeps only the last ones, or does neither.

use std::collections::VecDeque;
use std::io;

use swarm_api::display::sanitize;

use crate::frontend::{OutputSink, OutputStream};

/// Longer lines count as several for a tail, so that a task that never prints a newline cannot
/// exhaust memory.
const TAIL_LINE_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Debug)]
pub(crate) struct LineFormatter {
    destination: OutputStream,
    prefix: Vec<u8>,
    /// GNU parallel also repeats a tag after a carriage return.
    splits_at_carriage_return: bool,
    /// Whether an unfinished last line gets a newline.
    ends_last_line: bool,
    is_line_open: bool,
    /// The number of last lines to print, and those so far.
    tail: Option<(usize, VecDeque<Vec<u8>>)>,
}

impl LineFormatter {
    /// Passes bytes on unchanged.
    pub(crate) const fn new(destination: OutputStream) -> Self {
        Self {
            destination,
            prefix: Vec::new(),
            splits_at_carriage_return: false,
            ends_last_line: false,
            is_line_open: false,
            tail: None,
        }
    }

    /// Starts each line with the name of a task or a machine.
    pub(crate) fn with_name(mut self, name: Option<&str>) -> Self {
        if let Some(name) = name {
            self.prefix.extend(format!("{} | ", sanitize(name)).bytes());
            self.ends_last_line = true;
        }
        self
    }

    /// Starts each line with a tag, as GNU parallel does.
    pub(crate) fn with_tag(mut self, tag: Option<&[u8]>) -> Self {
        if let Some(tag) = tag {
            self.prefix.extend_from_slice(tag);
            self.prefix.push(b'\t');
            self.splits_at_carriage_return = true;
        }
        self
    }

    /// Prints only this many lines, at the end.
    pub(crate) fn with_tail(mut self, line_count: Option<usize>) -> Self {
        self.tail = line_count.map(|count| (count, VecDeque::new()));
        self.ends_last_line |= line_count.is_some();
        self
    }

    pub(crate) fn write(&mut self, sink: &mut dyn OutputSink, chunk: &[u8]) -> io::Result<()> {
        if self.prefix.is_empty() && self.tail.is_none() {
            self.is_line_open = chunk
                .last()
                .map_or(self.is_line_open, |byte| *byte != b'\n');
            return sink.write(self.destination, chunk);
        }
        let splits_at_carriage_return = self.splits_at_carriage_return;
        let ends_line = |byte: &u8| *byte == b'\n' || (splits_at_carriage_return && *byte == b'\r');
        let mut formatted = Vec::new();
        for part in chunk.split_inclusive(ends_line) {
            let line = match &mut self.tail {
                None => &mut formatted,
                Some((count, lines)) => match lines.back_mut() {
                    Some(line) if self.is_line_open && line.len() < TAIL_LINE_BYTES_MAX => line,
                    _ => {
                        lines.drain(..lines.len().saturating_sub(*count));
                        lines.push_back_mut(Vec::new())
                    }
                },
            };
            if !self.is_line_open {
                line.extend_from_slice(&self.prefix);
            }
            line.extend_from_slice(part);
            self.is_line_open = !part.last().is_some_and(ends_line);
        }
        sink.write(self.destination, &formatted)
    }

    /// Ends an unfinished line, so that unrelated output can follow.
    pub(crate) fn end_line(&mut self, sink: &mut dyn OutputSink) -> io::Result<()> {
        match self.is_line_open {
            true => self.write(sink, b"\n"),
            false => Ok(()),
        }
    }

    /// Prints what remains at the end of the stream.
    pub(crate) fn finish(mut self, sink: &mut dyn OutputSink) -> io::Result<()> {
        if self.ends_last_line {
            self.end_line(sink)?;
        }
        let (count, lines) = self.tail.unwrap_or_default();
        let mut last_lines = lines.iter().skip(lines.len().saturating_sub(count));
        last_lines.try_for_each(|line| sink.write(self.destination, line))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: LineFormatter = LineFormatter::new(OutputStream::Stdout);

    #[test]
    fn tag_starts_each_line_wherever_the_chunks_end() {
        let tagged = |chunks| format(PLAIN.with_tag(Some(b"T")), chunks);
        assert_eq!(
            tagged(&["a", "b\n", "", "\nc\rd"]),
            "T\tab\nT\t\nT\tc\rT\td"
        );
        assert_eq!(tagged(&[]), "");
    }

    #[test]
    fn lines_of_two_names_never_run_together() {
        let named = PLAIN.with_name(Some("anna"));
        assert_eq!(format(named, &["a\r\nb"]), "anna | a\r\nanna | b\n");
    }

    #[test]
    fn output_without_a_prefix_is_unchanged() {
        assert_eq!(format(PLAIN, &["a\r", "\0b"]), "a\r\0b");
    }

    #[test]
    fn tail_has_the_last_lines() {
        let tail = |count| {
            format(
                PLAIN.with_name(Some("t")).with_tail(Some(count)),
                &["1\n2", "2\n3"],
            )
        };
        assert_eq!(tail(0), "");
        assert_eq!(tail(2), "t | 22\nt | 3\n");
        assert_eq!(tail(9), "t | 1\nt | 22\nt | 3\n");
    }

    #[test]
    fn tail_of_an_endless_line_is_bounded() {
        let chunk = "x".repeat(TAIL_LINE_BYTES_MAX / 4);
        let last = format(PLAIN.with_tail(Some(1)), &[chunk.as_str(); 41]);
        assert_eq!(last.len(), chunk.len() + 1);
    }

    impl OutputSink for Vec<u8> {
        fn write(&mut self, _: OutputStream, bytes: &[u8]) -> io::Result<()> {
            self.extend_from_slice(bytes);
            Ok(())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }

        fn end_line(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn format(mut formatter: LineFormatter, chunks: &[&str]) -> String {
        let mut sink = Vec::new();
        for chunk in chunks {
            formatter.write(&mut sink, chunk.as_bytes()).unwrap();
        }
        formatter.finish(&mut sink).unwrap();
        String::from_utf8(sink).unwrap()
    }
}
