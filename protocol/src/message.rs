//! Messages between nodes. Any message may be lost, repeated, reordered or late.

use core::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::admission::Roster;
use crate::lattice::{AttemptId, FinishedTaskCounts, Segment};
use crate::modules::SignedModuleRegistryEntry;
use crate::types::is_default;
use crate::wait_reports::{JobDiagnosticsReport, ShardDiagnosticsReport, TaskIndexSetSummary};
use crate::{
    BlobFetchPriority, Checkpoint, CheckpointSet, EnvironmentFindings, Epoch, FullResource,
    GenericResourcesInUse, Hash, HeldContent, HoldStatus, JobDataReport, JobDataState,
    JobDiskUsage, JobId, JobSpec, LeaseId, LoadReport, NodeId, QueueHeadPriority, ShardId,
    SignedJob, TaskIndexRange, UserPause,
};

pub use crate::types::{GOSSIP_BYTES_MAX, NodeRecord, SharedNodeRecord};

/// Maximum size of an encoded message, which is one frame on the control stream.
pub const FRAME_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of per-stage throughput rates in a work request.
pub const RATES_MAX: usize = 4;
/// Size at which large payloads are split into several messages, so that none blocks the stream for
/// long.
pub const CHUNK_BYTES: usize = 256 * 1024;
/// A job is stopped if this many tasks of a stage fail before any succeeds.
const INITIAL_FAILURES_MAX: u32 = 16;
/// Estimated size of a [`JobSummary`] without its name, labels and stages: two hashes and the field
/// names.
const SUMMARY_BYTES: usize = 200;
/// Estimated size of the status of one stage: four numbers.
const STAGE_STATUS_BYTES: usize = 24;

/// Messages broadcast to all members. Gossip is best-effort: direct messages repair any loss that
/// matters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Gossip {
    /// The sender's node record, which also shows that the sender is alive.
    Alive(SharedNodeRecord),
    /// The sender lost its link to `node` and cannot reach it. Refuted by a higher incarnation.
    Suspect {
        node: NodeId,
        incarnation: u64,
    },
    /// `node` did not refute the suspicion and is declared down. Refuted by a higher incarnation.
    Down {
        node: NodeId,
        incarnation: u64,
    },
    /// The sender leaves the swarm.
    Left {
        incarnation: u64,
    },
    /// Announces a new job, or an existing job that has claimable tasks again.
    Job {
        job: JobId,
        /// A node that has the job's record.
        holder: NodeId,
    },
    JobFinished(JobId),
}

/// Why a job was stopped early. On merge the greater cause wins, so failures outrank cancellation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum JobStopCause {
    /// A user cancelled the job.
    Cancelled,
    /// Too many tasks failed, or tasks failed on which a whole stage depends.
    Failures,
}

/// Splits a list into messages of about [`CHUNK_BYTES`].
pub(crate) fn split_into_chunks<T>(
    items: impl IntoIterator<Item = T>,
    size_of_item: impl Fn(&T) -> usize,
) -> Vec<Vec<T>> {
    let mut chunks = Vec::<Vec<T>>::new();
    let mut remaining = 0;
    for item in items {
        if remaining == 0 {
            chunks.push(Vec::new());
            remaining = CHUNK_BYTES;
        }
        remaining = remaining.saturating_sub(size_of_item(&item));
        chunks
            .last_mut()
            .expect("a chunk was pushed above")
            .push(item);
    }
    chunks
}

