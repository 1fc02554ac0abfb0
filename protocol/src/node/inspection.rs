//! Read-only access to a node's state, for peers, users and tests.

use super::Node;
use crate::admission::NodeAdmissionState;
use crate::jobs::LocalJobEntry;
use crate::modules::ModuleRegistry;
use crate::queries::{job_report, query_job, query_jobs, query_shard};
use crate::shards::{Arbiter, LeaseTaskOutcomes};
use crate::{
    BlobsInUse, Hash, JobDataState, JobFileText, JobId, JobStatus, MemberView, Message, NodeId,
    Query, QueryResponse, ShardId,
};

impl Node {
    /// The admission state, which decides which nodes may be in the swarm.
    pub const fn admission(&self) -> &NodeAdmissionState {
        &self.cx.admission
    }

    /// Responds to a query from a peer or from this node itself.
    pub(super) fn on_query(&mut self, from: NodeId, number: u64, query: Query) {
        let Self {
            cx,
            jobs,
            shards,
            blobs,
            modules,
            ..
        } = self;
        let response = match query {
            Query::Jobs { after, limit } => query_jobs(jobs, after, limit),
            Query::Job(job) => query_job(jobs, job),
            Query::Shard { shard, first } => query_shard(shards, shard, first),
            Query::Leases(shard) => QueryResponse::Leases(
                shards
                    .arbiter(shard)
                    .map(Arbiter::leased)
                    .unwrap_or_default(),
            ),
            // The full module list may not fit in a frame, so it is served only to local users.
            Query::Modules(name) if name.is_empty() && from != cx.me() => QueryResponse::Unknown,
            Query::Modules(name) => modules.query_modules(&name),
            Query::ExplainJob(job) => job_report(cx, jobs, job)
                .map_or(QueryResponse::Unknown, |it| {
                    QueryResponse::ExplainJob(vec![it])
                }),
            Query::JobData(job) => jobs
                .data_report(cx, job)
                .map_or(QueryResponse::Unknown, QueryResponse::JobData),
            Query::DiskUsage => QueryResponse::DiskUsage(blobs.references.usage_by_job(cx, jobs)),
            Query::ExplainShard { shard, tasks } => shards
                .shard_report(cx, jobs, shard, tasks)
                .map_or(QueryResponse::Unknown, |it| {
                    QueryResponse::ExplainShard(vec![it])
                }),
        };
        cx.send(from, Message::Response { number, response });
    }

    /// Returns the name and size of every collection that peers can cause to grow.
    pub fn sizes(&self) -> Vec<(&'static str, usize)> {
        let jobs = self.jobs.sizes();
        let facts = self
            .shards
            .stored()
            .values()
            .map(|shard| shard.state().map_or(0, |state| state.states().count()))
            .sum();
        let own = [
            ("members", self.cx.members().len() - 1),
            ("hints", self.cx.candidate_count()),
            ("dials", self.cx.links().dials()),
            ("shards", self.shards.stored().len()),
            ("facts", facts),
            ("promises", self.shards.replication.promises.len()),
            ("wants", self.shards.scheduler.work_requests.len()),
            (
                "results without blobs",
                self.shards.replication.pending_fetches.len(),
            ),
            ("leases", self.worker.tracked_lease_count()),
            ("modules", self.modules.registry.facts().len()),
            ("expired jobs", self.jobs.expiry.len()),
        ];
        own.into_iter()
            .chain(jobs)
            .chain(self.blobs.sizes())
            .collect()
    }

    /// The blobs that this node's data refers to.
    pub fn blobs_in_use(&self) -> BlobsInUse {
        let mut used = BlobsInUse::default();
        for (_, job) in self.jobs.iter() {
            let lists = if job.holds_blobs() {
                &mut used.held_lists
            } else {
                &mut used.lists
            };
            lists.insert(job.spec.blobs);
            used.job_lists.insert(job.spec.blobs);
            used.blobs
                .extend(job.spec.source.as_ref().and_then(JobFileText::blob));
        }
        let reports = self.shards.reports_awaiting_blobs();
        used.blobs
            .extend(reports.flat_map(LeaseTaskOutcomes::blobs));
        used.blobs.extend(self.worker.unacknowledged_blobs());
        self.blobs.mark_blobs(&self.jobs, &mut used);
        used.blobs.extend(
            self.modules
                .modules_to_store(&self.cx)
                .map(|(wasm, _)| wasm),
        );
        used
    }

    /// Whether tasks that this node arbitrates are leased to `worker`.
    pub fn leases_to(&self, worker: NodeId) -> bool {
        self.shards.workers().any(|(_, it)| it == worker)
    }

    /// Returns the digest of this node's task state for a shard, or `None` if it does not store the
    /// shard.
    pub fn shard_digest(&self, shard: ShardId) -> Option<Hash> {
        self.shards.shard_digest(shard)
    }

    /// Whether this node's task state for a shard includes everything that `other` has.
    pub fn has_all_facts_of(&self, other: &Self, shard: ShardId) -> bool {
        self.shards.has_all_facts_of(&other.shards, shard)
    }

    /// Whether this node is the arbiter of a shard.
    pub fn arbitrates(&self, shard: ShardId) -> bool {
        self.shards
            .shard(shard)
            .is_some_and(|it| it.arbiter.is_some())
    }

    /// Returns a shard's replicas in this node's view, starting with the preferred arbiter.
    pub fn shard_replicas(&self, shard: ShardId) -> Vec<NodeId> {
        self.cx.shard_replicas(shard)
    }

    /// Whether the job has expired and was deleted from this node.
    pub fn has_expired(&self, job: JobId) -> bool {
        self.jobs.has_expired(job)
    }

    /// The status of a job, as far as this node knows; `None` if it does not know the job.
    pub fn job_status(&self, job: JobId) -> Option<JobStatus> {
        self.jobs.get(job).map(LocalJobEntry::status)
    }

    /// The facts about a job's data, as far as this node knows; `None` if it does not know the job.
    pub fn job_data(&self, job: JobId) -> Option<&JobDataState> {
        self.jobs.get(job).map(|job| &job.data.state)
    }

    /// Whether peer discovery can stop, because the swarm is sparse and this node is linked to most
    /// of its neighbours.
    pub fn has_enough_links(&self) -> bool {
        self.cx.has_enough_links()
    }

    /// Returns all known members, starting with this node.
    pub fn members(&self) -> Vec<MemberView> {
        self.cx.members()
    }

    /// This node's copy of the module registry.
    pub const fn modules(&self) -> &ModuleRegistry {
        &self.modules.registry
    }
}
