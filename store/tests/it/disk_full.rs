//! Tests on a disk that is actually full, using a small tmpfs. Mounting it requires root.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use swarm_protocol::{StoreWrite, Table};
use swarm_store::{
    BlobStore, DiskBudget, RocksStore, Store, StoreError, StoreOpenError, StoreWriter,
};
use tempfile::TempDir;

const SIZE: &str = "size=16m";
/// A timeout that only a hang can reach.
const DEADLINE: Duration = Duration::from_secs(60);

#[test]
fn store_recovers_from_full_disk_without_losing_writes() {
    let Some(disk) = SmallDisk::mount() else {
        return;
    };
    let dir = disk.0.path().join("db");
    let mut rocks = RocksStore::open(&dir).unwrap();
    let mut acknowledged = Vec::new();
    for round in 0..3 {
        disk.fill();
        let refused = (0..1000).find_map(|number| {
            let key = format!("{round}-{number}");
            let batch = [StoreWrite::put(
                Table::Jobs,
                key.as_bytes(),
                vec![7; 20_000],
            )];
            match rocks.commit(&batch) {
                Ok(()) => acknowledged.push(key),
                Err(error) => return Some((error, batch)),
            }
            None
        });
        let (error, batch) = refused.unwrap();
        assert!(matches!(error, StoreError::DiskFull { .. }), "{error:?}");
        // Fill the disk again: the failed commit closed the database, which may have freed space.
        disk.fill();
        assert!(matches!(
            rocks.commit(&batch),
            Err(StoreError::DiskFull { .. })
        ));
        assert!(matches!(
            rocks.get(Table::Jobs, b"x"),
            Err(StoreError::DiskFull { .. })
        ));
        disk.free_space();
        rocks.commit(&batch).unwrap();
        rocks
            .commit(&[StoreWrite::put(
                Table::Meta,
                format!("round {round}").as_bytes(),
                "over",
            )])
            .unwrap();
        for key in &acknowledged {
            assert_eq!(
                rocks
                    .get(Table::Jobs, key.as_bytes())
                    .unwrap()
                    .map(|value| value.len()),
                Some(20_000),
                "{key}"
            );
        }
        // Keep the store small, or it would fill the disk even without the filler file.
        remove_keys(&mut rocks, &acknowledged);
        acknowledged.clear();
    }
    drop(rocks);
    disk.fill();
    match RocksStore::open(&dir) {
        Ok(_) | Err(StoreOpenError::DiskFull { .. }) => {}
        Err(other) => panic!("{other:?}"),
    }
    disk.free_space();
    let rocks = RocksStore::open(&dir).unwrap();
    for round in 0..3 {
        assert_eq!(
            rocks
                .get(Table::Meta, format!("round {round}").as_bytes())
                .unwrap(),
            Some(b"over".to_vec())
        );
    }
}

fn remove_keys(rocks: &mut RocksStore, keys: &[String]) {
    let batch: Vec<_> = keys
        .iter()
        .map(|key| StoreWrite::remove(Table::Jobs, key.as_bytes()))
        .collect();
    rocks.commit(&batch).unwrap();
}

#[test]
fn writer_pauses_on_full_disk_and_reports_it() {
    let Some(disk) = SmallDisk::mount() else {
        return;
    };
    let (paused_tx, paused_rx) = mpsc::channel();
    let on_disk_full =
        Box::new(move |error: Option<&StoreError>| paused_tx.send(error.is_some()).unwrap());
    let writer = StoreWriter::start(
        RocksStore::open(&disk.0.path().join("db")).unwrap(),
        on_disk_full,
    )
    .unwrap();
    disk.fill();
    let (result_tx, result_rx) = mpsc::channel();
    for number in 0..100_u8 {
        let result_tx = result_tx.clone();
        let batch = vec![StoreWrite::put(
            Table::Jobs,
            [number],
            vec![number; 100_000],
        )];
        writer
            .write(
                batch,
                Box::new(move |result| result_tx.send(result).unwrap()),
            )
            .unwrap();
    }
    assert!(paused_rx.recv_timeout(DEADLINE).unwrap());
    disk.free_space();
    assert!(!paused_rx.recv_timeout(DEADLINE).unwrap());
    for _ in 0..100 {
        result_rx.recv_timeout(DEADLINE).unwrap().unwrap();
    }
}

#[test]
fn blobs_cannot_use_reserved_disk_space() {
    let Some(disk) = SmallDisk::mount() else {
        return;
    };
    let blobs = BlobStore::open(&disk.0.path().join("blobs")).unwrap();
    blobs.set_reserve(15 << 20);
    assert!(blobs.put(&[7; 2 << 20]).is_err());
    blobs.set_reserve(4 << 20);
    blobs.put(&[7; 2 << 20]).unwrap();
    assert!(blobs.disk_has_space(1 << 20) && !blobs.disk_has_space(12 << 20));
}

#[test]
fn default_budget_is_half_of_the_free_space_and_survives_a_restart() {
    let Some(disk) = SmallDisk::mount() else {
        return;
    };
    let open = || {
        let blobs = BlobStore::open(&disk.0.path().join("blobs")).unwrap();
        blobs.set_budget(DiskBudget::HalfOfFreeSpace);
        blobs
    };
    // A store that is opened on a full disk must not keep its tiny budget.
    drop(open());
    disk.fill();
    let blobs = open();
    assert_eq!(blobs.capacity_bytes(), 0);
    std::fs::remove_file(disk.filler()).unwrap();
    blobs.put(&vec![7; 4 << 20]).unwrap();

    let capacity_mib = |blobs: &BlobStore| blobs.capacity_bytes() >> 20;
    assert_eq!([capacity_mib(&blobs), capacity_mib(&open())], [7, 7]);
}

/// A small tmpfs that is unmounted on drop, even if the test fails.
struct SmallDisk(TempDir);

impl SmallDisk {
    /// Mounts the tmpfs. Returns `None` if the current user lacks permission.
    fn mount() -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", SIZE, "tmpfs"])
            .arg(dir.path())
            .output();
        if mount.is_ok_and(|output| output.status.success()) {
            return Some(Self(dir));
        }
        swarm_test_support::skip_missing_prerequisite("mounting a tmpfs requires root");
        None
    }

    fn fill(&self) {
        let mut filler = File::create(self.filler()).unwrap();
        // Use decreasing write sizes down to one byte, since a large write that does not fit may
        // leave space unused.
        for chunk_len in [1 << 16, 1 << 10, 1] {
            while filler
                .write(&vec![7; chunk_len])
                .is_ok_and(|written| written > 0)
            {}
        }
    }

    fn free_space(&self) {
        // Truncate the file first, since a process spawned by a concurrent test may have inherited
        // its descriptor.
        File::create(self.filler()).unwrap();
        fs::remove_file(self.filler()).unwrap();
    }

    fn filler(&self) -> impl AsRef<Path> {
        self.0.path().join("filler")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, since files may still be open after a test failure.
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).status();
    }
}
