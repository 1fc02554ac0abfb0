//! Applies adjustments to a workspace: adds entries, sends the content of placeholders, and removes
//! what tasks are to do without.
//!
//! Invariants:
//! - Each addition is judged again, since its path may lead elsewhere or be excluded by now.
//! - A sent file or a complete listing stays as it was captured.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::rc::Rc;

use swarm_protocol::workspace::{
    DirectoryListing, EntryKind, FileContent, WorkspaceEntries, WorkspaceEntry, WorkspaceManifest,
    WorkspacePath, WorkspaceTask, is_cache_name, is_trash_name,
};

use super::{
    AUTOMATIC_BYTES_MAX, AUTOMATIC_ENTRIES_MAX, Addition, MissChecker, MissHandling,
    WorkspaceAdjustments, is_within,
};
use crate::capture::assemble::{blobs_of, hash_with_cache};
use crate::capture::file_system::{
    DirectoryKind, LocalFile, LocalFileSystem, ResolvedPath, local_path,
};
use crate::capture::listing_order::record_listing_orders;
use crate::capture::stamps::HashCache;
use crate::capture::{
    CaptureError, CaptureProgress, CaptureRequest, CapturedBlob, CapturedWorkspace, InvokedPrograms,
};
use crate::selector::{is_temporary_directory, to_workspace_path};

const COMPLETE: EntryKind = EntryKind::Directory(DirectoryListing::Complete);
const PARTIAL: EntryKind = EntryKind::Directory(DirectoryListing::Partial);
/// The number of added entries up to which the state of programs is listed ahead of a task's need.
const STATE_ENTRIES_MAX: usize = 5_000;

/// The files whose content a workspace has gained.
#[derive(Debug, Default)]
pub struct AddedFiles {
    pub blobs: Vec<CapturedBlob>,
    /// With their sizes in bytes.
    pub paths: BTreeMap<WorkspacePath, u64>,
}

/// Collects the entries for some additions.
pub(super) struct WorkspaceExtender<'a> {
    checker: &'a mut MissChecker,
    file_system: &'a mut LocalFileSystem,
    entries: WorkspaceEntries,
    sent: BTreeSet<WorkspacePath>,
    /// The size and number of the files in `sent` that count toward the limits.
    counted: (u64, usize),
}

/// What adding a directory would list and send.
#[derive(Default)]
struct DirectoryContent {
    directories: Vec<WorkspacePath>,
    files: BTreeMap<WorkspacePath, u64>,
}

impl CapturedWorkspace {
    pub(in crate::capture) fn adjust(
        &mut self,
        request: &CaptureRequest<'_>,
        file_system: &mut LocalFileSystem,
        hashes: &mut HashCache,
    ) -> Result<(), CaptureError> {
        if *request.adjustments == WorkspaceAdjustments::default() {
            return Ok(());
        }
        request.adjustments.add_programs_to(&mut self.programs);
        let (manifest, tasks) = (&mut self.manifest, &mut self.tasks);
        let mut checker = MissChecker::new(manifest, tasks, request.adjustments.clone())?;
        let added =
            checker.extend_with(manifest, tasks, file_system, hashes, request.on_progress)?;
        self.sent_paths.extend(added.paths);
        self.sent_paths
            .retain(|path, _| !is_within(path, &manifest.without));
        self.blobs.extend(added.blobs);
        let mut needed = HashSet::<_>::from_iter(
            manifest
                .blobs()
                .chain(tasks.iter().flat_map(WorkspaceTask::blobs)),
        );
        self.blobs.retain(|blob| needed.remove(&blob.hash));
        Ok(())
    }
}

impl WorkspaceAdjustments {
    /// Adds the programs that tasks have needed.
    pub fn add_programs_to(&self, programs: &mut InvokedPrograms) {
        let needed = self
            .additions
            .iter()
            .filter(|(_, it)| **it == Addition::Program);
        needed.for_each(|(path, _)| programs.insert_path(path, false));
    }
}

