//! The last resort of `swarm undo --force`: an original that cannot return to its path goes to a new directory,
//! since it would expire in the trash.
//!
//! Invariant: that directory is private and excluded, and keeps the relative paths, so that a database stays
//! with its journal. What the run itself has written is kept apart, since it belongs to another version.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, Write as _};

use rustix::fs::Access;
use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::{IGNORE_FILE_NAME, RECOVERY_DIRECTORY_PREFIX, RECOVERY_PATTERNS};

use super::{PendingChange, RunReverter, SkipReason};
use crate::files::compound::database_of_journal;
use crate::files::trash::log::{
    LogEntry, RecordState, RecordedChange, UndoRecord, entries_since_undo,
};
use crate::files::tree::{as_std_path, to_workspace_path};

/// Its subdirectory for the originals, one of which may be an ignore file itself.
const FILES_DIRECTORY: &str = "files";
/// Starts the name of the subdirectory for the run's own files that one of its tasks has replaced.
const INTERMEDIATE_DIRECTORY_PREFIX: &str = "intermediate-";

impl RunReverter<'_> {
    /// Moves the originals of the `skipped` changes out of the trash. Returns their new paths, by log offset.
    /// Fails only if the log cannot be written.
    pub(super) fn recover_originals(
        &mut self,
        skipped: &[(&PendingChange<'_>, SkipReason)],
    ) -> io::Result<HashMap<u64, WorkspacePath>> {
        // Another attempt may well succeed, and needs the originals of the earlier changes too.
        if skipped.iter().any(|(_, reason)| reason.is_transient()) {
            return Ok(HashMap::new());
        }
        let mut directories = HashMap::new();
        let mut locations = HashMap::new();
        let database_or_self =
            |path: &WorkspacePath| database_of_journal(path).unwrap_or_else(|| path.clone());
        let mut first_tasks = HashMap::new();
        for entry in entries_since_undo(self.entries) {
            if let UndoRecord::Change {
                task, path, change, ..
            } = &entry.record
                && !matches!(**change, RecordedChange::Metadata { .. })
            {
                first_tasks.entry(database_or_self(path)).or_insert(*task);
            }
        }
        // The earliest version of a path gets its name.
        for (change, _) in skipped.iter().rev() {
            let Some(original) = self.original_in_trash(change) else {
                continue;
            };
            let subdirectory = match first_tasks.get(&database_or_self(change.path)) {
                Some(first) if *first != change.task => {
                    format!("{INTERMEDIATE_DIRECTORY_PREFIX}{:x}", change.task.0)
                }
                _ => FILES_DIRECTORY.to_owned(),
            };
            match self.recover(&original, change.path, &subdirectory, &mut directories) {
                Ok(location) => {
                    self.log
                        .set_state(change.entry.offset, RecordState::Undone)?;
                    locations.insert(change.entry.offset, location);
                }
                Err(error) => {
                    let path = change.path.display_from(&self.base);
                    let warning =
                        format!("cannot take the original `{path}` out of the trash: {error}");
                    self.report.warnings.push(warning);
                }
            }
        }
        Ok(locations)
    }

    /// Names the directories that an earlier undo has filled. It may have been killed before it could.
    pub(super) fn report_earlier_recovery(&mut self) {
        let name = self.recovery_directory_name();
        let changed = self.entries.iter().filter_map(|entry| match &entry.record {
            UndoRecord::Change { path, .. } => path.parent(),
            _ => None,
        });
        let changed = BTreeSet::from_iter(changed);
        let parents = BTreeSet::from_iter(changed.iter().flat_map(WorkspacePath::ancestors));
        for directory in parents.iter().flat_map(|it| it.join(name.as_bytes())) {
            if as_std_path(&directory).is_dir() {
                let directory = directory.display_from(&self.base);
                let warning = format!("an earlier undo has moved originals to `{directory}`");
                self.report.warnings.push(warning);
            }
        }
    }

    fn recovery_directory_name(&self) -> String {
        let first_delivery = self.entries.iter().find_map(LogEntry::delivery);
        let job = first_delivery.map_or("", |it| &it.job.id);
        format!("{RECOVERY_DIRECTORY_PREFIX}{job}")
    }

    /// `directories` has those that have been created, by their parents.
    fn recover(
        &mut self,
        original: &WorkspacePath,
        path: &WorkspacePath,
        subdirectory: &str,
        directories: &mut HashMap<WorkspacePath, WorkspacePath>,
    ) -> io::Result<WorkspacePath> {
        let parent = self
            .choose_recovery_parent(original, path)
            .ok_or_else(|| io::Error::other("no directory around its path is writable"))?;
        let directory = match directories.get(&parent) {
            Some(directory) => directory.clone(),
            None => self.create_recovery_directory(&parent)?,
        };
        directories.insert(parent.clone(), directory.clone());
        let relative = as_std_path(path).strip_prefix(as_std_path(&parent));
        let mut location = directory;
        for name in [subdirectory.as_bytes()].into_iter().chain(
            relative
                .map_err(io::Error::other)?
                .iter()
                .map(|it| it.as_encoded_bytes()),
        ) {
            // A run may have had a file, and later a directory, at one path.
            if !self
                .tree
                .status(&location)?
                .is_some_and(|it| it.is_directory())
            {
                location = self.tree.unused_path(&location, "")?;
                self.tree.create_directory(&location, 0o700)?;
            }
            location = location.join(name).map_err(io::Error::other)?;
        }
        let location = self.tree.unused_path(&location, "")?;
        self.rename_or_copy(original, &location)?;
        Ok(location)
    }

    /// The outermost suitable directory around `path` within the run's, or else the nearest one.
    fn choose_recovery_parent(
        &mut self,
        original: &WorkspacePath,
        path: &WorkspacePath,
    ) -> Option<WorkspacePath> {
        let device = self.tree.device_around(original);
        let mut candidates = Vec::new();
        for child in path.ancestors() {
            if let Some(directory) = child.parent()
                && self.tree.directory(&directory).is_ok()
                && self.tree.device_around(&child) == device
                && rustix::fs::access(as_std_path(&directory), Access::WRITE_OK).is_ok()
            {
                candidates.push(directory);
            }
        }
        let outermost = candidates
            .iter()
            .rfind(|it| it.starts_with(&self.run_directory));
        outermost.or(candidates.first()).cloned()
    }

    /// Uses that of an interrupted undo again, which may have the other half of a database.
    fn create_recovery_directory(&mut self, parent: &WorkspacePath) -> io::Result<WorkspacePath> {
        let name = self.recovery_directory_name();
        let preferred = parent.join(name.as_bytes()).map_err(io::Error::other)?;
        let ignore_file = as_std_path(&preferred).join(IGNORE_FILE_NAME);
        if self
            .tree
            .status(&preferred)?
            .is_some_and(|it| it.is_directory() && it.mode & 0o077 == 0)
            && ignore_file.symlink_metadata().is_ok_and(|it| it.is_file())
            && std::fs::read(ignore_file)? == RECOVERY_PATTERNS.as_bytes()
        {
            return Ok(preferred);
        }
        let directory = self.tree.unused_path(&preferred, "")?;
        self.tree.create_directory(&directory, 0o700)?;
        // The originals may be private, so git must not add them either.
        for name in [".gitignore", IGNORE_FILE_NAME] {
            let path = to_workspace_path(&as_std_path(&directory).join(name))?;
            let mut ignore_file = self.tree.create(&path)?;
            ignore_file.write_all(RECOVERY_PATTERNS.as_bytes())?;
            ignore_file.sync_data()?;
        }
        Ok(directory)
    }
}
