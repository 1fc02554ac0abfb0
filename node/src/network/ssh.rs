//! Connections through `ssh HOST swarm bridge peer`, for hosts that accept nothing else.
//!
//! Invariant: `ssh` runs only for a destination that this node's owner has recorded. The address
//! that selects this transport names no host, so a peer cannot supply one.
//!
//! Such a link needs a login without a password, and lasts only while the node that dialled it
//! runs.
//!
//! See also: `transport` encrypts these connections and admits their peers like any other.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::process::Stdio;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::{BoxFuture, Pending};
use libp2p::core::transport::{DialOpts, ListenerId, TransportError, TransportEvent};
use libp2p::{Multiaddr, PeerId, Transport};
use parking_lot::Mutex;
use swarm_api::ssh::{SshDestination, SshPrompts, describe_failure, skip_to_greeting};
use swarm_protocol::NodeId;
use tokio::io::{AsyncReadExt as _, Join};
use tokio::process::{ChildStdin, ChildStdout};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::compat::{Compat, TokioAsyncReadCompatExt as _};

use super::addresses::{is_local_route, node_of, target_peer};
use super::gate::PeerAdmissionGate;

/// The timeout for a login and the handshake.
pub(super) const SSH_DIAL_TIMEOUT: Duration = Duration::from_secs(40);
/// A peer's addresses are dialled at the same time, and get this long to succeed first.
const DIRECT_DIAL_HEAD_START: Duration = Duration::from_millis(500);
/// The pause after a refused login. Servers ban addresses from which logins keep failing.
const REFUSED_LOGIN_DELAY: Duration = Duration::from_secs(600);
/// How much of the standard error of `ssh` is kept.
const STDERR_BYTES_MAX: u64 = 64 << 10;

/// The ssh destinations of peers. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct SshRoutes(Arc<Mutex<BTreeMap<NodeId, SshRoute>>>);

#[derive(Debug)]
struct SshRoute {
    destination: SshDestination,
    refused_at: Option<Instant>,
}

/// Why a node cannot be reached through ssh.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SshDialError {
    #[error("cannot run `ssh`")]
    Spawn(#[source] io::Error),
    /// What `ssh` or the remote command has printed.
    #[error("{0}")]
    Failed(String),
    #[error("ssh did not connect within {} s", SSH_DIAL_TIMEOUT.as_secs())]
    Timeout,
}

/// The standard streams of `ssh`, which exits when they are closed.
type SshStream = Compat<Join<ChildStdout, ChildStdin>>;

/// Dials the local route address of each peer that has an ssh destination.
pub(super) struct SshTransport {
    pub(super) routes: SshRoutes,
    pub(super) gate: PeerAdmissionGate,
}

impl SshRoutes {
    pub(super) fn insert(&self, node: NodeId, destination: SshDestination) {
        let route = SshRoute {
            destination,
            refused_at: None,
        };
        self.0.lock().insert(node, route);
    }

    pub(super) fn contains(&self, peer: &PeerId) -> bool {
        node_of(peer).is_some_and(|node| self.0.lock().contains_key(&node))
    }

    fn usable_destination(&self, node: NodeId) -> Option<SshDestination> {
        let routes = self.0.lock();
        let route = routes.get(&node)?;
        let is_paused = route
            .refused_at
            .is_some_and(|at| at.elapsed() < REFUSED_LOGIN_DELAY);
        (!is_paused).then(|| route.destination.clone())
    }

    fn on_failed(&self, node: NodeId, error: &SshDialError) {
        let is_refusal = |text: &str| {
            text.contains("Permission denied") || text.contains("Host key verification failed")
        };
        if let SshDialError::Failed(text) = error
            && is_refusal(text)
            && let Some(route) = self.0.lock().get_mut(&node)
        {
            route.refused_at = Some(Instant::now());
            let destination = &route.destination;
            tracing::warn!(
                "cannot log in to {destination}: {text}; retrying in ten minutes, or after `swarm add {destination}`"
            );
        }
    }
}

impl Transport for SshTransport {
    type Output = SshStream;
    type Error = io::Error;
    type ListenerUpgrade = Pending<io::Result<SshStream>>;
    type Dial = BoxFuture<'static, io::Result<SshStream>>;

    fn listen_on(
        &mut self,
        _: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        Err(TransportError::MultiaddrNotSupported(address))
    }

    fn remove_listener(&mut self, _: ListenerId) -> bool {
        false
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        _: DialOpts,
    ) -> Result<Self::Dial, TransportError<io::Error>> {
        let peer = target_peer(&address).filter(|_| is_local_route(&address));
        let node = peer.as_ref().and_then(node_of);
        let node = node.filter(|node| !self.gate.admission().roster().is_removed(*node));
        let Some((node, destination)) =
            node.and_then(|it| Some((it, self.routes.usable_destination(it)?)))
        else {
            return Err(TransportError::MultiaddrNotSupported(address));
        };
        let routes = self.routes.clone();
        let dial = async move {
            sleep(DIRECT_DIAL_HEAD_START).await;
            let connected = connect(&destination).await;
            connected
                .inspect_err(|error| routes.on_failed(node, error))
                .map_err(io::Error::other)
        };
        Ok(dial.boxed())
    }

    fn poll(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        Poll::Pending
    }
}

/// Checks that this process can reach a node at `destination` without a password.
pub(crate) async fn test_ssh_destination(destination: &SshDestination) -> Result<(), SshDialError> {
    let connected = timeout(SSH_DIAL_TIMEOUT, connect(destination)).await;
    connected.map_err(|_| SshDialError::Timeout)?.map(drop)
}

async fn connect(destination: &SshDestination) -> Result<SshStream, SshDialError> {
    let mut command = destination.swarm_command(SshPrompts::Forbidden, "bridge peer");
    let mut child = command
        .stderr(Stdio::piped())
        .spawn()
        .map_err(SshDialError::Spawn)?;
    let input = child.stdin.take().expect("standard input is piped");
    let mut output = child.stdout.take().expect("standard output is piped");
    let mut stderr = child.stderr.take().expect("standard error is piped");
    // Dropping this set kills `ssh`, which does not notice closed streams before it has logged in.
    let mut supervisor = JoinSet::new();
    supervisor.spawn(async move {
        let mut text = Vec::new();
        let _diagnostic_only = (&mut stderr)
            .take(STDERR_BYTES_MAX)
            .read_to_end(&mut text)
            .await;
        drop(stderr);
        let _reaped = child.wait().await;
        text
    });
    match skip_to_greeting(&mut output).await {
        Ok(()) => {
            supervisor.detach_all();
            Ok(tokio::io::join(output, input).compat())
        }
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            let stderr = supervisor
                .join_next()
                .await
                .and_then(Result::ok)
                .unwrap_or_default();
            Err(SshDialError::Failed(describe_failure(&stderr)))
        }
        Err(error) => Err(SshDialError::Failed(error.to_string())),
    }
}
