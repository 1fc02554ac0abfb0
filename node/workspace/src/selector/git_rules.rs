//! Which files git ignores. They are often large or private, and rarely needed.
//!
//! These rules only decide what is sent before a task asks for it, so a file that cannot be read
//! ignores everything, and a line that cannot be parsed nothing.

use std::borrow::Cow;
use std::collections::HashMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use ignore::gitignore::{Gitignore, GitignoreBuilder};
use rustix::process::geteuid;
use swarm_protocol::workspace::WorkspacePath;

use super::case_folding::{CaseProbe, build_folded, fold_path};
use super::directory_records::DirectoryRecords;
use super::git_config::ConfiguredPatterns;
use super::path_records::PathRecords;
use super::{
    DELIVERED_SCRIPTS_DIRECTORY, FORMER_PATTERNS_DIRECTORY, git_syntax, identities_behind,
    links_on_the_way, local_path,
};

/// The files whose patterns apply to a directory and everything below, in increasing precedence.
pub const PATTERN_FILES: [&str; 2] = [".git/info/exclude", ".gitignore"];

pub(super) struct GitIgnoreRules {
    project: WorkspacePath,
    /// What the system and the user configure. Read when first needed.
    user: OnceLock<ConfiguredPatterns>,
    /// The files of that, as written and by their real locations, and the links on the way.
    global_files: OnceLock<Vec<PathBuf>>,
    /// The patterns of each directory that has been examined.
    patterns: HashMap<(WorkspacePath, Spelling), DirectoryPatterns>,
    /// The result of [`linked_identities`] for each directory that has been examined.
    linked_files: HashMap<WorkspacePath, Vec<(u64, u64)>>,
    former_patterns: DirectoryRecords,
    /// Has each `.gitignore` whose content a task has chosen.
    delivered_files: PathRecords,
    case_probe: CaseProbe,
}

/// The patterns that are anchored at one directory. Each configured file has its own matcher, so that
/// none can lift the patterns of another.
struct DirectoryPatterns {
    /// Those of the [`PATTERN_FILES`].
    own: Gitignore,
    /// Whether their negations lift the patterns of other files. Those that a task has written do not.
    may_negate: bool,
    /// The versions of the [`PATTERN_FILES`] that tasks have replaced, removed or overridden.
    former: Vec<Gitignore>,
    /// Those that the repository of a work tree configures.
    repository: Vec<Gitignore>,
    /// The user's, which apply at every work tree, and at the project, which need not be in one.
    user: Vec<Gitignore>,
    /// Whether the directory is a work tree in which git is configured to ignore case.
    ignores_case: bool,
}

/// How paths and patterns are compared. git too ignores case where the file system does.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Spelling {
    Exact,
    Folded,
}

impl GitIgnoreRules {
    pub(super) fn new(project: &WorkspacePath) -> Self {
        Self {
            project: project.clone(),
            user: OnceLock::new(),
            global_files: OnceLock::new(),
            patterns: HashMap::new(),
            linked_files: HashMap::new(),
            former_patterns: DirectoryRecords::new(FORMER_PATTERNS_DIRECTORY),
            delivered_files: PathRecords::new(DELIVERED_SCRIPTS_DIRECTORY),
            case_probe: CaseProbe::default(),
        }
    }

    /// The directories to which a file's patterns apply, under its own name or through a link in a
    /// directory around it or the project.
    pub(super) fn directories_ruled_by(&mut self, file: &WorkspacePath) -> Vec<WorkspacePath> {
        let local = local_path(file);
        let lowercase = PathBuf::from(fold_path(local).as_os_str().to_ascii_lowercase());
        // A link in place of a directory on the way brings in another file.
        let mut routes = PATTERN_FILES
            .iter()
            .flat_map(|it| Path::new(it).ancestors());
        let route = routes.find(|it| it.file_name().is_some() && lowercase.ends_with(it));
        let mut directories =
            Vec::from_iter(route.and_then(|it| file.ancestors().nth(it.components().count())));
        if self.global_files().iter().any(|it| it == local) {
            directories.push(self.project.clone());
        }
        for directory in file.ancestors().skip(1).chain([self.project.clone()]) {
            let linked = self
                .linked_files
                .entry(directory.clone())
                .or_insert_with_key(linked_identities);
            if !linked.is_empty()
                && local
                    .symlink_metadata()
                    .is_ok_and(|it| linked.contains(&(it.dev(), it.ino())))
            {
                directories.push(directory);
            }
        }
        directories
    }

