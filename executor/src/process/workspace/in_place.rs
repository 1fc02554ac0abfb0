//! Runs a task in the submitter's own directory, in a sandbox or without one.
//!
//! Its changes take effect at once, and cannot be withheld afterwards. So a sandboxed task is killed
//! before it finds nothing at a user's path where the node has something.
//!
//! See also: `process::in_place` decides whether a job may use a directory.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::{fs, io};

use swarm_protocol::workspace::{
    AccessKinds, InvalidWorkspace, WorkspaceCommand, WorkspacePath, WorkspaceReport, WorkspaceTask,
};
use swarm_protocol::{Argument, AttemptStatus, EnvName, EnvValue};

use super::root::WorkspaceRoot;
use super::run::{CommandLog, now};
use super::sandbox::{BACKGROUND_SECONDS_MAX, SHELL_VARIABLES, sandbox_user, variables};
use super::{
    ChangeArchive, WORKER_DIRECTORY, WorkspaceError, WorkspaceProgram, WorkspaceTaskRunner,
};
use crate::process::persistent_worker::task_request;
use crate::process::processes::SandboxCommand;
use crate::process::sandbox::{TEMPORARY_DIRECTORIES, variable};
use crate::process::trace::AccessRecorder;
use crate::process::{InPlaceDirectory, SandboxedProgram, as_path, system_paths};
use crate::task::{FinishedTask, TaskInvocation};

/// `$TMPDIR` in a sandbox, unless the user has set one. Files that a task leaves there are discarded.
const SCRATCH_MOUNT: &str = "/run/swarm/tmp";
/// The kinds of access that merely pass through a directory.
const PASSING: AccessKinds = AccessKinds::LOOKED_UP
    .union(AccessKinds::INSPECTED)
    .union(AccessKinds::VIA_PROJECT_LINK);

