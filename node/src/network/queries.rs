//! Tracks in-progress Kademlia DHT queries.
//!
//! Invariants: each query is answered once. If too many are running, a new one immediately gets an
//! empty result, because the DHT is best-effort.

use std::collections::{BTreeSet, HashMap};

use libp2p::kad::{self, GetProvidersOk, QueryId, QueryResult, RecordKey};
use swarm_protocol::{Hash, NodeId};
use tokio::sync::oneshot;

use super::addresses::node_of;
use super::records::DhtProviderRecordStore;

/// The maximum number of concurrent DHT queries. Each contacts about twenty peers.
const QUERIES_MAX: usize = 256;

enum DhtQuery {
    Provide(oneshot::Sender<()>),
    Providers {
        found: BTreeSet<NodeId>,
        reply: oneshot::Sender<Vec<NodeId>>,
    },
}

/// The DHT queries in progress.
#[derive(Default)]
pub(super) struct DhtQueries {
    running: HashMap<QueryId, DhtQuery>,
}

type Kademlia = kad::Behaviour<DhtProviderRecordStore>;

impl DhtQueries {
    /// Announces in the DHT that this node has a blob or a job.
    pub(super) fn provide(&mut self, kad: &mut Kademlia, hash: Hash, done: oneshot::Sender<()>) {
        if self.is_full() {
            return;
        }
        match kad.start_providing(RecordKey::new(hash.as_bytes())) {
            Ok(query) => _ = self.running.insert(query, DhtQuery::Provide(done)),
            Err(error) => {
                tracing::debug!(blob = ?hash, "failed to announce the blob in the DHT: {error}")
            }
        }
    }

    /// Finds the nodes that have a blob.
    pub(super) fn providers(
        &mut self,
        kad: &mut Kademlia,
        hash: Hash,
        reply: oneshot::Sender<Vec<NodeId>>,
    ) {
        if !self.is_full() {
            let query = kad.get_providers(RecordKey::new(hash.as_bytes()));
            self.running.insert(
                query,
                DhtQuery::Providers {
                    found: BTreeSet::new(),
                    reply,
                },
            );
        }
    }

    /// Records a partial result of a DHT query, and completes the query if `last` is set.
    pub(super) fn on_progress(&mut self, id: QueryId, result: QueryResult, last: bool) {
        if let Some(DhtQuery::Providers { found, .. }) = self.running.get_mut(&id)
            && let QueryResult::GetProviders(Ok(GetProvidersOk::FoundProviders {
                providers, ..
            })) = result
        {
            found.extend(providers.iter().filter_map(node_of));
        }
        if last {
            self.finish(id);
        }
    }

    /// Sends a DHT query's result to the requester, unless it has stopped waiting.
    fn finish(&mut self, id: QueryId) {
        match self.running.remove(&id) {
            Some(DhtQuery::Provide(done)) => _ = done.send(()),
            Some(DhtQuery::Providers { found, reply }) => {
                _ = reply.send(found.into_iter().collect())
            }
            None => {}
        }
    }

    fn is_full(&self) -> bool {
        let full = self.running.len() >= QUERIES_MAX;
        if full {
            tracing::debug!("too many DHT queries; skipping this one");
        }
        full
    }
}
