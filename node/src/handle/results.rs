//! Job queries that take several requests to the core: listing jobs, waiting for them and reading
//! their results.
//!
//! Invariant: the results returned for a finished job are complete.
//!
//! See also: `core::shards` merges the core's responses, and `api` turns them into tables and
//! files.

use std::cmp::Reverse;
use std::time::Duration;

use swarm_protocol::lattice::{Span, TerminalTaskState};
use swarm_protocol::{
    CapturedOutputContent, Event, JobId, JobSpec, JobStatus, JobSummary, Query, QueryResponse,
    ShardId, UserRequestRejection,
};
use tokio::time::{Instant, timeout_at};

use crate::core::commands::ProtocolCoreCommandError;
use crate::core::reused_results::{REUSED_RESULTS_BYTES_MAX, ReusedResults, apply_reused_results};
use crate::handle::{NodeHandle, UserRequestError};

/// Fallback poll interval while waiting for a job whose completion this node will be notified of.
const POLL_INTERVAL_NOTIFIED: Duration = Duration::from_secs(2);
/// Minimum and maximum poll interval when this node is not notified of a job's completion. Polling
/// starts faster than people notice and then backs off, since each poll costs two nodes a response.
const POLL_INTERVAL_BOUNDS: [Duration; 2] = [Duration::from_millis(150), Duration::from_secs(1)];
/// The poll interval is the time waited so far divided by this value.
const POLL_BACKOFF_DIVISOR: u32 = 50;
/// Maximum number of jobs in a listing, which takes about 100 MB of memory.
pub(crate) const JOBS_LISTED_MAX: usize = 1 << 18;
/// How many jobs a search for recent ones requests at first.
const FIRST_PAGE_JOBS: u32 = 16;

impl NodeHandle {
    /// Returns a job's spec and status.
    pub async fn job(&self, job: JobId) -> Result<(JobSpec, JobStatus), UserRequestError> {
        let (job, status) = self.find_job(job).await?;
        Ok((job.decode_trusted()?, status))
    }

    /// Lists all jobs in the swarm, newest first.
    pub async fn jobs(&self) -> Result<Vec<JobSummary>, UserRequestError> {
        self.jobs_after(None, JOBS_LISTED_MAX, |_| true).await
    }

    /// Lists up to `limit` jobs that match `predicate`, newest first, starting after the cursor
    /// `after`.
    pub(crate) async fn jobs_after(
        &self,
        after: Option<(u64, JobId)>,
        limit: usize,
        predicate: impl Fn(&JobSummary) -> bool,
    ) -> Result<Vec<JobSummary>, UserRequestError> {
        let page_max = u32::try_from(limit).unwrap_or(u32::MAX);
        let is_enough = |jobs: &[JobSummary]| jobs.len() >= limit;
        let mut jobs = self
            .scan_jobs(after, page_max, predicate, is_enough)
            .await?;
        jobs.truncate(limit);
        Ok(jobs)
    }

    /// Lists the jobs that match `predicate`, newest first, up to the first one that `is_oldest`.
    pub(super) async fn jobs_until(
        &self,
        predicate: impl Fn(&JobSummary) -> bool,
        is_oldest: impl Fn(&JobSummary) -> bool,
    ) -> Result<Vec<JobSummary>, UserRequestError> {
        let is_enough = |jobs: &[JobSummary]| jobs.iter().any(&is_oldest);
        let mut jobs = self
            .scan_jobs(None, FIRST_PAGE_JOBS, predicate, is_enough)
            .await?;
        jobs.truncate(
            jobs.iter()
                .position(is_oldest)
                .map_or(jobs.len(), |it| it + 1),
        );
        Ok(jobs)
    }

    async fn scan_jobs(
        &self,
        mut after: Option<(u64, JobId)>,
        mut page_max: u32,
        predicate: impl Fn(&JobSummary) -> bool,
        is_enough: impl Fn(&[JobSummary]) -> bool,
    ) -> Result<Vec<JobSummary>, UserRequestError> {
        let mut jobs = Vec::new();
        let mut scanned = 0;
        while !is_enough(&jobs) && scanned < JOBS_LISTED_MAX {
            let query = Query::Jobs {
                after,
                limit: page_max,
            };
            let QueryResponse::Jobs {
                jobs: page,
                has_more,
            } = self.commands.query(query).await?
            else {
                break;
            };
            // Grow the page size, since few jobs may match the predicate.
            page_max = page_max.saturating_mul(4);
            let last = after.map(|(unix_ms, job)| (Reverse(unix_ms), job));
            let new: Vec<_> = page
                .into_iter()
                .filter(|job| Some(job.sort_key()) > last)
                .collect();
            // Stop if the page has nothing new: a node that repeats its response would otherwise
            // cause an endless loop.
            let Some(last) = new.last() else { break };
            (after, scanned) = (
                Some((last.submitted_unix_ms, last.job)),
                scanned + new.len(),
            );
            jobs.extend(new.into_iter().filter(&predicate));
            if !has_more {
                break;
            }
        }
        Ok(jobs)
    }

