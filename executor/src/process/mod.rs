//! The sandbox for native commands. Each attempt, or persistent worker, gets its own.
//!
//! Invariant: programs run only if native commands are enabled, and only in a sandbox unless the
//! node's owner has chosen otherwise; see `in_place`.
//!
//! `backend` runs a task, using the other modules:
//! - `allowed` parses `--allow-commands`.
//! - `bubblewrap` finds that program, and `probe` tests whether it works.
//! - `sandbox` builds the bubblewrap command line, and `seccomp` its system call filter.
//! - `environment`, `drivers` and `host_directories` provide the mounts.
//! - `host_files` protects root-owned files if the node runs as root.
//! - `processes` starts, signals and kills the processes of a sandbox.
//! - `attempt` supervises one command until it exits; `usage` and `cgroup` measure and limit it.
//! - `capture_directory` holds the files that receive its output.
//! - `trace` records the paths that a command uses, and `network` its attempts to connect.
//! - `checkpoint` saves the files of a running command, and restores them.
//! - `persistent_worker` runs many tasks in one process, which `suspension` pauses between tasks.
//! - `workspace` runs command lines or a persistent worker in a copy of the submitter's directory.
//!
//! See also: `swarm_protocol` matches command tasks to nodes by label.

mod allowed;
mod attempt;
mod backend;
mod bubblewrap;
#[cfg_attr(
    not(target_os = "linux"),
    expect(dead_code, reason = "there are no processes to limit")
)]
mod capture_directory;
mod cgroup;
mod checkpoint;
mod discarded;
mod drivers;
mod environment;
mod file_list;
#[cfg(target_os = "linux")]
mod first_pid;
mod host_directories;
#[cfg(target_os = "linux")]
mod host_files;
mod in_place;
mod network;
mod options;
mod persistent_worker;
mod probe;
mod proc_file;
#[cfg_attr(not(target_os = "linux"), path = "processes_stub.rs")]
mod processes;
mod sandbox;
#[cfg(target_os = "linux")]
mod seccomp;
mod suspension;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;
mod trace;
mod usage;
mod workspace;

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use swarm_layers::system_fingerprint;
use swarm_protocol::workspace::WorkspacePath;
use swarm_protocol::{
    ANY_COMMAND, Argument, COMMAND_LABEL_PREFIX, CommandObstacle, ExecutableName, IN_PLACE_LABEL,
    NETWORK_LABEL, SYSTEM_LABEL, TRACING_LABEL,
};

pub use self::allowed::{AllowCommandsFlag, ParseAllowCommandsError};
pub use self::attempt::NativeCommandAttempt;
pub use self::backend::{ProcessBackend, ProcessReuseMode};
pub use self::bubblewrap::{
    BUBBLEWRAP_BUNDLE_DIRECTORY, BUBBLEWRAP_BUNDLE_LOADER, BUBBLEWRAP_BUNDLE_PROGRAM,
    find_installed_bubblewrap,
};
use self::cgroup::Cgroup;
pub use self::checkpoint::{CheckpointOptions, CheckpointStore};
pub use self::environment::EnvironmentSetupError;
use self::environment::SandboxEnvironment;
pub use self::file_list::{FileListCounter, FileListLimit, FileListTooLarge};
pub use self::host_directories::SandboxHostMount;
use self::host_directories::resolve;
pub use self::in_place::{InPlaceDirectory, InPlaceRefusal, InPlaceRequest, InPlaceStartError};
pub use self::options::{MemoryReservation, ProcessBackendOptions};
pub use self::persistent_worker::PersistentWorker;
pub use self::probe::{SandboxUnavailable, probe_sandbox};
pub use self::sandbox::TASK_INPUTS_MOUNT;
use self::sandbox::{AttemptDirs, Sandbox};
pub use self::suspension::LIMIT_CHECK_INTERVAL;
pub use self::workspace::{
    BlobLocator, ChangeArchive, LiveAccessLog, PackIndex, WORKER_DIRECTORY, WorkspaceDefinition,
    WorkspaceError, WorkspaceProgram,
};
use crate::TaskPriority;

