//! API response types for jobs and their stages.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::de::{Error as _, Unexpected};
use serde::{Deserialize, Deserializer, Serialize};
use swarm_protocol::workspace::RunPart;
use swarm_protocol::{JobState, NodeId};

use super::{ExcludedNodesReport, OutdatedResults, StageReuse};
use crate::display::SHORT_ID_DIGITS;

/// The serialized names of the [`JobState`] variants.
pub(super) const JOB_STATE_NAMES: [&str; 5] =
    ["running", "stopping", "done", "failed", "cancelled"];

/// Schema id of a list of [`JobListEntry`].
pub const JOBS_SCHEMA: &str = "swarm.jobs/1";

/// A job's entry in the job list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct JobListEntry {
    /// The job's short id, as `NAME-xxxxxxxxxxxx`.
    #[serde(deserialize_with = "deserialize_short_id")]
    pub id: String,
    /// The job's full id (64 hex digits).
    pub job: String,
    /// The job's name.
    pub name: String,
    /// The job's state.
    #[schemars(with = "String", extend("enum" = JOB_STATE_NAMES))]
    pub state: JobState,
    /// Total number of tasks.
    pub tasks: u64,
    /// Number of tasks that succeeded.
    pub done: u64,
    /// Number of tasks that failed permanently.
    pub failed: u64,
    /// Number of cancelled tasks.
    pub cancelled: u64,
    /// When the job was submitted, by the submitting node's clock.
    pub submitted: String,
    /// The id of the node to which the job was submitted.
    pub submitter: String,
    /// User-defined labels for display and filtering.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Tasks of jobs with a higher priority are scheduled first.
    #[serde(default)]
    pub priority: i8,
    /// The size of all copies of the job's inputs and results. Present only with `sizes=true`, if
    /// the nodes respond in time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
}

impl JobListEntry {
    /// Whether the job has finished.
    pub const fn is_finished(&self) -> bool {
        self.state.is_terminal()
    }

    /// The job's place in a run whose input was streamed.
    pub fn part(&self) -> Option<RunPart> {
        RunPart::of(&self.labels)
    }

    /// Includes the next generation of dynamic tasks, or the next part, in the counts and the state. The whole
    /// is unfinished while any generation is, and has succeeded only if all have.
    pub fn add_generation(&mut self, next: &Self) {
        self.tasks += next.tasks;
        self.done += next.done;
        self.failed += next.failed;
        self.cancelled += next.cancelled;
        self.size_bytes = self.size_bytes.map(|it| it + next.size_bytes.unwrap_or(0));
        if self.state == JobState::Done || (self.is_finished() && !next.is_finished()) {
            self.state = next.state;
        }
    }

    /// Returns the number of tasks that succeeded, failed or were cancelled.
    pub const fn finished(&self) -> u64 {
        self.done + self.failed + self.cancelled
    }
}

/// Schema id of [`JobDetail`].
pub const JOB_SCHEMA: &str = "swarm.job/1";

/// A job with its stages.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct JobDetail {
    /// The fields that also appear in the job list.
    #[serde(flatten)]
    pub item: JobListEntry,
    /// A human-readable description of the job.
    pub description: String,
    /// How long results are retained after the job finishes, in milliseconds.
    #[serde(default)]
    pub keep_ms: u64,
    /// Whether the job sets `keep`, so that its data is neither released nor pruned.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_explicit_keep: bool,
    /// Whether volunteers may run the job's tasks, which makes all of its results untrusted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub volunteers: bool,
    /// How many of the job's tasks may run at once, if that is limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_parallel: Option<u32>,
    /// The value of `seed` with which another job gets the same random numbers.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub seed: String,
    /// The stages, in the order of the spec.
    pub stages: Vec<JobStageSummary>,
    /// For a job with dynamic tasks, the id of the job that runs the next generation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_generation: Option<String>,
    /// The nodes that are left out.
    #[serde(flatten)]
    pub exclusions: ExcludedNodesReport,
}

/// One stage of a job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct JobStageSummary {
    /// The stage's name.
    #[serde(deserialize_with = "deserialize_directory_name")]
    pub name: String,
    /// Whether the stage is an array, whose tasks are named `NAME[INDEX]`.
    pub array: bool,
    /// Total number of tasks.
    pub tasks: u32,
    /// Index of the stage's first task. With dynamic tasks, numbering continues from earlier
    /// generations.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub first_index: u32,
    /// How many of the stage's first tasks run calls of a fork and join. Their failures go to the
    /// parents of those calls.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub fork_join_tasks: u32,
    /// Number of tasks that succeeded.
    pub done: u32,
    /// Number of tasks that failed permanently.
    pub failed: u32,
    /// Number of cancelled tasks.
    pub cancelled: u32,
    /// The stage's declared output paths.
    pub outputs: Vec<String>,
    /// Indexes of the stages that this stage depends on.
    #[serde(default)]
    pub needs: Vec<u16>,
    /// Whether the stage's results only feed later stages, so that they are released with the
    /// job's inputs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub intermediate: bool,
    /// The hash of the blob that lists the tasks' items, if the stage has such a list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub items: Option<String>,
    /// Present if the tasks run in a copy of the submitter's directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workspace: Option<WorkspaceBlobHashes>,
}

