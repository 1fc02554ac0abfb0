//! Lists the files in a directory tree, filtered by a glob and by `exclude` patterns.
//!
//! Invariants:
//! - A walk terminates: symlinks are followed unless they form a loop, and the file count,
//!   directory count and depth are limited.
//! - What the [`UserFileRules`] withhold is skipped and reported, except for what is excluded.
//! - Only regular files are returned. Broken symlinks, sockets, pipes and devices are skipped and
//!   reported.
//!
//! See also: `blobs`, which reads the files.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use glob::{MatchOptions, Pattern, PatternError};
use walkdir::WalkDir;

use super::error::JobFileErrorWithSpan;
use super::syntax::TomlValue;
use super::user_files::{FoundFileVerdict, UserFileRules};
use crate::text::to_nfc;

/// Maximum number of files in one input directory or glob. All of them are opened and hashed while
/// the user waits.
pub const GLOB_FILES_MAX: usize = 65_536;
/// Maximum directory depth: far above real trees, and far below what would overflow a thread's
/// stack.
pub(super) const DEPTH_MAX: usize = 256;
/// Characters that turn a path component into a glob pattern.
pub(super) const WILDCARDS: [char; 3] = ['*', '?', '['];
/// The default `path` of a `from` input.
pub(super) const ALL_OUTPUTS: &str = "*";

/// Shell-style matching: `*` matches neither `/` nor hidden files.
const SHELL_MATCH_OPTIONS: MatchOptions = MatchOptions {
    case_sensitive: true,
    require_literal_separator: true,
    require_literal_leading_dot: true,
};
/// Shell-style matching that includes hidden files, since excluded files are often hidden.
const HIDDEN_MATCH_OPTIONS: MatchOptions = MatchOptions {
    require_literal_leading_dot: false,
    ..SHELL_MATCH_OPTIONS
};

/// A glob that selects files in a directory tree.
pub(super) struct GlobFilter {
    pattern: Pattern,
    /// The glob's components, split at `/`.
    components: Vec<Pattern>,
    options: MatchOptions,
}

impl GlobFilter {
    /// Matches all files, including hidden ones.
    pub(super) fn all() -> Self {
        Self {
            options: HIDDEN_MATCH_OPTIONS,
            ..Self::new("**").expect("`**` is a valid glob")
        }
    }

    /// Compiles a shell-style glob.
    pub(super) fn new(pattern: &str) -> Result<Self, PatternError> {
        let pattern = to_nfc(pattern);
        let components: Vec<&str> = pattern
            .split('/')
            .filter(|component| !matches!(*component, "" | "."))
            .collect();
        let whole = Pattern::new(&components.join("/"))?;
        let components = components
            .into_iter()
            .map(Pattern::new)
            .collect::<Result<_, _>>()?;
        Ok(Self {
            pattern: whole,
            components,
            options: SHELL_MATCH_OPTIONS,
        })
    }

    fn matches(&self, file: &str) -> bool {
        self.pattern.matches_with(&to_nfc(file), self.options)
    }

    /// Returns whether a directory may contain matching files.
    fn should_descend(&self, dir: &str) -> bool {
        let depth = dir.split('/').count();
        let recursive = self
            .components
            .iter()
            .take(depth)
            .find(|component| component.as_str() == "**");
        let component = recursive.or_else(|| {
            self.components
                .get(depth - 1)
                .filter(|_| depth < self.components.len())
        });
        let name = dir.rsplit('/').next().unwrap_or_default();
        component.is_some_and(|component| component.matches_with(&to_nfc(name), self.options))
    }
}

/// The `exclude` patterns of an input, which work like those in a `.gitignore`.
#[derive(Clone, Default)]
pub(super) struct ExcludePatterns(pub(super) Vec<ExcludePattern>);

#[derive(Clone)]
pub(super) struct ExcludePattern {
    pattern: Pattern,
    /// Whether the pattern matches the whole relative path instead of a file name in any directory.
    anchored: bool,
}

