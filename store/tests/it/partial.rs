//! Partial blobs: chunk groups arrive in any order from any number of sources, and downloads resume
//! after a crash.

use std::fs;
use std::os::unix::fs::MetadataExt;

use swarm_protocol::Hash;
use swarm_store::{
    BlobError, BlobStore, GROUP_BYTES, GroupRange, PartialBlob, VerifiedBlobReader, encoded_bytes,
    group_count,
};
use tempfile::TempDir;

#[test]
fn blob_is_assembled_from_groups_in_any_order() {
    for len in [
        1,
        GROUP_BYTES,
        GROUP_BYTES + 1,
        5 * GROUP_BYTES,
        7 * GROUP_BYTES + 99,
    ] {
        let (_source_dir, source, hash, bytes) = store_with_blob(len);
        let (_dir, blobs) = empty_store();
        let partial = blobs.open_partial(hash, len).unwrap();
        for group in (0..group_count(len)).rev() {
            let range = group..group + 1;
            let encoded = encode(&source, hash, &range);
            assert_eq!(encoded.len(), encoded_bytes(len, &range));
            assert!(PartialBlob::verify_proof(hash, len, &range, &encoded));
            partial.write_groups(&range, &encoded).unwrap();
        }
        partial.finish().unwrap();
        assert_eq!(blobs.read(hash, len).unwrap(), bytes);
        assert_eq!(
            fs::metadata(blobs.path(hash)).unwrap().mode() & 0o111,
            0o111,
            "blob files must be executable"
        );
        assert_eq!(
            encode(&blobs, hash, &(0..group_count(len))),
            encode(&source, hash, &(0..group_count(len)))
        );
    }
}

#[test]
fn group_with_flipped_bit_is_rejected_without_side_effects() {
    let len = 4 * GROUP_BYTES + 5;
    let (_source_dir, source, hash, _) = store_with_blob(len);
    let (_dir, blobs) = empty_store();
    let partial = blobs.open_partial(hash, len).unwrap();
    let range = 2..4;
    let encoded = encode(&source, hash, &range);
    for at in (0..encoded.len()).step_by(9973).chain([encoded.len() - 1]) {
        let mut wrong = encoded.clone();
        wrong[at] ^= 4;
        assert!(
            matches!(
                partial.write_groups(&range, &wrong),
                Err(BlobError::InvalidProof { .. })
            ),
            "byte {at}"
        );
    }
    assert!(matches!(
        partial.write_groups(&(1..3), &encoded),
        Err(BlobError::InvalidProof { .. })
    ));
    assert!(matches!(
        partial.write_groups(&range, &encoded[1..]),
        Err(BlobError::InvalidProof { .. })
    ));
    assert!(partial.present_groups().is_clear());
    partial.write_groups(&range, &encoded).unwrap();
    assert_eq!(partial.present_groups().ones().collect::<Vec<_>>(), [2, 3]);
}

#[test]
fn proof_of_last_group_rejects_wrong_length() {
    let len = 3 * GROUP_BYTES + 5;
    let (_source_dir, source, hash, _) = store_with_blob(len);
    let last = 3..4;
    let encoded = encode(&source, hash, &last);
    assert!(PartialBlob::verify_proof(hash, len, &last, &encoded));
    for wrong in [len - 1, len + 1, len + GROUP_BYTES, GROUP_BYTES, 1, 0] {
        let last = group_count(wrong) - 1..group_count(wrong);
        assert!(
            !PartialBlob::verify_proof(hash, wrong, &last, &encoded),
            "{wrong}"
        );
    }
}

#[test]
fn partial_download_resumes_after_crash() {
    let len = 9 * GROUP_BYTES + 1;
    let (_source_dir, source, hash, bytes) = store_with_blob(len);
    let (dir, blobs) = empty_store();
    let partial = blobs.open_partial(hash, len).unwrap();
    for range in [9..10, 0..3, 6..7] {
        partial
            .write_groups(&range, &encode(&source, hash, &range))
            .unwrap();
    }
    std::mem::forget((partial, blobs)); // simulates a killed process

    // Also corrupt one of the received chunk groups on disk.
    let part = dir.path().join("part").join(hash.to_hex());
    let mut corrupted = fs::read(&part).unwrap();
    corrupted[GROUP_BYTES as usize + 17] ^= 1;
    fs::write(&part, corrupted).unwrap();

    let blobs = BlobStore::open(dir.path()).unwrap();
    assert_eq!(blobs.partial_len(hash), Some(len));
    let partial = blobs.open_partial(hash, len).unwrap();
    assert_eq!(
        partial.present_groups().ones().collect::<Vec<_>>(),
        [0, 2, 6, 9]
    );
    for range in [1..2, 3..6, 7..9] {
        partial
            .write_groups(&range, &encode(&source, hash, &range))
            .unwrap();
    }
    partial.finish().unwrap();
    assert_eq!(
        (blobs.read(hash, len).unwrap(), blobs.partial_len(hash)),
        (bytes, None)
    );
}

