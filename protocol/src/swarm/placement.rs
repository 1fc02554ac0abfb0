//! Replica placement: which nodes store a key. It is a pure function of the key and the members, so
//! it needs no messages.
//!
//! Replicas are the nearest members by the Kademlia metric (Maymounkov and Mazières, 2002: XOR of
//! SHA-256 keys), computed as in libp2p so that a DHT query finds the same nodes. Their order, and
//! thus the arbiter, is chosen by rendezvous hashing (Thaler and Ravishankar, 1998), because XOR
//! distance alone skews the load threefold at 100 nodes.
//!
//! A member counts from its first contact, without damping. Otherwise a job that is submitted just
//! after the nodes have started would have the submitter as its only replica.
//!
//! Members that can reach all others take precedence. With two networks behind NAT and one public
//! machine, all nodes then agree on the arbiter, and every result reaches both networks. If no
//! member reaches all others, each side works on its own, as in a partition.

use std::collections::BTreeSet;

use sha2::{Digest, Sha256};

use crate::{Hash, JobId, NodeId, NodeRecord, ShardId};

/// The number of nodes that store each job, shard and module.
pub const REPLICATION_FACTOR: usize = 3;
/// Neighbours on each side of the ring. With two, the ring survives the loss of any one node, and
/// at least four nodes watch each.
const RING_NEIGHBOURS: usize = 2;
/// Neighbours across the ring. A node then has about ten links, and a thousand nodes are within
/// four or five hops of each other.
const CHORDS: usize = 3;

/// A point in the Kademlia key space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PlacementKey([u8; 32]);

impl PlacementKey {
    fn from_parts(parts: &[&[u8]]) -> Self {
        let mut hasher = Sha256::new();
        for part in parts {
            hasher.update(part);
        }
        Self(hasher.finalize().into())
    }

    /// The position of a node: SHA-256 of its `PeerId`, as in libp2p.
    pub fn of_node(node: NodeId) -> Self {
        Self::from_parts(&[&node.peer_id_bytes()])
    }

    /// The placement key of a job: SHA-256 of its id.
    pub fn of_job(job: JobId) -> Self {
        Self::from_parts(&[job.as_bytes()])
    }

    /// The placement key of a shard.
    pub fn of_shard(shard: ShardId) -> Self {
        Self::from_parts(&[
            shard.job.as_bytes(),
            &shard.stage.to_be_bytes(),
            &shard.number.to_be_bytes(),
        ])
    }

    /// The placement key of a blob.
    pub fn of_blob(hash: Hash) -> Self {
        Self::from_parts(&[b"blob ", hash.as_bytes()])
    }

    /// The placement key of all versions of a named module.
    pub fn of_module(name: &str) -> Self {
        Self::from_parts(&[b"module ", name.as_bytes()])
    }

    fn bit(&self, bit: usize) -> bool {
        self.0[bit / 8] >> (7 - bit % 8) & 1 == 1
    }

    fn prefix_u64(&self) -> u64 {
        self.0
            .first_chunk::<8>()
            .map_or(0, |head| u64::from_be_bytes(*head))
    }
}

/// A set of members, ordered by key: both a ring and a trie for XOR searches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembershipRing {
    members: Vec<(PlacementKey, NodeId)>,
    /// Members that cannot reach all others directly ([`NodeRecord::is_partially_connected`]).
    partially_connected: BTreeSet<NodeId>,
}

impl MembershipRing {
    /// Builds a ring from node ids.
    pub fn from_nodes(members: impl IntoIterator<Item = NodeId>) -> Self {
        let mut members: Vec<_> = members
            .into_iter()
            .map(|node| (PlacementKey::of_node(node), node))
            .collect();
        members.sort_unstable();
        Self {
            members,
            partially_connected: BTreeSet::new(),
        }
    }

