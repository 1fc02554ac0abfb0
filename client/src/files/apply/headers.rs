//! Notices tasks that each start a table, because each has found their common file empty.
//!
//! A test such as `file.tell() == 0` takes no path, so the access log does not show it.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _};

use rustix::fs::OFlags;
use swarm_protocol::workspace::{FileChangeKind, WorkspacePath};

use super::steps::TaskPlan;
use super::validate::ValidatedResult;
use crate::files::tree::FileTree;

/// How much of a longer first line is compared.
const HEADER_BYTES_MAX: u64 = 64 << 10;
const COLUMN_SEPARATORS: &[u8] = b",;\t";
const BYTE_ORDER_MARKS: [&[u8]; 2] = [b"\xef\xbb\xbf", b"\xff\xfe"];

/// A file that the task has found empty, and to which its plan adds a second header.
pub(super) fn find_repeated_header<'a>(
    tree: &mut FileTree,
    result: &ValidatedResult<'_>,
    plan: &'a TaskPlan,
) -> Option<&'a WorkspacePath> {
    let written = result
        .accepted()
        .filter(|it| matches!(it.change.kind, FileChangeKind::Write { .. }));
    let found_empty = BTreeSet::from_iter(written.map(|it| &it.target));
    let mut appends = plan
        .appends
        .iter()
        .filter(|it| found_empty.contains(&it.path));
    let step = appends.find(|it| repeats_header(tree, &it.path, &it.staged))?;
    Some(&step.path)
}

/// Whether appending `staged` to `path` would add the file's first row again, followed by others.
fn repeats_header(tree: &mut FileTree, path: &WorkspacePath, staged: &WorkspacePath) -> bool {
    let is_table = [b".csv", b".tsv"]
        .iter()
        .any(|it| path.as_bytes().ends_with(*it));
    let mut header_of = |path| {
        let mut reader = BufReader::new(tree.open(path, OFlags::RDONLY).ok()?);
        let mut read_line = || {
            let mut line = Vec::new();
            let read = reader
                .by_ref()
                .take(HEADER_BYTES_MAX)
                .read_until(b'\n', &mut line);
            read.ok().map(|_| line)
        };
        let (line, row) = (read_line()?, read_line()?);
        // Text encoders write it only at the start of a file.
        if let Some(mark) = BYTE_ORDER_MARKS.iter().find(|it| line.starts_with(it)) {
            return Some(mark.to_vec());
        }
        let has_columns = is_table
            || line.iter().any(|it| COLUMN_SEPARATORS.contains(it))
            || (count_words(&line) > 1 && count_words(&line) == count_words(&row));
        (has_columns && !row.is_empty()).then_some(line)
    };
    header_of(staged).is_some_and(|it| header_of(path) == Some(it))
}

fn count_words(line: &[u8]) -> usize {
    let words = line.split(u8::is_ascii_whitespace);
    words.filter(|it| !it.is_empty()).count()
}
