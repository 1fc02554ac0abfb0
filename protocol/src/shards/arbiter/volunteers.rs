//! Leases of volunteers, whose claims and reports are not trusted.
//!
//! Invariants:
//! - A volunteer resumes only tasks that it could also have been granted.
//! - A volunteer's attempt never displaces that of a trusted node.
//! - A volunteer cannot hold a task indefinitely.
//! - A volunteer's outcomes are no larger than those of an honest run.
//!
//! See also: `grants` creates every lease and checks it against the job's opt-in.

use core::time::Duration;

use super::Arbiter;
use super::grants::GrantKind;
use super::leases::{InheritedLeaseState, Lease};
use crate::jobs::JobTable;
use crate::message::LeaseProgress;
use crate::shards::{LocalShardReplica, ShardTable};
use crate::swarm::NodeContext;
use crate::types::TaskIndexSet;
use crate::{
    AttemptStatus, LeaseId, Message, NodeId, NodeStateChange, Outcome, ShardId, StageSpec,
    TaskIndexRange, check_outputs, format_size,
};

/// How long a volunteer may hold a lease, as a multiple of `timeout.run`: enough to fetch the
/// inputs and finish the first tasks. The remaining tasks are then reassigned.
const VOLUNTEER_LEASE_FACTOR: u32 = 3;
/// Cap on the `timeout.run` used for volunteer leases. A command may run for a year, and a
/// volunteer is not trusted for that long.
const VOLUNTEER_RUN_MAX: Duration = Duration::from_secs(24 * 3600);
/// How long a volunteer that overran its lease deadline gets no tasks, as a multiple of the lease
/// duration. This bounds the delay that it can cause.
const VOLUNTEER_PENALTY_FACTOR: u32 = 10;
/// Maximum size of a volunteer's failure reason, in bytes. A task stores the reasons of all its
/// attempts, and they must fit in one message.
const VOLUNTEER_REASON_BYTES_MAX: usize = 1024;
/// Maximum estimated size of a volunteer's outcome, which allows about 150 output files. Replicas
/// hold every outcome in memory until its shard has finished.
const VOLUNTEER_OUTCOME_BYTES_MAX: usize = 16 * 1024;
/// How far a log may exceed its size limit, since the node appends a note about skipped outputs.
const LOG_NOTE_BYTES_MAX: u64 = 64 * 1024;

/// How long a volunteer may keep a lease on tasks of this stage, and how long it then has to
/// deliver the blobs of a report.
pub(super) fn volunteer_lease_duration(stage: &StageSpec) -> Duration {
    Duration::from_millis(stage.run_ms_max).min(VOLUNTEER_RUN_MAX) * VOLUNTEER_LEASE_FACTOR
}

/// Truncates the reason in a volunteer's outcome, and replaces the outcome with a rejection if it
/// is too large or its outputs or logs violate the stage's limits.
pub(super) fn sanitize_volunteer_outcome(stage: &StageSpec, outcome: &mut Outcome) {
    outcome
        .status
        .truncate_reason_to(VOLUNTEER_REASON_BYTES_MAX);
    let changes_bytes = outcome.changes.as_ref().map_or(0, |changes| changes.len());
    let bytes = outcome
        .outputs
        .iter()
        .fold(changes_bytes, |sum, file| sum.saturating_add(file.len));
    let log_bytes = outcome.stdout.len().max(outcome.stderr.len());
    let is_possible = (outcome.outputs.is_empty() || !stage.outputs.is_empty())
        && (outcome.changes.is_none() || stage.program.workspace().is_some())
        && outcome.inline_result.is_none()
        && bytes <= stage.limits.outputs_bytes_max
        && log_bytes
            <= stage
                .limits
                .stdout_bytes_max
                .saturating_add(LOG_NOTE_BYTES_MAX)
        && check_outputs(outcome.outputs.iter().map(|file| &*file.path)).is_ok();
    if !is_possible {
        *outcome = Outcome::without_output(AttemptStatus::Rejected(
            "a volunteer reported outputs that the task cannot have".into(),
        ));
    } else if outcome.estimated_size() > VOLUNTEER_OUTCOME_BYTES_MAX {
        let limit = format_size(VOLUNTEER_OUTCOME_BYTES_MAX as u64);
        let reason = format!(
            "the list of its {} outputs is over the {limit} that a volunteer may report",
            outcome.outputs.len()
        );
        *outcome = Outcome::without_output(AttemptStatus::Rejected(reason));
    }
}

