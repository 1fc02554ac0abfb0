//! Blob management on this node: [`BlobFetcher`] downloads blobs, and `collector` removes unused
//! ones.
//!
//! Invariants:
//! - Concurrent requests for a blob share one fetch, except for small blobs that are fetched in a
//!   batch.
//! - Every fetch terminates: with the blob verified and synced to disk, or after no progress for
//!   [`FETCH_DEADLINE`], or when all requests for it have been dropped.
//! - A fetch has the highest priority among the requests that wait for it.
//! - `queue` limits concurrent fetches, and each request has only a few blobs queued at a time.
//!
//! Sources are tried in this order: nodes given in the request, nodes suggested by a source, DHT
//! providers, connected peers. The job's submitter is asked only for what the first two lack
//! (decision 0170).
//!
//! See also: `queue` chooses the next blob; `fetch` runs one fetch; `locate` finds blobs without
//! fetching them; `list` reads a long list in parts; `network` transfers the data; `swarm_store::Blobs` verifies and stores it.

mod batch;
mod candidates;
pub(crate) mod collector;
mod delta;
mod fetch;
mod list;
mod list_memory;
mod locate;
mod plan;
mod provider;
mod queue;
mod requesters;
mod sources;
#[cfg(test)]
mod tests;
mod transfer;

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use swarm_protocol::{BlobFetchPriority, Hash, NodeId, WantedBlobs, codec};
use swarm_store::{BlobError, BlobStore, OutOfSpace};
use tokio::sync::{mpsc, watch};

use crate::blocking::blocking;
use crate::network::Network;
use fetch::BlobFetchContext;
pub(crate) use list::{PagedList, ReadListError};
pub(crate) use list_memory::{ListMemoryLimit, ListTooLarge};
pub(crate) use provider::BlobAnnouncer;
use queue::{BlobFetchQueue, FetchPermitClass};
use requesters::BlobRequesters;
pub(crate) use sources::BlobSources;

/// How long a fetch may go without data before the requests for it fail.
pub(crate) const FETCH_DEADLINE: Duration = Duration::from_secs(30);
/// The maximum size of an encoded blob list, which matches the limit for job files.
pub(crate) const BLOB_LIST_BYTES_MAX: usize = swarm_jobfile::LIST_BYTES_MAX;
/// How many blobs of one request are fetched or queued at a time. This keeps a job with ten
/// thousand files from starving other requests, and more would only share the source's uplink.
const FETCH_CONCURRENCY: usize = 4;
/// The maximum number of blobs whose presence is checked directly on the async thread. Each check
/// is one file system call, usually served from cache.
const INLINE_CHECKS_MAX: usize = 16;
/// The capacity of the cache of decoded blob lists, which helps jobs that are submitted repeatedly.
const CACHED_LISTS_MAX: usize = 256;

/// The reason why a blob could not be fetched.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BlobUnavailable {
    /// No reachable node has the blob.
    #[error("no reachable node has {hash}")]
    NoSource {
        /// The hash of the requested blob.
        hash: Hash,
        /// Whether a node that the request named did not answer, so that the blob may become
        /// available when that node returns.
        has_offline_source: bool,
    },
    /// The blob does not fit in the local store.
    #[error("{hash} cannot be stored here: not enough space for more blobs")]
    OutOfSpace {
        /// The hash of the requested blob.
        hash: Hash,
        /// The limit that was reached.
        #[source]
        cause: OutOfSpace,
    },
    /// The blob could not be written to the local disk.
    #[error("{hash} cannot be stored here: {reason}")]
    Disk {
        /// The hash of the requested blob.
        hash: Hash,
        /// A human-readable description of the disk error.
        reason: String,
    },
    /// The node is stopping, or the fetch panicked.
    #[error("{hash} was not fetched: the node is stopping")]
    Stopping {
        /// The hash of the requested blob.
        hash: Hash,
    },
}

