//! Cgroups for commands: memory accounting, freezing, and a process limit for root, to which
//! `RLIMIT_NPROC` does not apply.
//!
//! A node running as root offers no commands unless it can create cgroups. Other users can create
//! them where the node has a cgroup to itself that is delegated, as in a service.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, io, process, thread};

use procfs_core::ProcessCGroups;

use super::proc_file::read_proc_file;
use rustix::process::{Pid, geteuid};

use super::THREADS_MAX;
use super::usage::process_tree;

/// Mount point of the cgroup file system, for both v1 and v2.
const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// The directory names of the cgroup v1 hierarchies that a command joins. Cgroup v2 has a single
/// hierarchy.
///
/// The freezer is always the v2 one, which most v1 systems mount as `unified`. The v1 freezer
/// defers SIGKILL, so a crashed node would leave frozen processes behind forever.
const HIERARCHIES: [&str; 3] = ["pids", "memory", "unified"];
/// The cgroup v2 controllers that are enabled for commands, as far as they are available.
const CONTROLLERS: [&str; 4] = ["pids", "memory", "cpu", "io"];
/// The v2 cgroup of the node's own processes, beside those of its commands.
const NODE_LEAF: &str = "node";
/// The `memory.stat` fields that count as user memory in cgroup v1 and v2. The page cache is
/// excluded because it is reclaimable.
const USER_MEMORY: [&str; 3] = ["anon", "rss", "shmem"];
/// User memory as counted by the kernel's LRU lists. These omit locked pages, but include unmapped
/// pages that a pipe still references.
const ANONYMOUS_LISTS: [&str; 2] = ["active_anon", "inactive_anon"];
/// Number of attempts to remove a cgroup whose last processes may still be exiting.
const REMOVE_ATTEMPTS: u32 = 100;

/// The cgroup of one attempt, removed on drop. Cgroup v1 has one directory per controller, v2 a
/// single one.
#[derive(Debug)]
pub(super) struct Cgroup {
    pids_dir: PathBuf,
    memory_dir: PathBuf,
    freezer_dir: PathBuf,
    /// Whether the processes were added to a cgroup with a freezer.
    can_freeze: bool,
}

impl Cgroup {
    /// Creates a cgroup for a process and its future children. If that fails, returns `None`, or an
    /// error if the node runs as root, whose process count only a cgroup can limit.
    pub(super) fn for_process(process: Pid) -> io::Result<Option<Self>> {
        let add = |cgroup: &Path| {
            fs::write(
                cgroup.join("cgroup.procs"),
                process.as_raw_pid().to_string(),
            )
        };
        let created = Self::create().and_then(|mut cgroup| {
            add(&cgroup.pids_dir)?;
            if cgroup.memory_dir != cgroup.pids_dir
                && cgroup.memory_dir.join("cgroup.procs").exists()
            {
                add(&cgroup.memory_dir)?;
            }
            cgroup.can_freeze = cgroup.freezer_dir.join("cgroup.freeze").exists()
                && add(&cgroup.freezer_dir).is_ok();
            Ok(cgroup)
        });
        match created {
            Err(error) if geteuid().is_root() => Err(error),
            created => Ok(created.ok()),
        }
    }

