//! The files of an environment that the system's packages do not provide: installation prefixes,
//! and single programs and libraries.
//!
//! Invariant: files in system directories are kept apart from the others, because only a variant
//! that replaces the whole root can show them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, mem};

use swarm_protocol::ENVIRONMENT_MOUNTS_MAX;

use super::paths::{is_driver_library, is_system_path, workspace_path};
use crate::{LayerContents, LayerEntry};

/// A single file of this size gets a layer of its own, so that editing its neighbors does not ship
/// it again.
const SEPARATE_LAYER_BYTES_MIN: u64 = 1 << 20;

#[derive(Clone, Debug, Default)]
pub(super) struct ShippedFiles {
    /// The layers for system directories.
    pub system_layers: Vec<LayerContents>,
    pub variables: BTreeMap<String, String>,
    layers: Vec<LayerContents>,
    single_files: BTreeMap<PathBuf, LayerEntry>,
    mounts: BTreeSet<PathBuf>,
    /// The paths of which the layers have everything that is needed.
    complete_paths: BTreeSet<PathBuf>,
}

impl ShippedFiles {
    pub(super) fn add_layers(&mut self, layers: impl IntoIterator<Item = LayerContents>) {
        for mut layer in layers {
            layer.entries.retain(|path, _| !is_driver_library(path));
            if is_outside_system(&layer) {
                self.layers.push(layer);
                continue;
            }
            let system_entries = layer.entries.extract_if(.., |path, _| is_system_path(path));
            let system_layer = LayerContents {
                entries: system_entries.collect(),
                name: layer.name.clone(),
            };
            let unless_empty = |it: LayerContents| (!it.entries.is_empty()).then_some(it);
            self.system_layers.extend(unless_empty(system_layer));
            self.layers.extend(unless_empty(layer));
        }
    }

    /// Shows a path of the layers in the sandbox.
    pub(super) fn add_mount(&mut self, path: PathBuf) {
        if !is_system_path(&path) {
            self.mounts.insert(path);
        }
    }

    /// Like [`Self::add_mount`], for a path of which the layers have everything that is needed.
    pub(super) fn add_complete_mount(&mut self, path: PathBuf) {
        self.mark_as_complete(path.clone());
        self.add_mount(path);
    }

    /// Notes that the layers have a path, so that it is not added again as a single file.
    pub(super) fn mark_as_complete(&mut self, path: PathBuf) {
        self.complete_paths.insert(path);
    }

    /// Adds a file or link outside the system directories, without anything around it.
    pub(super) fn add_single_file(&mut self, path: &Path, entry: LayerEntry) {
        self.single_files.insert(path.to_owned(), entry);
    }

    pub(super) fn provides(&self, path: &Path) -> bool {
        self.single_files.contains_key(path) || self.is_within_complete_path(path)
    }

    pub(super) fn is_within_complete_path(&self, path: &Path) -> bool {
        path.ancestors().any(|it| self.complete_paths.contains(it))
    }

    /// Whether a sandbox shows any file that is directly in `directory`.
    pub(super) fn has_files_in(&self, directory: &Path) -> bool {
        let mut paths = self.single_files.keys().chain(&self.complete_paths);
        self.is_within_complete_path(directory) || paths.any(|it| it.parent() == Some(directory))
    }

    /// Removes and returns the layers outside the system directories, and their mounts. If there
    /// are too many, files share that of their directory where `may_hide` allows it.
    pub(super) fn take_layers(
        &mut self,
        may_hide: impl Fn(&Path) -> bool,
    ) -> (Vec<LayerContents>, BTreeSet<PathBuf>) {
        let mut single_files = mem::take(&mut self.single_files);
        single_files.retain(|path, _| !self.is_within_complete_path(path));
        let mut mounts = outermost(self.mounts.iter().chain(single_files.keys()).cloned());
        // One mount is reserved for the stubs.
        if mounts.len() >= ENVIRONMENT_MOUNTS_MAX {
            let parents = single_files.keys().filter_map(|path| path.parent());
            let parents = parents.filter(|it| !is_system_path(it) && may_hide(it));
            mounts = outermost(mounts.into_iter().chain(parents.map(Path::to_owned)));
        }
        let mut layers = mem::take(&mut self.layers);
        layers.extend(group_into_layers(single_files));
        (layers, mounts)
    }
}

/// A shortcut for the usual layer, whose sorted paths are all below one directory such as `/home`.
fn is_outside_system(layer: &LayerContents) -> bool {
    let mount_point = |path: Option<&PathBuf>| workspace_path(path?)?.mount_point();
    let first = mount_point(layer.entries.keys().next());
    first.is_some() && first == mount_point(layer.entries.keys().next_back())
}

/// The paths that are not inside another.
fn outermost(paths: impl Iterator<Item = PathBuf>) -> BTreeSet<PathBuf> {
    let paths: BTreeSet<_> = paths.collect();
    let is_outermost = |path: &&PathBuf| !path.ancestors().skip(1).any(|it| paths.contains(it));
    paths.iter().filter(is_outermost).cloned().collect()
}

fn group_into_layers(files: BTreeMap<PathBuf, LayerEntry>) -> impl Iterator<Item = LayerContents> {
    let mut groups: BTreeMap<PathBuf, BTreeMap<_, _>> = BTreeMap::new();
    for (path, entry) in files {
        let len = fs::symlink_metadata(&path).map_or(0, |it| it.len());
        let directory = path.parent().filter(|_| len < SEPARATE_LAYER_BYTES_MIN);
        let group = directory.unwrap_or(&path).to_owned();
        groups.entry(group).or_default().insert(path, entry);
    }
    groups.into_iter().map(|(group, entries)| LayerContents {
        name: group.display().to_string(),
        entries,
    })
}
