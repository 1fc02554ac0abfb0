//! Task state as a CRDT: facts about tasks, and how the facts of two nodes are merged.
//!
//! Invariants:
//! - `join` is commutative, associative and idempotent (property tests in `tests/lattice.rs`), so
//!   replicas that have merged the same facts are equal, regardless of order and repetition.
//! - `Done ⊐ Exhausted ⊐ Cancelled`: cancellation never hides the outcome of a task that ran, so a
//!   cancellation that races with the last failure cannot change a result that a user has seen. A
//!   cancelled task may still turn out to have finished on the other side of a partition.
//!
//! See also: `arbiter` manages leases, which are not part of this replicated state.
//!
//! Based on the join semilattices of Shapiro et al., "Conflict-free Replicated Data Types" (2011).
//! Conflicting `Done` outcomes are both kept, because they reveal a nondeterministic guest or a
//! faulty node.

use std::collections::{BTreeMap, BTreeSet};

use rangemap::RangeMap;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::types::is_default;
use crate::{
    AttemptStatus, CheckpointSet, Epoch, Hash, LeaseId, NodeId, Outcome, RetryPolicy,
    TaskIndexRange, codec,
};

/// Maximum number of distinct outcomes stored per task, which is enough to show a conflict.
const OUTCOMES_MAX: usize = 4;
/// Maximum number of nodes recorded as holding the output blobs of one outcome. Two copies suffice,
/// but the list grows as holders are lost and replaced.
const HOLDERS_MAX: usize = 64;
/// Maximum number of failed attempts stored per task; more than its retry budgets allow.
const FAILURES_MAX: usize = 256;
/// Maximum number of nodes that may each reject a task once without consuming its retry budget.
const FREE_REJECTIONS_MAX: usize = 64;
/// Set in the epoch counter of a [ranked](AttemptId::ranked) attempt if it has a majority.
const MAJORITY_BIT: u64 = 1 << 63;

/// Identifies an attempt of a task by its lease: a lease contains a task only once. A resumed attempt
/// gets a new id; see [`FailedTaskAttempt::started_as`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AttemptId {
    /// The arbiter's epoch.
    pub epoch: Epoch,
    /// The arbiter's sequence number for the lease.
    pub lease: u64,
}

/// How many of the swarm's permanent nodes a node can reach, counting itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reach {
    pub reachable: u32,
    pub total: u32,
}

impl AttemptId {
    /// The value by which the attempt's outcome is ranked, if an arbiter with this reach records it.
    /// A majority comes first, then a larger reach, then a later epoch.
    ///
    /// Version 0.2 compares only this value, so the rank is packed into the epoch. Its own outcomes
    /// have plain epochs, which fall between those of a majority and those of a minority.
    #[must_use]
    pub fn ranked(self, Reach { reachable, total }: Reach) -> Self {
        let epoch = if reachable > total / 2 {
            Epoch {
                counter: self.epoch.counter | MAJORITY_BIT,
                ..self.epoch
            }
        } else {
            Epoch {
                counter: 0,
                tiebreaker: u64::from(reachable) << 32 | self.epoch.counter.min(u32::MAX.into()),
            }
        };
        Self { epoch, ..self }
    }

    pub(crate) const fn has_majority(self) -> bool {
        self.epoch.counter & MAJORITY_BIT != 0
    }
}

