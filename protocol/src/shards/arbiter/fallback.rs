//! The fallback from an inferred environment to *reference nodes*: trusted nodes with the
//! submitter's own software.
//!
//! An inferred environment may lack something that a task needs. A task that fails in one is
//! therefore retried on a reference node without being charged. If it succeeds there, the whole
//! stage follows. If it fails there too, further failures are taken at face value.
//!
//! Invariants:
//! - Tasks are reserved for reference nodes only while one is available, so none waits forever.
//! - A task's reservation follows from its replicated failures, so it survives a takeover.
//! - Nothing that a volunteer reports is excused, or changes where a stage runs.
//! - Tasks with side effects are never retried by this module.
//!
//! See also: `reports` records the failures; `jobs::findings` shares findings among arbiters.

use std::collections::BTreeMap;

use crate::jobs::JobTable;
use crate::lattice::{RetryBudgetKind, TaskState};
use crate::shards::{LocalShardReplica, ShardTable};
use crate::swarm::NodeContext;
use crate::types::{last_line, shorten_reason};
use crate::{
    AttemptStatus, CapturedOutputContent, ConfirmedEnvironmentFailure, EnvironmentFindings,
    Message, NodeId, Outcome, Purity, ShardId, StageRejection, TaskIndexRange,
};

impl LocalShardReplica {
    /// Whether the task has failed in a shipped environment, and is reserved for reference nodes.
    pub(super) fn needs_reference_node(&self, task: u32) -> bool {
        let state = self.state().and_then(|state| state.get(task));
        state.is_some_and(|state| state.environment_failure().is_some())
    }

    fn is_reference_node(&self, cx: &NodeContext, node: NodeId) -> bool {
        let target_and_record = self.stage().reference_target().zip(cx.record_of(node));
        target_and_record.is_some_and(|(target, record)| target.matches(record))
            && cx.is_trusted(node)
    }
}

impl ShardTable {
    /// Whether `worker` must leave reserved tasks to a reference node, because it is none and one is
    /// available.
    pub(super) fn defers_to_reference_node(
        &self,
        cx: &NodeContext,
        shard: &LocalShardReplica,
        worker: NodeId,
    ) -> bool {
        let Some(target) = shard.stage().reference_target() else {
            return false;
        };
        let mut references = cx
            .workers(shard.spec.submitter, false)
            .filter(|node| target.matches(node));
        !shard.is_reference_node(cx, worker)
            && references.any(|node| {
                shard.stage().fits(node)
                    && cx.is_reachable(node.node)
                    && !self.has_rejected(shard.id, node.node)
            })
    }

    /// Whether all of the shard's grantable tasks are reserved for other nodes than `worker`.
    pub(super) fn is_reserved_for_others(
        &self,
        cx: &NodeContext,
        jobs: &JobTable,
        shard: &LocalShardReplica,
        worker: NodeId,
    ) -> bool {
        if shard.stage().reference_target().is_none() {
            return false;
        }
        let are_all_reserved = || {
            shard.arbiter.as_deref().is_some_and(|arbiter| {
                let mut grantable = arbiter.pending.tasks();
                !arbiter.pending.is_empty()
                    && grantable.all(|task| shard.needs_reference_node(task))
            })
        };
        (has_fallen_back(jobs, shard.id) || are_all_reserved())
            && self.defers_to_reference_node(cx, shard, worker)
    }

    /// Returns those of `tasks` that are not reserved for other nodes than `worker`.
    pub(super) fn without_reserved_tasks(
        &self,
        cx: &NodeContext,
        jobs: &JobTable,
        id: ShardId,
        worker: NodeId,
        tasks: Vec<TaskIndexRange>,
    ) -> Vec<TaskIndexRange> {
        let defers = |shard: &&LocalShardReplica| self.defers_to_reference_node(cx, shard, worker);
        let Some(shard) = self.shard(id).filter(defers) else {
            return tasks;
        };
        if has_fallen_back(jobs, id) {
            return Vec::new();
        }
        let mut allowed = shard.unfinished_tasks().intersection(&tasks);
        for (range, state) in shard.state().into_iter().flat_map(|state| state.states()) {
            if state.environment_failure().is_some() {
                allowed.remove(range);
            }
        }
        allowed.ranges().collect()
    }

