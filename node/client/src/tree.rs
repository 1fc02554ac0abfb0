//! A job with its dynamic tasks. Each round of them runs as a follow-up job (a generation), and the
//! id of the first job stands for all of them.

use swarm_api::view::{JobDetail, JobListEntry};
use swarm_api::{ApiError, RemoteNodeClient};
use swarm_protocol::JobState;

use crate::selector::{JobOrTaskSelector, TaskSelection};

/// A job and those of its generations that exist so far.
#[derive(Clone, Debug)]
pub struct JobTree {
    /// In order, and never empty.
    generations: Vec<JobDetail>,
}

impl JobTree {
    /// Fetches the job that `id` refers to, and its later generations.
    pub async fn fetch(client: &RemoteNodeClient, id: &str) -> Result<Self, ApiError> {
        Self::starting_at(client, client.job(id).await?).await
    }

    /// Fetches the generations after `first`.
    pub async fn starting_at(
        client: &RemoteNodeClient,
        first: JobDetail,
    ) -> Result<Self, ApiError> {
        let mut tree = Self::new(first);
        while let Some(next) = &tree.last().next_generation {
            let next = client.job(next).await?;
            tree.push(next);
        }
        Ok(tree)
    }

    pub(crate) fn new(first: JobDetail) -> Self {
        Self {
            generations: vec![first],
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
    /// Fails if no generation has the stage or task.
    pub fn select(
        &self,
        selector: &JobOrTaskSelector,
    ) -> Result<Vec<(&JobDetail, TaskSelection)>, ApiError> {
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
