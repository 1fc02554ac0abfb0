//! Which files git ignores. They are often large or private, and rarely needed.
//!
//! These rules only decide what is sent before a task asks for it, so a file that cannot be read
//! ignores everything, and a line that cannot be parsed nothing.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use ignore::gitignore::{Gitignore, GitignoreBuilder, gitconfig_excludes_path};
use swarm_protocol::workspace::WorkspacePath;

use super::local_path;

/// The files whose patterns apply to a directory and everything below, in increasing precedence.
const PATTERN_FILES: [&str; 2] = [".git/info/exclude", ".gitignore"];

/// The real location of the user's `core.excludesFile`.
static GLOBAL_FILE: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| gitconfig_excludes_path()?.canonicalize().ok());

pub(super) struct GitIgnoreRules {
    project: WorkspacePath,
    /// The patterns of each directory that has been examined.
    patterns: HashMap<WorkspacePath, Gitignore>,
    /// The result of [`identity_if_linked`] for each directory that has been examined.
    linked_files: HashMap<WorkspacePath, Option<(u64, u64)>>,
    /// The user's `core.excludesFile`.
    global: Option<Gitignore>,
}

impl GitIgnoreRules {
    pub(super) fn new(project: &WorkspacePath) -> Self {
        Self {
            project: project.clone(),
            patterns: HashMap::new(),
            linked_files: HashMap::new(),
            global: None,
        }
    }

    /// The directories to which a file's patterns apply, under its own name or through a link in a
    /// directory around it or the project.
    pub(super) fn directories_ruled_by(&mut self, file: &WorkspacePath) -> Vec<WorkspacePath> {
        let local = local_path(file);
        let name = PATTERN_FILES.iter().find(|it| local.ends_with(it));
        let mut directories =
            Vec::from_iter(name.and_then(|it| file.ancestors().nth(it.split('/').count())));
        if GLOBAL_FILE.as_deref() == Some(local) {
            directories.push(self.project.clone());
        }
        for directory in file.ancestors().skip(1).chain([self.project.clone()]) {
            let linked = self
                .linked_files
                .entry(directory.clone())
                .or_insert_with_key(identity_if_linked);
            if linked.is_some() && *linked == local.metadata().ok().map(|it| (it.dev(), it.ino())) {
                directories.push(directory);
            }
        }
        directories
    }

    /// Whether a pattern matches the path itself. Callers track ignored ancestors.
    pub(super) fn is_ignored(&mut self, path: &WorkspacePath, is_directory: bool) -> bool {
        let verdict = |patterns: &Gitignore| {
            let matched = patterns.matched(local_path(path), is_directory);
            (!matched.is_none()).then(|| matched.is_ignore())
        };
        for directory in path.ancestors().skip(1) {
            let patterns = self.patterns.entry(directory);
            let patterns = patterns.or_insert_with_key(|it| read_patterns(it, &self.project));
            if let Some(is_ignored) = verdict(patterns) {
                return is_ignored;
            }
        }
        let read_global = || {
            GitignoreBuilder::new(local_path(&self.project))
                .build_global()
                .0
        };
        verdict(self.global.get_or_insert_with(read_global)) == Some(true)
    }
}

/// The device and inode behind a directory's `.gitignore`, if that is a symbolic or hard link.
fn identity_if_linked(directory: &WorkspacePath) -> Option<(u64, u64)> {
    let path = local_path(directory).join(".gitignore");
    let file = path.metadata().ok()?;
    (file.nlink() > 1 || path.is_symlink()).then(|| (file.dev(), file.ino()))
}

/// Patterns that match the project itself, as the `*` of a repository of dotfiles does, are left out.
fn read_patterns(directory: &WorkspacePath, project: &WorkspacePath) -> Gitignore {
    let files = PATTERN_FILES.map(|name| local_path(directory).join(name));
    let contents = files
        .iter()
        .filter(|it| it.is_file())
        .flat_map(std::fs::read);
    let texts = Vec::from_iter(contents.map(|it| String::from_utf8_lossy(&it).into_owned()));
    let mut lines = Vec::from_iter(
        texts
            .iter()
            .flat_map(|it| it.trim_start_matches('\u{feff}').lines()),
    );
    let build = |lines: &[&str]| {
        let mut builder = GitignoreBuilder::new(local_path(directory));
        for line in lines {
            let _other_lines_apply = builder.add_line(None, line);
        }
        builder.build().unwrap_or_else(|_| Gitignore::empty())
    };
    let is_own = directory.starts_with(project);
    if is_own && files.iter().any(|it| is_unreadable(it)) {
        return build(&["*"]);
    }
    let matches_project = |patterns: &Gitignore| {
        let mut around_project = project
            .ancestors()
            .take_while(|it| !directory.starts_with(it));
        project.starts_with(directory)
            && around_project.any(|it| patterns.matched(local_path(&it), true).is_ignore())
    };
    let patterns = build(&lines);
    if !matches_project(&patterns) {
        return patterns;
    }
    lines.retain(|line| !matches_project(&build(&[line])));
    build(&lines)
}

/// Whether a file is behind a link that leads nowhere, or may not be read.
fn is_unreadable(file: &Path) -> bool {
    let access = rustix::fs::access(file, rustix::fs::Access::READ_OK);
    access.is_err_and(|error| error == rustix::io::Errno::ACCESS || file.is_symlink())
}
