//! Detection of clones: two processes with the same node key, because an SD card, machine image or
//! data directory was copied. All other nodes treat them as one node, and libp2p does not connect
//! them to each other.
//!
//! Clones therefore exchange their ages right after a connection is encrypted, before libp2p
//! compares keys. Either one clone dials the other's address or finds it on the LAN, or a third
//! node that sees one key with two instance ids opens a stream to each and bridges the two.
//!
//! Invariants:
//! - No node mistakes itself, its previous process or an impostor for a clone: only a live process
//!   that has the key can respond.
//! - Both clones agree on which one is older.
//!
//! Only a proof of the key counts. A third node's report could make any machine discard its key,
//! and two instance ids also appear when a node restarts before its old connection is found dead.
//! Clones go undetected if no third node knows both and neither has the other's address.
//!
//! See also: `transport` encrypts the exchange; the CLI's `start` decides what the younger clone
//! does.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, StreamExt, future};
use libp2p::core::muxing::StreamMuxerBox;
use libp2p::core::transport::Transport;
use libp2p::core::transport::dummy::DummyTransport;
use libp2p::swarm::{ConnectionId, SwarmEvent};
use libp2p::{Multiaddr, PeerId, Stream, Swarm, mdns};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use super::commands::NetworkDriverCommand;
use super::rpc::{PeerRequest, encode_frame};

/// The agent name and version sent in libp2p's identify protocol.
pub(super) const AGENT: &str = concat!("swarm/", env!("CARGO_PKG_VERSION"));

/// The maximum number of concurrent checks for duplicate node identities.
pub(super) const CLONE_CHECKS_MAX: usize = 4;
/// The timeout for a duplicate identity check, which takes a few round trips. A dead process never
/// responds.
pub(super) const CLONE_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit on bytes that this node relays between two processes with the same node key so that
/// they can detect each other: enough for several handshakes.
const BRIDGE_BYTES_MAX: u64 = 4 << 10;

/// Identifies one run of the node's process by a random number and its age. The age does not use
/// the wall clock, which may be years behind when a small machine boots.
#[derive(Clone, Debug)]
pub(super) struct ProcessInstanceId {
    number: u64,
    started_at: Instant,
    /// Whether an older process has the same key.
    is_clone: Arc<watch::Sender<bool>>,
}

impl ProcessInstanceId {
    pub(super) fn generate() -> Self {
        Self {
            number: fastrand::u64(..),
            started_at: Instant::now(),
            is_clone: Arc::default(),
        }
    }

    /// Returns the agent string for libp2p's identify protocol: the program version and this
    /// process's random number.
    pub(super) fn agent_string(&self) -> String {
        format!("{AGENT}/{:016x}", self.number)
    }

    /// Waits until an older process with the same key has been detected.
    pub(super) async fn wait_for_clone_detection(&self) {
        let mut is_clone = self.is_clone.subscribe();
        // `self` holds the sender, so this cannot fail.
        let _detected = is_clone.wait_for(|is_clone| *is_clone).await;
    }

    /// Exchanges uptimes with a peer that has proved to hold this node's key, and marks this
    /// process as the clone if the peer is older. Does nothing further if the peer is this very
    /// process.
    pub(super) async fn compare_ages(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ) -> io::Result<()> {
        let age = u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        let mine = [age.to_be_bytes(), self.number.to_be_bytes()];
        let mut theirs = [[0; 8]; 2];
        stream.write_all(mine.as_flattened()).await?;
        stream.flush().await?;
        stream.read_exact(theirs.as_flattened_mut()).await?;
        match theirs[1] == mine[1] {
            true => {}
            false if theirs > mine => {
                tracing::warn!(
                    "this data directory is a copy: a node that started earlier has the same key"
                );
                self.is_clone.send_replace(true);
            }
            false => tracing::warn!(
                "another node is using a copy of this node's data directory and key, and will now get a new key. If this message appears \
                 again, stop the other node, remove `identity.key` from its data directory, and start it again"
            ),
        }
        Ok(())
    }
}

/// The peer id and process instance number at the other end of each connection.
#[derive(Default)]
pub(super) struct PeerProcessByConnection(HashMap<ConnectionId, (PeerId, u64)>);

