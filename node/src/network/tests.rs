//! Tests with a few nodes connected over real loopback sockets.

pub(crate) mod faulty;
mod slow_link;

use std::time::{Duration, Instant};

use swarm_protocol::admission::{NodeAdmissionState, Role, SignedRosterChange};
use swarm_protocol::message::{FRAME_BYTES_MAX, NodeRecord};
use swarm_protocol::{Event, JobId};
use swarm_test_support::PortReservation;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;

/// The test timeout, long enough for a machine that is busy compiling.
pub(crate) const DEADLINE: Duration = Duration::from_secs(30);
pub(crate) const TCP: &str = "/ip4/127.0.0.1/tcp/0";

#[tokio::test]
async fn linked_nodes_exchange_messages_in_order() {
    let mut anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let mut bert = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&anna)
        .start(2)
        .await;
    anna.wait_for_link(&bert).await;
    bert.wait_for_link(&anna).await;

    let messages: Vec<_> = (0..5_000).map(numbered_message).collect();
    for message in &messages {
        assert!(anna.network.send(bert.id(), message));
        assert!(bert.network.send(anna.id(), message));
    }
    assert_eq!(bert.receive_messages(messages.len()).await, messages);
    assert_eq!(anna.receive_messages(messages.len()).await, messages);
    assert!(
        anna.seen
            .iter()
            .chain(&bert.seen)
            .all(|event| !matches!(event, Event::LinkDown(_)))
    );
}

#[tokio::test]
async fn maximum_size_message_is_delivered_and_larger_one_is_rejected() {
    let mut anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let mut bert = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&anna)
        .start(2)
        .await;
    anna.wait_for_link(&bert).await;
    let long = |ids: usize| Message::Expired(vec![JobId::from_bytes([7; 32]); ids]);
    let fits = (1..)
        .map(|step| long(step * 1000))
        .take_while(|it| codec::encode(it).len() <= FRAME_BYTES_MAX);
    let longest = fits.last().unwrap();
    assert!(anna.network.send(bert.id(), &longest));
    assert!(!anna.network.send(bert.id(), &long(FRAME_BYTES_MAX / 32)));
    assert_eq!(bert.receive_messages(1).await, [longest]);
}

#[tokio::test]
async fn gossip_reaches_a_node_that_is_not_linked_to_its_author() {
    let mut hub = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let mut anna = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&hub)
        .start(2)
        .await;
    let mut bert = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&hub)
        .start(3)
        .await;
    anna.wait_for_link(&hub).await;
    bert.wait_for_link(&hub).await;
    hub.wait_for_link(&anna).await;
    hub.wait_for_link(&bert).await;
    let deadline = Instant::now() + DEADLINE;
    for incarnation in 0.. {
        // Gossip may be lost, especially before the meshes have formed, so keep resending it.
        anna.network.gossip(&Gossip::Left { incarnation });
        let heard = bert
            .wait_for_event(Duration::from_millis(300), |event| {
                is_gossip_of(event, anna.id())
            })
            .await;
        if heard {
            return;
        }
        assert!(Instant::now() < deadline, "no gossip message was delivered");
    }
}

#[tokio::test]
async fn gossip_event_identifies_its_author() {
    let mut anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let mut bert = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&anna)
        .start(2)
        .await;
    anna.wait_for_link(&bert).await;
    bert.wait_for_link(&anna).await;
    let gossips = [
        Gossip::Alive(node_record(anna.id()).into()),
        Gossip::Job {
            job: JobId::from_bytes([1; 32]),
            holder: anna.id(),
        },
        Gossip::Suspect {
            node: bert.id(),
            incarnation: 3,
        },
    ];
    for gossip in gossips {
        let expected = Event::Gossip {
            from: anna.id(),
            gossip: gossip.clone(),
        };
        let deadline = Instant::now() + DEADLINE;
        while !bert
            .wait_for_event(Duration::from_millis(300), |event| *event == expected)
            .await
        {
            assert!(Instant::now() < deadline);
            anna.network.gossip(&gossip);
        }
    }
}

#[tokio::test]
async fn nodes_that_dial_each_other_at_once_have_one_link() {
    for _ in 0..2 {
        let mut anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
        let mut bert = NetworkTestNodeBuilder::listening_on(TCP).start(2).await;
        anna.network.dial(bert.id(), bert.addresses.clone());
        bert.network.dial(anna.id(), anna.addresses.clone());
        anna.wait_for_link(&bert).await;
        bert.wait_for_link(&anna).await;
        // The simultaneous dials created two connections. By the time these messages have arrived,
        // the nodes have settled on one link.
        for number in 0..20 {
            assert!(anna.network.send(bert.id(), &numbered_message(number)));
            assert_eq!(bert.receive_messages(1).await, [numbered_message(number)]);
            bert.network.send(anna.id(), &numbered_message(number));
            assert_eq!(anna.receive_messages(1).await, [numbered_message(number)]);
        }
        for (node, other) in [(&anna, &bert), (&bert, &anna)] {
            let of_link = |event: &&Event| matches!(event, Event::LinkUp(_) | Event::LinkDown(_));
            let seen: Vec<_> = node.seen.iter().filter(of_link).collect();
            assert_eq!(seen, [&Event::LinkUp(other.id())]);
        }
    }
}

