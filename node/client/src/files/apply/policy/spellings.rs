//! Finds names that are distinct for a task, but one directory entry on a file system that ignores
//! case or Unicode normalization. There, applying `mv a.JPG a.jpg` would write the file and remove it.
//!
//! Each file system has its own rules, and FUSE invents an inode number for each spelling. Only the
//! directory's listing tells.

use std::collections::{BTreeMap, BTreeSet};

use swarm_protocol::workspace::WorkspacePath;

use crate::files::apply::validate::AcceptedChange;
use crate::files::tree::FileTree;

/// A changed path that exists, but is not known to be listed under that name, and may therefore be
/// another spelling of an entry that is changed too.
pub(super) fn find_ambiguous_name<'a>(
    tree: &mut FileTree,
    changes: &'a [Option<AcceptedChange<'_>>],
) -> Option<&'a WorkspacePath> {
    let mut possible_aliases = BTreeMap::<_, Vec<_>>::new();
    for AcceptedChange { target, .. } in changes.iter().flatten() {
        if let (Some(directory), Ok(Some(status))) = (target.parent(), tree.status(target)) {
            let inode = tree.has_stable_inodes(target).then_some(status.inode);
            possible_aliases
                .entry((directory, inode))
                .or_default()
                .push(target);
        }
    }
    possible_aliases.retain(|_, paths| paths.len() > 1);
    let mut listings = BTreeMap::new();
    possible_aliases
        .into_iter()
        .find_map(|((directory, _), paths)| {
            let names = listings
                .entry(directory)
                .or_insert_with_key(|it| BTreeSet::from_iter(tree.list(it).unwrap_or_default()));
            paths
                .into_iter()
                .find(|it| !names.contains(it.file_name().unwrap_or_default()))
        })
}
