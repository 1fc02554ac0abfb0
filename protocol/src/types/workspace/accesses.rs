//! The access log: the paths that a task has used, by which its result is checked against the
//! submitter's files.
//!
//! Invariant: a log is complete, or says that it is not. It may name more than the task has used. It
//! detects mistakes, and like the rest of a result it is untrusted input for the client.
//!
//! Source: decision 0191.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{
    DirectoryListing, EntryKind, FileChange, FileChangeKind, FileContent, WorkspaceManifest,
    WorkspacePath, WorkspaceTask, WriteScope, is_cache_name,
};
use crate::types::is_default;

/// Maximum total length of the paths that a node records for one task.
pub const ACCESS_LOG_BYTES_MAX: usize = 64 << 20;
/// Maximum number of [`AccessLog::unshipped_paths`].
pub const UNSHIPPED_PATHS_MAX: usize = 10_000;

/// The paths that a task has used. None leads through a symbolic link of the sandbox.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessLog {
    /// The paths of the workspace. Unless results may be reused, only those that are
    /// [unverified](WorkspaceManifest::is_unverified), were [not sent](WorkspaceManifest::is_unsent),
    /// [may be special files](WorkspaceManifest::may_be_special_file), or that the task has changed, locked,
    /// [observed after a change](AccessKinds::OBSERVED_AFTER_CHANGE)
    /// or used in a [decisive](AccessKinds::decisive) way, and a limited number of those that it has
    /// read, tested or [found absent](WorkspaceManifest::was_found_absent). Also the directories that it has
    /// listed and changed, what it has tried to remove in scratch space, and the files that it has
    /// tested and that not everyone may read.
    #[serde(skip_serializing_if = "is_default")]
    pub paths: BTreeMap<WorkspacePath, AccessKinds>,
    /// Those of the `paths` in `~/.cache` that the task has neither found nor rebuilt.
    #[serde(skip_serializing_if = "is_default")]
    pub absent_cache_entries: BTreeSet<WorkspacePath>,
    /// For a task that has failed, some of the paths that it did not find in system directories and
    /// shipped software, the latest first.
    #[serde(skip_serializing_if = "is_default")]
    pub missing_software: Vec<WorkspacePath>,
    /// One of the files that the task has left in scratch space, and that may be meant to last.
    #[serde(skip_serializing_if = "is_default")]
    pub discarded_file: Option<WorkspacePath>,
    /// One of the user's files in a shared directory that the task has removed, replaced or opened for overwriting.
    #[serde(skip_serializing_if = "is_default")]
    pub removed_shared_file: Option<WorkspacePath>,
    /// One of the paths in a shared directory that the task has created, renamed or otherwise changed.
    #[serde(skip_serializing_if = "is_default")]
    pub changed_shared_path: Option<WorkspacePath>,
    /// The paths of which the task has used metadata that a workspace does not have.
    #[serde(skip_serializing_if = "is_default")]
    pub unsent_metadata: BTreeMap<WorkspacePath, UnsentMetadata>,
    /// Whether the task has listed `/proc`, which has only its own processes.
    #[serde(skip_serializing_if = "is_default")]
    pub has_listed_processes: bool,
    /// Whether the task has asked for the host name, and that was not the submitter's.
    #[serde(skip_serializing_if = "is_default")]
    pub has_read_host_name: bool,
    /// The first files in `/etc` that a script, or a program that got them as arguments, did not find.
    #[serde(skip_serializing_if = "is_default")]
    pub missing_settings: BTreeSet<WorkspacePath>,
    /// The same for other programs, many of which look for their settings whatever they are asked to do.
    #[serde(skip_serializing_if = "is_default")]
    pub probed_settings: BTreeSet<WorkspacePath>,
    /// The first [`UNSHIPPED_PATHS_MAX`] paths that the task did not find in the part of the submitter's
    /// `/usr` that was shipped.
    #[serde(skip_serializing_if = "is_default")]
    pub unshipped_paths: BTreeSet<WorkspacePath>,
    /// The ports that the task has chosen to bind on all addresses or the loopback interface.
    #[serde(skip_serializing_if = "is_default")]
    pub bound_ports: BTreeSet<u16>,
    /// Whether paths are missing, because of [`ACCESS_LOG_BYTES_MAX`] or an unreadable process.
    #[serde(skip_serializing_if = "is_default")]
    pub is_incomplete: bool,
    /// Whether the task called `ptrace`, which does not work under a tracer.
    #[serde(skip_serializing_if = "is_default")]
    pub has_called_ptrace: bool,
}

/// What a task did with one path, whether or not anything was there.
///
/// Once it has replaced or removed a file, its later uses of the path are not recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AccessKinds(u32);

