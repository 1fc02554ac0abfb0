//! Follows the tasks of a job as they finish, by polling the shards that have unfinished tasks.
//!
//! Invariants:
//! - Each task is returned once, and all have been returned when the follower ends.
//! - A cancelled task is returned only after the job has finished, because the result of an attempt
//!   that was still running may replace the cancellation until then.
//!
//! See also: the core omits a command's outcome from query responses until it is replicated.

use std::time::Duration;

use swarm_protocol::lattice::{Span, TerminalTaskState};
use swarm_protocol::{JobId, JobSpec, JobStatus, ShardId, TaskIndexRange};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::handle::{NodeHandle, UserRequestError};

/// Minimum and maximum pause between two rounds of queries.
const PAUSE_BOUNDS: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(1)];
/// A pause is at least this many times as long as the queries before it, which bounds the load that
/// following a large job causes.
const PAUSE_PER_QUERY_TIME: u32 = 10;
/// A pause is at least the time since the last result divided by this value.
const IDLE_BACKOFF_DIVISOR: u32 = 20;

/// Yields the finished tasks of one job.
pub(crate) struct FinishedTaskFollower<'a> {
    handle: &'a NodeHandle,
    job: JobId,
    spec: &'a JobSpec,
    status: JobStatus,
    /// Subscribed before `status` was read, so that no completion is missed.
    completion: watch::Receiver<bool>,
    shards: Vec<FollowedShard>,
    /// The position in `shards` of the next one to query in this round.
    cursor: usize,
    /// The time spent on queries in this round.
    query_time: Duration,
    last_result: Instant,
}

/// A shard with tasks that have not been returned yet.
struct FollowedShard {
    id: ShardId,
    tasks: TaskIndexRange,
    /// For each task, whether it has been returned.
    is_returned: Vec<bool>,
    /// Whether the results that a retried job reuses have been read.
    has_reused_results: bool,
}

impl<'a> FinishedTaskFollower<'a> {
    /// Follows the given shards of a job. `completion` must be older than `status`.
    pub(crate) fn new(
        handle: &'a NodeHandle,
        job: JobId,
        spec: &'a JobSpec,
        status: JobStatus,
        completion: watch::Receiver<bool>,
        shards: Vec<ShardId>,
    ) -> Self {
        let follow = |id: ShardId| {
            FollowedShard::new(
                id,
                spec.stages[usize::from(id.stage)].shard_range(id.number),
            )
        };
        Self {
            handle,
            job,
            spec,
            status,
            completion,
            shards: shards.into_iter().map(follow).collect(),
            cursor: 0,
            query_time: Duration::ZERO,
            last_result: Instant::now(),
        }
    }

    /// Queries the next shard, and returns its stage and its newly finished tasks, of which there
    /// may be none. Returns `None` once every task has been returned.
    pub(crate) async fn next(&mut self) -> Result<Option<(u16, Vec<Span>)>, UserRequestError> {
        if self.cursor == self.shards.len() {
            self.shards.retain(|shard| shard.first_pending().is_some());
            self.cursor = 0;
            if self.shards.is_empty() {
                return Ok(None);
            }
            self.pause().await?;
        }
        let is_job_finished = self.status.state().is_terminal();
        let shard = &mut self.shards[self.cursor];
        self.cursor += 1;
        let started = Instant::now();
        let response = if shard.has_reused_results && !is_job_finished {
            let first = shard.first_pending().unwrap_or_default();
            let response = self.handle.commands.shard_from(shard.id, first).await;
            response.map_err(UserRequestError::from)
        } else {
            self.handle
                .shard_spans(self.spec, &self.status, shard.id)
                .await
        };
        self.query_time += started.elapsed();
        let finished = match response {
            Ok(spans) => {
                shard.has_reused_results = true;
                shard.take_finished(spans, is_job_finished)
            }
            Err(error) if is_job_finished => return Err(error),
            // The shard's replicas may be unreachable for a while. The next round asks again.
            Err(_) => Vec::new(),
        };
        if is_job_finished {
            // The response was complete, so asking again would yield nothing new.
            shard.is_returned.clear();
        }
        if !finished.is_empty() {
            self.last_result = Instant::now();
        }
        Ok(Some((shard.id.stage, finished)))
    }

