//! Tests inviting, rejecting and removing nodes through the CLI.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream};
use std::sync::mpsc;

use futures::{AsyncReadExt, AsyncWriteExt};
use libp2p::core::upgrade::{OutboundConnectionUpgrade, Version};
use libp2p::identity::Keypair;
use libp2p::noise;
use multistream_select::dialer_select_proto;
use rustix::process::Signal;
use serde_json::Value;
use socket2::{Domain, Socket, Type};
use swarm_protocol::admission::{
    HANDSHAKE_BYTES_MAX, HandshakeCredential, HandshakeMessage, HandshakeReply, NodeAdmissionError,
};
use swarm_protocol::codec;
use swarm_test_support::PortReservation;
use tokio::time::timeout;
use tokio_util::compat::TokioAsyncReadCompatExt;

use crate::restarts::copy_node;
use crate::support::{DEADLINE, TestDir, TestNode, eventually};

/// Listens on loopback only, to stay isolated from other swarms on this machine.
const START: [&str; 5] = ["start", "--listen", "/ip4/127.0.0.1/tcp/0", "--slots", "1"];

pub(crate) fn start(dir: &TestDir, args: &[&str]) -> TestNode {
    TestNode::wait_until_ready(dir.swarm(&[&START[..], args].concat()), dir)
}

/// Waits for the first output line that starts with `prefix`.
pub(crate) fn wait_for_line(output: &mpsc::Receiver<String>, prefix: &str) -> String {
    let mut lines = std::iter::from_fn(|| output.recv_timeout(DEADLINE).ok());
    lines
        .find(|line| line.starts_with(prefix))
        .expect("no output line has the expected prefix")
}

pub(crate) fn invite(dir: &TestDir, args: &[&str]) -> String {
    let invited = dir
        .swarm(&[&["invite", "-o", "id"], args].concat())
        .finish();
    assert_eq!(invited.code, 0, "{invited:?}");
    invited.stdout.trim().to_owned()
}

pub(crate) fn alive_count(dir: &TestDir) -> Value {
    dir.swarm(&["status", "-o", "json"]).finish().json()["alive"].clone()
}

fn expect_join_rejected(dir: &TestDir, bootstrap: &str) -> String {
    let rejected = dir
        .swarm(&[&START[..], &["--bootstrap", bootstrap]].concat())
        .finish();
    assert_eq!(rejected.code, 4, "{rejected:?}");
    rejected.stderr
}

#[test]
fn results_of_a_removed_machine_are_neither_reused_nor_kept() {
    let (home, stolen) = (TestDir::closed(), TestDir::closed());
    let anna = start(&home, &["--name", "anna"]);
    let invitation = invite(&home, &[]);
    let mallory = start(&stolen, &["--name", "mallory", "--bootstrap", &invitation]);
    eventually("both nodes are alive", || alive_count(&home) == 2);
    let job = "name = 'greeting'\nreuse = true\n[task.greet]\nwasm = 'hello.wasm'\n";
    home.write("anywhere.toml", job);
    home.write(
        "there.toml",
        &format!("{job}where.require = ['node = mallory']"),
    );
    let producer = |command: &[&str]| {
        home.succeed(command);
        let shown = home.succeed(&["show", "@last", "--tasks", "-o", "json"]);
        shown.json()["outcomes"][0]["node"].clone()
    };
    let submit_anywhere = ["submit", "--wait", "anywhere.toml"];
    assert_eq!(producer(&["submit", "--wait", "there.toml"]), mallory.id);
    assert_eq!(producer(&submit_anywhere), mallory.id);
    let reusing_job = home.succeed(&["show", "@last", "-o", "id"]).stdout;

    home.succeed(&["remove", "mallory"]);
    assert_eq!(producer(&submit_anywhere), anna.id);
    let retry = ["retry", "--failed", "--wait", reusing_job.trim()];
    assert_eq!(producer(&retry), anna.id);
}

