//! The proof with which nodes check that they see the user's own directory.
//!
//! It is an empty directory, in which nodes record each start of a task as another one. Git, `grep -r`
//! and `find -type f` therefore do not see it.

use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;

use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::{IN_PLACE_PROOF_PREFIX, InPlaceProof};

/// Chooses the path of a new proof in `directory`, which has no symbolic links.
///
/// # Errors
///
/// If the directory's path is not UTF-8.
pub fn new_proof(directory: &Path) -> Result<InPlaceProof, ApiError> {
    // The standard library seeds each hasher from the operating system's random source.
    let random = RandomState::new().hash_one(std::process::id());
    let path = directory.join(format!("{IN_PLACE_PROOF_PREFIX}{random:016x}"));
    let text = path.into_os_string().into_string().ok();
    text.and_then(|it| it.try_into().ok()).ok_or_else(|| {
        let message = format!("tasks cannot run in place in `{}`", directory.display());
        ApiError::new(ErrorCode::Invalid, message).hint("use a directory whose path is valid UTF-8")
    })
}

/// Creates a proof.
///
/// # Errors
///
/// If its directory is not writable.
pub fn create_proof(proof: &InPlaceProof) -> Result<(), ApiError> {
    fs::create_dir(proof.path()).map_err(|error| {
        let context = format!("cannot write to `{}`", proof.directory().display());
        ApiError::with_cause(ErrorCode::Failed, &context, &error)
            .hint("tasks can run in place only in a directory that you can write to")
    })
}

/// Removes a proof, after which no task of its jobs can start. Removes only empty directories, because
/// the path may come from another machine.
pub fn remove_proof(proof: &InPlaceProof) {
    if proof.path().is_symlink() {
        return;
    }
    for start in fs::read_dir(proof.path()).into_iter().flatten().flatten() {
        let _not_a_record = fs::remove_dir(start.path());
    }
    let _elsewhere_or_in_use = fs::remove_dir(proof.path());
}
