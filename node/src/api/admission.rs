//! API routes for admission: inviting nodes, removing and readmitting them, and closing the swarm.

use std::collections::HashMap;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query, State};
use schemars::JsonSchema;
use serde::Deserialize;
use swarm_api::display::short_hex;
use swarm_api::view::{
    InviteRequest, InviteResponse, MakeSwarmInviteOnlyResponse, NodeListEntry, NodeRemovalResponse,
    RevokeInvitesResponse,
};
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::admission::{Role, Roster, RosterEntry};
use swarm_protocol::{Event, NodeId, RosterPropagationStatus};

use super::convert;
use super::errors::to_api_error;
use super::nodes::{member_items, select_node, with_unseen_nodes};
use super::routes::ApiRoutes;
use super::state::{ApiResult, ApiState};
use crate::core::clock::{rfc3339, unix_ms};
use crate::handle::NodeHandle;
use crate::network::relay_of;

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .post(
            "/v1/invitations",
            "Create an invitation for new nodes",
            invite,
        )
        .post(
            "/v1/invitations/revoke",
            "Revoke all outstanding invitations on every trusted node",
            revoke,
        )
        .post(
            "/v1/nodes/{id}/remove",
            "Remove a node from the swarm",
            remove,
        )
        .post("/v1/nodes/{id}/readmit", "Readmit a removed node", readmit)
        .post(
            "/v1/close",
            "Close the swarm, so that new nodes need an invitation",
            close,
        )
}

async fn invite(
    State(api): State<ApiState>,
    Json(request): Json<InviteRequest>,
) -> ApiResult<Json<InviteResponse>> {
    if !api.handle.admission().roster().is_closed() {
        return Err(open_swarm_error(
            "new nodes need no invitation, only this node's address",
        ));
    }
    let InviteRequest {
        role,
        uses,
        ttl_ms,
        without_relay,
    } = request;
    let relay = relay_of(&api.handle.addresses()).filter(|_| !without_relay);
    let bootstrap = api
        .handle
        .invite_through(relay, role.into(), uses, Duration::from_millis(ttl_ms))
        .await
        .map_err(to_api_error)?;
    Ok(Json(InviteResponse {
        bootstrap,
        role,
        uses,
        expires: rfc3339(unix_ms().saturating_add(ttl_ms)),
    }))
}

/// Responds once every trusted node has revoked its invitations or timed out.
async fn revoke(State(api): State<ApiState>) -> ApiResult<Json<RevokeInvitesResponse>> {
    let RosterPropagationStatus {
        known_by,
        unknown_to,
    } = api
        .handle
        .revoke_invitations()
        .await
        .map_err(to_api_error)?;
    let unconfirmed_nodes = node_names(&api.handle, unknown_to);
    Ok(Json(RevokeInvitesResponse {
        node_count: known_by.len(),
        unconfirmed_nodes,
    }))
}

/// Query parameters of `/v1/nodes/{id}/remove`.
#[derive(Debug, Deserialize, JsonSchema)]
struct RemoveNodeQueryParams {
    /// Also remove the nodes that this node invited, directly or transitively.
    #[serde(default)]
    with_invited: bool,
}

/// Responds once every running node has confirmed the removal or timed out.
async fn remove(
    State(api): State<ApiState>,
    Path(selector): Path<String>,
    Query(RemoveNodeQueryParams { with_invited }): Query<RemoveNodeQueryParams>,
) -> ApiResult<Json<NodeRemovalResponse>> {
    let handle = &api.handle;
    let admission = handle.admission();
    if !admission.roster().is_closed() {
        return Err(open_swarm_error(
            "a removed node could rejoin with a new key",
        ));
    }
    let (node, name) = resolve_current_or_removed(handle, &selector)?;
    if node == handle.node() {
        let message =
            format!("{name} is the node handling this request; run the removal on another node");
        return Err(ApiError::new(ErrorCode::Usage, message)
            .hint("run `swarm drain` to shut the node down gracefully"));
    }
    let invited_nodes = node_names(handle, admission.roster().invited_descendants(node));
    let confirmations = handle
        .change_roster(|token| Event::Remove {
            token,
            node,
            with_invited,
        })
        .await
        .map_err(to_api_error)?;
    let was_volunteer = admission.role(node) == Some(Role::Volunteer);
    // A removed trusted node could retaliate by removing this node, so the user may have to repeat
    // the removal on the swarm's founder. A volunteer cannot remove nodes, so that is unnecessary
    // for it.
    let founder = admission
        .roster()
        .node_to_confirm_removal(handle.node(), node)
        .filter(|_| !was_volunteer);
    let confirm_on = node_names(handle, founder).pop();
    Ok(Json(NodeRemovalResponse {
        invited_nodes,
        confirm_on,
        was_volunteer,
        ..removal_response(handle, node, name, &confirmations)
    }))
}

