//! The downloading side of a blob transfer: a session with a peer that has all or part of the blob.
//!
//! Invariants: received data is returned unverified, and is verified when it is stored. The peer
//! cannot send more data than was requested.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use swarm_protocol::{BlobFetchPriority, Hash, NodeId};
use swarm_store::{GroupRange, encoded_bytes, group_count};
use tokio::time::Instant;

use super::limits::TransferLimiter;
use super::{
    AVAILABLE_ALL, AVAILABLE_PARTIAL, AvailableGroups, BUSY, ChunkRequestOptions, FOUND,
    GROUPS_COMPRESSED, GROUPS_DEFERRED, GROUPS_FOLLOW, GROUPS_MISSING, GROUPS_WITHHELD, LAST_GROUP,
    NOT_FOUND, PeerTransferError, SUGGESTED_SOURCES_MAX, bitmap_bytes, from_bits,
};
use crate::blocking::blocking;
use crate::network::NetworkCounters;
use crate::network::links::TransferGuard;
use crate::network::peer_stream::PeerStream;
use crate::network::rpc::{PeerRequest, encode_frame};

/// How long to wait for the peer to close the stream after its last response.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a busy session asks a partial source which chunk groups it has by now.
const AVAILABILITY_INTERVAL: Duration = Duration::from_millis(50);

/// A session for downloading one blob from a peer that has all or part of it.
#[derive(Debug)]
pub(crate) struct DownloadSession {
    stream: PeerStream,
    len: u64,
    available: AvailableGroups,
    availability_requested_at: Instant,
    /// The requests that have not been answered yet, oldest first.
    pending: VecDeque<SentChunkRequest>,
    /// The options that the peer applies to the next request.
    options: ChunkRequestOptions,
    /// Bytes that the rate limiter granted for data which the peer then declined or compressed.
    unused_allowance_bytes: usize,
    /// Other nodes that the peer has suggested as sources since the last
    /// [`Self::take_suggested_sources`].
    suggested_sources: Vec<NodeId>,
    limit: TransferLimiter,
    /// The fetch's progress counter, in bytes. See [`Self::set_progress_counter`].
    progress: Arc<AtomicU64>,
    counters: Arc<NetworkCounters>,
    _transfer: TransferGuard,
}

/// A source's response to a request for chunk groups.
#[derive(Debug)]
pub(crate) enum ChunkResponse {
    /// The groups with their proof, not yet verified.
    Data(GroupRange, Vec<u8>),
    /// The source is uploading at a higher priority. The request may be repeated later.
    Deferred(GroupRange),
    /// The source has sent these groups to other nodes, which it has suggested.
    Withheld(GroupRange),
}

#[derive(Debug)]
struct SentChunkRequest {
    groups: GroupRange,
    options: ChunkRequestOptions,
    /// Whether the options were set just before this request. The peer answers that with its
    /// availability.
    follows_options: bool,
}

impl DownloadSession {
    /// Requests a blob on a newly opened stream. With `proof`, also requests its last chunk group
    /// with these options.
    pub(in crate::network) async fn open(
        (mut stream, transfer): (PeerStream, TransferGuard),
        hash: Hash,
        len_max: u64,
        proof: Option<ChunkRequestOptions>,
        limit: TransferLimiter,
        counters: Arc<NetworkCounters>,
    ) -> Result<Self, PeerTransferError> {
        let mut hello = encode_frame(&PeerRequest::Blob(hash));
        let options = proof.unwrap_or_default();
        let follows_options = options != ChunkRequestOptions::default();
        if follows_options {
            hello.extend(encode_options(options));
        }
        if proof.is_some() {
            hello.extend(encode_request(LAST_GROUP, 1));
        }
        stream.write_all(&hello).await?;
        stream.flush().await?;
        let [status, suggested_count] = read(&mut stream).await?;
        let suggested_sources = read_nodes(&mut stream, usize::from(suggested_count)).await?;
        match status {
            FOUND => {}
            NOT_FOUND => return Err(PeerTransferError::NotFound),
            BUSY => return Err(PeerTransferError::Busy { suggested_sources }),
            _ => return Err(PeerTransferError::Corrupt),
        }
        let len = u64::from_be_bytes(read(&mut stream).await?);
        if len > len_max {
            return Err(PeerTransferError::Oversized);
        }
        let available = read_availability(&mut stream, group_count(len)).await?;
        let last = group_count(len) - 1;
        let pending = VecDeque::from_iter(proof.map(|options| SentChunkRequest {
            groups: last..last + 1,
            options,
            follows_options,
        }));
        let progress = Arc::default();
        Ok(Self {
            stream,
            len,
            available,
            availability_requested_at: Instant::now(),
            pending,
            options,
            unused_allowance_bytes: 0,
            suggested_sources,
            limit,
            progress,
            counters,
            _transfer: transfer,
        })
    }

