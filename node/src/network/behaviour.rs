//! The libp2p behaviours of a node, with all their settings.

use std::time::Duration;

use libp2p::connection_limits::{self, ConnectionLimits};
use libp2p::core::upgrade::Version;
use libp2p::gossipsub::{self, IdentTopic, MessageAuthenticity, ValidationMode};
use libp2p::identity::Keypair;
use libp2p::swarm::NetworkBehaviour;
use libp2p::swarm::behaviour::toggle::Toggle;
use libp2p::{StreamProtocol, Swarm, dcutr, identify, kad, mdns, ping, relay};
use swarm_protocol::message::GOSSIP_BYTES_MAX;

use super::activity::PeerActivityTracker;
use super::dht::Dht;
use super::gate::PeerAdmissionGate;
use super::records::DhtProviderRecordStore;
use super::ssh::SshRoutes;
use super::streams::{self, StreamProtocols};
use super::{NetworkStartError, relays, transport};

/// A connection without any stream is closed after this time. A link's control stream keeps its
/// connection open.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// The ping interval and timeout. Pings detect a hung peer process whose OS still acknowledges TCP
/// packets.
const PING_INTERVAL: Duration = Duration::from_secs(15);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// The connection limit per peer: two from simultaneous dials, plus two undetected dead ones from
/// the peer's previous run. With a limit of one, simultaneous dials could close both connections.
const CONNECTIONS_PER_PEER_MAX: u32 = 4;
/// The total connection limit: twice the number needed for a swarm of about a thousand nodes.
const CONNECTIONS_MAX: u32 = 2048;
/// The limit on concurrent outbound dials. Pending inbound connections are limited in `handshakes`.
const DIALS_MAX: u32 = 256;
/// The gossipsub heartbeat interval. Heartbeats repair the mesh and re-advertise messages that may
/// have been lost.
const GOSSIP_HEARTBEAT: Duration = Duration::from_millis(1000);
/// The first gossipsub heartbeat comes early, so that a newly started node joins the mesh quickly.
const GOSSIP_HEARTBEAT_FIRST: Duration = Duration::from_millis(100);
/// The overhead of a gossipsub envelope: author, sequence number, topic and signature.
const GOSSIP_ENVELOPE_BYTES: usize = 512;
/// The timeout for a Kademlia DHT query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long DHT provider records are valid. libp2p does not republish them, since replicas store
/// all essential data.
const PROVIDER_RECORD_TTL: Duration = Duration::from_secs(7 * 24 * 3600);
/// The mDNS query interval. After an address change, mDNS queries immediately and then backs off to
/// this interval, since packets may be lost.
const MDNS_QUERY_INTERVAL: Duration = Duration::from_secs(300);

/// The libp2p protocol names, which contain the swarm name so that nodes of different swarms have
/// no protocol in common.
#[derive(Clone, Debug)]
pub(super) struct Libp2pProtocolNames {
    /// The protocol version string sent in libp2p's identify protocol, which contains the swarm
    /// name.
    pub(super) swarm: String,
    pub(super) kad: StreamProtocol,
    pub(super) streams: StreamProtocols,
    pub(super) gossip: IdentTopic,
}

impl Libp2pProtocolNames {
    pub(super) fn new(swarm: &str) -> Result<Self, NetworkStartError> {
        let name = |what: &str| format!("/swarm/{swarm}{what}/1");
        let protocol = |what: &str| {
            StreamProtocol::try_from_owned(name(what)).map_err(|_| NetworkStartError::SwarmName {
                name: swarm.to_owned(),
            })
        };
        let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if !(1..=64).contains(&swarm.len()) || !swarm.chars().all(plain) {
            return Err(NetworkStartError::SwarmName {
                name: swarm.to_owned(),
            });
        }
        Ok(Self {
            swarm: name(""),
            kad: protocol("/kad")?,
            streams: StreamProtocols {
                control: protocol("/control")?,
                request: protocol("/ask")?,
            },
            gossip: IdentTopic::new(name("/gossip")),
        })
    }
}

/// The combined libp2p network behaviour of a node.
#[derive(NetworkBehaviour)]
pub(super) struct Behaviour {
    pub(super) limits: connection_limits::Behaviour,
    pub(super) identify: identify::Behaviour,
    pub(super) ping: ping::Behaviour,
    pub(super) gossip: gossipsub::Behaviour,
    pub(super) map: Dht,
    pub(super) mdns: Toggle<mdns::tokio::Behaviour>,
    pub(super) streams: streams::StreamBehaviour,
    pub(super) relay: relay::Behaviour,
    pub(super) relayed: relay::client::Behaviour,
    /// NAT hole punching: two nodes connected via a relay dial each other simultaneously, so that
    /// each NAT treats the inbound dial as a reply.
    pub(super) punch: dcutr::Behaviour,
}

/// The error of libp2p's setup functions.
type SetupError = Box<dyn std::error::Error + Send + Sync>;

