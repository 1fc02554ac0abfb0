//! When a failed transfer is repeated.
//!
//! Invariants:
//! - no request is repeated earlier than `Retry-After` allows (RFC 9110, section 10.2.3);
//! - the pauses of one transfer stay within `RemoteSettings::retry_wait_max`.

use std::time::Duration;

use crate::context::{ClientContext, DownloadProgress};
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
