//! A temporary node that is private to this program.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use swarm_api::{ApiError, ErrorCode};
use tempfile::TempDir;

use crate::Error;

/// How long to wait for the node to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A `swarm start` child process. Dropping it kills the node and removes its data directory.
#[derive(Debug)]
pub(crate) struct LocalNode {
    dir: TempDir,
    process: Child,
}

impl LocalNode {
    /// Starts a node. The `swarm` binary must be on the `PATH`.
    pub(crate) fn start() -> Result<Self, Error> {
        let failed = |error| {
            ApiError::with_cause(ErrorCode::Failed, "failed to run `swarm start`", &error)
                .hint("check that `swarm` is installed and on the `PATH`")
        };
        let dir = tempfile::tempdir().map_err(failed)?;
        let mut command = Command::new("swarm");
        // The user's settings could make the node join a real swarm.
        let settings = std::env::vars_os()
            .map(|(name, _)| name)
            .filter(|name| name.as_encoded_bytes().starts_with(b"SWARM_"));
        for name in settings {
            command.env_remove(name);
        }
        command
            .args([
                "--config",
                "/dev/null",
                "start",
                "--on-battery",
                "--listen",
                "127.0.0.1:0",
                "--http",
                "off",
                "--task-priority",
                "normal",
                "--data",
            ])
            .arg(dir.path().join("data"));
        let process = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(failed)?;
        let mut local = Self { dir, process };
        let deadline = Instant::now() + START_TIMEOUT;
        while !local.data_dir().join(swarm_api::SOCKET_NAME).exists() {
            if Instant::now() > deadline
                || local
                    .process
                    .try_wait()
                    .is_ok_and(|status| status.is_some())
            {
                return Err(ApiError::new(
                    ErrorCode::Unreachable,
                    "the local node failed to start",
                )
                .hint("run `swarm start` to start a node"));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(local)
    }

    pub(crate) fn data_dir(&self) -> std::path::PathBuf {
        Path::join(self.dir.path(), "data")
    }
}

impl Drop for LocalNode {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _already_exited = self.process.kill().and_then(|()| self.process.wait());
    }
}
