//! The patterns of `.swarmignore` and `--exclude`.
//!
//! Invariants:
//! - A line matches what git would match, and also where it leads if it is read as a path.
//! - Unlike in git, a negation applies only within its file. So no new file can lift an exclusion.

use std::collections::HashMap;
use std::path::Path;

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};
use swarm_protocol::workspace::WorkspacePath;

use super::{IGNORE_FILE_NAME, is_temporary_directory, local_path, real_path};

/// The default file system of macOS ignores case, and so does git there.
pub(super) const IGNORES_CASE: bool = cfg!(target_os = "macos");
const WILDCARDS: [char; 2] = ['*', '?'];

/// A pattern that cannot be parsed, or an ignore file that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot use the patterns of {origin}")]
pub struct IgnorePatternError {
    /// The option or the file that has the pattern.
    origin: String,
    source: Box<dyn std::error::Error + Send + Sync>,
}

pub(super) struct IgnoreRules {
    working_directory: WorkspacePath,
    home: Option<WorkspacePath>,
    excludes: PatternList,
    /// The ignore file of each directory that has been examined.
    files: HashMap<WorkspacePath, Option<PatternList>>,
}

/// The patterns of one ignore file, or of the `exclude` option.
struct PatternList {
    anchor: WorkspacePath,
    as_in_git: Gitignore,
    /// Where the lines lead as paths, anchored at the root.
    as_paths: Gitignore,
    /// The existing paths that negations name without a wildcard.
    negated_paths: Vec<WorkspacePath>,
}

impl IgnoreRules {
    /// Anchors the `excludes` at the working directory.
    pub(super) fn new(
        working_directory: &WorkspacePath,
        home: Option<&WorkspacePath>,
        excludes: &[String],
    ) -> Result<Self, IgnorePatternError> {
        // An option has no comments, but may name an editor's `#backup#`.
        let lines = excludes.iter().map(|it| match it.strip_prefix('#') {
            Some(rest) => format!("[#]{rest}"),
            None => it.clone(),
        });
        let excludes = PatternList::new(working_directory, home, lines);
        Ok(Self {
            excludes: excludes.map_err(|source| IgnorePatternError {
                origin: "the `exclude` option".to_owned(),
                source: source.into(),
            })?,
            working_directory: working_directory.clone(),
            home: home.cloned(),
            files: HashMap::new(),
        })
    }

