//! A running node, as a library: the network, blob transfers, the task runner and the HTTP server
//! around the core.
//!
//! [`NodeRuntime`] starts a node. The other exports serve programs that configure, diagnose or stop
//! one.
//!
//! See also: `swarm-api` has the client for a node that is already running.

mod api;
mod availability;
mod blobs;
mod blocking;
mod call_routers;
mod core;
mod driver;
mod handle;
mod live_logs;
mod machine_usage;
mod network;
mod owner_command;
mod recent_runs;
mod runner;
mod runtime;
mod saved_settings;
mod stage_downloads;
mod supervisor;
mod worker_pools;

pub use api::{ApiServer, ApiServerError, HttpServerOptions};
pub use availability::{AvailabilityRules, ParseWorkingHoursError, WorkingHours};
pub use blobs::collector::SCRUB_INTERVAL_MIN;
pub use handle::NodeHandle;
pub use handle::drain::{DrainOutcome, DrainRequest};
pub use network::{
    BandwidthLimits, COPIED_KEY_FILE, JoinRefusal, NetworkStartError, NodeIdentity,
    NodeKeyFileError, PORT_DEFAULT, check_port, from_socket, to_socket, to_sockets,
};
pub use runner::{AllowedDirectory, ParseAllowedDirectoryError};
pub use runtime::data_dir::{archive_node_data, check as check_data_dir};
pub use runtime::lock::{DataDirLockHolder, is_data_dir_locked};
pub use runtime::{NodeRuntime, NodeRuntimeOptions, NodeStartError, probe_commands};
pub use saved_settings::{SavedLabelChange, SavedNodeSettings};
pub use supervisor::FatalServiceError;
pub use swarm_executor::{
    AllowCommandsFlag, ParseAllowCommandsError, SandboxUnavailable, TaskPriority,
    probe_protections, probe_sandbox, run_wasm_host_if_requested,
};