/// An error while fetching or checking the blobs of a job.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JobBlobFetchError {
    #[error(transparent)]
    Unavailable(#[from] BlobUnavailable),
    #[error("cannot read a blob of the job")]
    Read(#[from] BlobError),
    #[error("cannot decode the job's list of blobs")]
    Decode(#[from] codec::DecodeError),
    #[error("blob {hash} has {actual} bytes, but its reported length is {stated}")]
    WrongLength {
        hash: Hash,
        stated: u64,
        actual: u64,
    },
}

/// Fetches blobs from other nodes. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct BlobFetcher {
    context: BlobFetchContext,
    fetches: Arc<Mutex<BlobFetchTable>>,
    arrivals: mpsc::Sender<Hash>,
    /// A cache of jobs' decoded blob lists, newest first. Only short lists are cached.
    lists: Arc<Mutex<VecDeque<CachedBlobList>>>,
}

/// The hash of a blob list, and the hashes that it contains.
type CachedBlobList = (Hash, Vec<Hash>);

impl BlobFetcher {
    /// Creates the fetcher and the service that announces large blobs in the DHT. The caller must
    /// run that service under the supervisor.
    pub(crate) fn new(
        blobs: BlobStore,
        network: Network,
        linked: watch::Receiver<Vec<NodeId>>,
    ) -> (Self, BlobAnnouncer) {
        let stored = blobs.clone();
        tokio::task::spawn_blocking(move || {
            if let Err(error) = stored.index_earlier_blobs() {
                tracing::debug!(%error, "failed to list stored blobs");
            }
        });
        let (arrivals, provider) = BlobAnnouncer::new(blobs.clone(), network.clone());
        let (fetches, lists) = Default::default();
        (
            Self {
                context: BlobFetchContext {
                    blobs,
                    network,
                    linked,
                },
                fetches,
                arrivals,
                lists,
            },
            provider,
        )
    }

    /// Returns whether all these blobs are known to be stored locally, without blocking on the
    /// disk.
    pub(crate) fn has_locally(&self, wanted: &WantedBlobs) -> bool {
        match wanted {
            WantedBlobs::Blobs(hashes) => self.has_all(hashes),
            // Checking the blobs' lengths would need disk I/O.
            WantedBlobs::WithLengths(_) => false,
            WantedBlobs::JobBlobs(list) => {
                self.context.blobs.claim(*list)
                    && self.cached_list(list).is_some_and(|it| self.has_all(&it))
            }
        }
    }

    fn has_all(&self, hashes: &[Hash]) -> bool {
        hashes.len() <= INLINE_CHECKS_MAX
            && hashes.iter().all(|hash| self.context.blobs.claim(*hash))
    }

    fn cached_list(&self, list: &Hash) -> Option<Vec<Hash>> {
        self.lists
            .lock()
            .iter()
            .find(|(known, _)| known == list)
            .map(|(_, entries)| entries.clone())
    }

    /// Caches a decoded blob list, if it is short.
    pub(crate) fn cache_list(&self, list: Hash, entries: &[Hash]) {
        if entries.len() <= INLINE_CHECKS_MAX && self.cached_list(&list).is_none() {
            let mut lists = self.lists.lock();
            lists.push_front((list, entries.to_vec()));
            lists.truncate(CACHED_LISTS_MAX);
        }
    }

    /// Fetches any of these blobs that are missing locally, with the priority of blobs that are
    /// needed immediately.
    pub(crate) async fn ensure(
        &self,
        hashes: Vec<Hash>,
        from: &[NodeId],
    ) -> Result<(), BlobUnavailable> {
        self.ensure_from(hashes, from.into(), BlobFetchPriority::Immediate)
            .await
    }

    /// Fetches any of these blobs that are missing locally. Dropping the future stops the fetches
    /// that no other request waits for.
    pub(crate) async fn ensure_from(
        &self,
        hashes: Vec<Hash>,
        sources: BlobSources,
        priority: BlobFetchPriority,
    ) -> Result<(), BlobUnavailable> {
        let missing = self.context.missing(hashes).await;
        let missing = batch::fetch_batches(&self.context, missing, &sources, priority).await;
        let sources = Arc::new(sources);
        stream::iter(missing)
            .map(|hash| self.fetch(hash, Arc::clone(&sources), priority))
            .buffer_unordered(FETCH_CONCURRENCY)
            .try_collect()
            .await
    }

    /// Like [`Self::ensure_from`], for blobs whose lengths in bytes were reported by an untrusted
    /// node. Fails if an actual length differs.
    pub(crate) async fn ensure_lengths(
        &self,
        stated: Vec<(Hash, u64)>,
        sources: BlobSources,
        priority: BlobFetchPriority,
    ) -> Result<(), JobBlobFetchError> {
        let hashes = stated.iter().map(|(hash, _)| *hash).collect();
        let missing = self.context.missing(hashes).await;
        let missing = batch::fetch_batches(&self.context, missing, &sources, priority).await;
        let sources = Arc::new(sources);
        // Run every fetch to completion, so that none creates a partial file after the cleanup
        // below.
        let fetches =
            stream::iter(missing).map(|hash| self.fetch(hash, Arc::clone(&sources), priority));
        let fetched: Vec<_> = fetches.buffer_unordered(FETCH_CONCURRENCY).collect().await;
        let blobs = self.context.blobs.clone();
        blocking(move || {
            if let Some(error) = fetched.into_iter().find_map(Result::err) {
                // Delete partial downloads: by sending a few bytes, an untrusted node could make
                // this one reserve gigabytes of disk for a blob that never arrives.
                stated
                    .iter()
                    .for_each(|(hash, _)| blobs.discard_incomplete(*hash));
                return Err(error.into());
            }
            for (hash, stated) in stated {
                let actual = blobs.len(hash)?;
                if actual != stated {
                    return Err(JobBlobFetchError::WrongLength {
                        hash,
                        stated,
                        actual,
                    });
                }
            }
            Ok(())
        })
        .await
    }

    /// Fetches a blob list and every blob in it.
    pub(crate) async fn ensure_job(
        &self,
        list: Hash,
        sources: BlobSources,
        priority: BlobFetchPriority,
    ) -> Result<(), JobBlobFetchError> {
        batch::fetch_small_job(&self.context, list, &sources, priority).await;
        self.ensure_from(vec![list], sources.clone(), priority)
            .await?;
        let blobs = self.context.blobs.clone();
        let bytes = blocking(move || blobs.read(list, BLOB_LIST_BYTES_MAX as u64)).await?;
        let entries: Vec<Hash> = codec::decode(&bytes, BLOB_LIST_BYTES_MAX)?;
        self.cache_list(list, &entries);
        Ok(self.ensure_from(entries, sources, priority).await?)
    }

    /// Joins the fetch of a blob, which is queued unless it is running already.
    async fn fetch(
        &self,
        hash: Hash,
        sources: Arc<BlobSources>,
        priority: BlobFetchPriority,
    ) -> Result<(), BlobUnavailable> {
        let source = sources
            .in_order(&self.context.linked.borrow())
            .first()
            .copied();
        let result = {
            let mut fetches = self.fetches.lock();
            let result = fetches
                .pending
                .entry(hash)
                .or_default()
                .join(sources, priority);
            fetches
                .queue
                .push(hash, FetchPermitClass { priority, source });
            self.start_queued_fetches(&mut fetches);
            result
        };
        result
            .await
            .unwrap_or(Err(BlobUnavailable::Stopping { hash }))
    }

    fn start_queued_fetches(&self, BlobFetchTable { queue, pending }: &mut BlobFetchTable) {
        while let Some(hash) = queue.next() {
            let requesters = pending.get(&hash).filter(|it| it.priority().is_some());
            let Some(requesters) = requesters.cloned() else {
                pending.remove(&hash);
                queue.finish(hash);
                continue; // every requester of this blob has gone or has been answered
            };
            let this = self.clone();
            let context = self.context.clone();
            tokio::spawn(async move {
                // Spawn a nested task, so that a panic affects only this fetch.
                let result = tokio::spawn(fetch::fetch(context, hash, requesters)).await;
                let stopping = Some(Err(BlobUnavailable::Stopping { hash }));
                this.finish_fetch(hash, result.unwrap_or(stopping));
            });
        }
    }

    /// Answers the requests for a blob, unless its fetch was abandoned (`None`). A request that
    /// joined after that still has its entry in the queue, and starts a new fetch.
    fn finish_fetch(&self, hash: Hash, result: Option<Result<(), BlobUnavailable>>) {
        if matches!(result, Some(Ok(()))) {
            self.notify_stored(hash);
        }
        let mut fetches = self.fetches.lock();
        fetches.queue.finish(hash);
        if let Entry::Occupied(requesters) = fetches.pending.entry(hash) {
            if let Some(result) = &result {
                requesters.get().reply(result);
            }
            if requesters.get().priority().is_none() {
                requesters.remove();
            }
        }
        self.start_queued_fetches(&mut fetches);
    }

    /// Reports a newly stored blob, so that it can be announced in the DHT.
    pub(crate) fn notify_stored(&self, hash: Hash) {
        // If the queue is full, the announcer's next periodic scan of the blob store finds the blob
        // instead.
        let _dropped = self.arrivals.try_send(hash);
    }
}

/// Running and queued fetches, with the requests that wait for them.
#[derive(Debug, Default)]
struct BlobFetchTable {
    queue: BlobFetchQueue,
    pending: HashMap<Hash, Arc<BlobRequesters>>,
}
