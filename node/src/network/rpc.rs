//! Requests and responses between nodes, with one stream per request.
//!
//! A request, and each part of its response, is a frame: a length (4 bytes, big-endian) followed by
//! an encoded value.
//!
//! Invariants:
//! - A node that does not recognize a request says so, and the requester continues without a
//!   result.
//! - The requester receives something every few seconds, or closes the stream.
//! - A node serves only the requests that the requester's role allows.
//! - Volunteers have a separate pool of permits, so they cannot starve trusted nodes.
//!
//! See also: `blobs` continues a blob transfer after the request; `LiveTaskOutputRegistry` has
//! the output of tasks; `collector` manages the pins.

use std::pin::pin;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use swarm_api::view::{MachineUsage, TaskTimelineEntry};
use swarm_protocol::admission::Invitation;
use swarm_protocol::codec::{self, DecodeError};
use swarm_protocol::reasons::DownloadProgress;
use swarm_protocol::workspace::AccessLog;
use swarm_protocol::{BlobFetchPriority, Hash, NodeId};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::blobs::PeerTransferError;
use super::peer_stream::PeerStream;
use crate::call_routers::{BatchResult, ServerGreeting};
use crate::live_logs::{TaskKey, TaskOutputChunkRequest};
use crate::recent_runs::TaskTimelineQuery;
use crate::stage_downloads::StageKey;
use crate::worker_pools::WorkerPoolId;

/// The maximum number of blobs in one pin request.
pub(crate) const PIN_REQUEST_BLOBS_MAX: usize = 256;
/// The maximum number of blobs in one request for their lengths. Even a slow disk finds this many
/// within a few seconds.
pub(crate) const LENGTH_REQUEST_BLOBS_MAX: usize = 1024;
/// The maximum size of a request or response frame. The largest is a list of task runs, at about
/// 160 bytes each.
pub(super) const FRAME_BYTES_MAX: usize = 1 << 20;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// A request from one node to another.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum PeerRequest {
    /// Requests the output of a task that is running on the peer.
    #[serde(rename = "News")]
    LogChunk(TaskOutputChunkRequest),
    /// A request for what a running task may have missed.
    LiveAccesses(TaskKey),
    /// Requests the peer's recent and running tasks.
    Runs(TaskTimelineQuery),
    /// Requests how busy the peer's machine is.
    MachineUsage,
    /// Queries which of these blobs are pinned on the peer. With `keep`, the peer first tries to
    /// fetch and pin them all.
    Pins { blobs: Vec<Hash>, keep: bool },
    /// Requests one blob. The stream then continues with the blob transfer protocol (`blobs`).
    Blob(Hash),
    /// Requests a batch of small blobs. The response has a [`PeerResponseFrame::Blob`] for each, in
    /// the same order, and may be truncated.
    Blobs(Vec<Hash>),
    /// Like [`Self::Blobs`], but yields to uploads that something waits for.
    BackgroundBlobs(Vec<Hash>),
    /// Like [`Self::Blobs`] or [`Self::BackgroundBlobs`], which version 0.2.0 sends, but the
    /// response may also have [`PeerResponseFrame::CompressedBlobs`].
    CompressibleBlobs {
        hashes: Vec<Hash>,
        priority: BlobFetchPriority,
    },
    /// Requests the features by which blobs that are similar to this one are found.
    BlobSketch(Hash),
    /// Requests what it takes to find a blob's chunk groups in a similar one.
    BlobOutline(Hash),
    /// Queries which of these blobs the peer has, and their lengths.
    BlobLengths(Vec<Hash>),
    /// Tells the peer that the sender forwards this stream to another process with the peer's own
    /// node key, so that the two can find out which is older. `begins` is set for the one that
    /// starts their handshake.
    #[serde(rename = "Twin")]
    CloneBridge { begins: bool },
    /// Asks the peer to admit new nodes that present this invitation. Sent by an inviter that the
    /// new nodes cannot reach directly.
    Invite(Invitation),
    /// A request to revoke all invitations that the node accepts.
    RevokeInvitations,
    /// Asks to which nodes the peer has a link that does not go through the sender.
    IndependentLinks,
    /// Repeats the sender's `Gossip::Left`, which may not have left its queue before it exits.
    Left { incarnation: u64 },
    /// Keeps the peer's idle workers of a pool from expiring.
    RenewWorkerPool(WorkerPoolId),
    /// Asks what the tasks of a stage wait for on the peer.
    StageDownload(StageKey),
    /// Offers to run batches of calls. The stream then continues with them (`call_streams`).
    ServeCalls(ServerGreeting),
}

