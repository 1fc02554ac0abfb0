//! Machine-readable output for `swarm logs`: one item per task.
//!
//! Invariants:
//! - Each task is printed once, after it finishes, so memory use does not grow with the job.
//! - A lost output is referenced by hash instead of inlined.
//!
//! See also: the parent module, which prints plain text and decides when to print each task.

use std::ops::Range;

use schemars::JsonSchema;
use serde::Serialize;
use swarm_api::view::{InlineOrBlobOutput, JobDetail, TaskEndState, TaskRangeListEntry};
use swarm_api::{ApiError, RemoteNodeClient};
use swarm_client::SwarmClient;
use swarm_client::selector::{stage_at, task_name};
use swarm_protocol::CapturedOutputContent;

use super::{TaskLogPrinter, is_released};
use crate::output::{CliOutputFormat, json_line};

/// Schema name for a list of [`TaskStdoutAndStderr`].
pub(crate) const LOGS_SCHEMA: &str = "swarm.logs/1";
/// Longer output is referenced by hash instead of inlined, because each JSON line is built in
/// memory.
pub(super) const INLINE_LOG_BYTES_MAX: u64 = 16 << 20;

/// The captured output of one task.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct TaskStdoutAndStderr {
    /// The task name, as `stage` or `stage[3]`.
    task: String,
    /// The name of the task's stage.
    stage: String,
    /// The task's index within its stage.
    index: u32,
    /// The task's final state.
    state: TaskEndState,
    /// A human-readable description of the task's status.
    status: String,
    /// A description of the output that was truncated; absent if nothing was.
    #[serde(skip_serializing_if = "Option::is_none")]
    truncation: Option<String>,
    /// Standard output, unless only standard error was requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    stdout: Option<InlineOrBlobOutput>,
    /// Standard error, unless only standard output was requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    stderr: Option<InlineOrBlobOutput>,
}

impl TaskLogPrinter {
    pub(super) fn begin_items(&mut self) -> Result<(), ApiError> {
        match self.options.format {
            CliOutputFormat::Json => self.write(
                format!("{{\"schema\":\"{LOGS_SCHEMA}\",\"items\":[").as_bytes(),
                0,
            ),
            _ => Ok(()),
        }
    }

    pub(super) fn end_items(&mut self) -> Result<(), ApiError> {
        if self.options.format == CliOutputFormat::Json {
            self.write(b"]}\n", 0)?;
        }
        self.flush()
    }

    pub(super) async fn print_items(
        &mut self,
        client: &SwarmClient,
        job: &JobDetail,
        run: &TaskRangeListEntry,
        tasks: Range<u32>,
        [out, err]: &[Result<(), ApiError>; 2],
    ) -> Result<(), ApiError> {
        let (stage, Some(state)) = (stage_at(job, run.stage)?, run.state) else {
            return Ok(());
        };
        for index in tasks {
            let task = task_name(stage, index);
            if self.options.format == CliOutputFormat::Id {
                self.write(format!("{task}\n").as_bytes(), 0)?;
                continue;
            }
            if let Some(truncation) = &run.truncation {
                self.first_truncated
                    .get_or_insert_with(|| format!("{task}: {truncation}"));
            }
            let stdout = self.options.stdout;
            let stderr = self.options.stderr;
            let item = TaskStdoutAndStderr {
                stdout: if stdout {
                    Some(
                        self.inline_output(client, &task, &run.stdout, run, out)
                            .await?,
                    )
                } else {
                    None
                },
                stderr: if stderr {
                    Some(
                        self.inline_output(client, &task, &run.stderr, run, err)
                            .await?,
                    )
                } else {
                    None
                },
                task,
                stage: stage.name.clone(),
                index: stage.first_index.saturating_add(index),
                state,
                status: run.status.clone(),
                truncation: run.truncation.clone(),
            };
            let line = json_line(&item)?;
            let comma = if std::mem::replace(&mut self.any_item, true) {
                ","
            } else {
                ""
            };
            match self.options.format {
                CliOutputFormat::Json => {
                    self.write(format!("{comma}{}", line.trim_end()).as_bytes(), 0)?
                }
                _ => self.write(line.as_bytes(), 0)?,
            }
        }
        Ok(())
    }

    /// Inlines a task's captured output, unless it is too large, released or lost.
    async fn inline_output(
        &mut self,
        client: &SwarmClient,
        task: &str,
        bytes: &InlineOrBlobOutput,
        run: &TaskRangeListEntry,
        prefetched: &Result<(), ApiError>,
    ) -> Result<InlineOrBlobOutput, ApiError> {
        if is_released(run, bytes) {
            self.lost.record_release(task);
            return Ok(bytes.clone());
        }
        match bytes.content()? {
            CapturedOutputContent::Blob { hash, len } if len <= INLINE_LOG_BYTES_MAX => {
                let all = match prefetched {
                    Ok(()) => client.read_blob(hash, &run.holders).await,
                    Err(error) => Err(error.clone()),
                };
                let inlined = self.lost.skip_if_lost(task, all)?.map(|all| {
                    InlineOrBlobOutput::from_content(&CapturedOutputContent::Inline(all))
                });
                Ok(inlined.unwrap_or_else(|| bytes.clone()))
            }
            _ => Ok(bytes.clone()),
        }
    }
}
