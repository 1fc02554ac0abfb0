//! Notes the state of the files that depend on a changed one: the rest of its database, or what it excludes.
//!
//! An undo keeps a change on which a newer file may depend, and judges that by the file's change time. But
//! undoing a later run renews that time too. A file that is still as it was noted here is not newer.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;

use serde::{Deserialize, Serialize};
use swarm_protocol::workspace::WorkspacePath;
use swarm_protocol::{Hash, codec};
use swarm_workspace::selector::{is_ignore_file, is_reserved_name, is_version_control_name};
use walkdir::{DirEntry, WalkDir};

use crate::files::compound::files_of_same_database;
use crate::files::tree::{as_std_path, is_on_emulated_file_system, to_workspace_path};

/// Maximum number of entries below an ignore file that are noted. The others are judged by their change times.
const ENTRIES_MAX: usize = 50_000;
/// Maximum total size of the files among them, which are hashed. The smallest come first.
const HASHED_BYTES_MAX: u64 = 64 << 20;

/// Short hashes of the paths, inodes, sizes and times of some entries, and of the contents below an ignore file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(in crate::files) struct NeighborStamps(BTreeSet<u64>);

impl NeighborStamps {
    /// Examines the neighbors of a `path` that is about to be changed.
    pub(super) fn of(path: &WorkspacePath) -> Self {
        let mut stamps = BTreeSet::from_iter(files_of_same_database(path).iter().filter_map(stamp));
        if let Some(directory) = path.parent().filter(|_| is_ignore_file(path)) {
            let entries = WalkDir::new(as_std_path(&directory)).into_iter();
            let entries = entries.filter_entry(|it| {
                let name = it.file_name().as_bytes();
                !is_reserved_name(name) && !is_version_control_name(name)
            });
            let with_size = |entry: DirEntry| {
                let file = entry.metadata().ok().filter(|it| it.is_file());
                let path = to_workspace_path(entry.path()).ok()?;
                Some((file.map_or(0, |it| it.len()), path))
            };
            let entries = entries.flatten().take(ENTRIES_MAX);
            let mut hashed_bytes = 0;
            for (len, path) in BTreeSet::from_iter(entries.filter_map(with_size)) {
                hashed_bytes += len;
                if hashed_bytes > HASHED_BYTES_MAX {
                    break;
                }
                stamps.extend(content_stamp(&path));
            }
        }
        Self(stamps)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the entry at `path` is the one that was there, with the same size and time.
    pub(in crate::files) fn is_unchanged(&self, path: &WorkspacePath) -> bool {
        self.can_vouch_for(path) && stamp(path).is_some_and(|it| self.0.contains(&it))
    }

    /// Like [`Self::is_unchanged`], for an entry below an ignore file. An edit may keep the size and time.
    pub(in crate::files) fn has_same_content(&self, path: &WorkspacePath) -> bool {
        self.can_vouch_for(path) && content_stamp(path).is_some_and(|it| self.0.contains(&it))
    }

    fn can_vouch_for(&self, path: &WorkspacePath) -> bool {
        // Its inode numbers and times may be made up.
        !self.is_empty() && !is_on_emulated_file_system(path)
    }
}

/// `None` for a file that is unreadable or too large.
fn content_stamp(path: &WorkspacePath) -> Option<u64> {
    let local = as_std_path(path);
    let file = local.symlink_metadata().ok()?;
    let content = match file.is_file() {
        true if file.len() > HASHED_BYTES_MAX => return None,
        true => std::fs::read(local).ok()?,
        false => Vec::new(),
    };
    short_hash(&(stamp(path)?, Hash::of(&content)))
}

fn stamp(path: &WorkspacePath) -> Option<u64> {
    let file = as_std_path(path).symlink_metadata().ok()?;
    // A later file often gets the number of a deleted inode.
    let identity = (file.ino(), file.created().ok());
    let version = (file.len(), file.mtime(), file.mtime_nsec());
    short_hash(&(path, identity, version))
}

fn short_hash(value: &impl Serialize) -> Option<u64> {
    let hash = Hash::of(&codec::encode(value));
    Some(u64::from_be_bytes(*hash.as_bytes().first_chunk()?))
}
