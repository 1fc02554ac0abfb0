//! The subcommands of `swarm-sim`.

mod bugs;
mod makespan;
mod options;
mod output;
mod totals;

use std::fmt::Write as _;
use std::io::{self, BufWriter};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use swarm_simulation::bench::{self, BenchOptions};
use swarm_simulation::cluster::{self, ClusterFaultTestOptions};
use swarm_simulation::crash_points::{self, CrashTestOptions};
use swarm_simulation::damage::{self, StoreCorruptionTestArgs};
use swarm_simulation::{
    DataTrafficOptions, FaultKindSet, MembershipSimOptions, SimRunReport, SimTraceRecordingMode,
    run, shrink, simulate_data_traffic, simulate_membership, stderr_line,
};

use bugs::PlantedBugSearchArgs;
use makespan::MakespanArgs;
use options::{ScenarioArgs, SeedSweepArgs};
use output::print_line;
use totals::SeedSweepTotals;

/// With at least this many seeds, `swarm-sim faults` requires every fault kind to occur.
const COVERAGE_SEEDS_MIN: usize = 500;

/// Simulate whole swarms deterministically: the seed determines everything in a run.
#[derive(Parser)]
#[command(name = "swarm-sim", version)]
pub(crate) struct SimCli {
    #[command(subcommand)]
    command: SimCliSubcommand,
}

#[derive(Subcommand)]
enum SimCliSubcommand {
    /// Run many seeds: inject faults, then require all acknowledged jobs to finish. Exits with 1 if
    /// an invariant is violated.
    Run {
        #[command(flatten)]
        many: SeedSweepArgs,
        /// Continue after a failing seed.
        #[arg(long)]
        keep_going: bool,
        /// Write each seed's trace hash to this file. Compare the files from before and after a
        /// refactoring to check that behaviour is unchanged.
        #[arg(long, value_name = "FILE")]
        hashes: Option<PathBuf>,
    },
    /// Run many seeds and print how often, and in how many seeds, each fault kind occurred. Exits
    /// with 1 if an invariant is violated, or if a fault kind never occurred in 500 or more seeds.
    #[command(after_long_help = fault_kinds_help())]
    Faults {
        #[command(flatten)]
        many: SeedSweepArgs,
    },
    /// Run one seed and print its trace.
    Replay {
        /// Seed to replay.
        #[arg(long)]
        seed: u64,
        #[command(flatten)]
        shape: ScenarioArgs,
        /// Print one JSON object per line: `time_us`, `node` (null for the whole swarm), `to`
        /// (messages only) and `what`. The last line has `verdict` (null, or the violated
        /// invariant), `trace`, `time_us` and `command`.
        #[arg(long)]
        json: bool,
    },
    /// Minimize a failing seed: find fewer faults, nodes and tasks and a shorter fault phase that
    /// violate the same invariant.
    Shrink {
        /// Seed to minimize.
        #[arg(long)]
        seed: u64,
        #[command(flatten)]
        shape: ScenarioArgs,
    },
    /// Plant each known bug in turn and print the seed that detects it. Exits with 1 if a bug goes
    /// undetected.
    Bugs(PlantedBugSearchArgs),
    /// Run generated jobs on fleets of unlike machines, and compare their makespans with those of an
    /// all-knowing scheduler and of the fleet without its slowest machine. Exits with 1 if a bound is
    /// exceeded too often.
    Makespan(MakespanArgs),
    Membership(MembershipSimOptions),
    DataTraffic(DataTrafficOptions),
    Cluster(ClusterFaultTestOptions),
    CrashPoints(CrashTestOptions),
    Damage(StoreCorruptionTestArgs),
    Bench(BenchOptions),
}

/// Lists all fault kinds for the `--help` text.
fn fault_kinds_help() -> String {
    let mut text = String::from("Fault kinds:\n");
    for fault in FaultKindSet::all().iter() {
        writeln!(text, "  {:<16} {}", fault.name(), fault.help())
            .expect("writing to a String cannot fail");
    }
    text
}

