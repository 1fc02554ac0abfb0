//! Streaming response bodies, generated with back-pressure while the client reads them.
//!
//! Invariant: an incomplete response is aborted, so that it cannot be mistaken for a complete one.

use std::io;

use axum::body::{Body, Bytes};
use swarm_protocol::{Hash, NodeId};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::blobs::{BlobResponseStreamer, BlobSlice};
use crate::handle::{NodeHandle, UserRequestError};

/// Why a streaming response ended early: an error, or `None` if the client disconnected.
pub(super) type StreamAborted = Option<UserRequestError>;

/// Sends the chunks of a streaming response body to a client.
#[derive(Clone)]
pub(super) struct StreamingResponseSender(mpsc::Sender<io::Result<Bytes>>);

impl StreamingResponseSender {
    /// Spawns a producer task and returns a response body that streams the chunks it sends.
    pub(super) fn body<M>(produce: impl FnOnce(Self) -> M) -> Body
    where
        M: Future<Output = Result<(), StreamAborted>> + Send + 'static,
    {
        let (sender, receiver) = mpsc::channel(2);
        let producer = produce(Self(sender.clone()));
        tokio::spawn(async move {
            if let Err(Some(error)) = producer.await {
                drop(sender.send(Err(io::Error::other(error))).await);
            }
        });
        Body::from_stream(ReceiverStream::new(receiver))
    }

    pub(super) async fn send(&self, chunk: impl Into<Bytes>) -> Result<(), StreamAborted> {
        self.0.send(Ok(chunk.into())).await.map_err(|_| None)
    }

    /// Sends a blob from byte `offset` on. `holders` are nodes that may have it.
    pub(super) async fn send_blob(
        &self,
        handle: &NodeHandle,
        hash: Hash,
        holders: Vec<NodeId>,
        offset: u64,
    ) -> Result<(), StreamAborted> {
        let slice = BlobSlice::new(hash, offset..u64::MAX);
        self.send_all(BlobResponseStreamer::open(handle, slice, holders).await?)
            .await
    }

    /// Sends the rest of an open blob.
    pub(super) async fn send_all(
        &self,
        mut reader: BlobResponseStreamer,
    ) -> Result<(), StreamAborted> {
        while let Some(chunk) = reader.next().await? {
            self.send(chunk).await?;
        }
        Ok(())
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.is_closed()
    }
}
