//! The bounds that makespans must meet over many generated workloads.
//!
//! *R* is the makespan of the reference scheduler, *L* the duration of the longest task on the
//! fastest machine, and *S* the makespan of the same swarm without its slowest machine.
//!
//! | Tasks | In 95 % | In 99 % | In all |
//! |---|---|---|---|
//! | Equal | 1.25 *R* + 2 s | 1.1 *S* + 2 s | 2 *R* + 2 s |
//! | Unequal, no side effects | 1.25 *R* + *L* + 2 s | 2 *R* + *L* + 2 s, 1.1 *S* + *L* + 2 s | |

use std::fmt;
use std::time::Duration;

use super::{MakespanMeasurement, MakespanWorkload, WorkloadClass, measure_makespan};
use crate::virtual_time::invariants::InvariantViolation;

/// The allowance for submission, heartbeats and round trips.
const LATENCY_ALLOWANCE: Duration = Duration::from_secs(2);
/// The most slot time that may go to attempts that lost, on average over all runs.
const LOST_SHARE_MAX: f64 = 0.1;
const CLASSES: [WorkloadClass; 3] = [
    WorkloadClass::Equal,
    WorkloadClass::Unequal,
    WorkloadClass::UnequalWithSideEffects,
];

/// One generated workload, run with and without its slowest machine.
#[derive(Clone, Debug)]
pub struct MakespanComparison {
    pub seed: u64,
    pub workload: MakespanWorkload,
    pub reference: Duration,
    pub measured: MakespanMeasurement,
    pub without_slowest: Duration,
}

impl MakespanComparison {
    /// Generates and runs the workload of a seed on `nodes` machines.
    ///
    /// # Errors
    /// As [`measure_makespan`].
    pub fn run(seed: u64, nodes: usize) -> Result<Self, InvariantViolation> {
        let workload = MakespanWorkload::generate(seed, nodes);
        let measured = measure_makespan(seed, &workload)?;
        let without_slowest = match workload.without_last_machine() {
            Some(smaller) => measure_makespan(seed, &smaller)?.makespan,
            None => measured.makespan,
        };
        Ok(Self {
            seed,
            reference: workload.reference_makespan(),
            workload,
            measured,
            without_slowest,
        })
    }

    fn ratio_to(&self, baseline: Baseline) -> f64 {
        let makespan = self.measured.makespan;
        makespan.div_duration_f64(self.baseline(baseline))
    }

    const fn baseline(&self, baseline: Baseline) -> Duration {
        match baseline {
            Baseline::Reference => self.reference,
            Baseline::WithoutSlowest => self.without_slowest,
        }
    }

    fn meets(&self, bound: &MakespanBound) -> bool {
        let scaled = self.baseline(bound.baseline).mul_f64(bound.factor);
        self.measured.makespan <= scaled + allowance(&self.workload)
    }
}

impl fmt::Display for MakespanComparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "seed {} on {} nodes: {:.1?}, reference {:.1?}, without the slowest {:.1?}, {:.0} % lost; {}",
            self.seed,
            self.workload.machines.len(),
            self.measured.makespan,
            self.reference,
            self.without_slowest,
            self.measured.lost_share() * 100.0,
            self.workload,
        )
    }
}

#[derive(Clone, Copy, Debug)]
enum Baseline {
    Reference,
    WithoutSlowest,
}

/// A limit of `factor` times a baseline, plus the allowance of the workload's class.
#[derive(Clone, Copy, Debug)]
struct MakespanBound {
    baseline: Baseline,
    factor: f64,
    /// The percentage of runs that must meet the bound.
    percent: usize,
}

fn bounds_of(class: WorkloadClass) -> [MakespanBound; 3] {
    let percents = match class {
        WorkloadClass::Equal => [95, 100, 99],
        WorkloadClass::Unequal => [95, 99, 99],
        WorkloadClass::UnequalWithSideEffects => [0, 0, 0],
    };
    let bound = |baseline, factor, percent| MakespanBound {
        baseline,
        factor,
        percent,
    };
    [
        bound(Baseline::Reference, 1.25, percents[0]),
        bound(Baseline::Reference, 2.0, percents[1]),
        bound(Baseline::WithoutSlowest, 1.1, percents[2]),
    ]
}

fn allowance(workload: &MakespanWorkload) -> Duration {
    match workload.class() {
        WorkloadClass::Equal => LATENCY_ALLOWANCE,
        WorkloadClass::Unequal | WorkloadClass::UnequalWithSideEffects => {
            LATENCY_ALLOWANCE + workload.longest_task()
        }
    }
}

