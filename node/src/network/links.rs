//! Manages the link (control stream) to each connected peer.
//!
//! Of two connected nodes, the one with the smaller id opens the control stream, so there is only
//! one even if simultaneous dials created several connections. It opens a new one only if it
//! considers the old one dead, so the other node drops the old stream when a new one arrives.
//!
//! Invariants:
//! - A peer has at most one link.
//! - A link's `LinkUp` comes after the `LinkDown` of the previous link.
//! - As long as there is a connection, the opening node retries with backoff.
//!
//! See also: `link` runs one link; `driver` owns the `libp2p::Swarm`; `handshakes` handles
//! connections that are not established yet.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use libp2p::swarm::ConnectionId;
use libp2p::{PeerId, Stream};
use parking_lot::RwLock;
use swarm_protocol::NodeId;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::LinkRoute;
use super::NetworkCounters;
use super::activity::PeerActivityTracker;
use super::link::{self, ControlStreamSendQueue, LinkCloseReason};
use super::peer_stream::PeerStream;
use crate::core::commands::ProtocolCoreHandle;

/// If a link lasted this long, it is reopened without backoff.
const STABLE_LINK_AGE: Duration = Duration::from_secs(10);
/// The initial and maximum backoff before a control stream is reopened.
const REOPEN_BACKOFF: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(10);
/// The maximum number of peers whose first invalid frame is logged as a warning. All other invalid
/// frames are logged at debug level.
const WARNED_MAX: usize = 1024;

/// The send queues of all links. The lock is written when a link opens or closes, and read for each
/// message. Sending must not wait, so the lock is never held across an await.
#[derive(Clone, Debug, Default)]
pub(super) struct PeerSendQueues(Arc<RwLock<HashMap<NodeId, ControlStreamSendQueue>>>);

impl PeerSendQueues {
    /// Enqueues the message that `encode` returns, which is called only if there is a link.
    pub(super) fn push(&self, to: NodeId, encode: impl FnOnce() -> Option<Vec<u8>>) -> bool {
        let table = self.0.read();
        let Some(outbox) = table.get(&to) else {
            return false;
        };
        encode().is_some_and(|frame| outbox.push(frame))
    }

    /// Returns the send queue of the link to a peer.
    pub(super) fn get(&self, node: NodeId) -> Option<ControlStreamSendQueue> {
        self.0.read().get(&node).cloned()
    }

    /// Returns the linked peers that have shown signs of life: bytes arrived from them after both
    /// their last heartbeat and the previous call of this method.
    pub(super) fn take_active_peers(&self) -> Vec<NodeId> {
        let table = self.0.read();
        table
            .iter()
            .filter(|(_, outbox)| outbox.activity().take_unreported())
            .map(|(node, _)| *node)
            .collect()
    }

    fn add(&self, node: NodeId, outbox: ControlStreamSendQueue) {
        self.0.write().insert(node, outbox);
    }

    fn remove(&self, node: NodeId) {
        self.0.write().remove(&node);
    }
}

/// The result of a link's tokio task: the peer, and why the link closed.
#[derive(Debug)]
pub(super) struct ClosedPeerLink {
    pub(super) peer: PeerId,
    pub(super) reason: LinkCloseReason,
}

/// The links to all connected peers, owned by the network driver task.
pub(super) struct PeerLinkTable {
    local_node: NodeId,
    peers: HashMap<PeerId, ConnectedPeer>,
    outboxes: PeerSendQueues,
    activities: PeerActivityTracker,
    core: ProtocolCoreHandle,
    running: JoinSet<ClosedPeerLink>,
    /// The relay node of each relayed connection.
    relays: HashMap<ConnectionId, NodeId>,
    closing: CancellationToken,
    counters: Arc<NetworkCounters>,
    warned: HashSet<PeerId>,
}

/// The connections and link state of a peer that is connected, or whose link is still closing.
struct ConnectedPeer {
    node: NodeId,
    /// The open connections to the peer, oldest first.
    connections: Vec<ConnectionId>,
    link: LinkState,
    /// A replacement control stream, used as soon as the current link has closed.
    successor: Option<(ConnectionId, Stream)>,
    /// The number of consecutive attempts that did not produce a stable link.
    failures: u32,
    /// The earliest time to open a control stream.
    open_at: Instant,
    /// Counts the blob transfers in progress with this peer: each holds a clone of this `Arc`.
    transfers: TransferGuard,
}

