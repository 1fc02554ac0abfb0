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
use super::uploads::{BlobUploadKind, BlobUploader, is_worth_compressing, send};
use crate::blocking::blocking;
use crate::network::NetworkCounters;
use crate::network::peer_stream::PeerStream;
use crate::network::rpc::{
    FRAME_BYTES_MAX, PeerRequest, PeerResponseFrame, encode_frame, read_frame, write_frame,
};

/// The maximum number of blobs per batch request. Even a slow disk reads this many within a second
/// or two.
pub(crate) const BATCH_BLOBS_MAX: usize = 256;
/// A batch response ends with the blob that brings it to this size, since both sides hold it in
/// memory.
const RESPONSE_BYTES: usize = 4 << 20;
/// Replaces [`RESPONSE_BYTES`] for a background request, since a response cannot yield halfway.
const BACKGROUND_RESPONSE_BYTES: usize = 1 << 20;
/// Blobs are compressed together until they have this size. With one more, they still fit in a frame.
const COMPRESSED_RUN_BYTES: usize = FRAME_BYTES_MAX / 2;

/// The contents of some blobs, with `None` for those that are missing or too large.
type BlobContents = Vec<Option<Vec<u8>>>;

/// A request for small blobs.
#[derive(Clone)]
pub(in crate::network) struct BatchRequest {
    hashes: Vec<Hash>,
    priority: BlobFetchPriority,
    may_compress: bool,
}

impl BatchRequest {
    pub(in crate::network) const fn new(hashes: Vec<Hash>, priority: BlobFetchPriority) -> Self {
        Self {
            hashes,
            priority,
            may_compress: true,
        }
    }

    /// The same request, from or to a node of version 0.2.0.
    pub(in crate::network) fn uncompressed(self) -> Self {
        Self {
            may_compress: false,
            ..self
        }
    }
}

impl From<BatchRequest> for PeerRequest {
    fn from(request: BatchRequest) -> Self {
        let hashes = request.hashes;
        match (request.may_compress, request.priority) {
            (true, priority) => Self::CompressibleBlobs { hashes, priority },
            (false, BlobFetchPriority::Immediate) => Self::Blobs(hashes),
            (false, BlobFetchPriority::Background) => Self::BackgroundBlobs(hashes),
        }
    }
}

/// Requests a batch of small blobs on a newly opened stream.
pub(in crate::network) async fn request_batch(
    mut stream: PeerStream,
    request: BatchRequest,
    mut limit: TransferLimiter,
    counters: &NetworkCounters,
) -> Result<BlobContents, PeerTransferError> {
    let (count, priority) = (request.hashes.len(), request.priority);
    write_frame(&mut stream, &PeerRequest::from(request)).await?;
    let mut received = Vec::with_capacity(count);
    while received.len() < count {
        match read_blobs(&mut stream, count - received.len()).await {
            Ok(Some((blobs, len))) => {
                limit.throttle(len).await;
                limit.gate.record_data(priority, len, Instant::now());
                counters.counts.lock().bytes_received += len as u64;
                received.extend(blobs);
            }
            Err(error) if received.is_empty() => return Err(error),
            // After an error, the blobs so far are valid, so it counts as the end of the response.
            Ok(None) | Err(_) => break,
        }
    }
    Ok(received)
}

/// Returns the blobs of the next frame, and how many bytes they took in it.
async fn read_blobs(
    stream: &mut PeerStream,
    count_max: usize,
) -> Result<Option<(BlobContents, usize)>, PeerTransferError> {
    match read_frame(stream).await? {
        None => Ok(None),
        Some(Ok(PeerResponseFrame::Blob(blob))) => {
            let len = blob.as_ref().map_or(0, |bytes| bytes.len());
            Ok(Some((vec![blob.map(ByteBuf::into_vec)], len)))
        }
        Some(Ok(PeerResponseFrame::CompressedBlobs { lengths, frame })) => {
            let len = frame.len();
            let blobs = blocking(move || decompress_blobs(&lengths, &frame, count_max)).await;
            Ok(Some((blobs.ok_or(PeerTransferError::Corrupt)?, len)))
        }
        Some(Ok(PeerResponseFrame::Unknown)) => Err(PeerTransferError::UnknownRequest),
        Some(_) => Err(PeerTransferError::Corrupt),
    }
}