    /// Returns the job that runs the next generation of dynamic tasks, once this job has finished.
    pub async fn next_generation(
        &self,
        job: JobId,
        spec: &JobSpec,
        status: &JobStatus,
    ) -> Result<Option<JobId>, UserRequestError> {
        if !(spec.has_dynamic_tasks() && status.state().is_terminal()) {
            return Ok(None);
        }
        let expansion_shard = ShardId {
            job,
            stage: (spec.stages.len() - 1) as u16,
            number: 0,
        };
        let spans = self.shard_spans(spec, status, expansion_shard).await?;
        let stdout = spans.first().and_then(|span| match &span.state.terminal {
            Some(TerminalTaskState::Done(results)) => Some(&results.outcome().stdout),
            _ => None,
        });
        let Some(CapturedOutputContent::Inline(id)) = stdout else {
            return Ok(None);
        };
        Ok(std::str::from_utf8(id)
            .ok()
            .and_then(|id| JobId::from_hex(id).ok()))
    }

    /// Cancels a job. Returns once the cancellation is replicated.
    pub async fn cancel(&self, job: JobId) -> Result<(), UserRequestError> {
        Ok(self
            .commands
            .execute(|token| Event::Cancel { token, job })
            .await?)
    }

    /// Waits up to `wait_max` for a job to finish, then returns its spec and current status.
    pub(crate) async fn wait_for_job(
        &self,
        job: JobId,
        wait_max: Duration,
    ) -> Result<(JobSpec, JobStatus), UserRequestError> {
        let started = Instant::now();
        let deadline = started + wait_max;
        loop {
            let mut completion = self.job_completions.subscribe(job);
            let (spec, status) = self.job(job).await?;
            if status.state().is_terminal() || Instant::now() >= deadline {
                return Ok((spec, status));
            }
            // The completion notification is sent only once and can be lost if a connection or the
            // core fails, so poll as well.
            let interval = match self.is_replica_of(job) {
                true => POLL_INTERVAL_NOTIFIED,
                false => (started.elapsed() / POLL_BACKOFF_DIVISOR)
                    .clamp(POLL_INTERVAL_BOUNDS[0], POLL_INTERVAL_BOUNDS[1]),
            };
            // Once the deadline has passed, the next poll is the last.
            let _timed_out = timeout_at(
                deadline.min(Instant::now() + interval),
                completion.wait_for(|finished| *finished),
            )
            .await;
        }
    }

    /// Returns whether this node is a replica of the job, and so is notified when it finishes. May
    /// be wrong during membership changes.
    pub(super) fn is_replica_of(&self, job: JobId) -> bool {
        self.job_replicas(job).contains(&self.node())
    }

    /// Returns the task states of a shard. They are complete if the job has finished, and otherwise
    /// reflect what the responding replica knows.
    pub(crate) async fn shard_spans(
        &self,
        spec: &JobSpec,
        status: &JobStatus,
        shard: ShardId,
    ) -> Result<Vec<Span>, UserRequestError> {
        let stage = spec.stages.get(usize::from(shard.stage));
        let reused = match stage.is_some_and(|stage| !stage.options.skip.is_empty()) {
            true => self.reused_results(spec).await?,
            false => ReusedResults::new(),
        };
        self.shard_spans_with(spec, status, shard, &reused).await
    }

    /// Returns the results that stand in for a job's skipped tasks.
    pub(super) async fn reused_results(
        &self,
        spec: &JobSpec,
    ) -> Result<ReusedResults, UserRequestError> {
        match spec.options.reused_results {
            Some(hash) => {
                self.decode_blob(hash, &[spec.submitter], REUSED_RESULTS_BYTES_MAX)
                    .await
            }
            None => Ok(ReusedResults::new()),
        }
    }

    /// Like [`Self::shard_spans`], given the job's [`Self::reused_results`].
    pub(super) async fn shard_spans_with(
        &self,
        spec: &JobSpec,
        status: &JobStatus,
        shard: ShardId,
        reused: &ReusedResults,
    ) -> Result<Vec<Span>, UserRequestError> {
        let stage =
            spec.stages
                .get(usize::from(shard.stage))
                .ok_or(ProtocolCoreCommandError::Refused(
                    UserRequestRejection::Unknown,
                ))?;
        let tasks = stage.shard_range(shard.number);
        let spans = match status.state().is_terminal() {
            true => self.commands.finished_shard(shard, tasks).await?,
            false => self.commands.shard(shard).await?,
        };
        if stage.options.skip.is_empty() || reused.is_empty() {
            return Ok(spans);
        }
        Ok(apply_reused_results(
            stage,
            shard.stage,
            tasks,
            spans,
            reused,
        ))
    }
}
