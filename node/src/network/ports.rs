//! Chooses the listen port for a node without a configured address.
//!
//! Invariants:
//! - A node reuses its previous port, because other nodes know that address from their command
//!   lines or from earlier links.
//! - Nodes that start simultaneously on one machine get different ports. TCP would let them share
//!   one (libp2p sets `SO_REUSEPORT`) but UDP does not, so a node first binds the UDP port with the
//!   same number and holds it as a lock while it runs.
//!
//! See also: `crate::runtime::saved_settings` stores the port for the next start.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket};
use std::time::{Duration, Instant};

use libp2p::Swarm;

use super::behaviour::Behaviour;
use super::driver::{self, Libp2pEvent};
use super::{NetworkStartError, parse_address};

/// The default listen port. It is below the ephemeral range, and not registered for any service.
pub const PORT_DEFAULT: u16 = 7919;
/// How long to wait for an exiting process to release the node's previous port.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
const PORT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A port on which the node listens.
pub(super) struct BoundPort {
    pub(super) port: u16,
    /// A UDP socket that reserves the port number for as long as the node runs.
    pub(super) port_lock: UdpSocket,
    /// The libp2p events that arrived while the listeners were starting.
    pub(super) early: Vec<Libp2pEvent>,
}

/// Listens on the node's previous port, or else on the first free one.
pub(super) async fn listen(
    swarm: &mut Swarm<Behaviour>,
    previous_port: Option<u16>,
) -> Result<BoundPort, NetworkStartError> {
    if let Some(previous_port) = previous_port {
        wait_until_free(previous_port).await;
    }
    for port in previous_port.into_iter().chain(PORT_DEFAULT..=u16::MAX) {
        if check_port(port).is_err_and(|error| is_taken(&error)) {
            continue;
        }
        let Ok(port_lock) = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)) else {
            continue; // Another node took the port first.
        };
        let wildcards = [
            Some(format!("/ip4/0.0.0.0/tcp/{port}")),
            has_ipv6().then(|| format!("/ip6/::/tcp/{port}")),
        ];
        let addresses = wildcards
            .into_iter()
            .flatten()
            .map(|address| Ok((address.clone(), parse_address(&address)?)));
        match driver::listen(swarm, addresses.collect::<Result<_, _>>()?).await {
            Err(NetworkStartError::Listen { source, .. }) if is_taken(&source) => {}
            early => {
                return Ok(BoundPort {
                    port,
                    port_lock,
                    early: early?,
                });
            }
        }
    }
    Err(NetworkStartError::Setup {
        reason: format!("no free port at or above {PORT_DEFAULT}"),
    })
}

/// Checks that a port is free for both TCP and UDP. The UDP port is held while TCP is checked, so
/// that no other node checks it at the same time.
pub fn check_port(port: u16) -> io::Result<()> {
    let _port_lock = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))?;
    TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).map(drop)
}

/// Returns whether this machine supports IPv6.
fn has_ipv6() -> bool {
    UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok()
}

fn is_taken(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrInUse
}

async fn wait_until_free(port: u16) {
    let begun = Instant::now();
    while check_port(port).is_err_and(|error| is_taken(&error))
        && begun.elapsed() < PORT_RELEASE_TIMEOUT
    {
        tokio::time::sleep(PORT_POLL_INTERVAL).await;
    }
}
