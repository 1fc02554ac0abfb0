//! Tests of fetching blobs from multiple sources, including faulty ones. The nodes run in one
//! process and use real sockets.

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use swarm_protocol::BlobFetchPriority::{Background, Immediate};
use swarm_protocol::BlobRef;
use swarm_store::GROUP_BYTES;
use tokio::task::JoinSet;

use super::*;
use crate::network::tests::faulty::{FaultyPeer, FaultyPeerMode};
use crate::network::tests::{
    DEADLINE, NetworkTestNodeBuilder, TCP, TestNetwork, scratch_dir, wait_until,
};
use crate::network::{BandwidthLimits, NodeIdentity, PeerTransferError};

/// The most unverified in-flight data that is lost when a node dies.
const LOST_BYTES_MAX: u64 = 1 << 20;
/// An upper bound on the factor by which hash tree proofs increase the bytes transferred for a
/// blob.
const PROOF_OVERHEAD: f64 = 1.01;

#[tokio::test(flavor = "multi_thread")]
async fn each_source_serves_part_of_the_blob() {
    let bytes = random_bytes(12 << 20);
    let mut sources = Vec::new();
    let downloader = BlobFetcherFixture::new(NetworkTestNodeBuilder::listening_on(TCP), 1).await;
    for seed in 2..=4 {
        sources.push(
            rate_limited(TCP, 30)
                .bootstrapping_from(&downloader.node)
                .start(seed)
                .await,
        );
    }
    let hash = put(&sources, &bytes);
    for source in &sources {
        wait_until(async || {
            downloader
                .node
                .network
                .open_download(source.id(), hash, None)
                .await
                .is_ok()
        })
        .await;
    }
    downloader.fetch_from(hash, &sources).await.unwrap();
    assert_eq!(downloader.node.blobs.read(hash, u64::MAX).unwrap(), bytes);
    let sent: Vec<u64> = sources
        .iter()
        .map(|source| source.network.counts().bytes_sent)
        .collect();
    assert!(sent.iter().all(|sent| *sent > 1 << 20), "{sent:?}");
    // A stalled source's chunk groups are requested again, and how many depends on the machine's
    // load. If the sources did not share the work, each would send everything.
    assert!(downloader.received() < 2 * bytes.len() as u64, "{sent:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn text_is_compressed_in_large_blobs_and_in_batches() {
    let [source, downloader] = connected_nodes(NonZeroU64::new(1 << 30)).await;
    let rows = (0..200_000).map(|number| format!("{number},a row of the table\n"));
    let table = String::from_iter(rows).into_bytes();
    for contents in [vec![&table[..]], table.chunks(20_000).collect()] {
        let before = downloader.received();
        let hashes = source.node.blobs.put_all(contents).unwrap();
        downloader.fetch_sparing(&source, hashes.clone(), &[]).await;
        let read = |hash| downloader.node.blobs.read(hash, u64::MAX).unwrap();
        assert!(hashes.into_iter().flat_map(read).eq(table.iter().copied()));
        let received = downloader.received() - before;
        assert!(received < table.len() as u64 / 4, "{received}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn edited_blob_costs_its_changed_groups_and_its_last() {
    let [source, downloader] = connected_nodes(None).await;
    let old = random_bytes(8 << 20);
    downloader.node.blobs.put(&old).unwrap();
    let (start, end) = old.split_at(3_000_000);
    for new in [[start, end, b"row"].concat(), [start, b"row", end].concat()] {
        let before = downloader.received();
        let hash = source.node.blobs.put(&new).unwrap();
        downloader.fetch_sparing(&source, vec![hash], &[]).await;
        assert!(downloader.node.blobs.read(hash, u64::MAX).unwrap() == new);
        let received = downloader.received() - before;
        assert!(received < 2 * GROUP_BYTES, "{received}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_requests_share_one_fetch() {
    let bytes = random_bytes(4 << 20);
    let downloader = BlobFetcherFixture::new(NetworkTestNodeBuilder::listening_on(TCP), 1).await;
    let sources = [rate_limited(TCP, 40)
        .bootstrapping_from(&downloader.node)
        .start(2)
        .await];
    let hash = put(&sources, &bytes);
    futures::future::join_all((0..20).map(|_| downloader.fetch_from(hash, &sources)))
        .await
        .into_iter()
        .for_each(Result::unwrap);
    assert!((sources[0].network.counts().bytes_sent as f64) < bytes.len() as f64 * PROOF_OVERHEAD);
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_fetch_gets_small_blobs_and_skips_large_or_missing_ones() {
    let downloader = BlobFetcherFixture::new(NetworkTestNodeBuilder::listening_on(TCP), 1).await;
    let sources = [rate_limited(TCP, 40)
        .bootstrapping_from(&downloader.node)
        .start(2)
        .await];
    let source = sources[0].id();
    let mut all: Vec<Vec<u8>> = (0..600_u32)
        .map(|number| number.to_be_bytes().repeat(100))
        .collect();
    all.push(random_bytes(1 << 20));
    let mut hashes: Vec<Hash> = all.iter().map(|bytes| put(&sources, bytes)).collect();
    hashes.push(Hash::of(b"elsewhere"));
    wait_until(async || {
        downloader
            .node
            .network
            .open_download(source, hashes[0], None)
            .await
            .is_ok()
    })
    .await;

    let context = &downloader.fetcher.context;
    let from = BlobSources::from([source].as_slice());
    let fetch = async || batch::fetch_batches(context, hashes.clone(), &from, Immediate).await;
    assert_eq!(fetch().await, hashes, "source has no link");
    downloader.linked.send_replace(vec![source]);
    assert_eq!(
        BTreeSet::from_iter(&fetch().await),
        BTreeSet::from_iter(&hashes[600..])
    );
    for (hash, bytes) in hashes.iter().zip(&all).take(600) {
        assert_eq!(downloader.node.blobs.read(*hash, u64::MAX).unwrap(), *bytes);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fetch_falls_back_to_other_sources_on_any_fault() {
    use FaultyPeerMode::{
        ClaimsAll, ClaimsHugeFrame, ClaimsHugeLength, FlipsBits, FlipsBitsLater, LiesAboutLength,
        SendsCompressionBomb, SendsTooMuch, StallsLater, TruncatesFrame,
    };
    for len in [100_000, 6 << 20] {
        for fault in [
            FlipsBits,
            FlipsBitsLater,
            LiesAboutLength,
            ClaimsHugeLength,
            SendsTooMuch,
            StallsLater,
            ClaimsAll,
            ClaimsHugeFrame,
            SendsCompressionBomb,
            TruncatesFrame,
        ] {
            let bytes = random_bytes(len);
            let faulty = FaultyPeer::start(9, fault, &bytes).await;
            let downloader = BlobFetcherFixture::new(
                NetworkTestNodeBuilder::listening_on(TCP)
                    .with_bootstrap(vec![faulty.address.clone()]),
                1,
            )
            .await;
            let honest = [rate_limited(TCP, 20)
                .bootstrapping_from(&downloader.node)
                .start(2)
                .await];
            let hash = put(&honest, &bytes);
            wait_until(async || {
                downloader
                    .node
                    .network
                    .open_download(faulty.id, hash, None)
                    .await
                    .is_ok()
                    || fault == ClaimsHugeLength
            })
            .await;
            let from = vec![faulty.id, honest[0].id()];
            downloader.fetcher.ensure(vec![hash], &from).await.unwrap();
            assert_eq!(
                downloader.node.blobs.read(hash, u64::MAX).unwrap(),
                bytes,
                "{fault:?}"
            );
            let counts = downloader.node.network.counts();
            let wrong = counts.sources_corrupt;
            let over = counts.sources_oversized;
            let lacking = counts.sources_missing_data;
            // A small blob may arrive before the faulty peer is contacted.
            match fault {
                _ if len < 1 << 20 => {}
                FlipsBits | FlipsBitsLater | LiesAboutLength | SendsCompressionBomb
                | TruncatesFrame => {
                    assert_eq!(wrong, 1, "{fault:?} {counts:?}")
                }
                ClaimsHugeLength | ClaimsHugeFrame => assert_eq!(over, 1, "{counts:?}"),
                SendsTooMuch => assert_eq!(wrong + over, 1, "{counts:?}"),
                ClaimsAll => assert!(lacking > 0, "{counts:?}"),
                StallsLater | FaultyPeerMode::StallsAtOnce => {}
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_source_is_replaced_by_a_discovered_one() {
    let bytes = random_bytes(100_000);
    let faulty = FaultyPeer::start(9, FaultyPeerMode::StallsAtOnce, &bytes).await;
    let downloader = BlobFetcherFixture::new(
        NetworkTestNodeBuilder::listening_on(TCP).with_bootstrap(vec![faulty.address.clone()]),
        1,
    )
    .await;
    let honest = [NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&downloader.node)
        .start(2)
        .await];
    let hash = put(&honest, &bytes);
    downloader.linked.send_replace(vec![honest[0].id()]);
    wait_until(async || {
        downloader
            .node
            .network
            .open_download(faulty.id, hash, None)
            .await
            .is_ok()
    })
    .await;
    downloader
        .fetcher
        .ensure(vec![hash], &[faulty.id])
        .await
        .unwrap();
    assert_eq!(downloader.node.blobs.read(hash, u64::MAX).unwrap(), bytes);
}

#[tokio::test(flavor = "multi_thread")]
async fn fetch_keeps_its_progress_when_a_source_dies() {
    let bytes = random_bytes(8 << 20);
    let downloader = BlobFetcherFixture::new(NetworkTestNodeBuilder::listening_on(TCP), 1).await;
    let sources = [2, 3].map(|seed| {
        rate_limited(TCP, 10)
            .bootstrapping_from(&downloader.node)
            .start(seed)
    });
    let sources = futures::future::join_all(sources).await;
    let hash = put(&sources, &bytes);
    let first = &sources[0];
    let fetch = downloader.fetch_from(hash, &sources);
    let kill = async {
        wait_until(async || downloader.received() > 2 << 20).await;
        first.network.clone().shutdown().await;
    };
    tokio::join!(fetch, kill).0.unwrap();
    assert_eq!(downloader.node.blobs.read(hash, u64::MAX).unwrap(), bytes);
    assert!(
        downloader.received() as f64 <= bytes.len() as f64 * PROOF_OVERHEAD + LOST_BYTES_MAX as f64
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_downloader_resumes_from_disk() {
    let bytes = random_bytes(8 << 20);
    let data = scratch_dir();
    let source = rate_limited(TCP, 10).start(2).await;
    let hash = source.blobs.put(&bytes).unwrap();
    let from = source.id();
    let address = source.bootstrap();
    let path = data.path().to_owned();
    let first_run = std::thread::spawn(move || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let received = runtime.block_on(async {
            let node = NetworkTestNodeBuilder::listening_on(TCP)
                .with_bootstrap(address)
                .with_blobs_in(&path);
            let downloader = BlobFetcherFixture::new(node, 1).await;
            let fetcher = downloader.fetcher.clone();
            tokio::spawn(async move { fetcher.ensure(vec![hash], &[from]).await });
            wait_until(async || downloader.received() > 3 << 20).await;
            let received = downloader.received();
            std::mem::forget(downloader);
            received
        });
        // Abort all tokio tasks, which is the closest to killing a node within one process.
        runtime.shutdown_background();
        received
    });
    let before = tokio::task::spawn_blocking(|| first_run.join().unwrap())
        .await
        .unwrap();
    let node = NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&source)
        .with_blobs_in(data.path());
    let downloader = BlobFetcherFixture::new(node, 1).await;
    let on_disk = downloader
        .node
        .blobs
        .open_partial(hash, bytes.len() as u64)
        .unwrap()
        .present_groups()
        .count_ones(..) as u64
        * GROUP_BYTES;
    assert!(
        on_disk + LOST_BYTES_MAX >= before,
        "{before} bytes were received, but only {on_disk} are on disk"
    );
    downloader
        .fetcher
        .ensure(vec![hash], &[from])
        .await
        .unwrap();
    assert_eq!(downloader.node.blobs.read(hash, u64::MAX).unwrap(), bytes);
    let missing = bytes.len() as u64 - on_disk;
    assert!(
        downloader.received() as f64 <= missing as f64 * PROOF_OVERHEAD + 1e4,
        "{missing} were missing"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_downloaders_serve_each_other() {
    let bytes = random_bytes(6 << 20);
    let source = rate_limited(TCP, 4).start(100).await;
    let hash = source.blobs.put(&bytes).unwrap();
    let mut downloaders = Vec::new();
    for seed in 1..=8 {
        downloaders.push(
            BlobFetcherFixture::new(rate_limited(TCP, 4).bootstrapping_from(&source), seed).await,
        );
    }
    let from = [source.id()];
    futures::future::join_all(
        downloaders
            .iter()
            .map(|downloader| downloader.fetcher.ensure(vec![hash], &from)),
    )
    .await
    .into_iter()
    .for_each(Result::unwrap);
    for downloader in &downloaders {
        assert_eq!(downloader.node.blobs.read(hash, u64::MAX).unwrap(), bytes);
    }
    let copies = source.network.counts().bytes_sent as f64 / bytes.len() as f64;
    assert!(copies <= 3.0, "the first node sent {copies} copies");
}

/// Each idle downloader opens a session with the source but requests no data.
#[tokio::test(flavor = "multi_thread")]
async fn idle_downloaders_do_not_block_an_active_one() {
    let source = [NetworkTestNodeBuilder::listening_on(TCP).start(100).await];
    let wanted = random_bytes(4 << 20);
    let other = random_bytes(3 << 20);
    let hashes = [&wanted, &other].map(|bytes| put(&source, bytes));
    let mut nodes = Vec::new();
    let mut idle_sessions = Vec::new();
    for seed in 1..=6 {
        let node = NetworkTestNodeBuilder::listening_on(TCP)
            .bootstrapping_from(&source[0])
            .start(seed)
            .await;
        for hash in hashes {
            wait_until(async || {
                idle_sessions.extend(node.network.open_download(source[0].id(), hash, None).await);
                idle_sessions.last().is_some_and(|session| {
                    session.len() == if hash == hashes[0] { 4 << 20 } else { 3 << 20 }
                })
            })
            .await;
        }
        nodes.push(node);
    }
    let quick = BlobFetcherFixture::new(
        NetworkTestNodeBuilder::listening_on(TCP).bootstrapping_from(&source[0]),
        50,
    )
    .await;
    for (hash, bytes) in hashes.into_iter().zip([wanted, other]) {
        quick.fetch_from(hash, &source).await.unwrap();
        assert_eq!(quick.node.blobs.read(hash, u64::MAX).unwrap(), bytes);
    }
}

/// On a slow connection, earlier uploads can hold all of a peer's upload permits for longer than
/// the normal fetch deadline.
#[tokio::test(flavor = "multi_thread")]
async fn a_fetch_waits_for_a_source_that_is_busy() {
    let mut source = [NetworkTestNodeBuilder::listening_on(TCP).start(100).await];
    let hash = put(&source, &random_bytes(600_000));
    let downloader = BlobFetcherFixture::new(
        NetworkTestNodeBuilder::listening_on(TCP).bootstrapping_from(&source[0]),
        1,
    )
    .await;
    source[0].wait_for_link(&downloader.node).await;
    let mut earlier_uploads = Vec::new();
    wait_until(async || {
        match downloader
            .node
            .network
            .open_download(source[0].id(), hash, None)
            .await
        {
            Err(error) => matches!(error, PeerTransferError::Busy { .. }),
            Ok(session) => {
                earlier_uploads.push(session);
                false
            }
        }
    })
    .await;

    let from = [source[0].id()];
    let mut fetch = std::pin::pin!(downloader.fetcher.ensure(vec![hash], &from));
    let ended = tokio::time::timeout(FETCH_DEADLINE + Duration::from_secs(2), &mut fetch).await;
    assert!(ended.is_err(), "{ended:?}");
    drop(earlier_uploads);
    tokio::time::timeout(DEADLINE, fetch)
        .await
        .unwrap()
        .unwrap();
}

/// A source that sends only a few kilobytes per second on each of many transfers must not delay
/// fetches from other sources.
#[tokio::test(flavor = "multi_thread")]
async fn slow_source_does_not_delay_fetches_from_other_nodes() {
    let downloader = BlobFetcherFixture::new(NetworkTestNodeBuilder::listening_on(TCP), 1).await;
    let total = NonZeroU64::new(100_000);
    let slow = NetworkTestNodeBuilder::listening_on(TCP)
        .with_upload_rates(BandwidthLimits {
            total,
            per_peer: None,
        })
        .bootstrapping_from(&downloader.node)
        .start(2)
        .await;
    let quick = [NetworkTestNodeBuilder::listening_on(TCP)
        .bootstrapping_from(&downloader.node)
        .start(3)
        .await];
    let inputs: Vec<Hash> = (0..40_u8)
        .map(|it| slow.blobs.put(&vec![it; 2 << 20]).unwrap())
        .collect();
    let fetcher = downloader.fetcher.clone();
    let from = [slow.id()];
    let later = tokio::spawn(async move {
        fetcher
            .ensure_from(inputs, from.as_slice().into(), Background)
            .await
    });
    wait_until(async || downloader.received() > 0).await;
    let lost = Hash::of(b"nobody has this");
    let fetcher = downloader.fetcher.clone();
    let from = [quick[0].id(), NodeId::from_bytes([7; 32])];
    let never = tokio::spawn(async move { fetcher.ensure(vec![lost], &from).await });
    for len in [100, 300_000, 3 << 20] {
        let output = put(&quick, &random_bytes(len));
        downloader.fetch_from(output, &quick).await.unwrap();
    }
    assert!(
        !later.is_finished() && !never.is_finished(),
        "the earlier fetches should still be running"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn fetch_fails_when_no_node_has_the_blob() {
    let downloader = BlobFetcherFixture::new(NetworkTestNodeBuilder::listening_on(TCP), 1).await;
    let hash = Hash::of(b"nobody has this");
    let nobody = [NodeId::from_bytes([7; 32])];
    let fetch = downloader.fetcher.ensure(vec![hash], &nobody);
    let late = tokio::time::timeout(FETCH_DEADLINE * 2, fetch)
        .await
        .unwrap();
    assert_eq!(
        late,
        Err(BlobUnavailable::NoSource {
            hash,
            has_offline_source: true
        })
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_blob_has_no_offline_source_if_all_its_sources_answer() {
    let [downloader, source] = connected_nodes(None).await;
    let hash = Hash::of(b"nobody has this");
    let result = downloader
        .fetcher
        .ensure(vec![hash], &[source.node.id()])
        .await;
    assert_eq!(
        result,
        Err(BlobUnavailable::NoSource {
            hash,
            has_offline_source: false
        })
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn locating_blobs_downloads_nothing() {
    let [searcher, named, unnamed] = connected_nodes(None).await;
    let shared = searcher.node.blobs.put(b"shared").unwrap();
    named.node.blobs.put(b"shared").unwrap();
    let moved = unnamed.node.blobs.put(b"moved elsewhere").unwrap();
    let from = [named.node.id()];

    let located = searcher
        .fetcher
        .locate(vec![shared, moved, shared], &from)
        .await
        .unwrap();
    let mut expected = [
        (
            BlobRef {
                hash: shared,
                len: 6,
            },
            vec![searcher.node.id(), named.node.id()],
        ),
        (
            BlobRef {
                hash: moved,
                len: 15,
            },
            vec![unnamed.node.id()],
        ),
    ];
    expected.sort_by_key(|(blob, _)| blob.hash);
    assert_eq!(located, expected);
    assert_eq!(searcher.received(), 0);

    let hash = Hash::of(b"nobody has this");
    assert_eq!(
        searcher.fetcher.locate(vec![hash], &from).await,
        Err(BlobUnavailable::NoSource {
            hash,
            has_offline_source: false
        })
    );
}

/// The later downloaders learn of the earlier ones only from the origin.
#[tokio::test(flavor = "multi_thread")]
async fn origin_sends_each_blob_about_once() {
    let [origin, downloaders @ ..] = connected_nodes::<4>(None).await;
    let lengths: Vec<usize> = (0..24)
        .map(|it| [200_000, 700_000, 2_000_000][it % 3] + it)
        .collect();
    for len in &lengths {
        let hash = origin.node.blobs.put(&random_bytes(*len)).unwrap();
        let fetches = downloaders
            .iter()
            .map(|node| node.fetch_sparing(&origin, vec![hash], &[]));
        futures::future::join_all(fetches).await;
    }
    // On a busy machine, a few waits for other downloaders may time out.
    let copies = origin.sent() as f64 / lengths.iter().sum::<usize>() as f64;
    assert!(copies < 1.5, "the origin sent {copies} copies");
}

#[tokio::test(flavor = "multi_thread")]
async fn small_blobs_come_from_the_origin_only_if_the_holder_lacks_them() {
    let [origin, holder, downloader] = connected_nodes(None).await;
    let contents: Vec<Vec<u8>> = random_bytes(100_000)
        .chunks(1000)
        .map(<[u8]>::to_vec)
        .collect();
    let store = |node: &BlobFetcherFixture, contents: &[Vec<u8>]| {
        node.node
            .blobs
            .put_all(contents.iter().map(Vec::as_slice))
            .unwrap();
    };
    store(&origin, &contents);
    store(&holder, &contents[..80]);
    let hashes = contents.iter().map(|bytes| Hash::of(bytes)).collect();
    downloader
        .fetch_sparing(&origin, hashes, &[holder.node.id()])
        .await;
    assert!(
        (20_000..30_000).contains(&origin.sent()),
        "{}",
        origin.sent()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn origin_replaces_a_holder_that_stalls() {
    let bytes = random_bytes(2 << 20);
    for fault in [FaultyPeerMode::StallsAtOnce, FaultyPeerMode::StallsLater] {
        let holder = FaultyPeer::start(9, fault, &bytes).await;
        let builder = NetworkTestNodeBuilder::listening_on(TCP);
        let downloader =
            BlobFetcherFixture::new(builder.with_bootstrap(vec![holder.address.clone()]), 1).await;
        let builder = NetworkTestNodeBuilder::listening_on(TCP);
        let origin = BlobFetcherFixture::new(builder.bootstrapping_from(&downloader.node), 2).await;
        let hash = origin.node.blobs.put(&bytes).unwrap();
        downloader.wait_for_connection(holder.id, hash).await;
        downloader.wait_for_connection(origin.node.id(), hash).await;
        downloader
            .fetch_sparing(&origin, vec![hash], &[holder.id])
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn background_download_yields_the_uplink_until_it_is_promoted() {
    let [source, copier, worker] = connected_nodes(NonZeroU64::new(10_000_000)).await;
    let copy = source.node.blobs.put(&random_bytes(12 << 20)).unwrap();
    let input = source.node.blobs.put(&random_bytes(8 << 20)).unwrap();
    // Random, because compressible data would cross the limited link at once.
    let endless = source.node.blobs.put(&random_bytes(32 << 20)).unwrap();
    let _copying = copier.start_fetch(copy, &source, Background);
    wait_until(async || copier.received() > 0).await;

    let fetching = worker.start_fetch(input, &source, Immediate);
    wait_until(async || worker.received() > 0).await;
    let before = copier.received();
    fetching.join_all().await;
    let meanwhile = copier.received() - before;
    assert!(meanwhile < 5 << 20, "the copy took {meanwhile} bytes");

    let _competing = worker.start_fetch(endless, &source, Immediate);
    copier
        .start_fetch(copy, &source, Immediate)
        .join_all()
        .await;
    assert!(!worker.node.blobs.contains(endless));
}

#[tokio::test(flavor = "multi_thread")]
async fn background_download_yields_the_downlink() {
    let [downloader, holder, worker] = connected_nodes(NonZeroU64::new(10_000_000)).await;
    let copy = holder.node.blobs.put(&random_bytes(12 << 20)).unwrap();
    let result = worker.node.blobs.put(&random_bytes(8 << 20)).unwrap();
    let _copying = downloader.start_fetch(copy, &holder, Background);
    wait_until(async || holder.sent() > 0).await;

    let fetching = downloader.start_fetch(result, &worker, Immediate);
    wait_until(async || worker.sent() > 0).await;
    let before = holder.sent();
    fetching.join_all().await;
    let meanwhile = holder.sent() - before;
    assert!(meanwhile < 5 << 20, "the copy took {meanwhile} bytes");
}

#[tokio::test(flavor = "multi_thread")]
async fn fetch_stops_when_its_requester_has_gone_and_resumes_for_the_next() {
    let [downloader, source] = connected_nodes(NonZeroU64::new(5_000_000)).await;
    let bytes = random_bytes(8 << 20);
    let hash = source.node.blobs.put(&bytes).unwrap();
    let fetching = downloader.start_fetch(hash, &source, Immediate);
    wait_until(async || downloader.received() > 0).await;
    drop(fetching);
    wait_until(async || downloader.fetcher.fetches.lock().pending.is_empty()).await;
    assert!(!downloader.node.blobs.contains(hash));

    downloader
        .start_fetch(hash, &source, Immediate)
        .join_all()
        .await;
    assert_eq!(downloader.node.blobs.read(hash, u64::MAX).unwrap(), bytes);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_search_for_a_blob_reveals_its_hash_to_no_volunteer() {
    let [trusted, volunteer] = [2, 3].map(|seed| NodeIdentity::from_secret([seed; 32]).node());
    let downloader = BlobFetcherFixture::new(
        NetworkTestNodeBuilder::listening_on(TCP).with_volunteers(vec![volunteer]),
        1,
    )
    .await;
    downloader.linked.send_replace(vec![trusted, volunteer]);
    assert_eq!(
        downloader
            .fetcher
            .context
            .find_sources(Hash::of(b"a private input"))
            .await,
        [trusted]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn blob_with_wrong_reported_length_is_rejected() {
    let downloader = BlobFetcherFixture::new(NetworkTestNodeBuilder::listening_on(TCP), 1).await;
    let hash = downloader.node.blobs.put(b"more than nothing").unwrap();
    let empty = vec![(hash, 0)];
    assert!(
        !downloader
            .fetcher
            .has_locally(&WantedBlobs::WithLengths(empty.clone()))
    );
    assert!(matches!(
        downloader
            .fetcher
            .ensure_lengths(empty, BlobSources::default(), Immediate)
            .await,
        Err(JobBlobFetchError::WrongLength { .. })
    ));
    downloader
        .fetcher
        .ensure_lengths(vec![(hash, 17)], BlobSources::default(), Immediate)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_fetch_of_reported_blob_leaves_no_partial_file() {
    let downloader = BlobFetcherFixture::new(NetworkTestNodeBuilder::listening_on(TCP), 1).await;
    let hash = Hash::of(b"never sent");
    let len = 4 * GROUP_BYTES;
    drop(downloader.node.blobs.open_partial(hash, len).unwrap());
    assert!(
        downloader
            .fetcher
            .ensure_lengths(vec![(hash, len)], BlobSources::default(), Immediate)
            .await
            .is_err()
    );
    assert_eq!(downloader.node.blobs.partial_len(hash), None);
}

// ---- helpers

/// A test node with a blob fetcher.
struct BlobFetcherFixture {
    node: TestNetwork,
    fetcher: BlobFetcher,
    linked: watch::Sender<Vec<NodeId>>,
}

impl BlobFetcherFixture {
    async fn new(node: NetworkTestNodeBuilder, seed: u8) -> Self {
        let node = node.start(seed).await;
        let linked = watch::Sender::new(Vec::new());
        let (fetcher, _) =
            BlobFetcher::new(node.blobs.clone(), node.network.clone(), linked.subscribe());
        Self {
            node,
            fetcher,
            linked,
        }
    }

    async fn fetch_from(&self, hash: Hash, from: &[TestNetwork]) -> Result<(), BlobUnavailable> {
        let from: Vec<NodeId> = from.iter().map(TestNetwork::id).collect();
        tokio::time::timeout(DEADLINE, self.fetcher.ensure(vec![hash], &from))
            .await
            .expect("the fetch finishes before the deadline")
    }

    /// Fetches a job's blobs from `holders`, and from its submitter if necessary.
    async fn fetch_sparing(&self, origin: &Self, hashes: Vec<Hash>, holders: &[NodeId]) {
        let sources = BlobSources {
            nodes: [&[origin.node.id()], holders].concat(),
            origin: Some(origin.node.id()),
        };
        tokio::time::timeout(
            DEADLINE,
            self.fetcher.ensure_from(hashes, sources, Immediate),
        )
        .await
        .expect("the fetch finishes before the deadline")
        .unwrap();
    }

    /// Requests a blob until the returned set is dropped.
    fn start_fetch(&self, hash: Hash, from: &Self, priority: BlobFetchPriority) -> JoinSet<()> {
        let fetcher = self.fetcher.clone();
        let sources = BlobSources::from([from.node.id()].as_slice());
        JoinSet::from_iter([async move {
            fetcher
                .ensure_from(vec![hash], sources, priority)
                .await
                .unwrap();
        }])
    }

    /// Waits until `peer` answers a request for a blob, and then treats it as linked.
    async fn wait_for_connection(&self, peer: NodeId, hash: Hash) {
        wait_until(async || {
            let opened = self.node.network.open_download(peer, hash, None).await;
            matches!(opened, Ok(_) | Err(PeerTransferError::NotFound))
        })
        .await;
        self.linked.send_modify(|linked| linked.push(peer));
    }

    fn received(&self) -> u64 {
        self.node.network.counts().bytes_received
    }

    fn sent(&self) -> u64 {
        self.node.network.counts().bytes_sent
    }
}

/// Starts nodes that are all connected to each other, each with this upload limit in bytes per
/// second.
async fn connected_nodes<const COUNT: usize>(
    upload_rate: Option<NonZeroU64>,
) -> [BlobFetcherFixture; COUNT] {
    let mut nodes: Vec<BlobFetcherFixture> = Vec::new();
    for seed in 1..=COUNT as u8 {
        let builder = NetworkTestNodeBuilder::listening_on(TCP)
            .with_bootstrap(nodes.iter().flat_map(|it| it.node.bootstrap()).collect())
            .with_upload_rates(BandwidthLimits {
                total: upload_rate,
                per_peer: None,
            });
        let new = BlobFetcherFixture::new(builder, seed).await;
        for earlier in &nodes {
            new.wait_for_connection(earlier.node.id(), Hash::of(b""))
                .await;
            earlier
                .wait_for_connection(new.node.id(), Hash::of(b""))
                .await;
        }
        nodes.push(new);
    }
    nodes
        .try_into()
        .ok()
        .expect("one node was started for each element")
}

/// Configures a node whose uploads are limited to `megabytes` per second, so that a test can act
/// while a fetch is running.
fn rate_limited(transport: &str, megabytes: u64) -> NetworkTestNodeBuilder {
    let total = NonZeroU64::new(megabytes * 1_000_000);
    NetworkTestNodeBuilder::listening_on(transport).with_upload_rates(BandwidthLimits {
        total,
        per_peer: None,
    })
}

fn put(nodes: &[TestNetwork], bytes: &[u8]) -> Hash {
    nodes
        .iter()
        .for_each(|node| _ = node.blobs.put(bytes).unwrap());
    Hash::of(bytes)
}

fn random_bytes(len: usize) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(len as u64);
    std::iter::repeat_with(|| random.u8(..)).take(len).collect()
}
