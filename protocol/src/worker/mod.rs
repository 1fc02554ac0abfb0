//! The worker role: requests work, holds leases, reports outcomes, and resumes leases after an
//! arbiter change.
//!
//! Invariants:
//! - An outcome is retained until the arbiter acknowledges it, or reports that another node's
//!   outcome was recorded.
//! - Locally, a lease keeps the id under which its tasks were started, even if other arbiters take
//!   it over.
//! - An attempt is never stopped for lack of an arbiter, and a task has at most one running attempt
//!   on this node.
//!
//! See also: the daemon's `runner` and the `executor` crate run the tasks.

mod load;
mod pause;
mod rates;
mod running_tasks;
mod work_search;

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use self::pause::{FrozenTasks, accepts_jobs_of, accepts_work};
use self::rates::TaskDurationEstimator;
use self::work_search::{SEARCH_BACKOFF_MIN, WorkSearchState};
use crate::blobs::{BlobReferences, BlobReplicator};
use crate::jobs::JobTable;
use crate::lattice::AttemptId;
use crate::message::{Grant, LeaseProgress, RATES_MAX, StageThroughput, split_into_chunks};
use crate::placement::PlacementKey;
use crate::planted::PlantedBug;
use crate::shards::{SHARED_BATCH_MS, ShardTable, batch_ms};
use crate::swarm::NodeContext;
use crate::types::{TaskFootprint, TaskIndexSet, most_urgent};
use crate::{
    AttemptStatus, ClientNotification, GenericResourcesInUse, Gossip, Hash, JobId, LeaseId,
    LeasedTaskBatch, Message, NodeId, Outcome, QueueHeadPriority, ResourceQuantity, ShardId,
    StageSpec, TaskIndexRange, Time,
};

pub(crate) use self::running_tasks::RUNNING_KEY;
pub(crate) use self::work_search::on_work_probe;

/// How long a worker waits before it repeats an unanswered work request. Shorter than the time for
/// which the arbiter remembers a request.
const WORK_REQUEST_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a worker declines a stage after giving back tasks whose inputs had not arrived. Other
/// workers request them meanwhile, whereas it would usually be the first to ask again.
const MISSING_INPUTS_PAUSE: Duration = Duration::from_secs(2);
/// How long a worker waits for the arbiter to acknowledge task outcomes before it sends them again.
const REPORT_RETRY_INTERVAL: Duration = Duration::from_millis(2500);
/// After losing a lease's arbiter, how often a worker asks the shard's next arbiter to take over
/// the lease.
const RESUME_RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// How long a worker keeps looking for an arbiter to report to after the lease's last attempt has
/// finished.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3600);
/// Replaces [`RESUME_TIMEOUT`] while the node is draining. It is shorter because the node cannot
/// leave while it holds outcomes that no arbiter has acknowledged.
const RESUME_TIMEOUT_DRAINING: Duration = Duration::from_secs(20);
/// How long a worker keeps a grant for an unknown job while it fetches the job's spec, before it
/// returns the tasks to the arbiter.
const PARKED_GRANT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a started lease's id is remembered, since its grant may be delivered late or twice.
const SEEN_LEASE_TTL: Duration = Duration::from_secs(60);
/// Maximum number of remembered lease ids, since a faulty peer may send unlimited grants.
const SEEN_LEASES_MAX: usize = 64 * 1024;
/// Maximum number of former ids remembered per lease. A lease gets a new id each time an arbiter
/// takes it over.
const FORMER_IDS_MAX: usize = 64;
/// Maximum number of grants that a worker keeps while it fetches the specs of their jobs.
const PARKED_GRANTS_MAX: usize = 256;
/// Safety margin: ask for work at least this long before a slot is free.
const PREFETCH_MARGIN_MIN: Duration = Duration::from_millis(10);
/// A worker requests more work when 1/8 of the estimated time until a slot is free remains, since
/// tasks may finish faster than estimated.
const PREFETCH_MARGIN_DIVISOR: u32 = 8;
/// Cap on the measured time for an arbiter to answer a work request. Arbiters answer only once they
/// have tasks, so a longer wait means that there were none, not that the network is slow.
const RESPONSE_TIME_MAX: Duration = Duration::from_millis(150);
/// A worker does not request tasks ahead of time if arbiters respond within 1/20 of a task's
/// duration, since waiting until a slot is free then wastes little.
const NO_PREFETCH_DIVISOR: u32 = 20;
/// If tasks take at most this long, a worker always requests more before a slot is free. With
/// longer tasks, a prefetched one could sit in the queue while another node is idle.
const ALWAYS_PREFETCH_DURATION_MAX: Duration = Duration::from_millis(200);
/// Maximum number of arbiters asked for work concurrently (late binding as in Sparrow, d = 2).
const CONCURRENT_REQUESTS_MAX: usize = 2;
/// How long the first arbiter may take to answer before a second is asked: a few round trips in a
/// local network.
const HEDGE_DELAY: Duration = Duration::from_millis(3);
/// How long a worker whose slots are all busy waits for one arbiter's answer before it asks a
/// second. Longer than [`HEDGE_DELAY`], because a busy machine responds more slowly and a redundant
/// grant has a cost.
const HEDGE_DELAY_BUSY: Duration = Duration::from_millis(5);

/// The state of a worker's search for the current arbiter of a lease.
#[derive(Debug)]
struct ArbiterDiscoveryState {
    next: Time,
    /// When the search for an arbiter began or, if later, when one of the lease's tasks was last
    /// seen running. The timeout for abandoning the lease counts from here.
    idle_since: Time,
}

#[derive(Debug)]
struct HeldLease {
    /// The lease's id at the current arbiter.
    current: LeaseId,
    /// The most recent ids that this lease had under earlier arbiters. Kept to undo failed attempts
    /// that those arbiters may have recorded when they lost contact with this worker.
    former_ids: Vec<LeaseId>,
    arbiter: NodeId,
    /// The node on which the job was submitted.
    submitter: NodeId,
    /// When the lease's tasks were handed to the executor, plus the time for which they were frozen.
    started_at: Time,
    /// Tasks that were started and have no outcome yet.
    running: TaskIndexSet,
    frozen: FrozenTasks,
    /// What each task occupies. Those beyond its `concurrency_max` wait without occupying a slot.
    footprint: TaskFootprint,
    /// The generic resources, such as GPUs, that each task occupies.
    resources: BTreeMap<String, ResourceQuantity>,
    /// Whether these are speculative attempts of tasks that still run elsewhere.
    is_redundant: bool,
    /// When the tasks that have not started are to be released.
    queue_deadline: Time,
    /// Whether that deadline has passed.
    is_overdue: bool,
    /// Whether the tasks' input files are still being fetched.
    awaits_inputs: bool,
    /// How long fetching them took, if the runner reported a wait.
    input_wait: Duration,
    /// Outcomes of finished tasks that the arbiter has not acknowledged yet.
    outcomes: Vec<(TaskIndexRange, Outcome)>,
    reported: Time,
    resume: Option<ArbiterDiscoveryState>,
}

