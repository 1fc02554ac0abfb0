//! Reuse for the commands of `swarm run` and the calls of the Python SDK.
//!
//! Such a task has no declared inputs, so its key cannot be computed in advance. Instead, the change
//! archive of an earlier task has its access log. `matching` pairs the tasks,
//! `archives` reads those, and `comparison` compares their files.
//!
//! A key over the whole workspace would never match, since that has the other items and the results
//! of the earlier run. The order of a listing is not compared: on many file systems it changes with
//! each save.
//!
//! Source: decision 0191.

mod archives;
mod comparison;
mod matching;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use swarm_api::format_error_chain;
use swarm_protocol::workspace::{WORKSPACE_BLOB_BYTES_MAX, WorkspaceTask};
use swarm_protocol::{Hash, JobId, NodeId, Program, StageSpec};
use tokio::time::timeout;

use self::archives::read_footprints;
use self::comparison::StageWorkspace;
use self::matching::{
    ResultValidator, WorkspaceMatches, WorkspaceStage, call_identity, command_identity, pair_tasks,
};
use super::EARLIER_JOB_TIMEOUT;
use super::tasks::{JobTasks, StageTasks};
use crate::blocking::blocking;
use crate::handle::{NodeHandle, UserRequestError};

/// A stage of the new job, and the stage of the same name in an earlier job.
struct StagePair {
    jobs: Arc<(JobTasks, JobTasks)>,
    positions: (u16, u16),
    workspaces: (StageWorkspace, StageWorkspace),
}

impl NodeHandle {
    /// Gives the workspace stages of the first job the valid results of the second.
    pub(super) async fn take_workspace_results(
        &self,
        jobs: (JobTasks, JobTasks),
    ) -> (JobTasks, JobTasks) {
        let jobs = Arc::new(jobs);
        let mut found = Vec::new();
        for (position, stage) in (0..).zip(&jobs.0.spec.stages) {
            let is_selected =
                stage.options.context.is_some() && stage.program.workspace().is_some();
            let Some(earlier_position) = jobs.1.position_of(&stage.name).filter(|_| is_selected)
            else {
                continue;
            };
            match self.match_stage(&jobs, (position, earlier_position)).await {
                Ok(matches) => found.extend(matches.map(|matches| (position, matches))),
                Err(error) => {
                    let error = format_error_chain(&error);
                    tracing::warn!(job = ?jobs.1.job, error, "cannot read an earlier job's workspace for reuse");
                }
            }
        }

        let (mut new, earlier) = Arc::into_inner(jobs).expect("all comparisons have ended");
        for (position, matches) in found {
            let tasks = &mut new.stages[usize::from(position)];
            tasks.results.join(&matches.results);
            for (task, reason) in matches.reruns {
                tasks.rerun_reasons.entry(task).or_insert(reason);
            }
        }
        (new, earlier)
    }

    /// Returns `None` if the earlier stage has no workspace.
    async fn match_stage(
        &self,
        jobs: &Arc<(JobTasks, JobTasks)>,
        positions: (u16, u16),
    ) -> Result<Option<WorkspaceMatches>, UserRequestError> {
        let (new, earlier) = &**jobs;
        let new_workspace = self
            .load_workspace(new.stage(positions.0), self.node())
            .await?;
        let earlier_workspace = self
            .load_workspace(earlier.stage(positions.1), earlier.spec.submitter)
            .await?;
        let Some(workspaces) = new_workspace.zip(earlier_workspace) else {
            return Ok(None);
        };
        let stages = StagePair {
            jobs: Arc::clone(jobs),
            positions,
            workspaces,
        };
        let (stages, pairs) = blocking(move || {
            let pairs = pair_tasks(stages.new_stage(), stages.earlier_stage());
            (stages, pairs)
        })
        .await;

        let is_promising = pairs.iter().any(|(_, counterpart)| counterpart.is_ok());
        if is_promising {
            self.fetch_archives(&earlier.stages[usize::from(positions.1)])
                .await;
        }
        let blobs = self.blobs.clone();
        let matches = blocking(move || {
            let earlier_tasks = &stages.jobs.1.stages[usize::from(positions.1)];
            let (footprints, outputs) = match is_promising {
                true => read_footprints(
                    &blobs,
                    earlier_tasks,
                    stages.workspaces.0.software_histories(&stages.workspaces.1),
                ),
                false => Default::default(),
            };
            let validator =
                ResultValidator::new(stages.new_stage(), stages.earlier_stage(), &outputs, &blobs);
            validator.run(pairs, &footprints)
        });
        Ok(Some(matches.await))
    }

