//! Audits: before a job with doubts counts as done, its outcomes are searched for stale ones.
//!
//! Invariants:
//! - A job without doubts ([`FinishedTaskCounts::doubts`](crate::lattice::FinishedTaskCounts)) is
//!   never audited, so audits follow only partitions and the loss of nodes.
//! - Doubts only grow, and each new one causes another audit. The verdict can change either way,
//!   since a stale outcome may itself be discarded.
//! - A doubt can be counted before its outcomes reach the shard's replicas, so an audit waits for them.
//!
//! See also: `types::consumption` compares the outcomes.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{JobTable, LocalJobEntry};
use crate::lattice::{Segment, ShardTaskStates, Span};
use crate::message::AuditVerdict;
use crate::planted::PlantedBug;
use crate::swarm::{NodeContext, SEQUENCE_START_MAX};
use crate::wait_reports::TaskIndexSetSummary;
use crate::{
    ClientNotification, JobId, JobSpec, Message, NodeId, Query, QueryResponse, ShardId,
    StaleOutcomeFinder, TaskIndexRange, Time,
};

/// How long an audit waits for a replica's next page, and before it repeats an incomplete read.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an audit waits for outcomes that have been counted. They may be lost with their nodes.
const OUTCOMES_TIMEOUT: Duration = Duration::from_secs(30);

/// An audit in progress. It reads one shard at a time, from all its reachable replicas.
#[derive(Debug)]
pub(super) struct JobAudit {
    spec: Arc<JobSpec>,
    /// The shards that remain, the next one last.
    shards: Vec<ShardId>,
    /// The doubts of each shard that the verdict accounts for.
    doubts: BTreeMap<(u16, u32), u32>,
    finder: StaleOutcomeFinder,
    /// What the replicas have returned of the next shard.
    states: ShardTaskStates,
    query_number: u64,
    awaited: BTreeSet<NodeId>,
    /// When the current read times out.
    deadline: Time,
    /// When counted outcomes that no replica returns are taken for lost, in all remaining shards.
    outcomes_deadline: Time,
}

impl JobTable {
    /// Starts or continues the audit of a job, if it needs one.
    pub(crate) fn advance_audit(&mut self, cx: &mut NodeContext, id: JobId) {
        let Some(job) = self.jobs.get(&id) else {
            return;
        };
        if !self.audits.contains_key(&id) {
            if !job.status().awaits_audit() {
                return;
            }
            if job.signed.is_none() {
                // An outline has no inputs. This is called again once the record has been read.
                return cx.effects.read_jobs.push(id);
            }
        }
        let audit = self.audits.entry(id);
        let audit = audit.or_insert_with(|| JobAudit::new(cx, job));
        if let Some(verdict) = audit.advance(cx) {
            self.audits.remove(&id);
            self.record_verdict(cx, id, verdict);
        }
    }

    /// Repeats the reads that have timed out. Called every heartbeat.
    pub(super) fn retry_audits(&mut self, cx: &mut NodeContext) {
        for id in Vec::from_iter(self.audits.keys().copied()) {
            self.advance_audit(cx, id);
        }
    }

    /// The job whose audit has sent the query with this number.
    pub(crate) fn audit_awaiting(&self, number: u64) -> Option<JobId> {
        let mut audits = self.audits.iter();
        audits.find_map(|(id, audit)| (audit.query_number == number).then_some(*id))
    }

    pub(crate) fn on_audit_response(
        &mut self,
        cx: &mut NodeContext,
        id: JobId,
        from: NodeId,
        response: QueryResponse,
    ) {
        if let Some(audit) = self.audits.get_mut(&id) {
            audit.on_response(cx, from, response);
            self.advance_audit(cx, id);
        }
    }

    fn record_verdict(&mut self, cx: &mut NodeContext, id: JobId, mut verdict: AuditVerdict) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        if cx.has_bug(PlantedBug::AcceptsStaleOutcomes) {
            verdict.stale.clear();
        }
        job.audit = verdict;
        if job.reported_finished {
            // Users who came during the audit have seen a running job.
            cx.effects.notify.push(ClientNotification::JobFinished(id));
        }
        self.evaluate_progress(cx, id);
        self.write_metadata(&mut cx.deferred_writes, id);
    }
}