#[test]
fn printed_invitation_admits_exactly_one_node() {
    let dirs = [TestDir::closed(), TestDir::closed(), TestDir::closed()];
    let (anna, output) =
        dirs[0].swarm_with_terminal_stderr(&[&START[..], &["--name", "anna"]].concat());
    let anna = TestNode::wait_until_ready(anna, &dirs[0]);
    let line = wait_for_line(&output, "swarm start ");
    let line: Vec<&str> = line.split_whitespace().skip(2).collect();
    let join_args = [&line[..], &["--name", "ben"]].concat();
    let ben = start(&dirs[1], &join_args);
    eventually("two nodes are alive", || {
        dirs[..2].iter().all(|dir| alive_count(dir) == 2)
    });
    let nodes = dirs[1].swarm(&["nodes", "-o", "json"]).finish().json();
    for node in nodes["items"].as_array().unwrap() {
        assert_eq!(
            (&node["role"], &node["invited_by"]),
            (&"trusted".into(), &anna.id.clone().into()),
            "{nodes}"
        );
    }
    // Restarting with the same used invitation must work, so that the command can stay in a script.
    ben.signal(Signal::KILL);
    drop(ben);
    let _ben = start(&dirs[1], &join_args);
    eventually("ben is back", || {
        dirs[..2].iter().all(|dir| alive_count(dir) == 2)
    });
    assert!(
        expect_join_rejected(&dirs[2], line[1]).contains("the invitation has already been used")
    );
    let _carl = start(&dirs[2], &["--bootstrap", &invite(&dirs[1], &[])]);
    eventually("all nodes see carl, whom ben admitted", || {
        dirs.iter().all(|dir| alive_count(dir) == 3)
    });
}

/// Without a terminal, the output may go to a system journal that other users can read, so it must
/// not contain an invitation code.
#[test]
fn invitation_is_not_printed_without_a_terminal() {
    let dir = TestDir::closed();
    let node = start(&dir, &[]);
    wait_for_line(
        node.process.stderr.as_ref().unwrap(),
        "hint: run `swarm add HOST` or `swarm invite` to add a machine",
    );
    node.signal(Signal::TERM);
    let finished = node.process.finish();
    assert!(!finished.stderr.contains("--bootstrap"), "{finished:?}");
}

#[test]
fn uninvited_node_is_told_how_to_get_an_invitation() {
    let inside = TestDir::closed();
    let outside = TestDir::closed();
    let node = start(&inside, &[]);
    let output = expect_join_rejected(&outside, &node.listen[0]);
    assert!(
        output.contains(
            "error: the swarm at 127.0.0.1 is closed; run `swarm invite` on one of its machines\n"
        ),
        "{output}"
    );
    assert_eq!(alive_count(&inside), 1);
    // With an invitation, the rejected node can join from the same data directory.
    let _in = start(&outside, &["--bootstrap", &invite(&inside, &[])]);
    eventually("the invited node has joined", || alive_count(&inside) == 2);
}

#[test]
fn removed_node_is_rejected_until_removal_is_undone() {
    let dirs = [TestDir::closed(), TestDir::closed(), TestDir::closed()];
    let _anna = start(&dirs[0], &["--name", "anna"]);
    let line = invite(&dirs[0], &["--uses", "2"]);
    let ben = start(&dirs[1], &["--name", "ben", "--bootstrap", &line]);
    let _carl = start(&dirs[2], &["--name", "carl", "--bootstrap", &line]);
    eventually("three nodes are alive", || {
        dirs.iter().all(|dir| alive_count(dir) == 3)
    });
    let removed = dirs[2].swarm(&["remove", "ben"]).finish();
    assert!(
        removed.code == 0 && removed.stderr.starts_with("ben was removed: "),
        "{removed:?}"
    );
    eventually("ben is alone", || alive_count(&dirs[1]) == 1);
    eventually("the other nodes see the removal", || {
        alive_count(&dirs[0]) == 2 && alive_count(&dirs[2]) == 2
    });
    eventually("ben knows why it is alone", || {
        dirs[1].succeed(&["status"]).stdout.contains("was removed")
    });
    let diagnosis = dirs[1].swarm(&["doctor"]).finish();
    assert!(
        diagnosis.stderr.contains("swarm remove --undo ben"),
        "{diagnosis:?}"
    );
    ben.signal(Signal::KILL);
    drop(ben);
    assert!(
        expect_join_rejected(&dirs[1], &line).contains("this machine was removed from the swarm")
    );
    let restored = dirs[2].swarm(&["remove", "ben", "--undo"]).finish();
    assert!(
        restored.code == 0 && restored.stderr.starts_with("ben was readmitted: "),
        "{restored:?}"
    );
    let _ben = start(&dirs[1], &["--bootstrap", &line]);
    eventually("ben is back", || {
        dirs.iter().all(|dir| alive_count(dir) == 3)
    });
}

