//! The API's description of the nodes that are left out of a job.
//!
//! Invariant: all text is sanitized, because it contains names and output from other nodes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use swarm_protocol::{NodeExclusion, NodeExclusions};

use crate::display::sanitize;

/// The nodes that are left out of a job. This describes the swarm as it is now, also for a job that
/// has finished.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ExcludedNodesReport {
    /// The live nodes that have slots but cannot run some stage, with one entry for each reason.
    #[serde(default)]
    pub excluded_nodes: Vec<ExcludedNode>,
    /// A sentence such as "running on anna only: ben is a volunteer". Absent if nodes are left out
    /// only on request, or only of stages that no node can run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement_note: Option<String>,
}

/// Why a node does not run some stages of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ExcludedNode {
    /// The node id (64 hex digits).
    pub node: String,
    /// The node's display name.
    pub name: String,
    /// The rest of a sentence that begins with the node's name, such as "is a volunteer".
    pub reason: String,
    /// The names of the stages that the node does not run. Absent if that is all of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stages: Vec<String>,
    /// Whether the job's own placement constraints (`where`) rule the node out.
    #[serde(default)]
    pub requested: bool,
}

impl From<NodeExclusions> for ExcludedNodesReport {
    fn from(exclusions: NodeExclusions) -> Self {
        let entry = |exclusion: NodeExclusion| ExcludedNode {
            node: exclusion.node.to_hex(),
            name: sanitize(&exclusion.name),
            reason: sanitize(&exclusion.reason),
            stages: exclusion.stages.iter().map(|it| sanitize(it)).collect(),
            requested: exclusion.is_requested,
        };
        Self {
            excluded_nodes: exclusions.nodes.into_iter().map(entry).collect(),
            placement_note: exclusions.note.as_deref().map(sanitize),
        }
    }
}
