//! One simulated node: the state that survives a crash, and the running process.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use ed25519_dalek::SigningKey;
use fastrand::Rng;
use swarm_protocol::{DiskUsage, Event, Hash, Node, NodeId, Time};

use crate::virtual_time::checkpoints::SimCheckpointer;
use crate::virtual_time::clients::TASK_MEMORY_BYTES;
use crate::virtual_time::disk::SimDisk;
use crate::virtual_time::disk_space::AMPLE_CAPACITY_BYTES;
use crate::virtual_time::faults::INSTALLED_VERSION;
use crate::virtual_time::rounds::EffectsAwaitingDiskSync;
use crate::virtual_time::tasks::SimTaskSlots;

/// The number of queued core events at which the network layer stops accepting more.
const INBOX_EVENTS_MAX: usize = 2048;

/// A simulated machine. Its identity, disk and blobs survive crashes.
pub(crate) struct SimMachine {
    pub(crate) id: NodeId,
    pub(crate) key: SigningKey,
    pub(crate) slots: u32,
    /// The memory that the machine offers to tasks.
    pub(crate) memory_bytes: u64,
    /// A task takes its scripted time divided by this.
    pub(crate) speed: f64,
    /// The speed in the node's record.
    pub(crate) advertised_speed: f64,
    /// The memory in the node's record. If it is more than `memory_bytes`, it is as if tasks needed
    /// more than they declare.
    pub(crate) advertised_memory_bytes: u64,
    pub(crate) address: String,
    pub(crate) disk: SimDisk,
    /// The blobs that are durably stored on this machine.
    pub(crate) blobs: BTreeSet<Hash>,
    /// When each blob was last written or needed. Garbage collection spares a blob for a grace
    /// period after this time.
    pub(crate) claimed_at: BTreeMap<Hash, Time>,
    /// The most bytes of blobs that the machine downloads.
    pub(crate) capacity_bytes: u64,
    /// When the machine last tried to free space.
    pub(crate) evicted_at: Time,
    /// The blobs that users have pinned on this machine.
    pub(crate) pins: BTreeSet<Hash>,
    /// An earlier snapshot of the disk and blobs, for rollbacks and clones.
    pub(crate) snapshot: Option<SimulatedDiskSnapshot>,
    /// The number of times that the node has started. Events addressed to an earlier boot are
    /// dropped.
    pub(crate) boot: u64,
    /// The wall clock's offset from true time, in milliseconds. The protocol core never sees it.
    pub(crate) wall_clock_offset_ms: i64,
    /// Whether the machine was permanently removed, with its disk, and never starts again.
    pub(crate) is_decommissioned: bool,
    /// The protocol version of the installed software.
    pub(crate) protocol_version: u16,
    /// The running process, or `None` while the node is down.
    pub(crate) process: Option<SimProcess>,
}

/// A snapshot of a machine's durable state.
pub(crate) struct SimulatedDiskSnapshot {
    pub(crate) disk: SimDisk,
    pub(crate) blobs: BTreeSet<Hash>,
    pub(crate) pins: BTreeSet<Hash>,
}

impl SimMachine {
    pub(crate) fn new(index: usize, rng: &mut Rng, disk: SimDisk) -> Self {
        let key = SigningKey::from_bytes(&std::array::from_fn(|_| rng.u8(..)));
        let id = NodeId::from_bytes(key.verifying_key().to_bytes());
        let address = address_of(index);
        let slots = rng.u32(1..=4);
        Self {
            id,
            key,
            slots,
            memory_bytes: 1 << 30,
            speed: 1.0,
            advertised_speed: 1.0,
            advertised_memory_bytes: 1 << 30,
            address,
            disk,
            blobs: BTreeSet::new(),
            claimed_at: BTreeMap::new(),
            capacity_bytes: AMPLE_CAPACITY_BYTES,
            evicted_at: Time::ZERO,
            pins: BTreeSet::new(),
            snapshot: None,
            boot: 0,
            wall_clock_offset_ms: 0,
            is_decommissioned: false,
            protocol_version: INSTALLED_VERSION,
            process: None,
        }
    }

    /// Creates a second machine with the same identity from a disk snapshot.
    pub(crate) fn clone_from_snapshot(
        &self,
        index: usize,
        SimulatedDiskSnapshot { disk, blobs, pins }: SimulatedDiskSnapshot,
    ) -> Self {
        let id = self.id;
        let key = self.key.clone();
        let slots = self.slots;
        let address = address_of(index);
        let claimed_at = BTreeMap::new();
        let snapshot = None;
        let boot = 0;
        let wall_clock_offset_ms = 0;
        let is_decommissioned = false;
        let process = None;
        let protocol_version = self.protocol_version;
        Self {
            id,
            key,
            slots,
            memory_bytes: self.memory_bytes,
            speed: self.speed,
            advertised_speed: self.advertised_speed,
            advertised_memory_bytes: self.advertised_memory_bytes,
            address,
            disk,
            blobs,
            claimed_at,
            capacity_bytes: self.capacity_bytes,
            evicted_at: Time::ZERO,
            pins,
            snapshot,
            boot,
            wall_clock_offset_ms,
            is_decommissioned,
            protocol_version,
            process,
        }
    }

    /// The machine's wall clock time, in milliseconds since the Unix epoch.
    pub(crate) fn wall_clock_ms(&self, now: Time) -> u64 {
        (START_UNIX_MS + now.as_micros() / 1000).saturating_add_signed(self.wall_clock_offset_ms)
    }

    /// How many tasks the machine can run at once.
    pub(crate) fn concurrency(&self) -> u32 {
        let by_memory = self.memory_bytes / TASK_MEMORY_BYTES;
        by_memory.min(self.slots.into()) as u32
    }

