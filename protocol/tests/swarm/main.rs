//! Tests that drive several protocol cores manually, in virtual time.
#![expect(clippy::unwrap_used, reason = "test helpers fail by panicking")]

mod admission;
mod audits;
mod concurrency;
mod data;
mod environments;
mod expiry;
mod full_nodes;
mod gaps;
mod harness;
mod hostile;
mod job_listing;
mod leases;
mod modules;
mod paged_out;
mod partitions;
mod records;
mod slow_links;
mod speeds;
mod strategies;
mod task_rejection;
mod unresponsive_nodes;
mod upgrades;
mod volunteers;
mod wait_reasons;
mod wakeups;