impl HeldLease {
    fn tasks(&self) -> Vec<TaskIndexRange> {
        let unfinished = self.running.ranges().chain(self.frozen.tasks.ranges());
        unfinished
            .chain(self.outcomes.iter().map(|(range, _)| *range))
            .collect()
    }

    /// The tasks that run, or wait to be thawed. A lease never has both.
    fn active(&self) -> &TaskIndexSet {
        self.frozen.offered().unwrap_or(&self.running)
    }

    /// The tasks that this worker asks an arbiter to grant again.
    fn offered_tasks(&self) -> Vec<TaskIndexRange> {
        let finished = self.outcomes.iter().map(|(range, _)| *range);
        self.active().ranges().chain(finished).collect()
    }

    fn tasks_with_slots(&self) -> u32 {
        self.active().count().min(self.footprint.concurrency_max)
    }

    /// The tasks that succeeded on this node, but whose outcomes the arbiter has not acknowledged
    /// yet.
    fn succeeded(&self) -> TaskIndexSet {
        let successes = self
            .outcomes
            .iter()
            .filter(|(_, outcome)| outcome.status.is_success());
        successes.map(|(range, _)| *range).collect()
    }

    /// Whether any of these tasks runs, or has succeeded, under this lease.
    fn has_live_attempt_of(&self, tasks: &[TaskIndexRange]) -> bool {
        !self.active().intersection(tasks).is_empty()
            || !self.succeeded().intersection(tasks).is_empty()
    }

    /// The id of the attempts under the lease `started`, unless that is still this lease's id.
    fn started_as(&self, started: LeaseId) -> Option<AttemptId> {
        (started != self.current).then(|| started.into())
    }

    /// Builds the message that offers this lease to a new arbiter.
    fn resume_message(&self, started: LeaseId, now: Time) -> Message {
        let run_time = self.frozen.since.unwrap_or(now).since(self.started_at);
        let progress = LeaseProgress {
            run_ms: u64::try_from(run_time.as_millis()).unwrap_or(u64::MAX),
            running: self.active().ranges().collect(),
            succeeded: self.succeeded().ranges().collect(),
            started_as: self.started_as(started),
        };
        Message::Resume {
            lease: self.current,
            tasks: self.offered_tasks(),
            progress,
        }
    }

    fn slots_taken(&self) -> u32 {
        self.tasks_with_slots().saturating_mul(self.footprint.slots)
    }

    /// Removes tasks from the lease, whether they are running, frozen or finished.
    fn remove_tasks(&mut self, tasks: &[TaskIndexRange]) {
        let forgotten: TaskIndexSet = tasks.iter().copied().collect();
        for (range, outcome) in core::mem::take(&mut self.outcomes) {
            self.outcomes.extend(
                forgotten
                    .gaps(range)
                    .into_iter()
                    .map(|rest| (rest, outcome.clone())),
            );
        }
        for range in tasks {
            self.running.remove(*range);
            self.frozen.tasks.remove(*range);
        }
    }

    /// Starts looking for the shard's current arbiter.
    fn start_arbiter_search(&mut self, cx: &mut NodeContext) {
        self.is_redundant = false; // the other attempt may be gone with the arbiter
        self.resume = Some(ArbiterDiscoveryState {
            next: cx.now,
            idle_since: cx.now,
        });
        cx.wake_at(cx.now, "resume");
    }
}

#[derive(Debug, Default)]
pub(crate) struct Worker {
    /// Held leases, keyed by the id under which their tasks were started.
    held: BTreeMap<LeaseId, HeldLease>,
    /// When each recent grant was received. A duplicate grant must not start its tasks again, even
    /// after the lease has ended.
    seen_leases: BTreeMap<LeaseId, Time>,
    parked: Vec<(Time, NodeId, Grant)>,
    /// Arbiters with a pending work request from this node, and when it was sent.
    pending_requests: BTreeMap<NodeId, Time>,
    /// The usage of generic resources (such as GPUs) that this worker stated in its outstanding
    /// work requests. They are sent again when it changes.
    reported_usage: GenericResourcesInUse,
    /// A newly arrived job for which this worker gave up queued tasks of other jobs. The next work
    /// request goes to that job's arbiter.
    yielded_to: Option<JobId>,
    /// Stages whose inputs this worker did not get, and until when it declines their tasks.
    paused_stages: BTreeMap<(JobId, u16), Time>,
    pub(crate) work_request_due: bool,
    pub(crate) parked_changed: bool,
    rates: TaskDurationEstimator,
    /// The memory that the executor reserves for an attempt, for stages that needed more than it
    /// first assumed.
    raised_reservations: BTreeMap<(JobId, u16), u64>,
    pub(crate) work_search: WorkSearchState,
    /// Moving average of the response time of arbiters.
    response_time: Duration,
    /// When a task last finished, or when the worker started from idle.
    last_progress_at: Time,
    /// Whether the program that drives the protocol core still has data to copy to other nodes. A
    /// draining node cannot leave until this is false.
    has_pending_handover: bool,
    /// Whether the running tasks changed since they were last written to the disk.
    pub(crate) running_tasks_dirty: bool,
}

impl Worker {
    /// Returns the leases to renew at this arbiter. Fully reported leases are omitted, since the
    /// arbiter has already dropped them.
    pub(crate) fn leases_of(&self, arbiter: NodeId) -> Vec<LeaseId> {
        let held = self
            .held
            .values()
            .filter(|held| held.arbiter == arbiter && held.resume.is_none());
        held.filter(|held| !held.running.is_empty())
            .map(|held| held.current)
            .collect()
    }

    /// Returns the arbiters that this worker holds leases from or has requested work from.
    pub(crate) fn arbiters(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.held
            .values()
            .filter(|held| !held.is_dormant())
            .map(|held| held.arbiter)
            .chain(self.pending_requests.keys().copied())
    }

