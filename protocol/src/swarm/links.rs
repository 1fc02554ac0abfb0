//! Links (control connections): which peers to connect to, heartbeat intervals, and reachability.
//!
//! Invariants:
//! - With up to [`FULL_MESH_PEERS_MAX`] other members, the nodes form a full mesh.
//! - In a sparse swarm a node keeps links to its neighbours
//!   ([`MembershipRing::neighbours`](crate::placement::MembershipRing)) and to its partners, the
//!   nodes that it shares work with.
//! - Partners get a heartbeat every [`HEARTBEAT_INTERVAL`], and other peers less often.
//! - Any bytes from a peer prove liveness, for at most [`HEARTBEAT_DELAY_MAX`] without a heartbeat
//!   (decision 0134).
//! - A node is dialled when there is a message for it. Queued messages are bounded in number and
//!   age.
//! - A link is closed when neither end wants it.
//!
//! The heartbeat is also the timer for all work that nobody waits for, such as acknowledgements and
//! progress, because each wakeup takes 50 to 200 µs of CPU time from the tasks.
//!
//! See also: the daemon's `network` owns the sockets; `membership` does failure detection.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::context::NodeContext;
use super::membership::SILENCE_BEFORE_SUSPECT;
use crate::message::Heartbeat;
use crate::{Message, NodeId, PlantedBug, QueueHeadPriority, Time};

/// The most peers for which the swarm is a full mesh; a busy node then sends about 5 kB of
/// heartbeats a second. In larger (sparse) swarms a node keeps about ten links, plus those to nodes
/// that it shares work with.
pub const FULL_MESH_PEERS_MAX: usize = 32;
/// Heartbeat interval between linked peers that share work. It bounds the time to detect a silent
/// failure.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Silence after which a link is no longer relied on: four heartbeats, which survives a stall of a
/// busy machine. A process that died is noticed at once, by its closed connection.
pub const LINK_SILENCE_MAX: Duration = Duration::from_millis(2000);
/// The number of missed heartbeats after which a link with a longer heartbeat interval counts as
/// silent.
const HEARTBEATS_MISSED_MAX: u32 = 4;
/// How long other bytes from a peer stand in for its heartbeats, which may be queued behind them on
/// a slow link. The limit detects a node whose core hangs while its network layer still sends.
pub const HEARTBEAT_DELAY_MAX: Duration = Duration::from_secs(30);
/// Longest interval of heartbeats that a peer may announce.
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// Initial redial back-off, which doubles after each failure.
const REDIAL_BACKOFF_MIN: Duration = Duration::from_millis(200);
/// Longest back-off between two dials of one peer.
const REDIAL_BACKOFF_MAX: Duration = Duration::from_secs(10);
/// In a sparse swarm: how long dials may fail before a member without a link counts as unreachable.
const UNREACHABLE_AFTER: Duration = Duration::from_millis(1500);
/// How long failed dials are remembered after the link was last needed.
const FAILED_DIAL_TTL: Duration = Duration::from_secs(30);
/// A link without messages about work for this long is closed, unless it leads to a neighbour.
const LINK_IDLE_MAX: Duration = Duration::from_secs(30);
/// Idle timeout for a link that has never carried a work-related message. Each node has many of
/// these while a large swarm starts.
const LINK_UNUSED_MAX: Duration = Duration::from_secs(5);
/// Maximum number of members dialled concurrently.
const DIALS_MAX: usize = 1024;
/// Maximum number of non-members dialled concurrently. It is low because a peer may invent
/// addresses.
const NON_MEMBER_DIALS_MAX: usize = 2 * FULL_MESH_PEERS_MAX;
/// Maximum number of messages queued for a peer that is being dialled.
const WAITING_MESSAGES_MAX: usize = 32;
/// How long messages stay queued for a peer that is being dialled. Senders retry important
/// messages.
const QUEUED_MESSAGE_TTL: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct PeerLink {
    since: Time,
    /// When the last message arrived.
    message_received: Time,
    /// When bytes were last reported by [`Event::BytesReceived`](crate::Event::BytesReceived).
    bytes_received: Option<Time>,
    last_heartbeat: Heartbeat,
    /// When the peer's last heartbeat arrived.
    heartbeat_received: Time,
    /// Longest silence that is expected of the peer.
    silence_max: Duration,
    /// The number of grantable tasks that this node advertised in its last heartbeat to the peer.
    offered: u32,
    /// When the last work-related message was sent or received.
    last_used: Time,
    /// When the last heartbeat was sent to the peer.
    heartbeat_sent: Time,
    /// The interval within which the peer was promised the next heartbeat.
    heartbeat_promised: Duration,
    /// When this node last asked to close the link. The network layer may have kept it open for
    /// other traffic.
    close_requested: Option<Time>,
    /// Low-priority messages that are sent along with the next message to the peer.
    deferred: Vec<Message>,
}

