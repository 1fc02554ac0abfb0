//! Arbiter takeover and step-down: epoch promises, the grace period, and back-off after a conflict.
//!
//! Invariants:
//! - Nothing is granted before every reachable replica has promised the epoch.
//! - If a shard may have had an earlier arbiter, the new one first waits a grace period for its
//!   workers. For tasks with side effects it also waits up to a minute for silent nodes.
//! - An arbiter that learns of a higher epoch steps down, and backs off before it tries again.
//!
//! See also: `replication` gives the promises.

use core::time::Duration;
use std::collections::BTreeMap;

use super::silence::{RESUME_WINDOW, SIDE_EFFECT_HOLD};
use super::{Arbiter, ArbiterPhase, RETRY_INTERVAL, reachable_replicas};
use crate::jobs::JobTable;
use crate::message::ShardEpochPromise;
use crate::shards::replication::send_prepares;
use crate::shards::{SHARDS_PER_MESSAGE, ShardTable};
use crate::swarm::{NodeContext, SEQUENCE_START_MAX};
use crate::{Epoch, LeaseId, Message, NodeId, NodeStateChange, Purity, ShardId};

/// How long a new arbiter waits for workers to re-announce leases of the arbiter before it.
const GRACE_PERIOD: Duration = Duration::from_millis(400);
/// How long the arbiter of a new shard waits for the other replicas to promise its epoch on their
/// own, which saves a round trip, before it sends them `Prepare`.
const UNSOLICITED_PROMISE_WAIT: Duration = Duration::from_millis(20);
/// Back-off after being deposed for the first time, in milliseconds. Random, so that two competing
/// arbiters do not collide again.
const INITIAL_BACKOFF_MS: core::ops::Range<u64> = 50..400;
/// Maximum takeover back-off. It is short because the arbiter that deposed this one may have died
/// since.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// An arbiter that is deposed again within this time after its back-off ended doubles the back-off.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(3);

impl ShardTable {
    /// Takes over or steps down so that the first reachable replica of each unfinished shard is its
    /// arbiter. For a new shard, the other replicas send unsolicited promises to save a round trip;
    /// missing ones are requested after [`UNSOLICITED_PROMISE_WAIT`].
    pub(super) fn review_arbitration(&mut self, cx: &mut NodeContext, jobs: &JobTable) {
        let is_startup_complete = cx.is_startup_complete();
        let me = cx.me();
        let mut prepares: BTreeMap<NodeId, Vec<(ShardId, Epoch)>> = BTreeMap::new();
        let mut promises: BTreeMap<NodeId, Vec<ShardEpochPromise>> = BTreeMap::new();
        let mut review: Vec<_> = core::mem::take(&mut self.review).into_iter().collect();
        if core::mem::take(&mut self.review_all) {
            review = self.unfinished.iter().map(|(_, id)| *id).collect();
        }
        for id in review {
            let Some(shard) = self.shard(id).filter(|shard| !shard.is_finished()) else {
                continue;
            };
            let first = shard
                .replicas
                .iter()
                .copied()
                .find(|node| cx.is_reachable(*node));
            let has_facts = shard.segments > 0;
            let is_new = !has_facts && !self.replication.promises.contains_key(&id);
            match (first == Some(me), shard.arbiter.is_some()) {
                (true, false) if is_startup_complete && cx.now >= shard.backoff_until => {
                    let promise_requests = self.become_arbiter(cx, jobs, id);
                    for (other, epoch) in promise_requests.into_iter().filter(|_| !is_new) {
                        prepares.entry(other).or_default().push((id, epoch));
                    }
                }
                // Review the shard again at the next heartbeat.
                (true, false) => _ = self.review.insert(id),
                (false, true) => self.step_down(cx, id),
                (false, false) if !has_facts && !is_startup_complete => _ = self.review.insert(id),
                (false, false) if is_new => {
                    let Some(first) = first else { continue };
                    let promised = Epoch::NONE.next(first);
                    self.promise(cx, id, promised);
                    promises.entry(first).or_default().push(ShardEpochPromise {
                        shard: id,
                        promised,
                        previous: Epoch::NONE,
                    });
                }
                _ => {}
            }
        }
        for (other, shards) in prepares {
            send_prepares(cx, other, &shards);
        }
        for (first, promised) in promises {
            cx.expect_response(first);
            cx.send_chunked(first, &promised, SHARDS_PER_MESSAGE, Message::Promise);
        }
    }

    /// Becomes the shard's arbiter, and returns the nodes to request a promise from.
    fn become_arbiter(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        id: ShardId,
    ) -> Vec<(NodeId, Epoch)> {
        let before = self.promised_epoch(id);
        let epoch = before.next(cx.me());
        self.promise(cx, id, epoch);
        let Some(shard) = self.shard_mut(id) else {
            return Vec::new();
        };
        let waiting = reachable_replicas(cx, shard);
        let promise_requests = waiting.iter().map(|other| (*other, epoch)).collect();
        let had_predecessor = before != Epoch::NONE;
        let retry_at = cx.now
            + if had_predecessor {
                RETRY_INTERVAL
            } else {
                UNSOLICITED_PROMISE_WAIT
            };
        cx.set_alarm_if_earlier("promise", retry_at);
        let phase = ArbiterPhase::Preparing {
            waiting,
            retry_at,
            had_predecessor,
        };
        shard.arbiter = Some(Box::new(Arbiter::new(
            epoch,
            phase,
            cx.rng.u64(..SEQUENCE_START_MAX),
        )));
        self.advance_phase(cx, jobs, id);
        promise_requests
    }

