//! Decides whether a task would see the same files in a new workspace as in an earlier one.
//!
//! - The files that the task has opened must have the same content.
//! - The files that it has written must be absent, or as it found or left them.
//! - The files that it names, and the others in the working directory, must look the same to `stat`.
//! - A directory that it has listed must have the same names.
//!
//! The last two rules leave out what earlier jobs have written, since a run would otherwise invalidate
//! itself. The second also leaves out the files of other tasks.

use std::collections::{BTreeMap, BTreeSet};

use swarm_protocol::workspace::{
    EntryKind, FileContent, WorkspaceEntry, WorkspaceManifest, WorkspacePath, WorkspaceTask,
    WorkspaceUsage,
};
use swarm_protocol::{BlobRef, Hash};

/// The directory whose files change with every command of git.
const GIT_DIRECTORY: &[u8] = b".git";
/// The files of which a Python program sends what its calls need by value.
const PYTHON_SOURCE_SUFFIXES: [&[u8]; 2] = [b".py", b".ipynb"];

/// The workspace of a stage.
pub(super) struct StageWorkspace {
    pub(super) manifest: WorkspaceManifest,
    pub(super) tasks: Vec<WorkspaceTask>,
    pub(super) is_persistent: bool,
}

/// What an earlier task did with its workspace.
#[derive(Clone)]
pub(super) struct TaskFootprint {
    pub(super) usage: WorkspaceUsage,
    /// The files that it created or overwrote, with their new content.
    pub(super) written: Vec<(WorkspacePath, BlobRef)>,
}

/// Why a task's earlier result may be out of date.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FileDifference {
    /// The task names this file, or has opened or written it.
    Input(WorkspacePath),
    /// The task has listed the directory of this file, which was added or removed.
    Listed(WorkspacePath),
    /// No task is known to use this file, but any may have examined it.
    Unrelated(WorkspacePath),
}

pub(super) struct WorkspaceComparison<'a> {
    new: &'a StageWorkspace,
    earlier: &'a StageWorkspace,
    /// The paths that earlier jobs have changed.
    outputs: &'a BTreeSet<WorkspacePath>,
    /// The entries of the manifests that look different, except for `outputs`.
    changed: BTreeSet<&'a WorkspacePath>,
    /// For each directory with added or removed entries, one of them.
    changed_listings: BTreeMap<WorkspacePath, &'a WorkspacePath>,
    unrelated_change: Option<&'a WorkspacePath>,
}

impl StageWorkspace {
    /// A persistent worker's only task applies to all indexes.
    pub(super) fn task(&self, index: u32) -> Option<&WorkspaceTask> {
        match &self.tasks[..] {
            [common] if self.is_persistent => Some(common),
            tasks => tasks.get(index as usize),
        }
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
            ("the umask", new.umask != earlier.umask),
            ("a system file", new.system_files != earlier.system_files),
            ("`--halt`", new.halt != earlier.halt),
            (
                "`--offline`",
                new.ignores_network_attempts != earlier.ignores_network_attempts,
            ),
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
        outputs: &'a BTreeSet<WorkspacePath>,
    ) -> Self {
        let (new_entries, earlier_entries) = (&new.manifest.entries, &earlier.manifest.entries);
        let changed = new_entries
            .keys()
            .chain(earlier_entries.keys())
            .filter(|path| !looks_the_same(new_entries.get(*path), earlier_entries.get(*path)))
            .filter(|path| !outputs.contains(*path));
        let mut comparison = Self {
            new,
            earlier,
            outputs,
            changed: changed.collect(),
            changed_listings: BTreeMap::new(),
            unrelated_change: None,
        };

        // Following a link raises no event, so any task may have done that.
        let is_retargeted = |(path, entry): &(&WorkspacePath, &WorkspaceEntry)| {
            matches!(entry.kind, EntryKind::Symlink(_))
                && !looks_the_same(new_entries.get(*path), Some(entry))
                && comparison.concerns_all_tasks(path)
        };
        comparison.unrelated_change = earlier_entries
            .iter()
            .find(is_retargeted)
            .map(|(path, _)| path);

        let owned = OwnedPaths::of(
            new.tasks.iter().chain(&earlier.tasks),
            &new.manifest.working_directory,
        );
        for path in comparison.changed.clone() {
            if comparison.is_ignored(path) {
                continue;
            }
            let is_added_or_removed =
                new_entries.contains_key(path) != earlier_entries.contains_key(path);
            if let Some(directory) = path.parent().filter(|_| is_added_or_removed) {
                comparison.changed_listings.entry(directory).or_insert(path);
            }
            if comparison.concerns_all_tasks(path) && !owned.contains(path) {
                comparison.unrelated_change.get_or_insert(path);
            }
        }
        comparison
    }

