//! Decides whether a task would see the same files in a new workspace as in an earlier one.
//!
//! Everything in the task's access log must be unchanged: the content of what it has read, the size
//! and time of what it has inspected, the names that it has listed, and the type or absence of every
//! path. Since a run would otherwise invalidate itself, there are three exceptions:
//! - An output that the task has not read may be absent, or as the task left it.
//! - Listings leave out the outputs of the earlier job, unless they have changed since.
//! - The times of directories are not compared.
//!
//! A path that neither workspace describes is left to the client, which checks a reused result like
//! any other.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use swarm_protocol::Hash;
use swarm_protocol::workspace::{
    AccessKinds, DirectoryListing, EntryKind, FileContent, SoftwareHistory, SoftwareVerdict,
    WorkspaceEntries, WorkspaceEntry, WorkspaceManifest, WorkspacePath, WorkspaceTask,
};

/// The accesses that make a result depend on a file's content.
const CONTENT_ACCESSES: AccessKinds = AccessKinds::READ
    .union(AccessKinds::MOVED)
    .union(AccessKinds::APPENDED);
const OWNER_WRITE: u32 = 0o200;

/// The workspace of a stage.
pub(super) struct StageWorkspace {
    pub(super) manifest: WorkspaceManifest,
    pub(super) tasks: Vec<WorkspaceTask>,
    pub(super) is_persistent: bool,
}

/// What tasks have left at the paths that they changed. `None` unless they have created it whole.
pub(super) type TaskOutputs = BTreeMap<WorkspacePath, Option<WorkspaceEntry>>;

/// What an earlier task did with its workspace.
#[derive(Clone)]
pub(super) struct TaskFootprint {
    /// Has every path of `outputs`.
    pub(super) accesses: BTreeMap<WorkspacePath, AccessKinds>,
    pub(super) outputs: TaskOutputs,
    pub(super) software: SoftwareVerdict,
}

/// Why a task's earlier result may be out of date.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FileDifference {
    /// The task has used this path.
    Input(WorkspacePath),
    /// The task has listed the directory of this file, which was added or removed.
    Listed(WorkspacePath),
}

pub(super) struct WorkspaceComparison<'a> {
    new: &'a StageWorkspace,
    earlier: &'a StageWorkspace,
    /// The outputs of all tasks of the earlier job.
    outputs: &'a TaskOutputs,
    /// For each directory, the entries that only one of the manifests has, or with another type.
    changed_listings: BTreeMap<WorkspacePath, Vec<&'a WorkspacePath>>,
}

/// The comparison for one pair of tasks.
struct TaskComparison<'a> {
    files: &'a WorkspaceComparison<'a>,
    new: &'a WorkspaceTask,
    earlier: &'a WorkspaceTask,
    footprint: &'a TaskFootprint,
}

/// What the new and the earlier task have at a path.
#[derive(Clone, Copy)]
struct EntryPair<'a>(Option<&'a WorkspaceEntry>, Option<&'a WorkspaceEntry>);

impl StageWorkspace {
    /// A persistent worker's only task applies to all indexes.
    pub(super) fn task(&self, index: u32) -> Option<&WorkspaceTask> {
        match &self.tasks[..] {
            [common] if self.is_persistent => Some(common),
            tasks => tasks.get(index as usize),
        }
    }

    /// The histories of both jobs, if both use the submitter's own software.
    pub(super) fn software_histories<'a>(
        &'a self,
        earlier: &'a Self,
    ) -> Option<(&'a SoftwareHistory, &'a SoftwareHistory)> {
        let [new, earlier] = [self, earlier].map(|it| it.manifest.software_history.as_ref());
        new.zip(earlier)
    }

    /// Names the settings that every task sees, and in which `earlier` differs.
    pub(super) fn changed_settings(&self, earlier: &Self) -> Vec<String> {
        let (new, earlier) = (&self.manifest, &earlier.manifest);
        let variables = |manifest: &WorkspaceManifest| {
            let variables = manifest.variables.iter();
            BTreeMap::from_iter(
                variables.map(|(name, value)| (name.as_str().to_owned(), value.clone())),
            )
        };
        let (new_variables, earlier_variables) = (variables(new), variables(earlier));
        let names = BTreeSet::from_iter(new_variables.keys().chain(earlier_variables.keys()));
        let changed_variables = names
            .into_iter()
            .filter(|name| new_variables.get(*name) != earlier_variables.get(*name))
            .map(|name| format!("variable `{name}`"));

        let settings = [
            (
                "the working directory",
                new.working_directory != earlier.working_directory,
            ),
            (
                "the user",
                (&new.user, &new.home) != (&earlier.user, &earlier.home),
            ),
            ("the host name", new.host.name != earlier.host.name),
            (
                "the list of users or groups",
                (&new.host.users, &new.host.groups) != (&earlier.host.users, &earlier.host.groups),
            ),
            ("the umask", new.umask != earlier.umask),
            ("a system file", new.system_files != earlier.system_files),
            ("`--halt`", new.halt != earlier.halt),
            ("`--without`", new.without != earlier.without),
        ];
        let changed = settings.into_iter().filter(|(_, differs)| *differs);
        changed
            .map(|(name, _)| name.to_owned())
            .chain(changed_variables)
            .collect()
    }
}

