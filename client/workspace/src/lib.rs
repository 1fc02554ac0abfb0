//! Describes the user's files and environment as a [workspace](swarm_protocol::workspace) for tasks.
//!
//! See also: `swarm-client` applies the tasks' changes to those files.

pub mod capture;
pub mod leases;
pub mod quiet_open;
pub mod selector;
pub mod state;
