//! The commands that handles send to the task that drives libp2p.

use std::collections::HashMap;
use std::time::Duration;

use libp2p::Multiaddr;
use swarm_protocol::{Gossip, Hash, NodeId};
use tokio::sync::oneshot;

use super::LinkRoute;
use super::links::TransferGuard;
use super::peer_stream::PeerStream;

/// The timeout for opening a stream to a peer.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// A stream to a peer, with the [`TransferGuard`] that keeps its connection from being closed.
pub(super) type BulkStream = (PeerStream, TransferGuard);

/// A command from a [`super::Network`] handle to the driver task.
pub(super) enum NetworkDriverCommand {
    Gossip(Gossip),
    Dial(NodeId, Vec<String>),
    /// Keep dialling a node, which need not be a member yet.
    KeepDialling(NodeId, Vec<Multiaddr>),
    Disconnect(NodeId),
    ThrottleDials(bool),
    Bootstrap(Vec<Multiaddr>),
    DialOnce(Vec<Multiaddr>),
    OpenStream {
        node: NodeId,
        reply: oneshot::Sender<BulkStream>,
    },
    Provide {
        hash: Hash,
        done: oneshot::Sender<()>,
    },
    Providers {
        hash: Hash,
        reply: oneshot::Sender<Vec<NodeId>>,
    },
    LinkRoutes {
        reply: oneshot::Sender<HashMap<NodeId, LinkRoute>>,
    },
    Shutdown {
        done: oneshot::Sender<()>,
    },
}
