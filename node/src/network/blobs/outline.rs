//! Transfers the outline of a blob, with which a downloader finds its chunk groups in similar blobs.
//!
//! The response is a [`PeerResponseFrame::OutlineFollows`], and then the outline.
//!
//! Invariant: the size of an outline follows from the blob's proven length, and no more is read.

use swarm_protocol::{BlobFetchPriority, BlobRef, Hash, NodeId};
use swarm_transfer::BlobOutline;

use super::PeerTransferError;
use super::uploads::{BlobUploadKind, BlobUploader, send};
use crate::blocking::blocking;
use crate::network::NetworkCounters;
use crate::network::peer_stream::PeerStream;
use crate::network::rpc::{PeerRequest, PeerResponseFrame, call, keep_alive_until, write_frame};

/// Requests an outline on a newly opened stream.
pub(in crate::network) async fn request_outline(
    mut stream: PeerStream,
    blob: BlobRef,
    counters: &NetworkCounters,
) -> Result<BlobOutline, PeerTransferError> {
    let response = call(&mut stream, &PeerRequest::BlobOutline(blob.hash)).await?;
    if !matches!(response, PeerResponseFrame::OutlineFollows) {
        return Err(PeerTransferError::NotFound);
    }
    let mut encoded = vec![0; BlobOutline::encoded_bytes(blob.len)];
    stream.read_exact(&mut encoded).await?;
    counters.counts.lock().bytes_received += encoded.len() as u64;
    BlobOutline::decode(encoded, blob.len).ok_or(PeerTransferError::Corrupt)
}

/// Serves an outline, unless the blob is missing or no upload permit is available.
pub(in crate::network) async fn serve_outline(
    stream: &mut PeerStream,
    peer: NodeId,
    hash: Hash,
    uploads: &BlobUploader,
) -> Result<(), PeerTransferError> {
    let permit = uploads.try_acquire(BlobUploadKind::Large, peer);
    let (blobs, is_permitted) = (uploads.blobs.clone(), permit.is_some());
    let read = blocking(move || is_permitted.then(|| blobs.outline(hash).ok())?);
    match keep_alive_until(stream, read).await? {
        Some(outline) => {
            write_frame(stream, &PeerResponseFrame::OutlineFollows).await?;
            let mut limit = uploads.limits.for_peer(peer);
            let priority = Some(BlobFetchPriority::Background);
            send(stream, &outline, priority, &mut limit, &uploads.counters).await?;
        }
        None => write_frame(stream, &PeerResponseFrame::Unknown).await?,
    }
    stream.close().await
}
