//! What is known about the content of a path: from the manifest, or from an earlier task.

use std::collections::BTreeMap;
use std::io::{self, Read};

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use swarm_protocol::Hash;
use swarm_protocol::workspace::{EntryKind, FileContent, FileTime, WorkspaceEntry, WorkspacePath};

use crate::files::tree::{FileStatus, FileTree, LocalFileKind};

/// Enough about a file to recognize it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum FileVersion {
    Hashed {
        len: u64,
        hash: Hash,
    },
    /// A file whose content was never read, and of which there may be no other copy.
    Stamped {
        len: u64,
        modified: FileTime,
    },
    Symlink(ByteBuf),
    Directory,
}

/// The claims by local path.
pub(super) type PathClaims = BTreeMap<WorkspacePath, PathClaim>;

/// What the results so far have done to a local path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PathClaim {
    pub(super) task_index: u32,
    /// Whether other tasks did the same, so that a retry of this one may not undo it.
    pub(super) is_shared: bool,
    pub(super) effect: ClaimedEffect,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ClaimedEffect {
    Wrote(FileVersion),
    /// The file was appended to, which made it `len` bytes long.
    Appended {
        len: u64,
    },
    /// Only the time changed, and the mode if there is one.
    Touched {
        mode: Option<u32>,
    },
    Removed,
}

impl FileVersion {
    pub(super) fn of(entry: &WorkspaceEntry) -> Self {
        match entry.kind {
            EntryKind::File {
                len,
                content: FileContent::Sent(hash),
            } => Self::Hashed { len, hash },
            EntryKind::File { len, .. } => Self::Stamped {
                len,
                modified: entry.modified,
            },
            EntryKind::Directory(_) => Self::Directory,
            EntryKind::Symlink(ref target) => Self::Symlink(target.clone()),
        }
    }

    pub(super) const fn is_stamped(&self) -> bool {
        matches!(self, Self::Stamped { .. })
    }

    /// Whether the file at `path`, which has this status, is this version.
    pub(super) fn matches(
        &self,
        tree: &mut FileTree,
        path: &WorkspacePath,
        status: &FileStatus,
    ) -> io::Result<bool> {
        Ok(match (self, status.kind) {
            (Self::Hashed { len, hash }, LocalFileKind::Regular) => {
                status.len == *len && starts_with(tree, path, *len, *hash)?
            }
            (Self::Stamped { len, modified }, LocalFileKind::Regular) => {
                status.len == *len && status.modified == *modified
            }
            (Self::Symlink(target), LocalFileKind::Symlink) => tree.read_link(path)? == **target,
            (Self::Directory, LocalFileKind::Directory) => true,
            _ => false,
        })
    }
}

/// Whether the first `len` bytes of a file have this hash. An unreadable file does not match.
pub(super) fn starts_with(
    tree: &mut FileTree,
    path: &WorkspacePath,
    len: u64,
    hash: Hash,
) -> io::Result<bool> {
    let file = match tree.open(path, OFlags::RDONLY) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(false),
        result => result?,
    };
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(file.take(len))?;
    Ok(hasher.finalize().as_bytes() == hash.as_bytes())
}
