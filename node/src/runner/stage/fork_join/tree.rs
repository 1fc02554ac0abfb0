//! The tree of a job's unfinished calls: which call waits for which, and which may run.
//!
//! Invariants:
//! - A call is runnable exactly if it has a result from each of its latest children. A tree that is
//!   not empty therefore has a runnable call.
//! - Every call finishes once, and its result goes to one place: a parent or the job's caller.
//! - The tree is a function of the reports, in task order. It never interprets payloads or results.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Limit on a job's unfinished calls. The expansion task holds all of them in memory.
const OPEN_CALLS_MAX: usize = 1_000_000;

/// The unfinished calls of a job, between two generations.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct CallTree {
    calls: BTreeMap<CallId, OpenCall>,
    next_id: CallId,
    /// The calls of each task. These tasks are the first ones of their generation.
    tasks: Vec<Vec<CallId>>,
}

/// Why a generation's outcomes cannot be applied to its calls.
#[derive(Debug, thiserror::Error)]
pub(in crate::runner) enum CallTreeError {
    #[error("the job exceeds the limit of {OPEN_CALLS_MAX} unfinished calls")]
    TooManyCalls,
    #[error("task {task} wrote an invalid report of its calls")]
    Malformed {
        task: u32,
        source: serde_json::Error,
    },
    #[error("task {0} did not report exactly once on each of its calls")]
    Mismatch(u32),
    #[error("cannot deliver the failure of a call, because {0}")]
    Undeliverable(String),
}

type CallId = u64;

#[derive(Debug, Serialize, Deserialize)]
struct OpenCall {
    recipient: ResultRecipient,
    payload: String,
    /// One entry for each child of the call's latest fork, filled in when that child finishes.
    results: Vec<Option<String>>,
    health: CallHealth,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum ResultRecipient {
    /// The job's caller, who knows the call by the task in which it first ran and its position there.
    Caller { task: u32, position: usize },
    /// The parent, which receives the result at `position` among those of its children.
    Parent { id: CallId, position: usize },
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum CallHealth {
    Healthy,
    /// The call shared a task that failed. It runs alone next, to find out whether it is the cause.
    Suspect,
    /// The call failed a task of its own, for this reason. Only its SDK can encode that as a result,
    /// so it is scheduled once more, and the worker does not run it.
    Aborted(String),
}

/// One line of a task's report: how a run of one call ended.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum CallReport {
    /// The call must run again with this payload, once the children have finished.
    Fork {
        position: usize,
        payload: String,
        children: Vec<String>,
    },
    /// The call has finished.
    Return { position: usize, result: String },
}

/// The item of a task that runs calls.
#[derive(Serialize)]
struct CallTaskItem<'a> {
    calls: Vec<ScheduledCall<'a>>,
}

#[derive(Serialize)]
struct ScheduledCall<'a> {
    payload: &'a str,
    results: &'a [Option<String>],
    #[serde(skip_serializing_if = "Option::is_none")]
    origin: Option<(u32, usize)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    aborted: Option<&'a str>,
}

impl CallTree {
    /// The number of tasks that the latest [`Self::schedule`] created.
    pub(super) fn task_count(&self) -> usize {
        self.tasks.len()
    }

    /// Applies the report of a successful task. `index` counts within the generation, and `number`
    /// across all generations.
    pub(super) fn on_task_succeeded(
        &mut self,
        index: usize,
        number: u32,
        report: &[u8],
    ) -> Result<(), CallTreeError> {
        let scheduled = self.tasks.get_mut(index).map(std::mem::take);
        let mut reported = 0;
        let lines = report.split(|byte| *byte == b'\n');
        for line in lines.filter(|line| !line.is_empty()) {
            let report = CallReport::parse(line, number)?;
            match &scheduled {
                Some(ids) => {
                    let id = ids.get(reported).filter(|_| report.position() == reported);
                    let call = id.and_then(|id| self.calls.remove_entry(id));
                    let (id, call) = call.ok_or(CallTreeError::Mismatch(number))?;
                    self.apply(id, call.recipient, report)?;
                }
                // An ordinary task, whose calls enter the tree only when they fork.
                None => {
                    let recipient = ResultRecipient::Caller {
                        task: number,
                        position: report.position(),
                    };
                    let id = self.new_id();
                    self.apply(id, recipient, report)?;
                }
            }
            reported += 1;
        }
        match scheduled {
            Some(ids) if ids.len() != reported => Err(CallTreeError::Mismatch(number)),
            _ => Ok(()),
        }
    }

