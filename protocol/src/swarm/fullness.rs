//! Full nodes: a node that lacks the disk space or the memory for further jobs says so in its
//! record, and the others continue without it.
//!
//! Invariants: a full node is a replica only if all possible replicas are full. What it already
//! holds still counts, and it still answers queries.
//!
//! A full node leaves the ring, so every rule about copies treats it as absent. Ranking it last
//! would not help a swarm of three, and a refusal for each job, shard and blob would need stand-ins
//! in each of those protocols.
//!
//! See also: `jobs::capacity` and `blobs::holds` measure the two resources.

use super::context::NodeContext;
use super::membership::Membership;
use crate::{FullResource, NodeId, UserRequestRejection};

/// The first protocol version that leaves full nodes out of the replica ring.
const FULL_NODES_VERSION: u16 = 3;

impl Membership {
    /// Adds a node to the replica ring or removes it. Returns whether the ring has changed.
    pub(super) fn update_replica_ring(
        &mut self,
        node: NodeId,
        can_replicate: bool,
        is_full: bool,
    ) -> bool {
        let mut changed = Vec::new();
        if can_replicate && is_full {
            self.full_replicas.insert(node);
        } else {
            self.full_replicas.remove(&node);
            if self.replica_ring.set(node, can_replicate) {
                changed.push(node);
            }
        }
        let full = self.full_replicas.iter();
        let full_in_ring = full.filter(|it| self.replica_ring.contains(**it)).count();
        let are_all_full = self.replica_ring.len() == full_in_ring;
        for full in &self.full_replicas {
            if self.replica_ring.set(*full, are_all_full) {
                changed.push(*full);
            }
        }
        // Its link may have come up earlier, when its copies did not count and were not verified.
        for node in changed.iter().filter(|node| **node != self.me.node) {
            if self.replica_ring.contains(*node) {
                self.holders.on_reconnected(*node);
            }
        }
        self.replica_ring_changed |= !changed.is_empty();
        !changed.is_empty()
    }
}

impl NodeContext {
    /// Tells the other nodes what this one is out of, if anything.
    pub(crate) fn set_full_resource(&mut self, full: Option<FullResource>) {
        // Nodes that disagreed about the ring could each take another for a shard's arbiter.
        let full = full.filter(|_| self.check_swarm_supports(FULL_NODES_VERSION).is_ok());
        if self.record().full != full {
            self.update_own_record(|me| me.full = full);
        }
    }

    /// The reason why a job cannot be replicated, if other nodes are reachable but all are full.
    pub(crate) fn all_others_full(&self) -> Option<UserRequestRejection> {
        let is_other = |node: &NodeId| *node != self.me() && self.is_reachable(*node);
        let mut full = self.membership.full_replicas.iter().copied();
        let record = self.record_of(full.find(is_other)?)?;
        let mut others = self.live_records().filter(|it| is_other(&it.node));
        if others.any(|it| it.full.is_none() && self.is_permanent(it.node)) {
            return None;
        }
        Some(self.full_node_rejection(record.node, record.full?))
    }

    pub(crate) fn full_node_rejection(
        &self,
        node: NodeId,
        resource: FullResource,
    ) -> UserRequestRejection {
        let name = self.record_of(node).map(|record| record.name.to_string());
        UserRequestRejection::NodeFull {
            name: name.unwrap_or_else(|| node.to_hex()),
            resource,
        }
    }
}
