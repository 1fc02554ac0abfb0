//! Relaying: a trusted node forwards connections between members that cannot reach each other, such
//! as those behind different NATs or firewalls. Most nodes use only a relay with a public address.
//! Those that `swarm add` has installed use any.
//!
//! Invariants: a relay sees only encrypted data, since key exchange and admission run end to end as
//! on any other connection.
//!
//! See also: libp2p's circuit relay v2 defines the protocol and the addresses.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use libp2p::core::ConnectedPoint;
use libp2p::core::transport::ListenerId;
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, PeerId, relay};
use swarm_protocol::NodeId;

use super::addresses::{self, is_public, node_of};

/// The number of relays at which a node holds a reservation. Two, because one may go offline.
const RESERVATIONS_MAX: usize = 2;
/// The delay before requesting a relay reservation again, after a refusal or the loss of a relay.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The maximum number of nodes that one relay serves. It can carry connections between all of them.
const RELAY_CLIENTS_MAX: usize = 1024;
const CIRCUITS_MAX: usize = 16 << 10;
/// The maximum duration of a relayed connection. Effectively unlimited, so that it lasts as long as
/// both nodes run.
const CIRCUIT_DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// A reservation ends with its connection. It must not expire before: libp2p-relay 0.22 panics if that
/// happens during a renewal, which any peer can stall.
const RESERVATION_DURATION: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// Builds the relay server behaviour. Only swarm members can reach it, so its limits allow
/// long-lived connections, unlike libp2p's defaults for public relays.
pub(super) fn behaviour(me: PeerId) -> relay::Behaviour {
    let config = relay::Config {
        max_reservations: RELAY_CLIENTS_MAX,
        max_reservations_per_peer: RESERVATIONS_MAX,
        reservation_duration: RESERVATION_DURATION,
        max_circuits: CIRCUITS_MAX,
        max_circuits_per_peer: RELAY_CLIENTS_MAX,
        max_circuit_duration: CIRCUIT_DURATION_MAX,
        max_circuit_bytes: 0, // no limit
        reservation_rate_limiters: Vec::new(),
        circuit_src_rate_limiters: Vec::new(),
    };
    let mut relay = relay::Behaviour::new(me, config);
    // Enable the relay server permanently: if libp2p switched it on or off automatically later,
    // connections through other relays would panic (libp2p-relay 0.22).
    relay.set_status(Some(relay::Status::Enable));
    relay
}

/// The reservations that this node holds at relays, through which it can be dialled.
pub(super) struct RelayReservations {
    relays: HashMap<ListenerId, PeerId>,
    next_request_at: Instant,
    /// Whether a relay needs no public address.
    pub(super) uses_any_relay: bool,
}

impl RelayReservations {
    pub(super) fn new(uses_any_relay: bool) -> Self {
        let delay = if uses_any_relay {
            Duration::ZERO
        } else {
            RETRY_DELAY
        };
        Self {
            relays: HashMap::new(),
            uses_any_relay,
            next_request_at: Instant::now() + delay,
        }
    }

    /// Returns another relay and the circuit address to listen on, if more reservations are needed.
    /// `dialled` and `accepted` list the candidates with the remote addresses of their connections.
    pub(super) fn next_relay<'a>(
        &self,
        now: Instant,
        dialled: impl Iterator<Item = &'a (PeerId, Multiaddr)>,
        accepted: impl Iterator<Item = &'a (PeerId, Multiaddr)>,
    ) -> Option<(PeerId, Multiaddr)> {
        if self.relays.len() >= RESERVATIONS_MAX || now < self.next_request_at {
            return None;
        }
        let is_new = |(peer, address): &&(PeerId, Multiaddr)| {
            !is_relayed(address) && !self.relays.values().any(|at| at == peer)
        };
        let dialled = dialled.filter(|(_, address)| self.uses_any_relay || is_public(address));
        let accepted = accepted.filter(|_| self.uses_any_relay);
        let (peer, address) = dialled.chain(accepted).find(is_new)?;
        Some((
            *peer,
            address
                .clone()
                .with(Protocol::P2p(*peer))
                .with(Protocol::P2pCircuit),
        ))
    }

    pub(super) fn on_requested(&mut self, listener: ListenerId, relay: PeerId) {
        self.relays.insert(listener, relay);
    }

    /// Handles a closed listener. Returns whether it was a relay reservation.
    pub(super) fn on_closed(&mut self, listener: ListenerId) -> bool {
        self.next_request_at = Instant::now() + RETRY_DELAY;
        self.relays.remove(&listener).is_some()
    }
}

