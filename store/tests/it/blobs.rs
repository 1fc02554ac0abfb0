//! A blob is complete, verified and durable, or it does not exist.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use swarm_protocol::Hash;
use swarm_store::{BlobError, BlobStore, DiskBudget, OutOfSpace};
use tempfile::TempDir;

#[test]
fn stored_blob_is_readable_by_hash() {
    let (dir, blobs) = empty_store();
    let hash = blobs.put(b"hello").unwrap();
    assert_eq!(hash, Hash::of(b"hello"));
    assert_eq!(blobs.put(b"hello").unwrap(), hash);
    assert_eq!(blobs.read(hash, 5).unwrap(), b"hello");
    assert_eq!(
        (blobs.len(hash).unwrap(), blobs.verify(hash).unwrap()),
        (5, 5)
    );
    assert_eq!(
        blobs.path(hash),
        dir.path().join(&hash.to_hex()[..2]).join(hash.to_hex())
    );

    let reopened = BlobStore::open(dir.path()).unwrap();
    assert_eq!(reopened.read(hash, 5).unwrap(), b"hello");
}

#[test]
fn put_all_stores_every_blob() {
    let (_dir, blobs) = empty_store();
    let texts: Vec<String> = (0..50).map(|n| format!("blob {n}")).collect();
    let hashes = blobs
        .put_all(texts.iter().map(|text| text.as_bytes()))
        .unwrap();
    for (text, hash) in texts.iter().zip(&hashes) {
        assert_eq!(blobs.read(*hash, 100).unwrap(), text.as_bytes());
    }
    let large = blobs.put(&[7; 300_000]).unwrap();
    let all: BTreeSet<Hash> = hashes.into_iter().chain([large]).collect();
    assert_eq!(
        BTreeSet::from_iter(blobs.list().unwrap().iter().map(|blob| blob.hash)),
        all
    );
}

#[test]
fn put_from_stores_reader_contents_by_hash() {
    let (dir, blobs) = empty_store();
    let bytes = [7; 300_000];
    assert_eq!(
        blobs.put_from(&bytes[..], dir.path()).unwrap(),
        (Hash::of(&bytes), 300_000)
    );
    assert_eq!(blobs.read(Hash::of(&bytes), 300_000).unwrap(), bytes);
    let unreadable = blobs
        .put_from(File::open(dir.path()).unwrap(), dir.path())
        .unwrap_err();
    assert!(
        matches!(
            unreadable,
            BlobError::Io {
                operation: "read",
                ..
            }
        ),
        "{unreadable:?}"
    );
}

#[test]
fn blob_is_written_in_chunks() {
    let (dir, blobs) = empty_store();
    let hash = Hash::of(b"hello");
    let mut writer = blobs.writer(5).unwrap();
    writer.write(b"hel").unwrap();
    writer.write(b"").unwrap();
    writer.write(b"lo").unwrap();
    assert!(!blobs.contains(hash));
    writer.finish().unwrap();
    assert_eq!(blobs.read(hash, 5).unwrap(), b"hello");
    assert_no_temp_files(dir.path());
}

#[test]
fn oversized_blob_is_not_stored() {
    let (dir, blobs) = empty_store();
    let hash = Hash::of(b"hello");
    let mut writer = blobs.writer(4).unwrap();
    assert!(matches!(
        writer.write(b"hello").unwrap_err(),
        BlobError::TooLarge { max: 4 }
    ));
    drop(writer);
    assert!(!blobs.contains(hash));
    assert_no_temp_files(dir.path());
}

#[test]
fn unknown_hash_is_reported_as_missing() {
    let (_dir, blobs) = empty_store();
    let hash = Hash::of(b"hello");
    assert!(!blobs.contains(hash));
    assert!(matches!(
        blobs.read(hash, 5).unwrap_err(),
        BlobError::Missing { .. }
    ));
    assert!(matches!(
        blobs.len(hash).unwrap_err(),
        BlobError::Missing { .. }
    ));
    assert!(matches!(
        blobs.verify(hash).unwrap_err(),
        BlobError::Missing { .. }
    ));
}

#[test]
fn read_rejects_blob_over_size_limit() {
    let (_dir, blobs) = empty_store();
    let hash = blobs.put(b"hello").unwrap();
    assert!(matches!(
        blobs.read(hash, 4).unwrap_err(),
        BlobError::TooLarge { max: 4 }
    ));
}

type ReadBlobFn = fn(&BlobStore, Hash) -> Result<(), BlobError>;

