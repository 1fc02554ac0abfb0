//! Follows a job: reports its progress, and passes on the results and the live output of its tasks.
//!
//! `finished` and `live` run on the async runtime, and send events to a thread that may block on the
//! disk or on whatever reads the output. `monitor` watches the job as a whole.
//!
//! Invariants:
//! - Each task is passed on once, also if the node restarts and reports it again.
//! - Live output is best effort. Only a task's recorded result says what it printed.

mod finished;
mod live;
mod monitor;
mod reader;
mod stall;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use swarm_api::view::{JobDetail, RunInputState};
use swarm_api::{ApiError, ErrorCode};
use tokio::sync::{mpsc, oneshot};

pub use self::finished::FinishedTask;
pub(crate) use self::finished::TaskFollower;
pub(crate) use self::monitor::JobMonitor;
pub use self::monitor::{WaitDeadline, WaitOptions, wait_until_finished};
pub(crate) use self::reader::{RECONNECT_INTERVAL, RECONNECT_TIMEOUT, ResultDownloader};
pub use self::reader::{TaskResultReader, download_error, read_bounded};
pub use self::stall::StalledJobMonitor;
use crate::SwarmClient;
use crate::frontend::OutputStream;
use crate::selector::JobOrTaskSelector;
use crate::tree::JobTree;

/// Maximum number of events that wait for their consumer, and that it handles together.
pub(crate) const BATCH_EVENTS_MAX: usize = 256;
/// How long one request waits for a generation to finish, in milliseconds.
const GENERATION_WAIT_MS: u128 = 10_000;

/// How often a run that has no end is asked for a new part.
const NEXT_PART_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A task within one generation of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TaskId {
    pub stage: u16,
    /// The index within the stage, from 0.
    pub index: u32,
}

/// Which tasks are passed on, and when.
#[derive(Clone, Debug)]
pub struct FollowOptions {
    pub mode: FollowMode,
    /// Set to also get the output of running tasks.
    pub live: Option<LiveOptions>,
    pub wanted: WantedResults,
}

/// Whether to wait for unfinished tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowMode {
    /// Only the tasks that have finished, in task order.
    Snapshot,
    /// All tasks, as they finish. A client that `is_attached` has submitted the job, and gets results
    /// before they are replicated.
    UntilFinished { is_attached: bool },
}

/// How the output of running tasks is passed on.
#[derive(Clone, Copy, Debug)]
pub struct LiveOptions {
    /// Only whole lines, so that those of different tasks do not run together.
    pub by_line: bool,
    /// Only the output of the first unfinished task.
    pub in_order: bool,
}

/// The results that a consumer will read, which are fetched ahead of it.
#[derive(Clone, Debug)]
pub struct WantedResults {
    /// Standard output and standard error.
    pub streams: [bool; 2],
    /// The stages whose standard output is not wanted, because other tasks consume it.
    pub piped_stages: BTreeSet<u16>,
    /// Longer streams, in bytes, are not wanted.
    pub stream_bytes_max: u64,
    pub changes: bool,
    /// Whether tasks that have not failed are left out.
    pub failed_only: bool,
}

/// The next bytes of a running task's stream.
pub struct LiveOutput {
    pub task: TaskId,
    pub stream: OutputStream,
    pub bytes: Vec<u8>,
}

/// What a follower tells the thread that consumes the results.
pub(crate) enum TaskEvent {
    /// The following events belong to this job.
    Generation(Arc<JobDetail>),
    Finished(Box<FinishedTask>),
    Live(LiveOutput),
}

/// Handles the tasks of [`consume_tasks`] on a thread of its own, and so may block. An error ends
/// the operation.
pub trait TaskConsumer: Send + 'static {
    /// Handles a finished task of `job`, which is one generation.
    fn on_finished(&mut self, job: &JobDetail, task: FinishedTask) -> Result<(), ApiError>;

    /// Handles output of a running task. Called only with [`FollowOptions::live`].
    fn on_live_output(&mut self, _job: &JobDetail, _output: &LiveOutput) -> Result<(), ApiError> {
        Ok(())
    }

    /// Called whenever no further event is ready.
    fn flush(&mut self) -> Result<(), ApiError> {
        Ok(())
    }

    /// Called after the last task.
    fn finish(&mut self) -> Result<(), ApiError> {
        Ok(())
    }
}

impl WantedResults {
    /// Both streams of all tasks.
    pub const OUTPUT: Self = Self {
        streams: [true; 2],
        piped_stages: BTreeSet::new(),
        stream_bytes_max: u64::MAX,
        changes: false,
        failed_only: false,
    };

    /// Whether this stream of a stage's tasks is wanted.
    pub fn includes(&self, stage: u16, stream: OutputStream) -> bool {
        let is_piped = stream == OutputStream::Stdout && self.piped_stages.contains(&stage);
        self.streams[stream as usize] && !is_piped
    }
}

