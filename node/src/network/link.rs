//! A link: the control stream between two nodes, from its `LinkUp` event to its `LinkDown` event.
//!
//! Invariants:
//! - A link emits one `LinkUp`, then the messages in the order in which they were sent, then one
//!   `LinkDown`.
//! - A message accepted by [`ControlStreamSendQueue::push`] is sent, or the link goes down.
//! - Whatever a peer sends costs at most one frame of memory, and can close only this link.
//!
//! A frame is a length (4 bytes, big-endian, at most [`FRAME_BYTES_MAX`]) followed by an encoded
//! `Message` or [`FlowControlFrame`].
//!
//! See also: `links` decides which streams become links; `transport` closes the connection of a
//! silent peer.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::{AsyncRead, AsyncReadExt, AsyncWrite, SinkExt, StreamExt};
use libp2p::Stream;
use serde::{Deserialize, Serialize};
use swarm_protocol::codec::DecodeError;
use swarm_protocol::message::FRAME_BYTES_MAX;
use swarm_protocol::{Event, Message, NodeId, codec};
use tokio::sync::mpsc;
use tokio_util::bytes::Bytes;
use tokio_util::codec::{FramedRead, FramedWrite, LengthDelimitedCodec, LengthDelimitedCodecError};
use tokio_util::compat::{FuturesAsyncReadCompatExt, FuturesAsyncWriteCompatExt};
use tokio_util::sync::CancellationToken;

use super::activity::PeerLastHeardTimes;
use super::window::BlobSendWindow;
use crate::core::commands::ProtocolCoreHandle;

/// The maximum size of a link's send queue. A peer that falls this far behind is disconnected. It
/// is fully resynchronized when it reconnects, which is cheaper than tracking what it missed.
pub(super) const OUTBOX_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The size of the control stream's read buffer.
const READ_BYTES: usize = 64 * 1024;
/// Outgoing frames are buffered up to this size before they are written.
const WRITE_BYTES: usize = 64 * 1024;
/// The maximum number of frames taken from the send queue at a time.
const BATCH_FRAMES: usize = 128;

