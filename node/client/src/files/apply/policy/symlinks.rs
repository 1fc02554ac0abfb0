//! Checks where a task's symbolic links lead, since a later run that names one sends its target.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use swarm_protocol::workspace::{EntryKind, FileChangeKind, WorkspacePath};
use swarm_workspace::selector::{
    ApprovedLink, SYMLINKS_MAX, is_installed_program, is_public_system_path,
};

use super::ResultPolicy;
use crate::files::apply::problem::Refusal;
use crate::files::apply::version::{ClaimedEffect, FileVersion};
use crate::files::tree::{LocalFileKind, as_std_path, to_workspace_path};

#[derive(Clone, Copy, PartialEq, Eq)]
enum TreeState {
    BeforeResult,
    AfterResult,
}

impl ResultPolicy<'_> {
    pub(super) fn check_symlink(
        &mut self,
        path: &WorkspacePath,
        target: &[u8],
    ) -> Result<(), Refusal> {
        // Wherever it leads now, a later task could redirect it to a file that is sent.
        if !self.is_redirected && self.has_private_file(path) && !self.is_named(path) {
            return Err(Refusal::AliasOfSentFile);
        }
        let destination = self.resolve(path, target, TreeState::AfterResult);
        // An approval holds for all links with this text, so touching one of the user's gains none.
        let submitted = self.manifest.entry(self.task, path).map(|it| &it.kind);
        let is_unchanged = !self.is_redirected
            && matches!(submitted, Some(EntryKind::Symlink(it)) if **it == *target);
        if !is_unchanged {
            self.approved_links.push(ApprovedLink {
                text: target.to_vec(),
                destination: destination.clone(),
            });
        }
        if self.is_users_own_link(path, target, destination.as_ref()) {
            // An earlier task may have created it at another path.
            let is_there = self.tree.read_link(path).is_ok_and(|it| it == target);
            let moved_to = destination.filter(|it| !is_there && self.is_in_project(it));
            return moved_to.map_or(Ok(()), |it| {
                let next = first_hop(path, target).ok_or(Refusal::AmbiguousLink)?;
                self.check_link_in_pattern(path, &next)?;
                self.check_link_in_pattern(path, &it)?;
                // It may complete a link that another task has left dangling.
                self.check_linked_directory(&it)
            });
        }
        // A later task could replace a directory by a link, which changes the meaning of `..` after it.
        let mut after_first_name = components(target).skip_while(|it| *it == b"..");
        if after_first_name.any(|it| it == b"..") && !self.leaves_only_working_directory(target) {
            return Err(Refusal::AmbiguousLink);
        }
        let destination = destination.ok_or(Refusal::AmbiguousLink)?;
        if path.starts_with(&destination) && !self.is_named(&destination) {
            return Err(Refusal::AmbiguousLink);
        }
        self.check_alias(path, &destination)?;
        // A later task could replace the next link on the way by a file or a directory.
        let next = first_hop(path, target).ok_or(Refusal::AmbiguousLink)?;
        self.check_alias(path, &next)?;
        self.check_link_in_pattern(path, &next)?;
        self.check_link_in_pattern(path, &destination)?;
        self.check_link_to_ignore_file(path, &destination)?;
        self.check_link_into_software(path, &destination)?;
        // The task's other changes may conflict or go elsewhere, and leave the user's file behind the link.
        if let Some(existing) = self.existing_destination(path, target) {
            self.check_destination(&existing)?;
            self.approved_links.push(ApprovedLink {
                text: target.to_vec(),
                destination: Some(existing),
            });
        }
        let is_new = matches!(
            self.changes.get(&destination),
            Some(FileChangeKind::Write { .. } | FileChangeKind::CreateDirectory)
        ) && !(self.is_in_place && self.local_status(&destination).is_some());
        // The user or an undo may put a private file there later. But a directory such as
        // `node_modules` has links among its own files.
        let is_harmless = is_new
            && (!self.is_private_path(&destination)
                || self
                    .withheld_ancestors(&destination)
                    .iter()
                    .any(|it| path.starts_with(it)));
        match is_harmless || (!self.is_in_place && self.is_in_project(&destination)) {
            true => Ok(()),
            false => self.check_destination(&destination),
        }
    }

    /// Checks that a link may lead to a path of the user.
    pub(super) fn check_destination(&mut self, destination: &WorkspacePath) -> Result<(), Refusal> {
        if self.is_sent(destination) || self.is_named(destination) {
            return Ok(());
        }
        if self.is_in_project(destination) {
            return match self.withheld_ancestors(destination).is_empty() {
                true => self.check_linked_directory(destination),
                false => Err(Refusal::ExposesWithheldFile),
            };
        }
        is_software(destination)
            .then_some(())
            .ok_or(Refusal::LinkLeavesProject)
    }

    /// The local file whose content a path will lead to after the result, unless the task has written that.
    pub(super) fn local_source_of(&mut self, path: &WorkspacePath) -> Option<WorkspacePath> {
        let file = self.resolve(path, path.file_name()?, TreeState::AfterResult)?;
        match self.changes.get(&file) {
            Some(FileChangeKind::Link { source }) => Some(source.clone()),
            Some(_) => None,
            None => Some(file),
        }
    }

    /// The local file that a link would lead to without any other change.
    fn existing_destination(
        &mut self,
        path: &WorkspacePath,
        target: &[u8],
    ) -> Option<WorkspacePath> {
        let destination = match self.is_in_place {
            true => self.resolve(path, target, TreeState::BeforeResult)?,
            // `check_redirected_symlink` has the relative targets.
            false if !target.starts_with(b"/") => return None,
            false => {
                let real = Path::new(OsStr::from_bytes(target)).canonicalize().ok()?;
                to_workspace_path(&real).ok()?
            }
        };
        self.local_status(&destination).map(|_| destination)
    }

    /// In another directory, other patterns apply, and a relative link must not lead to a file that is there by chance.
    pub(super) fn check_redirected_symlink(
        &mut self,
        path: &WorkspacePath,
        local: &WorkspacePath,
        target: &[u8],
    ) -> Result<(), Refusal> {
        if !self.is_redirected {
            return Ok(());
        }
        // The link's own directory may not exist yet.
        let actual = first_hop(local, target).ok_or(Refusal::AmbiguousLink)?;
        // What the user saves under a withheld name must not appear under another one.
        if !is_software(&actual)
            && self.withheld_region(local, true) != self.withheld_region(&actual, true)
        {
            return Err(Refusal::AliasOfSentFile);
        }
        self.check_link_in_pattern(local, &actual)?;
        if target.starts_with(b"/")
            || !as_std_path(&actual).exists()
            || self.tree.read_link(local).is_ok_and(|it| it == target)
        {
            return Ok(());
        }
        let meant = self.resolve(path, target, TreeState::AfterResult);
        let sent = meant
            .filter(|it| self.is_sent(it))
            .and_then(|it| self.manifest.entry(self.task, &it));
        let is_copy_of_sent_file =
            sent.zip(self.local_status(&actual))
                .is_some_and(|(entry, status)| {
                    matches!(
                        FileVersion::of(entry).matches(self.tree, &actual, &status),
                        Ok(true)
                    )
                });
        let is_delivered = self
            .claims
            .get(&actual)
            .is_some_and(|it| matches!(it.effect, ClaimedEffect::Wrote(_)));
        (is_delivered || is_copy_of_sent_file)
            .then_some(())
            .ok_or(Refusal::LinkLeavesProject)
    }

    /// Whether a target is like `$PWD/../data`.
    fn leaves_only_working_directory(&self, target: &[u8]) -> bool {
        let rest = target.strip_prefix(self.manifest.working_directory.as_bytes());
        rest.filter(|it| it.starts_with(b"/")).is_some_and(|rest| {
            components(rest)
                .skip_while(|it| *it == b"..")
                .all(|it| it != b"..")
        })
    }

    /// Whether the task has only touched, moved or copied a link of the user, which leads where it did.
    fn is_users_own_link(
        &mut self,
        path: &WorkspacePath,
        target: &[u8],
        destination: Option<&WorkspacePath>,
    ) -> bool {
        let entries = self.task.entries.iter().chain(&self.manifest.entries);
        let mut originals = entries.filter(|(original, entry)| {
            matches!(&entry.kind, EntryKind::Symlink(it) if **it == *target)
                && original.file_name() == path.file_name()
        });
        originals.any(|(original, _)| {
            // At a new path, it can complete a link that led nowhere when that was checked.
            let has_private_target = destination
                .is_some_and(|it| !(self.is_in_project(it) || self.is_sent(it) || is_software(it)));
            let is_in_reach = (self.is_in_project(original) && !has_private_target)
                || self.is_within_named(original);
            let is_visible = (original == path && !self.is_redirected)
                || (is_in_reach
                    && self
                        .withheld_ancestors(original)
                        .iter()
                        .all(|it| self.is_removed(it)));
            // A task's link may have been private only by the task's own patterns.
            let is_vouched_for = original == path
                || self
                    .selector()
                    .is_some_and(|it| !it.is_delivered_link(original));
            let gets_private_name = (self.is_withheld(path, true, None)
                && !(is_vouched_for && self.is_withheld(original, true, None)))
                || (self.is_private_path(path)
                    && !(is_vouched_for && self.is_private_path(original)));
            is_visible
                && !gets_private_name
                && self
                    .resolve(original, target, TreeState::BeforeResult)
                    .as_ref()
                    == destination
        })
    }

    /// Where a link at `path` leads. `None` for a loop, for too long a path, and for a route through
    /// a directory that cannot be searched, or through `/proc`, which leads elsewhere for each process.
    fn resolve(
        &mut self,
        path: &WorkspacePath,
        target: &[u8],
        state: TreeState,
    ) -> Option<WorkspacePath> {
        let mut position = path.parent()?;
        let mut pending = Vec::new();
        let mut next_target = Some(target.to_vec());
        for _ in 0..=SYMLINKS_MAX {
            let Some(target) = next_target.take() else {
                return Some(position);
            };
            if target.starts_with(b"/") {
                position = WorkspacePath::root();
            }
            pending.extend(components(&target).rev().map(<[u8]>::to_vec));
            while next_target.is_none()
                && let Some(name) = pending.pop()
            {
                if name == b".." {
                    position = position.parent().unwrap_or_else(WorkspacePath::root);
                    continue;
                }
                let child = position.join(&name).ok()?;
                let is_sealed = self.is_in_place
                    && self
                        .tree
                        .status(&child)
                        .is_err_and(|it| it.kind() == io::ErrorKind::PermissionDenied);
                if is_sealed || child.as_bytes() == b"/proc" {
                    return None;
                }
                next_target = self.link_target(&child, state);
                if next_target.is_none() {
                    position = child;
                }
            }
        }
        None
    }

    /// Where an entry of a cache that the result moves is now.
    fn path_before_cache_move(&self, path: &WorkspacePath) -> Option<WorkspacePath> {
        path.ancestors().find_map(|directory| {
            let FileChangeKind::MovedCache { source } = self.changes.get(&directory)? else {
                return None;
            };
            let inner = &path.as_bytes()[directory.as_bytes().len()..];
            WorkspacePath::new([source.as_bytes(), inner].concat()).ok()
        })
    }

    fn link_target(&mut self, path: &WorkspacePath, state: TreeState) -> Option<Vec<u8>> {
        if state == TreeState::AfterResult
            && !self.changes.contains_key(path)
            && let Some(former) = self.path_before_cache_move(path)
        {
            return self.link_target(&former, TreeState::BeforeResult);
        }
        match self
            .changes
            .get(path)
            .filter(|_| state == TreeState::AfterResult)
        {
            Some(FileChangeKind::Symlink { target }) => Some(target.to_vec()),
            // A removal may be skipped, and then the user's link stays.
            None | Some(FileChangeKind::Remove | FileChangeKind::Metadata) if self.is_in_place => {
                self.tree
                    .status(path)
                    .ok()?
                    .filter(|it| it.kind == LocalFileKind::Symlink)?;
                self.tree.read_link(path).ok()
            }
            _ => None,
        }
    }
}

/// Where a link at `path` would lead if no other link were on the way.
fn first_hop(path: &WorkspacePath, target: &[u8]) -> Option<WorkspacePath> {
    let start = match target.starts_with(b"/") {
        true => WorkspacePath::root(),
        false => path.parent()?,
    };
    components(target).try_fold(start, |position, name| match name {
        b".." => Some(position.parent().unwrap_or(position)),
        name => position.join(name).ok(),
    })
}

fn components(target: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    let names = target.split(|byte| *byte == b'/');
    names.filter(|it| !matches!(*it, b"" | b"."))
}

/// Whether a path is `/dev/null`, belongs to the system's software, or is an installed program such as
/// the interpreter of a new virtual environment.
fn is_software(path: &WorkspacePath) -> bool {
    is_public_system_path(path) || is_installed_program(path)
}
