//! The Kademlia DHT among trusted nodes. Volunteers are excluded: they can neither read nor write
//! which nodes have which blobs.
//!
//! Invariants: `kad` receives only events of connections on which it has a handler.
//!
//! A volunteer's connection has no handler, because libp2p can filter writes but not reads.
//! Volunteers fetch blobs from the nodes that their leases name.
//!
//! See also: `records` stores the DHT's records; `queries` runs lookups.

use std::collections::HashSet;
use std::task::{Context, Poll};

use libp2p::core::Endpoint;
use libp2p::core::transport::PortUse;
use libp2p::swarm::derive_prelude::Either;
use libp2p::swarm::{
    ConnectionDenied, ConnectionId, FromSwarm, NetworkBehaviour, THandler, THandlerInEvent,
    THandlerOutEvent, ToSwarm, dummy,
};
use libp2p::{Multiaddr, PeerId, kad};

use super::dialer;
use super::gate::PeerAdmissionGate;
use super::records::DhtProviderRecordStore;
use super::ssh::SshRoutes;

/// A wrapper around libp2p's Kademlia behaviour that enables it only on connections between trusted
/// nodes.
pub(super) struct Dht {
    pub(super) kad: kad::Behaviour<DhtProviderRecordStore>,
    gate: PeerAdmissionGate,
    connections: HashSet<ConnectionId>,
}

impl Dht {
    pub(super) fn new(
        kad: kad::Behaviour<DhtProviderRecordStore>,
        gate: PeerAdmissionGate,
    ) -> Self {
        Self {
            kad,
            gate,
            connections: HashSet::new(),
        }
    }

    /// Adds a trusted peer's address to the DHT routing table.
    pub(super) fn add_address(&mut self, peer: &PeerId, address: Multiaddr) {
        if self.gate.may_store_for(peer) {
            self.kad.add_address(peer, address);
        }
    }

    /// Creates the handler for a new connection: Kademlia's if both nodes are trusted, otherwise a
    /// no-op handler.
    fn handler(
        &mut self,
        connection: ConnectionId,
        peer: PeerId,
        make: impl FnOnce(
            &mut kad::Behaviour<DhtProviderRecordStore>,
        )
            -> Result<THandler<kad::Behaviour<DhtProviderRecordStore>>, ConnectionDenied>,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        if !self.gate.may_store_for(&peer) {
            return Ok(Either::Right(dummy::ConnectionHandler));
        }
        self.connections.insert(connection);
        make(&mut self.kad).map(Either::Left)
    }
}

impl NetworkBehaviour for Dht {
    type ConnectionHandler =
        Either<THandler<kad::Behaviour<DhtProviderRecordStore>>, dummy::ConnectionHandler>;
    type ToSwarm = kad::Event;

    fn handle_established_inbound_connection(
        &mut self,
        connection: ConnectionId,
        peer: PeerId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.handler(connection, peer, |kad| {
            kad.handle_established_inbound_connection(connection, peer, local, remote)
        })
    }

    fn handle_pending_outbound_connection(
        &mut self,
        connection: ConnectionId,
        peer: Option<PeerId>,
        addresses: &[Multiaddr],
        role: Endpoint,
    ) -> Result<Vec<Multiaddr>, ConnectionDenied> {
        self.kad
            .handle_pending_outbound_connection(connection, peer, addresses, role)
    }

    fn handle_established_outbound_connection(
        &mut self,
        connection: ConnectionId,
        peer: PeerId,
        address: &Multiaddr,
        role: Endpoint,
        port: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.handler(connection, peer, |kad| {
            kad.handle_established_outbound_connection(connection, peer, address, role, port)
        })
    }

    fn on_swarm_event(&mut self, event: FromSwarm) {
        let is_known = match &event {
            FromSwarm::ConnectionEstablished(it) => self.connections.contains(&it.connection_id),
            FromSwarm::ConnectionClosed(it) => self.connections.remove(&it.connection_id),
            FromSwarm::AddressChange(it) => self.connections.contains(&it.connection_id),
            _ => true,
        };
        if is_known {
            self.kad.on_swarm_event(event);
        }
    }

    fn on_connection_handler_event(
        &mut self,
        peer: PeerId,
        connection: ConnectionId,
        event: THandlerOutEvent<Self>,
    ) {
        match event {
            Either::Left(event) => self
                .kad
                .on_connection_handler_event(peer, connection, event),
            Either::Right(never) => match never {},
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ToSwarm<kad::Event, THandlerInEvent<Self>>> {
        self.kad.poll(cx).map(|event| match event {
            // Kademlia would dial from the listening port. Between two nodes behind NAT, such a
            // dial occupies the pair of ports that hole punching needs, or meets the peer's dial in
            // a simultaneous open in which both sides initiate the handshake. The driver also
            // records only dials from new ports, and needs that record to retry hole punching.
            ToSwarm::Dial { opts } => ToSwarm::Dial {
                opts: opts.get_peer_id().map_or(opts, |peer| {
                    dialer::dial_peer(peer, &[], &SshRoutes::default())
                }),
            },
            other => other.map_in(Either::Left),
        })
    }
}
