//! The tokio task that owns the `libp2p::Swarm` and dispatches its events.
//!
//! Invariants: the task never waits for a peer, the disk or a consumer of its events. Messages
//! between nodes do not pass through it.

use std::collections::{HashMap, HashSet};
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use libp2p::core::ConnectedPoint;
use libp2p::core::transport::PortUse;
use libp2p::gossipsub::{self, MessageAcceptance};
use libp2p::swarm::{ConnectionId, DialError, SwarmEvent};
use libp2p::{Multiaddr, PeerId, Stream, Swarm, TransportError, dcutr, identify, kad, mdns, ping};
use swarm_protocol::codec::DecodeError;
use swarm_protocol::message::GOSSIP_BYTES_MAX;
use swarm_protocol::{Gossip, NodeId, StoreWrite, Table, codec};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until, timeout};

use super::addresses::{self, node_of, peer_of};
use super::behaviour::{Behaviour, BehaviourEvent, Libp2pProtocolNames};
use super::clones::{self, PeerProcessByConnection};
use super::commands::{BulkStream, NetworkDriverCommand, OPEN_TIMEOUT};
use super::dialer::{self, Dialer};
use super::gate::{self, PeerAdmissionGate, RefusedByPeer};
use super::hole_punching::{self, HolePunchScheduler, HolePunchStep};
use super::join_status::{JoinRefusal, JoinRefusalCredibility, SwarmJoinTracker};
use super::links::{ClosedPeerLink, PeerLinkTable};
use super::queries::DhtQueries;
use super::relays::{self, RelayReservations, is_relayed};
use super::request_handler::PeerRequestHandler;
use super::streams::{InboundStream, StreamKind};
use super::{LinkRoute, NetworkCounters, NetworkStartError, observed_address_key};
use crate::core::commands::ProtocolCoreHandle;

/// The minimum and maximum interval between checks of the dial and link timers. Each check wakes an
/// idle node, which costs more than the check itself.
const TICK_INTERVAL_MIN: Duration = Duration::from_millis(100);
const TICK_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// How long a shutdown may take to send the last messages.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long shutdown waits for queued gossip to be sent, since libp2p has no event for that.
const GOSSIP_LINGER: Duration = Duration::from_millis(100);
/// How long startup waits for the listeners to report their addresses.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of peers from other swarms that are logged as a warning. Further ones are
/// logged at debug level.
const FOREIGN_PEERS_MAX: usize = 1024;
/// The maximum number of peers for which stream requests may be waiting for a connection.
const WAITING_MAX: usize = 256;
/// The maximum number of this node's external addresses that are learned from peers, such as
/// forwarded ports.
const EXTERNAL_ADDRESSES_MAX: usize = 4;

/// The events of the `libp2p::Swarm`.
pub(super) type Libp2pEvent = SwarmEvent<BehaviourEvent>;

/// The result of opening a control stream. The stream is `None` if opening failed.
type ControlStreamResult = (PeerId, ConnectionId, Option<Stream>);

/// The state of the tokio task that owns the `libp2p::Swarm`.
pub(super) struct NetworkDriver {
    pub(super) swarm: Swarm<Behaviour>,
    pub(super) names: Libp2pProtocolNames,
    pub(super) gate: PeerAdmissionGate,
    pub(super) join_status: SwarmJoinTracker,
    pub(super) core: ProtocolCoreHandle,
    pub(super) links: PeerLinkTable,
    pub(super) opening: JoinSet<ControlStreamResult>,
    pub(super) dialer: Dialer,
    pub(super) request_handler: PeerRequestHandler,
    pub(super) queries: DhtQueries,
    pub(super) instances: PeerProcessByConnection,
    pub(super) counters: Arc<NetworkCounters>,
    /// Whether to dial unknown nodes discovered on the LAN.
    pub(super) lan: bool,
    /// Best-effort database writes of peer addresses, which help this node reconnect after a
    /// restart.
    pub(super) address_writes: mpsc::Sender<StoreWrite>,
    /// Running checks for duplicate node identities. Each yields the peer id, the possibly dead
    /// connection, and whether both processes responded.
    pub(super) clone_checks: JoinSet<(PeerId, ConnectionId, bool)>,
    /// Stream requests that are waiting for a connection to the peer.
    pub(super) waiting: HashMap<PeerId, Vec<oneshot::Sender<BulkStream>>>,
    /// The peer and address of each outbound connection. `None` for hole-punched connections, whose
    /// address no other node can use.
    pub(super) dialled: HashMap<ConnectionId, Option<(PeerId, Multiaddr)>>,
    /// The peer and its address for each inbound connection that is not relayed.
    pub(super) accepted: HashMap<ConnectionId, (PeerId, Multiaddr)>,
    pub(super) relay_reservations: RelayReservations,
    pub(super) hole_punching: HolePunchScheduler,
    /// Peers from other swarms for which a warning has been logged.
    pub(super) foreign_peers: HashSet<PeerId>,
    /// This node's advertised addresses, and whether they have been reported to the core.
    pub(super) addresses: Vec<String>,
    pub(super) addresses_reported: bool,
}

