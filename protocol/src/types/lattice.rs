//! Facts about tasks, and how the facts of two nodes are merged.
//!
//! Always true: `join` is commutative, associative and idempotent (property tests in `tests/lattice.rs`), so copies that have
//! merged the same facts in any order, any number of times, are equal. `Done ⊐ Exhausted ⊐ Cancelled`: a cancel never hides the
//! outcome of a task that ran (decision 0013).
//!
//! Elsewhere: which node may run a task now is not a fact but a lease, in `arbiter`.
//!
//! Source: join semilattices as in Shapiro et al., "Conflict-free Replicated Data Types" (2011). We differ in keeping both of two
//! different `Done` outcomes: the difference reveals a guest that is not deterministic, or a faulty node.

use std::collections::{BTreeMap, BTreeSet};

use rangemap::RangeMap;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{Ending, Hash, LeaseId, NodeId, Outcome, Range, Retry, codec};

/// Different outcomes kept of one task: enough to show that there is a dispute.
const OUTCOMES_MAX: usize = 4;
/// Holders kept of one outcome. Two are enough, but every former custodian may be one.
const HOLDERS_MAX: usize = 64;
/// Failed attempts kept of one task: more than its retry budgets allow.
const FAILURES_MAX: usize = 256;
/// Nodes that may fail to begin a task without a charge to its budget.
const REJECTING_MAX: usize = 64;

/// Identifies an attempt of a task by its lease: a lease contains a task only once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AttemptId {
    /// The arbiter's epoch.
    pub epoch: crate::Epoch,
    /// The arbiter's number of the lease.
    pub lease: u64,
}

impl From<LeaseId> for AttemptId {
    fn from(lease: LeaseId) -> Self {
        Self { epoch: lease.epoch, lease: lease.number }
    }
}

/// An attempt that did not succeed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Failure {
    /// Where it ran.
    pub node: NodeId,
    /// How it ended.
    pub ending: Ending,
}

/// What an attempt that did not succeed is charged to. Each budget of a task is used up by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Budget {
    /// No budget: the node was out of reach for a while.
    Free,
    /// The node was lost: `retry.lost_max`.
    Lost,
    /// The node could not begin it, and did not find that out for the first time: `retry.max`.
    Rejected,
    /// The task failed by itself: `retry.max`.
    Failed,
}

impl Budget {
    /// The budget for attempts with this ending.
    pub const fn of(ending: &Ending) -> Self {
        match ending {
            Ending::Unreached => Self::Free,
            Ending::Lost => Self::Lost,
            Ending::Rejected(_) => Self::Rejected,
            _ => Self::Failed,
        }
    }

    /// How many further attempts it allows.
    pub fn max(self, retry: &Retry) -> usize {
        match self {
            Self::Free => usize::MAX,
            Self::Lost => retry.lost_max.into(),
            Self::Rejected | Self::Failed => retry.max.into(),
        }
    }
}

// Of each set only the least elements are kept, up to a limit. That is a join, too: the least elements of a union are among the
// least of its parts.

/// Outcomes with the nodes that hold their blobs. More than one outcome means that attempts differed.
// In order, without duplicates. Almost always one: a map would take some 2 kB for it, and there may be millions.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "BTreeMap<Outcome, BTreeSet<NodeId>>")]
pub struct Results(Vec<(Outcome, BTreeSet<NodeId>)>);

impl TryFrom<BTreeMap<Outcome, BTreeSet<NodeId>>> for Results {
    type Error = &'static str;

    fn try_from(outcomes: BTreeMap<Outcome, BTreeSet<NodeId>>) -> Result<Self, Self::Error> {
        match outcomes.len() {
            0 => Err("results without an outcome"),
            1..=OUTCOMES_MAX if outcomes.values().all(|holders| holders.len() <= HOLDERS_MAX) => {
                Ok(Self(outcomes.into_iter().collect()))
            }
            _ => Err("more outcomes of a task, or holders of them, than are remembered"),
        }
    }
}

/// A failed task keeps only one outcome.
fn single<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Results, D::Error> {
    let results = Results::deserialize(deserializer)?;
    if results.0.len() > 1 { Err(D::Error::custom("a failed task with two outcomes")) } else { Ok(results) }
}

fn failures<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<AttemptId, Failure>, D::Error> {
    let failures = BTreeMap::deserialize(deserializer)?;
    if failures.len() > FAILURES_MAX {
        Err(D::Error::custom("more failures of a task than are remembered"))
    } else {
        Ok(failures)
    }
}

