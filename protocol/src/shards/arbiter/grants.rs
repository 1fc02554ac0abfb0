//! Granting: decides which waiting worker gets how many tasks, and from which shards.
//!
//! Invariants: tasks are granted only in the `Granting` phase, only while their job may run, and
//! only to eligible nodes.
//!
//! A batch lasts up to a second while plenty of work remains, since requests are most of a node's
//! overhead for short tasks. That does not delay a new job, to which workers yield their unstarted
//! tasks.
//!
//! A worker reports the generic resources that it uses, and gets only the long tasks that fit in
//! the rest. Tasks that waited on it for a GPU would be withheld from nodes with idle ones.
//!
//! See also: `claim_queue` orders the shards; `claims` decides eligibility; `concurrency` enforces
//! a job's concurrency limit; `holding` keeps tasks for faster workers; `leases` tracks granted tasks.

use core::cell::LazyCell;
use core::time::Duration;
use std::collections::BTreeMap;

use super::claim_queue::FairShareShardQueue;
use super::holding::HoldDecision;
use super::leases::InheritedLeaseState;
use super::volunteers::volunteer_lease_duration;
use super::{Arbiter, ArbiterPhase};
use crate::jobs::{JobTable, TaskLocality};
use crate::lattice::RetryBudgetKind;
use crate::message::{Grant, RATES_MAX, StageThroughput};
use crate::planted::PlantedBug;
use crate::shards::{LocalShardReplica, ShardTable};
use crate::swarm::NodeContext;
use crate::types::{CHECKPOINTED_TASKS_MAX, TaskFootprint, TaskIndexSet};
use crate::{
    GenericResourcesInUse, JobId, LeaseId, Message, NodeId, NodeRecord, ShardId, TaskIndexRange,
    Time,
};

/// Bounds on how much work one grant contains, in milliseconds of the worker's run time. Large
/// grants cost less overhead; small ones let all workers finish a job at the same time.
const BATCH_MS: core::ops::RangeInclusive<u16> = 40..=1000;
/// Maximum batch duration while several stages have tasks or a job is new, in milliseconds. It is
/// short because other tasks must wait for a batch to finish.
pub(crate) const SHARED_BATCH_MS: u16 = 200;
/// Maximum number of tasks in one grant.
const BATCH_TASKS_MAX: u64 = 4096;
/// The fixed-point value of one full batch of work for a worker, used to track which fraction of it
/// the tasks of each stage fill.
const BATCH_FRACTION_SCALE: u64 = 1 << 20;
/// Maximum number of pending work requests.
const WORK_REQUESTS_MAX: usize = 4096;
/// How long a job counts as new. By then every worker knows from heartbeats which arbiters have its
/// tasks.
const NEW_JOB_PERIOD: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct WorkRequest {
    slots: u32,
    rates: Vec<StageThroughput>,
    batch_ms: u16,
    in_use: GenericResourcesInUse,
    pub(super) at: Time,
}

/// The reason for a new lease.
#[derive(Clone, Copy, Debug)]
pub(super) enum GrantKind {
    /// The worker requested tasks.
    Requested,
    /// The tasks run on another node, and the worker has idle slots.
    Speculative,
    /// The worker has started the tasks under an earlier lease.
    Continued(InheritedLeaseState),
}

impl GrantKind {
    pub(super) const fn inherited(self) -> Option<InheritedLeaseState> {
        match self {
            Self::Continued(inherited) => Some(inherited),
            Self::Requested | Self::Speculative => None,
        }
    }
}

impl WorkRequest {
    fn rate(&self, shard: ShardId) -> Option<u32> {
        let known = self
            .rates
            .iter()
            .find(|it| (it.job, it.stage) == (shard.job, shard.stage));
        known.map(|it| it.rate)
    }

    /// How many tasks of a stage the worker completes in `ms` milliseconds, rounded; zero until it
    /// has measured its rate.
    fn tasks_in(&self, shard: ShardId, ms: u16) -> u64 {
        self.rate(shard)
            .map_or(0, |rate| (u64::from(rate) * u64::from(ms) + 500) / 1000)
    }

