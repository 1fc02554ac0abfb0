//! The `wipe-after-ack` fault: a node loses its disk right after acknowledging a write, without the
//! simulator checking for other replicas first. No node is delayed, partitioned or stopped in such
//! a run. Two-copy replication exists for this case, so no data may be lost.

use std::time::Duration;

use swarm_protocol::{FULL_MESH_PEERS_MAX, Time};

use crate::virtual_time::faults::FaultKind;
use crate::virtual_time::random;
use crate::virtual_time::world::{SimEvent, SimWorld};

/// How long all nodes must be linked before users start, so that every node knows all others.
const LINKED_DURATION_MIN: Duration = Duration::from_secs(10);
/// Deadline for the nodes to discover each other in the absence of faults.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// How often to check whether all nodes are linked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Remaining length of the fault phase once all nodes are linked, in milliseconds.
const FAULT_PHASE_MS: std::ops::RangeInclusive<u64> = 8_000..=20_000;
/// Upper bound on the number of acknowledgements to skip before the disk is wiped.
const SKIPPED_ACKS_MAX: u32 = 8;
/// Delay between the acknowledgement and the disk wipe, in microseconds.
const WIPE_DELAY_US: std::ops::RangeInclusive<u64> = 0..=2000;

/// Selects the acknowledgement after which the `wipe-after-ack` fault erases the disk of the node
/// that sent it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskWipeTrigger {
    /// Wipe the disk when a node acknowledges a job submission to a user, after letting this many
    /// such acknowledgements pass.
    Job(u32),
    /// Wipe the disk when a node acknowledges task outcomes to a worker, after letting this many
    /// such acknowledgements pass.
    Report(u32),
}

impl SimWorld {
    /// Schedules the wipe trigger to be armed once all nodes have been linked for long enough.
    pub(crate) fn schedule_wipe_trigger(&mut self) {
        let until = self.now() + LINKED_DURATION_MIN;
        self.fault_phase_end = self.fault_phase_end.max(until + Duration::from_secs(10));
        self.schedule_after(POLL_INTERVAL, SimEvent::ArmWipeTrigger { until });
    }

    pub(crate) fn on_arm_wipe_trigger(&mut self, until: Time) {
        if !self.in_fault_phase {
            return;
        }
        // The end of an allocation takes the place of this wipe, which needs three replicas.
        if !self.temporary_nodes().is_empty() {
            return self.start_clients();
        }
        let nodes = self.machines.len();
        let is_connected = self.is_fully_connected();
        if is_connected && self.now() >= until {
            let rng = self.fault_rng(FaultKind::WipeAfterAck);
            let acks_to_skip = rng.u32(..SKIPPED_ACKS_MAX);
            self.wipe_trigger = Some(if rng.bool() {
                DiskWipeTrigger::Job(acks_to_skip / 4)
            } else {
                DiskWipeTrigger::Report(acks_to_skip)
            });
            let fault_phase =
                random::millis(self.fault_rng(FaultKind::WipeAfterAck), FAULT_PHASE_MS);
            self.fault_phase_end = self.fault_phase_end.max(self.now() + fault_phase);
            return self.start_clients();
        }
        if nodes < 3 {
            return self.start_clients();
        }
        if !is_connected && self.now().since(Time::ZERO) >= DISCOVERY_TIMEOUT {
            let links = self.network.open_link_count();
            return self.report_violation(
                "nodes_find_each_other",
                format!("{nodes} nodes have {links} links after {DISCOVERY_TIMEOUT:?}"),
            );
        }
        let until = if is_connected {
            until
        } else {
            self.now() + LINKED_DURATION_MIN
        };
        self.fault_phase_end = self.fault_phase_end.max(until + POLL_INTERVAL);
        self.schedule_after(POLL_INTERVAL, SimEvent::ArmWipeTrigger { until });
    }

    /// Whether every node has all its links: to all other nodes, or to its neighbours in a sparse
    /// swarm. Always false with fewer than three nodes, where a second replica is not guaranteed at
    /// all times.
    fn is_fully_connected(&self) -> bool {
        let nodes = self.machines.len();
        if nodes <= FULL_MESH_PEERS_MAX {
            return nodes > 2 && self.network.open_link_count() == nodes * (nodes - 1) / 2;
        }
        self.machines.iter().all(|it| {
            it.process
                .as_ref()
                .is_some_and(|process| process.core.has_enough_links())
        })
    }

    /// Advances the wipe trigger when a node acknowledges a job to its user.
    pub(crate) fn on_job_acknowledged(&mut self, node: usize) {
        match &mut self.wipe_trigger {
            Some(DiskWipeTrigger::Job(0)) => self.schedule_disk_wipe(node),
            Some(DiskWipeTrigger::Job(acks_to_skip)) => *acks_to_skip -= 1,
            _ => {}
        }
    }

    /// Advances the wipe trigger when a node acknowledges task outcomes to their worker.
    pub(crate) fn on_report_acknowledged(&mut self, node: usize) {
        match &mut self.wipe_trigger {
            Some(DiskWipeTrigger::Report(0)) => self.schedule_disk_wipe(node),
            Some(DiskWipeTrigger::Report(acks_to_skip)) => *acks_to_skip -= 1,
            _ => {}
        }
    }

    fn schedule_disk_wipe(&mut self, node: usize) {
        self.wipe_trigger = None;
        let wait = random::micros(self.fault_rng(FaultKind::WipeAfterAck), WIPE_DELAY_US);
        self.schedule_after(wait, SimEvent::WipeDisk { node });
    }

    pub(crate) fn on_wipe_disk(&mut self, node: usize) {
        if self.in_fault_phase {
            self.trace_node(
                node,
                format_args!("loses its disk right after an acknowledgement"),
            );
            self.wipe_disk(node, FaultKind::WipeAfterAck);
        }
    }
}
