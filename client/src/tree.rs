//! A job with its dynamic tasks. Each round of them runs as a follow-up job (a generation), and the
//! id of the first job stands for all of them. The parts of a streamed run are treated like generations.

use swarm_api::view::{JobDetail, JobListEntry, RunInputState, RunParts};
use swarm_api::{ApiError, ErrorCode, RemoteNodeClient};
use swarm_protocol::JobState;

use crate::selector::{JobOrTaskSelector, TaskSelection};

/// Why a run is not done although all of its tasks are.
pub const OPEN_RUN_REASON: &str =
    "`swarm run` has not read its input to the end, or was killed; `swarm cancel` ends the run";

/// A job and those of its generations that exist so far.
#[derive(Clone, Debug)]
pub struct JobTree {
    /// In order, and never empty.
    generations: Vec<JobDetail>,
    /// Set if those are the parts of a run.
    run: Option<RunParts>,
}

impl JobTree {
    /// Fetches the job that `id` refers to, and its later generations.
    pub async fn fetch(client: &RemoteNodeClient, id: &str) -> Result<Self, ApiError> {
        Self::starting_at(client, client.job(id).await?).await
    }

    /// Fetches the generations after `first`, or all parts of its run.
    pub async fn starting_at(
        client: &RemoteNodeClient,
        first: JobDetail,
    ) -> Result<Self, ApiError> {
        if first.item.part().is_some() {
            return Self::of_run(client, client.run_parts(&first.item.job, false).await?).await;
        }
        let mut tree = Self::new(first);
        while let Some(next) = &tree.last().next_generation {
            let next = client.job(next).await?;
            tree.push(next);
        }
        Ok(tree)
    }

    async fn of_run(client: &RemoteNodeClient, run: RunParts) -> Result<Self, ApiError> {
        let mut generations = Vec::new();
        for item in &run.items {
            let mut part = client.job(&item.job).await?;
            part.item.id.clone_from(&run.run.id);
            generations.push(part);
        }
        let run = Some(run);
        Ok(Self { generations, run })
    }

    /// Whether more parts may follow.
    pub fn is_open(&self) -> bool {
        self.run
            .as_ref()
            .is_some_and(|it| it.input == RunInputState::Open)
    }

    pub(crate) fn new(first: JobDetail) -> Self {
        Self {
            generations: vec![first],
            run: None,
        }
    }

    pub(crate) fn push(&mut self, generation: JobDetail) {
        self.generations.push(generation);
    }

    pub fn generations(&self) -> &[JobDetail] {
        &self.generations
    }

    /// The job that the user submitted.
    pub fn first(&self) -> &JobDetail {
        &self.generations[0]
    }

    pub(crate) fn last(&self) -> &JobDetail {
        &self.generations[self.generations.len() - 1]
    }

    /// The generation that determines the state of the whole: the first that has not succeeded, or
    /// else the last.
    pub fn decisive(&self) -> &JobDetail {
        let mut generations = self.generations.iter();
        generations
            .find(|it| it.item.state != JobState::Done)
            .unwrap_or_else(|| self.last())
    }

    /// The first job's entry, with the state and the task counts of the whole.
    pub fn summary(&self) -> JobListEntry {
        if let Some(run) = &self.run {
            return run.run.clone();
        }
        let mut summary = self.first().item.clone();
        for generation in &self.generations[1..] {
            summary.add_generation(&generation.item);
        }
        summary
    }

    /// The first job, with the state of the whole and the tasks of all generations in its stages.
    pub fn combined(&self) -> JobDetail {
        let mut job = JobDetail {
            item: self.summary(),
            ..self.first().clone()
        };
        for stage in self.generations[1..].iter().flat_map(|it| &it.stages) {
            match job.stages.iter_mut().find(|it| it.name == stage.name) {
                Some(total) => {
                    total.tasks = total.tasks.saturating_add(stage.tasks);
                    total.done = total.done.saturating_add(stage.done);
                    total.failed = total.failed.saturating_add(stage.failed);
                    total.cancelled = total.cancelled.saturating_add(stage.cancelled);
                }
                None => job.stages.push(stage.clone()),
            }
        }
        job
    }

    /// Returns the selected tasks, each range with its generation.
    ///
    /// # Errors
    ///
    /// Fails if no generation has the stage or task, or if some of the tasks have expired.
    pub fn select(
        &self,
        selector: &JobOrTaskSelector,
    ) -> Result<Vec<(&JobDetail, TaskSelection)>, ApiError> {
        if let Some(run) = self
            .run
            .as_ref()
            .filter(|it| it.missing_parts > 0 && !selector.is_single_task())
        {
            return Err(expired_parts_error(&run.run.id));
        }
        let mut selected = Vec::new();
        let mut last_error = None;
        for job in &self.generations {
            match selector.select(job) {
                Ok(selections) => selected.extend(selections.into_iter().map(|it| (job, it))),
                Err(error) => last_error = Some(error),
            }
        }
        match last_error {
            Some(error) if selected.is_empty() => Err(error),
            _ => Ok(selected),
        }
    }
}

pub(crate) fn expired_parts_error(id: &str) -> ApiError {
    ApiError::new(
        ErrorCode::NotFound,
        format!("the earlier tasks of {id} have expired"),
    )
    .hint(format!(
        "run `swarm logs {id}/NUMBER` for the output of a later task"
    ))
}
