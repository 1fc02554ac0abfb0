//! `swarm bridge`: connects standard input and output to the local node, for the other end of `ssh`.
//!
//! Invariant: the greeting is printed only once the node has answered, so it proves that one runs.
//!
//! See also: `proxy` is the other end for clients, and the daemon's `network::ssh` for nodes.

mod multiplexer;
pub(crate) mod proxy;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use swarm_api::ssh::GREETING;
use swarm_api::{ApiError, ErrorCode, RemoteNodeClient, connect_socket};
use swarm_daemon::to_socket;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, stdin, stdout};
use tokio::net::TcpStream;

use self::multiplexer::StreamMultiplexer;
use crate::args::{BridgeKind, GlobalArgs};
use crate::exit::SignalDelegation;
use crate::node::node_dir;
use crate::output::json_line;
use crate::stdio::print;

/// Runs `swarm bridge`.
pub(crate) async fn bridge(global: &GlobalArgs, kind: BridgeKind) -> Result<(), ApiError> {
    let bridged = match kind {
        BridgeKind::Proxy => serve_sdk(global).await,
        BridgeKind::Api | BridgeKind::Peer => {
            let node_dir = node_dir(global)?;
            let status = RemoteNodeClient::new(&node_dir).status().await?;
            match kind {
                BridgeKind::Api => bridge_api(&node_dir).await,
                _ => bridge_peer_port(&status.addresses).await,
            }
        }
    };
    bridged.map_err(|error| {
        ApiError::with_cause(ErrorCode::Unreachable, "cannot reach the node", &error)
    })
}

/// Prints the directory of a proxy, or an error, as JSON. Serves until standard input ends.
async fn serve_sdk(global: &GlobalArgs) -> io::Result<()> {
    let directory = node_dir(global);
    // After Ctrl-C, the SDK still has to cancel its jobs.
    let _signals = SignalDelegation::start()?;
    json_line(&directory)
        .and_then(|line| print(&line))
        .map_err(io::Error::other)?;
    stdin().read_to_end(&mut Vec::new()).await.map(drop)
}

/// Connects each multiplexed stream to the API socket.
async fn bridge_api(node_dir: &Path) -> io::Result<()> {
    greet().await?;
    let mut multiplexer = StreamMultiplexer::server(stdin(), stdout()).await?;
    // The client ends the session by closing it.
    while let Ok(stream) = multiplexer.accept().await {
        let node_dir = node_dir.to_owned();
        tokio::spawn(async move {
            if let Ok(socket) = connect_socket(&node_dir).await {
                multiplexer::forward(stream, socket).await;
            }
        });
    }
    Ok(())
}

async fn bridge_peer_port(addresses: &[String]) -> io::Result<()> {
    let advertised = Vec::from_iter(addresses.iter().filter_map(|it| to_socket(it)));
    let on_loopback = advertised
        .iter()
        .map(|it| SocketAddr::from((Ipv4Addr::LOCALHOST, it.port())));
    let candidates = Vec::from_iter(on_loopback.chain(advertised.iter().copied()));
    let socket = TcpStream::connect(&candidates[..]).await?;
    socket.set_nodelay(true)?;
    greet().await?;
    let (mut from_node, mut to_node) = socket.into_split();
    let (mut input, mut output) = (stdin(), stdout());
    tokio::select! {
        copied = copy(&mut input, &mut to_node) => copied.map(drop),
        copied = copy(&mut from_node, &mut output) => copied.map(drop),
    }
}

async fn greet() -> io::Result<()> {
    let mut output = stdout();
    output.write_all(GREETING.as_bytes()).await?;
    output.flush().await
}
