//! Shows a job's environment in a sandbox.
//!
//! The mounts are made in this order: a tmpfs as the root, the system directories, scratch space
//! and the workspace, the environment's own paths, and shared directories.
//!
//! Invariant: bubblewrap never resolves a symbolic link of the job. In the source of a mount, that
//! would expose the host's files. In its destination, bubblewrap before 0.12 would create files on
//! the host. So every such path consists of plain directories.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use swarm_layers::{LayerCache, LayerMergeError, MergedRoot, MountPointKind, UnpackedLayer};
use swarm_protocol::workspace::{EntryKind, FileContent, WorkspaceManifest, WorkspacePath};
use swarm_protocol::{
    AttemptStatus, ENVIRONMENT_MOUNTS_MAX, EnvironmentManifest, EnvironmentRoot,
    InvalidEnvironmentManifest, MISSING_PROGRAMS_FILE,
};

use super::host_directories::LINKS_MAX;
use super::sandbox::{AttemptDirs, TEMPORARY_DIRECTORIES};
use super::{SandboxedProgram, as_path, host_path};
use crate::task::FinishedTask;

/// Top-level directories that every sandbox provides itself, whatever the layers have there.
const PROVIDED_DIRECTORIES: [&str; 5] = ["/dev", "/proc", "/run", "/sys", "/tmp"];
/// The directories for a task's inputs and outputs in a sandbox without a workspace.
const TASK_DIRECTORIES: [&str; 3] = ["/in", "/out", "/tasks"];
/// The files that the node mounts over those of the layers.
const PROVIDED_FILES: [&str; 4] = [
    "/etc/group",
    "/etc/hosts",
    "/etc/passwd",
    "/etc/resolv.conf",
];
/// A directory in the home directory that programs expect to be writable.
const USER_CACHE_NAME: &[u8] = b".cache";
/// How much of [`MISSING_PROGRAMS_FILE`] is read: the longest file name.
const PROGRAM_NAME_BYTES_MAX: u64 = 255;

/// An environment whose layers are merged for the sandboxes of one stage.
#[derive(Debug)]
pub(super) struct SandboxEnvironment {
    pub(super) manifest: EnvironmentManifest,
    merged: Arc<MergedRoot>,
    /// The top-level entries of the layers, if they replace the node's system directories.
    system_mounts: EnvironmentMounts,
    /// What is mounted over scratch space and the workspace.
    pub(super) mounts: EnvironmentMounts,
}

/// Entries of the merged layers, by their paths there and in the sandbox.
pub(super) type EnvironmentMounts = BTreeMap<WorkspacePath, EnvironmentMountKind>;

/// The type of an entry that an environment provides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum EnvironmentMountKind {
    Directory,
    File,
    /// A symbolic link with this target, which is recreated instead of mounted.
    Symlink(OsString),
}

/// Why an environment cannot be shown in a sandbox.
#[derive(Debug, thiserror::Error)]
pub enum EnvironmentSetupError {
    #[error(transparent)]
    Invalid(#[from] InvalidEnvironmentManifest),
    #[error(transparent)]
    Merge(#[from] LayerMergeError),
    #[error("cannot read `{path}` in the environment's layers")]
    Read {
        path: WorkspacePath,
        source: io::Error,
    },
    #[error("the environment cannot provide `{0}`, because the sandbox uses that path")]
    Conflict(WorkspacePath),
    #[error(
        "the environment has more than {ENVIRONMENT_MOUNTS_MAX} entries beside the \
         workspace's, or in `/`"
    )]
    TooManyMounts,
}