#[test]
fn corrupt_blob_is_never_served_and_can_be_stored_again() {
    let corruptions: [fn(&mut Vec<u8>); 4] = [
        |bytes| bytes[2] ^= 1,
        |bytes| bytes.truncate(4),
        |bytes| bytes.truncate(0),
        |bytes| bytes.extend_from_slice(b"!"),
    ];
    let readers: [ReadBlobFn; 3] = [
        |blobs, hash| blobs.read(hash, 99).map(drop),
        |blobs, hash| blobs.verify(hash).map(drop),
        |blobs, hash| read_via_source(blobs, hash).map(drop),
    ];
    for corrupt in corruptions {
        for read in readers {
            let (dir, blobs) = empty_store();
            let hash = blobs.put(b"hello").unwrap();
            let mut bytes = fs::read(blobs.path(hash)).unwrap();
            corrupt(&mut bytes);
            fs::write(blobs.path(hash), &bytes).unwrap();

            assert!(matches!(
                read(&blobs, hash).unwrap_err(),
                BlobError::Corrupt { .. }
            ));
            assert!(!blobs.contains(hash));
            assert_eq!(
                fs::read(dir.path().join("damaged").join(hash.to_hex())).unwrap(),
                bytes
            );
            blobs.put(b"hello").unwrap();
            assert_eq!(blobs.read(hash, 5).unwrap(), b"hello");
        }
    }
}

#[test]
fn verification_of_large_blob_is_cached_until_mtime_changes() {
    let (_dir, blobs) = empty_store();
    let hash = blobs.put(&vec![1; 20 << 20]).unwrap();
    blobs.verify_cached(hash).unwrap();
    assert!(blobs.claim(hash));
    let file = File::options().write(true).open(blobs.path(hash)).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();

    file.write_all_at(b"damage", 1 << 20).unwrap();
    file.set_modified(modified).unwrap();
    assert_eq!(
        blobs.verify_cached(hash).unwrap(),
        20 << 20,
        "the cached verification should have been used"
    );

    file.set_modified(modified + Duration::from_secs(1))
        .unwrap();
    assert!(matches!(
        blobs.verify_cached(hash).unwrap_err(),
        BlobError::Corrupt { .. }
    ));
}

#[test]
fn stored_blob_is_not_hashed_again_until_it_is_modified() {
    let (_dir, blobs) = empty_store();
    let hash = blobs.put(&vec![1; 2 << 20]).unwrap();
    let file = File::options().write(true).open(blobs.path(hash)).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();

    file.write_all_at(b"damage", 0).unwrap();
    file.set_modified(modified).unwrap();
    assert!(blobs.verify_cached(hash).is_ok(), "it was hashed again");

    file.set_modified(modified + Duration::from_secs(1))
        .unwrap();
    assert!(blobs.verify_cached(hash).is_err());
}

#[test]
fn large_batch_with_duplicates_and_stored_blobs_is_charged_once() {
    let (dir, blobs) = empty_store();
    blobs.put(&[0]).unwrap();
    let contents = Vec::from_iter((0..200).map(|number| [number % 100]));

    let hashes = blobs.put_all(contents.iter().map(|it| &it[..])).unwrap();

    assert_eq!(
        hashes,
        Vec::from_iter(contents.iter().map(|it| Hash::of(it)))
    );
    assert_eq!(blobs.used_bytes(), 100);
    assert_no_temp_files(dir.path());
}

#[test]
fn storing_blob_again_repairs_undetected_corruption() {
    let (_dir, blobs) = empty_store();
    let hash = blobs.put(b"hello").unwrap();
    fs::write(blobs.path(hash), "hullo").unwrap();
    blobs.put(b"hello").unwrap();
    assert_eq!(blobs.read(hash, 5).unwrap(), b"hello");
}

#[test]
fn temp_files_are_removed_on_open() {
    let (dir, blobs) = empty_store();
    let mut writer = blobs.writer(5).unwrap();
    writer.write(b"hel").unwrap();
    std::mem::forget(writer); // simulates a killed process
    assert_eq!(fs::read_dir(dir.path().join("tmp")).unwrap().count(), 1);
    BlobStore::open(dir.path()).unwrap();
    assert_no_temp_files(dir.path());
}