/// The directories searched for installed programs.
const SYSTEM_BIN_DIRS: [&str; 3] = ["/usr/local/bin", "/usr/bin", "/bin"];
/// Kernel-enforced limit on a command's processes and threads. A command is killed above
/// [`usage::PROCESSES_MAX`] processes, but on a busy machine that check may come too late.
const THREADS_MAX: u32 = 1024;
/// Timeout for a program to print its version.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The reason logged for rejecting a directory whose path others could redirect.
const REDIRECTABLE_REASON: &str = "the path is inside a directory that commands can write to, \
    or contains a symbolic link that is in such a directory, is on a network file system, \
    or belongs to another user";

/// The native commands that this node offers to run.
#[derive(Debug, Default)]
pub struct OfferedCommands {
    /// `None` if native commands are disabled.
    sandbox: Option<Arc<Sandbox>>,
    /// Why the node does not run every command, with a detail that may be empty.
    obstacle: Option<(CommandObstacle, String)>,
    /// Whether a command may use the host network if its task requests it.
    pub network: bool,
    /// Host directories that are mounted for a command if its task requests them.
    pub shared_dirs: Vec<SandboxHostMount>,
}

/// A program together with the configuration of its sandbox.
#[derive(Clone, Debug)]
pub struct SandboxedProgram {
    /// `None` only for a program that runs in place on a node with `--no-sandbox`.
    sandbox: Option<Arc<Sandbox>>,
    /// Set if the program runs in the submitter's own directory.
    pub in_place: Option<Arc<InPlaceDirectory>>,
    /// The executable in the sandbox, or a name to look up in the sandbox's `PATH`.
    path: PathBuf,
    /// Whether the program may use the host network.
    network: bool,
    /// Whether the paths that it uses in a workspace are recorded.
    is_traced: bool,
    file_list_limit: FileListLimit,
    /// Whether it may try to use a network that it does not have.
    is_offline: bool,
    priority: TaskPriority,
    /// Shared host directories to mount in the sandbox.
    pub shared_dirs: Vec<SandboxHostMount>,
    /// The software that the job ships, if any.
    environment: Option<Arc<SandboxEnvironment>>,
}

impl OfferedCommands {
    /// Like [`Self::with_default_policy`], for tasks whose files are in the temporary directory.
    pub fn discover(allowed: AllowCommandsFlag, network: bool) -> Self {
        Self::with_default_policy(Some(allowed), true, network, &std::env::temp_dir())
    }

    /// Checks that the sandbox can run a task whose files are in `directory`, if commands are
    /// allowed. Blocks, for up to several minutes on a machine that is stalled.
    ///
    /// Without `--allow-commands`, native commands are enabled in a closed (invitation-only) swarm
    /// and disabled in an open one. If this node is a volunteer (an untrusted member) that did not
    /// enable them explicitly, the protocol core stops advertising them.
    pub fn with_default_policy(
        allowed: Option<AllowCommandsFlag>,
        closed: bool,
        network: bool,
        directory: &Path,
    ) -> Self {
        let disabled_by = match allowed {
            Some(AllowCommandsFlag::Disabled) => Some(CommandObstacle::Disabled),
            None if !closed => Some(CommandObstacle::OpenSwarm),
            Some(AllowCommandsFlag::Any) | None => None,
        };
        if let Some(obstacle) = disabled_by {
            return Self {
                obstacle: Some((obstacle, String::new())),
                network,
                ..Self::default()
            };
        }
        match Sandbox::find(directory) {
            Ok(sandbox) => {
                let tracing_failure = sandbox.tracing_failure.clone();
                Self {
                    obstacle: tracing_failure.map(|detail| (CommandObstacle::Untraced, detail)),
                    sandbox: Some(sandbox),
                    network,
                    ..Self::default()
                }
            }
            Err(error) => Self {
                obstacle: Some(error.obstacle()),
                ..Self::default()
            },
        }
    }

    /// Offers only to run commands in place, with all the rights of the node's user.
    pub fn without_sandbox() -> Self {
        Self {
            obstacle: Some((CommandObstacle::NoSandbox, String::new())),
            network: true,
            ..Self::default()
        }
    }

    /// Whether the node's owner has chosen to run commands without a sandbox.
    pub const fn is_unsandboxed(&self) -> bool {
        matches!(self.obstacle, Some((CommandObstacle::NoSandbox, _)))
    }

