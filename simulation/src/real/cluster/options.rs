//! Command-line options of `swarm-sim cluster`.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fmt};

use clap::Args;

use super::{ChaosFault, TestClusterError};

/// Run real nodes on this machine under load, inject faults, and verify every response.
///
/// Submits modules and native commands with known output at a steady rate while injecting faults.
/// After the swarm has recovered, kills all nodes, compares the replicas on disk, restarts the
/// nodes, and queries each one for every acknowledged job.
#[derive(Clone, Debug, Args)]
pub struct ClusterFaultTestOptions {
    /// Number of nodes to start
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub nodes: usize,
    /// Path to the `swarm` binary [default: next to this executable, or in PATH]
    #[arg(long, value_name = "PATH")]
    pub swarm_bin: Option<PathBuf>,
    /// Seed for fault targets and timing; the same seed gives a similar run, not an identical one
    /// [default: random, and printed]
    #[arg(long, value_name = "X")]
    pub seed: Option<u64>,
    /// Keep the nodes' data directories and logs for inspection
    #[arg(long)]
    pub keep: bool,
    /// How long to submit jobs, such as 90s or 30m
    #[arg(long, value_name = "TIME", default_value = "90s", value_parser = parse_duration)]
    pub duration: Duration,
    /// Tasks to submit per second
    #[arg(long, value_name = "T", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    pub tasks_per_second: u32,
    /// Faults to inject at random, every 2 to 10 seconds.
    ///
    /// At most (N - 1) / 2 nodes are killed, stopped or restarting at a time. A data directory is
    /// wiped only while all nodes are up and connected, and at least 60 s after the last wipe or
    /// healed partition, so that the swarm can restore two copies of all acknowledged data. There
    /// is at most one partition at a time. Partitions use network namespaces, so they require root
    /// or `unshare -Urnm sh -c 'mount -t tmpfs tmpfs /run && swarm-sim cluster …'`.
    #[arg(
        long,
        value_name = "KINDS",
        value_delimiter = ',',
        verbatim_doc_comment
    )]
    pub chaos: Vec<ChaosFault>,
    /// The swarm's admission mode and task types.
    #[command(flatten)]
    pub setup: TestSwarmConfig,
}

/// The admission mode and task types of a test swarm. The default matches production: a closed
/// swarm that runs modules and native commands.
///
/// `Display` prints the equivalent flags, each preceded by a space.
#[derive(Clone, Copy, Debug, Default, Args)]
#[command(about = None, long_about = None)]
pub struct TestSwarmConfig {
    /// Start an open swarm, which runs no native commands
    #[arg(long)]
    pub open: bool,
    /// Run only WebAssembly modules, for machines without a sandbox for native commands
    #[arg(long)]
    pub no_commands: bool,
}

impl TestSwarmConfig {
    /// Whether some jobs run native commands.
    pub(crate) const fn has_commands(self) -> bool {
        !self.open && !self.no_commands
    }
}

impl fmt::Display for TestSwarmConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flags = [(self.open, "--open"), (self.no_commands, "--no-commands")];
        flags
            .iter()
            .filter(|(is_set, _)| *is_set)
            .try_for_each(|(_, flag)| write!(f, " {flag}"))
    }
}

/// Locates the `swarm` binary: `explicit` if given, else next to this executable (or one directory
/// up, for tests), else in PATH.
pub fn find_swarm(explicit: Option<&Path>) -> Result<PathBuf, TestClusterError> {
    if let Some(explicit) = explicit {
        return Ok(explicit.into());
    }
    let current_exe = env::current_exe().unwrap_or_default();
    let nearby_dirs = current_exe.ancestors().skip(1).take(2).map(Path::to_owned);
    let path = env::var_os("PATH").unwrap_or_default();
    let candidates = nearby_dirs
        .chain(env::split_paths(&path))
        .map(|dir| dir.join("swarm"));
    candidates
        .into_iter()
        .find(|program| program.is_file())
        .ok_or(TestClusterError::BinaryNotFound)
}

/// Parses a duration such as `90s` or `5m`. The unit is required, so minutes cannot be mistaken for
/// seconds.
fn parse_duration(text: &str) -> Result<Duration, String> {
    let units = [("s", 1), ("m", 60), ("h", 3_600)];
    let parsed = units.iter().find_map(|(unit, seconds)| {
        let number: u64 = text.strip_suffix(unit)?.parse().ok()?;
        number.checked_mul(*seconds).map(Duration::from_secs)
    });
    parsed.ok_or_else(|| "expected a number and a unit, such as 90s or 5m".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_requires_a_unit() {
        assert_eq!(parse_duration("120s"), Ok(Duration::from_secs(120)));
        assert_eq!(parse_duration("5m"), Ok(Duration::from_secs(300)));
        assert!(
            ["", "5", "s", "-1s", "9999999999999999h"]
                .iter()
                .all(|text| parse_duration(text).is_err())
        );
    }
}