    /// Handles a task that failed as a whole, for example because its process crashed.
    pub(super) fn on_task_failed(
        &mut self,
        index: usize,
        reason: &str,
    ) -> Result<(), CallTreeError> {
        let ids = self.tasks.get(index).map_or(&[][..], Vec::as_slice);
        for id in ids {
            let Some(call) = self.calls.get_mut(id) else {
                continue;
            };
            call.health = match call.health {
                CallHealth::Aborted(_) => return Err(CallTreeError::Undeliverable(reason.into())),
                _ if ids.len() == 1 => CallHealth::Aborted(reason.into()),
                _ => CallHealth::Suspect,
            };
        }
        Ok(())
    }

    /// Distributes the runnable calls evenly over at most `tasks_max` tasks, plus one for each call
    /// that was in a failed task. Returns the item of each task.
    pub(super) fn schedule(&mut self, tasks_max: usize) -> Vec<String> {
        let (healthy, isolated): (Vec<_>, Vec<_>) = self
            .calls
            .iter()
            .filter(|(_, call)| call.results.iter().all(Option::is_some))
            .partition(|(_, call)| call.health == CallHealth::Healthy);
        let shared_tasks = healthy.len().min(tasks_max.max(1));
        self.tasks = vec![Vec::new(); shared_tasks];
        // Round-robin, because neighbouring calls tend to be of similar cost.
        for (rank, (id, _)) in healthy.into_iter().enumerate() {
            self.tasks[rank % shared_tasks].push(*id);
        }
        self.tasks
            .extend(isolated.into_iter().map(|(id, _)| vec![*id]));
        self.tasks.iter().map(|ids| self.task_item(ids)).collect()
    }

    fn task_item(&self, ids: &[CallId]) -> String {
        let calls = ids.iter().map(|id| self.calls[id].to_scheduled()).collect();
        serde_json::to_string(&CallTaskItem { calls })
            .expect("strings and numbers always serialize")
    }

    /// Applies the report on a call that is not in `calls`.
    fn apply(
        &mut self,
        id: CallId,
        recipient: ResultRecipient,
        report: CallReport,
    ) -> Result<(), CallTreeError> {
        match report {
            CallReport::Fork {
                payload, children, ..
            } => {
                if self.calls.len() + 1 + children.len() > OPEN_CALLS_MAX {
                    return Err(CallTreeError::TooManyCalls);
                }
                let parent = OpenCall::new(recipient, payload, children.len());
                self.calls.insert(id, parent);
                for (position, payload) in children.into_iter().enumerate() {
                    let child = OpenCall::new(ResultRecipient::Parent { id, position }, payload, 0);
                    let child_id = self.new_id();
                    self.calls.insert(child_id, child);
                }
            }
            CallReport::Return { result, .. } => self.deliver(recipient, result),
        }
        Ok(())
    }

    fn deliver(&mut self, recipient: ResultRecipient, result: String) {
        // The caller reads its results from the outputs of the task.
        if let ResultRecipient::Parent { id, position } = recipient
            && let Some(parent) = self.calls.get_mut(&id)
            && let Some(entry) = parent.results.get_mut(position)
        {
            *entry = Some(result);
        }
    }

    const fn new_id(&mut self) -> CallId {
        self.next_id += 1;
        self.next_id
    }
}

impl OpenCall {
    fn new(recipient: ResultRecipient, payload: String, children: usize) -> Self {
        Self {
            recipient,
            payload,
            results: vec![None; children],
            health: CallHealth::Healthy,
        }
    }

    fn to_scheduled(&self) -> ScheduledCall<'_> {
        ScheduledCall {
            payload: &self.payload,
            results: &self.results,
            origin: match self.recipient {
                ResultRecipient::Caller { task, position } => Some((task, position)),
                ResultRecipient::Parent { .. } => None,
            },
            aborted: match &self.health {
                CallHealth::Aborted(reason) => Some(reason),
                CallHealth::Healthy | CallHealth::Suspect => None,
            },
        }
    }
}

impl CallReport {
    fn parse(line: &[u8], task: u32) -> Result<Self, CallTreeError> {
        // Bounds the children before parsing: each takes far more memory than its three bytes.
        if line.split(|byte| *byte == b',').count() > OPEN_CALLS_MAX {
            return Err(CallTreeError::TooManyCalls);
        }
        serde_json::from_slice(line).map_err(|source| CallTreeError::Malformed { task, source })
    }

