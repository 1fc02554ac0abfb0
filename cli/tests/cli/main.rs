//! End-to-end tests of the `swarm` binary, using an embedded swarm or real nodes on loopback.
#![expect(clippy::unwrap_used, reason = "test helpers fail by panicking")]

mod admission;
mod blobs;
#[cfg(target_os = "linux")]
mod checkpoints;
mod data;
mod doctor_and_config;
mod drain;
mod files;
mod guests;
mod help;
mod http;
mod identifiers;
mod jobs;
mod json_schemas;
mod labels;
mod local;
mod logging;
mod modules;
#[cfg(target_os = "linux")]
mod outputs;
mod owners;
mod persistent_workers;
mod receiving;
mod restarts;
mod result_correctness;
mod reuse;
mod robustness;
mod run_options;
#[cfg(target_os = "linux")]
mod run_reuse;
mod secrets;
mod support;
mod untrusted_text;
mod user_errors;
mod volunteers;
