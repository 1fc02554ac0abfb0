//! Converts the node's internal errors to API errors, each with a code and a hint.

use swarm_api::{ApiError, ErrorCode, format_error_chain};
use swarm_protocol::UserRequestRejection;
use swarm_store::BlobError;

use crate::blobs::BlobUnavailable;
use crate::core::commands::ProtocolCoreCommandError;
use crate::handle::UserRequestError;

/// The hint for errors caused by a full disk.
const DISK_FULL_HINT: &str = "run `swarm df` to see the disk usage, then remove jobs with `swarm prune`, or start the node with a larger `--disk`";

/// Converts the error of a failed `NodeHandle` operation to an API error.
pub(super) fn to_api_error(error: UserRequestError) -> ApiError {
    let (code, hint) = match &error {
        UserRequestError::Core(error) => return core_api_error(error),
        UserRequestError::Blob(error) => return blob_api_error(error),
        UserRequestError::Invalid(_)
        | UserRequestError::BlobList(_)
        | UserRequestError::ReservedLabel(_)
        | UserRequestError::Labels(_)
        | UserRequestError::Module(_) => (ErrorCode::Invalid, ""),
        UserRequestError::TooManyTasksToReuse | UserRequestError::ReusedResultsTooLarge => (
            ErrorCode::Invalid,
            "split the job, or submit it without reuse to run all of it again",
        ),
        UserRequestError::ListTooLarge(_) => (
            ErrorCode::Invalid,
            "split the job, or use a node with more memory",
        ),
        UserRequestError::IdempotencyKeyReused(_) | UserRequestError::SubmissionWithdrawn => {
            (ErrorCode::Invalid, "use a new key for each job")
        }
        UserRequestError::UnknownLabel(_) => {
            (ErrorCode::NotFound, "run `swarm label` to list the labels")
        }
        UserRequestError::Placement(_) => {
            (ErrorCode::Invalid, "run `swarm nodes` to check the nodes")
        }
        UserRequestError::Fetch(
            BlobUnavailable::Disk { .. } | BlobUnavailable::OutOfSpace { .. },
        ) => (ErrorCode::Failed, DISK_FULL_HINT),
        UserRequestError::HoldersUnavailable { .. } => (
            ErrorCode::NotFound,
            "start one of these nodes; `swarm retry JOB --missing` computes a lost result again",
        ),
        UserRequestError::Fetch(_) => (ErrorCode::NotFound, "run `swarm nodes` to check the nodes"),
        UserRequestError::Random(_)
        | UserRequestError::SaveSettings(_)
        | UserRequestError::LabelsNotConfirmed
        | UserRequestError::File { .. } => (ErrorCode::Failed, ""),
        UserRequestError::DrainNotStarted | UserRequestError::PauseNotConfirmed => (
            ErrorCode::Unreachable,
            "run `swarm nodes` to check the nodes",
        ),
    };
    ApiError::new(code, format_error_chain(&error)).hint(hint)
}

pub(super) fn core_api_error(error: &ProtocolCoreCommandError) -> ApiError {
    let (code, hint) = match error {
        ProtocolCoreCommandError::Refused(UserRequestRejection::Unknown) => {
            (ErrorCode::NotFound, "run `swarm ls` to list the jobs")
        }
        ProtocolCoreCommandError::Refused(UserRequestRejection::Invalid(_)) => {
            (ErrorCode::Invalid, "")
        }
        ProtocolCoreCommandError::Refused(UserRequestRejection::TooFewReplicas { .. }) => (
            ErrorCode::Failed,
            "check the nodes and their disk space with `swarm df`; the job may still run, see `swarm ls`",
        ),
        ProtocolCoreCommandError::Refused(UserRequestRejection::NoPermanentNode) => (
            ErrorCode::Failed,
            "start a permanent node; `swarm nodes` shows the roles",
        ),
        ProtocolCoreCommandError::Refused(
            UserRequestRejection::InsufficientSpace { .. } | UserRequestRejection::NodeFull { .. },
        ) => (
            ErrorCode::Failed,
            "run `swarm df` to see the disk usage, and `swarm prune` to remove finished jobs; an attached `swarm run` or `swarm submit --get` works without replicas",
        ),
        ProtocolCoreCommandError::Refused(UserRequestRejection::Volunteer) => {
            return ApiError::refused_to_volunteer();
        }
        ProtocolCoreCommandError::Refused(UserRequestRejection::TemporaryNode) => (
            ErrorCode::NotAllowed,
            "run the command on a permanent node; `swarm nodes` shows the roles",
        ),
        ProtocolCoreCommandError::Refused(UserRequestRejection::Draining) => {
            (ErrorCode::NotAllowed, "use another node with `--node DIR`")
        }
        ProtocolCoreCommandError::Refused(UserRequestRejection::JobMemoryFull { .. }) => (
            ErrorCode::Failed,
            "remove finished jobs with `swarm prune`, or submit to another node with `--node DIR`",
        ),
        // `swarm df` and `swarm prune` need the core too.
        ProtocolCoreCommandError::DiskFull(_) => (
            ErrorCode::Failed,
            "delete other files from the disk of the data directory, which `swarm status` shows; the node then resumes",
        ),
        ProtocolCoreCommandError::DiskFullWhilePending => (
            ErrorCode::Failed,
            "check `df -h` and `swarm ls` before you try again",
        ),
        ProtocolCoreCommandError::Incomplete | ProtocolCoreCommandError::TimedOut => {
            (ErrorCode::TimedOut, "run `swarm nodes` to check the nodes")
        }
        ProtocolCoreCommandError::Stopping => {
            (ErrorCode::Unreachable, "run `swarm start` to start a node")
        }
        _ => (ErrorCode::Failed, ""),
    };
    ApiError::new(code, format_error_chain(error)).hint(hint)
}

pub(super) fn blob_api_error(error: &BlobError) -> ApiError {
    let code = match error {
        BlobError::Missing { .. } => ErrorCode::NotFound,
        BlobError::Corrupt { .. } | BlobError::InvalidProof { .. } => ErrorCode::Integrity,
        BlobError::TooLarge { .. } => ErrorCode::Invalid,
        BlobError::Io { .. } | BlobError::OutOfSpace { .. } => ErrorCode::Failed,
    };
    let hint = match error {
        BlobError::OutOfSpace { .. } => DISK_FULL_HINT,
        _ => "",
    };
    ApiError::new(code, format_error_chain(error)).hint(hint)
}