bitflags::bitflags! {
    impl AccessKinds: u32 {
        /// It tested whether the path exists, or followed it as a symbolic link.
        const LOOKED_UP = 1;
        /// It read the metadata, including the size and the time.
        const INSPECTED = 1 << 1;
        /// It opened, executed or linked the file, and so may depend on its content.
        const READ = 1 << 2;
        const LISTED = 1 << 3;
        /// It opened the file for appending.
        const APPENDED = 1 << 4;
        const LOCKED = 1 << 5;
        /// It created or truncated the file, or renamed another to the path, whatever was there.
        const WRITTEN = 1 << 6;
        const REMOVED = 1 << 7;
        /// It renamed the path, with everything below.
        const MOVED = 1 << 8;
        /// It opened the file in a way that keeps an existing one, and thereby created it.
        const CREATED = 1 << 9;
        /// It wrote the path with a call that would have failed if anything had been there.
        const EXCLUSIVE = 1 << 10;
        /// It got to the path by way of a symbolic link in the working directory.
        const VIA_PROJECT_LINK = 1 << 11;
        /// It took an exclusive lock on the whole file, unlike a reader or a database.
        const MUTEX = 1 << 12;
        /// It tried to rename something to the path.
        const RENAMED_TO = 1 << 13;
        /// It listed the directory, or tried to remove it, after it had written or removed an entry.
        const OBSERVED_AFTER_CHANGE = 1 << 14;
        /// A shell, `ls` or `find` listed the working directory or one outside the project, or tried to.
        /// Many other programs list those by themselves.
        const LISTED_ON_PURPOSE = 1 << 15;
        /// It ran `mkdir` without `-p`, whose exit status tells whether the path was free.
        const CLAIMED = 1 << 16;

        /// The accesses by which a task learns something about what was there.
        const OBSERVED = Self::LOOKED_UP.bits()
            | Self::INSPECTED.bits()
            | Self::READ.bits()
            | Self::LISTED.bits()
            | Self::MOVED.bits();
    }
}

/// The metadata of one file that a task has used, although it is neither sent nor delivered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct UnsentMetadata(u16);

bitflags::bitflags! {
    impl UnsentMetadata: u16 {
        /// The time of the last access, the last status change, or the creation.
        const TIMES = 1;
        /// The user or the group.
        const OWNER = 1 << 1;
        const LINK_COUNT = 1 << 2;
        /// It has also inspected a file with the same size and time, which may be the same file.
        const IDENTITY = 1 << 3;
        /// It has listed or read the extended attributes or the ACL, or tried to remove some.
        const ATTRIBUTES = 1 << 4;
        /// It has set an extended attribute or an ACL.
        const NEW_ATTRIBUTE = 1 << 5;
        /// It has written the file, and given it another name.
        const NEW_HARD_LINK = 1 << 6;
        /// It has compared the inodes and change times in this git index with those of its files.
        const INDEXED_STATUS = 1 << 7;
        /// It has asked whether it may write to the file, which depends on the owner and the mount.
        const WRITE_PERMISSION = 1 << 8;
        /// It has asked whether the directory is a mount point. A workspace is one file system.
        const MOUNT_POINT = 1 << 9;
        /// It has examined the directory in a scan that stays on one file system.
        const DEVICE = 1 << 10;
        /// It has added up the blocks of the file.
        const BLOCKS = 1 << 11;
        /// It has shown the size or the free space of the file system.
        const FREE_SPACE = 1 << 12;
        /// It has read or set inode flags, such as "immutable".
        const INODE_FLAGS = 1 << 13;
    }
}

impl UnsentMetadata {
    /// The smallest difference in [`BLOCKS`](Self::BLOCKS) that counts. File systems allocate the same file differently.
    pub const HOLE_BYTES_MIN: u64 = 64 << 10;
}

impl AccessKinds {
    /// Whether a task has done nothing with a path but test for it or read its status.
    pub const fn is_only_tested(self) -> bool {
        !self.is_empty() && Self::LOOKED_UP.union(Self::INSPECTED).contains(self)
    }

    /// Whether the task has examined a path without writing or creating it.
    pub fn is_only_observed(self) -> bool {
        self.intersects(Self::OBSERVED) && !self.intersects(Self::WRITTEN | Self::CREATED)
    }

    /// The accesses on which a task may have based its `changes`, so that these must not be applied
    /// after another task's change to the same path.
    ///
    /// Other tasks would race locally too, and cannot rely on seeing each other's files. But one that
    /// takes a lock does, and one that removes a file, or replaces it by a link, may have found a copy.
    pub fn decisive(has_lock: bool, changes: &[FileChange]) -> Self {
        let gives_up_file = changes.iter().any(|it| {
            matches!(
                it.kind,
                FileChangeKind::Remove | FileChangeKind::Symlink { .. }
            )
        });
        if gives_up_file || (has_lock && !changes.is_empty()) {
            Self::OBSERVED
        } else {
            Self::empty()
        }
    }
}

