//! Messages between nodes. Any message may be lost, repeated, reordered or late.
#![expect(missing_docs, reason = "the name and type of most fields say it all")]

use core::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::admission::Roster;
use crate::lattice::{Counts, Segment};
use crate::modules::SignedModule;
use crate::wait_reports::{JobReport, ShardReport};
use crate::{Epoch, Hash, JobId, JobSpec, LeaseId, NodeId, Range, ResourceUsage, ShardId, SignedJob, TopClaim};

pub use crate::types::{GOSSIP_BYTES_MAX, NodeRecord, SharedRecord};

/// The longest encoded message: one frame of the control stream.
pub const FRAME_BYTES_MAX: usize = 1024 * 1024;
/// Stages whose rates a worker sends with a request for work.
pub const RATES_MAX: usize = 4;
/// Size at which long content is cut into several messages, so that none blocks the stream for long.
pub const CHUNK_BYTES: usize = 256 * 1024;
/// A stage is given up if this many tasks failed before any succeeded.
const FIRST_FAILURES: u32 = 16;
/// Estimated size of a [`JobSummary`] without its name, labels and stages: two hashes and the field names.
const SUMMARY_BYTES: usize = 200;
/// Estimated size of the status of one stage: four numbers.
const STAGE_STATUS_BYTES: usize = 24;

/// Messages to all members. Only hints: what must not be lost is repaired by direct messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Gossip {
    /// The sender's record, as a sign of life.
    Alive(SharedRecord),
    /// The sender lost its link to `node` and cannot reach it. Refuted by a higher incarnation.
    Suspect { node: NodeId, incarnation: u64 },
    /// `node` has not refuted, and is down. Refuted by a higher incarnation.
    Down { node: NodeId, incarnation: u64 },
    /// The sender leaves the swarm.
    Left { incarnation: u64 },
    /// There is a new job, or an old one has claimable tasks again.
    Job {
        job: JobId,
        /// A node that has its record.
        holder: NodeId,
    },
    /// This job is over.
    JobOver(JobId),
}

/// Why a job was stopped before it was done. The greater cause wins: failures outrank a cancel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StopCause {
    /// A user cancelled it.
    Cancelled,
    /// Too many tasks failed, or some that a whole stage needs.
    Failures,
}

/// Splits a list into messages of about [`CHUNK_BYTES`].
pub(crate) fn in_chunks<T>(items: impl IntoIterator<Item = T>, weight: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let (mut chunks, mut room) = (Vec::<Vec<T>>::new(), 0);
    for item in items {
        if room == 0 {
            chunks.push(Vec::new());
            room = CHUNK_BYTES;
        }
        room = room.saturating_sub(weight(&item));
        chunks.last_mut().expect("one was just begun").push(item);
    }
    chunks
}

