//! Keeps the port of a server under test while that is down.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use socket2::{Domain, Socket, Type};

/// A loopback socket that is bound but does not listen.
///
/// Linux then gives its port to nobody who asks for a free one, and refuses connections to it. A
/// server that names the port can still listen on it.
#[derive(Debug)]
pub struct PortReservation {
    _socket: Socket,
}

impl PortReservation {
    /// Reserves the port of a running node, given a multiaddr such as `/ip4/127.0.0.1/tcp/40123`.
    ///
    /// # Errors
    ///
    /// If the address has no port, or if the listener has not set `SO_REUSEPORT`, as libp2p does.
    pub fn of_node(multiaddr: &str) -> io::Result<Self> {
        let port = multiaddr.split('/').nth(4).unwrap_or_default();
        let port = port.parse().map_err(io::Error::other)?;
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.set_reuse_port(true)?;
        socket.bind(&SocketAddrV4::new(Ipv4Addr::LOCALHOST, port).into())?;
        Ok(Self { _socket: socket })
    }
}
