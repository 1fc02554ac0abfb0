//! The errors of downloads and uploads.
//!
//! The libraries' own errors repeat URLs with their secrets and quote whole response bodies, so
//! only a short description of them is kept.

use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use reqwest::header::HeaderMap;
use reqwest::{StatusCode, header};

/// Maximum length of text from a server or an archive in a message.
const EXCERPT_CHARS_MAX: usize = 200;

/// A URL could not be downloaded or expanded.
#[derive(Debug, thiserror::Error)]
#[error("cannot download `{url}`")]
pub struct DownloadError {
    /// The URL without its secrets.
    pub url: String,
    #[source]
    pub cause: TransferFailure,
}

/// A file could not be uploaded.
#[derive(Debug, thiserror::Error)]
#[error("cannot upload to `{url}`")]
pub struct UploadError {
    /// The URL without its secrets.
    pub url: String,
    #[source]
    pub cause: TransferFailure,
}

/// Why a transfer from or to a server failed.
#[derive(Debug, thiserror::Error)]
pub enum TransferFailure {
    #[error("{0}")]
    InvalidUrl(String),
    #[error("`{0}` is not a SHA-256 checksum, which has 64 hexadecimal digits")]
    InvalidChecksum(String),
    #[error("its SHA-256 checksum is {actual}, but {expected} was expected")]
    ChecksumMismatch { expected: String, actual: String },
    #[error("cannot set up TLS: {0}")]
    TlsSetup(String),
    #[error("the server's certificate is not trusted ({0})")]
    UntrustedCertificate(String),
    #[error("the connection failed: {0}")]
    Connection(String),
    #[error("the download was interrupted: {0}")]
    Interrupted(String),
    #[error("{0}")]
    Redirect(String),
    #[error("the server answered {}", status_text(*.0))]
    Status(u16),
    #[error("the server answered {}, and asks to wait {} s", status_text(*.status), .retry_after.as_secs())]
    Busy { status: u16, retry_after: Duration },
    #[error("the object does not exist")]
    NoSuchObject,
    #[error("the bucket does not exist")]
    NoSuchBucket,
    #[error("no object matches the pattern")]
    NoMatch,
    #[error("the pattern matches more than the limit of {0} objects")]
    TooManyMatches(usize),
    #[error("the URL names a prefix, not an object")]
    NotAnObject,
    #[error("keys with control characters or an empty, `.` or `..` component are not supported")]
    UnsupportedKey,
    #[error("access was denied, and no AWS credentials were found")]
    NoCredentials,
    #[error("the server rejected the credentials from {origin} ({code})")]
    BadCredentials { origin: String, code: String },
    #[error("the credentials from {origin} do not permit this")]
    AccessDenied { origin: String },
    #[error("{0}")]
    AwsConfiguration(String),
    #[error("the AWS profile `{profile}` uses `{key}`, which is not supported")]
    UnsupportedProfile { profile: String, key: String },
    #[error("the S3 server answered: {0}")]
    S3(String),
    #[error("cannot read `{path}`")]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot read the content")]
    Content(#[source] io::Error),
    #[error("cannot write to the cache `{directory}`")]
    Cache {
        directory: PathBuf,
        source: io::Error,
    },
}

impl DownloadError {
    /// What the user can do about it.
    pub fn hint(&self) -> Option<String> {
        self.cause.hint()
    }
}

impl UploadError {
    /// What the user can do about it.
    pub fn hint(&self) -> Option<String> {
        self.cause.hint()
    }
}

impl TransferFailure {
    /// What the user can do about it.
    pub fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::ChecksumMismatch { .. } => {
                "check the URL; if the file was meant to change, update `sha256`"
            }
            Self::TlsSetup(_) => "install the package `ca-certificates`, or set `SSL_CERT_FILE`",
            Self::UntrustedCertificate(reason) if reason.contains("CaUsedAsEndEntity") => {
                "a self-signed server certificate must have `basicConstraints=CA:FALSE`"
            }
            Self::UntrustedCertificate(_) => {
                "if the server uses a private certificate authority, set `SSL_CERT_FILE` to a file \
                 with its certificate"
            }
            Self::Connection(_) => "check the server's address and your network connection",
            Self::Interrupted(_) | Self::Busy { .. } | Self::Status(429 | 500..) => {
                "try again later"
            }
            Self::Status(401 | 403) => {
                "check the credentials in the URL; if it is a signed URL, it may have expired"
            }
            Self::Status(404 | 410) => "check the URL",
            Self::NoSuchObject => "check the key, which is case-sensitive and not percent-encoded",
            Self::NoSuchBucket => "check the bucket's name and `AWS_ENDPOINT_URL`",
            Self::NoMatch => "`*` does not match `/`; use `**/*` to search below the prefix",
            Self::TooManyMatches(_) => "use a narrower pattern",
            Self::NotAnObject => "add the object's key",
            Self::NoCredentials => {
                "set `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`, or `AWS_PROFILE`"
            }
            Self::BadCredentials { .. } => {
                "check the access key and its secret, and that they belong to the server in \
                 `AWS_ENDPOINT_URL`"
            }
            Self::AccessDenied { .. } => "check the bucket's name and its access policy",
            Self::UnsupportedProfile { .. } => {
                "run `eval \"$(aws configure export-credentials --format env)\"` first"
            }
            Self::Cache { .. } => "free some space, or set `XDG_CACHE_HOME` to another directory",
            _ => return None,
        };
        Some(hint.to_owned())
    }

    /// Whether an S3 server refused the request because of its credentials, or the lack of them.
    pub const fn is_denial(&self) -> bool {
        matches!(
            self,
            Self::NoCredentials | Self::BadCredentials { .. } | Self::AccessDenied { .. }
        )
    }

    /// Whether another attempt may succeed.
    pub(crate) const fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Connection(_)
                | Self::Interrupted(_)
                | Self::Busy { .. }
                | Self::Status(408 | 429 | 500 | 502..=504)
        )
    }

    /// Classifies a response that is no success.
    pub(crate) fn of_status(status: StatusCode, headers: &HeaderMap) -> Self {
        let status = status.as_u16();
        match (Self::Status(status), retry_after(headers)) {
            (failure, Some(retry_after)) if failure.is_transient() => Self::Busy {
                status,
                retry_after,
            },
            (failure, _) => failure,
        }
    }

    /// Classifies the error of a request that got no response.
    pub(crate) fn of_request(error: &(dyn Error + 'static)) -> Self {
        let certificate_error = causes(error).find_map(|cause| match cause.downcast_ref() {
            Some(rustls::Error::InvalidCertificate(reason)) => Some(reason),
            _ => None,
        });
        if let Some(reason) = certificate_error {
            return Self::UntrustedCertificate(excerpt(&reason.to_string()));
        }
        let mut request_errors = causes(error).filter_map(|it| it.downcast_ref());
        if request_errors.any(reqwest::Error::is_redirect) {
            return Self::Redirect(root_cause(error));
        }
        Self::Connection(root_cause(error))
    }
}