#[derive(Debug)]
pub(super) struct PendingDial {
    addresses: Vec<String>,
    /// When the first dial was attempted.
    since: Time,
    next: Time,
    backoff: Duration,
    /// When the link was last asked for.
    wanted: Time,
    waiting: Vec<Message>,
}

#[derive(Debug, Default)]
pub(crate) struct PeerLinks {
    up: BTreeMap<NodeId, PeerLink>,
    pub(super) dials: BTreeMap<NodeId, PendingDial>,
    neighbours: BTreeSet<NodeId>,
    pub(crate) neighbours_changed: bool,
    /// Nodes that shared work with this one at the last heartbeat.
    partners: BTreeSet<NodeId>,
}

impl PeerLink {
    /// Whether a message arrived within `silence_max`, or other bytes did and the last heartbeat is
    /// younger than `delay_max`.
    fn is_alive(&self, now: Time, silence_max: Duration, delay_max: Duration) -> bool {
        let is_receiving = self
            .bytes_received
            .is_some_and(|at| now.since(at) < silence_max);
        now.since(self.message_received) < silence_max
            || (is_receiving && now.since(self.heartbeat_received) < delay_max)
    }
}

impl PeerLinks {
    pub(crate) fn len(&self) -> usize {
        self.up.len()
    }

    pub(crate) fn dials(&self) -> usize {
        self.dials.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.up.is_empty()
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.up.contains_key(&node)
    }

    /// Returns the linked peers whose last heartbeat advertised grantable tasks.
    pub(crate) fn with_work(
        &self,
    ) -> impl Iterator<Item = (NodeId, Option<QueueHeadPriority>)> + '_ {
        self.up
            .iter()
            .filter(|(_, link)| link.last_heartbeat.claimable > 0)
            .map(|(node, link)| (*node, link.last_heartbeat.queue_head))
    }

    /// The number of tasks that each linked peer can grant, by its last heartbeat.
    pub(crate) fn claimable(&self) -> impl Iterator<Item = u32> + '_ {
        self.up.values().map(|link| link.last_heartbeat.claimable)
    }

    /// The number of tasks that wait at all linked peers, by their last heartbeats.
    pub(crate) fn backlog(&self) -> u64 {
        let links = self.up.values();
        links.map(|it| u64::from(it.last_heartbeat.backlog)).sum()
    }

    /// The most tasks that this node's last heartbeats offered to any one peer.
    pub(crate) fn most_offered(&self) -> u32 {
        self.up.values().map(|link| link.offered).max().unwrap_or(0)
    }

    /// For each linked peer, when the last heartbeat was sent and the interval promised for the
    /// next.
    pub(crate) fn heartbeats_sent(&self) -> impl Iterator<Item = (NodeId, Time, Duration)> + '_ {
        self.up
            .iter()
            .map(|(node, link)| (*node, link.heartbeat_sent, link.heartbeat_promised))
    }

    /// The heartbeat interval that a linked peer announced in its last heartbeat.
    pub(crate) fn heartbeat_interval_of(&self, node: NodeId) -> Duration {
        self.up.get(&node).map_or(HEARTBEAT_INTERVAL_MAX, |link| {
            Duration::from_millis(link.last_heartbeat.interval_ms.into())
        })
    }

    /// Whether work was shared with this node at the last heartbeat.
    pub(crate) fn is_partner(&self, node: NodeId) -> bool {
        self.partners.contains(&node)
    }

    /// Returns the linked peers that were offered no tasks in this node's last heartbeat.
    pub(crate) fn offered_nothing(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.up
            .iter()
            .filter(|(_, link)| link.offered == 0)
            .map(|(node, _)| *node)
    }

    pub(super) fn needs_link(&self, node: NodeId) -> bool {
        self.neighbours.contains(&node) || self.partners.contains(&node)
    }

    fn wants_link(&self, node: NodeId, now: Time) -> bool {
        let most = |link: &PeerLink| {
            if link.last_used == link.since {
                LINK_UNUSED_MAX
            } else {
                LINK_IDLE_MAX
            }
        };
        self.needs_link(node)
            || self
                .up
                .get(&node)
                .is_some_and(|link| now.since(link.last_used) < most(link))
    }
}