impl ExcludePattern {
    /// Whether the pattern starts with a link in `root`, through which it matches `location` or a directory around it.
    fn matches_through_link(&self, root: &Path, location: &Path) -> bool {
        let directories = Path::new(self.pattern.as_str()).ancestors().skip(1);
        let mut links = directories
            .filter(|it| self.anchored && it.file_name().is_some() && root.join(it).is_symlink());
        links.any(|link| {
            let target = root.join(link).canonicalize();
            let rest = target.ok().and_then(|it| location.strip_prefix(it).ok());
            rest.is_some_and(|it| {
                link.join(it)
                    .ancestors()
                    .any(|it| self.pattern.matches_path_with(it, HIDDEN_MATCH_OPTIONS))
            })
        })
    }
}

impl ExcludePatterns {
    pub(super) fn parse_pattern(
        value: &TomlValue<'_>,
    ) -> Result<ExcludePattern, JobFileErrorWithSpan> {
        let source = &*value.text();
        if source.contains('{') && source.contains(',') {
            return Err(value.error(format!(
                "`{source}` has alternatives in braces; list each as a pattern of its own"
            )));
        }
        let names = source.split('/').filter(|it| !matches!(*it, "" | "."));
        let path = Vec::from_iter(names).join("/");
        let pattern = Pattern::new(&to_nfc(&path));
        let pattern = pattern
            .map_err(|error| value.error(format!("invalid glob `{source}`: {}", error.msg)))?;
        if path.is_empty() {
            return Err(value.error(format!("exclude pattern `{source}` cannot match any file")));
        }
        Ok(ExcludePattern {
            pattern,
            anchored: source.trim_end_matches('/').contains('/'),
        })
    }
}

/// Applies the `exclude` patterns of one walk.
struct ExcludeMatcher<'a> {
    patterns: &'a [ExcludePattern],
    rules: Option<&'a dyn UserFileRules>,
}

impl ExcludeMatcher<'_> {
    /// Returns whether `path` leads to or into something excluded below `root`, which `dir` spells.
    fn matches_location(&self, dir: &str, root: &Path, path: &Path) -> bool {
        if self.patterns.is_empty() {
            return false;
        }
        let (Ok(root), Ok(location)) = (root.canonicalize(), path.canonicalize()) else {
            return false;
        };
        let relative = location.strip_prefix(&root).into_iter();
        self.patterns
            .iter()
            .any(|it| it.matches_through_link(&root, &location))
            || relative
                .flat_map(Path::ancestors)
                .filter(|it| it.file_name().is_some())
                .map(Path::to_string_lossy)
                .any(|it| {
                    self.matches(dir, &root, &it)
                        || self.matches(&root.to_string_lossy(), &root, &it)
                })
    }

    /// Returns whether a path relative to `root` is excluded. `dir` is `root` as written in
    /// the job file.
    fn matches(&self, dir: &str, root: &Path, relative_path: &str) -> bool {
        self.matches_name(dir, relative_path)
            || self.excluded_origin(dir, root, relative_path).is_some()
    }

    /// The excluded file whose content the one at `relative_path` may have, as a journal or bytecode does.
    fn excluded_origin(&self, dir: &str, root: &Path, relative_path: &str) -> Option<String> {
        if self.patterns.is_empty() {
            return None;
        }
        let origin = self.rules?.origin_of_content(root, relative_path)?;
        self.matches(dir, root, &origin).then_some(origin)
    }

    fn matches_name(&self, dir: &str, relative_path: &str) -> bool {
        if self.patterns.is_empty() {
            return false;
        }
        let relative_path = to_nfc(relative_path);
        let display_path = join_path(strip_leading_separators(dir), &relative_path);
        let name = relative_path.rsplit('/').next().unwrap_or(&relative_path);
        self.patterns
            .iter()
            .any(|ExcludePattern { pattern, anchored }| match anchored {
                true => {
                    pattern.matches_with(&relative_path, HIDDEN_MATCH_OPTIONS)
                        || pattern.matches_with(&display_path, HIDDEN_MATCH_OPTIONS)
                }
                false => pattern.matches_with(name, HIDDEN_MATCH_OPTIONS),
            })
    }
}

/// Returns whether a declared output (a path or glob) matches a file or one of its parent
/// directories.
pub fn output_matches(output: &str, file: &str) -> bool {
    output_matcher(output)(file)
}

/// Returns whether the `path` of a `from` input selects an output file of the earlier stage. Unlike
/// in a declaration, `ALL_OUTPUTS` includes hidden files: the stage has declared them.
pub fn selects_output(selector: &str, file: &str) -> bool {
    selector == ALL_OUTPUTS || output_matches(selector, file)
}

