//! Moves renamed files back, by way of temporary hard links in the trash.
//!
//! Invariant: such a file usually has no copy in the trash, so it ends up under exactly one of its names.

use std::collections::HashSet;
use std::io;

use rustix::fs::{Access, OFlags};
use swarm_protocol::Hash;
use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::{
    CONFLICT_INFIX, IGNORE_FILE_NAME, ORIGINAL_SUFFIX, RECOVERY_PATTERNS, is_ignore_file,
    is_reserved_name,
};

use super::index::{FileIdentity, UndoLogIndex};
use super::{PendingChange, RunReverter, SkipReason, StepResult, has_hash, has_same_stamp};
use crate::files::apply::is_open_for_writing;
use crate::files::trash::log::{
    LogEntry, Original, OriginalFate, RecordState, RecordedChange, TaskResultId, UndoRecord,
};
use crate::files::trash::{KeepError, TrashPurpose};
use crate::files::tree::{FileStatus, LocalFileKind, as_std_path, contains_at};
use crate::files::undo::UndoAction;

/// Starts the name of a copy until it is complete.
const COPY_PREFIX: &str = ".swarm-tmp-copy-";

impl<'a> RunReverter<'a> {
    pub(super) fn link_moved_file<'b>(
        &mut self,
        change: &PendingChange<'_>,
        old: &Original,
        candidates: impl Iterator<Item = &'b WorkspacePath>,
    ) -> io::Result<()> {
        let is_file = |status: FileStatus| status.inode == old.status.inode;
        let mut holders = Vec::from_iter(candidates);
        holders.retain(|path| self.status(path).is_ok_and(|it| it.is_some_and(is_file)));
        let key = (
            change.task,
            change.path.clone(),
            self.index.identity(change.path, &old.status),
        );
        if self.is_dry_run() {
            self.moved_files
                .extend(holders.first().map(|&holder| (key, holder.clone())));
            return Ok(());
        }
        let allotted = self.trash.allot(
            change.task,
            change.path,
            &old.status,
            TrashPurpose::MovedOriginal,
        );
        let link = allotted.map_err(KeepError::into_io)?;
        self.new_names
            .insert(link.clone(), holders.iter().copied().cloned().collect());
        if self.status(&link)?.is_none() {
            let Some(holder) = holders.last() else {
                return Ok(());
            };
            self.tree.hard_link(holder, &link)?;
        }
        self.moved_files.insert(key, link);
        Ok(())
    }

    /// If `change` has moved a repository that cannot go back, keeps its work tree with it.
    pub(super) fn keep_changed_work_tree(
        &mut self,
        change: &PendingChange<'_>,
        new_path: &WorkspacePath,
    ) {
        let work_tree_of = |path: &WorkspacePath| {
            WorkspacePath::new(path.as_bytes().strip_suffix(b"/.git/HEAD")?).ok()
        };
        if let Some((old, new)) = work_tree_of(change.path).zip(work_tree_of(new_path))
            && self
                .dependents
                .check_removal(new_path, change, &self.index)
                .is_err()
        {
            let [former, current] = [&old, &new].map(|it| it.display_from(&self.base));
            self.report.skipped.push(format!("did not move `{current}` back to `{former}`, because of later changes to the repository"));
            self.skipped_directories.extend([old, new]);
        }
    }

    /// Returns the temporary link to a moved file, if that can go back.
    pub(super) fn find_moved_file(
        &mut self,
        change: &PendingChange<'_>,
        old: &Original,
    ) -> StepResult<WorkspacePath> {
        let identity = self.index.identity(change.path, &old.status);
        let link = self
            .moved_files
            .get(&(change.task, change.path.clone(), identity));
        let link = link.cloned().ok_or(SkipReason::MovedAndChanged)?;
        self.check_new_names_are_removable(change, old)?;
        if self.would_alias_withheld_path(change.path, old, &link)?
            || self.has_other_content(old, &link)
        {
            return Err(SkipReason::MovedAndChanged);
        }
        // In a dry run, this is the file's new name, which may have been handled already.
        match self.status(&link)? {
            Some(status)
                if status.inode == old.status.inode
                    && !(has_same_stamp(&status, &old.status)
                        && status.mode == old.status.mode) =>
            {
                Err(SkipReason::MovedAndChanged)
            }
            _ => Ok(link),
        }
    }

    /// The copy that stands in for a moved file which the user has changed or removed.
    pub(super) fn copy_of_moved_file(&mut self, old: &Original) -> Option<WorkspacePath> {
        let (copy, logged) = old.copy.as_ref()?;
        let current = self.status(copy).ok()??;
        has_same_stamp(&current, logged).then(|| copy.clone())
    }

    /// Whether its hash or a copy shows that the moved file at `link` was edited, even if it has kept its size and time.
    fn has_other_content(&mut self, old: &Original, link: &WorkspacePath) -> bool {
        if let Some(hash) = old.content.filter(|_| !self.is_simulated(link)) {
            let file = self.tree.open(link, OFlags::RDONLY);
            return matches!(file.and_then(|it| has_hash(it, &hash)), Ok(false));
        }
        let Some(copy) = self.copy_of_moved_file(old) else {
            return false;
        };
        match [link, &copy].map(|it| self.tree.open(it, OFlags::RDONLY)) {
            [Ok(moved), Ok(copy)] => {
                matches!(contains_at(&moved, 0, &copy, old.status.len), Ok(false))
            }
            _ => false,
        }
    }

    /// Removes the temporary link to a moved file that is at its former path already. Once the change
    /// is marked as undone, a repeated undo no longer knows that link.
    pub(super) fn remove_unneeded_link(
        &mut self,
        change: &PendingChange<'_>,
        old: &Original,
    ) -> io::Result<()> {
        let identity = self.index.identity(change.path, &old.status);
        let key = (change.task, change.path.clone(), identity);
        // A dry run has no links, and remembers the file's new name instead.
        if !self.is_dry_run()
            // If only its copy is there, the link may be all that is left of an edit.
            && self.status(change.path)?.is_some_and(|it| it.inode == old.status.inode)
            && let Some(link) = self.moved_files.remove(&key)
            && self.status(&link)?.is_some()
        {
            self.tree.remove_file(&link)?;
        }
        Ok(())
    }

    /// Renames `source`, which is in the trash, to `path`. A moved file is taken from its new name instead,
    /// so that an interruption never leaves it with both.
    pub(super) fn rename_back(
        &mut self,
        source: &WorkspacePath,
        path: &WorkspacePath,
        original: &FileStatus,
    ) -> io::Result<()> {
        for name in self.new_names.remove(source).unwrap_or_default() {
            let is_there = self
                .status(&name)?
                .is_some_and(|it| it.inode == original.inode);
            // An ignore file must stay until the files that it excludes have left.
            if !is_there
                || !self.directories_with_rules_in(&name).is_empty()
                || name.file_name().is_some_and(is_reserved_name)
            {
                continue;
            }
            self.tree.rename_examined(&name, original, path)?;
            self.note(&name, UndoAction::MovedBack);
            return self.tree.remove_file(source);
        }
        self.rename_or_copy(source, path)
    }

    /// Even within one mount, no rename crosses between encryption keys or project quotas.
    pub(super) fn rename_or_copy(
        &mut self,
        source: &WorkspacePath,
        path: &WorkspacePath,
    ) -> io::Result<()> {
        let error = match self.tree.rename(source, path) {
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => error,
            renamed => return renamed,
        };
        let status = self.tree.status(source)?;
        let status = status
            .filter(|it| it.kind == LocalFileKind::Regular)
            .ok_or(error)?;
        let directory = path.parent().unwrap_or_else(WorkspacePath::root);
        // A repeated undo replaces what an interrupted one has left.
        let name = format!("{COPY_PREFIX}{}", Hash::of(path.as_bytes()).to_hex());
        let copy = directory.join(name.as_bytes()).map_err(io::Error::other)?;
        let mut file = self.tree.open(source, OFlags::RDONLY)?;
        self.tree.copy_to(&mut file, &copy, &status)?;
        if let Err(error) = self.tree.rename(&copy, path) {
            self.tree.remove_file(&copy)?;
            return Err(error);
        }
        // The source may be the only durable version.
        rustix::fs::fsync(self.tree.open(&directory, OFlags::DIRECTORY)?)?;
        self.tree.check_unchanged(source, &status)?;
        self.tree.remove_file(source)
    }

    /// A moved file must not go back if it also keeps its new name: writing to one would destroy both.
    fn check_new_names_are_removable(
        &mut self,
        change: &PendingChange<'_>,
        old: &Original,
    ) -> StepResult {
        for name in self.current_names(self.index.identity(change.path, &old.status)) {
            if self.blocked_paths.contains(name) {
                return Err(SkipReason::MovedAndChanged);
            }
            self.dependents.check_removal(name, change, &self.index)?;
            let was_public = matches!(
                self.index.latest_arrivals.get(name),
                Some(RecordedChange::Placed {
                    is_excluded: false,
                    ..
                })
            );
            // What a program writes from now on is meant for the new name.
            if (was_public || is_open_for_writing(&mut self.tree, name))
                && !is_ignore_file(name)
                && !old.was_excluded
                && self.tree_loses_exclusion(name, change.path)?
            {
                return Err(SkipReason::NoLongerExcluded);
            }
            let is_private = |path| {
                self.selector.is_within_credential(path) || !self.selector.is_in_project(path)
            };
            if is_private(name)
                && !is_private(change.path)
                && is_open_for_writing(&mut self.tree, name)
            {
                return Err(SkipReason::OpenForWriting);
            }
            // In a dry run, the directory may still have the mode that the task gave it.
            if let Some(directory) = name
                .parent()
                .filter(|_| name != change.path && !self.is_dry_run())
            {
                rustix::fs::access(as_std_path(&directory), Access::WRITE_OK)
                    .map_err(io::Error::from)?;
            }
        }
        Ok(())
    }

    /// Whether a moved file would return to a withheld path with a hard link that it has gained since.
    /// The user's next secret would be sent under that name. `link` is its temporary link.
    fn would_alias_withheld_path(
        &mut self,
        path: &WorkspacePath,
        old: &Original,
        link: &WorkspacePath,
    ) -> io::Result<bool> {
        let identity = self.index.identity(path, &old.status);
        let Some((status, logged_count)) = self
            .status(link)?
            .zip(self.index.link_counts.get(&identity))
        else {
            return Ok(false);
        };
        let holders = self.new_names.get(link).into_iter().flatten();
        let staged_count = holders
            .filter(|it| it.file_name().is_some_and(is_reserved_name))
            .count();
        // The temporary link takes the place of the delivery's, but a dry run has none.
        let current_count = status.links + u64::from(self.is_dry_run());
        Ok(
            current_count > old.status.links.max(*logged_count) + staged_count as u64
                && (self.selector.is_within_credential(path)
                    || !self.selector.is_in_project(path)
                    || !matches!(self.selector.is_excluded(path, false), Ok(false))),
        )
    }

    /// Takes the new name from a moved file that has gone back, although the change at that name was
    /// skipped. Writing to one name would destroy both.
    pub(super) fn unlink_returned_file(&mut self, change: &PendingChange<'_>) -> io::Result<()> {
        let RecordedChange::Placed { new, .. } = change.change else {
            return Ok(());
        };
        let path = change.path;
        let identity = self.index.identity(path, new);
        let has_returned = self.returned_inodes.contains(&identity)
            && self.moved_inodes.contains(&(change.task, identity));
        let names = self.current_names(identity);
        if !has_returned || !names.contains(&path) || names.iter().all(|it| *it == path) {
            return Ok(());
        }
        let current = self.status(path)?.ok_or(io::ErrorKind::NotFound)?;
        if self.directories_with_rules_in(path).is_empty() {
            return self.discard(change.task, path, &current);
        }
        let copy = self
            .trash
            .allot(change.task, path, new, TrashPurpose::Undo)
            .map_err(io::Error::other)?;
        let mut rules = self.tree.open(path, OFlags::RDONLY)?;
        self.tree.copy_to(&mut rules, &copy, new)?;
        self.tree.replace_examined(&copy, path, &current)
    }

    /// Removes the links to moved files that did not go back. One without another name leaves the
    /// trash, where it would expire.
    pub(super) fn remove_temporary_links(&mut self) {
        self.adopt_leftover_links();
        for ((_, path, identity), link) in std::mem::take(&mut self.moved_files) {
            match self.tree.status(&link) {
                // The link count does not tell, since another link may be in the trash too.
                Ok(Some(status))
                    if status.links > 1 && !self.current_names(identity).is_empty() =>
                {
                    drop(self.tree.remove_file(&link))
                }
                Ok(Some(_)) => {
                    let location = self
                        .move_beside(&link, &path)
                        .or_else(|| self.move_to_conflict_name(&link, &path))
                        .unwrap_or(link);
                    let [path, location] = [path, location].map(|it| it.display_from(&self.base));
                    let warning = format!("the original `{path}` is now `{location}`");
                    self.report.warnings.push(warning);
                }
                Ok(None) | Err(_) => {}
            }
        }
    }

    /// Finds the links that an interrupted undo has left after restoring a copy of an edited file.
    fn adopt_leftover_links(&mut self) {
        for entry in self.entries {
            if entry.state == RecordState::Undone
                && let UndoRecord::Change {
                    task, path, change, ..
                } = &entry.record
                && let Some(old) = change.original().filter(|it| it.copy.is_some())
                && let Ok(link) =
                    self.trash
                        .allot(*task, path, &old.status, TrashPurpose::MovedOriginal)
            {
                let key = (*task, path.clone(), self.index.identity(path, &old.status));
                self.moved_files.entry(key).or_insert(link);
            }
        }
    }

    /// Those of the run's paths at which an inode is now.
    pub(super) fn current_names(&mut self, identity: FileIdentity) -> Vec<&'a WorkspacePath> {
        let mut paths = self
            .index
            .paths_by_inode
            .get(&identity)
            .cloned()
            .unwrap_or_default();
        paths.retain(|path| {
            self.status(path)
                .is_ok_and(|it| it.is_some_and(|it| it.inode == identity.inode))
        });
        paths
    }

    /// Renames `link` to `path` in a new directory, as near as possible. The directory is excluded,
    /// because a pattern that withheld the file may match only its former path.
    fn move_beside(&mut self, link: &WorkspacePath, path: &WorkspacePath) -> Option<WorkspacePath> {
        let is_usable =
            |it: &WorkspacePath| it.parent().is_some_and(|it| as_std_path(&it).is_dir());
        let nearest = path.ancestors().find(is_usable)?;
        let directory = self.tree.unused_path(&nearest, ORIGINAL_SUFFIX).ok()?;
        let location = directory.join(path.file_name()?).ok()?;
        self.tree.create_directory(&directory, 0o700).ok()?;
        let ignore_file = directory.join(IGNORE_FILE_NAME.as_bytes()).ok()?;
        if std::fs::write(as_std_path(&ignore_file), RECOVERY_PATTERNS).is_err() {
            let _may_be_absent = self.tree.remove_file(&ignore_file);
            let _is_harmless = self.tree.remove_directory(&directory);
            return None;
        }
        self.tree.rename(link, &location).ok()?;
        Some(location)
    }

    /// Needs no disk space. The patterns for `path` apply to its conflict copies too.
    fn move_to_conflict_name(
        &mut self,
        link: &WorkspacePath,
        path: &WorkspacePath,
    ) -> Option<WorkspacePath> {
        let location = self
            .tree
            .unused_path(path, &format!("{CONFLICT_INFIX}original"))
            .ok()?;
        self.tree.rename(link, &location).ok()?;
        Some(location)
    }
}

/// The tasks and inodes of the moved files that an earlier undo has taken back.
pub(super) fn undone_moves(
    entries: &[LogEntry],
    index: &UndoLogIndex<'_>,
) -> HashSet<(TaskResultId, FileIdentity)> {
    let undone = entries.iter().filter(|it| it.state == RecordState::Undone);
    undone
        .filter_map(|entry| {
            let UndoRecord::Change {
                task, path, change, ..
            } = &entry.record
            else {
                return None;
            };
            let old = change.original()?;
            matches!(old.fate, OriginalFate::Moved(_))
                .then_some((*task, index.identity(path, &old.status)))
        })
        .collect()
}
