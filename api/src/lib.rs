//! The HTTP API of a node: its JSON documents, its errors and a typed client.
//!
//! The server, the `swarm` command, the Rust SDK and the simulator all use these definitions. Users
//! of the SDK compile this crate, so it does not depend on the daemon, libp2p, wasmtime or RocksDB.
//!
//! These are separate crates rather than features of one, because features are unified across a
//! workspace and would enforce no boundary.
//!
//! See also: the server is the `api` module of `swarm-daemon`.

mod client;
pub mod display;
mod durable_file;
mod error;
mod ids;
mod remedy;
mod remote;
pub mod ssh;
pub mod view;

pub use client::{
    BlobReader, JsonLinesReader, REMOTE_NODE_FILE, SOCKET_NAME, SocketDir, TEMP_SOCKET_NAME,
    connect_socket, default_node_dir, remote_node_of,
};
pub use durable_file::{replace_file_durably, sync_directory_of};
pub use error::{
    ApiError, Diagnostic, ErrorCode, JobFileDiagnosticCode, ProblemDetails, format_error_chain,
};
pub use ids::{LAST_JOB_ALIAS, UNKNOWN_JOB_PREFIX, is_id_of, resolve_job, resolve_node};
pub use remedy::Remedy;
pub use remote::{RemoteNodeClient, hash_mismatch_error};