impl NetworkDriver {
    /// Runs until shutdown, or until all network handles are dropped. `early` holds the events that
    /// arrived before the listeners were ready, such as a new connection.
    pub(super) async fn run(
        mut self,
        early: Vec<Libp2pEvent>,
        mut commands: mpsc::Receiver<NetworkDriverCommand>,
    ) {
        // A relay must name an address of its own when it accepts a reservation.
        self.swarm.add_external_address(addresses::local_route());
        self.on_addresses_changed();
        early.into_iter().for_each(|event| self.on_swarm(event));
        let done = self.serve_commands(&mut commands).await;
        self.close().await;
        drop(self);
        if let Some(done) = done {
            // The requester may have dropped its receiver.
            let _ = done.send(());
        }
    }

    async fn serve_commands(
        &mut self,
        commands: &mut mpsc::Receiver<NetworkDriverCommand>,
    ) -> Option<oneshot::Sender<()>> {
        self.on_tick();
        let mut last_tick = Instant::now();
        loop {
            let next_tick = self.next_tick(last_tick);
            tokio::select! {
                command = commands.recv() => match command {
                    Some(NetworkDriverCommand::Shutdown { done }) => return Some(done),
                    Some(command) => self.on_command(command),
                    None => return None,
                },
                () = self.handle_next_event() => {}
                () = sleep_until(next_tick.into()) => {
                    last_tick = Instant::now();
                    self.on_tick();
                }
            }
        }
    }

    /// Returns when the dial and link timers should be checked next.
    fn next_tick(&self, last_tick: Instant) -> Instant {
        let due = [
            self.links.next_due(),
            self.dialer.next_due(),
            self.hole_punching.next_due(),
        ]
        .into_iter()
        .flatten()
        .min();
        let due = if self.addresses_reported {
            due
        } else {
            Some(last_tick)
        };
        due.map_or(last_tick + TICK_INTERVAL_MAX, |due| {
            due.clamp(last_tick + TICK_INTERVAL_MIN, last_tick + TICK_INTERVAL_MAX)
        })
    }

    /// Waits for the next network event and handles it.
    async fn handle_next_event(&mut self) {
        tokio::select! {
            event = self.swarm.select_next_some() => self.on_swarm(event),
            Some(Ok((peer, connection, stream))) = self.opening.join_next() => self.links.on_opened(peer, connection, stream),
            Some(ended) = self.links.next_closed() => self.on_link_ended(ended),
            Some(Ok((peer, other, both_responded))) = self.clone_checks.join_next() => self.on_clone_check_finished(peer, other, both_responded),
            () = self.gate.changed() => self.on_roster_changed(),
        }
    }

    /// Flushes queued messages and gossip, then disconnects all peers.
    async fn close(&mut self) {
        self.links.close();
        if self.swarm.network_info().num_peers() == 0 {
            return;
        }
        let _ = timeout(GOSSIP_LINGER, self.handle_events_until(|_| false)).await;
        let _ = timeout(
            CLOSE_TIMEOUT,
            self.handle_events_until(|it| it.links.all_down()),
        )
        .await;
        let peers: Vec<_> = self.swarm.connected_peers().copied().collect();
        for peer in peers {
            // This fails if the peer has already disconnected.
            let _ = self.swarm.disconnect_peer_id(peer);
        }
        let _ = timeout(
            CLOSE_TIMEOUT,
            self.handle_events_until(|it| it.swarm.network_info().num_peers() == 0),
        )
        .await;
    }

