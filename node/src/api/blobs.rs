//! API routes for uploading, downloading and verifying blobs.
//!
//! Invariants:
//! - An upload is stored atomically under its content hash, and synced to disk.
//! - Blob data is verified just before it is sent.

use std::io;
use std::ops::Range;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::rejection::BytesRejection;
use axum::extract::{DefaultBodyLimit, Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::{Stream, StreamExt, stream};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_bytes::ByteBuf;
use swarm_api::view::{
    self, BATCH_BLOBS_MAX, BATCH_CONTENT_BYTES_MAX, BlobAvailability, BlobHashes, BlobInfo,
    BlobPresence, ListResponse,
};
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::limits::UPLOAD_BYTES_MAX;
use swarm_protocol::output_packs::LocatedOutputFile;
use swarm_protocol::{Hash, NodeId, codec};
use swarm_store::{BlobError, BlobStore, GROUP_BYTES, GroupRange, VerifiedBlobReader};

use super::errors::{blob_api_error, to_api_error};
use super::routes::{ApiRoutes, OCTET_STREAM};
use super::state::{ApiResult, ApiState};
use crate::blocking::blocking;
use crate::handle::{NodeHandle, UserRequestError};

/// How much of a rejected upload is read and discarded so that the client gets to read the error.
/// Takes a second or two on a local socket.
const DISCARD_BYTES_MAX: usize = 1 << 30;
/// Size limit of a batch upload's body, including framing.
const BATCH_BODY_BYTES_MAX: usize = BATCH_CONTENT_BYTES_MAX + 64 * BATCH_BLOBS_MAX;

pub(super) fn routes() -> ApiRoutes {
    let body_limit = DefaultBodyLimit::max(BATCH_BODY_BYTES_MAX);
    let batch = ApiRoutes::default()
        .post(
            "/v1/blobs/missing",
            "Check which of the given blobs the node is missing",
            missing_blobs,
        )
        .post(
            "/v1/blobs/batch",
            "Upload a batch of small blobs as a CBOR list of byte strings",
            post_batch,
        )
        .media_types(&["application/cbor"], &[])
        .map_router(|router| router.layer(body_limit));
    ApiRoutes::default()
        .post("/v1/blobs", "Upload a blob and return its hash", post_blob)
        .media_types(&[OCTET_STREAM], &[])
        .get(
            "/v1/blobs/{hex}",
            "Download a blob, fetching it from another node if needed; supports `Range`",
            get_blob,
        )
        .media_types(&[], &[OCTET_STREAM])
        .post(
            "/v1/blobs/{hex}",
            "Fetch a blob into the node's local store",
            fetch_blob,
        )
        .get(
            "/v1/blobs/{hex}/stat",
            "Get a blob's size and local availability",
            stat_blob,
        )
        .post(
            "/v1/blobs/{hex}/verify",
            "Verify a locally stored blob against its hash",
            verify_blob,
        )
        .merge(batch)
}

/// Returns the requested blobs that this node is missing.
async fn missing_blobs(
    State(api): State<ApiState>,
    Json(request): Json<BlobHashes>,
) -> ApiResult<Json<BlobHashes>> {
    let requested = request
        .blobs
        .iter()
        .map(|hex| parse_blob_hash(hex))
        .collect::<ApiResult<Vec<_>>>()?;
    check_batch_size(requested.len())?;
    let _guard = api.handle.blobs.guard(requested.iter().copied());
    let store = api.handle.blobs.clone();
    // Verify each blob so that the client re-uploads corrupt ones.
    let is_present = move |hash: &Hash| store.verify_cached(*hash).is_ok() && store.claim(*hash);
    let (present, missing): (Vec<_>, Vec<_>) =
        blocking(move || requested.into_iter().partition(is_present)).await;
    // The client skips these uploads, and is about to submit a job that uses them.
    api.handle.collector.on_uploaded(&present);
    Ok(Json(BlobHashes {
        blobs: missing.into_iter().map(|hash| hash.to_hex()).collect(),
    }))
}

fn check_batch_size(blobs: usize) -> ApiResult<()> {
    let message = || format!("too many blobs in one request: {blobs} (limit {BATCH_BLOBS_MAX})");
    if blobs > BATCH_BLOBS_MAX {
        Err(ApiError::new(ErrorCode::Usage, message()))
    } else {
        Ok(())
    }
}

/// Stores a batch of blobs from the request body and returns their hashes in the same order.
async fn post_batch(
    State(api): State<ApiState>,
    body: Result<Bytes, BytesRejection>,
) -> ApiResult<Json<ListResponse<BlobInfo>>> {
    let unreadable = |error: &dyn std::error::Error| {
        ApiError::new(ErrorCode::Usage, format!("invalid blob batch: {error}"))
    };
    let body = body.map_err(|error| unreadable(&error))?;
    let batch: Vec<ByteBuf> =
        codec::decode(&body, BATCH_BODY_BYTES_MAX).map_err(|error| unreadable(&error))?;
    check_batch_size(batch.len())?;
    let guard = api.handle.blobs.guard([]);
    let store = api.handle.blobs.with_guard(&guard);
    let stored = blocking(move || {
        let hashes = store.put_all(batch.iter().map(|blob| blob.as_slice()))?;
        Ok(hashes
            .into_iter()
            .zip(batch.iter().map(|blob| blob.len() as u64))
            .collect::<Vec<_>>())
    });
    let stored = stored.await.map_err(|error| blob_api_error(&error))?;
    api.handle.collector.on_uploaded(&guard.hashes());
    // Queueing small blobs would delay the announcement of large ones. A job announces its modules.
    let large = stored.iter().filter(|(_, len)| *len > GROUP_BYTES);
    large.for_each(|(hash, _)| api.handle.fetcher.notify_stored(*hash));
    let item = |(hash, len_bytes): (Hash, u64)| BlobInfo {
        hash: hash.to_hex(),
        len_bytes,
    };
    Ok(Json(ListResponse::new(
        view::STORED_SCHEMA,
        stored.into_iter().map(item).collect(),
    )))
}

async fn post_blob(State(api): State<ApiState>, body: Body) -> ApiResult<Json<BlobInfo>> {
    receive_blob(&api.handle, body.into_data_stream())
        .await
        .map(Json)
}

/// Stores a streamed upload as a blob and returns its hash and size.
pub(super) async fn receive_blob<E>(
    handle: &NodeHandle,
    mut body: impl Stream<Item = Result<Bytes, E>> + Unpin,
) -> ApiResult<BlobInfo> {
    let guard = handle.blobs.guard([]);
    let stored = write_stream(handle.blobs.with_guard(&guard), &mut body).await;
    if stored.is_err() {
        // Discard the rest of the body: most clients read the response only after sending the whole
        // request.
        let mut discarded = 0;
        while discarded < DISCARD_BYTES_MAX
            && let Some(Ok(chunk)) = body.next().await
        {
            discarded += chunk.len();
        }
    }
    let (hash, len_bytes) = stored?;
    handle.collector.on_uploaded(&[hash]);
    handle.fetcher.notify_stored(hash);
    Ok(BlobInfo {
        hash: hash.to_hex(),
        len_bytes,
    })
}

async fn write_stream<E>(
    blobs: BlobStore,
    body: &mut (impl Stream<Item = Result<Bytes, E>> + Unpin),
) -> ApiResult<(Hash, u64)> {
    let failed = |error: BlobError| blob_api_error(&error);
    let mut receiver = blocking(move || blobs.writer(UPLOAD_BYTES_MAX))
        .await
        .map_err(failed)?;
    while let Some(chunk) = body.next().await {
        // An interrupted upload must not be stored as a truncated blob.
        let interrupted = |_| {
            ApiError::new(
                ErrorCode::Failed,
                "the upload was interrupted; nothing was stored",
            )
        };
        let chunk = chunk.map_err(interrupted)?;
        receiver = blocking(move || receiver.write(&chunk).map(|()| receiver))
            .await
            .map_err(failed)?;
    }
    blocking(move || receiver.finish()).await.map_err(failed)
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct BlobDownloadQueryParams {
    /// Comma-separated ids of nodes that may have the blob.
    #[serde(default)]
    from: String,
    /// Byte offset at which to start.
    #[serde(default)]
    offset: u64,
    /// The number of bytes to return at most.
    len: Option<u64>,
}

/// Content that is a blob, or a part of one.
pub(super) struct BlobSlice {
    blob: Hash,
    /// May extend beyond the end of the blob.
    bytes: Range<u64>,
    /// The `ETag` of a response.
    tag: Hash,
}

impl BlobSlice {
    pub(super) const fn new(blob: Hash, bytes: Range<u64>) -> Self {
        Self {
            blob,
            bytes,
            tag: blob,
        }
    }

    /// The bytes of the slice that exist in a blob of this length.
    fn within(&self, len: u64) -> Range<u64> {
        self.bytes.start.min(len)..self.bytes.end.min(len)
    }
}

impl From<&LocatedOutputFile> for BlobSlice {
    fn from(LocatedOutputFile { file, position }: &LocatedOutputFile) -> Self {
        position.map_or(Self::new(file.hash, 0..u64::MAX), |position| Self {
            blob: position.pack.hash,
            bytes: position.offset..position.offset.saturating_add(file.len),
            tag: file.hash,
        })
    }
}

impl BlobDownloadQueryParams {
    /// Parses the ids of the nodes that may have the blob, skipping invalid ones.
    fn holders(&self) -> Vec<NodeId> {
        self.from
            .split(',')
            .filter_map(|node| NodeId::from_hex(node).ok())
            .collect()
    }
}

async fn get_blob(
    State(api): State<ApiState>,
    Path(hex): Path<String>,
    headers: HeaderMap,
    Query(query): Query<BlobDownloadQueryParams>,
) -> ApiResult<Response> {
    let end = query.offset.saturating_add(query.len.unwrap_or(u64::MAX));
    let slice = BlobSlice::new(parse_blob_hash(&hex)?, 0..end);
    serve_blob(api.handle, slice, query.holders(), query.offset, &headers).await
}

/// Responds with a slice's content, starting at `offset` or restricted to the request's `Range`
/// header.
pub(super) async fn serve_blob(
    handle: NodeHandle,
    slice: BlobSlice,
    from: Vec<NodeId>,
    offset: u64,
    headers: &HeaderMap,
) -> ApiResult<Response> {
    let hash = slice.blob;
    let source = handle.open_blob(hash, &from).await.map_err(to_api_error)?;
    let Range { start, end } = slice.within(source.len());
    let len = end - start;
    if offset > len {
        return Err(ApiError::new(
            ErrorCode::Usage,
            format!("offset {offset} is past the end of {hash} ({len} bytes)"),
        ));
    }
    let requested = headers
        .get(header::RANGE)
        .and_then(|range| parse_range(range.to_str().ok()?, len));
    if requested.as_ref().is_some_and(Range::is_empty) {
        let refused = ApiError::new(
            ErrorCode::Usage,
            format!("the requested range is outside {hash} ({len} bytes)"),
        );
        let total = [(header::CONTENT_RANGE, format!("bytes */{len}"))];
        return Ok((
            total,
            refused.with_status(StatusCode::RANGE_NOT_SATISFIABLE),
        )
            .into_response());
    }
    let (status, byte_range) = requested.map_or((StatusCode::OK, offset..len), |part| {
        (StatusCode::PARTIAL_CONTENT, part)
    });
    let in_blob = start + byte_range.start..start + byte_range.end;
    let mut reader = BlobResponseStreamer::new(handle, hash, from, source, in_blob);
    // Read the first chunk group before sending the status, so that a small corrupt blob with no
    // other copy yields an error response.
    let first = reader.next().await.map_err(to_api_error)?;
    let rest = stream::try_unfold(reader, |mut reader| async move {
        let chunk = reader.next().await.map_err(io::Error::other)?;
        Ok::<_, io::Error>(chunk.map(|chunk| (chunk, reader)))
    });
    let body = Body::from_stream(stream::iter(first.map(Ok)).chain(rest));
    let headers = [
        (header::CONTENT_TYPE, OCTET_STREAM.to_owned()),
        (
            header::CONTENT_LENGTH,
            (byte_range.end - byte_range.start).to_string(),
        ),
        (header::ACCEPT_RANGES, "bytes".to_owned()),
        (header::ETAG, format!("\"{}\"", slice.tag.to_hex())),
    ];
    let content_range = (status == StatusCode::PARTIAL_CONTENT).then(|| {
        [(
            header::CONTENT_RANGE,
            format!("bytes {}-{}/{len}", byte_range.start, byte_range.end - 1),
        )]
    });
    Ok((status, headers, content_range, body).into_response())
}

/// Parses a `Range` header. The result is empty if the range starts past the end. Multiple and
/// invalid ranges yield `None` and are ignored, as RFC 9110 allows.
fn parse_range(range: &str, len: u64) -> Option<Range<u64>> {
    let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
    match (first.trim().parse::<u64>(), last.trim()) {
        (Ok(first), "") => Some(first.min(len)..len),
        (Ok(first), last) => {
            let last = last.parse::<u64>().ok().filter(|last| *last >= first)?;
            Some(first.min(len)..last.saturating_add(1).min(len))
        }
        (Err(_), last) if first.is_empty() => Some(len.saturating_sub(last.parse().ok()?)..len),
        _ => None,
    }
}

/// Streams a blob to a client, verifying each chunk group just before it is sent.
pub(super) struct BlobResponseStreamer {
    handle: NodeHandle,
    hash: Hash,
    from: Vec<NodeId>,
    /// `None` after a corrupt chunk group, until the blob is reopened.
    source: Option<VerifiedBlobReader>,
    remaining_groups: GroupRange,
    /// Bytes to skip at the start of the next chunk group.
    skip_bytes: usize,
    /// Bytes not yet returned.
    remaining_bytes: u64,
}

impl BlobResponseStreamer {
    fn new(
        handle: NodeHandle,
        hash: Hash,
        from: Vec<NodeId>,
        source: VerifiedBlobReader,
        byte_range: Range<u64>,
    ) -> Self {
        let first = byte_range.start / GROUP_BYTES;
        let skip_bytes = (byte_range.start % GROUP_BYTES) as usize;
        let remaining_groups = u32::try_from(first).unwrap_or(u32::MAX)..source.group_count();
        Self {
            handle,
            hash,
            from,
            source: Some(source),
            remaining_groups,
            skip_bytes,
            remaining_bytes: byte_range.end - byte_range.start,
        }
    }

    /// Returns the number of bytes not yet read.
    pub(super) const fn remaining(&self) -> u64 {
        self.remaining_bytes
    }

    /// Opens a slice. `holders` are nodes that may have its blob.
    pub(super) async fn open(
        handle: &NodeHandle,
        slice: BlobSlice,
        holders: Vec<NodeId>,
    ) -> Result<Self, UserRequestError> {
        let hash = slice.blob;
        let source = handle.open_blob(hash, &holders).await?;
        let byte_range = slice.within(source.len());
        Ok(Self::new(handle.clone(), hash, holders, source, byte_range))
    }

    /// Reads the next chunk group. If the local copy is corrupt, refetches the blob and resumes at
    /// the same position.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, UserRequestError> {
        let Some(group) = self
            .remaining_groups
            .next()
            .filter(|_| self.remaining_bytes > 0)
        else {
            return Ok(None);
        };
        let chunk = match self.read(group).await {
            Ok(chunk) => chunk,
            Err(_) => self.read(group).await?,
        };
        let skip = std::mem::take(&mut self.skip_bytes).min(chunk.len());
        let end = chunk
            .len()
            .min(skip.saturating_add(usize::try_from(self.remaining_bytes).unwrap_or(usize::MAX)));
        self.remaining_bytes -= (end - skip) as u64;
        Ok(Some(chunk.slice(skip..end)))
    }

    async fn read(&mut self, group: u32) -> Result<Bytes, UserRequestError> {
        let mut source = match self.source.take() {
            Some(source) => source,
            None => self.handle.open_blob(self.hash, &self.from).await?,
        };
        let (chunk, source) =
            blocking(move || source.read(group).map(|chunk| (chunk, source))).await?;
        self.source = Some(source);
        Ok(chunk.into())
    }
}

/// Fetches a blob into this node's store.
async fn fetch_blob(
    State(api): State<ApiState>,
    Path(hex): Path<String>,
    Query(query): Query<BlobDownloadQueryParams>,
) -> ApiResult<Json<BlobInfo>> {
    let hash = parse_blob_hash(&hex)?;
    let source = api
        .handle
        .open_blob(hash, &query.holders())
        .await
        .map_err(to_api_error)?;
    Ok(Json(BlobInfo {
        hash: hash.to_hex(),
        len_bytes: source.len(),
    }))
}

async fn verify_blob(
    State(api): State<ApiState>,
    Path(hex): Path<String>,
) -> ApiResult<Json<BlobInfo>> {
    let hash = parse_blob_hash(&hex)?;
    let blobs = api.handle.blobs.clone();
    let len_bytes = blocking(move || blobs.verify(hash))
        .await
        .map_err(|error| blob_api_error(&error))?;
    Ok(Json(BlobInfo {
        hash: hash.to_hex(),
        len_bytes,
    }))
}

async fn stat_blob(
    State(api): State<ApiState>,
    Path(hex): Path<String>,
) -> ApiResult<Json<BlobAvailability>> {
    let hash = parse_blob_hash(&hex)?;
    let blobs = api.handle.blobs.clone();
    let (state, len_bytes) = blocking(move || match (blobs.len(hash), blobs.partial_len(hash)) {
        (Ok(len), _) => (BlobPresence::Here, Some(len)),
        (Err(_), Some(len)) => (BlobPresence::Arriving, Some(len)),
        (Err(_), None) => (BlobPresence::Missing, None),
    })
    .await;
    Ok(Json(BlobAvailability {
        hash: hash.to_hex(),
        state,
        len_bytes,
    }))
}

pub(super) fn parse_blob_hash(hex: &str) -> ApiResult<Hash> {
    let parsed = Hash::from_hex(hex.strip_prefix("blake3:").unwrap_or(hex));
    parsed.map_err(|error| {
        ApiError::new(
            ErrorCode::Usage,
            format!("`{hex}` is not a valid blob hash: {error}"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_header_is_parsed_and_clamped_to_blob_length() {
        for (range, bytes) in [
            ("bytes=0-3", Some(0..4)),
            ("bytes=6-", Some(6..10)),
            ("bytes=6-99", Some(6..10)),
            ("bytes=-3", Some(7..10)),
            ("bytes=-99", Some(0..10)),
            ("bytes=10-", Some(10..10)),
            ("bytes=3-1", None),
            ("bytes=0-1,4-5", None),
            ("bytes=-", None),
            ("lines=0-1", None),
        ] {
            assert_eq!(parse_range(range, 10), bytes, "{range}");
        }
    }
}