    /// Compares what `new` would see with what `earlier` has seen, given what that has used.
    pub(super) fn difference(
        &self,
        new: &WorkspaceTask,
        earlier: &WorkspaceTask,
        TaskFootprint { usage, written }: &TaskFootprint,
    ) -> Option<FileDifference> {
        let entries = |path| {
            (
                self.new.manifest.entry(new, path),
                self.earlier.manifest.entry(earlier, path),
            )
        };
        let has_other_content = |path: &&'_ WorkspacePath| {
            let (new, earlier) = (
                self.new.manifest.entry(new, path),
                self.earlier.manifest.entry(earlier, path),
            );
            !has_same_content(new, earlier)
        };
        if let Some(path) = usage.opened.iter().find(has_other_content) {
            return Some(FileDifference::Input(path.clone()));
        }

        // The task may have appended to the file or patched it, so replacing it could lose data.
        for (path, content) in written {
            let (new_entry, earlier_entry) = entries(path);
            if !may_replace(new_entry, earlier_entry, *content) {
                return Some(FileDifference::Input(path.clone()));
            }
        }

        let roots = [new, earlier].into_iter().flat_map(named_roots);
        let inside_roots = roots.flat_map(|root| {
            let following = self.changed.range::<&WorkspacePath, _>(root..).copied();
            following.take_while(move |path| path.starts_with(root))
        });
        let inside_roots = inside_roots.filter(|path| !self.is_ignored(path));
        let named = [new, earlier].into_iter().flat_map(named_files);
        for path in named.chain(inside_roots) {
            let (new_entry, earlier_entry) = entries(path);
            if !self.outputs.contains(path) && !looks_the_same(new_entry, earlier_entry) {
                return Some(FileDifference::Input(path.clone()));
            }
        }

        let mut listed = usage.listed.iter();
        if let Some(path) = listed.find_map(|directory| self.changed_listings.get(directory)) {
            return Some(FileDifference::Listed((*path).clone()));
        }
        self.unrelated_change
            .cloned()
            .map(FileDifference::Unrelated)
    }

    /// Whether a file is in the working directory, or was sent because the job names it.
    fn concerns_all_tasks(&self, path: &WorkspacePath) -> bool {
        let manifests = [&self.new.manifest, &self.earlier.manifest];
        let entries = manifests.map(|manifest| manifest.entries.get(path));
        let name = path.file_name().unwrap_or_default();
        let is_edited_source = self.new.is_persistent
            && entries.iter().all(Option::is_some)
            && PYTHON_SOURCE_SUFFIXES
                .iter()
                .any(|suffix| name.ends_with(suffix));
        let is_sent = entries
            .into_iter()
            .any(|entry| content_hash(entry).is_some());
        let is_named = manifests.iter().any(|it| it.writable.contains(path));
        !is_edited_source
            && (is_sent || is_named || path.starts_with(&self.new.manifest.working_directory))
    }

    fn is_ignored(&self, path: &WorkspacePath) -> bool {
        let options = [&self.new.manifest.reuse, &self.earlier.manifest.reuse];
        let is_listed = |ancestor: WorkspacePath| {
            options
                .into_iter()
                .flatten()
                .any(|it| it.ignored.contains(&ancestor))
        };
        let is_cache = self.new.manifest.is_cache(path) || self.earlier.manifest.is_cache(path);
        is_cache
            || path.components().any(|name| name == GIT_DIRECTORY)
            || path.ancestors().any(is_listed)
    }
}

