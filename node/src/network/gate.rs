//! The admission handshake that a new connection must pass before any other protocol is available.
//!
//! The dialler sends its handshake message. The listener replies and sends its own, to which the
//! dialler replies. Each side decides by its own roster, and a refusal includes a reason. A node
//! that is refused because it was removed appeals by sending its roster, and is checked again.
//!
//! Invariants: state changes caused by a handshake are on this node's disk before the peer gets a
//! reply.
//!
//! See also: `swarm_protocol::admission` makes the decision; `transport` encrypts before the
//! handshake and multiplexes after it.

use std::error::Error;
use std::io;
use std::sync::Arc;

use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use libp2p::swarm::DialError;
use libp2p::{Multiaddr, PeerId};
use swarm_protocol::admission::{
    APPEAL_BYTES_MAX, HANDSHAKE_BYTES_MAX, HandshakeCredential, HandshakeMessage, HandshakeReply,
    Invitation, NodeAdmissionError, NodeAdmissionState, Role, Roster, SignedAdmissionProof,
};
use swarm_protocol::{ClientNotification, Event, NodeId, codec};
use tokio::sync::watch;

use super::NodeIdentity;
use super::addresses::{node_of, peer_of};
use super::clones::ProcessInstanceId;
use crate::core::clock::unix_ms;
use crate::core::commands::{ProtocolCoreCommandError, ProtocolCoreHandle};

/// The error returned when a peer refuses to admit this node.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("{reason}")]
pub(super) struct RefusedByPeer {
    /// The authenticated id of the refusing peer, which may differ from the peer that was dialled.
    pub(super) by: NodeId,
    pub(super) reason: NodeAdmissionError,
}

/// Admits or refuses peers. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct PeerAdmissionGate {
    identity: NodeIdentity,
    admission: watch::Receiver<Arc<NodeAdmissionState>>,
    core: ProtocolCoreHandle,
    instance: ProcessInstanceId,
}

impl PeerAdmissionGate {
    /// Creates a gate that admits peers by the roster, and forwards the invitations of joining
    /// nodes to the core.
    pub(crate) fn new(
        identity: NodeIdentity,
        admission: watch::Receiver<Arc<NodeAdmissionState>>,
        core: ProtocolCoreHandle,
    ) -> Self {
        Self {
            identity,
            admission,
            core,
            instance: ProcessInstanceId::generate(),
        }
    }

    pub(super) const fn identity(&self) -> &NodeIdentity {
        &self.identity
    }

    /// Returns the random id and start time of this process.
    pub(super) const fn instance(&self) -> &ProcessInstanceId {
        &self.instance
    }

    /// Waits until the roster changes.
    pub(super) async fn changed(&mut self) {
        if self.admission.changed().await.is_err() {
            // The sender is gone because the node is stopping, so the roster never changes again.
            std::future::pending().await
        }
    }

    /// Returns the current roster and invitations.
    pub(super) fn admission(&self) -> Arc<NodeAdmissionState> {
        Arc::clone(&self.admission.borrow())
    }

    /// Returns whether a peer may connect without an invitation.
    pub(super) fn is_admitted(&self, peer: &PeerId) -> bool {
        node_of(peer).is_some_and(|node| self.admission().role(node).is_some())
    }

    /// Returns whether the swarm is closed and the peer is in its roster.
    pub(super) fn is_in_closed_roster(&self, peer: &PeerId) -> bool {
        self.admission().roster().is_closed() && self.is_admitted(peer)
    }

    /// Returns whether a peer is trusted. Only trusted peers may learn what other nodes store and
    /// run; an unknown peer has no rights.
    pub(super) fn is_trusted(&self, peer: &PeerId) -> bool {
        self.role_of(peer).is_some_and(Role::is_trusted)
    }

    /// Returns whether a peer stores data for the swarm, and may invite machines.
    pub(super) fn is_permanent(&self, peer: &PeerId) -> bool {
        self.role_of(peer).is_some_and(Role::is_permanent)
    }

