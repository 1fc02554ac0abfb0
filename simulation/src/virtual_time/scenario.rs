//! The parameters that fully determine a simulation run.

use std::str::FromStr;
use std::time::Duration;

use crate::virtual_time::bug::InjectedBugKind;
use crate::virtual_time::faults::FaultKindSet;
use crate::virtual_time::random;

/// The parameters of one simulation run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SimScenario {
    /// The seed for all random choices.
    pub seed: u64,
    /// The number of nodes in the swarm, at least 1.
    pub nodes: usize,
    /// The approximate total number of tasks in all submitted jobs.
    pub tasks: u32,
    /// The allowed fault kinds, of which the seed enables a subset.
    pub faults: FaultKindSet,
    /// The length of the fault phase in seconds, or `None` to derive it from the seed.
    pub fault_phase_secs: Option<u64>,
    /// How nodes are admitted, and whether one of them attacks the others.
    pub mode: SimAdmissionAndAttackMode,
    /// Whether the run includes rolling upgrades, and jobs that require the new version.
    pub upgrades: bool,
    /// Whether the tasks of some jobs spawn dynamic tasks.
    pub dynamic_tasks: bool,
    /// Whether links are very slow and have long queues during the fault phase.
    pub slow_links: bool,
    /// Whether commands have inferred environments, in which some of their tasks fail.
    pub environments: bool,
    /// Whether small stages are long commands with checkpoints.
    pub checkpoints: bool,
    /// Whether all but the first few nodes are temporary, and vanish together during the faults.
    pub temporary_nodes: bool,
    /// Whether to check the makespan of one job on unlike machines, instead of injecting faults.
    pub makespan: bool,
    /// A planted bug, which must cause an invariant violation.
    pub bug: Option<InjectedBugKind>,
}

/// How the nodes of a run are admitted, and whether one of them attacks the others.
///
/// An attacker sends arbitrary messages. Such runs check only the invariants that tolerate an
/// attacker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SimAdmissionAndAttackMode {
    /// Honest nodes that join by invitation, as real nodes do by default.
    #[default]
    Closed,
    /// Honest nodes that admit every peer.
    Open,
    /// A closed swarm attacked by an uninvited node, a volunteer or a removed machine.
    ClosedWithUntrustedNode,
    /// An open swarm that one of its members attacks.
    OpenWithHostileMember,
}

impl SimAdmissionAndAttackMode {
    /// Whether nodes need an invitation.
    pub(crate) const fn is_closed(self) -> bool {
        matches!(self, Self::Closed | Self::ClosedWithUntrustedNode)
    }

    /// Whether one node attacks the others.
    pub(crate) const fn has_attacker(self) -> bool {
        matches!(
            self,
            Self::ClosedWithUntrustedNode | Self::OpenWithHostileMember
        )
    }
}

pub const DEFAULT_NODE_COUNT: usize = 5;
pub const DEFAULT_TASK_COUNT: u32 = 200;
/// The range from which a seed draws the length of the fault phase.
const FAULT_PHASE_SECS: std::ops::RangeInclusive<u64> = 8..=30;

impl SimScenario {
    /// Creates the default scenario for a seed: a closed swarm without attackers, with all fault
    /// kinds allowed.
    pub fn new(seed: u64, nodes: usize) -> Self {
        Self {
            seed,
            nodes,
            tasks: DEFAULT_TASK_COUNT,
            faults: FaultKindSet::all(),
            fault_phase_secs: None,
            mode: SimAdmissionAndAttackMode::default(),
            upgrades: false,
            dynamic_tasks: false,
            slow_links: false,
            environments: false,
            checkpoints: false,
            temporary_nodes: false,
            makespan: false,
            bug: None,
        }
    }

    /// The length of the fault phase in seconds, as configured or derived from the seed.
    pub fn effective_fault_phase_secs(&self) -> u64 {
        self.fault_phase_secs
            .unwrap_or_else(|| random::fork(self.seed, "storm").u64(FAULT_PHASE_SECS))
    }

    pub(crate) fn fault_phase_duration(&self) -> Duration {
        Duration::from_secs(self.effective_fault_phase_secs())
    }