/// Returns the id and socket address of a relay found in a node's addresses, or `None` if the node
/// has a public address of its own.
pub(crate) fn relay_of(addresses: &[String]) -> Option<(NodeId, SocketAddr)> {
    let addresses: Vec<Multiaddr> = addresses
        .iter()
        .filter_map(|address| address.parse().ok())
        .collect();
    let (relayed, own): (Vec<_>, Vec<_>) = addresses.into_iter().partition(is_relayed);
    let relay = relayed.first().filter(|_| !own.iter().any(is_public))?;
    let at = relay
        .iter()
        .take_while(|part| *part != Protocol::P2pCircuit)
        .collect::<Multiaddr>();
    Some((
        node_of(&addresses::target_peer(&at)?)?,
        SocketAddr::new(addresses::ip(&at)?, addresses::port(&at)?),
    ))
}

/// Returns the relay that carries a connection, if any. The listening side knows only the relay's
/// address, so it looks the relay up in `dialled`.
pub(super) fn relay_of_connection<'a>(
    end: &ConnectedPoint,
    mut dialled: impl Iterator<Item = &'a (PeerId, Multiaddr)>,
) -> Option<PeerId> {
    let (ConnectedPoint::Dialer { address, .. }
    | ConnectedPoint::Listener {
        local_addr: address,
        ..
    }) = end;
    let relay = address
        .iter()
        .take_while(|part| *part != Protocol::P2pCircuit)
        .collect();
    let named =
        || addresses::target_peer(&relay).or_else(|| Some(dialled.find(|(_, at)| *at == relay)?.0));
    is_relayed(address).then(named).flatten()
}

/// Whether an address leads through a relay.
pub(super) fn is_relayed(address: &Multiaddr) -> bool {
    address.iter().any(|part| part == Protocol::P2pCircuit)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELAY: &str =
        "/ip4/203.0.113.9/tcp/7919/p2p/12D3KooWGC6TvWhfapngX6wvJHMYvKpDMXPb3ZnCZ6dMoaMtimQ5";

    #[test]
    fn node_behind_nat_uses_its_relay_address() {
        let behind = [
            "/ip4/192.168.1.7/tcp/7919".to_owned(),
            format!("{RELAY}/p2p-circuit"),
        ];
        assert_eq!(
            relay_of(&behind).map(|(_, at)| at),
            "203.0.113.9:7919".parse().ok()
        );
        assert_eq!(relay_of(&behind[..1]), None);
        let public = [&behind[..], &["/ip4/198.51.100.7/tcp/7919".to_owned()]].concat();
        assert_eq!(relay_of(&public), None);
    }

    #[test]
    fn reservations_are_requested_only_at_public_peers() {
        let dialled = |address: &str| (PeerId::random(), address.parse::<Multiaddr>().unwrap());
        let of_lan = dialled("/ip4/192.168.1.7/tcp/7919");
        let of_relay = dialled(&format!("{RELAY}/p2p-circuit"));
        let public = dialled("/ip4/203.0.113.9/tcp/7919");
        let mut reservations = RelayReservations::new(false);
        let now = Instant::now() + 2 * RETRY_DELAY;
        let none = || [].into_iter();
        assert_eq!(
            reservations.next_relay(now, [&of_lan, &of_relay].into_iter(), none()),
            None
        );
        assert_eq!(
            reservations.next_relay(now, none(), [&public].into_iter()),
            None
        );
        assert_eq!(
            reservations.next_relay(Instant::now(), [&public].into_iter(), none()),
            None,
            "no reservation right after startup"
        );
        assert_eq!(
            reservations
                .next_relay(now, [&of_lan, &public].into_iter(), none())
                .map(|(peer, _)| peer),
            Some(public.0)
        );
        reservations.on_requested(ListenerId::next(), public.0);
        assert_eq!(
            reservations.next_relay(now, [&public].into_iter(), none()),
            None,
            "only one reservation per relay"
        );
    }

    #[test]
    fn added_host_uses_any_direct_peer_as_relay() {
        let peer = |address: &str| (PeerId::random(), address.parse::<Multiaddr>().unwrap());
        let through_ssh = peer("/ip4/127.0.0.1/tcp/40000");
        let relayed = peer(&format!("{RELAY}/p2p-circuit"));
        let reservations = RelayReservations::new(true);

        let chosen = reservations.next_relay(
            Instant::now(),
            [&relayed].into_iter(),
            [&through_ssh].into_iter(),
        );

        assert_eq!(chosen.map(|(peer, _)| peer), Some(through_ssh.0));
    }
}
