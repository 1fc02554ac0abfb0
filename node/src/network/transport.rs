//! The transport stack: TCP, Noise, the admission handshake and Yamux, with larger reads and writes
//! than libp2p's defaults.
//!
//! Noise reads 8 KiB per system call (`asynchronous-codec`), and Yamux flushes after every 16 KiB
//! frame. At full transfer speed, that overhead is a large part of the network's CPU time.
//!
//! Invariants: a peer that the [`PeerAdmissionGate`] has not admitted gets no large buffer, and no
//! protocol other than the handshake.

use std::error::Error;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::io::BufReader;
use futures::{AsyncRead, AsyncWrite, AsyncWriteExt, FutureExt};
use libp2p::core::muxing::StreamMuxerBox;
use libp2p::core::transport::timeout::TransportTimeout;
use libp2p::core::transport::{
    Boxed, DialOpts, ListenerId, PortUse, TransportError, TransportEvent,
};
use libp2p::core::upgrade::{InboundConnectionUpgrade, OutboundConnectionUpgrade, Version};
use libp2p::core::{ConnectedPoint, Endpoint};
use libp2p::identity::Keypair;
use libp2p::{Multiaddr, PeerId, Stream, Transport, noise, relay, tcp, yamux};
use multistream_select::{
    Negotiated, NegotiationError, dialer_select_proto, listener_select_proto,
};
use socket2::{SockRef, TcpKeepalive};
use swarm_protocol::admission::APPEAL_BYTES_MAX;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::activity::{PeerActivityTracker, PeerLastHeardTimes};
use super::addresses::{ip, is_public, port};
use super::gate::{PeerAdmissionGate, error_chain};
use super::handshakes::{HANDSHAKE_TIMEOUT, HandshakeLimiter};
use super::ssh::{SSH_DIAL_TIMEOUT, SshRoutes, SshTransport};

/// The protocol name for Noise followed by the admission handshake. Other libp2p programs are
/// rejected before any key exchange. Versions 1 and 2 were those of development builds, whose
/// protocol versions mean something else.
const NOISE_PROTOCOL: &str = "/swarm/noise/3";
/// The read buffer size of each connection: slightly more than one encrypted frame.
const READ_BYTES: usize = 128 << 10;
/// The read size until the peer is admitted, which is larger than any handshake message.
const UNADMITTED_READ_BYTES: usize = 1 << 10;
/// The limit on the bytes that a peer may send before it is admitted: enough for the whole
/// handshake, plus the roster with which a removed peer can contest its removal.
const UNADMITTED_BYTES_MAX: usize = (2 << 10) + APPEAL_BYTES_MAX;
/// A connection is considered dead if the peer acknowledges nothing for this long. There is no
/// other signal when a machine loses power or changes its address.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// The idle time after which TCP sends a keep-alive. Connections that carry a link are never idle
/// for this long.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
/// The interval between repeated keep-alives.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the responding side of a hole punch waits for the peer's first bytes before it
/// initiates the handshake itself. It allows for one retransmission, and leaves most of
/// [`HANDSHAKE_TIMEOUT`].
const SILENT_PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// The TCP maximum segment size for public addresses. It fits the smallest MTU that IPv6 allows
/// (RFC 8200: 1280 bytes).
#[cfg(target_os = "linux")]
const WAN_MSS_BYTES: u32 = 1220;

/// An established connection: the peer's id and the stream multiplexer.
type EstablishedConnection = (PeerId, StreamMuxerBox);

/// Builds the node's transport, for direct and relayed connections and those through ssh.
pub(super) fn build(
    keypair: &Keypair,
    gate: &PeerAdmissionGate,
    activities: &PeerActivityTracker,
    relays: relay::client::Transport,
    routes: SshRoutes,
) -> Result<Boxed<EstablishedConnection>, noise::Error> {
    let noise = noise::Config::new(keypair)?;
    let gate = gate.clone();
    let activities = activities.clone();
    let relay_noise = noise.clone();
    let relay_gate = gate.clone();
    let relay_activities = activities.clone();
    let relayed = relays.and_then(move |stream, end| {
        upgrade_connection(
            stream,
            is_initiator(&end),
            relay_noise,
            relay_gate,
            relay_activities,
        )
    });
    let (ssh_noise, ssh_gate, ssh_activities) = (noise.clone(), gate.clone(), activities.clone());
    let ssh = SshTransport {
        routes,
        gate: gate.clone(),
    }
    .and_then(move |stream, _| {
        upgrade_connection(stream, true, ssh_noise, ssh_gate, ssh_activities)
    });
    let tcp = MssClampedTcp {
        transport: tcp::tokio::Transport::new(tcp::Config::default().nodelay(true)),
        port: 0,
    };
    let tcp = tcp.and_then(move |socket, end| async move {
        enable_dead_peer_detection(&socket.0)?;
        let is_initiator = negotiate_initiator(&socket.0, &end).await;
        upgrade_connection(socket, is_initiator, noise, gate, activities).await
    });
    let any = relayed
        .map_err(io::Error::other)
        .or_transport(tcp.map_err(|either| either.into_inner()));
    let any = any
        .map(|either, _| either.into_inner())
        .map_err(|either| either.into_inner())
        .boxed();
    let ssh = TransportTimeout::new(HandshakeLimiter::new(ssh.boxed()), SSH_DIAL_TIMEOUT);
    let any = TransportTimeout::new(HandshakeLimiter::new(any), HANDSHAKE_TIMEOUT);
    // ssh comes first, because the resolver accepts every address.
    let all = ssh.or_transport(any).map(|either, _| either.into_inner());
    Ok(all.map_err(|either| either.into_inner()).boxed())
}

