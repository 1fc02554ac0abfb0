//! The inputs and outputs of the protocol state machine (the core): events and effects.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::admission::{
    AdmittedPeer, HandshakeMessage, Invitation, NodeAdmissionError, NodeAdmissionState, Roster,
    RosterChangeError, SignedAdmissionProof,
};
use crate::lattice::{Segment, Span, TerminalTaskState};
use crate::modules::SignedModuleRegistryEntry;
use crate::{
    AttemptStatus, BlobFetchPriority, Checkpoint, CheckpointSet, DataRelease, DiskUsage, Epoch,
    Gossip, Hash, JobId, JobSpec, JobStatus, JobStopCause, LeaseId, Message, NodeId,
    NodeLabelChanges, Outcome, PauseReason, Program, Query, QueryResponse, ShardId,
    SharedNodeRecord, SignedJob, StoreWrite, TaskIndexRange, UserPause, format_size,
};

/// How long the oldest effects may wait to be persisted before the caller must stop feeding events
/// to the core. A core that ran further ahead would treat unsent messages as lost.
pub const PERSIST_LAG_MAX: Duration = Duration::from_millis(10);
/// How many batches of effects may wait to be persisted before the caller must stop feeding events
/// to the core.
pub const PENDING_ROUNDS_MAX: usize = 64;