    /// Returns the blob's length in bytes, as claimed by the peer.
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Sets the counter for bytes received and for bytes granted by the local rate limiter.
    /// Counting the latter keeps rate limiting from looking like a stalled peer.
    pub(crate) fn set_progress_counter(&mut self, progress: Arc<AtomicU64>) {
        self.progress = progress;
    }

    /// Returns the chunk groups that the peer last reported having.
    pub(crate) fn available(&self) -> &AvailableGroups {
        &self.available
    }

    /// Takes the source nodes that the peer has suggested since the last call.
    pub(crate) fn take_suggested_sources(&mut self) -> Vec<NodeId> {
        std::mem::take(&mut self.suggested_sources)
    }

    pub(crate) fn pending_requests(&self) -> usize {
        self.pending.len()
    }

    /// Returns whether a request with this priority must wait for this node's other downloads.
    pub(crate) fn must_yield(&self, priority: BlobFetchPriority) -> bool {
        self.limit.gate.must_yield(priority, Instant::now())
    }

    /// Requests a range of chunk groups that the peer has, at most
    /// [`REQUEST_GROUPS_MAX`](super::REQUEST_GROUPS_MAX).
    pub(crate) async fn request_groups(
        &mut self,
        groups: GroupRange,
        options: ChunkRequestOptions,
    ) -> Result<(), PeerTransferError> {
        if !self.limit.is_unlimited() {
            self.throttle(encoded_bytes(self.len, &groups)).await;
        }
        let is_availability_stale = self.available.is_some()
            && self.availability_requested_at.elapsed() > AVAILABILITY_INTERVAL;
        let follows_options = self.options != options || is_availability_stale;
        if follows_options {
            self.options = options;
            self.availability_requested_at = Instant::now();
            self.stream.write_all(&encode_options(options)).await?;
        }
        self.stream
            .write_all(&encode_request(groups.start, groups.end - groups.start))
            .await?;
        self.stream.flush().await?;
        self.pending.push_back(SentChunkRequest {
            groups,
            options,
            follows_options,
        });
        Ok(())
    }

    async fn throttle(&mut self, bytes: usize) {
        let already_granted = self.unused_allowance_bytes.min(bytes);
        self.unused_allowance_bytes -= already_granted;
        for chunk in self.limit.chunks(bytes - already_granted) {
            self.limit.throttle(chunk).await;
            self.progress.fetch_add(chunk as u64, Ordering::Relaxed);
        }
    }

    /// Receives the response to the oldest pending request. At least one request must be pending.
    pub(crate) async fn receive(&mut self) -> Result<ChunkResponse, PeerTransferError> {
        let SentChunkRequest {
            groups,
            options,
            follows_options,
        } = self
            .pending
            .pop_front()
            .ok_or(PeerTransferError::Oversized)?;
        if follows_options {
            self.available = read_availability(&mut self.stream, group_count(self.len)).await?;
        }
        let [status, suggested_count] = read(&mut self.stream).await?;
        self.suggested_sources
            .extend(read_nodes(&mut self.stream, usize::from(suggested_count)).await?);
        let response_bytes = encoded_bytes(self.len, &groups);
        let declined = match status {
            GROUPS_FOLLOW => {
                let encoded = self.read_data(response_bytes, options.priority).await?;
                return Ok(ChunkResponse::Data(groups, encoded));
            }
            GROUPS_COMPRESSED if options.may_compress => {
                let encoded = self.read_compressed(response_bytes, options.priority);
                return Ok(ChunkResponse::Data(groups, encoded.await?));
            }
            GROUPS_DEFERRED if options.priority == BlobFetchPriority::Background => {
                ChunkResponse::Deferred(groups)
            }
            GROUPS_WITHHELD if options.may_withhold => ChunkResponse::Withheld(groups),
            GROUPS_MISSING => return Err(PeerTransferError::MissingGroups),
            _ => return Err(PeerTransferError::Corrupt),
        };
        self.unused_allowance_bytes = self.unused_allowance_bytes.saturating_add(response_bytes);
        Ok(declined)
    }

