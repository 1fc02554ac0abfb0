//! Connects nodes, and notifies them of lost connections.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_protocol::{Event, NodeId};

use crate::virtual_time::faults::FaultKind;
use crate::virtual_time::history::SimObservation;
use crate::virtual_time::machine::SimProcess;
use crate::virtual_time::random;
use crate::virtual_time::world::{SimEvent, SimWorld};

/// Time to detect a broken connection, in milliseconds, unless the peer resets it.
const LINK_TIMEOUT_MS: std::ops::RangeInclusive<u64> = 1500..=5000;
/// Initial backoff between two dials of the same peer. It doubles after each dial.
const DIAL_BACKOFF_MIN: Duration = Duration::from_millis(250);
/// Maximum backoff when dialling the bootstrap node, as in the real network layer's first minutes.
const BOOTSTRAP_BACKOFF_MAX: Duration = Duration::from_secs(2);
/// Maximum backoff when dialling a peer whose address is stored on disk.
const STORED_PEER_BACKOFF_MAX: Duration = Duration::from_secs(15);
/// Maximum number of stored peers that a starting node dials. This is enough to rejoin the swarm.
const STORED_PEERS_DIALLED_MAX: usize = 32;

impl SimWorld {
    /// Dials a node at these addresses.
    pub(crate) fn dial(&mut self, from: usize, to: NodeId, addresses: &[String]) {
        let Some(to) = self.resolve_peer_at(to, addresses) else {
            return;
        };
        let is_right_address = addresses.contains(&self.machines[to].address);
        self.trace_node(
            from,
            format_args!(
                "dials n{to}{}",
                if is_right_address {
                    ""
                } else {
                    " at a wrong address"
                }
            ),
        );
        self.counts.increment("dial");
        if is_right_address && from != to {
            self.begin_dial(from, to);
        }
    }

    fn begin_dial(&mut self, from: usize, to: usize) {
        if self.network.open_link(from, to).is_some() || !self.dialling.insert((from, to)) {
            return;
        }
        let wait = self.network.draw_latency() * 4 + random::millis(&mut self.timing_rng, 3..=60);
        let boot = self.machines[from].boot;
        self.schedule_after(wait, SimEvent::Dialled { from, boot, to });
    }

    pub(crate) fn on_dialled(&mut self, from: usize, boot: u64, to: usize) {
        if !self.is_current_boot(from, boot) {
            return;
        }
        self.dialling.remove(&(from, to));
        let can_connect = self.accepts_links(to)
            && self.accepts_links(from)
            && self.network.can_connect(from, to);
        let is_other_identity = self.machines[from].id != self.machines[to].id;
        let is_linkable =
            can_connect && is_other_identity && self.network.open_link(from, to).is_none();
        if is_linkable
            && self.handshake(from, to)
            && self.replace_clone_link(to, from)
            && self.replace_clone_link(from, to)
        {
            self.connect(from, to);
        }
    }

    /// Whether a node's network layer completes handshakes now. It does not while the node is
    /// suspended or its inbox is full.
    fn accepts_links(&self, node: usize) -> bool {
        let machine = &self.machines[node];
        machine.is_responsive()
            && !machine
                .process
                .as_ref()
                .is_some_and(SimProcess::is_inbox_full)
    }

    fn connect(&mut self, from: usize, to: usize) {
        // The dialled node may not have noticed yet that an earlier connection broke.
        if self.network.open_link(to, from).is_some() {
            let peer = self.machines[from].id;
            self.deliver_event(to, self.machines[to].boot, Event::LinkDown(peer));
        }
        let link = self.network.connect(from, to);
        self.trace_node(from, format_args!("and n{to} are linked ({link})"));
        self.counts.increment("link");
        for (node, peer) in [(from, to), (to, from)] {
            let peer = self.machines[peer].id;
            self.deliver_event(node, self.machines[node].boot, Event::LinkUp(peer));
        }
        let nodes = self.index_by_id.len();
        if self.network.is_full_mesh(nodes) {
            let has_delays = self.faults.is_enabled(FaultKind::Delay)
                || (self.scenario.slow_links && self.bandwidth.is_some());
            self.observe(&match has_delays {
                true => SimObservation::FullyLinkedWithDelays,
                false => SimObservation::FullyLinked { nodes },
            });
        }
    }

