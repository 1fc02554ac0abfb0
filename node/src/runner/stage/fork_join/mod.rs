//! Fork and join: carries a job's unfinished calls from one generation of dynamic tasks to the next.
//!
//! A task reports in [`REPORT_FILE`] which of its calls wait for children and which have returned.
//! The expansion task applies these reports to the [`CallTree`], and turns the runnable calls into
//! the first tasks of the next generation. `docs/design.md` describes the formats.
//!
//! Invariants:
//! - The tree is a blob of the generation. It is therefore replicated like any input, and no node
//!   or client holds state of its own.
//! - The tree advances only when the outcome of every task is known.
//!
//! See also: `expansion` submits the next generation. The SDKs replay the calls.

mod tree;

use std::ops::Range;

use swarm_jobfile::LIST_BYTES_MAX;
use swarm_protocol::codec::{self, DecodeError};
use swarm_protocol::lattice::{Span, TerminalTaskState};
use swarm_protocol::{
    AttemptStatus, CapturedOutputContent, Hash, JobSpec, Outcome, StageSpec, format_size,
};
use swarm_store::{BlobError, BlobStore};

use self::tree::{CallTree, CallTreeError};
use super::fetching::RequiredBlobs;

/// The output in which a task reports on its calls, with one JSON object per line.
const REPORT_FILE: &str = "swarm-calls.jsonl";
/// Limit on the encoded tree, and on all reports of a generation. Runnable calls become items, and
/// every node that runs a generation holds all its items in memory.
const CALLS_BYTES_MAX: usize = LIST_BYTES_MAX;

/// Why the calls of the next generation cannot be determined.
#[derive(Debug, thiserror::Error)]
pub(in crate::runner) enum ForkJoinError {
    #[error(
        "the arguments and results of unfinished calls exceed the limit of {}; pass less data, \
         such as positions in an input that all calls share",
        format_size(CALLS_BYTES_MAX as u64)
    )]
    TooLarge,
    #[error("the outcomes of only {known} of {count} tasks are available")]
    Incomplete { known: u64, count: u32 },
    #[error("cannot decode the job's unfinished calls")]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Tree(#[from] CallTreeError),
    #[error(transparent)]
    Blob(#[from] BlobError),
}

/// How the tasks of a finished generation ended, in task order.
pub(super) struct GenerationReports(Vec<(Range<u32>, TaskEnding)>);

enum TaskEnding {
    /// The task succeeded, and wrote this [`REPORT_FILE`].
    Reported(Hash),
    /// The task failed or wrote no report. That matters only if it ran calls of the tree.
    Unreported { reason: String },
}

/// The calls that the next generation runs.
#[derive(Default)]
pub(super) struct ScheduledCalls {
    /// The items of the generation's first tasks.
    pub(super) items: Vec<String>,
    /// The stored tree, unless all calls have finished.
    tree: Option<Hash>,
}

impl GenerationReports {
    /// Finds the reports among the outcomes of a generation, and adds the blobs that
    /// [`Self::schedule_calls`] reads to `required`.
    ///
    /// Results that a retry has reused count too: the retry has its own copy of the tree.
    pub(super) fn collect(
        spec: &JobSpec,
        spans: &[Span],
        required: &mut RequiredBlobs,
    ) -> Result<Self, ForkJoinError> {
        let stage = &spec.stages[0];
        let mut endings = Vec::new();
        let mut known = 0;
        let mut bytes = 0u64;
        for span in spans {
            let ending = match &span.state.terminal {
                None => continue,
                Some(TerminalTaskState::Cancelled) => TaskEnding::Unreported {
                    reason: AttemptStatus::Cancelled.to_string(),
                },
                Some(TerminalTaskState::Exhausted(results)) => TaskEnding::Unreported {
                    reason: describe_failure(stage, results.outcome()),
                },
                Some(TerminalTaskState::Done(results)) => {
                    let outputs = &results.outcome().outputs;
                    match outputs.iter().find(|file| &*file.path == REPORT_FILE) {
                        Some(file) => {
                            let span_bytes = file.len.saturating_mul(span.range.count.into());
                            bytes = bytes.saturating_add(span_bytes);
                            required.add(file.hash, &results.holders().collect::<Vec<_>>());
                            TaskEnding::Reported(file.hash)
                        }
                        None => TaskEnding::Unreported {
                            reason: "exited without a report on its calls".into(),
                        },
                    }
                }
            };
            known += u64::from(span.range.count);
            endings.push((span.range.indexes(), ending));
        }
        if known != u64::from(stage.count) {
            let count = stage.count;
            return Err(ForkJoinError::Incomplete { known, count });
        }
        if bytes > CALLS_BYTES_MAX as u64 {
            return Err(ForkJoinError::TooLarge);
        }
        if let Some(tree) = tree_blob(spec) {
            required.add(tree, &[]);
        }
        Ok(Self(endings))
    }