#[tokio::test]
async fn a_dozen_nodes_that_all_dial_each_other_have_one_link_each() {
    let mut nodes = Vec::new();
    for seed in 1..=12 {
        nodes.push(NetworkTestNodeBuilder::listening_on(TCP).start(seed).await);
    }
    let known: Vec<_> = nodes
        .iter()
        .map(|node| (node.id(), node.addresses.clone()))
        .collect();
    for node in &nodes {
        known
            .iter()
            .for_each(|(other, addresses)| node.network.dial(*other, addresses.clone()));
    }
    for node in &mut nodes {
        let linked = |node: &TestNetwork| {
            node.seen
                .iter()
                .filter(|it| matches!(it, Event::LinkUp(_)))
                .count()
        };
        while linked(node) < known.len() - 1 {
            node.expect_event(|event| matches!(event, Event::LinkUp(_)))
                .await;
        }
    }
    for (from, to) in known
        .iter()
        .flat_map(|from| known.iter().map(move |to| (from.0, to.0)))
    {
        let sender = nodes.iter().find(|node| node.id() == from).unwrap();
        assert_eq!(sender.network.send(to, &numbered_message(0)), from != to);
    }
    for node in &mut nodes {
        node.receive_messages(known.len() - 1).await;
        let events = node
            .seen
            .iter()
            .filter(|event| !matches!(event, Event::AddressesChanged(_)));
        assert_eq!(events.count(), known.len() - 1, "{:?}", node.seen);
    }
}

#[tokio::test]
async fn shutdown_flushes_queued_messages_and_closes_the_link() {
    let mut anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let mut bert = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&anna)
        .start(2)
        .await;
    anna.wait_for_link(&bert).await;
    bert.wait_for_link(&anna).await;
    let final_messages: Vec<_> = (0..1000).map(numbered_message).collect();
    final_messages
        .iter()
        .for_each(|message| assert!(bert.network.send(anna.id(), message)));
    bert.network.shutdown().await;
    assert_eq!(anna.receive_messages(1000).await, final_messages);
    let gone = bert.identity.node();
    anna.expect_event(|event| *event == Event::LinkDown(gone))
        .await;
    assert!(!anna.network.send(gone, &numbered_message(0)));
}

#[tokio::test]
async fn restarted_node_is_linked_again() {
    let mut anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let mut bert = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&anna)
        .start(2)
        .await;
    anna.wait_for_link(&bert).await;
    bert.wait_for_link(&anna).await;
    let listen = anna.listen_address();
    let _port = PortReservation::of_node(&listen).unwrap();
    anna.network.shutdown().await;
    bert.expect_event(|event| matches!(event, Event::LinkDown(_)))
        .await;
    let mut anna = NetworkTestNodeBuilder::listening_on(&listen)
        .start_when_free(1)
        .await;
    bert.wait_for_link(&anna).await;
    anna.wait_for_link(&bert).await;
    assert!(bert.network.send(anna.id(), &numbered_message(1)));
    assert_eq!(anna.receive_messages(1).await, [numbered_message(1)]);
}

/// The surviving node still considers its old connection alive, because it was never closed.
#[tokio::test]
async fn crashed_node_is_linked_again_after_restart() {
    for (silent, other) in [(1, 2), (2, 1)] {
        let mut bert = NetworkTestNodeBuilder::listening_on(TCP).start(other).await;
        let (die, dying) = oneshot::channel();
        let bootstrap = bert.addresses.clone();
        let first_run = std::thread::spawn(move || {
            let runtime = tokio::runtime::Runtime::new().unwrap();
            let node = runtime.block_on(async {
                let node = NetworkTestNodeBuilder::listening_on(TCP)
                    .with_bootstrap(bootstrap)
                    .start(silent)
                    .await;
                dying.await.unwrap();
                node
            });
            // Abort all tokio tasks, which is the closest to killing a node within one process.
            runtime.shutdown_background();
            drop(node);
        });
        let id = NodeIdentity::from_secret([silent; 32]).node();
        bert.expect_event(|event| *event == Event::LinkUp(id)).await;
        die.send(()).unwrap();
        tokio::task::spawn_blocking(|| first_run.join().unwrap())
            .await
            .unwrap();
        let mut again = NetworkTestNodeBuilder::listening_on(TCP)
            .bootstrapping_from(&bert)
            .start(silent)
            .await;
        again.wait_for_link(&bert).await;
        bert.expect_event(|event| *event == Event::LinkUp(id)).await;
        assert!(bert.network.send(id, &numbered_message(1)));
        assert_eq!(again.receive_messages(1).await, [numbered_message(1)]);
    }
}

