//! API response types for node status, the node list and draining.

use std::collections::BTreeMap;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use swarm_protocol::admission::Role;
use swarm_protocol::{MemberLivenessState, PauseReason};

use super::{NodeDiskSpace, NodeRole};
use crate::display::{describe_pause, variant_name};

/// Schema id of a list of [`NodeListEntry`].
pub const NODES_SCHEMA: &str = "swarm.nodes/1";
/// Schema id of a single [`NodeListEntry`].
pub const NODE_SCHEMA: &str = "swarm.node/1";

/// Changes labels of the node that receives the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeLabelsRequest {
    /// The new value of each label, or `null` to remove it. Other labels are kept.
    pub labels: BTreeMap<String, Option<String>>,
}

/// A member of the swarm, as seen by the responding node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NodeListEntry {
    /// The node id (64 hex digits).
    pub id: String,
    /// The node's display name.
    pub name: String,
    /// The membership state.
    pub state: NodeState,
    /// Why the node runs no tasks. Absent unless it is paused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause: Option<NodePause>,
    /// Number of tasks that the node can run concurrently.
    pub slots: u32,
    /// Number of free task slots.
    pub slots_free: u32,
    /// The speed of one slot as the node measured it at startup, where 1 is that of the fastest
    /// trusted node that is alive. Absent if it has not reported any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub speed: Option<f64>,
    /// The version of `swarm` that the node runs.
    pub version: String,
    /// An address at which the node can be dialled. Empty if unknown.
    pub address: String,
    /// Milliseconds since the responding node last heard from this node.
    pub last_seen_ago_ms: u64,
    /// Memory that the node offers to tasks, in bytes.
    pub memory_bytes: u64,
    /// Disk space that the node offers. Absent if it has not reported any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<NodeDiskSpace>,
    /// The CPU architecture.
    pub arch: String,
    /// The node's labels, as `KEY=VALUE`.
    pub labels: Vec<String>,
    /// Why the node does not run every native command. Absent if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command_limitation: Option<super::NodeCommandLimitation>,
    /// How the node is connected: `direct`, `ssh`, or `over NAME` via the relay NAME. Absent if there is
    /// no connection, as between most nodes of a large swarm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<String>,
    /// The node's role in a closed swarm. Absent in an open swarm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<RosterRole>,
    /// The id of the node that invited this node (64 hex digits). The founding node lists itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invited_by: Option<String>,
}

/// A member's state in the failure detector of the responding node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The node responds.
    Alive,
    /// Another node lost its link to the node, which has not refuted the suspicion yet.
    Suspect,
    /// The node is considered dead.
    #[default]
    Down,
    /// The node accepts no new work and is preparing to leave.
    Draining,
    /// The node handed over its data and shut down.
    Left,
}

impl From<MemberLivenessState> for NodeState {
    fn from(state: MemberLivenessState) -> Self {
        match state {
            MemberLivenessState::Alive => Self::Alive,
            MemberLivenessState::Suspect => Self::Suspect,
            MemberLivenessState::Down => Self::Down,
            MemberLivenessState::Draining => Self::Draining,
            MemberLivenessState::Left => Self::Left,
        }
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&variant_name(self))
    }
}

/// What the roster of a closed swarm says about a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum RosterRole {
    /// The node has all permissions.
    Trusted,
    /// The node runs and submits any job, but stores nothing for the swarm.
    Temporary,
    /// The node may only run tasks of jobs that opt in to volunteers.
    Volunteer,
    /// The node was removed.
    None,
}

impl From<Option<Role>> for RosterRole {
    fn from(role: Option<Role>) -> Self {
        match role {
            Some(Role::Trusted) => Self::Trusted,
            Some(Role::Temporary) => Self::Temporary,
            Some(Role::Volunteer) => Self::Volunteer,
            None => Self::None,
        }
    }
}

impl fmt::Display for RosterRole {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&variant_name(self))
    }
}

/// Why a node is paused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodePause {
    /// `user`, `hours`, `condition` or `battery`.
    pub reason: String,
    /// When a user's pause ends, in Unix milliseconds. Absent if it lasts until the node is resumed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until_unix_ms: Option<u64>,
    /// The reason as a phrase that continues "paused".
    pub description: String,
}