    /// Returns the uncharged status to record instead of a failure, if the task should be retried
    /// on a reference node.
    pub(super) fn excuse_failure(
        &self,
        cx: &NodeContext,
        jobs: &JobTable,
        id: ShardId,
        node: NodeId,
        task: u32,
        outcome: &Outcome,
    ) -> Option<AttemptStatus> {
        let shard = self.shard(id)?;
        shard.stage().reference_target()?;
        if shard.stage().purity() == Purity::SideEffects
            || !cx.is_trusted(node)
            || !outcome.status.may_depend_on_environment()
        {
            return None;
        }
        let state = shard.state().and_then(|state| state.get(task));
        let is_reserved = shard.needs_reference_node(task);
        let was_charged = state.is_some_and(|it| it.attempts_charged(RetryBudgetKind::Failed) > 0);
        if (is_reserved && was_charged) || state.is_some_and(TaskState::is_at_failure_limit) {
            return None;
        }
        let findings = jobs.findings(id.job, id.stage);
        // An attempt that ran at the same time as an excused one, or its report to a new arbiter,
        // must not end the task before the retry.
        let is_worth_a_retry = is_reserved
            || matches!(outcome.status, AttemptStatus::MissingProgram(_))
            || has_fallen_back(jobs, id)
            || !findings.is_some_and(|findings| findings.has_repeated_failure);
        (is_worth_a_retry && self.defers_to_reference_node(cx, shard, node))
            .then(|| AttemptStatus::EnvironmentFailure(describe_failure(outcome)))
    }

    /// Announces what a reported outcome shows about the stage's environment, if that is new. Must
    /// be called before the outcome is recorded.
    pub(super) fn draw_findings(
        &self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        id: ShardId,
        node: NodeId,
        tasks: TaskIndexRange,
        status: &AttemptStatus,
    ) {
        let has_environment = |it: &&LocalShardReplica| it.stage().program.environment().is_some();
        let Some(shard) = self.shard(id).filter(has_environment) else {
            return;
        };
        if !cx.is_trusted(node) {
            return;
        }
        let none = EnvironmentFindings::default();
        let known = jobs.findings(id.job, id.stage).unwrap_or(&none);
        let has_run = RetryBudgetKind::for_status(status) == RetryBudgetKind::Failed;
        let mut found = EnvironmentFindings::default();
        let rejection = match (status, known.rejections.get(&node)) {
            (AttemptStatus::Rejected(reason), None) => {
                Some(StageRejection::Standing(shorten_reason(reason)))
            }
            (_, Some(StageRejection::Standing(_))) if has_run => Some(StageRejection::Overcome),
            _ => None,
        };
        found.rejections.extend(rejection.map(|it| (node, it)));
        let excused = first_excused_failure(shard, tasks);
        if let Some(failure) = excused.filter(|_| has_run && shard.is_reference_node(cx, node)) {
            if status.is_success() {
                found.confirmed_failure = known.confirmed_failure.is_none().then_some(failure);
            } else {
                found.has_repeated_failure = !known.has_repeated_failure;
            }
        }
        if found != none {
            let stages = BTreeMap::from([(id.stage, found)]);
            let job = id.job;
            cx.send(cx.me(), Message::Findings { job, stages });
        }
    }
}

/// Whether the shard's stage has stopped using its shipped environment.
fn has_fallen_back(jobs: &JobTable, id: ShardId) -> bool {
    let findings = jobs.findings(id.job, id.stage);
    findings.is_some_and(|findings| findings.confirmed_failure.is_some())
}

/// The first uncharged failure in a shipped environment among the unfinished `tasks`.
fn first_excused_failure(
    shard: &LocalShardReplica,
    tasks: TaskIndexRange,
) -> Option<ConfirmedEnvironmentFailure> {
    let states = shard.state()?.states_within(tasks);
    let mut unfinished = states.filter(|state| state.terminal.is_none());
    let (node, reason) = unfinished.find_map(TaskState::environment_failure)?;
    let reason = shorten_reason(reason);
    Some(ConfirmedEnvironmentFailure { node, reason })
}

/// Describes a failure in one line, with its remedy or the task's last message.
fn describe_failure(outcome: &Outcome) -> String {
    let status = &outcome.status;
    let message = match &outcome.stderr {
        CapturedOutputContent::Inline(bytes) => last_line(bytes),
        CapturedOutputContent::Blob { .. } => String::new(),
    };
    shorten_reason(&match status {
        AttemptStatus::MissingProgram(_) => format!("{status} (name it in the `with` option)"),
        _ if message.is_empty() => status.to_string(),
        _ => format!("{status}: {message}"),
    })
}
