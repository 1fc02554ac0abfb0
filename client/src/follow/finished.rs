//! Receives the finished tasks of one generation from the node, and prefetches their results.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use futures::future::join_all;
use futures::{TryStreamExt as _, stream};
use rangemap::RangeSet;
use swarm_api::view::{InlineOrBlobOutput, TaskEndState, TaskRangeListEntry};
use swarm_api::{ApiError, ErrorCode, JsonLinesReader};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::live::send_live_output;
use super::reader::{RECONNECT_INTERVAL, RECONNECT_TIMEOUT, ResultDownloader, TaskResultReader};
use super::{FollowMode, FollowOptions, TaskEvent, TaskId, WantedResults};
use crate::SwarmClient;
use crate::frontend::OutputStream;
use crate::selector::TaskSelection;

/// Number of tasks whose results are prefetched concurrently. Finding out that no node has a blob
/// takes 30 seconds, and many may be lost together.
const PREFETCHED_TASKS_MAX: usize = 32;

/// The recorded result of a task.
pub struct FinishedTask {
    pub id: TaskId,
    pub state: TaskEndState,
    /// The node's description of this task, and of its neighbors with the same result.
    pub entry: Arc<TaskRangeListEntry>,
    /// Standard output and standard error.
    pub output: [TaskResultReader; 2],
    /// The change archive, if the task ran to its end in a workspace.
    pub(crate) archive: Option<TaskResultReader>,
}

/// Follows some tasks of one job.
pub(crate) struct TaskFollower<'a> {
    pub(super) client: &'a SwarmClient,
    /// The job's full id.
    pub(super) job: &'a str,
    pub(super) selections: Vec<TaskSelection>,
    options: &'a FollowOptions,
    downloader: &'a Arc<ResultDownloader>,
    /// The selected tasks that the consumer has not been sent yet.
    unsent: RefCell<TaskSet>,
}

/// The indexes of some tasks, by stage. No stage is empty.
struct TaskSet(BTreeMap<u16, RangeSet<u32>>);

/// The stream of a job's finished tasks.
struct FinishedTaskStream<'a> {
    follower: &'a TaskFollower<'a>,
    connection: Option<JsonLinesReader<TaskRangeListEntry>>,
    /// The stage whose entries `connection` returns, in a snapshot.
    connected_stage: Option<u16>,
    unreceived: TaskSet,
    /// The latest entry, and those of its tasks that have not been returned.
    entry: Arc<TaskRangeListEntry>,
    ready: VecDeque<Range<u32>>,
}

impl<'a> TaskFollower<'a> {
    pub(crate) fn new(
        client: &'a SwarmClient,
        job: &'a str,
        selections: Vec<TaskSelection>,
        options: &'a FollowOptions,
        downloader: &'a Arc<ResultDownloader>,
    ) -> Self {
        Self {
            client,
            job,
            unsent: RefCell::new(TaskSet::new(&selections)),
            selections,
            options,
            downloader,
        }
    }

    /// Sends every task, and the live output of those that `can_stream` accepts. Returns when all
    /// have been sent or the consumer has ended.
    pub(crate) async fn send_to(
        &self,
        events: &mpsc::Sender<TaskEvent>,
        can_stream: &dyn Fn(TaskId) -> bool,
    ) -> Result<(), ApiError> {
        let Some(live) = self.options.live else {
            return self.send_finished(events).await;
        };
        tokio::select! {
            result = self.send_finished(events) => result,
            never = send_live_output(self, live, can_stream, events) => match never {},
        }
    }

    /// The first task of each stage that has not been sent.
    pub(super) fn first_unsent(&self) -> Vec<TaskId> {
        self.unsent.borrow().first_of_each_stage().collect()
    }

    pub(crate) fn is_unsent(&self, task: TaskId) -> bool {
        let unsent = self.unsent.borrow();
        unsent
            .0
            .get(&task.stage)
            .is_some_and(|it| it.contains(&task.index))
    }

