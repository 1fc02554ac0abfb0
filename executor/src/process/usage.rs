//! Measures the resources that the processes of a command use.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::proc_file::read_proc_file;
use crate::{entry_names, open_entry};
use procfs_core::VmStat;
use procfs_core::process::{SmapsRollup, Stat, Status};
use rustix::fs::{AtFlags, CWD, FileType, statat, statfs, statvfs};
use rustix::process::geteuid;
use swarm_protocol::{AttemptStatus, format_size};

/// Limit on a command's concurrent processes: several per CPU of a large machine.
pub(super) const PROCESSES_MAX: usize = 512;
/// A native command may write this multiple of its output size limit in total, to allow for
/// rewritten and temporary files. WebAssembly tasks get the same factor.
pub(super) const WRITE_LIMIT_FACTOR: u64 = 4;
/// Limit on the files and directories that a command may have at once; the same as for modules.
const FILES_MAX: u64 = 100_000;
/// Limit on the open file descriptors of all of a command's processes. The node inspects each
/// descriptor once per second.
pub(super) const DESCRIPTORS_MAX: u64 = 200_000;
/// Limit on the total size of `/proc/PID/maps` for a command's processes, about half a million
/// mappings.
pub(super) const MAPS_BYTES_MAX: u64 = 64 << 20;
/// Limit on a command's directory nesting depth. The node holds one descriptor per level while
/// measuring.
const DEPTH_MAX: u64 = 100;
const TMPFS_MAGIC: u64 = 0x0102_1994;
/// The sandbox paths whose files count against a command's disk limit.
const WRITABLE_DIRS: [&str; 4] = ["/out/", "/run/swarm/out/", "/tmp/", "/var/tmp/"];

/// The PIDs of a sandbox's processes, including its init process. Fails if there are too many.
pub(super) fn sandbox_pids(init_pid: u32) -> Result<Vec<u32>, AttemptStatus> {
    let found = process_tree(init_pid, PROCESSES_MAX + 1);
    if found.len() > PROCESSES_MAX + 1 {
        return Err(AttemptStatus::SandboxLimit(format!(
            "exceeded the limit of {PROCESSES_MAX} concurrent processes"
        )));
    }
    Ok(found)
}

/// The ids of a process and its descendants. The search stops when it has found more than
/// `count_max`.
pub(super) fn process_tree(root_pid: u32, count_max: usize) -> Vec<u32> {
    let mut found = vec![root_pid];
    let mut visited = 0;
    while let Some(process) = found.get(visited).filter(|_| found.len() <= count_max) {
        let threads = fs::read_dir(format!("/proc/{process}/task"))
            .into_iter()
            .flatten()
            .flatten();
        let children =
            threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok());
        let children: Vec<u32> = children
            .flat_map(|list| {
                list.split(' ')
                    .filter_map(|it| it.parse().ok())
                    .collect::<Vec<_>>()
            })
            .collect();
        found.extend(children);
        visited += 1;
    }
    found
}

/// Bytes in files that a directory scan misses: deleted files that are still open or mapped, and
/// shared memory.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DeletedOpenFileBytes {
    pub(super) memory: u64,
    pub(super) disk: u64,
}

impl DeletedOpenFileBytes {
    /// Measures the unlinked files of these processes. Fails with the attempt's status if they have
    /// too many descriptors or mappings to inspect quickly.
    pub(super) fn measure(processes: &[u32]) -> Result<Self, AttemptStatus> {
        let (shared, mut unlinked) = processes
            .first()
            .and_then(|first| shared_memory(*first))
            .unwrap_or_default();
        let mut seen = BTreeSet::new();
        let mut count = |file: &Path| {
            let Ok(metadata) = fs::metadata(file) else {
                return;
            };
            if metadata.nlink() == 0
                && metadata.dev() != shared
                && seen.insert((metadata.dev(), metadata.ino()))
            {
                let in_memory = statfs(file)
                    .is_ok_and(|system| u64::try_from(system.f_type) == Ok(TMPFS_MAGIC));
                let sum = if in_memory {
                    &mut unlinked.memory
                } else {
                    &mut unlinked.disk
                };
                *sum += metadata.blocks().saturating_mul(512);
            }
        };
        let mut descriptors = 0;
        let mut maps_bytes_left = MAPS_BYTES_MAX;
        for &process in processes {
            for descriptor in fs::read_dir(format!("/proc/{process}/fd"))
                .into_iter()
                .flatten()
                .flatten()
            {
                descriptors += 1;
                if descriptors > DESCRIPTORS_MAX {
                    return Err(AttemptStatus::SandboxLimit(format!(
                        "exceeded the limit of {DESCRIPTORS_MAX} open files"
                    )));
                }
                count(&descriptor.path());
            }
            // The kernel lets only root follow the links in `map_files`.
            if geteuid().is_root() {
                mapped_deleted_files(process, &mut maps_bytes_left)?
                    .iter()
                    .for_each(|file| count(file));
            }
        }
        Ok(unlinked)
    }
}