    /// The number of tasks of one stage to grant: the batch length that the worker requested,
    /// reduced towards the end of the stage, and at least one task per free slot. `fair` is the
    /// worker's share of all remaining tasks.
    fn batch_size(&self, shard: ShardId, fair: u64, batch_ms_max: u16) -> u64 {
        let slots = u64::from(self.slots.max(1));
        let batch_ms_max = self.batch_ms.clamp(*BATCH_MS.start(), batch_ms_max);
        let [short, long] = [*BATCH_MS.start(), batch_ms_max].map(|ms| self.tasks_in(shard, ms));
        (fair / 4)
            .clamp(short, long)
            .clamp(slots, (fair / 2).max(slots))
            .min(BATCH_TASKS_MAX)
    }

    /// The maximum number of tasks in a grant if the worker's memory or generic resources
    /// allow only `at_once` to run concurrently: `at_once` tasks, or more if they are short enough
    /// to fit in `batch_ms_max`. The worker's measured rate assumes all of its `slots`, so it is
    /// scaled down.
    fn batch_for_resources(
        &self,
        shard: ShardId,
        at_once: u32,
        slots: u32,
        batch_ms_max: u16,
    ) -> u64 {
        let on_all_slots = self.tasks_in(shard, self.batch_ms.min(batch_ms_max));
        let short_tasks = on_all_slots.saturating_mul(at_once.into()) / u64::from(slots.max(1));
        short_tasks.max(at_once.into())
    }
}

impl LocalShardReplica {
    /// The most tasks in one grant. Fewer fit in a message if they may have checkpoints.
    fn granted_tasks_max(&self) -> u64 {
        match self.stage().options.checkpoint {
            Some(_) => CHECKPOINTED_TASKS_MAX as u64,
            None => BATCH_TASKS_MAX,
        }
    }

    /// Whether the task has used up its retries for lost workers, which it may have crashed, so
    /// that losing one more worker would fail it permanently. Such a task gets a lease of its own,
    /// and an arbiter never places two on one node, so that the next crash fails only that task.
    fn is_on_last_attempt(&self, task: u32) -> bool {
        let lost = self
            .state()
            .and_then(|state| state.get(task))
            .map_or(0, |state| state.attempts_charged(RetryBudgetKind::Lost));
        lost >= usize::from(self.stage().retry.lost_max.max(1))
    }
}

impl ShardTable {
    pub(crate) fn on_work_request(
        &mut self,
        cx: &NodeContext,
        from: NodeId,
        slots: u32,
        mut rates: Vec<StageThroughput>,
        batch_ms: u16,
        mut in_use: GenericResourcesInUse,
    ) {
        if self.scheduler.work_requests.len() < WORK_REQUESTS_MAX {
            rates.truncate(RATES_MAX);
            in_use.retain_offered_by(cx.record_of(from));
            self.scheduler.work_requests.insert(
                from,
                WorkRequest {
                    slots,
                    rates,
                    batch_ms,
                    in_use,
                    at: cx.now,
                },
            );
            self.scheduler.grants_changed = true;
        }
    }

    /// Schedules a recount of the job's shards, because their tasks may have become grantable or
    /// stopped being so.
    pub(crate) fn on_job_readiness_changed(&mut self, job: JobId) {
        self.dirty.extend(self.unfinished_shards_of(job));
        self.scheduler.grants_changed = true;
    }

    pub(super) fn granting_arbiter(
        &self,
        cx: &NodeContext,
        jobs: &JobTable,
        id: ShardId,
    ) -> Option<&Arbiter> {
        let arbiter = self.arbiter(id)?;
        let job = jobs.get(id.job)?;
        let waits = !job.is_ready(id.stage) && !cx.has_bug(PlantedBug::IgnoresNeeds);
        let is_ready =
            arbiter.phase == ArbiterPhase::Granting && !jobs.is_stopped(cx, id.job) && !waits;
        (is_ready && job.are_blobs_available()).then_some(arbiter)
    }

