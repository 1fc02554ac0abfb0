//! Queries a job's replicas to explain why the job, or some of its tasks, are not done.
//!
//! Invariants:
//! - Explaining is read-only and works on any node.
//! - Shards that do not respond within a second or two are omitted and counted.
//!
//! See also: `swarm_protocol::reasons` draws conclusions from the evidence, and `read_last_line`
//! formats them.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use swarm_protocol::admission::Role;
use swarm_protocol::reasons::{
    JobExplanationInputs, TaskStateCause, TaskStateExplanation, TasksToExplain, derive_reasons,
    last_line, shards_to_query, unqueried_shard_counts,
};
use swarm_protocol::wait_reports::{JobDiagnosticsReport, ShardDiagnosticsReport};
use swarm_protocol::{
    CapturedOutputContent, Checkpoint, Hash, JobId, JobSpec, JobStatus, MemberLivenessState,
    MemberView, NodeExclusions, NodeId, Query, QueryResponse, ShardId, TaskIndexRange,
};
use tokio::time::timeout;

use crate::handle::elements::LabelSelection;
use crate::handle::{NodeHandle, UserRequestError};

/// Timeout for fetching a failed task's stderr blob or item list. It is short because they only add
/// detail.
const DETAIL_FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node may take to say what its tasks wait for. Its link may be busy with just that.
const DOWNLOAD_QUERY_TIMEOUT: Duration = Duration::from_millis(1500);
/// Size limit of a stderr blob that is read for its last line.
const STDERR_BYTES_MAX: u64 = 4 << 20;

/// The reasons why a job is not done, with its spec and status.
#[derive(Clone, Debug)]
pub struct JobWaitExplanation {
    pub spec: JobSpec,
    pub status: JobStatus,
    /// Why the job is not done, with the root cause first.
    pub reasons: Vec<TaskStateExplanation>,
    /// For each of `reasons`, the checkpoint from which its first task would restart.
    pub checkpoints: Vec<Option<Checkpoint>>,
    /// For each stage, the number of shards that were not queried because a sample is
    /// representative.
    pub unsampled_shards: BTreeMap<String, u32>,
    /// The nodes that are left out of the job.
    pub exclusions: NodeExclusions,
    /// The nodes that have no disk space left for results.
    pub full_nodes: Vec<NodeId>,
}

impl NodeHandle {
    /// Explains why a job, or the selected tasks, are not done.
    pub async fn explain(
        &self,
        id: JobId,
        target: Option<TasksToExplain>,
    ) -> Result<JobWaitExplanation, UserRequestError> {
        let (spec, status) = self.job(id).await?;
        let jobs = self.job_reports(id).await?;
        let sampled = shards_to_query(id, &spec, &status, target, &jobs);
        let shards = join_all(
            sampled
                .iter()
                .map(|(shard, tasks)| self.shard_reports(*shard, *tasks)),
        )
        .await;
        let shards: Vec<ShardDiagnosticsReport> =
            shards.into_iter().collect::<Result<Vec<_>, _>>()?.concat();
        let members = self.members();
        let volunteers = self.volunteers_among(&members);
        let spec_now = &spec;
        let status_now = &status;
        let evidence = JobExplanationInputs {
            id,
            spec: spec_now,
            status: status_now,
            target,
            jobs: &jobs,
            queried: &sampled,
            shards: &shards,
            members: &members,
            volunteers: &volunteers,
        };
        let mut reasons = derive_reasons(&evidence);
        join_all(
            reasons
                .iter_mut()
                .map(|reason| self.add_stderr_line(reason)),
        )
        .await;
        join_all(
            reasons
                .iter_mut()
                .map(|reason| self.add_failed_item(&spec, reason)),
        )
        .await;
        join_all(
            reasons
                .iter_mut()
                .map(|reason| self.add_downloads(id, &spec, reason)),
        )
        .await;
        let checkpoints = join_all(
            reasons
                .iter()
                .map(|reason| self.best_checkpoint(id, &spec, reason)),
        )
        .await;
        let records = members.iter().map(|member| &member.record);
        let full = records.filter(|it| it.disk.is_some_and(|disk| disk.available_bytes == 0));
        Ok(JobWaitExplanation {
            full_nodes: full.map(|it| it.node).collect(),
            checkpoints,
            unsampled_shards: unqueried_shard_counts(&spec, &sampled),
            exclusions: self.excluded_nodes(&spec, &status),
            spec,
            status,
            reasons,
        })
    }

    /// Determines which of the live members are left out of a job, and why.
    pub fn excluded_nodes(&self, spec: &JobSpec, status: &JobStatus) -> NodeExclusions {
        let members = self.members();
        let live: Vec<_> = members
            .iter()
            .filter(|member| member.state == MemberLivenessState::Alive)
            .map(|member| &*member.record)
            .collect();
        NodeExclusions::of_job(
            spec,
            &status.findings,
            &live,
            &self.volunteers_among(&members),
        )
    }

