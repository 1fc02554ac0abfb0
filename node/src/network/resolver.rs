//! DNS resolution for bootstrap addresses with a host name (`/dns4/seed.example/tcp/4001`). Names
//! are resolved periodically, because their IP addresses may change.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use tokio::net::lookup_host;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::commands::NetworkDriverCommand;

/// The delay before a host name is resolved again after a successful lookup.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The delay before a failed DNS lookup is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Returns whether a multiaddress starts with a DNS name.
pub(super) fn has_dns_name(address: &Multiaddr) -> bool {
    matches!(
        address.iter().next(),
        Some(Protocol::Dns(_) | Protocol::Dns4(_) | Protocol::Dns6(_))
    )
}

/// Resolves a bootstrap address periodically while the network runs, and sends the results to the
/// network driver.
pub(super) async fn keep_resolving(
    address: Multiaddr,
    commands: mpsc::WeakSender<NetworkDriverCommand>,
) {
    loop {
        let wait = match resolve(&address).await {
            Ok(found) => {
                let Some(commands) = commands.upgrade() else {
                    return;
                };
                if commands
                    .send(NetworkDriverCommand::Bootstrap(found))
                    .await
                    .is_err()
                {
                    return;
                }
                REFRESH_INTERVAL
            }
            Err(error) => {
                tracing::debug!(%address, "DNS lookup failed: {error}");
                RETRY_INTERVAL
            }
        };
        sleep(wait).await;
    }
}

/// Resolves the host name in a multiaddress, and returns one multiaddress per IP address.
pub(super) async fn resolve(address: &Multiaddr) -> io::Result<Vec<Multiaddr>> {
    let (name, wanted): (_, fn(&IpAddr) -> bool) = match address.iter().next() {
        Some(Protocol::Dns(name)) => (name, |_| true),
        Some(Protocol::Dns4(name)) => (name, IpAddr::is_ipv4),
        Some(Protocol::Dns6(name)) => (name, IpAddr::is_ipv6),
        _ => return Ok(vec![address.clone()]),
    };
    let found = lookup_host((name.as_ref(), 0))
        .await?
        .map(|socket| socket.ip())
        .filter(wanted);
    let with_ip = |ip: IpAddr| {
        std::iter::once(Protocol::from(ip))
            .chain(address.iter().skip(1))
            .collect()
    };
    Ok(found.map(with_ip).collect())
}
