//! Turns misses into the additions for the next attempt, and into one question.
//!
//! A program usually stops at the first file that it lacks. So a miss adds its neighbors too,
//! instead of costing an attempt for each file.

use std::collections::{BTreeMap, BTreeSet};

use swarm_protocol::workspace::WorkspacePath;

use super::extension::WorkspaceExtender;
use super::{
    AUTOMATIC_BYTES_MAX, AUTOMATIC_ENTRIES_MAX, Addition, MissChecker, MissHandling, MissedPath,
};
use crate::capture::file_system::{DirectoryKind, LocalFileSystem, local_path};
use crate::selector::{is_base_directory, is_temporary_directory, is_version_control_name};

/// After misses in this many ordinary directories, the whole project is added.
const SCATTERED_DIRECTORIES_MIN: usize = 4;
/// With this many misses in a directory, the question is about the directory.
const SIBLINGS_MIN: usize = 3;

/// A file or directory that only the user can have sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathToAskFor {
    pub location: WorkspacePath,
    /// The size of what would be sent, in bytes. `None` if it has too many entries to count.
    pub len: Option<u64>,
    pub is_directory: bool,
}

impl MissChecker {
    /// Adds to the adjustments what the automatic misses call for. If their files are too large, they
    /// need consent instead.
    pub fn plan_additions(&mut self, misses: &mut [&mut MissedPath]) {
        let is_counted = |checker: &Self, miss: &MissedPath| {
            miss.handling == MissHandling::Automatic
                && miss.need == Addition::Content
                && !checker.is_allowed(&miss.location)
                && !checker.is_omitted(&miss.path)
        };
        let counted = misses.iter().filter(|it| is_counted(self, it));
        let needed = BTreeMap::from_iter(counted.map(|it| (it.location.clone(), it.len)));
        let needed_bytes = needed.values().copied().fold(0, u64::saturating_add);
        if needed_bytes > AUTOMATIC_BYTES_MAX || needed.len() > AUTOMATIC_ENTRIES_MAX {
            for miss in misses.iter_mut().filter(|it| is_counted(self, it)) {
                miss.handling = MissHandling::NeedsConsent;
            }
        } else if !self.has_room_for(needed_bytes, needed.len()) {
            // What earlier runs needed gives way.
            let additions = &mut self.adjustments.additions;
            additions.retain(|_, it| !matches!(it, Addition::Content | Addition::IgnoredDirectory));
        }

        let mut file_system = LocalFileSystem::default();
        for miss in misses
            .iter()
            .filter(|it| it.handling == MissHandling::Automatic)
        {
            if !self.is_omitted(&miss.path) {
                self.add_miss(miss);
            }
            if is_counted(self, miss) {
                self.add_neighbors(&mut file_system, &miss.location);
            }
        }
        self.add_project_if_scattered();
    }

