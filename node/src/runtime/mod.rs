//! Assembles a node from its components and supervises them.
//!
//! ```text
//! Supervisor       restart with back-off, at most 5 in 60 s, then the process exits
//! ├─ storage       shuts the node down if a commit fails
//! ├─ blobs         shuts the node down if the blob store's disk fails
//! ├─ network       shuts the node down if the libp2p task exits
//! ├─ slots         stops everything when a slot cannot be restarted
//! ├─ provider      announces the large blobs and the modules that this node stores
//! ├─ job-provider  announces the jobs of which this node is a replica
//! ├─ driver        owns the core; after a restart, rebuilds it from the stored records
//! ├─ collector     garbage-collects unreferenced blobs
//! ├─ evictor       makes room for writes when the blob store is full
//! ├─ usage         reports the disk usage to the core
//! ├─ scrub         periodically verifies the stored blobs
//! ├─ pins          takes over the pinned blobs of nodes that leave
//! ├─ availability  pauses and resumes the node for its owner
//! ├─ notifier      runs the `--notify` command, if there is one
//! └─ api           serves API requests
//! ```
//!
//! The CLI is separate and uses the API.
//!
//! Invariants: only one process uses a data directory at a time. Components start from the storage
//! layer upwards, and storage is closed last. A single-node swarm embedded in a CLI command runs
//! the same code with fewer listeners.

pub(crate) mod data_dir;
mod disk;
mod error;
pub(crate) mod lock;
mod machine;
mod options;
mod speed;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use swarm_api::view::NodeCommandLimitation;
use swarm_executor::{AllowCommandsFlag, OfferedCommands};
use swarm_protocol::{
    Node, NodeId, NodeName, NodeRecord, ProtocolCoreConfig, SECRETS_MAX, Table, admission,
};
use swarm_store::BlobStore;
use tokio::sync::{Mutex, mpsc};

use crate::api::{ApiServer, HttpServerOptions};
use crate::availability::Availability;
use crate::blobs::ListMemoryLimit;
use crate::blobs::collector::{BlobGarbageCollector, BlobGcConfig, DiskSpaceEvictor};
use crate::blobs::{BlobAnnouncer, BlobFetcher};
use crate::blocking::blocking;
use crate::core::clock::ProtocolTimeConverter;
use crate::core::commands::ProtocolCoreHandle;
use crate::core::event_log::EventLog;
use crate::core::storage::{
    AsyncRecordStoreHandle, StorageReadError, subscribe_blob_failure, wait_for_blob_failure,
};
use crate::driver::{self, NodeStateSnapshot, ProtocolCoreDriver, ProtocolEventInbox};
use crate::handle::labels::ConfiguredLabels;
use crate::handle::notifications::JobEndNotifier;
use crate::handle::{JobSubmissionTracker, NodeHandle};
use crate::live_logs::LiveTaskOutputRegistry;
use crate::network::{
    BlobPinHandoverRequest, JoinRefusal, Network, NetworkConfig, NodeIdentity, PeerAdmissionGate,
};
use crate::runner::{
    GenericResources, InPlacePolicy, NodeSecrets, TaskRunner, TaskRunnerOptions,
    outdated_node_finder, share_directories,
};
use crate::saved_settings::{self, SavedNodeSettings};
use crate::supervisor::{FatalServiceError, RestartPolicy, SupervisedService, Supervisor};
use crate::worker_pools::WorkerPoolRenewals;
use disk::{CACHE_DIR, LAYERS_DIR, OpenedDataDir, RECORDS_DIR, SCRATCH_DIR};
pub use error::NodeStartError;
use machine::{machine_name, memory_bytes};
pub use options::NodeRuntimeOptions;

/// The limit on replicated task state (such as outcomes) held in memory, measured by its on-disk
/// size. This is about 10 MB of memory, or the last 20,000 tasks that each printed a line.
const FACTS_BYTES_MAX: usize = 4 << 20;
/// The capacity of the queue of incoming requests about pinned blobs.
const PIN_REQUESTS_QUEUED_MAX: usize = 16;