    /// The total number of leases tracked: those held, those whose grant awaits the job's spec, and
    /// those remembered to detect duplicate grants.
    pub(crate) fn tracked_lease_count(&self) -> usize {
        self.held.len() + self.seen_leases.len() + self.parked.len()
    }

    /// Notes that the jobs with leases on this node may need `layer_bytes` of disk space to run.
    pub(crate) fn record_layer_usage(&self, jobs: &mut JobTable, layer_bytes: u64) {
        for lease in self.held.keys() {
            if let Some(job) = jobs.get_mut(lease.shard.job) {
                job.data.layer_bytes_max = job.data.layer_bytes_max.max(layer_bytes);
            }
        }
    }

    /// The leases that do not give way to other tasks.
    fn first_attempts(&self) -> impl Iterator<Item = (&LeaseId, &HeldLease)> {
        self.held.iter().filter(|(_, held)| !held.is_redundant)
    }

    /// The number of slots that all first attempts occupy or wait for.
    fn held_slots(&self) -> u32 {
        self.first_attempts().map(|(_, it)| it.slots_taken()).sum()
    }

    /// The number of occupied slots. Tasks that are still fetching their inputs do not count, so
    /// that the worker requests other work meanwhile. At most `slots` are discounted this way, so
    /// that it does not hoard tasks that could run elsewhere.
    fn busy_slots(&self, slots: u32) -> u32 {
        let waiting: u32 = self
            .first_attempts()
            .filter(|(_, held)| held.awaits_inputs)
            .map(|(_, held)| held.slots_taken())
            .sum();
        self.held_slots() - waiting.min(slots)
    }

    fn resource_usage(&self) -> GenericResourcesInUse {
        let mut usage = GenericResourcesInUse::default();
        self.first_attempts()
            .for_each(|(_, held)| usage.add(&held.resources, held.tasks_with_slots()));
        usage
    }

    /// Returns this node's throughput for each stage in tasks per second, by which arbiters size
    /// their grants. A stage whose inputs are still being fetched, or did not arrive, gets rate
    /// zero, which tells arbiters not to grant more of it. So do the stages in `full`.
    fn rates_for_arbiter(
        &self,
        slots: u32,
        batch_ms: u16,
        full: &[(JobId, u16)],
    ) -> Vec<StageThroughput> {
        let waiting = self
            .held
            .iter()
            .filter(|(_, held)| held.awaits_inputs)
            .map(|(lease, _)| lease.shard);
        // Deduplicate by stage, since a request can carry only a few rates.
        let mut stages: BTreeSet<_> = waiting.map(|shard| (shard.job, shard.stage)).collect();
        stages.extend(self.paused_stages.keys().chain(full));
        let awaited = stages.into_iter().map(|(job, stage)| StageThroughput {
            job,
            stage,
            rate: 0,
        });
        awaited
            .chain(self.rates.for_arbiter(slots, batch_ms))
            .take(RATES_MAX)
            .collect()
    }

    /// Estimates the total slot time of all running tasks and the mean task duration. Returns
    /// `None` if the durations are unknown, or too long for prefetching.
    fn prefetch_estimate(&self) -> Option<(Duration, Duration)> {
        let work_of = |(started, held): (&LeaseId, &HeldLease)| {
            Some(
                self.rates
                    .mean_duration(started.shard)?
                    .saturating_mul(held.slots_taken()),
            )
        };
        let work = self
            .first_attempts()
            .map(work_of)
            .sum::<Option<Duration>>()?;
        let mean_duration = work / self.held_slots().max(1);
        let skip_prefetch = mean_duration > ALWAYS_PREFETCH_DURATION_MAX
            && self.lead_time() < mean_duration / NO_PREFETCH_DIVISOR;
        (!skip_prefetch).then_some((work, mean_duration))
    }

    /// How long it takes from requesting a task to being able to start it: the arbiter's response
    /// time, and the time to fetch the task's inputs.
    fn lead_time(&self) -> Duration {
        let input_waits = self.held.keys().map(|it| self.rates.input_wait(it.shard));
        self.response_time + input_waits.max().unwrap_or_default()
    }

    /// When to request more work; `None` if the worker has enough queued. The time is estimated
    /// from mean task durations, because the executor reports finished tasks only in groups.
    fn next_request_at(&self, slots: u32, batch: Duration, now: Time) -> Option<Time> {
        if !self.parked.is_empty() {
            return None;
        }
        if self.busy_slots(slots) < slots {
            return Some(now);
        }
        let ((work, mean_duration), slots) = (self.prefetch_estimate()?, slots.max(1));
        if work / slots >= mean_duration + batch {
            return None;
        }
        // The first slot becomes free when the remaining work is down to one task for each of the
        // other slots.
        let wait = work.saturating_sub(mean_duration * (slots - 1)) / slots;
        let refill = PREFETCH_MARGIN_MIN
            .max(self.lead_time())
            .max(wait / PREFETCH_MARGIN_DIVISOR);
        Some((self.last_progress_at + wait.saturating_sub(refill)).max(now))
    }

    /// Finds a held lease by the id that its current arbiter uses. Also returns the id under which
    /// its tasks were started, which differs after an arbiter change.
    fn find_by_current_id(&mut self, current: LeaseId) -> Option<(LeaseId, &mut HeldLease)> {
        let held = self
            .held
            .iter_mut()
            .find(|(_, held)| held.current == current);
        held.map(|(started, held)| (*started, held))
    }

    /// The number of free slots. Zero while the worker holds a grant for a job whose spec it is
    /// still fetching, so that it takes no further work.
    pub(crate) fn free_slots(&self, cx: &NodeContext) -> u32 {
        let slots = cx.record().slots;
        if self.parked.is_empty() {
            slots.saturating_sub(self.busy_slots(slots))
        } else {
            0
        }
    }

    /// Retries grants that were waiting for their job's spec, and requests more work if needed.
    /// Called at the end of every event.
    pub(crate) fn after_event(
        &mut self,
        cx: &mut NodeContext,
        jobs: &mut JobTable,
        shards: &ShardTable,
    ) {
        if core::mem::take(&mut self.parked_changed) {
            for (at, from, grant) in core::mem::take(&mut self.parked) {
                self.accept_or_release_grant(cx, jobs, at, from, grant);
            }
        }
        if core::mem::take(&mut self.work_request_due) {
            self.request_work(cx, jobs, shards);
        }
    }

    // ---- requesting work

