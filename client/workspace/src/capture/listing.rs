//! Lists the files that no line names, breadth first, and picks the smallest of them to send.
//!
//! Invariants:
//! - A directory is listed whole or not at all.
//! - The work depends on the limits below, not on the size of the user's tree.

use std::collections::{BTreeSet, HashSet, VecDeque};

use swarm_protocol::workspace::WorkspacePath;

use super::CaptureError;
use super::file_system::{DirectoryKind, local_path};
use super::named::is_script;
use super::plan::{PathUse, WorkspacePlanner};
use crate::selector::{is_hidden, is_temporary_directory, is_version_control_name};
use crate::state::is_node_data_directory;

/// Maximum number of listed entries, besides the children of the working directory. Each costs a
/// placeholder and a watch in every sandbox.
pub const LISTED_ENTRIES_MAX: usize = 10_000;
/// Maximum number of children with which the working directory itself is listed.
pub const WORKING_DIRECTORY_ENTRIES_MAX: usize = 50_000;
/// Maximum size of the unnamed files that are sent from the working directory. Named directories
/// together have the same budget again.
pub const UNNAMED_BYTES_MAX: u64 = 50_000_000;
/// The corresponding limit on the number of files.
pub const UNNAMED_FILES_MAX: usize = 2_000;

/// The part of [`LISTED_ENTRIES_MAX`] that subdirectories leave to the parents of named paths.
const PARENT_ENTRIES_RESERVED: usize = 1_000;
/// Maximum number of names that are read in vain, from directories that turn out not to fit.
const WASTED_NAMES_MAX: usize = 200_000;

/// The budget from which the files of a directory are sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ContentBudget {
    NamedDirectories,
    WorkingDirectory,
}

/// A directory to list. Without a budget, its files remain placeholders.
type PendingDirectory = (WorkspacePath, Option<ContentBudget>);

#[derive(Default)]
struct ListingWalk {
    pending: VecDeque<PendingDirectory>,
    version_control: Vec<WorkspacePath>,
    visited: HashSet<WorkspacePath>,
    remaining_entries: usize,
    wasted_names: usize,
    /// The files that may be sent, with their sizes.
    candidates: Vec<(u64, WorkspacePath, ContentBudget)>,
    /// The paths of the project that scripts mention.
    mentioned: BTreeSet<WorkspacePath>,
}

