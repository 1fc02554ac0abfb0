//! Which files keep their content on the submitter's machine: `.swarmignore`, `--exclude`, and
//! names that usually hold credentials.

use std::collections::HashMap;
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::OnceLock;

use ignore::gitignore::{Gitignore, GitignoreBuilder};
use rustix::fs::{AtFlags, statat};
use swarm_protocol::workspace::WorkspacePath;

use super::case_folding::{CaseProbe, build_folded, fold_path, to_lowercase};
use super::directory_records::DirectoryRecords;
use super::pattern_locations::PatternLocator;
use super::pattern_prefixes::directory_prefixes;
use super::pending_rules::{pending_records, pending_text};
use super::{git_syntax, local_path};

/// The file whose patterns apply to its directory and everything below.
pub const IGNORE_FILE_NAME: &str = ".swarmignore";
/// What stands between a name and a task's number in the name of a conflict copy.
pub const CONFLICT_INFIX: &str = ".swarm-conflict-";
/// The same for a file with the bytes that a task could not append.
pub const APPENDED_INFIX: &str = ".swarm-appended-";
/// Starts the name of the directory for the originals that a forced undo cannot restore. A job's id follows.
pub const RECOVERY_DIRECTORY_PREFIX: &str = "swarm-originals-";
/// Ends the name of the directory that takes a moved file whose former path is occupied, apart from a number.
pub const ORIGINAL_SUFFIX: &str = ".swarm-original";
/// The ignore file of both kinds of directories. Its first line identifies them under any name.
pub const RECOVERY_PATTERNS: &str = "# Originals that `swarm undo` could not put back\n*\n";
/// The name of a copy is cut to 255 bytes, or by up to three more to end with a whole character.
const TRUNCATED_NAME_BYTES_MIN: usize = 252;
/// Files and directories that usually hold credentials.
const CREDENTIAL_NAMES: &str = ".aws .azure .boto .docker .env .envrc .git-credentials .gnupg \
    .htpasswd .kube .my.cnf .netrc .npmrc .pgpass .pypirc .Renviron .s3cfg .secrets .ssh \
    .vault-token credentials.json id_dsa id_ecdsa id_ed25519 id_rsa";
/// Files whose names are ordinary in other directories.
const CREDENTIAL_PATH_SUFFIXES: [&str; 6] = [
    "/.cargo/credentials.toml",
    "/.config/gcloud",
    "/gh/hosts.yml",
    "/huggingface/stored_tokens",
    "/huggingface/token",
    "/rclone/rclone.conf",
];
const CREDENTIAL_SUFFIXES: [&str; 7] =
    [".env", ".jks", ".key", ".keystore", ".p12", ".pem", ".pfx"];

/// What SQLite and DuckDB add to the name of a database for its write-ahead log or rollback journal.
pub const JOURNAL_SUFFIXES: [&[u8]; 3] = [b"-wal", b"-journal", b".wal"];
/// The length of the shortest header of those.
const JOURNAL_HEADER_BYTES: usize = 28;

/// A pattern that cannot be parsed, or an ignore file that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot use the patterns of {origin}")]
pub struct IgnorePatternError {
    /// The option or the file that has the pattern.
    origin: String,
    source: Box<dyn std::error::Error + Send + Sync>,
}

/// Whether a pattern starts with `!`.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum PatternSense {
    Exclusion,
    Negation,
}

pub(super) struct IgnoreRules {
    working_directory: WorkspacePath,
    excludes: PatternList,
    /// The real locations of these, anchored at the root.
    excluded_paths: PatternList,
    /// The ignore file of each directory that has been examined.
    files: HashMap<WorkspacePath, Option<PatternList>>,
    /// The real locations of their patterns, with their directories. They apply below those, or everywhere
    /// if the working directory is there.
    located_files: Vec<(WorkspacePath, PatternList)>,
    locator: PatternLocator,
    pending_files: DirectoryRecords,
    /// For each directory that has been examined, the [`directory_prefixes`] of its patterns.
    prefixes: HashMap<(WorkspacePath, PatternSense), Gitignore>,
    pub(super) has_met_invalid_file: bool,
}

