//! Logs at `info` what happens to jobs and peers. The driver feeds it the same effects as the event
//! stream.
//!
//! Invariants:
//! - nothing is done for a task that succeeds: lines are per job, stage, lease or failed attempt;
//! - no line contains a task's arguments, variables or output, which may hold secrets.
//!
//! Logging the effects keeps `tracing` out of the core. The stored events would not do, since they
//! merge ranges of tasks and have no reasons. Only a job's replicas log its failed attempts and its
//! result.
//!
//! See also: the subscriber of the `swarm` command limits the rate of lines and replaces control
//! characters.

use std::collections::VecDeque;

use swarm_protocol::admission::NodeAdmissionState;
use swarm_protocol::{
    AttemptFailure, AttemptStatus, JobId, JobStatus, JobStopCause, LeaseId, LeasedTaskBatch,
    MemberLivenessState, MemberView, NodeId, NodeStateChange,
};
use tracing::{Span, info, info_span, warn};

use crate::core::clock::unix_ms;

/// The number of leading hex digits of a job's id that are logged, the same as the CLI prints.
const JOB_ID_DIGITS: usize = 12;
/// How many job stages are remembered as already logged, so that "running tasks" appears once per
/// stage. An evicted stage is logged again when this node next gets tasks of it.
const STARTED_STAGES_MAX: usize = 64;

fn job_span(job: JobId) -> Span {
    info_span!("job", id = %&job.to_hex()[..JOB_ID_DIGITS])
}

/// Creates the `tracing` span for log lines about a lease, as a child of its job's span.
pub(crate) fn lease_span(lease: LeaseId) -> Span {
    info_span!(parent: &job_span(lease.shard.job), "lease", id = ?lease)
}

/// Logs a change that the core of the node `me` reports.
pub(crate) fn log_state_change(change: &NodeStateChange, me: NodeId) {
    match change {
        NodeStateChange::JobKnown {
            job,
            name,
            submitter,
        } if *submitter == me => {
            info!(parent: &job_span(*job), name, "job submitted");
        }
        NodeStateChange::JobKnown {
            job,
            name,
            submitter,
        } => {
            info!(parent: &job_span(*job), name, ?submitter, "job received");
        }
        NodeStateChange::JobStopped {
            job,
            cause: JobStopCause::Cancelled,
        } => info!(parent: &job_span(*job), "job cancelled"),
        NodeStateChange::JobStopped {
            job,
            cause: JobStopCause::Failures,
        } => {
            info!(parent: &job_span(*job), "job stopped because tasks failed");
        }
        NodeStateChange::JobFinished {
            job,
            name,
            status,
            submitted_unix_ms,
        } => {
            log_job_finished(*job, name, status, *submitted_unix_ms);
        }
        NodeStateChange::AttemptsFailed { stage, failures } => log_failures(stage, failures),
        NodeStateChange::ShardTakenOver { shard, epoch } => {
            info!(parent: &job_span(shard.job), ?shard, ?epoch, "shard taken over");
        }
        NodeStateChange::LeaseExpired { lease, worker } => {
            info!(parent: &lease_span(*lease), ?worker, "lease expired")
        }
        NodeStateChange::JobReleased { job, release } => {
            let data = format!("{release:?}").to_lowercase();
            info!(parent: &job_span(*job), data, "job's data released to free disk space");
        }
        NodeStateChange::OutputsUnderReplicated { job, bytes } => {
            warn!(
                parent: &job_span(*job),
                bytes,
                "results have fewer copies than usual, because no other node could store them"
            );
        }
        NodeStateChange::JobExpired(_) | NodeStateChange::Tasks { .. } => {}
    }
}

fn log_job_finished(job: JobId, name: &str, status: &JobStatus, submitted_unix_ms: u64) {
    let counts = status.counts();
    info!(
        parent: &job_span(job),
        name,
        state = format!("{:?}", status.state()).to_lowercase(),
        tasks = status.tasks(),
        done = counts.done,
        failed = counts.failed,
        cancelled = counts.cancelled,
        duration_ms = unix_ms().saturating_sub(submitted_unix_ms),
        "job finished"
    );
}

fn log_failures(stage: &str, failures: &[AttemptFailure]) {
    for same_lease in failures.chunk_by(|a, b| a.lease == b.lease) {
        let span = lease_span(same_lease[0].lease);
        for failure in same_lease {
            info!(
                parent: &span,
                stage,
                task = failure.task,
                worker = ?failure.worker,
                status = status_name(&failure.status),
                reason = failure.status.to_string(),
                will_retry = failure.will_retry,
                "attempt failed"
            );
        }
    }
}

