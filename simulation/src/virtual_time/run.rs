//! Runs one scenario: a fault phase in which safety is checked at every step, then a recovery phase
//! in which all jobs must finish.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use swarm_protocol::{DataRelease, Hash, JobId, NodeId, OutputBlob, Query, ShardId, Time};

use crate::virtual_time::event_counts::SimFaultAndEventCounts;
use crate::virtual_time::faults::untrusted::forbids_disk_loss;
use crate::virtual_time::faults::{EnabledFaults, FaultKind};
use crate::virtual_time::history::SimObservation;
use crate::virtual_time::invariants::InvariantViolation;
use crate::virtual_time::makespan::run_generated_workload;
use crate::virtual_time::random;
use crate::virtual_time::scenario::{SimAdmissionAndAttackMode, SimScenario};
use crate::virtual_time::trace::SimTraceRecordingMode;
use crate::virtual_time::world::SimWorld;

/// Deadline for every acknowledged job to finish after the fault phase. A restarted node may wait
/// two minutes for peers whose departure it missed; after that, the longest task takes 4 s and a
/// stage has 20 s of work.
pub(crate) const FINISH_TIMEOUT: Duration = Duration::from_secs(180);
/// Minimum wait after the fault phase before results are queried. The last nodes to start change
/// the replica sets, and membership views take 10 s to settle.
const SETTLE_TIME_MIN: Duration = Duration::from_secs(12);
/// How long the replicas are given to take over the facts of former ones: several rounds of
/// anti-entropy.
const HANDOVER_TIME_MAX: Duration = Duration::from_secs(30);
/// Maximum number of rounds of final queries. They are repeated because an unacknowledged job may
/// keep crashing nodes after the fault phase.
const FINAL_QUERY_ROUNDS_MAX: usize = 10;
/// Deadline for responses to queries on a fault-free network.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of nodes that receive the final queries.
const QUERIED_NODES_MAX: usize = 50;
/// Deadline for a new job to be acknowledged after the fault phase. Nodes must reconnect, and
/// membership views take 10 s to settle.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(60);
/// Faults that are disabled in runs with an untrusted node. Cloning that node would create a
/// machine that the simulator treats as trusted, and `wipe-after-ack` waits for all nodes to be
/// linked, which an uninvited node never is.
const EXCLUDED_WITH_UNTRUSTED_NODE: [FaultKind; 2] = [FaultKind::Twin, FaultKind::WipeAfterAck];
/// Faults that are also disabled if the run must not lose any disk.
const DISK_LOSS_FAULTS: [FaultKind; 3] = [FaultKind::Wipe, FaultKind::OldDisk, FaultKind::Drain];
/// The speeds of unlike machines. None is below 1, for which the deadlines are chosen.
const SPEEDS: [f64; 4] = [1.0, 1.0, 3.0, 8.0];
/// How often simulated users poll whether jobs have finished.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The result of one simulation run.
#[derive(Clone, Debug)]
pub struct SimRunReport {
    pub scenario: SimScenario,
    /// The faults that the seed enabled.
    pub faults: EnabledFaults,
    /// The violated invariant, if any.
    pub violation: Option<InvariantViolation>,
    /// The hash of the run's trace. Identical runs have identical hashes.
    pub trace_hash: u64,
    /// How often each fault and event occurred.
    pub counts: SimFaultAndEventCounts,
    /// The virtual time at the end of the run.
    pub time: Time,
}

