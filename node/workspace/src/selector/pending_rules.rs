//! Keeps the patterns of an ignore file in force while it is being rewritten (decision 0212).
//!
//! The future content is recorded first. As long as the file is absent or has only the start of that content, the
//! selector reads the record instead. So a process that is killed in between lifts no exclusion.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use swarm_protocol::workspace::WorkspacePath;

use super::directory_records::DirectoryRecords;
use super::{IGNORE_FILE_NAME, local_path};

/// The subdirectory of the state directory that has the records.
pub const PENDING_IGNORE_FILES_DIRECTORY: &str = "pending-ignore-files";

/// A rewrite of an ignore file that has been recorded. Dropping it, as after an error, keeps the record.
#[must_use]
pub struct IgnoreFileRewrite {
    state_directory: PathBuf,
    directory: WorkspacePath,
    /// Whether an interrupted rewrite of the same file had left a record.
    follows_interruption: bool,
}

impl IgnoreFileRewrite {
    /// Records that the ignore `file` is about to get the content of the file at `source`.
    ///
    /// # Errors
    ///
    /// If `source` cannot be read, or the record in `state_directory` cannot be written.
    pub fn begin(state_directory: &Path, file: &WorkspacePath, source: &Path) -> io::Result<Self> {
        let directory = file.parent().unwrap_or_else(WorkspacePath::root);
        let records = pending_records();
        let rewrite = Self {
            state_directory: state_directory.to_owned(),
            follows_interruption: !records.files_of(state_directory, &directory).is_empty(),
            directory,
        };
        if let Err(error) = records.add(state_directory, &rewrite.directory, &fs::read(source)?) {
            rewrite.withdraw();
            return Err(error);
        }
        Ok(rewrite)
    }

    /// Ends a rewrite that has succeeded, and any interrupted one before it.
    pub fn complete(self) {
        let directory = local_path(&self.directory);
        // After a power loss, the record must not be gone while the file is incomplete.
        for path in [&directory.join(IGNORE_FILE_NAME), directory] {
            let _some_file_systems_cannot = File::open(path).and_then(|it| it.sync_all());
        }
        self.remove_records();
    }

    /// Ends a rewrite that has left the file untouched.
    pub fn withdraw(self) {
        if !self.follows_interruption {
            self.remove_records();
        }
    }

    fn remove_records(&self) {
        for record in pending_records().files_of(&self.state_directory, &self.directory) {
            // It only applies while the file is incomplete.
            let _best_effort = fs::remove_file(record);
        }
    }
}

pub(super) const fn pending_records() -> DirectoryRecords {
    DirectoryRecords::new(PENDING_IGNORE_FILES_DIRECTORY)
}

/// The text that the ignore file of `directory` was to get, if its rewrite is unfinished.
pub(super) fn pending_text(
    records: &mut DirectoryRecords,
    directory: &WorkspacePath,
) -> Option<String> {
    let mut versions = records.versions_in(directory);
    if versions.is_empty() {
        return None;
    }
    let path = local_path(directory).join(IGNORE_FILE_NAME);
    let current = match path.symlink_metadata() {
        Ok(entry) if entry.is_file() => fs::read(path).ok()?,
        Ok(_) => return None,
        Err(_) => Vec::new(),
    };
    // An interrupted undo may follow an interrupted delivery.
    versions.retain(|it| it.len() > current.len() && it.starts_with(&current));
    let text = versions.join(&b'\n');
    (!text.is_empty()).then(|| String::from_utf8_lossy(&text).into_owned())
}
