//! API routes for how nodes are connected: recording the way to one, and finding those that depend
//! on this node.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use futures::future::join_all;
use swarm_api::view::{ConnectNodeRequest, DependentNodes};
use swarm_api::{ApiError, ErrorCode, format_error_chain};
use swarm_protocol::{FULL_MESH_PEERS_MAX, NodeId};
use tokio::time::timeout;

use super::admission::node_names;
use super::caller::{ClientIdentity, is_owner};
use super::routes::ApiRoutes;
use super::state::{ApiResult, ApiState};
use crate::blocking::blocking;
use crate::network::test_ssh_destination;
use crate::saved_settings::SavedNodeSettings;

/// How long a peer may take to list its links.
const LINKS_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .post(
            "/v1/nodes/{id}/connect",
            "Keep dialling a node at some addresses, or through ssh",
            connect,
        )
        .get(
            "/v1/dependent-nodes",
            "List the nodes that reach the others only through this one",
            dependent_nodes,
        )
}

async fn connect(
    State(api): State<ApiState>,
    ClientIdentity(client): ClientIdentity,
    Path(id): Path<String>,
    Json(request): Json<ConnectNodeRequest>,
) -> ApiResult<Json<()>> {
    let invalid_id = |_| ApiError::new(ErrorCode::Usage, "expected a node id of 64 digits");
    let node = NodeId::from_hex(&id).map_err(invalid_id)?;
    if let Some(destination) = request.ssh.clone() {
        if !is_owner(&client) {
            let message = "only the user that the node runs as can make it use ssh";
            return Err(ApiError::new(ErrorCode::NotAllowed, message));
        }
        let tested = test_ssh_destination(&destination).await;
        tested.map_err(|error| ApiError::new(ErrorCode::Failed, format_error_chain(&error)))?;
        let data = api.handle.data_dir.clone();
        let record = move |settings: &mut SavedNodeSettings| {
            // A host that was installed again has a new id.
            settings.ssh_routes.retain(|_, other| *other != destination);
            settings.ssh_routes.insert(node.to_hex(), destination);
        };
        let saved = blocking(move || SavedNodeSettings::try_update(&data, record)).await;
        saved.map_err(|error| {
            ApiError::with_cause(ErrorCode::Failed, "cannot save the route", &error)
        })?;
    }
    api.handle
        .network
        .keep_dialling(node, &request.addresses, request.ssh);
    Ok(Json(()))
}

async fn dependent_nodes(State(api): State<ApiState>) -> Json<DependentNodes> {
    let (network, me) = (&api.handle.network, api.handle.node());
    let mut peers = network.link_routes().await;
    peers.retain(|node, _| network.is_trusted(*node));
    let group_of = async |peer: NodeId| {
        let links = timeout(LINKS_TIMEOUT, network.fetch_independent_links(peer)).await;
        let links = links.ok().and_then(Result::ok).into_iter().flatten();
        // Volunteers relay nothing.
        let links = links.filter(|node| *node != me && network.is_trusted(*node));
        links.chain([peer]).collect::<BTreeSet<_>>()
    };
    let mut groups = merge_overlapping(join_all(peers.into_keys().map(group_of)).await);
    groups.sort_by_key(BTreeSet::len);
    groups.pop();
    // In a sparse swarm, groups may be connected by nodes that were not asked.
    let is_sparse = api.handle.members().len() > FULL_MESH_PEERS_MAX + 1;
    groups.retain(|group| !is_sparse || group.len() == 1);
    let names = node_names(&api.handle, groups.into_iter().flatten());
    Json(DependentNodes { names })
}

/// Merges sets that have a node in common, until none do.
fn merge_overlapping(groups: Vec<BTreeSet<NodeId>>) -> Vec<BTreeSet<NodeId>> {
    let mut merged: Vec<BTreeSet<NodeId>> = Vec::new();
    for mut group in groups {
        let overlapping = Vec::from_iter(merged.extract_if(.., |other| !other.is_disjoint(&group)));
        group.extend(overlapping.into_iter().flatten());
        merged.push(group);
    }
    merged
}
