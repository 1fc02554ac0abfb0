//! Gives the tasks of a new job the results of their counterparts in an earlier job.
//!
//! Invariants:
//! - A task gets a result only if every task that it needs has one.
//! - Tasks with equal items are distinct, so no two of them get the same result.

use std::collections::{HashMap, HashSet, VecDeque};

use swarm_jobfile::mentions_index;
use swarm_protocol::lattice::{Segment, Span, TaskState};
use swarm_protocol::{
    AttemptStatus, ContextVariables, Outcome, StageSpec, TaskArray, TaskIndexRange,
};

use super::differences;
use super::tasks::{JobTasks, KeyScope, StageKeys};

/// Which earlier results a job takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::handle) enum MatchPolicy {
    /// Those of the same elements, whatever else has changed.
    Retry,
    /// Only those that running the task again could produce.
    Reuse,
}

impl JobTasks {
    /// Adds results from `earlier` to the selected stages.
    pub(in crate::handle) fn take_results(
        &mut self,
        earlier: &Self,
        policy: MatchPolicy,
        is_selected: impl Fn(&StageSpec) -> bool,
    ) {
        for position in (0..).take(self.stages.len()) {
            let stage = self.stage(position);
            let Some(earlier_position) = earlier
                .position_of(&stage.name)
                .filter(|_| is_selected(stage))
            else {
                continue;
            };
            let matcher = StageMatcher {
                new: self,
                position,
                earlier,
                earlier_position,
                policy,
            };
            let matches = matcher.run();
            self.stages[usize::from(position)].results.join(&matches);
        }
    }

    /// Gives the tasks without a result their checkpoints in `earlier`, unless anything that they can
    /// see has changed.
    pub(in crate::handle) fn take_checkpoints(
        &mut self,
        earlier: &Self,
        is_selected: impl Fn(&StageSpec) -> bool,
    ) {
        for position in (0..).take(self.stages.len()) {
            let stage = self.stage(position);
            let is_unchanged = |at: &u16| {
                differences(&self.spec, stage, &earlier.spec, earlier.stage(*at)).is_empty()
            };
            let is_wanted = stage.options.checkpoint.is_some() && is_selected(stage);
            let Some(earlier_position) = earlier
                .position_of(&stage.name)
                .filter(|at| is_wanted && is_unchanged(at))
            else {
                continue;
            };

            let keys = StageKeys::new(self, position, KeyScope::Identity);
            let earlier_keys = StageKeys::new(earlier, earlier_position, KeyScope::Identity);
            let mut checkpoints = earlier.stages[usize::from(earlier_position)]
                .checkpoints
                .clone();
            checkpoints.retain(|task, _| {
                *task < stage.count
                    && self.state(position, *task).is_none()
                    && self.element(position, *task) == earlier.element(earlier_position, *task)
                    && keys
                        .key(*task)
                        .is_some_and(|key| earlier_keys.key(*task) == Some(key))
            });
            self.stages[usize::from(position)].checkpoints = checkpoints;
        }
    }
}

struct StageMatcher<'a> {
    new: &'a JobTasks,
    position: u16,
    earlier: &'a JobTasks,
    earlier_position: u16,
    policy: MatchPolicy,
}

impl<'a> StageMatcher<'a> {
    fn run(&self) -> Segment {
        let stage = self.new.stage(self.position);
        let earlier_count = self.earlier.stage(self.earlier_position).count;
        let keys = StageKeys::new(self.new, self.position, self.scope());
        let earlier_keys = StageKeys::new(self.earlier, self.earlier_position, self.scope());
        let element = |task| self.new.element(self.position, task);
        let earlier_element = |task| self.earlier.element(self.earlier_position, task);

        // Most tasks keep their index, and finding those needs no memory.
        let mut matches = MatchedResults::default();
        let mut is_taken = vec![false; earlier_count as usize];
        let mut unmatched = Vec::new();
        for task in self.open_tasks() {
            let candidate = self
                .usable_state(task)
                .filter(|_| element(task) == earlier_element(task));
            let has_same_key = |_: &_| {
                keys.key(task)
                    .is_some_and(|key| earlier_keys.key(task) == Some(key))
            };
            match candidate.filter(has_same_key) {
                Some(state) => {
                    is_taken[task as usize] = true;
                    matches.push(task, state);
                }
                None => unmatched.push(task),
            }
        }
        if unmatched.is_empty() || (self.policy == MatchPolicy::Retry && may_depend_on_index(stage))
        {
            return matches.spans;
        }

        let mut remaining = HashMap::<_, VecDeque<&TaskState>>::new();
        for task in (0..earlier_count).filter(|task| !is_taken[*task as usize]) {
            if let Some(state) = self.usable_state(task)
                && let Some(key) = earlier_keys.key(task)
            {
                remaining
                    .entry((earlier_element(task), key))
                    .or_default()
                    .push_back(state);
            }
        }
        for task in unmatched {
            let states = keys
                .key(task)
                .and_then(|key| remaining.get_mut(&(element(task), key)));
            if let Some(state) = states.and_then(VecDeque::pop_front) {
                matches.push(task, state);
            }
        }
        matches.spans
    }