/// The reason why the control stream to a peer was closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum LinkCloseReason {
    #[error("the peer closed the control stream")]
    Ended,
    #[error("I/O error on the control stream")]
    Stream(#[source] std::io::Error),
    #[error("a frame is longer than the {FRAME_BYTES_MAX} bytes allowed")]
    FrameTooLong,
    #[error("cannot decode a frame")]
    Frame(#[source] codec::DecodeError),
    #[error("the send queue to the peer exceeds {OUTBOX_BYTES_MAX} bytes")]
    Slow,
    #[error("the link was replaced by a newer one")]
    Replaced,
    #[error("this node closed the link")]
    Closed,
    #[error("this node is stopping")]
    Stopping,
}

/// A flow control frame for the [`BlobSendWindow`], which the core never sees. Older versions skip
/// it as an unknown message.
#[derive(Debug, Serialize, Deserialize)]
enum FlowControlFrame {
    /// Requests an echo from the peer, to measure the round-trip time.
    WindowProbe,
    /// Acknowledges the oldest outstanding probe.
    WindowEcho,
}

/// The send queue of the control stream to one peer.
#[derive(Clone, Debug)]
pub(super) struct ControlStreamSendQueue {
    frames: mpsc::UnboundedSender<Vec<u8>>,
    shared: Arc<SharedPeerLinkState>,
}

/// State shared by a link's senders, its tokio task and the link table.
#[derive(Debug)]
struct SharedPeerLinkState {
    /// The total size of the frames in the send queue.
    queued_bytes: AtomicUsize,
    /// Cancelled when the send queue overflows because the peer reads too slowly.
    slow: CancellationToken,
    /// Cancelled when a newer control stream replaces this link.
    replaced: CancellationToken,
    window: BlobSendWindow,
    activity: Arc<PeerLastHeardTimes>,
}

impl ControlStreamSendQueue {
    /// Enqueues an encoded message without waiting. Returns `false` if the link is down, or is
    /// closed now because its send queue is full.
    pub(super) fn push(&self, frame: Vec<u8>) -> bool {
        let queued_bytes = self
            .shared
            .queued_bytes
            .fetch_add(frame.len(), Ordering::Relaxed)
            + frame.len();
        if queued_bytes > OUTBOX_BYTES_MAX {
            self.shared.slow.cancel();
            return false;
        }
        self.frames.send(frame).is_ok()
    }

    /// Waits until the send window has space for blob data, and returns how many of the `wanted`
    /// bytes may be written.
    pub(super) async fn reserve_bulk(&self, wanted: usize) -> usize {
        self.shared
            .window
            .reserve(wanted, || {
                self.push_window_frame(&FlowControlFrame::WindowProbe)
            })
            .await
    }

    /// See [`BlobSendWindow::is_fast`].
    pub(super) fn is_fast(&self) -> bool {
        self.shared.window.is_fast()
    }

    /// When bytes last arrived from the peer.
    pub(super) fn activity(&self) -> &PeerLastHeardTimes {
        &self.shared.activity
    }

    fn push_window_frame(&self, frame: &FlowControlFrame) {
        // If the push fails, the link is closing and its send window no longer matters.
        let _queued = self.push(codec::encode(frame));
    }

    /// Ends the link, because another one replaces it.
    pub(super) fn replace(&self) {
        self.shared.replaced.cancel();
    }
}

/// The tokio task's side of a link, which sends and receives control messages.
pub(super) struct ControlStreamHandler {
    peer: NodeId,
    frames: mpsc::UnboundedReceiver<Vec<u8>>,
    outbox: ControlStreamSendQueue,
    core: ProtocolCoreHandle,
}

/// Creates the send queue and the task state for a new link to `peer`.
pub(super) fn new_link(
    peer: NodeId,
    activity: Arc<PeerLastHeardTimes>,
    core: ProtocolCoreHandle,
) -> (ControlStreamSendQueue, ControlStreamHandler) {
    let (sender, frames) = mpsc::unbounded_channel();
    let shared = Arc::new(SharedPeerLinkState {
        queued_bytes: AtomicUsize::new(0),
        slow: CancellationToken::new(),
        replaced: CancellationToken::new(),
        window: BlobSendWindow::new(),
        activity,
    });
    let outbox = ControlStreamSendQueue {
        frames: sender,
        shared,
    };
    outbox.push_window_frame(&FlowControlFrame::WindowProbe);
    (
        outbox.clone(),
        ControlStreamHandler {
            peer,
            frames,
            outbox,
            core,
        },
    )
}

impl ControlStreamHandler {
    /// Exchanges messages with the peer until the link closes. Calls `on_down` before emitting
    /// `LinkDown`.
    pub(super) async fn run(
        mut self,
        stream: Stream,
        closing: CancellationToken,
        on_down: impl FnOnce(),
    ) -> LinkCloseReason {
        let up = self.core.send(Event::LinkUp(self.peer)).await.is_ok();
        let end = if up {
            self.exchange(stream, closing).await
        } else {
            LinkCloseReason::Stopping
        };
        on_down();
        self.outbox.shared.window.close();
        let _stopping = self.core.send(Event::LinkDown(self.peer)).await;
        end
    }

    async fn exchange(&mut self, stream: Stream, closing: CancellationToken) -> LinkCloseReason {
        let (reader, writer) = stream.split();
        let shared = self.outbox.shared.clone();
        tokio::select! {
            end = receive(reader, self.peer, &self.outbox, &self.core) => end,
            end = transmit(writer, &mut self.frames, &shared, closing) => end,
            () = shared.slow.cancelled() => LinkCloseReason::Slow,
            () = shared.replaced.cancelled() => LinkCloseReason::Replaced,
        }
    }
}

/// Reads frames until the stream ends.
async fn receive(
    stream: impl AsyncRead + Unpin,
    peer: NodeId,
    outbox: &ControlStreamSendQueue,
    core: &ProtocolCoreHandle,
) -> LinkCloseReason {
    let frames = LengthDelimitedCodec::builder()
        .max_frame_length(FRAME_BYTES_MAX)
        .new_codec();
    let mut frames = FramedRead::with_capacity(stream.compat(), frames, READ_BYTES);
    while let Some(frame) = frames.next().await {
        let frame = match frame {
            Ok(frame) => frame,
            Err(error)
                if error
                    .get_ref()
                    .is_some_and(|it| it.is::<LengthDelimitedCodecError>()) =>
            {
                return LinkCloseReason::FrameTooLong;
            }
            Err(error) => return LinkCloseReason::Stream(error),
        };
        let message = match codec::decode(&frame, FRAME_BYTES_MAX) {
            Ok(message) => message,
            Err(DecodeError::UnknownVariant(what)) => {
                match codec::decode(&frame, FRAME_BYTES_MAX) {
                    Ok(FlowControlFrame::WindowProbe) => {
                        outbox.push_window_frame(&FlowControlFrame::WindowEcho)
                    }
                    Ok(FlowControlFrame::WindowEcho) => outbox.shared.window.on_echo(),
                    Err(_) => {
                        tracing::debug!("skipped a message from a newer protocol version: {what}")
                    }
                }
                continue;
            }
            Err(error) => return LinkCloseReason::Frame(error),
        };
        if matches!(message, Message::Heartbeat(_)) {
            outbox.activity().on_heartbeat();
        }
        // Waits while the core's queue is full. The backpressure reaches the peer, which closes the
        // link if it persists.
        if core
            .send(Event::Received {
                from: peer,
                message,
            })
            .await
            .is_err()
        {
            return LinkCloseReason::Stopping;
        }
    }
    LinkCloseReason::Ended
}

/// Writes queued frames in batches until the stream fails, or until `closing` is cancelled and the
/// queue is drained.
async fn transmit(
    stream: impl AsyncWrite + Unpin,
    frames: &mut mpsc::UnboundedReceiver<Vec<u8>>,
    shared: &SharedPeerLinkState,
    closing: CancellationToken,
) -> LinkCloseReason {
    let mut stream = FramedWrite::new(stream.compat_write(), LengthDelimitedCodec::new());
    stream.set_backpressure_boundary(WRITE_BYTES);
    let mut batch = Vec::with_capacity(BATCH_FRAMES);
    loop {
        tokio::select! {
            biased;
            taken = frames.recv_many(&mut batch, BATCH_FRAMES) => if taken == 0 { break },
            () = closing.cancelled() => break,
        }
        let bytes = batch.iter().map(Vec::len).sum();
        let mut frames = futures::stream::iter(batch.drain(..).map(|frame| Ok(Bytes::from(frame))));
        if let Err(error) = stream.send_all(&mut frames).await {
            return LinkCloseReason::Stream(error);
        }
        shared.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
    SinkExt::<Bytes>::close(&mut stream)
        .await
        .map_or_else(LinkCloseReason::Stream, |()| LinkCloseReason::Closed)
}

#[cfg(test)]
mod tests {
    use futures::io::Cursor;
    use swarm_protocol::JobId;
    use tokio::sync::watch;

    use super::*;

    const KNOWN: Message = Message::Published(JobId::from_bytes([1; 32]));

    /// Feeds bytes to a link's receive loop, and returns the events sent to the core and the reason
    /// why the link closed.
    async fn receive_bytes(bytes: &[&[u8]]) -> (Vec<Event>, LinkCloseReason) {
        let (core, mut events) = ProtocolCoreHandle::new(watch::Sender::new(None).subscribe());
        let peer = NodeId::from_bytes([2; 32]);
        let (outbox, _link) = new_link(peer, Arc::default(), core.clone());
        let end = receive(Cursor::new(bytes.concat()), peer, &outbox, &core).await;
        let mut received = Vec::new();
        while let Ok(event) = events.try_recv() {
            received.push(event);
        }
        (received, end)
    }

    fn framed(body: &[u8]) -> Vec<u8> {
        [&u32::try_from(body.len()).unwrap().to_be_bytes()[..], body].concat()
    }

    #[tokio::test]
    async fn message_from_a_newer_version_is_skipped() {
        #[derive(serde::Serialize)]
        enum FutureVersionTestMessage {
            Unknown { flag: bool },
        }
        let later = codec::encode(&FutureVersionTestMessage::Unknown { flag: true });
        let (received, end) =
            receive_bytes(&[&framed(&later), &framed(&codec::encode(&KNOWN))]).await;
        assert_eq!(
            received,
            [Event::Received {
                from: NodeId::from_bytes([2; 32]),
                message: KNOWN
            }]
        );
        assert!(matches!(end, LinkCloseReason::Ended));
    }

    #[tokio::test]
    async fn oversized_or_incompatible_frame_closes_the_link() {
        let too_long = (FRAME_BYTES_MAX as u32 + 1).to_be_bytes();
        assert!(matches!(
            receive_bytes(&[&too_long]).await.1,
            LinkCloseReason::FrameTooLong
        ));
        assert!(matches!(
            receive_bytes(&[&framed(&[99, 0])]).await.1,
            LinkCloseReason::Frame(DecodeError::Version(Some(99)))
        ));
    }
}