impl SandboxedProgram {
    /// Makes the program run in an environment, whose unpacked `layers` are in the manifest's order.
    /// Shared directories must have been added before. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the manifest is invalid, or its layers cannot be merged or mounted.
    pub fn with_environment(
        self,
        manifest: EnvironmentManifest,
        layers: &[Arc<UnpackedLayer>],
        cache: &LayerCache,
        workspace: Option<&WorkspaceManifest>,
    ) -> Result<Self, EnvironmentSetupError> {
        manifest.check()?;
        let layout = SandboxLayout {
            workspace,
            shared_directories: self.shared_paths().collect(),
        };
        let mut environment = SandboxEnvironment {
            merged: cache.merge(layers, &layout.mount_points(&manifest))?,
            manifest,
            system_mounts: EnvironmentMounts::new(),
            mounts: EnvironmentMounts::new(),
        };
        environment.add_declared_mounts(&layout)?;
        if environment.replaces_system() {
            environment.add_system_mounts(&layout)?;
        }
        Ok(Self {
            environment: Some(Arc::new(environment)),
            ..self
        })
    }

    /// The merged layers of the program's environment, if it has one.
    pub fn merged_root(&self) -> Option<&MergedRoot> {
        Some(&self.environment.as_ref()?.merged)
    }
}

/// What a stage's sandboxes have besides the environment.
struct SandboxLayout<'a> {
    workspace: Option<&'a WorkspaceManifest>,
    shared_directories: Vec<WorkspacePath>,
}

impl SandboxLayout<'_> {
    /// The paths that must be plain directories or files in the merged layers.
    fn mount_points(
        &self,
        manifest: &EnvironmentManifest,
    ) -> BTreeMap<WorkspacePath, MountPointKind> {
        let parents = manifest.mounts.iter().filter_map(WorkspacePath::parent);
        let mut directories: Vec<_> = parents.filter(|path| !path.is_root()).collect();
        let mut files = Vec::new();
        if manifest.root == EnvironmentRoot::Layers {
            directories.extend(constant_paths(&TEMPORARY_DIRECTORIES));
            directories.extend(self.shared_directories.iter().cloned());
            directories.extend(self.workspace_mount_points(manifest));
            files.extend(constant_paths(&PROVIDED_FILES));
            let system_files = self.workspace.iter().flat_map(|it| &it.system_files);
            files.extend(system_files.map(|file| file.path.clone()));
        }
        let directories = directories.into_iter();
        let directories = directories.map(|path| (path, MountPointKind::Directory));
        let files = files.into_iter().map(|path| (path, MountPointKind::File));
        directories.chain(files).collect()
    }

    /// The outermost directories of the workspace, including those that it gets only in order to
    /// hold other mounts.
    fn workspace_mount_points(&self, manifest: &EnvironmentManifest) -> BTreeSet<WorkspacePath> {
        let Some(workspace) = self.workspace else {
            return BTreeSet::new();
        };
        let paths = workspace
            .entries
            .keys()
            .chain([&workspace.working_directory])
            .chain(&self.shared_directories);
        let mut mount_points: BTreeSet<_> = paths.filter_map(WorkspacePath::mount_point).collect();
        let declared = manifest.mounts.iter();
        mount_points.extend(declared.filter_map(|path| path.mount_point().filter(|it| it != path)));
        mount_points
    }

    fn is_task_directory(&self, path: &WorkspacePath) -> bool {
        self.workspace.is_none() && is_within(path, &TASK_DIRECTORIES)
    }

    /// Whether the workspace has a symbolic link or the content of a file at a path.
    fn has_content(&self, path: &WorkspacePath) -> bool {
        let entry = self.workspace.and_then(|it| it.entries.get(path));
        entry.is_some_and(|entry| match entry.kind {
            EntryKind::File { content, .. } => matches!(content, FileContent::Sent(_)),
            EntryKind::Symlink(_) => true,
            EntryKind::Directory(_) => false,
        })
    }
}

impl SandboxEnvironment {
    /// Whether the layers replace the node's system directories.
    pub(super) fn replaces_system(&self) -> bool {
        self.manifest.root == EnvironmentRoot::Layers
    }

    /// Mounts the top-level entries of the layers.
    pub(super) fn mount_system(&self, command: &mut Command) {
        for (path, kind) in &self.system_mounts {
            self.mount(command, path, kind);
        }
    }

