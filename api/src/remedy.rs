//! Remedies that each front end offers in its own syntax.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use swarm_protocol::AttemptStatus;

/// A change to a job's settings that fixes an error: an option of `swarm run`, a key of a job file, or
/// an argument in Python.
///
/// Paths and names may come from a task, so a front end must quote them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", content = "value", rename_all = "snake_case")]
pub enum Remedy {
    /// Send this file or directory.
    Include(String),
    /// Send all of these paths, or have the tasks run without them.
    IncludeOrOmit(Vec<String>),
    /// Have the tasks run without these paths, which cannot be sent.
    Omit(Vec<String>),
    /// Allow the network, or accept that tasks carry on without it.
    AllowNetwork,
    /// Run the tasks without recording the paths that they use.
    DisableTracing,
    /// Name this path in the command or call, which lets tasks write to it.
    NamePath(String),
    /// Ship this program.
    ShipProgram(String),
    /// Ship the software although it is very large.
    ShipAlways,
    /// Pass this environment variable on.
    PassVariable(String),
    /// Allow more memory.
    RaiseMemory,
    /// Allow more time.
    RaiseTimeout,
}

impl Remedy {
    /// The remedy for an attempt that ended with this status.
    pub fn for_status(status: &AttemptStatus) -> Option<Self> {
        match status {
            AttemptStatus::MissingProgram(name) => Some(Self::ShipProgram(name.clone())),
            AttemptStatus::NetworkAttempt => Some(Self::AllowNetwork),
            AttemptStatus::OutOfMemory => Some(Self::RaiseMemory),
            AttemptStatus::TimedOut => Some(Self::RaiseTimeout),
            _ => None,
        }
    }
}