/// A message from one node to another, on their control stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    // ---- links
    /// The sender's node record, sent first on a new link and after each change, to avoid waiting
    /// for gossip.
    Hello(SharedNodeRecord),
    /// Members known to the sender, so that a new node can dial them. The list is second-hand and
    /// unauthenticated.
    Peers(Vec<SharedNodeRecord>),
    /// A liveness signal with the state of shared work. Sent every 500 ms between nodes that share
    /// work, and every 5 s on other links.
    Heartbeat(Heartbeat),
    /// Digests of the sender's live members, one per slice of the member list. Answered by
    /// `MembershipDiff` if any differ.
    MembershipDigest(Vec<u64>),
    /// The sender's records of live members in the slices whose digests differ. Answered by `Peers`
    /// and `MembersDown` if the receiver has newer information.
    MembershipDiff {
        slices: Vec<u8>,
        /// The node records of all live members in those slices of the member list, relayed by the
        /// sender rather than received from the members themselves.
        records: Vec<SharedNodeRecord>,
    },
    /// Nodes that the sender considers dead, with their incarnations. Each of them, including the
    /// receiver, can refute this with a higher incarnation.
    MembersDown(Vec<(NodeId, u64)>),

    // ---- the roster
    /// Roster statements to merge. Accepted only from trusted nodes.
    Roster(Roster),
    /// Digest of the sender's roster.
    RosterDigest {
        digest: Hash,
        /// Whether the receiver should respond: with its digest if the two match, otherwise with
        /// its roster.
        compare: bool,
    },

    // ---- jobs
    /// Asks a replica to store this job, fetch its blobs, and confirm.
    Publish(SignedJob),
    /// The sender has durably stored the job and its blobs.
    Published(JobId),
    /// The sender has durably stored the job and is still fetching its blobs.
    Fetching(JobId),
    /// The sender has no room for the job or its blobs, so another node must stand in.
    NoRoom { job: JobId, resource: FullResource },
    /// Announces the sender's jobs. The receiver requests those it lacks, and reports any stop that
    /// the sender does not know about.
    Jobs {
        jobs: Vec<JobAnnouncement>,
        reply: RequestedAnnouncementReply,
    },
    /// Requests a job's signed spec. Answered by `JobPush`.
    JobPull(JobId),
    /// A job's signed spec and its stop cause, if any.
    JobPush {
        job: SignedJob,
        stop: Option<JobStopCause>,
    },
    /// The job is stopped. A stop is irreversible.
    Stop { job: JobId, cause: JobStopCause },
    /// Acknowledges that the sender has durably stored the job's stop.
    Stopped(JobId),
    /// These jobs have expired. Expiry is irreversible.
    Expired(Vec<JobId>),
    /// A user has removed these jobs. Unlike `Expired`, this is believed from a single node.
    RemoveJobs {
        jobs: Vec<JobId>,
        /// Set if the sender wants a `JobsRemoved` with this number.
        number: Option<u64>,
    },
    /// The sender has durably deleted the jobs of the `RemoveJobs` with this number.
    JobsRemoved(u64),
    /// Counts of finished tasks, sent by shard arbiters to the job's replicas. Merged by taking the
    /// maximum.
    Progress {
        job: JobId,
        /// Stage, shard number and counts.
        shards: Vec<(u16, u32, FinishedTaskCounts)>,
    },
    /// What attempts have shown about the environments of a job's stages, by stage index. Sent by
    /// the arbiter that found it out, and repeated ahead of `Progress`.
    Findings {
        job: JobId,
        stages: BTreeMap<u16, EnvironmentFindings>,
    },
    /// The finished stages of a job, sent by the job's replicas to the replicas of its shards.
    StagesFinished {
        job: JobId,
        /// Indexes of the stages whose tasks have all succeeded.
        done: Vec<u16>,
        /// Indexes of the stages whose tasks have all finished, successfully or not.
        ended: Vec<u16>,
    },
    /// Asks which stages of this job have finished. Answered by `StagesFinished`.
    StagesRequest(JobId),
    /// Tasks whose outcomes are final and replicated. Sent by their replicas to arbiters that have
    /// per-task dependencies on them.
    TasksFinished {
        job: JobId,
        /// Index of the upstream stage.
        stage: u16,
        done: Vec<TaskIndexRange>,
        failed: Vec<TaskIndexRange>,
    },
    /// Asks which tasks of this shard have finished. Answered by `TasksFinished`.
    TasksRequest(ShardId),
    /// An arbiter requests part of a job's parallelism limit from the job's first replica. Answered
    /// by `QuotaGrant`.
    QuotaRequest {
        job: JobId,
        /// A request number chosen by the sender.
        number: u64,
        /// The sender's current quota: it leases at most this many of the job's tasks at once until
        /// the request is answered.
        holds: u32,
        /// The quota that the sender asks for: how many of the job's tasks it could lease at once.
        wants: u32,
    },
    /// How many tasks of the job the receiver may lease.
    QuotaGrant {
        job: JobId,
        /// The number of the `QuotaRequest` being answered.
        number: u64,
        holds: u32,
    },
    /// An idle node asks a replica of this job whether work remains. Answered only if none does.
    WorkProbe(JobId),
    /// Response to `WorkProbe`: no more tasks of this job will be granted.
    NoMoreWork(JobId),

    // ---- blobs
    /// Facts about the data of jobs, for the receiver to merge.
    JobData {
        jobs: Vec<(JobId, JobDataState)>,
        /// Whether the receiver should answer with all its facts about these jobs.
        wants_reply: bool,
    },
    /// Asks the receiver to fetch blobs of a job and keep them until they are released. Repeated
    /// until a `Held` with a final status arrives.
    Hold {
        job: JobId,
        /// A request number chosen by the sender.
        number: u64,
        content: HeldContent,
        /// Nodes that may have the blobs, most likely first.
        sources: Vec<NodeId>,
        priority: BlobFetchPriority,
    },
    /// Response to `Hold`.
    Held { number: u64, status: HoldStatus },
    /// The sender is draining, or is the submitter and its client has detached. It asks a shard's
    /// replica to have the outputs that it holds replicated elsewhere. Answered by `HandedOver`.
    HandoverRequest(ShardId),
    /// Remaining nodes have confirmed that they hold these outputs.
    HandedOver {
        shard: ShardId,
        blobs: Vec<Hash>,
        /// Whether the sender knows of no further outputs that it could hand over.
        is_last: bool,
        /// In the last message, the size of the outputs that only the requester has, because no
        /// other node has room for them.
        #[serde(default)]
        uncopied_bytes: u64,
    },

    // ---- replication
    /// The sender wants to arbitrate these shards in these epochs.
    Prepare(Vec<(ShardId, Epoch)>),
    /// Response to `Prepare`: for each shard, the sender will reject writes from arbiters with an
    /// epoch below the promised one, which may be higher than requested. Preceded by a `Merge` with
    /// the sender's task state.
    Promise(Vec<ShardEpochPromise>),
    /// An arbiter asks a replica to store a batch of task state updates for a shard, and to confirm
    /// with `Recorded`.
    Record {
        shard: ShardId,
        epoch: Epoch,
        /// The arbiter's sequence number for this replication batch, echoed in `Recorded`.
        number: u64,
        segment: Segment,
    },
    /// Acknowledges a `Record`: the sender has durably stored its task state updates, and the blobs
    /// that they refer to if fewer than two nodes had them.
    Recorded {
        shard: ShardId,
        epoch: Epoch,
        /// The number of the `Record` being acknowledged.
        number: u64,
    },
    /// Another node has promised a higher epoch than the receiver's, which must step down.
    Deposed { shard: ShardId, epoch: Epoch },
    /// Task state of a shard, for the receiver to merge into its copy. Usually not acknowledged,
    /// since anti-entropy repairs lost messages.
    Merge {
        shard: ShardId,
        segment: Segment,
        /// Set when the sender is handing over the shard and needs an acknowledgement.
        receipt: Option<u64>,
    },
    /// Acknowledges that the sender has durably stored the task state from a `Merge`.
    Merged {
        shard: ShardId,
        /// The receipt of the `Merge` being acknowledged.
        receipt: u64,
    },
    /// Digests of the sender's shards, to find differences.
    Digests(Vec<ShardDigest>),
    /// Response to `Digests`: the shards whose digests match, and those whose task state the sender
    /// requests.
    DigestsCompared {
        same: Vec<ShardDigest>,
        pull: Vec<ShardId>,
    },

    // ---- claims
    /// A worker asks for tasks. The arbiter holds the request until it has tasks or the request
    /// expires; a newer request replaces it.
    WorkRequest {
        /// The number of idle slots.
        slots: u32,
        /// The sender's measured throughput, most recent stage first; at most [`RATES_MAX`]
        /// entries.
        rates: Vec<StageThroughput>,
        /// The desired batch size, in milliseconds of run time on the sender.
        batch_ms: u16,
        /// The GPUs and other generic resources that the sender's leases occupy.
        #[serde(default, skip_serializing_if = "GenericResourcesInUse::is_empty")]
        in_use: GenericResourcesInUse,
        /// The sender's load; `None` if it runs an older version.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        load: Option<LoadReport>,
    },
    /// Grants a lease on tasks to the receiver.
    Grant(Grant),
    /// Outcomes of leased tasks.
    Report {
        lease: LeaseId,
        /// The outcome of each task range. The attempt that a failure belongs to is derived from
        /// `lease`.
        outcomes: Vec<(TaskIndexRange, crate::Outcome)>,
    },
    /// The outcomes of these tasks are recorded on enough nodes: the worker may forget them.
    Ack {
        lease: LeaseId,
        tasks: Vec<TaskIndexRange>,
    },
    /// The sender does not, or no longer, recognize the lease. The worker then sends `Resume` to
    /// the shard's current arbiter.
    Fenced(LeaseId),
    /// The sender will not run these tasks: they are free again, and no attempt is charged.
    Release {
        lease: LeaseId,
        tasks: Vec<TaskIndexRange>,
        /// Whether the sender has frozen them for a pause, so that their last checkpoints follow.
        #[serde(default, skip_serializing_if = "core::ops::Not::not")]
        are_frozen: bool,
    },
    /// The sender holds a lease that has expired or was granted by a previous arbiter. Answered by
    /// a `Grant` that continues it, or by `Fenced`.
    Resume {
        lease: LeaseId,
        /// Tasks that are running, waiting for a slot, or awaiting an acknowledgement.
        tasks: Vec<TaskIndexRange>,
        /// How far the lease's attempts have got. Ignored if the sender is a volunteer, since its
        /// claims are not trusted.
        #[serde(default)]
        progress: LeaseProgress,
    },
    /// Revokes leased tasks: queued ones are dropped and running ones are interrupted.
    Recall {
        lease: LeaseId,
        tasks: Vec<TaskIndexRange>,
    },

    /// A user of the sender asks the receiver to finish or release its tasks, hand over its data,
    /// and leave.
    DrainRequest {
        /// Time limit for running tasks, in milliseconds; `None` leaves it to the receiver.
        timeout_ms: Option<u32>,
    },

    /// A user of the sender pauses the receiver or, with `None`, resumes it. There is no response;
    /// the receiver's node record shows the result.
    PauseRequest(Option<UserPause>),

    // ---- checkpoints
    /// A trusted worker has had a checkpoint replicated, and asks the shard's arbiter to record it.
    /// Repeated until it is answered by `Checkpoints`.
    CheckpointReport {
        shard: ShardId,
        /// The task's index in its stage.
        task: u32,
        checkpoint: Checkpoint,
    },
    /// A holder of these tasks' checkpoints asks a replica which are still needed. Answered by
    /// `Checkpoints`.
    CheckpointsRequest { shard: ShardId, tasks: Vec<u32> },
    /// The recorded checkpoints of some tasks.
    Checkpoints {
        shard: ShardId,
        /// By task index; `None` for a task that has succeeded, and so needs none.
        tasks: BTreeMap<u32, Option<CheckpointSet>>,
        /// Whether all tasks of the shard have finished, so that no more will be recorded.
        is_final: bool,
    },

    // ---- modules
    /// Module registry entries (publications and yanks), for the receiver to merge into its
    /// registry.
    Modules {
        facts: Vec<SignedModuleRegistryEntry>,
        /// Whether the receiver must fetch the modules, too, and confirm.
        replicate: bool,
    },
    /// The sender has durably stored the module registry entry with this hash, and has the module's
    /// blob.
    ModuleStored(Hash),
    /// Digest of the sender's module registry. Answered by `ModulesInventory`.
    ModulesDigest(Hash),
    /// The digest of the sender's module registry and, if it differs from the receiver's, the
    /// hashes of all its entries.
    ModulesInventory { digest: Hash, hashes: Vec<Hash> },

    // ---- questions
    /// A query about the receiver's data.
    Query {
        /// A request number chosen by the sender.
        number: u64,
        query: Query,
    },
    /// The response to a `Query`.
    Response {
        /// The number of the `Query` being answered.
        number: u64,
        response: QueryResponse,
    },
}

