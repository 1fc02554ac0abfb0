//! What all sandboxes of a stage share: the manifest, and the directories that the node adds to it.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::ops::Bound;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use swarm_protocol::workspace::{
    AccessKinds, DirectoryListing, EntryKind, FileContent, FileTime, SharedPathCheck,
    WorkspaceEntries, WorkspaceEntry, WorkspaceManifest, WorkspacePath, WorkspaceTask,
};
use swarm_protocol::{Hash, codec};

use super::{PackIndex, WorkspaceError};
use crate::process::environment::{EnvironmentMountKind, EnvironmentMounts};
use crate::process::sandbox::TEMPORARY_DIRECTORIES;
use crate::process::trace::AccessRecorder;
use crate::process::{FileListLimit, SandboxHostMount, SandboxedProgram};

const TEMPORARY_DIRECTORY_MODE: u32 = 0o1777;
const DIRECTORY_MODE: u32 = 0o755;

/// A validated workspace, from which each slot creates its own copy.
pub struct WorkspaceDefinition {
    pub(super) manifest: WorkspaceManifest,
    /// Taken from the manifest, so that the sandboxes can share them.
    pub(super) listing_orders: BTreeMap<WorkspacePath, Arc<[u8]>>,
    program: WorkspaceProgram,
    is_traced: bool,
    pub(super) file_list_limit: FileListLimit,
    /// The indexes of the manifest's packs.
    pub(super) packs: Vec<Arc<PackIndex>>,
    /// Entries that the sandbox needs and the manifest lacks.
    implied: WorkspaceEntries,
    /// The outermost entries, each of which is a mount or a symbolic link in the sandbox.
    pub(super) mount_points: BTreeSet<WorkspacePath>,
    /// Where directories of the node are mounted inside the workspace.
    pub(super) host_mounts: Vec<WorkspacePath>,
    /// What the job's environment provides inside the workspace.
    pub(super) environment_mounts: EnvironmentMounts,
    /// Those of `environment_mounts` that are copies of the submitter's own files.
    declared_mounts: BTreeSet<WorkspacePath>,
    shared_directories: Vec<SandboxHostMount>,
    /// Equal for the stages whose tasks need different slot numbers.
    pub(super) run_id: u64,
}

/// What runs in a workspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkspaceProgram {
    /// A shell, for the tasks' command lines.
    Shell,
    /// The job's own program, which receives the tasks like any persistent worker.
    PersistentWorker,
}

impl WorkspaceDefinition {
    /// Validates a manifest for the sandbox of `sandboxed`, and checks that the node's shared
    /// directories are the submitter's. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the manifest is invalid, or if this node cannot provide what it describes.
    pub fn new(
        mut manifest: WorkspaceManifest,
        packs: Vec<Arc<PackIndex>>,
        program: WorkspaceProgram,
        sandboxed: &SandboxedProgram,
    ) -> Result<Arc<Self>, WorkspaceError> {
        manifest.check()?;
        let (host_mounts, environment_mounts, declared_mounts) = mounts_in_workspace(sandboxed);
        let listing_orders = std::mem::take(&mut manifest.listing_orders).into_iter();
        let mut definition = Self {
            listing_orders: listing_orders
                .map(|(path, order)| (path, order.into_vec().into()))
                .collect(),
            run_id: manifest.run_id.unwrap_or_else(|| fastrand::u64(..)),
            manifest,
            program,
            is_traced: sandboxed.is_traced,
            file_list_limit: sandboxed.file_list_limit,
            packs,
            implied: WorkspaceEntries::new(),
            mount_points: BTreeSet::new(),
            host_mounts: host_mounts.clone(),
            environment_mounts: environment_mounts.clone(),
            declared_mounts,
            shared_directories: sandboxed.shared_dirs.clone(),
        };
        for path in TEMPORARY_DIRECTORIES
            .map(WorkspacePath::new)
            .iter()
            .flatten()
        {
            if !definition.manifest.entries.contains_key(path) {
                definition.imply_directory(path, TEMPORARY_DIRECTORY_MODE)?;
            }
        }
        let working_directory = definition.manifest.working_directory.clone();
        for path in host_mounts.iter().chain([&working_directory]) {
            definition.imply_directory(path, DIRECTORY_MODE)?;
        }
        for (path, kind) in environment_mounts {
            definition.imply_environment_mount(path, kind)?;
        }
        let paths = definition
            .manifest
            .entries
            .keys()
            .chain(definition.implied.keys());
        definition.mount_points = paths.filter_map(WorkspacePath::mount_point).collect();
        definition.check_shared_paths(&definition.manifest.shared_checks)?;
        Ok(Arc::new(definition))
    }

    /// Whether [`Self::new`] would return the same definition for another job's sandbox. Blocks.
    pub fn is_valid_for(&self, sandboxed: &SandboxedProgram) -> bool {
        let (host_mounts, environment_mounts, declared_mounts) = mounts_in_workspace(sandboxed);
        host_mounts == self.host_mounts
            && sandboxed.is_traced == self.is_traced
            && environment_mounts == self.environment_mounts
            && declared_mounts == self.declared_mounts
            && self
                .check_shared_paths(&self.manifest.shared_checks)
                .is_ok()
    }