/// The patterns of one ignore file, or of the `exclude` option.
struct PatternList {
    exact: PatternMatcher,
    /// For the paths whose case is ignored. They may be on another file system than the patterns.
    folded: Option<PatternMatcher>,
    case_probe: CaseProbe,
}

/// Compiles lines that are anchored at a directory.
type PatternCompiler = fn(&Path, &[String]) -> Result<Gitignore, ignore::Error>;

struct PatternMatcher {
    lines: Vec<String>,
    compile: PatternCompiler,
    combined: Gitignore,
    /// A matcher for each line.
    separate: OnceLock<Vec<Gitignore>>,
}

impl PatternList {
    fn new(anchor: &WorkspacePath, lines: Vec<String>) -> Result<Self, ignore::Error> {
        let compile: PatternCompiler = |anchor, lines| {
            let mut builder = GitignoreBuilder::new(anchor);
            for line in lines {
                builder.add_line(None, line)?;
            }
            builder.build()
        };
        // Braces also stand for alternatives, as in a shell.
        let readings = lines.iter().map(|it| normalize(it)).flat_map(|line| {
            let as_in_git = git_syntax::translate(&line);
            let has_alternatives = line != as_in_git
                && line.contains('{')
                && (line.contains(',') || !line.starts_with('!'))
                && compile(local_path(anchor), std::slice::from_ref(&line)).is_ok();
            [Some(as_in_git), has_alternatives.then_some(line)]
        });
        // A line may also have the absolute path of a file below the anchor.
        let prefix = format!("{}/", local_path(anchor).display());
        let anchored = lines.iter().filter_map(|line| {
            let (sign, path) = line.split_at(usize::from(line.starts_with('!')));
            let relative = path.strip_prefix(&prefix)?;
            Some(git_syntax::translate(&normalize(&format!(
                "{sign}/{relative}"
            ))))
        });
        // And brackets may be part of a name.
        let bracketed = lines
            .iter()
            .filter(|it| it.contains('[') && !it.starts_with('!') && !it.contains('\\'));
        let literal = bracketed.map(|it| git_syntax::translate(&normalize(it).replace('[', "\\[")));
        let lines = literal.chain(readings.flatten()).chain(anchored).collect();
        Ok(Self {
            exact: PatternMatcher::new(local_path(anchor), lines, compile)?,
            folded: None,
            case_probe: CaseProbe::default(),
        })
    }

    /// Whether an undo has written the list for a directory of originals. Its `*` stands for the patterns
    /// that excluded them, which no named directory would have lifted.
    fn protects_originals(&self) -> bool {
        self.exact.lines.first().map(String::as_str) == RECOVERY_PATTERNS.lines().next()
    }

    /// Whether the last pattern that matches `path`, but not the directory that is `named`, excludes it.
    fn verdict(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
        named: Option<&WorkspacePath>,
    ) -> Result<Option<bool>, IgnorePatternError> {
        let (path, named) = (local_path(path), named.map(local_path));
        let exact = self.exact.verdict(path, is_directory, named);
        if exact == Some(true) || self.exact.lines.is_empty() || !self.case_probe.ignores_case(path)
        {
            return Ok(exact);
        }
        let folded = match &mut self.folded {
            Some(folded) => folded,
            none => none.insert(self.exact.to_folded()?),
        };
        let folded = folded.verdict(
            &fold_path(path),
            is_directory,
            named.map(fold_path).as_deref(),
        );
        Ok(folded.filter(|is_excluded| *is_excluded).or(exact))
    }
}