    /// Whether a pattern matches the path itself, unless it is the one that matches the directory which
    /// the user has `named`. Callers track excluded ancestors.
    pub(super) fn is_excluded(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
        named: Option<&WorkspacePath>,
    ) -> Result<bool, IgnorePatternError> {
        if self.excludes.excludes(path, is_directory, named) {
            return Ok(true);
        }
        // The files around the working directory may have paths that lead anywhere.
        let working_directory = self.working_directory.clone();
        let around_job = working_directory
            .ancestors()
            .take_while(|it| !path.starts_with(it));
        for directory in path.ancestors().skip(1).chain(around_job) {
            let patterns = self.patterns_in(directory)?;
            if patterns.is_some_and(|it| it.excludes(path, is_directory, named)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The paths that the ignore files around the working directory name after `!`.
    pub(super) fn negated_paths(&mut self) -> Result<Vec<WorkspacePath>, IgnorePatternError> {
        let mut paths = Vec::new();
        for directory in self.working_directory.clone().ancestors() {
            if let Some(patterns) = self.patterns_in(directory)? {
                paths.extend(patterns.negated_paths.iter().cloned());
            }
        }
        Ok(paths)
    }

    /// The ignore files that have been looked for, whether or not they exist.
    pub(super) fn examined_files(&self) -> impl Iterator<Item = WorkspacePath> {
        let directories = self.files.keys();
        directories.filter_map(|it| it.join(IGNORE_FILE_NAME.as_bytes()).ok())
    }

    fn patterns_in(
        &mut self,
        directory: WorkspacePath,
    ) -> Result<Option<&PatternList>, IgnorePatternError> {
        if !self.files.contains_key(&directory) {
            let patterns = PatternList::read(&directory, self.home.as_ref())?;
            self.files.insert(directory.clone(), patterns);
        }
        Ok(self.files[&directory].as_ref())
    }
}

impl PatternList {
    /// Reads the ignore file of a directory, if it has one.
    fn read(
        directory: &WorkspacePath,
        home: Option<&WorkspacePath>,
    ) -> Result<Option<Self>, IgnorePatternError> {
        let path = local_path(directory).join(IGNORE_FILE_NAME);
        let failed = |source| IgnorePatternError {
            origin: format!("`{}`", path.display()),
            source,
        };
        match (path.is_file(), path.is_symlink()) {
            (true, _) => {}
            // It was meant to exclude something.
            (false, true) => return Err(failed("it does not lead to a regular file".into())),
            (false, false) => return Ok(None),
        }
        let text = std::fs::read_to_string(&path).map_err(|error| failed(error.into()))?;
        let lines = text.trim_start_matches('\u{feff}').lines();
        let patterns = Self::new(directory, home, lines.map(str::to_owned));
        patterns.map(Some).map_err(|error| failed(error.into()))
    }

    fn new(
        anchor: &WorkspacePath,
        home: Option<&WorkspacePath>,
        lines: impl Iterator<Item = String>,
    ) -> Result<Self, ignore::Error> {
        let mut as_in_git = GitignoreBuilder::new(local_path(anchor));
        let mut as_paths = GitignoreBuilder::new("/");
        as_in_git.case_insensitive(IGNORES_CASE)?;
        as_paths.case_insensitive(IGNORES_CASE)?;
        let mut negated_paths = Vec::new();
        for line in lines.filter(|it| !it.starts_with('#') && !it.trim().is_empty()) {
            let (sign, pattern) = line.trim_end().split_at(usize::from(line.starts_with('!')));
            let mut locations = locate(pattern, &WILDCARDS, anchor, home);
            // Brackets may belong to a name, or list characters.
            if pattern.contains('[') {
                locations.extend(locate(pattern, &['*', '?', '['], anchor, home));
            }
            for location in &locations {
                as_paths.add_line(None, &format!("{sign}{location}"))?;
            }
            // A backslash at the end is only valid in a path.
            if !pattern.ends_with('\\') || locations.is_empty() {
                as_in_git.add_line(None, &line)?;
            }
            if sign.is_empty() {
                continue;
            }
            if !pattern.trim_end_matches('/').contains('/') {
                as_paths.add_line(None, &line)?;
            }
            negated_paths.extend(real_path(
                &local_path(anchor).join(pattern.trim_start_matches('/')),
            ));
        }
        Ok(Self {
            anchor: anchor.clone(),
            as_in_git: as_in_git.build()?,
            as_paths: as_paths.build()?,
            negated_paths,
        })
    }

    fn excludes(
        &self,
        path: &WorkspacePath,
        is_directory: bool,
        named: Option<&WorkspacePath>,
    ) -> bool {
        let named = named.filter(|it| !self.anchor.starts_with(it));
        let is_match = |patterns: &Gitignore| {
            let Match::Ignore(pattern) = patterns.matched(local_path(path), is_directory) else {
                return false;
            };
            let of_named = named.map(|it| patterns.matched(local_path(it), true));
            !matches!(of_named, Some(Match::Ignore(it)) if std::ptr::eq(it, pattern))
        };
        (path.starts_with(&self.anchor) && is_match(&self.as_in_git)) || is_match(&self.as_paths)
    }
}

/// The absolute patterns for a line that is written like a path, with `~`, `..`, backslashes or links.
fn locate(
    pattern: &str,
    wildcards: &[char],
    anchor: &WorkspacePath,
    home: Option<&WorkspacePath>,
) -> Vec<String> {
    let path = pattern.replace('\\', "/");
    let wildcard = path.find(wildcards);
    let literal = &path[..wildcard.unwrap_or(path.trim_end_matches('/').len())];
    let (directory, rest) = path.split_at(literal.rfind('/').map_or(0, |slash| slash + 1));
    if rest.is_empty() {
        return Vec::new();
    }
    let mut readings = vec![local_path(anchor).join(directory.trim_start_matches('/'))];
    let in_home = ["~/", "$HOME/"]
        .iter()
        .find_map(|it| directory.strip_prefix(it));
    readings.extend(
        home.zip(in_home)
            .map(|(home, rest)| local_path(home).join(rest)),
    );
    // `/tmp/*`, and `/data/**` in a project below `/data`, mean the project's own directories.
    let is_ambiguous = |top: WorkspacePath| {
        top.components().count() < 2
            && (top.is_root() || wildcard.is_some())
            && (anchor.starts_with(&top) || is_temporary_directory(&top))
    };
    if directory.starts_with('/') && !real_path(Path::new(directory)).is_none_or(is_ambiguous) {
        readings.push(directory.into());
    }
    let rest = wildcard.map_or_else(|| escape(rest), |_| rest.to_owned());
    let locations = readings.iter().filter_map(|it| real_path(it));
    let to_pattern = |it: WorkspacePath| {
        let directory = local_path(&it).to_string_lossy();
        format!("{}/{rest}", escape(directory.trim_end_matches('/')))
    };
    locations.map(to_pattern).collect()
}

/// A pattern that matches only `text`.
fn escape(text: &str) -> String {
    let escaped = text.chars().flat_map(|it| {
        let is_special = "*?[]{}\\".contains(it);
        is_special.then_some('\\').into_iter().chain([it])
    });
    escaped.collect()
}