    /// Hashes what cannot change while a sandbox runs. Workspaces of the same program that have the
    /// same key differ only in their files, so one sandbox can serve them in turn.
    pub fn sandbox_key(&self) -> Hash {
        let manifest = &self.manifest;
        let link_target = |path| match manifest.entries.get(path).map(|entry| &entry.kind) {
            Some(EntryKind::Symlink(target)) => Some(target),
            _ => None,
        };
        let mount_points = self.mount_points.iter().map(|it| (it, link_target(it)));
        Hash::of(&codec::encode(&(
            (&manifest.working_directory, &manifest.home, &manifest.host),
            (&manifest.user, manifest.umask, &manifest.variables),
            (
                &manifest.system_files,
                manifest.is_reusable,
                manifest.software_history.is_some(),
                &manifest.project,
            ),
            Vec::from_iter(mount_points),
            &self.host_mounts,
            Vec::from_iter(self.environment_mounts.keys()),
        )))
    }

    /// What runs in the workspace.
    pub const fn program(&self) -> WorkspaceProgram {
        self.program
    }

    /// The paths whose entries may differ in another definition.
    pub(super) fn differences<'a>(&'a self, other: &'a Self) -> Vec<&'a WorkspacePath> {
        let mut paths = differing_paths(&self.manifest.entries, &other.manifest.entries);
        paths.extend(differing_paths(&self.implied, &other.implied));
        paths
    }

    /// Checks that a task's entries fit the workspace, and that its files in shared directories are
    /// the submitter's. Returns the task without the entries that the environment provides.
    pub(super) fn adapt_task(
        &self,
        task: &Arc<WorkspaceTask>,
    ) -> Result<Arc<WorkspaceTask>, WorkspaceError> {
        let mut task = Arc::clone(task);
        for mount in self.environment_mounts.keys() {
            let hidden: Vec<_> = paths_within(&task.entries, mount).cloned().collect();
            for path in hidden {
                if !self.declared_mounts.contains(mount) {
                    return Err(WorkspaceError::HiddenByEnvironment(path));
                }
                Arc::make_mut(&mut task).entries.remove(&path);
            }
        }
        self.manifest.check_task(&task)?;
        let hides_directory = |(path, entry): &(&WorkspacePath, &WorkspaceEntry)| {
            self.implied.contains_key(path) && !entry.is_directory()
        };
        if let Some((path, _)) = task.entries.iter().find(hides_directory) {
            return Err(WorkspaceError::NotADirectory(path.clone()));
        }
        self.check_shared_paths(&task.shared_checks)?;
        Ok(task)
    }