/// The blobs that describe a stage's workspace, each as a BLAKE3 hash (64 hex digits).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WorkspaceBlobHashes {
    /// The files and the environment that all tasks share.
    pub manifest: String,
    /// The command lines and files of each task.
    pub tasks: String,
    /// How a client prints and delivers the results. Present only for `swarm run`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delivery: Option<String>,
}

impl JobDetail {
    /// Whether the job's files are changes to a workspace: those of `swarm run` or of Python calls.
    pub fn has_workspace(&self) -> bool {
        self.stages.iter().any(|stage| stage.workspace.is_some())
    }

    /// Returns the workspace of a job that `swarm run` submitted. All of its stages share one.
    pub fn workspace(&self) -> Option<&WorkspaceBlobHashes> {
        let workspace = self.stages.first()?.workspace.as_ref();
        workspace.filter(|blobs| blobs.delivery.is_some())
    }
}

pub(super) const fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// The response to a job submission or retry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SubmitResponse {
    /// The job's short id, as `NAME-xxxxxxxxxxxx`.
    #[serde(deserialize_with = "deserialize_short_id")]
    pub id: String,
    /// The job's full id (64 hex digits).
    pub job: String,
    /// Number of tasks whose results are reused from an earlier job.
    #[serde(default)]
    pub reused_tasks: u64,
    /// For a job with reuse, why its other tasks run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reuse: Vec<StageReuse>,
    /// For a retry, the kept results that were made with other settings.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outdated: Vec<OutdatedResults>,
    /// Whether the job is replicated. Can be false only with `attached` or `wait_ms`.
    #[serde(default)]
    pub acknowledged: bool,
}

/// The tasks of a finished job that are to run again on trusted nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RepeatTasksRequest {
    /// The index of the stage.
    pub stage: u16,
    /// The indexes of the tasks in that stage; at least one.
    pub tasks: std::collections::BTreeSet<u32>,
}

/// Which tasks of a job a retry reruns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobRetryScope {
    /// Rerun all tasks.
    All,
    /// Rerun the tasks that did not succeed or whose array item (per-task parameter) differs in the
    /// new job spec, and their dependents.
    FailedOrChanged,
    /// Like [`Self::FailedOrChanged`], plus all tasks of the named stage and their dependents.
    Stage(String),
    /// Like [`Self::FailedOrChanged`], plus the tasks whose results came from the given node.
    ProducedBy(NodeId),
    /// Like [`Self::FailedOrChanged`], plus the tasks whose results no reachable node has.
    Missing,
}

/// Clients name directories after stages and jobs, so a node must not be able to make them paths.
fn deserialize_directory_name<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    let name = String::deserialize(input)?;
    match name.is_empty() || name.starts_with('.') || name.contains('/') {
        true => Err(D::Error::invalid_value(Unexpected::Str(&name), &"a name")),
        false => Ok(name),
    }
}

/// The digits keep the id from being the name of a directory that the user has.
fn deserialize_short_id<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    let id = deserialize_directory_name(input)?;
    let digits = id.rsplit_once('-').map_or("", |(_, digits)| digits);
    match digits.len() == SHORT_ID_DIGITS && digits.bytes().all(|it| it.is_ascii_hexdigit()) {
        true => Ok(id),
        false => Err(D::Error::invalid_value(Unexpected::Str(&id), &"a job id")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn node_cannot_choose_a_directory_with_a_job_id() {
        let parse = |id| serde_json::from_value::<SubmitResponse>(json!({ "id": id, "job": "" }));
        assert!(parse("render-0123456789ab").is_ok());
        for id in ["/home/anna", "../a-0123456789ab", "bin", ""] {
            assert!(parse(id).is_err(), "{id}");
        }
    }

    #[test]
    fn stage_name_is_no_path_and_not_hidden() {
        assert!(deserialize_directory_name(json!("render")).is_ok());
        for name in [".ssh", "..", "a/b"] {
            assert!(deserialize_directory_name(json!(name)).is_err(), "{name}");
        }
    }
}
