//! The client library, below the command line and the SDKs: builds environments, submits jobs,
//! follows them, prints their output and writes their files.
//!
//! Invariant: the library knows neither arguments nor terminals. It reaches the user only through
//! [`frontend::Frontend`].
//!
//! The Python SDK reaches it through a helper process. Linked into the package, it would be in the
//! wheel twice, and a crash would take the user's process with it.

pub mod blocking;
pub mod cache;
mod client;
pub mod delivery;
pub mod delivery_report;
pub mod environment;
mod error;
pub mod files;
pub mod follow;
pub mod frontend;
pub mod in_place;
mod job_file_rules;
mod named_path;
pub mod outputs;
pub mod printing;
pub mod receive;
pub mod remote;
pub mod replication;
pub mod selector;
pub mod submit;
pub mod tree;
pub mod unretrieved;
pub mod upload;

pub use self::client::SwarmClient;
pub use self::error::{capture_error, detached_error, library_error};
pub use self::job_file_rules::job_file_rules;
pub use self::named_path::NamedPathRules;
