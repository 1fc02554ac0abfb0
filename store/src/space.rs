//! Space: limits the disk space of blobs.
//!
//! Always true: a store refuses new blobs above the high-water mark of its budget, or when the disk has less free space than the reserve
//! for the records. It never removes a blob to make room, and accepts new ones as soon as there is room again.

use std::fmt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// The part of the budget that new blobs may fill. A blob that began below it may finish above it.
const HIGH_WATER_PERCENT: u64 = 90;
/// The default reserve for records, logs and other files: the log of the records, and the tables that are flushed from it. On a small disk,
/// a part of it.
const RESERVE_BYTES: u64 = 64 << 20;
const RESERVE_SHARE_MAX: u64 = 16;
/// Stands for a value that is not set.
const UNSET: u64 = u64::MAX;

/// Why new blobs are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoRoom {
    /// The blobs have reached their budget.
    Budget {
        /// Bytes they have.
        used: u64,
        /// Bytes of the budget.
        budget: u64,
    },
    /// The disk is full, or nearly so.
    Disk {
        /// Bytes free.
        free: u64,
    },
}

impl fmt::Display for NoRoom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Budget { used, budget } => {
                write!(f, "blobs have {used} bytes, and new ones are taken up to {HIGH_WATER_PERCENT} % of {budget}")
            }
            Self::Disk { free } => write!(f, "the disk has {free} bytes left"),
        }
    }
}

impl std::error::Error for NoRoom {}

/// The disk space that blobs use, and may use.
#[derive(Debug)]
pub(crate) struct Space {
    budget: AtomicU64,
    used: AtomicU64,
    reserve: AtomicU64,
}

impl Space {
    pub(crate) const fn new() -> Self {
        Self { budget: AtomicU64::new(UNSET), used: AtomicU64::new(0), reserve: AtomicU64::new(UNSET) }
    }

    /// Sets the reserve.
    pub(crate) fn set_reserve(&self, bytes: u64) {
        self.reserve.store(bytes, Ordering::Relaxed);
    }

    /// Sets the budget, and how much of it is used.
    pub(crate) fn set(&self, budget: u64, used: u64) {
        self.used.store(used, Ordering::Relaxed);
        self.budget.store(budget, Ordering::Relaxed);
    }

    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// Reserves this many bytes, to be given back if they are not used.
    pub(crate) fn take(&self, dir: &Path, bytes: u64) -> Result<(), NoRoom> {
        self.look(dir, bytes)?;
        self.used.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }

    pub(crate) fn give_back(&self, bytes: u64) {
        let less = |used: u64| Some(used.saturating_sub(bytes));
        // The closure always returns a value, so this cannot fail.
        let _used = self.used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less);
    }

    /// Whether this many bytes may be taken.
    pub(crate) fn look(&self, dir: &Path, bytes: u64) -> Result<(), NoRoom> {
        let (used, budget) = (self.used(), self.budget.load(Ordering::Relaxed));
        if budget != UNSET && used.saturating_add(bytes) > budget / 100 * HIGH_WATER_PERCENT {
            return Err(NoRoom::Budget { used, budget });
        }
        self.look_at_disk(dir, bytes)
    }

    /// Whether the disk has room for this many bytes besides its reserve, whatever the budget.
    pub(crate) fn look_at_disk(&self, dir: &Path, bytes: u64) -> Result<(), NoRoom> {
        match left(dir) {
            Some((free, all)) if free < bytes.saturating_add(self.reserve(all)) => Err(NoRoom::Disk { free }),
            _ => Ok(()),
        }
    }

    /// Bytes that are left free of the disk of a directory.
    pub(crate) fn reserve_of(&self, dir: &Path) -> u64 {
        self.reserve(left(dir).map_or(0, |(_, all)| all))
    }

    fn reserve(&self, all: u64) -> u64 {
        match self.reserve.load(Ordering::Relaxed) {
            UNSET => RESERVE_BYTES.min(all / RESERVE_SHARE_MAX),
            set => set,
        }
    }
}

/// Bytes free on the disk of a directory, and of the whole disk.
pub(crate) fn left(dir: &Path) -> Option<(u64, u64)> {
    let disk = rustix::fs::statvfs(dir).ok()?;
    Some((disk.f_bavail.saturating_mul(disk.f_frsize), disk.f_blocks.saturating_mul(disk.f_frsize)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_budget_is_filled_to_its_mark_and_room_comes_back() {
        let (space, dir) = (Space::new(), std::env::temp_dir());
        let take = |bytes| space.take(&dir, bytes);
        take(1).unwrap();
        space.set(1000, 500);
        take(400).unwrap();
        assert_eq!(take(1), Err(NoRoom::Budget { used: 900, budget: 1000 }));
        space.give_back(100);
        take(100).unwrap();
        assert!(matches!(Space::new().take(&dir, u64::MAX / 2), Err(NoRoom::Disk { .. })));
        space.give_back(u64::MAX);
        assert_eq!(space.used(), 0);
    }

    #[test]
    fn a_reserve_is_kept_whatever_the_budget() {
        let (space, dir) = (Space::new(), std::env::temp_dir());
        space.look_at_disk(&dir, 1).unwrap();
        space.set_reserve(u64::MAX - 1);
        assert!(matches!(space.look_at_disk(&dir, 1), Err(NoRoom::Disk { .. })));
        assert!(matches!(space.take(&dir, 0), Err(NoRoom::Disk { .. })));
    }
}