/// A running node.
pub struct NodeRuntime {
    handle: NodeHandle,
    api: ApiServer,
    supervisor: Supervisor,
    storage: AsyncRecordStoreHandle,
    lock: File,
    secrets: NodeSecrets,
    in_place: InPlacePolicy,
}

impl NodeRuntime {
    /// Starts a node on the caller's tokio runtime. On return, the node has opened its data
    /// directory, is listening, and has started to dial its peers.
    pub async fn start(options: NodeRuntimeOptions) -> Result<Self, NodeStartError> {
        NodeComponents::assemble(options).await?.start().await
    }

    /// Returns the handle for sending commands to the node.
    pub fn handle(&self) -> &NodeHandle {
        &self.handle
    }

    /// Returns the node's API server, which listens on the socket in the data directory.
    pub fn api(&self) -> &ApiServer {
        &self.api
    }

    /// Waits until the node fails fatally, after which the process should exit and be restarted.
    /// Never completes while the node is healthy.
    pub async fn crashed(&mut self) -> FatalServiceError {
        self.supervisor.crashed().await
    }

    /// Waits until the swarm refuses to admit this node.
    pub fn join_rejected(&self) -> impl Future<Output = JoinRefusal> + Send + use<> {
        let network = self.handle.network.clone();
        async move { network.wait_for_refusal().await }
    }

    /// Waits until this node is no longer allowed to hold secrets or to do without a sandbox, for
    /// example because it has joined a swarm as a volunteer. Tasks no longer get either, but the node
    /// still advertises them, so it should be stopped.
    pub fn options_refused(&self) -> impl Future<Output = NodeStartError> + Send + use<> {
        let (secrets, in_place) = (self.secrets.clone(), self.in_place.clone());
        async {
            tokio::select! {
                refusal = secrets.wait_until_refused() => refusal.into(),
                refusal = in_place.wait_until_refused() => refusal.into(),
            }
        }
    }

    /// Waits until this node detects an older process with the same key, which means that it runs
    /// on a copy of that node's data directory. Other nodes cannot tell the two apart, so it should
    /// be stopped. After
    /// [`NodeIdentity::retire_key_file`](crate::network::NodeIdentity::retire_key_file), the next
    /// start creates a new identity.
    pub fn duplicate_identity_detected(&self) -> impl Future<Output = ()> + Send + use<> {
        let network = self.handle.network.clone();
        async move { network.wait_for_clone_detection().await }
    }

    /// Stops the node immediately. For a graceful shutdown, call [`NodeHandle::drain`] first.
    /// Remaining handles stop working.
    pub async fn shutdown(self) {
        let Self {
            handle,
            api,
            supervisor,
            storage,
            lock,
            ..
        } = self;
        api.stop().await;
        supervisor.stop().await;
        handle.work.stop_all();
        handle.network.clone().shutdown().await;
        // Closing RocksDB blocks on the disk, and the directory lock must be released only after
        // that.
        blocking(move || {
            storage.close();
            drop((handle, api, lock));
        })
        .await;
    }
}

/// The components of a node, assembled but not yet running under the supervisor.
struct NodeComponents {
    handle: NodeHandle,
    lock: File,
    shared_dir: Option<PathBuf>,
    http: Option<HttpServerOptions>,
    driver: ProtocolCoreDriver,
    provider: BlobAnnouncer,
    secrets: NodeSecrets,
    in_place: InPlacePolicy,
    pin_requests: Arc<Mutex<mpsc::Receiver<BlobPinHandoverRequest>>>,
}