impl Message {
    /// Whether the message concerns jobs and tasks rather than membership.
    pub(crate) const fn is_about_work(&self) -> bool {
        use Message::{
            Heartbeat, Hello, MembersDown, MembershipDiff, MembershipDigest, Peers, Roster,
            RosterDigest,
        };
        !matches!(
            self,
            Hello(_)
                | Peers(_)
                | Heartbeat(_)
                | MembershipDigest(_)
                | MembershipDiff { .. }
                | MembersDown(_)
                | Roster(_)
                | RosterDigest { .. }
        )
    }

    /// Whether the message describes the moment at which it was created, and must not be queued
    /// while its receiver is dialled. An epoch promise may be superseded by then, and a `Resume`
    /// would understate its run time. Both are repeated until they take effect.
    pub(crate) const fn goes_stale(&self) -> bool {
        matches!(self, Self::Promise(_) | Self::Resume { .. })
    }

    /// Whether the message asks the receiver to store data durably.
    pub(crate) const fn is_replication_request(&self) -> bool {
        use Message::{Hold, Merge, Modules, Publish, Record};
        matches!(
            self,
            Publish(_)
                | Hold { .. }
                | Record { .. }
                | Merge { .. }
                | Modules {
                    replicate: true,
                    ..
                }
        )
    }
}