    /// The total size of the blobs that [`Self::schedule_calls`] decodes. Blocks.
    pub(super) fn encoded_bytes(
        &self,
        spec: &JobSpec,
        blobs: &BlobStore,
    ) -> Result<u64, BlobError> {
        let reports = self.0.iter().filter_map(|(_, ending)| match ending {
            TaskEnding::Reported(hash) => Some(*hash),
            TaskEnding::Unreported { .. } => None,
        });
        reports
            .chain(tree_blob(spec))
            .map(|hash| blobs.len(hash))
            .sum()
    }

    /// Applies the reports to the generation's tree, and stores the tree of the next one. Blocks.
    pub(super) fn schedule_calls(
        self,
        spec: &JobSpec,
        blobs: &BlobStore,
    ) -> Result<ScheduledCalls, ForkJoinError> {
        let read = |hash| blobs.read(hash, CALLS_BYTES_MAX as u64);
        let mut tree: CallTree = match tree_blob(spec) {
            Some(hash) => codec::decode(&read(hash)?, CALLS_BYTES_MAX)?,
            None => CallTree::default(),
        };
        let stage = &spec.stages[0];
        let number = |index| stage.options.first_index.saturating_add(index);
        let call_tasks = tree.task_count();
        let mut bytes = 0usize;
        for (tasks, ending) in self.0 {
            match ending {
                TaskEnding::Reported(hash) => {
                    let report = read(hash)?;
                    // The lengths that `collect` checked come from nodes that may be untrusted.
                    bytes = bytes.saturating_add(report.len().saturating_mul(tasks.len()));
                    if bytes > CALLS_BYTES_MAX {
                        return Err(ForkJoinError::TooLarge);
                    }
                    for index in tasks {
                        tree.on_task_succeeded(index as usize, number(index), &report)?;
                    }
                }
                TaskEnding::Unreported { reason } => {
                    for index in tasks.take_while(|index| (*index as usize) < call_tasks) {
                        let task = stage.task_name(index);
                        tree.on_task_failed(index as usize, &format!("{task}: {reason}"))?;
                    }
                }
            }
        }
        ScheduledCalls::from_tree(tree, spec, blobs)
    }
}

impl ScheduledCalls {
    fn from_tree(
        mut tree: CallTree,
        spec: &JobSpec,
        blobs: &BlobStore,
    ) -> Result<Self, ForkJoinError> {
        let tasks_max = spec.stages[0].options.fork_join.tasks_max;
        let items = tree.schedule(tasks_max.map_or(usize::MAX, |count| count as usize));
        if items.is_empty() {
            return Ok(Self::default());
        }
        let encoded = codec::encode(&tree);
        if encoded.len() > CALLS_BYTES_MAX {
            return Err(ForkJoinError::TooLarge);
        }
        let tree = Some(blobs.put(&encoded)?);
        Ok(Self { items, tree })
    }

    /// Replaces the tree in a copy of the finished generation's spec and in its blob list, from
    /// which the next generation is then derived.
    pub(super) fn hand_over(&self, spec: &mut JobSpec, job_blobs: &mut Vec<Hash>) {
        let old_tree = tree_blob(spec);
        job_blobs.retain(|hash| Some(*hash) != old_tree);
        job_blobs.extend(self.tree);
        let state = &mut spec.stages[0].options.fork_join;
        state.call_tree = self.tree;
        // Too many tasks are rejected when the generation is created.
        state.call_tasks = u32::try_from(self.items.len()).unwrap_or(u32::MAX);
    }
}

fn tree_blob(spec: &JobSpec) -> Option<Hash> {
    spec.stages[0].options.fork_join.call_tree
}

/// The status of a failed task, followed by its standard error if that is short.
fn describe_failure(stage: &StageSpec, outcome: &Outcome) -> String {
    let status = stage.describe_status(&outcome.status);
    match &outcome.stderr {
        CapturedOutputContent::Inline(stderr) if !stderr.trim_ascii().is_empty() => {
            format!("{status}\n{}", String::from_utf8_lossy(stderr.trim_ascii()))
        }
        _ => status,
    }
}
