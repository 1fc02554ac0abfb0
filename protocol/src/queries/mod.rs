//! Queries: sends local users' queries to the nodes that hold the data, and responds to queries
//! from peers.
//!
//! See also: the daemon's `handle::results` joins pages and waits until a result is complete.

pub mod reasons;

use core::cmp::Reverse;
use core::time::Duration;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use crate::jobs::{JobTable, LocalJobEntry};
use crate::lattice::FinishedTaskCounts;
use crate::message::{AuditVerdict, CHUNK_BYTES};
use crate::placement::PlacementKey;
use crate::shards::ShardTable;
use crate::swarm::NodeContext;
use crate::types::TaskIndexSet;
use crate::wait_reports::{ITEMS_MAX, JobDiagnosticsReport};
use crate::{
    ClientNotification, JobId, JobSummary, Message, NodeId, Query, QueryResponse, ShardId, Time,
};

/// How long a node may take to respond to a query. After that another node is queried, or the query
/// completes without it.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1000);
/// Maximum number of concurrent queries.
const PENDING_QUERIES_MAX: usize = 16 * 1024;

/// Maximum number of unfinished shards, and of shards with failures, that a job report lists per
/// stage.
const SHARDS_LISTED_MAX: usize = 8;

/// Which nodes a query may be sent to.
pub(crate) enum QueryScope {
    Swarm,
    /// Only this node, and only if it is among those that would be asked first.
    Local,
    /// The trusted ones among these, whether or not they are linked.
    Providers(Vec<NodeId>),
}

#[derive(Debug)]
struct PendingClusterQuery {
    token: u64,
    query: Query,
    /// Nodes that were queried and have not responded yet.
    waiting: BTreeSet<NodeId>,
    /// Nodes to query next if the current ones time out or lack the data.
    fallbacks: Vec<NodeId>,
    responses: Vec<QueryResponse>,
    deadline: Time,
}

#[derive(Debug, Default)]
pub(crate) struct ClusterQueryTracker {
    open: BTreeMap<u64, PendingClusterQuery>,
    pub(crate) last_number: u64,
}

impl ClusterQueryTracker {
    pub(crate) fn start_query(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        token: u64,
        query: Query,
        scope: QueryScope,
    ) {
        if self.open.len() >= PENDING_QUERIES_MAX {
            cx.effects.notify.push(ClientNotification::QueryAnswered {
                token,
                response: QueryResponse::Unknown,
            });
            return;
        }
        let key = match &query {
            Query::Job(job) | Query::ExplainJob(job) | Query::JobData(job) => {
                Some(PlacementKey::of_job(*job))
            }
            Query::Shard { shard, .. }
            | Query::Leases(shard)
            | Query::ExplainShard { shard, .. } => Some(PlacementKey::of_shard(*shard)),
            Query::Jobs { .. } | Query::Modules(_) | Query::DiskUsage => None,
        };
        // Volunteers do not respond to queries, so only trusted nodes are candidates.
        let linked = cx
            .linked_peers()
            .into_iter()
            .filter(|node| cx.is_reachable(*node) && cx.is_trusted(*node))
            .chain([cx.me()]);
        let mut first = key.map_or_else(
            || linked.clone().collect(),
            |key| replicas_to_query(cx, key),
        );
        let mut fallbacks: Vec<_> = linked.filter(|node| !first.contains(node)).collect();
        match (scope, &query) {
            (QueryScope::Local, _) => {
                first.retain(|node| *node == cx.me());
                fallbacks.clear();
            }
            (QueryScope::Providers(providers), _) => {
                first = providers;
                first.retain(|node| cx.is_trusted(*node));
                fallbacks.clear();
            }
            (_, Query::Modules(name)) if name.is_empty() => first = vec![cx.me()],
            // This node may be the one that submits the job, so its own view counts, too.
            (_, Query::ExplainJob(_) | Query::JobData(_)) if !first.contains(&cx.me()) => {
                first.push(cx.me())
            }
            (_, Query::Shard { .. }) => {
                // Query the replicas one at a time, rotating so that a retry after an incomplete
                // response starts with a different one.
                let turn = self.last_number as usize % first.len().max(1);
                first.rotate_left(turn);
                first.append(&mut fallbacks);
                fallbacks = first.split_off(1);
                fallbacks.reverse();
            }
            _ => {}
        }
        self.last_number += 1;
        let number = self.last_number;
        let deadline = cx.now + RESPONSE_TIMEOUT;
        let pending = PendingClusterQuery {
            token,
            query,
            waiting: BTreeSet::new(),
            fallbacks,
            responses: Vec::new(),
            deadline,
        };
        self.open.insert(number, pending);
        self.send_query(cx, jobs, number, first);
    }

