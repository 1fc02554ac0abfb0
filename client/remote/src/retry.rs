//! When a failed transfer is repeated.
//!
//! Invariants:
//! - no request is repeated earlier than `Retry-After` allows (RFC 9110, section 10.2.3);
//! - the pauses of one transfer stay within `RemoteSettings::retry_wait_max`.

use std::time::{Duration, SystemTime};

use reqwest::header::{self, HeaderMap};

use crate::client::{ClientContext, DownloadProgress};
use crate::error::TransferFailure;

/// The retries for a server that has never answered, which usually means a wrong address or no network.
pub(crate) const UNREACHABLE_RETRIES_MAX: usize = 2;
const FIRST_DELAY: Duration = Duration::from_millis(200);
/// The second pause, from which on they double and are announced.
const NOTICEABLE_DELAY: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(30);

/// An error that may be a [`TransferFailure`].
pub(crate) trait AttemptError {
    /// The failure, if another attempt may succeed.
    fn transient(&self) -> Option<&TransferFailure>;
}

impl AttemptError for TransferFailure {
    fn transient(&self) -> Option<&Self> {
        self.is_transient().then_some(self)
    }
}

/// Repeats `attempt` while its error is transient. `what` names the transfer for the user.
pub(crate) async fn with_retries<T, E: AttemptError, F: Future<Output = Result<T, E>>>(
    context: &ClientContext,
    what: &str,
    attempt: impl Fn() -> F,
) -> Result<T, E> {
    let mut remaining = context.settings.retry_wait_max;
    let (mut backoff, mut retries, mut has_answered) = (FIRST_DELAY, 0, false);
    loop {
        let error = match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        let Some(failure) = error.transient() else {
            return Err(error);
        };
        has_answered |= !matches!(failure, TransferFailure::Connection(_));
        let delay = match failure {
            TransferFailure::Busy { retry_after, .. } => backoff.max(*retry_after),
            _ => backoff,
        };
        if delay > remaining || (!has_answered && retries == UNREACHABLE_RETRIES_MAX) {
            return Err(error);
        }
        if has_answered && delay >= NOTICEABLE_DELAY {
            context.report(DownloadProgress::Retrying {
                what: what.to_owned(),
                cause: failure.to_string(),
                delay,
            });
        }
        tokio::time::sleep(delay).await;
        remaining -= delay;
        retries += 1;
        backoff = (backoff * 2).clamp(NOTICEABLE_DELAY, DELAY_MAX);
    }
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
