//! Reads the files of `/proc` with `procfs-core`.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use procfs_core::FromRead;

/// Most files of `/proc` fit in this, and so take one read. They all report a size of zero.
const BUFFER_BYTES: usize = 8 << 10;

/// Parses a file of `/proc`. Returns `None` if its process has exited.
pub(super) fn read_proc_file<T: FromRead>(path: impl AsRef<Path>) -> Option<T> {
    let mut bytes = Vec::with_capacity(BUFFER_BYTES);
    let mut file = File::open(path).ok()?.take(u64::MAX);
    file.read_to_end(&mut bytes).ok()?;
    // The parsers require UTF-8, and a process could evade its limits by choosing another name.
    T::from_read(String::from_utf8_lossy(&bytes).as_bytes()).ok()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::fs;

    use procfs_core::process::{SmapsRollup, Stat, Status};

    use super::*;

    #[test]
    fn process_cannot_hide_behind_its_name() {
        for name in [&b"\xff\xfe"[..], b"a) T 1 (b", b"a\nRssAnon: 0", b""] {
            fs::write("/proc/thread-self/comm", [name, b"\0"].concat()).unwrap();
            let status: Status = read_proc_file("/proc/thread-self/status").unwrap();
            assert!(status.rssanon > Some(0), "{name:?}");
            let stat: Stat = read_proc_file("/proc/thread-self/stat").unwrap();
            assert_eq!(stat.state, 'R', "{name:?}");
        }
        let rollup: SmapsRollup = read_proc_file("/proc/self/smaps_rollup").unwrap();
        let totals = &rollup.memory_map_rollup.0[0].extension.map;
        assert!(totals["Pss_Anon"] >= 4096);
    }
}
