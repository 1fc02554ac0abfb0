//! What the steps of an undo need to know about the other records of its log.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;

use swarm_protocol::workspace::{FileTime, WorkspacePath};
use swarm_workspace::selector::IGNORE_FILE_NAME;

use crate::files::trash::log::{
    DirectoryState, LogEntry, LoggedInput, OriginalFate, RecordedChange, TaskResultId, UndoRecord,
};
use crate::files::tree::{FileStatus, FileTree, LocalFileKind, as_std_path};

/// Tells a file from one with the same inode number on another file system.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct FileIdentity {
    device: Option<u64>,
    pub(super) inode: u64,
}

/// Covers all records, including those that have been undone.
#[derive(Default)]
pub(super) struct UndoLogIndex<'a> {
    /// The file system of each changed path. It is not logged, since a restart may renumber devices.
    devices: HashMap<&'a WorkspacePath, Option<u64>>,
    pub(super) staging_prefixes: HashSet<&'a str>,
    /// The working directories that were excluded from the jobs outside them.
    pub(super) excluded_directories: HashSet<&'a WorkspacePath>,
    /// The paths at which the run has found nothing.
    pub(super) created_paths: HashSet<&'a WorkspacePath>,
    /// The paths at which it has replaced or overwritten a file.
    pub(super) replaced_paths: HashSet<&'a WorkspacePath>,
    /// The paths to which the run has put each inode, or from which it has taken it.
    pub(super) paths_by_inode: HashMap<FileIdentity, Vec<&'a WorkspacePath>>,
    /// The highest link count with which the run has placed each inode, including its temporary links.
    pub(super) link_counts: HashMap<FileIdentity, u64>,
    /// The last change that has renamed a file or cache to each path.
    pub(super) latest_arrivals: HashMap<&'a WorkspacePath, &'a RecordedChange>,
    /// The size of the file that the run has removed from each path at which it has put nothing afterwards.
    removed_lengths: HashMap<&'a WorkspacePath, u64>,
    /// The modification times that the run has found or left at each path.
    pub(super) logged_times: HashMap<&'a WorkspacePath, Vec<FileTime>>,
    /// The modification times that the run has given each inode, through any of its names.
    pub(super) assigned_times: BTreeSet<(FileIdentity, FileTime)>,
    /// The offset of the record with each of those times.
    time_offsets: HashMap<&'a WorkspacePath, Vec<u64>>,
    /// How many deliveries had started when the run first and last logged each path.
    deliveries: HashMap<&'a WorkspacePath, (usize, usize)>,
    /// The inodes of the directories whose entries the run has changed.
    pub(super) directory_inodes: HashMap<&'a WorkspacePath, u64>,
    /// The paths of which the run has changed more than the mode or time.
    changed_paths: HashSet<&'a WorkspacePath>,
    /// What each task has made its files from.
    inputs: HashMap<TaskResultId, &'a [LoggedInput]>,
    /// The ignore files around the changed paths that are symbolic or hard links.
    pub(super) linked_ignore_files: Vec<WorkspacePath>,
}

impl<'a> UndoLogIndex<'a> {
    pub(super) fn new(entries: &'a [LogEntry]) -> Self {
        let mut index = Self::default();
        let mut tree = FileTree::default();
        let mut undone_paths = HashSet::new();
        for entry in entries {
            match &entry.record {
                UndoRecord::Delivery(delivery) => {
                    index.staging_prefixes.insert(&delivery.staging_prefix);
                    if delivery.is_directory_excluded {
                        index.excluded_directories.insert(&delivery.directory);
                    }
                }
                UndoRecord::Directory(DirectoryState {
                    path,
                    modified,
                    inode,
                    ..
                }) => {
                    index.note_delivery(path);
                    index.directory_inodes.extend(inode.map(|it| (path, it)));
                    index.logged_times.entry(path).or_default().push(*modified)
                }
                UndoRecord::Written { path, status } => index
                    .logged_times
                    .entry(path)
                    .or_default()
                    .push(status.modified),
                UndoRecord::Inputs { task, inputs } => {
                    index.inputs.insert(*task, inputs);
                }
                UndoRecord::BatchEnd(_) => {}
                UndoRecord::Change { path, change, .. } => {
                    index.devices.insert(path, tree.device_around(path));
                    index.note_delivery(path);
                    // A Python program goes on after an undo, which has put the path back as it was.
                    if !entry.is_pending_change() {
                        undone_paths.insert(path);
                    } else if undone_paths.remove(path) {
                        index.created_paths.remove(path);
                        index.replaced_paths.remove(path);
                    }
                    index.add_change(path, change);
                }
            }
            if let UndoRecord::Directory(DirectoryState { path, .. })
            | UndoRecord::Written { path, .. }
            | UndoRecord::Change { path, .. } = &entry.record
            {
                let offsets = index.time_offsets.entry(path).or_default();
                offsets.resize(index.logged_times[path].len(), entry.offset);
            }
        }
        let directories: HashSet<_> = index
            .devices
            .keys()
            .flat_map(|it| it.ancestors().skip(1))
            .collect();
        let is_link = |it: FileStatus| it.kind == LocalFileKind::Symlink || it.links > 1;
        index.linked_ignore_files = directories
            .iter()
            .flat_map(|it| it.join(IGNORE_FILE_NAME.as_bytes()))
            .filter(|it| tree.status(it).ok().flatten().is_some_and(is_link))
            .collect();
        index
    }