    pub(crate) const fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// Whether the node is up and not suspended.
    pub(crate) fn is_responsive(&self) -> bool {
        self.process.as_ref().is_some_and(|process| !process.paused)
    }
}

fn address_of(index: usize) -> String {
    format!("/ip4/10.0.{}.{}/tcp/4001", index / 250, index % 250 + 1)
}

/// The wall clock time at the start of a simulation: a date in 2026.
const START_UNIX_MS: u64 = 1_790_000_000_000;

/// A process's monotonic clock, which is reset on every start.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SimMonotonicClock {
    /// The virtual time at which the process started.
    pub(crate) origin: Time,
    /// A constant offset, so that no two nodes agree on the time.
    pub(crate) skew: Duration,
    /// How much too fast the clock runs, in parts per million.
    pub(crate) drift_ppm: i64,
}

impl SimMonotonicClock {
    /// The clock's reading at virtual time `now`.
    fn read_at(&self, now: Time) -> Time {
        let since = now.since(self.origin).as_micros() as u64;
        Time::ZERO + self.skew + Duration::from_micros(apply_drift(since, self.drift_ppm))
    }

    /// The virtual time at which the clock reads `local`, but no earlier than `now`.
    fn virtual_time_of(&self, now: Time, local: Time) -> Time {
        let wait = local.since(self.read_at(now)).as_micros() as u64;
        now + Duration::from_micros(apply_drift(wait, -self.drift_ppm))
    }
}

/// Scales a number of microseconds by a clock drift in parts per million.
fn apply_drift(micros: u64, ppm: i64) -> u64 {
    micros.saturating_add_signed(micros as i64 / 1000 * ppm / 1000)
}

/// The state of the `slow-reader` fault, under which a process handles one event at a time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SlowReader {
    /// The interval between two events.
    pub(crate) interval: Duration,
    /// When the next event may be processed.
    pub(crate) next_at: Time,
    /// The number of queued messages from one peer at which that peer closes the link.
    pub(crate) queue_capacity: usize,
}

/// The volatile state of a simulated node's process, which a crash discards.
pub(crate) struct SimProcess {
    pub(crate) core: Node,
    clock: SimMonotonicClock,
    /// Whether the process is suspended: events queue up, and it does not respond to peers.
    pub(crate) paused: bool,
    /// Whether the event loop is stalled while the network layer keeps running.
    pub(crate) stalled: bool,
    /// Whether the node was asked to drain.
    pub(crate) draining: bool,
    /// Set while the `slow-reader` fault throttles this process.
    pub(crate) slow_reader: Option<SlowReader>,
    /// Events that the core has not processed yet.
    pub(crate) inbox: VecDeque<Event>,
    /// Queued effects of the core, such as outgoing messages, that wait until the related disk
    /// writes are synced.
    pub(crate) rounds: EffectsAwaitingDiskSync,
    /// Whether a disk sync completed while the process was suspended or stalled.
    pub(crate) has_unhandled_sync: bool,
    /// The time of the earliest scheduled tick.
    pub(crate) tick_at: Option<Time>,
    pub(crate) slots: SimTaskSlots,
    pub(crate) checkpointer: SimCheckpointer,
    /// The disk usage that the core was last told.
    pub(crate) reported_usage: DiskUsage,
    /// The blobs of the core's fetches that have neither ended nor been cancelled, by fetch number.
    pub(crate) fetches: BTreeMap<u64, Vec<Hash>>,
    /// A hash of each peer's stored addresses, to skip redundant writes.
    pub(crate) address_hashes: HashMap<NodeId, u64>,
}

impl SimProcess {
    pub(crate) const fn started_at(&self) -> Time {
        self.clock.origin
    }

    /// Converts virtual time to the process's local time.
    pub(crate) fn local_time(&self, now: Time) -> Time {
        self.clock.read_at(now)
    }

    /// Converts the process's local time to virtual time, returning no earlier than `now`.
    pub(crate) fn virtual_time_of(&self, now: Time, local: Time) -> Time {
        self.clock.virtual_time_of(now, local)
    }

    /// The number of events that the process may handle now: `limit`, unless it is a slow reader.
    pub(crate) fn take_event_budget(&mut self, now: Time, limit: usize) -> usize {
        let Some(slow_reader) = &mut self.slow_reader else {
            return limit;
        };
        if now < slow_reader.next_at || self.inbox.is_empty() {
            return 0;
        }
        slow_reader.next_at = now + slow_reader.interval;
        1
    }

    /// Whether the process handles no events because it is suspended or stalled.
    pub(crate) const fn is_frozen(&self) -> bool {
        self.paused || self.stalled
    }

    /// Whether the core's inbox is so long that the network layer accepts no more events.
    pub(crate) fn is_inbox_full(&self) -> bool {
        self.inbox.len() >= INBOX_EVENTS_MAX
    }

    /// The number of queued messages from this peer.
    pub(crate) fn queued_messages_from(&self, peer: NodeId) -> usize {
        self.inbox
            .iter()
            .filter(|event| matches!(event, Event::Received { from, .. } if *from == peer))
            .count()
    }

    pub(crate) fn new(
        core: Node,
        clock: SimMonotonicClock,
        slots: u32,
        reported_usage: DiskUsage,
    ) -> Self {
        Self {
            core,
            clock,
            paused: false,
            stalled: false,
            draining: false,
            slow_reader: None,
            inbox: VecDeque::new(),
            rounds: EffectsAwaitingDiskSync::default(),
            has_unhandled_sync: false,
            tick_at: None,
            slots: SimTaskSlots::new(slots as usize),
            checkpointer: SimCheckpointer::default(),
            reported_usage,
            fetches: BTreeMap::new(),
            address_hashes: HashMap::new(),
        }
    }
}
