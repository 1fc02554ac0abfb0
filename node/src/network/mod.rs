//! Peer-to-peer networking. All use of libp2p is confined to this module: outside it, nodes are
//! [`NodeId`]s and addresses are strings.
//!
//! [`Network`] is a handle. One tokio task owns the `libp2p::Swarm` and sends events to the core.
//!
//! Invariants:
//! - Data from a peer may be rejected, but never causes a panic.
//! - A message accepted by [`Network::send`] arrives once and in order, or the link to the peer
//!   goes down.
//! - Data is verified before it is stored for other nodes, and all state that peers can grow is
//!   bounded.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `driver` | the task that owns the `libp2p::Swarm` |
//! | `behaviour` | libp2p behaviours and their settings |
//! | `transport`, `handshakes` | the TCP transport stack; limits on connection setup |
//! | `ssh` | connections to hosts that accept only ssh |
//! | `gate`, `join_status` | admission of peers; whether this node has been admitted |
//! | `ports` | port selection when no listen address is configured |
//! | `streams` | opening and accepting raw streams |
//! | `links`, `link` | the table of control streams; one control stream |
//! | `activity`, `window`, `peer_stream` | liveness; flow control for blobs; streams that use both |
//! | `dialer`, `resolver` | redialling peers; DNS resolution of bootstrap addresses |
//! | `blobs` | blob downloads, uploads and bandwidth limits |
//! | `rpc` | requests between nodes: task output, recent tasks, pins |
//! | `call_streams` | batches of calls between a client's node and the tasks that serve it |
//! | `dht`, `records`, `queries` | Kademlia participation; the local record store; lookups |
//! | `relays`, `hole_punching` | relaying for nodes behind NAT; retries for a direct link |
//! | `clones` | detection of other processes with this node's key |
//! | `addresses` | conversion to and from libp2p ids and addresses |
//! | `identity` | the node's key pair |
//!
//! See also: `swarm_protocol` interprets the messages and decides about membership.

mod activity;
mod addresses;
mod behaviour;
mod blobs;
mod call_streams;
mod clones;
mod commands;
mod dht;
mod dialer;
mod driver;
mod fair_permits;
mod gate;
mod handshakes;
mod hole_punching;
mod identity;
mod join_status;
mod link;
mod links;
mod metrics;
mod peer_stream;
mod ports;
mod queries;
mod records;
mod relays;
mod request_handler;
mod resolver;
mod rpc;
mod ssh;
mod streams;
#[cfg(test)]
pub(crate) mod tests;
mod transport;
mod window;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use libp2p::{Multiaddr, PeerId};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use serde_bytes::ByteBuf;
use swarm_api::ssh::SshDestination;
use swarm_api::view::{MachineUsage, TaskTimelineEntry};
use swarm_protocol::admission::Invitation;
use swarm_protocol::limits::{OUTPUTS_BYTES_MAX, UPLOAD_BYTES_MAX};
use swarm_protocol::message::FRAME_BYTES_MAX;
use swarm_protocol::reasons::DownloadProgress;
use swarm_protocol::workspace::AccessLog;
use swarm_protocol::{
    BlobFetchPriority, BlobRef, Gossip, Hash, Message, NodeId, StoreWrite, codec,
};
use swarm_store::BlobStore;
use swarm_transfer::{BlobOutline, BlobSketch};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::call_routers::CallRouters;
use crate::core::commands::ProtocolCoreHandle;
use crate::core::storage::AsyncRecordStoreHandle;
use crate::stage_downloads::StageKey;
use crate::worker_pools::{WorkerPoolId, WorkerPoolRenewals};
pub use addresses::{from_socket, to_socket, to_sockets};
pub use blobs::BandwidthLimits;
pub(crate) use blobs::{
    AvailableGroups, BATCH_BLOBS_MAX, ChunkRequestOptions, ChunkResponse, DownloadSession,
    PeerTransferError, REQUEST_GROUPS_MAX, SOURCES_MAX, TRICKLE_INTERVAL, YIELD_INTERVAL,
};
pub(crate) use fair_permits::FairSemaphore;
pub(crate) use gate::PeerAdmissionGate;
pub use identity::{COPIED_KEY_FILE, NodeIdentity, NodeKeyFileError};
pub(crate) use identity::{FILE_NAME as KEY_FILE, random};
pub use join_status::JoinRefusal;
pub use ports::{PORT_DEFAULT, check_port};
pub(crate) use relays::relay_of;
pub(crate) use rpc::{BlobPinHandoverRequest, LENGTH_REQUEST_BLOBS_MAX, PIN_REQUEST_BLOBS_MAX};
pub(crate) use ssh::test_ssh_destination;

