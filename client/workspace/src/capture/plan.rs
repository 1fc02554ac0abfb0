//! What a workspace will contain, as sets of paths, and the state with which it is planned.
//!
//! Invariant: planning reads metadata, but sends and hashes nothing, so it can be repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::rc::Rc;

use swarm_protocol::workspace::{WorkspacePath, is_cache_name, is_trash_name};

use super::file_system::{DirectoryKind, LocalFile, LocalFileSystem, is_gone};
use super::{CaptureError, CaptureRequest, InvokedPrograms};
use crate::selector::{FileSelector, is_temporary_directory};

/// Why a workspace has a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum PathUse {
    /// The entry must exist, if it does locally. Ancestors are implied.
    Visible,
    /// A directory with all of its children.
    Listed,
    /// A directory that counts as complete with only the children that are otherwise needed.
    Filtered,
    /// An existing target of `>`.
    Output,
    /// A regular file with its content.
    Sent,
    /// A file beside a named one, which is sent unless the task redirects output to it.
    Sidecar,
    /// A regular file that is used in place, in a shared directory.
    InPlace,
    /// A path in a shared directory to which output is redirected.
    WrittenInPlace,
    Writable,
    /// A temporary path that a variable names, in which a change is an error.
    ReadOnly,
    Appended,
    Item,
}

/// What a word, a task or the whole job needs.
pub(super) type PathUses = BTreeSet<(PathUse, WorkspacePath)>;

/// The submitter's directories, and what has been decided about the job as a whole.
pub(super) struct WorkspacePlanner<'a> {
    pub request: &'a CaptureRequest<'a>,
    pub file_system: LocalFileSystem,
    pub selector: FileSelector,
    pub working_directory: WorkspacePath,
    pub home: Option<WorkspacePath>,
    /// What every task needs.
    pub common: PathUses,
    /// The shared directories that may be used in place.
    pub offered_shares: BTreeSet<WorkspacePath>,
    pub used_shares: BTreeSet<WorkspacePath>,
    /// Directories that lines name, and the directories of their scripts.
    pub named_directories: BTreeSet<WorkspacePath>,
    /// The directories outside the project from which a line passes a script to an interpreter.
    pub script_directories: BTreeSet<WorkspacePath>,
    /// The paths beside a module outside the project whose names its source has in quotes.
    pub quoted_neighbors: BTreeSet<WorkspacePath>,
    /// Directories that contain a named file.
    pub parent_directories: BTreeSet<WorkspacePath>,
    /// The local file for each path in a system directory that is sent.
    pub system_files: BTreeMap<WorkspacePath, WorkspacePath>,
    pub caches: BTreeSet<WorkspacePath>,
    /// The sent files that all tasks name.
    pub named_inputs: BTreeSet<WorkspacePath>,
    /// The directories and system files that arguments name.
    pub named_paths: BTreeSet<WorkspacePath>,
    /// The directories of the project in which commands work. As in the working directory, their
    /// hidden and git-ignored files are sent on demand.
    pub entered_directories: BTreeSet<WorkspacePath>,
    /// The shell scripts whose variables have been checked.
    pub checked_scripts: BTreeSet<WorkspacePath>,
    pub checked_templates: BTreeSet<WorkspacePath>,
    /// Whether one of the scripts tests metadata that is not sent.
    pub template_variables: BTreeSet<String>,
    pub task_variables: BTreeSet<String>,
    pub truncated_file: Option<String>,
    pub programs: InvokedPrograms,
    pub warnings: BTreeSet<String>,
    /// Whether a link has made its target private, which the plan may have taken for an ordinary file.
    pub has_new_private_link: bool,
}

