//! Handles arbiters' requests to a replica: to promise an epoch, and to store records.
//!
//! Invariants:
//! - A promise is synced to disk before it is sent, together with all known facts.
//! - A node stores no record from an epoch lower than the one it has promised.
//!
//! See also: `arbiter` sends the requests and explains the purpose of promises.

use core::time::Duration;
use std::collections::BTreeSet;

use super::blobs::{PostFetchAction, lacks_second_holder};
use super::storage::shard_key;
use crate::jobs::JobTable;
use crate::lattice::Segment;
use crate::message::ShardEpochPromise;
use crate::planted::PlantedBug;
use crate::shards::{SHARDS_PER_MESSAGE, ShardTable};
use crate::swarm::NodeContext;
use crate::types::COUNTER_JUMP_MAX;
use crate::{Epoch, Message, NodeId, ShardId, StoreWrite, Table, codec};

/// The largest epoch increase that is accepted without rate limiting. It exceeds what two arbiters
/// reach by deposing each other for days.
const EPOCH_STEP_MAX: u64 = 1 << 24;
/// Minimum interval between two large epoch jumps, slightly less than an arbiter's retry interval.
const EPOCH_JUMP_INTERVAL: Duration = Duration::from_millis(400);
/// Maximum number of epoch promises that this node keeps for shards that it does not store.
const UNKNOWN_SHARD_PROMISES_MAX: usize = 16 * 1024;

impl ShardTable {
    /// The highest epoch that this node has promised for a shard.
    pub(crate) fn promised_epoch(&self, shard: ShardId) -> Epoch {
        self.replication
            .promises
            .get(&shard)
            .copied()
            .unwrap_or_default()
    }

    /// Promises an epoch. A local arbiter with a lower epoch steps down.
    pub(crate) fn promise(&mut self, cx: &mut NodeContext, shard: ShardId, epoch: Epoch) {
        self.replication.promises.insert(shard, epoch);
        if !cx.has_bug(PlantedBug::ForgetsPromises) {
            cx.effects.persist.push(StoreWrite::put(
                Table::Promises,
                shard_key(shard),
                codec::encode(&epoch),
            ));
        }
        let is_outdated = self
            .arbiter(shard)
            .is_some_and(|arbiter| arbiter.epoch < epoch);
        if is_outdated && !cx.has_bug(PlantedBug::IgnoresEpochs) {
            self.step_down(cx, shard);
        }
    }

    /// Returns whether `epoch` can be promised now, and otherwise advances towards it. Successive
    /// arbiters raise the epoch by one, and competing ones by a few thousand. A larger jump is a
    /// bug or an attack, and a promise is irrevocable, so every node raises its promise by at most
    /// [`COUNTER_JUMP_MAX`] per [`EPOCH_JUMP_INTERVAL`]. Nodes that are behind catch up at the same
    /// rate.
    pub(crate) fn try_accept_epoch(
        &mut self,
        cx: &mut NodeContext,
        shard: ShardId,
        epoch: Epoch,
    ) -> bool {
        let before = self.promised_epoch(shard).counter;
        if epoch.counter <= before.saturating_add(EPOCH_STEP_MAX) {
            return true;
        }
        let now = cx.now;
        self.replication
            .last_epoch_jumps
            .retain(|_, at| now.since(*at) < EPOCH_JUMP_INTERVAL);
        if self
            .replication
            .last_epoch_jumps
            .insert(shard, now)
            .is_some()
        {
            return false;
        }
        let counter = before.saturating_add(COUNTER_JUMP_MAX);
        if counter < epoch.counter {
            self.promise(
                cx,
                shard,
                Epoch {
                    counter,
                    tiebreaker: 0,
                },
            );
        }
        counter >= epoch.counter
    }

    pub(crate) fn on_prepare(
        &mut self,
        cx: &mut NodeContext,
        jobs: &mut JobTable,
        from: NodeId,
        shards: Vec<(ShardId, Epoch)>,
    ) {
        let mut promises = Vec::new();
        for (shard, epoch) in shards.into_iter().take(SHARDS_PER_MESSAGE) {
            if jobs.reply_if_expired(cx, from, shard.job) {
                continue; // the promises of an expired job have been deleted
            }
            if jobs.get(shard.job).is_none() {
                jobs.pull_job(cx, shard.job, from);
            }
            let replicas = cx.shard_replicas(shard);
            if !replicas.contains(&from) && replicas.iter().any(|replica| cx.is_reachable(*replica))
            {
                continue; // the two membership views differ; the sender will retry
            }
            // If this node does not know the job yet, it cannot check that the shard exists, so it
            // promises epochs for only a bounded number of such shards.
            let may_exist = match jobs.get(shard.job) {
                Some(job) => job.spec.stage_of(shard).is_some(),
                None => {
                    self.replication.promises.len() < self.shards.len() + UNKNOWN_SHARD_PROMISES_MAX
                }
            };
            if !may_exist || !self.try_accept_epoch(cx, shard, epoch) {
                continue;
            }
            let previous = self.promised_epoch(shard);
            if epoch > previous {
                self.promise(cx, shard, epoch);
            }
            self.send_facts(cx, from, shard, false);
            promises.push(ShardEpochPromise {
                shard,
                promised: previous.max(epoch),
                previous,
            });
        }
        cx.send(from, Message::Promise(promises));
    }

    /// Handles an arbiter's request to store a record. If its blobs are on fewer than two nodes,
    /// they are fetched first and the request is handled again.
    pub(crate) fn on_record(
        &mut self,
        cx: &mut NodeContext,
        jobs: &mut JobTable,
        from: NodeId,
        id: ShardId,
        (epoch, number): (Epoch, u64),
        segment: Segment,
    ) {
        let promised = self.promised_epoch(id);
        if epoch < promised {
            return cx.send(
                from,
                Message::Deposed {
                    shard: id,
                    epoch: promised,
                },
            );
        }
        if self.ensure_shard(cx, jobs, id).is_none() {
            return jobs.pull_job(cx, id.job, from);
        }
        if !self.try_accept_epoch(cx, id, epoch) {
            return;
        }
        if epoch > promised {
            self.promise(cx, id, epoch);
        }
        let Some(shard) = self.shard(id) else { return };
        let lacking = segment
            .iter()
            .filter(|span| lacks_second_holder(cx, jobs, shard, span));
        let wanted: BTreeSet<_> = lacking.flat_map(|span| span.state.blobs()).collect();
        if wanted.is_empty() || cx.has_bug(PlantedBug::SkipsOutputs) {
            // An arbiter verifies the holders of what it records only if it repairs the shard. One
            // that has lost that role may record results whose holders have lost their disks since.
            let needs_verification = shard.is_repaired_here(cx)
                && segment.iter().any(|span| !span.state.holders().is_empty());
            if self.merge_facts(cx, jobs, id, segment) && needs_verification {
                self.schedule_holder_verification(id);
            }
            cx.send(
                from,
                Message::Recorded {
                    shard: id,
                    epoch,
                    number,
                },
            );
        } else {
            let holders = segment
                .iter()
                .flat_map(|span| span.state.holders())
                .chain([from])
                .collect();
            self.await_blobs(
                cx,
                id,
                wanted,
                holders,
                PostFetchAction::Record {
                    from,
                    epoch,
                    number,
                    segment,
                },
            );
        }
    }
}

pub(crate) fn send_prepares(cx: &mut NodeContext, to: NodeId, shards: &[(ShardId, Epoch)]) {
    cx.expect_response(to);
    cx.send_chunked(to, shards, SHARDS_PER_MESSAGE, Message::Prepare);
}
