//! Conversions between node ids and libp2p peer ids, and between address strings and
//! multiaddresses.
//!
//! See also: `dialer` decides which addresses are dialled, and when.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, PeerId};
use swarm_protocol::NodeId;

use super::relays::is_relayed;

/// The maximum number of addresses accepted for one peer.
pub(super) const ADDRESSES_MAX: usize = swarm_protocol::NODE_ADDRESSES_MAX;

/// IP addresses reserved for documentation, used to find the interface of the default route.
const DEFAULT_ROUTE_PROBES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];
/// The maximum number of addresses in an invitation. Kept small because people copy them by hand.
const INVITATION_ADDRESSES_MAX: usize = 4;

/// The path of [`local_route`].
const LOCAL_ROUTE_NAME: &str = "local-route";

/// The address that stands for whatever way the dialling node has to a peer: an existing connection
/// to a relay, or a recorded ssh destination.
pub(super) fn local_route() -> Multiaddr {
    Protocol::Unix(LOCAL_ROUTE_NAME.into()).into()
}

/// Whether an address is [`local_route`], with or without a peer id.
pub(super) fn is_local_route(address: &Multiaddr) -> bool {
    without_peer(address) == local_route()
}

/// Whether an address leads through a relay to which the dialling node must have a way of its own.
pub(super) fn is_relayed_by_local_route(address: &Multiaddr) -> bool {
    address.starts_with(&local_route()) && is_relayed(address)
}

/// Converts a libp2p peer id to a node id. Returns `None` if its key is not ed25519.
pub(super) fn node_of(peer: &PeerId) -> Option<NodeId> {
    NodeId::from_peer_id_bytes(&peer.to_bytes())
}

/// Converts a node id to a libp2p peer id. This works for any 32 bytes, even if they are not a
/// valid curve point that a node could own.
pub(super) fn peer_of(node: NodeId) -> PeerId {
    PeerId::from_bytes(&node.peer_id_bytes())
        .expect("an identity multihash of 36 bytes is a peer id")
}

/// Returns the peer id at the end of a multiaddress, ignoring the id of a relay that may precede
/// it.
pub(super) fn target_peer(address: &Multiaddr) -> Option<PeerId> {
    match address.iter().last() {
        Some(Protocol::P2p(peer)) => Some(peer),
        _ => None,
    }
}

/// Converts `192.168.1.7:7919`, `[::1]:7919` or `pi1.local:7919` to a multiaddress.
pub fn from_socket(text: &str) -> Option<String> {
    let (host, port) = text.rsplit_once(':')?;
    let port: u16 = port.parse().ok()?;
    let host = match host.trim_start_matches('[').trim_end_matches(']').parse() {
        Ok(IpAddr::V4(ip)) => Protocol::Ip4(ip),
        Ok(IpAddr::V6(ip)) => Protocol::Ip6(ip),
        Err(_)
            if host.is_empty()
                || !host
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "-.".contains(c)) =>
        {
            return None;
        }
        Err(_) => Protocol::Dns(host.into()),
    };
    Some(
        [host, Protocol::Tcp(port)]
            .into_iter()
            .collect::<Multiaddr>()
            .to_string(),
    )
}

/// Converts this node's multiaddresses to the form `192.168.1.7:7919`. Addresses on the default
/// route come first, because others may belong to a container bridge.
pub fn to_sockets(addresses: &[String]) -> Vec<String> {
    let mut sockets: Vec<_> = addresses
        .iter()
        .filter_map(|address| to_socket(address))
        .collect();
    let source_ips = DEFAULT_ROUTE_PROBES.map(source_ip_for);
    sockets.sort_by_key(|socket| {
        source_ips
            .iter()
            .position(|source_ip| *source_ip == Some(socket.ip()))
            .unwrap_or(source_ips.len())
    });
    sockets
        .iter()
        .take(INVITATION_ADDRESSES_MAX)
        .map(ToString::to_string)
        .collect()
}

/// Converts a multiaddress to a socket address, unless it is relayed or has no IP address.
pub fn to_socket(address: &str) -> Option<SocketAddr> {
    let address = address.parse().ok()?;
    (!is_relayed(&address)).then_some(SocketAddr::new(ip(&address)?, port(&address)?))
}

