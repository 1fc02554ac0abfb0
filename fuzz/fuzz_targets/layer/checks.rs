//! Runs the layer cache on one input, and checks its effects on the file system.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use swarm_layers::{
    DiskQuota, LayerCache, LayerCacheOptions, LayerMergeError, LayerUnpackError, MountPointKind,
};
use swarm_protocol::Hash;
use swarm_protocol::workspace::WorkspacePath;

use super::archives;

/// The disk space for each layer and root, which stops bombs quickly.
const QUOTA_BYTES: u64 = 16 << 20;

#[derive(Debug)]
struct FixedQuota;

impl DiskQuota for FixedQuota {
    fn grow_to(&mut self, bytes: u64) -> Result<(), Box<dyn Error + Send + Sync>> {
        if bytes > QUOTA_BYTES {
            return Err("the disk is full".into());
        }
        Ok(())
    }
}

/// Panics if the layers that `input` describes have any effect besides a valid root.
pub fn unpack_and_merge(input: &[u8]) {
    // Syncing a real disk for every input would be too slow.
    let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let directory = directory.unwrap();
    let outside = directory.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("canary"), "alive").unwrap();
    let store = |archive: Vec<u8>| {
        let hash = Hash::of(&archive);
        let path = directory.path().join(hash.to_hex());
        fs::write(&path, archive).unwrap();
        (hash, path)
    };
    let archives = archives::from_input(input, outside.to_str().unwrap());
    let archives: Vec<_> = archives.into_iter().map(store).collect();
    let cache = LayerCache::open(LayerCacheOptions {
        directory: directory.path().join("cache"),
        bytes_max: u64::MAX,
        memory_bytes_max: u64::MAX,
        new_quota: Box::new(|| Box::new(FixedQuota)),
    });
    let cache = cache.unwrap();

    let before = snapshot(directory.path());
    check_root(&cache, &archives);
    cache.evict_unused(Duration::ZERO);
    assert_eq!(snapshot(directory.path()), before);
    assert_eq!(fs::read(outside.join("canary")).unwrap(), b"alive");
}

fn check_root(cache: &LayerCache, archives: &[(Hash, PathBuf)]) {
    let layers = match cache.unpack(archives, &|| false) {
        Ok(layers) => layers,
        Err(LayerUnpackError::Invalid { .. } | LayerUnpackError::Quota(_)) => return,
        Err(error) => panic!("a layer caused an error that blames the node: {error:?}"),
    };
    let mount_point = WorkspacePath::new("/c/canary").unwrap();
    let mount_points = BTreeMap::from([(mount_point, MountPointKind::File)]);
    let root = match cache.merge(&layers, &mount_points) {
        Ok(root) => root,
        Err(LayerMergeError::Invalid { .. } | LayerMergeError::Quota(_)) => return,
        Err(error) => panic!("a layer caused an error that blames the node: {error:?}"),
    };
    let entries = walk(root.path());
    assert!(entries[&root.path().join("c")].is_dir());
    assert!(entries[&root.path().join("c/canary")].is_file());
    for (path, metadata) in entries {
        let is_plain = metadata.is_file() || metadata.is_dir() || metadata.is_symlink();
        assert!(is_plain && metadata.mode() & 0o6000 == 0, "{path:?}");
    }
}

/// Every path with its mode and, outside the cache, the time of its last change of any kind.
fn snapshot(directory: &Path) -> Vec<(PathBuf, u32, Option<(i64, i64)>)> {
    let cache = directory.join("cache");
    let describe = |(path, metadata): (PathBuf, fs::Metadata)| {
        let changed =
            (!path.starts_with(&cache)).then(|| (metadata.ctime(), metadata.ctime_nsec()));
        (path, metadata.mode(), changed)
    };
    walk(directory).into_iter().map(describe).collect()
}

fn walk(root: &Path) -> BTreeMap<PathBuf, fs::Metadata> {
    let mut found = BTreeMap::new();
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        // A path in a root can exceed `PATH_MAX` together with the root's own path.
        for entry in fs::read_dir(directory).into_iter().flatten() {
            let entry = entry.unwrap();
            let metadata = entry.metadata().unwrap();
            if metadata.is_dir() {
                pending.push(entry.path());
            }
            found.insert(entry.path(), metadata);
        }
    }
    found
}