/// A message from one node to another, on their control stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    // ---- links
    /// The sender's record: first on a new link, and after each change. Saves waiting for gossip.
    Hello(SharedRecord),
    /// Members the sender knows, so that a newcomer can dial them. Hints, unauthenticated.
    Peers(Vec<SharedRecord>),
    /// A sign of life, and the state of shared work: every 500 ms between nodes that share work, every 5 s on other links.
    Heartbeat(Heartbeat),
    /// Digests of the sender's list of living members, one for each slice. Answered by `RollDiffers` where the receiver's differ.
    Roll(Vec<u64>),
    /// The sender's records of living members, in the slices that differ. Answered by `Peers` and `AreDown` where the receiver
    /// knows more.
    RollDiffers {
        slices: Vec<u8>,
        /// All members in them. Hearsay.
        records: Vec<SharedRecord>,
    },
    /// The sender considers these nodes dead in these incarnations. Each can refute with a higher one; so can the receiver, if it is one.
    AreDown(Vec<(NodeId, u64)>),

    // ---- the roster
    /// Nodes that may be in the swarm, to be joined. Taken only from trusted nodes.
    Roster(Roster),
    /// Digest of the sender's roster.
    RosterDigest {
        digest: Hash,
        /// Whether to answer: with a digest when the receiver's is equal, else with its roster.
        compare: bool,
    },

    // ---- jobs
    /// Asks a custodian to store this job, fetch its blobs, and confirm.
    Publish(SignedJob),
    /// The job and its blobs are synced here.
    Published(JobId),
    /// The job is synced here, and its blobs are on their way.
    Fetching(JobId),
    /// The sender has these jobs. A receiver that lacks one requests it; one that knows a stop which the sender does not know
    /// sends it.
    Jobs { jobs: Vec<KnownJob>, wants: Wants },
    /// Requests this job.
    JobPull(JobId),
    /// The job, and whether it was stopped.
    JobPush { job: SignedJob, stop: Option<StopCause> },
    /// The job is stopped. A fact that only grows.
    Stop { job: JobId, cause: StopCause },
    /// "The stop is synced here."
    Stopped(JobId),
    /// These jobs have expired. A fact that is never taken back.
    Expired(Vec<JobId>),
    /// From arbiters of shards to custodians of the job: how many tasks ended. Joined by maximum.
    Progress {
        job: JobId,
        /// Stage, shard number and counts.
        shards: Vec<(u16, u32, Counts)>,
    },
    /// From custodians of the job to those of its shards: stages that are over.
    Stages {
        job: JobId,
        /// Positions of the stages whose tasks have all succeeded.
        done: Vec<u16>,
        /// Positions of the stages whose tasks have all ended, in whatever way.
        ended: Vec<u16>,
    },
    /// "Which stages of this job are done?"
    StagesAsk(JobId),
    /// From custodians of tasks to arbiters whose tasks need them one by one: these have ended, and are on enough disks.
    TasksOver {
        job: JobId,
        /// Position of the earlier stage.
        stage: u16,
        done: Vec<Range>,
        failed: Vec<Range>,
    },
    /// Asks which tasks of this shard have ended. Answered by `TasksOver`.
    TasksAsk(ShardId),
    /// From an arbiter to the first custodian of a job that limits how many tasks run at the same time. Answered by `Share`.
    ShareAsk {
        job: JobId,
        /// The sender's number of the request.
        number: u64,
        /// The sender leases no more tasks than this until this request is answered.
        holds: u32,
        /// Tasks that it could lease.
        wants: u32,
    },
    /// How many tasks of the job the receiver may lease.
    Share {
        job: JobId,
        /// As in `ShareAsk`.
        number: u64,
        holds: u32,
    },
    /// An idle node asks a custodian of this job whether there is work left. Answered only when there is none.
    Seek(JobId),
    /// Answer to `Seek`: no more tasks of this job will be granted.
    Over(JobId),

    // ---- custody
    /// The sender wants to arbitrate these shards in these epochs.
    Prepare(Vec<(ShardId, Epoch)>),
    /// The sender will record nothing of lower epochs than these, which may be higher than requested. Preceded by `Merge` with
    /// its facts.
    Promise(Vec<ShardPromise>),
    /// Asks a custodian to store these facts, and confirm.
    Record {
        shard: ShardId,
        epoch: Epoch,
        /// The arbiter's number of the record, for `Recorded`.
        number: u64,
        segment: Segment,
    },
    /// The facts are synced here (and their blobs held, where fewer than two nodes had them).
    Recorded {
        shard: ShardId,
        epoch: Epoch,
        /// As in `Record`.
        number: u64,
    },
    /// Another node has promised a higher epoch than the receiver's, which must step down.
    Deposed { shard: ShardId, epoch: Epoch },
    /// Facts about a shard, to be merged. Mostly not acknowledged: comparing digests repairs losses.
    Merge {
        shard: ShardId,
        segment: Segment,
        /// Set when the sender hands over, and needs a confirmation.
        receipt: Option<u64>,
    },
    /// The facts are synced here.
    Merged {
        shard: ShardId,
        /// As in `Merge`.
        receipt: u64,
    },
    /// Digests of the sender's shards, to find differences.
    Digests(Vec<ShardDigest>),
    /// Answer to `Digests`: the shards that are equal, and those whose facts are requested.
    DigestsCompared { same: Vec<ShardDigest>, pull: Vec<ShardId> },

    // ---- claims
    /// A worker asks for tasks. The arbiter keeps the request until it has some or the request expires; a newer one replaces it.
    Want {
        /// Slots with nothing to do.
        slots: u32,
        /// How fast tasks ran here, the latest stage first; at most [`RATES_MAX`].
        rates: Vec<StageRate>,
        /// Length of the batch that the sender wants, in milliseconds of its time.
        batch_ms: u16,
        /// The sender's GPUs and other named resources that its leases take.
        #[serde(default, skip_serializing_if = "ResourceUsage::is_empty")]
        in_use: ResourceUsage,
    },
    /// The right to run these tasks.
    Grant(Grant),
    /// Outcomes of leased tasks.
    Report {
        lease: LeaseId,
        /// Of failures, the attempt is the lease.
        outcomes: Vec<(Range, crate::Outcome)>,
    },
    /// The outcomes of these tasks are recorded on enough nodes: the worker may forget them.
    Ack { lease: LeaseId, tasks: Vec<Range> },
    /// The lease is not (or no longer) valid here. The worker asks the shard's present arbiter with `Resume`.
    Fenced(LeaseId),
    /// The sender will not run these tasks: they are free again, and no attempt is charged.
    Release { lease: LeaseId, tasks: Vec<Range> },
    /// The sender holds a lease that has expired, or is of an earlier arbiter. Answered by a `Grant` that continues it, or by `Fenced`.
    Resume {
        lease: LeaseId,
        /// Tasks that run, wait for a slot, or wait for an acknowledgement.
        tasks: Vec<Range>,
        /// Ignored if the sender is a volunteer.
        #[serde(default)]
        progress: LeaseProgress,
    },
    /// Takes tasks back: those not started are dropped, those running are interrupted.
    Recall { lease: LeaseId, tasks: Vec<Range> },

    /// A user of the sender asks the receiver to finish or release its tasks, hand over its data, and leave.
    DrainAsk {
        /// Time limit for running tasks, in milliseconds; `None` leaves it to the receiver.
        timeout_ms: Option<u32>,
    },

    // ---- modules
    /// Facts about named modules, to be merged.
    Modules {
        facts: Vec<SignedModule>,
        /// Whether the receiver must fetch the modules, too, and confirm.
        keep: bool,
    },
    /// The fact with this hash is synced here, and its module is here.
    ModuleKept(Hash),
    /// Digest of the sender's facts about modules. Answered by `ModulesHave`.
    ModulesDigest(Hash),
    /// The digest of the sender's facts and, if it differs from the receiver's, their hashes.
    ModulesHave { digest: Hash, names: Vec<Hash> },

    // ---- questions
    /// A question about the receiver's data.
    Query {
        /// The asker's number.
        number: u64,
        query: Query,
    },
    /// The answer to a question.
    Answer {
        /// As in `Query`.
        number: u64,
        answer: Answer,
    },
}