    /// The paths for one question about all misses that need consent.
    pub fn paths_to_ask_for<'a>(
        &mut self,
        misses: impl Iterator<Item = &'a MissedPath>,
    ) -> Vec<PathToAskFor> {
        let misses = misses.filter(|it| it.handling == MissHandling::NeedsConsent);
        let locations = BTreeSet::from_iter(misses.map(|it| &it.location));
        let mut sibling_counts = BTreeMap::<_, usize>::new();
        for parent in locations.iter().filter_map(|it| it.parent()) {
            *sibling_counts.entry(parent).or_default() += 1;
        }
        let widen = |location: &&WorkspacePath| {
            let is_repository =
                |it: &WorkspacePath| it.file_name().is_some_and(is_version_control_name);
            let parent = location
                .parent()
                .filter(|it| sibling_counts[it] >= SIBLINGS_MIN && !self.is_too_broad(it));
            location
                .ancestors()
                .find(is_repository)
                .or(parent)
                .unwrap_or_else(|| (*location).clone())
        };
        let widened = BTreeSet::from_iter(locations.iter().map(widen));
        let is_outermost =
            |path: &&WorkspacePath| !path.ancestors().skip(1).any(|it| widened.contains(&it));
        let mut file_system = LocalFileSystem::default();
        let mut describe = |location: &WorkspacePath| PathToAskFor {
            len: WorkspaceExtender::new(self, &mut file_system).measure(location),
            is_directory: local_path(location).is_dir(),
            location: location.clone(),
        };
        widened
            .iter()
            .filter(is_outermost)
            .map(&mut describe)
            .collect()
    }

    /// Records that the user has agreed to send the `paths`, and so what the `misses` need.
    pub fn allow(&mut self, paths: &[PathToAskFor], misses: &mut [&mut MissedPath]) {
        for PathToAskFor { location, .. } in paths {
            self.adjustments.allowed.insert(location.clone());
            self.add(location, Addition::Content);
        }
        for miss in misses {
            if miss.handling == MissHandling::NeedsConsent && self.is_allowed(&miss.location) {
                miss.handling = MissHandling::Automatic;
                self.add_miss(miss);
            }
        }
    }

    fn add_miss(&mut self, miss: &MissedPath) {
        self.add(&miss.path, Addition::Metadata);
        if miss.need != Addition::Metadata {
            self.add(&miss.location, miss.need);
        }
    }

    fn add(&mut self, path: &WorkspacePath, addition: Addition) {
        let known = self
            .adjustments
            .additions
            .entry(path.clone())
            .or_insert(addition);
        *known = addition.max(*known);
    }

    /// Whether the single files that were added without a question leave room for more.
    fn has_room_for(&self, bytes: u64, count: usize) -> bool {
        let additions = self.adjustments.additions.iter();
        let counted = additions
            .filter(|(path, addition)| **addition == Addition::Content && !self.is_allowed(path));
        let files = counted
            .filter_map(|(path, _)| local_path(path).metadata().ok().filter(|it| it.is_file()));
        let sizes = Vec::from_iter(files.map(|it| it.len()));
        sizes.len() + count <= AUTOMATIC_ENTRIES_MAX
            && sizes.into_iter().fold(bytes, u64::saturating_add) <= AUTOMATIC_BYTES_MAX
    }

    /// Adds the hidden or git-ignored directory around a file, or else its neighbors that are neither.
    fn add_neighbors(&mut self, file_system: &mut LocalFileSystem, file: &WorkspacePath) {
        let (directory, addition) = match self.selector.on_demand_ancestor(file) {
            // Such a file says nothing about its neighbors.
            Some(outermost) if outermost == *file => return,
            Some(outermost) => (Some(outermost), Addition::IgnoredDirectory),
            None => (file.parent(), Addition::Content),
        };
        let Some(directory) = directory.filter(|it| self.is_near(it)) else {
            return;
        };
        // Programs look for its marker in order to leave it alone.
        let is_only_probed = file_system.directory_kind(&directory)
            == DirectoryKind::VirtualEnvironment
            && !self.is_listed(&directory);
        if !is_only_probed {
            self.add(&directory, addition);
        }
    }

    fn add_project_if_scattered(&mut self) {
        let additions = self.adjustments.additions.iter();
        let directories = additions.filter(|(path, addition)| {
            **addition == Addition::Content
                && self.selector.is_in_project(path)
                && local_path(path).is_dir()
        });
        if directories.count() >= SCATTERED_DIRECTORIES_MIN
            && let Some(project) = self.selector.project().cloned()
        {
            self.add(&project, Addition::Content);
        }
    }

    /// Whether tasks have needed the names in a directory.
    pub(super) fn is_listed(&self, directory: &WorkspacePath) -> bool {
        self.adjustments.additions.get(directory) >= Some(&Addition::Names)
    }

    /// Whether a directory holds much that has nothing to do with its other files.
    fn is_too_broad(&self, directory: &WorkspacePath) -> bool {
        directory.mount_point().is_none()
            || is_temporary_directory(directory)
            || self.working_directory.starts_with(directory)
            || self
                .home
                .as_ref()
                .is_some_and(|home| home.starts_with(directory))
            || is_base_directory(directory, self.home.as_ref())
    }
}
