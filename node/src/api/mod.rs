//! The HTTP/1.1 API, used by the `swarm` command, browsers, scripts and SDKs. It listens on a Unix
//! socket in the data directory, and on a TCP port where every client needs a token (`auth`).
//!
//! `GET /v1/openapi.json` describes every request and response, and is generated from the handlers'
//! types (`routes`). The response types are in [`swarm_api::view`].
//!
//! Invariants:
//! - Only the owner of the data directory can connect to the socket (its mode is 0600).
//! - Every request body has a size limit.
//! - Every error is a [`swarm_api::ApiError`].

mod admission;
mod assets;
mod auth;
mod blob_names;
mod blobs;
mod call_routers;
mod caller;
mod connections;
mod convert;
mod errors;
mod events;
mod jobs;
mod listener;
mod live_logs;
mod logs;
mod metrics;
mod modules;
mod nodes;
mod outputs;
mod parts;
mod retention;
mod routes;
mod runs;
mod server;
mod socket;
mod socket_owner;
mod state;
mod storage;
mod streaming;
mod submit;
mod tasks;
mod token_store;
mod tokens;
mod worker_pools;

pub use auth::HttpServerOptions;
pub use server::ApiServer;
pub use server::ApiServerError;