    /// Why the node does not run every command, with a detail that may be empty.
    pub fn obstacle(&self) -> Option<(CommandObstacle, &str)> {
        let (obstacle, detail) = self.obstacle.as_ref()?;
        Some((*obstacle, detail))
    }

    /// Whether native commands are enabled and the sandbox works on this machine.
    pub const fn are_enabled(&self) -> bool {
        self.sandbox.is_some()
    }

    /// Shares host directories with commands, except those that would expose the node's own files.
    pub fn share_directories(&mut self, directories: Vec<SandboxHostMount>, data_dir: &Path) {
        let writable: Vec<_> = directories
            .iter()
            .filter(|dir| dir.is_writable)
            .map(|dir| dir.resolved.clone())
            .collect();
        for directory in directories {
            let path = directory.path.display();
            if exposes_private_data(&directory, data_dir) {
                tracing::warn!(
                    "not sharing `{path}`: it would expose the home directory or the node's data"
                );
            } else if directory.is_redirectable(&writable) {
                tracing::warn!("not sharing `{path}`: {REDIRECTABLE_REASON}");
            } else {
                self.shared_dirs.push(directory);
            }
        }
    }

    /// The node labels that advertise native commands, the installed software, network access and
    /// shared directories. Blocks.
    pub fn labels(&self) -> Vec<(String, String)> {
        let mut labels = Vec::from_iter(self.shared_dirs.iter().map(host_directories::label));
        if self.are_enabled() {
            labels.push((
                format!("{COMMAND_LABEL_PREFIX}{ANY_COMMAND}"),
                String::new(),
            ));
            labels.push((SYSTEM_LABEL.to_owned(), system_fingerprint()));
        }
        if self
            .sandbox
            .as_ref()
            .is_some_and(|it| it.tracing_failure.is_none())
        {
            labels.push((TRACING_LABEL.to_owned(), String::new()));
        }
        if self.runs_in_place() {
            labels.push((IN_PLACE_LABEL.to_owned(), String::new()));
        }
        labels.extend(
            self.obstacle()
                .map(|(obstacle, detail)| obstacle.label(detail)),
        );
        if self.network {
            labels.push((NETWORK_LABEL.to_owned(), String::new()));
        }
        labels
    }

    /// Looks up an installed program by name, with or without access to the host network.
    pub fn get(&self, name: &str, network: bool) -> Option<SandboxedProgram> {
        // Accept only a plain program name. The name may come from a job's placement constraints,
        // and a path would let the job test which files exist on the host.
        let name: ExecutableName = name.parse().ok()?;
        let path = system_paths(name.as_str().as_ref()).find(|path| path.is_file())?;
        Some(SandboxedProgram::new(self.sandbox.as_ref()?, path, network))
    }

    /// A program that is looked up in the sandbox's `PATH`, for
    /// [`with_environment`](SandboxedProgram::with_environment). `None` if commands are disabled.
    pub fn get_shipped(&self, name: &ExecutableName, network: bool) -> Option<SandboxedProgram> {
        let path = name.as_str().into();
        Some(SandboxedProgram::new(self.sandbox.as_ref()?, path, network))
    }
}

impl SandboxedProgram {
    fn new(sandbox: &Arc<Sandbox>, path: PathBuf, network: bool) -> Self {
        Self::with_sandbox(Some(Arc::clone(sandbox)), path, network)
    }

    const fn with_sandbox(sandbox: Option<Arc<Sandbox>>, path: PathBuf, network: bool) -> Self {
        Self {
            sandbox,
            in_place: None,
            path,
            network,
            is_traced: false,
            file_list_limit: FileListLimit::LARGEST,
            is_offline: false,
            priority: TaskPriority::Normal,
            shared_dirs: Vec::new(),
            environment: None,
        }
    }

    /// Adds shared host directories to the program's sandbox.
    pub fn with_shared_dirs(self, shared_dirs: Vec<SandboxHostMount>) -> Self {
        Self {
            shared_dirs,
            ..self
        }
    }

    /// Sets whether the paths that the program uses in a workspace are recorded.
    pub fn with_tracing(self, is_traced: bool) -> Self {
        Self { is_traced, ..self }
    }

