//! Keeps an undo from corrupting a database or a repository that has been used since the run. Its
//! newer files depend on ones that look unchanged.

use std::collections::{BTreeMap, HashMap, HashSet};

use swarm_protocol::workspace::{FileTime, WorkspacePath};
use swarm_workspace::selector::is_reserved_name;
use walkdir::WalkDir;

use super::exclusions::change_time;
use super::index::UndoLogIndex;
use super::{DeliverySpan, PendingChange, SkipReason, StepResult};
use crate::files::apply::has_open_companion;
use crate::files::compound::{
    database_of_journal, files_of_same_database, has_no_transaction, is_repository,
};
use crate::files::trash::log::{RecordState, RecordedChange};
use crate::files::tree::{FileStatus, LocalFileKind, as_std_path, to_workspace_path};

/// Finds the files that another program has written since a delivery began.
#[derive(Default)]
pub(super) struct DependentFileFinder<'a> {
    /// The files whose modification times are the run's, although the index may lack them.
    unlogged_paths: HashSet<&'a WorkspacePath>,
    /// The old and new times of the files of which the run has changed only the metadata.
    touched_files: HashMap<&'a WorkspacePath, Vec<FileTime>>,
    /// What has happened since a delivery to each directory that may be a repository.
    repository_changes: BTreeMap<(WorkspacePath, DeliverySpan), RepositoryChange>,
}

/// What another program has changed in a repository, in order of severity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RepositoryChange {
    None,
    /// Only git's index or `FETCH_HEAD`, which editors refresh by themselves. The references can go back,
    /// but the objects must stay.
    Index,
    History,
}

impl<'a> DependentFileFinder<'a> {
    pub(super) fn new(changes: &[PendingChange<'a>], index: &UndoLogIndex<'_>) -> Self {
        let lacks_time = |it: &&PendingChange<'a>| match it.change {
            RecordedChange::Appended { .. } | RecordedChange::Overwritten { .. } => {
                it.written.is_none() || it.entry.state == RecordState::Started
            }
            _ => false,
        };
        let mut touched_files: HashMap<_, Vec<_>> = HashMap::new();
        for PendingChange { path, change, .. } in changes {
            if let RecordedChange::Metadata { old, modified, .. } = change
                && index.logged_times[path].is_empty()
            {
                let times = touched_files.entry(*path).or_default();
                times.push(old.modified);
                times.extend(*modified);
            }
        }
        Self {
            touched_files,
            unlogged_paths: changes
                .iter()
                .filter(lacks_time)
                .map(|it| it.path)
                .collect(),
            repository_changes: BTreeMap::new(),
        }
    }

    /// Checks that no newer file depends on what a change has left at its path.
    pub(super) fn check_change(
        &mut self,
        change: &PendingChange<'_>,
        index: &UndoLogIndex<'_>,
    ) -> StepResult {
        let tolerated = match change.change {
            RecordedChange::Metadata { .. } => return Ok(()),
            RecordedChange::Placed { old: None, .. } | RecordedChange::CreatedDirectory => {
                RepositoryChange::None
            }
            _ => RepositoryChange::Index,
        };
        self.check(change.path, change, tolerated, index)
    }

    /// Checks that no file which is newer than a `change` depends on the one at `path`.
    pub(super) fn check_removal(
        &mut self,
        path: &WorkspacePath,
        change: &PendingChange<'_>,
        index: &UndoLogIndex<'_>,
    ) -> StepResult {
        self.check(path, change, RepositoryChange::None, index)
    }

