//! An LRU cache for values that several leases need and only one of them should compute.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::OnceCell;

/// An LRU cache with one `OnceCell` per key: the first caller initializes it while the others wait.
/// Entries are ordered most recently used first.
pub(super) struct OnceCache<K, V> {
    entries: Mutex<VecDeque<OnceCacheEntry<K, V>>>,
    capacity: usize,
}

struct OnceCacheEntry<K, V> {
    key: K,
    value: Arc<OnceCell<V>>,
    last_used: Instant,
}

impl<K: PartialEq, V> OnceCache<K, V> {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            entries: Mutex::default(),
            capacity,
        }
    }

    pub(super) fn entry(&self, key: K) -> Arc<OnceCell<V>> {
        let mut entries = self.entries.lock();
        let found = entries
            .iter()
            .position(|entry| entry.key == key)
            .and_then(|at| entries.remove(at));
        let value = found.map_or_else(Arc::default, |entry| entry.value);
        entries.push_front(OnceCacheEntry {
            key,
            value: Arc::clone(&value),
            last_used: Instant::now(),
        });
        entries.truncate(self.capacity);
        value
    }

    /// Removes the entry for `key` if its value is stale.
    pub(super) fn remove_if(&self, key: &K, is_stale: impl Fn(&V) -> bool) {
        self.entries
            .lock()
            .retain(|entry| entry.key != *key || !entry.value.get().is_some_and(&is_stale));
    }
}

impl<K: PartialEq, T> OnceCache<K, Arc<T>> {
    /// Returns the values that are in use.
    pub(super) fn in_use(&self) -> Vec<Arc<T>> {
        let entries = self.entries.lock();
        let values = entries.iter().filter_map(|entry| entry.value.get());
        let shared = values.filter(|value| Arc::strong_count(value) > 1);
        shared.cloned().collect()
    }

    /// Removes and returns the values that are not in use and were not requested within
    /// `retention`.
    pub(super) fn take_unused(&self, retention: Duration) -> Vec<Arc<T>> {
        self.take_unused_if(|_, idle_time| idle_time >= retention)
    }

    /// Removes and returns the values that are not in use, and that `is_obsolete` selects by their
    /// key and the time since they were last requested.
    pub(super) fn take_unused_if(&self, is_obsolete: impl Fn(&K, Duration) -> bool) -> Vec<Arc<T>> {
        let mut entries = self.entries.lock();
        let is_kept = |entry: &OnceCacheEntry<K, Arc<T>>| {
            let is_shared = entry
                .value
                .get()
                .is_some_and(|value| Arc::strong_count(value) > 1);
            is_shared || entry.is_in_use() || !is_obsolete(&entry.key, entry.last_used.elapsed())
        };
        let (kept, unused): (VecDeque<_>, VecDeque<_>) = entries.drain(..).partition(is_kept);
        *entries = kept;
        unused
            .iter()
            .filter_map(|entry| entry.value.get().cloned())
            .collect()
    }
}

impl<K, V> OnceCacheEntry<K, V> {
    /// Whether a caller is initializing or waiting for this entry.
    fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.value) > 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn take_unused_spares_values_in_use_or_recently_requested() {
        let cache = OnceCache::new(9);
        let fill = |key| {
            let value = Arc::new(key);
            cache.entry(key).set(Arc::clone(&value)).unwrap();
            value
        };
        let used = fill("used");
        let awaited = cache.entry("awaited");
        drop(fill("unused"));
        assert!(cache.take_unused(Duration::from_secs(600)).is_empty());
        assert_eq!(cache.take_unused(Duration::ZERO), [Arc::new("unused")]);
        drop((used, awaited));
        assert_eq!(cache.take_unused(Duration::ZERO), [Arc::new("used")]);
    }
}