#[tokio::test]
async fn a_node_started_before_its_bootstrap_joins_by_itself() {
    let later = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let address = later.addresses[0].clone();
    let listen = later.listen_address();
    let _port = PortReservation::of_node(&listen).unwrap();
    later.network.shutdown().await;

    let mut early = NetworkTestNodeBuilder::listening_on(TCP)
        .with_bootstrap(vec![address])
        .start(2)
        .await;
    let mut without_peer_id = NetworkTestNodeBuilder::listening_on(TCP)
        .with_bootstrap(vec![listen.clone()])
        .start(3)
        .await;
    let later = NetworkTestNodeBuilder::listening_on(&listen)
        .start_when_free(1)
        .await;
    early.wait_for_link(&later).await;
    without_peer_id.wait_for_link(&later).await;
}

#[tokio::test]
async fn own_address_in_bootstrap_list_is_harmless() {
    let first = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let address = first.addresses[0].clone();
    let listen = first.listen_address();
    let _port = PortReservation::of_node(&listen).unwrap();
    first.network.shutdown().await;
    let mut first = NetworkTestNodeBuilder::listening_on(&listen)
        .with_bootstrap(vec![address, listen.clone()])
        .start_when_free(1)
        .await;
    let second = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&first)
        .start(2)
        .await;
    first.wait_for_link(&second).await;
}

#[tokio::test]
async fn bootstrap_address_may_be_a_dns_name() {
    let mut anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let named = anna.addresses[0].replace("/ip4/127.0.0.1/", "/dns4/localhost/");
    let unknown = "/dns4/no-such-host.invalid/tcp/1".to_owned();
    let bert = NetworkTestNodeBuilder::listening_on(TCP)
        .with_bootstrap(vec![unknown, named])
        .start(2)
        .await;
    anna.wait_for_link(&bert).await;
}

#[tokio::test]
async fn peers_known_from_an_earlier_run_are_dialled() {
    let mut anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let known_peers = vec![(anna.id(), anna.addresses.clone())];
    let bert = NetworkTestNodeBuilder {
        known_peers,
        ..NetworkTestNodeBuilder::listening_on(TCP)
    }
    .start(2)
    .await;
    anna.wait_for_link(&bert).await;
}

/// Many machines have the same private address and port, for example in home networks and
/// containers.
#[tokio::test]
async fn a_node_is_found_although_another_one_answers_at_one_of_its_addresses() {
    let mut anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let carl = NetworkTestNodeBuilder::listening_on(TCP).start(3).await;
    let bert = NetworkTestNodeBuilder::listening_on(TCP).start(2).await;
    for first in [&carl, &bert] {
        bert.network.dial(
            anna.id(),
            vec![first.listen_address(), anna.listen_address()],
        );
        anna.wait_for_link(&bert).await;
        bert.network.disconnect(anna.id());
        anna.expect_event(|event| *event == Event::LinkDown(bert.id()))
            .await;
    }
}

#[tokio::test]
async fn nodes_without_listen_address_get_distinct_ports_and_reuse_them() {
    let anywhere = NetworkTestNodeBuilder {
        listen: Vec::new(),
        ..NetworkTestNodeBuilder::listening_on(TCP)
    };
    let nodes = futures::future::join_all((1..=3).map(|seed| anywhere.clone().start(seed))).await;
    let ports: Vec<u16> = nodes
        .iter()
        .map(|node| node.network.port().unwrap())
        .collect();
    assert!(
        ports[0] != ports[1] && ports[1] != ports[2] && ports[2] != ports[0],
        "{ports:?}"
    );
    for port in &ports {
        let here = (std::net::Ipv4Addr::UNSPECIFIED, *port);
        assert!(
            std::net::TcpListener::bind(here).is_err() && std::net::UdpSocket::bind(here).is_err(),
            "{port}"
        );
    }
    for node in nodes {
        node.network.shutdown().await;
    }
    let again = NetworkTestNodeBuilder {
        port: Some(ports[2]),
        ..anywhere.clone()
    }
    .start(3)
    .await;
    assert_eq!(again.network.port(), Some(ports[2]));
    let another = NetworkTestNodeBuilder {
        port: Some(ports[2]),
        ..anywhere
    }
    .start(1)
    .await;
    assert_ne!(
        another.network.port(),
        Some(ports[2]),
        "the port is already in use"
    );
}

/// Each silent connection is closed after a timeout, and the host keeps opening new ones.
#[tokio::test]
async fn flood_of_silent_connections_does_not_lock_out_other_nodes() {
    let anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let parts: Vec<String> = anna.addresses[0].split('/').map(str::to_owned).collect();
    let socket = format!("{}:{}", parts[2], parts[4]);
    let silent = (0..300).map(|_| {
        let socket = socket.clone();
        tokio::spawn(async move {
            let mut again = tokio::time::interval(Duration::from_millis(500));
            loop {
                again.tick().await;
                if let Ok(mut stream) = TcpStream::connect(&socket).await {
                    // Read until the node closes the connection.
                    while stream.read(&mut [0; 1024]).await.is_ok_and(|read| read > 0) {}
                }
            }
        })
    });
    let silent: Vec<_> = silent.collect();
    for seed in 2..5 {
        let mut bert = NetworkTestNodeBuilder::listening_on(TCP)
            .bootstrapping_from(&anna)
            .start(seed)
            .await;
        bert.wait_for_link(&anna).await;
    }
    silent.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tokio::test]