    /// Requests tasks from an arbiter before the slots run dry, and hedges to a second arbiter if
    /// the first is slow. The hedge is delayed because two grants for one free slot would queue
    /// tasks here while other nodes are idle.
    fn request_work(&mut self, cx: &mut NodeContext, jobs: &JobTable, shards: &ShardTable) {
        let now = cx.now;
        cx.set_alarm("want", None);
        let usage = self.resource_usage();
        if usage != self.reported_usage {
            // Resource usage has changed, so send new work requests. Arbiters act on the usage in
            // the last request, and would otherwise leave a freed GPU idle.
            self.reported_usage = usage;
            self.pending_requests.clear();
        }
        // `batch` is the run time of one grant's worth of tasks. A worker holds at most one task
        // per slot plus that much queued work.
        let batch = Duration::from_millis(batch_ms(cx, jobs).into());
        let at = self.next_request_at(cx.record().slots, batch, now);
        let Some(at) = at.filter(|_| accepts_work(cx) && cx.record().slots > 0) else {
            return;
        };
        if at > now {
            return cx.set_alarm("want", Some(at));
        }
        self.pending_requests
            .retain(|_, at| now.since(*at) < WORK_REQUEST_RETRY_INTERVAL);
        let with_work = arbiters_with_work(cx, jobs, shards);
        // Count only recent requests as in flight. An arbiter that has not answered within
        // `RESPONSE_TIME_MAX` has no tasks, even if its last heartbeat advertised some.
        let asked = with_work
            .iter()
            .filter_map(|(node, _)| self.pending_requests.get(node).copied());
        let parked: Vec<_> = asked
            .filter(|at| now.since(*at) < RESPONSE_TIME_MAX)
            .collect();
        let hedge_delay = if self.free_slots(cx) > 0 {
            HEDGE_DELAY
        } else {
            HEDGE_DELAY_BUSY
        };
        let fresh = parked.iter().any(|at| now.since(*at) < hedge_delay);
        let others = most_urgent(
            with_work
                .into_iter()
                .filter(|(node, _)| !self.pending_requests.contains_key(node))
                .collect(),
        );
        let Some(any) = cx.rng.choice(others) else {
            return;
        };
        if parked.len() >= CONCURRENT_REQUESTS_MAX {
            return cx.set_alarm(
                "want",
                parked.iter().min().map(|first| *first + RESPONSE_TIME_MAX),
            );
        }
        if fresh {
            return cx.set_alarm("want", Some(now + hedge_delay));
        }
        // If this worker just gave up queued tasks to make room for a new job, ask the arbiter of
        // that job's first shard, provided that it is connected and has not been asked already.
        let first = self.yielded_to.take().map(|job| {
            cx.shard_replicas(ShardId {
                job,
                stage: 0,
                number: 0,
            })
        });
        let next = first
            .into_iter()
            .flatten()
            .find(|node| *node == cx.me() || cx.is_responsive(*node));
        let next = next.filter(|arbiter| !self.pending_requests.contains_key(arbiter));
        self.request_work_from(cx, jobs, next.unwrap_or(any));
    }

    /// Sends a work request to an arbiter, unless a recent one to it is still unanswered.
    fn request_work_from(&mut self, cx: &mut NodeContext, jobs: &JobTable, arbiter: NodeId) {
        if self
            .pending_requests
            .get(&arbiter)
            .is_none_or(|at| cx.now.since(*at) >= WORK_REQUEST_RETRY_INTERVAL)
        {
            self.pending_requests.insert(arbiter, cx.now);
            let slots = self.free_slots(cx).max(1);
            let batch_ms = batch_ms(cx, jobs);
            let full = self.stages_without_memory(cx.record());
            let rates = self.rates_for_arbiter(cx.record().slots, batch_ms, &full);
            cx.send(
                arbiter,
                Message::WorkRequest {
                    slots,
                    rates,
                    batch_ms,
                    in_use: self.resource_usage(),
                    load: Some(self.current_load(cx)),
                },
            );
        }
    }

    /// Makes room for the new job `to`: if the tasks queued on this worker would delay it
    /// noticeably, returns the unstarted ones to their arbiters, which then grant tasks in job
    /// order.
    pub(crate) fn yield_to_job(&mut self, cx: &mut NodeContext, to: JobId) {
        let slots = cx.record().slots.max(1);
        let short = Duration::from_millis(SHARED_BATCH_MS.into());
        let keeps_waiting =
            |(work, mean_duration): (Duration, Duration)| work / slots > mean_duration + short;
        if self.prefetch_estimate().is_some_and(keeps_waiting) {
            self.yielded_to = Some(to);
            cx.effects.release_unstarted.extend(self.held.keys());
        }
    }

    // ---- leases

    pub(crate) fn on_grant(
        &mut self,
        cx: &mut NodeContext,
        jobs: &mut JobTable,
        from: NodeId,
        grant: Grant,
    ) {
        self.work_request_due = true;
        if grant.continues.is_some() {
            self.continue_lease(cx, from, grant);
            return;
        }
        if !grant.is_speculative
            && let Some(asked) = self.pending_requests.remove(&from)
        {
            self.response_time =
                (self.response_time * 3 + cx.now.since(asked).min(RESPONSE_TIME_MAX)) / 4;
        }
        self.work_search.backoff = SEARCH_BACKOFF_MIN; // there may be more tasks
        let is_parked = self
            .parked
            .iter()
            .any(|(.., parked)| parked.lease == grant.lease);
        let is_known = is_parked
            || self.seen_leases.contains_key(&grant.lease)
            || self.seen_leases.len() >= SEEN_LEASES_MAX;
        if !is_known || cx.has_bug(PlantedBug::StartsTwice) {
            let now = cx.now;
            self.accept_or_release_grant(cx, jobs, now, from, grant);
        }
    }

