//! Tests restarting a node, or starting a clone of it, with its original command line.

use std::net::UdpSocket;
use std::process::Command;

use rustix::process::Signal;
use swarm_daemon::PORT_DEFAULT;
use swarm_test_support::PortReservation;

use crate::support::{TestDir, TestNode, eventually};

/// Starts a node without `--listen`, as in the README, so that it chooses its own port.
fn start(dir: &TestDir, bootstrap: &[String]) -> TestNode {
    let first = bootstrap.first().map(|address| ["--bootstrap", address]);
    let args: Vec<&str> = ["start", "--slots", "1"]
        .into_iter()
        .chain(first.into_iter().flatten())
        .collect();
    TestNode::wait_until_ready(dir.swarm(&args), dir)
}

/// Reserves the ports that nodes try first, as a node does. A node that starts meanwhile gets a
/// higher port, which the nodes of other tests do not take while it is down.
fn reserve_lowest_ports() -> Vec<UdpSocket> {
    (PORT_DEFAULT..PORT_DEFAULT + 100)
        .filter_map(|port| UdpSocket::bind(("0.0.0.0", port)).ok())
        .collect()
}

fn alive_count(dir: &TestDir) -> u64 {
    dir.swarm(&["status", "-o", "json"]).finish().json()["alive"]
        .as_u64()
        .unwrap()
}

fn kill(nodes: impl IntoIterator<Item = TestNode>) {
    let nodes: Vec<TestNode> = nodes
        .into_iter()
        .inspect(|node| node.signal(Signal::KILL))
        .collect();
    drop(nodes);
}

#[test]
fn nodes_reconnect_after_power_loss_in_any_start_order() {
    let dirs = [TestDir::new(), TestDir::new(), TestDir::new()];
    let lowest_ports = reserve_lowest_ports();
    let one = start(&dirs[0], &[]);
    let address = one.listen.clone();
    let mut nodes = vec![one, start(&dirs[1], &address), start(&dirs[2], &address)];
    drop(lowest_ports);
    eventually("three nodes are alive", || {
        dirs.iter().all(|dir| alive_count(dir) == 3)
    });
    let port_of =
        |node: &TestNode| -> u16 { node.listen[0].split('/').nth(4).unwrap().parse().unwrap() };
    let ports = Vec::from_iter(nodes.iter().map(port_of));
    for order in [[0, 1, 2], [2, 1, 0], [1, 0, 2]] {
        kill(nodes.drain(..));
        for which in order {
            let node = start(&dirs[which], if which == 0 { &[] } else { &address });
            assert_eq!(port_of(&node), ports[which]);
            nodes.push(node);
        }
        eventually("all nodes have reconnected", || {
            dirs.iter().all(|dir| alive_count(dir) == 3)
        });
    }
    // The other nodes must reconnect even if their bootstrap node stays down.
    kill(nodes.drain(..));
    let _left = [start(&dirs[1], &address), start(&dirs[2], &address)];
    eventually("the two remaining nodes have reconnected", || {
        dirs[1..].iter().all(|dir| alive_count(dir) == 2)
    });
}

#[test]
fn restart_waits_for_draining_node_to_exit() {
    let dir = TestDir::new();
    let first = TestNode::start(&dir);
    let job = "name = \"endless\"\n[task.x]\nwasm = \"loop.wasm\"\ntimeout = \"10m\"\n";
    assert_eq!(dir.swarm(&["submit", "-"]).stdin(job).finish().code, 0);
    eventually("the node is running the task", || {
        dir.swarm(&["status", "-o", "json"]).finish().json()["slots_busy"] == 1
    });
    first.signal(Signal::TERM);
    let state = || dir.swarm(&["nodes", "-o", "json"]).finish().json()["items"][0]["state"].clone();
    eventually("the node is draining", || state() == "draining");
    let (again, message) = dir
        .swarm(&["start", "--listen", "/ip4/127.0.0.1/tcp/0"])
        .first_stderr_line();
    assert!(message.ends_with("waiting for it to exit\n"), "{message}");
    first.signal(Signal::TERM);
    first.assert_clean_exit();
    TestNode::wait_until_ready(again, &dir);
}