use self::commands::{BulkStream, NetworkDriverCommand};
use self::request_handler::PeerRequestHandler;
use crate::live_logs::{LiveTaskOutputRegistry, LogChunk, TaskKey, TaskOutputChunkRequest};
use crate::recent_runs::TaskTimelineQuery;
use activity::PeerActivityTracker;
use addresses::{dialable, peer_of};
use behaviour::Libp2pProtocolNames;
use blobs::{BandwidthLimiter, BatchRequest, BlobUploader};
use clones::{PeerProcessByConnection, ProcessInstanceId};
use dialer::Dialer;
use driver::NetworkDriver;
use hole_punching::HolePunchScheduler;
use join_status::SwarmJoinTracker;
use links::{PeerLinkTable, PeerSendQueues};
use metrics::Libp2pMetrics;
use queries::DhtQueries;
use records::DhtProviderRecordStore;
use relays::RelayReservations;
use rpc::{PeerRequest, PeerResponseFrame};
use ssh::SshRoutes;

/// The capacity of the command queue to the network driver, which never blocks.
const COMMANDS_MAX: usize = 4096;
/// The capacity of the queue of peer addresses waiting to be stored. Further ones are dropped.
const ADDRESS_WRITES_MAX: usize = 256;

/// The settings and dependencies for starting a [`Network`].
pub(crate) struct NetworkConfig {
    /// Holds this node's identity and decides which peers are admitted.
    pub gate: PeerAdmissionGate,
    /// The swarm name: 1 to 64 characters from `A-Z a-z 0-9 - _ .`. Nodes with different swarm
    /// names never link.
    pub swarm_name: String,
    /// Multiaddresses to listen on. If empty, the node listens on all interfaces, on
    /// [`PORT_DEFAULT`] or the next free port.
    pub listen: Vec<String>,
    /// The node's previous port, which is tried first.
    pub port: Option<u16>,
    /// Disables listening entirely, overriding `listen`.
    pub alone: bool,
    /// Multiaddresses to dial until they answer, and to redial after a disconnect. The `/p2p/ID`
    /// suffix is optional, and host names (`/dns4/…`) are allowed.
    pub bootstrap: Vec<String>,
    /// Whether the node was started with an invitation.
    pub invited: bool,
    /// Whether to connect to unknown nodes found on the LAN by mDNS. Members of this node's closed
    /// swarm are dialled regardless.
    pub lan: bool,
    /// Nodes known from an earlier run with their multiaddresses; dialled like bootstrap nodes.
    pub known_peers: Vec<(NodeId, Vec<String>)>,
    /// The peers that are also dialled through ssh.
    pub ssh_routes: Vec<(NodeId, SshDestination)>,
    /// Whether to accept connections through any permanent peer, not only one with a public address.
    pub uses_any_relay: bool,
    /// The blobs that peers can fetch.
    pub blobs: BlobStore,
    /// The live output of running tasks, which peers may stream.
    pub live_logs: LiveTaskOutputRegistry,
    /// Records the renewals that peers forward.
    pub worker_pools: WorkerPoolRenewals,
    /// The channel for requests in which a leaving peer asks this node to take over its pinned
    /// blobs (those exempt from garbage collection).
    pub pins: mpsc::Sender<BlobPinHandoverRequest>,
    /// The bandwidth limits for sending blobs.
    pub upload_rates: BandwidthLimits,
    /// The bandwidth limits for receiving blobs.
    pub download_rates: BandwidthLimits,
    /// The database for addresses at which peers were reached (see [`observed_address_key`]).
    pub storage: AsyncRecordStoreHandle,
    /// The channel through which network events are sent to the core.
    pub core: ProtocolCoreHandle,
}

/// The way that a link takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkRoute {
    Direct,
    /// Through an `ssh` process of this node.
    Ssh,
    Relayed(NodeId),
}