/// Compiles a declared output into a predicate, to apply [`output_matches`] to many files.
pub fn output_matcher(output: impl AsRef<str>) -> impl Fn(&str) -> bool {
    let components: Option<Vec<Pattern>> = output
        .as_ref()
        .split('/')
        .map(|component| Pattern::new(component).ok())
        .collect();
    move |file| {
        output.as_ref() == file
            || components
                .as_ref()
                .is_some_and(|components| matches_prefix(components, file))
    }
}

/// Whether a path, or one of its parent directories, matches the components of a glob pattern.
///
/// Components are matched one by one, because `parse_pattern` backtracks exponentially across a
/// `/`, and the pattern may come from an item of a task array.
fn matches_prefix(components: &[Pattern], path: &str) -> bool {
    let names: Vec<&str> = path.split('/').collect();
    // `matched[n]` is true if the pattern components so far match the first `n` path components.
    let mut matched = vec![false; names.len() + 1];
    matched[0] = true;
    for (position, component) in components.iter().enumerate() {
        let is_recursive = component.as_str() == "**" && position + 1 < components.len();
        let before = std::mem::replace(&mut matched, vec![false; names.len() + 1]);
        matched[0] = is_recursive && before[0];
        for (index, name) in names.iter().enumerate() {
            let name_matches = || component.matches_with(name, SHELL_MATCH_OPTIONS);
            matched[index + 1] = match is_recursive {
                true => before[index + 1] || matched[index] && name_matches(),
                false => before[index] && name_matches(),
            };
        }
    }
    matched.contains(&true)
}

/// Returns whether a declared output contains glob wildcards.
pub fn is_glob(output: &str) -> bool {
    output.contains(['*', '?', '['])
}

/// Strips a leading `./` or `/` from a path.
fn strip_leading_separators(path: &str) -> &str {
    path.trim_start_matches("./").trim_start_matches('/')
}

/// Joins two path strings with a single `/`, unless either is empty.
pub(super) fn join_path(dir: &str, name: &str) -> String {
    match (dir, name) {
        ("", only) | (only, "") => only.to_owned(),
        _ => format!("{}/{name}", dir.trim_end_matches('/')),
    }
}

/// A regular file found by a directory walk.
pub(super) struct WalkedFile {
    /// The path relative to the root of the walk.
    pub(super) relative_path: String,
    pub(super) path: PathBuf,
    /// Where `path` led before it was judged.
    pub(super) location: Option<PathBuf>,
}

/// An error walking a directory. Messages are printed after the directory or glob they refer to.
#[derive(Debug, thiserror::Error)]
pub(super) enum DirectoryWalkError {
    #[error("includes `{0}`, whose name is not valid UTF-8; rename it or add it to `exclude`")]
    NonUtf8Name(String),
    #[error(
        "includes `{0}`, which cannot be read ({1}); change its permissions or add it to `exclude`"
    )]
    Unreadable(String, io::ErrorKind),
    #[error("includes more than {GLOB_FILES_MAX} files or directories; use `exclude` to skip some")]
    TooManyEntries,
    #[error(
        "includes `{0}`, which is nested more than {DEPTH_MAX} directories deep; add it to `exclude`"
    )]
    TooDeep(String),
    #[error("{0}")]
    Rules(String),
}