impl From<LeaseId> for AttemptId {
    fn from(lease: LeaseId) -> Self {
        Self {
            epoch: lease.epoch,
            lease: lease.number,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FailedTaskAttempt {
    /// The node that ran the attempt.
    pub node: NodeId,
    pub status: AttemptStatus,
    /// The id under which the attempt was started, if it has been resumed under another lease since.
    /// The worker and the arbiters may each record its loss under the id that they knew last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_as: Option<AttemptId>,
}

/// The retry budget to which a failed attempt is charged. A task's budgets are counted
/// independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryBudgetKind {
    /// Not charged: the node was only temporarily unreachable, or the shipped environment is
    /// suspected.
    Free,
    /// The node was lost. Limited by `retry.lost_max`.
    Lost,
    /// The node could not start the task. Each node's first rejection is free; the rest are limited
    /// by `retry.max`.
    Rejected,
    /// The task itself failed. Limited by `retry.max`.
    Failed,
}

impl RetryBudgetKind {
    /// The budget to which an attempt with this status is charged.
    pub const fn for_status(status: &AttemptStatus) -> Self {
        match status {
            AttemptStatus::Unreachable | AttemptStatus::EnvironmentFailure(_) => Self::Free,
            AttemptStatus::Lost => Self::Lost,
            AttemptStatus::Rejected(_) => Self::Rejected,
            _ => Self::Failed,
        }
    }

    /// The number of retries that this budget allows.
    pub fn max(self, retry: &RetryPolicy) -> usize {
        match self {
            Self::Free => usize::MAX,
            Self::Lost => retry.lost_max.into(),
            Self::Rejected | Self::Failed => retry.max.into(),
        }
    }
}

// Each set is capped by keeping only its least elements. This is still a valid join, because the
// least elements of a union are among the least elements of its operands.

/// A task's outcomes, each with the nodes that hold its blobs. More than one outcome means that
/// attempts differed.
// Sorted and deduplicated. There is almost always one entry, for which a map would take about 2 kB,
// and there may be millions of tasks.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "BTreeMap<Outcome, BTreeSet<NodeId>>")]
pub struct RecordedOutcomes(Vec<(Outcome, BTreeSet<NodeId>)>);

impl TryFrom<BTreeMap<Outcome, BTreeSet<NodeId>>> for RecordedOutcomes {
    type Error = &'static str;

    fn try_from(outcomes: BTreeMap<Outcome, BTreeSet<NodeId>>) -> Result<Self, Self::Error> {
        match outcomes.len() {
            0 => Err("task results contain no outcome"),
            1..=OUTCOMES_MAX
                if outcomes
                    .values()
                    .all(|holders| holders.len() <= HOLDERS_MAX) =>
            {
                Ok(Self(outcomes.into_iter().collect()))
            }
            _ => Err("too many outcomes or blob holders for one task"),
        }
    }
}

/// Deserializes the outcomes of a permanently failed task, rejecting input that has more than one.
fn deserialize_single_outcome<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<RecordedOutcomes, D::Error> {
    let results = RecordedOutcomes::deserialize(deserializer)?;
    if results.0.len() > 1 {
        Err(D::Error::custom(
            "a failed task must have exactly one outcome",
        ))
    } else {
        Ok(results)
    }
}

fn deserialize_failures<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<AttemptId, FailedTaskAttempt>, D::Error> {
    let failures = BTreeMap::deserialize(deserializer)?;
    if failures.len() > FAILURES_MAX {
        Err(D::Error::custom("too many failed attempts for one task"))
    } else {
        Ok(failures)
    }
}

impl Serialize for RecordedOutcomes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(outcome, holders)| (outcome, holders)))
    }
}

impl RecordedOutcomes {
    /// One outcome, whose blobs (if any) are at `holders`.
    pub fn one(outcome: Outcome, holders: impl IntoIterator<Item = NodeId>) -> Self {
        let holders = if outcome.blobs().next().is_some() {
            holders.into_iter().collect()
        } else {
            BTreeSet::new()
        };
        Self(vec![(outcome, holders)])
    }

    fn first(&self) -> &(Outcome, BTreeSet<NodeId>) {
        self.0
            .first()
            .expect("results are built with one outcome and only grow")
    }

    /// The task's official outcome: the first in sort order, so that every node picks the same one.
    /// If attempts may differ, this is the one with the highest [rank](AttemptId::ranked).
    pub fn outcome(&self) -> &Outcome {
        &self.first().0
    }

    /// Nodes reported to hold the canonical outcome's blobs. Only a hint: fetched bytes are always
    /// verified.
    pub fn holders(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.first().1.iter().copied()
    }

    /// Whether runs of a WebAssembly module, which must be deterministic, produced different
    /// results.
    pub fn is_disputed(&self) -> bool {
        let recorded = self.outcome();
        recorded.attempt.is_none()
            && self.0[1..]
                .iter()
                .any(|(other, _)| !other.has_same_result(recorded))
    }

    /// The task's share of [`FinishedTaskCounts::doubts`]. It grows with every further outcome.
    fn doubts(&self) -> u32 {
        let recorded = self.outcome();
        match self.0.len() {
            _ if recorded.attempt.is_none() => 0,
            1 => u32::from(
                recorded
                    .consumed
                    .as_ref()
                    .is_some_and(|it| it.is_provisional),
            ),
            outcomes => outcomes as u32,
        }
    }