impl WorkspaceTaskRunner<'_> {
    /// Returns the task's status, and for command lines an archive that has only their report.
    pub(super) fn run_in_place(
        &mut self,
        directory: &InPlaceDirectory,
        task: &WorkspaceTask,
        invocation: &TaskInvocation,
    ) -> Result<(FinishedTask, Option<ChangeArchive>), WorkspaceError> {
        let working_directory = &self.definition.manifest.working_directory;
        if as_path(working_directory) != directory.path {
            return Err(InvalidWorkspace::SystemPath(working_directory.clone()).into());
        }
        if self.definition.program() == WorkspaceProgram::PersistentWorker {
            return Ok((self.send_to_worker_in_place(invocation)?, None));
        }
        let started = now();
        let log = self.run_commands(task, Self::run_command_in_place)?;
        if let Some(status) = log.interruption() {
            return Ok((self.finished_with(status.clone())?, None));
        }
        let status = log.first_failure().unwrap_or(AttemptStatus::Exited(0));
        let report = WorkspaceReport {
            commands: log.reports,
            started,
            finished: now(),
            ..WorkspaceReport::default()
        };
        let root = WorkspaceRoot::open(&self.worker.dirs.temporary)?;
        let (status, archive) = self.archive(status, report, root)?;
        Ok((self.finished_with(status)?, archive))
    }

    fn run_command_in_place(
        &mut self,
        command: &WorkspaceCommand,
        slot_number: usize,
        _log: &mut CommandLog,
    ) -> Result<AttemptStatus, WorkspaceError> {
        if self.attempt.is_stopped() {
            return Ok(AttemptStatus::Cancelled);
        }
        let own_variables = self.command_variables(command, slot_number);
        let line = OsStr::from_bytes(&command.render(slot_number)).to_owned();
        let supervised =
            self.supervised_command(&own_variables, &["-c".into(), "--".into(), line])?;
        let recorder = supervised.recorder.clone();
        let stdin = command
            .stdin
            .map(|blob| fs::File::open((self.blobs)(blob.hash)?));
        let finished =
            self.attempt
                .run(supervised, stdin.transpose()?, self.output, &self.limits)?;
        let finished = self.check_isolation(finished, recorder.as_deref())?;
        Ok(self.truncation_status(&finished).unwrap_or(finished.status))
    }

    fn send_to_worker_in_place(
        &mut self,
        invocation: &TaskInvocation,
    ) -> Result<FinishedTask, WorkspaceError> {
        let root = self
            .options
            .program
            .worker_root(self.worker.dirs.outputs.parent());
        let request = task_request(&root, invocation)?;
        let mut finished = None;
        if self.worker.is_running() {
            finished = self.send(&request)?;
        }
        if finished.is_none() {
            self.worker.stop();
            let arguments = invocation.args.iter().skip(1); // the first is the task's name
            let arguments = Vec::from_iter(arguments.map(Argument::as_str).map(OsString::from));
            let supervised = self.supervised_command(&invocation.env, &arguments)?;
            self.worker
                .hidden_path_guard
                .clone_from(&supervised.recorder);
            self.worker.start(supervised)?;
            finished = self.send(&request)?;
        }
        let mut finished = finished
            .ok_or_else(|| WorkspaceError::Startup("the worker exited early".to_owned()))?;
        if let Some(network) = &self.worker.network {
            finished = network.fail_if_attempted(finished)?;
        }
        let finished = self.check_isolation(finished, self.worker.hidden_path_guard.as_deref())?;
        if !matches!(finished.status, AttemptStatus::Exited(_)) {
            self.worker.stop();
        }
        Ok(finished)
    }

    /// Fails a task whose result may differ because of its sandbox.
    fn check_isolation(
        &self,
        mut finished: FinishedTask,
        guard: Option<&AccessRecorder>,
    ) -> io::Result<FinishedTask> {
        let Some(guard) = guard else {
            return Ok(finished);
        };
        let temporary = &self.worker.dirs.temporary;
        let violation = if let Some(path) = guard.forbidden_path() {
            format!(
                "was killed when it used `{path}`, which this node hides from it; start the node \
                 with `--allow-folder` for it, or with `--no-sandbox`"
            )
        } else if guard.is_incomplete() {
            "used paths that this node could not check".to_owned()
        } else if let Some(file) = find_file(temporary)?.filter(|_| is_exit(&finished.status)) {
            let name = file.strip_prefix(temporary).unwrap_or(&file).display();
            format!(
                "left `{name}` in `/tmp` or `/var/tmp`, which are private to its sandbox; write it to the working directory"
            )
        } else {
            return Ok(finished);
        };
        if finished.status != AttemptStatus::Cancelled {
            finished.status = AttemptStatus::WorkspaceViolation(violation);
        }
        Ok(finished)
    }

    /// Builds the command that runs the program with these arguments under `supervisor.bash`.
    fn supervised_command(
        &self,
        own_variables: &[(EnvName, EnvValue)],
        arguments: &[OsString],
    ) -> Result<SandboxCommand, WorkspaceError> {
        let (program, manifest) = (self.options.program, &self.definition.manifest);
        let bash = system_paths("bash".as_ref()).find(|path| path.is_file());
        let bash =
            bash.ok_or_else(|| WorkspaceError::Startup("bash is not installed".to_owned()))?;
        let (shell_variables, submitted): (Vec<_>, Vec<_>) =
            variables(&manifest.variables, program)
                .into_iter()
                .partition(|(name, _)| SHELL_VARIABLES.contains(&name.as_str()));
        let mut all_variables = [
            &self.options.default_env[..],
            &submitted,
            own_variables,
            self.options.secret_env,
        ]
        .concat();
        program.complete_search_paths(&mut all_variables, &[])?;
        let directory = as_path(&manifest.working_directory).as_os_str();
        let mut logical_directory = directory;
        let (mut supervised, gate) = if program.sandbox.is_some() {
            if variable(&manifest.variables, "TMPDIR").is_none() {
                let scratch = EnvValue::from_static(SCRATCH_MOUNT);
                all_variables.push((EnvName::from_static("TMPDIR"), scratch));
            }
            let mut sandboxed = self.mount_in_place()?;
            sandboxed.set_env(&all_variables)?;
            sandboxed.command.args(["--chdir", "/", "--"]).arg(&bash);
            (sandboxed, String::new())
        } else {
            self.link_worker_directories()?;
            logical_directory = variable(&manifest.variables, "PWD").map_or(directory, OsStr::new);
            let (mut unsandboxed, gate) = SandboxCommand::without_sandbox(Command::new(&bash))?;
            unsandboxed.priority = program.priority;
            unsandboxed.set_env(&all_variables)?;
            unsandboxed.command.current_dir("/");
            (unsandboxed, gate.to_string())
        };
        supervised.set_umask(manifest.umask & 0o777);
        let command = &mut supervised.command;
        command
            .args(["-p", "-c", include_str!("supervisor.bash")])
            .arg(&bash);
        command.args([gate, BACKGROUND_SECONDS_MAX.to_string()]);
        command.args([directory, logical_directory]);
        if !shell_variables.is_empty() {
            let assignments = shell_variables
                .iter()
                .map(|(name, value)| format!("{}={}", name.as_str(), value.as_str()));
            command.arg("/usr/bin/env").args(assignments);
        }
        command.arg(&program.path).args(arguments);
        Ok(supervised)
    }

    fn mount_in_place(&self) -> Result<SandboxCommand, WorkspaceError> {
        let (program, manifest) = (self.options.program, &self.definition.manifest);
        let dirs = &self.worker.dirs;
        // bubblewrap must not create a mount point through a symbolic link of an earlier command.
        fs::remove_dir_all(&dirs.temporary)?;
        fs::create_dir(&dirs.temporary)?;
        let scratch = dirs.temporary.with_file_name("scratch");
        fs::create_dir_all(&scratch)?;

        let home = manifest.home.as_ref().map(ToString::to_string);
        let mut sandboxed =
            program.begin_command(dirs, &sandbox_user(manifest, home.as_deref()))?;
        sandboxed.recorder = Some(Arc::new(program.hidden_path_guard()));
        let command = &mut sandboxed.command;
        for file in &manifest.system_files {
            let source = (self.blobs)(file.content.hash)?;
            command
                .arg("--ro-bind")
                .arg(source)
                .arg(as_path(&file.path));
        }
        if self.definition.program() == WorkspaceProgram::PersistentWorker {
            dirs.mount_task_directories(command, WORKER_DIRECTORY);
        }
        command.arg("--bind").arg(scratch).arg(SCRATCH_MOUNT);
        for directory in TEMPORARY_DIRECTORIES {
            command.arg("--bind").arg(&dirs.temporary).arg(directory);
        }
        let memory_bytes = self.options.limits.memory_bytes_max;
        program.finish_mounts(&mut sandboxed, &self.options.devices, memory_bytes)?;
        Ok(sandboxed)
    }

    /// Without mounts, a persistent worker finds its shared inputs through a link.
    fn link_worker_directories(&self) -> io::Result<()> {
        let dirs = &self.worker.dirs;
        let link = dirs.outputs.with_file_name("in");
        match &dirs.inputs {
            Some(inputs) if !link.is_symlink() => symlink(inputs, link),
            _ => Ok(()),
        }
    }
}

