//! Blob garbage collection: each node periodically removes the blobs that it no longer needs, like
//! the daemon's `blobs::collector`.
//!
//! Invariants:
//! - A blob is kept if the protocol core reports it as in use, if a user pinned it, or if it was
//!   written or claimed within the grace period.
//! - When space is short, caches are removed too, and the grace period is short.
//!
//! See also: `retention`, whose simulated users pin blobs and let jobs expire; `disk_space`, which
//! decides when space is short.

use std::collections::BTreeSet;
use std::time::Duration;

use swarm_protocol::{BlobsInUse, Hash};

use crate::virtual_time::bug::InjectedBugKind;
use crate::virtual_time::history::SimObservation;
use crate::virtual_time::machine::SimProcess;
use crate::virtual_time::world::{SimEvent, SimWorld};

/// Interval between a node's garbage collections. Much shorter than the ten minutes of a real node.
pub(crate) const GC_INTERVAL: Duration = Duration::from_secs(3);
/// How long a blob is protected from garbage collection after it was written or last needed. Like
/// the one hour on a real node, this is longer than it takes to store a reference to the blob, even
/// under faults.
pub(crate) const GC_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The grace period when space is short. It covers the time between two checks of a download, and
/// until a finished task is reported to the core.
const EVICTION_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// Whether blobs that a node only caches count as in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CacheRetention {
    Keep,
    Evict,
}

impl SimWorld {
    pub(crate) fn on_collect_garbage(&mut self, node: usize, boot: u64) {
        if self.is_current_boot(node, boot) {
            if self.is_idle(node) {
                self.collect_garbage(node, CacheRetention::Keep, GC_GRACE_PERIOD);
            }
            self.maintain_disk(node);
            self.schedule_after(GC_INTERVAL, SimEvent::CollectGarbage { node, boot });
        }
    }

    /// Removes all blobs that an idle node need not keep.
    pub(crate) fn evict_caches(&mut self, node: usize) {
        self.counts.increment("caches evicted");
        self.collect_garbage(node, CacheRetention::Evict, EVICTION_GRACE_PERIOD);
    }

    /// Whether the protocol core has processed all queued events. A real garbage collector's query
    /// is answered only after them.
    pub(crate) fn is_idle(&self, node: usize) -> bool {
        let machine = &self.machines[node];
        let is_done = |process: &SimProcess| process.inbox.is_empty() && process.rounds.is_empty();
        machine.is_responsive() && machine.process.as_ref().is_some_and(is_done)
    }

    /// The blobs that a node's core reports as in use, including those referenced by its blob lists.
    /// Empty if the node is down.
    pub(crate) fn blobs_in_use(&self, node: usize, caches: CacheRetention) -> BTreeSet<Hash> {
        let Some(process) = &self.machines[node].process else {
            return BTreeSet::new();
        };
        let BlobsInUse {
            mut held_lists,
            mut lists,
            blobs,
            cached_lists,
            ..
        } = process.core.blobs_in_use();
        if caches == CacheRetention::Keep {
            lists.extend(cached_lists);
        }
        held_lists.append(&mut lists);
        let listed = held_lists
            .into_iter()
            .flat_map(|it| self.expand_blob_list(it));
        listed.chain(blobs).collect()
    }

    /// The blobs that a running node has, and would not evict.
    pub(crate) fn kept_blobs(&self, node: usize) -> BTreeSet<Hash> {
        let mut kept = self.blobs_in_use(node, CacheRetention::Evict);
        kept.retain(|blob| self.machines[node].blobs.contains(blob));
        kept
    }

    /// Removes a node's blobs that are not in use, not pinned, and were not written or needed
    /// within the grace period.
    fn collect_garbage(&mut self, node: usize, caches: CacheRetention, grace_period: Duration) {
        if self.machines[node].blobs.is_empty() {
            return;
        }
        let mut retained = self.blobs_in_use(node, caches);
        if caches == CacheRetention::Evict
            && self.scenario.bug == Some(InjectedBugKind::EvictsHeldInputs)
        {
            retained.retain(|blob| !self.task_inputs.contains_key(blob));
        }
        let ignores_pins = self.scenario.bug == Some(InjectedBugKind::IgnoresPins);
        let pins = self.machines[node]
            .pins
            .iter()
            .copied()
            .filter(|_| !ignores_pins);
        retained.extend(pins);
        let now = self.now();
        let machine = &self.machines[node];
        let is_old = |blob: &Hash| {
            machine
                .claimed_at
                .get(blob)
                .is_none_or(|at| now.since(*at) >= grace_period)
        };
        let garbage: Vec<Hash> = machine
            .blobs
            .iter()
            .copied()
            .filter(|blob| !retained.contains(blob) && is_old(blob))
            .collect();
        for blob in garbage {
            self.remove_blob(node, blob);
        }
    }

    fn remove_blob(&mut self, node: usize, blob: Hash) {
        let machine = &mut self.machines[node];
        machine.blobs.remove(&blob);
        machine.claimed_at.remove(&blob);
        let id = machine.id;
        self.counts.increment("blob collected");
        self.trace_node(node, format_args!("garbage-collects {blob}"));
        // Do not report the removal to the invariant checkers if two machines have shared this node
        // identity: one cannot know which blobs the other announced as stored.
        if !self.last_active_clone.contains_key(&id) {
            self.observe(&SimObservation::Collected { node: id, blob });
        }
    }
}
