//! Checks that a local WebAssembly module can run as a task.

use swarm_api::format_error_chain;
use swarm_executor::WasmEngine;

/// Checks that a module can run from the exported function `entry`, and returns its initial memory
/// in bytes.
pub(super) fn validate_module(bytes: &[u8], entry: &str) -> Result<u64, String> {
    WasmEngine::validate(bytes, entry).map_err(|error| format_error_chain(&error))
}