impl MissChecker {
    /// Applies the adjustments to the workspace of a job that has run. Blocks.
    ///
    /// # Errors
    ///
    /// If a file cannot be read, or an ignore file is invalid.
    pub fn extend(
        &mut self,
        manifest: &mut WorkspaceManifest,
        tasks: &mut [WorkspaceTask],
        on_progress: &dyn Fn(CaptureProgress),
    ) -> Result<AddedFiles, CaptureError> {
        let (file_system, hashes) = (&mut LocalFileSystem::default(), &mut HashCache::default());
        let added = self.extend_with(manifest, tasks, file_system, hashes, on_progress)?;
        record_listing_orders(manifest, tasks, file_system);
        Ok(added)
    }

    fn extend_with(
        &mut self,
        manifest: &mut WorkspaceManifest,
        tasks: &mut [WorkspaceTask],
        file_system: &mut LocalFileSystem,
        hashes: &mut HashCache,
        on_progress: &dyn Fn(CaptureProgress),
    ) -> Result<AddedFiles, CaptureError> {
        let mut extender = WorkspaceExtender::new(self, file_system);
        extender.plan()?;
        let WorkspaceExtender {
            entries, mut sent, ..
        } = extender;
        let mut changed = merge(&mut manifest.entries, entries);
        sent.retain(|path| {
            manifest.entries.get(path).is_some_and(is_placeholder) && !self.is_omitted(path)
        });
        let hashed = hash_with_cache(
            file_system,
            sent.iter(),
            std::iter::empty(),
            hashes,
            on_progress,
        )?;
        let mut added = AddedFiles {
            blobs: blobs_of(&hashed).collect(),
            ..AddedFiles::default()
        };
        for path in sent {
            if let Some(Ok(file)) = hashed.get(local_path(&path).as_os_str()) {
                manifest.entries.insert(path.clone(), file.entry.clone());
                added.paths.insert(path.clone(), file.content.len);
                changed.insert(path);
            }
        }
        reveal_to_tasks(tasks, &changed);
        omit(manifest, tasks, &self.adjustments.without);
        Ok(added)
    }
}

/// Adds the names in some directories to a workspace, but no content and no deeper level. Blocks.
///
/// # Errors
///
/// If one of the job's patterns is invalid.
pub fn add_listings(
    manifest: &mut WorkspaceManifest,
    tasks: &mut [WorkspaceTask],
    directories: &BTreeSet<PathBuf>,
) -> Result<(), CaptureError> {
    if directories.is_empty() {
        return Ok(());
    }
    let mut checker = MissChecker::new(manifest, tasks, WorkspaceAdjustments::default())?;
    let file_system = &mut LocalFileSystem::default();
    let mut extender = WorkspaceExtender::new(&mut checker, file_system);
    for directory in directories.iter().cloned().filter_map(to_workspace_path) {
        if extender
            .children(&directory, AUTOMATIC_ENTRIES_MAX)
            .is_some()
        {
            extender.list(&directory);
        }
    }
    reveal_to_tasks(tasks, &merge(&mut manifest.entries, extender.entries));
    omit(manifest, tasks, &manifest.without.clone());
    record_listing_orders(manifest, tasks, file_system);
    Ok(())
}

impl<'a> WorkspaceExtender<'a> {
    pub(super) fn new(checker: &'a mut MissChecker, file_system: &'a mut LocalFileSystem) -> Self {
        Self {
            checker,
            file_system,
            entries: WorkspaceEntries::new(),
            sent: BTreeSet::new(),
            counted: (0, 0),
        }
    }

    /// The size of what would be sent if the user allowed a file or directory.
    pub(super) fn measure(&mut self, location: &WorkspacePath) -> Option<u64> {
        let file = self.file_system.file(location)?;
        if !file.file_type.is_dir() {
            return Some(file.len());
        }
        let content = self.walk(location, true, AUTOMATIC_ENTRIES_MAX).ok()??;
        Some(content.files.into_values().fold(0, u64::saturating_add))
    }

