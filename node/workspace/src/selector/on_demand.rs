//! Remembers the paths that stay on demand although no rule says so any more (decision 0212).
//!
//! A file whose other hard links are unknown has a record that is named after its inode. That is empty,
//! unless the file is withheld under all names but one, which it then contains. A NUL and a size and time may
//! follow, for a version that is exempt.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use swarm_protocol::workspace::WorkspacePath;

use super::local_path;
use super::path_records::{PathRecords, sync_records};
use crate::state::{inode_identity, own_state_directories};

/// The subdirectory of the state directory that has the records.
pub const ON_DEMAND_DIRECTORY: &str = "on-demand";
/// The one that has the records of inodes.
pub const ON_DEMAND_INODES_DIRECTORY: &str = "on-demand-inodes";

/// Under which names a file with a record is sent without being named.
#[derive(Clone, Copy)]
pub enum PermittedNames<'a> {
    /// Under any, if a task needs it.
    All,
    Only(&'a WorkspacePath),
    /// Under any while it is unchanged, and then only under this one.
    OnlyAfterChange(&'a WorkspacePath),
}

/// Reads each record once.
pub(super) struct OnDemandRecords {
    paths: PathRecords,
    /// The records of inodes, by their names. Listed when first needed.
    inodes: Option<HashMap<OsString, PathBuf>>,
    unsynced_records: HashSet<PathBuf>,
}

impl Default for OnDemandRecords {
    fn default() -> Self {
        Self {
            paths: PathRecords::new(ON_DEMAND_DIRECTORY),
            inodes: None,
            unsynced_records: HashSet::new(),
        }
    }
}

impl OnDemandRecords {
    pub(super) fn contains(&mut self, path: &WorkspacePath) -> bool {
        self.paths.contains(path) || self.inode_record(path).is_some()
    }

    /// Whether `path` is another name of a file that has been recorded with its only permitted one.
    pub(super) fn is_withheld_link(&mut self, path: &WorkspacePath) -> bool {
        self.inode_record(path).is_some_and(|record| {
            let content = fs::read(record).unwrap_or_default();
            let mut fields = content.split(|byte| *byte == 0);
            let only_name = fields.next().unwrap_or_default();
            let is_exempt = fields.next().is_some_and(|exempt_version| {
                local_path(path)
                    .symlink_metadata()
                    .is_ok_and(|file| file.nlink() == 1 || version_of(&file) == exempt_version)
            });
            !only_name.is_empty() && only_name != path.as_bytes() && !is_exempt
        })
    }

    pub(super) fn add_inode(
        &mut self,
        state_directory: &Path,
        file: &Metadata,
        names: PermittedNames<'_>,
    ) -> io::Result<()> {
        let directory = state_directory.join(ON_DEMAND_INODES_DIRECTORY);
        let name = OsString::from(inode_identity(file));
        let path = directory.join(&name);
        fs::create_dir_all(directory)?;
        let mut record = File::options().create(true).append(true).open(&path)?;
        let content = match names {
            PermittedNames::All => Vec::new(),
            PermittedNames::Only(name) => name.as_bytes().to_vec(),
            PermittedNames::OnlyAfterChange(name) => {
                [name.as_bytes(), b"\0", &version_of(file)].concat()
            }
        };
        // An earlier restriction stays, unless it has an exemption that this one may lack.
        let earlier = fs::read(&path)?;
        let is_stricter = earlier.is_empty() || (earlier.contains(&0) && !content.is_empty());
        if is_stricter {
            record.set_len(0)?;
            record.write_all(&content)?;
        }
        record.set_modified(std::time::SystemTime::now())?;
        self.inodes().insert(name, path.clone());
        self.unsynced_records.insert(path);
        Ok(())
    }

    pub(super) fn add(&mut self, state_directory: &Path, path: &WorkspacePath) -> io::Result<()> {
        self.paths.add(state_directory, path)
    }

    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.paths.sync()?;
        sync_records(self.unsynced_records.drain())
    }

    fn inode_record(&mut self, path: &WorkspacePath) -> Option<&PathBuf> {
        // Most users have none, and need no system call for each file.
        let records = Some(self.inodes()).filter(|it| !it.is_empty())?;
        let file = local_path(path).symlink_metadata().ok()?;
        records.get(&OsString::from(inode_identity(&file)))
    }

    fn inodes(&mut self) -> &mut HashMap<OsString, PathBuf> {
        self.inodes.get_or_insert_with(|| {
            let listings = own_state_directories()
                .flat_map(|it| fs::read_dir(it.join(ON_DEMAND_INODES_DIRECTORY)));
            let records = listings.flatten().flatten();
            records.map(|it| (it.file_name(), it.path())).collect()
        })
    }
}

fn version_of(file: &Metadata) -> Vec<u8> {
    format!("{} {}.{:09}", file.len(), file.mtime(), file.mtime_nsec()).into_bytes()
}
