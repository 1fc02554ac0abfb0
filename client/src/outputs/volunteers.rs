//! Keeps the outputs of a job that allows volunteers apart from the user's other files, where a
//! `GNUmakefile` or a `conftest.py` would run with the next command.

use std::path::Path;
use std::{fs, io};

use swarm_api::view::JobListEntry;
use swarm_api::{ApiError, ErrorCode};

use crate::files::download::DownloadDir;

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

/// Whether `job` has claimed a directory.
pub(super) fn is_directory_of(path: &Path, job: &JobListEntry) -> bool {
    fs::read_to_string(path.join(OWNER_FILE)).is_ok_and(|recorded| recorded == owner_line(job))
}

/// Makes a [new directory](check_new_directory) that of `job`.
pub(super) fn claim_directory(directory: &DownloadDir, job: &JobListEntry) -> Result<(), ApiError> {
    directory.add_file(OWNER_FILE, owner_line(job).as_bytes())
}

fn owner_line(job: &JobListEntry) -> String {
    format!("{}\n", job.job)
}
