//! Graceful departures: nodes are asked to drain and leave once drained. Some leave permanently
//! with their disk, others return later.
//!
//! In some runs the drain timeout is short: queued tasks are released immediately and running ones
//! at the timeout, as on a real node.
//!
//! Invariants: only one node leaves at a time, and at least two nodes remain, including the
//! bootstrap node.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_protocol::{Event, LeaseId, TaskIndexRange, Time};

use crate::virtual_time::driver::known_peers;
use crate::virtual_time::faults::FaultKind;
use crate::virtual_time::history::SimObservation;
use crate::virtual_time::machine::{SimMachine, SimProcess};
use crate::virtual_time::random;
use crate::virtual_time::world::{SimEvent, SimWorld};

/// Delay between a node finishing its drain and its process exiting.
const EXIT_DELAY_MS: std::ops::RangeInclusive<u64> = 0..=1000;
/// Delay before a drained node returns, unless it left permanently.
const RETURN_DELAY_MS: std::ops::RangeInclusive<u64> = 200..=10_000;
/// Time that running tasks get to finish in runs with a short drain timeout.
const DRAIN_TIMEOUT_MS: std::ops::RangeInclusive<u64> = 0..=3000;
/// How often a draining node releases tasks. This repeats because grants may race with the start of
/// the drain.
const RELEASE_INTERVAL: Duration = Duration::from_millis(500);
/// The node that starting nodes dial. It never leaves permanently.
const BOOTSTRAP_NODE: usize = 0;
/// A node is only drained if at least this many others remain.
const REMAINING_NODES_MIN: usize = 2;

impl SimWorld {
    pub(crate) fn inject_drain(&mut self) {
        let is_draining = |machine: &SimMachine| {
            machine
                .process
                .as_ref()
                .is_some_and(|process| process.draining)
        };
        let enough_remain = self
            .machines
            .iter()
            .filter(|machine| !machine.is_decommissioned)
            .count()
            > REMAINING_NODES_MIN;
        if !enough_remain || !self.clones.is_empty() || self.machines.iter().any(is_draining) {
            return;
        }
        let cloned_ids: Vec<_> = self.clones.keys().copied().collect();
        let picked = self.pick_node(FaultKind::Drain, |it| {
            it.is_responsive() && !cloned_ids.contains(&it.id)
        });
        if let Some(node) = picked.filter(|it| self.can_do_without(*it)) {
            self.drain(node);
        }
    }

    /// Whether enough permanent nodes remain without this node.
    fn can_do_without(&self, node: usize) -> bool {
        let permanent = &self.machines[..self.temporary_nodes().start];
        let remaining = permanent.iter().filter(|it| !it.is_decommissioned).count();
        !self.scenario.temporary_nodes || self.is_temporary(node) || remaining > REMAINING_NODES_MIN
    }

    /// Asks a node to drain.
    pub(crate) fn drain(&mut self, node: usize) {
        self.trace_node(node, format_args!("gets a request to drain"));
        self.observe(&SimObservation::Disrupted);
        let machine = &mut self.machines[node];
        let id = machine.id;
        let boot = machine.boot;
        if let Some(process) = &mut machine.process {
            process.draining = true;
        }
        self.observe(&SimObservation::Draining { node: id });
        self.deliver_event(node, boot, Event::Drain);
        // Use a separate RNG, so that drain timeouts do not affect the other random choices about
        // drains.
        let mut timeout_rng = random::fork(self.scenario.seed, &format!("impatient {node} {boot}"));
        if self.has_short_drain_timeout() {
            let deadline = self.now() + random::millis(&mut timeout_rng, DRAIN_TIMEOUT_MS);
            self.on_drain_release(node, boot, deadline);
        }
    }

    fn has_short_drain_timeout(&self) -> bool {
        random::fork(self.scenario.seed, "impatient").bool()
    }

    /// Releases a draining node's queued tasks, and after the deadline also its running ones.
    /// Finished outcomes are reported first.
    pub(crate) fn on_drain_release(&mut self, node: usize, boot: u64, deadline: Time) {
        if !self.is_current_boot(node, boot) {
            return;
        }
        self.schedule_after(
            RELEASE_INTERVAL,
            SimEvent::DrainRelease {
                node,
                boot,
                deadline,
            },
        );
        // A suspended process does nothing.
        if self.machines[node]
            .process
            .as_ref()
            .is_some_and(SimProcess::is_frozen)
        {
            return;
        }
        self.on_flush(node, boot);
        let timed_out = self.now() >= deadline;
        let released = self.machines[node]
            .process
            .as_mut()
            .map(|process| process.slots.release_attempts(timed_out));
        for (lease, tasks) in released.into_iter().flatten() {
            self.counts.increment(if timed_out {
                "lease stopped by a drain"
            } else {
                "lease given back by a drain"
            });
            self.release_tasks(node, lease, tasks);
        }
    }

    pub(crate) fn release_tasks(
        &mut self,
        node: usize,
        lease: LeaseId,
        tasks: Vec<TaskIndexRange>,
    ) {
        let id = self.machines[node].id;
        let boot = self.machines[node].boot;
        self.trace_node(node, format_args!("releases {lease:?} {tasks:?}"));
        self.observe(&SimObservation::Released {
            node: id,
            lease,
            tasks: &tasks,
        });
        self.deliver_event(node, boot, Event::Released { lease, tasks });
    }

    pub(crate) fn on_drained(&mut self, node: usize) {
        self.trace_node(node, format_args!("is drained"));
        self.counts.record_fault(FaultKind::Drain);
        let id = self.machines[node].id;
        let boot = self.machines[node].boot;
        self.observe(&SimObservation::Drained { node: id });
        let wait = random::millis(self.fault_rng(FaultKind::Drain), EXIT_DELAY_MS);
        self.schedule_after(wait, SimEvent::Leave { node, boot });
    }

    /// Exits the process of a drained node, which either returns later or leaves permanently.
    pub(crate) fn exit_drained_node(&mut self, node: usize) {
        let survivors = self.machines[node].disk.unsynced_batches();
        // A node that never met a peer cannot have handed over its data, so it must return.
        let knows_peers = self.machines[node]
            .disk
            .startup_records()
            .is_ok_and(|records| !known_peers(&records).is_empty());
        self.crash(node, survivors);
        let rng = self.fault_rng(FaultKind::Drain);
        let is_permanent = rng.bool();
        let wait = random::millis(rng, RETURN_DELAY_MS);
        if is_permanent && knows_peers && node != BOOTSTRAP_NODE {
            self.decommission(node);
        } else {
            self.schedule_after(wait, SimEvent::Restart { node });
        }
    }

    /// Permanently removes a stopped machine, including its disk.
    pub(crate) fn decommission(&mut self, node: usize) {
        self.trace_node(node, format_args!("is permanently removed, with its disk"));
        self.counts.increment("node permanently removed");
        let machine = &mut self.machines[node];
        (machine.is_decommissioned, machine.snapshot) = (true, None);
        machine.pins.clear();
        machine.disk = machine.disk.empty_like();
        self.replace_blobs(node, BTreeSet::new());
    }
}