    async fn handle_events_until(&mut self, condition: impl Fn(&Self) -> bool) {
        while !condition(self) {
            self.handle_next_event().await;
        }
    }

    fn on_command(&mut self, command: NetworkDriverCommand) {
        let kad = &mut self.swarm.behaviour_mut().map.kad;
        match command {
            NetworkDriverCommand::Gossip(gossip) => self.gossip(&gossip),
            NetworkDriverCommand::Dial(node, texts) => self.dial(node, &texts),
            NetworkDriverCommand::KeepDialling(node, addresses) => {
                self.dialer.add_known(peer_of(node), addresses)
            }
            NetworkDriverCommand::Disconnect(node) => self.disconnect(node),
            NetworkDriverCommand::ThrottleDials(is_throttled) => {
                self.dialer.set_throttled(is_throttled)
            }
            NetworkDriverCommand::Bootstrap(addresses) => addresses
                .into_iter()
                .for_each(|address| self.dialer.add_bootstrap(address)),
            NetworkDriverCommand::DialOnce(addresses) => addresses
                .into_iter()
                .for_each(|address| self.dial_once(&address)),
            NetworkDriverCommand::OpenStream { node, reply } => {
                self.open_request_stream(node, reply)
            }
            NetworkDriverCommand::Provide { hash, done } => self.queries.provide(kad, hash, done),
            NetworkDriverCommand::Providers { hash, reply } => {
                self.queries.providers(kad, hash, reply)
            }
            // The requester may have dropped its receiver.
            NetworkDriverCommand::LinkRoutes { reply } => _ = reply.send(self.link_routes()),
            NetworkDriverCommand::Shutdown { .. } => {} // Handled by `serve_commands`.
        }
    }

    fn link_routes(&self) -> HashMap<NodeId, LinkRoute> {
        let is_ssh = |connection| {
            let dialled = self.dialled.get(&connection).and_then(Option::as_ref);
            dialled.is_some_and(|(_, address)| addresses::is_local_route(address))
        };
        self.links.routes(is_ssh)
    }

    fn on_swarm(&mut self, event: Libp2pEvent) {
        self.counters.libp2p.record(&event);
        match event {
            SwarmEvent::Behaviour(event) => self.on_behaviour(event),
            SwarmEvent::ConnectionEstablished {
                peer_id,
                connection_id,
                endpoint,
                ..
            } => {
                let direct = self
                    .dialled
                    .values()
                    .flatten()
                    .chain(self.accepted.values());
                let relay = relays::relay_of_connection(&endpoint, direct);
                if endpoint.is_listener() && !endpoint.is_relayed() {
                    let from = endpoint.get_remote_address().clone();
                    self.accepted.insert(connection_id, (peer_id, from));
                }
                if let ConnectedPoint::Dialer {
                    address, port_use, ..
                } = endpoint
                {
                    let is_reusable = port_use == PortUse::New;
                    let at = is_reusable.then(|| (peer_id, addresses::without_peer(&address)));
                    self.dialled.insert(connection_id, at);
                }
                self.on_connected(peer_id, connection_id, relay);
            }
            SwarmEvent::ConnectionClosed {
                peer_id,
                connection_id,
                num_established,
                cause,
                ..
            } => {
                tracing::debug!(peer = %peer_id, ?cause, "connection closed");
                self.on_disconnected(peer_id, connection_id, num_established);
            }
            SwarmEvent::OutgoingConnectionError {
                connection_id,
                peer_id,
                error,
            } => self.on_dial_failed(connection_id, peer_id, &error),
            SwarmEvent::IncomingConnectionError {
                send_back_addr,
                error,
                ..
            } => {
                tracing::debug!(from = %send_back_addr, "connection refused: {error}");
            }
            // The relay does not know its public address yet, so the reservation is made again later.
            SwarmEvent::NewListenAddr {
                listener_id,
                address,
            } if addresses::is_relayed_by_local_route(&address)
                && !self.relay_reservations.uses_any_relay =>
            {
                self.swarm.remove_listener(listener_id);
            }
            SwarmEvent::NewListenAddr { .. } | SwarmEvent::ExpiredListenAddr { .. } => {
                self.on_addresses_changed()
            }
            SwarmEvent::ListenerClosed {
                listener_id,
                reason,
                ..
            } if self.relay_reservations.on_closed(listener_id) => {
                tracing::debug!(?reason, "relay reservation ended");
                self.on_addresses_changed();
            }
            SwarmEvent::ListenerClosed {
                addresses, reason, ..
            } => {
                tracing::error!(?addresses, ?reason, "no longer listening");
                self.on_addresses_changed();
            }
            SwarmEvent::ListenerError { error, .. } => {
                tracing::warn!("failed to accept a connection: {error}")
            }
            _ => {}
        }
    }

