//! Results that a job reuses from earlier jobs. They are stored in one of the job's
//! blobs, and stand in for the results of skipped tasks.
//!
//! See also: the job spec lists each stage's skipped tasks; `handle::reuse` creates the blob.

use swarm_protocol::lattice::{Segment, ShardTaskStates, Span};
use swarm_protocol::{StageSpec, TaskIndexRange};

/// The maximum encoded size of the reused results, which is enough for a few million short ones.
pub(crate) const REUSED_RESULTS_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The results reused from the original job, keyed by stage index.
pub(crate) type ReusedResults = Vec<(u16, Segment)>;

/// Replaces the state of the skipped tasks in `spans` with their reused results.
pub(crate) fn apply_reused_results(
    stage: &StageSpec,
    stage_index: u16,
    tasks: TaskIndexRange,
    spans: Vec<Span>,
    reused: &ReusedResults,
) -> Vec<Span> {
    let mut merged = ShardTaskStates::default();
    let skipped = skipped_in(stage, tasks);
    for span in spans {
        merged.join(&without_skipped(&span, &skipped));
    }
    let segments = reused
        .iter()
        .filter(|(index, _)| *index == stage_index)
        .flat_map(|(_, segment)| segment);
    for span in segments.filter(|span| span.range.intersection(tasks).is_some()) {
        let first = skipped.partition_point(|range| range.end() <= span.range.first);
        let within = skipped[first..]
            .iter()
            .map_while(|range| span.range.intersection(*range));
        let to_span = |range| Span {
            range,
            state: span.state.clone(),
        };
        merged.join(&within.map(to_span).collect::<Segment>());
    }
    merged.spans().collect()
}

/// Whether the results of any of these tasks come from an earlier job.
pub(crate) fn has_reused_result(stage: &StageSpec, tasks: TaskIndexRange) -> bool {
    let skipped = &stage.options.skip;
    let position = skipped.partition_point(|range| range.end() <= tasks.first);
    skipped
        .get(position)
        .is_some_and(|range| range.first < tasks.end())
}

/// Returns the stage's skipped ranges within `tasks`, sorted.
fn skipped_in(stage: &StageSpec, tasks: TaskIndexRange) -> Vec<TaskIndexRange> {
    let mut skipped: Vec<TaskIndexRange> = stage
        .options
        .skip
        .iter()
        .filter_map(|range| range.intersection(tasks))
        .collect();
    skipped.sort_unstable_by_key(|range| range.first);
    skipped
}

/// Returns the parts of `span` (consecutive tasks with the same state) outside `skipped`, the task
/// ranges that a retried job does not rerun.
fn without_skipped(span: &Span, skipped: &[TaskIndexRange]) -> Segment {
    let mut parts = Segment::new();
    let mut cursor = span.range.first;
    let mut push = |first: u32, end: u32| {
        if first < end {
            parts.push(Span {
                range: TaskIndexRange {
                    first,
                    count: end - first,
                },
                state: span.state.clone(),
            });
        }
    };
    for range in skipped
        .iter()
        .filter_map(|range| range.intersection(span.range))
    {
        push(cursor, range.first);
        cursor = range.end();
    }
    push(cursor, span.range.end());
    parts
}

#[cfg(test)]
mod tests {
    use swarm_protocol::lattice::{RecordedOutcomes, TaskState, TerminalTaskState};
    use swarm_protocol::{AttemptStatus, CapturedOutputContent, Hash, Outcome, StageOptions};

    use super::*;

    fn done_span(first: u32, count: u32, line: &str) -> Span {
        let stdout = CapturedOutputContent::Inline(line.into());
        let outcome = Outcome {
            stdout,
            ..Outcome::without_output(AttemptStatus::Exited(0))
        };
        Span {
            range: TaskIndexRange { first, count },
            state: TaskState::from_terminal(TerminalTaskState::Done(RecordedOutcomes::one(
                outcome,
                [],
            ))),
        }
    }

    #[test]
    fn skipped_tasks_get_the_reused_results() {
        let skip = vec![
            TaskIndexRange { first: 0, count: 3 },
            TaskIndexRange { first: 5, count: 5 },
        ];
        let options = StageOptions {
            skip,
            ..StageOptions::default()
        };
        let stage = StageSpec {
            count: 10,
            options,
            ..StageSpec::plain("a", Hash::of(b""))
        };
        let reused = vec![
            (1, vec![done_span(0, 10, "other")]),
            (0, vec![done_span(0, 10, "old")]),
        ];
        let tasks = TaskIndexRange {
            first: 0,
            count: 10,
        };
        let spans = apply_reused_results(&stage, 0, tasks, vec![done_span(0, 10, "new")], &reused);
        assert_eq!(
            spans,
            [
                done_span(0, 3, "old"),
                done_span(3, 2, "new"),
                done_span(5, 5, "old")
            ]
        );
    }
}