/// The state of the work that two linked nodes share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// Tasks that the sender could grant to the receiver now.
    pub claimable: u32,
    /// The priority and fair-share rank of the first task that the sender could grant to the
    /// receiver, by which workers choose among arbiters.
    pub queue_head: Option<QueueHeadPriority>,
    /// Leases granted by the receiver that the sender is still running. Listing a lease renews it.
    pub leases: Vec<LeaseId>,
    /// Longest time until the next heartbeat, in milliseconds.
    pub interval_ms: u16,
    /// Whether the sender wants to keep the link.
    pub keep_link: bool,
    /// The most tasks that the sender could grant to any one node.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub backlog: u32,
    /// The sender's load; `None` if it has nothing to do, or runs an older version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load: Option<LoadReport>,
    /// The receiver's speculative leases whose tasks all still run elsewhere, too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub redundant_leases: Vec<LeaseId>,
}

const fn is_zero(count: &u32) -> bool {
    *count == 0
}

/// A shard's id and the hash of a node's task state for that shard, used to compare replicas.
pub type ShardDigest = (ShardId, Hash);

/// A job's id, its stop cause, and whether the sender holds its blobs.
pub type JobAnnouncement = (JobId, Option<JobStopCause>, bool);

/// The reply that the sender of a job announcement requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestedAnnouncementReply {
    Nothing,
    /// The jobs' task progress. Answered by `Progress`.
    Progress,
    /// Confirmation that the receiver also has the jobs. Answered by a `Jobs` message that requests
    /// no reply.
    Confirmation,
}

