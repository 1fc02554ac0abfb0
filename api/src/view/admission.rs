//! API request and response types for admission.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use swarm_protocol::admission::Role;

/// Schema id of [`InviteResponse`].
pub const INVITATION_SCHEMA: &str = "swarm.invitation/1";
/// Schema id of [`NodeRemovalResponse`].
pub const REMOVED_SCHEMA: &str = "swarm.removed/1";
/// Schema id of [`RevokeInvitesResponse`].
pub const REVOKED_SCHEMA: &str = "swarm.revoked/1";
/// Schema id of [`MakeSwarmInviteOnlyResponse`].
pub const CLOSED_SCHEMA: &str = "swarm.closed/1";

/// A node's role, which determines its permissions in the swarm.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum NodeRole {
    /// The node has all permissions.
    #[default]
    Trusted,
    /// The node runs and submits any job, but stores nothing for the swarm.
    Temporary,
    /// The node may only run tasks of jobs that opt in to volunteers.
    Volunteer,
}

impl From<Role> for NodeRole {
    fn from(role: Role) -> Self {
        match role {
            Role::Trusted => Self::Trusted,
            Role::Temporary => Self::Temporary,
            Role::Volunteer => Self::Volunteer,
        }
    }
}

impl From<NodeRole> for Role {
    fn from(role: NodeRole) -> Self {
        match role {
            NodeRole::Trusted => Self::Trusted,
            NodeRole::Temporary => Self::Temporary,
            NodeRole::Volunteer => Self::Volunteer,
        }
    }
}

/// A request to create an invitation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct InviteRequest {
    /// The role that invited nodes get.
    pub role: NodeRole,
    /// Maximum number of nodes that may join with the invitation.
    pub uses: u32,
    /// How long the invitation is valid, in milliseconds.
    pub ttl_ms: u64,
    /// Let this node accept the invitation, even if others reach it through a relay.
    #[serde(default)]
    pub without_relay: bool,
}

/// How to reach a node, which need not have joined yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConnectNodeRequest {
    /// Multiaddresses at which to dial it.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// The ssh destination of its machine. It is tested, saved, and used whenever no address works.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ssh: Option<crate::ssh::SshDestination>,
}

/// The nodes that depend on the responding node for their connection to the swarm.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DependentNodes {
    /// The names of the nodes that would be cut off from most of the others without it.
    pub names: Vec<String>,
}

/// A newly created invitation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct InviteResponse {
    /// The value to pass to `swarm start --bootstrap` on the new node. Contains no address if none
    /// is known.
    pub bootstrap: String,
    /// The role that invited nodes get.
    pub role: NodeRole,
    /// Maximum number of nodes that may join with the invitation.
    pub uses: u32,
    /// When the invitation expires.
    pub expires: String,
}

/// The result of removing or readmitting a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeRemovalResponse {
    /// The node id (64 hex digits).
    pub node: String,
    /// The node's display name.
    pub name: String,
    /// Number of nodes that confirmed the change.
    pub confirmed_count: usize,
    /// Names of unreachable nodes, which learn of the change when they reconnect.
    pub unconfirmed_nodes: Vec<String>,
    /// Names of the nodes that the removed node had invited, directly or transitively.
    pub invited_nodes: Vec<String>,
    /// The name of the swarm's founding node, if the removal must be repeated there. Otherwise the
    /// removed node, which is equally close to the founder in the invitation tree, could in turn
    /// remove the node that removed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_on: Option<String>,
    /// Whether the removed node was a volunteer. A volunteer's invitation stays valid, so it can
    /// rejoin with a new key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_volunteer: bool,
}

/// The result of revoking all outstanding invitations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RevokeInvitesResponse {
    /// Number of nodes that revoked their invitations.
    pub node_count: usize,
    /// Names of the trusted nodes that did not respond. Their invitations stay valid.
    pub unconfirmed_nodes: Vec<String>,
}

/// The result of closing the swarm to uninvited nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MakeSwarmInviteOnlyResponse {
    /// Number of nodes in the swarm.
    pub node_count: usize,
    /// Number of nodes that confirmed that the swarm is closed.
    pub confirmed_count: usize,
    /// Names of unreachable nodes, which learn of the change when they reconnect.
    pub unconfirmed_nodes: Vec<String>,
}