    /// Grants tasks to waiting workers, and returns whether any grantable tasks remain.
    pub(super) fn serve_work_requests(&mut self, cx: &mut NodeContext, jobs: &JobTable) -> bool {
        // Workers that already have the module and the inputs go first: they can start at once.
        let next = self
            .scheduler
            .queue
            .in_grant_order(self.scheduler.queue.groups().map(|(group, _)| group))
            .next();
        let lacks =
            |node: &NodeId| next.is_some_and(|(first, _)| !jobs.has_blobs_of(cx, first.job, *node));
        let requests = self
            .scheduler
            .work_requests
            .iter()
            .map(|(node, request)| (lacks(node), request.at, *node));
        let mut requests: Vec<_> = requests.collect();
        requests.sort_unstable();
        let mut remaining = self.count_claimable(jobs);
        for (.., worker) in requests {
            if remaining == 0 {
                break;
            }
            let Some(request) = self.scheduler.work_requests.remove(&worker) else {
                continue;
            };
            let queue = core::mem::take(&mut self.scheduler.queue);
            let granted = self.grant_batch(
                cx,
                jobs,
                worker,
                &request,
                fair_share(cx, remaining),
                &queue,
            );
            self.scheduler.queue = queue;
            if granted == 0 {
                self.scheduler.work_requests.insert(worker, request);
                continue;
            }
            self.scheduler.holds.remove(&worker);
            self.recount_claims(cx, jobs);
            remaining = self.count_claimable(jobs);
        }
        self.scheduler.claimable = u32::try_from(remaining).unwrap_or(u32::MAX);
        remaining > 0
    }

    /// Grants a worker one batch from the highest-ranked shards that it is eligible for, and
    /// returns the number of tasks granted.
    fn grant_batch(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        worker: NodeId,
        request: &WorkRequest,
        fair: u64,
        queue: &FairShareShardQueue,
    ) -> u64 {
        let mut granted = 0;
        // A long batch that was requested before a new job arrived would delay that job.
        let batch_ms_max = if queue.has_single_stage() {
            batch_ms(cx, jobs)
        } else {
            SHARED_BATCH_MS
        };
        // The unfilled fraction of the batch. Tasks of several stages may fill it, each at its own
        // rate.
        let mut left = BATCH_FRACTION_SCALE;
        let mut shares: BTreeMap<JobId, u32> = BTreeMap::new();
        let mut in_use = request.in_use.clone();
        let (groups, counts): (Vec<_>, Vec<u64>) = queue
            .groups()
            .filter(|(group, _)| self.may_claim(cx, worker, group))
            .unzip();
        let claimable = counts.into_iter().sum();
        for (id, pending) in queue
            .in_grant_order(groups)
            .filter(|(id, _)| request.rate(*id) != Some(0))
        {
            // Stop adding shards once the worker's free slots are filled and less than half of the
            // batch remains, since so few tasks are not worth another lease.
            let fills_slots = granted >= u64::from(request.slots.max(1));
            if left * if fills_slots { 2 } else { BATCH_TASKS_MAX } < BATCH_FRACTION_SCALE {
                break;
            }
            let batch = match cx.has_bug(PlantedBug::GrantsMoreThanRequested) {
                true => BATCH_TASKS_MAX,
                false => request.batch_size(id, fair, batch_ms_max),
            };
            let limited = jobs.has_concurrency_limit(id.job);
            let share = limited.then(|| {
                *shares
                    .entry(id.job)
                    .or_insert_with(|| self.quota_left(id.job))
            });
            let count = (batch * left / BATCH_FRACTION_SCALE)
                .min(pending.min(share.unwrap_or(u32::MAX)).into());
            let most = if count > 0 {
                self.grant_limit(cx, jobs, id, worker, count)
            } else {
                0
            };
            let Some((shard, record)) = self.shard(id).zip(cx.record_of(worker)) else {
                continue;
            };
            let Some(footprint) = shard.stage().footprint_on(record) else {
                continue;
            };
            let resources = shard.stage().program.generic_resources().clone();
            let by_memory = self
                .memory_limit(cx, id, footprint, record)
                .unwrap_or(u32::MAX);
            let at_once = in_use.capacity_for(&resources, record).min(by_memory);
            let most = most
                .min(request.batch_for_resources(id, at_once, record.slots, batch_ms_max))
                .min(shard.granted_tasks_max());
            if most == 0 {
                continue;
            }
            let decision = self.decide_hold(cx, jobs, id, worker, claimable);
            let tasks = match decision {
                HoldDecision::Grant => self.take_tasks(cx, jobs, id, worker, most),
                HoldDecision::Probe => self.take_tasks(cx, jobs, id, worker, 1),
                HoldDecision::Hold => continue,
            };
            let taken = tasks.count();
            if taken == 0 {
                continue;
            }
            let loads = &mut self.scheduler.loads;
            loads.on_granted(cx, worker, id, footprint, taken);
            shares
                .entry(id.job)
                .and_modify(|share| *share = share.saturating_sub(taken));
            in_use.add(&resources, taken);
            granted += u64::from(taken);
            left = left.saturating_sub(u64::from(taken) * BATCH_FRACTION_SCALE / batch);
            let suits = |(shard, record)| self.is_preferred(cx, shard, record);
            let is_preferred = self.shard(id).zip(cx.record_of(worker)).is_some_and(suits);
            if let Some(arbiter) = self.arbiter_mut(id) {
                arbiter.has_probed |= decision == HoldDecision::Probe;
                if is_preferred {
                    arbiter.preferred_at = Some(cx.now);
                }
            }
            jobs.announce_input_locations(cx, id, &tasks, worker, request.rate(id).is_none());
            self.send_grant(cx, id, worker, tasks, GrantKind::Requested);
        }
        granted
    }

