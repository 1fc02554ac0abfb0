//! What all transfers of one client share: its settings, its cache and its progress reports.

use std::panic;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OnceCell;

use crate::cache::{BlobWriter, CachedBlob, DownloadCache};
use crate::error::{TransferFailure, excerpt};
use crate::http;
use crate::http::UrlRecord;
use crate::settings::RemoteSettings;

pub(crate) struct ClientContext {
    pub(crate) settings: RemoteSettings,
    pub(crate) cache: DownloadCache,
    pub(crate) on_progress: Arc<dyn Fn(DownloadProgress) + Send + Sync>,
    pub(crate) http_client: OnceCell<reqwest::Client>,
}

impl ClientContext {
    pub(crate) async fn http_client(&self) -> Result<&reqwest::Client, TransferFailure> {
        let build = || async {
            http::build_client(&http::configured_roots(&self.settings), http::READ_TIMEOUT)
        };
        self.http_client.get_or_try_init(build).await
    }

    pub(crate) fn previous_download(&self, key: &str) -> Option<(UrlRecord, CachedBlob)> {
        let record: UrlRecord = self.cache.record(key)?;
        let blob = self.cache.blob(record.digest)?;
        Some((record, blob))
    }

    pub(crate) fn report(&self, progress: DownloadProgress) {
        (self.on_progress)(progress);
    }

    pub(crate) fn receive(
        &self,
        writer: &mut BlobWriter<'_>,
        chunk: &[u8],
    ) -> Result<(), TransferFailure> {
        let bytes = chunk.len() as u64;
        self.report(DownloadProgress::Received { bytes });
        writer.write(chunk)
    }

    /// Runs blocking work on another thread.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let context = Arc::clone(self);
        match tokio::task::spawn_blocking(move || work(&context)).await {
            Ok(result) => result,
            Err(error) if error.is_panic() => panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down, and is about to drop this future.
            Err(_) => std::future::pending().await,
        }
    }
}

/// An event for a progress display. Several transfers may be under way at once, and files that are
/// in the cache cause no events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DownloadProgress {
    /// A transfer started, or started again after a failure.
    Started { what: String, bytes: Option<u64> },
    /// This many more bytes arrived.
    Received { bytes: u64 },
    /// A transfer has failed, and is repeated after `delay`.
    Retrying {
        what: String,
        cause: String,
        delay: Duration,
    },
    /// A registry did not say what a tag means now, so it keeps the meaning of the last pull.
    UsingCachedImage { image: String, cause: String },
}

/// A URL for messages: without user name and password, and without the query string, which may
/// contain a signature. It need not be valid.
pub fn redact_url(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else {
        return excerpt(url);
    };
    let authority = rest.split('/').next().unwrap_or_default();
    // A password with an unescaped `/` makes the authority look like `user:start-of-password`.
    let has_broken_port = !authority.contains(['@', '['])
        && authority
            .split_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_err());
    let searched = if has_broken_port { rest } else { authority };
    let rest = searched.rfind('@').map_or(rest, |at| &rest[at + 1..]);
    match rest.split_once(['?', '#']) {
        // In an S3 URL, these characters are part of the key.
        Some((resource, _)) if scheme != "s3" => excerpt(&format!("{scheme}://{resource}?...")),
        _ => excerpt(&format!("{scheme}://{rest}")),
    }
}