impl Serialize for Results {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(outcome, holders)| (outcome, holders)))
    }
}

impl Results {
    /// One outcome, whose blobs (if any) are at `holders`.
    pub fn one(outcome: Outcome, holders: impl IntoIterator<Item = NodeId>) -> Self {
        let holders = if outcome.blobs().next().is_some() { holders.into_iter().collect() } else { BTreeSet::new() };
        Self(vec![(outcome, holders)])
    }

    fn first(&self) -> &(Outcome, BTreeSet<NodeId>) {
        self.0.first().expect("results are built with one outcome and only grow")
    }

    /// The recorded outcome: the least of the known ones, so that every node picks the same. Of a command it is that of the latest
    /// attempt.
    pub fn outcome(&self) -> &Outcome {
        &self.first().0
    }

    /// Nodes that are said to hold the blobs of the recorded outcome. A hint: fetched bytes are verified in any case.
    pub fn holders(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.first().1.iter().copied()
    }

    /// Whether runs differed that must not: those of a module.
    pub fn is_disputed(&self) -> bool {
        let recorded = self.outcome();
        recorded.attempt.is_none() && self.0[1..].iter().any(|(other, _)| !other.has_same_result(recorded))
    }

    /// Notes that `node` holds the blobs of all these outcomes.
    pub fn add_holder(&mut self, node: NodeId) {
        for (outcome, holders) in &mut self.0 {
            if outcome.blobs().next().is_some() {
                holders.insert(node);
            }
        }
    }

    fn join(&mut self, other: &Self) {
        self.join_all(other);
        self.0.truncate(OUTCOMES_MAX);
    }

    fn join_all(&mut self, other: &Self) {
        for (outcome, holders) in &other.0 {
            match self.0.binary_search_by(|(known, _)| known.cmp(outcome)) {
                Ok(at) => self.0[at].1.extend(holders),
                Err(at) => self.0.insert(at, (outcome.clone(), holders.clone())),
            }
        }
        for (_, holders) in &mut self.0 {
            while holders.len() > HOLDERS_MAX {
                holders.pop_last();
            }
        }
    }

    /// The same for failures, which may well differ between attempts: only the greatest is kept.
    fn join_greatest(&mut self, other: &Self) {
        self.join_all(other);
        self.0.drain(..self.0.len() - 1);
    }
}

/// The terminal state of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// It failed and has no retries left; holds the last failure.
    Exhausted(#[serde(deserialize_with = "single")] Results),
    /// Its job was stopped before it ended.
    Cancelled,
    /// It succeeded.
    Done(Results),
}

impl End {
    const fn rank(&self) -> u8 {
        match self {
            Self::Cancelled => 0,
            Self::Exhausted(_) => 1,
            Self::Done(_) => 2,
        }
    }

    fn join(&mut self, other: &Self) {
        let rises = other.rank() > self.rank();
        match (&mut *self, other) {
            (Self::Done(mine), Self::Done(theirs)) => mine.join(theirs),
            (Self::Exhausted(mine), Self::Exhausted(theirs)) => mine.join_greatest(theirs),
            (mine, theirs) if rises => *mine = theirs.clone(),
            _ => {}
        }
    }
}

/// All facts about one task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskState {
    /// Attempts that did not succeed; only grows.
    #[serde(deserialize_with = "failures")]
    pub failures: BTreeMap<AttemptId, Failure>,
    /// Set once the task has ended; only rises.
    pub end: Option<End>,
}

impl TaskState {
    /// Nothing but this end.
    pub const fn ended(end: End) -> Self {
        Self { failures: BTreeMap::new(), end: Some(end) }
    }

    /// It failed for good without running.
    pub(crate) fn given_up(why: Ending) -> Self {
        Self::ended(End::Exhausted(Results::one(Outcome::bare(why), [])))
    }

    /// Nothing but this failed attempt.
    pub fn failed(attempt: AttemptId, failure: Failure) -> Self {
        Self { failures: BTreeMap::from([(attempt, failure)]), end: None }
    }

    /// The same facts about each of these tasks.
    pub(crate) fn of_all(self, tasks: impl IntoIterator<Item = Range>) -> Segment {
        tasks.into_iter().map(|range| Span { range, state: self.clone() }).collect()
    }

