//! Finds the length and the holders of blobs without downloading them.
//!
//! Invariant: only trusted nodes are asked, because nothing verifies their answers, and because a
//! hash is enough to fetch a blob.

use std::collections::BTreeMap;

use futures::future::join_all;
use swarm_protocol::{BlobRef, Hash, NodeId};

use super::{BlobFetcher, BlobUnavailable};
use crate::blocking::blocking;
use crate::network::LENGTH_REQUEST_BLOBS_MAX;

/// The state of one call to [`BlobFetcher::locate`].
struct BlobSearch<'a> {
    fetcher: &'a BlobFetcher,
    /// Sorted and distinct.
    hashes: Vec<Hash>,
    found: BTreeMap<Hash, (BlobRef, Vec<NodeId>)>,
    asked: Vec<NodeId>,
    unreachable: Vec<NodeId>,
}

impl BlobFetcher {
    /// Returns the length of each distinct blob and some trusted nodes that have it, sorted by
    /// hash. The local node is among them if it has the blob.
    ///
    /// The connected nodes in `from` are asked about every blob. Other nodes are asked only about
    /// blobs that those lack.
    ///
    /// # Errors
    ///
    /// [`BlobUnavailable::NoSource`] for the first blob that no node has. Nothing is retried.
    pub(crate) async fn locate(
        &self,
        hashes: Vec<Hash>,
        from: &[NodeId],
    ) -> Result<Vec<(BlobRef, Vec<NodeId>)>, BlobUnavailable> {
        let mut search = self.search_among(hashes, from).await;
        while let Some(&hash) = search.missing().first() {
            let others = self.context.find_sources(hash).await;
            search.ask(&others, &search.missing()).await;
            if !search.found.contains_key(&hash) {
                let has_offline_source = search.unreachable.iter().any(|node| from.contains(node));
                return Err(BlobUnavailable::NoSource {
                    hash,
                    has_offline_source,
                });
            }
        }
        Ok(search.found.into_values().collect())
    }

    /// Returns some holders of those blobs that are on this node, on `from` or on a connected node.
    pub(crate) async fn locate_available(
        &self,
        hashes: Vec<Hash>,
        from: &[NodeId],
    ) -> BTreeMap<Hash, Vec<NodeId>> {
        let mut search = self.search_among(hashes, from).await;
        let connected = self.context.linked.borrow().clone();
        search.ask(&connected, &search.missing()).await;
        search
            .found
            .into_iter()
            .map(|(hash, (_, holders))| (hash, holders))
            .collect()
    }

    async fn search_among(&self, mut hashes: Vec<Hash>, from: &[NodeId]) -> BlobSearch<'_> {
        hashes.sort_unstable();
        hashes.dedup();
        let mut search = BlobSearch {
            fetcher: self,
            hashes: hashes.clone(),
            found: BTreeMap::new(),
            asked: vec![self.context.network.node()],
            unreachable: Vec::new(),
        };
        search.check_local_store().await;
        let mut connected = self.context.linked.borrow().clone();
        connected.retain(|node| from.contains(node));
        search.ask(&connected, &hashes).await;
        search.ask(from, &search.missing()).await;
        search
    }
}

impl BlobSearch<'_> {
    fn missing(&self) -> Vec<Hash> {
        let hashes = self.hashes.iter().copied();
        hashes
            .filter(|hash| !self.found.contains_key(hash))
            .collect()
    }

    async fn check_local_store(&mut self) {
        let context = &self.fetcher.context;
        let blobs = context.blobs.clone();
        let hashes = self.hashes.clone();
        let stored: Vec<BlobRef> = blocking(move || {
            let claimed = hashes.into_iter().filter(|hash| blobs.claim(*hash));
            claimed
                .filter_map(|hash| blobs.len(hash).ok().map(|len| BlobRef { hash, len }))
                .collect()
        })
        .await;
        self.record(context.network.node(), stored);
    }

    /// Concurrently asks those of `nodes` that are trusted and have not been asked before.
    async fn ask(&mut self, nodes: &[NodeId], hashes: &[Hash]) {
        let network = &self.fetcher.context.network;
        let mut queries = Vec::new();
        for &node in nodes {
            if network.is_trusted(node) && !self.asked.contains(&node) {
                self.asked.push(node);
                queries.push(async move {
                    let mut stored = Vec::new();
                    for chunk in hashes.chunks(LENGTH_REQUEST_BLOBS_MAX) {
                        match network.query_stored_blobs(node, chunk).await {
                            Ok(blobs) => stored.extend(blobs),
                            Err(error) => return (node, Err(error)),
                        }
                    }
                    (node, Ok(stored))
                });
            }
        }
        for (node, answer) in join_all(queries).await {
            match answer {
                Ok(stored) => self.record(node, stored),
                Err(error) => {
                    tracing::debug!(?node, %error, "failed to query the lengths of blobs");
                    self.unreachable.push(node);
                }
            }
        }
    }

    fn record(&mut self, holder: NodeId, stored: Vec<BlobRef>) {
        for blob in stored {
            let (known, holders) = self.found.entry(blob.hash).or_insert((blob, Vec::new()));
            // A different length means that one of the copies is damaged.
            if *known == blob {
                holders.push(holder);
            }
        }
    }
}
