//! `/v1/tokens`: lists, creates, exchanges and revokes bearer tokens.
//!
//! See also: `token_store` keeps them.

use axum::extract::{Path as UrlPath, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use swarm_api::view::{
    self, ApiTokenListEntry, CreateApiTokenRequest, CreatedApiToken, ListResponse,
};
use swarm_api::{ApiError, ErrorCode};

use super::auth::ForwardedPort;
use super::routes::ApiRoutes;
use super::state::{ApiResult, ApiState};
use super::token_store::{ApiTokenRecord, NAME_BYTES_MAX};
use crate::blocking::blocking;
use crate::core::clock::unix_ms;

/// Path of the route that exchanges a one-time token.
pub(super) const EXCHANGE_PATH: &str = "/v1/tokens/exchange";

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .get("/v1/tokens", "List valid tokens", list)
        .post(
            "/v1/tokens",
            "Create a token; it is shown only once",
            create,
        )
        .post(
            EXCHANGE_PATH,
            "Exchange a one-time token (`once`) for a regular one",
            exchange,
        )
        .delete("/v1/tokens/{id}", "Revoke a token", revoke)
}

async fn list(State(api): State<ApiState>) -> Json<ListResponse<ApiTokenListEntry>> {
    let tokens = api
        .tokens
        .records
        .lock()
        .iter()
        .filter(|token| token.is_valid())
        .map(ApiTokenRecord::to_item)
        .collect();
    Json(ListResponse::new(view::TOKENS_SCHEMA, tokens))
}

/// Creates a token. The data directory's owner may choose any expiry, but a client with a token
/// cannot create one that outlives its own.
async fn create(
    State(api): State<ApiState>,
    presented: Option<Extension<ApiTokenRecord>>,
    Json(request): Json<CreateApiTokenRequest>,
) -> ApiResult<Json<CreatedApiToken>> {
    if request.name.len() > NAME_BYTES_MAX {
        return Err(ApiError::new(
            ErrorCode::Usage,
            format!("the token name exceeds {NAME_BYTES_MAX} bytes"),
        ));
    }
    let requested_expiry = request.ttl_ms.map(|time| unix_ms().saturating_add(time));
    let expiry_limit = presented.and_then(|Extension(token)| token.expires_unix_ms);
    let expires = requested_expiry.into_iter().chain(expiry_limit).min();
    let token = blocking(move || api.tokens.create(request, expires)).await?;
    Ok(Json(token))
}

async fn exchange(
    State(api): State<ApiState>,
    presented: Option<Extension<ApiTokenRecord>>,
    forwarded: Option<Extension<ForwardedPort>>,
) -> ApiResult<Json<CreatedApiToken>> {
    let not_one_time = || {
        ApiError::new(
            ErrorCode::Usage,
            "only a one-time token (`once`) can be exchanged",
        )
    };
    let Extension(token) = presented
        .filter(|Extension(token)| token.once)
        .ok_or_else(not_one_time)?;
    Ok(Json(
        blocking(move || api.tokens.exchange(&token, forwarded.is_some())).await?,
    ))
}

async fn revoke(
    State(api): State<ApiState>,
    UrlPath(id): UrlPath<String>,
) -> ApiResult<StatusCode> {
    blocking(move || api.tokens.revoke(&id)).await?;
    Ok(StatusCode::NO_CONTENT)
}