impl NodePause {
    /// Describes a pause at the time `now_unix_ms`.
    pub fn new(reason: PauseReason, now_unix_ms: u64) -> Self {
        let (name, until_unix_ms) = match reason {
            PauseReason::User(pause) => ("user", pause.until_unix_ms),
            PauseReason::Hours => ("hours", None),
            PauseReason::Condition => ("condition", None),
            PauseReason::Battery => ("battery", None),
        };
        Self {
            reason: name.to_owned(),
            until_unix_ms,
            description: describe_pause(reason, now_unix_ms),
        }
    }
}

impl NodeListEntry {
    /// Returns whether the roster lists the node as a volunteer.
    pub fn is_volunteer(&self) -> bool {
        self.role == Some(RosterRole::Volunteer)
    }

    /// Whether the node stores jobs and results for the swarm.
    pub fn is_permanent(&self) -> bool {
        matches!(self.role, None | Some(RosterRole::Trusted))
    }
}

/// Schema id of [`NodeStatus`].
pub const STATUS_SCHEMA: &str = "swarm.status/1";

/// The status of the responding node, and its view of the swarm.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NodeStatus {
    /// The node id (64 hex digits).
    pub node: String,
    /// The node's display name.
    pub name: String,
    /// The path of the node's data directory.
    pub data: String,
    /// The version of `swarm` that the node runs.
    pub version: String,
    /// Whether the node's executable was replaced or deleted after it started, as by an upgrade.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub executable_replaced: bool,
    /// Addresses at which the node can be dialled.
    pub addresses: Vec<String>,
    /// The local URL of the dashboard and the HTTP API. Absent if HTTP is disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dashboard: Option<String>,
    /// Whether the swarm is open, so that any node can join without an invitation.
    #[serde(default)]
    pub open: bool,
    /// Whether the node has an invitation but no member of that swarm has responded yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub join_pending: bool,
    /// Whether the other nodes refuse this one because it was removed from the swarm.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
    /// The node's role in the swarm.
    #[serde(default)]
    pub role: NodeRole,
    /// Number of known nodes, including this one.
    pub members: usize,
    /// Number of nodes that are alive.
    pub alive: usize,
    /// Number of tasks that the node can run concurrently.
    pub slots: u32,
    /// Number of task slots in use.
    pub slots_busy: u32,
    /// Number of wasm host processes: those running tasks or compiling modules, plus an idle spare.
    #[serde(default)]
    pub workers: u32,
    /// Number of wasm host processes that exited unexpectedly since the node started.
    #[serde(default)]
    pub workers_lost: u32,
    /// Number of known jobs.
    pub jobs: usize,
    /// Number of unfinished jobs.
    pub jobs_running: usize,
    /// Blob traffic since the node started.
    #[serde(default)]
    pub transfers: BlobTransferTotals,
    /// Total size of the node's blobs and unpacked layers in bytes.
    #[serde(default)]
    pub blob_bytes: u64,
    /// Why writes are paused, if the disk is full. Jobs are not counted in that case.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_full_reason: Option<String>,
    /// Results of blob scrubbing since the node started.
    #[serde(default)]
    pub scrub: BlobScrubStatus,
    /// Why the node is rejecting new blobs, if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blob_store_full_reason: Option<String>,
}

/// Results of scrubbing, the periodic check of stored blobs for corruption.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BlobScrubStatus {
    /// Number of completed passes over all blobs.
    pub rounds: u64,
    /// Number of corrupt blobs found.
    pub damaged: u64,
    /// Number of corrupt blobs that were refetched from other nodes.
    pub repaired: u64,
    /// Hashes of corrupt blobs that are still needed but that no node has (64 hex digits each).
    pub lost: Vec<String>,
}

/// Blob traffic between this node and its peers since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BlobTransferTotals {
    /// Blob bytes sent, including verification proofs.
    pub sent_bytes: u64,
    /// Blob bytes received, including verification proofs.
    pub received_bytes: u64,
}

/// Schema id of [`DrainResponse`].
pub const DRAINED_SCHEMA: &str = "swarm.drained/1";

/// The result of draining a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DrainResponse {
    /// The drained node's id (64 hex digits).
    pub node: String,
    /// The drained node's display name.
    pub name: String,
    /// Whether all replicated data was handed over. Absent in the responses of older versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handed_over: Option<bool>,
    /// Pinned blobs that could not be handed over to another node, as `blake3:HEX`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remaining_pins: Vec<String>,
}
