//! Bandwidth limits for blob transfers, in total and per peer.
//!
//! Invariants: without a configured limit, transfers never wait. Waiting transfers are served in
//! FIFO order.
//!
//! See also: `priority` decides whether a background transfer may proceed at all.

use std::collections::HashMap;
use std::num::NonZeroU64;
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::time::Duration;

use leaky_bucket::RateLimiter;
use parking_lot::Mutex;
use swarm_protocol::NodeId;

use super::priority::{ImmediateTraffic, TransferPriorityGate};

/// How often a token bucket is refilled: often enough for data to flow evenly.
const REFILL_INTERVAL: Duration = Duration::from_millis(10);
/// The minimum capacity of a token bucket, which is the burst allowed after an idle period.
const BURST_BYTES_MIN: usize = 256 << 10;
/// The bounds on how many bytes a transfer acquires from the rate limiter at a time. The target is
/// 20 ms worth of data, so that each transfer progresses every few seconds even if a hundred share
/// a slow connection. A peer that receives nothing for longer times out.
const CHUNK_BYTES: RangeInclusive<usize> = 256..=64 << 10;
const CHUNKS_PER_SECOND: u64 = 50;

/// A bandwidth limit in bytes per second, or `None` for unlimited.
pub(super) type ByteRate = Option<NonZeroU64>;

/// Transfers queue at the mutex, so that the rate limiter never has more than one waiter. In
/// `leaky-bucket` 1.1.2, a second waiter that is polled just as it gets its tokens stays in an
/// intrusive list after it has been freed.
type TokenBucket = tokio::sync::Mutex<RateLimiter>;

/// The bandwidth limits for either uploads or downloads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BandwidthLimits {
    /// The limit for all peers combined, in bytes per second.
    pub total: ByteRate,
    /// The limit for each individual peer, in bytes per second.
    pub per_peer: ByteRate,
}

/// The total and per-peer rate limiters for either uploads or downloads.
#[derive(Debug, Default)]
pub(in crate::network) struct BandwidthLimiter {
    rates: BandwidthLimits,
    total: Option<Arc<TokenBucket>>,
    /// The rate limiters of peers with an active transfer.
    peers: Mutex<HashMap<NodeId, Weak<TokenBucket>>>,
    immediate_traffic: Arc<ImmediateTraffic>,
}

/// The rate limiters that apply to one blob transfer.
#[derive(Debug)]
pub(in crate::network) struct TransferLimiter {
    total: Option<Arc<TokenBucket>>,
    peer_bucket: Option<Arc<TokenBucket>>,
    chunk_bytes: usize,
    pub(super) gate: TransferPriorityGate,
}

impl BandwidthLimiter {
    pub(in crate::network) fn new(rates: BandwidthLimits) -> Self {
        Self {
            rates,
            total: rates.total.map(bucket),
            peers: Mutex::default(),
            immediate_traffic: Arc::default(),
        }
    }

    pub(in crate::network) fn for_peer(&self, peer: NodeId) -> TransferLimiter {
        let BandwidthLimits { total, per_peer } = self.rates;
        let peer_bucket = per_peer.map(|rate| self.bucket_of(peer, rate));
        let chunk_bytes = chunk_bytes_for(total.into_iter().chain(per_peer).min());
        TransferLimiter {
            total: self.total.clone(),
            peer_bucket,
            chunk_bytes,
            gate: self.immediate_traffic.new_gate(),
        }
    }

    /// Waits until a background transfer that cannot yield halfway may start.
    pub(in crate::network) async fn wait_for_background_turn(&self) {
        self.immediate_traffic.wait_for_pause().await;
    }

    fn bucket_of(&self, peer: NodeId, rate: NonZeroU64) -> Arc<TokenBucket> {
        let mut peers = self.peers.lock();
        if let Some(known) = peers.get(&peer).and_then(Weak::upgrade) {
            return known;
        }
        peers.retain(|_, bucket| bucket.strong_count() > 0);
        let fresh = bucket(rate);
        peers.insert(peer, Arc::downgrade(&fresh));
        fresh
    }
}

impl TransferLimiter {
    pub(super) fn is_unlimited(&self) -> bool {
        self.total.is_none() && self.peer_bucket.is_none()
    }

    /// Splits a byte count into chunk sizes, so that concurrent transfers take turns at the rate
    /// limiter.
    pub(super) fn chunks(&self, bytes: usize) -> impl Iterator<Item = usize> + use<> {
        let chunk_bytes = if self.is_unlimited() {
            bytes.max(1)
        } else {
            self.chunk_bytes
        };
        (0..bytes)
            .step_by(chunk_bytes)
            .map(move |at| chunk_bytes.min(bytes - at))
    }