    pub(super) fn retry_prepare(&mut self, cx: &mut NodeContext, id: ShardId) {
        let now = cx.now;
        let Some(shard) = self.shard_mut(id) else {
            return;
        };
        let reachable = reachable_replicas(cx, shard);
        let Some(arbiter) = shard.arbiter.as_deref_mut() else {
            return;
        };
        let ArbiterPhase::Preparing {
            waiting, retry_at, ..
        } = &mut arbiter.phase
        else {
            return;
        };
        waiting.retain(|node| reachable.contains(node));
        let is_due = now >= *retry_at;
        if is_due {
            *retry_at = now + RETRY_INTERVAL;
        }
        cx.set_alarm_if_earlier("promise", *retry_at);
        for node in waiting.iter().filter(|_| is_due) {
            send_prepares(cx, *node, &[(id, arbiter.epoch)]);
        }
    }

    pub(crate) fn on_promise(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        from: NodeId,
        promises: Vec<ShardEpochPromise>,
    ) {
        for given in promises {
            let Some(arbiter) = self.arbiter_mut(given.shard) else {
                continue;
            };
            if given.promised > arbiter.epoch {
                self.on_deposed(cx, given.shard, given.promised);
            } else if given.promised == arbiter.epoch
                && let ArbiterPhase::Preparing {
                    waiting,
                    had_predecessor,
                    ..
                } = &mut arbiter.phase
            {
                waiting.remove(&from);
                *had_predecessor |=
                    given.previous != Epoch::NONE && given.previous != given.promised;
                self.advance_phase(cx, jobs, given.shard);
            }
        }
    }

    /// Moves the arbiter to its next phase once the promises have arrived or the grace period has
    /// ended.
    pub(super) fn advance_phase(&mut self, cx: &mut NodeContext, jobs: &JobTable, id: ShardId) {
        let now = cx.now;
        let has_side_effects = self
            .stage_of(id)
            .is_some_and(|stage| stage.purity() == Purity::SideEffects);
        let awaits_silent_nodes =
            has_side_effects && self.scheduler.silent_peers.contains_trusted(cx);
        let Some(shard) = self.shard_mut(id) else {
            return;
        };
        let open = shard.unfinished_tasks();
        let Some(arbiter) = shard.arbiter.as_deref_mut() else {
            return;
        };
        match &arbiter.phase {
            ArbiterPhase::Preparing {
                waiting,
                had_predecessor,
                ..
            } if waiting.is_empty() => {
                arbiter.pending = open;
                if *had_predecessor {
                    cx.effects
                        .state_changes
                        .push(NodeStateChange::ShardTakenOver {
                            shard: id,
                            epoch: arbiter.epoch,
                        });
                }
                // Wait for tasks that may still run under an earlier arbiter's leases. A node in a
                // minority partition cannot rule that out: the others may not regard it as a
                // replica, and so never have told it of an earlier arbiter.
                let may_be_running = *had_predecessor || (awaits_silent_nodes && cx.is_isolated());
                let grace = may_be_running.then_some(
                    now + if has_side_effects {
                        RESUME_WINDOW
                    } else {
                        GRACE_PERIOD
                    },
                );
                let for_silent_until = now + SIDE_EFFECT_HOLD;
                arbiter.phase = grace.map_or(ArbiterPhase::Granting, |until| ArbiterPhase::Grace {
                    until,
                    for_silent_until,
                });
                if jobs.is_stopped(cx, id.job) {
                    self.cancel_remaining_tasks(cx, jobs, id);
                } else {
                    self.block_tasks(cx, jobs, id);
                }
                if let Some(until) = grace {
                    cx.wake_at(until, "grace");
                }
            }
            ArbiterPhase::Grace {
                for_silent_until, ..
            } if awaits_silent_nodes && now < *for_silent_until => return,
            ArbiterPhase::Grace { until, .. } if now >= *until => {
                arbiter.phase = ArbiterPhase::Granting
            }
            _ => return,
        }
        self.fail_over_budget(cx, jobs, id);
        self.scheduler.grants_changed = true;
    }

    /// Steps down and backs off, because another node has a higher epoch.
    pub(crate) fn on_deposed(&mut self, cx: &mut NodeContext, id: ShardId, epoch: Epoch) {
        if self
            .arbiter(id)
            .is_some_and(|arbiter| arbiter.epoch < epoch)
            && self.try_accept_epoch(cx, id, epoch)
        {
            self.promise(cx, id, epoch);
            let now = cx.now;
            let first = Duration::from_millis(cx.rng.u64(INITIAL_BACKOFF_MS));
            if let Some(shard) = self.shard_mut(id) {
                let is_repeat_conflict = now.since(shard.backoff_until) < BACKOFF_RESET_AFTER;
                shard.backoff = if is_repeat_conflict {
                    (shard.backoff * 2 + first / 2).clamp(first, BACKOFF_MAX)
                } else {
                    first
                };
                shard.backoff_until = now + shard.backoff;
            }
        }
    }

    /// Ends this node's term as arbiter and fences its workers, which then look for the next
    /// arbiter.
    pub(crate) fn step_down(&mut self, cx: &mut NodeContext, id: ShardId) {
        self.reserve_quota_for_successor(cx.now, id);
        let Some(arbiter) = self.shard_mut(id).and_then(|shard| shard.arbiter.take()) else {
            return;
        };
        for (worker, lease) in arbiter.buffered.leases() {
            cx.send(worker, Message::Fenced(lease));
        }
        for (number, lease) in arbiter.leases {
            cx.send(
                lease.worker,
                Message::Fenced(LeaseId {
                    shard: id,
                    epoch: arbiter.epoch,
                    number,
                }),
            );
        }
        self.schedule_review(id);
        self.schedule_progress_report(id);
    }
}
