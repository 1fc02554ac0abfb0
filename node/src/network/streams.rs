//! Raw streams as a libp2p behaviour: opens them on a chosen connection, and accepts those that
//! peers open.
//!
//! Invariants: each request for a stream gets one reply, or its sender is dropped when the
//! connection closes. Of a burst of inbound streams on one connection, [`INCOMING_MAX`] are kept
//! and the rest are reset.
//!
//! `libp2p-stream` does the same, but picks a random connection of a peer, even a dead one, dials
//! if there is none, and queues only one inbound stream for all peers together.
//!
//! See also: `link` and `rpc` use the streams.

use std::collections::VecDeque;
use std::future::{Ready, ready};
use std::iter;
use std::task::{Context, Poll};

use futures::future::Either;
use libp2p::core::Endpoint;
use libp2p::core::transport::PortUse;
use libp2p::core::upgrade::{OutboundUpgrade, ReadyUpgrade, SelectUpgrade, UpgradeInfo};
use libp2p::swarm::handler::{
    ConnectionEvent, DialUpgradeError, FullyNegotiatedInbound, FullyNegotiatedOutbound,
};
use libp2p::swarm::{
    ConnectionDenied, ConnectionHandler, ConnectionHandlerEvent, ConnectionId, FromSwarm,
    NetworkBehaviour, NotifyHandler, StreamUpgradeError, SubstreamProtocol, THandler,
    THandlerInEvent, THandlerOutEvent, ToSwarm,
};
use libp2p::{Multiaddr, PeerId, Stream, StreamProtocol};
use multistream_select::NegotiationError;
use tokio::sync::oneshot;

/// The capacity of a connection's queue of inbound streams. `libp2p::Swarm` drains it immediately,
/// so only a flood fills it.
const INCOMING_MAX: usize = 64;
/// The maximum number of outbound streams waiting to be opened on one connection.
const OPENING_MAX: usize = 64;

/// The protocol that a stream carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamKind {
    /// The control stream of a link.
    Control,
    /// A request and its response.
    Request,
}

/// A stream that a peer opened.
#[derive(Debug)]
pub(super) struct InboundStream {
    pub(super) peer: PeerId,
    pub(super) connection: ConnectionId,
    pub(super) kind: StreamKind,
    pub(super) stream: Stream,
}

/// The libp2p protocol names for control streams and request streams.
#[derive(Clone, Debug)]
pub(super) struct StreamProtocols {
    pub(super) control: StreamProtocol,
    pub(super) request: StreamProtocol,
}

impl StreamProtocols {
    fn for_kind(&self, kind: StreamKind) -> StreamProtocol {
        match kind {
            StreamKind::Control => self.control.clone(),
            StreamKind::Request => self.request.clone(),
        }
    }
}

/// A libp2p behaviour that opens and accepts raw streams.
pub(super) struct StreamBehaviour {
    protocols: StreamProtocols,
    queue: VecDeque<ToSwarm<InboundStream, OpenStreamRequest>>,
}

impl StreamBehaviour {
    pub(super) fn new(protocols: StreamProtocols) -> Self {
        Self {
            protocols,
            queue: VecDeque::new(),
        }
    }

    /// Opens a stream on a specific connection. On failure, the receiver returns an error and the
    /// reason is logged at debug level.
    pub(super) fn open(
        &mut self,
        peer: PeerId,
        connection: ConnectionId,
        kind: StreamKind,
    ) -> oneshot::Receiver<Stream> {
        let (opened, receiver) = oneshot::channel();
        let event = OpenStreamRequest { kind, opened };
        self.queue.push_back(ToSwarm::NotifyHandler {
            peer_id: peer,
            handler: NotifyHandler::One(connection),
            event,
        });
        receiver
    }

    fn handler(&self) -> StreamHandler {
        StreamHandler {
            protocols: self.protocols.clone(),
            opening: VecDeque::new(),
            incoming: VecDeque::new(),
        }
    }
}

impl NetworkBehaviour for StreamBehaviour {
    type ConnectionHandler = StreamHandler;
    type ToSwarm = InboundStream;

    fn handle_established_inbound_connection(
        &mut self,
        _: ConnectionId,
        _: PeerId,
        _: &Multiaddr,
        _: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        Ok(self.handler())
    }

    fn handle_established_outbound_connection(
        &mut self,
        _: ConnectionId,
        _: PeerId,
        _: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        Ok(self.handler())
    }

