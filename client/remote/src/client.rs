//! The crate's entry point: pulls images, and downloads from and uploads to URLs.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use swarm_protocol::BlobRef;
use tokio::io::AsyncRead;
use tokio::sync::OnceCell;

use crate::cache::{CachedBlob, DownloadCache, RemoteFile};
use crate::context::{ClientContext, DownloadProgress, redact_url};
use crate::digest::Sha256Digest;
use crate::error::{DownloadError, TransferFailure, UploadError, excerpt};
use crate::http::{self};
use crate::image::{self, ImageError, ImageSource, PulledImage};
use crate::s3::{ExistingObject, S3Client, S3Url};
use crate::settings::RemoteSettings;

/// Pulls images, downloads URLs and uploads to S3, with the user's credentials and cache.
pub struct RemoteClient {
    context: Arc<ClientContext>,
    s3: S3Client,
}

impl RemoteClient {
    /// Creates a client that caches in `cache_directory/remote` and is configured by the process's
    /// environment. This is cheap: files are read and TLS is set up on first use.
    pub fn new(
        cache_directory: &Path,
        on_progress: Arc<dyn Fn(DownloadProgress) + Send + Sync>,
    ) -> Self {
        let settings = RemoteSettings::from_environment();
        Self::with_settings(cache_directory, settings, on_progress)
    }

    /// Like [`Self::new`], with explicit settings.
    pub fn with_settings(
        cache_directory: &Path,
        settings: RemoteSettings,
        on_progress: Arc<dyn Fn(DownloadProgress) + Send + Sync>,
    ) -> Self {
        let context = Arc::new(ClientContext {
            cache: DownloadCache::new(cache_directory.join("remote"), settings.cache_bytes_max),
            settings,
            on_progress,
            http_client: OnceCell::new(),
        });
        let s3 = S3Client::new(Arc::clone(&context));
        Self { context, s3 }
    }

    /// Puts an image's layers into the cache, for those of the `architectures` that it has.
    ///
    /// # Errors
    ///
    /// Fails if the image has none of the architectures, cannot be read, does not match its
    /// digests, or exceeds a limit.
    pub async fn pull_image(
        &self,
        source: &ImageSource,
        architectures: &BTreeSet<String>,
    ) -> Result<PulledImage, ImageError> {
        let pulled = image::pull(&self.context, source, architectures).await;
        pulled.map_err(|cause| ImageError {
            image: source.to_string(),
            cause,
        })
    }

    /// Downloads an `https://`, `http://` or `s3://` URL, unless the server confirms that the
    /// cached copy is current. If a file with the checksum `sha256` is cached, no request is made.
    ///
    /// # Errors
    ///
    /// Fails if the download keeps failing, or has another checksum.
    pub async fn download(
        &self,
        url: &str,
        sha256: Option<&str>,
    ) -> Result<RemoteFile, DownloadError> {
        let blob = self.download_verified(url, sha256).await;
        Ok(blob.map_err(|cause| download_error(url, cause))?.content)
    }

    /// Expands the wildcards `*`, `**`, `?` and `[...]` in the key of an `s3://` URL into sorted
    /// URLs. Any other text is returned as it is.
    ///
    /// # Errors
    ///
    /// Fails if the bucket cannot be listed, or nothing matches.
    pub async fn expand(&self, pattern: &str) -> Result<Vec<String>, DownloadError> {
        if !S3Url::has_scheme(pattern) {
            return Ok(vec![pattern.to_owned()]);
        }
        let expand = async { self.s3.expand(S3Url::parse(pattern)?).await };
        expand.await.map_err(|cause| download_error(pattern, cause))
    }

    /// Streams the content of `blob` to an `s3://` URL, replacing any object there. The object's
    /// metadata records the blob's hash.
    ///
    /// # Errors
    ///
    /// Fails if `content` fails or the server refuses it. No partial object remains.
    pub async fn upload(
        &self,
        content: impl AsyncRead + Unpin,
        blob: BlobRef,
        url: &str,
    ) -> Result<(), UploadError> {
        let upload = async { self.s3.upload(content, blob, S3Url::parse(url)?).await };
        upload.await.map_err(|cause| upload_error(url, cause))
    }