    /// Creates an empty cgroup.
    pub(super) fn create() -> io::Result<Self> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let name = format!(
            "swarm-{}-{}",
            process::id(),
            NEXT_ID.fetch_add(1, Ordering::Relaxed)
        );
        let [pids_dir, memory_dir, freezer_dir] =
            HIERARCHIES.map(|hierarchy| parent_dir(hierarchy).join(&name));
        fs::create_dir(&pids_dir)?;
        let cgroup = Self {
            pids_dir,
            memory_dir,
            freezer_dir,
            can_freeze: false,
        };
        fs::write(cgroup.pids_dir.join("pids.max"), THREADS_MAX.to_string())?;
        // Without a memory controller, memory usage is summed per process instead.
        let _exists_or_unsupported = fs::create_dir(&cgroup.memory_dir);
        // Cgroup v1 counts TCP and UDP buffers only after a limit was written, even "unlimited".
        // The file does not exist in v2.
        let _absent_in_v2 = fs::write(
            cgroup.memory_dir.join("memory.kmem.tcp.limit_in_bytes"),
            "-1",
        );
        let _exists_or_unsupported = fs::create_dir(&cgroup.freezer_dir);
        Ok(cgroup)
    }

    /// Gives the cgroup the lowest share of CPU time and I/O. Where cgroup v2 enables these
    /// controllers, they replace the priorities of sessions and processes.
    pub(super) fn lower_weights(&self) {
        for file in ["cpu.weight", "io.weight"] {
            let _controller_disabled = fs::write(self.pids_dir.join(file), "1");
        }
    }

    /// Removes cgroups left behind by nodes that were killed.
    pub(super) fn remove_stale() {
        for entry in HIERARCHIES
            .iter()
            .filter_map(|hierarchy| fs::read_dir(parent_dir(hierarchy)).ok())
            .flatten()
            .flatten()
        {
            let name = entry.file_name();
            let owner = name
                .to_str()
                .and_then(|name| name.strip_prefix("swarm-")?.split_once('-'));
            if owner.is_some_and(|(process, _)| !Path::new("/proc").join(process).exists()) {
                // Removal fails while the cgroup still has processes.
                let _still_in_use = fs::remove_dir(entry.path());
            }
        }
    }

    /// The cgroup's memory usage in bytes, if it has a memory controller. Includes swap, socket
    /// buffers and other kernel memory, but not caches.
    ///
    /// With cgroup v1, a result of up to `limit_bytes` may include kernel caches.
    pub(super) fn memory_bytes(&self, limit_bytes: u64) -> Option<u64> {
        let usage = CgroupMemoryUsage::read(&self.memory_dir)?;
        if usage.total() <= limit_bytes || usage.unreclaimable > limit_bytes {
            return Some(usage.total());
        }
        // Cgroup v1 counts reclaimable kernel caches together with other kernel memory, so force
        // the kernel to drop the caches and measure again. Freeze the processes meanwhile, or they
        // could prolong the reclaim forever by reading files.
        let was_freezing = read_number(&self.freezer_dir, "cgroup.freeze") == Some(1);
        self.freeze();
        let _counts_in_full = fs::write(self.memory_dir.join("memory.force_empty"), "1");
        let usage = CgroupMemoryUsage::read(&self.memory_dir);
        if !was_freezing {
            self.thaw();
        }
        usage.map(CgroupMemoryUsage::total)
    }

    /// Starts freezing the cgroup's processes, which they cannot undo. Returns whether the cgroup
    /// has a freezer.
    pub(super) fn freeze(&self) -> bool {
        self.can_freeze && fs::write(self.freezer_dir.join("cgroup.freeze"), "1").is_ok()
    }

    /// Whether freezing is complete. A process in a long system call finishes that first.
    pub(super) fn is_frozen(&self) -> bool {
        let events = fs::read_to_string(self.freezer_dir.join("cgroup.events")).unwrap_or_default();
        events.lines().any(|line| line == "frozen 1")
    }

    /// Resumes the frozen processes.
    pub(super) fn thaw(&self) {
        let _no_freezer = fs::write(self.freezer_dir.join("cgroup.freeze"), "0");
    }
}

/// The memory charged to a cgroup, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CgroupMemoryUsage {
    /// Memory that the kernel cannot reclaim.
    unreclaimable: u64,
    /// Kernel memory under cgroup v1, which does not report how much of it is reclaimable inode and
    /// dentry cache.
    maybe_cache: u64,
}

impl CgroupMemoryUsage {
    fn read(cgroup: &Path) -> Option<Self> {
        let number = |file| read_number(cgroup, file).unwrap_or(0);
        let charged_before = number("memory.current");
        let stat = fs::read_to_string(cgroup.join("memory.stat")).ok()?;
        let fields = stat.lines().filter_map(|line| line.split_once(' '));
        let stat: BTreeMap<&str, u64> = fields
            .filter_map(|(name, bytes)| Some((name, bytes.parse().ok()?)))
            .collect();
        let field = |name| stat.get(name).copied().unwrap_or(0);

        // Fields that the cgroup version in use lacks count as zero.
        let resident = USER_MEMORY
            .map(field)
            .iter()
            .sum::<u64>()
            .max(ANONYMOUS_LISTS.map(field).iter().sum());
        let user = resident + field("swap") + number("memory.swap.current");
        let sockets = field("sock") + number("memory.kmem.tcp.usage_in_bytes");
        let kernel = stat.get("kernel").copied().unwrap_or_else(|| {
            // Before Linux 5.18, `memory.stat` has no `kernel` field, so subtract the other
            // categories from the cgroup's total. The total is read before and after `memory.stat`,
            // and the smaller value is used, since the page cache may change in between.
            let charged = charged_before.min(number("memory.current"));
            charged.saturating_sub(field("anon") + field("file") + field("sock"))
        });
        let unreclaimable = user + sockets + kernel.saturating_sub(field("slab_reclaimable"));
        Some(Self {
            unreclaimable,
            maybe_cache: number("memory.kmem.usage_in_bytes"),
        })
    }

