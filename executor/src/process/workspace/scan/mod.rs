//! Compares a workspace with its state at the start of a task.
//!
//! Invariant: the bytes of a placeholder are never reported as content. A placeholder is recognized
//! by its inode, wherever the task has moved or linked it.

mod caches;
mod scratch;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, Read as _};
use std::ops::RangeInclusive;

use swarm_protocol::Hash;
use swarm_protocol::workspace::{
    AccessKinds, DirectoryListing, EntryKind, FileChange, FileChangeKind, FileContent, FileTime,
    WorkspacePath, WorkspaceViolation, WriteScope,
};

use super::WorkspaceError;
use super::definition::paths_within;
use super::modifications::{ModificationKind, ModifiedPaths};
use super::placeholders::{InodeAccess, InodeAccessLog};
use super::root::EntryStatus;
use super::tree::{CreatedEntry, TaskEvents, WorkspaceTree};
use crate::process::FileListCounter;

/// Maximum number of violations to report for a task. One is enough to fail it.
const VIOLATIONS_MAX: usize = 20;
/// How much of an output placeholder is checked for having been overwritten: one disk block.
const BLOCK_BYTES: u64 = 4096;

/// What a task did to its workspace.
pub(super) struct ScanResult {
    /// Sorted by path.
    pub(super) changes: Vec<FileChange>,
    pub(super) violations: BTreeSet<WorkspaceViolation>,
    /// Whether another task can use the tree.
    pub(super) is_reusable: bool,
}

struct WorkspaceScanner<'a> {
    tree: &'a mut WorkspaceTree,
    accesses: &'a InodeAccessLog,
    /// Whether changes in scratch space are reported like results.
    includes_scratch: bool,
    is_cancelled: &'a dyn Fn() -> bool,
    /// The hashes of the first bytes of files, by inode and number of bytes.
    prefix_hashes: HashMap<(u64, u64), Hash>,
    /// When the task ran, by the file system's clock.
    run_time: RangeInclusive<FileTime>,
    changes: BTreeMap<WorkspacePath, FileChange>,
    /// The directories whose metadata the task has set to what it was.
    touched_directories: BTreeMap<WorkspacePath, EntryStatus>,
    new_entries: FileListCounter,
    violations: BTreeSet<WorkspaceViolation>,
}

/// A regular file of the task's entries that still exists somewhere in the workspace.
struct OriginalFile {
    path: WorkspacePath,
    status: EntryStatus,
    content: FileContent,
    access: InodeAccess,
}

