//! Locates the directories whose files the client trusts or deletes, so that no result reaches them.

use std::path::{Path, PathBuf};

use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::links_on_the_way;
use swarm_workspace::state::{all_state_directories, persistent_cache_path};

use super::on_demand::real_location;
use super::tree::to_workspace_path;

/// The [`locations_of`] the client's cache.
pub(super) fn cache_locations() -> Vec<WorkspacePath> {
    persistent_cache_path().map_or_else(Vec::new, |it| locations_of(&it))
}

/// The [`locations_of`] every directory in which the client may keep its state.
pub(super) fn state_locations() -> Vec<WorkspacePath> {
    let directories = all_state_directories();
    directories.iter().flat_map(|it| locations_of(it)).collect()
}

/// The real paths of a directory and of the entries that the user has linked to another disk, and the
/// links on the way to them. The directory need not exist.
pub(super) fn locations_of(directory: &Path) -> Vec<WorkspacePath> {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    let linked = entries.map(|it| it.path()).filter(|it| it.is_symlink());
    let locate = |path: PathBuf| {
        let links = links_on_the_way(&path).into_iter().map(|(link, _)| link);
        links.chain(to_workspace_path(&real_location(&path)))
    };
    let paths = linked.chain([directory.to_owned()]);
    paths.flat_map(locate).collect()
}
