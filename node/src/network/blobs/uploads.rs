//! The uploading side of a blob transfer.
//!
//! Invariants:
//! - Data is verified before it is sent, one response at a time.
//! - Slow peers cannot take all upload permits ([`FairSemaphore`]), and small blobs never wait for
//!   large ones.
//! - A request is declined only if its options allow that.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use swarm_protocol::{BlobFetchPriority, Hash, NodeId};
use swarm_store::{BlobStore, GroupRange, VerifiedBlobReader, group_count};
use swarm_transfer::BlobSketch;
use tokio::time::Instant;

use super::downloaders::RecentDownloaders;
use super::limits::TransferLimiter;
use super::{
    AVAILABLE_ALL, AVAILABLE_PARTIAL, BUSY, BandwidthLimiter, BandwidthLimits, ChunkRequestOptions,
    FOUND, GROUPS_COMPRESSED, GROUPS_DEFERRED, GROUPS_FOLLOW, GROUPS_MISSING, GROUPS_WITHHELD,
    LAST_GROUP, NOT_FOUND, PeerTransferError, REQUEST_GROUPS_MAX, SOURCES_MAX,
    SUGGESTED_SOURCES_MAX, UPLOADS_MAX, to_bits,
};
use crate::blocking::blocking;
use crate::network::peer_stream::PeerStream;
use crate::network::{FairSemaphore, NetworkCounters};

/// The limit on concurrent batch uploads. Each may hold [4 MiB](super::batch) in memory.
const BATCH_UPLOADS_MAX: usize = 12;
/// How long an upload session may be idle. A peer with a low `--download-rate` and many transfers
/// sends requests rarely, and the connection of a dead peer closes much earlier.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// A peer that requests nothing for this long no longer counts against [`UPLOADS_PER_BLOB_MAX`].
const INACTIVE_AFTER: Duration = Duration::from_secs(3);
/// Recent downloaders, which are suggested to later ones as sources, are tracked only for blobs of
/// at least this size. Smaller ones take less time to send than the detour through another node.
const TRACKED_BYTES_MIN: u64 = 64 << 10;
/// [`UPLOADS_PER_BLOB_MAX`] applies to blobs with at least this many chunk groups. Smaller ones are
/// sent before a refused downloader could try again.
const LIMITED_GROUPS_MIN: u32 = 8;
/// A response is written in pieces of at most this size, so that its progress is visible to
/// background uploads also on a slow link.
const WRITE_BYTES_MAX: usize = 64 << 10;
/// The limit on concurrent uploads of one large blob. Later downloaders get it from earlier ones,
/// so this node sends only about this many copies, however many nodes want it.
const UPLOADS_PER_BLOB_MAX: usize = SOURCES_MAX;

/// The state shared by all blob uploads: permits, rate limits and recent downloaders.
pub(in crate::network) struct BlobUploader {
    pub(super) blobs: BlobStore,
    pub(super) limits: Arc<BandwidthLimiter>,
    /// One pool of upload permits per [`BlobUploadKind`].
    permits: [Mutex<FairSemaphore<NodeId>>; 3],
    downloaders: Mutex<RecentDownloaders>,
    /// The number of uploads of each large blob to peers that are actively requesting data.
    active_uploads: Mutex<HashMap<Hash, usize>>,
    pub(super) counters: Arc<NetworkCounters>,
}

/// The kind of a blob upload. Each kind has its own pool of permits.
#[derive(Clone, Copy, Debug)]
pub(super) enum BlobUploadKind {
    /// One blob with multiple chunk groups.
    Large,
    /// One blob that fits in a single chunk group.
    Small,
    /// A batch of small blobs.
    Batch,
}

/// A permit for one upload session, released on drop.
pub(super) struct UploadPermit<'a> {
    permits: &'a Mutex<FairSemaphore<NodeId>>,
    peer: NodeId,
}

/// An in-progress upload of one blob to one peer.
struct ActiveUpload<'a> {
    uploads: &'a BlobUploader,
    hash: Hash,
    peer: NodeId,
    /// Other downloaders of the blob that have already been suggested to the peer as sources.
    suggested: Vec<NodeId>,
    is_tracked: bool,
    counted: bool,
}

/// A request from the downloader within an upload session.
enum UploadSessionRequest {
    /// Sets the options of later requests, and queries which chunk groups this node has.
    Options(ChunkRequestOptions),
    Groups(GroupRange),
}

impl BlobUploader {
    pub(in crate::network) fn new(
        blobs: BlobStore,
        rates: BandwidthLimits,
        counters: Arc<NetworkCounters>,
    ) -> Self {
        Self::with_limits(blobs, Arc::new(BandwidthLimiter::new(rates)), counters)
    }

