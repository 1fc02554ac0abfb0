//! Tests with two nodes connected through a proxy that has low bandwidth and an unbounded buffer.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use super::{
    NetworkTestNodeBuilder, TCP, TestNetwork, download_blob, numbered_message, wait_until,
};

/// The proxy forwards this many bytes per [`FORWARD_INTERVAL`], which is 16 Mbit/s.
const FORWARD_BYTES: usize = 20_000;
const FORWARD_INTERVAL: Duration = Duration::from_millis(10);

/// A control message is delayed by all data queued ahead of it. Without a send window, each
/// transfer would queue 256 KiB, or 2.5 MiB in this test.
#[tokio::test(flavor = "multi_thread")]
async fn send_window_keeps_the_queue_ahead_of_control_messages_short() {
    let (anna, bert, queue) = linked_through_proxy().await;
    let hashes: Vec<_> = (0..10)
        .map(|byte| anna.blobs.put(&vec![byte; 512 << 10]).unwrap())
        .collect();
    let transfers = hashes
        .into_iter()
        .map(|hash| download_blob(&bert, anna.id(), hash));
    futures::future::try_join_all(transfers).await.unwrap();
    assert!(
        queue.forwarded.load(Ordering::Relaxed) > 5 << 20,
        "the proxy was bypassed"
    );
    let longest = queue.longest.load(Ordering::Relaxed);
    assert!(longest < 3 << 19, "{longest} bytes were queued");
}

#[tokio::test(flavor = "multi_thread")]
async fn bytes_of_a_blob_are_reported_as_a_sign_of_life() {
    let (anna, bert, _) = linked_through_proxy().await;
    let hash = anna.blobs.put(&vec![1; 300_000]).unwrap();
    wait_until(async || bert.network.take_active_peers().is_empty()).await;
    download_blob(&bert, anna.id(), hash).await.unwrap();
    assert_eq!(bert.network.take_active_peers(), [anna.id()]);
}

/// The proxy's queue from the first node to the second, in bytes.
#[derive(Default)]
struct ProxyQueueGauge {
    length: AtomicUsize,
    longest: AtomicUsize,
    forwarded: AtomicUsize,
}

async fn linked_through_proxy() -> (TestNetwork, TestNetwork, Arc<ProxyQueueGauge>) {
    let mut anna = NetworkTestNodeBuilder::listening_on(TCP).start(1).await;
    let mut bert = NetworkTestNodeBuilder::listening_on(TCP).start(2).await;
    let port: u16 = anna
        .listen_address()
        .rsplit('/')
        .next()
        .unwrap()
        .parse()
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!(
        "/ip4/127.0.0.1/tcp/{}",
        listener.local_addr().unwrap().port()
    );
    bert.network.dial(anna.id(), vec![address]);
    let (to_bert, _) = listener.accept().await.unwrap();
    let to_anna = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let queue = Arc::<ProxyQueueGauge>::default();
    tokio::spawn(forward(to_anna, to_bert, Arc::clone(&queue)));
    anna.wait_for_link(&bert).await;
    bert.wait_for_link(&anna).await;
    // After one round trip on the control stream, the send window's first probe has been echoed.
    assert!(anna.network.send(bert.id(), &numbered_message(0)));
    bert.receive_messages(1).await;
    assert!(bert.network.send(anna.id(), &numbered_message(0)));
    anna.receive_messages(1).await;
    (anna, bert, queue)
}

/// Copies data in both directions until a connection closes, throttling the data from `sender`.
async fn forward(mut sender: TcpStream, mut receiver: TcpStream, queue: Arc<ProxyQueueGauge>) {
    [&sender, &receiver]
        .iter()
        .for_each(|socket| socket.set_nodelay(true).unwrap());
    let ((mut from_sender, mut to_sender), (mut from_receiver, mut to_receiver)) =
        (sender.split(), receiver.split());
    let (chunks, mut queued) = mpsc::unbounded_channel();
    let enqueue = async {
        let mut buffer = vec![0; FORWARD_BYTES];
        while let Ok(read @ 1..) = from_sender.read(&mut buffer).await {
            let length = queue.length.fetch_add(read, Ordering::Relaxed) + read;
            queue.longest.fetch_max(length, Ordering::Relaxed);
            chunks.send(buffer[..read].to_vec()).unwrap();
        }
    };
    let dequeue = async {
        while let Some(chunk) = queued.recv().await {
            tokio::time::sleep(FORWARD_INTERVAL.mul_f64(chunk.len() as f64 / FORWARD_BYTES as f64))
                .await;
            queue.length.fetch_sub(chunk.len(), Ordering::Relaxed);
            queue.forwarded.fetch_add(chunk.len(), Ordering::Relaxed);
            if to_receiver.write_all(&chunk).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = enqueue => {}
        () = dequeue => {}
        _ended = tokio::io::copy(&mut from_receiver, &mut to_sender) => {}
    }
}