    /// Sets the limit for a task's access log, changes and checkpoints.
    pub fn with_file_list_limit(self, file_list_limit: FileListLimit) -> Self {
        Self {
            file_list_limit,
            ..self
        }
    }

    /// Sets whether the program is meant to carry on without the network. Otherwise an attempt to
    /// reach that fails its task.
    pub fn with_offline(self, is_offline: bool) -> Self {
        Self { is_offline, ..self }
    }

    /// Sets the priority of the program's processes.
    pub fn with_priority(self, priority: TaskPriority) -> Self {
        Self { priority, ..self }
    }

    /// Whether the program was removed from the host.
    pub fn is_uninstalled(&self) -> bool {
        self.environment.is_none() && !self.path.is_file()
    }

    /// Parses the version from the output of `--version`. Returns an empty string if there is none.
    pub fn version(&self) -> String {
        let output = self
            .probe(
                &[Argument::from_static("--version")],
                None,
                &std::env::temp_dir(),
                PROBE_TIMEOUT,
            )
            .map_or_else(|_| String::new(), |(_, output)| output);
        parse_version(&output).unwrap_or_default().to_owned()
    }

    /// The environment, if its layers replace the node's system directories.
    fn shipped_system(&self) -> Option<&SandboxEnvironment> {
        let environment = self.environment.as_deref();
        environment.filter(|environment| environment.replaces_system())
    }

    /// Whether the sandbox has a regular file at a path in a system directory.
    fn has_system_file(&self, path: &Path) -> bool {
        match self.shipped_system() {
            Some(environment) => environment.has_file(path),
            None => path.is_file(),
        }
    }

    /// The mount points of the shared directories.
    fn shared_paths(&self) -> impl Iterator<Item = WorkspacePath> {
        let paths = self.shared_dirs.iter().map(|directory| &directory.path);
        paths.filter_map(|path| WorkspacePath::new(path.as_os_str().as_bytes()).ok())
    }
}

/// Whether this process can create cgroups that account for memory. Without them, kernel buffers do
/// not count against a task's limit.
pub fn has_memory_cgroup() -> bool {
    Cgroup::create()
        .ok()
        .and_then(|cgroup| cgroup.memory_bytes(u64::MAX))
        .is_some()
}

/// The places where a system may have a program.
fn system_paths(name: &Path) -> impl Iterator<Item = PathBuf> {
    let directories = SYSTEM_BIN_DIRS.iter().map(Path::new);
    directories.map(move |directory| directory.join(name))
}

/// Where a path of the sandbox is below a directory of the host. Safe to use only if no component
/// is a symbolic link, or can be replaced with one by a task.
fn host_path(root: &Path, path: &WorkspacePath) -> PathBuf {
    let mut host_path = root.to_owned();
    host_path.extend(path.components().map(OsStr::from_bytes));
    host_path
}

fn as_path(path: &WorkspacePath) -> &Path {
    Path::new(OsStr::from_bytes(path.as_bytes()))
}

/// Whether a directory contains the home of the node's user, or any of the node's data.
fn exposes_private_data(directory: &SandboxHostMount, data_dir: &Path) -> bool {
    let directory = &directory.resolved;
    let data_dir = resolve(data_dir);
    let has_home = std::env::home_dir().is_some_and(|home| resolve(&home).starts_with(directory));
    has_home || data_dir.starts_with(directory) || directory.starts_with(&data_dir)
}

/// Extracts the first version-like token, such as `5.1.6` from `ffmpeg version 5.1.6-0+deb12u1`.
fn parse_version(text: &str) -> Option<&str> {
    let words = text
        .split(|c: char| !(c.is_ascii_digit() || c == '.'))
        .map(|word| word.trim_end_matches('.'));
    words
        .into_iter()
        .find(|word| word.starts_with(|c: char| c.is_ascii_digit()) && word.contains('.'))
}

/// Names of the files in an attempt's directory that capture stdout and stderr.
const CAPTURE_FILES: [&str; 2] = ["stdout", "stderr"];

fn create_capture_files(dir: &Path) -> io::Result<[Arc<File>; 2]> {
    let create = |name| {
        File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .open(dir.join(name))
            .map(Arc::new)
    };
    let [stdout, stderr] = CAPTURE_FILES.map(create);
    Ok([stdout?, stderr?])
}