/// An input to the protocol state machine. A `token` is echoed in the notification that answers the
/// event.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// The deadline of [`Node::next_deadline`](crate::Node::next_deadline) has passed.
    Tick,
    /// A control stream to this peer is open.
    LinkUp(NodeId),
    /// The last control stream to this peer has closed.
    LinkDown(NodeId),
    /// Bytes, such as part of a blob, have arrived from this peer since its last heartbeat, so it
    /// is alive even if its messages are delayed. Must be reported at least once per
    /// [`HEARTBEAT_INTERVAL`](crate::HEARTBEAT_INTERVAL) while bytes arrive.
    BytesReceived(NodeId),
    /// A gossip message. `from` is its author, authenticated by the gossip layer.
    Gossip { from: NodeId, gossip: Gossip },
    /// A message from a linked peer.
    Received {
        /// The peer, authenticated by the transport.
        from: NodeId,
        message: Message,
    },
    /// A user submits a job. Its blob list with all entries is on this node, and so is every bundle
    /// that names no sources. Answered by [`ClientNotification::Done`] when the job is acknowledged
    /// or, if it is attached, when its record is replicated.
    Submit { token: u64, job: SignedJob },
    /// The client of an attached job stops following it. Answered by [`ClientNotification::Done`]
    /// when the job is acknowledged.
    Detach { token: u64, job: JobId },
    /// These tasks have succeeded, and their results were sent to the job's attached client.
    TasksDelivered {
        job: JobId,
        stage: u16,
        tasks: Vec<TaskIndexRange>,
    },
    /// A client has written all results of a job. The caller must have checked that the job
    /// succeeded. Answered by [`ClientNotification::Done`].
    ResultsDelivered { token: u64, job: JobId },
    /// A user deletes jobs, and the later generations that grew from them, on all nodes. Running
    /// tasks are dropped, so the caller should cancel the jobs first. Answered by
    /// [`ClientNotification::JobsRemoved`], or by [`ClientNotification::Done`] if it is refused.
    RemoveJobs { token: u64, jobs: Vec<JobId> },
    /// The size or capacity of the blob store has changed. Until the first such event, the core
    /// assumes that space is unlimited.
    DiskMeasured(DiskUsage),
    /// The blob store needs this many bytes more than its caches can give. Answered by
    /// [`ClientNotification::SpaceReleased`].
    ReleaseSpace { token: u64, bytes: u64 },
    /// A user cancels a job. Answered by [`ClientNotification::Done`].
    Cancel { token: u64, job: JobId },
    /// A user publishes or yanks a module whose blob is on this node. Answered by
    /// [`ClientNotification::Done`].
    PublishModule {
        token: u64,
        /// The module registry entry that publishes or yanks the module, signed with this node's
        /// key.
        fact: SignedModuleRegistryEntry,
    },
    /// A user queries the swarm. Answered by [`ClientNotification::QueryAnswered`].
    Query { token: u64, query: Query },
    /// Like [`Self::Query`], but asks no other node. The response may be out of date or unknown.
    LocalQuery { token: u64, query: Query },
    /// Like [`Self::Query`], but asks these nodes, which have announced the job in the DHT.
    ProviderQuery {
        token: u64,
        query: Query,
        providers: Vec<NodeId>,
    },
    /// A fetch started by [`Effects::fetch`] has finished.
    Fetched {
        fetch: u64,
        /// Whether every requested blob is now durably stored on this node.
        complete: bool,
    },
    /// A fetch started by [`Effects::fetch`] has ended because its blobs do not fit on the disk.
    FetchOutOfSpace { fetch: u64 },
    /// Tasks of a batch from [`Effects::start`] have finished. One batch may produce several such
    /// events.
    TasksFinished {
        lease: LeaseId,
        /// Consecutive tasks with equal outcomes should share a range.
        outcomes: Vec<(TaskIndexRange, Outcome)>,
        /// The tasks' run time, summed over all slots; zero if they did not run.
        busy: Duration,
    },
    /// A task was saved in a blob on this node. It need not be leased any more. Answered by
    /// [`ClientNotification::Done`] once the checkpoint is replicated and recorded, or obsolete.
    CheckpointTaken {
        token: u64,
        shard: ShardId,
        /// The task's index in its stage.
        task: u32,
        /// The core fills in the holders.
        checkpoint: Checkpoint,
    },
    /// The job record requested by [`Effects::read_jobs`].
    JobRead {
        job: JobId,
        /// The job's value in [`Table::Jobs`](crate::Table::Jobs), if any.
        record: Option<Vec<u8>>,
    },
    /// The stored task state of a shard, read from disk as requested by [`Effects::read`].
    FactsRead {
        shard: ShardId,
        /// All of the shard's segments in [`Table::Segments`](crate::Table::Segments).
        segments: Vec<Segment>,
    },
    /// The caller is about to garbage-collect blobs. Answered by
    /// [`ClientNotification::BlobsMarked`].
    MarkBlobs { token: u64 },
    /// The multiaddresses of this node have changed.
    AddressesChanged(Vec<String>),
    /// The result of probing for an installed program, on a node that allows any command.
    CommandProbed {
        command: String,
        /// The program's version, possibly empty; `None` if the program is not installed.
        version: Option<String>,
    },
    /// The software that is installed on this node has changed, and now has this fingerprint.
    SystemChanged { fingerprint: String },
    /// A user has changed this node's labels. Ignored if its record would become invalid.
    LabelsChanged(NodeLabelChanges),
    /// A user wants this node to finish or release its tasks, hand over its data, and leave.
    /// Answered by [`ClientNotification::Drained`].
    Drain,
    /// Whether the caller still has pinned blobs to copy to other nodes. A draining node does not
    /// leave the swarm while this is true.
    HandoverPending(bool),
    /// Whether a batch from [`Effects::start`] is waiting for its input files, so that the node can
    /// run other tasks meanwhile.
    WaitingForInputs { lease: LeaseId, is_waiting: bool },
    /// Tasks of a batch from [`Effects::start`] needed more memory than was reserved, so each attempt
    /// of their stage now reserves this many bytes.
    ReservationRaised { lease: LeaseId, bytes: u64 },
    /// Tasks of a batch from [`Effects::start`] will not run here: they go to other nodes, and no
    /// attempt is charged.
    Released {
        lease: LeaseId,
        tasks: Vec<TaskIndexRange>,
    },
    /// A user asks another node to drain. There is no response; that node's member state shows the
    /// result.
    RequestDrain {
        node: NodeId,
        /// Time limit for that node's running tasks, in milliseconds; `None` uses its default.
        timeout_ms: Option<u32>,
    },
    /// This node yields to its owner for this reason or, with `None`, works again.
    PauseChanged(Option<PauseReason>),
    /// A user pauses another node or, with `None`, resumes it. There is no response; that node's
    /// record shows the result.
    RequestPause {
        node: NodeId,
        pause: Option<UserPause>,
    },
    /// [`NodeAdmissionState::check_handshake`] accepted a new peer, or refused a peer because of a
    /// removal. Answered by [`ClientNotification::HandshakeChecked`].
    HandshakeReceived {
        token: u64,
        /// The peer, authenticated by the transport.
        peer: NodeId,
        handshake: HandshakeMessage,
        /// If the peer was refused as removed, the roster excerpt that it sent in response, which
        /// may prove the removal void.
        appeal: Option<Roster>,
        /// The local clock, in Unix milliseconds.
        now_unix_ms: u64,
    },
    /// The local node's inviter has admitted it and sent this pass.
    Joined {
        /// The authenticated peer that sent the pass.
        from: NodeId,
        /// The inviter's signed proof of the admission. It is ignored unless `from` signed it.
        pass: SignedAdmissionProof,
    },
    /// A user invites nodes. Answered by [`ClientNotification::Done`].
    Invite {
        token: u64,
        invitation: Invitation,
        /// The local clock, in Unix milliseconds.
        now_unix_ms: u64,
    },
    /// A user revokes all invitations that this node accepts. Answered by
    /// [`ClientNotification::Done`].
    RevokeInvitations { token: u64 },
    /// A user removes a node. Answered by [`ClientNotification::RosterPropagated`], or by
    /// [`ClientNotification::Done`] if that fails.
    Remove {
        token: u64,
        node: NodeId,
        /// Whether to also remove the nodes that it invited, directly or transitively.
        with_invited: bool,
    },
    /// A user undoes the removal of a node. Answered like [`Event::Remove`].
    UndoRemoval { token: u64, node: NodeId },
    /// A user closes an open swarm: the nodes that are known now stay, others need an invitation.
    /// Answered by [`ClientNotification::RosterPropagated`].
    Close { token: u64 },
}

