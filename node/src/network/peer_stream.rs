//! A stream for a request or blob transfer, with per-peer stall detection and flow control.
//!
//! Invariants: every operation terminates, with [`PeerTransferError::Timeout`] if the peer stalls.
//! Bulk data is written within the link's send window.
//!
//! See also: `activity` defines a stall; `window` sizes the send window.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{AsyncReadExt, AsyncWriteExt};
use libp2p::Stream;
use swarm_protocol::NodeId;
use tokio::time::timeout;

use super::activity::PeerLastHeardTimes;
use super::blobs::PeerTransferError;
use super::links::PeerSendQueues;

/// A stream to a peer, other than the control stream.
#[derive(Debug)]
pub(super) struct PeerStream {
    stream: Stream,
    peer: NodeId,
    activity: Arc<PeerLastHeardTimes>,
    /// The peer's send queue is looked up for each write, since its link may be opened or replaced
    /// during a transfer.
    outboxes: PeerSendQueues,
}

impl PeerStream {
    pub(super) const fn new(
        stream: Stream,
        peer: NodeId,
        activity: Arc<PeerLastHeardTimes>,
        outboxes: PeerSendQueues,
    ) -> Self {
        Self {
            stream,
            peer,
            activity,
            outboxes,
        }
    }

    /// Returns the raw stream, for callers that enforce their own timeouts.
    pub(super) fn into_inner(self) -> Stream {
        self.stream
    }

    /// Whether the link has ever carried blobs about as fast as they can be compressed.
    pub(super) fn is_link_fast(&self) -> bool {
        let outbox = self.outboxes.get(self.peer);
        outbox.is_some_and(|outbox| outbox.is_fast())
    }

    /// Reads into `buffer` and returns the number of bytes read, which is 0 at the end of the
    /// stream.
    pub(super) async fn read(&mut self, buffer: &mut [u8]) -> Result<usize, PeerTransferError> {
        with_stall_timeout(&self.activity, self.stream.read(buffer)).await
    }

    /// Like [`Self::read`], but with a fixed timeout instead of stall detection, for when the peer
    /// may legitimately be idle.
    pub(super) async fn read_with_timeout(
        &mut self,
        limit: Duration,
        buffer: &mut [u8],
    ) -> Result<usize, PeerTransferError> {
        timeout(limit, self.stream.read(buffer))
            .await
            .map_err(|_| PeerTransferError::Timeout)?
            .map_err(PeerTransferError::Stream)
    }

    pub(super) async fn read_exact(&mut self, buffer: &mut [u8]) -> Result<(), PeerTransferError> {
        self.read_exact_with_progress(buffer, |_| {}).await
    }

    /// Fills the buffer, calling `on_read` with the number of bytes of each read.
    pub(super) async fn read_exact_with_progress(
        &mut self,
        buffer: &mut [u8],
        mut on_read: impl FnMut(usize),
    ) -> Result<(), PeerTransferError> {
        let mut filled = 0;
        while filled < buffer.len() {
            let read = self.read(&mut buffer[filled..]).await?;
            if read == 0 {
                return Err(PeerTransferError::Stream(
                    io::ErrorKind::UnexpectedEof.into(),
                ));
            }
            filled += read;
            on_read(read);
        }
        Ok(())
    }

    /// Writes all bytes, however slowly the peer reads them, as long as it does not stall.
    pub(super) async fn write_all(&mut self, mut bytes: &[u8]) -> Result<(), PeerTransferError> {
        while !bytes.is_empty() {
            match with_stall_timeout(&self.activity, self.stream.write(bytes)).await? {
                0 => return Err(PeerTransferError::Stream(io::ErrorKind::WriteZero.into())),
                written => bytes = &bytes[written..],
            }
        }
        Ok(())
    }

    /// Writes all bytes, no faster than the send window allows.
    pub(super) async fn write_bulk(&mut self, mut bytes: &[u8]) -> Result<(), PeerTransferError> {
        while !bytes.is_empty() {
            let Some(outbox) = self.outboxes.get(self.peer) else {
                return self.write_all(bytes).await;
            };
            let allowed = self
                .activity
                .unless_stalled(outbox.reserve_bulk(bytes.len()))
                .await;
            let (chunk, rest) = bytes.split_at(allowed.ok_or(PeerTransferError::Timeout)?);
            self.write_all(chunk).await?;
            bytes = rest;
        }
        Ok(())
    }

    pub(super) async fn flush(&mut self) -> Result<(), PeerTransferError> {
        with_stall_timeout(&self.activity, self.stream.flush()).await
    }

    /// Closes the write half of the stream.
    pub(super) async fn close(&mut self) -> Result<(), PeerTransferError> {
        with_stall_timeout(&self.activity, self.stream.close()).await
    }
}

async fn with_stall_timeout<T>(
    activity: &PeerLastHeardTimes,
    step: impl Future<Output = io::Result<T>>,
) -> Result<T, PeerTransferError> {
    activity
        .unless_stalled(step)
        .await
        .ok_or(PeerTransferError::Timeout)?
        .map_err(PeerTransferError::Stream)
}