async fn younger_clone_is_detected_directly_and_via_a_third_node() {
    let anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let mut bert = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&anna)
        .start(2)
        .await;
    bert.wait_for_link(&anna).await;
    for there in [anna.listen_address(), bert.listen_address()] {
        let copy = NetworkTestNodeBuilder::listening_on(TCP)
            .with_bootstrap(vec![there])
            .start(1)
            .await;
        timeout(DEADLINE, copy.network.wait_for_clone_detection())
            .await
            .expect("the clone detects the original process");
        copy.network.shutdown().await;
    }
    assert!(is_original(&anna).await && is_original(&bert).await);
}

async fn is_original(node: &TestNetwork) -> bool {
    timeout(
        Duration::from_secs(1),
        node.network.wait_for_clone_detection(),
    )
    .await
    .is_err()
}

/// The connection of the node's previous process is still open: the OS keeps it alive, but nothing
/// responds on it.
#[tokio::test]
async fn restarted_node_is_not_mistaken_for_a_clone() {
    let mut bert = NetworkTestNodeBuilder::listening_on(TCP).start(2).await;
    let ((freeze, freezing), (is_frozen, frozen)) = (oneshot::channel(), oneshot::channel());
    let (thaw, thawed) = std::sync::mpsc::channel::<()>();
    let bootstrap = bert.addresses.clone();
    let former = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let _anna = NetworkTestNodeBuilder::listening_on(TCP)
                .with_bootstrap(bootstrap)
                .start(1)
                .await;
            freezing.await.unwrap();
            is_frozen.send(()).unwrap();
            // Block the only thread, which freezes every task on this runtime.
            let _thawed = thawed.recv();
        });
    });
    let id = NodeIdentity::from_secret([1; 32]).node();
    bert.expect_event(|event| *event == Event::LinkUp(id)).await;
    wait_until(async || has_received_identify(&bert)).await;
    freeze.send(()).unwrap();
    frozen.await.unwrap();
    let mut again = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&bert)
        .start(1)
        .await;
    again.wait_for_link(&bert).await;
    assert!(is_original(&again).await);
    drop(thaw);
    tokio::task::spawn_blocking(|| former.join().unwrap())
        .await
        .unwrap();
}

fn has_received_identify(node: &TestNetwork) -> bool {
    let mut text = String::new();
    prometheus_client::encoding::text::encode_registry(&mut text, node.network.metrics()).unwrap();
    text.lines()
        .any(|line| line.starts_with("libp2p_identify_received_total") && !line.ends_with(" 0"))
}

#[tokio::test]
async fn nodes_of_differently_named_swarms_do_not_link() {
    let mut anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let mut stranger = NetworkTestNodeBuilder::listening_on(TCP)
        .with_swarm_name("another")
        .bootstrapping_from(&anna)
        .start(2)
        .await;
    let mut bert = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&anna)
        .start(3)
        .await;
    anna.wait_for_link(&bert).await;
    bert.wait_for_link(&anna).await;
    let linked = |event: &Event| matches!(event, Event::LinkUp(_));
    assert!(
        !stranger
            .wait_for_event(Duration::from_secs(1), linked)
            .await
    );
    assert!(!anna.network.send(stranger.id(), &numbered_message(1)));
    assert_eq!(anna.seen.iter().filter(|event| linked(event)).count(), 1);
}

#[tokio::test]
async fn blob_is_downloaded_group_by_group() {
    let mut anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let bert = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&anna)
        .start(2)
        .await;
    anna.wait_for_link(&bert).await;
    for len in [0, 1, 255 * 1024, 5_000_000] {
        let bytes: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
        let hash = anna.blobs.put(&bytes).unwrap();
        download_blob(&bert, anna.id(), hash).await.unwrap();
        assert_eq!(bert.blobs.read(hash, len as u64).unwrap(), bytes);
    }
    let nobody_has = Hash::of(b"nobody has this");
    let missing = bert
        .network
        .open_download(anna.id(), nobody_has, None)
        .await;
    assert!(matches!(missing, Err(PeerTransferError::NotFound)));
    let unreachable = bert
        .network
        .open_download(NodeId::from_bytes([9; 32]), nobody_has, None)
        .await;
    assert!(matches!(unreachable, Err(PeerTransferError::NotConnected)));
    let from_itself = bert
        .network
        .open_download(bert.id(), nobody_has, None)
        .await;
    assert!(matches!(from_itself, Err(PeerTransferError::NotConnected)));
}

#[tokio::test]
async fn corrupt_blob_is_not_served() {
    let mut anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let bert = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&anna)
        .start(2)
        .await;
    anna.wait_for_link(&bert).await;
    let mut bytes = vec![5; 1_000_000];
    let hash = anna.blobs.put(&bytes).unwrap();
    bytes[700_000] ^= 1;
    overwrite(&anna.blobs.path(hash), &bytes);
    assert!(matches!(
        download_blob(&bert, anna.id(), hash).await,
        Err(PeerTransferError::MissingGroups)
    ));
    assert!(!bert.blobs.contains(hash));
    // The source has detected the corruption too, and no longer offers the blob.
    assert!(matches!(
        download_blob(&bert, anna.id(), hash).await,
        Err(PeerTransferError::NotFound)
    ));
}

