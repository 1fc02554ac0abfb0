//! Builds archives, including invalid ones, and caches in temporary directories.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::{self, Metadata};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use swarm_layers::{
    DiskQuota, InvalidLayer, LayerCache, LayerCacheOptions, LayerMergeError, LayerUnpackError,
    MergedRoot, UnpackedLayer,
};
use swarm_protocol::Hash;
use tar::{EntryType, Header};
use tempfile::TempDir;

pub(crate) const MTIME: u64 = 1_600_000_000;

/// The entries of a tar archive. Unlike `tar::Builder`, it accepts any path.
#[derive(Clone, Default)]
pub(crate) struct TestLayer {
    pub(crate) entries: Vec<u8>,
}

/// A cache with a simulated disk.
pub(crate) struct TestCache {
    pub(crate) cache: LayerCache,
    pub(crate) disk: Arc<TestDisk>,
    pub(crate) directory: TempDir,
}

#[derive(Debug)]
pub(crate) struct TestDisk {
    pub(crate) capacity: AtomicU64,
    pub(crate) used: AtomicU64,
    /// The number of layers and roots that were written or loaded.
    pub(crate) reservations: AtomicU64,
}

#[derive(Debug)]
struct TestQuota {
    disk: Arc<TestDisk>,
    bytes: u64,
}

pub(crate) fn layer() -> TestLayer {
    TestLayer::default()
}

impl TestLayer {
    pub(crate) fn file(self, path: &str, content: &str) -> Self {
        self.entry(EntryType::Regular, path, 0o644, content)
    }

    pub(crate) fn directory(self, path: &str) -> Self {
        self.entry(EntryType::Directory, path, 0o755, "")
    }

    pub(crate) fn symlink(self, path: &str, target: &str) -> Self {
        self.entry(EntryType::Symlink, path, 0o777, target)
    }

    pub(crate) fn hard_link(self, path: &str, target: &str) -> Self {
        self.entry(EntryType::Link, path, 0o644, target)
    }

    /// `data` is the target of a link, and otherwise the content.
    pub(crate) fn entry(mut self, kind: EntryType, path: &str, mode: u32, data: &str) -> Self {
        let is_link = kind.is_symlink() || kind.is_hard_link();
        let (target, content) = if is_link { (data, "") } else { ("", data) };
        let mut header = new_header(kind, content.len() as u64);
        header.set_mode(mode);
        let fields = header.as_old_mut();
        for (field, text, extension) in [
            (&mut fields.name, path, EntryType::GNULongName),
            (&mut fields.linkname, target, EntryType::GNULongLink),
        ] {
            match field.get_mut(..text.len()) {
                Some(field) => field.copy_from_slice(text.as_bytes()),
                None => self = self.entry(extension, "long", 0, text),
            }
        }
        self.raw(header, content)
    }

    /// Adds a PAX record for the next entry.
    pub(crate) fn pax(self, key: &str, value: &str) -> Self {
        let rest = format!(" {key}={value}\n");
        let is_own_length = |length: &usize| length.to_string().len() + rest.len() == *length;
        let length = (rest.len()..).find(is_own_length).unwrap();
        self.entry(EntryType::XHeader, "pax", 0, &format!("{length}{rest}"))
    }

    pub(crate) fn raw(mut self, mut header: Header, content: &str) -> Self {
        header.set_cksum();
        self.entries.extend(header.as_bytes());
        self.entries.extend(content.as_bytes());
        let padded_length = self.entries.len().next_multiple_of(512);
        self.entries.resize(padded_length, 0);
        self
    }

    /// The archive with its end marker.
    pub(crate) fn tar(&self) -> Vec<u8> {
        [&self.entries[..], &[0; 1024]].concat()
    }
}

pub(crate) fn new_header(kind: EntryType, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_mode(0o644);
    header.set_mtime(MTIME);
    header
}

pub(crate) fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

impl TestCache {
    /// Prefers a file system in memory, where syncing does not wait for the writes of other tests.
    pub(crate) fn new() -> Self {
        let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        Self::open(directory.unwrap(), u64::MAX, u64::MAX)
    }

