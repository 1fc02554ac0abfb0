//! Builds the events of a node, which are the same in memory, on disk and in the API.

use swarm_api::view::{StageTaskRange, StateChangeEventView};
use swarm_protocol::{
    JobId, LeasedTaskBatch, MemberView, NodeStateChange, ShardId, TaskIndexRange,
    TaskStateChangeKind,
};

use crate::core::clock::{rfc3339, unix_ms};

/// Creates an event with the current time. The event log assigns its sequence number.
fn now(kind: impl Into<String>) -> StateChangeEventView {
    StateChangeEventView {
        kind: kind.into(),
        at: rfc3339(unix_ms()),
        ..StateChangeEventView::default()
    }
}

/// Creates the event log entry for this node's startup. Changes in the swarm that happened before
/// the startup appear after this entry, as the node learns of them.
pub(crate) fn started() -> StateChangeEventView {
    now("node_started")
}

/// Creates the event for a job whose tasks have all finished. Only the job's replicas log it.
pub(crate) fn job_finished(job: JobId) -> StateChangeEventView {
    StateChangeEventView {
        job: Some(job.to_hex()),
        ..now("job_finished")
    }
}

/// Creates the event for tasks that were granted to this node, and are running or queued for a
/// slot.
pub(crate) fn granted(batch: &LeasedTaskBatch) -> StateChangeEventView {
    let shard = batch.lease.shard;
    let stage = batch.spec.stages.get(usize::from(shard.stage));
    let first_index = stage.map_or(0, |stage| stage.options.first_index);
    let tasks = batch
        .tasks
        .iter()
        .map(|(range, _)| task_range(*range, first_index, None));
    let stage_name = stage.map_or("", |stage| &stage.name);
    for_tasks("tasks_granted", shard, stage_name, tasks.collect())
}

/// Creates the event for a member that is new or has changed state.
pub(crate) fn member_changed(
    MemberView { record, state, .. }: &MemberView,
) -> StateChangeEventView {
    let kind = format!("node_{state:?}").to_lowercase();
    StateChangeEventView {
        node: Some(record.node.to_hex()),
        name: Some(record.name.to_string()),
        ..now(kind)
    }
}

/// Creates the marker that tells a reader that the events before sequence number `first` are no
/// longer available.
pub(crate) fn gap(first: u64) -> StateChangeEventView {
    StateChangeEventView {
        seq: first.saturating_sub(1),
        ..now("gap")
    }
}

fn for_tasks(
    kind: &str,
    shard: ShardId,
    stage: &str,
    tasks: Vec<StageTaskRange>,
) -> StateChangeEventView {
    let stage_name = (!stage.is_empty()).then(|| stage.to_owned());
    StateChangeEventView {
        job: Some(shard.job.to_hex()),
        stage: Some(shard.stage),
        stage_name,
        tasks,
        ..now(kind)
    }
}

/// Merges `next` into this event if it reports the same change for the adjacent task range. Returns
/// whether it merged.
pub(super) fn try_merge(event: &mut StateChangeEventView, next: &StateChangeEventView) -> bool {
    let is_same_stage = (&event.job, event.stage) == (&next.job, next.stage);
    match (event.tasks.last_mut(), next.tasks.as_slice()) {
        (Some(last), [adjacent])
            if is_same_stage
                && last.change == adjacent.change
                && last.first + last.count == adjacent.first =>
        {
            last.count += adjacent.count;
            true
        }
        _ => false,
    }
}

/// Converts a state change reported by the protocol core into an event for API clients.
///
/// Returns `None` for changes that appear only in the `tracing` log.
pub(crate) fn state_change(change: NodeStateChange) -> Option<StateChangeEventView> {
    let event = match change {
        NodeStateChange::JobKnown { job, name, .. } => StateChangeEventView {
            job: Some(job.to_hex()),
            name: Some(name),
            ..now("job_known")
        },
        NodeStateChange::JobStopped { job, cause } => {
            let cause = Some(format!("{cause:?}").to_lowercase());
            StateChangeEventView {
                job: Some(job.to_hex()),
                cause,
                ..now("job_stopped")
            }
        }
        NodeStateChange::JobExpired(job) => StateChangeEventView {
            job: Some(job.to_hex()),
            ..now("job_expired")
        },
        NodeStateChange::JobReleased { job, release } => StateChangeEventView {
            job: Some(job.to_hex()),
            ..now(format!("job_{release:?}_released").to_lowercase())
        },
        NodeStateChange::Tasks {
            shard,
            stage,
            first_index,
            tasks,
        } => {
            let tasks: Vec<_> = tasks
                .iter()
                .map(|(range, change)| task_range(*range, first_index, Some(*change)))
                .collect();
            let same = tasks
                .first()
                .filter(|first| tasks.iter().all(|range| range.change == first.change));
            let kind = same
                .and_then(|range| range.change.clone())
                .unwrap_or_else(|| "tasks_changed".into());
            for_tasks(&kind, shard, &stage, tasks)
        }
        NodeStateChange::JobFinished { .. }
        | NodeStateChange::AttemptsFailed { .. }
        | NodeStateChange::OutputsUnderReplicated { .. }
        | NodeStateChange::ShardTakenOver { .. }
        | NodeStateChange::LeaseExpired { .. } => return None,
    };
    Some(event)
}

fn task_range(
    range: TaskIndexRange,
    first_index: u32,
    change: Option<TaskStateChangeKind>,
) -> StageTaskRange {
    let change_name = |change| match change {
        TaskStateChangeKind::Done => "tasks_done",
        TaskStateChangeKind::Failed => "tasks_failed",
        TaskStateChangeKind::Cancelled => "tasks_cancelled",
        TaskStateChangeKind::AttemptFailed => "attempts_failed",
    };
    StageTaskRange {
        first: first_index.saturating_add(range.first),
        count: range.count,
        change: change.map(|change| change_name(change).into()),
    }
}
