//! Fleets of unlike machines, jobs for them, and the schedule of an all-knowing reference.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use fastrand::Rng;

use crate::virtual_time::random;

const SLOTS: RangeInclusive<f64> = 1.0..=64.0;
const SPEEDS: RangeInclusive<f64> = 0.1..=1.0;
const ROUND_TRIP_SECS: RangeInclusive<f64> = 0.0002..=0.05;
const TASKS: RangeInclusive<f64> = 1.0..=5000.0;
/// The durations of tasks on a machine of speed 1.
const TASK_SECS: RangeInclusive<f64> = 0.01..=600.0;
/// How many times as long the long tasks of a two-valued job are as its short ones.
const LONG_TASK_FACTORS: RangeInclusive<f64> = 3.0..=300.0;
/// One in this many machines has too little memory to use all its slots.
const SHORT_OF_MEMORY_ONE_IN: u32 = 8;
/// A job is cut down until it takes this long, or [`WAVES_MIN`] times its longest task. Virtual
/// time is not free, since the nodes exchange heartbeats.
const MAKESPAN_SECS_MAX: f64 = 120.0;
const WAVES_MIN: f64 = 3.0;

/// A machine of a [`MakespanWorkload`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FleetMachine {
    pub slots: u32,
    /// How many tasks fit in the machine's memory at once.
    pub tasks_in_memory: u32,
    /// A task takes its duration divided by this.
    pub speed: f64,
    /// The speed that the machine claims to have.
    pub advertised_speed: f64,
    /// Whether the scheduler can tell `tasks_in_memory` from what the tasks declare.
    pub is_memory_predictable: bool,
}

impl FleetMachine {
    /// An honest machine with enough memory for all its slots.
    pub const fn new(slots: u32, speed: f64) -> Self {
        Self {
            slots,
            tasks_in_memory: slots,
            speed,
            advertised_speed: speed,
            is_memory_predictable: true,
        }
    }

    fn generate(rng: &mut Rng) -> Self {
        let slots = log_uniform(rng, SLOTS).round() as u32;
        let mut machine = Self::new(slots, log_uniform(rng, SPEEDS));
        if rng.u32(..SHORT_OF_MEMORY_ONE_IN) == 0 {
            machine.tasks_in_memory = log_uniform(rng, 1.0..=slots.into()).round() as u32;
        }
        machine
    }
}

/// A fleet, and one job that runs on it without faults.
#[derive(Clone, Debug, PartialEq)]
pub struct MakespanWorkload {
    /// The job is submitted to the first machine.
    pub machines: Vec<FleetMachine>,
    /// The longest round trip between two machines.
    pub round_trip: Duration,
    /// The duration of each task on a machine of speed 1.
    pub durations: Vec<Duration>,
    pub has_side_effects: bool,
}

/// The kinds of job for which different bounds apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkloadClass {
    /// Tasks of equal duration, with or without side effects.
    Equal,
    /// Tasks of unequal duration that may run twice.
    Unequal,
    /// Tasks of unequal duration that must not run twice, so that a long one may be stuck on a slow
    /// machine.
    UnequalWithSideEffects,
}

impl MakespanWorkload {
    /// Generates a fleet of `nodes` machines, of which the last is the slowest, and a job.
    pub fn generate(seed: u64, nodes: usize) -> Self {
        let rng = &mut random::fork(seed, "makespan");
        let mut machines: Vec<_> = (0..nodes).map(|_| FleetMachine::generate(rng)).collect();
        let slowest = (0..nodes).min_by(|a, b| machines[*a].speed.total_cmp(&machines[*b].speed));
        machines.swap(slowest.unwrap_or(0), nodes - 1);
        let mut workload = Self {
            machines,
            round_trip: Duration::from_secs_f64(log_uniform(rng, ROUND_TRIP_SECS)),
            durations: generate_durations(rng),
            has_side_effects: rng.u32(..3) == 0,
        };
        while workload.takes_too_long() {
            let kept = workload.durations.len() * 2 / 3;
            workload.durations.truncate(kept);
        }
        match rng.u32(..4) {
            0 => workload.durations.sort(),
            1 => workload.durations.sort_by(|a, b| b.cmp(a)),
            _ => {}
        }
        workload
    }

    fn takes_too_long(&self) -> bool {
        let limit = MAKESPAN_SECS_MAX.max(WAVES_MIN * self.longest_task().as_secs_f64());
        self.reference_makespan().as_secs_f64() > limit
    }

    /// The same job on the fleet without its last machine, if it has several.
    pub fn without_last_machine(&self) -> Option<Self> {
        let mut smaller = self.clone();
        smaller.machines.pop();
        (!smaller.machines.is_empty()).then_some(smaller)
    }