    fn send_query(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        number: u64,
        nodes: Vec<NodeId>,
    ) {
        let Some(pending) = self.open.get_mut(&number) else {
            return;
        };
        pending.waiting.extend(&nodes);
        pending.deadline = cx.now + RESPONSE_TIMEOUT;
        let query = pending.query.clone();
        for node in nodes {
            cx.send(
                node,
                Message::Query {
                    number,
                    query: query.clone(),
                },
            );
        }
        self.complete_if_ready(cx, jobs, number);
        self.schedule_timeout(cx);
    }

    /// Sets a timer for the earliest query deadline.
    fn schedule_timeout(&self, cx: &mut NodeContext) {
        let next = self.open.values().map(|pending| pending.deadline).min();
        cx.set_alarm("question", next);
    }

    pub(crate) fn on_response(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        from: NodeId,
        number: u64,
        response: QueryResponse,
    ) {
        let Some(pending) = self.open.get_mut(&number) else {
            return;
        };
        if pending.waiting.remove(&from) && is_response_to(&pending.query, &response) {
            pending.responses.push(response);
        }
        self.complete_if_ready(cx, jobs, number);
        self.schedule_timeout(cx);
    }

    pub(crate) fn every_tick(&mut self, cx: &mut NodeContext, jobs: &JobTable) {
        let late = self
            .open
            .iter()
            .filter(|(_, pending)| cx.now >= pending.deadline);
        let late: Vec<_> = late.map(|(number, _)| *number).collect();
        for number in late {
            if let Some(pending) = self.open.get_mut(&number) {
                pending.waiting.clear();
            }
            self.complete_if_ready(cx, jobs, number);
        }
    }

    /// Once no response is outstanding, replies to the user or queries the fallback nodes.
    fn complete_if_ready(&mut self, cx: &mut NodeContext, jobs: &JobTable, number: u64) {
        let Some(pending) = self.open.get_mut(&number) else {
            return;
        };
        if !pending.waiting.is_empty() {
            return;
        }
        if pending.responses.is_empty() && !pending.fallbacks.is_empty() {
            let next = match pending.query {
                Query::Shard { .. } => pending.fallbacks.pop().into_iter().collect(),
                _ => core::mem::take(&mut pending.fallbacks),
            };
            return self.send_query(cx, jobs, number, next);
        }
        if let Some(mut pending) = self.open.remove(&number) {
            if let Query::Job(job) = pending.query {
                drop_disputed_verdicts(&mut pending.responses);
                // Merge this node's own job status into the responses, since it may already have
                // told its user that the job is stopped while the responders do not know yet.
                pending.responses.extend(
                    Some(query_job(jobs, job))
                        .filter(|response| *response != QueryResponse::Unknown),
                );
                let known = jobs.get(job).map(LocalJobEntry::status);
                for response in &mut pending.responses {
                    if let (QueryResponse::Job { status, .. }, Some(known)) = (response, &known) {
                        status.join(known); // applies even while the job record is paged out
                    }
                }
            }
            let response = merge_responses(pending.responses);
            cx.effects.notify.push(ClientNotification::QueryAnswered {
                token: pending.token,
                response,
            });
        }
    }
}

/// Ignores the audits of a job while one of its replicas sees it as unfinished. They may have been
/// made on the other side of a partition, without the outcomes that this replica knows.
fn drop_disputed_verdicts(responses: &mut [QueryResponse]) {
    let statuses = responses.iter_mut().filter_map(|response| match response {
        QueryResponse::Job { status, .. } => Some(status),
        _ => None,
    });
    let statuses: Vec<_> = statuses.collect();
    if statuses.iter().any(|it| !it.state().is_terminal()) {
        for status in statuses {
            status.audit = AuditVerdict::default();
        }
    }
}