/// A node's measured throughput for one stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageThroughput {
    pub job: JobId,
    pub stage: u16,
    /// Tasks per second over all slots, at least 1, and capped while there are few samples. Zero
    /// means that the node is still waiting for the stage's files, or has no memory left for it,
    /// and must not be granted more of its tasks.
    pub rate: u32,
}

/// A lease on tasks of one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub lease: LeaseId,
    /// The lease of an earlier arbiter that this one continues.
    pub continues: Option<LeaseId>,
    /// The task ranges, each with its number of previous attempts.
    pub tasks: Vec<(TaskIndexRange, u16)>,
    /// The checkpoints from which tasks are restarted, by task index.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub checkpoints: BTreeMap<u32, CheckpointSet>,
    /// Whether the tasks already run on another node. Such a grant answers no work request, and is
    /// only for slots that would otherwise be idle.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub is_speculative: bool,
}

/// A worker's report of how far it has got with the tasks of a lease. Leased tasks that are in
/// neither `running` nor `succeeded` have failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseProgress {
    /// Milliseconds since the worker started the attempts, by its monotonic clock, which stops
    /// while the machine is suspended.
    pub run_ms: u64,
    /// Tasks that run, or wait for a slot or for their inputs.
    pub running: Vec<TaskIndexRange>,
    /// Tasks whose success has not been acknowledged.
    pub succeeded: Vec<TaskIndexRange>,
    /// The id under which the attempts were started, if they have been resumed before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_as: Option<AttemptId>,
}

