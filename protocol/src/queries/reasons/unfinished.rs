//! Explains why tasks have not finished, based on their arbiter's report or on the absence of an
//! arbiter.
//!
//! Invariants: if a shard has several arbiters, the one with the highest epoch is used.

use std::collections::{BTreeMap, BTreeSet};

use super::NODES_LISTED_MAX;
use super::causes::{
    FullNode, OfflineNode, PausedNode, RunningTasksSummary, TaskStateCause, TaskStateExplanation,
};
use super::finished::last_failure;
use super::inputs::JobExplanationInputs;
use crate::lattice::RetryBudgetKind;
use crate::wait_reports::{
    ArbiterTaskWaitReport, JobAheadInQueue, ShardDiagnosticsReport, TaskIndexSetSummary,
};
use crate::{
    AttemptStatus, GenericResourcesInUse, InputSource, JobStopCause, MemberLivenessState, NodeId,
    NodeRecord, ShardId, StageSpec, TaskIndexRange,
};

impl JobExplanationInputs<'_> {
    pub(super) fn explain_unfinished(&self) -> Vec<TaskStateExplanation> {
        let mut reasons = Vec::new();
        reasons.extend(self.stop_cause().map(|cause| self.job_reason(cause)));
        if let Some((have, need)) = self
            .jobs
            .iter()
            .find_map(|job| job.submit)
            .filter(|(have, need)| have < need)
        {
            reasons.push(self.job_reason(TaskStateCause::NotAcknowledged { have, need }));
        }
        for (shard, tasks) in self.queried {
            reasons.extend(self.explain_shard(*shard, *tasks));
            reasons.extend(self.explain_failures(*shard, *tasks));
        }
        // Leased tasks may be waiting for such inputs, too.
        let offline = self.offline_inputs_cause();
        let is_new = |cause: &TaskStateCause| reasons.iter().all(|it| it.cause != *cause);
        if let Some(cause) = offline.filter(is_new) {
            reasons.push(self.job_reason(cause));
        }
        reasons
    }

    fn offline_inputs_cause(&self) -> Option<TaskStateCause> {
        let holders = self.jobs.iter().flat_map(|job| &job.offline_holders);
        let holders: BTreeSet<_> = holders.copied().collect();
        let listed = holders.into_iter().take(NODES_LISTED_MAX);
        let nodes: Vec<_> = listed.map(|node| self.node_label(node)).collect();
        (!nodes.is_empty()).then_some(TaskStateCause::InputsOffline { nodes })
    }

    fn explain_shard(&self, shard: ShardId, tasks: TaskIndexRange) -> Vec<TaskStateExplanation> {
        let reports: Vec<&ShardDiagnosticsReport> =
            self.shards.iter().filter(|it| it.shard == shard).collect();
        let arbiter = reports
            .iter()
            .filter_map(|it| Some((it, it.arbiter.as_ref()?)));
        if let Some((by, arbiter)) = arbiter.max_by_key(|(_, arbiter)| arbiter.epoch) {
            return self.explain_from_arbiter(by, arbiter, tasks);
        }
        let Some(stage) = self.spec.stages.get(usize::from(shard.stage)) else {
            return Vec::new();
        };
        let ended = reports
            .iter()
            .map(|it| it.counts.finished())
            .max()
            .unwrap_or(0);
        let open = stage
            .shard_range(shard.number)
            .count
            .saturating_sub(ended)
            .min(tasks.count);
        let amount = TaskIndexSetSummary {
            tasks: open,
            first: tasks.first,
        };
        let silent: BTreeSet<NodeId> = reports
            .iter()
            .flat_map(|it| it.unreachable.iter().copied())
            .collect();
        let cause = match (reports.len(), silent.len()) {
            _ if open == 0 => return Vec::new(),
            (0, _) => TaskStateCause::Unreachable {
                custodians: self.replicas_of(shard),
            },
            // The replicas are still electing an arbiter.
            (_, 0) => TaskStateCause::Starting,
            _ => TaskStateCause::Unreachable {
                custodians: silent
                    .into_iter()
                    .map(|node| self.node_label(node))
                    .collect(),
            },
        };
        vec![self.stage_reason(shard.stage, amount, cause)]
    }

    fn explain_from_arbiter(
        &self,
        by: &ShardDiagnosticsReport,
        arbiter: &ArbiterTaskWaitReport,
        tasks: TaskIndexRange,
    ) -> Vec<TaskStateExplanation> {
        let at = by.shard.stage;
        let Some(stage) = self.spec.stages.get(usize::from(at)) else {
            return Vec::new();
        };
        let mut reasons = Vec::new();
        let mut push = |amount: TaskIndexSetSummary, cause: TaskStateCause| {
            if amount.tasks > 0 {
                reasons.push(self.stage_reason(at, amount, cause));
            }
        };
        push(arbiter.pending, self.pending_cause(by, stage, arbiter));
        if let Some((stage, task)) = arbiter.blocked_by {
            push(
                arbiter.blocked,
                TaskStateCause::WaitsForTask {
                    needs: self.task_name(stage, task),
                },
            );
        }
        for lease in &arbiter.leases {
            let node = self.node_label(lease.worker);
            let on = RunningTasksSummary {
                node,
                tasks: lease.tasks.tasks,
                since_ms: lease.since_ms,
                download: None,
            };
            push(lease.tasks, TaskStateCause::Running { nodes: vec![on] });
        }
        push(
            TaskIndexSetSummary {
                tasks: arbiter.recording,
                first: tasks.first,
            },
            match arbiter.lacks_majority {
                true => TaskStateCause::WaitsForMajority,
                false => TaskStateCause::Recording,
            },
        );
        for delay in &arbiter.delays {
            let amount = TaskIndexSetSummary {
                tasks: 1,
                first: delay.task,
            };
            push(amount, self.backoff_cause(by, stage, delay));
        }
        let failed = by.failures.iter().any(|span| span.state.terminal.is_some());
        if reasons.is_empty() && !failed && self.target.is_some_and(|target| target.stage == at) {
            reasons.push(self.stage_reason(
                at,
                TaskIndexSetSummary {
                    tasks: tasks.count,
                    first: tasks.first,
                },
                TaskStateCause::Done,
            ));
        }
        if let (Some(queue), Some(waiting)) = (stage.queue_ms_max, arbiter.waiting_ms) {
            // The queue timeout applies only to tasks that are ready to be granted.
            let waits = reasons
                .iter_mut()
                .filter(|reason| waits_for_node(&reason.cause));
            waits.for_each(|reason| reason.queue_left_ms = Some(queue.saturating_sub(waiting)));
        }
        reasons
    }

    /// Explains why an arbiter is not granting its pending tasks.
    fn pending_cause(
        &self,
        by: &ShardDiagnosticsReport,
        stage: &StageSpec,
        arbiter: &ArbiterTaskWaitReport,
    ) -> TaskStateCause {
        if let Some(need) = arbiter.needs.first() {
            return self.dependency_cause(stage, *need);
        }
        if let Some(stopped) = self.stop_cause() {
            return stopped;
        }
        if !self.jobs.is_empty()
            && !self
                .jobs
                .iter()
                .any(|job| job.holds_blobs || job.can_be_fetched)
        {
            let own = stage
                .inputs
                .iter()
                .filter(|input| !matches!(input.source, InputSource::From { .. }));
            let module = stage.program.as_module().map(|_| "module".to_owned());
            return TaskStateCause::BlobsMissing {
                files: own.map(|input| input.path.clone()).chain(module).collect(),
            };
        }
        let mut suitable: Vec<&NodeRecord> = self
            .live_records()
            .filter(|node| self.can_run(stage, node))
            .collect();
        if suitable.is_empty() {
            return self.no_node_cause(stage);
        }
        let paused: Vec<PausedNode> = suitable
            .iter()
            .filter_map(|node| {
                Some(PausedNode {
                    reason: node.pause_for(self.spec.submitter)?,
                    node: self.node_label(node.node),
                })
            })
            .take(NODES_LISTED_MAX)
            .collect();
        suitable.retain(|node| node.pause_for(self.spec.submitter).is_none());
        if suitable.is_empty() {
            return TaskStateCause::NodesPaused { nodes: paused };
        }
        if let Some(nodes) = self.all_full(&suitable) {
            return TaskStateCause::NodesFull { nodes };
        }
        suitable.retain(|node| !node.is_disk_full());
        let is_reference = |node: &&NodeRecord| {
            stage.reference_target().is_some_and(|it| it.matches(node))
                && !self.volunteers.contains(&node.node)
        };
        if self.is_reserved(by, arbiter.pending.first) && suitable.iter().any(is_reference) {
            suitable.retain(is_reference);
        }
        if let (true, Some(parallel_max)) =
            (arbiter.at_parallel_limit, self.spec.options.parallel_max)
        {
            return TaskStateCause::ParallelReached { parallel_max };
        }
        let held_back = suitable
            .iter()
            .filter(|it| arbiter.held_back.contains(&it.node));
        let idle: Vec<_> = held_back
            .take(NODES_LISTED_MAX)
            .map(|node| self.node_label(node.node))
            .collect();
        if !idle.is_empty() {
            return TaskStateCause::WaitsForFasterNodes { idle };
        }
        let free: Vec<&NodeRecord> = suitable
            .iter()
            .copied()
            .filter(|node| self.is_free(stage, node))
            .collect();
        if free.is_empty() {
            return self.busy_cause(&suitable, arbiter);
        }
        self.offline_inputs_cause()
            .unwrap_or_else(|| self.free_node_cause(&free, arbiter))
    }

    /// Lists these nodes if none of them takes tasks because it is full. One that lacks only memory
    /// runs the jobs that it has, so it counts only while it is idle.
    fn all_full(&self, nodes: &[&NodeRecord]) -> Option<Vec<FullNode>> {
        let describe = |node: &&NodeRecord| {
            let is_blocked = node.is_disk_full() || node.slots_free == node.slots;
            Some(FullNode {
                resource: node.full.filter(|_| is_blocked)?,
                node: self.node_label(node.node),
            })
        };
        let mut full: Vec<_> = nodes.iter().map(describe).collect::<Option<_>>()?;
        full.truncate(NODES_LISTED_MAX);
        Some(full)
    }

    /// Whether a task is reserved for nodes with the submitter's own software.
    fn is_reserved(&self, by: &ShardDiagnosticsReport, task: u32) -> bool {
        let findings = self.status.findings.get(&by.shard.stage);
        let mut spans = by.failures.iter().filter(|span| span.range.contains(task));
        findings.is_some_and(|findings| findings.confirmed_failure.is_some())
            || spans.any(|span| span.state.environment_failure().is_some())
    }

    fn stop_cause(&self) -> Option<TaskStateCause> {
        let failed = self.status.counts().failed;
        let failures_max = self.spec.failures_max;
        self.status.stop.map(|stop| match stop {
            JobStopCause::Cancelled => TaskStateCause::Cancelled,
            JobStopCause::Failures => TaskStateCause::TooManyFailed {
                failed,
                failures_max,
            },
        })
    }

    fn dependency_cause(&self, stage: &StageSpec, need: u16) -> TaskStateCause {
        let (of, counts) = self
            .status
            .stages
            .get(usize::from(need))
            .copied()
            .unwrap_or_default();
        let finished = stage.options.needs_finished.contains(&need);
        let needs = self.stage_name(need);
        if counts.failed > 0 && !finished && counts.finished() >= of {
            return TaskStateCause::NeedFailed { needs };
        }
        let there = if finished {
            counts.finished()
        } else {
            counts.done
        };
        TaskStateCause::WaitsForStage {
            needs,
            left: of.saturating_sub(there),
            of,
        }
    }

    fn no_node_cause(&self, stage: &StageSpec) -> TaskStateCause {
        // A node that is switched off cannot look for a program. If others have found it missing, it
        // is more likely misspelt than installed there.
        let missing: BTreeSet<&str> = self
            .live_records()
            .flat_map(NodeRecord::missing_commands)
            .collect();
        let gone = self.members.iter().filter(|member| {
            member.state != MemberLivenessState::Alive
                && self.can_run(stage, &member.record.assuming_missing(&missing))
        });
        let gone = gone.map(|member| OfflineNode {
            node: self.node_label(member.record.node),
            state: member.state,
        });
        let nodes: Vec<_> = gone.take(NODES_LISTED_MAX).collect();
        if nodes.is_empty() {
            let (eligible, excluded): (Vec<_>, Vec<_>) = self
                .live_records()
                .partition(|node| self.is_eligible(stage, node));
            return TaskStateCause::NoNode {
                unmet: stage.unmet_requirement_excluding(&eligible, &excluded),
            };
        }
        TaskStateCause::NodesGone { nodes }
    }

    fn busy_cause(
        &self,
        suitable: &[&NodeRecord],
        arbiter: &ArbiterTaskWaitReport,
    ) -> TaskStateCause {
        if let Some(JobAheadInQueue {
            job,
            name,
            priority,
            tasks,
        }) = &arbiter.ahead
        {
            return TaskStateCause::Behind {
                job: job.to_hex(),
                name: name.clone(),
                ahead: *tasks,
                priority: *priority,
            };
        }
        let is_suitable = |node: &NodeId| suitable.iter().any(|it| it.node == *node);
        let soonest = arbiter
            .workers
            .iter()
            .filter(|it| is_suitable(&it.node))
            .filter_map(|it| it.free_in_ms)
            .min();
        TaskStateCause::Busy {
            nodes: suitable.len(),
            free_in_ms: soonest,
        }
    }

    fn free_node_cause(
        &self,
        free: &[&NodeRecord],
        arbiter: &ArbiterTaskWaitReport,
    ) -> TaskStateCause {
        let avoids = |node: &&NodeRecord| {
            let left = arbiter
                .avoids
                .iter()
                .filter(|(avoided, _)| *avoided == node.node)
                .map(|(_, ms)| *ms);
            left.max()
        };
        let waits: Vec<u64> = free.iter().filter_map(avoids).collect();
        if waits.len() == free.len() {
            let nodes = free.iter().map(|node| self.node_label(node.node)).collect();
            return TaskStateCause::Avoids {
                nodes,
                wait_ms: waits.into_iter().min().unwrap_or(0),
            };
        }
        TaskStateCause::Starting
    }

    /// Whether a node has capacity for a task of the stage. Its advertised free slots can be a
    /// second old, so the arbiters' current leases are checked too.
    fn is_free(&self, stage: &StageSpec, node: &NodeRecord) -> bool {
        let mut leased: BTreeMap<NodeId, u32> = BTreeMap::new();
        for (by, arbiter) in self
            .shards
            .iter()
            .filter_map(|shard| Some((shard.reporter, shard.arbiter.as_ref()?)))
        {
            // An arbiter of several shards repeats the same load in each report.
            let load = arbiter
                .workers
                .iter()
                .find(|load| load.node == node.node)
                .map_or(0, |load| load.tasks);
            leased
                .entry(by)
                .and_modify(|known| *known = load.max(*known))
                .or_insert(load);
        }
        let leased = leased.values().copied().fold(0, u32::saturating_add);
        let slots = stage
            .resources_on(node)
            .map_or(1, |resources| resources.slots.max(1));
        // Reports do not say which tasks hold the node's GPUs, so assume that its running tasks
        // belong to this stage.
        let running = leased.max(node.slots.saturating_sub(node.slots_free));
        let has_resources = running
            < GenericResourcesInUse::default()
                .capacity_for(stage.program.generic_resources(), node);
        has_resources
            && node
                .slots_free
                .min(node.slots.saturating_sub(leased.saturating_mul(slots)))
                >= slots
    }

    fn backoff_cause(
        &self,
        by: &ShardDiagnosticsReport,
        stage: &StageSpec,
        delay: &crate::wait_reports::TaskInBackoff,
    ) -> TaskStateCause {
        let span = by
            .failures
            .iter()
            .find(|span| span.range.indexes().contains(&delay.task));
        let last = span.and_then(|span| last_failure(&span.state));
        let ending = last.map_or(AttemptStatus::Lost, |failure| failure.status.clone());
        let budget = RetryBudgetKind::for_status(&ending);
        let attempt = span
            .map_or(0, |span| span.state.attempts_charged(budget))
            .max(1);
        let more = usize::from(if budget == RetryBudgetKind::Lost {
            stage.retry.lost_max
        } else {
            stage.retry.max
        });
        TaskStateCause::BackingOff {
            wait_ms: delay.wait_ms,
            attempt,
            of: 1 + more,
            last: self.failed_attempt(stage, last, ending, delay.stderr.clone()),
        }
    }
}

const fn waits_for_node(cause: &TaskStateCause) -> bool {
    use TaskStateCause::{
        Avoids, Behind, Busy, NoNode, NodesGone, NodesPaused, Starting, WaitsForFasterNodes,
    };
    matches!(
        cause,
        NoNode { .. }
            | NodesGone { .. }
            | NodesPaused { .. }
            | Busy { .. }
            | Behind { .. }
            | Avoids { .. }
            | WaitsForFasterNodes { .. }
            | Starting
    )
}