/// An error while starting the network.
#[derive(Debug, thiserror::Error)]
pub enum NetworkStartError {
    /// A listening address cannot be used.
    #[error("cannot listen on `{address}`")]
    Listen {
        /// The listen address that could not be used.
        address: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// A string is not a supported multiaddress.
    #[error("`{text}` is not an address like `/ip4/192.0.2.1/tcp/7919`")]
    Address {
        /// The invalid address string.
        text: String,
    },
    /// The swarm name is not valid as part of a libp2p protocol name.
    #[error(
        "the swarm name `{name}` must have 1 to 64 of the characters A-Z, a-z, 0-9, `-`, `_` and `.`"
    )]
    SwarmName {
        /// The invalid swarm name.
        name: String,
    },
    /// libp2p cannot be set up on this machine.
    #[error("cannot set up the network: {reason}")]
    Setup {
        /// libp2p's error message. It is a string so that libp2p's types stay private to this
        /// module.
        reason: String,
    },
}

/// Network traffic and error counts since the node started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NetworkStatsSnapshot {
    /// Frames that were oversized or could not be decoded. Each closed its link.
    pub frames_refused: u64,
    /// Links closed because the peer read too slowly.
    pub links_slow: u64,
    /// Bytes of blob data sent to peers, including hash tree proofs.
    pub bytes_sent: u64,
    /// Bytes of blob data received from peers, including hash tree proofs.
    pub bytes_received: u64,
    /// Blob sources dropped because they sent corrupt data.
    pub sources_corrupt: u64,
    /// Sources of blobs dropped because they sent more than was requested.
    pub sources_oversized: u64,
    /// Blob sources dropped because they could not send data that they had advertised.
    pub sources_missing_data: u64,
    /// Sources of blobs dropped because they stalled.
    pub sources_stalled: u64,
}

/// The live network counters, shared between tasks.
#[derive(Debug, Default)]
struct NetworkCounters {
    counts: Mutex<NetworkStatsSnapshot>,
    libp2p: Libp2pMetrics,
}

/// A handle to the network. When the last one is dropped, the network closes as with
/// [`Self::shutdown`].
#[derive(Clone, Debug)]
pub(crate) struct Network {
    me: NodeId,
    gate: PeerAdmissionGate,
    commands: mpsc::Sender<NetworkDriverCommand>,
    outboxes: PeerSendQueues,
    downloads: Arc<BandwidthLimiter>,
    counters: Arc<NetworkCounters>,
    instance: ProcessInstanceId,
    fatal_refusal: watch::Receiver<Option<JoinRefusal>>,
    is_removed: watch::Receiver<bool>,
    port: Option<u16>,
    ssh_routes: SshRoutes,
    call_routers: CallRouters,
}