    /// Mounts the environment's own paths, and the file in which its stubs record their use. The
    /// mount points inside `/tmp` or a workspace must have been verified.
    pub(super) fn mount_paths(
        &self,
        command: &mut Command,
        dirs: &AttemptDirs,
        has_workspace: bool,
    ) -> io::Result<()> {
        for (path, kind) in &self.mounts {
            // Such a link is already there, as an entry of the workspace or of `/tmp`.
            let is_created = matches!(kind, EnvironmentMountKind::Symlink(_))
                && (has_workspace || is_within(path, &TEMPORARY_DIRECTORIES));
            if !is_created {
                self.mount(command, path, kind);
            }
        }
        let file = dirs.missing_programs_file();
        File::create(&file)?;
        command.arg("--bind").arg(file).arg(MISSING_PROGRAMS_FILE);
        Ok(())
    }

    /// Whether a path leads to a regular file in the layers, as a process in the sandbox would
    /// resolve it.
    pub(super) fn has_file(&self, path: &Path) -> bool {
        let components = |path: &Path| {
            let components = path.components().rev();
            Vec::from_iter(components.map(|it| it.as_os_str().to_owned()))
        };
        let mut remaining = components(path);
        let mut resolved = PathBuf::new();
        let mut links_left = LINKS_MAX;
        while let Some(name) = remaining.pop() {
            match Path::new(&name).components().next() {
                Some(Component::Normal(_)) => resolved.push(name),
                Some(Component::RootDir) => resolved.clear(),
                Some(Component::ParentDir) => drop(resolved.pop()),
                _ => {}
            }
            if let Ok(target) = fs::read_link(self.merged.path().join(&resolved)) {
                let Some(fewer) = links_left.checked_sub(1) else {
                    return false;
                };
                links_left = fewer;
                resolved.pop();
                remaining.extend(components(&target));
            }
        }
        self.merged.path().join(resolved).is_file()
    }

    fn mount(&self, command: &mut Command, path: &WorkspacePath, kind: &EnvironmentMountKind) {
        match kind {
            EnvironmentMountKind::Symlink(target) => command.arg("--symlink").arg(target),
            EnvironmentMountKind::Directory | EnvironmentMountKind::File => command
                .arg("--ro-bind")
                .arg(host_path(self.merged.path(), path)),
        };
        command.arg(as_path(path));
    }

    fn add_declared_mounts(
        &mut self,
        layout: &SandboxLayout<'_>,
    ) -> Result<(), EnvironmentSetupError> {
        for path in &self.manifest.mounts {
            let shared = &layout.shared_directories;
            if shared.iter().any(|it| path.starts_with(it)) || layout.has_content(path) {
                continue;
            }
            let working_directory = layout.workspace.map(|it| &it.working_directory);
            let hides_other_mount = shared
                .iter()
                .chain(working_directory)
                .cloned()
                .chain(constant_paths(&TEMPORARY_DIRECTORIES))
                .any(|other| other.starts_with(path));
            if hides_other_mount || layout.is_task_directory(path) {
                return Err(EnvironmentSetupError::Conflict(path.clone()));
            }
            let is_among_system_mounts = self.replaces_system()
                && layout.workspace.is_none()
                && !is_within(path, &PROVIDED_DIRECTORIES)
                && !is_within(path, &TEMPORARY_DIRECTORIES);
            if !is_among_system_mounts {
                self.mounts.insert(path.clone(), self.kind_of(path)?);
            }
        }
        Ok(())
    }