    /// How many more of a shard's tasks fit in a worker's memory; `None` if that is no constraint.
    fn memory_limit(
        &self,
        cx: &NodeContext,
        id: ShardId,
        footprint: TaskFootprint,
        worker: &NodeRecord,
    ) -> Option<u32> {
        if cx.has_bug(PlantedBug::RequestsUnusableSlots) {
            return None;
        }
        let load = &self.scheduler.loads.get(worker.node)?.report;
        load.memory_limit_for((id.job, id.stage), footprint, worker)
    }

    /// Takes up to `count` tasks of a shard that `worker` may run.
    fn take_tasks(
        &mut self,
        cx: &NodeContext,
        jobs: &JobTable,
        id: ShardId,
        worker: NodeId,
        count: u64,
    ) -> TaskIndexSet {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let picked = self
            .select_tasks(cx, jobs, id, worker, count)
            .unwrap_or_default();
        let Some(arbiter) = self.arbiter_mut(id) else {
            return picked;
        };
        arbiter.avoid.retain(|_, (_, until)| *until > cx.now);
        picked
            .ranges()
            .for_each(|range| arbiter.pending.remove(range));
        picked
    }

    /// Selects the next pending tasks for a worker, starting with those whose inputs it has. A task
    /// that would fail permanently if it lost one more worker is granted alone, and never to a node that already runs such a task, so that
    /// one crash cannot fail both.
    fn select_tasks(
        &self,
        cx: &NodeContext,
        jobs: &JobTable,
        id: ShardId,
        worker: NodeId,
        count: u32,
    ) -> Option<TaskIndexSet> {
        let shard = self.shard(id)?;
        let arbiter = shard.arbiter.as_deref()?;
        let has_last_chance = |task| shard.is_on_last_attempt(task);
        let runs_another = LazyCell::new(|| self.runs_last_attempt(worker));
        let is_avoided = |task| {
            arbiter
                .avoid
                .get(&task)
                .is_some_and(|avoid| avoid.0 == worker && avoid.1 > cx.now)
        };
        let defers = LazyCell::new(|| self.defers_to_reference_node(cx, shard, worker));
        let has_reference_nodes = shard.stage().reference_target().is_some();
        let is_reserved = |task| has_reference_nodes && shard.needs_reference_node(task) && *defers;
        let is_withheld = |task| {
            is_avoided(task) || is_reserved(task) || (has_last_chance(task) && *runs_another)
        };
        let locality = jobs
            .get(id.job)?
            .task_locality(cx, id.stage, shard.range, worker);
        let by_locality = order_by_locality(&arbiter.pending, &locality);
        let candidates = by_locality.iter().flat_map(TaskIndexSet::tasks);
        let mut tasks = candidates.filter(|task| !is_withheld(*task));
        let first = tasks.next()?;
        let others = tasks.take_while(|task| !has_last_chance(first) && !has_last_chance(*task));
        Some(
            [first]
                .into_iter()
                .chain(others)
                .take(count as usize)
                .map(TaskIndexRange::one)
                .collect(),
        )
    }