impl Network {
    /// Starts listening and dialling. The first event sent to the core reports this node's
    /// addresses.
    pub(crate) async fn start(config: NetworkConfig) -> Result<Self, NetworkStartError> {
        let names = Libp2pProtocolNames::new(&config.swarm_name)?;
        let listen = if config.alone {
            Vec::new()
        } else {
            config.listen
        };
        let listen = listen
            .into_iter()
            .map(|text| Ok((text.clone(), parse_address(&text)?)))
            .collect::<Result<Vec<_>, _>>()?;
        let gate = config.gate.clone();
        let identity = config.gate.identity();
        let keypair = identity.keypair();
        let me = identity.node();
        let id = keypair.public().to_peer_id();
        let bootstrap = config
            .bootstrap
            .iter()
            .map(|text| parse_address(text))
            .collect::<Result<Vec<_>, _>>()?;
        let (mut dialer, dns_addresses) = build_dialer(id, &bootstrap, &config.known_peers);
        let ssh_routes = dialer.ssh_routes.clone();
        for (node, destination) in config.ssh_routes {
            ssh_routes.insert(node, destination);
            dialer.add_known(peer_of(node), vec![addresses::local_route()]);
        }
        let (address_writes, write_receiver) = mpsc::channel(ADDRESS_WRITES_MAX);
        tokio::spawn(store_peer_addresses(write_receiver, config.storage));
        let records = DhtProviderRecordStore::new(id);
        // mDNS lets the machines of a closed swarm find each other again after a new router has
        // changed their addresses.
        let is_local = !listen.is_empty()
            && listen
                .iter()
                .all(|(_, address)| addresses::is_loopback(address));
        let mdns = if config.lan || config.alone || is_local {
            config.lan.then_some(true)
        } else {
            Some(false)
        };
        let activities = PeerActivityTracker::default();
        let mut swarm = behaviour::build_swarm(
            keypair,
            &gate,
            &activities,
            &names,
            mdns,
            records,
            ssh_routes.clone(),
        )?;
        let (port, port_lock, early) = match listen.is_empty() && !config.alone {
            true => {
                let listening = ports::listen(&mut swarm, config.port).await?;
                (
                    Some(listening.port),
                    Some(listening.port_lock),
                    listening.early,
                )
            }
            false => (None, None, driver::listen(&mut swarm, listen).await?),
        };

        let (commands, commands_receiver) = mpsc::channel(COMMANDS_MAX);
        let outboxes = PeerSendQueues::default();
        let counters = Arc::new(NetworkCounters::default());
        let links = PeerLinkTable::new(
            me,
            outboxes.clone(),
            activities,
            config.core.clone(),
            counters.clone(),
        );
        let downloads = Arc::new(BandwidthLimiter::new(config.download_rates));
        let has_other_addresses = match gate.admission().is_clone() {
            // This node was started from a copy of another node's data directory. The peers stored
            // there do not know it, so they do not count as other addresses; only an invitation
            // does.
            true => config.invited,
            false => !config.known_peers.is_empty() || (config.invited && bootstrap.len() > 1),
        };
        let (join_status, fatal_refusal) = SwarmJoinTracker::new(has_other_addresses);
        let network = Self {
            me,
            commands,
            outboxes,
            downloads,
            gate: gate.clone(),
            counters: counters.clone(),
            instance: gate.instance().clone(),
            fatal_refusal,
            is_removed: join_status.watch_removal(),
            port,
            ssh_routes,
            call_routers: CallRouters::default(),
        };
        let uploads = BlobUploader::new(config.blobs, config.upload_rates, counters.clone());
        let request_handler = PeerRequestHandler::new(
            &network,
            uploads,
            config.live_logs,
            config.worker_pools,
            config.pins,
            config.core.clone(),
        );
        let driver = NetworkDriver {
            swarm,
            names,
            gate,
            join_status,
            core: config.core,
            links,
            opening: JoinSet::new(),
            dialer,
            request_handler,
            queries: DhtQueries::default(),
            instances: PeerProcessByConnection::default(),
            counters,
            lan: config.lan,
            address_writes,
            clone_checks: JoinSet::new(),
            waiting: HashMap::new(),
            dialled: HashMap::new(),
            accepted: HashMap::new(),
            relay_reservations: RelayReservations::new(config.uses_any_relay),
            hole_punching: HolePunchScheduler::default(),
            foreign_peers: HashSet::new(),
            addresses: Vec::new(),
            addresses_reported: false,
        };
        let weak_commands = network.commands.downgrade();
        tokio::spawn(async move {
            tokio::select! {
                () = driver.run(early, commands_receiver) => {}
                () = clones::discover_on_lan(id, weak_commands), if config.lan => {}
            }
            drop(port_lock);
        });
        for address in dns_addresses {
            tokio::spawn(resolver::keep_resolving(
                address,
                network.commands.downgrade(),
            ));
        }
        Ok(network)
    }

    /// Returns the id of the local node.
    pub(crate) fn node(&self) -> NodeId {
        self.me
    }

    /// Whether the signed roster lists a node as trusted. In an open swarm every node is.
    pub(crate) fn is_trusted(&self, node: NodeId) -> bool {
        self.gate.is_trusted(&addresses::peer_of(node))
    }

    /// Whether a node stores data for the swarm.
    pub(crate) fn is_permanent(&self, node: NodeId) -> bool {
        self.gate.is_permanent(&addresses::peer_of(node))
    }

    /// Returns the automatically chosen port, if no listen address was configured.
    pub(crate) const fn port(&self) -> Option<u16> {
        self.port
    }

    /// Whether the members refuse this node because it was removed from the swarm.
    pub(crate) fn is_removed(&self) -> bool {
        *self.is_removed.borrow()
    }

