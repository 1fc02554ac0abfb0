//! Finds the files that a task has moved or converted to scratch space, where they would be lost.

use std::collections::HashMap;
use std::io;

use swarm_protocol::workspace::{
    AccessKinds, EntryKind, FileChange, FileChangeKind, FileContent, WorkspacePath,
    WorkspaceViolation, WriteScope,
};

use super::WorkspaceScanner;
use crate::process::workspace::WorkspaceError;
use crate::process::workspace::access_log::is_named_after;
use crate::process::workspace::modifications::{ModificationKind, ModifiedPaths};
use crate::process::workspace::root::EntryStatus;

/// A shorter name may occur in a result by chance.
const UNIQUE_NAME_BYTES_MIN: usize = 16;
const ARCHIVE_SUFFIXES: [&str; 10] = [
    ".7z", ".age", ".bz2", ".gpg", ".gz", ".tar", ".tgz", ".xz", ".zip", ".zst",
];

/// A file of the task that is no longer at its path.
#[derive(Clone)]
struct DisplacedFile {
    path: WorkspacePath,
    inode: u64,
    content: FileContent,
    /// Whether another file has taken its place. A copy of it is then only a backup.
    is_replaced: bool,
}

impl WorkspaceScanner<'_> {
    pub(super) fn report_moves_to_scratch(
        &mut self,
        modified: &ModifiedPaths,
    ) -> Result<(), WorkspaceError> {
        let displaced = self.displaced_files_by_len();
        if displaced.is_empty() || !self.violations.is_empty() {
            return Ok(());
        }
        let scratch_files = self.scratch_files(modified)?;
        for &(ref destination, status) in &scratch_files {
            for file in displaced.get(&status.len).into_iter().flatten() {
                if self.holds(destination, status, file)? && !self.is_in_result(file, status.len)? {
                    let (path, destination) = (file.path.clone(), destination.clone());
                    self.report(WorkspaceViolation::MovedToScratch { path, destination });
                }
            }
        }
        if self.violations.is_empty() {
            self.report_conversion_to_scratch(&displaced, &scratch_files);
        }
        if self.violations.is_empty() {
            self.report_reference_to_scratch(&displaced, &scratch_files);
        }
        Ok(())
    }

    /// Reports a task that has replaced a file by a reference to scratch space, as a content-addressed
    /// store does. Logs often name intermediate files, so those in `/tmp` get only a warning.
    fn report_reference_to_scratch(
        &mut self,
        displaced: &HashMap<u64, Vec<DisplacedFile>>,
        scratch_files: &[(WorkspacePath, EntryStatus)],
    ) {
        let Some(source) = self.first_read_file(displaced) else {
            return;
        };
        let mut text = None;
        for (path, status) in scratch_files {
            if status.len == 0 || !self.run_time.contains(&status.modified) || is_temporary(path) {
                continue;
            }
            let text = text.get_or_insert_with(|| {
                let changes = Vec::from_iter(self.changes.values().cloned());
                self.tree.result_text(&changes)
            });
            let reference = match path.stem() {
                Some(name)
                    if name.len() >= UNIQUE_NAME_BYTES_MIN && !is_named_after(path, &source) =>
                {
                    name
                }
                _ => path.as_bytes(),
            };
            if text.contains(&*String::from_utf8_lossy(reference)) {
                return self.report(WorkspaceViolation::ConvertedToScratch {
                    path: source,
                    destination: path.clone(),
                });
            }
        }
    }

    fn first_read_file(
        &self,
        displaced: &HashMap<u64, Vec<DisplacedFile>>,
    ) -> Option<WorkspacePath> {
        let paths = displaced.values().flatten().map(|file| &file.path);
        paths
            .filter(|path| self.tree.kinds(path).contains(AccessKinds::READ))
            .min()
            .cloned()
    }

    /// Reports a task that may have compressed or converted a file into scratch space.
    fn report_conversion_to_scratch(
        &mut self,
        displaced: &HashMap<u64, Vec<DisplacedFile>>,
        scratch_files: &[(WorkspacePath, EntryStatus)],
    ) {
        // What is left in `/tmp` is more often an intermediate file, unless it is an archive, and a file
        // with an unrelated name is a program's state. Both get only a warning.
        let discarded = self.tree.find_lasting_scratch_file();
        let may_lose_result = discarded.as_ref().is_some_and(|it| {
            (is_archive(it) || !is_temporary(it))
                && displaced
                    .values()
                    .flatten()
                    .any(|file| may_contain(it, &file.path))
        });
        let has_content = |change: &FileChange| {
            let may_be_log = self
                .tree
                .kinds(&change.path)
                .contains(AccessKinds::APPENDED);
            (change.content_len() > 0 && !(may_lose_result && may_be_log))
                || matches!(change.kind, FileChangeKind::Link { .. })
        };
        if self.changes.values().any(has_content) {
            // Whatever else the task has written, this may be the archive of what it has removed.
            let is_moved = |path| {
                self.changes
                    .values()
                    .any(|it| matches!(&it.kind, FileChangeKind::Link { source } if source == path))
            };
            if let Some(destination) = discarded.filter(|_| may_lose_result)
                && let Some(path) = displaced
                    .values()
                    .flatten()
                    .filter(|it| !it.is_replaced)
                    .map(|it| &it.path)
                    .find(|it| {
                        may_contain(&destination, it)
                            && self.tree.kinds(it).contains(AccessKinds::READ)
                            && !is_moved(*it)
                    })
            {
                let path = path.clone();
                self.report(WorkspaceViolation::ConvertedToScratch { path, destination });
            }
            return;
        }
        let manifest = &self.tree.definition.manifest;
        // Scripts also keep archives in `~/.cache`, under the names of their sources.
        let is_cache_entry = |path: &WorkspacePath| {
            let mut sources = displaced.values().flatten();
            path.ancestors().any(|it| manifest.is_cache(&it))
                || (manifest.is_rebuilt(path) && !sources.any(|it| is_named_after(path, &it.path)))
        };
        let may_be_result = |(path, status): &&(WorkspacePath, EntryStatus)| {
            status.len > 0 && self.run_time.contains(&status.modified) && !is_cache_entry(path)
        };
        let written = scratch_files.iter().filter(may_be_result);
        let largest = written.max_by_key(|(_, status)| status.len);
        if let Some((path, (destination, _))) = self.first_read_file(displaced).zip(largest) {
            let destination = destination.clone();
            self.report(WorkspaceViolation::ConvertedToScratch { path, destination });
        }
    }

    fn displaced_files_by_len(&self) -> HashMap<u64, Vec<DisplacedFile>> {
        let mut files: HashMap<u64, Vec<DisplacedFile>> = HashMap::new();
        for (path, change) in &self.changes {
            let keeps_inode = matches!(
                change.kind,
                FileChangeKind::Write {
                    keeps_inode: true,
                    ..
                } | FileChangeKind::Append { .. }
                    | FileChangeKind::Metadata
            );
            if !keeps_inode
                && let Some(created) = self.tree.created.get(path)
                && let Some(&EntryKind::File { len, content }) =
                    self.tree.entry(path).map(|it| &it.kind)
                && len > 0
                && !self.access(created).is_deleted
            {
                files.entry(len).or_default().push(DisplacedFile {
                    path: path.clone(),
                    inode: created.status.inode,
                    content,
                    is_replaced: change.kind != FileChangeKind::Remove,
                });
            }
        }
        files
    }

    /// The regular files in scratch space that the task may have written.
    fn scratch_files(
        &mut self,
        modified: &ModifiedPaths,
    ) -> Result<Vec<(WorkspacePath, EntryStatus)>, WorkspaceError> {
        // Changes inside a kept cache raise no events.
        let mut pending = Vec::from_iter(modified.keys().chain(&self.tree.kept_caches).cloned());
        let mut files = Vec::new();
        while let Some(path) = pending.pop() {
            if (self.is_cancelled)() {
                return Err(WorkspaceError::Cancelled);
            }
            // An ancestor may have been removed.
            let Ok(Some(status)) = self.tree.root.status(&path) else {
                continue;
            };
            let created = self.tree.created.get(&path).map(|it| it.status);
            let is_watched = created.is_some_and(|it| it.inode == status.inode);
            if status.file_type.is_dir()
                && (!is_watched || modified.get(&path) != Some(&ModificationKind::Updated))
            {
                for name in self.tree.root.children(&path)? {
                    let child = path.join(&name?).ok();
                    pending.extend(child.filter(|it| !modified.contains_key(it)));
                }
            } else if status.file_type.is_file()
                && created != Some(status)
                && self.write_scope(&path, false) == WriteScope::Scratch
            {
                files.push((path, status));
            }
        }
        Ok(files)
    }

    /// Whether the file at `path`, which has the right size, is `file` or a copy of it.
    fn holds(
        &mut self,
        path: &WorkspacePath,
        status: EntryStatus,
        file: &DisplacedFile,
    ) -> io::Result<bool> {
        let has_same_inode = status.inode == file.inode;
        match file.content {
            FileContent::Sent(hash) if has_same_inode || !file.is_replaced => {
                Ok(self.hash_prefix(path, status.inode, status.len)? == hash)
            }
            _ => Ok(has_same_inode),
        }
    }

    fn is_in_result(&mut self, file: &DisplacedFile, len: u64) -> io::Result<bool> {
        let mut candidates = Vec::new();
        for change in self.changes.values() {
            match &change.kind {
                FileChangeKind::Link { source } if *source == file.path => return Ok(true),
                FileChangeKind::Write { len: written, .. } if *written == len => {
                    candidates.push(change.path.clone())
                }
                _ => {}
            }
        }
        let original = DisplacedFile {
            is_replaced: false,
            ..file.clone()
        };
        for path in candidates {
            if let Some(status) = self.tree.root.status(&path)?
                && self.holds(&path, status, &original)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Whether its name suggests that a new `file` has the content of `source`.
fn may_contain(file: &WorkspacePath, source: &WorkspacePath) -> bool {
    is_named_after(file, source) || is_archive(file)
}

fn is_archive(path: &WorkspacePath) -> bool {
    let has_suffix = |suffix: &&str| path.as_bytes().ends_with(suffix.as_bytes());
    ARCHIVE_SUFFIXES.iter().any(has_suffix)
}

fn is_temporary(path: &WorkspacePath) -> bool {
    path.ancestors().any(|it| it.is_temporary_directory())
}
