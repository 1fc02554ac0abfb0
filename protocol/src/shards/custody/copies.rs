//! Copies of facts: custodians compare digests until all are equal, and a leaving node hands over the data that only it has.
//!
//! Always true:
//! - a copy that is known to be equal is not compared again, unless it changed or its node may have lost its disk;
//! - a node reports itself drained only when all its facts, and every blob that a result or an unfinished job needs, are synced
//!   on a node that stays.
//!
//! Elsewhere: leases are released by `worker`.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use crate::jobs::Jobs;
use crate::message::ShardDigest;
use crate::planted::PlantedBug;
use crate::shards::{SHARDS_PER_MESSAGE, Shard, Shards};
use crate::swarm::{COMPARE_EVERY, COMPARE_SOON, Context};
use crate::{Message, NodeId, ShardId, Time};

/// A holder linked for this long has compared its copies, and fetched again what it had lost.
const HOLDER_TRUSTED_AFTER: Duration = Duration::from_secs(10);

impl Shards {
    /// Copies are compared soon.
    pub(crate) fn compare_soon(&mut self, now: Time) {
        self.custody.next_digest = self.custody.next_digest.min(now + COMPARE_SOON);
    }

    /// Compares copies now rather than with the next round.
    pub(crate) fn compare_now(&mut self, cx: &mut Context) {
        self.custody.next_digest = cx.now;
        cx.wake(cx.now, "digests");
    }

    pub(crate) fn send_digests_if_due(&mut self, cx: &mut Context) {
        if cx.now < self.custody.next_digest {
            return;
        }
        self.retry_repairs(cx);
        let leaves = cx.record().draining;
        self.custody.next_digest = cx.about_after(if leaves { COMPARE_SOON } else { COMPARE_EVERY });
        let me = cx.me();
        let drops = cx.has_bug(PlantedBug::DropsHandOver);
        let mut digests: BTreeMap<NodeId, Vec<_>> = BTreeMap::new();
        for shard in self.shards.values_mut() {
            // Custodians compare until the copies are equal; former custodians until others have confirmed their facts. A node that
            // leaves continues, since it also waits until others have its blobs.
            let former = !shard.custodians.contains(&me);
            if former && drops {
                continue;
            }
            let knows =
                |node: &NodeId| shard.confirmed.contains(node) || (former && !leaves && shard.given.contains(node));
            let others: Vec<_> = shard.custodians.iter().copied().filter(|node| *node != me && !knows(node)).collect();
            for other in others {
                digests.entry(other).or_default().push((shard.id, shard.digest()));
            }
        }
        for (other, digests) in digests {
            cx.send_list(other, &digests, SHARDS_PER_MESSAGE, Message::Digests);
        }
    }

    pub(crate) fn on_digests(&mut self, cx: &mut Context, jobs: &mut Jobs, from: NodeId, digests: Vec<ShardDigest>) {
        let (mut same, mut pull) = (Vec::new(), Vec::new());
        for (id, digest) in digests.into_iter().take(SHARDS_PER_MESSAGE) {
            let Some(shard) = self.ensure_shard(cx, jobs, id) else {
                jobs.pull_job(cx, id.job, from);
                continue;
            };
            if shard.digest() == digest || cx.has_bug(PlantedBug::SkipsRepair) {
                shard.confirmed.insert(from);
                same.push((id, digest));
            } else {
                shard.confirmed.remove(&from);
                pull.push(id);
                self.send_facts(cx, from, id, false);
            }
        }
        cx.send(from, Message::DigestsCompared { same, pull });
    }

    pub(crate) fn on_digests_compared(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        same: Vec<ShardDigest>,
        pull: Vec<ShardId>,
    ) {
        for (id, digest) in same {
            // It may have changed here meanwhile; then the next round finds out.
            if let Some(shard) = self.shards.get_mut(&id)
                && shard.digest() == digest
            {
                shard.confirmed.insert(from);
            }
        }
        for id in pull.into_iter().take(SHARDS_PER_MESSAGE) {
            let former = self.shard(id).is_some_and(|shard| !shard.custodians.contains(&cx.me()));
            self.send_facts(cx, from, id, former);
        }
    }

    /// The peer's copies are compared again.
    pub(crate) fn unconfirm_peer(&mut self, cx: &Context, peer: NodeId) {
        for shard in self.shards.values_mut() {
            shard.confirmed.remove(&peer);
            shard.given.remove(&peer);
            shard.giving.remove(&peer);
        }
        self.compare_soon(cx.now);
    }

    /// Whether all data here is also on a node that stays.
    pub(crate) fn is_handed_over(&self, cx: &Context, jobs: &Jobs) -> bool {
        if cx.has_bug(PlantedBug::LeavesInDebt) || !cx.has_known_others() {
            return true;
        }
        let me = cx.me();
        let stays = |node: &NodeId| *node != me && cx.view().contains(*node);
        let has = |shard: &Shard, node: &NodeId| shard.confirmed.contains(node) || shard.given.contains(node);
        // Two copies if two custodians can be reached, otherwise one.
        let facts = |shard: &Shard| {
            let others = shard.custodians.iter().filter(|node| stays(node) && cx.reaches(**node)).count();
            let have = shard.custodians.iter().filter(|node| stays(node) && has(shard, node)).count();
            have >= others.clamp(1, 2)
        };
        // A node that has just come back may have lost its blobs, and needs time to find out; custodians do.
        let holds = |node: &NodeId| stays(node) && cx.is_linked_for(*node, HOLDER_TRUSTED_AFTER);
        let blobs = |shard: &Shard| {
            let keeps = |node: &NodeId| shard.custodians.contains(node) && holds(node);
            let is_last_holder = |holders: &BTreeSet<NodeId>| holders.contains(&me) && !holders.iter().any(keeps);
            !shard.has_blobs || !shard.holder_sets().iter().any(is_last_holder)
        };
        self.shards.values().all(|shard| facts(shard) && blobs(shard))
            && (!cx.is_trusted(me) || jobs.jobs_are_with(stays))
    }
}