/// The `map_files` links for deleted files that a process has mapped from its writable directories.
/// Deleted files elsewhere, such as an upgraded library, do not belong to the command. The bytes
/// read are deducted from `bytes_left`.
fn mapped_deleted_files(process: u32, bytes_left: &mut u64) -> Result<Vec<PathBuf>, AttemptStatus> {
    let Ok(maps) = File::open(format!("/proc/{process}/maps")) else {
        return Ok(Vec::new());
    };
    let mut maps = BufReader::with_capacity(64 * 1024, maps.take(*bytes_left));
    // A line has the address range, permissions, offset, device, inode and path.
    let link = |line: Vec<u8>| {
        let line = String::from_utf8_lossy(line.strip_suffix(b" (deleted)")?);
        let path = line.split_whitespace().nth(5)?;
        WRITABLE_DIRS.iter().find(|dir| path.starts_with(**dir))?;
        let (start, end) = line.split_once(' ')?.0.split_once('-')?;
        // Unlike `maps`, `map_files` has no leading zeros.
        let [start, end] = [start, end].map(|address| u64::from_str_radix(address, 16).ok());
        Some(format!("/proc/{process}/map_files/{:x}-{:x}", start?, end?).into())
    };
    let links = (&mut maps)
        .split(b'\n')
        .map_while(Result::ok)
        .filter_map(link)
        .collect();
    *bytes_left = maps.get_ref().limit();
    if *bytes_left == 0 {
        let limit = format_size(MAPS_BYTES_MAX);
        return Err(AttemptStatus::SandboxLimit(format!(
            "too many memory mappings: /proc/PID/maps exceeded {limit}"
        )));
    }
    Ok(links)
}

/// The device number and usage of the sandbox's `/dev/shm`. Returns `None` while the sandbox is
/// still being set up.
fn shared_memory(init_pid: u32) -> Option<(u64, DeletedOpenFileBytes)> {
    let shm_path = format!("/proc/{init_pid}/root/dev/shm");
    let number = fs::metadata(&shm_path).ok()?.dev();
    let system = statvfs(&shm_path)
        .ok()
        .filter(|_| fs::metadata("/dev/shm").map_or(true, |own| own.dev() != number))?;
    let memory = (system.f_blocks - system.f_bfree).saturating_mul(system.f_frsize);
    Some((number, DeletedOpenFileBytes { memory, disk: 0 }))
}

/// The memory usage of these processes in bytes, including swap and their tmpfs files, whose size
/// is `files`. A mapped tmpfs file counts both in `files` and in the processes' shared memory, so
/// only the larger of those two is added.
pub(super) fn memory_bytes(processes: &[u32], files: u64, bytes_max: u64) -> u64 {
    // RSS is cheap to read but counts shared pages once per process. Read the slower PSS only if
    // this upper bound exceeds the limit.
    let resident_kib: u64 = processes
        .iter()
        .filter_map(|process| read_proc_file::<Status>(format!("/proc/{process}/status")))
        .flat_map(|status| [status.rssanon, status.rssshmem, status.vmswap])
        .flatten()
        .sum();
    let upper_bound = files + resident_kib * 1024;
    if upper_bound <= bytes_max {
        return upper_bound;
    }
    let rollups: Vec<_> = processes
        .iter()
        .filter_map(|process| read_proc_file(format!("/proc/{process}/smaps_rollup")))
        .flat_map(|rollup: SmapsRollup| rollup.memory_map_rollup)
        .collect();
    let [private, shared, swapped] = ["Pss_Anon", "Pss_Shmem", "SwapPss"].map(|field| {
        let bytes = rollups.iter().filter_map(|it| it.extension.map.get(field));
        bytes.sum::<u64>()
    });
    private + swapped + shared.max(files)
}

/// The number of processes that the kernel's OOM killer has killed on this machine.
pub(super) fn oom_kill_count() -> u64 {
    let count =
        read_proc_file::<VmStat>("/proc/vmstat").and_then(|it| it.0.get("oom_kill").copied());
    count.map_or(0, i64::unsigned_abs)
}

/// The CPU time of these processes and their reaped children, in milliseconds.
pub(super) fn cpu_ms(processes: &[u32]) -> u64 {
    let hundredths: u64 = processes
        .iter()
        .filter_map(|process| read_proc_file::<Stat>(format!("/proc/{process}/stat")))
        .map(|stat| stat.utime + stat.stime + (stat.cutime + stat.cstime).unsigned_abs())
        .sum();
    hundredths * 10
}

