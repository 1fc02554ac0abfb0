//! Prepares what the tasks of a stage share, once per node, and handles the files of each task.
//!
//! Invariant: concurrent leases of one stage share a single preparation. If it fails, the next
//! lease retries.
//!
//! Once per stage: `files` finds its input files, `fetching` fetches blobs, and `code` (modules) or
//! `command` (native processes, with `environment` and `workspace`) prepares its program for a backend. Once per
//! task: `render` builds its action, `staging` puts its files in place, and `results` builds its
//! outcome, unless `streamed_results` can spare that. `expansion` submits dynamic tasks, which needs no
//! backend, and `fork_join` adds the calls that are runnable. `checkpoints` restarts tasks from their
//! snapshots. `failure` decides what becomes of a lease that cannot be prepared.

mod checkpoints;
mod code;
mod command;
mod environment;
mod expansion;
mod failure;
mod fetching;
mod files;
mod fork_join;
mod packs;
mod render;
mod results;
mod spawn_error;
mod staging;
mod streamed_results;
mod working_directory;
mod workspace;

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_executor::{
    EnvironmentSetupError, FileListLimit, OfferedCommands, TaskPriority, WasmHostError,
    WasmHostProcessPool, WorkspaceError,
};
use swarm_jobfile::{JobParams, UPSTREAM_FILES_MAX};
use swarm_layers::{LayerCache, LayerUnpackError, MergedRoot};
use swarm_protocol::codec::DecodeError;
use swarm_protocol::workspace::InvalidPack;
use swarm_protocol::{
    AttemptLimits, ConsumedResults, InputFile, InvalidEnvironmentManifest,
    InvalidRelativePathError, JobId, JobSpec, LeasedTaskBatch, NextJobGenerationError, Program,
    ResourceQuantity, StageSpec, StdinSource, TaskArray, TaskArrayParameter,
    TaskResourceRequirements, format_size,
};
use swarm_store::{BlobError, BlobGuard, BlobStore};

pub(crate) use self::checkpoints::LAST_CHECKPOINT_TIMEOUT;
pub(super) use self::checkpoints::{AttemptCheckpoints, LeaseCheckpoints};
use self::code::{CodeKey, CompileResult, PreparedModule};
pub(super) use self::command::OutOfMemoryAction;
use self::command::PreparedProcess;
pub(super) use self::environment::LayerDiskQuota;
use self::environment::SystemFingerprintState;
use self::expansion::ExpansionLimitError;
pub(super) use self::failure::{LeasePrepareFailure, LeasePrepareFailureKind};
use self::fetching::RequiredBlobs;
use self::files::InvalidInputName;
use self::fork_join::ForkJoinError;
pub(crate) use self::render::TaskRenderer;
pub(super) use self::spawn_error::SpawnError;
pub(super) use self::staging::TaskFiles;
use self::workspace::{PreparedWorkspace, WorkspaceCache};
use super::worker_key::WorkerKey;
use crate::blobs::{BlobSources, BlobUnavailable, ListTooLarge, PagedList, ReadListError};
use crate::blocking::blocking;
use crate::live_logs::TaskKey;
use crate::runner::cache::CompiledCodeCache;
use crate::runner::inputs::{StageInputFiles, TaskInputSetupError};
use crate::runner::once_cache::OnceCache;
use crate::runner::reservations::ResourcePool;
use crate::runner::secrets::{NodeSecrets, SecretUnavailable};
use crate::runner::{FindOutdatedNodeFn, TaskRunnerCallbacks};
use crate::stage_downloads::{StageDownloads, StageKey};
use crate::worker_pools::{WorkerPoolId, WorkerPoolRenewals, pool_of};