#[tokio::test]
async fn invalid_group_range_ends_the_session() {
    let mut anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let bert = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&anna)
        .start(2)
        .await;
    anna.wait_for_link(&bert).await;
    let hash = anna.blobs.put(&vec![1; 3_000_000]).unwrap();
    for groups in [0..REQUEST_GROUPS_MAX + 1, 11..13, u32::MAX - 1..u32::MAX] {
        let mut session = bert
            .network
            .open_download(anna.id(), hash, None)
            .await
            .unwrap();
        session
            .request_groups(groups, ChunkRequestOptions::default())
            .await
            .unwrap();
        assert!(matches!(
            session.receive().await,
            Err(PeerTransferError::Stream(_))
        ));
    }
    download_blob(&bert, anna.id(), hash).await.unwrap();
}

#[tokio::test]
async fn concurrent_downloads_succeed_when_busy_responses_are_retried() {
    let mut anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let bert = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&anna)
        .start(2)
        .await;
    anna.wait_for_link(&bert).await;
    let hashes = (0..40_u8).map(|byte| anna.blobs.put(&vec![byte; 300_000]).unwrap());
    let from = anna.id();
    let downloads = hashes.map(|hash| {
        let bert = &bert;
        async move {
            loop {
                match download_blob(bert, from, hash).await {
                    Err(PeerTransferError::Busy { .. }) => tokio::task::yield_now().await,
                    other => return other.unwrap(),
                }
            }
        }
    });
    futures::future::join_all(downloads).await;
}

#[tokio::test]
async fn garbage_on_the_listening_port_is_harmless() {
    let mut anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let parts: Vec<_> = anna.addresses[0].split('/').collect();
    let socket = format!("{}:{}", parts[2], parts[4]);
    for round in 0..20_u8 {
        let garbage: Vec<u8> = (0..1200_u32)
            .map(|at| (at.wrapping_mul(2_654_435_761) >> 24) as u8 ^ round)
            .collect();
        let mut stream = TcpStream::connect(&socket).await.unwrap();
        // The node may close the connection during the write.
        let _ = stream.write_all(&garbage).await;
    }
    let bert = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&anna)
        .start(2)
        .await;
    anna.wait_for_link(&bert).await;
}

#[tokio::test]
async fn undecodable_frame_closes_only_the_link() {
    let another_version = [vec![99], codec::encode(&numbered_message(1))[1..].to_vec()].concat();
    for frame in [
        vec![0xff; 100],
        another_version,
        vec![1; FRAME_BYTES_MAX + 1],
    ] {
        let mut anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
        let mut bert = NetworkTestNodeBuilder::listening_on(TCP)
            .bootstrapping_from(&anna)
            .start(2)
            .await;
        anna.wait_for_link(&bert).await;
        bert.wait_for_link(&anna).await;
        assert!(bert.network.outboxes.push(anna.id(), || Some(frame)));
        anna.expect_event(|event| matches!(event, Event::LinkDown(_)))
            .await;
        assert_eq!(anna.network.counts().frames_refused, 1);
        anna.wait_for_link(&bert).await;
        bert.wait_for_link(&anna).await;
        assert!(bert.network.send(anna.id(), &numbered_message(1)));
        assert_eq!(anna.receive_messages(1).await, [numbered_message(1)]);
    }
}

#[tokio::test]
async fn a_peer_that_does_not_read_loses_its_link_and_costs_bounded_memory() {
    let mut anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let mut bert = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&anna)
        .start(2)
        .await;
    anna.wait_for_link(&bert).await;
    bert.wait_for_link(&anna).await;
    // From here on, the receiving node's events are not consumed, so it stops reading from the
    // link.
    let message = Message::Expired(vec![JobId::from_bytes([7; 32]); 20_000]);
    let mut taken = 0;
    while anna.network.send(bert.id(), &message) {
        taken += 1;
        assert!(taken < 10_000, "the send queue is unbounded");
        tokio::task::yield_now().await;
    }
    anna.expect_event(|event| matches!(event, Event::LinkDown(_)))
        .await;
    assert_eq!(anna.network.counts().links_slow, 1);
}

#[tokio::test]
async fn providers_of_a_blob_are_found() {
    let mut hub = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let anna = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&hub)
        .start(2)
        .await;
    let bert = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&hub)
        .start(3)
        .await;
    hub.wait_for_link(&anna).await;
    hub.wait_for_link(&bert).await;
    let hash = anna.blobs.put(b"something").unwrap();
    wait_until(async || {
        anna.network.provide(hash).await;
        bert.network.providers(hash).await == [anna.id()]
    })
    .await;
    assert!(
        bert.network
            .providers(Hash::of(b"nobody has this"))
            .await
            .is_empty()
    );
    // The two nodes were never linked, so the address comes from the DHT. Retry, because the first
    // dial may time out on a busy machine.
    wait_until(async || download_blob(&bert, anna.id(), hash).await.is_ok()).await;
}

