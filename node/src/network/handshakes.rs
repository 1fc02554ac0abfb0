//! Checks and limits connections whose handshake is in progress.
//!
//! Invariants:
//! - A dial succeeds only if the peer has the id given in the address. Many machines share an
//!   address and port across different networks (172.17.0.1 in Docker, 192.168.1.2 at home), and
//!   libp2p abandons a multi-address dial as soon as any node answers at one of them.
//! - At most [`HANDSHAKES_MAX`] inbound handshakes run at once, each for at most
//!   [`HANDSHAKE_TIMEOUT`]. Beyond that, handshakes from the IP address with the most are dropped
//!   first, so one silent host cannot lock out others.
//!
//! One address may use all handshakes. With a lower limit per address, many nodes behind one
//! address that reconnect together evict each other before any handshake finishes.
//!
//! See also: `links` handles established connections.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use libp2p::core::muxing::StreamMuxerBox;
use libp2p::core::transport::{Boxed, DialOpts, ListenerId, TransportError, TransportEvent};
use libp2p::{Multiaddr, PeerId, Transport};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::addresses::{ip, target_peer};

/// The timeout for connection setup, which allows several intercontinental round trips on a busy
/// machine.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of concurrent inbound handshakes.
const HANDSHAKES_MAX: usize = 256;

/// An established connection: the peer's id and the stream multiplexer.
type MuxedConnection = (PeerId, StreamMuxerBox);

/// A transport wrapper that limits concurrent inbound handshakes and verifies the peer id of
/// outbound ones.
pub(super) struct HandshakeLimiter {
    transport: Boxed<MuxedConnection>,
    pending: PendingHandshakes,
}

impl HandshakeLimiter {
    pub(super) fn new(transport: Boxed<MuxedConnection>) -> Self {
        Self {
            transport,
            pending: PendingHandshakes::default(),
        }
    }
}

impl Transport for HandshakeLimiter {
    type Output = MuxedConnection;
    type Error = io::Error;
    type ListenerUpgrade = BoxFuture<'static, io::Result<MuxedConnection>>;
    type Dial = BoxFuture<'static, io::Result<MuxedConnection>>;

    fn listen_on(
        &mut self,
        id: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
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
        let wanted = target_peer(&address);
        let dial = self.transport.dial(address, options)?;
        Ok(async move {
            let (peer, muxer) = dial.await?;
            match wanted.is_none_or(|wanted| wanted == peer) {
                true => Ok((peer, muxer)),
                false => Err(io::Error::other(format!("unexpected peer id {peer}"))),
            }
        }
        .boxed())
    }

    fn poll(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        let event = ready!(Pin::new(&mut self.transport).poll(cx));
        let from = match &event {
            TransportEvent::Incoming { send_back_addr, .. } => ip(send_back_addr),
            _ => None,
        };
        Poll::Ready(event.map_upgrade(|handshake| {
            let permit = self.pending.acquire(from);
            async move {
                tokio::select! {
                    connected = handshake => connected,
                    () = permit.evicted.cancelled() => Err(io::Error::other("too many concurrent handshakes")),
                }
            }
            .boxed()
        }))
    }
}

/// A shared handle to the inbound handshakes in progress.
#[derive(Clone, Default)]
struct PendingHandshakes(Arc<Mutex<InboundHandshakeTable>>);

#[derive(Default)]
struct InboundHandshakeTable {
    /// The number of inbound handshakes since startup, used to assign ids.
    count: u64,
    /// The handshakes in progress, oldest first.
    entries: Vec<InboundHandshake>,
}

struct InboundHandshake {
    id: u64,
    from: Option<IpAddr>,
    evicted: CancellationToken,
}

/// A permit for one inbound handshake, released on drop.
struct HandshakePermit {
    pending: PendingHandshakes,
    evicted: CancellationToken,
    id: u64,
}

impl PendingHandshakes {
    fn acquire(&self, from: Option<IpAddr>) -> HandshakePermit {
        let mut all = self.0.lock();
        let evicted = CancellationToken::new();
        all.count += 1;
        let id = all.count;
        all.entries.push(InboundHandshake {
            id,
            from,
            evicted: evicted.clone(),
        });
        if all.entries.len() > HANDSHAKES_MAX {
            let from: Vec<_> = all.entries.iter().map(|handshake| handshake.from).collect();
            all.entries.remove(eviction_index(&from)).evicted.cancel();
        }
        HandshakePermit {
            pending: self.clone(),
            evicted,
            id,
        }
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        self.pending
            .0
            .lock()
            .entries
            .retain(|other| other.id != self.id);
    }
}

/// Returns the index of the oldest handshake from the IP address with the most handshakes, or 0 if
/// there is none.
fn eviction_index(from: &[Option<IpAddr>]) -> usize {
    let mut counts: HashMap<_, usize> = HashMap::new();
    from.iter()
        .for_each(|address| *counts.entry(address).or_default() += 1);
    // Iterate in reverse, because `max_by_key` returns the last of equal elements.
    (0..from.len())
        .rev()
        .max_by_key(|position| counts[&from[*position]])
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_handshake_of_the_busiest_address_is_evicted() {
        let pending = PendingHandshakes::default();
        let quiet = Some(IpAddr::from([10, 0, 0, 1]));
        let loud = Some(IpAddr::from([10, 0, 0, 2]));
        let first = pending.acquire(quiet);
        let flood: Vec<HandshakePermit> = (0..HANDSHAKES_MAX + 3)
            .map(|_| pending.acquire(loud))
            .collect();
        let last = pending.acquire(quiet);
        let evicted = flood
            .iter()
            .take_while(|permit| permit.evicted.is_cancelled())
            .count();
        assert_eq!(
            evicted,
            flood
                .iter()
                .filter(|permit| permit.evicted.is_cancelled())
                .count(),
            "only the oldest handshakes are evicted"
        );
        assert_eq!(
            (
                evicted,
                first.evicted.is_cancelled(),
                last.evicted.is_cancelled()
            ),
            (5, false, false)
        );
        drop((first, last, flood));
        assert!(pending.0.lock().entries.is_empty());
    }
}
