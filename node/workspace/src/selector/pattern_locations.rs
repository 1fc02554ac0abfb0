//! Finds the real locations that patterns mean, since files are judged by those. Users write patterns like
//! paths: through links, and with `~`, `..` or backslashes.
//!
//! Invariants:
//! - A pattern also applies where it has led before, since a task may have taken away one of its links.
//! - A negation leads only where an exclusion before it does, so no new link can lift one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use std::path::Path;

use ignore::gitignore::GitignoreBuilder;
use swarm_protocol::workspace::WorkspacePath;

use super::directory_records::DirectoryRecords;
use super::git_config::expand_tilde;
use super::ignore_rules::normalize;
use super::pattern_prefixes::expand_braces;
use super::{git_syntax, local_path, real_path, to_workspace_path};

/// The subdirectory of the state directory that has the former locations.
pub const PATTERN_LOCATIONS_DIRECTORY: &str = "pattern-locations";

/// The starts of patterns, each with a real location to which it leads.
type ResolvedPrefixes = BTreeSet<(String, WorkspacePath)>;

pub(super) struct PatternLocator {
    working_directory: WorkspacePath,
    /// Each line of a record has a prefix, a NUL and its location. That is relative if it is below the anchor,
    /// which may be renamed.
    records: DirectoryRecords,
    /// What has been resolved for each anchor.
    unrecorded: BTreeMap<WorkspacePath, ResolvedPrefixes>,
}

impl PatternLocator {
    pub(super) fn new(working_directory: &WorkspacePath) -> Self {
        Self {
            working_directory: working_directory.clone(),
            records: DirectoryRecords::new(PATTERN_LOCATIONS_DIRECTORY),
            unrecorded: BTreeMap::new(),
        }
    }

    /// Absolute patterns for those `lines` that mean other paths than git would match, in the same order.
    pub(super) fn locate(&mut self, lines: &[String], anchor: &WorkspacePath) -> Vec<String> {
        if lines.is_empty() {
            return Vec::new();
        }
        let mut prefixes = self.read_records(anchor);
        let mut located = Vec::new();
        for line in lines.iter().filter(|it| !it.starts_with('#')) {
            let negated = line.strip_prefix('!');
            let pattern = negated.unwrap_or(line);
            if negated.is_some()
                && !located.is_empty()
                && !pattern.trim_end_matches('/').contains('/')
            {
                located.push(line.clone());
            }
            for reading in readings(pattern) {
                if negated.is_none() {
                    let resolved = resolve_prefixes(&reading, pattern.contains('\\'), anchor);
                    prefixes.extend(resolved.iter().cloned());
                    self.unrecorded
                        .entry(anchor.clone())
                        .or_default()
                        .extend(resolved);
                }
                let sign = negated.map_or("", |_| "!");
                let locations = prefixes
                    .iter()
                    .filter_map(|it| self.substitute(&reading, it, anchor));
                located.extend(locations.map(|it| format!("{sign}{it}")));
            }
        }
        located
    }

    /// Records the locations that have been found so far.
    pub(super) fn record(&mut self, state_directory: &Path) -> io::Result<()> {
        while let Some((anchor, prefixes)) = self.unrecorded.pop_first() {
            let to_line = |(prefix, location): &(String, WorkspacePath)| {
                let location = local_path(location);
                let stored = location
                    .strip_prefix(local_path(&anchor))
                    .unwrap_or(location);
                format!("{prefix}\0{}\n", stored.display())
            };
            let record = String::from_iter(prefixes.iter().map(to_line));
            self.records
                .add(state_directory, &anchor, record.as_bytes())?;
        }
        Ok(())
    }

    fn read_records(&mut self, anchor: &WorkspacePath) -> ResolvedPrefixes {
        let records = self.records.versions_in(anchor).concat();
        let parse = |line: &str| {
            let (prefix, stored) = line.split_once('\0')?;
            let location = local_path(anchor).join(stored).components().collect();
            Some((prefix.to_owned(), to_workspace_path(location)?))
        };
        String::from_utf8_lossy(&records)
            .lines()
            .filter_map(parse)
            .collect()
    }