#[tokio::test]
async fn volunteer_is_excluded_from_the_dht() {
    let volunteer = NodeIdentity::from_secret([3; 32]).node();
    let mut hub = NetworkTestNodeBuilder {
        volunteers: vec![volunteer],
        ..NetworkTestNodeBuilder::listening_on(TCP)
    }
    .start(1)
    .await;
    let anna = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&hub)
        .start(2)
        .await;
    let bert = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&hub)
        .start(3)
        .await;
    hub.wait_for_link(&anna).await;
    hub.wait_for_link(&bert).await;
    let provided = Hash::of(b"the hub's");
    wait_until(async || {
        hub.network.provide(provided).await;
        anna.network.providers(provided).await == [hub.id()]
    })
    .await;
    assert!(bert.network.providers(provided).await.is_empty());
    let hash = Hash::of(b"not Bert's");
    bert.network.provide(hash).await;
    assert!(anna.network.providers(hash).await.is_empty());
}

#[tokio::test]
async fn volunteer_with_unfinished_requests_does_not_block_trusted_nodes() {
    let volunteer = NodeIdentity::from_secret([3; 32]).node();
    let mut hub = NetworkTestNodeBuilder::listening_on(TCP)
        .with_volunteers(vec![volunteer])
        .start(1)
        .await;
    let anna = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&hub)
        .start(2)
        .await;
    let bert = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&hub)
        .start(3)
        .await;
    hub.wait_for_link(&anna).await;
    hub.wait_for_link(&bert).await;
    let hash = hub.blobs.put(b"an input").unwrap();

    let mut unfinished = Vec::new();
    while bert
        .network
        .open_download(hub.id(), hash, None)
        .await
        .is_ok()
    {
        for _ in 0..request_handler::VOLUNTEER_REQUESTS_MAX / 4 {
            let Ok((mut stream, guard)) = bert.network.open_stream(hub.id()).await else {
                continue;
            };
            // The node drops the stream once the pool is exhausted.
            let _dropped = stream.write_all(&100_u32.to_be_bytes()).await;
            unfinished.push((stream, guard));
        }
    }
    assert!(
        anna.network
            .open_download(hub.id(), hash, None)
            .await
            .is_ok()
    );
}

#[tokio::test]
async fn pins_are_never_handed_to_a_volunteer() {
    let volunteer = NodeIdentity::from_secret([3; 32]).node();
    let hub = NetworkTestNodeBuilder::listening_on(TCP)
        .with_volunteers(vec![volunteer])
        .start(1)
        .await;
    // The volunteer is not running, so actually contacting it would fail with a different error.
    let result = hub
        .network
        .query_pins(volunteer, &[Hash::of(b"a private model")], true)
        .await;
    assert!(
        matches!(result, Err(PeerTransferError::NotFound)),
        "{result:?}"
    );
}

#[tokio::test]
async fn configuration_errors_quote_the_invalid_value() {
    let start = async |node: NetworkTestNodeBuilder| {
        node.try_start(1).await.map(|_| ()).unwrap_err().to_string()
    };
    assert!(
        start(NetworkTestNodeBuilder::listening_on("127.0.0.1:4001"))
            .await
            .starts_with("`127.0.0.1:4001` is not an address like")
    );
    assert!(
        start(NetworkTestNodeBuilder::listening_on(TCP).with_bootstrap(vec!["nonsense".into()]))
            .await
            .contains("`nonsense`")
    );
    assert!(
        start(NetworkTestNodeBuilder::listening_on(TCP).with_swarm_name("a/b"))
            .await
            .contains("the swarm name `a/b`")
    );
    let taken = NetworkTestNodeBuilder::listening_on(TCP).start(2).await;
    let error = NetworkTestNodeBuilder::listening_on(&taken.listen_address())
        .try_start(1)
        .await
        .map(|_| ())
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        format!("cannot listen on `{}`", taken.listen_address())
    );
    let cause = std::error::Error::source(&error).unwrap().to_string();
    assert_eq!(cause, "Address already in use (os error 98)");
}

#[test]
fn identity_is_created_once_and_readable_only_by_its_owner() {
    use std::os::unix::fs::PermissionsExt;
    let data = tempfile::tempdir().unwrap();
    let first = NodeIdentity::load_or_create(data.path()).unwrap();
    let second = NodeIdentity::load_or_create(data.path()).unwrap();
    assert_eq!(first.node(), second.node());
    assert_eq!(
        first.signing_key().to_bytes(),
        second.signing_key().to_bytes()
    );
    let file = data.path().join("identity.key");
    assert_eq!(
        std::fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o600
    );
    assert_eq!(std::fs::read_dir(data.path()).unwrap().count(), 1);
    assert!(!format!("{first:?}").contains(&hex::encode(first.signing_key().to_bytes())));

    let whole = std::fs::read(&file).unwrap();
    let flipped: Vec<u8> = whole
        .iter()
        .enumerate()
        .map(|(at, byte)| byte ^ u8::from(at == 40))
        .collect();
    for damaged in [&b"too short"[..], &whole[..32], &flipped] {
        std::fs::write(&file, damaged).unwrap();
        assert!(matches!(
            NodeIdentity::load_or_create(data.path()),
            Err(NodeKeyFileError::Corrupt { .. })
        ));
        assert_eq!(std::fs::read(&file).unwrap(), damaged);
    }
}

