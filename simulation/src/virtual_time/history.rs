//! The observed facts, and the part of their history that several invariants need.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use swarm_protocol::admission::{Role, Roster};
use swarm_protocol::lattice::{Counts, Span};
use swarm_protocol::{
    Answer, Edge, Hash, JobId, JobSpec, KEEP_MS_DEFAULT, LeaseId, Message, NodeId, Outcome, Query, Range, ShardId,
    StageSpec, Time,
};

use crate::virtual_time::clients::patient;
use crate::virtual_time::guests::Script;

/// An observed fact; invariants get them in order.
pub(crate) enum Fact<'a> {
    /// A user submits a job.
    Submitted { job: JobId, spec: Arc<JobSpec>, scripts: Vec<Script> },
    /// This node acknowledged the job to its user.
    Acknowledged { node: NodeId, job: JobId },
    /// A node has acknowledged a job that grew from another one.
    Grown { job: JobId },
    /// A user cancels the job; no node has confirmed it yet.
    Cancelling { job: JobId },
    /// This node acknowledged the cancel to its user.
    Cancelled { node: NodeId, job: JobId },
    /// All nodes are linked with one another, on a network that delivers in time.
    Linked { nodes: usize },
    /// Links lose messages, or let them overtake each other, which real ones never do.
    Unruly,
    /// A node is lost or cut off.
    Disturbed,
    /// Packets pass again between nodes that could not hear each other.
    Reunited,
    /// A node's process ended, by whatever cause.
    Down { node: NodeId },
    /// A node is asked to drain.
    Draining { node: NodeId },
    /// A node's core finds that all its data is handed over; it reports this once that is on its disk.
    OwesNothing { node: NodeId },
    /// A node reports that all its data is handed over.
    Drained { node: NodeId },
    /// A node's disk was lost or is an old copy, or another machine with its identity sends from now on: what it sent
    /// before no longer binds it.
    Forgot { node: NodeId },
    /// A node's core decides to send something to a linked peer, once the reason is on its disk.
    Decided { node: NodeId, to: NodeId, message: &'a Message },
    /// A node sends something to a linked peer.
    Said { node: NodeId, to: NodeId, message: &'a Message },
    /// A node takes in a message of a linked peer.
    Heard { node: NodeId, from: NodeId, message: &'a Message },
    /// A node's core learns that bytes of a linked peer arrive.
    BytesReceived { node: NodeId, from: NodeId },
    /// A node's core learns that its link to a peer went up or down.
    LinkChanged { node: NodeId, peer: NodeId },
    /// A node's core has decided something about a shard's tasks, to be written to its disk.
    Concluded { shard: ShardId, segment: &'a [Span] },
    /// A node's disk has a record about a shard's tasks.
    Recorded { node: NodeId, shard: ShardId, segment: &'a [Span] },
    /// A node's core decides to run the tasks of a new lease.
    Accepted { node: NodeId, lease: LeaseId, tasks: &'a [(Range, u16)] },
    /// A node's core gives tasks back that have waited for their files, because it has no free slot any more.
    Declined { node: NodeId, lease: LeaseId, tasks: &'a [Range] },
    /// A node knows that a job is stopped.
    Stopped { job: JobId },
    /// A node gives a task to its executor; `again` when it is there already under the same lease.
    Started { node: NodeId, lease: LeaseId, task: u32, again: bool },
    /// A guest ended.
    Ran { node: NodeId, lease: LeaseId, task: u32, outcome: &'a Outcome },
    /// A node orders its executor to stop tasks, which then owe no outcome.
    Dropped { node: NodeId, lease: LeaseId, tasks: &'a [Range] },
    /// A node that drains gives tasks back, which it then does not run.
    Released { node: NodeId, lease: LeaseId, tasks: &'a [Range] },
    /// A user's question of that moment was answered.
    Told { node: NodeId, asked: Time, query: &'a Query, answer: &'a Answer },
    /// Faults are over, all nodes are up.
    Healed,
    /// Within the bound after the healing every acknowledged job should have been over.
    Bounded,
    /// Custodians had enough time to agree.
    Settled,
    /// A node's queues as they are now.
    Queued { node: NodeId, queues: Queues },
    /// The facts of a shard's custodians, as the nodes themselves report them.
    Kept { shard: ShardId, copies: &'a [(NodeId, Option<Hash>)] },
    /// A node removed a blob that nothing on it needs.
    Collected { node: NodeId, blob: Hash },
    /// A node confirmed to a user that this blob stays until it is unpinned.
    Pinned { node: NodeId, blob: Hash },
    /// A user wants it to stay there no longer.
    Unpinned { node: NodeId, blob: Hash },
    /// A node forgot a job whose time was over.
    Expired { node: NodeId, job: JobId },
    /// Which nodes hold a blob, after everything settled.
    Held { blob: Hash, holders: usize },
    /// How much a node remembers from messages of others, and how many shards all existing jobs have.
    Remembers { node: NodeId, sizes: &'a [(&'static str, usize)], shards: u32 },
    /// A machine that is not trusted, and what it may do; `None`: nothing at all.
    Outsider { node: NodeId, role: Option<Role> },
    /// A user removes a machine, and with it what it alone has.
    Removed { node: NodeId },
    /// After the settling, nodes that still have something to do with a machine that has no place in the swarm, and what.
    Entangled { with: NodeId, nodes: &'a [(NodeId, &'static str)] },
    /// After the settling, the rosters of the trusted nodes.
    Rosters(&'a [(NodeId, Roster)]),
    /// In the same rosters: nodes that no machine of the swarm has invited, and the most statements in one.
    Listed {
        /// The nodes.
        uninvited: &'a [NodeId],
        /// The statements.
        most: usize,
    },
    /// Every question after the settling was asked, and had its time to be answered.
    Closed,
}

/// How much waits at a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Queues {
    /// Events that the core has not taken.
    pub(crate) events: usize,
    /// Messages to one peer that one turn of the driver brought forth, at most.
    pub(crate) frames: usize,
}

/// One job, as its submitter and the executors know it.
pub(crate) struct JobHistory {
    pub(crate) spec: Arc<JobSpec>,
    pub(crate) scripts: Vec<Script>,
    /// When its user first received the acknowledgement.
    pub(crate) acknowledged: Option<Time>,
    pub(crate) cancelling: bool,
    /// When a user first received the acknowledgement of the cancel.
    pub(crate) cancelled: Option<Time>,
    /// Per stage, the tasks that ended on an honest machine at least once.
    ran: Vec<BTreeSet<u32>>,
    /// The results of tasks where guests lie, and of commands.
    lies: BTreeMap<(u16, u32), BTreeSet<Outcome>>,
    /// Per stage, how many tasks succeed by their script.
    succeed: Vec<u32>,
    /// Per stage, how many different tasks succeeded.
    succeeded: Vec<u32>,
    /// Per stage, the tasks that ended according to any message or record.
    ended: Vec<BTreeSet<u32>>,
    /// When a user submitted it.
    pub(crate) submitted: Time,
    /// When every task had ended according to some message or record; only of jobs that expire.
    pub(crate) ended_at: Option<Time>,
}

impl JobHistory {
    fn new(spec: Arc<JobSpec>, scripts: Vec<Script>, submitted: Time) -> Self {
        let stages = spec.stages.len();
        let succeeds = |stage: usize, task| scripts[stage].outcome(spec.nonce, stage as u16, task).ending.is_success();
        let succeed = spec
            .stages
            .iter()
            .enumerate()
            .map(|(stage, it)| (0..it.count).filter(|task| succeeds(stage, *task)).count() as u32);
        let succeed = succeed.collect();
        Self {
            spec,
            scripts,
            acknowledged: None,
            cancelling: false,
            cancelled: None,
            ran: vec![BTreeSet::new(); stages],
            lies: BTreeMap::new(),
            succeed,
            succeeded: vec![0; stages],
            ended: vec![BTreeSet::new(); stages],
            submitted,
            ended_at: None,
        }
    }

    /// Whether its results are kept only for so short a time that it expires in a run.
    pub(crate) fn is_brief(&self) -> bool {
        self.spec.options.keep_ms < KEEP_MS_DEFAULT
    }

    /// Whether it was acknowledged to its user, and does not expire in a run.
    pub(crate) fn is_to_last(&self) -> bool {
        self.acknowledged.is_some() && !self.is_brief()
    }

    /// How a task ends on an honest machine; `None` when there is no such task.
    pub(crate) fn scripted(&self, stage: u16, task: u32) -> Option<Outcome> {
        let script = self.scripts.get(usize::from(stage))?;
        let count = self.spec.stages.get(usize::from(stage))?.count;
        (task < count).then(|| script.outcome(self.spec.nonce, stage, task))
    }

    /// Whether a run of the task ended anywhere.
    pub(crate) fn has_run(&self, stage: u16, task: u32) -> bool {
        self.has_run_honestly(stage, task) || self.lies.contains_key(&(stage, task))
    }

    fn has_run_honestly(&self, stage: u16, task: u32) -> bool {
        self.ran.get(usize::from(stage)).is_some_and(|ran| ran.contains(&task))
    }

    /// Whether a run of the task gave this result.
    pub(crate) fn has_left(&self, stage: u16, task: u32, outcome: &Outcome) -> bool {
        let outcome = &as_reported(outcome);
        let honest = || self.scripted(stage, task).is_some_and(|it| it == *outcome);
        self.lies.get(&(stage, task)).is_some_and(|lies| lies.contains(outcome))
            || (self.has_run_honestly(stage, task) && honest())
    }

    /// Whether it runs a command, whose runs may give different results.
    pub(crate) fn runs_command(&self, stage: u16) -> bool {
        self.spec.stages.get(usize::from(stage)).is_some_and(StageSpec::runs_command)
    }

    /// Whether runs of the task gave different results.
    pub(crate) fn has_two_outcomes(&self, stage: u16, task: u32) -> bool {
        let lies = self.lies.get(&(stage, task)).map_or(0, BTreeSet::len);
        lies + usize::from(self.has_run_honestly(stage, task)) > 1
    }

    /// Whether tasks of the job may be given up for their nodes: because these were lost, or lacked something.
    pub(crate) fn may_be_lost(&self) -> bool {
        self.spec.stages.iter().any(|stage| stage.retry.lost_max < patient().lost_max)
            || self.scripts.iter().any(|script| script.lacked)
    }

    /// Whether every task of the stage succeeded somewhere.
    pub(crate) fn stage_succeeded(&self, stage: u16) -> bool {
        let position = usize::from(stage);
        self.spec.stages.get(position).is_some_and(|it| self.succeeded[position] == it.count)
    }

    /// Whether every task of the stage ended according to some message or record.
    pub(crate) fn stage_has_ended(&self, stage: u16) -> bool {
        let position = usize::from(stage);
        self.spec.stages.get(position).is_some_and(|it| self.ended[position].len() == it.count as usize)
    }

    /// Whether the task succeeded somewhere.
    pub(crate) fn has_succeeded(&self, stage: u16, task: u32) -> bool {
        let succeeds = || self.scripted(stage, task).is_some_and(|it| it.ending.is_success());
        let lied = |lies: &BTreeSet<Outcome>| lies.iter().any(|it| it.ending.is_success());
        (self.has_run_honestly(stage, task) && succeeds()) || self.lies.get(&(stage, task)).is_some_and(lied)
    }

    /// Whether the task ended according to some message or record.
    pub(crate) fn has_task_ended(&self, stage: u16, task: u32) -> bool {
        self.ended.get(usize::from(stage)).is_some_and(|ended| ended.contains(&task))
    }

    /// Whether a task may fail without having run, since an element that it needs may fail.
    pub(crate) fn may_wait_in_vain(&self, stage: u16, task: u32) -> bool {
        let Some(spec) = self.spec.stages.get(usize::from(stage)) else { return false };
        Edge::of(&self.spec, spec).iter().filter(|edge| !edge.finished).any(|edge| {
            edge.needed(task).iter().flat_map(Range::indexes).any(|needed| {
                let fails = self.scripted(edge.stage, needed).is_none_or(|it| !it.ending.is_success());
                fails || self.may_be_lost() || self.may_wait_in_vain(edge.stage, needed)
            })
        })
    }

    /// Whether every task ended according to some message or record.
    pub(crate) fn has_ended(&self) -> bool {
        self.spec.stages.iter().zip(&self.ended).all(|(stage, ended)| stage.count as usize == ended.len())
    }

    fn note_run(&mut self, stage: u16, task: u32, outcome: &Outcome) {
        let position = usize::from(stage);
        let Some(honest) = self.scripted(stage, task) else { return };
        if outcome.ending.is_success() && !self.has_succeeded(stage, task) {
            self.succeeded[position] += 1;
        }
        if honest == *outcome {
            self.ran[position].insert(task);
        } else {
            self.lies.entry((stage, task)).or_default().insert(outcome.clone());
        }
    }

    fn note_ends(&mut self, shard: ShardId, segment: &[Span], at: Time) {
        let Some(ended) = self.ended.get_mut(usize::from(shard.stage)) else { return };
        for run in segment.iter().filter(|run| run.state.end.is_some()) {
            ended.extend(tasks_of(run.range));
        }
        self.note_end(at);
    }

    fn note_end(&mut self, at: Time) {
        if self.is_brief() && self.ended_at.is_none() && self.has_ended() {
            self.ended_at = Some(at);
        }
    }

    fn note_progress(&mut self, shards: &[(u16, u32, Counts)], at: Time) {
        for (stage, number, counts) in shards {
            let Some(spec) = self.spec.stages.get(usize::from(*stage)) else { continue };
            let range = spec.shard_range(*number);
            if counts.ended() >= range.count {
                self.ended[usize::from(*stage)].extend(tasks_of(range));
            }
        }
        self.note_end(at);
    }

    /// How many tasks fail by their script, whatever is tried.
    pub(crate) fn failing(&self) -> u32 {
        self.spec.stages.iter().zip(&self.succeed).map(|(stage, succeed)| stage.count - succeed).sum()
    }
}

/// What was observed so far.
#[derive(Default)]
pub(crate) struct History {
    pub(crate) jobs: BTreeMap<JobId, JobHistory>,
    /// The moment of the last fact.
    pub(crate) now: Time,
    /// When the faults were over and all nodes up, or the last trouble after that. `None` before.
    pub(crate) healed: Option<Time>,
    /// Whether custodians had enough time to agree, and nothing has happened since.
    pub(crate) settled: bool,
    /// When all nodes were first linked, and how many there are.
    pub(crate) linked: Option<(Time, usize)>,
    /// Whether any node was ever lost or cut off.
    pub(crate) disturbed: bool,
    /// Whether links lose messages, or let them overtake each other.
    pub(crate) unruly: bool,
}

impl History {
    /// Takes in a fact.
    pub(crate) fn take(&mut self, at: Time, fact: &Fact<'_>) {
        self.now = at;
        match fact {
            Fact::Submitted { job, spec, scripts } => {
                self.jobs.insert(*job, JobHistory::new(Arc::clone(spec), scripts.clone(), at));
                let from = spec.options.grown.as_ref().and_then(|grown| self.jobs.get(&grown.from));
                if from.is_some_and(|from| from.cancelling) {
                    self.note_cancelling(job);
                }
            }
            Fact::Acknowledged { job, .. } => self.change(job, |it| it.acknowledged = it.acknowledged.or(Some(at))),
            Fact::Cancelling { job } => self.note_cancelling(job),
            Fact::Cancelled { job, .. } => self.change(job, |it| it.cancelled = it.cancelled.or(Some(at))),
            // A guest may kill its node also when all other faults are over.
            Fact::Disturbed => {
                self.disturbed = true;
                self.healed = self.healed.map(|_| at);
                self.settled = false;
            }
            Fact::Unruly => self.unruly = true,
            Fact::Linked { nodes } => self.linked = self.linked.or(Some((at, *nodes))),
            Fact::Ran { lease, task, outcome, .. } => {
                self.change(&lease.shard.job, |it| it.note_run(lease.shard.stage, *task, outcome));
            }
            Fact::Said { message: Message::Progress { job, shards }, .. } => {
                self.change(job, |it| it.note_progress(shards, at));
            }
            Fact::Said { message, .. } => {
                if let Some((shard, segment)) = facts_in(message) {
                    self.change(&shard.job, |it| it.note_ends(shard, segment, at));
                }
            }
            Fact::Told { query: Query::Shard { shard, .. }, answer: Answer::Shard { segment, .. }, .. } => {
                self.change(&shard.job, |it| it.note_ends(*shard, segment, at));
            }
            // A node without others sends nothing, and acts on its own record.
            Fact::Recorded { shard, segment, .. } => self.change(&shard.job, |it| it.note_ends(*shard, segment, at)),
            Fact::Healed => self.healed = Some(at),
            Fact::Settled => self.settled = true,
            _ => {}
        }
    }

    /// With a job all that has grown from it is cancelled.
    fn note_cancelling(&mut self, id: &JobId) {
        self.change(id, |it| it.cancelling = true);
        let is_next = |job: &JobHistory| job.spec.options.grown.as_ref().is_some_and(|grown| grown.from == *id);
        let next: Vec<_> = self.jobs.iter().filter(|(_, job)| is_next(job)).map(|(next, _)| *next).collect();
        next.iter().for_each(|next| self.note_cancelling(next));
    }

    fn change(&mut self, job: &JobId, change: impl FnOnce(&mut JobHistory)) {
        if let Some(job) = self.jobs.get_mut(job) {
            change(job);
        }
    }
}

/// The facts about tasks in a message, with their shard.
pub(crate) fn facts_in(message: &Message) -> Option<(ShardId, &[Span])> {
    match message {
        Message::Record { shard, segment, .. } | Message::Merge { shard, segment, .. } => Some((*shard, segment)),
        _ => None,
    }
}

/// A recorded outcome as its executor reported it: without the attempt and the producer, which the arbiter adds.
pub(crate) fn as_reported(outcome: &Outcome) -> Outcome {
    Outcome { attempt: None, producer: None, ..outcome.clone() }
}

/// The tasks of a range, at most as many as any stage has: a range in a message may be nonsense.
pub(crate) fn tasks_of(range: Range) -> std::ops::Range<u32> {
    range.first..range.end().min(swarm_protocol::STAGE_TASKS_MAX)
}