/// Responds once every running node has confirmed the readmission or timed out.
async fn readmit(
    State(api): State<ApiState>,
    Path(selector): Path<String>,
) -> ApiResult<Json<NodeRemovalResponse>> {
    let handle = &api.handle;
    let (node, name) = select_node(&selector, &removed_nodes(handle))?;
    let confirmations = handle
        .change_roster(|token| Event::UndoRemoval { token, node })
        .await
        .map_err(to_api_error)?;
    Ok(Json(removal_response(handle, node, name, &confirmations)))
}

fn removal_response(
    handle: &NodeHandle,
    node: NodeId,
    name: String,
    confirmations: &RosterPropagationStatus,
) -> NodeRemovalResponse {
    let unconfirmed_nodes = node_names(handle, confirmations.unknown_to.iter().copied());
    NodeRemovalResponse {
        node: node.to_hex(),
        name,
        confirmed_count: confirmations.known_by.len(),
        unconfirmed_nodes,
        invited_nodes: Vec::new(),
        confirm_on: None,
        was_volunteer: false,
    }
}

async fn close(State(api): State<ApiState>) -> ApiResult<Json<MakeSwarmInviteOnlyResponse>> {
    let confirmations = api
        .handle
        .change_roster(|token| Event::Close { token })
        .await;
    let RosterPropagationStatus {
        known_by,
        unknown_to,
    } = confirmations.map_err(to_api_error)?;
    let node_count = admitted_nodes(api.handle.admission().roster()).count();
    let unconfirmed_nodes = node_names(&api.handle, unknown_to);
    Ok(Json(MakeSwarmInviteOnlyResponse {
        node_count,
        confirmed_count: known_by.len(),
        unconfirmed_nodes,
    }))
}

fn open_swarm_error(consequence: &str) -> ApiError {
    let message = format!("this swarm is open: {consequence}");
    ApiError::new(ErrorCode::NotAllowed, message)
        .hint("run `swarm close` to make new nodes need an invitation")
}

pub(super) fn admitted_nodes(roster: &Roster) -> impl Iterator<Item = (NodeId, &RosterEntry)> {
    roster
        .nodes()
        .filter(|(_, standing)| standing.role.is_some())
}

/// Resolves a user-supplied node name or id, trying current members first and then removed nodes.
pub(super) fn resolve_current_or_removed(
    handle: &NodeHandle,
    selector: &str,
) -> ApiResult<(NodeId, String)> {
    select_node(selector, &current_nodes(handle))
        .or_else(|error| select_node(selector, &removed_nodes(handle)).map_err(|_| error))
}

/// Lists the swarm's nodes, including those that have been offline for a long time.
fn current_nodes(handle: &NodeHandle) -> Vec<NodeListEntry> {
    let admission = handle.admission();
    with_unseen_nodes(
        handle,
        member_items(handle, |member| {
            !admission.roster().is_removed(member.record.node)
        }),
    )
}

fn removed_nodes(handle: &NodeHandle) -> Vec<NodeListEntry> {
    let admission = handle.admission();
    let removed = admission
        .roster()
        .nodes()
        .filter(|(_, standing)| standing.role.is_none());
    removed
        .map(|(node, standing)| convert::absent_node_item(node.to_hex(), standing, 0))
        .collect()
}

/// Returns the names of `nodes`, falling back to the short id for unnamed nodes.
pub(super) fn node_names(
    handle: &NodeHandle,
    nodes: impl IntoIterator<Item = NodeId>,
) -> Vec<String> {
    let named = current_nodes(handle)
        .into_iter()
        .filter(|machine| !machine.name.is_empty());
    let names: HashMap<String, String> = named.map(|machine| (machine.id, machine.name)).collect();
    let ids = nodes.into_iter().map(|node| node.to_hex());
    ids.map(|id| {
        names
            .get(&id)
            .cloned()
            .unwrap_or_else(|| short_hex(&id).into())
    })
    .collect()
}
