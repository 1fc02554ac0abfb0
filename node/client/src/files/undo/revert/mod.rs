//! Reverses the records of an undo log, each only if its path is as the run left it.
//!
//! A record may describe a change that was never made, or that an interrupted undo has half
//! reversed. So each step looks at the file, and does what is still missing.
//!
//! See also: `moves`, `in_place` and `directories` reverse those kinds of change. `exclusions`
//! protects excluded files, and `dependents` databases and repositories. `skipped` has the messages,
//! and `forced` and `recovery` what `--force` adds.

mod dependents;
mod directories;
mod exclusions;
mod forced;
mod in_place;
mod index;
mod moves;
mod recovery;
mod skipped;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{File, TryLockError};
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use rustix::fs::OFlags;
use swarm_protocol::Hash;
use swarm_protocol::workspace::{FileTime, WorkspacePath};
use swarm_workspace::selector::{
    ENVIRONMENT_MARKERS, FileSelector, IgnoreFileRewrite, is_deleted_file_name, is_ignore_file,
    is_reserved_name,
};

use self::dependents::DependentFileFinder;
use self::exclusions::{change_time, run_directory};
use self::index::{FileIdentity, UndoLogIndex};
use self::moves::undone_moves;
use self::skipped::{SkipReason, StepResult};
use super::{LoggedRemoval, UndoAction, UndoReport};
use crate::files::apply::is_open_for_writing;
use crate::files::attributes::{FileOwner, has_user_attributes};
use crate::files::compound::{
    database_companions, database_of_journal, has_no_transaction, journals_of,
};
use crate::files::on_demand::OnDemandKeeper;
use crate::files::trash::log::{
    LogEntry, Original, OriginalFate, RecordState, RecordedChange, TaskResultId, UndoLog,
    UndoRecord,
};
use crate::files::trash::neighbors::NeighborStamps;
use crate::files::trash::roots::{MOVING_DIRECTORY, UNDONE_DIRECTORY};
use crate::files::trash::{KeepError, RunTrash, TrashPurpose, hash_stamps, spare_copy_path};
use crate::files::tree::{
    FileStatus, FileTree, LocalFileKind, as_std_path, contains_at, is_on_emulated_file_system,
    to_workspace_path,
};

/// How long an undo waits for another one to delete a hard link.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Starts the name under which a hard link passes through the trash. No file of the user has it.
const UNLINKED_NAME: &str = ".swarm-tmp-unlinked";

pub(super) struct RunReverter<'a> {
    log: &'a UndoLog,
    entries: &'a [LogEntry],
    index: UndoLogIndex<'a>,
    dependents: DependentFileFinder<'a>,
    trash: RunTrash,
    tree: FileTree,
    /// The directory to which messages are relative.
    base: WorkspacePath,
    /// In a dry run, what would be at the paths that have been handled.
    simulated: Option<HashMap<WorkspacePath, Option<FileStatus>>>,
    /// For each task that has been reached, whether one of its originals is gone.
    incomplete_tasks: HashMap<TaskResultId, bool>,
    /// The latest delivery with such a task. An earlier one may have made the only copy.
    incomplete_delivery: Option<DeliverySpan>,
    /// The log offsets of the changes that may have copied another task's missing original.
    possible_last_copies: HashSet<u64>,
    /// The tasks whose files stay because an input of theirs is gone, unless the undo is forced.
    missing_inputs: HashMap<TaskResultId, &'a WorkspacePath>,
    /// A temporary link in the trash for each file that a task has moved, by task, former path and inode.
    moved_files: HashMap<(TaskResultId, WorkspacePath, FileIdentity), WorkspacePath>,
    /// The paths to which the task has moved the file behind each of those links.
    new_names: HashMap<WorkspacePath, Vec<WorkspacePath>>,
    /// The paths at which a change was not reversed, so that no earlier one can be.
    blocked_paths: HashSet<&'a WorkspacePath>,
    /// The directories whose ignore files could not be restored.
    unguarded_directories: Vec<WorkspacePath>,
    /// The former and current directories of the moved repositories that have changed since, and
    /// the mount points of absent disks.
    skipped_directories: Vec<WorkspacePath>,
    /// The moved files that could not go back, and therefore keep their new names.
    pinned_inodes: HashSet<FileIdentity>,
    /// The log offsets of the changes whose moved files are no longer under their new names.
    lost_moves: HashSet<u64>,
    /// The inodes of the files that each task has moved.
    moved_inodes: HashSet<(TaskResultId, FileIdentity)>,
    /// The tasks that have removed or moved a file which could not go back.
    unrestored_tasks: HashSet<TaskResultId>,
    /// Knows each ignore file as it was when it was first needed.
    selector: FileSelector,
    /// Exclusions are judged as for a later job in this directory.
    run_directory: WorkspacePath,
    /// The files of each task that have been excluded since, by size and time. A move to another mount
    /// is logged as such a file and a removal.
    excluded_copies: BTreeMap<(TaskResultId, u64, FileTime), WorkspacePath>,
    /// The devices and inodes of the files with several names that a job in that directory may send.
    sent_hard_links: Option<HashSet<(u64, u64)>>,
    /// See [`RunTrash::count_links_of_other_runs`]. Read when first needed.
    trashed_links: Option<HashMap<(u64, u64), u64>>,
    /// The moved files that are back at their former paths.
    returned_inodes: HashSet<FileIdentity>,
    /// See [`find_names_by_inode`]. Read when first needed.
    names_by_inode: Option<HashMap<u64, Vec<WorkspacePath>>>,
    /// See [`Self::lock_hard_links`].
    has_failed_to_lock: bool,
    /// The latest removal by another run at each path.
    other_removals: HashMap<WorkspacePath, LoggedRemoval>,
    report: UndoReport,
}

/// A change that has not been undone.
#[derive(Clone, Copy)]
struct PendingChange<'a> {
    entry: &'a LogEntry,
    task: TaskResultId,
    path: &'a WorkspacePath,
    change: &'a RecordedChange,
    /// The file after an append or an overwrite, if that was completed.
    written: Option<&'a FileStatus>,
    delivery: DeliverySpan,
    /// When its batch ended.
    delivered_at: FileTime,
}

/// The delivery that has made a change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct DeliverySpan {
    started_at: FileTime,
    /// Where the records of the next one begin in the log.
    end_offset: u64,
}

impl PendingChange<'_> {
    /// The files that may depend on the change, as they were just before that.
    const fn neighbors(&self) -> Option<&NeighborStamps> {
        match &self.entry.record {
            UndoRecord::Change { neighbors, .. } => Some(neighbors),
            _ => None,
        }
    }
}