/// The actions that the caller must perform, in this order: **send early, persist, send, start,
/// notify**. No message is sent before the state it depends on is durable. Effects of several
/// events may be merged in order with [`Effects::append`] to share one fsync.
#[derive(Clone, Debug, Default)]
pub struct Effects {
    /// Requests that do not depend on local durability, sent first so that the peer writes to disk
    /// in parallel with this node (Ongaro, "Consensus", 2014 §10.2.1).
    pub send_early: Vec<(NodeId, Message)>,
    /// Writes to issue before any task starts, without waiting for an fsync. Losing them is
    /// harmless.
    pub write_unsynced: Vec<StoreWrite>,
    /// Writes that must be durable before any of the following effects is performed.
    pub persist: Vec<StoreWrite>,
    /// Messages to linked peers; dropped if the link has closed.
    pub send: Vec<(NodeId, Message)>,
    /// Messages to broadcast to all members.
    pub gossip: Vec<Gossip>,
    /// Peers to connect to, at these multiaddresses.
    pub dial: Vec<(NodeId, Vec<String>)>,
    /// Peers whose link is not needed any more. The network may keep a connection that carries
    /// something else.
    pub disconnect: Vec<NodeId>,
    /// Blobs to download to this node.
    pub fetch: Vec<BlobFetchRequest>,
    /// The numbers of fetches whose blobs are no longer needed. They need no [`Event::Fetched`].
    pub cancel_fetch: Vec<u64>,
    /// Shards whose segments are to be read from the store. Answered by [`Event::FactsRead`].
    pub read: Vec<ShardId>,
    /// Jobs whose records are to be read from the store. Answered by [`Event::JobRead`].
    pub read_jobs: Vec<JobId>,
    /// Tasks to run.
    pub start: Vec<LeasedTaskBatch>,
    /// Tasks to dequeue or interrupt. No outcome is expected for them.
    pub stop: Vec<(LeaseId, Vec<TaskIndexRange>)>,
    /// Leases whose running tasks are to be frozen or thawed, in this order and after `stop`. The
    /// caller gives up the unstarted tasks of a frozen lease, and reports them in
    /// [`Event::Released`].
    pub freezer: Vec<(LeaseId, FreezerState)>,
    /// Leases of which the caller must give up the tasks that wait for a slot, and report them in
    /// [`Event::Released`], so that they can run elsewhere or other jobs can run here.
    pub release_unstarted: Vec<LeaseId>,
    /// Notifications for the local node's clients.
    pub notify: Vec<ClientNotification>,
    /// State changes for event stream subscribers. The protocol does not depend on them.
    pub state_changes: Vec<NodeStateChange>,
    /// Whether this node has stopped holding a checkpoint, which the driver should now delete.
    pub has_released_checkpoint: bool,
}