    fn accept_or_release_grant(
        &mut self,
        cx: &mut NodeContext,
        jobs: &mut JobTable,
        received_at: Time,
        from: NodeId,
        grant: Grant,
    ) {
        let job = grant.lease.shard.job;
        // A worker may ask two arbiters for one free slot and get grants from both. Detect a
        // surplus grant, whose tasks would wait here while another node is idle.
        let slots = cx.record().slots;
        let would_wait_long = self.busy_slots(slots) >= slots && self.prefetch_estimate().is_none();
        let stage = jobs
            .get(job)
            .and_then(|job| job.spec.stage_of(grant.lease.shard));
        let lacks_resources = |stage: &StageSpec| {
            self.resource_usage()
                .capacity_for(stage.program.generic_resources(), cx.record())
                == 0
        };
        let is_withheld = stage.is_some_and(StageSpec::runs_command) && cx.withholds_commands();
        // Grants normally wait until a paged-out job has been read back; a parked one has not.
        let is_outline = jobs.get(job).is_some_and(|job| job.signed.is_none());
        let submitter = jobs.get(job).map_or(cx.me(), |job| job.spec.submitter);
        let is_paused = !accepts_jobs_of(cx, submitter);
        let acceptable = stage.map_or(u32::MAX, |it| self.acceptable_tasks(cx, &grant, it));
        let lacks_capacity = slots == 0 || acceptable == 0 || stage.is_some_and(lacks_resources);
        if lacks_capacity || is_paused || is_withheld {
            // This node has advertised that it cannot run such tasks, so the arbiter has stale
            // information or ignores it. Return the tasks, and do not ask again right away.
            self.release_grant(cx, from, &grant);
            self.work_request_due = false;
            if acceptable == 0 && !grant.is_speculative {
                // The arbiter may not know how much memory the tasks need, and would repeat the grant.
                self.pending_requests.insert(from, cx.now);
            }
        } else if self.resume_earlier_attempts(cx, &grant) {
            self.release_grant(cx, from, &grant);
            // The arbiter does not know yet that these tasks already ran or are running here, and
            // would grant them again. Mark it as already asked, which delays the next work request.
            self.pending_requests.insert(from, cx.now);
        } else if cx.record().draining || jobs.is_stopped(cx, job) || would_wait_long || is_outline
        {
            jobs.notify_if_stopped(cx, from, job);
            self.release_grant(cx, from, &grant);
        } else if jobs.get(job).is_some() {
            let grant = release_surplus(cx, from, grant, acceptable);
            self.begin_lease(cx, jobs, from, grant);
        } else if self.parked.len() < PARKED_GRANTS_MAX && jobs.pull_granted_job(cx, job, from) {
            self.parked.push((received_at, from, grant));
        } else {
            self.release_grant(cx, from, &grant);
            self.work_request_due = false; // wait for the next heartbeat, or the same tasks would be granted in a loop
        }
    }

    /// Returns whether tasks of a new grant are already running or have succeeded on this node
    /// under an earlier lease. If so, the arbiter has lost track of that lease, and the worker asks
    /// it to take the lease over.
    fn resume_earlier_attempts(&mut self, cx: &mut NodeContext, grant: &Grant) -> bool {
        let tasks: Vec<_> = grant.tasks.iter().map(|(range, _)| *range).collect();
        let mut has_any = false;
        for (started, held) in &mut self.held {
            if started.shard == grant.lease.shard
                && *started != grant.lease
                && held.has_live_attempt_of(&tasks)
            {
                has_any = true;
                if held.resume.is_none() {
                    held.start_arbiter_search(cx);
                }
            }
        }
        has_any
    }

    fn release_grant(&mut self, cx: &mut NodeContext, arbiter: NodeId, grant: &Grant) {
        let tasks = grant.tasks.iter().map(|(range, _)| *range).collect();
        cx.send(
            arbiter,
            Message::Release {
                lease: grant.lease,
                tasks,
                are_frozen: false,
            },
        );
        self.seen_leases.insert(grant.lease, cx.now);
    }

    fn begin_lease(&mut self, cx: &mut NodeContext, jobs: &JobTable, from: NodeId, grant: Grant) {
        let lease = grant.lease;
        let Some(job) = jobs.get(lease.shard.job) else {
            return;
        };
        let Some(stage) = job.spec.stages.get(usize::from(lease.shard.stage)) else {
            return;
        };
        let running: TaskIndexSet = grant.tasks.iter().map(|(range, _)| *range).collect();
        if running.is_empty() || running.ranges().any(|range| range.end() > stage.count) {
            return; // invalid; the arbiter's lease will expire
        }
        self.evict_frozen_tasks(cx);
        let mut sources = job.input_sources(lease.shard.stage, &running);
        sources.retain(|node| *node != cx.me());
        if self.held_slots() == 0 {
            self.last_progress_at = cx.now;
        }
        let held = HeldLease {
            current: lease,
            former_ids: Vec::new(),
            arbiter: from,
            submitter: job.spec.submitter,
            started_at: cx.now,
            running,
            frozen: FrozenTasks::default(),
            footprint: self
                .footprint_of(cx, lease.shard, stage)
                .unwrap_or(TaskFootprint::ONE_SLOT),
            resources: stage.program.generic_resources().clone(),
            is_redundant: grant.is_speculative,
            queue_deadline: cx.now,
            is_overdue: false,
            awaits_inputs: false,
            input_wait: Duration::ZERO,
            outcomes: Vec::new(),
            reported: cx.now,
            resume: None,
        };
        self.held.insert(lease, held);
        self.set_queue_deadline(cx, lease);
        if !grant.is_speculative {
            self.preempt_for(cx, lease);
        }
        self.seen_leases.insert(lease, cx.now);
        self.running_tasks_dirty = true;
        cx.effects.start.push(LeasedTaskBatch {
            lease,
            spec: job.spec.clone(),
            tasks: grant.tasks,
            checkpoints: grant.checkpoints,
            sources,
            is_speculative: grant.is_speculative,
        });
    }

    /// Handles a grant with which an arbiter takes over, under a new id, a lease that this worker
    /// already holds. The worker stops and forgets the offered tasks that the grant omits, and
    /// releases the granted tasks that it no longer offers.
    fn continue_lease(&mut self, cx: &mut NodeContext, from: NodeId, grant: Grant) {
        if self.seen_leases.len() < SEEN_LEASES_MAX
            && self.seen_leases.insert(grant.lease, cx.now).is_some()
        {
            return; // duplicate grant
        }
        let Some((started, held)) = grant.continues.and_then(|old| self.find_by_current_id(old))
        else {
            return self.release_grant(cx, from, &grant);
        };
        held.former_ids
            .push(core::mem::replace(&mut held.current, grant.lease));
        held.former_ids
            .drain(..held.former_ids.len().saturating_sub(FORMER_IDS_MAX));
        held.arbiter = from;
        held.resume = None;
        held.reported = cx.now;
        let granted: TaskIndexSet = grant.tasks.iter().map(|(range, _)| *range).collect();
        let offered = held.offered_tasks();
        let dropped = offered
            .iter()
            .flat_map(|range| granted.gaps(*range))
            .collect();
        let mut withdrawn = granted.clone();
        withdrawn.take(&offered);
        let is_granted =
            |(range, _): &&(TaskIndexRange, Outcome)| !granted.intersection(&[*range]).is_empty();
        let outcomes = held.outcomes.iter().filter(is_granted).cloned().collect();
        self.running_tasks_dirty = true;
        self.drop_tasks(cx, started, dropped);
        if let Some(held) = self.held.get_mut(&started) {
            held.thaw_offered_tasks(cx, started);
        }
        send_report(cx, grant.lease, from, outcomes, false);
        if !withdrawn.is_empty() {
            let release = Message::Release {
                lease: grant.lease,
                tasks: withdrawn.ranges().collect(),
                are_frozen: false,
            };
            cx.send(from, release);
        }
    }

