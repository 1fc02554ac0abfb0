//! Lists the files that no line names, breadth first, and picks the smallest of them to send.
//!
//! Invariants:
//! - A directory is listed whole or not at all.
//! - The work depends on the limits below, not on the size of the user's tree.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::rc::Rc;

use swarm_protocol::workspace::WorkspacePath;

use super::CaptureError;
use super::file_system::{DirectoryKind, LocalFile, local_path};
use super::named::is_script;
use super::plan::{PathUse, WorkspacePlanner};
use crate::selector::{WithheldFileReason, is_credential, is_hidden, is_temporary_directory};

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
    /// The ordinary files that are placeholders only because of a directory around them.
    later_candidates: Vec<WorkspacePath>,
    /// The targets of the links among their hidden, ignored or withheld neighbors.
    private_targets: HashSet<WorkspacePath>,
    /// The devices and inodes of the files among those neighbors.
    private_inodes: HashSet<(u64, u64)>,
    /// The directories whose `.gitignore` has another name, through which it may change unnoticed.
    linked_rule_directories: HashSet<WorkspacePath>,
    /// What git ignores below those, or by a repository's patterns that lie elsewhere.
    ignored_by_linked_rules: Vec<WorkspacePath>,
}

impl WorkspacePlanner<'_> {
    /// Adds the listing and the small unnamed files to what all tasks get. `named_files` are those
    /// that go only to the tasks that name them.
    pub(super) fn add_unnamed_files(
        &mut self,
        named_files: &HashSet<&WorkspacePath>,
    ) -> Result<(), CaptureError> {
        let mut walk = ListingWalk::default();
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

        self.keep_aliases_on_demand(&walk)
            .map_err(CaptureError::PrivacyRecord)?;
        walk.candidates.retain(|(_, path, _)| {
            !named_files.contains(path) && !self.is_document_beside_script(path)
        });
        walk.candidates.retain(|(_, path, _)| {
            let file = self.file_system.file(path);
            let is_aliased = path
                .ancestors()
                .any(|it| walk.private_targets.contains(&it))
                || file.is_some_and(|it| walk.private_inodes.contains(&it.stamp.identity()));
            !is_aliased || self.is_within_operand(path)
        });
        self.send_smallest(walk.candidates);
        Ok(())
    }

    /// Records the files that are private only through a link, to them or to their patterns. They then stay
    /// private for everything that asks the selector, and whatever becomes of the links.
    fn keep_aliases_on_demand(&mut self, walk: &ListingWalk) -> io::Result<()> {
        let Some(state_directory) = self.request.state_directory else {
            return Ok(());
        };
        let files = walk.candidates.iter().map(|(_, path, _)| path);
        let hard_links = files.chain(&walk.later_candidates).filter(|path| {
            let file = self.file_system.file(path);
            file.is_some_and(|it| walk.private_inodes.contains(&it.stamp.identity()))
        });
        let mut aliases = Vec::from_iter(hard_links.chain(&walk.private_targets));
        aliases.extend(&walk.ignored_by_linked_rules);
        aliases.retain(|it| self.selector.is_in_project(it) && **it != self.working_directory);
        for path in aliases {
            self.selector.keep_on_demand(state_directory, path)?;
        }
        self.selector
            .keep_pattern_locations(state_directory, &self.working_directory)?;
        self.selector.sync_records()
    }

    /// Whether a file is outside the project, beside a script, and no script that a project would send.
    fn is_document_beside_script(&mut self, path: &WorkspacePath) -> bool {
        let is_within = |directories: &BTreeSet<_>, path: &WorkspacePath| {
            path.ancestors().any(|it| directories.contains(&it))
        };
        if self.selector.is_in_project(path)
            || !is_within(&self.script_directories, path)
            || is_within(&self.named_directories, path)
        {
            return false;
        }
        let mut inside = path
            .ancestors()
            .take_while(|it| !self.script_directories.contains(it));
        !(is_script(path) || self.quoted_neighbors.contains(path))
            || inside.any(|it| self.selector.is_hidden_or_git_ignored(&it, it != *path))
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
        let is_linked_rules = |(path, file): &(WorkspacePath, Rc<LocalFile>)| {
            let has_hard_links = || local_path(path).metadata().is_ok_and(|it| it.nlink() > 1);
            path.file_name() == Some(b".gitignore")
                && (file.file_type.is_symlink() || has_hard_links())
        };
        if children.iter().any(is_linked_rules) {
            walk.linked_rule_directories.insert(directory.clone());
        }
        let has_linked_rules = directory
            .ancestors()
            .any(|it| walk.linked_rule_directories.contains(&it));
        // A directory such as `..` is rarely meant as an input, so the project's rules hold there too.
        let is_around_project = !self.selector.is_in_project(directory)
            && directory.ancestors().any(|it| {
                self.named_directories.contains(&it) && self.working_directory.starts_with(&it)
            });
        for (path, file) in children {
            if self.home.as_ref() == Some(directory)
                && path.file_name().is_some_and(|it| it.starts_with(b"."))
            {
                continue;
            }
            if is_home {
                self.common.insert((PathUse::Visible, path.clone()));
            }
            let is_directory = file.file_type.is_dir();
            let is_named = self.is_within_operand(&path);
            let is_withheld = budget.is_none()
                || (!is_named && self.selector.is_sent_on_demand(&path, is_directory))
                || (is_around_project
                    && !is_named
                    && !self.working_directory.starts_with(&path)
                    && self.selector.is_hidden_or_git_ignored(&path, is_directory))
                // An imported package counts as a named directory.
                || self.selector.is_kept_unshipped(&path)
                || self.is_withheld(&path, is_directory)?;
            // The other links in a directory such as `build` lead to ordinary sources.
            let has_private_name = is_hidden(&path)
                || is_credential(&path)
                || (budget.is_none()
                    && !is_directory
                    && self.selector.is_in_project(&path)
                    && self.selector.is_private_entry(&path, false));
            if (is_withheld && budget.is_some()) || (budget.is_none() && has_private_name) {
                walk.private_inodes.insert(file.stamp.identity());
                let target = file
                    .file_type
                    .is_symlink()
                    .then(|| self.file_system.follow(&path))
                    .flatten();
                walk.private_targets
                    .extend(target.map(|it| it.path).filter(|it| !path.starts_with(it)));
            }
            if budget.is_none() && !has_private_name && file.file_type.is_file() {
                walk.later_candidates.push(path.clone());
            }
            if budget.is_some()
                && ((has_linked_rules
                    && self.selector.is_hidden_or_git_ignored(&path, is_directory))
                    || self
                        .selector
                        .is_ignored_by_distant_file(&path, is_directory))
            {
                walk.ignored_by_linked_rules.push(path.clone());
            }
            let budget = budget.filter(|_| !is_withheld);
            if is_directory {
                match self.file_system.directory_kind(&path) {
                    DirectoryKind::VersionControl => walk.version_control.push(path),
                    DirectoryKind::Cache => {}
                    _ => walk.pending.push_back((path, budget)),
                }
            } else if let Some(budget) = budget.filter(|_| file.file_type.is_file()) {
                walk.candidates.push((file.len(), path, budget));
            }
        }
        Ok(())
    }

    /// Whether a line names a path, or a directory around it, other than to work there.
    fn is_within_operand(&self, path: &WorkspacePath) -> bool {
        path.ancestors()
            .any(|it| self.named_paths.contains(&it) && !self.entered_directories.contains(&it))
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

    fn is_withheld(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
    ) -> Result<bool, CaptureError> {
        let reason = self.selector.withholds_entry(path, is_directory, None)?;
        Ok(reason.is_some() || self.home.as_ref() == Some(path))
    }

    /// Naming a directory does not override what withholds it or a directory around it.
    fn named_directory_budget(
        &mut self,
        directory: &WorkspacePath,
    ) -> Result<Option<ContentBudget>, CaptureError> {
        for ancestor in directory.ancestors() {
            if self.working_directory.starts_with(&ancestor) || self.is_protected(&ancestor) {
                break;
            }
            let kind = self.file_system.directory_kind(&ancestor);
            let reason = self.selector.withholds_entry(&ancestor, true, None)?;
            let is_withheld = reason != Some(WithheldFileReason::HiddenInHome)
                && self.is_withheld(&ancestor, true)?;
            // Only the user's own word overrides a record, not an entry of `sys.path` or a script's location.
            let is_recorded = self.selector.is_kept_on_demand(&ancestor)
                && !directory
                    .ancestors()
                    .any(|it| self.named_paths.contains(&it));
            if kind == DirectoryKind::VersionControl || is_withheld || is_recorded {
                return Ok(None);
            }
        }
        Ok(Some(ContentBudget::NamedDirectories))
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
