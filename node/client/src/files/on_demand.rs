//! Keeps a delivery, download or undo from turning a hidden or ignored file into one that every job sends.
//!
//! Invariant: a path is recorded before the change that would expose it. One too many only costs a
//! retry, so it does not matter whether the change is then made.
//!
//! Source: decision 0212.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::{
    DIRECTORY_MARKERS, ENVIRONMENT_MARKERS, FileSelector, GIT_PATTERN_FILES, PYTHON_PACKAGE_MARKER,
    PermittedNames, SYMLINKS_MAX, WithheldFileReason, has_directory_marker, is_reserved_name,
    is_version_control_name,
};
use walkdir::WalkDir;

use super::installations::{
    directory_claimed_by, environment_marked_by, has_packages, package_marked_by,
};
use super::tree::{as_std_path, to_workspace_path};

/// Maximum number of moved files per result whose inodes are recorded too. Each costs a file and a sync.
const MOVED_INODES_MAX: usize = 100;

/// Is told of all changes of a result or an undo, before the first is made.
pub(super) struct OnDemandKeeper<'a> {
    selector: &'a mut FileSelector,
    state_directory: &'a Path,
    /// For the moved entries and the directories around them, whether they are private.
    private_sources: HashMap<WorkspacePath, bool>,
    kept: HashSet<WorkspacePath>,
    /// The new names of the files in each private directory that keeps its name.
    renamed_directories: HashMap<WorkspacePath, Vec<WorkspacePath>>,
    /// The new names of the moved files that are not private.
    public_arrivals: Vec<WorkspacePath>,
    /// The files that return from the trash to a path which git ignores, as long as its patterns stay.
    restored_ignored_files: Vec<WorkspacePath>,
    changes_git_rules: bool,
    moved_inode_count: usize,
    /// Also has the patterns that match the working directory. Created when a file leaves that.
    outside_selector: Option<FileSelector>,
    /// The targets of the new links that are not private, unless another link makes them so.
    public_aliases: HashMap<WorkspacePath, WorkspacePath>,
    /// Where each link that has been noted leads.
    link_targets: HashMap<WorkspacePath, WorkspacePath>,
    /// The directories that are about to become packages.
    new_packages: HashSet<WorkspacePath>,
    error: Option<io::Error>,
}

impl<'a> OnDemandKeeper<'a> {
    pub(super) fn new(selector: &'a mut FileSelector, trash_root: &'a Path) -> Self {
        Self::with_state_directory(selector, trash_root.parent().unwrap_or(trash_root))
    }

    pub(super) fn with_state_directory(
        selector: &'a mut FileSelector,
        state_directory: &'a Path,
    ) -> Self {
        Self {
            selector,
            state_directory,
            private_sources: HashMap::new(),
            kept: HashSet::new(),
            renamed_directories: HashMap::new(),
            public_arrivals: Vec::new(),
            restored_ignored_files: Vec::new(),
            changes_git_rules: false,
            moved_inode_count: 0,
            outside_selector: None,
            public_aliases: HashMap::new(),
            link_targets: HashMap::new(),
            new_packages: HashSet::new(),
            error: None,
        }
    }

    /// Notes that the file or directory at `source` is about to appear at `path`.
    pub(super) fn before_new_name(&mut self, source: &WorkspacePath, path: &WorkspacePath) {
        // A directory that moves as a whole gets a record too, which covers later files.
        let mut counterparts = vec![path.clone()];
        // The file may take the place of a directory that it was in.
        let is_left = |old: &WorkspacePath| old == path || !path.starts_with(old);
        let mut is_public = true;
        for old in source.ancestors().take_while(is_left) {
            let is_directory = old != *source || as_std_path(&old).is_dir();
            let is_private = self.is_private_source(&old, is_directory);
            let new = counterparts[counterparts.len() - 1].clone();
            let keeps_name = old.file_name() == new.file_name();
            if is_private && keeps_name && !as_std_path(&new).exists() {
                // It is as private as before, and may have as many files as `node_modules`.
                self.keep(&new);
                let files = self.renamed_directories.entry(new.clone()).or_default();
                files.push(path.clone());
            } else if is_private {
                // A job may start in the new directory, whose own record then does not apply.
                counterparts.iter().for_each(|it| self.keep(it));
            }
            let new_parent = new
                .parent()
                .filter(|it| keeps_name && !as_std_path(it).exists());
            counterparts.extend(new_parent);
            is_public &= !is_private;
        }
        let is_in_package =
            |directory: WorkspacePath| as_std_path(&directory).join("__init__.py").exists();
        let enters_package = !is_public
            && path
                .ancestors()
                .skip(1)
                .any(|it| !source.starts_with(&it) && is_in_package(it));
        if enters_package || self.selector.is_kept_unshipped(source) {
            self.keep_unshipped(path);
        }
        if is_public {
            self.public_arrivals.push(path.clone());
        } else if self.moved_inode_count < MOVED_INODES_MAX
            && let Ok(file) = as_std_path(source).symlink_metadata()
            && file.is_file()
        {
            // No other record follows a later move, or the renaming of a directory that does not exist yet.
            self.moved_inode_count += 1;
            self.keep_inode(&file, PermittedNames::All);
        }
    }