    /// Builds a ring from node records, including their connectivity flags.
    pub fn of_records<'a>(records: impl IntoIterator<Item = &'a NodeRecord>) -> Self {
        let records: Vec<_> = records.into_iter().collect();
        let partially_connected = records
            .iter()
            .filter(|record| record.is_partially_connected)
            .map(|record| record.node)
            .collect();
        Self {
            partially_connected,
            ..Self::from_nodes(records.iter().map(|record| record.node))
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    /// Sets whether a member is only partially connected, and returns whether that changed.
    pub(crate) fn set_partially_connected(
        &mut self,
        node: NodeId,
        is_partially_connected: bool,
    ) -> bool {
        if is_partially_connected {
            self.partially_connected.insert(node)
        } else {
            self.partially_connected.remove(&node)
        }
    }

    /// Adds or removes a member, and returns whether the set changed.
    pub(crate) fn set(&mut self, node: NodeId, included: bool) -> bool {
        let entry = (PlacementKey::of_node(node), node);
        match (self.members.binary_search(&entry), included) {
            (Err(position), true) => self.members.insert(position, entry),
            (Ok(position), false) => drop(self.members.remove(position)),
            _ => return false,
        }
        true
    }

    /// Whether the node is in the ring.
    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.members
            .binary_search(&(PlacementKey::of_node(node), node))
            .is_ok()
    }

    /// Whether two nodes are next to each other on the ring.
    pub(crate) fn are_adjacent(&self, a: NodeId, b: NodeId) -> bool {
        let position = |node| {
            self.members
                .partition_point(|it| *it < (PlacementKey::of_node(node), node))
        };
        let between = position(a).abs_diff(position(b));
        between == 1 || between + 1 == self.members.len()
    }

    /// Iterates over all members by increasing XOR distance to `key`, treating the sorted keys as a
    /// binary trie.
    pub fn nearest(&self, key: PlacementKey) -> impl Iterator<Item = NodeId> + '_ {
        let mut ahead = vec![(&self.members[..], 0)];
        core::iter::from_fn(move || {
            loop {
                match ahead.pop()? {
                    ([], _) => {}
                    ([(_, node)], _) => return Some(*node),
                    (members, bit) => {
                        let (zeros, ones) =
                            members.split_at(members.partition_point(|(at, _)| !at.bit(bit)));
                        let (near, far) = if key.bit(bit) {
                            (ones, zeros)
                        } else {
                            (zeros, ones)
                        };
                        ahead.extend([(far, bit + 1), (near, bit + 1)]);
                    }
                }
            }
        })
    }

    /// Returns the [`REPLICATION_FACTOR`] members nearest to `key`, starting with the preferred
    /// arbiter. Fully connected members come first, so that nodes behind different NATs agree on
    /// the arbiter.
    pub fn replicas(&self, key: PlacementKey) -> Vec<NodeId> {
        let is_partially_connected = |node: &NodeId| self.partially_connected.contains(node);
        let others = self.nearest(key).filter(is_partially_connected);
        let nearest = self
            .nearest(key)
            .filter(|node| !is_partially_connected(node))
            .chain(others)
            .take(REPLICATION_FACTOR);
        let mut ranked: Vec<_> = nearest.collect();
        // Rendezvous hashing.
        ranked.sort_by_cached_key(|node| {
            (
                is_partially_connected(node),
                PlacementKey::from_parts(&[node.as_bytes(), &key.0]),
            )
        });
        ranked
    }

    /// The nodes to which `me` keeps links in a sparse swarm: the [`RING_NEIGHBOURS`] next ones on
    /// each side of the ring, which keep the graph connected, and [`CHORDS`] by rendezvous hashing,
    /// which keep its diameter small.
    pub(crate) fn neighbours(&self, me: NodeId) -> BTreeSet<NodeId> {
        let mine = PlacementKey::of_node(me);
        let (Ok(position) | Err(position)) = self.members.binary_search(&(mine, me));
        let (before, after) = self.members.split_at(position);
        let after = &after[usize::from(after.first().is_some_and(|(_, node)| *node == me))..];
        let up = after.iter().chain(before).take(RING_NEIGHBOURS);
        let down = before
            .iter()
            .rev()
            .chain(after.iter().rev())
            .take(RING_NEIGHBOURS);
        let mut neighbours: BTreeSet<_> = up.chain(down).map(|(_, node)| *node).collect();
        let mut chords: Vec<(u64, NodeId)> = Vec::with_capacity(CHORDS + 1);
        for (key, node) in &self.members {
            let weight = splitmix64(mine.prefix_u64() ^ key.prefix_u64());
            if *node == me
                || chords.len() == CHORDS && chords.last().is_some_and(|(most, _)| *most <= weight)
            {
                continue;
            }
            chords.insert(
                chords.partition_point(|(other, _)| *other <= weight),
                (weight, *node),
            );
            chords.truncate(CHORDS);
        }
        neighbours.extend(chords.into_iter().map(|(_, node)| node));
        neighbours
    }
}