    /// Returns whether this node may store data at the request of a peer.
    pub(super) fn may_store_for(&self, peer: &PeerId) -> bool {
        self.is_permanent(&peer_of(self.identity.node())) && self.is_trusted(peer)
    }

    fn role_of(&self, peer: &PeerId) -> Option<Role> {
        self.admission().role(node_of(peer)?)
    }

    /// Starts admitting nodes that present this invitation.
    pub(crate) async fn invite(
        &self,
        invitation: Invitation,
    ) -> Result<(), ProtocolCoreCommandError> {
        self.core
            .execute(|token| Event::Invite {
                token,
                invitation,
                now_unix_ms: unix_ms(),
            })
            .await
    }

    /// Revokes all invitations that this node accepts.
    pub(crate) async fn revoke_invitations(&self) -> Result<(), ProtocolCoreCommandError> {
        self.core
            .execute(|token| Event::RevokeInvitations { token })
            .await
    }

    /// Performs the admission handshake with a peer. Fails if either side refuses the other.
    pub(super) async fn handshake<S>(
        &self,
        stream: &mut S,
        peer: &PeerId,
        is_dialer: bool,
    ) -> io::Result<()>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let peer =
            node_of(peer).ok_or_else(|| io::Error::other("the key of the peer is not ed25519"))?;
        if peer == self.identity.node() {
            // The peer is another process with this node's own key, so only compare start times to
            // find out which is older. libp2p refuses the connection afterwards.
            return self.instance.compare_ages(stream).await;
        }
        let hello = codec::encode(&self.admission().handshake(peer));
        if is_dialer {
            send(stream, &[&hello]).await?;
            self.await_admission(stream, peer).await?;
        }
        let theirs: HandshakeMessage = codec::decode(&receive(stream).await?, HANDSHAKE_BYTES_MAX)
            .map_err(io::Error::other)?;
        let is_open = theirs.credential == HandshakeCredential::OpenSwarm;
        let verdict = self.check_admission(stream, peer, theirs).await?;
        let reply = codec::encode(
            &verdict
                .clone()
                .map_or_else(HandshakeReply::Refused, HandshakeReply::Accepted),
        );
        match is_dialer || verdict.is_err() {
            true => send(stream, &[&reply]).await?,
            false => send(stream, &[&reply, &hello]).await?,
        }
        // Some of this node's own refusals tell its user why it cannot join the peer.
        let cannot_join = |reason| io::Error::other(RefusedByPeer { by: peer, reason });
        verdict.map_err(|reason| match reason {
            NodeAdmissionError::OtherSwarm if self.admission().has_code_from(peer) => {
                cannot_join(reason)
            }
            _ if is_open => cannot_join(NodeAdmissionError::PeerIsOpen),
            _ => io::Error::other(format!("this node refused to admit the peer: {reason:?}")),
        })?;
        if is_dialer {
            Ok(())
        } else {
            self.await_admission(stream, peer).await
        }
    }

    /// Decides whether to admit a peer. If the peer joined with an invitation held by this node,
    /// returns its admission pass: a signed proof of admission for nodes that have not yet learned
    /// of it.
    async fn check_admission<S>(
        &self,
        stream: &mut S,
        peer: NodeId,
        hello: HandshakeMessage,
    ) -> io::Result<Result<Option<SignedAdmissionProof>, NodeAdmissionError>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let mut verdict = self.admission().check_handshake(peer, &hello, unix_ms());
        let appeal = match verdict {
            Err(reason) if reason.is_caused_by_removal() => {
                Some(receive_appeal(stream, reason).await?)
            }
            _ => None,
        };
        if appeal.is_some() || verdict.as_ref().is_ok_and(|entry| entry.is_new) {
            let make_event = |token| Event::HandshakeReceived {
                token,
                peer,
                handshake: hello,
                appeal,
                now_unix_ms: unix_ms(),
            };
            let decision = |notice| {
                if let ClientNotification::HandshakeChecked { result, .. } = notice {
                    Some(result)
                } else {
                    None
                }
            };
            verdict = self
                .core
                .command(make_event, decision)
                .await
                .map_err(|error| {
                    tracing::warn!("cannot admit a joining node right now: {error}");
                    io::Error::other(error)
                })?;
        }
        Ok(verdict.map(|entry| entry.pass))
    }

    async fn await_admission<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: &mut S,
        peer: NodeId,
    ) -> io::Result<()> {
        let mut reply = receive_reply(stream).await?;
        if matches!(reply, HandshakeReply::Refused(reason) if reason.is_caused_by_removal()) {
            send_appeal(stream, &self.admission().appeal(peer)).await?;
            reply = receive_reply(stream).await?;
        }
        match reply {
            HandshakeReply::Refused(reason) => {
                Err(io::Error::other(RefusedByPeer { by: peer, reason }))
            }
            HandshakeReply::Accepted(None) => Ok(()),
            HandshakeReply::Accepted(Some(pass)) => {
                let swarm = pass.swarm;
                self.core
                    .send(Event::Joined { from: peer, pass })
                    .await
                    .map_err(io::Error::other)?;
                let mut admission = self.admission.clone();
                let joined = admission
                    .wait_for(|admission| admission.roster().swarm() == swarm)
                    .await;
                joined.map(drop).map_err(io::Error::other)
            }
        }
    }
}

