//! API response types for the task timeline of nodes and for the replicas of a job.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use swarm_protocol::JobId;

/// Schema id of a list of [`NodeTaskTimeline`].
pub const RUNS_SCHEMA: &str = "swarm.runs/1";

/// One node's recent and running tasks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeTaskTimeline {
    /// The node id (64 hex digits).
    pub node: String,
    /// The node's task runs, ordered by end time.
    pub runs: Vec<TaskTimelineEntry>,
}

/// A timeline entry: one task, or several consecutive short tasks of one stage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TaskTimelineEntry {
    /// The job ID, as 64 hexadecimal digits.
    #[serde(with = "digits")]
    #[schemars(with = "String")]
    pub job: JobId,
    /// The index of the stage within the job.
    pub stage: u16,
    /// The lowest task index.
    pub first: u32,
    /// The highest task index.
    pub last: u32,
    /// The number of tasks.
    pub tasks: u32,
    /// The number of failed tasks.
    pub failed: u32,
    /// Milliseconds since the run started.
    pub ago_ms: u64,
    /// The run's duration in milliseconds. Absent while it is still running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration_ms: Option<u64>,
    /// The total slot time in milliseconds, which can exceed the run's duration.
    pub busy_ms: u64,
}

/// Serializes a job ID as hex, and validates it when it arrives from another node.
mod digits {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};
    use swarm_protocol::JobId;

    pub(super) fn serialize<S: Serializer>(job: &JobId, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(job)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<JobId, D::Error> {
        JobId::from_hex(&String::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

/// Schema id of a list of [`JobReplicaHolder`].
pub const REPLICAS_SCHEMA: &str = "swarm.replicas/1";

/// A node that stores a replica of a job's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JobReplicaHolder {
    /// The node id (64 hex digits).
    pub node: String,
}
