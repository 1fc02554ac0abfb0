//! Assembles the task states of a shard from paginated query responses.
//!
//! Invariants: the result for a finished shard is complete. The responding replica may lag, so the
//! query is repeated until the response is complete or [`CATCH_UP_TIMEOUT`] has passed.

use std::time::Duration;

use swarm_protocol::lattice::{ShardTaskStates, Span};
use swarm_protocol::{Query, QueryResponse, ShardId, TaskIndexRange};
use tokio::time::Instant;

use super::commands::{ProtocolCoreCommandError, ProtocolCoreHandle};

/// How long to wait for a replica to catch up: a few rounds of anti-entropy, which runs every 5 s.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// The initial and maximum backoff between queries. Both are short, because queries are cheap and a
/// user is waiting.
const RETRY_BACKOFF: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(1000)];
/// The maximum number of pages per shard. A shard of 4,096 tasks with full inline output needs
/// about 60.
const PAGES_MAX: usize = 4096;

impl ProtocolCoreHandle {
    /// Returns the task states of a shard once all of its tasks have finished.
    pub(crate) async fn finished_shard(
        &self,
        shard: ShardId,
        tasks: TaskIndexRange,
    ) -> Result<Vec<Span>, ProtocolCoreCommandError> {
        let first_page = self.query_locally(Query::Shard { shard, first: 0 }).await?;
        if let QueryResponse::Shard { segment, .. } = first_page
            && count_finished(&segment, tasks) >= tasks.count
        {
            return Ok(segment);
        }
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let [mut backoff, backoff_max] = RETRY_BACKOFF;
        loop {
            let spans = self.shard(shard).await?;
            if count_finished(&spans, tasks) >= tasks.count {
                return Ok(spans);
            }
            if Instant::now() + backoff > deadline {
                return Err(ProtocolCoreCommandError::Incomplete);
            }
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(backoff_max);
        }
    }

    /// Returns the task states of a shard, in order. Pages may come from different replicas, so
    /// they are merged.
    pub(crate) async fn shard(
        &self,
        shard: ShardId,
    ) -> Result<Vec<Span>, ProtocolCoreCommandError> {
        self.shard_from(shard, 0).await
    }

    /// Like [`Self::shard`], but may omit the tasks before the index `first`.
    pub(crate) async fn shard_from(
        &self,
        shard: ShardId,
        mut first: u32,
    ) -> Result<Vec<Span>, ProtocolCoreCommandError> {
        let mut known = ShardTaskStates::default();
        for _ in 0..PAGES_MAX {
            let QueryResponse::Shard { segment, next, .. } =
                self.query(Query::Shard { shard, first }).await?
            else {
                break;
            };
            known.join(&segment);
            match next {
                Some(next) if next > first => first = next,
                _ => break,
            }
        }
        Ok(known.spans().collect())
    }
}

/// Counts the finished tasks within `tasks`, ignoring any others in `spans`.
fn count_finished(spans: &[Span], tasks: TaskIndexRange) -> u32 {
    let overlap = |span: &Span| {
        span.range
            .end()
            .min(tasks.end())
            .saturating_sub(span.range.first.max(tasks.first))
    };
    spans
        .iter()
        .filter(|span| span.state.terminal.is_some())
        .map(overlap)
        .sum()
}
