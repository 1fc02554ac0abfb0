//! Carries any number of API connections over one ssh session, with Yamux.

use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll, ready};

use libp2p::core::muxing::{StreamMuxerBox, StreamMuxerExt as _, SubstreamBox};
use libp2p::core::upgrade::{InboundConnectionUpgrade as _, OutboundConnectionUpgrade as _};
use libp2p::yamux;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional_with_sizes, join};
use tokio::net::UnixStream;
use tokio_util::compat::{FuturesAsyncReadCompatExt as _, TokioAsyncReadCompatExt as _};

const COPY_BUFFER_BYTES: usize = 64 << 10;

/// One end of a session. Its streams make progress only while one of its methods is awaited.
pub(super) struct StreamMultiplexer(StreamMuxerBox);

impl StreamMultiplexer {
    pub(super) async fn client(
        input: impl AsyncRead + Send + Unpin + 'static,
        output: impl AsyncWrite + Send + Unpin + 'static,
    ) -> io::Result<Self> {
        let session = yamux::Config::default().upgrade_outbound(join(input, output).compat(), "");
        Ok(Self(StreamMuxerBox::new(session.await?)))
    }

    pub(super) async fn server(
        input: impl AsyncRead + Send + Unpin + 'static,
        output: impl AsyncWrite + Send + Unpin + 'static,
    ) -> io::Result<Self> {
        let session = yamux::Config::default().upgrade_inbound(join(input, output).compat(), "");
        Ok(Self(StreamMuxerBox::new(session.await?)))
    }

    /// Waits for a stream that the other end opens. Fails when the session ends.
    pub(super) async fn accept(&mut self) -> io::Result<SubstreamBox> {
        poll_fn(|context| self.0.poll_inbound_unpin(context)).await
    }

    pub(super) async fn open(&mut self) -> io::Result<SubstreamBox> {
        let poll_open = |context: &mut Context<'_>| {
            if let Poll::Ready(opened) = self.0.poll_outbound_unpin(context) {
                return Poll::Ready(opened);
            }
            // Too many streams are unacknowledged, and the acknowledgements have to be read.
            ready!(self.0.poll_inbound_unpin(context))?;
            Poll::Ready(Err(io::Error::other("the server has opened a stream")))
        };
        poll_fn(poll_open).await
    }
}

/// Copies in both directions. A failure closes both ends, where HTTP reports it.
pub(super) async fn forward(stream: SubstreamBox, mut socket: UnixStream) {
    let mut stream = stream.compat();
    let _closed = copy_bidirectional_with_sizes(
        &mut stream,
        &mut socket,
        COPY_BUFFER_BYTES,
        COPY_BUFFER_BYTES,
    )
    .await;
}