/// Capacity of the prepared stage cache, enough for a few concurrent jobs. An evicted stage is
/// prepared again by its next lease.
pub(super) const STAGES_MAX: usize = 16;
/// Capacity of the in-memory cache of compilation results, including rejections.
pub(super) const COMPILED_MODULES_MAX: usize = 64;
/// How long unused stages and merged layers stay cached. They use disk space, and a job's next
/// lease normally arrives sooner.
pub(super) const CACHE_RETENTION: Duration = Duration::from_secs(600);
/// How long an idle persistent worker stays alive, unless its pool is renewed. This is short because
/// it may hold a lot of memory.
const WORKER_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Error preparing a stage on this node.
#[derive(Debug, thiserror::Error)]
pub(super) enum StagePrepareError {
    #[error("the job has no stage {0}")]
    NoStage(u16),
    #[error("cannot fetch an input")]
    Unavailable(#[from] BlobUnavailable),
    #[error("{0}")]
    Query(String),
    #[error("{0}")]
    Module(String),
    #[error("native commands are disabled on this node (swarm start --allow-commands)")]
    CommandsDisabled,
    #[error("`{0}` is not installed")]
    NotInstalled(String),
    #[error("`{command}` has version {version}, which does not match the requirement")]
    Version { command: String, version: String },
    #[error("`{0} --version` prints no version, so the requirement cannot be checked")]
    UnknownVersion(String),
    #[error("this node does not allow network access for commands (swarm start --allow-network)")]
    NetworkNotAllowed,
    #[error("this node does not share `{0}` with commands (swarm start --allow-folder {0})")]
    DirectoryNotShared(String),
    #[error(transparent)]
    Secret(#[from] SecretUnavailable),
    #[error(transparent)]
    InPlace(#[from] swarm_executor::InPlaceRefusal),
    #[error(transparent)]
    NoSandbox(#[from] swarm_protocol::admission::NoSandboxRefused),
    #[error(
        "the job was built for other software than this node now has; submit it again, or ship \
         its programs with `ship = \"always\"`"
    )]
    NoEnvironmentVariant,
    #[error(transparent)]
    EnvironmentManifest(#[from] InvalidEnvironmentManifest),
    #[error(transparent)]
    Layer(#[from] LayerUnpackError),
    #[error(transparent)]
    Environment(#[from] EnvironmentSetupError),
    #[error(
        "resources.memory = \"{}\"; this node offers {}",
        format_size(*.wanted),
        format_size(*.offered)
    )]
    InsufficientMemory { wanted: u64, offered: u64 },
    #[error(transparent)]
    ListTooLarge(#[from] ListTooLarge),
    #[error(transparent)]
    List(#[from] ReadListError),
    #[error(transparent)]
    WasmHost(#[from] WasmHostError),
    #[error("cannot exchange files with the compiler process")]
    CompilerIo(#[source] io::Error),
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error("cannot decode the job's item or file list")]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Input(#[from] TaskInputSetupError),
    #[error(transparent)]
    InputName(#[from] InvalidInputName),
    #[error(transparent)]
    Path(#[from] InvalidRelativePathError),
    #[error(transparent)]
    Workspace(#[from] WorkspaceError),
    #[error(transparent)]
    Pack(#[from] InvalidPack),
    #[error("the stage is built in and has no executable")]
    BuiltIn,
    #[error(
        "`{stage}` has {count} tasks, but an input can collect outputs from \
         at most {UPSTREAM_FILES_MAX}"
    )]
    TooManyFiles { stage: String, count: u32 },
    #[error(
        "a task of `{0}` ran on an outdated node, which dropped some of its files; upgrade that \
         node, and run `swarm retry JOB/{0}`"
    )]
    DroppedFiles(String),
    #[error("the content of `{0}` in its pack does not match its hash")]
    PackMismatch(String),
    #[error("the spawned tasks do not form a valid job")]
    Expansion(#[from] NextJobGenerationError),
    #[error(transparent)]
    ExpansionLimit(#[from] ExpansionLimitError),
    #[error(transparent)]
    ForkJoin(#[from] ForkJoinError),
    #[error("cannot submit the next generation of spawned tasks: {0}")]
    Submit(String),
    #[error("output `{path}` of stage `{stage}` is available for only {known} of {count} tasks")]
    Incomplete {
        stage: String,
        path: String,
        known: u32,
        count: u32,
    },
}

/// Prepares stages for running on this node, and caches the results. Clones share the caches.
#[derive(Clone)]
pub(super) struct StagePreparer {
    pub(super) wasm_hosts: Arc<WasmHostProcessPool>,
    pub(super) resource_pool: Arc<ResourcePool>,
    pub(super) worker_pools: WorkerPoolRenewals,
    pub(super) code_cache: Arc<CompiledCodeCache>,
    /// Guards what is fetched or stored through it; see [`Self::with_guard`].
    pub(super) blobs: BlobStore,
    /// The directory under which inputs and code are hard-linked for wasm hosts.
    pub(super) in_dir: PathBuf,
    pub(super) capacity: NodeCapacity,
    pub(super) services: TaskRunnerCallbacks,
    pub(super) commands: Arc<OfferedCommands>,
    pub(super) secrets: NodeSecrets,
    pub(super) in_place: super::InPlacePolicy,
    pub(super) priority: TaskPriority,
    pub(super) node_name: Arc<str>,
    /// Programs that tasks requested but that are not installed.
    pub(super) missing_programs: Arc<Mutex<BTreeSet<String>>>,
    pub(super) compiled_modules: Arc<OnceCache<CodeKey, CompileResult>>,
    pub(super) layers: Arc<LayerCache>,
    pub(super) system: Arc<tokio::sync::Mutex<SystemFingerprintState>>,
    pub(super) workspaces: Arc<WorkspaceCache>,
    pub(super) prepared: Arc<OnceCache<StageKey, Arc<PreparedStage>>>,
    pub(super) downloads: StageDownloads,
    /// The stage that waits for what is fetched through this preparer.
    pub(super) waiting_stage: Option<StageKey>,
}

/// The slots and memory that this node offers to tasks.
#[derive(Clone, Copy)]
pub(super) struct NodeCapacity {
    pub(super) slots: usize,
    pub(super) memory_bytes: u64,
}

impl NodeCapacity {
    /// Selects the first of a stage's alternative resource requests that fits this node's slots and
    /// memory. The scheduling node has checked that one fits; if none does, the stage's primary
    /// request is used with one slot.
    fn select_resources(self, stage: &StageSpec) -> TaskResourceRequirements {
        let has_memory = |request: &TaskResourceRequirements| {
            request
                .memory_bytes_max
                .is_none_or(|bytes| bytes <= self.memory_bytes)
        };
        let fits = |request: &TaskResourceRequirements| {
            request.slots as usize <= self.slots && has_memory(request)
        };
        let slots = u32::try_from(self.slots).unwrap_or(u32::MAX);
        stage
            .resource_choices()
            .map(|request| request.for_node_with(slots))
            .find(fits)
            .unwrap_or(TaskResourceRequirements {
                slots: 1,
                ..stage.resources
            })
    }
}

/// The program of a stage, prepared for its backend.
pub(super) enum StageExecutable {
    Module(PreparedModule),
    Process(PreparedProcess),
}

/// A stage that is ready to run: its module is compiled and its shared inputs are linked.
pub(super) struct PreparedStage {
    job: JobId,
    /// The stage's index in its job.
    position: u16,
    spec: Arc<JobSpec>,
    /// The stage's program, shared by the actions of all its tasks.
    program: Arc<Program>,
    executable: StageExecutable,
    items: Option<PagedList<TaskArrayParameter>>,
    params: JobParams,
    /// The slots that an attempt takes on this node.
    slots: usize,
    /// Estimated duration of one task in nanoseconds, or 0 if unknown.
    task_duration_ns: AtomicU64,
    inputs: StageInputFiles,
    /// Upstream outputs for individual tasks that are about to run, keyed by task index.
    per_task_inputs: Mutex<BTreeMap<u32, Result<Vec<InputFile>, InvalidInputName>>>,
    /// The upstream results among `inputs`, and among `per_task_inputs`.
    consumed: Option<ConsumedResults>,
    per_task_consumed: Mutex<BTreeMap<u32, Vec<ConsumedResults>>>,
    blobs: BlobStore,
    /// Guards the blobs that all tasks share.
    guard: BlobGuard,
    /// The directory under which the inputs of commands are linked.
    in_dir: PathBuf,
    file_list_limit: FileListLimit,
    find_outdated_node: Arc<FindOutdatedNodeFn>,
    node_name: Arc<str>,
}

impl StagePreparer {
    /// Prepares a batch's stage and fetches the inputs of its tasks, which it adds to `guard`.
    pub(super) async fn prepare(
        &self,
        batch: &LeasedTaskBatch,
        guard: &BlobGuard,
    ) -> Result<Arc<PreparedStage>, LeasePrepareFailure> {
        let stage = self.prepare_stage(batch).await?;
        let fetched = self
            .for_batch(batch, guard)
            .fetch_task_inputs(&stage, batch)
            .await;
        let Err(error) = fetched else {
            self.cache_task_bundles(batch);
            return Ok(stage);
        };
        let inputs = BTreeSet::from_iter([stage.guard.hashes(), guard.hashes()].concat());
        let inputs = Vec::from_iter(inputs);
        Err(self
            .classify_task_failure(error, inputs, &stage, batch)
            .await)
    }

    /// Returns a preparer that adds every blob that it fetches or stores to `guard`.
    pub(super) fn with_guard(&self, guard: &BlobGuard) -> Self {
        Self {
            blobs: self.blobs.with_guard(guard),
            ..self.clone()
        }
    }

    /// Like [`Self::with_guard`], for downloads that the tasks of `batch` wait for.
    fn for_batch(&self, batch: &LeasedTaskBatch, guard: &BlobGuard) -> Self {
        Self {
            waiting_stage: Some((batch.lease.shard.job, batch.lease.shard.stage)),
            ..self.with_guard(guard)
        }
    }

    /// How many tasks of a stage an otherwise idle node can run concurrently.
    pub(super) fn max_concurrency(&self, stage: &PreparedStage) -> usize {
        let by_memory = self.capacity.memory_bytes / stage.reserved_bytes().max(1);
        let by_memory = usize::try_from(by_memory).unwrap_or(usize::MAX);
        (self.capacity.slots / stage.slots())
            .min(by_memory)
            .min(self.resource_pool.max_concurrency(stage))
            .max(1)
    }

    /// Whether the node's disk has failed, in which case task failures are not blamed on the tasks.
    pub(super) fn disk_failed(&self) -> bool {
        self.blobs.has_failed()
    }

    /// Evicts the persistent workers, prepared stages and merged layers that no lease has used
    /// within `retention`. If that is zero, also evicts the unpacked layers.
    pub(super) async fn remove_unused(&self, retention: Duration) {
        let idle_workers = Arc::clone(&self.resource_pool.idle_workers);
        let renewals = self.worker_pools.clone();
        let idle_time = retention.min(WORKER_IDLE_TIMEOUT);
        blocking(move || idle_workers.evict_expired(idle_time, &renewals)).await;
        let stages = self.prepared.take_unused(retention);
        blocking(move || drop(stages)).await;
        let layers = Arc::clone(&self.layers);
        blocking(move || layers.evict_unused(retention)).await;
    }

    async fn prepare_stage(
        &self,
        batch: &LeasedTaskBatch,
    ) -> Result<Arc<PreparedStage>, LeasePrepareFailure> {
        let key = (batch.lease.shard.job, batch.lease.shard.stage);
        self.prepared.remove_if(&key, |stage| {
            stage.is_program_uninstalled() || stage.has_failed_list()
        });
        let prepare = || async {
            let guard = self.blobs.guard([]);
            match self
                .for_batch(batch, &guard)
                .prepare_uncached(batch, &guard)
                .await
            {
                Ok(stage) => {
                    self.cache_shared_bundles(batch);
                    Ok(stage)
                }
                Err(error) => Err(self.classify_failure(error, guard.hashes(), batch).await),
            }
        };
        let cell = self.prepared.entry(key);
        cell.get_or_try_init(prepare).await.cloned()
    }

    async fn fetch_task_inputs(
        &self,
        stage: &Arc<PreparedStage>,
        batch: &LeasedTaskBatch,
    ) -> Result<(), StagePrepareError> {
        self.fetch_submitted_files(stage, batch).await?;
        self.fetch_per_task_inputs(stage, batch).await
    }

    async fn prepare_uncached(
        &self,
        batch: &LeasedTaskBatch,
        guard: &BlobGuard,
    ) -> Result<Arc<PreparedStage>, StagePrepareError> {
        let job = batch.lease.shard.job;
        let position = batch.lease.shard.stage;
        let stage = batch
            .spec
            .stages
            .get(usize::from(position))
            .ok_or(StagePrepareError::NoStage(position))?;
        let resources = self.capacity.select_resources(stage);
        let offered = self.capacity.memory_bytes;
        let wanted = resources.memory_bytes_max.unwrap_or(offered);
        if wanted > offered {
            return Err(StagePrepareError::InsufficientMemory { wanted, offered });
        }
        let limits = stage.attempt_limits(wanted);
        self.check_required_programs(stage).await?;
        let sources = BlobSources::from(batch);
        // Run these concurrently: compiling is CPU-bound, and fetching is network-bound.
        let (executable, items, (), (inputs, consumed)) = tokio::try_join!(
            self.executable(batch, stage, limits),
            self.load_items(stage, &sources),
            self.fetch_stdin(stage, &sources),
            self.prepare_inputs(batch, stage),
        )?;
        Ok(Arc::new(PreparedStage {
            params: JobParams::new(batch.spec.options.params.clone()),
            slots: resources.slots as usize,
            task_duration_ns: AtomicU64::new(0),
            per_task_inputs: Mutex::default(),
            consumed,
            per_task_consumed: Mutex::default(),
            job,
            position,
            spec: Arc::clone(&batch.spec),
            program: Arc::new(stage.program.clone()),
            executable,
            items,
            inputs,
            blobs: self.blobs.clone(),
            guard: guard.clone(),
            in_dir: self.in_dir.clone(),
            file_list_limit: self
                .list_memory_limit()
                .file_list_limit(self.capacity.slots),
            find_outdated_node: Arc::clone(&self.services.find_outdated_node),
            node_name: Arc::clone(&self.node_name),
        }))
    }

    async fn executable(
        &self,
        batch: &LeasedTaskBatch,
        stage: &StageSpec,
        limits: AttemptLimits,
    ) -> Result<StageExecutable, StagePrepareError> {
        match &stage.program {
            Program::Module(module) => self
                .prepare_module(stage, module, limits, &batch.into())
                .await
                .map(StageExecutable::Module),
            Program::Process(process) => self
                .prepare_process(batch, stage, process, limits)
                .await
                .map(StageExecutable::Process),
            Program::Expand => Err(StagePrepareError::BuiltIn),
        }
    }

    async fn fetch_stdin(
        &self,
        stage: &StageSpec,
        sources: &BlobSources,
    ) -> Result<(), StagePrepareError> {
        match stage.stdin {
            StdinSource::File(hash) => self.fetch_verified(RequiredBlobs::one(hash), sources).await,
            _ => Ok(()),
        }
    }

    async fn load_items(
        &self,
        stage: &StageSpec,
        sources: &BlobSources,
    ) -> Result<Option<PagedList<TaskArrayParameter>>, StagePrepareError> {
        match stage.elements {
            TaskArray::List(hash) | TaskArray::Json(hash) => {
                Ok(Some(self.fetch_paged_list(hash, sources).await?))
            }
            _ => Ok(None),
        }
    }
}

impl PreparedStage {
    fn spec(&self) -> &StageSpec {
        &self.spec.stages[usize::from(self.position)] // the index was checked during preparation
    }

    /// The merged layers of the stage's environment, if it has one.
    pub(super) fn merged_root(&self) -> Option<&MergedRoot> {
        match &self.executable {
            StageExecutable::Module(_) => None,
            StageExecutable::Process(process) => process.merged_root(),
        }
    }

    const fn workspace(&self) -> Option<&PreparedWorkspace> {
        match &self.executable {
            StageExecutable::Module(_) => None,
            StageExecutable::Process(process) => process.workspace.as_ref(),
        }
    }

    /// Whether the file of one of the stage's lists has become unreadable.
    fn has_failed_list(&self) -> bool {
        self.items.as_ref().is_some_and(PagedList::has_failed)
            || self.workspace().is_some_and(|it| it.tasks.has_failed())
    }

    /// The number of slots that one attempt occupies.
    pub(super) fn slots(&self) -> usize {
        self.slots
    }

    /// The key of the persistent workers that can run this stage's tasks, if it uses any.
    pub(super) const fn worker_key(&self) -> Option<WorkerKey> {
        match &self.executable {
            StageExecutable::Module(_) => None,
            StageExecutable::Process(process) => process.worker_key,
        }
    }

    /// The pool that keeps this stage's persistent workers from expiring.
    pub(super) fn worker_pool(&self) -> Option<WorkerPoolId> {
        pool_of(&self.spec)
    }

    /// The generic resources that one attempt reserves, by name.
    pub(super) fn generic_resources(&self) -> &BTreeMap<String, ResourceQuantity> {
        self.spec().program.generic_resources()
    }

    /// The memory reserved for an attempt when it starts, in bytes.
    pub(super) fn reserved_bytes(&self) -> u64 {
        match &self.executable {
            StageExecutable::Module(module) => module.memory_bytes(),
            StageExecutable::Process(process) => process.reserved_bytes(),
        }
    }

    /// Handles an attempt that ran out of memory. Unless the stage declares a memory limit, later
    /// attempts reserve twice `peak_bytes`.
    pub(super) fn on_out_of_memory(
        &self,
        peak_bytes: u64,
        reserved_bytes: u64,
    ) -> OutOfMemoryAction {
        match &self.executable {
            StageExecutable::Module(_) => OutOfMemoryAction::Fail,
            StageExecutable::Process(process) => {
                process.on_out_of_memory(peak_bytes, reserved_bytes)
            }
        }
    }

    pub(super) const fn executable(&self) -> &StageExecutable {
        &self.executable
    }

    pub(super) const fn job(&self) -> JobId {
        self.job
    }

    pub(super) const fn position(&self) -> u16 {
        self.position
    }

    /// The key that identifies the task with this index across jobs.
    pub(super) fn task_key(&self, index: u32) -> TaskKey {
        (self.job, self.position, index)
    }
}

/// Reports I/O errors in the error's source chain to the blob store, which detects disk failures.
fn report_disk_errors(blobs: &BlobStore, error: &(dyn Error + 'static)) {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    for cause in causes.filter_map(|cause| cause.downcast_ref()) {
        blobs.report_io_error("prepare a task with the blobs in", blobs.root(), cause);
    }
}