    /// The identities of a job's tasks that have no result. `None` unless it has a workspace.
    pub(super) async fn open_task_identities(
        &self,
        job: &JobTasks,
        holder: NodeId,
    ) -> Result<Option<HashSet<Hash>>, UserRequestError> {
        let stage = job.stage(0);
        let (Program::Process(process), Some(blobs)) = (&stage.program, stage.program.workspace())
        else {
            return Ok(None);
        };
        let open = (0..stage.count).filter(|task| job.state(0, *task).is_none());
        if process.persistent {
            return Ok(Some(
                open.filter_map(|task| call_identity(job, 0, task))
                    .collect(),
            ));
        }
        let tasks: Vec<WorkspaceTask> = self
            .decode_blob(blobs.tasks, &[holder], WORKSPACE_BLOB_BYTES_MAX)
            .await?;
        let open = open.filter_map(|task| tasks.get(task as usize));
        Ok(Some(open.map(command_identity).collect()))
    }

    /// Whether an earlier job has one of the `wanted` tasks. Reads neither its results nor its files.
    pub(super) async fn has_any_task(
        &self,
        job: JobId,
        wanted: &HashSet<Hash>,
    ) -> Result<bool, UserRequestError> {
        let (spec, _) = self.job(job).await?;
        let earlier = self.load_items(job, &spec, spec.submitter).await?;
        let identities = self.open_task_identities(&earlier, spec.submitter).await?;
        Ok(identities.is_some_and(|it| !it.is_disjoint(wanted)))
    }

    async fn load_workspace(
        &self,
        stage: &StageSpec,
        holder: NodeId,
    ) -> Result<Option<StageWorkspace>, UserRequestError> {
        let (Program::Process(process), Some(blobs)) = (&stage.program, stage.program.workspace())
        else {
            return Ok(None);
        };
        Ok(Some(StageWorkspace {
            manifest: self
                .decode_blob(blobs.manifest, &[holder], WORKSPACE_BLOB_BYTES_MAX)
                .await?,
            tasks: self
                .decode_blob(blobs.tasks, &[holder], WORKSPACE_BLOB_BYTES_MAX)
                .await?,
            is_persistent: process.persistent,
        }))
    }

    /// Fetches the change archives of a stage, which the delivery of its results needs anyway. Those
    /// that do not arrive in time are misses.
    async fn fetch_archives(&self, tasks: &StageTasks) {
        let successes = tasks
            .results
            .states()
            .filter_map(|(_, state)| state.results());
        let (mut hashes, mut holders) = (Vec::new(), BTreeSet::new());
        for recorded in successes.chain(&tasks.failures) {
            hashes.extend(recorded.outcome().changes.as_ref().and_then(|it| it.blob()));
            holders.extend(recorded.holders());
        }
        let holders = Vec::from_iter(holders);
        let fetched = timeout(EARLIER_JOB_TIMEOUT, self.fetcher.ensure(hashes, &holders)).await;
        if !matches!(fetched, Ok(Ok(()))) {
            tracing::warn!("cannot fetch all results of an earlier job for reuse");
        }
    }
}

impl StagePair {
    fn new_stage(&self) -> WorkspaceStage<'_> {
        WorkspaceStage {
            job: &self.jobs.0,
            position: self.positions.0,
            workspace: &self.workspaces.0,
        }
    }

    fn earlier_stage(&self) -> WorkspaceStage<'_> {
        WorkspaceStage {
            job: &self.jobs.1,
            position: self.positions.1,
            workspace: &self.workspaces.1,
        }
    }
}
