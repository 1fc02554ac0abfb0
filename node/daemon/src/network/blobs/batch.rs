//! Transfers many small blobs on one stream, since a stream per blob would cost more than the data
//! itself.
//!
//! Invariants:
//! - Data is verified just before it is sent, and the receiver must verify it again.
//! - A response covers at least one requested blob, and exceeds [`RESPONSE_BYTES`] by at most one
//!   blob.
//! - A background response yields to immediate uploads before it starts, and is shorter.

use serde_bytes::ByteBuf;
use swarm_protocol::{BlobFetchPriority, Hash, NodeId};
use swarm_store::{BlobStore, GROUP_BYTES};
use tokio::time::Instant;

use super::PeerTransferError;
use super::limits::TransferLimiter;
use super::uploads::{BlobUploadKind, BlobUploader, send};
use crate::blocking::blocking;
use crate::network::NetworkCounters;
use crate::network::peer_stream::PeerStream;
use crate::network::rpc::{PeerRequest, PeerResponseFrame, encode_frame, read_frame, write_frame};

/// The maximum number of blobs per batch request. Even a slow disk reads this many within a second
/// or two.
pub(crate) const BATCH_BLOBS_MAX: usize = 256;
/// A batch response ends with the blob that brings it to this size, since both sides hold it in
/// memory.
const RESPONSE_BYTES: usize = 4 << 20;
/// Replaces [`RESPONSE_BYTES`] for a background request, since a response cannot yield halfway.
const BACKGROUND_RESPONSE_BYTES: usize = 1 << 20;

/// Requests a batch of small blobs on a newly opened stream.
pub(in crate::network) async fn request_batch(
    mut stream: PeerStream,
    hashes: &[Hash],
    priority: BlobFetchPriority,
    mut limit: TransferLimiter,
    counters: &NetworkCounters,
) -> Result<Vec<Option<Vec<u8>>>, PeerTransferError> {
    let request = match priority {
        BlobFetchPriority::Immediate => PeerRequest::Blobs(hashes.to_vec()),
        BlobFetchPriority::Background => PeerRequest::BackgroundBlobs(hashes.to_vec()),
    };
    write_frame(&mut stream, &request).await?;
    let mut received = Vec::with_capacity(hashes.len());
    while received.len() < hashes.len() {
        match read_frame(&mut stream).await {
            Ok(Some(Ok(PeerResponseFrame::Blob(blob)))) => {
                let len = blob.as_ref().map_or(0, |bytes| bytes.len());
                limit.throttle(len).await;
                limit.gate.record_data(priority, len, Instant::now());
                counters.counts.lock().bytes_received += len as u64;
                received.push(blob.map(ByteBuf::into_vec));
            }
            Ok(None) => break,
            Ok(_) if received.is_empty() => return Err(PeerTransferError::Corrupt),
            Err(error) if received.is_empty() => return Err(error),
            _ => break, // the blobs so far are valid, so treat this as the end of the response
        }
    }
    Ok(received)
}

/// Serves a batch of small blobs. The response is empty if no upload permit is available.
pub(in crate::network) async fn serve_batch(
    stream: &mut PeerStream,
    peer: NodeId,
    hashes: Vec<Hash>,
    priority: BlobFetchPriority,
    uploads: &BlobUploader,
) -> Result<(), PeerTransferError> {
    if hashes.len() > BATCH_BLOBS_MAX {
        return Err(PeerTransferError::Oversized);
    }
    let response_bytes = match priority {
        BlobFetchPriority::Immediate => RESPONSE_BYTES,
        BlobFetchPriority::Background => {
            let lengths = uploads.lengths(hashes.clone()).await;
            if lengths.into_iter().flatten().any(|len| len <= GROUP_BYTES) {
                uploads.limits.wait_for_background_turn().await;
            }
            BACKGROUND_RESPONSE_BYTES
        }
    };
    if let Some(_permit) = uploads.try_acquire(BlobUploadKind::Batch, peer) {
        let blobs = uploads.blobs.clone();
        let response = blocking(move || encode_batch(&blobs, hashes, response_bytes)).await;
        let mut limit = uploads.limits.for_peer(peer);
        send(
            stream,
            &response,
            Some(priority),
            &mut limit,
            &uploads.counters,
        )
        .await?;
    }
    stream.close().await
}

fn encode_batch(blobs: &BlobStore, hashes: Vec<Hash>, response_bytes: usize) -> Vec<u8> {
    let mut response = Vec::new();
    for hash in hashes {
        // An unreadable blob is reported as missing, so that the peer tries other nodes.
        response.extend(encode_frame(&PeerResponseFrame::Blob(
            blobs.read(hash, GROUP_BYTES).ok().map(ByteBuf::from),
        )));
        if response.len() >= response_bytes {
            break;
        }
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_response_has_only_small_blobs_and_stops_at_the_size_limit() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = BlobStore::open(dir.path()).unwrap();
        let long = blobs.put(&vec![1; GROUP_BYTES as usize + 1]).unwrap();
        let short = blobs.put(b"short").unwrap();
        let elsewhere = Hash::of(b"elsewhere");
        let response = encode_batch(&blobs, vec![long, short, elsewhere], RESPONSE_BYTES);
        let blob =
            |bytes: Option<&[u8]>| encode_frame(&PeerResponseFrame::Blob(bytes.map(ByteBuf::from)));
        assert_eq!(
            response,
            [blob(None), blob(Some(b"short")), blob(None)].concat()
        );

        let group = blobs.put(&vec![2; GROUP_BYTES as usize]).unwrap();
        let response = encode_batch(&blobs, vec![group; BATCH_BLOBS_MAX], RESPONSE_BYTES);
        assert!(
            (RESPONSE_BYTES..RESPONSE_BYTES + 2 * GROUP_BYTES as usize).contains(&response.len())
        );
    }
}