/// Runs a scenario. A panic in the protocol core is reported as an invariant violation.
pub fn run(scenario: &SimScenario, trace: SimTraceRecordingMode) -> SimRunReport {
    let mut excluded = Vec::new();
    if scenario.mode == SimAdmissionAndAttackMode::ClosedWithUntrustedNode {
        excluded.extend(EXCLUDED_WITH_UNTRUSTED_NODE);
        excluded.extend(
            DISK_LOSS_FAULTS
                .into_iter()
                .filter(|_| forbids_disk_loss(scenario.seed)),
        );
    }
    let kinds = excluded
        .into_iter()
        .fold(scenario.faults.clone(), |kinds, fault| kinds.without(fault));
    let faults = EnabledFaults::choose(scenario.seed, &kinds);
    let result = catch_unwind(AssertUnwindSafe(|| {
        run_to_end(scenario, faults.clone(), trace)
    }));
    result.unwrap_or_else(|panic| {
        let message = panic.downcast_ref::<String>().map(String::as_str);
        let message = message
            .or_else(|| panic.downcast_ref::<&str>().copied())
            .unwrap_or("unknown panic payload");
        let violation = InvariantViolation {
            invariant: "nobody_panics",
            at: Time::ZERO,
            message: message.into(),
        };
        SimRunReport {
            scenario: scenario.clone(),
            faults,
            violation: Some(violation),
            trace_hash: 0,
            counts: SimFaultAndEventCounts::default(),
            time: Time::ZERO,
        }
    })
}

fn run_to_end(
    scenario: &SimScenario,
    faults: EnabledFaults,
    trace: SimTraceRecordingMode,
) -> SimRunReport {
    let mut world = if scenario.makespan {
        run_generated_workload(scenario, trace)
    } else {
        run_with_faults(scenario, &faults, trace)
    };
    world.counts.add("event", world.steps);
    SimRunReport {
        scenario: scenario.clone(),
        faults,
        violation: world.violation,
        trace_hash: world.tracer.hash(),
        counts: world.counts,
        time: world.queue.now(),
    }
}

fn run_with_faults(
    scenario: &SimScenario,
    faults: &EnabledFaults,
    trace: SimTraceRecordingMode,
) -> SimWorld {
    let mut world = SimWorld::new(scenario.clone(), faults.clone(), trace);
    let nodes: Vec<_> = world.machines.iter().map(|machine| machine.id).collect();
    world.trace_swarm(format_args!(
        "{scenario:?} with {}; nodes n0.. are {nodes:?}",
        faults.kinds()
    ));
    world.draw_disk_capacities();
    world.draw_speeds();
    world.fault_phase_end = world.now() + scenario.fault_phase_duration();
    world.start_fault_phase();
    if faults.is_enabled(FaultKind::WipeAfterAck) {
        world.schedule_wipe_trigger();
    } else {
        world.start_clients();
    }
    while world.violation.is_none() && world.now() < world.fault_phase_end {
        world.run_until(world.fault_phase_end);
    }
    let phases = [
        SimWorld::end_fault_phase,
        SimWorld::check_accepts_jobs,
        SimWorld::wait_for_input_repair,
        SimWorld::wait_for_jobs,
        SimWorld::wait_for_convergence,
        SimWorld::run_final_queries,
        SimWorld::wait_for_result_repair,
        SimWorld::wait_for_release,
        SimWorld::wait_for_expiry,
    ];
    for phase in phases {
        if world.violation.is_none() {
            phase(&mut world);
        }
    }
    world
}

impl SimWorld {
    /// In half of the runs, makes some machines faster than others. A third of them advertise a
    /// speed that they do not have.
    fn draw_speeds(&mut self) {
        let mut rng = random::fork(self.scenario.seed, "speeds");
        if rng.bool() {
            return;
        }
        for machine in &mut self.machines {
            machine.speed = SPEEDS[rng.usize(..SPEEDS.len())];
            machine.advertised_speed = match rng.u32(..3) {
                0 => SPEEDS[rng.usize(..SPEEDS.len())],
                _ => machine.speed,
            };
        }
    }

    /// Checks that the healed swarm accepts new work: submits a small job, retrying until it is
    /// acknowledged.
    pub(crate) fn check_accepts_jobs(&mut self) {
        let deadline = self.now() + ACCEPT_TIMEOUT;
        while self.violation.is_none() {
            let Some(node) = self.pick_client_node() else {
                break;
            };
            let job = self.submit_small(node);
            while self.clients.is_submit_pending(job)
                && self.now() < deadline
                && self.violation.is_none()
            {
                self.poll_replicas();
            }
            if self.clients.acknowledged.contains(&job) {
                return;
            }
            if self.now() >= deadline {
                return self.report_violation(
                    "jobs_are_accepted",
                    format!("no job is acknowledged after the fault phase: {job:?}"),
                );
            }
            self.poll_replicas();
        }
    }

