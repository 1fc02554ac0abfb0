//! Paths as a sandbox sees them: the symbolic links on the way to a file, and which files belong to
//! the system.
//!
//! Invariant: every path that this module returns is absolute, and has no link among its parents.

use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use swarm_protocol::workspace::WorkspacePath;

/// The directories that are in every sandbox's `PATH`, in their order.
pub(super) const STANDARD_DIRECTORIES: [&str; 3] = ["/usr/local/bin", "/usr/bin", "/bin"];
/// Maximum number of symbolic links on the way to a file, as in Linux.
const LINKS_MAX: usize = 40;

/// The directory that stands for `/`. Tests use one with a made-up system.
#[derive(Clone, Debug)]
pub(super) struct FileSystemRoot(PathBuf);

/// An existing file or directory, with the symbolic links that lead to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LinkRoute {
    /// In the order in which they are followed.
    pub links: Vec<PathBuf>,
    pub target: PathBuf,
}

impl FileSystemRoot {
    pub(super) fn new(directory: impl Into<PathBuf>) -> Self {
        Self(directory.into())
    }

    /// Where this process finds `path`.
    pub(super) fn local(&self, path: &Path) -> PathBuf {
        self.0.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// Does not follow a final link.
    pub(super) fn metadata(&self, path: &Path) -> Option<Metadata> {
        fs::symlink_metadata(self.local(path)).ok()
    }

    pub(super) fn is_directory(&self, path: &Path) -> bool {
        self.metadata(path).is_some_and(|it| it.is_dir())
    }

    /// The sorted entries of a directory. Empty if it cannot be listed.
    pub(super) fn children(&self, directory: &Path) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.local(directory)).into_iter().flatten();
        let mut names: Vec<_> = entries.flatten().map(|it| it.file_name()).collect();
        names.sort();
        names.iter().map(|name| directory.join(name)).collect()
    }

    /// Follows an absolute path as the kernel does. `None` if it leads nowhere.
    pub(super) fn route(&self, path: &Path) -> Option<LinkRoute> {
        let reversed_names = |path: &Path| Vec::from_iter(path.iter().rev().map(OsString::from));
        let mut pending = reversed_names(path);
        let mut links = Vec::new();
        let mut target = PathBuf::from("/");
        while let Some(name) = pending.pop() {
            match name.as_bytes() {
                b"." => {}
                b".." => drop(target.pop()),
                b"/" => target = PathBuf::from("/"),
                _ => {
                    target.push(name);
                    if self.metadata(&target)?.is_symlink() {
                        if links.len() == LINKS_MAX {
                            return None;
                        }
                        pending.extend(reversed_names(&fs::read_link(self.local(&target)).ok()?));
                        links.push(target.clone());
                        target.pop();
                    }
                }
            }
        }
        Some(LinkRoute { links, target })
    }

    /// The path without any symbolic link.
    pub(super) fn resolve(&self, path: &Path) -> Option<PathBuf> {
        self.route(path).map(|route| route.target)
    }
}

impl LinkRoute {
    /// The links, and then the target.
    pub(super) fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.links.iter().chain([&self.target])
    }
}

/// Whether a path is in a directory such as `/usr`, of which a sandbox shows the node's own unless
/// layers replace the whole root.
pub(super) fn is_system_path(path: &Path) -> bool {
    workspace_path(path).is_none_or(|path| path.mount_point().is_none())
}

pub(super) fn is_standard_directory(directory: &Path) -> bool {
    STANDARD_DIRECTORIES
        .iter()
        .any(|it| Path::new(it) == directory)
}

/// `None` unless the path is absolute and normalized.
pub(super) fn workspace_path(path: &Path) -> Option<WorkspacePath> {
    WorkspacePath::new(path.as_os_str().as_bytes()).ok()
}

/// The last component. Empty if there is none, or if it is not UTF-8.
pub(super) fn file_name(path: &Path) -> &str {
    path.file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default()
}

pub(super) fn is_executable(metadata: &Metadata) -> bool {
    metadata.is_file() && metadata.mode() & 0o111 != 0
}

/// Whether a regular file is worth opening to see if it is a program or a shared library.
pub(super) fn may_be_binary(path: &Path, metadata: &Metadata) -> bool {
    let name = file_name(path);
    is_executable(metadata) || name.ends_with(".so") || name.contains(".so.")
}

/// Whether a library belongs to the NVIDIA driver, and so must match the node's kernel module.
pub(super) fn is_driver_library(path: &Path) -> bool {
    let name = file_name(path);
    name.starts_with("libcuda.so") || name.starts_with("libnvidia-")
}

/// Whether `word` is in a list that is separated by spaces.
pub(super) fn is_listed(word: &str, list: &str) -> bool {
    list.split(' ').any(|listed| listed == word)
}