    /// Waits until a peer refuses to admit this node in a way that requires action by the user.
    pub(crate) async fn wait_for_refusal(&self) -> JoinRefusal {
        let mut fatal_refusal = self.fatal_refusal.clone();
        match fatal_refusal
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|refusal| refusal.clone())
        {
            Some(refusal) => refusal,
            None => std::future::pending().await,
        }
    }

    /// Waits until an older process with this node's key is detected.
    pub(crate) async fn wait_for_clone_detection(&self) {
        self.instance.wait_for_clone_detection().await;
    }

    /// Enqueues a message on the link to `to` without waiting. Returns `false` if there is no link,
    /// if the send queue overflows and closes the link, or if the message exceeds `FRAME_BYTES_MAX`
    /// (a bug in the caller, which is logged).
    pub(crate) fn send(&self, to: NodeId, message: &Message) -> bool {
        self.outboxes.push(to, || {
            let frame = codec::encode(message);
            if frame.len() > FRAME_BYTES_MAX {
                tracing::error!(
                    len = frame.len(),
                    "message not sent: its size exceeds {FRAME_BYTES_MAX} bytes"
                );
                return None;
            }
            Some(frame)
        })
    }

    /// Returns the linked peers that have shown signs of life: bytes arrived from them after both
    /// their last heartbeat and the previous call of this method.
    pub(crate) fn take_active_peers(&self) -> Vec<NodeId> {
        self.outboxes.take_active_peers()
    }

    /// Broadcasts a gossip message to all nodes. Delivery is best-effort.
    pub(crate) fn gossip(&self, gossip: &Gossip) {
        self.command(NetworkDriverCommand::Gossip(gossip.clone()));
    }

    /// Dials a peer once, unless it is connected or already being dialled. Success emits `LinkUp`;
    /// failure emits no event.
    pub(crate) fn dial(&self, node: NodeId, addresses: Vec<String>) {
        self.command(NetworkDriverCommand::Dial(node, addresses));
    }

    /// Keeps dialling a node at these addresses and, if given, through ssh.
    pub(crate) fn keep_dialling(
        &self,
        node: NodeId,
        addresses: &[String],
        ssh: Option<SshDestination>,
    ) {
        let mut addresses = dialable(peer_of(node), addresses);
        if let Some(destination) = ssh {
            self.ssh_routes.insert(node, destination);
            addresses.push(addresses::local_route());
        }
        self.command(NetworkDriverCommand::KeepDialling(node, addresses));
    }

    /// Tells a peer that this node has left, and waits for its answer.
    pub(crate) async fn announce_departure(&self, to: NodeId, incarnation: u64) {
        let _learns_by_gossip_otherwise = self.call(to, &PeerRequest::Left { incarnation }).await;
    }

    /// Asks a peer to which nodes it has a link that does not go through this node.
    pub(crate) async fn fetch_independent_links(
        &self,
        from: NodeId,
    ) -> Result<Vec<NodeId>, PeerTransferError> {
        match self.call(from, &PeerRequest::IndependentLinks).await? {
            PeerResponseFrame::IndependentLinks(nodes) => Ok(nodes),
            _ => Err(PeerTransferError::NotFound),
        }
    }

    /// Closes the connections to a peer and emits `LinkDown`, unless a blob transfer is in
    /// progress.
    pub(crate) fn disconnect(&self, node: NodeId) {
        self.command(NetworkDriverCommand::Disconnect(node));
    }

    /// Sets whether to redial disconnected bootstrap addresses and known peers only rarely, which
    /// is done while the node has enough links.
    pub(crate) fn set_dials_throttled(&self, is_throttled: bool) {
        self.command(NetworkDriverCommand::ThrottleDials(is_throttled));
    }

    /// Opens a session to download a blob from a peer. With `proof`, also requests the last chunk
    /// group, which proves the blob's length. An unconnected peer is dialled if the DHT knows its
    /// address; the local node counts as not connected. May be called concurrently.
    pub(crate) async fn open_download(
        &self,
        from: NodeId,
        hash: Hash,
        proof: Option<ChunkRequestOptions>,
    ) -> Result<DownloadSession, PeerTransferError> {
        let stream = self.open_stream(from).await?;
        // A command's outputs may be as large as a disk, but a blob's hash tree takes memory.
        let len_max = match self.is_trusted(from) {
            true => OUTPUTS_BYTES_MAX,
            false => UPLOAD_BYTES_MAX,
        };
        DownloadSession::open(
            stream,
            hash,
            len_max,
            proof,
            self.downloads.for_peer(from),
            Arc::clone(&self.counters),
        )
        .await
    }

    /// Requests up to [`BATCH_BLOBS_MAX`] small blobs from a peer. The response lists them in the
    /// same order, with `None` for any that is missing or too large, and may be truncated.
    pub(crate) async fn fetch_small_blobs(
        &self,
        from: NodeId,
        hashes: &[Hash],
        priority: BlobFetchPriority,
    ) -> Result<Vec<Option<Vec<u8>>>, PeerTransferError> {
        let send = async |request| {
            let (stream, _guard) = self.open_stream(from).await?;
            let limit = self.downloads.for_peer(from);
            blobs::request_batch(stream, request, limit, &self.counters).await
        };
        let request = BatchRequest::new(hashes.to_vec(), priority);
        match send(request.clone()).await {
            Err(PeerTransferError::UnknownRequest) => send(request.uncompressed()).await,
            received => received,
        }
    }

    /// Requests the sketch of a blob. Returns `None` if the peer cannot provide it.
    pub(crate) async fn fetch_sketch(&self, from: NodeId, hash: Hash) -> Option<BlobSketch> {
        match self.call(from, &PeerRequest::BlobSketch(hash)).await {
            Ok(PeerResponseFrame::BlobSketch(features)) => features.map(BlobSketch),
            _ => None,
        }
    }

    /// Requests the outline of a blob whose length is proven.
    pub(crate) async fn fetch_outline(
        &self,
        from: NodeId,
        blob: BlobRef,
    ) -> Result<BlobOutline, PeerTransferError> {
        let (stream, _guard) = self.open_stream(from).await?;
        blobs::request_outline(stream, blob, &self.counters).await
    }

    /// Waits until this node's immediate downloads pause, but at most for [`TRICKLE_INTERVAL`].
    pub(crate) async fn wait_for_background_turn(&self) {
        self.downloads.wait_for_background_turn().await;
    }

    /// Returns those of up to [`LENGTH_REQUEST_BLOBS_MAX`] blobs that a peer has, with the lengths
    /// that it claims.
    pub(crate) async fn query_stored_blobs(
        &self,
        at: NodeId,
        hashes: &[Hash],
    ) -> Result<Vec<BlobRef>, PeerTransferError> {
        let request = PeerRequest::BlobLengths(hashes.to_vec());
        let lengths = match self.call(at, &request).await? {
            PeerResponseFrame::BlobLengths(lengths) if lengths.len() == hashes.len() => lengths,
            _ => return Err(PeerTransferError::Corrupt),
        };
        let stored = |(&hash, len): (&Hash, Option<u64>)| len.map(|len| BlobRef { hash, len });
        Ok(hashes.iter().zip(lengths).filter_map(stored).collect())
    }

    /// Requests the next chunk of a running task's output from a peer. Returns `None` if the task
    /// is not running there.
    pub(crate) async fn fetch_log_chunk(
        &self,
        from: NodeId,
        request: &TaskOutputChunkRequest,
    ) -> Result<Option<LogChunk>, PeerTransferError> {
        match self.call(from, &PeerRequest::LogChunk(*request)).await? {
            PeerResponseFrame::LogChunk(chunk) => {
                Ok(chunk.map(|chunk| chunk.map(ByteBuf::into_vec)))
            }
            PeerResponseFrame::Unknown => Ok(None),
            _ => Err(PeerTransferError::Corrupt),
        }
    }

    /// Requests what a task on a peer may have missed so far.
    pub(crate) async fn fetch_live_accesses(
        &self,
        from: NodeId,
        task: TaskKey,
    ) -> Result<Option<AccessLog>, PeerTransferError> {
        match self.call(from, &PeerRequest::LiveAccesses(task)).await? {
            PeerResponseFrame::LiveAccesses(log) => Ok(log.map(|it| *it)),
            PeerResponseFrame::Unknown => Ok(None),
            _ => Err(PeerTransferError::Corrupt),
        }
    }

    /// Requests what the tasks of a stage wait for on a peer.
    pub(crate) async fn fetch_stage_download(
        &self,
        from: NodeId,
        stage: StageKey,
    ) -> Result<Option<DownloadProgress>, PeerTransferError> {
        match self.call(from, &PeerRequest::StageDownload(stage)).await? {
            PeerResponseFrame::StageDownload(progress) => Ok(progress),
            PeerResponseFrame::Unknown => Ok(None),
            _ => Err(PeerTransferError::Corrupt),
        }
    }

    /// Keeps a peer's idle workers of a pool from expiring.
    pub(crate) async fn renew_worker_pool(
        &self,
        at: NodeId,
        pool: WorkerPoolId,
    ) -> Result<(), PeerTransferError> {
        self.call(at, &PeerRequest::RenewWorkerPool(pool)).await?;
        Ok(())
    }

    /// Requests the list of a peer's recent and running tasks.
    pub(crate) async fn fetch_runs(
        &self,
        from: NodeId,
        request: &TaskTimelineQuery,
    ) -> Result<Vec<TaskTimelineEntry>, PeerTransferError> {
        match self.call(from, &PeerRequest::Runs(*request)).await? {
            PeerResponseFrame::Runs(runs) => Ok(runs),
            PeerResponseFrame::Unknown => Ok(Vec::new()),
            _ => Err(PeerTransferError::Corrupt),
        }
    }

    /// Requests how busy a peer's machine is. Returns `None` if the peer cannot tell.
    pub(crate) async fn fetch_machine_usage(
        &self,
        from: NodeId,
    ) -> Result<Option<MachineUsage>, PeerTransferError> {
        match self.call(from, &PeerRequest::MachineUsage).await? {
            PeerResponseFrame::MachineUsage(usage) => Ok(usage),
            PeerResponseFrame::Unknown => Ok(None),
            _ => Err(PeerTransferError::Corrupt),
        }
    }

    /// Queries which of up to [`PIN_REQUEST_BLOBS_MAX`] blobs are pinned on a peer. With `keep`,
    /// the peer first tries to fetch and pin them all.
    pub(crate) async fn query_pins(
        &self,
        at: NodeId,
        blobs: &[Hash],
        keep: bool,
    ) -> Result<Vec<bool>, PeerTransferError> {
        // Never query a volunteer: the request reveals the hashes, and it could falsely claim to
        // have pinned the blobs.
        if !self.is_trusted(at) {
            return Err(PeerTransferError::NotFound);
        }
        match self
            .call(
                at,
                &PeerRequest::Pins {
                    blobs: blobs.to_vec(),
                    keep,
                },
            )
            .await?
        {
            PeerResponseFrame::Pins(pinned) if pinned.len() == blobs.len() => Ok(pinned),
            PeerResponseFrame::Unknown => Err(PeerTransferError::NotFound),
            _ => Err(PeerTransferError::Corrupt),
        }
    }

    /// Asks a peer to admit nodes that present this invitation.
    pub(crate) async fn invite_at(
        &self,
        peer: NodeId,
        invitation: &Invitation,
    ) -> Result<(), PeerTransferError> {
        match self
            .call(peer, &PeerRequest::Invite(invitation.clone()))
            .await?
        {
            PeerResponseFrame::Invited => Ok(()),
            _ => Err(PeerTransferError::NotFound),
        }
    }

    /// Asks a peer to revoke all invitations that it accepts.
    pub(crate) async fn revoke_invitations_at(
        &self,
        peer: NodeId,
    ) -> Result<(), PeerTransferError> {
        match self.call(peer, &PeerRequest::RevokeInvitations).await? {
            PeerResponseFrame::Revoked => Ok(()),
            _ => Err(PeerTransferError::NotFound),
        }
    }

    async fn call(
        &self,
        node: NodeId,
        request: &PeerRequest,
    ) -> Result<PeerResponseFrame, PeerTransferError> {
        let (mut stream, _guard) = self.open_stream(node).await?;
        rpc::call(&mut stream, request).await
    }

    async fn open_stream(&self, node: NodeId) -> Result<BulkStream, PeerTransferError> {
        if node == self.me {
            // A node never dials itself, so the stream would wait for ever.
            return Err(PeerTransferError::NotConnected);
        }
        let (reply, stream) = oneshot::channel();
        let sent = self
            .commands
            .send(NetworkDriverCommand::OpenStream { node, reply })
            .await;
        sent.map_err(|_| PeerTransferError::NotConnected)?;
        let stream = timeout(commands::OPEN_TIMEOUT, stream)
            .await
            .map_err(|_| PeerTransferError::OpenTimeout)?;
        stream.map_err(|_| PeerTransferError::NotConnected)
    }

    /// Counts and logs a blob source that is dropped for misbehaving. Other errors are ignored.
    pub(crate) fn record_source_error(&self, from: NodeId, hash: Hash, error: &PeerTransferError) {
        let mut counts = self.counters.counts.lock();
        let counter = match error {
            PeerTransferError::Corrupt => &mut counts.sources_corrupt,
            PeerTransferError::Oversized => &mut counts.sources_oversized,
            PeerTransferError::MissingGroups => &mut counts.sources_missing_data,
            PeerTransferError::Timeout => &mut counts.sources_stalled,
            _ => return,
        };
        *counter += 1;
        tracing::warn!(?from, %hash, "dropped a blob source: {error}");
    }

    /// Announces in the Kademlia DHT that this node has a blob, and waits for the query to finish.
    /// Best-effort: failures are not reported.
    pub(crate) async fn provide(&self, hash: Hash) {
        let (done, finished) = oneshot::channel();
        if self
            .commands
            .send(NetworkDriverCommand::Provide { hash, done })
            .await
            .is_ok()
        {
            // The sender is dropped if the network shuts down or too many DHT queries are running.
            let _ = finished.await;
        }
    }

    /// Returns the other nodes that have a blob, according to the Kademlia DHT.
    pub(crate) async fn providers(&self, hash: Hash) -> Vec<NodeId> {
        let (reply, found) = oneshot::channel();
        if self
            .commands
            .send(NetworkDriverCommand::Providers { hash, reply })
            .await
            .is_err()
        {
            return Vec::new();
        }
        let mut nodes = found.await.unwrap_or_default();
        nodes.retain(|node| *node != self.me);
        nodes
    }

    /// Returns all linked nodes, each with the way that its link takes.
    pub(crate) async fn link_routes(&self) -> HashMap<NodeId, LinkRoute> {
        query_link_routes(&self.commands).await
    }

    /// Returns an error once the libp2p task has exited, after which the node receives nothing.
    pub(crate) async fn watch(self) -> Result<(), crate::supervisor::ServiceError> {
        self.commands.closed().await;
        Err("the libp2p task has exited".into())
    }

    /// Returns the traffic and error counts since the node started.
    pub(crate) fn counts(&self) -> NetworkStatsSnapshot {
        *self.counters.counts.lock()
    }

    /// Returns the Prometheus registry with libp2p's metrics.
    pub(crate) fn metrics(&self) -> &Registry {
        &self.counters.libp2p.registry
    }

    /// Sends what is queued, closes all links and connections, and stops listening. Takes about two
    /// seconds at most.
    pub(crate) async fn shutdown(self) {
        let (done, closed) = oneshot::channel();
        if self
            .commands
            .send(NetworkDriverCommand::Shutdown { done })
            .await
            .is_ok()
        {
            let _ = closed.await;
        }
    }

    /// Sends a best-effort command to the network driver. It is dropped if the queue is full.
    fn command(&self, command: NetworkDriverCommand) {
        if self.commands.try_send(command).is_err() {
            tracing::debug!(
                "network command queue is full or closed; dropped a best-effort command"
            );
        }
    }
}

