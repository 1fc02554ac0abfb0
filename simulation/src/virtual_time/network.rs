//! The simulated network: which nodes can reach which, which links are open at which end, and when
//! a message arrives.
//!
//! Invariants:
//! - Messages on a live link arrive in order, unless a fault reorders them.
//! - A link may be open at one end only, like a broken connection that only one side has noticed.
//!
//! See also: `links`, which notifies the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fastrand::Rng;
use swarm_protocol::Time;

use crate::virtual_time::event_counts::SimFaultAndEventCounts;
use crate::virtual_time::faults::{FaultKind, MessageFaultRates};
use crate::virtual_time::random;

/// A simulated link between two nodes. In its arrays, the node with the lower index comes first.
pub(crate) struct SimLink {
    /// The link's ID, unique within the run.
    pub(crate) number: u64,
    open: [bool; 2],
    /// Per sender, the arrival time of its latest message, which later messages must not overtake.
    last_arrival: [Time; 2],
}

/// The scheduled delivery of a message.
pub(crate) struct MessageArrival {
    pub(crate) at: Time,
    /// The link that must still be open for delivery. `None` for duplicated or reordered messages,
    /// which arrive on any link.
    pub(crate) link: Option<u64>,
}

pub(crate) struct SimNetwork {
    rng: Rng,
    /// Minimum and maximum one-way latency without faults.
    pub(crate) latency_us: (u64, u64),
    pub(crate) rates: MessageFaultRates,
    links: BTreeMap<(usize, usize), SimLink>,
    /// For each node, its open link ends as (peer, link ID), sorted by peer.
    ends: Vec<Vec<(usize, u64)>>,
    last_link_number: u64,
    /// The active network partitions, keyed by the fault that caused them.
    partitions: BTreeMap<FaultKind, NetworkPartition>,
}

/// A rule that blocks packets between groups of nodes.
#[derive(Clone, Debug)]
pub(crate) enum NetworkPartition {
    /// Blocks packets in both directions between these nodes and all others.
    Isolate(BTreeSet<usize>),
    /// Blocks packets from these nodes to all others, but not in the opposite direction.
    OneWay(BTreeSet<usize>),
    /// Blocks packets between two groups. Nodes in neither group reach both.
    Between(BTreeSet<usize>, BTreeSet<usize>),
}

impl NetworkPartition {
    fn blocks(&self, from: usize, to: usize) -> bool {
        match self {
            Self::Isolate(group) => group.contains(&from) != group.contains(&to),
            Self::OneWay(group) => group.contains(&from) && !group.contains(&to),
            Self::Between(group, other_group) => {
                (group.contains(&from) && other_group.contains(&to))
                    || (other_group.contains(&from) && group.contains(&to))
            }
        }
    }
}

fn link_key(a: usize, b: usize) -> (usize, usize) {
    (a.min(b), a.max(b))
}

/// Binary-searches a node's link ends for this peer, returning its index or insertion point.
fn find_end(ends: &[(usize, u64)], peer: usize) -> Result<usize, usize> {
    ends.binary_search_by_key(&peer, |(peer, _)| *peer)
}

impl SimNetwork {
    pub(crate) fn new(mut rng: Rng, rates: MessageFaultRates) -> Self {
        // Latencies within a rack, a building, or a continent.
        let latency_us =
            [(100, 500), (500, 3000), (10_000, 60_000)][[0, 0, 1, 1, 1, 2][rng.usize(0..6)]];
        Self {
            rng,
            latency_us,
            rates,
            links: BTreeMap::new(),
            ends: Vec::new(),
            last_link_number: 0,
            partitions: BTreeMap::new(),
        }
    }

    /// Whether packets from `from` reach `to`.
    pub(crate) fn can_reach(&self, from: usize, to: usize) -> bool {
        !self
            .partitions
            .values()
            .any(|partition| partition.blocks(from, to))
    }

    /// Whether packets pass in both directions, as every connection requires.
    pub(crate) fn can_connect(&self, a: usize, b: usize) -> bool {
        self.can_reach(a, b) && self.can_reach(b, a)
    }

    /// Adds a network partition, replacing any earlier one with the same cause.
    pub(crate) fn add_partition(&mut self, cause: FaultKind, partition: NetworkPartition) {
        self.partitions.insert(cause, partition);
    }

    /// Removes the partition with this cause. Returns false if there is none.
    pub(crate) fn remove_partition(&mut self, cause: FaultKind) -> bool {
        self.partitions.remove(&cause).is_some()
    }

    /// The faults that caused the active partitions.
    pub(crate) fn partition_causes(&self) -> Vec<FaultKind> {
        self.partitions.keys().copied().collect()
    }

    /// Draws a one-way latency.
    pub(crate) fn draw_latency(&mut self) -> Duration {
        let (shortest, longest) = self.latency_us;
        random::micros(&mut self.rng, shortest..=longest)
    }

    /// The links that are open at `node`'s end, as (peer, link ID).
    pub(crate) fn open_links_of(&self, node: usize) -> Vec<(usize, u64)> {
        self.ends.get(node).cloned().unwrap_or_default()
    }

