//! Tests a network path that drops large packets without an ICMP message, as some VPNs and PPPoE
//! lines do. Needs network namespaces.

use std::fs;

use swarm_simulation::cluster::{DEADLINE, LocalCluster, TestClusterError, find_swarm};

/// The smallest MTU that IPv6 allows.
const PATH_MTU: u32 = 1280;

#[test]
fn files_cross_a_path_that_drops_large_packets_in_both_directions() {
    let program = find_swarm(None).unwrap();
    let mut cluster = match LocalCluster::with_mtu_black_hole(&program, 2, PATH_MTU) {
        Err(TestClusterError::NetworkSetup { stderr, .. }) => {
            return swarm_test_support::skip_missing_prerequisite(format!(
                "no network namespaces: {stderr}"
            ));
        }
        started => started.unwrap(),
    };
    cluster.wait_members(2, DEADLINE).unwrap();
    let dir = tempfile::tempdir().unwrap();
    for (source, destination) in [(0, 1), (1, 0)] {
        let mut sent = vec![0; 200_000];
        fastrand::fill(&mut sent);
        fs::write(dir.path().join("sent"), &sent).unwrap();
        let run = |node: usize, args: &[&str]| {
            let output = cluster.node(node).cli_in(dir.path(), args).unwrap();
            output.ensure_success().unwrap().stdout
        };
        run(source, &["blob", "put", "sent"]);
        let hash = format!("blake3:{}", swarm_protocol::Hash::of(&sent).to_hex());
        assert!(run(destination, &["blob", "get", &hash]) == sent);
    }
}
