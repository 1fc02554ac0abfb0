//! The files of one sandbox's workspace: creates them, and restores them between tasks.
//!
//! Invariant: after [`WorkspaceTree::prepare`], the tree has exactly the entries that the task is
//! to see, whatever earlier tasks did. The exception is hidden directories in the home directory,
//! in which programs keep caches that are expensive to rebuild, and a persistent worker's scratch
//! space.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::sync::Arc;

use swarm_protocol::Hash;
use swarm_protocol::workspace::{
    DirectoryListing, EntryKind, FileContent, WorkspaceEntry, WorkspacePath, WorkspaceTask,
    WriteScope,
};

use super::definition::paths_within;
use super::inotify::WatchId;
use super::modifications::{ModificationKind, ModificationMonitor, ModifiedPaths};
use super::placeholders::{AccessMonitor, InodeAccessLog, WatchedAccess};
use super::root::{EntryStatus, WorkspaceRoot, set_metadata};
use super::{BlobLocator, WorkspaceDefinition, WorkspaceError, WorkspaceProgram};
use crate::process::host_path;
use crate::process::trace::{AccessRecorder, OriginalEntry};

/// A workspace on disk.
pub(super) struct WorkspaceTree {
    pub(super) definition: Arc<WorkspaceDefinition>,
    pub(super) root: WorkspaceRoot,
    /// The task for which the tree was last prepared.
    pub(super) task: Arc<WorkspaceTask>,
    /// The entries as they were when that task started.
    pub(super) created: BTreeMap<WorkspacePath, CreatedEntry>,
    /// The regular files among `created`.
    pub(super) files_by_inode: HashMap<u64, WorkspacePath>,
    /// The cache directories among `created`.
    pub(super) caches_by_inode: HashMap<u64, WorkspacePath>,
    /// The hidden directories with a `CACHEDIR.TAG` that tasks have created, as far as they are scanned.
    pub(super) new_caches: BTreeSet<WorkspacePath>,
    /// The entries of `created` that the task must not read.
    pub(super) paths_by_watch: HashMap<WatchId, WorkspacePath>,
    pub(super) accesses: AccessMonitor,
    /// Set if the tasks are traced.
    pub(super) recorder: Option<Arc<AccessRecorder>>,
    modifications: ModificationMonitor,
    /// What the running task had changed at its last checkpoint.
    modified_before: ModifiedPaths,
    /// Whether events of the running task were lost before its last checkpoint.
    has_lost_events: bool,
    /// The paths that the next [`prepare`](Self::prepare) must restore.
    stale: ModifiedPaths,
    /// What earlier tasks created in scratch space, and later ones may keep using.
    pub(super) kept_caches: BTreeSet<WorkspacePath>,
    /// Whether the next [`prepare`](Self::prepare) may keep such entries.
    keeps_caches: bool,
    /// Whether the next [`prepare`](Self::prepare) is for a task that has already begun, whose
    /// observations still count.
    pub(super) continues_task: bool,
}

/// What the running task has done so far.
pub(super) struct TaskEvents {
    pub(super) accesses: InodeAccessLog,
    /// The paths that it may have changed.
    pub(super) modified: ModifiedPaths,
    /// Whether events were lost, so that `modified` is everything.
    is_incomplete: bool,
}

/// An entry as the node created it. The file system may have rounded its time.
#[derive(Clone, Copy)]
pub(super) struct CreatedEntry {
    pub(super) status: EntryStatus,
    /// Set for a placeholder or a partial directory.
    pub(super) access_watch: Option<WatchId>,
    /// Set for a sent file, unless inotify is exhausted.
    modification_watch: Option<WatchId>,
}

/// The paths at and below which [`WorkspaceTree::prepare`] has replaced or removed the entries.
#[derive(Default)]
pub(super) struct ReplacedPaths(BTreeSet<WorkspacePath>);

