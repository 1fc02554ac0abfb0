//! Notices tasks that each start a table, because each has found their common file empty.
//!
//! A test such as `file.tell() == 0` takes no path, so the access log does not show it.

use std::io::{BufRead as _, BufReader, Read as _};

use rustix::fs::OFlags;

use super::ChangeApplier;
use super::commit::AppendStep;

/// How much of a longer first line is compared.
const HEADER_BYTES_MAX: u64 = 64 << 10;
const COLUMN_SEPARATORS: &[u8] = b",;\t";
const BYTE_ORDER_MARKS: [&[u8]; 2] = [b"\xef\xbb\xbf", b"\xff\xfe"];

impl ChangeApplier {
    /// Warns once per delivery if a step appends the first row of its file again, followed by others.
    pub(super) fn warn_about_repeated_header(&mut self, step: &AppendStep) {
        let is_table = [b".csv", b".tsv"]
            .iter()
            .any(|it| step.path.as_bytes().ends_with(*it));
        let mut header_of = |path| {
            let mut reader = BufReader::new(self.tree.open(path, OFlags::RDONLY).ok()?);
            let mut line = Vec::new();
            reader
                .by_ref()
                .take(HEADER_BYTES_MAX)
                .read_until(b'\n', &mut line)
                .ok()?;
            // Python's encoders write it only at the start of a file.
            if let Some(mark) = BYTE_ORDER_MARKS.iter().find(|it| line.starts_with(it)) {
                return Some(mark.to_vec());
            }
            let mut row = Vec::new();
            reader
                .take(HEADER_BYTES_MAX)
                .read_until(b'\n', &mut row)
                .ok()?;
            let has_columns = is_table
                || line.iter().any(|it| COLUMN_SEPARATORS.contains(it))
                || (count_words(&line) > 1 && count_words(&line) == count_words(&row));
            (has_columns && !row.is_empty()).then_some(line)
        };
        if !self.has_reported_header
            && header_of(&step.staged).is_some_and(|it| header_of(&step.path) == Some(it))
        {
            self.has_reported_header = true;
            self.warnings.push(format!(
                "several tasks found `{}` empty and began it with the same line or byte order mark; if that is a header, write it before the job",
                self.layout.display(&step.path)
            ));
        }
    }
}

fn count_words(line: &[u8]) -> usize {
    let words = line.split(u8::is_ascii_whitespace);
    words.filter(|it| !it.is_empty()).count()
}