    /// For each task, an input that something other than this run has removed, or cut to less than half.
    /// A smaller edit is more likely the reason for the undo.
    pub(super) fn missing_inputs(&self) -> HashMap<TaskResultId, &'a WorkspacePath> {
        let is_missing = |input: &&LoggedInput| {
            let file = as_std_path(&input.path).symlink_metadata().ok();
            let is_cut = |it: Metadata| {
                it.len() < input.len.div_ceil(2) && !self.has_changed_other_name(&it)
            };
            !self.changed_paths.contains(&input.path) && file.is_none_or(is_cut)
        };
        let find_missing = |(task, inputs): (&TaskResultId, &&'a [LoggedInput])| {
            Some((*task, &inputs.iter().find(is_missing)?.path))
        };
        self.inputs.iter().filter_map(find_missing).collect()
    }

    /// Whether the run has changed one of the hard links of a file.
    fn has_changed_other_name(&self, file: &Metadata) -> bool {
        let is_same_file = |path: &&WorkspacePath| {
            let other = as_std_path(path).symlink_metadata();
            other.is_ok_and(|it| (it.dev(), it.ino()) == (file.dev(), file.ino()))
        };
        file.nlink() > 1 && self.changed_paths.iter().any(is_same_file)
    }

    /// The identity of a file that the run has found or left at `path`.
    pub(super) fn identity(&self, path: &WorkspacePath, status: &FileStatus) -> FileIdentity {
        FileIdentity {
            device: self.devices.get(path).copied().flatten(),
            inode: status.inode,
        }
    }

    /// Whether the file that was at `path` had more hard links than the run has given or taken.
    pub(super) fn had_other_names(&self, path: &WorkspacePath, status: &FileStatus) -> bool {
        let names = self.paths_by_inode.get(&self.identity(path, status));
        status.links > BTreeSet::from_iter(names.into_iter().flatten()).len() as u64
    }

    /// Whether the run has ended by removing the file at `path`, and the one with this `status` cannot be that.
    pub(super) fn is_other_than_removed(&self, path: &WorkspacePath, status: &FileStatus) -> bool {
        let is_other_inode = || {
            !self
                .paths_by_inode
                .contains_key(&self.identity(path, status))
                && FileTree::default().has_stable_inodes(path)
        };
        self.removed_lengths
            .get(path)
            .is_some_and(|len| *len != status.len || is_other_inode())
    }

    /// Whether `path` was logged in a later job than the first one that changed `other`. A Python
    /// program may have put anything there in between, with any modification time.
    pub(super) fn is_logged_after(&self, path: &WorkspacePath, other: &WorkspacePath) -> bool {
        let last = self.deliveries.get(path).map(|(_, last)| last);
        last > self.deliveries.get(other).map(|(first, _)| first)
    }

    /// Those of the `logged_times` of a path whose records start before `offset`.
    pub(super) fn times_logged_before(&self, path: &WorkspacePath, offset: u64) -> &[FileTime] {
        self.time_offsets.get(path).map_or(&[], |offsets| {
            &self.logged_times[path][..offsets.partition_point(|it| *it < offset)]
        })
    }

    fn note_delivery(&mut self, path: &'a WorkspacePath) {
        let current = self.staging_prefixes.len();
        let (_, last) = self.deliveries.entry(path).or_insert((current, current));
        *last = current;
    }

    fn add_change(&mut self, path: &'a WorkspacePath, change: &'a RecordedChange) {
        let device = self.devices[path];
        let identity = |inode| FileIdentity { device, inode };
        match change {
            RecordedChange::Removed(old) if matches!(old.fate, OriginalFate::Kept(_)) => {
                self.removed_lengths.insert(path, old.status.len)
            }
            _ => self.removed_lengths.remove(path),
        };
        if !matches!(change, RecordedChange::Metadata { .. }) {
            self.changed_paths.insert(path);
        }
        let times = self.logged_times.entry(path).or_default();
        if let Some(old) = change.original() {
            times.push(old.status.modified);
            self.paths_by_inode
                .entry(identity(old.status.inode))
                .or_default()
                .push(path);
        }
        if let RecordedChange::Metadata {
            old,
            modified: Some(modified),
            ..
        } = change
        {
            self.assigned_times.insert((identity(old.inode), *modified));
        }
        match change {
            RecordedChange::Placed { new, old, .. } => {
                times.push(new.modified);
                let link_count = self.link_counts.entry(identity(new.inode)).or_default();
                *link_count = new.links.max(*link_count);
                self.paths_by_inode
                    .entry(identity(new.inode))
                    .or_default()
                    .push(path);
                self.latest_arrivals.insert(path, change);
                match old {
                    Some(_) => self.replaced_paths.insert(path),
                    None => self.created_paths.insert(path),
                };
            }
            RecordedChange::Overwritten { .. } => {
                self.replaced_paths.insert(path);
            }
            RecordedChange::CreatedDirectory => {
                self.created_paths.insert(path);
            }
            RecordedChange::MovedDirectory { .. } => {
                self.latest_arrivals.insert(path, change);
            }
            RecordedChange::Appended { old, .. } => times.push(old.modified),
            // The run knows nothing about the content of such a file.
            RecordedChange::Metadata { .. } if times.is_empty() => {}
            RecordedChange::Metadata { old, modified, .. } => {
                times.push(old.modified);
                times.extend(*modified);
            }
            RecordedChange::Journaled(_)
            | RecordedChange::Removed(_)
            | RecordedChange::RemovedShared
            | RecordedChange::ChangedShared
            | RecordedChange::RemovedDirectory { .. } => {}
        }
    }
}