    /// Records that `node` holds the blobs of all these outcomes.
    pub fn add_holder(&mut self, node: NodeId) {
        for (outcome, holders) in &mut self.0 {
            if outcome.blobs().next().is_some() {
                holders.insert(node);
            }
            if holders.len() > HOLDERS_MAX {
                holders.pop_last();
            }
        }
    }

    fn join(&mut self, other: &Self) {
        self.join_all(other);
        self.0.truncate(OUTCOMES_MAX);
    }

    fn join_all(&mut self, other: &Self) {
        for (outcome, holders) in &other.0 {
            // Nodes that produced the same result share one entry, so that they count as its
            // holders and cannot crowd out a conflicting result. The first producer represents them.
            let mut entries = self.0.iter_mut();
            match entries.find(|(known, _)| known.has_same_result(outcome)) {
                Some((known, known_holders)) => {
                    if outcome.producer < known.producer {
                        known.producer.clone_from(&outcome.producer);
                    }
                    if outcome.consumed > known.consumed {
                        known.consumed.clone_from(&outcome.consumed);
                    }
                    known_holders.extend(holders);
                }
                None => {
                    let position = self.0.partition_point(|(known, _)| known < outcome);
                    self.0.insert(position, (outcome.clone(), holders.clone()));
                }
            }
        }
        for (_, holders) in &mut self.0 {
            while holders.len() > HOLDERS_MAX {
                holders.pop_last();
            }
        }
    }

    /// Merges two replicas' outcomes of a permanently failed task, keeping only the last in sort
    /// order. Attempts may legitimately fail in different ways, so a difference is not kept as a
    /// conflict.
    fn join_greatest(&mut self, other: &Self) {
        self.join_all(other);
        self.0.drain(..self.0.len() - 1);
    }
}

/// The terminal state of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TerminalTaskState {
    /// The task failed and has no retries left. Holds the last failure.
    Exhausted(#[serde(deserialize_with = "deserialize_single_outcome")] RecordedOutcomes),
    /// The job was stopped before the task finished.
    Cancelled,
    Done(RecordedOutcomes),
}

impl TerminalTaskState {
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

/// The replicated state of one task: its failed attempts and, once it has finished, its terminal
/// state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskState {
    /// The task's failed attempts; a grow-only map.
    #[serde(deserialize_with = "deserialize_failures")]
    pub failures: BTreeMap<AttemptId, FailedTaskAttempt>,
    /// Set once the task has finished. A merge can only raise it, in the order `Cancelled`,
    /// `Exhausted`, `Done`.
    pub terminal: Option<TerminalTaskState>,
    /// The snapshots from which the task can be restarted. Empty once it has succeeded.
    #[serde(default, skip_serializing_if = "CheckpointSet::is_empty")]
    pub checkpoints: CheckpointSet,
}

impl TaskState {
    /// A terminal task state without failed attempts.
    pub const fn from_terminal(terminal: TerminalTaskState) -> Self {
        Self {
            failures: BTreeMap::new(),
            terminal: Some(terminal),
            checkpoints: CheckpointSet::EMPTY,
        }
    }

    /// The state of a task that failed permanently without running.
    pub(crate) fn failed_without_running(why: AttemptStatus) -> Self {
        Self::from_terminal(TerminalTaskState::Exhausted(RecordedOutcomes::one(
            Outcome::without_output(why),
            [],
        )))
    }

    /// A non-terminal task state with a single failed attempt.
    pub fn failed(attempt: AttemptId, failure: FailedTaskAttempt) -> Self {
        Self {
            failures: BTreeMap::from([(attempt, failure)]),
            terminal: None,
            checkpoints: CheckpointSet::EMPTY,
        }
    }

    /// Builds a replicable state update (a segment) that assigns this state to all of `tasks`.
    pub(crate) fn into_segment(self, tasks: impl IntoIterator<Item = TaskIndexRange>) -> Segment {
        tasks
            .into_iter()
            .map(|range| Span {
                range,
                state: self.clone(),
            })
            .collect()
    }

    /// The task's outcomes, if it succeeded or failed permanently.
    pub const fn results(&self) -> Option<&RecordedOutcomes> {
        match &self.terminal {
            Some(TerminalTaskState::Done(results) | TerminalTaskState::Exhausted(results)) => {
                Some(results)
            }
            _ => None,
        }
    }