    /// Notes that a task is about to rename the file at `source` to `path`, or to link it there if it `stays`.
    /// The user has sent it once, but neither a credential nor later edits outside the project.
    pub(super) fn before_linking(
        &mut self,
        source: &WorkspacePath,
        path: &WorkspacePath,
        stays: bool,
    ) {
        let loses_status =
            self.selector.is_within_credential(source) && !self.selector.is_within_credential(path);
        let enters_project =
            stays && self.selector.is_in_project(path) && !self.selector.is_in_project(source);
        let names = if loses_status {
            PermittedNames::Only(source)
        } else if enters_project {
            PermittedNames::OnlyAfterChange(source)
        } else {
            return;
        };
        if let Ok(file) = as_std_path(source).symlink_metadata()
            && file.is_file()
        {
            self.keep_inode(&file, names);
        }
    }

    /// Like [`Self::before_new_name`], for a file that an undo moves back. A task may have edited it meanwhile.
    pub(super) fn before_moving_back(&mut self, source: &WorkspacePath, path: &WorkspacePath) {
        self.before_new_name(source, path);
        if self.selector.is_delivered_file(source) {
            self.before_writing(path, true);
        }
    }

    /// Like [`Self::before_new_name`], for a directory that moves with files which tasks may have written.
    /// Their records have the old paths.
    pub(super) fn before_moving_cache(&mut self, source: &WorkspacePath, path: &WorkspacePath) {
        self.before_new_name(source, path);
        self.before_writing(path, true);
        let entries = WalkDir::new(as_std_path(source)).follow_root_links(false);
        for entry in entries.into_iter().flatten() {
            if let Ok(relative) = entry.path().strip_prefix(as_std_path(source))
                && let Ok(moved) = to_workspace_path(&as_std_path(path).join(relative))
                && let Some(environment) = environment_marked_by(&moved)
            {
                self.before_defining_environment(&environment);
            }
        }
    }

    fn is_private_source(&mut self, path: &WorkspacePath, is_directory: bool) -> bool {
        let contains_project = self
            .selector
            .project()
            .is_some_and(|it| it.starts_with(path));
        let selector = match contains_project {
            true => self
                .outside_selector
                .get_or_insert_with(FileSelector::without_project),
            false => &mut *self.selector,
        };
        *self
            .private_sources
            .entry(path.clone())
            .or_insert_with(|| selector.is_private_entry(path, is_directory))
    }

    /// Notes that what the user saves at `link` is about to end up at `target`.
    fn before_alias(&mut self, link: &WorkspacePath, target: &WorkspacePath) {
        // Patterns such as `conf/local.yml` may lead through the directory.
        let replaces_directory = as_std_path(link)
            .symlink_metadata()
            .is_ok_and(|it| it.is_dir());
        let may_be_directory = !as_std_path(target).is_file();
        // The user does not expect the files that they save outside the project to be sent.
        let enters_project =
            !self.selector.is_in_project(link) && self.selector.is_in_project(target);
        if replaces_directory
            || (may_be_directory && enters_project)
            || link
                .ancestors()
                .take_while(|it| !target.starts_with(it))
                .any(|it| {
                    self.selector
                        .is_private_entry(&it, may_be_directory || it != *link)
                })
            || (may_be_directory && self.selector.link_evades_git_rule(link, target))
        {
            let mut next = Some(target.clone());
            while let Some(path) = next {
                self.keep(&path);
                if let Ok(file) = as_std_path(&path).symlink_metadata()
                    && file.is_file()
                    && file.nlink() > 1
                {
                    self.keep_inode(&file, PermittedNames::All);
                }
                next = self.public_aliases.remove(&path);
            }
        } else {
            self.public_aliases.insert(link.clone(), target.clone());
        }
    }

