//! Connects the tasks that serve calls to the client that has them.
//!
//! A client opens a *router* on its node, and submits jobs with the label [`ROUTER_LABEL`]. Each of
//! their tasks is a *server*: it opens a stream to that router, and runs one batch after another.
//!
//! Invariants:
//! - A stream has at most one batch without a result.
//! - Nothing here is stored or repeated. The client decides what becomes of a batch whose stream
//!   closes, once the server's task has its recorded outcome.
//!
//! See also: `runner::server` runs the batches; `network::call_streams` and `api::call_routers` carry
//! them; `runner::caller_socket` uses the same streams for locks and queues; decision 0226.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use swarm_protocol::{Hash, JobId, JobSpec};
use tokio::sync::mpsc;

/// The label whose value is the id of a job's router.
pub(crate) const ROUTER_LABEL: &str = "call-router";
/// The label whose value is the id of the router through which calls reach their caller's objects.
pub(crate) const SHARED_OBJECTS_LABEL: &str = "shared-objects";
/// Size limit of a batch, and of its result. Either fits in a frame between nodes.
pub(crate) const BATCH_BYTES_MAX: usize = 512 << 10;
/// Maximum number of streams to one node's routers. Each takes a permit for requests of peers, and
/// must leave some for blobs.
const STREAMS_MAX: usize = 256;
/// How many events may wait for a client before its servers do.
const EVENTS_MAX: usize = 16;

pub(crate) type RouterId = Hash;
/// Numbers the streams of one node.
pub(crate) type StreamNumber = u64;

/// A task's request for a stream.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ServerGreeting {
    pub(crate) router: RouterId,
    pub(crate) job: JobId,
    pub(crate) task: u32,
}

/// What a persistent worker has made of a batch that changed no file.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct BatchResult {
    pub(crate) exit_code: i32,
    pub(crate) outputs: BTreeMap<String, ByteBuf>,
    pub(crate) stdout: ByteBuf,
    pub(crate) stderr: ByteBuf,
    /// The change archive, which has only the access log.
    pub(crate) changes: Option<ByteBuf>,
    /// Whether the server ends now.
    pub(crate) is_last: bool,
}

/// What a router tells its client.
#[derive(Debug)]
pub(crate) enum RouterEvent {
    Opened(ServerGreeting),
    Finished(BatchResult),
    Closed,
}

/// The end of a stream that runs batches. Dropping either end closes the stream.
pub(crate) struct ServerEnd {
    pub(crate) batches: mpsc::Receiver<ByteBuf>,
    pub(crate) results: mpsc::Sender<BatchResult>,
}

/// The end of a stream that hands out batches.
pub(crate) struct RouterEnd {
    pub(crate) batches: mpsc::Sender<ByteBuf>,
    pub(crate) results: mpsc::Receiver<BatchResult>,
}

/// The routers of this node's clients. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct CallRouters(Arc<Mutex<RouterTable>>);

#[derive(Debug, Default)]
struct RouterTable {
    clients: HashMap<RouterId, mpsc::Sender<(StreamNumber, RouterEvent)>>,
    streams: HashMap<StreamNumber, (RouterId, mpsc::Sender<ByteBuf>)>,
    next_stream: StreamNumber,
}

/// One client's router. Dropping it closes its streams.
pub(crate) struct CallRouter {
    id: RouterId,
    routers: CallRouters,
}

/// The router that one of a job's labels names, if any.
pub(crate) fn router_of(job: &JobSpec, label: &str) -> Option<RouterId> {
    Hash::from_hex(job.options.labels.get(label)?).ok()
}

pub(crate) fn new_stream() -> (ServerEnd, RouterEnd) {
    let (batch_sender, batches) = mpsc::channel(1);
    let (result_sender, results) = mpsc::channel(1);
    let server = ServerEnd {
        batches,
        results: result_sender,
    };
    let router = RouterEnd {
        batches: batch_sender,
        results,
    };
    (server, router)
}

impl CallRouters {
    /// Opens a router. The node chooses its id, so that no client can take over another's servers.
    pub(crate) fn open(&self) -> (CallRouter, mpsc::Receiver<(StreamNumber, RouterEvent)>) {
        let id = Hash::of(&fastrand::u128(..).to_le_bytes());
        let (client, events) = mpsc::channel(EVENTS_MAX);
        self.0.lock().clients.insert(id, client);
        let routers = self.clone();
        (CallRouter { id, routers }, events)
    }

