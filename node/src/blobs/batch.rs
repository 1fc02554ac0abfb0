//! Fetches many small blobs from one node with a few batch requests, before the rest are fetched
//! individually.
//!
//! Invariants: only data that matches a requested hash is stored; blobs that a node fails to send
//! correctly are left to individual fetches; the origin is asked last, except about a small job.

use std::sync::atomic::{AtomicBool, Ordering};

use futures::{StreamExt, stream};
use swarm_protocol::{BlobFetchPriority, Hash, NodeId, codec};
use swarm_store::BlobStore;
use tokio::time::timeout;

use super::BlobSources;
use super::candidates::ORIGIN_WAIT;
use super::fetch::BlobFetchContext;
use crate::blocking::blocking;
use crate::network::{BATCH_BLOBS_MAX, PeerTransferError};

/// The minimum number of blobs for a batch request. Fewer arrive just as quickly when fetched
/// individually.
const BATCH_BLOBS_MIN: usize = 16;
/// The number of concurrent batch requests, so that the next response arrives while the previous
/// one is synced to disk.
const CONCURRENT_BATCHES_MAX: usize = 3;
/// How many connected nodes that a background request does not name are asked before the origin.
const UNNAMED_SOURCES_MAX: usize = 8;

/// Batch-fetches blobs from each connected source in turn, and returns the hashes that are still
/// missing.
pub(super) async fn fetch_batches(
    context: &BlobFetchContext,
    mut wanted: Vec<Hash>,
    sources: &BlobSources,
    priority: BlobFetchPriority,
) -> Vec<Hash> {
    if wanted.len() < BATCH_BLOBS_MIN {
        return wanted;
    }
    if priority == BlobFetchPriority::Background {
        context.network.wait_for_background_turn().await;
    }
    for node in nodes_to_ask(context, sources, priority) {
        if wanted.len() < BATCH_BLOBS_MIN {
            break;
        }
        let source = BatchedBlobFetchPeer::new(context, node, priority);
        let batches: Vec<Vec<Hash>> = wanted
            .chunks(BATCH_BLOBS_MAX)
            .map(<[Hash]>::to_vec)
            .collect();
        let results = stream::iter(batches).map(|batch| source.fetch_batch(batch));
        wanted = results
            .buffer_unordered(CONCURRENT_BATCHES_MAX)
            .concat()
            .await;
    }
    wanted
}

/// Fetches a job's blob list and its few small blobs from the submitter, and stores them together.
/// Whatever does not arrive promptly is left to other fetches.
///
/// Fetching them individually would ask the other replicas first, which are just as early, and would
/// sync the list before it asks for the rest.
pub(super) async fn fetch_small_job(
    context: &BlobFetchContext,
    list: Hash,
    sources: &BlobSources,
    priority: BlobFetchPriority,
) {
    let is_linked = |node: &NodeId| context.linked.borrow().contains(node);
    let Some(origin) = sources.origin.filter(is_linked) else {
        return;
    };
    let origin = BatchedBlobFetchPeer::new(context, origin, priority);
    let mut received = origin.fetch_promptly(vec![list]).await;
    let Some(encoded_list) = received.first() else {
        return;
    };
    let entries: Vec<Hash> = codec::decode(encoded_list, encoded_list.len()).unwrap_or_default();
    let wanted = context.missing(entries).await;
    if wanted.len() < BATCH_BLOBS_MIN {
        received.extend(origin.fetch_promptly(wanted).await);
    }
    let blobs = context.blobs.clone();
    let stored = blocking(move || blobs.put_all(received.iter().map(Vec::as_slice))).await;
    if let Err(error) = stored {
        tracing::debug!(%error, "failed to store the blobs of a small job");
    }
}

/// Returns only nodes that are already connected, because dialling could delay the whole fetch for
/// a long time.
fn nodes_to_ask(
    context: &BlobFetchContext,
    sources: &BlobSources,
    priority: BlobFetchPriority,
) -> Vec<NodeId> {
    let linked = context.linked.borrow().clone();
    let mut nodes = sources.in_order(&linked);
    nodes.retain(|node| linked.contains(node));
    // The origin does not track who has its small blobs. A background fetch has time to ask the
    // nodes that may have run the tasks which read them.
    if priority == BlobFetchPriority::Background
        && let Some(origin) = nodes.pop_if(|last| Some(*last) == sources.origin)
    {
        let unnamed = linked.into_iter().filter(|node| {
            *node != origin && !sources.nodes.contains(node) && context.network.is_trusted(*node)
        });
        nodes.extend(unnamed.take(UNNAMED_SOURCES_MAX));
        nodes.push(origin);
    }
    nodes
}

/// A node that small blobs are requested from in batches.
struct BatchedBlobFetchPeer<'a> {
    context: &'a BlobFetchContext,
    node: NodeId,
    priority: BlobFetchPriority,
    /// Whether the node has sent any blob. Requests to one that has none need not yield.
    has_sent_data: AtomicBool,
    /// Set once the node has disconnected, stalled or sent corrupt data. It then gets no more
    /// requests.
    failed: AtomicBool,
}

