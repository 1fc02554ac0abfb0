//! Recognizes the local paths that a result or a download may not change unless the user names them:
//! ignore files, git's hooks and configuration, and swarm's own state.
//!
//! Elsewhere: `apply::policy` and `download` decide what counts as naming them.

use std::collections::HashSet;
use std::path::Path;

use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::{
    GuardedFile, IGNORE_FILE_NAME, guarded_file, is_ignore_file, links_on_the_way, real_path,
};
use swarm_workspace::state::{
    all_state_directories, is_node_data_directory, persistent_cache_path,
};

use super::tree::{as_std_path, to_workspace_path};

/// Why a path is protected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProtectionKind {
    IgnoreFile,
    GitFile,
    OwnState,
}

/// The protection of one path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Protection {
    pub(super) kind: ProtectionKind,
    /// The directory that the path governs or belongs to, such as the repository of a hook.
    pub(super) owner: WorkspacePath,
}

/// Examines each directory once, so a value should not outlast a batch of changes.
pub(super) struct ProtectedPaths {
    destination: WorkspacePath,
    /// The real paths of swarm's directories, and the links on the way to them.
    state_paths: Vec<WorkspacePath>,
    /// The real path of each ignore file that is a link, as to `.gitignore`, and its directory.
    linked_ignore_files: Vec<(WorkspacePath, WorkspacePath)>,
    examined_directories: HashSet<WorkspacePath>,
}

impl ProtectedPaths {
    /// The user has chosen the `destination`, so a directory around it does not count as swarm's.
    pub(super) fn new(destination: &WorkspacePath) -> Self {
        let mut state_paths = Vec::new();
        for directory in all_state_directories()
            .into_iter()
            .chain(persistent_cache_path())
        {
            let links = links_on_the_way(&directory).into_iter();
            state_paths.extend(links.map(|(link, _)| link));
            state_paths.extend(real_location(&directory));
        }
        Self {
            destination: destination.clone(),
            state_paths,
            linked_ignore_files: Vec::new(),
            examined_directories: HashSet::new(),
        }
    }

    pub(super) fn protection_of(&mut self, path: &WorkspacePath) -> Option<Protection> {
        self.examine_around(path);
        let protection = |kind, owner| Some(Protection { kind, owner });
        let mut state_paths = self.state_paths.iter();
        if let Some(owner) =
            state_paths.find(|it| path.starts_with(it) && !self.destination.starts_with(it))
        {
            return protection(ProtectionKind::OwnState, owner.clone());
        }
        if is_ignore_file(path) {
            return protection(ProtectionKind::IgnoreFile, path.parent()?);
        }
        if let Some((_, owner)) = self.linked_ignore_files.iter().find(|(it, _)| it == path) {
            return protection(ProtectionKind::IgnoreFile, owner.clone());
        }
        match guarded_file(path)? {
            (GuardedFile::GitHook | GuardedFile::GitConfiguration, repository) => {
                protection(ProtectionKind::GitFile, repository)
            }
            _ => None,
        }
    }

    /// Finds the ignore files and node directories above a path.
    pub(super) fn examine_around(&mut self, path: &WorkspacePath) {
        for directory in path.ancestors().skip(1) {
            if !self.examined_directories.insert(directory.clone()) {
                break;
            }
            self.examine(directory);
        }
    }

    fn examine(&mut self, directory: WorkspacePath) {
        let local = as_std_path(&directory);
        let ignore_file = local.join(IGNORE_FILE_NAME);
        if let Ok(text) = ignore_file.read_link()
            && let Some(target) = real_location(&local.join(text))
        {
            self.linked_ignore_files.push((target, directory.clone()));
        }
        if is_node_data_directory(local) {
            self.state_paths.push(directory);
        }
    }
}

/// Like [`real_path`], for a path that need not exist.
fn real_location(path: &Path) -> Option<WorkspacePath> {
    let (existing, real) = path.ancestors().find_map(|it| Some((it, real_path(it)?)))?;
    let missing = path.strip_prefix(existing).ok()?;
    let mut location = as_std_path(&real).to_owned();
    location.extend(missing);
    to_workspace_path(&location).ok()
}
