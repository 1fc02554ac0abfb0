//! One event of a node: the same in memory, on the disk, and in the API.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use swarm_protocol::{Batch, JobId, MemberView, Range, ShardId, StateChange, TaskChange};

use crate::common::{rfc3339, unix_ms};

/// Schema of [`EventItem`], and of a list of them.
pub(crate) const EVENTS: &str = "swarm.events/1";

/// A change that a node has learned of. Fields that do not belong to its `kind` are absent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct EventItem {
    /// The event's number, which grows with every event; unique within a data directory.
    pub seq: u64,
    /// The time, by this node's clock.
    pub at: String,
    /// `node_started`, `job_known`, `job_stopped`, `job_over`, `job_expired`, `tasks_granted`, `tasks_done`, `tasks_failed`,
    /// `tasks_cancelled`, `attempts_failed`, `tasks_changed` (several of these), `node_alive`, `node_suspect`, `node_down`,
    /// `node_draining`, `node_left`, or `gap`: events before `seq` are gone.
    pub kind: String,
    /// The job: 64 hexadecimal digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<String>,
    /// The name of the job or node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The node: 64 hexadecimal digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Position of the stage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stage: Option<u16>,
    /// Its name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stage_name: Option<String>,
    /// The tasks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tasks: Vec<TaskRange>,
    /// Why a job was stopped: `cancelled` or `failures`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
}

/// Neighbouring tasks of one stage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct TaskRange {
    /// The first one's index.
    pub first: u32,
    /// How many.
    pub count: u32,
    /// Their change; absent in `tasks_granted`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<String>,
}

impl EventItem {
    /// A new event of this kind. The log gives it its number.
    fn now(kind: impl Into<String>) -> Self {
        Self { kind: kind.into(), at: rfc3339(unix_ms()), ..Self::default() }
    }

    /// This node started. Earlier changes follow as it learns of them.
    pub(crate) fn started() -> Self {
        Self::now("node_started")
    }

    /// Every task of a job has ended; only the job's custodians have this event.
    pub(crate) fn job_over(job: JobId) -> Self {
        Self { job: Some(job.to_hex()), ..Self::now("job_over") }
    }

    /// Tasks began to run here, or wait here for a slot.
    pub(crate) fn granted(batch: &Batch) -> Self {
        let shard = batch.lease.shard;
        let stage = batch.spec.stages.get(usize::from(shard.stage)).map(|stage| stage.name.as_str());
        let tasks = batch.tasks.iter().map(|(range, _)| TaskRange::of(*range, None));
        Self::of_tasks("tasks_granted", shard, stage.unwrap_or_default(), tasks.collect())
    }

    /// A node is new, or in another state.
    pub(crate) fn node(MemberView { record, state, .. }: &MemberView) -> Self {
        let kind = format!("node_{state:?}").to_lowercase();
        Self { node: Some(record.node.to_hex()), name: Some(record.name.to_string()), ..Self::now(kind) }
    }

    /// Events before this number are gone.
    pub(crate) fn gap(first: u64) -> Self {
        Self { seq: first.saturating_sub(1), ..Self::now("gap") }
    }

    fn of_tasks(kind: &str, shard: ShardId, stage: &str, tasks: Vec<TaskRange>) -> Self {
        let stage_name = (!stage.is_empty()).then(|| stage.to_owned());
        Self { job: Some(shard.job.to_hex()), stage: Some(shard.stage), stage_name, tasks, ..Self::now(kind) }
    }

    /// Merges an event with the same change of neighbouring tasks. Returns whether it did.
    pub(super) fn take_in(&mut self, next: &Self) -> bool {
        let is_same_stage = (&self.job, self.stage) == (&next.job, next.stage);
        match (self.tasks.last_mut(), next.tasks.as_slice()) {
            (Some(last), [more])
                if is_same_stage && last.change == more.change && last.first + last.count == more.first =>
            {
                last.count += more.count;
                true
            }
            _ => false,
        }
    }
}

impl From<StateChange> for EventItem {
    fn from(change: StateChange) -> Self {
        match change {
            StateChange::JobKnown { job, name } => {
                Self { job: Some(job.to_hex()), name: Some(name), ..Self::now("job_known") }
            }
            StateChange::JobStopped { job, cause } => {
                let cause = Some(format!("{cause:?}").to_lowercase());
                Self { job: Some(job.to_hex()), cause, ..Self::now("job_stopped") }
            }
            StateChange::JobExpired(job) => Self { job: Some(job.to_hex()), ..Self::now("job_expired") },
            StateChange::Tasks { shard, stage, tasks } => {
                let tasks: Vec<_> = tasks.iter().map(|(range, change)| TaskRange::of(*range, Some(*change))).collect();
                let same = tasks.first().filter(|first| tasks.iter().all(|range| range.change == first.change));
                let kind = same.and_then(|range| range.change.clone()).unwrap_or_else(|| "tasks_changed".into());
                Self::of_tasks(&kind, shard, &stage, tasks)
            }
        }
    }
}

impl TaskRange {
    fn of(range: Range, change: Option<TaskChange>) -> Self {
        let word = |change| match change {
            TaskChange::Done => "tasks_done",
            TaskChange::Failed => "tasks_failed",
            TaskChange::Cancelled => "tasks_cancelled",
            TaskChange::AttemptFailed => "attempts_failed",
        };
        Self { first: range.first, count: range.count, change: change.map(|change| word(change).into()) }
    }
}
