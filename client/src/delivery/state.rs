//! What the client remembers between commands, in the user's state directory: which jobs were
//! submitted here, the journals of their deliveries, and the trash.
//!
//! Invariant: a record of a submission is named after all three blobs of the job, so it does not
//! vouch for a job in which any of them differs.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use swarm_api::replace_file_durably;
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::{Hash, codec};
use swarm_workspace::state::{
    create_state_directory, fallback_state_directory, own_state_directories,
};

use super::WorkspaceJob;
use crate::files::apply::{ApplyOptions, Destination};
use crate::files::trash::{DeliveredJob, RunTrash, SharedTrash};

/// How long a submission is remembered: three times as long as results are kept by default.
const RECORD_LIFETIME: Duration = Duration::from_secs(90 * 24 * 60 * 60);
/// The minimum time between two checks for expired records, whose cost grows with their number.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// An empty file among the records whose time is that of the last such check.
const LAST_EXPIRY_NAME: &str = "last-expiry";
const RECORD_NAME_BYTES_MIN: usize = 16;
/// The subdirectory with one file for each submission.
const RECORDS_DIRECTORY: &str = "submitted";
/// Marks the file beside such a record that has the id of its job. It expires like that.
const FIRST_JOB_EXTENSION: &str = "1";
const TRASH_DIRECTORY: &str = "trash";

/// The local state of one run, which `swarm retry` continues.
pub(crate) struct LocalRunState {
    pub directory: PathBuf,
    /// The name of the job's record.
    key: String,
    /// The name of the journal and the trash, which a continuation shares with the first job.
    run_key: String,
    keeps_originals: bool,
}

/// The directory with the undo logs of the user's runs, and the originals on its file system.
///
/// # Errors
///
/// Fails if the user has no private directory for state.
pub fn trash_directory() -> Result<PathBuf, ApiError> {
    Ok(state_directory()?.join(TRASH_DIRECTORY))
}

/// The user's trash directories. Earlier runs may have used another one, as when the home directory was full.
pub fn all_trash_directories() -> Vec<PathBuf> {
    // Another user could plant an undo log.
    let is_private = |it: &PathBuf| it.metadata().is_ok_and(|it| it.mode() & 0o002 == 0);
    Vec::from_iter(
        own_state_directories()
            .filter(is_private)
            .map(|it| it.join(TRASH_DIRECTORY)),
    )
}

/// Records that this user submitted `job` from this machine, which lets `swarm attach` deliver the
/// results in place.
pub fn record_submission(job: &WorkspaceJob) -> Result<(), ApiError> {
    LocalRunState::open(job)?.record_submission(job)
}

/// Records which job this user has submitted with a part's workspace, so that a copy of it is not taken for it.
pub(super) fn claim_submission(part: &PartJob) -> Result<(), ApiError> {
    LocalRunState::open(&part.job)?
        .claim_for_job(&part.id, &part.full_id)
        .map(drop)
}

/// Returns whether this user submitted `job` from this machine. Machines may share home
/// directories, so the record counts only if the job came through the local node or the working
/// directory is still the same one.
pub(crate) fn was_submitted_here(
    job: &WorkspaceJob,
    is_local_node_submitter: bool,
) -> Result<bool, ApiError> {
    let path = LocalRunState::open(job)?.record_path();
    match fs::read_to_string(&path) {
        Ok(recorded) => Ok(is_local_node_submitter
            || directory_identity(job).is_ok_and(|current| current == recorded)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(state_error(&path, &error)),
    }
}

impl LocalRunState {
    pub(super) fn open(job: &WorkspaceJob) -> Result<Self, ApiError> {
        let key = Self::key_of(job);
        Ok(Self {
            keeps_originals: !job.plan.skips_trash,
            run_key: job.plan.first_run.unwrap_or(key).to_hex(),
            ..Self::with_key(key.to_hex())?
        })
    }

    pub(super) fn run_key_of(job: &WorkspaceJob) -> Hash {
        job.plan.first_run.unwrap_or_else(|| Self::key_of(job))
    }

    fn key_of(job: &WorkspaceJob) -> Hash {
        Hash::of(&codec::encode(&(&*job.manifest, &job.tasks, &job.plan)))
    }

    /// Opens the state of the run that these hexadecimal digits identify.
    pub(crate) fn with_key(key: String) -> Result<Self, ApiError> {
        let directory = state_directory()?;
        Ok(Self {
            directory,
            run_key: key.clone(),
            key,
            keeps_originals: true,
        })
    }

    pub(super) fn record_submission(&self, job: &WorkspaceJob) -> Result<(), ApiError> {
        let records = self.directory.join(RECORDS_DIRECTORY);
        let write = || {
            replace_file_durably(
                &self.record_path(),
                directory_identity(job)?.as_ref(),
                0o600,
            )
        };
        write().map_err(|error| state_error(&records, &error))?;
        remove_expired_records(&records);
        Ok(())
    }

    /// Records the short and full id of the first job that has this workspace, and returns whether they are
    /// these. A later one comes from `swarm retry`, or from any node that still has the blobs.
    pub(super) fn claim_for_job(&self, id: &str, full_id: &str) -> Result<bool, ApiError> {
        let ids = format!("{id} {full_id}");
        let record = self.record_path().with_extension(FIRST_JOB_EXTENSION);
        let is_first = match fs::read_to_string(&record) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                replace_file_durably(&record, ids.as_bytes(), 0o600).map(|()| true)
            }
            read => read.map(|first_ids| first_ids == ids),
        };
        is_first.map_err(|error| state_error(&record, &error))
    }

    /// Ignores the submitter's `--no-trash`.
    pub(super) const fn keep_originals(&mut self) {
        self.keeps_originals = true;
    }

    /// Returns the options for delivering the run to `destination`, which has its own journal.
    /// `trash` is that of a larger run to which this one belongs.
    pub(crate) fn apply_options(
        &self,
        destination: Destination,
        job: DeliveredJob,
        trash: Option<SharedTrash>,
    ) -> ApplyOptions {
        let name = match &destination {
            Destination::InPlace => self.run_key.clone(),
            Destination::Below(directory) => {
                let path = directory.path.as_os_str().as_bytes();
                Hash::of(&[self.run_key.as_bytes(), path].concat()).to_hex()
            }
        };
        // The submitter can only give up the files from which the job was made.
        let keeps_originals = self.keeps_originals || !matches!(destination, Destination::InPlace);
        ApplyOptions {
            destination,
            trash: trash.unwrap_or_else(|| {
                RunTrash::shared(self.directory.join(TRASH_DIRECTORY), &name, keeps_originals)
            }),
            journal: self.directory.join("journals").join(name),
            job,
            redo: false,
            submitted_at: None,
        }
    }

    fn record_path(&self) -> PathBuf {
        self.directory.join(RECORDS_DIRECTORY).join(&self.key)
    }
}