/// Whether the processes of a task get CPU time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FreezerState {
    /// The processes run.
    #[default]
    Thawed,
    /// The processes keep their memory and files, and their time limit does not advance.
    Frozen,
}

/// A state change on this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeStateChange {
    /// The node learned of a job.
    JobKnown {
        job: JobId,
        name: String,
        submitter: NodeId,
    },
    /// The node learned that a job was stopped.
    JobStopped { job: JobId, cause: JobStopCause },
    /// A job and all its data were removed here.
    JobExpired(JobId),
    /// The node no longer keeps these blobs of a job, and can delete them.
    JobReleased { job: JobId, release: DataRelease },
    /// Outputs of this size were recorded with fewer copies than usual, because no further node
    /// could store them.
    OutputsUnderReplicated { job: JobId, bytes: u64 },
    /// Tasks changed state in a shard that this node replicates.
    Tasks {
        shard: ShardId,
        #[serde(default)]
        stage: String,
        /// The number by which users know the stage's first task.
        #[serde(default)]
        first_index: u32,
        /// The changes, with consecutive tasks coalesced into ranges.
        tasks: Vec<(TaskIndexRange, TaskStateChangeKind)>,
    },
    /// Every task of a job has finished. Unlike [`ClientNotification::JobFinished`], this is not
    /// repeated for old jobs after a restart.
    JobFinished {
        job: JobId,
        name: String,
        status: JobStatus,
        submitted_unix_ms: u64,
    },
    /// This node, as a replica of a shard, has learned of failed attempts.
    AttemptsFailed {
        stage: String,
        failures: Vec<AttemptFailure>,
    },
    /// This node has become the arbiter of a shard that had one before.
    ShardTakenOver { shard: ShardId, epoch: Epoch },
    /// A lease that this node granted was not renewed in time, or a volunteer has exceeded its time
    /// limit.
    LeaseExpired { lease: LeaseId, worker: NodeId },
}

/// A failed attempt, as reported in [`NodeStateChange::AttemptsFailed`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptFailure {
    pub lease: LeaseId,
    /// The task's index in its stage.
    pub task: u32,
    pub worker: NodeId,
    pub status: AttemptStatus,
    /// Whether the task is still unfinished.
    pub will_retry: bool,
}

/// The new state of tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskStateChangeKind {
    Done,
    /// The tasks failed permanently.
    Failed,
    /// The job was stopped before the tasks finished.
    Cancelled,
    /// An attempt failed, and the task will be retried.
    AttemptFailed,
}

impl TaskStateChangeKind {
    /// Returns the state change of each task range in `segment`, merging adjacent ranges with the
    /// same change.
    pub(crate) fn from_segment(segment: &[Span]) -> Vec<(TaskIndexRange, Self)> {
        let change = |span: &Span| match span.state.terminal {
            Some(TerminalTaskState::Done(_)) => Self::Done,
            Some(TerminalTaskState::Exhausted(_)) => Self::Failed,
            Some(TerminalTaskState::Cancelled) => Self::Cancelled,
            None => Self::AttemptFailed,
        };
        let is_change =
            |span: &&Span| span.state.terminal.is_some() || span.state.checkpoints.is_empty();
        let changes = segment.iter().filter(is_change);
        TaskIndexRange::coalesce(changes.map(|span| (span.range, change(span))))
    }
}

impl Effects {
    /// Adds the effects of a later event.
    pub fn append(&mut self, mut later: Self) {
        self.send_early.append(&mut later.send_early);
        // If earlier events have durable writes pending, queue the later unsynced writes behind
        // them. An unsynced write may mark a shard as complete, so it must not reach the disk
        // first.
        let unsynced_target = if self.persist.is_empty() {
            &mut self.write_unsynced
        } else {
            &mut self.persist
        };
        unsynced_target.append(&mut later.write_unsynced);
        self.persist.append(&mut later.persist);
        self.send.append(&mut later.send);
        self.gossip.append(&mut later.gossip);
        self.dial.append(&mut later.dial);
        self.disconnect.append(&mut later.disconnect);
        self.fetch.append(&mut later.fetch);
        self.cancel_fetch.append(&mut later.cancel_fetch);
        self.read.append(&mut later.read);
        self.read_jobs.append(&mut later.read_jobs);
        self.start.append(&mut later.start);
        self.stop.append(&mut later.stop);
        self.freezer.append(&mut later.freezer);
        self.release_unstarted.append(&mut later.release_unstarted);
        self.notify.append(&mut later.notify);
        self.state_changes.append(&mut later.state_changes);
        self.has_released_checkpoint |= later.has_released_checkpoint;
    }
}