/// The finalizer of splitmix64 (Steele, Lea and Flood, 2014): spreads values that differ in few
/// bits.
pub(super) const fn splitmix64(bits: u64) -> u64 {
    let bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(byte: u8) -> NodeId {
        NodeId::from_bytes([byte; 32])
    }

    #[test]
    fn replicas_do_not_depend_on_member_order() {
        let key = PlacementKey::of_job(JobId::from_bytes([7; 32]));
        let forward = MembershipRing::from_nodes((0..20).map(node));
        let backward = MembershipRing::from_nodes((0..20).rev().map(node));
        assert_eq!(forward.replicas(key), backward.replicas(key));
        assert_eq!(forward.replicas(key).len(), REPLICATION_FACTOR);
    }

    #[test]
    fn replicas_are_nearest_by_xor_distance() {
        let members: Vec<_> = (0..200).map(node).collect();
        let view = MembershipRing::from_nodes(members.clone());
        for number in 0..40 {
            let key = PlacementKey::of_shard(ShardId {
                job: JobId::from_bytes([3; 32]),
                stage: 0,
                number,
            });
            let distance = |node: &NodeId| {
                PlacementKey::of_node(*node)
                    .0
                    .iter()
                    .zip(key.0)
                    .map(|(a, b)| a ^ b)
                    .collect::<Vec<_>>()
            };
            let mut sorted = members.clone();
            sorted.sort_by_key(distance);
            let expected: BTreeSet<_> = sorted.into_iter().take(REPLICATION_FACTOR).collect();
            assert_eq!(
                view.replicas(key).into_iter().collect::<BTreeSet<_>>(),
                expected,
                "{number}"
            );
        }
    }

    #[test]
    fn incremental_updates_match_a_rebuilt_ring() {
        let mut view = MembershipRing::from_nodes((0..20).map(node));
        assert!(view.set(node(20), true) && !view.set(node(20), true));
        assert!(view.set(node(5), false) && !view.set(node(5), false));
        assert_eq!(
            view,
            MembershipRing::from_nodes((0..=20).filter(|byte| *byte != 5).map(node))
        );
    }

    #[test]
    fn neighbour_graph_has_small_degree_and_diameter() {
        let members: Vec<_> = (0..250).map(node).collect();
        let view = MembershipRing::from_nodes(members.clone());
        let mut links: std::collections::BTreeMap<_, BTreeSet<NodeId>> =
            std::collections::BTreeMap::new();
        for me in &members {
            for other in view.neighbours(*me) {
                assert_ne!(other, *me);
                links.entry(*me).or_default().insert(other);
                links.entry(other).or_default().insert(*me);
            }
        }
        assert!(links.values().all(|peers| (4..=24).contains(&peers.len())));
        let mut reached = BTreeSet::from([node(0)]);
        for _ in 0..6 {
            reached.extend(reached.clone().iter().flat_map(|node| links[node].clone()));
        }
        assert_eq!(reached.len(), members.len());
    }

    #[test]
    fn every_node_has_two_adjacent_nodes() {
        let view = MembershipRing::from_nodes((0..20).map(node));
        for me in (0..20).map(node) {
            assert_eq!(
                (0..20)
                    .filter(|other| view.are_adjacent(me, node(*other)))
                    .count(),
                2
            );
        }
    }

    #[test]
    fn small_ring_is_a_full_mesh() {
        for nodes in 0..6 {
            let view = MembershipRing::from_nodes((0..nodes).map(node));
            assert_eq!(view.neighbours(node(0)), (1..nodes).map(node).collect());
        }
    }

    #[test]
    fn removing_a_non_replica_keeps_placement() {
        let key = PlacementKey::of_job(JobId::from_bytes([9; 32]));
        let all = MembershipRing::from_nodes((0..20).map(node));
        let replicas = all.replicas(key);
        let non_replica = (0..20)
            .map(node)
            .find(|node| !replicas.contains(node))
            .expect("17 of the 20 nodes are not replicas");
        let fewer =
            MembershipRing::from_nodes((0..20).map(node).filter(|node| *node != non_replica));
        assert_eq!(fewer.replicas(key), replicas);
    }

    #[test]
    fn fully_connected_members_rank_first() {
        let mut view = MembershipRing::from_nodes((0..5).map(node));
        (1..5).for_each(|byte| assert!(view.set_partially_connected(node(byte), true)));
        for number in 0..40 {
            let replicas = view.replicas(PlacementKey::of_shard(ShardId {
                job: JobId::from_bytes([3; 32]),
                stage: 0,
                number,
            }));
            assert_eq!((replicas[0], replicas.len()), (node(0), REPLICATION_FACTOR));
        }
    }

    #[test]
    fn arbitration_is_spread_evenly() {
        let view = MembershipRing::from_nodes((0..10).map(node));
        let mut first = [0; 10];
        for number in 0..1000 {
            let shard = ShardId {
                job: JobId::from_bytes([1; 32]),
                stage: 0,
                number,
            };
            first[usize::from(view.replicas(PlacementKey::of_shard(shard))[0].as_bytes()[0])] += 1;
        }
        assert!(
            first.iter().all(|count| (20..300).contains(count)),
            "{first:?}"
        );
    }
}