impl Message {
    /// Whether it concerns work, rather than membership.
    pub(crate) const fn is_about_work(&self) -> bool {
        use Message::{AreDown, Heartbeat, Hello, Peers, Roll, RollDiffers, Roster, RosterDigest};
        !matches!(
            self,
            Hello(_)
                | Peers(_)
                | Heartbeat(_)
                | Roll(_)
                | RollDiffers { .. }
                | AreDown(_)
                | Roster(_)
                | RosterDigest { .. }
        )
    }

    /// Whether the receiver must store something, and confirm.
    pub(crate) const fn is_to_keep(&self) -> bool {
        use Message::{Merge, Modules, Publish, Record};
        matches!(self, Publish(_) | Record { .. } | Merge { .. } | Modules { keep: true, .. })
    }
}

/// The state of the work that two linked nodes share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// Tasks that the sender could grant to the receiver now.
    pub claimable: u32,
    /// The first of them.
    pub first: Option<TopClaim>,
    /// Leases of the receiver that the sender still runs: renews them.
    pub leases: Vec<LeaseId>,
    /// Longest time until the next heartbeat, in milliseconds.
    pub every_ms: u16,
    /// Whether the sender wants to keep the link.
    pub wanted: bool,
}

/// Digest of all facts that a node has about a shard.
pub type ShardDigest = (ShardId, Hash);

