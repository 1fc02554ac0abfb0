//! Follows symbolic links, and finds the other names that they give a file.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Dir, FileType};
use swarm_protocol::workspace::WorkspacePath;

use super::is_temporary_directory;
use crate::quiet_open::open_quietly;

/// Maximum number of symbolic links in one path, as on Linux.
pub const SYMLINKS_MAX: usize = 40;
/// How many entries of a directory are searched for links.
const SEARCHED_ENTRIES_MAX: usize = 50_000;

/// Where a symbolic link is, and the real location to which it leads.
pub type SymbolicLink = (WorkspacePath, WorkspacePath);

/// The links in the directories around the working directory and around each path that is asked about.
pub(super) struct LinkAliases {
    working_directory: WorkspacePath,
    links_by_target: HashMap<WorkspacePath, Vec<WorkspacePath>>,
    searched_directories: HashSet<WorkspacePath>,
}

impl LinkAliases {
    pub(super) fn new(working_directory: &WorkspacePath) -> Self {
        Self {
            working_directory: working_directory.clone(),
            links_by_target: HashMap::new(),
            searched_directories: HashSet::new(),
        }
    }

    /// Returns whether the link is new. One such as `up -> ..` does not count, since a pattern for
    /// it is not meant for the whole project.
    pub(super) fn add(&mut self, (link, target): &SymbolicLink) -> bool {
        if target.mount_point().is_none()
            || link.starts_with(target)
            || self.working_directory.starts_with(target)
        {
            return false;
        }
        let links = self.links_by_target.entry(target.clone()).or_default();
        let is_new = !links.contains(link);
        links.extend(is_new.then(|| link.clone()));
        is_new
    }

    /// The links to a path, or to a directory around it.
    pub(super) fn links_leading_to(&mut self, path: &WorkspacePath) -> Vec<SymbolicLink> {
        if self.searched_directories.is_empty() {
            self.search_upward(self.working_directory.clone());
        }
        path.parent()
            .into_iter()
            .for_each(|it| self.search_upward(it));
        if self.links_by_target.is_empty() {
            return Vec::new();
        }
        let mut found = Vec::new();
        for target in path.ancestors() {
            let links = self.links_by_target.get(&target).into_iter().flatten();
            found.extend(links.map(|link| (link.clone(), target.clone())));
        }
        found
    }

    fn search_upward(&mut self, start: WorkspacePath) {
        for directory in start.ancestors() {
            if !self.searched_directories.insert(directory.clone()) {
                return;
            }
            if directory.mount_point().is_none() || is_temporary_directory(&directory) {
                continue;
            }
            let listing = open_quietly(local_path(&directory))
                .ok()
                .and_then(|it| Dir::new(it).ok());
            for entry in listing
                .into_iter()
                .flatten()
                .flatten()
                .take(SEARCHED_ENTRIES_MAX)
            {
                if matches!(entry.file_type(), FileType::Symlink | FileType::Unknown)
                    && let Ok(link) = directory.join(entry.file_name().to_bytes())
                    && local_path(&link).is_symlink()
                    && let Some(target) = real_path(local_path(&link))
                {
                    self.add(&(link, target));
                }
            }
        }
    }
}

/// The name that a link gives a path at or below its target.
pub(super) fn through(
    path: &WorkspacePath,
    (link, target): &SymbolicLink,
) -> Option<WorkspacePath> {
    let inside = local_path(path).strip_prefix(local_path(target)).ok()?;
    to_workspace_path(local_path(link).join(inside).components().collect())
}

/// The symbolic links that an absolute path leads through.
pub fn links_on_the_way(path: &Path) -> Vec<SymbolicLink> {
    let (mut links, mut pending) = (Vec::new(), vec![path.to_owned()]);
    while let Some(path) = pending.pop().filter(|_| links.len() <= SYMLINKS_MAX) {
        // With `/` or `/.` after a link, the kernel would follow it instead of reading it.
        for link in PathBuf::from_iter(path.components()).ancestors() {
            if let Ok(text) = link.read_link()
                && let Some(pair) = real_location(link).zip(real_path(link))
            {
                pending.extend(link.parent().map(|directory| directory.join(text)));
                links.push(pair);
            }
        }
    }
    links
}

/// Whether Linux would refuse to follow a link with `fs.protected_symlinks`, which does not protect
/// a program that resolves links by itself.
pub fn is_foreign_link(link: &WorkspacePath) -> bool {
    const STICKY_AND_WORLD_WRITABLE: u32 = 0o1002;

    let path = local_path(link);
    let directory = path.parent().and_then(|it| it.metadata().ok());
    let Some((link, directory)) = path.symlink_metadata().ok().zip(directory) else {
        return false;
    };
    directory.mode() & STICKY_AND_WORLD_WRITABLE == STICKY_AND_WORLD_WRITABLE
        && link.uid() != directory.uid()
        && link.uid() != rustix::process::geteuid().as_raw()
}

/// Where a path leads.
pub fn real_path(path: &Path) -> Option<WorkspacePath> {
    to_workspace_path(path.canonicalize().ok()?)
}

/// Where a path is, without following its last component.
pub(super) fn real_location(path: &Path) -> Option<WorkspacePath> {
    to_workspace_path(path.parent()?.canonicalize().ok()?.join(path.file_name()?))
}

pub(crate) fn local_path(path: &WorkspacePath) -> &Path {
    Path::new(OsStr::from_bytes(path.as_bytes()))
}

pub(crate) fn to_workspace_path(path: PathBuf) -> Option<WorkspacePath> {
    WorkspacePath::new(path.as_os_str().as_bytes()).ok()
}