/// Returns the reachable replicas of a key. If none seems reachable in a sparse swarm, returns all
/// of them: liveness information is imprecise there, and a suspected node may still respond.
fn replicas_to_query(cx: &NodeContext, key: PlacementKey) -> Vec<NodeId> {
    let replicas = cx.replica_ring().replicas(key);
    let reached: Vec<_> = replicas
        .iter()
        .copied()
        .filter(|node| cx.is_reachable(*node))
        .collect();
    if reached.is_empty() && cx.is_sparse() {
        replicas
    } else {
        reached
    }
}

// ---- responding to queries

/// Returns the page of jobs that follows `after`, newest first, limited to about [`CHUNK_BYTES`]. A
/// heap avoids sorting all jobs, of which there may be very many.
pub(crate) fn query_jobs(
    jobs: &JobTable,
    after: Option<(u64, JobId)>,
    at_most: u32,
) -> QueryResponse {
    let ordered = |(unix_ms, id)| (Reverse(unix_ms), id);
    let known = jobs
        .iter()
        .map(|(id, job)| ordered((job.spec.submitted_unix_ms, *id)));
    let left = known.filter(|job| Some(*job) > after.map(ordered));
    let mut left: BinaryHeap<_> = left.map(Reverse).collect();
    let mut page = Vec::new();
    let mut weight = 0;
    while let Some(Reverse((_, id))) = left.pop() {
        let summary = jobs
            .get(id)
            .map(|job| JobSummary::new(id, &job.spec, job.status()));
        let Some(summary) = summary else { continue };
        if weight >= CHUNK_BYTES || page.len() >= at_most.max(1) as usize {
            return QueryResponse::Jobs {
                jobs: page,
                has_more: true,
            };
        }
        weight += summary.estimated_size();
        page.push(summary);
    }
    QueryResponse::Jobs {
        jobs: page,
        has_more: false,
    }
}

pub(crate) fn query_job(jobs: &JobTable, job: JobId) -> QueryResponse {
    let response = |job: &LocalJobEntry| {
        Some(QueryResponse::Job {
            job: job.signed.clone()?,
            status: job.status(),
        })
    };
    jobs.get(job)
        .and_then(response)
        .unwrap_or(QueryResponse::Unknown)
}

/// Returns a page of a shard's task state. For native programs, whose reruns may give different
/// results, outcomes that are not yet replicated are omitted, because they could change if this
/// node were lost.
pub(crate) fn query_shard(shards: &ShardTable, id: ShardId, first: u32) -> QueryResponse {
    let Some(shard) = shards.shard(id) else {
        return QueryResponse::Unknown;
    };
    let Some(state) = shard.state() else {
        return QueryResponse::Unknown;
    };
    let unreplicated = if shard.may_vary {
        shard.unreplicated_tasks()
    } else {
        TaskIndexSet::default()
    };
    let mut segment = Vec::new();
    let mut weight = 0;
    for span in state.spans_from(first) {
        if weight >= CHUNK_BYTES {
            return QueryResponse::Shard {
                segment,
                next: Some(span.range.first),
            };
        }
        weight += span.estimated_size();
        segment.extend(span.state.into_segment(unreplicated.gaps(span.range)));
    }
    QueryResponse::Shard {
        segment,
        next: None,
    }
}