    /// Creates an uploader with the same blob store and rate limits, but with separate permit
    /// pools.
    pub(in crate::network) fn with_separate_permits(&self) -> Self {
        Self::with_limits(
            self.blobs.clone(),
            Arc::clone(&self.limits),
            Arc::clone(&self.counters),
        )
    }

    fn with_limits(
        blobs: BlobStore,
        limits: Arc<BandwidthLimiter>,
        counters: Arc<NetworkCounters>,
    ) -> Self {
        let permits = [UPLOADS_MAX, UPLOADS_MAX, BATCH_UPLOADS_MAX]
            .map(|permits| Mutex::new(FairSemaphore::new(permits)));
        Self {
            blobs,
            limits,
            permits,
            downloaders: Mutex::default(),
            active_uploads: Mutex::default(),
            counters,
        }
    }

    /// Acquires an upload permit, unless the peer already holds its fair share.
    pub(super) fn try_acquire(
        &self,
        kind: BlobUploadKind,
        peer: NodeId,
    ) -> Option<UploadPermit<'_>> {
        let permits = &self.permits[kind as usize];
        let mut shares = permits.lock();
        shares.can_acquire(&peer).then(|| {
            shares.acquire(peer);
            UploadPermit { permits, peer }
        })
    }

    /// Registers an upload, unless the blob is at its limit of concurrent uploads.
    fn try_start_upload(&self, hash: Hash, peer: NodeId, len: u64) -> Option<ActiveUpload<'_>> {
        let counted = group_count(len) >= LIMITED_GROUPS_MIN;
        if counted {
            let mut active_uploads = self.active_uploads.lock();
            let count = active_uploads.entry(hash).or_default();
            if *count >= UPLOADS_PER_BLOB_MAX {
                return None;
            }
            *count += 1;
        }
        Some(ActiveUpload {
            uploads: self,
            hash,
            peer,
            suggested: Vec::new(),
            is_tracked: len >= TRACKED_BYTES_MIN,
            counted,
        })
    }

    pub(in crate::network) async fn sketch(&self, hash: Hash) -> Option<BlobSketch> {
        let blobs = self.blobs.clone();
        blocking(move || blobs.sketch(hash)).await
    }

    /// Returns the length of each blob that is stored completely.
    pub(in crate::network) async fn lengths(&self, hashes: Vec<Hash>) -> Vec<Option<u64>> {
        let blobs = self.blobs.clone();
        blocking(move || hashes.iter().map(|hash| blobs.len(*hash).ok()).collect()).await
    }
}

impl ActiveUpload<'_> {
    /// Returns the status with which to decline a request, or `None` if the groups are to be sent.
    fn decline(
        &self,
        groups: &GroupRange,
        options: ChunkRequestOptions,
        limit: &TransferLimiter,
    ) -> Option<u8> {
        let now = Instant::now();
        // One lock covers the check and the record, so that of two concurrent requests for a group
        // only one is served.
        let mut downloaders = self.uploads.downloaders.lock();
        if options.may_withhold
            && downloaders.were_sent_to_others(self.hash, groups, self.peer, now)
        {
            return Some(GROUPS_WITHHELD);
        }
        if limit.gate.must_yield(options.priority, now) {
            return Some(GROUPS_DEFERRED);
        }
        if self.is_tracked {
            downloaders.record_sent(self.hash, groups, now);
        }
        None
    }

    /// Returns the blob's other downloaders that have not yet been suggested to the peer.
    fn new_suggestions(&mut self) -> Vec<NodeId> {
        if !self.is_tracked {
            return Vec::new();
        }
        let mut others = self
            .uploads
            .downloaders
            .lock()
            .register(self.hash, self.peer);
        others.retain(|other| !self.suggested.contains(other));
        self.suggested.extend(&others);
        others
    }
}

impl Drop for UploadPermit<'_> {
    fn drop(&mut self) {
        self.permits.lock().release(&self.peer);
    }
}

impl Drop for ActiveUpload<'_> {
    fn drop(&mut self) {
        self.mark_inactive();
    }
}

impl ActiveUpload<'_> {
    /// Stops counting this upload against the per-blob limit.
    fn mark_inactive(&mut self) {
        let mut active_uploads = self.uploads.active_uploads.lock();
        let counted = std::mem::take(&mut self.counted);
        if let Some(count) = active_uploads.get_mut(&self.hash).filter(|_| counted) {
            *count -= 1;
            if *count == 0 {
                active_uploads.remove(&self.hash);
            }
        }
    }
}