impl<'a> RunReverter<'a> {
    pub(super) fn new(
        log: &'a UndoLog,
        entries: &'a [LogEntry],
        other_removals: HashMap<WorkspacePath, LoggedRemoval>,
        trash: RunTrash,
        base: WorkspacePath,
        is_dry_run: bool,
    ) -> Self {
        let index = UndoLogIndex::new(entries);
        let undone_moves = undone_moves(entries, &index);
        // After a complete undo, `--redo` may have moved the same files again.
        let pending = entries.iter().filter(|it| it.state != RecordState::Undone);
        let pending_tasks = HashSet::<_>::from_iter(pending.filter_map(|it| match it.record {
            UndoRecord::Change { task, .. } => Some(task),
            _ => None,
        }));
        let returned = undone_moves
            .iter()
            .filter(|(task, _)| pending_tasks.contains(task));
        let run_directory = run_directory(entries);
        Self {
            index,
            dependents: DependentFileFinder::default(),
            selector: FileSelector::for_ignore_files(&run_directory),
            run_directory,
            returned_inodes: returned.map(|(_, inode)| *inode).collect(),
            moved_inodes: undone_moves,
            unrestored_tasks: HashSet::new(),
            log,
            entries,
            trash,
            tree: FileTree::default(),
            base,
            simulated: is_dry_run.then(HashMap::new),
            incomplete_tasks: HashMap::new(),
            incomplete_delivery: None,
            possible_last_copies: HashSet::new(),
            missing_inputs: HashMap::new(),
            moved_files: HashMap::new(),
            new_names: HashMap::new(),
            excluded_copies: BTreeMap::new(),
            sent_hard_links: None,
            trashed_links: None,
            blocked_paths: HashSet::new(),
            unguarded_directories: Vec::new(),
            skipped_directories: Vec::new(),
            pinned_inodes: HashSet::new(),
            lost_moves: HashSet::new(),
            names_by_inode: None,
            has_failed_to_lock: false,
            other_removals,
            report: UndoReport::default(),
        }
    }

    /// Fails only if the log cannot be written.
    pub(super) fn run(mut self, is_forced: bool) -> io::Result<UndoReport> {
        self.repeat_warnings_about_edits();
        self.report_earlier_recovery();
        let log_time = FileStatus::from_stat(&rustix::fs::fstat(&self.log.file)?).modified;
        let (shared_changes, mut changes): (Vec<_>, Vec<_>) =
            pending_changes(self.entries, log_time)
                .into_iter()
                .partition(|it| matches!(it.change, RecordedChange::ChangedShared));
        self.skip_unmounted_disks(&changes);
        self.dependents = DependentFileFinder::new(&changes, &self.index);
        let mut by_task: HashMap<TaskResultId, Vec<PendingChange<'_>>> = HashMap::new();
        for change in &changes {
            by_task.entry(change.task).or_default().push(*change);
        }
        for delivery in changes.chunk_by(|a, b| a.delivery == b.delivery) {
            self.find_possible_last_copies(delivery);
        }
        if !is_forced {
            self.missing_inputs = self.index.missing_inputs();
        }
        if !self.is_dry_run() {
            if let Err(error) = self.remove_unlinked_names() {
                let warning = format!("files may keep a hard link in the trash: {error}");
                self.report.warnings.push(warning);
            }
            self.trash.forget_sizes();
            self.keep_files_on_demand(&changes);
        }
        let mut skipped = Vec::new();
        // A directory must be searchable before the files that were moved into it can be found.
        for changes_of_task in changes.chunk_by_mut(|a, b| a.task == b.task) {
            changes_of_task.sort_by_key(|it| it.change.seals_directory());
        }
        let changes = with_journals_before_databases(changes);
        let mut rule_changes = Vec::from_iter(changes.iter().filter(|it| is_ignore_file(it.path)));
        self.revert_invalid_rules(&mut rule_changes)?;
        for change in changes.iter().rev() {
            if !change.change.seals_directory()
                && let Some(changes_of_task) = by_task.remove(&change.task)
            {
                self.prepare_task(&changes_of_task);
            }
            if is_ignore_file(change.path)
                && rule_changes
                    .pop_if(|it| it.entry.offset == change.entry.offset)
                    .is_none()
            {
                // It has been reversed ahead of its turn.
                continue;
            }
            self.revert_rules_for(change, &mut rule_changes)?;
            let reverted = match self.revert(change) {
                Err(reason) if is_forced => self.revert_by_force(change, reason),
                reverted => reverted,
            };
            match reverted {
                Ok(()) => self.mark_undone(change)?,
                Err(reason) => {
                    self.hold_back(change);
                    skipped.push((change, reason));
                }
            }
        }
        let mut recovered = match is_forced && !self.is_dry_run() {
            true => self.recover_originals(&skipped)?,
            false => HashMap::new(),
        };
        for (change, reason) in &skipped {
            self.report_skipped(change, reason, recovered.remove(&change.entry.offset));
        }
        // Changes may block each other, so that none has a reason of its own.
        if self.report.skipped.is_empty() {
            let paths = skipped
                .iter()
                .map(|(it, _)| it.path.display_from(&self.base));
            self.report
                .skipped
                .extend(paths.map(|it| format!("cannot undo the change to `{it}`")));
        }
        if !self.is_dry_run() {
            for (change, _) in skipped {
                if let Err(error) = self.unlink_returned_file(change) {
                    self.hold_back(change);
                    self.report_skipped(change, &error.into(), None);
                }
            }
            self.remove_temporary_links();
            self.trash.forget_sizes();
            let failed_directories = self.restore_directories();
            if let Err(error) = self.sync_changed_entries() {
                self.report
                    .warnings
                    .push(format!("the undo may not survive a power failure: {error}"));
            }
            if self.report.skipped.is_empty() {
                self.mark_directories_restored(&failed_directories)?;
            }
            self.log.file.sync_data()?;
            // An earlier undo may have been killed before it could name them.
            self.report_overflow_files();
            let directories = self.trash.directories(UNDONE_DIRECTORY);
            self.report.trash_directories =
                directories.map(|it| it.display().to_string()).collect();
        }
        self.report_shared_changes();
        // Repeating the undo cannot help, so they must not keep the run pending.
        for change in shared_changes.iter().filter(|_| !self.is_dry_run()) {
            self.log
                .set_state(change.entry.offset, RecordState::Undone)?;
        }
        // A resumed delivery logs its interrupted step again.
        let mut distinct = HashSet::new();
        self.report.skipped.retain(|it| distinct.insert(it.clone()));
        Ok(self.report)
    }

    /// Includes those that an earlier undo has handled. It may have been killed before it could name them.
    fn report_shared_changes(&mut self) {
        let changed_path = self.entries.iter().find_map(|entry| match &entry.record {
            UndoRecord::Change { path, change, .. } => {
                matches!(**change, RecordedChange::ChangedShared).then_some(path)
            }
            _ => None,
        });
        if let Some(path) = changed_path {
            self.report.skipped.push(format!(
                "cannot undo what tasks have changed in a shared directory, such as `{}`",
                path.display_from(&self.base)
            ));
        }
    }

