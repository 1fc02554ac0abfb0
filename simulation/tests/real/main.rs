//! Tests with clusters of real processes. They share one test binary, because linking is slow.
//!
//! Build `swarm` first: `cargo build --workspace --bins`.
#![expect(clippy::unwrap_used, reason = "test helpers fail by panicking")]

mod blobs;
mod cluster;
mod data;
mod full_disk;
mod gaps;
mod logs;
mod path_mtu;
mod scheduling;
mod slow_links;
mod stores;

use swarm_simulation::cluster::{LocalCluster, TestSwarmConfig, find_swarm};

/// Returns the setup for a closed swarm, with native commands enabled if this machine can sandbox
/// them.
fn default_setup() -> TestSwarmConfig {
    let probe = LocalCluster::start(&find_swarm(None).unwrap(), 1, 1).unwrap();
    let no_commands = !probe.node(0).offers_commands().unwrap();
    if no_commands {
        swarm_test_support::skip_missing_prerequisite(
            "no sandbox, so the load has no native commands",
        );
    }
    TestSwarmConfig {
        no_commands,
        ..TestSwarmConfig::default()
    }
}
