//! API types for the data of jobs: its replication, the space that it takes, and its removal.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use swarm_protocol::JobState;

use super::jobs::JOB_STATE_NAMES;

/// How far a job's data is replicated, and which of it has been released.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JobDataStatus {
    /// Whether the job's inputs are replicated, as far as other trusted nodes were reachable.
    pub acknowledged: bool,
    /// Whether two reachable nodes are known to store the job, and none of its inputs is only on
    /// the submitter. An acknowledged job without a replica still depends on one machine.
    #[serde(default)]
    pub has_replica: bool,
    /// The size of the inputs, except for those small enough to be stored with the job's record.
    pub input_bytes: u64,
    /// The part of `input_bytes` that needs no further copy.
    pub replicated_bytes: u64,
    /// How much more disk space the other nodes need in order to replicate the inputs.
    pub missing_bytes: u64,
    /// Whether a client has reported that it wrote all results.
    pub delivered: bool,
    /// Whether the inputs and intermediate results were deleted to free disk space.
    pub inputs_released: bool,
    /// Whether the delivered results were deleted to free disk space.
    pub results_released: bool,
}

/// The disk space that a node offers to the swarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeDiskSpace {
    /// The most that the node stores.
    pub capacity_bytes: u64,
    /// What it stores now, including caches.
    pub used_bytes: u64,
    /// The space for new data, including what the node can free without asking.
    pub available_bytes: u64,
}

/// Schema id of a list of [`NodeDiskUsageEntry`].
pub const NODE_DISK_USAGE_SCHEMA: &str = "swarm.node-disk-usage/1";

/// The disk usage of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeDiskUsageEntry {
    /// The node id (64 hex digits).
    pub node: String,
    /// The node's display name.
    pub name: String,
    /// The membership state, as in the node list.
    pub state: super::NodeState,
    /// The node's last report of its space. Absent if it has made none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<NodeDiskSpace>,
    /// The size of the inputs that the node holds for jobs. Absent if it is unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub input_bytes: Option<u64>,
    /// The size of the results that the node holds for jobs. Absent if it is unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result_bytes: Option<u64>,
}

/// Schema id of a list of [`JobDiskUsageEntry`].
pub const JOB_DISK_USAGE_SCHEMA: &str = "swarm.job-disk-usage/1";

/// The disk usage of one job, summed over all copies on reachable nodes. A blob that several jobs
/// share counts for each of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JobDiskUsageEntry {
    /// The job's short id, as `NAME-xxxxxxxxxxxx`.
    pub id: String,
    /// The job's full id (64 hex digits).
    pub job: String,
    /// The job's state.
    #[schemars(with = "String", extend("enum" = JOB_STATE_NAMES))]
    pub state: JobState,
    /// When the job was submitted, by the submitting node's clock.
    pub submitted: String,
    /// The size of the copies of its inputs.
    pub input_bytes: u64,
    /// The size of the copies of its results.
    pub result_bytes: u64,
}

impl JobDiskUsageEntry {
    /// The size of all copies of the job's inputs and results.
    pub const fn total_bytes(&self) -> u64 {
        self.input_bytes.saturating_add(self.result_bytes)
    }
}

/// Maximum length of [`PruneJobsRequest::jobs`], which keeps the request below the size limit.
pub const PRUNE_JOBS_MAX: usize = 2048;

/// Selects finished jobs to remove. A job must match all fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PruneJobsRequest {
    /// Only jobs that were submitted at least this many milliseconds ago.
    pub older_than_ms: u64,
    /// Only jobs in one of these states. Empty means any of them.
    #[schemars(with = "Vec<String>", extend("items" = { "enum": ["done", "failed", "cancelled"] }))]
    pub states: Vec<JobState>,
    /// Only jobs with all of these labels: `team=art`, or `team` for any value.
    pub labels: Vec<String>,
    /// Only the jobs with these full ids, such as those of a dry run that a user has confirmed.
    pub jobs: Option<Vec<String>>,
    /// Report what would be removed, and remove nothing.
    pub dry_run: bool,
}

/// Schema id of [`JobRemovalReport`].
pub const JOB_REMOVAL_SCHEMA: &str = "swarm.removed-jobs/1";

/// The outcome of removing jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JobRemovalReport {
    /// The removed jobs, each with the space that it and its later generations took.
    pub items: Vec<JobDiskUsageEntry>,
    /// Whether this is a preview, and nothing was removed.
    pub dry_run: bool,
    /// The short ids of jobs that match, but were not pruned because they set `keep`.
    pub kept: Vec<String>,
    /// The names of the nodes that did not confirm. They delete their copies when they return.
    pub unconfirmed_nodes: Vec<String>,
}