impl NodeComponents {
    async fn assemble(mut options: NodeRuntimeOptions) -> Result<Self, NodeStartError> {
        if options.secrets.len() > SECRETS_MAX {
            return Err(NodeStartError::TooManySecrets);
        }
        let opening = options.clone();
        let OpenedDataDir {
            lock,
            identity,
            storage,
            blobs,
        } = blocking(move || OpenedDataDir::open(&opening)).await?;
        limit_memory(&mut options);
        let db = options.data.join(RECORDS_DIR);
        let to_start_error = |error: StorageReadError| {
            NodeStartError::storage(db.clone(), error.is_corruption(), error)
        };
        let records = storage.records().await.map_err(to_start_error)?;
        let event_records = storage.table(Table::Events).await.map_err(to_start_error)?;
        let event_log = EventLog::open(&event_records, storage.clone());
        let submissions = JobSubmissionTracker::open(&records, storage.clone());
        let notifier = options
            .notify
            .as_deref()
            .map(|command| JobEndNotifier::open(command, &records, storage.clone()));
        let peers = driver::known_peers(&records);
        let clock = ProtocolTimeConverter::start();
        let closed = admission::is_closed(&records, options.open);
        let configured_labels = ConfiguredLabels::restore(&options.data, &mut options.labels);
        let (offered, generic_resources) = discover_capabilities(&mut options, closed).await;
        let availability =
            Availability::load(options.availability.clone(), options.data.clone()).await;
        if options.speed.is_none() {
            options.speed = Some(blocking(speed::measure_speed).await);
        }
        let config = core_config(&options, &identity, &availability);
        config.record.check()?;
        let initial_core = Node::start(config.clone(), clock.now(), records)
            .map_err(|error| NodeStartError::from_restore_error(db, error))?;
        let (core_client, events) = ProtocolCoreHandle::new(storage.subscribe_disk_full());
        let published = NodeStateSnapshot::new(initial_core.0.admission().clone());
        let live_logs = LiveTaskOutputRegistry::new(options.slots);
        let worker_pools = WorkerPoolRenewals::default();
        let is_isolated = options.no_listen && !config.joins && !options.lan && peers.is_empty();
        let secrets = NodeSecrets::new(
            std::mem::take(&mut options.secrets),
            (!is_isolated).then(|| published.admission.subscribe()),
        );
        secrets.check()?;
        let in_place = InPlacePolicy {
            data_dir: options.data.clone(),
            owner_key: Some(identity.owner_key()),
            unsandboxed_admission: options.no_sandbox.then(|| published.admission.subscribe()),
        };
        in_place.check()?;

        let (pins, pin_requests) = mpsc::channel(PIN_REQUESTS_QUEUED_MAX);
        let gate = PeerAdmissionGate::new(
            identity.clone(),
            published.admission.subscribe(),
            core_client.clone(),
        );
        let shared = SharedComponents {
            storage: &storage,
            blobs: &blobs,
            live_logs: &live_logs,
            worker_pools: &worker_pools,
            core: &core_client,
        };
        let network = shared.start_network(&options, gate, &peers, pins).await?;
        let (fetcher, provider) =
            BlobFetcher::new(blobs.clone(), network.clone(), published.linked.subscribe());
        let work = shared.runner_options(
            &options,
            &config,
            offered,
            generic_resources,
            &secrets,
            &in_place,
        );
        let work_fetcher = fetcher.clone();
        let work_client = core_client.clone();
        let work_network = network.clone();
        let data_dir = options.data.clone();
        let find_outdated_node = outdated_node_finder(
            published.members.subscribe(),
            published.admission.subscribe(),
        );
        let work = blocking(move || {
            TaskRunner::start(
                work,
                work_fetcher,
                work_client,
                work_network,
                find_outdated_node,
            )
            .inspect(|_| disk::tag_scratch_as_cache(&data_dir))
        })
        .await?;
        let times = BlobGcConfig {
            grace: options.gc_grace,
            scrub_interval: options.scrub_interval,
        };
        let collector = BlobGarbageCollector::new(
            blobs.clone(),
            storage.clone(),
            core_client.clone(),
            fetcher.clone(),
            Arc::new(work.clone()),
            times,
        );
        let handle = NodeHandle {
            identity,
            name: config.record.name.to_string(),
            swarm: options.swarm,
            data_dir: options.data,
            slots: options.slots,
            clock,
            commands: core_client.clone(),
            members: published.members.subscribe(),
            addresses: published.addresses.subscribe(),
            admission: published.admission.subscribe(),
            drained: published.drained.subscribe(),
            drain_request: published.drain_request.subscribe(),
            drain_timeout: options.drain_timeout,
            job_completions: published.job_waiters.clone(),
            blobs,
            list_memory_limit: ListMemoryLimit::for_requests(options.memory_bytes),
            fetcher: fetcher.clone(),
            network: network.clone(),
            live_logs,
            worker_pools,
            work: work.clone(),
            collector: collector.clone(),
            events: event_log.clone(),
            submissions,
            pending_submissions: Default::default(),
            attached_jobs: Default::default(),
            availability: availability.clone(),
            notifier,
            configured_labels,
        };
        let inbox = Arc::new(Mutex::new(ProtocolEventInbox::new(
            events,
            initial_core,
            peers,
        )));
        let driver = ProtocolCoreDriver {
            config,
            clock,
            storage,
            network,
            work,
            fetcher,
            collector,
            core_client,
            availability,
            published,
            events: event_log,
            inbox,
        };
        let shared_dir = options.shared_dir;
        let http = options.http;
        let pin_requests = Arc::new(Mutex::new(pin_requests));
        Ok(Self {
            handle,
            lock,
            shared_dir,
            http,
            driver,
            provider,
            secrets,
            in_place,
            pin_requests,
        })
    }