    /// Removes tasks from a lease: running ones are stopped, and no outcome is expected.
    fn drop_tasks(&mut self, cx: &mut NodeContext, started: LeaseId, tasks: Vec<TaskIndexRange>) {
        let Some(held) = self.held.get_mut(&started) else {
            return;
        };
        held.remove_tasks(&tasks);
        if held.tasks().is_empty() {
            self.held.remove(&started);
            self.running_tasks_dirty = true;
        }
        if !tasks.is_empty() {
            cx.effects.stop.push((started, tasks));
        }
        self.work_request_due = true;
    }

    pub(crate) fn on_recall(
        &mut self,
        cx: &mut NodeContext,
        lease: LeaseId,
        tasks: Vec<TaskIndexRange>,
    ) {
        if let Some((started, _)) = self.find_by_current_id(lease) {
            self.drop_tasks(cx, started, tasks);
        }
    }

    pub(crate) fn drop_leases_of(&mut self, cx: &mut NodeContext, job: JobId) {
        let held = self.held.iter().filter(|(lease, _)| lease.shard.job == job);
        let held: Vec<_> = held
            .map(|(started, held)| (*started, held.tasks()))
            .collect();
        for (started, tasks) in held {
            self.drop_tasks(cx, started, tasks);
        }
    }

    /// Records that the tasks of lease `started` have begun or stopped waiting for their input
    /// files to be fetched.
    pub(crate) fn on_input_wait_changed(
        &mut self,
        cx: &mut NodeContext,
        started: LeaseId,
        awaits_inputs: bool,
    ) {
        let Some(held) = self
            .held
            .get_mut(&started)
            .filter(|held| held.awaits_inputs != awaits_inputs)
        else {
            return;
        };
        held.awaits_inputs = awaits_inputs;
        self.work_request_due = true;
        if awaits_inputs {
            return;
        }
        held.input_wait = cx.now.since(held.started_at);
        let own_slots = held.slots_taken();
        let slots_per_task = held.footprint.slots;
        self.set_queue_deadline(cx, started);
        if self.held_slots() == own_slots {
            self.last_progress_at = cx.now; // the tasks start only now
        }
        // The inputs have arrived, so send new work requests: the last ones told arbiters not to
        // grant more tasks of this stage.
        self.pending_requests.clear();
        let slots = cx.record().slots;
        let excess = self.busy_slots(slots).saturating_sub(slots);
        if excess > 0 && self.prefetch_estimate().is_none() {
            // Long tasks took the slots while this lease's inputs were being fetched, so return the
            // tasks that have none to the arbiter. The inputs stay cached for later.
            let tasks = self.held.get(&started).map(|held| {
                let surplus = excess.div_ceil(slots_per_task);
                let kept = held.tasks_with_slots().saturating_sub(surplus);
                let surplus = held.running.tasks().skip(kept as usize);
                surplus.map(TaskIndexRange::one).collect::<TaskIndexSet>()
            });
            self.release_running(cx, started, tasks.unwrap_or_default().ranges().collect());
        }
    }

    /// Gives leased tasks that this node will not run back to the arbiter. If the lease currently
    /// has no arbiter, they are just dropped, and the next arbiter treats them as pending.
    pub(crate) fn on_released(
        &mut self,
        cx: &mut NodeContext,
        started: LeaseId,
        tasks: &[TaskIndexRange],
    ) {
        let Some(held) = self.held.get(&started) else {
            return;
        };
        let released: Vec<_> = held.running.intersection(tasks).ranges().collect();
        if released.is_empty() {
            // The arbiter has had frozen tasks back since the pause began.
            let frozen: Vec<_> = held.frozen.tasks.intersection(tasks).ranges().collect();
            if !frozen.is_empty() {
                self.drop_tasks(cx, started, frozen);
            }
            return;
        }
        if held.awaits_inputs {
            let stage = (started.shard.job, started.shard.stage);
            self.paused_stages
                .insert(stage, cx.now + MISSING_INPUTS_PAUSE);
        }
        if held.is_overdue {
            self.rates.forget_mean(started.shard);
        }
        self.release_running(cx, started, released);
    }

    /// Stops unfinished tasks of a lease, and returns them to its arbiter if it has one.
    fn release_running(
        &mut self,
        cx: &mut NodeContext,
        started: LeaseId,
        tasks: Vec<TaskIndexRange>,
    ) {
        let Some(held) = self.held.get(&started).filter(|_| !tasks.is_empty()) else {
            return;
        };
        if held.resume.is_none() {
            cx.send(
                held.arbiter,
                Message::Release {
                    lease: held.current,
                    tasks: tasks.clone(),
                    are_frozen: false,
                },
            );
        }
        self.drop_tasks(cx, started, tasks);
    }

    // ---- outcomes

