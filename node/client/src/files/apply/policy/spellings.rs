//! Finds names that are distinct for a task, but one directory entry on a file system that ignores
//! case or Unicode normalization. There, applying `mv a.JPG a.jpg` would write the file and remove it.
//!
//! Each file system has its own rules, and FUSE invents an inode number for each spelling. Only the
//! directory's listing tells.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use swarm_protocol::workspace::{FileChangeKind, WorkspacePath};

use crate::files::apply::validate::AcceptedChange;
use crate::files::on_demand::resolve_lexically;
use crate::files::tree::{FileTree, as_std_path, to_workspace_path};

/// Checks that results reach existing entries only by their listed names.
#[derive(Default)]
pub(in crate::files::apply) struct SpellingChecker {
    /// The names in each directory, which is listed again when one is missing.
    listings: BTreeMap<WorkspacePath, BTreeSet<Vec<u8>>>,
}

impl SpellingChecker {
    /// A changed or linked path, or a directory around one, that exists but is not known to be listed under that
    /// name. This or another task may change the same entry under its own name.
    pub(super) fn find_ambiguous_name(
        &mut self,
        tree: &mut FileTree,
        destination: &WorkspacePath,
        changes: &[Option<AcceptedChange<'_>>],
    ) -> Option<WorkspacePath> {
        let targets = || changes.iter().flatten().map(|it| &it.target);
        // The user may have entered the directory by another spelling, which alone does no harm.
        let is_only_way = |path: &WorkspacePath| {
            destination.starts_with(path) && targets().all(|it| it.starts_with(path))
        };
        let mut paths = BTreeSet::from_iter(targets().flat_map(WorkspacePath::ancestors));
        for linked in changes.iter().flatten().filter_map(link_destination) {
            paths.extend(
                linked
                    .ancestors()
                    .take_while(|it| !destination.starts_with(it)),
            );
        }
        paths
            .into_iter()
            .find(|it| !is_only_way(it) && self.is_unlisted(tree, it))
    }

    fn is_unlisted(&mut self, tree: &mut FileTree, path: &WorkspacePath) -> bool {
        let Some((directory, name)) = path.parent().zip(path.file_name()) else {
            return false;
        };
        let mut exists = |path: &WorkspacePath| matches!(tree.status(path), Ok(Some(_)));
        if !exists(path) {
            return false;
        }
        let other_cases = [name.to_ascii_uppercase(), name.to_ascii_lowercase()];
        let other_case = other_cases.iter().find(|it| *it != name);
        let may_be_alias = !name.is_ascii()
            || other_case.is_some_and(|it| directory.join(it).is_ok_and(|it| exists(&it)))
            || !tree.has_stable_inodes(path);
        if !may_be_alias {
            return false;
        }
        let names = self.listings.entry(directory.clone()).or_default();
        if !names.contains(name) {
            *names = BTreeSet::from_iter(tree.list(&directory).unwrap_or_default());
        }
        !names.contains(name)
    }
}

/// Where a new symbolic link leads. No rule for `.env` matches its short name `ENV~1`.
fn link_destination(accepted: &AcceptedChange<'_>) -> Option<WorkspacePath> {
    let FileChangeKind::Symlink { target } = &accepted.change.kind else {
        return None;
    };
    let path = resolve_lexically(
        as_std_path(&accepted.target),
        OsStr::from_bytes(target).as_ref(),
    );
    to_workspace_path(&path.canonicalize().unwrap_or(path)).ok()
}