/// Builds the `libp2p::Swarm` for a node, without starting to listen.
pub(super) fn build_swarm(
    keypair: Keypair,
    gate: &PeerAdmissionGate,
    activities: &PeerActivityTracker,
    names: &Libp2pProtocolNames,
    mdns: Option<bool>,
    records: DhtProviderRecordStore,
    ssh_routes: SshRoutes,
) -> Result<Swarm<Behaviour>, NetworkStartError> {
    let setup = |error: &dyn std::fmt::Display| NetworkStartError::Setup {
        reason: error.to_string(),
    };
    let (relays, relayed) = relay::client::new(keypair.public().to_peer_id());
    let transport = transport::build(&keypair, gate, activities, relays, ssh_routes)
        .map_err(|error| setup(&error))?;
    let behaviour = Behaviour::new(&keypair, gate, names, mdns, records, relayed)
        .map_err(|error| setup(&error))?;
    // A request goes out with the name of its protocol, which saves a round trip for each stream.
    let config = libp2p::swarm::Config::with_tokio_executor()
        .with_idle_connection_timeout(IDLE_MAX)
        .with_substream_upgrade_protocol_override(Version::V1Lazy);
    Ok(Swarm::new(
        transport,
        behaviour,
        keypair.public().to_peer_id(),
        config,
    ))
}

impl Behaviour {
    /// Builds the behaviour. mDNS is enabled if `mdns` is `Some`, and its value says whether
    /// failing to start mDNS is an error.
    fn new(
        key: &Keypair,
        gate: &PeerAdmissionGate,
        names: &Libp2pProtocolNames,
        mdns: Option<bool>,
        records: DhtProviderRecordStore,
        relayed: relay::client::Behaviour,
    ) -> Result<Self, SetupError> {
        let me = key.public().to_peer_id();
        let mdns_config = mdns::Config {
            query_interval: MDNS_QUERY_INTERVAL,
            ..mdns::Config::default()
        };
        let mdns =
            match mdns.map(|is_needed| (is_needed, mdns::tokio::Behaviour::new(mdns_config, me))) {
                Some((true, mdns)) => Some(mdns?),
                Some((false, mdns)) => mdns.ok(),
                None => None,
            };
        let mut kad = kad::Behaviour::with_config(me, records, kad_config(names));
        // Force server mode. Otherwise Kademlia stays in client mode until it has a confirmed
        // external address, which never happens on a LAN.
        kad.set_mode(Some(kad::Mode::Server));
        Ok(Self {
            limits: connection_limits::Behaviour::new(limits()),
            identify: identify::Behaviour::new(
                identify::Config::new(names.swarm.clone(), key.public())
                    .with_agent_version(gate.instance().agent_string())
                    .with_push_listen_addr_updates(true),
            ),
            ping: ping::Behaviour::new(
                ping::Config::new()
                    .with_interval(PING_INTERVAL)
                    .with_timeout(PING_TIMEOUT),
            ),
            gossip: gossip(key, names)?,
            map: Dht::new(kad, gate.clone()),
            mdns: mdns.into(),
            streams: streams::StreamBehaviour::new(names.streams.clone()),
            relay: relays::behaviour(me),
            relayed,
            punch: dcutr::Behaviour::new(me),
        })
    }
}

fn limits() -> ConnectionLimits {
    ConnectionLimits::default()
        .with_max_pending_outgoing(Some(DIALS_MAX))
        .with_max_established(Some(CONNECTIONS_MAX))
        .with_max_established_per_peer(Some(CONNECTIONS_PER_PEER_MAX))
}

fn kad_config(names: &Libp2pProtocolNames) -> kad::Config {
    let mut config = kad::Config::new(names.kad.clone());
    config
        .set_query_timeout(QUERY_TIMEOUT)
        .set_provider_record_ttl(Some(PROVIDER_RECORD_TTL))
        .set_replication_interval(None)
        .set_publication_interval(None)
        .set_provider_publication_interval(None);
    config
}

/// Derives a 16-byte gossipsub message id from the author and sequence number. Ids are advertised
/// to peers repeatedly, and the default ones have 70 bytes.
fn short_id(message: &gossipsub::Message) -> gossipsub::MessageId {
    let mut hasher = blake3::Hasher::new();
    hasher.update(
        &message
            .source
            .map(|peer| peer.to_bytes())
            .unwrap_or_default(),
    );
    hasher.update(&message.sequence_number.unwrap_or_default().to_be_bytes());
    gossipsub::MessageId::new(&hasher.finalize().as_bytes()[..16])
}

/// Configures gossipsub without peer scoring, which would penalize many nodes on one host and is
/// unnecessary without untrusted outsiders.
fn gossip(key: &Keypair, names: &Libp2pProtocolNames) -> Result<gossipsub::Behaviour, SetupError> {
    let mut config = gossipsub::ConfigBuilder::default();
    config
        .validation_mode(ValidationMode::Strict)
        .validate_messages()
        .heartbeat_initial_delay(GOSSIP_HEARTBEAT_FIRST)
        .heartbeat_interval(GOSSIP_HEARTBEAT)
        .message_id_fn(short_id)
        // Require only one outbound peer per gossipsub mesh. That is enough for a mesh of two, and
        // meshes in a swarm are small.
        .mesh_outbound_min(1)
        .flood_publish(true);
    config.max_transmit_size_for_topic(
        GOSSIP_BYTES_MAX + GOSSIP_ENVELOPE_BYTES,
        names.gossip.hash(),
    );
    let mut gossip =
        gossipsub::Behaviour::new(MessageAuthenticity::Signed(key.clone()), config.build()?)?;
    gossip.subscribe(&names.gossip)?;
    Ok(gossip)
}
