//! Runs the shell commands that the machine's owner gave to `swarm start`. They are trusted, and run
//! outside the sandbox.

use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use swarm_protocol::format_duration_ms;
use tokio::process::Command;

/// Why an owner's command has no exit status.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OwnerCommandError {
    #[error("cannot run `/bin/sh`")]
    Spawn(#[from] io::Error),
    #[error("the command did not finish within {}", format_duration_ms(.0.as_millis() as u64))]
    TimedOut(Duration),
}

/// Runs `line` with `/bin/sh`, and kills its process group after `time_max`. Standard error is the
/// node's.
pub(crate) async fn run_owner_command(
    line: &str,
    variables: &[(&str, String)],
    time_max: Duration,
) -> Result<ExitStatus, OwnerCommandError> {
    let mut child = Command::new("/bin/sh")
        .args(["-c", line])
        .envs(variables.iter().cloned())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .process_group(0)
        .kill_on_drop(true)
        .spawn()?;
    if let Ok(status) = tokio::time::timeout(time_max, child.wait()).await {
        return Ok(status?);
    }
    if let Some(group) = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
        let _already_exited = kill_process_group(group, Signal::KILL);
    }
    Err(OwnerCommandError::TimedOut(time_max))
}
