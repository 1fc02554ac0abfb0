//! API response types for tasks: their results, where they run, and their output.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use swarm_protocol::CapturedOutputContent;

use super::parse_hash;
use crate::{ApiError, ErrorCode};

/// Schema id of a list of [`TaskItemLabel`].
pub const ITEM_LABELS_SCHEMA: &str = "swarm.item-labels/1";

/// What one task of a stage works on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TaskItemLabel {
    /// The task's position in its stage, from 0.
    pub task: u32,
    /// The start of its item, such as `in/cat.png`, or its matrix values, such as `x = 1, y = 2`.
    pub label: String,
}

/// A range of consecutive tasks of one stage with the same result. Each line of the task list is
/// one such range.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TaskRangeListEntry {
    /// Index of the stage.
    pub stage: u16,
    /// The first task's index in the stage.
    pub first: u32,
    /// Number of tasks in the range.
    pub count: u32,
    /// The tasks' terminal state. Absent if they have not finished.
    pub state: Option<TaskEndState>,
    /// The human-readable status of the recorded outcome, or of the last failed attempt if there is
    /// no outcome.
    pub status: String,
    /// A change to the job's settings that would fix the recorded failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<crate::Remedy>,
    /// Describes which output was truncated. Absent if all output was kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub truncation: Option<String>,
    /// Number of output files that were not kept, which `truncation` also mentions.
    #[serde(default, skip_serializing_if = "super::jobs::is_zero")]
    pub outputs_omitted: u32,
    /// Number of attempts known to have finished.
    pub attempts: usize,
    /// Whether the tasks have failed without starting, because their nodes could not prepare them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rejected: bool,
    /// The id of the node that ran the last failed attempt. Absent if no attempt failed.
    pub failed_on: Option<String>,
    /// The captured standard output.
    pub stdout: InlineOrBlobOutput,
    /// The captured standard error.
    pub stderr: InlineOrBlobOutput,
    /// The declared output files that the task wrote, if it succeeded.
    pub outputs: Vec<OutputFileListEntry>,
    /// The output files of a failed task that ran in a persistent worker.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_outputs: Vec<OutputFileListEntry>,
    /// Set if the task wrote more than 1,000 files. The outputs below `.swarm-packed-outputs/` are then
    /// packs of those files, and this is the hash of their list. The routes below
    /// `/v1/jobs/{id}/outputs` serve the files themselves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pack_list: Option<String>,
    /// The change archive of a task that ran in a workspace, whether or not it succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changes: Option<InlineOrBlobOutput>,
    /// The file `swarm-result` of a persistent worker in a workspace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inline_result: Option<InlineOrBlobOutput>,
    /// Up to three files that a command left outside `/out`, and that may be results.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub discarded_files: Vec<String>,
    /// The ids of the nodes that store the result's blobs.
    pub holders: Vec<String>,
    /// The hashes of the result's blobs that were deleted to free disk space.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub released: Vec<String>,
    /// Whether different attempts produced different results.
    pub disputed: bool,
    /// Resource usage of the recorded attempt, if it ran a command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<AttemptResourceUsageView>,
    /// The id of the node that produced the result (64 hex digits).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub producer: Option<String>,
    /// Whether a volunteer produced the result, which makes it untrusted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub by_volunteer: bool,
    /// Whether the result was taken from an earlier job.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reused: bool,
}

/// The resource usage of one attempt.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct AttemptResourceUsageView {
    /// Wall-clock time in milliseconds.
    pub run_ms: u64,
    /// CPU time in milliseconds.
    pub cpu_ms: u64,
    /// Peak measured memory in bytes, or 0 if the attempt finished before the first sample.
    pub memory_bytes: u64,
}

/// A task as listed by `swarm show --tasks`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TaskListEntry {
    /// The task name, as `stage` or `stage[3]`.
    pub task: String,
    /// A human-readable description of the task's status.
    pub status: String,
    /// The number of finished attempts.
    pub attempts: usize,
    /// The node that ran the recorded attempt, or else the last failed one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The name of that node, if it is still a member of the swarm.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
    /// The task's item, if its stage has a list of items. Long items are abbreviated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub item: Option<String>,
    /// The run time of a native command, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run_ms: Option<u64>,
    /// The peak memory use of a native command, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
}

