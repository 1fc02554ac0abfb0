//! The client side of the protocol core: queues events for it and routes its responses back to the
//! callers.
//!
//! Invariants:
//! - Every command gets a response, is rejected, or times out after [`RESPONSE_TIMEOUT`]. If the
//!   core fails and is rebuilt, all pending commands fail immediately.
//! - While the disk is full, the core is paused and new commands are rejected.
//! - The event queue is bounded, and senders wait while it is full.
//!
//! See also: `driver` consumes the queue; `handle` implements the commands that involve more than
//! the core.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use swarm_protocol::{
    Checkpoint, ClientNotification, Event, JobId, JobState, JobStatus, NodeId, Query,
    QueryResponse, ShardId, SignedJob, UserRequestRejection,
};
use tokio::sync::{mpsc, oneshot, watch};

/// The capacity of the core's event queue; each event is at most 1 MiB. When it is full, links stop
/// reading, which applies backpressure to peers.
const EVENTS_QUEUED_MAX: usize = 256;
/// A fallback timeout for commands. The core enforces its own deadline on each one.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// Replicating a job's inputs may take any time. The core gives up when it makes no progress.
const SUBMIT_TIMEOUT: Duration = Duration::MAX;
/// How often a job that exists is queried before its lookup fails. Each attempt takes a second or
/// two.
const JOB_LOOKUP_ATTEMPTS_MAX: u32 = 10;
/// How long the disk may stay full before pending commands fail.
const DISK_FULL_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a command to the core failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ProtocolCoreCommandError {
    /// The core rejected the command.
    #[error(transparent)]
    Refused(#[from] UserRequestRejection),
    /// A query for task results timed out before any replica had the complete set.
    #[error("no reachable node has all results of the job; try again")]
    Incomplete,
    /// The core failed while the command was pending. The command may have been executed, so check
    /// before retrying.
    #[error("this node had an internal error and was restarted; try again")]
    Restarted,
    /// The disk is full, and the command was not executed.
    #[error("this node cannot store any data at the moment: {0}")]
    DiskFull(String),
    /// The disk filled up while the command was pending. The command may have been executed, or may
    /// be once space is freed.
    #[error("this node's disk is full; the command may still be executed once space is freed")]
    DiskFullWhilePending,
    /// The core did not respond within [`RESPONSE_TIMEOUT`].
    #[error("timed out waiting for this node to respond")]
    TimedOut,
    /// The node is shutting down.
    #[error("this node is stopping")]
    Stopping,
}

/// A handle for sending events and commands to the protocol core. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct ProtocolCoreHandle {
    events: mpsc::Sender<Event>,
    pending: Arc<PendingCoreRequests>,
    /// The error message while writes are paused because the disk is full.
    disk_full: watch::Receiver<Option<String>>,
}

#[derive(Debug, Default)]
struct PendingCoreRequests {
    next_token: AtomicU64,
    // Locked for one insertion or removal, never across an await.
    responders: Mutex<HashMap<u64, oneshot::Sender<ClientNotification>>>,
}

impl ProtocolCoreHandle {
    /// Creates the client and the receiving end of the core's event queue.
    pub(crate) fn new(disk_full: watch::Receiver<Option<String>>) -> (Self, mpsc::Receiver<Event>) {
        let (events, queue) = mpsc::channel(EVENTS_QUEUED_MAX);
        (
            Self {
                events,
                pending: Arc::default(),
                disk_full,
            },
            queue,
        )
    }

    /// Returns the error message if writes are paused because the disk is full.
    pub(crate) fn disk_full_reason(&self) -> Option<String> {
        self.disk_full.borrow().clone()
    }

    /// Sends an event to the core; waits while the queue is full.
    pub(crate) async fn send(&self, event: Event) -> Result<(), ProtocolCoreCommandError> {
        self.events
            .send(event)
            .await
            .map_err(|_| ProtocolCoreCommandError::Stopping)
    }

    /// Sends an event to the core unless the queue is full. Returns whether it was sent.
    pub(crate) fn try_send(&self, event: Event) -> bool {
        self.events.try_send(event).is_ok()
    }

    /// Queries a job or shard, whether it is stored locally or on other nodes. Returns
    /// [`QueryResponse::Unknown`] if none of its replicas knows it.
    pub(crate) async fn query(
        &self,
        query: Query,
    ) -> Result<QueryResponse, ProtocolCoreCommandError> {
        self.command(|token| Event::Query { token, query }, query_response)
            .await
    }

    /// Like [`Self::query`], but returns only what this node knows as a replica.
    pub(crate) async fn query_locally(
        &self,
        query: Query,
    ) -> Result<QueryResponse, ProtocolCoreCommandError> {
        self.command(|token| Event::LocalQuery { token, query }, query_response)
            .await
    }

    /// Looks up a job and its status.
    pub(crate) async fn job(
        &self,
        job: JobId,
    ) -> Result<(SignedJob, JobStatus), ProtocolCoreCommandError> {
        // Other replicas can add nothing to a success, unless a later stage may be stale.
        if let QueryResponse::Job { job, status } = self.query_locally(Query::Job(job)).await?
            && status.state() == JobState::Done
            && status.stages.len() == 1
        {
            return Ok((job, status));
        }
        for _ in 0..JOB_LOOKUP_ATTEMPTS_MAX {
            if let QueryResponse::Job { job, status } = self.query(Query::Job(job)).await? {
                return Ok((job, status));
            }
            // A finished job's record is read from disk, which may outlast the query on busy
            // nodes. Its data report comes from memory, and so tells whether the job exists.
            if self.query(Query::JobData(job)).await? == QueryResponse::Unknown {
                return Err(UserRequestRejection::Unknown.into());
            }
        }
        Err(ProtocolCoreCommandError::TimedOut)
    }

