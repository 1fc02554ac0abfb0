//! Per-job concurrency limits. The job's first reachable replica acts as coordinator and divides
//! the limit into quotas for the arbiters of its shards.
//!
//! Invariants, while all arbiters agree on the coordinator: the quotas add up to at most the limit,
//! and no arbiter leases more than its quota, except for leases that it took over.
//!
//! - A quota shrinks only through its arbiter's request, and grows only through the response to the
//!   latest request. Duplicate or reordered requests are ignored, since the arbiter may hold more
//!   by then.
//! - A new coordinator raises no quota for [`COORDINATOR_WARMUP`], by which time every arbiter has
//!   reported its quota.
//! - An arbiter that steps down counts the shard's running tasks for another [`QUOTA_TTL`],
//!   by which time its successor has reported them, and then gives up their quota.
//! - Each side of a partition has a coordinator, so up to twice as many tasks may run. This
//!   tolerance is documented.

use core::time::Duration;
use std::collections::BTreeMap;

use crate::jobs::JobTable;
use crate::placement::PlacementKey;
use crate::shards::ShardTable;
use crate::swarm::NodeContext;
use crate::{JobId, Message, NodeId, ShardId, Time};

/// How long a new coordinator waits before raising any quota, so that every arbiter can report the
/// quota it holds: two heartbeats.
const COORDINATOR_WARMUP: Duration = Duration::from_secs(1);
/// How long the coordinator reserves the concurrency quota of an arbiter that has gone silent. By
/// then its leases have expired or been taken over. The time is extended while the arbiter's
/// heartbeats are merely delayed by other traffic, since no node takes over then.
const QUOTA_TTL: Duration = Duration::from_secs(5);
/// Maximum number of arbiters that hold a quota for one job.
const HOLDERS_MAX: usize = 4096;

/// This node's quota state for jobs with a concurrency limit.
#[derive(Debug, Default)]
pub(super) struct JobConcurrencyQuotas {
    /// The sequence number of the last quota request.
    last: u64,
    /// The quotas that this node holds as an arbiter.
    own: BTreeMap<JobId, HeldConcurrencyQuota>,
    /// The quota allocations of the jobs that this node coordinates.
    coordinated: BTreeMap<JobId, ConcurrencyQuotaAllocation>,
}

#[derive(Debug, Default)]
struct HeldConcurrencyQuota {
    /// The sequence number of the last quota request for this job.
    number: u64,
    holds: u32,
    /// When this node has stepped down from a shard, and how many of its tasks were leased.
    handed_over: Vec<(Time, u32)>,
}

#[derive(Debug)]
struct ConcurrencyQuotaAllocation {
    since: Time,
    holders: BTreeMap<NodeId, QuotaRequest>,
}

/// An arbiter's request for a part of a job's concurrency limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QuotaRequest {
    /// The request's sequence number.
    pub(crate) number: u64,
    pub(crate) holds: u32,
    pub(crate) wants: u32,
    pub(crate) at: Time,
}

impl ConcurrencyQuotaAllocation {
    /// An arbiter's max-min fair share: its full demand, or an equal part of what arbiters with
    /// smaller demands leave.
    fn fair_share(&self, of: NodeId, all: u32) -> u32 {
        let mut wants: Vec<(u32, NodeId)> = self
            .holders
            .iter()
            .map(|(node, holder)| (holder.wants, *node))
            .collect();
        wants.sort_unstable();
        let mut left = all;
        let mut holders_left = wants.len() as u32;
        for (want, node) in wants {
            // The remainder of the division goes to the arbiters with the largest demands.
            let share = want.min(left / holders_left.max(1));
            if node == of {
                return share;
            }
            left -= share;
            holders_left -= 1;
        }
        0
    }

