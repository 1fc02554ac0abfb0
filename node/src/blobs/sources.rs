//! The nodes that a request names as sources of its blobs, and the order in which to try them.

use swarm_protocol::{LeasedTaskBatch, NodeId};

/// The nodes that may have some blobs.
#[derive(Clone, Debug, Default)]
pub(crate) struct BlobSources {
    /// Most likely first.
    pub(crate) nodes: Vec<NodeId>,
    /// The submitter of the job. Its uplink limits the whole job, so it is asked only for data that
    /// no other node can send. It need not be in `nodes`.
    pub(crate) origin: Option<NodeId>,
}

impl BlobSources {
    /// Returns all nodes, including the origin, with the connected ones first: waiting for a dial
    /// to time out would delay every fetch. Within both groups the origin is last.
    pub(super) fn in_order(&self, linked: &[NodeId]) -> Vec<NodeId> {
        let others = self.nodes.iter().filter(|node| Some(**node) != self.origin);
        let mut nodes: Vec<NodeId> = others.copied().chain(self.origin).collect();
        nodes.sort_by_key(|node| !linked.contains(node));
        nodes
    }
}

impl From<&[NodeId]> for BlobSources {
    fn from(nodes: &[NodeId]) -> Self {
        Self {
            nodes: nodes.to_vec(),
            origin: None,
        }
    }
}

impl From<&LeasedTaskBatch> for BlobSources {
    fn from(batch: &LeasedTaskBatch) -> Self {
        Self {
            nodes: batch.sources.clone(),
            origin: Some(batch.spec.submitter),
        }
    }
}