/// Extracts the dialled address and the refusal from a dial error, if the dial failed because the
/// peer refused admission.
pub(super) fn find_refusal(error: &DialError) -> Option<(&Multiaddr, RefusedByPeer)> {
    let DialError::Transport(tried) = error else {
        return None;
    };
    let refused = |error: &(dyn Error + 'static)| error.downcast_ref::<RefusedByPeer>().copied();
    tried
        .iter()
        .find_map(|(address, error)| Some((address, error_chain(error).find_map(refused)?)))
}

/// Sends length-prefixed messages with a single flush.
async fn send<S: AsyncWrite + Unpin>(stream: &mut S, messages: &[&[u8]]) -> io::Result<()> {
    for message in messages {
        let len =
            u16::try_from(message.len()).expect("handshake messages are shorter than 512 bytes");
        stream.write_all(&len.to_be_bytes()).await?;
        stream.write_all(message).await?;
    }
    stream.flush().await
}

/// Refuses a removed peer, and reads the roster that it sends to contest its removal.
async fn receive_appeal<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    reason: NodeAdmissionError,
) -> io::Result<Roster> {
    send(stream, &[&codec::encode(&HandshakeReply::Refused(reason))]).await?;
    let mut len = [0; 4];
    stream.read_exact(&mut len).await?;
    let mut roster = Vec::new();
    let len = u64::from(u32::from_be_bytes(len)).min(APPEAL_BYTES_MAX as u64);
    stream.take(len).read_to_end(&mut roster).await?;
    codec::decode(&roster, APPEAL_BYTES_MAX).map_err(io::Error::other)
}

async fn send_appeal<S: AsyncWrite + Unpin>(stream: &mut S, roster: &Roster) -> io::Result<()> {
    let roster = codec::encode(roster);
    let len = u32::try_from(roster.len()).map_err(io::Error::other)?;
    stream.write_all(&len.to_be_bytes()).await?;
    stream.write_all(&roster).await?;
    stream.flush().await
}

async fn receive_reply<S: AsyncRead + Unpin>(stream: &mut S) -> io::Result<HandshakeReply> {
    codec::decode(&receive(stream).await?, HANDSHAKE_BYTES_MAX).map_err(io::Error::other)
}

async fn receive<S: AsyncRead + Unpin>(stream: &mut S) -> io::Result<Vec<u8>> {
    let mut len = [0; 2];
    stream.read_exact(&mut len).await?;
    let mut message = vec![0; usize::from(u16::from_be_bytes(len)).min(HANDSHAKE_BYTES_MAX)];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Iterates over a transport error and all the errors that it wraps.
pub(super) fn error_chain<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error: &&'a (dyn Error + 'static)| {
        let error = *error;
        // An `io::Error` does not return the error that it wraps as its source.
        let wrapped = error
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref);
        wrapped.map_or_else(
            || error.source(),
            |wrapped| Some(wrapped as &(dyn Error + 'static)),
        )
    })
}
