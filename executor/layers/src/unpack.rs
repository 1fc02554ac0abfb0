//! Validates the entries of one archive, and stores them in the format of `index`.
//!
//! Invariants:
//! - No name from the archive is used on disk.
//! - No stored file is setuid or setgid, and the node can read each of them.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use swarm_protocol::workspace::{InvalidWorkspacePath, WORKSPACE_PATH_BYTES_MAX, WorkspacePath};
use swarm_protocol::{Hash, codec};
use tar::EntryType;

use crate::archive::{ArchiveEntry, ArchiveReadError, ArchiveReader};
use crate::error::{InvalidLayer, LayerUnpackError};
use crate::index::{IndexEntry, IndexEntryKind, IndexWriter, USAGE_FILE};
use crate::limits::{ENTRIES_MAX, NAME_BYTES_MAX, PATH_BYTES_TOTAL_MAX, PATH_DEPTH_MAX};
use crate::quota::{BLOCK_BYTES, DiskReservation};

/// How much of a file is written between checks of the quota and of cancellation.
const CHUNK_BYTES: usize = 256 << 10;
const WHITEOUT_PREFIX: &[u8] = b".wh.";
const OPAQUE_WHITEOUT: &[u8] = b".wh..wh..opq";

/// Unpacks one layer into an empty directory.
pub(crate) struct LayerUnpacker<'a, 'cache> {
    pub(crate) layer: Hash,
    pub(crate) directory: &'a Path,
    pub(crate) reservation: &'a mut DiskReservation<'cache>,
    pub(crate) is_cancelled: &'a dyn Fn() -> bool,
}

/// Counts what is kept in memory about the entries of layers.
#[derive(Default)]
pub(crate) struct EntryBudget {
    entries: usize,
    path_bytes: usize,
}

impl LayerUnpacker<'_, '_> {
    /// Unpacks the archive without syncing. After an error, the caller deletes the directory.
    pub(crate) fn unpack(mut self, archive: &Path) -> Result<(), LayerUnpackError> {
        let layer = self.layer;
        let unreadable = |error| read_error(layer, error);
        let invalid = |source| LayerUnpackError::Invalid { layer, source };
        let mut reader = ArchiveReader::new(File::open(archive)?).map_err(unreadable)?;
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut budget = EntryBudget::default();
        let mut index = IndexWriter::create(self.directory)?;
        let mut special_count = 0;
        while let Some(entry) = reader.next_entry().map_err(unreadable)? {
            let index_entry = validate(&entry).map_err(invalid)?;
            budget.add(index_entry.path_bytes()).map_err(invalid)?;
            let encoded = codec::encode(&index_entry);
            self.reserve(BLOCK_BYTES + (size_of::<u16>() + encoded.len()) as u64)?;
            if let IndexEntry(_, IndexEntryKind::File) = index_entry {
                let mut file =
                    File::create_new(self.directory.join(index.entry_count.to_string()))?;
                self.copy_content(&mut reader, &mut buffer, &mut file)?;
                set_metadata(&file, &entry)?;
            } else {
                // A whiteout is a regular file, and may have content.
                self.copy_content(&mut reader, &mut buffer, &mut io::sink())?;
            }
            index.append(&encoded)?;
            special_count += usize::from(matches!(index_entry.1, IndexEntryKind::Special));
        }
        if special_count > 0 {
            tracing::info!(%layer, count = special_count, "skipped the devices and FIFOs of a layer");
        }
        self.finish(index)
    }

    fn copy_content(
        &mut self,
        reader: &mut ArchiveReader<'_>,
        buffer: &mut [u8],
        destination: &mut dyn io::Write,
    ) -> Result<(), LayerUnpackError> {
        // The entry's own block covers the start of its content.
        let mut reserved_bytes = BLOCK_BYTES;
        let mut size = 0;
        loop {
            let chunk = reader.read_content(buffer);
            let chunk = chunk.map_err(|error| read_error(self.layer, error))?;
            if chunk.is_empty() {
                return Ok(());
            }
            size += chunk.len() as u64;
            if size > reserved_bytes {
                let needed_bytes = size.next_multiple_of(BLOCK_BYTES);
                self.reserve(needed_bytes - reserved_bytes)?;
                reserved_bytes = needed_bytes;
            }
            destination.write_all(chunk)?;
        }
    }

    fn finish(mut self, index: IndexWriter) -> Result<(), LayerUnpackError> {
        // The directory, the usage file and the end of the index take a block each.
        self.reserve(3 * BLOCK_BYTES)?;
        index.finish()?;
        let usage = self.reservation.bytes.to_string();
        Ok(fs::write(self.directory.join(USAGE_FILE), usage)?)
    }

    fn reserve(&mut self, bytes: u64) -> Result<(), LayerUnpackError> {
        if (self.is_cancelled)() {
            return Err(LayerUnpackError::Cancelled);
        }
        self.reservation.add(bytes).map_err(LayerUnpackError::Quota)
    }
}

