//! The files that count as one in an undo: a database with its journals, and a repository.
//!
//! A program changes such a unit without writing to the files that the run has touched. It commits a row to a new
//! journal, or makes a tag that needs the run's objects.

use std::collections::{HashMap, HashSet};
use std::os::unix::ffi::OsStrExt as _;

use swarm_protocol::workspace::{FileTime, WorkspacePath};
use swarm_workspace::selector::is_reserved_name;
use walkdir::WalkDir;

use super::steps::LoggedStep;
use crate::files::compound::{database_of_journal, is_repository, journals_of};
use crate::files::tree::{FileTree, as_std_path, to_workspace_path};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum CompoundFile {
    /// Any other file is taken for a database without journals.
    Database(WorkspacePath),
    Repository(WorkspacePath),
}

/// The units of a run's steps.
pub(super) struct CompoundFiles {
    by_path: HashMap<WorkspacePath, CompoundFile>,
    /// The members that the run has not touched, and that have been written since it began to change the unit.
    newer_members: HashMap<CompoundFile, Vec<WorkspacePath>>,
}

impl CompoundFiles {
    pub(super) fn find(steps: &[LoggedStep]) -> Self {
        let touched = HashSet::<_>::from_iter(steps.iter().flat_map(LoggedStep::paths));
        let mut repositories = HashMap::new();
        let mut tree = FileTree::default();
        let (mut by_path, mut newer_members) = (HashMap::new(), HashMap::new());
        for step in steps.iter().filter(|it| it.is_pending()) {
            for path in step.paths() {
                let mut is_known_repository = |it: &WorkspacePath| {
                    *repositories
                        .entry(it.clone())
                        .or_insert_with(|| is_repository(it))
                };
                let unit = match path
                    .ancestors()
                    .skip(1)
                    .filter(&mut is_known_repository)
                    .last()
                {
                    Some(repository) => CompoundFile::Repository(repository),
                    None => CompoundFile::Database(
                        database_of_journal(path).unwrap_or_else(|| path.clone()),
                    ),
                };
                newer_members.entry(unit.clone()).or_insert_with(|| {
                    let mut members = unit.members();
                    members.retain(|it| {
                        !touched.contains(it) && is_newer(&mut tree, it, step.started_at)
                    });
                    members
                });
                by_path.insert(path.clone(), unit);
            }
        }
        Self {
            by_path,
            newer_members,
        }
    }

    /// The units that a pending step changes.
    pub(super) fn of<'a>(&'a self, step: &'a LoggedStep) -> impl Iterator<Item = &'a CompoundFile> {
        step.paths().filter_map(|it| self.by_path.get(it))
    }

    /// The repositories that have newer members.
    pub(super) fn changed_repositories(&self) -> impl Iterator<Item = &WorkspacePath> {
        self.newer_members
            .iter()
            .filter_map(|(unit, members)| match unit {
                CompoundFile::Repository(directory) if !members.is_empty() => Some(directory),
                _ => None,
            })
    }

    pub(super) fn newer_members(&self, unit: &CompoundFile) -> &[WorkspacePath] {
        self.newer_members.get(unit).map_or(&[], Vec::as_slice)
    }
}

impl CompoundFile {
    /// The paths at which it may have files.
    fn members(&self) -> Vec<WorkspacePath> {
        match self {
            Self::Database(database) => [journals_of(database), vec![database.clone()]].concat(),
            Self::Repository(directory) => {
                let entries = WalkDir::new(as_std_path(directory)).into_iter();
                let entries =
                    entries.filter_entry(|it| !is_reserved_name(it.file_name().as_bytes()));
                entries
                    .flatten()
                    .flat_map(|it| to_workspace_path(it.path()))
                    .collect()
            }
        }
    }
}

/// A query may leave an empty journal, which changes nothing.
fn is_newer(tree: &mut FileTree, path: &WorkspacePath, time: Option<FileTime>) -> bool {
    let status = tree.status(path).ok().flatten();
    status.is_some_and(|it| !it.is_directory() && it.len > 0 && Some(it.modified) > time)
}