impl<'a> WorkspacePlanner<'a> {
    /// Starts a plan that has the working directory and the home directory.
    pub(super) fn new(
        request: &'a CaptureRequest<'a>,
        offered_shares: BTreeSet<WorkspacePath>,
        mut file_system: LocalFileSystem,
    ) -> Result<Self, CaptureError> {
        let mut find_directory = |path: &Path| {
            let resolved = file_system.resolve(&WorkspacePath::root(), path.as_os_str().as_bytes());
            resolved.filter(|it| path.is_absolute() && it.is_directory())
        };
        let missing = || CaptureError::MissingWorkingDirectory(request.working_directory.into());
        let start = find_directory(request.working_directory).ok_or_else(missing)?;
        if start.path.mount_point().is_none() {
            return Err(CaptureError::SystemWorkingDirectory(start.path));
        }
        let home = request.environment.home.as_deref();
        let home = home.and_then(&mut find_directory);
        let home = home.filter(|it| it.path.mount_point().is_some());
        let logical = request.variable("PWD").map(Path::new);
        let logical = logical.and_then(find_directory);
        let logical = logical.filter(|it| it.path == start.path);

        let mut planner = Self {
            request,
            file_system,
            selector: FileSelector::new(
                &start.path,
                home.as_ref().map(|it| &it.path),
                request.excludes,
            )?,
            working_directory: start.path.clone(),
            home: home.as_ref().map(|it| it.path.clone()),
            common: PathUses::new(),
            offered_shares,
            used_shares: BTreeSet::new(),
            named_directories: BTreeSet::new(),
            script_directories: BTreeSet::new(),
            quoted_neighbors: BTreeSet::new(),
            parent_directories: BTreeSet::new(),
            system_files: BTreeMap::new(),
            caches: BTreeSet::new(),
            named_inputs: BTreeSet::new(),
            named_paths: BTreeSet::new(),
            entered_directories: BTreeSet::new(),
            checked_scripts: BTreeSet::new(),
            checked_templates: BTreeSet::new(),
            template_variables: BTreeSet::new(),
            task_variables: BTreeSet::new(),
            truncated_file: None,
            programs: InvokedPrograms::default(),
            warnings: BTreeSet::new(),
            has_new_private_link: false,
        };
        // Nodes of version 0.2.0 know no project.
        let project = planner.selector.project().filter(|it| **it != start.path);
        planner
            .common
            .extend(project.map(|it| (PathUse::Writable, it.clone())));
        planner.use_share(&start.path);
        for directory in [Some(start), home, logical].into_iter().flatten() {
            let route = directory.route().map(|path| (PathUse::Visible, path));
            planner.common.extend(route);
        }
        planner.guard_temporary_paths_in_variables();
        Ok(planner)
    }

    /// The project, or the working directory if there is none.
    pub(super) fn top_directory(&self) -> &WorkspacePath {
        self.selector.project().unwrap_or(&self.working_directory)
    }

    /// Whether a directory is never sent or made writable just because a word names it.
    pub(super) fn is_protected(&self, directory: &WorkspacePath) -> bool {
        directory.mount_point().is_none()
            || is_temporary_directory(directory)
            || self.is_home_or_above(directory)
    }

    pub(super) fn is_home_or_above(&self, directory: &WorkspacePath) -> bool {
        let home = self.home.as_ref();
        home.is_some_and(|home| home.starts_with(directory))
    }

    /// Whether small files of the working directory are sent although no line names them.
    pub(super) fn sends_unnamed_files(&self) -> bool {
        self.selector.project().is_some()
    }

    /// The children of `directory`, apart from the trash. Returns `None` if it is unreadable or has
    /// more than `count_max` names.
    pub(super) fn children(
        &mut self,
        directory: &WorkspacePath,
        count_max: usize,
    ) -> Option<Vec<(WorkspacePath, Rc<LocalFile>)>> {
        let names = self.file_system.names_up_to(directory, count_max)?;
        let mut children = Vec::with_capacity(names.len());
        for name in names.iter().filter(|it| !is_trash_name(it)) {
            let path = directory.join(name).ok()?;
            // A directory that can be read but not searched has names without metadata.
            let Some(file) = self.file_system.file(&path) else {
                if is_gone(&path) {
                    continue;
                }
                return None;
            };
            let is_cache = file.file_type.is_dir()
                && self.file_system.directory_kind(&path) == DirectoryKind::Cache;
            if is_cache {
                self.note_cache(path.clone());
            }
            if file.file_type.is_symlink()
                && let Some(target) = self.file_system.follow(&path)
            {
                self.has_new_private_link |= self.selector.note_link(&(path.clone(), target.path));
            }
            children.push((path, file));
        }
        Some(children)
    }

    /// Makes a cache scratch space, unless its name already does.
    pub(super) fn note_cache(&mut self, directory: WorkspacePath) {
        let name = directory.file_name().unwrap_or_default();
        if !is_cache_name(name) {
            self.caches.insert(directory);
        }
    }
}

/// The paths that have this use.
pub(super) fn paths_used_as(
    uses: &PathUses,
    wanted: PathUse,
) -> impl Iterator<Item = &WorkspacePath> {
    let from_first = uses.range((wanted, WorkspacePath::root())..);
    from_first.map_while(move |(path_use, path)| (*path_use == wanted).then_some(path))
}
