//! Finds the other names that a file has in the project, any of which may be excluded or a credential.
//!
//! The project is searched at most once, and only when a file with several links is judged.

use std::collections::{HashMap, VecDeque};
use std::fs::{self, DirEntry};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;

use swarm_protocol::workspace::WorkspacePath;

use super::{is_reserved_name, is_version_control_name, local_path, to_workspace_path};
use crate::capture::{LISTED_ENTRIES_MAX, WORKING_DIRECTORY_ENTRIES_MAX};

#[derive(Default)]
pub(super) struct HardLinkIndex {
    /// The paths of the files that have several, by device and inode.
    names: Option<HashMap<(u64, u64), Vec<WorkspacePath>>>,
}

impl HardLinkIndex {
    pub(super) fn other_names(
        &mut self,
        path: &WorkspacePath,
        project: &WorkspacePath,
    ) -> Vec<WorkspacePath> {
        let Some(identity) = local_path(path)
            .symlink_metadata()
            .ok()
            .and_then(identity_if_linked)
        else {
            return Vec::new();
        };
        let names = self.names.get_or_insert_with(|| {
            let mut names = HashMap::<_, Vec<_>>::new();
            for entry in entries_below(project) {
                if let Some(identity) = entry.metadata().ok().and_then(identity_if_linked) {
                    names
                        .entry(identity)
                        .or_default()
                        .extend(to_workspace_path(entry.path()));
                }
            }
            names
        });
        let names = names.get(&identity).into_iter().flatten();
        names.filter(|it| *it != path).cloned().collect()
    }
}

/// The entries that a job in `directory` may list, breadth first. Repositories and the trash are not entered.
pub(super) fn entries_below(directory: &WorkspacePath) -> impl Iterator<Item = DirEntry> + use<> {
    let mut pending = VecDeque::from([local_path(directory).to_owned()]);
    let listings = std::iter::from_fn(move || {
        let listing = pending.pop_front()?.read_dir().into_iter().flatten();
        let entries = Vec::from_iter(listing.flatten());
        pending.extend(
            entries
                .iter()
                .filter(|it| is_entered(it))
                .map(DirEntry::path),
        );
        Some(entries)
    });
    listings
        .flatten()
        .take(WORKING_DIRECTORY_ENTRIES_MAX + LISTED_ENTRIES_MAX)
}

fn is_entered(entry: &DirEntry) -> bool {
    let name = entry.file_name();
    entry.file_type().is_ok_and(|it| it.is_dir())
        && !is_version_control_name(name.as_bytes())
        && !is_reserved_name(name.as_bytes())
}

/// Package managers such as pnpm give all empty files one inode.
fn identity_if_linked(file: fs::Metadata) -> Option<(u64, u64)> {
    (file.is_file() && file.nlink() > 1 && file.len() > 0).then(|| (file.dev(), file.ino()))
}
