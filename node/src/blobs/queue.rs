//! The fetch queue, which decides which blob is fetched next. Does no I/O.
//!
//! Invariants:
//! - Neither one source nor background fetches can take all permits ([`FairSemaphore`]). So a slow
//!   source delays only its own blobs, and prefetching job inputs never delays a blob that is
//!   needed immediately.
//! - Of all blobs that are eligible to start, the one that has waited longest starts first.
//!
//! A request for thousands of blobs queues only a few at a time, so it cannot starve a small
//! request to the same source.

use std::collections::{HashMap, VecDeque};

use swarm_protocol::{BlobFetchPriority, Hash, NodeId};

use crate::network::FairSemaphore;

/// The number of concurrent fetches per priority, across all sources. Each fetch may hold 2 MiB in
/// memory.
const PERMITS_PER_PRIORITY: usize = 48;

/// The priority and source that determine which permits a queued fetch competes for.
#[derive(Clone, Copy, Debug)]
pub(super) struct FetchPermitClass {
    pub(super) priority: BlobFetchPriority,
    /// The node that is tried first, or `None` if the request suggested no source.
    pub(super) source: Option<NodeId>,
}

/// Queued blobs, and those that are being fetched.
#[derive(Debug)]
pub(super) struct BlobFetchQueue {
    /// Queued fetches, oldest first.
    waiting: VecDeque<(Hash, FetchPermitClass)>,
    /// One pool of fetch permits per priority.
    permits: [FairSemaphore<Option<NodeId>>; 2],
    running: HashMap<Hash, FetchPermitClass>,
}

impl Default for BlobFetchQueue {
    fn default() -> Self {
        let permits = [(); 2].map(|()| FairSemaphore::new(PERMITS_PER_PRIORITY));
        Self {
            waiting: VecDeque::new(),
            permits,
            running: HashMap::new(),
        }
    }
}

impl BlobFetchQueue {
    /// Queues a blob. The same blob may already be queued or running, and is then returned again
    /// after that fetch has finished.
    pub(super) fn push(&mut self, hash: Hash, key: FetchPermitClass) {
        self.waiting.push_back((hash, key));
    }

    /// Takes the next blob to fetch, if any. It counts as running until [`Self::finish`] is called.
    pub(super) fn next(&mut self) -> Option<Hash> {
        let can_start = |(hash, key): &(Hash, FetchPermitClass)| {
            !self.running.contains_key(hash)
                && self.permits[key.priority as usize].can_acquire(&key.source)
        };
        let first = self.waiting.iter().position(can_start)?;
        let (hash, key) = self.waiting.remove(first)?;
        self.permits[key.priority as usize].acquire(key.source);
        self.running.insert(hash, key);
        Some(hash)
    }

    /// Releases the permit of a finished fetch.
    pub(super) fn finish(&mut self, hash: Hash) {
        if let Some(key) = self.running.remove(&hash) {
            self.permits[key.priority as usize].release(&key.source);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queues `count` blobs from one source.
    fn push_many(
        queue: &mut BlobFetchQueue,
        priority: BlobFetchPriority,
        source: u8,
        count: usize,
    ) -> Vec<Hash> {
        let key = FetchPermitClass {
            priority,
            source: Some(NodeId::from_bytes([source; 32])),
        };
        let blobs: Vec<_> = (0..count)
            .map(|it| Hash::of(format!("{key:?} {it}").as_bytes()))
            .collect();
        blobs.iter().for_each(|hash| queue.push(*hash, key));
        blobs
    }

    fn start_all(queue: &mut BlobFetchQueue) -> Vec<Hash> {
        std::iter::from_fn(|| queue.next()).collect()
    }

    #[test]
    fn slow_sources_and_background_fetches_do_not_block_others() {
        let mut queue = BlobFetchQueue::default();
        for source in 0..20 {
            push_many(&mut queue, BlobFetchPriority::Background, source, 100);
        }
        assert!(start_all(&mut queue).len() < PERMITS_PER_PRIORITY);
        let input = push_many(&mut queue, BlobFetchPriority::Background, 100, 1);
        let output = push_many(&mut queue, BlobFetchPriority::Immediate, 0, 1);
        assert_eq!(start_all(&mut queue), [input, output].concat());
    }

    #[test]
    fn blob_raised_to_immediate_priority_skips_the_queue_and_is_fetched_once() {
        let mut queue = BlobFetchQueue::default();
        let mut inputs = push_many(&mut queue, BlobFetchPriority::Background, 1, 100);
        let mut running = start_all(&mut queue);
        let needed = inputs.pop().unwrap();
        queue.push(
            needed,
            FetchPermitClass {
                priority: BlobFetchPriority::Immediate,
                source: None,
            },
        );
        assert_eq!(start_all(&mut queue), [needed]);
        while let Some(hash) = running.pop() {
            assert_eq!(
                hash,
                inputs.remove(inputs.iter().position(|it| *it == hash).unwrap())
            );
            queue.finish(hash);
            running.extend(start_all(&mut queue));
        }
        assert_eq!(inputs, []);
        queue.finish(needed);
        assert_eq!(
            queue.next(),
            Some(needed),
            "the duplicate queue entry is returned only after the first fetch finished"
        );
        queue.finish(needed);
        assert!(queue.waiting.is_empty() && queue.permits.iter().all(FairSemaphore::is_empty));
    }
}