impl<'a> BatchedBlobFetchPeer<'a> {
    const fn new(context: &'a BlobFetchContext, node: NodeId, priority: BlobFetchPriority) -> Self {
        Self {
            context,
            node,
            priority,
            has_sent_data: AtomicBool::new(false),
            failed: AtomicBool::new(false),
        }
    }

    /// Requests the `wanted` blobs from this source node, and returns the hashes that are still
    /// missing afterwards.
    async fn fetch_batch(&self, mut wanted: Vec<Hash>) -> Vec<Hash> {
        let mut missing = Vec::new();
        while !wanted.is_empty() && !self.failed.load(Ordering::Relaxed) {
            let network = &self.context.network;
            if self.priority == BlobFetchPriority::Background
                && self.has_sent_data.load(Ordering::Relaxed)
            {
                network.wait_for_background_turn().await;
            }
            // Another request may have fetched some of the blobs in the meantime.
            wanted = self.context.missing(wanted).await;
            if wanted.is_empty() {
                break;
            }
            let received = match network
                .fetch_small_blobs(self.node, &wanted, self.priority)
                .await
            {
                Ok(received) if received.is_empty() => break, // busy
                Ok(received) if self.verify(&wanted, &received) => received,
                _ => {
                    self.failed.store(true, Ordering::Relaxed);
                    break;
                }
            };
            let has_data = received.iter().any(Option::is_some);
            self.has_sent_data.fetch_or(has_data, Ordering::Relaxed);
            let later = wanted.split_off(received.len());
            let requested = std::mem::replace(&mut wanted, later);
            missing.extend(store(&self.context.blobs, requested, received).await);
        }
        missing.extend(wanted);
        missing
    }

    /// Returns those of the blobs that are missing locally, and that the node sends within
    /// [`ORIGIN_WAIT`].
    async fn fetch_promptly(&self, hashes: Vec<Hash>) -> Vec<Vec<u8>> {
        let wanted = self.context.missing(hashes).await;
        if wanted.is_empty() {
            return Vec::new();
        }
        let network = &self.context.network;
        let request = network.fetch_small_blobs(self.node, &wanted, self.priority);
        match timeout(ORIGIN_WAIT, request).await {
            Ok(Ok(received)) if self.verify(&wanted, &received) => {
                received.into_iter().flatten().collect()
            }
            _ => Vec::new(),
        }
    }

    fn verify(&self, requested: &[Hash], received: &[Option<Vec<u8>>]) -> bool {
        let is_wrong = |(hash, bytes): &(&Hash, &Option<Vec<u8>>)| {
            bytes.as_ref().is_some_and(|it| Hash::of(it) != **hash)
        };
        let wrong = requested.iter().zip(received).find(is_wrong);
        wrong.iter().for_each(|(hash, _)| {
            self.context
                .network
                .record_source_error(self.node, **hash, &PeerTransferError::Corrupt)
        });
        wrong.is_none()
    }
}

/// Stores the received blobs and returns the missing ones. On a disk error, returns all requested
/// hashes, so that their individual fetches report the error.
async fn store(
    blobs: &BlobStore,
    requested: Vec<Hash>,
    received: Vec<Option<Vec<u8>>>,
) -> Vec<Hash> {
    let blobs = blobs.clone();
    let store = move || match blobs.put_all(received.iter().flatten().map(Vec::as_slice)) {
        Ok(_) => requested
            .into_iter()
            .zip(&received)
            .filter(|(_, bytes)| bytes.is_none())
            .map(|(hash, _)| hash)
            .collect(),
        Err(error) => {
            tracing::debug!(%error, "failed to store a batch of small blobs");
            requested
        }
    };
    blocking(store).await
}

#[cfg(test)]
mod tests {
    use tokio::sync::watch;

    use super::*;
    use crate::network::tests::{NetworkTestNodeBuilder, TCP};

    #[tokio::test]
    async fn corrupt_batch_is_rejected_and_counted() {
        let node = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
        let context = BlobFetchContext {
            blobs: node.blobs.clone(),
            network: node.network.clone(),
            linked: watch::Sender::new(Vec::new()).subscribe(),
        };
        let peer = NodeId::from_bytes([2; 32]);
        let source = BatchedBlobFetchPeer::new(&context, peer, BlobFetchPriority::Immediate);
        let requested = [Hash::of(b"one"), Hash::of(b"two")];
        assert!(source.verify(&requested, &[Some(b"one".to_vec()), None]));
        assert!(!source.verify(
            &requested,
            &[Some(b"one".to_vec()), Some(b"other".to_vec())]
        ));
        assert_eq!(node.network.counts().sources_corrupt, 1);
    }
}
