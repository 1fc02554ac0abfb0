//! Remembers each of git's pattern files that a task changes or removes, for the files that the user saves later (decision 0212).
//!
//! Each version is a file in the state directory, whose name starts with a key for its directory.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use swarm_protocol::workspace::WorkspacePath;

use super::local_path;
use crate::state::{directory_keys, own_state_directories, sync_record};

/// The subdirectory of the state directory that has the records.
pub const FORMER_PATTERNS_DIRECTORY: &str = "former-patterns";

#[derive(Default)]
pub(super) struct FormerPatterns {
    /// The records in all state directories. Listed when first needed.
    records: Option<Vec<(OsString, PathBuf)>>,
}

impl FormerPatterns {
    /// Records the current content of a `file` whose patterns are anchored at `directory`, if it has any.
    pub(super) fn add(
        state_directory: &Path,
        file: &WorkspacePath,
        directory: &WorkspacePath,
    ) -> io::Result<()> {
        let local = Some(local_path(file)).filter(|it| it.is_file());
        let content = local.and_then(|it| fs::read(it).ok()).unwrap_or_default();
        if content.is_empty() {
            return Ok(());
        }
        let records = state_directory.join(FORMER_PATTERNS_DIRECTORY);
        fs::create_dir_all(&records)?;
        for key in keys_of(directory) {
            let record = records.join(format!("{key}{}", blake3::hash(&content)));
            // It may exist, and must then not be empty for a moment.
            let mut options = File::options();
            options.create(true).write(true).truncate(false);
            options.open(&record)?.write_all(&content)?;
            sync_record(&record)?;
        }
        Ok(())
    }

    /// The contents that the pattern files of a directory have had.
    pub(super) fn versions_in(&mut self, directory: &WorkspacePath) -> Vec<Vec<u8>> {
        let records = self.records.get_or_insert_with(|| {
            let listings = own_state_directories()
                .flat_map(|it| fs::read_dir(it.join(FORMER_PATTERNS_DIRECTORY)));
            let records = listings.flatten().flatten();
            records.map(|it| (it.file_name(), it.path())).collect()
        });
        if records.is_empty() {
            return Vec::new();
        }
        let keys = keys_of(directory);
        let has_key = |name: &OsString| {
            let name = name.as_encoded_bytes();
            keys.iter().any(|key| name.starts_with(key.as_bytes()))
        };
        let found = records.iter().filter(|(name, _)| has_key(name));
        let mut versions = Vec::from_iter(found.flat_map(|(_, path)| fs::read(path)));
        versions.sort();
        versions.dedup();
        versions
    }
}

/// The prefixes of the names of a directory's records.
fn keys_of(directory: &WorkspacePath) -> Vec<String> {
    let keys = directory_keys(local_path(directory)).into_iter();
    keys.map(|it| format!("{it}.")).collect()
}
