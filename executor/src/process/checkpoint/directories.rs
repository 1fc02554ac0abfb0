//! Finds what a one-shot command has changed in `/out` and `/tmp`, by comparing them with their
//! state at its start.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use swarm_protocol::workspace::{
    FileChange, FileChangeKind, FileTime, WorkspacePath, WorkspaceReport,
};

use super::{SaveChanges, SnapshotError, SnapshotSource};
use crate::process::sandbox::AttemptDirs;
use crate::process::workspace::{EntryStatus, WorkspaceRoot};
use crate::process::{ChangeArchive, FileListLimit, WorkspaceError};

type Listing = BTreeMap<WorkspacePath, EntryStatus>;

/// The writable directories of an attempt, with what they contained before it started.
pub(in crate::process) struct AttemptDirectoryChanges<'a> {
    dirs: &'a AttemptDirs,
    initial: Vec<(&'a Path, Listing)>,
    limit: FileListLimit,
}

impl<'a> AttemptDirectoryChanges<'a> {
    /// Lists the directories. The inputs must be staged, and no snapshot restored yet.
    pub(in crate::process) fn new(
        dirs: &'a AttemptDirs,
        limit: FileListLimit,
    ) -> Result<Self, WorkspaceError> {
        let mut initial = Vec::new();
        for directory in [&dirs.outputs, &dirs.temporary] {
            initial.push((
                directory.as_path(),
                list(&mut WorkspaceRoot::open(directory)?, limit)?,
            ));
        }
        Ok(Self {
            dirs,
            initial,
            limit,
        })
    }

    /// The directories, in the order of a snapshot's archives.
    pub(in crate::process) fn roots(&self) -> impl Iterator<Item = io::Result<WorkspaceRoot>> {
        self.initial
            .iter()
            .map(|(directory, _)| WorkspaceRoot::open(directory))
    }
}

impl SnapshotSource for AttemptDirectoryChanges<'_> {
    fn save_changes(&self, save: &mut SaveChanges<'_>) -> Result<(), SnapshotError> {
        if self.dirs.has_missing_program() {
            return Err(SnapshotError::InvalidResult);
        }
        let (mut archives, mut roots) = (Vec::new(), Vec::new());
        for (directory, initial) in &self.initial {
            let mut root = WorkspaceRoot::open(directory)?;
            let report = WorkspaceReport {
                changes: changes_since(initial, &mut root, self.limit)?,
                ..WorkspaceReport::default()
            };
            archives.push(ChangeArchive::new(report, root.try_clone()?)?);
            roots.push(root);
        }
        let saved = save(archives);
        roots
            .iter_mut()
            .try_for_each(WorkspaceRoot::restore_modes)?;
        saved
    }
}

fn list(root: &mut WorkspaceRoot, limit: FileListLimit) -> Result<Listing, WorkspaceError> {
    let mut counter = limit.counter();
    let mut listing = Listing::new();
    let mut pending = vec![WorkspacePath::root()];
    while let Some(directory) = pending.pop() {
        for name in root.children(&directory)? {
            let path = directory.join(&name?).map_err(WorkspaceError::OutputPath)?;
            let Some(status) = root.status(&path)? else {
                continue;
            };
            if status.file_type.is_dir() {
                pending.push(path.clone());
            }
            counter.add(path.as_bytes().len())?;
            listing.insert(path, status);
        }
    }
    Ok(listing)
}

/// Sockets and FIFOs are left out, since they have no content that outlives a process.
fn changes_since(
    initial: &Listing,
    root: &mut WorkspaceRoot,
    limit: FileListLimit,
) -> Result<Vec<FileChange>, WorkspaceError> {
    let current = list(root, limit)?;
    let removed = initial.keys().filter(|path| !current.contains_key(*path));
    let mut changes = Vec::from_iter(removed.map(|path| FileChange {
        path: path.clone(),
        kind: FileChangeKind::Remove,
        mode: 0,
        modified: FileTime::default(),
    }));

    for (path, status) in current {
        let before = initial.get(&path);
        let file_type = status.file_type;
        let kind = match before {
            Some(before) if *before == status => continue,
            Some(before) if before.file_type.is_dir() && file_type.is_dir() => {
                FileChangeKind::Metadata
            }
            _ if file_type.is_dir() => FileChangeKind::CreateDirectory,
            _ if file_type.is_symlink() => FileChangeKind::Symlink {
                target: root.read_link(&path)?.into(),
            },
            _ if file_type.is_file() => FileChangeKind::Write {
                len: status.len,
                keeps_inode: false,
                is_sparse: status.is_sparse,
            },
            _ => continue,
        };
        changes.push(FileChange {
            path,
            kind,
            mode: status.mode,
            modified: status.modified,
        });
    }
    changes.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(changes)
}
