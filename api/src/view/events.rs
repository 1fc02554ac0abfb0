//! The API documents about events.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The API schema name for an [`StateChangeEventView`] or a list of them.
pub const EVENTS_SCHEMA: &str = "swarm.events/1";

/// A state change that a node has observed. Fields that do not apply to the event's `kind` are
/// absent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StateChangeEventView {
    /// The event's sequence number, which is increasing and unique within a data directory.
    pub seq: u64,
    /// The time of the event, according to this node's clock.
    pub at: String,
    /// The event type: `node_started`, `job_known`, `job_stopped`, `job_finished`, `job_expired`,
    /// `job_inputs_released`, `job_results_released`,
    /// `tasks_granted`, `tasks_done`, `tasks_failed`, `tasks_cancelled`, `attempts_failed`,
    /// `tasks_changed` (a mix of task changes), `node_alive`, `node_suspect`, `node_down`,
    /// `node_draining`, `node_left`, or `gap` (events before `seq` are no longer available).
    pub kind: String,
    /// The job ID, as 64 hexadecimal digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<String>,
    /// The name of the job or node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The node ID, as 64 hexadecimal digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The index of the stage within the job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stage: Option<u16>,
    /// The name of the stage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stage_name: Option<String>,
    /// The affected tasks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tasks: Vec<StageTaskRange>,
    /// Why a job was stopped: `cancelled` or `failures`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
}

/// A range of consecutive tasks in one stage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StageTaskRange {
    /// The number of the first task, as in its name.
    pub first: u32,
    /// The number of tasks.
    pub count: u32,
    /// How the tasks changed. Absent in `tasks_granted` events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<String>,
}