    /// Returns an arbiter's new quota, or `None` if a later request has superseded this one.
    fn allocate(&mut self, from: NodeId, request: QuotaRequest, limit: u32) -> Option<u32> {
        if self
            .holders
            .get(&from)
            .is_some_and(|known| known.number >= request.number)
        {
            return None;
        }
        self.holders.insert(from, request);
        let fair = self.fair_share(from, limit);
        let held = self
            .holders
            .values()
            .map(|it| it.holds)
            .fold(0, u32::saturating_add); // includes the requester
        let free = limit.saturating_sub(held);
        let is_warming_up = request.at.since(self.since) < COORDINATOR_WARMUP;
        let share = match fair > request.holds {
            true if is_warming_up => request.holds,
            true => request.holds + (fair - request.holds).min(free),
            false => fair,
        };
        // When lowering an arbiter's quota, keep counting the old amount until its next request
        // confirms the reduction, since it may still be using that amount.
        self.holders.insert(
            from,
            QuotaRequest {
                holds: request.holds.max(share),
                ..request
            },
        );
        Some(share)
    }
}

impl ShardTable {
    /// How many more tasks of a job this node may lease within its share of the job's concurrency
    /// limit.
    pub(super) fn quota_left(&self, job: JobId) -> u32 {
        let holds = self
            .scheduler
            .quotas
            .own
            .get(&job)
            .map_or(0, |own| own.holds);
        holds.saturating_sub(self.leased_of_job(job))
    }

    /// Whether the job's concurrency limit currently prevents further grants.
    pub(super) fn is_throttled(&self, jobs: &JobTable, job: JobId) -> bool {
        jobs.has_concurrency_limit(job) && self.quota_left(job) == 0
    }

    fn leased_of_job(&self, job: JobId) -> u32 {
        let open = self.unfinished_shards_of(job).into_iter();
        let own = self.scheduler.quotas.own.get(&job);
        let handed_over = own.into_iter().flat_map(|own| &own.handed_over);
        open.map(|id| self.leased_of(id))
            .chain(handed_over.map(|(_, leased)| *leased))
            .fold(0, u32::saturating_add)
    }

    /// Keeps the quota of a shard's running tasks from this node's other shards after it steps down.
    pub(super) fn reserve_quota_for_successor(&mut self, now: Time, id: ShardId) {
        let leased = self.leased_of(id);
        let own = self.scheduler.quotas.own.get_mut(&id.job);
        if let Some(own) = own.filter(|_| leased > 0) {
            own.handed_over.push((now, leased));
        }
    }

    /// Reports the quotas that this node holds and requests as much as it could use. Called every
    /// heartbeat.
    pub(super) fn request_quotas(&mut self, cx: &mut NodeContext, jobs: &JobTable) {
        let mut wants: BTreeMap<JobId, u32> = BTreeMap::new();
        for id in jobs
            .concurrency_limited_jobs()
            .flat_map(|job| self.unfinished_shards_of(job))
            .filter(|id| self.arbiter(*id).is_some())
        {
            let pending = self
                .granting_arbiter(cx, jobs, id)
                .map_or(0, |it| it.pending.count() + it.speculation.throttled);
            let want = wants.entry(id.job).or_default();
            *want = want
                .saturating_add(pending)
                .saturating_add(self.leased_of(id));
        }
        self.scheduler
            .quotas
            .own
            .retain(|job, _| wants.contains_key(job));
        for own in self.scheduler.quotas.own.values_mut() {
            let is_over = |(at, _): &mut (Time, u32)| cx.now.since(*at) >= QUOTA_TTL;
            for (_, leased) in own.handed_over.extract_if(.., is_over) {
                own.holds = own.holds.saturating_sub(leased);
            }
        }
        for (job, wants) in wants {
            let leased = self.leased_of_job(job);
            let shares = &mut self.scheduler.quotas;
            // Put the incarnation in the high bits, so that request numbers keep increasing across
            // restarts. A node that lost its disk starts lower, and the coordinator ignores it
            // until `QUOTA_TTL` has passed.
            shares.last = (shares.last + 1).max(cx.record().incarnation << 32);
            let own = shares.own.entry(job).or_default();
            own.number = shares.last;
            own.holds = own.holds.min(wants).max(leased);
            if let Some(first) = cx.first_reachable_replica(PlacementKey::of_job(job)) {
                cx.send(
                    first,
                    Message::QuotaRequest {
                        job,
                        number: own.number,
                        holds: own.holds,
                        wants,
                    },
                );
            }
        }
        self.scheduler.quotas.coordinated.retain(|job, allocation| {
            allocation.holders.retain(|node, holder| {
                cx.now.since(holder.at) < QUOTA_TTL + cx.heartbeat_delay(*node)
            });
            !allocation.holders.is_empty()
                && cx.first_reachable_replica(PlacementKey::of_job(*job)) == Some(cx.me())
        });
    }

