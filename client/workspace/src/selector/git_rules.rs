//! Which files git ignores. They are often large or private, and rarely needed.
//!
//! These rules only decide what is sent before a task asks for it, so a line that cannot be parsed is skipped.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use ignore::gitignore::{Gitignore, GitignoreBuilder, gitconfig_excludes_path};
use swarm_protocol::workspace::WorkspacePath;

use super::ignore_rules::IGNORES_CASE;
use super::local_path;

pub(super) struct GitIgnoreRules {
    project: Option<WorkspacePath>,
    home: Option<WorkspacePath>,
    directories: HashMap<WorkspacePath, DirectoryPatterns>,
}

struct DirectoryPatterns {
    patterns: Gitignore,
    /// Whether it is a work tree or the project, so that the patterns of outer directories do not apply.
    is_top: bool,
}

impl GitIgnoreRules {
    pub(super) fn new(project: Option<&WorkspacePath>, home: Option<&WorkspacePath>) -> Self {
        Self {
            project: project.cloned(),
            home: home.cloned(),
            directories: HashMap::new(),
        }
    }

    /// Whether a pattern matches the path itself. Callers track ignored ancestors.
    pub(super) fn is_ignored(&mut self, path: &WorkspacePath, is_directory: bool) -> bool {
        // A repository of dotfiles in the home directory tends to ignore everything.
        let is_below_home = |it: &WorkspacePath| Some(it) != self.home.as_ref();
        for directory in path.ancestors().skip(1).take_while(is_below_home) {
            let read = |it: &WorkspacePath| {
                DirectoryPatterns::read(local_path(it), self.project.as_ref() == Some(it))
            };
            let known = self.directories.entry(directory).or_insert_with_key(read);
            let matched = known.patterns.matched(local_path(path), is_directory);
            if known.is_top || !matched.is_none() {
                return matched.is_ignore();
            }
        }
        false
    }
}

impl DirectoryPatterns {
    fn read(directory: &Path, is_project: bool) -> Self {
        let is_top = is_project || directory.join(".git").exists();
        // In increasing precedence.
        let mut files = Vec::new();
        if is_top {
            files.extend(gitconfig_excludes_path());
            files.push(repository_of(directory).join("info/exclude"));
        }
        files.push(directory.join(".gitignore"));
        let mut builder = GitignoreBuilder::new(directory);
        let _always_succeeds = builder.case_insensitive(IGNORES_CASE);
        for content in files.iter().filter(|it| it.is_file()).flat_map(fs::read) {
            // The builder would stop at the first comment that is not UTF-8.
            let text = String::from_utf8_lossy(&content);
            for line in text.trim_start_matches('\u{feff}').lines() {
                let _other_lines_apply = builder.add_line(None, line);
            }
        }
        let patterns = builder.build().unwrap_or_else(|_| Gitignore::empty());
        Self { patterns, is_top }
    }
}

/// The repository of a work tree, which a linked work tree shares with the main one. See gitrepository-layout(5).
fn repository_of(work_tree: &Path) -> PathBuf {
    let own = work_tree.join(".git");
    let text = fs::read_to_string(&own).unwrap_or_default();
    let linked = text.trim_end().strip_prefix("gitdir: ");
    let repository = linked.map_or(own, |it| work_tree.join(it));
    let common = fs::read_to_string(repository.join("commondir")).unwrap_or_default();
    repository.join(common.trim_end())
}
