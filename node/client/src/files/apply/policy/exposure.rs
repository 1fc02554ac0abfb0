//! Keeps a task from giving a withheld file a name under which a later run would send it.
//!
//! A later run may name any file with a wildcard, so no other name is safe merely because it is
//! withheld too.
//!
//! Invariant: a withheld file or directory changes its path only together with the directory that
//! contains it, and only if it is still withheld afterwards.

use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Component;

use swarm_protocol::workspace::{
    EntryKind, FileChangeKind, FileContent, WorkspaceEntry, WorkspacePath,
};
use swarm_workspace::selector::{FileSelector, IGNORE_FILE_NAME, is_version_control_name};
use walkdir::WalkDir;

use super::ResultPolicy;
use crate::files::apply::layout::CONFLICT_INFIX;
use crate::files::apply::problem::Refusal;
use crate::files::tree::{as_std_path, to_workspace_path};

impl ResultPolicy<'_> {
    /// Checks that the file or cache at `source` may also be, or move to, `path`.
    pub(super) fn check_new_name(
        &mut self,
        source: &WorkspacePath,
        path: &WorkspacePath,
    ) -> Result<(), Refusal> {
        if !self.is_in_place || self.is_sent(source) {
            return Ok(());
        }
        // Outside the project, every file is private unless it is named.
        let is_private =
            !self.is_in_project(source) && !source.ancestors().any(|it| self.is_named(&it));
        let withheld = self.withheld_ancestors(source);
        let mut stays_withheld = |it: &WorkspacePath| {
            let is_renamed_as_named = it != source
                && self.is_named(it)
                && self.is_removed(it)
                && counterpart(it, source, path).is_some();
            !self.is_redirected
                && (is_renamed_as_named || self.moves_with_its_directory(it, source, path))
        };
        match !is_private && withheld.iter().all(&mut stays_withheld) {
            true => Ok(()),
            false => Err(Refusal::ExposesWithheldFile),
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
                entry => entry.map_err(|_| Refusal::ExposesWithheldFile)?,
            };
            let moved = new_root.join(entry.path().strip_prefix(old_root).unwrap_or(entry.path()));
            let [old, new] = [entry.path(), &moved]
                .map(|it| to_workspace_path(it).map_err(|_| Refusal::Unmappable));
            let (old, new) = (old?, new?);
            if self.is_withheld(&old, entry.file_type().is_dir(), None) {
                self.check_new_name(&old, &new)?;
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
        let is_directory = withheld != source || self.is_local_directory(source);
        // After a conflict, the file or a directory around it would get another name.
        let directories = Vec::from_iter(new_path.ancestors().skip(1));
        let is_obstructed = self.local_status(&directories[0]).is_some()
            || directories.iter().any(|it| {
                let is_conflict_copy = String::from_utf8_lossy(it.file_name().unwrap_or_default())
                    .contains(CONFLICT_INFIX);
                is_conflict_copy || self.local_status(it).is_some_and(|it| !it.is_directory())
            });
        if is_obstructed {
            return false;
        }
        // A later run may name any of these directories, which turns off the patterns that match it.
        let anchor = self.excluding_directory(withheld, is_directory);
        // Another ignore file may be one that a task has written, and can change again.
        if anchor == self.excluding_directory(&new_path, is_directory)
            && directories
                .iter()
                .all(|named| self.is_withheld(&new_path, is_directory, Some(named)))
        {
            return true;
        }
        // The ignore file that matches it arrives together with the other files.
        let Some((old, new)) = anchor.clone().zip(anchor.as_ref().and_then(moved)) else {
            return false;
        };
        let change_at = |name: &[u8]| self.changes.get(&new.join(name).ok()?).copied();
        let is_moved = |name: &[u8]| {
            old.join(name)
                .is_ok_and(|source| change_at(name) == Some(&FileChangeKind::Link { source }))
        };
        let name = IGNORE_FILE_NAME.as_bytes();
        let old_target = as_std_path(&old).join(IGNORE_FILE_NAME).read_link();
        match (change_at(name), old_target) {
            (Some(FileChangeKind::Symlink { target }), Ok(old_target)) => {
                old_target.as_os_str().as_bytes() == &target[..] && is_moved(target)
            }
            _ => is_moved(name),
        }
    }

    fn is_withheld(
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

    fn excluding_directory(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
    ) -> Option<WorkspacePath> {
        self.selector()?
            .excluding_directory(path, is_directory)
            .ok()?
    }

    fn is_local_directory(&mut self, path: &WorkspacePath) -> bool {
        self.local_status(path).is_some_and(|it| it.is_directory())
    }

    fn selector(&mut self) -> Option<&mut FileSelector> {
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
