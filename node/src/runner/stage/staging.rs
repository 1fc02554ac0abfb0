//! Puts the files of an [`Action`] into the directories of a backend, and describes them as a
//! [`TaskInvocation`] for that backend.

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use swarm_executor::{
    ScratchDir, TASK_INPUTS_MOUNT, TaskDirectories, TaskInvocation, TaskStdin, link_temporarily,
    relative_to_host_dir,
};
use swarm_protocol::{
    Action, ActionStdin, DeclaredOutput, Hash, InputStagingMode, Program, WORKING_DIRECTORY,
};
use tempfile::TempPath;

use super::{PreparedStage, SpawnError, StageExecutable, working_directory};
use crate::runner::caller_socket::{CallerSocket, ReadAccessLogFn};
use crate::runner::inputs::{self, INPUTS_MOUNT, InputDir, StageInputFiles};
use crate::runner::outputs;
use crate::runner::server::RouterConnector;

/// The name of the symlink to a task's inputs inside a persistent worker's task directory.
const INPUTS_LINK: &str = "in";

/// The files of a running task.
pub(in crate::runner) struct TaskFiles {
    in_dir: InputDir,
    _stdin: Option<TempPath>,
    caller_socket: Option<CallerSocket>,
    pub(super) out_dir: Option<ScratchDir>,
    /// Inputs that were added to the output directory, with their modification times.
    pub(super) added_inputs: BTreeMap<PathBuf, SystemTime>,
    /// The declared outputs, with their paths rendered for this task.
    pub(super) outputs: Vec<DeclaredOutput>,
}

impl PreparedStage {
    /// Stages the inputs of an action and creates its output directory. The files exist until the
    /// returned [`TaskFiles`] are dropped.
    pub(in crate::runner) fn stage_action(
        &self,
        action: Action,
        directories: TaskDirectories<'_>,
    ) -> Result<(TaskInvocation, TaskFiles), SpawnError> {
        let Action {
            program,
            mut args,
            variables: mut env,
            stdin,
            inputs,
            outputs,
            workspace_task,
            context,
        } = action;
        let name = self
            .spec()
            .name
            .parse()
            .map_err(|source| SpawnError::Argument {
                position: 0,
                source,
            })?;
        args.insert(0, name);
        env.extend(context.variables);

        let in_dir = match (&self.inputs, &self.executable) {
            (StageInputFiles::Shared { .. }, StageExecutable::Module(module)) => {
                InputDir::Shared(module.shared_inputs(self, directories.readable_dir)?)
            }
            _ => self
                .inputs
                .dir_for_task(&inputs, &self.blobs, directories.readable_dir)?,
        };
        let (stdin, stdin_file) = self.stage_stdin(stdin, &in_dir, directories)?;
        let has_working_directory = self.spec().has_working_directory();
        let out_dir = (has_working_directory || !outputs.is_empty())
            .then(|| ScratchDir::new("out-", directories.dir))
            .transpose()
            .map_err(SpawnError::FileTransfer)?;
        // Check the declarations first: a stage has few of them, but may have very many input
        // files.
        let has_workdir_inputs = self.spec().has_working_inputs();
        let mut added_inputs = match (in_dir.path(), &out_dir) {
            (Some(from), Some(to)) if has_workdir_inputs => {
                inputs::add_to_working_dir(&inputs, from, to.path())?
            }
            _ => BTreeMap::new(),
        };
        let mut task = TaskInvocation {
            args,
            env,
            stdin,
            in_dir: in_dir
                .path()
                .map(|path| relative_to_host_dir(directories.dir, path)),
            out_dir: out_dir
                .as_ref()
                .and_then(|dir| dir.path().file_name())
                .map(PathBuf::from),
            working_dir: None,
            seed: context.seed,
            clock_start_unix_s: context.clock_start_unix_s,
            workspace_task,
            checkpoints: None,
        };
        if let Some(dir) = out_dir.as_ref().filter(|_| has_working_directory) {
            working_directory::prepare(dir.path(), &mut added_inputs)
                .map_err(SpawnError::FileTransfer)?;
            task.working_dir = task.out_dir.as_ref().map(|it| it.join(WORKING_DIRECTORY));
            // `/in` and `/out` would hide the user's directories of those names.
            let mut declared = self.spec().inputs.iter();
            task.in_dir
                .take_if(|_| declared.all(|it| it.workdir != InputStagingMode::Absent));
            task.out_dir.take_if(|_| {
                outputs
                    .iter()
                    .all(|it| it.path.as_str() == WORKING_DIRECTORY)
            });
        }
        let mut files = TaskFiles {
            in_dir,
            _stdin: stdin_file,
            caller_socket: None,
            out_dir,
            added_inputs,
            outputs,
        };
        if matches!(*program, Program::Process(_)) {
            let sandbox_root = self.worker_root(directories.persistent_outputs);
            files.stage_for_process(directories, &sandbox_root)?;
        }
        Ok((task, files))
    }

