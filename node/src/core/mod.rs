//! Connects the sans-I/O core (`swarm_protocol::Node`) to the rest of the process.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `commands` | Sends commands to the core and awaits its responses |
//! | `shards` | Merges several responses into the state of a shard |
//! | `storage` | Persists the core's records |
//! | `event`, `event_log` | The events that the API exposes, and their numbered log |
//! | `activity_log` | Logs the same state changes through `tracing` |
//! | `job_waiters` | Wakes requests that wait for a job to finish |
//! | `reused_results` | The results that a retried job reuses |
//! | `time_budget` | Limits the core time that untrusted peers consume |
//! | `clock` | The core's clock |
//!
//! See also: `driver` runs the core.

pub(crate) mod activity_log;
pub(crate) mod clock;
pub(crate) mod commands;
pub(crate) mod event;
pub(crate) mod event_log;
pub(crate) mod job_waiters;
pub(crate) mod reused_results;
pub(crate) mod shards;
pub(crate) mod storage;
pub(crate) mod time_budget;