/// A guard that is held while a blob transfer with a peer is in progress, so that the peer is not
/// disconnected.
pub(super) type TransferGuard = Arc<()>;

enum LinkState {
    Down,
    Opening,
    Up {
        connection: ConnectionId,
        outbox: ControlStreamSendQueue,
        since: Instant,
    },
}

impl PeerLinkTable {
    pub(super) fn new(
        local_node: NodeId,
        outboxes: PeerSendQueues,
        activities: PeerActivityTracker,
        core: ProtocolCoreHandle,
        counters: Arc<NetworkCounters>,
    ) -> Self {
        let closing = CancellationToken::new();
        Self {
            local_node,
            peers: HashMap::new(),
            outboxes,
            activities,
            core,
            running: JoinSet::new(),
            relays: HashMap::new(),
            closing,
            counters,
            warned: HashSet::new(),
        }
    }

    /// Records a new connection to `peer`, either direct or via a relay.
    pub(super) fn on_connected(
        &mut self,
        peer: PeerId,
        node: NodeId,
        connection: ConnectionId,
        relay: Option<NodeId>,
    ) {
        let now = Instant::now();
        self.relays.extend(relay.map(|relay| (connection, relay)));
        let peer = self.peers.entry(peer).or_insert_with(|| ConnectedPeer {
            node,
            connections: Vec::new(),
            link: LinkState::Down,
            successor: None,
            failures: 0,
            open_at: now,
            transfers: TransferGuard::default(),
        });
        peer.connections.push(connection);
        peer.open_at = now;
    }

    /// Records that a connection to `peer` has closed. A link on that connection ends on its own
    /// once all received data has been read.
    pub(super) fn on_disconnected(&mut self, peer: PeerId, connection: ConnectionId) {
        self.relays.remove(&connection);
        if let Some(known) = self.peers.get_mut(&peer) {
            known.connections.retain(|other| *other != connection);
        }
        self.remove_if_disconnected(peer);
    }

    /// Returns the connections on which to open a control stream now. The caller reports each
    /// result to [`Self::on_opened`].
    pub(super) fn take_due_openings(&mut self, now: Instant) -> Vec<(PeerId, ConnectionId)> {
        let local_node = self.local_node;
        let closing = self.closing.is_cancelled();
        let due = |peer: &ConnectedPeer| {
            !closing && peer.needs_opening_by(local_node) && peer.open_at <= now
        };
        let due = self.peers.iter_mut().filter(|(_, peer)| due(peer));
        due.filter_map(|(id, peer)| {
            let connection = peer.connection_to_try()?;
            peer.link = LinkState::Opening;
            Some((*id, connection))
        })
        .collect()
    }

