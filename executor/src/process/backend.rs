//! The backend for native programs: runs one task in a new sandbox, hands it to a persistent
//! worker, or runs it in a workspace.
//!
//! Invariant: when `run` returns or unwinds, every process of the task is gone, except for a
//! suspended persistent worker.

use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use swarm_protocol::AttemptStatus;
use swarm_protocol::workspace::WorkspacePath;

use super::attempt::{NativeCommandAttempt, ProcessLimits};
use super::capture_directory::CaptureDirectory;
use super::checkpoint::{
    AttemptCheckpointing, AttemptDirectoryChanges, Checkpointer, SnapshotReader,
};
use super::discarded::find_discarded_files;
use super::environment::fail_if_program_missing;
use super::options::ProcessBackendOptions;
use super::persistent_worker::{PersistentWorker, task_request};
use super::probe::check_sandbox;
use super::processes::SandboxCommand;
use super::sandbox::AttemptDirs;
use super::workspace::{
    BlobLocator, ChangeArchive, WorkspaceDefinition, WorkspaceProgram, WorkspaceTaskRunner,
};
use crate::CheckpointOptions;
use crate::backend::{
    Backend, BatchProgressListener, StoppableProcess, TaskBatchExecutionError, TaskDirectories,
    TaskResult,
};
use crate::task::{CaptureFileRegion, FinishedTask, TaskInvocation, TaskStdin};

/// Runs a native program in a sandbox. Given a batch of tasks, it runs only the first: batching
/// would save little compared with the cost of a process.
pub struct ProcessBackend<'a> {
    options: ProcessBackendOptions<'a>,
    mode: ProcessReuseMode<'a>,
    attempt: Arc<NativeCommandAttempt>,
    started_at: Instant,
    /// Also holds the `/tmp` and `/out` of a one-shot process. `None` only while it is dropped.
    capture: Option<CaptureDirectory>,
    /// Whether the directory has nothing but the captured output, which the next task can replace.
    is_capture_reusable: bool,
}

/// Which process runs a task.
pub enum ProcessReuseMode<'a> {
    /// A new process for this task alone.
    OneShot {
        /// The directory below which inputs are staged.
        inputs_dir: &'a Path,
    },
    /// The task is sent to this long-lived process, which serves many tasks and is started if it is
    /// not running.
    Persistent(&'a mut PersistentWorker),
    /// The task runs in a workspace, in a sandbox that later tasks reuse.
    Workspace {
        /// The sandbox, which is started if it is not running.
        worker: &'a mut PersistentWorker,
        definition: &'a Arc<WorkspaceDefinition>,
        /// Finds the content of the workspace's files.
        blobs: Box<BlobLocator<'a>>,
    },
}

impl<'a> ProcessBackend<'a> {
    /// Creates a backend with a temporary directory below `scratch`.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be created.
    pub fn new(
        options: ProcessBackendOptions<'a>,
        mut mode: ProcessReuseMode<'a>,
        scratch: &Path,
    ) -> io::Result<Self> {
        let spare = mode
            .worker()
            .and_then(|it| it.spare_capture.take()?.reset());
        let capture = spare.map_or_else(|| CaptureDirectory::create_in(scratch), Ok)?;
        Ok(Self {
            options,
            mode,
            attempt: Arc::default(),
            started_at: Instant::now(),
            capture: Some(capture),
            is_capture_reusable: false,
        })
    }

    fn run_task(
        &mut self,
        task: &TaskInvocation,
        progress: &mut dyn BatchProgressListener,
    ) -> Result<TaskResult, TaskBatchExecutionError> {
        let capture = self.capture.as_ref().expect("the backend is not dropped");
        let (dir, files) = (capture.path(), &capture.files);
        let mut output = files.each_ref().map(|file| CaptureFileRegion {
            file: Arc::clone(file),
            offset: 0,
            len: u64::MAX,
        });
        progress.on_live_output(output.clone());
        let launcher = TaskLauncher {
            options: &self.options,
            attempt: &self.attempt,
            task,
            output: files,
        };
        let mut discarded_files = Vec::new();
        let (finished, changes) = match &mut self.mode {
            ProcessReuseMode::OneShot { .. } => {
                let finished;
                (finished, discarded_files) = launcher.run_once(dir)?;
                (finished, None)
            }
            ProcessReuseMode::Persistent(worker) => (launcher.send_to(worker)?, None),
            ProcessReuseMode::Workspace {
                worker,
                definition,
                blobs,
            } => launcher.run_in_workspace(worker, definition, blobs, progress)?,
        };
        if !finished.status.is_success() && changes.is_none() {
            check_sandbox(&files[1], dir).map_err(io::Error::other)?;
        }
        self.is_capture_reusable = finished.status.is_success();
        for (region, captured) in output.iter_mut().zip(finished.captured) {
            region.len = captured.len;
        }
        Ok(TaskResult {
            finished,
            output,
            changes,
            discarded_files,
            usage: Some(self.attempt.resource_usage(self.started_at.elapsed())),
        })
    }
}

