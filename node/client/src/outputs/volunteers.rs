//! Keeps the outputs of a job that allows volunteers apart from the user's other files, where a
//! `GNUmakefile` or a `conftest.py` would run with the next command.

use std::path::Path;
use std::{fs, io};

use swarm_api::view::JobListEntry;
use swarm_api::{ApiError, ErrorCode};

use crate::files::destination::create_destination;
use crate::files::download::write_error;

/// The file that names the job to which a directory belongs. It is hidden, so no output can forge it.
const OWNER_FILE: &str = ".swarm-job";

/// Fails unless a directory can receive the outputs of a new job that allows volunteers: it must be
/// missing or empty.
pub fn check_new_directory(path: &Path) -> Result<(), ApiError> {
    match fs::read_dir(path).map(|mut entries| entries.next()) {
        Ok(None) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        _ => {
            let message = format!(
                "`{}` is in use, and the outputs of a job with volunteers need a directory of their own",
                path.display()
            );
            Err(ApiError::new(ErrorCode::Usage, message)
                .hint("name a directory that does not exist"))
        }
    }
}

/// Makes a directory that of `job`, unless it is already.
pub(super) fn claim_directory(path: &Path, job: &JobListEntry) -> Result<(), ApiError> {
    let (owner_file, owner) = (path.join(OWNER_FILE), format!("{}\n", job.job));
    if fs::read_to_string(&owner_file).is_ok_and(|recorded| recorded == owner) {
        return Ok(());
    }
    check_new_directory(path)?;
    let claimed = create_destination(path).and_then(|_| fs::write(&owner_file, owner));
    claimed.map_err(|error| write_error(path, &error))
}
