//! Locates the directories in which swarm keeps its state and its cache between commands.

use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{fs, io};

use etcetera::BaseStrategy as _;

/// What precedes the user's id in the name of a state directory among temporary files.
const FALLBACK_PREFIX: &str = "swarm-state-";
/// How the directories are named that a client deletes when it exits. No result may put a file into one.
pub const TEMPORARY_DIRECTORY_PREFIX: &str = "swarm-tmp-";
/// Name of the cache, under the user's XDG cache directory.
const CACHE_DIRECTORY_NAME: &str = "swarm";
/// The files that every node has in its data directory.
const DATA_DIRECTORY_MARKERS: [&str; 2] = ["identity.key", "db/CURRENT"];

/// Whether a file with this name is deleted in time if it is in the cache or the state directory. All
/// others stay, since they may be the user's.
pub fn is_expiring_name(name: &[u8]) -> bool {
    const HASH_DIGITS_MIN: usize = 16;
    let start = name.get(..HASH_DIGITS_MIN);
    start.is_some_and(|it| {
        it.iter()
            .all(|it| it.is_ascii_hexdigit() || b"-.".contains(it))
    })
}

/// Whether a node keeps its keys and the data of jobs in a directory.
pub fn is_node_data_directory(directory: &Path) -> bool {
    DATA_DIRECTORY_MARKERS
        .iter()
        .all(|it| directory.join(it).exists())
}

/// Where the user's cache is, whether or not it exists.
pub fn persistent_cache_path() -> Option<PathBuf> {
    let caches = etcetera::choose_base_strategy().ok()?.cache_dir();
    Some(caches.join(CACHE_DIRECTORY_NAME))
}

/// The state directory according to `XDG_STATE_HOME`, or `None` for a user without a home directory.
/// It need not exist.
fn preferred_state_directory() -> Option<PathBuf> {
    let base = etcetera::choose_base_strategy().ok()?;
    Some(base.state_dir()?.join("swarm"))
}

/// The state directory of a user who can write to no other. It need not exist, and
/// another user may have created it.
pub fn fallback_state_directory() -> PathBuf {
    state_directory_in(&std::env::temp_dir())
}

fn state_directory_in(shared_directory: &Path) -> PathBuf {
    let user = rustix::process::geteuid().as_raw();
    shared_directory.join(format!("{FALLBACK_PREFIX}{user}"))
}

/// The state directories that outlast a restart and do not depend on `TMPDIR`, which may belong to one
/// session or batch job. The preferred one is first.
fn durable_state_directories() -> impl Iterator<Item = PathBuf> {
    preferred_state_directory()
        .into_iter()
        .chain([state_directory_in(Path::new("/var/tmp"))])
}

/// The directories in which the client may keep its state. They need not exist.
pub fn all_state_directories() -> Vec<PathBuf> {
    let mut directories = Vec::from_iter(durable_state_directories());
    directories.push(fallback_state_directory());
    directories.dedup();
    directories
}

/// Returns the first state directory to which the user can write.
///
/// # Errors
///
/// If not even the fallback can be created, or other users can write to it.
pub fn create_state_directory() -> io::Result<PathBuf> {
    let mut durable = durable_state_directories();
    if let Some(directory) = durable.find(|it| create_private_directory(it).is_ok()) {
        return Ok(directory);
    }
    let fallback = fallback_state_directory();
    create_private_directory(&fallback)?;
    Ok(fallback)
}

/// Creates a directory if it is missing, and checks that no other user can put records into it.
fn create_private_directory(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)?;
    let (entry, target) = (fs::symlink_metadata(path)?, fs::metadata(path)?);
    let user = rustix::process::geteuid().as_raw();
    if entry.uid() != user || target.uid() != user || target.mode() & 0o002 != 0 {
        return Err(io::Error::other("other users can write to it"));
    }
    Ok(rustix::fs::access(path, rustix::fs::Access::WRITE_OK)?)
}

/// Those of the state directories that exist and belong to the user.
pub fn own_state_directories() -> impl Iterator<Item = PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    all_state_directories()
        .into_iter()
        .filter(move |directory| {
            directory
                .symlink_metadata()
                .is_ok_and(|it| it.uid() == user)
        })
}

/// Whether `directory`, which has no symbolic links, is one of the user's state directories, or the cache.
pub(crate) fn is_client_directory(directory: &Path) -> bool {
    static CANDIDATES: LazyLock<Vec<PathBuf>> = LazyLock::new(|| {
        let directories = all_state_directories().into_iter();
        directories.chain(persistent_cache_path()).collect()
    });

    // Comparing the names first saves system calls in a walk.
    CANDIDATES.iter().any(|candidate| {
        candidate.file_name() == directory.file_name()
            && candidate.canonicalize().is_ok_and(|it| it == directory)
    })
}
