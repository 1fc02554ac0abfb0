//! `/v1/worker-pools`: keeping idle persistent workers alive for as long as their client runs.

use axum::extract::{Path, State};
use axum::http::StatusCode;

use super::routes::ApiRoutes;
use super::state::{ApiResult, ApiState};
use crate::worker_pools::pool_id;

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default().post(
        "/v1/worker-pools/{name}/renew",
        "Keep the idle workers of the jobs with this `worker-pool` label for another minute",
        renew,
    )
}

async fn renew(State(api): State<ApiState>, Path(name): Path<String>) -> ApiResult<StatusCode> {
    api.handle.renew_worker_pool(pool_id(&name)).await;
    Ok(StatusCode::NO_CONTENT)
}
