//! Task execution: turns a granted batch of tasks into outcomes.
//!
//! ```text
//! leases       one tokio task per batch: fetch → compile → dispatch to slots → report
//!        slots       one supervised actor each: runs batches of a lease until no task is left
//!        batch       take tasks → render → stage inputs → `Backend::run` → collect outputs
//!        server      repeats that for the batches of calls that a client streams to a task
//!        stage       what the tasks of a stage share: its program, items and inputs
//! ```
//!
//! Invariants:
//! - Every task of a batch gets exactly one outcome, unless it is cancelled, or released because it
//!   cannot start yet. A task that can never start here is `Rejected`; one that was running during
//!   an internal failure is `Lost`.
//! - The inputs of a stage are guarded while it is prepared. The inputs and outputs of a lease's
//!   tasks are guarded until their outcomes are in the core's queue.
//! - Paths, templates and lists from a job are validated before they are used on disk.
//!
//! See also: `swarm_executor` provides the sandboxes; `swarm_protocol` decides which tasks run
//! on this node; `blobs` transfers blobs.

mod batch;
mod cache;
mod caller_socket;
mod generic_resources;
mod idle_workers;
mod in_place;
mod inputs;
mod leases;
mod metrics;
mod once_cache;
mod outcomes;
mod outdated_nodes;
mod outputs;
mod reservations;
mod secrets;
mod server;
mod shared_directories;
mod slots;
mod space;
mod stage;
mod tasks;
#[cfg(test)]
mod tests;
mod worker_key;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use swarm_api::format_error_chain;
use swarm_executor::{
    INPUTS_DIR, OfferedCommands, TaskPriority, WasmHostError, WasmHostProcessCounts,
    WasmHostProcessPool,
};
use swarm_layers::{LayerCache, LayerCacheOptions};
use swarm_protocol::lattice::Span;
use swarm_protocol::{
    BlobFetchPriority, Checkpoint, Event, Hash, JobId, LeaseId, NodeId, ShardId, SignedJob,
    TaskIndexRange,
};
use swarm_store::BlobStore;

use crate::blobs::{BlobFetcher, BlobSources, BlobUnavailable, ListMemoryLimit};
use crate::call_routers::{ServerEnd, ServerGreeting};
use crate::core::commands::{ProtocolCoreCommandError, ProtocolCoreHandle};
use crate::network::Network;
use crate::worker_pools::WorkerPoolRenewals;

use self::outdated_nodes::FindOutdatedNodeFn;
pub(crate) use self::outdated_nodes::outdated_node_finder;
use crate::live_logs::LiveTaskOutputRegistry;
use crate::recent_runs::RecentTaskHistory;
use crate::supervisor::ServiceError;
use cache::CompiledCodeCache;
pub(crate) use generic_resources::GenericResources;
pub(crate) use in_place::InPlacePolicy;
use leases::{LeaseStopHandle, REPORT_INTERVAL};
use once_cache::OnceCache;
use reservations::ResourcePool;
pub(crate) use secrets::NodeSecrets;
pub(crate) use shared_directories::share_directories;
pub use shared_directories::{AllowedDirectory, ParseAllowedDirectoryError};
use slots::ExecutionSlotPool;
use stage::{
    CACHE_RETENTION, COMPILED_MODULES_MAX, LayerDiskQuota, NodeCapacity, STAGES_MAX, StagePreparer,
};
pub(crate) use stage::{LAST_CHECKPOINT_TIMEOUT, TaskRenderer};
#[cfg(test)]
pub(crate) use tests::test_host_command;

/// Upper bound on the time between stopping a lease's tasks and reporting its remaining outcomes.
pub(crate) const REPORT_DELAY_MAX: Duration = REPORT_INTERVAL.saturating_mul(2);
/// Interval at which the node removes unused files and checks for newly installed programs.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(30);