    /// Advances time until users have seen every acknowledged job finish, or until the deadline.
    pub(crate) fn wait_for_jobs(&mut self) {
        let deadline = self.now() + FINISH_TIMEOUT;
        // Discard the responses from the fault phase, and query every job again.
        self.clients.finished.clear();
        loop {
            let unfinished: Vec<_> = self
                .clients
                .acknowledged
                .difference(&self.clients.finished)
                .copied()
                .collect();
            // A job submitted during the fault phase may be acknowledged after it.
            let all_finished = unfinished.is_empty() && !self.clients.has_pending_submits();
            if all_finished || self.now() >= deadline || self.violation.is_some() {
                break;
            }
            for job in unfinished {
                if let Some(node) = self.pick_client_node() {
                    self.cancel_if_parked(node, job);
                    self.send_query(node, Query::Job(job));
                }
            }
            self.poll_replicas();
        }
        self.observe(&SimObservation::FinishDeadline);
    }

    fn cancel_if_parked(&mut self, node: usize, job: JobId) {
        if self.clients.parked == Some(job) {
            self.cancel(node, job);
        }
    }

    /// Advances time by one poll interval, and reports the replicas' digests so that convergence is
    /// checked at every poll.
    fn poll_replicas(&mut self) {
        self.run_for(POLL_INTERVAL);
        let shards: Vec<_> = self
            .clients
            .acknowledged
            .iter()
            .flat_map(|job| self.shards_of(*job))
            .collect();
        for shard in shards {
            let digests = self.replica_digests(shard);
            self.observe(&SimObservation::ReplicaDigests {
                shard,
                digests: &digests,
            });
        }
    }

    /// Waits until the replicas converge. Meanwhile, the invariant checkers enforce a time limit.
    pub(crate) fn wait_for_convergence(&mut self) {
        let quiet_from =
            |world: &Self| world.auditor.history().healed.unwrap_or_default() + SETTLE_TIME_MIN;
        let deadline = self.now() + FINISH_TIMEOUT;
        while self.now() < quiet_from(self).min(deadline) && self.violation.is_none() {
            self.run_until(quiet_from(self));
        }
        let handover_deadline = self.now() + HANDOVER_TIME_MAX;
        loop {
            self.poll_replicas();
            let submitted = self.clients.submitted.iter();
            let mut queried = submitted.flat_map(|job| self.shards_of(*job));
            let is_handed_over = self.now() >= handover_deadline
                || !queried.any(|shard| self.awaits_handover(shard));
            let jobs = self.clients.acknowledged.iter();
            let mut shards = jobs.flat_map(|job| self.shards_of(*job));
            // With a hostile node, replicas may never converge, and not every such run checks
            // convergence.
            let is_late = self.hostile.is_some() && self.now() >= deadline;
            if self.violation.is_some()
                || is_late
                || is_handed_over && shards.all(|shard| digests_match(&self.replica_digests(shard)))
            {
                break;
            }
        }
        self.observe(&SimObservation::Settled);
        self.observe_roster();
        self.observe_state_sizes();
    }

    /// Whether a former replica may have results of tasks that the current ones took for cancelled.
    /// They accept results whose blobs were released only once they have learned of the release.
    fn awaits_handover(&self, shard: ShardId) -> bool {
        let core_of = |id: NodeId| {
            let machine = self.machines.iter().find(|it| it.id == id)?;
            Some(&machine.process.as_ref()?.core)
        };
        let processes = self.machines.iter().flat_map(|it| &it.process);
        processes.map(|it| &it.core).any(|core| {
            let (data, status) = (core.job_data(shard.job), core.job_status(shard.job));
            let mut replicas = core.shard_replicas(shard).into_iter().filter_map(core_of);
            data.is_some_and(|it| it.release != DataRelease::Nothing)
                && status.is_some_and(|it| it.stop.is_some())
                && !replicas.any(|replica| replica.has_all_facts_of(core, shard))
        })
    }