/// A request to download blobs and store them durably.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlobFetchRequest {
    /// Returned in [`Event::Fetched`].
    pub number: u64,
    pub wanted: WantedBlobs,
    /// Candidate source nodes, most likely first.
    pub from: Vec<NodeId>,
    /// The submitter of the blobs' job. It should send only what no other source has.
    pub origin: Option<NodeId>,
    pub priority: BlobFetchPriority,
}

/// The blobs that a [`BlobFetchRequest`] downloads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WantedBlobs {
    /// A blob list, of a job ([`JobSpec::blobs`]) or of one of its bundles, and every blob in it.
    JobBlobs(Hash),
    Blobs(Vec<Hash>),
    /// Blobs with the lengths in bytes that an untrusted node claimed. The fetch is incomplete if a
    /// length is wrong.
    WithLengths(Vec<(Hash, u64)>),
}

/// Tasks to run under one lease. The caller fetches their inputs; a task that cannot be started
/// finishes as [`AttemptStatus::Rejected`].
#[derive(Clone, Debug)]
pub struct LeasedTaskBatch {
    pub lease: LeaseId,
    /// The spec of the whole job; `lease` identifies the stage.
    pub spec: Arc<JobSpec>,
    /// The task ranges, each with its number of previous attempts.
    pub tasks: Vec<(TaskIndexRange, u16)>,
    /// The checkpoints of those tasks that have any, by task index.
    pub checkpoints: BTreeMap<u32, CheckpointSet>,
    /// Nodes that may hold the job's blobs, most likely first.
    pub sources: Vec<NodeId>,
    /// Whether these are second attempts of tasks that still run on another node.
    pub is_speculative: bool,
}

impl LeasedTaskBatch {
    /// Whether this batch runs the built-in expansion step, which submits the tasks that a job
    /// added at run time as a follow-up job.
    pub fn is_expansion(&self) -> bool {
        self.spec
            .stages
            .get(usize::from(self.lease.shard.stage))
            .is_some_and(|stage| stage.program == Program::Expand)
    }
}

/// An output of the core for local clients. A `token` identifies the event being answered.
#[derive(Clone, Debug)]
pub enum ClientNotification {
    /// The result of a user's command. On success, it is durable on enough nodes.
    Done {
        token: u64,
        result: Result<(), UserRequestRejection>,
    },
    /// The response to a query; [`QueryResponse::Unknown`] if no responsible node has the data.
    QueryAnswered { token: u64, response: QueryResponse },
    /// The blobs that garbage collection must retain.
    BlobsMarked { token: u64, in_use: BlobsInUse },
    /// Jobs were removed here and on the nodes that could be reached.
    JobsRemoved {
        token: u64,
        /// The nodes that did not confirm it. They delete the jobs when they reconnect.
        unconfirmed: Vec<NodeId>,
    },
    /// Blobs of this total size are no longer held for the jobs that were released, though other
    /// jobs may still need some of them. Zero if nothing more can be released.
    SpaceReleased { token: u64, bytes: u64 },
    /// Every task of this job has finished, as far as this node knows.
    JobFinished(JobId),
    /// Members that were added or changed since the last such notification. The first one includes
    /// the local node.
    Members(Vec<MemberView>),
    /// The current admission state, sent at startup and after every change. The caller must
    /// disconnect peers without a [role](NodeAdmissionState::role).
    Admission(Arc<NodeAdmissionState>),
    /// The result of [`Event::HandshakeReceived`]. On success, the peer is in the roster.
    HandshakeChecked {
        token: u64,
        result: Result<AdmittedPeer, NodeAdmissionError>,
    },
    /// A roster change is durable locally and was sent to the other nodes.
    RosterPropagated {
        token: u64,
        propagation: RosterPropagationStatus,
    },
    /// Draining is complete: all tasks and data have been handed over.
    Drained,
    /// A trusted member pauses this node or, with `None`, resumes it.
    PauseRequested {
        by: NodeId,
        pause: Option<UserPause>,
    },
    /// A member wants this node to drain.
    DrainRequested {
        by: NodeId,
        /// Time limit for the local running tasks, in milliseconds; `None` uses the default.
        timeout_ms: Option<u32>,
    },
}