    async fn start(self) -> Result<NodeRuntime, NodeStartError> {
        let driver = self.driver.clone();
        self.start_with(SupervisedService::new(
            "driver",
            RestartPolicy::Restart,
            move || driver.clone().run(),
        ))
        .await
    }

    async fn start_with(self, driver: SupervisedService) -> Result<NodeRuntime, NodeStartError> {
        let Self {
            handle,
            lock,
            shared_dir,
            http,
            driver: ProtocolCoreDriver {
                storage, network, ..
            },
            provider,
            secrets,
            in_place,
            pin_requests,
        } = self;
        let data = handle.data_dir.clone();
        let api = ApiServer::listen(
            handle.clone(),
            shared_dir,
            http,
            SavedNodeSettings::load(&data).http_port,
        )
        .await?;
        if let Some(port) = api.http_port() {
            blocking(move || SavedNodeSettings::update(&data, |home| home.http_port = Some(port)))
                .await;
        }
        let watched = storage.clone();
        let served = api.clone();
        let [collector, usage, scrub, pin_collector] = [(); 4].map(|()| handle.collector.clone());
        let evictor = DiskSpaceEvictor::new(handle.collector.clone());
        let disk = subscribe_blob_failure(&handle.blobs);
        let work = handle.work.clone();
        let (owner, announcer) = (handle.clone(), handle.clone());
        let mut children = vec![
            SupervisedService::new("storage", RestartPolicy::Stop, move || {
                watched.clone().wait_for_failure()
            }),
            SupervisedService::new("blobs", RestartPolicy::Stop, move || {
                wait_for_blob_failure(disk.clone())
            }),
            SupervisedService::new("network", RestartPolicy::Stop, move || {
                network.clone().watch()
            }),
            SupervisedService::new("slots", RestartPolicy::Stop, move || work.clone().watch()),
            SupervisedService::new("provider", RestartPolicy::Restart, move || {
                provider.clone().run()
            }),
            driver,
            SupervisedService::new("job-provider", RestartPolicy::Restart, move || {
                announcer.clone().announce_jobs()
            }),
            SupervisedService::new("collector", RestartPolicy::Restart, move || {
                collector.clone().run()
            }),
            SupervisedService::new("evictor", RestartPolicy::Restart, move || {
                evictor.clone().run()
            }),
            SupervisedService::new("usage", RestartPolicy::Restart, move || {
                usage.clone().report_usage()
            }),
            SupervisedService::new("scrub", RestartPolicy::Restart, move || {
                scrub.clone().scrub()
            }),
            SupervisedService::new("pins", RestartPolicy::Restart, move || {
                pin_collector
                    .clone()
                    .serve_pin_requests(Arc::clone(&pin_requests))
            }),
            SupervisedService::new("availability", RestartPolicy::Restart, move || {
                owner
                    .availability
                    .clone()
                    .run(owner.commands.clone(), owner.work.clone())
            }),
            SupervisedService::new("api", RestartPolicy::Restart, move || served.clone().run()),
        ];
        if let Some(notifier) = handle.notifier.clone() {
            let node = handle.clone();
            children.push(SupervisedService::new(
                "notifier",
                RestartPolicy::Restart,
                move || notifier.clone().run(node.clone()),
            ));
        }
        let supervisor = Supervisor::start(children)
            .await
            .map_err(|error| NodeStartError::Supervisor(error.into()))?;
        Ok(NodeRuntime {
            handle,
            api,
            supervisor,
            storage,
            lock,
            secrets,
            in_place,
        })
    }
}

