//! Keeps an undo from making later runs send a file that `.swarmignore` excludes.
//!
//! A file that only the run itself has excluded does not count: it could be sent before the run too.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;

use swarm_protocol::workspace::{FileTime, WorkspacePath};
use swarm_workspace::selector::{
    ENVIRONMENT_MARKERS, FileSelector, IGNORE_FILE_NAME, identities_behind, is_ignore_file,
    is_reserved_name, real_path,
};
use walkdir::{DirEntry, WalkDir};

use super::{PendingChange, RunReverter, SkipReason, StepResult, has_hash};
use crate::files::trash::log::{
    LogEntry, Original, OriginalFate, RecordedChange, TaskResultId, UndoRecord,
};
use crate::files::trash::{hash_excluded_entries, hash_ignore_file, hash_stamps};
use crate::files::tree::{
    FileStatus, LocalFileKind, as_std_path, is_on_emulated_file_system, to_workspace_path,
};

impl RunReverter<'_> {
    /// The directories whose ignore file is the file at `path`, or links to or through it.
    pub(super) fn directories_with_rules_in(
        &self,
        path: &WorkspacePath,
    ) -> BTreeSet<WorkspacePath> {
        let identity = |it: std::fs::Metadata| (it.dev(), it.ino());
        let leads_to_path = |link: &&WorkspacePath| {
            let file = as_std_path(path).symlink_metadata().map(identity);
            let link = as_std_path(link);
            link.exists() && file.is_ok_and(|it| identities_behind(link).contains(&it))
        };
        // The undo may have restored this link since the index was built.
        let sibling = path
            .parent()
            .and_then(|it| it.join(IGNORE_FILE_NAME.as_bytes()).ok());
        let linked = self
            .index
            .linked_ignore_files
            .iter()
            .chain(&sibling)
            .filter(leads_to_path);
        let ignore_files = linked.chain(is_ignore_file(path).then_some(path));
        ignore_files.filter_map(WorkspacePath::parent).collect()
    }

    /// If `change` has taken an excluded file away, first reverses what its delivery has put into the
    /// ignore files around it. Whether it can go back depends on the rules that remain.
    ///
    /// `rule_changes` has the pending changes to ignore files, in order, and loses those that are
    /// reversed. Fails only if the log cannot be written.
    pub(super) fn revert_rules_for(
        &mut self,
        change: &PendingChange<'_>,
        rule_changes: &mut Vec<&PendingChange<'_>>,
    ) -> io::Result<()> {
        if !change.change.original().is_some_and(|it| it.was_excluded) {
            return Ok(());
        }
        for directory in change.path.ancestors().skip(1) {
            while let Some(position) = rule_changes
                .iter()
                .rposition(|it| it.path.parent().as_ref() == Some(&directory))
            {
                let rules = rule_changes[position];
                let is_edit = rules.delivery == change.delivery && rules.edits_rules(change.task);
                // After a failure, its own turn reports the reason.
                if !is_edit || self.revert(rules).is_err() {
                    break;
                }
                self.mark_undone(rule_changes.remove(position))?;
            }
        }
        Ok(())
    }

    /// First reverses the changes that have left an ignore file invalid, since no file below that can be judged.
    /// `rule_changes` is as for [`Self::revert_rules_for`].
    pub(super) fn revert_invalid_rules(
        &mut self,
        rule_changes: &mut Vec<&PendingChange<'_>>,
    ) -> io::Result<()> {
        let mut held_back = BTreeSet::new();
        for position in (0..rule_changes.len()).rev() {
            let rules = rule_changes[position];
            let is_written = rules.edits_rules(rules.task)
                || matches!(
                    rules.change,
                    RecordedChange::Placed {
                        content: Some(_),
                        old: None,
                        ..
                    }
                );
            let is_invalid = FileSelector::without_project()
                .excluding_directories(rules.path, false)
                .is_err();
            if is_written
                && is_invalid
                && !held_back.contains(rules.path)
                && self.revert(rules).is_ok()
            {
                self.mark_undone(rule_changes.remove(position))?;
            } else {
                held_back.insert(rules.path);
            }
        }
        Ok(())
    }

    /// A file that is newer than the run must not lose its exclusion.
    pub(super) fn check_ignore_file_is_unneeded(
        &self,
        change: &PendingChange<'_>,
        status: &FileStatus,
        directory: &WorkspacePath,
    ) -> StepResult {
        let ignore_file = change.path;
        // A task may have dated it in the future, but cannot set its change time.
        let changed_at = change_time(ignore_file)?;
        // A moved file or a copy has the time of its source.
        let written_at = (status.modified.max(change.delivery.started_at))
            .min(change.delivered_at)
            .min(changed_at);
        let has_edited_rules = rustix::fs::stat(as_std_path(ignore_file))
            .is_ok_and(|it| FileStatus::from_stat(&it).modified > change.delivered_at);
        if status.kind == LocalFileKind::Symlink && has_edited_rules {
            return Err(SkipReason::Changed);
        }
        if self
            .blocked_paths
            .iter()
            .any(|it| it.starts_with(directory))
        {
            return Err(SkipReason::Consequence);
        }
        // Another file's pattern may have been removed, because this one made it redundant.
        let has_newer_rules = |other: WorkspacePath| {
            other != *directory
                && rustix::fs::stat(as_std_path(&other).join(IGNORE_FILE_NAME))
                    .is_ok_and(|it| FileStatus::from_stat(&it).modified > change.delivered_at)
        };
        let with_changed_rules = self.directories_with_changed_rules(change);
        let mut inside_selector = FileSelector::without_project();
        let mut outside_selector = FileSelector::for_ignore_files(directory);
        let may_rely_on_rules = |entry: &DirEntry| {
            entry.path() != as_std_path(ignore_file)
                && !self.is_known(entry, ignore_file, written_at)
        };
        let outside_roots = FileSelector::outside_pattern_roots(directory);
        for root in [directory].into_iter().chain(&outside_roots) {
            let (selector, top) = match root == directory {
                true => (&mut inside_selector, directory.clone()),
                false => (&mut outside_selector, root.parent().unwrap_or(root.clone())),
            };
            // Patterns apply behind links too.
            let entries = WalkDir::new(as_std_path(root)).follow_links(true);
            for entry in entries
                .into_iter()
                .filter_entry(may_rely_on_rules)
                .flatten()
            {
                let path = to_workspace_path(entry.path())?;
                let is_excluded = |it: WorkspacePath| {
                    let is_directory = it != path || entry.file_type().is_dir();
                    let anchors = selector.excluding_directories(&it, is_directory);
                    // An invalid ignore file hides what the others say.
                    anchors.map_or(true, |anchors| anchors.contains(directory))
                };
                let mut parents = path
                    .ancestors()
                    .skip(1)
                    .take_while(|it| it.starts_with(&top));
                let is_newer = with_changed_rules.iter().any(|it| path.starts_with(it))
                    || path.ancestors().skip(1).any(has_newer_rules)
                    || parents.any(|it| self.index.created_paths.contains(&it))
                    || (entry.path_is_symlink() && change.has_newer_target(&path, written_at))
                    || (self.has_arrived_since(&path, &top, ignore_file, written_at)
                        && !change
                            .neighbors()
                            .is_some_and(|it| it.has_same_content(&path)));
                let may_be_or_hide_file =
                    !entry.file_type().is_dir() || entry.path().read_dir().is_err();
                if may_be_or_hide_file && is_newer && path.ancestors().any(is_excluded) {
                    return Err(SkipReason::ExcludesNewerFile);
                }
            }
        }
        Ok(())
    }

    /// The other directories whose ignore files the user has changed or removed since a `change` to one.
    fn directories_with_changed_rules(&self, change: &PendingChange<'_>) -> Vec<WorkspacePath> {
        let UndoRecord::Change {
            related_ignore_files,
            ..
        } = &change.entry.record
        else {
            return Vec::new();
        };
        related_ignore_files
            .iter()
            .filter(|(path, _)| !self.index.logged_times.contains_key(path))
            .filter(|(path, hash)| hash_ignore_file(path) != Some(*hash))
            .filter_map(|(path, _)| path.parent())
            .collect()
    }

    /// Whether later runs would send an original that was excluded when it was taken from `path`.
    pub(super) fn has_lost_exclusion(&self, path: &WorkspacePath, old: &Original) -> bool {
        if let OriginalFate::Kept(kept) = &old.fate
            && !old.excluded_entries.is_empty()
            && !hash_excluded_entries(kept, path).is_superset(&old.excluded_entries)
        {
            return !self.has_simulated_rules(path);
        }
        // Any step may restore an ignore file, so none is cached.
        let is_sent_from = |directory: &WorkspacePath| {
            let is_excluded = FileSelector::for_ignore_files(directory)
                .is_excluded(path, old.status.is_directory());
            !matches!(is_excluded, Ok(true)) && !self.has_simulated_rules(path)
        };
        let mut excluded_directories = self.index.excluded_directories.iter();
        let was_in_excluded_directory = excluded_directories.any(|it| path.starts_with(it));
        (old.was_excluded && is_sent_from(&self.run_directory))
            || (was_in_excluded_directory && is_sent_from(&WorkspacePath::root()))
    }

    /// A directory around the original of a `change`, which is ignored or outside the project, that another run
    /// has since made an environment.
    /// Later runs would ship the original with it.
    pub(super) fn find_later_environment(
        &mut self,
        change: &PendingChange<'_>,
    ) -> Option<WorkspacePath> {
        let was_ignored = change.change.original().is_some_and(|it| it.was_ignored);
        if self.selector.is_in_project(change.path) && !was_ignored {
            return None;
        }
        change.path.ancestors().skip(1).find(|directory| {
            let mut markers = ENVIRONMENT_MARKERS
                .iter()
                .flat_map(|it| directory.join(it.as_bytes()));
            let is_newer = |marker: WorkspacePath| {
                let is_kept = self.blocked_paths.iter().any(|it| it.starts_with(&marker));
                (is_kept || !self.index.logged_times.contains_key(&marker))
                    && change_time(&marker).is_ok_and(|it| it > change.delivered_at)
            };
            markers.any(is_newer) && self.selector.is_delivered_environment(directory)
        })
    }

    /// Whether the file at `path` has a hard link in the project that is not withheld.
    pub(super) fn has_sent_name(&mut self, path: &WorkspacePath) -> bool {
        let identity = |it: std::fs::Metadata| (it.dev(), it.ino());
        let sent = self.sent_hard_links.get_or_insert_with(|| {
            let is_sent = |entry: &DirEntry| {
                to_workspace_path(entry.path()).is_ok_and(|it| {
                    matches!(
                        self.selector
                            .withholds_entry(&it, entry.file_type().is_dir(), None),
                        Ok(None)
                    )
                })
            };
            let entries = WalkDir::new(as_std_path(&self.run_directory))
                .min_depth(1)
                .into_iter();
            let files = entries
                .filter_entry(is_sent)
                .flatten()
                .flat_map(|it| it.metadata());
            files
                .filter(|it| it.is_file() && it.nlink() > 1)
                .map(identity)
                .collect()
        });
        as_std_path(path)
            .metadata()
            .is_ok_and(|it| sent.contains(&identity(it)))
    }

    pub(super) fn note_excluded_copies(&mut self, changes: &[PendingChange<'_>]) {
        for change in changes {
            if let RecordedChange::Placed {
                new,
                is_excluded: false,
                ..
            } = change.change
                && !is_ignore_file(change.path)
                && matches!(self.selector.is_excluded(change.path, false), Ok(true))
            {
                self.excluded_copies
                    .insert((change.task, new.len, new.modified), change.path.clone());
            }
        }
    }

    /// Whether the user has excluded the copy that a task has made of an original, and not its path.
    pub(super) fn has_excluded_copy(
        &mut self,
        change: &PendingChange<'_>,
        old: &Original,
    ) -> io::Result<bool> {
        let key = (change.task, old.status.len, old.status.modified);
        match self.excluded_copies.get(&key).cloned() {
            Some(copy) if !old.was_excluded => self.tree_loses_exclusion(&copy, change.path),
            _ => Ok(false),
        }
    }

    /// Whether anything at or below `from` is excluded, and would not be if that were renamed to `to`.
    pub(super) fn tree_loses_exclusion(
        &mut self,
        from: &WorkspacePath,
        to: &WorkspacePath,
    ) -> io::Result<bool> {
        if self.has_simulated_rules(to) {
            return Ok(false);
        }
        let mut restored_rules = FileSelector::for_ignore_files(&self.run_directory);
        let entries = WalkDir::new(as_std_path(from)).follow_root_links(false);
        for entry in entries.into_iter().flatten() {
            let (old, is_directory) =
                (to_workspace_path(entry.path())?, entry.file_type().is_dir());
            // An ignore file inside it moves along.
            let anchors = self
                .selector
                .excluding_directories(&old, is_directory)
                .map_err(io::Error::other)?;
            let is_excluded = match entry.depth() {
                0 => self
                    .selector
                    .is_excluded(&old, is_directory)
                    .map_err(io::Error::other)?,
                _ => anchors.iter().any(|it| !it.starts_with(from)),
            };
            let new = [to.as_bytes(), &old.as_bytes()[from.as_bytes().len()..]].concat();
            let new = WorkspacePath::new(new).map_err(io::Error::other)?;
            // A moved file is unchanged, whereas a directory may have newer ones.
            if entry.depth() > 0
                && self.selector.is_within_credential(&old)
                && !self.selector.is_within_credential(&new)
            {
                return Ok(true);
            }
            if is_excluded
                && !restored_rules
                    .is_excluded(&new, is_directory)
                    .map_err(io::Error::other)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether an entry is a file or cache in a state that the run has left, or that it has found and
    /// that is older than the `ignore_file`.
    fn is_known(
        &self,
        entry: &DirEntry,
        ignore_file: &WorkspacePath,
        written_at: FileTime,
    ) -> bool {
        let (Ok(path), Ok(stat)) = (
            to_workspace_path(entry.path()),
            rustix::fs::lstat(entry.path()),
        ) else {
            return false;
        };
        if let Some(RecordedChange::MovedDirectory { stamps, .. }) =
            self.index.latest_arrivals.get(&path)
        {
            return hash_stamps(&path) == *stamps;
        }
        let status = FileStatus::from_stat(&stat);
        if let Some(RecordedChange::Placed {
            new,
            content: Some(content),
            ..
        }) = self.index.latest_arrivals.get(&path)
            && status.is_unchanged_since(new)
            && !File::open(entry.path())
                .and_then(|it| has_hash(it, content))
                .unwrap_or(false)
        {
            return false;
        }
        let times = self
            .index
            .logged_times
            .get(&path)
            .filter(|_| !status.is_directory());
        let is_found_later = |times: &[FileTime]| {
            self.index.is_logged_after(&path, ignore_file)
                || (!self.index.created_paths.contains(&path) && times.first() > Some(&written_at))
        };
        times.is_some_and(|it| it.contains(&status.modified) && !is_found_later(it))
            || path.file_name().is_some_and(is_reserved_name)
    }

    /// Whether a file may have been written or put into `directory` since `time`, alone or with a directory.
    fn has_arrived_since(
        &self,
        path: &WorkspacePath,
        directory: &WorkspacePath,
        ignore_file: &WorkspacePath,
        time: FileTime,
    ) -> bool {
        let is_changed_by_run = |parent: &WorkspacePath| {
            let inode = self.index.directory_inodes.get(parent);
            as_std_path(parent)
                .symlink_metadata()
                .is_ok_and(|it| Some(&it.ino()) == inode)
                && !self.index.is_logged_after(parent, ignore_file)
        };
        path.ancestors()
            .take_while(|it| it != directory)
            .filter(|it| it == path || !is_changed_by_run(it))
            .flat_map(|it| change_time(&it))
            .any(|it| it >= time)
    }

    /// Whether a dry run has pretended to change an ignore file that applies to `path`.
    fn has_simulated_rules(&self, path: &WorkspacePath) -> bool {
        path.ancestors()
            .flat_map(|it| it.join(IGNORE_FILE_NAME.as_bytes()))
            .any(|it| self.is_simulated(&it))
    }
}

impl PendingChange<'_> {
    /// Whether the file behind a `link` may have been written since `time`. A pattern for the link withholds it.
    fn has_newer_target(&self, link: &WorkspacePath, time: FileTime) -> bool {
        real_path(as_std_path(link)).is_some_and(|target| {
            change_time(&target).is_ok_and(|it| it >= time)
                && !self
                    .neighbors()
                    .is_some_and(|it| it.has_same_content(&target))
        })
    }

    /// Whether a change to an ignore file can be reversed ahead of its turn, during that of `current_task`.
    fn edits_rules(&self, current_task: TaskResultId) -> bool {
        match self.change {
            RecordedChange::Metadata { .. } => true,
            change if change.writes_content() => true,
            // It may be a moved file, which has its link in the trash only during the turn of its task.
            RecordedChange::Placed { new, old, .. } if self.task == current_task => {
                let replaces_rules = old
                    .as_ref()
                    .is_some_and(|it| matches!(it.fate, OriginalFate::Kept(_)));
                replaces_rules || (old.is_none() && new.kind == LocalFileKind::Symlink)
            }
            _ => false,
        }
    }
}

/// The latest time at which a file may have been written or renamed. FAT and SFTP have no change
/// time, and report the modification time instead.
pub(super) fn change_time(path: &WorkspacePath) -> io::Result<FileTime> {
    let metadata = as_std_path(path).symlink_metadata()?;
    Ok(match is_on_emulated_file_system(path) {
        true => FileTime {
            seconds: i64::MAX,
            nanoseconds: 0,
        },
        false => FileTime {
            seconds: metadata.ctime(),
            nanoseconds: metadata.ctime_nsec().try_into().unwrap_or_default(),
        },
    })
}

/// The innermost directory that contains those of all jobs of a run.
pub(super) fn run_directory(entries: &[LogEntry]) -> WorkspacePath {
    let directories = Vec::from_iter(entries.iter().filter_map(|entry| match &entry.record {
        UndoRecord::Delivery(delivery) => Some(&delivery.directory),
        _ => None,
    }));
    let contains_all = |outer: &WorkspacePath| directories.iter().all(|it| it.starts_with(outer));
    directories
        .first()
        .and_then(|first| first.ancestors().find(contains_all))
        .unwrap_or_else(WorkspacePath::root)
}