/// Finds the changes that the task has made. Its processes must have exited or be suspended.
/// `has_output` tells whether it has written to standard output, and `shared_memory` is set if it
/// has left files there.
pub(super) fn scan(
    tree: &mut WorkspaceTree,
    run_time: RangeInclusive<FileTime>,
    has_output: bool,
    shared_memory: Option<&WorkspacePath>,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<ScanResult, WorkspaceError> {
    let events = tree.take_task_events()?;
    let is_reusable = tree.finish_task(&events);
    let mut scanner = WorkspaceScanner::new(tree, &events, run_time, is_cancelled);
    scanner.run(&events.modified, has_output)?;
    scanner.report_moves_to_scratch(&events.modified, shared_memory)?;

    // A placeholder that was moved or linked into a kept cache would outlive its watch.
    if scanner.accesses.has_relinked_placeholder() {
        scanner.tree.discard_caches();
    }
    Ok(ScanResult {
        changes: scanner.changes.into_values().collect(),
        violations: scanner.violations,
        is_reusable,
    })
}

/// Whether a suspended task has changed a result so far, and has done nothing that fails it.
pub(super) fn has_valid_changes(
    tree: &mut WorkspaceTree,
    run_time: RangeInclusive<FileTime>,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<bool, WorkspaceError> {
    let events = tree.take_task_events()?;
    let mut scanner = WorkspaceScanner::new(tree, &events, run_time, is_cancelled);
    scanner.run(&events.modified, true)?;
    let has_valid_changes = !scanner.changes.is_empty() && scanner.violations.is_empty();
    tree.put_back_task_events(events)?;
    Ok(has_valid_changes)
}

/// Finds the changes that a suspended task has made so far, including those in scratch space.
pub(super) fn scan_for_checkpoint(
    tree: &mut WorkspaceTree,
    events: &TaskEvents,
) -> Result<ScanResult, WorkspaceError> {
    // Restoring its entries gives a directory a new time, as creating them did. So only an event
    // tells that the task has set the time of an original directory.
    let any_time = FileTime {
        seconds: i64::MIN,
        nanoseconds: 0,
    }..=FileTime {
        seconds: i64::MAX,
        nanoseconds: 0,
    };
    let mut scanner = WorkspaceScanner::new(tree, events, any_time, &|| false);
    scanner.includes_scratch = true;
    scanner.run(&events.modified, true)?;
    Ok(ScanResult {
        changes: scanner.changes.into_values().collect(),
        violations: scanner.violations,
        is_reusable: false,
    })
}

impl<'a> WorkspaceScanner<'a> {
    fn new(
        tree: &'a mut WorkspaceTree,
        events: &'a TaskEvents,
        run_time: RangeInclusive<FileTime>,
        is_cancelled: &'a dyn Fn() -> bool,
    ) -> Self {
        Self {
            new_entries: tree.definition.file_list_limit.counter(),
            tree,
            accesses: &events.accesses,
            includes_scratch: false,
            is_cancelled,
            prefix_hashes: HashMap::new(),
            run_time,
            changes: BTreeMap::new(),
            touched_directories: BTreeMap::new(),
            violations: BTreeSet::new(),
        }
    }

    fn run(&mut self, modified: &ModifiedPaths, has_output: bool) -> Result<(), WorkspaceError> {
        if self.accesses.has_overflowed() {
            return Err(WorkspaceError::InotifyOverflow);
        }
        self.compare_all(modified)?;
        let discarded = self.settle_removed_caches(has_output);
        self.record_restored_times();
        self.report_reads(&discarded);
        Ok(())
    }

    fn write_scope(&self, path: &WorkspacePath, is_directory: bool) -> WriteScope {
        match self.tree.write_scope(path, is_directory) {
            WriteScope::Scratch if self.includes_scratch => WriteScope::Result,
            scope => scope,
        }
    }

    fn report_reads(&mut self, excused: &BTreeSet<WorkspacePath>) {
        let read_paths: BTreeSet<_> = self
            .accesses
            .read_watches()
            .filter_map(|watch| self.tree.paths_by_watch.get(&watch).cloned())
            .collect();
        for path in read_paths.difference(excused) {
            if !self.is_overwritten_placeholder(path) {
                self.report_unsent(path.clone());
            }
        }
    }

    /// Whether the task has opened a placeholder only to truncate it, as a script does with its old
    /// output. The log has the attempt, and the file shows whether that has succeeded.
    fn is_overwritten_placeholder(&mut self, path: &WorkspacePath) -> bool {
        let before = self.tree.created.get(path).filter(|it| !it.is_dir());
        let before = before.map(|it| it.status.modified);
        before.is_some()
            && self.tree.is_overwritten_unread(path)
            && self
                .tree
                .root
                .status(path)
                .is_ok_and(|now| now.map(|it| it.modified) != before)
    }

    /// Reports that the task needed the content of a placeholder or a partial directory.
    fn report_unsent(&mut self, path: WorkspacePath) {
        let violation = match self.tree.entry(&path).map(|entry| &entry.kind) {
            Some(EntryKind::File { len, .. }) => {
                WorkspaceViolation::ReadPlaceholder { len: *len, path }
            }
            _ => WorkspaceViolation::ListedPartialDirectory(path),
        };
        self.report(violation);
    }

    fn report(&mut self, violation: WorkspaceViolation) {
        if self.violations.len() >= VIOLATIONS_MAX {
            // The first in order are the files that were not sent, which often cause the others.
            self.violations.pop_last();
        }
        self.violations.insert(violation);
    }

    fn compare_all(&mut self, modified: &ModifiedPaths) -> Result<(), WorkspaceError> {
        let mut replaced: Option<&WorkspacePath> = None;
        for (path, kind) in modified {
            if replaced.is_some_and(|ancestor| path.starts_with(ancestor)) {
                continue;
            }
            if *kind == ModificationKind::Updated {
                self.compare(path, *kind)?;
                continue;
            }
            replaced = Some(path);
            let mut pending = vec![path.clone()];
            while let Some(path) = pending.pop() {
                if self.compare(&path, *kind)? {
                    self.queue_children(&path, &mut pending)?;
                }
            }
        }
        Ok(())
    }

    /// Queues the present and the original children of a directory.
    fn queue_children(
        &mut self,
        directory: &WorkspacePath,
        pending: &mut Vec<WorkspacePath>,
    ) -> Result<(), WorkspaceError> {
        for name in self.tree.root.children(directory)? {
            let child = directory.join(&name?).map_err(WorkspaceError::OutputPath)?;
            if !self.tree.created.contains_key(&child) {
                self.new_entries.add(child.as_bytes().len())?;
                pending.push(child);
            }
        }
        let is_child = |path: &&WorkspacePath| {
            path.strip_prefix(directory)
                .is_some_and(|name| !name.is_empty() && !name.contains(&b'/'))
        };
        let originals = paths_within(&self.tree.created, directory).filter(is_child);
        pending.extend(originals.cloned());
        Ok(())
    }

    /// Records how one path has changed. Returns whether it is a directory that may hold changes.
    fn compare(
        &mut self,
        path: &WorkspacePath,
        modification: ModificationKind,
    ) -> Result<bool, WorkspaceError> {
        if (self.is_cancelled)() {
            return Err(WorkspaceError::Cancelled);
        }
        let before = self.tree.created.get(path).copied();
        let Some(now) = self.tree.root.status(path)? else {
            self.record_removal(path, true);
            return Ok(false);
        };
        if now.file_type.is_dir() {
            let is_new = !before.is_some_and(|it| it.is_dir());
            if is_new && self.record_moved_cache(path, now)? {
                return Ok(false);
            }
            if before.is_none() {
                self.note_new_cache(path)?;
            }
            return Ok(self.compare_directory(path, before, now, modification));
        }
        self.record_removal(path, false);
        if self.write_scope(path, false) == WriteScope::Scratch {
            return Ok(false);
        }
        let kind = if now.file_type.is_file() {
            self.compare_file(path, now, modification)?
        } else if now.file_type.is_symlink() {
            self.compare_symlink(path, before, now)?
        } else {
            self.report(WorkspaceViolation::SpecialFile(path.clone()));
            None
        };
        if let Some(kind) = kind {
            let is_symlink = now.file_type.is_symlink();
            let mode = if is_symlink { 0 } else { now.mode };
            self.record(path, kind, mode, now.modified);
        }
        Ok(false)
    }

    fn compare_directory(
        &mut self,
        path: &WorkspacePath,
        before: Option<CreatedEntry>,
        now: EntryStatus,
        modification: ModificationKind,
    ) -> bool {
        let scope = self.write_scope(path, true);
        let Some(before) = before.filter(CreatedEntry::is_dir) else {
            if scope != WriteScope::Scratch {
                self.record(
                    path,
                    FileChangeKind::CreateDirectory,
                    now.mode,
                    now.modified,
                );
            }
            return scope == WriteScope::Result;
        };
        let is_replaced = now.inode != before.status.inode || self.access(&before).is_deleted;
        if is_replaced && before.access_watch.is_some() {
            self.report_unsent(path.clone());
        }
        // Creating a file updates its directory's time, here as well as on the submitter's machine.
        // Unlike `touch`, that raises no event for the directory itself.
        let is_touched = modification == ModificationKind::Updated && scope == WriteScope::Result;
        // The submitter keeps a directory that the task has removed and created again.
        let is_recreated =
            self.tree.kinds(path).contains(AccessKinds::WRITTEN) && scope == WriteScope::Result;
        let is_time_set = now.modified != before.status.modified
            && (is_touched || is_recreated || !self.run_time.contains(&now.modified));
        if scope != WriteScope::Scratch && (now.mode != before.status.mode || is_time_set) {
            self.record(path, FileChangeKind::Metadata, now.mode, now.modified);
        } else if is_touched && now.modified == before.status.modified {
            self.touched_directories.insert(path.clone(), now);
        }
        true
    }

    /// Records the directories whose time the task has set back after it changed their entries.
    fn record_restored_times(&mut self) {
        if self.touched_directories.is_empty() {
            return;
        }
        let changes = self.changes.values();
        let entries = changes.filter(|it| it.kind != FileChangeKind::Metadata);
        for directory in BTreeSet::from_iter(entries.filter_map(|it| it.path.parent())) {
            if let Some(now) = self.touched_directories.remove(&directory) {
                self.record(&directory, FileChangeKind::Metadata, now.mode, now.modified);
            }
        }
    }

    fn compare_symlink(
        &mut self,
        path: &WorkspacePath,
        before: Option<CreatedEntry>,
        now: EntryStatus,
    ) -> io::Result<Option<FileChangeKind>> {
        let target = self.tree.root.read_link(path)?;
        let has_same_target = matches!(
            self.tree.entry(path).map(|entry| &entry.kind),
            Some(EntryKind::Symlink(original)) if **original == target
        );
        let has_same_time = before.is_some_and(|before| before.status.modified == now.modified);
        let is_unchanged = has_same_target && has_same_time;
        Ok((!is_unchanged).then(|| FileChangeKind::Symlink {
            target: target.into(),
        }))
    }

    fn compare_file(
        &mut self,
        path: &WorkspacePath,
        now: EntryStatus,
        kind: ModificationKind,
    ) -> io::Result<Option<FileChangeKind>> {
        let write = Some(FileChangeKind::Write {
            len: now.len,
            // The number of a deleted inode is often reused, so it does not tell.
            keeps_inode: kind == ModificationKind::Updated,
            is_sparse: now.is_sparse,
        });
        let Some(original) = self.original_file(now.inode) else {
            return Ok(write);
        };
        let is_in_place = original.path == *path;
        if !is_in_place {
            self.tree.mark_stale(&original.path);
        }
        let original_len = original.status.len;
        match original.content {
            FileContent::Sent(hash) => {
                let may_be_appended = is_in_place && original_len > 0 && now.len > original_len;
                // Holes read as the zeros that they have replaced.
                let has_new_holes = is_in_place && now.is_sparse && !original.status.is_sparse;
                let may_be_linked = now.len == original_len
                    && !has_new_holes
                    && (is_in_place
                        || self.write_scope(&original.path, false) == WriteScope::Result);
                if !(may_be_appended || may_be_linked)
                    || self.tree.has_reused_inode(path, &original.path)?
                    || self.hash_prefix(path, now.inode, original_len)? != hash
                {
                    return Ok(write);
                }
                if may_be_appended {
                    let len = now.len - original_len;
                    return Ok(Some(FileChangeKind::Append { len }));
                }
            }
            FileContent::OutputPlaceholder if original.access.is_overwritten => {
                if now.len >= original_len && self.starts_with_placeholder(path, original_len)? {
                    self.report_unsent(original.path);
                    return Ok(None);
                }
                return Ok(write);
            }
            FileContent::Placeholder if self.is_overwritten_placeholder(&original.path) => {
                return Ok(write);
            }
            // `truncate(2)` needs no open file, and would keep some of the missing content.
            FileContent::Placeholder | FileContent::OutputPlaceholder => {
                if now.len != original_len {
                    self.report_unsent(original.path);
                    return Ok(None);
                }
            }
        }
        if !is_in_place {
            let source = original.path;
            return Ok(Some(FileChangeKind::Link { source }));
        }
        Ok((now != original.status).then_some(FileChangeKind::Metadata))
    }

    /// Hashes the first `len` bytes of a file, once however many links it has.
    fn hash_prefix(&mut self, path: &WorkspacePath, inode: u64, len: u64) -> io::Result<Hash> {
        if let Some(hash) = self.prefix_hashes.get(&(inode, len)) {
            return Ok(*hash);
        }
        let mut hasher = blake3::Hasher::new();
        hasher.update_reader(self.tree.root.open_file(path)?.take(len))?;
        let hash = Hash::from_bytes(*hasher.finalize().as_bytes());
        self.prefix_hashes.insert((inode, len), hash);
        Ok(hash)
    }

    /// Looks up the file that had this inode when the task started. For a sent file, the number may
    /// have been [reused](WorkspaceTree::has_reused_inode).
    fn original_file(&self, inode: u64) -> Option<OriginalFile> {
        let path = self.tree.files_by_inode.get(&inode)?;
        let created = self.tree.created.get(path)?;
        let EntryKind::File { content, .. } = self.tree.entry(path)?.kind else {
            return None;
        };
        let access = self.access(created);
        (!access.is_deleted).then(|| OriginalFile {
            path: path.clone(),
            status: created.status,
            content,
            access,
        })
    }

    fn access(&self, entry: &CreatedEntry) -> InodeAccess {
        let access = entry.access_watch.map(|watch| self.accesses.get(watch));
        access.unwrap_or_default()
    }

    /// Whether the task appended to an output placeholder, instead of truncating it first.
    fn starts_with_placeholder(&mut self, path: &WorkspacePath, len: u64) -> io::Result<bool> {
        let file = self.tree.root.open_file(path)?;
        let mut prefix = Vec::new();
        (&file)
            .take(len.min(BLOCK_BYTES))
            .read_to_end(&mut prefix)?;
        let is_zero = !prefix.is_empty() && prefix.iter().all(|byte| *byte == 0);
        // Zeros that the task wrote itself occupy a block, unless they share it with other data.
        let starts_with_data = rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(0)) == Ok(0);
        Ok(is_zero && (len < BLOCK_BYTES || !starts_with_data))
    }

    /// Records the removal of the original entries below a path, and of the path itself if
    /// `is_gone`.
    fn record_removal(&mut self, top: &WorkspacePath, is_gone: bool) {
        let originals: Vec<_> = paths_within(&self.tree.created, top).cloned().collect();
        // The files of a cache that is moved or removed as a whole follow it.
        let manifest = &self.tree.definition.manifest;
        let cleans_cache = is_gone && manifest.is_in_removable_cache(&self.tree.task, top);
        for path in originals {
            let kind = self.tree.entry(&path).map(|entry| &entry.kind);
            let is_directory = matches!(kind, Some(EntryKind::Directory(_)));
            let is_partial = kind == Some(&EntryKind::Directory(DirectoryListing::Partial));
            let is_cache = self.is_deliverable_cache(&path);
            if !is_cache && self.write_scope(&path, is_directory) == WriteScope::Scratch {
                // A file that was read may have been converted, and the new one is discarded.
                let kinds = self.tree.kinds(&path);
                let may_be_converted =
                    !is_directory && (kinds.is_empty() || kinds.contains(AccessKinds::READ));
                if cleans_cache && !may_be_converted {
                    self.insert_change(&path, FileChangeKind::Remove, 0, FileTime::default());
                }
                continue;
            }
            if is_partial && !is_cache {
                self.report_unsent(path);
            } else if is_gone || path != *top {
                self.record(&path, FileChangeKind::Remove, 0, FileTime::default());
            }
        }
    }

    fn record(&mut self, path: &WorkspacePath, kind: FileChangeKind, mode: u32, time: FileTime) {
        if self.write_scope(path, false) != WriteScope::Result {
            return self.report(WorkspaceViolation::ForbiddenWrite(path.clone()));
        }
        self.insert_change(path, kind, mode, time);
    }

    fn insert_change(
        &mut self,
        path: &WorkspacePath,
        kind: FileChangeKind,
        mode: u32,
        time: FileTime,
    ) {
        let change = FileChange {
            path: path.clone(),
            kind,
            mode,
            modified: time,
        };
        self.changes.insert(path.clone(), change);
    }
}
