//! The API's request and response types, shared by the server, the client and `-o json` output.
//!
//! Invariants:
//! - Every document has a schema, which only ever gains fields.
//! - Timestamps are RFC 3339, and `*_ms` and `*_bytes` fields are integers.

mod admission;
mod blobs;
mod commands;
mod events;
mod exclusions;
mod explanation;
mod jobs;
mod modules;
mod nodes;
mod parts;
mod plan;
mod reuse;
mod runs;
mod storage;
mod tasks;
mod tokens;
mod usage;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use swarm_protocol::Hash;

pub use self::admission::{
    CLOSED_SCHEMA, ConnectNodeRequest, DependentNodes, INVITATION_SCHEMA, InviteRequest,
    InviteResponse, MakeSwarmInviteOnlyResponse, NodeRemovalResponse, NodeRole, REMOVED_SCHEMA,
    REVOKED_SCHEMA, RevokeInvitesResponse,
};
pub use self::blobs::{
    BATCH_BLOBS_MAX, BATCH_CONTENT_BYTES_MAX, BLOB_SCHEMA, BLOBS_SCHEMA, BlobAvailability,
    BlobHashes, BlobInfo, BlobListEntry, BlobPresence, COLLECTED_SCHEMA, GcReport, STORED_SCHEMA,
    VERIFIED_SCHEMA,
};
pub use self::commands::{NodeCommandLimitation, RunnableCommands};
pub use self::events::{EVENTS_SCHEMA, StageTaskRange, StateChangeEventView};
pub use self::exclusions::{ExcludedNode, ExcludedNodesReport};
pub use self::explanation::{
    EXPLANATION_SCHEMA, JobFailureRemedy, JobStatusExplanation, UnfinishedJobReason,
};
pub use self::jobs::{
    JOB_SCHEMA, JOBS_SCHEMA, JobDetail, JobListEntry, JobRetryScope, JobStageSummary,
    RepeatTasksRequest, SubmitResponse, WorkspaceBlobHashes,
};
pub use self::modules::{MODULES_SCHEMA, PublishModuleRequest, PublishedModuleInfo};
pub use self::nodes::{
    BlobScrubStatus, BlobTransferTotals, ChangeLabelsRequest, DRAINED_SCHEMA, DrainResponse,
    NODE_SCHEMA, NODES_SCHEMA, NodeListEntry, NodePause, NodeState, NodeStatus, RosterRole,
    STATUS_SCHEMA,
};
pub use self::parts::{RunInputState, RunParts, run_digits};
pub use self::plan::{JobDryRunResponse, NodeTaskCountEstimate, PLAN_SCHEMA, PlannedStage};
pub use self::reuse::{
    OutdatedResults, REUSE_SCHEMA, RerunCause, RerunTasks, SCANNED_FILE_BYTES_MAX, StageReuse,
    scanned_files,
};
pub use self::runs::{
    JobReplicaHolder, NodeTaskTimeline, REPLICAS_SCHEMA, RUNS_SCHEMA, TaskTimelineEntry,
};
pub use self::storage::{
    JOB_DISK_USAGE_SCHEMA, JOB_REMOVAL_SCHEMA, JobDataStatus, JobDiskUsageEntry, JobRemovalReport,
    NODE_DISK_USAGE_SCHEMA, NodeDiskSpace, NodeDiskUsageEntry, PRUNE_JOBS_MAX, PruneJobsRequest,
};
pub use self::tasks::{
    AttemptResourceUsageView, ITEM_LABELS_SCHEMA, InlineOrBlobOutput, LOG_CHUNK_BYTES_MAX,
    LiveAccessesResponse, LogChunkResponse, OutputFileListEntry, RUNNING_SCHEMA, RunningTask,
    TaskEndState, TaskItemLabel, TaskListEntry, TaskRangeListEntry,
};
pub use self::tokens::{
    ApiTokenListEntry, CreateApiTokenRequest, CreatedApiToken, TOKEN_SCHEMA, TOKENS_SCHEMA,
};
pub use self::usage::{MACHINE_USAGE_SCHEMA, MachineUsage, NodeMachineUsage};
use crate::{ApiError, ErrorCode};

/// A list response, tagged with the schema id of its items.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ListOf{T}")]
pub struct ListResponse<T> {
    /// The schema id of the items, such as `swarm.nodes/1`.
    pub schema: String,
    /// The list's entries.
    pub items: Vec<T>,
}

impl<T> ListResponse<T> {
    pub fn new(schema: &str, items: Vec<T>) -> Self {
        Self {
            schema: schema.into(),
            items,
        }
    }
}

/// Parses a hex-encoded hash from an API response.
pub fn parse_hash(hex: &str) -> Result<Hash, ApiError> {
    Hash::from_hex(hex).map_err(|error| {
        ApiError::with_cause(
            ErrorCode::Bug,
            "invalid hash in the node's response",
            &error,
        )
    })
}
