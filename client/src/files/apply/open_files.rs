//! Finds out who else uses a local file: the programs that have it open or locked, and its other names.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;

use rustix::fs::OFlags;
use rustix::process::{FlockType, fcntl_getlk};
use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::leases::{probe_lease, set_lease};

use crate::files::attributes::has_extended_attributes;
use crate::files::compound::{database_companions, journal_of_index};
use crate::files::tree::{
    FileStatus, FileTree, LocalFileKind, SETGID, as_std_path, to_workspace_path,
};

/// Whether a regular file has other hard links, or is known to be open.
pub(super) fn is_shared(tree: &mut FileTree, path: &WorkspacePath) -> bool {
    let opened = tree.open(path, OFlags::RDONLY);
    let opened = opened.or_else(|_| tree.open(path, OFlags::WRONLY));
    opened.is_ok_and(|file| {
        file.metadata().is_ok_and(|it| it.nlink() > 1) || refuses_lease(&file, libc::F_WRLCK)
    })
}

/// Whether a file has an owner, a group, an ACL or extended attributes of the user that a new file
/// beside it may lack.
pub(super) fn has_own_attributes(path: &WorkspacePath) -> bool {
    let path = as_std_path(path);
    let user = rustix::process::geteuid();
    let (Ok(file), Some(Ok(directory))) = (
        path.symlink_metadata(),
        path.parent().map(std::fs::metadata),
    ) else {
        return false;
    };
    if file.uid() != user.as_raw() {
        // Nobody else could give it its former time in an undo.
        return user.is_root();
    }
    let inherits_group = directory.mode() & SETGID != 0 || cfg!(target_os = "macos");
    let new_group = match inherits_group {
        true => directory.gid(),
        false => rustix::process::getegid().as_raw(),
    };
    file.gid() != new_group || has_extended_attributes(path)
}

/// Whether some process is known to have a regular file open for writing.
pub(in crate::files) fn is_open_for_writing(tree: &mut FileTree, path: &WorkspacePath) -> bool {
    let is_file = |status: FileStatus| status.kind == LocalFileKind::Regular;
    tree.status(path).is_ok_and(|it| it.is_some_and(is_file))
        && tree
            .open(path, OFlags::RDONLY)
            .is_ok_and(|file| refuses_lease(&file, libc::F_RDLCK))
}

/// A file anywhere in a directory that [is open for writing](is_open_for_writing).
pub(super) fn find_file_open_for_writing(directory: &WorkspacePath) -> Option<WorkspacePath> {
    let mut tree = FileTree::default();
    let entries = walkdir::WalkDir::new(as_std_path(directory)).follow_root_links(false);
    let mut paths = entries
        .into_iter()
        .flatten()
        .flat_map(|it| to_workspace_path(it.path()));
    paths.find(|it| is_open_for_writing(&mut tree, it))
}

/// Whether the journal of a database, or the database of a journal or its index, is open for writing. Its program
/// finds the other file by name.
pub(in crate::files) fn has_open_companion(path: &WorkspacePath) -> bool {
    let journal = journal_of_index(path);
    database_companions(journal.as_ref().unwrap_or(path))
        .iter()
        .any(|companion| {
            as_std_path(companion).is_file()
                && is_open_for_writing(&mut FileTree::default(), companion)
        })
}

/// Whether another process holds a POSIX lock on any part of a regular file.
pub(super) fn has_record_lock(tree: &mut FileTree, path: &WorkspacePath) -> bool {
    let is_file = |status: FileStatus| status.kind == LocalFileKind::Regular;
    let is_locked =
        |file: File| matches!(fcntl_getlk(file, &FlockType::WriteLock.into()), Ok(Some(_)));
    tree.status(path).is_ok_and(|it| it.is_some_and(is_file))
        && tree.open(path, OFlags::RDONLY).is_ok_and(is_locked)
}

/// Truncates a file unless it has changed since it was `examined`, and returns whether it has done so.
///
/// A lease makes another program's `open` wait from the check until the truncation. None is granted if the
/// file has another descriptor or owner, or on most network file systems.
pub(in crate::files) fn truncate_if_unchanged(
    file: &File,
    examined: &FileStatus,
    len: u64,
) -> io::Result<bool> {
    let _best_effort = set_lease(file, libc::F_WRLCK);
    let truncate = || {
        let is_unchanged =
            FileStatus::from_stat(&rustix::fs::fstat(file)?).is_unchanged_since(examined);
        if is_unchanged {
            file.set_len(len)?;
        }
        Ok(is_unchanged)
    };
    let truncated = truncate();
    let _there_may_be_none = set_lease(file, libc::F_UNLCK);
    truncated
}

fn refuses_lease(file: &File, lease: impl Into<libc::c_int>) -> bool {
    probe_lease(file, lease).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}
