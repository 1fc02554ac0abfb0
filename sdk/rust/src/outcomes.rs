//! Assembles the outcomes of a job's calls from the results of all its generations.
//!
//! Invariant: a call that has no outcome when the job ends is reported as aborted, never omitted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

const NEVER_RESUMED: &str = "the job ended while the call was waiting in `task::gather`\n\
    hint: upgrade the nodes whose version of swarm is older than this program's SDK";

/// Identifies a call by its first run: the task's number across all generations, and the call's
/// position in that task.
pub(crate) type CallOrigin = (u32, usize);

/// A serialized `CallOutcome`, or the reason why there is none.
pub(crate) type EncodedOutcome = Result<ByteBuf, String>;

/// An entry of a task's `results` file.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum CallRecord {
    Finished(ByteBuf),
    /// The call waits for other calls. A later generation has its outcome.
    Suspended,
    /// The outcome of a call that was suspended in an earlier generation.
    Resumed(CallOrigin, ByteBuf),
}

/// The job labels that hold the fields of [`SubmittedCalls`].
pub(crate) const CALLS_LABEL: &str = "submitted_calls";
pub(crate) const CALLS_PER_TASK_LABEL: &str = "submitted_calls_per_task";

/// How the caller divided its calls among the tasks of the first generation.
#[derive(Clone, Copy)]
pub(crate) struct SubmittedCalls {
    pub(crate) total: usize,
    pub(crate) per_task: usize,
}

impl SubmittedCalls {
    fn in_task(self, index: usize) -> usize {
        let remaining = self
            .total
            .saturating_sub(index.saturating_mul(self.per_task));
        remaining.min(self.per_task).max(1)
    }
}

/// The results of one finished job in a chain of generations.
pub(crate) struct GenerationResults {
    /// The number of its first task, counted across all generations.
    pub(crate) first_task: u32,
    /// How many of its first tasks run calls that the node scheduled. The node handles their
    /// failures, and they have records only if a suspended call finished.
    pub(crate) fork_join_tasks: usize,
    /// `None` in later generations, whose tasks hold an unknown number of spawned calls.
    pub(crate) submitted: Option<SubmittedCalls>,
    /// The records of each task, or its status if it has none.
    pub(crate) tasks: Vec<Result<Vec<CallRecord>, String>>,
    /// The id of the next generation if there is one, or the reason why it was not created.
    pub(crate) next: Result<Option<String>, String>,
}

/// The outcomes that have been read so far, in the order in which their calls first ran.
#[derive(Default)]
pub(crate) struct OutcomeCollector {
    outcomes: Vec<EncodedOutcome>,
    /// The index in `outcomes` of each call that has not finished.
    suspended: BTreeMap<CallOrigin, usize>,
}

impl OutcomeCollector {
    /// Adds the results of the job `id`, and returns the id of the next generation.
    pub(crate) fn add(&mut self, id: &str, generation: GenerationResults) -> Option<String> {
        let explain = |status| format!("{status}\nhint: run `swarm explain {id}` to see why");
        let numbers = generation.first_task..;
        for (index, (number, task)) in numbers.zip(generation.tasks).enumerate() {
            match task {
                Ok(records) => self.add_records(number, records),
                Err(_) if index < generation.fork_join_tasks => {}
                Err(status) => {
                    // One error per call keeps the later outcomes at the positions of their arguments.
                    let calls = generation
                        .submitted
                        .map_or(1, |submitted| submitted.in_task(index));
                    self.outcomes
                        .extend(std::iter::repeat_n(Err(explain(status)), calls));
                }
            }
        }
        generation.next.unwrap_or_else(|status| {
            self.abort_unfinished(explain(status));
            None
        })
    }

    pub(crate) fn into_outcomes(self) -> Vec<EncodedOutcome> {
        self.outcomes
    }

    fn add_records(&mut self, task: u32, records: Vec<CallRecord>) {
        for (position, record) in records.into_iter().enumerate() {
            match record {
                CallRecord::Finished(outcome) => self.outcomes.push(Ok(outcome)),
                CallRecord::Suspended => {
                    self.suspended.insert((task, position), self.outcomes.len());
                    self.outcomes.push(Err(NEVER_RESUMED.into()));
                }
                CallRecord::Resumed(origin, outcome) => match self.suspended.remove(&origin) {
                    Some(index) => self.outcomes[index] = Ok(outcome),
                    // The call was suspended before the generation at which reading started.
                    None => self.outcomes.push(Ok(outcome)),
                },
            }
        }
    }

    /// Handles a job that ended early. Even if no call is suspended, spawned ones may be missing.
    fn abort_unfinished(&mut self, reason: String) {
        for index in self.suspended.values() {
            self.outcomes[*index] = Err(reason.clone());
        }
        if self.outcomes.iter().all(Result::is_ok) {
            self.outcomes.push(Err(reason));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resumed_call_keeps_its_position() {
        let mut collector = OutcomeCollector::default();
        let first = vec![Ok(vec![CallRecord::Suspended, finished("b")])];
        collector.add("1", generation(0, first, Ok(None)));
        let resumed = CallRecord::Resumed((0, 0), ByteBuf::from("a"));
        let second = vec![Err("handled by the node".into()), Ok(vec![resumed])];
        collector.add("2", generation(2, second, Ok(None)));
        let expected = ["a", "b"].map(|text| Ok(ByteBuf::from(text)));
        assert_eq!(collector.into_outcomes(), expected);
    }

    #[test]
    fn job_that_ends_early_has_an_aborted_outcome() {
        for (record, next, expected) in [
            (CallRecord::Suspended, Err("too large".into()), "too large"),
            (CallRecord::Suspended, Ok(None), NEVER_RESUMED),
            (finished("a"), Err("too large".into()), "too large"),
        ] {
            let mut collector = OutcomeCollector::default();
            collector.add("1", generation(0, vec![Ok(vec![record])], next));
            let reason = collector.into_outcomes().pop().unwrap().unwrap_err();
            assert!(reason.starts_with(expected), "{reason}");
        }
    }

    fn finished(outcome: &str) -> CallRecord {
        CallRecord::Finished(ByteBuf::from(outcome))
    }

    fn generation(
        fork_join_tasks: usize,
        tasks: Vec<Result<Vec<CallRecord>, String>>,
        next: Result<Option<String>, String>,
    ) -> GenerationResults {
        GenerationResults {
            first_task: 0,
            fork_join_tasks,
            submitted: None,
            tasks,
            next,
        }
    }
}