/// Configuration for [`TaskRunner`].
pub(crate) struct TaskRunnerOptions {
    /// The command line that starts a wasm host.
    pub(crate) host_command: Vec<OsString>,
    /// The directory of the compiled code cache.
    pub(crate) code_cache: PathBuf,
    /// Size limit of the compiled code cache. The least recently used entries are evicted first.
    pub(crate) code_cache_bytes: u64,
    /// The directory of the unpacked layers, which outlive the process.
    pub(crate) layer_cache: PathBuf,
    /// Size limit of the unpacked layers that no job uses.
    pub(crate) layer_cache_bytes: u64,
    /// The node's blob store.
    pub(crate) blobs: BlobStore,
    /// A directory for the files of running tasks, on the same file system as the blobs. Emptied at
    /// startup.
    pub(crate) scratch: PathBuf,
    /// The number of tasks to run concurrently.
    pub(crate) slots: usize,
    /// Total memory available to all tasks.
    pub(crate) memory_bytes: u64,
    /// How tasks compete with the machine's other programs.
    pub(crate) priority: TaskPriority,
    /// The value of `SWARM_NODE_NAME`.
    pub(crate) node_name: String,
    /// Receives the stdout and stderr of running tasks.
    pub(crate) live_logs: LiveTaskOutputRegistry,
    /// The pools whose idle workers do not expire.
    pub(crate) worker_pools: WorkerPoolRenewals,
    /// The native commands that tasks may run.
    pub(crate) offered: OfferedCommands,
    /// Decides which jobs may run in place.
    pub(crate) in_place: InPlacePolicy,
    /// Devices and licences that tasks can reserve.
    pub(crate) generic_resources: GenericResources,
    /// Secrets that are passed to the commands of stages that request them.
    pub(crate) secrets: NodeSecrets,
}