    /// All successful outcomes, including discarded ones.
    fn successes(&self) -> impl Iterator<Item = &Outcome> {
        let results = self.results().filter(|_| self.has_succeeded());
        let entries = results.into_iter().flat_map(|results| &results.0);
        entries.map(|(outcome, _)| outcome)
    }

    /// Nodes reported to hold the blobs of the task's outcome.
    pub(crate) fn holders(&self) -> BTreeSet<NodeId> {
        self.results()
            .into_iter()
            .flat_map(RecordedOutcomes::holders)
            .collect()
    }

    /// The blobs referenced by the task's outcome.
    pub(crate) fn blobs(&self) -> impl Iterator<Item = Hash> + '_ {
        self.results()
            .into_iter()
            .flat_map(|results| results.outcome().blobs())
    }

    /// Whether the task has [`FAILURES_MAX`] failed attempts, so that further ones would not be
    /// counted.
    pub(crate) fn is_at_failure_limit(&self) -> bool {
        self.failures.len() >= FAILURES_MAX
    }

    /// The node and reason of the task's first [`AttemptStatus::EnvironmentFailure`].
    pub fn environment_failure(&self) -> Option<(NodeId, &str)> {
        self.failures
            .values()
            .find_map(|failure| match &failure.status {
                AttemptStatus::EnvironmentFailure(reason) => Some((failure.node, reason.as_str())),
                _ => None,
            })
    }

    /// Merges the facts of `other`.
    pub fn join(&mut self, other: &Self) {
        for (attempt, failure) in &other.failures {
            let known = self
                .failures
                .entry(*attempt)
                .or_insert_with(|| failure.clone());
            // Of two reports about the same attempt, keep the one that sorts first. A known result
            // thus replaces `Lost`, and replicas converge even if faulty peers report conflicting
            // results.
            if failure < known {
                *known = failure.clone();
            }
        }
        while self.failures.len() > FAILURES_MAX {
            self.failures.pop_last();
        }
        match (&mut self.terminal, &other.terminal) {
            (Some(mine), Some(theirs)) => mine.join(theirs),
            (mine @ None, Some(theirs)) => *mine = Some(theirs.clone()),
            (_, None) => {}
        }

        if self.has_succeeded() {
            self.checkpoints = CheckpointSet::EMPTY;
        } else {
            self.checkpoints.join(&other.checkpoints);
        }
    }

    /// Whether the task's terminal state is `Done`.
    pub const fn has_succeeded(&self) -> bool {
        matches!(self.terminal, Some(TerminalTaskState::Done(_)))
    }

    /// Whether merging `other` into this task state would change nothing.
    fn covers(&self, other: &Self) -> bool {
        let joined = || {
            let mut joined = self.clone();
            joined.join(other);
            joined
        };
        self == other || *self == joined()
    }

    /// The failed attempts that belong to `budget`.
    fn failures_of(&self, budget: RetryBudgetKind) -> impl Iterator<Item = &FailedTaskAttempt> {
        self.failures
            .values()
            .filter(move |failure| RetryBudgetKind::for_status(&failure.status) == budget)
    }

    /// The distinct attempts that belong to `budget`, each as its node and the id under which it was
    /// started.
    fn attempts_of(&self, budget: RetryBudgetKind) -> BTreeSet<(NodeId, AttemptId)> {
        self.failures
            .iter()
            .filter(|(_, failure)| RetryBudgetKind::for_status(&failure.status) == budget)
            .map(|(id, failure)| (failure.node, failure.started_as.unwrap_or(*id)))
            .collect()
    }

    /// The number of failed attempts that count against `budget`.
    ///
    /// An attempt counts once, under however many ids it was recorded, and does not count as lost if
    /// its real failure is known. The first time that each node refuses to start the task does not
    /// count, since another node may be able to start it.
    pub fn attempts_charged(&self, budget: RetryBudgetKind) -> usize {
        let attempts = self.attempts_of(budget);
        match budget {
            RetryBudgetKind::Free | RetryBudgetKind::Failed => attempts.len(),
            RetryBudgetKind::Lost => {
                let mut ended = self.attempts_of(RetryBudgetKind::Failed);
                ended.extend(self.attempts_of(RetryBudgetKind::Rejected));
                attempts.difference(&ended).count()
            }
            RetryBudgetKind::Rejected => {
                let nodes: BTreeSet<_> = attempts.iter().map(|(node, _)| node).collect();
                attempts.len() - nodes.len().min(FREE_REJECTIONS_MAX)
            }
        }
    }

    /// If the task is unfinished but has exceeded a retry budget, returns the status with which to
    /// fail it. This can happen when the states of several arbiters are merged, each of which
    /// counted only the attempts that it knew of.
    pub fn exceeded_budget_status(&self, retry: &RetryPolicy) -> Option<AttemptStatus> {
        let is_overrun =
            |budget: &RetryBudgetKind| self.attempts_charged(*budget) > budget.max(retry);
        let overrun = [
            RetryBudgetKind::Failed,
            RetryBudgetKind::Rejected,
            RetryBudgetKind::Lost,
        ]
        .into_iter()
        .find(is_overrun);
        self.failures_of(overrun.filter(|_| self.terminal.is_none())?)
            .map(|failure| &failure.status)
            .max()
            .cloned()
    }
}

