//! API routes for this node's status, the node list, labels, and draining or pausing a node.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query, State};
use schemars::JsonSchema;
use serde::Deserialize;
use swarm_api::view::{
    self, BlobScrubStatus, BlobTransferTotals, ChangeLabelsRequest, DrainResponse, ListResponse,
    NodeListEntry, NodeStatus,
};
use swarm_api::{ApiError, ErrorCode, resolve_node};
use swarm_protocol::admission::Role;
use swarm_protocol::{MemberLivenessState, MemberView, NodeId, Time, UserPause};

use super::admission::admitted_nodes;
use super::convert;
use super::errors::to_api_error;
use super::routes::ApiRoutes;
use super::state::{ApiResult, ApiState};
use crate::blobs::collector::BlobScrubStats;
use crate::core::clock::unix_ms;
use crate::core::commands::ProtocolCoreCommandError;
use crate::handle::drain::DrainOutcome;
use crate::handle::{NodeHandle, UserRequestError};
use crate::network::LinkRoute;

/// The shortest pause. A shorter one could end before it is confirmed.
const PAUSE_MS_MIN: u64 = 1000;

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .get(
            "/v1/status",
            "Get the node's status and its view of the swarm",
            status,
        )
        .get("/v1/nodes", "List all known nodes", nodes)
        .post(
            "/v1/labels",
            "Set or remove labels of the node",
            change_labels,
        )
        .post(
            "/v1/drain",
            "Drain the node: hand over its data, then exit",
            drain,
        )
        .post(
            "/v1/nodes/{id}/drain",
            "Drain another node and wait until it has left",
            drain_node,
        )
        .post(
            "/v1/nodes/{id}/pause",
            "Pause a node: it freezes its tasks and takes no new ones",
            pause_node,
        )
        .post(
            "/v1/nodes/{id}/resume",
            "End the pause of a node",
            resume_node,
        )
}

async fn status(State(api): State<ApiState>) -> ApiResult<Json<NodeStatus>> {
    node_status(&api).await.map(Json)
}

pub(super) async fn node_status(api: &ApiState) -> ApiResult<NodeStatus> {
    let node = &api.handle;
    let members = node.members();
    let alive = members
        .iter()
        .filter(|member| member.state == MemberLivenessState::Alive)
        .count();
    // If the core is blocked on a full disk, the rest of the status is still available.
    let (jobs, disk_full_reason) = match node.jobs().await {
        Err(UserRequestError::Core(ProtocolCoreCommandError::DiskFull(reason))) => {
            (Vec::new(), Some(reason))
        }
        Err(UserRequestError::Core(ProtocolCoreCommandError::DiskFullWhilePending)) => {
            (Vec::new(), node.commands.disk_full_reason())
        }
        jobs => (jobs.map_err(to_api_error)?, None),
    };
    let BlobScrubStats {
        rounds,
        damaged,
        repaired,
        lost,
    } = node.collector.scrub_stats();
    let transferred = node.network.counts();
    Ok(NodeStatus {
        node: node.node().to_hex(),
        name: node.name.clone(),
        data: node.data_dir.display().to_string(),
        version: env!("CARGO_PKG_VERSION").into(),
        addresses: node.addresses(),
        executable_replaced: is_executable_replaced(),
        dashboard: api.dashboard.clone(),
        open: !node.admission().roster().is_closed(),
        join_pending: node.admission().is_waiting_to_join(),
        removed: node.network.is_removed(),
        role: node.role().into(),
        members: with_unseen_nodes(node, member_items(node, |_| true)).len(),
        alive,
        slots: saturating_u32(node.slots),
        slots_busy: saturating_u32(node.work.slots_busy()),
        workers: saturating_u32(node.work.wasm_host_counts().running.load(Ordering::Relaxed)),
        workers_lost: saturating_u32(node.work.wasm_host_counts().crashed.load(Ordering::Relaxed)),
        jobs: jobs.len(),
        transfers: BlobTransferTotals {
            sent_bytes: transferred.bytes_sent,
            received_bytes: transferred.bytes_received,
        },
        blob_bytes: node.blobs.used_bytes(),
        disk_full_reason,
        scrub: BlobScrubStatus {
            rounds,
            damaged,
            repaired,
            lost: lost.iter().map(|hash| hash.to_hex()).collect(),
        },
        blob_store_full_reason: node.blobs.out_of_space().map(|reason| reason.to_string()),
        jobs_running: jobs
            .iter()
            .filter(|job| !job.status.state().is_terminal())
            .count(),
    })
}