async fn query_link_routes(
    driver: &mpsc::Sender<NetworkDriverCommand>,
) -> HashMap<NodeId, LinkRoute> {
    let (reply, routes) = oneshot::channel();
    // The send fails if the network is shutting down.
    let _ = driver
        .send(NetworkDriverCommand::LinkRoutes { reply })
        .await;
    routes.await.unwrap_or_default()
}

/// Stores peer addresses for the next startup, in the background and without syncing to disk.
async fn store_peer_addresses(
    mut address_writes: mpsc::Receiver<StoreWrite>,
    storage: AsyncRecordStoreHandle,
) {
    let mut batch = Vec::new();
    while address_writes
        .recv_many(&mut batch, ADDRESS_WRITES_MAX)
        .await
        > 0
    {
        if let Err(error) = storage.write_unsynced(std::mem::take(&mut batch)) {
            tracing::debug!(%error, "failed to store peer addresses");
        }
    }
}

/// Returns the key in [`Table::Peers`](swarm_protocol::Table::Peers) for an address at which a node
/// was reached but which it does not advertise, such as a port forwarded by its router.
pub(crate) fn observed_address_key(node: NodeId) -> Vec<u8> {
    [node.as_bytes().as_slice(), b"@"].concat()
}

/// Builds the dialer, and returns it with the bootstrap addresses that need DNS resolution first.
fn build_dialer(
    me: PeerId,
    bootstrap: &[Multiaddr],
    known: &[(NodeId, Vec<String>)],
) -> (Dialer, Vec<Multiaddr>) {
    let mut dialer = Dialer::new(me);
    let (dns_addresses, ip_addresses): (Vec<_>, Vec<_>) =
        bootstrap.iter().cloned().partition(resolver::has_dns_name);
    ip_addresses
        .into_iter()
        .for_each(|address| dialer.add_bootstrap(address));
    for (node, texts) in known {
        let peer = peer_of(*node);
        dialer.add_known(peer, dialable(peer, texts));
    }
    (dialer, dns_addresses)
}

fn parse_address(text: &str) -> Result<Multiaddr, NetworkStartError> {
    let parsed = text.trim().parse().ok().filter(addresses::is_supported);
    parsed.ok_or_else(|| NetworkStartError::Address {
        text: text.to_owned(),
    })
}