impl NodeContext {
    /// Whether the link to a peer has carried no work-related messages for a while.
    pub(crate) fn is_idle(&self, node: NodeId) -> bool {
        let link = self.membership.links.up.get(&node);
        link.is_some_and(|link| self.now.since(link.last_used) >= LINK_IDLE_MAX)
    }

    /// Whether the peer is linked and its heartbeat is not overdue.
    pub(crate) fn is_responsive(&self, node: NodeId) -> bool {
        let link = self.membership.links.up.get(&node);
        link.is_some_and(|link| link.is_alive(self.now, link.silence_max, HEARTBEAT_DELAY_MAX))
    }

    /// Whether an overdue periodic message from `node`, last received at `last_arrival`, may just
    /// be queued behind other data: the link has been up since then, and bytes arrived within
    /// `silence_max`. Never true for longer than [`HEARTBEAT_DELAY_MAX`].
    pub(crate) fn may_be_delayed(
        &self,
        node: NodeId,
        last_arrival: Time,
        silence_max: Duration,
    ) -> bool {
        let bytes_received = self
            .link_since(node, last_arrival)
            .and_then(|link| link.bytes_received);
        let is_receiving = bytes_received.is_some_and(|at| self.now.since(at) < silence_max);
        is_receiving && self.now.since(last_arrival) < HEARTBEAT_DELAY_MAX
    }

    /// Whether the link has been up since `since` and has recently delivered any data.
    pub(crate) fn makes_progress(&self, node: NodeId, since: Time) -> bool {
        self.link_since(node, since)
            .is_some_and(|link| link.is_alive(self.now, LINK_SILENCE_MAX, Duration::MAX))
    }

    /// For how long bytes have kept arriving from a linked peer since its last heartbeat; at most
    /// [`HEARTBEAT_DELAY_MAX`].
    pub(crate) fn heartbeat_delay(&self, node: NodeId) -> Duration {
        let link = self.membership.links.up.get(&node);
        let delay = link.and_then(|link| Some(link.bytes_received?.since(link.heartbeat_received)));
        delay.unwrap_or_default().min(HEARTBEAT_DELAY_MAX)
    }

    /// The link to a peer, unless it is newer than `since`: a new link may lead to a new process.
    fn link_since(&self, node: NodeId, since: Time) -> Option<&PeerLink> {
        self.membership
            .links
            .up
            .get(&node)
            .filter(|link| link.since <= since)
    }

    /// Whether the peer has been silent for less than half of its timeout. Without a link, whether
    /// it is considered reachable.
    pub(crate) fn is_link_healthy(&self, node: NodeId) -> bool {
        let link = self.membership.links.up.get(&node);
        let is_punctual = |link: &PeerLink| {
            link.is_alive(self.now, link.silence_max / 2, HEARTBEAT_DELAY_MAX / 2)
        };
        link.map_or_else(|| self.is_reachable(node), is_punctual)
    }