impl PatternMatcher {
    fn new(
        anchor: &Path,
        lines: Vec<String>,
        compile: PatternCompiler,
    ) -> Result<Self, ignore::Error> {
        Ok(Self {
            combined: compile(anchor, &lines)?,
            lines,
            compile,
            separate: OnceLock::new(),
        })
    }

    fn to_folded(&self) -> Result<Self, IgnorePatternError> {
        let anchor = self.combined.path();
        let folded = Self::new(anchor, self.lines.clone(), |anchor, lines| {
            build_folded(anchor, lines)
        });
        folded.map_err(|source| IgnorePatternError {
            origin: format!("`{}` where case is ignored", anchor.display()),
            source: source.into(),
        })
    }

    fn verdict(&self, path: &Path, is_directory: bool, named: Option<&Path>) -> Option<bool> {
        let judge = |patterns: &Gitignore| {
            let matched = patterns.matched(path, is_directory);
            (!matched.is_none()).then(|| matched.is_ignore())
        };
        let matches_named =
            |patterns: &Gitignore| named.is_some_and(|it| !patterns.matched(it, true).is_none());
        let verdict = judge(&self.combined)?;
        // After `*` and `!*/`, naming a directory overrides nothing.
        if !named.is_some_and(|it| self.combined.matched(it, true).is_ignore()) {
            return Some(verdict);
        }
        let separate = self.separate.get_or_init(|| {
            let compile = |line| (self.compile)(self.combined.path(), line);
            // Each of them has been parsed before.
            self.lines.chunks(1).flat_map(compile).collect()
        });
        separate
            .iter()
            .rev()
            .filter(|it| !matches_named(it))
            .find_map(judge)
    }
}

impl IgnoreRules {
    /// Anchors the `excludes` at the working directory.
    pub(super) fn new(
        working_directory: &WorkspacePath,
        excludes: &[String],
    ) -> Result<Self, IgnorePatternError> {
        let invalid = |source: ignore::Error| IgnorePatternError {
            origin: "the `exclude` option".to_owned(),
            source: source.into(),
        };
        // An option has no comments, but may name an editor's `#backup#`.
        let escape = |pattern: &String| match pattern.starts_with('#') {
            true => format!("\\{pattern}"),
            false => pattern.clone(),
        };
        let excludes = Vec::from_iter(excludes.iter().map(escape));
        let mut locator = PatternLocator::new(working_directory);
        let paths = locator.locate(&excludes, working_directory);
        let mut rules = Self {
            excludes: PatternList::new(working_directory, excludes).map_err(invalid)?,
            excluded_paths: PatternList::new(&WorkspacePath::root(), paths).map_err(invalid)?,
            working_directory: working_directory.clone(),
            files: HashMap::new(),
            located_files: Vec::new(),
            locator,
            pending_files: pending_records(),
            prefixes: HashMap::new(),
            has_met_invalid_file: false,
        };
        for directory in working_directory.ancestors() {
            let _reported_by_a_verdict_that_needs_it = rules.load(&directory);
        }
        Ok(rules)
    }

    pub(super) fn assume_patterns(&mut self, directory: &WorkspacePath, text: &str) {
        let _an_invalid_text_is_skipped = self.set_patterns(directory, lines_of(text));
    }

    /// Records where the patterns of the option, and of the ignore files around `link`, lead through links.
    pub(super) fn record_locations(
        &mut self,
        state_directory: &Path,
        link: &WorkspacePath,
    ) -> io::Result<()> {
        for directory in link.ancestors().skip(1) {
            let _an_invalid_file_stops_later_jobs = self.load(&directory);
        }
        self.locator.record(state_directory)
    }

