//! Bandwidth: machines have unequal rates, transfers share them, and messages wait behind blobs.
//!
//! A machine's uplink and downlink are FIFO queues that drain at its rate, and so is each direction
//! between two machines, at the lower of their rates. A blob arrives when it has passed all three. A
//! message waits for the bytes ahead of it on its link, but at most for the queue's capacity.
//!
//! Invariant: this module draws from no shared RNG, so a seed's other random choices are the same
//! with and without slow links.
//!
//! See also: `network` for latency and per-message faults; `transfers` for which blobs a node
//! fetches.

use std::collections::BTreeMap;
use std::time::Duration;

use swarm_protocol::{Event, Hash, Message, NodeId, Time, codec};

use crate::virtual_time::faults::{EnabledFaults, FaultKind};
use crate::virtual_time::random;
use crate::virtual_time::scenario::SimScenario;
use crate::virtual_time::transfers::DownloadProgress;
use crate::virtual_time::world::{SimEvent, SimWorld};

/// Possible machine bandwidths in bytes per second: 20, 100 and 1,000 Mbit/s.
const BYTES_PER_SECOND: [u64; 4] = [2_500_000, 12_500_000, 12_500_000, 125_000_000];
/// The same with slow links: 1, 4, 20 and 100 Mbit/s.
const SLOW_BYTES_PER_SECOND: [u64; 4] = [125_000, 500_000, 2_500_000, 12_500_000];
/// A link queue's capacity, expressed as time to drain. It matches the send window of a real node.
const QUEUE_MS: u64 = 300;
/// Possible capacities with slow links.
const SLOW_QUEUE_MS: [u64; 4] = [QUEUE_MS, 2_000, 4_000, 8_000];
/// How often the protocol core is notified that blob bytes are arriving.
const REPORT_INTERVAL: Duration = Duration::from_millis(400);

/// The queues and transfers of a run with limited bandwidth.
#[derive(Default)]
pub(crate) struct BandwidthSimulator {
    seed: u64,
    /// The rates from which each machine's is chosen, in bytes per second.
    rates: Vec<u64>,
    queue_max: Duration,
    /// Whether messages take time according to their size. Encoding them all is expensive.
    has_sized_messages: bool,
    /// Link queues, keyed by (sender, receiver).
    queues: BTreeMap<(usize, usize), SimLinkSendQueue>,
    /// When each machine's uplink is idle again.
    uplinks: BTreeMap<usize, Time>,
    downlinks: BTreeMap<usize, Time>,
    /// Blob transfers in progress, keyed by (receiver, blob).
    transfers: BTreeMap<(usize, Hash), SimulatedBlobTransfer>,
}

#[derive(Default)]
struct SimLinkSendQueue {
    /// When all queued bytes will have been sent.
    empty_at: Time,
    /// Whether a [`SimEvent::BytesArrive`] is scheduled for this queue.
    is_report_scheduled: bool,
}

#[derive(Clone, Copy)]
struct SimulatedBlobTransfer {
    source: usize,
    complete_at: Time,
}

/// When the queues that a blob passes would be empty again.
struct TransferSchedule {
    uplink: Time,
    downlink: Time,
    complete_at: Time,
}

impl BandwidthSimulator {
    pub(crate) fn for_run(scenario: &SimScenario, faults: &EnabledFaults) -> Self {
        let seed = random::fork(scenario.seed, "slow links").u64(..);
        // `wipe-after-ack` requires a network that delays no message.
        let may_delay = !faults.is_enabled(FaultKind::WipeAfterAck);
        let (rates, queue_ms) = match (may_delay, scenario.slow_links) {
            (true, true) => (SLOW_BYTES_PER_SECOND, choose(&SLOW_QUEUE_MS, seed)),
            (true, false) => (BYTES_PER_SECOND, QUEUE_MS),
            (false, _) => (BYTES_PER_SECOND, 0),
        };
        Self {
            seed,
            rates: rates.into(),
            queue_max: Duration::from_millis(queue_ms),
            has_sized_messages: may_delay && scenario.slow_links,
            ..Self::default()
        }
    }

    /// Gives all machines the same rate.
    pub(crate) fn uniform(bytes_per_second: u64) -> Self {
        Self {
            rates: vec![bytes_per_second],
            queue_max: Duration::from_millis(QUEUE_MS),
            ..Self::default()
        }
    }

    /// Queues a message on the link from `from` to `to`, and returns the simulated time at which
    /// its transmission ends.
    pub(crate) fn send_message(
        &mut self,
        now: Time,
        from: usize,
        to: usize,
        message: &Message,
    ) -> Time {
        if !self.has_sized_messages {
            return self.link_empty_at(now, from, to).min(now + self.queue_max);
        }
        let bytes = codec::encode(message).len() as u64;
        let duration = self.duration(from, bytes).max(self.duration(to, bytes));
        let sent_at = self.link_empty_at(now, from, to) + duration;
        self.queues.entry((from, to)).or_default().empty_at = sent_at;
        sent_at.min(now + self.queue_max + duration)
    }

    fn link_empty_at(&self, now: Time, from: usize, to: usize) -> Time {
        let queue = self.queues.get(&(from, to));
        queue.map_or(now, |queue| queue.empty_at.max(now))
    }

    /// The time that a machine takes to send or receive this many bytes.
    fn duration(&self, machine: usize, bytes: u64) -> Duration {
        let rate = choose(&self.rates, self.seed ^ random::mix(machine as u64));
        Duration::from_micros(bytes * 1_000_000 / rate)
    }