#[test]
fn node_rejoins_owner_after_first_contacting_a_stolen_node() {
    let dirs = [TestDir::closed(), TestDir::closed(), TestDir::closed()];
    let anna = start(&dirs[0], &["--name", "anna"]);
    let line = invite(&dirs[0], &["--uses", "2"]);
    let thief = start(&dirs[1], &["--name", "thief", "--bootstrap", &line]);
    let carl = start(&dirs[2], &["--name", "carl", "--bootstrap", &line]);
    eventually("three nodes are alive", || {
        dirs.iter().all(|dir| alive_count(dir) == 3)
    });
    for node in [anna, carl] {
        node.signal(Signal::KILL);
    }
    assert_eq!(dirs[1].swarm(&["remove", "anna"]).finish().code, 0);
    let carl = start(&dirs[2], &["--bootstrap", &thief.listen[0]]);
    eventually("carl is connected to the stolen node", || {
        alive_count(&dirs[2]) == 2
    });
    for node in [thief, carl] {
        node.signal(Signal::KILL);
    }
    let anna = start(&dirs[0], &[]);
    assert_eq!(dirs[0].swarm(&["remove", "thief"]).finish().code, 0);
    let _carl = start(&dirs[2], &["--bootstrap", &anna.listen[0]]);
    eventually("anna and carl are connected", || {
        alive_count(&dirs[0]) == 2 && alive_count(&dirs[2]) == 2
    });
}

#[test]
fn switching_swarms_requires_leave_and_archives_old_state() {
    let [mine, theirs, laptop] = [(); 3].map(|()| TestDir::closed());
    let _mine = start(&mine, &["--name", "mine"]);
    let _theirs = start(&theirs, &["--name", "theirs"]);
    let there = start(&laptop, &["--bootstrap", &invite(&theirs, &[])]);
    eventually("the laptop is in their swarm", || alive_count(&laptop) == 2);
    there.stop_gracefully();
    let line = invite(&mine, &[]);
    assert!(
        expect_join_rejected(&laptop, &line).contains("this machine is in a swarm with theirs")
    );
    let here = start(&laptop, &["--leave", "--bootstrap", &line]);
    eventually("the laptop has moved", || {
        alive_count(&mine) == 2 && alive_count(&laptop) == 2 && alive_count(&theirs) == 1
    });
    assert!(laptop.data_dir().join("left/identity.key").is_file());
    // Restarting with `--leave` must be harmless, so that the command can stay in a script.
    here.stop_gracefully();
    let _again = start(&laptop, &["--leave", "--bootstrap", &line]);
    eventually("the laptop is back", || alive_count(&mine) == 2);
}

#[test]
fn inviter_that_accepts_anyone_does_not_enter_the_invitees_swarm() {
    let [anna, ben, inviter, impostor] = [(); 4].map(|()| TestDir::closed());
    let _anna = start(&anna, &["--name", "anna"]);
    let member = start(&ben, &["--bootstrap", &invite(&anna, &[])]);
    eventually("ben has joined", || alive_count(&ben) == 2);
    member.stop_gracefully();

    // With the issuer's key and no records, an open node does not refuse a member of another swarm.
    let issuer = start(&inviter, &[]);
    let line = invite(&inviter, &["--volunteer"]);
    issuer.stop_gracefully();
    start(&impostor, &["--open"]).stop_gracefully();
    let key_of = |dir: &TestDir| dir.data_dir().join("identity.key");
    std::fs::remove_dir_all(impostor.data_dir().join("db")).unwrap();
    std::fs::copy(key_of(&inviter), key_of(&impostor)).unwrap();
    let open = start(&impostor, &["--open"]);

    let (code, _) = line.split_once('@').unwrap();
    let message = expect_join_rejected(&ben, &format!("{code}@{}", open.listen[0]));
    assert!(
        message.contains("this machine is in a swarm with anna"),
        "{message}"
    );
    assert_eq!(alive_count(&impostor), 1);
}