    /// Single files come first, since directories are only guesses.
    fn plan(&mut self) -> Result<(), CaptureError> {
        let (mut listed, mut sent_directories) = (Vec::new(), Vec::new());
        for (path, addition) in self.checker.adjustments.additions.clone() {
            if addition == Addition::Program {
                continue;
            }
            let resolved = self.file_system.follow(&path);
            let Some(resolved) = resolved.filter(|it| it.file.is_some() || it.link.is_some())
            else {
                continue;
            };
            let addition = match resolved.path == path {
                true => addition,
                false => Addition::Metadata,
            };
            if self.checker.handling(self.file_system, &resolved, addition)
                != MissHandling::Automatic
            {
                continue;
            }
            resolved.route().for_each(|it| self.show(&it));
            match addition {
                // That a directory is empty is no more than metadata, and spares a question.
                Addition::Metadata
                    if resolved.is_directory() && self.children(&resolved.path, 0).is_some() =>
                {
                    listed.push(resolved.path);
                }
                Addition::Content | Addition::IgnoredDirectory if resolved.is_directory() => {
                    sent_directories.push((resolved.path, addition))
                }
                Addition::Content => self.send_file(&resolved),
                Addition::Names => listed.push(resolved.path),
                Addition::Metadata | Addition::IgnoredDirectory | Addition::Program => {}
            }
        }
        self.list_trees(listed);
        sent_directories
            .iter()
            .try_for_each(|(root, addition)| self.send_directory(root, *addition))
    }

    fn send_file(&mut self, resolved: &ResolvedPath) {
        let len = resolved.file.as_ref().map_or(0, |it| it.len());
        if !self.sent.contains(&resolved.path)
            && (self.checker.is_allowed(&resolved.path) || self.count(len, 1))
        {
            self.sent.insert(resolved.path.clone());
        }
    }

    /// Lists a directory in any case, and sends its files if they all fit.
    fn send_directory(
        &mut self,
        root: &WorkspacePath,
        addition: Addition,
    ) -> Result<(), CaptureError> {
        let is_allowed = self.checker.is_allowed(root);
        let entries_max = if is_allowed {
            usize::MAX
        } else {
            AUTOMATIC_ENTRIES_MAX
        };
        self.list(root);
        let is_on_demand = self.checker.selector.on_demand_ancestor(root).is_some();
        // It was an ordinary directory when tasks needed it.
        if is_on_demand && !is_allowed && addition != Addition::IgnoredDirectory {
            return Ok(());
        }
        let is_whole = is_allowed || is_on_demand;
        let Some(mut content) = self.walk(root, is_whole, entries_max)? else {
            return Ok(());
        };
        content
            .directories
            .iter()
            .for_each(|it| drop(self.list(it)));
        content.files.retain(|path, _| !self.sent.contains(path));
        let bytes = content.files.values().copied().fold(0, u64::saturating_add);
        if is_allowed || self.count(bytes, content.files.len()) {
            self.sent.extend(content.files.into_keys());
        }
        Ok(())
    }

    /// Returns `false` if that would exceed a limit.
    fn count(&mut self, bytes: u64, files: usize) -> bool {
        let total = (self.counted.0.saturating_add(bytes), self.counted.1 + files);
        let fits = total.0 <= AUTOMATIC_BYTES_MAX && total.1 <= AUTOMATIC_ENTRIES_MAX;
        if fits {
            self.counted = total;
        }
        fits
    }