/// The terminal state of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TaskEndState {
    /// The task succeeded.
    Done,
    /// The task failed permanently.
    Failed,
    /// The job was stopped before the task finished.
    Cancelled,
}

impl TaskRangeListEntry {
    /// The indexes of the tasks.
    pub fn indexes(&self) -> std::ops::Range<u32> {
        self.first..self.first.saturating_add(self.count)
    }
}

/// Captured output of a task, either inline or as a blob reference.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum InlineOrBlobOutput {
    /// Short UTF-8 output, inline.
    Text(String),
    /// Short binary output, inline and hex-encoded.
    Hex(String),
    /// Long output, stored as a blob.
    Blob {
        /// The blob's BLAKE3 hash (64 hex digits).
        hash: String,
        /// The blob's size in bytes.
        len_bytes: u64,
    },
}

impl Default for InlineOrBlobOutput {
    fn default() -> Self {
        Self::Text(String::new())
    }
}

impl InlineOrBlobOutput {
    pub fn from_content(content: &CapturedOutputContent) -> Self {
        match content {
            CapturedOutputContent::Blob { hash, len } => Self::Blob {
                hash: hash.to_hex(),
                len_bytes: *len,
            },
            CapturedOutputContent::Inline(bytes) => match std::str::from_utf8(bytes) {
                Ok(text) => Self::Text(text.into()),
                Err(_) => Self::Hex(hex::encode(bytes)),
            },
        }
    }

    /// Decodes the output into inline bytes or a blob reference.
    pub fn content(&self) -> Result<CapturedOutputContent, ApiError> {
        let invalid = |error| {
            ApiError::with_cause(
                ErrorCode::Bug,
                "invalid hex data in the node's response",
                &error,
            )
        };
        Ok(match self {
            Self::Text(text) => CapturedOutputContent::Inline(text.clone().into_bytes()),
            Self::Hex(digits) => {
                CapturedOutputContent::Inline(hex::decode(digits).map_err(invalid)?)
            }
            Self::Blob { hash, len_bytes } => CapturedOutputContent::Blob {
                hash: parse_hash(hash)?,
                len: *len_bytes,
            },
        })
    }
}

/// A declared output file that a task wrote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OutputFileListEntry {
    /// The file's path, relative to `/out`.
    pub path: String,
    /// The file's BLAKE3 hash (64 hex digits).
    pub hash: String,
    /// The file's size in bytes.
    pub len_bytes: u64,
    /// Whether the file is executable.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub executable: bool,
}

/// Schema id of a list of [`RunningTask`].
pub const RUNNING_SCHEMA: &str = "swarm.running/1";

/// A task that is currently leased to a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RunningTask {
    /// The task's index in its stage.
    pub task: u32,
    /// The id of the node that runs the task (64 hex digits).
    pub node: String,
}

/// The maximum number of bytes per output stream in one log chunk.
pub const LOG_CHUNK_BYTES_MAX: usize = 32 << 10;

/// What a running task may have missed so far.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LiveAccessesResponse {
    /// Part of its access log, in CBOR. Absent unless it is a traced command that is running.
    pub log: Option<InlineOrBlobOutput>,
}

/// New output of a running task since the requested offsets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LogChunkResponse {
    /// Whether the task is currently running.
    pub runs: bool,
    /// The id of the node that runs the task (64 hex digits). If it changes, the task has restarted
    /// from the beginning.
    #[serde(default)]
    pub node: Option<String>,
    /// New standard output.
    pub stdout: InlineOrBlobOutput,
    /// New standard error.
    pub stderr: InlineOrBlobOutput,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_output_round_trips_through_json() {
        for content in [
            CapturedOutputContent::Inline(b"plain\n".to_vec()),
            CapturedOutputContent::Inline(vec![0xff, 0, 1]),
            CapturedOutputContent::EMPTY,
        ] {
            let json = serde_json::to_string(&InlineOrBlobOutput::from_content(&content)).unwrap();
            assert_eq!(
                serde_json::from_str::<InlineOrBlobOutput>(&json)
                    .unwrap()
                    .content()
                    .unwrap(),
                content,
                "{json}"
            );
        }
    }
}
