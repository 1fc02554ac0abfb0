//! Downloads from, listings of and uploads to S3 and compatible servers.
//!
//! See also: `config` finds the endpoint and the credentials, and `transport` sends the requests.

mod config;
mod transport;
mod url;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::HttpError;
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::{
    Attribute, Attributes, GetOptions, MultipartUpload, ObjectMeta, ObjectStore as _,
    ObjectStoreExt as _, RetryConfig,
};
use reqwest::header::HeaderName;
use swarm_protocol::BlobRef;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::{Mutex, OnceCell};

use self::config::{AwsConfig, CredentialSource, is_region};
use self::transport::{ListingPage, S3Transport, WantsListingPage};
pub(crate) use self::url::S3Url;
use crate::cache::CachedBlob;
use crate::context::{ClientContext, DownloadProgress, redact_url};
use crate::error::{TransferFailure, causes, excerpt, root_cause};
use crate::http::{self, UrlRecord};
use crate::retry::UNREACHABLE_RETRIES_MAX;

/// Maximum number of objects that a pattern may match.
const MATCHES_MAX: usize = 1_000_000;
/// Larger files are uploaded in parts of at least this size.
const PART_BYTES_MIN: u64 = 16 << 20;
/// The limit of S3 for one object.
const PARTS_MAX: u64 = 10_000;
const CONCURRENT_PARTS: usize = 4;
/// The time for one request of an upload, which includes sending a part over a slow link.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// On EC2 the metadata service answers within milliseconds; elsewhere it may never answer.
const INSTANCE_METADATA_TIMEOUT: Duration = Duration::from_secs(1);
const REGION_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The error codes for credentials that are wrong, as opposed to lacking a permission.
const BAD_CREDENTIAL_CODES: [&str; 6] = [
    "InvalidAccessKeyId",
    "SignatureDoesNotMatch",
    "ExpiredToken",
    "InvalidToken",
    "InvalidTokenId",
    "TokenRefreshRequired",
];
/// The metadata in which an upload records its hash, as `x-amz-meta-blake3`.
const HASH_ATTRIBUTE: Attribute = Attribute::Metadata(Cow::Borrowed("blake3"));

/// What is stored at the destination of an upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExistingObject {
    None,
    /// An earlier upload of the same content.
    Identical,
    /// An object with other content, or one that another program uploaded.
    Other,
}

pub(crate) struct S3Client {
    context: Arc<ClientContext>,
    config: OnceCell<AwsConfig>,
    buckets: Mutex<BTreeMap<(String, TransferDirection), AmazonS3>>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TransferDirection {
    Download,
    Upload,
}

struct Bucket<'a> {
    store: AmazonS3,
    config: &'a AwsConfig,
}

impl S3Client {
    pub(crate) fn new(context: Arc<ClientContext>) -> Self {
        Self {
            context,
            config: OnceCell::new(),
            buckets: Mutex::default(),
        }
    }

    pub(crate) async fn download(&self, url: S3Url<'_>) -> Result<CachedBlob, TransferFailure> {
        let object = url.object()?;
        let bucket = self.bucket(url.bucket, TransferDirection::Download).await?;
        let endpoint = bucket.config.endpoint.as_deref().unwrap_or("aws");
        let key = format!("url {endpoint} {url}");
        let previous = self.context.previous_download(&key);
        let options = GetOptions {
            if_none_match: previous.as_ref().and_then(|(it, _)| it.etag.clone()),
            ..GetOptions::default()
        };
        let response = match (bucket.store.get_opts(&object, options).await, previous) {
            (Err(object_store::Error::NotModified { .. }), Some((_, blob))) => return Ok(blob),
            (response, _) => response.map_err(|error| bucket.failure(error))?,
        };

        let ObjectMeta { size, e_tag, .. } = response.meta.clone();
        self.context.report(DownloadProgress::Started {
            what: redact_url(&url.to_string()),
            bytes: Some(size),
        });
        let mut writer = self.context.cache.writer()?;
        let mut chunks = response.into_stream();
        while let Some(chunk) = chunks.try_next().await.map_err(http::interrupted)? {
            self.context.receive(&mut writer, &chunk)?;
        }
        if writer.len() != size {
            let reason = format!("received {} of {size} bytes", writer.len());
            return Err(TransferFailure::Interrupted(reason));
        }
        let blob = writer.commit()?;
        let record = UrlRecord {
            digest: blob.digest,
            etag: e_tag,
            last_modified: None,
        };
        self.context.cache.set_record(&key, &record)?;
        Ok(blob)
    }

