//! Temporary nodes, which all vanish at once, like those of a cluster allocation that is cancelled.
//!
//! Unlike the other losses of disks, this one does not wait until the data is replicated.

use std::ops::{Range, RangeInclusive};

use swarm_protocol::admission::Role;
use swarm_protocol::placement::REPLICATION_FACTOR;

use crate::virtual_time::faults::FaultKind;
use crate::virtual_time::history::SimObservation;
use crate::virtual_time::random;
use crate::virtual_time::world::{SimEvent, SimWorld};

/// How long an allocation lasts, in milliseconds.
const ALLOCATION_MS: RangeInclusive<u64> = 3_000..=20_000;

impl SimWorld {
    /// The machines that join as temporary nodes: all but the first one to three.
    pub(crate) fn temporary_nodes(&self) -> Range<usize> {
        let nodes = self.scenario.nodes;
        if !self.scenario.temporary_nodes || nodes < 2 {
            return nodes..nodes;
        }
        let mut rng = random::fork(self.scenario.seed, "permanent");
        rng.usize(1..=REPLICATION_FACTOR.min(nodes - 1))..nodes
    }

    pub(crate) fn is_temporary(&self, node: usize) -> bool {
        self.temporary_nodes().contains(&node)
    }

    /// Whether a node will be temporary, but is still a swarm of its own.
    pub(crate) fn is_unjoined_temporary_node(&self, node: usize) -> bool {
        let machine = &self.machines[node];
        let role = machine
            .process
            .as_ref()
            .and_then(|it| it.core.admission().role(machine.id));
        self.is_temporary(node) && role != Some(Role::Temporary)
    }

    pub(crate) fn observe_temporary_nodes(&mut self) {
        for node in self.temporary_nodes() {
            let node = self.machines[node].id;
            self.observe(&SimObservation::TemporaryNode { node });
        }
    }

    pub(crate) fn schedule_end_of_allocation(&mut self) {
        if !self.temporary_nodes().is_empty() {
            let wait = random::millis(self.fault_rng(FaultKind::Wipe), ALLOCATION_MS);
            self.schedule_after(wait, SimEvent::EndAllocation);
        }
    }

    /// Wipes all temporary nodes. They join again as the next allocation.
    pub(crate) fn on_end_of_allocation(&mut self) {
        if !self.in_fault_phase {
            return;
        }
        self.trace_swarm(format_args!("the allocation ends"));
        self.counts.increment("end of an allocation");
        for node in self.temporary_nodes() {
            self.wipe_disk(node, FaultKind::Wipe);
        }
        self.schedule_end_of_allocation();
    }
}