    /// Whether messages to `node` are likely to arrive: its link works, or in a sparse swarm it is
    /// not suspected and dialling has not failed.
    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        let could_link = || {
            let sound = self
                .membership
                .members
                .get(&node)
                .is_some_and(|member| member.is_unsuspected());
            sound
                && !self.membership.links.contains(node)
                && !self.has_dial_failed_for(node, UNREACHABLE_AFTER)
        };
        node == self.me() || self.is_responsive(node) || (self.membership.sparse && could_link())
    }

    /// Whether dialling a node has been failing for at least `time`.
    pub(super) fn has_dial_failed_for(&self, node: NodeId, time: Duration) -> bool {
        self.membership
            .links
            .dials
            .get(&node)
            .is_some_and(|dial| self.now.since(dial.since) >= time)
    }

    /// Whether a node's link has been silent, or dialling it has failed, for long enough to suspect
    /// it.
    pub(super) fn is_overdue(&self, node: NodeId) -> bool {
        let links = &self.membership.links;
        match links.up.get(&node) {
            Some(link) => !link.is_alive(
                self.now,
                link.silence_max + SILENCE_BEFORE_SUSPECT,
                HEARTBEAT_DELAY_MAX,
            ),
            None => links
                .dials
                .get(&node)
                .is_some_and(|dial| self.now.since(dial.since) >= SILENCE_BEFORE_SUSPECT),
        }
    }

    /// Members to which this node should have a link.
    pub(super) fn nodes_to_link(&self) -> Vec<NodeId> {
        let links = &self.membership.links;
        match self.membership.sparse {
            true => links.neighbours.union(&links.partners).copied().collect(),
            false => self.membership.members.keys().copied().collect(),
        }
    }

    /// Whether this node is linked to every known node that may be alive.
    pub(super) fn is_linked_with_all(&self) -> bool {
        let members = &self.membership.members;
        let links = &self.membership.links;
        let is_down = |node: &NodeId| members.get(node).is_some_and(|member| !member.is_alive());
        members
            .keys()
            .chain(links.dials.keys())
            .all(|node| links.contains(*node) || is_down(node))
    }

    pub(crate) fn linked_peers(&self) -> Vec<NodeId> {
        self.membership.links.up.keys().copied().collect()
    }

    /// Returns the linked peers to which broadcasts are forwarded. In a small swarm that is every
    /// linked peer.
    pub(crate) fn linked_neighbours(&self) -> Vec<NodeId> {
        let links = &self.membership.links;
        let near = |node: &NodeId| !self.membership.sparse || links.neighbours.contains(node);
        links.up.keys().copied().filter(near).collect()
    }

    /// Whether peer discovery can stop, because the swarm is sparse and this node is linked to most
    /// of its neighbours.
    pub(crate) fn has_enough_links(&self) -> bool {
        let links = &self.membership.links;
        let there = links
            .neighbours
            .iter()
            .filter(|node| links.contains(**node))
            .count();
        self.membership.sparse && 2 * there >= links.neighbours.len()
    }

    // ---- adding and removing links

    /// Registers a new link. Returns the messages that waited for it.
    pub(crate) fn add_link(&mut self, peer: NodeId) -> Vec<Message> {
        let now = self.now;
        let interval_ms = HEARTBEAT_INTERVAL_MAX.as_millis() as u16;
        let link = PeerLink {
            since: now,
            message_received: now,
            bytes_received: None,
            last_heartbeat: Heartbeat {
                interval_ms,
                keep_link: true,
                ..Heartbeat::default()
            },
            heartbeat_received: now,
            silence_max: LINK_SILENCE_MAX,
            offered: 0,
            last_used: now,
            heartbeat_sent: now,
            heartbeat_promised: HEARTBEAT_INTERVAL_MAX,
            close_requested: None,
            deferred: Vec::new(),
        };
        self.membership.links.up.insert(peer, link);
        if !self.membership.sparse {
            // Gossip this node's record, since the new peer may be linked to nodes that do not know
            // this one yet.
            self.membership.gossip_record_soon(now);
        }
        self.membership
            .links
            .dials
            .remove(&peer)
            .map(|dial| dial.waiting)
            .unwrap_or_default()
    }

    /// Removes a link, and dials the peer again if the link was needed.
    pub(crate) fn remove_link(&mut self, peer: NodeId) {
        let was_wanted =
            self.membership.links.wants_link(peer, self.now) || !self.membership.sparse;
        self.membership.links.up.remove(&peer);
        self.membership
            .candidates
            .retain(|_, known| known.reported_by != peer || known.is_corroborated);
        if was_wanted {
            self.dial_member(peer);
        }
    }

    // ---- heartbeats

    /// Records an outgoing heartbeat's task offer and the delay until the next one. Returns whether
    /// this node wants to keep the link.
    pub(crate) fn on_heartbeat_sent(
        &mut self,
        peer: NodeId,
        claimable: u32,
        next: Duration,
    ) -> bool {
        let now = self.now;
        let links = &mut self.membership.links;
        if let Some(link) = links.up.get_mut(&peer) {
            link.heartbeat_sent = now;
            link.heartbeat_promised = next;
            link.offered = claimable;
        }
        !self.membership.sparse || links.wants_link(peer, now)
    }

    pub(crate) fn on_heartbeat(
        &mut self,
        from: NodeId,
        mut heartbeat: Heartbeat,
        expected: Duration,
    ) {
        if !self.is_trusted(from) {
            // Only trusted nodes grant tasks.
            heartbeat.claimable = 0;
            heartbeat.backlog = 0;
        }
        if let Some(link) = self.membership.links.up.get_mut(&from) {
            let every = Duration::from_millis(heartbeat.interval_ms.into()).min(expected);
            link.silence_max = LINK_SILENCE_MAX.max(every * HEARTBEATS_MISSED_MAX);
            link.last_heartbeat = heartbeat;
            link.heartbeat_received = self.now;
        }
    }

    /// Records that bytes arrived on a link, even if they do not form a complete message.
    pub(crate) fn on_bytes_received(&mut self, from: NodeId) {
        if self.has_bug(PlantedBug::ChargesBusyWorkers) {
            return;
        }
        let Some(link) = self.membership.links.up.get_mut(&from) else {
            return;
        };
        link.bytes_received = Some(self.now);
        if self.is_responsive(from) {
            self.on_peer_activity(from);
        }
    }

    /// Records that a message arrived on a link.
    pub(crate) fn on_link_message(&mut self, from: NodeId, message: &Message) {
        let now = self.now;
        if let Some(link) = self.membership.links.up.get_mut(&from) {
            link.message_received = now;
            if message.is_about_work() {
                link.last_used = now;
            }
        }
    }

    // ---- sending

    /// Sends a request to a linked peer without waiting for this event's disk sync, so it must not
    /// depend on persisted data. Falls back to [`Self::send`] for unlinked nodes.
    pub(crate) fn send_before_sync(&mut self, to: NodeId, message: Message) {
        self.expect_response(to);
        match self.membership.links.up.get_mut(&to) {
            Some(link) => {
                link.last_used = self.now;
                self.effects.send_early.push((to, message));
            }
            None => self.send(to, message),
        }
    }

    /// Shortens a peer's silence timeout after sending it a request, so that a failure is detected
    /// sooner than by heartbeats.
    pub(crate) fn expect_response(&mut self, from: NodeId) {
        let now = self.now;
        if let Some(link) = self.membership.links.up.get_mut(&from) {
            link.silence_max = link
                .silence_max
                .min(now.since(link.message_received) + LINK_SILENCE_MAX);
        }
    }

    /// Sends a message once this event's data is synced: to a linked peer, or to this node itself.
    /// In a sparse swarm a member without a link is dialled.
    pub(crate) fn send(&mut self, to: NodeId, message: Message) {
        if to == self.me() {
            return self.inbox.push_back(message);
        }
        let now = self.now;
        if let Some(link) = self.membership.links.up.get_mut(&to) {
            for message in link.deferred.drain(..).chain([message]) {
                if message.is_about_work() {
                    link.last_used = now;
                }
                self.effects.send.push((to, message));
            }
        } else if self.membership.sparse && self.membership.is_alive(to) {
            self.dial_member(to);
            if let Some(dial) = self.membership.links.dials.get_mut(&to)
                && dial.waiting.len() < WAITING_MESSAGES_MAX
                && !message.goes_stale()
            {
                dial.waiting.push(message);
            }
        }
    }

    /// Sends a list in messages of at most `chunk_len` entries each.
    pub(crate) fn send_chunked<T: Clone>(
        &mut self,
        to: NodeId,
        list: &[T],
        chunk_len: usize,
        to_message: impl Fn(Vec<T>) -> Message,
    ) {
        list.chunks(chunk_len)
            .for_each(|part| self.send(to, to_message(part.to_vec())));
    }

    /// Sends a low-priority message, coalesced with the next one to the same peer, at the latest
    /// its next heartbeat. A packet of its own would wake both nodes.
    pub(crate) fn send_deferred(&mut self, to: NodeId, message: Message) {
        match self.membership.links.up.get_mut(&to) {
            Some(link) => link.deferred.push(message),
            None => self.send(to, message),
        }
    }

    // ---- dials

    /// Dials a newly reported node if a link to it is needed.
    pub(super) fn dial_if_needed(&mut self, node: NodeId, addresses: Vec<String>) {
        if !self.membership.sparse || self.membership.links.needs_link(node) {
            self.dial(node, addresses);
        }
    }

    fn dial_member(&mut self, node: NodeId) {
        if let Some(member) = self.membership.members.get(&node) {
            self.dial(node, member.record.addresses.clone());
        }
    }

    /// Starts dialling an unlinked node, and retries until the link is no longer needed.
    fn dial(&mut self, node: NodeId, addresses: Vec<String>) {
        let now = self.now;
        let sparse = self.membership.sparse;
        let links = &mut self.membership.links;
        let is_useless = node == self.membership.me.node
            || links.contains(node)
            || (addresses.is_empty() && !sparse);
        if is_useless || !self.admission.is_admitted(node) {
            return;
        }
        if let Some(dial) = links.dials.get_mut(&node) {
            dial.addresses = addresses;
            dial.wanted = now;
            return;
        }
        let is_member = |node: &NodeId| self.membership.members.contains_key(node);
        let alike = links
            .dials
            .keys()
            .filter(|other| is_member(other) == is_member(&node))
            .count();
        if alike
            < if is_member(&node) {
                DIALS_MAX
            } else {
                NON_MEMBER_DIALS_MAX
            }
        {
            let dial = PendingDial {
                addresses,
                since: now,
                next: now,
                backoff: REDIAL_BACKOFF_MIN,
                wanted: now,
                waiting: Vec::new(),
            };
            links.dials.insert(node, dial);
            if sparse {
                self.wake_at(now, "dial");
            }
        }
    }

    /// Closes unwanted links and dials missing ones. `partners` are the nodes that share work with
    /// this one. Called every heartbeat.
    pub(super) fn maintain_links(&mut self, partners: BTreeSet<NodeId>) {
        if self.membership.sparse {
            self.membership.links.partners = partners;
            if core::mem::take(&mut self.membership.links.neighbours_changed) {
                self.membership.links.neighbours = self.membership.neighbours();
            }
            self.close_unwanted_links();
        }
        self.dial_missing();
        self.dial_candidates();
    }

    fn dial_missing(&mut self) {
        let now = self.now;
        for node in self.nodes_to_link() {
            if self.membership.is_alive(node) && !self.membership.links.contains(node) {
                self.dial_member(node);
            }
        }
        let members = &self.membership.members;
        let links = &mut self.membership.links;
        if !self.membership.sparse {
            // Members that are down are dialled indefinitely, so that a partition heals.
            links.dials.retain(|node, dial| {
                members.contains_key(node) || now.since(dial.since) < FAILED_DIAL_TTL
            });
        } else {
            let may_live = |node: &NodeId| members.get(node).is_none_or(|member| member.is_alive());
            links
                .dials
                .retain(|node, dial| may_live(node) && now.since(dial.wanted) < FAILED_DIAL_TTL);
            let late = links
                .dials
                .values_mut()
                .filter(|dial| now.since(dial.wanted.max(dial.since)) > QUEUED_MESSAGE_TTL);
            late.for_each(|dial| dial.waiting.clear());
        }
        self.dial_if_due();
    }

    /// Issues the dials whose back-off has elapsed. Called every tick.
    pub(crate) fn dial_if_due(&mut self) {
        let now = self.now;
        for (&node, dial) in &mut self.membership.links.dials {
            if now >= dial.next && !dial.addresses.is_empty() {
                let jitter = self.rng.u64(0..=dial.backoff.as_micros() as u64 / 2);
                dial.next = now + dial.backoff + Duration::from_micros(jitter);
                dial.backoff = (dial.backoff * 2).min(REDIAL_BACKOFF_MAX);
                self.effects.dial.push((node, dial.addresses.clone()));
            }
        }
    }

    /// Closes links that neither end wants.
    fn close_unwanted_links(&mut self) {
        let now = self.now;
        let links = &self.membership.links;
        let unwanted = links.up.iter().filter(|(node, link)| {
            !link.last_heartbeat.keep_link && !links.wants_link(**node, now)
        });
        let due = unwanted.filter(|(_, link)| {
            link.close_requested
                .is_none_or(|at| now.since(at) > LINK_IDLE_MAX)
        });
        let due: Vec<_> = due.map(|(node, _)| *node).collect();
        for node in &due {
            if let Some(link) = self.membership.links.up.get_mut(node) {
                link.close_requested = Some(now);
            }
        }
        self.effects.disconnect.extend(due);
    }
}