    fn stage_stdin(
        &self,
        stdin: ActionStdin,
        in_dir: &InputDir,
        directories: TaskDirectories<'_>,
    ) -> Result<(TaskStdin, Option<TempPath>), SpawnError> {
        match stdin {
            ActionStdin::Empty => Ok((TaskStdin::Text(String::new()), None)),
            ActionStdin::Text(text) => Ok((TaskStdin::Text(text), None)),
            ActionStdin::InputDirectory(path) => {
                stdin_from_bytes(&in_dir.concatenate(&path)?, directories)
            }
            ActionStdin::Blob(hash) => self.stdin_file(hash, directories),
        }
    }

    fn stdin_file(
        &self,
        hash: Hash,
        directories: TaskDirectories<'_>,
    ) -> Result<(TaskStdin, Option<TempPath>), SpawnError> {
        let file = link_temporarily(&self.blobs.path(hash), directories.readable_dir)
            .map_err(SpawnError::FileTransfer)?;
        Ok((
            TaskStdin::File(relative_to_host_dir(directories.dir, &file)),
            Some(file),
        ))
    }
}

impl TaskFiles {
    /// Adds the socket through which calls reach their caller, if the task has inputs of its own.
    pub(in crate::runner) fn listen_for_calls(
        &mut self,
        router: &RouterConnector,
        task: u32,
        read_log: ReadAccessLogFn,
    ) -> Result<(), SpawnError> {
        if let InputDir::Owned(inputs) = &self.in_dir {
            let socket = CallerSocket::listen(inputs.path(), router, task, read_log);
            self.caller_socket = Some(socket.map_err(SpawnError::FileTransfer)?);
        }
        Ok(())
    }

    /// The last step of staging for a native process, which expects the parent directories of its
    /// outputs to exist. `sandbox_root` is the prefix of a persistent worker's `/in`.
    fn stage_for_process(
        &mut self,
        directories: TaskDirectories<'_>,
        sandbox_root: &str,
    ) -> Result<(), SpawnError> {
        if let Some(dir) = &self.out_dir {
            outputs::create_parent_dirs(dir.path(), &self.outputs)
                .map_err(SpawnError::FileTransfer)?;
        }
        match directories.persistent_outputs {
            Some(worker_outputs) => self
                .move_to_persistent_worker(worker_outputs, sandbox_root)
                .map_err(SpawnError::Command),
            None => Ok(()),
        }
    }

    /// Symlinks the task's inputs into its output directory, and moves that directory into the
    /// persistent worker's `/out`.
    fn move_to_persistent_worker(
        &mut self,
        worker_outputs: &Path,
        sandbox_root: &str,
    ) -> io::Result<()> {
        let out_dir = self.out_dir.as_mut().ok_or(io::ErrorKind::NotFound)?;
        let sandbox_path = match &self.in_dir {
            InputDir::Owned(dir) => {
                let name = dir.path().file_name().unwrap_or_default();
                Path::new(&format!("{sandbox_root}{TASK_INPUTS_MOUNT}")).join(name)
            }
            _ => PathBuf::from(format!("{sandbox_root}{INPUTS_MOUNT}")),
        };
        let inputs = out_dir.path().join(INPUTS_LINK);
        symlink(sandbox_path, &inputs)?;
        self.added_inputs.insert(
            INPUTS_LINK.into(),
            fs::symlink_metadata(&inputs)?.modified()?,
        );
        // Move the directory into the sandbox only once it is complete. The worker is still
        // running, and could otherwise swap it for a symlink while the node fills it.
        out_dir.move_into(worker_outputs)
    }
}

fn stdin_from_bytes(
    bytes: &[u8],
    directories: TaskDirectories<'_>,
) -> Result<(TaskStdin, Option<TempPath>), SpawnError> {
    let mut file = tempfile::NamedTempFile::new_in(directories.readable_dir)
        .map_err(SpawnError::FileTransfer)?;
    io::Write::write_all(&mut file, bytes).map_err(SpawnError::FileTransfer)?;
    let file = file.into_temp_path();
    Ok((
        TaskStdin::File(relative_to_host_dir(directories.dir, &file)),
        Some(file),
    ))
}