/// Returns the matching files under `root`, sorted by path, and a message for each skipped file.
/// `dir` is `root` as written in the job file. The rules withhold files only if the directory
/// `is_sent`.
pub(super) fn find_files(
    root: &Path,
    dir: &str,
    filter: &GlobFilter,
    exclude: &ExcludePatterns,
    rules: Option<&dyn UserFileRules>,
    is_sent: bool,
) -> Result<(Vec<WalkedFile>, BTreeSet<String>), DirectoryWalkError> {
    let exclude = ExcludeMatcher {
        patterns: &exclude.0,
        rules,
    };
    let mut found = Vec::new();
    let mut skipped = BTreeSet::new();
    let mut dir_count = 0;
    let mut entries = WalkDir::new(root)
        .follow_links(true)
        .min_depth(1)
        .into_iter();
    while let Some(entry) = entries.next() {
        let path = match &entry {
            Ok(entry) => entry.path(),
            Err(error) => error.path().unwrap_or(root),
        };
        let is_dir = entry.as_ref().is_ok_and(|entry| entry.file_type().is_dir());
        let relative_path = path.strip_prefix(root).unwrap_or(path);
        let is_utf8 = relative_path.to_str().is_some();
        let relative_path = relative_path.to_string_lossy().into_owned();
        let display_path = join_path(dir, &relative_path);
        let mut skip = |reason: &str| _ = skipped.insert(format!("`{display_path}` {reason}"));
        let location = path.canonicalize().ok();
        let is_wanted = !exclude.matches(dir, root, &relative_path)
            && (!is_dir || filter.should_descend(&relative_path));
        // Without that file, the user has hardly meant this one.
        if let Some(origin) = exclude.excluded_origin(dir, root, &relative_path)
            && !root.join(&origin).exists()
            && !exclude.matches_name(dir, &relative_path)
            && filter.matches(&relative_path)
        {
            let origin = join_path(dir, &origin);
            skip(&format!("may have the content of the excluded `{origin}`"));
        }
        let is_judged =
            is_sent && is_wanted && entry.is_ok() && (is_dir || filter.matches(&relative_path));
        let verdict = match rules.filter(|_| is_judged) {
            Some(rules) => rules
                .judge_found(path, root)
                .map_err(DirectoryWalkError::Rules)?,
            None => FoundFileVerdict::Sent,
        };
        if let FoundFileVerdict::Withheld(reason) = &verdict {
            skip(reason);
        }
        let is_alias = is_wanted
            && (is_dir || filter.matches(&relative_path))
            && exclude.matches_location(dir, root, path);
        if is_alias {
            skip("leads to an excluded file");
        }
        match entry {
            _ if !is_wanted || is_alias || verdict != FoundFileVerdict::Sent => {
                if is_dir {
                    entries.skip_current_dir();
                }
            }
            // A glob never matches a non-UTF-8 name.
            _ if !is_utf8 && filter.options == SHELL_MATCH_OPTIONS => {}
            _ if !is_utf8 => return Err(DirectoryWalkError::NonUtf8Name(display_path)),
            Ok(entry) if is_dir && entry.depth() >= DEPTH_MAX => {
                return Err(DirectoryWalkError::TooDeep(display_path));
            }
            Ok(_) if is_dir => dir_count += 1,
            Ok(_) if !filter.matches(&relative_path) => {}
            Ok(entry) => match entry.file_type() {
                kind if kind.is_file() => found.push(WalkedFile {
                    relative_path,
                    path: entry.into_path(),
                    location,
                }),
                kind if kind.is_socket() => skip("is a socket"),
                kind if kind.is_fifo() => skip("is a pipe"),
                _ => skip("is a device"),
            },
            Err(error) if error.loop_ancestor().is_some() => skip("is a symlink loop"),
            Err(error)
                if error
                    .io_error()
                    .is_some_and(|error| error.kind() == io::ErrorKind::PermissionDenied) =>
            {
                return Err(DirectoryWalkError::Unreadable(
                    display_path,
                    io::ErrorKind::PermissionDenied,
                ));
            }
            Err(_) if path.is_symlink() && filter.matches(&relative_path) => {
                skip("is a broken symlink")
            }
            // The file was deleted during the walk.
            Err(_) => {}
        }
        if found.len().max(dir_count) > GLOB_FILES_MAX {
            return Err(DirectoryWalkError::TooManyEntries);
        }
    }
    found.sort_by(|one, other| one.relative_path.cmp(&other.relative_path));
    Ok((found, skipped))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declared_output_matches_paths_and_their_descendants() {
        let declared = [
            ("a", "a/b/c"),
            ("*.txt", "x.txt"),
            ("**", "a/b"),
            ("a/**", "a/b/c"),
            ("**/c", "c"),
            ("a/**/c", "a/b/b/c"),
        ];
        for (output, file) in declared {
            assert!(output_matches(output, file), "{output} {file}");
        }
        for (output, file) in [
            ("a", "ab"),
            ("*.txt", "a/x.txt"),
            ("a/**", "a"),
            ("a/b", "a"),
            ("**/c", "a/b"),
        ] {
            assert!(!output_matches(output, file), "{output} {file}");
        }
    }

    #[test]
    fn a_hostile_pattern_is_matched_without_exponential_backtracking() {
        assert!(!output_matches(
            &format!("{}*b", "*a".repeat(30)),
            &format!("{}/x", "a".repeat(200))
        ));
    }
}