    /// Reads the ignore file of a directory, unless that has been done.
    fn load(&mut self, directory: &WorkspacePath) -> Result<(), IgnorePatternError> {
        if self.files.contains_key(directory) {
            return Ok(());
        }
        let lines = match pending_text(&mut self.pending_files, directory) {
            Some(text) => Some(lines_of(&text)),
            None => read_lines(directory)?,
        };
        let Some(lines) = lines else {
            self.files.insert(directory.clone(), None);
            return Ok(());
        };
        self.set_patterns(directory, lines)
            .map_err(|error| IgnorePatternError {
                origin: format!(
                    "`{}`",
                    local_path(directory).join(IGNORE_FILE_NAME).display()
                ),
                source: error.into(),
            })
    }

    fn set_patterns(
        &mut self,
        directory: &WorkspacePath,
        lines: Vec<String>,
    ) -> Result<(), ignore::Error> {
        let mut locations = self.locator.locate(&lines, directory);
        locations.retain(|it| is_user_location(it));
        let patterns = PatternList::new(directory, lines)?;
        let located = match locations.is_empty() {
            true => None,
            false => Some(PatternList::new(&WorkspacePath::root(), locations)?),
        };
        self.files.insert(directory.clone(), Some(patterns));
        self.located_files.retain(|(it, _)| it != directory);
        self.located_files
            .extend(located.map(|it| (directory.clone(), it)));
        Ok(())
    }

    /// The ignore files that have been looked for, whether or not they exist.
    pub(super) fn examined_files(&self) -> impl Iterator<Item = WorkspacePath> {
        let directories = self.files.keys();
        directories.filter_map(|it| it.join(IGNORE_FILE_NAME.as_bytes()).ok())
    }

    /// The ignore files that have been read.
    pub(super) fn existing_files(&self) -> impl Iterator<Item = WorkspacePath> {
        let with_patterns = self.files.iter().filter(|(_, patterns)| patterns.is_some());
        with_patterns.filter_map(|(directory, _)| directory.join(IGNORE_FILE_NAME.as_bytes()).ok())
    }

    /// The directories whose patterns match the path itself, and not also the directory that the user has
    /// `named`. Callers track ignored ancestors.
    ///
    /// Unlike in git, a negation applies only within its file. So no new file can lift an exclusion.
    pub(super) fn excluding_directories(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
        named: Option<&WorkspacePath>,
    ) -> Result<Vec<WorkspacePath>, IgnorePatternError> {
        let original = original_of_copy(path)
            .or_else(|| source_of_bytecode(path))
            .or_else(|| database_of_sidecar(path).filter(|_| !is_directory));
        if let Some(original) = original {
            let directories = self.excluding_directories(&original, is_directory, named)?;
            if !directories.is_empty() {
                return Ok(directories);
            }
        }
        let verdict = |patterns: &mut PatternList, anchor: &WorkspacePath| {
            let named =
                named.filter(|it| !anchor.starts_with(it) && !patterns.protects_originals());
            patterns.verdict(path, is_directory, named)
        };
        if verdict(&mut self.excluded_paths, &self.working_directory)? == Some(true) {
            return Ok(vec![self.working_directory.clone()]);
        }
        // As in a file, a negation applies only to the option's own patterns.
        if verdict(&mut self.excludes, &self.working_directory)? == Some(true) {
            return Ok(vec![self.working_directory.clone()]);
        }
        let mut directories = Vec::new();
        for directory in Vec::from_iter(path.ancestors().skip(1)).into_iter().rev() {
            self.load(&directory)
                .inspect_err(|_| self.has_met_invalid_file = true)?;
            let patterns = self.files.get_mut(&directory).and_then(Option::as_mut);
            if let Some(patterns) = patterns
                && verdict(patterns, &directory)? == Some(true)
            {
                directories.push(directory);
            }
        }
        for (directory, patterns) in &mut self.located_files {
            if (path.starts_with(directory) || self.working_directory.starts_with(directory))
                && !directories.contains(directory)
                && verdict(patterns, directory)? == Some(true)
            {
                directories.push(directory.clone());
            }
        }
        Ok(directories)
    }

