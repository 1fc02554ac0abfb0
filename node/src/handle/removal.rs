//! Removes jobs from the swarm, together with the later generations of their dynamic tasks and the other
//! jobs of their runs.
//!
//! Invariant: a job is removed only when all of its generations have finished.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use swarm_api::format_error_chain;
use swarm_protocol::{
    ClientNotification, Event, JobId, JobSpec, JobState, JobStatus, JobSummary, NodeId,
    UserRequestRejection,
};
use tokio::time::Instant;

use crate::core::commands::ProtocolCoreCommandError;
use crate::handle::parts::{has_siblings, pool_name};
use crate::handle::{NodeHandle, UserRequestError};

/// How long a forced removal waits for a cancelled job to stop.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of jobs that are looked up concurrently.
const CONCURRENT_LOOKUPS_MAX: usize = 16;
/// Maximum number of jobs in one removal, which is sent as one message.
const REMOVAL_JOBS_MAX: usize = 1024;

/// A job with its later generations.
#[derive(Debug)]
pub(crate) struct JobGenerationChain {
    pub(crate) first: JobSummary,
    /// The ids of all generations, in order.
    pub(crate) jobs: Vec<JobId>,
    pub(crate) has_explicit_retention: bool,
    /// The state of a generation that has not finished, or else of the first that did not succeed.
    pub(crate) state: JobState,
}

impl NodeHandle {
    /// Looks up a job and its later generations.
    pub(crate) async fn generations(
        &self,
        job: JobId,
    ) -> Result<JobGenerationChain, UserRequestError> {
        let (mut spec, mut status) = self.job(job).await?;
        let mut chain = JobGenerationChain {
            first: JobSummary::new(job, &spec, status.clone()),
            jobs: vec![job],
            has_explicit_retention: spec.options.is_retention_explicit(),
            state: status.state(),
        };
        if has_siblings(&chain.first) {
            let run = self.run_jobs(&chain.first).await?;
            chain.jobs = run.0.iter().rev().map(|it| it.job).collect();
            chain.state = run.parts().map_or(chain.state, |it| it.run.state);
            chain.first = run.0.into_iter().next_back().unwrap_or(chain.first);
            return Ok(chain);
        }
        if let Some(pool) = pool_name(&chain.first) {
            let members = self.pool_jobs(pool).await?;
            let states = members.iter().map(|it| it.status.state());
            let state = states.max_by_key(|it| (!it.is_terminal(), *it != JobState::Done));
            chain.state = state.unwrap_or(chain.state);
            chain.jobs = members.iter().rev().map(|it| it.job).collect();
            return Ok(chain);
        }
        let mut last = job;
        while let Some(next) = self.next_generation(last, &spec, &status).await?
            && let Some(found) = self.job_if_known(next).await?
        {
            (last, (spec, status)) = (next, found);
            chain.jobs.push(next);
            if chain.state == JobState::Done || !status.state().is_terminal() {
                chain.state = status.state();
            }
        }
        Ok(chain)
    }

    /// Looks up the generations of several jobs, omitting jobs that have expired meanwhile.
    pub(crate) async fn generations_of_all(
        &self,
        jobs: Vec<JobId>,
    ) -> Result<Vec<JobGenerationChain>, UserRequestError> {
        let lookups = stream::iter(jobs).map(|job| self.generations(job));
        let chains = lookups.buffered(CONCURRENT_LOOKUPS_MAX);
        let known =
            chains.filter_map(|chain| std::future::ready(unless_unknown(chain).transpose()));
        known.try_collect().await
    }

    /// Cancels a job's unfinished generations, and waits up to [`STOP_TIMEOUT`] for them to stop.
    pub(crate) async fn stop_generations(
        &self,
        mut chain: JobGenerationChain,
    ) -> Result<JobGenerationChain, UserRequestError> {
        let deadline = Instant::now() + STOP_TIMEOUT;
        let pool = pool_name(&chain.first);
        if pool.is_some() || has_siblings(&chain.first) {
            match pool {
                Some(pool) => self.cancel_pool(pool).await?,
                None => self.cancel_run(&self.run_jobs(&chain.first).await?).await?,
            }
            for job in &chain.jobs {
                let left = deadline.saturating_duration_since(Instant::now());
                self.wait_for_job(*job, left).await?;
            }
            return self.generations(chain.first.job).await;
        }
        // A generation may submit the next one just before it is cancelled.
        while !chain.state.is_terminal()
            && Instant::now() < deadline
            && let Some(&last) = chain.jobs.last()
        {
            self.cancel(last).await?;
            let left = deadline.saturating_duration_since(Instant::now());
            self.wait_for_job(last, left).await?;
            chain = self.generations(chain.first.job).await?;
        }
        Ok(chain)
    }

    /// Removes finished jobs, and frees their space on this node. Returns the nodes that did not
    /// confirm the removal.
    pub(crate) async fn remove_jobs(
        &self,
        chains: &[JobGenerationChain],
    ) -> Result<BTreeSet<NodeId>, UserRequestError> {
        let jobs: Vec<JobId> = chains.iter().flat_map(|chain| chain.jobs.clone()).collect();
        let mut unconfirmed = BTreeSet::new();
        for jobs in jobs.chunks(REMOVAL_JOBS_MAX) {
            let jobs = jobs.to_vec();
            let extract = |notification| match notification {
                ClientNotification::JobsRemoved { unconfirmed, .. } => Some(unconfirmed),
                _ => None,
            };
            let remove = |token| Event::RemoveJobs { token, jobs };
            unconfirmed.extend(self.commands.command(remove, extract).await?);
        }
        // The jobs are gone, so this must not fail the request. The next collection tries again.
        if let Err(error) = self.collector.free_released().await {
            let error = format_error_chain(&error);
            tracing::warn!(error, "failed to delete the blobs of removed jobs");
        }
        Ok(unconfirmed)
    }

    pub(super) async fn job_if_known(
        &self,
        job: JobId,
    ) -> Result<Option<(JobSpec, JobStatus)>, UserRequestError> {
        unless_unknown(self.job(job).await)
    }
}

/// Turns the error for an unknown job into `None`.
fn unless_unknown<T>(result: Result<T, UserRequestError>) -> Result<Option<T>, UserRequestError> {
    match result {
        Err(UserRequestError::Core(ProtocolCoreCommandError::Refused(
            UserRequestRejection::Unknown,
        ))) => Ok(None),
        result => result.map(Some),
    }
}
