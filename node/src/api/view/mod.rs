//! The documents of the API: one type each, the same for the server, the client and `-o json`.
//!
//! Always true: a document has a schema, which only gains fields. Times are RFC 3339; `*_ms` and `*_bytes` are integers.

mod admission;
mod blobs;
mod explanation;
mod jobs;
mod modules;
mod nodes;
mod plan;
mod runs;
mod tasks;
mod tokens;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use swarm_protocol::Hash;

pub(crate) use self::admission::{
    CLOSED, Closed, INVITATION, Invite, Invited, NodeRole, REMOVED, REVOKED, Removed, Revoked,
};
pub(crate) use self::blobs::{BLOB, BLOBS, BlobItem, BlobNames, BlobStat, COLLECTED, STORED, Stored, VERIFIED};
pub(crate) use self::explanation::{EXPLANATION, Explanation, ReasonItem};
pub(crate) use self::jobs::{JOB, JOBS, JobDetail, JobItem, StageItem, Submitted};
pub(crate) use self::modules::{MODULES, ModuleItem, PublishModule};
pub(crate) use self::nodes::{DRAINED, Drained, NODE, NODES, NodeItem, NodeStatus, STATUS, Scrub, Transfers};
pub(crate) use self::plan::{PLAN, Place, Planned, PlannedStage};
pub(crate) use self::runs::{KEEPERS, Keeper, NodeRuns, RUNS};
pub(crate) use self::tasks::{Bytes, Ended, Output, RUNNING, RunningTask, TaskNews, TaskRun};
pub(crate) use self::tokens::{NewToken, TOKEN, TOKENS, TokenItem, TokenRequest};
use crate::api::{Code, Failure};
pub(crate) use crate::blobs::collector::Collected;
pub(crate) use crate::core::event::{EVENTS, EventItem};

/// A list of items.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ListOf{T}")]
pub(crate) struct List<T> {
    /// The schema of the items, as `swarm.nodes/1`.
    pub schema: String,
    /// The items.
    pub items: Vec<T>,
}

impl<T> List<T> {
    /// A list of a schema.
    pub(crate) fn new(schema: &str, items: Vec<T>) -> Self {
        Self { schema: schema.into(), items }
    }
}

/// Reads the 64 digits of a hash in a node's answer.
pub(crate) fn parse_hash(hex: &str) -> Result<Hash, Failure> {
    Hash::from_hex(hex).map_err(|error| Failure::caused(Code::Bug, "the node's answer has no valid hash", &error))
}