#[test]
fn open_swarm_stays_open_until_explicitly_closed() {
    let dirs = [TestDir::closed(), TestDir::closed()];
    let stranger = TestDir::closed();
    let one = start(&dirs[0], &["--open", "--name", "anna"]);
    let address = one.listen[0].clone();
    let _port = PortReservation::of_node(&address).unwrap();
    one.stop_gracefully();
    let listen = address.split("/p2p/").next().unwrap();
    let one = TestNode::wait_until_ready(dirs[0].swarm(&["start", "--listen", listen]), &dirs[0]);
    wait_for_line(
        one.process.stderr.as_ref().unwrap(),
        "warning: this swarm is open",
    );
    assert!(expect_join_rejected(&dirs[1], &address).contains("the swarm at 127.0.0.1 is open"));
    let two = start(&dirs[1], &["--open", "--bootstrap", &address]);
    eventually("two nodes are alive", || {
        dirs.iter().all(|dir| alive_count(dir) == 2)
    });
    assert_eq!(
        dirs[0].swarm(&["invite"]).finish().code,
        4,
        "an open swarm issues no invitations"
    );

    two.signal(Signal::KILL);
    drop(two);
    let closed = dirs[0].swarm(&["close"]).finish();
    assert_eq!(closed.code, 0, "{closed:?}");
    assert!(expect_join_rejected(&stranger, &address).contains("is closed"));
    // The node that was offline is still a member, and learns that the swarm is now closed.
    let _two = start(&dirs[1], &["--bootstrap", &address]);
    eventually("both nodes see the swarm as closed", || {
        dirs.iter().all(|dir| {
            alive_count(dir) == 2
                && dir.swarm(&["status", "-o", "json"]).finish().json()["open"] == false
        })
    });
}

fn port(node: &TestNode) -> u16 {
    node.listen[0].split('/').nth(4).unwrap().parse().unwrap()
}

/// Completes the Noise handshake with a node, sends `request`, and returns the raw response.
fn send_raw(port: u16, request: &[u8]) -> Vec<u8> {
    let exchange = async {
        let socket = tokio::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port))
            .await
            .unwrap()
            .compat();
        let noise = noise::Config::new(&Keypair::ed25519_from_bytes([7; 32]).unwrap()).unwrap();
        let (name, socket) = dialer_select_proto(socket, ["/swarm/noise/3"], Version::V1)
            .await
            .unwrap();
        let (_, mut stream) = noise.upgrade_outbound(socket, name).await.unwrap();
        stream.write_all(request).await.unwrap();
        stream.flush().await.unwrap();
        let mut response = Vec::new();
        // The node may close the connection before the end of the message.
        let _closed = timeout(DEADLINE, stream.read_to_end(&mut response))
            .await
            .expect("the node closes the connection in time");
        response
    };
    tokio::runtime::Runtime::new().unwrap().block_on(exchange)
}

#[test]
fn uninvited_libp2p_peer_is_stopped_at_the_handshake() {
    let dir = TestDir::closed();
    let anna = start(&dir, &[]);
    let handshake = codec::encode(&HandshakeMessage {
        protocol_version: swarm_protocol::PROTOCOL_VERSION,
        swarm: None,
        credential: HandshakeCredential::KnownMember,
    });
    let rejected = send_raw(
        port(&anna),
        &[&(handshake.len() as u16).to_be_bytes(), &handshake[..]].concat(),
    );
    let reply: HandshakeReply = codec::decode(&rejected[2..], HANDSHAKE_BYTES_MAX).unwrap();
    assert_eq!(
        reply,
        HandshakeReply::Refused(NodeAdmissionError::Uninvited)
    );
    assert!(
        send_raw(port(&anna), b"\x13/multistream/1.0.0\n\x0d/yamux/1.0.0\n").is_empty(),
        "multiplexer negotiation must get no response"
    );
    assert!(
        send_raw(port(&anna), &[]).is_empty(),
        "an idle peer must get no response"
    );
    assert_eq!(alive_count(&dir), 1);
}