    /// The `swarm-sim` command line that reproduces this run.
    pub fn replay_command(&self) -> String {
        let mut command = format!(
            "swarm-sim replay --seed {} --nodes {}",
            self.seed, self.nodes
        );
        if self.tasks != DEFAULT_TASK_COUNT {
            command += &format!(" --tasks {}", self.tasks);
        }
        if self.faults != FaultKindSet::all() {
            command += &format!(" --faults {}", self.faults);
        }
        if let Some(seconds) = self.fault_phase_secs {
            command += &format!(" --fault-phase {seconds}");
        }
        command += match self.mode {
            SimAdmissionAndAttackMode::Closed => "",
            SimAdmissionAndAttackMode::Open => " --open",
            SimAdmissionAndAttackMode::ClosedWithUntrustedNode => " --outsider",
            SimAdmissionAndAttackMode::OpenWithHostileMember => " --hostile",
        };
        if self.upgrades {
            command += " --upgrades";
        }
        if self.dynamic_tasks {
            command += " --dynamic-tasks";
        }
        if self.slow_links {
            command += " --slow-links";
        }
        if self.environments {
            command += " --environments";
        }
        if self.checkpoints {
            command += " --checkpoints";
        }
        if self.temporary_nodes {
            command += " --temporary-nodes";
        }
        if self.makespan {
            command += " --makespan";
        }
        if let Some(bug) = self.bug {
            command += &format!(" --bug {}", bug.name());
        }
        command
    }
}

/// The number of nodes in a swarm: `N`, or a range from which the seed chooses, such as `3..26` or
/// `3..=25`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeCountRange {
    min: usize,
    max: usize,
}

impl NodeCountRange {
    /// Draws the number of nodes for this seed.
    pub fn for_seed(&self, seed: u64) -> usize {
        random::fork(seed, "nodes").usize(self.min..=self.max)
    }
}

/// The error from parsing a [`NodeCountRange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseNodeCountRangeError {
    /// The text is neither a number nor a range.
    #[error("expected a number of nodes such as 5, or a range such as 3..26 or 3..=25")]
    Malformed,
    /// The range contains no number.
    #[error("the node count range is empty")]
    Empty,
    /// The range includes zero nodes.
    #[error("a swarm needs at least one node")]
    ZeroNodes,
}

impl FromStr for NodeCountRange {
    type Err = ParseNodeCountRangeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = |text: &str| {
            text.trim()
                .parse::<usize>()
                .map_err(|_| ParseNodeCountRangeError::Malformed)
        };
        let (min, max) = match text.split_once("..") {
            None => (number(text)?, number(text)?),
            Some((min, max)) => match max.strip_prefix('=') {
                Some(max) => (number(min)?, number(max)?),
                None => (
                    number(min)?,
                    number(max)?
                        .checked_sub(1)
                        .ok_or(ParseNodeCountRangeError::Empty)?,
                ),
            },
        };
        match (min, max) {
            (0, _) => Err(ParseNodeCountRangeError::ZeroNodes),
            (min, max) if min > max => Err(ParseNodeCountRangeError::Empty),
            _ => Ok(Self { min, max }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::virtual_time::faults::FaultKind;

    #[test]
    fn node_count_range_parses_and_yields_every_value() {
        let sizes: NodeCountRange = "3..=5".parse().unwrap();
        assert_eq!(sizes, "3..6".parse().unwrap());
        let drawn: std::collections::BTreeSet<_> =
            (0..100).map(|seed| sizes.for_seed(seed)).collect();
        assert_eq!(drawn, [3, 4, 5].into());
        assert_eq!("7".parse::<NodeCountRange>().unwrap().for_seed(1), 7);
        assert_eq!(
            "0".parse::<NodeCountRange>(),
            Err(ParseNodeCountRangeError::ZeroNodes)
        );
        assert_eq!(
            "5..5".parse::<NodeCountRange>(),
            Err(ParseNodeCountRangeError::Empty)
        );
        assert_eq!(
            "many".parse::<NodeCountRange>(),
            Err(ParseNodeCountRangeError::Malformed)
        );
    }

    #[test]
    fn replay_command_lists_only_non_default_options() {
        let defaults = SimScenario::new(7, 5);
        assert_eq!(
            defaults.replay_command(),
            "swarm-sim replay --seed 7 --nodes 5"
        );
        let open = SimScenario {
            mode: SimAdmissionAndAttackMode::Open,
            ..defaults.clone()
        };
        assert_eq!(
            open.replay_command(),
            "swarm-sim replay --seed 7 --nodes 5 --open"
        );
        let faults = [FaultKind::Loss, FaultKind::Crash].into_iter().collect();
        let custom = SimScenario {
            tasks: 10,
            faults,
            fault_phase_secs: Some(3),
            bug: Some(InjectedBugKind::ForgetfulDisk),
            ..defaults
        };
        let extra_flags = "--tasks 10 --faults loss,crash --fault-phase 3 --bug forgetful-disk";
        assert_eq!(
            custom.replay_command(),
            format!("swarm-sim replay --seed 7 --nodes 5 {extra_flags}")
        );
    }
}