/// Returns the job's working directory as a local path.
pub(super) fn working_directory(job: &WorkspaceJob) -> &Path {
    Path::new(std::ffi::OsStr::from_bytes(
        job.manifest.working_directory.as_bytes(),
    ))
}

/// Returns the device and inode numbers of the job's working directory.
fn directory_identity(job: &WorkspaceJob) -> io::Result<String> {
    let metadata = fs::metadata(working_directory(job))?;
    Ok(format!("{} {}\n", metadata.dev(), metadata.ino()))
}

/// The directory in which the client keeps its records, which is created if it is missing. It is a
/// temporary one for a user without a writable home directory.
///
/// # Errors
///
/// Fails if the user has no private directory for state.
pub fn state_directory() -> Result<PathBuf, ApiError> {
    create_state_directory().map_err(|error| state_error(&fallback_state_directory(), &error))
}

pub(crate) fn remove_expired_records(directory: &Path) {
    let marker = directory.join(LAST_EXPIRY_NAME);
    let last_expiry = fs::metadata(&marker).and_then(|it| it.modified());
    if last_expiry.is_ok_and(|it| it.elapsed().is_ok_and(|it| it < EXPIRY_INTERVAL)) {
        return;
    }
    let _checked_again_by_the_next_run = fs::File::create(marker);
    let is_expired = |entry: &fs::DirEntry| {
        let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        is_record_name(entry.file_name().as_bytes()) && age().is_some_and(|it| it > RECORD_LIFETIME)
    };
    for record in fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .filter(is_expired)
    {
        let _retried_by_the_next_run = fs::remove_file(record.path());
    }
}

/// Records are named after hashes. `XDG_STATE_HOME` may lead to a directory with other files.
fn is_record_name(name: &[u8]) -> bool {
    name.len() >= RECORD_NAME_BYTES_MIN
        && name
            .iter()
            .all(|it| it.is_ascii_hexdigit() || b"-.".contains(it))
}

pub(super) fn state_error(path: &Path, error: &io::Error) -> ApiError {
    let context = format!("cannot keep the state of the run in `{}`", path.display());
    ApiError::with_cause(ErrorCode::Failed, &context, error)
        .hint("set `XDG_STATE_HOME` to a writable directory")
}

/// A job that is a part of a run.
pub struct PartJob {
    pub job: Arc<WorkspaceJob>,
    /// The job's short id.
    pub id: String,
    pub full_id: String,
    /// Whether the job is known to be replicated.
    pub is_acknowledged: bool,
    /// Tasks have not missed a file that was created after this time.
    pub submitted_at: SystemTime,
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn only_expired_records_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let names = ["0", "2", "notes"].map(|it| directory.path().join(it.repeat(32)));
        for (name, lifetimes) in names.iter().zip([0, 2, 2]) {
            let record = fs::File::create(name).unwrap();
            let last_use = SystemTime::now() - RECORD_LIFETIME * lifetimes;
            record.set_modified(last_use).unwrap();
        }

        remove_expired_records(directory.path());
        assert_eq!(names.map(|it| it.exists()), [true, false, true]);
    }
}