impl EntryBudget {
    /// Counts an entry whose path and link target have this length.
    pub(crate) fn add(&mut self, path_bytes: usize) -> Result<(), InvalidLayer> {
        self.entries += 1;
        if self.entries > ENTRIES_MAX {
            return Err(InvalidLayer::TooManyEntries);
        }
        self.add_bytes(path_bytes)
    }

    /// An upper bound for the memory that a tree needs for these entries, without their directories.
    pub(crate) const fn memory_bytes(&self) -> u64 {
        // An entry takes 64 bytes in a B-tree node that may be half empty, and an allocation.
        const ENTRY_BYTES: usize = 160;
        (self.entries * ENTRY_BYTES + self.path_bytes) as u64
    }

    /// Counts more bytes for an entry that has been added.
    pub(crate) fn add_bytes(&mut self, path_bytes: usize) -> Result<(), InvalidLayer> {
        self.path_bytes += path_bytes;
        if self.path_bytes > PATH_BYTES_TOTAL_MAX {
            return Err(InvalidLayer::PathsTooLarge);
        }
        Ok(())
    }
}

fn read_error(layer: Hash, error: ArchiveReadError) -> LayerUnpackError {
    match error {
        ArchiveReadError::Invalid(source) => LayerUnpackError::Invalid { layer, source },
        ArchiveReadError::Io(source) => LayerUnpackError::Io(source),
    }
}

fn set_metadata(file: &File, entry: &ArchiveEntry) -> io::Result<()> {
    file.set_permissions(Permissions::from_mode(entry.mode & 0o777 | 0o400))?;
    Ok(rustix::fs::futimens(file, &entry.mtime.timestamps())?)
}

fn validate(entry: &ArchiveEntry) -> Result<IndexEntry, InvalidLayer> {
    let path = normalize(&entry.path)?;
    if let Some(whiteout) = parse_whiteout(&path)? {
        return Ok(whiteout);
    }
    let target = &entry.link_target;
    let kind = match entry.kind {
        // With full access for the owner, an unprivileged node can fill and delete the directory.
        // Sandboxes mount it read-only anyway.
        EntryType::Directory => {
            IndexEntryKind::Directory((entry.mode & 0o1777 | 0o700) as u16, entry.mtime)
        }
        _ if path.is_root() => return Err(InvalidLayer::RootNotDirectory),
        EntryType::Regular => IndexEntryKind::File,
        EntryType::Link => IndexEntryKind::HardLink(normalize(target)?),
        EntryType::Symlink => {
            if !(1..=WORKSPACE_PATH_BYTES_MAX).contains(&target.len()) || target.contains(&0) {
                return Err(InvalidLayer::SymlinkTarget(path));
            }
            IndexEntryKind::Symlink(target.clone().into(), entry.mtime)
        }
        EntryType::Char | EntryType::Block | EntryType::Fifo => IndexEntryKind::Special,
        EntryType::GNUSparse => return Err(InvalidLayer::SparseFile),
        other => return Err(InvalidLayer::UnsupportedType(other.as_byte())),
    };
    Ok(IndexEntry(path, kind))
}

/// Interprets a path from an archive relative to the layer's root, even if it is absolute.
fn normalize(raw: &[u8]) -> Result<WorkspacePath, InvalidLayer> {
    let names = raw.split(|byte| *byte == b'/');
    let names: Vec<_> = names.filter(|name| !matches!(*name, b"" | b".")).collect();
    if names.len() > PATH_DEPTH_MAX {
        return Err(InvalidLayer::PathTooDeep);
    }
    if names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
        return Err(InvalidLayer::NameTooLong);
    }
    let relative = names.join(&b'/');
    WorkspacePath::new([b"/", &relative[..]].concat()).map_err(|error| match error {
        InvalidWorkspacePath::TooLong => InvalidLayer::PathTooLong,
        _ => InvalidLayer::UnsafePath(relative.escape_ascii().to_string()),
    })
}

/// See "Whiteouts" in the OCI image specification's `layer.md`.
fn parse_whiteout(path: &WorkspacePath) -> Result<Option<IndexEntry>, InvalidLayer> {
    let name = path.file_name().unwrap_or_default();
    let Some((hidden_name, parent)) = name.strip_prefix(WHITEOUT_PREFIX).zip(path.parent()) else {
        return Ok(None);
    };
    if name == OPAQUE_WHITEOUT {
        return Ok(Some(IndexEntry(parent, IndexEntryKind::Opaque)));
    }
    match parent.join(hidden_name) {
        Ok(hidden) => Ok(Some(IndexEntry(hidden, IndexEntryKind::Whiteout))),
        Err(_) => Err(InvalidLayer::Whiteout(path.clone())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_and_their_paths_are_limited() {
        let mut budget = EntryBudget::default();
        (0..ENTRIES_MAX).try_for_each(|_| budget.add(1)).unwrap();
        assert!(matches!(budget.add(1), Err(InvalidLayer::TooManyEntries)));

        let mut budget = EntryBudget::default();
        budget.add(PATH_BYTES_TOTAL_MAX).unwrap();
        assert!(matches!(budget.add(1), Err(InvalidLayer::PathsTooLarge)));
    }
}