fn saturating_u32(slots: usize) -> u32 {
    u32::try_from(slots).unwrap_or(u32::MAX)
}

async fn nodes(State(api): State<ApiState>) -> Json<ListResponse<NodeListEntry>> {
    api.handle.wait_until_listed().await;
    let mut items = with_unseen_nodes(&api.handle, member_items(&api.handle, |_| true));
    let routes = api.handle.network.link_routes().await;
    let names: HashMap<_, _> = items
        .iter()
        .map(|item| (item.id.clone(), item.name.clone()))
        .collect();
    for (node, route) in routes {
        if let Some(item) = items.iter_mut().find(|item| item.id == node.to_hex()) {
            item.link = Some(match route {
                LinkRoute::Direct => "direct".into(),
                LinkRoute::Ssh => "ssh".into(),
                LinkRoute::Relayed(relay) => format!(
                    "over {}",
                    names.get(&relay.to_hex()).map_or("", String::as_str)
                ),
            });
        }
    }
    Json(ListResponse::new(view::NODES_SCHEMA, items))
}

/// Appends the nodes that were admitted to this invitation-only swarm, but that this node has not
/// heard from since it started.
pub(super) fn with_unseen_nodes(
    handle: &NodeHandle,
    mut items: Vec<NodeListEntry>,
) -> Vec<NodeListEntry> {
    let admission = handle.admission();
    let uptime_ms =
        u64::try_from(handle.clock.now().since(Time::ZERO).as_millis()).unwrap_or(u64::MAX);
    let known: HashSet<String> = items.iter().map(|item| item.id.clone()).collect();
    for (node, standing) in
        admitted_nodes(admission.roster()).filter(|_| admission.roster().is_closed())
    {
        let id = node.to_hex();
        if !known.contains(&id) {
            items.push(convert::absent_node_item(id, standing, uptime_ms));
        }
    }
    items
}

