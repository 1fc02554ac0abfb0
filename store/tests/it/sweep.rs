//! Garbage collection of unused blobs, concurrent with writes, claims and guards.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use swarm_protocol::Hash;
use swarm_store::SweepOutcome::{Removed, Spared};
use swarm_store::{BlobError, BlobStore, DiskBudget, DiskSpaceManager, OutOfSpace};
use tempfile::TempDir;

#[test]
fn sweep_spares_blobs_that_were_used_since_it_began() {
    let (_dir, blobs) = empty_store();
    let [old, claimed, rewritten, handed_over] =
        ["old", "claimed", "rewritten", "handed over"].map(|it| blobs.put(it.as_bytes()).unwrap());
    let guard = blobs.guard([handed_over]);

    let sweep = blobs.begin_sweep();
    assert!(blobs.claim(claimed) && !blobs.claim(Hash::of(b"never")));
    blobs.put(b"rewritten").unwrap();
    let new = blobs.put(b"new").unwrap();
    drop(guard);

    let all = [old, claimed, rewritten, new, handed_over];
    let outcomes = all.map(|hash| sweep.remove(hash).unwrap());
    assert_eq!(outcomes, [Removed, Spared, Spared, Spared, Spared]);
    assert_eq!(blobs.list().unwrap().len(), 4);

    let next_sweep = blobs.begin_sweep();
    assert_eq!(all.map(|it| next_sweep.remove(it).unwrap()), [Removed; 5]);
    assert_eq!(blobs.used_bytes(), 0);
}

#[test]
fn blob_is_spared_until_its_last_guard_is_dropped() {
    let (_dir, blobs) = empty_store();
    let writer_guard = blobs.guard([]);
    let hash = blobs.with_guard(&writer_guard).put(b"output").unwrap();
    let remove = || blobs.begin_sweep().remove(hash).unwrap();
    assert_eq!(remove(), Spared);

    let reader = blobs.source(hash).unwrap();
    drop(writer_guard);
    assert_eq!(remove(), Spared);

    drop(reader);
    assert_eq!(remove(), Removed);
}

#[test]
fn only_an_interrupted_download_is_removed() {
    let (_dir, blobs) = empty_store();
    let hash = Hash::of(b"arriving");
    let download = blobs.open_partial(hash, 1 << 20).unwrap();
    assert_eq!(blobs.list_partial().unwrap()[0].hash, hash);
    assert_eq!(blobs.begin_sweep().remove_partial(hash), Spared);

    drop(download);
    assert_eq!(blobs.begin_sweep().remove_partial(hash), Removed);
    assert_eq!((blobs.partial_len(hash), blobs.used_bytes()), (None, 0));
}

#[test]
fn guarded_blob_that_was_claimed_survives_concurrent_sweeps() {
    let (_dir, blobs) = empty_store();
    let hash = Hash::of(b"wanted");
    let stop = AtomicBool::new(false);
    let lost_count = thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                blobs.begin_sweep().remove(hash).unwrap();
            }
        });
        let is_lost = |_: &u32| {
            blobs.put(b"wanted").unwrap();
            let _guard = blobs.guard([hash]);
            blobs.claim(hash) && blobs.read(hash, 100).is_err()
        };
        let lost_count = (0..300).filter(is_lost).count();
        stop.store(true, Ordering::Relaxed);
        lost_count
    });
    assert_eq!(lost_count, 0);
}

#[test]
fn write_asks_for_room_unless_it_can_never_fit() {
    let (_dir, blobs) = empty_store();
    blobs.set_budget(DiskBudget::Bytes(1_000_000));
    blobs.set_space_manager(EvictEverything(blobs.clone()));
    let first = blobs.put(&vec![1; 600_000]).unwrap();
    let second = blobs.put(&vec![2; 600_000]).unwrap();
    assert!(!blobs.contains(first));

    let rejection = |len| match blobs.put(&vec![3; len]) {
        Err(BlobError::OutOfSpace { cause }) => cause,
        other => panic!("{other:?}"),
    };
    assert!(matches!(rejection(950_000), OutOfSpace::Capacity { .. }));
    assert!(blobs.contains(second) && blobs.out_of_space().is_none());

    let _guard = blobs.guard([second]);
    assert!(matches!(rejection(600_000), OutOfSpace::Budget { .. }));
    assert!(blobs.contains(second) && blobs.out_of_space().is_some());
}

struct EvictEverything(BlobStore);

impl DiskSpaceManager for EvictEverything {
    fn reclaim(&self, bytes: u64) -> bool {
        let sweep = self.0.begin_sweep();
        for blob in self.0.list().unwrap() {
            sweep.remove(blob.hash).unwrap();
        }
        self.0.check_space(bytes).is_ok()
    }

    fn on_usage_changed(&self) {}
}

fn empty_store() -> (TempDir, BlobStore) {
    let dir = tempfile::tempdir().unwrap();
    let blobs = BlobStore::open(&dir.path().join("blobs")).unwrap();
    (dir, blobs)
}
