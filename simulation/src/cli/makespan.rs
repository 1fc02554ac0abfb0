//! `swarm-sim makespan`: checks how long generated jobs take on fleets of unlike machines.

use std::process::ExitCode;

use clap::Args;
use swarm_simulation::{MakespanComparison, MakespanSummary, NodeCountRange, map_in_order};

use super::exit_code;
use super::options::{SeedRange, threads_or_default};
use super::output::print_line;

#[derive(Args)]
pub(super) struct MakespanArgs {
    /// Range of seeds to run (end exclusive).
    #[arg(long, value_name = "A..B", default_value = "0..1000")]
    seeds: SeedRange,
    /// Number of nodes per fleet, or a range from which the seed chooses.
    #[arg(long, value_name = "N|A..B", default_value = "2..=12")]
    nodes: NodeCountRange,
    /// Print every run, instead of only those that exceed a bound.
    #[arg(long)]
    all: bool,
    /// Number of threads [default: one per CPU].
    #[arg(long)]
    threads: Option<usize>,
}

impl MakespanArgs {
    pub(super) fn run(&self) -> ExitCode {
        let seeds: Vec<u64> = (self.seeds.0..self.seeds.1).collect();
        let compare = |&seed: &u64| {
            let nodes = self.nodes.for_seed(seed);
            MakespanComparison::run(seed, nodes)
                .map_err(|violation| format!("seed {seed} on {nodes} nodes violated {violation}"))
        };
        let mut summary = MakespanSummary::default();
        let mut has_violations = false;
        let threads = threads_or_default(self.threads);
        map_in_order(&seeds, threads, compare, |result| {
            match result {
                Ok(run) => summary.runs.push(run),
                Err(message) => {
                    print_line(&message);
                    has_violations = true;
                }
            }
            true
        });
        if self.all {
            summary.runs.iter().for_each(|run| print_line(run));
        } else {
            summary.outliers().for_each(|run| print_line(run));
        }
        print_line(&summary);
        print_line(&"to trace a run: swarm-sim replay --makespan --seed SEED --nodes NODES");
        exit_code(summary.passed() && !has_violations)
    }
}