/// The makespan that nearly every run of a workload must meet, if its class has such a bound.
pub(super) fn loose_bound(workload: &MakespanWorkload) -> Option<Duration> {
    let is_bounded = workload.class() != WorkloadClass::UnequalWithSideEffects;
    is_bounded.then(|| workload.reference_makespan() * 2 + allowance(workload))
}

/// The runs of many workloads. It is displayed as a report on each bound.
#[derive(Clone, Debug, Default)]
pub struct MakespanSummary {
    pub runs: Vec<MakespanComparison>,
}

impl MakespanSummary {
    /// Whether all bounds hold, a slow machine helps on average, and little slot time is lost.
    pub fn passed(&self) -> bool {
        let meets_bounds = |class| bounds_of(class).iter().all(|it| self.holds(class, it));
        CLASSES.into_iter().all(meets_bounds)
            && self.geometric_mean_to_smaller_fleet() <= 1.0
            && self.mean_lost_share() <= LOST_SHARE_MAX
    }

    /// The runs that exceed any bound of their class, even if its share allows that.
    pub fn outliers(&self) -> impl Iterator<Item = &MakespanComparison> {
        self.runs.iter().filter(|run| {
            let bounds = bounds_of(run.workload.class());
            bounds.iter().any(|it| it.percent > 0 && !run.meets(it))
        })
    }

    fn of_class(&self, class: WorkloadClass) -> impl Iterator<Item = &MakespanComparison> {
        let runs = self.runs.iter();
        runs.filter(move |run| run.workload.class() == class)
    }

    fn count_meeting(&self, class: WorkloadClass, bound: &MakespanBound) -> usize {
        self.of_class(class).filter(|run| run.meets(bound)).count()
    }

    fn holds(&self, class: WorkloadClass, bound: &MakespanBound) -> bool {
        self.count_meeting(class, bound) * 100 >= self.of_class(class).count() * bound.percent
    }

    fn geometric_mean_to_smaller_fleet(&self) -> f64 {
        let runs = self.runs.iter();
        let logarithms = runs.map(|run| run.ratio_to(Baseline::WithoutSlowest).ln());
        (logarithms.sum::<f64>() / self.runs.len() as f64).exp()
    }

    fn mean_lost_share(&self) -> f64 {
        let shares = self.runs.iter().map(|run| run.measured.lost_share());
        shares.sum::<f64>() / self.runs.len() as f64
    }

    fn write_class(&self, f: &mut fmt::Formatter<'_>, class: WorkloadClass) -> fmt::Result {
        let runs = self.of_class(class).count();
        writeln!(f, "{class:?}, {runs} runs")?;
        for baseline in [Baseline::Reference, Baseline::WithoutSlowest] {
            // In shorter jobs, a ratio only shows the latency of a submission.
            let long = self.of_class(class);
            let long = long.filter(|run| run.reference >= LATENCY_ALLOWANCE);
            let mut ratios: Vec<_> = long.map(|run| run.ratio_to(baseline)).collect();
            ratios.sort_by(f64::total_cmp);
            write!(
                f,
                "  ratio to {baseline:?}, jobs over {LATENCY_ALLOWANCE:?}:"
            )?;
            for percentile in [50, 95, 99, 100] {
                let rank = (ratios.len() * percentile).div_ceil(100);
                if let Some(ratio) = ratios.get(rank.saturating_sub(1)) {
                    write!(f, " p{percentile} {ratio:.2}")?;
                }
            }
            writeln!(f)?;
        }
        for bound in bounds_of(class) {
            let MakespanBound {
                baseline,
                factor,
                percent,
            } = bound;
            let met = self.count_meeting(class, &bound);
            let verdict = match (percent, self.holds(class, &bound)) {
                (0, _) => String::new(),
                (_, true) => format!(" (at least {percent} %: ok)"),
                (_, false) => format!(" (at least {percent} %: FAILED)"),
            };
            writeln!(
                f,
                "  within {factor} × {baseline:?} + allowance: {met}{verdict}"
            )?;
        }
        Ok(())
    }
}

impl fmt::Display for MakespanSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for class in CLASSES {
            self.write_class(f, class)?;
        }
        writeln!(
            f,
            "geometric mean of the ratio to WithoutSlowest: {:.3} (at most 1)",
            self.geometric_mean_to_smaller_fleet()
        )?;
        write!(
            f,
            "mean share of slot time in attempts that lost: {:.1} % (at most {:.0} %)",
            self.mean_lost_share() * 100.0,
            LOST_SHARE_MAX * 100.0
        )
    }
}