/// The paths that belong to particular tasks.
struct OwnedPaths<'a> {
    /// Named files, and the directories that lead to them.
    exact: BTreeSet<WorkspacePath>,
    /// Paths that are owned with everything below them.
    roots: BTreeSet<&'a WorkspacePath>,
}

impl<'a> OwnedPaths<'a> {
    fn of(
        tasks: impl Iterator<Item = &'a WorkspaceTask>,
        working_directory: &WorkspacePath,
    ) -> Self {
        let (mut exact, mut roots) = (BTreeSet::new(), BTreeSet::new());
        for task in tasks {
            roots.extend(named_roots(task).filter(|root| !working_directory.starts_with(root)));
            for path in named_files(task).chain(named_roots(task)) {
                for ancestor in path.ancestors() {
                    if !exact.insert(ancestor) {
                        break;
                    }
                }
            }
        }
        Self { exact, roots }
    }

    fn contains(&self, path: &WorkspacePath) -> bool {
        self.exact.contains(path) || path.ancestors().any(|it| self.roots.contains(&it))
    }
}

fn named_files(task: &WorkspaceTask) -> impl Iterator<Item = &WorkspacePath> {
    task.entries.keys().chain(&task.shared_inputs)
}

/// The paths that a task names, which may be directories or may not exist.
fn named_roots(task: &WorkspaceTask) -> impl Iterator<Item = &WorkspacePath> {
    task.items.iter().chain(&task.writable)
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

/// Whether two entries have the same type and mode, and for files the same content or else the same
/// size and time.
fn looks_the_same(new: Option<&WorkspaceEntry>, earlier: Option<&WorkspaceEntry>) -> bool {
    let Some((new, earlier)) = new.zip(earlier) else {
        return new.is_none() && earlier.is_none();
    };
    let has_same_mode = new.mode == earlier.mode;
    match (&new.kind, &earlier.kind) {
        (EntryKind::Directory(_), EntryKind::Directory(_)) => has_same_mode,
        (EntryKind::Symlink(target), EntryKind::Symlink(earlier_target)) => {
            target == earlier_target
        }
        (
            EntryKind::File { len, .. },
            EntryKind::File {
                len: earlier_len, ..
            },
        ) => {
            let hashes = content_hash(Some(new)).zip(content_hash(Some(earlier)));
            let is_unchanged = match hashes {
                Some((hash, earlier_hash)) => hash == earlier_hash,
                None => len == earlier_len && new.modified == earlier.modified,
            };
            has_same_mode && is_unchanged
        }
        _ => false,
    }
}

fn has_same_content(new: Option<&WorkspaceEntry>, earlier: Option<&WorkspaceEntry>) -> bool {
    looks_the_same(new, earlier) && content_hash(new) == content_hash(earlier)
}

/// Whether a task that found `earlier` and left `written` would leave the same if it found `new`.
fn may_replace(
    new: Option<&WorkspaceEntry>,
    earlier: Option<&WorkspaceEntry>,
    written: BlobRef,
) -> bool {
    let Some(EntryKind::File { len, content }) = new.map(|entry| &entry.kind) else {
        return new.is_none() || looks_the_same(new, earlier);
    };
    match content {
        FileContent::Sent(hash) => *hash == written.hash || Some(*hash) == content_hash(earlier),
        FileContent::OutputPlaceholder => true,
        FileContent::Placeholder => *len == written.len,
    }
}