impl WorkspaceTree {
    /// Creates an empty tree in a new directory.
    pub(super) fn create(
        definition: Arc<WorkspaceDefinition>,
        directory: &Path,
    ) -> Result<Self, WorkspaceError> {
        for mount_point in &definition.mount_points {
            let parent = mount_point.parent().unwrap_or_else(WorkspacePath::root);
            fs::create_dir_all(host_path(directory, &parent))?;
        }
        let stale = everything(&definition);
        Ok(Self {
            recorder: definition.create_recorder(),
            definition,
            root: WorkspaceRoot::open(directory)?,
            task: Arc::default(),
            created: BTreeMap::new(),
            files_by_inode: HashMap::new(),
            caches_by_inode: HashMap::new(),
            new_caches: BTreeSet::new(),
            paths_by_watch: HashMap::new(),
            accesses: AccessMonitor::start()?,
            modifications: ModificationMonitor::new(),
            modified_before: ModifiedPaths::new(),
            has_lost_events: false,
            stale,
            kept_caches: BTreeSet::new(),
            keeps_caches: true,
            continues_task: false,
        })
    }

    /// Has the next [`prepare`](Self::prepare) create the files of another definition, which must
    /// have the same [key](WorkspaceDefinition::sandbox_key).
    pub(super) fn switch_to(&mut self, definition: &Arc<WorkspaceDefinition>) {
        if Arc::ptr_eq(&self.definition, definition) {
            return;
        }
        self.begin_access_log(&self.task);
        let previous = std::mem::replace(&mut self.definition, Arc::clone(definition));
        // An entry of the previous task may be one that its successor has from the new manifest.
        let previous_task = std::mem::take(&mut self.task);
        let differences = previous.differences(definition).into_iter();
        for path in differences.chain(previous_task.entries.keys()) {
            if previous.entry(&previous_task, path) != definition.entry(&self.task, path) {
                let stale = self.stale.entry(path.clone());
                stale.or_insert(ModificationKind::Updated);
            }
        }
    }

    /// Undoes the changes of the previous task, and replaces its entries with those of `task`.
    pub(super) fn prepare(
        &mut self,
        task: &Arc<WorkspaceTask>,
        blobs: &BlobLocator<'_>,
    ) -> Result<ReplacedPaths, WorkspaceError> {
        let previous = std::mem::replace(&mut self.task, Arc::clone(task));
        let stale = self.take_stale(&previous);
        self.begin_access_log(&previous);
        self.describe_task_to_tracer();
        // Restoring an entry changes its directory's time, so directories get their metadata last.
        let mut directories = BTreeSet::new();
        let mut replaced = ReplacedPaths::default();
        let mut recreated: Option<&WorkspacePath> = None;
        for (path, kind) in &stale {
            if recreated.is_some_and(|ancestor| path.starts_with(ancestor)) {
                continue;
            }
            let was_directory = self.created.get(path).is_some_and(CreatedEntry::is_dir);
            let is_directory = self.entry(path).is_some_and(WorkspaceEntry::is_directory);
            if *kind == ModificationKind::Updated && was_directory && is_directory {
                directories.insert(path.clone());
                continue;
            }
            if !self.keep_as_cache(path)? {
                self.recreate(path, blobs, &mut directories)?;
                replaced.0.insert(path.clone());
            }
            recreated = Some(path);
            directories.extend(path.parent());
        }
        self.finish_directories(directories)?;
        self.keeps_caches = true;
        self.continues_task = false;
        self.discard_events()?;
        Ok(replaced)
    }

    /// Discards the events that the node itself has caused since the last scan.
    pub(super) fn discard_events(&mut self) -> io::Result<()> {
        self.modifications.take()?;
        self.accesses.take_log().map(drop)
    }

    /// Returns the events of the running task, which must be suspended or have exited. Call it before
    /// scanning, which lists directories and opens files itself.
    pub(super) fn take_task_events(&mut self) -> io::Result<TaskEvents> {
        self.root.invalidate_cache();
        let accesses = self.accesses.take_log()?;
        let has_lost_events = std::mem::take(&mut self.has_lost_events);
        let mut modified = std::mem::take(&mut self.modified_before);
        let Some(recent) = self.modifications.take()?.filter(|_| !has_lost_events) else {
            return Ok(TaskEvents {
                accesses,
                modified: everything(&self.definition),
                is_incomplete: true,
            });
        };
        for (path, kind) in recent {
            let known = modified.entry(path).or_insert(kind);
            *known = kind.max(*known);
        }
        Ok(TaskEvents {
            accesses,
            modified,
            is_incomplete: false,
        })
    }