    /// The shard's digest on every node that any node considers one of its replicas. Eventually all
    /// nodes must agree on the replica set.
    fn replica_digests(&self, shard: ShardId) -> Vec<(NodeId, Option<Hash>)> {
        // Skip duplicated identities, whose two machines are linked to the other nodes in
        // alternation.
        let is_trusted = |id: NodeId| {
            self.untrusted
                .as_ref()
                .is_none_or(|it| self.machines[it.node].id != id)
        };
        let machines = self
            .machines
            .iter()
            .filter(|it| !self.clones.contains_key(&it.id) && is_trusted(it.id));
        let cores =
            machines.filter_map(|machine| Some((machine.id, &machine.process.as_ref()?.core)));
        let replicas: BTreeSet<_> = cores
            .clone()
            .flat_map(|(_, core)| core.shard_replicas(shard))
            .collect();
        cores
            .filter(|(id, _)| replicas.contains(id))
            .map(|(id, core)| (id, core.shard_digest(shard)))
            .collect()
    }

    /// Queries every node (a sample in large swarms) for all jobs and shards, and checks the
    /// responses.
    pub(crate) fn run_final_queries(&mut self) {
        self.query_all_nodes();
        for _ in 1..FINAL_QUERY_ROUNDS_MAX {
            if self.auditor.history().settled || self.violation.is_some() {
                break;
            }
            self.wait_for_convergence();
            self.query_all_nodes();
        }
        self.observe_result_blobs();
        self.observe(&SimObservation::FinalQueriesDone);
    }

    fn query_all_nodes(&mut self) {
        let jobs: Vec<_> = self.clients.submitted.clone();
        let has_unique_identity =
            |node: &usize| !self.clones.contains_key(&self.machines[*node].id);
        let up = (0..self.machines.len()).filter(|node| self.machines[*node].is_up());
        let up: Vec<_> = up
            .filter(has_unique_identity)
            .filter(|node| !self.is_hostile(*node))
            .collect();
        for node in up
            .iter()
            .copied()
            .step_by(up.len().div_ceil(QUERIED_NODES_MAX).max(1))
        {
            for job in &jobs {
                self.send_query(node, Query::Job(*job));
                for shard in self.shards_of(*job) {
                    self.send_query(node, Query::Shard { shard, first: 0 });
                }
            }
        }
        let deadline = self.now() + RESPONSE_TIMEOUT;
        while self.clients.pending_count() > 0 && self.now() < deadline && self.violation.is_none()
        {
            self.run_for(Duration::from_millis(100));
        }
    }

    /// The result blobs that users have seen at the end of the run, and that were not released.
    pub(crate) fn unreleased_results(&self) -> impl Iterator<Item = (JobId, OutputBlob)> + '_ {
        let results = self.clients.result_blobs.iter().copied();
        results.filter(|(job, blob)| {
            let release = self.auditor.history().jobs[job].data.release;
            !release.includes_output(blob.is_intermediate)
        })
    }

    /// Counts the nodes that hold each result blob that users have seen. Skips blobs that were lost
    /// when one of two machines with the same identity was permanently stopped.
    fn observe_result_blobs(&mut self) {
        let results = self.unreleased_results().map(|(_, blob)| blob.hash);
        let required: Vec<_> = results
            .filter(|blob| !self.blobs_lost_with_clones.contains(blob))
            .collect();
        for blob in required {
            let holders = self
                .machines
                .iter()
                .filter(|machine| machine.blobs.contains(&blob))
                .count();
            self.observe(&SimObservation::BlobHolders { blob, holders });
        }
    }
}

fn digests_match(digests: &[(NodeId, Option<Hash>)]) -> bool {
    digests
        .iter()
        .all(|(_, digest)| Some(digest) == digests.first().map(|(_, first)| first))
}