    pub(crate) fn on_quota_request(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        from: NodeId,
        job: JobId,
        request: QuotaRequest,
    ) {
        let limit = jobs.get(job).and_then(|job| job.spec.options.parallel_max);
        let Some(limit) = limit
            .filter(|_| cx.first_reachable_replica(PlacementKey::of_job(job)) == Some(cx.me()))
        else {
            return;
        };
        let coordinated = &mut self.scheduler.quotas.coordinated;
        let allocation = coordinated
            .entry(job)
            .or_insert_with(|| ConcurrencyQuotaAllocation {
                since: request.at,
                holders: BTreeMap::new(),
            });
        if allocation.holders.len() >= HOLDERS_MAX && !allocation.holders.contains_key(&from) {
            return;
        }
        if let Some(share) = allocation.allocate(from, request, limit) {
            cx.send(
                from,
                Message::QuotaGrant {
                    job,
                    number: request.number,
                    holds: share,
                },
            );
        }
    }

    pub(crate) fn on_quota_response(&mut self, job: JobId, number: u64, holds: u32) {
        let Some(own) = self
            .scheduler
            .quotas
            .own
            .get_mut(&job)
            .filter(|own| own.number == number)
        else {
            return;
        };
        self.scheduler.grants_changed |= holds > own.holds;
        own.holds = holds;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(at: u8) -> NodeId {
        NodeId::from_bytes([at; 32])
    }

    fn allocation(wants: &[u32]) -> ConcurrencyQuotaAllocation {
        let holder = |(at, wants): (u8, &u32)| {
            (
                node(at),
                QuotaRequest {
                    number: 0,
                    holds: 0,
                    wants: *wants,
                    at: Time::ZERO,
                },
            )
        };
        ConcurrencyQuotaAllocation {
            since: Time::ZERO,
            holders: (0..).zip(wants).map(holder).collect(),
        }
    }

    fn shares(wants: &[u32], all: u32) -> Vec<u32> {
        let allocation = allocation(wants);
        allocation
            .holders
            .keys()
            .map(|node| allocation.fair_share(*node, all))
            .collect()
    }

    #[test]
    fn quotas_are_max_min_fair() {
        assert_eq!(shares(&[100, 2, 100], 20), [9, 2, 9]);
        assert_eq!(shares(&[5, 5], 20), [5, 5]);
        assert_eq!(shares(&[9, 9, 9], 2).iter().sum::<u32>(), 2);
    }

    /// Two arbiters each hold one of two permits. A replayed older request from the first is
    /// ignored, so the second gets no more.
    #[test]
    fn superseded_request_is_ignored() {
        let mut allocation = allocation(&[]);
        let at = Time::ZERO + COORDINATOR_WARMUP;
        let mut request = |from, number, holds, wants| {
            allocation.allocate(
                node(from),
                QuotaRequest {
                    number,
                    holds,
                    wants,
                    at,
                },
                2,
            )
        };
        assert_eq!(request(1, 4, 0, 0), Some(0));
        assert_eq!(request(2, 1, 0, 1), Some(1));
        assert_eq!(request(1, 5, 0, 2), Some(1));
        assert_eq!(request(1, 4, 0, 0), None);
        assert_eq!(request(1, 5, 0, 2), None);
        assert_eq!(request(2, 2, 1, 2), Some(1));
    }
}
