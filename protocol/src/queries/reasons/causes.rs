//! Structured reasons why tasks have not succeeded, for JSON output and API clients.
//!
//! Invariants: anything that a client may need to distinguish is a field, and a cause lists the
//! nodes that it concerns.

use serde::Serialize;

use crate::{
    AttemptStatus, CapturedOutputContent, FullResource, MemberLivenessState, PauseReason,
    UnmetRequirement,
};

/// The reason why a group of tasks has not succeeded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TaskStateExplanation {
    /// The stage's name; absent if the reason applies to the whole job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stage: Option<String>,
    /// The number of affected tasks among those examined; 0 if the reason applies to the whole job.
    pub tasks: u64,
    /// The first affected task, such as `tile[3]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first: Option<String>,
    /// The position of that task in its stage, counting from 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_position: Option<u32>,
    /// The array item of the first affected task, if it was looked up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub item: Option<String>,
    #[serde(flatten)]
    pub cause: TaskStateCause,
    /// Milliseconds until the tasks hit their queue timeout, unless a node claims one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue_left_ms: Option<u64>,
}

/// A node's id and display name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct NodeIdAndName {
    /// The node id, as 64 hexadecimal digits.
    pub id: String,
    /// The node's name, or a prefix of its id if the name is unknown.
    pub name: String,
}

/// The cause of a task's current state. Reasons are listed in variant order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "cause", rename_all = "snake_case")]
pub enum TaskStateCause {
    /// The task failed permanently.
    Failed {
        /// The number of attempts made.
        attempts: usize,
        /// The last attempt.
        #[serde(flatten)]
        last: FailedAttemptDetails,
    },
    /// The task succeeded, but it has read a result that was discarded in favour of another.
    Stale,
    /// More tasks failed than the job allows.
    TooManyFailed {
        failed: u32,
        /// The job's failure limit. If absent, the job was stopped because none of its first tasks
        /// succeeded.
        failures_max: Option<u32>,
    },
    /// The task depends on tasks that failed.
    NeedFailed {
        /// The name of the upstream stage.
        needs: String,
    },
    /// A user cancelled the job.
    Cancelled,
    /// The submission is waiting for the job to be replicated to other nodes.
    NotAcknowledged { have: u32, need: u32 },
    /// No node meets the task's requirements.
    NoNode {
        #[serde(flatten)]
        unmet: UnmetRequirement,
    },
    /// All nodes that could run the task are offline.
    NodesGone { nodes: Vec<OfflineNode> },
    /// All nodes that could run the task are paused.
    NodesPaused { nodes: Vec<PausedNode> },
    /// All nodes that could run the task are full or paused. These are the full ones.
    NodesFull { nodes: Vec<FullNode> },
    /// No reachable node has all of the job's modules and inputs.
    BlobsMissing {
        /// The paths of the stage's own inputs, and `module` if it has one.
        files: Vec<String>,
    },
    /// Some inputs are only on these nodes, which are offline. Their tasks wait free of charge.
    InputsOffline { nodes: Vec<NodeIdAndName> },
    /// The shard's replicas are unreachable, so no node can grant its tasks.
    Unreachable { custodians: Vec<NodeIdAndName> },
    /// The tasks failed and are backing off before a retry.
    BackingOff {
        /// The remaining back-off, in milliseconds.
        wait_ms: u64,
        /// The number of the failed attempt, starting at 1.
        attempt: usize,
        /// The maximum number of attempts.
        of: usize,
        #[serde(flatten)]
        last: FailedAttemptDetails,
    },
    /// The job's concurrency limit is reached.
    ParallelReached { parallel_max: u32 },
    /// The nodes are busy, and tasks of another job come first.
    Behind {
        /// The other job's id, as 64 hexadecimal digits.
        job: String,
        name: String,
        /// The number of queued tasks of the other job.
        ahead: u32,
        priority: i8,
    },
    /// All nodes that could run the task are busy.
    Busy {
        nodes: usize,
        /// When a suitable node is likely to have a free slot.
        #[serde(skip_serializing_if = "Option::is_none")]
        free_in_ms: Option<u64>,
    },
    /// The tasks failed on the only free nodes, which are avoided for a short time.
    Avoids {
        nodes: Vec<NodeIdAndName>,
        /// How much longer the nodes are avoided, in milliseconds.
        wait_ms: u64,
    },
    /// The tasks are kept for faster nodes, which are expected to finish them sooner than the idle
    /// ones would.
    WaitsForFasterNodes {
        /// The slower nodes, which are idle on purpose.
        idle: Vec<NodeIdAndName>,
    },
    /// The tasks are about to be granted.
    Starting,
    /// The tasks are running.
    Running { nodes: Vec<RunningTasksSummary> },
    /// The tasks have finished, and their results are being replicated to a second node.
    Recording,
    /// The tasks have finished, but the node that records their results cannot reach a majority of
    /// the permanent nodes, which may be running them too.
    WaitsForMajority,
    /// The tasks are waiting for all tasks of an upstream stage.
    WaitsForStage {
        needs: String,
        /// The number of upstream tasks that remain.
        left: u32,
        /// The total number of tasks in the upstream stage.
        of: u32,
    },
    /// The tasks are waiting for individual tasks of an upstream stage.
    WaitsForTask {
        /// The first upstream task that is awaited.
        needs: String,
    },
    /// The tasks succeeded.
    Done,
}

/// Details of a failed attempt, for display to users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FailedAttemptDetails {
    /// The node that ran the attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeIdAndName>,
    #[serde(skip)]
    pub ending: AttemptStatus,
    /// The attempt's status as text, including any limit that was exceeded.
    #[serde(rename = "ending")]
    pub ended: String,
    /// The last line of the attempt's standard error; empty if there was none, or if the output is
    /// stored as a blob.
    pub said: String,
    /// The attempt's complete standard error.
    #[serde(skip)]
    pub stderr: CapturedOutputContent,
}

/// An offline node that could otherwise run the tasks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct OfflineNode {
    pub node: NodeIdAndName,
    pub state: MemberLivenessState,
}

/// A paused node that could otherwise run the tasks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PausedNode {
    pub node: NodeIdAndName,
    pub reason: PauseReason,
}

/// A full node that could otherwise run the tasks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FullNode {
    pub node: NodeIdAndName,
    pub resource: FullResource,
}

/// A summary of the tasks running on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RunningTasksSummary {
    pub node: NodeIdAndName,
    /// The number of running tasks.
    pub tasks: u32,
    /// Milliseconds since the tasks were granted, or since a task of the batch last finished.
    pub since_ms: u64,
    /// Set if the node is known to lack something that the tasks need.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub download: Option<DownloadProgress>,
}

/// How far a node is with fetching what some tasks need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, serde::Deserialize)]
pub struct DownloadProgress {
    pub content: DownloadContent,
    pub received_bytes: u64,
    pub total_bytes: Option<u64>,
}

/// What a node fetches or prepares for its tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DownloadContent {
    Software,
    Inputs,
    /// The module has arrived, and is being compiled.
    CompiledModule,
}
