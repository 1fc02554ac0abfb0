//! The commit marker: a file next to RocksDB's own that records how much of the store was
//! acknowledged.
//!
//! A truncated write-ahead log or MANIFEST looks the same as one whose tail was never written. The
//! marker tells them apart: it holds the sequence number of the last acknowledged write, and the
//! length of the MANIFEST before that write. When the store is opened, both must be at least as
//! large as recorded.
//!
//! Invariants:
//! - The marker is written after the batch is synced, so it never refers to an unsynced write.
//! - The marker itself is not synced, so after a power loss it may be behind, but never ahead.
//! - A corrupt marker is ignored; RocksDB's own checks still apply.
//!
//! RocksDB syncs MANIFEST appends on its own. The length is read before the batch is written, so
//! that sync has most likely completed when the marker is updated.
//!
//! No recovery mode of RocksDB detects a log that was deleted or cut between two records, and a
//! node with only some of its records would serve shards whose promises it has lost.
//!
//! Two cases go undetected: damage to both the marker and the log, and the truncation of writes
//! from the last seconds before a power loss. A power loss during a MANIFEST write can cause a
//! false refusal.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::CrashPoint;

/// The name of the commit marker file, which cannot collide with RocksDB's file names.
const FILE_NAME: &str = "swarm.mark";
/// The marker file holds three big-endian `u64`s, followed by the first half of their BLAKE3 hash
/// as a checksum.
const PAYLOAD_BYTES: usize = 3 * 8;
const MARKER_BYTES: usize = PAYLOAD_BYTES + 16;

/// The open commit marker file, which records the last acknowledged write.
#[derive(Debug)]
pub(crate) struct LastCommitMarkerFile {
    file: File,
    /// The number and file of RocksDB's current MANIFEST, which grows until the store is reopened.
    manifest: (u64, File),
}

/// The contents of the commit marker file: how far RocksDB's writes and its MANIFEST had advanced
/// at the last acknowledged write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RocksCommitPosition {
    /// The RocksDB sequence number of the last acknowledged write.
    pub(crate) sequence: u64,
    /// The position of the MANIFEST before the last acknowledged write.
    pub(crate) manifest: RocksManifestPosition,
}

/// The number and length of RocksDB's MANIFEST, which only grows until one with a higher number
/// replaces it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RocksManifestPosition {
    number: u64,
    len: u64,
}

impl RocksManifestPosition {
    /// Reads the MANIFEST position of the database in `dir`. Returns `None` if the `CURRENT` file
    /// is missing or corrupt, which RocksDB reports itself.
    pub(crate) fn read(dir: &Path) -> io::Result<Option<Self>> {
        let Some((number, file)) = open_manifest(dir)? else {
            return Ok(None);
        };
        Ok(Some(Self {
            number,
            len: file.metadata()?.len(),
        }))
    }
}

impl LastCommitMarkerFile {
    /// Reads the commit marker in `dir`. Returns `None` if it is missing or corrupt.
    pub(crate) fn read(dir: &Path) -> io::Result<Option<RocksCommitPosition>> {
        let path = dir.join(FILE_NAME);
        let Some(bytes) = none_if_missing(fs::read(&path))? else {
            return Ok(None);
        };
        let position = decode(&bytes);
        if position.is_none() {
            tracing::error!(path = %path.display(), "the commit marker is corrupt; cannot check for lost records");
        }
        Ok(position)
    }

