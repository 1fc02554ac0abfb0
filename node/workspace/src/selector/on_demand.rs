//! Remembers the paths that stay on demand although no rule says so any more (decision 0212).
//!
//! Each directory with such entries has one file in the state directory, with their names. Case is
//! ignored, since a file system may list a name in another one than it was created in. A file whose
//! other hard links are unknown has a record that is named after its inode. That is empty, unless
//! the file is withheld under all names but one, which it then contains.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use swarm_protocol::workspace::WorkspacePath;

use super::case_folding::to_lowercase;
use super::local_path;
use crate::state::{own_state_directories, sync_record};

/// The subdirectory of the state directory that has the records.
pub const ON_DEMAND_DIRECTORY: &str = "on-demand";
/// The one that has the records of inodes.
pub const ON_DEMAND_INODES_DIRECTORY: &str = "on-demand-inodes";

/// Reads each record once.
#[derive(Default)]
pub(super) struct OnDemandRecords {
    /// The state directories that have any. Found when first needed.
    state_directories: Option<Vec<PathBuf>>,
    names: HashMap<WorkspacePath, HashSet<Vec<u8>>>,
    /// The records of inodes, by their names. Listed when first needed.
    inodes: Option<HashMap<OsString, PathBuf>>,
    unsynced_records: HashSet<PathBuf>,
}

impl OnDemandRecords {
    pub(super) fn contains(&mut self, path: &WorkspacePath) -> bool {
        let has_name = path
            .parent()
            .zip(path.file_name())
            .is_some_and(|(directory, name)| {
                self.names_in(directory).contains(&to_lowercase(name))
            });
        has_name || self.inode_record(path).is_some()
    }

    /// Whether `path` is another name of a file that has been recorded with its only permitted one.
    pub(super) fn is_withheld_link(&mut self, path: &WorkspacePath) -> bool {
        self.inode_record(path).is_some_and(|record| {
            let only_name = fs::read(record).unwrap_or_default();
            !only_name.is_empty() && only_name != path.as_bytes()
        })
    }

    pub(super) fn add_inode(
        &mut self,
        state_directory: &Path,
        file: &Metadata,
        only_name: Option<&WorkspacePath>,
    ) -> io::Result<()> {
        let directory = state_directory.join(ON_DEMAND_INODES_DIRECTORY);
        let name = inode_record_name(file);
        let path = directory.join(&name);
        fs::create_dir_all(directory)?;
        let mut record = File::options().create(true).append(true).open(&path)?;
        if let Some(only_name) = only_name
            && record.metadata()?.len() == 0
        {
            record.write_all(only_name.as_bytes())?;
        }
        record.set_modified(std::time::SystemTime::now())?;
        self.inodes().insert(name, path.clone());
        self.unsynced_records.insert(path);
        Ok(())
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
        let mut synced_directories = HashSet::new();
        for record in self.unsynced_records.drain() {
            match synced_directories.insert(record.with_file_name("")) {
                true => sync_record(&record)?,
                false => File::open(record)?.sync_data()?,
            }
        }
        Ok(())
    }

    fn inode_record(&mut self, path: &WorkspacePath) -> Option<&PathBuf> {
        // Most users have none, and need no system call for each file.
        let records = Some(self.inodes()).filter(|it| !it.is_empty())?;
        let file = local_path(path).symlink_metadata().ok()?;
        records.get(&inode_record_name(&file))
    }

    fn inodes(&mut self) -> &mut HashMap<OsString, PathBuf> {
        self.inodes.get_or_insert_with(|| {
            let listings = own_state_directories()
                .flat_map(|it| fs::read_dir(it.join(ON_DEMAND_INODES_DIRECTORY)));
            let records = listings.flatten().flatten();
            records.map(|it| (it.file_name(), it.path())).collect()
        })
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

/// The time of its creation tells a file from a later one with its number and, unlike the number of
/// its device, survives a restart.
fn inode_record_name(file: &Metadata) -> OsString {
    let created = file.created().ok();
    let qualifier = created
        .and_then(|it| it.duration_since(std::time::UNIX_EPOCH).ok())
        .map_or(file.dev().into(), |it| it.as_nanos());
    format!("{}-{qualifier}", file.ino()).into()
}

fn record_path(state_directory: &Path, directory: &[u8]) -> PathBuf {
    let name = blake3::hash(directory).to_string();
    state_directory.join(ON_DEMAND_DIRECTORY).join(name)
}
