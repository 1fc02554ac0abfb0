//! API response types for the results that a job takes from earlier jobs.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use swarm_protocol::{Hash, InputSource, StageSpec, StdinSource};

use crate::display::{pluralize, sanitize};

/// Schema id of a list of [`StageReuse`].
pub const REUSE_SCHEMA: &str = "swarm.reuse/1";
/// The size of the largest of the [`scanned_files`] that is read.
pub const SCANNED_FILE_BYTES_MAX: u64 = 4 << 20;

/// How many tasks of a stage are reused, and why the others run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StageReuse {
    /// The stage's name.
    pub stage: String,
    /// The number of tasks in the stage.
    pub tasks: u32,
    /// The number of tasks whose results come from earlier jobs.
    pub reused: u32,
    /// The other tasks, by cause.
    pub reruns: Vec<RerunTasks>,
}

/// The tasks of a stage that run for the same reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RerunTasks {
    /// Why the tasks run.
    pub cause: RerunCause,
    /// The number of tasks.
    pub tasks: u32,
    /// The first items or needed tasks, or what has changed. May be empty.
    pub detail: String,
}

/// Why a task has no earlier result.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum RerunCause {
    /// The stage is never reused.
    Excluded,
    /// Something that the task shares with its stage has changed, such as an input or an argument.
    DefinitionChanged,
    /// The files of the task's item have changed.
    ItemChanged,
    /// The earlier job has no such task.
    New,
    /// The earlier task did not succeed, or its result is gone, truncated or not trusted.
    NoResult,
    /// The task needs another task that runs.
    NeedRuns,
}

/// Results that a retry has kept although the definition of their stage has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OutdatedResults {
    /// The stage's name.
    pub stage: String,
    /// The number of kept results.
    pub tasks: u32,
    /// What has changed, such as ``parameter `size` ``.
    pub changes: Vec<String>,
}

/// The blobs of a stage in which a node looks for the names of context variables.
pub fn scanned_files(stage: &StageSpec) -> impl Iterator<Item = Hash> + '_ {
    let inputs = stage.inputs.iter().filter_map(|input| match input.source {
        InputSource::File(hash) => Some(hash),
        _ => None,
    });
    let stdin = match stage.stdin {
        StdinSource::File(hash) => Some(hash),
        _ => None,
    };
    inputs
        .chain(stdin)
        .chain(stage.program.as_module().map(|module| module.wasm))
}

impl fmt::Display for StageReuse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", sanitize(&self.stage))?;
        if let ([only], 1) = (&self.reruns[..], self.tasks) {
            let detail = sanitize(&only.detail);
            match only.cause {
                RerunCause::Excluded | RerunCause::DefinitionChanged => {
                    return write!(f, "runs again: {detail}");
                }
                RerunCause::NeedRuns => return write!(f, "runs again: it needs {detail}"),
                RerunCause::ItemChanged | RerunCause::New | RerunCause::NoResult => {}
            }
        }
        write!(f, "{} of {} reused", self.reused, self.tasks)?;
        self.reruns
            .iter()
            .try_for_each(|rerun| write!(f, "; {rerun}"))
    }
}

impl fmt::Display for RerunTasks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = match self.cause {
            RerunCause::Excluded | RerunCause::DefinitionChanged => "to run again",
            RerunCause::ItemChanged => "changed",
            RerunCause::New => "new",
            RerunCause::NoResult => "without a usable result",
            RerunCause::NeedRuns => "downstream of a task that runs",
        };
        write!(f, "{} {cause}", self.tasks)?;
        if !self.detail.is_empty() {
            write!(f, " ({})", sanitize(&self.detail))?;
        }
        Ok(())
    }
}

impl fmt::Display for OutdatedResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "keeping {} of `{}` from before the change of {}",
            pluralize(self.tasks.into(), "result"),
            sanitize(&self.stage),
            sanitize(&self.changes.join(", "))
        )
    }
}