/// Which nodes have received a roster change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RosterPropagationStatus {
    /// Nodes that have the change, including the local node.
    pub known_by: Vec<NodeId>,
    /// Unresponsive nodes, which will receive the change once they are reachable.
    pub unknown_to: Vec<NodeId>,
}

/// Why the core rejected a user's command.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UserRequestRejection {
    #[error("{0}")]
    Invalid(String),
    /// Too few replicas confirmed in time. The job may still run, so check its status before
    /// resubmitting.
    #[error("only {have} of {need} replicas confirmed the write in time")]
    TooFewReplicas { have: usize, need: usize },
    /// This node is temporary, so its own copy of a job does not count.
    #[error("this node is temporary, and no permanent node is reachable to store the job")]
    NoPermanentNode,
    /// The other nodes cannot store the replicas of the job's inputs, or of the results that its
    /// attached client was to receive.
    #[error(
        "the replicas of the job's data need {} on the other nodes, which is {} more than they have available",
        format_size(*.needed_bytes),
        format_size(*.missing_bytes)
    )]
    InsufficientSpace {
        needed_bytes: u64,
        missing_bytes: u64,
    },
    /// Other nodes are reachable, but none has room for a copy of the job.
    #[error("no other node can store the job: the {resource} of `{name}` is full")]
    NodeFull {
        name: String,
        resource: crate::FullResource,
    },
    #[error("not found on any reachable node")]
    Unknown,
    #[error("this node is draining")]
    Draining,
    /// A member runs an older version that would misinterpret the job.
    #[error(
        "machine `{name}` runs version {version}, but the job requires a newer version on all machines; upgrade it first"
    )]
    Outdated { name: String, version: String },
    /// A removal, or its undoing, had no effect.
    #[error(transparent)]
    Roster(#[from] RosterChangeError),
    #[error("this machine is a volunteer; run this command on a trusted machine of the swarm")]
    Volunteer,
    #[error("this node is temporary, so it can neither invite nor remove machines")]
    TemporaryNode,
    /// The node's memory budget for jobs is exhausted. Sizes are in MiB.
    #[error(
        "the job needs {needs} MiB of this node's memory, but {has} of the {max} MiB reserved for jobs are in use"
    )]
    JobMemoryFull {
        needs: usize,
        has: usize,
        max: usize,
    },
}

/// The local node's view of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberView {
    pub record: SharedNodeRecord,
    pub state: MemberLivenessState,
    /// When the member last showed any sign of activity.
    pub last_seen: crate::Time,
}

/// A member's state in the failure detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberLivenessState {
    Alive,
    /// Another node lost its link to the member, which has not refuted the suspicion yet.
    Suspect,
    /// The member is considered dead.
    Down,
    /// The member accepts no new work and is preparing to leave.
    Draining,
    /// The member handed over its data and shut down.
    Left,
}

impl MemberLivenessState {
    /// Whether the member may still be running.
    #[must_use]
    pub const fn is_live(self) -> bool {
        !matches!(self, Self::Down | Self::Left)
    }
}

/// The blobs that the core knows to be in use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BlobsInUse {
    /// Blobs that contain a CBOR list of [`struct@Hash`]es. This node has announced that it holds these
    /// lists and every blob in them.
    pub held_lists: BTreeSet<Hash>,
    /// Blob lists that are in use but may be missing locally, as may the blobs in them.
    pub lists: BTreeSet<Hash>,
    /// Other blobs in use.
    pub blobs: BTreeSet<Hash>,
    /// The lists of unreleased bundles that this node does not hold. Copies of their blobs are a
    /// cache: they may be evicted, but tasks may need them again.
    pub cached_lists: BTreeSet<Hash>,
    /// Those of `held_lists` and `lists` that list the blobs of a job outside its bundles. Such
    /// blobs are kept until the job expires.
    pub job_lists: BTreeSet<Hash>,
}