/// Passes the selected tasks of all generations to `consumer`, and returns it. While it waits for
/// tasks, it reports why the job does not progress.
///
/// # Errors
///
/// Fails if the selection is invalid, the node is unreachable, no node can run the job, or the
/// consumer fails.
pub async fn consume_tasks<C: TaskConsumer>(
    client: &SwarmClient,
    tree: &JobTree,
    selector: &JobOrTaskSelector,
    options: &FollowOptions,
    consumer: C,
) -> Result<C, ApiError> {
    tree.select(selector)?;
    let (events, receiver) = mpsc::channel(BATCH_EVENTS_MAX);
    let mut consumed = spawn_consumer(move || run_consumer(consumer, receiver))?;
    let downloader = ResultDownloader::new(client);
    let watch = async {
        if let FollowMode::UntilFinished { is_attached } = options.mode {
            let wait = WaitOptions {
                is_attached,
                shows_progress: false,
                ..WaitOptions::default()
            };
            wait_until_finished(client, &tree.first().item.job, wait).await?;
        }
        Ok::<_, ApiError>(())
    };
    let fed = tokio::select! {
        fed = send_generations(client, tree, selector, options, &downloader, &events) => fed,
        Err(error) = watch => Err(error),
        failed = &mut consumed => return failed.map_err(|_| consumer_panicked())?,
    };
    if fed.is_err() {
        downloader.stop_waiting_for_node();
    }
    drop(events);
    let consumer = consumed.await.map_err(|_| consumer_panicked())?;
    fed.and(consumer)
}

/// Runs `work` on a thread of its own, which unlike one of tokio's does not delay the exit.
pub(crate) fn spawn_consumer<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<oneshot::Receiver<T>, ApiError> {
    let (sender, outcome) = oneshot::channel();
    let thread = std::thread::Builder::new().name("results".into());
    thread
        .spawn(move || drop(sender.send(work())))
        .map_err(|error| {
            ApiError::with_cause(ErrorCode::Failed, "cannot start a thread", &error)
        })?;
    Ok(outcome)
}

pub(crate) fn consumer_panicked() -> ApiError {
    ApiError::new(ErrorCode::Bug, "the delivery of the results was aborted")
}

async fn send_generations(
    client: &SwarmClient,
    tree: &JobTree,
    selector: &JobOrTaskSelector,
    options: &FollowOptions,
    downloader: &Arc<ResultDownloader>,
    events: &mpsc::Sender<TaskEvent>,
) -> Result<(), ApiError> {
    let mut known = tree.generations()[1..].iter().cloned();
    let mut next = Some(tree.first().clone());
    while let Some(job) = next.map(Arc::new) {
        if let Ok(selections) = selector.select(&job) {
            let _consumer_ended = events.send(TaskEvent::Generation(Arc::clone(&job))).await;
            TaskFollower::new(client, &job.item.job, selections, options, downloader)
                .send_to(events, &|_| true)
                .await?;
            if selector.is_single_task() {
                break;
            }
        }
        next = match (known.next(), options.mode) {
            (None, FollowMode::UntilFinished { .. }) if job.item.part().is_some() => {
                next_part(client, &job).await?
            }
            (None, FollowMode::UntilFinished { is_attached }) => {
                next_generation(client, &job.item.job, is_attached).await?
            }
            (next, _) => next,
        };
    }
    Ok(())
}

/// Waits for the part after `job`, or for the end of its run.
async fn next_part(client: &SwarmClient, job: &JobDetail) -> Result<Option<JobDetail>, ApiError> {
    let current = job.item.part().map(|it| it.number);
    loop {
        let run = client.run_parts(&job.item.job, false).await?;
        let mut parts = run.items.iter();
        match parts.find(|it| it.part().map(|it| it.number) > current) {
            Some(next) => return client.job(&next.job).await.map(Some),
            None if run.input != RunInputState::Open => return Ok(None),
            None => tokio::time::sleep(NEXT_PART_POLL_INTERVAL).await,
        }
    }
}

/// Waits for a job to finish, and returns the job that continues it.
async fn next_generation(
    client: &SwarmClient,
    id: &str,
    is_attached: bool,
) -> Result<Option<JobDetail>, ApiError> {
    loop {
        let job = match is_attached {
            true => client.wait_attached(id, GENERATION_WAIT_MS).await?,
            false => client.wait_for_job(id, GENERATION_WAIT_MS).await?,
        };
        match &job.next_generation {
            Some(next) => return client.job(next).await.map(Some),
            None if job.item.is_finished() => return Ok(None),
            None => {}
        }
    }
}

fn run_consumer<C: TaskConsumer>(
    mut consumer: C,
    mut events: mpsc::Receiver<TaskEvent>,
) -> Result<C, ApiError> {
    let mut generation = None;
    let mut batch = Vec::new();
    while events.blocking_recv_many(&mut batch, BATCH_EVENTS_MAX) > 0 {
        for event in batch.drain(..) {
            match (event, &generation) {
                (TaskEvent::Generation(job), _) => generation = Some(job),
                (TaskEvent::Finished(task), Some(job)) => consumer.on_finished(job, *task)?,
                (TaskEvent::Live(output), Some(job)) => consumer.on_live_output(job, &output)?,
                (_, None) => {}
            }
        }
        consumer.flush()?;
    }
    consumer.finish()?;
    Ok(consumer)
}