    pub(crate) fn on_tasks_finished(
        &mut self,
        cx: &mut NodeContext,
        jobs: &mut JobTable,
        references: &mut BlobReferences,
        started: LeaseId,
        outcomes: Vec<(TaskIndexRange, Outcome)>,
        busy: Duration,
    ) {
        self.work_request_due = true;
        let Some(held) = self.held.get_mut(&started) else {
            return;
        };
        let mut new = Vec::new();
        for (range, mut outcome) in outcomes
            .into_iter()
            .filter(|(_, outcome)| outcome.status != AttemptStatus::Cancelled)
        {
            outcome.status.truncate_reason();
            // Ignore the outcomes of tasks that were removed from the lease while they ran.
            let ended = held.running.take(&[range]);
            new.extend(ended.ranges().map(|range| (range, outcome.clone())));
            // A task that finished just before it was frozen needs a lease again for its outcome.
            let released = held.frozen.tasks.take(&[range]);
            new.extend(released.ranges().map(|range| (range, outcome.clone())));
            if !released.is_empty() && held.resume.is_none() {
                held.start_arbiter_search(cx);
            }
        }
        held.outcomes.extend(new.iter().cloned());
        held.reported = cx.now;
        let current = held.current;
        let arbiter = held.arbiter;
        let searching = held.resume.is_some();
        let has_running_tasks = !held.running.is_empty();
        let input_wait = held.input_wait;
        if held.footprint.concurrency_max < cx.record().slots / held.footprint.slots {
            // The pending requests say that the memory of these tasks is taken.
            self.pending_requests.clear();
        }
        hold_outputs(cx, jobs, references, started.shard, &new);
        self.running_tasks_dirty = true;
        self.last_progress_at = cx.now;
        self.rates.record_input_wait(started.shard, input_wait);
        self.rates.record(
            cx.now,
            started.shard,
            new.iter().map(|(range, _)| range.count).sum(),
            busy,
        );
        if searching {
            return;
        }
        // The report may be delayed while other tasks of the lease still run, since the job cannot
        // finish yet, unless a concurrency limit or something else depends on these outcomes.
        let can_wait = has_running_tasks
            && !jobs.has_concurrency_limit(started.shard.job)
            && !jobs.are_outcomes_urgent(cx, started.shard, &new);
        send_report(cx, current, arbiter, new, can_wait);
    }

    /// The blobs of the outcomes that no arbiter has acknowledged yet.
    pub(crate) fn unacknowledged_blobs(&self) -> impl Iterator<Item = Hash> + '_ {
        let outcomes = self.held.values().flat_map(|held| &held.outcomes);
        outcomes.flat_map(|(_, outcome)| outcome.blobs())
    }

    pub(crate) fn on_ack(
        &mut self,
        cx: &mut NodeContext,
        lease: LeaseId,
        tasks: Vec<TaskIndexRange>,
    ) {
        let Some((started, held)) = self.find_by_current_id(lease) else {
            return;
        };
        // If the arbiter acknowledges a task that is still running here, another node finished it
        // first, so stop the local attempt.
        let (running, frozen) = (
            held.running.intersection(&tasks),
            held.frozen.tasks.intersection(&tasks),
        );
        let running = running.ranges().chain(frozen.ranges()).collect();
        held.remove_tasks(&tasks);
        self.drop_tasks(cx, started, running);
    }

    // ---- arbiter failover

    pub(crate) fn on_fenced(&mut self, cx: &mut NodeContext, from: NodeId, lease: LeaseId) {
        let held = self.find_by_current_id(lease).map(|(_, held)| held);
        if let Some(held) = held.filter(|held| held.arbiter == from && held.resume.is_none()) {
            held.start_arbiter_search(cx);
        }
    }

    pub(crate) fn on_arbiter_unlinked(&mut self, cx: &mut NodeContext, arbiter: NodeId) {
        self.pending_requests.remove(&arbiter);
        self.parked.retain(|(_, from, _)| *from != arbiter); // the next arbiter finds these tasks pending
        let held = self
            .held
            .values_mut()
            .filter(|held| held.arbiter == arbiter && held.resume.is_none());
        held.for_each(|held| held.start_arbiter_search(cx));
    }

    /// For each lease that has lost its arbiter, asks the shard's current arbiter to take it over,
    /// or abandons it after a timeout. Also searches for work if the node is idle.
    pub(crate) fn every_tick(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        shards: &ShardTable,
    ) {
        self.work_request_due = true;
        self.drop_obsolete_frozen_tasks(cx, jobs);
        self.release_overdue_tasks(cx);
        self.remove_obsolete_reservations(jobs);
        let mut abandoned = Vec::new();
        let resume_max = if cx.record().draining {
            RESUME_TIMEOUT_DRAINING
        } else {
            RESUME_TIMEOUT
        };
        for (&started, held) in &mut self.held {
            if held.is_dormant() {
                held.resume = None;
            }
            let Some(search) = &mut held.resume else {
                continue;
            };
            if !held.running.is_empty() {
                search.idle_since = cx.now;
            }
            if cx.now.since(search.idle_since) >= resume_max {
                abandoned.push((started, held.tasks()));
            } else if cx.now >= search.next {
                search.next = cx.now + RESUME_RETRY_INTERVAL;
                cx.wake_at(search.next, "resume");
                if let Some(arbiter) =
                    cx.first_reachable_replica(PlacementKey::of_shard(held.current.shard))
                {
                    cx.send(arbiter, held.resume_message(started, cx.now));
                }
            }
        }
        abandoned
            .into_iter()
            .for_each(|(started, tasks)| self.drop_tasks(cx, started, tasks));
        self.search_if_idle(cx, jobs, shards);
    }

    pub(crate) fn every_heartbeat(&mut self, cx: &mut NodeContext) {
        let now = cx.now;
        self.paused_stages.retain(|_, until| now < *until);
        for (_, from, grant) in self
            .parked
            .extract_if(.., |(at, ..)| now.since(*at) >= PARKED_GRANT_TIMEOUT)
            .collect::<Vec<_>>()
        {
            self.release_grant(cx, from, &grant);
        }
        let held = &self.held;
        self.seen_leases
            .retain(|lease, at| now.since(*at) < SEEN_LEASE_TTL || held.contains_key(lease));
        for held in self
            .held
            .values_mut()
            .filter(|held| !held.outcomes.is_empty() && held.resume.is_none())
        {
            if now.since(held.reported) >= REPORT_RETRY_INTERVAL {
                held.reported = now;
                send_report(cx, held.current, held.arbiter, held.outcomes.clone(), false);
            }
        }
        self.work_request_due = true;
    }

    /// An arbiter that loses contact with this worker records its attempts as lost. For tasks that
    /// are in fact still running here, undoes that charge against their retry budget. Called every
    /// heartbeat.
    pub(crate) fn refund_running_attempts(
        &self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        shards: &mut ShardTable,
    ) {
        for held in self.held.values() {
            let running: Vec<_> = held.running.ranges().collect();
            held.former_ids.iter().for_each(|former_id| {
                shards.refund_lost_attempts(cx, jobs, cx.me(), *former_id, &running)
            });
        }
    }

    // ---- draining

    pub(crate) const fn set_pending_handover(&mut self, has_pending_handover: bool) {
        self.has_pending_handover = has_pending_handover;
    }

    /// If this node is draining, continues its handover, and leaves the swarm once that is complete.
    pub(crate) fn finish_drain(
        &self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        shards: &ShardTable,
        blobs: &mut BlobReplicator,
    ) {
        if !cx.record().draining || cx.has_left() || !self.held.is_empty() {
            return; // the handover check scans all stored data, so skip it unless draining
        }
        // Task state goes first, because the replicas need it to hand over the outputs.
        let is_handed_over = cx.has_bug(PlantedBug::DrainsWithoutHandover)
            || (shards.is_handed_over(cx, jobs) && blobs.hand_over(cx, jobs));
        if is_handed_over && !self.has_pending_handover {
            cx.leave();
            cx.effects.persist.push(self.running_tasks_write()); // synced, so that released tasks do not reappear after a power loss
            let incarnation = cx.record().incarnation;
            cx.effects.gossip.push(Gossip::Left { incarnation });
            cx.effects.notify.push(ClientNotification::Drained);
        }
    }
}

