//! Keeps a task from giving a withheld file a name under which a later run would send it.
//!
//! A later run may name any file with a wildcard, so no other name is safe merely because it is
//! withheld too.
//!
//! Invariant: a withheld file or directory changes its path only together with the directory that
//! contains it, and only if it is still withheld afterwards. Unless it is a repository or a cache, the command must
//! name that directory, since the new path may match the user's next wildcard.

use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Component;

use swarm_protocol::workspace::{
    EntryKind, FileChange, FileChangeKind, FileContent, WorkspaceEntry, WorkspacePath,
    is_cache_name,
};
use swarm_workspace::selector::{
    CONFLICT_INFIX, ENVIRONMENT_MARKERS, FileSelector, IGNORE_FILE_NAME, VENV_CHILDREN,
    is_credential, is_ignore_file, is_reserved_name, is_version_control_name,
};
use walkdir::{DirEntry, WalkDir};

use super::ResultPolicy;
use crate::files::apply::problem::Refusal;
use crate::files::apply::validate::AcceptedChange;
use crate::files::apply::version::{ClaimedEffect, FileVersion};
use crate::files::installations::{
    directory_claimed_by, environment_marked_by, is_installation, package_marked_by,
};
use crate::files::tree::{LocalFileKind, as_std_path, to_workspace_path};

/// The permission bits for other users than the owner.
const GROUP_AND_OTHERS: u32 = 0o077;

