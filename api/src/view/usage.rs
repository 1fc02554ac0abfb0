//! API response types for how busy the machines of nodes are.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Schema id of a list of [`NodeMachineUsage`].
pub const MACHINE_USAGE_SCHEMA: &str = "swarm.machine-usage/1";

/// The usage of one node's machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeMachineUsage {
    /// The node id (64 hex digits).
    pub node: String,
    /// What the node has measured.
    #[serde(flatten)]
    pub usage: MachineUsage,
}

/// How much of a machine all its programs use, including those that are not tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MachineUsage {
    /// How busy the CPUs were in the last half second, where 100 means all of them.
    pub cpu_percent: u8,
    /// The memory that is not available to new programs, in bytes.
    pub memory_used_bytes: u64,
    /// The machine's memory, in bytes.
    pub memory_total_bytes: u64,
}