    fn on_behaviour(&mut self, event: BehaviourEvent) {
        match event {
            BehaviourEvent::Identify(identify::Event::Received {
                connection_id,
                peer_id,
                info,
            }) => {
                if let Some(other) =
                    self.instances
                        .record(peer_id, connection_id, &info.agent_version)
                {
                    self.bridge_clones(peer_id, connection_id, other);
                }
                self.on_identified(peer_id, connection_id, info);
            }
            BehaviourEvent::Gossip(gossipsub::Event::Message {
                propagation_source,
                message_id,
                message,
            }) => self.on_gossip(propagation_source, &message_id, &message),
            BehaviourEvent::Map(event) => self.on_kad(event),
            BehaviourEvent::Mdns(mdns::Event::Discovered(peers)) => {
                for (peer, address) in peers {
                    if self.lan || self.gate.is_in_closed_roster(&peer) {
                        self.dialer.add_known(peer, vec![address]);
                    }
                }
            }
            // Close a connection whose ping failed, unless data still arrives on it: on a slow
            // connection, a ping is merely late. `Other` counts as a failure too, since it is
            // reported if the ping stream cannot be opened in time.
            BehaviourEvent::Ping(ping::Event {
                peer,
                connection,
                result: Err(failure),
            }) if !matches!(failure, ping::Failure::Unsupported)
                && !self.links.is_alive(peer, connection) =>
            {
                self.swarm.close_connection(connection);
            }
            BehaviourEvent::Punch(dcutr::Event {
                remote_peer_id,
                result: Err(error),
            }) => tracing::debug!(peer = %remote_peer_id, "{error}"),
            BehaviourEvent::Streams(incoming) => self.on_incoming(incoming),
            _ => {}
        }
    }

    fn on_tick(&mut self) {
        let now = Instant::now();
        self.open_links();
        for opts in self.dialer.take_due_dials(now) {
            let connection = opts.connection_id();
            let peer = opts.get_peer_id();
            if let Err(error) = self.swarm.dial(opts) {
                self.on_dial_failed(connection, peer, &error);
            }
        }
        self.reserve_relay(now);
        for connection in self.links.superseded() {
            self.swarm.close_connection(connection);
        }
        self.retry_hole_punching(now);
        self.waiting.retain(|_, streams| {
            streams.retain(|reply| !reply.is_closed());
            !streams.is_empty()
        });
        self.report_addresses();
    }

    fn reserve_relay(&mut self, now: Instant) {
        // Only trusted nodes may be used as relays, because a relay admits new machines that
        // present this node's invitation codes, on its own authority.
        let is_trusted = |(peer, _): &&(PeerId, Multiaddr)| self.gate.is_permanent(peer);
        let dialled = self.dialled.values().flatten().filter(is_trusted);
        let accepted = self.accepted.values().filter(is_trusted);
        if let Some((relay, address)) = self.relay_reservations.next_relay(now, dialled, accepted)
            && let Ok(listener) = self.swarm.listen_on(address)
        {
            self.relay_reservations.on_requested(listener, relay);
        }
    }