    /// Its outcome, if it ran to an end.
    pub const fn results(&self) -> Option<&Results> {
        match &self.end {
            Some(End::Done(results) | End::Exhausted(results)) => Some(results),
            _ => None,
        }
    }

    /// Nodes that are said to hold the blobs of its outcome.
    pub(crate) fn holders(&self) -> BTreeSet<NodeId> {
        self.results().into_iter().flat_map(Results::holders).collect()
    }

    /// Every blob that its outcome names.
    pub(crate) fn blobs(&self) -> impl Iterator<Item = Hash> + '_ {
        self.results().into_iter().flat_map(|results| results.outcome().blobs())
    }

    /// Whether it has as many failed attempts as are kept, so that further ones would not be counted.
    pub(crate) fn has_most_failures(&self) -> bool {
        self.failures.len() >= FAILURES_MAX
    }

    /// Merges the facts of `other`.
    pub fn join(&mut self, other: &Self) {
        for (attempt, failure) in &other.failures {
            let known = self.failures.entry(*attempt).or_insert_with(|| failure.clone());
            // Every node keeps the least ending: what is known replaces `Lost`, and two faulty peers make no difference.
            if failure < known {
                *known = failure.clone();
            }
        }
        while self.failures.len() > FAILURES_MAX {
            self.failures.pop_last();
        }
        match (&mut self.end, &other.end) {
            (Some(mine), Some(theirs)) => mine.join(theirs),
            (mine @ None, Some(theirs)) => *mine = Some(theirs.clone()),
            (_, None) => {}
        }
    }

    /// Whether it contains all facts of `other`.
    fn covers(&self, other: &Self) -> bool {
        let joined = || {
            let mut joined = self.clone();
            joined.join(other);
            joined
        };
        self == other || *self == joined()
    }

    /// The failures of one kind.
    fn failures_of(&self, budget: Budget) -> impl Iterator<Item = &Failure> {
        self.failures.values().filter(move |failure| Budget::of(&failure.ending) == budget)
    }

    /// Attempts that are charged to a budget. That a node cannot begin it is charged from the second time on: the next node may.
    pub fn spent(&self, budget: Budget) -> usize {
        let nodes: Vec<NodeId> = self.failures_of(budget).map(|failure| failure.node).collect();
        let free = if budget == Budget::Rejected { nodes.iter().collect::<BTreeSet<_>>().len() } else { 0 };
        nodes.len() - free.min(REJECTING_MAX)
    }

    /// Why the task has failed, if its attempts exceed its budgets although no arbiter has ended it, since each arbiter counted only its
    /// own.
    pub fn overrun(&self, retry: &Retry) -> Option<Ending> {
        let is_overrun = |budget: &Budget| self.spent(*budget) > budget.max(retry);
        let overrun = [Budget::Failed, Budget::Rejected, Budget::Lost].into_iter().find(is_overrun);
        self.failures_of(overrun.filter(|_| self.end.is_none())?).map(|failure| &failure.ending).max().cloned()
    }
}

/// Neighbouring tasks with the same facts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The tasks.
    pub range: Range,
    /// The facts about each of them.
    pub state: TaskState,
}

impl Span {
    /// Notes that `node` holds its blobs.
    pub fn add_holder(&mut self, node: NodeId) {
        if let Some(End::Done(results) | End::Exhausted(results)) = &mut self.state.end {
            results.add_holder(node);
        }
    }

    /// Estimated encoded size, in bytes: messages are cut by this.
    pub fn weight(&self) -> usize {
        let outcomes = self.state.results().into_iter().flat_map(|results| &results.0);
        let outcomes: usize = outcomes.map(|(outcome, holders)| outcome.weight() + holders.len() * 34).sum();
        let failures: usize = self.state.failures.values().map(|failure| 160 + failure.ending.reason_len()).sum();
        64 + failures + outcomes
    }
}

/// A batch of facts about the tasks of one shard, as it is stored and sent.
pub type Segment = Vec<Span>;

/// Estimated encoded size of a segment, in bytes.
pub(crate) fn weight_of(segment: &[Span]) -> usize {
    segment.iter().map(Span::weight).sum()
}

/// How many tasks of a shard (or stage, or job) ended in each way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Counts {
    /// Succeeded.
    pub done: u32,
    /// Failed for good.
    pub failed: u32,
    /// Cancelled.
    pub cancelled: u32,
}