/// A replica's promise to reject lower epochs for one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardEpochPromise {
    pub shard: ShardId,
    /// The highest epoch promised, this promise included.
    pub promised: Epoch,
    /// The highest epoch promised before this one, which shows whether the shard already had an
    /// arbiter.
    pub previous: Epoch,
}

/// A read-only request for a node's data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Lists the receiver's jobs in [`JobSummary::sort_key`] order, in pages of about
    /// [`CHUNK_BYTES`].
    Jobs {
        /// Submission time and id of the last job that the sender has; `None` starts with the
        /// newest.
        after: Option<(u64, JobId)>,
        /// The maximum number of jobs to return.
        limit: u32,
    },
    /// One job: its spec and progress.
    Job(JobId),
    /// Requests the state of a shard's tasks starting at index `first`, in pages of about
    /// [`CHUNK_BYTES`].
    Shard { shard: ShardId, first: u32 },
    /// Which workers run which tasks of a shard now.
    Leases(ShardId),
    /// Requests the registry entries of the module with this name, or of all modules if the name is
    /// empty.
    Modules(String),
    /// Requests a job-level report to explain why the job is waiting.
    ExplainJob(JobId),
    /// Requests a report on why these tasks of a shard are waiting.
    ExplainShard {
        shard: ShardId,
        tasks: TaskIndexRange,
    },
    /// How far a job's inputs are replicated, and which of its data was released.
    JobData(JobId),
    /// What each linked node holds for each job.
    DiskUsage,
}

/// The response to a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueryResponse {
    /// Response to [`Query::Jobs`].
    Jobs {
        /// A contiguous page of the sorted job list.
        jobs: Vec<JobSummary>,
        /// Whether more jobs follow this page.
        has_more: bool,
    },
    /// Response to [`Query::Job`].
    Job { job: SignedJob, status: JobStatus },
    /// Response to [`Query::Shard`].
    Shard {
        segment: Segment,
        /// The task index at which the next page starts; `None` on the last page.
        next: Option<u32>,
    },
    /// Response to [`Query::Leases`]: the tasks that the responder has leased out, and their
    /// workers.
    Leases(Vec<(TaskIndexRange, NodeId)>),
    /// Response to [`Query::Modules`].
    Modules(Vec<SignedModuleRegistryEntry>),
    /// Response to [`Query::ExplainJob`]: one report per queried node that knows the job.
    ExplainJob(Vec<JobDiagnosticsReport>),
    /// Response to [`Query::ExplainShard`]: one report per queried replica.
    ExplainShard(Vec<ShardDiagnosticsReport>),
    /// Response to [`Query::JobData`].
    JobData(JobDataReport),
    /// Response to [`Query::DiskUsage`]: each node's [`DISK_USAGE_JOBS_MAX`](crate::DISK_USAGE_JOBS_MAX)
    /// largest jobs.
    DiskUsage(Vec<JobDiskUsage>),
    /// The node has no such data.
    Unknown,
}