    /// Waits until the next round is due or the job finishes, and updates the job's status.
    async fn pause(&mut self) -> Result<(), UserRequestError> {
        let [pause_min, pause_max] = PAUSE_BOUNDS;
        let pause = (std::mem::take(&mut self.query_time) * PAUSE_PER_QUERY_TIME)
            .max(self.last_result.elapsed() / IDLE_BACKOFF_DIVISOR)
            .clamp(pause_min, pause_max);
        let _timed_out = timeout(pause, self.completion.changed()).await;
        self.completion = self.handle.job_completions.subscribe(self.job);
        self.status = self.handle.commands.job(self.job).await?.1;
        Ok(())
    }
}

impl FollowedShard {
    fn new(id: ShardId, tasks: TaskIndexRange) -> Self {
        Self {
            id,
            tasks,
            is_returned: vec![false; tasks.count as usize],
            has_reused_results: false,
        }
    }

    fn first_pending(&self) -> Option<u32> {
        let offset = self.is_returned.iter().position(|returned| !returned)?;
        Some(self.tasks.first + offset as u32)
    }

    /// Returns the parts of `spans` that are final and new, and marks them as returned.
    fn take_finished(&mut self, spans: Vec<Span>, is_job_finished: bool) -> Vec<Span> {
        let mut finished = Vec::new();
        for span in spans {
            let is_final = match span.state.terminal {
                None => false,
                Some(TerminalTaskState::Cancelled) => is_job_finished,
                Some(_) => true,
            };
            let Some(range) = span.range.intersection(self.tasks).filter(|_| is_final) else {
                continue;
            };
            let offset = (range.first - self.tasks.first) as usize;
            let flags = &mut self.is_returned[offset..][..range.count as usize];
            let mut first = range.first;
            for run in flags.chunk_by(|one, other| one == other) {
                let count = run.len() as u32;
                if !run[0] {
                    finished.push(Span {
                        range: TaskIndexRange { first, count },
                        state: span.state.clone(),
                    });
                }
                first += count;
            }
            flags.fill(true);
        }
        finished
    }
}

#[cfg(test)]
mod tests {
    use swarm_protocol::lattice::{RecordedOutcomes, TaskState};
    use swarm_protocol::{AttemptStatus, Outcome};

    use super::*;

    #[test]
    fn each_task_is_returned_once_and_cancellations_wait_for_the_end() {
        let id = ShardId {
            job: JobId::from_bytes([1; 32]),
            stage: 0,
            number: 1,
        };
        let mut shard = FollowedShard::new(
            id,
            TaskIndexRange {
                first: 64,
                count: 4,
            },
        );
        let span = |first, count, state| Span {
            range: TaskIndexRange { first, count },
            state: TaskState::from_terminal(state),
        };
        let outcome = Outcome::without_output(AttemptStatus::Exited(0));
        let done = |first, count| {
            span(
                first,
                count,
                TerminalTaskState::Done(RecordedOutcomes::one(outcome.clone(), [])),
            )
        };
        let cancelled = span(67, 1, TerminalTaskState::Cancelled);
        let all = vec![done(64, 3), cancelled.clone()];

        assert_eq!(shard.take_finished(vec![done(65, 1)], false), [done(65, 1)]);
        assert_eq!(
            shard.take_finished(all.clone(), false),
            [done(64, 1), done(66, 1)]
        );
        assert_eq!(shard.first_pending(), Some(67));
        assert_eq!(shard.take_finished(all, true), [cancelled]);
        assert_eq!(shard.first_pending(), None);
    }
}