    /// Opens or creates the commit marker in `dir` and sets it to `sequence`. The database must
    /// already be open.
    pub(crate) fn open(dir: &Path, sequence: u64) -> io::Result<Self> {
        let path = dir.join(FILE_NAME);
        let is_new = !path.exists();
        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path)?;
        let manifest = open_manifest(dir)?.ok_or(io::ErrorKind::NotFound)?;
        let marker = Self { file, manifest };
        marker.set(RocksCommitPosition {
            sequence,
            manifest: marker.manifest()?,
        })?;
        marker.file.set_len(MARKER_BYTES as u64)?;
        marker.file.sync_all()?;
        if is_new {
            CrashPoint::MarkNamed.hit();
            File::open(dir)?.sync_all()?;
        }
        Ok(marker)
    }

    /// Returns the current position of RocksDB's MANIFEST.
    pub(crate) fn manifest(&self) -> io::Result<RocksManifestPosition> {
        let (number, file) = &self.manifest;
        Ok(RocksManifestPosition {
            number: *number,
            len: file.metadata()?.len(),
        })
    }

    /// Records all writes up to `position` as acknowledged.
    pub(crate) fn set(&self, position: RocksCommitPosition) -> io::Result<()> {
        self.file.write_all_at(&encode(position), 0)
    }
}

/// Opens the MANIFEST that RocksDB's `CURRENT` file points to, and returns it with its number.
fn open_manifest(dir: &Path) -> io::Result<Option<(u64, File)>> {
    let Some(pointer) = none_if_missing(fs::read_to_string(dir.join("CURRENT")))? else {
        return Ok(None);
    };
    let name = pointer.trim_end();
    let Some(number) = name
        .strip_prefix("MANIFEST-")
        .and_then(|number| number.parse().ok())
    else {
        return Ok(None);
    };
    Ok(none_if_missing(File::open(dir.join(name)))?.map(|file| (number, file)))
}

/// Maps a missing file or invalid UTF-8 to `None`.
fn none_if_missing<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::InvalidData
            ) =>
        {
            Ok(None)
        }
        other => other.map(Some),
    }
}

fn encode(
    RocksCommitPosition {
        sequence,
        manifest: RocksManifestPosition { number, len },
    }: RocksCommitPosition,
) -> [u8; MARKER_BYTES] {
    let mut bytes = [0; MARKER_BYTES];
    bytes[..PAYLOAD_BYTES]
        .copy_from_slice([sequence, number, len].map(u64::to_be_bytes).as_flattened());
    let hash = blake3::hash(&bytes[..PAYLOAD_BYTES]);
    bytes[PAYLOAD_BYTES..].copy_from_slice(&hash.as_bytes()[..MARKER_BYTES - PAYLOAD_BYTES]);
    bytes
}

fn decode(bytes: &[u8]) -> Option<RocksCommitPosition> {
    let ([sequence, number, len], _) = bytes.as_chunks().0.split_first_chunk()?;
    let [sequence, number, len] = [sequence, number, len].map(|bytes| u64::from_be_bytes(*bytes));
    let position = RocksCommitPosition {
        sequence,
        manifest: RocksManifestPosition { number, len },
    };
    (encode(position) == bytes).then_some(position)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_round_trips_and_corrupt_marker_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(LastCommitMarkerFile::read(dir.path()).unwrap(), None);
        fs::write(dir.path().join("CURRENT"), "MANIFEST-000034\n").unwrap();
        fs::write(dir.path().join("MANIFEST-000034"), [0; 77]).unwrap();
        let manifest = RocksManifestPosition {
            number: 34,
            len: 77,
        };
        let position = RocksCommitPosition {
            sequence: 1 << 40,
            manifest,
        };
        LastCommitMarkerFile::open(dir.path(), 7)
            .unwrap()
            .set(position)
            .unwrap();
        assert_eq!(
            LastCommitMarkerFile::read(dir.path()).unwrap(),
            Some(position)
        );
        assert_eq!(
            RocksManifestPosition::read(dir.path()).unwrap(),
            Some(manifest)
        );
        let path = dir.path().join(FILE_NAME);
        let good = fs::read(&path).unwrap();
        for at in 0..MARKER_BYTES {
            let mut bytes = good.clone();
            bytes[at] ^= 4;
            assert_eq!(decode(&bytes), None);
            assert_eq!(decode(&good[..at]), None);
        }
    }
}