    /// Finds what the selector allows below `root`, with hidden and ignored entries if `is_whole`.
    /// Returns `None` after more than `entries_max` entries.
    fn walk(
        &mut self,
        root: &WorkspacePath,
        is_whole: bool,
        entries_max: usize,
    ) -> Result<Option<DirectoryContent>, CaptureError> {
        let device = |path: &WorkspacePath| local_path(path).metadata().map(|it| it.dev()).ok();
        let root_device = device(root);
        let mut content = DirectoryContent::default();
        let (mut pending, mut entry_count) = (vec![root.clone()], 0);
        while let Some(directory) = pending.pop() {
            let Some(children) = self.children(&directory, entries_max - entry_count) else {
                continue;
            };
            entry_count += children.len();
            for (path, file) in children {
                let is_directory = file.file_type.is_dir();
                let selector = &mut self.checker.selector;
                let withheld = selector.withholds_entry(&path, is_directory, None)?;
                if withheld.is_some()
                    || (!is_whole && selector.is_sent_on_demand(&path, is_directory))
                {
                    continue;
                }
                if file.file_type.is_file() {
                    content.files.insert(path, file.len());
                } else if is_directory
                    && self.file_system.directory_kind(&path) == DirectoryKind::Ordinary
                    // Another file system may be a shared directory, which tasks use in place.
                    && device(&path) == root_device
                {
                    pending.push(path);
                }
            }
            content.directories.push(directory);
            if entry_count == entries_max {
                return Ok(None);
            }
        }
        Ok(Some(content))
    }

    /// Lists the `roots`, and breadth first what fits below them, since walks rarely stop at one level.
    fn list_trees(&mut self, roots: Vec<WorkspacePath>) {
        let mut pending = VecDeque::from_iter(roots.iter().flat_map(|it| self.list(it)));
        while let Some(directory) = pending.pop_front() {
            let room = AUTOMATIC_ENTRIES_MAX.saturating_sub(self.entries.len());
            let is_listed = self
                .entries
                .get(&directory)
                .is_some_and(|it| it.kind == COMPLETE);
            if room > 0 && !is_listed && self.file_system.names_up_to(&directory, room).is_some() {
                pending.extend(self.list(&directory));
            }
        }
    }

    /// Shows the children of a directory, and returns the subdirectories that may be listed too.
    fn list(&mut self, directory: &WorkspacePath) -> Vec<WorkspacePath> {
        let Some(children) = self.children(directory, usize::MAX) else {
            return Vec::new();
        };
        self.show(directory);
        self.entries
            .entry(directory.clone())
            .and_modify(|it| it.kind = COMPLETE);
        let mut subdirectories = Vec::new();
        for (path, file) in children {
            self.show(&path);
            let is_listable = file.file_type.is_dir()
                && (self.checker.is_near(&path) || self.is_listable_state(&path))
                && self.file_system.directory_kind(&path) != DirectoryKind::Cache
                && !is_temporary_directory(&path);
            if is_listable {
                subdirectories.push(path);
            }
        }
        subdirectories
    }

    /// Whether a subdirectory of one that a task has listed is state of a program, and is listed with it.
    fn is_listable_state(&mut self, directory: &WorkspacePath) -> bool {
        self.entries.len() < STATE_ENTRIES_MAX
            && self.checker.is_program_state(directory)
            && matches!(
                self.checker.selector.withholds_needed(directory, true),
                Ok(None)
            )
    }

    /// The children apart from the trash. `None` if it is unreadable or has more than `count_max`.
    fn children(
        &mut self,
        directory: &WorkspacePath,
        count_max: usize,
    ) -> Option<Vec<(WorkspacePath, Rc<LocalFile>)>> {
        let names = self.file_system.names_up_to(directory, count_max)?;
        let describe = |name: &Vec<u8>| {
            let path = directory.join(name).ok()?;
            self.file_system.file(&path).map(|file| (path, file))
        };
        names
            .iter()
            .filter(|it| !is_trash_name(it))
            .map(describe)
            .collect()
    }

    /// Adds a path and its ancestors without their content.
    fn show(&mut self, path: &WorkspacePath) {
        for ancestor in path.ancestors() {
            let Some(mount_point) = ancestor
                .mount_point()
                .filter(|_| !self.entries.contains_key(&ancestor))
            else {
                return;
            };
            let Some(mut entry) = self.file_system.file(&ancestor).map(|it| it.entry.clone())
            else {
                continue;
            };
            // Tools list their caches, and rebuild what is missing.
            if entry.is_directory() && ancestor.file_name().is_some_and(is_cache_name) {
                entry.kind = COMPLETE;
            }
            if !(is_placeholder(&entry) && ancestor == mount_point) {
                self.entries.insert(ancestor, entry);
            }
        }
    }
}