/// The components that both the network and the runner are built on.
struct SharedComponents<'a> {
    storage: &'a AsyncRecordStoreHandle,
    blobs: &'a BlobStore,
    live_logs: &'a LiveTaskOutputRegistry,
    worker_pools: &'a WorkerPoolRenewals,
    core: &'a ProtocolCoreHandle,
}

impl SharedComponents<'_> {
    /// Starts listening and dialling, and saves the port for the next start.
    async fn start_network(
        &self,
        options: &NodeRuntimeOptions,
        gate: PeerAdmissionGate,
        peers: &BTreeMap<NodeId, Vec<String>>,
        pins: mpsc::Sender<BlobPinHandoverRequest>,
    ) -> Result<Network, NodeStartError> {
        let saved = SavedNodeSettings::load(&options.data);
        let ssh_routes = saved.ssh_routes.into_iter();
        let ssh_routes =
            ssh_routes.filter_map(|(node, to)| Some((NodeId::from_hex(&node).ok()?, to)));
        let network = Network::start(NetworkConfig {
            gate,
            swarm_name: options.swarm.clone(),
            listen: options.listen.clone(),
            port: saved.port,
            ssh_routes: ssh_routes.collect(),
            uses_any_relay: options.uses_any_relay,
            alone: options.no_listen,
            bootstrap: options.bootstrap.clone(),
            invited: options.invitation.is_some(),
            lan: options.lan,
            known_peers: peers
                .iter()
                .map(|(node, addresses)| (*node, addresses.clone()))
                .collect(),
            blobs: self.blobs.clone(),
            live_logs: self.live_logs.clone(),
            worker_pools: self.worker_pools.clone(),
            pins,
            upload_rates: options.upload_rates,
            download_rates: options.download_rates,
            storage: self.storage.clone(),
            core: self.core.clone(),
        })
        .await?;
        let data = options.data.clone();
        let swarm = options.swarm.clone();
        let port = network.port();
        blocking(move || saved_settings::save_swarm_and_port(&data, swarm, port)).await;
        Ok(network)
    }

    fn runner_options(
        &self,
        options: &NodeRuntimeOptions,
        config: &ProtocolCoreConfig,
        offered: OfferedCommands,
        generic_resources: GenericResources,
        secrets: &NodeSecrets,
        in_place: &InPlacePolicy,
    ) -> TaskRunnerOptions {
        let code_cache = options
            .code_cache
            .clone()
            .unwrap_or_else(|| options.data.join(CACHE_DIR));
        TaskRunnerOptions {
            node_name: config.record.name.to_string(),
            host_command: options.wasm_host_command.clone(),
            code_cache,
            code_cache_bytes: options.code_cache_bytes,
            layer_cache: options.data.join(LAYERS_DIR),
            layer_cache_bytes: options.layer_cache_bytes,
            blobs: self.blobs.clone(),
            scratch: options.data.join(SCRATCH_DIR),
            slots: options.slots,
            memory_bytes: options.memory_bytes,
            priority: options.task_priority,
            live_logs: self.live_logs.clone(),
            worker_pools: self.worker_pools.clone(),
            offered,
            generic_resources,
            secrets: secrets.clone(),
            in_place: in_place.clone(),
        }
    }
}