impl ResultPolicy<'_> {
    /// Checks that the file or cache at `source` may also be, or move to, `path`.
    pub(super) fn check_new_name(
        &mut self,
        source: &WorkspacePath,
        path: &WorkspacePath,
    ) -> Result<(), Refusal> {
        let is_handed_over = self.is_sent(source) && self.is_renamed(source);
        if !self.is_redirected && !is_handed_over && self.leaves_withheld_project(source, path) {
            return Err(Refusal::ExposesWithheldFile);
        }
        if !self.is_in_place || (self.is_sent(source) && !self.is_newly_excluded(source)) {
            return Ok(());
        }
        let is_private = self.is_private_by_location(source);
        let withheld = self.withheld_ancestors(source);
        // An environment is shipped whole, whatever the ignore files say.
        let is_held_back = !withheld.is_empty() || self.is_on_demand(source);
        let enters_environment = is_held_back && self.enters_environment(source, path);
        let mut stays_withheld = |it: &WorkspacePath| {
            !self.is_redirected && self.moves_with_its_directory(it, source, path)
        };
        match !is_private && !enters_environment && withheld.iter().all(&mut stays_withheld) {
            true => Ok(()),
            false => Err(Refusal::ExposesWithheldFile),
        }
    }

    /// Whether a file is hidden or git-ignored, or lies in such a directory of the project.
    fn is_on_demand(&mut self, file: &WorkspacePath) -> bool {
        let working_directory = &self.manifest.working_directory;
        self.selector().is_none_or(|selector| {
            let mut inside = file
                .ancestors()
                .take_while(|it| !working_directory.starts_with(it));
            selector.is_in_project(file)
                && inside.any(|it| selector.is_private_entry(&it, it != *file))
        })
    }

    /// Whether an ignore file that the user has written since the submission excludes a file.
    fn is_newly_excluded(&mut self, file: &WorkspacePath) -> bool {
        let working_directory = &self.manifest.working_directory;
        let paths = file
            .ancestors()
            .take_while(|it| !working_directory.starts_with(it));
        let anchors =
            Vec::from_iter(paths.flat_map(|it| self.excluding_directories(&it, it != *file)));
        let mut ignore_files = anchors
            .iter()
            .flat_map(|it| it.join(IGNORE_FILE_NAME.as_bytes()));
        ignore_files.any(|path| {
            let submitted = self.manifest.entry(self.task, &path).map(|it| it.modified);
            self.manifest.describes(self.task, &path)
                && self
                    .local_status(&path)
                    .is_some_and(|it| Some(it.modified) != submitted)
        })
    }

    /// Whether `path` is outside a directory around `source` and the working directory that a job
    /// further up would withhold.
    fn leaves_withheld_project(&mut self, source: &WorkspacePath, path: &WorkspacePath) -> bool {
        let working_directory = &self.manifest.working_directory;
        working_directory
            .ancestors()
            .filter(|it| source.starts_with(it) && !path.starts_with(it))
            .any(|it| self.is_withheld(&it, true, None))
    }

    /// Checks that a link to `destination` gives no second path to a private file inside it, or behind
    /// one of its links.
    pub(super) fn check_linked_directory(
        &mut self,
        destination: &WorkspacePath,
    ) -> Result<(), Refusal> {
        if !self.is_local_directory(destination) || self.is_within_named(destination) {
            return Ok(());
        }
        // It is recorded first, since its links may lead back to it.
        let linkable = &self.context.linkable_directories;
        if !linkable
            .lock()
            .insert((destination.clone(), self.excludes.is_empty()))
        {
            return Ok(());
        }
        self.check_entries_are_public(destination)
            .inspect_err(|_| linkable.lock().clear())
    }

    fn check_entries_are_public(&mut self, destination: &WorkspacePath) -> Result<(), Refusal> {
        let is_user_data = |entry: &DirEntry| {
            let name = entry.file_name().as_bytes();
            !(is_version_control_name(name) || is_cache_name(name) || is_reserved_name(name))
        };
        let entries = WalkDir::new(as_std_path(destination))
            .min_depth(1)
            .into_iter();
        for entry in entries.filter_entry(is_user_data) {
            let entry = entry.map_err(|_| Refusal::Unexaminable)?;
            entry.metadata().map_err(|_| Refusal::Unexaminable)?;
            let path = to_workspace_path(entry.path()).map_err(|_| Refusal::Unmappable)?;
            if self.is_withheld(&path, entry.file_type().is_dir(), None) {
                return Err(Refusal::ExposesWithheldFile);
            }
            let is_sealed = entry.path_is_symlink()
                && entry
                    .path()
                    .metadata()
                    .is_err_and(|it| it.kind() == io::ErrorKind::PermissionDenied);
            if is_sealed {
                return Err(Refusal::Unexaminable);
            }
            if entry.path_is_symlink()
                && let Ok(target) = entry
                    .path()
                    .canonicalize()
                    .and_then(|it| to_workspace_path(&it))
                && !target.starts_with(destination)
            {
                self.check_destination(&target)?;
            }
        }
        Ok(())
    }

    /// Checks that a file at `path` makes no private file a part of installed software.
    pub(super) fn check_installation_marker(
        &mut self,
        path: &WorkspacePath,
    ) -> Result<(), Refusal> {
        if let Some(directory) = environment_marked_by(path)
            && self.local_status(path).is_none()
            && (self.has_withheld_entry(&directory)
                || self.has_ignored_software(&directory)
                || self.has_file_private_by_location(&directory))
        {
            return Err(Refusal::ForgedInstallation);
        }
        // The patterns and the names of credentials still apply to such a package.
        let new_package = package_marked_by(path).filter(|_| self.local_status(path).is_none());
        match directory_claimed_by(path).or(new_package) {
            Some(directory) if self.has_file_private_by_location(&directory) => {
                Err(Refusal::ForgedInstallation)
            }
            _ => Ok(()),
        }
    }

    /// Ignores the hidden entries at the top, such as `.git`, which no installation includes.
    fn has_withheld_entry(&mut self, directory: &WorkspacePath) -> bool {
        let is_inside_withheld =
            !self.is_named(directory) && !self.withheld_ancestors(directory).is_empty();
        let is_included =
            |it: &DirEntry| it.depth() > 1 || !it.file_name().as_bytes().starts_with(b".");
        let entries = WalkDir::new(as_std_path(directory))
            .min_depth(1)
            .into_iter();
        entries.filter_entry(is_included).any(|entry| match entry {
            Ok(entry) => {
                is_inside_withheld
                    || to_workspace_path(entry.path())
                        .is_ok_and(|it| self.is_withheld(&it, entry.file_type().is_dir(), None))
            }
            Err(error) => is_permission_error(&error),
        })
    }

    /// Whether an environment at `root` would be shipped with a hidden or git-ignored file of the user.
    fn has_ignored_software(&self, root: &WorkspacePath) -> bool {
        let mut selector = FileSelector::for_ignore_files(root);
        let directories = VENV_CHILDREN.map(|it| as_std_path(root).join(it));
        let entries = directories.into_iter().flat_map(|it| {
            WalkDir::new(it)
                .into_iter()
                .filter_entry(|it| !is_cache_name(it.file_name().as_bytes()))
        });
        let files = entries.flatten().filter(|it| it.file_type().is_file());
        files
            .flat_map(|it| to_workspace_path(it.path()))
            .filter(|it| !self.is_result(it) && !it.components().any(is_reserved_name))
            .any(|file| {
                let mut inside = file.ancestors().take_while(|it| it != root);
                inside.any(|it| selector.is_private_entry(&it, it != file))
            })
    }

    /// Whether a local directory outside the project has a file that is neither sent nor a result.
    fn has_file_private_by_location(&mut self, directory: &WorkspacePath) -> bool {
        if !self.is_private_by_location(directory) {
            return false;
        }
        WalkDir::new(as_std_path(directory))
            .into_iter()
            .any(|entry| match entry {
                Ok(entry) => {
                    entry.file_type().is_file()
                        && !is_reserved_name(entry.file_name().as_bytes())
                        && to_workspace_path(entry.path()).is_ok_and(|it| {
                            !self.is_result(&it) && self.is_private_by_location(&it)
                        })
                }
                Err(error) => is_permission_error(&error),
            })
    }

    /// Whether an earlier task has written all of a local file's content.
    fn is_result(&self, path: &WorkspacePath) -> bool {
        let effect = self.claims.get(path).map(|it| &it.effect);
        matches!(
            effect,
            Some(ClaimedEffect::Wrote(FileVersion::Hashed { .. }))
        )
    }

    /// Checks that the user cannot write a secret to `path`, and thereby to `target`, which is sent.
    pub(super) fn check_alias(
        &mut self,
        path: &WorkspacePath,
        target: &WorkspacePath,
    ) -> Result<(), Refusal> {
        // The target of a symbolic link can become a directory at any time.
        let is_regular_file =
            !matches!(self.changes.get(path), Some(FileChangeKind::Symlink { .. }));
        let is_target_private = match self.withheld_region(path, !is_regular_file) {
            // Any other pattern may be one that a task has written, and that an undo takes away.
            Some(region) => {
                target.starts_with(&region)
                    || (self.is_within_credential(target) && !self.is_sent(target))
            }
            None => self.is_never_sent(target),
        };
        let has_private_name =
            self.is_within_credential(path) || self.is_withheld(path, !is_regular_file, None);
        let is_private = has_private_name || self.is_private_path(path);
        // The next step of a pipeline names this one's outputs, wherever they are.
        let is_output = self.changes.contains_key(target) || self.is_new_destination(target);
        // Programs are shipped. The interpreter in a private environment is no place for a secret.
        let may_be_interpreter = path
            .parent()
            .is_some_and(|it| it.file_name() == Some(b"bin"))
            && !is_credential(path)
            && self.withheld_region(path, false).as_ref() != Some(path);
        let is_own_program = is_writable_program(target)
            && !self.is_within_credential(target)
            && !self.is_withheld(target, false, None)
            && !may_be_interpreter
            && (is_credential(path) || self.withheld_region(path, false).is_some());
        let is_out_of_reach =
            self.is_private_by_location(target) && !(has_private_name && is_output);
        let is_exposed = is_own_program || (is_private && !is_target_private && !is_out_of_reach);
        match is_exposed {
            true => Err(Refusal::AliasOfSentFile),
            false => Ok(()),
        }
    }

    /// Checks that a symbolic link takes the place of no directory in a pattern such as `conf/secret`.
    /// Files are judged by their real location, so the pattern would no longer match.
    pub(super) fn check_link_in_pattern(
        &mut self,
        path: &WorkspacePath,
        target: &WorkspacePath,
    ) -> Result<(), Refusal> {
        let is_in_pattern = self.selector().map(|it| it.is_directory_in_pattern(path));
        // Bytecode is excluded together with its module only in that directory.
        let evades_pattern = path.file_name() == Some(b"__pycache__")
            || !matches!(is_in_pattern, Some(Ok(false)))
            || self.leaves_ignore_file(path, target);
        let is_exposed = evades_pattern && !self.is_never_sent(target);
        match is_exposed {
            true => Err(Refusal::LinkInPattern),
            false => Ok(()),
        }
    }

    /// Checks that a change at `local` does not take away a link on which a pattern relies.
    pub(super) fn check_removed_link(
        &mut self,
        path: &WorkspacePath,
        local: &WorkspacePath,
    ) -> Result<(), Refusal> {
        let is_link = |it: &WorkspaceEntry| matches!(it.kind, EntryKind::Symlink(_));
        if self.is_redirected
            || !self.manifest.entry(self.task, path).is_some_and(is_link)
            || !as_std_path(local).is_dir()
            || path.parent().is_some_and(|it| self.is_removed(&it))
        {
            return Ok(());
        }
        match self.selector().map(|it| it.is_directory_in_pattern(path)) {
            Some(Ok(false)) => Ok(()),
            _ => Err(Refusal::LeavesPattern),
        }
    }

    /// Whether a link leads to a directory to which one of its own patterns does not apply,
    /// or for which an ignore file makes exceptions. One out of the project counts only if it replaces a directory.
    fn leaves_ignore_file(&mut self, path: &WorkspacePath, target: &WorkspacePath) -> bool {
        let is_file = match self.changes.get(target) {
            Some(change) => matches!(
                change,
                FileChangeKind::Write { .. }
                    | FileChangeKind::Append { .. }
                    | FileChangeKind::Link { .. }
            ),
            None => as_std_path(target).is_file(),
        };
        if is_file || !(self.is_in_project(target) || self.is_local_directory(path)) {
            return false;
        }
        let mut entered = target.ancestors().take_while(|it| !path.starts_with(it));
        self.selector()
            .is_none_or(|it| it.link_evades_exclusion(path, target))
            || entered.any(|directory| {
                let is_negated = self
                    .selector()
                    .map(|it| it.is_directory_in_negation(&directory));
                !matches!(is_negated, Some(Ok(false)))
            })
    }

    /// Whether what the user saves at or below a changed path would be sent, unlike before: an excluded
    /// directory has become a file, or a link out of the project something else.
    pub(super) fn replaces_private_entry(
        &mut self,
        change: &FileChange,
        local: &WorkspacePath,
    ) -> bool {
        let path = &change.path;
        let Some(entry) = self
            .manifest
            .entry(self.task, path)
            .filter(|_| local == path)
        else {
            return false;
        };
        match (&entry.kind, &change.kind) {
            (
                EntryKind::Directory(_),
                FileChangeKind::Write { .. } | FileChangeKind::Link { .. },
            ) => self.is_withheld(path, true, None) && !self.is_withheld(path, false, None),
            (EntryKind::Symlink(_), FileChangeKind::Metadata) => false,
            // A link in the place of its directory can give the path a new meaning.
            (EntryKind::Symlink(_), FileChangeKind::Remove) if !self.is_behind_new_link(path) => {
                false
            }
            (EntryKind::Symlink(old), FileChangeKind::Symlink { target }) if old == target => false,
            (EntryKind::Symlink(_), _) => {
                let target = as_std_path(path)
                    .canonicalize()
                    .and_then(|it| to_workspace_path(&it));
                target.is_ok_and(|it| {
                    (self.is_in_project(path) && !self.is_in_project(&it))
                        || self.is_never_sent(&it)
                        || self.has_pattern_below(&it, path)
                }) && self.withheld_region(path, true).is_none()
            }
            _ => false,
        }
    }

    fn is_behind_new_link(&self, path: &WorkspacePath) -> bool {
        let mut directories = path.ancestors().skip(1);
        directories.any(|it| matches!(self.changes.get(&it), Some(FileChangeKind::Symlink { .. })))
    }

    /// Whether a pattern may exclude a path below `directory`, but not the same one below `other`.
    fn has_pattern_below(&mut self, directory: &WorkspacePath, other: &WorkspacePath) -> bool {
        self.is_local_directory(directory)
            && self.selector().is_none_or(|it| {
                !matches!(it.is_directory_in_pattern(directory), Ok(false))
                    || it.link_evades_exclusion(directory, other)
            })
    }

    /// Checks that a credential or an excluded file which stays gets no name outside its withheld
    /// directory. Naming any other, even an excluded one, would send its next version.
    pub(super) fn check_link_to_withheld_file(
        &mut self,
        path: &WorkspacePath,
        source: &WorkspacePath,
    ) -> Result<(), Refusal> {
        // It may have been moved to another withheld name too.
        let keeps_other_name =
            !self.is_removed(source) || (self.is_sent(source) && !self.is_renamed(source));
        let is_exposed = !self.is_redirected
            && keeps_other_name
            && self
                .withheld_region(source, false)
                .is_some_and(|it| !path.starts_with(&it));
        match is_exposed {
            true => Err(Refusal::AliasOfSentFile),
            false => Ok(()),
        }
    }

    /// Checks that other local users get no access to a private file that is withheld from tasks, and no
    /// more access to the home directory, unless that is an item. A withheld file outside the project must not
    /// become a program either, since those are shipped.
    pub(super) fn check_new_mode(&mut self, change: &FileChange) -> Result<(), Refusal> {
        const EXECUTABLE: u32 = 0o111;

        let path = match &change.kind {
            FileChangeKind::Metadata => &change.path,
            FileChangeKind::Link { source } => source,
            _ => return Ok(()),
        };
        let Some(entry) = self.manifest.entry(self.task, path) else {
            return Ok(());
        };
        let (old_mode, new_mode) = (entry.mode, change.mode);
        let becomes_program =
            !entry.is_directory() && old_mode & EXECUTABLE == 0 && new_mode & EXECUTABLE != 0;
        if becomes_program
            && !self.is_in_project(path)
            && !self.is_sent(path)
            && !self.is_named(path)
            && self.withheld_region(path, false).is_some()
        {
            return Err(Refusal::ForgedProgram);
        }
        if new_mode & !old_mode & GROUP_AND_OTHERS == 0 || self.task.items.contains(path) {
            return Ok(());
        }
        let is_private = old_mode & GROUP_AND_OTHERS == 0
            && !self.is_sent(path)
            && self
                .withheld_region(path, entry.is_directory())
                .is_some_and(|it| !self.is_named(&it) && !self.is_named(path));
        match is_private || self.manifest.home.as_ref() == Some(path) {
            true => Err(Refusal::WidenedMode),
            false => Ok(()),
        }
    }

    /// Like [`Self::check_new_mode`], for another destination, whose modes the workspace does not have.
    pub(super) fn check_mode_at_destination(
        &mut self,
        accepted: &AcceptedChange<'_>,
    ) -> Result<(), Refusal> {
        let (change, path) = (accepted.change, &accepted.target);
        let may_widen = !self.is_in_place
            && change.kind == FileChangeKind::Metadata
            && change.mode & GROUP_AND_OTHERS != 0
            && accepted.baseline.is_none_or(|it| it.mode != change.mode);
        let is_widened = may_widen
            && self.local_status(path).is_some_and(|old| {
                old.mode & GROUP_AND_OTHERS == 0
                    && self.withheld_region(path, old.is_directory()).is_some()
            });
        match is_widened {
            true => Err(Refusal::WidenedMode),
            false => Ok(()),
        }
    }

    /// Checks that an ignore file gets no second name, through which a later command could empty it.
    pub(super) fn check_link_to_ignore_file(
        &self,
        path: &WorkspacePath,
        target: &WorkspacePath,
    ) -> Result<(), Refusal> {
        let has_rules = is_ignore_file(target) || self.context.is_behind_ignore_file(target);
        let is_intended = self.is_named(target) || self.is_granted(target);
        // A link to the `.gitignore` beside it has no other rules than those of its own directory.
        let is_same_rule_file = is_ignore_file(path)
            && (path.parent() == target.parent()
                || (self.is_removed(target) && self.new_name_counts.get(target) == Some(&1)));
        match has_rules && !(is_same_rule_file || is_intended || self.is_renamed(target)) {
            true => Err(Refusal::IgnoreFile),
            false => Ok(()),
        }
    }

    /// Checks the contents of a cache too, which the task did not have to list.
    pub(super) fn check_moved_cache(
        &mut self,
        source: &WorkspacePath,
        path: &WorkspacePath,
    ) -> Result<(), Refusal> {
        if self.is_redirected {
            return Ok(());
        }
        if self
            .context
            .reserved_paths
            .iter()
            .any(|it| it.starts_with(source))
        {
            return Err(Refusal::ReservedPath);
        }
        self.check_new_name(source, path)?;
        self.moved_caches.push(source.clone());
        let (old_root, new_root) = (as_std_path(source), as_std_path(path));
        let entries = WalkDir::new(old_root).follow_root_links(false).min_depth(1);
        for entry in entries {
            // What cannot be listed cannot be checked. The user may have removed the whole cache.
            let entry = match entry {
                Err(error)
                    if error
                        .io_error()
                        .is_some_and(|it| it.kind() == io::ErrorKind::NotFound) =>
                {
                    continue;
                }
                entry => entry.map_err(|_| Refusal::Unexaminable)?,
            };
            let metadata = entry.metadata().map_err(|_| Refusal::Unexaminable)?;
            let moved = new_root.join(entry.path().strip_prefix(old_root).unwrap_or(entry.path()));
            let [old, new] = [entry.path(), &moved]
                .map(|it| to_workspace_path(it).map_err(|_| Refusal::Unmappable));
            let (old, new) = (old?, new?);
            self.check_installation_marker(&new)?;
            if self.is_withheld(&old, entry.file_type().is_dir(), None) {
                self.check_new_name(&old, &new)?;
            }
            if metadata.is_symlink() || (metadata.is_file() && metadata.nlink() > 1) {
                self.check_moved_alias(&old, &new)?;
            }
            // The patterns around its new path may not apply to where it leads.
            if entry.path_is_symlink()
                && let Ok(target) = entry.path().canonicalize()
                && let Ok(target) = to_workspace_path(&target)
                && !target.starts_with(source)
                && !self.leaves_ignore_file(&old, &target)
            {
                self.check_link_in_pattern(&new, &target)?;
            }
            // Only a link that climbs out of the cache changes its meaning.
            if entry.path_is_symlink()
                && let Ok(target) = entry.path().read_link()
                && target.is_relative()
                && target
                    .components()
                    .filter(|it| *it == Component::ParentDir)
                    .count()
                    >= entry.depth()
            {
                self.check_symlink(&new, target.as_os_str().as_bytes())?;
            }
        }
        Ok(())
    }

    /// Checks that a link in a moved cache gets no name to which the user would write a secret.
    fn check_moved_alias(
        &mut self,
        old: &WorkspacePath,
        new: &WorkspacePath,
    ) -> Result<(), Refusal> {
        let mut is_private = |path| {
            let is_in_pattern = self.selector().map(|it| it.is_directory_in_pattern(path));
            !matches!(is_in_pattern, Some(Ok(false)))
                || self.withheld_region(path, true).is_some()
                || self.is_private_path(path)
        };
        match is_private(new) && !is_private(old) {
            true => Err(Refusal::AliasOfSentFile),
            false => Ok(()),
        }
    }

    /// Those of a path and the directories around it whose content is sent only if they are named.
    pub(super) fn withheld_ancestors(&mut self, path: &WorkspacePath) -> Vec<WorkspacePath> {
        let working_directory = &self.manifest.working_directory;
        let ancestors = path
            .ancestors()
            .take_while(|it| !working_directory.starts_with(it));
        let mut withheld: Vec<_> = ancestors.collect();
        withheld.retain(|it| {
            let is_directory = it != path || self.is_local_directory(it);
            !self.task.items.contains(it) && self.is_withheld(it, is_directory, None)
        });
        withheld
    }

    /// The innermost of a path and the directories around it that a run withholds unless it names it.
    pub(super) fn withheld_region(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
    ) -> Option<WorkspacePath> {
        // Someone else's job can have any working directory.
        let destination = self.destination.filter(|it| path.starts_with(it));
        let project = destination.unwrap_or(&self.manifest.working_directory);
        path.ancestors()
            .take_while(|it| !project.starts_with(it))
            .filter(|it| !it.file_name().is_some_and(is_version_control_name))
            .find(|it| self.is_withheld(it, is_directory || it != path, None))
    }

    pub(super) fn is_sent(&self, path: &WorkspacePath) -> bool {
        matches!(
            self.manifest.entry(self.task, path),
            Some(WorkspaceEntry {
                kind: EntryKind::File {
                    content: FileContent::Sent(_),
                    ..
                },
                ..
            })
        )
    }

    pub(super) fn is_in_project(&mut self, path: &WorkspacePath) -> bool {
        self.selector().is_some_and(|it| it.is_in_project(path))
    }

    /// Whether a file at `path` has not been sent, and would not be sent unasked. It need not exist yet.
    pub(super) fn is_private_path(&mut self, path: &WorkspacePath) -> bool {
        let is_private = self.is_private_by_location(path) || self.is_never_sent(path);
        is_private && !self.is_sent(path) && !self.is_redirected && !self.is_new_destination(path)
    }

    /// Whether there is a file or directory at `path` that no task has got, or would get unasked.
    pub(super) fn has_private_file(&mut self, path: &WorkspacePath) -> bool {
        self.local_status(path)
            .is_some_and(|it| it.kind != LocalFileKind::Symlink)
            && self.is_private_path(path)
    }

    /// Whether the command names a directory around `path`, or names the path or such a directory
    /// as a new one.
    fn is_new_destination(&mut self, path: &WorkspacePath) -> bool {
        let is_named_as_new = |it: &WorkspacePath| {
            self.is_granted(it) && self.manifest.entry(self.task, it).is_none()
        };
        let named = path
            .ancestors()
            .find(|it| self.is_named(it) || is_named_as_new(it));
        let Some(named) = named.filter(|_| {
            self.local_status(path)
                .is_none_or(|it| it.kind == LocalFileKind::Symlink)
        }) else {
            return false;
        };
        self.withheld_ancestors(path)
            .iter()
            .all(|it| named.starts_with(it))
    }

    /// Whether a path is withheld even from a task that needs it, unlike the files of a repository.
    fn is_never_sent(&mut self, path: &WorkspacePath) -> bool {
        self.withheld_ancestors(path)
            .iter()
            .any(|it| !it.file_name().is_some_and(is_version_control_name))
    }

    /// Outside the project, every file is private unless it is named.
    fn is_private_by_location(&mut self, path: &WorkspacePath) -> bool {
        !(self.is_in_project(path) || self.is_sent(path) || self.is_within_named(path))
    }

    /// Whether `source` gets to `path` because the directory around `withheld` is moved.
    fn moves_with_its_directory(
        &mut self,
        withheld: &WorkspacePath,
        source: &WorkspacePath,
        path: &WorkspacePath,
    ) -> bool {
        let moved = |directory: &WorkspacePath| counterpart(directory, source, path);
        let Some((parent, new_path)) = withheld.parent().zip(moved(withheld)) else {
            return false;
        };
        if !self.is_removed(&parent) || new_path.file_name() != withheld.file_name() {
            return false;
        }
        let is_repository = withheld.file_name().is_some_and(is_version_control_name);
        let is_cache = withheld
            .ancestors()
            .any(|it| it.file_name().is_some_and(is_cache_name));
        if !(is_repository || is_cache || self.is_within_named(&parent)) {
            return false;
        }
        let is_directory = withheld != source || self.is_local_directory(source);
        // After a conflict, the file or a directory around it would get another name.
        let directories = Vec::from_iter(new_path.ancestors().skip(1));
        let is_obstructed = self.local_status(&directories[0]).is_some()
            || directories.iter().any(|it| {
                let is_conflict_copy = String::from_utf8_lossy(it.file_name().unwrap_or_default())
                    .contains(CONFLICT_INFIX);
                is_conflict_copy || self.local_status(it).is_some_and(|it| !it.is_directory())
            });
        // Unlike a credential, an excluded file is sent when a string names it.
        if is_obstructed
            || (self.is_within_credential(withheld) && !self.is_within_credential(&new_path))
        {
            return false;
        }
        // Another ignore file may be one that a task has written, and can change again.
        let new_anchors = self.excluding_directories(&new_path, is_directory);
        let mut lost_anchors = self.excluding_directories(withheld, is_directory);
        lost_anchors.retain(|it| !new_anchors.contains(it));
        if lost_anchors.is_empty() {
            // A later run may name any of these directories, which turns off the patterns that match it.
            return directories
                .iter()
                .all(|named| self.is_withheld(&new_path, is_directory, Some(named)));
        }
        // A pattern with an absolute path, or one through a link, may not match there.
        let has_moved_rules = self.has_moved_rules;
        let still_matches = |new: &WorkspacePath| !has_moved_rules || new_anchors.contains(new);
        lost_anchors.iter().all(|old| {
            moved(old).is_some_and(|new| self.moves_ignore_file(old, &new) && still_matches(&new))
        })
    }

    /// Applies the ignore files that the result moves at their new paths too. Returns whether there are any.
    pub(super) fn assume_moved_rules(&mut self) -> bool {
        let ignore_files =
            Vec::from_iter(self.changes.keys().copied().filter(|it| is_ignore_file(it)));
        let moved = Vec::from_iter(ignore_files.into_iter().filter_map(|path| {
            let source = self
                .local_source_of(path)
                .filter(|it| as_std_path(it).is_file())?;
            path.parent()
                .zip(std::fs::read_to_string(as_std_path(&source)).ok())
        }));
        for (directory, text) in &moved {
            if let Some(selector) = self.selector() {
                selector.assume_patterns(directory, text);
            }
        }
        self.has_moved_rules = !moved.is_empty();
        self.has_moved_rules
    }

    /// Whether the ignore file of the directory `old` arrives in `new`.
    fn moves_ignore_file(&mut self, old: &WorkspacePath, new: &WorkspacePath) -> bool {
        // The patterns of `--exclude` are anchored there too, and stay.
        if *old == self.manifest.working_directory {
            return false;
        }
        // In an existing directory, it could become a conflict copy.
        if self.local_status(new).is_some() {
            return false;
        }
        let change_at = |name: &[u8]| self.changes.get(&new.join(name).ok()?).copied();
        let is_moved = |name: &[u8]| {
            old.join(name)
                .is_ok_and(|source| change_at(name) == Some(&FileChangeKind::Link { source }))
        };
        let name = IGNORE_FILE_NAME.as_bytes();
        let old_target = as_std_path(old).join(IGNORE_FILE_NAME).read_link();
        match (change_at(name), old_target) {
            (Some(FileChangeKind::Symlink { target }), Ok(old_target)) => {
                old_target.as_os_str().as_bytes() == &target[..] && is_moved(target)
            }
            _ => is_moved(name),
        }
    }

    pub(super) fn is_withheld(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
        named: Option<&WorkspacePath>,
    ) -> bool {
        let selected = self
            .selector()
            .map(|it| it.withholds_entry(path, is_directory, named));
        // An ignore file that has become invalid may be meant to match.
        path.file_name().is_some_and(is_version_control_name) || !matches!(selected, Some(Ok(None)))
    }

    fn excluding_directories(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
    ) -> Vec<WorkspacePath> {
        let directories = self
            .selector()
            .map(|it| it.excluding_directories(path, is_directory));
        directories.and_then(Result::ok).unwrap_or_default()
    }

    /// Whether `path` is in any environment, now or after the result, in which `source` had no
    /// equivalent place.
    fn enters_environment(&self, source: &WorkspacePath, path: &WorkspacePath) -> bool {
        // Installations in the home directory's hidden directories have no marker.
        let hidden_ancestor_in_home = |path: &WorkspacePath| {
            let mut ancestors = path.ancestors();
            ancestors.find(|it| {
                it.parent() == self.manifest.home
                    && it.file_name().is_some_and(|it| it.starts_with(b"."))
            })
        };
        if hidden_ancestor_in_home(path).is_some_and(|it| !source.starts_with(&it)) {
            return true;
        }
        let mut entered = path.ancestors().take_while(|it| !source.starts_with(it));
        if entered.any(|it| is_installation(&it)) {
            return true;
        }
        path.ancestors().skip(1).any(|directory| {
            let depth = directory.components().count();
            let stays_in_section = source
                .components()
                .take(depth + 1)
                .eq(path.components().take(depth + 1));
            let former = match stays_in_section {
                true => Some(directory.clone()),
                false => counterpart(&directory, path, source),
            };
            ENVIRONMENT_MARKERS.iter().any(|name| {
                // A link that leads nowhere can be completed at any time.
                let is_marked = directory.join(name.as_bytes()).is_ok_and(|it| {
                    self.changes.contains_key(&it) || as_std_path(&it).symlink_metadata().is_ok()
                });
                is_marked
                    && !former
                        .as_ref()
                        .is_some_and(|it| as_std_path(it).join(name).exists())
            })
        })
    }

    /// Whether a file is removed, and then has at most one name.
    pub(super) fn is_renamed(&self, path: &WorkspacePath) -> bool {
        self.is_removed(path)
            && self.new_name_counts.get(path).is_none_or(|it| *it == 1)
            && !as_std_path(path).metadata().is_ok_and(|it| it.nlink() > 1)
    }

    fn is_within_credential(&mut self, path: &WorkspacePath) -> bool {
        self.selector()
            .is_none_or(|it| it.is_within_credential(path))
    }

    fn is_local_directory(&mut self, path: &WorkspacePath) -> bool {
        self.local_status(path).is_some_and(|it| it.is_directory())
    }

    pub(super) fn selector(&mut self) -> Option<&mut FileSelector> {
        let manifest = self.manifest;
        if self.selector.is_none() {
            self.selector = FileSelector::new(
                &manifest.working_directory,
                manifest.home.as_ref(),
                self.excludes,
            )
            .ok();
        }
        self.selector.as_mut()
    }
}

/// A task may hide a directory's entries for as long as they are examined.
fn is_permission_error(error: &walkdir::Error) -> bool {
    error
        .io_error()
        .is_some_and(|it| it.kind() == io::ErrorKind::PermissionDenied)
}

/// What `directory` has become if `source` in it has moved to `path`, provided that the names below
/// it are the same.
fn counterpart(
    directory: &WorkspacePath,
    source: &WorkspacePath,
    path: &WorkspacePath,
) -> Option<WorkspacePath> {
    for (old, new) in source.ancestors().zip(path.ancestors()) {
        if old == *directory {
            return Some(new);
        }
        if old.file_name() != new.file_name() {
            return None;
        }
    }
    None
}

fn is_writable_program(path: &WorkspacePath) -> bool {
    let access = rustix::fs::Access::WRITE_OK | rustix::fs::Access::EXEC_OK;
    as_std_path(path).is_file() && rustix::fs::access(as_std_path(path), access).is_ok()
}