    /// Lets the task continue after a scan, as if that had not happened.
    pub(super) fn put_back_task_events(&mut self, events: TaskEvents) -> io::Result<()> {
        self.modified_before = events.modified;
        self.has_lost_events = events.is_incomplete;
        let restored = self.root.restore_modes();
        let replaced = self.accesses.replace_log(events.accesses);
        self.modifications.take().and(restored).and(replaced)
    }

    /// Has the next [`prepare`](Self::prepare) undo the changes of a finished task. Returns whether
    /// another task can use the tree.
    pub(super) fn finish_task(&mut self, events: &TaskEvents) -> bool {
        // Recreating a directory would detach whatever is mounted inside it.
        let detaches_mount = |(path, kind): (&WorkspacePath, &ModificationKind)| {
            *kind == ModificationKind::Replaced && self.definition.contains_mount(path)
        };
        let is_reusable = !events.is_incomplete && !events.modified.iter().any(detaches_mount);
        self.stale.clone_from(&events.modified);
        is_reusable
    }

    /// Has the next [`prepare`](Self::prepare) restore a file that may have been changed through a
    /// hard link.
    pub(super) fn mark_stale(&mut self, path: &WorkspacePath) {
        self.stale.insert(path.clone(), ModificationKind::Replaced);
    }

    /// Has the next [`prepare`](Self::prepare) remove what tasks created in scratch space.
    pub(super) fn discard_caches(&mut self) {
        self.keeps_caches = false;
        for cache in std::mem::take(&mut self.kept_caches) {
            self.stale.insert(cache, ModificationKind::Replaced);
        }
    }

    /// Whether the file at `path` is known to have only the inode number of the sent file `original`,
    /// which the task has deleted.
    pub(super) fn has_reused_inode(
        &mut self,
        path: &WorkspacePath,
        original: &WorkspacePath,
    ) -> io::Result<bool> {
        let Some(before) = self
            .created
            .get(original)
            .and_then(|it| it.modification_watch)
        else {
            return Ok(false);
        };
        let now = self
            .modifications
            .watch(&self.root.open_file(path)?, original);
        Ok(now.is_some_and(|it| it != before))
    }

    /// The entry that the current task was given at a path.
    pub(super) fn entry(&self, path: &WorkspacePath) -> Option<&WorkspaceEntry> {
        self.definition.entry(&self.task, path)
    }

    /// What becomes of a change to a path. A directory is scratch space if its contents are.
    pub(super) fn write_scope(&self, path: &WorkspacePath, is_directory: bool) -> WriteScope {
        if self.new_cache_of(path).is_some() {
            return WriteScope::Scratch;
        }
        let scope = |path: &WorkspacePath| self.definition.manifest.write_scope(&self.task, path);
        match path.join(b"child") {
            Ok(child) if is_directory && scope(&child) == WriteScope::Scratch => {
                WriteScope::Scratch
            }
            _ => scope(path),
        }
    }

    /// The one of the `new_caches` that is or contains a path.
    pub(super) fn new_cache_of(&self, path: &WorkspacePath) -> Option<&WorkspacePath> {
        let preceding = self.new_caches.range(..=path).next_back();
        preceding.filter(|it| path.starts_with(it))
    }

    /// Whether the job names a path, or something below it, as a place for results.
    pub(super) fn has_named_path(&self, path: &WorkspacePath) -> bool {
        let mut writable = self
            .task
            .writable
            .iter()
            .chain(&self.definition.manifest.writable);
        writable.any(|named| named.starts_with(path))
    }

    /// Adds the differences between the entries of two tasks to the paths that must be restored.
    fn take_stale(&mut self, previous: &WorkspaceTask) -> ModifiedPaths {
        let mut stale = std::mem::take(&mut self.stale);
        for path in previous.entries.keys().chain(self.task.entries.keys()) {
            if self.definition.entry(previous, path) != self.entry(path) {
                stale
                    .entry(path.clone())
                    .or_insert(ModificationKind::Updated);
            }
        }
        // Changes inside a kept directory raise no events, so it cannot hold results.
        let caches = std::mem::take(&mut self.kept_caches).into_iter();
        let (used, unused): (BTreeSet<_>, _) = caches.partition(|it| self.is_used_by_task(it));
        self.kept_caches = unused;
        stale.extend(used.into_iter().map(|it| (it, ModificationKind::Replaced)));
        stale
    }

