//! Notes the order in which the submitter's file system lists each directory.
//!
//! `find`, `tar` and `os.listdir` pass that order on, so a node's tracer reproduces it.

use std::collections::HashSet;

use swarm_protocol::workspace::{
    DirectoryListing, EntryKind, WorkspaceManifest, WorkspacePath, WorkspaceTask,
};

use super::file_system::LocalFileSystem;

/// Gives each complete directory of a workspace its order, unless it has one. Names that no task sees are left out.
pub(super) fn record_listing_orders(
    manifest: &mut WorkspaceManifest,
    tasks: &[WorkspaceTask],
    file_system: &LocalFileSystem,
) {
    let entries = || {
        let of_tasks = tasks.iter().flat_map(|task| &task.entries);
        manifest.entries.iter().chain(of_tasks)
    };
    let paths = HashSet::<&WorkspacePath>::from_iter(entries().map(|(path, _)| path));
    for (directory, entry) in entries() {
        if entry.kind != EntryKind::Directory(DirectoryListing::Complete)
            || manifest.listing_orders.contains_key(directory)
        {
            continue;
        }
        let is_visible = |name: &&[u8]| {
            matches!(*name, b"." | b"..")
                || directory.join(name).is_ok_and(|it| paths.contains(&it))
        };
        if let Some(names) = file_system.names_as_listed(directory) {
            let order = Vec::from_iter(names.filter(is_visible)).join(&b'/');
            manifest
                .listing_orders
                .insert(directory.clone(), order.into());
        }
    }
}