    const fn position(&self) -> usize {
        match self {
            Self::Fork { position, .. } | Self::Return { position, .. } => *position,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn parent_runs_again_once_all_children_have_returned() {
        let mut tree = tree_with_children(&["quick", "deep"]);
        assert_eq!(payloads(&mut tree, 8), [["quick"], ["deep"]]);
        succeed(&mut tree, 0, &[returned(0, "1")]).unwrap();
        succeed(&mut tree, 1, &[forked(0, "deep again", &["leaf"])]).unwrap();
        assert_eq!(payloads(&mut tree, 8), [["leaf"]]);
        succeed(&mut tree, 0, &[returned(0, "2")]).unwrap();
        assert_eq!(
            tree.schedule(8),
            [r#"{"calls":[{"payload":"deep again","results":["2"]}]}"#]
        );
        succeed(&mut tree, 0, &[returned(0, "3")]).unwrap();
        assert_eq!(
            tree.schedule(8),
            [r#"{"calls":[{"payload":"root","results":["1","3"],"origin":[7,4]}]}"#]
        );
        succeed(&mut tree, 0, &[returned(0, "")]).unwrap();
        assert!(tree.schedule(8).is_empty() && tree.calls.is_empty());
    }

    #[test]
    fn failed_task_aborts_only_the_call_that_fails_alone() {
        let mut tree = tree_with_children(&["a", "b", "crash", "d"]);
        assert_eq!(payloads(&mut tree, 2), [["a", "crash"], ["b", "d"]]);
        tree.on_task_failed(0, "it crashed").unwrap();
        succeed(&mut tree, 1, &[returned(0, "B"), returned(1, "D")]).unwrap();
        assert_eq!(payloads(&mut tree, 1), [["a"], ["crash"]]);
        succeed(&mut tree, 0, &[returned(0, "A")]).unwrap();
        tree.on_task_failed(1, "it crashed").unwrap();
        assert_eq!(
            tree.schedule(1),
            [r#"{"calls":[{"payload":"crash","results":[],"aborted":"it crashed"}]}"#]
        );
        assert!(matches!(
            tree.on_task_failed(0, "no worker starts"),
            Err(CallTreeError::Undeliverable(_))
        ));
    }

    #[test]
    fn task_must_report_once_on_each_call() {
        for positions in [&[0][..], &[0, 0], &[1, 0], &[0, 1, 2]] {
            let mut tree = tree_with_children(&["a", "b"]);
            tree.schedule(1);
            let reports: Vec<_> = positions.iter().map(|at| returned(*at, "")).collect();
            let applied = succeed(&mut tree, 0, &reports);
            assert!(matches!(applied, Err(CallTreeError::Mismatch(7))));
        }
    }

    #[test]
    fn oversized_fork_is_rejected_before_it_is_parsed() {
        let line = "\"\",".repeat(OPEN_CALLS_MAX);
        let applied = CallTree::default().on_task_succeeded(0, 0, line.as_bytes());
        assert!(matches!(applied, Err(CallTreeError::TooManyCalls)));
    }

    fn tree_with_children(children: &[&str]) -> CallTree {
        let mut tree = CallTree::default();
        succeed(&mut tree, 0, &[forked(4, "root", children)]).unwrap();
        tree
    }

    fn succeed(tree: &mut CallTree, index: usize, lines: &[Value]) -> Result<(), CallTreeError> {
        let report: Vec<_> = lines.iter().map(Value::to_string).collect();
        tree.on_task_succeeded(index, 7, report.join("\n").as_bytes())
    }

    fn forked(position: usize, payload: &str, children: &[&str]) -> Value {
        json!({ "fork": { "position": position, "payload": payload, "children": children } })
    }

    fn returned(position: usize, result: &str) -> Value {
        json!({ "return": { "position": position, "result": result } })
    }

    /// Schedules the next generation, and returns the payloads of each task.
    fn payloads(tree: &mut CallTree, tasks_max: usize) -> Vec<Vec<String>> {
        tree.schedule(tasks_max);
        let payload = |id| tree.calls[id].payload.clone();
        let tasks = tree.tasks.iter();
        tasks.map(|ids| ids.iter().map(payload).collect()).collect()
    }
}
