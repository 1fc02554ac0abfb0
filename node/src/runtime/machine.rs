//! Detects this machine's hostname and memory size.

use std::fs;
use std::path::Path;

use procfs_core::{FromRead as _, ProcessCGroups};
use swarm_protocol::NodeName;

/// The memory size that is assumed if the operating system does not report one.
const FALLBACK_MEMORY_BYTES: u64 = 1 << 30;

/// Returns the hostname, if it is a valid node name.
pub(crate) fn machine_name() -> Option<NodeName> {
    let system = rustix::system::uname();
    let host = system.nodename().to_string_lossy();
    let name =
        host.parse().inspect_err(|error| tracing::warn!("naming the node after its id, because the hostname `{host}` is not a valid node name: {error}"));
    name.ok()
}

/// Returns the machine's physical memory or this process's cgroup memory limit, whichever is lower.
pub(crate) fn memory_bytes() -> u64 {
    physical_memory_bytes()
        .into_iter()
        .chain(cgroup_memory_limit_bytes())
        .min()
        .unwrap_or(FALLBACK_MEMORY_BYTES)
}

/// Returns the lowest memory limit of this process's cgroup and its ancestors, for cgroup v1 or v2.
fn cgroup_memory_limit_bytes() -> Option<u64> {
    let groups = ProcessCGroups::from_file("/proc/self/cgroup").ok()?;
    let limits = groups.into_iter().filter_map(|group| {
        let (root, file) = match group.controllers.join(",").as_str() {
            "" => ("/sys/fs/cgroup", "memory.max"),
            "memory" => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => return None,
        };
        let group = Path::new(root).join(group.pathname.trim_start_matches('/'));
        // In cgroup v2, `max` means no limit. It fails to parse and is skipped.
        let limit = |group: &Path| {
            fs::read_to_string(group.join(file))
                .ok()?
                .trim()
                .parse::<u64>()
                .ok()
        };
        group
            .ancestors()
            .take_while(|group| group.starts_with(root))
            .filter_map(limit)
            .min()
    });
    limits.min()
}

#[expect(unsafe_code, reason = "FFI call to libc")]
fn physical_memory_bytes() -> Option<u64> {
    // SAFETY: `sysconf` takes no pointers and only returns a number.
    let [pages, page_bytes] =
        [libc::_SC_PHYS_PAGES, libc::_SC_PAGESIZE].map(|name| unsafe { libc::sysconf(name) });
    u64::try_from(pages)
        .ok()?
        .checked_mul(u64::try_from(page_bytes).ok()?)
}
