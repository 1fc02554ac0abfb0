//! Read access for other nodes, callers, users and tests.

use super::Node;
use crate::admission::Admission;
use crate::jobs::Job;
use crate::modules::Registry;
use crate::questions::{answer_job, answer_jobs, answer_shard, job_report};
use crate::shards::Arbiter;
use crate::{Answer, Hash, InUse, JobId, JobSource, JobStatus, MemberView, Message, NodeId, Query, ShardId};

impl Node {
    /// Which nodes may be in the swarm.
    pub const fn admission(&self) -> &Admission {
        &self.cx.admission
    }

    /// Answers another node, or this one.
    pub(super) fn on_query(&mut self, from: NodeId, number: u64, query: Query) {
        let Self { cx, jobs, shards, modules, .. } = self;
        let answer = match query {
            Query::Jobs { after, at_most } => answer_jobs(jobs, after, at_most),
            Query::Job(job) => answer_job(jobs, job),
            Query::Shard { shard, first } => answer_shard(shards, shard, first),
            Query::Leases(shard) => Answer::Leases(shards.arbiter(shard).map(Arbiter::leased).unwrap_or_default()),
            // All facts are too many for a frame, so a node lists them only to its own users.
            Query::Modules(name) if name.is_empty() && from != cx.me() => Answer::Unknown,
            Query::Modules(name) => modules.answer_modules(&name),
            Query::WhyJob(job) => job_report(cx, jobs, job).map_or(Answer::Unknown, |it| Answer::WhyJob(vec![it])),
            Query::WhyShard { shard, tasks } => {
                shards.report(cx, jobs, shard, tasks).map_or(Answer::Unknown, |it| Answer::WhyShard(vec![it]))
            }
        };
        cx.send(from, Message::Answer { number, answer });
    }

    /// The size of every collection that other nodes can make grow, by name.
    pub fn sizes(&self) -> Vec<(&'static str, usize)> {
        let jobs = self.jobs.sizes();
        let facts =
            self.shards.kept().values().map(|shard| shard.state().map_or(0, |state| state.states().count())).sum();
        let own = [
            ("members", self.cx.members().len() - 1),
            ("hints", self.cx.hearsay()),
            ("dials", self.cx.links().dials()),
            ("shards", self.shards.kept().len()),
            ("facts", facts),
            ("promises", self.shards.custody.promises.len()),
            ("wants", self.shards.granting.wants.len()),
            ("results without blobs", self.shards.custody.awaited.len()),
            ("leases", self.worker.leases()),
            ("modules", self.modules.registry.facts().len()),
            ("expired jobs", self.jobs.expiry.len()),
        ];
        own.into_iter().chain(jobs).collect()
    }

    /// The blobs that this node's data refers to.
    pub fn blobs_in_use(&self) -> InUse {
        let mut used = InUse::default();
        for (_, job) in self.jobs.iter() {
            let lists = if job.holds_blobs() { &mut used.held_lists } else { &mut used.lists };
            lists.insert(job.spec.blobs);
            used.blobs.extend(job.spec.source.as_ref().and_then(JobSource::blob));
        }
        for shard in self.shards.kept().values().filter(|shard| shard.has_blobs) {
            used.blobs.extend(shard.blobs());
        }
        used.blobs.extend(self.shards.gathered_blobs());
        used.blobs.extend(self.shards.custody.uses.values().flatten());
        used.blobs.extend(self.modules.modules_to_keep(&self.cx).map(|(wasm, _)| wasm));
        used
    }

    /// Whether tasks that this node arbitrates are leased to `worker`.
    pub fn leases_to(&self, worker: NodeId) -> bool {
        self.shards.workers().any(|(_, it)| it == worker)
    }

    /// Digest of all facts that this node has about a shard; `None` when it does not keep the shard.
    pub fn shard_digest(&self, shard: ShardId) -> Option<Hash> {
        self.shards.shard_digest(shard)
    }

    /// Whether this node has all facts about a shard that the other has.
    pub fn knows_all_of(&self, other: &Self, shard: ShardId) -> bool {
        self.shards.knows_all_of(&other.shards, shard)
    }

    /// The custodians of a shard as this node sees them, the first arbiter first.
    pub fn shard_custodians(&self, shard: ShardId) -> Vec<NodeId> {
        self.cx.shard_custodians(shard)
    }

    /// Whether the job has expired and was removed here.
    pub fn has_expired(&self, job: JobId) -> bool {
        self.jobs.has_expired(job)
    }

    /// The status of a job, as far as this node knows; `None` if it does not know the job.
    pub fn job_status(&self, job: JobId) -> Option<JobStatus> {
        self.jobs.get(job).map(Job::status)
    }

    /// Whether the network can stop looking for peers: in a sparse swarm, this node has most of its neighbours.
    pub fn has_enough_links(&self) -> bool {
        self.cx.has_enough_links()
    }

    /// Every node that this one knows, itself included and first.
    pub fn members(&self) -> Vec<MemberView> {
        self.cx.members()
    }

    /// The facts about modules that this node knows.
    pub const fn modules(&self) -> &Registry {
        &self.modules.registry
    }
}
