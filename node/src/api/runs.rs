//! What nodes are doing: the timeline of task runs, the usage of machines, and the replicas of a job.
//!
//! See also: `recent_runs` records each node's own runs.

use axum::Json;
use axum::extract::{Path, Query, State};
use schemars::JsonSchema;
use serde::Deserialize;
use swarm_api::view::{self, JobReplicaHolder, ListResponse, NodeMachineUsage, NodeTaskTimeline};

use super::jobs::resolve_job_id;
use super::routes::ApiRoutes;
use super::state::{ApiResult, ApiState};
use crate::recent_runs::TaskTimelineQuery;

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .get(
            "/v1/runs",
            "List each node's recent and running tasks",
            runs,
        )
        .get(
            "/v1/machine-usage",
            "Measure the use of each machine's CPUs and memory",
            machine_usage,
        )
        .get(
            "/v1/jobs/{id}/replicas",
            "List the nodes that replicate a job",
            job_replicas,
        )
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct TimelineQueryParams {
    job: Option<String>,
    /// Omit task runs that finished more than this many milliseconds ago.
    #[serde(default = "a_minute")]
    within_ms: u64,
    /// Merge task runs that are shorter than this many milliseconds.
    #[serde(default)]
    step_ms: u64,
}

const fn a_minute() -> u64 {
    60_000
}

async fn runs(
    State(api): State<ApiState>,
    Query(query): Query<TimelineQueryParams>,
) -> ApiResult<Json<ListResponse<NodeTaskTimeline>>> {
    let job = match &query.job {
        Some(id) => Some(resolve_job_id(&api.handle, id).await?),
        None => None,
    };
    let request = TaskTimelineQuery {
        job,
        within_ms: query.within_ms,
        step_ms: query.step_ms,
    };
    let responses = api.handle.task_timelines(request).await.into_iter();
    let mut items: Vec<_> = responses
        .map(|(node, runs)| NodeTaskTimeline {
            node: node.to_hex(),
            runs,
        })
        .collect();
    items.sort_unstable_by(|a, b| a.node.cmp(&b.node));
    Ok(Json(ListResponse::new(view::RUNS_SCHEMA, items)))
}

async fn machine_usage(State(api): State<ApiState>) -> Json<ListResponse<NodeMachineUsage>> {
    let mut usages = api.handle.machine_usages().await;
    usages.sort_unstable_by_key(|(node, _)| *node);
    let items = usages.into_iter().map(|(node, usage)| NodeMachineUsage {
        node: node.to_hex(),
        usage,
    });
    Json(ListResponse::new(
        view::MACHINE_USAGE_SCHEMA,
        items.collect(),
    ))
}

async fn job_replicas(
    State(api): State<ApiState>,
    Path(id): Path<String>,
) -> ApiResult<Json<ListResponse<JobReplicaHolder>>> {
    let job = resolve_job_id(&api.handle, &id).await?;
    let items = api
        .handle
        .job_replicas(job)
        .iter()
        .map(|node| JobReplicaHolder {
            node: node.to_hex(),
        })
        .collect();
    Ok(Json(ListResponse::new(view::REPLICAS_SCHEMA, items)))
}