    /// Starts and ends the rounds of hole punching that are due.
    fn retry_hole_punching(&mut self, now: Instant) {
        let dialled_through_relay = self
            .links
            .relayed_links()
            .filter_map(|connection| self.dialled.get(&connection)?.as_ref())
            .map(|(peer, address)| (*peer, address))
            .collect();
        for step in self
            .hole_punching
            .take_due_steps(now, &dialled_through_relay)
        {
            match step {
                HolePunchStep::StartRound(peer, address) => {
                    tracing::debug!(%peer, "the link is still relayed; retrying hole punching");
                    if let Err(error) = self.swarm.dial(hole_punching::dial_spare(peer, address)) {
                        tracing::debug!(%peer, "dial failed: {error}");
                    }
                }
                HolePunchStep::EndRound(peer) => {
                    for connection in self.links.spare_connections(peer) {
                        self.swarm.close_connection(connection);
                    }
                }
            }
        }
    }

    // ---- connections

    fn on_connected(&mut self, peer: PeerId, connection: ConnectionId, relay: Option<PeerId>) {
        let Some(node) = node_of(&peer) else {
            tracing::debug!(%peer, "refused a peer whose key is not ed25519");
            let _ = self.swarm.disconnect_peer_id(peer);
            return;
        };
        self.dialer.on_connected(peer, connection);
        self.links
            .on_connected(peer, node, connection, relay.as_ref().and_then(node_of));
        self.open_links();
        self.open_waiting_streams(peer, node);
    }

    fn open_waiting_streams(&mut self, peer: PeerId, node: NodeId) {
        for reply in self.waiting.remove(&peer).unwrap_or_default() {
            self.open_request_stream(node, reply);
        }
    }

    fn on_disconnected(
        &mut self,
        peer: PeerId,
        connection: ConnectionId,
        remaining_connections: u32,
    ) {
        self.links.on_disconnected(peer, connection);
        self.dialled.remove(&connection);
        self.accepted.remove(&connection);
        self.instances.remove(connection);
        if remaining_connections == 0 {
            self.dialer.on_disconnected(peer);
        }
    }

    /// Closes the connections to nodes that were removed from the roster.
    fn on_roster_changed(&mut self) {
        let gate = &self.gate;
        let removed: Vec<_> = self
            .swarm
            .connected_peers()
            .filter(|peer| !gate.is_admitted(peer))
            .copied()
            .collect();
        for peer in removed {
            tracing::debug!(%peer, "disconnecting a peer that is not in the roster");
            self.dialer.on_refused(peer);
            // End the link explicitly: the removed peer's remaining messages are unwanted, and
            // closing a connection locally does not wake its streams.
            self.links
                .best_connection(peer)
                .into_iter()
                .for_each(|connection| self.links.abort_link(peer, connection));
            // This fails if the peer has already disconnected.
            let _ = self.swarm.disconnect_peer_id(peer);
        }
    }

    fn on_dial_failed(
        &mut self,
        connection: ConnectionId,
        peer: Option<PeerId>,
        error: &DialError,
    ) {
        let is_bootstrap = self.dialer.is_bootstrap(connection);
        if let Some((address, RefusedByPeer { by, reason })) = gate::find_refusal(error) {
            let refusal = JoinRefusal {
                address: address.to_string(),
                reason,
            };
            let admission = self.gate.admission();
            let is_copy = admission.is_clone();
            let refuser = JoinRefusalCredibility::classify(by, &admission, is_bootstrap);
            self.join_status.on_refused(
                refusal,
                refuser,
                is_bootstrap || is_copy,
                is_copy || !admission.is_established(),
            );
        }
        self.dialer.on_failed(connection, error);
        // Fail the stream requests that wait for this peer, unless the dial was only skipped
        // because another is in progress, which may still succeed.
        if let Some(peer) = peer.filter(|_| !matches!(error, DialError::DialPeerConditionFalse(_)))
        {
            tracing::debug!(%peer, "dial failed: {error}");
            self.waiting.remove(&peer);
        }
    }

    fn dial(&mut self, node: NodeId, texts: &[String]) {
        let peer = peer_of(node);
        if peer == *self.swarm.local_peer_id() {
            return;
        }
        let addresses = addresses::dialable(peer, texts);
        self.dialer.add_addresses(peer, &addresses);
        let opts = dialer::dial_peer(peer, &addresses, &self.dialer.ssh_routes);
        let connection = opts.connection_id();
        if let Err(error) = self.swarm.dial(opts) {
            self.on_dial_failed(connection, Some(peer), &error);
        }
    }

