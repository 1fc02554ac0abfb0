//! Remembers the ignore files that are symbolic links, since nothing at the target says that it has patterns.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use swarm_protocol::workspace::WorkspacePath;

use super::directory_records::DirectoryRecords;

/// The subdirectory of the state directory that has a record with the path of each such link.
pub const LINKED_IGNORE_FILES_DIRECTORY: &str = "linked-ignore-files";

/// The ignore files that jobs have found to be symbolic links, in any project. They may be gone by now.
pub fn linked_ignore_files() -> Vec<PathBuf> {
    let mut records = DirectoryRecords::new(LINKED_IGNORE_FILES_DIRECTORY);
    let paths = records.versions_in(&WorkspacePath::root());
    let to_path = |bytes: &Vec<u8>| PathBuf::from(OsStr::from_bytes(bytes));
    paths.iter().map(to_path).collect()
}

pub(super) fn record(state_directory: &Path, link: &WorkspacePath) -> io::Result<()> {
    let records = DirectoryRecords::new(LINKED_IGNORE_FILES_DIRECTORY);
    records.add(state_directory, &WorkspacePath::root(), link.as_bytes())
}
