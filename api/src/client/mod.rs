//! An HTTP/1.1 client for a node in another process, over the Unix socket in its data directory.
//! The `swarm` CLI uses it, too.
//!
//! Invariants:
//! - A blob is verified against its hash before the caller sees end of stream.
//! - Every wait fails if the node stops responding.

mod connection;
mod readers;
mod socket;

use std::path::{Path, PathBuf};

use axum_core::body::Body;
use http::{HeaderValue, Method, Request, Response};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use swarm_protocol::Hash;
use swarm_protocol::output_packs::PackPosition;

#[cfg(test)]
pub(crate) use self::connection::LIVENESS_CHECK_INTERVAL;
use self::connection::{
    build_request, connect, connection_lost_error, invalid_response_error, unresponsive_error,
    with_liveness_check,
};
pub use self::readers::{BlobReader, JsonLinesReader};
pub use self::socket::{
    REMOTE_NODE_FILE, SOCKET_NAME, SocketDir, TEMP_SOCKET_NAME, connect as connect_socket,
    default_node_dir, remote_node_of,
};
use crate::error::{ApiError, ErrorCode};

/// The size limit of a response that is buffered in memory. A list of ten thousand jobs or nodes
/// takes a few MiB.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The HTTP transport below [`RemoteNodeClient`](crate::RemoteNodeClient).
#[derive(Debug)]
pub(crate) struct LocalApiClient {
    data_dir: PathBuf,
    /// Holds the previous request's connection for reuse by the next one. The outer `Option` is
    /// `None` if keep-alive is disabled.
    reusable: Option<Mutex<Option<SendRequest<Body>>>>,
}

impl LocalApiClient {
    /// Creates a client for the node with this data directory. Does not connect until a request is
    /// made.
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self {
            data_dir: data_dir.into(),
            reusable: None,
        }
    }

    /// Like [`Self::new`], but reuses the previous connection if it is idle.
    pub(crate) fn keep_alive(data_dir: &Path) -> Self {
        Self {
            data_dir: data_dir.into(),
            reusable: Some(Mutex::new(None)),
        }
    }

    pub(crate) fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Streams a blob starting at byte `offset`. `hasher` must already have consumed the preceding
    /// bytes. `holders` are the hex ids of nodes that may have the blob.
    /// `packed` has the position and length of content that is part of a pack.
    pub(crate) async fn read_blob_from(
        &self,
        blob: Hash,
        packed: Option<(PackPosition, u64)>,
        holders: &[String],
        hasher: blake3::Hasher,
        offset: u64,
    ) -> Result<BlobReader, ApiError> {
        let target = match packed {
            None => format!("{}?offset={offset}", blob.to_hex()),
            Some((position, len)) => format!(
                "{}?offset={}&len={}",
                position.pack.hash.to_hex(),
                position.offset.saturating_add(offset),
                len.saturating_sub(offset)
            ),
        };
        let path = format!(
            "/v1/blobs/{target}&from={}",
            percent_encode(&holders.join(","))
        );
        let response = self.send(Method::GET, &path, "", ()).await?;
        Ok(BlobReader::new(
            self.data_dir.clone(),
            response.into_body(),
            blob,
            hasher,
        ))
    }

    /// Requests a list and streams its items as the node produces them.
    pub(crate) async fn stream_items<T: DeserializeOwned>(
        &self,
        path: &str,
    ) -> Result<JsonLinesReader<T>, ApiError> {
        Ok(JsonLinesReader::new(
            self.data_dir.clone(),
            self.send(Method::GET, path, "", ()).await?.into_body(),
        ))
    }

    /// Sends a request and decodes the JSON response. An empty body is decoded as `null`.
    pub(crate) async fn request_json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: impl Into<Body>,
    ) -> Result<T, ApiError> {
        parse_json(&self.request_bytes(method, path, content_type, body).await?)
    }

    /// Like [`Self::request_json`], for a `POST` with an `Idempotency-Key`.
    pub(crate) async fn post_with_key<T: DeserializeOwned>(
        &self,
        path: &str,
        key: u128,
        content_type: &str,
        body: impl Into<Body>,
    ) -> Result<T, ApiError> {
        let mut request = build_request(Method::POST, path, content_type, body.into())?;
        let key = HeaderValue::try_from(key.to_string()).expect("digits are valid in a header");
        request.headers_mut().insert("idempotency-key", key);
        parse_json(&self.read_body(self.exchange(path, request).await?).await?)
    }

    /// Sends a request and returns the whole response body.
    pub(crate) async fn request_bytes(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: impl Into<Body>,
    ) -> Result<Vec<u8>, ApiError> {
        self.read_body(self.send(method, path, content_type, body).await?)
            .await
    }

    /// Sends a request. A non-success status is converted to an [`ApiError`].
    async fn send(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: impl Into<Body>,
    ) -> Result<Response<Incoming>, ApiError> {
        let request = build_request(method, path, content_type, body.into())?;
        self.exchange(path, request).await
    }

    async fn exchange(
        &self,
        path: &str,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, ApiError> {
        let exchange = async {
            let mut sender = match self.take_idle_connection() {
                Some(sender) => sender,
                None => connect(&self.data_dir).await?,
            };
            let response = sender.send_request(request).await;
            if let Some(reusable) = &self.reusable {
                *reusable.lock() = Some(sender);
            }
            response.map_err(|error| connection_lost_error(&self.data_dir, &error))
        };
        let response = with_liveness_check(&self.data_dir, exchange).await?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let unexpected_status = |_| {
            ApiError::new(
                ErrorCode::Bug,
                format!("unexpected response {status} for {path}"),
            )
        };
        Err(serde_json::from_slice(&self.read_body(response).await?)
            .unwrap_or_else(unexpected_status))
    }

    fn take_idle_connection(&self) -> Option<SendRequest<Body>> {
        self.reusable
            .as_ref()?
            .lock()
            .take()
            .filter(SendRequest::is_ready)
    }

    async fn read_body(&self, response: Response<Incoming>) -> Result<Vec<u8>, ApiError> {
        let truncated = |error: Box<dyn std::error::Error + Send + Sync>| {
            ApiError::new(
                ErrorCode::Unreachable,
                format!("the node's response was truncated: {error}"),
            )
        };
        let collected = async {
            Limited::new(response.into_body(), RESPONSE_BYTES_MAX)
                .collect()
                .await
                .map_err(truncated)
        };
        Ok(with_liveness_check(&self.data_dir, collected)
            .await?
            .to_bytes()
            .to_vec())
    }

    /// Returns the error that requests fail with when the node is not responding.
    pub(crate) fn unresponsive_error(&self) -> ApiError {
        unresponsive_error(&self.data_dir)
    }
}

fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(if body.is_empty() { b"null" } else { body })
        .map_err(|error| invalid_response_error(&error))
}

/// Percent-encodes all but the unreserved characters of RFC 3986.
pub(crate) fn percent_encode(text: &str) -> String {
    let is_unreserved = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._~".contains(byte);
    let encode = |byte: u8| {
        if is_unreserved(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    text.bytes().map(encode).collect()
}