/// Lists the members that match a predicate.
pub(super) fn member_items(
    handle: &NodeHandle,
    predicate: impl Fn(&MemberView) -> bool,
) -> Vec<NodeListEntry> {
    let now = handle.clock.now();
    let admission = handle.admission();
    let members = handle.members();
    let is_dependable = |member: &&MemberView| {
        member.state.is_live()
            && admission
                .role(member.record.node)
                .is_some_and(Role::is_trusted)
    };
    let dependable = members.iter().filter(is_dependable);
    let fastest = dependable.filter_map(|member| member.record.speed).max();
    let members = members.iter().filter(|member| predicate(member));
    members
        .map(|member| convert::node_item(member, admission.roster(), fastest, now))
        .collect()
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct DrainNodeQueryParams {
    timeout_ms: Option<u32>,
}

impl DrainNodeQueryParams {
    fn timeout(&self) -> Option<Duration> {
        self.timeout_ms.map(|ms| Duration::from_millis(ms.into()))
    }
}

/// Responds once this node has handed over as much as it can. The process then exits.
async fn drain(
    State(api): State<ApiState>,
    Query(query): Query<DrainNodeQueryParams>,
) -> ApiResult<Json<DrainResponse>> {
    let timeout = query.timeout().unwrap_or(api.handle.drain_timeout);
    let outcome = api.handle.drain(timeout).await;
    let handed_over = Some(outcome == DrainOutcome::HandedOver);
    let remaining_pins = match outcome {
        DrainOutcome::PinsRemain(pins) => pins.iter().map(ToString::to_string).collect(),
        _ => Vec::new(),
    };
    api.drained.send_replace(true);
    Ok(Json(DrainResponse {
        node: api.handle.node().to_hex(),
        name: api.handle.name.clone(),
        handed_over,
        remaining_pins,
    }))
}

/// Drains the given node and responds once it has left.
async fn drain_node(
    State(api): State<ApiState>,
    Path(selector): Path<String>,
    Query(query): Query<DrainNodeQueryParams>,
) -> ApiResult<Json<DrainResponse>> {
    let (node, name) = resolve_live_node(&api.handle, &selector)?;
    if node == api.handle.node() {
        return drain(State(api), Query(query)).await;
    }
    api.handle.require_trusted().map_err(to_api_error)?;
    let timeout = query.timeout();
    let handed_over = api
        .handle
        .drain_node(node, timeout)
        .await
        .map_err(to_api_error)?;
    Ok(Json(DrainResponse {
        node: node.to_hex(),
        name,
        handed_over: Some(handed_over),
        remaining_pins: Vec::new(),
    }))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct PauseNodeQueryParams {
    /// The length of the pause in milliseconds, at least 1000. By default it lasts until the node is
    /// resumed.
    duration_ms: Option<u64>,
}

async fn pause_node(
    State(api): State<ApiState>,
    Path(selector): Path<String>,
    Query(query): Query<PauseNodeQueryParams>,
) -> ApiResult<Json<NodeListEntry>> {
    if query.duration_ms.is_some_and(|ms| ms < PAUSE_MS_MIN) {
        return Err(ApiError::new(
            ErrorCode::Usage,
            "a pause must last at least 1s",
        ));
    }
    let until_unix_ms = query.duration_ms.map(|ms| unix_ms().saturating_add(ms));
    set_pause(&api.handle, &selector, Some(UserPause { until_unix_ms })).await
}

async fn resume_node(
    State(api): State<ApiState>,
    Path(selector): Path<String>,
) -> ApiResult<Json<NodeListEntry>> {
    set_pause(&api.handle, &selector, None).await
}

async fn set_pause(
    handle: &NodeHandle,
    selector: &str,
    pause: Option<UserPause>,
) -> ApiResult<Json<NodeListEntry>> {
    handle.wait_until_listed().await;
    let (node, name) = resolve_live_node(handle, selector)?;
    if node != handle.node() {
        handle.require_trusted().map_err(to_api_error)?;
        if handle.admission().role(node) == Some(Role::Volunteer) {
            let message =
                format!("`{name}` is a volunteer, so only its owner can pause or resume it");
            return Err(ApiError::new(ErrorCode::NotAllowed, message));
        }
    }
    handle.set_pause(node, pause).await.map_err(to_api_error)?;
    let entry = member_items(handle, |member| member.record.node == node).pop();
    entry
        .map(Json)
        .ok_or_else(|| to_api_error(UserRequestError::PauseNotConfirmed))
}

async fn change_labels(
    State(api): State<ApiState>,
    Json(request): Json<ChangeLabelsRequest>,
) -> ApiResult<Json<NodeListEntry>> {
    let handle = &api.handle;
    handle
        .change_labels(request.labels)
        .await
        .map_err(to_api_error)?;
    let entry = member_items(handle, |member| member.record.node == handle.node()).pop();
    entry
        .map(Json)
        .ok_or_else(|| to_api_error(UserRequestError::LabelsNotConfirmed))
}

/// Resolves a node name or id among the live members.
fn resolve_live_node(handle: &NodeHandle, selector: &str) -> ApiResult<(NodeId, String)> {
    select_node(
        selector,
        &member_items(handle, |member| member.state.is_live()),
    )
}

/// Resolves a node name or id to exactly one of `nodes`, and returns its id and name.
pub(super) fn select_node(selector: &str, nodes: &[NodeListEntry]) -> ApiResult<(NodeId, String)> {
    let not_found = || {
        ApiError::new(
            ErrorCode::NotFound,
            format!("there is no node `{selector}`"),
        )
        .hint("run `swarm nodes` to check the nodes")
    };
    let NodeListEntry { id, name, .. } = resolve_node(selector, nodes)?.ok_or_else(not_found)?;
    Ok((
        NodeId::from_hex(id).expect("the node id was encoded by `to_hex`"),
        name.clone(),
    ))
}

/// Linux appends " (deleted)" to the path of an executable that was unlinked, so no file has it.
fn is_executable_replaced() -> bool {
    std::env::current_exe().is_ok_and(|path| matches!(path.try_exists(), Ok(false)))
}
