//! Syncs a whole file system, which for many small files takes a fraction of the time of syncing
//! each. The caller also waits for what other programs have written to that file system.
//!
//! Invariant: it is offered only where `syncfs` is as reliable as `fsync`. Network and FUSE file
//! systems may ignore it, and Linux has reported its errors only since version 5.8.

use std::fs::File;
use std::io;
use std::path::Path;

/// The magic numbers of ext4, XFS, Btrfs, F2FS and tmpfs, from `statfs(2)`.
#[cfg(target_os = "linux")]
const SUPPORTED_FILE_SYSTEMS: [u32; 5] =
    [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010, 0x0102_1994];
#[cfg(target_os = "linux")]
const KERNEL_VERSION_MIN: (u32, u32) = (5, 8);

/// A handle to a file system. It must be opened before the writes whose errors it is to report.
pub(crate) struct FileSystemSync(File);

#[cfg(target_os = "linux")]
impl FileSystemSync {
    /// Returns `None` unless the file system of `directory` can be synced reliably.
    pub(crate) fn open(directory: &Path) -> Option<Self> {
        let system = rustix::system::uname();
        let version = kernel_version(system.release().to_str().ok()?)?;
        let directory = File::open(directory).ok()?;
        let magic = rustix::fs::fstatfs(&directory).ok()?.f_type as u32;
        let is_reliable = version >= KERNEL_VERSION_MIN && SUPPORTED_FILE_SYSTEMS.contains(&magic);
        is_reliable.then_some(Self(directory))
    }

    /// Makes all earlier writes durable. Fails if a write to any file has failed in the meantime.
    pub(crate) fn sync(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(&self.0)?)
    }
}

#[cfg(not(target_os = "linux"))]
impl FileSystemSync {
    pub(crate) fn open(_directory: &Path) -> Option<Self> {
        None
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The major and minor version in a release such as `6.1.0-18-amd64`.
#[cfg(target_os = "linux")]
fn kernel_version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|character: char| !character.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn kernel_versions_are_compared_as_numbers() {
        assert!(kernel_version("5.10.0-28-arm64") >= Some(KERNEL_VERSION_MIN));
        assert!(kernel_version("5.4-rc1") < Some(KERNEL_VERSION_MIN));
        assert_eq!(kernel_version("unknown"), None);
    }

    #[test]
    fn other_file_systems_are_not_synced_as_a_whole() {
        assert!(FileSystemSync::open(Path::new("/proc")).is_none());
    }
}