    /// Whether the task has an entry at or below a path, or may write results there.
    fn is_used_by_task(&self, path: &WorkspacePath) -> bool {
        self.entry(path).is_some()
            || self.write_scope(path, true) != WriteScope::Scratch
            || self.has_named_path(path)
    }

    /// Returns whether a path is scratch space that later tasks may keep using.
    fn keep_as_cache(&mut self, path: &WorkspacePath) -> io::Result<bool> {
        // A worker that is still running expects its temporary files to exist.
        let is_worker = self.definition.program() == WorkspaceProgram::PersistentWorker;
        let manifest = &self.definition.manifest;
        let is_candidate = self.keeps_caches
            && (is_worker || (path.parent() == manifest.home && !manifest.is_reusable))
            && !self.created.contains_key(path)
            && !self.is_used_by_task(path);
        let is_kept = is_candidate
            && self.root.status(path)?.is_some_and(|status| {
                status.file_type.is_dir()
                    || (is_worker && self.write_scope(path, false) == WriteScope::Scratch)
            });
        if is_kept {
            self.kept_caches.insert(path.clone());
        }
        Ok(is_kept)
    }

    /// Replaces whatever is at and below a path with the task's entries. Adds the directories among
    /// them to `directories`.
    fn recreate(
        &mut self,
        top: &WorkspacePath,
        blobs: &BlobLocator<'_>,
        directories: &mut BTreeSet<WorkspacePath>,
    ) -> Result<(), WorkspaceError> {
        self.root.remove(top)?;
        self.kept_caches.retain(|cache| !cache.starts_with(top));
        self.new_caches.retain(|cache| !cache.starts_with(top));
        let forgotten: Vec<_> = paths_within(&self.created, top).cloned().collect();
        for path in &forgotten {
            self.forget(path);
        }

        let (definition, task) = (Arc::clone(&self.definition), Arc::clone(&self.task));
        for (path, entry) in definition.entries_within(&task, top) {
            match &entry.kind {
                EntryKind::File { len, content } => {
                    self.create_file(path, entry, *len, *content, blobs)?;
                }
                EntryKind::Directory(_) => {
                    self.root.create_directory(path)?;
                    self.modifications.watch(self.root.directory(path)?, path);
                    directories.insert(path.clone());
                }
                EntryKind::Symlink(target) => {
                    self.root.create_symlink(path, target, entry.modified)?;
                    let metadata = self.root.metadata(path)?;
                    self.remember(path, &metadata, None, None);
                }
            }
        }
        Ok(())
    }

    fn create_file(
        &mut self,
        path: &WorkspacePath,
        entry: &WorkspaceEntry,
        len: u64,
        content: FileContent,
        blobs: &BlobLocator<'_>,
    ) -> Result<(), WorkspaceError> {
        let mut file = self.root.create_file(path)?;
        let mut modification_watch = None;
        let access_watch = match content {
            FileContent::Sent(hash) => {
                // Copy rather than link, since the task may write to the file.
                if self.copy_content(hash, &mut file, blobs)? != len {
                    return Err(WorkspaceError::LengthMismatch(path.clone()));
                }
                modification_watch = self.modifications.watch(&file, path);
                None
            }
            // bubblewrap opens its mount points, and the task cannot.
            _ if self.definition.is_environment_mount(path) => None,
            FileContent::Placeholder | FileContent::OutputPlaceholder => {
                file.set_len(len)?;
                let access = match content {
                    FileContent::OutputPlaceholder => WatchedAccess::ReadBeforeWrite,
                    _ => WatchedAccess::Open,
                };
                Some(self.accesses.watch(&file, access)?)
            }
        };
        // Only now, since adding a watch requires read permission.
        set_metadata(&file, entry.mode, entry.modified)?;
        self.remember(path, &file.metadata()?, access_watch, modification_watch);
        Ok(())
    }

