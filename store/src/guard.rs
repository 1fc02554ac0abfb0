//! Guards, which keep blobs from being removed while this process uses them.
//!
//! Invariants:
//! - A guarded blob is not removed. A blob need not be stored yet to be guarded.
//! - A [`BlobSweep`](crate::BlobSweep) also spares every blob that was guarded, written or claimed
//!   at any moment since it began. The user of a blob can therefore record a lasting reference and
//!   then drop its guard: a sweep that missed the reference has seen the guard.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_protocol::Hash;

/// Protects a growing set of blobs until its last clone is dropped. No method does I/O.
///
/// A removal may already be under way when a blob is added, so check afterwards with
/// [`BlobStore::claim`](crate::BlobStore::claim) whether it is stored.
#[derive(Clone)]
pub struct BlobGuard(Arc<BlobGuardInner>);

struct BlobGuardInner {
    table: BlobGuardTable,
    hashes: Mutex<HashSet<Hash>>,
}

/// The guards and running sweeps of one blob store.
#[derive(Clone, Debug, Default)]
pub(crate) struct BlobGuardTable(Arc<Mutex<BlobGuardTableState>>);

#[derive(Debug, Default)]
struct BlobGuardTableState {
    guard_counts: HashMap<Hash, usize>,
    /// For each running sweep, the blobs that were used since it began.
    used_during_sweep: BTreeMap<SweepId, HashSet<Hash>>,
    next_sweep: SweepId,
}

pub(crate) type SweepId = u64;

impl BlobGuard {
    /// Protects these blobs too.
    pub fn add(&self, hashes: impl IntoIterator<Item = Hash>) {
        let mut guarded = self.0.hashes.lock();
        let new = hashes.into_iter().filter(|hash| guarded.insert(*hash));
        let new: Vec<Hash> = new.collect();
        let mut table = self.0.table.0.lock();
        for hash in new {
            *table.guard_counts.entry(hash).or_default() += 1;
        }
    }

    /// Returns the protected blobs, in no particular order.
    pub fn hashes(&self) -> Vec<Hash> {
        self.0.hashes.lock().iter().copied().collect()
    }
}

impl fmt::Debug for BlobGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlobGuard").finish_non_exhaustive()
    }
}

impl Drop for BlobGuardInner {
    fn drop(&mut self) {
        let mut table = self.table.0.lock();
        for hash in self.hashes.get_mut().drain() {
            table.record_use(hash);
            if let Entry::Occupied(mut count) = table.guard_counts.entry(hash) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
        }
    }
}

impl BlobGuardTable {
    pub(crate) fn new_guard(&self) -> BlobGuard {
        BlobGuard(Arc::new(BlobGuardInner {
            table: self.clone(),
            hashes: Mutex::default(),
        }))
    }

    /// Makes the running sweeps spare a blob.
    pub(crate) fn record_use(&self, hash: Hash) {
        self.0.lock().record_use(hash);
    }

    pub(crate) fn begin_sweep(&self) -> SweepId {
        let mut state = self.0.lock();
        let sweep = state.next_sweep;
        state.next_sweep += 1;
        state.used_during_sweep.insert(sweep, HashSet::new());
        sweep
    }

    pub(crate) fn end_sweep(&self, sweep: SweepId) {
        self.0.lock().used_during_sweep.remove(&sweep);
    }

    /// Returns whether `sweep` must spare a blob.
    pub(crate) fn is_protected(&self, sweep: SweepId, hash: Hash) -> bool {
        let state = self.0.lock();
        state.guard_counts.contains_key(&hash) || state.used_during_sweep[&sweep].contains(&hash)
    }
}

impl BlobGuardTableState {
    fn record_use(&mut self, hash: Hash) {
        for used in self.used_during_sweep.values_mut() {
            used.insert(hash);
        }
    }
}