    pub(super) fn is_directory_in_pattern(
        &mut self,
        path: &WorkspacePath,
        sense: PatternSense,
    ) -> Result<bool, IgnorePatternError> {
        for directory in path.ancestors().skip(1) {
            let key = (directory.clone(), sense);
            if !self.prefixes.contains_key(&key) {
                let prefixes =
                    self.read_prefixes(&directory, sense)
                        .map_err(|source| IgnorePatternError {
                            origin: format!("`{directory}`"),
                            source,
                        })?;
                self.prefixes.insert(key.clone(), prefixes);
            }
            if self.prefixes[&key]
                .matched(fold_path(local_path(path)), true)
                .is_ignore()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn read_prefixes(
        &self,
        directory: &WorkspacePath,
        sense: PatternSense,
    ) -> Result<Gitignore, Box<dyn std::error::Error + Send + Sync>> {
        let file = local_path(directory).join(IGNORE_FILE_NAME);
        let text = match file.is_file() {
            true => std::fs::read_to_string(file)?,
            false => String::new(),
        };
        let excludes = self
            .excludes
            .exact
            .lines
            .iter()
            .filter(|_| *directory == self.working_directory);
        let prefixes = text
            .trim_start_matches('\u{feff}')
            .lines()
            .chain(excludes.map(String::as_str))
            .filter_map(|line| match sense {
                PatternSense::Exclusion => Some(line),
                PatternSense::Negation => line.strip_prefix('!'),
            })
            .flat_map(directory_prefixes)
            // A name that is only a wildcard means no particular directory.
            .filter(|it| !it.trim_end_matches('*').ends_with('/'));
        // On some file systems, any spelling leads through a link.
        Ok(build_folded(local_path(directory), prefixes)?)
    }
}

/// Whether a file or directory with this name usually holds credentials. That includes a conflict
/// copy whose name may have been truncated and a [deleted file](is_deleted_file_name), whose originals are unknown.
pub fn is_credential(path: &WorkspacePath) -> bool {
    let spelled = path.file_name().unwrap_or_default();
    let (name, whole) = (to_lowercase(spelled), to_lowercase(path.as_bytes()));
    let has_suffix = |suffix: &&str| name.ends_with(suffix.as_bytes());
    CREDENTIAL_NAMES
        .split(' ')
        .any(|it| name.eq_ignore_ascii_case(it.as_bytes()))
        || CREDENTIAL_SUFFIXES.iter().any(has_suffix)
        || CREDENTIAL_PATH_SUFFIXES
            .iter()
            .any(|it| whole.ends_with(it.as_bytes()))
        || name.starts_with(b".env.")
        || is_deleted_file_name(spelled)
        || original_of_copy(path)
            .is_some_and(|it| spelled.len() >= TRUNCATED_NAME_BYTES_MIN || is_credential(&it))
}

/// Whether FUSE or NFS keeps a deleted file under this name, until it is closed.
pub fn is_deleted_file_name(name: &[u8]) -> bool {
    let mut numbers = [&b".fuse_hidden"[..], b".nfs"]
        .into_iter()
        .filter_map(|it| name.strip_prefix(it));
    numbers.any(|it| !it.is_empty() && it.iter().all(u8::is_ascii_hexdigit))
}

/// Whether a directory's name makes one of its entries a credential.
pub(super) fn is_credential_parent(path: &WorkspacePath) -> bool {
    let mut parts = CREDENTIAL_PATH_SUFFIXES
        .iter()
        .filter_map(|it| it.rsplit_once('/'));
    let whole = to_lowercase(path.as_bytes());
    parts.any(|(directory, _)| whole.ends_with(directory.as_bytes()))
}

/// The path whose conflict has left a copy at `path`. The copy is as private as that.
pub fn original_of_copy(path: &WorkspacePath) -> Option<WorkspacePath> {
    path.parent()?.join(original_name(path.file_name()?)?).ok()
}

/// The name of the file whose conflict has left a copy with this `name`, or `None` for any other.
fn original_name(name: &[u8]) -> Option<&[u8]> {
    let starts_suffix = |index: &usize| {
        let mut infixes = [CONFLICT_INFIX, APPENDED_INFIX].into_iter();
        infixes.any(|it| name[*index..].starts_with(it.as_bytes()))
    };
    (1..name.len()).find(starts_suffix).map(|len| &name[..len])
}

/// Removes the empty and `.` components of a path such as `./a//b`, with which git would match nothing.
pub(super) fn normalize(line: &str) -> String {
    if line.starts_with(['#', '!']) || !line.contains('/') {
        return line.to_owned();
    }
    let names = Vec::from_iter(line.split('/').filter(|it| !matches!(*it, "" | ".")));
    if names.is_empty() {
        return line.to_owned();
    }
    let is_anchored = line.starts_with('/') || line.starts_with("./") || line.ends_with("/.");
    let is_directory = line.ends_with('/') || line.ends_with("/.");
    let slash = |is_present| if is_present { "/" } else { "" };
    [slash(is_anchored), &names.join("/"), slash(is_directory)].concat()
}

/// Whether an absolute pattern is valid and outside the system's directories. In a file, `/usr/lib` is
/// more likely a part of the project.
fn is_user_location(pattern: &str) -> bool {
    let path = WorkspacePath::new(pattern.trim_end_matches('/'));
    (pattern.starts_with('!') || path.is_ok_and(|it| it.mount_point().is_some()))
        && PatternList::new(&WorkspacePath::root(), vec![pattern.to_owned()]).is_ok()
}

/// The file whose content `path` may have, by its name: the original of a conflict copy, the source of
/// bytecode, or the database of a journal.
pub fn origin_of_content(path: &WorkspacePath) -> Option<WorkspacePath> {
    original_of_copy(path)
        .or_else(|| source_of_bytecode(path))
        .or_else(|| database_of_journal(path))
}

/// The local database whose pages a file such as `app.db-wal` has.
pub(super) fn database_of_sidecar(path: &WorkspacePath) -> Option<WorkspacePath> {
    database_of_journal(path).filter(|it| is_journal_of(local_path(path), local_path(it)))
}

/// Whether a file that is named like a journal of `database` is one, unlike a `travel-journal`. It may have
/// outlived the database.
pub fn is_journal_of(file: &Path, database: &Path) -> bool {
    // The header of each kind of journal has zeros.
    let is_binary = || {
        let mut header = [1; JOURNAL_HEADER_BYTES];
        let read = std::fs::File::open(file).and_then(|mut it| it.read_exact(&mut header));
        read.is_ok() && header.contains(&0)
    };
    database.extension().is_some() || database.is_file() || (file.is_file() && is_binary())
}

/// The path of the database, if `path` is named like a journal on any file system.
pub fn database_of_journal(path: &WorkspacePath) -> Option<WorkspacePath> {
    let bytes = path.as_bytes();
    let database = JOURNAL_SUFFIXES.iter().find_map(|suffix| {
        let (database, end) = bytes.split_at(bytes.len().checked_sub(suffix.len())?);
        end.eq_ignore_ascii_case(suffix).then_some(database)
    });
    WorkspacePath::new(database?).ok()
}

/// The module from which a file such as `__pycache__/a.cpython-311.pyc` was compiled, and whose constants it has.
fn source_of_bytecode(path: &WorkspacePath) -> Option<WorkspacePath> {
    let name = path.file_name().filter(|it| it.ends_with(b".pyc"))?;
    let cache = path.parent()?;
    let stem = name.split(|byte| *byte == b'.').next()?;
    let source = cache.parent()?.join(&[stem, b".py"].concat()).ok();
    source.filter(|_| cache.file_name() == Some(b"__pycache__"))
}

/// The lines of a directory's ignore file, if it has one.
pub(super) fn read_lines(
    directory: &WorkspacePath,
) -> Result<Option<Vec<String>>, IgnorePatternError> {
    let path = local_path(directory).join(IGNORE_FILE_NAME);
    // A link that leads nowhere is an error, since it was meant to exclude something.
    let is_unreachable = has_unreachable_ignore_file(directory);
    if !path.is_file() && !path.is_symlink() && !is_unreachable {
        return Ok(None);
    }
    let failed = |source| IgnorePatternError {
        origin: format!("`{}`", path.display()),
        source,
    };
    if is_unreachable {
        return Err(failed("its path is longer than 4095 bytes".into()));
    }
    if !path.is_file() {
        return Err(failed("it does not lead to a regular file".into()));
    }
    let text = std::fs::read_to_string(&path).map_err(|error| failed(error.into()))?;
    Ok(Some(lines_of(&text)))
}

fn lines_of(text: &str) -> Vec<String> {
    let lines = text.trim_start_matches('\u{feff}').lines();
    lines.map(str::to_owned).collect()
}

/// Whether a directory has an ignore file whose path is longer than the limit.
fn has_unreachable_ignore_file(directory: &WorkspacePath) -> bool {
    let has_entry = |it| statat(it, IGNORE_FILE_NAME, AtFlags::SYMLINK_NOFOLLOW).is_ok();
    directory.join(IGNORE_FILE_NAME.as_bytes()).is_err()
        && std::fs::File::open(local_path(directory)).is_ok_and(has_entry)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignore_file_that_cannot_be_read_is_an_error() {
        for target in ["missing", "/dev/zero"] {
            let directory = tempfile::tempdir().unwrap();
            std::os::unix::fs::symlink(target, directory.path().join(IGNORE_FILE_NAME)).unwrap();
            let path = WorkspacePath::new(directory.path().to_str().unwrap()).unwrap();
            assert!(read_lines(&path).is_err());
        }
    }

    #[test]
    fn directories_in_patterns_and_credentials_match_in_any_case() {
        let path = |text: &str| WorkspacePath::new(text).unwrap();
        let mut rules = IgnoreRules::new(&path("/project"), &["conf/secret".to_owned()]).unwrap();

        assert!(
            rules
                .is_directory_in_pattern(&path("/project/CONF"), PatternSense::Exclusion)
                .unwrap()
        );
        assert!(is_credential_parent(&path("/project/GH")));
    }

    #[test]
    fn anchored_pattern_does_not_exclude_a_project_below_its_name() {
        let path = |text: &str| WorkspacePath::new(text).unwrap();
        let mut rules = IgnoreRules::new(&path("/usr/project"), &["/usr/**".to_owned()]).unwrap();
        let mut is_excluded = |text| {
            let anchors = rules.excluding_directories(&path(text), false, None);
            !anchors.unwrap().is_empty()
        };

        assert!(is_excluded("/usr/project/usr/a"));
        assert!(!is_excluded("/usr/project/a"));
    }

    #[test]
    fn credential_files_are_told_from_similar_ones() {
        let is_credential_name = |name: &str| {
            let path = WorkspacePath::new(format!("/project/{name}")).unwrap();
            is_credential(&path)
        };
        for name in [
            ".env",
            ".env.production",
            "prod.env",
            ".ENV",
            ".fuse_hidden0000000a00000001",
            ".nfs00000000001c0b3a00000001",
            ".ſsh",
            "key.PEM",
            ".Renviron",
            "id_rsa",
            "server.pem",
            ".ssh",
            ".config/gh/hosts.yml",
            ".cargo/credentials.toml",
        ] {
            assert!(is_credential_name(name), "{name}");
        }
        for name in [
            ".environment",
            "env.txt",
            "id_rsa.pub",
            "monkey",
            ".nfsrc",
            "hosts.yml",
        ] {
            assert!(!is_credential_name(name), "{name}");
        }
    }
}
