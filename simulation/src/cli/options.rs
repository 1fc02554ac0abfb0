//! What the user may say about runs.

use std::num::NonZeroUsize;
use std::str::FromStr;

use anyhow::{Context, ensure};
use swarm_simulation::{Bug, FaultSet, Scenario, Sizes, SwarmMode, TASKS};

/// What every run of a command has in common.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Shape {
    /// Nodes in each swarm: a number, or a range from which the seed chooses, such as 3..26 or 3..=25.
    #[arg(long, value_name = "N|A..B", default_value = "5")]
    nodes: Sizes,
    /// About how many tasks are submitted in each run.
    #[arg(long, default_value_t = TASKS)]
    tasks: u32,
    /// Kinds of faults, some of which each seed switches on: `all`, `none`, or names with commas (see `swarm-sim faults --help`).
    #[arg(long, value_name = "SET", default_value_t = FaultSet::all(), hide_default_value = true)]
    faults: FaultSet,
    /// Seconds of faults before the healing; chosen by the seed unless given.
    #[arg(long, value_name = "SECONDS")]
    storm: Option<u64>,
    /// Opens the swarm: nodes join without an invitation.
    #[arg(long, group = "mode")]
    open: bool,
    /// Makes one member of an open swarm hostile: it sends anything that a message can contain. Only the promises that hold beside such a
    /// node are checked.
    #[arg(long, group = "mode")]
    hostile: bool,
    /// Adds an attacker to the closed swarm: a stranger, a volunteer or a machine that is removed sends anything that a message can contain.
    /// Only the promises that hold beside such a node are checked. Where one is removed, disks are not lost.
    #[arg(long, group = "mode")]
    outsider: bool,
    /// Upgrades machines during the storm: each begins with an older program, gets the newer one, and perhaps the older one back. Some jobs
    /// need the newer one.
    #[arg(long, conflicts_with_all = ["hostile", "outsider"])]
    upgrades: bool,
    /// The tasks of some jobs hand over more work, which becomes further jobs.
    #[arg(long)]
    growth: bool,
    /// Gives blobs sizes, and links a bandwidth of 1 to 100 Mbit/s and a queue in which messages wait behind blobs.
    #[arg(long)]
    slow_links: bool,
    /// Plants a bug in the machines or the cores, which must be found.
    #[arg(long, value_enum)]
    bug: Option<Bug>,
}

impl Shape {
    /// The run of a seed.
    pub(crate) fn of(&self, seed: u64) -> Scenario {
        let Self { nodes, tasks, faults, storm, open, hostile, outsider, upgrades, growth, slow_links, bug } =
            self.clone();
        let mode = match (open, hostile, outsider) {
            (true, _, _) => SwarmMode::Open,
            (_, true, _) => SwarmMode::OpenWithHostileMember,
            (_, _, true) => SwarmMode::ClosedWithOutsider,
            _ => SwarmMode::Closed,
        };
        Scenario { seed, nodes: nodes.of(seed), tasks, faults, storm, mode, upgrades, growth, slow_links, bug }
    }

    /// The kinds of faults that may be switched on.
    pub(crate) const fn faults(&self) -> &FaultSet {
        &self.faults
    }
}

/// Many runs.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Many {
    /// The seeds, the last one excluded.
    #[arg(long, value_name = "A..B", default_value = "0..200")]
    seeds: Seeds,
    /// Threads; all cores unless given.
    #[arg(long)]
    threads: Option<usize>,
    #[command(flatten)]
    shape: Shape,
}

impl Many {
    /// Every run.
    pub(crate) fn scenarios(&self) -> Vec<Scenario> {
        (self.seeds.0..self.seeds.1).map(|seed| self.shape.of(seed)).collect()
    }

    /// How many threads run them.
    pub(crate) fn threads(&self) -> usize {
        threads_or_all(self.threads)
    }

    pub(crate) const fn shape(&self) -> &Shape {
        &self.shape
    }
}

/// The given number of threads, or one a core.
pub(crate) fn threads_or_all(threads: Option<usize>) -> usize {
    let cores = || std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    threads.unwrap_or_else(cores)
}

/// A range of seeds, the last one excluded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seeds(pub(crate) u64, pub(crate) u64);

impl FromStr for Seeds {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (first, end) = text.split_once("..").context("expected A..B, such as 0..200")?;
        let seeds = Self(first.parse().context("the first seed")?, end.parse().context("the last seed")?);
        ensure!(seeds.0 < seeds.1, "the range is empty");
        Ok(seeds)
    }
}
