//! Converts the errors of libraries.

use std::io;

use swarm_api::{ApiError, ErrorCode, Remedy, format_error_chain};
use swarm_environment::InferenceError;
use swarm_workspace::capture::CaptureError;

/// Converts the error of a library, with the hint that it offers.
pub fn library_error(
    code: ErrorCode,
    error: &(dyn std::error::Error + 'static),
    hint: Option<String>,
) -> ApiError {
    ApiError::new(code, format_error_chain(error)).hint(hint.unwrap_or_default())
}
/// Converts an error of choosing a workspace's files.
pub fn capture_error(error: &CaptureError) -> ApiError {
    let remedy = match error {
        CaptureError::Withheld { name, reason, .. } if reason.can_be_passed() => {
            Some(Remedy::PassVariable(name.clone()))
        }
        CaptureError::LinkToWithheldFile { target, .. }
        | CaptureError::ExternalCredential(target) => Some(Remedy::Include(target.to_string())),
        _ => None,
    };
    library_error(ErrorCode::Invalid, error, error.hint()).remedy(remedy)
}

/// Converts an error of choosing the software to ship.
pub(crate) fn inference_error(error: &InferenceError) -> ApiError {
    let remedy = matches!(error, InferenceError::TooLarge { .. }).then_some(Remedy::ShipAlways);
    library_error(ErrorCode::Invalid, error, error.hint()).remedy(remedy)
}

/// Converts an error of an [`OutputSink`](crate::frontend::OutputSink).
pub(crate) fn output_error(error: io::Error) -> ApiError {
    ApiError::with_cause(ErrorCode::Failed, "cannot write to standard output", &error)
}

/// Builds the message for a user who detached from a job with Ctrl-C.
pub fn detached_error(id: &str) -> ApiError {
    ApiError::new(ErrorCode::Detached, format!("detached: {id} keeps running"))
}