    /// Notes that one file is about to have all of these names.
    pub(super) fn before_hard_links(&mut self, names: &[&WorkspacePath]) {
        let is_inside = |name: &&WorkspacePath| self.selector.is_in_project(name);
        let is_partly_outside = names.iter().any(is_inside) && !names.iter().all(is_inside);
        let is_private = |name: &&WorkspacePath| {
            name.ancestors()
                .take_while(|it| !names.iter().all(|other| other.starts_with(it)))
                .any(|it| self.selector.is_private_entry(&it, it != **name))
        };
        // The user does not expect later edits outside the project to be sent.
        if is_partly_outside || names.iter().any(is_private) {
            names.iter().for_each(|it| self.keep(it));
        }
    }

    /// Like [`Self::before_alias`], for the text of a symbolic link, whose target need not exist yet.
    pub(super) fn before_symlink(&mut self, link: &WorkspacePath, text: &[u8]) {
        for target in targets_of(link, Path::new(OsStr::from_bytes(text))) {
            self.before_alias(link, &target);
            self.link_targets.insert(link.clone(), target);
        }
    }

    /// Also keeps the real locations of the kept paths that are about to lead through a new link.
    fn keep_paths_behind_new_links(&mut self) {
        let follow_link = |path: &WorkspacePath| {
            let mut directories = path.ancestors().skip(1);
            let (link, target) = directories.find_map(|it| self.link_targets.get_key_value(&it))?;
            let rest = as_std_path(path).strip_prefix(as_std_path(link)).ok()?;
            to_workspace_path(&real_location(&as_std_path(target).join(rest))).ok()
        };
        let routes = self.kept.iter().flat_map(|path| {
            std::iter::successors(follow_link(path), follow_link).take(SYMLINKS_MAX)
        });
        for path in Vec::from_iter(routes) {
            self.keep(&path);
        }
    }

    /// Notes that a file which was git-ignored is about to return from the trash.
    pub(super) fn before_restoring_ignored(&mut self, path: &WorkspacePath) {
        match self.selector.has_ignored_path(path) {
            true => self.restored_ignored_files.push(path.clone()),
            false => self.keep(path),
        }
    }

    /// Notes that a task's change is about to create, change or remove a file, in case it has rules.
    pub(super) fn before_change(&mut self, path: &WorkspacePath) {
        self.before_changing_patterns(path);
        // A link may give a directory's pattern file another name.
        let identity = |path: &WorkspacePath| {
            let file = as_std_path(path).metadata().ok()?;
            Some((file.dev(), file.ino()))
        };
        for directory in self.selector.directories_with_git_rules_in(path) {
            // A change to one of the directory's own pattern files leaves the configured ones in force.
            let is_own_file = GIT_PATTERN_FILES
                .iter()
                .any(|it| as_std_path(path).ends_with(it));
            if !is_own_file
                && let Err(error) = self
                    .selector
                    .keep_configured_patterns(self.state_directory, &directory)
            {
                self.error = Some(error);
            }
            for name in GIT_PATTERN_FILES {
                if let Ok(file) = to_workspace_path(&as_std_path(&directory).join(name))
                    && file != *path
                    && identity(&file).is_some_and(|it| Some(it) == identity(path))
                {
                    self.before_changing_patterns(&file);
                }
            }
        }
        self.keep_ruled_entries(path);
    }

    fn before_changing_patterns(&mut self, path: &WorkspacePath) {
        if let Err(error) = FileSelector::keep_patterns(self.state_directory, path) {
            self.error = Some(error);
        }
        // However it arrives, its negations are not the user's.
        if path
            .file_name()
            .is_some_and(|it| it.eq_ignore_ascii_case(b".gitignore"))
        {
            self.before_writing(path, false);
        }
    }