    /// Starts dialling the bootstrap node (node 0) and the peers stored on disk, as the network
    /// layer does at startup.
    pub(crate) fn start_redial_loops(&mut self, node: usize, peers: &[NodeId]) {
        let boot = self.machines[node].boot;
        let mut known: Vec<_> = peers
            .iter()
            .filter_map(|peer| self.index_by_id.get(peer).copied())
            .collect();
        if known.len() > STORED_PEERS_DIALLED_MAX {
            self.timing_rng.shuffle(&mut known);
            known.truncate(STORED_PEERS_DIALLED_MAX);
        }
        let peers: BTreeSet<_> = known
            .into_iter()
            .chain([0])
            .filter(|peer| *peer != node)
            .collect();
        for peer in peers {
            self.schedule_after(
                Duration::ZERO,
                SimEvent::Redial {
                    node,
                    boot,
                    peer,
                    wait: DIAL_BACKOFF_MIN,
                },
            );
        }
    }

    /// Redials a peer indefinitely, with backoff, while the core has too few links.
    pub(crate) fn on_redial(&mut self, node: usize, boot: u64, peer: usize, wait: Duration) {
        if !self.is_current_boot(node, boot) {
            return;
        }
        if self.machines[node]
            .process
            .as_ref()
            .is_some_and(|process| process.core.has_enough_links())
        {
            return self.schedule_after(
                STORED_PEER_BACKOFF_MAX,
                SimEvent::Redial {
                    node,
                    boot,
                    peer,
                    wait: DIAL_BACKOFF_MIN,
                },
            );
        }
        let linked = self.network.open_link(node, peer).is_some();
        if !linked {
            self.begin_dial(node, peer);
        }
        let wait_max = if peer == 0 {
            BOOTSTRAP_BACKOFF_MAX
        } else {
            STORED_PEER_BACKOFF_MAX
        };
        let next = if linked {
            DIAL_BACKOFF_MIN
        } else {
            (wait * 2).min(wait_max)
        };
        self.schedule_after(
            wait,
            SimEvent::Redial {
                node,
                boot,
                peer,
                wait: next,
            },
        );
    }

    /// Closes a link that the node's core no longer needs.
    pub(crate) fn disconnect(&mut self, node: usize, peer: NodeId) {
        let peer = self.index_by_id.get(&peer).copied();
        if let Some((peer, link)) =
            peer.and_then(|peer| Some((peer, self.network.open_link(node, peer)?)))
        {
            self.counts.increment("unneeded link closed");
            self.schedule_after(
                Duration::from_millis(1),
                SimEvent::LinkLost { node, peer, link },
            );
        }
    }

    /// Closes a node's end of a link and notifies its core.
    pub(crate) fn on_link_lost(&mut self, node: usize, peer: usize, link: u64) {
        if self.network.close(node, peer, link) {
            self.trace_node(node, format_args!("lost its link to n{peer} ({link})"));
            let peer_id = self.machines[peer].id;
            self.deliver_event(node, self.machines[node].boot, Event::LinkDown(peer_id));
            self.detect_half_open(peer, node);
        }
    }

    pub(crate) fn on_link_timeout(&mut self, node: usize, peer: usize, link: u64) {
        let silent = !self.network.can_reach(peer, node) || !self.machines[peer].is_responsive();
        if silent || self.network.open_link(peer, node) != Some(link) {
            self.on_link_lost(node, peer, link);
        }
    }

    /// Lets a node detect that the peer has closed their link, provided that the peer's packets
    /// reach it.
    pub(crate) fn detect_half_open(&mut self, node: usize, peer: usize) {
        let Some(link) = self.network.open_link(node, peer) else {
            return;
        };
        if self.network.can_reach(peer, node) && self.network.open_link(peer, node) != Some(link) {
            let wait = random::millis(&mut self.timing_rng, 1..=30);
            self.schedule_after(wait, SimEvent::LinkLost { node, peer, link });
        }
    }

    /// Closes the links of a crashed node. Its peers notice after a delay.
    pub(crate) fn drop_links_of(&mut self, node: usize) {
        for (peer, link) in self.network.open_links_of(node) {
            self.network.close(node, peer, link);
            self.detect_half_open(peer, node);
            self.schedule_link_timeout(peer, node, link);
        }
    }

    /// Schedules a timeout that closes `node`'s end of the link if the peer is still silent by
    /// then.
    pub(crate) fn schedule_link_timeout(&mut self, node: usize, peer: usize, link: u64) {
        let wait = random::millis(&mut self.timing_rng, LINK_TIMEOUT_MS);
        self.schedule_after(wait, SimEvent::LinkTimeout { node, peer, link });
    }
}
