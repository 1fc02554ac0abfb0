//! Tells a task's own files in `/dev/shm` from those of its libraries.

use std::fs;
use std::os::unix::ffi::OsStringExt as _;

/// How the files start that libraries keep in `/dev/shm` to share memory between processes.
const SHARED_MEMORY_PREFIXES: [&str; 6] = ["__KMP_", "joblib_", "nccl-", "psm_", "sem.", "torch_"];
/// How many entries of `/dev/shm` are examined.
const SHARED_MEMORY_ENTRIES_MAX: usize = 1000;
/// The size that tmpfs reports for a directory without entries.
const EMPTY_DIRECTORY_BYTES: u64 = 40;

/// Whether the sandbox's `/dev/shm` has a file or directory with content, other than those of libraries.
pub(super) fn has_data_in_shared_memory(init_pid: u32) -> bool {
    let entries = fs::read_dir(format!("/proc/{init_pid}/root/dev/shm"))
        .into_iter()
        .flatten();
    entries
        .take(SHARED_MEMORY_ENTRIES_MAX)
        .flatten()
        .any(|entry| {
            let name = entry.file_name().into_vec();
            let has_content = |it: fs::Metadata| {
                (it.is_file() && it.len() > 0) || (it.is_dir() && it.len() > EMPTY_DIRECTORY_BYTES)
            };
            !is_library_segment_name(&name) && entry.metadata().is_ok_and(has_content)
        })
}

pub(super) fn is_library_segment_name(name: &[u8]) -> bool {
    SHARED_MEMORY_PREFIXES
        .iter()
        .any(|it| name.starts_with(it.as_bytes()))
}
