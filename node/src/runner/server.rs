//! The session of a task that serves calls: it holds its slot, and runs the batches that its client
//! streams to it.
//!
//! Invariants:
//! - A server takes batches for at most [`SERVING_TIME_MAX`]. To the core it is a short task, so
//!   priorities, fair share and pauses apply as to any other.
//! - Its outcome is either empty, or that of its last batch, for which it has streamed no result.
//!
//! See also: `batch` runs each batch; `call_routers` has the other end.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::executor::block_on;
use futures::future::BoxFuture;
use swarm_protocol::{InputFile, InputFileSource, InputStagingMode, LeasedTaskBatch, NodeId};
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::ConnectToRouterFn;
use super::tasks::DequeuedTask;
use crate::call_routers::{BatchResult, ServerEnd, ServerGreeting, router_of};

/// With its last batch, a server stays below the second after which it could count as a straggler.
const SERVING_TIME_MAX: Duration = Duration::from_millis(750);
/// How long a server waits for a batch, in addition to the round trip to its router.
const IDLE_TIME_MAX: Duration = Duration::from_millis(200);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The input file in which a persistent worker finds its batch.
const BATCH_FILE: &str = "batch";

/// Opens the streams from one lease's tasks to a router.
#[derive(Clone)]
pub(super) struct RouterConnector {
    submitter: NodeId,
    /// That of the job's first task.
    greeting: ServerGreeting,
    connect: Arc<ConnectToRouterFn>,
    /// Slot threads are outside the runtime, which has the timers.
    pub(super) runtime: Handle,
}

/// A task with an open stream to its router.
pub(super) struct ServerSession {
    pub(super) task: DequeuedTask,
    stream: Arc<Mutex<ServerEnd>>,
    runtime: Handle,
    round_trip: Duration,
    ends_at: Instant,
}

impl RouterConnector {
    /// Returns `None` unless the job names a router in this `label`.
    pub(super) fn new(
        lease: &LeasedTaskBatch,
        label: &str,
        connect: &Arc<ConnectToRouterFn>,
    ) -> Option<Self> {
        let stage = lease
            .spec
            .stages
            .get(usize::from(lease.lease.shard.stage))?;
        let router = router_of(&lease.spec, label).filter(|_| stage.has_inline_results())?;
        Some(Self {
            submitter: lease.spec.submitter,
            greeting: ServerGreeting {
                router,
                job: lease.lease.shard.job,
                task: 0,
            },
            connect: Arc::clone(connect),
            runtime: Handle::current(),
        })
    }

    pub(super) fn open_stream(&self, task: u32) -> BoxFuture<'static, Option<ServerEnd>> {
        let greeting = ServerGreeting {
            task,
            ..self.greeting
        };
        (self.connect)(self.submitter, greeting)
    }

    /// Blocks. A task that cannot reach its router runs as an ordinary one, as on an older node.
    pub(super) fn connect(&self, task: DequeuedTask) -> Option<ServerSession> {
        let started_at = Instant::now();
        let connecting = self.open_stream(task.index);
        let stream = wait_at_most(&self.runtime, CONNECT_TIMEOUT, connecting)?;
        Some(ServerSession {
            task,
            stream: Arc::new(Mutex::new(stream)),
            runtime: self.runtime.clone(),
            round_trip: started_at.elapsed(),
            ends_at: Instant::now() + SERVING_TIME_MAX,
        })
    }
}

impl ServerSession {
    /// Blocks until the next batch arrives. Returns `None` if the server is to end instead.
    pub(super) fn next_batch(&self) -> Option<InputFile> {
        let stream = Arc::clone(&self.stream);
        let receiving = async move { stream.lock().await.batches.recv().await };
        let batch = wait_at_most(&self.runtime, IDLE_TIME_MAX + self.round_trip, receiving)?;
        Some(InputFile {
            path: BATCH_FILE.parse().expect("it is a relative path"),
            content: InputFileSource::Inline(batch.into_vec()),
            workdir: InputStagingMode::Absent,
        })
    }

    /// Whether a result could still reach the router.
    pub(super) fn is_connected(&self) -> bool {
        !self.stream.blocking_lock().batches.is_closed()
    }

    /// Streams a batch's result, and returns whether the server takes another.
    pub(super) fn send(&self, result: BatchResult) -> bool {
        let is_last = Instant::now() >= self.ends_at;
        let result = BatchResult { is_last, ..result };
        let sent = self.stream.blocking_lock().results.try_send(result);
        sent.is_ok() && !is_last
    }
}

/// Runs a future on the runtime, and blocks until it has finished or the time has passed.
fn wait_at_most<T: Send + 'static>(
    runtime: &Handle,
    limit: Duration,
    future: impl Future<Output = Option<T>> + Send + 'static,
) -> Option<T> {
    let task = runtime.spawn(async move { timeout(limit, future).await });
    block_on(task).ok()?.ok()?
}