    /// The files that git's settings apply to a `directory`, each with an anchor. The user's also have
    /// the root, which stands for all other projects.
    pub(super) fn configured_files(
        &self,
        directory: &WorkspacePath,
    ) -> Vec<(WorkspacePath, PathBuf)> {
        let local = local_path(directory);
        let repository = ConfiguredPatterns::of_work_tree(local).pattern_files;
        let mut files = Vec::from_iter(repository.into_iter().map(|it| (directory.clone(), it)));
        for file in &self
            .user
            .get_or_init(ConfiguredPatterns::of_user)
            .pattern_files
        {
            files.extend(
                [directory.clone(), WorkspacePath::root()].map(|it| (it, local.join(file))),
            );
        }
        files.retain(|(_, file)| file.is_file());
        files
    }

    fn global_files(&self) -> &[PathBuf] {
        self.global_files.get_or_init(|| {
            let user = self.user.get_or_init(ConfiguredPatterns::of_user);
            let files = user.settings_files.iter().chain(&user.pattern_files);
            let mut paths = Vec::new();
            for path in files {
                let links = links_on_the_way(path).into_iter();
                paths.extend(links.map(|(link, _)| local_path(&link).to_owned()));
                paths.extend(path.canonicalize());
                paths.push(path.clone());
            }
            paths
        })
    }

    /// Whether a pattern matches the path itself. Callers track ignored ancestors.
    pub(super) fn is_ignored(&mut self, path: &WorkspacePath, is_directory: bool) -> bool {
        self.matches(path, is_directory, Spelling::Exact)
            || (self.ignores_case(path) && self.matches(path, is_directory, Spelling::Folded))
    }

    fn ignores_case(&mut self, path: &WorkspacePath) -> bool {
        let mut directories = path.ancestors().skip(1);
        self.user
            .get_or_init(ConfiguredPatterns::of_user)
            .ignores_case
            || self.case_probe.ignores_case(local_path(path))
            || directories.any(|it| self.patterns_at(it, Spelling::Exact).ignores_case)
    }

    /// Whether the path itself matches a pattern that a repository keeps outside the [`PATTERN_FILES`].
    pub(super) fn is_ignored_by_distant_file(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
    ) -> bool {
        let is_match = |it: &Gitignore| it.matched(local_path(path), is_directory).is_ignore();
        let mut directories = path.ancestors().skip(1);
        directories.any(|it| {
            self.patterns_at(it, Spelling::Exact)
                .repository
                .iter()
                .any(is_match)
        }) && self.is_ignored(path, is_directory)
    }

    fn matches(&mut self, path: &WorkspacePath, is_directory: bool, spelling: Spelling) -> bool {
        let spelled = spelling.of(path);
        let is_match = |it: &Gitignore| it.matched(&spelled, is_directory).is_ignore();
        let mut is_ignored_by_user = false;
        for directory in path.ancestors().skip(1) {
            let patterns = self.patterns_at(directory, spelling);
            if patterns.former.iter().any(is_match) {
                return true;
            }
            let matched = patterns.own.matched(&spelled, is_directory);
            if matched.is_ignore() || (matched.is_whitelist() && patterns.may_negate) {
                return matched.is_ignore() || is_ignored_by_user;
            }
            if patterns.repository.iter().any(is_match) {
                return true;
            }
            is_ignored_by_user |= patterns.user.iter().any(is_match);
        }
        is_ignored_by_user
    }