#[test]
fn privileged_commands_on_a_volunteer_are_rejected_with_a_hint() {
    let dirs = [TestDir::closed(), TestDir::closed()];
    let _anna = start(&dirs[0], &["--name", "anna"]);
    let _volunteer = start(
        &dirs[1],
        &["--bootstrap", &invite(&dirs[0], &["--volunteer"])],
    );
    eventually("both nodes are alive", || {
        dirs.iter().all(|dir| alive_count(dir) == 2)
    });
    let membership_commands = [
        &["invite"][..],
        &["remove", "anna"],
        &["drain", "anna"],
        &["close"],
    ];
    let job_commands = [
        &["module", "run", "hello.wasm"][..],
        &["ls"],
        &["logs", "any"],
        &["cancel", "any"],
        &["rm", "any"],
        &["prune", "--yes"],
        &["df"],
        &["get", "any"],
    ];
    for args in membership_commands.into_iter().chain(job_commands) {
        let rejected = dirs[1].swarm(args).finish();
        let message = "error: this machine is a volunteer; run this command on a trusted machine of the swarm\n";
        assert!(
            rejected.code == 4 && rejected.stderr.contains(message),
            "{args:?}: {rejected:?}"
        );
        assert!(
            rejected.stderr.contains("\nhint: run `swarm nodes` "),
            "{args:?}: {rejected:?}"
        );
    }
    assert_eq!(
        dirs[1].swarm(&["show", "anna"]).finish().code,
        0,
        "a volunteer may show nodes"
    );
}

#[test]
fn cloned_node_needs_its_own_invitation() {
    let dirs = [TestDir::closed(), TestDir::closed(), TestDir::closed()];
    let _anna = start(&dirs[0], &[]);
    let line = invite(&dirs[0], &[]);
    start(&dirs[1], &["--bootstrap", &line]).stop_gracefully();
    copy_node(&dirs[1], &dirs[2]);
    let _ben = start(&dirs[1], &[]);
    eventually("ben is back", || alive_count(&dirs[0]) == 2);
    let copy = dirs[2].swarm(&START).finish();
    assert!(
        copy.code == 4
            && copy
                .stderr
                .contains("run `swarm invite` on one of its machines"),
        "{copy:?}"
    );
    let _carl = start(&dirs[2], &["--bootstrap", &invite(&dirs[0], &[])]);
    eventually("the clone has joined with a new identity", || {
        dirs.iter().all(|dir| alive_count(dir) == 3)
    });
}

/// Opens a TCP connection from a different loopback address, to simulate another machine.
fn connect_from_other_address(port: u16) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket
        .bind(&SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 2), 0).into())
        .unwrap();
    socket
        .connect_timeout(
            &SocketAddrV4::new(Ipv4Addr::LOCALHOST, port).into(),
            DEADLINE,
        )
        .unwrap();
    socket.into()
}

#[test]
fn idle_connection_flood_does_not_block_admission() {
    let dirs = [TestDir::closed(), TestDir::closed()];
    let anna = start(&dirs[0], &[]);
    let port = port(&anna);
    let line = invite(&dirs[0], &[]);
    // Each connection sends nothing and stays open as long as the node allows.
    let mut connections: VecDeque<TcpStream> =
        (0..500).map(|_| connect_from_other_address(port)).collect();
    let mut replace_100_connections = || {
        connections.drain(..100);
        connections.extend((0..100).map(|_| connect_from_other_address(port)));
    };
    let _ben = dirs[1].swarm(&[&START[..], &["--bootstrap", &line]].concat());
    eventually("ben is admitted", || {
        replace_100_connections();
        alive_count(&dirs[0]) == 2
    });
    (0..15).for_each(|_| replace_100_connections());
    assert_eq!(alive_count(&dirs[0]), 2);
}

