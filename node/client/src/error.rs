//! Converts the errors of libraries.

use swarm_api::{ApiError, ErrorCode, format_error_chain};

/// Converts the error of a library, with the hint that it offers.
pub fn library_error(
    code: ErrorCode,
    error: &(dyn std::error::Error + 'static),
    hint: Option<String>,
) -> ApiError {
    ApiError::new(code, format_error_chain(error)).hint(hint.unwrap_or_default())
}