/// Returns the local IP address that the OS would use to reach `to`. Sends no packet.
fn source_ip_for(to: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = if to.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((to, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Returns whether the transport can dial this address: an IP address or host name, then TCP, then
/// optionally a relay circuit.
pub(super) fn is_supported(address: &Multiaddr) -> bool {
    if is_relayed_by_local_route(address) {
        return true;
    }
    let mut parts = address.iter();
    let host = matches!(
        parts.next(),
        Some(
            Protocol::Ip4(_)
                | Protocol::Ip6(_)
                | Protocol::Dns(_)
                | Protocol::Dns4(_)
                | Protocol::Dns6(_)
        )
    );
    let is_tcp = host && matches!(parts.next(), Some(Protocol::Tcp(_)));
    let rest: Vec<_> = parts.collect();
    is_tcp
        && matches!(
            &rest[..],
            [] | [Protocol::P2p(_)]
                | [Protocol::P2p(_), Protocol::P2pCircuit]
                | [Protocol::P2p(_), Protocol::P2pCircuit, Protocol::P2p(_)]
        )
}

/// Parses up to [`ADDRESSES_MAX`] addresses at which `peer` can be dialled. The strings come from
/// peers, so those that are invalid or belong to another peer are skipped.
pub(super) fn dialable(peer: PeerId, texts: &[String]) -> Vec<Multiaddr> {
    let parsed = texts
        .iter()
        .filter_map(|text| text.parse::<Multiaddr>().ok());
    let matching = parsed.filter(|address| target_peer(address).is_none_or(|named| named == peer));
    matching
        .filter(|address| is_supported(address) && !is_unspecified(address))
        .take(ADDRESSES_MAX)
        .collect()
}

/// Returns the addresses that this node advertises to others, each ending in its `/p2p/` id.
pub(super) fn advertised<'a>(
    me: PeerId,
    listening: impl Iterator<Item = &'a Multiaddr>,
) -> Vec<String> {
    let mut own = reachable(listening.cloned());
    own.sort_by_key(|address| (is_relayed(address), address.to_string()));
    own.dedup();
    own.into_iter()
        .map(|address| with_peer(address, me).to_string())
        .collect()
}

/// Filters listen addresses to those that other nodes can reach. Loopback addresses are kept only
/// if there are no others, since they are meaningless on another machine. IPv6 link-local addresses
/// are always dropped, since they need an interface name.
pub(super) fn reachable(listening: impl Iterator<Item = Multiaddr>) -> Vec<Multiaddr> {
    let usable = listening.filter(|address| {
        !is_unspecified(address) && !is_link_local(address) && !is_local_route(address)
    });
    let (loopback, others): (Vec<_>, Vec<_>) = usable.partition(is_loopback);
    if others.is_empty() { loopback } else { others }
}

/// Checks that a TCP port is free. libp2p sets `SO_REUSEPORT`, so it would not notice another node
/// on the port, and each would get half of the connections.
pub(super) fn check_free(address: &Multiaddr) -> io::Result<()> {
    match (ip(address), address.iter().nth(1)) {
        // A socket on `[::]` would also bind the IPv4 port, on which this node may already be
        // listening.
        (Some(IpAddr::V6(Ipv6Addr::UNSPECIFIED)), _) => Ok(()),
        (Some(ip), Some(Protocol::Tcp(port))) if port != 0 => {
            TcpListener::bind((ip, port)).map(drop)
        }
        _ => Ok(()),
    }
}

/// Returns the TCP port of a multiaddress.
pub(super) fn port(address: &Multiaddr) -> Option<u16> {
    address.iter().find_map(|part| match part {
        Protocol::Tcp(port) => Some(port),
        _ => None,
    })
}

/// Strips the trailing peer id from a multiaddress. libp2p ignores addresses that contain the local
/// peer id.
pub(super) fn without_peer(address: &Multiaddr) -> Multiaddr {
    let mut address = address.clone();
    if target_peer(&address).is_some() {
        address.pop();
    }
    address
}

pub(super) fn is_loopback(address: &Multiaddr) -> bool {
    ip(address).is_some_and(|ip| ip.is_loopback())
}

/// Whether an address is public, so that machines in other networks can reach it.
pub(super) fn is_public(address: &Multiaddr) -> bool {
    ip(address).is_some_and(|ip| match ip {
        IpAddr::V4(ip) => {
            !(ip.is_private() || ip.is_loopback() || ip.is_link_local() || ip.is_unspecified())
        }
        IpAddr::V6(ip) => {
            !(ip.is_unique_local()
                || ip.is_loopback()
                || ip.is_unicast_link_local()
                || ip.is_unspecified())
        }
    })
}

fn is_unspecified(address: &Multiaddr) -> bool {
    ip(address).is_some_and(|ip| ip.is_unspecified())
}

fn is_link_local(address: &Multiaddr) -> bool {
    matches!(ip(address), Some(IpAddr::V6(ip)) if ip.is_unicast_link_local())
}

/// Returns the IP address at the start of a multiaddress.
pub(super) fn ip(address: &Multiaddr) -> Option<IpAddr> {
    match address.iter().next()? {
        Protocol::Ip4(ip) => Some(ip.into()),
        Protocol::Ip6(ip) => Some(ip.into()),
        _ => None,
    }
}

fn with_peer(address: Multiaddr, peer: PeerId) -> Multiaddr {
    address.with_p2p(peer).unwrap_or_else(|unchanged| unchanged)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::NodeIdentity;

    #[test]
    fn peer_id_conversion_matches_libp2p() {
        for seed in 0..50 {
            let identity = NodeIdentity::from_secret([seed; 32]);
            let theirs = identity.keypair().public().to_peer_id();
            assert_eq!(peer_of(identity.node()), theirs);
            assert_eq!(node_of(&theirs), Some(identity.node()));
        }
    }

    #[test]
    fn any_node_id_that_a_peer_sends_has_a_peer_id() {
        for byte in 0..=255 {
            let node = NodeId::from_bytes([byte; 32]);
            assert_eq!(node_of(&peer_of(node)), Some(node));
        }
    }

    #[test]
    fn loopback_is_advertised_only_without_other_addresses() {
        let me = NodeIdentity::from_secret([1; 32])
            .keypair()
            .public()
            .to_peer_id();
        let of = |texts: &[&str]| {
            let parsed: Vec<Multiaddr> = texts.iter().map(|text| text.parse().unwrap()).collect();
            advertised(me, parsed.iter())
        };
        assert_eq!(
            of(&["/ip4/127.0.0.1/tcp/1"]),
            [format!("/ip4/127.0.0.1/tcp/1/p2p/{me}")]
        );
        let both = of(&[
            "/ip4/127.0.0.1/tcp/1",
            "/ip4/10.0.0.1/tcp/1",
            "/ip6/fe80::1/tcp/1",
        ]);
        assert_eq!(both, [format!("/ip4/10.0.0.1/tcp/1/p2p/{me}")]);
    }

    #[test]
    fn addresses_from_peers_are_filtered_and_capped() {
        let peer = NodeIdentity::from_secret([1; 32])
            .keypair()
            .public()
            .to_peer_id();
        let other = NodeIdentity::from_secret([2; 32])
            .keypair()
            .public()
            .to_peer_id();
        let mut texts = vec!["no address".to_owned(), "/ip4/0.0.0.0/tcp/1".to_owned()];
        texts.push(format!("/ip4/10.0.0.1/tcp/1/p2p/{other}"));
        texts.extend((1..100).map(|port| format!("/ip4/10.0.0.1/tcp/{port}")));
        assert_eq!(dialable(peer, &texts).len(), ADDRESSES_MAX);
        assert!(dialable(peer, &texts[..3]).is_empty());
    }

    #[test]
    fn host_port_strings_convert_to_and_from_multiaddresses() {
        let multi = |text: &str| from_socket(text).unwrap_or_default();
        assert_eq!(multi("192.168.1.7:7919"), "/ip4/192.168.1.7/tcp/7919");
        assert_eq!(
            (multi("[::1]:1"), multi("pi1.local:2")),
            ("/ip6/::1/tcp/1".into(), "/dns/pi1.local/tcp/2".into())
        );
        for text in [
            "nonsense",
            "",
            ":1",
            "a b:1",
            "pi1:99999",
            "/ip4/1.2.3.4/tcp/1",
        ] {
            assert_eq!(from_socket(text), None, "{text}");
        }
        let own = [
            "/ip4/10.0.0.1/tcp/6/p2p/12D3KooWGC6TvWhfapngX6wvJHMYvKpDMXPb3ZnCZ6dMoaMtimQ5"
                .to_owned(),
        ];
        assert_eq!(to_sockets(&own), ["10.0.0.1:6"]);
    }

    #[test]
    fn only_tcp_addresses_are_supported() {
        let supported = |text: &str| is_supported(&text.parse().unwrap());
        assert!(supported(
            "/ip6/::1/tcp/1/p2p/12D3KooWGC6TvWhfapngX6wvJHMYvKpDMXPb3ZnCZ6dMoaMtimQ5"
        ));
        assert!(supported("/dns4/seed.example/tcp/1"));
        for text in [
            "/ip4/10.0.0.1",
            "/ip4/10.0.0.1/udp/1/quic-v1",
            "/ip4/10.0.0.1/tcp/1/ws",
            "/unix/run",
            "/memory/1",
        ] {
            assert!(!supported(text), "{text}");
        }
    }
}