    pub(crate) async fn expand(&self, url: S3Url<'_>) -> Result<Vec<String>, TransferFailure> {
        let Some(first_wildcard) = url.key.find(['*', '?', '[']) else {
            return Ok(vec![url.to_string()]);
        };
        let (prefix, rest) = url.key.split_at(first_wildcard);
        let is_recursive = rest.contains('/') || rest.contains("**");
        let pattern = glob::Pattern::new(url.key);
        let match_options = glob::MatchOptions {
            require_literal_separator: true,
            ..glob::MatchOptions::new()
        };
        let matches = |key: &str| {
            pattern
                .as_ref()
                .is_ok_and(|pattern| pattern.matches_with(key, match_options))
        };

        let bucket = self.bucket(url.bucket, TransferDirection::Download).await?;
        let mut options = PaginatedListOptions {
            delimiter: (!is_recursive).then_some("/".into()),
            ..PaginatedListOptions::default()
        };
        options.extensions.insert(WantsListingPage);
        let mut urls = Vec::new();
        loop {
            let listed = bucket.store.list_paginated(Some(prefix), options.clone());
            let mut listed = listed.await.map_err(|error| bucket.failure(error))?.result;
            let page = listed.extensions.remove::<ListingPage>();
            let page = page.ok_or_else(|| TransferFailure::S3("no listing".to_owned()))?;
            let keys = page.contents.iter().map(|object| object.key.as_str());
            // Web consoles create an empty object `NAME/` for a folder.
            for key in keys.filter(|key| !key.ends_with('/')) {
                // A URL from a listing means itself, even if it looks like a pattern.
                if key == url.key {
                    return Ok(vec![url.to_string()]);
                }
                if matches(key) {
                    urls.push(S3Url { key, ..url }.to_string());
                }
            }
            if urls.len() > MATCHES_MAX {
                return Err(TransferFailure::TooManyMatches(MATCHES_MAX));
            }
            options.page_token = page.next_continuation_token;
            if options.page_token.is_none() {
                break;
            }
        }
        if let Err(error) = pattern {
            let reason = format!("the pattern is invalid: {}", error.msg);
            return Err(TransferFailure::InvalidUrl(reason));
        }
        if urls.is_empty() {
            return Err(TransferFailure::NoMatch);
        }
        urls.sort();
        urls.dedup();
        Ok(urls)
    }

    pub(crate) async fn upload(
        &self,
        mut content: impl AsyncRead + Unpin,
        blob: BlobRef,
        url: S3Url<'_>,
    ) -> Result<(), TransferFailure> {
        let object = url.object()?;
        let bucket = self.bucket(url.bucket, TransferDirection::Upload).await?;
        let attributes = Attributes::from_iter([(HASH_ATTRIBUTE, blob.hash.to_hex())]);
        if blob.len <= PART_BYTES_MIN {
            let mut bytes = Vec::new();
            let read = content.read_to_end(&mut bytes).await;
            read.map_err(TransferFailure::Content)?;
            let stored = bucket
                .store
                .put_opts(&object, bytes.into(), attributes.into());
            return stored.await.map(drop).map_err(|it| bucket.failure(it));
        }
        let upload = bucket.store.put_multipart_opts(&object, attributes.into());
        let mut upload = upload.await.map_err(|error| bucket.failure(error))?;
        let part_bytes = blob.len.div_ceil(PARTS_MAX).max(PART_BYTES_MIN);
        let result = bucket
            .upload_parts(upload.as_mut(), content, part_bytes)
            .await;
        if result.is_err() {
            // The server would keep the parts, and charge for them. The first error matters more.
            let _ = upload.abort().await;
        }
        result
    }

