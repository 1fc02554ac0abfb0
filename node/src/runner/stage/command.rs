//! Prepares a stage whose program is a native process, and configures the process backend for its
//! tasks.
//!
//! Memory use is rarely known in advance, so the reservation of a command without
//! `resources.memory` grows with its use. If the rest is taken, the command restarts on this node
//! with a larger one, which costs no attempt. Each node learns the size for itself: sharing it
//! would save one run per node, but it would have to be stored and merged.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{io, slice};

use swarm_api::display;
use swarm_executor::{
    Backend, MemoryReservation, PersistentWorker, ProcessBackend, ProcessBackendOptions,
    ProcessReuseMode, SandboxHostMount, SandboxedProgram, ScratchDir,
};
use swarm_layers::MergedRoot;
use swarm_protocol::{
    AttemptLimits, AttributePredicate, EnvName, EnvValue, Event, Hash, JobOptions, LeasedTaskBatch,
    NativeCommandProgram, PlacementRules, StageOptions, StageSpec, TaskArrayParameter, codec,
};

use super::environment::AdvertisedSystemPin;
use super::spawn_error::SpawnError;
use super::workspace::PreparedWorkspace;
use super::{PreparedStage, StageExecutable, StagePrepareError, StagePreparer};
use crate::blocking::blocking;
use crate::runner::generic_resources::ReservedResourceUnits;
use crate::runner::reservations::TaskResourceReservation;
use crate::runner::shared_directories::shared_file_matches;
use crate::runner::worker_key::{WorkerKey, workspace_worker_key};

/// What to do after a command has run out of memory.
pub(in crate::runner) enum OutOfMemoryAction {
    /// Rerun the task with a larger reservation.
    Retry,
    /// Reject the task with this message, because it already had all of the node's memory.
    Reject(String),
    /// Fail the task, because it exceeded its declared limit.
    Fail,
}

/// A native program with the settings for its tasks.
pub(in crate::runner) struct PreparedProcess {
    program: SandboxedProgram,
    limits: AttemptLimits,
    /// `Some` if the stage's tasks have no memory limit.
    memory_estimate: Option<TaskMemoryEstimator>,
    /// `Some` if the stage's tasks run in a workspace.
    pub(super) workspace: Option<PreparedWorkspace>,
    /// `Some` if the stage's program is a persistent worker or has a workspace.
    pub(super) worker_key: Option<WorkerKey>,
    /// The secrets that the stage requests, as environment variables.
    secrets: Vec<(EnvName, EnvValue)>,
    _system_pin: Option<AdvertisedSystemPin>,
}

/// Learns how much memory to reserve for the tasks of a stage without a memory limit.
struct TaskMemoryEstimator {
    /// The memory reserved for each attempt when it starts.
    reserved_bytes: AtomicU64,
    /// The total memory that this node offers to tasks.
    offered_bytes: u64,
}

impl StagePreparer {
    pub(super) async fn prepare_process(
        &self,
        batch: &LeasedTaskBatch,
        stage: &StageSpec,
        process: &NativeCommandProgram,
        limits: AttemptLimits,
    ) -> Result<PreparedProcess, StagePrepareError> {
        let secrets = self.secrets.variables(&process.secrets)?;
        let mut program = self.resolve_command(batch, process).await?;
        let files = match &process.workspace {
            Some(blobs) => Some(self.fetch_workspace_manifest(blobs, &batch.into()).await?),
            None => None,
        };
        let mut system_pin = None;
        if let Some(environment) = stage.program.environment() {
            let manifest = files.as_ref().map(|files| Arc::clone(&files.manifest));
            program = self
                .prepare_environment(program, environment, manifest, &batch.into())
                .await?;
            system_pin = self.pin_system(environment).await;
        }
        let mut workspace = None;
        if let Some((blobs, files)) = process.workspace.as_ref().zip(files) {
            let prepared =
                self.prepare_workspace(batch, blobs, files, process.persistent, &program);
            workspace = Some(prepared.await?);
        }
        let shard = batch.lease.shard;
        let worker_key = match &workspace {
            _ if process.persistent => Some(worker_key(
                batch,
                stage,
                process,
                workspace.as_ref(),
                &program.shared_dirs,
            )),
            // Only the command lines of one stage share a sandbox.
            Some(_) => Some(workspace_worker_key(shard.job, shard.stage)),
            None => None,
        };
        let initial_reservation = stage.initial_reservation(
            self.capacity.select_resources(stage),
            u32::try_from(self.capacity.slots).unwrap_or(u32::MAX),
            self.capacity.memory_bytes,
        );
        let memory_estimate = (!stage.has_memory_limit()).then(|| TaskMemoryEstimator {
            reserved_bytes: AtomicU64::new(initial_reservation),
            offered_bytes: self.capacity.memory_bytes,
        });
        Ok(PreparedProcess {
            program,
            limits,
            memory_estimate,
            workspace,
            worker_key,
            secrets,
            _system_pin: system_pin,
        })
    }