/// A job, its stop, and whether the sender holds its blobs.
pub type KnownJob = (JobId, Option<StopCause>, bool);

/// The question that comes with an announcement of jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wants {
    /// Nothing.
    Nothing,
    /// The progress of their tasks. Answered by `Progress`.
    Progress,
    /// Whether the receiver has them, too. Answered by `Jobs` that ask nothing.
    Confirmation,
}

/// How fast a node ran tasks of one stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageRate {
    pub job: JobId,
    pub stage: u16,
    /// Tasks per second over all slots, at least 1; limited while only a few tasks were measured. Zero while the node still waits for
    /// the files of the stage: it is granted no more of its tasks.
    pub rate: u32,
}

/// The right to run tasks of one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub lease: LeaseId,
    /// The lease of an earlier arbiter that this one continues.
    pub continues: Option<LeaseId>,
    /// The tasks, with the number of attempts that each had before.
    pub tasks: Vec<(Range, u16)>,
}

/// How far the attempts of a lease have come on their worker. Tasks of the lease that are in neither list have failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseProgress {
    /// Milliseconds since the worker started the attempts, by its monotonic clock, which stops while the machine is suspended.
    pub run_ms: u64,
    /// Tasks that run, or wait for a slot or for their inputs.
    pub running: Vec<Range>,
    /// Tasks whose success has not been acknowledged.
    pub succeeded: Vec<Range>,
}

/// One shard in a promise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardPromise {
    pub shard: ShardId,
    /// The highest epoch promised, this promise included.
    pub promised: Epoch,
    /// The highest epoch promised before: tells whether the shard had an arbiter.
    pub before: Epoch,
}

/// A question about the data of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Jobs that the receiver knows, in the order of [`JobSummary::order`], cut at about [`CHUNK_BYTES`].
    Jobs {
        /// Submission time and id of the last job that the sender has; `None` starts with the newest.
        after: Option<(u64, JobId)>,
        /// How many are of interest now.
        at_most: u32,
    },
    /// One job: its spec and progress.
    Job(JobId),
    /// Facts about a shard's tasks, from index `first` on, cut at about [`CHUNK_BYTES`].
    Shard { shard: ShardId, first: u32 },
    /// Which workers run which tasks of a shard now.
    Leases(ShardId),
    /// Facts about the modules with this name; all facts of the receiver if it is empty.
    Modules(String),
    /// What the receiver knows of a job as a whole, to explain why it waits.
    WhyJob(JobId),
    /// Why these tasks of a shard wait, as the receiver sees it.
    WhyShard { shard: ShardId, tasks: Range },
}

/// The answer to a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// To [`Query::Jobs`].
    Jobs {
        /// In order, without gaps.
        jobs: Vec<JobSummary>,
        /// Whether there are others after the last.
        more: bool,
    },
    /// To [`Query::Job`].
    Job { job: SignedJob, status: JobStatus },
    /// To [`Query::Shard`].
    Shard {
        segment: Segment,
        /// Index for the next query; `None` when this was all.
        next: Option<u32>,
    },
    /// To [`Query::Leases`]: tasks and their workers, as far as the answerer arbitrates.
    Leases(Vec<(Range, NodeId)>),
    /// To [`Query::Modules`].
    Modules(Vec<SignedModule>),
    /// To [`Query::WhyJob`]: from each node that was asked and knows the job.
    WhyJob(Vec<JobReport>),
    /// To [`Query::WhyShard`]: from each custodian that was asked.
    WhyShard(Vec<ShardReport>),
    /// The node has no such data.
    Unknown,
}

/// One line of a list of jobs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSummary {
    pub job: JobId,
    pub name: String,
    /// Submission time, milliseconds since 1970 by the submitter's clock.
    pub submitted_unix_ms: u64,
    pub submitter: NodeId,
    /// For people and filters.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Jobs with a higher priority are granted first.
    #[serde(default)]
    pub priority: i8,
    pub status: JobStatus,
}

