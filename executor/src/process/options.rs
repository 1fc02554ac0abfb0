//! What the node gives the process backend for one stage.

use std::path::Path;
use std::time::Duration;

use swarm_protocol::{AttemptLimits, EnvName, EnvValue};

use super::SandboxedProgram;

/// The program of a `ProcessBackend`, and the resources that it may use.
pub struct ProcessBackendOptions<'a> {
    /// The program and its sandbox configuration.
    pub program: &'a SandboxedProgram,
    /// The limits on memory, captured output and files.
    pub limits: &'a AttemptLimits,
    /// The wall-clock time limit of a task.
    pub run_max: Duration,
    /// A memory reservation that grows with the task's usage. If set, it replaces the memory limit.
    pub reservation: Option<&'a dyn MemoryReservation>,
    /// Device files to expose, such as those of GPUs.
    pub devices: Vec<&'a Path>,
    /// Default environment variables, which the task's own override.
    pub default_env: Vec<(EnvName, EnvValue)>,
    /// Secrets as environment variables, which override the task's own.
    pub secret_env: &'a [(EnvName, EnvValue)],
    /// Whether the disk has free space beyond its reserve. Polled while the task runs.
    pub has_disk_space: Box<dyn Fn() -> bool + Sync + 'a>,
}

/// Memory that the caller has reserved for a task without a fixed limit.
pub trait MemoryReservation: Sync {
    /// The current size of the reservation.
    fn bytes(&self) -> u64;

    /// Tries to raise the reservation to `bytes` in total, and returns whether that succeeded. May
    /// block.
    fn grow(&self, bytes: u64) -> bool;
}
