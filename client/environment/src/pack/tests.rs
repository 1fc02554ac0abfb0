use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixListener;
use std::sync::Mutex;
use std::time::{Duration, UNIX_EPOCH};

use swarm_protocol::Hash;

use super::*;
use crate::prefix::test_tree::TestTree;

#[test]
fn unpacking_restores_names_links_and_times() {
    let tree = TestTree::new();
    let long_name = format!("/{}/{}", "d".repeat(150), "f".repeat(150));
    let long_target = format!("./{}//x/", "t".repeat(150));
    let binary_name = Path::new(OsStr::from_bytes(b"/z/\xff\xfe"));
    let file = tree.write("file", "content");
    let modified = UNIX_EPOCH + Duration::from_secs(1_600_000_000);
    File::open(&file).unwrap().set_modified(modified).unwrap();
    fs::hard_link(&file, tree.path("other")).unwrap();
    let mut contents = layer([
        (&long_name, LayerEntry::Local(file)),
        ("/z/hard", LayerEntry::Local(tree.path("other"))),
        ("/z/soft", LayerEntry::Symlink(long_target.clone().into())),
        ("/z/empty", LayerEntry::Local(tree.root.clone())),
    ]);
    let entries = &mut contents.entries;
    entries.insert(binary_name.into(), generated("#!/bin/sh"));

    let (packed, _) = pack(&tree, &contents).unwrap();
    let bytes = fs::read(&packed.file).unwrap();
    assert_eq!(packed.blob.hash, Hash::of(&bytes));
    assert_eq!(packed.blob.len, bytes.len() as u64);
    open(&packed).unpack(tree.path("out")).unwrap();

    let unpacked = tree.path(format!("out{long_name}"));
    assert_eq!(fs::read_to_string(&unpacked).unwrap(), "content");
    let metadata = fs::metadata(unpacked).unwrap();
    assert_eq!(metadata.modified().unwrap(), modified);
    assert_eq!(metadata.nlink(), 2);
    let target = fs::read_link(tree.path("out/z/soft")).unwrap();
    assert_eq!(target.as_os_str(), long_target.as_str());
    assert_eq!(fs::read_dir(tree.path("out/z/empty")).unwrap().count(), 0);
    let script = tree.path(OsStr::from_bytes(b"out/z/\xff\xfe"));
    assert_eq!(fs::metadata(script).unwrap().mode() & 0o7777, 0o755);
}

#[test]
fn each_parent_is_listed_once_before_its_content() {
    let paths = ["/a/b/c", "/a/b.txt", "/a/b/d/e", "/f"];
    let contents = layer(paths.map(|path| (path, generated(""))));
    let tree = TestTree::new();
    let mut archive = open(&pack(&tree, &contents).unwrap().0);
    let entries = archive.entries().unwrap().map(Result::unwrap);
    let names = entries.map(|it| it.path().unwrap().display().to_string());
    let expected = ["a", "a/b", "a/b/c", "a/b/d", "a/b/d/e", "a/b.txt", "f"];
    assert_eq!(names.collect::<Vec<_>>(), expected);
}

#[test]
fn hash_ignores_the_source_and_the_times_of_directories() {
    let hash_in_new_tree = |directory_time| {
        let tree = TestTree::new();
        let file = tree.write("file", "same");
        for (path, seconds) in [(&file, 1), (&tree.root, directory_time)] {
            let time = UNIX_EPOCH + Duration::from_secs(seconds);
            File::open(path).unwrap().set_modified(time).unwrap();
        }
        let contents = layer([
            ("/opt", LayerEntry::Local(tree.root.clone())),
            ("/opt/file", LayerEntry::Local(file)),
        ]);
        pack(&TestTree::new(), &contents).unwrap().0.blob
    };
    assert_eq!(hash_in_new_tree(100), hash_in_new_tree(200));
}

#[test]
fn unchanged_layer_is_packed_once_into_a_private_cache() {
    let tree = TestTree::new();
    let old_file = Path::new("/bin/sh").canonicalize().unwrap();
    let bytes = fs::metadata(&old_file).unwrap().len();
    let contents = layer([("/sh", LayerEntry::Local(old_file))]);
    let (first, progress) = pack(&tree, &contents).unwrap();
    assert_eq!(progress[0], PackProgress::Planned { layers: 1, bytes });
    assert_eq!(pack(&tree, &contents).unwrap(), (first.clone(), Vec::new()));
    for path in [&first.file, &tree.path("cache/layers")] {
        assert_eq!(fs::metadata(path).unwrap().mode() & 0o077, 0);
    }
}

#[test]
fn deleted_or_truncated_archive_is_packed_again() {
    let tree = TestTree::new();
    let contents = layer([("/a", generated("a"))]);
    let (packed, _) = pack(&tree, &contents).unwrap();
    for damage in [|it| fs::remove_file(it), |it| fs::write(it, "x")] {
        damage(&packed.file).unwrap();
        assert_eq!(pack(&tree, &contents).unwrap().0, packed);
        assert_eq!(Hash::of(&fs::read(&packed.file).unwrap()), packed.blob.hash);
    }
}

