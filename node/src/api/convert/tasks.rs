//! Builds the API responses about task results.

use crate::core::reused_results::has_reused_result;
use swarm_api::Remedy;
use swarm_api::view::{
    AttemptResourceUsageView, InlineOrBlobOutput, OutputFileListEntry, TaskEndState,
    TaskRangeListEntry,
};
use swarm_protocol::lattice::{Span, TerminalTaskState};
use swarm_protocol::{AttemptStatus, DataRelease, OutputFile, Program, ResourceUsage, StageSpec};

/// Builds the API list entry for a range of consecutive tasks with the same state, in the stage at
/// index `position`.
pub(in crate::api) fn task_range_item(
    position: u16,
    stage: &StageSpec,
    span: &Span,
    release: DataRelease,
) -> TaskRangeListEntry {
    let failures = span.state.failures.len();
    let last = span.state.failures.values().next_back();
    let item = TaskRangeListEntry {
        stage: position,
        first: span.range.first,
        count: span.range.count,
        status: last
            .map(|failure| stage.describe_status(&failure.status))
            .unwrap_or_default(),
        attempts: failures,
        failed_on: last.map(|failure| failure.node.to_hex()),
        ..TaskRangeListEntry::default()
    };
    let (state, results) = match &span.state.terminal {
        None => return item,
        Some(TerminalTaskState::Cancelled) => {
            return TaskRangeListEntry {
                state: Some(TaskEndState::Cancelled),
                status: AttemptStatus::Cancelled.to_string(),
                ..item
            };
        }
        Some(TerminalTaskState::Done(results)) => (TaskEndState::Done, results),
        Some(TerminalTaskState::Exhausted(results)) => (TaskEndState::Failed, results),
    };
    let outcome = results.outcome();
    let files = stage.user_outputs(outcome).map(output_file_item).collect();
    let (outputs, failed_outputs) = if state == TaskEndState::Done {
        (files, Vec::new())
    } else {
        (Vec::new(), files)
    };
    TaskRangeListEntry {
        state: Some(state),
        status: stage.describe_status(&outcome.status),
        rejected: matches!(outcome.status, AttemptStatus::Rejected(_)),
        remedy: Remedy::for_status(&outcome.status),
        truncation: outcome.describe_truncation(),
        outputs_omitted: outcome.outputs_omitted,
        attempts: (failures + usize::from(state == TaskEndState::Done)).max(1),
        // The built-in stage that submits dynamically added tasks as a new job prints that job's
        // id. Hide this output, since the id is exposed as `JobDetail::next_generation`.
        stdout: if stage.program == Program::Expand {
            InlineOrBlobOutput::default()
        } else {
            InlineOrBlobOutput::from_content(&outcome.stdout)
        },
        stderr: InlineOrBlobOutput::from_content(&outcome.stderr),
        outputs,
        failed_outputs,
        pack_list: outcome.pack_list().map(|hash| hash.to_hex()),
        changes: outcome
            .changes
            .as_deref()
            .map(InlineOrBlobOutput::from_content),
        inline_result: outcome
            .inline_result
            .as_deref()
            .filter(|_| stage.has_inline_results())
            .map(InlineOrBlobOutput::from_content),
        discarded_files: stage.discarded_files(outcome),
        holders: results.holders().map(|node| node.to_hex()).collect(),
        released: stage
            .output_blobs(outcome)
            .filter(|blob| release.includes_output(blob.is_intermediate))
            .map(|blob| blob.hash.to_hex())
            .collect(),
        disputed: results.is_disputed(),
        usage: outcome.usage.as_deref().map(usage_view),
        producer: outcome
            .producer
            .as_ref()
            .map(|producer| producer.node.to_hex()),
        reused: has_reused_result(stage, span.range),
        by_volunteer: outcome
            .producer
            .as_ref()
            .is_some_and(|producer| producer.is_volunteer),
        ..item
    }
}

const fn usage_view(usage: &ResourceUsage) -> AttemptResourceUsageView {
    AttemptResourceUsageView {
        run_ms: usage.run_ms,
        cpu_ms: usage.cpu_ms,
        memory_bytes: usage.memory_bytes,
    }
}

fn output_file_item(file: &OutputFile) -> OutputFileListEntry {
    OutputFileListEntry {
        path: file.path.to_string(),
        hash: file.hash.to_hex(),
        len_bytes: file.len,
        executable: file.is_executable,
    }
}

#[cfg(test)]
mod tests {
    use swarm_protocol::lattice::{RecordedOutcomes, TaskState};
    use swarm_protocol::{CapturedOutputContent, Hash, Outcome, TaskIndexRange};

    use super::*;

    #[test]
    fn attempt_count_includes_the_successful_attempt() {
        let outcome = Outcome {
            stdout: CapturedOutputContent::Inline(b"hi".to_vec()),
            ..Outcome::without_output(AttemptStatus::Exited(0))
        };
        let state =
            TaskState::from_terminal(TerminalTaskState::Done(RecordedOutcomes::one(outcome, [])));
        let stage = StageSpec::plain("tile", Hash::of(b"wasm"));
        let item = task_range_item(
            2,
            &stage,
            &Span {
                range: TaskIndexRange { first: 3, count: 4 },
                state,
            },
            DataRelease::Nothing,
        );
        assert_eq!(
            (item.state, item.attempts, item.indexes()),
            (Some(TaskEndState::Done), 1, 3..7)
        );
        assert_eq!(item.stdout, InlineOrBlobOutput::Text("hi".into()));
    }
}