/// Returns a short label of an attempt's status, for filtering logs. `Display` gives the details.
const fn status_name(status: &AttemptStatus) -> &'static str {
    match status {
        AttemptStatus::Exited(_) | AttemptStatus::Accepted(_) => "exited",
        AttemptStatus::Trapped(_) => "trapped",
        AttemptStatus::SandboxLimit(_) => "sandbox_limit",
        AttemptStatus::NetworkAttempt => "network_attempt",
        AttemptStatus::WorkspaceViolation(_) => "workspace_violation",
        AttemptStatus::MissingProgram(_) => "missing_program",
        AttemptStatus::EnvironmentFailure(_) => "environment_failure",
        AttemptStatus::HostCrashed(_) => "host_crashed",
        AttemptStatus::NoResponse => "no_response",
        AttemptStatus::InvalidTask(_) => "invalid_task",
        AttemptStatus::InvalidOutput(_) => "invalid_output",
        AttemptStatus::OutOfFuel => "out_of_fuel",
        AttemptStatus::OutOfMemory => "out_of_memory",
        AttemptStatus::TimedOut => "timed_out",
        AttemptStatus::OutputTooLarge(_) => "output_too_large",
        AttemptStatus::Cancelled => "cancelled",
        AttemptStatus::Rejected(_) => "rejected",
        AttemptStatus::Unreachable => "unreachable",
        AttemptStatus::Lost => "lost",
    }
}

/// Logs a peer's new state. `previous` is `None` for a peer that this process has not seen before.
pub(crate) fn log_peer_state(peer: &MemberView, previous: Option<MemberLivenessState>) {
    let node = peer.record.node;
    let name = peer.record.name.to_string();
    match (peer.state, previous) {
        (MemberLivenessState::Alive, None | Some(MemberLivenessState::Left)) => {
            info!(name, ?node, "peer joined")
        }
        (MemberLivenessState::Alive, Some(_)) => info!(name, ?node, "peer recovered"),
        (MemberLivenessState::Suspect, _) => info!(name, ?node, "peer suspected"),
        (MemberLivenessState::Down, _) => info!(name, ?node, "peer down"),
        (MemberLivenessState::Draining, _) => info!(name, ?node, "peer leaving"),
        (MemberLivenessState::Left, _) => info!(name, ?node, "peer left"),
    }
}

/// Logs the peers of the node `me` whose role differs between two versions of the roster.
pub(crate) fn log_roster_changes(
    previous: &NodeAdmissionState,
    current: &NodeAdmissionState,
    me: NodeId,
) {
    for (node, standing) in current.roster().nodes().filter(|(node, _)| *node != me) {
        let previous_role = previous
            .roster()
            .get(node)
            .and_then(|standing| standing.role);
        let name = standing.name.as_str();
        match standing.role {
            role if role == previous_role => {}
            Some(role) => info!(name, ?node, role = role.name(), "peer admitted"),
            None => info!(name, ?node, "peer removed"),
        }
    }
}

/// The stages of which this node has recently run tasks, so that a stage is logged once and not
/// with each of its leases.
#[derive(Default)]
pub(crate) struct RecentlyLoggedStages(VecDeque<(JobId, u16)>);

impl RecentlyLoggedStages {
    /// Logs a batch of tasks that starts on this node, but only if it is this node's first batch of
    /// the stage or contains retried tasks.
    pub(crate) fn log_batch(&mut self, batch: &LeasedTaskBatch) {
        let shard = batch.lease.shard;
        let Some(stage) = batch.spec.stages.get(usize::from(shard.stage)) else {
            return;
        };
        let stage = stage.name.as_str();
        if self.insert(shard.job, shard.stage) {
            info!(parent: &lease_span(batch.lease), name = batch.spec.name, stage, "running tasks");
        }
        if let Some((range, _)) = batch.tasks.first().filter(|_| batch.is_speculative) {
            let first_task = range.first;
            info!(parent: &lease_span(batch.lease), stage, first_task, "repeating tasks that are slow on another node");
        }
        let mut retried = batch
            .tasks
            .iter()
            .filter(|(_, earlier_attempts)| *earlier_attempts > 0)
            .peekable();
        if let Some(first_task) = retried.peek().map(|(range, _)| range.first) {
            let tasks: u64 = retried.map(|(range, _)| u64::from(range.count)).sum();
            info!(parent: &lease_span(batch.lease), stage, first_task, tasks, "retrying tasks");
        }
    }

    /// Remembers a stage. Returns whether it is new.
    fn insert(&mut self, job: JobId, stage: u16) -> bool {
        if self.0.contains(&(job, stage)) {
            return false;
        }
        self.0.truncate(STARTED_STAGES_MAX - 1);
        self.0.push_front((job, stage));
        true
    }
}