    fn add_system_mounts(
        &mut self,
        layout: &SandboxLayout<'_>,
    ) -> Result<(), EnvironmentSetupError> {
        let workspace_directories = layout.workspace_mount_points(&self.manifest);
        for path in self.children(&WorkspacePath::root())? {
            let is_replaced = is_within(&path, &PROVIDED_DIRECTORIES)
                || layout.is_task_directory(&path)
                || workspace_directories.contains(&path)
                || self.mounts.contains_key(&path);
            if !is_replaced {
                let kind = self.kind_of(&path)?;
                self.system_mounts.insert(path, kind);
            }
        }
        if let Some(workspace) = layout.workspace {
            let mut directories = Vec::from_iter(workspace_directories);
            directories.retain(|path| !is_within(path, &TEMPORARY_DIRECTORIES));
            self.show_beside_workspace(directories, workspace, layout)?;
        }
        Ok(())
    }

    /// Adds the entries that the workspace's directories would otherwise hide, such as an image's
    /// `/opt/conda` for a user who works in `/opt/project`. The working directory shows only the
    /// user's files.
    fn show_beside_workspace(
        &mut self,
        mut directories: Vec<WorkspacePath>,
        workspace: &WorkspaceManifest,
        layout: &SandboxLayout<'_>,
    ) -> Result<(), EnvironmentSetupError> {
        let is_users_directory = |path: &WorkspacePath| {
            let entry = workspace.entries.get(path);
            entry.is_none_or(|it| it.is_directory())
                && *path != workspace.working_directory
                && !layout.shared_directories.contains(path)
        };
        while let Some(directory) = directories.pop() {
            if !is_users_directory(&directory) || self.manifest.mounts.contains(&directory) {
                continue;
            }
            for path in self.children(&directory)? {
                let kind = self.kind_of(&path)?;
                let leads_to_mount = self
                    .manifest
                    .mounts
                    .iter()
                    .chain(&layout.shared_directories)
                    .chain([&workspace.working_directory])
                    .any(|mount| mount.starts_with(&path));
                if leads_to_mount || workspace.entries.contains_key(&path) {
                    directories.extend((kind == EnvironmentMountKind::Directory).then_some(path));
                } else if path.file_name() != Some(USER_CACHE_NAME) {
                    self.mounts.insert(path, kind);
                }
            }
            if self.mounts.len() > self.manifest.mounts.len() + ENVIRONMENT_MOUNTS_MAX {
                return Err(EnvironmentSetupError::TooManyMounts);
            }
        }
        Ok(())
    }

    /// The entries of a plain directory of the merged layers, each of which may become a mount.
    fn children(&self, path: &WorkspacePath) -> Result<Vec<WorkspacePath>, EnvironmentSetupError> {
        let child = |entry: io::Result<fs::DirEntry>| {
            let name = entry?.file_name();
            path.join(name.as_bytes()).map_err(io::Error::other)
        };
        let children: Vec<_> = fs::read_dir(host_path(self.merged.path(), path))
            .and_then(|entries| {
                entries
                    .take(ENVIRONMENT_MOUNTS_MAX + 1)
                    .map(child)
                    .collect()
            })
            .map_err(|source| read_error(path, source))?;
        if children.len() > ENVIRONMENT_MOUNTS_MAX {
            return Err(EnvironmentSetupError::TooManyMounts);
        }
        Ok(children)
    }

    /// The type of an entry whose parent is a plain directory of the merged layers.
    fn kind_of(&self, path: &WorkspacePath) -> Result<EnvironmentMountKind, EnvironmentSetupError> {
        let location = host_path(self.merged.path(), path);
        let kind = fs::symlink_metadata(&location).and_then(|metadata| {
            Ok(if metadata.is_symlink() {
                EnvironmentMountKind::Symlink(fs::read_link(&location)?.into())
            } else if metadata.is_dir() {
                EnvironmentMountKind::Directory
            } else {
                EnvironmentMountKind::File
            })
        });
        kind.map_err(|source| read_error(path, source))
    }
}

impl AttemptDirs {
    /// Whether a stub has been started since the last [`Self::take_missing_program`].
    pub(super) fn has_missing_program(&self) -> bool {
        self.missing_programs_file()
            .metadata()
            .is_ok_and(|it| it.len() > 0)
    }