    /// Resolves the program that a stage runs, and the directories that it uses.
    async fn resolve_command(
        &self,
        batch: &LeasedTaskBatch,
        process: &NativeCommandProgram,
    ) -> Result<SandboxedProgram, StagePrepareError> {
        let name = process.command.as_str();
        if process.network && !self.commands.network {
            return Err(StagePrepareError::NetworkNotAllowed);
        }
        if let Some(proof) = process.in_place.clone() {
            self.in_place.check()?;
            let (commands, policy) = (Arc::clone(&self.commands), self.in_place.clone());
            let (spec, name, network) = (Arc::clone(&batch.spec), name.to_owned(), process.network);
            let program = blocking(move || {
                commands.get_in_place(&name, network, &policy.request(&spec, &proof))
            });
            let program = program.await?.with_offline(process.offline);
            return Ok(program.with_priority(self.priority));
        }
        let find_shared_dir = |path: &String| {
            self.commands
                .shared_dirs
                .iter()
                .find(|known| known.path == Path::new(path))
                .cloned()
        };
        let dirs = process.shared_directories.iter().map(|path| {
            find_shared_dir(path).ok_or_else(|| StagePrepareError::DirectoryNotShared(path.clone()))
        });
        let shared_dirs = dirs.collect::<Result<_, _>>()?;
        let program = if process.environment.is_empty() {
            self.commands.get(name, process.network)
        } else {
            self.commands.get_shipped(&process.command, process.network)
        };
        match program {
            Some(program) => Ok(program
                .with_shared_dirs(shared_dirs)
                .with_tracing(process.trace)
                .with_file_list_limit(
                    self.list_memory_limit()
                        .file_list_limit(self.capacity.slots),
                )
                .with_offline(process.offline)
                .with_priority(self.priority)),
            None => Err(self.report_missing_program(name).await),
        }
    }

    /// Queries the version of an installed program, and updates the node's labels.
    pub(super) async fn announce_version(&self, name: &str, program: SandboxedProgram) -> String {
        let version = blocking(move || program.version()).await;
        (self.services.send_event)(Event::CommandProbed {
            command: name.to_owned(),
            version: Some(version.clone()),
        })
        .await;
        version
    }

    /// Returns the error for a program that is missing on this node, and updates the node's labels.
    pub(super) async fn report_missing_program(&self, name: &str) -> StagePrepareError {
        if !self.commands.are_enabled() {
            return StagePrepareError::CommandsDisabled;
        }
        self.missing_programs.lock().insert(name.to_owned());
        (self.services.send_event)(Event::CommandProbed {
            command: name.to_owned(),
            version: None,
        })
        .await;
        StagePrepareError::NotInstalled(name.to_owned())
    }

    /// Announces previously missing programs that have since been installed.
    pub(in crate::runner) async fn recheck_missing_programs(&self) {
        let found: Vec<String> = self
            .missing_programs
            .lock()
            .extract_if(.., |name| self.commands.get(name, false).is_some())
            .collect();
        for command in found {
            (self.services.send_event)(Event::CommandProbed {
                command,
                version: Some(String::new()),
            })
            .await;
        }
    }

    /// Checks that the programs that a stage requires are installed in the required versions, and
    /// announces the results.
    pub(super) async fn check_required_programs(
        &self,
        stage: &StageSpec,
    ) -> Result<(), StagePrepareError> {
        for condition in &stage.options.placement.require {
            let Some(command) = condition
                .tested_program()
                .filter(|_| self.commands.are_enabled())
            else {
                continue;
            };
            let Some(offered) = self.commands.get(command, false) else {
                return Err(self.report_missing_program(command).await);
            };
            if condition.predicate == AttributePredicate::Exists {
                continue;
            }
            let version = self.announce_version(command, offered).await;
            // Placement treats an empty version as not yet known, and so as a match.
            if version.is_empty() {
                return Err(StagePrepareError::UnknownVersion(command.to_owned()));
            }
            if !condition.matches_values(slice::from_ref(&version)) {
                return Err(StagePrepareError::Version {
                    command: command.to_owned(),
                    version,
                });
            }
        }
        Ok(())
    }
}