    /// The pattern that has the `location` in place of its `prefix`, if it starts with that.
    fn substitute(
        &self,
        pattern: &str,
        (prefix, location): &(String, WorkspacePath),
        anchor: &WorkspacePath,
    ) -> Option<String> {
        let rest = pattern.strip_prefix(prefix)?;
        let is_applicable = match rest {
            // The target of a link that leaves the anchor is sent only if the user names it.
            "" | "/" => {
                location.starts_with(anchor) && !self.working_directory.starts_with(location)
            }
            rest => rest.starts_with('/'),
        };
        let directory = is_applicable.then(|| local_path(location).to_string_lossy())?;
        // A name in another encoding cannot be spelled.
        let escaped = git_syntax::escape(directory.trim_end_matches('/'));
        let located = escaped.replace(char::REPLACEMENT_CHARACTER, "?*") + rest;
        // For a project below `/data`, the pattern `/data/**` means its own directory of that name.
        let matches_project = || {
            let mut builder = GitignoreBuilder::new("/");
            let matcher = builder.add_line(None, &located).and_then(|it| it.build());
            matcher.is_ok_and(|it| {
                !it.matched(local_path(&self.working_directory), true)
                    .is_none()
            })
        };
        (!pattern.starts_with('/') || !matches_project()).then_some(located)
    }
}

/// Where the part of each pattern before its first wildcard leads, if that exists and git would not match it.
pub(super) fn roots_of(lines: &[String], anchor: &WorkspacePath) -> BTreeSet<WorkspacePath> {
    let mut roots = BTreeSet::new();
    for pattern in lines.iter().filter(|it| !it.starts_with(['#', '!'])) {
        for reading in readings(pattern) {
            let names = reading.trim_end_matches('/').split('/');
            let literal = Vec::from_iter(names.take_while(|it| !it.contains(['*', '?', '['])));
            let literal = literal.join("/");
            let resolved = resolve_prefixes(&literal, pattern.contains('\\'), anchor);
            let whole = resolved.into_iter().find(|(prefix, _)| *prefix == literal);
            roots.extend(whole.map(|(_, location)| location));
        }
    }
    roots
}

/// The paths that a pattern may be meant as. Only an absolute one starts with a slash.
fn readings(pattern: &str) -> Vec<String> {
    let mut spellings = expand_braces(&normalize(pattern.trim_end()));
    spellings.extend(pattern.contains('\\').then(|| pattern.replace('\\', "/")));
    let mut readings = Vec::new();
    for spelling in spellings {
        readings.push(
            spelling
                .trim_start_matches('/')
                .trim_start_matches("**/")
                .to_owned(),
        );
        readings.extend(pattern.starts_with('/').then_some(spelling));
    }
    readings
}

/// Where each part of a path that exists leads, unless git would match the same.
fn resolve_prefixes(path: &str, had_backslashes: bool, anchor: &WorkspacePath) -> ResolvedPrefixes {
    let path = path.trim_end_matches('/');
    let is_rewritten = path.starts_with('/') || (had_backslashes && !path.contains('\\'));
    let resolve = |prefix: &str| {
        let spelled = local_path(anchor).join(prefix.replace('\\', ""));
        let variable = ["$HOME", "${HOME}"]
            .iter()
            .find_map(|it| prefix.strip_prefix(it));
        let with_tilde = variable.map_or_else(|| prefix.to_owned(), |rest| format!("~{rest}"));
        let expanded = local_path(anchor).join(expand_tilde(&format!("{with_tilde}/")));
        let location = real_path(&expanded).or_else(|| real_path(&spelled))?;
        let is_respelled = is_rewritten || local_path(&location) != spelled;
        Some(is_respelled.then(|| (prefix.to_owned(), location)))
    };
    // The rest may not exist yet, or have wildcards, even if a directory has such a name too. In `/build`, the
    // slash stands for the anchor.
    let directories = path.match_indices('/').map(|(end, _)| &path[..end]);
    let prefixes = directories.filter(|it| !it.is_empty()).chain([path]);
    prefixes.map_while(resolve).flatten().collect()
}
