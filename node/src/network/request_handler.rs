//! Answers the requests of peers, within limits for each kind of peer.
//!
//! See also: `rpc` defines the requests and their frames.

use std::sync::Arc;

use serde_bytes::ByteBuf;
use swarm_protocol::admission::Invitation;
use swarm_protocol::{BlobFetchPriority, Event, Gossip, Hash, NodeId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::timeout;

use super::addresses::peer_of;
use super::blobs::{
    BatchRequest, BlobUploader, PeerTransferError, serve, serve_batch, serve_outline,
};
use super::call_streams::stand_in_for_server;
use super::commands::NetworkDriverCommand;
use super::gate::PeerAdmissionGate;
use super::peer_stream::PeerStream;
use super::rpc::{
    BlobPinHandoverRequest, LENGTH_REQUEST_BLOBS_MAX, PIN_REQUEST_BLOBS_MAX, PeerRequest,
    PeerResponseFrame, keep_alive_until, read_frame, write_frame,
};
use super::{LinkRoute, Network, clones, query_link_routes, transport};
use crate::call_routers::CallRouters;
use crate::core::commands::ProtocolCoreHandle;
use crate::live_logs::LiveTaskOutputRegistry;
use crate::machine_usage::measure_machine_usage;
use crate::worker_pools::WorkerPoolRenewals;

/// The limit on concurrent requests from trusted nodes, including blob transfers. Log requests may
/// long-poll for half a second.
const TRUSTED_REQUESTS_MAX: usize = 384;
/// The limit on concurrent requests from all volunteers combined.
pub(super) const VOLUNTEER_REQUESTS_MAX: usize = 128;

/// Serves requests from peers.
#[derive(Clone)]
pub(super) struct PeerRequestHandler {
    gate: PeerAdmissionGate,
    for_trusted: Arc<PeerRequestConcurrencyLimiter>,
    for_volunteers: Arc<PeerRequestConcurrencyLimiter>,
    live_logs: LiveTaskOutputRegistry,
    worker_pools: WorkerPoolRenewals,
    call_routers: CallRouters,
    /// The channel for requests in which a leaving peer asks this node to take over its pinned
    /// blobs (those exempt from garbage collection).
    pins: mpsc::Sender<BlobPinHandoverRequest>,
    driver: mpsc::WeakSender<NetworkDriverCommand>,
    core: ProtocolCoreHandle,
}

impl PeerRequestHandler {
    pub(super) fn new(
        network: &Network,
        uploads: BlobUploader,
        live_logs: LiveTaskOutputRegistry,
        worker_pools: WorkerPoolRenewals,
        pins: mpsc::Sender<BlobPinHandoverRequest>,
        core: ProtocolCoreHandle,
    ) -> Self {
        let pool = |permits, uploads| {
            Arc::new(PeerRequestConcurrencyLimiter {
                permits: Arc::new(Semaphore::new(permits)),
                uploads,
            })
        };
        let for_volunteers = pool(VOLUNTEER_REQUESTS_MAX, uploads.with_separate_permits());
        Self {
            gate: network.gate.clone(),
            for_trusted: pool(TRUSTED_REQUESTS_MAX, uploads),
            for_volunteers,
            live_logs,
            worker_pools,
            call_routers: network.call_routers.clone(),
            pins,
            driver: network.commands.downgrade(),
            core,
        }
    }

    /// Acquires a permit to serve one request from this peer. Returns `None` if the pool for its
    /// role is exhausted.
    pub(super) fn permit(&self, peer: NodeId) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.pool(peer).permits)
            .try_acquire_owned()
            .ok()
    }

    fn pool(&self, peer: NodeId) -> &PeerRequestConcurrencyLimiter {
        if self.gate.is_trusted(&peer_of(peer)) {
            &self.for_trusted
        } else {
            &self.for_volunteers
        }
    }

    /// Serves one request from a peer, and logs any failure.
    pub(super) async fn serve(self, stream: PeerStream, peer: NodeId) {
        if let Err(error) = self.handle_request(stream, peer).await {
            let cause = std::error::Error::source(&error).map(ToString::to_string);
            tracing::debug!(cause, "failed to serve a peer request: {error}");
        }
    }

    async fn handle_request(
        &self,
        mut stream: PeerStream,
        peer: NodeId,
    ) -> Result<(), PeerTransferError> {
        let is_trusted = self.gate.is_trusted(&peer_of(peer));
        let is_permanent = self.gate.is_permanent(&peer_of(peer));
        let uploads = &self.pool(peer).uploads;
        let reply = match read_frame(&mut stream).await? {
            Some(Ok(PeerRequest::LogChunk(request))) if is_trusted => PeerResponseFrame::LogChunk(
                self.live_logs
                    .next_chunk(&request)
                    .await
                    .map(|chunk| chunk.map(ByteBuf::from)),
            ),
            Some(Ok(PeerRequest::LiveAccesses(task))) if is_trusted => {
                PeerResponseFrame::LiveAccesses(self.live_logs.accesses(task).map(Box::new))
            }
            Some(Ok(PeerRequest::StageDownload(stage))) if is_trusted => {
                PeerResponseFrame::StageDownload(self.live_logs.downloads().progress(stage).await)
            }
            Some(Ok(PeerRequest::Runs(request))) if is_trusted => {
                PeerResponseFrame::Runs(self.live_logs.timeline(&request))
            }
            Some(Ok(PeerRequest::MachineUsage)) if is_trusted => {
                PeerResponseFrame::MachineUsage(measure_machine_usage().await)
            }
            Some(Ok(PeerRequest::RenewWorkerPool(pool))) if is_trusted => {
                self.worker_pools.renew(pool);
                PeerResponseFrame::WorkerPoolRenewed
            }
            Some(Ok(PeerRequest::ServeCalls(greeting))) if is_trusted => {
                match self.call_routers.accept(greeting) {
                    Some(server) => return stand_in_for_server(stream, server).await,
                    None => PeerResponseFrame::Unknown,
                }
            }
            Some(Ok(PeerRequest::Pins { blobs, keep }))
                if self.gate.may_store_for(&peer_of(peer)) =>
            {
                PeerResponseFrame::Pins(
                    self.handle_pin_request(&mut stream, peer, blobs, keep)
                        .await?,
                )
            }
            Some(Ok(PeerRequest::Invite(invitation))) if is_permanent => {
                let invited = self
                    .gate
                    .invite(Invitation {
                        sponsor: Some(peer),
                        ..invitation
                    })
                    .await;
                invited.map_or(PeerResponseFrame::Unknown, |()| PeerResponseFrame::Invited)
            }
            Some(Ok(PeerRequest::RevokeInvitations)) if is_permanent => self
                .gate
                .revoke_invitations()
                .await
                .map_or(PeerResponseFrame::Unknown, |()| PeerResponseFrame::Revoked),
            Some(Ok(PeerRequest::IndependentLinks)) if is_trusted => {
                let driver = self
                    .driver
                    .upgrade()
                    .ok_or(PeerTransferError::NotConnected)?;
                let mut routes = query_link_routes(&driver).await;
                routes.retain(|_, route| *route != LinkRoute::Relayed(peer));
                PeerResponseFrame::IndependentLinks(routes.into_keys().collect())
            }
            Some(Ok(PeerRequest::Left { incarnation })) => {
                let gossip = Gossip::Left { incarnation };
                let sent = self.core.send(Event::Gossip { from: peer, gossip }).await;
                sent.map_or(PeerResponseFrame::Unknown, |()| {
                    PeerResponseFrame::LeftConfirmed
                })
            }
            Some(Ok(PeerRequest::Blob(hash))) => {
                return serve(&mut stream, peer, hash, uploads).await;
            }
            Some(Ok(PeerRequest::Blobs(hashes))) => {
                let request = BatchRequest::new(hashes, BlobFetchPriority::Immediate);
                return serve_batch(&mut stream, peer, request.uncompressed(), uploads).await;
            }
            Some(Ok(PeerRequest::BackgroundBlobs(hashes))) => {
                let request = BatchRequest::new(hashes, BlobFetchPriority::Background);
                return serve_batch(&mut stream, peer, request.uncompressed(), uploads).await;
            }
            Some(Ok(PeerRequest::CompressibleBlobs { hashes, priority })) => {
                let request = BatchRequest::new(hashes, priority);
                return serve_batch(&mut stream, peer, request, uploads).await;
            }
            Some(Ok(PeerRequest::BlobSketch(hash))) if is_trusted => {
                PeerResponseFrame::BlobSketch(uploads.sketch(hash).await.map(|it| it.0))
            }
            Some(Ok(PeerRequest::BlobOutline(hash))) if is_trusted => {
                return serve_outline(&mut stream, peer, hash, uploads).await;
            }
            Some(Ok(PeerRequest::BlobLengths(hashes)))
                if is_trusted && hashes.len() <= LENGTH_REQUEST_BLOBS_MAX =>
            {
                PeerResponseFrame::BlobLengths(uploads.lengths(hashes).await)
            }
            Some(Ok(PeerRequest::CloneBridge { begins })) => {
                let check =
                    transport::handshake_with_clone(stream.into_inner(), begins, &self.gate);
                return timeout(clones::CLONE_CHECK_TIMEOUT, check)
                    .await
                    .map_err(|_| PeerTransferError::Timeout)?
                    .map_err(PeerTransferError::Stream);
            }
            Some(_) => PeerResponseFrame::Unknown,
            None => return Ok(()),
        };
        write_frame(&mut stream, &reply).await?;
        stream.close().await
    }

    /// Forwards a pin request to the blob collector.
    async fn handle_pin_request(
        &self,
        stream: &mut PeerStream,
        requester: NodeId,
        blobs: Vec<Hash>,
        keep: bool,
    ) -> Result<Vec<bool>, PeerTransferError> {
        if blobs.len() > PIN_REQUEST_BLOBS_MAX {
            return Err(PeerTransferError::Oversized);
        }
        let (reply, result) = oneshot::channel();
        // If no blob collector is running, the reply channel is dropped and the wait below fails.
        let _ignored = self
            .pins
            .send(BlobPinHandoverRequest {
                requester,
                blobs,
                keep,
                reply,
            })
            .await;
        let pinned = keep_alive_until(stream, result).await?;
        pinned.map_err(|_| PeerTransferError::MissingGroups)
    }
}

/// The request and upload permits for all peers with one role (trusted or volunteer).
struct PeerRequestConcurrencyLimiter {
    permits: Arc<Semaphore>,
    uploads: BlobUploader,
}