    pub(super) fn entry<'a>(
        &'a self,
        task: &'a WorkspaceTask,
        path: &WorkspacePath,
    ) -> Option<&'a WorkspaceEntry> {
        let entry = self.manifest.entry(task, path);
        entry.or_else(|| self.implied.get(path))
    }

    /// The entries that a task sees at and below a path, parents first.
    pub(super) fn entries_within<'a>(
        &'a self,
        task: &'a WorkspaceTask,
        top: &'a WorkspacePath,
    ) -> BTreeMap<&'a WorkspacePath, &'a WorkspaceEntry> {
        let layers = [&self.implied, &self.manifest.entries, &task.entries];
        let entries = layers
            .into_iter()
            .flat_map(|layer| paths_within(layer, top).map(move |path| (path, &layer[path])));
        entries.collect()
    }

    /// Whether something of the node or the environment is mounted at or below a path.
    pub(super) fn contains_mount(&self, path: &WorkspacePath) -> bool {
        self.host_mounts.iter().any(|mount| mount.starts_with(path))
            || paths_within(&self.environment_mounts, path)
                .next()
                .is_some()
    }

    /// Like [`WorkspaceManifest::is_unverified`]. The directories that the node adds stand for the
    /// submitter's, but lack their entries.
    pub(super) fn is_unverified(
        &self,
        task: &WorkspaceTask,
        path: &WorkspacePath,
        kinds: AccessKinds,
    ) -> bool {
        (kinds.contains(AccessKinds::LISTED) || !self.implied.contains_key(path))
            && self.manifest.is_unverified(task, path, kinds)
    }

    pub(super) fn create_recorder(&self) -> Option<Arc<AccessRecorder>> {
        let software = self.environment_mounts.keys().cloned().collect();
        let shared = self.host_mounts.iter().cloned().collect();
        self.is_traced.then(|| {
            Arc::new(AccessRecorder::new(
                self.manifest.project_root().clone(),
                software,
                shared,
                self.file_list_limit,
                self.manifest.software_history.is_some(),
            ))
        })
    }

    pub(super) fn is_environment_mount(&self, path: &WorkspacePath) -> bool {
        self.environment_mounts.contains_key(path)
    }

    /// Makes sure that the workspace has a directory and its ancestors.
    fn imply_directory(&mut self, path: &WorkspacePath, mode: u32) -> Result<(), WorkspaceError> {
        for ancestor in path.ancestors().filter(|it| it.mount_point().is_some()) {
            match self.manifest.entries.get(&ancestor) {
                Some(entry) if entry.is_directory() => {}
                Some(_) => return Err(WorkspaceError::NotADirectory(ancestor)),
                None => {
                    self.implied.entry(ancestor).or_insert(WorkspaceEntry {
                        kind: EntryKind::Directory(DirectoryListing::Complete),
                        mode,
                        modified: FileTime::default(),
                        status: None,
                    });
                }
            }
        }
        Ok(())
    }

    /// Replaces whatever the manifest has at a path with a mount point. Its content counts as not
    /// sent, so that a task cannot pass off the empty entry as the user's.
    fn imply_environment_mount(
        &mut self,
        path: WorkspacePath,
        kind: EnvironmentMountKind,
    ) -> Result<(), WorkspaceError> {
        if let Some(parent) = path.parent() {
            self.imply_directory(&parent, DIRECTORY_MODE)?;
        }
        let entries = &mut self.manifest.entries;
        for hidden in Vec::from_iter(paths_within(entries, &path).cloned()) {
            entries.remove(&hidden);
        }
        let kind = match kind {
            EnvironmentMountKind::Directory => EntryKind::Directory(DirectoryListing::Partial),
            EnvironmentMountKind::File => EntryKind::File {
                len: 0,
                content: FileContent::Placeholder,
            },
            EnvironmentMountKind::Symlink(target) => {
                EntryKind::Symlink(target.as_bytes().to_vec().into())
            }
        };
        let entry = WorkspaceEntry {
            kind,
            mode: DIRECTORY_MODE,
            modified: FileTime::default(),
            status: None,
        };
        self.implied.insert(path, entry);
        Ok(())
    }

    fn check_shared_paths(&self, checks: &[SharedPathCheck]) -> Result<(), WorkspaceError> {
        for check in checks {
            let (SharedPathCheck::Directory(path) | SharedPathCheck::File { path, .. }) = check;
            let metadata = self
                .shared_host_path(path)
                .and_then(|it| it.metadata().ok());
            let is_match = metadata.is_some_and(|metadata| match check {
                SharedPathCheck::Directory(_) => metadata.is_dir(),
                SharedPathCheck::File { len, modified, .. } => {
                    let has_same_time = metadata.mtime() == modified.seconds;
                    metadata.is_file() && metadata.len() == *len && has_same_time
                }
            });
            if !is_match {
                return Err(WorkspaceError::SharedPathMismatch(path.clone()));
            }
        }
        Ok(())
    }

    /// Resolves a path, unless it leads out of the shared directories: a job must not learn about
    /// the node's other files.
    fn shared_host_path(&self, path: &WorkspacePath) -> Option<PathBuf> {
        let path = Path::new(OsStr::from_bytes(path.as_bytes()));
        let mut directories = self.shared_directories.iter();
        let directory = directories.find(|directory| path.starts_with(&directory.path))?;
        let resolved = fs::canonicalize(path).ok()?;
        resolved
            .starts_with(&directory.resolved)
            .then_some(resolved)
    }
}

/// The mount points in a workspace of the node's directories, of the environment, and of those parts
/// of the environment that are copies of the submitter's own files.
fn mounts_in_workspace(
    sandboxed: &SandboxedProgram,
) -> (
    Vec<WorkspacePath>,
    EnvironmentMounts,
    BTreeSet<WorkspacePath>,
) {
    let is_in_workspace = |path: &WorkspacePath| path.mount_point().is_some();
    let host_mounts = sandboxed.shared_paths().filter(is_in_workspace).collect();
    let Some(environment) = &sandboxed.environment else {
        return (host_mounts, EnvironmentMounts::new(), BTreeSet::new());
    };
    let mut environment_mounts = environment.mounts.clone();
    environment_mounts.retain(|path, _| is_in_workspace(path));
    let declared_mounts = environment.manifest.mounts.clone();
    (host_mounts, environment_mounts, declared_mounts)
}

/// Compares two sets of entries in one pass.
fn differing_paths<'a>(
    first: &'a WorkspaceEntries,
    second: &'a WorkspaceEntries,
) -> Vec<&'a WorkspacePath> {
    let mut paths = Vec::new();
    let mut others = second.iter().peekable();
    for (path, entry) in first {
        while let Some((other, _)) = others.next_if(|(other, _)| *other < path) {
            paths.push(other);
        }
        if others.next_if(|(other, _)| *other == path) != Some((path, entry)) {
            paths.push(path);
        }
    }
    paths.extend(others.map(|(path, _)| path));
    paths
}

/// The keys at and below `top`.
pub(super) fn paths_within<'a, V>(
    map: &'a BTreeMap<WorkspacePath, V>,
    top: &'a WorkspacePath,
) -> impl Iterator<Item = &'a WorkspacePath> {
    let from_top = map.range((Bound::Included(top), Bound::Unbounded));
    from_top
        .map(|(path, _)| path)
        .take_while(|path| path.starts_with(top))
}