    /// Reads a frame that must decompress to `len` bytes.
    async fn read_compressed(
        &mut self,
        len: usize,
        priority: BlobFetchPriority,
    ) -> Result<Vec<u8>, PeerTransferError> {
        let frame_len = u32::from_be_bytes(read(&mut self.stream).await?) as usize;
        let saved_bytes = len.checked_sub(frame_len);
        let saved_bytes = saved_bytes.ok_or(PeerTransferError::Oversized)?;
        self.unused_allowance_bytes = self.unused_allowance_bytes.saturating_add(saved_bytes);
        let frame = self.read_data(frame_len, priority).await?;
        let encoded = blocking(move || swarm_transfer::decompress(&frame, len)).await;
        encoded.ok_or(PeerTransferError::Corrupt)
    }

    async fn read_data(
        &mut self,
        len: usize,
        priority: BlobFetchPriority,
    ) -> Result<Vec<u8>, PeerTransferError> {
        let mut encoded = vec![0; len];
        let (progress, gate) = (&self.progress, &mut self.limit.gate);
        let on_read = |bytes: usize| {
            progress.fetch_add(bytes as u64, Ordering::Relaxed);
            gate.record_data(priority, bytes, Instant::now());
        };
        self.stream
            .read_exact_with_progress(&mut encoded, on_read)
            .await?;
        self.counters.counts.lock().bytes_received += len as u64;
        Ok(encoded)
    }

    /// Queries which chunk groups the peer has now. No request may be pending.
    pub(crate) async fn refresh(&mut self) -> Result<(), PeerTransferError> {
        self.stream.write_all(&encode_options(self.options)).await?;
        self.stream.flush().await?;
        self.available = read_availability(&mut self.stream, group_count(self.len)).await?;
        Ok(())
    }

    /// Closes the download session. Fails if the peer sends data that was not requested.
    pub(crate) async fn close(mut self) -> Result<(), PeerTransferError> {
        self.stream.close().await?;
        let mut byte = [0];
        match self
            .stream
            .read_with_timeout(CLOSE_TIMEOUT, &mut byte)
            .await
        {
            Ok(1) if self.pending.is_empty() => Err(PeerTransferError::Oversized),
            _ => Ok(()),
        }
    }
}

fn encode_options(options: ChunkRequestOptions) -> [u8; 8] {
    encode_request(options.to_flags(), 0)
}

fn encode_request(first: u32, count: u32) -> [u8; 8] {
    let mut bytes = [0; 8];
    bytes[..4].copy_from_slice(&first.to_be_bytes());
    bytes[4..].copy_from_slice(&count.to_be_bytes());
    bytes
}

async fn read<const BYTES: usize>(
    stream: &mut PeerStream,
) -> Result<[u8; BYTES], PeerTransferError> {
    let mut bytes = [0; BYTES];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

async fn read_nodes(
    stream: &mut PeerStream,
    count: usize,
) -> Result<Vec<NodeId>, PeerTransferError> {
    if count > SUGGESTED_SOURCES_MAX {
        return Err(PeerTransferError::Oversized);
    }
    let mut nodes = Vec::with_capacity(count);
    for _ in 0..count {
        nodes.push(NodeId::from_bytes(read(stream).await?));
    }
    Ok(nodes)
}

async fn read_availability(
    stream: &mut PeerStream,
    groups: u32,
) -> Result<AvailableGroups, PeerTransferError> {
    match read(stream).await? {
        [AVAILABLE_ALL] => Ok(None),
        [AVAILABLE_PARTIAL] => {
            let mut bits = vec![0; bitmap_bytes(groups)];
            stream.read_exact(&mut bits).await?;
            Ok(Some(from_bits(&bits, groups)))
        }
        _ => Err(PeerTransferError::Corrupt),
    }
}
