//! The error type of the commands on a node handle.

use std::io;
use std::path::PathBuf;

use swarm_protocol::Hash;
use swarm_protocol::codec::DecodeError;
use swarm_protocol::modules::InvalidModuleRecordError;
use swarm_protocol::{
    InvalidNodeRecord, JobId, JobVerificationError, ReservedLabelError, ResolveNodeConstraintError,
};
use swarm_store::BlobError;

use crate::blobs::{BlobUnavailable, ListTooLarge, ReadListError};
use crate::core::commands::ProtocolCoreCommandError;
use crate::core::reused_results::REUSED_RESULTS_BYTES_MAX;

/// The most tasks in a job with reuse, and in the jobs that are searched. Their keys take about
/// 200 MB of memory.
pub(crate) const REUSE_TASKS_MAX: u64 = 1_000_000;

/// An error from a user command on a node.
#[derive(Debug, thiserror::Error)]
pub enum UserRequestError {
    /// The protocol core rejected the command or did not respond.
    #[error(transparent)]
    Core(#[from] ProtocolCoreCommandError),
    /// The job failed validation.
    #[error(transparent)]
    Invalid(#[from] JobVerificationError),
    /// A node name in a placement constraint is unknown or ambiguous.
    #[error(transparent)]
    Placement(#[from] ResolveNodeConstraintError),
    /// A module's publish or yank record is invalid.
    #[error(transparent)]
    Module(#[from] InvalidModuleRecordError),
    /// One of the job's lists, such as that of its blobs or items, cannot be decoded.
    #[error("failed to decode one of the job's lists")]
    BlobList(#[source] DecodeError),
    /// One of the job's lists does not fit in this node's memory.
    #[error(transparent)]
    ListTooLarge(#[from] ListTooLarge),
    /// A blob cannot be read or written.
    #[error(transparent)]
    Blob(#[from] BlobError),
    /// One of the job's files cannot be read.
    #[error("read `{path}`")]
    File { path: PathBuf, source: io::Error },
    /// A blob could not be fetched from any reachable node.
    #[error(transparent)]
    Fetch(#[from] BlobUnavailable),
    /// The nodes that are recorded to have a blob are unreachable, or have lost it.
    #[error("no reachable node has {hash}; it was stored on {}", swarm_api::display::abbreviate_list(.holders))]
    HoldersUnavailable {
        hash: Hash,
        /// The names of those nodes.
        holders: Vec<String>,
    },
    /// The operating system's random number generator failed.
    #[error("cannot read random bytes for an invitation")]
    Random(#[source] io::Error),
    /// An idempotency key was sent again with other content.
    #[error("this Idempotency-Key was already used for a different job, {}", .0.to_hex())]
    IdempotencyKeyReused(JobId),
    /// The client has cancelled the submission with this idempotency key.
    #[error("the submission with this Idempotency-Key was cancelled")]
    SubmissionWithdrawn,
    /// The job has too many tasks to look for their results.
    #[error("a job with reuse can have at most {REUSE_TASKS_MAX} tasks")]
    TooManyTasksToReuse,
    /// The results to reuse exceed the size limit.
    #[error("the records of the results to reuse exceed {REUSED_RESULTS_BYTES_MAX} bytes")]
    ReusedResultsTooLarge,
    /// The target node did not start draining in time.
    #[error(
        "the node did not start draining: it is unreachable, or embedded in a program that ignores the request"
    )]
    DrainNotStarted,
    /// A pause, its end or a label is in effect, but could not be written to the data directory.
    #[error("cannot save the change, so it lasts only until the node restarts")]
    SaveSettings(#[source] io::Error),
    /// The target node did not show a pause, or its end, in time.
    #[error(
        "the node did not confirm the change: it is unreachable, runs an older version, or its clock is wrong"
    )]
    PauseNotConfirmed,
    /// A label to change is not the user's.
    #[error(transparent)]
    ReservedLabel(#[from] ReservedLabelError),
    /// A label to remove is not set.
    #[error("this node has no label {0:?}")]
    UnknownLabel(String),
    /// The changed labels would be invalid, or too many.
    #[error(transparent)]
    Labels(#[from] InvalidNodeRecord),
    /// This node's record did not show the changed labels in time.
    #[error("the node did not confirm the change of its labels")]
    LabelsNotConfirmed,
}

impl From<ReadListError> for UserRequestError {
    fn from(error: ReadListError) -> Self {
        match error {
            ReadListError::Blob(error) => Self::Blob(error),
            ReadListError::Decode(error) => Self::BlobList(error),
        }
    }
}
