//! A node's configuration options and their defaults.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use swarm_executor::{AllowCommandsFlag, TaskPriority};
use swarm_protocol::admission::InvitationCode;
use swarm_protocol::{EnvValue, NodeName, NodeSpeed, REPAIR_DELAY_DEFAULT, SecretName};

use super::machine::memory_bytes;
use crate::api::HttpServerOptions;
use crate::availability::AvailabilityRules;
use crate::blobs::collector::{GRACE, SCRUB_INTERVAL};
use crate::handle::drain::DRAIN_TIMEOUT;
use crate::network::BandwidthLimits;
use crate::runner::AllowedDirectory;

/// The default name of a swarm.
pub(crate) const DEFAULT_SWARM: &str = "default";

/// The default size limit of the compiled code cache. Compiled code is about three times the size
/// of its module, so hundreds of ordinary modules fit.
const CODE_CACHE_BYTES: u64 = 1 << 30;
/// The default size limit of the layer cache: a few large environments, such as with PyTorch.
const LAYER_CACHE_BYTES: u64 = 20 << 30;
/// The path of the running executable, which stays valid even if the file is replaced on disk.
const SELF_EXE: &str = "/proc/self/exe";

/// The configuration of a node.
#[derive(Clone, Debug)]
pub struct NodeRuntimeOptions {
    /// The data directory, which is created if it does not exist.
    pub data: PathBuf,
    /// The node's display name. Defaults to the hostname.
    pub name: Option<NodeName>,
    /// The name of the swarm to join. Nodes of different swarms do not communicate, and a data
    /// directory is bound to one swarm.
    pub swarm: String,
    /// Multiaddresses to listen on. If empty, the node uses port 7919 or the next free one, and
    /// keeps that port across restarts.
    pub listen: Vec<String>,
    /// Disables listening, for a node that no other node needs to reach.
    pub no_listen: bool,
    /// A directory whose Unix group is allowed to use the node.
    pub shared_dir: Option<PathBuf>,
    /// Where to serve the API over HTTP. `None` disables HTTP.
    pub http: Option<HttpServerOptions>,
    /// Multiaddresses of nodes to join.
    pub bootstrap: Vec<String>,
    /// An invitation code issued by one of the bootstrap nodes. Ignored once the node has been
    /// admitted.
    pub invitation: Option<InvitationCode>,
    /// Whether a node with a new data directory founds an open swarm, which any node may join.
    pub open: bool,
    /// Whether to discover nodes on the local network with mDNS.
    pub lan: bool,
    /// Whether to accept connections through any permanent peer, not only one with a public address.
    pub uses_any_relay: bool,
    /// The number of tasks to run concurrently. With 0, the node only submits jobs and stores
    /// replicas.
    pub slots: usize,
    /// The total memory available to tasks and the compiler, in bytes.
    pub memory_bytes: u64,
    /// The speed to advertise. With `None`, the node measures it when it starts.
    pub speed: Option<NodeSpeed>,
    /// How tasks compete with the machine's other programs.
    pub task_priority: TaskPriority,
    /// When the node runs tasks.
    pub availability: AvailabilityRules,
    /// A shell command to run when a job that was submitted on this node ends.
    pub notify: Option<String>,
    /// How long an upload is protected, and an unreferenced blob is kept if there is room.
    pub gc_grace: Duration,
    /// How long a node may be silent before the blobs that it holds are copied to other nodes.
    pub repair_delay: Duration,
    /// How often all blobs are verified.
    pub scrub_interval: Duration,
    /// How long running tasks may take to finish when the node leaves.
    pub drain_timeout: Duration,
    /// The directory of the compiled code cache. Defaults to a subdirectory of the data directory.
    pub code_cache: Option<PathBuf>,
    /// The size limit of the compiled code cache, in bytes.
    pub code_cache_bytes: u64,
    /// The size in bytes above which unused layers of environments are evicted.
    pub layer_cache_bytes: u64,
    /// The command line that spawns a wasm host, the process in which WebAssembly tasks run. The
    /// program must call [`run_wasm_host_if_requested`](crate::run_wasm_host_if_requested) first.
    /// Defaults to the current executable.
    pub wasm_host_command: Vec<OsString>,
    /// Whether tasks may run native commands, each in a sandbox. By default, they are allowed on a
    /// trusted node of a closed swarm.
    pub commands: Option<AllowCommandsFlag>,
    /// Whether to run commands in place with all the rights of the node's user, and no others. Not
    /// allowed in an open swarm or on a volunteer.
    pub no_sandbox: bool,
    /// Whether native commands may use this machine's network if their task requests it.
    pub allow_network: bool,
    /// Host directories that native commands can access if their task requests them.
    pub folders: Vec<AllowedDirectory>,
    /// Secrets that native commands receive as environment variables if their task names them. Not
    /// allowed in an open swarm or on a volunteer.
    pub secrets: BTreeMap<SecretName, EnvValue>,
    /// Generic resources and their counts. Each unit is used by one task at a time. GPUs are
    /// detected automatically.
    pub resources: BTreeMap<String, u32>,
    /// Labels that the node advertises for placement constraints.
    pub labels: BTreeMap<String, String>,
    /// The size limit of the blob store, in bytes. `None` means half of the space that would be free
    /// without it.
    pub disk_bytes: Option<u64>,
    /// The disk space that blobs, outputs and compiled code must leave free, in bytes. `None` uses
    /// the default.
    pub disk_reserve_bytes: Option<u64>,
    /// Rate limits for sending blobs to other nodes.
    pub upload_rates: BandwidthLimits,
    /// Rate limits for receiving blobs from other nodes.
    pub download_rates: BandwidthLimits,
}