/// Serves one blob to a peer.
pub(in crate::network) async fn serve(
    stream: &mut PeerStream,
    peer: NodeId,
    hash: Hash,
    uploads: &BlobUploader,
) -> Result<(), PeerTransferError> {
    let blobs = uploads.blobs.clone();
    // An unreadable blob is reported as missing, so that the peer tries other nodes.
    let source = blocking(move || blobs.source(hash)).await;
    let Some(source) = source.ok().filter(can_prove_length) else {
        return refuse(stream, NOT_FOUND, &[]).await;
    };
    let kind = if source.group_count() == 1 {
        BlobUploadKind::Small
    } else {
        BlobUploadKind::Large
    };
    let permit = uploads.try_acquire(kind, peer);
    let upload = permit
        .as_ref()
        .and_then(|_| uploads.try_start_upload(hash, peer, source.len()));
    let Some(mut upload) = upload else {
        drop(permit);
        let others = uploads.downloaders.lock().register(hash, peer);
        return refuse(stream, BUSY, &others).await;
    };
    let mut header = encode_status(FOUND, &upload.new_suggestions());
    header.extend(source.len().to_be_bytes());
    header.extend(encode_availability(&source));
    stream.write_all(&header).await?;
    stream.flush().await?;
    serve_requests(stream, source, &mut upload).await?;
    stream.close().await
}

/// Returns whether the last chunk group, which every downloader needs first, is present.
fn can_prove_length(source: &VerifiedBlobReader) -> bool {
    let last_group = source.group_count() as usize - 1;
    source
        .present_groups()
        .is_none_or(|present| present.contains(last_group))
}

/// Answers the downloader's requests until it closes the stream.
async fn serve_requests(
    stream: &mut PeerStream,
    mut source: VerifiedBlobReader,
    upload: &mut ActiveUpload<'_>,
) -> Result<(), PeerTransferError> {
    let uploads = upload.uploads;
    let mut limit = uploads.limits.for_peer(upload.peer);
    let mut options = ChunkRequestOptions::default();
    while let Some(request) = next_request(stream, upload, source.group_count()).await? {
        let (response, data_priority) = match request {
            UploadSessionRequest::Options(new_options) => {
                options = new_options;
                (encode_availability(&source), None)
            }
            UploadSessionRequest::Groups(groups) => {
                let declined = upload.decline(&groups, options, &limit);
                let suggestions = upload.new_suggestions();
                if let Some(status) = declined {
                    (encode_status(status, &suggestions), None)
                } else {
                    let compresses = options.may_compress && is_worth_compressing(stream, &limit);
                    let encode = move || {
                        let response =
                            encode_groups(&mut source, &groups, &suggestions, compresses);
                        (source, response)
                    };
                    let response;
                    (source, response) = blocking(encode).await;
                    (response, Some(options.priority))
                }
            }
        };
        send(
            stream,
            &response,
            data_priority,
            &mut limit,
            &uploads.counters,
        )
        .await?;
    }
    Ok(())
}

async fn refuse(
    stream: &mut PeerStream,
    status: u8,
    others: &[NodeId],
) -> Result<(), PeerTransferError> {
    stream.write_all(&encode_status(status, others)).await?;
    stream.close().await
}

/// Encodes a status byte followed by the list of suggested sources.
fn encode_status(status: u8, others: &[NodeId]) -> Vec<u8> {
    let others = &others[..others.len().min(SUGGESTED_SOURCES_MAX)];
    let mut bytes = vec![status, others.len() as u8];
    others.iter().for_each(|node| bytes.extend(node.as_bytes()));
    bytes
}

fn encode_availability(source: &VerifiedBlobReader) -> Vec<u8> {
    match source.present_groups() {
        None => vec![AVAILABLE_ALL],
        Some(available) => [vec![AVAILABLE_PARTIAL], to_bits(&available)].concat(),
    }
}

/// Reads the downloader's next request. Returns `None` once it has closed the stream.
async fn next_request(
    stream: &mut PeerStream,
    upload: &mut ActiveUpload<'_>,
    groups: u32,
) -> Result<Option<UploadSessionRequest>, PeerTransferError> {
    let mut bytes = [0; 8];
    let first_read = match stream
        .read_with_timeout(INACTIVE_AFTER, &mut bytes[..1])
        .await
    {
        Err(PeerTransferError::Timeout) => {
            upload.mark_inactive();
            stream
                .read_with_timeout(IDLE_TIMEOUT, &mut bytes[..1])
                .await
        }
        first_read => first_read,
    };
    if first_read? == 0 {
        return Ok(None);
    }
    stream.read_exact(&mut bytes[1..]).await?;
    let number =
        |at: usize| u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    let (first, count) = match (number(0), number(4)) {
        (flags, 0) => {
            let options = ChunkRequestOptions::from_flags(flags);
            return Ok(Some(UploadSessionRequest::Options(options)));
        }
        (LAST_GROUP, _) => (groups - 1, 1), // every blob has at least one group
        (first, count) => (first, count),
    };
    let end = first
        .checked_add(count)
        .filter(|end| *end <= groups && count <= REQUEST_GROUPS_MAX);
    end.map(|end| Some(UploadSessionRequest::Groups(first..end)))
        .ok_or(PeerTransferError::Oversized)
}

