//! Which nodes can store blobs, and whose copies still count.
//!
//! Invariant: a node that reconnects or restarts may have lost its disk, so its copies are verified
//! again.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::context::NodeContext;
use crate::placement::PlacementKey;
use crate::planted::PlantedBug;
use crate::{MemberLivenessState, NodeId};

/// How long a silent node's copies count by default. A laptop that is closed for a moment then
/// causes no transfers.
pub const REPAIR_DELAY_DEFAULT: Duration = Duration::from_secs(600);

/// Whether the copies of a recorded holder count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HolderState {
    Reachable,
    /// Unreachable for less than the repair delay.
    Silent,
    /// Draining, departed, removed, not permanent, or unreachable for longer than the repair delay.
    Gone,
}

/// A point in the sequence of reconnections. The default is earlier than all of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReconnectionMark(u64);

/// Tracks the events after which blobs may need verification or repair.
#[derive(Debug, Default)]
pub(crate) struct HolderChangeTracker {
    pub(crate) repair_delay: Duration,
    reconnections: u64,
    last_reconnection: BTreeMap<NodeId, u64>,
    /// The members that have been down for the repair delay.
    overdue: BTreeSet<NodeId>,
    /// Whether this process has run for the repair delay, after which holders that it has never
    /// seen are gone.
    is_past_startup: bool,
    has_changed: bool,
}

impl HolderChangeTracker {
    pub(super) fn on_reconnected(&mut self, node: NodeId) {
        self.reconnections += 1;
        self.last_reconnection.insert(node, self.reconnections);
        self.has_changed = true;
    }
}

impl NodeContext {
    pub(crate) const fn set_repair_delay(&mut self, delay: Duration) {
        self.membership.holders.repair_delay = delay;
    }

    pub(crate) fn holder_state(&self, node: NodeId) -> HolderState {
        let tracker = &self.membership.holders;
        let is_gone = match self.membership.members.get(&node) {
            _ if node == self.me() => self.record().draining,
            Some(member) => {
                member.record.draining
                    || member.state == MemberLivenessState::Left
                    || (!member.is_alive() && tracker.overdue.contains(&node))
            }
            None => tracker.is_past_startup,
        };
        // A node that has just joined may not have the roster's entry for a holder yet.
        let is_unknown = self.admission.roster().get(node).is_none();
        if is_gone || !(self.is_permanent(node) || (is_unknown && !tracker.is_past_startup)) {
            HolderState::Gone
        } else if self.is_reachable(node) {
            HolderState::Reachable
        } else {
            HolderState::Silent
        }
    }

    /// Whether a node may still be running, so that blobs can be requested from it.
    pub(crate) fn is_live(&self, node: NodeId) -> bool {
        node == self.me() || self.membership.is_alive(node)
    }

    /// Whether a node's copies count and it is not down, so that it can be asked to confirm them
    /// now or soon.
    pub(crate) fn is_verifiable(&self, node: NodeId) -> bool {
        match self.holder_state(node) {
            HolderState::Reachable => true,
            HolderState::Silent => self.is_live(node),
            HolderState::Gone => false,
        }
    }

    /// The nodes that can be asked to store blobs now, nearest to `key` first.
    pub(crate) fn storage_nodes(&self, key: PlacementKey) -> impl Iterator<Item = NodeId> + '_ {
        self.potential_storage_nodes(key)
            .filter(|node| self.is_reachable(*node))
    }

    /// Like [`Self::storage_nodes`], with those that are silent but not down. When such a node
    /// responds again, that is not a reconnection, and so triggers no repair.
    pub(crate) fn potential_storage_nodes(
        &self,
        key: PlacementKey,
    ) -> impl Iterator<Item = NodeId> + '_ {
        self.replica_ring().nearest(key).filter(|node| {
            self.record_of(*node).is_some() && (self.is_live(*node) || self.is_reachable(*node))
        })
    }

    /// Notes a new link. A sparse swarm opens links on demand, so there only a new incarnation
    /// counts as a reconnection.
    pub(crate) fn on_holder_linked(&mut self, node: NodeId) {
        if !self.is_sparse() && self.is_permanent(node) {
            self.membership.holders.on_reconnected(node);
        }
    }

    /// A mark that is later than every reconnection so far.
    pub(crate) const fn reconnection_mark(&self) -> ReconnectionMark {
        ReconnectionMark(self.membership.holders.reconnections + 1)
    }

    /// Whether a node may have lost its disk since `mark`.
    pub(crate) fn has_reconnected_since(&self, node: NodeId, mark: ReconnectionMark) -> bool {
        let last = self.membership.holders.last_reconnection.get(&node);
        last.copied().unwrap_or(0) >= mark.0
    }

    /// Notes the members whose repair delay has passed. Called every heartbeat.
    pub(crate) fn check_repair_delays(&mut self) {
        let delay = self.membership.holders.repair_delay;
        let is_overdue = |node: &&NodeId| {
            let member = self.membership.members.get(node);
            let has_waited = |since| {
                self.now.since(since) >= delay || self.has_bug(PlantedBug::SkipsRepairDelay)
            };
            member.is_some_and(|it| !it.is_alive() && has_waited(it.since))
        };
        let unavailable = self.membership.unavailable.iter();
        let overdue: BTreeSet<_> = unavailable.filter(is_overdue).copied().collect();
        let is_past_startup = self.now.since(self.started) >= delay;
        let tracker = &mut self.membership.holders;
        tracker.has_changed |=
            !overdue.is_subset(&tracker.overdue) || is_past_startup != tracker.is_past_startup;
        (tracker.overdue, tracker.is_past_startup) = (overdue, is_past_startup);
    }

    /// Returns and clears the flag that a holder has reconnected or is gone.
    pub(crate) const fn take_holders_changed(&mut self) -> bool {
        core::mem::replace(&mut self.membership.holders.has_changed, false)
    }
}