#[test]
fn a_node_without_slots_submits_jobs_and_runs_none() {
    let dirs = [TestDir::closed(), TestDir::closed()];
    let _laptop = TestNode::start_with(&dirs[0], &["--slots", "0"]);
    let job = "name = \"elsewhere\"\n[task.t]\nwasm = \"hello.wasm\"\narray = \"0..20\"\n";
    let submitted = dirs[0].swarm(&["submit", "-"]).stdin(job).finish();
    assert_eq!(submitted.code, 0, "{submitted:?}");
    eventually("`explain` reports why the job is pending", || {
        dirs[0]
            .swarm(&["explain", "@last"])
            .finish()
            .stdout
            .contains("every node has --slots 0")
    });
    let _server = start(&dirs[1], &["--bootstrap", &invite(&dirs[0], &[])]);
    assert_eq!(dirs[0].swarm(&["wait", "@last"]).finish().code, 0);
    assert_eq!(
        dirs[0]
            .swarm(&["logs", "@last"])
            .finish()
            .stdout
            .lines()
            .count(),
        20
    );
}

#[test]
fn removed_node_cannot_rejoin_through_an_inviter_that_was_offline() {
    let [first, inviter, laptop, thief] = [(); 4].map(|()| TestDir::closed());
    let first_node = start(&first, &[]);
    let inviter_node = start(&inviter, &["--bootstrap", &invite(&first, &[])]);
    let code = invite(&inviter, &["--uses", "50"])
        .split('@')
        .next()
        .unwrap()
        .to_owned();
    let at = |node: &TestNode| format!("{code}@127.0.0.1:{}", port(node));
    let laptop_node = start(
        &laptop,
        &["--name", "laptop", "--bootstrap", &at(&inviter_node)],
    );
    eventually("three nodes are alive", || alive_count(&first) == 3);
    drop((inviter_node, laptop_node));
    assert_eq!(first.swarm(&["remove", "laptop"]).finish().code, 0);
    drop(first_node);

    let inviter_node = start(&inviter, &[]);
    let thief_node = start(&thief, &["--bootstrap", &at(&inviter_node)]);
    eventually("the inviter admits the new key", || {
        alive_count(&inviter) == 2
    });
    let first_node = start(&first, &["--bootstrap", &inviter_node.listen[0]]);
    eventually("every node has removed the new key", || {
        [&first, &inviter].iter().all(|dir| {
            let nodes = dir.swarm(&["nodes", "-o", "json"]).finish().json();
            let is_trusted = |id: &str| {
                nodes["items"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .any(|it| it["id"] == id && it["role"] == "trusted")
            };
            alive_count(dir) == 2 && is_trusted(&first_node.id) && !is_trusted(&thief_node.id)
        })
    });
}

#[test]
fn removed_volunteer_can_rejoin_until_invitation_is_revoked() {
    let [anna, ben, volunteer, again, too_late] = [(); 5].map(|()| TestDir::closed());
    let _anna = start(&anna, &[]);
    let ben_node = start(&ben, &["--name", "ben", "--bootstrap", &invite(&anna, &[])]);
    let public = invite(&ben, &["--volunteer", "--uses", "50"]);
    let _volunteer = start(&volunteer, &["--name", "eve", "--bootstrap", &public]);
    eventually("the volunteer has joined", || alive_count(&anna) == 3);
    let removed = anna.swarm(&["remove", "eve"]).finish();
    assert!(
        removed.code == 0 && removed.stderr.contains("swarm invite --revoke"),
        "{removed:?}"
    );
    let _again = start(&again, &["--bootstrap", &public]);
    eventually("the volunteer has rejoined with a new key", || {
        alive_count(&anna) == 3
    });

    let revoked = anna.swarm(&["invite", "--revoke"]).finish();
    assert_eq!(revoked.code, 0, "{revoked:?}");
    assert!(expect_join_rejected(&too_late, &public).contains("the invitation has expired"));
    drop(ben_node);
    let incomplete = anna.swarm(&["invite", "--revoke"]).finish();
    assert!(
        incomplete.code == 6 && incomplete.stderr.contains("unreachable machines: ben"),
        "{incomplete:?}"
    );
}
