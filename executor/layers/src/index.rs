//! The stored form of an unpacked layer: a flat directory with an index of the archive's entries,
//! and one file for each regular file, named by the entry's position in the index.
//!
//! A change to this format needs a new `LAYERS_DIRECTORY` in `cache`.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read as _, Write as _};
use std::path::Path;

use rustix::fs::{Timespec, Timestamps};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use swarm_protocol::codec;
use swarm_protocol::workspace::WorkspacePath;

/// The file with the encoded [`IndexEntry`] values, in the archive's order. Each follows its length as
/// two bytes in little-endian order, and a length of zero ends the file.
const INDEX_FILE: &str = "index";
/// The file with the layer's disk usage in bytes, as a decimal number. Its modification time is the
/// layer's last use.
pub(crate) const USAGE_FILE: &str = "usage";

/// One entry of a layer's archive.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct IndexEntry(pub(crate) WorkspacePath, pub(crate) IndexEntryKind);

/// What an entry does to its path.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum IndexEntryKind {
    /// The mode and modification time are those of the stored file.
    File,
    Directory(u16, ModificationTime),
    Symlink(ByteBuf, ModificationTime),
    HardLink(WorkspacePath),
    /// A device or FIFO. It replaces what was at its path, but is not created.
    Special,
    /// Removes what lower layers have at the path.
    Whiteout,
    /// Removes what lower layers have inside the directory.
    Opaque,
}

/// Seconds and nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ModificationTime(pub(crate) i64, pub(crate) u32);

/// Writes an index entry by entry, so that it is never in memory as a whole.
pub(crate) struct IndexWriter {
    file: BufWriter<File>,
    pub(crate) entry_count: usize,
}

/// Reads an index entry by entry.
pub(crate) struct IndexReader(BufReader<File>);

impl IndexEntry {
    /// The length of the path and of the link's target.
    pub(crate) fn path_bytes(&self) -> usize {
        let Self(path, kind) = self;
        let target_bytes = match kind {
            IndexEntryKind::Symlink(target, _) => target.len(),
            IndexEntryKind::HardLink(target) => target.as_bytes().len(),
            _ => 0,
        };
        path.as_bytes().len() + target_bytes
    }
}

impl ModificationTime {
    pub(crate) fn timestamps(self) -> Timestamps {
        let time = Timespec {
            tv_sec: self.0,
            tv_nsec: self.1.into(),
        };
        Timestamps {
            last_access: time,
            last_modification: time,
        }
    }
}

impl IndexWriter {
    /// Starts the index of the layer in `directory`.
    pub(crate) fn create(directory: &Path) -> io::Result<Self> {
        Ok(Self {
            file: BufWriter::new(File::create_new(directory.join(INDEX_FILE))?),
            entry_count: 0,
        })
    }

    /// Appends an encoded entry. Its two paths are validated, and so are shorter than 64 KiB.
    pub(crate) fn append(&mut self, encoded: &[u8]) -> io::Result<()> {
        let len = u16::try_from(encoded.len()).map_err(io::Error::other)?;
        self.file.write_all(&len.to_le_bytes())?;
        self.file.write_all(encoded)?;
        self.entry_count += 1;
        Ok(())
    }

    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.file.write_all(&0u16.to_le_bytes())?;
        self.file.flush()
    }
}

impl IndexReader {
    /// Opens the index of the layer in `directory`.
    pub(crate) fn open(directory: &Path) -> io::Result<Self> {
        Ok(Self(BufReader::new(File::open(
            directory.join(INDEX_FILE),
        )?)))
    }

    /// Returns `None` after the last entry. A truncated index is an error.
    pub(crate) fn next_entry(&mut self) -> io::Result<Option<IndexEntry>> {
        let mut len = [0; 2];
        self.0.read_exact(&mut len)?;
        let mut encoded = vec![0; u16::from_le_bytes(len).into()];
        if encoded.is_empty() {
            return Ok(None);
        }
        self.0.read_exact(&mut encoded)?;
        codec::decode(&encoded, encoded.len())
            .map(Some)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }
}
