//! Directory listings, and the resolution of symbolic links.

use std::ffi::OsStr;
use std::fs::{self, FileType};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};

use swarm_protocol::workspace::WorkspacePath;

use swarm_workspace::selector::is_reserved_name;

use super::PrefixError;

/// The most symbolic links that Linux follows in one path.
pub(super) const SYMLINKS_MAX: usize = 40;

/// An entry of a directory.
#[derive(Clone, Debug)]
pub(super) struct ListedFile {
    pub(super) path: PathBuf,
    pub(super) file_type: FileType,
}

/// A path without symbolic links, and the links that led to it.
pub(super) struct ResolvedPath {
    pub(super) target: PathBuf,
    /// In the order in which they were followed. None has a link among its parents.
    pub(super) links: Vec<PathBuf>,
}

impl ResolvedPath {
    /// Resolves an absolute path, which must exist.
    pub(super) fn of(path: &Path) -> io::Result<Self> {
        let mut resolved = Self {
            target: PathBuf::new(),
            links: Vec::new(),
        };
        resolved.follow(path)?;
        Ok(resolved)
    }

    fn follow(&mut self, path: &Path) -> io::Result<()> {
        for component in path.components() {
            push_component(&mut self.target, component);
            if fs::symlink_metadata(&self.target)?.is_symlink() {
                if self.links.len() == SYMLINKS_MAX {
                    return Err(rustix::io::Errno::LOOP.into());
                }
                let link_target = fs::read_link(&self.target)?;
                self.links.push(self.target.clone());
                self.target.pop();
                self.follow(&link_target)?;
            }
        }
        Ok(())
    }
}

/// The entries of a directory, sorted by name.
pub(super) fn list(directory: &Path) -> Result<Vec<ListedFile>, PrefixError> {
    let read_error = PrefixError::reading(directory);
    let mut files = Vec::new();
    let is_reserved = |it: &fs::DirEntry| is_reserved_name(it.file_name().as_encoded_bytes());
    let children = fs::read_dir(directory).map_err(&read_error)?;
    for entry in children.filter(|it| !it.as_ref().is_ok_and(is_reserved)) {
        let entry = entry.map_err(&read_error)?;
        files.push(ListedFile {
            path: entry.path(),
            file_type: entry.file_type().map_err(&read_error)?,
        });
    }
    files.sort_unstable_by(|a, b| a.path.as_os_str().cmp(b.path.as_os_str()));
    Ok(files)
}

/// Appends what is below `directory`, in sorted order: files, symbolic links and empty directories.
/// A directory that is not wanted is not entered.
pub(super) fn walk(
    directory: &Path,
    is_wanted: &mut dyn FnMut(&ListedFile) -> bool,
    files: &mut Vec<ListedFile>,
) -> Result<(), PrefixError> {
    for file in list(directory)? {
        if !is_wanted(&file) {
            continue;
        }
        let count_before = files.len();
        if file.file_type.is_dir() {
            walk(&file.path, is_wanted, files)?;
        }
        if files.len() == count_before && name_of(&file.path) != "__pycache__" {
            files.push(file);
        }
    }
    Ok(())
}

/// The last component, for comparison with known names. Empty if it is not UTF-8.
pub(super) fn name_of(path: &Path) -> &str {
    path.file_name().and_then(OsStr::to_str).unwrap_or_default()
}

/// Joins two paths, and removes `..` without looking at the file system.
pub(super) fn join_lexically(directory: &Path, relative: &Path) -> PathBuf {
    let mut path = directory.to_owned();
    for component in relative.components() {
        push_component(&mut path, component);
    }
    path
}

/// Whether a path has no `..`.
pub(super) fn is_normal(path: &Path) -> bool {
    path.components().all(|it| it != Component::ParentDir)
}

/// Whether a path is in a directory such as `/usr`, where nothing can be mounted.
pub(super) fn is_system_path(path: &Path) -> bool {
    WorkspacePath::new(path.as_os_str().as_bytes()).is_ok_and(|it| it.mount_point().is_none())
}

fn push_component(path: &mut PathBuf, component: Component<'_>) {
    match component {
        Component::CurDir => {}
        Component::ParentDir => {
            path.pop();
        }
        _ => path.push(component),
    }
}
