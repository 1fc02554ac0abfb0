//! Rolling upgrades while jobs run. All machines start on the old version, some are downgraded
//! again, and after the fault phase all run the new version.
//!
//! The two versions differ only in their protocol version number, and half of the jobs require the
//! new one.

use crate::virtual_time::faults::FaultKind;
use crate::virtual_time::random;
use crate::virtual_time::world::{SimEvent, SimWorld};

// The simulated versions do not track `PROTOCOL_VERSION`. A job's version is part of its id, and so
// determines the replicas in every recorded seed.

/// The protocol version of nodes that have not been upgraded.
pub(crate) const INSTALLED_VERSION: u16 = 5;
/// The protocol version of upgraded nodes.
const UPGRADED_VERSION: u16 = INSTALLED_VERSION + 1;
/// The protocol version that ordinary jobs require.
const JOB_VERSION: u16 = INSTALLED_VERSION - 1;
/// Interval between two upgrades. `DOWNTIME_MS` is how long an upgrading machine is down.
const UPGRADE_INTERVAL_MS: std::ops::RangeInclusive<u64> = 500..=4000;
const DOWNTIME_MS: std::ops::RangeInclusive<u64> = 50..=2000;

impl SimWorld {
    pub(crate) fn schedule_upgrade(&mut self) {
        // Upgrades would interfere with `wipe-after-ack`, which waits until all nodes are linked.
        if self.scenario.upgrades && !self.faults.is_enabled(FaultKind::WipeAfterAck) {
            let wait = random::millis(&mut self.timing_rng, UPGRADE_INTERVAL_MS);
            self.schedule_after(wait, SimEvent::Upgrade);
        }
    }

    /// Switches a random machine to the other software version.
    pub(crate) fn on_upgrade(&mut self) {
        let up: Vec<_> = (0..self.machines.len())
            .filter(|node| self.machines[*node].is_up())
            .collect();
        if let Some(node) = random::pick(&mut self.timing_rng, &up).filter(|_| self.in_fault_phase)
        {
            let version = if self.machines[node].protocol_version == UPGRADED_VERSION {
                INSTALLED_VERSION
            } else {
                UPGRADED_VERSION
            };
            self.install_version(node, version);
            self.schedule_upgrade();
        }
    }

    /// Upgrades all machines that still run the old version.
    pub(crate) fn finish_upgrades(&mut self) {
        if self.scenario.upgrades {
            let old = (0..self.machines.len())
                .filter(|node| self.machines[*node].protocol_version < UPGRADED_VERSION);
            old.collect::<Vec<_>>()
                .into_iter()
                .for_each(|node| self.install_version(node, UPGRADED_VERSION));
        }
    }

    fn install_version(&mut self, node: usize, version: u16) {
        self.trace_node(node, format_args!("switches to protocol version {version}"));
        self.counts.increment("version installed");
        let unsynced = self.machines[node].disk.unsynced_batches();
        self.crash(node, unsynced);
        self.machines[node].protocol_version = version;
        let wait = random::millis(&mut self.timing_rng, DOWNTIME_MS);
        self.schedule_after(wait, SimEvent::Restart { node });
    }

    /// Upgrades a machine again after the old version refused to start on the new version's data.
    /// Returns false if the machine was not on the old version.
    pub(crate) fn revert_failed_downgrade(&mut self, node: usize) -> bool {
        let is_old =
            self.scenario.upgrades && self.machines[node].protocol_version < UPGRADED_VERSION;
        if is_old {
            self.counts.increment("old version rejects newer data");
            self.machines[node].protocol_version = UPGRADED_VERSION;
            self.start_node(node);
        }
        is_old
    }

    /// The protocol version that a user's job with this nonce requires.
    pub(crate) fn job_version(&self, nonce: u64) -> u16 {
        if self.scenario.upgrades && nonce.is_multiple_of(2) {
            UPGRADED_VERSION
        } else {
            JOB_VERSION
        }
    }
}