    /// Opens a stream, unless its router is closed or the node has too many.
    pub(crate) fn accept(&self, greeting: ServerGreeting) -> Option<ServerEnd> {
        let mut table = self.0.lock();
        if table.streams.len() >= STREAMS_MAX {
            return None;
        }
        let client = table.clients.get(&greeting.router)?.clone();
        let (server, router) = new_stream();
        let number = table.next_stream;
        table.next_stream += 1;
        table
            .streams
            .insert(number, (greeting.router, router.batches));
        drop(table);
        let (routers, mut results) = (self.clone(), router.results);
        tokio::spawn(async move {
            // A client that has gone needs no events, and its router closes the stream.
            let notify = async |event| drop(client.send((number, event)).await);
            notify(RouterEvent::Opened(greeting)).await;
            while let Some(result) = results.recv().await {
                notify(RouterEvent::Finished(result)).await;
            }
            routers.0.lock().streams.remove(&number);
            notify(RouterEvent::Closed).await;
        });
        Some(server)
    }
}

impl CallRouter {
    pub(crate) const fn id(&self) -> RouterId {
        self.id
    }

    /// Gives a server its next batch. Closes the stream instead if there is none, if it is too
    /// large, or if another is waiting.
    pub(crate) fn send(&self, number: StreamNumber, batch: Option<Vec<u8>>) {
        let streams = &mut self.routers.0.lock().streams;
        let Some((_, server)) = streams.get(&number).filter(|(id, _)| *id == self.id) else {
            return;
        };
        let batch = batch.filter(|it| it.len() <= BATCH_BYTES_MAX);
        if batch.is_none_or(|it| server.try_send(it.into()).is_err()) {
            streams.remove(&number);
        }
    }
}

impl Drop for CallRouter {
    fn drop(&mut self) {
        let mut table = self.routers.0.lock();
        table.clients.remove(&self.id);
        table.streams.retain(|_, (id, _)| *id != self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_its_own_router_reaches_a_server() {
        let routers = CallRouters::default();
        let ((own, mut events), (other, _other_events)) = (routers.open(), routers.open());
        let mut server = routers.accept(greeting_for(&own)).unwrap();
        let (number, _opened) = events.recv().await.unwrap();

        other.send(number, Some(b"foreign".into()));
        other.send(number, None);
        own.send(number, Some(b"own".into()));

        assert_eq!(server.batches.recv().await.unwrap(), b"own");
    }

    #[tokio::test]
    async fn closing_a_router_ends_its_streams_and_refuses_new_ones() {
        let routers = CallRouters::default();
        let (router, _events) = routers.open();
        let greeting = greeting_for(&router);
        let mut server = routers.accept(greeting).unwrap();

        drop(router);

        assert_eq!(server.batches.recv().await, None);
        assert!(routers.accept(greeting).is_none());
    }

    #[tokio::test]
    async fn oversized_batch_closes_the_stream() {
        let routers = CallRouters::default();
        let (router, mut events) = routers.open();
        let mut server = routers.accept(greeting_for(&router)).unwrap();
        let (number, _opened) = events.recv().await.unwrap();

        router.send(number, Some(vec![0; BATCH_BYTES_MAX + 1]));

        assert_eq!(server.batches.recv().await, None);
    }

    #[tokio::test]
    async fn ended_server_makes_room_for_another() {
        let routers = CallRouters::default();
        let (router, mut events) = routers.open();
        let accept = || routers.accept(greeting_for(&router));
        let mut servers = Vec::from_iter(std::iter::from_fn(accept));
        assert_eq!(servers.len(), STREAMS_MAX);

        servers.pop();
        while !matches!(events.recv().await, Some((_, RouterEvent::Closed))) {}

        assert!(accept().is_some());
    }

    fn greeting_for(router: &CallRouter) -> ServerGreeting {
        ServerGreeting {
            router: router.id(),
            job: JobId::from_bytes([1; 32]),
            task: 0,
        }
    }
}