    /// Keeps the existing entries that are private only because of what is at `path`.
    fn keep_ruled_entries(&mut self, path: &WorkspacePath) {
        for directory in self.selector.directories_with_git_rules_in(path) {
            self.changes_git_rules = true;
            self.keep_ignored_entries(&directory);
        }
        let local = as_std_path(path);
        // A directory's new mode may make the links in it unreadable.
        if (local.is_symlink() || local.is_dir())
            && let Err(error) = self
                .selector
                .keep_pattern_locations(self.state_directory, path)
        {
            self.error = Some(error);
        }
        // A private link keeps its target, or its other names, on demand only while it exists.
        match local.symlink_metadata() {
            Ok(link)
                if link.is_symlink()
                    && let Ok(text) = local.read_link() =>
            {
                self.before_symlink(path, text.as_os_str().as_bytes());
            }
            Ok(file)
                if file.nlink() > 1
                    && file.is_file()
                    && self.selector.is_private_entry(path, false) =>
            {
                let names = match self.selector.withholds_entry(path, false, None) {
                    Ok(Some(WithheldFileReason::Credential | WithheldFileReason::Excluded)) => {
                        PermittedNames::Only(path)
                    }
                    _ => PermittedNames::All,
                };
                self.keep_inode(&file, names);
            }
            _ => {}
        }
        if DIRECTORY_MARKERS.iter().any(|it| local.ends_with(it))
            && local.exists()
            && let Some(directory) = path.parent()
        {
            self.keep(&directory);
        }
    }

    /// Like [`Self::before_change`]. Since the job, which recorded the targets of private links, the user
    /// may have made one that leads through a link at `path`.
    pub(super) fn before_undoing_change(&mut self, path: &WorkspacePath) {
        self.keep_ruled_entries(path);
        if let Ok(text) = as_std_path(path).read_link() {
            let mut targets = targets_of(path, &text);
            targets.retain(|it| !path.starts_with(it) && self.selector.is_in_project(it));
            targets.iter().for_each(|it| self.keep(it));
        }
    }

    /// Notes that an original is about to be written back into the `file` at `path`. The user may have
    /// moved its other hard links anywhere while they had the task's content.
    pub(super) fn before_restoring_in_place(
        &mut self,
        path: &WorkspacePath,
        file: &Metadata,
        is_private: bool,
    ) {
        let names = match is_private {
            true => PermittedNames::Only(path),
            false => PermittedNames::All,
        };
        self.keep_inode(file, names);
    }

    /// Tells later jobs that a task has chosen what belongs to the environment at `root`.
    pub(super) fn before_defining_environment(&mut self, root: &WorkspacePath) {
        // The record of any marker says so, even if no such file exists.
        if let Ok(marker) = root.join(ENVIRONMENT_MARKERS[0].as_bytes()) {
            self.record(&marker);
        }
    }

    /// Keeps the private files out of a package that exists only once there is something at `path`.
    pub(super) fn before_creating(&mut self, path: &WorkspacePath) {
        let Some(directory) = package_marked_by(path).or_else(|| directory_claimed_by(path)) else {
            return;
        };
        if as_std_path(path).exists()
            || has_directory_marker(&directory)
            || !self.new_packages.insert(directory.clone())
        {
            return;
        }
        if path.file_name() == Some(PYTHON_PACKAGE_MARKER) {
            self.keep_unshipped(path);
        }
        let mut entries = WalkDir::new(as_std_path(&directory))
            .min_depth(1)
            .into_iter();
        while let Some(entry) = entries.next() {
            let Ok(entry) = entry else { continue };
            let Ok(entry_path) = to_workspace_path(entry.path()) else {
                continue;
            };
            let is_directory = entry.file_type().is_dir();
            // The user ships it already.
            let is_software = is_directory && has_packages(&entry_path);
            let is_private =
                !is_software && self.selector.is_private_entry(&entry_path, is_directory);
            if is_private {
                self.keep_unshipped(&entry_path);
            }
            if is_directory && (is_private || is_software) {
                entries.skip_current_dir();
            }
        }
    }

    /// Tells later jobs that a task has chosen the content at `path`, in case they run it.
    pub(super) fn before_writing(&mut self, path: &WorkspacePath, is_executable: bool) {
        if let Err(error) =
            self.selector
                .note_delivered_file(self.state_directory, path, is_executable)
        {
            self.error = Some(error);
        }
    }

    pub(super) fn keep(&mut self, path: &WorkspacePath) {
        // The record of a marker has another meaning.
        if !ENVIRONMENT_MARKERS
            .iter()
            .any(|it| as_std_path(path).ends_with(it))
        {
            self.record(path);
        }
    }