    fn schedule(&self, now: Time, from: usize, to: usize, bytes: u64) -> TransferSchedule {
        let idle_at = |links: &BTreeMap<usize, Time>, machine| {
            links.get(&machine).map_or(now, |at: &Time| now.max(*at))
        };
        let (sending, receiving) = (self.duration(from, bytes), self.duration(to, bytes));
        let uplink = idle_at(&self.uplinks, from) + sending;
        let downlink = idle_at(&self.downlinks, to) + receiving;
        let link = self.link_empty_at(now, from, to) + sending.max(receiving);
        TransferSchedule {
            uplink,
            downlink,
            complete_at: link.max(uplink).max(downlink),
        }
    }

    /// Starts a transfer from the source that completes it first.
    fn start_transfer(
        &mut self,
        now: Time,
        sources: &[usize],
        to: usize,
        (blob, bytes): (Hash, u64),
    ) -> Option<SimulatedBlobTransfer> {
        let schedules = sources
            .iter()
            .map(|source| (*source, self.schedule(now, *source, to, bytes)));
        let (source, schedule) = schedules.min_by_key(|(_, it)| it.complete_at)?;
        let complete_at = schedule.complete_at;
        self.uplinks.insert(source, schedule.uplink);
        self.downlinks.insert(to, schedule.downlink);
        self.queues.entry((source, to)).or_default().empty_at = complete_at;
        let transfer = SimulatedBlobTransfer {
            source,
            complete_at,
        };
        self.transfers.insert((to, blob), transfer);
        Some(transfer)
    }
}

/// Picks an element deterministically by hashing `number`.
fn choose(elements: &[u64], number: u64) -> u64 {
    elements[(random::mix(number) % elements.len() as u64) as usize]
}

impl SimWorld {
    /// Starts or continues the transfer of a blob that a node lacks. It comes from `origin` only if
    /// no other machine has it, and restarts if its source is lost.
    pub(crate) fn transfer_blob(
        &mut self,
        to: usize,
        blob: Hash,
        origin: Option<NodeId>,
    ) -> DownloadProgress {
        if let Some(progress) = self.continue_transfer(to, blob) {
            return progress;
        }
        let mut sources: Vec<_> = (0..self.machines.len())
            .filter(|source| self.can_download(to, *source, &blob))
            .collect();
        if sources.len() > 1 {
            sources.retain(|source| Some(self.machines[*source].id) != origin);
        }
        let (now, bytes) = (self.now(), self.blob_size(&blob));
        let Some(links) = self.bandwidth.as_mut().filter(|_| bytes > 0) else {
            return match sources.is_empty() {
                true => DownloadProgress::Stalled,
                false => DownloadProgress::Complete,
            };
        };
        let Some(SimulatedBlobTransfer {
            source,
            complete_at,
        }) = links.start_transfer(now, &sources, to, (blob, bytes))
        else {
            return DownloadProgress::Stalled;
        };
        let queue = links.queues.entry((source, to)).or_default();
        if !std::mem::replace(&mut queue.is_report_scheduled, true) {
            self.schedule_after(REPORT_INTERVAL, SimEvent::BytesArrive { from: source, to });
        }
        if let Some(traffic) = &mut self.data_traffic {
            traffic.nodes[source].blob_bytes_sent += bytes;
            traffic.nodes[to].blob_bytes_received += bytes;
        }
        self.counts.increment("blob transferred");
        self.trace_node(
            to,
            format_args!("receives {blob} ({bytes} bytes) from n{source} until {complete_at}"),
        );
        DownloadProgress::TransferringUntil(complete_at)
    }

    /// The state of a transfer that has begun, unless its source is lost.
    fn continue_transfer(&mut self, to: usize, blob: Hash) -> Option<DownloadProgress> {
        let transfer = *self.bandwidth.as_ref()?.transfers.get(&(to, blob))?;
        let has_source = self.can_download(to, transfer.source, &blob);
        if has_source && transfer.complete_at > self.now() {
            return Some(DownloadProgress::TransferringUntil(transfer.complete_at));
        }
        self.bandwidth.as_mut()?.transfers.remove(&(to, blob));
        has_source.then_some(DownloadProgress::Complete)
    }

    /// Notifies the receiver's protocol core that blob bytes are arriving, and repeats while any
    /// are queued.
    pub(crate) fn on_bytes_arrive(&mut self, from: usize, to: usize) {
        let now = self.now();
        let Some(queue) = self
            .bandwidth
            .as_mut()
            .and_then(|links| links.queues.get_mut(&(from, to)))
        else {
            return;
        };
        queue.is_report_scheduled = queue.empty_at > now;
        if queue.is_report_scheduled {
            self.schedule_after(REPORT_INTERVAL, SimEvent::BytesArrive { from, to });
        }
        let is_linked = self
            .network
            .open_link(to, from)
            .is_some_and(|link| self.network.open_link(from, to) == Some(link));
        // Skip the notification while the receiver is frozen or reading slowly. A real node
        // generates these notifications on its own timer ticks, so they do not queue up while it
        // lags.
        let keeps_up = self.machines[to]
            .process
            .as_ref()
            .is_some_and(|it| !it.is_frozen() && it.slow_reader.is_none());
        if is_linked
            && keeps_up
            && self.machines[from].is_responsive()
            && self.network.can_connect(from, to)
        {
            self.deliver_event(
                to,
                self.machines[to].boot,
                Event::BytesReceived(self.machines[from].id),
            );
        }
    }
}