impl SimCli {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self.command {
            SimCliSubcommand::Run {
                many,
                keep_going,
                hashes,
            } => run_seeds(&many, keep_going, hashes.as_deref()),
            SimCliSubcommand::Faults { many } => Ok(count_faults(&many)),
            SimCliSubcommand::Replay {
                seed,
                shape,
                json: false,
            } => Ok(replay(seed, &shape)),
            SimCliSubcommand::Replay {
                seed,
                shape,
                json: true,
            } => Ok(replay_as_json(seed, &shape)),
            SimCliSubcommand::Shrink { seed, shape } => Ok(shrink_seed(seed, &shape)),
            SimCliSubcommand::Bugs(args) => Ok(args.run()),
            SimCliSubcommand::Makespan(args) => Ok(args.run()),
            SimCliSubcommand::Membership(options) => {
                let report = simulate_membership(&options);
                print_line(&report);
                Ok(exit_code(report.passed()))
            }
            SimCliSubcommand::DataTraffic(options) => {
                print_line(&simulate_data_traffic(&options)?);
                Ok(ExitCode::SUCCESS)
            }
            SimCliSubcommand::Cluster(options) => {
                let report = cluster::run_load_test(&options)?;
                print_line(&report);
                Ok(exit_code(report.passed()))
            }
            SimCliSubcommand::CrashPoints(options) => {
                let report = crash_points::run(&options)?;
                print_line(&report);
                Ok(exit_code(report.passed()))
            }
            SimCliSubcommand::Damage(options) => {
                let report = damage::run(&options)?;
                print_line(&report);
                Ok(exit_code(report.passed()))
            }
            SimCliSubcommand::Bench(options) => {
                let report = bench::run(&options)?;
                print_line(&report);
                Ok(exit_code(report.passed()))
            }
        }
    }
}

fn run_seeds(
    args: &SeedSweepArgs,
    keep_going: bool,
    hashes: Option<&Path>,
) -> anyhow::Result<ExitCode> {
    let totals = SeedSweepTotals::run(args, keep_going);
    if let Some(path) = hashes {
        totals
            .write_hashes(path)
            .with_context(|| format!("cannot write the hashes to `{}`", path.display()))?;
    }
    totals.print_speed();
    totals.print_events();
    totals.print_faults(args.scenario_args().faults());
    Ok(exit_code(totals.failed == 0))
}

fn count_faults(args: &SeedSweepArgs) -> ExitCode {
    let totals = SeedSweepTotals::run(args, true);
    totals.print_speed();
    totals.print_faults(args.scenario_args().faults());
    let missing = totals.missing_faults(args.scenario_args().faults());
    let checks_coverage = totals.runs() >= COVERAGE_SEEDS_MIN;
    if checks_coverage && missing != FaultKindSet::none() {
        print_line(&format_args!(
            "faults that never occurred in {} seeds: {missing}",
            totals.runs()
        ));
    }
    exit_code(totals.failed == 0 && (!checks_coverage || missing == FaultKindSet::none()))
}

fn replay(seed: u64, args: &ScenarioArgs) -> ExitCode {
    let report = run(
        &args.scenario(seed),
        SimTraceRecordingMode::Text(Box::new(BufWriter::new(io::stdout()))),
    );
    print_line(&format_args!(
        "trace {:016x}, {} of virtual time",
        report.trace_hash, report.time
    ));
    print_violation(&report);
    exit_code(report.violation.is_none())
}

fn replay_as_json(seed: u64, args: &ScenarioArgs) -> ExitCode {
    let report = run(
        &args.scenario(seed),
        SimTraceRecordingMode::Json(Box::new(BufWriter::new(io::stdout()))),
    );
    let verdict = report
        .violation
        .as_ref()
        .map(|it| serde_json::json!({ "invariant": it.invariant, "time_us": it.at.as_micros(), "what": it.message }));
    let trace = format!("{:016x}", report.trace_hash);
    let time_us = report.time.as_micros();
    let command = report.scenario.replay_command();
    print_line(
        &serde_json::json!({ "verdict": verdict, "trace": trace, "time_us": time_us, "command": command }),
    );
    exit_code(report.violation.is_none())
}

fn shrink_seed(seed: u64, args: &ScenarioArgs) -> ExitCode {
    let smallest = shrink(&args.scenario(seed), |report| {
        stderr_line!("still fails: {}", report.scenario.replay_command())
    });
    let Some(report) = smallest else {
        print_line(&format_args!("seed {seed} violates no invariant"));
        return ExitCode::SUCCESS;
    };
    print_violation(&report);
    ExitCode::FAILURE
}

/// Prints the violated invariant, if any, and the command that reproduces the run.
fn print_violation(report: &SimRunReport) {
    if let Some(violation) = &report.violation {
        print_line(&format_args!(
            "seed {} violated {violation}",
            report.scenario.seed
        ));
        print_line(&format_args!(
            "  to reproduce: {}",
            report.scenario.replay_command()
        ));
    }
}

fn exit_code(passed: bool) -> ExitCode {
    if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
