//! Finds names that are distinct for a task, but one directory entry on a file system that ignores
//! case or Unicode normalization. There, applying `mv a.JPG a.jpg` would write the file and remove it.
//!
//! Inode numbers do not tell, since FUSE invents one for each spelling. The directory's listing does.

use std::collections::{BTreeMap, BTreeSet};

use swarm_protocol::workspace::WorkspacePath;

use crate::files::apply::validate::AcceptedChange;
use crate::files::tree::FileTree;

/// A changed path that exists only as another spelling of an entry, which may be changed too.
pub(super) fn find_ambiguous_name<'a>(
    tree: &mut FileTree,
    changes: &'a [Option<AcceptedChange<'_>>],
) -> Option<&'a WorkspacePath> {
    let mut similar = BTreeMap::<_, Vec<_>>::new();
    for AcceptedChange { target, .. } in changes.iter().flatten() {
        if let Some(key) = target.parent().zip(target.file_name().map(fold)) {
            similar.entry(key).or_default().push(target);
        }
    }
    let mut listings = BTreeMap::new();
    for ((directory, _), mut paths) in similar.into_iter().filter(|(_, it)| it.len() > 1) {
        paths.retain(|path| tree.status(path).is_ok_and(|it| it.is_some()));
        if paths.len() > 1
            && let Ok(names) = listings
                .entry(directory)
                .or_insert_with_key(|it| tree.list(it).map(BTreeSet::from_iter))
            && let Some(path) = paths
                .iter()
                .find(|it| !names.contains(it.file_name().unwrap_or_default()))
        {
            return Some(path);
        }
    }
    None
}

/// Is equal for the names that a file system may confuse. Beyond ASCII, each has rules of its own.
fn fold(name: &[u8]) -> Option<String> {
    let text = str::from_utf8(name).ok().filter(|it| it.is_ascii())?;
    Some(text.trim_end_matches(['.', ' ']).to_ascii_lowercase())
}