    /// All links, as (node, node, link ID).
    pub(crate) fn links(&self) -> Vec<(usize, usize, u64)> {
        self.links
            .iter()
            .map(|((a, b), link)| (*a, *b, link.number))
            .collect()
    }

    /// Whether every pair among this many nodes has a link.
    pub(crate) fn is_full_mesh(&self, nodes: usize) -> bool {
        self.links.len() == nodes * (nodes - 1) / 2
    }

    /// How many links are open at both ends.
    pub(crate) fn open_link_count(&self) -> usize {
        self.links
            .values()
            .filter(|link| link.open == [true; 2])
            .count()
    }

    /// The ID of the link to `peer` that is open at `node`'s end, if any.
    pub(crate) fn open_link(&self, node: usize, peer: usize) -> Option<u64> {
        let ends = self.ends.get(node)?;
        find_end(ends, peer).ok().map(|index| ends[index].1)
    }

    /// Opens a link at both ends, replacing any earlier link between the nodes.
    pub(crate) fn connect(&mut self, a: usize, b: usize) -> u64 {
        self.last_link_number += 1;
        let link = SimLink {
            number: self.last_link_number,
            open: [true; 2],
            last_arrival: [Time::ZERO; 2],
        };
        self.links.insert(link_key(a, b), link);
        self.ends
            .resize(self.ends.len().max(a + 1).max(b + 1), Vec::new());
        for (node, peer) in [(a, b), (b, a)] {
            let ends = &mut self.ends[node];
            match find_end(ends, peer) {
                Ok(index) => ends[index].1 = self.last_link_number,
                Err(index) => ends.insert(index, (peer, self.last_link_number)),
            }
        }
        self.last_link_number
    }

    /// Closes `node`'s end of this link. Returns false if it was already closed.
    pub(crate) fn close(&mut self, node: usize, peer: usize, number: u64) -> bool {
        let key = link_key(node, peer);
        let Some(link) = self
            .links
            .get_mut(&key)
            .filter(|link| link.number == number)
        else {
            return false;
        };
        let was_open = std::mem::replace(&mut link.open[usize::from(node > peer)], false);
        if link.open == [false; 2] {
            self.links.remove(&key);
        }
        if was_open {
            self.ends[node].retain(|(other, _)| *other != peer);
        }
        was_open
    }

    /// Applies per-message faults to a message sent now, and returns its deliveries: none, one or
    /// two.
    pub(crate) fn plan_arrivals(
        &mut self,
        now: Time,
        from: usize,
        to: usize,
        counts: &mut SimFaultAndEventCounts,
    ) -> Vec<MessageArrival> {
        if !self.can_reach(from, to) || self.open_link(from, to).is_none() {
            return Vec::new();
        }
        let MessageFaultRates {
            loss,
            duplication,
            reordering,
            delay,
        } = self.rates;
        if random::chance(&mut self.rng, loss) {
            counts.record_fault(FaultKind::Loss);
            return Vec::new();
        }
        let mut at = now + self.draw_latency();
        if random::chance(&mut self.rng, delay) {
            counts.record_fault(FaultKind::Delay);
            at = at + random::millis(&mut self.rng, 50..=5000);
        }
        let mut arrivals = Vec::with_capacity(2);
        if random::chance(&mut self.rng, duplication) {
            counts.record_fault(FaultKind::Duplication);
            arrivals.push(MessageArrival {
                at: at + random::millis(&mut self.rng, 0..=2000),
                link: None,
            });
        }
        if random::chance(&mut self.rng, reordering) {
            counts.record_fault(FaultKind::Reordering);
            arrivals.push(MessageArrival {
                at: at + random::millis(&mut self.rng, 1..=1000),
                link: None,
            });
            return arrivals;
        }
        if let Some(link) = self.links.get_mut(&link_key(from, to)) {
            let last = &mut link.last_arrival[usize::from(from > to)];
            *last = at.max(*last);
            arrivals.push(MessageArrival {
                at: *last,
                link: Some(link.number),
            });
        }
        arrivals
    }

    /// The nodes that gossip from `author` reaches hop by hop over links, sorted by index.
    pub(crate) fn gossip_recipients(
        &mut self,
        author: usize,
        counts: &mut SimFaultAndEventCounts,
    ) -> Vec<usize> {
        let mut seen = vec![false; self.ends.len().max(author + 1)];
        seen[author] = true;
        let mut unseen = seen.len() - 1;
        let mut next = vec![author];
        while let Some(node) = next.pop().filter(|_| unseen > 0) {
            for (peer, _) in self.ends.get(node).into_iter().flatten() {
                if !seen[*peer] && self.can_reach(node, *peer) {
                    seen[*peer] = true;
                    unseen -= 1;
                    next.push(*peer);
                }
            }
        }
        let mut reached: Vec<_> = (0..seen.len())
            .filter(|node| seen[*node] && *node != author)
            .collect();
        let loss = self.rates.loss;
        reached.retain(|_| {
            let lost = random::chance(&mut self.rng, loss);
            if lost {
                counts.record_fault(FaultKind::Loss);
            }
            !lost
        });
        reached
    }
}