    const fn total(self) -> u64 {
        self.unreclaimable + self.maybe_cache
    }
}

fn read_number(cgroup: &Path, file: &str) -> Option<u64> {
    fs::read_to_string(cgroup.join(file))
        .ok()?
        .trim()
        .parse()
        .ok()
}

/// The directory in which new cgroups are created: the root of the v1 hierarchy, or else
/// [`unified_parent_dir`].
fn parent_dir(hierarchy: &str) -> PathBuf {
    static UNIFIED: OnceLock<PathBuf> = OnceLock::new();
    let v1_hierarchy = Path::new(CGROUP_ROOT).join(hierarchy);
    if v1_hierarchy.is_dir() {
        return v1_hierarchy;
    }
    UNIFIED.get_or_init(unified_parent_dir).clone()
}

/// Returns this process's v2 cgroup, so that the limits and signals of a service or an allocation
/// also reach the tasks. Moves the process into a leaf, because a cgroup with processes cannot
/// enable controllers for its children.
fn unified_parent_dir() -> PathBuf {
    let groups = read_proc_file::<ProcessCGroups>("/proc/self/cgroup");
    let unified = groups.into_iter().flatten().find(|it| it.hierarchy == 0);
    let current = unified.map(|it| it.pathname).unwrap_or_default();
    let own = Path::new(CGROUP_ROOT).join(current.trim_start_matches('/'));
    let parent = own.parent().filter(|it| it.starts_with(CGROUP_ROOT));
    let members = fs::read_to_string(own.join("cgroup.procs")).unwrap_or_default();
    let members: Vec<u32> = members.lines().filter_map(|it| it.parse().ok()).collect();
    let descendants = process_tree(process::id(), THREADS_MAX as usize);
    if members.iter().all(|it| descendants.contains(it)) {
        let _not_delegated = move_into_leaf(&own, &members);
        return own;
    }
    // The cgroup is shared, as with a login shell. Root still needs the `pids` controller.
    match parent {
        Some(parent) if geteuid().is_root() => parent.to_owned(),
        _ => own,
    }
}

fn move_into_leaf(cgroup: &Path, processes: &[u32]) -> io::Result<()> {
    let leaf = cgroup.join(NODE_LEAF);
    fs::create_dir_all(&leaf)?;
    for process in processes {
        let _has_exited = fs::write(leaf.join("cgroup.procs"), process.to_string());
    }
    for controller in CONTROLLERS {
        let request = format!("+{controller}");
        let _unavailable = fs::write(cgroup.join("cgroup.subtree_control"), request);
    }
    Ok(())
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        for dir in [&self.pids_dir, &self.memory_dir, &self.freezer_dir] {
            for _ in 0..REMOVE_ATTEMPTS {
                match fs::remove_dir(dir) {
                    Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                        thread::sleep(Duration::from_millis(1))
                    }
                    _ => break,
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_v2_counts_kernel_and_socket_memory_but_not_caches() {
        let cgroup = tempfile::tempdir().unwrap();
        fs::write(cgroup.path().join("memory.current"), "951300\n").unwrap();
        fs::write(cgroup.path().join("memory.swap.current"), "4\n").unwrap();
        let before_5_18 = "anon 1000\nfile 900000\nsock 300\nshmem 20\nslab_reclaimable 10000\n";
        for stat in [
            before_5_18.to_owned(),
            format!("{before_5_18}kernel 50000\n"),
        ] {
            fs::write(cgroup.path().join("memory.stat"), &stat).unwrap();
            assert_eq!(
                CgroupMemoryUsage::read(cgroup.path()),
                Some(CgroupMemoryUsage {
                    unreclaimable: 41_324,
                    maybe_cache: 0
                }),
                "{stat}"
            );
        }
    }
}