/// A range of consecutive tasks with the same state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    pub range: TaskIndexRange,
    pub state: TaskState,
}

impl Span {
    /// Records that `node` holds the blobs of the span's outcomes.
    pub fn add_holder(&mut self, node: NodeId) {
        if let Some(TerminalTaskState::Done(results) | TerminalTaskState::Exhausted(results)) =
            &mut self.state.terminal
        {
            results.add_holder(node);
        }
    }

    fn without_consumed(mut self) -> Self {
        if let Some(TerminalTaskState::Done(results)) = &mut self.state.terminal {
            results.0.iter_mut().for_each(|(it, _)| it.consumed = None);
        }
        self
    }

    /// Estimated encoded size in bytes, used to split messages.
    pub fn estimated_size(&self) -> usize {
        let outcomes = self
            .state
            .results()
            .into_iter()
            .flat_map(|results| &results.0);
        let outcomes: usize = outcomes
            .map(|(outcome, holders)| outcome.estimated_size() + holders.len() * 34)
            .sum();
        let failures: usize = self
            .state
            .failures
            .values()
            .map(|failure| {
                let started_as = failure.started_as.map_or(0, |_| 80);
                160 + started_as + failure.status.reason_len()
            })
            .sum();
        64 + failures + outcomes + self.state.checkpoints.estimated_size()
    }
}

/// The states of some task ranges of one shard: the unit in which task state is stored and
/// replicated.
pub type Segment = Vec<Span>;

/// Estimated encoded size of a segment, in bytes.
pub(crate) fn estimated_segment_size(segment: &[Span]) -> usize {
    segment.iter().map(Span::estimated_size).sum()
}

/// Counts of finished tasks by terminal state, for a shard, stage or job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FinishedTaskCounts {
    pub done: u32,
    /// Tasks that failed permanently.
    pub failed: u32,
    pub cancelled: u32,
    /// Signs that a task may have consumed a discarded result: successes that conflict, and those
    /// whose inputs were provisional. The number only grows, and is zero in a healthy swarm.
    #[serde(default, skip_serializing_if = "is_default")]
    pub doubts: u32,
}

impl FinishedTaskCounts {
    /// The number of tasks in any terminal state.
    pub const fn finished(&self) -> u32 {
        self.done
            .saturating_add(self.failed)
            .saturating_add(self.cancelled)
    }

    /// Orders the counts of one set of tasks by how much they account for.
    pub(crate) const fn progress(&self) -> [u32; 4] {
        [self.finished(), self.done, self.failed, self.doubts]
    }

    pub(crate) const fn saturating_sub(self, others: Self) -> Self {
        Self {
            done: self.done.saturating_sub(others.done),
            failed: self.failed.saturating_sub(others.failed),
            cancelled: self.cancelled.saturating_sub(others.cancelled),
            doubts: self.doubts.saturating_sub(others.doubts),
        }
    }

    pub fn add(&mut self, other: Self) {
        self.done = self.done.saturating_add(other.done);
        self.failed = self.failed.saturating_add(other.failed);
        self.cancelled = self.cancelled.saturating_add(other.cancelled);
        self.doubts = self.doubts.saturating_add(other.doubts);
    }

    /// The counts of `tasks` tasks that are all in this state.
    fn of(state: &TaskState, tasks: u32) -> Self {
        let mut counts = Self::default();
        match &state.terminal {
            Some(TerminalTaskState::Done(results)) => {
                counts.done = tasks;
                counts.doubts = tasks.saturating_mul(results.doubts());
            }
            Some(TerminalTaskState::Exhausted(_)) => counts.failed = tasks,
            Some(TerminalTaskState::Cancelled) => counts.cancelled = tasks,
            None => {}
        }
        counts
    }
}