impl PeerProcessByConnection {
    /// Records the instance number in a peer's agent string. Returns a connection to a different,
    /// possibly dead, process with the same key, if there is one.
    pub(super) fn record(
        &mut self,
        peer: PeerId,
        connection: ConnectionId,
        agent: &str,
    ) -> Option<ConnectionId> {
        let number = parse_instance_number(agent)?;
        self.0.insert(connection, (peer, number));
        self.0
            .iter()
            .find(|(_, it)| it.0 == peer && it.1 != number)
            .map(|(other, _)| *other)
    }

    pub(super) fn remove(&mut self, connection: ConnectionId) {
        self.0.remove(&connection);
    }
}

/// Parses the process instance number from an agent string.
fn parse_instance_number(agent: &str) -> Option<u64> {
    let (program, number) = agent.rsplit_once('/')?;
    u64::from_str_radix(number, 16)
        .ok()
        .filter(|_| program.starts_with("swarm/"))
}

/// Forwards data between two processes that have the same key. Returns whether both responded.
pub(super) async fn bridge(streams: [oneshot::Receiver<Stream>; 2]) -> bool {
    let forward = async {
        let [first, second] = streams;
        let (mut first, mut second) = future::try_join(first, second)
            .await
            .map_err(io::Error::other)?;
        let [begins, waits] =
            [true, false].map(|begins| encode_frame(&PeerRequest::CloneBridge { begins }));
        future::try_join(first.write_all(&begins), second.write_all(&waits)).await?;
        let ((from_first, mut to_first), (from_second, mut to_second)) =
            (first.split(), second.split());
        let there = futures::io::copy(from_first.take(BRIDGE_BYTES_MAX), &mut to_second);
        let back = futures::io::copy(from_second.take(BRIDGE_BYTES_MAX), &mut to_first);
        // Each direction ends by itself, or after the timeout.
        let _copied = future::join(there, back).await;
        Ok::<_, io::Error>(())
    };
    matches!(timeout(CLONE_CHECK_TIMEOUT, forward).await, Ok(Ok(())))
}

/// Watches the LAN for other nodes with this node's key, and has the network driver dial them.
/// Queries under a random peer id, since mDNS ignores responses with its own id.
pub(super) async fn discover_on_lan(me: PeerId, found: mpsc::WeakSender<NetworkDriverCommand>) {
    let random_id = PeerId::random();
    let Ok(mdns) = mdns::tokio::Behaviour::new(mdns::Config::default(), random_id) else {
        return future::pending().await;
    };
    let dummy_transport = DummyTransport::<(PeerId, StreamMuxerBox)>::new().boxed();
    let mut swarm = Swarm::new(
        dummy_transport,
        mdns,
        random_id,
        libp2p::swarm::Config::with_tokio_executor(),
    );
    loop {
        let SwarmEvent::Behaviour(mdns::Event::Discovered(peers)) = swarm.select_next_some().await
        else {
            continue;
        };
        let mine: Vec<Multiaddr> = peers
            .into_iter()
            .filter(|(peer, _)| *peer == me)
            .map(|(_, at)| at)
            .collect();
        if let Some(found) = found.upgrade().filter(|_| !mine.is_empty()) {
            // The send fails if the network driver has exited.
            let _ended = found.send(NetworkDriverCommand::DialOnce(mine)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_key_with_two_instance_numbers_is_detected() {
        let peer = PeerId::random();
        let mut instances = PeerProcessByConnection::default();
        let [first, second, third, other] = [1, 2, 3, 4].map(ConnectionId::new_unchecked);
        let one = ProcessInstanceId::generate().agent_string();
        let two = ProcessInstanceId::generate().agent_string();
        assert_eq!(instances.record(peer, first, &one), None);
        assert_eq!(
            instances.record(peer, second, &one),
            None,
            "two connections of one process"
        );
        assert_eq!(instances.record(PeerId::random(), other, &two), None);
        instances.remove(second);
        assert_eq!(instances.record(peer, third, &two), Some(first));
        instances.remove(first);
        assert_eq!(
            instances.record(peer, third, &two),
            None,
            "a restarted process is not a clone"
        );
        assert_eq!(parse_instance_number("another/1/2"), None);
    }
}