/// A TCP transport that clamps the segment size when dialling public addresses. Some paths, such as
/// VPNs or PPPoE, silently drop large packets, so that short messages arrive but longer ones never
/// do.
struct MssClampedTcp {
    transport: tcp::tokio::Transport,
    /// The port on which this node listens; 0 if the system chooses it.
    port: u16,
}

impl Transport for MssClampedTcp {
    type Output = tcp::tokio::TcpStream;
    type Error = io::Error;
    type ListenerUpgrade = <tcp::tokio::Transport as Transport>::ListenerUpgrade;
    type Dial = BoxFuture<'static, io::Result<tcp::tokio::TcpStream>>;

    fn listen_on(
        &mut self,
        id: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        self.port = port(&address).unwrap_or_default();
        self.transport.listen_on(id, address)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.transport.remove_listener(id)
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        options: DialOpts,
    ) -> Result<Self::Dial, TransportError<io::Error>> {
        match ip(&address)
            .zip(port(&address))
            .filter(|_| is_public(&address))
        {
            Some(remote) => {
                let from = if options.port_use == PortUse::Reuse {
                    self.port
                } else {
                    0
                };
                Ok(connect_wan(from, remote.into()).boxed())
            }
            None => Ok(self.transport.dial(address, options)?.boxed()),
        }
    }

    fn poll(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        Pin::new(&mut self.transport).poll(cx)
    }
}

/// Returns whether this side initiates the handshake. In hole punching both nodes dial, but only
/// one initiates.
const fn is_initiator(end: &ConnectedPoint) -> bool {
    matches!(
        end,
        ConnectedPoint::Dialer {
            role_override: Endpoint::Dialer,
            ..
        }
    )
}

/// Returns whether this side initiates the handshake on a TCP connection.
///
/// DCUtR assumes that the two dials of a hole punch meet in a simultaneous open. But if the peer's
/// router remembers an earlier dial, it lets this node's dial through to the peer's listener. The
/// peer then waits for the handshake as on any inbound connection, so this side has to initiate it,
/// even if DCUtR made it the responder.
async fn negotiate_initiator(socket: &TcpStream, end: &ConnectedPoint) -> bool {
    if is_initiator(end) || end.is_listener() {
        return is_initiator(end);
    }
    // A read error is left for the handshake to report.
    timeout(SILENT_PEER_TIMEOUT, socket.peek(&mut [0]))
        .await
        .is_err()
}

async fn connect_wan(from: u16, to: SocketAddr) -> io::Result<tcp::tokio::TcpStream> {
    let (socket, any) = match to {
        SocketAddr::V4(_) => (TcpSocket::new_v4()?, IpAddr::from(Ipv4Addr::UNSPECIFIED)),
        SocketAddr::V6(_) => (TcpSocket::new_v6()?, IpAddr::from(Ipv6Addr::UNSPECIFIED)),
    };
    if from != 0 {
        socket.set_reuseaddr(true)?;
        #[cfg(unix)]
        socket.set_reuseport(true)?;
        socket.bind((any, from).into())?;
    }
    #[cfg(target_os = "linux")]
    SockRef::from(&socket).set_tcp_mss(WAN_MSS_BYTES)?;
    let stream = socket.connect(to).await?;
    stream.set_nodelay(true)?;
    Ok(tcp::tokio::TcpStream(stream))
}

