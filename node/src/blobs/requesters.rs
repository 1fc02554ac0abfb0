//! The requests that wait for one blob. They decide where its fetch looks, how urgent it is, and
//! whether it is still needed.

use std::sync::Arc;

use parking_lot::Mutex;
use swarm_protocol::BlobFetchPriority;
use tokio::sync::{Notify, oneshot};

use super::{BlobSources, BlobUnavailable};

/// The requests for one blob, shared between the fetcher and the blob's fetch.
#[derive(Debug, Default)]
pub(super) struct BlobRequesters {
    /// In order of arrival. A request stays here after its requester has gone.
    requests: Mutex<Vec<BlobRequest>>,
    joined: Notify,
}

#[derive(Debug)]
struct BlobRequest {
    sources: Arc<BlobSources>,
    priority: BlobFetchPriority,
    reply: oneshot::Sender<Result<(), BlobUnavailable>>,
}

impl BlobRequesters {
    /// Adds a request. Dropping the returned receiver withdraws it.
    pub(super) fn join(
        &self,
        sources: Arc<BlobSources>,
        priority: BlobFetchPriority,
    ) -> oneshot::Receiver<Result<(), BlobUnavailable>> {
        let (reply, result) = oneshot::channel();
        self.requests.lock().push(BlobRequest {
            sources,
            priority,
            reply,
        });
        self.joined.notify_one();
        result
    }

    /// Waits until a request is added.
    pub(super) async fn joined(&self) {
        self.joined.notified().await;
    }

    /// Returns the highest priority among the requests that still wait, or `None` if none does.
    pub(super) fn priority(&self) -> Option<BlobFetchPriority> {
        self.requests
            .lock()
            .iter()
            .filter(|request| !request.reply.is_closed())
            .map(|request| request.priority)
            .min_by_key(|priority| *priority == BlobFetchPriority::Background)
    }

    /// Returns the sources of each request, except for the first `seen` requests.
    pub(super) fn sources_after(&self, seen: usize) -> Vec<Arc<BlobSources>> {
        let requests = self.requests.lock();
        let unseen = requests.iter().skip(seen);
        unseen.map(|request| Arc::clone(&request.sources)).collect()
    }

    /// Answers and removes all requests.
    pub(super) fn reply(&self, result: &Result<(), BlobUnavailable>) {
        for request in self.requests.lock().drain(..) {
            // The requester may have gone.
            let _ignored = request.reply.send(result.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priority_follows_the_requests_that_still_wait() {
        let requesters = BlobRequesters::default();
        let copy = requesters.join(Arc::default(), BlobFetchPriority::Background);
        let input = requesters.join(Arc::default(), BlobFetchPriority::Immediate);
        assert_eq!(requesters.priority(), Some(BlobFetchPriority::Immediate));
        drop(input);
        assert_eq!(requesters.priority(), Some(BlobFetchPriority::Background));
        drop(copy);
        assert_eq!(requesters.priority(), None);
    }
}
