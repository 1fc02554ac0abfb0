//! Remembers what was downloaded into a directory, so that a later download may replace it.
//!
//! Invariants:
//! - A file counts as an earlier download only if its path and content are on record, so an edited
//!   file never does, and one that `swarm undo` has restored does again.
//! - A record that is lost or cannot be written only makes the next download ask for `--force`.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::Path;

use swarm_protocol::Hash;
use swarm_workspace::state::create_state_directory;

use crate::delivery::remove_expired_records;

/// The subdirectory of the state directory with one record for each destination.
const RECORDS_DIRECTORY: &str = "downloads";

/// Stands for a path and a content. A record is a sequence of these.
type FileDigest = [u8; 32];

/// The record of one destination.
pub(super) struct EarlierDownloads {
    /// What was on record before this download began.
    digests: HashSet<FileDigest>,
    record: File,
}

impl EarlierDownloads {
    /// Opens the record of an existing directory.
    pub(super) fn open(destination: &Path) -> io::Result<Self> {
        let records = create_state_directory()?.join(RECORDS_DIRECTORY);
        fs::create_dir_all(&records)?;
        remove_expired_records(&records);
        let name = Hash::of(destination.canonicalize()?.as_os_str().as_encoded_bytes()).to_hex();
        let mut options = File::options();
        let options = options.read(true).append(true).create(true);
        let mut record = options.open(records.join(name))?;
        let mut bytes = Vec::new();
        record.read_to_end(&mut bytes)?;
        let (digests, torn) = bytes.as_chunks();
        if !torn.is_empty() {
            record.set_len((bytes.len() - torn.len()) as u64)?;
        }
        let digests = digests.iter().copied().collect();
        Ok(Self { digests, record })
    }

    pub(super) fn contains(&self, path: &str, content: Hash) -> bool {
        self.digests.contains(&digest(path, content))
    }

    /// Records a file that this download has written.
    pub(super) fn add(&self, path: &str, content: Hash) {
        if !self.contains(path, content) {
            let _only_saves_a_flag = (&self.record).write_all(&digest(path, content));
        }
    }
}

fn digest(path: &str, content: Hash) -> FileDigest {
    *Hash::of(&[content.as_bytes(), path.as_bytes()].concat()).as_bytes()
}