    fn keep_files_on_demand(&mut self, changes: &[PendingChange<'_>]) {
        let mut selector = FileSelector::for_ignore_files(&self.run_directory);
        selector.note_links_of_project();
        if changes.iter().any(|it| as_std_path(it.path).is_symlink()) {
            selector.note_links_below(&self.run_directory);
        }
        let mut keeper = OnDemandKeeper::new(&mut selector, self.trash.main_root());
        for PendingChange {
            path,
            change,
            delivered_at,
            ..
        } in changes
        {
            keeper.before_undoing_change(path);
            // Its other names may have become private ones. Renaming a link renews the change time.
            if let Some(Original {
                fate: OriginalFate::Kept(kept),
                status,
                ..
            }) = change.original()
                && status.kind == LocalFileKind::Regular
                && status.links > 1
                && change_time(kept).is_ok_and(|it| it > *delivered_at)
            {
                keeper.keep(path);
            }
            if change.original().is_some_and(|it| it.was_ignored) {
                keeper.before_restoring_ignored(path);
            }
            if let RecordedChange::MovedDirectory { from, .. } = change {
                keeper.before_moving_back(path, from);
            } else if let Some(Original {
                fate: OriginalFate::Moved(_),
                status,
                ..
            }) = change.original()
            {
                let names = &self.index.paths_by_inode[&self.index.identity(path, status)];
                for name in names.iter().filter(|it| *it != path) {
                    keeper.before_moving_back(name, path);
                }
            }
        }
        self.report.warnings.extend(keeper.finish_or_warn());
    }

    fn mark_undone(&mut self, change: &PendingChange<'_>) -> io::Result<()> {
        if self.is_dry_run() {
            return Ok(());
        }
        self.log
            .set_state(change.entry.offset, RecordState::Undone)?;
        // The files that rely on them may be out of sight, as on an unmounted disk.
        if is_ignore_file(change.path) && change.change.writes_content() {
            let path = change.path.display_from(&self.base);
            self.report.warnings.push(format!(
                "the patterns that the job added to `{path}` no longer apply"
            ));
        }
        Ok(())
    }

    /// If an original of a delivery is missing, protects the files of its size, and those of the tasks that
    /// have only added content. Any other task has most likely converted its own original.
    fn find_possible_last_copies(&mut self, changes: &[PendingChange<'_>]) {
        let (mut missing_lengths, mut converting_tasks) = (HashSet::new(), HashSet::new());
        let mut has_missing_original = false;
        for change in changes {
            if matches!(change.change, RecordedChange::RemovedShared) {
                converting_tasks.insert(change.task);
                has_missing_original = true;
            }
            if let Some(old) = change.change.original() {
                converting_tasks.insert(change.task);
                if !self.is_available(old) && !self.is_in_place(change, old) {
                    missing_lengths.insert(old.status.len);
                    has_missing_original = true;
                }
            }
        }
        for change in changes.iter().take_while(|_| has_missing_original) {
            let is_new_with_same_size = matches!(change.change, RecordedChange::Placed { new, old: None, .. } if missing_lengths.contains(&new.len));
            let is_empty =
                matches!(change.change, RecordedChange::Placed { new, .. } if new.len == 0);
            if !is_empty && (is_new_with_same_size || !converting_tasks.contains(&change.task)) {
                self.possible_last_copies.insert(change.entry.offset);
            }
        }
    }

    /// Whether an original is in the trash, or was only moved.
    fn is_available(&mut self, old: &Original) -> bool {
        match &old.fate {
            OriginalFate::Kept(kept) => self.status(kept).is_ok_and(|it| it.is_some()),
            OriginalFate::Moved(_) => true,
            OriginalFate::NotKept | OriginalFate::LeftInPlace => false,
        }
    }

    fn is_in_place(&mut self, change: &PendingChange<'_>, old: &Original) -> bool {
        let Ok(Some(mut current)) = self.status(change.path) else {
            return false;
        };
        // The task may have touched another link to a file that it could not remove.
        let assignment = (self.index.identity(change.path, &current), current.modified);
        if matches!(old.fate, OriginalFate::NotKept | OriginalFate::LeftInPlace)
            && self.index.assigned_times.contains(&assignment)
        {
            current.modified = old.status.modified;
        }
        change.written.is_none() && (is_original(&current, old) || self.was_never_taken(change))
    }

    /// Whether a removal or replacement was logged but not made, even if the user has edited the file since.
    fn was_never_taken(&mut self, change: &PendingChange<'_>) -> bool {
        let (RecordedChange::Removed(old) | RecordedChange::Placed { old: Some(old), .. }) =
            change.change
        else {
            return false;
        };
        let current = self.status(change.path).ok().flatten();
        let Some(current) = current.filter(|it| it.kind == LocalFileKind::Regular) else {
            return false;
        };
        // A later file often gets the number of a deleted inode.
        let predates_delivery = || {
            let created = as_std_path(change.path)
                .symlink_metadata()
                .and_then(|it| it.created());
            let seconds = created
                .ok()
                .and_then(|it| it.duration_since(UNIX_EPOCH).ok());
            seconds.is_some_and(|it| {
                let created = FileTime {
                    seconds: it.as_secs().cast_signed(),
                    nanoseconds: it.subsec_nanos(),
                };
                created < change.delivery.started_at
            })
        };
        matches!(old.fate, OriginalFate::LeftInPlace)
            || (!self.is_available(old) && current.inode == old.status.inode && predates_delivery())
    }

    /// Checks that a task's originals still exist, and gives each moved one a link in the trash. Swaps
    /// and chains of renames then need no particular order.
    fn prepare_task(&mut self, changes: &[PendingChange<'_>]) {
        let mut new_paths: HashMap<FileIdentity, Vec<&WorkspacePath>> = HashMap::new();
        for change in changes {
            if let RecordedChange::Placed { new, .. } = change.change {
                new_paths
                    .entry(self.index.identity(change.path, new))
                    .or_default()
                    .push(change.path);
            }
        }
        self.note_excluded_copies(changes);
        let has_written =
            !new_paths.is_empty() || changes.iter().any(|it| it.change.writes_content());
        let consequence = match has_written {
            true => ", so what its task wrote was kept",
            false => "",
        };
        let mut is_incomplete = false;
        for change in changes {
            if matches!(change.change, RecordedChange::RemovedShared) {
                is_incomplete = true;
                self.incomplete_delivery.get_or_insert(change.delivery);
                let path = change.path.display_from(&self.base);
                self.report.skipped.push(format!(
                    "cannot restore `{path}`, because a shared directory has no trash{consequence}"
                ));
            }
            let Some(old) = change.change.original() else {
                continue;
            };
            let identity = self.index.identity(change.path, &old.status);
            let mut has_link_error = false;
            if let OriginalFate::Moved(staged) = &old.fate {
                self.moved_inodes.insert((change.task, identity));
                let new_paths = new_paths.get(&identity).into_iter().flatten();
                for new_path in new_paths.clone() {
                    self.keep_changed_work_tree(change, new_path);
                }
                let linked = self.link_moved_file(change, old, new_paths.copied().chain([staged]));
                if let Err(error) = linked {
                    has_link_error = true;
                    is_incomplete = true;
                    let path = change.path.display_from(&self.base);
                    self.report
                        .skipped
                        .push(format!("cannot move `{path}` back: {error}"));
                }
            }
            let is_in_place = self.is_in_place(change, old);
            // Undoing a later run may bring the file back under its new name, for another attempt.
            let is_linked =
                self.moved_files
                    .contains_key(&(change.task, change.path.clone(), identity));
            if matches!(old.fate, OriginalFate::Moved(_))
                && !is_linked
                && !is_in_place
                && self.copy_of_moved_file(old).is_none()
            {
                self.unrestored_tasks.insert(change.task);
                self.pinned_inodes.insert(identity);
                if !has_link_error {
                    self.lost_moves.insert(change.entry.offset);
                }
            }
            if !self.is_available(old) && !is_in_place {
                is_incomplete = true;
                self.incomplete_delivery.get_or_insert(change.delivery);
                let path = change.path.display_from(&self.base);
                self.report.skipped.push(format!(
                    "cannot restore `{path}`, which is not in the trash{consequence}"
                ));
            }
        }
        self.incomplete_tasks.insert(changes[0].task, is_incomplete);
    }

    fn revert(&mut self, change: &PendingChange<'_>) -> StepResult {
        let only_restores = matches!(
            change.change,
            RecordedChange::RemovedDirectory { .. }
                | RecordedChange::Removed(Original {
                    fate: OriginalFate::Kept(_),
                    ..
                })
        );
        let is_task_incomplete = self.incomplete_tasks.get(&change.task) == Some(&true);
        let precedes_loss = self
            .incomplete_delivery
            .is_some_and(|it| change.delivery.end_offset < it.end_offset);
        // In each case the task's database stays, and its former journal would corrupt it.
        if only_restores
            && let Some(database) = database_of_journal(change.path)
            && (is_task_incomplete || precedes_loss || self.blocked_paths.contains(&database))
            && (self.blocked_paths.contains(&database) || !self.has_restored(&database))
            && self.index.logged_times.contains_key(&database)
            && self
                .status(&database)?
                .is_some_and(|it| it.kind == LocalFileKind::Regular)
        {
            return Err(SkipReason::DatabaseChanged(database));
        }
        // The task's journal stays, and the next query would apply it to the original.
        if change.change.original().is_some()
            && !matches!(change.change, RecordedChange::Journaled(_))
            && let Some(journal) = self.find_remaining_journal(change.path)
        {
            return Err(SkipReason::DatabaseChanged(journal));
        }
        let must_go = self.endangers_originals(change);
        let is_in_skipped_directory = self
            .skipped_directories
            .iter()
            .any(|it| change.path.starts_with(it));
        if self.blocked_paths.contains(change.path)
            || is_in_skipped_directory
            || (is_task_incomplete && !only_restores && !must_go)
        {
            return Err(SkipReason::Consequence);
        }
        if self.was_never_taken(change) {
            return Ok(());
        }
        let current = self.status(change.path)?;
        if let RecordedChange::Metadata { old, .. } = change.change
            && self
                .moved_inodes
                .contains(&(change.task, self.index.identity(change.path, old)))
            && current.is_none_or(|it| it.inode != old.inode)
        {
            return Err(SkipReason::Consequence);
        }
        if current.is_none() && self.has_vanished(change)? {
            return Err(SkipReason::Missing);
        }
        // A task may have kept the size and the time of a file that it has overwritten.
        let is_complete_write =
            change.written.is_some() && change.entry.state == RecordState::Pending;
        let written = current.filter(|it| is_complete_write || change.change.may_have_written(it));
        if let Some(current) = written {
            if change.change.writes_content()
                && !must_go
                && (precedes_loss || self.possible_last_copies.contains(&change.entry.offset))
            {
                return Err(SkipReason::MayBeLastCopy);
            }
            for directory in self.directories_with_rules_in(change.path) {
                self.check_ignore_file_is_unneeded(change, &current, &directory)?;
            }
        }
        self.dependents.check_change(change, &self.index)?;
        if let Some(input) = self.missing_inputs.get(&change.task)
            && written.is_some_and(|it| it.len > 0)
            && change.change.writes_content()
            && !must_go
        {
            return Err(SkipReason::InputIsGone((*input).clone()));
        }
        let rewrite = self.begin_ignore_file_rewrite(change);
        let reverted = self.revert_by_kind(change, current);
        match (rewrite, &reverted) {
            (Some(rewrite), Ok(())) => rewrite.complete(),
            // It may be half done.
            (None, _) | (_, Err(SkipReason::Failed(_))) => {}
            (Some(rewrite), Err(_)) => rewrite.withdraw(),
        }
        reverted
    }

    /// Records the original of an ignore file, if restoring that begins with removing or truncating the file.
    fn begin_ignore_file_rewrite(
        &mut self,
        change: &PendingChange<'_>,
    ) -> Option<IgnoreFileRewrite> {
        let (RecordedChange::Placed { old: Some(old), .. }
        | RecordedChange::Overwritten { old, .. }) = change.change
        else {
            return None;
        };
        let OriginalFate::Kept(kept) = &old.fate else {
            return None;
        };
        let source = as_std_path(kept);
        if !is_ignore_file(change.path) || self.is_dry_run() || !source.is_file() {
            return None;
        }
        let begun = IgnoreFileRewrite::begin(self.trash.state_directory(), change.path, source);
        // An undo must also work on a full disk, and the record only matters if it is killed.
        begun.ok()
    }

    fn revert_by_kind(
        &mut self,
        change: &PendingChange<'_>,
        current: Option<FileStatus>,
    ) -> StepResult {
        match change.change {
            RecordedChange::Placed { new, old, .. } => {
                self.revert_placement(change, current, new, old.as_ref())
            }
            RecordedChange::Removed(old) => self.revert_removal(change, current, old),
            RecordedChange::Journaled(old) => match current {
                Some(current) if !is_original(&current, old) => Err(SkipReason::Changed),
                // The next query would still apply the task's journal, so the copy must stay pending.
                Some(_) if self.has_blocked_companion(change.path) => Err(SkipReason::Consequence),
                Some(_) => Ok(()),
                None => Err(SkipReason::Missing),
            },
            RecordedChange::RemovedShared | RecordedChange::ChangedShared => {
                Err(SkipReason::Consequence)
            }
            RecordedChange::CreatedDirectory => self.remove_directory(change, current),
            RecordedChange::RemovedDirectory { mode, attributes } => {
                self.create_directory(change, current, *mode, attributes.as_ref())
            }
            RecordedChange::MovedDirectory {
                from,
                inode,
                stamps,
                is_excluded,
            } => self.move_directory(change.path, current, from, *inode, *stamps, *is_excluded),
            RecordedChange::Appended { old, staged, .. } => {
                self.revert_append(change, current, old, staged)
            }
            RecordedChange::Overwritten { old, staged, .. } => {
                self.revert_overwrite(change, current, old, staged)
            }
            RecordedChange::Metadata {
                old,
                mode,
                modified,
            } => self.revert_metadata(change.path, current, old, *mode, *modified),
        }
    }

    /// Whether the user has taken away a file that the run has changed, or a directory around it. The
    /// change may live on under another name.
    fn has_vanished(&mut self, change: &PendingChange<'_>) -> io::Result<bool> {
        let mut outermost = change.path.clone();
        for ancestor in change.path.ancestors().skip(1) {
            match self.status(&ancestor)?.map(|it| it.kind) {
                // The directory has been moved, as to a larger disk.
                Some(LocalFileKind::Symlink) => return Ok(true),
                Some(_) => break,
                None => outermost = ancestor,
            }
        }
        let is_created = |path| self.index.created_paths.contains(path);
        let needs_file = match change.change {
            _ if self.index.replaced_paths.contains(change.path) => false,
            RecordedChange::Metadata { old, .. } if old.is_directory() => !is_created(change.path),
            // A new path may be a link to the user's file, or a Python program may have moved one there.
            RecordedChange::Appended { old, .. } | RecordedChange::Metadata { old, .. } => {
                let identity = self.index.identity(change.path, old);
                old.links > 1
                    || !self.index.link_counts.contains_key(&identity)
                    || !is_created(change.path)
            }
            _ => false,
        };
        Ok(needs_file || (outermost != *change.path && !is_created(&outermost)))
    }

    fn has_blocked_companion(&self, path: &WorkspacePath) -> bool {
        let companions = database_companions(path);
        companions.iter().any(|it| self.blocked_paths.contains(it))
    }

    /// A journal of the database at `path` that the run has put there, and that cannot be taken away.
    fn find_remaining_journal(&self, path: &WorkspacePath) -> Option<WorkspacePath> {
        journals_of(path).into_iter().find(|it| {
            self.blocked_paths.contains(it)
                && self.index.latest_arrivals.contains_key(it)
                && as_std_path(it).is_file()
                && !has_no_transaction(it)
        })
    }

    /// Whether a new file goes to the trash even if it may be the last copy of another: a journal beside a
    /// database that is back, or what makes a directory outside the project an environment, which is shipped whole.
    fn endangers_originals(&self, change: &PendingChange<'_>) -> bool {
        let is_marker = |name: &[u8]| ENVIRONMENT_MARKERS.iter().any(|it| name == it.as_bytes());
        let is_new = matches!(
            change.change,
            RecordedChange::Placed {
                old: None,
                content: Some(_),
                ..
            }
        );
        is_new
            && (database_of_journal(change.path).is_some_and(|it| self.has_restored(&it))
                || (!self.selector.is_in_project(change.path)
                    && change.path.components().any(is_marker)))
    }

    fn revert_placement(
        &mut self,
        change: &PendingChange<'_>,
        current: Option<FileStatus>,
        new: &FileStatus,
        old: Option<&Original>,
    ) -> StepResult {
        if let Some((current, old)) = current.zip(old)
            && is_original(&current, old)
            && !self.differs_from_spare_copy(change.path, old)?
        {
            self.note_return(change.path, old, &current);
            self.remove_unneeded_link(change, old)?;
            return self.remove_spare_link(old);
        }
        let identity = self.index.identity(change.path, new);
        if self.pinned_inodes.contains(&identity) {
            return Err(SkipReason::Consequence);
        }
        if current.is_none() && old.is_none() {
            self.check_will_not_return(change)?;
        }
        let is_moved = self.moved_inodes.contains(&(change.task, identity));
        if let Some(current) = current {
            // An equal file in its place may be the only copy of something else.
            let is_copy = current.inode != new.inode
                && (is_moved || self.tree.has_stable_inodes(change.path));
            // No delivery sets those on the content that it writes.
            let has_later_attributes =
                change.change.writes_content() && has_user_attributes(as_std_path(change.path));
            if is_copy
                || has_later_attributes
                || current.mode != new.mode
                || !self.is_as_delivered(change, &current, new)?
            {
                return Err(SkipReason::Changed);
            }
            let is_last_link = !is_moved
                && new.links > 1
                && (self.count_names(change.path, &current) == 1
                    || !self.has_lasting_name(change.task, change.path, &current));
            let may_be_converted = old.is_none()
                && self.unrestored_tasks.contains(&change.task)
                && !self.endangers_originals(change);
            if is_last_link || (!is_moved && may_be_converted) {
                return Err(SkipReason::MayBeLastCopy);
            }
            // The program's next writes would end up in the trash.
            if self.count_names(change.path, &current) == 1
                && is_open_for_writing(&mut self.tree, change.path)
            {
                return Err(SkipReason::OpenForWriting);
            }
        }
        let source = old.map(|old| self.find_original(change, old)).transpose()?;
        if let Some(current) = current {
            self.discard(change.task, change.path, &current)?;
            let action = match is_moved {
                true => UndoAction::MovedBack,
                false => UndoAction::Removed,
            };
            self.note(change.path, action);
        }
        match source.zip(old) {
            Some((source, old)) => self.restore(&source, change.path, old),
            None => Ok(()),
        }
    }

    /// What a run has created and a later one has removed comes back when that is undone.
    fn check_will_not_return(&self, change: &PendingChange<'_>) -> StepResult {
        match self.other_removals.get(change.path) {
            Some(removal) if removal.time >= change.delivery.started_at => {
                Err(SkipReason::TakenByLaterJob(removal.job.clone()))
            }
            _ => Ok(()),
        }
    }

    /// The number of a file's hard links, without those that other runs have moved to the trash.
    fn count_names(&mut self, path: &WorkspacePath, status: &FileStatus) -> u64 {
        if status.links == 1 {
            return 1;
        }
        let trashed_links = self
            .trashed_links
            .get_or_insert_with(|| self.trash.count_links_of_other_runs());
        let metadata = as_std_path(path).symlink_metadata().ok();
        let trashed = metadata.and_then(|it| trashed_links.get(&(it.dev(), status.inode)));
        status.links.saturating_sub(*trashed.unwrap_or(&0)).max(1)
    }

    fn revert_removal(
        &mut self,
        change: &PendingChange<'_>,
        current: Option<FileStatus>,
        old: &Original,
    ) -> StepResult {
        match current {
            Some(current)
                if is_original(&current, old)
                    && !self.differs_from_spare_copy(change.path, old)? =>
            {
                self.note_return(change.path, old, &current);
                self.remove_unneeded_link(change, old)?;
                self.remove_spare_link(old)
            }
            Some(_) => Err(SkipReason::Occupied),
            None if self
                .unguarded_directories
                .iter()
                .any(|it| change.path.starts_with(it)) =>
            {
                Err(SkipReason::MissingIgnoreFile)
            }
            None => {
                let source = self.find_original(change, old)?;
                self.restore(&source, change.path, old)
            }
        }
    }

    /// Returns the path from which an original can be renamed to its place.
    fn find_original(
        &mut self,
        change: &PendingChange<'_>,
        old: &Original,
    ) -> StepResult<WorkspacePath> {
        if self.has_lost_exclusion(change.path, old) || self.has_excluded_copy(change, old)? {
            return Err(SkipReason::NoLongerExcluded);
        }
        if let Some(environment) = self.find_later_environment(change) {
            return Err(SkipReason::InLaterEnvironment(environment));
        }
        match &old.fate {
            OriginalFate::Kept(kept) if self.status(kept)?.is_some() => Ok(kept.clone()),
            OriginalFate::Kept(_) | OriginalFate::NotKept | OriginalFate::LeftInPlace => {
                Err(SkipReason::Consequence)
            }
            OriginalFate::Moved(_) => match self.find_moved_file(change, old) {
                Err(reason @ SkipReason::MovedAndChanged) => {
                    self.copy_of_moved_file(old).ok_or(reason)
                }
                found => found,
            },
        }
    }

    fn restore(
        &mut self,
        source: &WorkspacePath,
        path: &WorkspacePath,
        old: &Original,
    ) -> StepResult {
        let is_edited_cache = old.status.is_directory()
            && old.content.is_some()
            && hash_stamps(source) != old.content;
        let mut source = match old.fate {
            OriginalFate::Kept(_) => self.intact_version(source, &old.status)?.filter(|_| !is_edited_cache).unwrap_or_else(|| {
                let path = path.display_from(&self.base);
                self.report.skipped.push(format!("`{path}` is back, but has been edited since the job, through an open file or another hard link"));
                source.clone()
            }),
            _ => source.clone(),
        };
        let mut needs_spare_copy = false;
        if let OriginalFate::Kept(kept) = &old.fate
            && *kept != source
        {
            // Its other names may be gone by now, or in the trash too.
            let edited = self.status(kept)?;
            if edited.is_some_and(|it| self.count_names(kept, &it) > 1) {
                self.warn_about_edited_original(path, kept);
            } else {
                // The program may still be writing, and no other name leads to its data.
                let path = path.display_from(&self.base);
                self.report.skipped.push(format!("`{path}` is back, but has been edited since the job, through an open file or another hard link; the original is `{source}`"));
                source = kept.clone();
                needs_spare_copy = true;
            }
        }
        if !self.simulate(path, Some(old.status)) {
            let is_copy = self
                .status(&source)?
                .is_some_and(|it| it.inode != old.status.inode);
            self.rename_back(&source, path, &old.status)?;
            if let Some(owner) = old.status.owner.filter(|_| is_copy) {
                self.report_other_owner(path, owner)?;
            }
            let is_copy_of_moved_file = old.copy.as_ref().is_some_and(|(it, _)| *it == source);
            if is_copy_of_moved_file && self.index.had_other_names(path, &old.status) {
                let path = path.display_from(&self.base);
                self.report.warnings.push(format!(
                    "`{path}` is back as a copy, which is no longer a hard link to other files"
                ));
            }
            if old.status.links > 1 && !needs_spare_copy {
                let _may_be_absent = self.tree.remove_file(&spare_copy_path(&source)?);
            }
        }
        let copy = old.copy.as_ref().filter(|(copy, _)| *copy == source);
        self.note_return(path, old, copy.map_or(&old.status, |(_, status)| status));
        self.note(path, UndoAction::Restored);
        Ok(())
    }

    fn warn_about_edited_original(&mut self, path: &WorkspacePath, kept: &WorkspacePath) {
        let path = path.display_from(&self.base);
        self.report.warnings.push(format!(
            "the original `{path}` has been edited since the job; that version is `{kept}`"
        ));
    }

    /// Names the edited originals whose copies an earlier undo has restored. It may have been killed
    /// before it could.
    fn repeat_warnings_about_edits(&mut self) {
        for entry in self.entries {
            if let UndoRecord::Change { path, change, .. } = &entry.record
                && entry.state == RecordState::Undone
                && let Some(old) = change.original()
                && let OriginalFate::Kept(kept) = &old.fate
                && let Ok(copy) = spare_copy_path(kept)
                && matches!(self.differs_from_spare_copy(path, old), Ok(true))
            {
                let path = path.display_from(&self.base);
                self.report.warnings.push(format!(
                    "`{path}` has been edited since the job; the original is `{copy}`"
                ));
            }
            if let UndoRecord::Change { path, change, .. } = &entry.record
                && let Some(old) = change.original().filter(|it| it.status.links > 1)
                && let OriginalFate::Kept(kept) = &old.fate
                && let (Ok(Some(in_trash)), Ok(Some(current))) =
                    (self.status(kept), self.status(path))
                && in_trash.inode == old.status.inode
                && current.inode != old.status.inode
                && has_same_stamp(&current, &old.status)
                && (entry.state == RecordState::Undone || !has_same_stamp(&in_trash, &old.status))
            {
                self.warn_about_edited_original(path, kept);
            }
        }
    }

    /// The original that is `kept`, or its copy if it has been edited through another hard link.
    fn intact_version(
        &mut self,
        kept: &WorkspacePath,
        original: &FileStatus,
    ) -> io::Result<Option<WorkspacePath>> {
        let copy = spare_copy_path(kept)?;
        let is_intact = |it: FileStatus| it.is_directory() || has_same_stamp(&it, original);
        let seems_unedited = self.status(kept)?.is_some_and(is_intact);
        if !self.status(&copy)?.is_some_and(is_intact) {
            return Ok(seems_unedited.then(|| kept.clone()));
        }
        // Tag editors keep the size and the time.
        let is_unedited = seems_unedited && self.continues_with(kept, original, 0, &copy)?;
        Ok(Some(if is_unedited { kept.clone() } else { copy }))
    }

    /// Whether the file at `path` has been edited through another hard link, with its size and time kept.
    fn differs_from_spare_copy(
        &mut self,
        path: &WorkspacePath,
        old: &Original,
    ) -> io::Result<bool> {
        let OriginalFate::Kept(kept) = &old.fate else {
            return Ok(false);
        };
        if old.status.kind == LocalFileKind::Symlink && !self.is_simulated(path) {
            let texts = [path, kept].map(|it| self.tree.read_link(it));
            return Ok(matches!(texts, [Ok(current), Ok(original)] if current != original));
        }
        let mut copy = spare_copy_path(kept)?;
        // After a remount, the task's file may have got the original's inode number.
        if old.status.kind == LocalFileKind::Regular
            && !self.tree.has_stable_inodes(path)
            && self.status(&copy)?.is_none()
        {
            copy = kept.clone();
        }
        let is_complete = self
            .status(&copy)?
            .is_some_and(|it| has_same_stamp(&it, &old.status));
        Ok(is_complete
            && !self.is_simulated(path)
            && !self.continues_with(path, &old.status, 0, &copy)?)
    }

    /// Records that an original is at its former path, unless the `current` file is only its copy.
    fn note_return(&mut self, path: &WorkspacePath, old: &Original, current: &FileStatus) {
        if matches!(old.fate, OriginalFate::Moved(_)) && current.inode == old.status.inode {
            self.returned_inodes
                .insert(self.index.identity(path, &old.status));
        }
    }

    /// Removes the trash's link to an original that was never replaced or removed.
    fn remove_spare_link(&mut self, old: &Original) -> StepResult {
        if let OriginalFate::Kept(kept) = &old.fate
            && !self.is_dry_run()
            && self
                .status(kept)?
                .is_some_and(|it| it.inode == old.status.inode)
            && self.tree.link_count(kept).is_some_and(|it| it > 1)
        {
            self.tree.remove_file(kept)?;
        }
        Ok(())
    }

    /// Moves a file to the trash, unless it is certain to have another name.
    fn discard(
        &mut self,
        task: TaskResultId,
        path: &WorkspacePath,
        status: &FileStatus,
    ) -> io::Result<()> {
        if self.simulate(path, None) {
            return Ok(());
        }
        // The undo of another run may be about to remove the other name.
        if (status.links > 1 || !self.tree.has_stable_inodes(path))
            && let Some(_lock) = self.lock_hard_links()
            && let Some(links) = self.tree.link_count(path)
            && self.count_names(path, &FileStatus { links, ..*status }) > 1
            && self.has_lasting_name(task, path, status)
        {
            return self.unlink(task, path, status);
        }
        self.move_to_trash(task, path, status)
    }

    fn move_to_trash(
        &mut self,
        task: TaskResultId,
        path: &WorkspacePath,
        status: &FileStatus,
    ) -> io::Result<()> {
        let kept = self.trash.allot(task, path, status, TrashPurpose::Undo);
        let kept = kept.map_err(KeepError::into_io)?;
        // An earlier undo of the same run may have put another version there.
        let kept = self.tree.unused_path(&kept, "")?;
        match self.tree.rename_examined(path, status, &kept) {
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                self.rename_or_copy(path, &kept)
            }
            renamed => renamed,
        }
    }

    /// Removes one of a file's names by way of the trash, unless that has no room for a directory.
    fn unlink(
        &mut self,
        task: TaskResultId,
        path: &WorkspacePath,
        status: &FileStatus,
    ) -> io::Result<()> {
        let allotted = self
            .trash
            .allot(task, path, status, TrashPurpose::MovedOriginal);
        let Ok(kept) = allotted else {
            self.tree.check_unchanged(path, status)?;
            return self.tree.remove_file(path);
        };
        let directory = kept.parent().unwrap_or_else(WorkspacePath::root);
        let stem = directory.join(UNLINKED_NAME.as_bytes());
        let temporary = self
            .tree
            .unused_path(&stem.map_err(io::Error::other)?, "")?;
        self.tree.remove_examined(path, status, &temporary)
    }

    /// Finishes what an interrupted [`Self::unlink`] has begun.
    fn remove_unlinked_names(&mut self) -> io::Result<()> {
        let directories = Vec::from_iter(self.trash.directories(MOVING_DIRECTORY));
        for entry in directories.iter().flat_map(|it| it.read_dir()).flatten() {
            let path = to_workspace_path(&entry?.path())?;
            let name = path.file_name().unwrap_or_default();
            if name.starts_with(UNLINKED_NAME.as_bytes())
                && let Some(status) = self.tree.status(&path)?
            {
                match status.links {
                    1 => self.move_to_trash(TaskResultId(0), &path, &status)?,
                    _ => self.tree.remove_file(&path)?,
                }
            }
        }
        Ok(())
    }

    /// Whether another hard link to a file is more than the name under which FUSE keeps a deleted file
    /// while it is open.
    fn has_lasting_name(
        &mut self,
        task: TaskResultId,
        path: &WorkspacePath,
        status: &FileStatus,
    ) -> bool {
        let identity = self.index.identity(path, status);
        if !is_on_emulated_file_system(path) || self.moved_inodes.contains(&(task, identity)) {
            return true;
        }
        let by_inode = self
            .names_by_inode
            .get_or_insert_with(|| find_names_by_inode(&self.run_directory));
        let mut names = by_inode.get(&status.inode).into_iter().flatten();
        names.any(|name| {
            name != path
                && self
                    .tree
                    .status(name)
                    .ok()
                    .flatten()
                    // Its cached time may be out of date.
                    .is_some_and(|it| it.inode == status.inode)
        })
    }

    /// Keeps other undos from deleting hard links until the returned file is closed. After one
    /// failure, which gets a warning, it does not try again.
    fn lock_hard_links(&mut self) -> Option<File> {
        if self.has_failed_to_lock {
            return None;
        }
        let locked = lock_with_timeout(self.trash.main_root()).inspect_err(|error| {
            self.has_failed_to_lock = true;
            self.report.warnings.push(format!(
                "files may keep a hard link in the trash, which cannot be locked: {error}"
            ));
        });
        locked.ok()
    }

    /// Only root can give a copy or a new directory to another user, or to any group.
    fn report_other_owner(&mut self, path: &WorkspacePath, former: FileOwner) -> io::Result<()> {
        if self
            .status(path)?
            .is_some_and(|it| it.owner != Some(former))
        {
            let (path, FileOwner { uid, gid }) = (path.display_from(&self.base), former);
            self.report.skipped.push(format!(
                "`{path}` is back, but no longer belongs to user {uid} and group {gid}"
            ));
        }
        Ok(())
    }

    /// Whether a file is as a change has left it. Its size and time do not tell, because tag editors
    /// and `rsync -t` keep both.
    fn is_as_delivered(
        &mut self,
        change: &PendingChange<'_>,
        current: &FileStatus,
        delivered: &FileStatus,
    ) -> io::Result<bool> {
        if !has_same_stamp(current, delivered) {
            return Ok(false);
        }
        let (offset, expected) = match *change.change {
            RecordedChange::Placed { content, .. }
            | RecordedChange::Overwritten { content, .. } => (0, content),
            RecordedChange::Appended { old, content, .. } => (old.len, content),
            _ => (0, None),
        };
        let Some(expected) = expected.filter(|_| !self.is_simulated(change.path)) else {
            return Ok(true);
        };
        let mut file = match self.tree.open(change.path, OFlags::RDONLY) {
            // A task may leave a file unreadable. If it has been edited, it still goes to the trash.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(true),
            opened => opened?,
        };
        file.seek(SeekFrom::Start(offset))?;
        has_hash(file, &expected)
    }

    /// Whether all of the file after `offset` is the start of the file at `source`.
    fn continues_with(
        &mut self,
        path: &WorkspacePath,
        status: &FileStatus,
        offset: u64,
        source: &WorkspacePath,
    ) -> io::Result<bool> {
        let len = status.len.saturating_sub(offset);
        let is_long_enough = self.status(source)?.is_some_and(|it| it.len >= len);
        if status.kind != LocalFileKind::Regular || !is_long_enough {
            return Ok(false);
        }
        let source = self.tree.open(source, OFlags::RDONLY)?;
        contains_at(&self.tree.open(path, OFlags::RDONLY)?, offset, &source, len)
    }

    /// The kernel drops the setgid bit without an error if the user is not in the file's group.
    fn restore_mode(&mut self, path: &WorkspacePath, mode: u32) -> io::Result<()> {
        self.tree.set_mode(path, mode)?;
        let lacks_setgid = |status: FileStatus| mode & !status.mode & 0o2000 != 0;
        if self.tree.status(path)?.is_some_and(lacks_setgid) {
            let path = path.display_from(&self.base);
            self.report.skipped.push(format!(
                "`{path}` is back without its setgid bit, which only a member of its group can set"
            ));
        }
        Ok(())
    }

    fn revert_metadata(
        &mut self,
        path: &WorkspacePath,
        current: Option<FileStatus>,
        old: &FileStatus,
        mode: Option<u32>,
        modified: Option<FileTime>,
    ) -> StepResult {
        let Some(current) = current else {
            return Ok(());
        };
        // A directory's time follows its entries, and is restored at the end.
        let has_known_content = old.is_directory()
            || current.len == old.len
                && (current.modified == old.modified
                    || modified.is_some_and(|it| is_stored_as(it, current.modified)));
        let has_known_mode =
            mode.is_none_or(|mode| current.mode == mode || current.mode == old.mode);
        if current.kind != old.kind || !has_known_content || !has_known_mode {
            return Err(SkipReason::Changed);
        }
        let restored = FileStatus {
            mode: mode.map_or(current.mode, |_| old.mode),
            modified: old.modified,
            ..current
        };
        if !self.simulate(path, Some(restored)) {
            if restored.mode != current.mode {
                self.restore_mode(path, restored.mode)?;
            }
            if restored.modified != current.modified && !old.is_directory() {
                self.tree.set_modified(path, restored.modified)?;
            }
        }
        if !old.is_directory() {
            self.note(path, UndoAction::Restored);
        }
        Ok(())
    }

    fn has_restored(&self, path: &WorkspacePath) -> bool {
        self.report.actions.get(&path.display_from(&self.base)) == Some(&UndoAction::Restored)
    }

    fn note(&mut self, path: &WorkspacePath, action: UndoAction) {
        self.report
            .actions
            .insert(path.display_from(&self.base), action);
    }

    fn status(&mut self, path: &WorkspacePath) -> io::Result<Option<FileStatus>> {
        match self.simulated.as_ref().and_then(|it| it.get(path)) {
            Some(status) => Ok(*status),
            None => self.tree.status(path),
        }
    }

    /// In a dry run, pretends that `status` is at `path`, and returns `true`.
    fn simulate(&mut self, path: &WorkspacePath, status: Option<FileStatus>) -> bool {
        let simulated = self.simulated.as_mut();
        simulated
            .map(|it| it.insert(path.clone(), status))
            .is_some()
    }

    fn is_simulated(&self, path: &WorkspacePath) -> bool {
        self.simulated
            .as_ref()
            .is_some_and(|it| it.contains_key(path))
    }

    const fn is_dry_run(&self) -> bool {
        self.simulated.is_some()
    }
}

impl RecordedChange {
    /// Whether undoing it would replace or remove the content of the file that is now at its path.
    fn may_have_written(&self, current: &FileStatus) -> bool {
        match self {
            Self::Placed { old: None, .. } => true,
            Self::Placed { old: Some(old), .. } | Self::Overwritten { old, .. } => {
                !current.is_unchanged_since(&old.status)
            }
            Self::Appended { old, .. } => current.len != old.len,
            _ => false,
        }
    }

    const fn writes_content(&self) -> bool {
        matches!(
            self,
            Self::Placed {
                content: Some(_),
                ..
            } | Self::Appended { .. }
                | Self::Overwritten { .. }
        )
    }

    fn seals_directory(&self) -> bool {
        matches!(self, Self::Metadata { old, mode: Some(mode), .. } if old.is_directory() && *mode & 0o100 == 0)
    }

    const fn original(&self) -> Option<&Original> {
        match self {
            Self::Placed { old, .. } => old.as_ref(),
            Self::Removed(old) | Self::Journaled(old) | Self::Overwritten { old, .. } => Some(old),
            _ => None,
        }
    }
}

/// The changes that have not been undone, in order. `delivered_at` stands in for times that the log lacks.
fn pending_changes(entries: &[LogEntry], delivered_at: FileTime) -> Vec<PendingChange<'_>> {
    let mut changes: Vec<PendingChange<'_>> = Vec::new();
    let mut latest_writes = HashMap::new();
    let mut batch_start = 0;
    let mut span = DeliverySpan {
        started_at: delivered_at,
        end_offset: u64::MAX,
    };
    let mut next_deliveries = entries
        .iter()
        .filter(|it| matches!(it.record, UndoRecord::Delivery(_)))
        .skip(1);
    for entry in entries {
        match &entry.record {
            UndoRecord::Change {
                task, path, change, ..
            } => {
                if matches!(
                    **change,
                    RecordedChange::Appended { .. } | RecordedChange::Overwritten { .. }
                ) {
                    latest_writes.insert(path, changes.len());
                }
                changes.push(PendingChange {
                    entry,
                    task: *task,
                    path,
                    change,
                    written: None,
                    delivery: span,
                    delivered_at,
                });
            }
            UndoRecord::Written { path, status } => {
                // A resumed delivery logs it again, possibly after it has set the file's time.
                if let Some(position) = latest_writes.get(path) {
                    changes[*position].written.get_or_insert(status);
                }
            }
            UndoRecord::Delivery(delivery) => {
                span = DeliverySpan {
                    started_at: delivery.started_at.unwrap_or(delivered_at),
                    end_offset: next_deliveries.next().map_or(u64::MAX, |it| it.offset),
                }
            }
            UndoRecord::BatchEnd(time) => {
                for change in &mut changes[batch_start..] {
                    change.delivered_at = *time;
                }
                batch_start = changes.len();
            }
            UndoRecord::Directory { .. } | UndoRecord::Inputs { .. } => {}
        }
    }
    // An unfinished move ends by replacing its link to an ignore file by a copy. That takes the link's
    // turn, when it is known which of the excluded files stay.
    let mut first_placements = HashMap::new();
    for change in changes.iter().rev().filter(|it| creates_ignore_file(it)) {
        first_placements.insert((change.task, change.path), change.entry.offset);
    }
    changes.sort_by_key(|change| match creates_ignore_file(change) {
        true => first_placements[&(change.task, change.path)],
        false => change.entry.offset,
    });
    changes.retain(|change| change.entry.state != RecordState::Undone);
    changes
}

/// Moves each removal of a journal before its task's change to the database, so that it is undone after that.
/// In between, a query would otherwise merge the journal into the task's database.
fn with_journals_before_databases(changes: Vec<PendingChange<'_>>) -> Vec<PendingChange<'_>> {
    let mut latest_positions = HashMap::new();
    let mut ranked = Vec::with_capacity(changes.len());
    for (position, change) in changes.into_iter().enumerate() {
        let is_kept = |old: &Original| matches!(old.fate, OriginalFate::Kept(_));
        let database_position = database_of_journal(change.path)
            .filter(|_| matches!(change.change, RecordedChange::Removed(old) if is_kept(old)))
            .and_then(|database| latest_positions.get(&(change.task, database)).copied());
        ranked.push((
            database_position.map_or((position, 1), |it| (it, 0)),
            change,
        ));
        if !matches!(change.change, RecordedChange::Metadata { .. }) {
            latest_positions.insert((change.task, change.path.clone()), position);
        }
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, change)| change).collect()
}

/// The user's entries below a directory.
fn find_names_by_inode(directory: &WorkspacePath) -> HashMap<u64, Vec<WorkspacePath>> {
    let entries = walkdir::WalkDir::new(as_std_path(directory))
        .into_iter()
        .filter_entry(|entry| {
            let name = entry.file_name().as_encoded_bytes();
            !is_reserved_name(name) && !is_deleted_file_name(name)
        });
    let mut names: HashMap<_, Vec<_>> = HashMap::new();
    for entry in entries.flatten() {
        if let (Ok(metadata), Ok(path)) = (entry.metadata(), to_workspace_path(entry.path())) {
            names.entry(metadata.ino()).or_default().push(path);
        }
    }
    names
}

fn lock_with_timeout(directory: &Path) -> io::Result<File> {
    let file = File::open(directory)?;
    let started = Instant::now();
    while started.elapsed() < LOCK_TIMEOUT {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_POLL_INTERVAL),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    Err(io::Error::other(format!(
        "another process has held it for {} s",
        LOCK_TIMEOUT.as_secs()
    )))
}

fn creates_ignore_file(change: &PendingChange<'_>) -> bool {
    is_ignore_file(change.path) && matches!(change.change, RecordedChange::Placed { old: None, .. })
}

/// Whether the rest of a file has the `expected` hash.
fn has_hash(file: File, expected: &Hash) -> io::Result<bool> {
    let actual = blake3::Hasher::new().update_reader(file)?.finalize();
    Ok(actual.as_bytes() == expected.as_bytes())
}

/// Whether `current` is the original, or the copy that an undo has put in its place.
fn is_original(current: &FileStatus, old: &Original) -> bool {
    if old.status.is_directory() {
        // The number of a deleted inode is often reused.
        return current.is_directory()
            && (current.inode, current.modified) == (old.status.inode, old.status.modified);
    }
    current.is_unchanged_since(&old.status)
        || old
            .copy
            .as_ref()
            .is_some_and(|(_, copy)| current.is_unchanged_since(copy))
}

/// Ignores the inode, which some file systems do not keep from one mount to the next.
fn has_same_stamp(current: &FileStatus, expected: &FileStatus) -> bool {
    (current.kind, current.len, current.modified)
        == (expected.kind, expected.len, expected.modified)
}

/// Some file systems round times down: FAT to two seconds, and others to a power of ten.
fn is_stored_as(requested: FileTime, stored: FileTime) -> bool {
    let round = |unit: u32| FileTime {
        nanoseconds: requested.nanoseconds / unit * unit,
        ..requested
    };
    let even = FileTime {
        seconds: requested.seconds & !1,
        nanoseconds: 0,
    };
    stored == even || (0..=9).any(|exponent| stored == round(10_u32.pow(exponent)))
}