    /// Copies a blob or a member of a pack, and returns its length.
    fn copy_content(&self, hash: Hash, to: &mut File, blobs: &BlobLocator<'_>) -> io::Result<u64> {
        let mut packs = self.definition.packs.iter();
        let member = packs.find_map(|pack| Some((pack.blob, pack.members.get(&hash)?)));
        let Some((pack, range)) = member else {
            return io::copy(&mut File::open(blobs(hash)?)?, to);
        };
        let mut pack = File::open(blobs(pack)?)?;
        pack.seek(SeekFrom::Start(range.start))?;
        io::copy(&mut pack.take(range.end - range.start), to)
    }

    /// Sets the modes, times and watches of directories, innermost first.
    fn finish_directories(
        &mut self,
        mut directories: BTreeSet<WorkspacePath>,
    ) -> Result<(), WorkspaceError> {
        loop {
            // Opening a directory may have changed the modes of its ancestors.
            let Some(path) = directories.pop_last() else {
                directories.extend(self.root.take_unlocked());
                if directories.is_empty() {
                    return Ok(());
                }
                continue;
            };
            let Some(entry) = self.entry(&path).filter(|it| it.is_directory()).cloned() else {
                continue;
            };
            let directory = self.root.directory(&path)?;
            let is_partial = entry.kind == EntryKind::Directory(DirectoryListing::Partial)
                && !self.definition.is_environment_mount(&path);
            let access_watch = is_partial
                .then(|| self.accesses.watch(directory, WatchedAccess::List))
                .transpose()?;
            set_metadata(directory, entry.mode, entry.modified)?;
            let metadata = directory.metadata()?;
            self.root.forget_unlocked(&path);
            self.forget(&path);
            self.remember(&path, &metadata, access_watch, None);
        }
    }

    fn remember(
        &mut self,
        path: &WorkspacePath,
        metadata: &Metadata,
        access_watch: Option<WatchId>,
        modification_watch: Option<WatchId>,
    ) {
        let status = EntryStatus::from(metadata);
        if metadata.is_file() {
            self.files_by_inode.insert(status.inode, path.clone());
        } else if metadata.is_dir() && self.definition.manifest.is_cache(path) {
            self.caches_by_inode.insert(status.inode, path.clone());
        }
        if let Some(watch) = access_watch {
            self.paths_by_watch.insert(watch, path.clone());
        }
        if let Some(recorder) = &self.recorder {
            recorder.originals.insert(OriginalEntry {
                path: path.clone(),
                stamp: metadata.into(),
                is_placeholder: metadata.is_file() && access_watch.is_some(),
                listing_order: self.definition.listing_orders.get(path).cloned(),
            });
        }
        let created = CreatedEntry {
            status,
            access_watch,
            modification_watch,
        };
        self.created.insert(path.clone(), created);
    }

    fn forget(&mut self, path: &WorkspacePath) {
        let Some(created) = self.created.remove(path) else {
            return;
        };
        if let Some(watch) = created.access_watch {
            self.paths_by_watch.remove(&watch);
        }
        // The number of a deleted inode may already belong to a file that was just restored.
        for paths in [&mut self.files_by_inode, &mut self.caches_by_inode] {
            if paths.get(&created.status.inode) == Some(path) {
                paths.remove(&created.status.inode);
            }
        }
        if let Some(recorder) = &self.recorder {
            recorder.originals.remove(created.status.inode, path);
        }
    }
}

impl ReplacedPaths {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains_ancestor_of(&self, path: &WorkspacePath) -> bool {
        path.ancestors().any(|ancestor| self.0.contains(&ancestor))
    }
}

impl CreatedEntry {
    pub(super) fn is_dir(&self) -> bool {
        self.status.file_type.is_dir()
    }
}

fn everything(definition: &WorkspaceDefinition) -> ModifiedPaths {
    let mount_points = definition.mount_points.iter().cloned();
    mount_points
        .map(|path| (path, ModificationKind::Replaced))
        .collect()
}

/// The files of a sandbox, which outlive a restart of its launcher.
pub(in crate::process) struct WorkspaceState {
    pub(super) tree: WorkspaceTree,
    /// The length of a persistent worker's access log after its first task.
    pub(super) initial_log_len: Option<usize>,
    /// What a persistent worker has found at the paths that it has examined for a new pool.
    pub(super) observed_entries: HashMap<WorkspacePath, Option<WorkspaceEntry>>,
}