impl ProcessReuseMode<'_> {
    const fn worker(&mut self) -> Option<&mut PersistentWorker> {
        match self {
            Self::OneShot { .. } => None,
            Self::Persistent(worker) | Self::Workspace { worker, .. } => Some(worker),
        }
    }
}

impl Drop for ProcessBackend<'_> {
    fn drop(&mut self) {
        if let Some(worker) = self.mode.worker().filter(|_| self.is_capture_reusable) {
            worker.spare_capture = self.capture.take().and_then(CaptureDirectory::reset);
        }
    }
}

impl Backend for ProcessBackend<'_> {
    fn directories(&self) -> TaskDirectories<'_> {
        let capture = self.capture.as_ref().expect("the backend is not dropped");
        let dir = capture.path();
        match &self.mode {
            ProcessReuseMode::OneShot { inputs_dir } => TaskDirectories {
                dir,
                readable_dir: inputs_dir,
                persistent_outputs: None,
            },
            ProcessReuseMode::Workspace { definition, .. }
                if definition.program() == WorkspaceProgram::Shell =>
            {
                TaskDirectories {
                    dir,
                    readable_dir: dir,
                    persistent_outputs: None,
                }
            }
            ProcessReuseMode::Persistent(worker) | ProcessReuseMode::Workspace { worker, .. } => {
                TaskDirectories {
                    dir,
                    readable_dir: worker
                        .dirs
                        .tasks
                        .as_deref()
                        .expect("`PersistentWorker::new` creates the directory"),
                    persistent_outputs: Some(&worker.dirs.outputs),
                }
            }
        }
    }

    fn cancel_handle(&self) -> Arc<dyn StoppableProcess> {
        self.attempt.clone()
    }

    fn run(
        &mut self,
        tasks: Vec<TaskInvocation>,
        progress: &mut dyn BatchProgressListener,
    ) -> Result<Vec<TaskResult>, TaskBatchExecutionError> {
        let Some(task) = tasks.first() else {
            return Ok(Vec::new());
        };
        Ok(vec![self.run_task(task, progress)?])
    }
}

/// Runs one task in any [`ProcessReuseMode`].
struct TaskLauncher<'a> {
    options: &'a ProcessBackendOptions<'a>,
    attempt: &'a NativeCommandAttempt,
    task: &'a TaskInvocation,
    /// Receives standard output and standard error.
    output: &'a [Arc<File>; 2],
}

