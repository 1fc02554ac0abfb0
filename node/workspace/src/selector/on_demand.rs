//! Remembers the paths that stay on demand although no rule says so any more (decision 0212).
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

/// The subdirectory of the state directory that has the records.
pub const ON_DEMAND_DIRECTORY: &str = "on-demand";

/// Reads each record once.
#[derive(Default)]
pub(super) struct OnDemandRecords {
    /// The state directories that have any. Found when first needed.
    state_directories: Option<Vec<PathBuf>>,
    names: HashMap<WorkspacePath, HashSet<Vec<u8>>>,
    unsynced_records: HashSet<PathBuf>,
}

impl OnDemandRecords {
    pub(super) fn contains(&mut self, path: &WorkspacePath) -> bool {
        path.parent()
            .zip(path.file_name())
            .is_some_and(|(directory, name)| self.names_in(directory).contains(&to_lowercase(name)))
    }

    pub(super) fn add(&mut self, state_directory: &Path, path: &WorkspacePath) -> io::Result<()> {
        let Some((directory, name)) = path.parent().zip(path.file_name()) else {
            return Ok(());
        };
        let record = record_path(state_directory, &to_lowercase(directory.as_bytes()));
        let is_known = !self.names_in(directory).insert(to_lowercase(name));
        // A known name only postpones the record's expiry.
        if is_known && let Ok(file) = File::open(&record) {
            return file.set_modified(std::time::SystemTime::now());
        }
        fs::create_dir_all(state_directory.join(ON_DEMAND_DIRECTORY))?;
        let mut file = File::options().create(true).append(true).open(&record)?;
        self.unsynced_records.insert(record);
        // The separator comes first, in case an earlier write was interrupted.
        file.write_all(&[b"/", name].concat())
    }

    pub(super) fn sync(&mut self) -> io::Result<()> {
        let mut records = self.unsynced_records.drain();
        // They are all in one directory.
        let last = records.next();
        for record in records {
            File::open(record)?.sync_data()?;
        }
        last.map_or(Ok(()), |it| sync_record(&it))
    }

    fn names_in(&mut self, directory: WorkspacePath) -> &mut HashSet<Vec<u8>> {
        let state_directories = self.state_directories.get_or_insert_with(|| {
            own_state_directories()
                .filter(|it| it.join(ON_DEMAND_DIRECTORY).exists())
                .collect()
        });
        self.names.entry(directory).or_insert_with_key(|directory| {
            // Earlier versions used the exact spelling.
            let spellings = HashSet::from([
                to_lowercase(directory.as_bytes()),
                directory.as_bytes().to_vec(),
            ]);
            let records = state_directories
                .iter()
                .flat_map(|state| spellings.iter().map(|it| record_path(state, it)));
            let content = Vec::from_iter(records.flat_map(fs::read)).concat();
            content
                .split(|byte| *byte == b'/')
                .map(to_lowercase)
                .collect()
        })
    }
}

fn record_path(state_directory: &Path, directory: &[u8]) -> PathBuf {
    let name = blake3::hash(directory).to_string();
    state_directory.join(ON_DEMAND_DIRECTORY).join(name)
}
