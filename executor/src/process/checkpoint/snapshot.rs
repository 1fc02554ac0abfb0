//! The format of a snapshot, and how it is restored.
//!
//! A snapshot consists of:
//! 1. for standard output and then standard error: a byte that says whether it was truncated, its
//!    length as eight big-endian bytes, and its content;
//! 2. a [change archive](swarm_protocol::workspace) for each writable directory.
//!
//! Invariant: restoring follows no symbolic link and sets no set-id bit, since a submitter can make
//! up a snapshot.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Cursor, Read, Write};
use std::path::Path;
use std::sync::Arc;

use swarm_protocol::workspace::AccessLog;
use swarm_protocol::workspace::{FileChange, FileChangeKind, WorkspacePath, WorkspaceReport};

use crate::CaptureFileRegion;
use crate::process::ChangeArchive;
use crate::process::workspace::{ExistingFileWrite, WorkspaceRoot};

/// The permission bits that are restored.
const MODE_MASK: u32 = 0o1777;

/// Returns a snapshot's bytes and their number.
pub(super) fn encode(
    output: &[Arc<File>; 2],
    truncated: [bool; 2],
    archives: Vec<ChangeArchive>,
) -> io::Result<(Box<dyn Read>, u64)> {
    let mut snapshot: Box<dyn Read> = Box::new(io::empty());
    let mut total_len = 0u64;
    for (file, is_truncated) in output.iter().zip(truncated) {
        let len = file.metadata()?.len();
        let header = [&[u8::from(is_truncated)][..], &len.to_be_bytes()].concat();
        total_len += header.len() as u64 + len;
        let content = CaptureFileRegion {
            file: Arc::clone(file),
            offset: 0,
            len,
        };
        snapshot = Box::new(snapshot.chain(Cursor::new(header)).chain(content));
    }
    for archive in archives {
        total_len = total_len.saturating_add(archive.total_len());
        snapshot = Box::new(snapshot.chain(archive));
    }
    Ok((snapshot, total_len))
}

/// Restores a snapshot. No process of the command may exist meanwhile.
pub(in crate::process) struct SnapshotReader {
    content: BufReader<File>,
    /// Whether the restored standard output and standard error were truncated.
    pub(in crate::process) truncated: [bool; 2],
}

impl SnapshotReader {
    /// Opens a snapshot, and copies its output into the empty capture files.
    pub(in crate::process) fn open(path: &Path, output: &[Arc<File>; 2]) -> io::Result<Self> {
        let mut reader = Self {
            content: BufReader::new(File::open(path)?),
            truncated: [false; 2],
        };
        for (stream, file) in output.iter().enumerate() {
            reader.truncated[stream] = reader.read_array()? != [0];
            let len = u64::from_be_bytes(reader.read_array()?);
            reader.copy_to(&**file, len)?;
        }
        Ok(reader)
    }

    /// Applies the next archive to a directory. Only the metadata of paths that `is_fixed` selects
    /// may change.
    pub(in crate::process) fn restore_directory(
        &mut self,
        root: &mut WorkspaceRoot,
        is_fixed: impl Fn(&WorkspacePath) -> bool,
    ) -> io::Result<Option<AccessLog>> {
        let WorkspaceReport {
            changes, accesses, ..
        } = self.read_report()?;
        if changes
            .iter()
            .any(|it| it.kind != FileChangeKind::Metadata && is_fixed(&it.path))
        {
            return Err(invalid_snapshot());
        }

        // A source may be replaced before its link is reached, as when two files were swapped.
        let mut links = BTreeMap::new();
        for change in &changes {
            if let FileChangeKind::Link { source } = &change.kind {
                let name = format!("/.checkpoint-link-{}", links.len());
                let temporary = WorkspacePath::new(name).map_err(io::Error::other)?;
                root.link(source, &temporary)?;
                links.insert(&change.path, temporary);
            }
        }
        for change in &changes {
            self.apply(root, change, links.get(&change.path))?;
        }

        // Last and innermost first, since entries change the time of their directory.
        root.restore_modes()?;
        for change in changes.iter().rev() {
            if !matches!(
                change.kind,
                FileChangeKind::Remove | FileChangeKind::Symlink { .. }
            ) {
                root.set_metadata_at(&change.path, change.mode & MODE_MASK, change.modified)?;
            }
        }
        root.restore_modes()?;
        Ok(accesses)
    }

    fn apply(
        &mut self,
        root: &mut WorkspaceRoot,
        change: &FileChange,
        link: Option<&WorkspacePath>,
    ) -> io::Result<()> {
        let path = &change.path;
        root.invalidate_cache();
        match &change.kind {
            FileChangeKind::Write {
                len, keeps_inode, ..
            } => {
                let is_file = root.status(path)?.is_some_and(|it| it.file_type.is_file());
                let file = if *keeps_inode && is_file {
                    root.open_for_writing(path, ExistingFileWrite::Truncate)?
                } else {
                    root.remove(path)?;
                    root.create_file(path)?
                };
                self.copy_to(file, *len)
            }
            FileChangeKind::Append { len } => self.copy_to(
                root.open_for_writing(path, ExistingFileWrite::Append)?,
                *len,
            ),
            FileChangeKind::Link { .. } => {
                let temporary = link.ok_or_else(invalid_snapshot)?;
                root.remove(path)?;
                root.link(temporary, path)?;
                root.remove(temporary)
            }
            FileChangeKind::CreateDirectory => {
                root.remove(path)?;
                root.create_directory(path)
            }
            FileChangeKind::Symlink { target } => {
                root.remove(path)?;
                root.create_symlink(path, target, change.modified)
            }
            FileChangeKind::Metadata => Ok(()),
            FileChangeKind::MovedCache { .. } => Err(invalid_snapshot()),
            FileChangeKind::Remove => match root.remove(path) {
                // Its directory was removed or replaced before.
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                Err(error) if error.kind() == io::ErrorKind::NotADirectory => Ok(()),
                removed => removed,
            },
        }
    }

    fn read_report(&mut self) -> io::Result<WorkspaceReport> {
        WorkspaceReport::read_header(&mut self.content).map_err(|_| invalid_snapshot())
    }

    fn read_array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.content.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn copy_to(&mut self, mut destination: impl Write, len: u64) -> io::Result<()> {
        let copied = io::copy(&mut self.content.by_ref().take(len), &mut destination)?;
        if copied == len {
            Ok(())
        } else {
            Err(invalid_snapshot())
        }
    }
}

fn invalid_snapshot() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the checkpoint is invalid")
}