impl ShardTable {
    /// A volunteer claims to run these tasks under an earlier lease. Anyone can claim that, so it
    /// is treated as a request for work.
    pub(super) fn on_volunteer_resume(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        from: NodeId,
        old: LeaseId,
        tasks: &[TaskIndexRange],
        progress: &LeaseProgress,
    ) {
        let fits = |shard: &LocalShardReplica| {
            cx.record_of(from)
                .is_some_and(|record| shard.stage().fits(record))
        };
        let may_run = |shard: &LocalShardReplica| {
            cx.is_eligible(from, shard.allows_volunteers()) && fits(shard)
        };
        if !self.shard(old.shard).is_some_and(may_run)
            || self.scheduler.penalized_volunteers.contains_key(&from)
        {
            return cx.send(from, Message::Fenced(old));
        }
        // After a takeover, trusted nodes resume their leases first. The volunteer will retry.
        if self.granting_arbiter(cx, jobs, old.shard).is_none() {
            return;
        }
        self.refund_lost_attempts(cx, jobs, from, old, tasks);
        let Some(arbiter) = self.arbiter_mut(old.shard) else {
            return;
        };
        let (claimed, deadline) = match arbiter.remove_lease_of(from, old) {
            Some(lease) => (
                lease.tasks.intersection(tasks).ranges().collect(),
                lease.deadline,
            ),
            // A new lease could exceed `max_parallel`.
            None if jobs.has_concurrency_limit(old.shard.job) => (Vec::new(), None),
            None => (tasks.to_vec(), None),
        };
        let claimed = self.without_reserved_tasks(cx, jobs, old.shard, from, claimed);
        let Some(arbiter) = self.arbiter_mut(old.shard) else {
            return;
        };
        let continued = arbiter.pending.take(&claimed);
        self.send_grant(
            cx,
            old.shard,
            from,
            continued,
            GrantKind::Continued(InheritedLeaseState {
                lease: old,
                started_as: progress.started_as.unwrap_or(old.into()),
                deadline,
                run_time: Duration::ZERO,
            }),
        );
        self.scheduler.grants_changed = true;
    }

    /// Returns the tasks for which a trusted node's attempt takes precedence over a volunteer's:
    /// those that trusted nodes are running, or have reported with blobs still in transit. Empty
    /// unless the shard has speculative attempts.
    pub(super) fn contested_trusted_tasks(
        &self,
        cx: &NodeContext,
        id: ShardId,
    ) -> Vec<TaskIndexRange> {
        let Some(arbiter) = self
            .arbiter(id)
            .filter(|arbiter| arbiter.has_speculative_attempts())
        else {
            return Vec::new();
        };
        let leased = arbiter
            .leased()
            .into_iter()
            .filter(|(_, worker)| cx.is_trusted(*worker))
            .map(|(tasks, _)| tasks);
        // A report from an earlier epoch is dropped once its blobs have been copied.
        let reports = self
            .reports_awaiting_blobs()
            .filter(|it| it.lease.shard == id && it.lease.epoch == arbiter.epoch)
            .filter(|it| cx.is_trusted(it.from));
        let reported = reports
            .flat_map(|report| &report.outcomes)
            .map(|(tasks, _)| *tasks);
        leased.chain(reported).collect()
    }

    /// Recalls tasks that volunteers have held past their deadline. The tasks are requeued without
    /// being charged an attempt.
    pub(super) fn expire_overdue_volunteer_leases(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        id: ShardId,
    ) {
        let Some(shard) = self.shard_mut(id) else {
            return;
        };
        let penalty = volunteer_lease_duration(shard.stage()) * VOLUNTEER_PENALTY_FACTOR;
        let Some(arbiter) = shard.arbiter.as_deref_mut() else {
            return;
        };
        let epoch = arbiter.epoch;
        let is_late =
            |_: &u64, lease: &mut Lease| lease.deadline.is_some_and(|until| cx.now >= until);
        let late: Vec<_> = arbiter.leases.extract_if(.., is_late).collect();
        late.iter()
            .for_each(|(_, lease)| arbiter.requeue(&lease.tasks));
        for (number, Lease { worker, tasks, .. }) in late {
            let lease = LeaseId {
                shard: id,
                epoch,
                number,
            };
            cx.effects
                .state_changes
                .push(NodeStateChange::LeaseExpired { lease, worker });
            cx.send(
                worker,
                Message::Recall {
                    lease,
                    tasks: tasks.ranges().collect(),
                },
            );
            self.scheduler
                .penalized_volunteers
                .insert(worker, cx.now + penalty);
            self.scheduler.grants_changed = true;
        }
        for report in self.take_overdue_reports(id, cx.now) {
            self.scheduler
                .penalized_volunteers
                .insert(report.from, cx.now + penalty);
            self.on_outputs_replicated(cx, jobs, report, Some(AttemptStatus::Unreachable));
        }
    }
}

impl Arbiter {
    /// Recalls these tasks from the volunteers that run them, because a trusted node runs them too.
    pub(super) fn recall_from_volunteers(
        &mut self,
        cx: &mut NodeContext,
        shard: ShardId,
        tasks: &[TaskIndexRange],
    ) {
        let mut freed = TaskIndexSet::default();
        for (&number, lease) in &mut self.leases {
            if cx.is_trusted(lease.worker) {
                continue;
            }
            let recalled: Vec<_> = lease.tasks.take(tasks).ranges().collect();
            if !recalled.is_empty() {
                freed.extend(recalled.iter().copied());
                let id = LeaseId {
                    shard,
                    epoch: self.epoch,
                    number,
                };
                cx.send(
                    lease.worker,
                    Message::Recall {
                        lease: id,
                        tasks: recalled,
                    },
                );
            }
        }
        self.leases.retain(|_, lease| !lease.tasks.is_empty());
        self.requeue(&freed);
    }
}
