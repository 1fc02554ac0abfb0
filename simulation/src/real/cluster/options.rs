//! What a user asks of `swarm-sim cluster`.

use std::env;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;

use super::{ClusterError, Kind};

/// Runs real nodes on this machine, kills, stops and cuts them off from each other, and checks all their answers.
///
/// A steady load of modules and native commands whose every output byte is known, faults meanwhile, then calm, a power cut after which the disks
/// of all custodians are compared, and the audit: every node is asked for every acknowledged job.
#[derive(Clone, Debug, Args)]
pub struct ClusterOptions {
    /// Nodes to start
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub nodes: usize,
    /// The `swarm` program [default: the one beside this program, else the one in PATH]
    #[arg(long, value_name = "PATH")]
    pub swarm_bin: Option<PathBuf>,
    /// Chooses the nodes to strike, and the times; the same seed gives a similar run, not the same [default: random, and printed]
    #[arg(long, value_name = "X")]
    pub seed: Option<u64>,
    /// Keep the nodes' directories and their output, to look at them
    #[arg(long)]
    pub keep: bool,
    /// How long to submit jobs, such as 90s or 30m
    #[arg(long, value_name = "TIME", default_value = "90s", value_parser = duration)]
    pub duration: Duration,
    /// Tasks submitted a second
    #[arg(long, value_name = "T", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    pub tasks_per_second: u32,
    /// Faults at random moments, every 2 to 10 seconds.
    ///
    /// At most (N - 1) / 2 nodes are killed, stopped or restarting at a time. A directory is wiped only while all nodes
    /// run and reach each other, and only when in the last 60 s no other was and no cut was healed: what is acknowledged
    /// is on two disks, and the swarm needs that time to bring it onto two again. One cut at a time, which takes network
    /// namespaces, so root, or `unshare -Urnm sh -c 'mount -t tmpfs tmpfs /run && swarm-sim cluster …'`.
    #[arg(long, value_name = "KINDS", value_delimiter = ',', verbatim_doc_comment)]
    pub chaos: Vec<Kind>,
    /// How nodes join, and what they run.
    #[command(flatten)]
    pub setup: SwarmSetup,
}

/// How the nodes of a run join, and what they run. The default is that of users: a closed swarm that runs modules and native commands.
///
/// It is displayed as its flags, each after a space.
#[derive(Clone, Copy, Debug, Default, Args)]
#[command(about = None, long_about = None)]
pub struct SwarmSetup {
    /// Start an open swarm, which runs no native commands
    #[arg(long)]
    pub open: bool,
    /// Run WebAssembly modules alone, for a machine without a sandbox for native commands
    #[arg(long)]
    pub no_commands: bool,
}

impl SwarmSetup {
    /// Whether some jobs run native commands.
    pub(crate) const fn has_commands(self) -> bool {
        !self.open && !self.no_commands
    }
}

impl fmt::Display for SwarmSetup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flags = [(self.open, "--open"), (self.no_commands, "--no-commands")];
        flags.iter().filter(|(is_set, _)| *is_set).try_for_each(|(_, flag)| write!(f, " {flag}"))
    }
}

/// The `swarm` program: `named`, or the one beside this program (for a test: beside its directory), or one in PATH.
pub fn find_swarm(named: Option<&Path>) -> Result<PathBuf, ClusterError> {
    if let Some(named) = named {
        return Ok(named.into());
    }
    let this = env::current_exe().unwrap_or_default();
    let beside = this.ancestors().skip(1).take(2).map(Path::to_owned);
    let path = env::var_os("PATH").unwrap_or_default();
    let candidates = beside.chain(env::split_paths(&path)).map(|dir| dir.join("swarm"));
    candidates.into_iter().find(|program| program.is_file()).ok_or(ClusterError::NoProgram)
}

/// `90s`, `5m`: a unit is required, so that minutes are never taken for seconds.
fn duration(text: &str) -> Result<Duration, String> {
    let units = [("s", 1), ("m", 60), ("h", 3_600)];
    let parsed = units.iter().find_map(|(unit, seconds)| {
        let number: u64 = text.strip_suffix(unit)?.parse().ok()?;
        number.checked_mul(*seconds).map(Duration::from_secs)
    });
    parsed.ok_or_else(|| "a time is a number and a unit, as 90s or 5m".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_need_a_unit() {
        assert_eq!(duration("120s"), Ok(Duration::from_secs(120)));
        assert_eq!(duration("5m"), Ok(Duration::from_secs(300)));
        assert!(["", "5", "s", "-1s", "9999999999999999h"].iter().all(|text| duration(text).is_err()));
    }
}
