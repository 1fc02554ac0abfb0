//! The inputs from which reasons are derived, and helpers that format task, stage and node names.

use super::causes::{FailedAttemptDetails, NodeIdAndName, TaskStateCause, TaskStateExplanation};
use crate::lattice::FailedTaskAttempt;
use crate::placement::{MembershipRing, PlacementKey};
use crate::types::last_line;
use crate::wait_reports::{JobDiagnosticsReport, ShardDiagnosticsReport, TaskIndexSetSummary};
use crate::{
    AttemptStatus, CapturedOutputContent, JobId, JobSpec, JobStatus, MemberLivenessState,
    MemberView, NodeId, NodeRecord, ShardId, StageSpec, TaskIndexRange,
};

/// The tasks that a user asked to have explained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TasksToExplain {
    /// The stage's index in the job.
    pub stage: u16,
    /// The task indexes within the stage.
    pub tasks: TaskIndexRange,
}

/// Everything that the queried node has collected to explain a job's state.
#[derive(Clone, Copy, Debug)]
pub struct JobExplanationInputs<'a> {
    /// The job's id.
    pub id: JobId,
    /// The job's spec, as submitted.
    pub spec: &'a JobSpec,
    /// The job's current status.
    pub status: &'a JobStatus,
    /// The tasks to explain, or `None` for the whole job.
    pub target: Option<TasksToExplain>,
    /// Job-level reports from the queried nodes.
    pub jobs: &'a [JobDiagnosticsReport],
    /// The shards and task ranges that replicas were queried about.
    pub queried: &'a [(ShardId, TaskIndexRange)],
    /// The shard reports that replicas returned.
    pub shards: &'a [ShardDiagnosticsReport],
    /// The swarm's members, in this node's view.
    pub members: &'a [MemberView],
    /// The members that are volunteers.
    pub volunteers: &'a [NodeId],
}

impl JobExplanationInputs<'_> {
    pub(super) fn target_name(&self) -> Option<&str> {
        let stage = self.spec.stages.get(usize::from(self.target?.stage))?;
        Some(&stage.name)
    }

    pub(super) fn job_reason(&self, cause: TaskStateCause) -> TaskStateExplanation {
        TaskStateExplanation {
            stage: None,
            tasks: 0,
            first: None,
            first_position: None,
            item: None,
            cause,
            queue_left_ms: None,
        }
    }

    pub(super) fn stage_reason(
        &self,
        stage: u16,
        amount: TaskIndexSetSummary,
        cause: TaskStateCause,
    ) -> TaskStateExplanation {
        let first = Some(self.task_name(stage, amount.first));
        TaskStateExplanation {
            stage: Some(self.stage_name(stage)),
            tasks: amount.tasks.into(),
            first,
            first_position: Some(amount.first),
            item: None,
            cause,
            queue_left_ms: None,
        }
    }

    pub(super) fn failed_attempt(
        &self,
        stage: &StageSpec,
        failure: Option<&FailedTaskAttempt>,
        ending: AttemptStatus,
        stderr: CapturedOutputContent,
    ) -> FailedAttemptDetails {
        let said = if let CapturedOutputContent::Inline(bytes) = &stderr {
            last_line(bytes)
        } else {
            String::new()
        };
        let node = failure.map(|failure| self.node_label(failure.node));
        FailedAttemptDetails {
            node,
            ended: stage.describe_status(&ending),
            ending,
            said,
            stderr,
        }
    }

    pub(super) fn stage_name(&self, stage: u16) -> String {
        self.spec
            .stages
            .get(usize::from(stage))
            .map(|stage| stage.name.clone())
            .unwrap_or_default()
    }

    pub(super) fn task_name(&self, stage: u16, task: u32) -> String {
        match self.spec.stages.get(usize::from(stage)) {
            Some(stage) => stage.task_name(task),
            None => String::new(),
        }
    }

    pub(super) fn node_label(&self, node: NodeId) -> NodeIdAndName {
        let id = node.to_hex();
        let records = || self.members.iter().map(|member| &*member.record);
        let known = records().find(|record| record.node == node);
        let name = known.map(|record| record.display_name(records()));
        NodeIdAndName {
            name: name.unwrap_or_else(|| id.chars().take(12).collect()),
            id,
        }
    }

    pub(super) fn live_records(&self) -> impl Iterator<Item = &NodeRecord> {
        self.members
            .iter()
            .filter(|member| member.state == MemberLivenessState::Alive)
            .map(|member| &*member.record)
    }

    /// Whether the role of a node lets it run tasks of a stage.
    pub(super) fn is_eligible(&self, stage: &StageSpec, record: &NodeRecord) -> bool {
        self.spec.allows_volunteers(stage) || !self.volunteers.contains(&record.node)
    }

    pub(super) fn can_run(&self, stage: &StageSpec, record: &NodeRecord) -> bool {
        self.is_eligible(stage, record) && stage.fits(record)
    }

    pub(super) fn replicas_of(&self, shard: ShardId) -> Vec<NodeIdAndName> {
        let can_replicate = |member: &&MemberView| {
            matches!(
                member.state,
                MemberLivenessState::Alive | MemberLivenessState::Suspect
            )
        };
        let records = self
            .members
            .iter()
            .filter(can_replicate)
            .map(|member| &*member.record);
        let view = MembershipRing::of_records(
            records.filter(|record| !self.volunteers.contains(&record.node)),
        );
        view.replicas(PlacementKey::of_shard(shard))
            .into_iter()
            .map(|node| self.node_label(node))
            .collect()
    }
}
