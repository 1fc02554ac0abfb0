//! Checks when a job finishes, rather than whether: runs it without faults on machines of different
//! speeds, and compares its makespan with that of an all-knowing scheduler.
//!
//! See also: `workload` generates fleets and jobs; `summary` states the bounds for many runs.

mod summary;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use swarm_protocol::{LeaseId, NativeCommandProgram, TaskIndexRange, Time};

use crate::virtual_time::clients::{SimStageSpec, TASK_MEMORY_BYTES, simulated_process};
use crate::virtual_time::faults::EnabledFaults;
use crate::virtual_time::invariants::InvariantViolation;
use crate::virtual_time::scenario::{SimAdmissionAndAttackMode, SimScenario};
use crate::virtual_time::tasks::{SimAttempt, SimTaskScript};
use crate::virtual_time::trace::SimTraceRecordingMode;
use crate::virtual_time::world::SimWorld;

pub use self::summary::{MakespanComparison, MakespanSummary};
pub use self::workload::{FleetMachine, MakespanWorkload, WorkloadClass};

/// The time in which the nodes start and discover each other, before the job is submitted.
const WARM_UP: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A run is abandoned after this many times the reference's makespan, plus a minute.
const TIMEOUT_FACTOR: u32 = 200;
/// The longest that a task may wait on one machine while others could run it.
const QUEUE_WAIT_MAX: Duration = Duration::from_secs(5);
/// A run timeout that no task reaches.
const RUN_MS_MAX: u64 = 24 * 3600 * 1000;

/// How a job's attempts used the fleet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MakespanMeasurement {
    /// The time from the submission until every task had finished somewhere.
    pub makespan: Duration,
    /// The slot time of the first attempt of each task to finish.
    pub useful_slot_time: Duration,
    /// The slot time of all other attempts.
    pub lost_slot_time: Duration,
    /// The number of attempts that occupied a slot.
    pub attempts: usize,
    /// The longest that an attempt waited on its machine before it started.
    pub longest_wait: Duration,
}

impl MakespanMeasurement {
    /// The share of the occupied slot time that went to attempts that lost, from 0 to 1.
    pub fn lost_share(&self) -> f64 {
        let total = self.useful_slot_time + self.lost_slot_time;
        self.lost_slot_time.div_duration_f64(total)
    }
}

/// Supplies the durations of the measured job's tasks, and records when their attempts run.
pub(crate) struct MakespanProbe {
    durations: Vec<Duration>,
    submitted_at: Time,
    /// When each lease was handed to its machine's executor.
    accepted: BTreeMap<LeaseId, Time>,
    /// The start time of each running attempt, by machine.
    running: BTreeMap<(usize, SimAttempt), Time>,
    finished: BTreeSet<u32>,
    measurement: MakespanMeasurement,
}

impl MakespanProbe {
    pub(crate) fn on_accepted(&mut self, now: Time, lease: LeaseId) {
        self.accepted.insert(lease, now);
    }

    /// Records that an attempt occupies a slot, and returns its duration at speed 1.
    pub(crate) fn on_started(&mut self, now: Time, node: usize, attempt: SimAttempt) -> Duration {
        self.running.insert((node, attempt), now);
        self.measurement.attempts += 1;
        let wait = now.since(self.accepted[&attempt.lease]);
        self.measurement.longest_wait = self.measurement.longest_wait.max(wait);
        self.durations[attempt.task as usize]
    }

    pub(crate) fn on_finished(&mut self, now: Time, node: usize, attempt: SimAttempt) {
        let Some(started_at) = self.running.remove(&(node, attempt)) else {
            return;
        };
        if self.finished.insert(attempt.task) {
            self.measurement.useful_slot_time += now.since(started_at);
            self.measurement.makespan = now.since(self.submitted_at);
        } else {
            self.measurement.lost_slot_time += now.since(started_at);
        }
    }

    pub(crate) fn on_stopped(
        &mut self,
        now: Time,
        node: usize,
        lease: LeaseId,
        tasks: &[TaskIndexRange],
    ) {
        for task in tasks.iter().flat_map(TaskIndexRange::indexes) {
            if let Some(started_at) = self.running.remove(&(node, SimAttempt { lease, task })) {
                self.measurement.lost_slot_time += now.since(started_at);
            }
        }
    }

    fn is_complete(&self) -> bool {
        self.finished.len() == self.durations.len() && self.running.is_empty()
    }
}