impl<'a> WorkspaceComparison<'a> {
    pub(super) fn new(
        new: &'a StageWorkspace,
        earlier: &'a StageWorkspace,
        outputs: &'a TaskOutputs,
    ) -> Self {
        let (new_entries, earlier_entries) = (&new.manifest.entries, &earlier.manifest.entries);
        let mut changed_listings = BTreeMap::<_, Vec<_>>::new();
        for path in new_entries.keys().chain(earlier_entries.keys()) {
            let entries = EntryPair(new_entries.get(path), earlier_entries.get(path));
            if !entries.has_same_type()
                && !is_unchanged_output(outputs, path, entries.0)
                && let Some(directory) = path.parent()
            {
                changed_listings.entry(directory).or_default().push(path);
            }
        }
        Self {
            new,
            earlier,
            outputs,
            changed_listings,
        }
    }

    /// Compares what `new` would see with what `earlier` has seen, given what that has used.
    pub(super) fn difference(
        &self,
        new: &WorkspaceTask,
        earlier: &WorkspaceTask,
        footprint: &TaskFootprint,
    ) -> Option<FileDifference> {
        let comparison = TaskComparison {
            files: self,
            new,
            earlier,
            footprint,
        };
        let mut accesses = footprint.accesses.iter();
        accesses.find_map(|(path, kinds)| comparison.difference_at(path, *kinds))
    }
}

impl TaskComparison<'_> {
    fn difference_at(&self, path: &WorkspacePath, kinds: AccessKinds) -> Option<FileDifference> {
        if !self.is_unchanged(path, kinds) {
            return Some(FileDifference::Input(path.clone()));
        }
        if kinds.contains(AccessKinds::MOVED) {
            return self.changed_descendant(path).map(FileDifference::Input);
        }
        // Whether `rmdir` succeeds depends on the entries.
        if kinds.intersects(AccessKinds::LISTED | AccessKinds::REMOVED) {
            return self.changed_child(path).map(FileDifference::Listed);
        }
        // A file cannot be created if its directory is gone.
        let directory = path
            .parent()
            .filter(|_| kinds.contains(AccessKinds::WRITTEN))?;
        let is_gone = matches!(self.entries(&directory), EntryPair(None, Some(_)));
        (is_gone && !self.footprint.outputs.contains_key(&directory))
            .then_some(FileDifference::Input(directory))
    }

    fn is_unchanged(&self, path: &WorkspacePath, kinds: AccessKinds) -> bool {
        let entries = self.entries(path);
        let has_same_metadata = !kinds.contains(AccessKinds::INSPECTED) || entries.has_same_stamp();
        if kinds.intersects(CONTENT_ACCESSES) {
            return entries.has_same_content() && has_same_metadata;
        }
        // A persistent worker's log also has the outputs of its earlier tasks.
        let outputs = match self.files.new.is_persistent {
            true => self.files.outputs,
            false => &self.footprint.outputs,
        };
        match outputs.get(path) {
            Some(Some(left)) if may_replace(entries.0, left, kinds) => true,
            // The task has failed to replace or remove the file, and may have read it afterwards.
            None if kinds.intersects(AccessKinds::WRITTEN | AccessKinds::REMOVED) => {
                entries.has_same_content() && has_same_metadata
            }
            _ => entries.has_same_type() && entries.has_same_mode() && has_same_metadata,
        }
    }

    fn changed_child(&self, directory: &WorkspacePath) -> Option<WorkspacePath> {
        let partial = EntryKind::Directory(DirectoryListing::Partial);
        if self
            .entries(directory)
            .0
            .is_some_and(|it| it.kind == partial)
        {
            return Some(directory.clone());
        }
        let in_manifests = self
            .files
            .changed_listings
            .get(directory)
            .into_iter()
            .flatten();
        let in_tasks = [self.new, self.earlier].map(|it| paths_below(&it.entries, directory));
        let in_tasks = in_tasks.into_iter().flatten().filter(|it| {
            it.parent().as_ref() == Some(directory)
                && !is_unchanged_output(self.files.outputs, it, self.entries(it).0)
        });
        let mut candidates = in_manifests.copied().chain(in_tasks);
        candidates
            .find(|it| !self.entries(it).has_same_type())
            .cloned()
    }

    fn changed_descendant(&self, directory: &WorkspacePath) -> Option<WorkspacePath> {
        let WorkspaceComparison { new, earlier, .. } = self.files;
        let layers = [
            &new.manifest.entries,
            &earlier.manifest.entries,
            &self.new.entries,
            &self.earlier.entries,
        ];
        let mut paths = layers.into_iter().flat_map(|it| paths_below(it, directory));
        paths
            .find(|it| !self.entries(it).has_same_content())
            .cloned()
    }

    fn entries(&self, path: &WorkspacePath) -> EntryPair<'_> {
        EntryPair(
            self.files.new.manifest.entry(self.new, path),
            self.files.earlier.manifest.entry(self.earlier, path),
        )
    }
}