/// Adds what `entries` says nothing about, and completes its partial directories. Returns the paths
/// whose entries have changed.
fn merge(entries: &mut WorkspaceEntries, new: WorkspaceEntries) -> BTreeSet<WorkspacePath> {
    let mut changed = BTreeSet::new();
    for (path, entry) in new {
        let parent = path.parent().unwrap_or_else(WorkspacePath::root);
        let is_open = match entries.get(&parent).map(|it| &it.kind) {
            Some(&COMPLETE) => changed.contains(&parent) || is_temporary_directory(&parent),
            Some(kind) => *kind == PARTIAL,
            None => path.mount_point().as_ref() == Some(&path),
        };
        match entries.get_mut(&path) {
            Some(known) if known.kind == PARTIAL && entry.kind == COMPLETE => known.kind = COMPLETE,
            None if is_open => _ = entries.insert(path.clone(), entry),
            _ => continue,
        }
        changed.insert(path);
    }
    changed
}

/// Removes the entries of single tasks that would hide what the `changed` common ones have gained.
fn reveal_to_tasks(tasks: &mut [WorkspaceTask], changed: &BTreeSet<WorkspacePath>) {
    for task in tasks {
        task.entries.retain(|path, entry| {
            let hides_more = is_placeholder(entry) || entry.kind == PARTIAL;
            !(hides_more && changed.contains(path))
        });
    }
}

/// Removes the entries at and below the paths, unless the job names a file there.
fn omit(
    manifest: &mut WorkspaceManifest,
    tasks: &mut [WorkspaceTask],
    without: &BTreeSet<WorkspacePath>,
) {
    if without.is_empty() {
        return;
    }
    let is_sent = |entry: &WorkspaceEntry| {
        matches!(
            entry.kind,
            EntryKind::File {
                content: FileContent::Sent(_),
                ..
            }
        )
    };
    let of_tasks = tasks.iter().flat_map(|task| {
        let sent = task.entries.iter().filter(|(_, entry)| is_sent(entry));
        sent.map(|(path, _)| path).chain(&task.shared_inputs)
    });
    let named = of_tasks
        .chain(&manifest.named_inputs)
        .chain([&manifest.working_directory]);
    // The files of a directory that is an item are sent without being named.
    let items = BTreeSet::from_iter(tasks.iter().flat_map(|task| &task.items));
    let named = BTreeSet::from_iter(named.filter(|path| {
        let is_inside_item = path.ancestors().skip(1).any(|it| items.contains(&it));
        !is_inside_item || items.contains(path) || **path == manifest.working_directory
    }));
    let holds_named_path = |path: &WorkspacePath| {
        named
            .range::<&WorkspacePath, _>(path..)
            .next()
            .is_some_and(|it| it.starts_with(path))
    };
    let omitted = BTreeSet::from_iter(without.iter().filter(|it| !holds_named_path(it)).cloned());
    let of_tasks = tasks.iter_mut().map(|task| &mut task.entries);
    for entries in of_tasks.chain([&mut manifest.entries]) {
        entries.retain(|path, _| !is_within(path, &omitted));
    }
    let of_tasks = tasks.iter_mut().map(|task| &mut task.shared_inputs);
    for inputs in of_tasks.chain([&mut manifest.named_inputs]) {
        inputs.retain(|path| !is_within(path, &omitted));
    }
    manifest.without.extend(omitted);
}

const fn is_placeholder(entry: &WorkspaceEntry) -> bool {
    matches!(
        entry.kind,
        EntryKind::File {
            content: FileContent::Placeholder,
            ..
        }
    )
}
