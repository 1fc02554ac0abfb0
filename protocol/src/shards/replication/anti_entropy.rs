//! Anti-entropy: replicas compare shard digests until their copies converge, and a draining node
//! hands over data that only it stores.
//!
//! Invariants:
//! - A copy that is known to be in sync is not compared again, unless it changed or its node may
//!   have lost its disk.
//! - A node reports itself drained only once all of its facts and job records are synced on a node
//!   that remains.
//!
//! See also: `worker` releases the leases; `blobs::handover` hands over the blobs.

use std::collections::BTreeMap;

use crate::jobs::JobTable;
use crate::message::ShardDigest;
use crate::planted::PlantedBug;
use crate::shards::{LocalShardReplica, SHARDS_PER_MESSAGE, ShardTable};
use crate::swarm::{ANTI_ENTROPY_INTERVAL, ANTI_ENTROPY_INTERVAL_SHORT, NodeContext};
use crate::{Message, NodeId, ShardId, Time};

impl ShardTable {
    /// Brings the next anti-entropy round forward.
    pub(crate) fn schedule_anti_entropy(&mut self, now: Time) {
        self.replication.next_digest = self
            .replication
            .next_digest
            .min(now + ANTI_ENTROPY_INTERVAL_SHORT);
    }

    /// Triggers an anti-entropy round immediately.
    pub(crate) fn trigger_anti_entropy(&mut self, cx: &mut NodeContext) {
        self.replication.next_digest = cx.now;
        cx.wake_at(cx.now, "digests");
    }

    pub(crate) fn send_digests_if_due(&mut self, cx: &mut NodeContext) {
        if cx.now < self.replication.next_digest {
            return;
        }
        self.retry_fetches(cx);
        let is_draining = cx.record().draining;
        self.replication.next_digest = cx.jittered_deadline(if is_draining {
            ANTI_ENTROPY_INTERVAL_SHORT
        } else {
            ANTI_ENTROPY_INTERVAL
        });
        let me = cx.me();
        let drops = cx.has_bug(PlantedBug::DropsHandOver);
        let mut digests: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        for shard in self.shards.values_mut() {
            // A replica sends digests until the other copies equal its own; a former replica only
            // until the current replicas have confirmed receiving its task state.
            let former = !shard.replicas.contains(&me);
            if former && drops {
                continue;
            }
            let knows = |node: &NodeId| {
                shard.in_sync_peers.contains(node)
                    || (former && shard.handed_over_to.contains(node))
            };
            let others: Vec<_> = shard
                .replicas
                .iter()
                .copied()
                .filter(|node| *node != me && !knows(node))
                .collect();
            for other in others {
                digests
                    .entry(other)
                    .or_default()
                    .push((shard.id, shard.digest()));
            }
        }
        for (other, digests) in digests {
            cx.send_chunked(other, &digests, SHARDS_PER_MESSAGE, Message::Digests);
        }
    }

    pub(crate) fn on_digests(
        &mut self,
        cx: &mut NodeContext,
        jobs: &mut JobTable,
        from: NodeId,
        digests: Vec<ShardDigest>,
    ) {
        let mut same = Vec::new();
        let mut pull = Vec::new();
        for (id, digest) in digests.into_iter().take(SHARDS_PER_MESSAGE) {
            let Some(shard) = self.ensure_shard(cx, jobs, id) else {
                jobs.pull_job(cx, id.job, from);
                continue;
            };
            if shard.digest() == digest || cx.has_bug(PlantedBug::SkipsRepair) {
                shard.in_sync_peers.insert(from);
                same.push((id, digest));
            } else {
                shard.in_sync_peers.remove(&from);
                pull.push(id);
                self.send_facts(cx, from, id, false);
            }
        }
        cx.send(from, Message::DigestsCompared { same, pull });
    }

    pub(crate) fn on_digests_compared(
        &mut self,
        cx: &mut NodeContext,
        from: NodeId,
        same: Vec<ShardDigest>,
        pull: Vec<ShardId>,
    ) {
        for (id, digest) in same {
            // If the local shard has changed since the digest was sent, the next round compares it
            // again.
            if let Some(shard) = self.shards.get_mut(&id)
                && shard.digest() == digest
            {
                shard.in_sync_peers.insert(from);
            }
        }
        for id in pull.into_iter().take(SHARDS_PER_MESSAGE) {
            let former = self
                .shard(id)
                .is_some_and(|shard| !shard.replicas.contains(&cx.me()));
            self.send_facts(cx, from, id, former);
        }
    }

    /// Discards a peer's confirmations, so that its shard copies are compared again.
    pub(crate) fn reset_peer_confirmations(&mut self, cx: &NodeContext, peer: NodeId) {
        for shard in self.shards.values_mut() {
            shard.in_sync_peers.remove(&peer);
            shard.handed_over_to.remove(&peer);
            shard.pending_handovers.remove(&peer);
        }
        self.schedule_anti_entropy(cx.now);
    }

    /// Whether all of this node's task state and jobs are also on nodes that remain in the swarm.
    pub(crate) fn is_handed_over(&self, cx: &NodeContext, jobs: &JobTable) -> bool {
        if !cx.has_known_others() {
            return true;
        }
        let me = cx.me();
        let is_remaining = |node: &NodeId| *node != me && cx.replica_ring().contains(*node);
        let has = |shard: &LocalShardReplica, node: &NodeId| {
            shard.in_sync_peers.contains(node) || shard.handed_over_to.contains(node)
        };
        // Require two copies if two replicas are reachable, otherwise one.
        let facts = |shard: &LocalShardReplica| {
            let others = shard
                .replicas
                .iter()
                .filter(|node| is_remaining(node) && cx.is_reachable(**node))
                .count();
            let have = shard
                .replicas
                .iter()
                .filter(|node| is_remaining(node) && has(shard, node))
                .count();
            have >= others.clamp(1, 2)
        };
        self.shards.values().all(facts)
            && (!cx.is_trusted(me) || jobs.are_replicated_on(is_remaining))
    }
}