impl EntryPair<'_> {
    /// Also compares the targets of symbolic links.
    fn has_same_type(self) -> bool {
        match (self.0.map(|it| &it.kind), self.1.map(|it| &it.kind)) {
            (Some(EntryKind::Symlink(new)), Some(EntryKind::Symlink(earlier))) => new == earlier,
            (new, earlier) => new.map(discriminant) == earlier.map(discriminant),
        }
    }

    fn has_same_mode(self) -> bool {
        self.0.map(|it| it.mode) == self.1.map(|it| it.mode)
    }

    /// Compares the size and the time of regular files.
    fn has_same_stamp(self) -> bool {
        let stamp = |entry: &WorkspaceEntry| match entry.kind {
            EntryKind::File { len, .. } => Some((len, entry.modified)),
            EntryKind::Directory(_) | EntryKind::Symlink(_) => None,
        };
        self.0.and_then(stamp) == self.1.and_then(stamp)
    }

    /// A placeholder can only have been moved or linked, so its stamp stands for its content.
    fn has_same_content(self) -> bool {
        let has_same_bytes = match content_hash(self.1) {
            Some(earlier) => content_hash(self.0) == Some(earlier),
            None => self.has_same_stamp(),
        };
        self.has_same_type() && self.has_same_mode() && has_same_bytes
    }
}

pub(super) fn content_hash(entry: Option<&WorkspaceEntry>) -> Option<Hash> {
    match entry?.kind {
        EntryKind::File {
            content: FileContent::Sent(hash),
            ..
        } => Some(hash),
        _ => None,
    }
}

/// Whether the earlier job has changed a path, and `new` may be what it left there.
fn is_unchanged_output(
    outputs: &TaskOutputs,
    path: &WorkspacePath,
    new: Option<&WorkspaceEntry>,
) -> bool {
    outputs.get(path).is_some_and(|left| {
        left.as_ref()
            .is_none_or(|left| may_replace(new, left, AccessKinds::LOOKED_UP))
    })
}

/// Whether a task that has `left` an output without reading it would leave the same if it found `new`.
fn may_replace(new: Option<&WorkspaceEntry>, left: &WorkspaceEntry, kinds: AccessKinds) -> bool {
    let Some(new) = new else { return true };
    match (&new.kind, &left.kind) {
        // Writing into a file keeps its mode.
        (EntryKind::File { .. }, _) if new.mode != left.mode => false,
        (EntryKind::File { .. }, EntryKind::File { .. })
            if kinds - AccessKinds::VIA_PROJECT_LINK - AccessKinds::RENAMED_TO
                == AccessKinds::WRITTEN =>
        {
            new.mode & OWNER_WRITE != 0 || new.kind == left.kind
        }
        // Without the content, a task sees only the size.
        (EntryKind::File { len, .. }, EntryKind::File { len: left_len, .. })
            if content_hash(Some(new)).is_none() =>
        {
            len == left_len
        }
        (EntryKind::Directory(_), EntryKind::Directory(_)) => true,
        (new, left) => new == left,
    }
}

fn paths_below<'a>(
    entries: &'a WorkspaceEntries,
    directory: &'a WorkspacePath,
) -> impl Iterator<Item = &'a WorkspacePath> {
    let following = entries.range(directory..).map(|(path, _)| path);
    following.take_while(move |path| path.starts_with(directory))
}
