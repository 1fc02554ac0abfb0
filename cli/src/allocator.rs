//! Keeps the memory of a long-running node close to what it uses.

/// Makes the allocator return large free blocks to the system. Call it before starting threads.
///
/// By default, glibc raises its thresholds whenever a larger block is freed, until each of its arenas
/// (eight per core) may keep 64 MiB unused. Setting them turns that off. Arenas do not share
/// their free blocks, so their number is limited to one per core. See `mallopt(3)`.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[expect(unsafe_code, reason = "rustix lacks `mallopt`")]
pub(super) fn limit_retained_memory() {
    /// Above the size of a response with chunk groups and their proof, which is allocated often.
    const MMAP_THRESHOLD_BYTES: libc::c_int = 3 << 19;
    /// A transfer frees a few of those at a time, and needs them again at once.
    const TRIM_THRESHOLD_BYTES: libc::c_int = 4 * MMAP_THRESHOLD_BYTES;

    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    for (parameter, value) in [
        (libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES),
        (libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES),
        (
            libc::M_ARENA_MAX,
            cores.try_into().unwrap_or(libc::c_int::MAX),
        ),
    ] {
        // SAFETY: the call takes no pointers, and no other thread is allocating.
        unsafe { libc::mallopt(parameter, value) };
    }
}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub(super) const fn limit_retained_memory() {}
