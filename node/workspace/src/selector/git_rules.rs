//! Which files git ignores. They are often large or private, and rarely needed.
//!
//! These rules only decide what is sent before a task asks for it, so a file that cannot be read or
//! parsed counts as empty.

use std::collections::HashMap;

use ignore::gitignore::{Gitignore, GitignoreBuilder};
use swarm_protocol::workspace::WorkspacePath;

use super::local_path;

/// The files whose patterns apply to a directory and everything below, in increasing precedence.
const PATTERN_FILES: [&str; 2] = [".git/info/exclude", ".gitignore"];

pub(super) struct GitIgnoreRules {
    project: WorkspacePath,
    /// The patterns of each directory that has been examined.
    patterns: HashMap<WorkspacePath, Gitignore>,
    /// The user's `core.excludesFile`.
    global: Option<Gitignore>,
}

impl GitIgnoreRules {
    pub(super) fn new(project: &WorkspacePath) -> Self {
        Self {
            project: project.clone(),
            patterns: HashMap::new(),
            global: None,
        }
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

/// The directory to which a file's patterns apply, if it is one in which git looks for them.
pub fn directory_of_git_rules(file: &WorkspacePath) -> Option<WorkspacePath> {
    let name = PATTERN_FILES
        .iter()
        .find(|it| local_path(file).ends_with(it))?;
    file.ancestors().nth(name.split('/').count())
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