    fn volunteers_among(&self, members: &[MemberView]) -> Vec<NodeId> {
        let admission = self.admission();
        let nodes = members.iter().map(|member| member.record.node);
        nodes
            .filter(|node| admission.role(*node) == Some(Role::Volunteer))
            .collect()
    }

    async fn job_reports(&self, id: JobId) -> Result<Vec<JobDiagnosticsReport>, UserRequestError> {
        match self.commands.query(Query::ExplainJob(id)).await? {
            QueryResponse::ExplainJob(reports) => Ok(reports),
            _ => Ok(Vec::new()),
        }
    }

    async fn shard_reports(
        &self,
        shard: ShardId,
        tasks: TaskIndexRange,
    ) -> Result<Vec<ShardDiagnosticsReport>, UserRequestError> {
        match self
            .commands
            .query(Query::ExplainShard { shard, tasks })
            .await?
        {
            QueryResponse::ExplainShard(reports) => Ok(reports),
            _ => Ok(Vec::new()),
        }
    }

    /// Asks the nodes of running tasks whether those still wait for software, inputs or a compilation.
    async fn add_downloads(&self, job: JobId, spec: &JobSpec, reason: &mut TaskStateExplanation) {
        let mut stages = (0..).zip(&spec.stages);
        let stage = stages.find(|(_, it)| Some(&it.name) == reason.stage.as_ref());
        let (TaskStateCause::Running { nodes }, Some((position, _))) = (&mut reason.cause, stage)
        else {
            return;
        };
        let ask = async |node: NodeId| match node == self.node() {
            true => self.live_logs.downloads().progress((job, position)).await,
            false => {
                let request = self.network.fetch_stage_download(node, (job, position));
                timeout(DOWNLOAD_QUERY_TIMEOUT, request).await.ok()?.ok()?
            }
        };
        let mut queries = Vec::new();
        for summary in nodes {
            if let Ok(node) = NodeId::from_hex(&summary.node.id) {
                let query = ask(node);
                queries.push(async move { summary.download = query.await });
            }
        }
        join_all(queries).await;
    }

    /// The checkpoint with the most run time of a reason's first task, unless the lookup times out.
    async fn best_checkpoint(
        &self,
        job: JobId,
        spec: &JobSpec,
        reason: &TaskStateExplanation,
    ) -> Option<Checkpoint> {
        let mut stages = (0..).zip(&spec.stages);
        let (position, stage) = stages.find(|(_, it)| Some(&it.name) == reason.stage.as_ref())?;
        stage.options.checkpoint.as_ref()?;
        let task = reason.first_position.unwrap_or(0);
        let shard = ShardId {
            job,
            stage: position,
            number: task / stage.shard_tasks.max(1),
        };
        let spans = timeout(DETAIL_FETCH_TIMEOUT, self.commands.shard(shard))
            .await
            .ok()?
            .ok()?;
        let span = spans
            .iter()
            .find(|span| span.range.indexes().contains(&task))?;
        span.state.checkpoints.as_slice().first().cloned()
    }

    /// Adds the first failed task's item, such as its file name, to `reason`, unless the lookup
    /// times out.
    async fn add_failed_item(&self, spec: &JobSpec, reason: &mut TaskStateExplanation) {
        let TaskStateCause::Failed { .. } = reason.cause else {
            return;
        };
        let stage = spec
            .stages
            .iter()
            .find(|stage| Some(&stage.name) == reason.stage.as_ref());
        let (Some(index), Some(stage)) = (reason.first_position, stage) else {
            return;
        };
        let labels = self.task_labels(stage, spec.submitter, LabelSelection::Tasks(vec![index]));
        if let Ok(Ok(mut labels)) = timeout(DETAIL_FETCH_TIMEOUT, labels).await {
            reason.item = labels.pop().map(|(_, label)| label);
        }
    }

    /// Adds the last line of a failed attempt's stderr to `reason`, if the stderr is stored as a
    /// blob.
    async fn add_stderr_line(&self, reason: &mut TaskStateExplanation) {
        let (TaskStateCause::Failed { last, .. } | TaskStateCause::BackingOff { last, .. }) =
            &mut reason.cause
        else {
            return;
        };
        let CapturedOutputContent::Blob { hash, .. } = &last.stderr else {
            return;
        };
        let from = last
            .node
            .as_ref()
            .and_then(|node| swarm_protocol::NodeId::from_hex(&node.id).ok());
        if let Ok(Some(line)) =
            timeout(DETAIL_FETCH_TIMEOUT, self.read_last_line(*hash, from)).await
        {
            last.said = line;
        }
    }

    async fn read_last_line(
        &self,
        hash: Hash,
        from: Option<swarm_protocol::NodeId>,
    ) -> Option<String> {
        self.read_blob(hash, from.as_slice(), STDERR_BYTES_MAX)
            .await
            .ok()
            .map(|bytes| last_line(&bytes))
    }
}