impl PreparedStage {
    /// Whether an item's file in a shared directory matches the one on the submitting machine.
    pub(super) fn has_matching_shared_file(&self, item: &TaskArrayParameter) -> bool {
        match &self.executable {
            StageExecutable::Module(_) => false,
            StageExecutable::Process(process) => {
                shared_file_matches(item, &process.program.shared_dirs)
            }
        }
    }

    /// Records the start of a task that runs in place, unless it may not start again. Blocks.
    pub(in crate::runner) fn record_in_place_start(&self, index: u32) -> Result<(), SpawnError> {
        let StageExecutable::Process(process) = &self.executable else {
            return Ok(());
        };
        let Some((directory, workspace)) = process
            .program
            .in_place
            .as_ref()
            .zip(process.workspace.as_ref())
        else {
            return Ok(());
        };
        let name = format!("{}.{}.{index}", self.job.to_hex(), self.position);
        Ok(directory.record_start(&name, workspace.attempts_max())?)
    }

    /// The parent of a persistent worker's directories, as the worker sees it. `outputs` is where its
    /// `/out` is on this node.
    pub(super) fn worker_root(&self, outputs: Option<&Path>) -> String {
        match &self.executable {
            StageExecutable::Process(process) if process.workspace.is_some() => {
                process.program.worker_root(outputs.and_then(Path::parent))
            }
            _ => String::new(),
        }
    }

    /// Whether the stage's program was uninstalled after the stage was prepared.
    pub(super) fn is_program_uninstalled(&self) -> bool {
        match &self.executable {
            StageExecutable::Module(_) => false,
            StageExecutable::Process(process) => process.program.is_uninstalled(),
        }
    }

    /// The parent of the attempts' scratch directories.
    fn scratch(&self) -> &Path {
        self.in_dir.parent().unwrap_or(&self.in_dir)
    }
}

impl PreparedProcess {
    pub(super) fn merged_root(&self) -> Option<&MergedRoot> {
        self.program.merged_root()
    }

    /// Returns a backend for one task of `stage`. A persistent stage uses the `worker` of the
    /// reservation, or creates one there.
    pub(in crate::runner) fn backend<'a>(
        &'a self,
        stage: &'a PreparedStage,
        reservation: &'a TaskResourceReservation,
        worker: &'a mut Option<PersistentWorker>,
    ) -> Result<Box<dyn Backend + 'a>, SpawnError> {
        let mode = if self.worker_key.is_some() {
            let running = worker.take().filter(PersistentWorker::is_running);
            let next = running.map_or_else(|| self.new_persistent_worker(stage), Ok)?;
            let worker = worker.insert(next);
            match &self.workspace {
                Some(workspace) => ProcessReuseMode::Workspace {
                    worker,
                    definition: &workspace.definition,
                    blobs: Box::new(|hash| {
                        let verified = stage.blobs.verify_cached(hash);
                        verified.map_err(io::Error::other)?;
                        Ok(stage.blobs.path(hash))
                    }),
                },
                None => ProcessReuseMode::Persistent(worker),
            }
        } else {
            ProcessReuseMode::OneShot {
                inputs_dir: &stage.in_dir,
            }
        };
        let options = ProcessBackendOptions {
            program: &self.program,
            limits: &self.limits,
            run_max: Duration::from_millis(stage.spec().run_ms_max),
            reservation: self
                .memory_estimate
                .as_ref()
                .map(|_| reservation as &dyn MemoryReservation),
            devices: reservation
                .generic_resources
                .iter()
                .flat_map(ReservedResourceUnits::devices)
                .collect(),
            default_env: default_env(stage, reservation).map_err(SpawnError::Command)?,
            secret_env: &self.secrets,
            has_disk_space: Box::new(|| stage.blobs.disk_has_space(0)),
        };
        Ok(Box::new(
            ProcessBackend::new(options, mode, stage.scratch()).map_err(SpawnError::Command)?,
        ))
    }

    /// Creates a persistent worker with its directories, without starting it.
    fn new_persistent_worker(&self, stage: &PreparedStage) -> Result<PersistentWorker, SpawnError> {
        let dir = ScratchDir::new("persistent-", stage.scratch()).map_err(SpawnError::Command)?;
        let shared_inputs = stage
            .inputs
            .create_shared_dir(&stage.blobs, &stage.in_dir)?;
        PersistentWorker::new(dir, shared_inputs, self.program.clone()).map_err(SpawnError::Command)
    }

    /// See [`PreparedStage::reserved_bytes`].
    pub(super) fn reserved_bytes(&self) -> u64 {
        match &self.memory_estimate {
            Some(memory) => memory.reserved_bytes.load(Ordering::Relaxed),
            None => self.limits.memory_bytes_max,
        }
    }

    /// See [`PreparedStage::on_out_of_memory`].
    pub(super) fn on_out_of_memory(
        &self,
        peak_bytes: u64,
        reserved_bytes: u64,
    ) -> OutOfMemoryAction {
        let Some(memory) = &self.memory_estimate else {
            return OutOfMemoryAction::Fail;
        };
        let offered = memory.offered_bytes;
        if peak_bytes > offered || reserved_bytes >= offered {
            let offered = display::format_bytes(offered);
            return OutOfMemoryAction::Reject(format!(
                "the task needs more than the {offered} of memory that this node offers"
            ));
        }
        memory
            .reserved_bytes
            .fetch_max((peak_bytes * 2).min(offered), Ordering::Relaxed);
        OutOfMemoryAction::Retry
    }
}

