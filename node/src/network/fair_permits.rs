//! Shares a fixed number of permits so that no holder can take them all. Performs no I/O.
//!
//! Invariants: half of the permits are reserved for holders that have none, so a newcomer does not
//! wait however long others keep theirs. From the other half, a holder gets another permit only
//! while more are free than it already holds.
//!
//! The second rule is how network switches share their buffers: Choudhury and Hahne, "Dynamic Queue
//! Length Thresholds for Shared-Memory Packet Switches", 1998. The first rule is needed because a
//! slow transfer, unlike a packet, does not leave soon.

use std::collections::HashMap;
use std::hash::Hash;

/// A fixed pool of permits that is shared fairly among holders, identified by `K`.
#[derive(Debug)]
pub(crate) struct FairSemaphore<K> {
    capacity: usize,
    in_use: usize,
    held: HashMap<K, usize>,
}

impl<K: Eq + Hash> FairSemaphore<K> {
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            in_use: 0,
            held: HashMap::new(),
        }
    }

    /// Returns whether `holder` may acquire another permit.
    pub(crate) fn can_acquire(&self, holder: &K) -> bool {
        match self.held_by(holder) {
            0 => !self.is_full(),
            held => self.in_use + held < self.capacity / 2,
        }
    }

    /// Returns whether all permits are in use.
    pub(crate) const fn is_full(&self) -> bool {
        self.in_use >= self.capacity
    }

    #[cfg(test)]
    pub(crate) const fn is_empty(&self) -> bool {
        self.in_use == 0
    }

    pub(crate) fn held_by(&self, holder: &K) -> usize {
        self.held.get(holder).copied().unwrap_or_default()
    }

    /// Acquires a permit unconditionally. Callers that are subject to the limit check
    /// [`Self::can_acquire`] first.
    pub(crate) fn acquire(&mut self, holder: K) {
        self.in_use += 1;
        *self.held.entry(holder).or_default() += 1;
    }

    pub(crate) fn release(&mut self, holder: &K) {
        let Some(held) = self.held.get_mut(holder) else {
            return;
        };
        self.in_use -= 1;
        *held -= 1;
        if *held == 0 {
            self.held.remove(holder);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acquire_all_allowed(permits: &mut FairSemaphore<char>, holder: char) -> usize {
        while permits.can_acquire(&holder) {
            permits.acquire(holder);
        }
        permits.held_by(&holder)
    }

    #[test]
    fn every_newcomer_gets_a_permit_and_early_holders_get_several() {
        let mut permits = FairSemaphore::new(16);
        let held: Vec<_> = ('a'..='l')
            .map(|holder| acquire_all_allowed(&mut permits, holder))
            .collect();
        assert_eq!(held, [4, 2, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1]);
        assert!(permits.is_full() && !permits.can_acquire(&'m'));
        permits.release(&'a');
        assert!(!permits.can_acquire(&'a') && permits.can_acquire(&'m'));
        for (holder, held) in ('a'..='l').zip([3, 2, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1]) {
            (0..held).for_each(|_| permits.release(&holder));
        }
        permits.release(&'a');
        assert!(permits.is_empty());
    }
}