    /// Asks some nodes for a job that its replicas and the linked nodes do not know.
    pub(crate) async fn job_from(
        &self,
        job: JobId,
        providers: Vec<NodeId>,
    ) -> Result<(SignedJob, JobStatus), ProtocolCoreCommandError> {
        let query = Query::Job(job);
        let event = |token| Event::ProviderQuery {
            token,
            query,
            providers,
        };
        match self.command(event, query_response).await? {
            QueryResponse::Job { job, status } => Ok((job, status)),
            _ => Err(UserRequestRejection::Unknown.into()),
        }
    }

    /// Submits a job whose blobs are on this node; returns once it is acknowledged or, if it is
    /// attached, once its record is replicated.
    pub(crate) async fn submit(&self, job: SignedJob) -> Result<JobId, ProtocolCoreCommandError> {
        let id = job.id();
        self.command_with_timeout(
            SUBMIT_TIMEOUT,
            |token| Event::Submit { token, job },
            is_done,
        )
        .await?;
        Ok(id)
    }

    /// Detaches a job; returns once it is acknowledged.
    pub(crate) async fn detach(&self, job: JobId) -> Result<(), ProtocolCoreCommandError> {
        let detach = |token| Event::Detach { token, job };
        self.command_with_timeout(SUBMIT_TIMEOUT, detach, is_done)
            .await
    }

    /// Has a checkpoint whose blob is on this node replicated; returns once it is recorded or
    /// obsolete.
    pub(crate) async fn record_checkpoint(
        &self,
        shard: ShardId,
        task: u32,
        checkpoint: Checkpoint,
    ) -> Result<(), ProtocolCoreCommandError> {
        let taken = |token| Event::CheckpointTaken {
            token,
            shard,
            task,
            checkpoint,
        };
        self.command_with_timeout(SUBMIT_TIMEOUT, taken, is_done)
            .await
    }

    /// Sends a command that returns no value to the core, and waits for it to complete.
    pub(crate) async fn execute(
        &self,
        event: impl FnOnce(u64) -> Event,
    ) -> Result<(), ProtocolCoreCommandError> {
        self.command(event, is_done).await
    }

    /// Sends a request to the protocol core: builds the event with a fresh correlation token, waits
    /// for the notification that carries the same token, and converts it with `result`.
    pub(crate) async fn command<T>(
        &self,
        event: impl FnOnce(u64) -> Event,
        result: impl FnOnce(ClientNotification) -> Option<T>,
    ) -> Result<T, ProtocolCoreCommandError> {
        self.command_with_timeout(RESPONSE_TIMEOUT, event, result)
            .await
    }

    /// Delivers the core's response to the pending command with this token.
    pub(crate) fn complete(&self, token: u64, notice: ClientNotification) {
        if let Some(responder) = self.pending.responders.lock().remove(&token) {
            // The caller may have been cancelled.
            let _ignored = responder.send(notice);
        }
    }

    /// Fails all pending commands, because the core that received them has crashed.
    pub(crate) fn fail_pending(&self) {
        self.pending.responders.lock().clear();
    }

    async fn command_with_timeout<T>(
        &self,
        timeout: Duration,
        event: impl FnOnce(u64) -> Event,
        result: impl FnOnce(ClientNotification) -> Option<T>,
    ) -> Result<T, ProtocolCoreCommandError> {
        if let Some(reason) = self.disk_full_reason() {
            return Err(ProtocolCoreCommandError::DiskFull(reason));
        }
        let token = self.pending.next_token.fetch_add(1, Ordering::Relaxed);
        let (responder, response) = oneshot::channel();
        self.pending.responders.lock().insert(token, responder);
        if let Err(stopping) = self.send(event(token)).await {
            self.pending.responders.lock().remove(&token);
            return Err(stopping);
        }
        let error = tokio::select! {
            notice = response => return match notice.map_err(|_| ProtocolCoreCommandError::Restarted)? {
                ClientNotification::Done { result: Err(refusal), .. } => Err(refusal.into()),
                notice => result(notice).ok_or(ProtocolCoreCommandError::TimedOut),
            },
            () = tokio::time::sleep(timeout) => ProtocolCoreCommandError::TimedOut,
            () = self.wait_for_disk_full() => ProtocolCoreCommandError::DiskFullWhilePending,
        };
        self.pending.responders.lock().remove(&token);
        Err(error)
    }

    /// Completes once the disk has been full for [`DISK_FULL_TIMEOUT`].
    async fn wait_for_disk_full(&self) {
        let mut disk_full = self.disk_full.clone();
        loop {
            if disk_full.wait_for(Option::is_some).await.is_err() {
                // The node is shutting down, which the caller learns from a different error.
                std::future::pending::<()>().await;
            }
            if tokio::time::timeout(DISK_FULL_TIMEOUT, disk_full.wait_for(Option::is_none))
                .await
                .is_err()
            {
                return;
            }
        }
    }
}

fn query_response(notice: ClientNotification) -> Option<QueryResponse> {
    match notice {
        ClientNotification::QueryAnswered { response, .. } => Some(response),
        _ => None,
    }
}

fn is_done(notice: ClientNotification) -> Option<()> {
    matches!(notice, ClientNotification::Done { .. }).then_some(())
}