    pub(crate) fn open(directory: TempDir, bytes_max: u64, capacity: u64) -> Self {
        let disk = Arc::new(TestDisk {
            capacity: capacity.into(),
            used: 0.into(),
            reservations: 0.into(),
        });
        let quota_disk = Arc::clone(&disk);
        let cache = LayerCache::open(LayerCacheOptions {
            directory: directory.path().join("cache"),
            bytes_max,
            memory_bytes_max: u64::MAX,
            new_quota: Box::new(move || {
                let disk = Arc::clone(&quota_disk);
                disk.reservations.fetch_add(1, SeqCst);
                Box::new(TestQuota { disk, bytes: 0 })
            }),
        });
        Self {
            cache: cache.unwrap(),
            disk,
            directory,
        }
    }

    pub(crate) fn restart(self, bytes_max: u64, capacity: u64) -> Self {
        drop(self.cache);
        Self::open(self.directory, bytes_max, capacity)
    }

    pub(crate) fn store(&self, archive: &[u8]) -> (Hash, PathBuf) {
        let hash = Hash::of(archive);
        let path = self.directory.path().join(hash.to_hex());
        fs::write(&path, archive).unwrap();
        (hash, path)
    }

    pub(crate) fn unpack(&self, archive: &[u8]) -> Result<Arc<UnpackedLayer>, LayerUnpackError> {
        let mut layers = self.cache.unpack(&[self.store(archive)], &|| false)?;
        Ok(layers.remove(0))
    }

    pub(crate) fn merge(&self, layers: &[TestLayer]) -> Result<Arc<MergedRoot>, LayerMergeError> {
        let archives: Vec<_> = layers.iter().map(|it| self.store(&it.tar())).collect();
        let layers = self.cache.unpack(&archives, &|| false).unwrap();
        self.cache.merge(&layers, &BTreeMap::new())
    }

    /// Why the archive is refused. Also checks that nothing of it remains.
    pub(crate) fn refusal(&self, archive: &[u8]) -> InvalidLayer {
        let result = self.unpack(archive);
        let Err(LayerUnpackError::Invalid { source, .. }) = result else {
            panic!("the archive was not refused: {result:?}");
        };
        self.assert_empty();
        source
    }

    pub(crate) fn assert_empty(&self) {
        let stored = walk(&self.directory.path().join("cache"));
        assert_eq!(stored.len(), 2, "{:?}", stored.keys());
        assert_eq!(self.disk.used.load(SeqCst), 0);
    }
}

impl DiskQuota for TestQuota {
    fn grow_to(&mut self, bytes: u64) -> Result<(), Box<dyn Error + Send + Sync>> {
        let capacity = self.disk.capacity.load(SeqCst);
        let growth = bytes - self.bytes;
        if self.disk.used.fetch_add(growth, SeqCst) + growth > capacity {
            self.disk.used.fetch_sub(growth, SeqCst);
            return Err("the disk is full".into());
        }
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for TestQuota {
    fn drop(&mut self) {
        self.disk.used.fetch_sub(self.bytes, SeqCst);
    }
}

/// Everything inside a directory, by relative path.
pub(crate) fn walk(root: &Path) -> BTreeMap<String, Metadata> {
    let mut found = BTreeMap::new();
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let metadata = path.symlink_metadata().unwrap();
            if metadata.is_dir() {
                pending.push(path.clone());
            }
            let relative = path.strip_prefix(root).unwrap().to_str().unwrap();
            found.insert(relative.to_owned(), metadata);
        }
    }
    found
}

/// Describes a tree with lines such as `directory/`, `file=content` and `link->target`.
pub(crate) fn listing(root: &Path) -> Vec<String> {
    let entries = walk(root).into_iter();
    entries
        .map(|(path, metadata)| describe(root, &path, &metadata))
        .collect()
}

fn describe(root: &Path, path: &str, metadata: &Metadata) -> String {
    let location = root.join(path);
    if metadata.is_dir() {
        format!("{path}/")
    } else if metadata.is_symlink() {
        format!("{path}->{}", location.read_link().unwrap().display())
    } else {
        assert!(metadata.is_file(), "`{path}` is a special file");
        format!("{path}={}", fs::read_to_string(location).unwrap())
    }
}