    /// Dials an address once, accepting any peer id there.
    fn dial_once(&mut self, address: &Multiaddr) {
        if let Err(error) = self
            .swarm
            .dial(dialer::dial_address(addresses::without_peer(address)))
        {
            tracing::debug!(%address, "one-off dial failed: {error}");
        }
    }

    /// Closes all connections to a peer, unless a blob transfer is in progress. In that case the
    /// caller retries later.
    fn disconnect(&mut self, node: NodeId) {
        let peer = peer_of(node);
        if !self.links.has_transfers(peer) {
            // This fails if the peer has already disconnected.
            let _ = self.swarm.disconnect_peer_id(peer);
        }
    }

    fn on_identified(&mut self, peer: PeerId, connection: ConnectionId, info: identify::Info) {
        if info.protocol_version != self.names.swarm {
            self.refuse_foreign_peer(peer, &info.protocol_version);
            return;
        }
        self.dialer.on_identified(peer);
        self.join_status.on_joined();
        self.reserve_relay(Instant::now());
        match self.dialled.get(&connection) {
            Some(Some((_, address)))
                if !(info.listen_addrs.contains(address)
                    || is_relayed(address)
                    || addresses::is_local_route(address)) =>
            {
                self.store_observed_address(&peer, address)
            }
            Some(_) => {}
            None => self.on_observed_address(&peer, info.observed_addr),
        }
        let reachable = addresses::reachable(info.listen_addrs.into_iter());
        for address in reachable.into_iter().take(addresses::ADDRESSES_MAX) {
            self.swarm.behaviour_mut().map.add_address(&peer, address);
        }
    }

    /// Stores an address at which a peer was reached but which it does not advertise. The peer
    /// learns the address through libp2p's identify protocol, and then advertises it.
    fn store_observed_address(&self, peer: &PeerId, address: &Multiaddr) {
        if let Some(node) = node_of(peer) {
            let reached = StoreWrite::put(
                Table::Peers,
                observed_address_key(node),
                codec::encode(&address.to_string()),
            );
            // Best-effort: the stored address only helps to reconnect after a restart.
            let _ignored = self.address_writes.try_send(reached);
        }
    }

    /// Adopts the address at which a peer dialled this node as an external address. It may belong
    /// to a router that forwards a port.
    fn on_observed_address(&mut self, peer: &PeerId, address: Multiaddr) {
        let swarm = &mut self.swarm;
        // Skip addresses on which this node listens, unless they are public: to act as a relay, it
        // needs those registered as external addresses, which are the ones that a relay announces.
        let listens =
            swarm.listeners().any(|known| *known == address) && !addresses::is_public(&address);
        let is_known = listens || swarm.external_addresses().any(|known| *known == address);
        let is_usable =
            addresses::ip(&address).is_some_and(|ip| !ip.is_loopback()) && !is_relayed(&address);
        if is_known || !is_usable || !self.gate.is_trusted(peer) {
            return;
        }
        swarm.remove_external_address(&addresses::local_route());
        let oldest = swarm
            .external_addresses()
            .nth(EXTERNAL_ADDRESSES_MAX - 1)
            .cloned();
        oldest
            .iter()
            .for_each(|oldest| swarm.remove_external_address(oldest));
        swarm.add_external_address(address);
        self.on_addresses_changed();
    }

    /// Disconnects a peer from another swarm. Warns once per peer, since this usually means that
    /// `--bootstrap` or `--swarm` is wrong, unless the peer was found by mDNS.
    fn refuse_foreign_peer(&mut self, peer: PeerId, theirs: &str) {
        if self.foreign_peers.len() < FOREIGN_PEERS_MAX && self.foreign_peers.insert(peer) {
            tracing::warn!(%peer, theirs, "refused a peer that belongs to another swarm");
        } else {
            tracing::debug!(%peer, theirs, "refused a peer that belongs to another swarm");
        }
        self.dialer.on_refused(peer);
        // This fails if the peer has already disconnected.
        let _ = self.swarm.disconnect_peer_id(peer);
    }

    fn on_addresses_changed(&mut self) {
        let swarm = &self.swarm;
        let own = addresses::advertised(
            *swarm.local_peer_id(),
            swarm.listeners().chain(swarm.external_addresses()),
        );
        if own != self.addresses {
            self.addresses = own;
            self.addresses_reported = false;
            self.report_addresses();
        }
    }

