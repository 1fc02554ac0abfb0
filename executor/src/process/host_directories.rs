//! Host directories that a sandbox mounts: shared directories, and the installation prefixes of
//! allowed programs.
//!
//! Invariant: symlinks in such a path are resolved and checked once, at node startup. A symlink
//! that appears later is never followed, because others may be able to write to a parent directory,
//! such as tasks of another machine on the same NAS.

use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{Mode, OFlags, open, statfs};
use rustix::process::geteuid;
use swarm_protocol::DIRECTORY_LABEL_PREFIX;

/// The most symbolic links that Linux follows in one path.
pub(super) const LINKS_MAX: usize = 40;
/// The `statfs` types of file systems that other machines may write to: NFS, CIFS, SMB2, FUSE, 9P,
/// Ceph, Lustre and GPFS.
const NETWORK_FILE_SYSTEMS: [u32; 8] = [
    0x6969,
    0xFF53_4D42,
    0xFE53_4D42,
    0x6573_5546,
    0x0102_1997,
    0x00C3_6400,
    0x0BD0_0BD0,
    0x4750_4653,
];

/// A host directory that is mounted into command sandboxes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SandboxHostMount {
    /// The path as configured by the node's owner, which is also the mount point in the sandbox.
    pub path: PathBuf,
    /// The symlink-free path that `path` resolved to at node startup.
    pub(super) resolved: PathBuf,
    pub(crate) is_writable: bool,
}

/// Why a directory cannot be mounted for a task.
#[derive(Debug, thiserror::Error)]
pub(super) enum OpenHostDirectoryError {
    #[error("cannot open the directory `{}`", .path.display())]
    Open { path: PathBuf, source: io::Error },
    #[error(
        "`{}` was redirected by a symbolic link after the node started; \
         verify it and restart the node",
        .0.display()
    )]
    Redirected(PathBuf),
}

impl SandboxHostMount {
    /// Resolves a path, which need not exist yet.
    pub fn resolve(path: &Path, is_writable: bool) -> Self {
        Self {
            path: path.to_owned(),
            resolved: resolve(path),
            is_writable,
        }
    }

    /// The directory at `path`, which is at or below this one. Opening it follows no symbolic link.
    pub(super) fn subdirectory(&self, path: &Path) -> Option<Self> {
        let mut resolved = self.resolved.clone();
        resolved.extend(path.strip_prefix(&self.path).ok()?);
        Some(Self {
            path: path.to_owned(),
            resolved,
            is_writable: self.is_writable,
        })
    }

    /// Whether someone could make this path point to another directory: a sandboxed command with
    /// access to the `writable` directories, or whoever controls a symlink in the path. The node
    /// would then mount that other directory after its next start.
    pub(super) fn is_redirectable(&self, writable: &[PathBuf]) -> bool {
        let is_in_writable = |path: &Path| {
            writable
                .iter()
                .any(|ancestor| path != ancestor && path.starts_with(ancestor))
        };
        let mut links = Vec::new();
        find_links(&self.path, &mut links);
        is_in_writable(&self.resolved)
            || links
                .iter()
                .any(|link| is_in_writable(link) || is_untrusted_link(link))
    }

    /// Opens the directory and verifies that no symlink was followed.
    pub(super) fn open(&self) -> Result<OwnedFd, OpenHostDirectoryError> {
        let failed = |source| OpenHostDirectoryError::Open {
            path: self.path.clone(),
            source,
        };
        // Without `O_PATH`, the node would need read permission on the directory.
        #[cfg(target_os = "linux")]
        let access = OFlags::PATH;
        #[cfg(not(target_os = "linux"))]
        let access = OFlags::RDONLY;
        let directory = open(
            &self.resolved,
            access | OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        )
        .map_err(|errno| failed(errno.into()))?;
        let opened =
            fs::read_link(format!("/proc/self/fd/{}", directory.as_raw_fd())).map_err(failed)?;
        if opened != self.resolved {
            return Err(OpenHostDirectoryError::Redirected(self.path.clone()));
        }
        Ok(directory)
    }
}

/// The node label that advertises a shared directory.
pub(super) fn label(directory: &SandboxHostMount) -> (String, String) {
    let mode = if directory.is_writable { "rw" } else { "ro" };
    (
        format!("{DIRECTORY_LABEL_PREFIX}{}", directory.path.display()),
        mode.to_owned(),
    )
}

/// Resolves all symlinks in a path. Components that do not exist are left unchanged.
pub(super) fn resolve(path: &Path) -> PathBuf {
    path.canonicalize()
        .unwrap_or_else(|_| match (path.parent(), path.file_name()) {
            (Some(parent), Some(name)) => resolve(parent).join(name),
            _ => path.to_owned(),
        })
}

/// Adds the location of each symbolic link that resolving this path follows.
fn find_links(path: &Path, links: &mut Vec<PathBuf>) {
    for ancestor in path.ancestors() {
        let (Ok(target), Some(parent), Some(name)) = (
            fs::read_link(ancestor),
            ancestor.parent(),
            ancestor.file_name(),
        ) else {
            continue;
        };
        if links.len() < LINKS_MAX {
            let parent = resolve(parent);
            links.push(parent.join(name));
            find_links(&parent.join(target), links);
        }
    }
}

/// Whether a symbolic link belongs to another user, or is on a file system that other machines may
/// write to.
fn is_untrusted_link(link: &Path) -> bool {
    let is_ours = fs::symlink_metadata(link)
        .is_ok_and(|metadata| [0, geteuid().as_raw()].contains(&metadata.uid()));
    let file_system = link.parent().and_then(|parent| statfs(parent).ok());
    let is_local =
        file_system.is_some_and(|stats| !NETWORK_FILE_SYSTEMS.contains(&(stats.f_type as u32)));
    !(is_ours && is_local)
}