    fn on_swarm_event(&mut self, _: FromSwarm<'_>) {}

    fn on_connection_handler_event(
        &mut self,
        peer: PeerId,
        connection: ConnectionId,
        (kind, stream): THandlerOutEvent<Self>,
    ) {
        self.queue.push_back(ToSwarm::GenerateEvent(InboundStream {
            peer,
            connection,
            kind,
            stream,
        }));
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ToSwarm<Self::ToSwarm, THandlerInEvent<Self>>> {
        // No waker needs to be registered: the queue grows only in calls after which
        // `libp2p::Swarm` polls every behaviour anyway.
        self.queue.pop_front().map_or(Poll::Pending, Poll::Ready)
    }
}

/// A request to a connection handler to open an outbound stream.
#[derive(Debug)]
pub(super) struct OpenStreamRequest {
    kind: StreamKind,
    opened: oneshot::Sender<Stream>,
}

/// A stream upgrade that only negotiates the protocol name, without a handshake.
type PlainUpgrade = ReadyUpgrade<StreamProtocol>;

/// Like [`PlainUpgrade`], for a stream that this node opens.
pub(super) struct OutboundStreamUpgrade {
    name: StreamProtocol,
    /// Otherwise the stream is usable at once, and its first read fails if the peer refuses it.
    awaits_confirmation: bool,
}

impl UpgradeInfo for OutboundStreamUpgrade {
    type Info = StreamProtocol;
    type InfoIter = Vec<StreamProtocol>;

    fn protocol_info(&self) -> Self::InfoIter {
        // Lazy negotiation waits for the response to every proposal but the last.
        let fallback = StreamProtocol::new("/swarm/refused");
        let fallback = self.awaits_confirmation.then_some(fallback);
        iter::once(self.name.clone()).chain(fallback).collect()
    }
}

impl OutboundUpgrade<Stream> for OutboundStreamUpgrade {
    type Output = Stream;
    type Error = NegotiationError;
    type Future = Ready<Result<Stream, NegotiationError>>;

    fn upgrade_outbound(self, stream: Stream, negotiated: StreamProtocol) -> Self::Future {
        ready(match negotiated == self.name {
            true => Ok(stream),
            false => Err(NegotiationError::Failed),
        })
    }
}

/// The per-connection handler of [`StreamBehaviour`].
pub(super) struct StreamHandler {
    protocols: StreamProtocols,
    opening: VecDeque<OpenStreamRequest>,
    incoming: VecDeque<(StreamKind, Stream)>,
}

impl ConnectionHandler for StreamHandler {
    type FromBehaviour = OpenStreamRequest;
    type ToBehaviour = (StreamKind, Stream);
    type InboundProtocol = SelectUpgrade<PlainUpgrade, PlainUpgrade>;
    type OutboundProtocol = OutboundStreamUpgrade;
    type InboundOpenInfo = ();
    type OutboundOpenInfo = OpenStreamRequest;

    fn listen_protocol(&self) -> SubstreamProtocol<Self::InboundProtocol> {
        let ready = |kind| ReadyUpgrade::new(self.protocols.for_kind(kind));
        SubstreamProtocol::new(
            SelectUpgrade::new(ready(StreamKind::Control), ready(StreamKind::Request)),
            (),
        )
    }

    fn poll(
        &mut self,
        _: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<Self::OutboundProtocol, OpenStreamRequest, Self::ToBehaviour>>
    {
        if let Some(incoming) = self.incoming.pop_front() {
            return Poll::Ready(ConnectionHandlerEvent::NotifyBehaviour(incoming));
        }
        let Some(open) = self.opening.pop_front() else {
            return Poll::Pending;
        };
        let upgrade = OutboundStreamUpgrade {
            name: self.protocols.for_kind(open.kind),
            // A link must not come up with a node of another swarm.
            awaits_confirmation: open.kind == StreamKind::Control,
        };
        let protocol = SubstreamProtocol::new(upgrade, open);
        Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest { protocol })
    }

    fn on_behaviour_event(&mut self, open: OpenStreamRequest) {
        if self.opening.len() < OPENING_MAX {
            self.opening.push_back(open);
        }
    }

    fn on_connection_event(
        &mut self,
        event: ConnectionEvent<
            '_,
            Self::InboundProtocol,
            Self::OutboundProtocol,
            (),
            OpenStreamRequest,
        >,
    ) {
        match event {
            ConnectionEvent::FullyNegotiatedInbound(FullyNegotiatedInbound {
                protocol, ..
            }) if self.incoming.len() < INCOMING_MAX => {
                self.incoming.push_back(match protocol {
                    Either::Left(stream) => (StreamKind::Control, stream),
                    Either::Right(stream) => (StreamKind::Request, stream),
                });
            }
            ConnectionEvent::FullyNegotiatedOutbound(FullyNegotiatedOutbound {
                protocol,
                info,
            }) => {
                // The send fails if the requester has gone. The stream is then dropped, which
                // resets it.
                let _ = info.opened.send(protocol);
            }
            ConnectionEvent::DialUpgradeError(DialUpgradeError { info, error }) => {
                let error = match error {
                    StreamUpgradeError::NegotiationFailed | StreamUpgradeError::Apply(_) => {
                        "the peer does not support this protocol".to_owned()
                    }
                    other => other.to_string(),
                };
                tracing::debug!(purpose = ?info.kind, error, "failed to open a stream");
            }
            _ => {}
        }
    }
}
