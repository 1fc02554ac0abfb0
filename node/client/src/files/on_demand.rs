//! Keeps a delivery or an undo from turning a hidden or ignored file into one that every job sends.
//!
//! Invariant: a path is recorded before the change that would expose it. One too many only costs a
//! retry, so it does not matter whether the change is then made.
//!
//! Source: decision 0212.

use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::{FileSelector, GuardedFile, directory_of_git_rules, guarded_file};
use walkdir::WalkDir;

use super::tree::{as_std_path, to_workspace_path};

/// Is told of all changes of a result or an undo, before the first is made.
pub(super) struct OnDemandKeeper<'a> {
    selector: &'a mut FileSelector,
    state_directory: &'a Path,
    error: Option<io::Error>,
}

impl<'a> OnDemandKeeper<'a> {
    pub(super) fn new(selector: &'a mut FileSelector, trash_root: &'a Path) -> Self {
        Self {
            selector,
            state_directory: trash_root.parent().unwrap_or(trash_root),
            error: None,
        }
    }

    /// Notes that the file or directory at `source` is about to appear at `path`.
    pub(super) fn before_new_name(&mut self, source: &WorkspacePath, path: &WorkspacePath) {
        let Some(private) = self.selector.private_ancestor(source) else {
            return;
        };
        // A directory that moves as a whole needs one record, which covers later files too.
        let (mut old, mut new) = (source.clone(), path.clone());
        while old != private
            && old.file_name() == new.file_name()
            && let Some(parents) = old.parent().zip(new.parent())
            && !as_std_path(&parents.1).exists()
        {
            (old, new) = parents;
        }
        self.keep(&new);
    }

    /// Notes that a file is about to be created, changed or removed, in case it has rules.
    pub(super) fn before_change(&mut self, path: &WorkspacePath) {
        if let Some(directory) = directory_of_git_rules(path) {
            self.keep_ignored_entries(&directory);
        } else if let Some((GuardedFile::CacheTag, directory)) = guarded_file(path)
            && as_std_path(path).exists()
        {
            self.keep(&directory);
        }
    }

    pub(super) fn keep(&mut self, path: &WorkspacePath) {
        if let Err(error) = self.selector.keep_on_demand(self.state_directory, path) {
            self.error = Some(error);
        }
    }

    /// The warning if something could not be recorded. A full disk must not prevent an undo.
    pub(super) fn finish(self) -> Option<String> {
        self.error.map(|error| format!("later jobs may send files that were hidden or git-ignored, because their paths cannot be recorded: {error}"))
    }

    fn keep_ignored_entries(&mut self, directory: &WorkspacePath) {
        let mut entries = WalkDir::new(as_std_path(directory))
            .follow_root_links(false)
            .min_depth(1)
            .into_iter()
            .filter_entry(|it| !it.file_name().as_bytes().starts_with(b"."));
        while let Some(entry) = entries.next() {
            let Ok(entry) = entry else { continue };
            let is_directory = entry.file_type().is_dir();
            if let Ok(path) = to_workspace_path(entry.path())
                && self.selector.is_ignored(&path, is_directory)
            {
                self.keep(&path);
                if is_directory {
                    entries.skip_current_dir();
                }
            }
        }
    }
}