    fn patterns_at(&mut self, directory: WorkspacePath, spelling: Spelling) -> &DirectoryPatterns {
        self.patterns
            .entry((directory, spelling))
            .or_insert_with_key(|(directory, _)| {
                let former_versions = self.former_patterns.versions_in(directory);
                let user = self.user.get_or_init(ConfiguredPatterns::of_user);
                let mut patterns = DirectoryPatterns::read(
                    directory,
                    &self.project,
                    user,
                    spelling,
                    &former_versions,
                );
                if patterns.own.num_whitelists() == 0 {
                    return patterns;
                }
                let [exclude_file, _] = PATTERN_FILES.map(|it| local_path(directory).join(it));
                let excluded = read_patterns(&[exclude_file], directory, &self.project, spelling);
                // A download records its new directories as a whole.
                let is_delivered = directory.join(b".gitignore").is_ok_and(|file| {
                    file.ancestors()
                        .any(|it| self.delivered_files.contains(&it))
                });
                // A task can create a repository, and no negation in its exclude file is for outer patterns.
                if is_delivered || excluded.num_whitelists() > 0 {
                    patterns.former.push(excluded);
                    patterns.may_negate = false;
                }
                patterns
            })
    }
}

impl DirectoryPatterns {
    fn read(
        directory: &WorkspacePath,
        project: &WorkspacePath,
        user: &ConfiguredPatterns,
        spelling: Spelling,
        former_versions: &[Vec<u8>],
    ) -> Self {
        let local = local_path(directory);
        let read = |files: &[PathBuf]| read_patterns(files, directory, project, spelling);
        let repository = ConfiguredPatterns::of_work_tree(local);
        let mut user_files = Vec::new();
        if directory == project || local.join(".git").exists() {
            user_files.extend(user.pattern_files.iter().map(|it| local.join(it)));
            // As in a container with another user's `HOME`. git goes on too.
            user_files.retain(|it| !is_locked_by_other_user(it));
            user_files.retain(|it| {
                !it.canonicalize()
                    .is_ok_and(|it| it == Path::new("/dev/null"))
            });
        }
        let mut former = Vec::new();
        for content in former_versions {
            let lines = lines_of(content);
            former.push(compile_for_project(lines, directory, project, spelling));
        }
        Self {
            own: read(&PATTERN_FILES.map(|name| local.join(name))),
            may_negate: true,
            former,
            repository: repository.pattern_files.chunks(1).map(read).collect(),
            ignores_case: repository.ignores_case,
            user: user_files.chunks(1).map(read).collect(),
        }
    }
}

impl Spelling {
    fn of(self, path: &WorkspacePath) -> Cow<'_, Path> {
        match self {
            Self::Exact => local_path(path).into(),
            Self::Folded => fold_path(local_path(path)).into(),
        }
    }

    fn compile(self, anchor: &WorkspacePath, lines: &[String]) -> Gitignore {
        let lines = Vec::from_iter(lines.iter().map(|it| git_syntax::translate(it)));
        let compile = |lines: &[String]| match self {
            Self::Exact => {
                let mut builder = GitignoreBuilder::new(local_path(anchor));
                for line in lines {
                    // git accepts ranges such as `[z-a]`.
                    if builder.add_line(None, line).is_err() && !line.starts_with('!') {
                        let _other_lines_apply =
                            builder.add_line(None, &git_syntax::widen_brackets(line));
                    }
                }
                builder.build()
            }
            Self::Folded => build_folded(local_path(anchor), lines),
        };
        // Patterns that exceed the size limit of a regular expression may match anything.
        compile(&lines)
            .or_else(|_| compile(&["*".to_owned()]))
            .unwrap_or_else(|_| Gitignore::empty())
    }
}

