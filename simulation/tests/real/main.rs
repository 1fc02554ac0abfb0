//! Swarms of real processes. One program for all these tests, since linking each one is slow.
//!
//! `swarm` must have been built: `cargo build --release --workspace --bins`.
#![expect(clippy::unwrap_used, reason = "helpers of tests fail by panicking")]

mod blobs;
mod cluster;
mod gaps;
mod logs;
mod order;
mod room;
mod slow_links;
mod stores;

use swarm_simulation::cluster::{Cluster, SwarmSetup, find_swarm};

/// A closed swarm that runs native commands, if this machine has a sandbox for them.
fn default_setup() -> SwarmSetup {
    let probe = Cluster::start(&find_swarm(None).unwrap(), 1, 1).unwrap();
    let no_commands = !probe.node(0).offers_commands().unwrap();
    if no_commands {
        swarm_test_support::skip_missing_prerequisite("no sandbox, so the load has no native commands");
    }
    SwarmSetup { no_commands, ..SwarmSetup::default() }
}