    fn check(
        &mut self,
        path: &WorkspacePath,
        change: &PendingChange<'_>,
        tolerated: RepositoryChange,
        index: &UndoLogIndex<'_>,
    ) -> StepResult {
        let delivery = change.delivery;
        if has_open_companion(path) {
            return Err(SkipReason::OpenForWriting);
        }
        // A backup that has been put in place keeps its old modification time.
        let is_replaced = |it: &WorkspacePath| {
            // A query leaves an empty journal.
            let is_idle_journal = database_of_journal(it).is_some()
                && !index.logged_times.contains_key(it)
                && has_no_transaction(it);
            !is_idle_journal
                && self.is_foreign(it, delivery, index, |_, changed| {
                    changed > delivery.started_at
                        && !change
                            .neighbors()
                            .is_some_and(|neighbors| neighbors.is_unchanged(it))
                })
        };
        let mut companions = files_of_same_database(path).into_iter();
        if let Some(companion) = companions.find(is_replaced) {
            return Err(SkipReason::DatabaseChanged(companion));
        }
        match path
            .ancestors()
            .find(|it| self.repository_change(it, delivery, index) > tolerated)
        {
            Some(repository) => Err(SkipReason::RepositoryChanged(repository)),
            None => Ok(()),
        }
    }

    fn repository_change(
        &mut self,
        directory: &WorkspacePath,
        delivery: DeliverySpan,
        index: &UndoLogIndex<'_>,
    ) -> RepositoryChange {
        let key = (directory.clone(), delivery);
        if let Some(change) = self.repository_changes.get(&key) {
            return *change;
        }
        let walk = is_repository(directory).then(|| {
            WalkDir::new(as_std_path(directory))
                .follow_root_links(false)
                .min_depth(1)
        });
        // A local clone, or the undo of a later run, renews only change times.
        let is_written =
            |modified: FileTime, changed: FileTime| modified.min(changed) > delivery.started_at;
        // git deletes the loose objects that are in a pack, which may be the run's.
        let has_lost_objects = |path: &WorkspacePath| {
            as_std_path(path).starts_with(as_std_path(directory).join("objects"))
                && !index.logged_times.contains_key(path)
                && rustix::fs::lstat(as_std_path(path)).is_ok_and(|stat| {
                    let status = FileStatus::from_stat(&stat);
                    status.is_directory() && status.modified > delivery.started_at
                })
        };
        let change = walk
            .into_iter()
            .flatten()
            .flatten()
            .flat_map(|entry| to_workspace_path(entry.path()))
            .filter(|path| {
                self.is_foreign(path, delivery, index, is_written) || has_lost_objects(path)
            })
            .map(|path| match path.file_name() {
                Some(b"index" | b"FETCH_HEAD") => RepositoryChange::Index,
                _ => RepositoryChange::History,
            })
            .max()
            .unwrap_or(RepositoryChange::None);
        self.repository_changes.insert(key, change);
        change
    }

    /// Whether a file is neither as the run has found it nor as it has left it. For one that is not in
    /// the log, `is_newer` decides by the modification time and the change time.
    fn is_foreign(
        &self,
        path: &WorkspacePath,
        delivery: DeliverySpan,
        index: &UndoLogIndex<'_>,
        is_newer: impl Fn(FileTime, FileTime) -> bool,
    ) -> bool {
        let local = as_std_path(path);
        let Ok(status) = rustix::fs::lstat(local).map(|it| FileStatus::from_stat(&it)) else {
            return false;
        };
        if status.kind != LocalFileKind::Regular
            || self.unlogged_paths.contains(path)
            || path.components().any(is_reserved_name)
        {
            return false;
        }
        if let Some(times) = self.touched_files.get(path) {
            return !times.contains(&status.modified);
        }
        // Another run may have given its own journal the time of the one that this run has removed.
        if database_of_journal(path).is_some() && index.is_other_than_removed(path, &status) {
            return true;
        }
        // Such a file is not restored, so its companions must not be either.
        if let Some(RecordedChange::Placed {
            new,
            old,
            content: Some(_),
            ..
        }) = index.latest_arrivals.get(path)
            && (old.is_some() || database_of_journal(path).is_some())
            && status.is_unchanged_since(new)
            && status.mode != new.mode
        {
            return true;
        }
        // What a later job has found may be the user's work between the two.
        match index.times_logged_before(path, delivery.end_offset) {
            times @ [_, ..] => !times.contains(&status.modified),
            // Undoing that job has renewed the change time.
            [] if index.logged_times.contains_key(path) => status.modified > delivery.started_at,
            [] => change_time(path).is_ok_and(|it| is_newer(status.modified, it)),
        }
    }
}