impl TaskLauncher<'_> {
    /// Also returns the [discarded files](TaskResult::discarded_files).
    fn run_once(&self, dir: &Path) -> io::Result<(FinishedTask, Vec<String>)> {
        let TaskInvocation {
            in_dir, out_dir, ..
        } = self.task;
        let absolute = |relative: &PathBuf| dir.join(relative);
        let dirs = AttemptDirs::create(
            dir,
            in_dir.as_ref().map(absolute),
            out_dir.as_ref().map(absolute),
        )?;
        let input = open_stdin(&self.task.stdin, dir)?;
        let finished = match &self.task.checkpoints {
            Some(options) => self.run_with_checkpoints(options, &dirs, input)?,
            None => self.attempt.run(
                self.command_line(&dirs)?,
                input,
                self.output,
                &self.limits(&dirs),
            )?,
        };
        let finished = fail_if_program_missing(finished, &dirs)?;
        Ok((finished, find_discarded_files(&dirs.temporary)))
    }

    fn run_with_checkpoints(
        &self,
        options: &CheckpointOptions,
        dirs: &AttemptDirs,
        input: Option<File>,
    ) -> io::Result<FinishedTask> {
        let limit = self.options.program.file_list_limit;
        let source = AttemptDirectoryChanges::new(dirs, limit).map_err(io::Error::other)?;
        let mut truncated = [false; 2];
        if let Some(path) = &options.restore_from {
            let mut snapshot = SnapshotReader::open(path, self.output)?;
            for root in source.roots() {
                snapshot.restore_directory(&mut root?, |_| false)?;
            }
            truncated = snapshot.truncated;
        }
        // Only now, since this verifies the mount points in `/tmp`.
        let command = self.command_line(dirs)?;

        let checkpointer = Checkpointer::new(
            options,
            &dirs.outputs,
            &WorkspacePath::root(),
            self.output,
            truncated,
        );
        let checkpointing = AttemptCheckpointing {
            checkpointer: &checkpointer,
            source: &source,
        };
        let limits = ProcessLimits {
            checkpointing: Some(checkpointing),
            ..self.limits(dirs)
        };
        let finished = self.attempt.run(command, input, self.output, &limits)?;
        checkpointing.finish(&finished.status);
        Ok(finished)
    }

    fn send_to(&self, worker: &mut PersistentWorker) -> io::Result<FinishedTask> {
        let request = task_request("", self.task)?;
        let dirs = Arc::clone(&worker.dirs);
        let limits = self.limits(&dirs);
        if worker.is_running()
            && let Some(finished) = worker.run_task(&request, self.attempt, self.output, &limits)?
        {
            return check_worker_task(worker, finished);
        }
        // A surviving process could replace the mount points that the new command relies on.
        worker.stop();
        worker.start(self.command_line(&dirs)?)?;
        let finished = worker.run_task(&request, self.attempt, self.output, &limits)?;
        check_worker_task(worker, finished.expect("a new worker has no earlier task"))
    }

    fn run_in_workspace(
        &self,
        worker: &mut PersistentWorker,
        definition: &Arc<WorkspaceDefinition>,
        blobs: &BlobLocator<'_>,
        progress: &mut dyn BatchProgressListener,
    ) -> Result<(FinishedTask, Option<ChangeArchive>), TaskBatchExecutionError> {
        let dirs = Arc::clone(&worker.dirs);
        let runner = WorkspaceTaskRunner {
            definition,
            worker,
            options: self.options,
            // Walking the whole workspace every second would slow the command down.
            limits: ProcessLimits {
                measures_files: false,
                may_defer_check: true,
                ..self.limits(&dirs)
            },
            attempt: self.attempt,
            blobs,
            output: self.output,
            task_variables: &self.task.env,
            on_live_accesses: &mut |log| progress.on_live_accesses(log),
            checkpointer: None,
        };
        runner
            .run(self.task)
            .map_err(TaskBatchExecutionError::Workspace)
    }

    fn command_line(&self, dirs: &AttemptDirs) -> io::Result<SandboxCommand> {
        let ProcessBackendOptions {
            program,
            limits,
            devices,
            default_env,
            secret_env,
            ..
        } = self.options;
        if program.is_uninstalled() {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                "the task's program was uninstalled",
            ));
        }
        let args = self.task.args.get(1..).unwrap_or_default(); // skip argv[0], the task's name
        let env = [default_env.as_slice(), &self.task.env, secret_env].concat();
        program.command(dirs, args, &env, devices, limits.memory_bytes_max)
    }

    fn limits<'b>(&'b self, dirs: &'b AttemptDirs) -> ProcessLimits<'b> {
        let ProcessBackendOptions {
            limits,
            run_max,
            reservation,
            has_disk_space,
            ..
        } = self.options;
        ProcessLimits {
            reservation: *reservation,
            ..ProcessLimits::for_task(limits, *run_max, dirs, has_disk_space)
        }
    }
}

fn check_worker_task(
    worker: &mut PersistentWorker,
    mut finished: FinishedTask,
) -> io::Result<FinishedTask> {
    if let Some(network) = &worker.network {
        finished = network.fail_if_attempted(finished)?;
    }
    // The worker may remember that the network is unreachable, and not try again.
    if finished.status == AttemptStatus::NetworkAttempt {
        worker.stop();
    }
    fail_if_program_missing(finished, &worker.dirs)
}

fn open_stdin(input: &TaskStdin, dir: &Path) -> io::Result<Option<File>> {
    match input {
        TaskStdin::Text(text) if text.is_empty() => Ok(None),
        TaskStdin::Text(text) => {
            let mut file = tempfile::tempfile_in(dir)?;
            file.write_all(text.as_bytes())?;
            file.rewind()?;
            Ok(Some(file))
        }
        TaskStdin::File(path) => File::open(dir.join(path)).map(Some),
    }
}
