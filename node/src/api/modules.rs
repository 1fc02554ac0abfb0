//! API routes for publishing, yanking and resolving named WebAssembly modules.

use axum::Json;
use axum::extract::{Path, Query, State};
use schemars::JsonSchema;
use serde::Deserialize;
use swarm_api::view::{self, ListResponse, PublishModuleRequest, PublishedModuleInfo};
use swarm_api::{ApiError, ErrorCode, format_error_chain};
use swarm_jobfile::{ModuleReference, ModuleReferenceError, resolve};
use swarm_protocol::Hash;
use swarm_protocol::modules::{ModuleRegistryEntry, ModuleVersion, ModuleVersionMetadata};

use super::convert;
use super::errors::to_api_error;
use super::routes::ApiRoutes;
use super::state::{ApiResult, ApiState};

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .get(
            "/v1/modules",
            "List published module versions, optionally filtered by name",
            list,
        )
        .post(
            "/v1/modules",
            "Permanently publish a module that is stored on the node",
            publish,
        )
        .post(
            "/v1/modules/{version}/yank",
            "Yank `NAME@VERSION` and list the module's versions",
            yank,
        )
        .get(
            "/v1/modules/{reference}",
            "Resolve `NAME@VERSION` to a published version",
            find,
        )
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ModuleListQueryParams {
    #[serde(default)]
    name: String,
}

async fn list(
    State(api): State<ApiState>,
    Query(query): Query<ModuleListQueryParams>,
) -> ApiResult<Json<ListResponse<PublishedModuleInfo>>> {
    let registry = api
        .handle
        .modules(&query.name)
        .await
        .map_err(to_api_error)?;
    Ok(Json(ListResponse::new(
        view::MODULES_SCHEMA,
        convert::module_items(&registry),
    )))
}

async fn find(
    State(api): State<ApiState>,
    Path(reference): Path<String>,
) -> ApiResult<Json<PublishedModuleInfo>> {
    let parsed = reference
        .parse::<ModuleReference>()
        .map_err(|error| reference_api_error(&error))?;
    let registry = api
        .handle
        .modules(&parsed.name)
        .await
        .map_err(to_api_error)?;
    let record = resolve(&registry, &parsed).map_err(|error| reference_api_error(&error))?;
    Ok(Json(convert::module_item(&registry, record)))
}

fn reference_api_error(error: &ModuleReferenceError) -> ApiError {
    let (code, hint) = match error {
        ModuleReferenceError::Malformed(_) => (
            ErrorCode::Usage,
            "run `swarm module ls` to list the published modules",
        ),
        ModuleReferenceError::Ambiguous { .. } => (ErrorCode::Usage, ""),
        _ => (
            ErrorCode::NotFound,
            "run `swarm module ls` to list the published modules",
        ),
    };
    ApiError::new(code, format_error_chain(error)).hint(hint)
}

async fn publish(
    State(api): State<ApiState>,
    Json(body): Json<PublishModuleRequest>,
) -> ApiResult<Json<PublishedModuleInfo>> {
    let wasm = Hash::from_hex(&body.wasm).map_err(|error| {
        ApiError::new(
            ErrorCode::Usage,
            format!("`{}` is not a valid blob hash: {error}", body.wasm),
        )
    })?;
    let id = ModuleVersion {
        name: body.name,
        version: body.version,
        publisher: api.handle.node(),
    };
    let record = ModuleVersionMetadata {
        format: 0,
        id,
        wasm,
        len: 0,
        description: body.description,
        extensions: body.extensions,
        permissions: body.permissions,
        published_unix_ms: 0,
    };
    let id = api
        .handle
        .publish_module(record)
        .await
        .map_err(to_api_error)?;
    let registry = api.handle.modules(&id.name).await.map_err(to_api_error)?;
    let known = registry.version(&id.name, &id.version);
    let record =
        known.and_then(|version| version.records.values().find(|record| record.wasm == wasm));
    let missing = || {
        ApiError::new(
            ErrorCode::Bug,
            format!(
                "{}@{} was published but is missing from the registry",
                id.name, id.version
            ),
        )
    };
    Ok(Json(convert::module_item(
        &registry,
        record.ok_or_else(missing)?,
    )))
}

async fn yank(
    State(api): State<ApiState>,
    Path(reference): Path<String>,
) -> ApiResult<Json<ListResponse<PublishedModuleInfo>>> {
    let Some((name, version)) = reference.split_once('@') else {
        let message = format!("`{reference}` does not specify which version to yank");
        return Err(ApiError::new(ErrorCode::Usage, message).hint(format!(
            "run `swarm module ls {reference}` to list its versions"
        )));
    };
    let id = ModuleVersion {
        name: name.into(),
        version: version.into(),
        publisher: api.handle.node(),
    };
    let yanked = api
        .handle
        .publish_module_fact(&ModuleRegistryEntry::Yanked(id))
        .await
        .map_err(to_api_error);
    yanked.map_err(|error| match error.code {
        ErrorCode::NotFound => ApiError {
            message: format!("no module `{reference}` is published in this swarm"),
            ..error
        },
        _ => error,
    })?;
    let registry = api.handle.modules(name).await.map_err(to_api_error)?;
    Ok(Json(ListResponse::new(
        view::MODULES_SCHEMA,
        convert::module_items(&registry),
    )))
}