    fn keep_unshipped(&mut self, path: &WorkspacePath) {
        if let Err(error) = self.selector.keep_unshipped(self.state_directory, path) {
            self.error = Some(error);
        }
    }

    fn keep_inode(&mut self, file: &Metadata, names: PermittedNames<'_>) {
        if let Err(error) = self
            .selector
            .keep_inode_on_demand(self.state_directory, file, names)
        {
            self.error = Some(error);
        }
    }

    fn record(&mut self, path: &WorkspacePath) {
        if self.kept.insert(path.clone())
            && let Err(error) = self.selector.keep_on_demand(self.state_directory, path)
        {
            self.error = Some(error);
        }
    }

    /// Makes the records durable. After an error, the changes may expose files.
    pub(super) fn finish(mut self) -> io::Result<()> {
        // A directory that also gets ordinary files is no renamed one, and tasks will ask for it.
        let arrivals = std::mem::take(&mut self.public_arrivals);
        for directory in arrivals.iter().flat_map(WorkspacePath::ancestors) {
            let files = self.renamed_directories.remove(&directory);
            files.iter().flatten().for_each(|it| self.keep(it));
        }
        if self.changes_git_rules {
            for path in std::mem::take(&mut self.restored_ignored_files) {
                self.keep(&path);
            }
        }
        self.keep_paths_behind_new_links();
        let synced = self.selector.sync_records();
        self.error.map_or(synced, Err)
    }

    /// Like [`Self::finish`], but returns a warning, since a full disk must not prevent an undo.
    pub(super) fn finish_or_warn(self) -> Option<String> {
        let error = self.finish().err()?;
        Some(format!(
            "later jobs may send files that were hidden or git-ignored, because their paths cannot be recorded: {error}"
        ))
    }

    fn keep_ignored_entries(&mut self, directory: &WorkspacePath) {
        // The job's own selector drops the patterns that match its working directory.
        let mut rules = FileSelector::for_ignore_files(directory);
        let mut entries = WalkDir::new(as_std_path(directory))
            .follow_root_links(false)
            .min_depth(1)
            .into_iter()
            .filter_entry(|it| {
                let name = it.file_name().as_bytes();
                !is_version_control_name(name) && !is_reserved_name(name)
            });
        while let Some(entry) = entries.next() {
            let entry = match entry {
                Ok(entry) => entry,
                Err(error) => {
                    // A directory that cannot be listed may have anything.
                    let unlisted = error.path().filter(|it| it.exists());
                    if let Some(Ok(path)) = unlisted.map(to_workspace_path) {
                        self.keep(&path);
                    }
                    continue;
                }
            };
            let is_directory = entry.file_type().is_dir();
            if let Ok(path) = to_workspace_path(entry.path())
                // The user's global patterns are anchored at the working directory.
                && (rules.is_ignored(&path, is_directory)
                    || self.selector.is_ignored(&path, is_directory))
            {
                self.keep(&path);
                // A job may reach into an ignored directory, where each entry's own pattern then counts.
                if is_directory && has_directory_marker(&path) {
                    entries.skip_current_dir();
                }
            }
        }
    }
}

/// Where a `link` with this `text` leads, and each link on the way, which a later task may replace by a file.
fn targets_of(link: &WorkspacePath, text: &Path) -> Vec<WorkspacePath> {
    let mut targets = Vec::new();
    let mut target = resolve_lexically(as_std_path(link), text);
    while let Ok(text) = target.read_link()
        && targets.len() < SYMLINKS_MAX
    {
        let next = resolve_lexically(&target, &text);
        targets.push(std::mem::replace(&mut target, next));
    }
    targets.push(real_location(&target));
    targets
        .iter()
        .flat_map(|it| to_workspace_path(it))
        .collect()
}

/// Resolves the links in the part of a path that exists.
pub(super) fn real_location(path: &Path) -> PathBuf {
    let resolved = path.ancestors().find_map(|ancestor| {
        let mut location = ancestor.canonicalize().ok()?;
        location.extend(path.strip_prefix(ancestor).ok()?);
        Some(location)
    });
    resolved.unwrap_or_else(|| path.to_owned())
}

/// Where a `link` with this `text` leads if no other is on the way.
pub(super) fn resolve_lexically(link: &Path, text: &Path) -> PathBuf {
    let mut target = link.with_file_name("");
    for component in text.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir => drop(target.pop()),
            name => target.push(name),
        }
    }
    target
}