/// Runs a workload in the swarm that `seed` determines.
///
/// # Errors
/// If an invariant is violated, a task with side effects runs twice, a granted task waits long for
/// a slot, or the job does not finish.
pub fn measure_makespan(
    seed: u64,
    workload: &MakespanWorkload,
) -> Result<MakespanMeasurement, InvariantViolation> {
    let scenario = SimScenario::new(seed, workload.machines.len());
    let mut world = SimWorld::for_workload(scenario, workload, SimTraceRecordingMode::HashTimes);
    let measurement = world.run_workload(workload);
    world.violation.map_or(Ok(measurement), Err)
}

/// Runs the workload that a scenario's seed generates. A makespan beyond the loosest bound is a
/// violation.
pub(crate) fn run_generated_workload(
    scenario: &SimScenario,
    trace: SimTraceRecordingMode,
) -> SimWorld {
    let workload = MakespanWorkload::generate(scenario.seed, scenario.nodes);
    let mut world = SimWorld::for_workload(scenario.clone(), &workload, trace);
    world.trace_swarm(format_args!("{workload}"));
    let makespan = world.run_workload(&workload).makespan;
    let bound = summary::loose_bound(&workload);
    if let Some(bound) = bound.filter(|bound| makespan > *bound) {
        let message = format!("{makespan:.1?} instead of at most {bound:.1?} for {workload}");
        world.report_violation("makespan_is_bounded", message);
    }
    world
}

impl SimWorld {
    fn for_workload(
        scenario: SimScenario,
        workload: &MakespanWorkload,
        trace: SimTraceRecordingMode,
    ) -> Self {
        // Invitations would only lengthen the warm-up.
        let scenario = SimScenario {
            mode: SimAdmissionAndAttackMode::Open,
            ..scenario
        };
        let mut world = Self::new(scenario, EnabledFaults::default(), trace);
        let one_way_us = workload.round_trip.as_micros() as u64 / 2;
        world.network.latency_us = (one_way_us / 2, one_way_us);
        for (machine, planned) in world.machines.iter_mut().zip(&workload.machines) {
            machine.slots = planned.slots;
            machine.memory_bytes = u64::from(planned.tasks_in_memory) * TASK_MEMORY_BYTES;
            if planned.is_memory_predictable {
                machine.advertised_memory_bytes = machine.memory_bytes;
            }
            machine.speed = planned.speed;
            machine.advertised_speed = planned.advertised_speed;
        }
        world
    }

    fn run_workload(&mut self, workload: &MakespanWorkload) -> MakespanMeasurement {
        self.run_for(WARM_UP);
        self.makespan_probe = Some(MakespanProbe {
            durations: workload.durations.clone(),
            submitted_at: self.now(),
            accepted: BTreeMap::new(),
            running: BTreeMap::new(),
            finished: BTreeSet::new(),
            measurement: MakespanMeasurement::default(),
        });
        self.submit(0, vec![stage_for(workload)], Some(0));
        let timeout = workload.reference_makespan() * TIMEOUT_FACTOR + Duration::from_secs(60);
        let deadline = self.now() + timeout;
        let is_running = |probe: &MakespanProbe| !probe.is_complete();
        while self.violation.is_none() && self.makespan_probe.as_ref().is_some_and(is_running) {
            self.run_for(POLL_INTERVAL);
            if self.now() > deadline {
                let message = format!("no end after {timeout:.0?} for {workload}");
                self.report_violation("makespan_is_bounded", message);
            }
        }
        let probe = self.makespan_probe.take().expect("it was set above");
        let attempts = probe.measurement.attempts;
        if workload.has_side_effects && attempts > workload.durations.len() {
            let message = format!("{attempts} attempts for {workload}");
            self.report_violation("side_effects_happen_once", message);
        }
        let wait = probe.measurement.longest_wait;
        if workload.machines.len() > 1 && wait > QUEUE_WAIT_MAX {
            let message = format!("a granted task waited for {wait:.1?} in {workload}");
            self.report_violation("granted_tasks_start_soon", message);
        }
        probe.measurement
    }
}

fn stage_for(workload: &MakespanWorkload) -> SimStageSpec {
    let script = SimTaskScript::running_for(Duration::ZERO);
    SimStageSpec {
        process: Some(NativeCommandProgram {
            network: workload.has_side_effects,
            ..simulated_process()
        }),
        run_ms_max: RUN_MS_MAX,
        ..SimStageSpec::simple(workload.durations.len() as u32, script)
    }
}