    pub(crate) async fn compare(
        &self,
        blob: BlobRef,
        url: S3Url<'_>,
    ) -> Result<ExistingObject, TransferFailure> {
        let object = url.object()?;
        let bucket = self.bucket(url.bucket, TransferDirection::Download).await?;
        let options = GetOptions {
            head: true,
            ..GetOptions::default()
        };
        let existing = match bucket.store.get_opts(&object, options).await {
            Err(object_store::Error::NotFound { .. }) => return Ok(ExistingObject::None),
            existing => existing.map_err(|error| bucket.failure(error))?,
        };
        let hash = existing.attributes.get(&HASH_ATTRIBUTE);
        let is_identical = existing.meta.size == blob.len
            && hash.is_some_and(|hash| hash.as_ref() == blob.hash.to_hex());
        Ok(match is_identical {
            true => ExistingObject::Identical,
            false => ExistingObject::Other,
        })
    }

    /// Starting a multipart upload needs the same permission as creating an object, but creates
    /// none.
    pub(crate) async fn check_upload(&self, prefix: S3Url<'_>) -> Result<(), TransferFailure> {
        let key = match prefix.key.strip_suffix('/').unwrap_or(prefix.key) {
            "" => "write-check".to_owned(),
            directory => format!("{directory}/write-check"),
        };
        let object = S3Url {
            key: &key,
            ..prefix
        };
        let object = object.object()?;
        let bucket = self
            .bucket(prefix.bucket, TransferDirection::Upload)
            .await?;
        let upload = bucket.store.put_multipart(&object).await;
        let mut upload = upload.map_err(|error| bucket.failure(error))?;
        // Aborting is a separate permission, which uploads do not need.
        let _ = upload.abort().await;
        Ok(())
    }

    async fn bucket(
        &self,
        name: &str,
        direction: TransferDirection,
    ) -> Result<Bucket<'_>, TransferFailure> {
        let config = self.config.get_or_try_init(|| self.read_config()).await?;
        let mut buckets = self.buckets.lock().await;
        let key = (name.to_owned(), direction);
        if let Some(store) = buckets.get(&key).cloned() {
            return Ok(Bucket { store, config });
        }
        let mut roots = http::configured_roots(&self.context.settings);
        roots.extend(http::read_roots(config.ca_bundle.clone()));
        let read_timeout = match direction {
            TransferDirection::Download => http::READ_TIMEOUT,
            TransferDirection::Upload => UPLOAD_TIMEOUT,
        };
        let client = http::build_client(&roots, read_timeout)?;
        let mut builder = self.builder(config, &client).with_bucket_name(name);
        if let Some(region) = bucket_region(config, &client, name).await {
            builder = builder.with_region(region);
        }
        let store = builder.build();
        let store = store.map_err(|it| TransferFailure::AwsConfiguration(root_cause(&it)))?;
        buckets.insert(key, store.clone());
        Ok(Bucket { store, config })
    }

    async fn read_config(&self) -> Result<AwsConfig, TransferFailure> {
        let mut config = AwsConfig::read(&self.context.settings)?;
        if matches!(config.credentials, CredentialSource::Instance)
            && !self.has_instance_credentials(&config).await?
        {
            config.credentials = CredentialSource::Anonymous;
        }
        Ok(config)
    }

    async fn has_instance_credentials(&self, config: &AwsConfig) -> Result<bool, TransferFailure> {
        let builder = self.builder(config, self.context.http_client().await?);
        let store = builder.with_bucket_name("unused").build();
        let store = store.map_err(|it| TransferFailure::AwsConfiguration(root_cause(&it)))?;
        let credentials = store.credentials().get_credential();
        let credentials = tokio::time::timeout(INSTANCE_METADATA_TIMEOUT, credentials).await;
        Ok(matches!(credentials, Ok(Ok(_))))
    }

    fn builder(&self, config: &AwsConfig, client: &reqwest::Client) -> AmazonS3Builder {
        config
            .builder(&self.context.settings)
            .with_http_connector(S3Transport {
                context: Arc::clone(&self.context),
                client: client.clone(),
            })
            .with_retry(RetryConfig {
                max_retries: UNREACHABLE_RETRIES_MAX,
                // The default would not retry a transfer that has already taken a few minutes.
                retry_timeout: UPLOAD_TIMEOUT,
                ..RetryConfig::default()
            })
    }
}