fn encode_groups(
    source: &mut VerifiedBlobReader,
    groups: &GroupRange,
    suggestions: &[NodeId],
    compresses: bool,
) -> Vec<u8> {
    let encoded = match source.encode(groups) {
        Ok(encoded) => encoded,
        Err(error) => {
            tracing::debug!(%error, "failed to read the requested chunk groups");
            return encode_status(GROUPS_MISSING, &[]);
        }
    };
    match compresses.then(|| swarm_transfer::compress(&encoded)) {
        Some(Some(frame)) => {
            let status = encode_status(GROUPS_COMPRESSED, suggestions);
            [&status[..], &(frame.len() as u32).to_be_bytes(), &frame].concat()
        }
        _ => [encode_status(GROUPS_FOLLOW, suggestions), encoded].concat(),
    }
}

/// Whether the link or a rate limit is likely to be slower than compression.
pub(super) fn is_worth_compressing(stream: &PeerStream, limit: &TransferLimiter) -> bool {
    !(stream.is_link_fast() && limit.is_unlimited())
}

/// Sends a response, subject to the rate limit and the send window. `data_priority` is `None` for a
/// response without blob data.
pub(super) async fn send(
    stream: &mut PeerStream,
    response: &[u8],
    data_priority: Option<BlobFetchPriority>,
    limit: &mut TransferLimiter,
    counters: &NetworkCounters,
) -> Result<(), PeerTransferError> {
    for mut piece in response.chunks(WRITE_BYTES_MAX) {
        for chunk_bytes in limit.chunks(piece.len()) {
            limit.throttle(chunk_bytes).await;
            let chunk;
            (chunk, piece) = piece.split_at(chunk_bytes);
            stream.write_bulk(chunk).await?;
            counters.counts.lock().bytes_sent += chunk_bytes as u64;
            if let Some(priority) = data_priority {
                limit
                    .gate
                    .record_data(priority, chunk_bytes, Instant::now());
            }
        }
    }
    stream.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE_BYTES: u64 = 100 << 20;

    #[test]
    fn uploads_per_blob_are_limited_and_downloaders_learn_of_later_ones() {
        let dir = tempfile::tempdir().unwrap();
        let uploads = BlobUploader::new(
            BlobStore::open(dir.path()).unwrap(),
            BandwidthLimits::default(),
            Arc::default(),
        );
        let hash = Hash::of(b"wanted");
        let node = |number: u8| NodeId::from_bytes([number; 32]);
        let mut first = uploads
            .try_start_upload(hash, node(0), LARGE_BYTES)
            .unwrap();
        assert!(first.new_suggestions().is_empty());
        let others: Vec<_> = (1..4)
            .map(|number| {
                uploads
                    .try_start_upload(hash, node(number), LARGE_BYTES)
                    .unwrap()
            })
            .collect();
        assert!(
            uploads
                .try_start_upload(hash, node(9), LARGE_BYTES)
                .is_none()
        );
        assert!(
            uploads.try_start_upload(hash, node(9), 1).is_some()
                && uploads
                    .try_start_upload(Hash::of(b""), node(9), LARGE_BYTES)
                    .is_some()
        );
        assert_eq!(
            uploads.downloaders.lock().register(hash, node(9)),
            [node(0)]
        );
        assert_eq!(
            (first.new_suggestions(), first.new_suggestions()),
            (vec![node(9)], vec![])
        );
        drop(others);
        assert!(
            uploads
                .try_start_upload(hash, node(9), LARGE_BYTES)
                .is_some()
        );
        drop(first);
        assert!(uploads.active_uploads.lock().is_empty());
    }

    #[test]
    fn every_peer_gets_a_permit_and_small_blobs_have_their_own_pool() {
        let dir = tempfile::tempdir().unwrap();
        let uploads = BlobUploader::new(
            BlobStore::open(dir.path()).unwrap(),
            BandwidthLimits::default(),
            Arc::default(),
        );
        let node = |number: u8| NodeId::from_bytes([number; 32]);
        let acquire_all = |kind, peer| {
            std::iter::from_fn(|| uploads.try_acquire(kind, node(peer))).collect::<Vec<_>>()
        };
        let taken: Vec<_> = (0..20)
            .map(|peer| acquire_all(BlobUploadKind::Large, peer))
            .collect();
        assert!(
            taken.iter().all(|permits| !permits.is_empty())
                && uploads
                    .try_acquire(BlobUploadKind::Large, node(0))
                    .is_none()
        );
        assert_eq!(acquire_all(BlobUploadKind::Small, 0).len(), UPLOADS_MAX / 4);
        drop(taken);
        assert_eq!(acquire_all(BlobUploadKind::Large, 0).len(), UPLOADS_MAX / 4);
    }
}
