//! Eviction, restarts and concurrent calls.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Barrier};
use std::time::Duration;
use std::{fs, mem, thread};

use swarm_layers::{LayerMergeError, LayerUnpackError};
use swarm_protocol::Hash;

use crate::support::{TestCache, TestLayer, layer, listing};

/// Room for two layers from [`package`] and a few roots, but not for three layers.
const TWO_PACKAGES_BYTES: u64 = 280_000;
const UNLIMITED: u64 = u64::MAX;

#[test]
fn least_recently_used_layer_is_evicted_for_the_size_limit_or_the_quota() {
    for (bytes_max, capacity) in [
        (TWO_PACKAGES_BYTES, UNLIMITED),
        (UNLIMITED, TWO_PACKAGES_BYTES),
    ] {
        let cache = TestCache::new().restart(bytes_max, capacity);
        for name in ["a", "b", "a", "c"] {
            cache.unpack(&package(name).tar()).unwrap();
        }
        assert_eq!(cached_packages(&cache), ["a", "c"]);
    }
}

#[test]
fn root_protects_its_layers_only_while_it_is_in_use() {
    let cache = TestCache::new().restart(0, TWO_PACKAGES_BYTES);
    let root = cache.merge(&[package("a"), package("b")]).unwrap();
    cache.cache.evict_unused(Duration::ZERO);
    let result = cache.unpack(&package("c").tar());
    assert!(matches!(result, Err(LayerUnpackError::Quota(_))));
    assert_eq!(cached_packages(&cache), ["a", "b"]);

    drop(root);
    cache.unpack(&package("c").tar()).unwrap();
    assert_eq!(cached_packages(&cache), ["c"]);
}

#[test]
fn idle_roots_are_deleted_before_layers() {
    let cache = TestCache::new();
    let root = cache.merge(&[package("a")]).unwrap().path().to_owned();
    cache.cache.evict_unused(Duration::from_secs(3600));
    assert_eq!(cache.merge(&[package("a")]).unwrap().path(), root);

    cache.cache.evict_unused(Duration::from_nanos(1));
    assert!(!root.exists());
    assert_eq!(cached_packages(&cache), ["a"]);

    cache.cache.evict_unused(Duration::ZERO);
    cache.assert_empty();
}

#[test]
fn number_of_unused_roots_is_bounded() {
    let cache = TestCache::new();
    let merge = |number: u32| cache.merge(&[layer().file(&number.to_string(), "")]);
    let roots: Vec<_> = (0..20)
        .map(|it| merge(it).unwrap().path().to_owned())
        .collect();
    let first_kept = roots.iter().position(|root| root.exists());
    assert_eq!(first_kept, Some(4));
}

#[test]
fn layers_survive_a_crash_but_roots_do_not() {
    let cache = TestCache::new();
    let archive = cache.store(&package("a").tar());
    let root = cache.merge(&[package("a")]).unwrap();
    let (root_path, expected) = (root.path().to_owned(), listing(root.path()));
    mem::forget(root);

    let cache = cache.restart(UNLIMITED, UNLIMITED);
    assert!(!root_path.exists());
    assert!(cache.disk.used.load(SeqCst) > 100_000);
    fs::remove_file(&archive.1).unwrap();
    let layers = cache.cache.unpack(&[archive], &|| false).unwrap();
    let root = cache.cache.merge(&layers, &BTreeMap::new()).unwrap();
    assert_eq!(listing(root.path()), expected);
}

#[test]
fn restart_with_less_space_keeps_the_most_recently_used_layers() {
    for (bytes_max, capacity) in [
        (TWO_PACKAGES_BYTES, UNLIMITED),
        (UNLIMITED, TWO_PACKAGES_BYTES),
    ] {
        let cache = TestCache::new();
        for name in ["a", "b", "c", "c", "a"] {
            cache.unpack(&package(name).tar()).unwrap();
        }
        let cache = cache.restart(bytes_max, capacity);
        assert_eq!(cached_packages(&cache), ["a", "c"]);
    }
}

#[test]
fn damaged_layer_is_reported_and_can_be_unpacked_again() {
    let remove: fn(&Path) = |path| fs::remove_file(path).unwrap();
    let truncate: fn(&Path) = |path| fs::write(path, "").unwrap();
    for (file, damage) in [("0", remove), ("index", remove), ("index", truncate)] {
        let cache = TestCache::new();
        let hash = cache.unpack(&package("a").tar()).unwrap().hash();
        let file = format!("cache/unpacked-v2/{}/{file}", hash.to_hex());
        damage(&cache.directory.path().join(file));
        let result = cache.merge(&[package("a")]);
        assert!(matches!(result, Err(LayerMergeError::Damaged { .. })));
        cache.assert_empty();
        cache.merge(&[package("a")]).unwrap();
    }
}

#[test]
fn concurrent_calls_write_each_layer_and_root_once() {
    let cache = TestCache::new();
    let archives = ["a", "b", "c", "a"].map(|name| cache.store(&package(name).tar()));
    let start = Barrier::new(4);
    let prepare = || {
        start.wait();
        let layers = cache.cache.unpack(&archives, &|| false).unwrap();
        let hashes = layers.iter().map(|layer| layer.hash());
        assert!(hashes.eq(archives.iter().map(|(hash, _)| *hash)));
        cache.cache.merge(&layers, &BTreeMap::new()).unwrap()
    };
    let roots = thread::scope(|scope| {
        let threads = [(); 4].map(|()| scope.spawn(prepare));
        threads.map(|thread| thread.join().unwrap())
    });
    assert!(roots.iter().all(|root| Arc::ptr_eq(root, &roots[0])));
    assert_eq!(cache.disk.reservations.load(SeqCst), 3 + 1);
}

#[test]
fn cancelled_call_leaves_nothing_and_does_not_block_the_next() {
    let cache = TestCache::new();
    let archives = ["a", "b"].map(|name| cache.store(&package(name).tar()));
    let checks = AtomicU32::new(0);
    let result = cache
        .cache
        .unpack(&archives, &|| checks.fetch_add(1, SeqCst) >= 4);
    assert!(matches!(result, Err(LayerUnpackError::Cancelled)));
    cache.assert_empty();
    cache.cache.unpack(&archives, &|| false).unwrap();
}

/// A layer of about 100 kB.
fn package(name: &str) -> TestLayer {
    layer().file(name, &name.repeat(100_000))
}

fn cached_packages(cache: &TestCache) -> Vec<&'static str> {
    let is_cached = |name: &&str| cache.cache.get(Hash::of(&package(name).tar())).is_some();
    ["a", "b", "c"].into_iter().filter(is_cached).collect()
}