/// One frame of the response to a [`PeerRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum PeerResponseFrame {
    /// A chunk of a task's output, or `None` if the task is not running on the responding node.
    #[serde(rename = "News")]
    LogChunk(Option<[ByteBuf; 2]>),
    LiveAccesses(Option<Box<AccessLog>>),
    Runs(Vec<TaskTimelineEntry>),
    MachineUsage(Option<MachineUsage>),
    /// For each requested blob, whether it is pinned on the responding node.
    Pins(Vec<bool>),
    /// A blob's content, or `None` if it is missing or too large for a batch.
    Blob(Option<ByteBuf>),
    /// Stands for several [`Self::Blob`]s, whose contents are compressed together.
    CompressedBlobs {
        lengths: Vec<Option<u32>>,
        frame: ByteBuf,
    },
    BlobSketch(Option<[u64; 3]>),
    OutlineFollows,
    /// For each requested blob, its length in bytes, or `None` if it is missing.
    BlobLengths(Vec<Option<u64>>),
    /// The responding node now accepts the invitation.
    Invited,
    /// The responding node has revoked all its invitations.
    Revoked,
    IndependentLinks(Vec<NodeId>),
    LeftConfirmed,
    WorkerPoolRenewed,
    StageDownload(Option<DownloadProgress>),
    RouterConnected,
    Batch(ByteBuf),
    BatchResult(BatchResult),
    /// A keep-alive: the response is still being prepared.
    Wait,
    /// The request is from a newer protocol version, or the requester is not authorized.
    Unknown,
}

/// A request from a node that is leaving the swarm to check or take over its pinned blobs.
#[derive(Debug)]
pub(crate) struct BlobPinHandoverRequest {
    /// The leaving node, from which the blobs can be fetched.
    pub requester: NodeId,
    pub blobs: Vec<Hash>,
    /// Whether to fetch and pin the blobs, rather than only report their status.
    pub keep: bool,
    /// Receives, for each blob, whether it is stored and pinned locally.
    pub reply: oneshot::Sender<Vec<bool>>,
}

/// Encodes a value as a length-prefixed frame.
pub(super) fn encode_frame(value: &impl Serialize) -> Vec<u8> {
    let bytes = codec::encode(value);
    [&(bytes.len() as u32).to_be_bytes()[..], &bytes].concat()
}

pub(super) async fn write_frame(
    stream: &mut PeerStream,
    value: &impl Serialize,
) -> Result<(), PeerTransferError> {
    stream.write_all(&encode_frame(value)).await?;
    stream.flush().await
}

/// Reads and decodes the next frame. Returns `None` at the end of the stream.
pub(super) async fn read_frame<T>(
    stream: &mut PeerStream,
) -> Result<Option<Result<T, DecodeError>>, PeerTransferError>
where
    T: DeserializeOwned,
{
    let mut len = [0; 4];
    if stream.read(&mut len[..1]).await? == 0 {
        return Ok(None);
    }
    stream.read_exact(&mut len[1..]).await?;
    let len = u32::from_be_bytes(len) as usize;
    if len > FRAME_BYTES_MAX {
        return Err(PeerTransferError::Oversized);
    }
    let mut bytes = vec![0; len];
    stream.read_exact(&mut bytes).await?;
    Ok(Some(codec::decode(&bytes, FRAME_BYTES_MAX)))
}

/// Sends a request on a newly opened stream, and waits for a single-frame response.
pub(super) async fn call(
    stream: &mut PeerStream,
    request: &PeerRequest,
) -> Result<PeerResponseFrame, PeerTransferError> {
    write_frame(stream, request).await?;
    read_response(stream).await
}

/// Reads the next frame that is not a keep-alive.
pub(super) async fn read_response(
    stream: &mut PeerStream,
) -> Result<PeerResponseFrame, PeerTransferError> {
    loop {
        match read_frame(stream).await? {
            Some(Ok(PeerResponseFrame::Wait)) => {}
            Some(reply) => return reply.map_err(|_| PeerTransferError::Corrupt),
            None => {
                return Err(PeerTransferError::Stream(
                    std::io::ErrorKind::UnexpectedEof.into(),
                ));
            }
        }
    }
}

/// Sends [`PeerResponseFrame::Wait`] until a response is ready.
pub(super) async fn keep_alive_until<T>(
    stream: &mut PeerStream,
    response: impl Future<Output = T>,
) -> Result<T, PeerTransferError> {
    let mut response = pin!(response);
    loop {
        match timeout(KEEPALIVE_INTERVAL, &mut response).await {
            Ok(response) => return Ok(response),
            Err(_) => write_frame(stream, &PeerResponseFrame::Wait).await?,
        }
    }
}
