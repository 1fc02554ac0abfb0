//! Finds the real locations that patterns mean, since files are judged by those. Users write patterns like
//! paths: through links, and with `~`, `..` or backslashes.
//!
//! Invariant: while a pattern stays, it also applies where it led before a delivery, a download or an undo
//! took away one of its links.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use ignore::gitignore::GitignoreBuilder;
use swarm_protocol::workspace::WorkspacePath;

use super::directory_records::DirectoryRecords;
use super::git_config::expand_tilde;
use super::ignore_rules::normalize;
use super::pattern_prefixes::expand_braces;
use super::{git_syntax, local_path, real_path};

/// The subdirectory of the state directory that has the former locations.
pub const PATTERN_LOCATIONS_DIRECTORY: &str = "pattern-locations";

pub(super) struct PatternLocator {
    working_directory: WorkspacePath,
    records: DirectoryRecords,
    /// The next record for each anchor. Each line has a pattern, a NUL and one of its locations.
    unrecorded: BTreeMap<WorkspacePath, String>,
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
        let records = self.records.versions_in(anchor).concat();
        let records = String::from_utf8_lossy(&records);
        let former = Vec::from_iter(records.lines().filter_map(|it| it.split_once('\0')));
        let mut located = Vec::new();
        for line in lines.iter().filter(|it| !it.starts_with('#')) {
            let (sign, pattern) = line.split_at(usize::from(line.starts_with('!')));
            let mut locations = self.respelled_locations(pattern, anchor);
            for location in &locations {
                let record = self.unrecorded.entry(anchor.clone()).or_default();
                *record += &format!("{pattern}\0{location}\n");
            }
            let recorded = former.iter().filter(|(it, _)| *it == pattern);
            locations.extend(recorded.map(|(_, location)| (*location).to_owned()));
            locations.extend(as_absolute_pattern(
                pattern,
                anchor,
                &self.working_directory,
            ));
            located.extend(locations.iter().map(|it| format!("{sign}{it}")));
        }
        located
    }

    /// Records the locations that have been found so far.
    pub(super) fn record(&mut self, state_directory: &Path) -> io::Result<()> {
        while let Some((anchor, record)) = self.unrecorded.pop_first() {
            self.records
                .add(state_directory, &anchor, record.as_bytes())?;
        }
        Ok(())
    }

    /// Where a pattern leads from `anchor`, if that is not how it is spelled.
    fn respelled_locations(&self, pattern: &str, anchor: &WorkspacePath) -> Vec<String> {
        let mut spellings = expand_braces(&normalize(pattern.trim_end()));
        spellings.extend(pattern.contains('\\').then(|| pattern.replace('\\', "/")));
        let mut locations = Vec::new();
        for spelling in &spellings {
            let relative = spelling.trim_matches('/');
            let is_respelled = |path: &str, real: &WorkspacePath| {
                local_path(real) != local_path(anchor).join(path)
                    || (pattern.contains('\\') && !spelling.contains('\\'))
            };
            let resolve = |path: &str| real_path(&local_path(anchor).join(path));
            // The rest may have wildcards, or not exist yet.
            let existing = relative.rmatch_indices('/').find_map(|(end, _)| {
                let (directory, rest) = relative.split_at(end);
                Some((directory, resolve(directory)?, rest))
            });
            if let Some((directory, real, rest)) = existing
                && is_respelled(directory, &real)
            {
                locations.extend(to_pattern(&real).map(|it| it + rest));
            }
            // The target of a link that leaves the anchor is sent only if the user names it.
            let whole = resolve(relative).filter(|it| {
                is_respelled(relative, it)
                    && it.starts_with(anchor)
                    && !self.working_directory.starts_with(it)
            });
            locations.extend(whole.as_ref().and_then(to_pattern));
        }
        locations
    }
}

fn to_pattern(path: &WorkspacePath) -> Option<String> {
    let text = local_path(path).to_str()?;
    Some(git_syntax::escape(text.trim_end_matches('/')))
}

/// The pattern for the real location of an absolute path, or of one that starts with `..` or `~`.
fn as_absolute_pattern(
    pattern: &str,
    anchor: &WorkspacePath,
    working_directory: &WorkspacePath,
) -> Option<String> {
    let leaving = pattern
        .strip_prefix("./")
        .filter(|it| it.starts_with("../"));
    let pattern = leaving.unwrap_or(pattern);
    let path = match pattern.split_once('/')? {
        ("" | "..", _) => local_path(anchor).join(pattern),
        ("$HOME" | "${HOME}", relative) => std::env::home_dir()?.join(relative),
        _ => Some(expand_tilde(pattern)).filter(|it| it.is_absolute())?,
    };
    // The rest may have wildcards, or not exist yet.
    let (directory, location) = path
        .ancestors()
        .skip(1)
        .find_map(|it| Some((it, it.canonicalize().ok()?)))?;
    // In `/build`, the slash most likely stands for the working directory.
    if directory == Path::new("/") && pattern.starts_with('/') {
        return None;
    }
    let rest = path.strip_prefix(directory).ok()?.to_str()?;
    let location = git_syntax::escape(location.to_str()?.trim_end_matches('/'));
    let absolute = format!("{location}/{rest}");
    // For a project below `/data`, the pattern `/data/**` means its own directory of that name.
    let mut builder = GitignoreBuilder::new("/");
    let matcher = builder.add_line(None, &absolute).ok()?.build().ok()?;
    let matches_project = !matcher
        .matched(local_path(working_directory), true)
        .is_none();
    (!matches_project || !pattern.starts_with('/')).then_some(absolute)
}
