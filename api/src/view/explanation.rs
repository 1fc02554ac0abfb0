//! The API response that explains why a job is not done.
//!
//! See also: `swarm_protocol::reasons` derives the reasons, and `display` formats them.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use swarm_protocol::JobState;

use super::ExcludedNodesReport;
use super::jobs::JOB_STATE_NAMES;

/// Schema id of [`JobStatusExplanation`].
pub const EXPLANATION_SCHEMA: &str = "swarm.explanation/1";

/// Why a job, or some of its tasks, are not done.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct JobStatusExplanation {
    /// The job's short id, as `NAME-xxxxxxxxxxxx`.
    pub id: String,
    /// The job's full id (64 hex digits).
    pub job: String,
    /// The job's state.
    #[schemars(with = "String", extend("enum" = JOB_STATE_NAMES))]
    pub state: JobState,
    /// Number of tasks that succeeded.
    pub done: u64,
    /// Total number of tasks.
    pub tasks: u64,
    /// Why the job is not done, with the root cause first.
    pub reasons: Vec<UnfinishedJobReason>,
    /// For each stage, the number of shards (groups of tasks) that were not inspected because a
    /// sample is representative.
    #[serde(default)]
    pub unsampled_shards: BTreeMap<String, u32>,
    /// A hint on what to do next, as a sentence with commands in backticks.
    pub hint: String,
    /// What has to change before the failed tasks can succeed. Absent unless tasks have failed and
    /// the job has finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<JobFailureRemedy>,
    /// The nodes that are left out.
    #[serde(flatten)]
    pub exclusions: ExcludedNodesReport,
}

/// The kind of change that a failed job needs, for clients that generate their own hint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum JobFailureRemedy {
    /// A task exceeded a limit, such as its memory or timeout.
    RaiseLimit,
    /// A node was lost or refused the task, so the same job may succeed.
    Retry,
    /// A task tried to reach the network, which its job does not allow.
    AllowNetwork,
    /// The program or its inputs are at fault.
    FixJob,
}

/// One reason why a job is not done: a message, and evidence whose fields depend on `cause`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct UnfinishedJobReason {
    /// A human-readable description of the reason.
    pub text: String,
    /// The fields `cause`, `stage`, `tasks` and `first`, plus fields specific to the cause.
    #[serde(flatten)]
    pub evidence: serde_json::Map<String, serde_json::Value>,
}