    /// Returns the selected tasks that are running, until there are at least `count`.
    pub(crate) async fn running_tasks(&self, count: usize) -> Vec<TaskId> {
        let mut running = Vec::new();
        for TaskId { stage, mut index } in self.first_unsent() {
            while running.len() < count
                && let Ok(page) = self.client.running(self.job, stage, index).await
                && let Some(last) = page.items.last()
            {
                index = last.task + 1;
                let tasks = page.items.iter().map(|it| TaskId {
                    stage,
                    index: it.task,
                });
                running.extend(tasks.filter(|task| self.is_unsent(*task)));
            }
        }
        // A task that runs on two nodes is listed twice.
        running.dedup();
        running
    }

    async fn send_finished(&self, events: &mpsc::Sender<TaskEvent>) -> Result<(), ApiError> {
        let tasks = FinishedTaskStream {
            follower: self,
            connection: None,
            connected_stage: None,
            unreceived: TaskSet::new(&self.selections),
            entry: Arc::default(),
            ready: VecDeque::new(),
        };
        let tasks = stream::try_unfold(tasks, |mut tasks| async move {
            let task = tasks.next().await?;
            Ok::<_, ApiError>(task.map(|task| (task, tasks)))
        });
        let prefetched = tasks
            .map_ok(|task| async { Ok(task.prefetch(&self.options.wanted).await) })
            .try_buffered(PREFETCHED_TASKS_MAX);
        let mut prefetched = std::pin::pin!(prefetched);
        while let Some(task) = prefetched.try_next().await? {
            let TaskId { stage, index } = task.id;
            if events
                .send(TaskEvent::Finished(Box::new(task)))
                .await
                .is_err()
            {
                break;
            }
            self.unsent.borrow_mut().take(stage, index..index + 1);
        }
        Ok(())
    }
}

