//! Receives the finished tasks of a job from the node, and prefetches their results.
//!
//! Invariant: each task is passed on once, also if the node restarts and reports it again.

use std::collections::VecDeque;
use std::sync::Arc;

use futures::{TryStreamExt, stream};
use swarm_api::view::{InlineOrBlobOutput, TaskEndState, TaskRangeListEntry};
use swarm_api::{ApiError, ErrorCode, JsonLinesReader, RemoteNodeClient};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::WorkspaceJob;
use super::reader::{RECONNECT_INTERVAL, RECONNECT_TIMEOUT, ResultDownloader, TaskResultReader};
use super::worker::DeliveryEvent;

/// Number of tasks whose results are prefetched concurrently.
const PREFETCHED_TASKS_MAX: usize = 16;

/// The recorded result of a task.
pub(super) struct FinishedTask {
    pub position: usize,
    pub state: TaskEndState,
    /// The node's description of how the task ended.
    pub status: String,
    pub truncation: Option<String>,
    /// The id of the node that ran the task, if it is known.
    pub node: Option<String>,
    /// Standard output and standard error.
    pub output: [TaskResultReader; 2],
    /// The change archive, unless the task did not run to its end.
    pub archive: Option<TaskResultReader>,
}

/// The stream of a job's finished tasks.
pub(super) struct FinishedTaskFeed<'a> {
    client: &'a RemoteNodeClient,
    id: &'a str,
    /// Whether this process submitted the job.
    is_attached: bool,
    job: &'a WorkspaceJob,
    downloader: Arc<ResultDownloader>,
    connection: Option<JsonLinesReader<TaskRangeListEntry>>,
    received: VecDeque<FinishedTask>,
    is_received: Vec<bool>,
    missing_count: usize,
}

impl<'a> FinishedTaskFeed<'a> {
    pub(super) fn new(
        client: &'a RemoteNodeClient,
        id: &'a str,
        is_attached: bool,
        job: &'a WorkspaceJob,
        downloader: Arc<ResultDownloader>,
    ) -> Self {
        Self {
            client,
            id,
            is_attached,
            job,
            downloader,
            connection: None,
            received: VecDeque::new(),
            is_received: vec![false; job.position_count()],
            missing_count: job.position_count(),
        }
    }

    /// Sends every task to the worker, and returns when all have finished or the worker has ended.
    pub(super) async fn send_to(
        self,
        events: &mpsc::Sender<DeliveryEvent>,
    ) -> Result<(), ApiError> {
        let tasks = stream::try_unfold(self, |mut feed| async move {
            let task = feed.next().await?;
            Ok::<_, ApiError>(task.map(|task| (task, feed)))
        });
        let prefetched = tasks
            .map_ok(|task| async { Ok(task.prefetch().await) })
            .try_buffered(PREFETCHED_TASKS_MAX);
        let mut prefetched = std::pin::pin!(prefetched);
        while let Some(task) = prefetched.try_next().await? {
            if events
                .send(DeliveryEvent::Finished(Box::new(task)))
                .await
                .is_err()
            {
                break;
            }
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<Option<FinishedTask>, ApiError> {
        let mut failing_since = None;
        while self.received.is_empty() && self.missing_count > 0 {
            let started = Instant::now();
            match self.read_entry().await {
                Ok(entry) => {
                    failing_since = None;
                    self.receive(&entry)?;
                }
                // A node that has just restarted may not know the job yet, so every error is
                // retried. A connection that lasted long ends the previous outage.
                Err(error) => {
                    let was_connected = self.connection.take().is_some();
                    if was_connected && started.elapsed() > RECONNECT_TIMEOUT {
                        failing_since = None;
                    }
                    let outage = failing_since.get_or_insert_with(Instant::now).elapsed();
                    if outage > RECONNECT_TIMEOUT || is_permanent(&error) {
                        return Err(error);
                    }
                    sleep(RECONNECT_INTERVAL).await;
                }
            }
        }
        Ok(self.received.pop_front())
    }

    async fn read_entry(&mut self) -> Result<TaskRangeListEntry, ApiError> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            None => self
                .connection
                .insert(self.client.follow_tasks(self.id, self.is_attached).await?),
        };
        connection.next().await?.ok_or_else(|| {
            ApiError::new(
                ErrorCode::Bug,
                "the node did not report the results of all tasks",
            )
        })
    }

    fn receive(&mut self, entry: &TaskRangeListEntry) -> Result<(), ApiError> {
        let Some(state) = entry.state else {
            return Ok(());
        };
        let holders: Arc<[String]> = entry.holders.as_slice().into();
        let reader = |output: &InlineOrBlobOutput| {
            let downloader = Arc::clone(&self.downloader);
            Ok::<_, ApiError>(TaskResultReader::new(
                downloader,
                output.content()?,
                Arc::clone(&holders),
            ))
        };
        let node = entry.producer.as_ref().or(entry.failed_on.as_ref());
        let positions = entry
            .indexes()
            .map_while(|index| self.job.position(entry.stage, index));
        for position in positions {
            if std::mem::replace(&mut self.is_received[position], true) {
                continue;
            }
            self.missing_count -= 1;
            self.received.push_back(FinishedTask {
                position,
                state,
                status: entry.status.clone(),
                truncation: entry.truncation.clone(),
                node: node.filter(|node| !node.is_empty()).cloned(),
                output: [reader(&entry.stdout)?, reader(&entry.stderr)?],
                archive: entry.changes.as_ref().map(reader).transpose()?,
            });
        }
        Ok(())
    }
}

impl FinishedTask {
    pub(super) fn readers(&mut self) -> impl Iterator<Item = &mut TaskResultReader> {
        self.output.iter_mut().chain(&mut self.archive)
    }

    async fn prefetch(mut self) -> Self {
        futures::future::join_all(self.readers().map(TaskResultReader::prefetch)).await;
        self
    }
}

const fn is_permanent(error: &ApiError) -> bool {
    matches!(
        error.code,
        ErrorCode::Usage | ErrorCode::NotAllowed | ErrorCode::Bug
    )
}