/// The state of a shard's tasks, run-length encoded so that a million equal outcomes take one
/// entry. Tasks without facts are absent. Spans are maximal, which makes the representation
/// canonical.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardTaskStates {
    spans: RangeMap<u32, TaskState>,
    counts: FinishedTaskCounts,
}

impl ShardTaskStates {
    pub fn get(&self, task: u32) -> Option<&TaskState> {
        self.spans.get(&task)
    }

    pub fn is_finished(&self, task: u32) -> bool {
        self.get(task).is_some_and(|state| state.terminal.is_some())
    }

    pub const fn counts(&self) -> FinishedTaskCounts {
        self.counts
    }

    /// Iterates over the task states in index order.
    pub fn states(&self) -> impl Iterator<Item = (TaskIndexRange, &TaskState)> {
        self.spans
            .iter()
            .map(|(range, state)| (range.clone().into(), state))
    }

    /// Iterates over the states of those of `tasks` that have facts.
    pub(crate) fn states_within(&self, tasks: TaskIndexRange) -> impl Iterator<Item = &TaskState> {
        self.spans
            .overlapping(tasks.indexes())
            .map(|(_, state)| state)
    }

    pub fn spans(&self) -> impl Iterator<Item = Span> + '_ {
        self.spans_from(0)
    }

    /// Iterates over the spans that contain tasks at or after index `first`, for pagination. The
    /// first span may start before `first`, because the previous page may have come from a node
    /// with different span boundaries.
    pub fn spans_from(&self, first: u32) -> impl Iterator<Item = Span> + '_ {
        let spans = self.spans.overlapping(first..u32::MAX);
        spans.map(|(range, state)| Span {
            range: range.clone().into(),
            state: state.clone(),
        })
    }

    /// A hash of all task states in the shard, by which replicas check whether they agree.
    pub fn digest(&self) -> Hash {
        // Version 0.2 drops `Outcome::consumed`, and its replicas must not seem to differ forever.
        let mut outcomes = self.states().flat_map(|(_, state)| state.successes());
        if outcomes.any(|outcome| outcome.consumed.is_some()) {
            let mut plain = Self::default();
            plain.join(&Segment::from_iter(
                self.spans().map(Span::without_consumed),
            ));
            return plain.digest();
        }
        let spans: BTreeMap<_, _> = self
            .states()
            .map(|(range, state)| (range.first, (range.count, state)))
            .collect();
        Hash::of(&codec::encode(&spans))
    }

    /// Whether merging `other` into this shard state would change nothing.
    pub fn covers(&self, other: &Self) -> bool {
        other
            .states()
            .all(|(range, state)| self.covers_span(range, state))
    }

    fn covers_span(&self, range: TaskIndexRange, state: &TaskState) -> bool {
        let tasks = range.indexes();
        let is_known = self.spans.gaps(&tasks).next().is_none();
        is_known
            && self
                .spans
                .overlapping(&tasks)
                .all(|(_, known)| known.covers(state))
    }

    /// Merges a batch of facts, and returns whether the state changed.
    pub fn join(&mut self, segment: &[Span]) -> bool {
        let mut changed = false;
        for span in segment {
            changed |= self.join_span(span);
        }
        changed
    }

    /// Merges one span, and returns whether the state changed.
    fn join_span(&mut self, Span { range, state }: &Span) -> bool {
        if range.count == 0 || *state == TaskState::default() || self.covers_span(*range, state) {
            return false;
        }
        let tasks = range.indexes();
        let within =
            |span: &core::ops::Range<u32>| span.start.max(tasks.start)..span.end.min(tasks.end);
        let known = self
            .spans
            .overlapping(&tasks)
            .map(|(span, known)| (within(span), known.clone()));
        let unknown = self
            .spans
            .gaps(&tasks)
            .map(|gap| (gap, TaskState::default()));
        for (part, mut joined) in known.chain(unknown).collect::<Vec<_>>() {
            let count = part.end - part.start;
            let before = FinishedTaskCounts::of(&joined, count);
            joined.join(state);
            self.counts = self.counts.saturating_sub(before);
            self.counts.add(FinishedTaskCounts::of(&joined, count));
            self.spans.insert(part, joined);
        }
        true
    }
}