/// Makes the OS close the connection if the peer stops acknowledging. By default, TCP retries for
/// 15 minutes after a machine has left its address, and libp2p flushes before closing, so the peer
/// would count as connected all that time.
fn enable_dead_peer_detection(socket: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(socket);
    let retries = (DEAD_PEER_TIMEOUT.as_secs() / KEEPALIVE_INTERVAL.as_secs()) as u32;
    let probes = TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(retries);
    socket.set_tcp_keepalive(&probes)?;
    // Also set a timeout for unacknowledged data, because TCP sends no keep-alives while such data
    // is outstanding.
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(DEAD_PEER_TIMEOUT))?;
    Ok(())
}

/// Encrypts a new connection, performs the admission handshake, and only then starts stream
/// multiplexing.
async fn upgrade_connection<T>(
    socket: T,
    is_dialer: bool,
    noise: noise::Config,
    gate: PeerAdmissionGate,
    activities: PeerActivityTracker,
) -> io::Result<EstablishedConnection>
where
    T: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let admitted = Arc::new(OnceLock::new());
    let socket = BufReader::with_capacity(
        READ_BYTES,
        PreAdmissionLimitSocket {
            socket,
            admitted: Arc::clone(&admitted),
            unadmitted_bytes: 0,
        },
    );
    let (peer, mut stream) = encrypt(socket, is_dialer, noise).await?;
    gate.handshake(&mut stream, &peer, is_dialer).await?;
    admitted.get_or_init(|| activities.for_peer(peer));
    let stream = WriteCoalescingStream {
        stream,
        needs_flush: false,
    };
    let yamux = yamux::Config::default();
    let muxer = if is_dialer {
        yamux.upgrade_outbound(stream, "").await
    } else {
        yamux.upgrade_inbound(stream, "").await
    }?;
    Ok((peer, StreamMuxerBox::new(muxer)))
}

/// Performs the Noise handshake, which encrypts the connection and authenticates both keys.
async fn encrypt<T>(
    socket: T,
    is_dialer: bool,
    noise: noise::Config,
) -> io::Result<(PeerId, noise::Output<Negotiated<T>>)>
where
    T: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    match is_dialer {
        true => {
            let (_, socket) = dialer_select_proto(socket, [NOISE_PROTOCOL], Version::V1Lazy)
                .await
                .map_err(io::Error::other)?;
            noise.upgrade_outbound(socket, NOISE_PROTOCOL).await
        }
        false => {
            let (_, socket) = listener_select_proto(socket, [NOISE_PROTOCOL])
                .await
                .map_err(io::Error::other)?;
            noise.upgrade_inbound(socket, NOISE_PROTOCOL).await
        }
    }
    .map_err(explain_noise_error)
}

/// Negotiation is lazy, so a dialer learns of a rejected protocol name only as a read error during
/// the Noise handshake.
fn explain_noise_error(error: noise::Error) -> io::Error {
    let is_rejection = |cause: &(dyn Error + 'static)| {
        matches!(cause.downcast_ref(), Some(NegotiationError::Failed))
    };
    match &error {
        noise::Error::Io(cause) if error_chain(cause).any(is_rejection) => {
            io::Error::other(format!(
                "the peer does not support {NOISE_PROTOCOL}: it is an incompatible version of swarm, or another program"
            ))
        }
        _ => io::Error::other(error),
    }
}

/// Runs the handshake with another process that has this node's key, to find out which of the two
/// started first. A third node forwards the stream between them.
pub(super) async fn handshake_with_clone(
    stream: Stream,
    is_initiator: bool,
    gate: &PeerAdmissionGate,
) -> io::Result<()> {
    let noise = noise::Config::new(&gate.identity().keypair()).map_err(io::Error::other)?;
    let (peer, mut stream) = encrypt(stream, is_initiator, noise).await?;
    match peer == gate.identity().keypair().public().to_peer_id() {
        true => {
            gate.instance().compare_ages(&mut stream).await?;
            stream.close().await
        }
        false => Err(io::Error::other("the bridged process has a different key")),
    }
}

/// A socket that limits how much a peer can send before it is admitted, and afterwards records
/// every read as peer activity.
struct PreAdmissionLimitSocket<T> {
    socket: T,
    admitted: Arc<OnceLock<Arc<PeerLastHeardTimes>>>,
    /// Bytes that the peer sent before it was admitted.
    unadmitted_bytes: usize,
}