    /// Finds out what uploading `blob` to an `s3://` URL would replace.
    ///
    /// # Errors
    ///
    /// Fails if the object cannot be read.
    pub async fn compare(&self, blob: BlobRef, url: &str) -> Result<ExistingObject, UploadError> {
        let compare = async { self.s3.compare(blob, S3Url::parse(url)?).await };
        compare.await.map_err(|cause| upload_error(url, cause))
    }

    /// Checks that objects can be uploaded below an `s3://` URL, without creating any.
    ///
    /// # Errors
    ///
    /// Fails as an upload would.
    pub async fn check_upload(&self, prefix: &str) -> Result<(), UploadError> {
        let check = async { self.s3.check_upload(S3Url::parse(prefix)?).await };
        check.await.map_err(|cause| upload_error(prefix, cause))
    }

    async fn download_verified(
        &self,
        url: &str,
        sha256: Option<&str>,
    ) -> Result<CachedBlob, TransferFailure> {
        if !is_url(url) {
            let reason = "only `https://`, `http://` and `s3://` URLs are supported";
            return Err(TransferFailure::InvalidUrl(reason.to_owned()));
        }
        let expected = sha256.map(parse_checksum).transpose()?;
        if let Some(cached) = expected.and_then(|digest| self.context.cache.blob(digest)) {
            return Ok(cached);
        }
        let blob = if S3Url::has_scheme(url) {
            self.s3.download(S3Url::parse(url)?).await?
        } else {
            http::download(&self.context, url).await?
        };
        match expected {
            Some(expected) if expected != blob.digest => Err(TransferFailure::ChecksumMismatch {
                expected: expected.hex(),
                actual: blob.digest.hex(),
            }),
            _ => Ok(blob),
        }
    }
}

/// Whether [`RemoteClient::download`] supports the text's scheme.
pub fn is_url(text: &str) -> bool {
    let schemes = ["https://", "http://", "s3://"];
    schemes.iter().any(|scheme| text.starts_with(scheme))
}

/// A relative path of plain names that mirrors a URL: `s3/BUCKET/KEY` or `https/HOST/PATH`.
///
/// # Errors
///
/// Fails if the URL does not end in a file name, or has a component such as `..`.
pub fn mirror_path(url: &str) -> Result<String, DownloadError> {
    let path = match S3Url::has_scheme(url) {
        true => S3Url::parse(url).and_then(|it| Ok(format!("s3/{}/{}", it.bucket, it.object()?))),
        false => http::mirror_path(url),
    };
    path.map_err(|cause| download_error(url, cause))
}

fn parse_checksum(text: &str) -> Result<Sha256Digest, TransferFailure> {
    let digest = Sha256Digest::from_hex(text.strip_prefix("sha256:").unwrap_or(text));
    digest.ok_or_else(|| TransferFailure::InvalidChecksum(excerpt(text)))
}

fn download_error(url: &str, cause: TransferFailure) -> DownloadError {
    let url = redact_url(url);
    DownloadError { url, cause }
}

fn upload_error(url: &str, cause: TransferFailure) -> UploadError {
    let url = redact_url(url);
    UploadError { url, cause }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_removed_from_urls() {
        for (url, shown) in [
            ("https://anna:p@ss@host/a@b", "https://host/a@b"),
            ("https://anna:pa/ss@host/a", "https://host/a"),
            ("https://host:8/a@b?Signature=x", "https://host:8/a@b?..."),
            ("s3://key:sec/ret@films/a?.mov", "s3://films/a?.mov"),
        ] {
            assert_eq!(redact_url(url), shown);
        }
    }

    #[test]
    fn mirror_paths_stay_inside_their_directory() {
        let path = |url| mirror_path(url).unwrap();
        assert_eq!(path("s3://films/1/a b%20.mov"), "s3/films/1/a b%20.mov");
        assert_eq!(path("https://u:p@host:8/../x/a%20b"), "https/host/x/a b");
        let [first, second] = ["https://host/a?id=1", "https://host/a?id=2"].map(path);
        assert!(first != second && first.ends_with("/a") && !first.contains("id"));
        for hostile in [
            "s3://films/../x",
            "s3://films//etc/passwd",
            "s3://../x",
            "s3://films/",
            "https://host/..%2F..%2Fx",
            "https://host/",
            "https://../x",
        ] {
            assert!(mirror_path(hostile).is_err(), "{hostile}");
        }
    }
}