/// The environment variables that a process gets unless its task sets them, including those that
/// name its reserved resources.
fn default_env(
    stage: &PreparedStage,
    reservation: &TaskResourceReservation,
) -> io::Result<Vec<(EnvName, EnvValue)>> {
    // Otherwise many programs start a thread per CPU, and slow down other tasks.
    let mut defaults = vec![("OMP_NUM_THREADS", stage.slots())];
    // Disable Python's output buffering, and keep its bytecode caches out of the outputs. In
    // a workspace, the first would change the order of output compared with a local run.
    if stage.workspace().is_none() {
        defaults.extend([("PYTHONUNBUFFERED", 1), ("PYTHONDONTWRITEBYTECODE", 1)]);
    }
    Ok(defaults
        .into_iter()
        .map(|(name, number)| (EnvName::from_static(name), EnvValue::from(number)))
        .chain(reservation.variables()?)
        .collect())
}

/// Hashes everything that a persistent worker is started with. The key is equal for stages of one
/// user's jobs that would start the worker identically.
fn worker_key(
    batch: &LeasedTaskBatch,
    stage: &StageSpec,
    process: &NativeCommandProgram,
    workspace: Option<&PreparedWorkspace>,
    mounts: &[SandboxHostMount],
) -> WorkerKey {
    // Ignore options that only determine which tasks exist and where they run.
    let options = StageOptions {
        needs_finished: Vec::new(),
        needs_per_task: Vec::new(),
        placement: PlacementRules::default(),
        total_ms_max: None,
        ok_exits: Vec::new(),
        skip: Vec::new(),
        reuse: None,
        context: None,
        has_outdated_results: false,
        first_index: 0,
        ..stage.options.clone()
    };
    // If the stage depends on other stages, include the job id in the key: a persistent worker with
    // upstream outputs among its inputs cannot be shared across jobs.
    let job = (!stage.needs.is_empty()).then_some(batch.lease.shard.job);
    let JobOptions {
        client,
        namespace,
        params,
        ..
    } = &batch.spec.options;
    let user = (batch.spec.submitter, client, namespace, params, job);
    // The files of a running worker's workspace can be updated.
    let program = NativeCommandProgram {
        workspace: None,
        ..process.clone()
    };
    let launch = (
        program,
        workspace.map(|it| it.definition.sandbox_key()),
        // A job that claims to be the owner's must not get the mounts of one that is.
        Vec::from_iter(mounts.iter().map(|it| &it.path)),
        &stage.args,
        &stage.env,
        &stage.inputs,
        stage.resources,
        &stage.limits,
    );
    Hash::of(&codec::encode(&(user, options, launch)))
}