    /// Reports this node's addresses to the core. If the core's queue is full, this is retried on
    /// the next tick.
    fn report_addresses(&mut self) {
        if !self.addresses_reported {
            self.addresses_reported = self.core.try_send(swarm_protocol::Event::AddressesChanged(
                self.addresses.clone(),
            ));
        }
    }

    // ---- streams

    fn on_incoming(
        &mut self,
        InboundStream {
            peer,
            connection,
            kind,
            stream,
        }: InboundStream,
    ) {
        match kind {
            // The peer was removed a moment ago, and its connections are being closed.
            _ if !self.gate.is_admitted(&peer) => {}
            StreamKind::Control => self.links.on_accepted(peer, connection, stream),
            StreamKind::Request => self.serve(peer, stream),
        }
    }

    /// Bridges two processes that both present the same peer's key, so that they can detect the
    /// duplicate identity.
    fn bridge_clones(&mut self, peer: PeerId, alive: ConnectionId, other: ConnectionId) {
        if self.clone_checks.len() < clones::CLONE_CHECKS_MAX {
            let streams = &mut self.swarm.behaviour_mut().streams;
            let check = clones::bridge(
                [alive, other]
                    .map(|connection| streams.open(peer, connection, StreamKind::Request)),
            );
            self.clone_checks
                .spawn(async move { (peer, other, check.await) });
        }
    }

    /// Closes the second connection with a peer's id if the check for two processes sharing that
    /// key got no response. It then leads to a dead process, and could otherwise stay open for a
    /// long time.
    fn on_clone_check_finished(&mut self, peer: PeerId, other: ConnectionId, both_responded: bool) {
        if !both_responded {
            self.links.abort_link(peer, other);
            self.swarm.close_connection(other);
        }
    }

    /// Opens the control streams that are due.
    fn open_links(&mut self) {
        for (peer, connection) in self.links.take_due_openings(Instant::now()) {
            let stream =
                self.swarm
                    .behaviour_mut()
                    .streams
                    .open(peer, connection, StreamKind::Control);
            self.opening.spawn(async move {
                let stream = timeout(OPEN_TIMEOUT, stream)
                    .await
                    .ok()
                    .and_then(Result::ok);
                (peer, connection, stream)
            });
        }
    }

    fn on_link_ended(&mut self, ended: ClosedPeerLink) {
        self.links.on_closed(ended);
        self.open_links();
    }

    fn serve(&mut self, peer: PeerId, stream: Stream) {
        let Some(node) = node_of(&peer) else { return };
        // Beyond the limit on concurrent requests, the stream is dropped and the peer sees a reset.
        if let Some(permit) = self.request_handler.permit(node) {
            let request_handler = self.request_handler.clone();
            let transfer = self.links.transfer_guard(peer);
            let stream = self.links.stream_limits(peer, node)(stream);
            tokio::spawn(async move {
                request_handler.serve(stream, node).await;
                drop((permit, transfer));
            });
        }
    }

    /// Opens a request stream on the best connection to a node, dialling it if necessary. Drops
    /// `reply` on failure.
    fn open_request_stream(&mut self, node: NodeId, reply: oneshot::Sender<BulkStream>) {
        let peer = peer_of(node);
        match self.links.best_connection(peer) {
            Some(connection) => {
                let stream =
                    self.swarm
                        .behaviour_mut()
                        .streams
                        .open(peer, connection, StreamKind::Request);
                let transfer = self.links.transfer_guard(peer);
                let with_limits = self.links.stream_limits(peer, node);
                tokio::spawn(async move {
                    if let Ok(stream) = stream.await {
                        // The requester may have dropped its receiver.
                        let _ = reply.send((with_limits(stream), transfer));
                    }
                });
            }
            None if self.waiting.len() < WAITING_MAX => {
                self.waiting.entry(peer).or_default().push(reply);
                self.dial(node, &[]);
            }
            None => tracing::debug!(%peer, "too many stream requests are waiting for a connection"),
        }
    }

    // ---- gossip

