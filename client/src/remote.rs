//! The client for registries, web servers and S3, with progress for its downloads.

use std::sync::{Arc, OnceLock};

use swarm_api::ApiError;
use swarm_api::display::sanitize;
use swarm_remote::{DownloadProgress, RemoteClient};

use crate::cache::cache_directory;
use crate::frontend::Frontend;

/// Creates a client that downloads into the user's cache. Dropping it ends its progress display.
pub fn remote_client(frontend: &Arc<dyn Frontend>) -> Result<RemoteClient, ApiError> {
    let cache = cache_directory(&**frontend)?;
    let (frontend, transfer) = (Arc::clone(frontend), OnceLock::new());
    let on_progress = move |progress| {
        let transfer = || transfer.get_or_init(|| frontend.start_transfer(1, 0));
        match progress {
            DownloadProgress::Started { what, bytes } => {
                transfer().add_work(bytes.unwrap_or(0));
                transfer().describe(&format!("fetching {}", sanitize(&what)));
            }
            DownloadProgress::Received { bytes } => transfer().advance(bytes),
            DownloadProgress::Retrying { what, cause, delay } => {
                let seconds = delay.as_secs();
                frontend.info(format!("trying `{what}` again in {seconds} s: {cause}"));
            }
            DownloadProgress::UsingCachedImage { image, cause } => frontend.warn(format!(
                "using `{image}` as it was last pulled, because the registry is unavailable: {cause}"
            )),
        }
    };
    Ok(RemoteClient::new(cache, Arc::new(on_progress)))
}