impl Bucket<'_> {
    async fn upload_parts(
        &self,
        upload: &mut dyn MultipartUpload,
        mut content: impl AsyncRead + Unpin,
        part_bytes: u64,
    ) -> Result<(), TransferFailure> {
        let mut parts = FuturesUnordered::new();
        loop {
            let mut part = Vec::new();
            let read = (&mut content).take(part_bytes).read_to_end(&mut part).await;
            if read.map_err(TransferFailure::Content)? == 0 {
                break;
            }
            parts.push(upload.put_part(part.into()));
            if parts.len() >= CONCURRENT_PARTS {
                parts.try_next().await.map_err(|it| self.failure(it))?;
            }
        }
        while let Some(result) = parts.next().await {
            result.map_err(|error| self.failure(error))?;
        }
        let completed = upload.complete().await;
        completed.map(drop).map_err(|error| self.failure(error))
    }

    fn failure(&self, error: object_store::Error) -> TransferFailure {
        use object_store::Error::{InvalidPath, NotFound, PermissionDenied, Unauthenticated};

        match causes(&error).find_map(|cause| cause.downcast_ref::<TransferFailure>()) {
            Some(&TransferFailure::Status(status)) => return TransferFailure::Status(status),
            Some(&TransferFailure::Busy {
                status,
                retry_after,
            }) => {
                return TransferFailure::Busy {
                    status,
                    retry_after,
                };
            }
            Some(TransferFailure::S3(reason)) => return TransferFailure::S3(reason.clone()),
            _ => {}
        }
        if causes(&error).any(|cause| cause.is::<HttpError>()) {
            return TransferFailure::of_request(&error);
        }
        // The response's body is only available as part of the message.
        let text = error.to_string();
        let code = xml_element(&text, "Code").unwrap_or_default();
        let is_denied = code == "AccessDenied"
            || code.is_empty() && matches!(error, PermissionDenied { .. } | Unauthenticated { .. });
        match (self.config.credentials.origin(), &error) {
            _ if code == "NoSuchBucket" => TransferFailure::NoSuchBucket,
            (_, NotFound { .. }) if code != "NoSuchUpload" => TransferFailure::NoSuchObject,
            (_, InvalidPath { .. }) => TransferFailure::UnsupportedKey,
            (Some(origin), _) if BAD_CREDENTIAL_CODES.contains(&code) => {
                let code = code.to_owned();
                TransferFailure::BadCredentials { origin, code }
            }
            (Some(origin), _) if is_denied => TransferFailure::AccessDenied { origin },
            (None, _) if is_denied => TransferFailure::NoCredentials,
            _ => TransferFailure::S3(match xml_element(&text, "Message") {
                Some(message) => excerpt(&format!("{message} ({code})")),
                None => {
                    let message = root_cause(&error);
                    let before_markup = message.split('<').next().unwrap_or_default();
                    before_markup.trim_end_matches([' ', ':']).to_owned()
                }
            }),
        }
    }
}

/// Asks AWS for a bucket's region, because it refuses requests to any other. The AWS CLI also
/// works whichever region is configured.
async fn bucket_region(config: &AwsConfig, client: &reqwest::Client, name: &str) -> Option<String> {
    let region = config.region.as_deref().unwrap_or("us-east-1");
    if config.endpoint.is_some() {
        return None;
    }
    let request = client.head(format!("https://s3.{region}.amazonaws.com/{name}"));
    let response = request.timeout(REGION_LOOKUP_TIMEOUT).send().await.ok()?;
    http::header_text(&response, HeaderName::from_static("x-amz-bucket-region"))
        .filter(|region| is_region(region))
}

fn xml_element<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(&format!("<{name}>"))?;
    Some(rest.split_once('<')?.0)
}