impl JobSummary {
    /// The summary of a job with this progress.
    pub fn of(job: JobId, spec: &JobSpec, status: JobStatus) -> Self {
        Self {
            job,
            name: spec.name.clone(),
            submitted_unix_ms: spec.submitted_unix_ms,
            submitter: spec.submitter,
            labels: spec.options.labels.clone(),
            priority: spec.options.priority,
            status,
        }
    }

    /// The newest first.
    pub const fn order(&self) -> (Reverse<u64>, JobId) {
        (Reverse(self.submitted_unix_ms), self.job)
    }

    /// Estimated size in a message, in bytes.
    pub(crate) fn weight(&self) -> usize {
        let labels: usize = self.labels.iter().map(|(key, value)| key.len() + value.len() + 2).sum();
        SUMMARY_BYTES + self.name.len() + labels + self.status.stages.len() * STAGE_STATUS_BYTES
    }
}

/// The progress of a job, as far as its custodian knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobStatus {
    /// Per stage: tasks, and how many ended in each way.
    pub stages: Vec<(u32, Counts)>,
    pub stop: Option<StopCause>,
}

/// A job's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum JobState {
    /// Tasks are waiting or running.
    Running,
    /// Stopped; the running tasks are being ended.
    Stopping,
    /// Every task succeeded.
    Done,
    /// Over, and not every task succeeded.
    Failed,
    /// Over, because it was cancelled.
    Cancelled,
}

impl JobStatus {
    /// All tasks.
    pub fn tasks(&self) -> u64 {
        self.stages.iter().map(|(tasks, _)| u64::from(*tasks)).sum()
    }

    /// Ended tasks of all stages.
    pub fn counts(&self) -> Counts {
        let mut all = Counts::default();
        for (_, counts) in &self.stages {
            all.add(*counts);
        }
        all
    }

    /// Merges the status of the same job from another node: the higher counts of each stage, and the stronger stop.
    pub fn join(&mut self, other: &Self) {
        let further = |counts: &Counts| (counts.ended(), counts.done, counts.failed);
        for ((_, mine), (_, theirs)) in self.stages.iter_mut().zip(&other.stages) {
            if further(theirs) > further(mine) {
                *mine = *theirs;
            }
        }
        self.stop = self.stop.max(other.stop);
    }

    /// Whether more tasks failed than the job allows. Without a limit, a job continues as long as any task succeeds. It is stopped only if
    /// the first tasks of a stage all failed by themselves, and no other stage needs that one just finished.
    pub fn has_failed_too_often(&self, spec: &JobSpec) -> bool {
        if let Some(max) = spec.failures_max {
            return self.counts().failed > max;
        }
        let has_failures = |stage: &u16| self.stages.get(usize::from(*stage)).is_some_and(|(_, it)| it.failed > 0);
        (0..).zip(spec.stages.iter().zip(&self.stages)).any(|(at, (stage, (_, counts)))| {
            let is_expected = spec.stages.iter().any(|other| other.options.needs_finished.contains(&at));
            counts.done == 0 && counts.failed >= FIRST_FAILURES && !is_expected && !stage.needs.iter().any(has_failures)
        })
    }

    /// The state. Only the last three are final.
    pub fn state(&self) -> JobState {
        let ended = self.stages.iter().all(|(tasks, counts)| counts.ended() >= *tasks);
        let done = self.stages.iter().all(|(tasks, counts)| counts.done >= *tasks);
        match (ended, done, self.stop) {
            (true, true, _) => JobState::Done,
            (true, false, Some(StopCause::Cancelled)) if self.counts().cancelled > 0 => JobState::Cancelled,
            // Another node knows the cause. Until this one does, it could name a wrong one.
            (true, false, None) if self.counts().cancelled > 0 => JobState::Stopping,
            (true, false, _) => JobState::Failed,
            (false, _, Some(_)) => JobState::Stopping,
            (false, _, None) => JobState::Running,
        }
    }
}

impl JobState {
    /// Whether nothing more will happen.
    pub const fn is_over(self) -> bool {
        matches!(self, Self::Done | Self::Failed | Self::Cancelled)
    }
}