/// Returns all but the first `count` tasks of a grant to its arbiter, and the rest to the caller.
fn release_surplus(cx: &mut NodeContext, arbiter: NodeId, mut grant: Grant, count: u32) -> Grant {
    let mut left = count;
    let mut surplus = Vec::new();
    for (range, _) in &mut grant.tasks {
        let kept = range.count.min(left);
        left -= kept;
        if kept < range.count {
            surplus.push(TaskIndexRange {
                first: range.first.saturating_add(kept),
                count: range.count - kept,
            });
            range.count = kept;
        }
    }
    if !surplus.is_empty() {
        grant.tasks.retain(|(range, _)| range.count > 0);
        let release = Message::Release {
            lease: grant.lease,
            tasks: surplus,
            are_frozen: false,
        };
        cx.send(arbiter, release);
    }
    grant
}

/// Makes this node a holder of the outputs of its tasks. A volunteer or temporary node is none,
/// and keeps them only until they are acknowledged.
fn hold_outputs(
    cx: &mut NodeContext,
    jobs: &mut JobTable,
    references: &mut BlobReferences,
    shard: ShardId,
    outcomes: &[(TaskIndexRange, Outcome)],
) {
    let is_no_holder = cx.is_admitted(cx.me()) && !cx.is_permanent(cx.me());
    if is_no_holder || cx.has_bug(PlantedBug::ForgetsUses) {
        return;
    }
    let Some(stage) = jobs.get(shard.job).and_then(|job| job.spec.stage_of(shard)) else {
        return;
    };
    let blobs: Vec<_> = outcomes
        .iter()
        .flat_map(|(_, outcome)| stage.output_blobs(outcome))
        .collect();
    references.add_outputs(cx, jobs, shard, blobs);
}

/// The reachable arbiters, possibly including this node, that advertise tasks which this node could
/// run, each with the urgency of its next task.
fn arbiters_with_work(
    cx: &NodeContext,
    jobs: &JobTable,
    shards: &ShardTable,
) -> Vec<(NodeId, Option<QueueHeadPriority>)> {
    let me = cx.me();
    let own = (shards.claimable_for(cx, jobs, me) > 0).then(|| (me, shards.top_claim_for(cx, me)));
    cx.links()
        .with_work()
        .chain(own)
        .filter(|(node, _)| cx.is_reachable(*node))
        .collect()
}

/// Sends task outcomes to the arbiter, split into messages of bounded size. With `can_wait`, the
/// last message is deferred so that it can be sent together with a later one.
fn send_report(
    cx: &mut NodeContext,
    lease: LeaseId,
    arbiter: NodeId,
    outcomes: Vec<(TaskIndexRange, Outcome)>,
    can_wait: bool,
) {
    let mut messages = split_into_chunks(outcomes, |(_, outcome)| outcome.estimated_size());
    let last = if can_wait { messages.pop() } else { None };
    for outcomes in messages {
        cx.send(arbiter, Message::Report { lease, outcomes });
    }
    if let Some(outcomes) = last {
        cx.send_deferred(arbiter, Message::Report { lease, outcomes });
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
    const TASK: Duration = Duration::from_millis(10);
    const BATCH: Duration = Duration::from_secs(1);

    fn lease(number: u64, left: u32, awaits_inputs: bool) -> (LeaseId, HeldLease) {
        let arbiter = NodeId::from_bytes([2; 32]);
        let outcomes = Vec::new();
        let reported = Time::ZERO;
        let current = LeaseId {
            shard: SHARD,
            epoch: crate::Epoch::default(),
            number,
        };
        let running = TaskIndexSet::from_iter([TaskIndexRange {
            first: 0,
            count: left,
        }]);
        (
            current,
            HeldLease {
                current,
                former_ids: vec![],
                arbiter,
                submitter: arbiter,
                started_at: Time::ZERO,
                running,
                frozen: FrozenTasks::default(),
                footprint: TaskFootprint::ONE_SLOT,
                resources: BTreeMap::new(),
                is_redundant: false,
                queue_deadline: Time::ZERO,
                is_overdue: false,
                awaits_inputs,
                input_wait: Duration::ZERO,
                outcomes,
                reported,
                resume: None,
            },
        )
    }

    /// Builds a single-slot worker with `left` unfinished tasks.
    fn worker(left: u32) -> Worker {
        let mut worker = Worker {
            held: BTreeMap::from([lease(1, left, false)]),
            ..Worker::default()
        };
        worker.rates.record(Time::ZERO, SHARD, 100, TASK * 100);
        worker
    }

    #[test]
    fn prefetch_is_on_time_if_tasks_run_ten_percent_faster() {
        for left in [10, 20, 90] {
            let asks = worker(left).next_request_at(1, BATCH, Time::ZERO).unwrap();
            let dry = Time::ZERO + TASK * left * 9 / 10;
            assert!(
                asks <= dry,
                "with {left} tasks, work is requested at {asks:?} but runs out at {dry:?}"
            );
        }
    }

    #[test]
    fn stage_awaiting_inputs_is_listed_once() {
        let mut worker = worker(1);
        worker.held = (0..9).map(|number| lease(number, 1, true)).collect();
        worker
            .rates
            .record(Time::ZERO, ShardId { stage: 1, ..SHARD }, 100, TASK * 100);
        let sent = worker.rates_for_arbiter(1, 200, &[]);
        assert_eq!(
            sent.iter()
                .map(|it| (it.stage, it.rate > 0))
                .collect::<Vec<_>>(),
            [(0, false), (1, true), (0, true)]
        );
    }

    #[test]
    fn saturated_worker_requests_no_work() {
        assert_eq!(worker(101).next_request_at(1, BATCH, Time::ZERO), None);
    }
}