impl<T: AsyncRead + Unpin> AsyncRead for PreAdmissionLimitSocket<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let Self {
            socket, admitted, ..
        } = &mut *self;
        if let Some(activity) = admitted.get() {
            let read = ready!(Pin::new(socket).poll_read(cx, bytes))?;
            if read > 0 {
                activity.on_bytes();
            }
            return Poll::Ready(Ok(read));
        }
        let limit = bytes.len().min(UNADMITTED_READ_BYTES);
        let read = ready!(Pin::new(&mut self.socket).poll_read(cx, &mut bytes[..limit]))?;
        self.unadmitted_bytes += read;
        match self.unadmitted_bytes > UNADMITTED_BYTES_MAX {
            true => Poll::Ready(Err(io::Error::other(
                "the peer exceeded the handshake size limit",
            ))),
            false => Poll::Ready(Ok(read)),
        }
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for PreAdmissionLimitSocket<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_close(cx)
    }
}

/// A stream that defers flushing until the next read, to coalesce writes. Yamux flushes after each
/// frame, but reads only once it has written everything.
struct WriteCoalescingStream<T> {
    stream: T,
    /// Whether written data may still be buffered.
    needs_flush: bool,
}

impl<T: AsyncWrite + Unpin> WriteCoalescingStream<T> {
    fn poll_pending_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.needs_flush {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for WriteCoalescingStream<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        // If the flush cannot complete yet, the socket wakes this task later, and its next read
        // retries the flush.
        if let Poll::Ready(sent) = self.poll_pending_flush(cx) {
            sent?;
        }
        Pin::new(&mut self.stream).poll_read(cx, bytes)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for WriteCoalescingStream<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.needs_flush = true;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_pending_flush(cx))?;
        Pin::new(&mut self.stream).poll_close(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::io::{BufWriter, Cursor};
    use futures::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::network::tests::DEADLINE;

    #[tokio::test]
    async fn dialing_a_pre_release_node_reports_the_incompatibility() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialed = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (mut accepted, _) = listener.accept().await.unwrap();
        // The multistream-select response of a listener that does not know the proposed protocol.
        tokio::io::AsyncWriteExt::write_all(&mut accepted, b"\x13/multistream/1.0.0\n\x03na\n")
            .await
            .unwrap();

        let noise = noise::Config::new(&Keypair::ed25519_from_bytes([7; 32]).unwrap()).unwrap();
        let handshake = timeout(
            DEADLINE,
            encrypt(tcp::tokio::TcpStream(dialed), true, noise),
        )
        .await
        .unwrap();
        let Err(error) = handshake else {
            panic!("the handshake succeeded")
        };
        assert!(
            error.to_string().contains("incompatible version of swarm"),
            "{error}"
        );
    }

    #[tokio::test]
    async fn hole_punch_responder_initiates_only_if_the_peer_is_silent() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialed = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (mut accepted, _) = listener.accept().await.unwrap();
        let responder = ConnectedPoint::Dialer {
            address: Multiaddr::empty(),
            role_override: Endpoint::Listener,
            port_use: PortUse::Reuse,
        };
        assert!(negotiate_initiator(&dialed, &responder).await);

        tokio::io::AsyncWriteExt::write_all(&mut accepted, b"hello")
            .await
            .unwrap();
        dialed.readable().await.unwrap();
        assert!(!negotiate_initiator(&dialed, &responder).await);
    }

    /// A peer that never reads behaves like one that has left its address: data is not accepted,
    /// and no error is reported.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn connection_times_out_when_the_peer_accepts_no_data() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let _reads_nothing = listener.accept().await.unwrap();
        enable_dead_peer_detection(&socket).unwrap();
        let mut socket = tcp::tokio::TcpStream(socket);
        let sending = async { while socket.write_all(&[0; READ_BYTES]).await.is_ok() {} };
        timeout(DEADLINE, sending)
            .await
            .expect("the connection fails before the deadline");
    }

    /// Returns a stream to which two frames have been written and flushed, and checks that both are
    /// still buffered.
    async fn stream_with_two_frames() -> WriteCoalescingStream<BufWriter<Cursor<Vec<u8>>>> {
        let mut stream = WriteCoalescingStream {
            stream: BufWriter::new(Cursor::new(Vec::new())),
            needs_flush: false,
        };
        for frame in [b"one ", b"two "] {
            stream.write_all(frame).await.unwrap();
            stream.flush().await.unwrap();
        }
        assert!(stream.stream.get_ref().get_ref().is_empty());
        stream
    }

    #[tokio::test]
    async fn buffered_frames_are_flushed_on_read() {
        let mut stream = stream_with_two_frames().await;
        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
        assert_eq!(stream.stream.get_ref().get_ref(), b"one two ");
    }

    #[tokio::test]
    async fn buffered_frames_are_flushed_on_close() {
        let mut stream = stream_with_two_frames().await;
        stream.close().await.unwrap();
        assert_eq!(stream.stream.get_ref().get_ref(), b"one two ");
    }
}
