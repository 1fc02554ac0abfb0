//! Bounds the lists of a task's files that a node keeps in memory.

use swarm_protocol::format_size;
use swarm_protocol::workspace::REPORT_BYTES_MAX;

/// An upper bound for the encoded size of an entry, without its path.
const ENTRY_BYTES: usize = 100;

/// The size up to which a node lists the files that one task has used, changed or written. Each
/// entry counts as its path and 100 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileListLimit {
    bytes_max: usize,
}

/// A task has more files than its [`FileListLimit`] permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the list of the task's files exceeds {}{}",
    format_size(.limit.bytes_max as u64),
    if *.limit == FileListLimit::LARGEST {
        ""
    } else {
        ", which is the limit for this node's memory (swarm start --memory)"
    }
)]
pub struct FileListTooLarge {
    pub(super) limit: FileListLimit,
}

/// Counts the entries of a growing list.
#[derive(Debug)]
pub struct FileListCounter {
    limit: FileListLimit,
    entries: usize,
    path_bytes: usize,
}

impl FileListLimit {
    /// What a change archive can list.
    pub const LARGEST: Self = Self {
        bytes_max: REPORT_BYTES_MAX,
    };

    /// Returns a limit of `bytes_max`, or [`Self::LARGEST`] if that is smaller.
    pub fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max: bytes_max.min(REPORT_BYTES_MAX as u64) as usize,
        }
    }

    /// Returns a counter for an empty list.
    pub const fn counter(self) -> FileListCounter {
        FileListCounter {
            limit: self,
            entries: 0,
            path_bytes: 0,
        }
    }

    pub(super) fn check(self, entries: usize, path_bytes: usize) -> Result<(), FileListTooLarge> {
        if entries * ENTRY_BYTES + path_bytes > self.bytes_max {
            return Err(FileListTooLarge { limit: self });
        }
        Ok(())
    }
}

impl Default for FileListLimit {
    fn default() -> Self {
        Self::LARGEST
    }
}

impl FileListCounter {
    /// Counts an entry whose path has this many bytes.
    ///
    /// # Errors
    ///
    /// Fails if the list now exceeds its limit.
    pub fn add(&mut self, path_bytes: usize) -> Result<(), FileListTooLarge> {
        self.entries += 1;
        self.path_bytes += path_bytes;
        self.limit.check(self.entries, self.path_bytes)
    }
}