impl FinishedTaskStream<'_> {
    async fn next(&mut self) -> Result<Option<FinishedTask>, ApiError> {
        loop {
            while let Some(indexes) = self.ready.front_mut() {
                if let (Some(index), Some(state)) = (indexes.next(), self.entry.state) {
                    return self.task(index, state).map(Some);
                }
                self.ready.pop_front();
            }
            let Some(first) = self.unreceived.first_of_each_stage().next() else {
                return Ok(None);
            };
            let entry = match self.follower.options.mode {
                FollowMode::Snapshot => self.read_snapshot(first).await?,
                FollowMode::UntilFinished { is_attached } => Some(self.follow(is_attached).await?),
            };
            if let Some(entry) = entry.filter(|entry| entry.state.is_some()) {
                let new = self.unreceived.take(entry.stage, entry.indexes());
                let is_failed = entry.state == Some(TaskEndState::Failed);
                if is_failed || !self.follower.options.wanted.failed_only {
                    (self.entry, self.ready) = (Arc::new(entry), new.into());
                }
            }
        }
    }

    /// Reads the next entry of the stage of `first`. At its end, gives up on the stage's other tasks.
    async fn read_snapshot(
        &mut self,
        first: TaskId,
    ) -> Result<Option<TaskRangeListEntry>, ApiError> {
        let TaskFollower { client, job, .. } = self.follower;
        // The entries of an earlier stage are no longer needed.
        let mut connection = match self.connection.take() {
            Some(connection) if self.connected_stage == Some(first.stage) => connection,
            _ => client.tasks(job, Some(first.stage), first.index).await?,
        };
        let entry = connection.next().await?;
        (self.connection, self.connected_stage) = (Some(connection), Some(first.stage));
        if entry.is_none() {
            self.unreceived.0.remove(&first.stage);
        }
        Ok(entry)
    }

    /// Waits for the next entry. A node that has just restarted may not know the job yet, so every
    /// error is retried for a while.
    async fn follow(&mut self, is_attached: bool) -> Result<TaskRangeListEntry, ApiError> {
        let mut failing_since = None;
        loop {
            let started = Instant::now();
            let error = match self.read_followed(is_attached).await {
                Ok(entry) => return Ok(entry),
                Err(error) => error,
            };
            // A connection that lasted long ends the previous outage.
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

    async fn read_followed(&mut self, is_attached: bool) -> Result<TaskRangeListEntry, ApiError> {
        let TaskFollower {
            client,
            job,
            selections,
            ..
        } = self.follower;
        let stage = match &selections[..] {
            [only] => Some(only.stage),
            _ => None,
        };
        let connection = match &mut self.connection {
            Some(connection) => connection,
            none => none.insert(client.follow_tasks(job, stage, is_attached).await?),
        };
        connection.next().await?.ok_or_else(|| {
            ApiError::new(
                ErrorCode::Bug,
                "the node did not report the results of all tasks",
            )
        })
    }

    fn task(&self, index: u32, state: TaskEndState) -> Result<FinishedTask, ApiError> {
        let entry = &self.entry;
        let holders: Arc<[String]> = entry.holders.as_slice().into();
        let reader = |output: &InlineOrBlobOutput| {
            let downloader = Arc::clone(self.follower.downloader);
            let content = output.content()?;
            Ok::<_, ApiError>(TaskResultReader::new(
                downloader,
                content,
                Arc::clone(&holders),
            ))
        };
        Ok(FinishedTask {
            id: TaskId {
                stage: entry.stage,
                index,
            },
            state,
            entry: Arc::clone(entry),
            output: [reader(&entry.stdout)?, reader(&entry.stderr)?],
            archive: entry.changes.as_ref().map(reader).transpose()?,
        })
    }
}

impl FinishedTask {
    /// The id of the node that ran the task, if it is known.
    pub fn node(&self) -> Option<&String> {
        self.entry
            .producer
            .as_ref()
            .or(self.entry.failed_on.as_ref())
    }

    /// Whether the swarm has deleted one of the task's streams to free disk space.
    pub fn is_released(&self, stream: OutputStream) -> bool {
        self.output[stream as usize].is_released(&self.entry.released)
    }

    /// Drops what has been prefetched, while the task waits for others.
    pub(crate) fn release_memory(&mut self) {
        let readers = self.output.iter_mut().chain(&mut self.archive);
        readers.for_each(TaskResultReader::release_memory);
    }

    async fn prefetch(mut self, wanted: &WantedResults) -> Self {
        let streams = OutputStream::BOTH.into_iter().zip(&mut self.output);
        let readers = streams
            .filter(|(stream, _)| wanted.includes(self.id.stage, *stream))
            .map(|(_, reader)| reader)
            .filter(|reader| reader.len() <= wanted.stream_bytes_max)
            .chain(self.archive.as_mut().filter(|_| wanted.changes))
            .filter(|reader| !reader.is_released(&self.entry.released));
        join_all(readers.map(TaskResultReader::prefetch)).await;
        self
    }
}

impl TaskSet {
    fn new(selections: &[TaskSelection]) -> Self {
        let mut stages = BTreeMap::<_, RangeSet<u32>>::new();
        for selection in selections.iter().filter(|it| !it.tasks.is_empty()) {
            stages
                .entry(selection.stage)
                .or_default()
                .insert(selection.tasks.clone());
        }
        Self(stages)
    }

    fn first_of_each_stage(&self) -> impl Iterator<Item = TaskId> {
        self.0.iter().filter_map(|(&stage, tasks)| {
            let index = tasks.first()?.start;
            Some(TaskId { stage, index })
        })
    }

    /// Removes tasks, and returns those that were in the set.
    fn take(&mut self, stage: u16, indexes: Range<u32>) -> Vec<Range<u32>> {
        let Some(tasks) = self.0.get_mut(&stage).filter(|_| !indexes.is_empty()) else {
            return Vec::new();
        };
        let overlap = |it: &Range<u32>| it.start.max(indexes.start)..it.end.min(indexes.end);
        let taken = tasks.overlapping(&indexes).map(overlap).collect();
        tasks.remove(indexes);
        if tasks.is_empty() {
            self.0.remove(&stage);
        }
        taken
    }
}

const fn is_permanent(error: &ApiError) -> bool {
    matches!(
        error.code,
        ErrorCode::Usage | ErrorCode::NotAllowed | ErrorCode::Bug
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_selected_task_is_taken_once() {
        let mut set = TaskSet::new(&[TaskSelection {
            stage: 1,
            tasks: 2..10,
        }]);
        assert_eq!(set.take(0, 0..10), []);
        assert_eq!(set.take(1, 4..6).pop(), Some(4..6));
        assert_eq!(set.take(1, 0..8), [2..4, 6..8]);
        assert!(
            set.first_of_each_stage()
                .eq([TaskId { stage: 1, index: 8 }])
        );
        assert_eq!(set.take(1, 0..20).pop(), Some(8..10));
        assert_eq!(set.first_of_each_stage().count(), 0);
    }
}
