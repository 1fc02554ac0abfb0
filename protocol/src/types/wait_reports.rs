//! Diagnostic reports about waiting tasks, from which `swarm explain` derives its reasons.
//!
//! Producing a report changes no state. Every list is truncated to [`ITEMS_MAX`] entries and
//! accompanied by its full length.
//!
//! See also: `queries` collects the reports; `reasons` interprets them.

use serde::{Deserialize, Serialize};

use super::TaskIndexSet;
use crate::lattice::{FinishedTaskCounts, Segment};
use crate::{CapturedOutputContent, Epoch, JobId, NodeId, ShardId};

/// Maximum number of entries per list in a report.
pub const ITEMS_MAX: usize = 32;

/// A node's report about a job as a whole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobDiagnosticsReport {
    pub reporter: NodeId,
    /// Whether the reporter holds the job's blobs.
    pub holds_blobs: bool,
    /// Whether the reporter knows a node that holds the job's blobs.
    pub can_be_fetched: bool,
    /// The first unfinished shards of each stage, as far as the node knows.
    pub unfinished: Vec<ShardId>,
    /// The first shards of each stage that contain permanently failed tasks.
    pub failed: Vec<ShardId>,
    /// While the job's submission awaits acknowledgement: how many replicas have stored the job,
    /// and how many must.
    pub submit: Option<(u32, u32)>,
    /// The holders of inputs that no live node has.
    #[serde(default)]
    pub offline_holders: Vec<NodeId>,
}

/// A replica's report about some tasks of one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardDiagnosticsReport {
    pub reporter: NodeId,
    pub shard: ShardId,
    /// Replicas of the shard that the reporter cannot reach.
    pub unreachable: Vec<NodeId>,
    /// Counts of finished tasks in the whole shard.
    pub counts: FinishedTaskCounts,
    /// The states of the first few tasks that have failed attempts, whether or not they will be
    /// retried.
    pub failures: Segment,
    /// Set if the reporter is the shard's arbiter.
    pub arbiter: Option<ArbiterTaskWaitReport>,
}

/// An arbiter's report about some tasks of its shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArbiterTaskWaitReport {
    pub epoch: Epoch,
    /// The indexes of the upstream stages that must finish entirely before this shard can run and,
    /// as far as the arbiter knows, have not.
    pub needs: Vec<u16>,
    /// Tasks that are ready to be granted.
    pub pending: TaskIndexSetSummary,
    /// Milliseconds since a task of the shard was last granted, while tasks wait; measured only for
    /// `timeout.queue`.
    pub waiting_ms: Option<u64>,
    /// The first tasks that are in retry backoff.
    pub delays: Vec<TaskInBackoff>,
    /// Tasks that are waiting for a task of another stage.
    pub blocked: TaskIndexSetSummary,
    /// The upstream task that the first blocked task waits for, as (stage index, task index).
    pub blocked_by: Option<(u16, u32)>,
    pub leases: Vec<ActiveLeaseSummary>,
    /// The number of tasks that have finished running, but whose outcomes or output blobs are still
    /// being replicated.
    pub recording: u32,
    /// Whether the arbiter holds these outcomes back, because it cannot reach a majority.
    #[serde(default)]
    pub lacks_majority: bool,
    /// Nodes to which the arbiter temporarily avoids granting tasks, because tasks failed or were
    /// rejected there, each with the milliseconds remaining.
    pub avoids: Vec<(NodeId, u64)>,
    /// Nodes that ask for tasks and get none, because faster nodes would finish them sooner.
    #[serde(default)]
    pub held_back: Vec<NodeId>,
    /// Whether the job's `max_parallel` allows no more running tasks.
    pub at_parallel_limit: bool,
    /// Another job whose tasks are granted first.
    pub ahead: Option<JobAheadInQueue>,
    /// The load of each node that holds a lease from this arbiter, counting tasks of all jobs.
    pub workers: Vec<WorkerLoad>,
}

/// The size and first index of a set of tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskIndexSetSummary {
    pub tasks: u32,
    /// The first task's index within the stage.
    pub first: u32,
}

/// A task that is in retry backoff.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskInBackoff {
    pub task: u32,
    /// The remaining backoff, in milliseconds.
    pub wait_ms: u64,
    /// The stderr of the last attempt; empty if it was not retained.
    pub stderr: CapturedOutputContent,
}

/// The tasks that one node runs for one arbiter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerLoad {
    pub node: NodeId,
    /// The number of tasks leased to the node.
    pub tasks: u32,
    /// Estimated milliseconds until one of the node's tasks finishes; `None` while there are too
    /// few samples.
    pub free_in_ms: Option<u64>,
}

/// A summary of one active lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActiveLeaseSummary {
    pub worker: NodeId,
    pub tasks: TaskIndexSetSummary,
    /// Milliseconds since the lease was granted, or since the worker last reported a finished task
    /// of it.
    pub since_ms: u64,
}

/// Another job whose tasks are granted first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobAheadInQueue {
    pub job: JobId,
    pub name: String,
    pub priority: i8,
    /// The number of that job's tasks that the arbiter could grant.
    pub tasks: u32,
}

impl TaskIndexSetSummary {
    pub(crate) fn from_set(set: &TaskIndexSet) -> Self {
        Self {
            tasks: set.count(),
            first: set.tasks().next().unwrap_or(0),
        }
    }
}
