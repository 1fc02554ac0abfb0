//! The API response to a dry run: the tasks that a job file would create, and where they would run.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Serialize;

use super::ExcludedNodesReport;

/// Schema id of [`JobDryRunResponse`].
pub const PLAN_SCHEMA: &str = "swarm.plan/1";

/// The result of a dry run: the job that a job file would create.
#[derive(Debug, Serialize, JsonSchema)]
pub struct JobDryRunResponse {
    /// With reuse, which results would come from earlier jobs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reuse: Vec<super::StageReuse>,
    /// The job's name.
    pub name: String,
    /// Total number of tasks.
    pub tasks: u64,
    /// The stages, in the order of the spec.
    pub stages: Vec<PlannedStage>,
    /// Number of blobs (modules, inputs and item lists) that are uploaded unless the swarm already
    /// has them.
    pub blobs: usize,
    /// Total size of the job's blobs in bytes.
    pub blobs_bytes: u64,
    /// The input files that would be sent, by their paths in the job file, with their sizes in bytes.
    pub files: BTreeMap<String, u64>,
    /// The nodes that are left out.
    #[serde(flatten)]
    pub exclusions: ExcludedNodesReport,
}

/// One stage of a planned job.
#[derive(Debug, Serialize, JsonSchema)]
pub struct PlannedStage {
    /// The stage's name.
    pub name: String,
    /// Number of tasks in the stage.
    pub tasks: u32,
    /// The stage's dependencies, such as `tile` or `tile of the same x`.
    pub needs: Vec<String>,
    /// The hash of the stage's module (64 hex digits). Absent if the stage runs a command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub module: Option<String>,
    /// The installed program that the stage runs instead of a module.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// The module's size in bytes. Absent if the job file references the module by hash.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub module_bytes: Option<u64>,
    /// Where the stage's tasks would run now, in proportion to each node's slots.
    pub placement: Vec<NodeTaskCountEstimate>,
    /// Why no node can run the stage, if none can.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unschedulable_reason: Option<String>,
}

/// The estimated number of a stage's tasks that one node would run.
#[derive(Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct NodeTaskCountEstimate {
    /// The node id (64 hex digits).
    pub node: String,
    /// The node's display name.
    pub name: String,
    /// Estimated number of tasks.
    pub tasks: u32,
}