fn current_executable() -> OsString {
    match Path::new(SELF_EXE).exists() {
        true => SELF_EXE.into(),
        false => std::env::current_exe().unwrap_or_default().into(),
    }
}

impl NodeRuntimeOptions {
    /// Returns the default options: the default swarm, one slot per CPU, and half of this machine's
    /// memory.
    pub fn new(data: impl Into<PathBuf>) -> Self {
        Self {
            data: data.into(),
            name: None,
            swarm: DEFAULT_SWARM.into(),
            listen: Vec::new(),
            no_listen: false,
            shared_dir: None,
            http: None,
            bootstrap: Vec::new(),
            invitation: None,
            open: false,
            lan: false,
            uses_any_relay: false,
            slots: std::thread::available_parallelism().map_or(1, usize::from),
            memory_bytes: memory_bytes() / 2,
            speed: None,
            task_priority: TaskPriority::Low,
            availability: AvailabilityRules::default(),
            notify: None,
            gc_grace: GRACE,
            repair_delay: REPAIR_DELAY_DEFAULT,
            scrub_interval: SCRUB_INTERVAL,
            drain_timeout: DRAIN_TIMEOUT,
            code_cache: None,
            code_cache_bytes: CODE_CACHE_BYTES,
            layer_cache_bytes: LAYER_CACHE_BYTES,
            wasm_host_command: vec![current_executable(), "worker".into()],
            commands: None,
            no_sandbox: false,
            allow_network: false,
            folders: Vec::new(),
            secrets: BTreeMap::new(),
            resources: BTreeMap::new(),
            labels: BTreeMap::new(),
            disk_bytes: None,
            disk_reserve_bytes: None,
            upload_rates: BandwidthLimits::default(),
            download_rates: BandwidthLimits::default(),
        }
    }

    /// Returns the options for a single-node swarm that no other node can reach. Its tasks are
    /// its user's foreground work, so they do not yield.
    pub fn embedded(data: impl Into<PathBuf>) -> Self {
        Self {
            no_listen: true,
            open: true,
            // There is no other node to compare with.
            speed: Some(NodeSpeed::from_factor(1.0)),
            task_priority: TaskPriority::Normal,
            availability: AvailabilityRules::always(),
            ..Self::new(data)
        }
    }
}
