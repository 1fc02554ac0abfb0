//! Looks up the user who owns a local TCP socket in Linux's `/proc/net`. On other systems the owner
//! is unknown.

use std::fs;
use std::net::SocketAddr;

use procfs_core::net::{TcpNetEntries, TcpNetEntry, TcpState};
use procfs_core::{ExplicitSystemInfo, FromReadSI as _};

/// The inode of a socket that no process has open any more.
const NO_INODE: u64 = 0;
/// The tables are not read atomically, so a lookup can miss a socket.
const LOOKUPS_MAX: usize = 3;
/// A uid that belongs to no user.
const INVALID_UID: u32 = u32::MAX;

/// Returns the uid of a connection's peer, if the peer is on this machine.
pub(crate) fn peer_uid(local: SocketAddr, peer: SocketAddr) -> Option<u32> {
    let addresses = [peer, local].map(canonical);
    let is_peer = |socket: &TcpNetEntry| {
        [socket.local_address, socket.remote_address].map(canonical) == addresses
    };
    (0..LOOKUPS_MAX).find_map(|_| find_owner(is_peer))
}

/// Returns the uid of the process that listens on `port`.
pub(crate) fn listener_uid(port: u16) -> Option<u32> {
    find_owner(|socket| socket.state == TcpState::Listen && socket.local_address.port() == port)
}

/// Returns the user name for a uid, or the number if it has no name.
pub(crate) fn user_name(user: u32) -> String {
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let mut users = users
        .lines()
        .map(|line| line.split(':').collect::<Vec<_>>());
    let known = users.find(|fields| {
        fields
            .get(2)
            .is_some_and(|number| *number == user.to_string())
    });
    known.map_or_else(|| user.to_string(), |fields| fields[0].to_owned())
}

fn find_owner(predicate: impl Fn(&TcpNetEntry) -> bool) -> Option<u32> {
    // Only the byte order matters for these tables.
    let system = ExplicitSystemInfo {
        boot_time_secs: 0,
        ticks_per_second: 0,
        page_size: 0,
        is_little_endian: cfg!(target_endian = "little"),
    };
    let socket = ["/proc/net/tcp", "/proc/net/tcp6"]
        .into_iter()
        .filter_map(|table| TcpNetEntries::from_file(table, &system).ok())
        .flat_map(|table| table.0)
        .find(predicate)?;
    // The kernel lists closed sockets as owned by root.
    Some(match socket.inode {
        NO_INODE => INVALID_UID,
        _ => socket.uid,
    })
}

/// Converts an IPv4-mapped address of a dual-stack socket to plain IPv4.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use rustix::process::geteuid;

    use super::*;

    #[test]
    fn peer_and_listener_resolve_to_current_user() {
        let me = Some(geteuid().as_raw());
        for address in ["127.0.0.1:0", "[::1]:0", "[::]:0"] {
            // Not every machine has IPv6.
            let Ok(server) = TcpListener::bind(address) else {
                continue;
            };
            let port = server.local_addr().unwrap().port();
            let client = TcpStream::connect(("127.0.0.1", port))
                .or_else(|_| TcpStream::connect(("::1", port)))
                .unwrap();
            let (accepted, from) = server.accept().unwrap();
            assert_eq!(
                (
                    peer_uid(accepted.local_addr().unwrap(), from),
                    listener_uid(port)
                ),
                (me, me),
                "{address}"
            );
            drop(client);
            assert_ne!(
                peer_uid(accepted.local_addr().unwrap(), from),
                me,
                "a closed socket has no owner, not even root"
            );
        }
        assert_eq!(user_name(0), "root");
    }
}
