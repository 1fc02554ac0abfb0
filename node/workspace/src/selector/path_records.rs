//! A set of paths that outlasts the process.
//!
//! Each directory with such entries has one file in the state directory, with their names. Case is
//! ignored, since a file system may list a name in another one than it was created in.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use swarm_protocol::workspace::WorkspacePath;

use super::case_folding::to_lowercase;
use crate::state::{own_state_directories, sync_record};

/// Reads each record once.
pub(super) struct PathRecords {
    /// The subdirectory of the state directory that has the records.
    subdirectory: &'static str,
    /// Those that exist. Found when first needed.
    record_directories: Option<Vec<PathBuf>>,
    names: HashMap<WorkspacePath, HashSet<Vec<u8>>>,
    unsynced_records: HashSet<PathBuf>,
}

impl PathRecords {
    pub(super) fn new(subdirectory: &'static str) -> Self {
        Self {
            subdirectory,
            record_directories: None,
            names: HashMap::new(),
            unsynced_records: HashSet::new(),
        }
    }

    pub(super) fn contains(&mut self, path: &WorkspacePath) -> bool {
        path.parent()
            .zip(path.file_name())
            .is_some_and(|(directory, name)| self.names_in(directory).contains(&to_lowercase(name)))
    }

    pub(super) fn add(&mut self, state_directory: &Path, path: &WorkspacePath) -> io::Result<()> {
        let Some((directory, name)) = path.parent().zip(path.file_name()) else {
            return Ok(());
        };
        let records = state_directory.join(self.subdirectory);
        let record = record_path(&records, &to_lowercase(directory.as_bytes()));
        let is_known = !self.names_in(directory).insert(to_lowercase(name));
        // A known name only postpones the record's expiry.
        if is_known && let Ok(file) = File::open(&record) {
            return file.set_modified(std::time::SystemTime::now());
        }
        fs::create_dir_all(records)?;
        let mut file = File::options().create(true).append(true).open(&record)?;
        self.unsynced_records.insert(record);
        // The separator comes first, in case an earlier write was interrupted.
        file.write_all(&[b"/", name].concat())
    }

    pub(super) fn sync(&mut self) -> io::Result<()> {
        sync_records(self.unsynced_records.drain())
    }

    fn names_in(&mut self, directory: WorkspacePath) -> &mut HashSet<Vec<u8>> {
        let record_directories = self.record_directories.get_or_insert_with(|| {
            own_state_directories()
                .map(|it| it.join(self.subdirectory))
                .filter(|it| it.exists())
                .collect()
        });
        self.names.entry(directory).or_insert_with_key(|directory| {
            // Earlier versions used the exact spelling.
            let spellings = HashSet::from([
                to_lowercase(directory.as_bytes()),
                directory.as_bytes().to_vec(),
            ]);
            let records = record_directories
                .iter()
                .flat_map(|records| spellings.iter().map(|it| record_path(records, it)));
            let content = Vec::from_iter(records.flat_map(fs::read)).concat();
            content
                .split(|byte| *byte == b'/')
                .map(to_lowercase)
                .collect()
        })
    }
}

/// Waits until records are on disk, and syncs each directory once.
pub(super) fn sync_records(records: impl Iterator<Item = PathBuf>) -> io::Result<()> {
    let mut synced_directories = HashSet::new();
    for record in records {
        match synced_directories.insert(record.with_file_name("")) {
            true => sync_record(&record)?,
            false => File::open(record)?.sync_data()?,
        }
    }
    Ok(())
}

fn record_path(records: &Path, directory: &[u8]) -> PathBuf {
    records.join(blake3::hash(directory).to_string())
}