    /// Returns the first program whose stub ran since the last call, if any.
    fn take_missing_program(&self) -> io::Result<Option<String>> {
        let path = self.missing_programs_file();
        if !path.metadata().is_ok_and(|metadata| metadata.len() > 0) {
            return Ok(None);
        }
        let file = File::options().read(true).write(true).open(path)?;
        let mut start = Vec::new();
        (&file)
            .take(PROGRAM_NAME_BYTES_MAX)
            .read_to_end(&mut start)?;
        file.set_len(0)?;
        let text = String::from_utf8_lossy(&start);
        let name = text.lines().next().unwrap_or_default();
        Ok(Some(name.replace(char::is_control, "?")))
    }

    /// Prepares a mount point if it is in the sandbox's temporary directory, which an earlier
    /// sandbox may have filled with symbolic links. No such sandbox may be running.
    pub(super) fn create_temporary_mount_point(
        &self,
        path: &WorkspacePath,
        kind: &EnvironmentMountKind,
    ) -> io::Result<()> {
        let mut directories = constant_paths(&TEMPORARY_DIRECTORIES);
        let Some(relative) = directories.find_map(|it| path.strip_prefix(&it)) else {
            return Ok(());
        };
        let mut location = self.temporary.clone();
        let mut names = Path::new(OsStr::from_bytes(relative)).iter().peekable();
        while let Some(name) = names.next() {
            location.push(name);
            let is_last = names.peek().is_none();
            let directory = &EnvironmentMountKind::Directory;
            create_plain_entry(&location, if is_last { kind } else { directory })?;
        }
        Ok(())
    }

    pub(super) fn missing_programs_file(&self) -> PathBuf {
        self.temporary.with_file_name("missing-programs")
    }
}

/// Fails a task that started a stub, whatever its exit code: a shell ignores the failure of most
/// programs in a pipeline.
pub(super) fn fail_if_program_missing(
    mut finished: FinishedTask,
    dirs: &AttemptDirs,
) -> io::Result<FinishedTask> {
    let missing_program = dirs.take_missing_program()?;
    if let (Some(name), AttemptStatus::Exited(_) | AttemptStatus::NoResponse) =
        (missing_program, &finished.status)
    {
        finished.status = AttemptStatus::MissingProgram(name);
    }
    Ok(finished)
}

/// Creates an entry, unless one of its type exists. Fails if there is one of another type.
fn create_plain_entry(location: &Path, kind: &EnvironmentMountKind) -> io::Result<()> {
    let existing = fs::symlink_metadata(location).ok();
    let exists_as = |has_type: fn(&fs::Metadata) -> bool| existing.as_ref().is_some_and(has_type);
    match kind {
        EnvironmentMountKind::Directory if exists_as(fs::Metadata::is_dir) => Ok(()),
        EnvironmentMountKind::File if exists_as(fs::Metadata::is_file) => Ok(()),
        EnvironmentMountKind::Symlink(_) if exists_as(fs::Metadata::is_symlink) => Ok(()),
        EnvironmentMountKind::Directory => fs::create_dir(location),
        EnvironmentMountKind::File => File::create_new(location).map(drop),
        EnvironmentMountKind::Symlink(target) => std::os::unix::fs::symlink(target, location),
    }
}

fn constant_paths<'a>(paths: &'a [&str]) -> impl Iterator<Item = WorkspacePath> + 'a {
    let parse = |path: &&str| WorkspacePath::new(*path).expect("the path is normalized");
    paths.iter().map(parse)
}

fn is_within(path: &WorkspacePath, directories: &[&str]) -> bool {
    let mut directories = directories.iter();
    directories.any(|directory| as_path(path).starts_with(directory))
}

fn read_error(path: &WorkspacePath, source: io::Error) -> EnvironmentSetupError {
    EnvironmentSetupError::Read {
        path: path.clone(),
        source,
    }
}