// ---- helpers

/// A builder for a test node, with default settings.
#[derive(Clone)]
pub(crate) struct NetworkTestNodeBuilder {
    listen: Vec<String>,
    port: Option<u16>,
    bootstrap: Vec<String>,
    known_peers: Vec<(NodeId, Vec<String>)>,
    swarm_name: String,
    volunteers: Vec<NodeId>,
    upload_rates: BandwidthLimits,
    /// The directory of the blob store, or `None` for a temporary one.
    data: Option<std::path::PathBuf>,
}

/// A running network instance for tests, with the events that it has emitted.
pub(crate) struct TestNetwork {
    pub(crate) network: Network,
    events: mpsc::Receiver<Event>,
    /// All events so far, except received messages.
    seen: Vec<Event>,
    messages: Vec<Message>,
    addresses: Vec<String>,
    identity: NodeIdentity,
    pub(crate) blobs: BlobStore,
    _data: tempfile::TempDir,
}

impl NetworkTestNodeBuilder {
    pub(crate) fn listening_on(listen: &str) -> Self {
        let swarm_name = "test".to_owned();
        Self {
            listen: vec![listen.to_owned()],
            port: None,
            bootstrap: Vec::new(),
            known_peers: Vec::new(),
            swarm_name,
            volunteers: Vec::new(),
            upload_rates: BandwidthLimits::default(),
            data: None,
        }
    }

    pub(crate) fn bootstrapping_from(self, other: &TestNetwork) -> Self {
        self.with_bootstrap(other.addresses.clone())
    }

    pub(crate) fn with_bootstrap(self, bootstrap: Vec<String>) -> Self {
        Self { bootstrap, ..self }
    }

    pub(crate) fn with_volunteers(self, volunteers: Vec<NodeId>) -> Self {
        Self { volunteers, ..self }
    }

    pub(crate) fn with_upload_rates(self, upload_rates: BandwidthLimits) -> Self {
        Self {
            upload_rates,
            ..self
        }
    }

    pub(crate) fn with_blobs_in(self, data: &std::path::Path) -> Self {
        Self {
            data: Some(data.to_owned()),
            ..self
        }
    }

    fn with_swarm_name(self, name: &str) -> Self {
        Self {
            swarm_name: name.to_owned(),
            ..self
        }
    }

    pub(crate) async fn start(self, seed: u8) -> TestNetwork {
        self.try_start(seed).await.unwrap()
    }

    /// Starts the node on an address that another node has just released, retrying until the OS
    /// frees it.
    async fn start_when_free(self, seed: u8) -> TestNetwork {
        let start = async {
            loop {
                match self.clone().try_start(seed).await {
                    Err(NetworkStartError::Listen { .. }) => tokio::task::yield_now().await,
                    other => return other.unwrap(),
                }
            }
        };
        timeout(DEADLINE, start)
            .await
            .expect("the address becomes free in time")
    }

    async fn try_start(self, seed: u8) -> Result<TestNetwork, NetworkStartError> {
        let data = scratch_dir();
        let blobs = BlobStore::open(self.data.as_deref().unwrap_or(data.path())).unwrap();
        let identity = NodeIdentity::from_secret([seed; 32]);
        let storage = AsyncRecordStoreHandle::in_memory();
        let (core, events) = ProtocolCoreHandle::new(storage.subscribe_disk_full());
        let config = NetworkConfig {
            gate: gate_with_volunteers(&identity, &self.volunteers, core.clone()),
            invited: false,
            ssh_routes: Vec::new(),
            uses_any_relay: false,
            swarm_name: self.swarm_name,
            listen: self.listen,
            port: self.port,
            alone: false,
            bootstrap: self.bootstrap,
            lan: false,
            known_peers: self.known_peers,
            blobs: blobs.clone(),
            live_logs: crate::live_logs::LiveTaskOutputRegistry::new(0),
            worker_pools: Default::default(),
            pins: mpsc::channel(1).0,
            upload_rates: self.upload_rates,
            download_rates: BandwidthLimits::default(),
            storage,
            core,
        };
        let network = Network::start(config).await?;
        let seen = Vec::new();
        let messages = Vec::new();
        let addresses = Vec::new();
        let mut started = TestNetwork {
            network,
            events,
            seen,
            messages,
            addresses,
            identity,
            blobs,
            _data: data,
        };
        started
            .expect_event(|event| matches!(event, Event::AddressesChanged(_)))
            .await;
        if let Some(Event::AddressesChanged(addresses)) = started.seen.last() {
            started.addresses = addresses.clone();
        }
        Ok(started)
    }
}

impl TestNetwork {
    pub(crate) fn id(&self) -> NodeId {
        self.network.node()
    }

    /// Returns the addresses that other nodes can bootstrap from.
    pub(crate) fn bootstrap(&self) -> Vec<String> {
        self.addresses.clone()
    }

