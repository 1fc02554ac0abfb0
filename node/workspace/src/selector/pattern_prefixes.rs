//! Finds the directories through which ignore patterns lead.
//!
//! Files are judged by their real location. So a pattern stops applying to what the user saves in such a
//! directory once that is a symbolic link to another place.

use std::collections::HashMap;
use std::path::Path;

use ignore::gitignore::{Gitignore, GitignoreBuilder};
use swarm_protocol::workspace::WorkspacePath;

use super::directory_records::DirectoryRecords;
use super::ignore_rules::{IGNORE_FILE_NAME, PatternSense};
use super::{FORMER_PATTERNS_DIRECTORY, local_path};

/// Reads each file of patterns once.
pub(super) struct PatternPrefixes {
    /// A matcher for each prefix, by the directory and name of its file.
    matchers: HashMap<(WorkspacePath, &'static str), Vec<(PatternSense, Gitignore)>>,
    former_patterns: DirectoryRecords,
}

impl PatternPrefixes {
    pub(super) fn new() -> Self {
        Self {
            matchers: HashMap::new(),
            former_patterns: DirectoryRecords::new(FORMER_PATTERNS_DIRECTORY),
        }
    }

    /// Whether a file with this name has a pattern that leads through `link`, but not through `target`,
    /// or a negation that does the opposite. Git's patterns still count after a task has removed them.
    pub(super) fn is_evaded(
        &mut self,
        file_name: &'static str,
        link: &WorkspacePath,
        target: &WorkspacePath,
    ) -> bool {
        link.ancestors().skip(1).any(|directory| {
            let read_all_versions = || {
                let mut versions = Vec::from_iter(read_patterns(&directory, file_name));
                if file_name != IGNORE_FILE_NAME {
                    versions.extend(self.former_patterns.versions_in(&directory));
                }
                let compile = |it: &Vec<u8>| compile_prefixes(local_path(&directory), it);
                versions.iter().flat_map(compile).collect()
            };
            let matches = |prefix: &Gitignore, path: &WorkspacePath| {
                path.starts_with(&directory) && prefix.matched(local_path(path), true).is_ignore()
            };
            self.matchers
                .entry((directory.clone(), file_name))
                .or_insert_with(read_all_versions)
                .iter()
                .any(|(sense, prefix)| match sense {
                    PatternSense::Exclusion => matches(prefix, link) && !matches(prefix, target),
                    PatternSense::Negation => matches(prefix, target) && !matches(prefix, link),
                })
        })
    }
}

/// The patterns `/a` and `/a/b` for `a/b/c`.
pub(super) fn directory_prefixes(line: &str) -> Vec<String> {
    if line.starts_with(['#', '!']) {
        return Vec::new();
    }
    let mut prefixes = Vec::new();
    for pattern in expand_braces(line) {
        let pattern = pattern.trim_end().trim_matches('/');
        let slashes = pattern.match_indices('/');
        prefixes.extend(slashes.map(|(end, _)| format!("/{}", &pattern[..end])));
    }
    prefixes
}

/// An unreadable file has none, since it withholds everything by itself.
fn read_patterns(directory: &WorkspacePath, file_name: &str) -> Option<Vec<u8>> {
    let file = Some(local_path(directory).join(file_name)).filter(|it| it.is_file())?;
    std::fs::read(file).ok()
}

fn compile_prefixes(directory: &Path, content: &[u8]) -> Vec<(PatternSense, Gitignore)> {
    let text = String::from_utf8_lossy(content);
    let compile = |(prefix, ignores_case): (String, bool)| {
        GitignoreBuilder::new(directory)
            .case_insensitive(ignores_case)?
            .add_line(None, &prefix)?
            .build()
    };
    let mut matchers = Vec::new();
    // The last line stands for the patterns without a slash, which apply in every directory.
    for line in text.trim_start_matches('\u{feff}').lines().chain(["**/*"]) {
        let (sense, pattern) = match line.strip_prefix('!') {
            Some(pattern) => (PatternSense::Negation, pattern),
            None => (PatternSense::Exclusion, line),
        };
        let compiled = directory_prefixes(pattern)
            .into_iter()
            .flat_map(|it| [(it.clone(), false), (it, true)])
            .flat_map(compile);
        matchers.extend(compiled.map(|it| (sense, it)));
    }
    matchers
}

/// A pattern, and what it becomes with each alternative of its first braces that contain a slash.
pub(super) fn expand_braces(line: &str) -> Vec<String> {
    let group = line.match_indices('{').find_map(|(start, _)| {
        let (alternatives, suffix) = line[start + 1..].split_once('}')?;
        alternatives
            .contains('/')
            .then_some((&line[..start], alternatives, suffix))
    });
    let expanded = group
        .into_iter()
        .flat_map(|(prefix, alternatives, suffix)| {
            alternatives
                .split(',')
                .map(move |it| format!("{prefix}{it}{suffix}"))
        });
    expanded.chain([line.to_owned()]).collect()
}