#[test]
fn threads_can_store_same_blob_concurrently() {
    let (dir, blobs) = empty_store();
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                for n in 0..20_u32 {
                    let bytes = n.to_be_bytes();
                    let hash = blobs.put(&bytes).unwrap();
                    let mut writer = blobs.writer(4).unwrap();
                    writer.write(&bytes).unwrap();
                    writer.finish().unwrap();
                    assert_eq!(blobs.read(hash, 4).unwrap(), bytes);
                }
            });
        }
    });
    assert_no_temp_files(dir.path());
}

fn empty_store() -> (TempDir, BlobStore) {
    let dir = tempfile::tempdir().unwrap();
    let blobs = BlobStore::open(dir.path()).unwrap();
    (dir, blobs)
}

fn assert_no_temp_files(dir: &Path) {
    assert_eq!(fs::read_dir(dir.join("tmp")).unwrap().count(), 0);
}

#[test]
fn source_serves_intact_blob_and_fails_on_corrupt_blob() {
    let (_dir, blobs) = empty_store();
    let bytes: Vec<u8> = (0..100_u8).collect();
    let hash = blobs.put(&bytes).unwrap();
    assert_eq!(read_via_source(&blobs, hash).unwrap(), bytes);
    assert_eq!(
        read_via_source(&blobs, blobs.put(b"").unwrap()).unwrap(),
        b""
    );

    fs::write(blobs.path(hash), [7; 100]).unwrap();
    assert!(matches!(
        read_via_source(&blobs, hash),
        Err(BlobError::Corrupt { .. })
    ));
    assert!(!blobs.contains(hash));
}

/// Reads a whole blob through its `VerifiedBlobReader`, one chunk group at a time.
fn read_via_source(blobs: &BlobStore, hash: Hash) -> Result<Vec<u8>, BlobError> {
    let mut source = blobs.source(hash)?;
    (0..source.group_count())
        .map(|group| source.read(group))
        .collect::<Result<Vec<_>, _>>()
        .map(|groups| groups.concat())
}

#[test]
fn disk_failure_is_reported_once_and_full_disk_is_not_a_failure() {
    let (dir, blobs) = empty_store();
    let (failure_tx, failure_rx) = std::sync::mpsc::channel();
    blobs.on_failure(move |message| failure_tx.send(message).unwrap());
    let full = Path::new("/dev/full");
    if full.exists() {
        blobs.report_io_error("write", full, &fs::write(full, "x").unwrap_err());
    }
    let broken = || std::io::Error::from_raw_os_error(5);
    assert!(!blobs.has_failed());
    blobs.report_io_error("write", dir.path(), &broken());
    blobs.report_io_error("write", dir.path(), &broken());
    assert!(blobs.has_failed());
    let message = format!(
        "write `{}`: Input/output error (os error 5)",
        dir.path().display()
    );
    assert_eq!(failure_rx.try_iter().collect::<Vec<_>>(), [message]);
}

#[test]
fn blobs_above_high_water_mark_are_rejected_without_eviction() {
    let (_dir, blobs) = empty_store();
    let old = blobs.put(&[1; 50_000]).unwrap();
    blobs.set_budget(DiskBudget::Bytes(100_000));
    assert_eq!(blobs.used_bytes(), 50_000);
    let refused = blobs.put(&[2; 50_000]).unwrap_err();
    let OutOfSpace::Budget {
        used: 50_000,
        budget: 100_000,
    } = expect_out_of_space(&refused)
    else {
        panic!("{refused:?}")
    };
    expect_out_of_space(
        &blobs
            .open_partial(Hash::of(b"arriving"), 60_000)
            .unwrap_err(),
    );
    let mut writer = blobs.writer(60_000).unwrap();
    writer.write(&[3; 30_000]).unwrap();
    expect_out_of_space(&writer.write(&[3; 30_000]).unwrap_err());
    assert_eq!(blobs.used_bytes(), 80_000);
    drop(writer);

    // A blob that is already stored needs no additional space, and a new one that fits is accepted.
    blobs.put(&[1; 50_000]).unwrap();
    blobs.put(&[4; 30_000]).unwrap();
    assert_eq!(
        (blobs.used_bytes(), blobs.read(old, 50_000).unwrap().len()),
        (80_000, 50_000)
    );
    assert!(blobs.out_of_space().is_some());
    fs::remove_file(blobs.path(old)).unwrap();
    blobs.release_space(50_000);
    blobs.put(&[5; 50_000]).unwrap();
}

fn expect_out_of_space(error: &BlobError) -> OutOfSpace {
    let BlobError::OutOfSpace { cause } = error else {
        panic!("{error:?}")
    };
    *cause
}