    /// Whether the worker runs a task that would fail permanently if the worker were lost. A second
    /// such task would fail with it.
    fn runs_last_attempt(&self, worker: NodeId) -> bool {
        let runs_one = |shard: &LocalShardReplica| {
            let leases = shard
                .arbiter
                .iter()
                .flat_map(|arbiter| arbiter.leases.values());
            let mut theirs = leases.filter(|lease| lease.worker == worker);
            theirs.any(|lease| {
                lease
                    .tasks
                    .tasks()
                    .next()
                    .is_some_and(|task| shard.is_on_last_attempt(task))
            })
        };
        self.active
            .iter()
            .filter_map(|id| self.shard(*id))
            .any(runs_one)
    }

    /// Creates a lease, unless the worker's role rules it out. Every lease is created here.
    pub(super) fn send_grant(
        &mut self,
        cx: &mut NodeContext,
        id: ShardId,
        worker: NodeId,
        tasks: TaskIndexSet,
        kind: GrantKind,
    ) {
        let continues = kind.inherited();
        let Some(shard) = self.shard_mut(id) else {
            return;
        };
        let is_unchecked = continues.is_some() && cx.has_bug(PlantedBug::ResumesAnyTask);
        if !cx.is_eligible(worker, shard.allows_volunteers()) && !is_unchecked {
            shard
                .arbiter
                .iter_mut()
                .for_each(|arbiter| arbiter.requeue(&tasks));
            return;
        }
        let until = continues.and_then(|earlier| earlier.deadline);
        let until = until.or_else(|| {
            (!cx.is_trusted(worker)).then(|| cx.now + volunteer_lease_duration(shard.stage()))
        });
        let with_attempts = attempts_of(shard, &tasks);
        let restarts = continues.is_none()
            && cx.is_trusted(worker)
            && !cx.has_bug(PlantedBug::GrantsWithoutCheckpoints);
        let checkpoints = if restarts {
            shard.checkpoints_of(&tasks)
        } else {
            BTreeMap::new()
        };
        let Some(arbiter) = shard.arbiter.as_deref_mut() else {
            return;
        };
        arbiter.waiting_since = None;
        let number = arbiter.create_lease(worker, tasks, cx.now, until, kind);
        let lease = LeaseId {
            shard: id,
            epoch: arbiter.epoch,
            number,
        };
        let continues = continues.map(|earlier| earlier.lease);
        cx.send(
            worker,
            Message::Grant(Grant {
                lease,
                continues,
                tasks: with_attempts,
                checkpoints,
                is_speculative: matches!(kind, GrantKind::Speculative),
            }),
        );
    }

    /// Returns the peers to which this node can now grant tasks, although its last heartbeat told
    /// them that it had none.
    pub(crate) fn peers_to_inform(&self, cx: &NodeContext, jobs: &JobTable) -> Vec<NodeId> {
        let offered_nothing = cx.links().offered_nothing();
        offered_nothing
            .filter(|peer| self.claimable_for(cx, jobs, *peer) > 0)
            .collect()
    }
}

