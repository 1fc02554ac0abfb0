//! Carries the stream between a server and its router from one node to another.
//!
//! After the request, batches and results alternate. Whichever side fails or ends drops the stream,
//! which closes the other side's end too.
//!
//! See also: `call_routers` has the two ends.

use swarm_protocol::NodeId;

use super::Network;
use super::blobs::PeerTransferError;
use super::peer_stream::PeerStream;
use super::rpc::{
    PeerRequest, PeerResponseFrame, call, keep_alive_until, read_response, write_frame,
};
use crate::call_routers::{CallRouters, RouterEnd, ServerEnd, ServerGreeting, new_stream};

impl Network {
    /// The routers of this node's clients.
    pub(crate) const fn call_routers(&self) -> &CallRouters {
        &self.call_routers
    }

    /// Opens a stream to a router on this or another node. Returns `None` if that is unreachable,
    /// closed, or on a node of an older version.
    pub(crate) async fn connect_to_router(
        &self,
        at: NodeId,
        greeting: ServerGreeting,
    ) -> Option<ServerEnd> {
        if at == self.me {
            return self.call_routers.accept(greeting);
        }
        let (mut stream, guard) = self.open_stream(at).await.ok()?;
        let response = call(&mut stream, &PeerRequest::ServeCalls(greeting)).await;
        let Ok(PeerResponseFrame::RouterConnected) = response else {
            return None;
        };
        let (server, router) = new_stream();
        tokio::spawn(async move {
            if let Err(error) = stand_in_for_router(stream, router).await {
                tracing::debug!(%error, "the stream to a call router has ended");
            }
            drop(guard);
        });
        Some(server)
    }
}

/// Runs on the router's node, for a server on the peer.
pub(super) async fn stand_in_for_server(
    mut stream: PeerStream,
    mut server: ServerEnd,
) -> Result<(), PeerTransferError> {
    write_frame(&mut stream, &PeerResponseFrame::RouterConnected).await?;
    loop {
        let batch = tokio::select! {
            batch = server.batches.recv() => batch,
            // A server that has no batch sends nothing but the end of the stream.
            _ = read_response(&mut stream) => None,
        };
        let Some(batch) = batch else {
            return stream.close().await;
        };
        write_frame(&mut stream, &PeerResponseFrame::Batch(batch)).await?;
        let PeerResponseFrame::BatchResult(result) = read_response(&mut stream).await? else {
            return Err(PeerTransferError::Corrupt);
        };
        if server.results.send(result).await.is_err() {
            return Ok(());
        }
    }
}

/// Runs on the server's node, for the router on the peer.
async fn stand_in_for_router(
    mut stream: PeerStream,
    mut router: RouterEnd,
) -> Result<(), PeerTransferError> {
    loop {
        let frame = tokio::select! {
            frame = read_response(&mut stream) => frame?,
            () = router.batches.closed() => break,
        };
        let PeerResponseFrame::Batch(batch) = frame else {
            return Err(PeerTransferError::Corrupt);
        };
        if router.batches.send(batch).await.is_err() {
            break;
        }
        let Some(result) = keep_alive_until(&mut stream, router.results.recv()).await? else {
            break;
        };
        write_frame(&mut stream, &PeerResponseFrame::BatchResult(result)).await?;
    }
    stream.close().await
}
