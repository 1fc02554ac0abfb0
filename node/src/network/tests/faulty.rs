//! Test peers that have a blob, but misbehave when it is requested.

use futures::{AsyncReadExt, AsyncWriteExt, StreamExt};
use libp2p::swarm::SwarmEvent;
use swarm_protocol::NodeId;
use swarm_store::{BlobStore, GroupRange, VerifiedBlobReader, encoded_bytes};

use super::scratch_dir;
use crate::network::activity::PeerActivityTracker;
use crate::network::behaviour::{self, BehaviourEvent, Libp2pProtocolNames};
use crate::network::links::PeerSendQueues;
use crate::network::peer_stream::PeerStream;
use crate::network::records::DhtProviderRecordStore;
use crate::network::rpc::{PeerRequest, read_frame};
use crate::network::streams::{InboundStream, StreamKind};
use crate::network::{NodeIdentity, REQUEST_GROUPS_MAX};

/// The way in which a faulty test peer misbehaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultyPeerMode {
    /// Flips one bit in each response.
    FlipsBits,
    /// Flips one bit in each response except the first, which proves the blob's length.
    FlipsBitsLater,
    /// Reports a blob length that is one byte too large.
    LiesAboutLength,
    /// Reports a blob length above the maximum.
    ClaimsHugeLength,
    /// Sends extra data after each response.
    SendsTooMuch,
    /// Reports having the blob, and then sends nothing.
    StallsAtOnce,
    /// Sends the first response and then stalls.
    StallsLater,
    /// Advertises the whole blob, but serves only its last chunk group.
    ClaimsAll,
    /// Announces a compressed response that is larger than the data.
    ClaimsHugeFrame,
    /// Sends a small frame that decompresses to far more than was requested.
    SendsCompressionBomb,
    /// Sends a frame without its end.
    TruncatesFrame,
}

/// A test peer that serves blobs incorrectly. It runs until the tokio runtime shuts down.
pub(crate) struct FaultyPeer {
    pub(crate) id: NodeId,
    pub(crate) address: String,
}

impl FaultyPeer {
    /// Starts a faulty peer that stores `bytes` as a blob.
    pub(crate) async fn start(seed: u8, fault: FaultyPeerMode, bytes: &[u8]) -> Self {
        let data = scratch_dir();
        let blobs = BlobStore::open(data.path()).unwrap();
        blobs.put(bytes).unwrap();
        let identity = NodeIdentity::from_secret([seed; 32]);
        let keypair = identity.keypair();
        let names = Libp2pProtocolNames::new("test").unwrap();
        let me = keypair.public().to_peer_id();
        let records = DhtProviderRecordStore::new(me);
        let id = identity.node();
        let gate = super::open_gate(&identity);
        let mut swarm = behaviour::build_swarm(
            keypair,
            &gate,
            &PeerActivityTracker::default(),
            &names,
            None,
            records,
            crate::network::ssh::SshRoutes::default(),
        )
        .unwrap();
        swarm.listen_on(super::TCP.parse().unwrap()).unwrap();
        let address = loop {
            if let SwarmEvent::NewListenAddr { address, .. } = swarm.select_next_some().await {
                break format!("{address}/p2p/{me}");
            }
        };
        tokio::spawn(async move {
            let _data = data;
            let mut links = Vec::new();
            loop {
                match swarm.select_next_some().await {
                    SwarmEvent::Behaviour(BehaviourEvent::Streams(InboundStream {
                        kind: StreamKind::Request,
                        stream,
                        ..
                    })) => {
                        let stream = PeerStream::new(
                            stream,
                            id,
                            Default::default(),
                            PeerSendQueues::default(),
                        );
                        tokio::spawn(misbehave(fault, stream, blobs.clone()));
                    }
                    SwarmEvent::Behaviour(BehaviourEvent::Streams(link)) => links.push(link),
                    _ => {}
                }
            }
        });
        Self { id, address }
    }
}

/// Serves one download session with the given fault, until the downloader closes the stream.
async fn misbehave(fault: FaultyPeerMode, mut stream: PeerStream, blobs: BlobStore) -> Option<()> {
    let Some(Ok(PeerRequest::Blob(hash))) = read_frame(&mut stream).await.ok()? else {
        return None;
    };
    let mut stream = stream.into_inner();
    let mut source = blobs.source(hash).ok()?;
    let len = match fault {
        FaultyPeerMode::ClaimsHugeLength => u64::MAX,
        FaultyPeerMode::LiesAboutLength => source.len() + 1,
        _ => source.len(),
    };
    let header = [&[0, 0][..], &len.to_be_bytes(), &[0]].concat();
    stream.write_all(&header).await.ok()?;
    stream.flush().await.ok()?;
    let mut responses_sent = 0;
    loop {
        let mut request = [0; 8];
        stream.read_exact(&mut request).await.ok()?;
        if fault == FaultyPeerMode::StallsAtOnce
            || (fault == FaultyPeerMode::StallsLater && responses_sent > 0)
        {
            std::future::pending::<()>().await;
        }
        // A request without groups sets the options, and is answered with the availability.
        if request[4..] == [0; 4] {
            stream.write_all(&[0]).await.ok()?;
            continue;
        }
        let response = build_response(fault, &mut source, request, responses_sent);
        stream.write_all(&response).await.ok()?;
        stream.flush().await.ok()?;
        responses_sent += 1;
    }
}

fn build_response(
    fault: FaultyPeerMode,
    source: &mut VerifiedBlobReader,
    request: [u8; 8],
    responses_sent: u32,
) -> Vec<u8> {
    let groups = requested_groups(source, request);
    if fault == FaultyPeerMode::ClaimsAll && groups.end < source.group_count() {
        return vec![1, 0];
    }
    let compressed =
        |len: usize, frame: &[u8]| [&[4, 0], &(len as u32).to_be_bytes()[..], frame].concat();
    let zeros = |len| swarm_transfer::compress(&vec![0; len]).unwrap();
    match fault {
        FaultyPeerMode::ClaimsHugeFrame => return compressed(u32::MAX as usize, &[]),
        FaultyPeerMode::SendsCompressionBomb => {
            let frame = zeros(64 << 20);
            return compressed(frame.len(), &frame);
        }
        FaultyPeerMode::TruncatesFrame => {
            let frame = zeros(encoded_bytes(source.len(), &groups));
            return compressed(frame.len() - 1, &frame[..frame.len() - 1]);
        }
        _ => {}
    }
    let mut response = [vec![0, 0], source.encode(&groups).unwrap()].concat();
    let flips = fault == FaultyPeerMode::FlipsBits
        || (fault == FaultyPeerMode::FlipsBitsLater && responses_sent > 0);
    if flips {
        *response.last_mut().unwrap() ^= 1;
    }
    if fault == FaultyPeerMode::SendsTooMuch {
        response.extend([0; 100_000]);
    }
    response
}

fn requested_groups(source: &VerifiedBlobReader, request: [u8; 8]) -> GroupRange {
    let [first, count] =
        [0, 4].map(|at| u32::from_be_bytes(request[at..at + 4].try_into().unwrap()));
    let first = if first == u32::MAX {
        source.group_count() - 1
    } else {
        first
    };
    assert!(count <= REQUEST_GROUPS_MAX);
    first..first + count
}