    /// When to open the next control stream.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.peers
            .values()
            .filter(|peer| peer.needs_opening_by(self.local_node))
            .map(|peer| peer.open_at)
            .min()
    }

    /// Starts the link on a newly opened control stream, or schedules a retry if opening failed.
    pub(super) fn on_opened(
        &mut self,
        peer: PeerId,
        connection: ConnectionId,
        stream: Option<Stream>,
    ) {
        let Some(known) = self.peers.get_mut(&peer) else {
            return;
        };
        known.link = LinkState::Down;
        match stream.filter(|_| known.connections.contains(&connection)) {
            Some(stream) => self.start(peer, connection, stream),
            None => known.schedule_retry(),
        }
        self.remove_if_disconnected(peer);
    }

    /// Handles a control stream opened by the peer, which replaces any existing link.
    pub(super) fn on_accepted(&mut self, peer: PeerId, connection: ConnectionId, stream: Stream) {
        let local_node = self.local_node;
        let Some(known) = self
            .peers
            .get_mut(&peer)
            .filter(|known| known.node < local_node)
        else {
            tracing::debug!(%peer, "ignored a control stream from a peer that should not open one");
            return;
        };
        match &known.link {
            LinkState::Up { outbox, .. } => {
                outbox.replace();
                known.successor = Some((connection, stream));
            }
            _ => self.start(peer, connection, stream),
        }
    }

    /// Waits for any link to close. Returns `None` if no link is running.
    pub(super) async fn next_closed(&mut self) -> Option<ClosedPeerLink> {
        self.running.join_next().await?.ok()
    }

    /// Handles a closed link: starts its replacement, or schedules reopening it.
    pub(super) fn on_closed(&mut self, ClosedPeerLink { peer, reason }: ClosedPeerLink) {
        self.log_close(peer, &reason);
        let Some(known) = self.peers.get_mut(&peer) else {
            return;
        };
        let LinkState::Up { since, .. } = std::mem::replace(&mut known.link, LinkState::Down)
        else {
            return;
        };
        if since.elapsed() > STABLE_LINK_AGE {
            known.failures = 0;
            known.open_at = Instant::now();
        } else {
            known.schedule_retry();
        }
        if let Some((connection, stream)) = known
            .successor
            .take()
            .filter(|(on, _)| known.connections.contains(on))
        {
            self.start(peer, connection, stream);
        }
        self.remove_if_disconnected(peer);
    }

    /// Aborts the link to an unresponsive peer, if it runs on this connection.
    pub(super) fn abort_link(&mut self, peer: PeerId, connection: ConnectionId) {
        if let Some(LinkState::Up {
            connection: on,
            outbox,
            ..
        }) = self.peers.get(&peer).map(|known| &known.link)
            && *on == connection
        {
            outbox.replace();
        }
    }

    /// The connection that carries the link to `peer`, or else the newest one.
    pub(super) fn best_connection(&self, peer: PeerId) -> Option<ConnectionId> {
        let known = self.peers.get(&peer)?;
        match known.link {
            LinkState::Up { connection, .. } => Some(connection),
            _ => known.connections.last().copied(),
        }
    }

    /// Whether this connection carries the link to `peer`, and the peer shows signs of life.
    pub(super) fn is_alive(&self, peer: PeerId, connection: ConnectionId) -> bool {
        match self.peers.get(&peer).map(|known| &known.link) {
            Some(LinkState::Up {
                connection: on,
                outbox,
                ..
            }) => *on == connection && outbox.activity().is_alive(),
            _ => false,
        }
    }

    /// Returns a function that wraps a stream to this peer with stall detection and the peer's send
    /// window.
    pub(super) fn stream_limits(
        &self,
        peer: PeerId,
        node: NodeId,
    ) -> impl FnOnce(Stream) -> PeerStream + use<> {
        let activity = self.activities.for_peer(peer);
        let outboxes = self.outboxes.clone();
        move |stream| PeerStream::new(stream, node, activity, outboxes)
    }

    /// Relayed connections to peers that also have a direct one.
    pub(super) fn superseded(&self) -> Vec<ConnectionId> {
        let is_relayed = |connection: &&ConnectionId| self.relays.contains_key(connection);
        let direct = self
            .peers
            .values()
            .filter(|peer| !peer.connections.iter().all(|it| is_relayed(&it)));
        direct
            .flat_map(|peer| peer.connections.iter().filter(is_relayed))
            .copied()
            .collect()
    }

    /// Returns the connection of each link to a peer that has no direct connection.
    pub(super) fn relayed_links(&self) -> impl Iterator<Item = ConnectionId> {
        let is_relayed = |connection: &ConnectionId| self.relays.contains_key(connection);
        self.peers
            .values()
            .filter(move |peer| peer.connections.iter().all(is_relayed))
            .filter_map(ConnectedPeer::link_connection)
    }

    /// Returns the connections to `peer` other than the one that carries its link, or none if there
    /// is no link.
    pub(super) fn spare_connections(&self, peer: PeerId) -> Vec<ConnectionId> {
        let Some(known) = self.peers.get(&peer) else {
            return Vec::new();
        };
        let in_use = known.link_connection();
        let is_spare = |connection: &ConnectionId| in_use.is_some_and(|it| it != *connection);
        known.connections.iter().copied().filter(is_spare).collect()
    }

    /// Returns all linked nodes, each with the way that its link takes.
    pub(super) fn routes(
        &self,
        is_ssh: impl Fn(ConnectionId) -> bool,
    ) -> HashMap<NodeId, LinkRoute> {
        let route = |peer: &ConnectedPeer| match peer.link {
            LinkState::Up { connection, .. } => {
                let route = match self.relays.get(&connection) {
                    Some(relay) => LinkRoute::Relayed(*relay),
                    None if is_ssh(connection) => LinkRoute::Ssh,
                    None => LinkRoute::Direct,
                };
                Some((peer.node, route))
            }
            _ => None,
        };
        self.peers.values().filter_map(route).collect()
    }

    /// Marks a transfer with `peer` as in progress for as long as the returned guard is held.
    pub(super) fn transfer_guard(&self, peer: PeerId) -> TransferGuard {
        self.peers
            .get(&peer)
            .map(|known| known.transfers.clone())
            .unwrap_or_default()
    }

    /// Whether a blob is being transferred from or to `peer`.
    pub(super) fn has_transfers(&self, peer: PeerId) -> bool {
        self.peers
            .get(&peer)
            .is_some_and(|known| Arc::strong_count(&known.transfers) > 1)
    }

    /// Closes all links once their send queues are drained, and stops opening new ones.
    pub(super) fn close(&mut self) {
        self.closing.cancel();
    }

    pub(super) fn all_down(&self) -> bool {
        self.peers
            .values()
            .all(|peer| !matches!(peer.link, LinkState::Up { .. }))
    }

    fn start(&mut self, peer: PeerId, connection: ConnectionId, stream: Stream) {
        let Some(known) = self.peers.get_mut(&peer) else {
            return;
        };
        let node = known.node;
        let (outbox, link) =
            link::new_link(node, self.activities.for_peer(peer), self.core.clone());
        known.link = LinkState::Up {
            connection,
            outbox: outbox.clone(),
            since: Instant::now(),
        };
        self.outboxes.add(node, outbox);
        let outboxes = self.outboxes.clone();
        let closing = self.closing.clone();
        self.running.spawn(async move {
            let reason = link.run(stream, closing, || outboxes.remove(node)).await;
            ClosedPeerLink { peer, reason }
        });
    }

    fn log_close(&mut self, peer: PeerId, reason: &LinkCloseReason) {
        let cause = std::error::Error::source(reason).map(ToString::to_string);
        match reason {
            LinkCloseReason::FrameTooLong | LinkCloseReason::Frame(_) => {
                self.counters.counts.lock().frames_refused += 1;
                if self.warned.len() < WARNED_MAX && self.warned.insert(peer) {
                    tracing::warn!(%peer, cause, "link closed: {reason}; the peer may be running an incompatible version");
                } else {
                    tracing::debug!(%peer, cause, "link closed: {reason}");
                }
            }
            LinkCloseReason::Slow => {
                self.counters.counts.lock().links_slow += 1;
                tracing::warn!(%peer, "link closed: {reason}");
            }
            _ => tracing::debug!(%peer, cause, "link closed: {reason}"),
        }
    }

    fn remove_if_disconnected(&mut self, peer: PeerId) {
        let gone = |peer: &ConnectedPeer| peer.connections.is_empty() && peer.is_down();
        if self.peers.get(&peer).is_some_and(gone) {
            self.peers.remove(&peer);
        }
    }
}

impl ConnectedPeer {
    /// Returns whether the local node is responsible for opening the control stream and has not
    /// done so yet.
    fn needs_opening_by(&self, local_node: NodeId) -> bool {
        local_node < self.node && self.is_down() && !self.connections.is_empty()
    }

    /// Returns the connection that carries the link, if the link is up.
    const fn link_connection(&self) -> Option<ConnectionId> {
        match self.link {
            LinkState::Up { connection, .. } => Some(connection),
            _ => None,
        }
    }

    fn is_down(&self) -> bool {
        matches!(self.link, LinkState::Down)
    }

    /// Picks the newest connection first, and an older one after each failure, since some may be
    /// dead.
    fn connection_to_try(&self) -> Option<ConnectionId> {
        let back = (self.failures as usize).checked_rem(self.connections.len())?;
        self.connections.iter().rev().nth(back).copied()
    }

    fn schedule_retry(&mut self) {
        let wait = REOPEN_BACKOFF
            .start()
            .saturating_mul(1 << self.failures.min(10))
            .min(*REOPEN_BACKOFF.end());
        self.failures = self.failures.saturating_add(1);
        self.open_at = Instant::now() + wait;
    }
}
