//! The user's cache: layers, images, downloads, conda environments and compiled modules.
//!
//! Invariants:
//! - The directory belongs to the user, because what is in it is executed.
//! - It has a `CACHEDIR.TAG`, so no workspace lists it or sends its files unasked.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use rustix::fs::{Access, access};
use rustix::process::geteuid;
use swarm_api::{ApiError, ErrorCode};
use swarm_workspace::state::{TEMPORARY_DIRECTORY_PREFIX, persistent_cache_path};

use crate::frontend::Frontend;

/// See <https://bford.info/cachedir/>.
const CACHE_TAG: &str = "Signature: 8a477f597d28d172789f06886806bc55\n";

static CACHE_DIRECTORY: OnceLock<PathBuf> = OnceLock::new();

/// Returns the user's cache, or else a temporary directory that is removed when the process exits.
pub fn cache_directory(frontend: &dyn Frontend) -> Result<&'static Path, ApiError> {
    if let Some(directory) = CACHE_DIRECTORY.get() {
        return Ok(directory);
    }
    let directory =
        persistent_cache_directory().map_or_else(|| create_temporary_cache(frontend), Ok);
    let directory = directory.map_err(|error| {
        ApiError::with_cause(ErrorCode::Failed, "cannot create a cache directory", &error)
            .hint("set `XDG_CACHE_HOME` to a writable directory")
    })?;
    Ok(CACHE_DIRECTORY.get_or_init(|| directory))
}

/// Creates the user's cache. Returns `None` if it is not writable, or if another user owns it, as
/// under `sudo`.
pub fn persistent_cache_directory() -> Option<PathBuf> {
    let directory = persistent_cache_path()?;
    let caches = directory.parent()?.to_owned();
    let mut builder = fs::DirBuilder::new();
    builder
        .recursive(true)
        .mode(0o700)
        .create(&directory)
        .ok()?;
    let is_owned = |path: &Path| fs::metadata(path).is_ok_and(|it| it.uid() == geteuid().as_raw());
    let is_usable = is_owned(&caches)
        && is_owned(&directory)
        && access(&directory, Access::WRITE_OK).is_ok()
        && tag_as_cache(&directory).is_ok();
    is_usable.then_some(directory)
}

fn create_temporary_cache(frontend: &dyn Frontend) -> io::Result<PathBuf> {
    let directory = frontend
        .create_temporary_directory(TEMPORARY_DIRECTORY_PREFIX, None)?
        .keep();
    tag_as_cache(&directory)?;
    Ok(directory)
}

fn tag_as_cache(directory: &Path) -> io::Result<()> {
    match File::create_new(directory.join("CACHEDIR.TAG")) {
        Ok(mut tag) => tag.write_all(CACHE_TAG.as_bytes()),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
}