/// The disk usage of directory trees.
#[derive(Default)]
struct DirectoryDiskUsage {
    bytes: u64,
    files: u64,
    is_too_deep: bool,
}

impl DirectoryDiskUsage {
    fn measure(dirs: [&Path; 2]) -> Self {
        let mut content = Self::default();
        dirs.iter()
            .filter_map(|dir| open_entry(CWD, *dir).ok())
            .for_each(|dir| content.add(&dir, 0));
        content
    }

    /// Adds a directory tree, including directories that the command has made unreadable. Files
    /// removed during the scan are skipped.
    fn add(&mut self, dir: &File, depth: u64) {
        self.is_too_deep |= depth > DEPTH_MAX;
        for name in entry_names(dir).into_iter().flatten().flatten() {
            if self.files > FILES_MAX || self.is_too_deep {
                return;
            }
            let Ok(metadata) = statat(dir, &name, AtFlags::SYMLINK_NOFOLLOW) else {
                continue;
            };
            self.files += 1;
            self.bytes += u64::try_from(metadata.st_blocks)
                .unwrap_or(0)
                .saturating_mul(512);
            if FileType::from_raw_mode(metadata.st_mode).is_dir()
                && let Ok(inner) = open_entry(dir, &name)
            {
                self.add(&inner, depth + 1);
            }
        }
    }
}

/// The bytes that a command has written to these directories and to unlinked files. Fails with the
/// attempt's status if a limit is exceeded.
pub(super) fn check_disk_usage(
    dirs: [&Path; 2],
    unlinked: u64,
    outputs_bytes_max: u64,
) -> Result<(), AttemptStatus> {
    let DirectoryDiskUsage {
        bytes,
        files,
        is_too_deep,
    } = DirectoryDiskUsage::measure(dirs);
    let reason = if files > FILES_MAX {
        format!("more than {FILES_MAX} files and directories were created")
    } else if is_too_deep {
        format!("directories were nested more than {DEPTH_MAX} levels deep")
    } else if bytes + unlinked > outputs_bytes_max.saturating_mul(WRITE_LIMIT_FACTOR) {
        let limit = format_size(outputs_bytes_max);
        format!(
            "more than {WRITE_LIMIT_FACTOR} times limits.outputs = \"{limit}\" was written to files"
        )
    } else {
        return Ok(());
    };
    Err(AttemptStatus::OutputTooLarge(reason))
}

/// The status of an attempt during which the disk filled up. If the command itself wrote at least
/// half of the space that was free at its start, it fails, since it would fill another node's disk
/// too. Otherwise the attempt counts as lost and can be retried.
pub(super) fn disk_full_status(
    dirs: [&Path; 2],
    unlinked: u64,
    initial_free_bytes: u64,
) -> AttemptStatus {
    let used_bytes = DirectoryDiskUsage::measure(dirs).bytes + unlinked;
    if used_bytes < initial_free_bytes / 2 {
        return AttemptStatus::Lost; // not the command's fault; another node may have free space
    }
    AttemptStatus::OutputTooLarge(format!(
        "the command filled the node's disk, which had {} free",
        format_size(initial_free_bytes)
    ))
}

/// The free space of the file system that contains `dir`.
pub(super) fn free_disk_bytes(dir: &Path) -> u64 {
    statvfs(dir).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use rustix::fs::{MemfdFlags, memfd_create};

    use super::*;

    const SIZE: usize = 8 << 20;

    #[test]
    fn unlinked_files_are_counted() {
        let mut files = [
            memfd_create("x", MemfdFlags::empty()).unwrap().into(),
            tempfile::tempfile_in(".").unwrap(),
        ];
        files
            .iter_mut()
            .for_each(|file: &mut File| file.write_all(&vec![1; SIZE]).unwrap());
        let unlinked = DeletedOpenFileBytes::measure(&[std::process::id()]).unwrap();
        assert!(
            unlinked.memory >= SIZE as u64 && unlinked.disk >= SIZE as u64,
            "{unlinked:?}"
        );
    }

    #[test]
    fn full_disk_is_blamed_on_command_that_used_most_of_it() {
        let dir = tempfile::tempdir_in(".").unwrap();
        fs::write(dir.path().join("x"), vec![1; SIZE]).unwrap();
        let status =
            |free_bytes| disk_full_status([dir.path(), Path::new("/nowhere")], 0, free_bytes);
        assert!(matches!(
            status(SIZE as u64),
            AttemptStatus::OutputTooLarge(_)
        ));
        assert_eq!(status(10 * SIZE as u64), AttemptStatus::Lost);
    }
}
