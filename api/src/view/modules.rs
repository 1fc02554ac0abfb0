//! API request and response types for published modules.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Schema id of a list of [`PublishedModuleInfo`].
pub const MODULES_SCHEMA: &str = "swarm.modules/1";

/// One published version of a module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PublishedModuleInfo {
    /// The module's name, as `NAMESPACE.NAME`.
    pub name: String,
    /// The module's semantic version.
    pub version: String,
    /// The publisher's node id (64 hex digits).
    pub publisher: String,
    /// The BLAKE3 hash of the WebAssembly binary (64 hex digits).
    pub wasm: String,
    /// The module's size in bytes.
    pub len_bytes: u64,
    /// A human-readable description of the module.
    pub description: String,
    /// Extensions that the module requires beyond WASI preview 1. Informational only: nodes do not
    /// check them.
    pub extensions: Vec<String>,
    /// The permissions that the module requests.
    pub permissions: Vec<String>,
    /// When the module was published, by the publisher's clock.
    pub published: String,
    /// Whether this version has been yanked.
    pub yanked: bool,
    /// Whether a different module was also published under this version.
    pub disputed: bool,
}

/// A request to publish a module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PublishModuleRequest {
    /// The module's name, as `NAMESPACE.NAME`.
    pub name: String,
    /// The module's semantic version.
    pub version: String,
    /// The BLAKE3 hash of the WebAssembly binary (64 hex digits), which must already be stored on
    /// the node.
    pub wasm: String,
    /// A human-readable description of the module.
    pub description: String,
    /// Extensions that the module requires beyond WASI preview 1. Informational only: nodes do not
    /// check them.
    pub extensions: Vec<String>,
    /// The permissions that the module requests.
    pub permissions: Vec<String>,
}
