//! Remembers the former versions of a directory's patterns, for the files that tasks would otherwise expose (decision 0212).
//!
//! Each version is a file in the state directory, whose name starts with a key for its directory.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use swarm_protocol::workspace::WorkspacePath;

use super::local_path;
use crate::state::{directory_keys, own_state_directories, postpone_expiry, sync_record};

pub(super) struct DirectoryRecords {
    /// The subdirectory of the state directory that has the records.
    name: &'static str,
    /// The records in all state directories. Listed when first needed.
    records: Option<Vec<(OsString, PathBuf)>>,
}

impl DirectoryRecords {
    pub(super) const fn new(name: &'static str) -> Self {
        Self {
            name,
            records: None,
        }
    }

    /// Records a version for a `directory`, unless its `content` is empty.
    pub(super) fn add(
        &self,
        state_directory: &Path,
        directory: &WorkspacePath,
        content: &[u8],
    ) -> io::Result<()> {
        if content.is_empty() {
            return Ok(());
        }
        let records = state_directory.join(self.name);
        fs::create_dir_all(&records)?;
        for key in keys_of(directory) {
            let record = records.join(format!("{key}{}", blake3::hash(content)));
            if record
                .metadata()
                .is_ok_and(|it| it.len() == content.len() as u64)
            {
                postpone_expiry(&record);
                continue;
            }
            // Another process may be writing it.
            let mut options = File::options();
            options.create(true).write(true).truncate(false);
            options.open(&record)?.write_all(content)?;
            sync_record(&record)?;
        }
        Ok(())
    }

    /// The files in one state directory that hold the versions for a `directory`.
    pub(super) fn files_of(
        &self,
        state_directory: &Path,
        directory: &WorkspacePath,
    ) -> Vec<PathBuf> {
        let keys = keys_of(directory);
        let listing = fs::read_dir(state_directory.join(self.name));
        let entries = listing.into_iter().flatten().flatten();
        let found = entries.filter(|it| has_key(&it.file_name(), &keys));
        found.map(|it| it.path()).collect()
    }

    /// The versions that have been recorded for a directory.
    pub(super) fn versions_in(&mut self, directory: &WorkspacePath) -> Vec<Vec<u8>> {
        let records = self.list();
        if records.is_empty() {
            return Vec::new();
        }
        let keys = keys_of(directory);
        let found = records.iter().filter(|(name, _)| has_key(name, &keys));
        let mut versions = Vec::from_iter(found.flat_map(|(_, path)| fs::read(path)));
        versions.sort();
        versions.dedup();
        versions
    }

    /// The versions that have been recorded for any directory.
    pub(super) fn all_versions(&mut self) -> impl Iterator<Item = Vec<u8>> {
        self.list().iter().flat_map(|(_, path)| fs::read(path))
    }

    fn list(&mut self) -> &[(OsString, PathBuf)] {
        self.records.get_or_insert_with(|| {
            let listings = own_state_directories().flat_map(|it| fs::read_dir(it.join(self.name)));
            let records = listings.flatten().flatten();
            records.map(|it| (it.file_name(), it.path())).collect()
        })
    }
}

/// The prefixes of the names of a directory's records.
fn keys_of(directory: &WorkspacePath) -> Vec<String> {
    let keys = directory_keys(local_path(directory)).into_iter();
    keys.map(|it| format!("{it}.")).collect()
}

fn has_key(name: &OsStr, keys: &[String]) -> bool {
    let name = name.as_encoded_bytes();
    keys.iter().any(|key| name.starts_with(key.as_bytes()))
}