#[test]
fn data_directory_cannot_be_reused_for_another_swarm() {
    let dir = TestDir::new();
    TestNode::start_with(&dir, &["--swarm", "lab"]).stop_gracefully();
    let start = ["start", "--listen", "/ip4/127.0.0.1/tcp/0"];
    // Run sequentially, because two nodes cannot open one data directory at once.
    for variables in [&[][..], &[("SWARM_SWARM", "home")]] {
        let rejected = dir.swarm_with_env(&start, variables).finish();
        assert_eq!(rejected.code, 2, "{rejected:?}");
        assert!(
            rejected.stderr.contains("belongs to the swarm `lab`"),
            "{}",
            rejected.stderr
        );
        assert!(
            rejected
                .stderr
                .contains("\nhint: run `swarm start --swarm lab"),
            "{}",
            rejected.stderr
        );
    }
    TestNode::start_with(&dir, &["--swarm", "lab"]).stop_gracefully();
}

#[test]
fn cloned_node_gets_a_new_identity() {
    let dirs = [TestDir::new(), TestDir::new()];
    let original = TestNode::start(&dirs[0]);
    let id = original.id.clone();
    let address = original.listen[0].clone();
    let _port = PortReservation::of_node(&address).unwrap();
    kill([original]);
    // One clone bootstraps from the original node, the other from a third node.
    let copies = [TestDir::new(), TestDir::new()];
    for copy in &copies {
        copy_node(&dirs[0], copy);
    }
    let original = start_at(&dirs[0], &address);
    let third = TestNode::join(&dirs[1], &original.listen[0]);
    eventually("two nodes are alive", || {
        dirs.iter().all(|dir| alive_count(dir) == 2)
    });
    let _copies = [
        TestNode::join(&copies[0], &original.listen[0]),
        TestNode::join(&copies[1], &third.listen[0]),
    ];
    eventually("four nodes are alive", || {
        dirs.iter().chain(&copies).all(|dir| {
            let status = dir.swarm(&["status", "-o", "json"]).finish();
            status.code == 0 && status.json()["alive"] == 4
        })
    });
    assert_eq!(
        dirs[0]
            .swarm(&["status", "-o", "id"])
            .finish()
            .stdout
            .trim(),
        id,
        "the original node must keep its identity"
    );
    for copy in &copies {
        assert!(copy.data_dir().join("identity.key.copied").exists());
    }
}

/// Copies the data directory of a node that is down.
pub(crate) fn copy_node(from: &TestDir, to: &TestDir) {
    assert!(
        Command::new("cp")
            .arg("-r")
            .args([from.data_dir(), to.data_dir()])
            .status()
            .unwrap()
            .success()
    );
}

/// Starts a node on the listen address of a stopped node.
fn start_at(dir: &TestDir, address: &str) -> TestNode {
    let listen = address.split("/p2p/").next().unwrap();
    TestNode::wait_until_ready(
        dir.swarm(&["start", "--listen", listen, "--slots", "2"]),
        dir,
    )
}

#[test]
fn stop_returns_once_the_data_directory_is_free() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    dir.succeed(&["stop"]);
    let lock = std::fs::File::open(dir.data_dir().join("lock")).unwrap();
    assert!(lock.try_lock().is_ok());
    drop(lock);
    node.assert_clean_exit();
    assert!(dir.succeed(&["stop"]).stderr.contains("no node is running"));
}

#[test]
fn data_directory_of_another_machine_is_refused_without_waiting() {
    let dir = TestDir::new();
    TestNode::start(&dir).stop_gracefully();
    dir.write("data/lock", "1 lab-07\n");
    let lock = std::fs::File::open(dir.data_dir().join("lock")).unwrap();
    lock.lock().unwrap();
    let refused = dir.swarm(&["start"]).finish();
    assert!(
        refused
            .stderr
            .contains("the node on `lab-07` shares this directory"),
        "{refused:?}"
    );
    assert!(
        refused.code == 1 && !refused.stderr.contains("waiting"),
        "{refused:?}"
    );
}