    /// Returns the node's first address, without the peer id.
    fn listen_address(&self) -> String {
        self.addresses[0].split("/p2p/").next().unwrap().to_owned()
    }

    pub(crate) async fn wait_for_link(&mut self, other: &TestNetwork) {
        let up = Event::LinkUp(other.id());
        self.expect_event(|event| *event == up).await;
    }

    /// Waits for a new matching event, and panics on timeout.
    async fn expect_event(&mut self, wanted: impl Fn(&Event) -> bool) {
        assert!(
            self.wait_for_event(DEADLINE, wanted).await,
            "timed out waiting for an event; received: {:?}",
            self.seen
        );
    }

    async fn wait_for_event(&mut self, limit: Duration, wanted: impl Fn(&Event) -> bool) -> bool {
        timeout(limit, async {
            while !self.next_event().await.is_some_and(|event| wanted(&event)) {}
        })
        .await
        .is_ok()
    }

    /// Waits for the next `count` messages from peers.
    async fn receive_messages(&mut self, count: usize) -> Vec<Message> {
        let deadline = tokio::time::Instant::now() + DEADLINE;
        while self.messages.len() < count {
            tokio::time::timeout_at(deadline, self.next_event())
                .await
                .expect("all messages arrive before the deadline");
        }
        self.messages.drain(..count).collect()
    }

    async fn next_event(&mut self) -> Option<Event> {
        let event = self
            .events
            .recv()
            .await
            .expect("the network task is running");
        match event {
            Event::Received { message, .. } => {
                self.messages.push(message);
                None
            }
            other => {
                self.seen.push(other.clone());
                Some(other)
            }
        }
    }
}

/// Creates an admission gate that admits every peer.
pub(crate) fn open_gate(identity: &NodeIdentity) -> PeerAdmissionGate {
    gate_with_volunteers(
        identity,
        &[],
        ProtocolCoreHandle::new(AsyncRecordStoreHandle::in_memory().subscribe_disk_full()).0,
    )
}

fn gate_with_volunteers(
    identity: &NodeIdentity,
    volunteers: &[NodeId],
    core: ProtocolCoreHandle,
) -> PeerAdmissionGate {
    let mut open = NodeAdmissionState::new(identity.signing_key().clone(), None);
    for volunteer in volunteers {
        open.issue_statement(*volunteer, SignedRosterChange::admits(Role::Volunteer));
    }
    PeerAdmissionGate::new(identity.clone(), watch::channel(Arc::new(open)).1, core)
}

fn node_record(node: NodeId) -> NodeRecord {
    NodeRecord {
        node,
        incarnation: 1,
        sequence: 1,
        name: "anna".parse().unwrap(),
        addresses: vec!["/ip4/127.0.0.1/tcp/1".into()],
        slots: 2,
        slots_free: 1,
        memory_bytes: 1 << 30,
        labels: std::iter::once(("gpu".to_owned(), "no".to_owned())).collect(),
        arch: "x86_64".into(),
        version: "0.1.0".into(),
        protocol_version: swarm_protocol::PROTOCOL_VERSION,
        draining: false,
        is_partially_connected: false,
        full: None,
        disk: None,
        pause: None,
        speed: None,
    }
}

fn numbered_message(number: u32) -> Message {
    let mut bytes = [0; 32];
    bytes[..4].copy_from_slice(&number.to_be_bytes());
    Message::Published(JobId::from_bytes(bytes))
}

fn is_gossip_of(event: &Event, author: NodeId) -> bool {
    matches!(event, Event::Gossip { from, .. } if *from == author)
}

/// Downloads a whole blob from one peer.
async fn download_blob(
    to: &TestNetwork,
    from: NodeId,
    hash: Hash,
) -> Result<(), PeerTransferError> {
    let mut session = to.network.open_download(from, hash, None).await?;
    let arriving = to.blobs.open_partial(hash, session.len()).unwrap();
    for group in 0..swarm_store::group_count(session.len()) {
        session
            .request_groups(group..group + 1, ChunkRequestOptions::default())
            .await?;
        let ChunkResponse::Data(groups, encoded) = session.receive().await? else {
            panic!("the source declined an unconditional request");
        };
        arriving.write_groups(&groups, &encoded).unwrap();
    }
    arriving.finish().unwrap();
    session.close().await
}

/// Creates a temporary directory, on tmpfs if available: a blob store has hundreds of directories,
/// which are slow to create and remove on disk.
pub(crate) fn scratch_dir() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm")
        .or_else(|_| tempfile::tempdir())
        .unwrap()
}

fn overwrite(path: &std::path::Path, bytes: &[u8]) {
    use std::os::unix::fs::PermissionsExt;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
    std::fs::write(path, bytes).unwrap();
}

/// Polls a condition every 20 ms until it holds, and panics on timeout.
pub(crate) async fn wait_until(mut condition: impl AsyncFnMut() -> bool) {
    let all = async {
        let mut pause = tokio::time::interval(Duration::from_millis(20));
        while !condition().await {
            pause.tick().await;
        }
    };
    timeout(DEADLINE, all)
        .await
        .expect("the condition holds before the deadline");
}
