//! Keeps a task from giving a withheld file a name under which a later run would send it.
//!
//! A later run may name any file with a wildcard, so no other name is safe merely because it is
//! withheld too.
//!
//! Invariant: a withheld file or directory changes its path only together with the directory that
//! contains it, and only if it is still withheld afterwards.

use swarm_protocol::workspace::{
    EntryKind, FileChangeKind, FileContent, WorkspaceEntry, WorkspacePath,
};
use swarm_workspace::selector::{FileSelector, IGNORE_FILE_NAME, is_version_control_name};

use super::ResultPolicy;
use crate::files::apply::problem::Refusal;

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
        let is_named = source.ancestors().any(|it| self.task.items.contains(&it));
        let enters_project = !is_named && !self.is_in_project(source) && self.is_in_project(path);
        let withheld = self.withheld_ancestors(source);
        let mut stays_withheld = |it: &WorkspacePath| {
            (it != source && path.starts_with(it))
                || self.moves_with_its_directory(it, source, path)
        };
        match !enters_project && withheld.iter().all(&mut stays_withheld) {
            true => Ok(()),
            false => Err(Refusal::ExposesWithheldFile),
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
            !self.task.items.contains(it) && self.is_withheld(it, is_directory)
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

    pub(super) fn is_in_project(&self, path: &WorkspacePath) -> bool {
        let is_hidden_in_home = |it: WorkspacePath| {
            !self.manifest.working_directory.starts_with(&it)
                && it.parent() == self.manifest.home
                && it.file_name().is_some_and(|name| name.starts_with(b"."))
        };
        path.starts_with(&self.manifest.working_directory)
            && !path.ancestors().any(is_hidden_in_home)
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
        if self.is_withheld(&new_path, is_directory) {
            return true;
        }
        // The ignore file that matches it arrives together with the other files.
        let anchor = self
            .selector()
            .and_then(|it| it.excluding_directory(withheld, is_directory).ok()?);
        let ignore_file =
            |directory: WorkspacePath| directory.join(IGNORE_FILE_NAME.as_bytes()).ok();
        let old = anchor.clone().and_then(ignore_file);
        let new = anchor.as_ref().and_then(moved).and_then(ignore_file);
        old.zip(new).is_some_and(|(source, new)| {
            self.changes.get(&new) == Some(&&FileChangeKind::Link { source })
        })
    }

    fn is_withheld(&mut self, path: &WorkspacePath, is_directory: bool) -> bool {
        let selected = self
            .selector()
            .map(|it| it.withholds_entry(path, is_directory, None));
        // An ignore file that has become invalid may be meant to match.
        path.file_name().is_some_and(is_version_control_name) || !matches!(selected, Some(Ok(None)))
    }

    fn is_local_directory(&mut self, path: &WorkspacePath) -> bool {
        self.tree
            .status(path)
            .is_ok_and(|it| it.is_some_and(|it| it.is_directory()))
    }

    fn selector(&mut self) -> Option<&mut FileSelector> {
        let manifest = self.manifest;
        if self.selector.is_none() {
            self.selector = FileSelector::new(
                &manifest.working_directory,
                manifest.home.as_ref(),
                &manifest.excludes,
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
