//! What an undo does to the disk.
//!
//! Invariant: no operation destroys content. What it takes away goes to the trash first.

use std::io::{self, Seek as _, SeekFrom};

use rustix::fs::OFlags;
use swarm_protocol::workspace::{FileTime, WorkspacePath};

use crate::files::apply::truncate_if_unchanged;
use crate::files::attributes::FileAttributes;
use crate::files::trash::roots::TrashSection;
use crate::files::trash::{KeepError, RunTrash, TaskResultId};
use crate::files::tree::{ConcurrentChangeError, FileStatus, FileTree, interruption_point};

/// Each `status` is that of the file when the operation was chosen. If it has changed since, the operation fails.
#[derive(Debug)]
pub(super) enum UndoOperation {
    /// Moves a file or a whole directory to the trash.
    Displace {
        path: WorkspacePath,
        status: FileStatus,
    },
    /// Renames to a vacant path.
    Rename {
        from: WorkspacePath,
        status: FileStatus,
        to: WorkspacePath,
    },
    /// Shortens a file to `len` bytes.
    Truncate {
        path: WorkspacePath,
        status: FileStatus,
        len: u64,
    },
    /// Gives a file the content of its `copy` in the trash, and keeps its inode.
    Rewrite {
        path: WorkspacePath,
        status: FileStatus,
        copy: WorkspacePath,
    },
    /// Creates a directory, or finishes one whose creation was interrupted.
    CreateDirectory {
        path: WorkspacePath,
        mode: u32,
        attributes: Option<FileAttributes>,
    },
    RemoveDirectory {
        path: WorkspacePath,
    },
    SetMetadata {
        path: WorkspacePath,
        mode: Option<u32>,
        modified: Option<FileTime>,
    },
}

impl UndoOperation {
    /// Whether an interruption can leave its path in a state that neither the run nor the user has made.
    pub(super) const fn has_intermediate_states(&self) -> bool {
        matches!(
            self,
            Self::Truncate { .. } | Self::Rewrite { .. } | Self::CreateDirectory { .. }
        )
    }

    pub(super) fn perform(&self, tree: &mut FileTree, trash: &mut RunTrash) -> io::Result<()> {
        match self {
            // Another name keeps the content, and one in the trash would raise its link count.
            Self::Displace { path, status } if has_other_name(tree, path, status) => {
                tree.check_unchanged(path, status)?;
                tree.remove_file(path)
            }
            Self::Displace { path, status } => {
                let kept = allot(tree, trash, path, status)?;
                rename(tree, path, status, &kept)
            }
            Self::Rename { from, status, to } => rename(tree, from, status, to),
            Self::Truncate { path, status, len } => {
                truncate(tree, trash, path, status, *len).map(drop)
            }
            Self::Rewrite { path, status, copy } => {
                let mut original = tree.open(copy, OFlags::RDONLY)?;
                let mut file = truncate(tree, trash, path, status, 0)?;
                interruption_point();
                io::copy(&mut original, &mut file)?;
                file.sync_data()
            }
            Self::CreateDirectory {
                path,
                mode,
                attributes,
            } => {
                if tree.status(path)?.is_none() {
                    tree.create_directory(path, 0o700)?;
                }
                if let Some(attributes) = attributes {
                    attributes.apply(&tree.open(path, OFlags::DIRECTORY)?)?;
                }
                tree.set_mode(path, *mode)
            }
            Self::RemoveDirectory { path } => tree.remove_directory(path),
            Self::SetMetadata {
                path,
                mode,
                modified,
            } => {
                mode.map_or(Ok(()), |mode| tree.set_mode(path, mode))?;
                modified.map_or(Ok(()), |time| tree.set_modified(path, time))
            }
        }
    }
}

fn has_other_name(tree: &mut FileTree, path: &WorkspacePath, status: &FileStatus) -> bool {
    !status.is_directory() && tree.link_count(path).is_some_and(|count| count > 1)
}

fn rename(
    tree: &mut FileTree,
    from: &WorkspacePath,
    status: &FileStatus,
    to: &WorkspacePath,
) -> io::Result<()> {
    let renamed = tree.rename_examined(from, status, to);
    if status.is_directory() {
        tree.forget_directories();
    }
    renamed
}

/// Copies the bytes after `len` to the trash, cuts them off, and returns the file for appending.
fn truncate(
    tree: &mut FileTree,
    trash: &mut RunTrash,
    path: &WorkspacePath,
    status: &FileStatus,
    len: u64,
) -> io::Result<std::fs::File> {
    if status.len > len {
        let disk_bytes = status.disk_bytes.min(status.len - len);
        let kept = allot(
            tree,
            trash,
            path,
            &FileStatus {
                disk_bytes,
                ..*status
            },
        )?;
        let mut source = tree.open(path, OFlags::RDONLY)?;
        source.seek(SeekFrom::Start(len))?;
        tree.copy_to(&mut source, &kept, status)?;
    }
    let file = tree.open_for_overwrite(path, status)?;
    interruption_point();
    match truncate_if_unchanged(&file, status, len)? {
        true => Ok(file),
        false => Err(io::Error::other(ConcurrentChangeError)),
    }
}

/// An unused path in the trash.
fn allot(
    tree: &mut FileTree,
    trash: &mut RunTrash,
    path: &WorkspacePath,
    status: &FileStatus,
) -> io::Result<WorkspacePath> {
    let kept = trash.allot(TaskResultId::CLIENT, path, status, TrashSection::Undone);
    tree.unused_path(&kept.map_err(KeepError::into_io)?, "")
}