impl JobAudit {
    fn new(cx: &NodeContext, job: &LocalJobEntry) -> Self {
        let stages = (0..).zip(&job.spec.stages);
        let audited = stages.filter(|(position, _)| job.spec.is_audited(*position));
        let mut shards: Vec<_> = audited
            .flat_map(|(position, stage)| stage.shard_ids(job.id, position))
            .collect();
        shards.reverse();
        let progress = job.progress.iter();
        Self {
            spec: Arc::clone(&job.spec),
            shards,
            doubts: progress.map(|(shard, it)| (*shard, it.doubts)).collect(),
            finder: StaleOutcomeFinder::default(),
            states: ShardTaskStates::default(),
            query_number: 0,
            awaited: BTreeSet::new(),
            deadline: cx.now,
            outcomes_deadline: cx.now + OUTCOMES_TIMEOUT,
        }
    }

    /// Examines the next shard if it has been read, and returns the verdict after the last one.
    fn advance(&mut self, cx: &mut NodeContext) -> Option<AuditVerdict> {
        while let Some(&shard) = self.shards.last() {
            let is_overdue = cx.now >= self.deadline;
            if self.has_read(shard, cx.now) && (is_overdue || self.awaited.is_empty()) {
                self.examine(shard);
                self.deadline = cx.now;
            } else {
                if is_overdue {
                    self.query_replicas(cx, shard);
                }
                return None;
            }
        }
        Some(self.verdict())
    }

    /// Whether the replicas have returned every task of the shard, and the outcomes behind its doubts.
    fn has_read(&self, shard: ShardId, now: Time) -> bool {
        let read = self.states.counts();
        let counted = self.doubts.get(&(shard.stage, shard.number));
        let lacks_outcomes = counted.is_some_and(|doubts| read.doubts < *doubts);
        read.done >= self.range_of(shard).count
            && (!lacks_outcomes || now >= self.outcomes_deadline)
    }

    fn query_replicas(&mut self, cx: &mut NodeContext, shard: ShardId) {
        // Users' queries have lower numbers.
        self.query_number = cx.rng.u64(2 * SEQUENCE_START_MAX..);
        let replicas = cx.shard_replicas(shard).into_iter();
        self.awaited = replicas.filter(|node| cx.is_reachable(*node)).collect();
        self.deadline = cx.now + READ_TIMEOUT;
        for node in &self.awaited {
            cx.send(*node, self.query(shard, 0));
        }
    }

    const fn query(&self, shard: ShardId, first: u32) -> Message {
        Message::Query {
            number: self.query_number,
            query: Query::Shard { shard, first },
        }
    }

    fn on_response(&mut self, cx: &mut NodeContext, from: NodeId, response: QueryResponse) {
        let Some(&shard) = self.shards.last() else {
            return;
        };
        let (true, QueryResponse::Shard { segment, next }) = (self.awaited.remove(&from), response)
        else {
            return;
        };
        let range = self.range_of(shard);
        let inside = segment.into_iter().filter_map(|span| {
            let range = span.range.intersection(range)?;
            Some(Span { range, ..span })
        });
        self.states.join(&inside.collect::<Segment>());
        if let Some(first) = next {
            self.awaited.insert(from);
            self.deadline = cx.now + READ_TIMEOUT;
            cx.send(from, self.query(shard, first));
        }
    }

    fn examine(&mut self, shard: ShardId) {
        let states = core::mem::take(&mut self.states);
        let doubts = self.doubts.entry((shard.stage, shard.number)).or_default();
        *doubts = states.counts().doubts.max(*doubts);
        let spans: Segment = states.spans().collect();
        self.finder.add(&self.spec, shard.stage, &spans);
        self.shards.pop();
    }

    fn verdict(&self) -> AuditVerdict {
        let summarise = |stage: u16| {
            let first = self.finder.stale_tasks(stage).next()?.first;
            let tasks = self.finder.stale_tasks(stage).map(|it| it.count).sum();
            Some((stage, TaskIndexSetSummary { tasks, first }))
        };
        let stages = (0..).take(self.spec.stages.len());
        AuditVerdict {
            doubts: self.doubts.values().copied().fold(0, u32::saturating_add),
            stale: stages.filter_map(summarise).collect(),
        }
    }

    fn range_of(&self, shard: ShardId) -> TaskIndexRange {
        self.spec.stages[usize::from(shard.stage)].shard_range(shard.number)
    }
}
