//! Remembers who recently downloaded which blob from this node, so that later downloaders can be
//! referred to them. Does no I/O.
//!
//! Invariant: the history is bounded and only a hint. Forgetting it costs bandwidth, never data.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use fixedbitset::FixedBitSet;
use swarm_protocol::{Hash, NodeId};
use swarm_store::GroupRange;
use tokio::time::Instant;

use super::SUGGESTED_SOURCES_MAX;

/// The maximum number of blobs whose downloaders are tracked, at about 300 bytes each.
const TRACKED_BLOBS_MAX: usize = 4096;
/// How long after a blob's last upload its downloaders are relied on to have what they were sent.
/// Later they are still suggested, but may have evicted it.
const SENT_GROUPS_RETENTION: Duration = Duration::from_secs(60);

/// The recent downloaders of each blob, and the chunk groups that were sent to them.
#[derive(Debug, Default)]
pub(super) struct RecentDownloaders {
    blobs: HashMap<Hash, BlobUploadHistory>,
    /// The keys of `blobs`, oldest first.
    order: VecDeque<Hash>,
}

#[derive(Debug, Default)]
struct BlobUploadHistory {
    /// Newest first.
    downloaders: VecDeque<NodeId>,
    sent_groups: FixedBitSet,
    last_sent_at: Option<Instant>,
}

impl RecentDownloaders {
    /// Registers `peer` as a downloader of a blob, and returns the other ones, newest first.
    pub(super) fn register(&mut self, hash: Hash, peer: NodeId) -> Vec<NodeId> {
        let downloaders = &mut self.history(hash).downloaders;
        downloaders.retain(|other| *other != peer);
        let others = downloaders.iter().copied().collect();
        downloaders.push_front(peer);
        downloaders.truncate(SUGGESTED_SOURCES_MAX);
        others
    }

    /// Returns whether `peer` should be able to get all these groups from other downloaders.
    pub(super) fn were_sent_to_others(
        &self,
        hash: Hash,
        groups: &GroupRange,
        peer: NodeId,
        now: Instant,
    ) -> bool {
        self.blobs.get(&hash).is_some_and(|history| {
            let was_sent = |group: u32| history.sent_groups.contains(group as usize);
            history.is_recent(now)
                && history.downloaders.iter().any(|other| *other != peer)
                && groups.clone().all(was_sent)
        })
    }

    pub(super) fn record_sent(&mut self, hash: Hash, groups: &GroupRange, now: Instant) {
        let history = self.history(hash);
        if !history.is_recent(now) {
            history.sent_groups.clear();
        }
        history.last_sent_at = Some(now);
        for group in groups.clone() {
            history.sent_groups.grow_and_insert(group as usize);
        }
    }

    fn history(&mut self, hash: Hash) -> &mut BlobUploadHistory {
        if !self.blobs.contains_key(&hash) {
            self.order.push_back(hash);
            if self.order.len() > TRACKED_BLOBS_MAX
                && let Some(oldest) = self.order.pop_front()
            {
                self.blobs.remove(&oldest);
            }
        }
        self.blobs.entry(hash).or_default()
    }
}

impl BlobUploadHistory {
    fn is_recent(&self, now: Instant) -> bool {
        self.last_sent_at
            .is_some_and(|at| now < at + SENT_GROUPS_RETENTION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    #[test]
    fn downloaders_are_tracked_per_blob_within_limits() {
        let mut downloaders = RecentDownloaders::default();
        let hash = Hash::of(b"wanted");
        assert_eq!(downloaders.register(hash, node(1)), []);
        assert_eq!(downloaders.register(Hash::of(b"other"), node(9)), []);
        assert_eq!(downloaders.register(hash, node(2)), [node(1)]);
        assert_eq!(downloaders.register(hash, node(1)), [node(2)]);
        for number in 3..100 {
            downloaders.register(hash, node(number));
        }
        let others = downloaders.register(hash, node(100));
        assert_eq!(others.len(), SUGGESTED_SOURCES_MAX);

        for number in 0..TRACKED_BLOBS_MAX {
            downloaders.register(Hash::of(&number.to_be_bytes()), node(1));
        }
        assert_eq!(downloaders.blobs.len(), TRACKED_BLOBS_MAX);
        assert_eq!(downloaders.register(hash, node(1)), []);
    }

    #[test]
    fn only_groups_recently_sent_to_another_node_count() {
        let mut downloaders = RecentDownloaders::default();
        let hash = Hash::of(b"wanted");
        let now = Instant::now();
        downloaders.register(hash, node(1));
        downloaders.record_sent(hash, &(2..4), now);
        assert!(downloaders.were_sent_to_others(hash, &(2..4), node(2), now));
        assert!(!downloaders.were_sent_to_others(hash, &(3..5), node(2), now));
        assert!(!downloaders.were_sent_to_others(hash, &(2..4), node(1), now));

        let later = now + SENT_GROUPS_RETENTION;
        assert!(!downloaders.were_sent_to_others(hash, &(2..4), node(2), later));
        downloaders.record_sent(hash, &(0..1), later);
        assert!(!downloaders.were_sent_to_others(hash, &(2..4), node(2), later));
    }
}