/// Splits pending tasks into a worker's first, second and last choice.
fn order_by_locality(pending: &TaskIndexSet, locality: &TaskLocality) -> [TaskIndexSet; 3] {
    let mut first = pending.clone();
    let mut take = |tasks: &TaskIndexSet| first.take(&Vec::from_iter(tasks.ranges()));
    take(&locality.withheld);
    let last = take(&locality.last_choice);
    let second = take(&locality.second_choice);
    [first, second, last]
}

/// Estimates one worker's equal share of the tasks remaining at this and all linked arbiters. The
/// counts that other arbiters report may be stale, so each is capped at this arbiter's `remaining`;
/// the true counts are similar, because all workers draw from all arbiters.
fn fair_share(cx: &NodeContext, remaining: u64) -> u64 {
    let links = cx.links();
    let elsewhere: u64 = links
        .claimable()
        .map(|claimable| remaining.min(claimable.into()))
        .sum();
    (remaining + elsewhere) / (links.len() as u64 + 1)
}

/// Pairs each task range with its number of earlier attempts.
pub(super) fn attempts_of(
    shard: &LocalShardReplica,
    tasks: &TaskIndexSet,
) -> Vec<(TaskIndexRange, u16)> {
    let attempts = |task| {
        shard
            .state()
            .and_then(|state| state.get(task))
            .map_or(0, |state| state.failures.len() as u16)
    };
    TaskIndexRange::coalesce(
        tasks
            .tasks()
            .map(|task| (TaskIndexRange::one(task), attempts(task))),
    )
}

/// The batch duration to request and grant now, in milliseconds.
pub(crate) fn batch_ms(cx: &NodeContext, jobs: &JobTable) -> u16 {
    if cx.now.since(jobs.last_arrived) < NEW_JOB_PERIOD {
        SHARED_BATCH_MS
    } else {
        *BATCH_MS.end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId {
        job: JobId::from_bytes([1; 32]),
        stage: 0,
        number: 0,
    };
    const LARGE_SHARE: u64 = 1_000_000;

    /// Builds the work request of a single-slot worker that runs `rate` tasks per second.
    fn request(rate: u32, batch_ms: u16) -> WorkRequest {
        let rates = vec![StageThroughput {
            job: SHARD.job,
            stage: SHARD.stage,
            rate,
        }];
        WorkRequest {
            slots: 1,
            rates,
            batch_ms,
            in_use: GenericResourcesInUse::default(),
            at: Time::ZERO,
        }
    }

    /// The size of a short batch for a single-slot worker with this rate and fair share.
    fn batch(rate: u32, fair: u64) -> u64 {
        request(rate, SHARED_BATCH_MS).batch_size(SHARD, fair, *BATCH_MS.end())
    }

    #[test]
    fn uncontended_batch_lasts_one_second() {
        let long = request(1000, *BATCH_MS.end());
        assert_eq!(long.batch_size(SHARD, LARGE_SHARE, *BATCH_MS.end()), 1000);
        assert_eq!(long.batch_size(SHARD, LARGE_SHARE, SHARED_BATCH_MS), 200);
    }

    #[test]
    fn short_batch_is_200_ms_rounded_to_whole_tasks() {
        assert_eq!(batch(1000, LARGE_SHARE), 200);
        assert_eq!(batch(9, LARGE_SHARE), 2, "1.8 tasks");
        assert_eq!(batch(7, LARGE_SHARE), 1, "1.4 tasks");
    }

    #[test]
    fn batches_shrink_as_the_stage_drains() {
        assert_eq!(batch(1000, 400), 100);
        assert_eq!(batch(1000, 100), 40, "a batch lasts at least 40 ms");
        assert_eq!(
            batch(1000, 10),
            5,
            "a batch is at most half of the fair share"
        );
        assert_eq!(batch(1000, 0), 1);
    }
}
