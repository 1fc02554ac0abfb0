//! Chooses a host's data directory: private, on a local disk, and if possible one that lasts.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, StatVfsMountFlags, access, statfs, statvfs};
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};
use swarm_api::{ApiError, ErrorCode};

/// The `statfs` types of NFS, SMB (three), AFS (two), Ceph, Lustre, GPFS, BeeGFS, PanFS, 9P and FUSE.
const NETWORK_FILE_SYSTEMS: [u32; 13] = [
    0x6969,
    0x517b,
    0xff53_4d42,
    0xfe53_4d42,
    0x5346_414f,
    0x6b41_4653,
    0x00c3_6400,
    0x0bd0_0bd0,
    0x4750_4653,
    0x1983_0326,
    0xaad7_aaea,
    0x0102_1997,
    0x6573_5546,
];
/// The `statfs` types of tmpfs and ramfs.
const MEMORY_FILE_SYSTEMS: [u32; 2] = [0x0102_1994, 0x8584_58f6];
/// The configuration of systemd-tmpfiles. A file overrides those of the same name before it.
const TMPFILES_DIRECTORIES: [&str; 3] =
    ["/usr/lib/tmpfiles.d", "/run/tmpfiles.d", "/etc/tmpfiles.d"];

/// A node's data directory, which need not exist yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NodeStorage {
    pub(super) path: PathBuf,
    /// Whether the host deletes it at a reboot, or when it is old.
    pub(super) is_temporary: bool,
    pub(super) is_chosen_by_user: bool,
}

impl NodeStorage {
    pub(super) const fn chosen_by_user(path: PathBuf) -> Self {
        Self {
            path,
            is_temporary: false,
            is_chosen_by_user: true,
        }
    }

    pub(super) fn choose(home: &Path, host: &str) -> Result<Self, ApiError> {
        let shared_name = format!("swarm-{}-{host}", geteuid().as_raw());
        let candidates = [
            (home.join(format!(".local/share/swarm-{host}")), false),
            (
                Path::new("/var/tmp").join(&shared_name),
                is_cleaned("/var/tmp", &tmpfiles_configuration()),
            ),
            (Path::new("/tmp").join(&shared_name), true),
        ];
        let usable = candidates
            .into_iter()
            .filter_map(|(path, is_cleaned)| Self::check(path, is_cleaned));
        // The data of an earlier installation comes first.
        usable.min_by_key(|it| (!it.path.exists(), it.is_temporary)).ok_or_else(|| {
            ApiError::new(ErrorCode::Failed, "neither its home directory nor `/var/tmp` nor `/tmp` is a writable local file system that allows programs")
                .hint("name a directory with `swarm add HOST -- --data DIR`")
        })
    }

    /// Whether another user has put something in its place, after the host had cleaned it.
    pub(super) fn is_taken(&self) -> bool {
        !self.is_chosen_by_user && is_taken(&self.path)
    }

    fn check(path: PathBuf, is_cleaned: bool) -> Option<Self> {
        // The node checks the owner again, when it has created the directory.
        if is_taken(&path) {
            return None;
        }
        let existing = path.ancestors().find(|it| it.exists())?;
        access(existing, Access::WRITE_OK).ok()?;
        let allows_programs = !statvfs(existing)
            .ok()?
            .f_flag
            .contains(StatVfsMountFlags::NOEXEC);
        let kind = statfs(existing).ok()?.f_type as u32;
        (allows_programs && !NETWORK_FILE_SYSTEMS.contains(&kind)).then(|| Self {
            is_temporary: is_cleaned || MEMORY_FILE_SYSTEMS.contains(&kind),
            is_chosen_by_user: false,
            path,
        })
    }
}

fn is_taken(path: &Path) -> bool {
    let metadata = path.symlink_metadata();
    metadata.is_ok_and(|it| !it.is_dir() || it.uid() != geteuid().as_raw())
}

fn tmpfiles_configuration() -> String {
    let files = TMPFILES_DIRECTORIES
        .iter()
        .flat_map(fs::read_dir)
        .flatten()
        .flatten();
    let by_name = BTreeMap::from_iter(files.map(|file| (file.file_name(), file.path())));
    Vec::from_iter(by_name.values().flat_map(fs::read_to_string)).join("\n")
}

/// Whether a line of tmpfiles.d(5) gives `directory` an age, or empties it at boot.
fn is_cleaned(directory: &str, configuration: &str) -> bool {
    configuration
        .lines()
        .any(|line| match Vec::from_iter(line.split_whitespace())[..] {
            [kind, path, ..] if kind.starts_with('#') || path != directory => false,
            [kind, _, ..] if kind.starts_with('D') => true,
            [_, _, _mode, _user, _group, age, ..] => age != "-",
            _ => false,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_cleaned_if_it_has_an_age_or_is_emptied_at_boot() {
        for line in ["q /var/tmp 1777 root root 30d", "D /var/tmp"] {
            assert!(is_cleaned("/var/tmp", line), "{line}");
        }
        for line in [
            "#q /var/tmp 1777 root root 30d",
            "d /var/tmp 1777 root root -",
            "q /tmp 1777 root root 10d",
            "",
        ] {
            assert!(!is_cleaned("/var/tmp", line), "{line}");
        }
    }
}