/// One entry of a job listing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSummary {
    pub job: JobId,
    pub name: String,
    /// Submission time in Unix milliseconds, by the submitter's clock.
    pub submitted_unix_ms: u64,
    pub submitter: NodeId,
    /// User-defined labels, for display and filtering.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Jobs with a higher priority are granted first.
    #[serde(default)]
    pub priority: i8,
    /// The job whose dynamic tasks this job runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<JobId>,
    pub status: JobStatus,
}

impl JobSummary {
    pub fn new(job: JobId, spec: &JobSpec, status: JobStatus) -> Self {
        Self {
            job,
            name: spec.name.clone(),
            submitted_unix_ms: spec.submitted_unix_ms,
            submitter: spec.submitter,
            labels: spec.options.labels.clone(),
            priority: spec.options.priority,
            parent: spec.options.origin.as_ref().map(|origin| origin.parent),
            status,
        }
    }

    /// The key that sorts jobs newest first.
    pub const fn sort_key(&self) -> (Reverse<u64>, JobId) {
        (Reverse(self.submitted_unix_ms), self.job)
    }

    /// Estimated size in a message, in bytes.
    pub(crate) fn estimated_size(&self) -> usize {
        let labels: usize = self
            .labels
            .iter()
            .map(|(key, value)| key.len() + value.len() + 2)
            .sum();
        let findings = self.status.findings.values();
        let findings: usize = findings.map(EnvironmentFindings::estimated_size).sum();
        SUMMARY_BYTES
            + self.name.len()
            + labels
            + findings
            + (self.status.stages.len() + self.status.audit.stale.len()) * STAGE_STATUS_BYTES
    }
}

/// A job's progress as known to one of its replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobStatus {
    /// For each stage, the total number of tasks and the counts of finished ones.
    pub stages: Vec<(u32, FinishedTaskCounts)>,
    pub stop: Option<JobStopCause>,
    /// What attempts have shown about the stages' environments, by stage index.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub findings: BTreeMap<u16, EnvironmentFindings>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub audit: AuditVerdict,
}

/// What the latest search for stale outcomes has found in a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditVerdict {
    /// How many of the job's [doubts](FinishedTaskCounts::doubts) it accounts for.
    pub doubts: u32,
    /// By stage index, the successful tasks that have consumed a result which was discarded.
    pub stale: BTreeMap<u16, TaskIndexSetSummary>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum JobState {
    /// Tasks are waiting or running.
    Running,
    /// The job was stopped, and its running tasks are being terminated.
    Stopping,
    /// Every task succeeded.
    Done,
    /// The job finished, and at least one task did not succeed or has a stale outcome.
    Failed,
    /// The job finished because it was cancelled.
    Cancelled,
}

impl JobStatus {
    /// The total number of tasks in the job.
    pub fn tasks(&self) -> u64 {
        self.stages.iter().map(|(tasks, _)| u64::from(*tasks)).sum()
    }

    /// The counts of finished tasks, summed over all stages.
    pub fn counts(&self) -> FinishedTaskCounts {
        let mut all = FinishedTaskCounts::default();
        for (_, counts) in &self.stages {
            all.add(*counts);
        }
        all
    }

    /// Merges another node's status of the same job, keeping the higher counts per stage and the
    /// greater stop cause.
    pub fn join(&mut self, other: &Self) {
        for ((_, mine), (_, theirs)) in self.stages.iter_mut().zip(&other.stages) {
            if theirs.progress() > mine.progress() {
                *mine = *theirs;
            }
        }
        self.stop = self.stop.max(other.stop);
        // Each side of a partition may have counted as many doubts, so a failure breaks the tie.
        let rank = |verdict: &AuditVerdict| (verdict.doubts, !verdict.stale.is_empty());
        if rank(&other.audit) > rank(&self.audit) {
            self.audit.clone_from(&other.audit);
        }
        for (stage, findings) in &other.findings {
            self.findings.entry(*stage).or_default().join(findings);
        }
    }

