//! Keeps an undo from corrupting a database or a repository that has been used since the run. Its
//! newer files depend on ones that look unchanged.

use std::collections::{BTreeMap, HashSet};

use swarm_protocol::workspace::{FileTime, WorkspacePath};
use swarm_workspace::selector::is_reserved_name;
use walkdir::WalkDir;

use super::exclusions::change_time;
use super::index::UndoLogIndex;
use super::{PendingChange, SkipReason, StepResult};
use crate::files::compound::{database_companions, is_repository};
use crate::files::trash::log::{RecordState, RecordedChange};
use crate::files::tree::{FileStatus, LocalFileKind, as_std_path, to_workspace_path};

/// Finds the files that another program has written since a delivery began.
#[derive(Default)]
pub(super) struct DependentFileFinder<'a> {
    /// The files whose modification times are the run's, although the index may lack them.
    unlogged_paths: HashSet<&'a WorkspacePath>,
    /// Whether each directory is a repository with a file that is newer than a time.
    changed_repositories: BTreeMap<(WorkspacePath, FileTime), bool>,
}

impl<'a> DependentFileFinder<'a> {
    pub(super) fn new(changes: &[PendingChange<'a>], index: &UndoLogIndex<'_>) -> Self {
        let lacks_time = |it: &&PendingChange<'a>| match it.change {
            RecordedChange::Appended { .. } | RecordedChange::Overwritten { .. } => {
                it.written.is_none() || it.entry.state == RecordState::Started
            }
            RecordedChange::Metadata { .. } => index.logged_times[it.path].is_empty(),
            _ => false,
        };
        Self {
            unlogged_paths: changes
                .iter()
                .filter(lacks_time)
                .map(|it| it.path)
                .collect(),
            changed_repositories: BTreeMap::new(),
        }
    }

    /// Checks that no newer file depends on what a change has left at its path.
    pub(super) fn check_change(
        &mut self,
        change: &PendingChange<'_>,
        index: &UndoLogIndex<'_>,
    ) -> StepResult {
        match change.change {
            RecordedChange::Placed { old: None, .. }
            | RecordedChange::Appended { .. }
            | RecordedChange::CreatedDirectory => {
                self.check_removal(change.path, change.delivery_start, index)
            }
            // A repository can go back to an earlier state, as long as it keeps the objects.
            RecordedChange::Placed { .. }
            | RecordedChange::Overwritten { .. }
            | RecordedChange::Removed(_) => {
                self.check_database(change.path, change.delivery_start, index)
            }
            _ => Ok(()),
        }
    }

    /// Checks that no file which is newer than `time` depends on the one at `path`.
    pub(super) fn check_removal(
        &mut self,
        path: &WorkspacePath,
        time: FileTime,
        index: &UndoLogIndex<'_>,
    ) -> StepResult {
        self.check_database(path, time, index)?;
        let mut directories = path.ancestors().skip(1);
        match directories.find(|it| self.is_changed_repository(it, time, index)) {
            Some(repository) => Err(SkipReason::RepositoryChanged(repository)),
            None => Ok(()),
        }
    }

    fn check_database(
        &self,
        path: &WorkspacePath,
        time: FileTime,
        index: &UndoLogIndex<'_>,
    ) -> StepResult {
        let mut companions = database_companions(path).into_iter();
        match companions.find(|it| self.is_newer(it, time, index)) {
            Some(companion) => Err(SkipReason::DatabaseChanged(companion)),
            None => Ok(()),
        }
    }

    fn is_changed_repository(
        &mut self,
        directory: &WorkspacePath,
        time: FileTime,
        index: &UndoLogIndex<'_>,
    ) -> bool {
        let key = (directory.clone(), time);
        if let Some(is_changed) = self.changed_repositories.get(&key) {
            return *is_changed;
        }
        let entries = WalkDir::new(as_std_path(directory)).into_iter().flatten();
        let mut paths = entries.flat_map(|it| to_workspace_path(it.path()));
        let is_changed =
            is_repository(directory) && paths.any(|it| self.is_newer(&it, time, index));
        self.changed_repositories.insert(key, is_changed);
        is_changed
    }

    fn is_newer(&self, path: &WorkspacePath, time: FileTime, index: &UndoLogIndex<'_>) -> bool {
        let local = as_std_path(path);
        let Ok(status) = rustix::fs::lstat(local).map(|it| FileStatus::from_stat(&it)) else {
            return false;
        };
        let is_from_run = || {
            let times = index.logged_times.get(path);
            times.is_some_and(|it| it.contains(&status.modified))
                || self.unlogged_paths.contains(path)
                || path.components().any(is_reserved_name)
        };
        // An older file may be dated in the future.
        status.kind == LocalFileKind::Regular
            && status.modified > time
            && local
                .symlink_metadata()
                .is_ok_and(|it| change_time(&it) > time)
            && !is_from_run()
    }
}
