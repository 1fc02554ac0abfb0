//! A set of paths that outlasts the process.
//!
//! Each directory with such entries has files in the state directory, with their names. Case is
//! ignored, since a file system may list a name in another one than it was created in.
//!
//! One file is named after the directory's path, which outlasts its replacement. Another is named after
//! its inode, or that of its nearest ancestor that exists, which outlasts the renaming of a project.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use swarm_protocol::workspace::WorkspacePath;

use super::case_folding::to_lowercase;
use super::local_path;
use crate::state::{inode_identity, own_state_directories, postpone_expiry, sync_record};

/// Reads each record once.
pub(super) struct PathRecords {
    /// The subdirectory of the state directory that has the records.
    subdirectory: &'static str,
    /// The records in all state directories, by their names. Listed when first needed.
    records: Option<HashMap<OsString, Vec<PathBuf>>>,
    /// The [`inode_identity`] of each directory, if it exists.
    identities: HashMap<WorkspacePath, Option<String>>,
    names: HashMap<WorkspacePath, HashSet<Vec<u8>>>,
    /// The names in each record to which this process has added.
    own_records: HashMap<PathBuf, HashSet<Vec<u8>>>,
    unsynced_records: HashSet<PathBuf>,
}

impl PathRecords {
    pub(super) fn new(subdirectory: &'static str) -> Self {
        Self {
            subdirectory,
            records: None,
            identities: HashMap::new(),
            own_records: HashMap::new(),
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
        let by_path = record_name(&to_lowercase(directory.as_bytes()));
        // Changes may have replaced a directory since it was examined.
        let by_inode = directory.ancestors().find_map(|ancestor| {
            let identity = identity_of(&ancestor)?;
            Some(record_name_below(&ancestor, &identity, &directory))
        });
        self.names_in(directory).insert(to_lowercase(name));
        for record in [Some(by_path), by_inode].into_iter().flatten() {
            self.add_to_record(records.join(record), name)?;
        }
        Ok(())
    }

    fn add_to_record(&mut self, record: PathBuf, name: &[u8]) -> io::Result<()> {
        let known = self.own_records.entry(record.clone());
        let known = known.or_insert_with_key(|it| HashSet::from_iter(read_names(it)));
        // A known name only postpones the record's expiry.
        if !known.insert(to_lowercase(name))
            && let Ok(file) = File::open(&record)
        {
            return file.set_modified(std::time::SystemTime::now());
        }
        fs::create_dir_all(record.with_file_name(""))?;
        let mut file = File::options().create(true).append(true).open(&record)?;
        self.unsynced_records.insert(record);
        // The separator comes first, in case an earlier write was interrupted.
        file.write_all(&[b"/", name].concat())
    }

    pub(super) fn sync(&mut self) -> io::Result<()> {
        sync_records(self.unsynced_records.drain())
    }

    fn names_in(&mut self, directory: WorkspacePath) -> &mut HashSet<Vec<u8>> {
        let records = self.records.get_or_insert_with(|| {
            let mut records = HashMap::<_, Vec<_>>::new();
            let listings =
                own_state_directories().flat_map(|it| fs::read_dir(it.join(self.subdirectory)));
            for record in listings.flatten().flatten() {
                let namesakes = records.entry(record.file_name()).or_default();
                namesakes.push(record.path());
            }
            records
        });
        self.names.entry(directory).or_insert_with_key(|directory| {
            if records.is_empty() {
                return HashSet::new();
            }
            // Earlier versions used the exact spelling.
            let mut candidates = HashSet::from([
                record_name(&to_lowercase(directory.as_bytes())),
                record_name(directory.as_bytes()),
            ]);
            for ancestor in directory.ancestors() {
                let identity = self.identities.entry(ancestor.clone());
                if let Some(identity) = identity.or_insert_with_key(identity_of) {
                    candidates.insert(record_name_below(&ancestor, identity, directory));
                }
            }
            let found = candidates.iter().filter_map(|it| records.get(it));
            let found = found.flatten().inspect(|it| postpone_expiry(it));
            found.flat_map(|it| read_names(it)).collect()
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

fn read_names(record: &Path) -> Vec<Vec<u8>> {
    let content = fs::read(record).unwrap_or_default();
    content
        .split(|byte| *byte == b'/')
        .map(to_lowercase)
        .collect()
}

fn identity_of(directory: &WorkspacePath) -> Option<String> {
    let metadata = local_path(directory).symlink_metadata().ok()?;
    metadata.is_dir().then(|| inode_identity(&metadata))
}

/// The name of the record for a `directory` in or at an `ancestor` with this `identity`.
fn record_name_below(
    ancestor: &WorkspacePath,
    identity: &str,
    directory: &WorkspacePath,
) -> OsString {
    let relative = &directory.as_bytes()[ancestor.as_bytes().len()..];
    record_name(&[identity.as_bytes(), b"\0", &to_lowercase(relative)].concat())
}

fn record_name(key: &[u8]) -> OsString {
    blake3::hash(key).to_string().into()
}