    fn gossip(&mut self, gossip: &Gossip) {
        let bytes = codec::encode(gossip);
        if bytes.len() > GOSSIP_BYTES_MAX {
            tracing::error!(
                len = bytes.len(),
                "gossip not sent: the message exceeds {GOSSIP_BYTES_MAX} bytes"
            );
            return;
        }
        match self
            .swarm
            .behaviour_mut()
            .gossip
            .publish(self.names.gossip.clone(), bytes)
        {
            Ok(_) | Err(gossipsub::PublishError::NoPeersSubscribedToTopic) => {}
            Err(error) => tracing::debug!("gossip not sent: {error}"),
        }
    }

    fn on_gossip(
        &mut self,
        through: PeerId,
        id: &gossipsub::MessageId,
        message: &gossipsub::Message,
    ) {
        let gossip = codec::decode::<Gossip>(&message.data, GOSSIP_BYTES_MAX);
        let author = message.source.as_ref().and_then(node_of);
        // Gossip from a newer protocol version is forwarded to other nodes, but not processed
        // locally.
        let is_newer_version =
            matches!(gossip, Err(DecodeError::UnknownVariant(_))) && author.is_some();
        let event = gossip
            .ok()
            .zip(author)
            .map(|(gossip, from)| swarm_protocol::Event::Gossip { from, gossip });
        let acceptance = if event.is_some() || is_newer_version {
            MessageAcceptance::Accept
        } else {
            MessageAcceptance::Reject
        };
        self.swarm
            .behaviour_mut()
            .gossip
            .report_message_validation_result(id, &through, acceptance);
        if is_newer_version {
            return;
        }
        let Some(event) = event else {
            tracing::debug!(%through, "rejected an invalid gossip message");
            return;
        };
        // Gossip is best-effort, so it is dropped while the core's queue is full.
        let _delivered = self.core.try_send(event);
    }

    // ---- the Kademlia DHT

    fn on_kad(&mut self, event: kad::Event) {
        if let kad::Event::OutboundQueryProgressed {
            id, result, step, ..
        } = event
        {
            self.queries.on_progress(id, result, step.last);
        }
    }
}

/// Listens on all `addresses`, and waits until each listener has reported a dialable address.
/// Returns the other events that arrived in the meantime.
pub(super) async fn listen(
    swarm: &mut Swarm<Behaviour>,
    addresses: Vec<(String, Multiaddr)>,
) -> Result<Vec<Libp2pEvent>, NetworkStartError> {
    let mut early = Vec::new();
    let mut waiting = HashMap::new();
    for (text, address) in addresses {
        addresses::check_free(&address).map_err(|source| NetworkStartError::Listen {
            address: text.clone(),
            source,
        })?;
        let listener = swarm.listen_on(address).map_err(|error| match error {
            TransportError::Other(source) => listen_error(&text, source),
            TransportError::MultiaddrNotSupported(_) => {
                NetworkStartError::Address { text: text.clone() }
            }
        })?;
        waiting.insert(listener, text);
    }
    let mut deadline = std::pin::pin!(sleep(LISTEN_TIMEOUT));
    while !waiting.is_empty() {
        let event = tokio::select! {
            event = swarm.select_next_some() => event,
            () = &mut deadline => break,
        };
        match event {
            SwarmEvent::NewListenAddr { listener_id, .. } => _ = waiting.remove(&listener_id),
            SwarmEvent::ListenerClosed {
                listener_id,
                reason: Err(source),
                ..
            } => {
                return Err(listen_error(
                    &waiting.remove(&listener_id).unwrap_or_default(),
                    source,
                ));
            }
            other => early.push(other),
        }
    }
    // These listeners are bound but have no address yet. The network interface may come up later.
    waiting.values().for_each(|address| {
        tracing::warn!(
            address,
            "listening, but no network interface has a matching address yet"
        )
    });
    Ok(early)
}

/// Builds a listen error from the OS error, which libp2p buries under uninformative wrappers.
fn listen_error(address: &str, wrapped: io::Error) -> NetworkStartError {
    let system = |error: &(dyn Error + 'static)| {
        error
            .downcast_ref::<io::Error>()
            .and_then(io::Error::raw_os_error)
    };
    let system = super::gate::error_chain(&wrapped).filter_map(system).last();
    let source = system.map_or(wrapped, io::Error::from_raw_os_error);
    NetworkStartError::Listen {
        address: address.to_owned(),
        source,
    }
}