/// The directory at which the patterns of `file` are anchored, if that is one of the [`PATTERN_FILES`].
pub(super) fn anchor_of(file: &WorkspacePath) -> Option<WorkspacePath> {
    let lowercase = PathBuf::from(local_path(file).as_os_str().to_ascii_lowercase());
    let name = PATTERN_FILES.iter().find(|it| lowercase.ends_with(it))?;
    file.ancestors().nth(Path::new(name).components().count())
}

/// The [`identities_behind`] those of a directory's pattern files that have another name, and behind
/// the configured ones and their settings.
fn linked_identities(directory: &WorkspacePath) -> Vec<(u64, u64)> {
    let configured = ConfiguredPatterns::of_work_tree(local_path(directory));
    let mut linked = Vec::new();
    if configured.ignores_case || !configured.pattern_files.is_empty() {
        for path in configured
            .pattern_files
            .iter()
            .chain(&configured.settings_files)
        {
            linked.extend(identities_behind(path));
        }
    }
    for path in PATTERN_FILES.map(|name| local_path(directory).join(name)) {
        if let Ok(file) = path.metadata() {
            let identities = identities_behind(&path);
            if file.nlink() > 1 || identities.len() > 1 {
                linked.extend(identities);
            }
        }
    }
    linked
}

fn read_patterns(
    files: &[PathBuf],
    directory: &WorkspacePath,
    project: &WorkspacePath,
    spelling: Spelling,
) -> Gitignore {
    // A task may have locked the user out of a repository around the project.
    let is_own = || {
        let owner = local_path(directory).metadata().map(|it| it.uid());
        directory.starts_with(project) || owner.is_ok_and(|it| it == geteuid().as_raw())
    };
    if files.iter().any(|it| is_unreadable(it)) && is_own() {
        return spelling.compile(directory, &["*".to_owned()]);
    }
    compile_for_project(read_lines(files), directory, project, spelling)
}

/// Patterns that match the project itself, as the `*` of a repository of dotfiles does, are left out.
fn compile_for_project(
    mut lines: Vec<String>,
    directory: &WorkspacePath,
    project: &WorkspacePath,
    spelling: Spelling,
) -> Gitignore {
    let build = |lines: &[String]| spelling.compile(directory, lines);
    let matches_project = |patterns: &Gitignore| {
        let mut around_project = project
            .ancestors()
            .take_while(|it| !directory.starts_with(it));
        project.starts_with(directory)
            && around_project.any(|it| patterns.matched(spelling.of(&it), true).is_ignore())
    };
    let patterns = build(&lines);
    if !matches_project(&patterns) {
        return patterns;
    }
    lines.retain(|line| !matches_project(&build(std::slice::from_ref(line))));
    build(&lines)
}

pub(super) fn read_lines(files: &[PathBuf]) -> Vec<String> {
    let contents = files
        .iter()
        .filter(|it| it.is_file())
        .flat_map(std::fs::read);
    contents.flat_map(|it| lines_of(&it)).collect()
}

fn lines_of(content: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(content);
    let lines = text.trim_start_matches('\u{feff}').lines();
    // A name in another encoding cannot be spelled. Ignoring too much only costs a retry.
    let widen = |line: &str| match line.starts_with('!') {
        true => line.to_owned(),
        false => line.replace(char::REPLACEMENT_CHARACTER, "?*"),
    };
    lines.map(widen).collect()
}

/// Whether access to a file is denied at a place that no task of this user can have changed.
fn is_locked_by_other_user(file: &Path) -> bool {
    let access = rustix::fs::access(file, rustix::fs::Access::READ_OK);
    let nearest = file.ancestors().find_map(|it| it.symlink_metadata().ok());
    access == Err(rustix::io::Errno::ACCESS)
        && nearest.is_some_and(|it| it.uid() != geteuid().as_raw())
}

/// Whether a file is behind a link that leads to no regular file, or may not be read.
fn is_unreadable(file: &Path) -> bool {
    let access = rustix::fs::access(file, rustix::fs::Access::READ_OK);
    access == Err(rustix::io::Errno::ACCESS) || (file.is_symlink() && !file.is_file())
}
