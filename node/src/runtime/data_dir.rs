//! Checks whether a directory is safe to use as a node's data directory.
//!
//! Invariants: a node never uses a directory that belongs to another user or contains unrelated
//! files, because it deletes files under `scratch/`, `cache/` and `layers/`, and makes the
//! directory private.

use super::disk::{BLOBS_DIR, LAYERS_DIR, RECORDS_DIR};
use super::lock::{LOCK_NAME, has_signed_lock};
use crate::network::{KEY_FILE, NodeIdentity};
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The subdirectory that archives the data of a swarm that the node has left.
const LEFT_DIR: &str = "left";
/// The data directory's permissions: owner only.
const MODE: u32 = 0o700;
/// Files that every data directory has, though other programs use each name too. Before they exist, its
/// lock file names a node.
const MARKER_FILES: [&str; 2] = ["identity.key", "db/CURRENT"];
/// A file of the store that no other program has.
const COMMIT_MARKER: &str = "db/swarm.mark";
/// The subdirectories in which a node deletes what it does not know, each with an entry that it creates there.
const SUBDIRECTORY_MARKERS: [(&str, &str); 3] = [
    (RECORDS_DIR, "swarm.mark"),
    (BLOBS_DIR, "damaged"),
    (LAYERS_DIR, "unpacked-v2"),
];
/// The entry that a freshly created file system contains, which does not count as an unrelated
/// file.
const LOST_AND_FOUND: &str = "lost+found";

/// The reason why a directory cannot be used as the data directory.
#[derive(Debug, thiserror::Error)]
pub enum InvalidDataDirError {
    /// The directory belongs to another user.
    #[error(
        "the data directory `{dir}` belongs to the user with id {owner}, and this node runs as {user}"
    )]
    OtherUser {
        dir: PathBuf,
        /// The UID of the directory's owner.
        owner: u32,
        /// The UID that the node runs as.
        user: u32,
    },
    /// The directory contains unrelated files and is not a data directory.
    #[error("`{dir}` is not the data directory of a node: it contains `{name}`")]
    Occupied {
        dir: PathBuf,
        /// The name of one of the unrelated files.
        name: String,
    },
}

/// Creates the data directory if it does not exist.
pub(crate) fn create(dir: &Path) -> io::Result<()> {
    let missing: Vec<_> = dir.ancestors().take_while(|it| !it.exists()).collect();
    DirBuilder::new().recursive(true).mode(MODE).create(dir)?;
    for created in missing {
        let _parent_may_be_unreadable = swarm_api::sync_directory_of(created);
    }
    Ok(())
}

/// Makes the directory accessible to its owner only, in case its mode was changed since the last
/// start.
pub(crate) fn make_private(dir: &Path) -> io::Result<()> {
    let mode = fs::metadata(dir)?.mode() & 0o7777;
    if mode == MODE {
        Ok(())
    } else {
        fs::set_permissions(dir, Permissions::from_mode(MODE))
    }
}

/// Checks that an existing directory belongs to the current user and contains no unrelated files.
pub fn check(dir: &Path) -> Result<(), InvalidDataDirError> {
    let user = rustix::process::geteuid().as_raw();
    // If the directory cannot be read, a later step reports the error.
    match fs::metadata(dir).map(|metadata| metadata.uid()) {
        Ok(owner) if owner != user => Err(InvalidDataDirError::OtherUser {
            dir: dir.into(),
            owner,
            user,
        }),
        _ => match find_unrelated_file(dir) {
            Some(name) => Err(InvalidDataDirError::Occupied {
                dir: dir.into(),
                name,
            }),
            None => Ok(()),
        },
    }
}

/// Returns the name of an unrelated file, unless the directory is already a data directory. Hidden
/// files are ignored.
fn find_unrelated_file(dir: &Path) -> Option<String> {
    if MARKER_FILES.iter().all(|name| dir.join(name).exists())
        || dir.join(COMMIT_MARKER).exists()
        || NodeIdentity::node_in(dir).is_some()
        || has_signed_lock(dir)
    {
        return find_unrelated_file_behind_link(dir);
    }
    // A node may have been killed before it could record itself.
    let has_new_lock = dir
        .join(LOCK_NAME)
        .metadata()
        .is_ok_and(|it| it.is_file() && it.len() == 0);
    visible_names(dir).find(|name| !(has_new_lock && name == LOCK_NAME))
}

/// Returns the relative path of a file in a directory that the user has linked in place of one of the
/// node's, unless the node has used it before.
fn find_unrelated_file_behind_link(dir: &Path) -> Option<String> {
    SUBDIRECTORY_MARKERS.iter().find_map(|(name, marker)| {
        let link =
            Some(dir.join(name)).filter(|it| it.is_symlink() && !it.join(marker).exists())?;
        Some(format!("{name}/{}", visible_names(&link).next()?))
    })
}

fn visible_names(dir: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .filter(|name| !name.starts_with('.') && name != LOST_AND_FOUND)
}

/// Archives the node's records, blobs and identity key, so that the next start creates a new node.
/// Returns the archive directory.
pub fn archive_node_data(dir: &Path) -> io::Result<PathBuf> {
    let archive = dir.join(LEFT_DIR);
    fs::create_dir(&archive)?;
    // Move the identity key last, so that an interruption cannot leave the old data behind for a
    // node with a new identity.
    for name in [RECORDS_DIR, BLOBS_DIR, KEY_FILE] {
        fs::rename(dir.join(name), archive.join(name))?;
    }
    Ok(archive)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_with_unrelated_files_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str| fs::write(dir.path().join(name), "").unwrap();
        assert!(check(dir.path()).is_ok());
        write("lost+found");
        write(".hidden");
        write("lock");
        assert!(check(dir.path()).is_ok());
        write("thesis.tex");
        assert!(
            matches!(check(dir.path()), Err(InvalidDataDirError::Occupied { name, .. }) if name == "thesis.tex")
        );
        // Any LevelDB has this file.
        fs::create_dir(dir.path().join("db")).unwrap();
        write("db/CURRENT");
        assert!(check(dir.path()).is_err());
        // Users may add their own files to an existing data directory.
        write("identity.key");
        assert!(check(dir.path()).is_ok());
        fs::remove_file(dir.path().join("db/CURRENT")).unwrap();
        assert!(check(dir.path()).is_err());
        fs::write(dir.path().join(LOCK_NAME), "4711 laptop\n").unwrap();
        assert!(check(dir.path()).is_err());
    }

    #[test]
    fn subdirectory_may_be_linked_only_to_an_empty_or_its_own_directory() {
        let [dir, disk] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        drop(crate::runtime::lock::lock_data_dir(dir.path()).unwrap());
        std::os::unix::fs::symlink(disk.path(), dir.path().join(BLOBS_DIR)).unwrap();
        assert!(check(dir.path()).is_ok());

        fs::create_dir(disk.path().join("tmp")).unwrap();
        assert!(
            matches!(check(dir.path()), Err(InvalidDataDirError::Occupied { name, .. }) if name == "blobs/tmp")
        );

        swarm_store::BlobStore::open(disk.path()).unwrap();
        assert!(check(dir.path()).is_ok());
    }
}