#[test]
fn edit_that_keeps_size_and_time_is_noticed() {
    let tree = TestTree::new();
    let contents = layer([("/a", LayerEntry::Local(tree.path("a")))]);
    let pack_version = |text| {
        let file = File::open(tree.write("a", text)).unwrap();
        file.set_modified(UNIX_EPOCH).unwrap();
        pack(&tree, &contents).unwrap().0.blob
    };
    assert_ne!(pack_version("one"), pack_version("two"));
}

#[test]
fn stamp_of_a_file_that_was_just_written_is_unreliable() {
    let tree = TestTree::new();
    let before = SystemTime::now();
    let contents = layer([("/a", LayerEntry::Local(tree.write("a", "")))]);
    assert!(!LayerStamp::at(&contents, before).unwrap().is_reliable);
    let later = SystemTime::now() + Duration::from_secs(10);
    assert!(LayerStamp::at(&contents, later).unwrap().is_reliable);
}

#[test]
fn eviction_takes_the_oldest_and_spares_recent_uses() {
    let tree = TestTree::new();
    let now = SystemTime::now();
    let layers = ["a", "b", "c"].map(|text| layer([("/a", generated(text))]));
    let packed = layers.each_ref().map(|it| pack(&tree, it).unwrap().0);
    for (layer, hours) in packed.iter().zip([4, 3, 2]) {
        let archive = File::open(&layer.file).unwrap();
        let last_use = now - Duration::from_hours(hours);
        archive.set_modified(last_use).unwrap();
    }
    pack(&tree, &layers[0]).unwrap();

    let cache = PackCache::new(tree.path("cache/layers"));
    let remaining = || packed.each_ref().map(|it| it.file.exists());
    cache.evict(packed[0].blob.len + packed[2].blob.len, now);
    assert_eq!(remaining(), [true, false, true]);
    cache.evict(0, now);
    assert_eq!(remaining(), [true, false, false]);
    assert_eq!(fs::read_dir(cache.directory()).unwrap().count(), 2);
}

#[test]
fn concurrent_packers_agree_and_keep_the_order() {
    let tree = TestTree::new();
    let new_layer = |index: u32| layer([("/a", generated(&index.to_string()))]);
    let layers: Vec<_> = (0..20).map(new_layer).collect();
    let pack_all = || LayerPacker::new(&tree.path("cache")).pack(&layers, &|_| {});
    let (first, second) = thread::scope(|scope| {
        let other = scope.spawn(pack_all);
        (pack_all().unwrap(), other.join().unwrap().unwrap())
    });
    let one_by_one = layers.iter().map(|it| pack(&tree, it).unwrap().0);
    assert_eq!(first, one_by_one.collect::<Vec<_>>());
    assert_eq!(first, second);
}

#[test]
fn file_that_shrinks_while_it_is_read_is_an_error() {
    let tree = TestTree::new();
    let file = tree.write("log", &"x".repeat(1 << 20));
    let contents = layer([("/log", LayerEntry::Local(file.clone()))]);
    let result = LayerPacker::new(&tree.path("cache")).pack(&[contents], &|progress| {
        if matches!(progress, PackProgress::Packed { .. }) {
            fs::write(&file, "").unwrap();
        }
    });
    assert!(matches!(result, Err(LayerPackError::Changed { path }) if path == file));
}

#[test]
fn entries_that_cannot_be_shipped_are_named() {
    let tree = TestTree::new();
    let _listener = UnixListener::bind(tree.path("socket")).unwrap();
    let local = |name| LayerEntry::Local(tree.path(name));
    let below_link = [
        ("/a", LayerEntry::Symlink("/etc".into())),
        ("/a/b", generated("")),
    ];
    for (contents, expected) in [
        (layer([("/a", local("missing"))]), "missing`"),
        (layer([("/a", local("socket"))]), "socket`, which is not"),
        (layer([("/.wh.a/b", generated(""))]), "`/.wh.a/b`, because"),
        (layer([("/a/../b", generated(""))]), "not an absolute path"),
        (layer(below_link), "`/a` is not a directory"),
    ] {
        let message = pack(&tree, &contents).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }
}

fn layer<const N: usize>(entries: [(&str, LayerEntry); N]) -> LayerContents {
    LayerContents {
        name: "test".to_owned(),
        entries: entries.map(|(path, entry)| (path.into(), entry)).into(),
    }
}

fn generated(text: &str) -> LayerEntry {
    LayerEntry::File {
        content: text.into(),
        mode: 0o4755,
    }
}

fn pack(
    tree: &TestTree,
    contents: &LayerContents,
) -> Result<(PackedLayer, Vec<PackProgress>), LayerPackError> {
    let progress = Mutex::new(Vec::new());
    let on_progress = |event| progress.lock().unwrap().push(event);
    let packer = LayerPacker::new(&tree.path("cache"));
    let mut packed = packer.pack(std::slice::from_ref(contents), &on_progress)?;
    Ok((packed.remove(0), progress.into_inner().unwrap()))
}

fn open(layer: &PackedLayer) -> tar::Archive<impl io::Read + use<>> {
    tar::Archive::new(zstd::Decoder::new(File::open(&layer.file).unwrap()).unwrap())
}
