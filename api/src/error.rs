//! User-facing errors. An [`ErrorCode`] determines both the CLI's exit code and the API's HTTP
//! status.
//!
//! Invariant: every error from a node or the CLI has a code, a one-sentence message and, where
//! possible, a hint on what to do next.

use std::fmt;

use axum_core::response::{IntoResponse, Response};
use http::{StatusCode, header};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use swarm_protocol::UserRequestRejection;

use crate::Remedy;

/// The category of an error. Its numeric value is the CLI's exit code and is stable; 130 is the
/// shell convention for Ctrl-C.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    /// An error that fits no other category.
    Failed = 1,
    /// The command line or request is malformed.
    Usage = 2,
    /// The job finished unsuccessfully.
    JobFailed = 3,
    /// The caller lacks permission.
    NotAllowed = 4,
    /// The requested resource does not exist.
    NotFound = 5,
    /// The node is unreachable or not responding.
    Unreachable = 6,
    /// The wait timed out. The job is still running.
    TimedOut = 7,
    /// No node can ever run the job.
    NeverRunnable = 9,
    /// The job file, module or configuration is invalid.
    Invalid = 10,
    /// Hash or signature verification failed.
    Integrity = 11,
    /// A bug in swarm.
    Bug = 70,
    /// The user interrupted the wait. The job is still running.
    Detached = 130,
}

impl ErrorCode {
    /// Returns the CLI exit code for this error.
    pub const fn exit_code(self) -> u8 {
        self as u8
    }

    /// Returns the HTTP status for this error.
    pub const fn status(self) -> StatusCode {
        match self {
            Self::Failed | Self::Bug | Self::Integrity => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Usage => StatusCode::BAD_REQUEST,
            Self::NotAllowed => StatusCode::FORBIDDEN,
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::Unreachable => StatusCode::SERVICE_UNAVAILABLE,
            Self::TimedOut | Self::Detached => StatusCode::GATEWAY_TIMEOUT,
            Self::JobFailed | Self::NeverRunnable => StatusCode::CONFLICT,
            Self::Invalid => StatusCode::UNPROCESSABLE_ENTITY,
        }
    }
}

/// A user-facing error. The API sends it as RFC 9457 problem details, including the hint that the
/// CLI prints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ApiError {
    /// The error category.
    pub code: ErrorCode,
    /// A description of the error, root cause first.
    #[serde(rename = "detail")]
    pub message: String,
    /// The suggested next step, as a sentence with commands in backticks and without the `hint: `
    /// prefix. May be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub hint: String,
    /// A change to the job's settings that fixes the error. It precedes `hint`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<Box<Remedy>>,
    /// The diagnostics for a rejected job file.
    #[serde(rename = "errors", default, skip_serializing_if = "Vec::is_empty")]
    pub diagnostics: Vec<Diagnostic>,
}

/// The body of an error response (RFC 9457).
#[derive(Serialize, JsonSchema)]
pub struct ProblemDetails {
    /// The reason phrase of the HTTP status.
    title: &'static str,
    /// The HTTP status code.
    status: u16,
    #[serde(flatten)]
    failure: ApiError,
}

impl ProblemDetails {
    /// The media type of an error response.
    pub const MEDIA_TYPE: &str = "application/problem+json";
}

/// The machine-readable category of a job file diagnostic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum JobFileDiagnosticCode {
    /// The file is not valid TOML.
    Syntax,
    /// A key is not recognized.
    UnknownKey,
    /// A value has the wrong type, or mutually exclusive keys are set.
    Type,
    /// A required key or value is missing.
    Missing,
    /// A value is invalid.
    Value,
    /// A reference names an unknown task or output.
    Reference,
    /// Task dependencies form a cycle.
    Cycle,
    /// A referenced file is missing or unusable.
    File,
    /// A module is not published, or is not currently known to the node.
    Module,
    /// A template failed to render.
    Template,
    /// A job parameter is missing or has an invalid value.
    Parameter,
    /// A limit is exceeded.
    Limit,
}

/// An error in a job file, with its location.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Diagnostic {
    /// The diagnostic's category.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<JobFileDiagnosticCode>,
    /// A human-readable description.
    pub message: String,
    /// The keys and list indexes that lead to the offending value, such as
    /// `["task", "main", "timeout"]`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub key_path: Vec<String>,
    /// The line number, starting at 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub line: Option<usize>,
    /// The column number, starting at 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub column: Option<usize>,
}

impl ApiError {
    /// Creates an error without a hint.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            hint: String::new(),
            remedy: None,
            diagnostics: Vec::new(),
        }
    }

    /// Creates an error whose message is `context` followed by the source chain of `error`, on one
    /// line.
    pub fn with_cause(
        code: ErrorCode,
        context: &str,
        error: &(dyn std::error::Error + 'static),
    ) -> Self {
        Self::new(code, format!("{context}: {}", format_error_chain(error)))
    }

    /// Adds a hint that tells the user what to do next.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = hint.into();
        self
    }

    /// Sets the change to the job's settings that fixes the error.
    #[must_use]
    pub fn remedy(mut self, remedy: Option<Remedy>) -> Self {
        self.remedy = remedy.map(Box::new);
        self
    }

    /// The error that a volunteer (an untrusted member) returns for a request that only a trusted
    /// node may serve.
    pub fn refused_to_volunteer() -> Self {
        Self::new(
            ErrorCode::NotAllowed,
            UserRequestRejection::Volunteer.to_string(),
        )
        .hint("run `swarm nodes` to see which machines are trusted")
    }

    /// The error for results that the swarm has deleted. `subject` names the job or its tasks.
    pub fn results_released(subject: &str) -> Self {
        let message = format!("the results of {subject} were released to free disk space");
        Self::new(ErrorCode::NotFound, message)
            .hint("submit the job again; set `keep` to prevent the release of its data")
    }

    /// Converts the error to an HTTP response, overriding the status that its code maps to.
    pub fn with_status(self, status: StatusCode) -> Response {
        let title = status.canonical_reason().unwrap_or_default();
        let problem = ProblemDetails {
            title,
            status: status.as_u16(),
            failure: self,
        };
        let body = serde_json::to_vec(&problem).unwrap_or_default();
        (
            status,
            [(header::CONTENT_TYPE, ProblemDetails::MEDIA_TYPE)],
            body,
        )
            .into_response()
    }
}

/// Formats an error and its chain of sources on one line.
pub fn format_error_chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        // Some errors include their source's text already.
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        if self.hint.is_empty() {
            Ok(())
        } else {
            write!(f, "\nhint: {}", self.hint)
        }
    }
}

impl std::error::Error for ApiError {}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = self.code.status();
        self.with_status(status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_error_round_trips_through_json() {
        let error = ApiError::new(ErrorCode::NotFound, "no job `x`").hint("run `swarm ls`");
        let bytes = serde_json::to_vec(&error).unwrap();
        assert_eq!(serde_json::from_slice::<ApiError>(&bytes).unwrap(), error);
        assert_eq!(error.to_string(), "no job `x`\nhint: run `swarm ls`");
    }
}