    fn scope(&self) -> KeyScope {
        if self.policy == MatchPolicy::Retry {
            return KeyScope::Identity;
        }
        let stage = self.new.stage(self.position);
        let mut visible = stage.options.context.unwrap_or(ContextVariables::ALL);
        // A module's random numbers follow from its seed, and a job without reuse gave the seed to
        // all commands. Without a `seed`, any random numbers will do.
        let earlier_context = self.earlier.stage(self.earlier_position).options.context;
        let may_have_used_seed = stage.program.as_module().is_some() || earlier_context.is_none();
        visible.seed |= may_have_used_seed && self.new.spec.options.seed.is_some();
        KeyScope::Action(visible)
    }

    /// The tasks that have no result yet. An item that has one elsewhere in the stage is left out,
    /// because the job that provided it may have had it from this one.
    fn open_tasks(&self) -> impl Iterator<Item = u32> + '_ {
        let tasks = 0..self.new.stage(self.position).count;
        let has_result = |task: &u32| self.new.state(self.position, *task).is_some();
        let items = &self.new.stages[usize::from(self.position)].items;
        let served: HashSet<_> = (0..)
            .zip(items)
            .filter(|(task, _)| has_result(task))
            .map(|(_, item)| item)
            .collect();
        tasks.filter(move |task| {
            !has_result(task)
                && self
                    .new
                    .item(self.position, *task)
                    .is_none_or(|item| !served.contains(item))
        })
    }

    fn usable_state(&self, earlier_task: u32) -> Option<&'a TaskState> {
        let state = self.earlier.state(self.earlier_position, earlier_task)?;
        let stage = self.new.stage(self.position);
        let is_usable =
            self.policy == MatchPolicy::Retry || is_success_of(stage, state.results()?.outcome());
        is_usable.then_some(state)
    }
}

/// Results by new task index. Consecutive tasks with the same result share a span.
#[derive(Default)]
struct MatchedResults<'a> {
    spans: Segment,
    last_state: Option<&'a TaskState>,
}

impl<'a> MatchedResults<'a> {
    fn push(&mut self, task: u32, state: &'a TaskState) {
        let is_repeated = self
            .last_state
            .replace(state)
            .is_some_and(|last| std::ptr::eq(last, state));
        match self.spans.last_mut() {
            Some(last) if is_repeated && last.range.end() == task => last.range.count += 1,
            _ => self.spans.push(Span {
                range: TaskIndexRange {
                    first: task,
                    count: 1,
                },
                state: state.clone(),
            }),
        }
    }
}

/// Whether an earlier success is complete, and is a success of `stage` too.
pub(super) fn is_success_of(stage: &StageSpec, outcome: &Outcome) -> bool {
    let is_accepted = match outcome.status {
        AttemptStatus::Accepted(code) => stage.options.ok_exits.contains(&code),
        _ => true,
    };
    is_accepted && outcome.is_uncut()
}

/// Returns whether a stage's tasks may use their index: the stage mentions `index` or
/// `SWARM_INDEX`, or is an array, whose programs often read that variable.
fn may_depend_on_index(stage: &StageSpec) -> bool {
    let is_array = matches!(stage.elements, TaskArray::Numbers { .. });
    let mut matched_names = stage
        .options
        .needs_per_task
        .iter()
        .flat_map(|need| &need.names);
    let sees_position = stage.options.context.is_some_and(|it| it.index || it.seed);
    is_array || sees_position || matched_names.any(|name| name == "index") || mentions_index(stage)
}
