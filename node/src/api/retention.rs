//! API routes for blob retention: listing, pinning and garbage collection.

use std::time::{Duration, SystemTime};

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use schemars::JsonSchema;
use serde::Deserialize;
use swarm_api::view::{self, BlobListEntry, GcReport, ListResponse};
use swarm_api::{ApiError, ErrorCode, format_error_chain};

use super::blob_names::BlobNames;
use super::blobs::parse_blob_hash;
use super::errors::core_api_error;
use super::routes::ApiRoutes;
use super::state::{ApiResult, ApiState};
use crate::blobs::collector::{BlobMaintenanceError, GRACE_MIN, RetainedBlob};
use crate::blocking::blocking;
use crate::core::clock::rfc3339;

const BLOB_NAME_BYTES_MAX: usize = 255;

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .get(
            "/v1/retained-blobs",
            "List the node's blobs and why each is retained",
            list,
        )
        .post(
            "/v1/retained-blobs/{hex}",
            "Pin a blob: fetch it and retain it until it is unpinned",
            pin,
        )
        .delete("/v1/retained-blobs/{hex}", "Unpin a blob", unpin)
        .post("/v1/gc", "Garbage-collect unreferenced blobs", collect)
}

async fn list(State(api): State<ApiState>) -> ApiResult<Json<ListResponse<BlobListEntry>>> {
    let blobs = api
        .handle
        .collector
        .list()
        .await
        .map_err(collector_api_error)?;
    let names = blocking(move || api.blob_names.read())
        .await
        .map_err(|error| names_api_error(&error))?;
    let items = blobs.iter().map(|blob| blob_item(blob, &names));
    Ok(Json(ListResponse::new(view::BLOBS_SCHEMA, items.collect())))
}

fn blob_item(
    RetainedBlob { blob, pinned, used }: &RetainedBlob,
    names: &BlobNames,
) -> BlobListEntry {
    let claimed = blob
        .claimed
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    BlobListEntry {
        hash: blob.hash.to_hex(),
        name: names.get(&blob.hash.to_hex()).cloned(),
        len_bytes: blob.len,
        pinned: *pinned,
        used: *used,
        claimed: rfc3339(u64::try_from(claimed.as_millis()).unwrap_or(u64::MAX)),
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct PinQueryParams {
    /// A file name for the blob, which is kept until it is unpinned.
    name: Option<String>,
}

async fn pin(
    State(api): State<ApiState>,
    Path(hex): Path<String>,
    Query(PinQueryParams { name }): Query<PinQueryParams>,
) -> ApiResult<StatusCode> {
    let hash = parse_blob_hash(&hex)?;
    if name
        .as_ref()
        .is_some_and(|name| name.len() > BLOB_NAME_BYTES_MAX)
    {
        return Err(ApiError::new(
            ErrorCode::Usage,
            format!("the file name exceeds {BLOB_NAME_BYTES_MAX} bytes"),
        ));
    }
    api.handle
        .collector
        .pin(hash)
        .await
        .map_err(collector_api_error)?;
    if name.is_some() {
        blocking(move || api.blob_names.set(hash, name))
            .await
            .map_err(|error| names_api_error(&error))?;
    }
    Ok(StatusCode::NO_CONTENT)
}

async fn unpin(State(api): State<ApiState>, Path(hex): Path<String>) -> ApiResult<StatusCode> {
    let hash = parse_blob_hash(&hex)?;
    if !api
        .handle
        .collector
        .unpin(hash)
        .await
        .map_err(collector_api_error)?
    {
        return Err(ApiError::new(
            ErrorCode::NotFound,
            format!("{hash} is not pinned on this node"),
        )
        .hint("run `swarm blob ls` to list the blobs"));
    }
    // This fails on a full disk, which unpinning is meant to relieve.
    if let Err(error) = blocking(move || api.blob_names.set(hash, None)).await {
        tracing::warn!(%error, "cannot remove the name of an unpinned blob");
    }
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct GarbageCollectQueryParams {
    grace_ms: Option<u64>,
}

async fn collect(
    State(api): State<ApiState>,
    Query(query): Query<GarbageCollectQueryParams>,
) -> ApiResult<Json<GcReport>> {
    let grace = query.grace_ms.map(Duration::from_millis);
    if grace.is_some_and(|grace| grace < GRACE_MIN) {
        let message = "the grace period is too short: blobs written in the last second may still be in transfer";
        return Err(ApiError::new(ErrorCode::Usage, message)
            .hint("use a longer grace period, such as `--grace 1m`"));
    }
    api.handle
        .collector
        .collect(grace)
        .await
        .map_err(collector_api_error)
        .map(Json)
}

fn collector_api_error(error: BlobMaintenanceError) -> ApiError {
    match error {
        BlobMaintenanceError::Core(error) => core_api_error(&error),
        BlobMaintenanceError::List(_) | BlobMaintenanceError::PinFetch(_) => {
            ApiError::new(ErrorCode::NotFound, format_error_chain(&error))
                .hint("run `swarm nodes` to check the nodes")
        }
        _ => ApiError::new(ErrorCode::Failed, format_error_chain(&error)),
    }
}

fn names_api_error(error: &std::io::Error) -> ApiError {
    ApiError::with_cause(
        ErrorCode::Failed,
        "cannot access `blob-names.json` in the data directory",
        error,
    )
}
