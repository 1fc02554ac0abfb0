//! Disk faults: lost and torn writes after a crash; slow, full and unreadable disks; wiped disks
//! and rollbacks to old snapshots.
//!
//! Invariant: a disk is only wiped while everything that its node received or sent is also on
//! another running node, because two replicas tolerate the loss of only one. The simulator inspects
//! node state to decide this; the invariant checkers never do.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_protocol::lattice::TerminalTaskState;
use swarm_protocol::{Event, Hash, JobId, Message, Node, ShardId};
use swarm_store::StoreError;

use crate::virtual_time::faults::FaultKind;
use crate::virtual_time::garbage_collection::CacheRetention;
use crate::virtual_time::history::{SimObservation, segment_in_message};
use crate::virtual_time::machine::{SimMachine, SimulatedDiskSnapshot};
use crate::virtual_time::random;
use crate::virtual_time::world::{SimEvent, SimWorld};

/// Latency of a normal disk sync, in microseconds.
const SYNC_US: std::ops::RangeInclusive<u64> = 300..=5000;
/// Latency of a slow disk sync, in milliseconds.
const SLOW_SYNC_MS: std::ops::RangeInclusive<u64> = 5..=500;
/// One in this many slow syncs is very slow.
const VERY_SLOW_SYNC_ONE_IN: u32 = 50;
/// Latency of a very slow disk sync, in milliseconds.
const VERY_SLOW_SYNC_MS: std::ops::RangeInclusive<u64> = 500..=3000;
/// Fraction of syncs that are slow when the `slow-sync` fault is enabled.
const SLOW_SYNCS_PER_MILLE: u32 = 50;
/// Fraction of crashes that lose or tear unsynced writes when the respective fault is enabled.
const LOSSY_CRASHES_PER_MILLE: u32 = 600;
/// How long a disk stays full, in milliseconds.
const FULL_MS: std::ops::RangeInclusive<u64> = 500..=10_000;
/// Fraction of node startups that hit a read error when the `read-error` fault is enabled.
const READ_ERRORS_PER_MILLE: u32 = 400;
/// Delay before restarting a node that stopped or failed to start because of its disk.
const RESTART_DELAY_MS: std::ops::RangeInclusive<u64> = 200..=3000;
/// Delay before restarting a node whose disk was replaced.
const REPLACEMENT_DELAY_MS: std::ops::RangeInclusive<u64> = 50..=8000;
/// How often to retry a wipe or rollback while no disk can safely be lost.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl SimWorld {
    /// Draws the latency of a disk sync that starts now.
    pub(crate) fn draw_sync_latency(&mut self) -> Duration {
        if let Some(latency) = self.fixed_sync_latency {
            return latency;
        }
        if !self.faults.is_enabled(FaultKind::SlowSync)
            || !random::chance(self.fault_rng(FaultKind::SlowSync), SLOW_SYNCS_PER_MILLE)
        {
            return random::micros(&mut self.timing_rng, SYNC_US);
        }
        self.counts.record_fault(FaultKind::SlowSync);
        if self
            .fault_rng(FaultKind::SlowSync)
            .u32(..VERY_SLOW_SYNC_ONE_IN)
            > 0
        {
            return random::millis(self.fault_rng(FaultKind::SlowSync), SLOW_SYNC_MS);
        }
        // This sync takes so long that peers may declare the node dead.
        self.observe(&SimObservation::Disrupted);
        random::millis(self.fault_rng(FaultKind::SlowSync), VERY_SLOW_SYNC_MS)
    }

    /// Draws how many unsynced batches survive a process crash. All do, unless the whole machine
    /// goes down.
    pub(crate) fn draw_surviving_batches(&mut self, node: usize) -> usize {
        let unsynced = self.machines[node].disk.unsynced_batches();
        if unsynced == 0 {
            return 0;
        }
        if self.faults.is_enabled(FaultKind::TornWrite)
            && random::chance(
                self.fault_rng(FaultKind::TornWrite),
                LOSSY_CRASHES_PER_MILLE,
            )
        {
            self.counts.record_fault(FaultKind::TornWrite);
            return self.fault_rng(FaultKind::TornWrite).usize(..unsynced);
        }
        if self.faults.is_enabled(FaultKind::LostWrites)
            && random::chance(
                self.fault_rng(FaultKind::LostWrites),
                LOSSY_CRASHES_PER_MILLE,
            )
        {
            self.counts.record_fault(FaultKind::LostWrites);
            return 0;
        }
        unsynced
    }

    // ---- Full disks

    pub(crate) fn inject_full_disk(&mut self) {
        let Some(node) = self.pick_node(FaultKind::FullDisk, |_| true) else {
            return;
        };
        let wait = random::millis(self.fault_rng(FaultKind::FullDisk), FULL_MS);
        self.trace_node(node, format_args!("has a full disk for {wait:?}"));
        self.machines[node].disk.set_full(true);
        self.schedule_after(wait, SimEvent::ClearFullDisk { node });
    }

    /// Stops a node whose sync failed on a full disk, and schedules its restart.
    pub(crate) fn stop_on_full_disk(&mut self, node: usize) {
        self.trace_node(node, format_args!("stops: its disk is full"));
        self.counts.record_fault(FaultKind::FullDisk);
        // After a failed sync, any prefix of the unsynced batches may be on disk.
        let unsynced = self.machines[node].disk.unsynced_batches();
        let rng = self.fault_rng(FaultKind::FullDisk);
        let survivors = rng.usize(..=unsynced);
        let wait = random::millis(rng, RESTART_DELAY_MS);
        self.crash(node, survivors);
        self.schedule_after(wait, SimEvent::Restart { node });
    }

    pub(crate) fn clear_full_disk(&mut self, node: usize) {
        self.machines[node].disk.set_full(false);
    }

    // ---- Read errors

    /// Randomly makes the disk of a starting node unreadable for this startup.
    pub(crate) fn maybe_inject_read_error(&mut self, node: usize) {
        let unreadable = self.faults.is_enabled(FaultKind::ReadError)
            && random::chance(self.fault_rng(FaultKind::ReadError), READ_ERRORS_PER_MILLE);
        self.machines[node].disk.set_unreadable(unreadable);
    }

    /// Aborts the startup of a node that cannot read its records, and schedules a retry.
    pub(crate) fn fail_startup(&mut self, node: usize, error: &StoreError) {
        self.trace_node(node, format_args!("fails to start: {error}"));
        self.counts.record_fault(FaultKind::ReadError);
        // If this is the bootstrap node, the others cannot find each other meanwhile.
        self.observe(&SimObservation::Disrupted);
        let wait = random::millis(self.fault_rng(FaultKind::ReadError), RESTART_DELAY_MS);
        self.schedule_after(wait, SimEvent::Restart { node });
    }

    // ---- Wipes and rollbacks

    /// Wipes the disk of a node whose data is fully replicated, retrying until there is such a
    /// node.
    pub(crate) fn inject_wipe(&mut self) {
        let Some(node) = self.pick_fully_replicated_node(FaultKind::Wipe) else {
            return self.schedule_after(RETRY_INTERVAL, SimEvent::RetryFault(FaultKind::Wipe));
        };
        self.trace_node(node, format_args!("loses its disk"));
        self.wipe_disk(node, FaultKind::Wipe);
    }

    /// Crashes a node and restarts it later with an empty disk.
    pub(crate) fn wipe_disk(&mut self, node: usize, fault: FaultKind) {
        let disk = self.machines[node].disk.empty_like();
        let empty = SimulatedDiskSnapshot {
            disk,
            blobs: BTreeSet::new(),
            pins: BTreeSet::new(),
        };
        self.replace_disk(node, fault, empty);
    }

    /// Either snapshots a disk, or rolls a node back to its snapshot as soon as its data is fully
    /// replicated.
    pub(crate) fn inject_disk_rollback(&mut self) {
        let with_snapshot = (0..self.machines.len())
            .filter(|node| self.machines[*node].snapshot.is_some())
            .collect::<Vec<_>>();
        if with_snapshot.is_empty() || self.fault_rng(FaultKind::OldDisk).bool() {
            return self.snapshot_random_disk();
        }
        let has_snapshot = |node: &usize| with_snapshot.contains(node);
        let candidates: Vec<_> = (0..self.machines.len())
            .filter(has_snapshot)
            .filter(|node| self.is_fully_replicated(*node))
            .collect();
        let Some(node) = random::pick(self.fault_rng(FaultKind::OldDisk), &candidates) else {
            return self.schedule_after(RETRY_INTERVAL, SimEvent::RetryFault(FaultKind::OldDisk));
        };
        let Some(snapshot) = self.machines[node].snapshot.take() else {
            return;
        };
        self.trace_node(node, format_args!("is rolled back to an old disk snapshot"));
        self.replace_disk(node, FaultKind::OldDisk, snapshot);
    }

    fn snapshot_random_disk(&mut self) {
        let Some(node) = self.pick_node(FaultKind::OldDisk, SimMachine::is_up) else {
            return;
        };
        self.trace_node(node, format_args!("has a disk snapshot taken"));
        let machine = &mut self.machines[node];
        let disk = machine.disk.synced_copy();
        let blobs = machine.blobs.clone();
        let pins = machine.pins.clone();
        machine.snapshot = Some(SimulatedDiskSnapshot { disk, blobs, pins });
    }

    fn replace_disk(
        &mut self,
        node: usize,
        fault: FaultKind,
        SimulatedDiskSnapshot { disk, blobs, pins }: SimulatedDiskSnapshot,
    ) {
        self.counts.record_fault(fault);
        let survivors = self.machines[node].disk.unsynced_batches();
        self.crash(node, survivors);
        let machine = &mut self.machines[node];
        (machine.disk, machine.pins) = (disk, pins);
        let id = machine.id;
        self.observe(&SimObservation::StateLost { node: id });
        self.replace_blobs(node, blobs);
        let wait = random::millis(self.fault_rng(fault), REPLACEMENT_DELAY_MS);
        self.schedule_after(wait, SimEvent::Restart { node });
    }

    /// Gives a stopped machine other blobs, as a new disk does.
    pub(crate) fn replace_blobs(&mut self, node: usize, blobs: BTreeSet<Hash>) {
        let machine = &mut self.machines[node];
        machine.blobs.clear();
        let id = machine.id;
        // The invariant checkers cannot tell two machines with one identity apart.
        if !self.clones.contains_key(&id) {
            self.observe(&SimObservation::BlobsLost { node: id });
        }
        self.store_blobs(node, blobs);
    }

    fn pick_fully_replicated_node(&mut self, fault: FaultKind) -> Option<usize> {
        let candidates: Vec<_> = (0..self.machines.len())
            .filter(|node| self.is_fully_replicated(*node))
            .collect();
        random::pick(self.fault_rng(fault), &candidates)
    }

    /// Remembers the output blobs of the finished tasks in a replication message, because these
    /// must never be lost. Outputs of results that were not replicated yet may be lost.
    pub(crate) fn track_recorded_blobs(&mut self, message: &Message) {
        let ended = segment_in_message(message)
            .into_iter()
            .flat_map(|(_, spans)| spans)
            .filter_map(|span| span.state.terminal.as_ref());
        for end in ended {
            if let TerminalTaskState::Done(results) | TerminalTaskState::Exhausted(results) = end {
                self.recorded_blobs.extend(results.outcome().blobs());
            }
        }
    }

    /// Whether the node is up and all of its data is durable on other running, non-draining nodes.
    pub(crate) fn is_fully_replicated(&self, node: usize) -> bool {
        // Temporary nodes cannot return the roster to a swarm that has lost all its other disks.
        let is_only_permanent = node == 0 && self.is_temporary(1);
        self.machines[node].is_up()
            && !is_only_permanent
            && self.find_unreplicated_data(node).is_none()
            && !self.has_only_tombstone(node)
            && !self.has_unhandled_fetch()
    }

    /// Whether a suspended node has yet to learn that a fetch has ended. Its copies look durable, but
    /// it has not recorded them, and would drop them after a crash.
    fn has_unhandled_fetch(&self) -> bool {
        let processes = self.machines.iter().flat_map(|it| &it.process);
        let mut events = processes.flat_map(|it| &it.inbox);
        events.any(|it| matches!(it, Event::Fetched { .. }))
    }

    /// Whether a job that another running node still knows has expired only on this node. Its
    /// results and inputs are gone then, so without the tombstone it could neither finish nor expire.
    fn has_only_tombstone(&self, node: usize) -> bool {
        let core_of = |node: usize| Some(&self.machines[node].process.as_ref()?.core);
        let others = || {
            (0..self.machines.len())
                .filter(|other| *other != node)
                .filter_map(core_of)
        };
        self.clients.short_lived.iter().any(|job| {
            core_of(node).is_some_and(|core| core.has_expired(*job))
                && !others().any(|other| other.has_expired(*job))
                && others().any(|other| other.job_status(*job).is_some())
        })
    }

    /// Describes some data of this node that is not durable on any other running, non-draining
    /// node.
    pub(crate) fn find_unreplicated_data(&self, node: usize) -> Option<String> {
        let core = &self.machines[node].process.as_ref()?.core;
        let is_active = |other: &usize| {
            self.machines[*other]
                .process
                .as_ref()
                .is_some_and(|it| !it.draining)
        };
        let others: Vec<_> = (0..self.machines.len())
            .filter(|other| *other != node && is_active(other) && !self.is_temporary(*other))
            .collect();
        // Skip cores that are syncing, since their state may not be durable yet.
        let processes = others
            .iter()
            .filter_map(|other| self.machines[*other].process.as_ref());
        let cores: Vec<_> = processes
            .filter(|it| it.rounds.is_empty())
            .map(|it| &it.core)
            .collect();
        let stop_of = |core: &Node, job| core.job_status(job).map(|status| status.stop);
        // A job that has expired on one of the other nodes needs no replica.
        let is_unexpired = |job: &&JobId| !cores.iter().any(|other| other.has_expired(**job));
        // Check the newest jobs first, since they are the most likely to be unreplicated.
        let jobs: Vec<_> = self
            .clients
            .submitted
            .iter()
            .chain(&self.clients.short_lived)
            .rev()
            .filter(is_unexpired)
            .collect();
        for job in jobs.iter().copied() {
            let Some(stop) = stop_of(core, *job) else {
                continue;
            };
            if !cores.iter().any(|other| stop_of(other, *job) >= Some(stop)) {
                return Some(format!("job {job:?}, stopped: {stop:?}"));
            }
            let is_unreplicated = |shard: &ShardId| {
                !cores
                    .iter()
                    .any(|other| other.has_all_facts_of(core, *shard))
            };
            if let Some(shard) = self.shards_of(*job).into_iter().find(is_unreplicated) {
                return Some(format!("facts of {shard:?}"));
            }
        }
        let is_unstopped = |job: &&JobId| stop_of(core, **job) == Some(None);
        let unstopped = jobs.into_iter().filter(is_unstopped);
        let metadata = unstopped.flat_map(|job| self.expand_blob_list(self.jobs[job].0.blobs));
        let mut needed = metadata
            .chain(self.inputs_owed_to_users())
            .chain(self.recorded_blobs.iter().copied())
            .filter(|blob| self.machines[node].blobs.contains(blob));
        // A copy counts only if its node knows that the blob is in use. Otherwise it may be evicted.
        let copies: BTreeSet<_> = others
            .iter()
            .flat_map(|it| self.durable_blobs(*it))
            .collect();
        let in_use = |it: &usize| self.blobs_in_use(*it, CacheRetention::Evict);
        let in_use: BTreeSet<_> = others.iter().chain([&node]).flat_map(in_use).collect();
        needed
            .find(|blob| !copies.contains(blob) && in_use.contains(blob))
            .map(|blob| format!("blob {blob}"))
    }

    /// The blobs that a node keeps, except for those of incomplete fetches, which it may drop if the
    /// rest does not arrive.
    fn durable_blobs(&self, node: usize) -> BTreeSet<Hash> {
        let machine = &self.machines[node];
        let fetches = machine.process.iter().flat_map(|it| it.fetches.values());
        let incomplete =
            fetches.filter(|wanted| !wanted.iter().all(|it| machine.blobs.contains(it)));
        let mut durable = self.kept_blobs(node);
        for blob in incomplete.flatten() {
            durable.remove(blob);
        }
        durable
    }

    /// The bundled blobs that jobs need which are acknowledged, or may be at any moment.
    fn inputs_owed_to_users(&self) -> impl Iterator<Item = Hash> + '_ {
        let jobs = self.auditor.history().jobs.iter();
        let owed = jobs.filter(|(id, job)| {
            let is_generation = job.spec.options.origin.is_some();
            job.acknowledged.is_some() || is_generation || self.clients.is_submit_pending(**id)
        });
        owed.flat_map(|(_, job)| job.possibly_needed_inputs().map(|(_, blob)| blob))
    }
}
