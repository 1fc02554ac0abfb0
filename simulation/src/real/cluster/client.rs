//! A client for one node, using the `swarm` CLI or the Unix socket in the node's data directory.
//!
//! Invariant: every request has a deadline, because a node may be paused in the middle of a
//! response.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::de::DeserializeOwned;
use swarm_api::view::SubmitResponse;
use swarm_api::{ApiError, RemoteNodeClient};

use super::{ApiConnection, TestClusterError, wait_until};

/// A client for one node. Cheap to clone, and usable whether or not the node is running.
#[derive(Clone, Debug)]
pub(super) struct NodeClient {
    program: PathBuf,
    data_dir: PathBuf,
    /// The path prefix of the files that capture command output. Files are used because a pipe
    /// could fill up.
    output_prefix: PathBuf,
    command_count: Arc<AtomicU64>,
    /// The directory in which commands run, if not the current one.
    working_dir: Option<PathBuf>,
}

/// The captured output and exit code of a `swarm` command.
#[derive(Clone, Debug)]
pub struct CommandOutput {
    /// The command line, for error messages.
    pub command: String,
    /// The exit code, or `None` if the command was killed by a signal.
    pub code: Option<i32>,
    pub stdout: Vec<u8>,
    pub stderr: String,
}

impl NodeClient {
    pub(super) fn new(program: &Path, data_dir: &Path) -> Self {
        Self {
            program: program.into(),
            data_dir: data_dir.into(),
            output_prefix: data_dir.into(),
            command_count: Arc::default(),
            working_dir: None,
        }
    }

    /// Returns a client whose commands run in `dir`, with a cache of their own.
    pub(super) fn in_directory(&self, dir: &Path) -> Self {
        Self {
            working_dir: Some(dir.into()),
            ..self.clone()
        }
    }

    /// Runs `swarm --node DIR …` and returns its output. The command is killed after `timeout`.
    pub(super) fn run<S: AsRef<OsStr>>(
        &self,
        args: &[S],
        timeout: Duration,
    ) -> Result<CommandOutput, TestClusterError> {
        let number = self.command_count.fetch_add(1, Ordering::Relaxed);
        let [out, err] = ["out", "err"].map(|kind| {
            self.output_prefix
                .with_extension(format!("command-{number}.{kind}"))
        });
        let mut command = Command::new(&self.program);
        command.arg("--node").arg(&self.data_dir).args(args);
        if let Some(dir) = &self.working_dir {
            let cache_dir = self.output_prefix.with_extension("cache");
            command.current_dir(dir).env("XDG_CACHE_HOME", cache_dir);
        }
        command
            .stdin(Stdio::null())
            .stdout(create(&out)?)
            .stderr(create(&err)?);
        let command_line = format_command_line(&command);
        let mut child = KillOnDrop(
            command
                .spawn()
                .map_err(TestClusterError::io("start", &self.program))?,
        );
        let status = wait_until(&format!("`{command_line}` to exit"), timeout, || {
            child
                .0
                .try_wait()
                .map_err(TestClusterError::io("wait for", &self.program))
        });
        let stdout = read_and_remove(&out)?;
        let stderr = String::from_utf8_lossy(&read_and_remove(&err)?).into_owned();
        Ok(CommandOutput {
            command: command_line,
            code: status?.code(),
            stdout,
            stderr,
        })
    }

    /// Submits a job file and returns the job's full id.
    pub(super) fn submit(
        &self,
        file: &Path,
        timeout: Duration,
    ) -> Result<String, TestClusterError> {
        let args = [
            OsStr::new("submit"),
            file.as_os_str(),
            OsStr::new("-o"),
            OsStr::new("json"),
        ];
        Ok(self.run(&args, timeout)?.json::<SubmitResponse>()?.job)
    }

    /// Sends an API request over a new connection, since the node may have restarted since the last
    /// one.
    pub(super) fn request<T>(
        &self,
        send: impl AsyncFnOnce(&RemoteNodeClient) -> Result<T, ApiError>,
    ) -> Result<T, TestClusterError> {
        ApiConnection::open(&self.data_dir)?.request(send)
    }
}

impl CommandOutput {
    /// Returns the output if the command succeeded, and an error otherwise.
    pub fn ensure_success(self) -> Result<Self, TestClusterError> {
        if self.code == Some(0) {
            return Ok(self);
        }
        Err(TestClusterError::CommandFailed {
            command: self.command,
            code: self.code,
            stderr: self.stderr.trim().into(),
        })
    }

    /// Checks that the command succeeded and parses its stdout as JSON.
    pub fn json<T: DeserializeOwned>(self) -> Result<T, TestClusterError> {
        let Self {
            command, stdout, ..
        } = self.ensure_success()?;
        let stdout_text = || String::from_utf8_lossy(&stdout).into();
        serde_json::from_slice(&stdout).map_err(|source| TestClusterError::InvalidJson {
            command,
            output: stdout_text(),
            source,
        })
    }
}

/// A child process that is killed on drop.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // Both calls fail only if the process has already exited, which is the usual case.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn format_command_line(command: &Command) -> String {
    let args = command.get_args().map(OsStr::to_string_lossy);
    ["swarm".into()]
        .into_iter()
        .chain(args)
        .collect::<Vec<_>>()
        .join(" ")
}

fn create(path: &Path) -> Result<File, TestClusterError> {
    File::create(path).map_err(TestClusterError::io("create", path))
}

/// Reads a file and removes it.
fn read_and_remove(path: &Path) -> Result<Vec<u8>, TestClusterError> {
    let bytes = fs::read(path).map_err(TestClusterError::io("read", path))?;
    fs::remove_file(path).map_err(TestClusterError::io("remove", path))?;
    Ok(bytes)
}