    pub fn class(&self) -> WorkloadClass {
        let are_equal = self.durations.iter().all(|it| *it == self.durations[0]);
        match (are_equal, self.has_side_effects) {
            (true, _) => WorkloadClass::Equal,
            (false, false) => WorkloadClass::Unequal,
            (false, true) => WorkloadClass::UnequalWithSideEffects,
        }
    }

    /// The makespan of a scheduler that knows all speeds and durations, has no delays, and gives
    /// each task, in order, to the slot that would finish it first.
    pub fn reference_makespan(&self) -> Duration {
        // For each machine, the times at which its slots become free, earliest first.
        let mut free_at: Vec<Vec<Duration>> = self
            .machines
            .iter()
            .map(|it| vec![Duration::ZERO; it.slots.min(it.tasks_in_memory) as usize])
            .collect();
        let mut makespan = Duration::ZERO;
        for duration in &self.durations {
            let end_on = |machine: usize| {
                let end = free_at[machine][0] + duration.div_f64(self.machines[machine].speed);
                (end, machine)
            };
            let Some((end, machine)) = (0..self.machines.len()).map(end_on).min() else {
                break;
            };
            free_at[machine][0] = end;
            free_at[machine].sort();
            makespan = makespan.max(end);
        }
        makespan
    }

    /// How long the longest task takes on the fastest machine.
    pub fn longest_task(&self) -> Duration {
        let fastest = self.machines.iter().map(|it| it.speed).fold(0.0, f64::max);
        let longest = self.durations.iter().max().copied().unwrap_or_default();
        longest.div_f64(fastest)
    }
}

impl fmt::Display for MakespanWorkload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shortest = self.durations.iter().min().copied().unwrap_or_default();
        let longest = self.durations.iter().max().copied().unwrap_or_default();
        let tasks = self.durations.len();
        write!(f, "{tasks} tasks of {shortest:.2?} to {longest:.2?}")?;
        if self.has_side_effects {
            write!(f, " with side effects")?;
        }
        write!(f, ", round trip {:.1?}, slots×speed", self.round_trip)?;
        for machine in &self.machines {
            write!(f, " {}×{:.2}", machine.slots, machine.speed)?;
            if machine.tasks_in_memory < machine.slots {
                write!(f, " (memory for {})", machine.tasks_in_memory)?;
            }
        }
        Ok(())
    }
}

/// Draws equal, log-normal or two-valued durations, in random order.
fn generate_durations(rng: &mut Rng) -> Vec<Duration> {
    let count = log_uniform(rng, TASKS).round() as usize;
    // The lesser of two draws, because long tasks are expensive to simulate.
    let typical = log_uniform(rng, TASK_SECS).min(log_uniform(rng, TASK_SECS));
    let seconds: Vec<f64> = match rng.u32(..3) {
        0 => vec![typical; count],
        1 => {
            let sigma = 0.3 + 1.2 * rng.f64();
            let draw = |_| typical * (sigma * standard_normal(rng)).exp();
            (0..count).map(draw).collect()
        }
        _ => {
            let long = typical * log_uniform(rng, LONG_TASK_FACTORS);
            let long_share = log_uniform(rng, 0.005..=0.5);
            let draw = |_| {
                if rng.f64() < long_share {
                    long
                } else {
                    typical
                }
            };
            (0..count).map(draw).collect()
        }
    };
    let clamp = |seconds: f64| seconds.clamp(*TASK_SECS.start(), *TASK_SECS.end());
    let seconds = seconds.into_iter().map(clamp);
    seconds.map(Duration::from_secs_f64).collect()
}

fn log_uniform(rng: &mut Rng, range: RangeInclusive<f64>) -> f64 {
    range.start() * (range.end() / range.start()).powf(rng.f64())
}

/// The Box–Muller transform.
fn standard_normal(rng: &mut Rng) -> f64 {
    let radius = (-2.0 * (1.0 - rng.f64()).ln()).sqrt();
    radius * (std::f64::consts::TAU * rng.f64()).cos()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_slow_machine(tasks: usize) -> MakespanWorkload {
        MakespanWorkload {
            machines: vec![FleetMachine::new(8, 1.0), FleetMachine::new(4, 0.125)],
            round_trip: Duration::ZERO,
            durations: vec![Duration::from_secs(2); tasks],
            has_side_effects: false,
        }
    }

    #[test]
    fn reference_uses_a_slow_machine_only_if_it_helps() {
        assert_eq!(with_slow_machine(24).reference_makespan().as_secs(), 6);
        assert_eq!(with_slow_machine(68).reference_makespan().as_secs(), 16);
        assert_eq!(with_slow_machine(69).reference_makespan().as_secs(), 18);
    }

    #[test]
    fn reference_uses_only_slots_that_have_memory() {
        let mut workload = with_slow_machine(8);
        workload.machines[0].tasks_in_memory = 2;
        assert_eq!(workload.reference_makespan().as_secs(), 8);
    }
}