/// An error and its sources, including those that `io::Error::source` skips.
pub(crate) fn causes<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&cause| {
        match cause.downcast_ref().and_then(io::Error::get_ref) {
            Some(wrapped) => Some(wrapped),
            None => cause.source(),
        }
    })
}

/// The message of the innermost error, without any URL that reqwest appended.
pub(crate) fn root_cause(error: &(dyn Error + 'static)) -> String {
    let message = causes(error).last().unwrap_or(error).to_string();
    excerpt(message.split(" for url (").next().unwrap_or_default())
}

/// Shortens untrusted text, and keeps it from controlling the terminal.
pub(crate) fn excerpt(text: &str) -> String {
    let printable = text
        .chars()
        .map(|it| if it.is_control() { ' ' } else { it });
    let mut excerpt: String = printable.take(EXCERPT_CHARS_MAX).collect();
    if text.chars().nth(EXCERPT_CHARS_MAX).is_some() {
        excerpt.push_str("...");
    }
    excerpt
}

fn status_text(code: u16) -> String {
    StatusCode::from_u16(code).map_or_else(|_| code.to_string(), |it| it.to_string())
}

/// The value of `Retry-After`, which is a number of seconds or a date.
pub(crate) fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = |name| headers.get(name)?.to_str().ok();
    let date = |name| httpdate::parse_http_date(text(name)?).ok();
    if let Ok(seconds) = text(header::RETRY_AFTER)?.parse() {
        return Some(Duration::from_secs(seconds));
    }
    // This machine's clock may differ from the server's.
    let now = date(header::DATE).unwrap_or_else(SystemTime::now);
    date(header::RETRY_AFTER)?.duration_since(now).ok()
}