#[test]
fn partial_blob_is_served_during_download() {
    let len = 4 * GROUP_BYTES;
    let (_source_dir, source, hash, _) = store_with_blob(len);
    let (dir, blobs) = empty_store();
    assert!(matches!(blobs.source(hash), Err(BlobError::Missing { .. })));
    let partial = blobs.open_partial(hash, len).unwrap();
    let encoded = encode(&source, hash, &(1..3));
    partial.write_groups(&(1..3), &encoded).unwrap();
    let mut partial_source = blobs.source(hash).unwrap();
    assert_eq!(
        partial_source
            .present_groups()
            .unwrap()
            .ones()
            .collect::<Vec<_>>(),
        [1, 2]
    );
    assert_eq!(encode(&blobs, hash, &(1..3)), encoded);
    assert!(matches!(
        partial_source.encode(&(0..2)),
        Err(BlobError::Missing { .. })
    ));

    // A chunk group that was corrupted on disk is not served.
    let part = dir.path().join("part").join(hash.to_hex());
    let mut corrupted = fs::read(&part).unwrap();
    corrupted[GROUP_BYTES as usize] ^= 1;
    fs::write(&part, corrupted).unwrap();
    assert!(partial_source.read(1).is_err() && partial_source.read(2).is_ok());
    partial.write_groups(&(1..3), &encoded).unwrap();

    // A source opened during the download still works after the blob is complete.
    for range in [0..1, 3..4] {
        partial
            .write_groups(&range, &encode(&source, hash, &range))
            .unwrap();
    }
    partial.finish().unwrap();
    assert_eq!(
        encoded_from(&mut partial_source, &(0..4)),
        encode(&source, hash, &(0..4))
    );
    assert!(blobs.source(hash).unwrap().present_groups().is_none());
}

#[test]
fn missing_or_corrupt_tree_is_rebuilt_and_corrupt_blob_is_not_served() {
    let len = 6 * GROUP_BYTES;
    let (source_dir, source, hash, bytes) = store_with_blob(len);
    let expected = encode(&source, hash, &(2..4));
    let tree = source_dir
        .path()
        .join(&hash.to_hex()[..2])
        .join(format!("{}.tree", hash.to_hex()));
    let stored = fs::read(&tree).unwrap();
    fs::remove_file(&tree).unwrap();
    assert_eq!(encode(&source, hash, &(2..4)), expected);
    assert_eq!(fs::read(&tree).unwrap(), stored);
    fs::write(&tree, vec![7; stored.len()]).unwrap();
    assert_eq!(encode(&source, hash, &(2..4)), expected);
    assert_eq!(fs::read(&tree).unwrap(), stored);

    let mut corrupted = bytes;
    corrupted[5 * GROUP_BYTES as usize] ^= 1;
    fs::write(source.path(hash), corrupted).unwrap();
    let mut open = source.source(hash).unwrap();
    assert_eq!(open.read(4).unwrap().len() as u64, GROUP_BYTES);
    assert!(matches!(open.read(5), Err(BlobError::Corrupt { .. })));
    assert!(!source.contains(hash));
}

/// Otherwise a task that executes the blob fails with `ETXTBSY`.
#[test]
#[cfg(target_os = "linux")]
fn finished_blob_is_not_open_for_writing_while_it_is_served() {
    let len = 2 * GROUP_BYTES;
    let (_source_dir, source, hash, _) = store_with_blob(len);
    let (_dir, blobs) = empty_store();
    let partial = blobs.open_partial(hash, len).unwrap();
    let encoded = encode(&source, hash, &(0..2));
    partial.write_groups(&(0..2), &encoded).unwrap();
    let mut reader = blobs.source(hash).unwrap();
    let slow_session = partial.clone();

    partial.finish().unwrap();
    slow_session.write_groups(&(0..2), &encoded).unwrap();

    // The permissions of a link in this directory show how its file was opened.
    let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
    let blob_path = blobs.path(hash).canonicalize().unwrap();
    let of_blob = descriptors.filter(|fd| fs::read_link(fd.path()).is_ok_and(|it| it == blob_path));
    let write_bits = of_blob.map(|fd| fd.metadata().unwrap().mode() & 0o200);
    assert_eq!(Vec::from_iter(write_bits), [0]);
    assert_eq!(encoded_from(&mut reader, &(0..2)), encoded);
}

fn empty_store() -> (TempDir, BlobStore) {
    let dir = tempfile::tempdir().unwrap();
    let blobs = BlobStore::open(dir.path()).unwrap();
    (dir, blobs)
}

/// Returns a blob store that contains one blob of `len` bytes, along with the blob's hash and
/// contents.
fn store_with_blob(len: u64) -> (TempDir, BlobStore, Hash, Vec<u8>) {
    let (dir, blobs) = empty_store();
    let bytes: Vec<u8> = (0..len)
        .map(|at| (at % 251) as u8 ^ (at / GROUP_BYTES) as u8)
        .collect();
    let hash = blobs.put(&bytes).unwrap();
    (dir, blobs, hash, bytes)
}

fn encode(blobs: &BlobStore, hash: Hash, groups: &GroupRange) -> Vec<u8> {
    encoded_from(&mut blobs.source(hash).unwrap(), groups)
}

fn encoded_from(source: &mut VerifiedBlobReader, groups: &GroupRange) -> Vec<u8> {
    source.encode(groups).unwrap()
}