    /// Whether the job should be stopped because too many tasks failed. If the job sets no limit,
    /// that is when a stage has at least `INITIAL_FAILURES_MAX` failures and no success, unless an
    /// upstream stage has failures too or a dependent stage tolerates this stage's failures.
    pub fn has_failed_too_often(&self, spec: &JobSpec) -> bool {
        if let Some(max) = spec.failures_max {
            return self.counts().failed > max;
        }
        let has_failures = |stage: &u16| {
            self.stages
                .get(usize::from(*stage))
                .is_some_and(|(_, it)| it.failed > 0)
        };
        (0..)
            .zip(spec.stages.iter().zip(&self.stages))
            .any(|(at, (stage, (_, counts)))| {
                let is_expected = spec
                    .stages
                    .iter()
                    .any(|other| other.options.needs_finished.contains(&at));
                counts.done == 0
                    && counts.failed >= INITIAL_FAILURES_MAX
                    && !is_expected
                    && !stage.needs.iter().any(has_failures)
            })
    }

    /// Whether all tasks have succeeded, but some may have stale outcomes.
    pub(crate) fn awaits_audit(&self) -> bool {
        self.have_all_succeeded() && self.counts().doubts > self.audit.doubts
    }

    fn have_all_succeeded(&self) -> bool {
        let mut stages = self.stages.iter();
        stages.all(|(tasks, counts)| counts.done >= *tasks)
    }

    /// Derives the job's state from its task counts, stop cause and audit.
    pub fn state(&self) -> JobState {
        let ended = self
            .stages
            .iter()
            .all(|(tasks, counts)| counts.finished() >= *tasks);
        match (ended, self.have_all_succeeded(), self.stop) {
            (true, true, None) if self.awaits_audit() => JobState::Running,
            (true, true, Some(_)) if self.awaits_audit() => JobState::Stopping,
            (true, true, _) if self.audit.stale.is_empty() => JobState::Done,
            (true, true, _) => JobState::Failed,
            (true, false, Some(JobStopCause::Cancelled)) if self.counts().cancelled > 0 => {
                JobState::Cancelled
            }
            // Tasks were cancelled, but this node has not yet learned why the job was stopped, so
            // it cannot tell whether the job ends as cancelled or as failed.
            (true, false, None) if self.counts().cancelled > 0 => JobState::Stopping,
            (true, false, _) => JobState::Failed,
            (false, _, Some(_)) => JobState::Stopping,
            (false, _, None) => JobState::Running,
        }
    }
}

impl JobState {
    /// Whether the state is final.
    pub const fn is_terminal(self) -> bool {
        matches!(self, Self::Done | Self::Failed | Self::Cancelled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status_with_one_doubt() -> JobStatus {
        let counts = FinishedTaskCounts {
            done: 1,
            doubts: 1,
            ..FinishedTaskCounts::default()
        };
        JobStatus {
            stages: vec![(1, counts)],
            stop: None,
            findings: BTreeMap::new(),
            audit: AuditVerdict::default(),
        }
    }

    #[test]
    fn cancelled_job_is_not_running_during_its_audit() {
        let mut status = status_with_one_doubt();
        assert_eq!(status.state(), JobState::Running);

        status.stop = Some(JobStopCause::Cancelled);
        assert_eq!(status.state(), JobState::Stopping);

        status.audit.doubts = 1;
        assert_eq!(status.state(), JobState::Done);
    }

    #[test]
    fn failed_audit_outweighs_a_passed_one_with_as_many_doubts() {
        let mut passed = status_with_one_doubt();
        passed.audit.doubts = 1;
        let mut failed = passed.clone();
        let tasks = TaskIndexSetSummary { tasks: 1, first: 0 };
        failed.audit.stale.insert(0, tasks);

        for (mut status, other) in [(passed.clone(), &failed), (failed.clone(), &passed)] {
            status.join(other);
            assert_eq!(status.state(), JobState::Failed);
        }
    }
}
