//! Announces large blobs and WebAssembly modules in the Kademlia DHT, so that nodes which know only the hash can find them.
//!
//! Invariants:
//! - Only one DHT query runs at a time.
//! - Each blob is announced again long before its provider record expires.
//!
//! Announcements are best-effort: the next scan of the blob store picks up any blob that was
//! missed.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::sync::Arc;
use std::time::Duration;

use swarm_protocol::Hash;
use swarm_store::BlobStore;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::blocking::blocking;
use crate::network::Network;
use crate::supervisor::ServiceError;

/// Smaller blobs, except modules, are not announced in the DHT: they are found through their job, and a lookup costs
/// more than fetching one.
const PROVIDED_BYTES_MIN: u64 = 1 << 20;
/// How every module and component starts.
const WASM_MAGIC: [u8; 4] = *b"\0asm";
/// The maximum number of blobs announced in the DHT. One query per blob per day is little traffic
/// at this size.
const PROVIDED_MAX: usize = 4096;
/// How often a blob is announced again. Provider records expire after seven days, and the nodes
/// that store them come and go.
const REANNOUNCE_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// How often the blob store is scanned for blobs to announce. The first scan is delayed so that the
/// DHT routing table can fill.
const SCAN_INTERVAL: Duration = Duration::from_secs(3600);
const FIRST_SCAN_DELAY: Duration = Duration::from_secs(60);
/// The capacity of the queue of newly stored blobs waiting to be announced.
const ARRIVALS_MAX: usize = 256;

/// The service that announces blobs in the DHT. Its state survives a restart by the supervisor.
#[derive(Clone)]
pub(crate) struct BlobAnnouncer {
    blobs: BlobStore,
    network: Network,
    arrivals: Arc<Mutex<mpsc::Receiver<Hash>>>,
}

impl BlobAnnouncer {
    /// Creates the announcer and the channel that notifies it of newly stored blobs.
    pub(super) fn new(blobs: BlobStore, network: Network) -> (mpsc::Sender<Hash>, Self) {
        let (sender, arrivals) = mpsc::channel(ARRIVALS_MAX);
        (
            sender,
            Self {
                blobs,
                network,
                arrivals: Arc::new(Mutex::new(arrivals)),
            },
        )
    }

    /// Announces blobs until the notification channel is closed.
    pub(crate) async fn run(self) -> Result<(), ServiceError> {
        let mut arrivals = self.arrivals.lock().await;
        let mut announced_at: HashMap<Hash, Instant> = HashMap::new();
        let mut scan = interval_at(Instant::now() + FIRST_SCAN_DELAY, SCAN_INTERVAL);
        scan.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let hashes = tokio::select! {
                hash = arrivals.recv() => match hash {
                    Some(hash) => vec![hash],
                    None => return Ok(()),
                },
                _ = scan.tick() => {
                    announced_at.retain(|_, when| when.elapsed() < REANNOUNCE_INTERVAL);
                    self.stored_hashes().await
                }
            };
            for hash in hashes {
                if !announced_at.contains_key(&hash)
                    && announced_at.len() < PROVIDED_MAX
                    && self.is_worth_announcing(hash).await
                {
                    self.network.provide(hash).await;
                    announced_at.insert(hash, Instant::now());
                }
            }
        }
    }

    async fn stored_hashes(&self) -> Vec<Hash> {
        let blobs = self.blobs.clone();
        let stored = blocking(move || blobs.list())
            .await
            .unwrap_or_else(|error| {
                tracing::debug!(%error, "failed to list stored blobs");
                Vec::new()
            });
        stored.into_iter().map(|blob| blob.hash).collect()
    }

    async fn is_worth_announcing(&self, hash: Hash) -> bool {
        let path = self.blobs.path(hash);
        let examine = move || {
            let (mut file, mut start) = (File::open(path)?, [0; WASM_MAGIC.len()]);
            file.read_exact(&mut start)?;
            io::Result::Ok(start == WASM_MAGIC || file.metadata()?.len() >= PROVIDED_BYTES_MIN)
        };
        blocking(examine).await.unwrap_or(false)
    }
}