/// Error starting the [`TaskRunner`].
#[derive(Debug, thiserror::Error)]
pub enum TaskRunnerStartError {
    /// The scratch directory cannot be created or emptied.
    #[error("cannot prepare the task scratch directory `{path}`")]
    Scratch {
        /// The path of the scratch directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The directory of the code cache or the layer cache cannot be opened.
    #[error("cannot open the cache directory `{path}`")]
    Cache {
        /// The path of the cache.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The first wasm host process cannot be started.
    #[error(transparent)]
    WasmHost(#[from] WasmHostError),
    /// The slot supervisor cannot be started.
    #[error("cannot start the slots")]
    Slots(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// Sends an event to the core.
type SendEventFn = dyn Fn(Event) -> BoxFuture<'static, ()> + Send + Sync;
/// Opens a stream to a call router on a node.
type ConnectToRouterFn =
    dyn Fn(NodeId, ServerGreeting) -> BoxFuture<'static, Option<ServerEnd>> + Send + Sync;
/// A shard, the index of one of its tasks, and a checkpoint of that task.
type TaskCheckpoint = (ShardId, u32, Checkpoint);
/// Hashes of blobs to fetch, and the nodes that may have them.
type BlobsToFetch = (Vec<Hash>, BlobSources);

/// Callbacks through which task execution uses the rest of the node.
#[derive(Clone)]
struct TaskRunnerCallbacks {
    /// Fetches blobs, and returns once all are stored locally.
    fetch_blobs: Arc<RequestFn<BlobsToFetch, (), BlobUnavailable>>,
    /// Returns the total size in bytes of blobs on other nodes, without fetching them.
    measure_blobs: Arc<RequestFn<BlobsToFetch, u64, BlobUnavailable>>,
    /// Queries the recorded outcomes of a shard whose tasks have all finished.
    query_shard: Arc<RequestFn<(ShardId, TaskIndexRange), Vec<Span>>>,
    /// Submits a job; returns once it is acknowledged.
    submit_job: Arc<RequestFn<SignedJob, JobId>>,
    /// Has a checkpoint replicated; returns once it is recorded or obsolete.
    record_checkpoint: Arc<RequestFn<TaskCheckpoint, (), ProtocolCoreCommandError>>,
    /// Sends an event to the core; waits while the core is busy.
    send_event: Arc<SendEventFn>,
    connect_to_router: Arc<ConnectToRouterFn>,
    find_outdated_node: Arc<FindOutdatedNodeFn>,
}

/// An async request to the rest of the node. By default, the error is a human-readable message.
type RequestFn<Q, A, E = String> = dyn Fn(Q) -> BoxFuture<'static, Result<A, E>> + Send + Sync;

impl TaskRunnerCallbacks {
    fn new(
        fetcher: BlobFetcher,
        commands: ProtocolCoreHandle,
        network: Network,
        find_outdated_node: Arc<FindOutdatedNodeFn>,
    ) -> Self {
        let for_events = commands.clone();
        let for_submit = commands.clone();
        let for_checkpoints = commands.clone();
        let for_measuring = fetcher.clone();
        Self {
            find_outdated_node,
            connect_to_router: Arc::new(move |node, greeting| {
                let network = network.clone();
                Box::pin(async move { network.connect_to_router(node, greeting).await })
            }),
            fetch_blobs: Arc::new(move |(hashes, sources)| {
                let fetcher = fetcher.clone();
                Box::pin(async move {
                    fetcher
                        .ensure_from(hashes, sources, BlobFetchPriority::Immediate)
                        .await
                })
            }),
            measure_blobs: Arc::new(move |(hashes, sources)| {
                let fetcher = for_measuring.clone();
                Box::pin(async move {
                    let located = fetcher.locate(hashes, &sources.nodes).await?;
                    let lengths = located.iter().map(|(blob, _)| blob.len);
                    Ok(lengths.fold(0, u64::saturating_add))
                })
            }),
            query_shard: Arc::new(move |(shard, tasks)| {
                let commands = commands.clone();
                Box::pin(async move {
                    commands
                        .finished_shard(shard, tasks)
                        .await
                        .map_err(|error| format_error_chain(&error))
                })
            }),
            submit_job: Arc::new(move |job| {
                let commands = for_submit.clone();
                Box::pin(async move {
                    commands
                        .submit(job)
                        .await
                        .map_err(|error| format_error_chain(&error))
                })
            }),
            record_checkpoint: Arc::new(move |(shard, task, checkpoint)| {
                let commands = for_checkpoints.clone();
                Box::pin(async move { commands.record_checkpoint(shard, task, checkpoint).await })
            }),
            send_event: Arc::new(move |event| {
                let commands = for_events.clone();
                // Fails only when the process is stopping, and then nothing waits for outcomes.
                Box::pin(async move { commands.send(event).await.unwrap_or_default() })
            }),
        }
    }
}

/// Periodically removes unused files and checks for newly installed programs, until the
/// [`TaskRunner`] is dropped.
async fn run_maintenance(inner: Weak<TaskRunnerInner>) {
    loop {
        tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        let Some(inner) = inner.upgrade() else { return };
        // The database needs its space even if no blob is being written.
        let retention = match inner.stages.blobs.disk_has_space(0) {
            true => CACHE_RETENTION,
            false => Duration::ZERO,
        };
        inner.stages.remove_unused(retention).await;
        inner.stages.recheck_missing_programs().await;
        if inner.stages.commands.are_enabled() {
            inner.stages.refresh_system_fingerprint().await;
        }
    }
}

/// Runs granted batches of tasks on this node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct TaskRunner(Arc<TaskRunnerInner>);

struct TaskRunnerInner {
    stages: StagePreparer,
    slots: ExecutionSlotPool,
    wasm_hosts: Arc<WasmHostProcessPool>,
    services: TaskRunnerCallbacks,
    runs: RecentTaskHistory,
    leases: Mutex<BTreeMap<LeaseId, LeaseStopHandle>>,
}

impl TaskRunner {
    /// Starts the slot threads and the first wasm hosts. `fetcher` fetches blobs; `commands` serves
    /// queries about upstream stages and receives the outcomes.
    pub(crate) fn start(
        options: TaskRunnerOptions,
        fetcher: BlobFetcher,
        commands: ProtocolCoreHandle,
        network: Network,
        find_outdated_node: Arc<FindOutdatedNodeFn>,
    ) -> Result<Self, TaskRunnerStartError> {
        let services = TaskRunnerCallbacks::new(fetcher, commands, network, find_outdated_node);
        Self::start_with(options, services)
    }

    fn start_with(
        options: TaskRunnerOptions,
        services: TaskRunnerCallbacks,
    ) -> Result<Self, TaskRunnerStartError> {
        let TaskRunnerOptions {
            worker_pools,
            host_command,
            code_cache: path,
            code_cache_bytes,
            blobs,
            scratch,
            slots,
            memory_bytes,
            ..
        } = options;
        let live_logs = options.live_logs;
        let commands = options.offered;
        inputs::recreate_dir(&scratch).map_err(|source| TaskRunnerStartError::Scratch {
            path: scratch.clone(),
            source,
        })?;
        let wasm_hosts = Arc::new(WasmHostProcessPool::start(
            host_command,
            &scratch,
            options.priority,
        )?);
        let cache = CompiledCodeCache::open(path.clone(), code_cache_bytes, blobs.clone());
        let quota_blobs = blobs.clone();
        let layers = LayerCache::open(LayerCacheOptions {
            directory: options.layer_cache.clone(),
            bytes_max: options.layer_cache_bytes,
            memory_bytes_max: ListMemoryLimit::for_stages(memory_bytes).memory_bytes(),
            new_quota: Box::new(move || Box::new(LayerDiskQuota::new(quota_blobs.clone()))),
        });
        let layers = layers.map_err(|source| TaskRunnerStartError::Cache {
            path: options.layer_cache,
            source,
        })?;
        let resource_pool = Arc::new(ResourcePool::new(
            slots,
            memory_bytes,
            options.generic_resources,
        ));
        let stages = StagePreparer {
            downloads: live_logs.downloads().clone(),
            waiting_stage: None,
            worker_pools,
            wasm_hosts: Arc::clone(&wasm_hosts),
            resource_pool: Arc::clone(&resource_pool),
            code_cache: Arc::new(
                cache.map_err(|source| TaskRunnerStartError::Cache { path, source })?,
            ),
            blobs,
            in_dir: scratch.join(INPUTS_DIR),
            capacity: NodeCapacity {
                slots,
                memory_bytes,
            },
            services: services.clone(),
            commands: Arc::new(commands),
            secrets: options.secrets,
            in_place: options.in_place,
            priority: options.priority,
            node_name: options.node_name.into(),
            missing_programs: Arc::default(),
            compiled_modules: Arc::new(OnceCache::new(COMPILED_MODULES_MAX)),
            layers: Arc::new(layers),
            system: Default::default(),
            workspaces: Default::default(),
            prepared: Arc::new(OnceCache::new(STAGES_MAX)),
        };
        let runs = live_logs.history().clone();
        let first_host = wasm_hosts.take()?;
        let slots = ExecutionSlotPool::start(
            slots,
            first_host,
            Arc::clone(&wasm_hosts),
            resource_pool,
            live_logs,
        )
        .map_err(|error| TaskRunnerStartError::Slots(error.into()))?;
        let inner = Arc::new(TaskRunnerInner {
            stages,
            slots,
            wasm_hosts,
            services,
            runs,
            leases: Mutex::default(),
        });
        tokio::spawn(run_maintenance(Arc::downgrade(&inner)));
        Ok(Self(inner))
    }

    /// Fails when the slots can no longer be restarted; pending until then.
    pub(crate) async fn watch(self) -> Result<(), ServiceError> {
        Err(self.0.slots.stopped().await.into())
    }

    /// Counters for the node's wasm host processes.
    pub(crate) fn wasm_host_counts(&self) -> &WasmHostProcessCounts {
        self.0.wasm_hosts.counts()
    }

    /// The number of slots that are running tasks.
    pub(crate) fn slots_busy(&self) -> usize {
        self.0.slots.busy()
    }

    /// The registry of task attempt metrics.
    pub(crate) fn metrics(&self) -> &Registry {
        &self.0.slots.metrics().registry
    }
}
