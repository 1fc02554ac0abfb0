//! Command-line options that describe simulation runs.

use std::num::NonZeroUsize;
use std::str::FromStr;

use anyhow::{Context, ensure};
use swarm_simulation::{
    DEFAULT_TASK_COUNT, FaultKindSet, InjectedBugKind, NodeCountRange, SimAdmissionAndAttackMode,
    SimScenario,
};

/// Scenario options shared by all runs of one command.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ScenarioArgs {
    /// Number of nodes per swarm, or a range from which the seed chooses, such as 3..26 or 3..=25.
    #[arg(long, value_name = "N|A..B", default_value = "5")]
    nodes: NodeCountRange,
    /// Approximate number of tasks to submit in each run.
    #[arg(long, default_value_t = DEFAULT_TASK_COUNT)]
    tasks: u32,
    /// Fault kinds from which each seed enables a subset: `all`, `none`, or a comma-separated list
    /// (see `swarm-sim faults --help`).
    #[arg(long, value_name = "SET", default_value_t = FaultKindSet::all(), hide_default_value = true)]
    faults: FaultKindSet,
    /// Duration of the fault phase in seconds [default: chosen by the seed].
    #[arg(long, value_name = "SECONDS")]
    fault_phase: Option<u64>,
    /// Simulate an open swarm, which nodes join without an invitation.
    #[arg(long, group = "mode")]
    open: bool,
    /// Make one member of an open swarm hostile, so that it sends arbitrary messages. Only
    /// invariants that tolerate such a node are checked.
    #[arg(long, group = "mode")]
    hostile: bool,
    /// Add an attacker that sends arbitrary messages to the closed swarm: an uninvited node, a
    /// volunteer or a removed machine. Only invariants that tolerate such a node are checked. Runs
    /// with a removed machine lose no disks.
    #[arg(long, group = "mode")]
    outsider: bool,
    /// Perform rolling upgrades during the fault phase: machines start on the old version, are
    /// upgraded, and may be downgraded again. Some jobs require the new version.
    #[arg(long, conflicts_with_all = ["hostile", "outsider"])]
    upgrades: bool,
    /// Let the tasks of some jobs spawn dynamic tasks, which run as follow-up jobs.
    #[arg(long)]
    dynamic_tasks: bool,
    /// Use links of 1 to 100 Mbit/s, on which messages wait behind blobs for seconds. By default,
    /// links have 20 to 1,000 Mbit/s and short queues.
    #[arg(long)]
    slow_links: bool,
    /// Give commands inferred environments, in which some of their tasks fail.
    #[arg(long)]
    environments: bool,
    /// Make small stages long commands, which are checkpointed and restarted from their checkpoints.
    #[arg(long)]
    checkpoints: bool,
    /// Make all but one to three nodes temporary, and let those vanish together.
    #[arg(long, conflicts_with_all = ["open", "hostile", "outsider"])]
    temporary_nodes: bool,
    /// Run one generated job on unlike machines without faults, and check its makespan.
    #[arg(long)]
    makespan: bool,
    /// Plant a known bug in the simulated machines or the protocol core, to check that it is
    /// detected.
    #[arg(long, value_enum)]
    bug: Option<InjectedBugKind>,
}

impl ScenarioArgs {
    /// Builds the scenario for a seed.
    pub(crate) fn scenario(&self, seed: u64) -> SimScenario {
        let Self {
            nodes,
            tasks,
            faults,
            fault_phase: fault_phase_secs,
            open,
            hostile,
            outsider,
            upgrades,
            dynamic_tasks,
            slow_links,
            environments,
            checkpoints,
            temporary_nodes,
            makespan,
            bug,
        } = self.clone();
        let mode = match (open, hostile, outsider) {
            (true, _, _) => SimAdmissionAndAttackMode::Open,
            (_, true, _) => SimAdmissionAndAttackMode::OpenWithHostileMember,
            (_, _, true) => SimAdmissionAndAttackMode::ClosedWithUntrustedNode,
            _ => SimAdmissionAndAttackMode::Closed,
        };
        SimScenario {
            seed,
            nodes: nodes.for_seed(seed),
            tasks,
            faults,
            fault_phase_secs,
            mode,
            upgrades,
            dynamic_tasks,
            slow_links,
            environments,
            checkpoints,
            temporary_nodes,
            makespan,
            bug,
        }
    }

    /// The fault kinds that a seed may enable.
    pub(crate) const fn faults(&self) -> &FaultKindSet {
        &self.faults
    }
}

/// Options for running a range of seeds.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SeedSweepArgs {
    /// Range of seeds to run (end exclusive).
    #[arg(long, value_name = "A..B", default_value = "0..200")]
    seeds: SeedRange,
    /// Number of threads [default: one per CPU].
    #[arg(long)]
    threads: Option<usize>,
    #[command(flatten)]
    shape: ScenarioArgs,
}

impl SeedSweepArgs {
    /// Builds one scenario per seed.
    pub(crate) fn scenarios(&self) -> Vec<SimScenario> {
        (self.seeds.0..self.seeds.1)
            .map(|seed| self.shape.scenario(seed))
            .collect()
    }

    pub(crate) fn threads(&self) -> usize {
        threads_or_default(self.threads)
    }

    pub(crate) const fn scenario_args(&self) -> &ScenarioArgs {
        &self.shape
    }
}

/// Returns the requested number of threads, or one per CPU by default.
pub(crate) fn threads_or_default(threads: Option<usize>) -> usize {
    let cpu_count = || std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    threads.unwrap_or_else(cpu_count)
}

/// A half-open range of seeds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SeedRange(pub(crate) u64, pub(crate) u64);

impl FromStr for SeedRange {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (first, end) = text
            .split_once("..")
            .context("expected A..B, such as 0..200")?;
        let seeds = Self(
            first.parse().context("invalid first seed")?,
            end.parse().context("invalid last seed")?,
        );
        ensure!(seeds.0 < seeds.1, "the seed range is empty");
        Ok(seeds)
    }
}