fn decompress_blobs(
    lengths: &[Option<u32>],
    frame: &[u8],
    count_max: usize,
) -> Option<BlobContents> {
    let total_len: u64 = lengths.iter().flatten().copied().map(u64::from).sum();
    if !(1..=count_max).contains(&lengths.len()) || total_len > FRAME_BYTES_MAX as u64 {
        return None;
    }
    let contents = swarm_transfer::decompress(frame, total_len as usize)?;
    let mut rest = &contents[..];
    let mut take = |len: u32| rest.split_off(..len as usize).map(<[u8]>::to_vec);
    Some(lengths.iter().map(|len| len.and_then(&mut take)).collect())
}

/// Serves a batch of small blobs. The response is empty if no upload permit is available.
pub(in crate::network) async fn serve_batch(
    stream: &mut PeerStream,
    peer: NodeId,
    request: BatchRequest,
    uploads: &BlobUploader,
) -> Result<(), PeerTransferError> {
    let BatchRequest {
        hashes, priority, ..
    } = request;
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
        let mut limit = uploads.limits.for_peer(peer);
        let compresses = request.may_compress && is_worth_compressing(stream, &limit);
        let encode = move || encode_batch(&blobs, hashes, response_bytes, compresses);
        let response = blocking(encode).await;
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

/// Reads blobs until they have `response_bytes` before compression.
fn encode_batch(
    blobs: &BlobStore,
    hashes: Vec<Hash>,
    response_bytes: usize,
    compresses: bool,
) -> Vec<u8> {
    let mut response = Vec::new();
    let mut run = Vec::new();
    let (mut total_bytes, mut run_bytes) = (0, 0);
    for hash in hashes {
        // An unreadable blob is reported as missing, so that the peer tries other nodes.
        let content = blobs.read(hash, GROUP_BYTES).ok();
        let len = content.as_ref().map_or(0, Vec::len);
        run.push(content);
        (total_bytes, run_bytes) = (total_bytes + len, run_bytes + len);
        if total_bytes >= response_bytes {
            break;
        }
        if run_bytes >= COMPRESSED_RUN_BYTES {
            response.extend(encode_run(std::mem::take(&mut run), compresses));
            run_bytes = 0;
        }
    }
    response.extend(encode_run(run, compresses));
    response
}

/// Encodes one compressed frame if that is smaller, and otherwise a frame for each blob.
fn encode_run(blobs: BlobContents, compresses: bool) -> Vec<u8> {
    let contents = || Vec::from_iter(blobs.iter().flatten().map(Vec::as_slice)).concat();
    if compresses && let Some(frame) = swarm_transfer::compress(&contents()) {
        let lengths = blobs.iter().map(|it| Some(it.as_ref()?.len() as u32));
        return encode_frame(&PeerResponseFrame::CompressedBlobs {
            lengths: lengths.collect(),
            frame: frame.into(),
        });
    }
    let encode = |blob: Option<_>| encode_frame(&PeerResponseFrame::Blob(blob.map(ByteBuf::from)));
    Vec::from_iter(blobs.into_iter().map(encode)).concat()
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
        let response = encode_batch(&blobs, vec![long, short, elsewhere], RESPONSE_BYTES, false);
        let blob =
            |bytes: Option<&[u8]>| encode_frame(&PeerResponseFrame::Blob(bytes.map(ByteBuf::from)));
        assert_eq!(
            response,
            [blob(None), blob(Some(b"short")), blob(None)].concat()
        );

        let group = blobs.put(&vec![2; GROUP_BYTES as usize]).unwrap();
        let response = encode_batch(&blobs, vec![group; BATCH_BLOBS_MAX], RESPONSE_BYTES, false);
        assert!(
            (RESPONSE_BYTES..RESPONSE_BYTES + 2 * GROUP_BYTES as usize).contains(&response.len())
        );
    }

    #[test]
    fn compressed_blobs_must_have_their_stated_lengths_and_fit_the_request() {
        let frame = swarm_transfer::compress(&[7; 3000]).unwrap();
        let lengths = [Some(1000), None, Some(2000)];
        assert_eq!(
            decompress_blobs(&lengths, &frame, 3),
            Some(vec![Some(vec![7; 1000]), None, Some(vec![7; 2000])])
        );
        assert_eq!(decompress_blobs(&lengths, &frame, 2), None);
        assert_eq!(decompress_blobs(&lengths[..2], &frame, 3), None);
        assert_eq!(decompress_blobs(&[], &[], 3), None);
        let bomb = swarm_transfer::compress(&vec![0; 2 * FRAME_BYTES_MAX]).unwrap();
        let stated = [Some(2 * FRAME_BYTES_MAX as u32)];
        assert_eq!(decompress_blobs(&stated, &bomb, 3), None);
    }
}
