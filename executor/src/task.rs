//! A backend's input and output types: a staged task, and its result.
//!
//! Paths are relative to [`TaskDirectories::dir`](crate::TaskDirectories::dir).

use crate::CheckpointOptions;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use swarm_protocol::workspace::WorkspaceTask;
use swarm_protocol::{Argument, AttemptStatus, EnvName, EnvValue, Hash};

/// The arguments, environment and inputs for one run of a task.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TaskInvocation {
    /// The command-line arguments, starting with the program name.
    pub args: Vec<Argument>,
    /// The complete set of environment variables.
    pub env: Vec<(EnvName, EnvValue)>,
    /// The source of the task's standard input.
    pub stdin: TaskStdin,
    /// The directory that the guest sees read-only as `/in`. It must not change while the task
    /// runs.
    pub in_dir: Option<PathBuf>,
    /// The directory that the guest sees as `/out`. The node checks its size when the task
    /// finishes. Until then the guest may write four times
    /// [`AttemptLimits::outputs_bytes_max`](swarm_protocol::AttemptLimits::outputs_bytes_max).
    pub out_dir: Option<PathBuf>,
    /// The directory that a module sees as `/`, in place of a temporary one.
    pub working_dir: Option<PathBuf>,
    /// The seed of the guest's random numbers.
    pub seed: Hash,
    /// When the guest's clock starts. `None` is 1 January 2000.
    pub clock_start_unix_s: Option<u64>,
    /// The commands and files of a task that runs in a workspace. Commands use no other field.
    #[serde(skip)]
    pub workspace_task: Option<Arc<WorkspaceTask>>,
    /// Set if a command is checkpointed. Ignored for a persistent worker, and for a task with several
    /// command lines.
    #[serde(skip)]
    pub checkpoints: Option<Box<CheckpointOptions>>,
}

/// The source of a task's standard input.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum TaskStdin {
    /// An inline string.
    Text(String),
    /// The contents of a file.
    File(PathBuf),
}

/// The result of running one task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishedTask {
    /// The final status of the attempt.
    pub status: AttemptStatus,
    /// How much standard output and standard error was captured, in that order.
    pub captured: [CapturedStreamSize; 2],
}

/// How much a task appended to the capture file for standard output or standard error.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CapturedStreamSize {
    /// The number of bytes captured.
    pub len: u64,
    /// Whether the output exceeded the limit and was truncated.
    pub is_truncated: bool,
}

/// The region of a capture file that belongs to one task. Reading from it advances the region's
/// start.
#[derive(Clone, Debug)]
pub struct CaptureFileRegion {
    /// The file that receives the output, possibly of several tasks in a row.
    pub file: Arc<File>,
    /// The file position of the next read.
    pub offset: u64,
    /// The maximum number of bytes left to read.
    pub len: u64,
}

impl Read for CaptureFileRegion {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let max = usize::try_from(self.len).map_or(buffer.len(), |len| len.min(buffer.len()));
        let read = self.file.read_at(&mut buffer[..max], self.offset)?;
        (self.offset, self.len) = (self.offset + read as u64, self.len - read as u64);
        Ok(read)
    }
}