    /// Waits until the rate limits allow `bytes` more bytes to be transferred.
    pub(super) async fn throttle(&self, bytes: usize) {
        self.acquire(self.peer_bucket.as_ref(), bytes).await;
        self.acquire(self.total.as_ref(), bytes).await;
    }

    async fn acquire(&self, bucket: Option<&Arc<TokenBucket>>, bytes: usize) {
        for chunk_bytes in self.chunks(bytes) {
            if let Some(bucket) = bucket {
                bucket.lock().await.acquire(chunk_bytes).await;
            }
        }
    }
}

fn chunk_bytes_for(rate: ByteRate) -> usize {
    let chunk_bytes = rate.map_or(usize::MAX, |rate| {
        usize::try_from(rate.get() / CHUNKS_PER_SECOND).unwrap_or(usize::MAX)
    });
    chunk_bytes.clamp(*CHUNK_BYTES.start(), *CHUNK_BYTES.end())
}

fn bucket(rate: NonZeroU64) -> Arc<TokenBucket> {
    let per_refill = rate
        .get()
        .saturating_mul(REFILL_INTERVAL.as_millis() as u64)
        / 1000;
    let refill = usize::try_from(per_refill).unwrap_or(usize::MAX).max(1);
    let max = refill.saturating_mul(10).max(BURST_BYTES_MIN);
    Arc::new(TokenBucket::new(
        RateLimiter::builder()
            .interval(REFILL_INTERVAL)
            .refill(refill)
            .max(max)
            .initial(refill)
            .build(),
    ))
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use futures::FutureExt;
    use tokio::task::JoinSet;

    use super::*;

    fn rate(bytes: u64) -> ByteRate {
        NonZeroU64::new(bytes)
    }

    #[tokio::test]
    async fn per_peer_and_total_limits_are_enforced() {
        let anna = NodeId::from_bytes([1; 32]);
        let bert = NodeId::from_bytes([2; 32]);
        let limits = BandwidthLimiter::new(BandwidthLimits {
            total: None,
            per_peer: rate(10_000_000),
        });
        let one = limits.for_peer(anna);
        let two = limits.for_peer(anna);
        let started_at = Instant::now();
        tokio::join!(one.throttle(1_000_000), two.throttle(1_000_000));
        // This lower bound holds on any machine: only the initial burst can speed the transfer up.
        assert!(started_at.elapsed() >= Duration::from_millis(150));

        let limits = BandwidthLimiter::new(BandwidthLimits {
            total: rate(10_000_000),
            per_peer: None,
        });
        let one = limits.for_peer(anna);
        let two = limits.for_peer(bert);
        let started_at = Instant::now();
        tokio::join!(one.throttle(1_000_000), two.throttle(1_000_000));
        assert!(started_at.elapsed() >= Duration::from_millis(150));
    }

    /// A transfer is polled whenever its stream wakes it, which can coincide with its turn.
    #[tokio::test(flavor = "multi_thread")]
    async fn transfers_that_are_polled_without_a_wakeup_finish() {
        let limits = BandwidthLimiter::new(BandwidthLimits {
            total: rate(1_000_000),
            per_peer: None,
        });
        let mut transfers = JoinSet::new();
        for _ in 0..4 {
            let limiter = limits.for_peer(NodeId::from_bytes([1; 32]));
            transfers.spawn_blocking(move || {
                for _ in 0..100 {
                    let mut waiting = Box::pin(limiter.throttle(4000));
                    while waiting.as_mut().now_or_never().is_none() {}
                }
            });
        }
        transfers.join_all().await;
    }

    #[test]
    fn chunk_size_shrinks_with_the_rate_limit() {
        let limit_of = |total| {
            BandwidthLimiter::new(BandwidthLimits {
                total,
                per_peer: rate(1 << 40),
            })
            .for_peer(NodeId::from_bytes([1; 32]))
        };
        let chunks = |total, bytes| limit_of(total).chunks(bytes).collect::<Vec<_>>();
        assert_eq!(chunks(rate(50_000), 2400), [1000, 1000, 400]);
        assert_eq!(chunks(rate(1), 400), [256, 144]);
        assert_eq!(chunks(None, 100_000), [65_536, 34_464]);
        assert_eq!(
            BandwidthLimiter::new(BandwidthLimits::default())
                .for_peer(NodeId::from_bytes([1; 32]))
                .chunks(1 << 20)
                .collect::<Vec<_>>(),
            [1 << 20]
        );
    }

    #[tokio::test]
    async fn unlimited_transfer_never_waits() {
        let limit =
            BandwidthLimiter::new(BandwidthLimits::default()).for_peer(NodeId::from_bytes([1; 32]));
        assert!(limit.is_unlimited());
        limit.throttle(usize::MAX).await;
    }
}