impl AccessLog {
    /// What the task did with a path. Empty if the log does not have it.
    pub fn kinds(&self, path: &WorkspacePath) -> AccessKinds {
        self.paths.get(path).copied().unwrap_or_default()
    }

    /// The accesses of which only the submitter can tell whether they have missed a file.
    pub fn unverified<'a>(
        &'a self,
        manifest: &WorkspaceManifest,
        task: &WorkspaceTask,
    ) -> impl Iterator<Item = (&'a WorkspacePath, AccessKinds)> {
        let accesses = self.paths.iter().map(|(path, kinds)| (path, *kinds));
        accesses.filter(|(path, kinds)| {
            manifest.is_unverified(task, path, *kinds) || self.absent_cache_entries.contains(*path)
        })
    }
}

impl WorkspaceManifest {
    /// Whether an access is meant to keep other tasks out, other than from a well-known cache.
    pub fn is_mutex(&self, path: &WorkspacePath, kinds: AccessKinds) -> bool {
        kinds.contains(AccessKinds::MUTEX) && !self.is_rebuilt(path)
    }

    /// Whether an access makes the result depend on something that the workspace does not describe,
    /// so that only the submitter can tell whether the task has missed a file.
    pub fn is_unverified(
        &self,
        task: &WorkspaceTask,
        path: &WorkspacePath,
        kinds: AccessKinds,
    ) -> bool {
        let is_discarded_write = !kinds.intersects(AccessKinds::OBSERVED | AccessKinds::CLAIMED)
            && self.write_scope(task, path) == WriteScope::Scratch;
        // What the user has linked into the project is data, even if it lies among the caches.
        let is_linked_data =
            kinds.contains(AccessKinds::VIA_PROJECT_LINK) && !path.components().any(is_cache_name);
        !(self.describes(task, path)
            || is_discarded_write
            || (self.is_rebuilt(path) && !is_linked_data)
            || path.ancestors().any(|it| self.without.contains(&it)))
    }

    /// Whether a task has looked for something in `~/.cache` that the workspace does not describe, and
    /// has not written it.
    pub fn is_cache_lookup(
        &self,
        task: &WorkspaceTask,
        path: &WorkspacePath,
        kinds: AccessKinds,
    ) -> bool {
        kinds.is_only_observed()
            && self.is_in_home_cache(path)
            && !path.components().any(is_cache_name)
            && !self.describes(task, path)
            && !path.ancestors().any(|it| self.without.contains(&it))
    }

    /// Whether an access needs the content of a placeholder, or the names in a partial directory.
    pub fn is_unsent(
        &self,
        task: &WorkspaceTask,
        path: &WorkspacePath,
        kinds: AccessKinds,
    ) -> bool {
        match self.entry(task, path).map(|entry| &entry.kind) {
            Some(EntryKind::File {
                content: FileContent::Placeholder,
                ..
            }) => kinds.intersects(AccessKinds::READ | AccessKinds::APPENDED),
            Some(EntryKind::Directory(DirectoryListing::Partial)) => {
                kinds.contains(AccessKinds::LISTED)
            }
            _ => false,
        }
    }

    /// Whether the task has examined an empty placeholder. Only the submitter knows whether that stands
    /// for a socket, FIFO or device.
    pub fn may_be_special_file(
        &self,
        task: &WorkspaceTask,
        path: &WorkspacePath,
        kinds: AccessKinds,
    ) -> bool {
        let is_empty_placeholder = matches!(
            self.entry(task, path).map(|entry| &entry.kind),
            Some(EntryKind::File {
                len: 0,
                content: FileContent::Placeholder,
            })
        );
        is_empty_placeholder && kinds.intersects(AccessKinds::OBSERVED | AccessKinds::WRITTEN)
    }

    /// Whether a task has looked for a path at which the user had nothing, without creating it.
    pub fn was_found_absent(
        &self,
        task: &WorkspaceTask,
        path: &WorkspacePath,
        kinds: AccessKinds,
    ) -> bool {
        kinds.is_only_observed()
            && self.entry(task, path).is_none()
            && self.describes(task, path)
            && self.write_scope(task, path) == WriteScope::Result
    }

    /// Whether the workspace has an entry at a path, or says that there is none.
    pub fn describes(&self, task: &WorkspaceTask, path: &WorkspacePath) -> bool {
        for ancestor in path.ancestors() {
            match self.entry(task, &ancestor).map(|entry| &entry.kind) {
                None => {}
                Some(_) if ancestor == *path => return true,
                // A temporary directory counts as complete with only the named files.
                Some(EntryKind::Directory(DirectoryListing::Complete)) => {
                    return !ancestor.is_temporary_directory();
                }
                Some(EntryKind::Directory(DirectoryListing::Partial)) => {
                    return false;
                }
                Some(EntryKind::File { .. } | EntryKind::Symlink(_)) => return true,
            }
        }
        false
    }
}