impl SandboxedProgram {
    /// The parent of a persistent worker's `/in`, `/out` and `/tasks`, as the worker sees it in a
    /// workspace. `host_directory` is where they are on the node.
    pub fn worker_root(&self, host_directory: Option<&Path>) -> String {
        match host_directory.filter(|_| self.sandbox.is_none()) {
            Some(directory) => directory.to_string_lossy().into_owned(),
            None => WORKER_DIRECTORY.to_owned(),
        }
    }

    /// Returns a recorder that forbids the paths at which the sandbox differs from the node.
    fn hidden_path_guard(&self) -> AccessRecorder {
        let to_workspace_path =
            |path: &PathBuf| WorkspacePath::new(path.as_os_str().as_bytes()).ok();
        let hidden = Vec::from_iter(self.in_place.iter().flat_map(|it| it.hidden.clone()));
        let mut mount_points = Vec::from_iter(self.shared_dirs.iter().map(|it| it.path.clone()));
        mount_points.extend(TEMPORARY_DIRECTORIES.map(PathBuf::from));
        mount_points.extend(
            [PathBuf::from(SCRATCH_MOUNT)]
                .into_iter()
                .chain(hidden.clone()),
        );
        let is_forbidden = move |path: &WorkspacePath, kinds: AccessKinds| {
            let path = as_path(path);
            let is_on_the_way = mount_points.iter().any(|it| it.starts_with(path));
            let is_temporary = TEMPORARY_DIRECTORIES.iter().any(|it| path.starts_with(it));
            let is_written = kinds.intersects(AccessKinds::WRITTEN | AccessKinds::CREATED);
            if is_on_the_way {
                !PASSING.contains(kinds)
            } else {
                (is_written && !is_temporary) || path.symlink_metadata().is_ok()
            }
        };
        let hidden = hidden.iter().filter_map(to_workspace_path).collect();
        AccessRecorder::guarding(
            self.shared_paths().collect(),
            hidden,
            Box::new(is_forbidden),
        )
    }
}

const fn is_exit(status: &AttemptStatus) -> bool {
    matches!(status, AttemptStatus::Exited(_))
}

/// Returns any entry below `top` that is not a directory.
fn find_file(top: &Path) -> io::Result<Option<PathBuf>> {
    let mut pending = vec![top.to_owned()];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if !entry.file_type()?.is_dir() {
                return Ok(Some(entry.path()));
            }
            pending.push(entry.path());
        }
    }
    Ok(None)
}