impl Counts {
    /// All that ended.
    pub const fn ended(&self) -> u32 {
        self.done.saturating_add(self.failed).saturating_add(self.cancelled)
    }

    /// These without `others`.
    pub(crate) const fn less(self, others: Self) -> Self {
        Self {
            done: self.done.saturating_sub(others.done),
            failed: self.failed.saturating_sub(others.failed),
            cancelled: self.cancelled.saturating_sub(others.cancelled),
        }
    }

    /// Adds `other` to these.
    pub fn add(&mut self, other: Self) {
        self.done = self.done.saturating_add(other.done);
        self.failed = self.failed.saturating_add(other.failed);
        self.cancelled = self.cancelled.saturating_add(other.cancelled);
    }
}

/// The facts about the tasks of one shard, as spans of equal state, so that a million equal outcomes are one entry. Tasks without
/// facts are absent. Spans are as long as possible, so equal facts have equal form.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardState {
    spans: RangeMap<u32, TaskState>,
    counts: Counts,
}

impl ShardState {
    /// The facts about one task.
    pub fn get(&self, task: u32) -> Option<&TaskState> {
        self.spans.get(&task)
    }

    /// Whether the task has ended.
    pub fn has_ended(&self, task: u32) -> bool {
        self.get(task).is_some_and(|state| state.end.is_some())
    }

    /// How many ended in each way.
    pub const fn counts(&self) -> Counts {
        self.counts
    }

    /// The facts, in order of the tasks.
    pub fn states(&self) -> impl Iterator<Item = (Range, &TaskState)> {
        self.spans.iter().map(|(range, state)| (range.clone().into(), state))
    }

    /// Every span, in order.
    pub fn spans(&self) -> impl Iterator<Item = Span> + '_ {
        self.spans_from(0)
    }

    /// The spans that end after `first`. One may begin before it: the previous page may come from a node with other spans.
    pub fn spans_from(&self, first: u32) -> impl Iterator<Item = Span> + '_ {
        let spans = self.spans.overlapping(first..u32::MAX);
        spans.map(|(range, state)| Span { range: range.clone().into(), state: state.clone() })
    }

    /// Digest of the facts; equal for equal facts.
    pub fn digest(&self) -> Hash {
        let spans: BTreeMap<_, _> = self.states().map(|(range, state)| (range.first, (range.count, state))).collect();
        Hash::of(&codec::encode(&spans))
    }

    /// Whether it contains all facts of `other`.
    pub fn covers(&self, other: &Self) -> bool {
        other.states().all(|(range, state)| self.covers_span(range, state))
    }

    fn covers_span(&self, range: Range, state: &TaskState) -> bool {
        let tasks = range.indexes();
        let is_known = self.spans.gaps(&tasks).next().is_none();
        is_known && self.spans.overlapping(&tasks).all(|(_, known)| known.covers(state))
    }

    /// Merges a batch of facts; true when any was new.
    pub fn join(&mut self, segment: &[Span]) -> bool {
        let mut changed = false;
        for span in segment {
            changed |= self.join_span(span);
        }
        changed
    }

    /// Takes in one span; true when any of it was new.
    fn join_span(&mut self, Span { range, state }: &Span) -> bool {
        if range.count == 0 || *state == TaskState::default() || self.covers_span(*range, state) {
            return false;
        }
        let tasks = range.indexes();
        let within = |span: &core::ops::Range<u32>| span.start.max(tasks.start)..span.end.min(tasks.end);
        let known = self.spans.overlapping(&tasks).map(|(span, known)| (within(span), known.clone()));
        let unknown = self.spans.gaps(&tasks).map(|gap| (gap, TaskState::default()));
        for (part, mut joined) in known.chain(unknown).collect::<Vec<_>>() {
            let count = part.end - part.start;
            if let Some(slot) = slot(&mut self.counts, &joined) {
                *slot -= count;
            }
            joined.join(state);
            if let Some(slot) = slot(&mut self.counts, &joined) {
                *slot += count;
            }
            self.spans.insert(part, joined);
        }
        true
    }
}

fn slot<'a>(counts: &'a mut Counts, state: &TaskState) -> Option<&'a mut u32> {
    match state.end.as_ref()? {
        End::Done(_) => Some(&mut counts.done),
        End::Exhausted(_) => Some(&mut counts.failed),
        End::Cancelled => Some(&mut counts.cancelled),
    }
}