/// Builds this node's job-level report for `explain` queries.
pub(crate) fn job_report(
    cx: &NodeContext,
    jobs: &JobTable,
    id: JobId,
) -> Option<JobDiagnosticsReport> {
    let job = jobs.get(id)?;
    let named = |is: &dyn Fn(u32, FinishedTaskCounts) -> bool| {
        let shards = (0..).zip(&job.spec.stages).flat_map(|(at, stage)| {
            let fits = |shard: &ShardId| {
                is(
                    stage.shard_range(shard.number).count,
                    job.finished_counts(*shard),
                )
            };
            stage
                .shard_ids(id, at)
                .filter(fits)
                .take(SHARDS_LISTED_MAX)
                .collect::<Vec<_>>()
        });
        shards.collect()
    };
    Some(JobDiagnosticsReport {
        reporter: cx.me(),
        holds_blobs: job.holds_blobs(),
        can_be_fetched: job.are_blobs_available(),
        unfinished: named(&|tasks, ended| ended.finished() < tasks),
        failed: named(&|_, ended| ended.failed > 0),
        submit: jobs.submission_replica_counts(cx, id),
        offline_holders: job
            .offline_holders(cx)
            .into_iter()
            .take(ITEMS_MAX)
            .collect(),
    })
}

/// Whether a response matches the query.
fn is_response_to(query: &Query, response: &QueryResponse) -> bool {
    match (query, response) {
        (Query::Jobs { .. }, QueryResponse::Jobs { .. })
        | (Query::Shard { .. }, QueryResponse::Shard { .. })
        | (Query::Leases(_), QueryResponse::Leases(_))
        | (Query::Modules(_), QueryResponse::Modules(_))
        | (Query::JobData(_), QueryResponse::JobData(_))
        | (Query::DiskUsage, QueryResponse::DiskUsage(_))
        | (Query::ExplainJob(_), QueryResponse::ExplainJob(_)) => true,
        (Query::ExplainShard { shard, .. }, QueryResponse::ExplainShard(reports)) => {
            reports.iter().all(|it| it.shard == *shard)
        }
        (Query::Job(id), QueryResponse::Job { job, .. }) => job.id() == *id,
        _ => false,
    }
}

/// Merges the responses of several nodes.
fn merge_responses(responses: Vec<QueryResponse>) -> QueryResponse {
    let mut jobs: BTreeMap<JobId, JobSummary> = BTreeMap::new();
    // The sort key up to which the merged job list is complete: the earliest point at which any
    // node's page ended with more jobs to follow.
    let mut cut = None;
    let mut best = QueryResponse::Unknown;
    for response in responses {
        match (response, &mut best) {
            (
                QueryResponse::Jobs {
                    jobs: list,
                    has_more,
                },
                _,
            ) => {
                best = QueryResponse::Jobs {
                    jobs: Vec::new(),
                    has_more,
                };
                let last = list.last().map(JobSummary::sort_key).filter(|_| has_more);
                cut = [cut, last].into_iter().flatten().min();
                for job in list {
                    match jobs.entry(job.job) {
                        Entry::Occupied(mut known) => known.get_mut().status.join(&job.status),
                        Entry::Vacant(entry) => {
                            entry.insert(job);
                        }
                    }
                }
            }
            (QueryResponse::Modules(facts), QueryResponse::Modules(known)) => {
                let new = facts
                    .into_iter()
                    .filter(|fact| !known.contains(fact))
                    .collect::<Vec<_>>();
                known.extend(new);
            }
            (QueryResponse::Leases(leases), QueryResponse::Leases(known)) => known.extend(leases),
            (QueryResponse::JobData(report), QueryResponse::JobData(known)) => known.join(&report),
            (QueryResponse::DiskUsage(more), QueryResponse::DiskUsage(known)) => known.extend(more),
            (QueryResponse::ExplainJob(more), QueryResponse::ExplainJob(known)) => {
                known.extend(more)
            }
            (QueryResponse::ExplainShard(more), QueryResponse::ExplainShard(known)) => {
                known.extend(more)
            }
            (QueryResponse::Job { status, .. }, QueryResponse::Job { status: known, .. }) => {
                known.join(&status)
            }
            (response, best) => *best = response,
        }
    }
    match best {
        QueryResponse::Jobs { .. } => {
            let mut jobs: Vec<_> = jobs
                .into_values()
                .filter(|job| cut.is_none_or(|cut| job.sort_key() <= cut))
                .collect();
            jobs.sort_unstable_by_key(JobSummary::sort_key);
            QueryResponse::Jobs {
                jobs,
                has_more: cut.is_some(),
            }
        }
        best => best,
    }
}