/// Lowers the memory for tasks to what the machine has.
fn limit_memory(options: &mut NodeRuntimeOptions) {
    let available = memory_bytes();
    if options.memory_bytes > available {
        tracing::warn!(
            wanted = options.memory_bytes,
            available,
            "the configured memory exceeds what is available; using the available amount"
        );
        options.memory_bytes = available;
    }
}

/// Tests which commands a node with these options can run if its files are in `directory`, as a node
/// does when it starts. Blocks.
pub fn probe_commands(
    options: &NodeRuntimeOptions,
    is_swarm_closed: bool,
    directory: &Path,
) -> OfferedCommands {
    if options.no_sandbox {
        return OfferedCommands::without_sandbox();
    }
    let (allowed, network) = (options.commands, options.allow_network);
    OfferedCommands::with_default_policy(allowed, is_swarm_closed, network, directory)
}

/// Finds out what the node can offer to tasks, and adds the labels that announce it.
async fn discover_capabilities(
    options: &mut NodeRuntimeOptions,
    is_swarm_closed: bool,
) -> (OfferedCommands, GenericResources) {
    let probed = options.clone();
    let mut offered =
        blocking(move || probe_commands(&probed, is_swarm_closed, &probed.data)).await;
    if let Some((obstacle, detail)) = offered.obstacle() {
        let limitation = NodeCommandLimitation::new(obstacle, detail);
        if !limitation.is_intended {
            tracing::warn!("this node {}; {}", limitation.summary(), limitation.remedy);
        } else if options.allow_network && !offered.are_enabled() {
            tracing::warn!("--allow-network has no effect because native commands are disabled");
        }
    }
    share_directories(&mut offered, &options.folders, &options.data);
    let generic_resources = GenericResources::discover(&options.resources);
    let secret_labels = options
        .secrets
        .keys()
        .map(|name| (name.label(), String::new()));
    options.labels.extend(offered.labels());
    options.labels.extend(generic_resources.labels());
    options.labels.extend(secret_labels);
    (offered, generic_resources)
}

fn core_config(
    options: &NodeRuntimeOptions,
    identity: &NodeIdentity,
    availability: &Availability,
) -> ProtocolCoreConfig {
    let record = NodeRecord {
        pause: availability.pause(),
        ..node_record(options, identity.node())
    };
    ProtocolCoreConfig {
        record,
        key: identity.signing_key().clone(),
        seed: fastrand::u64(..),
        joins: !options.bootstrap.is_empty() || options.invitation.is_some(),
        open: options.open,
        code: options.invitation,
        offers_commands_as_volunteer: options.commands == Some(AllowCommandsFlag::Any),
        facts_bytes_max: FACTS_BYTES_MAX,
        // A fifth of the machine's memory.
        jobs_bytes_max: usize::try_from(memory_bytes() / 5).unwrap_or(usize::MAX),
        repair_delay: options.repair_delay,
        bug: None,
    }
}

fn node_record(options: &NodeRuntimeOptions, node: NodeId) -> NodeRecord {
    let slots = u32::try_from(options.slots).unwrap_or(u32::MAX);
    NodeRecord {
        node,
        incarnation: 0,
        sequence: 0,
        name: options
            .name
            .clone()
            .or_else(machine_name)
            .unwrap_or_else(|| NodeName::from_id(node)),
        addresses: Vec::new(),
        slots,
        slots_free: slots,
        memory_bytes: options.memory_bytes,
        labels: options.labels.clone(),
        arch: std::env::consts::ARCH.into(),
        version: env!("CARGO_PKG_VERSION").into(),
        protocol_version: swarm_protocol::PROTOCOL_VERSION,
        draining: false,
        is_partially_connected: false,
        full: None,
        disk: None,
        pause: None,
        speed: options.speed,
    }
}
