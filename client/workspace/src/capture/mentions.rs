//! Guesses which files of the project a command's scripts will read, so that tasks start with them.
//!
//! Invariant: a mention names nothing. It sends git-ignored files, but none that is hidden or withheld.

use std::collections::BTreeSet;

use swarm_protocol::workspace::WorkspacePath;

use super::CaptureError;
use super::file_system::{DirectoryKind, local_path, names_with_prefix, read_quietly};
use super::named::directory_part;
use super::plan::WorkspacePlanner;
use crate::selector::is_hidden;

/// How many of a job's scripts are searched.
const SEARCHED_SCRIPTS_MAX: usize = 256;
const QUOTES: &[u8] = b"'\"";
/// What starts the computed part of a path in shells, Makefiles and format strings.
const COMPUTED_STARTS: &[u8] = b"$*?[{%";

impl WorkspacePlanner<'_> {
    /// The files and directories that the scripts spell, from the working directory or from their own.
    pub(super) fn paths_mentioned_by_scripts(
        &mut self,
    ) -> Result<BTreeSet<WorkspacePath>, CaptureError> {
        let mut found = BTreeSet::new();
        for script in self
            .checked_scripts
            .clone()
            .iter()
            .take(SEARCHED_SCRIPTS_MAX)
        {
            let text = read_quietly(local_path(script)).unwrap_or_default();
            if text.contains(&0) {
                continue;
            }
            let bases = [self.working_directory.clone()]
                .into_iter()
                .chain(script.parent());
            let mentions = mentions_in(&text);
            for base in BTreeSet::from_iter(bases) {
                for mention in &mentions {
                    found.extend(self.with_companions(&base, mention));
                }
            }
        }
        let mut accepted = BTreeSet::new();
        for path in found {
            if self.may_send_early(&path)? {
                accepted.insert(path);
            }
        }
        Ok(accepted)
    }

    /// Where a mention leads, and files such as `genome.fa.bwt` for `genome.fa`.
    fn with_companions(&mut self, base: &WorkspacePath, mention: &[u8]) -> Vec<WorkspacePath> {
        let resolved = self.file_system.resolve(base, mention);
        let Some(resolved) = resolved.filter(|it| it.file.is_some()) else {
            return Vec::new();
        };
        let mut paths = Vec::new();
        if resolved.is_file()
            && self.selector.is_in_project(&resolved.path)
            && let Some((directory, name)) = resolved.path.parent().zip(resolved.path.file_name())
        {
            let names = self.file_system.names(&directory).unwrap_or_default();
            let companions = names_with_prefix(&names, &[name, b"."].concat());
            paths.extend(companions.iter().flat_map(|it| directory.join(it)));
        }
        paths.push(resolved.path);
        paths
    }

    fn may_send_early(&mut self, path: &WorkspacePath) -> Result<bool, CaptureError> {
        let is_directory = local_path(path).is_dir();
        let is_plain = |it: WorkspacePath| {
            !is_hidden(&it) && self.file_system.directory_kind(&it) == DirectoryKind::Ordinary
        };
        let mut inside = path
            .ancestors()
            .take_while(|it| !self.working_directory.starts_with(it));
        Ok(inside.all(is_plain)
            && self.selector.is_in_project(path)
            && !self.working_directory.starts_with(path)
            && self.offered_share_of(path).is_none()
            && self
                .selector
                .withholds_needed(path, is_directory)?
                .is_none())
    }
}

/// The fixed parts of what looks like a path: a string literal, or a word with a `/` or a `.`.
fn mentions_in(text: &[u8]) -> BTreeSet<&[u8]> {
    let is_in_path =
        |byte: &u8| byte.is_ascii_alphanumeric() || !byte.is_ascii() || b"+-./_".contains(byte);
    let mut mentions = BTreeSet::new();
    for line in text.split(|byte| *byte == b'\n') {
        if line.trim_ascii_start().starts_with(b"#") {
            continue;
        }
        let mut start = 0;
        for word in line.split(|byte| !is_in_path(byte)) {
            let (before, after) = (&line[..start], &line[start + word.len()..]);
            start += word.len() + 1;
            mentions
                .extend(fixed_part(before, word, after).filter(|it| !matches!(*it, b"" | b"/")));
        }
    }
    mentions
}

fn fixed_part<'a>(before: &[u8], word: &'a [u8], after: &[u8]) -> Option<&'a [u8]> {
    let is_among = |byte: Option<&u8>, bytes: &[u8]| byte.is_some_and(|it| bytes.contains(it));
    let mut preceding = before.iter().rev();
    if preceding.find(|it| **it != b' ' && !QUOTES.contains(it)) == Some(&b'>') {
        return None;
    }
    // In `$ROOT/data` and `"$(dirname "$0")"/data`, the computed start is usually the script's directory.
    let is_continued = before.ends_with(b"$")
        || is_among(before.last(), b")}")
        || (is_among(before.last(), QUOTES) && word.starts_with(b"/") && before.contains(&b'$'));
    let path = match is_continued {
        true => &word[word.iter().position(|byte| *byte == b'/')? + 1..],
        false => word,
    };
    if is_among(after.first(), COMPUTED_STARTS) {
        return Some(directory_part(path));
    }
    let is_literal = is_among(before.last(), QUOTES) && is_among(after.first(), QUOTES);
    (is_literal || word.iter().any(|byte| b"./".contains(byte))).then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mentions_are_the_fixed_parts_of_paths() {
        for (script, expected) in [
            ("cat data/$1.txt", &["data/"][..]),
            (
                "bwa mem \"$ROOT/ref/genome.fa\" reads/s_${1}",
                &["reads/", "ref/genome.fa"],
            ),
            (
                ". \"$(dirname \"$0\")\"/lib/common.sh",
                &[".", "lib/common.sh"],
            ),
            ("data = Path('inputs') / name", &["inputs"]),
            ("open(f\"raw/{name}\")", &["raw/"]),
            ("# see notes.txt\nsort > \"results/$1\"", &[]),
        ] {
            let found = mentions_in(script.as_bytes());
            let expected = BTreeSet::from_iter(expected.iter().map(|it| it.as_bytes()));
            assert_eq!(found, expected, "{script}");
        }
    }
}
