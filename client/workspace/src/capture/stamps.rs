//! Recognizes unchanged files by their metadata, as git's index does.
//!
//! Invariant: a stamp is trusted only if any later change would alter it. That excludes a file that
//! changed within the last tick of its file system's clock, and one that the calling process can
//! write to through a memory mapping.

use std::collections::{HashMap, HashSet};
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use super::hashing::HashedFile;
use procfs_core::FromRead as _;
use procfs_core::process::{MMPermissions, MemoryMaps};
use serde::Serialize;

/// How far file times may lag behind the system's clock: two ticks of a kernel with 100 Hz.
const CLOCK_LAG_MAX: Duration = Duration::from_millis(20);
/// The same for a file system with whole seconds, of which FAT stores only the even ones.
const COARSE_CLOCK_LAG_MAX: Duration = Duration::from_secs(3);
/// Maximum number of files whose hashes are remembered, which takes about 50 MB.
const CACHED_HASHES_MAX: usize = 200_000;

/// The metadata that changes whenever a file or the names in a directory do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) struct FileStamp {
    device: u64,
    inode: u64,
    mode: u32,
    len: u64,
    /// Seconds and nanoseconds.
    modified: (i64, i64),
    changed: (i64, i64),
}

/// Decides which of the stamps that are read from now on can be trusted.
pub(super) struct StampPolicy {
    started: SystemTime,
    mapped_inodes: HashSet<u64>,
}

/// The hashes of files, for as long as their stamps stay the same.
#[derive(Default)]
pub(super) struct HashCache {
    files: HashMap<PathBuf, (FileStamp, HashedFile)>,
    /// Without a policy, nothing is remembered.
    pub(super) policy: Option<StampPolicy>,
}

/// What a capture found at each path that it examined.
pub(super) struct ObservedPaths(pub(super) Vec<(PathBuf, PathObservation)>);

/// What a capture relies on at one path.
pub(super) enum PathObservation {
    Absent,
    Stamped(FileStamp),
    /// A directory whose names were not read. Others, such as `/tmp`, change all the time.
    UnlistedDirectory(FileStamp),
}

impl From<&Metadata> for FileStamp {
    fn from(metadata: &Metadata) -> Self {
        Self {
            device: metadata.dev(),
            inode: metadata.ino(),
            mode: metadata.mode(),
            len: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}

impl FileStamp {
    /// The device and the inode.
    pub(super) const fn identity(&self) -> (u64, u64) {
        (self.device, self.inode)
    }

    /// Whether the file system's clock had ticked since the last change, at this time.
    pub(super) fn is_settled_at(&self, time: SystemTime) -> bool {
        let (seconds, nanoseconds) = self.changed;
        let lag = match nanoseconds {
            0 => COARSE_CLOCK_LAG_MAX,
            _ => CLOCK_LAG_MAX,
        };
        let changed = Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
            + Duration::from_nanos(u64::try_from(nanoseconds).unwrap_or(0));
        let time = time.duration_since(SystemTime::UNIX_EPOCH);
        time.is_ok_and(|time| changed + lag < time)
    }
}

impl StampPolicy {
    /// `process` is the caller, whose memory mappings are known only on Linux.
    pub(super) fn starting_now(process: u32) -> Self {
        let started = SystemTime::now();
        let maps = fs::read(format!("/proc/{process}/maps")).unwrap_or_default();
        // The parser requires UTF-8, and the paths do not matter here.
        let maps = MemoryMaps::from_read(String::from_utf8_lossy(&maps).as_bytes());
        let writable = maps.into_iter().flatten().filter(|it| {
            it.perms
                .contains(MMPermissions::WRITE | MMPermissions::SHARED)
        });
        Self {
            started,
            mapped_inodes: writable.map(|mapping| mapping.inode).collect(),
        }
    }

    fn trusts(&self, stamp: &FileStamp) -> bool {
        stamp.is_settled_at(self.started) && !self.mapped_inodes.contains(&stamp.inode)
    }
}

impl HashCache {
    pub(super) fn get(&self, path: &Path, stamp: FileStamp) -> Option<&HashedFile> {
        let (known, hashed) = self.files.get(path)?;
        (*known == stamp).then_some(hashed)
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&Path) -> bool) {
        self.files.retain(|path, _| is_kept(path));
    }

    /// Remembers the hash of a file that had `stamp` before it was read.
    pub(super) fn insert(&mut self, path: &Path, stamp: FileStamp, hashed: &HashedFile) {
        if self.policy.as_ref().is_some_and(|it| it.trusts(&stamp)) {
            if self.files.len() == CACHED_HASHES_MAX {
                self.files.clear();
            }
            self.files.insert(path.to_owned(), (stamp, hashed.clone()));
        }
    }
}

impl ObservedPaths {
    /// Whether [`Self::are_unchanged`] will notice every change.
    pub(super) fn are_trusted(&self, policy: &StampPolicy) -> bool {
        self.0.iter().all(|(_, observation)| match observation {
            PathObservation::Stamped(stamp) => policy.trusts(stamp),
            PathObservation::Absent | PathObservation::UnlistedDirectory(_) => true,
        })
    }

    pub(super) fn are_unchanged(&self) -> bool {
        self.0.iter().all(|(path, observation)| {
            let now = fs::symlink_metadata(path).ok();
            match (observation, now.as_ref().map(FileStamp::from)) {
                (PathObservation::Absent, now) => now.is_none(),
                (PathObservation::Stamped(stamp), now) => now == Some(*stamp),
                (PathObservation::UnlistedDirectory(stamp), now) => now.is_some_and(|now| {
                    (now.device, now.inode, now.mode) == (stamp.device, stamp.inode, stamp.mode)
                }),
            }
        })
    }
}