impl WorkspacePlanner<'_> {
    /// Adds the listing and the small unnamed files to what all tasks get. `named_files` are those
    /// that go only to the tasks that name them.
    pub(super) fn add_unnamed_files(
        &mut self,
        named_files: &HashSet<&WorkspacePath>,
    ) -> Result<(), CaptureError> {
        let mut walk = ListingWalk {
            mentioned: self.paths_mentioned_by_scripts()?,
            ..ListingWalk::default()
        };
        self.list_working_directory(&mut walk)?;
        walk.remaining_entries = LISTED_ENTRIES_MAX - PARENT_ENTRIES_RESERVED;
        for directory in (&self.named_directories | &self.script_directories)
            .into_iter()
            .rev()
        {
            if !self.is_protected(&directory) {
                let budget = self.named_directory_budget(&directory)?;
                walk.pending.push_front((directory, budget));
            }
        }
        self.add_mentioned_paths(&mut walk);
        self.list_pending(&mut walk)?;

        walk.remaining_entries += PARENT_ENTRIES_RESERVED;
        // Without its top level, git would conclude that there is no repository.
        let repository = self.enclosing_repository();
        let single_levels = repository
            .into_iter()
            .chain(self.working_directory.parent())
            .chain(walk.version_control.clone())
            .chain(self.parent_directories.clone());
        let mut in_version_control = VecDeque::new();
        for directory in single_levels {
            self.list(&directory, None, &mut walk)?;
            let subdirectories = walk.pending.drain(..);
            if walk.version_control.contains(&directory) {
                in_version_control.extend(subdirectories);
            }
        }
        walk.pending = in_version_control;
        self.list_pending(&mut walk)?;

        walk.candidates.retain(|(_, path, _)| {
            !named_files.contains(path) && !self.is_document_beside_script(path)
        });
        self.send_smallest(walk.candidates);
        Ok(())
    }

    fn add_mentioned_paths(&mut self, walk: &mut ListingWalk) {
        let budget = ContentBudget::NamedDirectories;
        for path in &walk.mentioned {
            self.common.insert((PathUse::Visible, path.clone()));
            match self
                .file_system
                .file(path)
                .filter(|it| it.file_type.is_file())
            {
                Some(file) => walk.candidates.push((file.len(), path.clone(), budget)),
                None => walk.pending.push_front((path.clone(), Some(budget))),
            }
        }
    }

    /// Whether a file is outside the project, beside a script, and no script that a project would send.
    fn is_document_beside_script(&self, path: &WorkspacePath) -> bool {
        let is_within = |directories: &BTreeSet<_>, path: &WorkspacePath| {
            path.ancestors().any(|it| directories.contains(&it))
        };
        !self.selector.is_in_project(path)
            && is_within(&self.script_directories, path)
            && !is_within(&self.named_directories, path)
            && !is_script(path)
            && !self.quoted_neighbors.contains(path)
    }

    fn list_working_directory(&mut self, walk: &mut ListingWalk) -> Result<(), CaptureError> {
        let directory = self.working_directory.clone();
        let budget = Some(ContentBudget::WorkingDirectory).filter(|_| self.sends_unnamed_files());
        walk.remaining_entries = WORKING_DIRECTORY_ENTRIES_MAX;
        self.list(&directory, budget, walk)?;
        if walk.wasted_names > 0 {
            self.warnings.insert(format!(
                "the working directory is unreadable or exceeds the limit of \
                 {WORKING_DIRECTORY_ENTRIES_MAX} entries, so tasks see only named files"
            ));
        }
        Ok(())
    }

    fn list_pending(&mut self, walk: &mut ListingWalk) -> Result<(), CaptureError> {
        while let Some((directory, budget)) = walk.pending.pop_front() {
            self.list(&directory, budget, walk)?;
        }
        Ok(())
    }

    /// Lists one directory if it fits, and queues its subdirectories.
    fn list(
        &mut self,
        directory: &WorkspacePath,
        budget: Option<ContentBudget>,
        walk: &mut ListingWalk,
    ) -> Result<(), CaptureError> {
        let is_exhausted = walk.wasted_names > WASTED_NAMES_MAX;
        if is_exhausted || !self.is_listable(directory) || walk.visited.contains(directory) {
            return Ok(());
        }
        // The children of a directory that is listed anyway cost nothing.
        let listed = (PathUse::Listed, directory.clone());
        let is_free = self.common.contains(&listed);
        let count_max = if is_free {
            usize::MAX
        } else {
            walk.remaining_entries
        };
        let Some(children) = self.children(directory, count_max) else {
            walk.wasted_names += walk.remaining_entries;
            return Ok(());
        };
        walk.visited.insert(directory.clone());
        walk.remaining_entries -= if is_free { 0 } else { children.len() };
        // Programs would find their settings and fail to read them, so the home directory is partial.
        let is_home = self.home.as_ref() == Some(directory) && !is_free;
        if !is_home {
            self.common.insert(listed);
        }
        for (path, file) in children {
            if self.home.as_ref() == Some(directory) && is_hidden(&path) {
                continue;
            }
            if is_home {
                self.common.insert((PathUse::Visible, path.clone()));
            }
            let is_directory = file.file_type.is_dir();
            let is_withheld = budget.is_none()
                || self.waits_for_demand(&path, is_directory, &walk.mentioned)
                || self.home.as_ref() == Some(&path)
                || (self.selector.withholds_entry(&path, is_directory, None)?).is_some();
            let budget = budget.filter(|_| !is_withheld);
            if is_directory {
                match self.file_system.directory_kind(&path) {
                    DirectoryKind::VersionControl => walk.version_control.push(path),
                    DirectoryKind::Cache => {}
                    // Each listing would otherwise contain the sandboxes of the earlier ones.
                    _ if is_withheld && is_node_data_directory(local_path(&path)) => {}
                    _ => walk.pending.push_back((path, budget)),
                }
            } else if let Some(budget) = budget.filter(|_| file.file_type.is_file()) {
                walk.candidates.push((file.len(), path, budget));
            }
        }
        Ok(())
    }

    /// Whether an entry is hidden or git-ignored, and is sent only once a task needs it. That does not
    /// hold in a directory that a line names, other than to work there.
    fn waits_for_demand(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
        mentioned: &BTreeSet<WorkspacePath>,
    ) -> bool {
        let is_wanted = |it: WorkspacePath| {
            (self.named_paths.contains(&it) && !self.entered_directories.contains(&it))
                || (mentioned.contains(&it) && !is_hidden(path))
        };
        !self.working_directory.starts_with(path)
            && !path.ancestors().any(is_wanted)
            && self.selector.is_hidden_or_git_ignored(path, is_directory)
    }

    fn is_listable(&mut self, directory: &WorkspacePath) -> bool {
        if self.used_share_of(directory).is_some() {
            return false;
        }
        let file = self.file_system.file(directory);
        *directory == self.working_directory
            || (file.is_some_and(|it| it.file_type.is_dir())
                && directory.mount_point().is_some()
                && !is_temporary_directory(directory)
                && self.file_system.directory_kind(directory) != DirectoryKind::VirtualEnvironment)
    }

    /// Naming a directory does not override what withholds it or a directory around it.
    fn named_directory_budget(
        &mut self,
        directory: &WorkspacePath,
    ) -> Result<Option<ContentBudget>, CaptureError> {
        let is_withheld = directory.components().any(is_version_control_name)
            || self.selector.withholds_needed(directory, true)?.is_some();
        Ok((!is_withheld).then_some(ContentBudget::NamedDirectories))
    }

    fn enclosing_repository(&mut self) -> Option<WorkspacePath> {
        let ancestors = self.working_directory.ancestors();
        let ancestors = Vec::from_iter(ancestors.take_while(|it| !self.is_protected(it)));
        let mut candidates = ancestors.iter().filter_map(|it| it.join(b".git").ok());
        let repository = candidates.find(|it| self.file_system.file(it).is_some())?;
        self.common.insert((PathUse::Visible, repository.clone()));
        Some(repository)
    }

    fn send_smallest(&mut self, mut candidates: Vec<(u64, WorkspacePath, ContentBudget)>) {
        candidates.retain(|(_, path, _)| !self.common.contains(&(PathUse::Sent, path.clone())));
        candidates.sort_unstable_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
        for budget in [
            ContentBudget::NamedDirectories,
            ContentBudget::WorkingDirectory,
        ] {
            let mut remaining_bytes = UNNAMED_BYTES_MAX;
            let files = candidates.iter().filter(|it| it.2 == budget);
            for (len, path, _) in files.take(UNNAMED_FILES_MAX) {
                let Some(remaining) = remaining_bytes.checked_sub(*len) else {
                    break;
                };
                remaining_bytes = remaining;
                self.common.insert((PathUse::Sent, path.clone()));
            }
        }
    }
}
